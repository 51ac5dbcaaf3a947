//! A job and this process's session in it: variables, task leases, checkpoints and resume.

mod admin;
mod asynchrony;
mod best;
mod builder;
mod claims;
mod cluster;
mod deflation;
mod descent;
mod every;
mod import;
mod in_flight;
mod initial_rows;
mod inventory;
mod item_set;
pub(crate) mod labels;
mod model;
mod network;
mod optimizers;
mod replacement;
mod restore;
mod resume;
mod saved;
mod sessions;
mod tasks;
mod temporary;
mod tracking;
mod versions;
mod warm_start;
mod warnings;

use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use downpour_client::{Error as ClientError, JobState, PullOptions, RolledBack, Session};
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::spec::{BLOCK_FLOATS_DEFAULT, DenseSpec, Shape, Variable, VariableSpec};
use downpour_proto::v1;
use parking_lot::Mutex;

use crate::batch::{Gather, Rows, lookup, pull};
use crate::spec::{Table, TableHandle};
use crate::{Error, Result};
pub(crate) use asynchrony::Asynchrony;
pub(crate) use best::BestModel;
pub use builder::JobBuilder;
pub use cluster::Cluster;
pub use downpour_model::ModelSpec;
pub use every::Every;
pub use import::{Import, ImportOptions};
pub(crate) use in_flight::{InFlight, InFlightGuard};
pub use optimizers::why_untrainable;
pub(crate) use optimizers::{LrScales, Optimizers, RunStart};
pub use restore::{CheckpointId, ModelVersion};
pub use resume::Checkpoints;
pub use saved::{Piece, SavedModel, SavedVariable, VariableShape};
use sessions::Sessions;
pub use tasks::StartPosition;
pub(crate) use tasks::{
    KnownMarks, NextTask, ReadOptions, StepEnd, StreamTask, TaskRows, TaskSource, Tasks,
    ValidationPlan, data_id,
};
pub use tracking::Tracker;
pub(crate) use versions::{unversioned, versioned_id};
pub use warm_start::WarmStart;
pub(crate) use warnings::Warnings;

/// Time allowed for the last pushes after a stop signal. Keeps the whole shutdown within the
/// Kubernetes grace period.
const STOP_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that [`Job::finish`] waits for the in-flight work of loops that still exist. A synchronous
/// round may be waiting for other workers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The same after a stop signal. A loop that takes longer does not hand over its position.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Time allowed for closing the session when a job is dropped without [`Job::finish`].
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time allowed for asking the coordinators about the cause of an error.
const DIAGNOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to a job that this process has joined. It is cheap to clone, and all clones share one
/// session.
#[derive(Clone)]
pub struct Job {
    inner: Arc<Inner>,
}

struct Inner {
    cluster: Cluster,
    sessions: Sessions,
    checkpoints: Option<Checkpoints>,
    warm_start: Option<WarmStart>,
    /// Protects the checkpoint of the warm start until it is copied.
    pinned_source: Mutex<Option<SavedModel>>,
    network: network::Network,
    /// The stored model, as last seen.
    model: Mutex<Option<ModelSpec>>,
    /// Set if the job exists only to evaluate a checkpoint.
    temporary: OnceLock<temporary::TemporaryJob>,
    bindings: Mutex<Bindings>,
    optimizers: Optimizers,
    /// Number of training steps that were handed out and have not finished.
    open_steps: Arc<AtomicUsize>,
    /// Pushes of finished steps that have not taken effect yet.
    in_flight: InFlight,
    /// The task state of each loop that reads training data.
    tasks: Mutex<Vec<Weak<Tasks>>>,
    /// Loops that have not yet reported their completed tasks.
    active_loops: InFlight,
    /// Where the last training loop ended.
    progress: Mutex<TrainProgress>,
    /// The sequence counter for task requests, shared by all loops.
    request_seq: Arc<AtomicU64>,
    warnings: Warnings,
    asynchrony: Arc<Mutex<Asynchrony>>,
    tracker: Tracker,
}

