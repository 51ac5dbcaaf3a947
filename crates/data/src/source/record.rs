//! Converts records that have no schema, which are JSON objects and TensorFlow examples, to Arrow.
//!
//! No type is inferred for a column. A record whose value does not fit the batch starts a new
//! batch, so its keys never depend on other records.

use std::borrow::Cow;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;

use arrow_array::{
    Array as _, ArrayRef, BinaryArray, Float32Array, Int64Array, ListArray, MapArray, NullArray,
    RecordBatch, StructArray,
};
use arrow_buffer::{NullBuffer, OffsetBuffer};
use arrow_schema::{DataType, Field, FieldRef};
use downpour_features::Result;
use downpour_features::encode::column::VECTOR_FIELDS;

use crate::source::split;

/// An object with more distinct keys than this is listed as one map, and not as one column each.
const STRUCT_FIELDS_MAX: usize = 1000;

/// The keys and values of an object. If a key occurs twice, the last value counts.
pub(crate) type Record<'a> = Vec<(Cow<'a, [u8]>, Value<'a>)>;

#[derive(Clone, Debug)]
pub(crate) enum Value<'a> {
    Null,
    /// A string, or a JSON number or boolean as it was written.
    Text(Cow<'a, [u8]>),
    Integer(i64),
    Float(f32),
    List(Vec<Value<'a>>),
    Object(Record<'a>),
    /// The [`VECTOR_FIELDS`] of a Spark ML vector.
    Vector(Vec<Value<'a>>),
}

/// The rows of some records.
#[derive(Debug, Default)]
pub(crate) struct Decoded {
    /// Each batch, with the index of the record of each of its rows.
    pub(crate) batches: Vec<(RecordBatch, Vec<usize>)>,
    /// The index of each record that has no row, and the reason.
    pub(crate) malformed: Vec<(usize, String)>,
}

impl<'a> Value<'a> {
    fn is_nested(&self) -> bool {
        matches!(self, Self::List(_) | Self::Object(_) | Self::Vector(_))
    }

    fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    fn items(&self) -> &[Self] {
        if let Self::List(items) | Self::Vector(items) = self { items } else { &[] }
    }

    fn entries(&self) -> &[(Cow<'a, [u8]>, Self)] {
        if let Self::Object(entries) = self { entries } else { &[] }
    }

    /// Returns the field with a dotted name. A field of a list of objects is a list.
    fn field(&self, name: &[u8]) -> Self {
        match self {
            Self::List(items) => Self::List(items.iter().map(|item| item.field(name)).collect()),
            _ => field(self.entries(), name),
        }
    }

    /// Returns the variants of the value and of its items. `None` fits every variant.
    fn variants(&self) -> [Option<Discriminant<Self>>; 2] {
        let item = self.items().iter().find(|item| !item.is_null());
        [(!self.is_null()).then(|| discriminant(self)), item.map(discriminant)]
    }

    /// Converts the value of a column to a form that [`array`] accepts.
    fn into_cell(self) -> Option<Self> {
        match self {
            Self::List(items) if items.iter().any(Self::is_nested) => None,
            Self::Object(entries) if is_vector(&entries) => {
                let parts = VECTOR_FIELDS.map(|name| field(&entries, name.as_bytes()));
                Some(Self::Vector(parts.into()))
            }
            Self::Object(entries) if entries.iter().any(|(_, value)| value.is_nested()) => None,
            other => Some(other),
        }
    }
}

/// Copies the text that a record has borrowed.
pub(crate) fn into_owned(record: Record) -> Record<'static> {
    fn owned(value: Value) -> Value<'static> {
        match value {
            Value::Null => Value::Null,
            Value::Text(text) => Value::Text(text.into_owned().into()),
            Value::Integer(x) => Value::Integer(x),
            Value::Float(x) => Value::Float(x),
            Value::List(items) => Value::List(items.into_iter().map(owned).collect()),
            Value::Object(entries) => Value::Object(into_owned(entries)),
            Value::Vector(parts) => Value::Vector(parts.into_iter().map(owned).collect()),
        }
    }
    record.into_iter().map(|(key, value)| (key.into_owned().into(), owned(value))).collect()
}

fn field<'a>(entries: &[(Cow<'a, [u8]>, Value<'a>)], name: &[u8]) -> Value<'a> {
    if let Some((_, value)) = entries.iter().rfind(|(key, _)| **key == *name) {
        return value.clone();
    }
    let inner = entries.iter().rev().find_map(|(key, value)| {
        let rest = name.strip_prefix(&**key)?.strip_prefix(b".")?;
        value.is_nested().then(|| value.field(rest))
    });
    inner.unwrap_or(Value::Null)
}

fn is_vector(entries: &Record) -> bool {
    let fits = |(key, value): &(Cow<[u8]>, Value)| match (&**key, value) {
        (b"type", Value::Text(kind)) => matches!(&**kind, b"0" | b"1"),
        (b"size", Value::Text(_)) | (b"size" | b"indices", Value::Null) => true,
        (b"indices" | b"values", Value::List(items)) => !items.iter().any(Value::is_nested),
        _ => false,
    };
    let has = |name: &[u8]| entries.iter().any(|(key, _)| **key == *name);
    entries.iter().all(fits) && has(b"type") && has(b"values")
}

/// The fields that some records have.
#[derive(Debug, Default)]
pub(crate) struct Outline {
    fields: foldhash::HashMap<Vec<u8>, Outline>,
    /// The order in which the field first appeared in its parent.
    position: usize,
    is_list: bool,
}

impl Outline {
    pub(crate) fn add(&mut self, record: &Record) {
        for (key, value) in record {
            let position = self.fields.len();
            match self.fields.get_mut(&**key) {
                Some(field) => field.add_value(value),
                None => {
                    let new = Self { position, ..Self::default() };
                    self.fields.entry(key.to_vec()).or_insert(new).add_value(value);
                }
            }
        }
    }

    fn add_value(&mut self, value: &Value) {
        match value {
            Value::List(items) => {
                self.is_list = true;
                items.iter().for_each(|item| self.add_value(item));
            }
            Value::Object(entries) if !is_vector(entries) => self.add(entries),
            _ => {}
        }
    }

    /// Returns the dotted name of each column, and whether it holds lists.
    pub(crate) fn columns(&self) -> Vec<(String, bool)> {
        let mut fields = vec![None; self.fields.len()];
        for (key, field) in &self.fields {
            fields[field.position] = Some((String::from_utf8_lossy(key), field));
        }
        let mut columns = Vec::new();
        for (name, field) in fields.into_iter().flatten() {
            let has_names = field.fields.keys().flatten().any(|byte| !byte.is_ascii_digit());
            if !has_names || field.fields.len() > STRUCT_FIELDS_MAX {
                columns.push((name.into(), field.is_list));
                continue;
            }
            for (inner, is_list) in field.columns() {
                let dotted = format!("{name}.{inner}");
                if !self.fields.contains_key(dotted.as_bytes()) {
                    columns.push((dotted, is_list || field.is_list));
                }
            }
        }
        columns
    }
}

/// The columns to take from records.
pub(crate) struct Projection {
    names: Vec<String>,
    positions: foldhash::HashMap<Vec<u8>, usize>,
    /// The positions of the names that may be paths into nested objects.
    nested: Vec<usize>,
    /// True if a schema uses the columns. Otherwise a value that no schema could use is null.
    is_strict: bool,
}

impl Projection {
    pub(crate) fn new(names: Vec<String>, is_strict: bool) -> Self {
        let positions = names.iter().map(|name| name.as_bytes().into()).zip(0..).collect();
        let nested = (0..names.len()).filter(|&at| names[at].contains('.')).collect();
        Self { names, positions, nested, is_strict }
    }

    /// Appends the rows of `records`, which come with their indices, to `out` in order.
    pub(crate) fn convert(
        &self,
        source: &str,
        records: Vec<(usize, Record)>,
        out: &mut Decoded,
    ) -> Result<()> {
        let mut variants = vec![None; 2 * self.names.len()];
        let mut own = variants.clone();
        let mut rows = Vec::new();
        for (index, record) in records {
            let row = match self.row(record) {
                Ok(row) => row,
                Err(reason) => {
                    out.malformed.push((index, reason));
                    continue;
                }
            };
            own.clear();
            own.extend(row.iter().flat_map(Value::variants));
            let mut pairs = own.iter().zip(&variants);
            if pairs.any(|(own, known)| own.is_some() && known.is_some() && own != known) {
                out.batches.push(self.batch(source, &rows)?);
                rows.clear();
                variants.fill(None);
            }
            variants.iter_mut().zip(&own).for_each(|(known, own)| *known = known.or(*own));
            rows.push((index, row));
        }
        if !rows.is_empty() {
            out.batches.push(self.batch(source, &rows)?);
        }
        Ok(())
    }

    fn row<'a>(&self, record: Record<'a>) -> std::result::Result<Vec<Value<'a>>, String> {
        let mut row = Vec::from_iter(self.names.iter().map(|_| Value::Null));
        for &position in &self.nested {
            row[position] = field(&record, self.names[position].as_bytes());
        }
        for (key, value) in record {
            if let Some(&position) = self.positions.get(&*key) {
                row[position] = value;
            }
        }
        for (value, name) in row.iter_mut().zip(&self.names) {
            match std::mem::replace(value, Value::Null).into_cell() {
                Some(cell) => *value = cell,
                None if self.is_strict => {
                    return Err(format!(
                        "column {name:?} has nested lists or objects; name one of its fields, or \
                         flatten it to one list"
                    ));
                }
                None => {}
            }
        }
        Ok(row)
    }

    fn batch(
        &self,
        source: &str,
        rows: &[(usize, Vec<Value>)],
    ) -> Result<(RecordBatch, Vec<usize>)> {
        let mut fields = Vec::new();
        let mut arrays = Vec::new();
        for (position, name) in self.names.iter().enumerate() {
            let column = array(&Vec::from_iter(rows.iter().map(|(_, row)| &row[position])));
            fields.push(nullable(name, &column));
            arrays.push(column);
        }
        let schema = arrow_schema::Schema::new(fields).into();
        let indices = rows.iter().map(|(index, _)| *index).collect();
        Ok((split::batch(source, schema, arrays, rows.len())?, indices))
    }
}

