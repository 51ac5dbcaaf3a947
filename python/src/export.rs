//! Exports a checkpoint, for `Job.export`, and keeps the checkpoints of state dicts.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_engine::{CancellationToken, Error};
use downpour_mlflow::Registry;
use downpour_predict::export::{Destination, Exported, Exporter, Options, assist};
use parking_lot::Mutex;
use pyo3::prelude::*;
use serde_json::{from_str, from_value, json};

use crate::error::{exception, raise, usage};
use crate::wait::{wait, wait_polling};

/// Time allowed for the threads of an interrupted export to stop before its files are removed.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A temporary directory that the next export deletes if this process is killed.
#[pyclass(module = "downpour._native")]
pub(crate) struct Scratch {
    #[pyo3(get)]
    path: PathBuf,
    directory: Option<downpour_predict::Scratch>,
}

#[pymethods]
impl Scratch {
    #[new]
    fn new(parent: PathBuf) -> PyResult<Self> {
        let directory = downpour_predict::Scratch::new(&parent).map_err(|error| {
            let problem = format!("cannot write to {}: {}", parent.display(), error.kind());
            std::io::Error::new(error.kind(), problem)
        })?;
        Ok(Self { path: directory.path().into(), directory: Some(directory) })
    }

    fn close(&mut self) {
        drop(self.directory.take());
    }
}

/// The checkpoint to export, and the arguments of `Job.export`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Request {
    location: String,
    job: String,
    checkpoint: String,
    /// Whether the user has chosen the checkpoint.
    is_named: bool,
    path: String,
    rows: String,
    unseen: String,
    min_count: u16,
    data: Option<Vec<String>>,
    sampled: bool,
    weights_only: bool,
    /// The dense network, as JSON.
    graph: Option<String>,
    register: Option<String>,
    alias: Option<String>,
}

/// Returns the result as JSON. Calls `progress` on this thread, with the arguments of a
/// [`Progress`](downpour_predict::export::Progress).
#[pyfunction]
pub(crate) fn export(
    py: Python<'_>,
    request: Request,
    progress: &Bound<'_, PyAny>,
) -> PyResult<String> {
    let registry = raise(py, request.registry())?;
    let stop = CancellationToken::new();
    let latest = Arc::new(Mutex::new(None));
    let reported = latest.clone();
    let options = Options {
        stop: stop.clone(),
        progress: Some(Arc::new(move |verb, done, total, unit| {
            *reported.lock() = Some((verb, done, total, unit));
        })),
        ..raise(py, request.options().map_err(usage))?
    };
    let (running, ended) = mpsc::channel::<()>();
    let run = move || {
        let _running = running;
        request.run(registry, options)
    };
    let show = || {
        let state = latest.lock().take();
        state.map_or(Ok(()), |state| progress.call1(state).map(drop))
    };
    match wait_polling(py, run, show) {
        Ok(Ok(exported)) => Ok(json!(exported).to_string()),
        Ok(Err(message)) => Err(exception(py, "CheckpointError", message)),
        Err(interruption) => {
            // The export must remove its files first. Another Ctrl-C ends this wait too.
            stop.cancel();
            wait(py, move || Ok(ended.recv().ok()))?;
            Err(interruption)
        }
    }
}

/// Returns true if an export may be written to this existing directory.
#[pyfunction]
pub(crate) fn is_free_for_export(directory: PathBuf) -> bool {
    Destination::is_free(&directory).unwrap_or(false)
}

/// Runs requests to a store, and raises their failure as a `CheckpointError`.
fn in_store<T: Send + 'static>(
    py: Python<'_>,
    work: impl AsyncFnOnce() -> Result<T, Failure> + Send + 'static,
) -> PyResult<T> {
    let outcome = wait(py, move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(runtime.map_err(Error::Runtime)?.block_on(Box::pin(work())))
    });
    outcome?.map_err(|error| exception(py, "CheckpointError", error.to_string()))
}

#[pyfunction]
pub(crate) fn assist_export(py: Python<'_>, path: String, seconds: f64) -> PyResult<usize> {
    let options = Options::default();
    let _stop_after_interruption = options.stop.clone().drop_guard();
    let timeout = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
    in_store(py, async move || Ok(assist(&path, timeout, options).await?))
}

