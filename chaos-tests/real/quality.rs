//! A model trained while servers and coordinators crash is as good as one trained without faults.
//!
//! The model is a logistic regression over categorical features, with one float per row of an
//! embedding table. It uses the cluster as a worker does, but without LibTorch. The labels come
//! from a known model, so the best possible loss is known too. The loss must also come close to
//! that optimum, because two equally bad models would pass a direct comparison.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, TestCluster};
use downpour_client::{
    Coordinators, Job, PushBatch, RowGradients, Session, SessionOptions, TableRows,
};
use downpour_core::hash::mix64;
use downpour_core::id::{ShardId, VariableId};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{Adagrad, OptimizerSpec};
use downpour_core::model::spec::{Shape, TableSpec, VariableSpec};
use downpour_local::testing::wait_for_async;
use downpour_probe::job;
use rustix::process::Signal;

const WORKERS: u64 = 2;
const STEPS: u64 = 500;
const BATCH: u64 = 64;
/// Number of features per sample. Each feature has `VALUES` possible values.
const FEATURES: u64 = 4;
const VALUES: u64 = 100;
const HELD_OUT: u64 = 8_000;
const SHARDS: u32 = 8;
/// Maximum loss difference between the two runs. Asynchronous training is not deterministic, so the
/// runs differ even without faults (by 0.00002 when measured).
const LOSS_TOLERANCE: f64 = 0.0005;
const AUC_TOLERANCE: f64 = 0.001;
/// Maximum loss above that of the true model, given the number of training samples.
const LOSS_MAX: f64 = 0.03;

/// Returns a deterministic pseudo-random number in `[0, 1)`.
fn uniform(purpose: u64, number: u64) -> f64 {
    (mix64(mix64(purpose).wrapping_add(number)) >> 11) as f64 / (1u64 << 53) as f64
}

/// Returns the keys of the feature values of `sample`.
fn keys(sample: u64) -> [u64; FEATURES as usize] {
    std::array::from_fn(|feature| {
        let feature = feature as u64;
        // Squaring skews the distribution, so some values are frequent and others rare.
        let value = (uniform(1 + feature, sample).powi(2) * VALUES as f64) as u64;
        feature * VALUES + value
    })
}

fn true_logit(sample: u64) -> f64 {
    keys(sample).iter().map(|&key| 2.0 * uniform(90, key) - 1.0).sum()
}

fn probability(logit: f64) -> f64 {
    1.0 / (1.0 + (-logit).exp())
}

fn clicked(sample: u64) -> bool {
    uniform(91, sample) < probability(true_logit(sample))
}

/// Returns the mean log loss and the AUC on held-out samples.
fn score(logit: impl Fn(u64) -> f64) -> (f64, f64) {
    let mut scored: Vec<(f64, bool)> =
        ((1 << 40)..(1 << 40) + HELD_OUT).map(|sample| (logit(sample), clicked(sample))).collect();
    let loss = |&(logit, clicked): &(f64, bool)| {
        -(if clicked { probability(logit) } else { 1.0 - probability(logit) }).ln()
    };
    let mean = scored.iter().map(loss).sum::<f64>() / HELD_OUT as f64;
    scored.sort_by(|a, b| a.0.total_cmp(&b.0));
    let ranks =
        (1u32..).zip(&scored).filter(|(_, (_, clicked))| *clicked).map(|(rank, _)| f64::from(rank));
    let clicks = scored.iter().filter(|(_, clicked)| *clicked).count() as f64;
    let above = ranks.sum::<f64>() - clicks * (clicks + 1.0) / 2.0;
    (mean, above / (clicks * (HELD_OUT as f64 - clicks)))
}

fn weights() -> VariableSpec {
    let adagrad = Adagrad { learning_rate: 0.1, epsilon: 1e-8, initial_accumulator: 0.1 };
    VariableSpec {
        name: "weights".into(),
        optimizer: OptimizerSpec::Adagrad(adagrad),
        shape: Shape::Table(TableSpec::new(1, Init::Zeros, "weights")),
    }
}

/// The total number of steps the workers have finished, and the limit they may run to. The limit
/// ensures that faults hit while training is in progress.
struct Progress {
    steps: AtomicU64,
    gate: AtomicU64,
}

async fn open(coordinators: &Coordinators, name: &str) -> Result<(Session, VariableId)> {
    let options = SessionOptions { deadline: DEADLINE, ..SessionOptions::worker("worker") };
    let session = Session::open(coordinators, &Job::Create(job(name, SHARDS, 2)), options).await?;
    let table = session.define(&[weights()]).await?[0].variable.id;
    Ok((session, table))
}

/// Trains for one epoch on the samples of `worker`.
async fn train(
    coordinators: &Coordinators,
    name: &str,
    worker: u64,
    progress: &Progress,
) -> Result<()> {
    let (session, table) = open(coordinators, name).await?;
    for clock in 0..STEPS {
        let may_continue = || async {
            let gate = progress.gate.load(Ordering::Relaxed);
            (progress.steps.load(Ordering::Relaxed) < gate).then_some(())
        };
        wait_for_async("the gate", DEADLINE, may_continue).await?;
        let samples = (0..BATCH).map(|at| (clock * BATCH + at) * WORKERS + worker);
        let mut unique: Vec<u64> = samples.clone().flat_map(keys).collect();
        unique.sort_unstable();
        unique.dedup();
        let mut values = vec![0.0; unique.len()];
        let rows = TableRows { variable: table, keys: &unique, values: &mut values };
        session.pull(&mut [rows], None).await?;
        let row = |key: u64| {
            unique.binary_search(&key).expect("`unique` contains every key of the batch")
        };
        let mut gradients = vec![0.0; unique.len()];
        for sample in samples {
            let logit: f64 = keys(sample).iter().map(|&key| f64::from(values[row(key)])).sum();
            let error = probability(logit) - f64::from(u8::from(clicked(sample)));
            keys(sample).iter().for_each(|&key| gradients[row(key)] += error as f32);
        }
        let rows =
            vec![RowGradients { variable: table, keys: &unique, gradients: (&gradients).into() }];
        session.push(&PushBatch { clock, rows, ..PushBatch::default() }).await?.await?;
        progress.steps.fetch_add(1, Ordering::Relaxed);
    }
    session.close().await?;
    Ok(())
}

