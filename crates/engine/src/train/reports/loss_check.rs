//! Detects a loss that is far above that of a constant prediction, or that ends no better than it.
//! A pure state machine.
//!
//! A new model predicts about 0, which can be much worse than the best constant: 50 times if one
//! row in 500 is positive. The limits are therefore multiples of the loss of predicting 0.

use std::collections::VecDeque;
use std::f64::consts::LN_2;

use downpour_data::{DataCheck, LabelUse, LargeValues};
use downpour_features::{Encoded, Label, Objective};

use crate::metrics::{Report, entropy};

/// The loss is far too high at this multiple, or at the lower one if large values explain it.
const FACTOR: f64 = 3.0;
const FACTOR_WITH_LARGE_VALUES: f64 = 2.0;
/// A finished regression is also far too high at this multiple of the variance of its label.
const VARIANCE_FACTOR: f64 = 25.0;
/// Number of recent steps that are averaged, and the interval between checks.
const WINDOW: usize = 100;
/// The end of a loop covers more steps if it needs them for this many rows. On fewer, a model with
/// weak inputs often does worse than a constant by chance.
const END_ROWS: f64 = 10_000.0;
/// Without large values, fewer steps or evaluated rows than this can be high by chance.
const STEPS_MIN: u64 = 20;
const ROWS_MIN: u64 = 100;
/// A custom loss has an unknown scale, so it is judged only if a value is at least this large.
const CUSTOM_MAGNITUDE_MIN: f32 = 1000.0;
/// The gradient norm that stands in for a high loss if the caller reports none. Normalized inputs
/// give norms of about 1.
const GRADIENT_NORM_MIN: f64 = 100.0;

/// The weighted moments of one label.
#[derive(Clone, Debug, Default)]
struct Moments {
    weight: f64,
    sum: f64,
    squares: f64,
    is_out_of_range: bool,
    /// The weight of each class of a multiclass label.
    class_weights: Vec<f64>,
}

impl Moments {
    fn of(label: &Label) -> Self {
        Self { class_weights: vec![0.0; label.classes().len()], ..Self::default() }
    }

    fn add(&mut self, batch: &Encoded, label: usize, width: usize) {
        for (row, labels) in batch.labels.chunks(width).enumerate() {
            let y = f64::from(labels[label]);
            let weight = batch.weights.get(row);
            if !y.is_nan() {
                let weight = weight.map_or(1.0, |&weight| f64::from(weight));
                self.weight += weight;
                self.sum += weight * y;
                self.squares += weight * y * y;
                self.is_out_of_range |= !(0.0..=1.0).contains(&y);
                if let Some(sum) = self.class_weights.get_mut(y as usize) {
                    *sum += weight;
                }
            }
        }
    }

    fn plus(self, other: &Self) -> Self {
        let class_weights = self.class_weights.iter().zip(&other.class_weights);
        Self {
            class_weights: class_weights.map(|(own, added)| own + added).collect(),
            weight: self.weight + other.weight,
            sum: self.sum + other.sum,
            squares: self.squares + other.squares,
            is_out_of_range: self.is_out_of_range || other.is_out_of_range,
        }
    }

    fn is_regression(&self, label: &Label) -> bool {
        label.objective.map_or(self.is_out_of_range, |objective| objective == Objective::Regression)
    }

    /// Returns the mean losses of predicting 0 and of the best constant. `classes` has the weights
    /// of the positive and the negative class, or is `None` for a regression.
    fn baselines(&self, classes: Option<[f32; 2]>) -> (f64, f64) {
        if self.weight <= 0.0 {
            return (0.0, 0.0);
        }
        if !self.class_weights.is_empty() {
            return ((self.class_weights.len() as f64).ln(), entropy(&self.class_weights));
        }
        let mean = self.sum / self.weight;
        let squares = self.squares / self.weight;
        let Some([positive, negative]) = classes.map(|weights| weights.map(f64::from)) else {
            return (squares, (squares - mean * mean).max(0.0));
        };
        let shares = [positive * mean, negative * (1.0 - mean)];
        let total = shares[0] + shares[1];
        let entropy =
            shares.map(|share| if share > 0.0 { share * (total / share).ln() } else { 0.0 });
        (total * LN_2, entropy[0] + entropy[1])
    }

