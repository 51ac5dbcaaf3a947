//! The requests with which an operator saves and restores a job.

use std::time::Duration;

use anyhow::{Result, ensure};
use downpour_client::Coordinators;
use downpour_core::id::JobId;
use downpour_proto::v1;

use crate::cluster::CHECKPOINTS;
use crate::rng::Rng;

/// Takes a checkpoint and returns its name.
pub(super) async fn take_checkpoint(
    coordinators: &Coordinators,
    job: &str,
    incremental: bool,
    timeout: Duration,
) -> Result<String> {
    let job = coordinators.job(job).await?.job;
    let ended = coordinators.take_checkpoint(job, CHECKPOINTS, incremental, timeout).await?;
    ensure!(ended.error.is_empty(), "a checkpoint failed: {}", ended.error);
    Ok(ended.checkpoint)
}

/// Returns the request that replaces a job with one of its checkpoints.
pub(super) fn restore_request(job: &str, checkpoint: &str) -> v1::RestoreJobRequest {
    v1::RestoreJobRequest {
        uri: CHECKPOINTS.into(),
        job: job.into(),
        checkpoint: checkpoint.into(),
        replace: true,
        ..v1::RestoreJobRequest::default()
    }
}

/// Gives a job another number of shards. Returns false if the reshard has failed.
pub(super) async fn reshard(
    coordinators: &Coordinators,
    name: &str,
    job: JobId,
    rng: &mut Rng,
) -> Result<bool> {
    const SHARDS_MAX: u64 = 5;
    const BARRIER_TIMEOUT_MS: u64 = 10_000;
    let present = u64::from(coordinators.job(name).await?.spec.shards);
    let goal = v1::ShardsGoal {
        shards: 1 + ((present + rng.below(SHARDS_MAX - 1)) % SHARDS_MAX) as u32,
        request_id: coordinators.request_id(),
        timeout_ms: BARRIER_TIMEOUT_MS,
        dry_run: false,
    };
    let request = v1::ReplaceJobRequest {
        name: name.into(),
        job: job.0,
        location: CHECKPOINTS.into(),
        goal: Some(v1::replace_job_request::Goal::Shards(goal)),
        ..v1::ReplaceJobRequest::default()
    };
    let outcome = coordinators.replace_job(request).await;
    tracing::info!(?outcome, "a reshard of job {name} has ended");
    Ok(matches!(outcome, Ok(Ok(()))))
}
