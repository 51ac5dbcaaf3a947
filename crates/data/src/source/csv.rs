//! Streaming CSV and TSV reader. Fields are read as bytes, and an empty field is a missing value.

use std::ops::Range;
use std::sync::Arc;

use arrow_array::{ArrayRef, BinaryArray};
use arrow_buffer::OffsetBuffer;
use downpour_features::{Chunk, Error, FileSpec, Result, Split, delimited_field};

use crate::source::dialect::{Dialect, MULTILINE, Records};
use crate::source::files::column_index;
use crate::source::lines::Lines;
use crate::source::split::{self, batch};
use crate::{BatchReader, CHUNK_BYTES_MAX, CHUNK_ROWS_MAX, row_in_file};

/// The columns and the syntax of one file.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct Layout {
    pub(crate) dialect: Dialect,
    has_header: bool,
    /// Number of fields in a record. 0 for a file without a line.
    width: usize,
    /// True if only the number of fields shows that the file has no labels.
    pub(crate) lacks_labels: bool,
}

impl Layout {
    /// Reads the first record of a file. Returns the layout and the names of the columns. The
    /// file may lack all of the listed columns that are in `labels`.
    pub(crate) fn read(
        lines: Lines,
        dialect: Dialect,
        spec: &FileSpec,
        labels: &[String],
    ) -> Result<(Self, Vec<String>)> {
        let mut records = Records::new(lines, dialect.clone(), None);
        let mut first = Vec::new();
        let mut listed = spec.columns.expand()?;
        let has_header = spec.header.unwrap_or(listed.is_empty());
        if !has_header && listed.is_empty() {
            return Err(Error::schema(
                "[file] has `header = false`; name the columns in `columns`",
            ));
        }
        let read = records.next(|_, field| first.push(String::from_utf8_lossy(field).into_owned()));
        // Without a header, the reader reports a malformed row, and may know how to parse it.
        if has_header && read?.is_none() {
            return Ok((Self { dialect, has_header, width: 0, lacks_labels: false }, Vec::new()));
        }
        let inputs = Vec::from_iter(listed.iter().filter(|name| !labels.contains(name)).cloned());
        let is_shorter = first.len() == inputs.len() && inputs.len() < listed.len();
        if is_shorter {
            listed = inputs;
        }
        let invalid =
            |reason: String| Error::Row { file: records.lines.file.clone(), row: 1, reason };
        let is_same_set =
            first.len() == listed.len() && listed.iter().all(|name| first.contains(name));
        let moved =
            |(at, name): &(usize, &String)| first.get(*at) != Some(name) && first.contains(name);
        let names = match (has_header, listed.iter().enumerate().find(moved)) {
            (false, _) if is_same_set && spec.header.is_none() => {
                let fix = "set `header = true` under [file] in the schema";
                return Err(invalid(format!("this line holds the names of the columns; {fix}")));
            }
            (true, _) if is_same_set || listed.is_empty() => first,
            (true, Some((at, name))) => {
                return Err(invalid(format!(
                    "the schema lists {name:?} as column {}, but the header has it in another \
                     position; correct or remove `columns` under [file]",
                    at + 1
                )));
            }
            _ => listed,
        };
        let lacks_labels = is_shorter && !has_header;
        Ok((Self { dialect, has_header, width: names.len(), lacks_labels }, names))
    }

    /// Returns a reader of the records after the header.
    pub(crate) fn records(&self, lines: Lines, range: &Range<u64>) -> Result<Records> {
        let mut records = Records::new(lines, self.dialect.clone(), None);
        if self.has_header && range.start == 0 {
            records.next(|_, _| {})?;
        }
        records.width = Some(self.width);
        Ok(records)
    }
}

/// Returns advice for a file whose header lacks a column, if the header looks wrong.
pub(crate) fn hint(header: &[String], spec: &FileSpec) -> Option<&'static str> {
    match header {
        _ if !spec.columns.is_empty() => Some("These are the names in `columns` under [file]"),
        [only] if only.contains([',', ';', '\t', '|', ':', ' ']) => {
            Some("If these are several columns, set `delimiter` under [file] in the schema")
        }
        _ if header.iter().any(|name| name.parse::<f64>().is_ok()) => {
            Some("If the file has no header line, list the names in `[file] columns` in the schema")
        }
        _ => None,
    }
}

/// Reads the columns `wanted` of a file that has the columns `names`.
pub(crate) fn open(
    split: &Split,
    mut records: Records,
    names: &[String],
    wanted: &[&str],
) -> Result<BatchReader> {
    let mut targets = vec![None; names.len()];
    for (target, name) in wanted.iter().enumerate() {
        targets[column_index(name, names, &split.file)?] = Some(target);
    }
    let fields = Vec::from_iter(wanted.iter().copied().map(delimited_field));
    let schema = Arc::new(arrow_schema::Schema::new(fields));
    let split = split.clone();
    let mut sizes = vec![0; wanted.len()];
    Ok(split::reader(move || {
        let mut columns =
            Vec::from_iter(sizes.iter().map(|&bytes| Builder::new(bytes + bytes / 8)));
        let mut rows = Vec::with_capacity(CHUNK_ROWS_MAX);
        let end = records.lines.position + CHUNK_BYTES_MAX as u64;
        while rows.len() < CHUNK_ROWS_MAX && records.lines.position < end {
            let row = records.next(|index, field| {
                if let Some(&Some(target)) = targets.get(index) {
                    columns[target].push(field);
                }
            });
            let Some(row) = row.map_err(|error| locate(error, &split))? else { break };
            rows.push(row);
        }
        sizes = columns.iter().map(|column| column.bytes.len()).collect();
        let arrays = columns.into_iter().map(Builder::finish);
        let batch = batch(&split.file, schema.clone(), arrays.collect(), rows.len())?;
        Ok((!rows.is_empty()).then(|| Chunk { batch, rows: rows.into() }))
    }))
}

/// Builds a binary column without nulls. It is faster than Arrow's builder for short values.
struct Builder {
    bytes: Vec<u8>,
    offsets: Vec<i32>,
}

impl Builder {
    fn new(bytes: usize) -> Self {
        let mut offsets = Vec::with_capacity(CHUNK_ROWS_MAX + 1);
        offsets.push(0);
        Self { bytes: Vec::with_capacity(bytes), offsets }
    }

    #[inline]
    fn push(&mut self, field: &[u8]) {
        self.bytes.extend_from_slice(field);
        // The limits on a chunk and a row keep this far below 2^31.
        self.offsets.push(self.bytes.len() as i32);
    }

    fn finish(self) -> ArrayRef {
        Arc::new(BinaryArray::new(OffsetBuffer::new(self.offsets.into()), self.bytes.into(), None))
    }
}

/// Converts the row of an error from the split's numbering to the file's.
fn locate(error: Error, split: &Split) -> Error {
    let Error::Row { file, row, mut reason } = error else { return error };
    let line = row_in_file(split, row);
    if row == 1 && line > 1 && !reason.contains(MULTILINE) {
        reason += &format!(". If fields contain line breaks, {MULTILINE}");
    }
    Error::Row { file, row: line, reason }
}
