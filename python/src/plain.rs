//! Hands the values of any data to Python as Arrow batches, read by the rules of training.
//!
//! The batches have the same types whatever the files have. Each also names the *forms* in which
//! its values were stored, so that the caller can choose final types once it has seen all rows.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};

use arrow_array::builder::{ArrayBuilder, BinaryBuilder, Float64Builder, ListBuilder};
use arrow_array::ffi_stream::FFI_ArrowArrayStream;
use arrow_array::{
    ArrayRef, Float64Array, Int16Array, Int64Array, RecordBatch, RecordBatchIterator, StructArray,
};
use arrow_schema::DataType;
use downpour_data::{Rows, Unlabeled, row_in_file};
use downpour_features::encode::column::{Column, Fault, Scratch};
use downpour_features::{Encoder, Error, Result, TimeUnit};
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyCapsule;

use crate::data::Schema;
use crate::error::raise;
use crate::wait::Local;

/// The size from which batches are handed over. Each call costs DuckDB about a millisecond.
const HANDOVER_BYTES: usize = 4 << 20;

type Forms = BTreeSet<&'static str>;
/// An invalid value, and the index of its row in the chunk.
type Converted<T> = std::result::Result<T, (usize, Fault)>;

#[derive(Clone, Copy)]
enum Kind {
    /// The canonical text of a value, as bytes.
    Key,
    /// A list of those. A single value is a list of one.
    Keys,
    Number,
    Numbers,
    /// A struct of `whole` (an integer, or microseconds since 1970), `nanos` and `float`.
    Time,
}

/// Consecutive rows. A [`PlainReader`] names their columns `c0`, `c1` and so on.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct PlainRows {
    /// Never empty.
    batches: Vec<RecordBatch>,
    #[pyo3(get)]
    forms: Vec<Forms>,
}

impl PlainRows {
    pub(crate) fn of(batches: Vec<RecordBatch>) -> Self {
        Self { batches, forms: Vec::new() }
    }
}

#[pymethods]
impl PlainRows {
    #[pyo3(signature = (requested_schema = None))]
    fn __arrow_c_stream__<'py>(
        &self,
        py: Python<'py>,
        requested_schema: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyCapsule>> {
        // The protocol lets a producer ignore the request.
        drop(requested_schema);
        let batches = self.batches.clone().into_iter().map(Ok);
        let reader = RecordBatchIterator::new(batches, self.batches[0].schema());
        let stream = FFI_ArrowArrayStream::new(Box::new(reader));
        PyCapsule::new_with_value(py, stream, c"arrow_array_stream")
    }
}

/// One pass over some columns, in the order of the files. A thread reads ahead.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct PlainReader(Local<Mutex<Receiver<Result<Option<PlainRows>>>>>);

#[pymethods]
impl PlainReader {
    /// `columns` has names and kinds. `schema` gives the `[file]` settings and the missing values.
    #[new]
    fn new(
        py: Python<'_>,
        paths: Vec<String>,
        schema: &Schema,
        columns: Vec<(String, String)>,
    ) -> PyResult<Self> {
        let with_kind = |(name, kind): (String, String)| match kind.as_str() {
            "key" => Ok((name, Kind::Key)),
            "keys" => Ok((name, Kind::Keys)),
            "number" => Ok((name, Kind::Number)),
            "numbers" => Ok((name, Kind::Numbers)),
            "time" => Ok((name, Kind::Time)),
            _ => Err(PyValueError::new_err(format!("column {name:?} has no kind {kind:?}"))),
        };
        let columns = columns.into_iter().map(with_kind).collect::<PyResult<Vec<_>>>()?;
        let encoder = Encoder::new(schema.0.clone());
        let (sender, receiver) = mpsc::sync_channel(1);
        let thread = std::thread::Builder::new().name("downpour-read".into());
        let started = thread.spawn(move || {
            _ = sender.send(read(&paths, &encoder, &columns, &sender).map(|()| None));
        });
        raise(py, started.map_err(downpour_engine::Error::Runtime))?;
        Ok(Self(Local::new(Mutex::new(receiver))))
    }

    /// Returns `None` once, after the last rows.
    fn next(&self, py: Python<'_>) -> PyResult<Option<PlainRows>> {
        self.0.wait(py, |receiver| {
            // A thread that has panicked must not pass for the end of the data.
            Ok(receiver.lock().recv().expect("the reader reports its end")?)
        })
    }
}

/// Returns the bytes of a size such as `2GiB`.
#[pyfunction]
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    downpour_core::model::storage::parse_size(text)
}

/// Returns the unit in which `time` is a recent Unix time, such as `seconds`.
#[pyfunction]
pub(crate) fn time_unit(time: f64) -> Option<&'static str> {
    TimeUnit::of_recent(time as i64).map(TimeUnit::plural)
}

fn read(
    paths: &[String],
    encoder: &Encoder,
    columns: &[(String, Kind)],
    sender: &SyncSender<Result<Option<PlainRows>>>,
) -> Result<()> {
    let schema = encoder.schema();
    let names = BTreeSet::from_iter(columns.iter().map(|(name, _)| name.as_str()));
    let data = Unlabeled::open(paths, schema, &schema.spec().file, &Vec::from_iter(names), &[])?;
    let empty = || PlainRows { batches: Vec::new(), forms: vec![Forms::new(); columns.len()] };
    let mut pending = empty();
    let mut bytes = 0;
    for rows in data.rows()? {
        let batch = convert(&rows?, encoder, columns, &mut pending.forms)?;
        bytes += batch.get_array_memory_size();
        pending.batches.push(batch);
        if bytes >= HANDOVER_BYTES {
            bytes = 0;
            if sender.send(Ok(Some(std::mem::replace(&mut pending, empty())))).is_err() {
                return Ok(());
            }
        }
    }
    if !pending.batches.is_empty() {
        _ = sender.send(Ok(Some(pending)));
    }
    Ok(())
}

