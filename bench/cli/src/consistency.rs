//! Compares the consistency modes by training with workers of different speeds
//! (docs/concepts/consistency.md).
//!
//! Each worker is a task with its own session. It sleeps for the step time that [`Stalls`]
//! determines, so the benchmark measures synchronization cost and not the machine. [`Problem`]
//! selects the model. A separate evaluator session pulls the parameters and computes the loss.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use downpour_bench::protocol::Peer;
use downpour_bench::random::{Zipf, normals, uniform};
use downpour_client::{
    Clock, Coordinators, DenseCache, DenseTensor, Job, PullPosition, PushBatch, RowGradients,
    Session, SessionOptions, TableRows,
};
use downpour_core::id::VariableId;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
use downpour_core::model::spec::{
    BLOCK_FLOATS_DEFAULT, DenseSpec, JobSpec, Shape, TableSpec, VariableSpec,
};
use downpour_core::protocol::consistency::Consistency;
use downpour_data::generate::{self, Sampler};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// Number of intervals between loss evaluations in one run.
const EVALUATIONS: u32 = 40;
/// Number of samples that each loss evaluation averages over.
const SAMPLES: u64 = 2_000;

/// Straggler pattern: which workers are slow, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stalls {
    /// No stragglers.
    None,
    /// The workers take turns being `factor` times slower.
    Rotating {
        /// Duration of each stall, in milliseconds.
        stall_ms: u64,
        /// Time between the starts of consecutive stalls, in milliseconds.
        every_ms: u64,
        /// Slowdown factor during a stall.
        factor: u32,
    },
    /// The last worker is always `factor` times slower.
    One {
        /// Slowdown factor.
        factor: u32,
    },
}

impl Stalls {
    /// Returns the slowdown factor for a step that `worker` starts at time `since` into the run.
    fn factor(self, worker: usize, workers: usize, since: Duration) -> u32 {
        match self {
            Stalls::Rotating { stall_ms, every_ms, factor } => {
                let (now, every) = (since.as_millis() as u64, every_ms.max(1));
                let turn = now / every % workers as u64 == worker as u64;
                if turn && now % every < stall_ms { factor } else { 1 }
            }
            Stalls::One { factor } if worker + 1 == workers => factor,
            Stalls::None | Stalls::One { .. } => 1,
        }
    }

    /// Returns the total number of steps in `seconds` if no worker waits and a normal step takes
    /// `step`.
    fn steps(self, workers: usize, step: Duration, seconds: f64) -> f64 {
        let full = seconds / step.as_secs_f64();
        let lost = |factor: u32| 1.0 - 1.0 / f64::from(factor.max(1));
        let all = workers as f64;
        match self {
            Stalls::None => full * all,
            Stalls::Rotating { stall_ms, every_ms, factor } => {
                let share = (stall_ms as f64 / every_ms.max(1) as f64).min(1.0);
                full * (all - share * lost(factor))
            }
            Stalls::One { factor } => full * (all - lost(factor)),
        }
    }
}

/// The learning problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Problem {
    /// Least squares. The target is a sum of embedding rows and weighted numeric features, plus
    /// noise. The optimal loss is known, so the distance to it can be reported.
    Squares,
    /// Logistic regression on the click data of `downpour-gen`.
    Clicks,
}

/// Number of embedding rows in the model.
const ROWS: u32 = 2_000;
/// Number of categorical features per sample.
const FIELDS: usize = 8;
/// Number of numeric features per sample. Their weights are the dense part of the model.
const NUMERIC_FEATURES: usize = 8;

impl Problem {
    fn learning_rate(self) -> f32 {
        match self {
            Problem::Squares => 0.05,
            Problem::Clicks => 0.15,
        }
    }

    /// Returns the loss of one sample and its derivative with respect to `output`.
    fn loss(self, output: f64, target: f64) -> (f64, f64) {
        match self {
            Problem::Squares => ((output - target).powi(2) / 2.0, output - target),
            Problem::Clicks => {
                let p = sigmoid(output).clamp(1e-9, 1.0 - 1e-9);
                (-(target * p.ln() + (1.0 - target) * (1.0 - p).ln()), p - target)
            }
        }
    }

    /// Returns the mean loss on held-out samples.
    fn mean_loss(self, data: &Data, output: impl Fn(&Sample) -> f64) -> f64 {
        let loss = |number| {
            let sample = data.sample(9_000, number);
            self.loss(output(&sample), sample.target).0
        };
        (0..SAMPLES).map(loss).sum::<f64>() / SAMPLES as f64
    }
}

