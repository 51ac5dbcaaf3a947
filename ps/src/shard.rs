//! One replica of one shard: the replication protocol as a state machine
//! (docs/internals/protocol.md 2 to 5).
//!
//! The state machine never waits and uses no clock, I/O or async. Each call records in [`Effects`]
//! what its owner must do next.
//!
//! A primary epoch starts when [`Shard::on_view`] names this replica as the primary. The replica
//! [fences](Shard::promotion) the others and reconciles their logs ([`Role::Promoting`]), and then
//! serves ([`Role::Primary`]): [`Shard::push`] appends a record, the backups
//! [acknowledge](Shard::acked) it, and the push [settles](Shard::settle). Seeing a higher epoch
//! from any source ends the primary epoch immediately.

pub(crate) mod assembler;
mod attachments;
mod clocks;
mod damage;
mod deletion;
mod eviction;
mod learner;
pub(crate) mod log;
mod promotion;
mod replication;
pub mod snapshot_loader;
pub mod state;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(all(debug_assertions, not(test)))]
#[allow(dead_code)]
pub(crate) mod tests {
    pub(crate) mod fixture;
}
mod wait_set;

use std::collections::VecDeque;
use std::sync::Arc;

use downpour_checkpoint::write::VariableSize;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{Lsn, PrimaryEpoch, ServerRef, ShardId};
use downpour_core::protocol::dedup::{DedupVerdict, Rejection};
use downpour_core::protocol::marks::RunMarks;
use downpour_core::routing::ShardRoute;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::v1::RetryReason;
use downpour_proto::v1::snapshot_chunk::Chunk;

pub(crate) use attachments::WriteRefused;
pub use clocks::{AdvanceOutcome, ClockReport, ClockStatus};
pub use deletion::{DeleteContext, DeleteRefused};
pub use eviction::EvictionReason;
pub use learner::{Learner, Proposal, SnapshotTransfer};
pub use promotion::{Diverged, FenceResult, Promotion};
pub use replication::{Ack, Batch, BatchCapacity, DigestCheck, FetchRejected, IncomingBatch};
pub use wait_set::{ReplicaProgress, WaitSet};

use crate::shard::log::Log;
use crate::shard::state::{RejectedNewKeys, ShardIdentity, ShardState, Staleness, extends};
use crate::storage::record::{Body, Push, ReadVersion, Record};
use crate::storage::snapshot::{SnapshotClosed, SnapshotId};

/// Records are copied out of their requests only once the log exceeds `1 / DETACH_DIVISOR` of its
/// limit. A smaller log is short-lived and not worth the copying.
const DETACH_DIVISOR: usize = 32;
/// The number of recent records that staleness can leave out.
const BOOKKEEPING_RECORDS_MAX: usize = 1024;

/// One replica of one shard.
///
/// It owns the replicated state and the records that some replica may still lack, and it implements
/// the numbered rules of docs/internals/protocol.md 2 to 5. Every push to the shard takes the
/// owner's lock, so only one thread applies pushes to a shard at a time.
#[derive(Debug)]
pub struct Shard {
    me: ServerRef,
    id: ShardId,
    log_bytes_max: usize,
    view: Arc<JobView>,
    /// The highest epoch seen. Lower epochs are rejected permanently.
    epoch: PrimaryEpoch,
    /// Version of the in-sync set within `epoch`.
    set_version: u64,
    /// The primary of `epoch`, if known.
    primary: Option<ServerRef>,
    /// The server that the newest route names as the learner.
    route_learner: Option<ServerRef>,
    /// The replica that a move is removing from the in-sync set, according to the newest route.
    leaving: Option<ServerRef>,
    commit: Lsn,
    state: ShardState,
    log: Log,
    role: Role,
    /// True if a digest should be computed after the next record.
    check_due: bool,
    /// The last digest that a primary computed.
    check: Option<DigestCheck>,
    /// True if this replica's state has diverged from a primary's.
    diverged: bool,
    write_stats: WriteStats,
    /// The last records of this primary that made no gradient stale, such as clock updates.
    bookkeeping: VecDeque<Lsn>,
    effects: Effects,
}

