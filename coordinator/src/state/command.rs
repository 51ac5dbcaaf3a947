//! Commands of the Raft log and their encoding.
//!
//! A client's change is logged as the request that asked for it: [`LoggedCommand`] wraps the wire
//! messages, so the log follows the compatibility rules of the wire contract. [`Command`] is the
//! validated form, which handlers check before proposing and the state machine applies.

pub mod attaching;
pub mod deleting;
pub mod lifecycle;
mod placing;
mod restoring;
pub mod saving;

use std::collections::BTreeMap;

use downpour_checkpoint::manifest::CHAIN_MAX;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::store::Location;
use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::cluster::checkpoint::Rollback;
use downpour_core::cluster::view::Admission;
use downpour_core::id::{
    JobId, Lsn, NodeId, PrimaryEpoch, ServerRef, SessionId, ShardId, VariableId,
};
use downpour_core::model::spec::{JobSpec, Variable, VariableSpec, check_name, check_range};
use downpour_core::protocol::claims::Action;
use downpour_core::protocol::consistency::{Consistency, Mode};
use downpour_core::protocol::task_queue::{
    Advance, Plan, StreamChange, StreamSettings, TaskQueue, Visit,
};
use downpour_proto::convert::{self, clock};
use downpour_proto::{Invalid, v1};
use prost::Message;

use crate::state::deletions::CheckpointRef;
use crate::state::learners::LearnerAssignment;
use crate::state::lost::{RollbackPlan, ShardRecovery};
use crate::state::moves::Placement;
use deleting::{CheckpointList, Checkpoints};
use lifecycle::{ClaimTurn, ReplaceJob, Replacement};
pub use restoring::{JobRestore, RestoreJob};
use saving::{BeginCheckpoint, CheckpointEnd, CheckpointStart, EndCheckpoint, UpdateLocation};

/// Maximum size of an encoded command, in bytes. One that restores a job may be larger.
pub const COMMAND_BYTES_MAX: usize = 2 << 20;
/// Maximum number of variables in one request. An empty variable is two bytes encoded but much
/// larger once decoded.
const VARIABLES_MAX: u64 = 4096;
/// Highest session ID that a checkpoint may contain. New session IDs continue from that value.
const SESSION_MAX: u64 = u64::MAX / 2;
/// Maximum number of placements in one request.
const PLACEMENTS_MAX: u64 = 4096;
/// Maximum length of a `request_id`, in bytes.
const REQUEST_ID_BYTES_MAX: usize = 64;
/// Maximum length of an address, zone or session name, in bytes.
const TEXT_BYTES_MAX: usize = 256;
/// Maximum length of a checkpoint location URI, in bytes.
const URI_BYTES_MAX: usize = 1024;
/// Maximum length of a property value, in bytes. A job's model description is one value, and a
/// compare-and-set must fit two values into one command.
const PROPERTY_VALUE_BYTES_MAX: usize = COMMAND_BYTES_MAX * 7 / 32;

/// A command as stored in the Raft log.
#[derive(Clone, PartialEq, Message)]
pub struct LoggedCommand {
    /// The command.
    #[prost(
        oneof = "Body",
        tags = "65, 120, 130, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 20, \
                21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 60, 61, 62, 63, 70, 80, 81, \
                82, 101, 102, 103"
    )]
    pub body: Option<Body>,
    /// The proposer's wall-clock time, in milliseconds since the Unix epoch. Shown in the event
    /// log.
    #[prost(uint64, tag = "100")]
    pub at_ms: u64,
    /// `ROLE:NAME` of the caller that asked for the command, if it is known.
    #[prost(string, tag = "200")]
    pub caller: String,
    /// See [`Origin::protocol_version`].
    #[prost(uint32, tag = "201")]
    pub protocol_version: u32,
}

/// When a command was proposed, and for which caller. See [`LoggedCommand`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Origin {
    pub at_ms: u64,
    pub caller: String,
    /// The protocol version of the client, or 0 for a command of a server or of the leader.
    pub protocol_version: u32,
}