/// Sample generator for a [`Problem`].
#[derive(Debug)]
enum Data {
    /// A hidden model and the distribution of row IDs.
    Squares(Model, Zipf),
    /// The generator that `downpour-gen clicks` uses.
    Clicks(Sampler),
}

/// A linear model with one float per embedding row and per numeric feature.
#[derive(Debug)]
struct Model {
    rows: Vec<f32>,
    weights: Vec<f32>,
}

impl Model {
    fn zeros() -> Self {
        Model { rows: vec![0.0; ROWS as usize], weights: vec![0.0; NUMERIC_FEATURES] }
    }

    fn output(&self, rows: &[u32; FIELDS], numbers: &[f64; NUMERIC_FEATURES]) -> f64 {
        let rows = rows.iter().map(|&row| f64::from(self.rows[row as usize]));
        rows.sum::<f64>() + weighted(numbers, &self.weights)
    }
}

fn weighted(numbers: &[f64], weights: &[f32]) -> f64 {
    numbers.iter().zip(weights).map(|(number, &weight)| number * f64::from(weight)).sum()
}

struct Sample {
    rows: [u32; FIELDS],
    numbers: [f64; NUMERIC_FEATURES],
    /// The label.
    target: f64,
    /// Output of the hidden model.
    hidden: f64,
}

/// Maps a field's ID to a row. Fields use disjoint sets of rows.
fn row_of(field: usize, id: u32) -> u32 {
    id * FIELDS as u32 + field as u32
}

impl Data {
    fn new(problem: Problem) -> Self {
        match problem {
            Problem::Squares => {
                let hidden = |seed, count| normals(seed, count).map(|x| x as f32).collect();
                let rows = hidden(77, ROWS.into());
                let hidden = Model { rows, weights: hidden(78, NUMERIC_FEATURES as u64) };
                Data::Squares(hidden, Zipf::new(ROWS))
            }
            Problem::Clicks => Data::Clicks(Sampler::new(generate::Shape {
                fields: FIELDS,
                // One numeric feature is always 1, to learn the bias of the hidden model.
                dense: NUMERIC_FEATURES - 1,
                ids_per_field: u64::from(ROWS) / FIELDS as u64,
                exponent: 1.05,
                seed: 77,
            })),
        }
    }

    fn sample(&self, seed: u64, number: u64) -> Sample {
        match self {
            Data::Squares(model, zipf) => {
                let first = number * FIELDS as u64;
                let row = |field: usize| {
                    let rank = zipf.rank(uniform(seed, first + field as u64));
                    row_of(field, rank / FIELDS as u32)
                };
                let at = |at: usize| number * NUMERIC_FEATURES as u64 + at as u64;
                let any = |feature: usize| 2.0 * uniform(seed + 2, at(feature)) - 1.0;
                let (rows, numbers) = (std::array::from_fn(row), std::array::from_fn(any));
                let hidden = model.output(&rows, &numbers);
                Sample { rows, numbers, hidden, target: hidden + uniform(seed + 1, number) - 0.5 }
            }
            Data::Clicks(sampler) => {
                let mut row = generate::Row::default();
                sampler.row(seed << 32 | number, &mut row);
                let target = f64::from(u8::from(row.label));
                let rows = std::array::from_fn(|field| row_of(field, row.ids[field] as u32));
                let number = |at: usize| at.checked_sub(1).map_or(1.0, |at| row.dense[at].into());
                Sample { rows, numbers: std::array::from_fn(number), hidden: row.logit, target }
            }
        }
    }
}

fn sigmoid(x: f64) -> f64 {
    1.0 / (1.0 + (-x).exp())
}

/// Configuration of one training run.
#[derive(Clone, Debug)]
pub(crate) struct RunConfig {
    /// The learning problem.
    pub(crate) problem: Problem,
    /// Consistency mode, in the text format of [`Consistency`].
    pub(crate) mode: String,
    /// Straggler pattern.
    pub(crate) stalls: Stalls,
    /// Number of workers.
    pub(crate) workers: usize,
    /// Batch size, in samples.
    pub(crate) batch: usize,
    /// Simulated compute time per step.
    pub(crate) step: Duration,
    /// Duration of the run.
    pub(crate) duration: Duration,
    /// Multiplier for the problem's default learning rate.
    pub(crate) lr_multiplier: f32,
}

