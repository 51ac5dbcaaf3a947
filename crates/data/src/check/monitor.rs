//! Notices when an input of a stream vanishes or collapses to one value.
//!
//! The first records show how often each input changes from one record to the next. A later run of
//! equal values is an error once thousands of changes are overdue. An input that is rare, sorted or
//! tied to the time of day changes seldom, so it can have long runs. A run that the order of the
//! records may explain is only reported.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::files::Change;
use super::inputs::{ID_KEYS_MIN, Input, PER_MILLE, Place, VANISHED_VALUES};
use crate::{Encoded, Result, Schema};

/// The number of first records from which the patterns are learned.
const LEARNED_ROWS: usize = 2048;
/// The overdue changes that show a collapse. One busy user or item can fill a shorter run.
const COLLAPSED_CHANGES: u64 = 10_000;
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
/// An input that changes at this rate is missing in a part even if that has a few stray values, as
/// it does when one of many producers keeps a field's old name.
pub(super) const DENSE_RATE: u64 = 250;
pub(super) const STRAY_VALUES_MAX: usize = 2;

/// What a job knows of how its inputs vary. Its lists follow the order of the schema.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputPatterns {
    /// The changes per thousand records. `None` while an input has had too few records since its
    /// first value.
    rates: Vec<Option<u16>>,
    /// The inputs that do not [alternate](Variation::alternates), and so never stop a worker.
    #[serde(default)]
    ordered: BTreeSet<usize>,
    /// The inputs that were never missing.
    #[serde(default)]
    complete: BTreeSet<usize>,
    /// The [wide](Variation::is_wide) inputs.
    #[serde(default)]
    wide: BTreeSet<usize>,
    /// The inputs that have too few values to collapse.
    narrow: BTreeSet<usize>,
    /// By input, the value of a [group](Run::is_group) that has not ended. A worker that starts
    /// within it has not seen it begin.
    #[serde(default)]
    groups: BTreeMap<usize, Option<u64>>,
    /// The run that has stopped a worker. Each restart would otherwise train another one.
    stop: Option<Stop>,
    /// The same for files, with a hash of them and of the schema.
    #[serde(default)]
    pub(super) stop_in_files: Option<(u64, Change)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stop {
    block: u64,
    input: usize,
    /// The input's run before that block.
    run: Run,
}

/// The latest records in which an input has had one value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    value: Option<u64>,
    rows: u64,
    /// Whether it began with a new value of a column by which the records seem to be sorted.
    is_group: bool,
    /// Whether this run of a wide input directly follows another long run, as in sorted data.
    #[serde(default)]
    is_sort_key: bool,
}

/// Watches the records that one worker reads. It does no I/O.
pub struct InputMonitor<'a> {
    schema: &'a Schema,
    inputs: Vec<Input<'a>>,
    patterns: InputPatterns,
    is_stored: bool,
    /// The number of records that have been checked.
    rows: u64,
    /// The first values of each input, until it has a rate.
    first: Vec<Vec<Option<u64>>>,
    runs: Vec<Run>,
    /// For each input, the first record of the latest group that began together with a run of it.
    group_starts: Vec<Option<u64>>,
    /// The inputs whose runs were reported, each with whether it was missing.
    reported: BTreeSet<(usize, bool)>,
    warnings: Vec<String>,
}

/// How an input varies in some consecutive records.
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

/// Returns the number of overdue changes from which a run of `value` counts.
pub(super) fn overdue_limit(value: Option<u64>) -> u64 {
    if value.is_none() { VANISHED_VALUES } else { COLLAPSED_CHANGES }
}

impl fmt::Display for Run {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.value.is_some() { "had the same value" } else { "been missing" };
        let rows = self.rows;
        write!(formatter, "has {state} in the last {rows} records, unlike earlier in the stream")
    }
}

