//! What the package needs to tell whether a program that runs again is still the same.

use std::collections::BTreeMap;

use downpour_engine::Init;
use pyo3::prelude::*;

use crate::job::Job;

/// See [`downpour_engine::Job::loop_records`].
#[pyfunction]
pub(crate) fn loop_records(py: Python<'_>, job: &Job) -> PyResult<BTreeMap<String, String>> {
    job.0.wait(py, |shared| shared.explain(shared.job.loop_records()))
}

/// See [`downpour_engine::Job::set_loop_record`].
#[pyfunction]
pub(crate) fn set_loop_record(
    py: Python<'_>,
    job: &Job,
    key: String,
    value: Option<String>,
) -> PyResult<()> {
    job.0.wait(py, move |shared| shared.explain(shared.job.set_loop_record(&key, value.as_deref())))
}

/// See [`downpour_engine::Job::initializer`]. Returns its kind and its two parameters.
#[pyfunction]
pub(crate) fn initializer(
    py: Python<'_>,
    job: &Job,
    table: &str,
) -> PyResult<Option<(&'static str, f32, f32)>> {
    Ok(job.0.get(py)?.job.initializer(table).map(|init| match init {
        Init::Normal { mean, std } => ("normal", mean, std),
        Init::Uniform { low, high } => ("uniform", low, high),
        Init::Constant(value) => ("constant", value, 0.0),
        Init::Zeros => ("constant", 0.0, 0.0),
    }))
}

/// See [`downpour_engine::Job::add_map_features`].
#[pyfunction]
pub(crate) fn add_map_features(py: Python<'_>, job: &Job, names: Vec<String>) -> PyResult<()> {
    job.0.wait(py, move |shared| shared.explain(shared.job.add_map_features(&names)))
}
