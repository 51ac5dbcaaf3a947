use std::fmt;

use arrow_array::RecordBatch;
use arrow_buffer::ScalarBuffer;
use serde::{Deserialize, Serialize};

use crate::Result;

/// A source of training data that is split into tasks, each readable as Arrow record batches.
///
/// Implement this trait to support a custom format. [`crate::open`] returns an implementation for
/// files.
pub trait Dataset: Send + Sync {
    /// Returns all tasks. The order must depend only on the data.
    fn tasks(&self) -> Result<Vec<Task>>;

    /// Streams the rows of one task. Implementations must keep only a bounded number of rows in
    /// memory.
    fn open(&self, task: &Task) -> Result<BatchReader>;

    /// Returns a cheap hash that distinguishes this data from other data with the same tasks. It
    /// must not depend on where the data is stored.
    ///
    /// The default implementation returns 0, so the dataset is identified by its tasks alone.
    fn fingerprint(&self) -> Result<u64> {
        Ok(0)
    }
}

/// An iterator over the rows of a task, in file order. It ends after the first error.
pub type BatchReader = Box<dyn Iterator<Item = Result<Chunk>> + Send>;

/// Consecutive rows of a task.
#[derive(Clone, Debug)]
pub struct Chunk {
    pub batch: RecordBatch,
    /// The number of each row, counted from 1. It is relative to the task's first line for
    /// [`Part::Bytes`], and to the start of the file otherwise. Deleted rows and blank lines leave
    /// gaps.
    pub rows: ScalarBuffer<u64>,
}

impl Chunk {
    /// Creates a chunk whose rows are numbered consecutively from `first_row`.
    #[must_use]
    pub fn new(batch: RecordBatch, first_row: u64) -> Self {
        Self { rows: (first_row..).take(batch.num_rows()).collect(), batch }
    }

    /// Returns `count` rows from index `start`, without copying them.
    #[must_use]
    pub fn slice(&self, start: usize, count: usize) -> Self {
        Self { batch: self.batch.slice(start, count), rows: self.rows.slice(start, count) }
    }
}

/// A part of a dataset that one worker trains on at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Task {
    pub file: String,
    pub part: Part,
    /// Number of rows, if known without reading them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<u64>,
}

/// The part of a file that a [`Task`] covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    Whole,
    /// Rows `start..end`, counted from 0, of one row group of a Parquet file.
    Rows {
        group: u32,
        start: u64,
        end: u64,
    },
    /// The lines of a text file that start in the byte range `start..end`.
    Bytes {
        start: u64,
        end: u64,
    },
}

impl Task {
    /// Creates a task for an entire file with an unknown number of rows.
    pub fn whole(file: impl Into<String>) -> Self {
        Self { file: file.into(), part: Part::Whole, rows: None }
    }

    /// Converts a row number of this task to a row number in its file.
    ///
    /// For a byte range, this scans the file to count the preceding lines, so use it only for error
    /// reports.
    #[must_use]
    pub fn row_in_file(&self, row: u64) -> u64 {
        match self.part {
            Part::Bytes { start, .. } if start > 0 => {
                row + crate::source::lines::count_before(&self.file, start).unwrap_or(0)
            }
            _ => row,
        }
    }
}

/// Formats a task for logs, such as `train.parquet (row group 3, rows 0 to 65536)`.
impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.part {
            Part::Whole => f.write_str(&self.file),
            Part::Rows { group, start, end } => {
                write!(f, "{} (row group {group}, rows {start} to {end})", self.file)
            }
            Part::Bytes { start, end } => write!(f, "{} (bytes {start} to {end})", self.file),
        }
    }
}
