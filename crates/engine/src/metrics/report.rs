//! Aggregates the predictions of a model into a [`Report`].

mod slices;

use std::borrow::Cow;
use std::collections::BTreeMap;

use downpour_core::hash::mix64;
use downpour_data::describe_rows;
use downpour_features::{Encoded, SamplingCheck, SamplingRate, Schema};
use downpour_model::signature::{OutputKind, Signature};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) use self::slices::SliceScorer;
use super::calibration_curve::{CalibrationCurve, CalibrationPoint};
use super::{
    Accuracy, Auc, Calibration, ClassMetrics, Coverage, LogLoss, Metrics, NormalizedEntropy,
    Objective, Rmse, UserAuc,
};
use crate::{Error, Result};

/// The group AUC keeps every row of its users, so larger data is represented by a sample of users.
const USER_ROWS_MAX: u64 = 1 << 23;

const NO_ROWS: &str = "no row has the label and a positive weight";
const ONE_CLASS: &str = "only one class occurs";

/// The result of an evaluation. All metrics are weighted by the sample weights, if there are any.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// Number of evaluated samples, including those that a metric left out.
    pub samples: u64,
    /// The [name](crate::ModelHold::version) of the model that was scored, if it was held.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// If the schema has a `negative_sampling_rate`, whether the data was taken as sampled. The
    /// metrics describe complete data either way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sampled: Option<bool>,
    /// The metrics of the first label.
    #[serde(flatten)]
    pub scores: Scores,
    /// The metrics of each label, by name. Empty if there is only one label.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Scores>,
    /// Why no metric has a value, if the model must not be judged by this data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub withheld: Option<&'static str>,
    /// The problems that an evaluation loop found in its data or its loss.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Up to 10 groups of samples, in the order of their predictions for the first label. It is
    /// empty if that label has no [`Scores::calibration`], and it is not serialized.
    #[serde(skip)]
    pub calibration_curve: Vec<CalibrationPoint>,
}

/// The metrics of one label. A metric is `None` where it is undefined, such as the AUC if only one
/// class occurs, and its entry in `coverage` then gives the reason.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Scores {
    /// Area under the ROC curve. With many classes, the mean of each one's against the rest.
    pub auc: Option<f64>,
    /// See [`Auc::average_precision`]. With many classes, a mean as for `auc`.
    pub average_precision: Option<f64>,
    /// Mean cross-entropy.
    pub logloss: Option<f64>,
    /// See [`NormalizedEntropy`].
    pub normalized_entropy: Option<f64>,
    /// See [`Calibration`].
    pub calibration: Option<f64>,
    /// Fraction of samples whose class is predicted as the most probable one.
    pub accuracy: Option<f64>,
    /// See [`ClassMetrics::macro_f1`]. Requires a multiclass label.
    pub macro_f1: Option<f64>,
    /// Mean per-user AUC (GAUC). Requires a user column.
    pub user_auc: Option<f64>,
    /// Root mean squared error of the predicted probability for binary labels, or of the raw
    /// prediction for regression.
    pub rmse: Option<f64>,
    /// The rows or users that each metric covers and leaves out, by the metric's name.
    pub coverage: BTreeMap<&'static str, Coverage>,
}

impl Scores {
    fn by_name(&self) -> Metrics {
        let named = [
            ("auc", self.auc),
            ("average_precision", self.average_precision),
            ("logloss", self.logloss),
            ("normalized_entropy", self.normalized_entropy),
            ("calibration", self.calibration),
            ("accuracy", self.accuracy),
            ("macro_f1", self.macro_f1),
            ("user_auc", self.user_auc),
            ("rmse", self.rmse),
        ];
        named.into_iter().map(|(name, value)| (name.into(), value)).collect()
    }
}

impl Report {
    /// Returns the report with its calibration curve.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut report = json!(self);
        if !self.calibration_curve.is_empty() {
            report["calibration_curve"] = json!(self.calibration_curve);
        }
        report
    }

    /// Removes all metrics, and gives `reason` in their coverage.
    pub(crate) fn withhold(&mut self, reason: &'static str) {
        self.withheld = Some(reason);
        self.calibration_curve.clear();
        for scores in self.labels.values_mut().chain([&mut self.scores]) {
            let mut coverage = std::mem::take(&mut scores.coverage);
            coverage.values_mut().for_each(|metric| _ = metric.undefined.get_or_insert(reason));
            *scores = Scores { coverage, ..Scores::default() };
        }
    }
}

