//! The RPC through which sessions take and finish the parts of a claim.

use downpour_proto::v1;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use super::{LONG_POLL, Service, wakeup_interval};
use crate::state::command::Body;
use crate::state::command::lifecycle::ClaimTurn;

impl Service {
    /// Applies the request's action, and waits while the session's standing is the known one.
    pub(super) async fn advance_claim(
        &self,
        request: v1::AdvanceClaimRequest,
    ) -> Result<v1::AdvanceClaimResponse, Status> {
        let ClaimTurn { job: id, work, session, .. } = ClaimTurn::try_from(&request)?;
        let deadline = Instant::now() + LONG_POLL;
        let known = request.known;
        if request.action == i32::from(v1::ClaimAction::Unspecified) {
            self.read().await?;
        } else {
            self.propose(Body::AdvanceClaim(request)).await?;
        }
        let mut changes = self.handle.watch_cluster();
        loop {
            let cluster = changes.borrow_and_update().clone();
            let Some(job) = cluster.job(id).filter(|job| job.sessions.contains_key(&session))
            else {
                return Err(Status::not_found(format!("job {id} has no open session {session}")));
            };
            let standing = job.standing(&work, session);
            let note = job.claims.note(&work);
            let response = v1::AdvanceClaimResponse::new(standing, job.view.version, note);
            if response.standing != known || Instant::now() >= deadline {
                return Ok(response);
            }
            sleep(wakeup_interval(job.sessions.len())).await;
            let changed = self.stop.run_until_cancelled(timeout_at(deadline, changes.changed()));
            if !matches!(changed.await, Some(Ok(Ok(())))) {
                return Ok(response);
            }
        }
    }
}
