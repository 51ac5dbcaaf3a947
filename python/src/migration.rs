//! What the package needs to open the models and files of earlier releases.

use downpour_checkpoint::migration::{self, DenseChange};
use downpour_engine::{CheckpointId, DenseLayout};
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

/// See [`downpour_engine::Job::dense_layout`].
#[pyfunction]
pub(crate) fn dense_layout(py: Python<'_>, job: &Job) -> PyResult<DenseLayout> {
    Ok(job.0.get(py)?.job.dense_layout())
}

/// See [`downpour_engine::Job::warm_start_layout`].
#[pyfunction]
pub(crate) fn warm_start_layout(py: Python<'_>, job: &Job) -> PyResult<DenseLayout> {
    job.0.wait(py, |shared| shared.explain(shared.job.warm_start_layout()))
}

/// See [`downpour_engine::Job::lift_warm_start`].
#[pyfunction]
pub(crate) fn lift_warm_start(
    py: Python<'_>,
    job: &Job,
    changes: Vec<ChangeIn<'_>>,
) -> PyResult<()> {
    job.0.get(py)?.job.lift_warm_start(converted(py, changes)?);
    Ok(())
}

/// See [`downpour_engine::Checkpointer::relayout`]. Returns the location, job and name.
#[pyfunction]
pub(crate) fn relayout(
    py: Python<'_>,
    job: &Job,
    changes: Vec<ChangeIn<'_>>,
) -> PyResult<(String, String, String)> {
    let changes = converted(py, changes)?;
    job.0.wait(py, move |shared| {
        let CheckpointId { uri, job, name } =
            shared.explain(shared.job.checkpointer().relayout(&changes))?;
        Ok((uri, job, name))
    })
}

fn converted(py: Python<'_>, changes: Vec<ChangeIn<'_>>) -> PyResult<Vec<DenseChange>> {
    let convert = |(name, shape, rule, sources, initial): ChangeIn<'_>| {
        let optimizer = raise(py, rule.map(|rule| rule.spec()).transpose())?;
        let sources = to_vec(&sources).into_iter().map(|index| index.try_into().ok()).collect();
        Ok(DenseChange { name, shape, optimizer, sources, initial: to_vec(&initial) })
    };
    changes.into_iter().map(convert).collect()
}
