//! Reads and encodes the next splits on several threads.
//!
//! Each split has the reader and the chunks that it would have on one thread, and its results are
//! kept in their order. Neither the rows nor the first error thus depend on the number of threads.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::sync::Arc;

use downpour_features::{Chunk, Encoded, Encoder, Result, Split};
use downpour_threads::Pool;

use crate::Dataset;
use crate::split_reader::SplitReader;

/// Splits of one row group stay on one thread until they have this many rows, because another
/// thread would decode the group's dictionaries again.
const RUN_ROWS: u64 = 1 << 15;
/// The encoded bytes after which a thread leaves the rest of its splits to the caller.
const RUN_BYTES_MAX: usize = 32 << 20;

/// The rows of one chunk.
pub(super) enum Piece {
    Raw(Chunk),
    /// The slots before `start` have been used.
    Encoded {
        rows: Box<Encoded>,
        start: usize,
    },
}

/// A split's reader, with the results that it has produced in advance.
pub(super) struct SplitRows {
    pub(super) reader: SplitReader,
    ahead: VecDeque<Result<Option<Encoded>>>,
}

impl SplitRows {
    pub(super) fn open(
        dataset: &Arc<dyn Dataset>,
        encoder: &Arc<Encoder>,
        split: Split,
    ) -> Result<Self> {
        let reader = SplitReader::open(dataset.clone(), encoder, split)?;
        Ok(Self { reader, ahead: VecDeque::new() })
    }

    /// Returns the next piece, or `None` after the last.
    pub(super) fn read(&mut self) -> Result<Option<Piece>> {
        Ok(match self.ahead.pop_front() {
            Some(result) => result?.map(|rows| Piece::Encoded { rows: rows.into(), start: 0 }),
            None => self.reader.read()?.map(Piece::Raw),
        })
    }

    /// Encodes chunks until the split ends or `bytes_left` are used up, as they are by an error.
    fn encode_ahead(&mut self, bytes_left: &mut usize) {
        while *bytes_left > 0 {
            let chunk = self.reader.read();
            let result =
                chunk.and_then(|chunk| chunk.map(|chunk| self.reader.encode(&chunk)).transpose());
            let has_ended = matches!(result, Ok(None));
            *bytes_left = match &result {
                Ok(rows) => bytes_left.saturating_sub(rows.as_ref().map_or(0, Encoded::bytes)),
                Err(_) => 0,
            };
            self.ahead.push_back(result);
            if has_ended {
                return;
            }
        }
    }
}

/// A split that has been taken from the list, but that no batch has reached.
pub(super) enum Upcoming {
    Opened(Result<Box<SplitRows>>),
    Unread(Split),
}

/// Takes a run of `splits` for each thread of `pool`, and reads the runs at once.
pub(super) fn read_ahead(
    pool: &'static Pool,
    dataset: &Arc<dyn Dataset>,
    encoder: &Arc<Encoder>,
    splits: &mut Peekable<impl Iterator<Item = Split>>,
) -> VecDeque<Upcoming> {
    let runs = Vec::from_iter(std::iter::from_fn(|| next_run(splits)).take(pool.threads()));
    if runs.len() == 1 {
        return runs.into_iter().flatten().map(Upcoming::Unread).collect();
    }
    let runs = pool.map(runs.len() * RUN_BYTES_MAX, runs, |run| {
        let dataset = dataset.planned(&run).unwrap_or_else(|| dataset.clone());
        let mut bytes_left = RUN_BYTES_MAX;
        let read = |split: Split| {
            if bytes_left == 0 {
                return Upcoming::Unread(split);
            }
            let mut opened = SplitRows::open(&dataset, encoder, split);
            match &mut opened {
                Ok(rows) => rows.encode_ahead(&mut bytes_left),
                Err(_) => bytes_left = 0,
            }
            Upcoming::Opened(opened.map(Box::new))
        };
        Vec::from_iter(run.into_iter().map(read))
    });
    runs.into_iter().flatten().collect()
}

fn next_run(splits: &mut Peekable<impl Iterator<Item = Split>>) -> Option<Vec<Split>> {
    let mut run = vec![splits.next()?];
    let mut rows = run[0].rows.unwrap_or(RUN_ROWS);
    while rows < RUN_ROWS
        && run[0].row_group().is_some()
        && let Some(next) = splits.next_if(|next| next.row_group() == run[0].row_group())
    {
        rows = rows.saturating_add(next.rows.unwrap_or(RUN_ROWS));
        run.push(next);
    }
    Some(run)
}