/// The kinds of logged commands: client requests and the leader's own decisions.
#[derive(Clone, PartialEq, prost::Oneof)]
#[allow(missing_docs)]
pub enum Body {
    #[prost(message, tag = "1")]
    RegisterServer(v1::RegisterServerRequest),
    #[prost(message, tag = "2")]
    ChangeInSync(v1::ChangeInSyncRequest),
    #[prost(message, tag = "3")]
    CreateJob(v1::CreateJobRequest),
    #[prost(message, tag = "4")]
    DeleteJob(v1::DeleteJobRequest),
    #[prost(message, tag = "5")]
    DefineVariables(v1::DefineVariablesRequest),
    #[prost(message, tag = "6")]
    MarkInitialized(v1::MarkInitializedRequest),
    #[prost(message, tag = "7")]
    SetProperty(v1::SetPropertyRequest),
    #[prost(message, tag = "8")]
    OpenSession(v1::OpenSessionRequest),
    #[prost(message, tag = "9")]
    CloseSessions(SessionList),
    #[prost(message, tag = "10")]
    MarkDead(ServerList),
    #[prost(message, tag = "11")]
    Revive(v1::ServerRef),
    #[prost(message, tag = "12")]
    AddLearners(LearnerList),
    #[prost(message, tag = "13")]
    ReplacePrimary(v1::ChangeInSyncRequest),
    #[prost(message, tag = "14")]
    Place(v1::PlaceShardsRequest),
    #[prost(message, tag = "15")]
    Admit(v1::AdmitNodeRequest),
    #[prost(message, tag = "16")]
    RemoveNode(v1::RemoveNodeRequest),
    #[prost(message, tag = "17")]
    MarkSlow(ServerList),
    #[prost(message, tag = "18")]
    ClearSlow(v1::ServerRef),
    #[prost(message, tag = "20")]
    BeginCheckpoint(BeginCheckpoint),
    #[prost(message, tag = "21")]
    ShardsSaved(v1::ReportSavedRequest),
    #[prost(message, tag = "22")]
    EndCheckpoint(EndCheckpoint),
    #[prost(message, tag = "23")]
    ScheduleCheckpoints(v1::ScheduleCheckpointsRequest),
    #[prost(message, tag = "24")]
    RestoreJob(RestoreJob),
    #[prost(message, tag = "25")]
    Rollback(RollbackShards),
    #[prost(message, tag = "26")]
    ReachBarrier(v1::RenewSessionRequest),
    #[prost(message, tag = "27")]
    CancelCheckpoint(v1::CancelCheckpointRequest),
    #[prost(message, tag = "28")]
    UpdateLocation(UpdateLocation),
    #[prost(message, tag = "29")]
    StopReplicas(v1::ReportStoppedRequest),
    #[prost(message, tag = "30")]
    AdvanceClaim(v1::AdvanceClaimRequest),
    #[prost(message, tag = "31")]
    EvictHolder(v1::AdvanceClaimRequest),
    #[prost(message, tag = "32")]
    ReplaceJob(ReplaceJob),
    #[prost(message, tag = "33")]
    PlaceReshard(saving::PlaceReshard),
    #[prost(message, tag = "80")]
    StartMember(v1::JoinRequest),
    #[prost(message, tag = "81")]
    PauseJob(v1::PauseJobRequest),
    #[prost(message, tag = "82")]
    EvictSession(v1::EvictSessionRequest),
    #[prost(message, tag = "60")]
    DefineTaskQueue(v1::DefineTaskQueueRequest),
    #[prost(message, tag = "61")]
    AdvanceTaskQueue(v1::AdvanceTaskQueueRequest),
    #[prost(message, tag = "62")]
    AcceptQuality(v1::AcceptQualityRequest),
    #[prost(message, tag = "63")]
    ChangeStream(v1::ChangeStreamRequest),
    #[prost(message, tag = "65")]
    Attach(v1::AttachRequest),
    #[prost(message, tag = "70")]
    SetConsistency(v1::SetConsistencyRequest),
    #[prost(message, tag = "120")]
    SetOptimizers(v1::SetOptimizersRequest),
    #[prost(uint64, tag = "130")]
    TransferLeader(u64),
    #[prost(message, tag = "101")]
    MarkForDeletion(CheckpointList),
    #[prost(message, tag = "102")]
    Pin(CheckpointList),
    #[prost(message, tag = "103")]
    ConfirmDeleted(CheckpointList),
}

/// A list of sessions, possibly of different jobs.
#[derive(Clone, PartialEq, Message)]
pub struct SessionList {
    /// The job ID and session ID of each session.
    #[prost(message, repeated, tag = "1")]
    pub sessions: Vec<v1::CloseSessionRequest>,
}

/// A list of learners to add to shards.
#[derive(Clone, PartialEq, Message)]
pub struct LearnerList {
    /// The learner assignments, at most one per shard.
    #[prost(message, repeated, tag = "1")]
    pub learners: Vec<LearnerEntry>,
}

