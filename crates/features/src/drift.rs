//! Compares rows with a profile of earlier data (docs/guides/drift.md). Scored rows are compared
//! with the profile of an export, and training rows with the job's [`InputProfile`].
//!
//! The measure is the population stability index (PSI), `Σ (q - p) ln(q / p)` over the shares `p`
//! and `q` of each bin. Without drift, it is distributed like `χ² (1/n + 1/m)` for samples of `n`
//! and `m` rows (Yurdakul and Naranjo, 2020, "Statistical properties of the population stability
//! index"), so the limit for an alert rises for small samples.

mod monitor;

use std::ops::Range;

use downpour_core::hash::mix64;
use foldhash::HashMap;
use serde::{Deserialize, Serialize};

use crate::{Encoded, Schema};
pub use monitor::{DriftMonitor, InputProfile, Period};

/// The customary PSI above which a shift is significant.
const PSI_LIMIT: f64 = 0.2;
/// How far the share of unseen keys may exceed what the training data predicts.
const UNSEEN_MARGIN: f64 = 0.2;
/// Fewer rows than this never raise an alert.
const ROWS_MIN: u64 = 100;
/// Numbers are split at the training deciles.
const QUANTILES: usize = 10;
/// The share of its size by which an edge is moved, because a score can differ in its last digits
/// from one batch size or machine to the next.
pub const EDGE_SLACK: f32 = 1e-5;
/// The most frequent keys get a bin each, if they have at least 1% of the occurrences.
const FREQUENT_KEYS_MAX: usize = 16;
/// All other keys are hashed into this many bins.
const RARE_KEY_BINS: usize = 8;
/// The lengths of lists are binned at powers of two: 0, 1, 2, up to 4, and so on.
const LENGTH_BINS: usize = 12;
/// An input has drifted if less than this share remains of its expected known keys, of its rows
/// with a value, or of its values outside of one bin. The PSI misses that if they are rare.
const REMAINING_SHARE_MIN: f64 = 0.25;
/// With this many expected, chance gives that share less than once in a million samples.
const EXPECTED_MIN: f64 = 50.0;

/// The number of keys that were looked up for a feature, and how many of them were unseen.
pub type Lookups = (u64, u64);

/// The distributions of the training data, which `profile.json` holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Profile {
    /// The size of the sample, or 0 if the export has no profile.
    pub rows: u64,
    /// The size of an unweighted sample that is as precise (Kish, 1965, "Survey Sampling").
    effective_rows: f64,
    features: Vec<Histogram>,
    numbers: Vec<Histogram>,
    scores: Vec<Histogram>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Histogram {
    name: String,
    /// The index of the feature or output, or the indices of a column's numbers.
    at: Range<usize>,
    /// For numbers and scores, ascending. The bin of a value is the number of edges below it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    edges: Vec<f32>,
    /// For features, the keys that have a bin of their own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    keys: Vec<u64>,
    /// The count in each bin. The last bin holds missing values.
    counts: Vec<u64>,
    /// For features, the number of rows with each binned number of keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    lengths: Vec<u64>,
    /// For scores, the counts when the sample's rarest keys are unseen. New rows have such keys,
    /// and the model has not memorized their labels, so their scores lie between the two.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    novel_counts: Vec<u64>,
    /// For features, the share of unseen keys to expect in new data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unseen: Option<f64>,
}

/// Counts of rows, which [`Profile::report`] compares with the training data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tally {
    rows: u64,
    /// The bins of each histogram: features, then numbers, then scores.
    counts: Vec<Vec<u64>>,
    /// The bins of the lengths of each feature.
    lengths: Vec<[u64; LENGTH_BINS]>,
    lookups: Vec<Lookups>,
}

/// How scored rows differ from the training data.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// The number of rows that were counted.
    pub rows: u64,
    /// The categorical features, then the numbers. Names are unique: a number that has the name of
    /// a feature gets the suffix ` (number)`.
    pub features: Vec<Drift>,
    /// The outputs that have one value per row.
    pub scores: Vec<Drift>,
}

