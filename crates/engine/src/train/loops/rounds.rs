//! What the members of a round without backup workers decide together: the norm of their mean
//! gradient, their first divisor, and whether a step has overflowed
//! (docs/internals/protocol.md 7.19).

use std::sync::Arc;

use downpour_client::{Clock, PullPosition, PushOutcome, RoundEnd, Session, StepRound};
use downpour_core::id::VariableId;
use downpour_core::protocol::clocks::RoundEffect;
use downpour_core::protocol::progress::JobProgress;
use downpour_node::trace::Span;
use parking_lot::Mutex;

use crate::batch::TableGradient;
use crate::tasks::KnownProgress;
use crate::train::GradientStats;
use crate::train::step::push::Push;
use crate::{Error, Result};

/// A loop's part in the rounds of its job.
pub(crate) struct Member<'a> {
    pub(crate) clocks: &'a mut Clock,
    pub(crate) session: &'a Session,
    /// Whether the loop trains tasks.
    pub(crate) has_tasks: bool,
}

impl Member<'_> {
    /// Ends a step with its push, and waits for the round.
    pub(crate) async fn update(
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
        let end = Box::pin(self.clocks.end_round(RoundEffect::Update, send)).await?;
        if end.effect == RoundEffect::Overflow {
            progress.lock().retract(push.trained.unwrap_or_default(), self.has_tasks);
        }
        Ok(end.push.unwrap_or_default())
    }

    /// Returns the L2 norm of the members' mean gradient, or infinity if that of any member is not
    /// finite.
    pub(crate) async fn measure(self, gradients: &Push) -> Result<f64> {
        let (own_norm, is_finite) = gradients.checked_norm();
        if !is_finite {
            return self.report_overflow(&Push::default()).await.map(|()| f64::INFINITY);
        }
        let end = self.probe(RoundEffect::Measure, gradients).await?;
        Ok(match end.effect {
            RoundEffect::Measure => end.measured.sqrt(),
            RoundEffect::Overflow => f64::INFINITY,
            RoundEffect::Update | RoundEffect::Weigh | RoundEffect::Wait | RoundEffect::Cancel => {
                own_norm
            }
        })
    }

    /// Returns the mean of the members' sample weights, or `None` if none is above 0.
    pub(crate) async fn weigh(self, weights: JobProgress) -> Result<Option<f64>> {
        let push = Push { trained: Some(weights), ..Push::default() };
        let end = self.probe(RoundEffect::Weigh, &push).await?;
        Ok((end.effect == RoundEffect::Weigh && end.measured > 0.0).then_some(end.measured))
    }

    /// Sends `push` to a round that changes nothing. Even the variables that are not synchronous
    /// take part, so that all members get the same result.
    async fn probe(self, vote: RoundEffect, push: &Push) -> Result<RoundEnd> {
        let session = self.session;
        let send = |round: Option<StepRound>, _: bool| async move {
            let tables = push.rows.iter().map(|(id, ..)| *id);
            let variables = Arc::new(tables.chain(push.dense.iter().map(|(id, _)| *id)).collect());
            let round = round.map(|round| StepRound { variables, ..round });
            let span = Span::default();
            let round = (round.as_ref(), false);
            let ticket = push.send(session, round, false, Arc::default(), &span).await?;
            Ok::<_, Error>(ticket.await?.applied_to_known_keys()?)
        };
        Box::pin(self.clocks.end_round(vote, send)).await
    }

    /// Makes all members skip the current step, and waits for the round, which merges `buffers`.
    pub(crate) async fn report_overflow(self, buffers: &Push) -> Result<()> {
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
        Box::pin(self.clocks.end_round(RoundEffect::Overflow, send)).await?;
        Ok(())
    }

    /// Waits until every member has come to its next vote.
    pub(crate) async fn wait_for_members(self) -> Result<()> {
        let send = |_: Option<StepRound>, _: bool| async { Ok::<_, Error>(PushOutcome::default()) };
        Box::pin(self.clocks.end_round(RoundEffect::Wait, send)).await?;
        Ok(())
    }
}

/// Counts sample weights for the next push, and returns their divisor. `weigh` asks the members of
/// a fixed round for their mean, and is called only while the job has none.
pub(crate) fn divisor(
    session: &Session,
    known: &Mutex<KnownProgress>,
    weights: &[f32],
    weigh: impl FnOnce(JobProgress) -> Result<Option<f64>>,
) -> Result<f64> {
    known.lock().add_weights(weights);
    let own = known.lock().weights_to_share();
    if let Some(own) = own {
        let mean = weigh(own)?;
        known.lock().set_first_mean(mean);
    }
    let is_in_round = session.state().view.consistency.backup_workers().is_some();
    Ok(known.lock().choose_divisor(is_in_round))
}

impl Push {
    /// Wraps the changes of buffers of a step that is skipped, except those that are not finite.
    pub(crate) fn for_buffers(changes: Vec<(VariableId, Vec<f32>)>) -> Self {
        let finite =
            changes.into_iter().filter(|(_, change)| change.iter().all(|value| value.is_finite()));
        let dense = finite.map(|(id, change)| (id, change.into()));
        Self { dense: dense.collect(), ..Self::default() }
    }

    /// Wraps gradients that are only measured.
    pub(crate) fn for_measuring(
        tables: Vec<TableGradient>,
        dense: Vec<(VariableId, Vec<f32>)>,
    ) -> Self {
        let rows = tables.into_iter().map(|own| (own.table.id(), own.keys, own.gradient));
        let dense = dense.into_iter().map(|(id, gradient)| (id, gradient.into()));
        Self { rows: rows.collect(), dense: dense.collect(), ..Self::default() }
    }

    /// Returns the L2 norm of all gradients.
    pub(crate) fn norm(&self) -> f64 {
        self.checked_norm().0
    }

    /// Returns the L2 norm of all gradients, and whether they are finite.
    fn checked_norm(&self) -> (f64, bool) {
        let mut stats = GradientStats::default();
        let mut is_finite = true;
        let rows = self.rows.iter().map(|(_, _, values)| values);
        for values in rows.chain(self.dense.iter().map(|(_, values)| values)) {
            is_finite &= stats.add(values) == 0;
        }
        (stats.squares().sqrt(), is_finite)
    }
}
