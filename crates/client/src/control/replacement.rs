//! Asks the coordinators to replace a job, and waits (docs/internals/protocol.md 8.15).

use std::collections::BTreeSet;
use std::time::Duration;

use downpour_proto::v1::{self, Obstacle, replace_job_request::Goal};
use tokio::time::Instant;

use super::checkpoint::STORE_TIMEOUT;
use crate::{Coordinators, Error};

/// Interval between progress messages.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Time allowed for the next shard to be loaded or saved.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Why the coordinators have refused a replacement.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{detail}")]
pub struct Refusal {
    /// The kind of cause.
    pub obstacle: Obstacle,
    /// The cause in words, without a fix.
    pub detail: String,
}

impl Coordinators {
    /// Waits until the job has reached the goal of `request`, or the coordinators refuse it.
    ///
    /// # Errors
    /// Fails if the checkpoint or the location cannot be used, or if nothing happens for 15
    /// minutes. See also [`Coordinators::call`].
    pub async fn replace_job(
        &self,
        mut request: v1::ReplaceJobRequest,
    ) -> Result<Result<(), Refusal>, Error> {
        let (what, coordinators) = match request.goal {
            Some(Goal::Fresh(_) | Goal::ChiefsFresh(_)) => ("reset the job", self.clone()),
            _ => ("restore job", self.with_extra_timeout(STORE_TIMEOUT)),
        };
        let mut warned = BTreeSet::new();
        let mut last = String::new();
        let mut changed_at = Instant::now();
        let mut logged_at = changed_at;
        loop {
            let asked_at = Instant::now();
            let response = coordinators.call(what, |mut member| {
                let request = request.clone();
                async move { member.replace_job(request).await }
            });
            let response = response.await?;
            for warning in &response.warnings {
                if warned.insert(warning.clone()) {
                    tracing::warn!("{warning}");
                }
            }
            let obstacle = response.obstacle();
            if response.is_refused {
                return Ok(Err(Refusal { obstacle, detail: response.detail }));
            }
            // An obstacle that only a newer coordinator knows is still an obstacle.
            if response.obstacle == i32::from(Obstacle::Unspecified) {
                return Ok(Ok(()));
            }
            if obstacle != Obstacle::Load {
                request.waited_ms += asked_at.elapsed().as_millis() as u64;
            }
            if response.detail != last {
                last = response.detail;
                changed_at = Instant::now();
            } else if changed_at.elapsed() > PROGRESS_TIMEOUT {
                return Err(Error::Deadline { what, timeout: PROGRESS_TIMEOUT, last });
            }
            if logged_at.elapsed() > LOG_INTERVAL {
                tracing::info!(job = request.name, "waiting to {what}: {last}");
                logged_at = Instant::now();
            }
        }
    }
}