    /// Like [`Moments::baselines`], for the label's share of the training loss.
    fn training_baselines(&self, label: &Label) -> (f64, f64) {
        let classes = [label.positive_weight, label.negative_weight];
        let (zero, constant) = self.baselines((!self.is_regression(label)).then_some(classes));
        (zero * f64::from(label.loss_weight), constant * f64::from(label.loss_weight))
    }
}

/// Sums over steps, each weighted by its number of rows.
#[derive(Clone, Copy, Debug, Default)]
struct Sums {
    rows: f64,
    /// The sum of the rows' sample weights, as the loss has used them.
    weight: f64,
    loss: f64,
    /// The loss of predicting 0.
    zero: f64,
    gradient_norm: f64,
}

impl Sums {
    fn plus(self, other: &Self) -> Self {
        Self {
            rows: self.rows + other.rows,
            weight: self.weight + other.weight,
            loss: self.loss + other.loss,
            zero: self.zero + other.zero,
            gradient_norm: self.gradient_norm + other.gradient_norm,
        }
    }
}

/// Follows the labels and the loss of one loop.
#[derive(Debug, Default)]
pub(crate) struct LossCheck {
    labels: Vec<(Label, Moments)>,
    is_custom: bool,
    /// The columns of the numbers that the model scales by itself.
    normalized_numbers: Vec<String>,
    steps: u64,
    checked_steps: u64,
    total: Sums,
    /// The latest steps, each with the moments of its labels.
    recent: VecDeque<(Sums, Vec<Moments>)>,
    /// The rows of those steps.
    recent_rows: f64,
}

impl LossCheck {
    pub(crate) fn new(labels: &[Label], label_use: LabelUse) -> Self {
        // The baselines are those of single rows, which say nothing about a loss of lists.
        let label_use = if labels.iter().any(Label::ranks) { LabelUse::Ignored } else { label_use };
        let labels = labels.iter().filter(|_| label_use != LabelUse::Ignored);
        Self {
            labels: labels.map(|label| (label.clone(), Moments::of(label))).collect(),
            is_custom: label_use != LabelUse::SchemaLoss,
            ..Self::default()
        }
    }

    pub(crate) fn with_normalized_numbers(self, columns: &[String]) -> Self {
        Self { normalized_numbers: columns.to_vec(), ..self }
    }

    /// Returns the large values of `data` that reach the model's weights as they are.
    pub(crate) fn large_values(&self, data: &DataCheck) -> Option<LargeValues> {
        data.large_values(&self.normalized_numbers)
    }

    /// Declares that the steps report the loss that the schema defines.
    pub(crate) fn expect_schema_loss(&mut self) {
        self.is_custom = self.labels.is_empty();
    }

    /// Adds the labels of a batch.
    pub(crate) fn add_labels(&mut self, batch: &Encoded) {
        let width = self.labels.len();
        for (at, (_, moments)) in self.labels.iter_mut().enumerate() {
            moments.add(batch, at, width);
        }
    }

    /// Adds a training step, whose loss and gradients are finite. `mean_weight` is the divisor of
    /// its sample weights, if the loss has used that of the job.
    pub(crate) fn add_step(
        &mut self,
        batch: &Encoded,
        mean_weight: Option<f64>,
        loss: Option<f64>,
        gradient_norm: f64,
    ) {
        self.add_labels(batch);
        let mut zero = 0.0;
        let mut moments = Vec::with_capacity(self.labels.len());
        for (at, (label, all)) in self.labels.iter().enumerate() {
            let mut own = Moments { is_out_of_range: all.is_out_of_range, ..Moments::of(label) };
            own.add(batch, at, self.labels.len());
            zero += own.training_baselines(label).0;
            moments.push(own);
        }
        let rows = batch.rows() as f64;
        let weights = batch.weights.iter().copied().map(f64::from);
        let mean_weight = mean_weight.filter(|_| !batch.weights.is_empty());
        let weight = mean_weight.map_or(rows, |mean| weights.sum::<f64>() / mean);
        let (loss, gradient_norm) = loss.map_or((0.0, gradient_norm), |loss| (loss, 0.0));
        let step = Sums {
            rows,
            weight,
            loss: loss * rows,
            zero: zero * weight,
            gradient_norm: gradient_norm * rows,
        };
        (self.steps, self.total) = (self.steps + 1, self.total.plus(&step));
        self.recent.push_back((step, moments));
        self.recent_rows += rows;
        while self.recent.len() > WINDOW {
            let oldest_rows = self.recent[0].0.rows;
            // A loop on the caller's own data has steps without rows.
            if oldest_rows > 0.0 && self.recent_rows - oldest_rows < END_ROWS {
                break;
            }
            self.recent.pop_front();
            self.recent_rows -= oldest_rows;
        }
    }

