//! The worker's side of the ramp (docs/internals/protocol.md 7.11).
//!
//! Steps only change counters, and a task reports them to shard 0. While the job has enough slots,
//! no step waits for that task.

use std::convert::Infallible;
use std::time::Duration;

use downpour_core::protocol::clocks::CLOCK_SHARD;
use downpour_core::protocol::ramp::SlotReport;
use downpour_proto::v1;
use downpour_proto::v1::report_slots_response::Result as SlotsResult;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::{AttemptError, Clock, Retrier};
use crate::error::retry_reason;
use crate::{Error, Session};

/// The interval between reports while the session is not limited.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The slots of a session, over all its loops.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Slots {
    report: SlotReport,
    /// Whether steps must wait for a grant. `None` until shard 0 has answered or failed.
    is_limited: Option<bool>,
}

impl Slots {
    fn set_limited(&mut self, is_limited: bool) {
        self.is_limited = Some(is_limited);
        if !is_limited {
            self.report.granted = self.report.requested;
        }
    }
}

/// Hands out the slots of a training loop, which limit the steps that a job has in flight.
#[derive(Debug)]
pub struct Ramp {
    slots: watch::Sender<Slots>,
    depth: u32,
    /// Dropping this ends the task that reports, after its last report.
    _running: oneshot::Sender<Infallible>,
}

/// The permission for one step, or a place in the queue for it. Dropping it gives it back.
#[derive(Debug)]
pub struct Slot {
    slots: watch::Sender<Slots>,
    number: u64,
}

impl Ramp {
    /// Creates the ramp of a loop that has at most `depth` steps in flight.
    ///
    /// # Panics
    /// Panics outside a Tokio runtime.
    #[must_use]
    pub fn new(session: &Session, depth: u32) -> Self {
        let (running, stopped) = oneshot::channel();
        tokio::spawn(Clock::new(session).report_slots(stopped));
        Self { slots: session.0.slots.clone(), depth, _running: running }
    }

    /// Changes the number of steps that the loop may have in flight.
    pub fn set_depth(&mut self, depth: u32) {
        self.depth = depth;
    }

    /// Asks for a slot. Do not hold it while waiting for another worker.
    #[must_use]
    pub fn request(&self) -> Slot {
        let mut number = 0;
        self.slots.send_modify(|slots| {
            slots.report.depth = self.depth;
            slots.report.requested += 1;
            number = slots.report.requested;
            if slots.is_limited == Some(false) {
                slots.report.granted = number;
            }
        });
        Slot { slots: self.slots.clone(), number }
    }

    /// Returns the finished steps of all workers that count toward the limit, as last reported.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.slots.borrow().report.steps
    }
}

impl Session {
    /// Returns true if this session's steps have to wait for slots.
    #[must_use]
    pub fn is_limited_by_ramp(&self) -> bool {
        self.0.slots.borrow().is_limited == Some(true)
    }
}

impl Slot {
    /// Waits until the step may start. This method is cancel safe.
    ///
    /// It also returns if shard 0 stays unreachable, and leaves the error to the step's pull.
    pub async fn granted(&self) {
        _ = self.slots.subscribe().wait_for(|slots| slots.report.granted >= self.number).await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.send_modify(|Slots { report, .. }| {
            report.granted = report.granted.max(self.number);
            report.released += 1;
        });
    }
}

impl Clock {
    /// Reports each change of the session's slots, until `stopped` closes.
    async fn report_slots(mut self, mut stopped: oneshot::Receiver<Infallible>) {
        let slots = self.session.0.slots.clone();
        let mut changes = slots.subscribe();
        let mut reported = (0, 0);
        loop {
            let Slots { report, is_limited } = *changes.borrow_and_update();
            let counts = (report.requested, report.released);
            let is_waiting = report.requested > report.granted;
            if counts == reported && !is_waiting {
                tokio::select! {
                    biased;
                    _ = changes.changed() => continue,
                    _ = &mut stopped => return,
                }
            }
            let grant = tokio::select! {
                grant = self.exchange(report, is_limited == Some(true)) => grant.ok(),
                // A release must not wait for the end of a long poll.
                _ = changes.wait_for(|now| now.report.released > report.released), if is_waiting => continue,
            };
            reported = counts;
            let is_limited = grant.is_some_and(|grant| grant.is_limited);
            slots.send_modify(|slots| {
                if let Some(grant) = grant {
                    slots.report.granted = slots.report.granted.max(grant.granted);
                    slots.report.steps = grant.steps;
                }
                slots.set_limited(is_limited);
            });
            if !is_limited {
                sleep(REPORT_INTERVAL).await;
            }
        }
    }

    /// Sends a report. A session that `is_limited` stays so during a failover, and retries.
    async fn exchange(
        &mut self,
        report: SlotReport,
        is_limited: bool,
    ) -> Result<v1::SlotGrant, Error> {
        let mut retrier = Retrier::new(&self.session, "ask for a slot");
        if !is_limited {
            retrier.deadline = tokio::time::Instant::now();
        }
        loop {
            match retrier.unless_closed(self.try_exchange(report)).await? {
                Ok(grant) => return Ok(grant),
                Err(failed) => retrier.wait(self.session.watched(), failed).await?,
            }
        }
    }

    async fn try_exchange(&mut self, report: SlotReport) -> Result<v1::SlotGrant, AttemptError> {
        let (server, epoch, mut client) = self.server(&self.session.state(), CLOCK_SHARD)?;
        let SlotReport { requested, granted, released, depth, steps } = report;
        let request = v1::ReportSlotsRequest {
            job: self.session.job().0,
            incarnation: server.incarnation.0,
            epoch: epoch.0,
            session: self.session.id().0,
            requested,
            granted,
            released,
            depth,
            steps,
        };
        let response = timeout(REPORT_TIMEOUT, client.report_slots(request)).await;
        let response =
            response.map_err(|_| AttemptError::Retryable("request timed out".into()))??;
        match response.into_inner().result {
            Some(SlotsResult::Grant(grant)) => Ok(grant),
            Some(SlotsResult::Redirect(redirect)) => Err(self.on_redirect(CLOCK_SHARD, redirect)),
            Some(SlotsResult::Retry(retry)) => {
                Err(AttemptError::Retryable(retry_reason(retry.reason()).into()))
            }
            None => Err(AttemptError::Retryable("response has no result".into())),
        }
    }
}