impl InputPatterns {
    fn learn(&mut self, index: usize, place: Place, mut values: Vec<Option<u64>>) {
        values.dedup();
        let variation = Variation::new(place, &values, LEARNED_ROWS);
        self.rates[index] = Some(variation.rate as u16);
        self.ordered.extend((!variation.alternates).then_some(index));
        self.complete.extend((!values.contains(&None)).then_some(index));
        self.wide.extend(variation.is_wide.then_some(index));
        self.narrow.extend((variation.distinct < DISTINCT_MIN).then_some(index));
    }

    /// Returns the rate of an input that alternates, and 0 for another one.
    fn alternation(&self, input: usize) -> Option<u64> {
        self.rates[input].map(|rate| if self.ordered.contains(&input) { 0 } else { rate.into() })
    }

    fn is_overdue(&self, input: usize, run: Run) -> bool {
        let rate = u64::from(self.rates[input].unwrap_or(0));
        run.rows * rate >= overdue_limit(run.value) * PER_MILLE
    }

    /// Returns true if sound records may have `run`, however long it is.
    fn explains(&self, input: usize, run: Run) -> bool {
        let has_few_values = run.value.is_some() && self.narrow.contains(&input);
        run.is_group || has_few_values || self.ordered.contains(&input)
    }

    /// Returns true if an input that seldom changes, such as the hour, has long been missing.
    fn has_lost(&self, input: usize, run: Run) -> bool {
        run.value.is_none()
            && run.rows >= VANISHED_VALUES
            && self.complete.contains(&input)
            && self.alternation(input) < Some(DENSE_RATE)
    }
}

impl<'a> InputMonitor<'a> {
    /// Starts with the job's `patterns`, and learns what they lack.
    #[must_use]
    pub fn new(schema: &'a Schema, mut patterns: InputPatterns) -> Self {
        let inputs = Input::all(schema);
        let count = inputs.len();
        patterns.rates.resize(count, None);
        let group = |&value| Run { value, is_group: true, ..Run::default() };
        let runs = (0..count).map(|input| patterns.groups.get(&input).map(group));
        let runs = runs.map(Option::unwrap_or_default).collect();
        Self {
            schema,
            inputs,
            patterns,
            is_stored: true,
            rows: 0,
            first: vec![Vec::new(); count],
            runs,
            group_starts: vec![None; count],
            reported: BTreeSet::new(),
            warnings: Vec::new(),
        }
    }

    /// Returns the patterns if they have changed since the last call. The job should store them.
    pub fn news(&mut self) -> Option<&InputPatterns> {
        (!std::mem::replace(&mut self.is_stored, true)).then_some(&self.patterns)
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
        if let Some(stop) = self.patterns.stop.filter(|stop| stop.block == id && !rows.is_empty())
            && let Some(run) = self.runs.get_mut(stop.input)
        {
            *run = stop.run;
        }
        let before = self.runs.clone();
        for part in rows.chunks(PART_ROWS) {
            self.learn(block, part);
            self.extend_runs(block, part);
            for (index, &earlier) in before.iter().enumerate() {
                let input = &self.inputs[index];
                let run = self.runs[index];
                let is_overdue = self.patterns.is_overdue(index, run);
                let is_long = is_overdue || self.patterns.has_lost(index, run);
                if !is_long || !input.is_checked(self.schema) {
                    continue;
                }
                if is_overdue && !self.patterns.explains(index, run) {
                    self.patterns.stop = Some(Stop { block: id, input: index, run: earlier });
                    self.is_stored = false;
                    let how = format!("{run}; `psctl stream skip` can leave them out");
                    return Err(input.changed(stream, &how));
                }
                self.report(stream, index, run);
            }
        }
        self.record_groups();
        Ok(())
    }

    fn report(&mut self, stream: &str, input: usize, run: Run) {
        if self.reported.insert((input, run.value.is_none())) {
            let message = format!("{stream}: {}", self.inputs[input].possibly_changed(run));
            if run.value.is_none() || (self.patterns.wide.contains(&input) && !run.is_sort_key) {
                self.warnings.push(message);
            } else {
                // Most sorted data has such runs.
                tracing::info!("{message}");
            }
        }
    }

