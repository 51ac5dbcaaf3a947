//! Finds drift in the data that a job trains on (docs/reference/streams.md). It does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use foldhash::HashMap;
use serde::{Deserialize, Serialize};

use super::{Cause, Lookups, Profile, Report, Tally, share};
use crate::input::Input;
use crate::{Encoded, Schema};

/// The keys of a feature that a profile knows. They stand in for the rows of the model, which only
/// the servers have.
const KNOWN_KEYS_MAX: usize = 256;
/// An input has recovered after this many periods without a change. Shuffled files alternate
/// between sound and changed rows.
const RECOVERY_PERIODS: u64 = 8;
/// The most warnings about one input. A daily pattern would otherwise fill the log.
const WARNINGS_MAX: usize = 3;

/// A sample of consecutive training rows, which `downpour_data::InputWatcher` draws.
pub struct Period {
    /// Its missing numbers are NaN, as those of scored rows are.
    rows: Encoded,
    /// The values of each label.
    labels: Vec<Vec<f32>>,
}

impl Period {
    pub fn new(mut rows: Encoded) -> Self {
        let numbers = rows.numbers.iter_mut().zip(&rows.missing_numbers);
        numbers.filter(|(_, is_missing)| **is_missing).for_each(|(number, _)| *number = f32::NAN);
        rows.weights.clear();
        let width = rows.labels.len() / rows.rows().max(1);
        let label = |at| rows.labels.iter().skip(at).step_by(width).copied().collect();
        let labels = (0..width).map(label).collect();
        Self { rows, labels }
    }
}

/// What a job knows of the values of its inputs and labels: the profile of one [`Period`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InputProfile {
    created: SystemTime,
    /// Has the labels in place of scores.
    profile: Profile,
    /// For each feature, its most frequent keys in ascending order.
    known_keys: Vec<Vec<u64>>,
    /// The fingerprint of the files that the period is from. `None` for a stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<u64>,
}

impl InputProfile {
    /// The age at which a job replaces its profile, so that slow changes do not add up and a
    /// lasting one becomes normal.
    pub const LIFETIME: Duration = Duration::from_secs(24 * 3600);

    /// Profiles a period of rows that have this `schema`.
    #[must_use]
    pub fn new(schema: &Schema, period: &Period, now: SystemTime) -> Self {
        let rows = &period.rows;
        let mut profile =
            empty_profile(schema).with_bins(std::slice::from_ref(rows), &[&period.labels]);
        let mut known_keys = Vec::new();
        for (histogram, feature) in profile.features.iter_mut().zip(&rows.features) {
            // The later half shows how many keys the earlier one does not know.
            let (earlier, later) = feature.keys.split_at(feature.offsets[rows.rows() / 2] as usize);
            let known = most_frequent(earlier);
            let (keys, unseen) = look_up(&known, later);
            histogram.unseen = (keys > 0).then(|| share(unseen, keys));
            known_keys.push(known);
        }
        let tally = count(&profile, period, &[]);
        let profile = profile.with_tally(tally, rows.rows() as f64);
        Self { created: now, profile, known_keys, files: None }
    }

    /// Returns true if this is a profile of the inputs and labels of `schema`.
    #[must_use]
    pub fn fits(&self, schema: &Schema) -> bool {
        self.profile.fits(&empty_profile(schema))
    }

    /// Returns true if the profile is older than [`InputProfile::LIFETIME`].
    #[must_use]
    pub fn has_expired(&self, now: SystemTime) -> bool {
        now.duration_since(self.created).is_ok_and(|age| age > Self::LIFETIME)
    }

    /// Removes the keys that are `gone` from the named features. Returns true if there were any.
    pub fn forget(&mut self, features: &[String], gone: impl Fn(u64) -> bool) -> bool {
        let mut was_found = false;
        for (histogram, known) in self.profile.features.iter_mut().zip(&mut self.known_keys) {
            if features.contains(&histogram.name) {
                was_found |= histogram.keys.iter().chain(&*known).any(|&key| gone(key));
                histogram.forget(&gone);
                known.retain(|&key| !gone(key));
            }
        }
        was_found
    }

