//! This worker's side of the holds during which the model is validated
//! (docs/internals/protocol.md 7.9).
//!
//! The reader passes every batch through [`Tasks::admit_batch`]. During a hold it admits none, so
//! the pipeline runs empty, and the lease loop then reports that the worker is parked.

use std::sync::PoisonError;
use std::time::Instant;

use downpour_core::hash::mix64;
use downpour_core::protocol::roster::Stage;
use downpour_proto::v1;

use super::{TaskRows, Tasks};
use crate::spec::Every;

/// When this worker validates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValidationPlan {
    pub(crate) every: Every,
    /// Whether the model is also validated after the last epoch.
    pub(crate) at_end: bool,
    /// Whether the model was trained outside of the job's task queue, as with a warm start.
    pub(crate) is_pretrained: bool,
}

/// How a worker ends the job's training. See [`Job::stop_training`](crate::Job::stop_training).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// A loop that keeps its best model first validates the current one, as after its last epoch.
    AfterValidation,
    /// Without a further validation.
    AtOnce,
}

/// The hold state of one worker.
#[derive(Debug)]
pub(super) struct Hold {
    plan: Option<ValidationPlan>,
    session: u64,
    generation: u64,
    /// The job's state, as of the latest response.
    view: v1::Validation,
    first_clock: u64,
    /// The number of batches that the reader has sent to the pipeline.
    admitted: u64,
    /// The number of batches whose pushes are acknowledged.
    completed: u64,
    /// The value of `admitted` and the time at the end of the last hold.
    released: (u64, Instant),
    /// True if this worker needs a validation and the hold has not started yet.
    wanted: bool,
    /// Set from this worker's wish to stop the job until the queue is finished.
    stop: Option<Stop>,
    /// This worker's result, until the coordinators confirm it.
    result: Option<v1::ValidationResult>,
    /// Whether the latest request said that the worker is parked, and whether it had a result.
    reported: (bool, bool),
}

impl Hold {
    pub(super) fn new(
        plan: Option<ValidationPlan>,
        session: u64,
        view: &v1::TaskQueueView,
    ) -> Self {
        let validation = view.validation.clone().unwrap_or_default();
        // The model that a run starts from is a candidate for its best, unless it is untrained.
        let is_candidate =
            plan.is_some_and(|plan| plan.at_end && (plan.is_pretrained || view.clock > 0));
        let is_start = view.done + view.leased == 0 && !view.is_finished();
        let wanted = is_candidate && is_start && validation.best.is_none() && !validation.is_held();
        Self {
            plan,
            session,
            generation: view.generation,
            view: validation,
            first_clock: view.clock,
            admitted: 0,
            completed: 0,
            released: (0, Instant::now()),
            wanted,
            stop: None,
            result: None,
            reported: (false, false),
        }
    }

    pub(super) fn end_step(&mut self) {
        self.completed += 1;
    }

    fn blocks(&self) -> bool {
        self.wanted || self.stop.is_some() || self.view.is_held() || self.view.stopped
    }

    /// Returns true if the worker starts no step and has no push in flight.
    pub(super) fn is_parked(&self) -> bool {
        self.blocks() && !self.view.stopped && self.admitted == self.completed
    }

    /// Returns true if another worker may start a hold in the middle of an epoch.
    pub(super) fn is_unpredictable(&self) -> bool {
        self.plan.is_some_and(|plan| !matches!(plan.every, Every::Epochs(_)))
    }

    /// Returns true if the worker has something to report that the latest request lacks.
    pub(super) fn has_news(&self) -> bool {
        (self.is_parked(), self.result.is_some()) != self.reported
    }

    fn has_turn(&self) -> bool {
        self.view.validator == self.session && self.view.awaited.is_empty()
    }

    fn is_validator(&self) -> bool {
        self.has_turn() && self.result.is_none()
    }

    pub(super) fn request(&mut self) -> v1::ValidationRequest {
        self.reported = (self.is_parked(), self.result.is_some());
        let schedule = |ValidationPlan { every, at_end, .. }| v1::ValidationSchedule {
            every_epochs: if let Every::Epochs(epochs) = every { epochs } else { 0 },
            at_end,
        };
        v1::ValidationRequest {
            schedule: self.plan.map(schedule),
            phase: self.view.phase,
            parked_at: self.is_parked().then_some(self.first_clock + self.completed),
            result: self.result.clone(),
            wants_stop: self.stop.is_some() && !self.has_turn(),
        }
    }

