//! The gradients of a step, on their way to the engine.

use std::sync::Arc;

use downpour_engine::batch::{self, SharedFloats, TableGradient};
use downpour_engine::{self as engine, Result, VariableId};
use downpour_threads::COPYING;
use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;

use crate::arrays::{FloatsIn, KeysIn, lend};
use crate::error::{raise, usage};
use crate::job::Shared;
use crate::wait::Local;

/// The fields of Python's `RowUpdate`.
pub(crate) type RowUpdateIn<'py> = (Vec<PyBackedStr>, Vec<usize>, KeysIn<'py>, FloatsIn<'py>);

/// The gradient of tables of one dimension, in Python's memory.
pub(crate) struct RowUpdate {
    tables: Vec<PyBackedStr>,
    counts: Vec<usize>,
    keys: batch::Shared<u64>,
    gradient: SharedFloats,
}

impl RowUpdate {
    pub(crate) fn all(updates: Vec<RowUpdateIn<'_>>) -> PyResult<Vec<Self>> {
        let update = |(tables, counts, keys, gradient): RowUpdateIn<'_>| {
            Ok(Self { tables, counts, keys: lend(&keys)?, gradient: lend(&gradient)? })
        };
        updates.into_iter().map(update).collect()
    }

    /// Returns a view for each table that has rows.
    pub(crate) fn by_table(job: &engine::Job, updates: &[Self]) -> Result<Vec<TableGradient>> {
        let mut all = Vec::new();
        for Self { tables, counts, keys, gradient } in updates {
            let dim = gradient.len() / keys.len().max(1);
            let mut end = 0;
            for (table, count) in tables.iter().zip(counts).filter(|(_, count)| **count > 0) {
                let start = end;
                end += count;
                all.push(TableGradient {
                    table: job.existing_table(table)?,
                    keys: keys.slice(start..end),
                    gradient: gradient.slice(start * dim..end * dim),
                });
            }
        }
        Ok(all)
    }
}

struct Deferred {
    shared: Arc<Shared>,
    /// The model's dense variables, by their position.
    dense: Vec<VariableId>,
    push: Mutex<Option<engine::DeferredPush>>,
}

impl Deferred {
    fn push(&self, rows: &[RowUpdate], dense: &[(usize, &[f32])], loss: Option<f64>) -> Result<()> {
        let push = self.push.lock().take().ok_or_else(|| usage("the push was canceled"))?;
        let tables = RowUpdate::by_table(&self.shared.job, rows)?;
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
    /// Checks the gradients, and queues them. The arguments are those of `Job.push`.
    fn push<'py>(
        &self,
        py: Python<'py>,
        rows: Vec<RowUpdateIn<'py>>,
        dense: Vec<(usize, FloatsIn<'py>)>,
        loss: Option<f64>,
    ) -> PyResult<()> {
        let deferred = self.0.get(py)?;
        let rows = RowUpdate::all(rows)?;
        let mut dense_slices = Vec::new();
        for (at, gradient) in &dense {
            dense_slices.push((*at, gradient.as_slice()?));
        }
        let pushed = py.detach(|| deferred.push(&rows, &dense_slices, loss));
        raise(py, deferred.shared.explain(pushed))
    }

    /// Skips the step, unless it has been pushed.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        drop(self.0.get(py)?.push.lock().take());
        Ok(())
    }
}