/// The drift of one feature, number or output. Shares are between 0 and 1.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Drift {
    /// The name of the feature, column or output.
    pub name: String,
    /// The population stability index. `None` without a profile or without rows.
    pub psi: Option<f64>,
    /// The PSI above which this many rows count as drifted.
    pub psi_limit: Option<f64>,
    /// The share of rows without a value.
    pub missing: f64,
    /// That share in the training data.
    pub training_missing: Option<f64>,
    /// The number of keys that were looked up.
    pub keys: u64,
    /// How many of them have no row in the model.
    pub unseen_keys: u64,
    /// Their share. `None` for numbers and scores.
    pub unseen: Option<f64>,
    /// The share of unseen keys above which this many rows count as drifted.
    pub unseen_limit: Option<f64>,
    /// Whether there are at least 100 rows, and `psi` or `unseen` is above its limit, or nearly all
    /// values have vanished or become equal.
    pub drifted: bool,
    /// What has changed if it has drifted, in words and with the most specific cause first.
    #[serde(skip)]
    causes: Vec<(Cause, String)>,
}

/// A way in which an input can drift.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Missing,
    /// One key, or one range of numbers, has become much more common.
    Values,
    Unseen,
    Distribution,
}

/// The share of something in a profile and in a tally.
struct Shares {
    before: f64,
    now: f64,
    /// The size of the smaller of the two samples.
    count: f64,
}

impl Shares {
    /// Returns true if this share alone has a significant PSI.
    fn is_significant(&self) -> bool {
        let before = [self.before, 1.0 - self.before].map(|share| share * self.count);
        let now = [self.now, 1.0 - self.now].map(|share| (share * self.count).round() as u64);
        psi(before.into_iter(), &now).0 > PSI_LIMIT
    }

    /// Returns true if it has displaced nearly everything else.
    fn has_taken_over(&self) -> bool {
        let expected = 1.0 - self.before;
        expected * self.count >= EXPECTED_MIN && 1.0 - self.now < expected * REMAINING_SHARE_MIN
    }

    fn describe(&self, what: &str) -> String {
        let now = 100.0 * self.now;
        let before = 100.0 * self.before;
        format!("{now:.1}% of its {what} ({before:.1}% in the profile)")
    }
}

impl Drift {
    fn describe(&self, kind: &str) -> String {
        let causes = Vec::from_iter(self.causes.iter().map(|(_, words)| words.as_str()));
        format!("{kind} {:?} has drifted: {}", self.name, causes.join("; "))
    }
}

impl Tally {
    /// Returns the number of rows.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Adds the counts of another tally of the same model.
    pub fn merge(&mut self, other: &Self) {
        self.rows += other.rows;
        let counts = self.counts.iter_mut().flatten().zip(other.counts.iter().flatten());
        counts.for_each(|(count, other)| *count += other);
        let lengths = self.lengths.iter_mut().flatten().zip(other.lengths.iter().flatten());
        lengths.for_each(|(count, other)| *count += other);
        self.add_lookups(other.lookups.iter().copied());
    }

    /// Forgets all rows.
    pub fn clear(&mut self) {
        self.rows = 0;
        self.counts.iter_mut().for_each(|counts| counts.fill(0));
        self.lengths.fill([0; LENGTH_BINS]);
        self.lookups.fill((0, 0));
    }

    fn add_lookups(&mut self, lookups: impl Iterator<Item = Lookups>) {
        for (sum, (keys, unseen)) in self.lookups.iter_mut().zip(lookups) {
            *sum = (sum.0 + keys, sum.1 + unseen);
        }
    }
}

impl Report {
    /// Describes each drifted feature and output, and each output that is not always finite.
    #[must_use]
    pub fn alerts(&self) -> Vec<String> {
        let features = self.features.iter().map(|feature| ("feature", feature));
        let all = features.chain(self.scores.iter().map(|score| ("output", score)));
        let not_finite = self.scores.iter().filter(|score| score.missing > 0.0).map(|score| {
            let name = &score.name;
            let rows = (score.missing * self.rows as f64).round();
            format!("output {name:?} is not finite for {rows} rows; check them for huge numbers")
        });
        let drifted = all.filter(|(_, drift)| drift.drifted);
        drifted.map(|(kind, drift)| drift.describe(kind)).chain(not_finite).collect()
    }
}

fn exceeds(value: Option<f64>, limit: Option<f64>) -> Option<(f64, f64)> {
    value.zip(limit).filter(|(value, limit)| value > limit)
}

