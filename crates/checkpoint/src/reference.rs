//! References, which keep a checkpoint from being deleted (docs/internals/protocol.md 8).
//!
//! A reference is an empty file whose name has the checkpoint and an expiry. A reader writes it and
//! then looks for the deletion marker. A deletion writes the marker and then looks for references,
//! so at least one side sees the other.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, SystemTime};

use futures::channel::oneshot;
use tokio::task::JoinHandle;
use tracing::warn;

use crate::Error;
use crate::manifest::Manifest;
use crate::name::CheckpointName;
use crate::repository::Repository;

const PREFIX: &str = "downpour-reference-";
/// How long a reference outlives a reader that was killed or paused.
const LIFETIME: Duration = Duration::from_secs(60 * 60);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Protects a checkpoint and its bases. Dropping it ends that in the background.
#[derive(Debug)]
#[must_use = "the checkpoint is protected only while this value lives"]
pub struct Reference {
    wanted: oneshot::Sender<()>,
    renewals: JoinHandle<()>,
}

impl Reference {
    /// Ends the protection, and waits until its file is gone.
    pub async fn release(self) {
        drop(self.wanted);
        _ = self.renewals.await;
    }
}

fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the checkpoint and the expiry that the name of a file states.
fn parse(file: &str) -> Option<(CheckpointName, Duration)> {
    let (name, expiry) = file.strip_prefix(PREFIX)?.split_once('.')?;
    Some((CheckpointName::new(name).ok()?, Duration::from_nanos(expiry.parse().ok()?)))
}

impl Repository {
    /// Keeps a checkpoint for a long read. If the store is read-only, this only logs a warning.
    ///
    /// # Errors
    /// Fails if the checkpoint has been deleted, or the store cannot be read.
    pub async fn protect(&self, manifest: &Manifest) -> Result<Reference, Error> {
        let Manifest { job, checkpoint, .. } = manifest;
        let subject = (job.name.clone(), checkpoint.clone());
        let mut current = self.write_reference(&subject).await;
        let (wanted, mut released) = oneshot::channel();
        let repository = self.clone();
        let renewals = tokio::spawn(async move {
            while let Some(object) = current.take() {
                if tokio::time::timeout(RENEWAL_INTERVAL, &mut released).await.is_err() {
                    current =
                        repository.write_reference(&subject).await.or_else(|| Some(object.clone()));
                }
                if current.as_ref() != Some(&object) {
                    // A file that stays behind expires.
                    _ = repository.store().delete_quietly(&object).await;
                }
            }
        });
        let reference = Reference { wanted, renewals };
        if let Err(error) = self.manifest(&job.name, checkpoint).await {
            reference.release().await;
            return Err(error);
        }
        Ok(reference)
    }

    /// Keeps a checkpoint for `lifetime`, and returns the name of the reference.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn keep(
        &self,
        job: &str,
        name: &CheckpointName,
        lifetime: Duration,
    ) -> Result<String, Error> {
        let expiry = (since_epoch() + lifetime).as_nanos();
        let object = format!("{}/{PREFIX}{name}.{expiry}", self.job_dir(job)?);
        self.store().create(&object, 0, io::empty()).await?;
        Ok(object)
    }

    async fn write_reference(&self, (job, name): &(String, CheckpointName)) -> Option<String> {
        let warn = |error: &Error| {
            warn!("retention may delete the checkpoint while it is being read: {error}");
        };
        self.keep(job, name, LIFETIME).await.inspect_err(warn).ok()
    }

    /// Returns the protected and pinned checkpoints and their bases, each with the URI of a
    /// reference. Deletes the references that have expired.
    pub(crate) async fn referenced(
        &self,
        job: &str,
    ) -> Result<BTreeMap<CheckpointName, String>, Error> {
        let directory = self.job_dir(job)?;
        let files = self.store().list_sizes(&directory).await?;
        let mut references = Vec::new();
        for (name, channel) in self.channels_among(job, &files).await? {
            let object = self.channel_object(job, &name, channel.revision)?;
            references.extend(channel.choice.pin().map(|pinned| (pinned, object)));
        }
        for file in files.keys() {
            let Some((name, expiry)) = parse(file) else { continue };
            let object = format!("{directory}/{file}");
            if expiry < since_epoch() {
                self.store().delete(&object).await?;
            } else {
                references.push((name, object));
            }
        }
        let mut referenced = BTreeMap::new();
        for (name, object) in references {
            let bases = match self.manifest_even_if_marked(job, &name).await {
                Err(error) if error.is_damage() => continue,
                manifest => manifest?.chain,
            };
            let names = bases.into_iter().chain([name]);
            referenced.extend(names.map(|name| (name, self.store().full_name(&object))));
        }
        Ok(referenced)
    }
}