/// Counters for the records that this replica logged as the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteStats {
    /// Number of rows and blocks in the records.
    pub rows: u64,
    /// Total size of the records, in bytes.
    pub bytes: u64,
    /// Number of pushes that reported their read version. The following fields sum their staleness.
    pub measured: u64,
    /// Total staleness, in steps of the most advanced worker.
    pub stale_clocks: u64,
    /// Total staleness, in records. Unknown staleness counts as 0.
    pub stale_records: u64,
}

/// The role of a replica in its shard.
#[derive(Debug)]
pub enum Role {
    /// Follows the primary of the current epoch.
    Backup,
    /// Follows the primary, but is not in the in-sync set yet.
    Learner,
    /// Named as the primary of the epoch, but still fencing and catching up the replicas. Does not
    /// serve yet.
    Promoting(WaitSet),
    /// Serves pulls and pushes.
    Primary(WaitSet),
    /// No longer a replica of the shard. Its memory should be freed.
    Removed,
}

/// The actions that the owner of a [`Shard`] must take after a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// Waiting pushes may be able to settle.
    pub settle: bool,
    /// There is data to send to other replicas.
    pub send: bool,
    /// A promotion has started or can continue.
    pub promote: bool,
    /// The replica was removed.
    pub removed: bool,
    /// The replica started serving.
    pub serving: bool,
    /// Number of elements skipped because their new values would not be finite.
    pub skipped_elements: u64,
    /// New keys that were rejected for lack of memory.
    pub rejected_keys: Option<RejectedNewKeys>,
    /// Number of row gradients that were dropped because their keys are not admitted yet.
    pub unadmitted_keys: u64,
    /// Number of rows that were evicted, for each [`EvictionReason`].
    pub evicted_rows: [u64; 3],
    /// A snapshot should be sent to the learner.
    pub send_snapshot: bool,
    /// Adding the learner to the in-sync set should be proposed.
    pub propose: bool,
    /// Sessions that are waiting for other workers may be able to proceed.
    pub clocks: bool,
}

/// The state of this server's contact with the coordinators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// The lease is valid, so shards whose only replica is here will not be reassigned.
    Leased,
    /// The lease has expired. Only shards that have other replicas keep serving.
    Late,
    /// Contact was lost for so long that this server's shards may have been rolled back elsewhere.
    /// The server acknowledges nothing.
    Isolated,
}

/// The epoch and primary to which a request should be sent instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// The highest epoch known to this replica.
    pub epoch: PrimaryEpoch,
    /// The primary of that epoch, if known.
    pub primary: Option<ServerRef>,
}

impl Redirect {
    /// The redirect for a shard that this server knows nothing about.
    pub const UNKNOWN: Redirect = Redirect { epoch: PrimaryEpoch(0), primary: None };
}

/// The reason why a request had no effect: a redirect or a retryable error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotServed {
    /// This replica is not the primary of the epoch that the request names.
    Redirect(Redirect),
    /// The request may succeed later.
    Retry(RetryReason),
}

/// The client's knowledge of the shard at the time it sent a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PushContext {
    /// The epoch whose primary the client is addressing.
    pub epoch: PrimaryEpoch,
    /// The epoch of the shard's last rollback, to which the sequence number is relative.
    pub rollback_epoch: PrimaryEpoch,
    /// Version of the job view that defines the push's variables.
    pub view_version: u64,
    /// The shard version that the gradients were computed from, if reported.
    pub read: Option<ReadVersion>,
    /// The revision of the closed sessions before the first pull for the gradients, or 0.
    pub began: u64,
}

/// The immediate outcome of a push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PushOutcome {
    /// The push is in the log. [`Shard::settle`] reports when it can be acknowledged.
    Logged(Ticket),
    /// The push was not served, and its sequence number was not consumed.
    NotServed(NotServed),
    /// The sequence number was not consumed: an earlier push is missing, or the number was assigned
    /// before the shard was rolled back to a checkpoint.
    Gap {
        /// The sequence number that the shard expects next.
        expected: u64,
        /// The shard's [`ShardState::rollback_epoch`].
        rollback_epoch: PrimaryEpoch,
    },
    /// The session has ended, and the sequence number was not consumed.
    SessionClosed,
}

