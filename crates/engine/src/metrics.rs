//! Weighted evaluation metrics that accumulate one sample at a time.
//!
//! Each metric has `add` and `value` methods. `value` returns `None` if the metric is undefined,
//! for example without samples or with only one class.

mod auc;
mod baseline;
mod breakdown;
mod calibration_curve;
mod catalog;
mod classes;
mod coverage;
mod intervals;
mod lists;
mod memorizing;
mod paired;
mod pointwise;
mod ranking;
mod report;
mod slicer;

pub use auc::{Auc, UserAuc};
pub use baseline::{constant_metrics, poor_labels};
pub use breakdown::{Breakdown, defined_metrics, metrics_of_labels};
pub use calibration_curve::CalibrationPoint;
pub use catalog::CatalogCoverage;
pub use classes::ClassMetrics;
pub(crate) use classes::entropy;
pub use coverage::Coverage;
pub use downpour_features::Objective;
pub use intervals::Interval;
pub(crate) use memorizing::{MemorizingCheck, TrainedData};
pub use paired::{Difference, Jackknife, PARTS, Replicates, differences, part_of};
pub use pointwise::{Accuracy, Calibration, LogLoss, NormalizedEntropy, Rmse, log_loss_of_logit};
pub use ranking::{Ranking, RankingAt, list_weight, ranks_of};
pub use report::{Report, Scorer, Scores};
pub use slicer::{Code, Slice, Slicer, Slicing, feature_for_unseen};

/// The values of metrics by their names. An undefined one is `None`.
pub type Metrics = std::collections::BTreeMap<String, Option<f64>>;

/// Returns the direction in which a built-in metric such as `auc` or `buy.ndcg@10` improves, or
/// `None` if it has none.
#[must_use]
pub fn higher_is_better(metric: &str) -> Option<bool> {
    match metric.rsplit('.').next()?.split('@').next()? {
        "auc" | "user_auc" | "average_precision" | "accuracy" | "macro_f1" => Some(true),
        name if ranking::NAMES.contains(&name) => Some(true),
        "logloss" | "normalized_entropy" | "rmse" | "loss" => Some(false),
        _ => None,
    }
}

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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow_array::{ArrayRef, Float32Array, RecordBatch, UInt64Array};
    use downpour_features::{Chunk, Encoded, Encoder, Schema, Split};

    /// Encodes rows of the column `who` and a label, for a schema that begins with `settings`.
    pub(super) fn encode(settings: &str, rows: &[(u64, f32)]) -> (Schema, Encoded) {
        let schema = Schema::parse(&format!("{settings}\n[[label]]\ncolumn = 'y'")).unwrap();
        let who: ArrayRef = Arc::new(UInt64Array::from_iter_values(rows.iter().map(|row| row.0)));
        let labels = Arc::new(Float32Array::from_iter_values(rows.iter().map(|row| row.1)));
        let chunk =
            Chunk::new(RecordBatch::try_from_iter([("who", who), ("y", labels)]).unwrap(), 1);
        let encoded = Encoder::new(schema.clone()).encode(&Split::whole("rows").into(), &chunk);
        (schema, encoded.unwrap())
    }
}
