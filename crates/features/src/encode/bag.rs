//! Encodes a key column with several values per row, or with weights.

use std::ops::Range;

use crate::encode::column::{Column, Fault, RowFault, Scratch, key_of};
use crate::encode::narrow;
use crate::encode::notation::Notation;
use crate::encode::rules::Rules;
use crate::{Keep, Keys, Salt};

/// The most keys of one row, unless the schema has a `max_len`. Each needs a row in memory.
const KEYS_MAX: usize = 100_000;

/// A key and its weight, if it has one. `None` for a missing value.
type Item = Result<Option<(u64, Option<f32>)>, Fault>;

/// A key column with its optional weights, salt and length limit.
pub(super) struct Bag<'a> {
    pub(super) values: Column<'a>,
    /// The name and the values of the weight column.
    pub(super) weights: Option<(&'a str, Column<'a>)>,
    pub(super) separator: Option<&'a str>,
    pub(super) salt: Option<&'a Salt>,
    pub(super) max_len: Option<u32>,
    pub(super) keep: Keep,
    /// Whether the keys are taken from the end of each list.
    pub(super) backward: bool,
    pub(super) rules: &'a Rules,
}

impl Bag<'_> {
    /// Fails for a row that has several values, or a map.
    pub(super) fn require_single_values(&self, rows: usize) -> Result<(), RowFault> {
        let odd = if let Some((range, _)) = self.values.list() {
            (0..rows).find(|&row| range(row).len() > 1)
        } else if self.values.is_vector() || self.values.map().is_some() {
            (0..rows).find(|&row| !self.values.is_null(row))
        } else {
            None
        };
        let fault = "this is a list or an object, but the model was trained on single values";
        odd.map_or(Ok(()), |row| Err((row, fault.into())))
    }

    /// Fails for a row that has keys, unless the column is a map or a vector.
    pub(super) fn require_weights(&self, rows: usize) -> Result<(), RowFault> {
        if rows == 0 || self.values.is_vector() || self.values.map().is_some() {
            return Ok(());
        }
        let mut keys = Keys::default();
        self.append(rows, &mut keys)?;
        let fault = "these keys have no weights, but the model was trained on a map or a vector; \
                     pass one, or send a model server the weights as the tensor COLUMN__weights";
        let odd = (0..rows).find(|&row| !keys.row(row).is_empty());
        odd.map_or(Ok(()), |row| Err((row, fault.into())))
    }

    /// Appends all `rows` of the column.
    pub(super) fn append(&self, rows: usize, out: &mut Keys) -> Result<(), RowFault> {
        let salt = self.salt;
        let scratch = &mut Scratch::default();
        let has_own_weights = self.values.is_vector() || self.values.map().is_some();
        if has_own_weights
            && (self.weights.is_some() || self.separator.is_some())
            && let Some(row) = (0..rows).find(|&i| !self.values.is_null(i))
        {
            let fault = "a map or vector has its own keys and weights; remove `weights` and \
                         `separator` from the [[key]]";
            return Err((row, fault.into()));
        }
        if let Some(separator) = self.separator {
            let mut items = Vec::new();
            let mut weights = Vec::new();
            each_row(rows, out, |i, out| {
                if self.values.bytes(i).is_some_and(<[u8]>::is_empty) {
                    return Ok(());
                }
                split(&self.values, i, separator, &mut items);
                if let Some((_, column)) = self.weights.as_ref().filter(|_| !items.is_empty()) {
                    split(column, i, separator, &mut weights);
                    same_count(items.len(), weights.len())?;
                }
                self.push(0..items.len(), out, |at| {
                    let key = items[at].key(self.rules, salt, scratch)?;
                    self.weighted(key, |_| match weights[at] {
                        Part::Text(text, notation) => notation.number(text).map(Some),
                        Part::Value(column, row) => column.number(row),
                    })
                })
            })
        } else if let Some((range, items)) = self.values.list() {
            each_row(rows, out, |i, out| {
                let range = range(i);
                let mut first_weight = 0;
                let mut weights = items;
                // A null row must not depend on the type that other rows give its column.
                if let Some((_, column)) = &self.weights
                    && (column.is_list() || !range.is_empty())
                {
                    let (theirs, list) = column.list().ok_or("expected a list of weights")?;
                    same_count(range.len(), theirs(i).len())?;
                    (first_weight, weights) = (theirs(i).start, list);
                }
                self.push(0..range.len(), out, |at| {
                    let key = items.key(range.start + at, salt, scratch)?;
                    self.weighted(key, |_| weights.number(first_weight + at))
                })
            })
        } else if let (Some((range, [keys, values])), None) = (self.values.map(), &self.weights) {
            each_row(rows, out, |i, out| {
                self.push(range(i), out, |at| {
                    let Some(key) = keys.key(at, salt, scratch)? else { return Ok(None) };
                    let weight = values.number(at).and_then(|x| x.map(narrow).transpose());
                    let weight = weight.map_err(|fault| {
                        format!("the values of a map are the weights of its keys, but {fault}")
                    })?;
                    Ok(weight.map(|weight| (key, Some(weight))))
                })
            })
        } else if self.values.is_vector() && self.weights.is_none() {
            let mut entries = Vec::new();
            each_row(rows, out, |i, out| {
                self.values.nonzero(i, &mut entries)?;
                self.push(0..entries.len(), out, |at| {
                    let (index, value) = entries[at];
                    let digits = scratch.digits.format(index).as_bytes();
                    Ok(Some((key_of(digits, salt)?, Some(narrow(value)?))))
                })
            })
        } else if self.weights.is_some() {
            each_row(rows, out, |i, out| {
                if let Some((_, column)) = self.weights.as_ref().filter(|_| self.values.is_null(i))
                {
                    return same_count(0, column.list().map_or(0, |(range, _)| range(i).len()));
                }
                self.push(i..i + 1, out, |i| {
                    self.weighted(self.values.key(i, salt, scratch)?, |column| column.number(i))
                })
            })
        } else {
            self.values.keys(salt, out)
        }?;
        out.pad_weights();
        Ok(())
    }

    /// Appends the items in `range` that are not missing, up to the length limit.
    #[inline]
    fn push(
        &self,
        mut range: Range<usize>,
        out: &mut Keys,
        mut item: impl FnMut(usize) -> Item,
    ) -> Result<(), Fault> {
        let start = out.keys.len();
        let backward = self.backward;
        let wanted = self.max_len.map_or(KEYS_MAX + 1, |length| length as usize);
        while out.keys.len() - start < wanted
            && let Some(at) = if backward { range.next_back() } else { range.next() }
        {
            let Some((key, weight)) = item(at)? else { continue };
            if let Some(weight) = weight {
                // Earlier rows may come from a file in which the column has no weights.
                out.weights.resize(out.keys.len(), 1.0);
                out.weights.push(weight);
            }
            out.keys.push(key);
        }
        if self.max_len.is_none() && out.keys.len() - start > KEYS_MAX {
            return Err(format!(
                "the list has more than {KEYS_MAX} keys; shorten it, or set `max_len` for the \
                 [[key]] to the number of keys to keep"
            ));
        }
        if self.keep == Keep::Last {
            out.keys[start..].reverse();
            out.weights.get_mut(start..).unwrap_or_default().reverse();
        }
        Ok(())
    }

    /// Adds the weight that `read` finds, if there is a weight column. An error names that column.
    #[inline]
    fn weighted(
        &self,
        key: Option<u64>,
        read: impl FnOnce(&Column) -> Result<Option<f64>, Fault>,
    ) -> Item {
        let (Some(key), Some((name, column))) = (key, &self.weights) else {
            return Ok(key.map(|key| (key, None)));
        };
        let weight = read(column).and_then(|x| narrow(x.ok_or("the weight of a key is missing")?));
        Ok(Some((key, Some(weight.map_err(|fault| format!("weight column {name:?}: {fault}"))?))))
    }
}