/// Trains a model while `disturb` injects faults, and returns its loss and AUC.
fn train_and_score(
    cluster: &mut TestCluster,
    name: &str,
    gate: u64,
    disturb: impl FnOnce(&mut TestCluster, &Progress) -> Result<()>,
) -> Result<(f64, f64)> {
    let progress = Arc::new(Progress { steps: AtomicU64::new(0), gate: AtomicU64::new(gate) });
    let coordinators = cluster.coordinators.clone();
    let mut workers = Vec::new();
    for worker in 0..WORKERS {
        let coordinators = coordinators.clone();
        let progress = Arc::clone(&progress);
        let name = name.to_owned();
        workers.push(
            cluster
                .runtime
                .spawn(async move { train(&coordinators, &name, worker, &progress).await }),
        );
    }
    let disturbed = disturb(cluster, &progress);
    progress.gate.store(u64::MAX, Ordering::Relaxed);
    for worker in workers {
        cluster.runtime.block_on(worker).context("a worker panicked")?.context("train")?;
    }
    disturbed?;
    cluster.runtime.block_on(async {
        let (session, table) = open(&coordinators, name).await?;
        let every: Vec<u64> = (0..FEATURES * VALUES).collect();
        let mut values = vec![0.0; every.len()];
        let rows = TableRows { variable: table, keys: &every, values: &mut values };
        session.pull(&mut [rows], None).await?;
        session.close().await?;
        let logit = |sample| keys(sample).iter().map(|&key| f64::from(values[key as usize])).sum();
        Ok(score(logit))
    })
}

impl Progress {
    /// Waits until the workers have finished `count` steps in total.
    fn wait_for_steps(&self, cluster: &TestCluster, count: u64) -> Result<()> {
        let reached = || async { (self.steps.load(Ordering::Relaxed) >= count).then_some(()) };
        cluster.runtime.block_on(wait_for_async("steps", DEADLINE, reached))
    }

    /// Lets the workers run for another quarter of the steps, and returns halfway through it.
    fn next_quarter(&self, cluster: &TestCluster) -> Result<()> {
        let quarter = WORKERS * STEPS / 4;
        let gate = self.gate.fetch_add(quarter, Ordering::Relaxed);
        self.wait_for_steps(cluster, gate + quarter / 2)
    }

    /// Waits until the workers have reached the current limit.
    fn finish_quarter(&self, cluster: &TestCluster) -> Result<()> {
        self.wait_for_steps(cluster, self.gate.load(Ordering::Relaxed))
    }
}

/// Injects three faults during training: kills a primary, kills the coordinator leader, and pauses
/// a primary until it is replaced and then resumes it.
fn disturb(cluster: &mut TestCluster, name: &str, progress: &Progress) -> Result<()> {
    progress.next_quarter(cluster)?;
    let (victim, _) = cluster.primary(name, ShardId(0))?;
    cluster.processes.servers[victim].kill()?;
    progress.finish_quarter(cluster)?;
    cluster.processes.servers[victim].start()?;
    cluster.processes.servers[victim].wait_ready(DEADLINE)?;
    let full = || async {
        let view = cluster.coordinators.job(name).await.ok()?;
        view.shards.iter().all(|route| route.in_sync.len() == 2).then_some(())
    };
    cluster.runtime.block_on(wait_for_async("full in-sync sets", DEADLINE, full))?;
    let leader = cluster.leader()?;
    progress.next_quarter(cluster)?;
    cluster.processes.coordinators[leader].kill()?;
    progress.finish_quarter(cluster)?;
    cluster.processes.coordinators[leader].start()?;
    cluster.processes.coordinators[leader].wait_ready(DEADLINE)?;
    let (paused, _) = cluster.primary(name, ShardId(0))?;
    progress.next_quarter(cluster)?;
    cluster.processes.servers[paused].signal(Signal::STOP)?;
    progress.finish_quarter(cluster)?;
    cluster.processes.servers[paused].signal(Signal::CONT)?;
    progress.next_quarter(cluster)
}

#[test]
#[ignore = "slow"]
fn faults_during_training_do_not_reduce_model_quality() -> Result<()> {
    let mut cluster = TestCluster::start(3)?;
    let (loss, auc) = train_and_score(&mut cluster, "peace", u64::MAX, |_, _| Ok(()))?;
    let name = "faults";
    let disturbed = train_and_score(&mut cluster, name, 0, |cluster, progress| {
        disturb(cluster, name, progress)
    })?;
    let (best, best_auc) = score(true_logit);
    let summary = format!(
        "{disturbed:?} with faults, {:?} without, {:?} for the true model",
        (loss, auc),
        (best, best_auc)
    );
    eprintln!("loss and AUC: {summary}");
    ensure!(loss - best < LOSS_MAX, "the loss is too far above the optimum: {summary}");
    ensure!((disturbed.0 - loss).abs() < LOSS_TOLERANCE, "loss: {summary}");
    ensure!((disturbed.1 - auc).abs() < AUC_TOLERANCE, "AUC: {summary}");
    cluster.stop()
}
