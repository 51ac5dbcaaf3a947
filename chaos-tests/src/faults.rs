//! The fault schedule: a pure function of the scenario and a seed.
//!
//! Fault kinds are dealt from the scenario's deck, which is reshuffled for each round, so a long
//! run has every kind about equally often. The victim is a random number, which the harness reduces
//! modulo the number of eligible processes at injection time.

use std::time::Duration;

use clap::ValueEnum;
use downpour_core::hash::mix64;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};
use serde::Serialize;

/// A chaos scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scenario {
    /// Kill a server and restart it, empty.
    KillPs,
    /// Kill and restart the coordinator leader. While there is no leader, create a job and add a
    /// worker to it.
    KillCoordinator,
    /// Partition servers and coordinators, sometimes in one direction only, and slow down the
    /// network.
    Partition,
    /// Pause servers and coordinators, for both shorter and longer than the failure timeout.
    Pause,
    /// Fill a coordinator's disk, or corrupt a file on it.
    DiskFull,
    /// Inject all of the above, and replace coordinators.
    Mixed,
    /// Like `mixed`, with most rows on the servers' disks, which get damaged and fill up.
    MixedDisks,
    /// Add two servers and remove them again, without faults.
    Scale,
    /// Put 60% of the load on 8 of 64 shards, all on one of four servers, without faults.
    Hot,
    /// Kill three of six workers in the middle of an epoch, and add two new ones.
    Workers,
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Sends SIGKILL to a server.
    KillServer,
    /// Pauses a server with SIGSTOP for less than any timeout.
    PauseServer,
    /// Pauses a server with SIGSTOP long enough for it to be marked dead.
    PauseServerLong,
    /// Blocks all traffic to and from a server.
    PartitionServer,
    /// Blocks a server's outgoing traffic only.
    PartitionServerOneWay,
    /// Sends SIGKILL to the coordinator leader.
    KillLeader,
    /// Sends SIGKILL to a random coordinator.
    KillCoordinator,
    /// Pauses the coordinator leader with SIGSTOP for longer than an election takes.
    PauseLeader,
    /// Blocks all traffic to and from a coordinator.
    PartitionCoordinator,
    /// Delays all traffic.
    Delay,
    /// Simulates packet loss: some segments, and the data behind them, wait for a retransmission.
    Loss,
    /// Resets every connection of a server.
    Reset,
    /// Fills a coordinator's disk. The coordinator must exit on its own.
    DiskFull,
    /// Corrupts a byte on a coordinator's disk. The coordinator must fail to start, and then
    /// recover with an empty data directory.
    CorruptFile,
    /// Adds a coordinator and, once it is a voter, permanently removes another one, possibly the
    /// leader. Half of the time, the leader crashes while the new coordinator is a learner.
    ReplaceCoordinator,
    /// Flips bits in the rows on a server's disk, or cuts them off so that reads fail. Once all
    /// replicas are rebuilt, the server restarts, which discards the damage that it has not read.
    CorruptRows,
    /// Restarts a server on a disk that fills up before the server has its replicas back.
    ServerDiskFull,
}

