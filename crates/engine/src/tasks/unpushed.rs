//! The batches that a program still holds after its loop has ended
//! (docs/internals/protocol.md 7.10).
//!
//! Their tasks are reported done, so that the queue can finish, but they return to it if the
//! session ends before their push. A finished queue is therefore final only while the workers that
//! hold such batches live.

use std::collections::HashMap;
use std::time::Duration;

use downpour_client::{Coordinators, Error as ClientError, Session};
use downpour_proto::v1;
use tokio::time::sleep;

use super::{LEAVE_TIMEOUT, POLL_INTERVAL, Tasks};
use crate::connection::Connection;
use crate::{Error, Result};

/// The first interval between looks at the holders, which usually push at once.
const FIRST_DELAY: Duration = Duration::from_millis(20);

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
