//! The ownership records that name the writer of a job's location (docs/internals/protocol.md
//! 8.11).
//!
//! An ownership record is a small file beside the job's checkpoints, with the *writer epoch* in its
//! name. Files are create-only, so only one of two writers can take an epoch. The records are never
//! deleted.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::manifest::Manifest;
use crate::migration::{self, Document, Versioned};
use crate::name::{CheckpointName, ownership_epoch, ownership_object};
use crate::repository::Repository;
use crate::{Error, Malformed};

const OWNERSHIP_BYTES_MAX: u64 = 64 << 10;
/// The job ID in a fence.
const NO_JOB: u64 = 0;

/// A job in a cluster. A restore or a fresh start creates a job with a higher ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    /// The ID of the cluster.
    pub cluster: u64,
    /// The ID of the job in that cluster.
    pub job: u64,
}

/// The record that a writer has taken over a job's location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The writer epoch, which starts at 1.
    pub epoch: u64,
    /// The only job that may write here, until there is a higher epoch.
    pub writer: Writer,
    /// The [life](Manifest::life) of that job.
    pub life: String,
    /// True if the job started from scratch, so that a resume must not go back to `parent`.
    pub started_fresh: bool,
    /// The lowest time in the names of this epoch's checkpoints. It is after all earlier names, so
    /// that names keep their order whatever the writers' clocks say.
    pub names_from_ms: u64,
    /// The current model until this writer completes a checkpoint.
    pub parent: Option<Parent>,
}

/// The checkpoint that precedes those of a writer epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The checkpoint's name.
    pub checkpoint: String,
    /// The writer epoch in which it was saved.
    pub epoch: u64,
    /// The life that it belongs to.
    pub life: String,
}

impl From<Manifest> for Parent {
    fn from(manifest: Manifest) -> Self {
        let Manifest { checkpoint, writer_epoch, life, .. } = manifest;
        Parent { checkpoint: checkpoint.to_string(), epoch: writer_epoch, life }
    }
}

/// Why a writer takes over a location, which decides its current model until the next save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// The job starts from scratch, so a resume does too. Readers still get the earlier model.
    FreshStart,
    /// The job was restored from this checkpoint of the location, which becomes the current model.
    Restore(CheckpointName),
    /// The job is about to be saved here. The current model stays, because the save may fail.
    Save,
}

impl Ownership {
    /// Returns true if this ownership only stops the previous writer. See [`Repository::fence`].
    #[must_use]
    pub fn is_fence(&self) -> bool {
        self.writer.job == NO_JOB
    }

    /// Returns true if `name` is too early for a checkpoint of this epoch.
    #[must_use]
    pub fn starts_after(&self, name: &CheckpointName) -> bool {
        name.unix_ms().is_none_or(|unix_ms| unix_ms < self.names_from_ms)
    }
}

impl Repository {
    /// Returns the ownership of the job's current writer, or `None` if there is no ownership.
    ///
    /// # Errors
    /// Fails if the store cannot be read or the ownership is damaged.
    pub async fn newest_ownership(&self, job: &str) -> Result<Option<Ownership>, Error> {
        let files = self.store().list_sizes(&self.job_dir(job)?).await?;
        match files.keys().filter_map(|file| ownership_epoch(file)).max() {
            Some(epoch) => self.ownership(job, epoch).await,
            None => Ok(None),
        }
    }

    /// Returns the ownership of a writer epoch, if it exists.
    ///
    /// # Errors
    /// See [`Repository::newest_ownership`].
    pub async fn ownership(&self, job: &str, epoch: u64) -> Result<Option<Ownership>, Error> {
        let object = self.ownership_object(job, epoch)?;
        let Some(json) = self.stored_ownership(job, epoch).await? else { return Ok(None) };
        let cause = match migration::read::<Ownership>(Document::Ownership, &json) {
            Ok(ownership) if ownership.epoch == epoch => return Ok(Some(ownership)),
            Ok(ownership) => format!("it has the epoch {}", ownership.epoch),
            Err(bad) if bad.is_intact => return Err(bad.in_object(self.store().full_name(&object))),
            Err(bad) => bad.problem,
        };
        let problem = format!(
            "is damaged ({cause}); delete this file, and restore a checkpoint by its name with \
             `psctl checkpoint restore`"
        );
        Err(Malformed::new("ownership", problem).in_object(self.store().full_name(&object)))
    }

