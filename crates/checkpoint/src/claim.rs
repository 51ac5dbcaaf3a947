//! The claims that name the writer of a job's location (docs/internals/protocol.md 8.11).
//!
//! A claim is a small file beside the job's checkpoints, with the *writer epoch* in its name. Files
//! are create-only, so only one of two writers can take an epoch. Claims are never deleted.

use std::io;

use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::manifest::Manifest;
use crate::name::{CheckpointName, claim_epoch, claim_object};
use crate::{Error, Malformed};

const CLAIM_BYTES_MAX: u64 = 64 << 10;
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
pub struct Claim {
    /// The writer epoch, which starts at 1.
    pub epoch: u64,
    /// The only job that may write here, until there is a higher epoch.
    pub writer: Writer,
    /// The [life](Manifest::life) of that job.
    pub life: String,
    /// True if this life displaced another one by a restore, and not by a fresh start.
    pub life_was_restored: bool,
    /// An earlier life that model servers keep until an operator promotes this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_life: Option<String>,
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

impl Claim {
    /// Returns true if this claim only stops the previous writer. See [`Catalog::fence`].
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

impl Catalog {
    /// Returns the claim of the job's current writer, or `None` if there is no claim.
    ///
    /// # Errors
    /// Fails if the store cannot be read or the claim is damaged.
    pub async fn newest_claim(&self, job: &str) -> Result<Option<Claim>, Error> {
        let files = self.store().list_sizes(&self.job_dir(job)?).await?;
        match files.keys().filter_map(|file| claim_epoch(file)).max() {
            Some(epoch) => self.claim(job, epoch).await,
            None => Ok(None),
        }
    }

    /// Returns the claim of a writer epoch, if it exists.
    ///
    /// # Errors
    /// See [`Catalog::newest_claim`].
    pub async fn claim(&self, job: &str, epoch: u64) -> Result<Option<Claim>, Error> {
        let object = self.claim_object(job, epoch)?;
        let json = match self.store().read(&object, CLAIM_BYTES_MAX).await {
            Err(Error::Missing(_)) => return Ok(None),
            json => json?,
        };
        let cause = match serde_json::from_slice::<Claim>(&json) {
            Ok(claim) if claim.epoch == epoch => return Ok(Some(claim)),
            Ok(claim) => format!("it has the epoch {}", claim.epoch),
            Err(error) => error.to_string(),
        };
        let problem = format!(
            "is damaged ({cause}); delete this file, and restore a checkpoint by its name with \
             `psctl checkpoint restore`"
        );
        Err(Malformed::new("claim", problem).in_object(self.store().full_name(&object)))
    }

    /// Returns the newest claim up to `newest` that `accept` accepts.
    ///
    /// # Errors
    /// See [`Catalog::newest_claim`].
    pub async fn find_claim(
        &self,
        job: &str,
        newest: Option<Claim>,
        accept: impl Fn(&Claim) -> bool,
    ) -> Result<Option<Claim>, Error> {
        let mut claim = newest;
        while let Some(other) = claim.take_if(|claim| !accept(claim))
            && let Some(epoch) = other.epoch.checked_sub(1)
        {
            claim = self.claim(job, epoch).await?;
        }
        Ok(claim)
    }

    /// Makes `writer` the successor of `previous`, which must be the newest claim.
    ///
    /// # Errors
    /// Fails with [`Error::Exists`] if another writer was faster, or if the store fails.
    pub async fn take_over(
        &self,
        job: &str,
        previous: Option<&Claim>,
        (writer, life): (Writer, &str),
        takeover: &Takeover,
    ) -> Result<Claim, Error> {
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
        let served_life = match (previous, takeover) {
            (Some(previous), _) if previous.life == life => previous.served_life.clone(),
            (Some(previous), Takeover::FreshStart | Takeover::Save) => {
                Some(Box::pin(self.default_life(job, previous)).await?)
            }
            _ => None,
        };
        let claim = Claim {
            served_life,
            epoch: previous.map_or(1, |previous| previous.epoch + 1),
            writer,
            life: life.into(),
            life_was_restored: previous.is_some_and(|previous| match previous.life == life {
                true => previous.life_was_restored,
                false => matches!(takeover, Takeover::Restore(_)),
            }),
            started_fresh: *takeover == Takeover::FreshStart,
            names_from_ms: names_from_ms.max(previous.map_or(0, |previous| previous.names_from_ms)),
            parent,
        };
        self.create_claim(job, claim).await
    }

    /// Stops the writer of `previous`, which must be the newest claim, but keeps its history. From
    /// then on, the current model includes every save that this writer has reported as complete.
    ///
    /// # Errors
    /// See [`Catalog::take_over`].
    pub async fn fence(&self, job: &str, previous: Claim, cluster: u64) -> Result<Claim, Error> {
        let writer = Writer { cluster, job: NO_JOB };
        self.create_claim(job, Claim { epoch: previous.epoch + 1, writer, ..previous }).await
    }

    async fn create_claim(&self, job: &str, claim: Claim) -> Result<Claim, Error> {
        let json = serde_json::to_vec(&claim).expect("a claim always serializes to JSON");
        let object = self.claim_object(job, claim.epoch)?;
        self.store().create(&object, json.len() as u64, io::Cursor::new(json)).await?;
        Ok(claim)
    }

    fn claim_object(&self, job: &str, epoch: u64) -> Result<String, Error> {
        Ok(format!("{}/{}", self.job_dir(job)?, claim_object(epoch)))
    }
}
