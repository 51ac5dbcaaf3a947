//! The IDs and single rows of a table, as seen by `downpour.Table`.

use downpour_engine::batch::PADDING_KEY;
use downpour_engine::{self as engine, IdFiles, Integers};
use downpour_features::Salt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::arrays::{Array, key_array};
use crate::job::Job;

#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct KeyRule(pub(crate) engine::KeyRule);

#[pymethods]
impl KeyRule {
    fn salts(&self) -> Vec<String> {
        self.0.salts().map(|salt| salt.text().into()).collect()
    }

    fn is_in_schema(&self) -> bool {
        self.0.is_in_schema()
    }

    fn salt(&self) -> PyResult<Option<&str>> {
        Ok(self.0.salt().map_err(PyValueError::new_err)?.map(Salt::text))
    }

    /// Returns the keys of IDs. An empty one becomes the padding key.
    fn keys<'py>(&self, py: Python<'py>, ids: Vec<PyBackedBytes>) -> PyResult<Array<'py, i64>> {
        let keys =
            ids.iter().map(|id| Ok(self.0.key(id, Some(Integers::Ids))?.unwrap_or(PADDING_KEY)));
        Ok(key_array(py, keys.collect::<Result<_, String>>().map_err(PyValueError::new_err)?))
    }

    fn read<'py>(
        &self,
        py: Python<'py>,
        job: &Job,
        paths: Vec<String>,
        column: Option<String>,
        integers: Option<&str>,
    ) -> PyResult<Array<'py, i64>> {
        let integers = integers.map(str::parse).transpose().map_err(PyValueError::new_err)?;
        let (rule, files) = (self.0.clone(), IdFiles { paths, column });
        let keys = job.with_job(py, move |job| {
            let mut keys = Vec::new();
            job.read_ids(&rule, &[], &files, integers, |_, key| keys.push(key)).map(|()| keys)
        })?;
        Ok(key_array(py, keys))
    }
}

/// See [`engine::RowInfo`].
#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct RowInfo {
    exists: bool,
    norm: Option<f64>,
    imported: bool,
    last_update: Option<u64>,
    idle_runs: Option<u64>,
    count: Option<u64>,
}

impl From<engine::RowInfo> for RowInfo {
    fn from(info: engine::RowInfo) -> Self {
        let engine::RowInfo { exists, norm, imported, last_update, idle_runs, count } = info;
        Self { exists, norm, imported, last_update, idle_runs, count }
    }
}