fn share(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

/// Returns how often each key of a feature occurs in `sample`.
#[must_use]
pub fn key_counts(sample: &[Encoded], feature: usize) -> HashMap<u64, u64> {
    let mut counts = HashMap::default();
    let keys = sample.iter().flat_map(|batch| &batch.features[feature].keys);
    keys.for_each(|&key| *counts.entry(key).or_default() += 1);
    counts
}

/// Returns how many times each row counts. Only the training sample has weights.
fn weights(batch: &Encoded) -> impl Iterator<Item = u64> {
    (0..batch.rows()).map(|row| batch.weights.get(row).map_or(1, |&weight| weight as u64))
}

fn length_bin(length: usize) -> usize {
    ((2 * length).next_power_of_two().ilog2() as usize).min(LENGTH_BINS - 1)
}

/// Returns the share of unseen keys above which `keys` independent keys count as drifted.
fn unseen_limit(expected: f64, keys: u64) -> f64 {
    // By Hoeffding's inequality, chance exceeds the last term once in a million samples.
    let limit = expected + UNSEEN_MARGIN + (7.0 / keys as f64).sqrt();
    // With a long tail of IDs, that limit is above 1, and would miss that no key is known.
    let known = 1.0 - expected;
    let is_telling = known * keys as f64 >= EXPECTED_MIN;
    limit.min(if is_telling { 1.0 - known * REMAINING_SHARE_MIN } else { 1.0 })
}

/// Returns the PSI of two histograms, and the number of bins that either uses.
fn psi(reference: impl Iterator<Item = f64>, counts: &[u64]) -> (f64, usize) {
    let bins = reference.zip(counts).filter(|&(p, &q)| p > 0.0 || q > 0);
    // Half a count in each bin keeps the logarithm finite.
    let bins = Vec::from_iter(bins.map(|(p, &q)| (p + 0.5, q as f64 + 0.5)));
    let (m, n) = bins.iter().fold((0.0, 0.0), |(m, n), (p, q)| (m + p, n + q));
    (bins.iter().map(|(p, q)| (q / n - p / m) * (q / n / (p / m)).ln()).sum(), bins.len())
}

/// Returns the numbers at the indices `at` of each row.
fn numbers<'a>(batch: &'a Encoded, at: &Range<usize>) -> impl Iterator<Item = f32> + use<'a> {
    let at = at.clone();
    let width = batch.numbers.len() / batch.rows().max(1);
    batch.numbers.chunks(width.max(1)).flat_map(move |row| &row[at.clone()]).copied()
}

impl Profile {
    /// Returns a profile without training data. Its reports have missing and unseen shares only.
    /// `features` has the name of each feature, and `scores` the index and name of each output.
    pub fn empty<'a>(
        schema: &Schema,
        features: impl Iterator<Item = &'a String>,
        scores: impl Iterator<Item = (usize, &'a String)>,
    ) -> Self {
        let new = |name: &str, at| Histogram { name: name.into(), at, ..Histogram::default() };
        let numbers = schema.numbers().iter().enumerate().filter_map(|(at, number)| {
            let (index, length) = number.element.unwrap_or((0, 1));
            let is_counted = index == 0 && schema.uses_number(number);
            is_counted.then(|| new(&number.column, at..at + length as usize))
        });
        let features = features.enumerate().filter(|(_, name)| schema.uses_feature(name));
        let mut profile = Self {
            rows: 0,
            effective_rows: 0.0,
            features: features.map(|(at, name)| new(name, at..at + 1)).collect(),
            numbers: numbers.collect(),
            scores: scores.map(|(at, name)| new(name, at..at + 1)).collect(),
        };
        let mut names = Vec::from_iter(profile.features.iter().map(|feature| feature.name.clone()));
        for number in &mut profile.numbers {
            while names.contains(&number.name) {
                number.name += " (number)";
            }
            names.push(number.name.clone());
        }
        profile
    }

    fn histograms(&self) -> impl Iterator<Item = &Histogram> {
        self.features.iter().chain(&self.numbers).chain(&self.scores)
    }

    /// Returns the lowest and the highest input that the sample had for the schema's number at
    /// `index`, or for all numbers of its list. They may be too wide by [`EDGE_SLACK`].
    #[must_use]
    pub fn range(&self, index: usize) -> Option<[f32; 2]> {
        let edges = &self.numbers.iter().find(|number| number.at.contains(&index))?.edges;
        Some([*edges.first()?, *edges.last()?])
    }

    /// Returns true if `other` describes the same features and outputs.
    #[must_use]
    pub fn fits(&self, other: &Self) -> bool {
        let lengths =
            |profile: &Self| (profile.features.len(), profile.numbers.len(), profile.scores.len());
        let mut pairs = self.histograms().zip(other.histograms());
        lengths(self) == lengths(other) && pairs.all(|(a, b)| (&a.name, &a.at) == (&b.name, &b.at))
    }