    pub(super) fn apply_response(&mut self, view: &v1::TaskQueueView) {
        self.stop.take_if(|_| view.is_finished());
        let Some(validation) = &view.validation else { return };
        if validation.phase != self.view.phase {
            (self.wanted, self.result) = (false, None);
            self.released = (self.admitted, Instant::now());
        }
        self.view.clone_from(validation);
        self.view.clock = validation.clock.max(view.clock);
    }
}

impl Tasks {
    /// Blocks the reader while the queue is held, and calls `pause` once for each stage in which it
    /// waits. Returns false if the batch must not be trained because the loop has ended.
    pub(crate) fn admit_batch(&self, batch: TaskRows, mut pause: impl FnMut(Stage)) -> bool {
        let mut state = self.state();
        while state.hold.blocks() && !state.closed {
            let stage = state.stage;
            drop(state);
            pause(stage);
            let waiting = self.granted.wait_while(self.state(), |state| {
                state.hold.blocks() && !state.closed && state.stage == stage
            });
            state = waiting.unwrap_or_else(PoisonError::into_inner);
        }
        let has_stalled = state.watchdog.outcome().is_err();
        let hold = &mut state.hold;
        if hold.blocks() || has_stalled {
            return false;
        }
        hold.admitted += 1;
        let steps = hold.admitted - hold.released.0;
        let elapsed = hold.released.1.elapsed();
        hold.wanted = hold.plan.is_some_and(|plan| plan.every.due(steps, elapsed));
        state.ledger.admit(batch);
        true
    }

    /// Returns the job's validation state if its phase differs from `known`.
    pub(crate) fn validation_since(&self, known: Option<u64>) -> Option<v1::Validation> {
        let view = &self.state().hold.view;
        (known != Some(view.phase)).then(|| view.clone())
    }

    /// Parks this worker until it is the validator of a hold, whose result then stops the job.
    pub(super) fn want_stop(&self, stop: Stop) {
        let mut state = self.state();
        if !state.leases.is_finished() {
            let validates = state.hold.plan.is_some_and(|plan| plan.at_end);
            state.hold.stop.get_or_insert(if validates { stop } else { Stop::AtOnce });
        }
        self.wake_lease_loop.notify_one();
    }

    pub(crate) fn wanted_stop(&self) -> Option<Stop> {
        self.state().hold.stop
    }

    /// Returns the number of completed epochs.
    pub(crate) fn epochs_done(&self) -> u64 {
        self.state().leases.epoch()
    }

    /// Returns true if the job waits for this worker to validate the model.
    pub(crate) fn is_validator(&self) -> bool {
        let state = self.state();
        state.hold.is_validator() && !state.closed
    }

    /// Returns true if the current validation should see the batches that were fetched ahead: it
    /// lies between two epochs, or it chooses the final model.
    pub(crate) fn validates_whole_epochs(&self) -> bool {
        let is_last = self.epochs_done() >= self.plan().epochs;
        let hold = &self.state().hold;
        if is_last { hold.plan.is_some_and(|plan| plan.at_end) } else { !hold.is_unpredictable() }
    }

    /// Returns true once the lease loop has ended or is about to.
    pub(crate) fn is_closed(&self) -> bool {
        self.state().closed
    }

    /// Identifies the current hold and its validator, once it has one.
    pub(crate) fn validation_id(&self) -> Option<u64> {
        let Hold { generation, view, .. } = &self.state().hold;
        (view.validator != 0)
            .then(|| mix64(mix64(mix64(*generation) ^ view.phase) ^ view.validator))
    }

    /// Waits until this worker is the validator, or the phase or the ID differs from the known one.
    pub(crate) async fn validation_changed(&self, phase: u64, id: Option<u64>) {
        while !self.is_validator()
            && self.validation_id() == id
            && self.state().hold.view.phase == phase
        {
            self.wake_caller.notified().await;
        }
    }

    /// Hands the validator's result to the lease loop.
    pub(crate) fn set_result(&self, result: v1::ValidationResult) {
        self.state().hold.result = Some(result);
        self.wake_lease_loop.notify_one();
    }
}