impl std::ops::Deref for Report {
    type Target = Scores;

    fn deref(&self) -> &Scores {
        &self.scores
    }
}

/// Accumulates the metrics of every label, batch by batch.
#[derive(Clone, Serialize, Deserialize)]
pub struct Scorer {
    labels: Vec<(String, Accumulator)>,
    samples: u64,
}

impl Scorer {
    /// Creates a scorer for the labels of `schema`. `default` is the objective of labels that name
    /// none. Without it, their objective is inferred from their values.
    #[must_use]
    pub fn new(schema: &Schema, default: Option<Objective>) -> Self {
        let labels = schema.labels().iter().map(|label| {
            let objective = label.objective.or(default);
            let rate = label.negative_sampling_rate;
            let count = label.classes().len();
            (
                label.name.clone(),
                Accumulator {
                    objective,
                    rate,
                    classes: (count > 0).then(|| ClassMetrics::bounded(count)),
                    auc: Auc::bounded(),
                    user_stride: 1,
                    curve: Some(CalibrationCurve::default()),
                    ..Accumulator::default()
                },
            )
        });
        Self { labels: labels.collect(), samples: 0 }
    }

    /// Takes from `signature` what the model returns, and the objectives that are still open.
    pub fn follow(&mut self, signature: &Signature) {
        for (label, metrics) in &mut self.labels {
            metrics.objective =
                metrics.objective.or_else(|| signature.objectives.get(label).copied());
            metrics.is_probability = signature.kind_for(label) == Some(OutputKind::Probabilities);
        }
    }

    /// Sets what the results for each label are, if they are not those of the job's signature.
    pub fn expect(&mut self, kinds: &[OutputKind]) {
        for ((_, metrics), &kind) in self.labels.iter_mut().zip(kinds) {
            metrics.is_probability = kind == OutputKind::Probabilities;
            metrics.objective = match kind {
                _ if metrics.objective.is_some_and(Objective::ranks) => metrics.objective,
                OutputKind::Values | OutputKind::Vectors => Some(Objective::Regression),
                // Before any training, the values of the label still decide.
                OutputKind::Logits | OutputKind::Probabilities => {
                    metrics.objective.and(Some(Objective::Binary))
                }
            };
        }
    }

    /// Declares that the data was sampled at the schema's `negative_sampling_rate`.
    ///
    /// # Errors
    /// Fails if the schema has none.
    pub fn expect_sampled_data(&mut self) -> Result<()> {
        match self.labels.first_mut() {
            Some((_, metrics)) if metrics.rate.is_some() => {
                metrics.is_sampled = true;
                Ok(())
            }
            _ => Err(Error::usage(
                "`sampled` is set, but the schema has no `negative_sampling_rate`; omit `sampled`, \
                 and give the rows a `weight` column if they are a sample",
            )),
        }
    }

    pub(super) fn is_sampled(&self) -> bool {
        self.labels.iter().any(|(_, metrics)| metrics.is_sampled)
    }

    /// Bounds the memory for data that has a user column and about this many rows.
    pub fn expect_user_rows(&mut self, rows: u64) {
        for (_, metrics) in &mut self.labels {
            metrics.user_stride = rows.div_ceil(USER_ROWS_MAX).max(1);
        }
    }

    /// Returns the state for [`Scorer::merge`], which is JSON that is compressed with zstd.
    pub(crate) fn into_bytes(mut self) -> Vec<u8> {
        for (_, metrics) in &mut self.labels {
            metrics.auc.compact();
            metrics.classes.iter_mut().for_each(ClassMetrics::compact);
        }
        let json = serde_json::to_vec(&self).expect("metrics serialize to JSON");
        zstd::bulk::compress(&json, 1).expect("compressing in memory succeeds")
    }

    /// Adds the batches of another scorer of the same labels.
    pub(crate) fn merge(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let other: Self = serde_json::from_slice(&zstd::decode_all(bytes)?)?;
        self.samples += other.samples;
        if other.samples > 0 {
            for ((_, metrics), (_, added)) in self.labels.iter_mut().zip(other.labels) {
                metrics.merge(added);
            }
        }
        Ok(())
    }

