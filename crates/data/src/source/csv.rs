//! Streaming CSV and TSV reader. Fields are checked as UTF-8 and kept as bytes, and
//! an empty field is a missing value.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use arrow_array::{ArrayRef, BinaryArray, BooleanArray};
use arrow_buffer::OffsetBuffer;
use arrow_select::filter::filter_record_batch;
use downpour_features::encode::notation::DecimalMark;
use downpour_features::{Chunk, Error, FileSpec, Result, Split, delimited_field};

use crate::source::dialect::{Dialect, MULTILINE, Records};
use crate::source::files::column_index;
use crate::source::header::{Head, Wanted};
use crate::source::lines::{HEAD_BYTES, Lines};
use crate::source::split::{self, batch};
use crate::source::text;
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
    /// The offset of the header, if it was searched for.
    #[serde(default)]
    header_start: u64,
    /// Set if the header was searched for: the names that the first line would have given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) plain_names: Option<Vec<String>>,
    #[serde(default)]
    pub(crate) decimal: DecimalMark,
}

impl Layout {
    /// Reads the first record of a file. Returns the layout and the names of the columns. The
    /// file may lack all of the listed columns that are in `labels`.
    pub(crate) fn read(
        mut lines: Lines,
        plain: Dialect,
        spec: &FileSpec,
        wanted: &Wanted,
        labels: &[String],
    ) -> Result<(Self, Vec<String>)> {
        let mut listed = spec.columns.expand()?;
        let has_header = spec.header.unwrap_or(listed.is_empty());
        if !has_header && listed.is_empty() {
            return Err(Error::schema(
                "[file] has `header = false`; name the columns in `columns`",
            ));
        }
        let inputs = Vec::from_iter(listed.iter().filter(|name| !labels.contains(name)).cloned());
        lines.peek()?;
        // The reader of the rows reports a fault that comes after the first line.
        _ = lines.peek_bytes(HEAD_BYTES);
        let head = Head { text: lines.buffered(), plain: &plain, spec };
        let (found, plain_names) = match listed.len() {
            0 => {
                let found = head.header(wanted);
                let plain_names = found.as_ref().map(|_| head.plain_names());
                (found, plain_names)
            }
            width => (head.with_width([width, inputs.len()]).map(|dialect| (dialect, 0)), None),
        };
        let (dialect, offset) = found.unwrap_or_else(|| (plain.clone(), 0));
        let widths = [listed.len(), inputs.len()];
        let widths = if listed.is_empty() { &[][..] } else { &widths };
        if head.plain_names().len() > 1 && head.may_have_semicolons(&dialect, widths) {
            let reason = "its fields may be separated by commas, or by semicolons beside decimal \
                          commas; set `delimiter` under [file] in the schema";
            return Err(Error::file(&lines.file, reason));
        }
        let header_start = if offset > 0 { lines.position + offset as u64 } else { 0 };
        let decimal = match spec.decimal {
            Some(',') => DecimalMark::Comma,
            None if dialect.has_delimiter(";") => {
                decimal_mark(&dialect, &lines.buffered()[offset..])
            }
            _ => DecimalMark::Point,
        };
        let lacks_labels = false;
        let layout = Self {
            dialect,
            has_header,
            width: 0,
            lacks_labels,
            header_start,
            plain_names,
            decimal,
        };
        while lines.position < header_start && lines.next()?.is_some() {}
        let row = lines.number + 1;
        let mut records = Records::new(lines, layout.dialect.clone(), None);
        let mut first = Vec::new();
        let read = records.next(|_, field| first.push(String::from_utf8_lossy(field).into_owned()));
        // Without a header, the reader reports a malformed row, and may know how to parse it.
        if has_header && read?.is_none() {
            return Ok((layout, Vec::new()));
        }
        let is_shorter = first.len() == inputs.len() && inputs.len() < listed.len();
        if is_shorter {
            listed = inputs;
        }
        let invalid = |reason: String| Error::Row { file: records.lines.file.clone(), row, reason };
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
        Ok((Self { width: names.len(), lacks_labels, ..layout }, names))
    }

    /// Returns true if the header is where and as the declared or default settings have it.
    pub(crate) fn is_plain(&self) -> bool {
        self.plain_names.is_none()
    }

    /// Returns true if the header is the file's first line.
    pub(crate) fn has_no_title(&self) -> bool {
        self.header_start == 0
    }

    /// Returns a reader of the records after the header.
    pub(crate) fn records(&self, mut lines: Lines, range: &Range<u64>) -> Result<Records> {
        while lines.position < self.header_start && lines.next()?.is_some() {}
        let mut records = Records::new(lines, self.dialect.clone(), None);
        if self.has_header && range.contains(&self.header_start) {
            records.next(|_, _| {})?;
        }
        records.width = Some(self.width);
        Ok(records)
    }
}

