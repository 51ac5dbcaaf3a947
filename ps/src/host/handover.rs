//! Moves the last replicas of a job that cannot be saved to other servers, before this one stops
//! (docs/internals/protocol.md 8.9).
//!
//! These are ordinary moves. A drain would also move the replicas that are not at risk, and would
//! leave the server cordoned when it returns.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use downpour_core::id::{JobId, ServerRef, ShardId};
use downpour_proto::v1::operator_client::OperatorClient;
use downpour_proto::v1::{self, shard_placement::Placing};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::info;

use crate::host::server_state::ServerState;
use crate::host::survivors::{responsive, shards_at_risk, survivors};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long no replica may be on its way. This covers an election, and a report of free memory.
const PATIENCE: Duration = Duration::from_secs(5);

/// Returns once every shard of `job` on this server has an in-sync replica on one that goes on.
///
/// # Errors
/// Fails if no server takes the replicas, or if the deadline passes.
pub(crate) async fn hand_over(
    server: &ServerState,
    job: JobId,
    deadline: Instant,
) -> anyhow::Result<()> {
    let handing = async {
        let mut moved_at = Instant::now();
        loop {
            let at_risk = shards_at_risk(server, &survivors(server).await);
            let at_risk = at_risk.into_iter().filter(|key| key.job == job);
            let shards = BTreeSet::from_iter(at_risk.map(|key| key.shard));
            if shards.is_empty() {
                info!(%job, "other servers have taken over the last replicas");
                return Ok(());
            }
            let takers = responsive(server, server.peers.open(server.me)).await;
            ensure!(!takers.is_empty(), "no other server is running that accepts replicas");
            let started = start_moves(server, job, &shards, &takers).await;
            if is_under_way(server, job, &shards, &takers) {
                moved_at = Instant::now();
            } else if moved_at.elapsed() > PATIENCE {
                started?;
                return Err(anyhow!("no other server has room for them"));
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let timed_out = |_| anyhow!("they are still being moved; raise --save-timeout-ms");
    timeout_at(deadline, handing).await.map_err(timed_out)?
}

/// Returns true if one of `shards` is being copied to one of `takers`, or waits for its turn.
fn is_under_way(
    server: &ServerState,
    job: JobId,
    shards: &BTreeSet<ShardId>,
    takers: &BTreeSet<ServerRef>,
) -> bool {
    let Some(view) = server.view(job) else { return false };
    shards.iter().filter_map(|&shard| view.route(shard)).any(|route| {
        let mut targets = route.learner.into_iter().chain(route.moving.map(|moving| moving.to));
        targets.any(|target| takers.contains(&target))
    })
}

/// Starts the moves of `shards` that a drain of this server would make.
async fn start_moves(
    server: &ServerState,
    job: JobId,
    shards: &BTreeSet<ShardId>,
    takers: &BTreeSet<ServerRef>,
) -> anyhow::Result<()> {
    let coordinators = &server.process.coordinators;
    let failed = |status: tonic::Status| anyhow!("{}", status.message());
    // The leader does not know which of the other servers are stopping too.
    let stopping = server.peers.open(server.me).into_iter().filter(|peer| !takers.contains(peer));
    let drain = stopping.chain([server.me]).map(|leaving| leaving.node.0).collect();
    let request = v1::PlanPlacementRequest { drain, ..v1::PlanPlacementRequest::default() };
    let plan = coordinators.at_leader(CALL_TIMEOUT, |connection| {
        let request = request.clone();
        async move { OperatorClient::new(connection).plan_placement(request).await }
    });
    let plan = plan.await.map_err(failed).context("cannot plan their moves")?;
    let mut placements = plan.into_inner().placements;
    placements.retain(|placement| {
        let is_own = |moving: &v1::ShardMove| moving.from == Some(server.me.into());
        placement.job == job.0
            && shards.contains(&ShardId(placement.shard))
            && matches!(&placement.placing, Some(Placing::Move(moving)) if is_own(moving))
    });
    if placements.is_empty() {
        return Ok(());
    }
    for placement in &mut placements {
        placement.reason = format!("{} is stopping", server.process.config.name);
    }
    let request = v1::PlaceShardsRequest { placements };
    let place = coordinators.at_leader(CALL_TIMEOUT, |connection| {
        let request = request.clone();
        async move { OperatorClient::new(connection).place_shards(request).await }
    });
    place.await.map(drop).map_err(failed).context("cannot start their moves")
}
