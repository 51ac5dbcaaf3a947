//! Holds a task queue while one worker validates the model (docs/internals/protocol.md 7.9).
//!
//! A hold starts at the end of an epoch or at a worker's request. The workers that have started
//! tasks then *park*: they start no step and wait for their pushes. One worker becomes the
//! validator, and its result ends the hold. No worker pushes during the hold, so the validator
//! scores and saves the same model. A worker that wants to stop the job makes itself the validator.

use std::collections::BTreeSet;

use super::{Advance, TaskQueue, WorkerLeases};
use crate::id::SessionId;

/// Maximum length of [`Validation::state`] in bytes.
pub const STATE_BYTES_MAX: usize = 32 << 10;

/// The validation state of a task queue. New data gets a new queue, and with it a new state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Validation {
    /// Increases when a hold starts and when it ends, so it is odd during a hold.
    pub phase: u64,
    /// The sessions that must still park.
    pub awaited: BTreeSet<SessionId>,
    /// The session that validates. If it ends, another one takes over.
    pub validator: Option<SessionId>,
    /// The highest clock at which a worker has parked.
    pub clock: u64,
    /// The scores and counters of early stopping, as the latest validator stored them.
    pub state: String,
    /// The checkpoint with the best score.
    pub best: Option<BestCheckpoint>,
    /// Whether training was stopped early.
    pub stopped: bool,
    /// Whether training has finished and the job has yet to be restored from `best`.
    pub restore_due: bool,
    /// Whether `best` has the model from before the first step on this data.
    pub best_is_start: bool,
}

/// The checkpoint with the best validation score.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BestCheckpoint {
    /// The URI of the checkpoint store.
    pub uri: String,
    /// The name of the job that the checkpoint belongs to.
    pub job: String,
    /// The checkpoint's name.
    pub checkpoint: String,
}

/// The holds that a validating worker needs, besides those that it requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ValidationSchedule {
    /// The interval in epochs, or 0 for none.
    pub every_epochs: u64,
    /// Whether to validate after the last epoch.
    pub at_end: bool,
}

/// The part of a worker's request that concerns validation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ValidationRequest {
    /// Set if the worker can validate.
    pub schedule: Option<ValidationSchedule>,
    /// The latest phase that the worker knows of.
    pub phase: u64,
    /// The worker's clock, if it is parked. Outside a hold, this starts one.
    pub parked_at: Option<u64>,
    /// The validator's result.
    pub result: Option<ValidationResult>,
    /// Whether the parked worker becomes the validator, unless there is one, to stop the job.
    pub wants_stop: bool,
}

/// The outcome of a validation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ValidationResult {
    /// The new [`Validation::state`].
    pub state: String,
    /// A checkpoint of the validated model, if that is the best so far.
    pub best: Option<BestCheckpoint>,
    /// Whether to stop training.
    pub stop: bool,
    /// Whether to restore the best checkpoint if training ends here.
    pub keep_best: bool,
}

impl Validation {
    /// Returns true while no worker may train.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.phase % 2 == 1
    }

    /// Returns true if the hold waits only for the result of `session`.
    #[must_use]
    pub fn is_turn_of(&self, session: SessionId) -> bool {
        self.validator == Some(session) && self.awaited.is_empty()
    }

    /// Returns the length of the state's strings, in bytes.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        let best = |best: &BestCheckpoint| best.uri.len() + best.job.len() + best.checkpoint.len();
        self.state.len() + self.best.as_ref().map_or(0, best)
    }

    /// Stops waiting for a session that has left.
    pub(super) fn forget(&mut self, session: SessionId) {
        self.awaited.remove(&session);
        self.validator.take_if(|validator| *validator == session);
    }
}

impl TaskQueue {
    /// Returns the validation state.
    #[must_use]
    pub fn validation(&self) -> &Validation {
        &self.validation
    }

    /// Returns a copy for the job that is restored from the best checkpoint.
    #[must_use]
    pub fn with_best_restored(&self) -> TaskQueue {
        let mut queue = self.without_leases(0);
        queue.validation.restore_due = false;
        queue
    }

    /// Takes note of an import or a deletion of rows, which a return to the best model would undo.
    ///
    /// A validator looks for such changes before it decides, so only the current one can miss it.
    pub fn note_row_change(&mut self) {
        if self.validation.validator.is_some() {
            self.validation.best = None;
        }
    }

    /// Starts a hold if a worker validates after the epoch that has just ended.
    pub(super) fn hold_after_epoch(&mut self) {
        let is_due = |schedule: ValidationSchedule| {
            self.epoch.is_multiple_of(schedule.every_epochs)
                || (schedule.at_end && self.is_exhausted())
        };
        if self.workers.values().filter_map(|leases| leases.validates).any(is_due) {
            self.hold();
        }
    }