impl Drop for Inner {
    /// Closes the session if [`Job::finish`] was not called, usually after an error, so that its
    /// tasks can be reassigned immediately.
    fn drop(&mut self) {
        let session = self.sessions.current();
        if !self.cluster.stopping() {
            self.tracker.mark_failed();
        }
        if session.ended().is_none() {
            self.tracker.flush(true);
            // If this fails, the session expires because it is no longer renewed.
            _ = self
                .cluster
                .block_on(async { tokio::time::timeout(CLOSE_TIMEOUT, session.close()).await });
        }
        self.tracker.end();
    }
}

/// The cumulative progress of this process's training loops.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrainProgress {
    /// Number of steps.
    pub(crate) clock: u64,
    /// Number of samples.
    pub(crate) samples: u64,
}

/// The variables that this process has registered for the job.
#[derive(Default)]
struct Bindings {
    dense: Vec<DenseVariable>,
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
}

impl Job {
    /// Defines an embedding table, or returns the existing table of this name.
    ///
    /// If the table was last defined with another optimizer or storage, the settings that differ
    /// take effect when a training loop starts. The same holds for dense variables.
    ///
    /// # Errors
    /// Fails if the definition is invalid or the existing table has another shape or
    /// initializer.
    pub fn table(&self, name: &str, table: Table) -> Result<TableHandle> {
        let defined = self.tables(vec![(name, table)])?.pop();
        defined.ok_or_else(|| Error::usage("the cluster did not return the table"))
    }

    /// Like [`Job::table`], but defines several tables in one atomic request.
    ///
    /// # Errors
    /// Fails as [`Job::table`] does, in which case no table is defined.
    pub fn tables(&self, tables: Vec<(&str, Table)>) -> Result<Vec<TableHandle>> {
        if tables.is_empty() {
            return Ok(Vec::new());
        }
        let storage = Vec::from_iter(tables.iter().map(|(_, table)| table.storage));
        let specs = Vec::from_iter(tables.into_iter().map(|(name, table)| table.spec(name)));
        let defined = self.cluster().block_on_interruptible(self.session().define(&specs))?;
        let handles = specs.iter().zip(defined).zip(storage).map(|((spec, defined), storage)| {
            let id = defined.variable.id;
            self.optimizers().declare(id, spec.optimizer);
            self.optimizers().declare_storage(id, storage);
            self.handle(spec, id)
        });
        handles.collect()
    }

    fn handle(&self, spec: &VariableSpec, id: VariableId) -> Result<TableHandle> {
        let arrangement = self.session().arrangement(id)?;
        Ok(TableHandle::new(&spec.name, dim_of(spec), id, arrangement))
    }

    /// Defines dense variables, or binds to the existing variables of these names.
    ///
    /// `shapes` has the name and shape of each variable, and `initial` its row-major initial
    /// values. Only the first worker's initial values are used. Returns the ID and current values
    /// of each variable, in order. Later values arrive in [`Step::weights`](crate::Step::weights).
    ///
    /// For running statistics, pass [`Average`](crate::Average) as the optimizer, and push the
    /// result of [`Average::observed`](crate::Average::observed) in place of a gradient.
    ///
    /// # Errors
    /// Fails if a definition is invalid or the existing variable has another shape.
    pub fn dense(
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
        let values = self.cluster().block_on_interruptible(async {
            let defined = self.session().define_with_values(&specs, initial).await?;
            let ids: Vec<VariableId> = defined.iter().map(|one| one.variable.id).collect();
            self.pull_dense(&ids).await
        })?;
        self.bind(shapes, &values, Some(optimizer));
        Ok(values)
    }

    /// Returns an existing table of the job, regardless of its optimizer.
    ///
    /// # Errors
    /// Fails if the job has no table of this name.
    pub fn existing_table(&self, name: &str) -> Result<TableHandle> {
        let state = self.session().state();
        match state.variable_named(name) {
            Some(Variable { id, spec, .. }) if dim_of(spec) > 0 => self.handle(spec, *id),
            _ => Err(Error::usage(format!(
                "the job has no table {name:?}: {}",
                mismatch_hint(&state)
            ))),
        }
    }

    /// Like [`Job::dense`], but binds to existing variables regardless of their optimizer. Intended
    /// for evaluation.
    ///
    /// # Errors
    /// Fails if a variable does not exist or has a different shape.
    pub fn existing_dense(
        &self,
        shapes: &[(String, Vec<u64>)],
    ) -> Result<Vec<(VariableId, Vec<f32>)>> {
        let state = self.session().state();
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
        let values = self.cluster().block_on_interruptible(self.pull_dense(&ids))?;
        self.bind(shapes, &values, None);
        Ok(values)
    }

