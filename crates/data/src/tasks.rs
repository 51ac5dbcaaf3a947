//! Divides an epoch into tasks, and reads them (docs/internals/protocol.md 7.7).
//!
//! The splits of a dataset are dealt into *shuffle buffers*, so that each buffer has splits from
//! all over the data. The rows of a buffer are shuffled together, and each of its tasks is a range
//! of whole batches of the result. The rows of a task and their order thus depend only on the
//! [`TaskLayout`], the epoch and the task's position.
//!
//! Tasks can be small and well mixed, and yet a worker that trains a whole buffer decodes each
//! split once. The price is that every worker that shares a buffer decodes all of it.
//!
//! A bucket delivers a large row group only as a whole. Its splits are therefore dealt to nearby
//! buffers, a *stripe*, during which the reader keeps a local copy.
//!
//! Shuffling blocks and then the rows of a few blocks is CorgiPile (Xu et al., SIGMOD 2022).

mod buffer;
mod layout;

use std::ops::Range;
use std::sync::Arc;

use downpour_features::encode::lists::too_long;
use downpour_features::{Encoded, Encoder, Finished, Result, Schema, Split};
use downpour_threads::DECODING;

use buffer::ShuffleBuffer;
pub use layout::{TaskLayout, permutation};

use crate::batches::list_error;
use crate::{Batches, Dataset, InputWatcher, prefetching};

/// Reads the tasks of one epoch, in any order. It keeps at most two buffers in memory.
pub struct TaskReader {
    dataset: Arc<dyn Dataset>,
    schema: Schema,
    layout: TaskLayout,
    epoch: u64,
    /// The splits of each buffer.
    splits: Vec<Vec<Split>>,
    /// The buffers for which `dataset` is [staged](Dataset::staged).
    stripe: Range<usize>,
    current: Option<ShuffleBuffer>,
    /// The buffer that was prefetched, or else the previous one.
    other: Option<ShuffleBuffer>,
    position: u32,
    /// The task's unread rows in the block that the current buffer holds.
    unread: Range<usize>,
    /// The number of the task's rows that must still be skipped.
    skip_rows: u64,
    watcher: Option<InputWatcher>,
}

impl TaskReader {
    /// Creates a reader of `splits`, which must be in the order of the dataset.
    #[must_use]
    pub fn new(
        dataset: Arc<dyn Dataset>,
        schema: Schema,
        splits: Vec<Split>,
        layout: TaskLayout,
        epoch: u64,
    ) -> Self {
        let splits = layout.assign(dataset.as_ref(), splits, epoch);
        Self {
            dataset: dataset.planned(&splits.concat()).unwrap_or(dataset),
            splits,
            schema,
            layout,
            epoch,
            stripe: 0..0,
            current: None,
            other: None,
            position: 0,
            unread: 0..0,
            skip_rows: 0,
            watcher: None,
        }
    }

    /// Shows the rows of each buffer to a clone of `watcher`, before they are shuffled.
    #[must_use]
    pub fn watched_by(self, watcher: Option<InputWatcher>) -> Self {
        Self { watcher, ..self }
    }

    /// Returns true if this is a reader of `epoch` with `layout`.
    #[must_use]
    pub fn reads(&self, layout: TaskLayout, epoch: u64) -> bool {
        self.layout == layout && self.epoch == epoch
    }

    /// Moves to the task at `position`, after its first `offset` rows.
    ///
    /// # Errors
    /// Fails if the epoch has no such task, or if a thread cannot be started.
    pub fn seek(&mut self, position: u32, offset: u64) -> Result<()> {
        let number = self.layout.buffer(position);
        if !is_ready(self.current.as_ref(), number) {
            self.prefetch(position)?;
            std::mem::swap(&mut self.current, &mut self.other);
        }
        self.position = position;
        self.skip_rows = offset;
        self.select_rows();
        Ok(())
    }

    /// Starts to decode the buffer of the task at `position` in the background.
    ///
    /// # Errors
    /// Fails as [`TaskReader::seek`] does.
    pub fn prefetch(&mut self, position: u32) -> Result<()> {
        let number = self.layout.buffer(position);
        if !is_ready(self.current.as_ref(), number) && !is_ready(self.other.as_ref(), number) {
            self.stage(self.layout.stripe(number));
            self.other = Some(ShuffleBuffer::open(self, number)?);
        }
        Ok(())
    }

    fn stage(&mut self, stripe: Range<usize>) {
        if self.layout.shape().stripe_buffers > 0
            && self.stripe != stripe
            && let Some(buffers) = self.splits.get(stripe.clone())
            && let Some(staged) = self.dataset.staged(&buffers.concat())
        {
            self.dataset = staged;
            self.stripe = stripe;
        }
    }

