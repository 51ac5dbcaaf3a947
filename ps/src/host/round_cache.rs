//! Looks up finished rounds at shard 0. A client's claim that a round has ended only triggers this
//! lookup and is never trusted.

use std::collections::HashMap;
use std::time::Duration;

use downpour_core::id::{JobId, PrimaryEpoch};
use downpour_core::protocol::clocks::{CLOCK_SHARD, Round};
use downpour_proto::v1;
use downpour_proto::v1::RetryReason;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::host::hosted::ShardKey;
use crate::host::server_state::ServerState;
use crate::shard::NotServed;

/// Timeout for querying the primary of shard 0. The waiting client retries.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The last round that each job's shard 0 reported.
#[derive(Debug, Default)]
pub(crate) struct RoundCache(Mutex<HashMap<JobId, Round>>);

impl RoundCache {
    pub(crate) fn forget(&self, job: JobId) {
        self.0.lock().remove(&job);
    }
}

impl ServerState {
    /// Returns round `number` of a job, or a later one, as shard 0 decided it.
    ///
    /// # Errors
    /// Fails if shard 0 has not ended that round or is unreachable.
    pub(crate) async fn decided(&self, job: JobId, number: u64) -> Result<Round, NotServed> {
        // Use the cache only for an exact match, because shard 0 may have been rolled back since it
        // reported a later round.
        let known = self.rounds.0.lock().get(&job).filter(|known| known.number == number).cloned();
        if let Some(known) = known {
            return Ok(known);
        }
        let decided = self.fetch_last_round(job).await.filter(|decided| decided.number >= number);
        let decided = decided.ok_or(NotServed::Retry(RetryReason::NotReady))?;
        self.rounds.0.lock().insert(job, decided.clone());
        Ok(decided)
    }

    async fn fetch_last_round(&self, job: JobId) -> Option<Round> {
        let view = self.view(job)?;
        let route = view.route(CLOCK_SHARD)?;
        let primary = route.primary?;
        if primary == self.me {
            return self.decided_here(job, route.epoch).await.ok();
        }
        let mut client = self.peers.replica(&self.peers.address(primary).ok()?).ok()?;
        let incarnation = primary.incarnation.0;
        let request = v1::LastRoundRequest { job: job.0, incarnation, epoch: route.epoch.0 };
        let reply = timeout(QUERY_TIMEOUT, client.last_round(request)).await.ok()?.ok()?;
        reply.into_inner().round?.try_into().ok()
    }

    /// Returns the last round ended by the local primary of shard 0, once every in-sync replica has
    /// it.
    pub(crate) async fn decided_here(
        &self,
        job: JobId,
        epoch: PrimaryEpoch,
    ) -> Result<Round, NotServed> {
        let key = ShardKey { job, shard: CLOCK_SHARD };
        let hosted = self.hosted(key).ok_or_else(|| self.not_hosted(key))?;
        let (ticket, round) = hosted.shard.lock().decided(epoch, self.lease.contact())?;
        hosted.settled(&ticket, || self.lease.contact()).await?;
        Ok(round)
    }
}
