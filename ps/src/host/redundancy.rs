//! Keeps planned restarts from losing data (docs/internals/protocol.md 8.9).
//!
//! A new server is not ready until it has received the replicas that the cluster lacks, which
//! pauses a rolling update. A server that is stopped with the last replica of a shard has the job
//! checkpointed before it exits, or else hands the replica over to another server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use downpour_core::cluster::view::Admission;
use downpour_core::routing::ShardRoute;
use downpour_node::process::Exit;
use downpour_proto::status::EXIT_DISCARDED;
use futures::future::join_all;
use tokio::time::{Instant, timeout};

use crate::host::final_save::{freeze, report_stopped, save};
use crate::host::server_state::ServerState;
use crate::host::survivors::{shards_at_risk, survivors};

/// The last report only spares the workers a restart, so it must not hold up the exit for long.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The readiness check: fails while a shard that this server could replicate lacks a replica.
pub(crate) fn check(server: &ServerState) -> Result<(), String> {
    // A coordinator that lags behind may send a view from before this server registered, in which
    // the previous incarnation still appears to hold its replicas.
    let admission = server.peers.admission(server.me);
    let admission = admission.filter(|_| server.watch_synced.load(Ordering::Relaxed));
    let admission = admission.ok_or("waiting for the cluster state")?;
    if admission != Admission::Open && !server.process.config.uncordon {
        return Ok(());
    }
    let mut missing = 0;
    for view in server.views() {
        let lacks_replica = |route: &&ShardRoute| {
            let live =
                route.in_sync.iter().filter(|&&other| server.peers.admission(other).is_some());
            !route.lost()
                && !route.in_sync.contains(&server.me)
                && live.count() < view.spec.replicas as usize
        };
        missing += view.shards.iter().filter(lacks_replica).count();
    }
    match missing {
        0 => Ok(()),
        _ => Err(format!("waiting for replicas of {missing} under-replicated shards")),
    }
}

/// Checkpoints every job that has a shard whose last replica is on this server. The replicas of a
/// job without a checkpoint location move to other servers instead.
///
/// Pushes to those jobs are first answered with a retryable error, so the checkpoint contains every
/// acknowledged push, and clients continue without a rollback once the shards are restored.
///
/// # Errors
/// A job was neither saved nor handed over within `save_timeout_ms`.
pub(crate) async fn save_last_replicas(server: &Arc<ServerState>) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_millis(server.process.config.save_timeout_ms);
    let mut losses = Vec::new();
    // Other servers may fail during a save, which puts further jobs at risk.
    loop {
        let shards = shards_at_risk(server, &survivors(server).await);
        let jobs = BTreeSet::from_iter(shards.into_iter().map(|key| key.job));
        if jobs.is_empty() {
            break;
        }
        let saved = join_all(jobs.into_iter().map(|job| save(server, job, deadline))).await;
        for loss in saved {
            losses.extend(loss?);
        }
    }
    stop_all_replicas(server).await;
    if losses.is_empty() {
        return Ok(());
    }
    Err(Exit { status: EXIT_DISCARDED, message: losses.join("; ") }.into())
}

/// Reports the replicas that needed no save as stopped too.
///
/// They stay in their in-sync sets for a while. If the other servers stop meanwhile, the
/// coordinators would expect one of these replicas to accept pushes, and take its end for a loss.
async fn stop_all_replicas(server: &ServerState) {
    let jobs = BTreeSet::from_iter(server.all().iter().map(|replica| replica.key.job));
    for &job in &jobs {
        freeze(server, job);
    }
    let reports = jobs.into_iter().map(|job| report_stopped(server, job));
    _ = timeout(REPORT_TIMEOUT, join_all(reports)).await;
}
