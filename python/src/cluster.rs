//! Connections, and the local cluster behind `downpour.connect()`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use downpour_engine::{self as engine, CancellationToken, Checkpoints, Result, WarmStart};
use downpour_local as local;
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::error::{exception, usage};
use crate::job::Job;
use crate::wait::{Local, wait};

/// Time that a process of a local cluster gets to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes later connections use the TLS credentials in `dir`, or no TLS.
#[pyfunction]
pub(crate) fn install_tls(py: Python<'_>, dir: Option<PathBuf>) -> PyResult<()> {
    let installed = downpour_client::tls::install(dir.as_deref());
    installed.map_err(|error| exception(py, "UsageError", error.to_string()))
}

#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct LocalCluster {
    cluster: Local<Mutex<Option<local::LocalCluster>>>,
    #[pyo3(get)]
    address: String,
    #[pyo3(get)]
    dashboard: Option<String>,
}

#[pymethods]
impl LocalCluster {
    #[new]
    fn new(py: Python<'_>, launcher: Vec<OsString>, servers: usize) -> PyResult<Self> {
        local::set_launcher(launcher);
        let options = local::Options {
            coordinators: 1,
            servers,
            dashboard: true,
            // Pulls and pushes can wait while the program computes, but its device cannot.
            server_args: vec!["--data-nice=5".into()],
            ..local::Options::default()
        };
        let interrupt = options.interrupt.clone();
        let started = wait(py, || Ok(local::LocalCluster::start(options)));
        let cluster = started.inspect_err(|_| interrupt.set())?.map_err(|error| {
            exception(py, "ClusterError", format!("cannot start a local cluster: {error}"))
        })?;
        let address = cluster.coordinator_addresses();
        let dashboard = cluster.dashboard.clone();
        Ok(Self { cluster: Local::new(Mutex::new(Some(cluster))), address, dashboard })
    }

    /// Stops the processes. The logs are kept if one of them had failed.
    fn stop(&self, py: Python<'_>) -> PyResult<()> {
        self.cluster.wait(py, |cluster| {
            let Some(mut cluster) = cluster.lock().take() else { return Ok(()) };
            if let Err(error) = cluster.check() {
                cluster.keep_dir();
                tracing::error!("{error}");
            }
            cluster.stop(STOP_TIMEOUT).iter().for_each(|error| tracing::debug!("{error}"));
            Ok(())
        })
    }
}

/// The arguments of `Cluster.job`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct JobOptions {
    name: String,
    worker: usize,
    shards: Option<u32>,
    replicas: Option<u32>,
    replicas_if_new: Option<u32>,
    seed: Option<u64>,
    timeout: f64,
    fresh: bool,
    evaluator: bool,
    /// The location, the interval and the number to keep.
    checkpoints: Option<(String, String, u32)>,
    /// The source and the patterns of variables.
    warm_start: Option<(String, Vec<String>)>,
    /// The checkpoint to open as a temporary job.
    from_checkpoint: Option<String>,
}

impl JobOptions {
    fn open(self, cluster: &engine::Cluster) -> Result<engine::Job> {
        let mut job = cluster.job(&self.name).deadline(seconds(self.timeout)?);
        if let Some(location) = &self.from_checkpoint {
            return job.open_checkpoint(location);
        }
        job = if self.evaluator { job.existing().evaluator() } else { job.worker(self.worker) };
        let is_new = self.fresh || !cluster.jobs()?.contains(&self.name);
        if let Some(replicas) = self.replicas.or_else(|| self.replicas_if_new.filter(|_| is_new)) {
            job = job.replicas(replicas);
        }
        if let Some(shards) = self.shards {
            job = job.shards(shards);
        }
        if let Some(seed) = self.seed {
            job = job.seed(seed);
        }
        if let Some((to, every, keep)) = self.checkpoints {
            let every =
                every.parse().map_err(|error| usage(format!("checkpoint_every: {error}")))?;
            job = job.checkpoints(Checkpoints { to, every, keep });
        }
        if let Some((source, variables)) = self.warm_start {
            job = job.warm_start(WarmStart { source, variables, ..WarmStart::default() });
        }
        if self.fresh { job.start_over() } else { job }.open()
    }
}

fn seconds(timeout: f64) -> Result<Duration> {
    Duration::try_from_secs_f64(timeout).map_err(|error| usage(format!("timeout: {error}")))
}

#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Cluster {
    cluster: Local<engine::Cluster>,
    address: String,
    timeout: f64,
}

#[pymethods]
impl Cluster {
    #[new]
    fn new(py: Python<'_>, address: String, timeout: f64) -> PyResult<Self> {
        let cluster = connect(py, address.clone(), timeout, |cluster, _| Ok(cluster))?;
        Ok(Self { cluster: Local::new(cluster), address, timeout })
    }

    /// Opens a job on a connection of its own, so that stopping it leaves other jobs running.
    fn open(&self, py: Python<'_>, options: JobOptions) -> PyResult<Job> {
        self.cluster.get(py)?;
        connect(py, self.address.clone(), self.timeout, |cluster, stop| {
            Ok(Job::new(options.open(&cluster)?, stop))
        })
    }

    fn jobs(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        self.cluster.wait(py, engine::Cluster::jobs)
    }

    fn delete_job(&self, py: Python<'_>, name: String) -> PyResult<()> {
        self.cluster.wait(py, move |cluster| cluster.delete_job(&name))
    }
}

/// Connects and calls `then`. Both stop if the caller is interrupted.
fn connect<T: Send + 'static>(
    py: Python<'_>,
    address: String,
    timeout: f64,
    then: impl FnOnce(engine::Cluster, CancellationToken) -> Result<T> + Send + 'static,
) -> PyResult<T> {
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    let result = wait(py, move || {
        then(engine::Cluster::connect_timeout(&address, seconds(timeout)?, stop.clone())?, stop)
    })?;
    guard.disarm();
    Ok(result)
}
