//! A shard on this server: the state machine, its lock, and who waits for it.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use downpour_core::id::{Epoch, JobId, ServerRef, ShardId};
use downpour_core::routing::ShardRoute;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::shard::{Contact, Declined, Role, Settled, Shard, Ticket};
use crate::staleness::StalenessMetrics;

/// For a primary to read a removal back: until then it waits for the member.
const STAYS: Duration = Duration::from_secs(5);

/// Names a shard in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ShardKey {
    pub(crate) job: JobId,
    pub(crate) shard: ShardId,
}

/// A replica of a shard on this server. The lock is held for one synchronous call and never across an await.
#[derive(Debug)]
pub(crate) struct Hosted {
    pub(crate) key: ShardKey,
    pub(crate) shard: Mutex<Shard>,
    /// Rings when pushes that wait may settle, or a promotion may go on.
    pub(crate) changed: watch::Sender<()>,
    /// Rings when sessions that wait for others may go on.
    pub(crate) clocks: watch::Sender<()>,
    /// Set, under the lock, when the server saves the shard before it stops. Defers all pushes.
    pub(crate) frozen: AtomicBool,
    /// A task drives its promotion.
    pub(crate) promoting: AtomicBool,
    /// A task is changing its in-sync set.
    pub(crate) shrinking: AtomicBool,
    /// A task copies it to who is joining.
    pub(crate) copying: AtomicBool,
    /// Copies to who is joining that were begun.
    pub(crate) copies: Mutex<Attempts>,
    /// A task has who is joining added.
    pub(crate) proposing: AtomicBool,
    /// Which copy this replica was made of, if it was: the tenure in which it was made, and its number there.
    pub(crate) attempt: Option<(Epoch, u64)>,
    /// Files of it that were begun here.
    pub(crate) saves: AtomicU32,
    /// Rows that pulls named here, and bytes of values that they got.
    pub(crate) pulled_rows: AtomicU64,
    pub(crate) pulled_bytes: AtomicU64,
    /// Of pushes to its job, once there was one.
    pub(crate) staleness: OnceLock<StalenessMetrics>,
    /// Since when this backup is in the set no more.
    pub(crate) removed_at: OnceLock<Instant>,
    /// Bytes of its contributions, as its life counts them: of open sessions, and of those that have ended.
    pub(crate) contributed: AtomicUsize,
    pub(crate) left: AtomicUsize,
    /// And of the rows that they may become.
    pub(crate) promised: AtomicUsize,
}

/// How often something was tried for an in-sync set, by epoch and version. Who joins is named by one: another who does has failed at nothing yet.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    set: Option<(Epoch, u64)>,
    count: u32,
}

impl Attempts {
    /// Those for this set; none, if the last ones were for another.
    pub(crate) fn on(&mut self, set: (Epoch, u64)) -> &mut u32 {
        if self.set != Some(set) {
            *self = Attempts { set: Some(set), count: 0 };
        }
        &mut self.count
    }
}

impl Hosted {
    pub(crate) fn new(key: ShardKey, shard: Shard) -> Arc<Self> {
        Hosted::made(key, shard, None)
    }

    pub(crate) fn copied(key: ShardKey, shard: Shard, attempt: (Epoch, u64)) -> Arc<Self> {
        Hosted::made(key, shard, Some(attempt))
    }

    fn made(key: ShardKey, shard: Shard, attempt: Option<(Epoch, u64)>) -> Arc<Self> {
        Arc::new(Hosted {
            key,
            shard: Mutex::new(shard),
            changed: watch::Sender::new(()),
            clocks: watch::Sender::new(()),
            frozen: AtomicBool::new(false),
            promoting: AtomicBool::new(false),
            shrinking: AtomicBool::new(false),
            copying: AtomicBool::new(false),
            copies: Mutex::default(),
            proposing: AtomicBool::new(false),
            attempt,
            saves: AtomicU32::new(0),
            pulled_rows: AtomicU64::new(0),
            pulled_bytes: AtomicU64::new(0),
            staleness: OnceLock::new(),
            removed_at: OnceLock::new(),
            contributed: AtomicUsize::new(0),
            left: AtomicUsize::new(0),
            promised: AtomicUsize::new(0),
        })
    }

    /// Whether this backup was removed by a route that its primary may not have read back yet. It goes on following for a while, as if its own news were late: nobody
    /// who pushes waits for the primary's then.
    pub(crate) fn stays(&self, me: ServerRef, route: &ShardRoute) -> bool {
        let removed = !route.in_sync.contains(&me) && route.joining != Some(me);
        let follows = || {
            let shard = self.shard.lock();
            matches!(shard.role(), Role::Backup) && shard.epoch() == route.epoch
        };
        removed && follows() && self.removed_at.get_or_init(Instant::now).elapsed() < STAYS
    }

    /// Whether this is a copy that a newer one replaces.
    pub(crate) fn gives_way_to(&self, epoch: Epoch, attempt: u64) -> bool {
        let shard = self.shard.lock();
        let known = shard.epoch();
        match shard.role() {
            Role::Joining => known <= epoch && self.attempt < Some((epoch, attempt)),
            Role::Removed => known <= epoch,
            Role::Backup | Role::Promoting(_) | Role::Primary(_) => false,
        }
    }

    /// Waits until a push that was logged is acknowledged by every member, or cannot be here.
    pub(crate) async fn settled(
        &self,
        ticket: &Ticket,
        contact: impl Fn() -> Contact,
    ) -> Result<(), Declined> {
        let look = || self.shard.lock().settle(ticket, contact());
        let mut settled = look();
        if settled == Settled::Pending {
            let mut changed = self.changed.subscribe();
            settled = look();
            while settled == Settled::Pending && changed.changed().await.is_ok() {
                settled = look();
            }
        }
        match settled {
            Settled::Acknowledged => Ok(()),
            Settled::Declined(declined) => Err(declined),
            Settled::Pending => unreachable!("the sender lives as long as `self`"),
        }
    }
}
