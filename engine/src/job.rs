//! A job and this process's session in it: variables, task leases, checkpoints and resume.

mod cluster;
mod describe;
mod resume;
mod tasks;
mod underway;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use downpour_client::{
    Error as ClientError, Job as Wanted, JobState, RolledBack, Session, SessionKind,
    SessionOptions, Transport,
};
use downpour_core::id::VariableId;
use downpour_core::optimizer::OptimizerSpec;
use downpour_core::spec::{
    BLOCK_FLOATS_DEFAULT, DenseSpec, JobSpec, Shape, Variable, VariableSpec,
};
use downpour_data::Schema;
use downpour_proto::v1;
use parking_lot::Mutex;

#[cfg(doc)]
use crate::TrainBuilder;
use crate::batch::{Gather, Rows, lookup};
use crate::metrics::Objective;
use crate::spec::{Optimizers, Table, TableHandle};
use crate::{Error, Result};
pub use cluster::Cluster;
pub use resume::Checkpoints;
pub use tasks::Start;
pub(crate) use tasks::{Next, Reading, Tasks};
pub(crate) use underway::{OneUnderway, Underway};

/// Which job to join, and what it shall be where it does not exist.
#[must_use = "call `open`"]
pub struct JobBuilder {
    cluster: Cluster,
    name: String,
    shards: Option<u32>,
    replicas: Option<u32>,
    min_in_sync: Option<u32>,
    seed: Option<u64>,
    seed_if_new: u64,
    must_exist: bool,
    checkpoints: Option<Checkpoints>,
    start_over: bool,
    worker: usize,
    session: SessionOptions,
}

/// For the last pushes of a process that was told to stop: with the rest of stopping within what Kubernetes allows.
const STOPPING_FLUSH: Duration = Duration::from_secs(5);
/// How long [`Job::finish`] waits for what loops have under way that are still there: a round may wait for others.
const LEFT_WITHIN: Duration = Duration::from_secs(60);

/// For the coordinators to hear that a process left which did not finish.
const LEAVE_WITHIN: Duration = Duration::from_secs(2);

/// For the coordinators to say what lies behind an error.
const EXPLAINED_WITHIN: Duration = Duration::from_secs(5);

/// Each so-manieth scheduled checkpoint is full, those between hold what changed.
const FULL_EVERY: u32 = 10;

/// The label with what the job's model minimises.
const OBJECTIVE: &str = "objective";

/// Where a user does not say.
const SHARDS_DEFAULT: u32 = 64;

impl JobBuilder {
    pub(crate) fn new(cluster: Cluster, name: &str) -> Self {
        let session = SessionOptions::worker(format!("{}:{}", host_name(), std::process::id()));
        Self {
            cluster,
            name: name.into(),
            shards: None,
            replicas: None,
            min_in_sync: None,
            seed: None,
            seed_if_new: 0,
            must_exist: false,
            checkpoints: None,
            start_over: false,
            worker: 0,
            session,
        }
    }

    /// Shards of every variable, 64 otherwise. Fixed for ever.
    pub fn shards(mut self, shards: u32) -> Self {
        self.shards = Some(shards);
        self
    }

    /// Copies of each shard, the primary included; 1 otherwise.
    pub fn replicas(mut self, replicas: u32) -> Self {
        self.replicas = Some(replicas);
        self
    }

    /// Copies that must be in sync for pushes to be accepted; 1 otherwise.
    pub fn min_in_sync(mut self, min_in_sync: u32) -> Self {
        self.min_in_sync = Some(min_in_sync);
        self
    }

    /// Seed of the values that rows begin with; 0 otherwise.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// As [`JobBuilder::seed`] where the job is new. One that exists keeps its own, whatever that is.
    pub fn seed_if_new(mut self, seed: u64) -> Self {
        self.seed_if_new = seed;
        self
    }

    /// Joins only: a job that does not exist is an error.
    pub fn existing(mut self) -> Self {
        self.must_exist = true;
        self
    }

    /// What people see of this process in lists; otherwise its host and number.
    pub fn worker_name(mut self, name: impl Into<String>) -> Self {
        self.session.name = name.into();
        self
    }

