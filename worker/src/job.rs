use std::sync::Arc;
use std::time::Duration;

use downpour_engine::VariableId;
use parking_lot::Mutex;
use tch::nn::VarStore;

use crate::models::Objective;
use crate::signals::STOP;
use crate::tensor::dense::{DenseVariable, floats};
use crate::tensor::rows::{Gather, Leaf};
use crate::{
    Checkpoints, Error, Features, OptimizerSpec, Report, Result, RolledBack, Schema, Source, Step,
    Table, TableHandle, Transport, engine,
};

/// A cluster that this process can reach. Cheap to clone; the runtime that does the network's work is inside.
///
/// Everything of this crate blocks its thread. Inside an async runtime it is refused with [`Error::InsideRuntime`].
#[derive(Clone)]
pub struct Cluster {
    inner: engine::Cluster,
}

impl Cluster {
    /// `coordinators`: `host:port` of some or all, with commas between; `http://` in front is allowed.
    ///
    /// From the first training loop of the process on, or from [`handle_signals`](crate::handle_signals) on, SIGTERM and Ctrl-C end loops (`next` answers `None`) and no
    /// longer the process; a second one ends the process.
    pub fn connect(coordinators: &str) -> Result<Self> {
        Ok(Self { inner: engine::Cluster::connect(coordinators, STOP.clone())? })
    }

    /// As [`Cluster::connect`], where the cluster may only be about to start: waits that long for its coordinators, and when a job is made, for as many servers as it
    /// wants copies.
    pub fn connect_within(coordinators: &str, within: Duration) -> Result<Self> {
        Ok(Self { inner: engine::Cluster::connect_within(coordinators, within, STOP.clone())? })
    }

    /// A job, to be created or joined.
    pub fn job(&self, name: &str) -> JobBuilder {
        JobBuilder { inner: self.inner.job(name) }
    }

    /// True once SIGTERM or Ctrl-C came.
    #[must_use]
    pub fn stopping(&self) -> bool {
        self.inner.stopping()
    }
}

/// Which job to join, and what it shall be where it does not exist.
#[must_use = "call `open`"]
pub struct JobBuilder {
    inner: engine::JobBuilder,
}

forward!(JobBuilder {
    setters {
        fn shards(shards: u32);
        fn replicas(replicas: u32);
        fn min_in_sync(min_in_sync: u32);
        fn seed(seed: u64);
        fn seed_if_new(seed: u64);
        fn existing();
        fn worker_name(name: impl Into<String>);
        fn deadline(deadline: Duration);
        fn transport(transport: Transport);
        fn evaluator();
        fn checkpoints(checkpoints: Checkpoints);
        fn start_over();
        fn worker(index: usize);
    }
});

impl JobBuilder {
    /// Creates the job, or joins it. What was said of it must agree with the job that exists.
    pub fn open(self) -> Result<Job> {
        Ok(Job { inner: self.inner.open()?, bound: Arc::default() })
    }
}

/// A job that this process is a member of. Cheap to clone; all clones are one session.
#[derive(Clone)]
pub struct Job {
    pub(crate) inner: engine::Job,
    bound: Arc<Mutex<Bound>>,
}

/// What this process has told the SDK of the job.
#[derive(Default)]
struct Bound {
    dense: Vec<DenseVariable>,
    /// Of the last training, for [`Job::evaluate`]: its features, and where its rows were.
    trained: Option<(Features, tch::Device)>,
}

forward!(Job {
    getters {
        fn rolled_back() -> Vec<RolledBack>;
        fn inherit_rolled_back(earlier: Vec<RolledBack>);
        fn began_again() -> bool;
        fn stopping() -> bool;
    }
    fallible {
        fn table(name: &str, table: Table) -> TableHandle;
        fn existing_table(name: &str) -> TableHandle;
        fn describe(model: &str, schema: &Schema) -> ();
        fn set_objective(objective: Objective) -> ();
        fn objective() -> Option<Objective>;
        fn save() -> Option<String>;
        fn finish() -> ();
    }
});

