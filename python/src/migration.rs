//! What the package needs to open the models and files of earlier releases.

use std::collections::BTreeMap;

use downpour_checkpoint::migration::{self, DenseChange};
use downpour_core::model::optimizer::Rule;
use downpour_core::model::spec::Shape;
use downpour_engine::CheckpointId;
use pyo3::prelude::*;

use crate::arrays::{FloatsIn, KeysIn, to_vec};
use crate::error::{raise, usage};
use crate::job::Job;
use crate::spec::Optimizer;

/// The fields of a [`DenseChange`]. A negative source stands for none.
type ChangeIn<'py> = (String, Vec<u64>, Option<Optimizer>, KeysIn<'py>, FloatsIn<'py>);

/// Raises a `UsageError` if `what` has the format of a newer release.
#[pyfunction]
pub(crate) fn check_format(py: Python<'_>, what: &str, format: u32) -> PyResult<()> {
    raise(py, migration::check_format(format).map_err(|bad| usage(format!("{what}: {bad}"))))
}

/// Returns the shape of each dense variable, and whether the servers average it.
#[pyfunction]
pub(crate) fn dense_layout(
    py: Python<'_>,
    job: &Job,
) -> PyResult<BTreeMap<String, (Vec<u64>, bool)>> {
    let state = job.0.get(py)?.job.connection().session().state();
    let specs = state.view.variables.iter().map(|variable| &variable.spec);
    let dense = specs.filter_map(|spec| {
        let Shape::Dense(dense) = &spec.shape else { return None };
        let is_averaged = matches!(spec.optimizer.rule, Rule::Average(_));
        Some((spec.name.clone(), (dense.shape.clone(), is_averaged)))
    });
    Ok(dense.collect())
}

/// See [`downpour_engine::Checkpointer::relayout`]. Returns the location, job and name.
#[pyfunction]
pub(crate) fn relayout(
    py: Python<'_>,
    job: &Job,
    changes: Vec<ChangeIn<'_>>,
) -> PyResult<(String, String, String)> {
    let convert = |(name, shape, rule, sources, initial): ChangeIn<'_>| {
        let optimizer = raise(py, rule.map(|rule| rule.spec()).transpose())?;
        let sources = to_vec(&sources).into_iter().map(|index| index.try_into().ok()).collect();
        Ok(DenseChange { name, shape, optimizer, sources, initial: to_vec(&initial) })
    };
    let changes = changes.into_iter().map(convert).collect::<PyResult<Vec<_>>>()?;
    job.0.wait(py, move |shared| {
        let CheckpointId { uri, job, name } =
            shared.explain(shared.job.checkpointer().relayout(&changes))?;
        Ok((uri, job, name))
    })
}
