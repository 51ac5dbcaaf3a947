//! Notices when an input of a stream vanishes or collapses to one value.
//!
//! The first records show how often each input changes from one record to the next. A later run of
//! equal values is an error once thousands of changes are overdue. An input that is rare, sorted or
//! tied to the time of day changes seldom, so it can have long runs. A run that the order of the
//! records may explain is only reported.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use downpour_core::hash::mix64;
use serde::{Deserialize, Serialize};

use super::files::Change;
use super::inputs::{Cardinality, Input, PER_MILLE, Place, VANISHED_VALUES};
use super::rules::{
    Anomaly, CHANCE_CHANGES, DENSE_RATE, DISTINCT_MIN, Explanation, PART_ROWS, STRAY_VALUES_MAX,
    Series, Severity, Variation, overdue_limit, schema_hash, strays_max,
};
use crate::{Encoded, Error, Result, Schema};

/// The number of first records from which the patterns are learned.
const LEARNED_ROWS: usize = 2048;
/// An input that has been sound for this many records is reported again.
const RECOVERED_ROWS: u64 = 1_000_000;
/// The consecutive long runs that show a sort key. A single one may be a busy user's.
const SORTED_RUNS_MIN: u8 = 2;
/// The values of a sparse input that show the mean gap between them.
const GAP_VALUES_MIN: u64 = 16;
/// Sound records do not lack an input for this many [long pauses](Pauses::long) by chance.
const CHANCE_PAUSES: u64 = 4;
/// The parts with a value that show how long the [`Pauses`] of an input are.
const LEARNED_PARTS: u8 = 64;
/// An input with [`Pauses`] has not vanished before it is missing for this many long ones.
const VANISHED_PAUSES: u64 = 128;
/// In a [`Lull`], an input changes at most once in this many records.
const LULL_ROWS_PER_CHANGE: usize = 16;
/// The stops that a job keeps. Each worker stops at a block of its own.
const STOPS_MAX: usize = 64;

/// What a job knows of how its inputs vary.
// Every index refers to `Series::all`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputPatterns {
    /// The pattern of each series, or `None` while it has had too few values.
    #[serde(default)]
    series: Vec<Option<Pattern>>,
    /// By series, the value of a [group](Run::is_group) that has not ended. A worker that starts
    /// within it has not seen it begin.
    #[serde(default)]
    groups: BTreeMap<usize, Option<u64>>,
    /// By series, the latest value that could form a group. The next worker may start with another.
    #[serde(default)]
    group_keys: BTreeMap<usize, Option<u64>>,
    /// The runs that have stopped workers, oldest first. Each restart would otherwise train more.
    #[serde(default)]
    stops: Vec<Stop>,
    /// The same for files, with a hash of them and of the schema.
    #[serde(default)]
    pub(super) stop_in_files: Option<(u64, Change)>,
}

/// How a series varies in its first values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredPattern", into = "StoredPattern")]
struct Pattern {
    /// The changes per thousand values.
    rate: u64,
    /// A series that does not [alternate](Variation::alternates) seldom stops a worker.
    alternates: bool,
    /// Whether it was never missing.
    is_complete: bool,
    /// See [`Variation::is_wide`].
    is_wide: bool,
    /// Whether it has fewer than [`DISTINCT_MIN`] values.
    is_narrow: bool,
    /// Set if it is too rare, or comes in too few bursts, for its rate to mean much.
    pauses: Option<Pauses>,
}

/// A [`Pattern`] without the names of its fields, so that thousands fit into a job's labels.
#[derive(Serialize, Deserialize)]
struct StoredPattern(u64, [u8; 4], Option<Pauses>);

/// How long a mostly missing input has stayed away between its first values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Pauses {
    /// The parts with a value so far, up to [`LEARNED_PARTS`].
    parts: u8,
    /// The most consecutive records without a value.
    longest: u64,
    /// The second longest pause, because the longest may have been an outage.
    long: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stop {
    block: u64,
    /// The [hash](InputMonitor::hash) of the block, which changes with a repair or a skip.
    hash: u64,
    series: usize,
    run: Run,
}

