use std::sync::Arc;

use downpour_features::{Chunk, Encoded, Encoder, Finished, Result, Split};

use crate::split_reader::SplitReader;
use crate::{Dataset, InputWatcher};

/// An iterator over the rows of some splits, in their order and in batches of a fixed size.
///
/// A batch may span several splits. The last batch may be short, or empty if it only reports splits
/// without rows in [`Encoded::finished`]. The iterator ends after the first error.
pub struct Batches {
    dataset: Arc<dyn Dataset>,
    encoder: Arc<Encoder>,
    splits: Box<dyn Iterator<Item = Split> + Send>,
    batch_size: usize,
    reading: Option<OpenSplit>,
    building: Encoded,
    watcher: Option<InputWatcher>,
    failure: Option<downpour_features::Error>,
    failed: bool,
}

/// The split that is being read.
struct OpenSplit {
    reader: SplitReader,
    /// Rows that have been read but not yet encoded.
    chunk: Option<Chunk>,
}

impl Batches {
    /// Creates an iterator that reads `splits` from `dataset` in the given order.
    pub fn new(
        dataset: Arc<dyn Dataset>,
        encoder: Encoder,
        splits: impl IntoIterator<Item = Split, IntoIter: Send + 'static>,
        batch_size: usize,
    ) -> Self {
        let building = Encoded::empty(encoder.schema());
        Self {
            dataset,
            encoder: encoder.into(),
            splits: Box::new(splits.into_iter()),
            batch_size: batch_size.max(1),
            reading: None,
            building,
            watcher: None,
            failure: None,
            failed: false,
        }
    }

    pub(crate) fn watched_by(self, watcher: Option<InputWatcher>) -> Self {
        Self { watcher, ..self }
    }

    /// Builds the next batch, which is short if the splits run out. Returns `None` if no rows
    /// remain.
    fn advance(&mut self) -> Result<Option<Encoded>> {
        while self.building.slots() < self.batch_size {
            if let Some(reading) = &mut self.reading {
                if let Some(chunk) = reading.chunk.take() {
                    self.take_rows(chunk)?;
                } else {
                    self.read()?;
                }
            } else if let Some(split) = self.splits.next() {
                let reader = SplitReader::open(self.dataset.clone(), &self.encoder, split)?;
                self.reading = Some(OpenSplit { reader, chunk: None });
            } else {
                self.watcher.iter_mut().for_each(InputWatcher::end_period);
                if self.building.slots() == 0 && self.building.finished.is_empty() {
                    return Ok(None);
                }
                break;
            }
        }
        self.enforce_limits()?;
        // Read ahead so that the end of a split is reported with this batch. There may be no next
        // batch.
        if self.reading.as_ref().is_some_and(|reading| reading.chunk.is_none()) {
            self.failure = self.read().err();
        }
        let empty = self.building.empty_like();
        Ok(Some(std::mem::replace(&mut self.building, empty)))
    }

    /// Encodes as many rows of `chunk` as the batch needs.
    fn take_rows(&mut self, chunk: Chunk) -> Result<()> {
        let Some(reading) = &mut self.reading else { return Ok(()) };
        let rows = chunk.rows.len();
        let count = rows.min(self.batch_size - self.building.slots());
        let first = self.building.rows();
        if count == rows {
            reading.reader.append(&mut self.building, &chunk)?;
        } else {
            reading.reader.append(&mut self.building, &chunk.slice(0, count))?;
            reading.chunk = Some(chunk.slice(count, rows - count));
        }
        let Some(watcher) = &mut self.watcher else { return Ok(()) };
        watcher.add(&self.building, &Vec::from_iter(first..self.building.rows()))
    }

    fn enforce_limits(&mut self) -> Result<()> {
        self.watcher.as_mut().map_or(Ok(()), InputWatcher::enforce_limits)
    }

    /// Reads the next chunk, or records that the current split is exhausted.
    fn read(&mut self) -> Result<()> {
        let Some(reading) = &mut self.reading else { return Ok(()) };
        reading.chunk = reading.reader.read()?;
        if reading.chunk.is_none() {
            let split = reading.reader.split.clone();
            let malformed = std::mem::take(&mut reading.reader.malformed);
            self.building.finished.push(Finished {
                split,
                malformed,
                rows: reading.reader.records,
            });
            self.reading = None;
            self.enforce_limits()?;
        }
        Ok(())
    }
}

impl Iterator for Batches {
    type Item = Result<Encoded>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let outcome = match self.failure.take() {
            Some(error) => Err(error),
            None => self.advance(),
        };
        self.failed = outcome.is_err();
        outcome.transpose()
    }
}
