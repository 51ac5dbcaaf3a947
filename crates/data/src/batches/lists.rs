//! Turns batches of a fixed size into batches of whole lists.

use std::collections::VecDeque;
use std::ops::Range;

use downpour_features::encode::lists::{SCATTERED, too_long};
use downpour_features::{Encoded, Error, Finished, Result};
use foldhash::HashSet;

use super::Batches;
use crate::{EpochBatches, row_in_file};

/// The number of lists after which the search for scattered ones starts again.
const SEEN_MAX: usize = 1 << 20;

impl Batches {
    /// Returns these batches, or batches of whole lists if the schema has a `group`. Those have at
    /// most as many rows, and a list with a malformed record has only gaps in them.
    pub(crate) fn with_whole_lists(self) -> EpochBatches {
        if !self.encoder.has_lists() {
            return Box::new(self);
        }
        let mut batches = ListBatches {
            pending: Encoded::empty(self.encoder.schema()),
            finished: VecDeque::new(),
            seen: HashSet::default(),
            source: self,
            has_ended: false,
        };
        let mut has_failed = false;
        Box::new(std::iter::from_fn(move || {
            let batch = if has_failed { Ok(None) } else { batches.advance() };
            has_failed |= batch.is_err();
            batch.transpose()
        }))
    }
}

struct ListBatches {
    source: Batches,
    has_ended: bool,
    /// The rows that are in no batch yet.
    pending: Encoded,
    /// The splits that have been read, each with a slot of `pending` before which it ends.
    finished: VecDeque<(usize, Finished)>,
    seen: HashSet<u64>,
}

impl ListBatches {
    fn advance(&mut self) -> Result<Option<Encoded>> {
        let lists = self.next_lists()?;
        if lists.is_empty() && self.finished.is_empty() {
            return Ok(None);
        }
        if self.seen.len() > SEEN_MAX {
            self.seen.clear();
        }
        let ids = Vec::from_iter(self.pending.list_ids());
        let mut batch = self.pending.empty_like();
        let mut end = 0;
        for slots in lists {
            end = slots.end;
            let rows = self.pending.rows_of(slots.clone());
            let id = ids[slots.clone()].iter().find_map(|id| *id).unwrap_or(0);
            if !self.seen.insert(id) && !rows.is_empty() {
                return Err(list_error(&self.pending, rows.start, SCATTERED.into()));
            }
            if rows.len() == slots.len() {
                batch.extend(&self.pending, rows);
            } else {
                slots.for_each(|_| batch.push_list_gap(Some(id)));
            }
        }
        while self.finished.front().is_some_and(|(slot, _)| *slot <= end) {
            batch.finished.extend(self.finished.pop_front().map(|(_, finished)| finished));
        }
        self.finished.iter_mut().for_each(|(slot, _)| *slot -= end);
        let mut rest = Encoded::empty(self.source.encoder.schema());
        rest.extend_slots(&self.pending, end..self.pending.slots());
        self.pending = rest;
        Ok(Some(batch))
    }

    /// Reads until the lists of the next batch are known, and returns their slots.
    fn next_lists(&mut self) -> Result<Vec<Range<usize>>> {
        let size = self.source.batch_size;
        let mut wanted = size;
        loop {
            while !self.has_ended && self.pending.slots() <= wanted {
                self.read()?;
            }
            let mut lists = self.pending.lists();
            let Some(first) = lists.first() else { return Ok(lists) };
            let rows = self.pending.rows_of(first.clone());
            let mut runs = self.pending.groups[rows.clone()].chunk_by(|one, other| one == other);
            if runs.any(|run| run.len() > size) {
                return Err(list_error(&self.pending, rows.start, too_long(size)));
            }
            // The last list may go on. A first one that exceeds the size here will be skipped.
            if self.has_ended || lists.len() > 1 {
                let fitting = lists.partition_point(|slots| slots.end <= size);
                lists.truncate(fitting.max(1));
                return Ok(lists);
            }
            wanted = 2 * self.pending.slots();
        }
    }

    fn read(&mut self) -> Result<()> {
        let Some(mut batch) = self.source.next().transpose()? else {
            self.has_ended = true;
            return Ok(());
        };
        let finished = std::mem::take(&mut batch.finished);
        if self.pending.slots() == 0 {
            self.pending = batch;
        } else {
            self.pending.extend_slots(&batch, 0..batch.slots());
        }
        let end = self.pending.slots();
        self.finished.extend(finished.into_iter().map(|finished| (end, finished)));
        Ok(())
    }
}

/// Returns an error about the list that has this `row` of `batch`.
pub(crate) fn list_error(batch: &Encoded, row: usize, reason: String) -> Error {
    let origin = &batch.origins[row];
    let row = row_in_file(&origin.split, origin.row);
    Error::Row { file: origin.split.file.clone(), row, reason }
}
