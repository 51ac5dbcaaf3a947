//! Encodes the state as a Raft snapshot and decodes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::id::{JobId, ServerRef, SessionId, ShardId, VariableId};
use downpour_core::protocol::task_queue::TaskQueue;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::convert::lifecycle::{claim_records, claims};
use downpour_proto::{Invalid, v1};
use prost::Message;

use super::deletions::DeletionsRecord;
use super::lost::RollbackProgress;
use super::members::{Members, MembersRecord};
use super::requests::{CachedResponse, ResponseCache};
use super::{Cluster, Counters, DenseInit, Event, Job, Node, Session, State};

#[derive(Clone, PartialEq, Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    version: u64,
    #[prost(uint32, tag = "2")]
    last_node: u32,
    #[prost(uint64, tag = "3")]
    last_incarnation: u64,
    #[prost(uint64, tag = "4")]
    last_job: u64,
    #[prost(uint64, tag = "5")]
    last_session: u64,
    #[prost(message, repeated, tag = "6")]
    nodes: Vec<NodeRecord>,
    #[prost(message, repeated, tag = "7")]
    jobs: Vec<JobRecord>,
    #[prost(message, repeated, tag = "8")]
    requests: Vec<RequestRecord>,
    #[prost(message, repeated, tag = "9")]
    events: Vec<v1::ClusterEvent>,
    #[prost(uint64, tag = "10")]
    now_ms: u64,
    #[prost(message, optional, tag = "80")]
    members: Option<MembersRecord>,
    #[prost(message, repeated, tag = "60")]
    task_queues: Vec<JobTaskQueue>,
    #[prost(uint64, tag = "100")]
    lease_ms: u64,
    #[prost(message, optional, tag = "101")]
    deletions: Option<DeletionsRecord>,
    #[prost(fixed64, tag = "102")]
    cluster: u64,
    #[prost(uint32, tag = "103")]
    protocol_version: u32,
}

#[derive(Clone, PartialEq, Message)]
struct JobTaskQueue {
    #[prost(uint64, tag = "1")]
    job: u64,
    #[prost(message, optional, tag = "2")]
    task_queue: Option<v1::TaskQueueRecord>,
}

impl From<&Event> for v1::ClusterEvent {
    fn from(event: &Event) -> Self {
        let Event { version, at_ms, kind, text, caller } = event.clone();
        v1::ClusterEvent { version, at_ms, kind, text, caller }
    }
}

#[derive(Clone, PartialEq, Message)]
struct NodeRecord {
    #[prost(message, optional, tag = "1")]
    view: Option<v1::NodeView>,
    #[prost(uint64, tag = "2")]
    version: u64,
    #[prost(string, tag = "3")]
    origin: String,
    #[prost(uint64, tag = "4")]
    isolation_ms: u64,
    #[prost(uint32, tag = "5")]
    protocol_version: u32,
}

#[derive(Clone, PartialEq, Message)]
struct JobRecord {
    #[prost(message, optional, tag = "1")]
    view: Option<v1::JobView>,
    #[prost(btree_map = "string, string", tag = "2")]
    properties: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "3")]
    sessions: Vec<v1::SessionView>,
    #[prost(message, repeated, tag = "4")]
    dense: Vec<DenseRecord>,
    #[prost(message, optional, tag = "5")]
    checkpoints: Option<v1::JobCheckpoints>,
    #[prost(message, repeated, tag = "6")]
    claims: Vec<v1::ClaimRecord>,
    #[prost(message, optional, tag = "7")]
    fresh_start: Option<v1::FreshStart>,
    /// See [`RollbackProgress`].
    #[prost(string, tag = "100")]
    rollback_checkpoint: String,
    #[prost(uint32, repeated, tag = "101")]
    rolled_back_shards: Vec<u32>,
    #[prost(string, tag = "102")]
    life: String,
}

#[derive(Clone, PartialEq, Message)]
struct DenseRecord {
    #[prost(uint32, tag = "1")]
    variable: u32,
    #[prost(uint64, tag = "2")]
    initializer: u64,
    #[prost(bool, tag = "3")]
    initialized: bool,
}

#[derive(Clone, PartialEq, Message)]
struct RequestRecord {
    #[prost(string, tag = "1")]
    request: String,
    /// Set for `RegisterServer`.
    #[prost(message, optional, tag = "2")]
    server: Option<v1::ServerRef>,
    /// Set for `OpenSession`.
    #[prost(uint64, tag = "3")]
    session: u64,
}