/// Log encoding of [`LearnerAssignment`].
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct LearnerEntry {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    #[prost(uint32, tag = "2")]
    pub shard: u32,
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    #[prost(uint64, tag = "4")]
    pub set_version: u64,
    #[prost(message, optional, tag = "5")]
    pub server: Option<v1::ServerRef>,
}

impl From<LearnerAssignment> for LearnerEntry {
    fn from(assignment: LearnerAssignment) -> Self {
        LearnerEntry {
            job: assignment.job.0,
            shard: assignment.shard.0,
            epoch: assignment.epoch.0,
            set_version: assignment.set_version,
            server: Some(assignment.server.into()),
        }
    }
}

impl TryFrom<LearnerEntry> for LearnerAssignment {
    type Error = Invalid;

    fn try_from(entry: LearnerEntry) -> Result<Self, Invalid> {
        Ok(LearnerAssignment {
            job: job(entry.job)?,
            shard: ShardId(entry.shard),
            epoch: PrimaryEpoch(entry.epoch),
            set_version: entry.set_version,
            server: convert::server("server", entry.server)?,
        })
    }
}

/// A list of server incarnations.
#[derive(Clone, PartialEq, Message)]
pub struct ServerList {
    /// The node ID and incarnation of each server.
    #[prost(message, repeated, tag = "1")]
    pub servers: Vec<v1::ServerRef>,
}

/// Command that rolls back lost shards of a job to a checkpoint.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct RollbackShards {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    #[prost(string, tag = "2")]
    pub uri: String,
    /// Name of the job that the checkpoint was taken from.
    #[prost(string, tag = "3")]
    pub job_name: String,
    #[prost(string, tag = "4")]
    pub checkpoint: String,
    /// Lowest allowed new primary epoch. The checkpoint contains only lower epochs.
    #[prost(uint64, tag = "5")]
    pub epoch_min: u64,
    #[prost(message, repeated, tag = "6")]
    pub shards: Vec<ShardRecoveryEntry>,
    #[prost(btree_map = "string, string", tag = "7")]
    pub properties: BTreeMap<String, String>,
    #[prost(uint32, repeated, tag = "8")]
    pub initialized: Vec<u32>,
    #[prost(message, repeated, tag = "9")]
    pub claims: Vec<v1::ClaimRecord>,
    #[prost(message, optional, tag = "60")]
    pub task_queue: Option<v1::TaskQueueRecord>,
    /// See [`RollbackPlan::instead_of`].
    #[prost(string, optional, tag = "61")]
    pub instead_of: Option<String>,
}

/// Log encoding of [`ShardRecovery`].
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct ShardRecoveryEntry {
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    #[prost(message, optional, tag = "3")]
    pub server: Option<v1::ServerRef>,
    #[prost(uint64, tag = "4")]
    pub marked_dead_at: u64,
}

impl From<ShardRecovery> for ShardRecoveryEntry {
    fn from(recovery: ShardRecovery) -> Self {
        let ShardRecovery { shard, epoch, server, marked_dead_at } = recovery;
        ShardRecoveryEntry {
            shard: shard.0,
            epoch: epoch.0,
            server: Some(server.into()),
            marked_dead_at,
        }
    }
}

impl TryFrom<ShardRecoveryEntry> for ShardRecovery {
    type Error = Invalid;

    fn try_from(entry: ShardRecoveryEntry) -> Result<Self, Invalid> {
        let server = convert::server("server", entry.server)?;
        let shard = ShardId(entry.shard);
        let epoch = PrimaryEpoch(entry.epoch);
        Ok(ShardRecovery { shard, epoch, server, marked_dead_at: entry.marked_dead_at })
    }
}

impl Body {
    /// Validates the command and encodes it for the log.
    ///
    /// # Errors
    /// Fails if the command is invalid or exceeds [`COMMAND_BYTES_MAX`].
    pub fn to_log(self, origin: Origin) -> Result<Vec<u8>, Invalid> {
        if let Body::DefineVariables(request) = &self {
            check_range("variables", request.variables.len() as u64, 0, VARIABLES_MAX)?;
        }
        // These hold a checkpoint's task queue too, with all of its runs.
        let restores =
            matches!(self, Body::RestoreJob(_) | Body::Rollback(_) | Body::ReplaceJob(_));
        let limit = if restores { 3 * COMMAND_BYTES_MAX } else { COMMAND_BYTES_MAX };
        let Origin { at_ms, caller, protocol_version } = origin;
        let logged = LoggedCommand { body: Some(self), at_ms, caller, protocol_version };
        let bytes = logged.encoded_len();
        if bytes > limit {
            let problem = format!("is {bytes} bytes, but the limit is {limit}");
            return Err(Invalid::new("request", problem));
        }
        let bytes = logged.encode_to_vec();
        Command::try_from(logged)?;
        Ok(bytes)
    }
}

