//! Notices when an input of a stream vanishes or collapses to one value.
//!
//! The first records show how often each input changes from one record to the next. A later run of
//! equal values is an error once thousands of changes are overdue. An input that is rare, sorted or
//! tied to the time of day changes seldom, so it can have long runs. A run that the order of the
//! records may explain is only reported.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::files::Change;
use super::inputs::{Input, PER_MILLE, Place, VANISHED_VALUES};
use super::rules::{
    Anomaly, DENSE_RATE, DISTINCT_MIN, Explanation, PART_ROWS, STRAY_VALUES_MAX, Series, Severity,
    Variation, overdue_limit,
};
use crate::{Encoded, Result, Schema};

/// The number of first records from which the patterns are learned.
const LEARNED_ROWS: usize = 2048;
/// An input that has been sound for this many records is reported again.
const RECOVERED_ROWS: u64 = 1_000_000;
/// The consecutive long runs that show a sort key. A single one may be a busy user's.
const SORTED_RUNS_MIN: u8 = 2;

/// What a job knows of how its inputs vary.
// Every index refers to `Series::all`.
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
    /// The inputs that have fewer than [`DISTINCT_MIN`] values.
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
    #[serde(alias = "input")]
    series: usize,
    /// The series' run before that block.
    run: Run,
}

/// The latest records in which an input has had one value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    value: Option<u64>,
    rows: u64,
    /// The rows among them that the series [skips](Series::skips_missing).
    #[serde(default)]
    skipped: u64,
    /// Whether the run began with a new value of a column by which the records seem to be sorted.
    is_group: bool,
    /// For a wide input, the number of long runs directly before this one, as in sorted data.
    #[serde(default)]
    long_runs_before: u8,
}

/// Watches the records that one worker reads. It does no I/O.
pub struct InputMonitor<'a> {
    inputs: Vec<Input<'a>>,
    series: Vec<Series>,
    patterns: InputPatterns,
    is_stored: bool,
    /// The number of records that have been checked.
    rows: u64,
    /// The first values of each series, until it has a rate.
    first: Vec<Vec<Option<u64>>>,
    runs: Vec<Run>,
    /// For each series, the first record of the latest group that began with one of its runs.
    group_starts: Vec<Option<u64>>,
    /// By input and by whether it was missing, the worst report and the last record with the cause.
    reported: BTreeMap<(usize, bool), (Severity, u64)>,
    warnings: Vec<String>,
}

impl Run {
    fn values(self) -> u64 {
        self.rows - self.skipped
    }

