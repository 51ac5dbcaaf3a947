//! Connections, and the local cluster behind `downpour.connect()`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use downpour_core::model::storage::parse_size;
use downpour_engine::options::JobOptions;
use downpour_engine::{self as engine, CancellationToken, Result};
use downpour_local as local;
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::error::{exception, usage};
use crate::job::Job;
use crate::spec::Json;
use crate::wait::{Local, wait};

/// Time that a process of a local cluster gets to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes later connections use the TLS credentials in `dir`, or no TLS.
#[pyfunction]
pub(crate) fn install_tls(py: Python<'_>, dir: Option<PathBuf>) -> PyResult<()> {
    let installed = downpour_client::tls::install(dir.as_deref());
    installed.map_err(|error| exception(py, "UsageError", error.to_string()))
}

/// Takes a checkpoint in the job's own location, and returns its name. Unlike one that the program
/// asks for, default retention may delete it.
#[pyfunction]
pub(crate) fn save_automatically(py: Python<'_>, job: &Job) -> PyResult<String> {
    job.0.wait(py, |shared| {
        let name = shared.explain(shared.job.checkpointer().save_automatically())?;
        name.ok_or_else(|| usage("the job has no checkpoint location"))
    })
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
    #[pyo3(signature = (launcher, servers, server_memory = None, disk = None, disk_limit = None))]
    fn new(
        py: Python<'_>,
        launcher: Vec<OsString>,
        servers: usize,
        server_memory: Option<String>,
        disk: Option<PathBuf>,
        disk_limit: Option<String>,
    ) -> PyResult<Self> {
        let limits = server_limits(servers, server_memory, disk, disk_limit);
        let limits = limits.map_err(|problem| exception(py, "UsageError", problem))?;
        local::set_launcher(launcher);
        let options = local::Options {
            coordinators: 1,
            servers,
            dashboard: true,
            supervised: true,
            // Pulls and pushes can wait while the program computes, but its device cannot.
            server_args: [vec!["--data-nice=5".into()], limits.server_args()].concat(),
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

    /// Stops the servers after a final save. Returns whether that has succeeded.
    fn save(&self, py: Python<'_>) -> PyResult<bool> {
        self.cluster.wait(py, |cluster| {
            let mut cluster = cluster.lock();
            let errors = cluster.as_mut().map(local::LocalCluster::save_and_stop_servers);
            errors.iter().flatten().for_each(|error| tracing::error!("{error}"));
            Ok(errors.is_some_and(|errors| errors.is_empty()))
        })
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

/// Returns the limits of each of `servers` servers, or what is wrong with the arguments.
fn server_limits(
    servers: usize,
    server_memory: Option<String>,
    disk: Option<PathBuf>,
    disk_limit: Option<String>,
) -> std::result::Result<local::Limits, String> {
    let parse_memory = |text: String| {
        let size = parse_size(&text).filter(|&size| size >= local::SERVER_BYTES_MIN);
        size.ok_or_else(|| format!("server_memory must be a size from \"128MiB\", got {text:?}"))
    };
    let parse_disk = |text: String| {
        let size = parse_size(&text);
        size.ok_or_else(|| format!("disk_limit must be a size such as \"500GB\", got {text:?}"))
    };
    let limits = local::Limits {
        memory_bytes: server_memory.map(parse_memory).transpose()?,
        disk,
        disk_bytes: disk_limit.map(parse_disk).transpose()?,
    };
    let mut limits = limits.or_env().map_err(|error| format!("{error:#}"))?;
    for warning in limits.divide(servers as u64).map_err(|error| format!("{error:#}"))? {
        tracing::warn!("{warning}");
    }
    Ok(limits)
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

    fn join(
        &self,
        py: Python<'_>,
        name: String,
        options: Json<JobOptions>,
        replicas_if_new: Option<u32>,
    ) -> PyResult<Job> {
        let Json(mut options) = options;
        self.job(py, move |cluster| {
            if options.fresh || !cluster.jobs()?.contains(&name) {
                options.replicas = options.replicas.or(replicas_if_new);
            }
            cluster.job(&name).options(&options)?.open()
        })
    }

    /// Opens the running job as an evaluator, or a checkpoint as a temporary job.
    fn open(
        &self,
        py: Python<'_>,
        name: String,
        checkpoint: Option<String>,
        timeout: f64,
    ) -> PyResult<Job> {
        self.job(py, move |cluster| {
            let job =
                cluster.job(&name).options(&JobOptions { timeout, ..JobOptions::default() })?;
            match checkpoint {
                Some(location) => job.open_checkpoint(&location),
                None => job.existing().evaluator().open(),
            }
        })
    }

    fn is_on_this_machine(&self, py: Python<'_>) -> PyResult<bool> {
        self.cluster.wait(py, |cluster| Ok(cluster.is_on_this_machine()))
    }

    fn jobs(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        self.cluster.wait(py, engine::Cluster::jobs)
    }

    fn delete_job(&self, py: Python<'_>, name: String) -> PyResult<()> {
        self.cluster.wait(py, move |cluster| cluster.delete_job(&name))
    }
}

impl Cluster {
    /// Opens a job on a connection of its own, so that stopping it leaves other jobs running.
    fn job(
        &self,
        py: Python<'_>,
        open: impl FnOnce(&engine::Cluster) -> Result<engine::Job> + Send + 'static,
    ) -> PyResult<Job> {
        self.cluster.get(py)?;
        connect(py, self.address.clone(), self.timeout, |cluster, stop| {
            Ok(Job::new(open(&cluster)?, stop))
        })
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
