//! Results of a single seed and of a batch of seeds.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::options::{Format, Run};

/// Prints a result as `name: value` lines or as one line of JSON.
pub(crate) fn print(result: &(impl Serialize + fmt::Display), format: Format) {
    match format {
        Format::Text => print!("{result}"),
        Format::Json => println!("{}", serde_json::to_string(result).expect("a result serializes")),
    }
}

/// Event counts, for one seed or summed over a batch of seeds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Events {
    pub(crate) promotions: u64,
    pub(crate) in_sync_changes: u64,
    pub(crate) leader_changes: u64,
    #[serde(rename = "cuts")]
    pub(crate) snapshots: u64,
    pub(crate) moves: u64,
    #[serde(rename = "set_backs")]
    pub(crate) rollbacks: u64,
    pub(crate) records: u64,
    pub(crate) skipped_records: u64,
    pub(crate) pushes_acked: u64,
    #[serde(flatten)]
    pub(crate) disks: DiskEvents,
}

/// Event counts of all servers' disks.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DiskEvents {
    pub(crate) spilled_bytes: u64,
    /// Reads outside a shard's lock, and under it.
    pub(crate) fetched_reads: u64,
    pub(crate) blocking_reads: u64,
    pub(crate) compacted_bytes: u64,
    /// Segments of cold rows that were fetched for a snapshot.
    pub(crate) snapshot_reads: u64,
    pub(crate) damaged_replicas: u64,
    pub(crate) disk_errors: u64,
}

impl DiskEvents {
    pub(crate) fn add(&mut self, other: DiskEvents) {
        self.spilled_bytes += other.spilled_bytes;
        self.fetched_reads += other.fetched_reads;
        self.blocking_reads += other.blocking_reads;
        self.compacted_bytes += other.compacted_bytes;
        self.snapshot_reads += other.snapshot_reads;
        self.damaged_replicas += other.damaged_replicas;
        self.disk_errors += other.disk_errors;
    }
}

impl fmt::Display for DiskEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "spilled bytes: {}", self.spilled_bytes)?;
        writeln!(f, "fetched reads: {}", self.fetched_reads)?;
        writeln!(f, "blocking reads: {}", self.blocking_reads)?;
        writeln!(f, "compacted bytes: {}", self.compacted_bytes)?;
        writeln!(f, "reads for snapshots: {}", self.snapshot_reads)?;
        writeln!(f, "damaged replicas: {}", self.damaged_replicas)?;
        writeln!(f, "disk errors: {}", self.disk_errors)
    }
}

impl fmt::Display for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "promotions: {}", self.promotions)?;
        writeln!(f, "in-sync set changes: {}", self.in_sync_changes)?;
        writeln!(f, "leader changes: {}", self.leader_changes)?;
        writeln!(f, "snapshots: {}", self.snapshots)?;
        writeln!(f, "moves: {}", self.moves)?;
        writeln!(f, "rollbacks: {}", self.rollbacks)?;
        writeln!(f, "records: {}", self.records)?;
        writeln!(f, "skipped records: {}", self.skipped_records)?;
        writeln!(f, "acknowledged pushes: {}", self.pushes_acked)?;
        write!(f, "{}", self.disks)
    }
}

/// The result of one seed. A child process passes it to its parent as one line of JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) failure: Option<String>,
    pub(crate) faults: Vec<String>,
    #[serde(flatten)]
    pub(crate) events: Events,
    pub(crate) simulated_ms: u64,
    /// A hash of the run, which changes if two runs diverge.
    pub(crate) fingerprint: String,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed: {}", self.seed)?;
        writeln!(f, "failure: {}", self.failure.as_deref().unwrap_or("none"))?;
        self.faults.iter().try_for_each(|fault| writeln!(f, "fault: {fault}"))?;
        writeln!(f, "{}simulated time: {} ms", self.events, self.simulated_ms)?;
        writeln!(f, "fingerprint: {}", self.fingerprint)
    }
}

