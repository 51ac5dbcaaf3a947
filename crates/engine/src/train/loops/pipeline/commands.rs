//! What a step asks of the pipeline, and the I/O of each request.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use downpour_client::{Error as ClientError, PushOutcome, Session};
use downpour_core::protocol::progress::JobProgress;
use downpour_node::trace::Span;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{AckedStep, OpenStep, PushStats, TrainPipeline};
use crate::Result;
use crate::batch::{UniqueKeys, pull};
use crate::connection::{InFlightGuard, with_session_error};
use crate::spec::TableHandle;
use crate::tasks::{KnownProgress, StepEnd};
use crate::train::loops::rounds::Member;
use crate::train::step::push::Push;
use crate::train::step::replay::Receipt;

/// A request from a step to the pipeline. Commands are handled in call order.
#[derive(Debug)]
pub(crate) enum Command {
    Lookup(LookupCommand),
    Round(RoundCommand),
    /// Ends a step and pushes its gradients.
    Push(Arc<Push>, InFlightGuard),
    /// Ends the step with this clock without a push.
    Skip(u64),
}

/// Pulls the rows of keys that were chosen during the step.
#[derive(Debug)]
pub(crate) struct LookupCommand {
    pub(crate) table: TableHandle,
    pub(crate) keys: UniqueKeys,
    pub(crate) traceparent: Bytes,
    pub(crate) reply: oneshot::Sender<Result<Vec<f32>>>,
}

/// What the members of a fixed round do together. The step stays open.
#[derive(Debug)]
pub(crate) enum RoundCommand {
    /// Finds the norm of their mean gradient.
    Measure(Box<Push>, oneshot::Sender<Result<f64>>),
    /// Finds the mean of their sample weights.
    Weigh(JobProgress, oneshot::Sender<Result<Option<f64>>>),
    /// Makes all of them skip their steps, and merges the buffers of this one.
    ReportOverflow(Box<Push>, oneshot::Sender<Result<()>>),
    /// Waits until every member has come to its vote.
    WaitForMembers(oneshot::Sender<Result<()>>),
}

impl RoundCommand {
    pub(super) async fn serve(self, member: Member<'_>) {
        let session = member.session;
        match self {
            Self::Measure(gradients, reply) => {
                answer(session, reply, member.measure(&gradients).await).await;
            }
            Self::Weigh(weights, reply) => {
                answer(session, reply, member.weigh(weights).await).await;
            }
            Self::ReportOverflow(buffers, reply) => {
                answer(session, reply, member.report_overflow(&buffers).await).await;
            }
            Self::WaitForMembers(reply) => {
                answer(session, reply, member.wait_for_members().await).await;
            }
        }
    }
}

async fn answer<T>(session: &Session, reply: oneshot::Sender<Result<T>>, result: Result<T>) {
    // The receiver is gone if the step was dropped in the meantime.
    _ = reply.send(with_session_error(session, result).await);
}

impl TrainPipeline {
    pub(super) fn look_up(&self, lookup: LookupCommand) -> impl Future<Output = ()> + use<> {
        let LookupCommand { table, keys, traceparent, reply } = lookup;
        let session = self.session.clone();
        let own_pushes = self.own_pushes.clone();
        let options = self.pull_options(traceparent);
        async move {
            if let Some(own_pushes) = own_pushes {
                own_pushes.wait_idle().await;
            }
            let rows = pull(&session, &[(&table, &keys)], None, options).await;
            answer(&session, reply, rows.map(|(mut rows, _)| rows.remove(0))).await;
        }
    }

    /// Ends `step`, which `is_in_order` if no earlier one is open. Returns it with what to send.
    pub(super) fn end_step(
        &mut self,
        mut step: OpenStep,
        push: Arc<Push>,
        in_flight: InFlightGuard,
        is_in_order: bool,
    ) -> (EndingStep, Arc<Push>) {
        step.batch.end = StepEnd::Pushed { held: push.held };
        let span = Span::client(&step.span.traceparent(), "push");
        // The mark of a step would make the shards drop the steps before it.
        let is_marked = is_in_order && !push.covered.steps.is_empty();
        let kept_tasks = self.progress.keep_for_push();
        let is_too_late = is_marked && kept_tasks.is_none();
        let push = if is_too_late { push.without_gradients().into() } else { push };
        let receipt = self.own_pushes.is_some().then(|| push.receipt.clone());
        (EndingStep { step, is_marked, span, receipt, in_flight, _kept_tasks: kept_tasks }, push)
    }
}

/// A step from its push until that is acknowledged.
pub(super) struct EndingStep {
    pub(super) step: OpenStep,
    is_marked: bool,
    span: Span,
    /// Set if the loop replays its pushes.
    receipt: Option<Arc<Receipt>>,
    in_flight: InFlightGuard,
    _kept_tasks: Option<Arc<()>>,
}

impl EndingStep {
    /// Queues the push. The result waits for its acknowledgement.
    pub(super) async fn send(
        self,
        push: &Push,
        session: &Session,
    ) -> Result<impl Future<Output = Result<AckedStep>> + use<>> {
        let Self { step, span, .. } = &self;
        let round = step.round.as_ref().map_or((None, false), |own| (Some(&own.round), own.retry));
        let sent = push.send(session, round, self.is_marked, step.pulled.clone(), span).await;
        let ticket = step.span.check(span.check(sent))?;
        Ok(async move { self.acknowledged(ticket.await) })
    }

    /// Pushes in a fixed round, and waits for the round.
    pub(super) async fn end_round(
        self,
        push: &Push,
        member: Member<'_>,
        progress: &Mutex<KnownProgress>,
    ) -> Result<AckedStep> {
        let Self { step, span, .. } = &self;
        let outcome = member.update(push, self.is_marked, &step.pulled, span, progress).await;
        let outcome = step.span.check(span.check(outcome))?;
        self.acknowledged(Ok(outcome))
    }

    fn acknowledged(
        self,
        outcome: std::result::Result<PushOutcome, ClientError>,
    ) -> Result<AckedStep> {
        let Self { step, span: push_span, receipt, in_flight, .. } = self;
        let OpenStep {
            number, batch, since, ahead, slot, round, span, pulled, is_replayed, ..
        } = step;
        let outcome = outcome.and_then(PushOutcome::applied_to_known_keys);
        let outcome = span.check(push_span.check(outcome))?;
        drop(slot);
        let own_parts = receipt.as_ref().map(|receipt| receipt.sequences.parts_since(&pulled));
        let mut stats = PushStats::new(&outcome, own_parts, ahead, round.is_some());
        if let Some(own) = stats.replayed.as_mut().filter(|_| !is_replayed) {
            stats.unreplayed = std::mem::take(own);
        }
        let late = outcome.late();
        if let Some(receipt) = receipt {
            _ = receipt.acknowledged.set(Instant::now());
        }
        let elapsed = since.elapsed();
        Ok(AckedStep { number, batch, elapsed, stats, round, late, span, in_flight })
    }
}
