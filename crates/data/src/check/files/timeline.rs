//! Judges the inputs that change too seldom for one part or split to show anything, such as an ID
//! that 1% of the rows have. It does no I/O.
//!
//! The timeline counts the changes in a few hundred *spans* of the data. It keeps the spans in the
//! order of the data, whatever the order of reading, and so can judge them like a stream: earlier
//! spans show the usual rate, and consecutive spans without a change form a run.

#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::part::{GROUPS_MAX, Group, Part, RARE_PARTS, Runs, STRAY_CHANGES_MAX};
use crate::check::rules::{
    CHANCE_CHANGES, Explanation, PART_ROWS, Series, Variation, overdue_limit,
};
use crate::{RowOrder, Split};

/// The rows of a new span. Beyond [`SPANS_MAX`] spans, the smallest neighbors merge.
const SPAN_ROWS: u64 = 4096;
const SPANS_MAX: usize = 512;
/// The changes that show the usual rate.
const LEARNED_CHANGES: u64 = 256;
/// The earliest runs of a series that are kept, to tell how it varies.
const FIRST_RUNS: usize = 512;
/// One change counts for this many rows, so that a few dense bursts do not pass for a steady rate.
const ROWS_PER_CHANGE: usize = PART_ROWS / STRAY_CHANGES_MAX;
/// The changes that count even in the shortest part.
const COUNTED_CHANGES_MIN: usize = 4;
/// A run may be a pause between two bursts, unless it is this many times as long as earlier ones.
const PAUSE_FACTOR: u64 = 4;

pub(super) struct Timeline {
    series: Vec<Series>,
    spans: Vec<Span>,
    first: Vec<FirstRuns>,
    groups: BTreeMap<Group, GroupTally>,
    /// The sample and later epochs repeat rows, which must not count again.
    counted: HashMap<Arc<Split>, Counted>,
    split_rows_max: u64,
    rows: u64,
    judged_rows: u64,
}

/// The parts of a split that have been counted.
#[derive(Default)]
struct Counted {
    last_position: Option<u64>,
    rows: u64,
}

/// The parts that have been read between two positions.
struct Span {
    first_position: u64,
    last_position: u64,
    split: Arc<Split>,
    rows: u64,
    tallies: Vec<Tally>,
    /// The groups of any of the parts. `None` stands for those beyond [`GROUPS_MAX`].
    groups: BTreeSet<Option<Group>>,
}

/// The values of a series in some rows.
#[derive(Clone, Copy, Default)]
struct Tally {
    values: u64,
    changes: u64,
    first: Option<u64>,
    last: Option<u64>,
}

struct GroupTally {
    rows: u64,
    /// The changes of each series.
    changes: Vec<u64>,
    /// Whether each series has varied as usual in a part of the group.
    varied: Vec<bool>,
}

/// The earliest parts in which a series changes, by position.
#[derive(Clone, Default)]
struct FirstRuns {
    parts: BTreeMap<u64, Runs>,
    count: usize,
}

/// Some consecutive spans, from the point of view of one series.
#[derive(Clone, Copy, Default)]
struct Period {
    rows: u64,
    tally: Tally,
}

/// Consecutive spans in which the changes of a series are overdue.
struct OverdueRun<'a> {
    spans: &'a [Span],
    period: Period,
    /// The spans from the first change up to the run.
    before: Period,
    /// The rows of the longest run among them that was not overdue.
    longest_pause: u64,
}

/// A run with the reasons that sound data could have for it.
pub(super) struct JudgedRun {
    pub(super) series: usize,
    pub(super) is_missing: bool,
    /// A split of the run.
    pub(super) split: Arc<Split>,
    pub(super) variation: Variation,
    pub(super) explanation: Explanation,
}

impl Tally {
    /// Counts the first `count` of the runs.
    fn of(runs: &Runs, count: usize) -> Self {
        let count = count.min(runs.values.len());
        Self {
            values: runs.lengths[..count].iter().sum::<usize>() as u64,
            changes: count.saturating_sub(1) as u64,
            first: runs.values.first().copied().flatten(),
            last: runs.values[..count].last().copied().flatten(),
        }
    }

    /// Returns the changes that `next` would add.
    fn changes_in(self, next: Self) -> u64 {
        let differs = self.values > 0 && next.values > 0 && self.last != next.first;
        next.changes + u64::from(differs)
    }

