//! Compares the predicted probabilities with the labels, from the lowest prediction to the highest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Mean;

/// The most points that a curve has.
const POINTS_MAX: f64 = 10.0;
/// Bins are equally wide in logits, so they also resolve the predictions of a rare label.
const BINS_PER_LOGIT: f32 = 32.0;
const LOGIT_MAX: f32 = 20.0;

/// A group of samples with similar predictions.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct CalibrationPoint {
    /// The mean predicted probability.
    pub prediction: f64,
    /// The mean label.
    pub label: f64,
    /// The number of samples, or the sum of their weights.
    pub weight: f64,
}

/// A reliability diagram, whose points have about equal weights.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct CalibrationCurve(BTreeMap<i16, Bin>);

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Bin {
    prediction: Mean,
    label: Mean,
}

impl Bin {
    fn merge(&mut self, other: Self) {
        self.prediction.merge(other.prediction);
        self.label.merge(other.label);
    }

    fn point(self) -> Option<CalibrationPoint> {
        let prediction = self.prediction.value()?;
        Some(CalibrationPoint { prediction, label: self.label.value()?, weight: self.label.weight })
    }
}

impl CalibrationCurve {
    pub(super) fn add(&mut self, logit: f32, label: f32, weight: f32) {
        let index = (logit.clamp(-LOGIT_MAX, LOGIT_MAX) * BINS_PER_LOGIT).floor() as i16;
        let bin = self.0.entry(index).or_default();
        bin.prediction.add(1.0 / (1.0 + f64::from(-logit).exp()), weight.into());
        bin.label.add(label.into(), weight.into());
    }

    pub(super) fn merge(&mut self, other: Self) {
        for (index, bin) in other.0 {
            self.0.entry(index).or_default().merge(bin);
        }
    }

    /// Joins the bins whose middles are in the same tenth of the total weight.
    pub(super) fn points(&self) -> Vec<CalibrationPoint> {
        let total: f64 = self.0.values().map(|bin| bin.label.weight).sum();
        let mut groups = BTreeMap::<u64, Bin>::new();
        let mut below = 0.0;
        for &bin in self.0.values() {
            let middle = below + bin.label.weight / 2.0;
            let group = (POINTS_MAX * middle / total).min(POINTS_MAX - 1.0) as u64;
            groups.entry(group).or_default().merge(bin);
            below += bin.label.weight;
        }
        groups.into_values().filter_map(Bin::point).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_parts_give_ten_points_of_equal_weight() {
        let mut parts = <[CalibrationCurve; 2]>::default();
        for index in 0..20u8 {
            let label = f32::from(index >= 15);
            parts[usize::from(index % 2)].add(f32::from(index) - 10.0, label, 1.0);
        }
        let [mut curve, other] = parts;
        curve.merge(other);
        let points = curve.points();
        let labels = Vec::from_iter(points.iter().map(|point| (point.label, point.weight)));
        assert_eq!(labels[6..], [(0.0, 2.0), (0.5, 2.0), (1.0, 2.0), (1.0, 2.0)]);
        assert!(points.is_sorted_by(|lower, higher| lower.prediction < higher.prediction));
    }
}