    fn bind(
        &self,
        shapes: &[(String, Vec<u64>)],
        values: &[(VariableId, Vec<f32>)],
        optimizer: Option<OptimizerSpec>,
    ) {
        let mut bindings = self.inner.bindings.lock();
        for ((name, _), &(id, _)) in shapes.iter().zip(values) {
            bindings.dense.retain(|other| other.id != id);
            bindings.dense.push(DenseVariable { name: name.clone(), id, optimizer });
            if let Some(optimizer) = optimizer {
                self.optimizers().declare(id, optimizer);
            }
        }
    }

    /// Returns the rule of a dense variable that is a running statistic, and otherwise `None`.
    #[must_use]
    pub fn average(&self, variable: VariableId) -> Option<crate::Average> {
        match self.session().state().view.variable(variable)?.spec.optimizer.rule {
            downpour_core::model::optimizer::Rule::Average(average) => Some(average),
            _ => None,
        }
    }

    /// Pulls the values of the dense variables `ids`, in that order.
    async fn pull_dense(&self, ids: &[VariableId]) -> Result<Vec<(VariableId, Vec<f32>)>> {
        let mut cache = self.session().dense_cache(ids)?;
        self.session().pull(&mut [], Some(&mut cache)).await?;
        let values = |&id: &VariableId| match (cache.values(id), cache.uninitialized(id)) {
            (Some(values), Some(0)) => Ok((id, values.to_vec())),
            _ => {
                let state = self.session().state();
                let variable = state.view.variables.iter().find(|variable| variable.id == id);
                Err(Error::usage(format!(
                    "dense variable {:?} is not initialized; check that the job has been trained",
                    variable.map_or("", |variable| &variable.spec.name)
                )))
            }
        };
        ids.iter().map(values).collect()
    }

    /// Pulls the current rows of `keys` outside of any step. Each key is pulled once, and the
    /// returned [`Gather`] arranges the rows in the order of `keys`.
    ///
    /// # Errors
    /// Fails if the pull does not complete within the job's `timeout`.
    pub fn rows(&self, table: &TableHandle, keys: &[u64]) -> Result<(Rows, Gather)> {
        Rows::fetch(table, keys, |keys| {
            self.cluster().block_on(lookup(self.session(), table, keys))?
        })
    }

    /// Pulls the current rows of several tables in one round trip, outside of any step. Returns a
    /// row-major `[keys, dim]` matrix for each. A table may appear once, and its keys are unique.
    ///
    /// # Errors
    /// Fails if the pull does not complete within the job's `timeout`.
    pub fn pull(&self, tables: &[(&TableHandle, &[u64])]) -> Result<Vec<Vec<f32>>> {
        self.pull_with(tables, PullOptions::default())
    }

    /// Like [`Job::pull`], with `options`.
    pub(crate) fn pull_with(
        &self,
        tables: &[(&TableHandle, &[u64])],
        options: PullOptions<'_>,
    ) -> Result<Vec<Vec<f32>>> {
        let pulled = async {
            with_session_error(self.session(), pull(self.session(), tables, None, options).await)
                .await
        };
        Ok(self.cluster().block_on_interruptible(pulled)?.0)
    }

    /// Waits for this process's pushes, then pulls the row-major values of dense variables.
    ///
    /// # Errors
    /// Fails as [`Job::pull`] does.
    pub fn dense_values(&self, ids: &[VariableId]) -> Result<Vec<(VariableId, Vec<f32>)>> {
        self.wait_for_pushes()?;
        self.cluster().block_on_interruptible(self.pull_dense(ids))
    }

    /// Waits until all pushes are acknowledged, then leaves the job. The job and its model remain
    /// in the cluster.
    ///
    /// After a stop signal, waits at most 5 seconds and logs a warning if the outcome of any push
    /// is unknown.
    ///
    /// # Errors
    /// Fails if an earlier push failed or the session cannot be closed.
    pub fn finish(&self) -> Result<()> {
        let left = self.leave();
        if left.is_err() && !self.stopping() {
            self.tracker().mark_failed();
        }
        self.tracker().end();
        left
    }