    fn hold(&mut self) {
        if !self.validation.is_held() {
            let training = self.workers.iter().filter(|(_, leases)| !leases.started.is_empty());
            self.validation.awaited = training.map(|(session, _)| session).collect();
            self.validation.phase += 1;
        }
    }

    pub(super) fn advance_validation(&mut self, session: SessionId, request: &Advance) {
        let ValidationRequest { schedule, phase, parked_at, result, wants_stop } =
            &request.validation;
        if let Some(clock) = parked_at {
            if self.starts_hold(&request.validation) {
                self.hold();
            }
            if (phase | 1) == self.validation.phase {
                self.validation.awaited.remove(&session);
                self.validation.clock = self.validation.clock.max(*clock);
                if *wants_stop {
                    self.validation.validator.get_or_insert(session);
                }
            }
        }
        if let Some(result) = result
            && *phase == self.validation.phase
            && self.validation.is_turn_of(session)
        {
            self.end_hold(result.clone());
        }
        if request.leave {
            self.validation.forget(session);
        }
        let validation = &mut self.validation;
        let is_open = validation.validator.is_none() && validation.awaited.is_empty();
        if validation.is_held() && !request.leave && is_open {
            if schedule.is_some() {
                validation.validator = Some(session);
            } else if self.workers.values().all(|leases| leases.validates.is_none()) {
                // No worker can validate, so the others must not wait.
                validation.phase += 1;
            }
        }
    }

    /// Returns true if a parked worker's request holds a queue that is not held.
    fn starts_hold(&self, request: &ValidationRequest) -> bool {
        request.phase == self.validation.phase && !(request.wants_stop && self.is_exhausted())
    }

    /// Returns true if `advance_validation` would change anything for a worker that stays.
    pub(super) fn would_change_validation(
        &self,
        session: SessionId,
        request: &ValidationRequest,
    ) -> bool {
        let (now, ValidationRequest { schedule, phase, parked_at, result, wants_stop }) =
            (&self.validation, request);
        let parks = parked_at.is_some_and(|clock| match now.is_held() {
            true => {
                let takes_over = *wants_stop && now.validator.is_none();
                let is_news = now.awaited.contains(&session) || clock > now.clock || takes_over;
                (phase | 1) == now.phase && is_news
            }
            false => self.starts_hold(request),
        });
        let ends = result.is_some() && *phase == now.phase && now.is_turn_of(session);
        let is_open = now.is_held() && now.validator.is_none() && now.awaited.is_empty();
        let is_decided =
            || schedule.is_some() || self.workers.values().all(|own| own.validates.is_none());
        parks || ends || (is_open && is_decided())
    }