    /// Returns the latest steps, without the first half of a short loop.
    fn last_steps(&self) -> impl Iterator<Item = &(Sums, Vec<Moments>)> {
        self.recent.iter().rev().take(self.steps.div_ceil(2) as usize)
    }

    fn last_sums(&self, steps_max: usize) -> Sums {
        self.last_steps().take(steps_max).map(|(sums, _)| sums).fold(Sums::default(), Sums::plus)
    }

    /// Returns true once per [`WINDOW`] steps, except for the first, in which a model may recover.
    pub(crate) fn is_due(&mut self) -> bool {
        let is_due = self.steps >= self.checked_steps.max(WINDOW as u64) + WINDOW as u64;
        if is_due {
            self.checked_steps = self.steps;
        }
        is_due
    }

    /// Returns a warning if the training loss is far too high, both recently and over the whole
    /// loop. In sorted data, it is high for a while after each change of the label.
    pub(crate) fn training(&self, large: Option<&LargeValues>, has_ended: bool) -> Option<String> {
        let recent = self.last_sums(WINDOW);
        let has_cause = large.is_some_and(|values| values.magnitude >= CUSTOM_MAGNITUDE_MIN);
        if recent.rows == 0.0
            || (self.is_custom && !has_cause)
            || (large.is_none() && self.steps < STEPS_MIN)
        {
            return None;
        }
        let loss = recent.loss / recent.rows;
        let norm = recent.gradient_norm / recent.rows;
        let label_scale = (self.total.zero / self.total.rows).sqrt().max(1.0);
        if let Some(large) = large.filter(|_| norm > GRADIENT_NORM_MIN * label_scale) {
            return Some(format!(
                "the gradients have a norm of {}, and {}",
                show(norm),
                large.advice
            ));
        }
        let baselines = self.labels.iter().map(|(label, sums)| sums.training_baselines(label));
        let constant = baselines.map(|(_, constant)| constant).sum();
        let is_high = |sums: Sums| sums.zero > 0.0 && sums.loss > factor(large) * sums.zero;
        if is_high(recent) && is_high(self.total) {
            return Some(describe(loss, constant, large, DIVERGED));
        }
        let is_regression = self.labels.iter().all(|(label, sums)| sums.is_regression(label));
        (has_ended && is_regression && is_far_from_mean(loss, constant))
            .then(|| describe(loss, constant, large, OFFSET))
    }

    /// Returns a warning if the best constant would have done as well on the last steps of a loop.
    pub(crate) fn unlearned(&self, large: Option<&LargeValues>) -> Option<String> {
        let recent = self.last_sums(usize::MAX);
        if self.is_custom || self.steps < STEPS_MIN || recent.rows < ROWS_MIN as f64 {
            return None;
        }
        let constants = self.labels.iter().enumerate().map(|(at, (label, _))| {
            let steps = self.last_steps().map(|(_, moments)| &moments[at]);
            steps.fold(Moments::of(label), Moments::plus).training_baselines(label).1
        });
        // The loss divides the sample weights by the mean of the job, not that of these steps.
        let scale = recent.weight / recent.rows;
        let constant = scale * constants.sum::<f64>();
        let loss = recent.loss / recent.rows;
        (constant > 0.0 && loss >= constant).then(|| {
            format!(
                "training has ended with a loss of {}, which is no better than that of a constant \
                 prediction ({}): {}",
                show(loss),
                show(constant),
                large.map_or(UNLEARNED, |large| large.advice.as_str())
            )
        })
    }

    /// Returns a warning if a label's loss in the `report` of an evaluation is far too high.
    pub(crate) fn evaluation(
        &self,
        report: &Report,
        large: Option<&LargeValues>,
    ) -> Option<String> {
        if large.is_none() && report.samples < ROWS_MIN {
            return None;
        }
        self.labels.iter().find_map(|(label, moments)| {
            let scores = report.labels.get(&label.name).unwrap_or(&report.scores);
            let loss = scores.logloss.or_else(|| scores.rmse.map(|rmse| rmse * rmse))?;
            let (zero, constant) = moments.baselines(scores.logloss.map(|_| [1.0; 2]));
            if zero > 0.0 && loss > factor(large) * zero {
                return Some(describe(loss, constant, large, DIVERGED));
            }
            (scores.logloss.is_none() && is_far_from_mean(loss, constant))
                .then(|| describe(loss, constant, large, OFFSET))
        })
    }
}

