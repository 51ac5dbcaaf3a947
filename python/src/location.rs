//! Parses paths and URIs for the package, which never looks at a scheme itself.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// A directory or a prefix in a bucket.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Location(downpour_store::Location);

#[pymethods]
impl Location {
    #[new]
    fn new(text: &str) -> PyResult<Self> {
        let parsed = downpour_store::Location::parse(&downpour_store::restore_slashes(text));
        parsed.map(Self).map_err(|error| PyValueError::new_err(error.to_string()))
    }

    fn uri(&self) -> &str {
        self.0.uri()
    }

    /// Returns the absolute path, or `None` for a bucket.
    fn directory(&self) -> Option<&str> {
        self.0.directory()?.to_str()
    }
}

#[pyfunction]
pub(crate) fn restore_slashes(text: &str) -> String {
    downpour_store::restore_slashes(text)
}
