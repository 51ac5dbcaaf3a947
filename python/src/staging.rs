//! Copies between the engine and memory that Python lends it, such as a GPU's pinned memory.
//!
//! The package makes these calls on threads of its own, so they release the GIL and do the work on
//! the calling thread, with helpers if there are enough cores.

use std::sync::Arc;

use downpour_engine::batch::{TableGradient, to_unsigned};
use downpour_engine::{self as engine, PulledValues, Result, VariableId};
use downpour_threads::COPYING;
use numpy::PyReadwriteArray1;
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::arrays::{FloatsIn, KeysIn};
use crate::error::{raise, usage};
use crate::job::Shared;
use crate::wait::Local;

/// See [`PulledValues`].
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Pulled {
    /// The number of floats of each table or variable.
    #[pyo3(get)]
    sizes: Vec<usize>,
    values: Mutex<PulledValues>,
}

impl Pulled {
    pub(crate) fn new(values: PulledValues) -> Self {
        let sizes = Vec::from_iter(values.parts().iter().map(|part| part.len()));
        Self { sizes, values: Mutex::new(values) }
    }
}

#[pymethods]
impl Pulled {
    /// Copies the values into `target`, and frees them.
    fn move_to(&self, py: Python<'_>, mut target: PyReadwriteArray1<'_, f32>) -> PyResult<()> {
        let target = target.as_slice_mut()?;
        let values = std::mem::take(&mut *self.values.lock());
        raise(py, py.detach(move || values.move_to(target)))
    }
}

struct Deferred {
    shared: Arc<Shared>,
    /// The model's dense variables, by their position.
    dense: Vec<VariableId>,
    push: Mutex<Option<engine::DeferredPush>>,
}

impl Deferred {
    fn push(
        &self,
        tables: &[(&str, &[i64], &[f32])],
        dense: &[(usize, &[f32])],
        loss: Option<f64>,
    ) -> Result<()> {
        let push = self.push.lock().take().ok_or_else(|| usage("the push was canceled"))?;
        let table = |&(name, keys, gradient): &(&str, &[i64], &[f32])| -> Result<TableGradient> {
            let table = self.shared.job.existing_table(name)?;
            let keys = to_unsigned(keys.to_vec());
            Ok(TableGradient { table, keys, gradient: gradient.to_vec() })
        };
        let bytes = tables.iter().map(|&(.., gradient)| size_of_val(gradient)).sum();
        let tables = COPYING.map(bytes, tables, table).into_iter().collect::<Result<Vec<_>>>()?;
        let bytes = dense.iter().map(|&(_, gradient)| size_of_val(gradient)).sum();
        let dense =
            COPYING.map(bytes, dense, |&(at, gradient)| (self.dense[at], gradient.to_vec()));
        push.push(loss, tables, dense)
    }
}

/// See [`engine::DeferredPush`].
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct DeferredPush(Local<Deferred>);

impl DeferredPush {
    pub(crate) fn new(
        shared: Arc<Shared>,
        dense: Vec<VariableId>,
        push: engine::DeferredPush,
    ) -> Self {
        Self(Local::new(Deferred { shared, dense, push: Mutex::new(Some(push)) }))
    }
}

#[pymethods]
impl DeferredPush {
    /// Copies and checks the gradients, and queues them. The arguments are those of `Job.push`.
    fn push<'py>(
        &self,
        py: Python<'py>,
        tables: Vec<(String, KeysIn<'py>, FloatsIn<'py>)>,
        dense: Vec<(usize, FloatsIn<'py>)>,
        loss: Option<f64>,
    ) -> PyResult<()> {
        let deferred = self.0.get(py)?;
        let mut table_slices = Vec::new();
        for (name, keys, gradient) in &tables {
            table_slices.push((name.as_str(), keys.as_slice()?, gradient.as_slice()?));
        }
        let mut dense_slices = Vec::new();
        for (at, gradient) in &dense {
            dense_slices.push((*at, gradient.as_slice()?));
        }
        let pushed = py.detach(|| deferred.push(&table_slices, &dense_slices, loss));
        raise(py, deferred.shared.explain(pushed))
    }

    /// Skips the step, unless it has been pushed.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        drop(self.0.get(py)?.push.lock().take());
        Ok(())
    }
}
