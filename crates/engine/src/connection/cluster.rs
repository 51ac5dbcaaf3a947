use std::future::Future;
use std::net::ToSocketAddrs as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_client::{Coordinators, Error as ClientError};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

use crate::{Error, Result};

/// A connection to a Downpour cluster. It is cheap to clone and owns the runtime that performs
/// network I/O.
///
/// All calls in this crate block the calling thread. Calls from inside an async runtime fail with
/// [`Error::InsideRuntime`].
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    runtime: Option<Runtime>,
    coordinators: Coordinators,
    /// How long to wait for a cluster that is still starting.
    timeout: Duration,
    stop: CancellationToken,
}

impl Cluster {
    /// The time that [`Cluster::connect`] waits for a cluster.
    pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

    /// Connects to a cluster, waiting up to 30 seconds for a coordinator to respond.
    ///
    /// `coordinators` is a comma-separated list of `host:port`, each with an optional `http://`.
    ///
    /// Cancel `stop` to shut down gracefully: training loops stop as at the end of the data, and
    /// connecting, opening a job, defining variables and evaluating fail with [`Error::Stopped`].
    ///
    /// # Errors
    /// Fails if an address is invalid, if no coordinator responds in time, or if called inside an
    /// async runtime.
    pub fn connect(coordinators: &str, stop: CancellationToken) -> Result<Self> {
        Self::connect_timeout(coordinators, Self::TIMEOUT_DEFAULT, stop)
    }

    /// Like [`Cluster::connect`], but for a cluster that may still be starting.
    ///
    /// Waits up to `timeout` for the coordinators and, when a job is created, for one live server
    /// per replica.
    ///
    /// # Errors
    /// Fails as [`Cluster::connect`] does.
    pub fn connect_timeout(
        coordinators: &str,
        timeout: Duration,
        stop: CancellationToken,
    ) -> Result<Self> {
        if tokio::runtime::Handle::try_current().is_ok() {
            return Err(Error::InsideRuntime);
        }
        downpour_threads::check_cores().map_err(Error::usage)?;
        // tidy: not a location: these are the addresses of coordinators.
        let plain: Vec<&str> = coordinators
            .split(',')
            .map(|address| address.trim().trim_start_matches("http://").trim_end_matches('/'))
            .collect();
        let coordinators = Coordinators::parse(&plain.join(","))?;
        let runtime = Builder::new_multi_thread()
            .worker_threads(downpour_threads::network_threads())
            .thread_name("downpour-network")
            .enable_all()
            .build()
            .map_err(Error::Runtime)?;
        // Report an unreachable address now rather than in the first step.
        let with_timeout = coordinators.clone().with_deadline(timeout);
        runtime.block_on(until_stopped(&stop, with_timeout.cluster()))?;
        Ok(Self { inner: Arc::new(Inner { runtime: Some(runtime), coordinators, timeout, stop }) })
    }

    /// Returns the names of all jobs.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn jobs(&self) -> Result<Vec<String>> {
        let jobs = self.block_on_interruptible(self.coordinators().cluster())?.jobs;
        Ok(jobs.into_iter().filter_map(|job| Some(job.view?.spec?.name)).collect())
    }

    /// Deletes a job and its model. Its checkpoints are kept.
    ///
    /// # Errors
    /// Fails if there is no such job or the coordinators are unreachable.
    pub fn delete_job(&self, name: &str) -> Result<()> {
        let coordinators = self.coordinators();
        self.block_on_interruptible(async {
            coordinators.delete_job(coordinators.job(name).await?.job).await
        })
    }

    /// Returns true if all coordinators have loopback addresses, so that the cluster sees this
    /// machine's files.
    #[must_use]
    pub fn is_on_this_machine(&self) -> bool {
        are_loopback(self.coordinators().addresses())
    }

    /// Waits for `replicas` live servers before a job is created. Returns early enough to leave the
    /// rest of the wait to the coordinators.
    pub(crate) async fn wait_for_servers(
        &self,
        replicas: u32,
    ) -> std::result::Result<(), ClientError> {
        let end = Instant::now() + self.inner.timeout.saturating_sub(CREATE_TIMEOUT);
        let mut logged = None;
        while Instant::now() < end {
            let nodes = self.coordinators().cluster().await?.nodes;
            let alive = nodes.iter().filter(|node| node.alive).count();
            if alive >= replicas as usize {
                break;
            }
            if logged.replace(alive) != Some(alive) {
                tracing::info!("waiting for servers: {alive} of {replicas} are alive");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails unless the cluster has `replicas` live servers within the timeout.
    pub(crate) async fn require_servers(
        &self,
        replicas: u32,
    ) -> std::result::Result<(), ClientError> {
        let timeout = self.inner.timeout;
        let end = Instant::now() + timeout;
        loop {
            let nodes = self.coordinators().cluster().await?.nodes;
            let alive = nodes.iter().filter(|node| node.alive).count();
            if alive >= replicas as usize {
                return Ok(());
            }
            if Instant::now() >= end {
                let last = format!("{replicas} replicas need as many live servers, not {alive}");
                return Err(ClientError::Deadline { what: "reset the job", timeout, last });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the client of the coordinators.
    #[must_use]
    pub fn coordinators(&self) -> &Coordinators {
        &self.inner.coordinators
    }

    /// Runs a future to completion on this thread, with the runtime of the cluster's clients.
    ///
    /// # Errors
    /// Fails if called inside an async runtime.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        if tokio::runtime::Handle::try_current().is_ok() {
            return Err(Error::InsideRuntime);
        }
        Ok(self.runtime().block_on(future))
    }

    /// Like [`Cluster::block_on`], but returns immediately on a stop signal. Used for setup before
    /// training.
    pub(crate) fn block_on_interruptible<T, E>(
        &self,
        future: impl Future<Output = std::result::Result<T, E>>,
    ) -> Result<T>
    where
        Error: From<E>,
    {
        self.block_on(until_stopped(self.stop(), future))?
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        self.inner.runtime.as_ref().expect("the runtime is only taken on drop")
    }

    pub(crate) fn stop(&self) -> &CancellationToken {
        &self.inner.stop
    }

    /// Returns true once the token passed to [`Cluster::connect`] has been canceled.
    #[must_use]
    pub fn stopping(&self) -> bool {
        self.stop().is_cancelled()
    }
}

pub(crate) fn are_loopback(addresses: &[String]) -> bool {
    addresses.iter().all(|address| {
        address.to_socket_addrs().is_ok_and(|mut all| all.all(|one| one.ip().is_loopback()))
    })
}

/// Runs a setup future, or returns [`Error::Stopped`] as soon as a stop signal arrives.
async fn until_stopped<T, E>(
    stop: &CancellationToken,
    future: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T>
where
    Error: From<E>,
{
    tokio::select! {
        result = future => Ok(result?),
        () = stop.cancelled() => Err(Error::Stopped),
    }
}

/// The time for which a request to create a job waits for servers by itself.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between checks for enough live servers.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Drop for Inner {
    fn drop(&mut self) {
        // A plain drop would wait for tasks, and would panic in an async context.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
