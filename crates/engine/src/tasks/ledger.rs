//! Decides which rows of this worker's tasks count as trained (docs/internals/protocol.md 7.10).
//!
//! The end of a step does not always mean that its batch is trained. A caller that accumulates
//! gradients pushes them with a later step, and one that fetches ahead pushes an earlier batch.

use std::collections::VecDeque;
use std::ops::Range;

use downpour_core::protocol::task_queue::UNPUSHED_MAX;
use downpour_proto::v1;

/// The place of a batch in its task.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskRows {
    pub(crate) epoch: u64,
    pub(crate) position: u32,
    pub(crate) rows: Range<u64>,
    pub(crate) ends_task: bool,
    /// Whether all shards had applied these rows before a fault, so that they wait for no push.
    pub(crate) is_applied: bool,
    /// Whether the rows are skipped because they have failed. No push covers them, but they count
    /// only with a later one, which shows that the model works.
    pub(crate) has_failed: bool,
}

impl TaskRows {
    fn needs_push(&self) -> bool {
        !self.is_applied && !self.has_failed
    }
}

/// How a step has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StepEnd {
    /// Its push was acknowledged. It covers all batches so far but the latest `held` of those that
    /// wait for a push.
    Pushed { held: usize },
    /// The caller moved on without a push.
    #[default]
    Skipped,
}

/// The batches that have been read and are not known to be trained. Each queue is oldest first.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// False if the caller pushes each batch with its own step or not at all.
    defers_skipped: bool,
    /// Batches whose steps have not ended.
    in_flight: VecDeque<TaskRows>,
    /// Batches whose steps have ended, and which wait for a later push.
    waiting: VecDeque<TaskRows>,
    /// Earlier batches that wait too, but whose tasks had to be reported done.
    released: VecDeque<TaskRows>,
    /// The clock of the latest step that has ended.
    clock: u64,
    unfinished: Option<v1::TaskProgress>,
}

impl Ledger {
    pub(super) fn defer_skipped_steps(&mut self) {
        self.defers_skipped = true;
    }

    pub(super) fn admit(&mut self, batch: TaskRows) {
        self.in_flight.push_back(batch);
    }

    /// Records the end of the oldest step in flight. Returns the tasks that are now done.
    pub(super) fn end_step(&mut self, end: StepEnd, clock: u64) -> Vec<v1::TaskProgress> {
        self.clock = clock;
        self.waiting.extend(self.in_flight.pop_front());
        let trained = match end {
            StepEnd::Pushed { held } => self.cover(held),
            StepEnd::Skipped if self.defers_skipped => {
                self.waiting.iter().take_while(|batch| batch.is_applied).count()
            }
            StepEnd::Skipped => self.cover(0),
        };
        let batches = Vec::from_iter(self.waiting.drain(..trained));
        self.count(&batches)
    }

    /// Records a push that leaves `held` batches. Returns how many of the waiting ones it covers.
    fn cover(&mut self, mut held: usize) -> usize {
        let mut covered = self.waiting.len();
        let newest_first = self.waiting.iter().enumerate().rev();
        for (position, _) in newest_first.filter(|(_, batch)| batch.needs_push()).take(held) {
            held -= 1;
            covered = position;
        }
        self.cover_released(held);
        covered
    }

    /// Counts the waiting batches early, if no step is in flight. Returns the tasks that are now
    /// done. Call this when no batch can follow until these tasks are done.
    pub(super) fn release(&mut self) -> Vec<v1::TaskProgress> {
        if !self.in_flight.is_empty() {
            return Vec::new();
        }
        let batches = Vec::from_iter(self.waiting.drain(..));
        let done = self.count(&batches);
        self.released.extend(batches.into_iter().filter(TaskRows::needs_push));
        // Only a program that looks at its batches and never pushes gets beyond the limit.
        let ends = self.released.iter().enumerate().filter(|(_, batch)| batch.ends_task);
        if let Some((last_surplus, _)) = ends.rev().nth(UNPUSHED_MAX - 1) {
            self.released.drain(..=last_surplus);
        }
        done
    }

    /// Records a push outside of any step, which covers the released batches but the latest `held`.
    /// Returns true if it has covered any.
    pub(super) fn cover_released(&mut self, held: usize) -> bool {
        let covered = self.released.len().saturating_sub(held);
        self.released.drain(..covered);
        covered > 0
    }

    /// Moves the released batches to the ledger of the next loop, whose first push may cover them.
    pub(super) fn pass_on(&mut self, next: &mut Self) {
        next.released.append(&mut self.released);
    }

    /// Returns the number of whole tasks that wait for a push.
    pub(super) fn tasks_without_push(&self) -> usize {
        let is_counted = |batch: &&TaskRows| batch.ends_task && batch.needs_push();
        self.released.iter().chain(&self.waiting).filter(is_counted).count()
    }

