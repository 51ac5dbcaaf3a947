//! Expires rows, and shrinks tables to a lowered budget, in the background. Also moves memory
//! between the tables of a full server.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use tokio::time::{sleep, timeout};

use crate::host::hosted::Hosted;
use crate::host::server_state::ServerState;
use crate::shard::state::is_bounded;
use crate::storage::record::Push;

/// Interval between checks for pending work.
const INTERVAL: Duration = Duration::from_millis(250);
/// The same without a bounded table, when the only work is to forget old deletions.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Pause after each page, which takes about as long, so that requests get the shard and the CPU.
const PAUSE: Duration = Duration::from_millis(1);
/// Time after which a checkpoint stops waiting for evictions, and saves the remaining rows too.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs until the incarnation ends.
pub(crate) async fn run(server: Arc<ServerState>) {
    let mut views = server.views_changed.subscribe();
    loop {
        let all = server.sorted_replicas();
        let mut is_idle = true;
        // Shards take turns, so that a large table does not delay the time marks of the others.
        for hosted in all {
            if step(&server, &hosted) {
                is_idle = false;
                sleep(PAUSE).await;
            }
        }
        if is_idle {
            sleep(INTERVAL).await;
            views.mark_unchanged();
            if !server.views().iter().any(|view| view.variables.iter().any(is_bounded)) {
                _ = timeout(IDLE_INTERVAL, views.changed()).await;
            }
        }
    }
}

/// Does the pending work of one shard, so that a checkpoint at the end of a run does not contain
/// the rows that expired with it.
pub(crate) async fn finish(server: &Arc<ServerState>, hosted: &Arc<Hosted>) {
    let working = async {
        while step(server, hosted) {
            sleep(PAUSE).await;
        }
    };
    _ = timeout(FINISH_TIMEOUT, working).await;
}

/// Evicts rows of much larger tables, in any job, for the tables that have no room for `push`.
/// Otherwise the table that filled the server first would keep all of its memory.
pub(crate) fn borrow_memory(server: &Arc<ServerState>, hosted: &Hosted, push: &Push) {
    let mut shard = hosted.shard.lock();
    let peer_headroom = server.peers.headroom(&shard);
    let shortages = shard.shortages(push, server.headroom().min(peer_headroom));
    if shortages.is_empty() {
        return;
    }
    let peers = Vec::from_iter(shard.peers().map(|(peer, _)| peer));
    drop(shard);
    for shortage in shortages {
        // If the backups are full too, the evicted rows must be on the same servers.
        let full_peers = if peer_headroom < shortage.bytes { &peers[..] } else { &[] };
        let offer = |other: Arc<Hosted>| {
            let shard = other.shard.lock();
            let is_there = |full: &_| shard.peers().any(|(peer, _)| peer == *full);
            let lender = shard.lender(shortage).filter(|_| full_peers.iter().all(is_there));
            lender.map(|(bytes, variable)| (bytes, variable, Arc::clone(&other)))
        };
        let offers = server.all().into_iter().filter_map(offer);
        let largest = offers.max_by_key(|(bytes, _, lender)| (*bytes, lender.key));
        let freed = largest.map_or(0, |(_, variable, lender)| {
            server.with(&lender, |shard| match lender.frozen.load(Ordering::Relaxed) {
                true => 0,
                false => shard.lend(variable, shortage.bytes),
            })
        });
        hosted.shard.lock().accept_loan(shortage, freed);
    }
}

/// Does one page of work. Returns true if more may be pending.
fn step(server: &Arc<ServerState>, hosted: &Arc<Hosted>) -> bool {
    let seconds = unix_seconds();
    !server.log_is_full()
        && server.with(hosted, |shard| {
            !hosted.frozen.load(Ordering::Relaxed) && shard.evict_pending(seconds)
        })
}

/// Returns the time that dates rows and deletions.
pub(crate) fn unix_seconds() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}
