//! Decides whether the stretches of an input prove a change. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::part::{Group, Part, RARE_PARTS, Runs, STRAY_CHANGES_MAX};
use super::timeline::{JudgedRun, Timeline};
use crate::Split;
use crate::check::inputs::{PER_MILLE, Place};
use crate::check::rules::{
    Anomaly, CHANCE_CHANGES, DENSE_RATE, DISTINCT_MIN, Explanation, PART_ROWS, SESSION_CHANGES_MIN,
    Series, Severity, Variation, overdue_limit, strays_max,
};

/// The rows of varying parts that show how a column varies. Half of them suffice for a judgment.
const LEARNED_ROWS: u64 = 4096;
/// On average, a burst of an input has fewer parts than this.
const BURST_PARTS_MAX: u64 = 8;
/// A stretch at the end of a split probably goes on in the next, and so counts from this many.
const END_CHANGES: u64 = 2000;
/// The stretches that are kept for each input. That many of the shortest ones prove a collapse.
const STRETCHES_MAX: usize = 256;

/// Consecutive rows in which an input has one value.
#[derive(Clone)]
pub(super) struct Stretch {
    pub(super) value: Option<u64>,
    pub(super) rows: u64,
    /// The place of the first row.
    position: u64,
    split: Arc<Split>,
    groups: BTreeSet<Group>,
}

/// Where a stretch lies in its split.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    Within,
    End,
    Whole,
}

/// An input that has vanished or collapsed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(super) input: usize,
    is_missing: bool,
    split: String,
}

/// What has become known since the last judgment.
#[derive(Default)]
pub(super) struct Judgment {
    /// Whether there is a change, or a new possible one.
    pub(super) has_alarm: bool,
    /// The changes that are too common in sound data for a warning.
    pub(super) notes: Vec<Change>,
}

/// What is known of a [`Series`].
#[derive(Default)]
struct Column {
    input: usize,
    is_checked: bool,
    skips_missing: bool,
    is_sorted: bool,
    is_id: bool,
    /// Whether all of the model's earlier data had it.
    is_established: bool,
    /// The number of parts in which it varies, and the positions of the earliest and the latest.
    varying_parts: u64,
    first_position: Option<u64>,
    last_position: u64,
    /// The rows that it was learned from, those of them that alternate, and their changes.
    learned_rows: u64,
    alternating_rows: u64,
    changes: u64,
    /// The most values in a part.
    distinct: usize,
    /// How often it has varied again within a split after a stretch, by whether that was missing.
    comebacks: [u64; 2],
    /// Until it is learned, the rows of the parts in which it is never missing, and of those in
    /// which it is [wide](Variation::is_wide).
    complete_rows: u64,
    wide_rows: u64,
    stretches: VecDeque<Stretch>,
}

pub(super) struct Evidence {
    columns: Vec<Column>,
    timeline: Timeline,
    parts: u64,
    /// Whether a stretch or a group's column was added since the last judgment.
    has_news: bool,
    /// The worst change so far, by input and by whether it was missing.
    changes: BTreeMap<(usize, bool), (Severity, Change)>,
}

impl Stretch {
    pub(super) fn new(value: Option<u64>, position: u64, split: Arc<Split>) -> Self {
        Self { value, rows: 0, position, split, groups: BTreeSet::new() }
    }

    pub(super) fn extend(&mut self, rows: u64, groups: &[Group]) {
        self.rows += rows;
        self.groups.extend(groups);
    }
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.is_missing { "is missing" } else { "has the same value" };
        write!(formatter, "{state} in whole parts of the data, such as {}", self.split)
    }
}

impl Column {
    fn alternates(&self) -> bool {
        !self.is_sorted && 2 * self.alternating_rows > self.learned_rows
    }

    fn is_learned(&self) -> bool {
        2 * self.learned_rows >= LEARNED_ROWS
    }

    fn is_dense(&self) -> bool {
        self.alternates() && self.changes * PER_MILLE >= DENSE_RATE * self.learned_rows
    }

    fn is_complete(&self) -> bool {
        2 * self.complete_rows >= LEARNED_ROWS
    }

    /// In data that is sorted by an ID, a popular one fills many rows.
    fn is_wide(&self) -> bool {
        !self.is_sorted && (self.is_id || 2 * self.wide_rows >= LEARNED_ROWS)
    }