    fn count(&mut self, batches: &[TaskRows]) -> Vec<v1::TaskProgress> {
        let mut done = Vec::new();
        for batch in batches {
            let position = batch.position;
            let progress = v1::TaskProgress { position, clock: self.clock, rows: batch.rows.end };
            self.unfinished = (!batch.ends_task).then_some(progress);
            done.extend(batch.ends_task.then_some(progress));
        }
        done
    }

    /// Returns the task of which only the first rows are trained.
    pub(super) fn unfinished(&self) -> Option<v1::TaskProgress> {
        self.unfinished
    }

    /// Returns the tasks of the released batches that no push has covered.
    pub(super) fn unpushed(&self) -> Vec<v1::UnpushedTask> {
        let mut tasks: Vec<v1::UnpushedTask> = Vec::new();
        for &TaskRows { epoch, position, ref rows, .. } in &self.released {
            match tasks.last_mut() {
                Some(task) if (task.epoch, task.position) == (epoch, position) => {
                    task.rows = rows.end;
                }
                _ => tasks.push(v1::UnpushedTask {
                    epoch,
                    position,
                    offset: rows.start,
                    rows: rows.end,
                }),
            }
        }
        tasks
    }

    /// Like [`Ledger::unpushed`], for a worker that gives these tasks up.
    pub(super) fn take_unpushed(&mut self) -> Vec<v1::UnpushedTask> {
        let tasks = self.unpushed();
        self.released.clear();
        tasks
    }
}

#[cfg(test)]
mod tests {
    use super::StepEnd::{Pushed, Skipped};
    use super::*;

    const PUSHED: StepEnd = Pushed { held: 0 };

    fn batch(position: u32, rows: Range<u64>) -> TaskRows {
        TaskRows { position, rows, ..TaskRows::default() }
    }

    /// Reads a task of three batches of 10 rows. Returns the trained rows after each step.
    fn train(defers_skipped: bool, ends: [StepEnd; 3]) -> (Ledger, [u64; 3]) {
        let mut ledger = Ledger { defers_skipped, ..Ledger::default() };
        for end in [10, 20, 30] {
            let rows = end - 10..end;
            ledger.admit(TaskRows { epoch: 2, ends_task: end == 30, ..batch(5, rows) });
        }
        let rows = ends.map(|end| {
            assert!(ledger.release().is_empty(), "a step is in flight");
            let done = ledger.end_step(end, 0).pop();
            done.xor(ledger.unfinished()).map_or(0, |progress| progress.rows)
        });
        (ledger, rows)
    }

    #[test]
    fn batch_counts_once_a_push_covers_it() {
        assert_eq!(train(false, [Skipped, PUSHED, Skipped]).1, [10, 20, 30]);
        assert_eq!(train(true, [Skipped, PUSHED, Skipped]).1, [0, 20, 20]);
        let one_ahead = Pushed { held: 1 };
        assert_eq!(train(true, [Skipped, one_ahead, one_ahead]).1, [0, 10, 20]);
    }

    #[test]
    fn applied_batches_wait_only_for_earlier_ones() {
        let mut ledger = Ledger { defers_skipped: true, ..Ledger::default() };
        let mut end_step = |position, is_applied, end| {
            ledger.admit(TaskRows { ends_task: true, is_applied, ..batch(position, 0..10) });
            Vec::from_iter(ledger.end_step(end, 0).iter().map(|done| done.position))
        };
        assert_eq!(end_step(0, true, Skipped), [0]);
        assert!(end_step(1, false, Skipped).is_empty());
        assert!(end_step(2, true, Skipped).is_empty());
        assert!(end_step(3, false, Pushed { held: 2 }).is_empty());
        assert_eq!(end_step(4, false, Pushed { held: 2 }), [1, 2]);
    }

    #[test]
    fn long_accumulation_is_reopened_whole() {
        let mut ledger = Ledger { defers_skipped: true, ..Ledger::default() };
        for end in 1..=1000 {
            let rows = end - 1..end;
            ledger.admit(TaskRows { ends_task: end == 1000, ..batch(5, rows) });
            ledger.end_step(Skipped, 0);
        }
        ledger.release();
        let task = v1::UnpushedTask { epoch: 0, position: 5, offset: 0, rows: 1000 };
        assert_eq!(ledger.unpushed(), [task]);
    }

    #[test]
    fn released_batches_are_reopened_unless_a_push_follows() {
        for pushes in [false, true] {
            let (mut ledger, _) = train(true, [PUSHED, Skipped, Skipped]);
            assert_eq!(ledger.release(), [v1::TaskProgress { position: 5, clock: 0, rows: 30 }]);
            assert_eq!(ledger.unfinished(), None);
            ledger.admit(TaskRows { epoch: 3, ..batch(6, 0..10) });
            assert!(ledger.end_step(if pushes { PUSHED } else { Skipped }, 1).is_empty());
            let task = v1::UnpushedTask { epoch: 2, position: 5, offset: 10, rows: 30 };
            assert_eq!(ledger.take_unpushed(), (!pushes).then_some(task).as_slice());
        }
    }
}