/// Results of one training run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Report {
    /// The learning problem.
    pub(crate) problem: Problem,
    /// Consistency mode.
    pub(crate) mode: String,
    /// Straggler pattern.
    pub(crate) stalls: Stalls,
    /// Completed steps per worker.
    pub(crate) steps: Vec<u64>,
    /// Steps per worker that were dropped because they missed their round.
    pub(crate) dropped: Vec<u64>,
    /// Throughput in steps per second, excluding dropped steps.
    pub(crate) steps_s: f64,
    /// Upper bound on steps per second: no waiting, and no time spent in pulls or pushes.
    pub(crate) steps_s_max: f64,
    /// Fraction of time that workers spent waiting for each other.
    pub(crate) idle: f64,
    /// Mean number of steps by which a worker led the slowest worker when it started a step.
    pub(crate) ahead_mean: f64,
    /// Maximum number of steps by which a worker led the slowest worker.
    pub(crate) ahead_max: u64,
    /// Mean staleness in clocks, as measured by the shards: how far the fastest worker advanced
    /// between the pull and the push of a step.
    pub(crate) stale_clocks: f64,
    /// Loss of the hidden model, the best that can be reached.
    pub(crate) optimum: f64,
    /// Loss over time.
    #[serde(rename = "looks")]
    pub(crate) evaluations: Vec<Evaluation>,
}

/// The loss at one point of a run.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Evaluation {
    /// Seconds since the start of the run.
    pub(crate) seconds: f64,
    /// Samples trained so far, excluding dropped steps.
    pub(crate) samples: u64,
    /// Mean loss on held-out samples.
    pub(crate) loss: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct WorkerStats {
    steps: u64,
    dropped: u64,
    waited: Duration,
    ahead: u64,
    ahead_max: u64,
    stale_clocks: u64,
}

/// Runs one training in a new job and deletes the job afterwards. On failure, the caller must
/// delete the job.
///
/// # Errors
/// Fails if `peer` is not a cluster, the mode is invalid, or a cluster request fails.
pub(crate) async fn train(peer: &Peer, config: &RunConfig) -> anyhow::Result<Report> {
    let Peer::Cluster { coordinators, job, shards, replicas, transport } = peer else {
        bail!("this benchmark needs a cluster, not the baseline server");
    };
    let coordinators = Coordinators::parse(coordinators)?;
    let (shards, replicas) = (*shards, *replicas);
    let spec = JobSpec { name: job.clone(), shards, replicas, min_in_sync: 1, seed: 1 };
    let transport = transport.parse()?;
    let open = async |client_name: &str, kind| {
        let options = SessionOptions { transport, kind, ..SessionOptions::worker(client_name) };
        Session::open(&coordinators, &Job::Create(spec.clone()), options).await
    };
    let evaluator = open("evaluator", downpour_client::SessionKind::Evaluator).await?;
    let consistency: Consistency = config.mode.parse()?;
    coordinators.set_consistency(evaluator.job(), &consistency).await?;
    let mut evaluated = Trainer::join(evaluator.clone(), config).await?;
    let data = Arc::new(Data::new(config.problem));
    let mut trainers = Vec::new();
    for worker in 0..config.workers {
        let session =
            open(&format!("worker-{worker}"), downpour_client::SessionKind::Worker).await?;
        trainers.push(Trainer::join(session, config).await?);
    }
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for (index, trainer) in trainers.into_iter().enumerate() {
        let (data, config) = (data.clone(), config.clone());
        tasks.spawn(async move { (index, work(trainer, &data, index, &config, started).await) });
    }
    let mut evaluations = Vec::new();
    let keys: Vec<u64> = (0..ROWS.into()).collect();
    for evaluation in 0..=EVALUATIONS {
        sleep_until(started + config.duration * evaluation / EVALUATIONS).await;
        let mut model = Model::zeros();
        evaluated.pull(&keys, &mut model.rows).await?;
        model.weights.copy_from_slice(evaluated.weights());
        let seconds = started.elapsed().as_secs_f64();
        let output = |sample: &Sample| model.output(&sample.rows, &sample.numbers);
        let loss = config.problem.mean_loss(&data, output);
        evaluations.push(Evaluation { seconds, samples: 0, loss });
    }
    let mut stats = vec![WorkerStats::default(); config.workers];
    let mut steps_at: Vec<Vec<f64>> = vec![Vec::new(); config.workers];
    while let Some(joined) = tasks.join_next().await {
        let (index, outcome) = joined.context("a worker task panicked")?;
        (stats[index], steps_at[index]) = outcome?;
    }
    evaluator.close().await?;
    coordinators.delete_job(evaluator.job()).await?;
    for evaluation in &mut evaluations {
        let until = |times: &Vec<f64>| times.partition_point(|time| *time <= evaluation.seconds);
        evaluation.samples = steps_at.iter().map(until).sum::<usize>() as u64 * config.batch as u64;
    }
    let seconds = config.duration.as_secs_f64();
    let sum = |of: fn(&WorkerStats) -> u64| stats.iter().map(of).sum::<u64>() as f64;
    let started_steps = sum(|one| one.steps + one.dropped).max(1.0);
    let counted: usize =
        steps_at.iter().map(|times| times.partition_point(|time| *time <= seconds)).sum();
    let waited: Duration = stats.iter().map(|one| one.waited).sum();
    Ok(Report {
        problem: config.problem,
        mode: config.mode.clone(),
        stalls: config.stalls,
        steps: stats.iter().map(|one| one.steps).collect(),
        dropped: stats.iter().map(|one| one.dropped).collect(),
        steps_s: counted as f64 / seconds,
        steps_s_max: config.stalls.steps(config.workers, config.step, seconds) / seconds,
        idle: waited.as_secs_f64() / (seconds * config.workers as f64),
        ahead_mean: sum(|one| one.ahead) / started_steps,
        stale_clocks: sum(|one| one.stale_clocks) / started_steps,
        ahead_max: stats.iter().map(|one| one.ahead_max).max().unwrap_or_default(),
        optimum: config.problem.mean_loss(&data, |sample| sample.hidden),
        evaluations,
    })
}

