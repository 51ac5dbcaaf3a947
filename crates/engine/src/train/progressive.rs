//! Passes a model's scores to the progressive validation of a stream.

use downpour_core::protocol::quality::Scores;

use super::Steps;

impl Steps {
    /// Adds the samples of a batch to the job's progressive validation. Call it before the push of
    /// each step that [wants scores](super::Step::wants_scores).
    ///
    /// `logits` and `labels` have one value per sample, for the first label of the schema.
    /// `weights` has as many, or is empty.
    pub fn score(&self, logits: &[f32], labels: &[f32], weights: &[f32]) {
        let Some((tasks, _)) = &self.tasks else { return };
        let weights = weights.iter().copied().chain(std::iter::repeat(1.0));
        let mut scores = Scores::default();
        for ((&logit, &label), weight) in logits.iter().zip(labels).zip(weights) {
            scores.add(logit, label, weight);
        }
        tasks.add_scores(&scores);
    }
}