    fn append(&mut self, next: Self) {
        self.changes += self.changes_in(next);
        if self.values == 0 {
            self.first = next.first;
        }
        self.values += next.values;
        if next.values > 0 {
            self.last = next.last;
        }
    }
}

impl Period {
    fn append(&mut self, next: Self) {
        self.rows += next.rows;
        self.tally.append(next.tally);
    }

    /// Returns the changes that a `later` period would have at this one's rate.
    fn expected_changes(self, later: Self) -> f64 {
        let Tally { values, changes, .. } = self.tally;
        let by_values = scale(changes, later.tally.values, values);
        let is_sparse = values < self.rows / ROWS_PER_CHANGE as u64;
        if is_sparse { by_values } else { by_values.min(scale(changes, later.rows, self.rows)) }
    }
}

fn scale(count: u64, numerator: u64, denominator: u64) -> f64 {
    count as f64 * numerator as f64 / denominator.max(1) as f64
}

impl Span {
    fn period(&self, series: usize) -> Period {
        Period { rows: self.rows, tally: self.tallies[series] }
    }

    fn append(&mut self, next: Self) {
        self.last_position = next.last_position;
        self.rows += next.rows;
        self.groups.extend(next.groups);
        self.tallies.iter_mut().zip(next.tallies).for_each(|(tally, next)| tally.append(next));
    }
}

impl FirstRuns {
    fn add(&mut self, position: u64, runs: &Runs, count: usize) {
        let is_later = self.parts.last_key_value().is_some_and(|(&last, _)| last < position);
        if (is_later && self.count >= FIRST_RUNS) || self.parts.contains_key(&position) {
            return;
        }
        let runs = runs.prefix(count);
        self.count += runs.values.len();
        self.parts.insert(position, runs);
        while let Some(last) = self.parts.last_entry()
            && self.count - last.get().values.len() >= FIRST_RUNS
        {
            self.count -= last.remove().values.len();
        }
    }

    /// Returns the value between the scattered other ones, such as `None` for a sparse input.
    fn background(&self) -> Option<&Option<u64>> {
        let mut counts = BTreeMap::<&Option<u64>, usize>::new();
        for runs in self.parts.values() {
            if let [first, .., last] = &runs.values[..]
                && first == last
            {
                *counts.entry(first).or_default() += 1;
            }
        }
        let is_usual = |count| self.count >= FIRST_RUNS / 2 && 2 * count > self.parts.len();
        counts.into_iter().find_map(|(value, count)| is_usual(count).then_some(value))
    }
}

impl Timeline {
    pub(super) fn new(series: &[Series]) -> Self {
        Self {
            series: series.to_vec(),
            spans: Vec::new(),
            first: vec![FirstRuns::default(); series.len()],
            groups: BTreeMap::new(),
            counted: HashMap::new(),
            split_rows_max: 0,
            rows: 0,
            judged_rows: 0,
        }
    }

    /// Counts a part that lies in the `groups`, unless it was counted before.
    pub(super) fn add(&mut self, part: &Part, groups: impl Iterator<Item = Group>) {
        let counted = self.counted.entry(part.split.clone()).or_default();
        let previous = counted.last_position;
        if previous >= Some(part.position) {
            return;
        }
        counted.last_position = Some(part.position);
        counted.rows += part.rows as u64;
        self.split_rows_max = self.split_rows_max.max(counted.rows);
        let at = self.span_of(part, previous);
        let span = &mut self.spans[at];
        span.last_position = span.last_position.max(part.position);
        span.rows += part.rows as u64;
        self.rows += part.rows as u64;
        let count = 1 + (part.rows / ROWS_PER_CHANGE).max(COUNTED_CHANGES_MIN);
        let mut changes = Vec::with_capacity(part.runs.len());
        for ((tally, first), runs) in span.tallies.iter_mut().zip(&mut self.first).zip(part.runs) {
            let next = Tally::of(runs, count);
            let added = tally.changes_in(next);
            if added > 0 {
                first.add(part.position, runs, count);
            }
            changes.push(added);
            tally.append(next);
        }
        for group in groups {
            if let Some(tally) = self.group_tally(group) {
                tally.rows += part.rows as u64;
                tally.changes.iter_mut().zip(&changes).for_each(|(total, added)| *total += added);
                self.spans[at].groups.insert(Some(group));
            } else if matches!(group, Group::Value { .. }) {
                self.spans[at].groups.insert(None);
            }
        }
        self.limit_spans();
    }

