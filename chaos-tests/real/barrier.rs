//! A barrier checkpoint contains the same steps of each client on every shard, and workers resume
//! whether it succeeds or fails (docs/internals/protocol.md 8.8).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, Setup, TestCluster};
use downpour_client::{
    Coordinators, Job, PushBatch, RowGradients, Session, SessionOptions, TableRows,
};
use downpour_core::cluster::checkpoint::BarrierState;
use downpour_core::id::{JobId, ShardId};
use downpour_core::routing::shard_of;
use downpour_local::testing::wait_for_async;
use downpour_probe::{counting_table, job};
use downpour_proto::v1;
use tokio::task::JoinHandle;

const SHARDS: u32 = 16;
const NAME: &str = "steps";
const CLIENTS: u64 = 3;
const IN_FLIGHT_MAX: usize = 8;
/// Number of checkpoints taken without a barrier. Most of them contain only part of some push, but
/// occasionally no push is in flight.
const WITHOUT_BARRIER: usize = 4;

/// Returns one key per shard for `client`. Each row counts the client's steps on that shard.
fn keys(client: u64) -> Vec<u64> {
    let salt = counting_table(NAME).routing_salt();
    let first = |shard| {
        let mut keys = client << 32..;
        keys.find(|key| shard_of(*key, salt, SHARDS) == shard)
    };
    let mut keys: Vec<u64> = (0..SHARDS).map(ShardId).filter_map(first).collect();
    keys.sort_unstable();
    keys
}

/// Clients that continuously push to all shards, with several steps in flight.
struct Clients {
    stop: Arc<AtomicBool>,
    acknowledged: Vec<Arc<AtomicU64>>,
    pushing: Vec<JoinHandle<Result<()>>>,
    job: JobId,
}

impl Clients {
    async fn start(coordinators: &Coordinators) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut acknowledged = Vec::new();
        let mut pushing = Vec::new();
        let mut id = JobId(0);
        for client in 0..CLIENTS {
            let session = open(coordinators, NAME, &format!("client-{client}")).await?;
            id = session.job();
            let stop = stop.clone();
            let count = Arc::new(AtomicU64::new(0));
            acknowledged.push(count.clone());
            pushing.push(tokio::spawn(push(session, client, stop, count)));
        }
        Ok(Clients { stop, acknowledged, pushing, job: id })
    }

    /// Waits until every client has made progress.
    async fn wait_for_progress(&self) -> Result<()> {
        let now = || self.acknowledged.iter().map(|count| count.load(Ordering::Relaxed));
        let before: Vec<u64> = now().collect();
        let more = || async {
            let more = now().zip(&before).all(|(now, before)| now > before + 50);
            (more || self.pushing.iter().any(JoinHandle::is_finished)).then_some(())
        };
        wait_for_async("pushes", DEADLINE, more).await?;
        ensure!(
            !self.pushing.iter().any(JoinHandle::is_finished),
            "a client exited early; check its session"
        );
        Ok(())
    }

    async fn finish(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        for pushing in self.pushing {
            pushing.await??;
        }
        Ok(())
    }
}

async fn open(coordinators: &Coordinators, name: &str, client: &str) -> Result<Session> {
    let job = Job::Create(job(name, SHARDS, 1));
    Ok(Session::open(coordinators, &job, SessionOptions::worker(client)).await?)
}

async fn push(
    session: Session,
    client: u64,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
) -> Result<()> {
    let variable = session.define(&[counting_table(NAME)]).await?[0].variable.id;
    let keys = keys(client);
    let gradients = [-1.0; SHARDS as usize];
    let mut tickets = VecDeque::new();
    while !stop.load(Ordering::Relaxed) {
        if tickets.len() == IN_FLIGHT_MAX
            && let Some(ticket) = tickets.pop_front()
        {
            ticket.await?;
            acknowledged.fetch_add(1, Ordering::Relaxed);
        }
        let rows = vec![RowGradients { variable, keys: &keys, gradients: (&gradients).into() }];
        tickets.push_back(session.push(&PushBatch { rows, ..PushBatch::default() }).await?);
    }
    session.flush().await?;
    Ok(session.close().await?)
}

/// Restores `checkpoint` as a new job and returns the step counts, indexed by client and then by
/// key (one key per shard).
async fn steps(coordinators: &Coordinators, uri: &str, checkpoint: &str) -> Result<Vec<Vec<f32>>> {
    let name = format!("of-{checkpoint}");
    let uri = uri.to_owned();
    let job = NAME.to_owned();
    let checkpoint = checkpoint.to_owned();
    let request =
        v1::RestoreJobRequest { uri, job, checkpoint, name: name.clone(), ..Default::default() };
    coordinators.restore_job(&request).await?;
    let job = Job::Existing(name);
    let session = Session::open(coordinators, &job, SessionOptions::worker("reader")).await?;
    let variable = session.define(&[counting_table(NAME)]).await?[0].variable.id;
    let mut steps = Vec::new();
    for client in 0..CLIENTS {
        let keys = keys(client);
        let mut values = vec![0.0; SHARDS as usize];
        session.pull(&mut [TableRows { variable, keys: &keys, values: &mut values }], None).await?;
        steps.push(values);
    }
    session.close().await?;
    Ok(steps)
}

