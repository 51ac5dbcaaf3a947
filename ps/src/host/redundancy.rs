//! Keeps planned restarts from losing data (docs/internals/protocol.md 8.9).
//!
//! A new server is not ready until it has received the replicas that the cluster lacks, which
//! pauses a rolling update. A server that is stopped with the last replica of a shard has the job
//! checkpointed before it exits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use downpour_core::cluster::view::Admission;
use downpour_core::id::{JobId, ServerRef};
use downpour_core::routing::ShardRoute;
use downpour_proto::v1;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, warn};

use crate::host::membership::request_id;
use crate::host::server_state::ServerState;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A peer that does not respond to a ping within this time is assumed to lose its replicas.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Generous, because the leader opens the checkpoint store before it answers.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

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
/// Pushes to those jobs are answered with a retryable error from now on, so the checkpoint contains
/// every acknowledged push, and clients continue without a rollback once the shards are restored.
///
/// # Errors
/// A checkpoint did not complete within `save_timeout_ms`.
pub(crate) async fn save_last_replicas(server: &Arc<ServerState>) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_millis(server.process.config.save_timeout_ms);
    // Other servers may fail during a save, which puts further jobs at risk.
    loop {
        let jobs = freeze_jobs_at_risk(server, &survivors(server).await);
        if jobs.is_empty() {
            return Ok(());
        }
        let saved = join_all(jobs.into_iter().map(|job| save(server, job, deadline))).await;
        saved.into_iter().collect::<anyhow::Result<()>>()?;
    }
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

/// Stops pushes to the jobs that would lose updates if this server exited now, and returns them.
fn freeze_jobs_at_risk(server: &ServerState, survivors: &BTreeSet<ServerRef>) -> BTreeSet<JobId> {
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
            && let Some(route) = view.route(replica.key.shard)
            && route.in_sync.contains(&server.me)
            && !route.in_sync.iter().any(survives)
        {
            jobs.insert(view.job);
        }
    }
    for replica in replicas.iter().filter(|replica| jobs.contains(&replica.key.job)) {
        let _shard = replica.shard.lock();
        replica.frozen.store(true, Ordering::Relaxed);
    }
    jobs
}

/// Retries until the deadline: another checkpoint may be in progress, or an election.
async fn save(server: &ServerState, job: JobId, deadline: Instant) -> anyhow::Result<()> {
    let name = server.view(job).map(|view| view.spec.name.clone()).unwrap_or_default();
    info!(job = name, "saving the last replicas of a job before stopping");
    let mut cause = anyhow!("the checkpoint is still in progress; raise --save-timeout-ms");
    let mut at_freeze = None;
    while let Ok(attempt) = timeout_at(deadline, checkpoint(server, job, &mut at_freeze)).await {
        match attempt {
            Ok(()) => return Ok(()),
            Err(error) => cause = error,
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(cause.context(format!(
        "stopped with the last replicas of job {name:?} unsaved, so their updates since the last \
         checkpoint are lost"
    )))
}

/// Makes one attempt to get a checkpoint that started after the job was frozen. The first attempt
/// records the job's checkpoints in `at_freeze`.
///
/// Servers that stop together must share a checkpoint, because the first one to exit takes shards
/// with it that a second checkpoint would need.
async fn checkpoint(
    server: &ServerState,
    job: JobId,
    at_freeze: &mut Option<v1::JobCheckpoints>,
) -> anyhow::Result<()> {
    if at_freeze.is_none() {
        *at_freeze = checkpoints(server, job).await?.map(|(_, state)| state);
        // Let the other stopping servers freeze before any of them starts the checkpoint.
        sleep(POLL_INTERVAL).await;
    }
    let Some((name, before)) = checkpoints(server, job).await? else { return Ok(()) };
    if at_freeze.as_ref().is_some_and(|at_freeze| has_later_checkpoint(&before, at_freeze)) {
        info!(job = name, "saved the last replicas");
        return Ok(());
    }
    let locations = [
        before.schedule.map(|schedule| schedule.uri),
        before.complete.map(|complete| complete.uri),
        Some(server.process.config.save_to.clone()),
    ];
    let Some(uri) = locations.into_iter().flatten().find(|uri| !uri.is_empty()) else {
        warn!(
            job = name,
            "discarding the last replicas of a job that has no checkpoint location; start servers \
             with --save-to to keep such jobs"
        );
        return Ok(());
    };
    ensure!(before.open.is_none(), "another checkpoint is in progress; raise --save-timeout-ms");
    let request_id = request_id();
    let incremental = true;
    let request = v1::CreateCheckpointRequest {
        job: job.0,
        uri,
        incremental,
        request_id,
        barrier_timeout_ms: 0,
    };
    let created = server.process.coordinators.call(CALL_TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.create_checkpoint(request).await }
    });
    let created = created.await.map_err(|status| anyhow!("{}", status.message()));
    let checkpoint = created.context("cannot start a checkpoint")?.into_inner().checkpoint;
    while let Some((_, now)) = checkpoints(server, job).await? {
        if now.complete.is_some_and(|complete| complete.checkpoint == checkpoint) {
            info!(job = name, checkpoint, "saved the last replicas");
            break;
        }
        if now.open.and_then(|open| open.spec).is_none_or(|open| open.checkpoint != checkpoint) {
            bail!("checkpoint {checkpoint} failed: {}", now.failed.unwrap_or_default().error);
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns true if `now` has a complete checkpoint that had not started in the `earlier` state.
fn has_later_checkpoint(now: &v1::JobCheckpoints, earlier: &v1::JobCheckpoints) -> bool {
    let open = earlier.open.as_ref().and_then(|open| open.spec.as_ref());
    now.complete.as_ref().is_some_and(|complete| {
        open.is_none_or(|open| open.checkpoint != complete.checkpoint)
            && earlier.complete.as_ref().is_none_or(|old| old.created_ms < complete.created_ms)
    })
}

/// Returns the job's name and committed checkpoint state, or `None` if the job was deleted.
async fn checkpoints(
    server: &ServerState,
    job: JobId,
) -> anyhow::Result<Option<(String, v1::JobCheckpoints)>> {
    let cluster = server.process.coordinators.call(CALL_TIMEOUT, |mut client| async move {
        client.get_cluster(v1::GetClusterRequest::default()).await
    });
    let cluster = cluster.await.map_err(|status| anyhow!("{}", status.message()));
    let mut jobs = cluster.context("cannot reach a coordinator")?.into_inner().jobs.into_iter();
    Ok(jobs.find_map(|status| {
        let spec = status.view.filter(|view| view.job == job.0)?.spec?;
        Some((spec.name, status.checkpoints.unwrap_or_default()))
    }))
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
            assert_eq!(freeze_jobs_at_risk(&host, &survivors).len(), jobs);
        }
    }
}
