use std::sync::Arc;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use crate::encode::encoded::Row;
use crate::{BatchReader, Chunk, Dataset, Encoded, Encoder, Finished, Result, Split};

/// Batching and shuffling options for [`Batches`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchOptions {
    /// Number of rows in every batch except the last.
    pub batch_size: usize,
    /// Size of the shuffle buffer, in rows. 0 disables shuffling and keeps the file order.
    pub shuffle_rows: usize,
    /// Shuffle seed. The same seed and splits produce the same batches.
    pub seed: u64,
}

/// An iterator over batches of exactly [`BatchOptions::batch_size`] rows. A batch may span several
/// splits.
///
/// Splits are requested one at a time, so the split iterator may lease them on demand. When it
/// returns `None`, the remaining rows are yielded as a shorter batch, followed by `None`. A later
/// call to `next` requests splits again. The last batch may be empty if it only reports splits
/// without rows in [`Encoded::finished`]. The iterator ends after the first error.
pub struct Batches {
    dataset: Arc<dyn Dataset>,
    encoder: Encoder,
    splits: Box<dyn Iterator<Item = Split> + Send>,
    options: BatchOptions,
    reading: Option<OpenSplit>,
    building: Encoded,
    shuffle: Shuffle,
    failure: Option<crate::Error>,
    failed: bool,
}

/// The split that is being read.
struct OpenSplit {
    split: Arc<Split>,
    reader: BatchReader,
    /// Rows that have been read but not yet encoded.
    chunk: Option<Chunk>,
    /// Number of rows read so far.
    rows: u64,
}

impl Batches {
    /// Creates an iterator that reads `splits` from `dataset` in the given order.
    pub fn new(
        dataset: Arc<dyn Dataset>,
        encoder: Encoder,
        splits: impl IntoIterator<Item = Split, IntoIter: Send + 'static>,
        options: BatchOptions,
    ) -> Self {
        let building = Encoded::empty(encoder.schema());
        Self {
            dataset,
            shuffle: Shuffle::new(options.seed),
            encoder,
            splits: Box::new(splits.into_iter()),
            options: BatchOptions { batch_size: options.batch_size.max(1), ..options },
            reading: None,
            building,
            failure: None,
            failed: false,
        }
    }

    /// Builds the next batch, which is short if the splits run out. Returns `None` if no rows
    /// remain.
    fn advance(&mut self) -> Result<Option<Encoded>> {
        while self.building.rows() < self.options.batch_size {
            let wanted = self.options.batch_size - self.building.rows();
            if self.shuffle.rows() > self.options.shuffle_rows {
                let spare = self.shuffle.rows() - self.options.shuffle_rows;
                self.shuffle.draw(spare.min(wanted), &mut self.building);
            } else if let Some(reading) = &mut self.reading {
                if let Some(chunk) = reading.chunk.take() {
                    self.take_rows(chunk)?;
                } else {
                    self.read()?;
                }
            } else if let Some(split) = self.splits.next() {
                let split = Arc::new(split);
                let reader = self.dataset.open(&split)?;
                if self.options.shuffle_rows > 0 {
                    self.shuffle.start_split(&split);
                }
                self.reading = Some(OpenSplit { split, reader, chunk: None, rows: 0 });
            } else if self.shuffle.rows() > 0 {
                self.shuffle.draw(self.shuffle.rows().min(wanted), &mut self.building);
            } else if self.building.rows() > 0 || !self.building.finished.is_empty() {
                break;
            } else {
                return Ok(None);
            }
        }
        // Read ahead so that the end of a split is reported with this batch. There may be no next
        // batch.
        if self.reading.as_ref().is_some_and(|reading| reading.chunk.is_none()) {
            self.failure = self.read().err();
        }
        let empty = self.building.empty_like();
        Ok(Some(std::mem::replace(&mut self.building, empty)))
    }