    /// A few stray values that happen to share a part do not show that a group has the input.
    fn varies_as_usual(&self, runs: &Runs) -> bool {
        let usual = runs.rows() as u64 * self.changes / self.learned_rows.max(1);
        let changes = runs.values.len().saturating_sub(1);
        let needed = if changes < STRAY_CHANGES_MAX { usual } else { usual / 2 };
        runs.varies() && changes as u64 >= needed
    }

    /// Inputs that vanish or collapse together must not explain each other.
    fn can_form_group(&self, is_missing: bool) -> bool {
        if is_missing {
            self.is_sorted || !(self.is_learned() || self.alternates())
        } else {
            !self.alternates()
        }
    }

    fn overdue(&self, stretch: &Stretch) -> u64 {
        match stretch.value {
            // The hour seldom changes, and yet every row should have one.
            None if !self.alternates() && self.is_complete() => stretch.rows,
            // Long sessions change too seldom to be learned.
            Some(_) if self.changes == 0 && self.is_wide() => {
                stretch.rows * SESSION_CHANGES_MIN as u64 / PART_ROWS as u64
            }
            _ => stretch.rows * self.changes / self.learned_rows.max(1),
        }
    }

    /// `earliest` adds what the [`Timeline`] knows of the column.
    fn anomaly(
        &self,
        is_missing: bool,
        earliest: Option<&Variation>,
        explanation: Explanation,
    ) -> Anomaly {
        let distinct = earliest.map_or(0, |earliest| earliest.distinct).max(self.distinct);
        let was_wide = earliest.is_some_and(|earliest| earliest.is_wide) && !self.is_sorted;
        Anomaly {
            is_missing,
            is_narrow: distinct < DISTINCT_MIN,
            is_wide: self.is_wide() || was_wide,
            explanation,
        }
    }

    /// Returns the change that the stretches which `count` add up to.
    fn change(&self, counts: impl Fn(&Stretch) -> bool) -> Option<Change> {
        let mut by_value = BTreeMap::<Option<u64>, u64>::new();
        let last = self.stretches.iter().filter(|stretch| counts(stretch)).find(|stretch| {
            let overdue = by_value.entry(stretch.value).or_default();
            *overdue += self.overdue(stretch);
            *overdue >= overdue_limit(stretch.value)
        })?;
        Some(Change {
            input: self.input,
            is_missing: last.value.is_none(),
            split: last.split.to_string(),
        })
    }
}

impl Evidence {
    /// Makes a column of each series.
    pub(super) fn new(series: &[Series]) -> Self {
        let columns = series.iter().map(|&Series { input, is_checked, skips_missing, .. }| {
            Column { input, is_checked, skips_missing, ..Column::default() }
        });
        Self {
            columns: columns.collect(),
            timeline: Timeline::new(series),
            parts: 0,
            has_news: false,
            changes: BTreeMap::new(),
        }
    }

    /// Takes what a chunk of the sample has shown of an input.
    pub(super) fn describe(&mut self, input: usize, is_sorted: bool, is_id: bool) {
        for column in self.columns.iter_mut().filter(|column| column.input == input) {
            column.is_sorted |= is_sorted;
            column.is_id |= is_id;
        }
    }

    pub(super) fn is_sorted(&self, input: usize) -> bool {
        self.columns[input].is_sorted
    }

    pub(super) fn set_established(&mut self, is_established: impl Fn(usize) -> bool) {
        for column in &mut self.columns {
            column.is_established = is_established(column.input);
        }
    }

    /// Returns how many of each column's values the next part must show.
    pub(super) fn wanted_values(&self) -> Vec<usize> {
        let wanted = |column: &Column| {
            if column.learned_rows < LEARNED_ROWS { usize::MAX } else { STRAY_CHANGES_MAX + 1 }
        };
        self.columns.iter().map(wanted).collect()
    }

