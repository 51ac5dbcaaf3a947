use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use downpour_engine::{Average, Merge, MergeRule, VariableId};
use downpour_mlflow_tracking::Tracker;
use parking_lot::Mutex;
use tch::nn::VarStore;

use crate::signals::STOP;
use crate::tensor::dense::{Buffer, DenseVariable, floats};
use crate::tensor::rows::{Gather, Leaf};
use crate::{
    Error, Features, JobOptions, ModelSpec, OptimizerSpec, Report, Result, RolledBack, Schema,
    Signature, Source, Step, Table, TableHandle, Transport, engine,
};

/// The default momentum of batch normalization in PyTorch and tch.
pub(crate) const BATCH_NORM_MOMENTUM: f32 = 0.1;

/// A connection to a Downpour cluster. It is cheap to clone and owns the runtime that performs
/// network I/O.
///
/// All calls in this crate block the calling thread. Calls from inside an async runtime fail with
/// [`EngineError::InsideRuntime`](crate::EngineError::InsideRuntime).
///
/// # Example
///
/// ```no_run
/// use downpour::{Cluster, JobOptions};
///
/// let cluster = Cluster::connect("10.0.0.1:7070,10.0.0.2:7070")?;
/// let options = JobOptions { replicas: Some(2), ..JobOptions::default() };
/// let job = cluster.job("ctr").options(&options)?.open()?;
/// # Ok::<(), downpour::Error>(())
/// ```
#[derive(Clone)]
pub struct Cluster {
    inner: engine::Cluster,
}

impl Cluster {
    /// Connects to a cluster, waiting up to 30 seconds for it to respond.
    ///
    /// `coordinators` is a comma-separated list of `host:port` addresses of some or all
    /// coordinators. An `http://` prefix is allowed.
    ///
    /// Once the process starts a training loop or calls [`handle_signals`](crate::handle_signals),
    /// SIGTERM and Ctrl-C end the loops (`next` returns `None`) instead of the process. A second
    /// signal ends the process.
    ///
    /// # Errors
    /// Fails if an address is invalid, if no coordinator responds in time, or if called inside an
    /// async runtime.
    pub fn connect(coordinators: &str) -> Result<Self> {
        Ok(Self { inner: engine::Cluster::connect(coordinators, STOP.clone())? })
    }

    /// Like [`Cluster::connect`], but for a cluster that may still be starting.
    ///
    /// Waits up to `timeout` for the coordinators and, when a job is created, for one live server
    /// per replica.
    ///
    /// # Errors
    /// Fails as [`Cluster::connect`] does.
    pub fn connect_timeout(coordinators: &str, timeout: Duration) -> Result<Self> {
        Ok(Self { inner: engine::Cluster::connect_timeout(coordinators, timeout, STOP.clone())? })
    }

    /// Returns a builder that creates or joins the job named `name`.
    pub fn job(&self, name: &str) -> JobBuilder {
        JobBuilder { inner: self.inner.job(name) }
    }

    /// See [`downpour_engine::Cluster::default_best_location`].
    pub fn default_best_location(&self, out: Option<&std::path::Path>) -> Result<String> {
        Ok(self.inner.default_best_location(out)?)
    }

    /// Returns true once the process has received SIGTERM or Ctrl-C.
    #[must_use]
    pub fn stopping(&self) -> bool {
        self.inner.stopping()
    }
}

/// A builder that joins a job, or creates it if it does not exist. Returned by [`Cluster::job`].
#[must_use = "call `open`"]
pub struct JobBuilder {
    inner: engine::JobBuilder,
}

forward!(JobBuilder {
    setters {
        fn existing();
        fn worker_name(name: impl Into<String>);
        fn transport(transport: Transport);
        fn evaluator();
        fn expect(model: ModelSpec, shapes: BTreeMap<String, engine::VariableShape>);
    }
});

impl JobBuilder {
    /// See [`downpour_engine::JobBuilder::options`].
    ///
    /// # Errors
    /// Fails if an option is invalid.
    pub fn options(mut self, options: &JobOptions) -> Result<Self> {
        self.inner = self.inner.options(options)?;
        Ok(self)
    }

    /// Creates or joins the job.
    ///
    /// # Errors
    /// Fails if an option that was set conflicts with the existing job, if a restore fails, or if
    /// the cluster is unreachable.
    pub fn open(self) -> Result<Job> {
        Ok(Job::new(self.inner.open()?))
    }