    fn record_groups(&mut self) {
        let runs = self.runs.iter().enumerate();
        let open =
            runs.filter(|(input, run)| run.is_group && self.patterns.alternation(*input) > Some(0));
        let groups = open.map(|(input, run)| (input, run.value)).collect();
        self.is_stored &= groups == self.patterns.groups;
        self.patterns.groups = groups;
    }

    fn extend_runs(&mut self, block: &Encoded, part: &[usize]) {
        self.rows += part.len() as u64;
        // Only the run at the end of the part matters, and most such runs are one row long.
        let strays = (STRAY_VALUES_MAX * part.len() + PART_ROWS / 2) / PART_ROWS;
        for (index, (input, run)) in self.inputs.iter().zip(&mut self.runs).enumerate() {
            let mut present = part.iter().filter_map(|&row| input.place.value(block, row));
            let is_dense = self.patterns.alternation(index) >= Some(DENSE_RATE);
            if is_dense && run.value.is_none() && present.nth(strays).is_none() {
                run.rows += part.len() as u64;
                continue;
            }
            let value = input.place.value(block, part[part.len() - 1]);
            let equal = part
                .iter()
                .rev()
                .take_while(|&&row| input.place.value(block, row) == value)
                .count();
            if equal < part.len() || value != run.value {
                let mut between = part[..part.len() - equal].iter();
                let is_sort_key = run.rows >= PART_ROWS as u64
                    && self.patterns.wide.contains(&index)
                    && run.value.and(value).is_some()
                    && between.all(|&row| input.place.value(block, row) == run.value);
                *run = Run { value, rows: 0, is_group: is_sort_key, is_sort_key };
            }
            run.rows += equal as u64;
        }
        // One value of the column by which records are sorted can determine all others.
        let steady = self.runs.iter().enumerate().filter(|(input, run)| {
            (run.is_sort_key || self.patterns.alternation(*input) == Some(0))
                && run.value.is_some()
                && (PART_ROWS as u64..self.rows).contains(&run.rows)
        });
        let groups = Vec::from_iter(steady.map(|(_, run)| run.rows));
        for (run, known) in self.runs.iter_mut().zip(&mut self.group_starts) {
            for &rows in &groups {
                let start = Some(self.rows - rows);
                // A stray value may have hidden the first records of a run of missing ones.
                let hidden = if run.value.is_none() {
                    (PART_ROWS as u64).min(rows - PART_ROWS as u64)
                } else {
                    0
                };
                let lengths = rows - hidden..rows + PART_ROWS as u64;
                // A group may have a few exceptions, each of which starts another run.
                if *known == start || lengths.contains(&run.rows) {
                    run.is_group = true;
                    *known = start;
                }
            }
        }
    }

