use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_client::{Coordinators, Error as ClientError};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

use super::JobBuilder;
use crate::{Error, Result};

/// A cluster that this process can reach. Cheap to clone; the runtime that does the network's work is inside.
///
/// Everything of this crate blocks its thread. Inside an async runtime it is refused with [`Error::InsideRuntime`].
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    runtime: Option<Runtime>,
    coordinators: Coordinators,
    /// For a cluster that is only about to start.
    within: Duration,
    stop: CancellationToken,
}

impl Cluster {
    /// Connects to a cluster, waiting up to 10 seconds for a coordinator to answer.
    ///
    /// `coordinators` is a comma-separated list of `host:port`, each with an optional `http://`.
    ///
    /// Cancel `stop` to shut down gracefully: training loops end as if the data had run out, and
    /// connecting, opening a job, defining variables and evaluating fail with [`Error::Stopped`].
    pub fn connect(coordinators: &str, stop: CancellationToken) -> Result<Self> {
        Self::connect_within(coordinators, CONNECT_WITHIN, stop)
    }

    /// As [`Cluster::connect`], where the cluster may only be about to start: waits that long for its coordinators, and when a job is made, for as many servers as it
    /// wants copies.
    pub fn connect_within(
        coordinators: &str,
        within: Duration,
        stop: CancellationToken,
    ) -> Result<Self> {
        if tokio::runtime::Handle::try_current().is_ok() {
            return Err(Error::InsideRuntime);
        }
        let plain: Vec<&str> = coordinators
            .split(',')
            .map(|address| address.trim().trim_start_matches("http://").trim_end_matches('/'))
            .collect();
        let coordinators = Coordinators::parse(&plain.join(","))?;
        let runtime = Builder::new_multi_thread()
            .worker_threads(RUNTIME_THREADS)
            .thread_name("downpour-network")
            .enable_all()
            .build()
            .map_err(Error::Runtime)?;
        // An address that nobody answers at is told now and not in the first step.
        let patient = coordinators.clone().with_deadline(within);
        runtime.block_on(unless_told_to_stop(&stop, patient.cluster()))?;
        Ok(Self { inner: Arc::new(Inner { runtime: Some(runtime), coordinators, within, stop }) })
    }

    /// A job, to be created or joined.
    pub fn job(&self, name: &str) -> JobBuilder {
        JobBuilder::new(self.clone(), name)
    }

    /// Before a job with so many copies is made: returns when as many servers live, or when waiting for them is left to the coordinators.
    pub(crate) async fn wait_for_servers(
        &self,
        copies: u32,
    ) -> std::result::Result<(), ClientError> {
        let end = Instant::now() + self.inner.within.saturating_sub(CONNECT_WITHIN);
        let mut told = None;
        while Instant::now() < end {
            let nodes = self.coordinators().cluster().await?.nodes;
            let alive = nodes.iter().filter(|node| node.alive).count();
            if alive >= copies as usize {
                break;
            }
            if told.replace(alive) != Some(alive) {
                tracing::info!("waiting for servers: {alive} of {copies} live");
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    pub(crate) fn coordinators(&self) -> &Coordinators {
        &self.inner.coordinators
    }

    /// Runs a future to its end on this thread.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        if tokio::runtime::Handle::try_current().is_ok() {
            return Err(Error::InsideRuntime);
        }
        Ok(self.runtime().block_on(future))
    }

    /// [`Cluster::block_on`] for what a process does before it trains: it ends at once when the process is told to stop.
    pub(crate) fn join<T, E>(
        &self,
        joining: impl Future<Output = std::result::Result<T, E>>,
    ) -> Result<T>
    where
        Error: From<E>,
    {
        self.block_on(unless_told_to_stop(self.stop(), joining))?
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        self.inner.runtime.as_ref().expect("it is taken only by drop")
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

/// The outcome of what a process does before it trains, or [`Error::Stopped`] as soon as it is told to stop.
async fn unless_told_to_stop<T, E>(
    stop: &CancellationToken,
    joining: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T>
where
    Error: From<E>,
{
    tokio::select! {
        joined = joining => Ok(joined?),
        () = stop.cancelled() => Err(Error::Stopped),
    }
}

/// For coordinators that should be there.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// Between two looks at whether enough servers live.
const LOOK: Duration = Duration::from_millis(500);

/// Two workers often share a machine with the servers; the traffic of one needs no more.
const RUNTIME_THREADS: usize = 1;

impl Drop for Inner {
    fn drop(&mut self) {
        // A plain drop would wait for tasks, and would panic where somebody drops it in an async context.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
