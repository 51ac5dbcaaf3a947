//! How far a shard has applied each task (docs/internals/protocol.md 7.13).
//!
//! Sequence numbers recognize a push that one session sends twice. Marks recognize a step that is
//! trained twice, by any session: after a worker has failed, or after a restore. Forgetting a mark
//! can repeat a step, but never loses one.

use std::collections::BTreeMap;

use crate::sim_bugs::{Bug, planted};

/// The number of runs whose marks are kept, counted from their start or last
/// [renewal](TaskStep::renewal).
pub const RUNS_MAX: usize = 64;
/// How many of those may be earlier runs on streams, with tasks that the job can return to.
pub const UNFINISHED_RUNS_MAX: usize = RUNS_MAX / 4;
/// Maximum number of marks of a run. The task queue [stays within it](super::task_queue::LEAD_MAX).
pub const MARKS_MAX: usize = 16_384;
/// Maximum number of marks when a run begins. A checkpoint may span the start of the next few.
const EARLIER_MARKS_MAX: usize = 3 * MARKS_MAX;
/// Maximum number of [`TaskStep`]s of one push.
pub const PUSH_STEPS_MAX: usize = 512;

/// The range of one task's rows that a push covers. It begins where the task's previous push ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskStep {
    /// See [`TaskQueue::run`](super::task_queue::TaskQueue::run).
    pub run: u64,
    /// The number of the task, counted over all epochs of the run.
    pub task: u64,
    /// The number of the task's rows up to the end of this step.
    pub rows: u64,
    /// See [`TaskQueue::floor`](super::task_queue::TaskQueue::floor).
    pub floor: u64,
}

impl TaskStep {
    /// Returns a step without rows, which keeps the marks of `run` as if it had just begun.
    #[must_use]
    pub fn renewal(run: u64) -> Self {
        Self { run, ..Self::default() }
    }

    fn is_renewal(&self) -> bool {
        *self == Self::renewal(self.run)
    }
}

/// The marks of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunMarks {
    /// See [`TaskStep::run`].
    pub run: u64,
    /// All tasks before this one are applied.
    pub floor: u64,
    /// The number of applied rows of each later task.
    pub rows: BTreeMap<u64, u64>,
    /// The same for only the asynchronous variables, while that number is higher. In `hybrid` mode,
    /// they take a push at once, although its round may never count it.
    pub asynchronous_rows: BTreeMap<u64, u64>,
}

impl RunMarks {
    /// Iterates over the tasks that have a mark. One with both kinds appears twice.
    pub fn tasks(&self) -> impl Iterator<Item = u64> {
        self.rows.keys().chain(self.asynchronous_rows.keys()).copied()
    }
}

/// The marks of a shard's latest runs, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks(pub Vec<RunMarks>);

impl Marks {
    /// Returns true if all rows of `step` have been applied.
    #[must_use]
    pub fn contains(&self, step: &TaskStep) -> bool {
        let applied = self.applied_rows(step.run, step.task);
        applied >= Some(step.rows) && !step.is_renewal() && !planted(Bug::IgnoreMarks)
    }

    /// Returns true if a push that covers `steps` has nothing new. A gradient cannot be divided, so
    /// a push with any new rows is applied whole.
    #[must_use]
    pub fn is_repeat(&self, steps: &[TaskStep]) -> bool {
        !steps.is_empty() && steps.iter().all(|step| self.contains(step))
    }

    /// Like [`Marks::is_repeat`], for the updates of a push that do not wait for its round.
    #[must_use]
    pub fn is_asynchronous_repeat(&self, steps: &[TaskStep]) -> bool {
        let is_applied =
            |step: &TaskStep| self.asynchronous_rows(step.run, step.task) >= Some(step.rows);
        !steps.is_empty() && steps.iter().all(is_applied)
    }