/// A validated command.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Registers a new incarnation of a server.
    RegisterServer(Registration),
    /// Changes a shard's in-sync set at the request of its primary, or of a damaged replica.
    ChangeInSync(InSyncChange),
    /// Creates a job.
    CreateJob(JobSpec),
    /// Deletes a job and all its state. If a version is given, the job's view must have that
    /// version.
    DeleteJob(JobId, Option<u64>),
    /// Defines variables on behalf of a session.
    DefineVariables(JobId, SessionId, Vec<VariableSpec>),
    /// Records that a session has pushed the initial values of these variables.
    MarkInitialized(JobId, SessionId, Vec<VariableId>),
    /// Makes a property name an attachment, or begins its upload.
    Attach(JobId, attaching::Attach),
    /// Sets or removes a job property.
    SetProperty(JobId, PropertyChange),
    /// Opens a client session in a job.
    OpenSession(JobId, NewSession),
    /// Closes sessions that ended or expired.
    CloseSessions(Vec<(JobId, SessionId)>),
    /// Marks incarnations dead because they missed their heartbeats.
    MarkDead(Vec<ServerRef>),
    /// Marks incarnations that are much slower than their peers.
    MarkSlow(Vec<ServerRef>),
    /// Ends the mark of an incarnation that has recovered.
    ClearSlow(ServerRef),
    /// Revives an incarnation that was marked dead, sent a heartbeat again and is still in an
    /// in-sync set.
    Revive(ServerRef),
    /// Assigns learners to shards that need another replica.
    AddLearners(Vec<LearnerAssignment>),
    /// Moves replicas or changes primaries.
    Place(Vec<Placement>),
    /// Uncordons, cordons or drains a server.
    Admit(NodeId, Admission),
    /// Drains a server within this many milliseconds.
    DrainWithin(NodeId, u64),
    /// Removes a dead server from the cluster.
    RemoveNode(NodeId),
    /// Replaces a primary that has diverged, or that cannot reach backups that the leader can
    /// reach.
    ReplacePrimary(InSyncChange),
    /// Starts a checkpoint: primaries must save their shards.
    BeginCheckpoint(CheckpointStart),
    /// Records shards that were saved for a checkpoint.
    ShardsSaved(JobId, String, Vec<v1::ShardSaved>),
    /// Chooses the servers that load a job's new shards from the named checkpoint.
    PlaceReshard(JobId, String),
    /// Completes or aborts a checkpoint.
    EndCheckpoint(CheckpointEnd),
    /// Aborts the named checkpoint if it is in progress.
    CancelCheckpoint(JobId, String),
    /// Changes what a job knows of a location.
    UpdateLocation(UpdateLocation),
    /// Records that a server's replicas of these shards accept no more pushes.
    StopReplicas(JobId, ServerRef, Vec<ShardId>),
    /// Sets a job's checkpoint schedule. `None` clears it, so that workers can set it again.
    ScheduleCheckpoints(JobId, Option<v1::CheckpointSchedule>),
    /// Creates a job from a checkpoint.
    RestoreJob(JobRestore),
    /// Rolls back lost shards to a checkpoint.
    Rollback(RollbackPlan),
    /// Records that a session has reached the barrier of the named checkpoint.
    ReachBarrier(JobId, SessionId, String),
    /// Binds the Raft member that was added at this address to the data directory with this ID.
    StartMember(String, u64),
    /// Pauses or resumes the workers of a job.
    PauseJob(JobId, bool),
    /// Closes a session for the given reason, or at an operator's request if there is none.
    EvictSession(JobId, SessionId, Option<String>),
    /// Defines the job's task queue from a worker's plan, and its visit to that plan.
    DefineTaskQueue(JobId, SessionId, Plan, Option<Visit>, StreamSettings),
    /// Applies a session's request about a claim.
    AdvanceClaim(ClaimTurn, Action),
    /// Evicts the holder of a claim, if this is still its latest request.
    EvictHolder(ClaimTurn),
    /// Replaces a job on behalf of its workers.
    ReplaceJob(Replacement),
    /// Approves all training of a job's stream so far.
    AcceptQuality(JobId),
    /// Changes a job's position in its stream.
    ChangeStream(JobId, StreamChange),
    /// Reports a worker's finished tasks and requests new ones from the task queue of this
    /// generation.
    AdvanceTaskQueue(JobId, SessionId, u64, Advance),
    /// Changes the consistency modes of a job.
    SetConsistency(JobId, ConsistencyChange),
    /// Changes the optimizers of variables.
    SetOptimizers(JobId, Vec<Variable>),
    /// Records a request to make this member, or any other for 0, the leader.
    TransferLeader(u64),
    /// Marks checkpoints for deletion unless they are in use.
    MarkForDeletion(Checkpoints),
    /// Protects a checkpoint from deletion while a job is restored from it.
    Pin(CheckpointRef),
    /// Records that these checkpoints have been deleted.
    ConfirmDeleted(Checkpoints),
}

