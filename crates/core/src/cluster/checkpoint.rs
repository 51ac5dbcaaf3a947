//! The checkpoint, restore and pause requests in a job's view.

use std::collections::BTreeMap;

use crate::cluster::attachment::AttachmentsInUse;
use crate::cluster::reshard::Reshard;
use crate::id::{Lsn, PrimaryEpoch, SessionId, ShardId};
use crate::protocol::claims::Hold;

/// The coordinator's current requests to a job's primaries and workers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobRequests {
    /// The attachments that the servers must keep.
    pub attachments: AttachmentsInUse,
    /// The checkpoint in progress, if any.
    pub checkpoint: Option<CheckpointSpec>,
    /// Whether the stored network must be compared with a worker's model.
    pub network_check: NetworkCheck,
    /// Set if the checkpoint in progress changes the number of shards.
    pub reshard: Option<Reshard>,
    /// The checkpoint that last changed the number of shards, or an empty string. Two views have
    /// the same shards only if this is equal.
    pub resharded_by: String,
    /// The checkpoint that the job was restored from, if any.
    pub restore: Option<RestoreSpec>,
    /// Whether the job only holds a checkpoint for evaluation, and ends with its last session.
    pub temporary: bool,
    /// Lost shards that were rolled back to a checkpoint. Only each shard's latest rollback is
    /// listed.
    pub rollbacks: Vec<Rollback>,
    /// Whether workers should stop starting new steps.
    pub paused: bool,
    /// The holds in force, during which only their own sessions push.
    pub holds: Vec<Hold>,
    /// Evicted sessions, oldest first. Holds at most [`JobRequests::EVICTED_MAX`].
    pub evicted: Vec<SessionId>,
    /// Why the coordinator evicted a session. Evictions by an operator have no entry.
    pub eviction_reasons: BTreeMap<SessionId, String>,
}

impl JobRequests {
    /// The start of the name of every temporary job.
    pub const TEMPORARY_PREFIX: &str = "evaluate-";
    /// The number of evicted sessions to remember, so that their workers can report why they exit.
    pub const EVICTED_MAX: usize = 64;

    /// Returns the name of the checkpoint whose barrier workers must wait at, if any.
    #[must_use]
    pub fn barrier(&self) -> Option<&str> {
        let spec = self.checkpoint.as_ref().filter(|spec| spec.barrier != BarrierState::None);
        spec.map(|spec| spec.checkpoint.as_str())
    }

    /// Returns true if the shards accept no push, because their successors would lack it.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        let has_barrier = |spec: &CheckpointSpec| spec.barrier == BarrierState::Complete;
        self.reshard.is_some() && self.checkpoint.as_ref().is_some_and(has_barrier)
    }

    /// Returns the checkpoint that the primary of [`RestoreSpec::epoch`] loads `shard` from, if
    /// any.
    #[must_use]
    pub fn restore_of(&self, shard: ShardId) -> Option<RestoreSpec> {
        let rolled_back = self.rollbacks.iter().find_map(|rollback| {
            let epoch = *rollback.shards.get(&shard)?;
            let Rollback { uri, job, checkpoint, .. } = rollback.clone();
            Some(RestoreSpec { uri, job, checkpoint, epoch })
        });
        rolled_back.or_else(|| self.restore.clone())
    }

    /// Returns the primary epoch in which `shard` was last rolled back to a checkpoint, if ever.
    #[must_use]
    pub fn rollback_epoch(&self, shard: ShardId) -> Option<PrimaryEpoch> {
        self.rollbacks.iter().find_map(|rollback| rollback.shards.get(&shard).copied())
    }

    /// Records a rollback, replacing any earlier rollback of the same shards.
    pub fn add_rollback(&mut self, mut rollback: Rollback) {
        for known in &mut self.rollbacks {
            known.shards.retain(|shard, _| !rollback.shards.contains_key(shard));
            if (&known.uri, &known.checkpoint) == (&rollback.uri, &rollback.checkpoint) {
                rollback.shards.append(&mut known.shards);
            }
        }
        self.rollbacks.retain(|known| !known.shards.is_empty());
        self.rollbacks.push(rollback);
    }
}

/// Shards that resume from a checkpoint. All later pushes to them are lost
/// (docs/internals/protocol.md 8.5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollback {
    /// The URI of the checkpoint store.
    pub uri: String,
    /// The name of the job that the checkpoint belongs to.
    pub job: String,
    /// The checkpoint's name.
    pub checkpoint: String,
    /// The primary epoch in which each shard resumes.
    pub shards: BTreeMap<ShardId, PrimaryEpoch>,
}

/// A checkpoint in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointSpec {
    /// The URI of the checkpoint store.
    pub uri: String,
    /// The checkpoint's name.
    pub checkpoint: String,
    /// For an incremental checkpoint, each shard's base LSN, in shard order. Empty for a full
    /// checkpoint.
    pub newer_than: Vec<Lsn>,
    /// Whether workers wait at a barrier during the checkpoint.
    pub barrier: BarrierState,
}

/// The state of the comparison of a job's stored network with the model that its workers train
/// (docs/internals/protocol.md 8.19).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NetworkCheck {
    /// The job has never stored a network.
    #[default]
    Unneeded,
    /// No worker has trained since the last check.
    Current,
    /// A worker has trained since the last check.
    Outdated,
    /// A checkpoint has asked for a check, and no worker has begun one.
    Requested,
    /// A worker compares the network, or converts a new one.
    Running,
}

impl NetworkCheck {
    /// The key of the job property that holds the state. It is absent for [`Self::Current`], and
    /// names the worker's session for [`Self::Running`]. No checkpoint has it.
    pub const PROPERTY: &str = "network-check";
    /// The property's text for [`Self::Outdated`].
    pub const OUTDATED: &str = "outdated";
    /// The property's text for [`Self::Requested`].
    pub const REQUESTED: &str = "requested";

    /// The key of the job property that says that the stored network may be stale. The end of a
    /// check removes it.
    pub const STALE_PROPERTY: &str = "network-stale";
    /// That property's text once a worker's model has changed since the last check. No checkpoint
    /// has this text.
    pub const CHANGED: &str = "changed";
    /// That property's text in a checkpoint whose request for a check went unanswered after such a
    /// change, and in a job that was restored from it.
    pub const UNCHECKED: &str = "unchecked";
}

/// The state of a checkpoint's barrier (docs/internals/protocol.md 8.8).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BarrierState {
    /// There is no barrier. Workers keep training, and each shard's snapshot is consistent on its
    /// own.
    #[default]
    None,
    /// Not all workers have reached the barrier, so no snapshot is taken yet.
    Awaited,
    /// All workers are at the barrier, and snapshots may be taken.
    Complete,
}

/// The checkpoint that a job or shard is restored from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreSpec {
    /// The URI of the checkpoint store.
    pub uri: String,
    /// The name of the job that the checkpoint belongs to.
    pub job: String,
    /// The checkpoint's name.
    pub checkpoint: String,
    /// The primary epoch in which the shard is loaded. Later primaries get the state through
    /// replication.
    pub epoch: PrimaryEpoch,
}
