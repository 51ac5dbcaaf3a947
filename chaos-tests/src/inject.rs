//! Injects the scheduled faults into a cluster and reverts them.
//!
//! Faults may overlap, with two exceptions. A fault that can lose a replica waits for full in-sync
//! sets, and a fault that takes down a coordinator waits for all coordinators. Both waits have a
//! timeout. A process that exits unexpectedly is an error.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use downpour_local::{Interrupt, Process};
use rustix::process::Signal;

use crate::cluster::{DEADLINE, TestCluster};
use crate::disk;
use crate::faults::{Fault, Kind};
use crate::monitor::Monitor;
use crate::network::{Network, Partition};
use crate::report::Overlaps;
use downpour_probe::acks::{Acks, Outage};
use downpour_probe::{Probe, Tally};

const POLL: Duration = Duration::from_millis(10);
/// Number of pushes sent by a worker that joins while there is no leader.
const NEWCOMER_PUSHES: u64 = 20;
const DISK_ERRORS: &str = "downpour_ps_disk_errors_total";

/// The target of a fault, by process index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Server(usize),
    Coordinator(usize),
    All,
}

/// A fault that has not been reverted yet.
struct ActiveFault {
    fault: Fault,
    victim: Victim,
    until: Instant,
    change: Change,
}

/// What a fault has changed so far, as far as reverting it needs to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// No change has started.
    None,
    /// The member with this id has been added, but has not yet been seen as a voter.
    Adding(u64),
    /// The victim has been removed from the group.
    Removed,
    /// The victim's disk has a fault. The server had counted this many errors before.
    DiskErrors(u64),
}

/// Injects faults into a [`TestCluster`] and reverts them.
pub struct Injector<'a> {
    cluster: &'a mut TestCluster,
    monitor: &'a Monitor,
    acks: &'a Acks,
    interrupt: Interrupt,
    start: Instant,
    active: Vec<ActiveFault>,
    newcomers: Vec<tokio::task::JoinHandle<Result<Tally>>>,
    /// Whether the coordinator group has changed since it was bootstrapped.
    replaced: bool,
    /// The full disk of a server, while that fault is active.
    full_disk: Option<disk::SmallDisk>,
    /// Number of faults of a server's disk that the server has noticed, by kind.
    pub noticed: BTreeMap<&'static str, u64>,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of faults that coincided with a failover, a catch-up or a checkpoint.
    pub during: Overlaps,
}

impl<'a> Injector<'a> {
    /// Creates an injector with no active faults.
    #[must_use]
    pub fn new(
        cluster: &'a mut TestCluster,
        monitor: &'a Monitor,
        acks: &'a Acks,
        interrupt: Interrupt,
    ) -> Self {
        Injector {
            cluster,
            monitor,
            acks,
            interrupt,
            start: Instant::now(),
            active: Vec::new(),
            newcomers: Vec::new(),
            replaced: false,
            full_disk: None,
            noticed: BTreeMap::new(),
            faults: BTreeMap::new(),
            during: Overlaps::default(),
        }
    }

    /// Injects faults from `schedule` for as long as each can be reverted before the run ends, then
    /// waits for the cluster to recover. `over` returns true if the run is over at the given
    /// instant, which may be in the future.
    ///
    /// # Errors
    /// Fails if the cluster does not recover in time, a process crashes, or the run is interrupted.
    pub fn run(
        &mut self,
        schedule: impl Iterator<Item = Fault>,
        over: impl Fn(Instant) -> bool,
    ) -> Result<()> {
        for fault in schedule {
            let at = Instant::now() + fault.after;
            if over(at + fault.duration) {
                break;
            }
            while Instant::now() < at {
                self.step()?;
            }
            self.wait_until_safe(&fault)?;
            if over(Instant::now() + fault.duration) {
                break;
            }
            self.inject(fault)?;
        }
        while !over(Instant::now()) {
            self.step()?;
        }
        self.wait(|injector| injector.active.is_empty(), "the last faults to be reverted")?;
        self.wait(Self::coordinators_are_healthy, "all coordinators to be ready")?;
        self.wait_for_servers()
    }

    /// Returns the combined tally of the workers that joined while there was no leader.
    ///
    /// # Errors
    /// Fails if one of them could not join, push or read.
    pub fn newcomers(&mut self) -> Result<Tally> {
        let mut tally = Tally::default();
        for newcomer in self.newcomers.drain(..) {
            let found = self.cluster.runtime.block_on(newcomer).context("a newcomer panicked")?;
            tally = tally.merge(&found.context("a worker that joined without a leader")?);
        }
        Ok(tally)
    }