    /// Like [`Marks::applied_rows`], for only the asynchronous variables.
    #[must_use]
    pub fn asynchronous_rows(&self, run: u64, task: u64) -> Option<u64> {
        let ahead = self.of_run(run)?.asynchronous_rows.get(&task).copied();
        ahead.or_else(|| self.applied_rows(run, task))
    }

    /// Returns the mark of a task, which is `u64::MAX` below the floor.
    #[must_use]
    pub fn applied_rows(&self, run: u64, task: u64) -> Option<u64> {
        let marks = self.of_run(run)?;
        if task < marks.floor { Some(u64::MAX) } else { marks.rows.get(&task).copied() }
    }

    /// Returns the marks of a run, if any of its steps has been applied.
    #[must_use]
    pub fn of_run(&self, run: u64) -> Option<&RunMarks> {
        self.0.iter().rfind(|marks| marks.run == run)
    }

    /// Returns what all of `shards` have applied, as the marks of a shard with keys of each.
    #[must_use]
    pub fn common(shards: &[Marks]) -> Self {
        let of_run = |run: u64| {
            let all: Vec<&RunMarks> =
                shards.iter().map(|marks| marks.of_run(run)).collect::<Option<_>>()?;
            let lowest = all.iter().min_by_key(|marks| marks.floor)?;
            let applied = |&task: &u64| {
                Some((task, shards.iter().map(|marks| marks.applied_rows(run, task)).min()??))
            };
            let rows = BTreeMap::from_iter(lowest.rows.keys().filter_map(applied));
            let ahead = |&task: &u64| {
                let fewest =
                    shards.iter().map(|marks| marks.asynchronous_rows(run, task)).min()??;
                (Some(&fewest) > rows.get(&task)).then_some((task, fewest))
            };
            let tasks = all.iter().flat_map(|marks| marks.asynchronous_rows.keys());
            let asynchronous_rows = tasks.filter_map(ahead).take(MARKS_MAX).collect();
            Some(RunMarks { run, floor: lowest.floor, rows, asynchronous_rows })
        };
        let runs = shards.first().into_iter().flat_map(|first| &first.0);
        Self(runs.filter_map(|marks| of_run(marks.run)).collect())
    }

    fn count(&self) -> usize {
        self.0.iter().map(|marks| marks.rows.len() + marks.asynchronous_rows.len()).sum()
    }

    /// Records that `step` has been applied.
    pub fn record(&mut self, step: &TaskStep) {
        if step.is_renewal() {
            if let Some(index) = self.0.iter().rposition(|marks| marks.run == step.run) {
                self.0[index..].rotate_left(1);
            }
            return;
        }
        let marks = self.begin_run(step.run);
        raise(&mut marks.rows, step);
        if marks.asynchronous_rows.get(&step.task).is_some_and(|&rows| rows <= step.rows) {
            marks.asynchronous_rows.remove(&step.task);
        }
        if step.floor > marks.floor {
            marks.floor = step.floor;
            marks.rows = marks.rows.split_off(&step.floor);
            marks.asynchronous_rows = marks.asynchronous_rows.split_off(&step.floor);
        }
    }

    /// Records that `step` has been applied to the asynchronous variables.
    pub fn record_asynchronous(&mut self, step: &TaskStep) {
        if !self.contains(step) {
            raise(&mut self.begin_run(step.run).asynchronous_rows, step);
        }
    }

    /// Returns the marks of a run, for which older runs may have to make room.
    fn begin_run(&mut self, run: u64) -> &mut RunMarks {
        let known = self.0.iter().rposition(|marks| marks.run == run);
        let index = known.unwrap_or_else(|| {
            while self.0.len() >= RUNS_MAX || self.count() > EARLIER_MARKS_MAX {
                self.0.remove(0);
            }
            self.0.push(RunMarks { run, ..RunMarks::default() });
            self.0.len() - 1
        });
        &mut self.0[index]
    }
}