    /// How long a pull, or the outcome of a push, may take before it is an error; 30 s otherwise.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.session.deadline = deadline;
        self
    }

    /// How pulls and pushes travel; frames on plain TCP otherwise.
    pub fn transport(mut self, transport: Transport) -> Self {
        self.session.transport = transport;
        self
    }

    /// This process evaluates and does not train.
    pub fn evaluator(mut self) -> Self {
        self.session.kind = SessionKind::Evaluator;
        self
    }

    /// Keeps checkpoints of the job while a training that is [shared](TrainBuilder::shared) runs, and begins the job from the newest
    /// whole one where the cluster does not have it, or has lost every shard of it.
    pub fn checkpoints(mut self, checkpoints: Checkpoints) -> Self {
        self.checkpoints = Some(checkpoints);
        self
    }

    /// Deletes what there is of the job and begins from nothing; checkpoints are not read, and stay. Worker 0 of several does it once the
    /// others have ended, and the others join it.
    pub fn start_over(mut self) -> Self {
        self.start_over = true;
        self
    }

    /// This is the worker of this number, from 0, and called `worker-<number>` in lists.
    pub fn worker(mut self, index: usize) -> Self {
        self.worker = index;
        self.worker_name(resume::session_name(index))
    }

    /// Creates the job, or joins it. What was said of it must agree with the job that exists.
    pub fn open(self) -> Result<Job> {
        let (coordinators, options) = (self.cluster.coordinators(), self.session.clone());
        let opening = async {
            match (self.start_over, &self.checkpoints) {
                (true, _) => {
                    // Worker 0 creates it anew, and deletes nothing for a definition that will be refused.
                    if self.worker == 0 {
                        self.spec(None).validate()?;
                    }
                    resume::start_over(coordinators, &self.name, self.worker).await?;
                }
                (false, Some(checkpoints)) => {
                    let to = &checkpoints.to;
                    resume::restore(coordinators, &self.name, to, self.replicas).await?;
                }
                (false, None) => {}
            }
            let known = match coordinators.job(&self.name).await {
                Ok(view) => Some(view.spec),
                Err(downpour_client::Error::NotFound { .. }) if !self.must_exist => None,
                Err(error) => return Err(error),
            };
            let is_new = known.is_none();
            let spec = self.spec(known);
            if is_new {
                self.cluster.wait_for_servers(spec.replicas).await?;
            }
            let wanted = Wanted::Create(spec);
            let session = match Session::open(coordinators, &wanted, options.clone()).await {
                // Somebody had the job begin again between two steps of this.
                Err(ClientError::NotFound { .. }) => {
                    Session::open(coordinators, &wanted, options).await?
                }
                opened => opened?,
            };
            if self.start_over && self.worker == 0 {
                resume::started_over(coordinators, session.job(), session.id()).await?;
            }
            Ok::<_, ClientError>(session)
        };
        // It may take minutes, where shards are read from a checkpoint.
        let session = self.cluster.join(opening)?;
        let inner = Inner {
            cluster: self.cluster.clone(),
            session,
            checkpoints: self.checkpoints,
            bound: Mutex::default(),
            open_steps: Arc::default(),
            underway: Underway::default(),
            tasks: Mutex::default(),
            kept: Underway::default(),
            trained: Mutex::default(),
            turns: Arc::default(),
        };
        Ok(Job { inner: Arc::new(inner) })
    }

    /// What was said, and for the rest what the job is or else the defaults.
    fn spec(&self, known: Option<JobSpec>) -> JobSpec {
        let known = known.unwrap_or_else(|| JobSpec {
            name: self.name.clone(),
            shards: SHARDS_DEFAULT,
            replicas: 1,
            min_in_sync: 1,
            seed: self.seed_if_new,
        });
        JobSpec {
            shards: self.shards.unwrap_or(known.shards),
            replicas: self.replicas.unwrap_or(known.replicas),
            min_in_sync: self.min_in_sync.unwrap_or(known.min_in_sync),
            seed: self.seed.unwrap_or(known.seed),
            name: known.name,
        }
    }
}

/// A job that this process is a member of. Cheap to clone; all clones are one session.
#[derive(Clone)]
pub struct Job {
    inner: Arc<Inner>,
}

struct Inner {
    cluster: Cluster,
    session: Session,
    checkpoints: Option<Checkpoints>,
    bound: Mutex<Bound>,
    /// Steps of training that were given out and are not finished.
    open_steps: Arc<AtomicUsize>,
    /// Pushes of finished steps that do not count yet.
    underway: Underway,
    /// Of loops that share them.
    tasks: Mutex<Vec<Weak<Tasks>>>,
    /// Loops that have not told yet which of their tasks are done.
    kept: Underway,
    /// Where the last loop of training ended.
    trained: Mutex<Trained>,
    /// Requests for tasks, of all loops.
    turns: Arc<AtomicU64>,
}