    /// Appends rows of the task to `batch` until that has `batch_size` slots or the task ends.
    /// Returns true if the task has more rows. With a `group`, it appends only whole lists.
    ///
    /// `observe` receives all rows that are decoded, including those of the buffer's other tasks.
    ///
    /// # Errors
    /// Fails if a split of the task's buffer cannot be read or encoded, or if a list is scattered
    /// or longer than a batch.
    pub fn fill(
        &mut self,
        batch: &mut Encoded,
        batch_size: usize,
        mut observe: impl FnMut(&Encoded),
    ) -> Result<bool> {
        if self.schema.spec().group.is_some() {
            return self.fill_with_lists(batch, batch_size, observe);
        }
        while self.available(&mut observe)? > 0
            && let Some(buffer) = &self.current
        {
            // No batch may consist only of skipped records.
            let used = if batch.rows() == 0 { batch.slots() % batch_size } else { batch.slots() };
            let room = batch_size.saturating_sub(used);
            let mut end = self.unread.end.min(self.unread.start.saturating_add(room));
            if buffer.block.rows_of(end..self.unread.end).is_empty() {
                end = self.unread.end;
            }
            batch.extend_slots(&buffer.block, self.unread.start..end);
            self.unread.start = end;
            if !self.unread.is_empty() && batch.rows() > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn fill_with_lists(
        &mut self,
        batch: &mut Encoded,
        batch_size: usize,
        mut observe: impl FnMut(&Encoded),
    ) -> Result<bool> {
        while self.available(&mut observe)? > 0
            && let Some(ShuffleBuffer { block, lists, .. }) = &self.current
        {
            let start = self.unread.start;
            let first = lists.partition_point(|list| list.end <= start);
            let stop = lists.partition_point(|list| list.end <= self.unread.end);
            let mut has_rows = batch.rows() > 0;
            // A skipped list always fits, because no batch may consist only of skipped records.
            for list in &lists[first..stop] {
                let rows = block.rows_of(list.clone());
                if rows.len() > batch_size {
                    return Err(list_error(block, rows.start, too_long(batch_size)));
                }
                if has_rows && !rows.is_empty() && batch.slots() + list.end - start > batch_size {
                    batch.extend_slots(block, start..list.start);
                    self.unread.start = list.start;
                    return Ok(true);
                }
                has_rows |= !rows.is_empty();
            }
            batch.extend_slots(block, self.unread.clone());
            self.unread.start = self.unread.end;
        }
        Ok(false)
    }

    /// Returns the number of the task's unread slots in the next block that has any.
    ///
    /// # Errors
    /// Fails as [`TaskReader::fill`] does, which also describes `observe`.
    pub fn available(&mut self, mut observe: impl FnMut(&Encoded)) -> Result<usize> {
        while self.unread.is_empty()
            && let Some(buffer) = &mut self.current
            && buffer.advance()?
        {
            observe(&buffer.block);
            self.select_rows();
        }
        Ok(self.unread.len())
    }

    fn select_rows(&mut self) {
        self.unread = match &self.current {
            None => 0..0,
            Some(buffer) if buffer.lists.is_empty() => {
                self.layout.rows_of(self.position, buffer.block.slots())
            }
            Some(buffer) => self.layout.rows_of_lists(self.position, &buffer.lists),
        };
        let skipped = self.skip_rows.min(self.unread.len() as u64);
        self.unread.start += skipped as usize;
        self.skip_rows -= skipped;
    }
}

fn is_ready(buffer: Option<&ShuffleBuffer>, number: u32) -> bool {
    buffer.is_some_and(|buffer| buffer.number == number && buffer.is_at_start())
}

/// Options for [`read_epoch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochOptions {
    /// The number of rows in every batch except the last.
    pub batch_size: usize,
    /// The shuffle seed, or `None` to keep the order of the splits.
    pub seed: Option<u64>,
    /// The number of the epoch. Each epoch is shuffled differently.
    pub epoch: u64,
    /// The mean size of an encoded row, which limits the rows of a shuffle. 0 if it is unknown.
    pub row_bytes: u64,
}

/// The batches of an epoch. The iterator ends after the first error.
pub type EpochBatches = Box<dyn Iterator<Item = Result<Encoded>> + Send>;

/// Reads all rows of `splits`, for a reader that shares them with no other.
///
/// Only the last batch may be short, unless the schema has a `group`. A batch may be empty if it
/// only reports [`Encoded::finished`].
///
/// # Errors
/// Fails if the dataset cannot list its splits.
pub fn read_epoch(
    dataset: Arc<dyn Dataset>,
    schema: Schema,
    splits: Vec<Split>,
    options: EpochOptions,
) -> Result<EpochBatches> {
    let EpochOptions { batch_size, seed, epoch, row_bytes } = options;
    if seed.is_none() {
        let splits = prefetching(dataset.clone(), splits);
        let batches = Batches::new(dataset, Encoder::new(schema), splits, batch_size);
        return Ok(batches.in_pool(&DECODING).with_whole_lists());
    }
    let layout = TaskLayout::new(dataset.as_ref(), &splits, batch_size, row_bytes, seed)?;
    let mut reader = TaskReader::new(dataset, schema, splits, layout, epoch);
    reader.seek(0, 0)?;
    Ok(Box::new(AllTasks { reader, decoded: Vec::new(), has_ended: false }))
}

/// Reads the tasks of an epoch in turn, into batches that may span several of them.
struct AllTasks {
    reader: TaskReader,
    decoded: Vec<Finished>,
    has_ended: bool,
}

impl AllTasks {
    fn next_batch(&mut self) -> Result<Encoded> {
        let layout = self.reader.layout;
        let mut batch = Encoded::empty(&self.reader.schema);
        let mut observe = |block: &Encoded| self.decoded.extend_from_slice(&block.finished);
        while !self.reader.fill(&mut batch, layout.batch_size() as usize, &mut observe)? {
            let next = self.reader.position + 1;
            if next == layout.tasks() {
                self.has_ended = true;
                batch.finished = std::mem::take(&mut self.decoded);
                return Ok(batch);
            }
            self.reader.seek(next, 0)?;
        }
        let in_next_buffer = self.reader.position.saturating_add(layout.buffer_tasks());
        if in_next_buffer < layout.tasks() {
            self.reader.prefetch(in_next_buffer)?;
        }
        Ok(batch)
    }
}

impl Iterator for AllTasks {
    type Item = Result<Encoded>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }
        Some(self.next_batch().inspect_err(|_| self.has_ended = true))
    }
}
