//! Scores Arrow data with an exported model.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow_array::RecordBatchReader as _;
use arrow_array::ffi_stream::{FFI_ArrowArrayStream, RecordBatchStreamReader};
use arrow_schema::ArrowError;
use downpour_evaluate::events::{Stages, user_columns};
use downpour_predict::recommend::{Catalog, Index, Request};
use downpour_predict::{ColumnKind, Error, ExplainedInput, Predictor, Tally};
use pyo3::prelude::*;
use pyo3::types::PyCapsule;
use serde_json::json;

use crate::arrays::{Array, array};
use crate::error::exception;
use crate::plain::PlainRows;
use crate::spec::variant_name;
use crate::wait::wait;

/// A loaded export. It owns no threads, so a forked process can use it too.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Model {
    pub(crate) predictor: Arc<Predictor>,
}

#[pymethods]
impl Model {
    #[new]
    fn new(py: Python<'_>, path: String) -> PyResult<Self> {
        let predictor = wait(py, move || Ok(Predictor::load(&path)))?;
        let predictor = predictor.map_err(|error| to_exception(py, &error))?;
        Ok(Self { predictor: predictor.into() })
    }

    fn job(&self) -> &str {
        self.predictor.job()
    }

    fn version(&self) -> &str {
        self.predictor.version()
    }

    /// Returns the schema of training, with its labels.
    fn schema(&self) -> crate::data::Schema {
        crate::data::Schema(self.predictor.training_schema().clone())
    }

    /// Returns the objective of each label, also where the training data has decided it.
    fn objectives(&self) -> BTreeMap<&str, String> {
        let objectives = self.predictor.signature().objectives.iter();
        objectives.map(|(label, objective)| (label.as_str(), variant_name(objective))).collect()
    }

    /// Returns the name, the kind and the length of each column that the model reads.
    fn inputs(&self) -> Vec<(&str, &str, Option<u32>)> {
        let inputs = self.predictor.columns().iter().map(|column| {
            let (kind, length) = match column.kind {
                ColumnKind::Key => ("key", None),
                ColumnKind::Number => ("number", None),
                ColumnKind::Numbers(length) => ("numbers", Some(length)),
                ColumnKind::Weights => ("weights", None),
                ColumnKind::Times => ("times", None),
                ColumnKind::Time => ("time", None),
                ColumnKind::ParallelNumbers => ("parallel_numbers", None),
            };
            (column.name.as_str(), kind, length)
        });
        inputs.collect()
    }

    /// Returns the columns that the outputs with these indices need.
    fn columns_for(&self, outputs: Vec<usize>) -> Vec<&str> {
        let columns = self.predictor.columns_for(self.predictor.selection(&outputs));
        columns.map(|column| column.name.as_str()).collect()
    }

    fn aliases(&self) -> BTreeMap<String, Vec<String>> {
        self.predictor.schema().spec().file.aliases.clone()
    }

    /// Returns the name and the width of each output, and whether it is optional.
    fn outputs(&self) -> Vec<(&str, usize, bool)> {
        let outputs = self.predictor.outputs().iter();
        outputs.map(|output| (output.name.as_str(), output.width, output.optional)).collect()
    }

