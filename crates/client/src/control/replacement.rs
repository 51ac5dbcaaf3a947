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
        request: v1::ReplaceJobRequest,
    ) -> Result<Result<(), Refusal>, Error> {
        let job = request.name.clone();
        let mut logged_at = Instant::now();
        let log = |what: &str, waiting: &v1::ReplaceJobResponse| {
            if logged_at.elapsed() > LOG_INTERVAL {
                tracing::info!(job, "waiting to {what}: {}", waiting.detail);
                logged_at = Instant::now();
            }
        };
        Ok(self.replace_job_with(request, log).await?.map(drop))
    }

    /// Like [`Coordinators::replace_job`], but returns the last response, and passes each earlier
    /// one to `progress`, after the name of the operation.
    ///
    /// # Errors
    /// Fails as [`Coordinators::replace_job`] does.
    pub async fn replace_job_with(
        &self,
        mut request: v1::ReplaceJobRequest,
        mut progress: impl FnMut(&str, &v1::ReplaceJobResponse),
    ) -> Result<Result<v1::ReplaceJobResponse, Refusal>, Error> {
        let (what, coordinators) = match request.goal {
            Some(Goal::Fresh(_) | Goal::ChiefsFresh(_)) => ("reset the job", self.clone()),
            Some(Goal::Shards(_)) => ("reshard job", self.with_extra_timeout(STORE_TIMEOUT)),
            _ => ("restore job", self.with_extra_timeout(STORE_TIMEOUT)),
        };
        let mut warned = BTreeSet::new();
        let mut last = String::new();
        let mut changed_at = Instant::now();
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
                return Ok(Ok(response));
            }
            progress(what, &response);
            if obstacle != Obstacle::Load {
                request.waited_ms += asked_at.elapsed().as_millis() as u64;
            }
            if response.detail != last {
                last = response.detail;
                changed_at = Instant::now();
            } else if changed_at.elapsed() > PROGRESS_TIMEOUT {
                return Err(Error::Deadline { what, timeout: PROGRESS_TIMEOUT, last });
            }
        }
    }
}
