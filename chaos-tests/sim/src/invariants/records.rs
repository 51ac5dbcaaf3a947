//! Every record of a task queue gets exactly one update (docs/internals/protocol.md 7.12 and 7.13).
//!
//! A second job trains a stream or some files, with one key for each record of each epoch. Its
//! workers fail often, and an operator saves and restores it while they run. The faults do not wait
//! for this job's in-sync sets, so it also loses shards.

mod worker;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_client::Coordinators;
use downpour_core::id::ShardId;
use downpour_core::model::spec::JobSpec;
use downpour_ps::host::inspect;
use tokio::time::sleep;

use crate::clients::RETRY_DELAY;
use crate::cluster::{self, CHECKPOINTS};
use crate::invariants::operator::{restore_request, take_checkpoint};
use crate::rng::Rng;
use crate::shared::{Phase, Shared, increment};
use worker::{Data, JOB, SHARDS, Worker};

const INVARIANT: &str = "every record gets exactly one update";
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The operator restores one of this many recent checkpoints.
const RESTORED_MAX: usize = 3;

pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    // The replicas of a second job would reach the failpoints of the planned move.
    if shared.crash.is_some() {
        increment(&shared.joined);
        return Ok(());
    }
    let coordinators = cluster::coordinators();
    let mut rng = Rng::new(shared.seed, 900);
    let kind = rng.below(3);
    let data = Data::new(kind > 0, kind == 2);
    let min_in_sync = shared.settings.min_in_sync;
    let replicas = min_in_sync.max(rng.choose(&[1, 2, 2]));
    let spec = JobSpec { min_in_sync, ..downpour_probe::job(JOB, SHARDS, replicas) };
    // A shard that is lost before the first checkpoint of a run cannot be trained again.
    let first = retry(async || {
        coordinators.create_job(&spec).await?;
        Worker::join(&coordinators, &data).await?.close().await;
        save(&coordinators, false).await
    })
    .await;
    increment(&shared.joined);
    shared.wait_for(Phase::Faults).await;
    // This shard's files get steps of tasks that were cut after their checkpoint had started.
    inspect::delay_saves(JOB, ShardId(0), rng.millis(300, 1500));

    let operator = async {
        tokio::select! {
            () = operate(&coordinators, first, &mut rng) => {}
            () = shared.wait_for(Phase::Recovery) => {}
        }
        // A finished queue is not replayed, so it may end only once no shard is lost.
        retry(async || Worker::join(&coordinators, &data).await?.updates().await).await;
        data.end();
    };
    let lives = Cell::new(0);
    let live = async || {
        increment(&lives);
        let mut rng = Rng::new(shared.seed, 10_000 + u64::from(lives.get()));
        let mut worker = Worker::join(&coordinators, &data).await?;
        let trained = worker.train(&mut rng).await;
        if trained.is_ok() {
            check(&shared, &worker.updates().await?);
        }
        worker.close().await;
        trained
    };
    tokio::join!(operator, retry(&live), retry(&live));
    Ok(check_manifests().await?)
}

async fn retry<T>(attempt: impl AsyncFn() -> Result<T>) -> T {
    loop {
        match Box::pin(attempt()).await {
            Ok(value) => return value,
            Err(error) => tracing::info!("a client of job {JOB} starts again: {error:#}"),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Saves and restores the job at random, and never returns.
async fn operate(coordinators: &Coordinators, first: String, rng: &mut Rng) {
    let mut saved = vec![first];
    loop {
        sleep(rng.millis(200, 3000)).await;
        let outcome = if rng.below(4) == 0 {
            let age = rng.below(saved.len().min(RESTORED_MAX) as u64) as usize;
            restore(coordinators, &saved[saved.len() - 1 - age]).await
        } else {
            save(coordinators, rng.below(3) > 0).await.map(|name| saved.push(name))
        };
        if let Err(error) = outcome {
            tracing::info!("the operator of job {JOB} failed: {error:#}");
        }
    }
}

async fn save(coordinators: &Coordinators, incremental: bool) -> Result<String> {
    take_checkpoint(coordinators, JOB, incremental, SAVE_TIMEOUT).await
}

async fn restore(coordinators: &Coordinators, checkpoint: &str) -> Result<()> {
    let request = restore_request(JOB, checkpoint);
    coordinators.restore_job(&request).await?;
    tracing::info!(checkpoint, "the operator has restored job {JOB}");
    Ok(())
}

fn check(shared: &Shared, updates: &[f32]) {
    shared.records.set(updates.len() as u64);
    if let Some(first) = updates.iter().position(|&count| count != 1.0) {
        let lost = updates.iter().filter(|&&count| count < 1.0).count();
        let repeated = updates.iter().filter(|&&count| count > 1.0).count();
        let details = format!(
            "{lost} of {} records were lost and {repeated} repeated, from record {first} on",
            updates.len()
        );
        shared.report_violation(INVARIANT, details);
    }
}

/// Checks that the checkpoints that were never restored have a readable task queue too.
async fn check_manifests() -> Result<()> {
    let repository = Repository::new(Store::open(CHECKPOINTS, Access::Read)?);
    for (name, manifest) in repository.list(JOB).await? {
        ensure!(manifest?.task_queue.is_some(), "checkpoint {name} has no task queue");
    }
    Ok(())
}