/// Deletes the checkpoints of the life of `latest`, except the last `count` and their bases.
/// Returns how many it deleted.
#[pyfunction]
pub(crate) fn prune_checkpoints(
    py: Python<'_>,
    latest: (String, String, String),
    count: usize,
) -> PyResult<usize> {
    let (uri, job, name) = latest;
    in_store(py, async move || {
        let repository = Repository::new(Store::open(&uri, Access::Read)?);
        if repository.names(&job).await?.len() <= count {
            return Ok(0);
        }
        let latest = CheckpointName::new(name)?;
        let surplus = repository.plan_retention(&job, count, &[], Some(&latest)).await?.surplus;
        let names = Vec::from_iter(surplus.into_iter().map(|manifest| manifest.checkpoint));
        Ok(names.len() - repository.delete_all(&job, &names).await?.len())
    })
}

/// Protects a checkpoint from default retention for good, and from any other for some time.
/// Without the right to write, it accepts a checkpoint that default retention keeps anyway.
#[pyfunction]
pub(crate) fn keep_checkpoint(
    py: Python<'_>,
    checkpoint: (String, String, String),
    seconds: u64,
) -> PyResult<()> {
    let (uri, job, name) = checkpoint;
    in_store(py, async move || {
        let repository = Repository::new(Store::open(&uri, Access::Read)?);
        let name = CheckpointName::new(name)?;
        let protected = async {
            repository.mark_requested(&job, &name).await?;
            repository.keep(&job, &name, Duration::from_secs(seconds)).await
        };
        let protected = protected.await;
        // Retention may have come first.
        let manifest = repository.manifest(&job, &name).await?;
        match protected {
            Err(error) if manifest.is_automatic() => Err(error.into()),
            _ => Ok(()),
        }
    })
}

impl Request {
    fn registry(&self) -> Result<Option<Registry>, Error> {
        let registry = self.register.as_ref().map(|name| Registry::new(name, self.alias.clone()));
        registry.transpose().map_err(|error| usage(format!("register: {error}")))
    }

    fn options(&self) -> serde_json::Result<Options> {
        Ok(Options {
            rows: from_value(json!(self.rows))?,
            unseen: from_value(json!(self.unseen))?,
            min_count: self.min_count,
            data: self.data.clone(),
            sampled: self.sampled,
            weights_only: self.weights_only,
            graph: self.graph.as_deref().map(from_str).transpose()?,
            ..Options::default()
        })
    }

    /// Returns the export, or the message of its failure.
    fn run(
        &self,
        registry: Option<Registry>,
        options: Options,
    ) -> Result<Result<Exported, String>, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Error::Runtime)?;
        let stop = options.stop.clone();
        let mut exporter = None;
        let exported: Result<Exported, Failure> = runtime.block_on(Box::pin(async {
            let preparing = async {
                if let Some(registry) = &registry {
                    registry.check().await?;
                }
                let exporter = Exporter::new(Some(&self.path), registry, options).await?;
                let repository =
                    Repository::new(Store::connect(&self.location, Access::Read).await?);
                let checkpoint = CheckpointName::new(&self.checkpoint)?;
                let mut manifest = repository.manifest(&self.job, &checkpoint).await?;
                let miss = manifest.stream().and_then(|stream| stream.quality.objection().cloned());
                if let Some(miss) = miss.filter(|_| !self.is_named) {
                    manifest = repository.approved(&self.job).await?.manifest;
                    let name = &manifest.checkpoint;
                    tracing::warn!("exporting the last approved checkpoint {name}, because {miss}");
                }
                Ok::<_, Failure>((exporter, repository, manifest))
            };
            let prepared = stop.run_until_cancelled(Box::pin(preparing)).await;
            let (prepared, repository, manifest) = prepared.ok_or("interrupted")??;
            Ok(exporter.insert(prepared).run(&repository, manifest).await?)
        }));
        // A thread that still ran could create a file while the directory is being removed.
        runtime.shutdown_timeout(STOP_TIMEOUT);
        drop(exporter);
        Ok(exported.map_err(|error| error.to_string()))
    }
}
