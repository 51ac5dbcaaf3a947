use downpour_core::softmax::Softmax;
use serde::{Deserialize, Serialize};

use super::auc::BINS_MAX;
use super::{Auc, Mean};

/// The distinct scores that a bounded [`ClassMetrics`] keeps for all classes together.
const ALL_BINS_MAX: usize = 8 * BINS_MAX;

/// The metrics of a label with many classes. They equal those of scikit-learn, with
/// `average="macro"` and `multi_class="ovr"`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClassMetrics {
    log_loss: Mean,
    classes: Vec<Class>,
}

/// The weights of the samples that have a class, that are predicted to have it, and of both.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Class {
    actual: f64,
    predicted: f64,
    correct: f64,
    against_rest: Auc,
}

impl ClassMetrics {
    /// Creates exact metrics for `count` classes.
    #[must_use]
    pub fn new(count: usize) -> Self {
        Self { log_loss: Mean::default(), classes: vec![Class::default(); count] }
    }

    /// Creates metrics that take at most eight times the memory of an [`Auc::bounded`].
    #[must_use]
    pub fn bounded(count: usize) -> Self {
        let against_rest = Auc::with_bins((ALL_BINS_MAX / count.max(1)).min(BINS_MAX));
        let class = Class { against_rest, ..Class::default() };
        Self { log_loss: Mean::default(), classes: vec![class; count] }
    }

    /// Returns the number of classes.
    #[must_use]
    pub fn count(&self) -> usize {
        self.classes.len()
    }

    /// Adds a sample of the class with the index `label`.
    ///
    /// # Panics
    /// Panics unless `logits` has one value per class, and `label` is one of its indices.
    pub fn add(&mut self, logits: &[f32], label: usize, weight: f32) {
        let softmax = Softmax::new(logits);
        for (index, class) in self.classes.iter_mut().enumerate() {
            let score = softmax.log_odds(index) as f32;
            class.against_rest.add(score, f32::from(index == label), weight);
        }
        let weight = f64::from(weight);
        self.log_loss.add(softmax.log_loss(label), weight);
        self.classes[label].actual += weight;
        self.classes[softmax.best()].predicted += weight;
        if softmax.best() == label {
            self.classes[label].correct += weight;
        }
    }

    /// Returns the mean cross-entropy, or `None` if the total weight is not positive.
    #[must_use]
    pub fn log_loss(&self) -> Option<f64> {
        self.log_loss.value()
    }

    /// Returns the log loss divided by that of always predicting the shares of the classes, or
    /// `None` unless two classes occur.
    #[must_use]
    pub fn normalized_entropy(&self) -> Option<f64> {
        let weights = Vec::from_iter(self.classes.iter().map(|class| class.actual));
        let constant = entropy(&weights);
        self.log_loss().filter(|_| constant > 0.0).map(|loss| loss / constant)
    }

    /// Returns the share of the samples whose class is the most probable one.
    #[must_use]
    pub fn accuracy(&self) -> Option<f64> {
        let correct: f64 = self.classes.iter().map(|class| class.correct).sum();
        let total: f64 = self.classes.iter().map(|class| class.actual).sum();
        (total > 0.0).then(|| correct / total)
    }

    /// Returns the mean F1 score of the classes that occur or are predicted.
    #[must_use]
    pub fn macro_f1(&self) -> Option<f64> {
        self.mean(|class| {
            let total = class.actual + class.predicted;
            (total > 0.0).then(|| 2.0 * class.correct / total)
        })
    }

    /// Returns the mean one-vs-rest AUC of the classes that occur, or `None` unless two do.
    #[must_use]
    pub fn auc(&self) -> Option<f64> {
        self.mean(|class| class.against_rest.value())
    }

    /// Like [`ClassMetrics::auc`], for the average precision.
    #[must_use]
    pub fn average_precision(&self) -> Option<f64> {
        self.mean(|class| class.against_rest.average_precision())
    }

    fn mean(&self, metric: impl Fn(&Class) -> Option<f64>) -> Option<f64> {
        let mut mean = Mean::default();
        self.classes.iter().filter_map(metric).for_each(|value| mean.add(value, 1.0));
        mean.value()
    }

    /// Lowers the number of distinct scores that it keeps for each class.
    pub(super) fn limit(&mut self, bins_max: usize) {
        self.classes.iter_mut().for_each(|class| class.against_rest.limit(bins_max));
    }

    pub(super) fn coarsen_like(&mut self, other: &Self) {
        let pairs = self.classes.iter_mut().zip(&other.classes);
        pairs.for_each(|(class, other)| class.against_rest.coarsen_like(&other.against_rest));
    }

    pub(super) fn compact(&mut self) {
        self.classes.iter_mut().for_each(|class| class.against_rest.compact());
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.log_loss.merge(other.log_loss);
        for (class, added) in self.classes.iter_mut().zip(other.classes) {
            class.actual += added.actual;
            class.predicted += added.predicted;
            class.correct += added.correct;
            class.against_rest.merge(added.against_rest);
        }
    }
}

/// Returns the entropy of classes with these weights, in nats.
pub(crate) fn entropy(weights: &[f64]) -> f64 {
    let total: f64 = weights.iter().sum();
    let occurring = weights.iter().filter(|&&weight| weight > 0.0);
    occurring.map(|weight| weight / total * (total / weight).ln()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_parts_match_the_definitions() {
        let logits = |probabilities: [f32; 4]| probabilities.map(f32::ln);
        let mut metrics = ClassMetrics::bounded(4);
        let mut part = metrics.clone();
        metrics.add(&logits([0.6, 0.2, 0.1, 0.1]), 0, 1.0);
        assert_eq!((metrics.auc(), metrics.normalized_entropy()), (None, None));
        part.add(&logits([0.1, 0.3, 0.5, 0.1]), 0, 1.0);
        part.add(&logits([0.2, 0.6, 0.1, 0.1]), 1, 2.0);
        metrics.merge(part);
        let near = |value: Option<f64>, wanted: f64| (value.unwrap() - wanted).abs() < 1e-6;
        assert!(near(metrics.accuracy(), 0.75));
        assert!(near(metrics.log_loss(), -(3.0 * 0.6f64.ln() + 0.1f64.ln()) / 4.0));
        // The third class is only predicted, and the fourth has no part in any metric.
        assert!(near(metrics.macro_f1(), (2.0 / 3.0 + 1.0 + 0.0) / 3.0));
        assert!(near(metrics.auc(), 0.75));
        assert!(near(metrics.average_precision(), 0.875));
    }
}