impl Drop for Inner {
    /// Who leaves without [`Job::finish`], mostly for an error, is no worker any more, and what it held is for others at once.
    fn drop(&mut self) {
        if self.session.ended().is_none() {
            // Where nobody hears it, the session ends when it is not renewed.
            _ = self
                .cluster
                .block_on(async { tokio::time::timeout(LEAVE_WITHIN, self.session.close()).await });
        }
    }
}

/// How far the loops of a process are, one after the other.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trained {
    /// Steps.
    pub(crate) clock: u64,
    /// Rows.
    pub(crate) samples: u64,
    /// Where the last loop wrote what it did.
    pub(crate) out: Option<PathBuf>,
}

/// What this process has told the SDK of the job.
#[derive(Default)]
struct Bound {
    dense: Vec<DenseVariable>,
    /// Of the tables.
    optimizers: Vec<OptimizerSpec>,
}

/// A dense variable that this process pulls with each step.
#[derive(Clone, Debug)]
pub(crate) struct DenseVariable {
    pub(crate) name: String,
    pub(crate) id: VariableId,
    /// Where this process trains it.
    optimizer: Option<OptimizerSpec>,
}

impl Job {
    /// Defines a table, or checks that the job's table of this name is the same.
    pub fn table(&self, name: &str, table: Table) -> Result<TableHandle> {
        let spec = table.spec(name);
        let (dim, optimizer) = (dim_of(&spec), spec.optimizer);
        let defined = self.cluster().join(self.session().define(&[spec]))?;
        let [defined] = defined.as_slice() else {
            return Err(Error::usage("the cluster answered for another number of variables"));
        };
        let mut bound = self.inner.bound.lock();
        if !bound.optimizers.contains(&optimizer) {
            bound.optimizers.push(optimizer);
        }
        let id = defined.variable.id;
        Ok(TableHandle::new(name, dim, id, self.session().arrangement(id)?))
    }

