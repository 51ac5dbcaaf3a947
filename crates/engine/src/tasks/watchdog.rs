//! Gives the tasks of a worker that hangs to the others (docs/internals/protocol.md 7.10).
//!
//! Background threads keep such a worker's session open. So it is the lease loop that notices, and
//! it leaves the queue as if the program had ended. The session stays usable, because the worker
//! may only be compiling its model or waiting in a debugger. Its late step is not applied, because
//! the next worker trains those rows, perhaps in other batches.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use downpour_client::Session;
use downpour_core::protocol::task_queue::LEAD_MAX;
use downpour_proto::v1;
use tokio::time::{Instant, sleep};

use super::Tasks;
use crate::{Error, Result};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How much longer than a stream's step a read or a step on files may take. No model server waits
/// for files, and programs often evaluate in the middle of them.
const SLOW_FACTOR: u32 = 10;
/// The most times that the patience doubles.
const DOUBLINGS_MAX: u32 = 8;

/// The stalls of this process. Each doubles its patience, so that slow steps get done in the end.
static STALLS: AtomicU32 = AtomicU32::new(0);

pub(super) struct Watchdog {
    patience: Duration,
    /// When the program got the step that it is working on.
    step: Option<Instant>,
    /// Since when the reader has waited for its records.
    read: Option<Instant>,
    /// Whether other workers could take the tasks, and have a reason to.
    is_awaited: bool,
    stalled: Option<Duration>,
    /// Each unacknowledged push holds a clone.
    pushes: Arc<()>,
}

impl Watchdog {
    pub(super) fn new(session_timeout: Duration, is_stream: bool) -> Self {
        let factor = if is_stream { 1 } else { SLOW_FACTOR };
        let patience =
            session_timeout * (factor << STALLS.load(Ordering::Relaxed).min(DOUBLINGS_MAX));
        let pushes = Arc::default();
        Self { patience, step: None, read: None, is_awaited: false, stalled: None, pushes }
    }

    pub(super) fn apply_response(&mut self, view: &v1::TaskQueueView) {
        let is_held = view.validation.as_ref().is_some_and(v1::Validation::is_held);
        let tasks = view.plan.as_ref().map_or(0, |plan| u64::from(plan.tasks));
        let unleased = view.epoch * tasks + u64::from(view.done) + u64::from(view.leased);
        let has_none = view.pending == 0 || unleased >= view.floor + LEAD_MAX;
        self.is_awaited = view.workers > 1 && (view.stream.is_some() || has_none || is_held);
    }

    pub(super) fn outcome(&self) -> Result<()> {
        self.stalled.map_or(Ok(()), |time| Err(Error::Stalled(time.as_secs())))
    }

    fn overdue(&self) -> Option<Duration> {
        if Arc::strong_count(&self.pushes) > 1 {
            return None;
        }
        let waits = [(self.step, self.patience), (self.read, self.patience * SLOW_FACTOR)];
        let mut times =
            waits.into_iter().filter_map(|(since, limit)| Some((since?.elapsed(), limit)));
        times.find_map(|(time, limit)| (self.is_awaited && time > limit).then_some(time))
    }
}

impl Tasks {
    /// Records that the program has got a step.
    pub(crate) fn watch_step(&self) {
        self.state().watchdog.step = Some(Instant::now());
    }

    /// Records that the program wants the next step. Returns false if that is too late.
    pub(crate) fn end_step_watch(&self) -> bool {
        let watchdog = &mut self.state().watchdog;
        watchdog.step = None;
        watchdog.stalled.is_none()
    }

    /// Keeps the tasks for as long as the result lives, so that a push does not move a mark that
    /// the next worker has read. Returns `None` if they are already given up.
    pub(crate) fn keep_for_push(&self) -> Option<Arc<()>> {
        let watchdog = &self.state().watchdog;
        watchdog.stalled.is_none().then(|| watchdog.pushes.clone())
    }

    /// Runs a wait of the reader for the records of a task.
    pub(crate) fn watch_read<T>(&self, read: impl FnOnce() -> T) -> T {
        self.state().watchdog.read = Some(Instant::now());
        let result = read();
        self.state().watchdog.read = None;
        result
    }

    /// Closes the loop once it has stalled.
    pub(super) async fn watch(&self, session: &Session) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            // In a job with clocks, the others wait for this worker's step and not for its tasks.
            // So do the ranks of a process group.
            let is_awaited = session.state().view.consistency.has_clocks() || session.is_in_group();
            if !session.paused() && !is_awaited {
                self.close_if_stalled();
            }
        }
    }

    fn close_if_stalled(&self) {
        let mut state = self.state();
        let Some(time) = state.watchdog.overdue().filter(|_| !state.closed) else { return };
        state.watchdog.stalled = Some(time);
        drop(state);
        STALLS.fetch_add(1, Ordering::Relaxed);
        tracing::warn!("{}", Error::Stalled(time.as_secs()));
        self.close();
    }
}
