//! The final report of `psctl local`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use downpour_checkpoint::store::Location;
use downpour_local::LocalCluster;
use downpour_local::workers::{WorkerFiles, WorkerReport};
use downpour_proto::status::{Checkpoint, Job, Validation};
use serde::Serialize;
use serde_json::{Map, Value};

use super::program::Cost;
use super::{Args, display, metrics};
use crate::output::{self, Format, count, plural};

const DISCARDED: &str =
    "no, the model was discarded; to keep it, add --checkpoints model after `train`";

/// The report of a training run. The field names are the `-o json` output and must stay stable.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    dataset: String,
    model: Option<String>,
    /// The final consistency mode, in the syntax of `psctl job set-consistency`. `None` if no
    /// coordinator responded.
    mode: Option<String>,
    workers: usize,
    servers: usize,
    samples: u64,
    /// Throughput of all workers, from the start of the first to the end of training.
    samples_per_s: f64,
    /// Mean number of steps, of all workers together, whose updates a gradient missed. `None` if no
    /// samples were trained.
    stale_steps: Option<f64>,
    /// Mean pipeline depth in effect.
    pipeline_depth: Option<f64>,
    test_auc: Option<f64>,
    test_logloss: Option<f64>,
    /// CPU seconds of coordinators, servers and workers per million samples. `None` if no samples
    /// were trained.
    cpu_s_per_msample: Option<f64>,
    /// Seconds from the start of the first process to the end of the evaluation.
    wall_s: f64,
    /// The results of this run's validations, as in `evaluations.jsonl`.
    validations: Vec<Value>,
    /// The job's best score and whether it stopped early. `None` if it was never validated.
    validation: Option<Validation>,
    /// The checkpoint with the final model. `None` if the model was discarded with the cluster.
    saved: Option<Checkpoint>,
    /// What the job has lost because the servers had no memory for new keys. `None` if nothing.
    rejected_keys: Option<Value>,
    /// The distinct warnings of the workers and of the evaluation.
    warnings: Vec<String>,
    /// The whole evaluation report, with every label and what each metric covers.
    #[serde(rename = "test")]
    evaluation: Map<String, Value>,
}

impl Report {
    /// Combines the reports of the workers, which have all exited, with the state of their job.
    pub(super) fn new(
        args: &Args,
        cluster: &LocalCluster,
        cost: &Cost,
        wall: Duration,
    ) -> anyhow::Result<Self> {
        let files = WorkerFiles::new(cluster.dir());
        let workers = (0..args.workers).map(|worker| worker_report(&files, worker));
        let workers = workers.collect::<anyhow::Result<Vec<_>>>()?;
        let finished = workers.iter().find(|worker| worker.finished);
        let finished =
            finished.context("training is incomplete: every worker was stopped or evicted")?;
        let evaluation = workers.iter().find_map(|worker| worker.evaluation.clone());
        ensure!(
            evaluation.is_some() || !finished.has_test_data,
            "the model was trained, but the worker that evaluated it was stopped or evicted"
        );
        let mut evaluation = evaluation.unwrap_or_default();
        evaluation.remove("warnings");
        let number = |name: &str| evaluation.get(name).and_then(Value::as_f64);
        let samples: u64 = workers.iter().map(|worker| worker.samples).sum();
        let per_sample = |total: f64| (samples > 0).then(|| total / samples as f64);
        let mean = |value: fn(&WorkerReport) -> f64| {
            per_sample(workers.iter().map(|worker| worker.samples as f64 * value(worker)).sum())
        };
        let dataset = args.dataset.as_deref().or(finished.dataset.as_deref());
        // Each worker has read the counts of the whole job, which only grow.
        let rejected_keys = workers.iter().filter_map(|worker| worker.rejected_keys.clone());
        let mut report = Self {
            dataset: dataset.unwrap_or("unnamed").into(),
            model: finished.model.clone(),
            mode: None,
            workers: workers.len(),
            servers: cluster.servers.len(),
            samples,
            samples_per_s: samples as f64 / cost.wall.as_secs_f64().max(1e-9),
            stale_steps: mean(|worker| worker.stale_steps),
            pipeline_depth: mean(|worker| worker.pipeline_depth),
            test_auc: number("auc"),
            test_logloss: number("logloss"),
            cpu_s_per_msample: per_sample(cost.cpu.as_secs_f64() * 1e6)
                .filter(|_| !cost.cpu.is_zero()),
            wall_s: wall.as_secs_f64(),
            validations: validations(&files, args.workers),
            validation: None,
            saved: None,
            rejected_keys: rejected_keys.max_by_key(|keys| keys["dropped_updates"].as_u64()),
            warnings: workers.iter().flat_map(|worker| worker.warnings.clone()).collect(),
            evaluation,
        };
        let jobs = super::poll(&cluster.coordinator_addresses()).map(|state| state.jobs);
        if let Some(job) = jobs.into_iter().flatten().find(|job| job.name == finished.job) {
            report.add_model(job, Some(cluster.dir()).filter(|_| !args.keeps_dir()));
        }
        Ok(report)
    }