    /// Chooses the bins for a sample of the training data, and for the `scores` of each batch of
    /// that sample and of its novel form, in which the rarest keys are unseen.
    #[must_use]
    pub fn with_bins(mut self, sample: &[Encoded], scores: &[&[Vec<f32>]]) -> Self {
        for feature in &mut self.features {
            let counts = key_counts(sample, feature.at.start);
            let total = counts.values().sum();
            let mut frequent = Vec::from_iter(counts.iter().filter(|entry| entry.1 * 100 >= total));
            frequent.sort_unstable_by_key(|&(key, count)| (std::cmp::Reverse(count), key));
            feature.keys = frequent.iter().take(FREQUENT_KEYS_MAX).map(|entry| *entry.0).collect();
        }
        for number in &mut self.numbers {
            number.edges = edges(sample.iter().flat_map(|batch| numbers(batch, &number.at)));
        }
        for output in &mut self.scores {
            output.edges =
                edges(scores.iter().flat_map(|scores| &scores[output.at.start]).copied());
        }
        self
    }

    /// Records the tallies of the sample and of its novel form as the reference. `keys` has counted
    /// the lookups of the novel form, before the bins were known.
    #[must_use]
    pub fn with_counts(
        mut self,
        sample: Tally,
        mut novel: Tally,
        keys: &Tally,
        effective_rows: f64,
    ) -> Self {
        for (feature, &(keys, unseen)) in self.features.iter_mut().zip(&keys.lookups) {
            feature.unseen = Some(share(unseen, keys));
        }
        for output in self.scores.iter_mut().rev() {
            output.novel_counts = novel.counts.pop().unwrap_or_default();
        }
        self.with_tally(sample, effective_rows)
    }

    fn with_tally(mut self, sample: Tally, effective_rows: f64) -> Self {
        self.effective_rows = effective_rows;
        self.rows = sample.rows;
        for (feature, lengths) in self.features.iter_mut().zip(sample.lengths) {
            feature.lengths = lengths.into();
        }
        let all = self.features.iter_mut().chain(&mut self.numbers).chain(&mut self.scores);
        all.zip(sample.counts).for_each(|(histogram, counts)| histogram.counts = counts);
        self
    }

    /// Returns a tally without rows.
    #[must_use]
    pub fn tally(&self) -> Tally {
        let features = self.features.iter().map(|feature| feature.keys.len() + RARE_KEY_BINS);
        let others =
            self.numbers.iter().chain(&self.scores).map(|histogram| histogram.edges.len() + 1);
        let counts = features.chain(others).map(|bins| vec![0; bins + 1]).collect();
        let lengths = vec![[0; LENGTH_BINS]; self.features.len()];
        Tally { rows: 0, counts, lengths, lookups: vec![(0, 0); self.features.len()] }
    }

    /// Adds `batches` to `tally`. `scores` has the values of each output for all their rows.
    pub fn count(
        &self,
        batches: &[&Encoded],
        lookups: &[Lookups],
        scores: &[Vec<f32>],
        tally: &mut Tally,
    ) {
        tally.rows += batches.iter().map(|batch| batch.rows() as u64).sum::<u64>();
        let of_feature = |feature: &Histogram| lookups.get(feature.at.start).copied();
        tally.add_lookups(self.features.iter().map_while(of_feature));
        let mut all = tally.counts.iter_mut();
        for ((feature, counts), lengths) in
            self.features.iter().zip(&mut all).zip(&mut tally.lengths)
        {
            let missing = counts.len() - 1;
            for batch in batches {
                for (row, weight) in weights(batch).enumerate() {
                    let keys = batch.features[feature.at.start].row(row);
                    lengths[length_bin(keys.len())] += weight;
                    counts[missing] += weight * u64::from(keys.is_empty());
                    keys.iter().for_each(|&key| counts[feature.key_bin(key)] += weight);
                }
            }
        }
        let row_weights = || batches.iter().flat_map(|batch| weights(batch));
        for (number, counts) in self.numbers.iter().zip(&mut all) {
            let values = batches.iter().flat_map(|batch| numbers(batch, &number.at));
            let weights =
                row_weights().flat_map(|weight| std::iter::repeat_n(weight, number.at.len()));
            values.zip(weights).for_each(|(x, weight)| counts[number.bin(x)] += weight);
        }
        for (output, counts) in self.scores.iter().zip(all) {
            let values = scores[output.at.start].iter();
            values.zip(row_weights()).for_each(|(&x, weight)| counts[output.bin(x)] += weight);
        }
    }