    /// Adds the model's output for `batch`, a row-major matrix of logits or predictions. A row has
    /// one column for each label, or for each class of a multiclass label.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Usage`] if `logits` has the wrong length or a value that is not finite.
    pub fn add(&mut self, batch: &Encoded, logits: &[f32]) -> Result<()> {
        let width: usize = self.labels.iter().map(|(_, metrics)| metrics.width()).sum();
        if logits.len() != batch.rows() * width {
            let columns = if width == self.labels.len() { "labels" } else { "labels and classes" };
            return Err(Error::usage(format!(
                "the model returned {} values for {} samples with {width} {columns}",
                logits.len(),
                batch.rows(),
            )));
        }
        if let Some(output) = logits.iter().find(|output| !output.is_finite()) {
            let rows = describe_rows(batch);
            return Err(Error::usage(format!(
                "the model returned {output} for a sample in {rows}"
            )));
        }
        self.samples += batch.rows() as u64;
        let labels = self.labels.len();
        let mut start = 0;
        for (label, (_, metrics)) in self.labels.iter_mut().enumerate() {
            let end = start + metrics.width();
            for (row, outputs) in logits.chunks(width).enumerate() {
                let target = batch.labels[row * labels + label];
                let weight = batch.weights.get(row).copied().unwrap_or(1.0);
                metrics.add(&outputs[start..end], target, weight, batch.users.get(row).copied());
            }
            start = end;
        }
        Ok(())
    }

    /// Returns the metrics of all batches added so far.
    #[must_use]
    pub fn report(&self) -> Report {
        let score = |(name, metrics): &(String, Accumulator)| (name.clone(), metrics.scores());
        let labels: Vec<(String, Scores)> = self.labels.iter().map(score).collect();
        let scores = labels.first().map(|(_, scores)| scores.clone()).unwrap_or_default();
        let labels = if labels.len() < 2 { BTreeMap::new() } else { labels.into_iter().collect() };
        let first = self.labels.first().map(|(_, metrics)| metrics);
        let corrected = first.filter(|metrics| metrics.rate.is_some());
        let sampled = corrected.map(|metrics| metrics.is_sampled);
        let mut warnings = Vec::from_iter(corrected.and_then(Accumulator::sampling_warning));
        if let Some(stride @ 2..) = first.map(|metrics| metrics.user_stride) {
            warnings.push(format!(
                "user_auc covers one user in {stride}, because the data exceeds {USER_ROWS_MAX} rows"
            ));
        }
        let calibrated = first.filter(|_| scores.calibration.is_some());
        let calibration_curve = calibrated
            .and_then(|metrics| Some(metrics.curve.as_ref()?.points()))
            .unwrap_or_default();
        let samples = self.samples;
        Report {
            samples,
            version: None,
            sampled,
            scores,
            labels,
            withheld: None,
            warnings,
            calibration_curve,
        }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Accumulator {
    objective: Option<Objective>,
    /// True if the model returns probabilities.
    is_probability: bool,
    /// The rate at which the training data has kept its negatives.
    #[serde(skip)]
    rate: Option<SamplingRate>,
    /// True if that rate applies to the evaluated data too.
    is_sampled: bool,
    sampling_check: SamplingCheck,
    covered_rows: u64,
    unlabeled_rows: u64,
    weightless_rows: u64,
    /// The metrics of a multiclass label, which uses none of those below.
    classes: Option<ClassMetrics>,
    auc: Auc,
    user_auc: UserAuc,
    /// The group AUC covers one in this many users.
    user_stride: u64,
    log_loss: LogLoss,
    normalized_entropy: NormalizedEntropy,
    calibration: Calibration,
    /// A slice has none.
    curve: Option<CalibrationCurve>,
    accuracy: Accuracy,
    rmse_of_probability: Rmse,
    rmse: Rmse,
    /// True if any label is strictly between 0 and 1.
    has_soft_labels: bool,
    /// True if any label is below 0 or above 1.
    has_out_of_range_labels: bool,
}

impl Accumulator {
    /// Returns the number of the model's results per sample.
    fn width(&self) -> usize {
        self.classes.as_ref().map_or(1, ClassMetrics::count)
    }

    /// Returns the weight that a sample has in complete data.
    fn weight(&self, target: f32, weight: f32) -> f32 {
        self.rate.filter(|_| self.is_sampled).map_or(weight, |rate| weight * rate.weight(target))
    }

    /// Returns the logits of the `outputs` for a multiclass label.
    fn logits<'a>(&self, outputs: &'a [f32]) -> Cow<'a, [f32]> {
        match self.is_probability {
            true => outputs.iter().map(|output| output.max(f32::MIN_POSITIVE).ln()).collect(),
            false => outputs.into(),
        }
    }

