//! The training benchmark (workload `E`): asynchronous training with two worker processes and one
//! server.
//!
//! A sample has 26 IDs and 13 numeric features `x`. With `e_f` the first 16 floats of the row for
//! ID `f` and `l_f` its 17th float, the model is:
//!
//! ```text
//! logit = bias + Σ l_f + ½ Σ_k((Σ_f e_fk)² − Σ_f e_fk²) + MLP([e_1 … e_26, x])
//! MLP: 429-256-128-1 with ReLU
//! ```
//!
//! The loss is the mean binary cross-entropy over a batch of 1024. The server applies Adagrad
//! (initial accumulator 0, ε = 1e-10), with learning rate 0.02 for rows and 0.005 for dense
//! parameters. Each step deduplicates the IDs, pulls their rows and the dense parameters, runs
//! forward and backward, pushes one summed gradient per unique ID plus the dense gradient, and
//! waits for the acknowledgment. Worker w trains on batches w, w + 2, w + 4, … for one epoch. Its
//! first 10 batches are an untimed warm-up.
//!
//! # Worker interface
//!
//! ```text
//! downpour-bench-worker bench-click --coordinators HOST:PORT,... --job NAME --data DIR \
//!     --worker W --workers 2 --tables fused|fused-apart|26|26-one-by-one --pipeline-depth D \
//!     --batches 500 --transport framed|grpc --shards 64 --replicas 1
//! ```
//!
//! - `DIR` contains the files of [`crate::click`]. The size of `e_emb_init.f32` gives the row
//!   count, and `--batches` is the size of the training set.
//! - The first worker to connect creates the job with `--shards` and `--replicas`. Dense parameters
//!   start with the values in the file. Rows either do the same or are created on first use, from a
//!   normal distribution with the same standard deviation.
//! - The worker uses one compute thread and logs to stderr. It writes only these lines to stdout:
//!   1. `{"ready":true}` once its 10 warm-up batches are acknowledged.
//!   2. After reading `go` from stdin and training until every push is acknowledged,
//!      `{"start_s":…,"end_s":…,"samples":…,"wait_s":…}`: the start and end in Unix seconds, the
//!      samples trained, and the time the compute thread waited for rows or acknowledgments.
//!   3. On the chief, after reading a second `go` and evaluating on the test set,
//!      `{"auc":…,"logloss":…}`.
//! - The worker exits promptly whenever its stdin closes.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::bail;
use downpour_local::cpu_time;
use serde::{Deserialize, Serialize};

use crate::child::Child;
use crate::click::ClickDataset;
use crate::protocol::Peer;
use crate::statistics::Spread;
use crate::{System, progress};

/// Configuration of the training benchmark.
#[derive(Clone, Debug)]
pub struct Training {
    /// Path of the `downpour-bench-worker` binary.
    pub program: PathBuf,
    /// Directory that [`ClickDataset::write`] wrote the data to.
    pub data: PathBuf,
    /// Size of the dataset in that directory.
    pub click: ClickDataset,
    /// Table layout: `fused`, `fused-apart`, `26` or `26-one-by-one`.
    pub tables: String,
    /// Pipeline depth: batches in flight per worker.
    pub depth: u32,
}

/// Number of worker processes.
const WORKERS: usize = 2;

/// Measurements of one training epoch.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EpochResult {
    samples_s: f64,
    wait_share: f64,
    scores: Scores,
    /// CPU seconds per million samples.
    cpu: Cpu,
}

/// CPU seconds of the servers and workers, where known.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Cpu {
    servers: Option<f64>,
    workers: Option<f64>,
}

impl Cpu {
    fn sample(system: &dyn System, workers: &[Child]) -> Self {
        let workers =
            workers.iter().map(|worker| Some(cpu_time(worker.pid())?.as_secs_f64())).sum();
        Self { servers: system.cpu_s(), workers }
    }
}

#[derive(Deserialize)]
struct Ready {
    ready: bool,
}

#[derive(Clone, Copy, Debug, Deserialize)]
struct WorkerTiming {
    start_s: f64,
    end_s: f64,
    samples: u64,
    wait_s: f64,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
struct Scores {
    auc: f64,
    logloss: f64,
}

impl Training {
    /// Trains for one epoch and evaluates the model.
    ///
    /// # Errors
    /// Fails if a worker fails.
    pub fn run_epoch(&self, system: &mut dyn System) -> anyhow::Result<EpochResult> {
        let mut workers = Vec::new();
        for worker in 0..WORKERS {
            let args = self.args(worker, &system.peer())?;
            workers.push(Child::start(&format!("worker {worker}"), self.program.clone(), args)?);
        }
        progress("E", "warming up");
        for worker in &mut workers {
            let ready: Ready = worker.receive(system)?;
            anyhow::ensure!(ready.ready, "a worker reported that it is not ready");
        }
        progress("E", format_args!("training on {} batches", self.click.train_batches));
        let before = Cpu::sample(system, &workers);
        workers.iter_mut().try_for_each(|worker| worker.send_text("go\n"))?;
        let mut timed: Vec<WorkerTiming> = Vec::new();
        for worker in &mut workers {
            timed.push(worker.receive(system)?);
        }
        let after = Cpu::sample(system, &workers);
        progress("E", "evaluating");
        workers[0].send_text("go\n")?;
        let scores = workers[0].receive(system)?;
        workers.into_iter().try_for_each(Child::finish)?;
        let epoch = EpochResult::new(&timed, scores, [before, after]);
        progress("E", format_args!("{:.0} samples/s, AUC {:.4}", epoch.samples_s, scores.auc));
        Ok(epoch)
    }

