//! Decides whether the stretches of an input prove a change. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use downpour_core::hash::salt;
use serde::{Deserialize, Serialize};

use crate::Split;
use crate::check::inputs::{PER_MILLE, Place};
use crate::check::monitor::{
    DENSE_RATE, DISTINCT_MIN, PART_ROWS, SESSION_CHANGES_MIN, STRAY_VALUES_MAX, Variation,
    overdue_limit,
};

/// A column *varies* in a part in which it changes this often.
const CHANGES_MIN: usize = 8;
/// The rows of such parts that show how a column varies. Half of them suffice for a judgment.
const LEARNED_ROWS: u64 = 4096;
/// An input is rare if it varies in fewer than one of this many parts. It may then come in bursts.
const RARE_PARTS: u64 = 20;
/// Splits do not lack this many changes by chance.
const SPLIT_CHANGES: u64 = 64;
/// The stretches that are kept for each input. That many of the shortest ones prove a collapse.
const STRETCHES_MAX: usize = 256;
/// The groups that are kept, which is enough for the hours of a year.
const GROUPS_MAX: usize = 1 << 14;

/// The rows that have one value in one column.
type Group = (usize, Option<u64>);

/// Returns the group of all rows of a file.
fn file_group(split: &Split) -> Group {
    (usize::MAX, Some(salt(&split.file)))
}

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
    pub(super) notices: Vec<Change>,
}

/// What is known of an input or a label.
#[derive(Default)]
struct Column {
    is_checked: bool,
    is_sorted: bool,
    is_id: bool,
    /// Whether all of the model's earlier data had it.
    is_established: bool,
    /// The number of parts in which it varies, and the position of the earliest.
    varying_parts: u64,
    first_position: Option<u64>,
    /// The rows that it was learned from, those of them that alternate, and their changes.
    learned_rows: u64,
    alternating_rows: u64,
    changes: u64,
    /// The most values in one part.
    distinct: usize,
    /// Until it is learned, the rows of the parts in which it is never missing, and of those in
    /// which it is [wide](Variation::is_wide).
    complete_rows: u64,
    wide_rows: u64,
    stretches: VecDeque<Stretch>,
    possible_change: Option<Change>,
    has_notice: bool,
}

#[derive(Default)]
pub(super) struct Evidence {
    columns: Vec<Column>,
    parts: u64,
    /// For each group, whether each column has varied in it.
    groups: BTreeMap<Group, Vec<bool>>,
    /// Whether a stretch or a group's column was added since the last judgment.
    has_news: bool,
    change: Option<Change>,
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

    /// Inputs that vanish or collapse together must not explain each other.
    fn can_form_group(&self, value: Option<u64>) -> bool {
        match value {
            Some(_) => !self.alternates(),
            None => self.is_sorted || !(self.is_learned() || self.alternates()),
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

    /// Returns the change that the stretches which `count` add up to.
    fn change(&self, input: usize, counts: impl Fn(&Stretch) -> bool) -> Option<Change> {
        let mut by_value = BTreeMap::<Option<u64>, u64>::new();
        let last = self.stretches.iter().filter(|stretch| counts(stretch)).find(|stretch| {
            let overdue = by_value.entry(stretch.value).or_default();
            *overdue += self.overdue(stretch);
            *overdue >= overdue_limit(stretch.value)
        })?;
        Some(Change { input, is_missing: last.value.is_none(), split: last.split.to_string() })
    }
}

impl Evidence {
    /// Takes, for each column, whether its changes matter.
    pub(super) fn new(checked: &[bool]) -> Self {
        let columns = checked.iter().map(|&is_checked| Column { is_checked, ..Column::default() });
        Self { columns: columns.collect(), ..Self::default() }
    }

    /// Takes what a chunk of the sample has shown of a column.
    pub(super) fn describe(&mut self, column: usize, is_sorted: bool, is_id: bool) {
        self.columns[column].is_sorted |= is_sorted;
        self.columns[column].is_id |= is_id;
    }

    pub(super) fn is_sorted(&self, column: usize) -> bool {
        self.columns[column].is_sorted
    }

    pub(super) fn set_established(&mut self, flags: impl Iterator<Item = bool>) {
        for (column, is_established) in self.columns.iter_mut().zip(flags) {
            column.is_established = is_established;
        }
    }

    /// Returns how many of each column's values the next part must show.
    pub(super) fn wanted_values(&self) -> Vec<usize> {
        let wanted = |column: &Column| {
            if column.learned_rows < LEARNED_ROWS { usize::MAX } else { CHANGES_MIN + 1 }
        };
        self.columns.iter().map(wanted).collect()
    }

    /// Takes all `values` of a column in a part, as [`Variation::new`] does.
    pub(super) fn learn(
        &mut self,
        column: usize,
        place: Place,
        values: &[Option<u64>],
        rows: usize,
    ) {
        let Variation { distinct, alternates, is_wide, .. } = Variation::new(place, values, rows);
        let column = &mut self.columns[column];
        column.complete_rows += if values.contains(&None) { 0 } else { rows as u64 };
        column.wide_rows += if is_wide { rows as u64 } else { 0 };
        if values.len() > CHANGES_MIN {
            column.learned_rows += rows as u64;
            column.alternating_rows += if alternates { rows as u64 } else { 0 };
            column.changes += values.len() as u64 - 1;
            column.distinct = column.distinct.max(distinct);
        }
    }

    /// Takes the first values of each column in a part. Returns the part's groups.
    pub(super) fn add_part(
        &mut self,
        split: &Split,
        position: u64,
        values: &[Vec<Option<u64>>],
    ) -> Vec<Group> {
        self.parts += 1;
        let varying = Vec::from_iter(values.iter().map(|values| values.len() > CHANGES_MIN));
        let mut groups = Vec::new();
        for (index, (column, values)) in self.columns.iter_mut().zip(values).enumerate() {
            if varying[index] {
                column.varying_parts += 1;
                column.first_position =
                    Some(column.first_position.unwrap_or(position).min(position));
            } else if values.len() == 1 && column.can_form_group(values[0]) {
                groups.push((index, values[0]));
            }
        }
        let file = self.columns.iter().any(|column| column.is_sorted).then(|| file_group(split));
        for group in groups.iter().chain(&file) {
            if let Some(known) = self.groups.get_mut(group) {
                for (has_varied, &varies) in known.iter_mut().zip(&varying) {
                    self.has_news |= varies & !*has_varied;
                    *has_varied |= varies;
                }
            } else if self.groups.len() < GROUPS_MAX {
                self.groups.insert(*group, varying.clone());
            }
        }
        groups
    }

    /// Returns the `values` of a part, without the stray ones of an input that is missing.
    pub(super) fn without_strays<'a>(
        &self,
        column: usize,
        values: &'a [Option<u64>],
    ) -> &'a [Option<u64>] {
        let has_few = values.iter().flatten().count() <= STRAY_VALUES_MAX;
        let is_missing = has_few && values.contains(&None) && self.columns[column].is_dense();
        if is_missing { &[None] } else { values }
    }

