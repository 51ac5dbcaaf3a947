//! Checkpoints that are marked for deletion or pinned for a restore (docs/internals/protocol.md
//! 8.6).
//!
//! A deletion or a restore can be delayed arbitrarily between its check and its action, so the log
//! orders the two. A checkpoint that is *marked for deletion* is never used again, and one that is
//! in use or *pinned* is never marked. A restore succeeds only while its checkpoint is still
//! pinned, so a pin can safely expire at any time.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use downpour_checkpoint::store::Location;
use downpour_core::id::JobId;
use prost::Message;

use super::{Cluster, Outcome, Rejection, Reply, State};
use crate::state::command::deleting::Checkpoints;

/// Maximum number of checkpoints per location that retention marks for deletion, so that an
/// unreachable location cannot crowd out others.
const PENDING_DELETIONS_MAX: usize = 256;
/// Maximum number of pending deletions per location, including aborted checkpoints. At this limit
/// no new checkpoint starts there, because it might be aborted too.
const PENDING_WITH_ABORTED_MAX: usize = 2 * PENDING_DELETIONS_MAX;
/// Number of locations that can be at their limit of pending deletions at the same time.
const FULL_LOCATIONS_MAX: usize = 8;
/// Maximum number of pinned checkpoints.
const PINS_MAX: usize = 64;
/// Lifetime of a pin, in milliseconds. Far longer than reading a manifest takes.
const PIN_MS: u64 = 900_000;
/// Upper bound on the size of a [`CheckpointRef`] in a Raft snapshot, in bytes, excluding its
/// strings.
const CHECKPOINT_REF_BYTES: usize = 32;

/// Identifies a checkpoint by location, job name and checkpoint name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckpointRef {
    /// The normalized location URI.
    pub uri: String,
    /// Name of the job that the checkpoint was taken from.
    pub job: String,
    /// The checkpoint name.
    pub checkpoint: String,
}

impl CheckpointRef {
    /// Creates a reference, normalizing `uri`.
    pub fn new(uri: &str, job: impl Into<String>, checkpoint: impl Into<String>) -> Self {
        CheckpointRef { uri: normalize_uri(uri), job: job.into(), checkpoint: checkpoint.into() }
    }
}

/// Normalizes a URI, such as `file:///a//b/./` to `file:///a/b`, so that a checkpoint in use cannot
/// be deleted through another spelling.
fn normalize_uri(uri: &str) -> String {
    Location::from_uri(uri).map_or_else(|_| uri.into(), |location| location.uri().into())
}

/// The checkpoints that are marked for deletion or pinned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deletions {
    /// Checkpoints that the leader must delete.
    pub pending_deletion: BTreeSet<CheckpointRef>,
    /// Pinned checkpoints with the time of pinning, oldest first.
    pins: VecDeque<(CheckpointRef, u64)>,
}

impl Deletions {
    /// Returns how many more checkpoints can be marked in `uri`, given a limit of `per_location`.
    fn remaining_capacity(&self, uri: &str, per_location: usize) -> usize {
        let here = self.pending_deletion.iter().filter(|one| one.uri == uri).count();
        let all = per_location * FULL_LOCATIONS_MAX;
        per_location.saturating_sub(here).min(all.saturating_sub(self.pending_deletion.len()))
    }

    fn is_pinned(&self, checkpoint_ref: &CheckpointRef) -> bool {
        self.pins.iter().any(|(one, _)| one == checkpoint_ref)
    }

    pub(super) fn bytes_max(&self) -> usize {
        let pinned = self.pins.iter().map(|(checkpoint_ref, _)| checkpoint_ref);
        let texts = |one: &CheckpointRef| one.uri.len() + one.job.len() + one.checkpoint.len();
        self.pending_deletion
            .iter()
            .chain(pinned)
            .map(|one| texts(one) + CHECKPOINT_REF_BYTES)
            .sum()
    }
}