    fn leave(&self) -> Result<()> {
        let drained = async {
            // A loop that the caller broke out of may not have been dropped yet.
            self.in_flight().wait_idle().await;
            let tasks = self.inner.tasks.lock().clone();
            tasks.iter().filter_map(Weak::upgrade).for_each(|tasks| tasks.close());
            self.inner.active_loops.wait_idle().await;
        };
        let stopped = async {
            self.cluster().stop().cancelled().await;
            tokio::time::sleep(STOP_DRAIN_TIMEOUT).await;
        };
        self.cluster().block_on(async {
            tokio::select! {
                _ = tokio::time::timeout(DRAIN_TIMEOUT, drained) => {}
                () = stopped => {}
            }
            let timeout = if self.stopping() { STOP_FLUSH_TIMEOUT } else { Duration::MAX };
            match tokio::time::timeout(timeout, self.session().flush()).await {
                Ok(flushed) => flushed?,
                Err(_) => tracing::warn!(
                    ?timeout,
                    "left the job before the last pushes were acknowledged"
                ),
            }
            Ok::<_, ClientError>(())
        })??;
        self.tracker().flush(self.stopping());
        Ok(self.cluster().block_on(self.session().close())??)
    }

    /// Returns this process's pushes that were acknowledged but later lost, because all replicas of
    /// a shard failed and it was rolled back to a checkpoint (docs/internals/protocol.md 8.5). Each
    /// range is also logged when it is detected.
    #[must_use]
    pub fn rolled_back(&self) -> Vec<RolledBack> {
        self.session().rolled_back()
    }

    /// Carries over the lost pushes from before this process reopened a rolled-back job, so that
    /// [`Job::rolled_back`] and `psctl worker list` include them.
    pub fn inherit_rolled_back(&self, earlier: Vec<RolledBack>) {
        self.session().inherit_rolled_back(earlier);
    }

    /// Returns true if this job was replaced by one of the same name that was restored from a
    /// checkpoint.
    ///
    /// This happens when all shards are lost and another worker or an operator restores the job.
    /// Treat the resulting errors like [`Error::JobRolledBack`]: open the job again to resume.
    #[must_use]
    pub fn was_recreated(&self) -> bool {
        let coordinators = self.cluster().coordinators();
        let session = self.session();
        let coordinators = coordinators.clone().with_deadline(DIAGNOSE_TIMEOUT);
        let name = self.job_name();
        let check = resume::was_recreated(&coordinators, &name, session.job());
        matches!(self.cluster().block_on(check), Ok(Ok(true)))
    }

    /// Returns true once the token passed to [`Cluster::connect`] has been canceled.
    #[must_use]
    pub fn stopping(&self) -> bool {
        self.cluster().stopping()
    }

    pub(crate) fn asynchrony(&self) -> &Arc<Mutex<Asynchrony>> {
        &self.inner.asynchrony
    }

