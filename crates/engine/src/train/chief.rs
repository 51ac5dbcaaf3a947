//! Lets the chief begin each loop, so that no worker trains the next data while the chief still
//! evaluates or exports the model before it (docs/internals/protocol.md 7.22).

use std::time::{Duration, Instant};

use downpour_core::protocol::claims::Work;
use downpour_proto::v1::{self, ClaimStanding};

use crate::Result;
use crate::job::Job;

/// The duty of the session that the others wait for.
const DUTY: &str = "begin-loops";
/// How long a worker waits for a chief that has yet to join the job.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The range of the interval between looks at the job, which grows with the wait.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// A longer wait is logged.
const QUIET_TIME: Duration = Duration::from_secs(60);

impl Job {
    /// Sets whether the other workers let this one begin each loop of [`Passes`](super::Passes).
    /// That ends with its session.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn lead_loops(&self, leads: bool) -> Result<()> {
        let cluster = self.cluster();
        if leads {
            return cluster.block_on_interruptible(self.session().take_duty(DUTY)).map(drop);
        }
        cluster.block_on_interruptible(self.connection().claim(Work::Duty(DUTY.into())).release())
    }
}

/// Waits until the job's task queue is no longer `finished`, or no other worker leads the loops.
/// One that has not come yet is awaited for `grace`.
pub(super) fn wait_for_chief(
    job: &Job,
    finished: Option<&v1::TaskQueueView>,
    mut grace: Duration,
) -> Result<()> {
    let duty = job.connection().claim(Work::Duty(DUTY.into()));
    let name = job.connection().job_name();
    let timeout = job.session().round_options().timeout;
    let started = Instant::now();
    let mut has_logged = false;
    while !job.stopping() {
        match job.cluster().block_on_interruptible(duty.standing())? {
            ClaimStanding::Held => break,
            ClaimStanding::Busy => grace = Duration::ZERO,
            _ if started.elapsed() >= grace => break,
            _ => {}
        }
        let status = job.cluster().coordinators().brief_status(&name, false);
        let queue = job.cluster().block_on_interruptible(status)?.and_then(|job| job.task_queue);
        if queue.as_ref().map(extent) != finished.map(extent) {
            break;
        }
        let waited = started.elapsed();
        if waited >= timeout {
            tracing::warn!(
                "the chief of job {name:?} has not begun the next loop within {} s, so this worker \
                 trains without it; all workers should run the same loops",
                timeout.as_secs()
            );
            break;
        }
        if waited >= QUIET_TIME && !std::mem::replace(&mut has_logged, true) {
            tracing::warn!("waiting for the chief of job {name:?} to begin the next loop");
        }
        std::thread::sleep((waited / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
    Ok(())
}

/// Returns what changes when a finished queue gets more work.
fn extent(queue: &v1::TaskQueueView) -> (u64, u64, bool) {
    (queue.generation, queue.epoch, queue.is_finished())
}
