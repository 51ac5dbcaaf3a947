//! Adds a replica to a shard while pushes continue (docs/internals/protocol.md 3.2 and 6).
//!
//! A committed [route](ShardRoute) names a learner. The primary [sends](Shard::start_transfer) it a
//! snapshot, which creates a [`Role::Learner`] replica on that server, and the replication stream
//! then sends the log after the snapshot. When the learner has nearly caught up, the primary starts
//! waiting for it too. Once it has every record up to that point, the primary
//! [proposes](Shard::proposal) adding it to the in-sync set, and learns the outcome by reading back
//! a newer set.

use std::sync::Arc;

use downpour_core::cluster::view::JobView;
use downpour_core::id::{Lsn, PrimaryEpoch, ServerRef, ShardId};

use super::wait_set::ReplicaProgress;
use super::{Effects, Role, Shard};
use crate::shard::log::Log;
use crate::shard::state::ShardState;
use crate::storage::record::Record;
use crate::storage::snapshot::SnapshotId;

/// The primary starts waiting for a learner once it lags by at most `LAG_BYTES`, or by
/// `1 / LAG_DIVISOR` of the log limit if that is larger. Such a wait is short, and without it the
/// learner might never catch up. In-flight records count as lag, and with large tensors they amount
/// to megabytes.
const LAG_BYTES: usize = 256 << 10;
const LAG_DIVISOR: usize = 8;
/// A learner may lag by this multiple of the log limit. Beyond that, the primary drops the learner,
/// but never an in-sync replica.
const LEARNER_LOG_FACTOR: usize = 4;

/// A server that is receiving the shard. It has its own retained log, so that its lag does not
/// block pushes.
#[derive(Debug)]
pub struct Learner {
    server: ServerRef,
    snapshot: SnapshotId,
    /// The LSN of the snapshot.
    at: Lsn,
    /// The learner's progress. `acked` is `None` until it has loaded the snapshot.
    pub(super) position: ReplicaProgress,
    /// The records that the learner has not acknowledged.
    pub(super) log: Log,
    /// The last LSN at the time the primary started waiting for the learner.
    waited_from: Option<Lsn>,
    /// The set version on which the learner's addition was proposed. Until a newer set is read
    /// back, the learner may or may not be in sync.
    proposed: Option<u64>,
}

/// A snapshot transfer to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotTransfer {
    /// The destination server.
    pub server: ServerRef,
    /// The snapshot to send.
    pub snapshot: SnapshotId,
    /// The primary's epoch.
    pub epoch: PrimaryEpoch,
    /// Version of the in-sync set whose route names the server as the learner.
    pub set_version: u64,
}

/// A proposal to add a learner to the in-sync set, committed by compare-and-swap on the set
/// version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The primary's epoch.
    pub epoch: PrimaryEpoch,
    /// Version of the in-sync set that the proposal is based on.
    pub set_version: u64,
    /// The server to add.
    pub server: ServerRef,
}

impl Learner {
    /// Returns the learner's server.
    #[must_use]
    pub fn server(&self) -> ServerRef {
        self.server
    }

    pub(super) fn snapshot(&self) -> SnapshotId {
        self.snapshot
    }

    /// Returns the learner's progress. `acked` is `None` until it has loaded the snapshot.
    #[must_use]
    pub fn position(&self) -> &ReplicaProgress {
        &self.position
    }

    /// Returns true if pushes wait for the learner, which may already be in the in-sync set.
    #[must_use]
    pub fn waited_for(&self) -> bool {
        self.waited_from.is_some()
    }

    /// Returns true if the learner's addition was proposed and the outcome is unknown.
    #[must_use]
    pub fn proposed(&self) -> bool {
        self.proposed.is_some()
    }

