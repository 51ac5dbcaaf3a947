//! A job's tables and dense variables: their definitions, optimizers and values outside of steps.

mod initial_rows;
mod item_set;
mod optimizers;
mod rows;
mod workers_state;

use std::sync::Arc;
use std::thread::JoinHandle;

use downpour_client::{JobState, PullOptions};
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::{OptimizerSpec, Rule};
use downpour_core::model::spec::{BLOCK_FLOATS_DEFAULT, DenseSpec, Shape, Variable, VariableSpec};
use parking_lot::Mutex;

use crate::asynchrony::Asynchrony;
use crate::batch::{Gather, Rows, lookup, pull};
use crate::connection::{Connection, with_session_error};
use crate::outage::Outage;
use crate::spec::{Table, TableHandle};
use crate::{Error, Result};
pub(crate) use optimizers::{LrScales, RunStart};
pub use optimizers::{Optimizers, why_untrainable};

/// The variables of a job. Returned by [`Job::variables`](crate::Job::variables).
pub struct Variables {
    connection: Connection,
    /// The dense variables that this process has bound.
    dense: Mutex<Vec<DenseVariable>>,
    optimizers: Optimizers,
    /// Learns of every assignment, which makes earlier pulls outdated.
    asynchrony: Arc<Mutex<Asynchrony>>,
    /// The thread of the last [`Variables::offer_workers_state`].
    upload: Mutex<Option<JoinHandle<Result<()>>>>,
    upload_outage: Mutex<Outage>,
}

/// A dense variable that this process pulls with each step.
#[derive(Clone, Debug)]
pub(crate) struct DenseVariable {
    pub(crate) name: String,
    pub(crate) id: VariableId,
    /// The optimizer, if this process trains the variable.
    optimizer: Option<OptimizerSpec>,
}

impl DenseVariable {
    /// Returns true if pushes carry observed values instead of gradients.
    pub(crate) fn is_statistic(&self) -> bool {
        self.optimizer.is_some_and(|optimizer| !optimizer.is_trainable())
    }

    /// Returns true for a buffer with a merge rule.
    pub(crate) fn is_merged(&self) -> bool {
        self.optimizer.is_some_and(|optimizer| matches!(optimizer.rule, Rule::Merge(_)))
    }
}

impl Variables {
    pub(crate) fn new(connection: Connection, asynchrony: Arc<Mutex<Asynchrony>>) -> Self {
        let optimizers = Optimizers::new(connection.clone());
        Self {
            connection,
            dense: Mutex::default(),
            optimizers,
            asynchrony,
            upload: Mutex::default(),
            upload_outage: Mutex::default(),
        }
    }

    pub(crate) fn optimizers(&self) -> &Optimizers {
        &self.optimizers
    }

    /// Forgets this process's definitions, because a restored job may number them differently.
    pub(crate) fn clear(&self) {
        self.dense.lock().clear();
        self.optimizers.clear();
    }

