//! Lets a worker that leaves hand over its position in a task (docs/internals/protocol.md 7.10).

use std::collections::BTreeSet;

use super::{
    Advance, OUTSTANDING_MAX, TaskProgress, TaskQueue, ValidationSchedule, WorkerLeases,
    task_number,
};
use crate::id::SessionId;
use crate::sim_bugs::{Bug, planted};

/// Maximum number of tasks that have an offset, which every leased or returned task can.
pub const OFFSETS_MAX: usize = OUTSTANDING_MAX;

/// Maximum number of [`UnpushedTask`]s of a session.
pub const UNPUSHED_MAX: usize = 256;

/// A task that was reported done, although its last rows still wait for their push.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct UnpushedTask {
    /// The epoch in which the task was leased.
    pub epoch: u64,
    /// The task's position in that epoch.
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

    /// Returns one more than the highest [number](task_number) of a task that a session of this
    /// generation has started and given up, or 0. Such a task can have marks beyond its offset.
    #[must_use]
    pub fn abandoned(&self) -> u64 {
        self.abandoned
    }

    /// Returns the sessions whose end would reopen this queue, if it is finished.
    #[must_use]
    pub fn unpushed_sessions(&self) -> Vec<SessionId> {
        if !self.is_finished() || self.has_chosen_model() {
            return Vec::new();
        }
        let holders = self.workers.iter().filter(|(_, leases)| !leases.unpushed.is_empty());
        holders.map(|(session, _)| session).collect()
    }

    fn has_chosen_model(&self) -> bool {
        self.validation.stopped || self.validation.best.is_some()
    }

    /// Makes the tasks of a session pending again.
    pub(super) fn abandon(&mut self, started: BTreeSet<u32>, ahead: BTreeSet<u32>) {
        let end = |&position| task_number(self.plan.tasks, self.epoch, position) + 1;
        self.abandoned = started.iter().map(end).fold(self.abandoned, u64::max);
        self.returned.extend(started.into_iter().chain(ahead));
    }

    /// Returns the tasks of a session that leaves, and records how far it has trained them.
    pub(super) fn hand_over(&mut self, session: SessionId, request: &Advance) {
        let (started, ahead) = self.workers.update(session, |leases| {
            if !request.keeps_unpushed {
                leases.unpushed.clear();
            }
            (std::mem::take(&mut leases.started), std::mem::take(&mut leases.ahead))
        });
        if let Some(progress) = &request.unfinished
            && request.epoch == self.epoch
            && started.contains(&progress.position)
            && progress.rows > self.offset(progress.position)
        {
            self.count_progress(progress);
            self.offsets.insert(progress.position, progress.rows);
            self.record_report(progress.position, &request.stream);
        }
        self.abandon(started, ahead);
        if !request.keeps_unpushed {
            request.unpushed.iter().for_each(|task| self.reopen(task, request.validation.schedule));
        }
    }

    /// Records that a task is done.
    pub(super) fn complete(&mut self, progress: &TaskProgress) {
        self.totals.tasks += 1;
        self.count_progress(progress);
        if let Some(task) = self.stream_task_mut(progress.position) {
            task.records = 0;
            task.cut_ms = 0;
        }
        if !planted(Bug::KeepTaskOffset) {
            self.offsets.remove(&progress.position);
        }
    }

    fn count_progress(&mut self, progress: &TaskProgress) {
        let new_rows = progress.rows.saturating_sub(self.offset(progress.position));
        self.totals.samples = self.totals.samples.saturating_add(new_rows);
        self.totals.clock = self.totals.clock.max(progress.clock.saturating_add(1));
        if let Some(task) = self.stream_task_mut(progress.position) {
            // The estimate may have been too low, but an unfinished task must count in the lag.
            task.records = task.records.saturating_sub(new_rows).max(1);
        }
    }

    /// Makes the rest of a completed task pending again, as a part of the current epoch. `schedule`
    /// is that of the task's worker.
    pub(super) fn reopen(&mut self, task: &UnpushedTask, schedule: Option<ValidationSchedule>) {
        let UnpushedTask { offset, rows, .. } = *task;
        let has_room = self.returned.len() + self.workers.leased() < OUTSTANDING_MAX;
        let Some(position) = self.current_position(task).filter(|_| has_room) else { return };
        // A run that has chosen its best model, or is choosing it, must not train any further.
        let is_choosing = self.validation.is_held() && schedule.is_some_and(|own| own.at_end);
        if self.is_exhausted() && !self.has_chosen_model() && !is_choosing {
            self.epoch -= 1;
            self.next = self.tasks();
            self.finished_by = None;
        }
        if !self.is_exhausted() && self.is_done(position) {
            self.abandon([position].into(), BTreeSet::new());
            self.offsets.insert(position, offset);
            self.totals.tasks = self.totals.tasks.saturating_sub(1);
            let untrained = rows.saturating_sub(offset);
            self.totals.samples = self.totals.samples.saturating_sub(untrained);
            if let Some(task) = self.stream_task_mut(position) {
                task.records = untrained;
            }
        }
    }

    /// Returns the position of `task` in the current epoch, or in the last one of a finished queue.
    fn current_position(&self, task: &UnpushedTask) -> Option<u32> {
        let epoch = self.epoch.min(self.plan.epochs - 1);
        let tasks = u64::from(self.plan.tasks);
        let position = u64::from(task.position) + epoch.checked_sub(task.epoch)? * tasks;
        let is_valid = position / tasks <= epoch && position < u32::MAX.into();
        let position = position as u32;
        let is_known =
            self.stream().is_none_or(|stream| stream.definitions.contains_key(&position));
        (is_valid && is_known).then_some(position)
    }

    fn is_done(&self, position: u32) -> bool {
        let holds = |leases: &WorkerLeases| {
            leases.started.contains(&position) || leases.ahead.contains(&position)
        };
        !(self.next..self.plan.tasks).contains(&position)
            && !self.returned.contains(&position)
            && !self.workers.values().any(holds)
    }
}
