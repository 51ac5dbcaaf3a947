//! A shard replica on this server: its state machine, lock and waiters.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use downpour_core::id::{JobId, Lsn, PrimaryEpoch, ServerRef, ShardId};
use downpour_core::routing::ShardRoute;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::host::memory_usage::RoundBytes;
use crate::host::ramp::SharedRamp;
use crate::host::traces::TracedRecords;
use crate::metrics::staleness::StalenessMetrics;
use crate::shard::{CommitStatus, Contact, NotServed, Role, Shard, Ticket};

/// How long a removed backup keeps following. The primary waits for it until it sees the removal.
const REMOVAL_GRACE: Duration = Duration::from_secs(5);

/// Identifies a shard within a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ShardKey {
    pub(crate) job: JobId,
    pub(crate) shard: ShardId,
}

impl fmt::Display for ShardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "job {} shard {}", self.job, self.shard)
    }
}

/// A replica of a shard on this server. The lock is held for one synchronous call, never across an
/// await.
#[derive(Debug)]
pub(crate) struct Hosted {
    pub(crate) key: ShardKey,
    pub(crate) shard: Mutex<Shard>,
    /// Notified when pending pushes may have an outcome or a promotion may continue.
    pub(crate) changed: watch::Sender<()>,
    /// Notified when sessions waiting for other workers may be able to continue.
    pub(crate) clocks: watch::Sender<()>,
    /// The job's slots, once this replica has served them as the primary of shard 0.
    pub(crate) ramp: OnceLock<SharedRamp>,
    /// Set, under the lock, when the server saves the shard before it stops. Defers all pushes.
    pub(crate) frozen: AtomicBool,
    /// Keeps workers at a checkpoint's barrier until the coordinators know that this replica is
    /// frozen. A process group could not be saved again after its next step had begun.
    pub(crate) prolongs_barrier: AtomicBool,
    /// True while a task drives the shard's promotion.
    pub(crate) promoting: AtomicBool,
    /// True while a task removes a replica from the in-sync set.
    pub(crate) shrinking: AtomicBool,
    /// True while a task transfers a snapshot to the learner.
    pub(crate) transferring: AtomicBool,
    /// Number of snapshot transfers started for the current learner.
    pub(crate) transfer_attempts: Mutex<Attempts>,
    /// Bytes of the current snapshot transfer that have been sent.
    pub(crate) sent_bytes: AtomicU64,
    /// True while a task proposes adding the learner to the in-sync set.
    pub(crate) proposing: AtomicBool,
    /// Primary epoch and attempt number of the snapshot that created this replica, if any.
    pub(crate) attempt: Option<(PrimaryEpoch, u64)>,
    /// Number of checkpoint files started for this replica.
    pub(crate) saves: AtomicU32,
    /// The location and the LSN of the last increment that this replica has saved.
    pub(crate) last_increment: Mutex<Option<(String, Lsn)>>,
    /// Total rows requested by pulls, and total bytes returned.
    pub(crate) pulled_rows: AtomicU64,
    pub(crate) pulled_bytes: AtomicU64,
    /// The job's staleness metrics, set on the first push.
    pub(crate) staleness: OnceLock<StalenessMetrics>,
    /// When this backup was first seen to be out of the in-sync set.
    pub(crate) removed_at: OnceLock<Instant>,
    /// The latest set version in which the primary is known to have seen this replica's removal.
    pub(crate) released: AtomicU64,
    /// This replica's share of the server's memory for rounds.
    pub(crate) round_bytes: RoundBytes,
    pub(crate) traced: TracedRecords,
}

/// Counts attempts per (epoch, set version). A new learner has a new set version, so it starts at
/// zero.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    set: Option<(PrimaryEpoch, u64)>,
    count: u32,
}

impl Attempts {
    /// Returns the counter for `set`, resetting it if the set has changed.
    pub(crate) fn for_set(&mut self, set: (PrimaryEpoch, u64)) -> &mut u32 {
        if self.set != Some(set) {
            *self = Attempts { set: Some(set), count: 0 };
        }
        &mut self.count
    }
}

impl Hosted {
    pub(crate) fn new(
        key: ShardKey,
        shard: Shard,
        attempt: Option<(PrimaryEpoch, u64)>,
    ) -> Arc<Self> {
        Arc::new(Hosted {
            key,
            shard: Mutex::new(shard),
            changed: watch::Sender::new(()),
            clocks: watch::Sender::new(()),
            ramp: OnceLock::new(),
            frozen: AtomicBool::new(false),
            prolongs_barrier: AtomicBool::new(false),
            promoting: AtomicBool::new(false),
            shrinking: AtomicBool::new(false),
            transferring: AtomicBool::new(false),
            transfer_attempts: Mutex::default(),
            sent_bytes: AtomicU64::new(0),
            proposing: AtomicBool::new(false),
            attempt,
            saves: AtomicU32::new(0),
            last_increment: Mutex::default(),
            pulled_rows: AtomicU64::new(0),
            pulled_bytes: AtomicU64::new(0),
            staleness: OnceLock::new(),
            removed_at: OnceLock::new(),
            released: AtomicU64::new(0),
            round_bytes: RoundBytes::default(),
            traced: TracedRecords::default(),
        })
    }

    /// Returns true if this backup was removed by a route that its primary may not have seen yet.
    ///
    /// The backup keeps following for a grace period, as if its own view were delayed, so that
    /// pushes do not stall until the primary's view catches up.
    pub(crate) fn in_removal_grace(&self, me: ServerRef, route: &ShardRoute) -> bool {
        let removed = !route.in_sync.contains(&me) && route.learner != Some(me);
        let follows = || {
            let shard = self.shard.lock();
            let is_released = self.released.load(Ordering::Relaxed) > shard.set_version();
            matches!(shard.role(), Role::Backup) && shard.epoch() == route.epoch && !is_released
        };
        removed && follows() && self.removed_at.get_or_init(Instant::now).elapsed() < REMOVAL_GRACE
    }

    /// Returns true if a snapshot with this epoch and attempt number may replace this replica.
    pub(crate) fn is_superseded_by(&self, epoch: PrimaryEpoch, attempt: u64) -> bool {
        let shard = self.shard.lock();
        let known = shard.epoch();
        match shard.role() {
            Role::Learner => known <= epoch && self.attempt < Some((epoch, attempt)),
            Role::Removed => known <= epoch,
            Role::Backup | Role::Promoting(_) | Role::Primary(_) => false,
        }
    }

    /// Waits until every in-sync replica has acknowledged a logged push, or this server can no
    /// longer commit it.
    pub(crate) async fn settled(
        &self,
        ticket: &Ticket,
        contact: impl Fn() -> Contact,
    ) -> Result<(), NotServed> {
        let check = || self.shard.lock().settle(ticket, contact());
        let mut settled = check();
        if settled == CommitStatus::Pending {
            let mut changed = self.changed.subscribe();
            settled = check();
            while settled == CommitStatus::Pending && changed.changed().await.is_ok() {
                settled = check();
            }
        }
        match settled {
            CommitStatus::Acknowledged => Ok(()),
            CommitStatus::NotServed(not_served) => Err(not_served),
            CommitStatus::Pending => unreachable!("the sender lives as long as `self`"),
        }
    }
}
