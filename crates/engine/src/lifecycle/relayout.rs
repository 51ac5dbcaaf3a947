//! Moves a job from the layers of an earlier release to those of today's model.

use downpour_checkpoint::migration::DenseChange;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_core::model::spec::Shape;
use downpour_core::setting::Setting;

use super::saved::{Alignment, DenseLayout, SourceLayout, is_averaged};
use super::{CheckpointId, Checkpointer};
use crate::{Error, Job, Result};

impl Job {
    /// Returns the job's dense variables, from which a model derives its [`DenseChange`]s.
    #[must_use]
    pub fn dense_layout(&self) -> DenseLayout {
        let state = self.session().state();
        let specs = state.view.variables.iter().map(|variable| &variable.spec);
        let dense = specs.filter_map(|spec| {
            let Shape::Dense(dense) = &spec.shape else { return None };
            Some((spec.name.clone(), (dense.shape.clone(), is_averaged(&spec.optimizer), None)))
        });
        dense.collect()
    }

    /// Describes the source of this process's unfinished warm start. Without one, the result is
    /// empty.
    ///
    /// # Errors
    /// Fails if the source cannot be opened.
    pub fn warm_start_layout(&self) -> Result<SourceLayout> {
        self.warm_starter().source_layout()
    }

    /// Makes [`Job::finish_warm_start`] read its source with `alignment`.
    pub fn align_warm_start(&self, alignment: Alignment) {
        self.warm_starter().set_alignment(alignment);
    }
}

impl Checkpointer {
    /// Writes a checkpoint of the job with other dense variables, for [`Job::restore`]. It builds
    /// on a checkpoint in the job's location, or else in a local cluster's temporary one.
    ///
    /// # Errors
    /// Fails if the job has no location, if this process cannot write there, or if a change does
    /// not fit the job.
    ///
    /// [`Job::restore`]: crate::Job::restore
    pub fn relayout(&self, changes: &[DenseChange]) -> Result<CheckpointId> {
        let job = self.connection.job_name();
        let cluster = self.connection.cluster();
        let uri = &match self.location() {
            Some(uri) => uri.to_owned(),
            None => cluster.block_on(cluster.coordinators().cluster())??.scratch_location,
        };
        if uri.is_empty() {
            return Err(Error::usage(format!(
                "job {job:?} has the layers of an earlier release, which only a checkpoint can \
                 bring up to date; set {}",
                Setting::Checkpoints
            )));
        }
        // Workers that resume together then choose the same base, and write the same checkpoint.
        let restored = self.current_version()?.checkpoint;
        let base = match restored.filter(|from| from.uri == *uri && from.job == job) {
            Some(restored) => restored.name,
            None => self.save_to(uri)?,
        };
        let base = CheckpointName::new(base).map_err(|error| Error::usage(error.to_string()))?;
        let name = cluster.block_on_interruptible(async {
            let repository = Repository::new(Store::connect(uri, Access::Write).await?);
            Box::pin(repository.relayout(&job, &base, changes)).await
        })?;
        Ok(CheckpointId { uri: uri.clone(), job, name: name.to_string() })
    }
}