    /// Returns true if a stretch of `value` could count.
    pub(super) fn is_watched(&self, column: usize, value: Option<u64>) -> bool {
        let column = &self.columns[column];
        let is_unusual = if value.is_none() { column.is_complete() } else { column.is_wide() };
        column.is_checked && (column.changes > 0 || is_unusual)
    }

    /// Takes an `open` stretch if it counts. A burst within a split must reach the limit by itself.
    pub(super) fn take_if_long(
        &mut self,
        column: usize,
        open: &mut Option<Stretch>,
        fills_split: bool,
    ) {
        let column = &mut self.columns[column];
        let is_long = |stretch: &mut Stretch| {
            let limit = if fills_split { SPLIT_CHANGES } else { overdue_limit(stretch.value) };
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
        if std::mem::take(&mut self.has_news) {
            for input in 0..self.columns.len() {
                self.judge_input(input, &mut judgment);
            }
        }
        judgment.has_alarm |= self.change.is_some();
        judgment
    }

    fn judge_input(&mut self, input: usize, judgment: &mut Judgment) {
        let column = &self.columns[input];
        let is_rare = column.varying_parts * RARE_PARTS < self.parts;
        let is_common = column.is_established || (column.is_learned() && !is_rare);
        if self.change.is_none() && is_common && column.alternates() {
            self.change = column.change(input, |stretch| !self.is_explained(input, stretch));
        }
        let column = &mut self.columns[input];
        let was_dense = column.is_complete() || (column.is_learned() && column.is_dense());
        if column.possible_change.is_none() && (is_common || was_dense) {
            column.possible_change =
                column.change(input, |stretch| stretch.value.is_none() || column.is_wide());
            judgment.has_alarm |= column.possible_change.is_some();
        }
        if column.possible_change.is_none()
            && !column.has_notice
            && let Some(change) = column.change(input, |_| true)
        {
            column.has_notice = true;
            judgment.notices.push(change);
        }
    }

    /// Returns true if the stretch may be older than the input, in a group that never has it, or
    /// one of its few values.
    fn is_explained(&self, input: usize, stretch: &Stretch) -> bool {
        let column = &self.columns[input];
        let has_few_values = stretch.value.is_some() && column.distinct < DISTINCT_MIN;
        let is_expected = column.is_established && stretch.value.is_none();
        let is_older = column.first_position > Some(stretch.position) && !is_expected;
        let has_varied = |group: &Group| self.groups.get(group).is_some_and(|varied| varied[input]);
        // In a sorted file, the input may depend on a range of the sort key.
        let is_range = has_varied(&file_group(&stretch.split));
        has_few_values || is_older || is_range || !stretch.groups.iter().all(has_varied)
    }

    pub(super) fn change(&self) -> Option<&Change> {
        self.change.as_ref()
    }

    pub(super) fn possible_changes(&self) -> impl Iterator<Item = &Change> {
        self.columns.iter().filter_map(|column| column.possible_change.as_ref())
    }
}