    fn report(&self, period: &Period) -> Report {
        let features = self.known_keys.iter().zip(&period.rows.features);
        let lookups = Vec::from_iter(features.map(|(known, new)| look_up(known, &new.keys)));
        self.profile.report(&count(&self.profile, period, &lookups))
    }
}

fn empty_profile(schema: &Schema) -> Profile {
    let features = schema.features().iter().map(|feature| &feature.name);
    let labels = schema.labels().iter().map(|label| &label.name);
    Profile::empty(schema, features, labels.enumerate())
}

fn count(profile: &Profile, period: &Period, lookups: &[Lookups]) -> Tally {
    let mut tally = profile.tally();
    profile.count(&[&period.rows], lookups, &period.labels, &mut tally);
    tally
}

fn most_frequent(keys: &[u64]) -> Vec<u64> {
    let mut counts = HashMap::<u64, u64>::default();
    keys.iter().for_each(|&key| *counts.entry(key).or_default() += 1);
    let mut counts = Vec::from_iter(counts);
    counts.sort_unstable_by_key(|&(key, count)| (Reverse(count), key));
    let mut frequent = Vec::from_iter(counts.iter().take(KNOWN_KEYS_MAX).map(|&(key, _)| key));
    frequent.sort_unstable();
    frequent
}

fn look_up(known: &[u64], keys: &[u64]) -> Lookups {
    let unseen = keys.iter().filter(|key| known.binary_search(key).is_err());
    (keys.len() as u64, unseen.count() as u64)
}

/// Decides which drift of a training loop's data is worth a warning.
pub struct DriftMonitor {
    schema: Arc<Schema>,
    /// The number of periods so far.
    periods: u64,
    /// By input and main cause, the last period with a change from which it has not recovered. An
    /// ID whose keys are always new must still be reported when it vanishes.
    changes: BTreeMap<(usize, Cause), u64>,
    /// The number of warnings about each input.
    warnings: BTreeMap<usize, usize>,
}

impl DriftMonitor {
    /// Creates a monitor for rows of `schema`.
    #[must_use]
    pub fn new(schema: Arc<Schema>) -> Self {
        Self { schema, periods: 0, changes: BTreeMap::new(), warnings: BTreeMap::new() }
    }

    /// Compares a period with a profile that [fits](InputProfile::fits), and returns a warning for
    /// each new change.
    pub fn compare(&mut self, profile: &InputProfile, period: &Period) -> Vec<String> {
        self.periods += 1;
        let report = profile.report(period);
        let features = report.features.iter().map(|drift| ("feature", drift));
        let drifts = features.chain(report.scores.iter().map(|drift| ("label", drift)));
        let file = period.rows.origins.last().map_or("the data", |origin| &origin.split.file);
        let mut warnings = Vec::new();
        for (index, (input, (kind, drift))) in
            Input::all(&self.schema).iter().zip(drifts).enumerate()
        {
            let Some(&(cause, _)) = drift.causes.first() else { continue };
            if !self.schema.checks(&input.columns) {
                continue;
            }
            let is_new = self.changes.insert((index, cause), self.periods).is_none();
            let count = self.warnings.entry(index).or_default();
            if is_new && *count < WARNINGS_MAX {
                *count += 1;
                warnings.push(format!(
                    "near {file}: {}. Training goes on. If the field was renamed, give its \
                     [[column]] `aliases` in the schema; if the change is normal, `check = false`",
                    drift.describe(kind)
                ));
            }
        }
        self.changes.retain(|_, last| self.periods - *last < RECOVERY_PERIODS);
        warnings
    }

    /// Returns the number of changes from which the inputs have not recovered.
    #[must_use]
    pub fn changes(&self) -> usize {
        self.changes.len()
    }
}
