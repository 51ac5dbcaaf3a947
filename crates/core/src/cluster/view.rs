//! The state that coordinators publish to clients and servers.

use crate::cluster::checkpoint::JobRequests;
use crate::id::{JobId, ServerRef, ShardId, VariableId};
use crate::model::spec::{JobSpec, Shape, Variable};
use crate::protocol::consistency::Consistency;
use crate::protocol::dedup::ClosedSessions;
use crate::routing::ShardRoute;

/// A job as clients and servers see it.
#[derive(Clone, Debug, PartialEq)]
pub struct JobView {
    /// The job's id.
    pub job: JobId,
    /// The job's definition.
    pub spec: JobSpec,
    /// Increases with every change to this view.
    pub version: u64,
    /// The variables in order of definition: variable `id` is at index `id - 1`.
    pub variables: Vec<Variable>,
    /// The route of each shard, indexed by shard id.
    pub shards: Vec<ShardRoute>,
    /// The sessions that have ended.
    pub sessions: ClosedSessions,
    /// The current checkpoint, restore and pause requests.
    pub requests: JobRequests,
    /// The job's consistency modes.
    pub consistency: Consistency,
}

impl JobView {
    /// Returns true if a reshard has replaced the shards that the job began with.
    #[must_use]
    pub fn is_resharded(&self) -> bool {
        !self.requests.resharded_by.is_empty()
    }

    /// Returns false if the job was resharded between the two views.
    #[must_use]
    pub fn has_same_shards(&self, other: &Self) -> bool {
        self.requests.resharded_by == other.requests.resharded_by
    }

    /// Returns the job name that a certificate must cover. For a temporary job, this is the job
    /// whose checkpoint it holds.
    #[must_use]
    pub fn owner(&self) -> &str {
        let source = self.requests.restore.as_ref().filter(|_| self.requests.temporary);
        source.map_or(&self.spec.name, |source| &source.job)
    }

    /// Returns the variable with the given id.
    #[must_use]
    pub fn variable(&self, id: VariableId) -> Option<&Variable> {
        self.variables.get((id.0 as usize).checked_sub(1)?)
    }

    /// Applies the projection of a table, if it has one, to row-major `rows` that were read.
    pub fn project(&self, id: VariableId, rows: &mut [f32]) {
        if let Some(Variable { spec, .. }) = self.variable(id)
            && let Some(projection) = &spec.optimizer.projection
            && let Shape::Table(table) = &spec.shape
        {
            rows.chunks_mut(table.dim as usize).for_each(|row| projection.apply(row));
        }
    }

    /// Returns true if the job has this variable, and compression applies to it.
    #[must_use]
    pub fn is_compressible(&self, id: VariableId) -> bool {
        self.variable(id).is_some_and(|variable| variable.spec.is_compressible())
    }

    /// Returns the route of `shard`.
    #[must_use]
    pub fn route(&self, shard: ShardId) -> Option<&ShardRoute> {
        self.shards.get(shard.0 as usize)
    }
}

/// A server as clients and other servers see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// The server's stable name.
    pub name: String,
    /// The server's id and latest incarnation.
    pub server: ServerRef,
    /// The `host:port` of its data plane.
    pub address: String,
    /// The server's zone. Backups are spread across zones.
    pub zone: String,
    /// False once this incarnation is marked dead.
    pub alive: bool,
    /// Whether the server may be assigned replicas.
    pub admission: Admission,
    /// The time by which a draining server should be empty, in milliseconds since the Unix epoch.
    pub drain_deadline_ms: Option<u64>,
    /// Whether the leader has found this incarnation much slower than its peers.
    pub slow: bool,
}

impl NodeView {
    /// Returns true if the leader moves the server's replicas to other servers.
    #[must_use]
    pub fn is_evacuated(&self) -> bool {
        self.slow || self.admission == Admission::Draining
    }
}

/// An operator's setting for whether a server hosts replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Admission {
    /// The server accepts new replicas.
    #[default]
    Open,
    /// The server keeps its replicas but accepts no new ones.
    Cordoned,
    /// The server's replicas are moved to other servers.
    Draining,
}