impl Kind {
    /// Returns the name used in the report.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::KillServer => "kill_server",
            Kind::PauseServer => "pause_server",
            Kind::PauseServerLong => "pause_server_long",
            Kind::PartitionServer => "partition_server",
            Kind::PartitionServerOneWay => "partition_server_one_way",
            Kind::KillLeader => "kill_leader",
            Kind::KillCoordinator => "kill_coordinator",
            Kind::PauseLeader => "pause_leader",
            Kind::PartitionCoordinator => "partition_coordinator",
            Kind::Delay => "delay",
            Kind::Loss => "loss",
            Kind::Reset => "reset",
            Kind::DiskFull => "disk_full",
            Kind::CorruptFile => "corrupt_file",
            Kind::ReplaceCoordinator => "replace_coordinator",
            Kind::CorruptRows => "corrupt_rows",
            Kind::ServerDiskFull => "server_disk_full",
        }
    }

    /// Returns true if the fault can remove a server from its in-sync sets. Such a fault must wait
    /// until all sets are full, or a shard could lose its last replica.
    #[must_use]
    pub fn can_lose_replica(self) -> bool {
        matches!(
            self,
            Kind::KillServer
                | Kind::PauseServerLong
                | Kind::PartitionServer
                | Kind::PartitionServerOneWay
                | Kind::CorruptRows
                | Kind::ServerDiskFull
        )
    }

    /// Returns true if the fault requires permission to mount.
    #[must_use]
    pub fn needs_mount(self) -> bool {
        matches!(self, Kind::DiskFull | Kind::ServerDiskFull)
    }

    /// Returns true if the fault takes a coordinator down. Such a fault must wait until all
    /// coordinators are back, or the group could lose its quorum.
    #[must_use]
    pub fn affects_coordinator(self) -> bool {
        matches!(
            self,
            Kind::KillLeader
                | Kind::KillCoordinator
                | Kind::PauseLeader
                | Kind::PartitionCoordinator
                | Kind::DiskFull
                | Kind::CorruptFile
                | Kind::ReplaceCoordinator
        )
    }

    /// Returns the minimum and maximum duration of the fault, in milliseconds. Servers are marked
    /// dead after 1.5 s, and elections take up to 1 s.
    fn duration_range_ms(self) -> (u64, u64) {
        match self {
            Kind::PauseServer => (100, 700),
            Kind::KillServer | Kind::PauseServerLong | Kind::ServerDiskFull => (2_500, 4_000),
            Kind::PartitionServer | Kind::PartitionServerOneWay => (2_500, 5_000),
            Kind::KillLeader | Kind::KillCoordinator => (500, 3_000),
            Kind::PauseLeader | Kind::PartitionCoordinator => (1_500, 4_000),
            Kind::Delay | Kind::Loss => (1_000, 4_000),
            Kind::Reset => (0, 0),
            Kind::DiskFull | Kind::CorruptFile | Kind::CorruptRows => (1_000, 2_000),
            Kind::ReplaceCoordinator => (500, 3_000),
        }
    }
}

/// The faults that require servers with rows on disk.
pub(crate) const SERVER_DISK_KINDS: [Kind; 2] = [Kind::CorruptRows, Kind::ServerDiskFull];

/// Every kind of fault, with [`SERVER_DISK_KINDS`] at the end.
static ALL_KINDS: [Kind; 17] = [
    Kind::KillServer,
    Kind::PauseServer,
    Kind::PauseServerLong,
    Kind::PartitionServer,
    Kind::PartitionServerOneWay,
    Kind::KillLeader,
    Kind::KillCoordinator,
    Kind::PauseLeader,
    Kind::PartitionCoordinator,
    Kind::Delay,
    Kind::Loss,
    Kind::Reset,
    Kind::DiskFull,
    Kind::CorruptFile,
    Kind::ReplaceCoordinator,
    Kind::CorruptRows,
    Kind::ServerDiskFull,
];

impl Scenario {
    /// Returns the scenario's fault kinds. Listing a kind several times makes it more frequent.
    #[must_use]
    pub fn deck(self) -> &'static [Kind] {
        match self {
            Scenario::KillPs => &[Kind::KillServer],
            Scenario::KillCoordinator => &[Kind::KillLeader],
            Scenario::Partition => &[
                Kind::PartitionServer,
                Kind::PartitionServerOneWay,
                Kind::PartitionCoordinator,
                Kind::Delay,
                Kind::Loss,
                Kind::Reset,
            ],
            Scenario::Pause => &[Kind::PauseServer, Kind::PauseServerLong, Kind::PauseLeader],
            Scenario::DiskFull => &[Kind::DiskFull, Kind::CorruptFile],
            Scenario::Scale | Scenario::Hot | Scenario::Workers => &[],
            Scenario::Mixed => &ALL_KINDS[..ALL_KINDS.len() - SERVER_DISK_KINDS.len()],
            Scenario::MixedDisks => &ALL_KINDS,
        }
    }

    /// Returns true if the scenario mixes all kinds of faults, and takes checkpoints meanwhile.
    #[must_use]
    pub fn is_mixed(self) -> bool {
        matches!(self, Scenario::Mixed | Scenario::MixedDisks)
    }

    /// Returns true if the scenario includes any of `kinds`.
    #[must_use]
    pub fn has(self, kinds: &[Kind]) -> bool {
        self.deck().iter().any(|kind| kinds.contains(kind))
    }
}

