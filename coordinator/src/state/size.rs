//! Limits the size of the state, so that a snapshot always fits into one message.

use downpour_core::cluster::attachment::AttachmentsInUse;
use downpour_core::cluster::checkpoint::Rollback;
use downpour_core::protocol::claims::{Claim, Claims, Work};
use downpour_core::protocol::task_queue::{
    CURSOR_BYTES_MAX, DEFINITIONS_BYTES_MAX, OFFSETS_MAX, OUTSTANDING_MAX, Plan, SUSPECTS_MAX,
    TaskQueue,
};
use prost::Message as _;

use super::checkpoints::SAVED_BYTES;
use super::events::EVENTS_BYTES;
use super::{Job, Rejection, State};

/// Snapshot size, in bytes, above which commands that grow the state are rejected.
const STATE_BYTES_MAX: usize = 48 << 20;

// Upper bounds on the snapshot size of one item of each kind, in bytes. Name lengths are limited
// when commands are validated.
pub(super) const NODE_BYTES: usize = 1083;
pub(super) const JOB_BYTES: usize = 2048;
pub(super) const SHARD_BYTES: usize = 96;
/// Extra bytes of a moving shard: the move and one more replica.
const MOVE_BYTES: usize = 72;
pub(super) const VARIABLE_BYTES: usize = 800;
pub(super) const SESSION_BYTES: usize = 320;
/// The name of an attachment in a view, with the session and version of an upload.
pub(super) const ATTACHMENT_BYTES: usize = 128;
const REQUEST_BYTES: usize = 320;
const PROPERTY_BYTES: usize = 16;
/// Bytes of a rolled-back shard, in the rollback request and in the rollback progress.
const ROLLBACK_SHARD_BYTES: usize = 30;
const TASK_QUEUE_BYTES: usize = 560;
/// Bytes of a run, with its name and its plan.
pub(super) const RUN_BYTES: usize = 3 * size_of::<u64>();
/// Bytes of a stream. The margin is for the last proposal and the quality windows.
const STREAM_BYTES: usize = CURSOR_BYTES_MAX + DEFINITIONS_BYTES_MAX + (96 << 10);
/// Bytes of a leased task, which in the worst case is a range of its own.
const TASK_BYTES: usize = 12;
/// Bytes of the offset of a task that was handed over.
const OFFSET_BYTES: usize = 18;
/// Bytes of a range of rows that has failed.
const SUSPECT_BYTES: usize = 50;
/// Bytes of a worker's entry in the task queue, excluding its tasks.
const HOLDER_BYTES: usize = 48;

/// Returns an upper bound on the snapshot size of a property, in bytes.
pub(super) fn property_bytes(key: &str, value: &str) -> usize {
    key.len() + value.len() + PROPERTY_BYTES
}

/// Bytes of an evicted session's ID.
const EVICTED_BYTES: usize = 11;
/// Bytes of a coordinator member, including its address.
const MEMBER_BYTES: usize = 320;
/// Returns an upper bound on the snapshot size of a task queue, in bytes.
pub(super) fn task_queue_bytes(plan: &Plan) -> usize {
    let tasks = plan.tasks as usize;
    TASK_QUEUE_BYTES
        + SUSPECTS_MAX * SUSPECT_BYTES
        + OUTSTANDING_MAX.min(tasks) * TASK_BYTES
        + OFFSETS_MAX.min(tasks) * OFFSET_BYTES
        + if plan.is_stream() { STREAM_BYTES } else { 0 }
}

/// Like [`task_queue_bytes`], with all that the queue has gathered.
pub(super) fn grown_task_queue_bytes(task_queue: &TaskQueue) -> usize {
    task_queue_bytes(task_queue.plan())
        + task_queue.validation().text_bytes()
        + task_queue.earlier_position_bytes()
        + task_queue.runs().count() * RUN_BYTES
}

/// Bytes of a claim, excluding its texts, parts and claimants.
const CLAIM_BYTES: usize = 31;
const PART_BYTES: usize = 2;
pub(super) const CLAIMANT_BYTES: usize = 48;

/// Returns an upper bound on the size of claims without their claimants, in bytes.
pub(super) fn saved_claims_bytes(claims: &Claims) -> usize {
    let bytes = |(work, claim): (&Work, &Claim)| {
        let texts = work.to_string().len() + claim.definition.len();
        CLAIM_BYTES + texts + claim.parts as usize * PART_BYTES
    };
    claims.iter().map(bytes).sum()
}

fn rollback_bytes(rollback: &Rollback) -> usize {
    let Rollback { uri, job, checkpoint, shards } = rollback;
    let texts = uri.len() + job.len() + checkpoint.len();
    texts + PROPERTY_BYTES + shards.len() * ROLLBACK_SHARD_BYTES
}

impl Job {
    fn bytes_max(&self) -> usize {
        let AttachmentsInUse { referenced, saving, uploads } = &self.view.requests.attachments;
        JOB_BYTES
            + (referenced.len() + saving.len() + uploads.len()) * ATTACHMENT_BYTES
            + self.view.shards.len() * SHARD_BYTES
            + self.view.shards.iter().filter(|route| route.moving.is_some()).count() * MOVE_BYTES
            + self.view.variables.len() * VARIABLE_BYTES
            + (self.sessions.len() + self.view.sessions.open.len()) * SESSION_BYTES
            + self.sessions.len() * HOLDER_BYTES
            + saved_claims_bytes(&self.claims)
            + self.claims.iter().map(|(_, claim)| claim.claimants.len()).sum::<usize>()
                * CLAIMANT_BYTES
            + self.fresh_start.as_ref().map_or(0, |_| SESSION_BYTES)
            + self.checkpoints.encoded_len()
            + self.view.requests.checkpoint.as_ref().map_or(0, |open| {
                self.view.shards.len() * SAVED_BYTES + open.newer_than.len() * size_of::<u64>()
            })
            + self.view.requests.reshard.as_ref().map_or(0, |new| new.shards as usize * SHARD_BYTES)
            + self.view.requests.resharded_by.len()
            + self.view.requests.rollbacks.iter().map(rollback_bytes).sum::<usize>()
            + self.view.requests.evicted.len() * EVICTED_BYTES
            + (self.view.requests.eviction_reasons.values())
                .map(|reason| 2 * EVICTED_BYTES + reason.len())
                .sum::<usize>()
            + self.properties.iter().map(|(key, value)| property_bytes(key, value)).sum::<usize>()
    }
}

impl State {
    /// Returns an upper bound on the snapshot size, in bytes.
    pub(super) fn bytes_max(&self) -> usize {
        NODE_BYTES
            + EVENTS_BYTES
            + self.cluster.members.list.len() * MEMBER_BYTES
            + self.cluster.nodes.len() * NODE_BYTES
            + self.cluster.jobs.values().map(|job| job.bytes_max()).sum::<usize>()
            + self.requests.len() * REQUEST_BYTES
            + self.cluster.deletions.bytes_max()
            + self
                .cluster
                .task_queues
                .values()
                .map(|one| grown_task_queue_bytes(one))
                .sum::<usize>()
    }

    /// Rejects a command if `more` additional bytes would make the state too large.
    pub(super) fn check_size_limit(&self, more: usize) -> Result<(), Rejection> {
        let bytes = self.bytes_max() + more;
        if bytes <= STATE_BYTES_MAX {
            return Ok(());
        }
        Err(Rejection::FailedPrecondition(format!(
            "the cluster state would grow to {bytes} bytes, but the limit is {STATE_BYTES_MAX}; \
             delete jobs that are no longer needed"
        )))
    }
}
