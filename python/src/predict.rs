//! Scores Arrow data with an exported model.

use std::ops::Range;
use std::sync::Arc;

use arrow_array::ffi_stream::{FFI_ArrowArrayStream, RecordBatchStreamReader};
use arrow_array::{ArrayRef, RecordBatch, UInt64Array};
use arrow_schema::ArrowError;
use downpour_data::{Chunk, Encoder, Task, select_columns};
use downpour_predict::{Error, Predictor, Tally};
use pyo3::prelude::*;
use pyo3::types::PyCapsule;
use serde_json::json;

use crate::arrays::{Array, array};
use crate::error::exception;
use crate::wait::wait;

/// Number of rows that are scored between two checks for signals.
const CHUNK_ROWS: usize = 1024;
/// What errors call the rows.
const SOURCE: &str = "frame";

/// A loaded export. It owns no threads, so a forked process can use it too.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Model {
    predictor: Predictor,
    encoder: Encoder,
}

#[pymethods]
impl Model {
    #[new]
    fn new(py: Python<'_>, path: String) -> PyResult<Self> {
        let predictor = wait(py, move || Ok(Predictor::load(&path)))?;
        let predictor = predictor.map_err(|error| to_exception(py, &error))?;
        Ok(Self { encoder: Encoder::new(predictor.schema().clone()), predictor })
    }

    /// Returns the job, version, encoding, inputs and outputs as JSON.
    fn describe(&self) -> String {
        let model = &self.predictor;
        let described = json!({
            "job": model.job(),
            "version": model.version(),
            "encoding": model.schema().encoding(),
            "inputs": model.columns(),
            "outputs": model.outputs(),
        });
        described.to_string()
    }

    /// Returns the row-major values of the outputs with these indices. `stream` is the result of
    /// `__arrow_c_stream__`.
    fn predict<'py>(
        &self,
        stream: &Bound<'py, PyCapsule>,
        outputs: Vec<usize>,
    ) -> PyResult<Vec<Array<'py, f32>>> {
        let values = self.score(stream, &outputs, None)?;
        Ok(values.into_iter().map(|values| array(stream.py(), values)).collect())
    }

    /// Returns the drift report and its alerts as JSON.
    fn drift(&self, stream: &Bound<'_, PyCapsule>) -> PyResult<String> {
        let mut tally = self.predictor.tally();
        self.score(stream, &[], Some(&mut tally))?;
        let report = self.predictor.report(&tally);
        let mut described = json!(report);
        described["alerts"] = json!(report.alerts());
        Ok(described.to_string())
    }
}

impl Model {
    fn score(
        &self,
        stream: &Bound<'_, PyCapsule>,
        outputs: &[usize],
        mut tally: Option<&mut Tally>,
    ) -> PyResult<Vec<Vec<f32>>> {
        let (py, task) = (stream.py(), Arc::new(Task::whole(SOURCE)));
        let unreadable = |error: ArrowError| {
            exception(py, "DataError", format!("{SOURCE}: cannot read its Arrow data: {error}"))
        };
        let (mut values, mut first_row) = (vec![Vec::new(); outputs.len()], 1);
        for batch in RecordBatchStreamReader::try_new(take(stream)?).map_err(unreadable)? {
            let names = self.predictor.columns().iter().map(|column| column.name.as_str());
            let batch = select_columns(SOURCE, &batch.map_err(unreadable)?, names)
                .map_err(|error| to_exception(py, &error.into()))?;
            for start in (0..batch.num_rows()).step_by(CHUNK_ROWS) {
                py.check_signals()?;
                let rows = start..batch.num_rows().min(start + CHUNK_ROWS);
                let chunk = Chunk::new(compact(&batch, rows).map_err(unreadable)?, first_row);
                first_row += chunk.rows.len() as u64;
                let scored = py.detach(|| {
                    let encoded = self.encoder.encode(&task, &chunk)?;
                    match tally.as_deref_mut() {
                        Some(tally) => self.predictor.run_and_count(&[&encoded], tally),
                        None => self.predictor.run(&[&encoded]),
                    }
                });
                let scored = scored.map_err(|error| to_exception(py, &error))?;
                for (all, &output) in values.iter_mut().zip(outputs) {
                    all.extend(&scored.values[output]);
                }
            }
        }
        Ok(values)
    }
}

/// Takes ownership of the stream in a capsule of the Arrow PyCapsule interface.
#[allow(unsafe_code)]
fn take(capsule: &Bound<'_, PyCapsule>) -> PyResult<FFI_ArrowArrayStream> {
    let pointer = capsule.pointer_checked(Some(c"arrow_array_stream"))?;
    // SAFETY: A capsule of this name points to an `ArrowArrayStream`. `from_raw` leaves a released
    // one in its place, which the capsule's destructor skips.
    Ok(unsafe { FFI_ArrowArrayStream::from_raw(pointer.as_ptr().cast()) })
}

/// Returns some rows of `batch`. A mere slice of a list or dictionary column would keep the values
/// of all rows, and encoding would convert them again for every chunk.
fn compact(batch: &RecordBatch, rows: Range<usize>) -> Result<RecordBatch, ArrowError> {
    let indices = UInt64Array::from_iter_values(rows.start as u64..rows.end as u64);
    let column = |array: &ArrayRef| {
        let part = match array.data_type().is_nested() {
            true => arrow_select::take::take(array, &indices, None)?,
            false => array.slice(rows.start, rows.len()),
        };
        match arrow_array::cast::AsArray::as_any_dictionary_opt(&part) {
            Some(it) if it.values().len() > CHUNK_ROWS => {
                arrow_select::dictionary::garbage_collect_any_dictionary(it)
            }
            _ => Ok(part),
        }
    };
    RecordBatch::try_new(
        batch.schema(),
        batch.columns().iter().map(column).collect::<Result<_, _>>()?,
    )
}

fn to_exception(py: Python<'_>, error: &Error) -> PyErr {
    exception(py, if error.is_bad_input() { "DataError" } else { "ModelError" }, error.to_string())
}
