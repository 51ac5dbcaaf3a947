//! Aggregates the predictions of a model into a [`Report`].

use std::collections::BTreeMap;

use downpour_data::{Encoded, Schema};
use serde::Serialize;

use super::{Accuracy, Auc, LogLoss, Rmse, UserAuc};
use crate::{Error, Result};

/// The loss function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Objective {
    /// Binary cross-entropy with logits. Labels must be in [0, 1].
    #[default]
    Binary,
    /// Mean squared error.
    Regression,
}

impl Objective {
    /// Returns the name used by `--objective`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Objective::Binary => "binary",
            Objective::Regression => "regression",
        }
    }

    /// Looks up an objective by name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        [Objective::Binary, Objective::Regression].into_iter().find(|known| known.name() == name)
    }
}

/// The result of an evaluation. All metrics are weighted by the sample weights, if there are any.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// Number of evaluated samples.
    pub samples: u64,
    /// The metrics of the first label.
    #[serde(flatten)]
    pub scores: Scores,
    /// The metrics of each label, by name. Empty if there is only one label.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Scores>,
}

/// The metrics of one label. A metric is `None` where it is undefined, such as the AUC if only one
/// class occurs, or the log loss for labels outside [0, 1].
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Scores {
    /// Area under the ROC curve.
    pub auc: Option<f64>,
    /// Mean binary cross-entropy.
    pub logloss: Option<f64>,
    /// Fraction of samples classified correctly at a probability threshold of 0.5.
    pub accuracy: Option<f64>,
    /// Mean per-user AUC (GAUC). Requires a user column.
    pub user_auc: Option<f64>,
    /// Root mean squared error of the predicted probability for binary labels, or of the raw
    /// prediction for regression.
    pub rmse: Option<f64>,
}

impl std::ops::Deref for Report {
    type Target = Scores;

    fn deref(&self) -> &Scores {
        &self.scores
    }
}

/// Accumulates the metrics of every label, batch by batch.
pub struct Scorer {
    labels: Vec<(String, Accumulator)>,
    objective: Option<Objective>,
    samples: u64,
}

impl Scorer {
    /// Creates a scorer for the labels of `schema`. Without an objective, it infers one from the
    /// label values.
    #[must_use]
    pub fn new(schema: &Schema, objective: Option<Objective>) -> Self {
        let labels =
            schema.labels().iter().map(|label| (label.name.clone(), Accumulator::default()));
        Self { labels: labels.collect(), objective, samples: 0 }
    }

    /// Adds the model's output for `batch`, a row-major `[samples, labels]` matrix of logits or
    /// predictions.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Usage`] if `logits` has the wrong length or a value that is not finite.
    pub fn add(&mut self, batch: &Encoded, logits: &[f32]) -> Result<()> {
        if logits.len() != batch.rows() * self.labels.len() {
            return Err(Error::usage(format!(
                "the model returned {} values for {} samples with {} labels",
                logits.len(),
                batch.rows(),
                self.labels.len()
            )));
        }
        self.samples += batch.rows() as u64;
        let mut labels = self.labels.iter_mut().enumerate();
        labels.try_for_each(|(label, (_, metrics))| metrics.add(batch, label, logits))
    }

    /// Returns the metrics of all batches added so far.
    #[must_use]
    pub fn report(&self) -> Report {
        let score = |(name, metrics): &(String, Accumulator)| {
            (name.clone(), metrics.scores(self.objective))
        };
        let labels: Vec<(String, Scores)> = self.labels.iter().map(score).collect();
        let scores = labels.first().map(|(_, scores)| scores.clone()).unwrap_or_default();
        let labels = if labels.len() < 2 { BTreeMap::new() } else { labels.into_iter().collect() };
        Report { samples: self.samples, scores, labels }
    }
}

#[derive(Default)]
struct Accumulator {
    auc: Auc,
    user_auc: UserAuc,
    log_loss: LogLoss,
    accuracy: Accuracy,
    rmse_of_probability: Rmse,
    rmse: Rmse,
    /// True if any label is strictly between 0 and 1.
    has_soft_labels: bool,
    /// True if any label is below 0 or above 1.
    has_out_of_range_labels: bool,
}

impl Accumulator {
    fn add(&mut self, batch: &Encoded, label: usize, logits: &[f32]) -> Result<()> {
        let width = batch.labels.len() / batch.rows().max(1);
        for i in 0..batch.rows() {
            let (logit, target) = (logits[i * width + label], batch.labels[i * width + label]);
            if !logit.is_finite() {
                let rows = batch.describe_rows();
                return Err(Error::usage(format!(
                    "the model returned {logit} for a sample in {rows}"
                )));
            }
            let weight = batch.weights.get(i).copied().unwrap_or(1.0);
            let probability = 1.0 / (1.0 + (-logit).exp());
            self.has_soft_labels |= target > 0.0 && target < 1.0;
            self.has_out_of_range_labels |= !(0.0..=1.0).contains(&target);
            self.auc.add(logit, target, weight);
            self.log_loss.add(logit, target, weight);
            self.accuracy.add(logit, target, weight);
            self.rmse_of_probability.add(probability, target, weight);
            self.rmse.add(logit, target, weight);
            if let Some(&user) = batch.users.get(i) {
                self.user_auc.add(user, logit, target, weight);
            }
        }
        Ok(())
    }

    fn scores(&self, objective: Option<Objective>) -> Scores {
        let is_regression = match objective {
            Some(Objective::Regression) => true,
            Some(Objective::Binary) => self.has_out_of_range_labels,
            None => self.has_out_of_range_labels || self.has_soft_labels,
        };
        if is_regression {
            return Scores { rmse: self.rmse.value(), ..Scores::default() };
        }
        if self.has_soft_labels {
            // Soft labels have no class, so AUC and accuracy are undefined.
            let (logloss, rmse) = (self.log_loss.value(), self.rmse_of_probability.value());
            return Scores { logloss, rmse, ..Scores::default() };
        }
        Scores {
            auc: self.auc.value(),
            logloss: self.log_loss.value(),
            accuracy: self.accuracy.value(),
            user_auc: self.user_auc.value(),
            rmse: self.rmse_of_probability.value(),
        }
    }
}