/// A handle for a logged push that is waiting for replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    epoch: PrimaryEpoch,
    /// The LSN that must be committed.
    pub lsn: Lsn,
    /// True if the push is a duplicate that was applied earlier.
    pub duplicate: bool,
    /// The reason why the push was fully or partially rejected, if it was.
    pub rejection: Option<Rejection>,
    /// The staleness of the push's gradients, if known.
    pub staleness: Option<Staleness>,
}

/// The replication status of a logged push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitStatus {
    /// Some in-sync replica does not have the push yet.
    Pending,
    /// Every in-sync replica has the push.
    Acknowledged,
    /// This replica cannot determine the outcome. The sequence number may have been consumed; a
    /// retry will find out.
    NotServed(NotServed),
}

impl Shard {
    /// Creates a replica with an empty log. [`Shard::on_view`] assigns its role.
    #[must_use]
    pub fn new(me: ServerRef, id: ShardId, log_bytes_max: usize, view: Arc<JobView>) -> Self {
        let identity = ShardIdentity { shard: id, shards: view.spec.shards, seed: view.spec.seed };
        Self::restored(me, id, log_bytes_max, view, ShardState::new(identity))
    }

    /// Creates a replica from a state loaded from a checkpoint. It is the only replica with that
    /// state, because the coordinator gave it its own route in a new epoch.
    #[must_use]
    pub fn restored(
        me: ServerRef,
        id: ShardId,
        log_bytes_max: usize,
        view: Arc<JobView>,
        mut state: ShardState,
    ) -> Self {
        state.note_unknown_deletions(&view.sessions);
        let mut shard = Shard {
            me,
            id,
            log_bytes_max,
            view: Arc::clone(&view),
            epoch: PrimaryEpoch(0),
            set_version: 0,
            primary: None,
            route_learner: None,
            leaving: None,
            commit: state.last(),
            log: Log::starting_after(state.last()),
            state,
            role: Role::Backup,
            check_due: false,
            check: None,
            diverged: false,
            write_stats: WriteStats::default(),
            bookkeeping: VecDeque::new(),
            effects: Effects::default(),
        };
        shard.on_view(view);
        shard
    }

    /// Returns the shard ID.
    #[must_use]
    pub fn id(&self) -> ShardId {
        self.id
    }

    /// Returns the highest epoch seen.
    #[must_use]
    pub fn epoch(&self) -> PrimaryEpoch {
        self.epoch
    }

    /// Returns the version of the in-sync set within the current epoch.
    #[must_use]
    pub fn set_version(&self) -> u64 {
        self.set_version
    }

    /// Returns the replica's role.
    #[must_use]
    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Returns the commit LSN, up to which every in-sync replica has all records.
    #[must_use]
    pub fn commit(&self) -> Lsn {
        self.commit
    }

    /// Returns the LSN of the last record.
    #[must_use]
    pub fn last(&self) -> Lsn {
        self.state.last()
    }

    /// Returns the replicated state.
    #[must_use]
    pub fn state(&self) -> &ShardState {
        &self.state
    }

    /// Returns the state, so that its rows can move between memory and disk. The caller may change
    /// nothing that is replicated.
    pub(crate) fn state_mut(&mut self) -> &mut ShardState {
        &mut self.state
    }

    /// Returns the number of records retained for in-sync replicas, and the bytes of all retained
    /// records including the learner's.
    #[must_use]
    pub fn log_size(&self) -> (usize, usize) {
        let learner = self.learner().map_or(0, |learner| learner.log.bytes());
        (self.log.len(), self.log.bytes() + learner)
    }

    /// Returns the counters for the records logged so far.
    #[must_use]
    pub fn write_stats(&self) -> WriteStats {
        self.write_stats
    }

    /// Returns the wait set, if this replica is promoting or serving.
    #[must_use]
    pub fn wait_set(&self) -> Option<&WaitSet> {
        match &self.role {
            Role::Promoting(set) | Role::Primary(set) => Some(set),
            Role::Backup | Role::Learner | Role::Removed => None,
        }
    }