    /// Records which series are `varying` in a part of a group, and returns true if that is new.
    pub(super) fn mark_varied(&mut self, group: Group, varying: &[bool]) -> bool {
        let Some(tally) = self.group_tally(group) else { return false };
        let mut is_new = false;
        for (has_varied, &varies) in tally.varied.iter_mut().zip(varying) {
            is_new |= varies & !*has_varied;
            *has_varied |= varies;
        }
        is_new
    }

    pub(super) fn has_varied(&self, group: Group, series: usize) -> bool {
        self.groups.get(&group).is_some_and(|tally| tally.varied[series])
    }

    /// Returns `None` for a group beyond [`GROUPS_MAX`].
    fn group_tally(&mut self, group: Group) -> Option<&mut GroupTally> {
        if self.groups.len() == GROUPS_MAX {
            return self.groups.get_mut(&group);
        }
        let count = self.series.len();
        let new = || GroupTally { rows: 0, changes: vec![0; count], varied: vec![false; count] };
        Some(self.groups.entry(group).or_insert_with(new))
    }

    /// Returns the index of the span for a part that follows the `previous` one of its split.
    fn span_of(&mut self, part: &Part, previous: Option<u64>) -> usize {
        let next = self.spans.partition_point(|span| span.first_position <= part.position);
        if let Some(span) = self.spans[..next].last() {
            let continues = previous == Some(span.last_position) && span.rows < SPAN_ROWS;
            if continues || part.position <= span.last_position {
                return next - 1;
            }
        }
        let span = Span {
            first_position: part.position,
            last_position: part.position,
            split: part.split.clone(),
            rows: 0,
            tallies: vec![Tally::default(); self.series.len()],
            groups: BTreeSet::new(),
        };
        self.spans.insert(next, span);
        next
    }

    fn limit_spans(&mut self) {
        let merged_rows = |&at: &usize| {
            let span = &self.spans[at - 1];
            let next = &self.spans[at];
            // The merged span would also get the unread rows in between.
            let extent =
                match RowOrder::part(next.last_position) - RowOrder::part(span.first_position) {
                    0 => next.last_position - span.first_position,
                    splits => splits * self.split_rows_max,
                };
            extent.max(span.rows + next.rows)
        };
        if self.spans.len() > SPANS_MAX
            && let Some(at) = (1..self.spans.len()).min_by_key(merged_rows)
        {
            let next = self.spans.remove(at);
            self.spans[at - 1].append(next);
        }
    }

    /// Returns how a series varies in the earliest rows, once it has changed often enough.
    pub(super) fn variation(&self, series: usize) -> Option<Variation> {
        let parts = self.first[series].parts.values();
        let mut values = Vec::from_iter(parts.clone().flat_map(|runs| &runs.values).copied());
        values.dedup();
        let rows = parts.map(Runs::rows).sum();
        (values.len() >= FIRST_RUNS / 2)
            .then(|| Variation::new(self.series[series].place, &values, rows))
    }

    /// Returns the overdue runs, or nothing if few rows were added since it last looked.
    /// `can_form_group` takes a series and whether it is missing. It may have changed its answer
    /// since a part was added.
    pub(super) fn judge(&mut self, can_form_group: impl Fn(usize, bool) -> bool) -> Vec<JudgedRun> {
        if self.rows - self.judged_rows < SPAN_ROWS + self.judged_rows / SPANS_MAX as u64 {
            return Vec::new();
        }
        self.judged_rows = self.rows;
        let backgrounds = LazyCell::new(|| self.backgrounds());
        let keys = LazyCell::new(|| self.group_keys(&can_form_group));
        let mut found = Vec::new();
        for series in (0..self.series.len()).filter(|&series| self.series[series].is_checked) {
            let variation = LazyCell::new(|| self.variation(series));
            for run in self.overdue_runs(series) {
                let Some(variation) = *variation else { break };
                let explanation = if run.period.rows < PAUSE_FACTOR * run.longest_pause {
                    Explanation::Likely
                } else if !variation.alternates
                    || run.before.rows * RARE_PARTS < self.rows
                    || self.groups_explain(series, &run, &keys, &backgrounds)
                {
                    Explanation::Possible
                } else {
                    Explanation::None
                };
                found.push(JudgedRun {
                    series,
                    is_missing: run.period.tally.last.is_none(),
                    split: run.spans[0].split.clone(),
                    variation,
                    explanation,
                });
            }
        }
        found
    }