    fn args(&self, worker: usize, peer: &Peer) -> anyhow::Result<Vec<OsString>> {
        let Peer::Cluster { coordinators, job, shards, replicas, transport } = peer else {
            bail!("the baseline server does not support training");
        };
        let text = |name: &str, value: &str| [OsString::from(name), OsString::from(value)];
        let mut args = vec![OsString::from("bench-click")];
        args.extend(text("--coordinators", coordinators));
        args.extend(text("--job", job));
        args.extend([OsString::from("--data"), self.data.clone().into()]);
        args.extend(text("--worker", &worker.to_string()));
        args.extend(text("--workers", &WORKERS.to_string()));
        args.extend(text("--tables", &self.tables));
        args.extend(text("--pipeline-depth", &self.depth.to_string()));
        args.extend(text("--batches", &self.click.train_batches.to_string()));
        args.extend(text("--transport", transport));
        args.extend(text("--shards", &shards.to_string()));
        args.extend(text("--replicas", &replicas.to_string()));
        Ok(args)
    }
}

impl EpochResult {
    /// Combines the timings of `workers`, which must not be empty.
    fn new(workers: &[WorkerTiming], scores: Scores, [before, after]: [Cpu; 2]) -> Self {
        let start = workers.iter().map(|timed| timed.start_s).fold(f64::INFINITY, f64::min);
        let end = workers.iter().map(|timed| timed.end_s).fold(0.0, f64::max);
        let samples: u64 = workers.iter().map(|timed| timed.samples).sum();
        let busy: f64 = workers.iter().map(|timed| timed.end_s - timed.start_s).sum();
        let waited: f64 = workers.iter().map(|timed| timed.wait_s).sum();
        let used =
            |of: fn(Cpu) -> Option<f64>| Some((of(after)? - of(before)?) * 1e6 / samples as f64);
        let cpu = Cpu { servers: used(|cpu| cpu.servers), workers: used(|cpu| cpu.workers) };
        Self { samples_s: samples as f64 / (end - start), wait_share: waited / busy, scores, cpu }
    }
}

/// Results of the training benchmark: medians over the repetitions, of one epoch each.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Workload name, always `E`.
    pub workload: String,
    /// Samples per second, summed over both workers.
    pub samples_s: f64,
    /// Samples per second in the slowest repetition.
    pub samples_s_min: f64,
    /// Samples per second in the fastest repetition.
    pub samples_s_max: f64,
    /// Test AUC after one epoch.
    pub auc: f64,
    /// Test log loss after one epoch.
    pub logloss: f64,
    /// Fraction of time that the workers' compute threads were idle.
    pub wait_share: f64,
    /// CPU seconds of all servers per million samples. `None` if this command did not start the
    /// servers.
    pub cpu_server_s_per_msample: Option<f64>,
    /// CPU seconds of both workers per million samples.
    pub cpu_worker_s_per_msample: Option<f64>,
    /// Table layout: `fused`, `fused-apart`, `26` or `26-one-by-one`.
    pub tables: String,
    /// Pipeline depth: batches in flight per worker.
    pub depth: u32,
    /// Number of repetitions.
    pub repeats: usize,
}

impl Report {
    /// Summarizes `epochs`. Returns `None` if it is empty.
    #[must_use]
    pub fn new(training: &Training, epochs: &[EpochResult]) -> Option<Self> {
        let spread = |value: fn(&EpochResult) -> f64| Spread::of(epochs.iter().map(value));
        let cpu = |of: fn(Cpu) -> Option<f64>| {
            Some(Spread::of(epochs.iter().filter_map(|epoch| of(epoch.cpu)))?.median)
        };
        let samples_s = spread(|epoch| epoch.samples_s)?;
        Some(Self {
            workload: "E".into(),
            samples_s: samples_s.median,
            samples_s_min: samples_s.min,
            samples_s_max: samples_s.max,
            auc: spread(|epoch| epoch.scores.auc)?.median,
            logloss: spread(|epoch| epoch.scores.logloss)?.median,
            wait_share: spread(|epoch| epoch.wait_share)?.median,
            cpu_server_s_per_msample: cpu(|cpu| cpu.servers),
            cpu_worker_s_per_msample: cpu(|cpu| cpu.workers),
            tables: training.tables.clone(),
            depth: training.depth,
            repeats: epochs.len(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_spans_first_start_to_last_end() {
        let timed = |start_s, end_s, wait_s| WorkerTiming { start_s, end_s, samples: 100, wait_s };
        let scores = Scores { auc: 0.75, logloss: 0.5 };
        let cpu = |seconds| Cpu { servers: None, workers: Some(seconds) };
        let epoch = EpochResult::new(
            &[timed(10.0, 12.0, 1.0), timed(11.0, 14.0, 0.25)],
            scores,
            [cpu(1.0), cpu(3.0)],
        );
        assert_eq!(
            epoch,
            EpochResult { samples_s: 50.0, wait_share: 0.25, scores, cpu: cpu(10_000.0) }
        );
    }
}
