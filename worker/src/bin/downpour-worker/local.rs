//! What a worker does differently when `psctl local` has started it.
//!
//! All workers share psctl's terminal. So each logs to a file, and a message for the user is shown
//! by the first worker that has it. The results go into a report, which psctl prints.

use std::fmt::{Debug, Write as _};
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use downpour::{Job, Steps};
use downpour_local::workers::{Launch, WorkerFiles, WorkerReport, replica_warning};
use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::config::Config;

/// The modules whose informational messages are routine, and so only go to the log file.
const ROUTINE: [&str; 5] = [
    "downpour::signals",
    "downpour_client",
    "downpour_data",
    "downpour_engine::train",
    "downpour_worker",
];
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A worker of `psctl local`.
pub(crate) struct Local {
    launch: Launch,
    files: WorkerFiles,
    pub(crate) report: Mutex<WorkerReport>,
}

impl Local {
    /// Reads the environment and sets up logging.
    pub(crate) fn start() -> Result<Arc<Self>> {
        let launch = Launch::from_env()?;
        let files = WorkerFiles::new(&launch.dir);
        let path = files.log(launch.worker);
        let log =
            File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let local = Arc::new(Self { launch, files, report: Mutex::default() });
        tracing_subscriber::registry()
            .with(crate::common::log_filter())
            .with(tracing_subscriber::fmt::layer().with_writer(log).with_ansi(false))
            .with(Terminal(local.clone()))
            .init();
        Ok(local)
    }

    /// Points `config` at the local cluster.
    pub(crate) fn configure(&self, config: &mut Config) {
        config.connect.coordinators = Some(self.launch.coordinators.clone());
        config.job.worker = Some(self.launch.worker.into());
        config.job.workers.get_or_insert_with(|| self.launch.workers.into());
        config.train.log_dir = Some(self.files.out(self.launch.worker));
    }

    /// Applies the defaults for training on a local cluster.
    pub(crate) fn configure_training(&self, config: &mut Config) {
        let Launch { servers, replicas, .. } = self.launch;
        let replicas = config.job.replicas.unwrap_or_else(|| replicas.into());
        // The coordinators reject a job that has more replicas than there are servers.
        if let Some(warning) = replica_warning(replicas, servers) {
            self.show_once("replicas", &warning);
        }
        config.job.replicas = Some(replicas.min(servers.into()));
        let mut report = self.report.lock();
        report.job = config.name.get_or_insert_with(|| "local".into()).clone();
        report.dataset =
            config.data.train.iter().flatten().next().and_then(|data| dataset_of(data));
        report.has_test_data = config.data.test.is_some();
    }

    /// Returns true if no worker has called this for `topic` before.
    pub(crate) fn is_first(&self, topic: &str) -> bool {
        // A repeated message is better than a lost one.
        self.files.claim(topic).unwrap_or(true)
    }

    /// Prints `line`, unless a worker has already printed one about `topic`. Returns true if it was
    /// printed.
    pub(crate) fn show_once(&self, topic: &str, line: &str) -> bool {
        let is_first = self.is_first(topic);
        if is_first {
            // One write keeps the lines of different workers apart.
            _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
        }
        is_first
    }

    /// Adds a training loop to the report. There are several if the job was rolled back.
    pub(crate) fn add_loop(&self, steps: &Steps) {
        let samples = steps.position().samples;
        let staleness = steps.staleness();
        let mut report = self.report.lock();
        report.samples += samples;
        let weight = samples as f64 / report.samples.max(1) as f64;
        report.stale_steps += weight * (staleness.steps - report.stale_steps);
        report.pipeline_depth += weight * (staleness.depth - report.pipeline_depth);
        report.rejected_keys = steps.rejected_keys().map(|rejected| serde_json::json!(rejected));
    }

