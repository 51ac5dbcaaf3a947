//! Expires rows, and shrinks tables to a lowered budget, in the background.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use tokio::time::{sleep, timeout};

use crate::host::hosted::Hosted;
use crate::host::server_state::ServerState;

/// Interval between checks for pending work.
const INTERVAL: Duration = Duration::from_millis(250);
/// Pause after each page, which takes about as long, so that requests get the shard and the CPU.
const PAUSE: Duration = Duration::from_millis(1);
/// Time after which a checkpoint stops waiting for evictions, and saves the remaining rows too.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs until the incarnation ends.
pub(crate) async fn run(server: Arc<ServerState>) {
    loop {
        let mut all = server.all();
        all.sort_by_key(|hosted| hosted.key);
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

/// Does one page of work. Returns true if more may be pending.
fn step(server: &Arc<ServerState>, hosted: &Arc<Hosted>) -> bool {
    let seconds = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    !server.log_is_full()
        && server.with(hosted, |shard| {
            !hosted.frozen.load(Ordering::Relaxed) && shard.evict_pending(seconds)
        })
}