    /// Takes all values of a column in a part.
    pub(super) fn learn(&mut self, column: usize, place: Place, runs: &Runs) {
        let rows = runs.rows();
        let Variation { alternates, is_wide, distinct, .. } =
            Variation::new(place, &runs.values, rows);
        let column = &mut self.columns[column];
        column.complete_rows += if runs.values.contains(&None) { 0 } else { rows as u64 };
        // The few values of a sparse input may all differ by chance.
        let is_sparse = column.skips_missing && 2 * rows < PART_ROWS;
        column.wide_rows += if is_wide && !is_sparse { rows as u64 } else { 0 };
        if !runs.varies() {
            return;
        }
        column.learned_rows += rows as u64;
        column.alternating_rows += if alternates { rows as u64 } else { 0 };
        column.changes += runs.values.len() as u64 - 1;
        column.distinct = column.distinct.max(distinct);
    }

    /// Records which columns vary in a part, and returns its groups.
    pub(super) fn add_part(&mut self, part: &Part) -> Vec<Group> {
        let &Part { split, position, rows, runs } = part;
        self.parts += 1;
        let mut varying = Vec::new();
        let mut groups = Vec::new();
        for (column, runs) in self.columns.iter_mut().zip(runs) {
            varying.push(column.varies_as_usual(runs));
            if runs.varies() {
                column.varying_parts += 1;
                column.last_position = column.last_position.max(position);
                column.first_position =
                    Some(column.first_position.unwrap_or(position).min(position));
            } else if let [value] = runs.values[..]
                && 2 * runs.rows() >= rows
                && column.can_form_group(value.is_none())
            {
                groups.push(Group::Value { input: column.input, value });
            }
        }
        let file =
            self.columns.iter().any(|column| column.is_sorted).then(|| Group::file_of(split));
        self.timeline.add(part, groups.iter().copied().chain(file));
        for &group in groups.iter().chain(&file) {
            self.has_news |= self.timeline.mark_varied(group, &varying);
        }
        groups
    }