const DIVERGED: &str = "the model has diverged or is overfit; lower the learning rates, clip the \
    gradients or train for fewer epochs";
const OFFSET: &str = "the model has not reached the mean of its label; standardize the label in \
    the data, raise the learning rates or train for more epochs";
const UNLEARNED: &str = "the model has learned nothing useful; check that the inputs can predict \
    the label, try other learning rates or fewer workers, or train for more epochs";

fn factor(large: Option<&LargeValues>) -> f64 {
    if large.is_some() { FACTOR_WITH_LARGE_VALUES } else { FACTOR }
}

fn is_far_from_mean(loss: f64, variance: f64) -> bool {
    variance > 0.0 && loss > VARIANCE_FACTOR * variance
}

fn describe(loss: f64, constant: f64, large: Option<&LargeValues>, otherwise: &str) -> String {
    let cause = match large {
        Some(large) if otherwise == OFFSET => format!("{OFFSET}; also, {}", large.advice),
        Some(large) => large.advice.clone(),
        None => otherwise.into(),
    };
    let loss = show(loss);
    let constant = show(constant);
    format!("the loss of {loss} is far above that of a constant prediction ({constant}): {cause}")
}

fn show(value: f64) -> String {
    match value {
        0.0 | 0.01..1e6 => format!("{value:.4}"),
        _ => format!("{value:.3e}"),
    }
}

#[cfg(test)]
mod tests {
    use downpour_data::{Batches, Dataset as _};
    use downpour_features::{Encoder, Schema};

    use super::*;
    use crate::metrics::Scorer;

    /// Returns a schema with these label options, and a batch of 100 rows that repeat `labels`.
    fn batch(options: &str, labels: &[f32]) -> (Schema, Encoded) {
        batch_of(100, options, labels)
    }

    fn batch_of(batch_size: usize, options: &str, labels: &[f32]) -> (Schema, Encoded) {
        let file = tempfile::Builder::new().suffix(".csv").tempfile().unwrap();
        let rows = Vec::from_iter(labels.iter().cycle().take(100).map(|y| format!("{y}\n")));
        std::fs::write(&file, format!("y\n{}", rows.concat())).unwrap();
        let schema = Schema::parse(&format!("[[label]]\ncolumn = 'y'\n{options}")).unwrap();
        let data = downpour_data::open(&[file.path().to_str().unwrap()], &schema).unwrap();
        let splits = data.splits().unwrap();
        let encoder = Encoder::new(schema.clone());
        let batch = Batches::new(std::sync::Arc::new(data), encoder, splits, batch_size).next();
        (schema, batch.unwrap().unwrap())
    }

    fn trained((schema, batch): &(Schema, Encoded), losses: &[(usize, f64)]) -> LossCheck {
        let mut check = LossCheck::new(schema.labels(), LabelUse::SchemaLoss);
        for &(steps, loss) in losses {
            (0..steps).for_each(|_| check.add_step(batch, None, Some(loss), 1.0));
        }
        check
    }

    fn large() -> LargeValues {
        LargeValues { column: "x".into(), magnitude: 9e5, advice: "scale x".into() }
    }

    #[test]
    fn high_loss_is_reported_after_two_steps_with_a_cause() {
        let check = trained(&batch("", &[0.0, 1.0]), &[(1, 0.7), (1, 2919.0)]);
        assert_eq!(
            check.training(Some(&large()), true).unwrap(),
            "the loss of 2919.0000 is far above that of a constant prediction (0.6931): scale x"
        );
        assert_eq!(check.training(None, true), None);
        let check = trained(&batch("", &[0.0, 1.0]), &[(20, 5.0)]);
        assert!(check.training(None, true).unwrap().contains("diverged"));
    }