fn nullable(name: &str, array: &ArrayRef) -> FieldRef {
    Field::new(name, array.data_type().clone(), true).into()
}

/// Converts values that are null or have the same [variants](Value::variants).
fn array(values: &[&Value]) -> ArrayRef {
    let nulls = || Some(NullBuffer::from_iter(values.iter().map(|value| !value.is_null())));
    let lengths = values.iter().map(|value| value.items().len() + value.entries().len());
    match values.iter().find(|value| !value.is_null()) {
        None | Some(Value::Null) => Arc::new(NullArray::new(values.len())),
        Some(Value::Text(_)) => Arc::new(BinaryArray::from_iter(
            values.iter().map(
                |value| {
                    if let Value::Text(text) = value { Some(&**text) } else { None }
                },
            ),
        )),
        Some(Value::Integer(_)) => {
            let number = |value: &&Value| if let Value::Integer(x) = value { *x } else { 0 };
            Arc::new(Int64Array::new(values.iter().map(number).collect(), nulls()))
        }
        Some(Value::Float(_)) => {
            let number = |value: &&Value| if let Value::Float(x) = value { *x } else { 0.0 };
            Arc::new(Float32Array::new(values.iter().map(number).collect(), nulls()))
        }
        Some(Value::List(_)) => {
            let items = array(&Vec::from_iter(values.iter().flat_map(|value| value.items())));
            let offsets = OffsetBuffer::from_lengths(lengths);
            Arc::new(ListArray::new(nullable("item", &items), offsets, items, nulls()))
        }
        Some(Value::Object(_)) => {
            let entries = values.iter().flat_map(|value| value.entries());
            let (keys, weights): (Vec<&[u8]>, Vec<&Value>) =
                entries.map(|(key, weight)| (&**key, weight)).unzip();
            let weights = array(&weights);
            let key = Field::new("key", DataType::Binary, false).into();
            let fields = [key, nullable("value", &weights)].into();
            let entries =
                StructArray::new(fields, vec![Arc::new(BinaryArray::from(keys)), weights], None);
            let entry = Field::new("entries", entries.data_type().clone(), false).into();
            let offsets = OffsetBuffer::from_lengths(lengths);
            Arc::new(MapArray::new(entry, offsets, entries, nulls(), false))
        }
        Some(Value::Vector(_)) => {
            let mut fields = Vec::new();
            let mut parts = Vec::new();
            for (position, name) in VECTOR_FIELDS.into_iter().enumerate() {
                // The indices must be a list even if no vector of this batch has any.
                let absent = if name == "indices" { Value::List(Vec::new()) } else { Value::Null };
                let part = array(&Vec::from_iter(values.iter().map(|value| {
                    value.items().get(position).filter(|part| !part.is_null()).unwrap_or(&absent)
                })));
                fields.push(nullable(name, &part));
                parts.push(part);
            }
            Arc::new(StructArray::new(fields.into(), parts, nulls()))
        }
    }
}
