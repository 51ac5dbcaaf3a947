//! Compares a report, as JSON, with the constant prediction of each label's mean.

use std::collections::BTreeMap;

use serde_json::Value;

/// A calibration beyond this factor is far off, if chance cannot explain it.
const CALIBRATION_FACTOR: f64 = 1.5;
/// Chance explains this many standard errors.
const STANDARD_ERRORS: f64 = 3.0;
/// A log loss this much above that of the constant loses to it. An untrained model is just above.
const ENTROPY_MAX: f64 = 1.01;
/// With fewer samples of the rarer label, the normal approximation of chance does not hold.
const RARE_MIN: f64 = 10.0;

/// Only labels of 0 and 1 have an accuracy, and only their mean tells their variance.
fn mean_label(section: &Value) -> Option<f64> {
    let points =
        section["calibration_curve"].as_array().filter(|_| section["accuracy"].is_f64())?;
    let (mut total, mut positives) = (0.0, 0.0);
    for point in points {
        let weight = point["weight"].as_f64()?;
        total += weight;
        positives += weight * point["label"].as_f64()?;
    }
    (total > 0.0).then(|| (positives / total).min(1.0))
}

/// Returns the log loss of the constant.
fn entropy(section: &Value) -> Option<f64> {
    let ratio = section["normalized_entropy"].as_f64().filter(|&ratio| ratio != 0.0)?;
    Some(section["logloss"].as_f64()? / ratio)
}

/// Returns the metrics of always predicting the mean label of the evaluated data. `section` is a
/// report, or the part of one label.
#[must_use]
pub fn constant_metrics(section: &Value) -> BTreeMap<&'static str, f64> {
    let mut known = BTreeMap::from([
        ("auc", 0.5),
        ("user_auc", 0.5),
        ("normalized_entropy", 1.0),
        ("calibration", 1.0),
    ]);
    known.extend(entropy(section).map(|entropy| ("logloss", entropy)));
    if let Some(mean) = mean_label(section) {
        known.insert("accuracy", mean.max(1.0 - mean));
        known.insert("average_precision", mean);
        known.insert("rmse", (mean * (1.0 - mean)).sqrt());
    }
    known.retain(|name, _| section[name].is_f64());
    known
}

/// Says for each label whether the model loses to a constant, or is far from calibrated.
#[must_use]
pub fn poor_labels(report: &Value, first_label: &str) -> Vec<String> {
    let sections = match report["labels"].as_object() {
        Some(labels) => labels.iter().map(|(label, section)| (label.as_str(), section)).collect(),
        None => vec![(first_label, report)],
    };
    let finding = |(label, section): (&str, &Value)| {
        let covered = section["coverage"]["logloss"]["covered"].as_f64();
        let rows = covered.or_else(|| report["samples"].as_f64())?;
        // An entropy of H bits needs a share of at least H² / 4 for the rarer label.
        let least = |entropy: f64| (entropy / std::f64::consts::LN_2).min(1.0).powi(2) / 4.0;
        let mean = mean_label(section).or_else(|| entropy(section).map(least));
        let rare = mean.map_or(rows, |mean| rows * mean.min(1.0 - mean));
        // The share by which chance changes a count of this size.
        let noise = STANDARD_ERRORS / rare.sqrt();
        let loss = section["normalized_entropy"].as_f64();
        let loss = loss.filter(|&loss| loss > ENTROPY_MAX.max(1.0 + noise / STANDARD_ERRORS));
        let is_off =
            |ratio: &f64| *ratio > 0.0 && ratio.ln().abs() > CALIBRATION_FACTOR.ln().max(noise);
        let problems = [
            loss.map(|loss| format!("its log loss is {} times that of a constant", short(loss))),
            section["calibration"].as_f64().filter(is_off).map(|ratio| {
                format!("it predicts {} times the positives that the data has", short(ratio))
            }),
        ];
        let problems = Vec::from_iter(problems.into_iter().flatten()).join(", and ");
        (rare >= RARE_MIN && !problems.is_empty()).then(|| {
            format!(
                "the model is poor for label '{label}': {problems}. Train it on more recent data, \
                 or stop earlier; to see whether new IDs are the cause, evaluate it with `unseen`"
            )
        })
    };
    sections.into_iter().filter_map(finding).collect()
}

/// Rounds to three significant digits.
fn short(value: f64) -> f64 {
    format!("{value:.2e}").parse().unwrap_or(value)
}
