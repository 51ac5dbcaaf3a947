//! Finds the lists of a schema with a `group` column (docs/reference/schema.md#lists).

use std::ops::Range;

use super::Rows;
use crate::encode::column::Scratch;
use crate::{Chunk, Encoded, Encoder, Salt, Split};

/// The hashed `group` of a record, or `None` if it cannot be read.
pub type ListId = Option<u64>;

/// Finds the records that begin a new list.
///
/// A record whose ID cannot be read may belong to the list before it or to the one after it. There
/// is no boundary next to it, so both lists are skipped with it.
#[derive(Clone, Copy, Debug, Default)]
pub struct ListBoundary {
    previous: ListId,
}

impl ListBoundary {
    /// Takes the next record, and returns true if a list has ended before it.
    pub fn is_before(&mut self, id: ListId) -> bool {
        let previous = std::mem::replace(&mut self.previous, id);
        previous.zip(id).is_some_and(|(previous, id)| previous != id)
    }

    /// Takes numbered records until one of them follows a boundary, and returns its number.
    pub fn find(&mut self, records: &[(u64, ListId)]) -> Option<u64> {
        records.iter().find(|(_, id)| self.is_before(*id)).map(|(row, _)| *row)
    }

    /// Returns true if there can be a boundary before the next record.
    #[must_use]
    pub fn may_be_next(&self) -> bool {
        self.previous.is_some()
    }
}

/// Divides `0..count` at the boundaries between `records`, each of which comes with its index.
pub fn list_ranges(
    records: impl IntoIterator<Item = (usize, ListId)>,
    count: usize,
) -> Vec<Range<usize>> {
    let mut boundary = ListBoundary::default();
    let mut ranges = Vec::new();
    let mut start = 0;
    for (index, id) in records {
        if boundary.is_before(id) {
            ranges.push(start..index);
            start = index;
        }
    }
    ranges.extend((start < count).then_some(start..count));
    ranges
}

/// Describes a list that no batch of `batch_size` rows can hold.
#[must_use]
pub fn too_long(batch_size: usize) -> String {
    format!(
        "this row's list has more than {batch_size} rows, so no batch can hold it; raise the batch \
         size, or choose a `group` with shorter lists"
    )
}

/// Describes a list whose rows are not adjacent.
pub const SCATTERED: &str = "this row's list is scattered: the same `group` occurs again after \
    other lists; write the rows of each list together, and give each list an ID of its own";

impl Encoder {
    /// Returns true if the schema has a `group` column.
    #[must_use]
    pub fn has_lists(&self) -> bool {
        self.schema.spec().group.is_some()
    }

    /// Returns the number and the list of each row of `chunk`, except for those that the schema's
    /// condition leaves out. Invalid rows are included, and [`Encoder::append`] reports them.
    #[must_use]
    pub fn list_ids(&self, split: &Split, chunk: &Chunk) -> Vec<(u64, ListId)> {
        let Some(name) = &self.schema.spec().group else { return Vec::new() };
        let count = chunk.rows.len();
        let selected = match self.schema.filter(split, chunk, self.reads_stream) {
            Ok(selected) => selected,
            Err(_) if count > 1 => {
                let mut ids = self.list_ids(split, &chunk.slice(0, count / 2));
                ids.extend(self.list_ids(split, &chunk.slice(count / 2, count - count / 2)));
                return ids;
            }
            Err(_) => None,
        };
        let chunk = selected.as_ref().unwrap_or(chunk);
        let rows = Rows::new(self, split, chunk);
        let column = rows.column(name).ok();
        let salt = Salt::new("");
        let mut scratch = Scratch::default();
        let mut ids = Vec::with_capacity(count);
        for (index, &row) in chunk.rows.iter().enumerate() {
            let id = match &column {
                Some(column) => {
                    column.text(index, &mut scratch).ok().flatten().map(|text| salt.key(text))
                }
                None => None,
            };
            ids.push((row, id));
        }
        ids
    }
}

impl Encoded {
    /// Returns the list of each slot. The schema must have a `group`.
    pub fn list_ids(&self) -> impl Iterator<Item = ListId> {
        let mut gaps = self.gaps.iter().zip(&self.gap_groups).peekable();
        let mut rows = self.groups.iter();
        (0..self.slots()).map(move |slot| match gaps.next_if(|(gap, _)| **gap == slot) {
            Some((_, id)) => *id,
            None => rows.next().copied(),
        })
    }

    /// Returns the slots of each list. The schema must have a `group`.
    #[must_use]
    pub fn lists(&self) -> Vec<Range<usize>> {
        list_ranges(self.list_ids().enumerate(), self.slots())
    }

    /// Appends the slot of a skipped record of a list.
    pub fn push_list_gap(&mut self, id: ListId) {
        self.gaps.push(self.slots());
        self.gap_groups.push(id);
    }
}
