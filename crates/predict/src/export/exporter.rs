//! A whole export: writes the files, publishes them, and registers them with MLflow.

use std::path::Path;
use std::sync::Arc;

use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_mlflow::{Origin, Registered, Registry};
use serde::Serialize;

use super::{BYTES, Destination, Options, Parts, Summary, write_to};
use crate::{Error, Predictor, Result, Scratch};

/// Exports a checkpoint to a destination that is known to be usable. Dropping it removes the files
/// that have not been published, except for the finished parts of a large model.
pub struct Exporter {
    to: Option<String>,
    destination: Destination,
    registry: Option<Registry>,
    options: Options,
    /// Holds an export that is only registered.
    _scratch: Option<Scratch>,
}

/// A finished export.
#[derive(Serialize)]
pub struct Exported {
    /// The name of the job.
    pub job: String,
    /// The name of the checkpoint.
    pub checkpoint: String,
    /// The destination, unless the export was only registered.
    pub directory: Option<String>,
    /// The new version in the model registry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registered: Option<Registered>,
    /// What the export contains.
    #[serde(flatten)]
    pub summary: Summary,
}

impl Exporter {
    /// Prepares an export to `to`, a directory or `s3://bucket/prefix`, and to a `registry`.
    ///
    /// # Errors
    /// Fails as [`Destination::new`] does.
    pub async fn new(
        to: Option<&str>,
        registry: Option<Registry>,
        options: Options,
    ) -> Result<Self> {
        let (path, scratch) = match to {
            Some(to) => (to.to_owned(), None),
            None => {
                let parent = std::env::temp_dir();
                let scratch = Scratch::new(&parent).map_err(Error::io(&parent))?;
                (scratch.path().join("model").display().to_string(), Some(scratch))
            }
        };
        let destination = Destination::new(&path).await?;
        let destination = destination.with_progress(options.byte_progress("uploaded"));
        Ok(Self { to: to.map(Into::into), destination, registry, options, _scratch: scratch })
    }

    /// Exports the checkpoint of `manifest`. To stop it, cancel [`Options::stop`] and keep waiting,
    /// so that it can delete what it has uploaded to a bucket.
    ///
    /// # Errors
    /// Fails as [`write`](super::write) and [`Destination::publish`] do, or if MLflow refuses the
    /// model.
    pub async fn run(&self, repository: &Repository, manifest: Manifest) -> Result<Exported> {
        let job = manifest.job.name.clone();
        let checkpoint = manifest.checkpoint.to_string();
        let stop = self.options.stop.clone();
        let reference = stop.run_until_cancelled(Box::pin(repository.protect(&manifest))).await;
        let reference = reference.ok_or(Error::Interrupted)??;
        let staged = stop.run_until_cancelled(Box::pin(self.stage(repository, manifest))).await;
        reference.release().await;
        let (origin, summary) = staged.ok_or(Error::Interrupted)??;
        let interrupted = stop.clone();
        let files = self.destination.publish(move || interrupted.is_cancelled()).await?;
        let registered = match self.registry.as_ref().zip(origin) {
            Some((registry, origin)) => {
                let added = stop.run_until_cancelled(self.register(registry, origin, &files)).await;
                Some(added.ok_or(Error::Interrupted)??)
            }
            None => None,
        };
        Ok(Exported { job, checkpoint, directory: self.to.clone(), registered, summary })
    }

    async fn stage(
        &self,
        repository: &Repository,
        manifest: Manifest,
    ) -> Result<(Option<Origin>, Summary)> {
        // A registry that cannot take the files should fail before the slow part.
        let origin = match &self.registry {
            Some(registry) => {
                let origin = registry.origin(&manifest).await;
                Some(origin.map_err(|error| Error::model("cannot register the model", error))?)
            }
            None => None,
        };
        let staging = self.destination.staging();
        // A registry gets its files from the staging directory.
        let parts =
            if self.registry.is_none() { Parts::Shared(&self.destination) } else { Parts::All };
        let writing = write_to(repository, manifest, &staging, parts, self.options.clone());
        Ok((origin, Box::pin(writing).await?))
    }

    async fn register(
        &self,
        registry: &Registry,
        origin: Origin,
        directory: &Path,
    ) -> Result<Registered> {
        let failure = match &self.to {
            Some(to) => format!("the export in {to} is complete, but cannot be registered"),
            None => "cannot register the model".into(),
        };
        let predictor = Predictor::load(&directory.to_string_lossy());
        let predictor = predictor.map_err(|error| Error::model(&failure, error))?;
        let outputs = predictor.outputs().iter().filter(|output| !output.optional);
        let model = downpour_mlflow::Model {
            directory: directory.into(),
            job: predictor.job().into(),
            checkpoint: predictor.version().into(),
            columns: predictor.columns().iter().map(|column| column.name.clone()).collect(),
            outputs: outputs.map(|output| (output.name.clone(), output.width)).collect(),
        };
        let progress = Arc::new(self.options.byte_progress("sent MLflow"));
        registry.add(origin, &model, progress).await.map_err(|error| Error::model(failure, error))
    }
}

impl Options {
    /// Returns a function that reports the bytes done in a stage, and their total.
    fn byte_progress(&self, stage: &'static str) -> impl Fn(u64, u64) + Send + Sync + use<> {
        let progress = self.progress.clone();
        move |done, total| progress.iter().for_each(|report| report(stage, done, total, BYTES))
    }
}