/// Returns the decimal mark that the numbers in the first rows show. Semicolons usually stand in
/// for commas because the numbers need those.
fn decimal_mark(dialect: &Dialect, head: &[u8]) -> DecimalMark {
    const ROWS_MAX: usize = 1000;
    let fields = dialect.rows(head).take(ROWS_MAX).flat_map(|row| row.fields);
    let mut marks = fields.filter_map(|field| DecimalMark::shown_by(field.as_bytes())).peekable();
    let has_commas = marks.peek().is_some() && marks.all(|mark| mark == DecimalMark::Comma);
    if has_commas { DecimalMark::Comma } else { DecimalMark::Either }
}

/// Returns advice for a file whose header lacks a column, if the header looks wrong.
pub(crate) fn hint(header: &[String], spec: &FileSpec) -> Option<&'static str> {
    match header {
        _ if !spec.columns.is_empty() => Some("These are the names in `columns` under [file]"),
        _ if header.iter().any(|name| text::is_garbled(name)) => {
            Some("The header is not UTF-8; set `encoding` under [file] in the schema")
        }
        [only] if only.contains([',', ';', '\t', '|', ':', ' ']) => {
            Some("If these are several columns, set `delimiter` under [file] in the schema")
        }
        _ if header.iter().any(|name| name.parse::<f64>().is_ok()) => {
            Some("If the file has no header line, list the names in `[file] columns` in the schema")
        }
        _ => None,
    }
}

/// Reads the columns `wanted` of a file that has the columns `names`. All but those in `binary`
/// must be UTF-8.
pub(crate) fn open(
    split: &Split,
    mut records: Records,
    names: &[String],
    wanted: &[&str],
    binary: &[String],
) -> Result<BatchReader> {
    let is_text =
        Vec::from_iter(wanted.iter().map(|name| binary.iter().all(|other| other != name)));
    let mut targets = vec![None; names.len()];
    for (target, name) in wanted.iter().enumerate() {
        targets[column_index(name, names, &split.file)?] = Some(target);
    }
    let fields = Vec::from_iter(wanted.iter().copied().map(delimited_field));
    let schema = Arc::new(arrow_schema::Schema::new(fields));
    let split = split.clone();
    let mut sizes = vec![0; wanted.len()];
    let chunks = split::reader(move || {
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
        // By the index of each row that is not UTF-8, one such column.
        let mut invalid = BTreeMap::new();
        for (at, column) in columns.iter().enumerate().filter(|(at, _)| is_text[*at]) {
            invalid.extend(column.invalid_rows().into_iter().map(|index| (index, at)));
        }
        for (&index, &at) in &invalid {
            let reason = text::not_utf8(&format!("column {:?}", schema.field(at).name()));
            let Some(rejects) = &records.lines.rejects else {
                let row = row_in_file(&split, rows[index]);
                return Err(Error::Row { file: split.file.clone(), row, reason });
            };
            rejects.lock().push((rows[index], reason));
        }
        let arrays = columns.into_iter().map(Builder::finish);
        let mut batch = batch(&split.file, schema.clone(), arrays.collect(), rows.len())?;
        if rows.is_empty() {
            return Ok(None);
        }
        if !invalid.is_empty() {
            let is_valid = Vec::from_iter((0..rows.len()).map(|at| !invalid.contains_key(&at)));
            rows = rows.iter().zip(&is_valid).filter(|pair| *pair.1).map(|pair| *pair.0).collect();
            batch = filter_record_batch(&batch, &BooleanArray::from(is_valid))
                .map_err(|error| Error::file(&split.file, error))?;
        }
        Ok(Some(Chunk { batch, rows: rows.into() }))
    });
    Ok(Box::new(chunks.filter(|chunk| !chunk.as_ref().is_ok_and(|chunk| chunk.rows.is_empty()))))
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

    /// Returns the indices of the values that are not UTF-8. Most columns need only one fast pass.
    fn invalid_rows(&self) -> Vec<usize> {
        let is_whole =
            |text: &str| self.offsets.iter().all(|&at| text.is_char_boundary(at as usize));
        if self.bytes.is_ascii() || std::str::from_utf8(&self.bytes).is_ok_and(is_whole) {
            return Vec::new();
        }
        let values =
            self.offsets.windows(2).map(|ends| &self.bytes[ends[0] as usize..ends[1] as usize]);
        let invalid = values.enumerate().filter(|(_, value)| std::str::from_utf8(value).is_err());
        invalid.map(|(index, _)| index).collect()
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