    /// Reverts expired faults and checks that no process has exited unexpectedly.
    fn step(&mut self) -> Result<()> {
        ensure!(!self.interrupt.is_set(), "interrupted");
        for waited in self.acks.take_ended() {
            self.log(&format!("every shard accepts pushes again after {waited:.1?}"));
        }
        let now = Instant::now();
        for mut active in std::mem::take(&mut self.active) {
            if now < active.until || !self.revert(&mut active)? {
                self.active.push(active);
            }
        }
        let stopping =
            |kind| matches!(kind, Kind::DiskFull | Kind::CorruptFile | Kind::ReplaceCoordinator);
        let stopping = self.active.iter().filter(|active| stopping(active.fault.kind));
        let stopping: Vec<Victim> = stopping.map(|active| active.victim).collect();
        for (index, coordinator) in self.cluster.processes.coordinators.iter_mut().enumerate() {
            if stopping.contains(&Victim::Coordinator(index)) {
                coordinator.poll()?;
            } else {
                coordinator.check()?;
            }
        }
        self.cluster.processes.servers.iter_mut().try_for_each(Process::check)?;
        self.cluster.close_proxies_of_dead_processes();
        std::thread::sleep(POLL);
        Ok(())
    }

    fn wait(&mut self, mut until: impl FnMut(&mut Self) -> bool, what: &str) -> Result<()> {
        let began = Instant::now();
        while !until(self) {
            ensure!(began.elapsed() < DEADLINE, "timed out after {DEADLINE:?} waiting for {what}");
            self.step()?;
        }
        Ok(())
    }

    fn wait_until_safe(&mut self, fault: &Fault) -> Result<()> {
        let kind = fault.kind;
        if kind.can_lose_replica() {
            self.wait_for_servers()?;
        } else if kind.affects_coordinator() {
            self.wait(Self::coordinators_are_healthy, "all coordinators to be ready")?;
        } else if matches!(kind, Kind::Delay | Kind::Loss) {
            let calm = |injector: &mut Self| {
                injector.active.iter().all(|active| active.fault.kind != kind)
            };
            self.wait(calm, "the previous network fault to end")?;
        } else {
            self.wait(
                |injector| injector.free_server(fault.victim).is_some(),
                "a server without an active fault",
            )?;
        }
        Ok(())
    }

    fn coordinators_are_healthy(&mut self) -> bool {
        let idle = self.active.iter().all(|active| !active.fault.kind.affects_coordinator());
        idle && all_ready(&mut self.cluster.processes.coordinators)
    }

    /// Waits until all servers are alive and every in-sync set is full, according to a state
    /// requested after the servers became ready.
    fn wait_for_servers(&mut self) -> Result<()> {
        let hit = |active: &ActiveFault| matches!(active.victim, Victim::Server(_));
        self.wait(|injector| !injector.active.iter().any(hit), "all server faults to end")?;
        let ready = |injector: &mut Self| all_ready(&mut injector.cluster.processes.servers);
        self.wait(ready, "all servers to be ready")?;
        let since = Instant::now();
        let servers = self.cluster.processes.servers.len();
        let full = |injector: &mut Self| {
            let observed = injector.monitor.observed();
            observed.requested_at.is_some_and(|requested_at| requested_at > since)
                && observed.under_replicated == 0
                && observed.alive == servers
        };
        self.wait(full, "full in-sync sets").with_context(|| {
            let observed = self.monitor.observed();
            let under_replicated = observed.under_replicated;
            let lost = observed.lost;
            let alive = observed.alive;
            format!(
                "{under_replicated} shards are under-replicated and {lost} are lost; {alive} of \
                 {servers} servers are alive"
            )
        })
    }

    fn free_server(&self, draw: u64) -> Option<usize> {
        let count = self.cluster.processes.servers.len();
        let is_hit =
            |index| self.active.iter().any(|active| active.victim == Victim::Server(index));
        (0..count).map(|step| (draw as usize % count + step) % count).find(|&index| !is_hit(index))
    }

