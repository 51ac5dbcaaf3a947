//! Lets a worker that leaves hand over its position in a task (docs/internals/protocol.md 7.10).

use super::{Advance, OUTSTANDING_MAX, TaskProgress, TaskQueue, WorkerLeases};
use crate::id::SessionId;
use crate::sim_bugs::{Bug, planted};

/// Maximum number of tasks that have an offset. Further tasks are trained from their start.
pub const OFFSETS_MAX: usize = 4096;

/// A task that was reported done, although its worker then left without training its last rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReopenedTask {
    /// The task's position in the epoch.
    pub position: u32,
    /// The number of rows that were trained.
    pub offset: u64,
    /// The number of rows that were reported.
    pub rows: u64,
}

impl TaskQueue {
    /// Returns the number of rows at the start of a task that earlier workers have trained.
    #[must_use]
    pub fn offset(&self, position: u32) -> u64 {
        self.offsets.get(&position).copied().unwrap_or(0)
    }

    /// Returns the tasks of a session that leaves, and records how far it has trained them.
    pub(super) fn hand_over(&mut self, session: SessionId, request: &Advance) {
        let (started, ahead) = self.workers.update(session, |leases| {
            (std::mem::take(&mut leases.started), std::mem::take(&mut leases.ahead))
        });
        if let Some(progress) = &request.unfinished
            && request.epoch == self.epoch
            && started.contains(&progress.position)
            && progress.rows > self.offset(progress.position)
            && self.offsets.len() < OFFSETS_MAX
        {
            self.count_progress(progress);
            self.offsets.insert(progress.position, progress.rows);
        }
        self.returned.extend(started.into_iter().chain(ahead));
        for task in &request.reopened {
            self.reopen(request.epoch, task);
        }
    }

    /// Records that a task is done.
    pub(super) fn complete(&mut self, progress: &TaskProgress) {
        self.totals.tasks += 1;
        self.count_progress(progress);
        if !planted(Bug::KeepTaskOffset) {
            self.offsets.remove(&progress.position);
        }
    }

    fn count_progress(&mut self, progress: &TaskProgress) {
        let new_rows = progress.rows.saturating_sub(self.offset(progress.position));
        self.totals.samples = self.totals.samples.saturating_add(new_rows);
        self.totals.clock = self.totals.clock.max(progress.clock.saturating_add(1));
    }

    /// Makes a completed task of `epoch` pending again, unless the job has moved on.
    fn reopen(&mut self, epoch: u64, task: &ReopenedTask) {
        let ReopenedTask { position, offset, rows } = *task;
        let has_room = self.offsets.len() < OFFSETS_MAX
            && self.returned.len() + self.workers.leased() < OUTSTANDING_MAX;
        if !has_room || position >= self.plan.tasks {
            return;
        }
        // A run that has chosen its best model must not train any further.
        let has_chosen = self.validation.stopped || self.validation.best.is_some();
        if self.is_finished() && !has_chosen && self.epoch.checked_sub(1) == Some(epoch) {
            self.epoch = epoch;
            self.next = self.plan.tasks;
            self.finished_by = None;
        }
        if epoch == self.epoch && !self.is_exhausted() && self.is_done(position) {
            self.returned.insert(position);
            self.offsets.insert(position, offset);
            self.totals.tasks = self.totals.tasks.saturating_sub(1);
            self.totals.samples = self.totals.samples.saturating_sub(rows.saturating_sub(offset));
        }
    }

    fn is_done(&self, position: u32) -> bool {
        let holds = |leases: &WorkerLeases| {
            leases.started.contains(&position) || leases.ahead.contains(&position)
        };
        position < self.next
            && !self.returned.contains(&position)
            && !self.workers.values().any(holds)
    }
}
