//! Weighted evaluation metrics that accumulate one sample at a time.
//!
//! Each metric has `add` and `value` methods. `value` returns `None` if the metric is undefined,
//! for example without samples or with only one class.

mod auc;
mod calibration_curve;
mod classes;
mod coverage;
mod memorizing;
mod pointwise;
mod ranking;
mod report;

pub use auc::{Auc, UserAuc};
pub use calibration_curve::CalibrationPoint;
pub use classes::ClassMetrics;
pub(crate) use classes::entropy;
pub use coverage::Coverage;
pub use downpour_features::Objective;
pub(crate) use memorizing::{MemorizingCheck, TrainedData};
pub use pointwise::{Accuracy, Calibration, LogLoss, NormalizedEntropy, Rmse, log_loss_of_logit};
pub use ranking::{Ranking, RankingAt, ranks_of};
pub use report::{Report, Scorer, Scores, SliceScorer, SliceScores};

/// A running weighted mean.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Mean {
    sum: f64,
    weight: f64,
}

impl Mean {
    /// Adds `value` with the given weight.
    pub fn add(&mut self, value: f64, weight: f64) {
        self.sum += value * weight;
        self.weight += weight;
    }

    fn merge(&mut self, other: Self) {
        self.sum += other.sum;
        self.weight += other.weight;
    }

    /// Returns the mean, or `None` if the total weight is not positive.
    #[must_use]
    pub fn value(&self) -> Option<f64> {
        (self.weight > 0.0).then(|| self.sum / self.weight)
    }
}
