//! What one seed showed, and many.

use serde::{Deserialize, Serialize};

use crate::options::Run;

/// Of one seed; a line of JSON between processes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) failure: Option<String>,
    pub(crate) faults: Vec<String>,
    pub(crate) promotions: u64,
    pub(crate) in_sync_changes: u64,
    pub(crate) leader_changes: u64,
    pub(crate) cuts: u64,
    pub(crate) moves: u64,
    pub(crate) set_backs: u64,
    pub(crate) pushes_acked: u64,
    pub(crate) simulated_ms: u64,
    /// Another one where anything went another way.
    pub(crate) fingerprint: String,
}

/// Of many.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) seeds: u64,
    pub(crate) failures: Vec<Failure>,
    pub(crate) promotions: u64,
    pub(crate) in_sync_changes: u64,
    pub(crate) leader_changes: u64,
    pub(crate) cuts: u64,
    pub(crate) moves: u64,
    pub(crate) set_backs: u64,
    pub(crate) pushes_acked: u64,
    pub(crate) faults: u64,
    /// Seeds in which the number is above 0.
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
    pub(crate) cuts: u64,
    pub(crate) set_backs: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct Failure {
    pub(crate) seed: u64,
    pub(crate) failure: String,
    /// Repeats it.
    pub(crate) command: String,
}

/// Seeds that say how eventful seeds are.
const JUDGED_SEEDS_MIN: u64 = 20;
/// Of those, each kind of event is to happen in so many percent.
const EVENTFUL_PCT: u64 = 80;
/// In every one of them.
const PUSHES_ACKED_MIN: u64 = 200;
const FAULTS_MIN: u64 = 5;

impl Report {
    /// What happened too seldom for these seeds to prove anything, if something did.
    pub(crate) fn too_quiet(&self) -> Option<&'static str> {
        let seldom = |seeds: u64| seeds * 100 < self.seeds * EVENTFUL_PCT;
        let with = &self.seeds_with;
        let lacks = [
            (seldom(with.promotions), "promotions"),
            (seldom(with.in_sync_changes), "changes of in-sync sets"),
            (seldom(with.leader_changes), "changes of leader"),
            (seldom(with.cuts), "cuts"),
            (self.pushes_acked_min < PUSHES_ACKED_MIN, "acknowledged pushes"),
            (self.faults_min < FAULTS_MIN, "faults"),
        ];
        let (_, what) = lacks.into_iter().find(|&(lacks, _)| lacks)?;
        (self.seeds >= JUDGED_SEEDS_MIN).then_some(what)
    }

    pub(crate) fn add(&mut self, outcome: Outcome, run: Run) {
        let first = self.seeds == 0;
        self.seeds += 1;
        self.promotions += outcome.promotions;
        self.in_sync_changes += outcome.in_sync_changes;
        self.leader_changes += outcome.leader_changes;
        self.cuts += outcome.cuts;
        self.moves += outcome.moves;
        self.set_backs += outcome.set_backs;
        self.pushes_acked += outcome.pushes_acked;
        let faults = outcome.faults.len() as u64;
        self.faults += faults;
        self.seeds_with.promotions += u64::from(outcome.promotions > 0);
        self.seeds_with.in_sync_changes += u64::from(outcome.in_sync_changes > 0);
        self.seeds_with.leader_changes += u64::from(outcome.leader_changes > 0);
        self.seeds_with.cuts += u64::from(outcome.cuts > 0);
        self.seeds_with.set_backs += u64::from(outcome.set_backs > 0);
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
