//! Finds and checks the checkpoint that a job is restored from (docs/internals/protocol.md 8.4).

use std::collections::BTreeMap;

use downpour_checkpoint::Error as StoreError;
use downpour_checkpoint::manifest::{DESCRIPTION_PROPERTY, Manifest};
use downpour_checkpoint::name::{CheckpointName, MANIFEST};
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_core::id::JobId;
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::task_queue::TaskQueue;
use downpour_proto::convert::lifecycle::claim_records;
use downpour_proto::v1;
use parking_lot::Mutex;

use crate::leader::checkpointer::{Failure, newest_in_location};
use crate::leader::liveness::Liveness;
use crate::leader::ownership;
use crate::leader::store_checks::ask_servers;
use crate::raft::{Error as RaftError, Handle};
use crate::state::checkpoints::epoch_after;
use crate::state::command::deleting::CheckpointList;
use crate::state::command::{Body, RestoreJob};
use crate::state::{Cluster, Rejection};

/// Builds the command that restores a job from a checkpoint.
///
/// Reads the manifests and checks that the files exist; servers verify their contents. The
/// checkpoint is pinned first, so it either still exists when the command is applied or the command
/// is rejected.
///
/// # Errors
/// Fails if the checkpoint or one of its bases is missing, or a server cannot read it.
pub async fn command(
    handle: &Handle,
    liveness: &Mutex<Liveness>,
    request: v1::RestoreJobRequest,
) -> Result<(RestoreJob, CheckpointName), Failure> {
    let v1::RestoreJobRequest {
        uri,
        job,
        checkpoint,
        older_than,
        name,
        replace,
        replicas,
        shards,
        if_version,
        keep_task_queue,
        temporary,
        skip_damaged_attachments,
    } = request;
    let named =
        |name: String| CheckpointName::new(name).map_err(|bad| Failure::Invalid(bad.to_string()));
    if !checkpoint.is_empty() && !older_than.is_empty() {
        return Err(Failure::Invalid("older_than: cannot be combined with checkpoint".into()));
    }
    let damaged = if older_than.is_empty() { None } else { Some(named(older_than)?) };
    // A caller that gets "not found" may start from scratch, so report a different error if a known
    // checkpoint's store is missing.
    let none = |error| match (error, newest_in_location(&handle.cluster(), &uri, &job)) {
        (gone @ StoreError::Missing(_), Some(known)) => Failure::Incomplete(known, gone),
        (error, _) => error.into(),
    };
    let repository = Repository::new(Store::connect(&uri, Access::Read).await.map_err(none)?);
    let newest = checkpoint.is_empty();
    let keeps_name = name.is_empty() || name == job;
    if keep_task_queue && keeps_name && ownership::has_lost(handle, &repository, &job).await? {
        return Err(Failure::TakenOver { job, uri });
    }
    // This is read first, so that a checkpoint that completes in between makes the job outdated.
    let current_at_restore = match keeps_name {
        true => ownership::current_model(&repository, &job).await?,
        false => String::new(),
    };
    let checkpoint = if !newest {
        named(checkpoint)?
    } else if keeps_name && damaged.is_none() {
        repository.resume_point(&job).await.map_err(none)?
    } else if temporary && damaged.is_none() {
        Box::pin(repository.approved(&job)).await.map_err(none)?.manifest.checkpoint
    } else {
        repository.latest_before(&job, damaged.as_ref()).await.map_err(none)?.manifest.checkpoint
    };
    handle.propose(Body::Pin(CheckpointList::of(&uri, &job, [&checkpoint]))).await?;
    let manifest = match repository.manifest(&job, &checkpoint).await {
        Err(StoreError::Missing(gone)) if newest => {
            let problem = format!("{gone} was deleted during the restore");
            return Err(RaftError::Rejected(Rejection::RetryLater(problem)).into());
        }
        manifest => manifest?,
    };
    // Verify the files before any job is replaced.
    let complete = async {
        repository.check_files(&manifest).await?;
        repository.chain(manifest).await
    };
    let chain = match complete.await {
        Err(gone @ StoreError::Missing(_)) => return Err(Failure::Incomplete(checkpoint, gone)),
        chain => chain?,
    };
    let Some(manifest) = chain.last() else {
        return Err(Failure::Invalid("chain: is empty".into()));
    };
    let object = repository.object(&job, &checkpoint, MANIFEST)?;
    let check = v1::StoreCheck { uri: uri.clone(), object, ..v1::StoreCheck::default() };
    ask_servers(handle, liveness, check).await?;
    let mut spec = JobSpec { ..manifest.job.clone() };
    if !name.is_empty() {
        spec.name = name;
    }
    if shards > 0 {
        spec.shards = shards;
    }
    if replicas > 0 {
        spec.replicas = replicas;
        spec.min_in_sync = spec.min_in_sync.min(replicas);
    }
    let mut properties = properties(&repository, manifest, skip_damaged_attachments).await?;
    let mut variables = manifest.variables.clone();
    let mut consistency = manifest.consistency.clone();
    let task_queue = if keep_task_queue {
        let cluster = handle.read().await?;
        let replaced = cluster.jobs.values().find(|job| job.view.spec.name == spec.name);
        if let Some(replaced) = replaced {
            let view = &replaced.view;
            // Returning to the best weights must not undo later changes of the settings.
            for (saved, now) in variables.iter_mut().zip(&view.variables) {
                if saved.is_same_variable(now) && saved.history.revision < now.history.revision {
                    saved.clone_from(now);
                }
            }
            if view.variables.len() == variables.len() {
                consistency = view.consistency.clone();
                if let Some(description) = replaced.properties.get(DESCRIPTION_PROPERTY) {
                    properties.insert(DESCRIPTION_PROPERTY.into(), description.clone());
                }
            }
        }
        let task_queue = replaced.and_then(|job| cluster.task_queues.get(&job.view.job));
        task_queue.map(|task_queue| task_queue.with_best_restored().with_new_run(cluster.version))
    } else {
        saved_task_queue(&handle.cluster(), &repository, manifest).await
    };
    let checkpoint_spec = v1::RestoreSpec {
        uri,
        job,
        checkpoint: manifest.checkpoint.to_string(),
        epoch: epoch_after(manifest, spec.shards).0,
    };
    let command = RestoreJob {
        spec: Some((&spec).into()),
        variables: variables.iter().map(Into::into).collect(),
        initialized: manifest.initialized.iter().map(|variable| variable.0).collect(),
        properties,
        high_water: manifest.sessions.high_water,
        request: Some(checkpoint_spec),
        replace,
        if_version,
        claims: claim_records(&manifest.claims),
        task_queue: task_queue.as_ref().map(Into::into),
        consistency: Some((&consistency).into()),
        life: manifest.life.clone(),
        current_at_restore,
        resume_uri: String::new(),
        temporary,
    };
    Ok((command, manifest.checkpoint.clone()))
}

