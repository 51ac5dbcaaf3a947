//! The batches that a program still holds after its loop has ended
//! (docs/internals/protocol.md 7.10).
//!
//! Their tasks are reported done, so that the queue can finish, but they return to it if the
//! session ends before their push. A finished queue is therefore final only while the workers that
//! hold such batches live.

use std::collections::HashMap;
use std::time::Duration;

use downpour_client::{Clock, Coordinators, Error as ClientError, Session};
use downpour_core::protocol::task_queue::Plan;
use downpour_core::setting::Setting;
use downpour_proto::v1;
use tokio::time::{Instant, sleep};

use super::{LEAVE_TIMEOUT, Loops, POLL_INTERVAL, Tasks, stage_of};
use crate::connection::Connection;
use crate::{Error, Result};

/// The first interval between looks at the holders, which usually push at once.
const FIRST_DELAY: Duration = Duration::from_millis(20);
/// A longer wait for them is logged.
const QUIET_WAIT: Duration = Duration::from_secs(10);

impl Tasks {
    /// Records a push outside of the loop's steps, which covers all batches but the latest `held`.
    /// Returns true if it has covered any.
    pub(crate) fn cover_unpushed(&self, connection: &Connection, held: usize) -> bool {
        self.trials().lock().cover(u64::MAX, held);
        let has_covered = self.state().ledger.cover_released(held);
        // A lease loop that still runs reports this itself.
        if has_covered && self.is_closed() {
            let (request, _) = self.request(true);
            report(connection, request);
        }
        has_covered
    }

    /// Returns the batches that no push has covered to the queue. The loop must have ended.
    pub(crate) fn return_unpushed(&self, connection: &Connection) {
        let unpushed = self.state().ledger.take_unpushed();
        if !unpushed.is_empty() {
            let (request, _) = self.request(true);
            let request =
                v1::AdvanceTaskQueueRequest { unpushed, keeps_unpushed: false, ..request };
            report(connection, request);
        }
    }
}

impl Loops {
    /// Waits until no other worker holds batches of a finished queue for which `is_other` is true.
    /// They could not return to the job once it has gone on to other data.
    ///
    /// # Errors
    /// Fails if such a worker has failed meanwhile, or takes longer than a round may.
    pub(crate) fn await_held_batches(&self, is_other: impl Fn(&Plan) -> bool) -> Result<()> {
        let Self { connection, .. } = self;
        let queue = connection.status()?.task_queue.unwrap_or_default();
        let plan = queue.plan.clone().and_then(|plan| Plan::try_from(plan).ok());
        if queue.unpushed_sessions.is_empty() || !plan.as_ref().is_some_and(is_other) {
            return Ok(());
        }
        // This program's own gradients go into its next step, and the others may be waiting too.
        self.running().for_each(|tasks| _ = tasks.cover_unpushed(connection, 0));
        let session = connection.session();
        if !is_held_by_others(Some(&queue), session) {
            return Ok(());
        }
        let waited = wait_for_steps(connection.cluster().coordinators(), session, &queue);
        connection.cluster().block_on_interruptible(Box::pin(waited))
    }
}

async fn wait_for_steps(
    coordinators: &Coordinators,
    own: &Session,
    finished: &v1::TaskQueueView,
) -> Result<()> {
    // The holders' last steps must not wait for this worker in a round.
    Clock::new(own).wait_in(stage_of(finished)).await?;
    let name = own.state().view.spec.name.clone();
    tracing::info!("another worker of job {name:?} holds batches of the previous data");
    let started = Instant::now();
    let mut delay = FIRST_DELAY;
    let mut has_logged = false;
    loop {
        let status = coordinators.brief_status(&name, false).await?.unwrap_or_default();
        let queue = status.task_queue.filter(|queue| queue.generation == finished.generation);
        let Some(queue) = queue else { return Ok(()) };
        if queue.epoch < finished.epoch {
            return Err(Error::usage(format!(
                "job {name:?} cannot go on to other data, because a worker has left before it had \
                 trained its last batches of the previous data; run the program again to train them"
            )));
        }
        if !is_held_by_others(Some(&queue), own) {
            return Ok(());
        }
        if started.elapsed() > own.round_options().timeout {
            return Err(Error::usage(format!(
                "job {name:?} cannot go on to other data, because another worker still holds \
                 batches of the previous data without a step; take the last step directly after \
                 the loop, or raise {}",
                Setting::Named("round_timeout")
            )));
        }
        if started.elapsed() > QUIET_WAIT && !std::mem::replace(&mut has_logged, true) {
            tracing::warn!(
                "waiting for a worker of job {name:?} that holds batches of the previous data; \
                 take the last step directly after the loop"
            );
        }
        sleep(delay).await;
        delay = POLL_INTERVAL.min(2 * delay);
    }
}

/// Sends a further report of a loop that has left the queue. If it is lost, the queue keeps the
/// tasks as unpushed, so nothing is skipped.
pub(super) fn report(connection: &Connection, request: v1::AdvanceTaskQueueRequest) {
    let job = connection.session().job().0;
    let session = connection.session().id().0;
    let request = v1::AdvanceTaskQueueRequest { job, session, validation: None, ..request };
    let coordinators = connection.cluster().coordinators().clone().with_deadline(LEAVE_TIMEOUT);
    let sent = connection.cluster().block_on(coordinators.advance_task_queue(&request));
    let sent: Result<_> = sent.and_then(|response| response.map_err(Error::from));
    if let Err(error) = sent {
        tracing::warn!(%error, "could not report the last batches; they may be handed out again");
    }
}

/// Returns true if the end of another session would reopen the finished `queue`.
pub(super) fn is_held_by_others(queue: Option<&v1::TaskQueueView>, own: &Session) -> bool {
    queue.is_some_and(|queue| queue.unpushed_sessions.iter().any(|&holder| holder != own.id().0))
}

/// Sends a request of the lease loop. A finished queue counts only once its holders are settled.
pub(super) async fn advance(
    coordinators: &Coordinators,
    session: &Session,
    request: &v1::AdvanceTaskQueueRequest,
) -> std::result::Result<v1::AdvanceTaskQueueResponse, ClientError> {
    let response = coordinators.advance_task_queue(request).await?;
    if !is_held_by_others(response.task_queue.as_ref(), session) {
        return Ok(response);
    }
    wait_for_holders(coordinators, session).await?;
    coordinators.advance_task_queue(request).await
}

/// Waits until each other session with unpushed tasks has pushed them, has ended, or has renewed
/// itself. Waiting for the push alone could last forever, because the holder may wait for this one.
pub(super) async fn wait_for_holders(
    coordinators: &Coordinators,
    own: &Session,
) -> std::result::Result<(), ClientError> {
    let name = own.state().view.spec.name.clone();
    let mut fewest_renewals = HashMap::new();
    let mut delay = FIRST_DELAY;
    loop {
        let status = coordinators.brief_status(&name, true).await?.unwrap_or_default();
        let holders = status.task_queue.unwrap_or_default().unpushed_sessions;
        let mut is_any_silent = false;
        for &v1::SessionView { session, renewals, .. } in &status.sessions {
            if session != own.id().0 && holders.contains(&session) {
                // A new leader counts from 0.
                let fewest = fewest_renewals.entry(session).or_insert(renewals);
                *fewest = renewals.min(*fewest);
                is_any_silent |= renewals == *fewest;
            }
        }
        if !is_any_silent {
            return Ok(());
        }
        sleep(delay).await;
        delay = POLL_INTERVAL.min(2 * delay);
    }
}