    /// Returns a token that is canceled when the worker is told to stop.
    #[must_use]
    pub fn stop_token(&self) -> tokio_util::sync::CancellationToken {
        self.cluster().stop().child_token()
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    pub(crate) fn session(&self) -> &Session {
        self.inner.sessions.current()
    }

    /// Schedules periodic checkpoints, if configured. An identical existing schedule is left
    /// unchanged. Training loops call this when they start.
    ///
    /// # Errors
    /// Fails if the coordinators reject the schedule.
    pub fn schedule_checkpoints(&self) -> Result<()> {
        self.inner.checkpoints.as_ref().map_or(Ok(()), |checkpoints| self.set_schedule(checkpoints))
    }

    /// Returns the job's checkpoint schedule, if it has one.
    fn schedule(&self) -> Result<Option<v1::CheckpointSchedule>> {
        let checkpoints = self.cluster().coordinators().checkpoints(self.session().job());
        let schedule = self.cluster().block_on(checkpoints)??.0.schedule;
        Ok(schedule.filter(|schedule| !schedule.uri.is_empty()))
    }

    fn set_schedule(&self, Checkpoints { to, every, keep }: &Checkpoints) -> Result<()> {
        let mut schedule = v1::CheckpointSchedule {
            uri: to.clone(),
            keep: *keep,
            ..v1::CheckpointSchedule::default()
        };
        match *every {
            Every::Steps(steps) => schedule.every_steps = steps.max(1),
            Every::Epochs(epochs) => schedule.every_epochs = epochs.max(1),
            Every::Time(time) => {
                schedule.every_ms = time.as_millis().clamp(1, u64::MAX.into()) as u64;
            }
        }
        let coordinators = self.cluster().coordinators();
        let job = self.session().job();
        Ok(self.cluster().block_on(coordinators.schedule_checkpoints(job, schedule))??)
    }

    /// Takes a checkpoint in the configured location, waits until it is
    /// complete and returns its name. Returns `None` if checkpoints are not configured.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be written or does not complete within 15 minutes.
    pub fn save(&self) -> Result<Option<String>> {
        self.inner.checkpoints.as_ref().map(|checkpoints| self.save_to(&checkpoints.to)).transpose()
    }

    /// Like [`Job::save`], but writes to the location `to`.
    ///
    /// # Errors
    /// Fails as [`Job::save`] does.
    pub fn save_to(&self, to: &str) -> Result<String> {
        let to = temporary::parse_location(to)?;
        self.wait_for_pushes()?;
        let coordinators = self.cluster().coordinators();
        let session = self.session();
        Ok(self.cluster().block_on(resume::save(coordinators, session.job(), to.uri()))??)
    }

    pub(crate) fn open_steps(&self) -> &Arc<AtomicUsize> {
        &self.inner.open_steps
    }

    pub(crate) fn in_flight(&self) -> &InFlight {
        &self.inner.in_flight
    }

    /// Registers a loop's task state. The loop counts as active until the returned guard is
    /// dropped.
    pub(crate) fn register_tasks(&self, tasks: &Arc<Tasks>) -> InFlightGuard {
        let mut all = self.inner.tasks.lock();
        all.retain(|one| one.strong_count() > 0);
        all.push(Arc::downgrade(tasks));
        self.inner.active_loops.guard()
    }

    /// Returns true while a loop of this process waits for the validation with this ID.
    pub(crate) fn is_validating(&self, id: u64) -> bool {
        let tasks = self.inner.tasks.lock().clone();
        tasks.iter().filter_map(Weak::upgrade).any(|tasks| tasks.validation_id() == Some(id))
    }

    /// Waits until all queued pushes have taken effect, or a stop signal arrives.
    ///
    /// # Errors
    /// Fails only if called inside an async runtime.
    pub fn wait_for_pushes(&self) -> Result<()> {
        self.cluster().block_on(async {
            tokio::select! {
                () = self.in_flight().wait_idle() => {}
                () = self.cluster().stop().cancelled() => {}
            }
        })
    }

    pub(crate) fn progress(&self) -> TrainProgress {
        self.inner.progress.lock().clone()
    }

    pub(crate) fn set_progress(&self, progress: TrainProgress) {
        *self.inner.progress.lock() = progress;
    }

    pub(crate) fn request_seq(&self) -> &Arc<AtomicU64> {
        &self.inner.request_seq
    }

    /// Returns the dense variables sorted by ID, which is the order of a pull.
    pub(crate) fn dense_variables(&self) -> Vec<DenseVariable> {
        let mut dense = self.inner.bindings.lock().dense.clone();
        dense.sort_by_key(|variable| variable.id);
        dense
    }

    pub(crate) fn optimizers(&self) -> &Optimizers {
        &self.inner.optimizers
    }
}

/// Replaces a cluster error with the reason that the session ended, if that is the cause.
pub(crate) async fn with_session_error<T>(session: &Session, outcome: Result<T>) -> Result<T> {
    match outcome {
        Err(Error::Cluster(error)) => Err(session.explain(error).await.into()),
        outcome => outcome,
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

fn mismatch_hint(state: &JobState) -> String {
    let names: Vec<&str> = state.view.variables.iter().map(|v| v.spec.name.as_str()).collect();
    format!(
        "use the same model and schema as in training; the job's variables are: {}",
        names.join(", ")
    )
}

fn dim_of(spec: &VariableSpec) -> u32 {
    match &spec.shape {
        Shape::Table(table) => table.dim,
        Shape::Dense(_) => 0,
    }
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