    /// Iterates over the replicas in the wait set and their progress.
    pub fn replicas(&self) -> impl Iterator<Item = (ServerRef, &ReplicaProgress)> {
        self.wait_set().into_iter().flat_map(WaitSet::replicas)
    }

    /// Returns the replica that a committed move is removing from the in-sync set. Only a serving
    /// primary requests the removal. This ensures that the move's target is serving by then, and
    /// that the old replica is waited for until its removal is read back.
    #[must_use]
    pub fn retiring(&self) -> Option<ServerRef> {
        let Role::Primary(set) = &self.role else { return None };
        self.leaving.filter(|leaving| set.replicas().any(|(replica, _)| replica == *leaving))
    }

    /// Returns and clears the effects of the calls so far.
    pub fn take_effects(&mut self) -> Effects {
        std::mem::take(&mut self.effects)
    }

    /// Applies the coordinator's newest view of the job: its routes, variables and closed sessions.
    pub fn on_view(&mut self, view: Arc<JobView>) {
        // After a reshard, the same number stands for other keys.
        let is_replaced = !view.has_same_shards(&self.view);
        let route = view.route(self.id).filter(|_| !is_replaced).cloned();
        self.view = view;
        match route {
            Some(route) => self.on_route(&route),
            None => self.remove(),
        }
        self.log_view();
    }

    /// Applies the shard's committed route, received from the watch or read back after a change.
    ///
    /// Stale routes are ignored. So is a route that would start a primary epoch here before the
    /// view describes that epoch, because the shard may have been rolled back to a checkpoint.
    pub fn on_route(&mut self, route: &ShardRoute) {
        let known = (self.epoch, self.set_version);
        let is_stale = (route.epoch, route.set_version) < known;
        if matches!(self.role, Role::Removed) || is_stale || self.may_be_of_successor(route.epoch) {
            return;
        }
        let replica = route.in_sync.contains(&self.me);
        let is_learner = matches!(self.role, Role::Learner) && route.learner == Some(self.me);
        if !replica && !is_learner {
            // Record the epoch so that a snapshot from an older epoch cannot bring the dropped
            // state back.
            (self.epoch, self.primary) = (route.epoch, route.primary);
            return self.remove();
        }
        // Only the view says whether an epoch starts from the local state, and a route that was
        // read back may be newer than the view.
        let seen = self.view.route(self.id).is_some_and(|seen| seen.epoch >= route.epoch);
        if route.primary == Some(self.me) && route.epoch > self.epoch && !seen {
            return;
        }
        let same_epoch = route.epoch == self.epoch;
        // After a rollback, the epoch does not start from the local state, unless that state was
        // just loaded. Only a newly loaded replica has seen no epoch yet.
        let starts_with_rollback = self.view.requests.rollback_epoch(self.id) == Some(route.epoch);
        // The replica may have seen the epoch and stepped down before learning that it starts with
        // a rollback.
        let already_primary = same_epoch && self.wait_set().is_some();
        if starts_with_rollback
            && !already_primary
            && self.epoch != PrimaryEpoch(0)
            && route.primary == Some(self.me)
        {
            // The state loaded next belongs to this epoch, so fence off only the earlier epochs.
            self.epoch = self.epoch.min(PrimaryEpoch(route.epoch.0 - 1));
            return self.remove();
        }
        (self.epoch, self.set_version) = (route.epoch, route.set_version);
        (self.primary, self.route_learner) = (route.primary, route.learner);
        self.leaving = route.leaving(self.view.spec.replicas);
        if is_learner {
            return;
        }
        let me = self.me;
        if route.primary != Some(me) {
            self.step_down();
            self.role = Role::Backup;
        } else if same_epoch && let Some(set) = self.wait_set_mut() {
            if let Some(learner) = set.replace(route, known.1, me) {
                self.state.close_snapshot(learner.snapshot());
            }
        } else {
            self.step_down();
            self.role = Role::Promoting(WaitSet::new(route.others(me)));
        }
        self.progress();
        self.request_transfer();
    }

