//! Ends a step whose gradients a device is still computing, so that the next one can start.

use std::sync::atomic::Ordering;

use downpour_core::id::VariableId;
use downpour_core::protocol::progress::JobProgress;

use super::{Ending, NOT_FINITE, Push, Step, StepPhase};
use crate::Result;
use crate::batch::TableGradient;
use crate::connection::InFlightGuard;

/// A step that has ended, and whose gradients are yet to come. Returned by [`Step::defer_push`].
///
/// It counts as a push in flight, so whatever waits for the worker's pushes also waits for it. That
/// may include [`Steps::next`](crate::Steps::next), so call [`DeferredPush::push`] on another
/// thread. Dropping it skips the step.
#[derive(Debug)]
#[must_use = "call `push`, or the step is skipped"]
pub struct DeferredPush {
    step: Step,
    ending: Ending,
    /// What the step has added to the progress that the next step sees.
    trained: JobProgress,
    in_flight: InFlightGuard,
}

impl Step {
    /// Ends the step before its gradients are known. The push has the learning rates and the
    /// progress of this moment. Steps that start before it do not see its update.
    ///
    /// Push each deferred step before ending the next one, or a fault could repeat its records.
    ///
    /// # Errors
    /// Fails for a step of an evaluation.
    pub fn defer_push(mut self) -> Result<DeferredPush> {
        self.require_pushable()?;
        let context = self.guard.context.clone();
        let in_flight = context.in_flight.guard();
        context.asynchrony.lock().defers = true;
        let ending = context.end_step();
        let trained =
            context.known_progress.lock().push(self.covered_samples, self.covered.is_counted);
        context.missing_pushes.fetch_add(1, Ordering::Relaxed);
        self.guard.enter(StepPhase::Deferred);
        Ok(DeferredPush { step: self, ending, trained, in_flight })
    }
}

impl DeferredPush {
    /// Checks the gradients and pushes them in the background. See [`Step::push`].
    ///
    /// # Errors
    /// If the loss or a gradient is not finite, the loop's [`OnNonFinite`](crate::OnNonFinite)
    /// policy applies.
    pub fn push(
        self,
        loss: Option<f64>,
        table_gradients: Vec<TableGradient>,
        dense_gradients: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<()> {
        let Self { step, ending, trained, in_flight } = self;
        let context = step.guard.context.clone();
        let buffers = context.buffer_changes(&dense_gradients);
        let push = context.check(step.source(), ending, loss, table_gradients, dense_gradients);
        step.count_rejection(&push);
        if !matches!(push, Ok(Some(_))) {
            context.known_progress.lock().take_back(trained, step.covered.is_counted);
            // The buffers are merged once no push is in flight.
            drop(in_flight);
            step.report_overflow(buffers)?;
        }
        let push = step.guard.span.check(push)?;
        context.missing_pushes.fetch_sub(1, Ordering::Relaxed);
        match push {
            Some(push) => {
                let Step { covered, held, guard, number, .. } = step;
                context.trials.lock().cover(number, held);
                guard.push(Push { covered, held, trained: Some(trained), ..push });
            }
            None => step.guard.span.fail(NOT_FINITE),
        }
        Ok(())
    }
}
