//! Acquires checkpoint locations, and notices when another cluster has taken one over
//! (docs/internals/protocol.md 8.11).

use downpour_checkpoint::Error as StoreError;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::ownership::{Ownership, Takeover, Writer};
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::Access;
use downpour_core::cluster::checkpoint::RestoreSpec;
use downpour_core::id::JobId;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::v1;
use tracing::{info, warn};

use crate::leader::checkpointer::{Failure, open};
use crate::raft::Handle;
use crate::state::Job;
use crate::state::command::Body;
use crate::state::command::saving::{LocationChange, UpdateLocation};

/// The number of times that a writer tries to take the next epoch before others do.
const ATTEMPTS_MAX: usize = 4;

/// Records in the location `uri` that the job will save there.
///
/// # Errors
/// See [`acquire`].
pub(crate) async fn announce(handle: &Handle, id: JobId, uri: &str) -> Result<(), Failure> {
    let cluster = handle.read().await?;
    let job = cluster.job(id).ok_or(Failure::NoJob(id))?;
    // Only the user's request may keep a resume from finding the location's model.
    let is_fresh = job.fresh_start.is_some() && job.newest_checkpoint().is_none();
    let takeover = if is_fresh { Takeover::FreshStart } else { Takeover::Save };
    let repository = Repository::new(open(uri, Access::Write).await?);
    acquire(handle, &repository, job, takeover).await.map(drop)
}

/// Makes a job that has been loaded the writer of the location that it came from.
///
/// # Errors
/// See [`acquire`].
pub(crate) async fn record_restore(
    handle: &Handle,
    job: &Job,
    restore: &RestoreSpec,
    is_chosen: bool,
) -> Result<v1::RecordRestoreResponse, Failure> {
    let repository = Repository::new(open(&restore.uri, Access::Write).await?);
    let chosen = CheckpointName::new(restore.checkpoint.as_str()).ok().filter(|_| is_chosen);
    let may_load_again = !is_chosen && job.checkpoints.is_as_restored;
    if may_load_again && job.checkpoints.location(&restore.uri).is_none() {
        // Otherwise the other writer could complete a save between the check and the takeover.
        fence(&repository, &restore.job, handle.cluster().id).await?;
    }
    let acquired =
        acquire(handle, &repository, job, chosen.map_or(Takeover::Save, Takeover::Restore));
    let is_outdated = match acquired.await {
        Err(Failure::TakenOver { .. }) if may_load_again => true,
        acquired => acquired.map(|_| false)?,
    };
    Ok(v1::RecordRestoreResponse { is_outdated })
}

/// Stops any other cluster from writing, and keeps the current model.
async fn fence(repository: &Repository, job: &str, cluster: u64) -> Result<(), StoreError> {
    let newest = repository.newest_ownership(job).await?;
    let Some(other) = newest.filter(|ownership| ownership.writer.cluster != cluster) else {
        return Ok(());
    };
    match repository.fence(job, other, cluster).await {
        Err(StoreError::Exists(_)) => Ok(()),
        taken => taken.map(drop),
    }
}

/// Returns the name of the current model, or an empty name if the location has no usable one.
pub(crate) async fn current_model(
    repository: &Repository,
    job: &str,
) -> Result<String, StoreError> {
    match repository.latest(job).await {
        Err(error) if error.is_damage() => Ok(String::new()),
        latest => Ok(latest?.manifest.checkpoint.to_string()),
    }
}

