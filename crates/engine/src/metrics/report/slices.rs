//! The metrics of parts of the evaluated data (docs/reference/evaluation.md#slices).

use downpour_core::softmax::Softmax;
use downpour_features::Encoded;

use super::{Accumulator, Scorer, Scores};
use crate::metrics::auc::BINS_MAX;
use crate::metrics::paired::without_each;
use crate::metrics::{ClassMetrics, Code, Interval, Mean, Metrics, intervals, log_loss_of_logit};
use crate::{Error, Result};

/// The distinct scores that all slices keep together for their AUCs, at 48 bytes each.
const ALL_BINS: usize = 1 << 20;
/// Each AUC may keep up to this many, however many there are.
const BINS_MIN: usize = 256;
/// The most AUCs, of which a slice has one for each label or class.
const CURVES_MAX: usize = 1 << 16;

/// Accumulates the metrics of slices, in memory that does not grow with their rows.
#[derive(Default)]
pub(in crate::metrics) struct SliceScorer {
    /// For each column and each code of its values, the labels. They are empty without a row.
    columns: Vec<Vec<Vec<(Accumulator, Sums)>>>,
    curves: usize,
}

/// The metrics of one label in one slice.
pub(in crate::metrics) struct SliceScores {
    scores: Scores,
    sums: Sums,
    has_classes: bool,
}

impl SliceScores {
    pub(in crate::metrics) fn by_name(&self) -> Metrics {
        self.scores.by_name()
    }

    /// Returns the confidence interval of a metric with this value, if it has one.
    pub(in crate::metrics) fn interval(&self, metric: &str, value: f64) -> Option<Interval> {
        let sums = &self.sums;
        let [negatives, positives] = sums.weights;
        let weights = [0, 1].map(|power| negatives[power] + positives[power]);
        let count = intervals::effective_count(weights);
        match metric {
            "accuracy" => Some(intervals::of_share(value, count)),
            "auc" if !self.has_classes => {
                let [positives, negatives] = [positives, negatives].map(intervals::effective_count);
                Some(intervals::of_auc(value, positives, negatives))
            }
            "calibration" => {
                let mean = sums.labels / weights[0];
                let [low, high] = intervals::of_share(mean, count);
                Some([value * mean / high, value * mean / low])
            }
            // Only a regression has no log loss beside it.
            "rmse" if self.scores.logloss.is_none() => {
                Some(intervals::of_loss(sums.squared_error, weights, 0.0)?.map(f64::sqrt))
            }
            // A small slice may lack the rare positives that cause most of the variance. The
            // predictions tell how much they would cause.
            "logloss" => {
                let implied = sums.implied_variance / weights[0].powi(2);
                intervals::of_loss(sums.log_loss, weights, implied)
            }
            _ => None,
        }
    }
}

/// What the confidence intervals need. `w` is a row's weight.
#[derive(Clone, Debug, Default)]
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

    fn coarsen_like(&mut self, other: &Self) {
        self.auc.coarsen_like(&other.auc);
        if let Some((classes, other)) = self.classes.as_mut().zip(other.classes.as_ref()) {
            classes.coarsen_like(other);
        }
    }
}

impl SliceScorer {
    /// Adds a batch that `whole` has accepted. `codes` has for each column a small number for each
    /// row, which stands for its value.
    pub(in crate::metrics) fn add(
        &mut self,
        whole: &Scorer,
        batch: &Encoded,
        outputs: &[f32],
        codes: &[Vec<Code>],
    ) -> Result<()> {
        let width: usize = whole.labels.iter().map(|(_, metrics)| metrics.width()).sum();
        self.open(whole, codes, width)?;
        let labels = whole.labels.len();
        for (slices, codes) in self.columns.iter_mut().zip(codes) {
            for (row, (&code, mut outputs)) in codes.iter().zip(outputs.chunks(width)).enumerate() {
                let weight = batch.weights.get(row).copied().unwrap_or(1.0);
                let targets = &batch.labels[row * labels..];
                for ((metrics, sums), &target) in slices[usize::from(code)].iter_mut().zip(targets)
                {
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
    fn open(&mut self, whole: &Scorer, codes: &[Vec<Code>], width: usize) -> Result<()> {
        self.columns.resize_with(codes.len(), Vec::new);
        for (slices, codes) in self.columns.iter_mut().zip(codes) {
            for code in codes.iter().map(|&code| usize::from(code)) {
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

    pub(in crate::metrics) fn has_rows(&self, column: usize, code: Code) -> bool {
        let slice = self.columns.get(column).and_then(|slices| slices.get(usize::from(code)));
        slice.is_some_and(|labels| !labels.is_empty())
    }

    /// Returns for each of these slices the metrics of all others together, and forgets their sums.
    /// No user may have rows in two of them.
    pub(in crate::metrics) fn without_each(
        &mut self,
        column: usize,
        codes: &[Code],
        label: usize,
    ) -> Vec<Metrics> {
        let mut parts = Vec::from_iter(codes.iter().map(|&code| {
            let mut metrics = std::mem::take(&mut self.columns[column][usize::from(code)][label].0);
            let (user_auc, _) = std::mem::take(&mut metrics.user_auc).mean();
            (metrics, user_auc)
        }));
        let merge = |sum: &mut (Accumulator, Mean), part: &(Accumulator, Mean)| {
            sum.0.merge(part.0.clone());
            sum.1.merge(part.1);
        };
        // The results must differ only by their rows, and not by the scores that they have joined.
        let Some(mut total) = parts.first().cloned() else { return Vec::new() };
        parts[1..].iter().for_each(|part| merge(&mut total, part));
        parts.iter_mut().for_each(|(metrics, _)| metrics.coarsen_like(&total.0));
        without_each(&parts, merge, |(metrics, user_auc)| {
            Scores { user_auc: user_auc.value(), ..metrics.scores() }.by_name()
        })
    }

    /// Returns the scores by column, code and label. As for all rows together, the values of all
    /// decide whether a label without an objective is binary.
    pub(in crate::metrics) fn finish(self) -> Vec<Vec<Vec<SliceScores>>> {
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
            SliceScores { scores: metrics.scores(), sums, has_classes: metrics.classes.is_some() }
        };
        let slice = |labels: Vec<_>| labels.into_iter().zip(&kinds).map(score).collect();
        self.columns.into_iter().map(|slices| slices.into_iter().map(slice).collect()).collect()
    }
}
