mod lists;
mod read_ahead;

use std::collections::VecDeque;
use std::iter::Peekable;
use std::sync::Arc;

use downpour_features::{Encoded, Encoder, Finished, Result, Split};
use downpour_threads::Pool;

use crate::{Dataset, InputWatcher};
pub(crate) use lists::list_error;
use read_ahead::{Piece, SplitRows, Upcoming, read_ahead};

/// An iterator over the rows of some splits, in their order and in batches of a fixed size.
///
/// A batch may span several splits. The last batch may be short, or empty if it only reports splits
/// without rows in [`Encoded::finished`]. The iterator ends after the first error.
pub struct Batches {
    dataset: Arc<dyn Dataset>,
    encoder: Arc<Encoder>,
    splits: Peekable<Box<dyn Iterator<Item = Split> + Send>>,
    /// The threads that read several splits at once.
    pool: Option<&'static Pool>,
    /// The splits that come before those in `splits`.
    upcoming: VecDeque<Upcoming>,
    batch_size: usize,
    reading: Option<OpenSplit>,
    building: Encoded,
    watcher: Option<InputWatcher>,
    failure: Option<downpour_features::Error>,
    failed: bool,
}

/// The split that is being read.
struct OpenSplit {
    rows: SplitRows,
    /// Rows that have been read, but are in no batch yet.
    piece: Option<Piece>,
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
        let splits: Box<dyn Iterator<Item = Split> + Send> = Box::new(splits.into_iter());
        Self {
            dataset,
            encoder: encoder.into(),
            splits: splits.peekable(),
            pool: None,
            upcoming: VecDeque::new(),
            batch_size: batch_size.max(1),
            reading: None,
            building,
            watcher: None,
            failure: None,
            failed: false,
        }
    }

    /// Reads and encodes several splits at once, if `pool` has several threads. The batches stay
    /// the same. Each thread holds up to 32 MiB of rows that no batch has asked for yet.
    #[must_use]
    pub fn in_pool(self, pool: &'static Pool) -> Self {
        Self { pool: (pool.threads() > 1).then_some(pool), ..self }
    }

    /// Makes room for the first batch, which would be copied several times as it grows.
    pub(crate) fn expecting(mut self, rows: usize) -> Self {
        self.building.reserve(self.encoder.schema(), rows.min(self.batch_size));
        self
    }

    pub(crate) fn watched_by(self, watcher: Option<InputWatcher>) -> Self {
        Self { watcher, ..self }
    }

    /// Builds the next batch, which is short if the splits run out. Returns `None` if no rows
    /// remain.
    fn advance(&mut self) -> Result<Option<Encoded>> {
        while self.building.slots() < self.batch_size {
            if let Some(reading) = &mut self.reading {
                if let Some(piece) = reading.piece.take() {
                    self.take_rows(piece)?;
                } else {
                    self.read()?;
                }
            } else if let Some(rows) = self.next_split().transpose()? {
                self.reading = Some(OpenSplit { rows, piece: None });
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
        if self.reading.as_ref().is_some_and(|reading| reading.piece.is_none()) {
            self.failure = self.read().err();
        }
        let empty = self.building.empty_like();
        Ok(Some(std::mem::replace(&mut self.building, empty)))
    }

    fn next_split(&mut self) -> Option<Result<SplitRows>> {
        if let Some(pool) = self.pool.filter(|_| self.upcoming.is_empty()) {
            self.upcoming = read_ahead(pool, &self.dataset, &self.encoder, &mut self.splits);
        }
        let split = match self.upcoming.pop_front() {
            Some(Upcoming::Opened(rows)) => return Some(rows.map(|rows| *rows)),
            Some(Upcoming::Unread(split)) => split,
            None => self.splits.next()?,
        };
        Some(SplitRows::open(&self.dataset, &self.encoder, split))
    }

    /// Takes as many rows of `piece` as the batch needs.
    fn take_rows(&mut self, piece: Piece) -> Result<()> {
        let Some(reading) = &mut self.reading else { return Ok(()) };
        let room = self.batch_size - self.building.slots();
        let first = self.building.rows();
        match piece {
            Piece::Raw(chunk) if chunk.rows.len() <= room => {
                reading.rows.reader.append(&mut self.building, &chunk)?;
            }
            Piece::Raw(chunk) => {
                reading.rows.reader.append(&mut self.building, &chunk.slice(0, room))?;
                reading.piece = Some(Piece::Raw(chunk.slice(room, chunk.rows.len() - room)));
            }
            Piece::Encoded { rows, start } => {
                let end = start + room.min(rows.slots() - start);
                self.building.extend_slots(&rows, start..end);
                reading.piece = (end < rows.slots()).then_some(Piece::Encoded { rows, start: end });
            }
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
        reading.piece = reading.rows.read()?;
        if reading.piece.is_none() {
            let reader = &mut reading.rows.reader;
            let split = reader.split.clone();
            let malformed = std::mem::take(&mut reader.malformed);
            self.building.finished.push(Finished { split, malformed, rows: reader.records });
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
