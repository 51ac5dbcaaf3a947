//! The metrics of parts of the evaluated data (docs/reference/evaluation.md#slices).

use downpour_core::softmax::Softmax;
use downpour_features::Encoded;
use serde::Serialize;

use super::{Accumulator, Scorer, Scores};
use crate::metrics::auc::BINS_MAX;
use crate::metrics::{ClassMetrics, log_loss_of_logit};
use crate::{Error, Result};

/// The distinct scores that all slices keep together for their AUCs, at 48 bytes each.
const ALL_BINS: usize = 1 << 20;
/// Each AUC may keep up to this many, however many there are.
const BINS_MIN: usize = 256;
/// The most AUCs, of which a slice has one for each label or class.
const CURVES_MAX: usize = 1 << 16;

/// Accumulates the metrics of slices, in memory that does not grow with their rows.
#[derive(Default)]
pub struct SliceScorer {
    /// For each column and each code of its values, the labels. They are empty without a row.
    columns: Vec<Vec<Vec<(Accumulator, Sums)>>>,
    curves: usize,
}

/// The metrics of one label in one slice.
#[derive(Debug, Serialize)]
pub struct SliceScores {
    scores: Scores,
    sums: Sums,
}

/// What the confidence intervals need. `w` is a row's weight.
#[derive(Clone, Debug, Default, Serialize)]
struct Sums {
    /// Σw and Σw², for the labels up to 0.5 and for those above.
    weights: [[f64; 2]; 2],
    /// Σ w·label.
    labels: f64,
    /// Σ w·x, Σ w²·x and Σ w²·x² of the log loss.
    log_loss: [f64; 3],
    /// The same for the squared error.
    squared_error: [f64; 3],
    /// Σ w² times the variance of the log loss that the prediction implies.
    implied_variance: f64,
}

impl Sums {
    fn add(&mut self, metrics: &Accumulator, outputs: &[f32], target: f32, weight: f32) {
        let weight = f64::from(metrics.weight(target, weight));
        if target.is_nan() || weight == 0.0 {
            return;
        }
        let square = weight * weight;
        let add = |sums: &mut [f64; 3], x: f64| {
            *sums = [sums[0] + weight * x, sums[1] + square * x, sums[2] + square * x * x];
        };
        let [total, squares] = &mut self.weights[usize::from(target > 0.5)];
        (*total, *squares) = (*total + weight, *squares + square);
        if metrics.classes.is_some() {
            let logits = metrics.logits(outputs);
            return add(&mut self.log_loss, Softmax::new(&logits).log_loss(target as usize));
        }
        let (_, logit) = metrics.logit(outputs[0]);
        let chance = 1.0 / (1.0 + (-f64::from(logit)).exp());
        self.labels += weight * f64::from(target);
        self.implied_variance += square * f64::from(logit).powi(2) * chance * (1.0 - chance);
        add(&mut self.log_loss, log_loss_of_logit(logit.into(), target.into()));
        add(&mut self.squared_error, (f64::from(outputs[0]) - f64::from(target)).powi(2));
    }
}

impl Accumulator {
    /// Returns an empty accumulator that reads outputs in the same way.
    fn blank(&self) -> Self {
        let &Self { objective, is_probability, rate, is_sampled, user_stride, .. } = self;
        let classes = self.classes.as_ref().map(|classes| ClassMetrics::new(classes.count()));
        Self {
            objective,
            is_probability,
            rate,
            is_sampled,
            user_stride,
            classes,
            ..Self::default()
        }
    }

    fn limit(&mut self, bins: usize) {
        self.auc.limit(bins);
        self.classes.iter_mut().for_each(|classes| classes.limit(bins));
    }
}

impl SliceScorer {
    /// Adds a batch that `whole` has accepted. `codes` has for each column a small number for each
    /// row, which stands for its value.
    ///
    /// # Errors
    /// Fails if the slices times the model's outputs exceed 65,536.
    pub fn add(
        &mut self,
        whole: &Scorer,
        batch: &Encoded,
        outputs: &[f32],
        codes: &[Vec<u64>],
    ) -> Result<()> {
        let width: usize = whole.labels.iter().map(|(_, metrics)| metrics.width()).sum();
        self.open(whole, codes, width)?;
        let labels = whole.labels.len();
        for (slices, codes) in self.columns.iter_mut().zip(codes) {
            for (row, (&code, mut outputs)) in codes.iter().zip(outputs.chunks(width)).enumerate() {
                let weight = batch.weights.get(row).copied().unwrap_or(1.0);
                let targets = &batch.labels[row * labels..];
                for ((metrics, sums), &target) in slices[code as usize].iter_mut().zip(targets) {
                    let own;
                    (own, outputs) = outputs.split_at(metrics.width());
                    metrics.add(own, target, weight, batch.users.get(row).copied());
                    sums.add(metrics, own, target, weight);
                }
            }
        }
        self.divide_memory();
        Ok(())
    }

    /// Gives all AUCs the same limit, so that large slices get what small ones do not need.
    fn divide_memory(&mut self) {
        let needed = |bins: usize| -> usize {
            let all = self.columns.iter().flatten().flatten();
            all.map(|(own, _)| own.width() * bins.min(own.covered_rows as usize)).sum()
        };
        let mut bins = BINS_MAX;
        while bins > BINS_MIN && needed(bins) > ALL_BINS {
            bins /= 2;
        }
        self.columns.iter_mut().flatten().flatten().for_each(|(metrics, _)| metrics.limit(bins));
    }

    /// Creates the slices that are new in `codes`.
    fn open(&mut self, whole: &Scorer, codes: &[Vec<u64>], width: usize) -> Result<()> {
        self.columns.resize_with(codes.len(), Vec::new);
        for (slices, codes) in self.columns.iter_mut().zip(codes) {
            for code in codes.iter().map(|&code| code as usize) {
                slices.resize_with(slices.len().max(code + 1), Vec::new);
                if !slices[code].is_empty() {
                    continue;
                }
                self.curves += width;
                if self.curves > CURVES_MAX {
                    return Err(Error::usage(format!(
                        "the slices times the model's {width} outputs exceed the limit of \
                         {CURVES_MAX}; slice by fewer columns, or by one with fewer values"
                    )));
                }
                let blanks = whole.labels.iter().map(|(_, metrics)| metrics.blank());
                slices[code] = blanks.map(|metrics| (metrics, Sums::default())).collect();
            }
        }
        Ok(())
    }

    /// Returns the scores by column, code and label. As for all rows together, the values of all
    /// decide whether a label without an objective is binary.
    #[must_use]
    pub fn finish(self) -> Vec<Vec<Vec<SliceScores>>> {
        let mut kinds: Vec<[bool; 2]> = Vec::new();
        for labels in self.columns.iter().flatten() {
            kinds.resize(kinds.len().max(labels.len()), [false; 2]);
            for ([is_soft, is_out_of_range], (metrics, _)) in kinds.iter_mut().zip(labels) {
                *is_soft |= metrics.has_soft_labels;
                *is_out_of_range |= metrics.has_out_of_range_labels;
            }
        }
        let score = |((mut metrics, sums), kind): ((Accumulator, Sums), &[bool; 2])| {
            [metrics.has_soft_labels, metrics.has_out_of_range_labels] = *kind;
            SliceScores { scores: metrics.scores(), sums }
        };
        let slice = |labels: Vec<_>| labels.into_iter().zip(&kinds).map(score).collect();
        self.columns.into_iter().map(|slices| slices.into_iter().map(slice).collect()).collect()
    }
}