    /// Returns the logit of an output, before and after the correction for sampled negatives.
    fn logit(&self, output: f32) -> (f32, f32) {
        let score = if self.is_probability { logit_of(output) } else { output };
        (score, self.rate.map_or(score, |rate| rate.correct_logit(score)))
    }

    /// Adds one sample, with its [`Accumulator::width`] outputs.
    fn add(&mut self, outputs: &[f32], target: f32, weight: f32, user: Option<u64>) {
        let weight = self.weight(target, weight);
        let is_covered = !target.is_nan() && weight != 0.0;
        self.covered_rows += u64::from(is_covered);
        self.unlabeled_rows += u64::from(target.is_nan());
        self.weightless_rows += u64::from(!is_covered && !target.is_nan());
        // A row that is left out gets the weight 0, with which it still counts its user.
        let weight = if is_covered { weight } else { 0.0 };
        let logits = self.classes.is_some().then(|| self.logits(outputs));
        match self.classes.as_mut().zip(logits) {
            None => self.add_number(outputs[0], target, weight, user),
            Some((classes, logits)) if is_covered => classes.add(&logits, target as usize, weight),
            Some(_) => {}
        }
    }

    /// Adds a sample of a binary label or of a regression.
    fn add_number(&mut self, output: f32, target: f32, weight: f32, user: Option<u64>) {
        // The AUC ranks the uncorrected scores, because rounding could tie the corrected ones.
        let (score, logit) = self.logit(output);
        if let Some(user) = user.filter(|&user| mix64(user).is_multiple_of(self.user_stride)) {
            self.user_auc.add(user, score, target, weight);
        }
        if weight == 0.0 {
            return;
        }
        let probability = 1.0 / (1.0 + (-logit).exp());
        self.has_soft_labels |= target > 0.0 && target < 1.0;
        self.has_out_of_range_labels |= !(0.0..=1.0).contains(&target);
        if let Some(rate) = self.rate {
            self.sampling_check.add(rate, probability, target);
        }
        self.auc.add(score, target, weight);
        self.normalized_entropy.add(logit, target, weight);
        self.calibration.add(logit, target, weight);
        self.curve.iter_mut().for_each(|curve| curve.add(logit, target, weight));
        self.log_loss.add(logit, target, weight);
        self.accuracy.add(logit, target, weight);
        self.rmse_of_probability.add(probability, target, weight);
        self.rmse.add(output, target, weight);
    }

    fn merge(&mut self, other: Self) {
        // The model's results decide this, and a worker may have scored no batch itself.
        self.objective = other.objective;
        self.sampling_check.merge(&other.sampling_check);
        self.covered_rows += other.covered_rows;
        self.unlabeled_rows += other.unlabeled_rows;
        self.weightless_rows += other.weightless_rows;
        if let Some((classes, added)) = self.classes.as_mut().zip(other.classes) {
            classes.merge(added);
        }
        self.auc.merge(other.auc);
        self.user_auc.merge(other.user_auc);
        self.log_loss.merge(other.log_loss);
        self.normalized_entropy.merge(other.normalized_entropy);
        self.calibration.merge(other.calibration);
        if let Some((curve, added)) = self.curve.as_mut().zip(other.curve) {
            curve.merge(added);
        }
        self.accuracy.merge(other.accuracy);
        self.rmse_of_probability.merge(other.rmse_of_probability);
        self.rmse.merge(other.rmse);
        self.has_soft_labels |= other.has_soft_labels;
        self.has_out_of_range_labels |= other.has_out_of_range_labels;
    }

    fn coverage(&self) -> Coverage {
        let reasons =
            [("missing_label", self.unlabeled_rows), ("zero_weight", self.weightless_rows)];
        Coverage {
            covered: self.covered_rows,
            left_out: self.unlabeled_rows + self.weightless_rows,
            reasons: reasons.into_iter().filter(|&(_, rows)| rows > 0).collect(),
            ..Coverage::of("rows")
        }
    }

    fn sampling_warning(&self) -> Option<String> {
        let evidence = self.sampling_check.contradiction(self.is_sampled)?;
        let fix = match self.is_sampled {
            true => "omit `sampled`",
            false => "evaluate on complete data, or set the SDK's option `sampled`",
        };
        Some(format!("{evidence}; for valid metrics, {fix}"))
    }

