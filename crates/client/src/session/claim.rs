//! A session's part in work that its job needs done once (docs/internals/protocol.md 7.15).

use std::sync::atomic::Ordering;
use std::time::Duration;

use downpour_core::protocol::claims::Work;
use downpour_proto::v1::{self, ClaimAction, ClaimStanding};
use tokio::time::{Instant, timeout};

use crate::Error;
use crate::session::Session;

/// The number of progress reports that a holder sends within its patience.
const REPORTS_PER_PATIENCE: u32 = 20;

/// A handle to one of the job's claims. Returned by [`Session::claim`].
///
/// Every call fails if the session has ended or the coordinators are unreachable.
pub struct Claim {
    session: Session,
    work: Work,
    patience: Duration,
    reported_at: Instant,
}

impl Session {
    /// Returns a handle to the claim for `work`. The session is evicted if it holds a part and
    /// keeps others waiting for `patience` without [progress](Claim::report_progress).
    #[must_use]
    pub fn claim(&self, work: Work, patience: Duration) -> Claim {
        Claim { session: self.clone(), work, patience, reported_at: Instant::now() }
    }

    /// Takes the [duty](Work::Duty) `name` if it is vacant, and returns true if this session has
    /// it. It does not wait for a holder, and changes the coordinators' state only to take it.
    ///
    /// # Errors
    /// Fails if the session has ended or the coordinators are unreachable.
    pub async fn take_duty(&self, name: &str) -> Result<bool, Error> {
        // No session waits for a duty, so the patience does not apply.
        let claim = self.claim(Work::Duty(name.into()), Duration::from_secs(1));
        let mut standing = claim.read().await?.standing();
        if !matches!(standing, ClaimStanding::Held | ClaimStanding::Busy) {
            standing = claim.send(claim.request(ClaimAction::Take)).await?.standing();
        }
        Ok(standing == ClaimStanding::Held)
    }
}

impl Claim {
    /// Creates the claim, unless the job has it or has the variables that it would fill. Returns
    /// true if work is left. For the holder of a duty, `definition` becomes the duty's note.
    pub async fn declare(&self, parts: u32, definition: String) -> Result<bool, Error> {
        let request = self.request(ClaimAction::Declare);
        let response = self.send(v1::AdvanceClaimRequest { parts, definition, ..request }).await?;
        Ok(response.standing() != ClaimStanding::Done)
    }

    /// Waits for a part to work on. Returns `None` once other sessions have finished all parts.
    pub async fn take(&self) -> Result<Option<u32>, Error> {
        let mut response = self.begin(ClaimAction::Take).await?;
        loop {
            response = match response.standing() {
                ClaimStanding::Held => return Ok(Some(response.part)),
                ClaimStanding::Done => return Ok(None),
                // The work was finished, and a rollback has undone it since.
                ClaimStanding::Unclaimed => self.begin(ClaimAction::Take).await?,
                _ => self.next_after(&response).await?,
            };
        }
    }

    /// Asks for a part, and waits until the session may work on it, but at most for `limit`.
    pub(super) async fn take_within(&self, limit: Duration) -> Result<(), Error> {
        let mut response = self.send(self.request(ClaimAction::Take)).await?;
        let granted = async {
            while response.standing() == ClaimStanding::Busy {
                response = self.next_after(&response).await?;
            }
            Ok::<(), Error>(())
        };
        timeout(limit, Box::pin(granted)).await.unwrap_or(Ok(()))
    }

    /// Returns what the session may do about the claim now, and the note of a duty.
    pub async fn read(&self) -> Result<v1::AdvanceClaimResponse, Error> {
        self.send(self.request(ClaimAction::Unspecified)).await
    }

    /// Keeps the held part. Call it after each piece of work; only a few calls send a request.
    pub async fn report_progress(&mut self) -> Result<(), Error> {
        if self.reported_at.elapsed() < self.patience / REPORTS_PER_PATIENCE {
            return Ok(());
        }
        let reported = self.send(self.request(ClaimAction::Take)).await;
        self.reported_at = Instant::now();
        match reported {
            // The work itself needs no coordinator.
            Ok(_) | Err(Error::Deadline { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Reports that all writes of the held part are acknowledged. Returns true if that completes
    /// the work. Otherwise the caller must [take](Claim::take) the next part.
    pub async fn finish(&self) -> Result<bool, Error> {
        Ok(self.send(self.request(ClaimAction::Finish)).await?.standing() == ClaimStanding::Done)
    }

    /// Leaves the work to other sessions, as soon as no write of this one can arrive any more.
    pub async fn release(&self) -> Result<(), Error> {
        self.session.flush().await?;
        self.send(self.request(ClaimAction::Release)).await.map(drop)
    }

    /// Waits until the work is done, or until no other session has been at it for `grace`. Returns
    /// true if it is done.
    pub async fn watch(&self, grace: Duration) -> Result<bool, Error> {
        let mut response = self.begin(ClaimAction::Watch).await?;
        let mut busy_at = Instant::now();
        loop {
            match response.standing() {
                ClaimStanding::Done => return Ok(true),
                ClaimStanding::Busy => busy_at = Instant::now(),
                _ if busy_at.elapsed() >= grace => return Ok(false),
                _ => {}
            }
            response = self.next_after(&response).await?;
        }
    }

    /// Waits until another session has declared the claim, and work is left.
    pub async fn declared(&self) -> Result<(), Error> {
        let done =
            v1::AdvanceClaimResponse { standing: ClaimStanding::Done.into(), ..Default::default() };
        while self.next_after(&done).await?.standing == done.standing {}
        Ok(())
    }

    async fn begin(&self, action: ClaimAction) -> Result<v1::AdvanceClaimResponse, Error> {
        let response = self.send(self.request(action)).await?;
        if response.standing() == ClaimStanding::Busy {
            tracing::info!(work = %self.work, "waiting for another worker or a checkpoint");
        }
        Ok(response)
    }

    async fn next_after(
        &self,
        last: &v1::AdvanceClaimResponse,
    ) -> Result<v1::AdvanceClaimResponse, Error> {
        let request = self.request(ClaimAction::Unspecified);
        self.send(v1::AdvanceClaimRequest { known: last.standing, ..request }).await
    }

    fn request(&self, action: ClaimAction) -> v1::AdvanceClaimRequest {
        v1::AdvanceClaimRequest {
            job: self.session.job().0,
            session: self.session.id().0,
            work: self.work.to_string(),
            sequence: self.session.0.claim_requests.fetch_add(1, Ordering::Relaxed) + 1,
            action: action.into(),
            patience_ms: self.patience.as_millis() as u64,
            ..v1::AdvanceClaimRequest::default()
        }
    }

    async fn send(
        &self,
        request: v1::AdvanceClaimRequest,
    ) -> Result<v1::AdvanceClaimResponse, Error> {
        let response = self.session.0.coordinators.call("claim work", |mut member| {
            let request = request.clone();
            async move { member.advance_claim(request).await }
        });
        let response = match response.await {
            Ok(response) => response,
            Err(error) => return Err(self.session.explain(error).await),
        };
        // Later pushes carry this version, so no shard takes them before it has closed the session
        // of the previous holder, whose delayed writes then have no effect.
        self.session.wait_for_version(response.version).await?;
        Ok(response)
    }
}