fn convert(
    Rows { split, chunk, .. }: &Rows,
    encoder: &Encoder,
    columns: &[(String, Kind)],
    forms: &mut [Forms],
) -> Result<RecordBatch> {
    let mut arrays = Vec::new();
    let count = chunk.batch.num_rows();
    for ((name, kind), forms) in columns.iter().zip(forms) {
        let unusable =
            |reason| Error::Column { file: split.file.clone(), column: name.clone(), reason };
        let found = chunk.batch.schema_ref().fields().find(name);
        let (index, field) = found.ok_or_else(|| unusable("the file lacks it".into()))?;
        let column = Column::new(field, chunk.batch.column(index), encoder.rules(name));
        let column = column.map_err(unusable)?;
        let form = form_of(field.data_type());
        let mut scratch = Scratch::default();
        let mut key = |column: &Column, row, out: &mut BinaryBuilder| {
            let text = column.text(row, &mut scratch)?;
            if let Some(text) = text {
                forms.insert(if str::from_utf8(text).is_ok() { form } else { "bytes" });
            }
            out.append_option(text);
            Ok(())
        };
        let number = |column: &Column, row, out: &mut Float64Builder| {
            column.number(row).map(|number| out.append_option(number))
        };
        let array = match kind {
            Kind::Key => singles(&column, count, &mut key),
            Kind::Keys => lists(&column, count, &mut key),
            Kind::Number => singles(&column, count, number),
            Kind::Numbers => lists(&column, count, number),
            Kind::Time => times(&column, count, form, forms),
        };
        if column.is_list() {
            forms.insert("list");
        }
        let array = array.map_err(|(at, reason)| Error::Value {
            file: split.file.clone(),
            row: row_in_file(split, chunk.rows[at]),
            column: name.clone(),
            reason,
        })?;
        arrays.push((format!("c{}", arrays.len()), array, true));
    }
    RecordBatch::try_from_iter_with_nullable(arrays)
        .map_err(|error| Error::file(&split.file, error))
}

fn form_of(stored: &DataType) -> &'static str {
    match stored {
        DataType::Dictionary(_, values) => form_of(values),
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => {
            form_of(item.data_type())
        }
        DataType::UInt64 => "unsigned",
        _ if stored.is_integer() => "integer",
        DataType::Float64 => "float",
        _ if stored.is_floating() => "float32",
        DataType::Date32 | DataType::Date64 => "date",
        DataType::Timestamp(_, None) => "naive",
        _ => "other",
    }
}

fn singles<B: ArrayBuilder + Default>(
    column: &Column,
    count: usize,
    mut append: impl FnMut(&Column, usize, &mut B) -> std::result::Result<(), Fault>,
) -> Converted<ArrayRef> {
    let mut out = B::default();
    (0..count).try_for_each(|row| append(column, row, &mut out).map_err(|fault| (row, fault)))?;
    Ok(out.finish())
}

fn lists<B: ArrayBuilder + Default>(
    column: &Column,
    count: usize,
    mut append: impl FnMut(&Column, usize, &mut B) -> std::result::Result<(), Fault>,
) -> Converted<ArrayRef> {
    let mut out = ListBuilder::new(B::default());
    let list = column.list();
    for row in 0..count {
        let (range, values): (Range<usize>, &Column) = match &list {
            _ if column.is_null(row) => (0..0, column),
            Some((range, values)) => (range(row), *values),
            None => (row..row + 1, column),
        };
        for at in range {
            append(values, at, out.values()).map_err(|fault| (row, fault))?;
        }
        out.append(!column.is_null(row));
    }
    Ok(Arc::new(out.finish()))
}

fn times(
    column: &Column,
    count: usize,
    stored: &'static str,
    forms: &mut Forms,
) -> Converted<ArrayRef> {
    let mut scratch = Scratch::default();
    // The form, the whole part, the nanoseconds and the float.
    let mut read = |row| -> std::result::Result<_, Fault> {
        if stored.starts_with("float") {
            return Ok((stored, None, 0, column.number(row)?));
        }
        if let Ok(integer) = column.time(row, None, &mut scratch) {
            return Ok(("integer", integer, 0, None));
        }
        match column.time(row, Some(TimeUnit::Microsecond), &mut scratch) {
            Ok(micros) => {
                let nanos =
                    column.time(row, Some(TimeUnit::Nanosecond), &mut scratch).ok().flatten();
                let form = if matches!(stored, "date" | "naive") { stored } else { "zoned" };
                Ok((form, micros, nanos.map_or(0, |nanos| nanos.rem_euclid(1000) as i16), None))
            }
            Err(fault) => Ok(("float", None, 0, column.number(row).map_err(|_| fault)?)),
        }
    };
    let (mut wholes, mut fractions, mut floats) = (Vec::new(), Vec::new(), Vec::new());
    for row in 0..count {
        let (form, whole, nanos, float) = read(row).map_err(|fault| (row, fault))?;
        forms.extend((whole.is_some() || float.is_some()).then_some(form));
        forms.extend((nanos > 0).then_some("nanos"));
        wholes.push(whole);
        fractions.push(nanos);
        floats.push(float);
    }
    let field = |name, array: ArrayRef| {
        (Arc::new(arrow_schema::Field::new(name, array.data_type().clone(), true)), array)
    };
    Ok(Arc::new(StructArray::from(vec![
        field("whole", Arc::new(Int64Array::from(wholes))),
        field("nanos", Arc::new(Int16Array::from(fractions))),
        field("float", Arc::new(Float64Array::from(floats))),
    ])))
}
