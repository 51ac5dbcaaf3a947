//! The client's side of a checkpoint barrier (docs/internals/protocol.md 8.8). The session finishes
//! the work it has started, and starts no more until every shard is stored.

use std::sync::Arc;
use std::time::Duration;

use downpour_core::id::{JobId, SessionId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::Coordinators;
use crate::control::watch::JobWatch;

/// Maximum number of [`WorkGuard`]s that a session can have at once.
const WORK_PERMITS: u32 = 1 << 16;
/// While at the barrier, the interval between checks with another coordinator for its release.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The delay before retrying a failed report to the coordinators.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Marks a unit of work as in progress. See [`Session::start_work`](crate::Session::start_work).
#[derive(Debug)]
#[must_use = "the session may stop at a checkpoint barrier as soon as this guard is dropped"]
pub struct WorkGuard(#[expect(dead_code, reason = "released on drop")] OwnedSemaphorePermit);

/// Tracks a session's work in progress.
#[derive(Clone, Debug)]
pub(crate) struct WorkTracker(Arc<Semaphore>);

impl WorkTracker {
    pub(crate) fn new() -> Self {
        WorkTracker(Arc::new(Semaphore::new(WORK_PERMITS as usize)))
    }

    /// Starts a unit of work, waiting while the session is at a barrier. Never returns `None` in
    /// practice, because the semaphore is never closed.
    pub(crate) async fn start(&self) -> Option<WorkGuard> {
        Arc::clone(&self.0).acquire_owned().await.ok().map(WorkGuard)
    }
}

/// All of a session's work and push permits. Holding them proves that nothing is in progress.
pub(crate) struct AllPermits {
    _work: OwnedSemaphorePermit,
    _pushes: OwnedSemaphorePermit,
}

/// Stops the session at the barrier whenever the job's view requests one.
pub(crate) struct BarrierTask {
    pub(crate) coordinators: Coordinators,
    pub(crate) job: JobId,
    pub(crate) session: SessionId,
    pub(crate) watched: JobWatch,
    pub(crate) work: WorkTracker,
    /// The push semaphore and its total number of permits. Each push holds permits until it is
    /// acknowledged.
    pub(crate) in_flight: (Arc<Semaphore>, u32),
}

impl BarrierTask {
    /// Takes all permits if a barrier is active. A session that opens during a barrier calls this
    /// so that no push can get ahead of [`BarrierTask::run`].
    pub(crate) fn acquire_if_active(&self) -> Option<AllPermits> {
        self.watched.current().view.requests.barrier()?;
        let (in_flight, all) = &self.in_flight;
        Some(AllPermits {
            _work: Arc::clone(&self.work.0).try_acquire_many_owned(WORK_PERMITS).ok()?,
            _pushes: Arc::clone(in_flight).try_acquire_many_owned(*all).ok()?,
        })
    }

    /// Runs until the session ends. `permits` is the result of [`BarrierTask::acquire_if_active`].
    pub(crate) async fn run(self, mut permits: Option<AllPermits>) {
        let mut state = self.watched.subscribe();
        loop {
            let barrier = state.borrow_and_update().view.requests.barrier().map(str::to_owned);
            let Some(checkpoint) = barrier else {
                permits = None;
                if state.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let released =
                state.wait_for(|state| state.view.requests.barrier() != Some(&*checkpoint));
            tokio::select! {
                released = released => if released.is_err() { return },
                () = self.wait_at_barrier(&checkpoint, permits.take()) => {}
            }
        }
    }

    /// Waits at the barrier until this future is dropped.
    async fn wait_at_barrier(&self, checkpoint: &str, permits: Option<AllPermits>) {
        let requested = Instant::now();
        let _permits = match permits {
            Some(permits) => permits,
            None => match self.acquire_all().await {
                Some(permits) => permits,
                None => return,
            },
        };
        let _timer = BarrierTimer { checkpoint, since: Instant::now() };
        tracing::info!(checkpoint, after = ?requested.elapsed(), "waiting at the checkpoint barrier");
        while let Err(error) =
            self.coordinators.renew_session(self.job, self.session, None, checkpoint).await
        {
            tracing::warn!(session = %self.session, %error, "cannot report reaching the checkpoint barrier");
            sleep(RETRY_DELAY).await;
        }
        loop {
            sleep(RECHECK_INTERVAL).await;
            // A waiting session sends no requests, so it would not otherwise notice that the
            // coordinator it watches is partitioned from the others.
            self.watched.refresh();
        }
    }

    /// Waits until nothing is in progress. New work queues behind this call. Returns `None` if the
    /// session has ended.
    async fn acquire_all(&self) -> Option<AllPermits> {
        let (in_flight, all) = &self.in_flight;
        Some(AllPermits {
            _work: Arc::clone(&self.work.0).acquire_many_owned(WORK_PERMITS).await.ok()?,
            _pushes: Arc::clone(in_flight).acquire_many_owned(*all).await.ok()?,
        })
    }
}

/// Logs the time spent at the barrier when dropped.
struct BarrierTimer<'a> {
    checkpoint: &'a str,
    since: Instant,
}

impl Drop for BarrierTimer<'_> {
    fn drop(&mut self) {
        let BarrierTimer { checkpoint, since } = self;
        tracing::info!(checkpoint, waited = ?since.elapsed(), "resuming after the barrier");
    }
}
