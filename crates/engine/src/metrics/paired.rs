//! Confidence intervals for the differences between two models on the same rows
//! (docs/reference/evaluation.md#comparisons).
//!
//! Each independent unit, such as a user, belongs to one of [`PARTS`] parts. The metrics are
//! accumulated for each part, and then merged into the *replicates* of a jackknife, each of which
//! lacks one part. That suits any metric, and keeps no rows.

use std::collections::BTreeMap;

use downpour_core::hash::mix64;
use downpour_features::{Encoded, Schema};
use serde::Serialize;

use super::breakdown::prefix;
use super::slicer::VALUES_MAX;
use super::{Breakdown, Code, Interval, Metrics, Ranking, Scorer, higher_is_better, intervals};
use crate::{Error, Result};

/// The number of parts. With more, an interval's width would vary less, and take more memory.
pub const PARTS: usize = 32;
/// The most slices, with one for all rows, times a model's outputs.
const CURVES_MAX: usize = 1024;

const _: () = assert!((VALUES_MAX + 1) * PARTS <= Code::MAX as usize);

/// Returns the part of the unit with this key.
#[must_use]
pub fn part_of(key: u64) -> Code {
    // The group AUC samples its users by the low bits.
    ((mix64(key) >> 32) % PARTS as u64) as Code
}

/// The metrics without each part in turn, for all rows (`None`) and for each slice.
pub type Replicates = BTreeMap<Option<(usize, Code)>, Vec<Metrics>>;

/// Accumulates one model's metrics for each part of all rows and of each slice.
pub struct Jackknife {
    breakdown: Breakdown,
    /// The slices so far, with one for all rows.
    slices: std::collections::BTreeSet<(usize, Code)>,
}

impl Jackknife {
    /// Like [`Breakdown::new`]. `unit` names the column that decides a row's part.
    ///
    /// # Errors
    /// Fails as that does.
    pub fn new(schema: &Schema, cutoffs: &[usize], unit: &str, columns: &[String]) -> Result<Self> {
        let columns = [&[unit.to_owned()], columns].concat();
        let breakdown = Breakdown::new(schema, cutoffs, &columns)?;
        Ok(Self { breakdown, slices: [(0, 0)].into() })
    }

    /// Like [`Breakdown::add`], with the [part](part_of) of each row.
    ///
    /// # Errors
    /// Fails as that does, or if there are too many slices.
    pub fn add(
        &mut self,
        whole: &Scorer,
        batch: &Encoded,
        outputs: &[f32],
        parts: &[Code],
        codes: &[Vec<Code>],
    ) -> Result<()> {
        let mut divided = vec![parts.to_vec()];
        for (column, codes) in (1..).zip(codes) {
            self.slices.extend(codes.iter().map(|&code| (column, code)));
            let pairs = codes.iter().zip(parts);
            divided.push(pairs.map(|(code, part)| code * PARTS as Code + part).collect());
        }
        let width = outputs.len() / batch.rows().max(1);
        if self.slices.len() * width > CURVES_MAX {
            return Err(Error::usage(format!(
                "in a comparison, the slices and one for all rows, times the model's {width} \
                 outputs, exceed the limit of {CURVES_MAX}; slice by fewer columns, or by one with \
                 fewer values"
            )));
        }
        self.breakdown.add(whole, batch, outputs, &divided)
    }

    /// Returns the replicates.
    ///
    /// # Errors
    /// Fails as [`Breakdown::finish`] does.
    pub fn finish(self) -> Result<Replicates> {
        let Breakdown { labels, mut slices, mut rankings } = self.breakdown;
        rankings.iter_mut().try_for_each(super::lists::ListRankings::rank)?;
        let mut all = Replicates::new();
        for (column, code) in self.slices {
            let first = code * PARTS as Code;
            let mut parts = Vec::from_iter(first..first + PARTS as Code);
            parts.retain(|&part| slices.has_rows(column, part));
            let mut replicates = vec![Metrics::new(); parts.len()];
            let mut add = |label: usize, added: Vec<Metrics>| {
                let prefix = prefix(&labels, label);
                for (all, added) in replicates.iter_mut().zip(added) {
                    all.extend(added.into_iter().map(|(name, own)| (prefix.clone() + &name, own)));
                }
            };
            for label in 0..labels.len() {
                add(label, slices.without_each(column, &parts, label));
            }
            if let Some(rankings) = &rankings {
                for (at, &(label, _)) in rankings.labels.iter().enumerate() {
                    let of_part = |&part: &Code| rankings.of_slice((column, part))[at].clone();
                    add(label, Ranking::without_each(&Vec::from_iter(parts.iter().map(of_part))));
                }
            }
            all.insert(column.checked_sub(1).map(|column| (column, code)), replicates);
        }
        Ok(all)
    }
}

/// Returns for each of `parts` the `value` of all others, or nothing if there are no others.
pub(super) fn without_each<T: Clone, R>(
    parts: &[T],
    merge: fn(&mut T, &T),
    value: impl Fn(&T) -> R + Copy,
) -> Vec<R> {
    // Each half needs the other one merged only once.
    fn halve<T: Clone, R>(
        parts: &[T],
        outside: Option<&T>,
        merge: fn(&mut T, &T),
        value: impl Fn(&T) -> R + Copy,
    ) -> Vec<R> {
        if parts.len() <= 1 {
            return Vec::from_iter(outside.map(value));
        }
        let (first, second) = parts.split_at(parts.len() / 2);
        let of_half = |(own, other): (&[T], &[T])| {
            let mut rest = other[0].clone();
            other[1..].iter().chain(outside).for_each(|part| merge(&mut rest, part));
            halve(own, Some(&rest), merge, value)
        };
        [(first, second), (second, first)].into_iter().flat_map(of_half).collect()
    }
    halve(parts, None, merge, value)
}

