//! Encodes a history together with its parallel columns, so that all keep the same positions.

use std::ops::Range;

use super::bag::{Part, split};
use super::column::{Column, Fault, Scratch, time_of};
use super::notation::Notation;
use super::rules::Rules;
use super::{Rows, narrow};
use crate::pool::PADDING_KEY;
use crate::{Encoded, Feature, Keep, Keys, Parallel, ParallelKind, Result, Source, TimeUnit};

/// The items of a history column that are kept, and where its rows have them.
struct Items<'h> {
    column: &'h str,
    separator: Option<&'h str>,
    keys: Keys,
    /// The position of each key in its row's list.
    positions: Vec<usize>,
    /// The length of each row's list before it was cut, or `None` if it is null.
    lengths: Vec<Option<usize>>,
    /// For each row, the position of the item that is farthest from the kept ones, if one was cut
    /// off and the history has checked times. It shows the order of a list of which one item stays.
    farthest: Vec<Option<usize>>,
    /// Whether the last key of each row goes to a [target](crate::KeySpec::last_of).
    has_target: bool,
}

impl Items<'_> {
    fn range(&self, row: usize) -> Range<usize> {
        self.keys.offsets[row] as usize..self.keys.offsets[row + 1] as usize
    }

    /// Returns the number of items that stay in a row's history.
    fn history_len(&self, row: usize) -> usize {
        self.range(row).len().saturating_sub(usize::from(self.has_target))
    }

    /// Fails unless a parallel list of `length` values fits the row.
    fn check_length(&self, row: usize, length: Option<usize>) -> std::result::Result<(), Fault> {
        let fits = match (self.lengths[row], length) {
            (Some(items), Some(values)) => items == values,
            // Text files and tensors cannot tell a null list from a list of one null.
            (None, other) | (other, None) => other.unwrap_or(0) <= 1,
        };
        if fits {
            return Ok(());
        }
        Err(format!(
            "the list has {} values, but column {:?} has {} items; give each item one value",
            length.unwrap_or(0),
            self.column,
            self.lengths[row].unwrap_or(0)
        ))
    }
}