/// The latest records in which an input has had one value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    value: Option<u64>,
    rows: u64,
    /// The rows among them that the series [skips](Series::skips_missing).
    skipped: u64,
    /// Whether this worker has seen the value before the run.
    follows_another: bool,
    /// Whether the run began with a new value of a column by which the records seem to be sorted.
    is_group: bool,
    /// For a wide input, the number of long runs directly before this one, as in sorted data.
    long_runs_before: u8,
}

/// The latest parts in which an input that usually changes often has hardly changed. A group with
/// many stray values has many runs, but one lull.
#[derive(Clone, Copy, Default)]
struct Lull {
    rows: u64,
    /// Whether the lull began with a group, which then explains all of its runs.
    is_group: bool,
}

/// Watches the records that one worker reads. It does no I/O.
pub struct InputMonitor<'a> {
    schema: &'a Schema,
    inputs: Vec<Input<'a>>,
    series: Vec<Series>,
    /// The cardinality of each input in the job's files. Empty if it has trained none.
    in_files: &'a [Cardinality],
    patterns: InputPatterns,
    is_stored: bool,
    /// The number of records that have been checked.
    rows: u64,
    /// The first values of each series, while this worker learns it.
    first: Vec<Option<Vec<Option<u64>>>>,
    /// The [keys of the groups](InputPatterns::group_keys) when this worker started.
    earlier_keys: BTreeMap<usize, Option<u64>>,
    runs: Vec<Run>,
    lulls: Vec<Lull>,
    /// For each series, the first record of the latest group that began with one of its runs.
    group_starts: Vec<Option<u64>>,
    /// By input and by whether it was missing, the worst report and the last record with the cause.
    reported: BTreeMap<(usize, bool), (Severity, u64)>,
    warnings: Vec<String>,
}

impl From<Pattern> for StoredPattern {
    fn from(pattern: Pattern) -> Self {
        let Pattern { rate, alternates, is_complete, is_wide, is_narrow, pauses } = pattern;
        Self(rate, [alternates, is_complete, is_wide, is_narrow].map(u8::from), pauses)
    }
}

impl From<StoredPattern> for Pattern {
    fn from(StoredPattern(rate, flags, pauses): StoredPattern) -> Self {
        let [alternates, is_complete, is_wide, is_narrow] = flags.map(|flag| flag != 0);
        Self { rate, alternates, is_complete, is_wide, is_narrow, pauses }
    }
}

impl Pattern {
    fn new(place: Place, first: &[Option<u64>]) -> Self {
        let mut values = first.to_vec();
        values.dedup();
        let variation = Variation::new(place, &values, first.len());
        Self {
            rate: variation.rate,
            alternates: variation.alternates,
            is_complete: !values.contains(&None),
            is_wide: variation.is_wide,
            is_narrow: variation.distinct < DISTINCT_MIN,
            pauses: Pauses::new(first),
        }
    }

    /// Returns the rate of a series that alternates, and 0 for another one.
    fn alternation(self) -> u64 {
        if self.alternates { self.rate } else { 0 }
    }

    fn is_dense(self) -> bool {
        self.alternation() >= DENSE_RATE
    }

    fn can_stop(self) -> bool {
        self.alternation() > 0 || self.pauses.is_some()
    }

    /// Returns how many equal values sound data may have by chance.
    fn chance_values(self) -> u64 {
        match self.pauses {
            Some(pauses) => CHANCE_PAUSES * pauses.long,
            None => (CHANCE_CHANGES * PER_MILLE).checked_div(self.alternation()).unwrap_or(0),
        }
    }

    /// Returns true if an input that seldom changes, such as the hour, has long been missing.
    fn is_lost(self, run: Run) -> bool {
        run.value.is_none()
            && run.values() >= VANISHED_VALUES
            && self.is_complete
            && !self.is_dense()
    }
}

impl Pauses {
    /// Returns `None` unless the `first` values are mostly missing, and for a whole part at a time.
    fn new(first: &[Option<u64>]) -> Option<Self> {
        let gaps = first.split(Option::is_some).map(<[_]>::len);
        let longest = gaps.clone().max().filter(|&longest| longest >= PART_ROWS)?;
        // An input that has not come back may have vanished already.
        let has_come_back = gaps.rev().skip(1).any(|gap| gap >= PART_ROWS);
        let values_max = first.len() / if has_come_back { 2 } else { 4 };
        (first.iter().flatten().count() < values_max).then_some(Self {
            parts: 0,
            longest: longest as u64,
            long: longest as u64,
        })
    }