    /// Compares `tally` with this profile.
    #[must_use]
    pub fn report(&self, tally: &Tally) -> Report {
        let all = self.histograms().take(tally.counts.len()).enumerate();
        let drift = all.map(|(index, histogram)| histogram.drift(self, tally, index));
        let mut features = Vec::from_iter(drift);
        let scores = features.split_off(features.len().saturating_sub(self.scores.len()));
        Report { rows: tally.rows, features, scores }
    }
}

/// Returns the deciles of `values`, with extra bins for values beyond either end, and for each
/// value that fills a large part of a decile by itself.
fn edges(values: impl Iterator<Item = f32>) -> Vec<f32> {
    let mut sorted = Vec::from_iter(values.filter(|x| x.abs() < f32::MAX));
    sorted.sort_unstable_by(f32::total_cmp);
    let mut edges = Vec::from_iter(sorted.first().map(|lowest| lowest.next_down()));
    for step in (1..=QUANTILES).take_while(|_| !sorted.is_empty()) {
        let edge = sorted[(sorted.len() - 1) * step / QUANTILES];
        let ties = sorted.partition_point(|&x| x <= edge) - sorted.partition_point(|&x| x < edge);
        let slack = edge.abs() * EDGE_SLACK;
        if ties * 2 * QUANTILES >= sorted.len() {
            edges.push((edge - slack).next_down());
        }
        edges.push(edge + slack);
    }
    edges.retain(|edge| edge.is_finite());
    edges.sort_unstable_by(f32::total_cmp);
    edges.dedup();
    edges
}

impl Histogram {
    fn bin(&self, x: f32) -> usize {
        if !x.is_finite() {
            self.edges.len() + 1
        } else {
            self.edges.iter().filter(|&&edge| edge < x).count()
        }
    }

    fn key_bin(&self, key: u64) -> usize {
        let own = self.keys.iter().position(|&frequent| frequent == key);
        own.unwrap_or_else(|| self.keys.len() + mix64(key) as usize % RARE_KEY_BINS)
    }

    /// Moves the keys that are `gone` from their own bins to those of the rare keys.
    fn forget(&mut self, gone: impl Fn(u64) -> bool) {
        while let Some(at) = self.keys.iter().position(|&key| gone(key)) {
            let (key, count) = (self.keys.remove(at), self.counts.remove(at));
            let bin = self.key_bin(key);
            self.counts[bin] += count;
        }
    }

    /// Compares this histogram of `profile` with number `index` of `tally`.
    fn drift(&self, profile: &Profile, tally: &Tally, index: usize) -> Drift {
        let trained = profile.rows;
        let rows = tally.rows;
        let counts = &tally.counts[index];
        let lookups = tally.lookups.get(index).copied();
        let missing = |counts: &[u64], rows: u64| {
            share(counts.last().copied().unwrap_or(0), rows * self.at.len() as u64)
        };
        let against = |novelty: f64| {
            let novel =
                if self.novel_counts.is_empty() { &self.counts } else { &self.novel_counts };
            let mixed = |(&a, &b): (&u64, &u64)| a as f64 + novelty * (b as f64 - a as f64);
            psi(self.counts.iter().zip(novel).map(mixed), counts)
        };
        let nearer = |a: (f64, usize), b: (f64, usize)| if b.0 < a.0 { b } else { a };
        let of_values = [0.25, 0.5, 0.75, 1.0].into_iter().map(against).fold(against(0.0), nearer);
        // Lists that are cut short or emptied keep the distribution of their keys.
        let trained_lengths = self.lengths.iter().map(|&count| count as f64);
        let of_lengths = tally.lengths.get(index).map(|lengths| psi(trained_lengths, lengths));
        let (psi, bins) = of_lengths.filter(|lengths| lengths.0 > of_values.0).unwrap_or(of_values);
        // Six standard deviations above the mean of χ².
        let noise = bins as f64 + 6.0 * (2.0 * bins as f64).sqrt();
        let sizes = 1.0 / rows as f64 + 1.0 / profile.effective_rows;
        let has_both = trained > 0 && rows > 0;
        let (keys, unseen_keys) = lookups.unwrap_or_default();
        let mut drift = Drift {
            name: self.name.clone(),
            psi: has_both.then_some(psi),
            psi_limit: has_both.then_some(PSI_LIMIT + noise * sizes),
            missing: missing(counts, rows),
            training_missing: (trained > 0).then(|| missing(&self.counts, trained)),
            keys,
            unseen_keys,
            unseen: lookups.map(|_| share(unseen_keys, keys)),
            unseen_limit: self
                .unseen
                .filter(|_| keys > 0)
                .map(|unseen| unseen_limit(unseen, rows.min(keys).min(trained))),
            drifted: false,
            causes: Vec::new(),
        };
        if has_both && rows >= ROWS_MIN {
            let count = profile.effective_rows.min(rows as f64);
            drift.causes = self.causes(&drift, counts, count);
            drift.drifted = !drift.causes.is_empty();
        }
        drift
    }

