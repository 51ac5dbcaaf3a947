//! What the package needs to tell whether a program that runs again is still the same.

use std::collections::BTreeMap;

use pyo3::prelude::*;

use crate::error::raise;
use crate::job::Job;
use crate::spec::TableDefinition;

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

/// See [`downpour_engine::Job::has_initializer`].
#[pyfunction]
pub(crate) fn has_initializer(py: Python<'_>, job: &Job, table: TableDefinition) -> PyResult<bool> {
    let job = &job.0.get(py)?.job;
    raise(py, table.table().map(|spec| job.has_initializer(&table.0, spec)))
}
