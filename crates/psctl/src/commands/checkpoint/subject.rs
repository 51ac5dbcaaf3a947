//! The job on a stream that a command shows or changes: in a cluster, or in its checkpoints.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, anyhow, ensure};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::Location;
use downpour_client::{CheckpointOptions, CheckpointOrigin, CheckpointStage, Coordinators};
use downpour_core::id::JobId;
use downpour_core::protocol::task_queue::{StreamChange, TaskQueue};
use downpour_proto::status::{Cluster, Stream};
use downpour_proto::v1;
use downpour_proto::v1::change_stream_request::Change;

use super::create::CHECKPOINT_TIMEOUT;
use crate::cli::Connection;
use crate::commands::job;
use crate::output::Format;
use crate::progress::Progress;

#[derive(Debug, clap::Args)]
pub(crate) struct Subject {
    /// Name of the job
    pub(crate) job: String,
    /// Use the job's checkpoint location instead of a cluster, after its run has ended. A change
    /// stops any cluster that still runs the job from saving it there
    #[arg(long, value_name = "LOCATION")]
    checkpoints: Option<Location>,
    #[command(flatten)]
    connection: Connection,
}

/// A job that reads a stream.
pub(crate) struct StreamJob {
    /// Its state before any change.
    pub(crate) stream: Stream,
    place: Place,
}

enum Place {
    Cluster(Coordinators, JobId),
    /// The location, and the checkpoint that a resume gets.
    Saved(Repository, Box<Manifest>),
}

impl Subject {
    pub(crate) async fn find(&self) -> anyhow::Result<StreamJob> {
        match &self.checkpoints {
            Some(location) => Box::pin(self.find_saved(location)).await,
            None => Box::pin(self.find_in_cluster()).await,
        }
    }

    async fn find_in_cluster(&self) -> anyhow::Result<StreamJob> {
        let hint = |error: anyhow::Error| {
            anyhow!("{error:#}. If the job's run has ended, pass its location as --checkpoints")
        };
        let coordinators = self.connection.coordinators()?;
        let cluster: Cluster = self.connection.cluster().await.map_err(hint)?;
        let job = job::find(&cluster, &self.job).map_err(hint)?;
        let none = || format!("job {:?} reads no stream; start a worker on one", self.job);
        let stream = job.stream.clone().with_context(none)?;
        Ok(StreamJob { stream, place: Place::Cluster(coordinators, JobId(job.job)) })
    }

    async fn find_saved(&self, location: &Location) -> anyhow::Result<StreamJob> {
        let (repository, latest) = Box::pin(super::find(location, &self.job, None)).await?;
        // After a fresh start that was not saved, the latest checkpoint is of another model.
        Box::pin(repository.resume_point(&self.job)).await?;
        let manifest = latest.manifest;
        let view = manifest.task_queue.as_ref().map(v1::TaskQueueView::from);
        let stream = view.as_ref().and_then(Stream::new).with_context(|| no_stream(&manifest))?;
        Ok(StreamJob { stream, place: Place::Saved(repository, Box::new(manifest)) })
    }
}

impl StreamJob {
    /// Changes the position, and returns the checkpoint that has the change.
    pub(crate) async fn change(
        &self,
        change: Change,
        dry_run: bool,
    ) -> anyhow::Result<Option<String>> {
        let request = v1::ChangeStreamRequest { job: 0, change: Some(change), dry_run };
        match &self.place {
            Place::Cluster(coordinators, id) => {
                let request = v1::ChangeStreamRequest { job: id.0, ..request };
                coordinators.change_stream(request).await?;
                if dry_run { Ok(None) } else { Box::pin(save_change(coordinators, *id)).await }
            }
            Place::Saved(repository, latest) => {
                let change = StreamChange::try_from(request)?;
                let apply = |manifest: &mut Manifest| -> anyhow::Result<()> {
                    let changed = task_queue(manifest)?.change_stream(&change);
                    changed.map_err(|cause| anyhow!("the job keeps its position, because {cause}"))
                };
                if dry_run {
                    return apply(&mut Manifest::clone(latest)).map(|()| None);
                }
                amend(repository, &latest.job.name, None, apply).await.map(Some)
            }
        }
    }

    /// Approves all training so far. Model servers learn of that from the new checkpoint.
    pub(super) async fn accept(&self) -> anyhow::Result<Option<String>> {
        match &self.place {
            Place::Cluster(coordinators, id) => {
                coordinators.accept_quality(*id).await?;
                Box::pin(save_change(coordinators, *id)).await
            }
            Place::Saved(repository, latest) => {
                amend(repository, &latest.job.name, None, approve).await.map(Some)
            }
        }
    }
}

fn no_stream(manifest: &Manifest) -> String {
    format!(
        "job {:?} read no stream in its last checkpoint, {}; run it until it has saved a position, \
         or give the stream another `start`",
        manifest.job.name, manifest.checkpoint
    )
}

fn task_queue(manifest: &mut Manifest) -> anyhow::Result<&mut TaskQueue> {
    let problem = no_stream(manifest);
    manifest.task_queue.as_mut().filter(|queue| queue.stream().is_some()).context(problem)
}

/// Approves all training in a checkpoint.
pub(super) fn approve(manifest: &mut Manifest) -> anyhow::Result<()> {
    let name = manifest.checkpoint.to_string();
    let tasks = manifest.stream().map_or(0, |stream| stream.tasks);
    if let Some(quality) = task_queue(manifest)?.quality_mut() {
        quality.accept(tasks, Some(&name));
    }
    Ok(())
}

/// Saves a change without a cluster, and returns the name of the new checkpoint.
pub(super) async fn amend(
    repository: &Repository,
    job: &str,
    base: Option<&CheckpointName>,
    change: impl Fn(&mut Manifest) -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    let now_ms = UNIX_EPOCH.elapsed()?.as_millis() as u64;
    let name = Box::pin(repository.amend(job, base, now_ms, change)).await?;
    print_status!("saved job {job:?} as {name}; a run with those `checkpoints` resumes it");
    Ok(name.to_string())
}

/// Saves an operator's change in the job's location, and returns the checkpoint's name.
async fn save_change(coordinators: &Coordinators, job: JobId) -> anyhow::Result<Option<String>> {
    const UNSAVED: &str = "the change applies, but is not saved; run `psctl checkpoint create`";
    if coordinators.checkpoints(job).await?.0.schedule.is_none() {
        print_status!("warning: the job has no checkpoint location, so the change is not saved");
        return Ok(None);
    }
    let bar = Progress::new(Format::default());
    let mut reported = BTreeSet::new();
    let report = |stage: CheckpointStage<'_>| {
        if let Some(problem) = &stage.progress().problem {
            super::report_retry(&bar, &mut reported, problem);
        }
    };
    let (options, origin) = (CheckpointOptions::incremental(""), CheckpointOrigin::Automatic);
    let saving =
        coordinators.take_checkpoint_with(job, options, origin, CHECKPOINT_TIMEOUT, report);
    let ended = saving.await.context(UNSAVED)?;
    ensure!(ended.error.is_empty(), "{UNSAVED}: {}", ended.error);
    Ok(Some(ended.checkpoint))
}
