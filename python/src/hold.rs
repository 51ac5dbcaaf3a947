//! The hold that keeps a job's model unchanged during an evaluation.

use downpour_engine as engine;
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::wait::Local;

/// See [`engine::ModelHold`].
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct ModelHold {
    #[pyo3(get)]
    version: String,
    hold: Local<Mutex<Option<engine::ModelHold>>>,
}

impl From<engine::ModelHold> for ModelHold {
    fn from(hold: engine::ModelHold) -> Self {
        Self { version: hold.version(), hold: Local::new(Mutex::new(Some(hold))) }
    }
}

#[pymethods]
impl ModelHold {
    fn check(&self, py: Python<'_>) -> PyResult<()> {
        self.hold.wait(py, |hold| hold.lock().as_ref().map_or(Ok(()), engine::ModelHold::check))
    }

    fn release(&self, py: Python<'_>) -> PyResult<()> {
        self.hold.wait(py, |hold| {
            *hold.lock() = None;
            Ok(())
        })
    }
}