    #[test]
    fn ordinary_training_raises_no_alarm() {
        let mut rare = [0.0; 100];
        rare[0] = 1.0;
        for (options, losses) in [
            ("", &[(30, LN_2)][..]),
            ("", &[(5, 500.0), (50, 0.1)]),
            ("", &[(2000, 0.01), (100, 8.0)]),
            ("positive_weight = 1000\nloss_weight = 10", &[(30, 70.0)]),
        ] {
            let check = trained(&batch(options, &rare), losses);
            assert_eq!(check.training(Some(&large()), true), None, "{losses:?}");
        }
    }

    #[test]
    fn loop_that_ends_no_better_than_a_constant_is_reported() {
        for (options, labels, losses, warns) in [
            ("", [0.0, 1.0], &[(200, 0.2), (100, 0.7)][..], true),
            ("", [0.0, 1.0], &[(200, 0.9), (100, 0.69)], false),
            ("", [0.0, 1.0], &[(19, 0.7)], false),
            ("", [0.0, 0.0], &[(20, 0.1)], false),
            ("loss_weight = 2", [0.0, 1.0], &[(20, 1.3)], false),
            ("objective = 'regression'", [2.0, 4.0], &[(20, 1.0)], true),
            ("objective = 'regression'", [2.0, 4.0], &[(20, 0.9)], false),
        ] {
            let mut check = trained(&batch(options, &labels), losses);
            assert_eq!(check.unlearned(None).is_some(), warns, "{options} {losses:?}");
            check.is_custom = true;
            assert_eq!(check.unlearned(None), None);
        }
    }

    #[test]
    fn end_of_a_loop_has_more_steps_if_its_batches_are_small() {
        let data = batch_of(4, "", &[0.0, 1.0]);
        assert_eq!(trained(&data, &[(5000, 0.68), (100, 0.72)]).unlearned(None), None);
        assert!(trained(&data, &[(5000, 0.2), (2500, 0.7)]).unlearned(None).is_some());
    }

    #[test]
    fn heavy_samples_raise_the_loss_of_a_constant_too() {
        let (schema, mut batch) = batch("", &[0.0, 1.0]);
        batch.weights = vec![20.0; 100];
        for (loss, warns) in [(6.0, false), (7.0, true)] {
            let mut check = LossCheck::new(schema.labels(), LabelUse::SchemaLoss);
            (0..20).for_each(|_| check.add_step(&batch, Some(2.0), Some(loss), 1.0));
            assert_eq!(check.training(None, true), None);
            assert_eq!(check.unlearned(None).is_some(), warns);
        }
    }

    #[test]
    fn regression_is_compared_with_the_variance_at_the_end() {
        let data = batch("objective = 'regression'", &[999.0, 1001.0]);
        let slow = trained(&data, &[(30, 9e5)]);
        assert_eq!(slow.training(None, false), None);
        assert!(slow.training(None, true).unwrap().contains("(1.0000): the model has not reached"));
        assert_eq!(trained(&data, &[(15, 9e5), (15, 2.0)]).training(None, true), None);
        assert!(trained(&data, &[(3, 1e9)]).training(Some(&large()), false).is_some());
    }

    #[test]
    fn custom_loss_is_judged_only_with_large_values() {
        let (schema, batch) = batch("", &[0.0, 1.0]);
        for (loss, norm, warns) in [(Some(700.0), 1.0, true), (None, 1e5, true), (None, 2.0, false)]
        {
            let mut check = LossCheck::new(schema.labels(), LabelUse::Custom);
            let due = (0..350).filter(|_| {
                check.add_step(&batch, None, loss, norm);
                check.is_due()
            });
            assert_eq!(due.count(), 2);
            assert_eq!(check.training(None, true), None);
            assert_eq!(check.training(Some(&large()), true).is_some(), warns);
        }
    }

    #[test]
    fn evaluation_is_compared_with_a_constant_prediction() {
        for (labels, output, warns) in [
            ([0.0, 1.0], 0.5, false),
            ([0.0, 1.0], 50.0, true),
            ([2.0, 4.0], 0.0, false),
            ([2.0, 4.0], 50.0, true),
        ] {
            let (schema, batch) = batch("", &labels);
            let mut check = LossCheck::new(schema.labels(), LabelUse::Custom);
            let mut scorer = Scorer::new(&schema, None);
            check.add_labels(&batch);
            scorer.add(&batch, &[output; 100]).unwrap();
            assert_eq!(check.evaluation(&scorer.report(), None).is_some(), warns, "{labels:?}");
        }
    }
}