fn raise(marks: &mut BTreeMap<u64, u64>, step: &TaskStep) {
    let rows = marks.entry(step.task).or_default();
    *rows = step.rows.max(*rows);
    // The unfinished tasks are the oldest and the newest ones.
    if marks.len() > MARKS_MAX
        && let Some(&middle) = marks.keys().nth(MARKS_MAX / 2)
    {
        marks.remove(&middle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(run: u64, task: u64, rows: u64) -> TaskStep {
        TaskStep { run, task, rows, floor: 0 }
    }

    #[test]
    fn a_mark_covers_only_earlier_steps_of_its_task_and_run() {
        let mut marks = Marks::default();
        marks.record(&step(1, 5, 20));
        assert!(marks.contains(&step(1, 5, 10)) && marks.contains(&step(1, 5, 20)));
        for other in [step(1, 5, 21), step(1, 4, 10), step(1, 6, 10), step(2, 5, 10)] {
            assert!(!marks.contains(&other), "{other:?}");
        }
    }

    #[test]
    fn a_push_is_a_repeat_only_if_all_its_ranges_are() {
        let mut marks = Marks::default();
        marks.record(&step(1, 5, 20));
        marks.record(&step(1, 6, 10));
        marks.record(&step(1, 5, 10));
        assert!(marks.is_repeat(&[step(1, 5, 20), step(1, 6, 10)]), "a mark never falls");
        assert!(!marks.is_repeat(&[step(1, 5, 20), step(1, 7, 10)]));
        assert!(!marks.is_repeat(&[]));
    }

    #[test]
    fn the_floor_replaces_earlier_marks_and_never_falls() {
        let mut marks = Marks::default();
        marks.record(&step(1, 0, 10));
        marks.record(&TaskStep { floor: 3, ..step(1, 4, 10) });
        marks.record(&step(1, 3, 10));
        assert_eq!(marks.0[0].rows.len(), 2);
        assert!(marks.contains(&step(1, 2, 99)) && !marks.contains(&step(1, 3, 20)));
    }

    #[test]
    fn common_marks_drop_only_what_every_shard_has_applied() {
        let mut shards = [Marks::default(), Marks::default()];
        shards[0].record(&TaskStep { floor: 4, ..step(1, 5, 20) });
        shards[0].record(&step(2, 0, 10));
        for earlier in [step(1, 3, 30), step(1, 5, 10), step(1, 6, 10)] {
            shards[1].record(&earlier);
        }
        let common = Marks::common(&shards);
        assert!(common.contains(&step(1, 3, 30)) && common.contains(&step(1, 5, 10)));
        for other in [step(1, 2, 10), step(1, 5, 20), step(1, 6, 10), step(2, 0, 10)] {
            assert!(!common.contains(&other), "{other:?}");
        }
    }

    #[test]
    fn renewed_marks_outlast_any_number_of_runs() {
        let mut marks = Marks::default();
        marks.record(&step(0, 0, 10));
        let renewed = marks.0[0].clone();
        for run in 1..=2 * RUNS_MAX as u64 {
            assert!(!marks.is_repeat(&[TaskStep::renewal(0)]));
            marks.record(&TaskStep::renewal(0));
            marks.record(&step(run, 0, 1));
        }
        marks.record(&TaskStep::renewal(1));
        assert_eq!((marks.of_run(0), marks.of_run(1)), (Some(&renewed), None));
    }

    #[test]
    fn marks_stay_bounded_and_keep_the_unfinished_tasks() {
        let mut marks = Marks::default();
        (0..100).for_each(|run| marks.record(&step(run, 0, 1)));
        let last = MARKS_MAX as u64 + 10;
        (1..=last).for_each(|task| marks.record(&step(99, task, 1)));
        assert_eq!((marks.0.len(), marks.0[RUNS_MAX - 1].rows.len()), (RUNS_MAX, MARKS_MAX));
        assert!(marks.contains(&step(99, 0, 1)) && marks.contains(&step(99, last, 1)));
    }
}