impl State {
    /// Encodes the complete state.
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let node = |node: &Arc<Node>| NodeRecord {
            view: Some((&node.view).into()),
            version: node.version,
            origin: node.origin.clone(),
            isolation_ms: node.isolation_ms,
            protocol_version: node.protocol_version,
        };
        let task_queue = |(job, task_queue): (&JobId, &Arc<TaskQueue>)| JobTaskQueue {
            job: job.0,
            task_queue: Some(task_queue.as_ref().into()),
        };
        let snapshot = Snapshot {
            version: self.cluster.version,
            last_node: self.last.node,
            last_incarnation: self.last.incarnation,
            last_job: self.cluster.last_job,
            last_session: if planted(Bug::ReuseSessionNumbers) { 0 } else { self.last.session },
            nodes: self.cluster.nodes.values().map(node).collect(),
            jobs: self.cluster.jobs.values().map(|job| job.as_ref().into()).collect(),
            requests: self
                .requests
                .iter()
                .map(|(request, response)| record(request, response))
                .collect(),
            events: self.cluster.events.iter().map(Into::into).collect(),
            now_ms: self.now_ms,
            members: (self.cluster.members.version > 0)
                .then(|| self.cluster.members.as_ref().into()),
            task_queues: self.cluster.task_queues.iter().map(task_queue).collect(),
            lease_ms: self.cluster.lease_ms,
            cluster: self.cluster.id,
            protocol_version: self.cluster.protocol_version,
            deletions: Some(self.cluster.deletions.as_ref().into()),
        };
        snapshot.encode_to_vec()
    }

    /// Decodes a state encoded by [`State::snapshot`].
    ///
    /// # Errors
    /// Fails if the bytes are not a valid snapshot.
    pub fn restore(bytes: &[u8]) -> Result<State, Invalid> {
        let snapshot =
            Snapshot::decode(bytes).map_err(|error| Invalid::new("snapshot", error.to_string()))?;
        super::versions::check_readable(snapshot.protocol_version)?;
        let version = snapshot.version;
        let lease_ms = snapshot.lease_ms;
        let deletions = Arc::new(snapshot.deletions.unwrap_or_default().into());
        let mut cluster = Cluster {
            id: snapshot.cluster,
            version,
            lease_ms,
            deletions,
            last_job: snapshot.last_job,
            protocol_version: snapshot.protocol_version,
            ..Cluster::default()
        };
        for record in snapshot.nodes {
            let view: NodeView = required("snapshot.nodes.view", record.view)?.try_into()?;
            let NodeRecord { version, origin, isolation_ms, protocol_version, .. } = record;
            let node = Node { view, version, origin, isolation_ms, protocol_version };
            cluster.nodes.insert(node.view.server.node, Arc::new(node));
        }
        for record in snapshot.jobs {
            let job = Job::try_from(record)?;
            cluster.jobs.insert(job.view.job, Arc::new(job));
        }
        for JobTaskQueue { job, task_queue } in snapshot.task_queues {
            let task_queue =
                TaskQueue::try_from(required("snapshot.task_queues.task_queue", task_queue)?)?;
            cluster.task_queues.insert(JobId(job), Arc::new(task_queue));
        }
        let mut requests = ResponseCache::default();
        for record in snapshot.requests {
            let response = match record.server {
                Some(server) => CachedResponse::Server(ServerRef::try_from(server)?),
                None => CachedResponse::Session(SessionId(record.session)),
            };
            requests.insert(record.request, response);
        }
        let last = Counters {
            node: snapshot.last_node,
            incarnation: snapshot.last_incarnation,
            session: snapshot.last_session,
        };
        let event = |event: v1::ClusterEvent| {
            let v1::ClusterEvent { version, at_ms, kind, text, caller } = event;
            Event { version, at_ms, kind, text, caller }
        };
        cluster.events = Arc::new(snapshot.events.into_iter().map(event).collect());
        let members = snapshot.members.map(Members::try_from).transpose()?;
        cluster.members = Arc::new(members.unwrap_or_default());
        Ok(State { cluster, last, requests, now_ms: snapshot.now_ms })
    }
}

fn required<T>(field: &'static str, value: Option<T>) -> Result<T, Invalid> {
    value.ok_or_else(|| Invalid::new(field, "is required"))
}

fn record(request: &str, response: CachedResponse) -> RequestRecord {
    let request = request.to_owned();
    match response {
        CachedResponse::Server(server) => {
            RequestRecord { request, server: Some(server.into()), session: 0 }
        }
        CachedResponse::Session(session) => {
            RequestRecord { request, server: None, session: session.0 }
        }
    }
}

impl From<&Job> for JobRecord {
    fn from(job: &Job) -> Self {
        let session = |(id, session): (&SessionId, &Arc<Session>)| v1::SessionView {
            session: id.0,
            name: session.name.clone(),
            kind: session.kind.into(),
            ..v1::SessionView::default()
        };
        let dense = |(variable, dense): (&VariableId, &DenseInit)| DenseRecord {
            variable: variable.0,
            initializer: dense.initializer.0,
            initialized: dense.initialized,
        };
        JobRecord {
            view: Some(job.view.as_ref().into()),
            life: job.life.clone(),
            properties: job.properties.clone(),
            sessions: job.sessions.iter().map(session).collect(),
            dense: job.dense.iter().map(dense).collect(),
            checkpoints: Some(job.checkpoints.clone()),
            claims: claim_records(&job.claims),
            fresh_start: job.fresh_start.as_ref().map(Into::into),
            rollback_checkpoint: job.rollback_progress.checkpoint.clone(),
            rolled_back_shards: job.rollback_progress.shards.iter().map(|shard| shard.0).collect(),
        }
    }
}

impl TryFrom<JobRecord> for Job {
    type Error = Invalid;

    fn try_from(record: JobRecord) -> Result<Self, Invalid> {
        let view: JobView = required("snapshot.jobs.view", record.view)?.try_into()?;
        let session = |session: v1::SessionView| {
            let kind = session.kind();
            (SessionId(session.session), Arc::new(Session { name: session.name, kind }))
        };
        let dense = |dense: DenseRecord| {
            let initializer = SessionId(dense.initializer);
            (VariableId(dense.variable), DenseInit { initializer, initialized: dense.initialized })
        };
        Ok(Job {
            view: Arc::new(view),
            life: record.life,
            properties: record.properties,
            sessions: record.sessions.into_iter().map(session).collect(),
            dense: record.dense.into_iter().map(dense).collect(),
            checkpoints: record.checkpoints.unwrap_or_default(),
            claims: Arc::new(claims(&record.claims)?),
            fresh_start: record.fresh_start.map(Into::into),
            rollback_progress: RollbackProgress {
                checkpoint: record.rollback_checkpoint,
                shards: record.rolled_back_shards.into_iter().map(ShardId).collect(),
            },
        })
    }
}