impl Cluster {
    /// Returns the checkpoints that must be kept: those that shards load from or would be rolled
    /// back to, the bases of open checkpoints, and the best, servable and pinned ones.
    #[must_use]
    pub fn checkpoints_in_use(&self) -> BTreeSet<CheckpointRef> {
        let used = self.jobs.values().flat_map(|job| {
            let requests = &job.view.requests;
            let restored_from =
                requests.restore.iter().map(|one| (&*one.uri, &*one.job, &*one.checkpoint));
            let rollbacks =
                requests.rollbacks.iter().map(|one| (&*one.uri, &*one.job, &*one.checkpoint));
            let open = job.checkpoints.open.iter().zip(&requests.checkpoint);
            let bases = open.flat_map(|(open, spec)| {
                let name = job.view.spec.name.as_str();
                open.chain.iter().map(move |base| (&*spec.uri, name, base.as_str()))
            });
            let name = job.view.spec.name.as_str();
            let locations = job.checkpoints.locations.iter();
            let newest = locations.filter_map(|location| location.complete.as_ref());
            let newest = newest.map(move |ended| (&*ended.uri, name, &*ended.checkpoint));
            restored_from.chain(rollbacks).chain(bases).chain(newest).chain(job.newest_checkpoint())
        });
        let best = self.task_queues.values().filter_map(|one| one.validation().best.as_ref());
        let used = used.chain(best.map(|best| (&*best.uri, &*best.job, &*best.checkpoint)));
        let used = used.chain(self.servable_checkpoints());
        let used = used.map(|(uri, job, checkpoint)| CheckpointRef::new(uri, job, checkpoint));
        used.chain(self.deletions.pins.iter().map(|(checkpoint_ref, _)| checkpoint_ref.clone()))
            .collect()
    }
}

impl State {
    /// Marks checkpoints for deletion, except those in use and their bases.
    pub(super) fn mark_for_deletion(&mut self, checkpoints: Checkpoints) -> Outcome {
        let now_ms = self.now_ms;
        let deletions = Arc::make_mut(&mut self.cluster.deletions);
        deletions.pins.retain(|(_, at_ms)| now_ms.saturating_sub(*at_ms) < PIN_MS);
        let mut needed = self.cluster.checkpoints_in_use();
        for (checkpoint_ref, chain) in &checkpoints {
            if needed.contains(checkpoint_ref) {
                needed.extend(chain.iter().cloned());
            }
        }
        let deletions = Arc::make_mut(&mut self.cluster.deletions);
        for (checkpoint_ref, _) in checkpoints {
            if !needed.contains(&checkpoint_ref)
                && deletions.remaining_capacity(&checkpoint_ref.uri, PENDING_DELETIONS_MAX) > 0
            {
                deletions.pending_deletion.insert(checkpoint_ref);
            }
        }
        Ok(Reply::Done)
    }

    /// Marks an aborted checkpoint for deletion unless it is in use. That can happen if a leader
    /// had already written its manifest.
    pub(super) fn mark_aborted_for_deletion(&mut self, checkpoint_ref: CheckpointRef) {
        if !self.cluster.checkpoints_in_use().contains(&checkpoint_ref) {
            Arc::make_mut(&mut self.cluster.deletions).pending_deletion.insert(checkpoint_ref);
        }
    }

    /// Aborts the job's open checkpoint, if any, and marks it for deletion. Without `ended_ms`,
    /// which the leader gives for a failure, the checkpoint counts as canceled.
    pub(super) fn abort_checkpoint(&mut self, id: JobId, error: &str, ended_ms: Option<u64>) {
        if self.cluster.job(id).is_some_and(|job| job.checkpoints.open.is_some())
            && let Some(checkpoint_ref) = self.job_mut(id).end_checkpoint(error.into(), ended_ms)
        {
            self.mark_aborted_for_deletion(checkpoint_ref);
        }
    }

    /// Pins a checkpoint before its manifest is read for a restore.
    pub(super) fn pin(&mut self, checkpoint_ref: CheckpointRef) -> Outcome {
        if self.cluster.deletions.pending_deletion.contains(&checkpoint_ref) {
            let problem = format!("checkpoint {} is being deleted", checkpoint_ref.checkpoint);
            return Err(Rejection::RetryLater(problem));
        }
        let now_ms = self.now_ms;
        let pins = &mut Arc::make_mut(&mut self.cluster.deletions).pins;
        pins.retain(|(one, _)| *one != checkpoint_ref);
        if pins.len() == PINS_MAX {
            pins.pop_front();
        }
        pins.push_back((checkpoint_ref, now_ms));
        Ok(Reply::Done)
    }

