//! The final report of `psctl local`.

use std::path::Path;
use std::time::Duration;

use downpour_checkpoint::store::Location;
use downpour_engine::ModelSpec;
use downpour_proto::status::{Checkpoint, Job, Validation};
use serde::Serialize;

use super::TrainingTotals;
use super::plan::Plan;
use crate::output::{self, Format, count, plural};

/// The output of `downpour-worker evaluate`: metric values by name.
pub(super) type Evaluation = serde_json::Map<String, serde_json::Value>;

/// The report of a training run. The field names are the `-o json` output and must stay stable.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    dataset: String,
    /// `None` if the flags name no model and no coordinator responded.
    model: Option<String>,
    /// The final consistency mode, in the syntax of `psctl job set-consistency`. `None` if no
    /// coordinator responded.
    mode: Option<String>,
    workers: usize,
    servers: usize,
    samples: u64,
    /// Throughput of all workers, from the start of the first to the exit of the last.
    samples_per_s: f64,
    /// Mean number of steps, of all workers together, whose updates a gradient missed. `None` if no
    /// samples were trained.
    stale_steps: Option<f64>,
    /// Mean pipeline depth in effect, which is at most `--pipeline-depth`.
    pipeline_depth: Option<f64>,
    test_auc: Option<f64>,
    test_logloss: Option<f64>,
    /// CPU seconds of coordinators, servers and workers per million samples. `None` if no samples
    /// were trained.
    cpu_s_per_msample: Option<f64>,
    /// Seconds from the start of the first process to the end of the evaluation.
    wall_s: f64,
    /// The results of this run's validations, as in `evaluations.jsonl`.
    validations: Vec<serde_json::Value>,
    /// The job's best score and whether it stopped early. `None` if it was never validated.
    validation: Option<Validation>,
    /// The checkpoint with the final model. `None` if the model was discarded with the cluster.
    saved: Option<Checkpoint>,
    /// The distinct warnings of the workers and of the evaluation.
    pub(super) warnings: Vec<String>,
    /// The whole evaluation report, with every label and what each metric covers.
    #[serde(rename = "test")]
    evaluation: Evaluation,
}

impl Report {
    pub(super) fn new(
        plan: &Plan,
        mode: Option<String>,
        servers: usize,
        trained: &TrainingTotals,
        evaluation: Option<Evaluation>,
        wall: Duration,
    ) -> Self {
        let mut evaluation = evaluation.unwrap_or_default();
        evaluation.remove("warnings");
        let number = |name: &str| evaluation.get(name).and_then(serde_json::Value::as_f64);
        let samples = trained.samples as f64;
        Self {
            dataset: plan.dataset.clone(),
            model: plan.model.clone(),
            mode,
            workers: plan.workers,
            servers,
            samples: trained.samples,
            samples_per_s: samples / trained.wall.as_secs_f64().max(1e-9),
            stale_steps: trained.staleness.map(|(steps, _)| steps),
            pipeline_depth: trained.staleness.map(|(_, depth)| depth),
            test_auc: number("auc"),
            test_logloss: number("logloss"),
            cpu_s_per_msample: (samples > 0.0).then(|| trained.cpu.as_secs_f64() / samples * 1e6),
            wall_s: wall.as_secs_f64(),
            validations: trained.validations.clone(),
            validation: None,
            saved: None,
            warnings: Vec::new(),
            evaluation,
        }
    }

    /// Adds the job's best score and the location of its model. Checkpoints in `deleted_dir` do not
    /// outlast the cluster.
    pub(super) fn add_model(&mut self, job: Job, deleted_dir: Option<&Path>) {
        let deleted_dir = deleted_dir.and_then(|dir| dir.canonicalize().ok());
        let is_deleted = |checkpoint: &mut Checkpoint| {
            let location = Location::from_uri(&checkpoint.uri).ok();
            let path = location.as_ref().and_then(Location::directory);
            path.zip(deleted_dir.as_ref()).is_some_and(|(path, dir)| path.starts_with(dir))
        };
        let stored = ModelSpec::from_labels(|key| job.labels.get(key).map(String::as_str));
        self.model = self.model.take().or_else(|| stored.ok()?.name);
        (self.saved, self.validation) = (job.latest_checkpoint, job.validation);
        self.saved.take_if(is_deleted);
        if let Some(validation) = &mut self.validation {
            validation.best_checkpoint.take_if(is_deleted);
        }
    }
}

pub(super) fn print(format: Format, report: &Report) -> anyhow::Result<()> {
    output::properties(format, report, |report| {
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
            report.cpu_s_per_msample.map(|cpu| ("cpu", format!("{cpu:.1} s per million samples"))),
        );
        if let (Some(steps), Some(depth)) = (report.stale_steps, report.pipeline_depth) {
            lines.push(("staleness", format!("{steps:.1} steps, at pipeline depth {depth:.1}")));
        }
        lines.push(("time", format!("{:.1} s", report.wall_s)));
        lines.extend(super::metrics::lines(&report.evaluation, "test"));
        if let Some(Validation { best: Some(best), stopped_early, .. }) = &report.validation {
            let stopped = if *stopped_early { "; stopped early" } else { "" };
            lines.push(("best", format!("{best} (validation){stopped}")));
        }
        let saved = match &report.saved {
            Some(Checkpoint { uri, checkpoint }) => format!("checkpoint {checkpoint} in {uri}"),
            None => {
                "no, the model was discarded; to keep it, add --checkpoint-to model after `train`"
                    .into()
            }
        };
        lines.push(("saved", saved));
        lines.extend(report.warnings.iter().map(|warning| ("warning", warning.clone())));
        lines
    })
}
