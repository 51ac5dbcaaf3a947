//! Passes a model's scores to the progressive validation of a stream.

use std::sync::Arc;

use downpour_core::protocol::quality::Scores;

use super::Steps;
use crate::tasks::Tasks;

/// Takes the scores of a loop on any thread, even while another waits in [`Steps::next`].
#[derive(Default)]
pub struct StreamScores(Option<Arc<Tasks>>);

impl Steps {
    /// Adds the samples of a batch to the job's progressive validation. Call it before the push of
    /// each step that [wants scores](super::Step::wants_scores).
    ///
    /// `logits` and `labels` have one value per sample, for the first label of the schema.
    /// `weights` has as many, or is empty.
    pub fn score(&self, logits: &[f32], labels: &[f32], weights: &[f32]) {
        self.stream_scores().add(logits, labels, weights);
    }

    /// Returns where the thread of a [deferred push](super::DeferredPush) puts its scores.
    #[must_use]
    pub fn stream_scores(&self) -> StreamScores {
        StreamScores(self.tasks.as_ref().map(|(tasks, _)| tasks.clone()))
    }
}

impl StreamScores {
    /// See [`Steps::score`].
    pub fn add(&self, logits: &[f32], labels: &[f32], weights: &[f32]) {
        let Some(tasks) = &self.0 else { return };
        let weights = weights.iter().copied().chain(std::iter::repeat(1.0));
        let mut scores = Scores::default();
        for ((&logit, &label), weight) in logits.iter().zip(labels).zip(weights) {
            scores.add(logit, label, weight);
        }
        tasks.add_scores(&scores);
    }
}