    fn learn(&mut self, block: &Encoded, rows: &[usize]) {
        for (index, (input, first)) in self.inputs.iter().zip(&mut self.first).enumerate() {
            if self.patterns.rates[index].is_some() {
                continue;
            }
            let known = first.len();
            let values = rows.iter().map(|&row| input.place.value(block, row));
            first.extend(
                values.skip_while(|value| known == 0 && value.is_none()).take(LEARNED_ROWS - known),
            );
            if first.len() == LEARNED_ROWS {
                self.patterns.learn(index, input.place, std::mem::take(first));
                self.is_stored = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use downpour_core::hash::mix64;

    use super::*;

    type Record = [Option<u64>; 2];

    fn schema() -> Schema {
        Schema::parse("dim = 2\n[[key]]\ncolumns = ['item', 'brand']").unwrap()
    }

    /// Checks blocks of 500 records, and returns the first record and the error of one that fails.
    fn feed(
        monitor: &mut InputMonitor,
        records: Range<u64>,
        record: impl Fn(u64) -> Record,
    ) -> Option<(u64, String)> {
        records.step_by(500).find_map(|start| {
            let mut block = Encoded::empty(monitor.schema);
            for number in start..start + 500 {
                for (keys, key) in block.features.iter_mut().zip(record(number)) {
                    keys.keys.extend(key);
                    keys.end_row();
                }
            }
            let checked = monitor.check("events", start, &block, &Vec::from_iter(0..500));
            Some((start, checked.err()?.to_string()))
        })
    }

    #[test]
    fn a_changed_feature_stops_every_start_at_one_block() {
        let schema = schema();
        for (value, end, words) in [(None, 7000, "been missing"), (Some(1), 15_000, "had the same")]
        {
            let record = |at| {
                [if at < 5000 { (at >= 2500).then(|| mix64(at) % 5_000_000) } else { value }, None]
            };
            let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
            let (start, message) = feed(&mut monitor, 0..50_000, record).unwrap();
            assert!(
                start == end && message.contains(&format!("\"item\" has {words}")),
                "{message}"
            );
            let restarted = || InputMonitor::new(&schema, monitor.patterns.clone());
            assert_eq!(feed(&mut restarted(), end..50_000, record), Some((start, message)));
            assert_eq!(feed(&mut restarted(), end..50_000, |at| record(2500 + at % 2500)), None);
        }
    }

    #[test]
    fn stray_values_do_not_hide_that_a_feature_has_vanished() {
        let schema = schema();
        for is_group in [false, true] {
            let record = |at| {
                let brand = (at < 5100 || at % 500 == 150).then(|| mix64(at) % 50);
                [Some((is_group && at >= 5100).into()), brand]
            };
            let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
            assert_eq!(feed(&mut monitor, 0..10_000, record).is_none(), is_group);
        }
    }

    #[test]
    fn a_change_that_the_order_may_explain_gives_one_warning() {
        let schema = schema();
        let streams: [fn(u64) -> Record; 5] = [
            // Sessions lose their user, or all get the same one.
            |at| [None, (at < 5000).then(|| mix64(at / 100))],
            |at| [None, Some(mix64(at.min(5000) / 4))],
            // The hour vanishes.
            |at| [None, (at < 5000).then_some(9)],
            // The change comes with a new date.
            |at| [Some(at / 5000), (at < 5000).then(|| mix64(at) % 50)],
            |at| [Some(at / 5000), Some(mix64(at.min(5000)) % 1000)],
        ];
        for record in streams {
            let mut patterns = InputPatterns::default();
            for records in [0..50_000, 50_000..100_000] {
                let mut monitor = InputMonitor::new(&schema, patterns);
                assert_eq!(feed(&mut monitor, records, record), None);
                let warnings = monitor.take_warnings();
                assert!(warnings.len() == 1 && warnings[0].contains("brand"), "{warnings:?}");
                patterns = monitor.patterns;
            }
        }
    }

    #[test]
    fn sorted_rare_and_hourly_features_do_not_stop_a_run() {
        let schema = schema();
        let streams: [fn(u64) -> Record; 7] = [
            // Sorted items begin with those that occur once.
            |at| {
                let item = if at < 3000 { at + 100 } else { at.ilog2().into() };
                [Some(item), Some(mix64(item) % 50)]
            },
            |at| [Some((at >= 5000).into()), (at < 5000 || at == 9000).then(|| mix64(at) % 50)],
            |at| [Some(at / 5000), (at < 5000).then(|| mix64(at) % 50)],
            // The most popular item comes last, and has one brand.
            |at| [Some(at.min(5000) / 2), Some(mix64(at.min(5000) / 2) % 50)],
            |at| [(at < 5000).then_some(at / 3), Some(mix64(at) % 50)],
            |at| [mix64(at).is_multiple_of(100).then_some(at), None],
            |at| [Some((at + mix64(at) % 3000 + 28_000) / 30_000), None],
        ];
        for record in streams {
            let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
            assert_eq!(feed(&mut monitor, 0..101_000, record), None);
            let mut restarted = InputMonitor::new(&schema, monitor.patterns);
            assert_eq!(feed(&mut restarted, 101_000..130_000, record), None);
        }
    }
}
