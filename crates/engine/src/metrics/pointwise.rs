use serde::{Deserialize, Serialize};

use super::Mean;

/// Returns the binary cross-entropy −(y ln p + (1−y) ln(1−p)), where p = sigmoid(`logit`) and y =
/// `label`. Does not overflow for any finite logit.
#[must_use]
pub fn log_loss_of_logit(logit: f64, label: f64) -> f64 {
    logit.max(0.0) - logit * label + (-logit.abs()).exp().ln_1p()
}

/// Mean binary cross-entropy.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct LogLoss(Mean);

impl LogLoss {
    /// Adds a sample. `logit` is the score before the sigmoid, and `label` is in [0, 1].
    pub fn add(&mut self, logit: f32, label: f32, weight: f32) {
        self.0.add(log_loss_of_logit(logit.into(), label.into()), weight.into());
    }

    /// Returns the mean loss, or `None` if the total weight is not positive.
    #[must_use]
    pub fn value(&self) -> Option<f64> {
        self.0.value()
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.0.merge(other.0);
    }
}

/// The log loss divided by that of always predicting the mean label (He et al., 2014, "Practical
/// Lessons from Predicting Clicks on Ads at Facebook"). A useful model is below 1.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct NormalizedEntropy {
    loss: LogLoss,
    label: Mean,
}

impl NormalizedEntropy {
    /// Adds a sample, as [`LogLoss::add`] does.
    pub fn add(&mut self, logit: f32, label: f32, weight: f32) {
        self.loss.add(logit, label, weight);
        self.label.add(label.into(), weight.into());
    }

    /// Returns the ratio, or `None` unless both classes have positive weight.
    #[must_use]
    pub fn value(&self) -> Option<f64> {
        let mean = self.label.value().filter(|&mean| mean > 0.0 && mean < 1.0)?;
        let entropy = -mean * mean.ln() - (1.0 - mean) * (-mean).ln_1p();
        Some(self.loss.value()? / entropy)
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.loss.merge(other.loss);
        self.label.merge(other.label);
    }
}

/// The mean predicted probability divided by the mean label. The best value is 1.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Calibration {
    probability: Mean,
    label: Mean,
}

impl Calibration {
    /// Adds a sample, as [`LogLoss::add`] does.
    pub fn add(&mut self, logit: f32, label: f32, weight: f32) {
        self.probability.add(1.0 / (1.0 + f64::from(-logit).exp()), weight.into());
        self.label.add(label.into(), weight.into());
    }

    /// Returns the ratio, or `None` if no sample is positive.
    #[must_use]
    pub fn value(&self) -> Option<f64> {
        Some(self.probability.value()? / self.label.value().filter(|&mean| mean > 0.0)?)
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.probability.merge(other.probability);
        self.label.merge(other.label);
    }
}

/// Binary classification accuracy. A logit above 0 predicts the positive class.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Accuracy(Mean);

impl Accuracy {
    /// Adds a sample. A label above 0.5 is positive.
    pub fn add(&mut self, logit: f32, label: f32, weight: f32) {
        self.0.add(f64::from((logit > 0.0) == (label > 0.5)), weight.into());
    }

    /// Returns the accuracy, or `None` if the total weight is not positive.
    #[must_use]
    pub fn value(&self) -> Option<f64> {
        self.0.value()
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.0.merge(other.0);
    }
}

/// Root mean squared error.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Rmse(Mean);

impl Rmse {
    /// Adds a sample.
    pub fn add(&mut self, prediction: f32, label: f32, weight: f32) {
        self.0.add((f64::from(prediction) - f64::from(label)).powi(2), weight.into());
    }

    /// Returns the RMSE, or `None` if the total weight is not positive.
    #[must_use]
    pub fn value(&self) -> Option<f64> {
        self.0.value().map(f64::sqrt)
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.0.merge(other.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// (logit, label, weight)
    const SAMPLES: [(f32, f32, f32); 4] =
        [(2.0, 1.0, 1.0), (-1.0, 0.0, 2.0), (0.5, 0.0, 1.0), (-3.0, 1.0, 0.5)];

    #[test]
    fn weighted_metrics_match_scikit_learn() {
        let (mut loss, mut accuracy, mut rmse) = <(LogLoss, Accuracy, Rmse)>::default();
        for (logit, label, weight) in SAMPLES {
            loss.add(logit, label, weight);
            accuracy.add(logit, label, weight);
            rmse.add(logit, label, weight);
        }
        let near = |value: Option<f64>, wanted: f64| (value.unwrap() - wanted).abs() < 1e-12;
        assert!(near(loss.value(), 0.722_627_121_343_643_6), "{loss:?}");
        assert!(near(accuracy.value(), 3.0 / 4.5), "{accuracy:?}");
        assert!(near(rmse.value(), (11.25f64 / 4.5).sqrt()), "{rmse:?}");
    }

    #[test]
    fn log_loss_of_huge_logit_is_finite() {
        assert_eq!(log_loss_of_logit(1e30, 0.0), 1e30);
        assert_eq!(log_loss_of_logit(-1e30, 0.0), 0.0);
        assert_eq!(log_loss_of_logit(0.0, 1.0), std::f64::consts::LN_2);
    }

    #[test]
    fn empty_metric_has_no_value() {
        assert_eq!(LogLoss::default().value(), None);
        assert_eq!(Rmse::default().value(), None);
        let mut accuracy = Accuracy::default();
        accuracy.add(1.0, 1.0, 0.0);
        assert_eq!(accuracy.value(), None, "a sample with weight 0 does not count");
    }
}
