//! Moves shards between real servers under load. No push may be lost or applied twice, and no
//! client may see an error.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, TestCluster};
use downpour_core::cluster::view::Admission;
use downpour_core::id::{NodeId, ServerRef};
use downpour_core::routing::{Move, ShardRoute};
use downpour_local::testing::wait_for_async;
use downpour_probe::Probe;
use downpour_proto::v1;
use downpour_proto::v1::shard_placement::Placing;

const JOB: &str = "moved";
const SHARDS: u32 = 6;

/// Runs `change` while a client pushes, then verifies that each push was applied exactly once.
fn under_load(
    cluster: &mut TestCluster,
    replicas: u32,
    change: impl FnOnce(&mut TestCluster) -> Result<()>,
) -> Result<()> {
    let job = downpour_probe::job(JOB, SHARDS, replicas);
    let mut probe = cluster.runtime.block_on(Probe::join(&cluster.coordinators, &job, 0))?;
    cluster.runtime.block_on(probe.push_until(|tally| tally.acknowledged >= 500))?;
    cluster.push_during(&mut probe, change)?;
    cluster.verify_exactly_once(probe)
}

fn routes(cluster: &TestCluster) -> Result<Vec<ShardRoute>> {
    Ok(cluster.runtime.block_on(cluster.coordinators.job(JOB))?.shards)
}

/// Waits until the route of every shard satisfies `condition`.
fn wait_for_routes(
    cluster: &TestCluster,
    what: &str,
    condition: impl Fn(&ShardRoute) -> bool,
) -> Result<Vec<ShardRoute>> {
    let poll = || async {
        let view = cluster.coordinators.job(JOB).await.ok()?;
        view.shards.iter().all(&condition).then_some(view.shards)
    };
    cluster.runtime.block_on(wait_for_async(what, DEADLINE, poll))
}

fn servers(cluster: &TestCluster) -> Result<Vec<(ServerRef, String)>> {
    let status = cluster.runtime.block_on(cluster.coordinators.cluster())?;
    let server = |node: v1::NodeView| {
        let server = v1::ServerRef { node: node.node, incarnation: node.incarnation };
        Ok((ServerRef::try_from(server)?, node.name))
    };
    status.nodes.into_iter().map(server).collect()
}

/// Starts moving the primary replica of every shard to a server without a replica. Retries if the
/// in-sync set changes between reading the route and requesting the move.
fn start_moves(cluster: &TestCluster) -> Result<Vec<Move>> {
    let servers = servers(cluster)?;
    let job = cluster.runtime.block_on(cluster.coordinators.job(JOB))?.job;
    let begin = |(shard, mut route): (u32, ShardRoute)| {
        let began = Instant::now();
        loop {
            let from = route.primary.context("the shard has no primary")?;
            let free = servers.iter().map(|(server, _)| *server);
            let mut free = free.filter(|server| !route.in_sync.contains(server));
            let moving =
                Move { from, to: free.next().context("every server already has a replica")? };
            let placement = v1::ShardPlacement {
                job: job.0,
                shard,
                epoch: route.epoch.0,
                set_version: route.set_version,
                reason: "a test".into(),
                placing: Some(Placing::Move(moving.into())),
            };
            let place = || {
                let placing = cluster.coordinators.place_shards(vec![placement.clone()]);
                let problems = cluster.runtime.block_on(placing)?;
                ensure!(problems.iter().all(String::is_empty), "{problems:?}");
                Ok(moving)
            };
            // The request is idempotent, so a repeat must succeed too.
            let Err(problem) = place() else { return place() };
            let now = routes(cluster)?.swap_remove(shard as usize);
            let changed = (now.epoch, now.set_version) != (route.epoch, route.set_version);
            if !changed || began.elapsed() > DEADLINE {
                return Err(problem);
            }
            route = now;
        }
    };
    (0..).zip(routes(cluster)?).map(begin).collect()
}