    fn inject(&mut self, fault: Fault) -> Result<()> {
        let failing_over = self.acks.waiting();
        let observed = self.monitor.observed();
        let victim = self.victim(&fault)?;
        let now = Instant::now();
        match fault.kind {
            Kind::KillServer | Kind::ServerDiskFull => self.acks.outage(Outage::Reset, now),
            // The server stays responsive, and pushes stall only once it reads a damaged row.
            Kind::CorruptRows => {}
            kind if kind.can_lose_replica() => self.acks.outage(Outage::Unresponsive, now),
            _ => {}
        }
        let change = self.hit(&fault, victim)?;
        self.log(&format!("{} {} for {:?}", fault.kind.name(), self.name(victim), fault.duration));
        *self.faults.entry(fault.kind.name()).or_default() += 1;
        self.during.failover += u64::from(failing_over);
        self.during.catch_up += u64::from(observed.under_replicated > 0);
        self.during.checkpoint += u64::from(observed.checkpointing);
        self.active.push(ActiveFault { fault, victim, until: now + fault.duration, change });
        Ok(())
    }

    fn victim(&mut self, fault: &Fault) -> Result<Victim> {
        let any = |count: usize| fault.victim as usize % count;
        Ok(match fault.kind {
            Kind::KillLeader | Kind::PauseLeader => Victim::Coordinator(self.cluster.leader()?),
            Kind::Delay | Kind::Loss => Victim::All,
            kind if kind.affects_coordinator() => {
                Victim::Coordinator(any(self.cluster.processes.coordinators.len()))
            }
            _ => Victim::Server(
                self.free_server(fault.victim).context("every server has an active fault")?,
            ),
        })
    }

    fn name(&self, victim: Victim) -> String {
        match victim {
            Victim::Server(index) => self.cluster.processes.servers[index].name().to_owned(),
            Victim::Coordinator(index) => {
                self.cluster.processes.coordinators[index].name().to_owned()
            }
            Victim::All => "all processes".to_owned(),
        }
    }

    fn process(&mut self, victim: Victim) -> Result<&mut Process> {
        match victim {
            Victim::Server(index) => Ok(&mut self.cluster.processes.servers[index]),
            Victim::Coordinator(index) => Ok(&mut self.cluster.processes.coordinators[index]),
            Victim::All => bail!("this fault needs a single process as its victim"),
        }
    }

    fn hit(&mut self, fault: &Fault, victim: Victim) -> Result<Change> {
        match fault.kind {
            Kind::KillServer | Kind::KillCoordinator | Kind::KillLeader => {
                self.process(victim)?.kill()?;
                if fault.kind == Kind::KillLeader {
                    self.spawn_newcomer();
                }
            }
            Kind::PauseServer | Kind::PauseServerLong | Kind::PauseLeader => {
                self.process(victim)?.signal(Signal::STOP)?;
            }
            Kind::PartitionServer | Kind::PartitionServerOneWay | Kind::PartitionCoordinator => {
                let partitions = self.partitions(fault.kind, victim);
                let network = self.network()?;
                partitions.into_iter().for_each(|partition| network.partition(partition));
            }
            Kind::Delay => {
                self.network()?.set_delay(Duration::from_millis(5 + fault.victim % 45));
            }
            Kind::Loss => self.network()?.set_loss(5 + fault.victim % 25),
            Kind::Reset => self.network()?.break_connections(&self.name(victim)),
            Kind::DiskFull => self.disk(victim)?.fill()?,
            Kind::CorruptFile => {
                let Victim::Coordinator(index) = victim else {
                    bail!("only coordinators have files")
                };
                self.process(victim)?.kill()?;
                disk::damage(&self.cluster.data_dir(index), fault.victim)?;
                self.process(victim)?.start()?;
            }
            Kind::ReplaceCoordinator => {
                let joins = self.cluster.add_coordinator()?;
                self.replaced = true;
                if fault.victim & 1 << 32 != 0 {
                    let leader = Victim::Coordinator(self.cluster.leader()?);
                    let leader = self.process(leader)?;
                    leader.kill()?;
                    leader.start()?;
                }
                return Ok(Change::Adding(joins));
            }
            Kind::CorruptRows => {
                let pid = self.process(victim)?.pid().context("the server is not running")?;
                let errors = self.disk_errors(victim)?;
                // The low bits of the draw have chosen the server.
                disk::damage_rows(pid, &self.cluster.checkpoints(), fault.victim >> 32)?;
                return Ok(Change::DiskErrors(errors));
            }
            Kind::ServerDiskFull => {
                let Victim::Server(index) = victim else { bail!("only servers have rows") };
                // A running server reuses the space of its file, so it would rarely notice.
                self.process(victim)?.kill()?;
                let disk = disk::SmallDisk::mount(&self.cluster.disk_dir(index))?;
                self.process(victim)?.start()?;
                self.process(victim)?.wait_ready(DEADLINE)?;
                disk.fill()?;
                self.full_disk = Some(disk);
                return Ok(Change::DiskErrors(0));
            }
        }
        Ok(Change::None)
    }

