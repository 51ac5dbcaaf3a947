//! Bounds how far a queue goes: by the epochs that its workers ask for, and by the marks that the
//! shards can keep (docs/internals/protocol.md 7.8 and 7.13).

use super::{Advance, TaskQueue, task_number};
use crate::id::SessionId;
use crate::protocol::marks::MARKS_MAX;

/// No task is leased this far beyond the oldest unfinished one, so that the shards forget no mark.
/// The rest of their room is for the worker that needs further batches to push that task.
pub const LEAD_MAX: u64 = MARKS_MAX as u64 - 1024;

impl TaskQueue {
    /// Returns the epochs that the sender of `request` goes on asking for, or 0.
    pub(super) fn epochs_of(&self, request: &Advance) -> u64 {
        if request.leave || self.stream.is_some() { 0 } else { request.epochs }
    }

    /// Ends the run with the epoch that `request` has completed, if no worker asks for another.
    pub(super) fn drop_unwanted_epochs(&mut self, request: &Advance) {
        let asked = self.workers.values().map(|leases| leases.epochs);
        // A lower number belongs to a loop that has missed its end, and that another one follows.
        if request.epochs > 0 && asked.fold(request.epochs, u64::max) == self.epoch {
            self.plan.epochs = self.epoch;
        }
    }

    /// Returns the number of the first task that has never been leased.
    pub(super) fn first_unleased(&self) -> u64 {
        task_number(self.plan.tasks, self.epoch, 0) + u64::from(self.next)
    }

    /// Returns the number of the first new task that `session` may not lease.
    pub(super) fn lease_end(&self, session: SessionId, request: &Advance) -> u64 {
        if request.epochs == 0 {
            return u64::MAX;
        }
        // The floor may lag, but it spares almost every request a scan of the workers.
        if self.first_unleased() < self.floor + LEAD_MAX {
            return self.floor + LEAD_MAX;
        }
        let oldest = self.oldest_unfinished();
        let unpushed = self.workers.get(session).into_iter().flat_map(|leases| &leases.unpushed);
        let mut own = unpushed.map(|task| task_number(self.plan.tasks, task.epoch, task.position));
        let floor = oldest.max(self.floor);
        if own.any(|task| task <= floor) { u64::MAX } else { floor + LEAD_MAX }
    }
}