fn each_row(
    rows: usize,
    out: &mut Keys,
    mut row: impl FnMut(usize, &mut Keys) -> Result<(), Fault>,
) -> Result<(), RowFault> {
    for i in 0..rows {
        row(i, out).map_err(|fault| (i, fault))?;
        out.end_row();
    }
    Ok(())
}

fn same_count(keys: usize, weights: usize) -> Result<(), Fault> {
    if keys == weights { Ok(()) } else { Err(format!("found {keys} keys but {weights} weights")) }
}

/// One value of a list, or of a text that has a separator.
#[derive(Clone, Copy)]
pub(super) enum Part<'c, 'a> {
    Text(&'a [u8], Notation),
    /// A row of a column that is not text.
    Value(&'c Column<'a>, usize),
}

impl Part<'_, '_> {
    /// Returns the key of this value, or `None` if it is missing.
    #[inline]
    pub(super) fn key(
        self,
        rules: &Rules,
        salt: Option<&Salt>,
        scratch: &mut Scratch,
    ) -> Result<Option<u64>, Fault> {
        match self {
            Self::Text(text, _) => {
                let text = rules.text(text, &mut scratch.text)?;
                text.map(|text| key_of(text, salt)).transpose()
            }
            Self::Value(column, row) => column.key(row, salt, scratch),
        }
    }
}

/// Replaces `parts` with those of a row. A list has the same parts as its joined text.
pub(super) fn split<'c, 'a>(
    column: &'c Column<'a>,
    row: usize,
    separator: &str,
    parts: &mut Vec<Part<'c, 'a>>,
) {
    parts.clear();
    let (rows, values) = match column.list() {
        Some((range, items)) => (range(row), items),
        None => (row..row + 1, column),
    };
    for row in rows {
        let Some(mut text) = values.bytes(row) else {
            parts.push(Part::Value(values, row));
            continue;
        };
        while let Some(at) = memchr::memmem::find(text, separator.as_bytes()) {
            parts.push(Part::Text(&text[..at], values.notation()));
            text = &text[at + separator.len()..];
        }
        parts.push(Part::Text(text, values.notation()));
    }
}
