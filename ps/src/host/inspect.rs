//! Lets a simulation inspect the servers in its process without RPCs
//! (docs/internals/simulation.md).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use downpour_core::id::{JobId, Lsn, PrimaryEpoch, ServerRef, ShardId};
use parking_lot::Mutex;

use crate::host::lease::BootTime;
use crate::host::membership::Current;
use crate::host::server_state::ServerState;
use crate::shard::{CommitStatus, Contact, Role};

static SERVERS: Mutex<BTreeMap<String, Weak<ArcSwapOption<ServerState>>>> =
    Mutex::new(BTreeMap::new());
static SAVE_DELAYS: Mutex<BTreeMap<&str, (ShardId, Duration)>> = Mutex::new(BTreeMap::new());
static DISK_DELAYS: Mutex<BTreeMap<String, Duration>> = Mutex::new(BTreeMap::new());

/// Returns the boot time of the server with the given name.
pub type Clock = fn(&str) -> Duration;

/// One replica of a shard.
#[derive(Clone, Copy, Debug)]
pub struct Replica {
    /// The server that hosts the replica.
    pub server: ServerRef,
    /// The replica's job.
    pub job: JobId,
    /// The replica's shard.
    pub shard: ShardId,
    /// Highest primary epoch that the replica has seen.
    pub epoch: PrimaryEpoch,
    /// True if the replica is the serving primary.
    pub serves: bool,
    /// LSN of the last record.
    pub last: Lsn,
    /// Digest of the full state in its canonical encoding.
    pub digest: u64,
}

/// Makes one shard of a job start each of its saves late, as it would behind large shards.
pub fn delay_saves(job: &'static str, shard: ShardId, delay: Duration) {
    SAVE_DELAYS.lock().insert(job, (shard, delay));
}

pub(crate) async fn before_save(job: &str, shard: ShardId) {
    let delayed = SAVE_DELAYS.lock().get(job).copied().filter(|&(id, _)| id == shard);
    if let Some((.., delay)) = delayed {
        tokio::time::sleep(delay).await;
    }
}

/// Makes each batch of reads and each flush of the named server's disk take `delay` longer, until
/// the next call. A read under a shard's lock takes no time.
pub fn delay_disk(server: &str, delay: Duration) {
    DISK_DELAYS.lock().insert(server.to_owned(), delay);
}

pub(crate) async fn before_disk(server: &str) {
    let delay = DISK_DELAYS.lock().get(server).copied();
    if let Some(delay) = delay {
        tokio::time::sleep(delay).await;
    }
}

pub(crate) fn register(name: &str, current: &Current) {
    SERVERS.lock().insert(name.to_owned(), Arc::downgrade(current));
}

/// Calls `visit` for every replica of every server, in a deterministic order.
fn each(mut visit: impl FnMut(&ServerState, &crate::host::hosted::Hosted)) {
    for server in SERVERS.lock().values() {
        let Some(host) = server.upgrade().and_then(|current| current.load_full()) else { continue };
        let all = host.sorted_replicas();
        all.iter().for_each(|hosted| visit(&host, hosted));
    }
}

/// Returns true if an in-sync set may still list a replica that is damaged, or was dropped for it.
#[must_use]
pub fn is_damage_pending() -> bool {
    let servers = SERVERS.lock();
    servers.values().filter_map(|current| current.upgrade()?.load_full()).any(|host| {
        host.lacks_in_sync_replica()
            || host.all().iter().any(|hosted| hosted.shard.lock().is_damaged())
    })
}

/// A lease ends by its server's clock, which drifts from that of the caller.
fn contact(host: &ServerState, clock: Clock) -> Contact {
    host.lease.contact_at(BootTime(clock(&host.process.config.name)))
}

/// Returns every serving primary, with its shard and epoch.
#[must_use]
pub fn serving() -> Vec<(JobId, ShardId, PrimaryEpoch, ServerRef)> {
    let mut serving = Vec::new();
    each(|host, hosted| {
        let shard = hosted.shard.lock();
        if matches!(shard.role(), Role::Primary(_)) {
            serving.push((hosted.key.job, hosted.key.shard, shard.epoch(), host.me));
        }
    });
    serving
}

/// Returns the primaries that consider themselves able to acknowledge replicated pushes.
#[must_use]
pub fn acknowledging(clock: Clock) -> Vec<(JobId, ShardId, PrimaryEpoch, ServerRef)> {
    let mut found = Vec::new();
    each(|host, hosted| {
        let shard = hosted.shard.lock();
        let epoch = shard.epoch();
        if shard.read(epoch, contact(host, clock)).is_ok() {
            found.push((hosted.key.job, hosted.key.shard, epoch, host.me));
        }
    });
    found
}

/// Returns the primaries that would acknowledge their entire log, each with the number of replicas
/// that it waits for, including itself.
#[must_use]
pub fn acknowledging_replicas(clock: Clock) -> Vec<(ShardId, ServerRef, usize)> {
    let mut found = Vec::new();
    each(|host, hosted| {
        let shard = hosted.shard.lock();
        let last = shard.ticket(shard.epoch());
        let settles = |repeated| {
            let mut ticket = last;
            ticket.duplicate = repeated;
            shard.settle(&ticket, contact(host, clock)) == CommitStatus::Acknowledged
        };
        if settles(false) || settles(true) {
            found.push((hosted.key.shard, host.me, shard.replicas().count() + 1));
        }
    });
    found
}

/// Returns all replicas of all servers.
#[must_use]
pub fn replicas() -> Vec<Replica> {
    let mut replicas = Vec::new();
    each(|host, hosted| {
        let mut shard = hosted.shard.lock();
        while shard.state().is_rewriting() {
            shard.continue_rewrite();
        }
        replicas.push(Replica {
            server: host.me,
            job: hosted.key.job,
            shard: hosted.key.shard,
            epoch: shard.epoch(),
            serves: matches!(shard.role(), Role::Primary(_)),
            last: shard.last(),
            digest: shard.state().digest(),
        });
    });
    replicas
}
