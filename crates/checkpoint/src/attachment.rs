//! The files of a job's attachments, which all of its checkpoints in a location share
//! (docs/internals/protocol.md 8.14).

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use downpour_core::cluster::attachment::AttachmentName;
use downpour_proto::convert::attachment::name_of;
use tracing::warn;

use crate::manifest::Manifest;
use crate::name::{ATTACHMENT_PREFIX, CheckpointName};
use crate::repository::Repository;
use crate::{Error, Malformed, blocking};

impl Repository {
    /// Reads an attachment of a job, and verifies its hash.
    ///
    /// # Errors
    /// Fails if the file is missing or damaged, or the store cannot be read.
    pub async fn attachment(&self, job: &str, name: AttachmentName) -> Result<Bytes, Error> {
        match self.attachment_file(job, name).await {
            Err(gone @ Error::Missing(_)) => {
                Box::pin(self.inline_attachment(job, name)).await?.ok_or(gone)
            }
            read => read,
        }
    }

    async fn attachment_file(&self, job: &str, name: AttachmentName) -> Result<Bytes, Error> {
        let object = self.attachment_object(job, name)?;
        let content = self.store().read(&object, name.bytes).await?;
        let object = self.store().full_name(&object);
        blocking(object.clone(), move || {
            if name_of(&content) != name {
                let problem = "does not have the hash in the file's name: the file is corrupt";
                return Err(Malformed::new("content", problem).in_object(object));
            }
            Ok(content)
        })
        .await
    }

    /// Checks that the file of an attachment exists and has the right size.
    ///
    /// # Errors
    /// Fails if it does not, or if the store cannot be read.
    pub async fn check_attachment(&self, job: &str, name: AttachmentName) -> Result<(), Error> {
        self.store().check_size(&self.attachment_object(job, name)?, name.bytes).await
    }

    /// Writes the file of an attachment, unless an intact one exists. The checkpoint that needs it
    /// must have a file already, because that keeps a concurrent deletion from removing this one.
    ///
    /// # Errors
    /// Fails if a store operation fails.
    pub async fn save_attachment(
        &self,
        job: &str,
        name: AttachmentName,
        chunks: &[Bytes],
    ) -> Result<(), Error> {
        let object = self.attachment_object(job, name)?;
        match self.attachment_file(job, name).await {
            Err(Error::Missing(_)) => {}
            Err(error) if error.is_damage() => {
                warn!(%error, "replacing a damaged attachment");
                self.store().delete(&object).await?;
            }
            found => return found.map(drop),
        }
        match self.store().create(&object, name.bytes, io::Cursor::new(chunks.concat())).await {
            Ok(_) | Err(Error::Exists(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the properties of a checkpoint whose attachments are missing or damaged, each with
    /// its error.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn damaged_attachments(
        &self,
        manifest: &Manifest,
    ) -> Result<BTreeMap<String, Error>, Error> {
        let mut damaged = BTreeMap::new();
        for (property, value) in &manifest.properties {
            let Some(name) = AttachmentName::parse(value) else { continue };
            match self.attachment(&manifest.job.name, name).await {
                Ok(_) => {}
                Err(error) if error.is_damage() => _ = damaged.insert(property.clone(), error),
                Err(error) => return Err(error),
            }
        }
        Ok(damaged)
    }

    /// Checks that a job can be restored with all attachments of a checkpoint. It would otherwise
    /// go on without its optimizer state, or train the records of a stream again.
    ///
    /// # Errors
    /// Returns [`Error::Attachment`] for the first damaged one, or fails if the store does.
    pub async fn require_attachments(&self, manifest: &Manifest) -> Result<(), Error> {
        let Some((property, cause)) = self.damaged_attachments(manifest).await?.pop_first() else {
            return Ok(());
        };
        let Manifest { job, checkpoint, .. } = manifest;
        let (uri, job) = (downpour_platform::shell_word(self.store().uri()), &job.name);
        let problem = format!(
            "{cause}; put back a copy of that file, or accept its loss with `psctl checkpoint \
             restore {uri} {job} --checkpoint {checkpoint} --skip-damaged-attachments`"
        );
        Err(Error::Attachment { property, problem })
    }

    /// Deletes the attachments that none of the job's `listed` checkpoints names. Leaves them to a
    /// later call if the needs of some checkpoint are unknown.
    pub(crate) async fn delete_unused_attachments(
        &self,
        job: &str,
        listed: &[(CheckpointName, Result<Manifest, Error>)],
    ) -> Result<(), Error> {
        let files = self.store().list_sizes(&self.job_dir(job)?).await?;
        let names = files.keys().filter_map(|file| file.strip_prefix(ATTACHMENT_PREFIX));
        let mut unused: BTreeSet<_> = names.filter_map(AttachmentName::parse).collect();
        for (_, manifest) in listed {
            let Ok(manifest) = manifest else { return Ok(()) };
            unused = &unused - &manifest.attachments();
        }
        if unused.is_empty() {
            return Ok(());
        }
        let newest = listed.last().map(|(checkpoint, _)| checkpoint);
        for checkpoint in self.names(job).await? {
            if Some(&checkpoint) > newest && !self.is_deleted(job, &checkpoint).await? {
                // This checkpoint is in progress, or was completed after the listing.
                return Ok(());
            }
        }
        for name in unused {
            self.store().delete(&self.attachment_object(job, name)?).await?;
        }
        Ok(())
    }

    fn attachment_object(&self, job: &str, name: AttachmentName) -> Result<String, Error> {
        Ok(format!("{}/{ATTACHMENT_PREFIX}{name}", self.job_dir(job)?))
    }
}
