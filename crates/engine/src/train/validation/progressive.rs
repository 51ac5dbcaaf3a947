//! Passes a model's scores to the progressive validation of a stream.

use std::sync::Arc;

use downpour_core::protocol::quality::{ClassScorer, Scores};
use parking_lot::Mutex;

use crate::tasks::Tasks;
use crate::train::Steps;

/// Takes the scores of a loop on any thread, even while another waits in [`Steps::next`].
#[derive(Default)]
pub struct StreamScores {
    tasks: Option<Arc<Tasks>>,
    class_scorer: Mutex<ClassScorer>,
}

impl Steps {
    /// Adds the samples of a batch to the job's progressive validation. Call it before the push of
    /// each step that [wants scores](crate::Step::wants_scores).
    ///
    /// `logits` and `labels` have one value per sample, for the first label of the schema.
    /// `weights` has as many, or is empty.
    pub fn score(&self, logits: &[f32], labels: &[f32], weights: &[f32]) {
        self.stream_scores().add(logits, labels, weights);
    }

    /// Returns where the thread of a [deferred push](crate::DeferredPush) puts its scores.
    #[must_use]
    pub fn stream_scores(&self) -> StreamScores {
        let tasks = self.tasks.as_ref().map(|(tasks, _)| tasks.clone());
        StreamScores { tasks, class_scorer: Mutex::default() }
    }
}

impl StreamScores {
    /// See [`Steps::score`]. For a multiclass label, `logits` is a row-major `[samples, classes]`
    /// matrix, and all batches of a loop must go to the same object.
    pub fn add(&self, logits: &[f32], labels: &[f32], weights: &[f32]) {
        let Some(tasks) = &self.tasks else { return };
        let weights = weights.iter().copied().chain(std::iter::repeat(1.0));
        let mut scores = Scores::default();
        let rows = logits.chunks((logits.len() / labels.len().max(1)).max(1));
        for ((logits, &label), weight) in rows.zip(labels).zip(weights) {
            match *logits {
                [logit] => scores.add(logit, label, weight),
                _ => self.class_scorer.lock().add(&mut scores, logits, label, weight),
            }
        }
        let fault = self.class_scorer.lock().equal_labels();
        tasks.add_scores(&scores, fault);
    }
}