    /// Encodes as many rows of `chunk` as the batch needs, or all of them into the shuffle buffer.
    fn take_rows(&mut self, chunk: Chunk) -> Result<()> {
        let Some(reading) = &mut self.reading else { return Ok(()) };
        if self.options.shuffle_rows > 0 {
            return self.shuffle.fill(&self.encoder, &reading.split, &chunk);
        }
        let rows = chunk.rows.len();
        let count = rows.min(self.options.batch_size - self.building.rows());
        if count == rows {
            return self.encoder.append(&mut self.building, &reading.split, &chunk);
        }
        self.encoder.append(&mut self.building, &reading.split, &chunk.slice(0, count))?;
        reading.chunk = Some(chunk.slice(count, rows - count));
        Ok(())
    }

    /// Reads the next chunk, or records that the current split is exhausted.
    fn read(&mut self) -> Result<()> {
        let Some(reading) = &mut self.reading else { return Ok(()) };
        reading.chunk = reading.reader.next().transpose()?;
        if let Some(chunk) = &reading.chunk {
            reading.rows += chunk.batch.num_rows() as u64;
        } else {
            if self.options.shuffle_rows == 0 {
                let split = reading.split.clone();
                let rows = reading.rows;
                self.building.finished.push(Finished { split, rows });
            } else {
                self.building.finished.extend(self.shuffle.end_split(&reading.split));
            }
            self.reading = None;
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

/// A shuffle buffer.
struct Shuffle {
    /// The rows that have not been drawn.
    waiting: Vec<Row>,
    splits: Vec<BufferedSplit>,
    rng: SplitMix64,
}

/// A split that has rows in the shuffle buffer or is still being read.
struct BufferedSplit {
    split: Arc<Split>,
    rows: usize,
    /// Number of rows read from the split, including those already drawn.
    all_rows: u64,
    read: bool,
}

impl Shuffle {
    fn new(seed: u64) -> Self {
        Self { waiting: Vec::new(), splits: Vec::new(), rng: SplitMix64::seed_from_u64(seed) }
    }

    fn rows(&self) -> usize {
        self.waiting.len()
    }

    fn start_split(&mut self, split: &Arc<Split>) {
        self.splits.push(BufferedSplit { split: split.clone(), rows: 0, all_rows: 0, read: false });
    }

    fn position(&self, split: &Arc<Split>) -> Option<usize> {
        self.splits.iter().rposition(|waiting| Arc::ptr_eq(&waiting.split, split))
    }

    fn fill(&mut self, encoder: &Encoder, split: &Arc<Split>, chunk: &Chunk) -> Result<()> {
        self.waiting.extend(encoder.encode(split, chunk)?.unbatch());
        if let Some(at) = self.position(split) {
            self.splits[at].rows += chunk.rows.len();
            self.splits[at].all_rows += chunk.rows.len() as u64;
        }
        Ok(())
    }

    /// Moves `count` random rows into `batch` and reports the splits whose last row was among them.
    fn draw(&mut self, count: usize, batch: &mut Encoded) {
        let rng = &mut self.rng;
        let waiting = &mut self.waiting;
        // The high half of a 64 × 64-bit product gives a uniform index without a division.
        let mut below = |n: usize| ((u128::from(rng.next_u64()) * n as u128) >> 64) as usize;
        let mut draw = |_| waiting.swap_remove(below(waiting.len()));
        // Drawing all rows first lets their cache misses overlap.
        for row in Vec::from_iter((0..count).map(&mut draw)) {
            if let Some(at) = self.position(&row.origin.split) {
                self.splits[at].rows -= 1;
                batch.finished.extend(self.take_if_finished(at));
            }
            batch.push(row);
        }
    }

    /// Marks `split` as fully read. Returns it if none of its rows remain in the buffer.
    fn end_split(&mut self, split: &Arc<Split>) -> Option<Finished> {
        let at = self.position(split)?;
        self.splits[at].read = true;
        self.take_if_finished(at)
    }

    fn take_if_finished(&mut self, at: usize) -> Option<Finished> {
        let BufferedSplit { rows, read, .. } = self.splits[at];
        (rows == 0 && read).then(|| {
            let BufferedSplit { split, all_rows, .. } = self.splits.remove(at);
            Finished { split, rows: all_rows }
        })
    }
}
