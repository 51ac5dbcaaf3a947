//! An external merge sort of table rows by key, in bounded memory. Several threads can produce the
//! sorted runs of one table.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use downpour_proto::tensor::KEY_BYTES;
use parking_lot::Mutex;

/// The size of the writes to a run, and the maximum size of the reads from it.
const IO_BYTES: usize = 512 << 10;

/// A temporary file that holds the runs of one or more tables.
#[derive(Debug)]
pub(crate) struct SortFile {
    file: File,
    end: AtomicU64,
}

impl SortFile {
    pub(crate) fn new(file: File) -> Arc<Self> {
        Arc::new(SortFile { file, end: AtomicU64::new(0) })
    }
}

/// Rows of one table that have not been sorted yet.
#[derive(Debug, Default)]
pub(crate) struct Unsorted {
    pieces: Vec<Bytes>,
    /// The key of each row, its piece, and its index in that piece.
    rows: Vec<(u64, u32, u32)>,
    bytes: usize,
}

impl Unsorted {
    /// Adds some rows of `piece`, each given by its index and its key.
    pub(crate) fn push(&mut self, piece: Bytes, rows: impl Iterator<Item = (u32, u64)>) {
        let number = self.pieces.len() as u32;
        let before = self.rows.len();
        self.rows.extend(rows.map(|(index, key)| (key, number, index)));
        self.bytes += piece.len() + size_of_val(&self.rows[before..]);
        self.pieces.push(piece);
    }

    /// Returns the memory that the rows occupy.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The sorted runs of one table.
#[derive(Debug)]
pub(crate) struct Runs {
    row_bytes: usize,
    file: Arc<SortFile>,
    /// The file offset and row count of each run.
    runs: Mutex<Vec<(u64, u64)>>,
}

impl Runs {
    pub(crate) fn new(row_bytes: usize, file: Arc<SortFile>) -> Self {
        Runs { row_bytes, file, runs: Mutex::default() }
    }

    /// Returns the size of one row in bytes.
    pub(crate) fn row_bytes(&self) -> usize {
        self.row_bytes
    }

    /// Returns the number of rows in all runs.
    pub(crate) fn rows(&self) -> u64 {
        self.runs.lock().iter().map(|(_, rows)| rows).sum()
    }

    /// Sorts rows and writes them as a new run.
    pub(crate) fn add(&self, Unsorted { pieces, mut rows, .. }: Unsorted) -> io::Result<()> {
        rows.sort_unstable_by_key(|&(key, ..)| key);
        let record = KEY_BYTES + self.row_bytes;
        let mut at = self.file.end.fetch_add((rows.len() * record) as u64, Ordering::Relaxed);
        self.runs.lock().push((at, rows.len() as u64));
        let mut out = Vec::new();
        for rows in rows.chunks(IO_BYTES.div_ceil(record)) {
            out.clear();
            for &(key, piece, index) in rows {
                let start = index as usize * self.row_bytes;
                out.extend_from_slice(&key.to_le_bytes());
                out.extend_from_slice(&pieces[piece as usize][start..][..self.row_bytes]);
            }
            self.file.file.write_all_at(&out, at)?;
            at += out.len() as u64;
        }
        Ok(())
    }

    /// Calls `each` for every row, in ascending order of keys. The read buffers of the runs share
    /// `memory_bytes_max`.
    ///
    /// # Errors
    /// Fails if a key occurs twice, the file cannot be read, or `each` fails.
    pub(crate) fn merge(
        self,
        memory_bytes_max: usize,
        mut each: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let file = &self.file.file;
        let runs = self.runs.into_inner();
        let record = KEY_BYTES + self.row_bytes;
        let window_bytes = window_bytes(memory_bytes_max, runs.len(), record);
        let run = |(at, rows): (u64, u64)| {
            let end = at + rows * record as u64;
            Run { at, end, record, window_bytes, window: Vec::new(), position: 0 }
        };
        let mut runs: Vec<Run> = runs.into_iter().map(run).collect();
        let mut next = BinaryHeap::new();
        let mut previous = None;
        for (number, run) in runs.iter_mut().enumerate() {
            next.extend(run.key(file)?.map(|key| Reverse((key, number))));
        }
        while let Some(mut first) = next.peek_mut() {
            let Reverse((key, number)) = *first;
            if previous.replace(key) == Some(key) {
                return Err(io::Error::other(format!("key {key} is in two shards")));
            }
            let run = &mut runs[number];
            each(key, run.row())?;
            run.position += record;
            match run.key(file)? {
                Some(key) => *first = Reverse((key, number)),
                None => _ = PeekMut::pop(first),
            }
        }
        Ok(())
    }
}

/// Returns the size of each run's read buffer: a whole number of records, at least one.
fn window_bytes(memory_bytes_max: usize, runs: usize, record: usize) -> usize {
    ((memory_bytes_max / runs.max(1)).min(IO_BYTES) / record).max(1) * record
}

/// A cursor over a sorted run.
struct Run {
    at: u64,
    end: u64,
    record: usize,
    window_bytes: usize,
    window: Vec<u8>,
    position: usize,
}

impl Run {
    /// Returns the key of the next row, refilling the buffer if needed.
    fn key(&mut self, file: &File) -> io::Result<Option<u64>> {
        if self.position == self.window.len() {
            let bytes = (self.end - self.at).min(self.window_bytes as u64) as usize;
            self.window.resize(bytes, 0);
            file.read_exact_at(&mut self.window, self.at)?;
            self.at += bytes as u64;
            self.position = 0;
        }
        let key = self.window[self.position..].first_chunk().copied();
        Ok(key.map(u64::from_le_bytes))
    }

    fn row(&self) -> &[u8] {
        &self.window[self.position + KEY_BYTES..self.position + self.record]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn merge_buffers_stay_within_the_memory_limit() {
        for (runs, window) in [(1, 524_280), (1000, 1000), (20_000, 50), (1_000_000, 10)] {
            assert_eq!(window_bytes(1_000_000, runs, 10), window, "{runs} runs");
        }
    }

    proptest! {
        #[test]
        fn merge_sorts_the_rows_of_all_runs(
            rows in prop::collection::hash_map(any::<u64>(), any::<u32>(), 0..200),
            run_rows in 1usize..100,
            memory_bytes_max in 0usize..2000,
        ) {
            let file = SortFile::new(tempfile::tempfile().unwrap());
            let [runs, repeated] = [(); 2].map(|()| Runs::new(4, Arc::clone(&file)));
            let rows = Vec::from_iter(rows);
            for rows in rows.chunks(run_rows) {
                for runs in [&runs, &repeated, &repeated] {
                    let mut unsorted = Unsorted::default();
                    for rows in rows.chunks(7) {
                        let piece = rows.iter().flat_map(|(_, row)| row.to_le_bytes()).collect();
                        unsorted.push(piece, (0..).zip(rows.iter().map(|(key, _)| *key)));
                    }
                    runs.add(unsorted).unwrap();
                }
            }
            prop_assert_eq!(runs.rows(), rows.len() as u64);
            let mut merged = Vec::new();
            runs.merge(memory_bytes_max, |key, row| {
                merged.push((key, u32::from_le_bytes(row.try_into().unwrap())));
                Ok(())
            }).unwrap();
            prop_assert_eq!(repeated.merge(memory_bytes_max, |_, _| Ok(())).is_ok(), rows.is_empty());
            prop_assert_eq!(merged, Vec::from_iter(BTreeMap::from_iter(rows)));
        }
    }
}