/// See [`v1::SetConsistencyRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsistencyChange {
    /// Replaces all consistency settings of the job.
    All(Consistency),
    /// Sets the mode of one variable.
    Variable(VariableId, Mode),
}

/// See [`v1::RegisterServerRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Registration {
    pub name: String,
    pub address: String,
    pub zone: String,
    pub request_id: String,
    pub origin: String,
    pub exclusive_name: bool,
    pub isolation_ms: u64,
    pub lease_ms: u64,
    pub cluster: u64,
    pub protocol_version: u32,
}

/// See [`v1::ChangeInSyncRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct InSyncChange {
    pub job: JobId,
    pub shard: ShardId,
    pub epoch: PrimaryEpoch,
    pub set_version: u64,
    pub primary: ServerRef,
    pub add: Vec<ServerRef>,
    pub remove: Vec<ServerRef>,
    pub diverged: bool,
    pub damaged: bool,
}

/// See [`v1::SetPropertyRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct PropertyChange {
    pub key: String,
    pub value: String,
    pub expected: Option<String>,
}

/// See [`v1::OpenSessionRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct NewSession {
    pub name: String,
    pub kind: v1::SessionKind,
    pub request_id: String,
}

impl Command {
    /// Decodes a log entry.
    ///
    /// # Errors
    /// Fails if the bytes were not written by [`Body::to_log`].
    pub fn decode(bytes: &[u8]) -> Result<(Command, Origin), Invalid> {
        let logged = LoggedCommand::decode(bytes);
        let logged = logged.map_err(|error| Invalid::new("command", error.to_string()))?;
        let LoggedCommand { at_ms, protocol_version, .. } = logged;
        let origin = Origin { at_ms, caller: logged.caller.clone(), protocol_version };
        Ok((logged.try_into()?, origin))
    }
}

impl TryFrom<LoggedCommand> for Command {
    type Error = Invalid;

    fn try_from(logged: LoggedCommand) -> Result<Command, Invalid> {
        super::versions::check_readable(logged.protocol_version)?;
        logged.body.ok_or_else(|| Invalid::new("command", "has an unknown type"))?.try_into()
    }
}

impl TryFrom<Body> for Command {
    type Error = Invalid;