/// A session together with the model's variables.
struct Trainer {
    session: Session,
    rows: VariableId,
    weights: VariableId,
    /// The most recently pulled dense weights.
    cache: DenseCache,
}

impl Trainer {
    async fn join(session: Session, config: &RunConfig) -> anyhow::Result<Self> {
        let learning_rate = config.problem.learning_rate() * config.lr_multiplier;
        let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate });
        let variable = |name: &str, shape| VariableSpec { name: name.into(), optimizer, shape };
        let table = Shape::Table(TableSpec::new(1, Init::Zeros, "rows"));
        let dense =
            DenseSpec { shape: vec![NUMERIC_FEATURES as u64], block_floats: BLOCK_FLOATS_DEFAULT };
        let variables = [variable("rows", table), variable("weights", Shape::Dense(dense))];
        let defined =
            session.define_with_values(&variables, &[&[], &[0.0; NUMERIC_FEATURES]]).await?;
        let [rows, weights] = defined.as_slice() else {
            bail!("the job returned an unexpected number of variables")
        };
        let (rows, weights) = (rows.variable.id, weights.variable.id);
        let cache = session.dense_cache(&[weights])?;
        Ok(Trainer { session, rows, weights, cache })
    }

    /// Pulls the rows for `keys` and the dense weights.
    async fn pull(&mut self, keys: &[u64], values: &mut [f32]) -> anyhow::Result<PullPosition> {
        let rows = TableRows { variable: self.rows, keys, values };
        Ok(self.session.pull(&mut [rows], Some(&mut self.cache)).await?)
    }

    /// Returns the most recently pulled dense weights.
    fn weights(&self) -> &[f32] {
        self.cache.values(self.weights).unwrap_or_default()
    }
}