impl Job {
    /// Binds every trainable tensor of a VarStore to a dense variable `prefix/name`. The first worker's values win; every other
    /// worker's tensors are overwritten with them before this returns. Frozen tensors and buffers (running means, say) stay local.
    ///
    /// Later values are pulled with each step and written in [`Steps::next`](crate::Steps::next) only.
    pub fn dense(
        &self,
        prefix: &str,
        vars: &VarStore,
        optimizer: impl Into<OptimizerSpec>,
    ) -> Result<()> {
        let tensors = trainable(prefix, vars)?;
        let first: Vec<Vec<f32>> =
            tensors.iter().map(|(_, tensor)| floats(tensor)).collect::<Result<_>>()?;
        let first: Vec<&[f32]> = first.iter().map(Vec::as_slice).collect();
        let values = self.inner.dense(&shapes(&tensors), &first, optimizer)?;
        self.bind(tensors, values)
    }

    /// As [`Job::dense`], for variables that the job has, whatever their optimizer: for evaluation.
    pub fn existing_dense(&self, prefix: &str, vars: &VarStore) -> Result<()> {
        let tensors = trainable(prefix, vars)?;
        let values = self.inner.existing_dense(&shapes(&tensors))?;
        self.bind(tensors, values)
    }

    fn bind(
        &self,
        tensors: Vec<(String, tch::Tensor)>,
        values: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<()> {
        let mut bound = self.bound.lock();
        for ((name, tensor), (id, values)) in tensors.into_iter().zip(values) {
            let variable = DenseVariable { name, id, tensor };
            variable.write(&values)?;
            bound.dense.retain(|other| other.id != id);
            bound.dense.push(variable);
        }
        Ok(())
    }

    /// Metrics of a model on a dataset, with the features of this job's last training and on its device; creates no rows. `predict` returns logits
    /// (or, for labels other than 0 and 1, predictions) of the shape of [`Step::labels`].
    ///
    /// It writes the newest dense weights into the VarStore, so it is refused while a step of training is open.
    pub fn evaluate(
        &self,
        source: impl Source,
        predict: impl FnMut(&Step) -> Result<tch::Tensor>,
    ) -> Result<Report> {
        let Some((features, device)) = self.bound.lock().trained.clone() else {
            return Err(Error::usage(
                "evaluate before a training of this job: name the features with `evaluation`",
            ));
        };
        self.evaluation(source, features).device(device).run(predict)
    }

    /// Rows of a table as they are now, `[keys, dim]` in the order of the keys, without a step and without gradients.
    pub fn rows(&self, table: &TableHandle, keys: &[u64]) -> Result<tch::Tensor> {
        let (rows, gather) = self.inner.rows(table, keys)?;
        let leaf = Leaf::new(rows.keys, rows.values, table.dim(), tch::Device::Cpu, false)?;
        leaf.gather(&Gather::new(gather.bags, gather.width))
    }

    /// By number, as a pull brings them.
    pub(crate) fn dense_variables(&self) -> Vec<DenseVariable> {
        let mut dense: Vec<_> =
            self.bound.lock().dense.iter().map(DenseVariable::shallow_clone).collect();
        dense.sort_by_key(|variable| variable.id);
        dense
    }

    pub(crate) fn remember(&self, features: Features, device: tch::Device) {
        self.bound.lock().trained = Some((features, device));
    }
}

/// The trainable tensors of a VarStore under their names in the job, sorted.
fn trainable(prefix: &str, vars: &VarStore) -> Result<Vec<(String, tch::Tensor)>> {
    let mut tensors: Vec<(String, tch::Tensor)> = Vec::new();
    for (name, tensor) in vars.variables() {
        if tensor.requires_grad() {
            tensors.push((engine::variable_name(prefix, &name)?, tensor));
        }
    }
    tensors.sort_by(|a, b| a.0.cmp(&b.0));
    match tensors.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        None => Ok(tensors),
        Some(pair) => {
            Err(Error::usage(format!("two tensors of the VarStore are called {:?}", pair[0].0)))
        }
    }
}

fn shapes(tensors: &[(String, tch::Tensor)]) -> Vec<(String, Vec<u64>)> {
    let shape = |tensor: &tch::Tensor| tensor.size().iter().map(|&size| size as u64).collect();
    tensors.iter().map(|(name, tensor)| (name.clone(), shape(tensor))).collect()
}
