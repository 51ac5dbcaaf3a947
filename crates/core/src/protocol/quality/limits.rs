//! Compares scores with the quality limit, and allows for chance.

use std::collections::VecDeque;

use super::{Finite, RESOLUTION, Scores, Times, WINDOW_SAMPLES_MIN, Window};

/// The samples of each class that a window needs, unless it fails clearly. The standard error of
/// its AUC is then about 0.03.
pub const CLASS_SAMPLES_MIN: u64 = 100;
/// A miss by more standard errors is no chance. A model that is exactly at its limit misses it by
/// so much in one of 30,000 windows.
const CHANCE_ERRORS: f64 = 4.0;
/// A window that should have this many samples of a class does not lack them all by chance.
pub(super) const ABSENT_SAMPLES_MAX: f64 = 30.0;
/// The samples of each class that a worker collects before it checks their AUC.
const SUDDEN_CLASS_SAMPLES_MIN: u64 = 200;
/// How far that AUC must fall below its limit. Short spans of sound data differ from each other.
const SUDDEN_AUC_MARGIN: f64 = 0.15;
/// The same for the log loss: a factor, and a term for rare labels.
const SUDDEN_LOG_LOSS_MARGIN: (f64, f64) = (2.0, 0.1);

/// The length of the windows, and what each must reach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
pub struct Limits {
    pub window_ms: u64,
    pub log_loss_max: Option<Finite>,
    pub auc_min: Option<Finite>,
}

/// What a window's scores say about the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// They meet every limit.
    Pass,
    /// They have too few samples of a class to tell.
    Undecided,
    /// They miss a limit by no more than chance.
    Doubt(String),
    /// They miss a limit by more.
    Breach(String),
}

/// A metric on the wrong side of its limit.
struct Miss {
    reason: String,
    distance: f64,
    standard_error: f64,
    /// The distance from which a worker reports the miss before the window ends.
    sudden_margin: f64,
}

impl Miss {
    fn is_clear(&self) -> bool {
        self.distance > CHANCE_ERRORS * self.standard_error
    }
}

impl Limits {
    /// Returns true if any metric is limited.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.log_loss_max.or(self.auc_min).is_some()
    }

    /// Says which limit a worker's `recent` scores miss by far, and clears them once they suffice
    /// to tell. A model can learn bad data within a window, whose averages then look good.
    pub fn sudden_breach(&self, recent: &mut Scores) -> Option<String> {
        if recent.samples < WINDOW_SAMPLES_MIN {
            return None;
        }
        let window = recent.window(Times::default());
        let has_both = window.negatives.min(window.positives) >= SUDDEN_CLASS_SAMPLES_MIN;
        let misses =
            [self.log_loss_miss(recent, &window), self.auc_miss(&window).filter(|_| has_both)];
        if has_both || self.auc_min.is_none() {
            *recent = Scores::default();
        }
        let is_sudden = |miss: &Miss| miss.is_clear() && miss.distance > miss.sudden_margin;
        let miss = misses.into_iter().flatten().find(is_sudden)?;
        Some(format!("{}, for {} samples in a row", miss.reason, window.samples))
    }

    /// Judges the `scores` of a window that follows the `earlier` ones.
    pub(super) fn judge(&self, scores: &Scores, earlier: &VecDeque<Window>) -> Verdict {
        if !self.is_set() {
            return Verdict::Pass;
        }
        let window = scores.window(Times::default());
        // Equal labels are a common symptom of a broken join, and no metric shows them.
        if expected_of_absent_class(scores, &window, earlier) >= ABSENT_SAMPLES_MAX {
            return Verdict::Breach(format!(
                "all {} labels of a window were equal",
                window.samples
            ));
        }
        let misses = [self.log_loss_miss(scores, &window), self.auc_miss(&window)];
        if let Some(miss) = misses.iter().flatten().find(|miss| miss.is_clear()) {
            return Verdict::Breach(miss.reason.clone());
        }
        if window.negatives.min(window.positives) < CLASS_SAMPLES_MIN {
            return Verdict::Undecided;
        }
        misses
            .into_iter()
            .flatten()
            .next()
            .map_or(Verdict::Pass, |miss| Verdict::Doubt(miss.reason))
    }

    fn log_loss_miss(&self, scores: &Scores, window: &Window) -> Option<Miss> {
        let limit = self.log_loss_max?.get();
        let loss = window.log_loss?.get();
        let (factor, term) = SUDDEN_LOG_LOSS_MARGIN;
        (loss > limit).then(|| Miss {
            reason: format!("the log loss was {loss:.4}, above {limit}"),
            distance: loss - limit,
            standard_error: log_loss_error(scores, loss),
            sudden_margin: limit * factor + term - limit,
        })
    }

    fn auc_miss(&self, window: &Window) -> Option<Miss> {
        let limit = self.auc_min?.get();
        let auc = window.auc?.get();
        (auc < limit).then(|| Miss {
            reason: format!("the AUC was {auc:.4}, below {limit}"),
            distance: limit - auc,
            // Near an AUC of 1, the error at the limit is too small for a few misplaced samples.
            standard_error: auc_error(window, limit).max(auc_error(window, auc)),
            sudden_margin: SUDDEN_AUC_MARGIN,
        })
    }
}

/// Returns the standard error of an AUC, from Hanley and McNeil, "The meaning and use of the area
/// under a ROC curve", Radiology 1982. Both classes get the larger of the formula's two terms.
fn auc_error(window: &Window, auc: f64) -> f64 {
    let auc = auc.max(1.0 - auc);
    let variance = auc * auc * (1.0 - auc) / (1.0 + auc);
    (variance / window.positives as f64 + variance / window.negatives as f64).sqrt()
}

/// Returns the standard error of the weighted mean `loss`. With rare labels, most of it comes from
/// the number of positives.
fn log_loss_error(scores: &Scores, loss: f64) -> f64 {
    let [negatives, positives] = scores.class_weights();
    let weight = (negatives + positives) * RESOLUTION;
    let [squared_weights, losses, squared_losses] = scores.loss_moments.map(Finite::get);
    // If a few samples have most of the weight, their spread says nothing.
    if effective_samples(weight, squared_weights) < CLASS_SAMPLES_MIN {
        return f64::INFINITY;
    }
    let deviations = squared_losses - 2.0 * loss * losses + loss * loss * squared_weights;
    deviations.max(0.0).sqrt() / weight
}

/// Returns how many samples of equal weight are as informative (Kish, "Survey Sampling", 1965).
pub(super) fn effective_samples(weight: f64, squared_weights: f64) -> u64 {
    if squared_weights > 0.0 { (weight * weight / squared_weights).round() as u64 } else { 0 }
}

/// If `window` lacks a class, returns how many samples of it the `earlier` windows let one expect.
/// Without earlier windows, the model's predictions stand in for them.
fn expected_of_absent_class(scores: &Scores, window: &Window, earlier: &VecDeque<Window>) -> f64 {
    let [negatives, positives] = scores.class_weights();
    if (negatives > 0.0) == (positives > 0.0) {
        return 0.0;
    }
    let lacks_positives = negatives > 0.0;
    let mut absent = 0.0;
    let mut samples = 0.0;
    for known in earlier.iter().filter(|known| known.negatives > 0 || known.positives > 0) {
        let count = if lacks_positives { known.positives } else { known.negatives };
        absent += count as f64;
        samples += known.samples as f64;
    }
    let predicted = scores.predicted as f64 / (negatives + positives);
    let predicted = if lacks_positives { predicted } else { 1.0 - predicted };
    let share = if samples > 0.0 { absent / samples } else { predicted };
    share * window.samples as f64
}