impl Rows<'_> {
    /// Appends the padding of all parallel times, numbers and labels.
    pub(super) fn pad_parallel(&self, out: &mut Encoded) {
        let schema = &self.encoder.schema;
        let (times, floats) = schema.parallel_widths();
        out.times.resize(out.times.len() + self.count() * times, 0);
        let mut row = Vec::with_capacity(floats);
        for parallel in schema.parallel().iter().filter(|own| own.kind != ParallelKind::Time) {
            row.resize(parallel.span.end, parallel.kind.filler());
        }
        out.parallel_floats.extend(row.repeat(self.count()));
    }

    /// Appends the feature at `index` and the features along it, and fills in the
    /// [padded](Self::pad_parallel) rows of its other parallel columns.
    pub(super) fn history(&self, index: usize, out: &mut Encoded) -> Result<()> {
        let schema = &self.encoder.schema;
        let target = schema.target.filter(|target| target.list == index);
        let items = self.items(index, target.is_some())?;
        match target {
            Some(target) => target.split(&items.keys, &mut out.features),
            None => out.features[index].extend(&items.keys, 0..self.count()),
        }
        for (other, feature) in schema.features().iter().enumerate() {
            if feature.along == Some(index) && schema.reads_feature(other) {
                self.parallel_keys(feature, &items, &mut out.features[other])?;
            }
        }
        for (at, parallel) in schema.parallel().iter().enumerate() {
            if parallel.history != index || !schema.reads_parallel(parallel) {
                continue;
            }
            match (parallel.kind, parallel.now_of) {
                (ParallelKind::Time, None) => self.parallel_times(at, &items, out)?,
                (ParallelKind::Time, Some(_)) => self.now(parallel, &items, out)?,
                _ => self.parallel_floats(parallel, &items, out)?,
            }
        }
        Ok(())
    }

    fn items(&self, index: usize, has_target: bool) -> Result<Items<'_>> {
        let schema = &self.encoder.schema;
        let feature = &schema.features()[index];
        let is_checked = schema.parallel().iter().any(|parallel| {
            parallel.history == index && schema.time_units().contains_key(&parallel.name)
        });
        let Source::Column { column, hash, separator, .. } = &feature.source else {
            unreachable!("the schema accepts only a [[key]] as a history")
        };
        let values = self.column(column)?;
        let rules = self.encoder.rules(column);
        let length_max = feature.max_len.unwrap_or(1) as usize + usize::from(has_target);
        let backward = feature.keeps_stored_end();
        let mut items = Items {
            column,
            separator: separator.as_deref(),
            keys: Keys::default(),
            positions: Vec::new(),
            lengths: Vec::with_capacity(self.count()),
            farthest: Vec::with_capacity(self.count()),
            has_target,
        };
        let mut parts = Vec::new();
        let mut scratch = Scratch::default();
        for row in 0..self.count() {
            items.lengths.push(read_list(&values, row, items.separator, &mut parts));
            let start = items.positions.len();
            let mut remaining = 0..parts.len();
            while items.positions.len() - start < length_max
                && let Some(at) = if backward { remaining.next_back() } else { remaining.next() }
            {
                let key = parts[at].key(rules, hash.as_ref(), &mut scratch);
                if let Some(key) = key.map_err(self.fault(row, column))? {
                    items.keys.keys.push(key);
                    items.positions.push(at);
                }
            }
            let is_item = |at: &usize| {
                matches!(parts[*at].key(rules, hash.as_ref(), &mut scratch), Ok(Some(_)))
            };
            items.farthest.push(match (is_checked, backward) {
                (false, _) => None,
                (true, true) => remaining.find(is_item),
                (true, false) => remaining.rfind(is_item),
            });
            if feature.keep == Keep::Last {
                items.keys.keys[start..].reverse();
                items.positions[start..].reverse();
            }
            items.keys.end_row();
        }
        Ok(items)
    }

    /// Calls `each` with every row, the values of `column` at its kept items, and all its values.
    fn each_aligned(
        &self,
        column: &str,
        items: &Items,
        mut each: impl FnMut(usize, &[Part], &[Part]) -> std::result::Result<(), Fault>,
    ) -> Result<()> {
        let values = self.column(column)?;
        let mut parts = Vec::new();
        let mut aligned = Vec::new();
        for row in 0..self.count() {
            let length = read_list(&values, row, items.separator, &mut parts);
            items.check_length(row, length).map_err(self.fault(row, column))?;
            let positions = items.positions[items.range(row)].iter();
            aligned.clear();
            let absent = Part::Text(b"", Notation::PLAIN);
            aligned.extend(positions.map(|&at| parts.get(at).copied().unwrap_or(absent)));
            each(row, &aligned, &parts).map_err(self.fault(row, column))?;
        }
        Ok(())
    }

    fn parallel_keys(&self, feature: &Feature, items: &Items, out: &mut Keys) -> Result<()> {
        let Source::Column { column, hash, .. } = &feature.source else {
            unreachable!("only a [[key]] has `along`")
        };
        let rules = self.encoder.rules(column);
        let mut scratch = Scratch::default();
        self.each_aligned(column, items, |row, parts, _| {
            for part in &parts[..items.history_len(row)] {
                out.keys.push(part.key(rules, hash.as_ref(), &mut scratch)?.unwrap_or(PADDING_KEY));
            }
            out.end_row();
            Ok(())
        })
    }

    fn parallel_floats(&self, parallel: &Parallel, items: &Items, out: &mut Encoded) -> Result<()> {
        let rules = self.encoder.rules(&parallel.column);
        let (_, width) = self.encoder.schema.parallel_widths();
        let start = out.rows() * width + parallel.span.start;
        self.each_aligned(&parallel.column, items, |row, parts, _| {
            let floats = &mut out.parallel_floats[start + row * width..][..items.history_len(row)];
            for (float, part) in floats.iter_mut().zip(parts) {
                if let Some(number) = number(*part, rules)? {
                    *float = narrow(number)?;
                }
            }
            Ok(())
        })
    }

    /// Fills in the parallel column at `index`. The time of a target becomes that of its row.
    fn parallel_times(&self, index: usize, items: &Items, out: &mut Encoded) -> Result<()> {
        let schema = &self.encoder.schema;
        let parallel = &schema.parallel()[index];
        let now = schema.parallel().iter().find(|other| other.now_of == Some(index));
        let rules = self.encoder.rules(&parallel.column);
        let (width, _) = schema.parallel_widths();
        let first_row = out.rows();
        let mut scratch = Scratch::default();
        let history = &schema.features()[parallel.history];
        let checked = schema.time_units().get(&parallel.name);
        let mut seen = Vec::new();
        self.each_aligned(&parallel.column, items, |row, parts, all| {
            seen.clear();
            let times = &mut out.times[(first_row + row) * width..][..width];
            let places = parallel.span.clone().take(items.history_len(row));
            for (place, part) in places.chain(now.map(|now| now.span.start)).zip(parts) {
                let found = time(*part, rules, parallel.unit, &mut scratch)?;
                times[place] = found.ok_or("the time of an item is missing; give each item one")?;
                seen.push(times[place]);
            }
            let Some(unit) = checked else { return Ok(()) };
            if let Some(unit) = unit {
                seen.iter().try_for_each(|time| unit.check(*time))?;
            }
            // The model does not get these times, so they need not be valid.
            let mut unused =
                |part: &Part| time(*part, rules, parallel.unit, &mut scratch).ok().flatten();
            let target = parts.get(seen.len()).and_then(&mut unused);
            seen.extend(target);
            if let Some(time) = items.farthest[row].and_then(|at| all.get(at)).and_then(unused) {
                seen.insert(if history.keep == Keep::Last { 0 } else { seen.len() }, time);
            }
            check_order(&seen, history)
        })
    }

    /// Fills in the time of each row. A row without items, such as a catalog's, needs none.
    fn now(&self, now: &Parallel, items: &Items, out: &mut Encoded) -> Result<()> {
        let values = self.column(&now.column)?;
        let (width, _) = self.encoder.schema.parallel_widths();
        let start = out.rows() * width + now.span.start;
        let first_row = out.rows();
        let mut scratch = Scratch::default();
        let schema = &self.encoder.schema;
        let list = schema.list_of(now);
        let checked = schema.time_units().get(&list.name).filter(|_| schema.checks(&[&now.column]));
        for row in 0..self.count() {
            let found = values.time(row, now.unit, &mut scratch);
            match found.map_err(self.fault(row, &now.column))? {
                Some(found) => {
                    out.times[start + row * width] = found;
                    if let Some(unit) = checked {
                        let times = &out.times[(first_row + row) * width + list.span.start..];
                        let newest = times[..items.history_len(row)].last().copied();
                        check_now(found, *unit, newest, list)
                            .map_err(self.fault(row, &now.column))?;
                    }
                }
                None if items.range(row).is_empty() => {}
                None => {
                    let reason = "the time is missing; a row with a history needs the time at \
                                  which its next item is predicted";
                    return Err(self.fault(row, &now.column)(reason.into()));
                }
            }
        }
        Ok(())
    }
}

