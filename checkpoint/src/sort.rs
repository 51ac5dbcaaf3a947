//! An external merge sort of table rows by key, in bounded memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::mem::take;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const KEY_BYTES: usize = 8;
/// The size of a row's index during sorting.
const INDEX_BYTES: usize = size_of::<usize>();

/// Sorts rows by key. If a key is pushed more than once, the last row wins.
#[derive(Debug)]
pub(crate) struct Sorter {
    row_bytes: usize,
    memory_bytes_max: usize,
    keys: Vec<u64>,
    rows: Vec<u8>,
    file: Arc<File>,
    /// The file offset and row count of each sorted run.
    runs: Vec<(u64, u64)>,
}

impl Sorter {
    /// Creates a sorter that spills to `file`. Sorters may share a file if they do not write
    /// concurrently.
    pub(crate) fn new(row_bytes: usize, memory_bytes_max: usize, file: Arc<File>) -> Self {
        let (keys, rows, runs) = (Vec::new(), Vec::new(), Vec::new());
        Self { row_bytes, memory_bytes_max, keys, rows, file, runs }
    }

    /// Returns the size of one row in bytes.
    pub(crate) fn row_bytes(&self) -> usize {
        self.row_bytes
    }

    pub(crate) fn push(&mut self, key: u64, row: &[u8]) -> io::Result<()> {
        debug_assert_eq!(row.len(), self.row_bytes);
        self.keys.push(key);
        self.rows.extend_from_slice(row);
        let buffered = self.rows.len() + self.keys.len() * (KEY_BYTES + INDEX_BYTES);
        if buffered > self.memory_bytes_max { self.spill() } else { Ok(()) }
    }

    /// Writes the buffered rows as a sorted run and frees their memory.
    pub(crate) fn spill(&mut self) -> io::Result<()> {
        let (keys, rows) = (take(&mut self.keys), take(&mut self.rows));
        let mut file = &*self.file;
        let start = file.stream_position()?;
        let mut order: Vec<usize> = (0..keys.len()).collect();
        order.sort_by_key(|&i| keys[i]);
        let mut out = io::BufWriter::with_capacity(1 << 20, file);
        let mut written = 0;
        for (position, &i) in order.iter().enumerate() {
            if order.get(position + 1).is_some_and(|&next| keys[next] == keys[i]) {
                continue;
            }
            out.write_all(&keys[i].to_le_bytes())?;
            out.write_all(&rows[i * self.row_bytes..][..self.row_bytes])?;
            written += 1;
        }
        out.flush()?;
        self.runs.push((start, written));
        Ok(())
    }

    /// Calls `each` once per key, in ascending order. The read buffers of the runs share
    /// `memory_bytes_max`.
    pub(crate) fn merge(
        mut self,
        memory_bytes_max: usize,
        mut each: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        self.spill()?;
        let record = KEY_BYTES + self.row_bytes;
        let window_bytes = window_bytes(memory_bytes_max, self.runs.len(), record);
        let run = |(at, rows): (u64, u64)| {
            let end = at + rows * record as u64;
            Run { at, end, record, window_bytes, window: Vec::new(), position: 0 }
        };
        let mut runs: Vec<Run> = self.runs.into_iter().map(run).collect();
        let mut next = BinaryHeap::new();
        for (number, run) in runs.iter_mut().enumerate() {
            next.extend(run.key(&self.file)?.map(|key| Reverse((key, number))));
        }
        while let Some(Reverse((key, number))) = next.pop() {
            // For equal keys, the latest run is popped last and wins.
            if next.peek().is_none_or(|Reverse((other, _))| *other != key) {
                each(key, runs[number].row())?;
            }
            runs[number].position += record;
            next.extend(runs[number].key(&self.file)?.map(|key| Reverse((key, number))));
        }
        Ok(())
    }
}

/// Returns the size of each run's read buffer: a whole number of records, at least one.
fn window_bytes(memory_bytes_max: usize, runs: usize, record: usize) -> usize {
    (memory_bytes_max / runs.max(1) / record).max(1) * record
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
        for (runs, window) in [(1, 1_000_000), (1000, 1000), (20_000, 50), (1_000_000, 10)] {
            assert_eq!(window_bytes(1_000_000, runs, 10), window, "{runs} runs");
        }
    }

    proptest! {
        #[test]
        fn merge_sorts_keys_and_keeps_the_last_row(
            rows in prop::collection::vec((0u64..50, any::<u32>()), 0..400),
            memory_bytes_max in 0usize..2000,
        ) {
            let file = Arc::new(tempfile::tempfile().unwrap());
            let mut sorter = Sorter::new(4, memory_bytes_max, Arc::clone(&file));
            let mut other = Sorter::new(4, 0, file);
            for (key, row) in &rows {
                sorter.push(key << 40, &row.to_le_bytes()).unwrap();
                other.push(*key, &[0; 4]).unwrap();
            }
            let mut merged = Vec::new();
            sorter.merge(memory_bytes_max, |key, row| {
                merged.push((key >> 40, u32::from_le_bytes(row.try_into().unwrap())));
                Ok(())
            }).unwrap();
            let expected: BTreeMap<u64, u32> = rows.into_iter().collect();
            prop_assert_eq!(merged, expected.into_iter().collect::<Vec<_>>());
        }
    }
}