/// Returns the job's ownership of a location. If the job has never had one, it takes the location
/// over: as a restore if it came from there, and otherwise as `takeover`.
///
/// # Errors
/// Fails with [`Failure::TakenOver`] if the job has lost the location, or if another cluster has
/// saved there since the job was restored. [`Takeover::Restore`] overrides the latter. Also fails
/// if the store does.
pub(crate) async fn acquire(
    handle: &Handle,
    repository: &Repository,
    job: &Job,
    takeover: Takeover,
) -> Result<Ownership, Failure> {
    let id = job.view.job;
    let name = &job.view.spec.name;
    let uri = repository.store().uri();
    let writer = Writer { cluster: handle.cluster().id, job: id.0 };
    let known = job.checkpoints.location(uri).filter(|location| location.writer_epoch > 0);
    let restored = job.restored_from(uri).and_then(|name| CheckpointName::new(name).ok());
    let may_be_outdated = restored.is_some() && !matches!(takeover, Takeover::Restore(_));
    // A program that restores a job asks for no location but that of its schedule.
    let is_inherited = job.checkpoints.resume_uri == uri
        && !matches!(takeover, Takeover::Restore(_))
        && job.checkpoints.schedule.as_ref().is_none_or(|schedule| schedule.uri != uri);
    let takeover = restored.map_or(takeover, Takeover::Restore);
    let mut attempts = 0;
    let ownership = loop {
        let previous = match repository.newest_ownership(name).await? {
            Some(own) if own.writer == writer => break own,
            // This task was delayed, and its job has been replaced since.
            Some(next) if next.writer.cluster == writer.cluster && next.writer.job > id.0 => {
                return Err(Failure::NoJob(id));
            }
            Some(other)
                if (known.is_some() || is_inherited)
                    && other.writer.cluster != writer.cluster
                    && !planted(Bug::KeepWritingAfterTakeover) =>
            {
                if known.is_some_and(|location| !location.taken_over) {
                    warn!(job = name, uri, "another cluster has taken over the location");
                    update(handle, id, uri, LocationChange::TakenOver(other.epoch)).await?;
                }
                return Err(Failure::TakenOver { job: name.clone(), uri: uri.into() });
            }
            previous => previous,
        };
        let is_foreign = |ownership: &Ownership| {
            ownership.writer.cluster != writer.cluster || ownership.is_fence()
        };
        if may_be_outdated
            && known.is_none()
            && previous.as_ref().is_some_and(is_foreign)
            && current_model(repository, name).await? != job.checkpoints.current_at_restore
        {
            return Err(Failure::TakenOver { job: name.clone(), uri: uri.into() });
        }
        attempts += 1;
        match repository.take_over(name, previous.as_ref(), (writer, &job.life), &takeover).await {
            Err(StoreError::Exists(_)) if attempts < ATTEMPTS_MAX => {}
            taken => break taken?,
        }
    };
    if known.is_none_or(|location| location.writer_epoch != ownership.epoch || location.taken_over)
    {
        update(handle, id, uri, LocationChange::Acquired(ownership.epoch)).await?;
        info!(job = name, uri, epoch = ownership.epoch, "became the writer of the location");
    }
    Ok(ownership)
}

/// Returns true if the job `name` has been the writer of a location, and another cluster is now.
pub(crate) async fn has_lost(
    handle: &Handle,
    repository: &Repository,
    name: &str,
) -> Result<bool, StoreError> {
    let cluster = handle.cluster();
    let job = cluster.jobs.values().find(|job| job.view.spec.name == name);
    let location = job.and_then(|job| job.checkpoints.location(repository.store().uri()));
    let was_writer = location.is_some_and(|location| location.writer_epoch > 0);
    Ok(was_writer && !is_writer(repository, name, cluster.id).await?)
}

/// Returns true unless a cluster other than `cluster` is the writer of `job` in a location.
pub(crate) async fn is_writer(
    repository: &Repository,
    job: &str,
    cluster: u64,
) -> Result<bool, StoreError> {
    Ok(repository
        .newest_ownership(job)
        .await?
        .is_none_or(|ownership| ownership.writer.cluster == cluster))
}

/// Commits a change of what the job knows of a location.
pub(crate) async fn update(
    handle: &Handle,
    id: JobId,
    uri: &str,
    change: LocationChange,
) -> Result<(), Failure> {
    let update = UpdateLocation { job: id.0, uri: uri.into(), change: Some(change) };
    handle.propose(Body::UpdateLocation(update)).await?;
    Ok(())
}
