use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_client::{Coordinators, Error as ClientError};
use tokio::runtime::{Builder, Runtime};

use crate::{Error, JobBuilder, Result, signals};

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
}

impl Cluster {
    /// `coordinators`: `host:port` of some or all, with commas between; `http://` in front is allowed.
    ///
    /// From the first training loop of the process on, or from [`handle_signals`](crate::handle_signals) on, SIGTERM and Ctrl-C end loops (`next` answers `None`) and no
    /// longer the process; a second one ends the process.
    pub fn connect(coordinators: &str) -> Result<Self> {
        Self::connect_within(coordinators, CONNECT_WITHIN)
    }

    /// As [`Cluster::connect`], where the cluster may only be about to start: waits that long for its coordinators, and when a job is made, for as many servers as it
    /// wants copies.
    pub fn connect_within(coordinators: &str, within: Duration) -> Result<Self> {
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
        runtime.block_on(signals::unless_told_to_stop(patient.cluster()))?;
        Ok(Self { inner: Arc::new(Inner { runtime: Some(runtime), coordinators, within }) })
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
        self.block_on(signals::unless_told_to_stop(joining))?
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        self.inner.runtime.as_ref().expect("it is taken only by drop")
    }

    /// True once SIGTERM or Ctrl-C came.
    #[must_use]
    pub fn stopping(&self) -> bool {
        signals::stopping()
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