    /// Counts a part with a value, which follows a `pause` of that many records.
    fn add_part(&mut self, pause: u64) {
        self.parts += 1;
        self.long = self.long.max(pause.min(self.longest));
        self.longest = self.longest.max(pause);
    }

    /// Adds what another worker has learned.
    fn merge(&mut self, other: Self) {
        self.parts = self.parts.max(other.parts);
        self.longest = self.longest.max(other.longest);
        self.long = self.long.max(other.long);
    }

    fn is_learned(self) -> bool {
        self.parts >= LEARNED_PARTS
    }
}

impl Run {
    fn values(self) -> u64 {
        self.rows - self.skipped
    }

    fn extended(self, rows: usize, values: usize) -> Self {
        Self {
            rows: self.rows + rows as u64,
            skipped: self.skipped + (rows - values) as u64,
            ..self
        }
    }

    /// Returns the run at the end of the next `part`, if at most a few stray values interrupt it.
    fn despite_strays(self, series: Series, block: &Encoded, part: &[usize]) -> Option<Self> {
        let mut count = 0;
        let mut strays = 0;
        for (_, value) in series.values(block, part.iter().copied()) {
            count += 1;
            strays += usize::from(value != self.value);
            if strays > STRAY_VALUES_MAX {
                return None;
            }
        }
        (strays <= strays_max(count)).then(|| self.extended(part.len(), count))
    }

    /// Returns about how many rows have that many `values`.
    fn rows_with(self, values: u64) -> u64 {
        if self.values() >= GAP_VALUES_MIN { values * self.rows / self.values() } else { values }
    }

    /// Returns true if the latest `rows` began with this run, or up to a part or a `gap` apart.
    fn began_with(self, rows: u64, gap: u64) -> bool {
        let part = PART_ROWS as u64;
        let gap = gap.max(part);
        (self.rows.saturating_sub(gap).max(part)..self.rows + gap).contains(&rows)
    }

    /// Returns the run at the end of the next `part`. Most such runs are one row long.
    fn after(self, series: Series, is_wide: bool, block: &Encoded, part: &[usize]) -> Self {
        let mut values = series.values(block, part.iter().rev().copied()).peekable();
        let value = values.peek().map_or(self.value, |&(_, value)| value);
        let mut rows = 0;
        let mut equal = 0;
        while let Some((later_rows, _)) = values.next_if(|&(_, other)| other == value) {
            rows = later_rows + 1;
            equal += 1;
        }
        if value == self.value && values.peek().is_none() {
            return self.extended(part.len(), equal);
        }
        let follows_another = self.values() > 0 || values.peek().is_some();
        let is_group = is_wide
            && self.values() >= PART_ROWS as u64
            && self.value.and(value).is_some()
            && values.all(|(_, other)| other == self.value);
        let long_runs_before = if is_group { self.long_runs_before.saturating_add(1) } else { 0 };
        Self { value, rows: 0, skipped: 0, follows_another, is_group, long_runs_before }
            .extended(rows, equal)
    }
}

impl Lull {
    /// Returns the lull at the end of the next `part`, which follows the value `last`.
    fn after(self, mut last: Option<u64>, series: Series, block: &Encoded, part: &[usize]) -> Self {
        let mut count = 0;
        let mut changes = 0;
        for (_, value) in series.values(block, part.iter().copied()) {
            count += 1;
            changes += usize::from(value != last);
            last = value;
            if changes * LULL_ROWS_PER_CHANGE > part.len() {
                break;
            }
        }
        if changes * LULL_ROWS_PER_CHANGE > count {
            Self::default()
        } else {
            Self { rows: self.rows + part.len() as u64, ..self }
        }
    }
}

impl fmt::Display for Run {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.value {
            None => "been missing",
            Some(_) if self.skipped > 0 => "had the same value or none",
            Some(_) => "had the same value",
        };
        let rows = self.rows;
        write!(formatter, "has {state} in the last {rows} records, unlike in earlier data")
    }
}