    fn try_from(body: Body) -> Result<Command, Invalid> {
        Ok(match body {
            Body::RegisterServer(request) => Command::RegisterServer(request.try_into()?),
            Body::ChangeInSync(request) => Command::ChangeInSync(request.try_into()?),
            Body::CreateJob(request) => {
                let spec = request.spec.ok_or_else(|| Invalid::new("spec", "is required"))?;
                Command::CreateJob(spec.try_into()?)
            }
            Body::DeleteJob(request) => {
                Command::DeleteJob(job(request.job)?, nonzero(request.if_version))
            }
            Body::DefineVariables(request) => {
                let variables = request.variables.into_iter().map(TryInto::try_into);
                Command::DefineVariables(
                    job(request.job)?,
                    session(request.session)?,
                    variables.collect::<Result<_, _>>()?,
                )
            }
            Body::MarkInitialized(request) => Command::MarkInitialized(
                job(request.job)?,
                session(request.session)?,
                request.variables.into_iter().map(VariableId).collect(),
            ),
            Body::Attach(request) => Command::Attach(job(request.job)?, request.try_into()?),
            Body::SetProperty(request) => {
                let id = job(request.job)?;
                check_name("key", &request.key)?;
                bounded("value", &request.value, PROPERTY_VALUE_BYTES_MAX)?;
                if AttachmentName::parse(&request.value).is_some() {
                    return Err(Invalid::new(
                        "value",
                        "names an attachment, so it requires Attach",
                    ));
                }
                let v1::SetPropertyRequest { key, value, expected, .. } = request;
                Command::SetProperty(id, PropertyChange { key, value, expected })
            }
            Body::OpenSession(request) => {
                let id = job(request.job)?;
                let kind = request.kind();
                if kind == v1::SessionKind::Unspecified {
                    return Err(Invalid::new("kind", "is missing or unknown"));
                }
                bounded("name", &request.name, TEXT_BYTES_MAX)?;
                let request_id = request_id(request.request_id)?;
                Command::OpenSession(id, NewSession { name: request.name, kind, request_id })
            }
            Body::CloseSessions(list) => {
                let sessions = list.sessions.into_iter();
                let checked = sessions.map(|one| Ok((job(one.job)?, session(one.session)?)));
                Command::CloseSessions(checked.collect::<Result<_, Invalid>>()?)
            }
            Body::MarkSlow(list) => Command::MarkSlow(servers(list.servers)?),
            Body::ClearSlow(server) => Command::ClearSlow(server.try_into()?),
            Body::MarkDead(list) => Command::MarkDead(servers(list.servers)?),
            Body::Revive(server) => Command::Revive(server.try_into()?),
            Body::ReplacePrimary(request) => Command::ReplacePrimary(request.try_into()?),
            Body::AddLearners(list) => {
                let learners = list.learners.into_iter().map(LearnerAssignment::try_from);
                Command::AddLearners(learners.collect::<Result<_, _>>()?)
            }
            Body::Place(request) => Command::Place(placements(request.placements)?),
            Body::Admit(request) => {
                let unknown = |_| Invalid::new("admission", "is unknown");
                let admission = v1::Admission::try_from(request.admission).map_err(unknown)?;
                match (node(request.node)?, admission.into(), request.within_ms) {
                    (node, Admission::Draining, Some(ms)) => Command::DrainWithin(node, ms),
                    (node, admission, _) => Command::Admit(node, admission),
                }
            }
            Body::RemoveNode(request) => Command::RemoveNode(node(request.node)?),
            Body::BeginCheckpoint(begin) => Command::BeginCheckpoint(begin.try_into()?),
            Body::ShardsSaved(report) => {
                let job = job(report.job)?;
                check_checkpoint(&report.checkpoint)?;
                Command::ShardsSaved(job, report.checkpoint, report.saved)
            }
            Body::PlaceReshard(place) => Command::PlaceReshard(job(place.job)?, place.checkpoint),
            Body::EndCheckpoint(end) => Command::EndCheckpoint(end.try_into()?),
            Body::CancelCheckpoint(request) => {
                check_checkpoint(&request.checkpoint)?;
                Command::CancelCheckpoint(job(request.job)?, request.checkpoint)
            }
            Body::UpdateLocation(update) => {
                check_uri(&update.uri)?;
                Command::UpdateLocation(update)
            }
            Body::StopReplicas(report) => Command::StopReplicas(
                job(report.job)?,
                convert::server("server", report.server)?,
                report.shards.into_iter().map(ShardId).collect(),
            ),
            Body::ScheduleCheckpoints(request) => {
                let job = job(request.job)?;
                if let Some(schedule) = &request.schedule {
                    check_schedule(schedule)?;
                }
                Command::ScheduleCheckpoints(job, request.schedule)
            }
            Body::RestoreJob(restore) => Command::RestoreJob(restore.try_into()?),
            Body::Rollback(rollback) => Command::Rollback(rollback.try_into()?),
            Body::ReachBarrier(v1::RenewSessionRequest {
                job: id,
                session: one,
                barrier_checkpoint: checkpoint_name,
                ..
            }) => {
                check_checkpoint(&checkpoint_name)?;
                Command::ReachBarrier(job(id)?, session(one)?, checkpoint_name)
            }
            Body::StartMember(v1::JoinRequest { address, directory_id, .. }) => {
                check_address("address", &address)?;
                check_range("directory_id", directory_id, 1, u64::MAX)?;
                Command::StartMember(address, directory_id)
            }
            Body::TransferLeader(to) => Command::TransferLeader(to),
            Body::PauseJob(request) => Command::PauseJob(job(request.job)?, request.paused),
            Body::EvictSession(request) => {
                let reason = Some(request.reason).filter(|reason| !reason.is_empty());
                Command::EvictSession(job(request.job)?, session(request.session)?, reason)
            }
            Body::DefineTaskQueue(request) => {
                let v1::DefineTaskQueueRequest {
                    job: id,
                    session: one,
                    plan,
                    limits,
                    start,
                    visit,
                    name,
                    keeps_end,
                } = request;
                let start = start.map(TryInto::try_into).transpose()?;
                let limits = limits.map(TryInto::try_into).transpose()?;
                let plan = plan.ok_or_else(|| Invalid::new("plan", "is required"))?.try_into()?;
                let settings = StreamSettings { limits, start };
                let visit = nonzero(visit).map(|number| Visit { number, name, keeps_end });
                Command::DefineTaskQueue(job(id)?, session(one)?, plan, visit, settings)
            }
            Body::AdvanceClaim(request) => {
                Command::AdvanceClaim((&request).try_into()?, request.try_into()?)
            }
            Body::EvictHolder(request) => Command::EvictHolder((&request).try_into()?),
            Body::ReplaceJob(command) => Command::ReplaceJob(command.try_into()?),
            Body::AcceptQuality(request) => Command::AcceptQuality(job(request.job)?),
            Body::ChangeStream(request) => {
                Command::ChangeStream(job(request.job)?, request.try_into()?)
            }
            Body::AdvanceTaskQueue(request) => {
                let id = job(request.job)?;
                let one = session(request.session)?;
                Command::AdvanceTaskQueue(id, one, request.generation, request.try_into()?)
            }
            Body::SetConsistency(request) => {
                use v1::set_consistency_request::Change;
                let id = job(request.job)?;
                let missing = || Invalid::new("change", "is required");
                let change = match request.change.ok_or_else(missing)? {
                    Change::All(all) => {
                        let count = all.variables.len() as u64;
                        check_range("all.variables", count, 0, VARIABLES_MAX)?;
                        ConsistencyChange::All(all.try_into()?)
                    }
                    Change::Variable(job_name) => {
                        let (variable, mode) = clock::variable_mode(job_name)?;
                        ConsistencyChange::Variable(variable, mode)
                    }
                };
                Command::SetConsistency(id, change)
            }
            Body::SetOptimizers(request) => {
                let variables = request.variables.into_iter().map(TryInto::try_into);
                Command::SetOptimizers(job(request.job)?, variables.collect::<Result<_, _>>()?)
            }
            Body::MarkForDeletion(list) => Command::MarkForDeletion(list.try_into()?),
            Body::Pin(list) => match Checkpoints::try_from(list)?.pop() {
                Some((filed, _)) => Command::Pin(filed),
                None => return Err(Invalid::new("checkpoints", "is required")),
            },
            Body::ConfirmDeleted(list) => Command::ConfirmDeleted(list.try_into()?),
        })
    }
}

