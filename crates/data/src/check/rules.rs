//! What counts as a changed input, and how severe that is. Streams and files share these rules.

use std::collections::HashSet;

use downpour_core::hash::salt;

use super::inputs::{ID_KEYS_MIN, Input, PER_MILLE, Place, VANISHED_VALUES};
use crate::{Encoded, Schema};

/// The overdue changes that show a collapse. One busy user or item can fill a shorter run.
const COLLAPSED_CHANGES: u64 = 10_000;
/// Sound rows do not lack this many changes by chance.
pub(super) const CHANCE_CHANGES: u64 = 64;
/// An input with fewer values, such as a country, may well have only one of them for a while.
pub(super) const DISTINCT_MIN: usize = 16;
/// In sorted data, a value hardly ever comes back after another one.
const RETURNS_MIN: usize = 4;
/// An ID of millions does not come back either, but changes at least at this rate.
const WIDE_RATE: u64 = 990;
/// The changes that tell the sessions of users from the start of another hour.
pub(super) const SESSION_CHANGES_MIN: usize = 2;
/// The number of records between two looks at the runs.
pub(super) const PART_ROWS: usize = 256;
/// An input that changes at this rate counts as missing or constant despite a few stray values,
/// which it has when one of many producers keeps a field's old form.
pub(super) const DENSE_RATE: u64 = 250;
/// The stray values in a whole part.
pub(super) const STRAY_VALUES_MAX: usize = 2;

/// The values of an input, row by row.
#[derive(Clone, Copy)]
pub(super) struct Series {
    pub(super) input: usize,
    pub(super) place: Place,
    pub(super) is_checked: bool,
    /// Whether the series leaves out the missing values, which would otherwise hide a collapse.
    pub(super) skips_missing: bool,
}

impl Series {
    /// Returns the series of all inputs with their missing values, and then those without.
    pub(super) fn all(schema: &Schema) -> Vec<Self> {
        let inputs = Input::all(schema);
        let series = [false, true].into_iter().flat_map(|skips_missing| {
            inputs.iter().enumerate().map(move |(index, input)| Self {
                input: index,
                place: input.place,
                is_checked: input.is_checked(schema),
                skips_missing,
            })
        });
        series.collect()
    }

    /// Returns each value with its index in `rows`.
    pub(super) fn values(
        self,
        batch: &Encoded,
        rows: impl Iterator<Item = usize>,
    ) -> impl Iterator<Item = (usize, Option<u64>)> {
        let values = rows.map(move |row| self.place.value(batch, row)).enumerate();
        values.filter(move |(_, value)| value.is_some() || !self.skips_missing)
    }
}

/// How an input varies in some consecutive records.
#[derive(Clone, Copy)]
pub(super) struct Variation {
    /// The changes per thousand records.
    pub(super) rate: u64,
    pub(super) distinct: usize,
    /// False if the records may be sorted by the input, or if a long run would prove nothing.
    pub(super) alternates: bool,
    /// Whether the input has a high cardinality, as an ID or a price does.
    pub(super) is_wide: bool,
}

impl Variation {
    /// Takes the `values` of some `rows`, with each run reduced to one value.
    pub(super) fn new(place: Place, values: &[Option<u64>], rows: usize) -> Self {
        let rate = (values.len() as u64 - 1) * PER_MILLE / rows as u64;
        let distinct = values.iter().collect::<HashSet<_>>().len();
        let alternates = if let Place::Number { .. } = place {
            // Unsorted numbers go up and down. Some formats leave out the zeros of a flag.
            let turns =
                values.windows(3).filter(|three| (three[0] < three[1]) != (three[1] < three[2]));
            turns.count() >= RETURNS_MIN && (distinct >= DISTINCT_MIN || !values.contains(&None))
        } else {
            values.len() - distinct >= RETURNS_MIN || rate >= WIDE_RATE || values.len() == rows
        };
        let is_wide = if alternates {
            distinct >= (rows / 2).clamp(DISTINCT_MIN, ID_KEYS_MIN)
        } else {
            // Nearly every session has another user. A sorted number often ends in many zeros.
            let are_new = distinct > SESSION_CHANGES_MIN && 10 * distinct >= 9 * values.len();
            are_new && matches!(place, Place::Feature(_))
        };
        Self { rate, distinct, alternates, is_wide }
    }
}

/// Returns how many of the `count` values in a part may be stray ones.
pub(super) fn strays_max(count: usize) -> usize {
    (STRAY_VALUES_MAX * count + PART_ROWS / 2) / PART_ROWS
}

/// Returns the number of overdue changes from which a run of `value` counts.
pub(super) fn overdue_limit(value: Option<u64>) -> u64 {
    if value.is_none() { VANISHED_VALUES } else { COLLAPSED_CHANGES }
}

/// Returns a hash of the schema. A stop holds only while the schema stays the same.
pub(super) fn schema_hash(schema: &Schema) -> u64 {
    salt(&format!("{:?}", schema.spec()))
}

/// How well sound data would explain that an input's changes are overdue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Explanation {
    None,
    /// The rows may be grouped by the input, or by another one that determines it.
    Possible,
    /// The input is the sort key, or comes in rare bursts.
    Likely,
}

/// What is known of rows in which an input's changes are overdue.
pub(super) struct Anomaly {
    pub(super) is_missing: bool,
    /// Whether the input had fewer than [`DISTINCT_MIN`] values.
    pub(super) is_narrow: bool,
    pub(super) is_wide: bool,
    pub(super) explanation: Explanation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// Most sorted data has such rows.
    Note,
    Warning,
    /// The run stops.
    Error,
}

impl Anomaly {
    pub(super) fn severity(&self) -> Severity {
        match self.explanation {
            Explanation::None if self.is_missing || !self.is_narrow => Severity::Error,
            // With a hash of the country as the partition key, some partitions have one country.
            Explanation::None => Severity::Warning,
            Explanation::Possible if self.is_missing || self.is_wide => Severity::Warning,
            Explanation::Possible | Explanation::Likely => Severity::Note,
        }
    }
}