    /// Returns the names of the job's tables and dense variables.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let state = self.connection.session().state();
        state.view.variables.iter().map(|variable| variable.spec.name.clone()).collect()
    }

    /// Returns the ID of a table or dense variable.
    ///
    /// # Errors
    /// Fails if the job has no variable of this name.
    pub fn id(&self, name: &str) -> Result<VariableId> {
        let id = self.connection.session().state().variable_named(name).map(|variable| variable.id);
        id.ok_or_else(|| Error::usage(format!("the job has no variable {name:?}")))
    }

    /// See [`Job::tables`](crate::Job::tables).
    pub(crate) fn tables(&self, tables: Vec<(&str, Table)>) -> Result<Vec<TableHandle>> {
        if tables.is_empty() {
            return Ok(Vec::new());
        }
        let storage = Vec::from_iter(tables.iter().map(|(_, table)| table.storage));
        let specs = Vec::from_iter(tables.into_iter().map(|(name, table)| table.spec(name)));
        let defined = self.connection.session().define(&specs);
        let defined = self.connection.cluster().block_on_interruptible(defined)?;
        let handles = specs.iter().zip(defined).zip(storage).map(|((spec, defined), storage)| {
            let id = defined.variable.id;
            self.optimizers.declare(id, spec.optimizer);
            self.optimizers.declare_storage(id, storage);
            self.handle(spec, id)
        });
        let handles = handles.collect::<Result<Vec<_>>>()?;
        self.optimizers.apply_projections()?;
        Ok(handles)
    }

    fn handle(&self, spec: &VariableSpec, id: VariableId) -> Result<TableHandle> {
        let session = self.connection.session();
        let salt = session.arrangement(id)?.salt;
        Ok(TableHandle::new(&spec.name, dim_of(spec), id, salt, session.shard_count()))
    }

    /// See [`Job::dense`](crate::Job::dense).
    pub(crate) fn dense(
        &self,
        shapes: &[(String, Vec<u64>)],
        initial: &[&[f32]],
        optimizer: impl Into<OptimizerSpec>,
    ) -> Result<Vec<(VariableId, Vec<f32>)>> {
        let optimizer = optimizer.into();
        let specs: Vec<VariableSpec> = shapes
            .iter()
            .map(|(name, shape)| VariableSpec {
                name: name.clone(),
                optimizer,
                shape: Shape::Dense(DenseSpec {
                    shape: shape.clone(),
                    block_floats: BLOCK_FLOATS_DEFAULT,
                    striped: true,
                }),
            })
            .collect();
        let values = self.connection.cluster().block_on_interruptible(async {
            let defined = self.connection.session().define_with_values(&specs, initial).await?;
            defined.iter().try_for_each(|one| check_merge_rule(&one.variable.spec, &optimizer))?;
            let ids: Vec<VariableId> = defined.iter().map(|one| one.variable.id).collect();
            self.pull_dense(&ids).await
        })?;
        self.bind(shapes, &values, Some(optimizer));
        Ok(values)
    }

    /// See [`Job::existing_table`](crate::Job::existing_table).
    pub(crate) fn existing_table(&self, name: &str) -> Result<TableHandle> {
        let state = self.connection.session().state();
        match state.variable_named(name) {
            Some(Variable { id, spec, .. }) if dim_of(spec) > 0 => self.handle(spec, *id),
            _ => Err(Error::usage(format!(
                "the job has no table {name:?}: {}",
                mismatch_hint(&state)
            ))),
        }
    }

    /// See [`Job::existing_dense`](crate::Job::existing_dense).
    pub(crate) fn existing_dense(
        &self,
        shapes: &[(String, Vec<u64>)],
    ) -> Result<Vec<(VariableId, Vec<f32>)>> {
        let state = self.connection.session().state();
        let mut ids = Vec::new();
        for (name, shape) in shapes {
            match state.variable_named(name) {
                Some(Variable {
                    id,
                    spec: VariableSpec { shape: Shape::Dense(dense), .. },
                    ..
                }) if dense.shape == *shape => {
                    ids.push(*id);
                }
                _ => {
                    return Err(Error::usage(format!(
                        "the job has no dense variable {name:?} of shape {:?}: {}",
                        shape,
                        mismatch_hint(&state)
                    )));
                }
            }
        }
        let values = self.connection.cluster().block_on_interruptible(self.pull_dense(&ids))?;
        self.bind(shapes, &values, None);
        Ok(values)
    }

    fn bind(
        &self,
        shapes: &[(String, Vec<u64>)],
        values: &[(VariableId, Vec<f32>)],
        optimizer: Option<OptimizerSpec>,
    ) {
        let mut dense = self.dense.lock();
        for ((name, _), &(id, _)) in shapes.iter().zip(values) {
            dense.retain(|other| other.id != id);
            dense.push(DenseVariable { name: name.clone(), id, optimizer });
            if let Some(optimizer) = optimizer {
                self.optimizers.declare(id, optimizer);
            }
        }
    }

    /// Returns the rule that the servers will apply to this process's pushes for a variable.
    ///
    /// # Errors
    /// Fails if the job has no variable of this name.
    pub fn rule(&self, name: &str) -> Result<Rule> {
        Ok(self.optimizers.optimizer(name)?.rule)
    }

    /// Pulls the values of the dense variables `ids`, in that order.
    pub(crate) async fn pull_dense(
        &self,
        ids: &[VariableId],
    ) -> Result<Vec<(VariableId, Vec<f32>)>> {
        let mut cache = self.connection.session().dense_cache(ids)?;
        self.connection.session().pull(&mut [], Some(&mut cache)).await?;
        let values = |&id: &VariableId| match (cache.values(id), cache.uninitialized(id)) {
            (Some(values), Some(0)) => Ok((id, values.to_vec())),
            _ => {
                let state = self.connection.session().state();
                let variable = state.view.variables.iter().find(|variable| variable.id == id);
                Err(Error::usage(format!(
                    "dense variable {:?} is not initialized; check that the job has been trained",
                    variable.map_or("", |variable| &variable.spec.name)
                )))
            }
        };
        ids.iter().map(values).collect()
    }

    /// See [`Job::rows`](crate::Job::rows).
    pub(crate) fn rows(&self, table: &TableHandle, keys: &[u64]) -> Result<(Rows, Gather)> {
        Rows::fetch(table, keys, |keys| {
            self.connection.cluster().block_on(lookup(self.connection.session(), table, keys))?
        })
    }

    /// Like [`Job::pull`](crate::Job::pull), with `options`.
    pub(crate) fn pull_with(
        &self,
        tables: &[(&TableHandle, &[u64])],
        options: PullOptions<'_>,
    ) -> Result<Vec<Vec<f32>>> {
        let pulled = async {
            with_session_error(
                self.connection.session(),
                pull(self.connection.session(), tables, None, options).await,
            )
            .await
        };
        Ok(self.connection.cluster().block_on_interruptible(pulled)?.0)
    }

    /// See [`Job::dense_values`](crate::Job::dense_values).
    pub(crate) fn dense_values(&self, ids: &[VariableId]) -> Result<Vec<(VariableId, Vec<f32>)>> {
        self.connection.wait_for_pushes()?;
        self.connection.cluster().block_on_interruptible(self.pull_dense(ids))
    }

    /// Returns the dense variables sorted by ID, which is the order of a pull.
    pub(crate) fn dense_variables(&self) -> Vec<DenseVariable> {
        let mut dense = self.dense.lock().clone();
        dense.sort_by_key(|variable| variable.id);
        dense
    }
}