impl InputPatterns {
    /// Replaces the job's patterns with a worker's [news](InputMonitor::news), but keeps the stops
    /// of other workers, and the series that they know better.
    pub fn update(&mut self, news: &Self) {
        let mut stored = std::mem::replace(self, news.clone());
        for (index, (kept, &known)) in self.series.iter_mut().zip(&stored.series).enumerate() {
            let Some(known) = known else { continue };
            let new = *kept;
            // A worker that has learned from changed records has a much lower rate.
            if new.is_none_or(|new| new.rate < known.rate.div_ceil(2)) {
                *kept = Some(known);
                self.groups.extend(stored.groups.get_key_value(&index));
                if new.is_some() {
                    // The worker may be in a group instead, which must look new to the next one.
                    self.group_keys.extend(&stored.group_keys);
                }
            }
            if let Some(Pattern { pauses: Some(pauses), .. }) = kept {
                for other in known.pauses.into_iter().chain(new.and_then(|new| new.pauses)) {
                    pauses.merge(other);
                }
            }
        }
        if let Some(stop) = news.stops.last().filter(|stop| !stored.stops.contains(stop)) {
            stored.stops.push(*stop);
        }
        self.stops = stored.stops.split_off(stored.stops.len().saturating_sub(STOPS_MAX));
        self.stop_in_files = stored.stop_in_files;
    }

    /// Returns true for a number with few values, whose producer may leave out the zeros.
    fn may_be_flag(&self, series: Series) -> bool {
        let present = self.series.len() / 2 + series.input;
        matches!(series.place, Place::Number { .. })
            && self.series[present].is_none_or(|pattern| pattern.is_narrow)
    }

    /// Returns `None` if `run` is too short to mean anything.
    fn anomaly(&self, index: usize, series: Series, run: Run) -> Option<Anomaly> {
        let pattern = self.series[index]?;
        let pauses = pattern.pauses.filter(|_| run.value.is_none());
        let is_pause = pauses.is_some_and(|pauses| run.rows < VANISHED_PAUSES * pauses.long);
        // The first records had too few values of a very rare input to give a rate.
        let has_ended =
            !is_pause && pattern.alternation() == 0 && pauses.is_some_and(Pauses::is_learned);
        let is_overdue =
            has_ended || run.values() * pattern.rate >= overdue_limit(run.value) * PER_MILLE;
        if !is_overdue && !pattern.is_lost(run) {
            return None;
        }
        let is_ordered = !pattern.alternates && (!has_ended || self.may_be_flag(series));
        let explanation = if is_pause || run.long_runs_before >= SORTED_RUNS_MIN {
            Explanation::Likely
        } else if !is_overdue || run.is_group || is_ordered {
            Explanation::Possible
        } else {
            Explanation::None
        };
        Some(Anomaly {
            is_missing: run.value.is_none(),
            is_narrow: pattern.is_narrow,
            is_wide: pattern.is_wide,
            explanation,
        })
    }
}

impl<'a> InputMonitor<'a> {
    /// Starts with the job's `patterns`, and learns what they lack.
    #[must_use]
    pub fn new(schema: &'a Schema, mut patterns: InputPatterns) -> Self {
        let series = Series::all(schema);
        let count = series.len();
        patterns.series.resize(count, None);
        let group = |&value| Run { value, is_group: true, ..Run::default() };
        let runs = (0..count).map(|index| patterns.groups.get(&index).map(group));
        let runs = runs.map(Option::unwrap_or_default).collect();
        Self {
            schema,
            inputs: Input::all(schema),
            series,
            in_files: &[],
            first: patterns.series.iter().map(|known| known.is_none().then(Vec::new)).collect(),
            earlier_keys: patterns.group_keys.clone(),
            patterns,
            is_stored: true,
            rows: 0,
            runs,
            lulls: vec![Lull::default(); count],
            group_starts: vec![None; count],
            reported: BTreeMap::new(),
            warnings: Vec::new(),
        }
    }

    /// Also reports the inputs that varied `in_files`, but have one value from the first record on.
    #[must_use]
    pub fn after_files(self, in_files: &'a [Cardinality]) -> Self {
        Self { in_files, ..self }
    }

    /// Returns the patterns if they have changed since the last call. The job should store them.
    pub fn news(&mut self) -> Option<&InputPatterns> {
        (!std::mem::replace(&mut self.is_stored, true)).then_some(&self.patterns)
    }

    /// Takes the stops from the job's current patterns.
    pub fn recall_stops(&mut self, stored: InputPatterns) {
        self.patterns.stops = stored.stops;
    }