    /// See [`downpour_engine::JobBuilder::open_checkpoint`].
    pub fn open_checkpoint(self, location: &str) -> Result<Job> {
        Ok(Job::new(self.inner.open_checkpoint(location)?))
    }
}

/// A handle to a job that this process has joined. It is cheap to clone, and all clones share one
/// session.
///
/// # Example
///
/// ```no_run
/// use downpour::{Adam, Cluster, Table};
/// use tch::{Device, nn};
///
/// let job = Cluster::connect("127.0.0.1:7070")?.job("ctr").open()?;
/// let items = job.table("item", Table::dim(16))?;
/// let vars = nn::VarStore::new(Device::Cpu);
/// let net = nn::linear(vars.root(), 16, 1, Default::default());
/// job.dense("net", &vars, Adam::lr(1e-3))?;
///
/// let embeddings = job.rows(&items, &[items.key("42"), items.key("43")])?; // [2, 16]
/// job.finish()?;
/// # Ok::<(), downpour::Error>(())
/// ```
#[derive(Clone)]
pub struct Job {
    pub(crate) inner: engine::Job,
    tracker: Tracker,
    bindings: Arc<Mutex<Bindings>>,
}

/// The variables and features that this process has registered for the job.
#[derive(Default)]
struct Bindings {
    dense: Vec<DenseVariable>,
    /// The features and device of the last training loop, for [`Job::evaluate`].
    last_training: Option<(Features, tch::Device)>,
}

forward!(Job {
    getters {
        fn stopping() -> bool;
        fn checkpoint() -> Option<&str>;
        fn warnings() -> Vec<String>;
        fn staleness() -> f64;
        fn log_evaluation(report: &impl serde::Serialize);
    }
    fallible {
        fn table(name: &str, table: Table) -> TableHandle;
        fn tables(tables: Vec<(&str, Table)>) -> Vec<TableHandle>;
        fn existing_table(name: &str) -> TableHandle;
        fn report_check(check: &crate::DataCheck) -> ();
        fn finish_warm_start() -> ();
        fn progress() -> u64;
        fn import(table: &str, options: engine::ImportOptions, progress: impl FnMut(u64)) -> engine::Import;
        fn finish() -> ();
    }
    part model_record: ModelRecord {
        fn model() -> ModelSpec;
        fn check_model(model: &ModelSpec) -> ();
        fn store_model(model: &ModelSpec) -> ();
        fn signature() -> Signature;
        fn store_signature(given: &Signature) -> Signature;
        fn describe(model: &str, schema: &Schema) -> ();
    }
    part optimizers: Optimizers {
        fn set_lr_scale(variables: &str, scale: f32) -> ();
        fn optimizer(variable: &str) -> OptimizerSpec;
        fn set_optimizer(variables: &str, change: impl Fn(OptimizerSpec) -> OptimizerSpec) -> ();
        fn declare_optimizer(variables: &str, change: impl Fn(OptimizerSpec) -> OptimizerSpec) -> ();
        fn restart_schedule(variables: &str) -> ();
    }
    part variables: Variables {
        fn assign_rows(table: &TableHandle, keys: &[u64], values: &[f32]) -> ();
        fn update_rows(table: &TableHandle, keys: &[u64], values: &[f32]) -> ();
        fn scan_rows(table: &TableHandle, each: impl FnMut(&[u64], &[f32])) -> ();
    }
    part checkpointer: Checkpointer {
        fn save() -> Option<String>;
        fn save_automatically() -> Option<String>;
        fn schedule_checkpoints() -> ();
    }
});

impl Job {
    fn new(inner: engine::Job) -> Self {
        Self { tracker: Tracker::start(&inner), inner, bindings: Arc::default() }
    }

    /// See [`downpour_engine::Connection::rolled_back`].
    #[must_use]
    pub fn rolled_back(&self) -> Vec<RolledBack> {
        self.inner.connection().rolled_back()
    }

    /// See [`downpour_engine::Connection::inherit_rolled_back`].
    pub fn inherit_rolled_back(&self, earlier: Vec<RolledBack>) {
        self.inner.connection().inherit_rolled_back(earlier);
    }

    /// See [`downpour_engine::Connection::was_recreated`].
    #[must_use]
    pub fn was_recreated(&self) -> bool {
        self.inner.connection().was_recreated()
    }

    /// Returns true if the job has at least one table or dense variable.
    #[must_use]
    pub fn has_variables(&self) -> bool {
        !self.inner.variables().names().is_empty()
    }

