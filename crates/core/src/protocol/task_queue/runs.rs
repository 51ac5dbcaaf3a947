//! The list of a job's runs (docs/internals/protocol.md 7.16).
//!
//! Every worker executes the same program, which may train on several datasets in turn. Without
//! this list, a worker that starts late or restarts would train on the earlier ones again.

use super::{Plan, TaskQueue, unversioned};
use crate::hash::salt;

/// The number of most recent runs that a job remembers having left.
pub const RUNS_MAX: usize = 512;

/// Identifies a run among all workers: by its data, and by how often the program has turned to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RunKey(pub u64);

impl RunKey {
    /// Returns the key of visit number `visit`, from 1, to a stream's ID or an [`order_id`].
    #[must_use]
    pub fn new(id: &str, visit: u64) -> Self {
        RunKey(salt(&format!("{id} {visit}")))
    }
}

/// Identifies a dataset together with the order of its rows.
#[must_use]
pub fn order_id(data: &str, shuffle_seed: Option<u64>) -> String {
    format!("{} {shuffle_seed:?}", unversioned(data))
}

impl Plan {
    /// Returns the key of visit number `visit` to this plan.
    #[must_use]
    pub fn run_key(&self, visit: u64) -> RunKey {
        if self.is_stream() {
            return RunKey::new(&self.data, visit);
        }
        RunKey::new(&order_id(&self.data, self.shuffled.then_some(self.seed)), visit)
    }
}

/// The runs of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Runs {
    /// The runs that the job has moved on from, oldest first.
    pub left: Vec<RunKey>,
    /// The run of the task queue, once a worker has named it.
    pub current: Option<RunKey>,
}

impl Runs {
    /// Moves on from the current run.
    pub fn leave(&mut self) {
        self.left.extend(self.current.take());
        self.left.drain(..self.left.len().saturating_sub(RUNS_MAX));
    }
}

impl TaskQueue {
    /// Returns the job's runs, up to that of this queue.
    #[must_use]
    pub fn runs(&self) -> &Runs {
        &self.runs
    }

    /// Returns true if a worker must skip this visit to `plan`.
    #[must_use]
    pub fn has_moved_past(&self, plan: &Plan, visit: u64) -> bool {
        // A stream that the job has left may have grown since, as it does between daily runs.
        let is_open = plan.is_stream() && (self.is_finished() || self.plan.data == plan.data);
        !is_open && self.runs.left.contains(&plan.run_key(visit))
    }

    /// Records that this queue is visit number `visit` to its plan.
    pub fn name_run(&mut self, visit: u64) {
        let key = self.plan.run_key(visit);
        if self.runs.current != Some(key) {
            self.runs.left.retain(|left| *left != key);
            self.runs.leave();
            self.runs.current = Some(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(data: &str) -> Plan {
        Plan { tasks: 1, buffer_tasks: 1, ..Plan::stream(data.into(), 1) }
    }

    fn after(first: Plan) -> TaskQueue {
        let mut queue = TaskQueue::new(first, 0);
        queue.name_run(1);
        queue.followed_by(files("next"))
    }

    #[test]
    fn run_is_left_as_soon_as_its_queue_is_replaced() {
        let mut queue = after(files("a@1"));
        assert!(queue.has_moved_past(&files("a@2"), 1));
        assert!(!queue.has_moved_past(&files("a"), 2));
        (0..=RUNS_MAX as u64).for_each(|visit| queue.name_run(visit + 1));
        assert!(!queue.has_moved_past(&files("a"), 1), "the list is bounded");
    }

    #[test]
    fn job_returns_to_a_stream_only_between_runs() {
        let stream = Plan::stream("s".into(), 1);
        let mut queue = after(stream.clone());
        assert!(queue.has_moved_past(&stream, 1));
        queue.epoch = 1;
        assert!(!queue.has_moved_past(&stream, 1));
    }
}
