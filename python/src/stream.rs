//! Turns a `downpour.Stream` into paths.

use downpour_engine::options::StreamingOptions;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::data::Paths;
use crate::job::Job;
use crate::spec::Json;
use crate::wait::Local;

#[pyfunction]
pub(crate) fn stream_paths(
    py: Python<'_>,
    job: &Job,
    path: &str,
    options: Json<StreamingOptions>,
) -> PyResult<Paths> {
    let streaming =
        options.0.streaming().map_err(|error| PyValueError::new_err(error.to_string()))?;
    let stop = job.0.get(py)?.job.connection().stop_token();
    let paths = downpour_engine::Paths::stream(path, streaming, stop.clone());
    Ok(Paths(Local::new(paths), Some(stop)))
}
