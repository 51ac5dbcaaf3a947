//! The requests with which an operator saves and restores a job.

use std::time::Duration;

use anyhow::{Result, ensure};
use downpour_client::Coordinators;
use downpour_proto::v1;

use crate::cluster::CHECKPOINTS;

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