    /// Returns what has changed in the bins `counts`, or nothing if `drift` is within its limits.
    /// `rows` is the size of the smaller sample.
    fn causes(&self, drift: &Drift, counts: &[u64], rows: f64) -> Vec<(Cause, String)> {
        let psi = exceeds(drift.psi, drift.psi_limit);
        let unseen = exceeds(drift.unseen, drift.unseen_limit);
        let before = drift.training_missing.unwrap_or(0.0);
        let missing = Shares { before, now: drift.missing, count: rows };
        let present_rows = rows * (1.0 - missing.before.max(missing.now));
        // Scores have a range of profiles, which only the PSI takes into account.
        let grown = self.most_grown(counts, present_rows).filter(|_| self.novel_counts.is_empty());
        let is_cause =
            |shares: &Shares| shares.has_taken_over() || (psi.is_some() && shares.is_significant());
        let mut causes = Vec::new();
        if is_cause(&missing) {
            causes.push((Cause::Missing, missing.describe("values are missing")));
        }
        if let Some((bin, shares)) = grown.filter(|(_, shares)| is_cause(shares)) {
            causes.push((Cause::Values, shares.describe(&self.describe_bin(bin))));
        }
        if let Some(((now, _), before)) = unseen.zip(self.unseen) {
            let shares = Shares { before, now, count: rows };
            causes.push((Cause::Unseen, shares.describe("keys are unseen")));
        }
        if let Some((psi, limit)) = psi {
            let words = format!("its PSI is {psi:.2}, above the limit of {limit:.2}");
            causes.push((Cause::Distribution, words));
        }
        causes
    }

    /// Returns the bin whose share of the values that are not missing has grown most, if about
    /// `rows` rows of each sample have such values.
    fn most_grown(&self, counts: &[u64], rows: f64) -> Option<(usize, Shares)> {
        let (_, before) = self.counts.split_last()?;
        let (_, now) = counts.split_last()?;
        let total_before = before.iter().sum();
        let total_now = now.iter().sum();
        let shares = before.iter().zip(now).map(|(&before, &now)| Shares {
            before: share(before, total_before),
            now: share(now, total_now),
            count: rows,
        });
        let growth = |shares: &Shares| shares.now - shares.before;
        let grown = shares.enumerate().max_by(|(_, a), (_, b)| growth(a).total_cmp(&growth(b)));
        grown.filter(|_| rows >= EXPECTED_MIN)
    }

    /// Completes "50% of its ..." for the values in a bin.
    fn describe_bin(&self, bin: usize) -> String {
        let is_feature = !self.lengths.is_empty();
        if is_feature && bin < self.keys.len() {
            return "keys are the same key".into();
        }
        if is_feature {
            return "keys fall into one bin, as copies of a key do".into();
        }
        let lower = bin.checked_sub(1).and_then(|below| self.edges.get(below)).copied();
        match (lower.map(rounded), self.edges.get(bin).copied().map(rounded)) {
            (Some(lower), Some(upper)) if lower == upper => format!("values are {upper}"),
            (Some(lower), Some(upper)) => format!("values are between {lower} and {upper}"),
            (Some(lower), None) => format!("values are above {lower}"),
            (None, upper) => format!("values are below {}", upper.unwrap_or(f32::INFINITY)),
        }
    }
}

/// Rounds an edge to four digits, which removes its slack.
fn rounded(edge: f32) -> f32 {
    if edge.is_normal() { format!("{edge:.3e}").parse().unwrap_or(edge) } else { 0.0 }
}