    /// Returns true if `epoch` may belong to a new shard with this number, which only a later view
    /// can tell (docs/internals/protocol.md 8.16).
    fn may_be_of_successor(&self, epoch: PrimaryEpoch) -> bool {
        self.view.route(self.id).is_some_and(|seen| seen.epoch.series() < epoch.series())
    }

    /// Returns true if this replica defers all pushes, because new shards will replace it.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.view.requests.is_sealed()
    }

    /// Requests that the replicas compare their state with this one after the next record.
    pub fn request_check(&mut self) {
        self.check_due = true;
    }

    /// Removes the replica, because its job was deleted or it left the in-sync set.
    pub fn remove(&mut self) {
        self.step_down();
        self.role = Role::Removed;
        self.effects.removed = true;
    }

    /// Takes the state and log of a removed replica, so that the caller can free them off the hot
    /// path.
    pub fn take_memory(&mut self) -> impl Send + 'static + use<> {
        let empty = ShardState::new(self.state.identity());
        (std::mem::replace(&mut self.state, empty), std::mem::take(&mut self.log))
    }

    /// Handles a push. Pushes must be passed in stream order. `contact` is the current state of
    /// contact with the coordinators, and `headroom` is the number of bytes that new rows may use.
    pub fn push(
        &mut self,
        context: PushContext,
        mut push: Push,
        contact: Contact,
        headroom: u64,
    ) -> PushOutcome {
        let PushContext { epoch, view_version, .. } = context;
        self.state.prefetch(push.variables());
        if let Err(not_served) = self.serving(epoch, contact) {
            return PushOutcome::NotServed(not_served);
        }
        if view_version > self.view.version || self.state.is_rewriting() {
            return PushOutcome::NotServed(NotServed::Retry(RetryReason::NotReady));
        }
        let rollback_epoch = self.state.rollback_epoch();
        let verdict = match self.state.dedup_table().check(push.session, push.sequence) {
            // A delayed duplicate of a push sent before a rollback may carry exactly the next
            // sequence number.
            DedupVerdict::Apply | DedupVerdict::Duplicate { .. } | DedupVerdict::Gap { .. }
                if context.rollback_epoch != rollback_epoch =>
            {
                DedupVerdict::Gap { expected: self.state.dedup_table().next(push.session) }
            }
            verdict => verdict,
        };
        match verdict {
            DedupVerdict::Apply => {}
            DedupVerdict::Duplicate { lsn, rejection } => {
                let duplicate = true;
                let staleness = None;
                return PushOutcome::Logged(Ticket { epoch, lsn, duplicate, rejection, staleness });
            }
            DedupVerdict::Gap { expected } => return PushOutcome::Gap { expected, rollback_epoch },
            DedupVerdict::Closed => return PushOutcome::SessionClosed,
        }
        if self.is_sealed() && !planted(Bug::PushAfterSeal) {
            return PushOutcome::NotServed(NotServed::Retry(RetryReason::NotReady));
        }
        if self.too_few_in_sync() {
            return PushOutcome::NotServed(NotServed::Retry(RetryReason::TooFewInSync));
        }
        if !self.state.dedup_table().has_capacity(push.session) {
            return PushOutcome::NotServed(NotServed::Retry(RetryReason::Overloaded));
        }
        if self.state.snapshot_saved_bytes() >= self.log_bytes_max {
            return PushOutcome::NotServed(NotServed::Retry(RetryReason::Overloaded));
        }
        if self.log.bytes() >= self.log_bytes_max {
            return PushOutcome::NotServed(NotServed::Retry(RetryReason::Overloaded));
        }
        push.rejection = self.state.lasting_rejection(&push).or(push.rejection);
        // A step that is trained again still consumes its sequence number, and waits for the
        // commit of the original.
        self.state.drop_repeated(&mut push);
        self.state.drop_deleted(&mut push, context.began);
        let staleness = context.read.map(|read| self.staleness(read));
        self.limit_counters(&push, headroom);
        let freed = self.make_room(&push, headroom);
        let (push, rejected_keys) = self.state.resolve_with(push, headroom, &freed);
        self.effects.rejected_keys = rejected_keys;
        let rejection = push.rejection;
        if let Some(Staleness { clocks, records }) = staleness {
            let write_stats = &mut self.write_stats;
            write_stats.measured += 1;
            write_stats.stale_clocks = write_stats.stale_clocks.saturating_add(clocks);
            write_stats.stale_records += records.unwrap_or_default();
        }
        let lsn = self.append(Body::Push(push));
        PushOutcome::Logged(Ticket { epoch, lsn, duplicate: false, rejection, staleness })
    }

    /// Returns the marks of a run, which are final once the ticket is settled. Returns `None`
    /// unless this replica is serving, and refuses the sessions that are closed in `view_version`.
    pub(crate) fn read_marks(
        &self,
        (epoch, view_version): (PrimaryEpoch, u64),
        run: u64,
        contact: Contact,
    ) -> Option<(Ticket, Option<&RunMarks>)> {
        let state = self.read(epoch, contact).ok().filter(|_| view_version <= self.view.version)?;
        let lsn = self.last();
        let ticket = Ticket { epoch, lsn, duplicate: false, rejection: None, staleness: None };
        Some((ticket, state.dedup_table().marks.of_run(run)))
    }

    fn staleness(&self, read: ReadVersion) -> Staleness {
        let Staleness { clocks, records } = self.state.staleness(read);
        let bookkeeping = self.bookkeeping.partition_point(|&lsn| lsn > read.lsn) as u64;
        Staleness { clocks, records: records.map(|records| records.saturating_sub(bookkeeping)) }
    }

    /// Checks whether a logged push can be acknowledged now. `contact` is the current state of
    /// contact with the coordinators.
    #[must_use]
    pub fn settle(&self, ticket: &Ticket, contact: Contact) -> CommitStatus {
        match self.serving(ticket.epoch, contact) {
            Err(not_served) => CommitStatus::NotServed(not_served),
            // Replicas may have left since the push was logged, leaving fewer than the job
            // requires.
            Ok(_) if self.too_few_in_sync() => {
                CommitStatus::NotServed(NotServed::Retry(RetryReason::TooFewInSync))
            }
            Ok(_) if self.commit >= ticket.lsn => CommitStatus::Acknowledged,
            Ok(_) if planted(Bug::AckBeforeBackup) => CommitStatus::Acknowledged,
            Ok(_) if planted(Bug::RepeatBeforeCommit) && ticket.duplicate => {
                CommitStatus::Acknowledged
            }
            Ok(_) => CommitStatus::Pending,
        }
    }

    /// Returns the state for a pull addressed to `epoch`.
    ///
    /// # Errors
    /// Fails if this replica does not serve that epoch, is the only replica and has no lease, is
    /// isolated, or is [rewriting](ShardState::is_rewriting) a table.
    pub fn read(&self, epoch: PrimaryEpoch, contact: Contact) -> Result<&ShardState, NotServed> {
        self.serving(epoch, contact)?;
        match self.state.is_rewriting() {
            true => Err(NotServed::Retry(RetryReason::NotReady)),
            false => Ok(&self.state),
        }
    }

    /// Takes one step of a [rewrite](ShardState::is_rewriting), which waits for the disk.
    pub fn continue_rewrite(&mut self) {
        if self.state.is_rewriting() {
            self.state.continue_rewrite();
            self.decide();
        }
    }

    /// Opens a snapshot at the last record, covering everything newer than `newer_than` (the entire
    /// shard for [`Lsn::ZERO`]). Returns `None` unless this replica is serving.
    pub fn open_snapshot(&mut self, newer_than: Lsn) -> Option<SnapshotId> {
        // An incremental snapshot needs a base in this history, and the keys that were removed
        // since. Otherwise, take a full one.
        let known = self.state.lineage().contains(newer_than)
            && self.state.tables().all(|(_, table)| table.knows_removals_after(newer_than));
        let newer_than = if known { newer_than } else { Lsn::ZERO };
        matches!(self.role, Role::Primary(_)).then(|| self.state.open_snapshot(newer_than))
    }

    /// Like [`Shard::open_snapshot`], without the parts that a checkpoint's file leaves out.
    pub(crate) fn open_checkpoint(&mut self, newer_than: Lsn) -> Option<SnapshotId> {
        self.open_snapshot(newer_than).inspect(|&id| self.state.snapshots.narrow_to_checkpoint(id))
    }

    /// See [`ShardState::count_snapshot`].
    pub fn count_snapshot(&mut self, id: SnapshotId, sizes: &mut Vec<VariableSize>) -> bool {
        self.state.count_snapshot(id, sizes)
    }

    /// Returns the next chunk of a snapshot, of about `bytes_max` bytes. Once the snapshot is
    /// exhausted, always returns the end chunk.
    ///
    /// # Errors
    /// Fails if the snapshot was closed, the shard is no longer served here, or it is damaged.
    pub fn read_snapshot(
        &mut self,
        id: SnapshotId,
        bytes_max: usize,
    ) -> Result<Chunk, SnapshotClosed> {
        self.state.read_snapshot(id, bytes_max)
    }

    /// Returns true if the data saved for snapshots has reached half its limit. Pushes will stall
    /// unless the snapshots are read faster.
    #[must_use]
    pub fn snapshot_backlog_high(&self) -> bool {
        self.state.snapshot_saved_bytes() >= self.log_bytes_max / 2
    }

    /// Closes a snapshot that is no longer being read.
    pub fn close_snapshot(&mut self, id: SnapshotId) {
        self.state.close_snapshot(id);
    }

    /// Returns the wait set for a request addressed to `epoch`, if this replica serves that epoch.
    fn serving(&self, epoch: PrimaryEpoch, contact: Contact) -> Result<&WaitSet, NotServed> {
        if epoch > self.epoch {
            return Err(NotServed::Retry(RetryReason::NotReady));
        }
        match &self.role {
            _ if epoch < self.epoch => Err(self.redirect()),
            Role::Backup | Role::Learner | Role::Removed => Err(self.redirect()),
            Role::Promoting(_) => Err(NotServed::Retry(RetryReason::NotReady)),
            Role::Primary(set) if !may_acknowledge(contact, set.is_empty()) => {
                Err(NotServed::Retry(RetryReason::NoLease))
            }
            Role::Primary(set) => Ok(set),
        }
    }

    /// Returns true if the in-sync set, including the primary, is smaller than the job's
    /// `min_in_sync`.
    fn too_few_in_sync(&self) -> bool {
        let replicas = self.wait_set().map_or(0, WaitSet::len) + 1;
        replicas < self.view.spec.min_in_sync as usize && !planted(Bug::IgnoreMinInSync)
    }

    fn redirect(&self) -> NotServed {
        NotServed::Redirect(Redirect { epoch: self.epoch, primary: self.primary })
    }

    fn wait_set_mut(&mut self) -> Option<&mut WaitSet> {
        match &mut self.role {
            Role::Promoting(set) | Role::Primary(set) => Some(set),
            Role::Backup | Role::Learner | Role::Removed => None,
        }
    }

    /// Adopts a higher epoch and rejects lower ones from then on. Ignores epochs that are too large
    /// for any coordinator to have issued.
    fn adopt(&mut self, epoch: PrimaryEpoch, primary: Option<ServerRef>) {
        if epoch > self.epoch && epoch <= Lsn::EPOCH_MAX {
            (self.epoch, self.set_version, self.primary) = (epoch, 0, primary);
            self.step_down();
        }
    }

    fn step_down(&mut self) {
        if self.wait_set().is_some() {
            self.state.close_snapshots();
            self.role = Role::Backup;
            self.effects.settle = true;
            self.effects.clocks = true;
        }
    }

    /// Appends and applies a record as the primary, and returns its LSN.
    fn append(&mut self, body: Body) -> Lsn {
        let previous = self.last();
        let record = Arc::new(Record { lsn: previous.next_in(self.epoch), previous, body });
        debug_assert!(!(record.needs_rows() && self.state.is_rewriting()), "{record:?}");
        let min_clock = self.state.clock_table().min_clock();
        let applied = self.state.apply_own(&record).expect("a primary can apply its own records");
        self.effects.skipped_elements += applied.skipped_elements;
        self.effects.unadmitted_keys += applied.unadmitted_keys;
        let lsn = record.lsn;
        if !self.state.is_rewriting()
            && std::mem::take(&mut self.check_due)
            && self.peers().next().is_some()
        {
            self.check = Some(DigestCheck { lsn, digest: self.state.sample_digest() });
        }
        if !matches!(record.body, Body::Push(_) | Body::EndRound(_)) {
            self.bookkeeping.truncate(BOOKKEEPING_RECORDS_MAX - 1);
            self.bookkeeping.push_front(lsn);
        }
        self.write_stats.rows += record.rows();
        self.write_stats.bytes += record.bytes() as u64;
        self.effects.clocks |= match record.body {
            Body::Push(_)
            | Body::Define(_)
            | Body::Evict(_)
            | Body::Delete(_)
            | Body::ForgetDeletions(_)
            | Body::TimeMark(_)
            | Body::WriteAttachment(_)
            | Body::FreeAttachment(_)
            | Body::LimitCounters(_) => false,
            // A clock update unblocks other workers only if it raises the minimum clock.
            Body::ClockUpdate(..) => self.state.clock_table().min_clock() > min_clock,
            _ => true,
        };
        // While a replica lags, retained records must not pin their requests, which also hold the
        // parts for all other shards.
        self.log.push(match self.log.bytes() > self.log_bytes_max / DETACH_DIVISOR {
            true => Arc::new(record.detached()),
            false => Arc::clone(&record),
        });
        // This may drop the learner, after which the record may no longer be needed.
        self.log_for_learner(&record);
        self.effects.send = true;
        self.progress();
        if applied.over_budget {
            self.enforce_budgets(record.bytes());
        }
        lsn
    }

    /// Updates everything derived from the replicas' progress: the commit LSN, the retained log and
    /// the completion of a promotion.
    fn progress(&mut self) {
        let last = self.last();
        let Some(set) = self.wait_set() else { return };
        if let Some(commit) = set.committed(last)
            && commit > self.commit
        {
            self.commit = commit;
            self.log.trim(commit);
            self.effects.settle = true;
        }
        if let Role::Promoting(set) = &mut self.role {
            if planted(Bug::SkipFenceAndCatchUp) && !set.all_caught_up(last) {
                set.assume_caught_up(last);
            }
            if !set.all_caught_up(last) {
                self.effects.promote = true;
                self.effects.send = true;
                return;
            }
            self.role = Role::Primary(std::mem::take(set));
            self.effects.serving = true;
            self.request_transfer();
            self.log_view();
        }
        self.learner_progress();
    }

    /// Logs the variables, optimizers and closed sessions that are in the view but not yet in the
    /// log. This keeps records self-contained, so backups need no configuration.
    fn log_view(&mut self) {
        let view = Arc::clone(&self.view);
        // The rollback record must be the first of its epoch, because followers and clients learn
        // of the rollback from it.
        if let Role::Primary(_) = self.role
            && view.requests.rollback_epoch(self.id) == Some(self.epoch)
            && self.state.rollback_epoch() != self.epoch
        {
            self.append(Body::RolledBack);
        }
        for variable in &view.variables {
            if matches!(self.role, Role::Primary(_)) && self.state.lacks(variable) {
                self.append(Body::Define(Box::new(variable.clone())));
                // Rewriting the rows closes the snapshot of a transfer that is in progress.
                let transfer = self.learner().filter(|one| one.position().acked.is_none());
                if let Some(id) =
                    transfer.map(Learner::snapshot).filter(|id| !self.state.is_open(*id))
                {
                    self.abort_transfer(id);
                }
            }
        }
        let closed = self.state.dedup_table().closed();
        if let Role::Primary(_) = self.role
            && view.sessions != *closed
            && extends(&view.sessions, closed)
        {
            self.append(Body::Close(view.sessions.clone()));
        }
        self.free_unused_attachments();
        self.decide();
    }
}

/// Returns true if a primary may acknowledge anything now. Without a lease, it may acknowledge only
/// what other replicas also have. When isolated, it may acknowledge nothing, because the shard may
/// have been rolled back elsewhere.
fn may_acknowledge(contact: Contact, alone: bool) -> bool {
    match contact {
        Contact::Leased => true,
        Contact::Late => !alone,
        Contact::Isolated => false,
    }
}
