//! The replicated state machine: the cluster's durable state and the effect of each command.
//!
//! It is deterministic: it uses no clock, I/O, randomness or unordered iteration, so the same
//! commands produce the same state on every member. A rejected command changes nothing. [`Cluster`]
//! is the public part and is cheap to clone. Each node and job records the log index of its last
//! change, so watchers can be sent only what they lack.
//!
//! [`State::apply`] dispatches to these modules:
//!
//! - [`nodes`]: registering servers and marking them dead.
//! - [`jobs`]: jobs, variables and properties.
//! - [`attachments`]: the names of attachments, and their uploads.
//! - [`sessions`]: client sessions.
//! - [`task_queues`]: task queues.
//! - [`lifecycle`]: claims and replacements.
//! - [`routes`]: the effect of server failures and restarts on each shard.
//! - [`learners`]: learners for under-replicated shards.
//! - [`moves`]: moving replicas between servers.
//! - [`members`]: membership of the coordinator group.
//! - [`deletions`]: checkpoint deletion and pins.
//! - [`barriers`]: checkpoint barriers.
//! - [`reshards`]: changes of the number of shards.
//! - [`locations`]: a job's ownership and checkpoints in each location.
//! - [`stopping`]: the shards of stopping servers.
//! - [`versions`]: the protocol versions of clients and servers.
//!
//! [`snapshot`] encodes the state, and [`size`] keeps that encoding within one message.

mod attachments;
mod barriers;
pub mod checkpoints;
pub mod command;
mod consistency;
pub mod deletions;
mod events;
mod jobs;
pub mod learners;
mod lifecycle;
mod locations;
pub mod lost;
pub mod members;
pub mod moves;
mod network_check;
mod nodes;
mod optimizers;
mod requests;
mod reshards;
pub mod routes;
mod sessions;
mod size;
mod snapshot;
mod stopping;
mod streams;
mod task_queues;
#[cfg(test)]
pub(crate) mod tests;
mod versions;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use downpour_core::cluster::placement::Candidate;
use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::id::{JobId, NodeId, ServerRef, SessionId, VariableId};
use downpour_core::model::spec::Variable;
use downpour_core::protocol::claims::Claims;
use downpour_core::protocol::replacement::FreshStart;
use downpour_core::protocol::task_queue::TaskQueue;
use downpour_core::routing::ShardRoute;
use downpour_proto::v1;
use thiserror::Error;

use crate::state::command::Command;
use requests::ResponseCache;

pub use events::Event;
pub use nodes::ServerStatus;

/// The complete replicated state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    cluster: Cluster,
    last: Counters,
    requests: ResponseCache,
    /// The leader's wall-clock time of the newest command. Used for events and pins, and to keep
    /// incarnation numbers unique even if the log is lost.
    now_ms: u64,
}

/// The most recently assigned IDs. They only increase, so IDs are never reused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Counters {
    node: u32,
    incarnation: u64,
    session: u64,
}

/// The public part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cluster {
    /// The random ID of the cluster, or 0 until the first server registers.
    pub id: u64,
    /// Log index of the last applied entry.
    pub version: u64,
    /// Servers by node ID.
    pub nodes: BTreeMap<NodeId, Arc<Node>>,
    /// Jobs by ID.
    pub jobs: BTreeMap<JobId, Arc<Job>>,
    /// The most recently assigned job ID. IDs are never reused.
    pub last_job: u64,
    /// Task queues by job. Stored apart from the jobs because they change with every task, which
    /// must not notify watchers.
    pub task_queues: BTreeMap<JobId, Arc<TaskQueue>>,
    /// The recent events, oldest first.
    pub events: Arc<VecDeque<Event>>,
    /// Membership of the coordinator group. Empty until the first membership change.
    pub members: Arc<members::Members>,
    /// Checkpoints that are marked for deletion or pinned.
    pub deletions: Arc<deletions::Deletions>,
    /// The longest lease that any leader may have granted, in milliseconds. No leader grants a
    /// longer one, and every leader waits at least this long for leases to expire.
    pub lease_ms: u64,
    /// The protocol version of the newest client that has changed the state.
    pub protocol_version: u32,
}

/// A registered server.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    /// The server as clients and other servers see it.
    pub view: NodeView,
    /// Log index of the server's last change.
    pub version: u64,
    /// See [`v1::RegisterServerRequest`].
    pub origin: String,
    /// Time without coordinator contact after which this incarnation stops acknowledging pushes, in
    /// milliseconds. 0 means no limit.
    pub isolation_ms: u64,
    /// The newest protocol version that this incarnation knows.
    pub protocol_version: u32,
}