    /// Returns the classes of each output that predicts a multiclass label.
    fn classes(&self) -> BTreeMap<&str, Vec<String>> {
        let outputs = self.predictor.outputs().iter().filter(|output| !output.classes.is_empty());
        outputs.map(|output| (output.name.as_str(), output.classes.clone())).collect()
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

    /// Returns the explanation of a stream's only row as JSON, and a text for each of its inputs.
    fn explain(
        &self,
        stream: &Bound<'_, PyCapsule>,
        output: Option<&str>,
    ) -> PyResult<(String, Vec<String>)> {
        let py = stream.py();
        let mut batches =
            RecordBatchStreamReader::try_new(take(stream)?).map_err(unreadable(py))?;
        let empty = arrow_array::RecordBatch::new_empty(batches.schema());
        let row = batches.find(|batch| !batch.as_ref().is_ok_and(|batch| batch.num_rows() == 0));
        let row = row.transpose().map_err(unreadable(py))?.unwrap_or(empty);
        let explanation = py.detach(|| self.predictor.explain(&row, output));
        let explanation = explanation.map_err(|error| to_exception(py, &error))?;
        let texts = explanation.inputs.iter().map(ExplainedInput::in_training).collect();
        Ok((json!(explanation).to_string(), texts))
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
        let py = stream.py();
        let unreadable = unreadable(py);
        let mut values = vec![Vec::new(); outputs.len()];
        let mut first_row = 1;
        let selection = self.predictor.selection(outputs);
        for batch in RecordBatchStreamReader::try_new(take(stream)?).map_err(unreadable)? {
            let batch = batch.map_err(unreadable)?;
            let chunks = self.predictor.encode_chunks(selection, &batch, first_row);
            let mut chunks = chunks.map_err(|error| to_exception(py, &error))?;
            first_row += batch.num_rows() as u64;
            while let Some(encoded) = py.detach(|| chunks.next()) {
                py.check_signals()?;
                let scored =
                    py.detach(|| self.predictor.run_for(selection, encoded?, tally.as_deref_mut()));
                let scored = scored.map_err(|error| to_exception(py, &error))?;
                for (all, &output) in values.iter_mut().zip(outputs) {
                    all.extend(&scored.values[output]);
                }
            }
        }
        Ok(values)
    }
}

/// A model and optionally a ranker, with one catalog.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Recommender {
    index: Index,
    ranker: Option<Index>,
}

#[pymethods]
impl Recommender {
    #[new]
    fn new(
        py: Python<'_>,
        model: &Model,
        ranker: Option<&Model>,
        paths: Vec<String>,
        id: Option<String>,
    ) -> PyResult<Self> {
        let model = model.predictor.clone();
        let ranker = ranker.map(|ranker| ranker.predictor.clone());
        let load = move || {
            let catalog = Arc::new(Catalog::read(&paths, id.as_deref())?);
            catalog.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
            let index = |model| Index::new(model, catalog.clone(), None);
            Ok(Self { index: index(model)?, ranker: ranker.map(index).transpose()? })
        };
        wait(py, move || Ok(load()))?.map_err(|error| to_exception(py, &error))
    }

    /// Returns the share of unseen keys of each of the items' features.
    fn unseen(&self) -> Vec<(&str, f64)> {
        self.index.unseen().map(|keys| (keys.feature.as_str(), keys.share())).collect()
    }

    fn id_column(&self) -> &str {
        self.index.catalog().id_column()
    }

    fn catalog(&self) -> PlainRows {
        PlainRows::of(vec![self.index.catalog().items().clone()])
    }

    /// Returns the columns that a request to the first stage sends.
    fn user_columns(&self) -> Vec<String> {
        user_columns(&[&self.index])
    }

    /// Takes a request and returns its response, both as JSON.
    fn recommend(&self, py: Python<'_>, request: &str) -> PyResult<String> {
        let json =
            request.parse().map_err(|error| exception(py, "DataError", format!("{error}")))?;
        let responses =
            py.detach(|| self.index.recommend(&[(Request::parse(json)?, self.ranker.as_ref())]));
        Ok(json!(responses.map_err(|error| to_exception(py, &error))?.first()).to_string())
    }
}

impl Recommender {
    pub(crate) fn stages(&self) -> Stages<'_> {
        (&self.index, self.ranker.as_ref())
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

fn unreadable(py: Python<'_>) -> impl Fn(ArrowError) -> PyErr + Copy {
    move |error| exception(py, "DataError", format!("input: cannot read its Arrow data: {error}"))
}

pub(crate) fn to_exception(py: Python<'_>, error: &Error) -> PyErr {
    exception(py, if error.is_bad_input() { "DataError" } else { "ModelError" }, error.to_string())
}