    /// Tries to revert a fault. Returns false if the caller must try again later.
    fn revert(&mut self, active: &mut ActiveFault) -> Result<bool> {
        let victim = active.victim;
        let name = self.name(active.victim);
        match active.fault.kind {
            Kind::KillServer | Kind::KillCoordinator | Kind::KillLeader => {
                self.process(victim)?.start()?;
            }
            Kind::PauseServer | Kind::PauseServerLong | Kind::PauseLeader => {
                self.process(victim)?.signal(Signal::CONT)?;
            }
            kind @ (Kind::PartitionServer
            | Kind::PartitionServerOneWay
            | Kind::PartitionCoordinator) => {
                let partitions = self.partitions(kind, victim);
                let network = self.network()?;
                partitions.iter().for_each(|partition| network.heal(partition));
            }
            Kind::Delay => self.network()?.set_delay(Duration::ZERO),
            Kind::Loss => self.network()?.set_loss(0),
            Kind::Reset => {}
            Kind::DiskFull => {
                if !self.has_stopped(active, "stop although its disk is full")? {
                    self.trigger_log_write();
                    return Ok(false);
                }
                self.disk(victim)?.free()?;
                self.process(victim)?.start()?;
            }
            Kind::CorruptFile => {
                if let Change::Adding(id) = active.change {
                    return self.is_voter(id, active);
                }
                let Victim::Coordinator(index) = victim else {
                    bail!("only coordinators have files")
                };
                // The flipped bit may be in data that is never read again.
                let coordinator = self.process(victim)?;
                if coordinator.wait_ready(Duration::ZERO).is_err() {
                    if !self.has_stopped(active, "reject a corrupt file")? {
                        return Ok(false);
                    }
                    if self.replaced {
                        // Once the membership has changed, a member that lost its Raft state cannot
                        // rejoin under its old id (docs/internals/protocol.md 12.4).
                        self.cluster.remove_member(self.cluster.member_id(index)?)?;
                        self.cluster.forget_coordinator(index);
                        active.change = Change::Adding(self.cluster.add_coordinator()?);
                        active.victim = Victim::All;
                        return Ok(false);
                    }
                    clear_directory(&self.cluster.data_dir(index))?;
                    self.process(victim)?.start()?;
                }
            }
            Kind::ReplaceCoordinator => {
                let Victim::Coordinator(index) = victim else {
                    bail!("only coordinators are replaced")
                };
                match active.change {
                    Change::Adding(id) => {
                        if self.is_voter(id, active)? {
                            self.cluster.remove_member(self.cluster.member_id(index)?)?;
                            active.change = Change::Removed;
                        }
                        return Ok(false);
                    }
                    _ if !self.has_left(active)? => return Ok(false),
                    _ => self.cluster.forget_coordinator(index),
                }
            }
            Kind::CorruptRows => {
                if !self.is_rebuilt(active)? {
                    return Ok(false);
                }
                self.count_if_noticed(active)?;
                // Damage that is found later could meet the loss of the other replica.
                self.process(victim)?.kill()?;
                self.process(victim)?.start()?;
            }
            Kind::ServerDiskFull => {
                if !self.is_rebuilt(active)? {
                    return Ok(false);
                }
                self.count_if_noticed(active)?;
                // The server keeps its open file after the unmount, until it restarts.
                self.full_disk.take().context("no disk is full")?.free()?;
            }
        }
        self.log(&format!("reverted {} {name}", active.fault.kind.name()));
        Ok(true)
    }

    /// Returns true if all in-sync sets are full, although the fault is still active.
    fn is_rebuilt(&self, active: &ActiveFault) -> Result<bool> {
        let observed = self.monitor.observed();
        ensure!(
            Instant::now() < active.until + DEADLINE,
            "{} shards are still under-replicated after the fault {}",
            observed.under_replicated,
            active.fault.kind.name()
        );
        let is_recent = observed.requested_at.is_some_and(|at| at > active.until);
        Ok(is_recent && observed.under_replicated == 0)
    }

    fn count_if_noticed(&mut self, active: &ActiveFault) -> Result<()> {
        let Change::DiskErrors(before) = active.change else { return Ok(()) };
        let has_noticed = self.disk_errors(active.victim)? > before;
        *self.noticed.entry(active.fault.kind.name()).or_default() += u64::from(has_noticed);
        Ok(())
    }