/// The state of a job.
#[derive(Clone, Debug, PartialEq)]
pub struct Job {
    /// The job as clients and servers see it. Copies of the job share it, because most commands
    /// leave it unchanged.
    pub view: Arc<JobView>,
    /// The random ID of the job's life. A restore takes it from the checkpoint.
    pub life: String,
    /// Key-value properties for operators and tools.
    pub properties: BTreeMap<String, String>,
    /// The job's warm start, initial rows and imports.
    pub claims: Arc<Claims>,
    /// Set if a worker has started the job fresh.
    pub fresh_start: Option<FreshStart>,
    /// Open sessions.
    pub sessions: BTreeMap<SessionId, Arc<Session>>,
    /// The job's open, last complete and last failed checkpoints, and its schedule.
    pub checkpoints: v1::JobCheckpoints,
    /// Initialization state of the dense variables.
    dense: BTreeMap<VariableId, DenseInit>,
    /// Shards rolled back since the last time that all shards had been rolled back.
    rollback_progress: lost::RollbackProgress,
}

/// An open session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The display name.
    pub name: String,
    /// The session's role, such as worker or evaluator.
    pub kind: v1::SessionKind,
}

/// Which session initializes a dense variable, and whether it has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DenseInit {
    initializer: SessionId,
    initialized: bool,
}

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The command succeeded and returns no data.
    Done,
    /// The server's new incarnation.
    Registered(ServerRef),
    /// The result of an in-sync set change.
    InSync {
        /// True if the compare-and-swap succeeded.
        changed: bool,
        /// The shard's committed route.
        route: ShardRoute,
    },
    /// The job that was created or already existed.
    Created {
        /// The job ID.
        job: JobId,
        /// True if the job did not exist before.
        created: bool,
    },
    /// The result of defining variables.
    Defined {
        /// The variables and their initializers, in request order.
        variables: Vec<Defined>,
        /// A version of the job's view that contains all of the variables.
        version: u64,
    },
    /// The result of a property change.
    PropertySet {
        /// True if the compare-and-swap succeeded.
        changed: bool,
        /// The committed value, or an empty string if the property is absent.
        value: String,
    },
    /// The new session.
    Opened(SessionId),
    /// The number of placements that were applied.
    Placed(u32),
    /// True if the command changed anything.
    Changed(bool),
    /// The result of a command about a coordinator.
    Member {
        /// The member ID.
        id: u64,
        /// True if the command changed anything.
        changed: bool,
    },
    /// A version of the job's view that contains the change.
    ViewVersion(u64),
}

/// A variable that a session defined.
#[derive(Clone, Debug, PartialEq)]
pub struct Defined {
    /// The variable's ID and definition.
    pub variable: Variable,
    /// The session that pushes the initial values. `None` for embedding tables.
    pub initializer: Option<SessionId>,
    /// True if the initial values have been pushed. Always true for embedding tables.
    pub initialized: bool,
}

/// Why a command was rejected. A rejected command changes nothing.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Rejection {
    /// The job, node or session does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The name is already used with a different definition.
    #[error("{0}")]
    AlreadyExists(String),
    /// The current state does not allow the command.
    #[error("{0}")]
    FailedPrecondition(String),
    /// A concurrent operation conflicts with the command. Read the state again before retrying.
    #[error("{0}")]
    Conflict(String),
    /// The command cannot be applied yet. Retry later.
    #[error("{0}")]
    RetryLater(String),
}

/// The result of applying a command.
pub type Outcome = Result<Reply, Rejection>;

impl State {
    /// Returns the public part of the state.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Applies the command at log index `index`.
    pub fn apply(&mut self, index: u64, command: Command) -> Outcome {
        debug_assert!(index > self.cluster.version);
        self.cluster.version = index;
        let outcome = self.dispatch(command);
        self.reconcile_stopped_shards();
        outcome
    }

