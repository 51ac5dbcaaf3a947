//! Changes a saved job without a cluster (docs/internals/protocol.md 8.11).
//!
//! An *amendment* is an incremental checkpoint without shard files. It has the weights of its base,
//! and a manifest of its own.

use downpour_core::protocol::task_queue::StreamState;

use crate::manifest::{CHAIN_MAX, Manifest, ShardEntry};
use crate::name::CheckpointName;
use crate::ownership::{Takeover, Writer};
use crate::repository::Repository;
use crate::{Error, Malformed};

/// The writer of amendments. A cluster that can save a job has an ID other than 0.
const OPERATOR: Writer = Writer { cluster: 0, job: 1 };

impl Repository {
    /// Makes a changed copy of `base` the job's current model, and returns its name. The default
    /// base is the [checkpoint that a resume gets](Repository::resume_point).
    ///
    /// This takes the location over, so that a cluster that still runs the job cannot undo the
    /// change with its next save. `change` is called twice, and must keep the variables and files.
    ///
    /// # Errors
    /// Fails without any effect if `change` refuses the base, or if the base is unusable. Also
    /// fails if another writer takes the location in the meantime, or if the store does.
    pub async fn amend<E: From<Error>>(
        &self,
        job: &str,
        base: Option<&CheckpointName>,
        now_ms: u64,
        change: impl Fn(&mut Manifest) -> Result<(), E>,
    ) -> Result<CheckpointName, E> {
        change(&mut Box::pin(self.amendable(job, base)).await?)?;
        // The base is read again after the fence, because the old writer may just have saved.
        let fence = match self.newest_ownership(job).await? {
            Some(previous) => {
                let fenced = self.fence(job, previous, OPERATOR.cluster).await;
                Some(fenced.map_err(|error| self.explain_race(job, error))?)
            }
            None => None,
        };
        let mut manifest = Box::pin(self.amendable(job, base)).await?;
        change(&mut manifest)?;
        let takeover = Takeover::Restore(manifest.checkpoint.clone());
        let taking = self.take_over(job, fence.as_ref(), (OPERATOR, &manifest.life), &takeover);
        let ownership = Box::pin(taking).await.map_err(|error| self.explain_race(job, error))?;

        manifest.chain.push(manifest.checkpoint.clone());
        manifest.created_ms = now_ms.max(ownership.names_from_ms);
        manifest.checkpoint = CheckpointName::at(manifest.created_ms, ownership.epoch as u32);
        manifest.writer_epoch = ownership.epoch;
        for entry in &mut manifest.files {
            let lsn = entry.lsn;
            *entry = ShardEntry {
                lsn,
                newer_than: lsn,
                attempt: 0,
                bytes: 0,
                crc32: 0,
                rows: 0,
                blocks: 0,
            };
        }
        Box::pin(self.create_manifest(&manifest)).await?;
        // This check comes last, so that any later writer has seen the manifest.
        if self.newest_ownership(job).await? != Some(ownership) {
            return Err(self.overtaken(job).into());
        }
        // The change may have approved the first checkpoint of the location.
        if manifest.is_whole() {
            Box::pin(self.initialize_live(job)).await?;
        }
        Ok(manifest.checkpoint)
    }

    /// Returns true if a quality limit withheld `manifest` when it was saved, and a later
    /// checkpoint has approved it. A checkpoint cannot record its own approval.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn was_approved_later(&self, manifest: &Manifest) -> Result<bool, Error> {
        if !manifest.stream().is_some_and(StreamState::is_withheld) {
            return Ok(false);
        }
        let is_reached = |other: &Manifest| other.checkpoint <= manifest.checkpoint;
        let found = Box::pin(self.servable(&manifest.job.name, &manifest.life, is_reached)).await?;
        Ok(found.is_some_and(|found| found.checkpoint == manifest.checkpoint))
    }

    /// Returns the manifest of the base, if another checkpoint can build on it.
    async fn amendable(&self, job: &str, base: Option<&CheckpointName>) -> Result<Manifest, Error> {
        let name = match base {
            Some(name) => name.clone(),
            None => Box::pin(self.resume_point(job)).await?,
        };
        let mut chain = Box::pin(self.base(job, &name)).await?;
        chain.pop().filter(|manifest| manifest.chain.len() < CHAIN_MAX).ok_or_else(|| {
            let problem = "has no room for another checkpoint; run the job until it has saved one";
            Malformed::new("chain", problem).in_object(name.to_string())
        })
    }

    fn explain_race(&self, job: &str, error: Error) -> Error {
        if matches!(error, Error::Exists(_)) { self.overtaken(job) } else { error }
    }

    fn overtaken(&self, job: &str) -> Error {
        Error::Overtaken { job: job.into(), uri: self.store().uri().into() }
    }
}
