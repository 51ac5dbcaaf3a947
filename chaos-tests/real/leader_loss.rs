//! Losing the coordinator leader does not pause a healthy data plane.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, Setup, TestCluster};
use downpour_chaos_tests::faults::Scenario;
use downpour_chaos_tests::scenario::{Options, run};
use downpour_probe::{Probe, Tally};

/// The shortest lease that coordinators accept.
const LEASE: Duration = Duration::from_secs(3);
/// Number of pushes that show that the servers still acknowledge.
const PUSHES: u64 = 500;

#[test]
#[ignore = "slow"]
fn pushes_continue_while_leaders_are_killed() -> Result<()> {
    let options = Options { duration: Duration::from_secs(15), seed: 1, ..Options::default() };
    let report = run(Scenario::KillCoordinator, &options)?;
    ensure!(report.passed(), "{report:?}");
    ensure!(report.client_errors + report.pushes_unknown == 0, "{report:?}");
    ensure!(report.leader_changes > 0 && report.pushes_acked > 0, "{report:?}");
    Ok(())
}

#[test]
fn pushes_and_pulls_continue_without_a_quorum() -> Result<()> {
    let lease_ms = LEASE.as_millis().to_string();
    let mut cluster = TestCluster::launch(&Setup {
        servers: 2,
        coordinator_args: vec!["--lease-ms".into(), lease_ms],
        ..Setup::default()
    })?;
    let job = downpour_probe::job("leaderless", 8, 2);
    let mut probe = cluster.runtime.block_on(Probe::join(&cluster.coordinators, &job, 0))?;
    cluster.runtime.block_on(probe.push_until(|tally| tally.acknowledged >= 200))?;

    // The remaining coordinator is not a majority, so anything that needs a leader blocks forever.
    let leader = cluster.leader()?;
    let dead = [leader, (leader + 1) % cluster.processes.coordinators.len()];
    dead.iter().try_for_each(|&index| cluster.processes.coordinators[index].kill())?;
    // A shard with two in-sync replicas needs no lease, so servers keep acknowledging after all
    // leases have expired.
    let began = Instant::now();
    let mut goal = None;
    let enough = |tally: &Tally| {
        let now = tally.acknowledged;
        let acknowledged = began.elapsed() > 2 * LEASE && now >= *goal.get_or_insert(now + PUSHES);
        acknowledged || tally.client_errors > 0
    };
    cluster.runtime.block_on(probe.push_until(enough))?;
    cluster.runtime.block_on(probe.counters()).context("pull without a leader")?;

    dead.iter().try_for_each(|&index| cluster.processes.coordinators[index].start())?;
    for index in dead {
        cluster.processes.coordinators[index].wait_ready(DEADLINE)?;
    }
    cluster.verify_exactly_once(probe)?;
    cluster.stop()
}