    /// Returns the value of a column that has no others in a part, except for stray ones.
    pub(super) fn only_value<'a>(&self, column: usize, runs: &'a Runs) -> Option<&'a Option<u64>> {
        if runs.varies() {
            return None;
        }
        let strays = if self.columns[column].is_dense() { strays_max(runs.rows()) } else { 0 };
        runs.values.iter().find(|&&value| runs.rows_without(value) <= strays)
    }

    /// Returns true if a stretch of `value` could count.
    pub(super) fn is_watched(&self, column: usize, value: Option<u64>) -> bool {
        let column = &self.columns[column];
        let is_unusual = if value.is_none() { column.is_complete() } else { column.is_wide() };
        column.is_checked && (column.changes > 0 || is_unusual)
    }

    /// Notes that a column varies again after a stretch in the same split.
    pub(super) fn add_comeback(&mut self, column: usize, was_missing: bool) {
        self.columns[column].comebacks[usize::from(was_missing)] += 1;
    }

    /// Takes an `open` stretch if it counts. A burst within a split must reach the limit by itself.
    pub(super) fn take_if_long(
        &mut self,
        column: usize,
        open: &mut Option<Stretch>,
        extent: Extent,
    ) {
        let column = &mut self.columns[column];
        let is_long = |stretch: &mut Stretch| {
            let limit = match extent {
                Extent::Within => overdue_limit(stretch.value),
                Extent::End => END_CHANGES,
                Extent::Whole => CHANCE_CHANGES,
            };
            column.overdue(stretch) >= limit
        };
        let Some(stretch) = open.take_if(is_long) else { return };
        // Every epoch finds it again.
        column.stretches.retain(|known| known.position != stretch.position);
        if column.stretches.len() == STRETCHES_MAX {
            column.stretches.pop_front();
        }
        column.stretches.push_back(stretch);
        self.has_news = true;
    }

    pub(super) fn judge(&mut self) -> Judgment {
        let mut judgment = Judgment::default();
        // The first error stays the only one, so that a restart names the same input.
        if std::mem::take(&mut self.has_news) && self.change().is_none() {
            for index in 0..self.columns.len() {
                self.judge_column(index, true, &mut judgment);
                self.judge_column(index, false, &mut judgment);
            }
        }
        if self.change().is_none() {
            let can_form_group =
                |index: usize, is_missing| self.columns[index].can_form_group(is_missing);
            for overdue in self.timeline.judge(can_form_group) {
                self.judge_run(&overdue, &mut judgment);
            }
        }
        judgment.has_alarm |= self.change().is_some();
        judgment
    }

    fn judge_column(&mut self, index: usize, is_missing: bool, judgment: &mut Judgment) {
        let column = &self.columns[index];
        if column.stretches.iter().all(|stretch| stretch.value.is_none() != is_missing) {
            return;
        }
        // A part has too few values of a sparse input to show how many there are.
        let variation = column.skips_missing.then(|| self.timeline.variation(index)).flatten();
        let variation = variation.filter(|variation| variation.alternates);
        let is_bursty = self.is_bursty(index, is_missing);
        let known = self.severity(column.input, is_missing);
        let severities = [Severity::Error, Severity::Warning, Severity::Note];
        for severity in severities.into_iter().filter(|&severity| Some(severity) > known) {
            let counts = |stretch: &Stretch| {
                if stretch.value.is_none() != is_missing {
                    return false;
                }
                // Only the timeline can tell the end of the bursts from a pause.
                let explanation =
                    if is_bursty { Explanation::Likely } else { self.explanation(index, stretch) };
                column.anomaly(is_missing, variation.as_ref(), explanation).severity() >= severity
            };
            if let Some(change) = column.change(counts) {
                return self.report(severity, change, judgment);
            }
        }
    }

    fn judge_run(&mut self, run: &JudgedRun, judgment: &mut Judgment) {
        let column = &self.columns[run.series];
        let explanation = match run.explanation {
            Explanation::None if column.is_sorted => Explanation::Possible,
            other => other,
        };
        let is_missing = run.is_missing;
        let severity = column.anomaly(is_missing, Some(&run.variation), explanation).severity();
        if Some(severity) > self.severity(column.input, is_missing) {
            let change = Change { input: column.input, is_missing, split: run.split.to_string() };
            self.report(severity, change, judgment);
        }
    }

    /// Returns the severity of the worst report so far.
    fn severity(&self, input: usize, is_missing: bool) -> Option<Severity> {
        self.changes.get(&(input, is_missing)).map(|&(severity, _)| severity)
    }

    fn report(&mut self, severity: Severity, change: Change, judgment: &mut Judgment) {
        if severity == Severity::Note {
            judgment.notes.push(change.clone());
        } else {
            judgment.has_alarm = true;
        }
        self.changes.insert((change.input, change.is_missing), (severity, change));
    }

    fn is_bursty(&self, index: usize, is_missing: bool) -> bool {
        let Column { varying_parts, comebacks, first_position, last_position, .. } =
            self.columns[index];
        let Some(first_position) = first_position else { return false };
        let are_short = varying_parts < comebacks[usize::from(is_missing)] * BURST_PARTS_MAX;
        let varying = first_position..=last_position;
        // Small files of which every other one has changed must not pass for bursts.
        (are_short && 2 * varying_parts < self.parts)
            || (4 * varying_parts < self.parts
                && self.timeline.has_bursts_across_splits(index, &varying))
    }

    fn explanation(&self, index: usize, stretch: &Stretch) -> Explanation {
        let column = &self.columns[index];
        let is_rare = column.varying_parts * RARE_PARTS < self.parts;
        let is_common = column.is_established || (column.is_learned() && !is_rare);
        let was_dense = column.is_complete() || (column.is_learned() && column.is_dense());
        if !is_common && !was_dense {
            Explanation::Likely
        } else if !is_common || !column.alternates() || self.order_explains(index, stretch) {
            Explanation::Possible
        } else {
            Explanation::None
        }
    }

    /// Returns true if the stretch may be older than the input, or in a group that never has it.
    fn order_explains(&self, index: usize, stretch: &Stretch) -> bool {
        let column = &self.columns[index];
        let is_expected = column.is_established && stretch.value.is_none();
        let is_older = column.first_position > Some(stretch.position) && !is_expected;
        let has_varied = |&group: &Group| self.timeline.has_varied(group, index);
        // In a sorted file, the input may depend on a range of the sort key.
        let is_range = has_varied(&Group::file_of(&stretch.split));
        is_older || is_range || !stretch.groups.iter().all(has_varied)
    }

    /// Returns the change that stops the run.
    pub(super) fn change(&self) -> Option<&Change> {
        self.changes(Severity::Error).next()
    }

    pub(super) fn changes(&self, severity: Severity) -> impl Iterator<Item = &Change> {
        self.changes.values().filter(move |(own, _)| *own == severity).map(|(_, change)| change)
    }
}
