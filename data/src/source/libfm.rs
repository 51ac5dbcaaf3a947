//! Reader for libFM and libsvm text: `label index:value …` or `label field:index:value …`, with an
//! optional `qid:n`.
//!
//! Each line yields the columns `label` and `qid`, the list columns `index` and `index.value`, and
//! the list columns `f<field>` and `f<field>.value` for each field. A field that occurs several
//! times on a line is multi-valued.

use std::collections::HashMap;
use std::sync::Arc;

use arrow_array::builder::{BinaryBuilder, Float32Builder, ListBuilder, UInt64Builder};
use arrow_array::{ArrayRef, RecordBatch};

use crate::encode::column::show;
use crate::source::files::{Layout, byte_range};
use crate::source::lines::Lines;
use crate::{BatchReader, CHUNK_BYTES_MAX, CHUNK_ROWS_MAX, Chunk, Error, Result, Task};

pub(crate) fn open(task: &Task, layout: &Layout) -> Result<BatchReader> {
    let (start, end) = byte_range(task)?;
    let mut columns = Columns::default();
    for name in &layout.wanted {
        let list = name.strip_suffix(".value").unwrap_or(name);
        match (list, field(list)) {
            ("label" | "qid", _) if list == name => {}
            ("index", _) => _ = columns.lists.entry(Vec::new()).or_default(),
            (_, Some(field)) => _ = columns.lists.entry(field.into()).or_default(),
            _ => {
                let present =
                    ["label", "qid", "index", "index.value", "f<field>", "f<field>.value"];
                return Err(Error::MissingColumn {
                    file: task.file.clone(),
                    column: name.clone(),
                    present: present.map(String::from).to_vec(),
                    hint: None,
                });
            }
        }
    }
    Ok(Box::new(Reader {
        lines: Lines::open(&task.file, start, end)?,
        task: task.clone(),
        wanted: layout.wanted.iter().cloned().collect(),
        columns,
        failed: false,
    }))
}

/// Returns the field name of a column named `f<field>`.
fn field(column: &str) -> Option<&[u8]> {
    column.strip_prefix('f').map(str::as_bytes).filter(|field| !field.is_empty())
}

struct Reader {
    task: Task,
    lines: Lines,
    wanted: Vec<String>,
    columns: Columns,
    failed: bool,
}

/// Column builders for the current chunk.
#[derive(Default)]
struct Columns {
    label: BinaryBuilder,
    qid: BinaryBuilder,
    /// List builders by field. Indices without a field use the empty name.
    lists: HashMap<Vec<u8>, List>,
}

#[derive(Default)]
struct List {
    indices: ListBuilder<UInt64Builder>,
    values: ListBuilder<Float32Builder>,
}

/// The column name and description of a parse error.
type Fault = (&'static str, String);

impl Reader {
    /// Reads one chunk. Stops at the size limits or at a blank or comment line, so that row numbers
    /// stay contiguous.
    fn read(&mut self) -> Result<Option<Chunk>> {
        let (mut rows, mut bytes, mut first_row) = (0, 0, 0);
        while rows < CHUNK_ROWS_MAX && bytes < CHUNK_BYTES_MAX {
            let Some(line) = self.lines.next()? else { break };
            let line = line.split(|byte| *byte == b'#').next().unwrap_or_default().trim_ascii();
            if line.is_empty() {
                if rows > 0 {
                    break;
                }
                continue;
            }
            bytes += line.len();
            let parsed = self.columns.append(line);
            let number = self.lines.number();
            parsed.map_err(|(column, reason)| Error::Value {
                file: self.task.file.clone(),
                row: self.task.row_in_file(number),
                column: column.into(),
                reason,
            })?;
            if rows == 0 {
                first_row = number;
            }
            rows += 1;
        }
        if rows == 0 {
            return Ok(None);
        }
        let arrays = self.columns.finish();
        let named = self.wanted.iter().filter_map(|name| Some((name, arrays.get(name)?.clone())));
        let batch = RecordBatch::try_from_iter(named)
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

impl Columns {
    fn append(&mut self, line: &[u8]) -> std::result::Result<(), Fault> {
        let mut tokens = line.split(u8::is_ascii_whitespace).filter(|token| !token.is_empty());
        let label = tokens.next().unwrap_or_default();
        if label.contains(&b':') {
            return Err((
                "label",
                format!("the line starts with {} instead of a label", show(label)),
            ));
        }
        let mut qid: &[u8] = b"";
        for token in tokens {
            let mut parts = token.split(|byte| *byte == b':');
            let (field, index, value) =
                match (parts.next(), parts.next(), parts.next(), parts.next()) {
                    (Some(b"qid"), Some(id), None, None) => {
                        qid = id;
                        continue;
                    }
                    (Some(index), Some(value), None, None) => (&b""[..], index, value),
                    (Some(field), Some(index), Some(value), None) if !field.is_empty() => {
                        (field, index, value)
                    }
                    _ => {
                        let wanted = "neither index:value nor field:index:value";
                        return Err(("index", format!("{} is {wanted}", show(token))));
                    }
                };
            let parsed = number::<u64>(index).zip(number::<f32>(value).filter(|x| x.is_finite()));
            let Some((index, value)) = parsed else {
                return Err((
                    "index",
                    format!("{}: the index must be an integer and the value a number", show(token)),
                ));
            };
            if let Some(list) = self.lists.get_mut(field) {
                list.indices.values().append_value(index);
                list.values.values().append_value(value);
            } else if !self.lists.is_empty()
                && self.lists.keys().all(|known| known.is_empty() != field.is_empty())
            {
                // The schema does not match the file's notation, so no row would have any key.
                let reason = match field {
                    b"" => {
                        "has no field, but the schema only uses field columns; use the column \
                         `index`"
                    }
                    _ => "has a field, but the schema only uses `index`; use a column `f<field>`",
                };
                return Err(("index", format!("{} {reason}", show(token))));
            }
        }
        self.label.append_value(label);
        self.qid.append_value(qid);
        for list in self.lists.values_mut() {
            list.indices.append(true);
            list.values.append(true);
        }
        Ok(())
    }

    fn finish(&mut self) -> HashMap<String, ArrayRef> {
        let mut arrays: HashMap<String, ArrayRef> = HashMap::new();
        arrays.insert("label".into(), Arc::new(self.label.finish()));
        arrays.insert("qid".into(), Arc::new(self.qid.finish()));
        for (field, list) in &mut self.lists {
            let name = match field.as_slice() {
                b"" => "index".into(),
                field => format!("f{}", String::from_utf8_lossy(field)),
            };
            arrays.insert(format!("{name}.value"), Arc::new(list.values.finish()));
            arrays.insert(name, Arc::new(list.indices.finish()));
        }
        arrays
    }
}

fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