    /// See [`Tracker::log_metrics`].
    pub fn log_metrics(&self, values: &[(&str, f64)], step: Option<u64>) {
        self.tracker.log_metrics(values, step);
    }

    /// See [`Tracker::log_params`].
    pub fn log_params(&self, values: &[(&str, String)]) {
        self.tracker.log_params(values);
    }

    /// See [`Tracker::run_id`].
    #[must_use]
    pub fn run_id(&self) -> Option<String> {
        self.tracker.run_id()
    }

    /// See [`downpour_engine::events::Events::mark_failed`].
    pub fn mark_failed(&self) {
        self.inner.events().mark_failed();
    }

    /// Binds each trainable tensor of a `VarStore` to a dense variable named `prefix/name`.
    ///
    /// The first worker's values initialize the variables. On all other workers, the tensors are
    /// overwritten with the current values before this returns.
    ///
    /// The running statistics of batch normalization (`running_mean` and `running_var`) are shared
    /// too, with momentum 0.1; see [`Job::dense_with_momentum`]. Other tensors that are not
    /// trainable stay local, unless they are passed to [`Job::buffer`].
    ///
    /// New values are pulled with each step and written to the tensors only in
    /// [`Steps::next`](crate::Steps::next).
    ///
    /// # Errors
    /// Fails if a variable already exists with a different definition.
    pub fn dense(
        &self,
        prefix: &str,
        vars: &VarStore,
        optimizer: impl Into<OptimizerSpec>,
    ) -> Result<()> {
        self.dense_with_momentum(prefix, vars, optimizer, BATCH_NORM_MOMENTUM)
    }

    /// Like [`Job::dense`], for batch normalization layers with the given momentum. Each step
    /// pushes the statistics of its batch, and the servers keep their moving average.
    ///
    /// # Errors
    /// Fails as [`Job::dense`] does, or if `momentum` is not above 0 and at most 1.
    pub fn dense_with_momentum(
        &self,
        prefix: &str,
        vars: &VarStore,
        optimizer: impl Into<OptimizerSpec>,
        momentum: f32,
    ) -> Result<()> {
        let (weights, statistics): (Vec<_>, Vec<_>) =
            shared(prefix, vars)?.into_iter().partition(|(_, tensor)| tensor.requires_grad());
        let define = |tensors: Vec<(String, tch::Tensor)>, optimizer: OptimizerSpec| {
            let initial: Vec<Vec<f32>> =
                tensors.iter().map(|(_, tensor)| floats(tensor)).collect::<Result<_>>()?;
            let initial: Vec<&[f32]> = initial.iter().map(Vec::as_slice).collect();
            let values = self.inner.dense(&shapes(&tensors), &initial, optimizer)?;
            self.bind(tensors, values)
        };
        define(weights, optimizer.into())?;
        if statistics.is_empty() {
            return Ok(());
        }
        define(statistics, Average { momentum }.into())
    }

    /// Binds a `Kind::Float` tensor that steps change without a gradient, such as a count, to the
    /// dense variable `name`. The first worker's values initialize it.
    ///
    /// Change the tensor in place, between [`Steps::next`](crate::Steps::next) and
    /// [`Step::backward`]. The step pushes the elements that it has changed, and the servers merge
    /// them by `rule`. The changes of a step that is not pushed are dropped.
    ///
    /// # Errors
    /// Fails if the tensor is trainable or of another kind, or if the variable already exists with
    /// another shape or rule.
    pub fn buffer(&self, name: &str, tensor: &tch::Tensor, rule: MergeRule) -> Result<()> {
        let tensors = buffer_named(name, tensor)?;
        let initial = floats(tensor)?;
        let values = self.inner.dense(&shapes(&tensors), &[&initial[..]], Merge::from(rule))?;
        self.bind(tensors, values)
    }

    /// Like [`Job::buffer`], but binds to an existing variable. Intended for evaluation.
    ///
    /// # Errors
    /// Fails if the variable does not exist or has a different shape.
    pub fn existing_buffer(&self, name: &str, tensor: &tch::Tensor) -> Result<()> {
        let tensors = buffer_named(name, tensor)?;
        let values = self.inner.existing_dense(&shapes(&tensors))?;
        self.bind(tensors, values)
    }