    /// Defines dense variables, or checks that the job's variables of these names are the same.
    ///
    /// `shapes` has the name and shape of each variable, and `initial` its row-major initial
    /// values. Only the first worker's initial values are used. Returns the id and current values
    /// of each variable, in order. Later values arrive in [`Step::weights`](crate::Step::weights).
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
                }),
            })
            .collect();
        let values = self.cluster().join(async {
            let defined = self.session().define_with_values(&specs, initial).await?;
            let ids: Vec<VariableId> = defined.iter().map(|one| one.variable.id).collect();
            self.pull_dense(&ids).await
        })?;
        self.bind(shapes, &values, Some(optimizer));
        Ok(values)
    }

    /// A table that the job has, whatever its optimizer.
    pub fn existing_table(&self, name: &str) -> Result<TableHandle> {
        let state = self.session().state();
        match state.variable_named(name) {
            Some(Variable { id, spec }) if dim_of(spec) > 0 => {
                Ok(TableHandle::new(name, dim_of(spec), *id, self.session().arrangement(*id)?))
            }
            _ => Err(Error::usage(format!(
                "the job has no table {name:?}: {}",
                trained_differently(&state)
            ))),
        }
    }

    /// As [`Job::dense`], for variables that the job has, whatever their optimizer: for evaluation.
    pub fn existing_dense(
        &self,
        shapes: &[(String, Vec<u64>)],
    ) -> Result<Vec<(VariableId, Vec<f32>)>> {
        let state = self.session().state();
        let mut ids = Vec::new();
        for (name, shape) in shapes {
            match state.variable_named(name) {
                Some(Variable { id, spec: VariableSpec { shape: Shape::Dense(dense), .. } })
                    if dense.shape == *shape =>
                {
                    ids.push(*id);
                }
                _ => {
                    return Err(Error::usage(format!(
                        "the job has no dense variable {name:?} of shape {:?}: {}",
                        shape,
                        trained_differently(&state)
                    )));
                }
            }
        }
        let values = self.cluster().join(self.pull_dense(&ids))?;
        self.bind(shapes, &values, None);
        Ok(values)
    }

    fn bind(
        &self,
        shapes: &[(String, Vec<u64>)],
        values: &[(VariableId, Vec<f32>)],
        optimizer: Option<OptimizerSpec>,
    ) {
        let mut bound = self.inner.bound.lock();
        for ((name, _), &(id, _)) in shapes.iter().zip(values) {
            bound.dense.retain(|other| other.id != id);
            bound.dense.push(DenseVariable { name: name.clone(), id, optimizer });
        }
    }

    /// Values of these variables, in this order.
    async fn pull_dense(&self, ids: &[VariableId]) -> Result<Vec<(VariableId, Vec<f32>)>> {
        let mut cache = self.session().dense_cache(ids)?;
        self.session().pull(&mut [], Some(&mut cache)).await?;
        let values = |&id: &VariableId| match (cache.values(id), cache.uninitialized(id)) {
            (Some(values), Some(0)) => Ok((id, values.to_vec())),
            _ => Err(Error::usage(format!(
                "dense variable {id} has no first values: was the job trained?"
            ))),
        };
        ids.iter().map(values).collect()
    }

    /// Pulls the current rows of `keys` outside of any step. Each key is pulled once, and the
    /// returned [`Gather`] arranges the rows in the order of `keys`.
    pub fn rows(&self, table: &TableHandle, keys: &[u64]) -> Result<(Rows, Gather)> {
        Rows::fetch(table, keys, |keys| {
            self.cluster().block_on(lookup(self.session(), table, keys))?
        })
    }

    /// Leaves the job, once every push is acknowledged. The job and its model stay. Where the process was told to stop, it waits a few
    /// seconds only, and warns when it leaves pushes behind whose outcome is unknown.
    pub fn finish(&self) -> Result<()> {
        let left = async {
            // A loop may have been left and still be there.
            self.underway().none().await;
            let tasks = self.inner.tasks.lock().clone();
            tasks.iter().filter_map(Weak::upgrade).for_each(|tasks| tasks.close());
            self.inner.kept.none().await;
        };
        self.cluster().block_on(async {
            tokio::select! {
                _ = tokio::time::timeout(LEFT_WITHIN, left) => {}
                () = self.cluster().stop().cancelled() => {}
            }
            let within = if self.stopping() { STOPPING_FLUSH } else { Duration::MAX };
            match tokio::time::timeout(within, self.session().flush()).await {
                Ok(flushed) => flushed?,
                Err(_) => tracing::warn!(?within, "left before the last pushes had an outcome"),
            }
            self.session().close().await
        })??;
        Ok(())
    }

    /// Pushes of this process that were acknowledged and are lost all the same, with a log line for each stretch when it was found out: every copy of a shard died,
    /// and it went on from a checkpoint (docs/protocol.md 8.5).
    #[must_use]
    pub fn rolled_back(&self) -> Vec<RolledBack> {
        self.session().rolled_back()
    }

    /// Has [`Job::rolled_back`] and `psctl worker list` go on with what this process lost before it opened the job anew, because it was set back.
    pub fn inherit_rolled_back(&self, earlier: Vec<RolledBack>) {
        self.session().inherit_rolled_back(earlier);
    }

    /// Whether the job that this process joined is gone, and one of its name has begun from a checkpoint instead: every shard was lost, and a worker that came then, or an
    /// operator, had it begin again. What fails for that reason is as [`Error::SetBack`]: to open the job anew is to go on from there.
    #[must_use]
    pub fn began_again(&self) -> bool {
        let (coordinators, session) = (self.cluster().coordinators(), self.session());
        let coordinators = coordinators.clone().with_deadline(EXPLAINED_WITHIN);
        let name = session.state().view.spec.name.clone();
        let asked = resume::began_again(&coordinators, &name, session.job());
        matches!(self.cluster().block_on(asked), Ok(Ok(true)))
    }

    /// Returns true once the token passed to [`Cluster::connect`] has been canceled.
    #[must_use]
    pub fn stopping(&self) -> bool {
        self.cluster().stopping()
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    pub(crate) fn session(&self) -> &Session {
        &self.inner.session
    }

    /// Has the job saved by itself, if checkpoints were asked for. An equal schedule stays as it is.
    pub(crate) fn schedule_checkpoints(&self) -> Result<()> {
        let Some(Checkpoints { to, every, keep }) = &self.inner.checkpoints else { return Ok(()) };
        let schedule = v1::CheckpointSchedule {
            uri: to.clone(),
            every_ms: every.as_millis().clamp(1, u64::MAX.into()) as u64,
            keep: *keep,
            full_every: FULL_EVERY,
            every_steps: 0,
            by_operator: false,
        };
        let (coordinators, job) = (self.cluster().coordinators(), self.session().job());
        Ok(self.cluster().block_on(coordinators.schedule_checkpoints(job, schedule))??)
    }

    /// Keeps with the job what its model needs beside its variables to score raw rows elsewhere: the name of the model and its features. `psctl export`
    /// writes both out.
    pub fn describe(&self, model: &str, schema: &Schema) -> Result<()> {
        let (coordinators, session) = (self.cluster().coordinators(), self.session());
        let name = session.state().view.spec.name.clone();
        let write = describe::write(coordinators, (&name, session.job()), model, schema);
        self.cluster().block_on(write)?
    }

    /// Keeps with the job what its model minimises, for [`Job::objective`].
    pub fn set_objective(&self, objective: Objective) -> Result<()> {
        let (coordinators, job) = (self.cluster().coordinators(), self.session().job());
        let kept = coordinators.label_job(job, OBJECTIVE, objective.name(), None);
        self.cluster().block_on(kept)??;
        Ok(())
    }

    /// What the job's model minimises, as its training said; `None` where that said nothing.
    pub fn objective(&self) -> Result<Option<Objective>> {
        let name = self.session().state().view.spec.name.clone();
        let status = resume::status(self.cluster().coordinators(), &name);
        let status = self.cluster().block_on(status)??;
        Ok(status.and_then(|job| Objective::named(job.labels.get(OBJECTIVE)?)))
    }

    /// Saves the job where its [checkpoints](JobBuilder::checkpoints) go, and waits until that is done: the name. `None` where no checkpoints were asked for.
    pub fn save(&self) -> Result<Option<String>> {
        let Some(Checkpoints { to, .. }) = &self.inner.checkpoints else { return Ok(None) };
        self.settled()?;
        let (coordinators, session) = (self.cluster().coordinators(), self.session());
        let saved = self.cluster().block_on(resume::save(coordinators, session.job(), to))??;
        Ok(Some(saved))
    }

    pub(crate) fn open_steps(&self) -> &Arc<AtomicUsize> {
        &self.inner.open_steps
    }

    pub(crate) fn underway(&self) -> &Underway {
        &self.inner.underway
    }

    /// Notes who has tasks of this job, until what is returned is dropped.
    pub(crate) fn keeps(&self, tasks: &Arc<Tasks>) -> OneUnderway {
        let mut all = self.inner.tasks.lock();
        all.retain(|one| one.strong_count() > 0);
        all.push(Arc::downgrade(tasks));
        self.inner.kept.one()
    }

    /// Waits until every step that was pushed counts, or the process is told to stop.
    pub fn settled(&self) -> Result<()> {
        self.cluster().block_on(async {
            tokio::select! {
                () = self.underway().none() => {}
                () = self.cluster().stop().cancelled() => {}
            }
        })
    }

    pub(crate) fn trained(&self) -> Trained {
        self.inner.trained.lock().clone()
    }

    pub(crate) fn set_trained(&self, trained: Trained) {
        *self.inner.trained.lock() = trained;
    }

    pub(crate) fn turns(&self) -> &Arc<AtomicU64> {
        &self.inner.turns
    }

    /// By number, as a pull brings them.
    pub(crate) fn dense_variables(&self) -> Vec<DenseVariable> {
        let mut dense = self.inner.bound.lock().dense.clone();
        dense.sort_by_key(|variable| variable.id);
        dense
    }

    pub(crate) fn optimizers(&self) -> Optimizers {
        let bound = self.inner.bound.lock();
        let dense = bound.dense.iter().filter_map(|variable| variable.optimizer).collect();
        Optimizers { tables: bound.optimizers.clone(), dense }
    }
}

/// An error says why the session is over, where that is what lies behind it.
pub(crate) async fn explained<T>(session: &Session, outcome: Result<T>) -> Result<T> {
    match outcome {
        Err(Error::Cluster(error)) => Err(session.explain(error).await.into()),
        outcome => outcome,
    }
}

/// The name of a VarStore's tensor in the job: `prefix/name`, every character that a name may not have turned into `_`.
pub fn variable_name(prefix: &str, tensor: &str) -> Result<String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
    let name: String = tensor.chars().map(|c| if allowed(c) { c } else { '_' }).collect();
    let name = format!("{prefix}/{name}");
    downpour_core::spec::check_name("name", &name)
        .map_err(|invalid| Error::usage(format!("dense variable {name:?}: {invalid}")))?;
    Ok(name)
}

fn trained_differently(state: &JobState) -> String {
    let names: Vec<&str> = state.view.variables.iter().map(|v| v.spec.name.as_str()).collect();
    format!("give the model and schema that it was trained with; it has: {}", names.join(", "))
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