/// Returns the variable name `prefix/name` for a tensor, with invalid characters replaced by `_`.
///
/// # Errors
/// Fails if the result is not a valid name, for example because it is too long.
pub fn variable_name(prefix: &str, tensor: &str) -> Result<String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
    let name: String = tensor.chars().map(|c| if allowed(c) { c } else { '_' }).collect();
    let name = format!("{prefix}/{name}");
    downpour_core::model::spec::check_name("name", &name)
        .map_err(|invalid| Error::usage(format!("dense variable {name:?}: {invalid}")))?;
    Ok(name)
}

/// Fails if the job merges a buffer in another way. Its other workers may still be pushing, and an
/// increase must not be taken for a value.
fn check_merge_rule(known: &VariableSpec, wanted: &OptimizerSpec) -> Result<()> {
    let Rule::Merge(old) = known.optimizer.rule else { return Ok(()) };
    let new = match wanted.rule {
        Rule::Merge(new) if new.rule != old.rule => new.rule.to_string(),
        Rule::Average(_) => "average".to_owned(),
        _ => return Ok(()),
    };
    Err(Error::usage(format!(
        "the job merges buffer {:?} by \"{}\", but this program by {new:?}; declare the job's \
         rule, or warm-start a new job from this one",
        known.name, old.rule
    )))
}

fn mismatch_hint(state: &JobState) -> String {
    let names: Vec<&str> = state.view.variables.iter().map(|v| v.spec.name.as_str()).collect();
    format!(
        "use the same model and schema as in training; the job's variables are: {}",
        names.join(", ")
    )
}

pub(crate) fn dim_of(spec: &VariableSpec) -> u32 {
    match &spec.shape {
        Shape::Table(table) => table.dim,
        Shape::Dense(_) => 0,
    }
}