    /// Handles reading back a set that does not contain the learner. `known` is the previous set
    /// version.
    ///
    /// Returns true if the learner remains valid: its addition may still commit, or the route still
    /// names it and no version was skipped. A skipped version might have omitted the learner, which
    /// would then have dropped its replica.
    pub(super) fn remains_valid(
        &mut self,
        route_learner: Option<ServerRef>,
        known: u64,
        set_version: u64,
    ) -> bool {
        if self.proposed.is_some_and(|proposed| proposed >= set_version) {
            return true;
        }
        self.proposed = None;
        route_learner == Some(self.server) && set_version <= known + 1
    }

    /// Updates the learner's state from its progress. Returns true when its addition should be
    /// proposed.
    fn progress(&mut self, last: Lsn, commit: Lsn, lag_max: usize) -> bool {
        let Some(acked) = self.position.acked else { return false };
        // Wait until the snapshot's LSN is committed, because the learner could not supply earlier
        // records to replicas that lack them.
        if self.waited_from.is_none() && commit >= self.at && self.log.bytes() <= lag_max {
            self.waited_from = Some(last);
        }
        self.proposed.is_none() && self.waited_from.is_some_and(|from| acked >= from)
    }
}

impl Shard {
    /// Creates a learner from a snapshot of `epoch`, for a route that names it as the learner at
    /// `set_version`. It does not serve and is not in the in-sync set.
    #[must_use]
    pub fn new_learner(
        me: ServerRef,
        log_bytes_max: usize,
        view: Arc<JobView>,
        state: ShardState,
        (epoch, set_version): (PrimaryEpoch, u64),
    ) -> Self {
        let id: ShardId = state.identity().shard;
        let mut shard = Shard {
            bookkeeping: Default::default(),
            me,
            id,
            log_bytes_max,
            view: Arc::clone(&view),
            epoch,
            set_version,
            primary: None,
            route_learner: Some(me),
            leaving: None,
            commit: Lsn::ZERO,
            log: Log::starting_after(state.last()),
            state,
            role: Role::Learner,
            check_due: false,
            check: None,
            diverged: false,
            write_stats: super::WriteStats::default(),
            effects: Effects::default(),
        };
        shard.on_view(view);
        shard
    }

    /// Returns the learner that is receiving the shard, if any.
    #[must_use]
    pub fn learner(&self) -> Option<&Learner> {
        self.wait_set().and_then(|set| set.learner.as_ref())
    }

    /// Iterates over all replicas that receive records: the in-sync backups, and the learner once
    /// it has loaded its snapshot.
    pub fn peers(&self) -> impl Iterator<Item = (ServerRef, &ReplicaProgress)> {
        let loaded = self.learner().filter(|learner| learner.position.acked.is_some());
        self.replicas().chain(loaded.map(|learner| (learner.server, &learner.position)))
    }

    /// Starts a snapshot transfer if the committed route names a learner and no transfer has
    /// started yet. Returns `None` during a rewrite.
    pub fn start_transfer(&mut self) -> Option<SnapshotTransfer> {
        let server = self.route_learner?;
        let epoch = self.epoch;
        let set_version = self.set_version;
        let at = self.last();
        let Role::Primary(set) = &mut self.role else { return None };
        if set.learner.is_some() || self.state.is_rewriting() {
            return None;
        }
        let snapshot = self.state.open_snapshot(Lsn::ZERO);
        set.learner = Some(Learner {
            server,
            snapshot,
            at,
            position: ReplicaProgress::default(),
            log: Log::starting_after(at),
            waited_from: None,
            proposed: None,
        });
        Some(SnapshotTransfer { server, snapshot, epoch, set_version })
    }

    /// Returns true if the transfer should not be paced, because otherwise pushes will stall or the
    /// learner will lag too far once the snapshot is loaded.
    #[must_use]
    pub fn transfer_is_urgent(&self) -> bool {
        let lag = self.learner().map_or(0, |learner| learner.log.bytes());
        self.snapshot_backlog_high() || lag >= self.learner_log_max() / 2
    }