/// Returns the properties that a job gets from `manifest`.
///
/// # Errors
/// Fails if an attachment is damaged, unless `skips_damaged` is true.
pub(crate) async fn properties(
    repository: &Repository,
    manifest: &Manifest,
    skips_damaged: bool,
) -> Result<BTreeMap<String, String>, StoreError> {
    let mut properties = manifest.job_properties();
    if skips_damaged {
        let damaged = repository.damaged_attachments(manifest).await?;
        properties.retain(|key, _| !damaged.contains_key(key));
    } else {
        repository.require_attachments(manifest).await?;
    }
    Ok(properties)
}

/// Lets `command` replace the present version of the job `replaced`. A job that saves often has
/// changed by the time that [`command`] has checked all files, so a retry would fail again.
///
/// # Errors
/// Fails if the store does.
pub async fn renew(
    handle: &Handle,
    replaced: JobId,
    command: &mut RestoreJob,
) -> Result<(), Failure> {
    let view = handle.cluster().job(replaced).map(|job| job.view.clone());
    let view = view.filter(|view| view.version != command.if_version);
    let Some((view, source)) = view.zip(command.request.as_ref()) else { return Ok(()) };
    if source.job == view.spec.name {
        let repository = Repository::new(Store::connect(&source.uri, Access::Read).await?);
        command.current_at_restore = ownership::current_model(&repository, &source.job).await?;
    }
    command.if_version = view.version;
    Ok(())
}

/// Returns the task queue with which a job continues from `manifest`.
async fn saved_task_queue(
    cluster: &Cluster,
    repository: &Repository,
    manifest: &Manifest,
) -> Option<TaskQueue> {
    let name = manifest.checkpoint.as_str();
    let mut task_queue = manifest.task_queue.clone()?;
    // A checkpoint cannot record its own approval, and the one that it names may be deleted.
    let running = cluster.jobs.values().find(|job| job.view.spec.name == manifest.job.name);
    let approved = running.and_then(|job| cluster.stream(job.view.job)?.quality.approved.as_ref());
    let is_approved = approved.is_some_and(|approved| name == approved.checkpoint)
        || repository.was_approved_later(manifest).await.unwrap_or(false);
    if let Some(stream) = manifest.stream().filter(|_| is_approved)
        && let Some(quality) = task_queue.quality_mut().filter(|quality| quality.breach.is_none())
    {
        quality.accept(stream.tasks, Some(name));
    }
    Some(task_queue)
}
