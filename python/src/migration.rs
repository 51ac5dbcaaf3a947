//! What the package needs to take weights from earlier releases, and from models with other inputs.

use std::collections::BTreeMap;

use downpour_checkpoint::migration::{self, DenseChange};
use downpour_engine::{Alignment, CheckpointId, DenseLayout, ModelSpec, SourceLayout};
use pyo3::prelude::*;

use crate::arrays::{FloatsIn, KeysIn, to_vec};
use crate::data::Schema;
use crate::error::{raise, usage};
use crate::job::Job;
use crate::signature::Signature;
use crate::spec::Optimizer;

/// The fields of a [`DenseChange`]. A negative source stands for none.
type ChangeIn<'py> = (String, Vec<u64>, Option<Optimizer>, KeysIn<'py>, FloatsIn<'py>);

/// The fields of a [`SourceLayout`], with the schema and the signature of its model.
type SourceOut = (DenseLayout, BTreeMap<String, u32>, Option<Schema>, Signature);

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
pub(crate) fn warm_start_layout(py: Python<'_>, job: &Job) -> PyResult<SourceOut> {
    let SourceLayout { dense, tables, model } =
        job.0.wait(py, |shared| shared.explain(shared.job.warm_start_layout()))?;
    Ok((dense, tables, model.schema.map(Schema), Signature(model.signature)))
}

/// See [`downpour_engine::Job::align_warm_start`] and [`Alignment`].
#[pyfunction]
pub(crate) fn align_warm_start(
    py: Python<'_>,
    job: &Job,
    dense: Vec<(String, ChangeIn<'_>)>,
    tables: BTreeMap<String, KeysIn<'_>>,
    dropped: Vec<String>,
    schema: Option<&Schema>,
) -> PyResult<()> {
    let (sources, changes): (Vec<_>, Vec<_>) = dense.into_iter().unzip();
    let dense = sources.into_iter().zip(converted(py, changes)?).collect();
    let tables = tables.into_iter().map(|(name, columns)| (name, indices(&columns))).collect();
    let schema = schema.map(|schema| schema.0.clone());
    job.0.get(py)?.job.align_warm_start(Alignment { dense, tables, dropped, schema });
    Ok(())
}

/// See [`downpour_engine::ModelRecord::note_inputs`].
#[pyfunction]
pub(crate) fn note_inputs(py: Python<'_>, job: &Job, schema: &Schema) -> PyResult<()> {
    let schema = schema.0.clone();
    job.0.wait(py, move |shared| shared.explain(shared.job.model_record().note_inputs(&schema)))
}

/// Raises a `UsageError` if the job was trained with another schema.
#[pyfunction]
pub(crate) fn check_schema(py: Python<'_>, job: &Job, schema: &Schema) -> PyResult<()> {
    let model = ModelSpec::new(None, Some(schema.0.clone()));
    job.0.wait(py, move |shared| shared.explain(shared.job.model_record().check_model(&model)))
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
        let sources = indices(&sources);
        Ok(DenseChange { name, shape, optimizer, sources, initial: to_vec(&initial) })
    };
    changes.into_iter().map(convert).collect()
}

fn indices(sources: &KeysIn<'_>) -> Vec<Option<usize>> {
    to_vec(sources).into_iter().map(|index| index.try_into().ok()).collect()
}