    pub(crate) async fn stored_ownership(
        &self,
        job: &str,
        epoch: u64,
    ) -> Result<Option<Bytes>, Error> {
        match self.store().read(&self.ownership_object(job, epoch)?, OWNERSHIP_BYTES_MAX).await {
            Err(Error::Missing(_)) => Ok(None),
            json => json.map(Some),
        }
    }

    /// Returns the newest ownership up to `newest` that `accept` accepts.
    ///
    /// # Errors
    /// See [`Repository::newest_ownership`].
    pub async fn find_ownership(
        &self,
        job: &str,
        newest: Option<Ownership>,
        accept: impl Fn(&Ownership) -> bool,
    ) -> Result<Option<Ownership>, Error> {
        let mut ownership = newest;
        while let Some(other) = ownership.take_if(|ownership| !accept(ownership))
            && let Some(epoch) = other.epoch.checked_sub(1)
        {
            ownership = self.ownership(job, epoch).await?;
        }
        Ok(ownership)
    }

    /// Makes `writer` the successor of `previous`, which must be the newest ownership.
    ///
    /// # Errors
    /// Fails with [`Error::Exists`] if another writer was faster, or if the store fails.
    pub async fn take_over(
        &self,
        job: &str,
        previous: Option<&Ownership>,
        (writer, life): (Writer, &str),
        takeover: &Takeover,
    ) -> Result<Ownership, Error> {
        let parent = match takeover {
            Takeover::Restore(name) => self.manifest(job, name).await,
            Takeover::FreshStart | Takeover::Save => {
                self.latest(job).await.map(|latest| latest.manifest)
            }
        };
        let parent = match parent {
            // Lost or damaged checkpoints must not keep the job from saving a good one.
            Err(error) if error.is_damage() => None,
            parent => Some(parent?.into()),
        };
        let newest_ms = self.names(job).await?.last().and_then(CheckpointName::unix_ms);
        let names_from_ms = newest_ms.map_or(0, |unix_ms| unix_ms + 1);
        let ownership = Ownership {
            epoch: previous.map_or(1, |previous| previous.epoch + 1),
            writer,
            life: life.into(),
            started_fresh: *takeover == Takeover::FreshStart,
            names_from_ms: names_from_ms.max(previous.map_or(0, |previous| previous.names_from_ms)),
            parent,
        };
        self.create_ownership(job, ownership).await
    }

    /// Stops the writer of `previous`, which must be the newest ownership, but keeps its history.
    /// From then on, the current model includes every save that this writer has reported as
    /// complete.
    ///
    /// # Errors
    /// See [`Repository::take_over`].
    pub async fn fence(
        &self,
        job: &str,
        previous: Ownership,
        cluster: u64,
    ) -> Result<Ownership, Error> {
        let writer = Writer { cluster, job: NO_JOB };
        self.create_ownership(job, Ownership { epoch: previous.epoch + 1, writer, ..previous })
            .await
    }

    async fn create_ownership(&self, job: &str, ownership: Ownership) -> Result<Ownership, Error> {
        let json = serde_json::to_vec(&Versioned::new(&ownership))
            .expect("an ownership record always serializes to JSON");
        let object = self.ownership_object(job, ownership.epoch)?;
        self.store().create(&object, json.len() as u64, io::Cursor::new(json)).await?;
        Ok(ownership)
    }

    fn ownership_object(&self, job: &str, epoch: u64) -> Result<String, Error> {
        Ok(format!("{}/{}", self.job_dir(job)?, ownership_object(epoch)))
    }
}