/// A scheduled fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The kind of fault.
    pub kind: Kind,
    /// Delay since the previous fault.
    pub after: Duration,
    /// Time until the fault is reverted.
    pub duration: Duration,
    /// A random number that selects the victim, modulo the number of eligible processes.
    pub victim: u64,
}

/// An endless iterator over the faults of a run.
#[derive(Clone, Debug)]
pub struct Schedule {
    deck: &'static [Kind],
    dealt: Vec<Kind>,
    after_replica_loss: bool,
    rng: SplitMix64,
}

impl Schedule {
    /// Creates the schedule of `scenario` for `seed`.
    #[must_use]
    pub fn new(scenario: Scenario, seed: u64) -> Self {
        let deck = scenario.deck();
        let rng = SplitMix64::seed_from_u64(mix64(!seed));
        Schedule { deck, dealt: Vec::new(), after_replica_loss: false, rng }
    }

    fn between(&mut self, (min, max): (u64, u64)) -> Duration {
        Duration::from_millis(min + self.rng.next_u64() % (max - min + 1))
    }

    fn shuffled(&mut self) -> Vec<Kind> {
        let mut cards = self.deck.to_vec();
        for last in (1..cards.len()).rev() {
            let other = (self.rng.next_u64() % (last as u64 + 1)) as usize;
            cards.swap(last, other);
        }
        cards
    }
}

impl Iterator for Schedule {
    type Item = Fault;

    fn next(&mut self) -> Option<Fault> {
        if self.dealt.is_empty() {
            self.dealt = self.shuffled();
        }
        let kind = self.dealt.pop()?;
        // After a server loss, the next fault should often hit during the failover.
        let soon = self.after_replica_loss && self.rng.next_u64().is_multiple_of(2);
        let after = self.between(if soon { (50, 1_000) } else { (500, 3_500) });
        self.after_replica_loss = kind.can_lose_replica();
        Some(Fault {
            kind,
            after,
            duration: self.between(kind.duration_range_ms()),
            victim: self.rng.next_u64(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn faults(seed: u64, count: usize) -> Vec<Fault> {
        Schedule::new(Scenario::Mixed, seed).take(count).collect()
    }

    #[test]
    fn schedule_is_determined_by_the_seed() {
        assert_eq!(faults(7, 100), faults(7, 100));
        assert_ne!(faults(7, 100), faults(8, 100));
    }

    #[test]
    fn every_round_has_every_fault_kind() {
        let deck = Scenario::Mixed.deck();
        let mut wanted = deck.to_vec();
        wanted.sort_unstable();
        for round in faults(3, 10 * deck.len()).chunks(deck.len()) {
            let mut kinds: Vec<Kind> = round.iter().map(|fault| fault.kind).collect();
            kinds.sort_unstable();
            assert_eq!(kinds, wanted);
        }
    }

    #[test]
    fn ten_minute_mixed_run_fits_ten_faults_of_each_kind() {
        let deck = Scenario::Mixed.deck();
        let faults = faults(1, 10 * deck.len());
        let mut counts = BTreeMap::new();
        faults.iter().for_each(|fault| *counts.entry(fault.kind).or_insert(0) += 1);
        assert!(counts.values().all(|&count| count >= 10), "{counts:?}");
        let gaps: Duration = faults.iter().map(|fault| fault.after).sum();
        assert!(faults.len() >= 120 && gaps < Duration::from_secs(300), "{gaps:?}");
    }

    #[test]
    fn only_mixed_disks_has_faults_of_server_disks() {
        assert!(!Scenario::Mixed.has(&SERVER_DISK_KINDS));
        let deck = [Scenario::Mixed.deck(), &SERVER_DISK_KINDS].concat();
        assert_eq!(Scenario::MixedDisks.deck(), deck);
    }

    #[test]
    fn only_long_pauses_exceed_the_failure_timeout() {
        for fault in faults(5, 1000) {
            match fault.kind {
                Kind::PauseServer => assert!(fault.duration < Duration::from_millis(1000)),
                Kind::PauseServerLong => assert!(fault.duration > Duration::from_millis(1500)),
                _ => {}
            }
        }
    }
}