    /// Returns true if this worker must evaluate the trained model.
    ///
    /// The first worker to finish does, because any fixed one may have been evicted. It waits until
    /// the others have left the job: until then, a synchronous round may hold back their gradients.
    pub(crate) fn wait_to_evaluate(&self, job: &Job) -> Result<bool> {
        // After a rollback during its evaluation, the only worker that is left gets here again.
        let is_evaluator = self.files.has_evaluation_started() || self.files.claim("evaluation")?;
        if !is_evaluator {
            return Ok(false);
        }
        for other in (0..self.launch.workers).filter(|other| *other != self.launch.worker) {
            // If a worker dies without a report, psctl stops this one.
            while self.files.report(other)?.is_none() {
                if job.stopping() {
                    return Ok(false);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        self.files.start_evaluation()?;
        self.show_once("evaluating", "evaluating");
        Ok(true)
    }

    /// Hands the report to psctl.
    pub(crate) fn finish(&self) -> Result<()> {
        self.files.write_report(self.launch.worker, &self.report.lock())
    }
}

/// Shows warnings and events of the job on stderr, and adds the warnings to the report.
struct Terminal(Arc<Local>);

impl<S: Subscriber> Layer<S> for Terminal {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        let is_routine = ROUTINE.iter().any(|module| target.starts_with(module));
        if level > Level::INFO || (level == Level::INFO && is_routine) {
            return;
        }
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => text.insert_str(0, &format!("{value:?}")),
            name => _ = write!(text, " {name}={value:?}"),
        });
        let local = &self.0;
        if level == Level::INFO {
            local.show_once(&text, &text);
        } else if local.show_once(&without_numbers(&text), &format!("warning: {text}")) {
            local.report.lock().warnings.push(text);
        }
    }
}

/// Removes what differs between the repetitions of a warning: numbers and `name=value` fields.
fn without_numbers(text: &str) -> String {
    let is_number = |word: &str| word.trim_start_matches('(').starts_with(char::is_numeric);
    text.split_whitespace().filter(|word| !is_number(word) && !word.contains('=')).collect()
}

/// Returns the default dataset name: the name of the directory that contains the data.
fn dataset_of(data: &str) -> Option<String> {
    // A filter on partitions or the version of a table is not part of the name.
    let path = Path::new(downpour_data::selected_path(data));
    let dir = if path.extension().is_some() { path.parent()? } else { path };
    Some(dir.file_name()?.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(dir: &Path, worker: u16) -> Arc<Local> {
        let launch = Launch {
            coordinators: "a:1".into(),
            dir: dir.into(),
            worker,
            workers: 2,
            servers: 2,
            replicas: 2,
        };
        Arc::new(Local { launch, files: WorkerFiles::new(dir), report: Mutex::default() })
    }

    #[test]
    fn warning_of_several_workers_is_reported_once() {
        let dir = tempfile::tempdir().unwrap();
        let warnings = [0, 1].map(|index| {
            let local = worker(dir.path(), index);
            let subscriber = tracing_subscriber::registry().with(Terminal(local.clone()));
            tracing::subscriber::with_default(subscriber, || {
                tracing::info!(target: "downpour_engine::job", "warm start");
                tracing::warn!(worker = index, "rate 0: by step {index}");
            });
            local.report.lock().warnings.clone()
        });
        assert_eq!(warnings, [vec!["rate 0: by step 0 worker=0"], vec![]]);
    }

    #[test]
    fn options_keep_their_job_but_not_their_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let local = worker(dir.path(), 1);
        for (job, replicas, expected) in [
            (None, None, ("local", 2)),
            (Some("a"), Some(1), ("a", 1)),
            (None, Some(3), ("local", 2)),
        ] {
            let mut config = Config { name: job.map(Into::into), ..Config::default() };
            config.connect.coordinators = Some("production:7070".into());
            config.job.replicas = replicas;
            local.configure(&mut config);
            local.configure_training(&mut config);
            assert_eq!(config.name.as_deref().zip(config.job.replicas), Some(expected));
            assert_eq!(config.connect.coordinators.as_deref(), Some("a:1"));
            assert_eq!(config.job.worker, Some(1));
        }
    }

    #[test]
    fn dataset_is_named_after_its_directory() {
        for data in
            ["data/census/train.parquet", "data/census/*.parquet", "data/census", "/data/census/"]
        {
            assert_eq!(dataset_of(data).as_deref(), Some("census"), "{data}");
        }
        for data in ["s3://bucket/census", "census@v3", "data/census/ where rate > 0.5"] {
            assert_eq!(dataset_of(data).as_deref(), Some("census"), "{data}");
        }
        assert_eq!(dataset_of("train.parquet"), None);
    }
}