    /// Adds the job's mode, its best score and the location of its model. Checkpoints in
    /// `deleted_dir` do not outlast the cluster.
    fn add_model(&mut self, job: Job, deleted_dir: Option<&Path>) {
        let deleted_dir = deleted_dir.and_then(|dir| dir.canonicalize().ok());
        let is_deleted = |checkpoint: &mut Checkpoint| {
            let location = Location::from_uri(&checkpoint.uri).ok();
            let path = location.as_ref().and_then(Location::directory);
            path.zip(deleted_dir.as_ref()).is_some_and(|(path, dir)| path.starts_with(dir))
        };
        self.mode = Some(job.consistency);
        self.saved = job.latest_checkpoint;
        self.validation = job.validation;
        self.saved.take_if(is_deleted);
        if let Some(validation) = &mut self.validation {
            validation.best_checkpoint.take_if(is_deleted);
        }
    }

    pub(super) fn print(&self, format: Format) -> anyhow::Result<()> {
        output::properties(format, self, |report| {
            let mut lines: Vec<(&str, String)> = vec![
                ("dataset", report.dataset.clone()),
                ("model", report.model.as_deref().unwrap_or("unknown").into()),
                (
                    "cluster",
                    format!(
                        "{} ({}), {}",
                        plural(report.workers, "worker"),
                        report.mode.as_deref().unwrap_or("mode unknown"),
                        plural(report.servers, "server")
                    ),
                ),
                ("samples", count(report.samples)),
                ("samples/s", count(report.samples_per_s as u64)),
            ];
            lines.extend(
                report
                    .cpu_s_per_msample
                    .map(|cpu| ("cpu", format!("{cpu:.1} s per million samples"))),
            );
            if let (Some(steps), Some(depth)) = (report.stale_steps, report.pipeline_depth) {
                lines
                    .push(("staleness", format!("{steps:.1} steps, at pipeline depth {depth:.1}")));
            }
            lines.push(("time", format!("{:.1} s", report.wall_s)));
            lines.extend(metrics::lines(&report.evaluation, "test"));
            if let Some(Validation { best: Some(best), stopped_early, .. }) = &report.validation {
                let stopped = if *stopped_early { "; stopped early" } else { "" };
                lines.push(("best", format!("{best} (validation){stopped}")));
            }
            let saved = match &report.saved {
                Some(Checkpoint { uri, checkpoint }) => format!("checkpoint {checkpoint} in {uri}"),
                None => DISCARDED.into(),
            };
            lines.push(("saved", saved));
            lines.extend(report.warnings.iter().map(|warning| ("warning", warning.clone())));
            lines
        })
    }
}

/// Prints the result of `evaluate`.
pub(super) fn print_evaluation(cluster: &LocalCluster, format: Format) -> anyhow::Result<()> {
    let worker = worker_report(&WorkerFiles::new(cluster.dir()), 0)?;
    if let Some(scores) = worker.scores {
        let report = serde_json::json!({"scores": scores});
        return output::properties(format, &report, |_| vec![("scores", scores.clone())]);
    }
    let evaluation = worker.evaluation.context("the worker has exited without evaluating")?;
    output::properties(format, &evaluation, |report| {
        let warnings = report.get("warnings").and_then(Value::as_array).into_iter().flatten();
        let warnings =
            warnings.filter_map(|warning| Some(("warning", warning.as_str()?.to_owned())));
        metrics::lines(report, "test").into_iter().chain(warnings).collect()
    })
}

fn worker_report(files: &WorkerFiles, worker: u16) -> anyhow::Result<WorkerReport> {
    files.report(worker)?.with_context(|| format!("worker-{worker} has exited without a report"))
}

/// Returns the validation results that the workers have recorded, in order. A worker records only
/// those that it sees, so the lists overlap.
pub(super) fn validations(files: &WorkerFiles, workers: u16) -> Vec<Value> {
    let mut results = BTreeMap::new();
    for worker in 0..workers {
        let path = files.out(worker).join("evaluations.jsonl");
        // The file exists only if the job is validated, and its last line may be incomplete.
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        results.extend(lines.filter_map(|result| Some((display::number(&result)?, result))));
    }
    results.into_values().collect()
}