fn node(node: u32) -> Result<NodeId, Invalid> {
    if node == 0 { Err(Invalid::new("node", "is required")) } else { Ok(NodeId(node)) }
}

impl TryFrom<RollbackShards> for RollbackPlan {
    type Error = Invalid;

    fn try_from(rollback: RollbackShards) -> Result<Self, Invalid> {
        let RollbackShards {
            job: id,
            uri,
            job_name,
            checkpoint,
            epoch_min,
            shards,
            properties,
            initialized,
            task_queue,
            instead_of,
            claims,
        } = rollback;
        check_uri(&uri)?;
        check_name("job_name", &job_name)?;
        check_checkpoint(&checkpoint)?;
        check_range("epoch_min", epoch_min, 1, Lsn::EPOCH_MAX.0 / 2)?;
        let shards = shards.into_iter().map(ShardRecovery::try_from).collect::<Result<_, _>>()?;
        let from = Rollback { uri, job: job_name, checkpoint, shards: BTreeMap::new() };
        let initialized = initialized.into_iter().map(VariableId).collect();
        let job = job(id)?;
        let epoch_min = PrimaryEpoch(epoch_min);
        let task_queue = task_queue.map(TaskQueue::try_from).transpose()?;
        Ok(RollbackPlan {
            job,
            from,
            epoch_min,
            shards,
            properties,
            initialized,
            task_queue,
            instead_of,
            claims: convert::lifecycle::claims(&claims)?,
        })
    }
}

impl TryFrom<v1::RegisterServerRequest> for Registration {
    type Error = Invalid;

