//! Planned restarts lose nothing, even if peers cannot reach the new server
//! (docs/internals/protocol.md 8.9).

use anyhow::{Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, Setup, TestCluster};
use downpour_local::testing::wait_for_async;
use downpour_local::{Process, stop_all};
use downpour_probe::Probe;

/// Nothing listens here. A proxy that forwards to it acts like a stale DNS answer.
const STALE_ADDRESS: &str = "127.0.0.1:1";

/// Starts two servers and a job that has no checkpoint schedule.
fn start(replicas: u32, save_to: &str, save_timeout_ms: &str) -> Result<(TestCluster, Probe)> {
    let server_args = ["--save-to", save_to, "--save-timeout-ms", save_timeout_ms];
    let cluster = TestCluster::launch(&Setup {
        servers: 2,
        proxied: true,
        coordinator_args: ["--lease-ms", "3500"].map(String::from).into(),
        server_args: server_args.map(String::from).into(),
        ..Setup::default()
    })?;
    let job = downpour_probe::job("restarted", 8, replicas);
    let mut probe = cluster.runtime.block_on(Probe::join(&cluster.coordinators, &job, 0))?;
    cluster.runtime.block_on(probe.push_until(|tally| tally.acknowledged >= 200))?;
    Ok((cluster, probe))
}

fn wait_for_readiness(cluster: &TestCluster, server: usize, expected: &str) -> Result<()> {
    let matches = || async {
        let readiness = cluster.processes.servers[server].readiness();
        readiness.err().as_deref().unwrap_or("ready").contains(expected).then_some(())
    };
    cluster.runtime.block_on(wait_for_async(expected, DEADLINE, matches))
}

#[test]
fn rolling_restart_with_stale_addresses_loses_nothing() -> Result<()> {
    let store = tempfile::tempdir()?;
    let (mut cluster, mut probe) =
        start(2, &format!("file://{}", store.path().display()), "50000")?;
    cluster.push_during(&mut probe, |cluster| {
        let proxy = cluster.proxies.len() - 1;
        cluster.processes.servers[1].stop(DEADLINE)?;
        ensure!(store.path().read_dir()?.next().is_none(), "replicated shards need no checkpoint");
        cluster.proxies[proxy].forward_to(STALE_ADDRESS);
        cluster.processes.servers[1].start()?;
        wait_for_readiness(cluster, 1, "replicas of 8 under-replicated shards")?;

        // An orchestrator that ignores readiness stops the server that has the only replicas.
        cluster.processes.servers[0].stop(DEADLINE)?;
        cluster.proxies[proxy].forward_to(cluster.processes.servers[1].address());
        cluster.processes.servers[0].start()?;
        let replicated = || async {
            let view = cluster.coordinators.job("restarted").await.ok()?;
            view.shards.iter().all(|route| route.in_sync.len() == 2).then_some(())
        };
        cluster.runtime.block_on(wait_for_async(
            "two replicas of every shard",
            DEADLINE,
            replicated,
        ))?;
        (0..2).try_for_each(|server| wait_for_readiness(cluster, server, "ready"))
    })?;
    cluster.verify_exactly_once(probe)?;
    cluster.discard();
    Ok(())
}

#[test]
fn servers_that_stop_together_save_their_shards() -> Result<()> {
    let store = tempfile::tempdir()?;
    let (mut cluster, mut probe) =
        start(2, &format!("file://{}", store.path().display()), "50000")?;
    cluster.push_during(&mut probe, |cluster| {
        let errors = stop_all(cluster.processes.servers.iter_mut(), DEADLINE);
        ensure!(errors.is_empty(), "{errors:?}");
        Ok(cluster.processes.servers.iter_mut().try_for_each(Process::start)?)
    })?;
    cluster.verify_exactly_once(probe)?;
    cluster.discard();
    Ok(())
}

#[test]
fn stop_fails_if_last_replicas_cannot_be_saved() -> Result<()> {
    let store = tempfile::tempdir()?;
    let (mut cluster, probe) = start(1, &format!("file://{}", store.path().display()), "1000")?;
    // A file takes the place of the job's checkpoint directory.
    std::fs::write(store.path().join("restarted"), "")?;
    let server = &mut cluster.processes.servers[0];
    ensure!(server.stop(DEADLINE).is_err(), "the exit status must report the loss");
    ensure!(server.tail().contains("last replicas of job \"restarted\" unsaved"), server.tail());
    drop(probe);
    cluster.discard();
    Ok(())
}
