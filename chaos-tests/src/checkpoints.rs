//! Takes checkpoints while faults are injected, and verifies that every checkpoint listed
//! afterwards is complete.

use std::time::Duration;

use anyhow::{Context, Result};
use downpour_checkpoint::Error;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_client::Coordinators;
use downpour_local::testing::wait_for_async;
use downpour_proto::v1;

use crate::cluster::{DEADLINE, TestCluster};

/// The checkpoint interval. It is short so that faults overlap with checkpoints.
const INTERVAL: Duration = Duration::from_secs(2);
const KEPT: u32 = 4;
/// Every third checkpoint is full, and the others are incremental.
const FULL_EVERY: u32 = 3;

/// The scheduled checkpoints of one job.
#[derive(Debug)]
pub(crate) struct ScheduledCheckpoints {
    job: String,
    uri: String,
}

impl ScheduledCheckpoints {
    /// Schedules periodic checkpoints of `job`.
    pub(crate) fn schedule(cluster: &TestCluster, job: &str) -> Result<Self> {
        let saved = ScheduledCheckpoints {
            job: job.into(),
            uri: format!("file://{}", cluster.checkpoints().display()),
        };
        cluster.runtime.block_on(saved.set_interval(&cluster.coordinators, INTERVAL))?;
        Ok(saved)
    }

    async fn set_interval(&self, coordinators: &Coordinators, every: Duration) -> Result<()> {
        let schedule = v1::CheckpointSchedule {
            uri: self.uri.clone(),
            every_ms: every.as_millis() as u64,
            keep: KEPT,
            full_every: FULL_EVERY,
            ..v1::CheckpointSchedule::default()
        };
        let job = coordinators.job(&self.job).await?.job;
        coordinators.schedule_checkpoints(job, schedule).await.context("schedule checkpoints")
    }

    /// Disables the schedule, verifies every byte of all listed checkpoints, and returns their
    /// number.
    ///
    /// # Errors
    /// Fails if a listed checkpoint is incomplete or corrupt, or if the last checkpoint does not
    /// finish.
    pub(crate) fn verify(&self, cluster: &TestCluster) -> Result<u64> {
        cluster.runtime.block_on(async {
            let coordinators = &cluster.coordinators;
            self.set_interval(coordinators, Duration::ZERO).await?;
            let ended = || async {
                let view = coordinators.job(&self.job).await.ok()?;
                view.requests.checkpoint.is_none().then_some(())
            };
            wait_for_async("the last checkpoint to finish", DEADLINE, ended).await?;
            let repository = Repository::new(Store::open(&self.uri, Access::Write)?);
            let mut count = 0;
            for (_, manifest) in repository.list(&self.job).await? {
                count += u64::from(verify_listed(&repository, manifest?).await?);
            }
            Ok(count)
        })
    }
}

/// Verifies every byte of a listed checkpoint. Returns false if retention has deleted it since it
/// was listed.
async fn verify_listed(repository: &Repository, manifest: Manifest) -> Result<bool> {
    let job = manifest.job.name.clone();
    let name = manifest.checkpoint.clone();
    let Err(problem) = repository.verify(manifest, |_, _| ()).await else {
        return Ok(true);
    };
    // Deletion marks a checkpoint before it removes any file.
    match repository.manifest(&job, &name).await {
        Err(Error::Missing(_)) => Ok(false),
        _ => Err(problem)
            .with_context(|| format!("checkpoint {name} is listed but fails verification")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use downpour_checkpoint::manifest::ShardEntry;
    use downpour_checkpoint::name::CheckpointName;
    use downpour_core::id::{Lsn, PrimaryEpoch};
    use downpour_core::protocol::consistency::Consistency;
    use downpour_core::protocol::dedup::ClosedSessions;

    use super::*;

    #[tokio::test]
    async fn missing_file_is_an_error_unless_checkpoint_was_deleted() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let uri = format!("file://{}", dir.path().display());
        let repository = Repository::new(Store::open(&uri, Access::Write).expect("open the store"));
        let file = ShardEntry {
            lsn: Lsn::new(PrimaryEpoch(1), 1),
            newer_than: Lsn::ZERO,
            attempt: 1,
            bytes: 1,
            crc32: 0,
            rows: 0,
            blocks: 0,
        };
        let manifest = Manifest {
            life: String::new(),
            writer_epoch: 0,
            checkpoint: CheckpointName::at(1, 0),
            created_ms: 1,
            job: downpour_probe::job("saved", 1, 1),
            variables: Vec::new(),
            initialized: Vec::new(),
            properties: BTreeMap::new(),
            claims: Default::default(),
            sessions: ClosedSessions::default(),
            chain: Vec::new(),
            files: vec![file],
            task_queue: None,
            consistency: Consistency::default(),
        };
        repository.create_manifest(&manifest).await.expect("written");
        verify_listed(&repository, manifest.clone()).await.expect_err("its file is missing");
        repository.delete("saved", &manifest.checkpoint).await.expect("deleted");
        assert!(
            !verify_listed(&repository, manifest)
                .await
                .expect("a deleted checkpoint is not an error")
        );
    }
}