    fn end_hold(&mut self, ValidationResult { state, best, stop, keep_best }: ValidationResult) {
        let validator = self.validation.validator.take();
        let is_best = best.is_some();
        self.validation.phase += 1;
        self.validation.state = state;
        if is_best {
            self.validation.best_is_start =
                self.totals.samples == 0 && self.validation.clock <= self.totals.clock;
        }
        self.validation.best = best.or_else(|| self.validation.best.take());
        if stop && !self.is_exhausted() {
            self.validation.stopped = true;
            self.offsets.clear();
            self.totals.clock = self.totals.clock.max(self.validation.clock);
            let without_tasks = |(session, leases): (SessionId, &WorkerLeases)| {
                (session, WorkerLeases { started: [].into(), ahead: [].into(), ..leases.clone() })
            };
            self.workers = self.workers.iter().map(without_tasks).collect();
        }
        if self.is_exhausted() {
            self.finished_by = validator;
            self.validation.restore_due = keep_best && !is_best && self.validation.best.is_some();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Plan, TaskProgress};
    use super::*;

    const EVERY_EPOCH: Option<ValidationSchedule> =
        Some(ValidationSchedule { every_epochs: 1, at_end: true });

    /// Returns a queue of two tasks, of which sessions 1 and 2 have started one each.
    fn started(epochs: u64) -> TaskQueue {
        let plan = Plan {
            data: "d".into(),
            tasks: 2,
            epochs,
            seed: 0,
            shuffled: false,
            buffer_tasks: 1,
            shape: Default::default(),
            batch_size: 1,
        };
        let mut queue = TaskQueue::new(plan, 1);
        send(&mut queue, 1, |_| ());
        send(&mut queue, 2, |_| ());
        queue
    }

    fn send(queue: &mut TaskQueue, session: u64, change: impl FnOnce(&mut Advance)) {
        let session = SessionId(session);
        let turn = queue.leases(session).map_or(0, |leases| leases.turn) + 1;
        let phase = queue.validation.phase;
        let validation = ValidationRequest { schedule: EVERY_EPOCH, phase, ..Default::default() };
        let mut request =
            Advance { turn, epoch: queue.epoch, started: 1, validation, ..Advance::default() };
        change(&mut request);
        if queue.would_change(session, &request) {
            queue.advance(session, &request);
        }
    }

    fn finish_epoch(queue: &mut TaskQueue) {
        for session in [1, 2] {
            let done = [0, 1].map(|position| TaskProgress { position, clock: 3, rows: 1 });
            send(queue, session, |request| request.done = done.into());
        }
    }

    fn result(best: bool, stop: bool) -> impl FnOnce(&mut Advance) {
        let best = best.then(|| BestCheckpoint {
            uri: "file:///c".into(),
            job: "j".into(),
            checkpoint: "1".into(),
        });
        let result = ValidationResult { state: "s".into(), best, stop, keep_best: true };
        move |request| request.validation.result = Some(result)
    }

    #[test]
    fn validation_starts_once_every_training_worker_is_parked() {
        let mut queue = started(1);
        send(&mut queue, 1, |request| request.validation.parked_at = Some(7));
        assert_eq!((queue.validation.is_held(), queue.validation.validator), (true, None));
        send(&mut queue, 1, result(false, true));
        assert!(queue.validation.is_held(), "only the validator ends a hold");
        send(&mut queue, 2, |request| request.validation.parked_at = Some(5));
        assert_eq!((queue.validation.validator, queue.validation.clock), (Some(SessionId(2)), 7));
        send(&mut queue, 2, result(false, false));
        send(&mut queue, 1, |request| {
            (request.validation.phase, request.validation.parked_at) = (1, Some(7));
        });
        assert!(!queue.validation.is_held(), "a late report does not start another hold");
    }

    #[test]
    fn another_worker_takes_over_from_a_lost_validator() {
        let mut queue = started(2);
        finish_epoch(&mut queue);
        assert_eq!(queue.validation.validator, Some(SessionId(2)));
        queue.release(SessionId(2));
        send(&mut queue, 1, |_| ());
        assert_eq!(queue.validation.validator, Some(SessionId(1)));
        queue.release(SessionId(1));
        send(&mut queue, 3, |request| request.validation.schedule = None);
        assert!(!queue.validation.is_held(), "no worker can validate");
    }

    #[test]
    fn stop_finishes_the_queue_and_survives_a_checkpoint() {
        let mut queue = started(9);
        finish_epoch(&mut queue);
        send(&mut queue, 2, result(true, false));
        send(&mut queue, 1, |_| ());
        finish_epoch(&mut queue);
        send(&mut queue, 2, result(false, true));
        assert!(queue.is_finished() && queue.validation.restore_due);
        let mut restored = TaskQueue::from_parts(queue.with_best_restored().to_parts()).unwrap();
        restored.extend(20);
        send(&mut restored, 3, |_| ());
        assert!(restored.is_finished() && !restored.validation.restore_due);
        assert!(restored.leases(SessionId(3)).is_none_or(|leases| leases.started.is_empty()));
    }

    #[test]
    fn late_result_does_not_undo_a_change_of_rows() {
        let mut queue = started(9);
        finish_epoch(&mut queue);
        send(&mut queue, 2, result(true, false));
        send(&mut queue, 1, |_| ());
        finish_epoch(&mut queue);
        queue.note_row_change();
        send(&mut queue, 2, result(false, true));
        assert!(queue.is_finished() && !queue.validation.restore_due);
    }

    #[test]
    fn any_worker_stops_the_job_once_the_others_have_parked() {
        let park = |wants_stop| {
            move |request: &mut Advance| {
                request.validation.schedule = None;
                request.validation.parked_at = Some(7);
                request.validation.wants_stop = wants_stop;
            }
        };
        let mut queue = started(9);
        send(&mut queue, 1, park(true));
        send(&mut queue, 1, result(false, true));
        assert!(!queue.is_finished(), "the other worker may still push");
        send(&mut queue, 2, park(false));
        let mut abandoned = queue.clone();
        send(&mut queue, 1, result(false, true));
        assert!(queue.is_finished() && queue.validation.stopped);
        send(&mut queue, 2, park(true));
        assert!(queue.is_finished(), "a late stop starts no hold");

        abandoned.release(SessionId(1));
        send(&mut abandoned, 2, park(false));
        assert!(!abandoned.validation.is_held(), "a stop ends with its worker");
    }

    #[test]
    fn last_epoch_is_validated_before_the_queue_finishes() {
        let mut queue = started(1);
        finish_epoch(&mut queue);
        assert!(!queue.is_finished());
        send(&mut queue, 2, result(true, false));
        assert!(queue.is_finished() && !queue.validation.restore_due, "the last model is the best");
    }
}