    /// Returns true if the splits are too short to have a whole burst, and a series that is
    /// `varying` between two positions is spread over at least a third of the data.
    pub(super) fn has_bursts_across_splits(
        &self,
        series: usize,
        varying: &RangeInclusive<u64>,
    ) -> bool {
        let spans = self.spans.iter().filter(|span| varying.contains(&span.first_position));
        self.rows <= (2 * PART_ROWS * self.counted.len()) as u64
            && 3 * spans.map(|span| span.rows).sum::<u64>() > self.rows
            && self.periods(series).all(|(_, period)| 3 * period.rows < 2 * self.rows)
    }

    /// Returns each span in which a series changes, and each run of the others.
    fn periods(&self, series: usize) -> impl Iterator<Item = (&[Span], Period)> {
        let mut rest = &self.spans[..];
        std::iter::from_fn(move || {
            let mut period = rest.first()?.period(series);
            let mut count = 1;
            while let Some(next) = rest.get(count).map(|span| span.period(series))
                && period.tally.changes + period.tally.changes_in(next.tally) == 0
            {
                period.append(next);
                count += 1;
            }
            Some((rest.split_off(..count)?, period))
        })
    }

    fn overdue_runs(&self, series: usize) -> Vec<OverdueRun<'_>> {
        let mut runs = Vec::new();
        let mut before = Period::default();
        let mut longest_pause = 0;
        for (spans, period) in self.periods(series) {
            if before.tally.changes == 0 {
                // An input that was added later has no rate in the older rows.
                before = Period::default();
            } else if period.tally.changes == 0 {
                if before.tally.changes >= LEARNED_CHANGES
                    && before.expected_changes(period) >= overdue_limit(period.tally.last) as f64
                {
                    runs.push(OverdueRun { spans, period, before, longest_pause });
                } else {
                    longest_pause = longest_pause.max(period.rows);
                }
            }
            before.append(period);
        }
        runs
    }

    /// Returns each input that can form a group, with whether it is missing in that group.
    fn group_keys(&self, can_form_group: impl Fn(usize, bool) -> bool) -> BTreeSet<(usize, bool)> {
        let mut keys = BTreeSet::new();
        for (index, series) in self.series.iter().enumerate() {
            if can_form_group(index, false) {
                keys.insert((series.input, false));
            }
            if !series.skips_missing && can_form_group(index, true) {
                keys.insert((series.input, true));
            }
        }
        keys
    }

    /// Returns the [background](FirstRuns::background) of each input that has one.
    fn backgrounds(&self) -> BTreeMap<usize, Option<u64>> {
        // In reverse order, the series with the missing values replaces the one without.
        let series = self.series.iter().zip(&self.first).rev();
        series.filter_map(|(series, first)| Some((series.input, *first.background()?))).collect()
    }

    /// Returns true if the run lies in groups in which the series hardly ever changes.
    fn groups_explain(
        &self,
        series: usize,
        run: &OverdueRun,
        keys: &BTreeSet<(usize, bool)>,
        backgrounds: &BTreeMap<usize, Option<u64>>,
    ) -> bool {
        // A sparse input seems to form a group between any two of its values, and once it is lost.
        let is_scattered = |input, value| {
            backgrounds.get(&input).is_some_and(|&background| {
                background.is_none() || background == value || input == self.series[series].input
            })
        };
        let expected_changes = |span: &Span| {
            let in_groups = span.groups.iter().filter_map(|group| {
                let Some(group) = group else { return Some(0.0) };
                let GroupTally { rows, changes, .. } = &self.groups[group];
                match *group {
                    // In a sorted file, the input may depend on a range of the sort key.
                    Group::SortedFile(_) => (changes[series] > 0).then_some(0.0),
                    Group::Value { input, value }
                        if is_scattered(input, value)
                            || !keys.contains(&(input, value.is_none())) =>
                    {
                        None
                    }
                    Group::Value { .. } => Some(scale(changes[series], span.rows, *rows)),
                }
            });
            in_groups.fold(run.before.expected_changes(span.period(series)), f64::min)
        };
        let mut overdue = 0.0;
        let mut rows = 0;
        for span in run.spans {
            let expected = expected_changes(span);
            overdue += expected;
            rows += if expected > 0.0 { span.rows } else { 0 };
        }
        // The limit is low, because the rates of the groups include the run.
        overdue < CHANCE_CHANGES as f64 || rows < PAUSE_FACTOR * run.longest_pause
    }
}
