//! Holds, during which no other session changes the model (docs/internals/protocol.md 7.21).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use downpour_core::id::{JobId, SessionId};
use downpour_core::protocol::claims::{Hold, Work};
use downpour_proto::v1::{self, ClaimAction};
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use crate::control::watch::JobWatch;
use crate::session::Session;
use crate::{Coordinators, Error};

/// How long a new hold waits for the other workers. One that does not answer has probably died, and
/// its session may take much longer to expire.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Keeps the pushes of other sessions waiting. Returned by [`Session::hold_model`].
#[derive(Debug)]
#[must_use = "the other sessions go on as soon as this guard is dropped"]
pub struct HoldGuard {
    session: Session,
    hold: Hold,
}

impl Drop for HoldGuard {
    fn drop(&mut self) {
        self.session.0.holds.send_modify(|own| _ = own.remove(&self.hold));
    }
}

impl Session {
    /// Makes the pushes of all other sessions wait, until the guard is dropped or this session
    /// ends. Returns once the earlier pushes of the other workers are acknowledged, or after 5
    /// seconds. Several sessions can hold a model at once, and none of them waits.
    ///
    /// # Errors
    /// Fails if the session has ended, the coordinators are unreachable, or the caller is a reader.
    pub async fn hold_model(&self) -> Result<HoldGuard, Error> {
        let number = self.0.claim_requests.fetch_add(1, Ordering::Relaxed);
        let hold = Hold { session: self.id(), number };
        self.0.holds.send_modify(|own| _ = own.insert(hold));
        let guard = HoldGuard { session: self.clone(), hold };
        // No session waits for this claim, so it needs no other patience.
        let claim = self.claim(Work::Hold(hold), ANSWER_TIMEOUT);
        claim.take_within(ANSWER_TIMEOUT).await?;
        Ok(guard)
    }

    /// Returns true while this session has a [`HoldGuard`].
    #[must_use]
    pub fn holds_model(&self) -> bool {
        !self.0.holds.borrow().is_empty()
    }

    /// Returns true if this session's pushes must wait, because another one holds the model.
    #[must_use]
    pub fn is_held_back(&self) -> bool {
        let state = self.state();
        let is_held = state.view.requests.holds.iter().any(|hold| hold.session != self.id());
        is_held && !self.holds_model() && self.ended().is_none()
    }

    /// Waits until [`Session::is_held_back`] returns `expected`.
    pub async fn wait_for_held_back(&self, expected: bool) {
        let mut state = self.watch();
        let mut own = self.0.holds.subscribe();
        let mut ended = self.0.ended.subscribe();
        while self.is_held_back() != expected {
            // The session keeps all three senders.
            tokio::select! {
                _ = state.changed() => {}
                _ = own.changed() => {}
                _ = ended.changed() => {}
            }
        }
    }
}

/// Answers the holds of other sessions, and ends those that this one no longer needs.
pub(crate) struct HoldTask {
    pub(crate) coordinators: Coordinators,
    pub(crate) job: JobId,
    pub(crate) session: SessionId,
    pub(crate) watched: JobWatch,
    /// The holds whose guards exist.
    pub(crate) own: watch::Sender<BTreeSet<Hold>>,
    /// The push semaphore and its total number of permits, if holds wait for this session.
    pub(crate) in_flight: Option<(Arc<Semaphore>, u32)>,
}

impl HoldTask {
    /// Runs until the session is dropped.
    pub(crate) async fn run(self) {
        tokio::join!(self.answer(), self.release());
    }

    async fn answer(&self) {
        let Some((in_flight, all)) = &self.in_flight else { return };
        let mut state = self.watched.subscribe();
        let mut answered = Vec::new();
        loop {
            let holds = state.borrow_and_update().view.requests.holds.clone();
            for &hold in &holds {
                if hold.session != self.session && !answered.contains(&hold) {
                    // Each push keeps its permits until it is acknowledged.
                    drop(in_flight.acquire_many(*all).await);
                    // Without this answer, the holder goes on after its timeout.
                    _ = self.send(hold, ClaimAction::Watch).await;
                }
            }
            answered = holds;
            if state.changed().await.is_err() {
                return;
            }
        }
    }

    /// Follows the view, because a canceled request for a hold may still take effect.
    async fn release(&self) {
        let mut state = self.watched.subscribe();
        let mut own = self.own.subscribe();
        loop {
            let mut unused = state.borrow_and_update().view.requests.holds.clone();
            let used = own.borrow_and_update().clone();
            unused.retain(|hold| hold.session == self.session && !used.contains(hold));
            for hold in unused {
                while let Err(Error::Deadline { .. }) = self.send(hold, ClaimAction::Release).await
                {
                    sleep(RETRY_DELAY).await;
                }
            }
            tokio::select! {
                _ = state.changed() => {}
                _ = own.changed() => {}
            }
        }
    }

    /// Sends the session's last request about a hold.
    async fn send(&self, hold: Hold, action: ClaimAction) -> Result<(), Error> {
        let request = v1::AdvanceClaimRequest {
            job: self.job.0,
            session: self.session.0,
            work: Work::Hold(hold).to_string(),
            sequence: u64::MAX,
            action: action.into(),
            ..v1::AdvanceClaimRequest::default()
        };
        let response = self.coordinators.call("answer or end a hold", |mut member| {
            let request = request.clone();
            async move { member.advance_claim(request).await }
        });
        Box::pin(response).await.map(drop)
    }
}
