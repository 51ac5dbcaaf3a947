//! What the members of a round without backup workers decide together: the norm of their mean
//! gradient, and whether a step has overflowed (docs/internals/protocol.md 7.19).

use std::sync::Arc;

use downpour_client::{Clock, PullPosition, PushOutcome, Session, StepRound};
use downpour_core::id::VariableId;
use downpour_core::protocol::clocks::RoundEffect;
use downpour_node::trace::Span;
use parking_lot::Mutex;

use super::GradientStats;
use super::pipeline::Push;
use crate::batch::TableGradient;
use crate::tasks::KnownProgress;
use crate::{Error, Result};

/// A loop's part in the rounds of its job.
pub(super) struct Member<'a> {
    pub(super) clocks: &'a mut Clock,
    pub(super) session: &'a Session,
    /// Whether the loop trains tasks. A checkpoint barrier then waits for those, not for rounds.
    pub(super) has_tasks: bool,
}

impl Member<'_> {
    /// Ends a step with its push, and waits for the round.
    pub(super) async fn update(
        self,
        push: &Push,
        is_marked: bool,
        pulled: &Arc<PullPosition>,
        span: &Span,
        progress: &Mutex<KnownProgress>,
    ) -> Result<PushOutcome> {
        let session = self.session;
        let send = |round: Option<StepRound>, is_repeat: bool| async move {
            let round = (round.as_ref(), is_repeat);
            let ticket = push.send(session, round, is_marked, pulled.clone(), span).await?;
            Ok::<_, Error>(ticket.await?.applied_to_known_keys()?)
        };
        let end =
            Box::pin(self.clocks.end_round(RoundEffect::Update, !self.has_tasks, send)).await?;
        if end.effect == RoundEffect::Overflow {
            progress.lock().retract(push.trained.unwrap_or_default(), self.has_tasks);
        }
        Ok(end.push.unwrap_or_default())
    }

    /// Returns the L2 norm of the members' mean gradient, or infinity if that of any member is not
    /// finite. Variables outside the round count with this worker's `gradients`.
    pub(super) async fn measure(self, gradients: &Push) -> Result<f64> {
        let session = self.session;
        let round = self.clocks.start_step().await?.round(&session.state().view);
        let is_shared =
            |id: VariableId| round.as_ref().is_some_and(|own| own.variables.contains(&id));
        let rows = gradients.rows.iter().map(|(id, _, values)| (*id, values));
        let dense = gradients.dense.iter().map(|(id, values)| (*id, values));
        let mut shared = GradientStats::default();
        let mut own = GradientStats::default();
        let mut not_finite = 0;
        for (id, values) in rows.chain(dense) {
            not_finite += if is_shared(id) { shared.add(values) } else { own.add(values) };
        }
        if not_finite > 0 {
            return self.report_overflow(&Push::default()).await.map(|()| f64::INFINITY);
        }
        let send = |round: Option<StepRound>, _: bool| async move {
            let span = Span::default();
            // Like a repeat, this leaves out the variables that would be updated at once.
            let round = (round.as_ref(), true);
            let ticket = gradients.send(session, round, false, Arc::default(), &span).await?;
            Ok::<_, Error>(ticket.await?.applied_to_known_keys()?)
        };
        let end =
            Box::pin(self.clocks.end_round(RoundEffect::Measure, !self.has_tasks, send)).await?;
        let squares = match end.effect {
            RoundEffect::Measure => end.squared_norm,
            RoundEffect::Overflow => f64::INFINITY,
            RoundEffect::Update | RoundEffect::Wait | RoundEffect::Cancel => shared.squares(),
        };
        Ok((squares + own.squares()).sqrt())
    }

    /// Makes all members skip the current step, and waits for the round, which merges `buffers`.
    pub(super) async fn report_overflow(self, buffers: &Push) -> Result<()> {
        let session = self.session;
        let send = |round: Option<StepRound>, is_repeat: bool| async move {
            if buffers.dense.is_empty() {
                return Ok(PushOutcome::default());
            }
            let span = Span::default();
            let round = (round.as_ref(), is_repeat);
            let ticket = buffers.send(session, round, false, Arc::default(), &span).await?;
            Ok::<_, Error>(ticket.await?.applied_to_known_keys()?)
        };
        Box::pin(self.clocks.end_round(RoundEffect::Overflow, !self.has_tasks, send)).await?;
        Ok(())
    }

    /// Waits until every member has come to its next vote.
    pub(super) async fn wait_for_members(self) -> Result<()> {
        let send = |_: Option<StepRound>, _: bool| async { Ok::<_, Error>(PushOutcome::default()) };
        Box::pin(self.clocks.end_round(RoundEffect::Wait, !self.has_tasks, send)).await?;
        Ok(())
    }
}

impl Push {
    /// Wraps the changes of buffers of a step that is skipped, except those that are not finite.
    pub(super) fn for_buffers(changes: Vec<(VariableId, Vec<f32>)>) -> Self {
        let finite =
            changes.into_iter().filter(|(_, change)| change.iter().all(|value| value.is_finite()));
        let dense = finite.map(|(id, change)| (id, change.into()));
        Self { dense: dense.collect(), ..Self::default() }
    }

    /// Wraps gradients that are only measured.
    pub(super) fn for_measuring(
        tables: Vec<TableGradient>,
        dense: Vec<(VariableId, Vec<f32>)>,
    ) -> Self {
        let rows = tables.into_iter().map(|own| (own.table.id(), own.keys, own.gradient.into()));
        let dense = dense.into_iter().map(|(id, gradient)| (id, gradient.into()));
        Self { rows: rows.collect(), dense: dense.collect(), ..Self::default() }
    }

    /// Returns the L2 norm of all gradients.
    pub(super) fn norm(&self) -> f64 {
        let mut stats = GradientStats::default();
        let rows = self.rows.iter().map(|(_, _, values)| values);
        for values in rows.chain(self.dense.iter().map(|(_, values)| values)) {
            stats.add(values);
        }
        stats.squares().sqrt()
    }
}
