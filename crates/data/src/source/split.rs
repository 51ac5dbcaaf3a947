use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use arrow_array::cast::AsArray as _;
use arrow_array::{ArrayRef, BinaryArray, RecordBatch, RecordBatchOptions};
use arrow_buffer::ScalarBuffer;
use arrow_schema::{DataType, Field, SchemaRef};
use serde::{Deserialize, Serialize};

use crate::{Error, Rejects, Result};

/// The metadata key that tells the columns of a CSV or TSV file from other binary columns.
const DELIMITED: &str = "downpour.delimited";

/// A source of training data that is divided into splits, each readable as Arrow record batches.
///
/// Implement this trait to support a custom format. [`crate::open`] returns an implementation for
/// files.
pub trait Dataset: Send + Sync {
    /// Returns all splits. The order must depend only on the data.
    fn splits(&self) -> Result<Vec<Split>>;

    /// Streams the rows of one split. Implementations must keep only a bounded number of rows in
    /// memory.
    fn open(&self, split: &Split) -> Result<BatchReader>;

    /// Like [`Dataset::open`], but may add the rows that it cannot parse to `rejects` and go on.
    /// The default implementation fails on them.
    fn open_with_rejects(&self, split: &Split, _rejects: Rejects) -> Result<BatchReader> {
        self.open(split)
    }

    /// Returns a cheap hash that distinguishes this data from other data with the same splits. It
    /// must not depend on where the data is stored.
    ///
    /// The default implementation returns 0, so the dataset is identified by its splits alone.
    fn fingerprint(&self) -> Result<u64> {
        Ok(0)
    }

    /// Announces that `split` will probably be opened soon, so that its download can start. It must
    /// not block. The default implementation does nothing.
    fn prefetch(&self, _split: &Split) {}

    /// Returns the same data in a form that is faster if `splits` are opened in this order.
    /// Default: `None`, because there is none.
    fn planned(&self, _splits: &[Split]) -> Option<Arc<dyn Dataset>> {
        None
    }

    /// Returns the same data in a form that downloads the row groups of `splits` at most once, and
    /// keeps them until it is dropped. Default: `None`, because reading them again is cheap.
    fn staged(&self, _splits: &[Split]) -> Option<Arc<dyn Dataset>> {
        None
    }

    /// Divides a split into consecutive ones of at most `rows_max` rows, for data whose rows are
    /// too large to shuffle whole splits. The default implementation returns the split itself.
    fn divide(&self, split: &Split, _rows_max: u64) -> Vec<Split> {
        vec![split.clone()]
    }

    /// Returns the names of all columns of one file, without reading its rows. The default
    /// implementation returns none, which means that they are unknown.
    fn present(&self, _file: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Returns the approximate number of rows. Default: `None`, for unknown.
    fn estimated_rows(&self) -> Option<u64> {
        None
    }

    /// Returns the version of each table that was opened at its latest version, and that another
    /// worker might therefore open at a later one. An Iceberg table adds the ID of its schema.
    /// Default: none.
    fn versions(&self) -> &[u64] {
        &[]
    }
}

/// Yields `splits` in order, and [prefetches](Dataset::prefetch) each one while the previous one is
/// being read.
pub fn prefetching(dataset: Arc<dyn Dataset>, splits: Vec<Split>) -> impl Iterator<Item = Split> {
    (0..splits.len()).map(move |at| {
        splits[at..].iter().take(2).for_each(|split| dataset.prefetch(split));
        splits[at].clone()
    })
}

/// An iterator over the rows of a split, in file order. It ends after the first error.
pub type BatchReader = Box<dyn Iterator<Item = Result<Chunk>> + Send>;

/// Consecutive rows of a split.
#[derive(Clone, Debug)]
pub struct Chunk {
    pub batch: RecordBatch,
    /// The number of each row, counted from 1. It is relative to the split's first line for
    /// [`Part::Bytes`], and to the start of the file otherwise. Deleted rows and blank lines leave
    /// gaps.
    pub rows: ScalarBuffer<u64>,
}

impl Chunk {
    /// Returns the unparsed values of a column, if it comes from a CSV or TSV file.
    pub(crate) fn delimited_text(&self, column: &str) -> Option<&BinaryArray> {
        let (index, field) = self.batch.schema_ref().column_with_name(column)?;
        let values = self.batch.column(index).as_binary_opt();
        values.filter(|_| field.metadata().contains_key(DELIMITED))
    }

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

    /// Returns for each row whether it is in `encoded`, which has no rows of other chunks.
    pub(crate) fn kept_in(&self, encoded: &crate::Encoded) -> impl Iterator<Item = bool> {
        let mut origins = encoded.origins.iter().peekable();
        self.rows.iter().map(move |&row| origins.next_if(|origin| origin.row == row).is_some())
    }
}

/// A file, or a range of a file, that can be read on its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Split {
    pub file: String,
    pub part: Part,
    /// Number of rows, if known without reading them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<u64>,
}

/// The part of a file that a [`Split`] covers.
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
    /// The lines of a text file, or the blocks of an Avro file, that start in bytes `start..end`.
    Bytes {
        start: u64,
        end: u64,
    },
}

impl Split {
    /// Creates a split for an entire file with an unknown number of rows.
    pub fn whole(file: impl Into<String>) -> Self {
        Self { file: file.into(), part: Part::Whole, rows: None }
    }

    /// Returns the file and the row group of a Parquet split.
    pub(crate) fn row_group(&self) -> Option<(&str, u32)> {
        match self.part {
            Part::Rows { group, .. } => Some((&self.file, group)),
            _ => None,
        }
    }

    /// Returns the name of the file or the range within which this split's rows are numbered.
    #[must_use]
    pub fn scope_of_rows(&self) -> String {
        match self.part {
            Part::Bytes { start: 1.., .. } => self.to_string(),
            _ => self.file.clone(),
        }
    }
}

/// Divides `0..total` into the fewest equal ranges of at most `max`.
pub(crate) fn divide(total: u64, max: u64) -> impl Iterator<Item = Range<u64>> {
    let count = total.div_ceil(max);
    let boundary = move |i: u64| (u128::from(total) * u128::from(i) / u128::from(count)) as u64;
    (0..count).map(move |i| boundary(i)..boundary(i + 1))
}

/// Returns a reader that calls `read` until it fails or returns `None`.
pub(crate) fn reader(read: impl FnMut() -> Result<Option<Chunk>> + Send + 'static) -> BatchReader {
    let mut read = Some(read);
    Box::new(std::iter::from_fn(move || {
        let chunk = read.as_mut()?().transpose();
        read.take_if(|_| !matches!(chunk, Some(Ok(_))));
        chunk
    }))
}

/// Describes a column of a CSV or TSV file.
pub(crate) fn delimited_field(name: &str) -> Field {
    let mut field = Field::new(name, DataType::Binary, false);
    field.metadata_mut().insert(DELIMITED.to_owned(), String::new());
    field
}

/// Creates a batch, which has no columns if a schema uses only partition columns.
pub(crate) fn batch(
    file: &str,
    schema: SchemaRef,
    columns: Vec<ArrayRef>,
    rows: usize,
) -> Result<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    RecordBatch::try_new_with_options(schema, columns, &options)
        .map_err(|error| Error::file(file, error))
}

pub(crate) fn nonexistent(split: &Split) -> Error {
    Error::file(&split.file, format!("{split} does not exist; the file may have changed"))
}

/// Formats a split for logs, such as `train.parquet (row group 3, rows 0 to 65536)`.
impl fmt::Display for Split {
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