    /// Returns the new warnings about changes that the order of the records may explain.
    pub fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    /// Checks the `rows` of a block in the order of their arrival. `id` identifies the block among
    /// all workers, and `stream` names its source.
    ///
    /// # Errors
    /// Fails if an input has vanished or collapsed.
    pub fn check(&mut self, stream: &str, id: u64, block: &Encoded, rows: &[usize]) -> Result<()> {
        for stop in self.patterns.stops.iter().filter(|stop| stop.block == id) {
            let series = self.series.get(stop.series);
            if series.is_some_and(|&series| self.hash(series, block, rows) == stop.hash) {
                return Err(self.error(stream, stop));
            }
        }
        for part in rows.chunks(PART_ROWS) {
            self.learn(block, part);
            self.extend_runs(block, part);
            self.find_groups();
            for index in 0..self.series.len() {
                let series = self.series[index];
                let run = self.runs[index];
                let anomaly =
                    self.patterns.anomaly(index, series, run).filter(|_| series.is_checked);
                match anomaly.as_ref().map(Anomaly::severity) {
                    None => {}
                    Some(Severity::Error) => {
                        let hash = self.hash(series, block, rows);
                        let stop = Stop { block: id, hash, series: index, run };
                        self.patterns.stops.push(stop);
                        self.is_stored = false;
                        return Err(self.error(stream, &stop));
                    }
                    Some(severity) => self.report(stream, series.input, run, severity),
                }
            }
        }
        self.compare_with_files(stream);
        self.record_groups();
        Ok(())
    }

    /// Reports the inputs that have never varied in the stream. They do not stop a worker, because
    /// a date also has many values in the files and one in the stream.
    fn compare_with_files(&mut self, stream: &str) {
        for index in 0..self.series.len() {
            let Series { input, is_checked, skips_missing, .. } = self.series[index];
            let run = self.runs[index];
            let cardinality = self.in_files.get(input).copied().unwrap_or(Cardinality::One);
            if cardinality == Cardinality::One || !is_checked || !skips_missing {
                continue;
            }
            let has_varied = run.follows_another
                || self.patterns.series[index].is_some_and(|pattern| pattern.rate > 0);
            if !has_varied && run.values() >= LEARNED_ROWS as u64 {
                let anomaly = Anomaly {
                    is_missing: false,
                    is_narrow: cardinality == Cardinality::Low,
                    is_wide: cardinality == Cardinality::High,
                    explanation: Explanation::Possible,
                };
                self.report(stream, input, run, anomaly.severity());
            }
        }
    }

    /// Returns a hash of the schema and of the values of a series.
    fn hash(&self, series: Series, block: &Encoded, rows: &[usize]) -> u64 {
        let values = series.values(block, rows.iter().copied());
        values.fold(schema_hash(self.schema), |hash, (_, value)| {
            mix64(hash ^ value.unwrap_or(u64::MAX))
        })
    }

    fn error(&self, stream: &str, stop: &Stop) -> Error {
        let how = format!("{}; `psctl stream skip` can leave them out", stop.run);
        self.inputs[self.series[stop.series].input].changed(stream, &how)
    }

    fn report(&mut self, stream: &str, input: usize, run: Run, severity: Severity) {
        let subject = (input, run.value.is_none());
        let recent =
            self.reported.get(&subject).filter(|(_, row)| self.rows - row < RECOVERED_ROWS);
        let worst = recent.map(|&(worst, _)| worst);
        self.reported.insert(subject, (worst.unwrap_or(severity).max(severity), self.rows));
        if worst >= Some(severity) {
            return;
        }
        if severity == Severity::Note {
            self.inputs[input].note(stream, run);
        } else {
            self.warnings.push(format!("{stream}: {}", self.inputs[input].possibly_changed(run)));
        }
    }

    fn record_groups(&mut self) {
        let runs = self.runs.iter().enumerate();
        let can_stop = |index: usize| self.patterns.series[index].is_some_and(Pattern::can_stop);
        let open = runs.filter(|&(index, run)| run.is_group && can_stop(index));
        let groups = open.map(|(index, run)| (index, run.value)).collect();
        self.is_stored &= groups == self.patterns.groups;
        self.patterns.groups = groups;
    }

