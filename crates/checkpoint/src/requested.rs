//! Tells the checkpoints that a user has asked for from those that Downpour has taken on its own
//! (docs/internals/protocol.md 8.6). Default retention deletes only the latter.
//!
//! It is the automatic ones that are marked, so that a checkpoint of unknown origin stays.

use std::collections::BTreeMap;
use std::io;

use crate::Error;
use crate::manifest::Manifest;
use crate::name::CheckpointName;
use crate::repository::Repository;

/// The key of the property with which a manifest says that it is automatic. Its value is the
/// checkpoint's name, so that a copy of the manifest under another name does not inherit the mark.
pub const AUTOMATIC_PROPERTY: &str = "automatic-checkpoint";

/// What precedes a checkpoint's name in the name of the empty file that makes it a requested one.
const PREFIX: &str = "downpour-requested-";

impl Manifest {
    /// Returns true if Downpour has taken this checkpoint on its own.
    #[must_use]
    pub fn is_automatic(&self) -> bool {
        self.properties.get(AUTOMATIC_PROPERTY).is_some_and(|name| name == self.checkpoint.as_str())
    }

    /// Returns the properties that the job had, which do not include the mark.
    #[must_use]
    pub fn job_properties(&self) -> BTreeMap<String, String> {
        let mut properties = self.properties.clone();
        properties.remove(AUTOMATIC_PROPERTY);
        properties
    }
}

impl Repository {
    /// Makes an automatic checkpoint count as requested, because something of the user names it.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn mark_requested(&self, job: &str, name: &CheckpointName) -> Result<(), Error> {
        let object = format!("{}/{PREFIX}{name}", self.job_dir(job)?);
        match self.store().create(&object, 0, io::empty()).await {
            Ok(_) | Err(Error::Exists(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the complete checkpoints of a job that a user has asked for. Deletes the marks of
    /// checkpoints that are gone.
    ///
    /// # Errors
    /// Fails if a store operation fails.
    pub async fn requested(&self, job: &str) -> Result<Vec<CheckpointName>, Error> {
        let directory = self.job_dir(job)?;
        let files = self.store().list_sizes(&directory).await?;
        let listed = self.list(job).await?;
        let mut requested = Vec::new();
        for file in files.keys() {
            let Some(Ok(marked)) = file.strip_prefix(PREFIX).map(CheckpointName::new) else {
                continue;
            };
            if listed.iter().any(|(name, _)| *name == marked) {
                requested.push(marked);
            } else {
                self.store().delete(&format!("{directory}/{file}")).await?;
            }
        }
        // A manifest that cannot be read now may be readable when retention decides.
        let unmarked =
            listed.into_iter().filter(|(_, read)| !read.as_ref().is_ok_and(Manifest::is_automatic));
        requested.extend(unmarked.map(|(name, _)| name));
        Ok(requested)
    }
}