#[test]
fn every_primary_moves_under_load() -> Result<()> {
    for replicas in [1, 2] {
        let mut cluster = TestCluster::start(3)?;
        under_load(&mut cluster, replicas, |cluster| {
            let moves = start_moves(cluster)?;
            let routes =
                wait_for_routes(cluster, "every move to finish", |route| route.moving.is_none())?;
            for (Move { from, to }, route) in moves.iter().zip(routes) {
                ensure!(route.primary == Some(*to) && !route.in_sync.contains(from), "{route:?}");
                ensure!(route.in_sync.len() == replicas as usize, "{route:?}");
            }
            Ok(())
        })?;
        let events = cluster.runtime.block_on(cluster.coordinators.events())?;
        let done = events.iter().filter(|event| event.text.ends_with("done")).count();
        ensure!(done == SHARDS as usize, "{events:?}");
        cluster.stop()?;
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn moves_finish_despite_leader_and_server_crashes() -> Result<()> {
    let mut cluster = TestCluster::start(4)?;
    under_load(&mut cluster, 2, |cluster| {
        start_moves(cluster)?;
        let leader = cluster.leader()?;
        cluster.processes.coordinators[leader].kill()?;
        cluster.processes.servers[1].kill()?;
        cluster.processes.coordinators[leader].start()?;
        cluster.processes.servers[1].start()?;
        cluster.processes.servers[1].wait_ready(DEADLINE)?;
        wait_for_routes(
            cluster,
            "every move to finish and every in-sync set to be full",
            |route| route.moving.is_none() && route.learner.is_none() && route.in_sync.len() == 2,
        )?;
        Ok(())
    })?;
    cluster.stop()
}

#[test]
fn server_can_be_drained_refilled_and_removed() -> Result<()> {
    let mut cluster = TestCluster::start(3)?;
    under_load(&mut cluster, 2, |cluster| {
        let drained = servers(cluster)?.into_iter().find(|(_, name)| name == "ps-1");
        let (drained, _) = drained.context("ps-1")?;
        admit(cluster, drained.node, Admission::Draining)?;
        wait_for_routes(cluster, "the server to have no replicas", |route| {
            !route.in_sync.contains(&drained)
        })?;
        let removing = |cluster: &TestCluster| {
            cluster.runtime.block_on(cluster.coordinators.remove_node(drained.node))
        };
        let alive = removing(cluster).err().context("removing a live server should fail")?;
        ensure!(alive.to_string().contains("stop its process"), "{alive}");
        // After the drain is canceled, the server gets its share of the replicas back.
        admit(cluster, drained.node, Admission::Open)?;
        let planned = cluster.runtime.block_on(cluster.coordinators.plan_placement(None))?;
        ensure!(
            !planned.placements.is_empty(),
            "the plan should move replicas to the empty server"
        );
        let placing = cluster.coordinators.place_shards(planned.placements);
        let problems = cluster.runtime.block_on(placing)?;
        ensure!(problems.iter().all(String::is_empty), "{problems:?}");
        let routes =
            wait_for_routes(cluster, "every move to finish", |route| route.moving.is_none())?;
        ensure!(routes.iter().any(|route| route.in_sync.contains(&drained)), "{routes:?}");
        // Drain the server again and remove it permanently.
        admit(cluster, drained.node, Admission::Draining)?;
        wait_for_routes(cluster, "the server to have no replicas", |route| {
            !route.in_sync.contains(&drained)
        })?;
        cluster.processes.servers[1].stop(DEADLINE)?;
        let gone = || async { try_remove(cluster, drained.node).await };
        cluster.runtime.block_on(wait_for_async("the server to be removed", DEADLINE, gone))?;
        cluster.processes.servers.remove(1);
        Ok(())
    })?;
    cluster.stop()
}

fn admit(cluster: &TestCluster, node: NodeId, admission: Admission) -> Result<()> {
    Ok(cluster.runtime.block_on(cluster.coordinators.admit_node(node, admission))?)
}

async fn try_remove(cluster: &TestCluster, node: NodeId) -> Option<()> {
    cluster.coordinators.remove_node(node).await.ok()
}
