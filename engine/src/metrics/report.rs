//! Aggregates the predictions of a model into a [`Report`].

use std::collections::BTreeMap;

use downpour_data::{Encoded, Schema};
use serde::Serialize;

use super::{Accuracy, Auc, LogLoss, Rmse, UserAuc};
use crate::{Error, Result};

/// How far predictions are from labels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Objective {
    /// Binary cross-entropy of logits. Labels are from 0 to 1.
    #[default]
    Binary,
    /// Squared error of predictions.
    Regression,
}

impl Objective {
    /// Its name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Objective::Binary => "binary",
            Objective::Regression => "regression",
        }
    }

    /// The objective of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        [Objective::Binary, Objective::Regression].into_iter().find(|known| known.name() == name)
    }
}

/// What a model is worth on a dataset. Every value is weighted by the samples' weights, where they have some.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// Rows.
    pub samples: u64,
    /// Of the first label.
    #[serde(flatten)]
    pub scores: Scores,
    /// Of every label by name, where there are several.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Scores>,
}

/// Values for one label; `None` where a value is not defined: for example the AUC where only one class occurs, or a log loss for
/// labels beyond 0 and 1.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Scores {
    /// Area under the ROC curve.
    pub auc: Option<f64>,
    /// Mean binary cross-entropy.
    pub logloss: Option<f64>,
    /// Share on the right side of one half.
    pub accuracy: Option<f64>,
    /// Mean of the users' own AUCs, where the features name a user.
    pub user_auc: Option<f64>,
    /// Root mean squared error: of the probability for binary labels, of the prediction itself for others.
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
                "the model gives {} numbers for {} rows with {} labels",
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
    /// Some label is between 0 and 1.
    between: bool,
    /// Some label is below 0 or above 1.
    beyond: bool,
}

impl Accumulator {
    fn add(&mut self, batch: &Encoded, label: usize, logits: &[f32]) -> Result<()> {
        let width = batch.labels.len() / batch.rows().max(1);
        for i in 0..batch.rows() {
            let (logit, wanted) = (logits[i * width + label], batch.labels[i * width + label]);
            if !logit.is_finite() {
                let rows = batch.describe_rows();
                return Err(Error::usage(format!(
                    "the model gives {logit} for a row among {rows}"
                )));
            }
            let weight = batch.weights.get(i).copied().unwrap_or(1.0);
            let probability = 1.0 / (1.0 + (-logit).exp());
            self.between |= wanted > 0.0 && wanted < 1.0;
            self.beyond |= !(0.0..=1.0).contains(&wanted);
            self.auc.add(logit, wanted, weight);
            self.log_loss.add(logit, wanted, weight);
            self.accuracy.add(logit, wanted, weight);
            self.rmse_of_probability.add(probability, wanted, weight);
            self.rmse.add(logit, wanted, weight);
            if let Some(&user) = batch.users.get(i) {
                self.user_auc.add(user, logit, wanted, weight);
            }
        }
        Ok(())
    }

    fn scores(&self, objective: Option<Objective>) -> Scores {
        let predicts = match objective {
            Some(Objective::Regression) => true,
            Some(Objective::Binary) => self.beyond,
            None => self.beyond || self.between,
        };
        if predicts {
            return Scores { rmse: self.rmse.value(), ..Scores::default() };
        }
        if self.between {
            // Rates: no row is of one class.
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