    fn try_from(request: v1::RegisterServerRequest) -> Result<Self, Invalid> {
        check_name("name", &request.name)?;
        check_address("address", &request.address)?;
        bounded("zone", &request.zone, TEXT_BYTES_MAX)?;
        bounded("origin", &request.origin, TEXT_BYTES_MAX)?;
        Ok(Registration {
            name: request.name,
            address: request.address,
            zone: request.zone,
            request_id: request_id(request.request_id)?,
            origin: request.origin,
            exclusive_name: request.exclusive_name,
            isolation_ms: request.isolation_ms,
            lease_ms: request.lease_ms,
            cluster: request.cluster,
            // A server that names no version has the first.
            protocol_version: request.protocol_version.max(1),
        })
    }
}

impl TryFrom<v1::ChangeInSyncRequest> for InSyncChange {
    type Error = Invalid;

    fn try_from(request: v1::ChangeInSyncRequest) -> Result<Self, Invalid> {
        check_range("epoch", request.epoch, 1, u64::MAX)?;
        check_range("set_version", request.set_version, 1, u64::MAX)?;
        Ok(InSyncChange {
            job: job(request.job)?,
            shard: ShardId(request.shard),
            epoch: PrimaryEpoch(request.epoch),
            set_version: request.set_version,
            primary: convert::server("primary", request.primary)?,
            add: servers(request.add)?,
            remove: servers(request.remove)?,
            diverged: request.diverged,
            damaged: request.damaged,
        })
    }
}

/// Validates the required job ID of a request.
///
/// # Errors
/// Fails if the ID is 0 (unset).
pub fn job(job: u64) -> Result<JobId, Invalid> {
    if job == 0 { Err(Invalid::new("job", "is required")) } else { Ok(JobId(job)) }
}

/// Validates the required session ID of a request.
///
/// # Errors
/// Fails if the ID is 0 (unset).
pub fn session(session: u64) -> Result<SessionId, Invalid> {
    if session == 0 {
        return Err(Invalid::new("session", "is required"));
    }
    Ok(SessionId(session))
}

/// Converts 0 (unset) to `None`.
fn nonzero(number: u64) -> Option<u64> {
    Some(number).filter(|&number| number > 0)
}

fn servers(servers: Vec<v1::ServerRef>) -> Result<Vec<ServerRef>, Invalid> {
    servers.into_iter().map(ServerRef::try_from).collect()
}

/// Validates the placements of one request.
pub(crate) fn placements(list: Vec<v1::ShardPlacement>) -> Result<Vec<Placement>, Invalid> {
    check_range("placements", list.len() as u64, 0, PLACEMENTS_MAX)?;
    list.into_iter().map(Placement::try_from).collect()
}

/// Checks that `address` has the form `host:port`.
///
/// # Errors
/// Fails if the address is malformed or too long.
pub fn check_address(field: &'static str, address: &str) -> Result<(), Invalid> {
    bounded(field, address, TEXT_BYTES_MAX)?;
    let known = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    if known { Ok(()) } else { Err(Invalid::new(field, format!("{address:?} is not host:port"))) }
}

fn bounded(field: &'static str, text: &str, bytes_max: usize) -> Result<(), Invalid> {
    if text.len() > bytes_max {
        let problem = format!("is {} bytes, but the limit is {bytes_max}", text.len());
        return Err(Invalid::new(field, problem));
    }
    Ok(())
}

fn check_schedule(schedule: &v1::CheckpointSchedule) -> Result<(), Invalid> {
    if schedule.every_ms > 0 {
        check_range("schedule.every_ms", schedule.every_ms, 1000, u64::MAX)?;
    }
    if schedule.is_enabled() || !schedule.uri.is_empty() {
        check_uri(&schedule.uri)?;
        check_range("schedule.full_every", schedule.full_every.into(), 0, CHAIN_MAX as u64)?;
    }
    Ok(())
}

fn check_checkpoint(name: &str) -> Result<(), Invalid> {
    let checked = CheckpointName::new(name);
    checked.map(|_| ()).map_err(|bad| Invalid::new("checkpoint", bad.problem))
}

/// Checks the syntax of a checkpoint location. Reachability is checked when the location is used.
fn check_uri(uri: &str) -> Result<(), Invalid> {
    bounded("uri", uri, URI_BYTES_MAX)?;
    Location::from_uri(uri).map(drop).map_err(|error| Invalid::new("uri", error.to_string()))
}

pub(crate) fn request_id(id: String) -> Result<String, Invalid> {
    if id.is_empty() || id.len() > REQUEST_ID_BYTES_MAX {
        let problem = format!("must be 1 to {REQUEST_ID_BYTES_MAX} bytes long");
        return Err(Invalid::new("request_id", problem));
    }
    Ok(id)
}

#[cfg(test)]
mod tests;
