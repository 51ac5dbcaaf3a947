//! Shards return to the desired replica count automatically: under load, a lost backup is rebuilt
//! from a snapshot and the log that follows it.

use anyhow::{Context, Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, TestCluster};
use downpour_core::id::ShardId;
use downpour_local::testing::wait_for_async;
use downpour_probe::Probe;

const JOB: &str = "replaced";
const SHARDS: u32 = 8;

#[test]
#[ignore = "slow"]
fn lost_backup_is_replaced_under_load() -> Result<()> {
    let mut cluster = TestCluster::start(3)?;
    let job = downpour_probe::job(JOB, SHARDS, 2);
    let mut probe = cluster.runtime.block_on(Probe::join(&cluster.coordinators, &job, 0))?;
    cluster.runtime.block_on(probe.push_until(|tally| tally.acknowledged >= 500))?;

    cluster.push_during(&mut probe, lose_and_replace)?;
    cluster.verify_exactly_once(probe)?;
    cluster.stop()
}

/// Kills each server in turn, and waits for the shards to be fully replicated again in between.
fn lose_and_replace(cluster: &mut TestCluster) -> Result<()> {
    // After the first crash, every shard must be replicated to both remaining servers. After the
    // second, one server has the only replica of every shard.
    let (first, _) = cluster.primary(JOB, ShardId(0))?;
    cluster.processes.servers[first].kill().context("kill the first server")?;
    all_in_sync(cluster).context("after the first loss")?;
    let (second, _) = cluster.primary(JOB, ShardId(0))?;
    cluster.processes.servers[second].kill().context("kill the second server")?;
    // The server restarts empty and rejoins the in-sync sets.
    cluster.processes.servers[first].start()?;
    cluster.processes.servers[first].wait_ready(DEADLINE)?;
    all_in_sync(cluster).context("after restarting the first server")?;
    let third = (0..3).find(|index| ![first, second].contains(index)).context("three servers")?;
    cluster.processes.servers[third].kill().context("kill the third server")?;
    let (last, _) = cluster.primary(JOB, ShardId(0))?;
    ensure!(last != second, "the primary is a dead server");
    Ok(())
}

fn all_in_sync(cluster: &TestCluster) -> Result<()> {
    let replicated = || async {
        let status = cluster.coordinators.cluster().await.ok()?;
        let view = cluster.coordinators.job(JOB).await.ok()?;
        let alive = |server: downpour_core::id::ServerRef| {
            status.nodes.iter().any(|node| {
                node.alive && node.node == server.node.0 && node.incarnation == server.incarnation.0
            })
        };
        let two = |route: &downpour_core::routing::ShardRoute| {
            route.in_sync.len() == 2 && route.in_sync.iter().all(|&replica| alive(replica))
        };
        view.shards.iter().all(two).then_some(())
    };
    cluster.runtime.block_on(wait_for_async(
        "every shard to have two in-sync replicas",
        DEADLINE,
        replicated,
    ))
}