    fn extend_runs(&mut self, block: &Encoded, part: &[usize]) {
        self.rows += part.len() as u64;
        for (index, (&series, run)) in self.series.iter().zip(&mut self.runs).enumerate() {
            let pattern = &mut self.patterns.series[index];
            let is_wide = pattern.is_some_and(|pattern| pattern.is_wide);
            if let Some(Pattern { pauses: Some(pauses), .. }) = pattern
                && !pauses.is_learned()
                && series.values(block, part.iter().copied()).any(|(_, value)| value.is_some())
            {
                pauses.add_part(if run.value.is_none() { run.rows } else { 0 });
                self.is_stored = false;
            }
            let lull = &mut self.lulls[index];
            let continued = if pattern.is_some_and(Pattern::is_dense) {
                *lull = lull.after(run.value, series, block, part);
                run.despite_strays(series, block, part)
            } else {
                *lull = Lull::default();
                None
            };
            *run = continued.unwrap_or_else(|| run.after(series, is_wide, block, part));
            run.is_group |= lull.is_group;
        }
    }

    /// Returns true if the records may be sorted or grouped by a series, and are in a large group.
    fn forms_group(&self, index: usize) -> bool {
        let run = self.runs[index];
        let Some(pattern) = self.patterns.series[index] else { return false };
        let is_sparse = match run.value {
            Some(_) => run.skipped > run.values(),
            None => self.series[index].skips_missing || !pattern.is_complete,
        };
        (run.long_runs_before > 0 || pattern.alternation() == 0)
            && !is_sparse
            && run.rows >= PART_ROWS as u64
    }

    /// One value of the column by which records are sorted can determine all others.
    fn find_groups(&mut self) {
        for index in 0..self.runs.len() {
            if !self.forms_group(index) {
                continue;
            }
            let group = self.runs[index];
            let stored_key = self.patterns.group_keys.insert(index, group.value);
            self.is_stored &= stored_key == Some(group.value);
            let is_new = self.earlier_keys.get(&index).is_some_and(|&key| key != group.value);
            if group.follows_another || is_new {
                self.explain_runs(group);
            }
        }
    }

    fn explain_runs(&mut self, group: Run) {
        let start = Some(self.rows - group.rows);
        let stopped = self.patterns.stops.last().and_then(|stop| self.series.get(stop.series));
        for (index, (series, run)) in self.series.iter().zip(&mut self.runs).enumerate() {
            let vanish_together = group.value.is_none() && run.value.is_none();
            // After a stop, the other workers start anywhere in the changed records.
            let began_earlier =
                !group.follows_another && stopped.is_some_and(|other| other.input == series.input);
            if vanish_together || began_earlier {
                continue;
            }
            let lull = &mut self.lulls[index];
            lull.is_group |= group.began_with(lull.rows, 0);
            // A group may have a few exceptions, each of which starts another run.
            let known = &mut self.group_starts[index];
            let chance = self.patterns.series[index].map_or(0, Pattern::chance_values);
            let gap = run.rows_with(chance.max(GAP_VALUES_MIN));
            if *known == start || group.began_with(run.rows, gap) {
                run.is_group = true;
                if run.values() >= chance {
                    *known = start;
                }
            }
        }
    }

    fn learn(&mut self, block: &Encoded, rows: &[usize]) {
        for (index, (series, learning)) in self.series.iter().zip(&mut self.first).enumerate() {
            let Some(first) = learning else { continue };
            let known = first.len();
            let values = series.values(block, rows.iter().copied()).map(|(_, value)| value);
            first.extend(
                values.skip_while(|value| known == 0 && value.is_none()).take(LEARNED_ROWS - known),
            );
            let is_final = first.len() == LEARNED_ROWS;
            // A worker may end before it has seen that many values of a sparse input.
            let is_estimate = series.skips_missing && known < PART_ROWS && first.len() >= PART_ROWS;
            if is_final && series.skips_missing && self.rows > 2 * LEARNED_ROWS as u64 {
                // A sparse input takes so long to learn that it may have collapsed meanwhile.
                let last_change = first.windows(2).rposition(|pair| pair[0] != pair[1]);
                first.truncate(last_change.map_or(LEARNED_ROWS, |at| PART_ROWS.max(at + 2)));
            }
            if is_final || is_estimate {
                self.patterns.series[index] = Some(Pattern::new(series.place, first));
                self.is_stored = false;
            }
            if is_final {
                *learning = None;
            }
        }
    }
}
