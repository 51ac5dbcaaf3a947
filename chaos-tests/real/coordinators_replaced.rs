//! Replaces every coordinator, one at a time and under load, with a new one at a different address.
//! Servers and clients must discover the new coordinators although they were started with the old
//! addresses only.

use anyhow::{Context, Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, TestCluster};
use downpour_core::id::ShardId;
use downpour_local::testing::{wait_for, wait_for_async};
use downpour_probe::Probe;
use downpour_proto::v1;

const JOB: &str = "probed";
const SHARDS: u32 = 8;

#[test]
#[ignore = "slow"]
fn all_coordinators_are_replaced_under_load() -> Result<()> {
    let mut cluster = TestCluster::start(3)?;
    let job = downpour_probe::job(JOB, SHARDS, 2);
    let mut probe = cluster.runtime.block_on(Probe::join(&cluster.coordinators, &job, 0))?;
    cluster.runtime.block_on(probe.push_until(|tally| tally.acknowledged >= 200))?;

    cluster.push_during(&mut probe, replace_all)?;
    cluster.verify_exactly_once(probe)?;
    cluster.stop()
}

fn replace_all(cluster: &mut TestCluster) -> Result<()> {
    for _ in 0..3 {
        let address = cluster.processes.join_coordinator(None)?.address().to_owned();
        let request = v1::AddCoordinatorRequest { id: 0, address, dry_run: false };
        let added = cluster.runtime.block_on(cluster.coordinators.add_coordinator(request))?;
        let is_voter = || async {
            let members = cluster.coordinators.cluster().await.ok()?.members;
            members.iter().any(|one| one.id == added.id && !one.learner).then_some(())
        };
        cluster.runtime.block_on(wait_for_async(
            "the new member to become a voter",
            DEADLINE,
            is_voter,
        ))?;
        remove_one(cluster)?;
    }
    // A successful failover shows that the servers have discovered the new coordinators.
    let (primary, epoch) = cluster.primary(JOB, ShardId(0))?;
    cluster.processes.servers[primary].kill()?;
    let replaced = || async {
        let view = cluster.coordinators.job(JOB).await.ok()?;
        let route = view.route(ShardId(0))?;
        (route.epoch.0 > epoch && route.in_sync.len() == 2).then_some(())
    };
    cluster.runtime.block_on(wait_for_async("another server to take over", DEADLINE, replaced))
}

/// Removes one of the original coordinators, preferring the leader.
fn remove_one(cluster: &mut TestCluster) -> Result<()> {
    let members = cluster.runtime.block_on(cluster.coordinators.cluster())?.members;
    let first = members.iter().filter(|member| member.id <= 3);
    let member =
        first.max_by_key(|member| member.leader).context("no original coordinator is left")?;
    let request = v1::RemoveCoordinatorRequest { id: member.id, dry_run: false };
    let removed = cluster.runtime.block_on(cluster.coordinators.remove_coordinator(request))?;
    ensure!(removed, "the coordinator was not a member");
    let processes = &mut cluster.processes.coordinators;
    let at = processes.iter().position(|process| process.address() == member.address);
    let mut process = processes.remove(at.context("no process matches the removed member")?);
    let status = wait_for("the removed member exits", || process.poll().transpose())?;
    ensure!(status.success(), "the removed member did not exit cleanly: {status}");
    let log = std::fs::read_to_string(process.log())?;
    ensure!(
        log.contains("this member was removed from the group"),
        "the removed member did not log its removal"
    );
    Ok(())
}