/// The aggregated results of a batch of seeds.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) seeds: u64,
    pub(crate) failures: Vec<Failure>,
    #[serde(flatten)]
    pub(crate) events: Events,
    pub(crate) faults: u64,
    /// Number of seeds in which each kind of event occurred at least once.
    pub(crate) seeds_with: SeedsWith,
    pub(crate) pushes_acked_min: u64,
    pub(crate) faults_min: u64,
    pub(crate) seconds: f64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seeds: {}\nfailures: {}", self.seeds, self.failures.len())?;
        for Failure { failure, command, .. } in &self.failures {
            writeln!(f, "failure: {failure}\nto reproduce: {command}")?;
        }
        writeln!(f, "{}faults: {}", self.events, self.faults)?;
        let with = &self.seeds_with;
        writeln!(f, "seeds with promotions: {}", with.promotions)?;
        writeln!(f, "seeds with in-sync set changes: {}", with.in_sync_changes)?;
        writeln!(f, "seeds with leader changes: {}", with.leader_changes)?;
        writeln!(f, "seeds with snapshots: {}", with.snapshots)?;
        writeln!(f, "seeds with rollbacks: {}", with.rollbacks)?;
        writeln!(f, "seeds with fetches: {}", with.fetches)?;
        writeln!(f, "seeds with compactions: {}", with.compactions)?;
        writeln!(f, "seeds with cold rows in snapshots: {}", with.cold_snapshots)?;
        writeln!(f, "seeds with damaged replicas: {}", with.damage)?;
        writeln!(f, "fewest acknowledged pushes in a seed: {}", self.pushes_acked_min)?;
        writeln!(f, "fewest faults in a seed: {}", self.faults_min)?;
        writeln!(f, "elapsed time: {:.1} s", self.seconds)
    }
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct SeedsWith {
    pub(crate) promotions: u64,
    pub(crate) in_sync_changes: u64,
    pub(crate) leader_changes: u64,
    #[serde(rename = "cuts")]
    pub(crate) snapshots: u64,
    #[serde(rename = "set_backs")]
    pub(crate) rollbacks: u64,
    pub(crate) fetches: u64,
    pub(crate) compactions: u64,
    pub(crate) cold_snapshots: u64,
    pub(crate) damage: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct Failure {
    pub(crate) seed: u64,
    pub(crate) failure: String,
    /// The command that reproduces the failure.
    pub(crate) command: String,
}

/// Minimum number of seeds for the coverage check to apply.
const COVERAGE_SEEDS_MIN: u64 = 20;
/// Minimum percentage of seeds in which each kind of event must occur.
const COVERAGE_PCT: u64 = 80;
/// The same for the events of disks, which some seeds lack, and for damage, which a read must find.
const DISK_COVERAGE_PCT: u64 = 50;
const DAMAGE_COVERAGE_PCT: u64 = 25;
/// Minimum number of acknowledged pushes in every seed.
const PUSHES_ACKED_MIN: u64 = 200;
const FAULTS_MIN: u64 = 5;

impl Report {
    /// Returns a kind of event that was too rare for these seeds to be conclusive, if any.
    pub(crate) fn coverage_gap(&self) -> Option<&'static str> {
        let is_below = |seeds: u64, percent: u64| seeds * 100 < self.seeds * percent;
        let too_rare = |seeds: u64| is_below(seeds, COVERAGE_PCT);
        let with = &self.seeds_with;
        let lacks = [
            (too_rare(with.promotions), "promotions"),
            (too_rare(with.in_sync_changes), "in-sync set changes"),
            (too_rare(with.leader_changes), "leader changes"),
            (too_rare(with.snapshots), "snapshots"),
            (is_below(with.fetches, DISK_COVERAGE_PCT), "fetches of cold rows"),
            (is_below(with.compactions, DISK_COVERAGE_PCT), "compactions"),
            (is_below(with.cold_snapshots, DISK_COVERAGE_PCT), "snapshots with cold rows"),
            (is_below(with.damage, DAMAGE_COVERAGE_PCT), "damaged replicas"),
            (self.events.skipped_records == 0, "skipped records"),
            (self.pushes_acked_min < PUSHES_ACKED_MIN, "acknowledged pushes"),
            (self.faults_min < FAULTS_MIN, "faults"),
        ];
        let (_, what) = lacks.into_iter().find(|&(lacks, _)| lacks)?;
        (self.seeds >= COVERAGE_SEEDS_MIN).then_some(what)
    }

    pub(crate) fn add(&mut self, outcome: Outcome, run: Run) {
        let first = self.seeds == 0;
        self.seeds += 1;
        self.events.promotions += outcome.events.promotions;
        self.events.in_sync_changes += outcome.events.in_sync_changes;
        self.events.leader_changes += outcome.events.leader_changes;
        self.events.snapshots += outcome.events.snapshots;
        self.events.moves += outcome.events.moves;
        self.events.rollbacks += outcome.events.rollbacks;
        self.events.records += outcome.events.records;
        self.events.skipped_records += outcome.events.skipped_records;
        self.events.pushes_acked += outcome.events.pushes_acked;
        let faults = outcome.faults.len() as u64;
        self.faults += faults;
        self.seeds_with.promotions += u64::from(outcome.events.promotions > 0);
        self.seeds_with.in_sync_changes += u64::from(outcome.events.in_sync_changes > 0);
        self.seeds_with.leader_changes += u64::from(outcome.events.leader_changes > 0);
        self.seeds_with.snapshots += u64::from(outcome.events.snapshots > 0);
        self.seeds_with.rollbacks += u64::from(outcome.events.rollbacks > 0);
        let disks = outcome.events.disks;
        self.events.disks.add(disks);
        self.seeds_with.fetches += u64::from(disks.fetched_reads > 0);
        self.seeds_with.compactions += u64::from(disks.compacted_bytes > 0);
        self.seeds_with.cold_snapshots += u64::from(disks.snapshot_reads > 0);
        self.seeds_with.damage += u64::from(disks.damaged_replicas > 0);
        let least = |least: u64, value| if first { value } else { least.min(value) };
        if outcome.failure.is_none() || first {
            self.pushes_acked_min = least(self.pushes_acked_min, outcome.events.pushes_acked);
            self.faults_min = least(self.faults_min, faults);
        }
        if let Some(failure) = outcome.failure {
            let seed = outcome.seed;
            self.failures.push(Failure { seed, failure, command: run.to_string() });
        }
    }
}
