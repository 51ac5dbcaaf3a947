//! Minimal end-to-end test: an acknowledged push survives the crash of its primary, and a retry of
//! it is deduplicated.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, TestCluster};
use downpour_client::{Job, Session, SessionOptions, TableRows};
use downpour_core::cluster::view::JobView;
use downpour_core::id::ShardId;
use downpour_local::testing::wait_for_async;
use downpour_probe::{Probe, counting_table};
use downpour_proto::access::Role;
use downpour_proto::v1;
use downpour_proto::v1::push_part_response::Result as PartResult;

const KEY: u64 = 42;

#[test]
fn acked_push_survives_failover_and_retry_is_deduplicated() -> Result<()> {
    let mut cluster = TestCluster::start(2)?;
    let job = downpour_probe::job("skeleton", 1, 2);
    let (session, table) = cluster.runtime.block_on(async {
        let options = SessionOptions::worker("skeleton");
        let session = Session::open(&cluster.coordinators, &Job::Create(job), options).await?;
        let table = session.define(&[counting_table("count")]).await?.remove(0).variable.id;
        anyhow::Ok((session, table))
    })?;

    // Open a separate session and build its only push by hand, so that the test can resend the same
    // bytes.
    let by_hand = cluster.runtime.block_on(async {
        let job = session.job();
        let reply =
            cluster.coordinators.open_session(job, "by hand", v1::SessionKind::Worker).await?;
        anyhow::Ok(reply.session)
    })?;
    let update = v1::Update {
        variable: table.0,
        body: Some(v1::update::Body::Rows(v1::RowGradients {
            keys: KEY.to_le_bytes().to_vec().into(),
            gradients: (-1f32).to_le_bytes().to_vec().into(),
        })),
        ..Default::default()
    };
    let push = |epoch: u64, incarnation: u64, view: &JobView| v1::PushRequest {
        request: 1,
        job: view.job.0,
        session: by_hand,
        incarnation,
        view_version: view.version,
        clock: 0,
        parts: vec![v1::PushPart {
            shard: 0,
            epoch,
            sequence: 1,
            updates: vec![update.clone()],
            ..Default::default()
        }],
        ..Default::default()
    };

    let first = cluster.runtime.block_on(send_until_done(&session, &push))?;
    ensure!(!first.repeated && first.rejection.is_none(), "the first push: {first:?}");

    let (victim, epoch) = cluster.primary("skeleton", ShardId(0))?;
    cluster.processes.servers[victim].kill()?;

    let again = cluster.runtime.block_on(send_until_done(&session, &push))?;
    ensure!(again.repeated && again.rejection.is_none(), "the retry: {again:?}");
    let (survivor, promoted) = cluster.primary("skeleton", ShardId(0))?;
    ensure!(survivor != victim && promoted > epoch, "epoch {epoch}, then {promoted}");

    let mut value = [0.0];
    let rows = TableRows { variable: table, keys: &[KEY], values: &mut value };
    cluster.runtime.block_on(session.pull(&mut [rows], None))?;
    ensure!(value == [1.0], "the push should be applied once, found {value:?}");
    cluster.runtime.block_on(session.close())?;
    cluster.stop()
}

#[test]
fn failover_neither_loses_nor_duplicates_pushes() -> Result<()> {
    let mut cluster = TestCluster::start(2)?;
    let job = downpour_probe::job("failover", 8, 2);
    let mut probe = cluster.runtime.block_on(Probe::join(&cluster.coordinators, &job, 0))?;

    cluster.runtime.block_on(probe.push_until(|tally| tally.acknowledged >= 200))?;
    let (victim, _) = cluster.primary("failover", ShardId(0))?;
    let victim = &mut cluster.processes.servers[victim];
    // Kill the server while pushes are in flight.
    let killed = std::thread::scope(|scope| {
        let pushing = scope.spawn(|| {
            cluster.runtime.block_on(probe.push_until(|tally| tally.acknowledged >= 2_000))
        });
        let killed = victim.kill();
        pushing
            .join()
            .expect("the probe does not panic")
            .and_then(|()| killed.context("kill the server"))
    });
    killed?;

    cluster.verify_exactly_once(probe)?;
    cluster.stop()
}

/// Sends the push to the current primary, on a new stream for each attempt, until it has an
/// outcome.
async fn send_until_done(
    session: &Session,
    push: &impl Fn(u64, u64, &JobView) -> v1::PushRequest,
) -> Result<v1::PushOutcome> {
    let attempt = || async {
        let state = session.state();
        let route = state.route(ShardId(0));
        let primary = route.primary?;
        let channel =
            downpour_proto::transport::grpc::channel(state.address(primary)?, Role::Server).ok()?;
        let request = push(route.epoch.0, primary.incarnation.0, &state.view);
        let requests = tokio_stream::iter([request]);
        let mut client = v1::shard_client::ShardClient::new(channel);
        let replies = tokio::time::timeout(Duration::from_secs(2), async {
            client.push(requests).await.ok()?.into_inner().message().await.ok()?
        });
        match replies.await.ok()??.parts.pop()?.result? {
            PartResult::Done(outcome) => Some(outcome),
            _ => None,
        }
    };
    wait_for_async("the push to be done", DEADLINE, attempt).await
}
