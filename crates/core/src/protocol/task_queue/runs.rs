//! The list of a job's runs (docs/internals/protocol.md 7.16).
//!
//! Every worker executes the same program, which may train on several datasets in turn. Without
//! this list, a worker that starts late or restarts would train on the earlier ones again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Plan, TaskQueue, unversioned};
use crate::hash::salt;

/// Maximum number of runs of a job, which is seven years of hourly data. No run is ever forgotten.
pub const RUNS_MAX: usize = 65_536;

/// Identifies a run among all workers: by its data, and by how often the program has turned to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunKey(pub u64);

impl RunKey {
    /// Returns the key of the first visit to a stream's ID or an [`order_id`].
    #[must_use]
    pub fn first(id: &str) -> Self {
        RunKey(salt(&format!("{id} 1")))
    }

    /// Returns the key of visit number `visit`, from 1, if this is the key of the first.
    #[must_use]
    pub fn of_visit(self, visit: u64) -> Self {
        RunKey(self.0.wrapping_add(visit).wrapping_sub(1))
    }
}

/// A program's turn to a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Visit {
    /// How often the program has turned to the plan, from 1.
    pub number: u64,
    /// A hash of the paths and the seed by which the program names the plan, if it has paths.
    pub name: Option<u64>,
    /// Whether the worker only helps with a pass over a stream that the chief has begun. It then
    /// neither lets the stream go on from the end of that pass, nor brings the job back to it.
    pub keeps_end: bool,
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
        let first = match self.is_stream() {
            true => RunKey::first(&self.data),
            false => RunKey::first(&order_id(&self.data, self.shuffled.then_some(self.seed))),
        };
        first.of_visit(visit)
    }
}

/// The runs of a job. Copies share the lists, because the coordinator copies it for each commit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Runs {
    /// The runs that the job has moved on from.
    pub left: Arc<BTreeSet<RunKey>>,
    /// The run of the task queue, once a worker has named it.
    pub current: Option<RunKey>,
    /// The [first key](RunKey::first) of the plan that each [name](Visit::name) last stood for. A
    /// worker can thus skip data without opening it.
    pub plans: Arc<BTreeMap<u64, RunKey>>,
}

impl Runs {
    /// Moves on from the current run.
    pub fn leave(&mut self) {
        if let Some(key) = self.current.take() {
            Arc::make_mut(&mut self.left).insert(key);
        }
    }

    /// Returns the number of runs, including the current one.
    #[must_use]
    pub fn count(&self) -> usize {
        self.left.len() + usize::from(self.current.is_some())
    }

    /// Returns true if `key` is one of the runs, or can become one.
    #[must_use]
    pub fn has_room_for(&self, key: RunKey) -> bool {
        self.count() < RUNS_MAX || self.current == Some(key) || self.left.contains(&key)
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
    pub fn has_moved_past(&self, plan: &Plan, visit: Visit) -> bool {
        // A stream that the job has left may have grown since, as it does between daily runs.
        let is_open = plan.is_stream() && (self.is_finished() || self.plan.data == plan.data);
        (visit.keeps_end || !is_open) && self.runs.left.contains(&plan.run_key(visit.number))
    }

    /// Records that this queue is `visit` to its plan.
    pub fn name_run(&mut self, visit: Visit) {
        let key = self.plan.run_key(visit.number);
        let runs = &mut self.runs;
        let is_new = runs.current != Some(key);
        if is_new {
            runs.leave();
            Arc::make_mut(&mut runs.left).remove(&key);
            runs.current = Some(key);
        }
        let Some(name) = visit.name.filter(|_| !self.plan.is_stream()) else { return };
        let first = self.plan.run_key(1);
        // A run adds at most one name, although each worker may have paths of its own.
        if runs.plans.get(&name).map_or(is_new, |known| *known != first) {
            Arc::make_mut(&mut runs.plans).insert(name, first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(data: &str) -> Plan {
        Plan { tasks: 1, buffer_tasks: 1, ..Plan::stream(data.into(), 1) }
    }

    fn visit(number: u64) -> Visit {
        Visit { number, name: None, keeps_end: false }
    }

    fn after(first: Plan) -> TaskQueue {
        let mut queue = TaskQueue::new(first, 0);
        queue.name_run(Visit { name: Some(7), ..visit(1) });
        queue.followed_by(files("next"))
    }

    #[test]
    fn run_is_left_as_soon_as_its_queue_is_replaced() {
        let mut queue = after(files("a@1"));
        assert!(queue.has_moved_past(&files("a@2"), visit(1)));
        assert!(!queue.has_moved_past(&files("a"), visit(2)));
        for number in 1..RUNS_MAX as u64 {
            assert!(queue.runs.has_room_for(queue.plan.run_key(number)));
            queue.name_run(visit(number));
        }
        assert!(queue.has_moved_past(&files("a"), visit(1)), "no run is forgotten");
        assert!(!queue.runs.has_room_for(files("b").run_key(1)));
        assert!(queue.runs.has_room_for(queue.runs.current.unwrap()));
    }

    #[test]
    fn name_stands_for_its_latest_plan() {
        let mut queue = after(files("a"));
        assert_eq!(queue.runs.plans[&7], files("a").run_key(1));
        for name in [8, 9, 7] {
            queue.name_run(Visit { name: Some(name), ..visit(2) });
        }
        let next = files("next").run_key(1);
        assert_eq!(*queue.runs.plans, BTreeMap::from([(7, next), (8, next)]));
    }

    #[test]
    fn job_returns_to_a_stream_only_between_runs() {
        let stream = Plan::stream("s".into(), 1);
        let mut queue = after(stream.clone());
        assert!(queue.has_moved_past(&stream, visit(1)));
        queue.epoch = 1;
        assert!(!queue.has_moved_past(&stream, visit(1)));
        assert!(queue.has_moved_past(&stream, Visit { keeps_end: true, ..visit(1) }));
    }
}
