//! The client's side of a checkpoint barrier (docs/internals/protocol.md 8.8). The session finishes
//! the work it has started, and starts no more until every shard is stored.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use downpour_core::cluster::checkpoint::JobRequests;
use downpour_core::id::{JobId, SessionId};
use downpour_proto::v1::SessionKind;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::control::watch::JobWatch;
use crate::session::Session;
use crate::{Coordinators, Error};

/// Maximum number of [`WorkGuard`]s that a session can have at once.
const WORK_PERMITS: u32 = 1 << 16;
/// While at the barrier, the interval between checks with another coordinator for its release.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The delay before retrying a failed report to the coordinators.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Marks a unit of work as in progress. See [`Session::start_work`](crate::Session::start_work).
#[derive(Debug)]
#[must_use = "the session may stop at a checkpoint barrier as soon as this guard is dropped"]
pub struct WorkGuard(
    #[expect(dead_code, reason = "released on drop")] Option<OwnedSemaphorePermit>,
);

impl Session {
    /// Declares whether this session is a rank of a process group. Default: false.
    ///
    /// A rank that stopped on its own would leave the others waiting in a collective operation. Its
    /// loops and pushes therefore ignore pauses and barriers. Rank 0 stops for all of them, and
    /// [holds barriers](Session::hold_barriers) until then.
    pub fn set_in_group(&self, is_in_group: bool) {
        self.0.work.is_in_group.store(is_in_group, Ordering::Relaxed);
    }

    /// Returns the argument of [`Session::set_in_group`].
    #[must_use]
    pub fn is_in_group(&self) -> bool {
        self.0.work.is_in_group()
    }

    /// Returns true if pauses and barriers stop this session's loops.
    fn obeys_requests(&self) -> bool {
        self.0.options.kind == SessionKind::Worker && !self.is_in_group() && self.ended().is_none()
    }

    /// Returns true if an operator has paused the job, so that this worker should not start another
    /// step. Pulls and pushes still work. Returns false once the session has ended.
    #[must_use]
    pub fn paused(&self) -> bool {
        self.obeys_requests() && self.state().view.requests.paused
    }

    /// Waits until the job is neither paused nor at a checkpoint barrier, or the session ends.
    pub async fn resumed(&self) {
        if !self.is_in_group() {
            self.until(|requests| !requests.paused && requests.barrier().is_none()).await;
        }
    }

    /// Starts a unit of work, such as several pushes, a round or a task, that a barrier checkpoint
    /// must include entirely or not at all.
    ///
    /// Waits while the session is at a barrier. The session reaches the next barrier once all
    /// guards are dropped and all pushes are acknowledged, so a single push needs no guard.
    ///
    /// # Errors
    /// Fails if the session has ended.
    pub async fn start_work(&self) -> Result<WorkGuard, Error> {
        if self.is_in_group() && self.ended().is_none() {
            return Ok(WorkGuard(None));
        }
        self.hold_barriers().await
    }

    /// Like [`Session::start_work`], but also has that effect in a process group.
    ///
    /// # Errors
    /// Fails if the session has ended.
    pub async fn hold_barriers(&self) -> Result<WorkGuard, Error> {
        let mut ended = self.0.ended.subscribe();
        let end_reason = Error::SessionClosed(self.0.id);
        tokio::select! {
            biased;
            end = ended.wait_for(Option::is_some) => Err(end.ok().and_then(|end| end.clone()).unwrap_or(end_reason)),
            guard = self.0.work.start() => guard.ok_or(end_reason),
        }
    }

    /// Returns true if a checkpoint barrier is requested. The caller should then finish its
    /// [current work](Session::start_work) and start no more. Returns false once the session has
    /// ended.
    #[must_use]
    pub fn barrier_requested(&self) -> bool {
        self.obeys_requests() && self.state().view.requests.barrier().is_some()
    }

    /// Waits until a checkpoint barrier is requested or the session ends.
    pub async fn wait_for_barrier_request(&self) {
        self.until(|requests| requests.barrier().is_some() && !self.is_in_group()).await;
    }

    /// Waits until the job's requests meet `condition`, in a view that is no older than this call.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable or the session ends.
    pub async fn wait_for_requests(
        &self,
        condition: impl Fn(&JobRequests) -> bool,
    ) -> Result<(), Error> {
        let name = self.state().view.spec.name.clone();
        let view = self.0.coordinators.job(&name).await?;
        self.wait_for_version(view.version).await?;
        self.until(condition).await;
        self.ended().map_or(Ok(()), Err)
    }
}

/// Tracks a session's work in progress.
#[derive(Clone, Debug)]
pub(crate) struct WorkTracker {
    permits: Arc<Semaphore>,
    is_in_group: Arc<AtomicBool>,
}

impl WorkTracker {
    pub(crate) fn new() -> Self {
        let permits = Arc::new(Semaphore::new(WORK_PERMITS as usize));
        WorkTracker { permits, is_in_group: Arc::default() }
    }

    fn is_in_group(&self) -> bool {
        self.is_in_group.load(Ordering::Relaxed)
    }

    /// Starts a unit of work, waiting while the session is at a barrier. Never returns `None` in
    /// practice, because the semaphore is never closed.
    async fn start(&self) -> Option<WorkGuard> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        Some(WorkGuard(Some(permit)))
    }
}

/// All of a session's work and push permits. Holding them proves that nothing is in progress.
pub(crate) struct AllPermits {
    _work: OwnedSemaphorePermit,
    /// `None` in a process group, whose ranks push until rank 0 has reached the barrier.
    _pushes: Option<OwnedSemaphorePermit>,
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
            _work: Arc::clone(&self.work.permits).try_acquire_many_owned(WORK_PERMITS).ok()?,
            _pushes: Some(Arc::clone(in_flight).try_acquire_many_owned(*all).ok()?),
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
            _work: Arc::clone(&self.work.permits).acquire_many_owned(WORK_PERMITS).await.ok()?,
            _pushes: match self.work.is_in_group() {
                true => None,
                false => Some(Arc::clone(in_flight).acquire_many_owned(*all).await.ok()?),
            },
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