    fn disk_errors(&mut self, victim: Victim) -> Result<u64> {
        Ok(self.process(victim)?.metric(DISK_ERRORS).unwrap_or(0.0) as u64)
    }

    /// Returns true if the added member `id` has become a voter.
    fn is_voter(&self, id: u64, active: &ActiveFault) -> Result<bool> {
        ensure!(Instant::now() < active.until + DEADLINE, "member {id} did not become a voter");
        let members = self.cluster.members()?;
        Ok(members.iter().any(|member| member.id == id && !member.learner))
    }

    /// Returns true if the removed member has exited cleanly.
    fn has_left(&mut self, active: &ActiveFault) -> Result<bool> {
        let late = Instant::now() > active.until + DEADLINE;
        let process = self.process(active.victim)?;
        match process.poll()? {
            Some(status) if status.success() => Ok(true),
            Some(status) => bail!("{} exited ({status}):\n{}", process.name(), process.tail()),
            None if late => bail!("{} is still running after its removal", process.name()),
            None => Ok(false),
        }
    }

    /// Returns true if the victim has exited with an error code. A panic or a signal is an error.
    fn has_stopped(&mut self, active: &ActiveFault, what: &str) -> Result<bool> {
        let late = Instant::now() > active.until + DEADLINE;
        let process = self.process(active.victim)?;
        match process.poll()? {
            Some(status) if status.code().is_some_and(|code| code != 0 && code != 101) => Ok(true),
            Some(status) => bail!("{} exited ({status}):\n{}", process.name(), process.tail()),
            None if late => bail!("{} did not {what}", process.name()),
            None => Ok(false),
        }
    }

    fn partitions(&self, kind: Kind, victim: Victim) -> Vec<Partition> {
        let name = Some(self.name(victim));
        let outwards = Partition { from: name.clone(), to: None };
        let inwards = Partition { from: None, to: name };
        if kind == Kind::PartitionServerOneWay { vec![outwards] } else { vec![outwards, inwards] }
    }

    fn network(&self) -> Result<&Network> {
        self.cluster.network.as_ref().context("network faults require a proxied cluster")
    }

    fn disk(&self, victim: Victim) -> Result<&disk::SmallDisk> {
        let Victim::Coordinator(index) = victim else { bail!("only coordinators have disks") };
        self.cluster.disks.get(index).context("the coordinators have no small disks")
    }

    /// Triggers a log write, because a coordinator notices a full disk only when it writes.
    fn trigger_log_write(&self) {
        let coordinators = self.cluster.coordinators.clone().with_deadline(Duration::from_secs(2));
        self.cluster.runtime.block_on(async {
            // The result does not matter.
            if let Ok((job, _)) =
                coordinators.create_job(&downpour_probe::job("write", 64, 1)).await
            {
                _ = coordinators.delete_job(job.job).await;
            }
        });
    }

    /// Spawns a worker that creates a job while there is no leader, then pushes to it and reads it
    /// back.
    fn spawn_newcomer(&mut self) {
        let coordinators = self.cluster.coordinators.clone();
        let job = downpour_probe::job(&format!("newcomer-{}", self.newcomers.len()), 4, 2);
        self.newcomers.push(self.cluster.runtime.spawn(async move {
            let mut probe = Probe::join(&coordinators, &job, 0).await?;
            probe.push_until(|tally| tally.acknowledged >= NEWCOMER_PUSHES).await?;
            // Ignore its acknowledgment gaps, which include the creation of the job.
            let tally = Tally { longest_ack_gap_ms: 0, ..probe.verify().await? };
            ensure!(
                tally.acknowledged >= NEWCOMER_PUSHES,
                "the newcomer's session ended early: {tally:?}"
            );
            let made = coordinators.job(&job.name).await?;
            coordinators.delete_job(made.job).await?;
            Ok(tally)
        }));
    }

    fn log(&self, what: &str) {
        eprintln!("{:6.1} s: {what}", self.start.elapsed().as_secs_f64());
    }
}

fn all_ready(processes: &mut [Process]) -> bool {
    processes.iter_mut().all(|process| process.wait_ready(Duration::ZERO).is_ok())
}

/// Removes the contents of `directory` but not the directory itself, which may be a mount point.
fn clear_directory(directory: &std::path::Path) -> Result<()> {
    for entry in fs::read_dir(directory).context("list a data directory")? {
        let path = entry?.path();
        let removed =
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.with_context(|| format!("remove {}", path.display()))?;
    }
    Ok(())
}
