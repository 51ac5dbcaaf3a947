//! Reader for libFM and libsvm text: `label index:value …` or `label field:index:value …`, with an
//! optional `qid:n`.
//!
//! Each line yields the columns `label` and `qid`, the list columns `index` and `index.value`, and
//! the list columns `f<field>` and `f<field>.value` for each field. A field that occurs several
//! times on a line is multi-valued.

use std::collections::HashMap;
use std::sync::Arc;

use arrow_array::ArrayRef;
use arrow_array::builder::{BinaryBuilder, Float32Builder, ListBuilder, UInt64Builder};
use arrow_schema::{DataType, Field, Schema};
use downpour_features::encode::column::show;
use downpour_features::{Chunk, Error, Result, Split};

use crate::source::lines::Lines;
use crate::source::split::{self, batch};
use crate::{BatchReader, CHUNK_BYTES_MAX, CHUNK_ROWS_MAX, row_in_file};

pub(crate) fn open(split: &Split, mut lines: Lines, wanted: &[&str]) -> Result<BatchReader> {
    if let Some(&name) = wanted.iter().find(|name| !is_column(name)) {
        let present = ["label", "qid", "index", "index.value", "f<field>", "f<field>.value"];
        let file = split.file.clone();
        let present = present.map(String::from).to_vec();
        return Err(Error::MissingColumn { file, column: name.into(), present, hint: None });
    }
    let split = split.clone();
    let wanted = Vec::from_iter(wanted.iter().map(|&name| name.to_owned()));
    let mut columns = Columns::new(&wanted);
    Ok(split::reader(move || {
        // A builder cannot take back half of a line, so a line that may be skipped is tried first.
        let mut trial = lines.rejects.clone().map(|rejects| (Columns::new(&wanted), rejects));
        let mut rows = Vec::new();
        let end = lines.position + CHUNK_BYTES_MAX as u64;
        while rows.is_empty() || (rows.len() < CHUNK_ROWS_MAX && lines.position < end) {
            let row = lines.number + 1;
            let Some(line) = lines.next()?.map(without_comment) else { break };
            if line.is_empty() {
                continue;
            }
            if let Some((columns, rejects)) = &mut trial
                && let Err((_, reason)) = columns.append(line)
            {
                rejects.lock().push((row, reason));
                continue;
            }
            columns.append(line).map_err(|(column, reason)| Error::Value {
                file: split.file.clone(),
                row: row_in_file(&split, row),
                column: column.into(),
                reason,
            })?;
            rows.push(row);
        }
        let arrays = columns.finish();
        let column = |name: &String| {
            let array = arrays.get(name)?;
            Some((Field::new(name, array.data_type().clone(), true), array.clone()))
        };
        let (fields, arrays): (Vec<_>, _) = wanted.iter().filter_map(column).unzip();
        let batch = batch(&split.file, Schema::new(fields).into(), arrays, rows.len())?;
        Ok((!rows.is_empty()).then(|| Chunk { batch, rows: rows.into() }))
    }))
}

/// Returns true if a file in this format can have a column of this name.
pub(crate) fn is_column(name: &str) -> bool {
    matches!(name, "label" | "qid") || field(name).is_some()
}

/// Returns the type of a column, with text as strings.
pub(crate) fn data_type(column: &str) -> DataType {
    match field(column) {
        None => DataType::Utf8,
        Some(_) if column.ends_with(".value") => DataType::new_list(DataType::Float32, true),
        Some(_) => DataType::new_list(DataType::UInt64, true),
    }
}

/// Returns the field of a list column. Indices without a field have the empty name.
fn field(column: &str) -> Option<&[u8]> {
    match column.strip_suffix(".value").unwrap_or(column) {
        "index" => Some(b""),
        list => list.strip_prefix('f').map(str::as_bytes).filter(|field| !field.is_empty()),
    }
}

pub(crate) fn without_comment(line: &[u8]) -> &[u8] {
    line[..memchr::memchr(b'#', line).unwrap_or(line.len())].trim_ascii()
}

/// Returns the names of the columns that a line has values for.
pub(crate) fn columns(line: &[u8]) -> Vec<String> {
    let names = |token: &str| match Vec::from_iter(token.split(':'))[..] {
        ["qid", _] => vec!["qid".into()],
        [_, _] => vec!["index".into(), "index.value".into()],
        [field, _, _] => vec![format!("f{field}"), format!("f{field}.value")],
        _ => vec!["label".into()],
    };
    String::from_utf8_lossy(line).split_ascii_whitespace().flat_map(names).collect()
}

/// Column builders for the current chunk.
#[derive(Default)]
struct Columns {
    needs_label: bool,
    label: BinaryBuilder,
    qid: BinaryBuilder,
    /// List builders by field.
    lists: HashMap<Vec<u8>, List>,
}

#[derive(Default)]
struct List {
    indices: ListBuilder<UInt64Builder>,
    values: ListBuilder<Float32Builder>,
}

/// The column name and description of a parse error.
type Fault = (&'static str, String);

impl Columns {
    fn new(wanted: &[String]) -> Self {
        let lists = wanted.iter().filter_map(|name| Some((field(name)?.into(), List::default())));
        let needs_label = wanted.iter().any(|name| name == "label");
        Self { lists: lists.collect(), needs_label, ..Self::default() }
    }

    fn append(&mut self, line: &[u8]) -> std::result::Result<(), Fault> {
        let mut tokens =
            line.split(u8::is_ascii_whitespace).filter(|token| !token.is_empty()).peekable();
        let label =
            tokens.next_if(|token| self.needs_label || !token.contains(&b':')).unwrap_or_default();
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
