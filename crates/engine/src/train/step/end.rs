//! The end of a step, whose gradients come at once or when a device has computed them.

use std::sync::atomic::Ordering;

use downpour_core::id::VariableId;
use downpour_core::protocol::progress::JobProgress;

use super::{Ending, NOT_FINITE, Push, Step, StepPhase};
use crate::batch::TableGradient;
use crate::connection::InFlightGuard;
use crate::{Error, Result};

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
    /// Unless the gradients follow at once, what the step has added to the progress that the next
    /// step sees.
    in_advance: Option<(JobProgress, InFlightGuard)>,
}

impl Step {
    /// Finishes the step and pushes its gradients in the background, without copying them.
    /// [`Steps::next`](crate::Steps::next) reports a failed push.
    ///
    /// `loss` is the mean over the batch. It is only logged and checked, and may be `None`.
    ///
    /// Each table may appear once in `table_gradients`: combine the gradients of lookups with
    /// [`TableGradient::merge`]. Each dense gradient is row-major and has the shape of its
    /// variable. Variables without a gradient are not updated. For running statistics,
    /// `dense_gradients` holds the [observed value](crate::Average::observed).
    ///
    /// # Errors
    /// Fails for a step of an evaluation. If the loss or a gradient is not finite, the loop's
    /// [`OnNonFinite`](crate::OnNonFinite) policy applies.
    pub fn push(
        self,
        loss: impl Into<Option<f64>>,
        table_gradients: Vec<TableGradient>,
        dense_gradients: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<()> {
        self.end(false)?.push(loss.into(), table_gradients, dense_gradients)
    }

    /// Ends the step before its gradients are known. The push has the learning rates and the
    /// progress of this moment. Steps that start before it do not see its update.
    ///
    /// Push each deferred step before ending the next one, or a fault could repeat its records.
    ///
    /// # Errors
    /// Fails for a step of an evaluation.
    pub fn defer_push(self) -> Result<DeferredPush> {
        self.end(true)
    }

    fn end(mut self, defers: bool) -> Result<DeferredPush> {
        let context = self.guard.context.clone();
        if !context.trains {
            return Err(Error::usage("cannot push a step of an evaluation: drop it instead"));
        }
        self.divisor_error.lock().take().map_or(Ok(()), Err)?;
        context.asynchrony.lock().defers = defers;
        let ending = context.end_step();
        let in_advance = defers.then(|| {
            let in_flight = context.in_flight.guard();
            let trained = self.count_progress();
            context.missing_pushes.fetch_add(1, Ordering::Relaxed);
            self.guard.enter(StepPhase::Deferred);
            (trained, in_flight)
        });
        Ok(DeferredPush { step: self, ending, in_advance })
    }

    fn count_progress(&self) -> JobProgress {
        self.context().known_progress.lock().push(self.covered_samples, self.covered.is_counted)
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
        let Self { step, ending, mut in_advance } = self;
        let is_deferred = in_advance.is_some();
        let context = step.guard.context.clone();
        let buffers = context.buffer_changes(&dense_gradients);
        let push = context.check(step.source(), ending, loss, table_gradients, dense_gradients);
        step.count_rejection(&push);
        if !matches!(push, Ok(Some(_))) {
            // This ends the push in flight, for which the merge of the buffers would wait.
            if let Some((trained, _in_flight)) = in_advance.take() {
                context.known_progress.lock().take_back(trained, step.covered.is_counted);
            }
            if is_deferred || !step.leaves_round(&push) {
                step.report_overflow(buffers)?;
            }
        }
        let push = step.guard.span.check(push)?;
        context.missing_pushes.fetch_sub(is_deferred.into(), Ordering::Relaxed);
        let Some(push) = push else {
            step.guard.span.fail(NOT_FINITE);
            return Ok(());
        };
        context.trials.lock().cover(step.number, step.held);
        let trained = in_advance.as_ref().map_or_else(|| step.count_progress(), |own| own.0);
        let Step { covered, held, guard, buffer, .. } = step;
        let batch_keys = Some(buffer.keys);
        guard.push(Push { covered, held, batch_keys, trained: Some(trained), ..push });
        Ok(())
    }
}
