//! Evaluates and compares exported models.

use std::cell::RefCell;

use downpour_engine::metrics::Slicing;
use downpour_evaluate::lists::Requests;
use downpour_evaluate::{Error, Progress, events, labels, lists};
use downpour_predict::recommend::{Item, Request};
use pyo3::prelude::*;
use serde_json::{Map, Value, json};

use crate::error::exception;
use crate::plain::PlainRows;
use crate::predict::{Model, Recommender};
use crate::spec::Json;
use crate::{logging, predict};

/// The arguments that all evaluations of an export have.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Options {
    data: Vec<String>,
    k: Option<Vec<usize>>,
    slices: Vec<String>,
    unseen: Vec<String>,
    sampled: bool,
    by: Option<String>,
    batch_size: Option<usize>,
    event_bytes_max: Option<u64>,
}

impl From<Options> for downpour_evaluate::Options {
    fn from(
        Options { data, k, slices, unseen, sampled, by, batch_size, event_bytes_max }: Options,
    ) -> Self {
        let slicing = Slicing { columns: slices, features: unseen };
        Self { data, file: None, k, slicing, sampled, by, batch_size, event_bytes_max }
    }
}

/// Runs `work` on this thread without the GIL, and stops it for a signal.
fn run<T: Send>(
    py: Python<'_>,
    work: impl FnOnce(Progress<'_>) -> downpour_evaluate::Result<T> + Send,
) -> PyResult<T> {
    let (result, signal) = py.detach(|| {
        let signal = RefCell::new(Ok(()));
        let result = work(&|_| {
            #[allow(clippy::redundant_closure_for_method_calls, reason = "it needs any lifetime")]
            let checked = Python::attach(|py| py.check_signals());
            *signal.borrow_mut() = checked;
            signal.borrow().is_ok()
        });
        (result, signal.into_inner())
    });
    signal?;
    logging::flush(py)?;
    result.map_err(|error| match error {
        Error::Model(error) => predict::to_exception(py, &error),
        Error::Data(error) => crate::error::to_exception(py, &error.into()),
        other => exception(py, "UsageError", other.to_string()),
    })
}

/// Returns the report of `model` as JSON, or its comparison with `baseline`.
#[pyfunction]
pub(crate) fn evaluate_labels(
    py: Python<'_>,
    model: &Model,
    baseline: Option<&Model>,
    options: Options,
) -> PyResult<String> {
    let (model, options) = (&model.predictor, options.into());
    run(py, |progress| {
        let result = match baseline {
            None => labels::evaluate(model, &options, progress)?,
            Some(other) => json!(labels::compare(model, &other.predictor, &options, progress)?),
        };
        Ok(result.to_string())
    })
}

/// Like [`evaluate_labels`], for recommendations.
#[pyfunction]
pub(crate) fn evaluate_lists(
    py: Python<'_>,
    model: &Recommender,
    baseline: Option<&Recommender>,
    options: Options,
    exclude: Option<Vec<String>>,
    fields: Json<Map<String, Value>>,
) -> PyResult<String> {
    let (model, options) = (model.stages(), options.into());
    let requests = Requests { exclude, fields: fields.0 };
    run(py, |progress| {
        let result = match baseline {
            None => lists::evaluate(model, &options, &requests, progress)?,
            Some(other) => {
                json!(lists::compare(model, other.stages(), &options, &requests, progress)?)
            }
        };
        Ok(result.to_string())
    })
}

/// The requests that some events make of a recommender's first stage.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Events {
    recommender: Py<Recommender>,
    events: events::Events,
}

#[pymethods]
impl Events {
    /// `keep` names the columns of [`Events::table`].
    #[new]
    fn new(
        py: Python<'_>,
        recommender: Py<Recommender>,
        data: Vec<String>,
        exclude: Option<Vec<String>>,
        keep: Vec<String>,
    ) -> PyResult<Self> {
        let options = downpour_evaluate::Options { data, ..Default::default() };
        let keep = Vec::from_iter(keep.iter().map(String::as_str));
        let (index, _) = recommender.get().stages();
        let read = |_: Progress<'_>| {
            events::Events::read(&[index], &options, exclude.as_deref(), (&keep, None))
        };
        let events = run(py, read)?;
        Ok(Self { recommender, events })
    }

    fn table(&self) -> Option<PlainRows> {
        let kept = &self.events.kept;
        (!kept.is_empty()).then(|| PlainRows::of(kept.clone()))
    }

    /// Returns for each request the rows of its events, and their items' rows in the catalog or -1.
    fn queries(&self) -> Vec<(Vec<usize>, Vec<i64>)> {
        let place = |event: &events::Event| (event.row, event.item.map_or(-1, i64::from));
        self.events.queries.iter().map(|query| query.events.iter().map(place).unzip()).collect()
    }

    /// Returns the catalog's rows and the scores of the `k` best items, for up to `count` requests.
    fn answers(
        &self,
        py: Python<'_>,
        start: usize,
        count: usize,
        k: usize,
    ) -> PyResult<Vec<(Vec<u32>, Vec<f32>)>> {
        let queries = self.events.queries.get(start..).unwrap_or_default();
        let queries = &queries[..count.min(queries.len())];
        let stages = (self.recommender.get().stages().0, None);
        let responses =
            run(py, |_| self.events.answer(stages, &Request::parse(json!({"k": k}))?, queries))?;
        let hits = |items: &[Item]| {
            items.iter().map(|item| (item.position, item.score.unwrap_or(f32::NAN))).unzip()
        };
        Ok(responses.iter().map(|response| hits(&response.items)).collect())
    }
}
