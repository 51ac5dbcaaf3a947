//! Moves the ends of a split to boundaries between lists (docs/internals/protocol.md 7.7).
//!
//! A split leaves its records before its first boundary to the previous split, and reads on into
//! the next split up to that one's first boundary. Two readers thus agree on each boundary without
//! reading backward, as the readers of lines do.

use std::sync::Arc;

use downpour_features::encode::lists::ListBoundary;
use downpour_features::{Chunk, Encoder, Result, Split};

use crate::{BatchReader, Dataset, Rejects};

/// Consecutive records, which may be from a later split than the one that was opened.
pub(crate) struct Run {
    pub(crate) split: Arc<Split>,
    pub(crate) chunk: Option<Chunk>,
    /// The number of each record that cannot be parsed, and the reason.
    pub(crate) unparsed: Vec<(u64, String)>,
}

/// Reads the whole lists that belong to a split.
pub(crate) struct ListReader {
    dataset: Arc<dyn Dataset>,
    encoder: Arc<Encoder>,
    /// The split that `chunks` reads.
    split: Arc<Split>,
    /// `None` after the last list.
    chunks: Option<BatchReader>,
    /// `None` if a record that cannot be parsed is an error.
    rejects: Option<Rejects>,
    /// Searches for the start of the first list, until it has found that.
    head: Option<ListBoundary>,
    /// Searches for the end of the last list, from the end of the split on.
    tail: Option<ListBoundary>,
}

impl ListReader {
    pub(crate) fn open(
        dataset: Arc<dyn Dataset>,
        encoder: Arc<Encoder>,
        split: Arc<Split>,
        skips_unparsed: bool,
    ) -> Result<Self> {
        let rejects = skips_unparsed.then(Rejects::default);
        let chunks = Some(open(&*dataset, &split, rejects.as_ref())?);
        let head = (!dataset.neighbors(&split)?.is_first).then(ListBoundary::default);
        Ok(Self { dataset, encoder, split, chunks, rejects, head, tail: None })
    }

    /// Returns the next records, or `None` after the last.
    pub(crate) fn read(&mut self) -> Result<Option<Run>> {
        while let Some(chunks) = &mut self.chunks {
            let chunk = chunks.next().transpose()?;
            let has_ended = chunk.is_none();
            let unparsed = self.take_unparsed(chunk.as_ref());
            let mut run = Run { split: self.split.clone(), chunk, unparsed };
            if self.head.is_some() || self.tail.is_some() {
                self.trim(&mut run);
            }
            if has_ended && self.chunks.is_some() {
                self.open_next()?;
            }
            if run.chunk.is_some() || !run.unparsed.is_empty() {
                return Ok(Some(run));
            }
        }
        Ok(None)
    }

    /// Returns the rejects up to the end of `chunk`. A reader may report some of them early.
    fn take_unparsed(&self, chunk: Option<&Chunk>) -> Vec<(u64, String)> {
        let Some(rejects) = &self.rejects else { return Vec::new() };
        let last = chunk.map_or(u64::MAX, |chunk| chunk.rows.last().copied().unwrap_or(0));
        let mut unparsed = Vec::from_iter(rejects.lock().extract_if(.., |(row, _)| *row <= last));
        unparsed.sort_unstable();
        unparsed
    }

    /// Removes the records that belong to other splits.
    fn trim(&mut self, run: &mut Run) {
        let mut ids = Vec::from_iter(run.unparsed.iter().map(|(row, _)| (*row, None)));
        if let Some(chunk) = &run.chunk {
            ids.extend(self.encoder.list_ids(&run.split, chunk));
        }
        ids.sort_unstable();
        let start = self.head.as_mut().map_or(Some(0), |head| head.find(&ids));
        let end = self.tail.as_mut().and_then(|tail| tail.find(&ids));
        if start.is_some() {
            self.head = None;
        }
        // Any later boundary is also the first one of the next split.
        let has_no_list = self.head.is_some() && self.tail.is_some() && !ids.is_empty();
        if end.is_some() || has_no_list {
            self.chunks = None;
        }
        let own = start.unwrap_or(u64::MAX)..end.unwrap_or(u64::MAX);
        run.unparsed.retain(|(row, _)| own.contains(row));
        run.chunk = run.chunk.take().and_then(|chunk| {
            let first = chunk.rows.partition_point(|&row| row < own.start);
            let stop = chunk.rows.partition_point(|&row| row < own.end);
            (first < stop).then(|| chunk.slice(first, stop - first))
        });
    }

    fn open_next(&mut self) -> Result<()> {
        self.chunks = None;
        if self.head.is_some_and(|head| !head.may_be_next()) {
            return Ok(());
        }
        let Some(next) = self.dataset.neighbors(&self.split)?.next else { return Ok(()) };
        // A plan of its own leaves the dataset's decoder to the next reader of a whole split.
        let planned = self.dataset.planned(std::slice::from_ref(&next));
        let dataset = planned.unwrap_or_else(|| self.dataset.clone());
        self.chunks = Some(open(&*dataset, &next, self.rejects.as_ref())?);
        self.split = Arc::new(next);
        self.tail.get_or_insert_default();
        Ok(())
    }
}

pub(crate) fn open(
    dataset: &dyn Dataset,
    split: &Split,
    rejects: Option<&Rejects>,
) -> Result<BatchReader> {
    match rejects {
        Some(rejects) => dataset.open_with_rejects(split, rejects.clone()),
        None => dataset.open(split),
    }
}
