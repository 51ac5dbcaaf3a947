//! Moves a job from the layers of an earlier release to those of today's model.

use downpour_checkpoint::migration::DenseChange;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_core::setting::Setting;

use super::{CheckpointId, Checkpointer};
use crate::{Error, Result};

impl Checkpointer {
    /// Writes a checkpoint of the job with other dense variables, for [`Job::restore`]. It builds
    /// on a checkpoint in the job's location, and leaves that unchanged.
    ///
    /// # Errors
    /// Fails if the job has no location, if this process cannot write there, or if a change does
    /// not fit the job.
    ///
    /// [`Job::restore`]: crate::Job::restore
    pub fn relayout(&self, changes: &[DenseChange]) -> Result<CheckpointId> {
        let job = self.connection.job_name();
        let Some(uri) = self.location() else {
            return Err(Error::usage(format!(
                "job {job:?} has the layers of an earlier release, which only a checkpoint can \
                 bring up to date; set {}",
                Setting::Checkpoints
            )));
        };
        // Workers that resume together then choose the same base, and write the same checkpoint.
        let restored = self.current_version()?.checkpoint;
        let base = match restored.filter(|from| from.uri == uri && from.job == job) {
            Some(restored) => restored.name,
            None => self.save_to(uri)?,
        };
        let base = CheckpointName::new(base).map_err(|error| Error::usage(error.to_string()))?;
        let name = self.connection.cluster().block_on_interruptible(async {
            let repository = Repository::new(Store::connect(uri, Access::Write).await?);
            Box::pin(repository.relayout(&job, &base, changes)).await
        })?;
        Ok(CheckpointId { uri: uri.into(), job, name: name.to_string() })
    }
}
