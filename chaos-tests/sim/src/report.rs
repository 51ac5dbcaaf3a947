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
        writeln!(f, "acknowledged pushes: {}", self.pushes_acked)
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
/// Minimum number of acknowledged pushes in every seed.
const PUSHES_ACKED_MIN: u64 = 200;
const FAULTS_MIN: u64 = 5;

impl Report {
    /// Returns a kind of event that was too rare for these seeds to be conclusive, if any.
    pub(crate) fn coverage_gap(&self) -> Option<&'static str> {
        let too_rare = |seeds: u64| seeds * 100 < self.seeds * COVERAGE_PCT;
        let with = &self.seeds_with;
        let lacks = [
            (too_rare(with.promotions), "promotions"),
            (too_rare(with.in_sync_changes), "in-sync set changes"),
            (too_rare(with.leader_changes), "leader changes"),
            (too_rare(with.snapshots), "snapshots"),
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