/// Trains for the configured duration. Returns the worker's counters and the completion time, in
/// seconds, of each step that was not dropped.
async fn work(
    mut trainer: Trainer,
    data: &Data,
    index: usize,
    config: &RunConfig,
    started: Instant,
) -> anyhow::Result<(WorkerStats, Vec<f64>)> {
    let session = trainer.session.clone();
    let (mut clock, mut stats, mut finish_times) =
        (Clock::new(&session), WorkerStats::default(), Vec::new());
    let (mut batches, mut steps) = (0u64, 0u64);
    loop {
        let granted = clock.start_step().await?;
        match granted.counted {
            Some(true) => {
                stats.steps += 1;
                finish_times.push(started.elapsed().as_secs_f64());
            }
            Some(false) => stats.dropped += 1,
            None => {}
        }
        if started.elapsed() >= config.duration {
            break;
        }
        stats.ahead += granted.ahead;
        stats.ahead_max = stats.ahead_max.max(granted.ahead);
        let slow = config.stalls.factor(index, config.workers, started.elapsed());
        let until = Instant::now() + config.step * slow;
        let Gradients { read, keys, rows, weights } =
            step(&mut trainer, data, index, batches, config).await?;
        batches += 1;
        sleep(until.saturating_duration_since(Instant::now())).await;
        let round = granted.round(&session.state().view);
        let number = round.as_ref().map(|round| round.number);
        let gradients = (&rows).into();
        let rows = vec![RowGradients { variable: trainer.rows, keys: &keys, gradients }];
        let dense = vec![DenseTensor { variable: trainer.weights, floats: (&weights).into() }];
        let read = Some(Arc::new(read));
        let batch = PushBatch { clock: steps, rows, dense, round, read, ..PushBatch::default() };
        let outcome = session.push(&batch).await?.await?;
        stats.stale_clocks += outcome.stale_clocks.unwrap_or_default();
        steps += 1;
        clock.finish_step(number, outcome.late());
        if !clock.awaits_round() {
            stats.steps += 1;
            finish_times.push(started.elapsed().as_secs_f64());
        }
    }
    stats.waited = clock.waited();
    clock.leave().await?;
    session.close().await?;
    Ok((stats, finish_times))
}

/// Gradients of one batch.
struct Gradients {
    /// The pull that the gradients were computed from.
    read: PullPosition,
    keys: Vec<u64>,
    /// One gradient for each of `keys`.
    rows: Vec<f32>,
    weights: [f32; NUMERIC_FEATURES],
}

/// Pulls the parameters for a batch and returns its gradients.
async fn step(
    trainer: &mut Trainer,
    data: &Data,
    index: usize,
    batch: u64,
    config: &RunConfig,
) -> anyhow::Result<Gradients> {
    let first = (batch * config.workers as u64 + index as u64) * config.batch as u64;
    let samples: Vec<Sample> =
        (first..first + config.batch as u64).map(|number| data.sample(1_000, number)).collect();
    let mut keys: Vec<u64> = samples.iter().flat_map(|sample| sample.rows.map(u64::from)).collect();
    keys.sort_unstable();
    keys.dedup();
    let mut values = vec![0.0; keys.len()];
    let read = trainer.pull(&keys, &mut values).await?;
    let at = |row: u32| keys.binary_search(&u64::from(row)).unwrap_or_default();
    let (mut rows, mut weights) = (vec![0.0f32; keys.len()], [0.0f32; NUMERIC_FEATURES]);
    for sample in &samples {
        let output = sample.rows.iter().map(|&row| f64::from(values[at(row)])).sum::<f64>()
            + weighted(&sample.numbers, trainer.weights());
        let slope = config.problem.loss(output, sample.target).1 / config.batch as f64;
        sample.rows.iter().for_each(|&row| rows[at(row)] += slope as f32);
        for (weight, number) in weights.iter_mut().zip(sample.numbers) {
            *weight += (slope * number) as f32;
        }
    }
    Ok(Gradients { read, keys, rows, weights })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_patterns_slow_down_the_expected_workers() {
        let rotating = Stalls::Rotating { stall_ms: 2000, every_ms: 4000, factor: 5 };
        let at =
            |ms| (0..4).map(|one| rotating.factor(one, 4, Duration::from_millis(ms))).collect();
        let factors: Vec<Vec<u32>> = vec![at(0), at(1999), at(2000), at(4000), at(16_000)];
        let [first, no_stall, second] = [[5, 1, 1, 1], [1; 4], [1, 5, 1, 1]];
        assert_eq!(factors, [first, first, no_stall, second, first]);
        let one = Stalls::One { factor: 5 };
        assert_eq!((one.factor(3, 4, Duration::ZERO), one.factor(0, 4, Duration::ZERO)), (5, 1));
        let second = Duration::from_secs(1);
        assert!((one.steps(4, second, 10.0) - 32.0).abs() < 1e-9);
        assert!((rotating.steps(4, second, 10.0) - 36.0).abs() < 1e-9);
    }

    #[test]
    fn hidden_model_beats_perturbed_models() {
        for problem in [Problem::Squares, Problem::Clicks] {
            let data = Data::new(problem);
            let best = problem.mean_loss(&data, |sample| sample.hidden);
            let others: [fn(&Sample) -> f64; 3] =
                [|_| 0.0, |sample| sample.hidden + 0.3, |sample| 0.7 * sample.hidden];
            for other in others {
                assert!(best < problem.mean_loss(&data, other), "{problem:?}");
            }
        }
    }
}
