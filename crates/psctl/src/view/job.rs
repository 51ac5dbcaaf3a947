//! Jobs, their variables and their progress through the data.

use std::collections::BTreeMap;

use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::protocol::consistency::Consistency;
use downpour_proto::v1;
use serde::Serialize;

use super::overdue::overdue_warning;
use super::{Checkpoint, Shard, Staleness, Validation, yes_no};
use crate::output::{Row, bytes, count};

/// A job and its totals.
#[derive(Debug, Serialize)]
pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) job: u64,
    pub(crate) shards: u32,
    pub(crate) replicas: u32,
    pub(crate) min_in_sync: u32,
    pub(crate) seed: u64,
    pub(crate) version: u64,
    /// Whether workers are barred from starting new steps.
    pub(crate) paused: bool,
    /// The consistency mode in the syntax of `psctl job set-consistency`, followed by per-variable
    /// overrides.
    pub(crate) consistency: String,
    /// Mean staleness of the job's pushes.
    #[serde(flatten)]
    pub(crate) staleness: Staleness,
    pub(crate) lost_shards: u64,
    /// Number of shards with fewer in-sync replicas than configured.
    #[serde(rename = "short_shards")]
    pub(crate) under_replicated_shards: u64,
    pub(crate) sessions: u64,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) variables: Vec<Variable>,
    /// Progress through the data, if the job uses dynamic sharding.
    pub(crate) data: Option<DataProgress>,
    /// The state of early stopping, if the model has been validated on the current data.
    pub(crate) validation: Option<Validation>,
    /// The latest complete checkpoint, or else the one that the job was restored from.
    pub(crate) latest_checkpoint: Option<Checkpoint>,
    /// A warning if scheduled checkpoints are overdue or failing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unsaved: Option<String>,
}

/// Progress of a job's task queue.
#[derive(Debug, Serialize)]
pub(crate) struct DataProgress {
    /// Current epoch, starting at 1.
    #[serde(rename = "pass")]
    pub(crate) epoch: u64,
    #[serde(rename = "passes")]
    pub(crate) epochs: u64,
    pub(crate) tasks: u32,
    /// Tasks completed in the current epoch.
    pub(crate) done: u32,
    pub(crate) leased: u32,
    pub(crate) pending: u32,
    /// Samples trained over all epochs.
    pub(crate) samples: u64,
    pub(crate) over: bool,
}

impl DataProgress {
    fn new(view: &v1::TaskQueueView) -> Option<Self> {
        let plan = view.plan.as_ref()?;
        Some(Self {
            epoch: (view.epoch + 1).min(plan.epochs),
            epochs: plan.epochs,
            tasks: plan.tasks,
            done: view.done,
            leased: view.leased,
            pending: view.pending,
            samples: view.samples,
            over: view.is_finished(),
        })
    }
}

/// A variable of a job.
#[derive(Debug, Serialize)]
pub(crate) struct Variable {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) kind: &'static str,
    /// The row dimension of a table, or the shape of a dense tensor.
    pub(crate) shape: Vec<u64>,
    /// Colocation group. Tables in one group store equal keys on the same shard.
    pub(crate) group: Option<String>,
    pub(crate) optimizer: String,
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
            labels: status.labels.clone().into_iter().collect(),
            variables: view.variables.iter().filter_map(Variable::new).collect(),
            data: status.task_queue.as_ref().and_then(DataProgress::new),
            validation: status.task_queue.as_ref().and_then(Validation::new),
            latest_checkpoint: latest_checkpoint(status),
            unsaved: status.checkpoints.as_ref().and_then(overdue_warning),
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

impl Row for Job {
    const TITLES: &'static [&'static str] = &[
        "NAME",
        ">ID",
        "PAUSED",
        ">SHARDS",
        ">LOST",
        ">UNDER-REPLICATED",
        ">REPLICAS",
        ">VARIABLES",
        ">SESSIONS",
        ">ROWS",
        ">BYTES",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.job.to_string(),
            yes_no(self.paused),
            self.shards.to_string(),
            self.lost_shards.to_string(),
            self.under_replicated_shards.to_string(),
            self.replicas.to_string(),
            self.variables.len().to_string(),
            self.sessions.to_string(),
            count(self.rows),
            bytes(self.bytes),
        ]
    }
}

impl Row for Variable {
    const TITLES: &'static [&'static str] = &[">ID", "NAME", "KIND", "SHAPE", "GROUP", "OPTIMIZER"];
    fn cells(&self) -> Vec<String> {
        let shape: Vec<String> = self.shape.iter().map(ToString::to_string).collect();
        vec![
            self.id.to_string(),
            self.name.clone(),
            self.kind.to_owned(),
            shape.join("x"),
            self.group.clone().unwrap_or_default(),
            self.optimizer.clone(),
        ]
    }
}
