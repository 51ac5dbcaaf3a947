//! Jobs, their variables and their progress through the data.

use std::collections::BTreeMap;

use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::protocol::consistency::Consistency;
use serde::Serialize;

use super::overdue::unsaved_warning;
use super::{Checkpoint, Shard, Staleness, Stream, Validation};
use crate::v1;

/// A job and its totals.
#[derive(Debug, Serialize)]
pub struct Job {
    /// The name.
    pub name: String,
    /// The ID, which changes when the job is restored or recreated.
    pub job: u64,
    /// Number of shards.
    pub shards: u32,
    /// Configured number of replicas per shard.
    pub replicas: u32,
    /// Number of in-sync replicas that a shard needs to accept pushes.
    pub min_in_sync: u32,
    /// The seed of the initial rows.
    pub seed: u64,
    /// Version of the job's view.
    pub version: u64,
    /// Whether workers are barred from starting new steps.
    pub paused: bool,
    /// The consistency mode in the syntax of `psctl job set-consistency`, followed by per-variable
    /// overrides.
    pub consistency: String,
    /// Mean staleness of the job's pushes.
    #[serde(flatten)]
    pub staleness: Staleness,
    /// Number of shards without a live primary.
    pub lost_shards: u64,
    /// Number of shards with fewer in-sync replicas than configured.
    #[serde(rename = "short_shards")]
    pub under_replicated_shards: u64,
    /// Number of open sessions.
    pub sessions: u64,
    /// Number of rows in all tables.
    pub rows: u64,
    /// Size of those rows and the dense values, in bytes.
    pub bytes: u64,
    /// The properties that workers and operators have set.
    pub properties: BTreeMap<String, String>,
    /// The tables and dense tensors.
    pub variables: Vec<Variable>,
    /// Progress through the data, if the job has a task queue.
    pub data: Option<DataProgress>,
    /// The lag and the quality, if the data is a stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<Stream>,
    /// The state of early stopping, if the model has been validated on the current data.
    pub validation: Option<Validation>,
    /// The latest complete checkpoint, or else the one that the job was restored from.
    pub latest_checkpoint: Option<Checkpoint>,
    /// A warning if checkpoints are overdue or failing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsaved: Option<String>,
}

/// Progress of a job's task queue.
#[derive(Debug, Serialize)]
pub struct DataProgress {
    /// Current epoch, starting at 1.
    #[serde(rename = "pass")]
    pub epoch: u64,
    /// Number of epochs that the run trains for.
    #[serde(rename = "passes")]
    pub epochs: u64,
    /// Number of tasks per epoch, or those that have been cut from a stream.
    pub tasks: u32,
    /// Tasks completed in the current epoch.
    pub done: u32,
    /// Tasks that workers hold.
    pub leased: u32,
    /// Tasks of the current epoch that wait for a worker.
    pub pending: u32,
    /// Samples trained over all epochs.
    pub samples: u64,
    /// Records that were skipped because training failed on them, over all epochs.
    pub failed_records: u64,
    /// Whether the run has ended.
    pub over: bool,
}

impl DataProgress {
    fn new(view: &v1::TaskQueueView) -> Option<Self> {
        let plan = view.plan.as_ref()?;
        Some(Self {
            epoch: (view.epoch + 1).min(plan.epochs),
            epochs: plan.epochs,
            tasks: if view.stream.is_some() {
                view.done + view.leased + view.pending
            } else {
                plan.tasks
            },
            done: view.done,
            leased: view.leased,
            pending: view.pending,
            samples: view.samples,
            failed_records: view.failed_records,
            over: view.is_finished(),
        })
    }
}

/// A variable of a job.
#[derive(Debug, Serialize)]
pub struct Variable {
    /// The ID within the job.
    pub id: u32,
    /// The name.
    pub name: String,
    /// `table` or `dense`.
    pub kind: &'static str,
    /// The row dimension of a table, or the shape of a dense tensor.
    pub shape: Vec<u64>,
    /// Colocation group. Tables in one group store equal keys on the same shard.
    pub group: Option<String>,
    /// The optimizer and its learning rate.
    pub optimizer: String,
}

pub(super) fn job_name(status: &v1::JobStatus) -> Option<&str> {
    Some(&status.view.as_ref()?.spec.as_ref()?.name)
}

impl Job {
    pub(super) fn new(status: &v1::JobStatus, shards: &[Shard]) -> Option<Self> {
        let view = status.view.as_ref()?;
        let spec = view.spec.as_ref()?;
        let own: Vec<&Shard> = shards.iter().filter(|shard| shard.job == spec.name).collect();
        Some(Self {
            name: spec.name.clone(),
            job: view.job,
            shards: spec.shards,
            replicas: spec.replicas,
            min_in_sync: spec.min_in_sync,
            seed: spec.seed,
            version: view.version,
            paused: view.paused,
            consistency: consistency(view),
            staleness: Staleness::mean(own.iter().copied()),
            lost_shards: own.iter().filter(|shard| shard.lost).count() as u64,
            under_replicated_shards: own.iter().filter(|shard| shard.is_under_replicated()).count()
                as u64,
            sessions: status.sessions.len() as u64,
            rows: own.iter().map(|shard| shard.rows).sum(),
            bytes: own.iter().map(|shard| shard.bytes).sum(),
            properties: status.properties.clone().into_iter().collect(),
            variables: view.variables.iter().filter_map(Variable::new).collect(),
            data: status.task_queue.as_ref().and_then(DataProgress::new),
            stream: status.task_queue.as_ref().and_then(Stream::new),
            validation: status.task_queue.as_ref().and_then(Validation::new),
            latest_checkpoint: latest_checkpoint(status),
            unsaved: unsaved_warning(status),
        })
    }
}

fn latest_checkpoint(status: &v1::JobStatus) -> Option<Checkpoint> {
    let (uri, checkpoint) = match status.checkpoints.as_ref().and_then(|all| all.complete.clone()) {
        Some(complete) => (complete.uri, complete.checkpoint),
        None => status.view.as_ref()?.restore.clone().map(|from| (from.uri, from.checkpoint))?,
    };
    Some(Checkpoint { uri, checkpoint })
}

/// Formats a job's consistency modes, with variable names in place of IDs.
fn consistency(view: &v1::JobView) -> String {
    let modes = view.consistency.clone().unwrap_or_default();
    let Ok(modes) = Consistency::try_from(modes) else { return "unknown".to_owned() };
    modes.with_names(|id| {
        let variable = view.variables.iter().find(|variable| variable.id == id.0);
        let spec = variable.and_then(|variable| variable.spec.as_ref());
        spec.map_or_else(|| format!("variable {id}"), |spec| spec.name.clone())
    })
}

impl Variable {
    fn new(variable: &v1::Variable) -> Option<Self> {
        use v1::variable_spec::Shape;
        let spec = variable.spec.as_ref()?;
        let (kind, shape, group) = match spec.shape.as_ref()? {
            Shape::Table(table) => ("table", vec![u64::from(table.dim)], Some(table.group.clone())),
            Shape::Dense(dense) => ("dense", dense.shape.clone(), None),
        };
        let optimizer = spec.optimizer.and_then(|wire| OptimizerSpec::try_from(wire).ok());
        let optimizer = optimizer.map_or_else(|| "unknown".into(), |spec| spec.to_string());
        Some(Self { id: variable.id, name: spec.name.clone(), kind, shape, group, optimizer })
    }
}
