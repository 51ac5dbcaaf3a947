//! The progressive validation of a label with many classes.
//!
//! Half of a sample's weight is a positive, with the score of its class. The other half is divided
//! among negatives, with the scores of the other classes. A window thus has the cross-entropy, and
//! the micro-averaged one-vs-rest AUC.

use super::limits::ABSENT_SAMPLES_MAX;
use super::{BINS, LOGIT_MAX, Scores, WINDOW_SAMPLES_MIN, bin_of, units};
use crate::softmax::Softmax;

/// Scores one worker's samples, and follows the latest run of equal labels among them.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClassScorer {
    class: usize,
    samples: u64,
    /// The number of samples of other classes that the model has expected during the run.
    expected_others: f64,
}

impl ClassScorer {
    /// Adds a sample to `scores`, unless its label is missing or it has no weight. `label` is an
    /// index of `logits`. NaN is the worst prediction.
    pub fn add(&mut self, scores: &mut Scores, logits: &[f32], label: f32, weight: f32) {
        if !(0.0..logits.len() as f32).contains(&label) || weight <= 0.0 {
            return;
        }
        let class = label as usize;
        let weight = f64::from(weight);
        let softmax = Softmax::new(logits);
        let loss = softmax.log_loss(class).min(LOGIT_MAX);
        if class != self.class {
            *self = Self { class, ..Self::default() };
        }
        self.samples += 1;
        self.expected_others += 1.0 - (-loss).exp();
        let half = weight / 2.0;

        scores.add_loss(loss, weight);
        scores.bins.resize(BINS, [0; 2]);
        for other in 0..logits.len() {
            let is_positive = other == class;
            let (part, worst) = match is_positive {
                true => (half, -LOGIT_MAX),
                false => (half / (logits.len() - 1) as f64, LOGIT_MAX),
            };
            let log_odds = softmax.log_odds(other);
            let bin = bin_of(if log_odds.is_nan() { worst } else { log_odds });
            let sum = &mut scores.bins[bin][usize::from(is_positive)];
            *sum = sum.saturating_add(units(part));
        }
        scores.class_squares.iter_mut().for_each(|sum| sum.accumulate(half * half));
    }

    /// Says so if too many of the latest labels were equal. That is a common symptom of a broken
    /// join, and may even improve the metrics.
    #[must_use]
    pub fn equal_labels(&self) -> Option<String> {
        (self.samples >= WINDOW_SAMPLES_MIN && self.expected_others >= ABSENT_SAMPLES_MAX)
            .then(|| format!("{} labels in a row were equal", self.samples))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::super::limits::Verdict;
    use super::super::{Finite, Limits, Times};
    use super::*;

    fn score(scorer: &mut ClassScorer, logits: [f32; 3], labels: &[f32]) -> Scores {
        let mut scores = Scores::default();
        for &label in labels.iter().cycle().take(1200) {
            scorer.add(&mut scores, &logits, label, 1.0);
        }
        scores
    }

    #[test]
    fn window_has_the_cross_entropy_and_the_micro_auc() {
        let logits = [0.5f32, 0.25, 0.25].map(f32::ln);
        let scores = score(&mut ClassScorer::default(), logits, &[0.0, 0.0, 1.0, 2.0]);
        let window = scores.window(Times::default());
        assert!((window.log_loss.unwrap().get() - 1.5 * 2f64.ln()).abs() < 1e-6);
        assert_eq!(window.auc.unwrap().get(), 0.625);
        assert_eq!((window.samples, window.positives, window.calibration), (1200, 1200, None));
    }

    #[test]
    fn nan_breaks_a_limit() {
        let limits = Limits { log_loss_max: Finite::new(1.2), ..Limits::default() };
        let mut scorer = ClassScorer::default();
        let mut judge = |logits, labels: &[f32]| {
            limits.judge(&score(&mut scorer, logits, labels), &VecDeque::new())
        };
        assert_eq!(judge([0.0; 3], &[0.0, 1.0, 2.0]), Verdict::Pass);
        assert!(matches!(judge([f32::NAN; 3], &[0.0, 1.0, 2.0]), Verdict::Breach(_)));
    }

    #[test]
    fn equal_labels_count_only_if_others_were_expected() {
        let mut scorer = ClassScorer::default();
        score(&mut scorer, [9.0, 0.0, 0.0], &[0.0]);
        assert_eq!(scorer.equal_labels(), None);
        score(&mut scorer, [0.0; 3], &[1.0]);
        assert_eq!(scorer.equal_labels().unwrap(), "1200 labels in a row were equal");
    }
}
