//! Results of a single seed and of a batch of seeds.

use serde::{Deserialize, Serialize};

use crate::options::Run;

/// The result of one seed. A child process passes it to its parent as one line of JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) failure: Option<String>,
    pub(crate) faults: Vec<String>,
    pub(crate) promotions: u64,
    pub(crate) in_sync_changes: u64,
    pub(crate) leader_changes: u64,
    #[serde(rename = "cuts")]
    pub(crate) snapshots: u64,
    pub(crate) moves: u64,
    #[serde(rename = "set_backs")]
    pub(crate) rollbacks: u64,
    pub(crate) pushes_acked: u64,
    pub(crate) simulated_ms: u64,
    /// A hash of the run, which changes if the run takes a different course.
    pub(crate) fingerprint: String,
}

/// The aggregated results of a batch of seeds.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) seeds: u64,
    pub(crate) failures: Vec<Failure>,
    pub(crate) promotions: u64,
    pub(crate) in_sync_changes: u64,
    pub(crate) leader_changes: u64,
    #[serde(rename = "cuts")]
    pub(crate) snapshots: u64,
    pub(crate) moves: u64,
    #[serde(rename = "set_backs")]
    pub(crate) rollbacks: u64,
    pub(crate) pushes_acked: u64,
    pub(crate) faults: u64,
    /// Number of seeds in which each kind of event occurred at least once.
    pub(crate) seeds_with: SeedsWith,
    pub(crate) pushes_acked_min: u64,
    pub(crate) faults_min: u64,
    pub(crate) seconds: f64,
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
            (self.pushes_acked_min < PUSHES_ACKED_MIN, "acknowledged pushes"),
            (self.faults_min < FAULTS_MIN, "faults"),
        ];
        let (_, what) = lacks.into_iter().find(|&(lacks, _)| lacks)?;
        (self.seeds >= COVERAGE_SEEDS_MIN).then_some(what)
    }

    pub(crate) fn add(&mut self, outcome: Outcome, run: Run) {
        let first = self.seeds == 0;
        self.seeds += 1;
        self.promotions += outcome.promotions;
        self.in_sync_changes += outcome.in_sync_changes;
        self.leader_changes += outcome.leader_changes;
        self.snapshots += outcome.snapshots;
        self.moves += outcome.moves;
        self.rollbacks += outcome.rollbacks;
        self.pushes_acked += outcome.pushes_acked;
        let faults = outcome.faults.len() as u64;
        self.faults += faults;
        self.seeds_with.promotions += u64::from(outcome.promotions > 0);
        self.seeds_with.in_sync_changes += u64::from(outcome.in_sync_changes > 0);
        self.seeds_with.leader_changes += u64::from(outcome.leader_changes > 0);
        self.seeds_with.snapshots += u64::from(outcome.snapshots > 0);
        self.seeds_with.rollbacks += u64::from(outcome.rollbacks > 0);
        let least = |least: u64, value| if first { value } else { least.min(value) };
        if outcome.failure.is_none() || first {
            self.pushes_acked_min = least(self.pushes_acked_min, outcome.pushes_acked);
            self.faults_min = least(self.faults_min, faults);
        }
        if let Some(failure) = outcome.failure {
            let seed = outcome.seed;
            self.failures.push(Failure { seed, failure, command: run.to_string() });
        }
    }
}