async fn ended(
    coordinators: &Coordinators,
    job: JobId,
    started: &v1::CreateCheckpointResponse,
) -> Result<v1::EndedCheckpoint> {
    Ok(coordinators.wait_for_checkpoint(job, &started.checkpoint, DEADLINE, |_| {}).await?)
}

#[test]
fn only_barrier_checkpoints_contain_no_partial_push() -> Result<()> {
    let cluster = TestCluster::start(2)?;
    let coordinators = cluster.coordinators.clone();
    let uri = format!("file://{}", cluster.checkpoints().display());
    cluster.runtime.block_on(async {
        let clients = Clients::start(&coordinators).await?;
        let mut taken = Vec::new();
        let without_barrier = [Duration::ZERO; WITHOUT_BARRIER];
        for barrier in without_barrier.into_iter().chain([DEADLINE, DEADLINE]) {
            clients.wait_for_progress().await?;
            let job = clients.job;
            let incremental = taken.len() > WITHOUT_BARRIER;
            let started =
                coordinators.create_checkpoint_with_barrier(job, &uri, incremental, barrier);
            let ended = ended(&coordinators, job, &started.await?).await?;
            ensure!(ended.error.is_empty(), "{}", ended.error);
            taken.push(ended.checkpoint);
        }
        clients.wait_for_progress().await?;
        clients.finish().await?;
        let same = |steps: &Vec<f32>| steps.iter().all(|count| *count == steps[0]);
        let mut partial = 0;
        for (number, checkpoint) in taken.iter().enumerate() {
            let steps = steps(&coordinators, &uri, checkpoint).await?;
            let exact = steps.iter().all(same);
            ensure!(exact || number < WITHOUT_BARRIER, "checkpoint {number}: {steps:?}");
            ensure!(steps.iter().all(|steps| steps[0] >= 50.0), "{steps:?}");
            partial += usize::from(!exact);
        }
        ensure!(partial > 0, "inconclusive: no checkpoint contained a partial push");
        Ok(())
    })?;
    cluster.stop()
}

#[test]
#[ignore = "slow"]
fn workers_resume_after_barrier_timeout_or_crash() -> Result<()> {
    let coordinator_args = vec!["--session-timeout-ms".into(), "10000".into()];
    let mut cluster =
        TestCluster::launch(&Setup { servers: 2, coordinator_args, ..Setup::default() })?;
    let coordinators = cluster.coordinators.clone();
    let uri = format!("file://{}", cluster.checkpoints().display());
    let clients = cluster.runtime.block_on(Clients::start(&coordinators))?;
    let begin = async |barrier| {
        clients.wait_for_progress().await?;
        coordinators
            .create_checkpoint_with_barrier(clients.job, &uri, false, barrier)
            .await
            .context("begin")
    };
    let others_at_barrier = async || {
        let all_but_one = || async {
            let (checkpoints, _) = coordinators.checkpoints(clients.job).await.ok()?;
            (checkpoints.open?.awaited.len() == 1).then_some(())
        };
        wait_for_async("the other workers to reach the barrier", DEADLINE, all_but_one).await
    };

    // One worker stays busy for longer than the barrier timeout.
    let (busy, slow) = cluster.runtime.block_on(async {
        let slow = open(&coordinators, NAME, "slow").await?;
        let busy = slow.start_work().await?;
        let started = begin(Duration::from_secs(2)).await?;
        let ended = ended(&coordinators, clients.job, &started).await?;
        ensure!(ended.error.contains("slow (session"), "{:?}", ended.error);
        clients.wait_for_progress().await?;
        anyhow::Ok((busy, slow))
    })?;

    // The leader crashes while all other workers wait at the barrier.
    let started = cluster.runtime.block_on(async {
        let started = begin(DEADLINE).await?;
        others_at_barrier().await.map(|()| started)
    })?;
    let leader = cluster.leader()?;
    cluster.processes.coordinators[leader].kill()?;
    drop(busy);
    cluster.runtime.block_on(async {
        let ended = ended(&coordinators, clients.job, &started).await?;
        ensure!(ended.error.is_empty(), "{}", ended.error);
        clients.wait_for_progress().await
    })?;
    drop(slow);

    // A busy worker crashes: its runtime shuts down without closing the session.
    let doomed_runtime = tokio::runtime::Runtime::new()?;
    let dead = doomed_runtime.block_on(async {
        let session = open(&coordinators, NAME, "dies").await?;
        let busy = session.start_work().await?;
        anyhow::Ok((session, busy))
    })?;
    let started = cluster.runtime.block_on(async {
        let started = begin(DEADLINE).await?;
        others_at_barrier().await.map(|()| started)
    })?;
    doomed_runtime.shutdown_background();
    cluster.runtime.block_on(async {
        let ended = ended(&coordinators, clients.job, &started).await?;
        ensure!(ended.error.is_empty(), "{}", ended.error);
        clients.wait_for_progress().await?;
        let view = coordinators.job(NAME).await?;
        let barrier = view.requests.checkpoint.map(|request| request.barrier);
        ensure!(barrier.is_none_or(|barrier| barrier == BarrierState::None), "{barrier:?}");
        clients.finish().await
    })?;
    drop(dead);
    cluster.stop()
}
