//! Rows before they are encoded, and the parts of files that they come from.

use std::fmt;

use arrow_array::cast::AsArray as _;
use arrow_array::{BinaryArray, RecordBatch};
use arrow_buffer::ScalarBuffer;
use arrow_schema::{DataType, Field};
use serde::{Deserialize, Serialize};

use crate::Encoded;

/// The metadata key that tells the columns of a CSV or TSV file from other binary columns.
const DELIMITED: &str = "downpour.delimited";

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
    pub fn delimited_text(&self, column: &str) -> Option<&BinaryArray> {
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
    pub fn kept_in(&self, encoded: &Encoded) -> impl Iterator<Item = bool> {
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
    pub fn row_group(&self) -> Option<(&str, u32)> {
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

/// Describes a column of a CSV or TSV file.
pub fn delimited_field(name: &str) -> Field {
    let mut field = Field::new(name, DataType::Binary, false);
    field.metadata_mut().insert(DELIMITED.to_owned(), String::new());
    field
}