    /// Like [`Job::dense`], but binds to existing variables regardless of their optimizer. Intended
    /// for evaluation.
    ///
    /// # Errors
    /// Fails if a variable does not exist or has a different shape.
    pub fn existing_dense(&self, prefix: &str, vars: &VarStore) -> Result<()> {
        let tensors = shared(prefix, vars)?;
        let values = self.inner.existing_dense(&shapes(&tensors))?;
        self.bind(tensors, values)
    }

    fn bind(
        &self,
        tensors: Vec<(String, tch::Tensor)>,
        values: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<()> {
        let mut bindings = self.bindings.lock();
        for ((name, tensor), (id, values)) in tensors.into_iter().zip(values) {
            let buffer = Buffer::with_rule(self.inner.variables().rule(&name)?);
            let variable = DenseVariable { name, id, tensor, buffer };
            variable.write(&values)?;
            bindings.dense.retain(|other| other.id != id);
            bindings.dense.push(variable);
        }
        Ok(())
    }

    /// Evaluates a model on `source`, using the features and device of the last training loop.
    /// Creates no embedding rows.
    ///
    /// `predict` must return a tensor with the shape of [`Step::labels`]: logits for labels that
    /// are 0 or 1, and predictions otherwise.
    ///
    /// # Errors
    /// Fails if this process has not started a training loop (use [`Job::evaluation`] instead).
    /// Also fails while a training step is open, because evaluation writes the latest dense weights
    /// into the `VarStore`.
    pub fn evaluate(
        &self,
        source: impl Source,
        predict: impl FnMut(&Step) -> Result<tch::Tensor>,
    ) -> Result<Report> {
        let Some((features, device)) = self.bindings.lock().last_training.clone() else {
            return Err(Error::usage(
                "no training loop has defined the features yet; pass them with `Job::evaluation`",
            ));
        };
        self.evaluation(source, features).device(device).run(predict)
    }

    /// Pulls the current embeddings of `keys` outside of a step. Returns a CPU tensor of shape
    /// `[keys.len(), dim]` that does not track gradients.
    ///
    /// # Errors
    /// Fails if the pull does not complete within the job's `timeout`.
    pub fn rows(&self, table: &TableHandle, keys: &[u64]) -> Result<tch::Tensor> {
        let (rows, gather) = self.inner.rows(table, keys)?;
        let leaf = Leaf::new(rows.keys, rows.values, table.dim(), false, None);
        leaf.gather(&Gather::new(gather, None))
    }

    /// Returns the dense variables sorted by ID, which is the order of a pull.
    pub(crate) fn dense_variables(&self) -> Vec<DenseVariable> {
        let mut dense: Vec<_> =
            self.bindings.lock().dense.iter().map(DenseVariable::shallow_clone).collect();
        dense.sort_by_key(|variable| variable.id);
        dense
    }

    pub(crate) fn set_last_training(&self, features: Features, device: tch::Device) {
        self.bindings.lock().last_training = Some((features, device));
    }
}

/// Returns the trainable tensors and running statistics of a `VarStore` with their variable names,
/// sorted by name.
fn shared(prefix: &str, vars: &VarStore) -> Result<Vec<(String, tch::Tensor)>> {
    let mut tensors: Vec<(String, tch::Tensor)> = Vec::new();
    for (name, tensor) in vars.variables() {
        let is_statistic = matches!(name.rsplit('.').next(), Some("running_mean" | "running_var"));
        if tensor.requires_grad() || is_statistic {
            tensors.push((engine::variable_name(prefix, &name)?, tensor));
        }
    }
    tensors.sort_by(|a, b| a.0.cmp(&b.0));
    match tensors.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        None => Ok(tensors),
        Some(pair) => Err(Error::usage(format!(
            "two tensors in the VarStore would both be stored as variable {:?}; rename one",
            pair[0].0
        ))),
    }
}

fn buffer_named(name: &str, tensor: &tch::Tensor) -> Result<Vec<(String, tch::Tensor)>> {
    if tensor.requires_grad() || tensor.f_kind()? != tch::Kind::Float {
        return Err(Error::usage(format!(
            "buffer {name:?} must be a tensor of Kind::Float that does not require a gradient"
        )));
    }
    Ok(vec![(name.to_owned(), tensor.shallow_clone())])
}

fn shapes(tensors: &[(String, tch::Tensor)]) -> Vec<(String, Vec<u64>)> {
    let shape = |tensor: &tch::Tensor| tensor.size().iter().map(|&size| size as u64).collect();
    tensors.iter().map(|(name, tensor)| (name.clone(), shape(tensor))).collect()
}
