//! Kills the only replica of some shards under load. The shards roll back to the last checkpoint,
//! and the client reports exactly which pushes were lost.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, Setup, TestCluster};
use downpour_client::{Job, PushBatch, RowGradients, Session, SessionOptions, TableRows};
use downpour_core::id::{ShardId, VariableId};
use downpour_local::testing::wait_for_async;
use downpour_probe::{counting_table, job};

const NAME: &str = "rollback";
const SHARDS: u32 = 8;
/// A lost shard is rolled back no earlier than one lease after the loss.
const LEASE_MS: &str = "3500";

/// Adds 1 to each row in `serials`, one push per row, and returns the shard of each row.
async fn count(
    session: &Session,
    table: VariableId,
    serials: std::ops::Range<u64>,
) -> Result<BTreeMap<u64, ShardId>> {
    let mut tickets = Vec::new();
    for serial in serials {
        let rows = RowGradients { variable: table, keys: &[serial], gradients: (&[-1.0]).into() };
        let batch = PushBatch { clock: serial + 1, rows: vec![rows], ..PushBatch::default() };
        tickets.push((serial, session.push(&batch).await?));
    }
    let mut shards = BTreeMap::new();
    for (serial, ticket) in tickets {
        let outcome = ticket.await.context("wait for the outcome of a push")?;
        let (&shard, _) = outcome.lsns.first_key_value().context("the push reached no shard")?;
        shards.insert(serial, shard);
    }
    Ok(shards)
}

#[test]
fn rollback_reports_exactly_the_pushes_since_the_checkpoint() -> Result<()> {
    let setup = Setup {
        servers: 3,
        coordinator_args: ["--lease-ms", LEASE_MS].map(String::from).into(),
        ..Setup::default()
    };
    let mut cluster = TestCluster::launch(&setup)?;
    let coordinators = cluster.coordinators.clone();
    let uri = format!("file://{}", cluster.checkpoints().display());
    let (session, table, mut shards) = cluster.runtime.block_on(async {
        let options = SessionOptions { deadline: DEADLINE, ..SessionOptions::worker("counter") };
        let job = Job::Create(job(NAME, SHARDS, 1));
        let session = Session::open(&coordinators, &job, options).await?;
        let table = session.define(&[counting_table("probe/serials")]).await?[0].variable.id;
        let mut shards = count(&session, table, 0..200).await?;
        let started = coordinators.create_checkpoint(session.job(), &uri, false).await?;
        let job = session.job();
        let name = started.checkpoint;
        let ended = coordinators.wait_for_checkpoint(job, &name, DEADLINE, |_| {}).await?;
        ensure!(ended.error.is_empty(), "{}", ended.error);
        shards.extend(count(&session, table, 200..400).await?);
        anyhow::Ok((session, table, shards))
    })?;

    let (victim, _) = cluster.primary(NAME, ShardId(0))?;
    let gone = &mut cluster.processes.servers[victim];
    gone.kill()?;
    gone.start()?;
    cluster.runtime.block_on(async {
        // The client keeps pushing during the rollback.
        shards.extend(count(&session, table, 400..600).await?);
        session.flush().await?;
        let recovered = || async {
            let view = coordinators.job(NAME).await.ok()?;
            view.shards.iter().all(|route| route.primary.is_some()).then_some(view)
        };
        let view = wait_for_async("every shard to have a primary", DEADLINE, recovered).await?;
        let rolled_back_shards: Vec<ShardId> = (0..SHARDS)
            .map(ShardId)
            .filter(|&one| view.requests.rollback_epoch(one).is_some())
            .collect();
        ensure!(
            rolled_back_shards.contains(&ShardId(0)) && rolled_back_shards.len() < SHARDS as usize,
            "{rolled_back_shards:?}"
        );

        // The clock of a push is its serial plus one.
        let lost = session.rolled_back();
        let is_lost = |serial: u64, shard: ShardId| {
            let in_range = |(first, last): (u64, u64)| (first..=last).contains(&(serial + 1));
            lost.iter().any(|lost| lost.shard == shard && lost.clocks.is_some_and(in_range))
        };
        let keys: Vec<u64> = (0..600).collect();
        let mut values = vec![0.0; keys.len()];
        let rows = TableRows { variable: table, keys: &keys, values: &mut values };
        session.pull(&mut [rows], None).await?;
        for (&serial, &shard) in &shards {
            let reported_lost = is_lost(serial, shard);
            let value = values[serial as usize];
            ensure!(
                value == if reported_lost { 0.0 } else { 1.0 },
                "{serial} of shard {shard}: {value}, {lost:?}"
            );
            let since = (200..400).contains(&serial) && rolled_back_shards.contains(&shard);
            ensure!(reported_lost == since, "{serial} of shard {shard}: {lost:?}");
        }
        ensure!(
            lost.iter().map(|lost| lost.last + 1 - lost.first).sum::<u64>() > 0,
            "no push was rolled back"
        );
        let reported = || async {
            let cluster = coordinators.cluster().await.ok()?;
            let mut sessions = cluster.jobs.into_iter().flat_map(|job| job.sessions);
            let reported = sessions.find_map(|session| session.progress)?.rolled_back;
            (reported.len() == lost.len()).then_some(())
        };
        wait_for_async("the rollback to appear in the cluster status", DEADLINE, reported).await
    })?;
    drop(session);
    cluster.stop()
}