    /// Returns the run at the end of the next `part`. Most such runs are one row long.
    fn after(self, series: Series, is_wide: bool, block: &Encoded, part: &[usize]) -> Self {
        let mut values = series.values(block, part.iter().rev().copied()).peekable();
        let value = values.peek().map_or(self.value, |&(_, value)| value);
        let mut rows = 0;
        let mut equal = 0;
        while let Some((later_rows, _)) = values.next_if(|&(_, other)| other == value) {
            rows = later_rows as u64 + 1;
            equal += 1;
        }
        if value == self.value && values.peek().is_none() {
            let added = part.len() as u64;
            return Self { rows: self.rows + added, skipped: self.skipped + added - equal, ..self };
        }
        let is_group = is_wide
            && self.values() >= PART_ROWS as u64
            && self.value.and(value).is_some()
            && values.all(|(_, other)| other == self.value);
        let long_runs_before = if is_group { self.long_runs_before.saturating_add(1) } else { 0 };
        Self { value, rows, skipped: rows - equal, is_group, long_runs_before }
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

    /// Returns the rate of a series that alternates, and 0 for another one.
    fn alternation(&self, index: usize) -> Option<u64> {
        self.rates[index].map(|rate| if self.ordered.contains(&index) { 0 } else { rate.into() })
    }

    /// Returns `None` if `run` is too short to mean anything.
    fn anomaly(&self, index: usize, run: Run) -> Option<Anomaly> {
        let rate = u64::from(self.rates[index]?);
        let is_overdue = run.values() * rate >= overdue_limit(run.value) * PER_MILLE;
        if !is_overdue && !self.has_lost(index, run) {
            return None;
        }
        let explanation = if run.long_runs_before >= SORTED_RUNS_MIN {
            Explanation::Likely
        } else if !is_overdue || run.is_group || self.ordered.contains(&index) {
            Explanation::Possible
        } else {
            Explanation::None
        };
        Some(Anomaly {
            is_missing: run.value.is_none(),
            is_narrow: self.narrow.contains(&index),
            is_wide: self.wide.contains(&index),
            explanation,
        })
    }

    /// Returns true if an input that seldom changes, such as the hour, has long been missing.
    fn has_lost(&self, index: usize, run: Run) -> bool {
        run.value.is_none()
            && run.values() >= VANISHED_VALUES
            && self.complete.contains(&index)
            && self.alternation(index) < Some(DENSE_RATE)
    }
}

impl<'a> InputMonitor<'a> {
    /// Starts with the job's `patterns`, and learns what they lack.
    #[must_use]
    pub fn new(schema: &'a Schema, mut patterns: InputPatterns) -> Self {
        let series = Series::all(schema);
        let count = series.len();
        patterns.rates.resize(count, None);
        let group = |&value| Run { value, is_group: true, ..Run::default() };
        let runs = (0..count).map(|index| patterns.groups.get(&index).map(group));
        let runs = runs.map(Option::unwrap_or_default).collect();
        Self {
            inputs: Input::all(schema),
            series,
            patterns,
            is_stored: true,
            rows: 0,
            first: vec![Vec::new(); count],
            runs,
            group_starts: vec![None; count],
            reported: BTreeMap::new(),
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
            && let Some(run) = self.runs.get_mut(stop.series)
        {
            *run = stop.run;
        }
        let before = self.runs.clone();
        for part in rows.chunks(PART_ROWS) {
            self.learn(block, part);
            self.extend_runs(block, part);
            self.find_groups();
            for (index, &earlier) in before.iter().enumerate() {
                let Series { input, is_checked, .. } = self.series[index];
                let run = self.runs[index];
                let anomaly = self.patterns.anomaly(index, run).filter(|_| is_checked);
                match anomaly.as_ref().map(Anomaly::severity) {
                    None => {}
                    Some(Severity::Error) => {
                        self.patterns.stop = Some(Stop { block: id, series: index, run: earlier });
                        self.is_stored = false;
                        let how = format!("{run}; `psctl stream skip` can leave them out");
                        return Err(self.inputs[input].changed(stream, &how));
                    }
                    Some(severity) => self.report(stream, input, run, severity),
                }
            }
        }
        self.record_groups();
        Ok(())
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
        let open =
            runs.filter(|(index, run)| run.is_group && self.patterns.alternation(*index) > Some(0));
        let groups = open.map(|(index, run)| (index, run.value)).collect();
        self.is_stored &= groups == self.patterns.groups;
        self.patterns.groups = groups;
    }

    fn extend_runs(&mut self, block: &Encoded, part: &[usize]) {
        self.rows += part.len() as u64;
        let strays = (STRAY_VALUES_MAX * part.len() + PART_ROWS / 2) / PART_ROWS;
        for (index, (&series, run)) in self.series.iter().zip(&mut self.runs).enumerate() {
            let mut present = part.iter().filter_map(|&row| series.place.value(block, row));
            let is_missing = run.value.is_none() && !series.skips_missing;
            let is_dense = self.patterns.alternation(index) >= Some(DENSE_RATE);
            if is_missing && is_dense && present.nth(strays).is_none() {
                run.rows += part.len() as u64;
            } else {
                *run = run.after(series, self.patterns.wide.contains(&index), block, part);
            }
        }
    }

    /// One value of the column by which records are sorted can determine all others.
    fn find_groups(&mut self) {
        let steady = self.runs.iter().enumerate().filter(|(index, run)| {
            (run.long_runs_before > 0 || self.patterns.alternation(*index) == Some(0))
                && !self.series[*index].skips_missing
                && run.value.is_some()
                && (PART_ROWS as u64..self.rows).contains(&run.rows)
        });
        let groups = Vec::from_iter(steady.map(|(_, run)| run.rows));
        for (run, known) in self.runs.iter_mut().zip(&mut self.group_starts) {
            for &rows in &groups {
                let start = Some(self.rows - rows);
                // Stray or skipped values may have hidden the first records of the run.
                let hidden = if run.value.is_none() || run.skipped > 0 {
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
        for (index, (series, first)) in self.series.iter().zip(&mut self.first).enumerate() {
            if self.patterns.rates[index].is_some() {
                continue;
            }
            let known = first.len();
            let values = series.values(block, rows.iter().copied()).map(|(_, value)| value);
            first.extend(
                values.skip_while(|value| known == 0 && value.is_none()).take(LEARNED_ROWS - known),
            );
            if first.len() == LEARNED_ROWS {
                self.patterns.learn(index, series.place, std::mem::take(first));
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
        let schema = schema();
        records.step_by(500).find_map(|start| {
            let mut block = Encoded::empty(&schema);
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
        let streams: [fn(u64) -> Record; 8] = [
            // One of a few values is left, with or without missing ones.
            |at| [None, Some(mix64(at.min(5000)) % 5)],
            |at| [None, (at % 3 > 0).then(|| mix64(at.min(5000)) % 5)],
            // One busy user does not make a sort key.
            |at| [None, Some(if at < 5000 { mix64(at.min(4000)) } else { 0 })],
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
    fn missing_values_do_not_hide_a_collapse() {
        let schema = schema();
        for percent in [1, 50, 90] {
            let brand = |at: u64| (mix64(!at) % 100 >= percent).then(|| mix64(at.min(30_000)) % 50);
            let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
            let stop = feed(&mut monitor, 0..200_000, |at| [None, brand(at)]).unwrap();
            assert!(stop.1.contains("\"brand\" has had the same value or none"), "{stop:?}");
            let mut restarted = InputMonitor::new(&schema, monitor.patterns);
            assert_eq!(feed(&mut restarted, stop.0..200_000, |at| [None, brand(at)]), Some(stop));

            let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
            assert_eq!(feed(&mut monitor, 0..200_000, |at| [Some(at / 30_000), brand(at)]), None);
            assert!(monitor.take_warnings().is_empty());
        }
    }

    #[test]
    fn an_earlier_report_hides_no_worse_or_much_later_change() {
        let schema = schema();
        let mut monitor = InputMonitor::new(&schema, InputPatterns::default());
        // Each phase has its length, its group, the number of brands and the expected warnings.
        let phases = [
            (5000, 0, 5, 0),
            (20_000, 1, 1, 0),
            (5000, 2, 5, 0),
            (20_000, 2, 1, 1),
            (5000, 2, 5, 0),
            (20_000, 2, 1, 0),
            (RECOVERED_ROWS, 2, 5, 0),
            (20_000, 2, 1, 1),
        ];
        for (rows, group, brands, warnings) in phases {
            let record = |at| [Some(group), Some(mix64(at) % brands)];
            assert_eq!(feed(&mut monitor, 0..rows, record), None);
            assert_eq!(monitor.take_warnings().len(), warnings, "after {} rows", monitor.rows);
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
