//! Streaming CSV and TSV reader. Fields are read as bytes, and an empty field is a missing value.

use std::sync::Arc;

use arrow_array::builder::BinaryBuilder;
use arrow_array::{ArrayRef, RecordBatch};
use arrow_schema::{DataType, Field, Schema as ArrowSchema};

use crate::encode::column::show;
use crate::source::files::{Layout, byte_range, column_index};
use crate::source::lines::Lines;
use crate::{BatchReader, CHUNK_BYTES_MAX, CHUNK_ROWS_MAX, Chunk, Error, Result, Task};

pub(crate) fn open(
    task: &Task,
    layout: &Layout,
    delimiter: u8,
    quotes: bool,
) -> Result<BatchReader> {
    let (start, end) = byte_range(task)?;
    let dialect = Dialect {
        // Schema validation guarantees that the delimiter is a single byte.
        delimiter: layout.file.delimiter.as_ref().map_or(delimiter, |text| text.as_bytes()[0]),
        quotes: layout.file.quotes.unwrap_or(quotes),
        trim: layout.file.trim,
    };
    let has_header = layout.file.header.unwrap_or(layout.text_columns.is_empty());
    let mut header = Vec::new();
    if has_header {
        let mut lines = Lines::open(&task.file, 0, u64::MAX)?;
        let line = lines.next()?.ok_or_else(|| Error::file(&task.file, "the file is empty"))?;
        dialect
            .split(line, |_, field| header.push(String::from_utf8_lossy(field).into_owned()))
            .map_err(|reason| Error::Row { file: task.file.clone(), row: 1, reason })?;
    }
    let names = if layout.text_columns.is_empty() { &header } else { &layout.text_columns };
    let mut builders: Vec<Option<usize>> = vec![None; names.len()];
    let mut fields = Vec::new();
    for name in layout.select(names) {
        builders[column_index(name, names, &task.file)?] = Some(fields.len());
        fields.push(Field::new(name, DataType::Binary, false));
    }
    let mut lines = Lines::open(&task.file, start, end)?;
    if has_header && start == 0 {
        lines.next()?;
    }
    Ok(Box::new(Reader {
        task: task.clone(),
        lines,
        dialect,
        builders,
        schema: Arc::new(ArrowSchema::new(fields)),
        failed: false,
    }))
}

struct Reader {
    task: Task,
    lines: Lines,
    dialect: Dialect,
    /// Maps each column of the file to its column in the batch, or to `None` if it is unused.
    builders: Vec<Option<usize>>,
    schema: Arc<ArrowSchema>,
    failed: bool,
}

impl Reader {
    /// Reads one chunk. Stops at the size limits or at a blank line, so that row numbers stay
    /// contiguous.
    fn read(&mut self) -> Result<Option<Chunk>> {
        let mut columns: Vec<BinaryBuilder> =
            self.schema.fields().iter().map(|_| BinaryBuilder::new()).collect();
        let (mut rows, mut bytes, mut first_row) = (0, 0, 0);
        while rows < CHUNK_ROWS_MAX && bytes < CHUNK_BYTES_MAX {
            let Some(line) = self.lines.next()? else { break };
            if line.is_empty() && self.builders.len() > 1 {
                if rows > 0 {
                    break;
                }
                continue;
            }
            bytes += line.len();
            let count = self.dialect.split(line, |index, field| {
                if let Some(at) = self.builders.get(index).copied().flatten() {
                    columns[at].append_value(field);
                }
            });
            let fault = match count {
                Ok(count) if count == self.builders.len() => None,
                Ok(count) => {
                    Some(format!("found {count} fields, expected {}", self.builders.len()))
                }
                Err(reason) => Some(reason),
            };
            let number = self.lines.number();
            if let Some(reason) = fault {
                let row = self.task.row_in_file(number);
                return Err(Error::Row { file: self.task.file.clone(), row, reason });
            }
            if rows == 0 {
                first_row = number;
            }
            rows += 1;
        }
        if rows == 0 {
            return Ok(None);
        }
        let arrays =
            columns.iter_mut().map(|column| Arc::new(column.finish()) as ArrayRef).collect();
        let batch = RecordBatch::try_new(self.schema.clone(), arrays)
            .map_err(|error| Error::file(&self.task.file, error))?;
        Ok(Some(Chunk::new(batch, first_row)))
    }
}

impl Iterator for Reader {
    type Item = Result<Chunk>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let chunk = self.read();
        self.failed = chunk.is_err();
        chunk.transpose()
    }
}

#[derive(Clone, Copy, Debug)]
struct Dialect {
    delimiter: u8,
    quotes: bool,
    trim: bool,
}

impl Dialect {
    /// Strips leading whitespace if `trim` is set. A whitespace delimiter is never stripped.
    fn trim_start(self, text: &[u8]) -> &[u8] {
        let space = |byte: &u8| self.trim && byte.is_ascii_whitespace() && *byte != self.delimiter;
        &text[text.iter().take_while(|byte| space(byte)).count()..]
    }

    /// Calls `take` for each field of `line` and returns the number of fields.
    fn split(
        self,
        line: &[u8],
        mut take: impl FnMut(usize, &[u8]),
    ) -> std::result::Result<usize, String> {
        let (mut rest, mut index) = (line, 0);
        let mut unquoted = Vec::new();
        loop {
            let start = self.trim_start(rest);
            let end = if self.quotes && start.first() == Some(&b'"') {
                let tail = unquote(&start[1..], &mut unquoted)?;
                let tail = self.trim_start(tail);
                take(index, &unquoted);
                match tail.first() {
                    None => None,
                    Some(byte) if *byte == self.delimiter => Some(&tail[1..]),
                    Some(_) => {
                        return Err(format!(
                            "unexpected text after the quoted field {}",
                            show(&unquoted)
                        ));
                    }
                }
            } else {
                let delimiter_at = memchr::memchr(self.delimiter, rest);
                let field = &rest[..delimiter_at.unwrap_or(rest.len())];
                take(index, if self.trim { field.trim_ascii() } else { field });
                delimiter_at.map(|delimiter_at| &rest[delimiter_at + 1..])
            };
            index += 1;
            match end {
                Some(tail) => rest = tail,
                None => return Ok(index),
            }
        }
    }
}

/// Unescapes a quoted field into `field`. `text` starts after the opening quote, and `""` is a
/// literal quote. Returns the text after the closing quote.
fn unquote<'t>(mut text: &'t [u8], field: &mut Vec<u8>) -> std::result::Result<&'t [u8], String> {
    field.clear();
    loop {
        let Some(quote) = memchr::memchr(b'"', text) else {
            return Err(
                "unterminated quoted field (line breaks inside a field are not supported)".into()
            );
        };
        field.extend_from_slice(&text[..quote]);
        text = &text[quote + 1..];
        match text.strip_prefix(b"\"") {
            Some(tail) => {
                field.push(b'"');
                text = tail;
            }
            None => return Ok(text),
        }
    }
}