/// Fails unless the `times` of a history, in the order of a batch, start with the oldest.
fn check_order(times: &[i64], history: &Feature) -> std::result::Result<(), Fault> {
    let Some(pair) = times.windows(2).find(|pair| pair[0] > pair[1]) else { return Ok(()) };
    let (first, second, expected, other, change) = match history.newest_first {
        false => (pair[0], pair[1], "oldest", "newest", "set `newest_first = true` in"),
        true => (pair[1], pair[0], "newest", "oldest", "remove `newest_first` from"),
    };
    Err(format!(
        "the time {first} comes before {second}, but the {expected} event must come first; sort the \
         list. If the training data has the {other} first, {change} the [[key]] {:?}, and if its \
         order means nothing, give this [[column]] `check = false`",
        history.name
    ))
}

/// Fails if the time of a row is in another `unit`, or before the `newest` time of its `list`.
fn check_now(
    now: i64,
    unit: Option<TimeUnit>,
    newest: Option<i64>,
    list: &Parallel,
) -> std::result::Result<(), Fault> {
    unit.map_or(Ok(()), |unit| unit.check(now))?;
    match newest {
        Some(newest) if newest > now => Err(format!(
            "{:?} has an event at {newest}, which is after this time, {now}; leave later events \
             out of the history. If they are known in advance, give this [[column]] `check = false`",
            list.column
        )),
        _ => Ok(()),
    }
}

/// Replaces `parts` with the values of a row, and returns their number unless the row is null.
fn read_list<'c, 'a>(
    column: &'c Column<'a>,
    row: usize,
    separator: Option<&str>,
    parts: &mut Vec<Part<'c, 'a>>,
) -> Option<usize> {
    parts.clear();
    if column.is_null(row) || column.bytes(row).is_some_and(<[u8]>::is_empty) {
        return None;
    }
    match (separator, column.list()) {
        (Some(separator), _) => split(column, row, separator, parts),
        (None, Some((range, values))) => parts.extend(range(row).map(|at| Part::Value(values, at))),
        (None, None) => parts.push(Part::Value(column, row)),
    }
    Some(parts.len())
}

fn number(part: Part, rules: &Rules) -> std::result::Result<Option<f64>, Fault> {
    match part {
        Part::Text(text, _) if rules.is_missing(text) => Ok(None),
        Part::Text(text, notation) => notation.number(text).map(Some),
        Part::Value(column, row) => column.number(row),
    }
}

fn time(
    part: Part,
    rules: &Rules,
    unit: Option<TimeUnit>,
    scratch: &mut Scratch,
) -> std::result::Result<Option<i64>, Fault> {
    match part {
        Part::Text(text, notation) => time_of(rules.text(text, &mut scratch.text), unit, notation),
        Part::Value(column, row) => column.time(row, unit, scratch),
    }
}
