//! Keeps planned restarts from losing data (docs/internals/protocol.md 8.9).
//!
//! A new server is not ready until it has received the replicas that the cluster lacks, which
//! pauses a rolling update. A server that is stopped with the last replica of a shard has the job
//! checkpointed before it exits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use downpour_core::cluster::view::Admission;
use downpour_core::id::{JobId, ServerRef};
use downpour_core::routing::ShardRoute;
use downpour_proto::v1;
use futures::future::join_all;
use tokio::time::{Instant, timeout};

use crate::host::final_save::{freeze, report_stopped, save};
use crate::host::server_state::ServerState;

/// A peer that does not respond to a ping within this time is assumed to lose its replicas.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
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

/// Checkpoints every job that has a shard whose last replica is on this server.
///
/// Pushes to those jobs are first answered with a retryable error, so the checkpoint contains every
/// acknowledged push, and clients continue without a rollback once the shards are restored.
///
/// # Errors
/// A checkpoint did not complete within `save_timeout_ms`.
pub(crate) async fn save_last_replicas(server: &Arc<ServerState>) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_millis(server.process.config.save_timeout_ms);
    // Other servers may fail during a save, which puts further jobs at risk.
    loop {
        let jobs = jobs_at_risk(server, &survivors(server).await);
        if jobs.is_empty() {
            stop_all_replicas(server).await;
            return Ok(());
        }
        let saved = join_all(jobs.into_iter().map(|job| save(server, job, deadline))).await;
        saved.into_iter().collect::<anyhow::Result<()>>()?;
    }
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

/// Returns the peers that will keep their replicas after this server exits.
///
/// The view alone does not show that a peer is stopping or has just exited, so each peer is asked.
/// A server fails pings before it sends any, so two stopping servers never rely on each other.
async fn survivors(server: &ServerState) -> BTreeSet<ServerRef> {
    let views = server.views();
    let routes = views.iter().flat_map(|view| &view.shards);
    let routes = routes.filter(|route| route.in_sync.contains(&server.me));
    let peers: BTreeSet<ServerRef> = routes.flat_map(|route| route.others(server.me)).collect();
    let pings = peers.into_iter().map(|peer| async move {
        server.peers.admission(peer).filter(|&admission| admission != Admission::Draining)?;
        let mut client = server.peers.replica(&server.peers.address(peer).ok()?).ok()?;
        let ping = client.ping(v1::PingRequest { incarnation: peer.incarnation.0, released: None });
        matches!(timeout(PING_TIMEOUT, ping).await, Ok(Ok(_))).then_some(peer)
    });
    join_all(pings).await.into_iter().flatten().collect()
}

/// Returns the jobs that would lose updates if this server exited now.
fn jobs_at_risk(server: &ServerState, survivors: &BTreeSet<ServerRef>) -> BTreeSet<JobId> {
    let replicas = server.all();
    let mut jobs = BTreeSet::new();
    for replica in replicas.iter().filter(|replica| !replica.frozen.load(Ordering::Relaxed)) {
        // A primary stops waiting for a removed backup before the removal appears in its view.
        let survives = |peer: &ServerRef| {
            let shard = replica.shard.lock();
            let waited_for = shard.replicas().any(|(backup, _)| backup == *peer);
            survivors.contains(peer) && (waited_for || shard.wait_set().is_none())
        };
        if let Some(view) = server.view(replica.key.job).filter(|view| !view.variables.is_empty())
            && !view.requests.temporary
            && let Some(route) = view.route(replica.key.shard)
            && route.in_sync.contains(&server.me)
            && !route.in_sync.iter().any(survives)
        {
            jobs.insert(view.job);
        }
    }
    jobs
}

#[cfg(test)]
mod tests {
    use downpour_core::cluster::view::JobView;

    use super::*;
    use crate::shard::tests::fixture::{route, server, view};
    use crate::test_support::serving;

    #[tokio::test]
    async fn only_a_responsive_in_sync_backup_makes_a_save_needless() {
        for (responds, removed, jobs) in [(true, false, 0), (false, false, 1), (true, true, 1)] {
            let (host, _) = serving();
            host.on_view(JobView::clone(&view(2, route(1, 2, 1, &[1, 2]))));
            if removed {
                host.with(&host.all()[0], |shard| shard.on_route(&route(1, 3, 1, &[1])));
            }
            let survivors = BTreeSet::from_iter(responds.then_some(server(2)));
            assert_eq!(jobs_at_risk(&host, &survivors).len(), jobs);
        }
    }
}