    fn class_scores(&self, classes: &ClassMetrics) -> Scores {
        let undefined = if self.covered_rows == 0 { NO_ROWS } else { ONE_CLASS };
        let binary_only =
            Coverage { undefined: Some("the label is multiclass"), ..Coverage::of("rows") };
        let mut coverage = BTreeMap::from([
            ("calibration", binary_only.clone()),
            ("rmse", binary_only.clone()),
            ("user_auc", Coverage { unit: "users", ..binary_only }),
        ]);
        let mut metric = |name, value: Option<f64>| {
            let undefined = value.is_none().then_some(undefined);
            coverage.insert(name, Coverage { undefined, ..self.coverage() });
            value
        };
        Scores {
            auc: metric("auc", classes.auc()),
            average_precision: metric("average_precision", classes.average_precision()),
            logloss: metric("logloss", classes.log_loss()),
            normalized_entropy: metric("normalized_entropy", classes.normalized_entropy()),
            accuracy: metric("accuracy", classes.accuracy()),
            macro_f1: metric("macro_f1", classes.macro_f1()),
            calibration: None,
            user_auc: None,
            rmse: None,
            coverage,
        }
    }

    fn scores(&self) -> Scores {
        if let Some(classes) = &self.classes {
            return self.class_scores(classes);
        }
        let is_regression = match self.objective {
            Some(objective) => objective == Objective::Regression,
            None => self.has_out_of_range_labels || self.has_soft_labels,
        };
        // The reasons for which there are no valid labels, no probabilities and no classes.
        let ranks = self.objective.is_some_and(Objective::ranks);
        let invalid = match self.covered_rows {
            0 => Some(NO_ROWS),
            _ if ranks => Some("the scores only order the rows of a list"),
            _ => (!is_regression && self.has_out_of_range_labels)
                .then_some("the objective is binary, but some labels are outside [0, 1]"),
        };
        let regression = is_regression.then_some("the label is a regression");
        let no_probabilities = regression.or(invalid);
        let soft = self.has_soft_labels.then_some("some labels are between 0 and 1");
        let no_classes = no_probabilities.or(soft);

        let all_rows = self.coverage();
        let mut coverage = BTreeMap::new();
        let mut metric =
            |name, value: Option<f64>, counts: &Coverage, undefined: Option<&'static str>| {
                let undefined = undefined.or(counts.undefined);
                coverage.insert(name, Coverage { undefined, ..counts.clone() });
                value.filter(|_| undefined.is_none())
            };
        // Classification metrics do not apply to a regression, so they count nothing.
        let rows = if is_regression { &Coverage::of("rows") } else { &all_rows };
        let auc = self.auc.value();
        let entropy = self.normalized_entropy.value();
        let calibration = self.calibration.value();
        let one_class = |value: Option<f64>| value.is_none().then_some(ONE_CLASS);
        // An AUC needs only an order, and labels that are 0 or 1.
        let is_graded = self.has_soft_labels || self.has_out_of_range_labels;
        let no_order = no_classes.filter(|_| !ranks || is_graded || self.covered_rows == 0);
        let no_auc = no_order.or_else(|| one_class(auc));
        let no_entropy = no_probabilities.or_else(|| one_class(entropy));
        let no_calibration = no_probabilities.or_else(|| one_class(calibration));
        let (user_auc, users) =
            if is_regression { (None, Coverage::of("users")) } else { self.user_auc.evaluate() };
        let no_users = (users.covered + users.left_out == 0).then_some("the schema sets no `user`");
        let rmse = if is_regression { &self.rmse } else { &self.rmse_of_probability };
        Scores {
            auc: metric("auc", auc, rows, no_auc),
            average_precision: metric(
                "average_precision",
                self.auc.average_precision(),
                rows,
                no_auc,
            ),
            macro_f1: metric(
                "macro_f1",
                None,
                &Coverage::of("rows"),
                Some("the label is not multiclass"),
            ),
            normalized_entropy: metric("normalized_entropy", entropy, rows, no_entropy),
            calibration: metric("calibration", calibration, rows, no_calibration),
            logloss: metric("logloss", self.log_loss.value(), rows, no_probabilities),
            accuracy: metric("accuracy", self.accuracy.value(), rows, no_classes),
            user_auc: metric("user_auc", user_auc, &users, no_order.or(no_users)),
            rmse: metric("rmse", rmse.value(), &all_rows, invalid),
            coverage,
        }
    }
}

/// Inverts the sigmoid. A probability that was rounded to 0 or 1 gets a finite logit.
fn logit_of(probability: f32) -> f32 {
    let highest = 1.0 - f64::from(f32::EPSILON) / 4.0;
    let probability = f64::from(probability).clamp(f32::MIN_POSITIVE.into(), highest);
    (probability / (1.0 - probability)).ln() as f32
}