    /// Removes deleted checkpoints from the pending deletions.
    pub(super) fn confirm_deleted(&mut self, deleted: &Checkpoints) -> Outcome {
        let pending_deletion = &mut Arc::make_mut(&mut self.cluster.deletions).pending_deletion;
        deleted.iter().for_each(|(checkpoint_ref, _)| _ = pending_deletion.remove(checkpoint_ref));
        Ok(Reply::Done)
    }

    /// Rejects a restore from a checkpoint that is not pinned and so may have been deleted.
    pub(super) fn check_pinned(&self, checkpoint_ref: &CheckpointRef) -> Result<(), Rejection> {
        if self.cluster.deletions.is_pinned(checkpoint_ref) {
            return Ok(());
        }
        let problem = format!(
            "checkpoint {} is no longer pinned and may have been deleted; retry the restore",
            checkpoint_ref.checkpoint
        );
        Err(Rejection::RetryLater(problem))
    }

    /// Rejects a new checkpoint if a base is marked for deletion or its location has too many
    /// pending deletions.
    pub(super) fn check_deletions(
        &self,
        uri: &str,
        mut bases: impl Iterator<Item = CheckpointRef>,
    ) -> Result<(), Rejection> {
        let deletions = &self.cluster.deletions;
        if let Some(base) = bases.find(|base| deletions.pending_deletion.contains(base)) {
            let problem = format!("base checkpoint {} is being deleted", base.checkpoint);
            return Err(Rejection::RetryLater(problem));
        }
        if deletions.remaining_capacity(&normalize_uri(uri), PENDING_WITH_ABORTED_MAX) == 0 {
            let problem = format!(
                "too many checkpoints in {uri} are waiting to be deleted; see the leader's log \
                 for the cause"
            );
            return Err(Rejection::RetryLater(problem));
        }
        Ok(())
    }
}

/// Snapshot encoding of a [`CheckpointRef`], with the time of pinning for pins.
#[derive(Clone, PartialEq, Message)]
pub(super) struct CheckpointRefRecord {
    #[prost(string, tag = "1")]
    uri: String,
    #[prost(string, tag = "2")]
    job: String,
    #[prost(string, tag = "3")]
    checkpoint: String,
    #[prost(uint64, tag = "4")]
    at_ms: u64,
}

/// Snapshot encoding of [`Deletions`].
#[derive(Clone, PartialEq, Message)]
pub(super) struct DeletionsRecord {
    #[prost(message, repeated, tag = "1")]
    pending_deletion: Vec<CheckpointRefRecord>,
    #[prost(message, repeated, tag = "2")]
    pins: Vec<CheckpointRefRecord>,
}

impl From<&Deletions> for DeletionsRecord {
    fn from(deletions: &Deletions) -> Self {
        let record = |checkpoint_ref: &CheckpointRef, at_ms| {
            let CheckpointRef { uri, job, checkpoint } = checkpoint_ref.clone();
            CheckpointRefRecord { uri, job, checkpoint, at_ms }
        };
        DeletionsRecord {
            pending_deletion: deletions
                .pending_deletion
                .iter()
                .map(|checkpoint_ref| record(checkpoint_ref, 0))
                .collect(),
            pins: deletions
                .pins
                .iter()
                .map(|(checkpoint_ref, at_ms)| record(checkpoint_ref, *at_ms))
                .collect(),
        }
    }
}

impl From<DeletionsRecord> for Deletions {
    fn from(record: DeletionsRecord) -> Self {
        let checkpoint_ref = |one: CheckpointRefRecord| {
            (CheckpointRef::new(&one.uri, one.job, one.checkpoint), one.at_ms)
        };
        Deletions {
            pending_deletion: record
                .pending_deletion
                .into_iter()
                .map(|one| checkpoint_ref(one).0)
                .collect(),
            pins: record.pins.into_iter().map(checkpoint_ref).collect(),
        }
    }
}