    fn dispatch(&mut self, command: Command) -> Outcome {
        match command {
            Command::RegisterServer(registration) => self.register_server(registration),
            Command::MarkSlow(servers) => self.mark_slow(&servers),
            Command::ClearSlow(server) => self.clear_slow(server),
            Command::MarkDead(servers) => self.mark_dead(&servers),
            Command::Revive(server) => self.revive(server),
            Command::ReplacePrimary(change) => self.replace_primary(&change),
            Command::AddLearners(learners) => self.add_learners(&learners),
            Command::Place(placements) => self.place(placements),
            Command::Admit(node, admission) => self.admit(node, admission),
            Command::DrainWithin(node, within_ms) => self.drain_within(node, within_ms),
            Command::RemoveNode(node) => self.remove_node(node),
            Command::ChangeInSync(change) => self.change_in_sync(&change),
            Command::CreateJob(spec) => self.create_job(spec),
            Command::DeleteJob(job, if_version) => self.delete_job(job, if_version),
            Command::DefineVariables(job, session, specs) => self.define(job, session, specs),
            Command::MarkInitialized(job, session, variables) => {
                self.mark_initialized(job, session, &variables)
            }
            Command::Attach(job, attach) => self.attach(job, attach),
            Command::SetProperty(job, change) => self.set_property(job, change),
            Command::OpenSession(job, opening) => self.open_session(job, opening),
            Command::CloseSessions(sessions) => self.close_sessions(&sessions),
            Command::BeginCheckpoint(start) => self.begin_checkpoint(start),
            Command::ShardsSaved(job, name, saved) => self.shards_saved(job, &name, saved),
            Command::PlaceReshard(job, name) => self.place_reshard(job, &name),
            Command::EndCheckpoint(end) => self.end_checkpoint(end),
            Command::CancelCheckpoint(job, name) => self.cancel_checkpoint(job, &name),
            Command::UpdateLocation(update) => self.update_location(update),
            Command::StopReplicas(job, server, shards) => self.stop_replicas(job, server, &shards),
            Command::ScheduleCheckpoints(job, schedule) => self.schedule_checkpoints(job, schedule),
            Command::RestoreJob(restore) => self.restore_job(restore),
            Command::Rollback(rollback) => self.roll_back(rollback),
            Command::ReachBarrier(job, session, checkpoint) => {
                self.reach_barrier(job, session, &checkpoint)
            }
            Command::StartMember(address, directory_id) => {
                self.start_member(&address, directory_id)
            }
            Command::PauseJob(job, paused) => self.pause_job(job, paused),
            Command::EvictSession(job, session, reason) => self.evict_session(job, session, reason),
            Command::DefineTaskQueue(job, session, plan, visit, settings) => {
                self.join_task_queue(job, session, plan, visit, settings)
            }
            Command::AdvanceClaim(request, action) => self.advance_claim(&request, &action),
            Command::EvictHolder(stalled) => self.evict_holder(&stalled),
            Command::ReplaceJob(replacement) => self.replace_job(replacement),
            Command::AcceptQuality(job) => self.accept_quality(job),
            Command::ChangeStream(job, change) => self.change_stream(job, &change),
            Command::AdvanceTaskQueue(job, session, generation, advance) => {
                self.advance_task_queue(job, session, generation, advance)
            }
            Command::SetConsistency(job, change) => self.set_consistency(job, change),
            Command::SetOptimizers(job, variables) => self.set_optimizers(job, variables),
            Command::MarkForDeletion(checkpoints) => self.mark_for_deletion(checkpoints),
            Command::TransferLeader(to) => Ok(self.record_transfer(to)),
            Command::Pin(checkpoint) => self.pin(checkpoint),
            Command::ConfirmDeleted(checkpoints) => self.confirm_deleted(&checkpoints),
        }
    }

    /// Sets the wall-clock time at which the next command was proposed. Earlier times are ignored.
    pub fn advance_time(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    /// Advances the version past a log entry that has no command.
    pub fn skip(&mut self, index: u64) {
        debug_assert!(index > self.cluster.version);
        self.cluster.version = index;
    }

    fn job(&self, job: JobId) -> Result<&Job, Rejection> {
        self.cluster.job(job).ok_or_else(|| Rejection::NotFound(format!("there is no job {job}")))
    }

    /// Returns the job for modification, cloning it if a published state still shares it.
    fn job_mut(&mut self, job: JobId) -> &mut Job {
        Arc::make_mut(
            self.cluster.jobs.get_mut(&job).expect("the caller checked that the job exists"),
        )
    }
}

impl Job {
    /// Returns the view for modification, cloning it if a published state still shares it.
    fn view_mut(&mut self) -> &mut JobView {
        Arc::make_mut(&mut self.view)
    }
}

impl Cluster {
    /// Returns the job with this ID.
    #[must_use]
    pub fn job(&self, job: JobId) -> Option<&Job> {
        self.jobs.get(&job).map(AsRef::as_ref)
    }

    /// Returns the servers that accept replicas, with their replica and primary counts after all
    /// moves finish.
    pub(crate) fn candidates(&self) -> Vec<Candidate> {
        // (replicas, primaries) of each server.
        let mut counts: BTreeMap<ServerRef, (u64, u64)> = BTreeMap::new();
        for (_, _, _, route) in self.routes() {
            let arriving = route.moving.map(|moving| moving.to);
            let arriving = arriving.filter(|to| !route.in_sync.contains(to));
            let learner = route.learner.filter(|learner| arriving != Some(*learner));
            let leaving = route.moving.map(|moving| moving.from);
            let staying = route.in_sync.iter().copied().filter(|one| leaving != Some(*one));
            for replica in staying.chain(learner).chain(arriving) {
                counts.entry(replica).or_default().0 += 1;
            }
            let moved = route.moving.filter(|moving| route.primary == Some(moving.from));
            if let Some(primary) = moved.map(|moving| moving.to).or(route.primary) {
                counts.entry(primary).or_default().1 += 1;
            }
        }
        let nodes = self.nodes.values().map(|node| &node.view);
        let open = nodes.filter(|view| self.accepts_replicas(view.server));
        let candidate = |view: &NodeView| {
            let (replicas, primaries) = counts.get(&view.server).copied().unwrap_or_default();
            Candidate {
                server: view.server,
                zone: view.zone.clone(),
                slow: view.slow,
                replicas,
                primaries,
            }
        };
        open.map(candidate).collect()
    }

    /// Returns true if `server` is in any shard's in-sync set.
    #[must_use]
    pub fn has_replicas(&self, server: ServerRef) -> bool {
        let mut routes = self.jobs.values().flat_map(|job| &job.view.shards);
        routes.any(|route| route.in_sync.contains(&server))
    }
}