/// How one metric of a model differs from that of a baseline.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Difference {
    /// The model's value.
    pub model: f64,
    /// The baseline's value.
    pub baseline: f64,
    /// `model` minus `baseline`.
    pub difference: f64,
    /// The 95% confidence interval of `difference`, unless the data has too few units for one.
    pub interval: Option<Interval>,
    /// `better` or `worse`, if the interval lacks 0 and the metric improves in one direction.
    pub verdict: Option<&'static str>,
}

/// Returns the difference in each metric that both have. Both arguments have the model's values
/// first, and then the baseline's.
#[must_use]
pub fn differences(
    metrics: [&Metrics; 2],
    replicates: [&[Metrics]; 2],
) -> BTreeMap<String, Difference> {
    let of_metric = |name: &String| {
        let value = |metrics: &Metrics| *metrics.get(name)?;
        let (model, baseline) = (value(metrics[0])?, value(metrics[1])?);
        let difference = model - baseline;
        let pairs = replicates[0].iter().zip(replicates[1]);
        let changes: Option<Vec<f64>> = pairs.map(|(a, b)| Some(value(a)? - value(b)?)).collect();
        let interval = changes.and_then(|changes| intervals::of_jackknife(difference, &changes));
        let is_clear = interval.is_some_and(|[low, high]| low > 0.0 || high < 0.0);
        let verdict = higher_is_better(name).filter(|_| is_clear);
        let verdict = verdict.map(|up| if up == (difference > 0.0) { "better" } else { "worse" });
        Some((name.clone(), Difference { model, baseline, difference, interval, verdict }))
    };
    metrics[0].keys().filter_map(of_metric).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::defined_metrics;
    use crate::metrics::intervals::tests::Random;
    use crate::metrics::tests::encode;

    #[test]
    fn each_replicate_lacks_exactly_one_part() {
        let without = |parts: &[u32]| without_each(parts, |sum, part| *sum += part, |sum| *sum);
        assert_eq!(without(&[1, 2, 4, 8, 16]), [30, 29, 27, 23, 15]);
        assert!(without(&[1]).is_empty());
    }

    /// Compares two equally good models, each of which errs in its own way for each user.
    fn compare(seed: u64, sizes: &[usize], by_user: bool) -> BTreeMap<String, Difference> {
        let mut random = Random(mix64(seed));
        let mut rows = Vec::new();
        let mut outputs = [Vec::new(), Vec::new()];
        for (user, &size) in (seed << 32..).zip(sizes) {
            let errors = [0; 2].map(|_| (0.7 * random.normal(), 1.0 + 0.5 * random.normal()));
            for _ in 0..size {
                let logit = 1.5 * random.normal() - 2.0;
                rows.push((user, f32::from(random.uniform() < 1.0 / (1.0 + (-logit).exp()))));
                for (outputs, (offset, slope)) in outputs.iter_mut().zip(errors) {
                    outputs.push((slope * logit + offset + 0.5 * random.normal()) as f32);
                }
            }
        }
        let (schema, batch) = encode("user = 'who'", &rows);
        let keys = if by_user { batch.users.clone() } else { (0..rows.len() as u64).collect() };
        let parts = Vec::from_iter(keys.into_iter().map(part_of));
        // At a larger cutoff, both models would have a hit for every user.
        let cutoffs: &[usize] = if by_user { &[2] } else { &[] };
        let [model, baseline] = outputs.map(|outputs| {
            let mut scorer = Scorer::new(&schema, None);
            let mut breakdown = Breakdown::new(&schema, cutoffs, &[]).unwrap();
            let mut jackknife = Jackknife::new(&schema, cutoffs, "who", &[]).unwrap();
            scorer.add(&batch, &outputs).unwrap();
            breakdown.add(&scorer, &batch, &outputs, &[]).unwrap();
            jackknife.add(&scorer, &batch, &outputs, &parts, &[]).unwrap();
            let mut report = scorer.report().to_json();
            breakdown.finish(&mut report, &mut []).unwrap();
            (defined_metrics(&report), jackknife.finish().unwrap().remove(&None).unwrap())
        });
        differences([&model.0, &baseline.0], [&model.1, &baseline.1])
    }

    /// Returns for each metric the number of samples whose interval has 0.
    fn covering(samples: u64, sizes: &[usize], by_user: bool) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        for (name, found) in (0..samples).flat_map(|seed| compare(seed, sizes, by_user)) {
            let has_zero = found.interval.is_some_and(|[low, high]| low <= 0.0 && high >= 0.0);
            *counts.entry(name).or_default() += u64::from(has_zero);
        }
        counts
    }

    #[test]
    fn the_rows_of_a_user_widen_an_interval() {
        let width = |by_user| {
            let [low, high] = compare(0, &[40; 40], by_user)["logloss"].interval.unwrap();
            high - low
        };
        assert!(width(true) > 1.3 * width(false));
    }

    #[test]
    #[ignore = "slow"]
    fn intervals_of_equal_models_have_zero_in_90_to_99_percent() {
        let skewed = Vec::from_iter((1..=300).map(|rank| 2 + 300 / rank));
        for (case, sizes, by_user) in [
            ("1 row for each user", &[1; 2000][..], false),
            ("50 rows for each of 60 users", &[50; 60], true),
            ("3 to 302 rows for each of 300 users", &skewed, true),
        ] {
            let counts = covering(200, sizes, by_user);
            println!("{case}: {counts:?}");
            assert!(counts.len() >= 7 && counts.values().all(|count| (180..=198).contains(count)));
        }
        assert!(covering(200, &[50; 60], false)["logloss"] < 170, "the rows are not independent");
    }
}
