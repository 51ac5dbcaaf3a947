//! The gradients of a step that has ended, on their way to the servers.

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_client::{
    DenseTensor, MarkedShards, PullPosition, PushBatch, PushTicket, RowGradients, Session,
    SharedFloats, StepRound,
};
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::PushRate;
use downpour_core::protocol::progress::JobProgress;
use downpour_node::trace::Span;

use super::covered::Covered;
use super::replay::Receipt;
use crate::Result;
use crate::batch::{BatchKeys, Shared};
use crate::variables::LrScales;

/// The gradients of a step.
#[derive(Debug, Default)]
pub(crate) struct Push {
    pub(crate) clock: u64,
    pub(crate) rows: Vec<(VariableId, Shared<u64>, SharedFloats)>,
    /// The keys of the step's batch, of which those in `rows` are mostly views.
    pub(crate) batch_keys: Option<Arc<BatchKeys>>,
    pub(crate) dense: Vec<(VariableId, SharedFloats)>,
    /// See [`PushBatch::summaries`].
    pub(crate) summaries: BTreeMap<VariableId, Vec<f32>>,
    pub(crate) compresses: bool,
    pub(crate) missed_steps: u32,
    pub(crate) covered: Covered,
    /// See [`StepEnd::Pushed`](crate::tasks::StepEnd::Pushed).
    pub(crate) held: usize,
    pub(crate) lr_scales: LrScales,
    /// Progress through the data before the step, in epochs.
    pub(crate) epoch: f32,
    /// The job's progress before the step, and what the step adds to it.
    pub(crate) progress: JobProgress,
    pub(crate) trained: Option<JobProgress>,
    pub(crate) receipt: Arc<Receipt>,
}

impl Push {
    /// Returns what the learning rates depend on, without the multiplier of any variable.
    pub(crate) fn rate(&self) -> PushRate {
        let JobProgress { steps, samples, .. } = self.progress;
        PushRate { scale: 1.0, epoch: self.epoch, steps, samples }
    }

    /// Returns true if Adam counts this step even on the shards that get no row. A stale step does
    /// not have PyTorch's result anyway, so it saves those messages.
    pub(crate) fn counts_on_all_shards(&self) -> bool {
        self.missed_steps == 0
    }

    pub(crate) fn without_gradients(&self) -> Self {
        Self { clock: self.clock, receipt: self.receipt.clone(), ..Self::default() }
    }

    /// Queues the gradients of the variables that are not frozen. A `retry` includes only those of
    /// `round`, because the others were already applied. The push names its records only if it
    /// `is_marked`.
    pub(crate) async fn send(
        &self,
        session: &Session,
        (round, retry): (Option<&StepRound>, bool),
        is_marked: bool,
        pulled: Arc<PullPosition>,
        span: &Span,
    ) -> Result<PushTicket> {
        let state = session.state();
        let is_pushed = |variable: &VariableId| {
            !state.view.variable(*variable).is_some_and(|variable| variable.spec.optimizer.frozen)
                && round.is_none_or(|round| !retry || round.variables.contains(variable))
        };
        let rows = self.rows.iter().filter(|(variable, ..)| is_pushed(variable));
        let rows = rows.map(|(variable, keys, gradients)| RowGradients {
            variable: *variable,
            keys,
            gradients: gradients.into(),
        });
        let dense = self.dense.iter().filter(|(variable, _)| is_pushed(variable));
        let dense = dense.map(|(variable, gradients)| DenseTensor {
            variable: *variable,
            floats: gradients.into(),
        });
        // Even a shard without any of its keys marks a batch. Otherwise the next worker would get
        // it again, and could accumulate it with others, or apply it to a process group's weights.
        let marks_all = is_marked && !self.covered.steps.is_empty();
        let batch = PushBatch {
            marked_shards: if marks_all { MarkedShards::All } else { MarkedShards::None },
            clock: self.clock,
            rows: rows.collect(),
            arranged: self.batch_keys.as_ref().map(|batch| &batch.keys),
            dense: dense.collect(),
            values: Vec::new(),
            assignments: Vec::new(),
            round: round.cloned(),
            read: Some(pulled),
            began: self.covered.began,
            steps: if is_marked { &self.covered.steps } else { &[] },
            sequences: Some(self.receipt.sequences.clone()),
            compresses: self.compresses,
            summaries: self.summaries.iter().map(|(id, rows)| (*id, rows.as_slice())).collect(),
            missed_steps: self.missed_steps,
            counts_on_all_shards: self.counts_on_all_shards(),
            lr_scales: self.lr_scales.clone(),
            epoch: self.epoch,
            progress: self.progress,
            trained: self.trained,
            traceparent: span.traceparent(),
        };
        span.int("downpour.rows", batch.rows.iter().map(|rows| rows.keys.len()).sum::<usize>());
        Ok(session.push(&batch).await?)
    }
}