    /// Records that the learner has loaded the snapshot. Returns the bytes of the records logged in
    /// the meantime, which are sent next.
    pub fn finish_transfer(&mut self, snapshot: SnapshotId) -> usize {
        self.state.close_snapshot(snapshot);
        let Role::Primary(set) = &mut self.role else { return 0 };
        let mut logged = 0;
        if let Some(learner) = set.learner.as_mut().filter(|learner| learner.snapshot == snapshot) {
            learner.position.acked = Some(learner.at);
            learner.position.rewind();
            logged = learner.log.bytes();
            self.effects.send = true;
        }
        self.progress();
        logged
    }

    /// Aborts a failed transfer, which restarts if the route still names the learner. A learner
    /// whose addition was proposed is kept, because it may already be in sync.
    pub fn abort_transfer(&mut self, snapshot: SnapshotId) {
        self.drop_learner(|learner| learner.snapshot == snapshot);
    }

    /// Drops the learner if `predicate` matches and its addition was not proposed. Used when
    /// learner logs take too much memory or a learner makes no progress.
    pub fn drop_learner(&mut self, predicate: impl FnOnce(&Learner) -> bool) {
        let Role::Primary(set) = &mut self.role else { return };
        if let Some(learner) = set.learner.take_if(|one| one.proposed.is_none() && predicate(one)) {
            self.state.close_snapshot(learner.snapshot);
            self.progress();
            self.request_transfer();
        }
    }

    /// Returns the addition to commit now, if any. From then on, pushes wait for the learner until
    /// a newer set is read back, regardless of the outcome.
    pub fn proposal(&mut self) -> Option<Proposal> {
        let epoch = self.epoch;
        let set_version = self.set_version;
        let last = self.last();
        let commit = self.commit;
        let lag_max = self.lag_max();
        let Role::Primary(set) = &mut self.role else { return None };
        let learner = set.learner.as_mut()?;
        if learner.proposed.is_none() && !learner.progress(last, commit, lag_max) {
            return None;
        }
        let set_version = *learner.proposed.get_or_insert(set_version);
        Some(Proposal { epoch, set_version, server: learner.server })
    }

    /// Appends a newly logged record to the learner's log.
    pub(super) fn log_for_learner(&mut self, record: &Arc<Record>) {
        let limit = self.learner_log_max();
        let Role::Primary(set) = &mut self.role else { return };
        let Some(learner) = &mut set.learner else { return };
        // Detach the record from its request, which also holds parts for other shards whose logs
        // are trimmed long before the transfer ends.
        learner.log.push(Arc::new(record.detached()));
        if learner.log.bytes() > limit {
            self.drop_learner(|learner| !learner.waited_for());
        }
    }

    /// Re-evaluates the learner after its progress or the commit LSN may have advanced.
    pub(super) fn learner_progress(&mut self) {
        let last = self.last();
        let commit = self.commit;
        let lag_max = self.lag_max();
        if let Role::Primary(set) = &mut self.role
            && let Some(learner) = &mut set.learner
        {
            self.effects.propose |= learner.progress(last, commit, lag_max);
        }
    }

    fn learner_log_max(&self) -> usize {
        self.log_bytes_max.saturating_mul(LEARNER_LOG_FACTOR)
    }

    fn lag_max(&self) -> usize {
        LAG_BYTES.max(self.log_bytes_max / LAG_DIVISOR)
    }

    /// Returns true if the route names a learner and no transfer to it has started.
    #[must_use]
    pub fn needs_transfer(&self) -> bool {
        matches!(self.role, Role::Primary(_))
            && self.route_learner.is_some()
            && self.learner().is_none()
    }

    pub(super) fn request_transfer(&mut self) {
        self.effects.send_snapshot |= self.needs_transfer();
    }

    /// Returns true if `server` is an in-sync backup or a learner of this shard.
    #[must_use]
    pub fn involves(&self, server: ServerRef) -> bool {
        let learner = self.learner().map(Learner::server);
        self.replicas().any(|(replica, _)| replica == server)
            || learner == Some(server)
            || self.route_learner == Some(server)
    }
}
