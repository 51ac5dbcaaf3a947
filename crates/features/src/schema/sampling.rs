//! Corrects for training data that has all positive rows but only a share of the negative ones.
//!
//! Such data multiplies the odds of every row by `1 / rate` (He et al., 2014, "Practical Lessons
//! from Predicting Clicks on Ads at Facebook", section 6.4).

use serde::{Deserialize, Serialize};

/// The share of the negative rows that were kept: above 0, and at most 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "f64")]
pub struct SamplingRate(f64);

impl Eq for SamplingRate {}

impl TryFrom<f64> for SamplingRate {
    type Error = String;

    fn try_from(rate: f64) -> Result<Self, String> {
        if (f64::from(f32::MIN_POSITIVE)..=1.0).contains(&rate) {
            return Ok(Self(rate));
        }
        Err(format!(
            "`negative_sampling_rate` is the share of the negatives that were kept, so it must be \
             above 0 and at most 1, got {rate}"
        ))
    }
}

impl SamplingRate {
    /// The rate of complete data.
    pub(super) const ALL: Self = Self(1.0);

    /// Converts a logit that was learned from sampled data to that of complete data.
    #[must_use]
    pub fn correct_logit(self, logit: f32) -> f32 {
        logit + self.0.ln() as f32
    }

    /// Like [`SamplingRate::correct_logit`], for a probability.
    #[must_use]
    pub fn correct_probability(self, probability: f32) -> f32 {
        scale_odds(f64::from(probability).clamp(0.0, 1.0), self.0) as f32
    }

    /// Returns how many rows of complete data a sampled row with this label stands for.
    #[must_use]
    pub fn weight(self, label: f32) -> f32 {
        if label == 0.0 { self.0.recip() as f32 } else { 1.0 }
    }
}

fn scale_odds(probability: f64, factor: f64) -> f64 {
    factor * probability / (factor * probability + (1.0 - probability))
}

/// Detects sampled data that was declared as complete, and the reverse.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct SamplingCheck {
    rows: f64,
    positives: f64,
    /// The number of positive rows that the model expects if the data is complete.
    if_complete: f64,
    if_sampled: f64,
}

impl SamplingCheck {
    /// Adds a row with its corrected probability, unless its label is missing.
    pub fn add(&mut self, rate: SamplingRate, probability: f32, label: f32) {
        if !label.is_nan() {
            self.rows += 1.0;
            self.positives += f64::from(label);
            self.if_complete += f64::from(probability);
            self.if_sampled += scale_odds(probability.into(), rate.0.recip());
        }
    }

    /// Adds the rows of another check.
    pub fn merge(&mut self, other: &Self) {
        self.rows += other.rows;
        self.positives += other.positives;
        self.if_complete += other.if_complete;
        self.if_sampled += other.if_sampled;
    }

    /// Describes the evidence if the number of positive rows contradicts `is_sampled`.
    #[must_use]
    pub fn contradiction(&self, is_sampled: bool) -> Option<String> {
        let Self { rows, positives, if_complete, if_sampled } = *self;
        let (taken, expected, other, alternative) = match is_sampled {
            true => ("sampled", if_sampled, "complete", if_complete),
            false => ("complete", if_complete, "sampled", if_sampled),
        };
        let log_odds = |count: f64| ((count + 0.5) / (rows - count + 0.5)).ln();
        let distance = |count: f64| (log_odds(count) - log_odds(positives)).abs();
        // The variance of the count is at most its mean.
        let is_beyond_chance = (positives - expected).abs() > 3.0 * (expected + 1.0).sqrt();
        (is_beyond_chance && distance(alternative) < distance(expected)).then(|| {
            format!(
                "the data was taken as {taken}, but it looks {other}: it has {positives:.0} \
                 positive rows, and the model expects {expected:.0} if it is {taken} and \
                 {alternative:.0} if it is {other}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logits_and_probabilities_get_the_same_correction() {
        let rate = SamplingRate(0.01);
        assert!((rate.correct_probability(0.5) - 1.0 / 101.0).abs() < 1e-8);
        assert!((rate.correct_logit(0.0).exp() - 0.01).abs() < 1e-8);
        assert_eq!([0.0, 1.0].map(|end| rate.correct_probability(end)), [0.0, 1.0]);
    }
}
