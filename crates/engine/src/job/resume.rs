//! Job startup and shutdown: joining a running job, restoring it from a checkpoint, resetting it,
//! and saving the final checkpoint.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use downpour_client::{Coordinators, Error, RejectionKind, fatal_load_failure};
use downpour_core::id::JobId;
use downpour_core::model::spec::JobSpec;
use downpour_core::setting::Setting;
use downpour_model::labels::STARTED_OVER;
use downpour_proto::v1;
use tokio::time::sleep;

use super::{Every, Job, best, temporary};

/// The checkpoint location, schedule and retention of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoints {
    /// The checkpoint location: a directory or `s3://bucket/prefix`. Servers and coordinators must
    /// be able to access it.
    pub to: String,
    /// Interval between the starts of consecutive checkpoints. Steps are those of the fastest
    /// worker, which the servers report every two seconds.
    pub every: Every,
    /// Number of most recent checkpoints to keep. 0 keeps all.
    pub keep: u32,
}

/// Interval between status checks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between progress messages during a restore.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Time allowed for restarted coordinators and servers to discover each other, and for lost shards
/// to be rolled back to a checkpoint.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the next shard to load from the checkpoint.
const SHARD_LOAD_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time allowed for a checkpoint to complete.
const SAVE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time allowed, when resetting a job, for the other workers to exit or for the chief to start.
/// Sessions of killed processes expire within this time.
const RESET_TIMEOUT: Duration = Duration::from_secs(60);

/// Time allowed, when resetting a job, for another process that claims to be the chief to exit or
/// show progress. A training worker reports progress on every session renewal, by default every 7.5
/// seconds.
const STALE_CHIEF_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the session name for a worker index. Workers use it to find each other.
pub(crate) fn session_name(worker: usize) -> String {
    format!("worker-{worker}")
}

/// Returns the [brief status](Coordinators::brief_status) of the job named `name`, if it exists.
pub(crate) async fn status(
    coordinators: &Coordinators,
    name: &str,
) -> Result<Option<v1::JobStatus>, Error> {
    coordinators.brief_status(name, false).await
}

/// Sleeps until the next status check of a wait that began at `started`. Long waits check less
/// often, because all workers may be waiting.
async fn pause(started: Instant) {
    sleep((started.elapsed() / 20).clamp(POLL_INTERVAL, PROGRESS_INTERVAL)).await;
}

fn shard_count(status: &v1::JobStatus) -> u32 {
    status.view.as_ref().and_then(|view| view.spec.as_ref()).map_or(0, |spec| spec.shards)
}

/// Returns the URI and name of the checkpoint that the job was restored from.
pub(crate) fn restored_from(status: &v1::JobStatus) -> Option<(&str, &str)> {
    let restore_request = status.view.as_ref()?.restore.as_ref()?;
    Some((&restore_request.uri, &restore_request.checkpoint))
}

/// Returns true if all shards of the job are lost.
fn is_lost(status: &v1::JobStatus) -> bool {
    let shards = status.view.as_ref().map_or(&[][..], |view| &view.shards);
    shards.iter().filter(|route| route.lost).count() == shard_count(status) as usize
}

/// Returns true if the coordinators' recovery of a lost job is better than a restore from `uri`:
/// its newest checkpoint is elsewhere, or its workers wait for servers that stopped cleanly.
fn recovers_by_itself(status: &v1::JobStatus, uri: &str) -> bool {
    let Some(checkpoints) = &status.checkpoints else { return false };
    checkpoints.complete.as_ref().is_some_and(|newest| {
        newest.uri != uri || checkpoints.unchanged_shards(&newest.checkpoint).next().is_some()
    })
}

/// Returns true if the job was only opened, so that it is no reason to ignore a checkpoint.
fn is_blank(status: &v1::JobStatus) -> bool {
    status.labels.is_empty() && status.view.as_ref().is_some_and(|view| view.variables.is_empty())
}

/// Returns true if the job was restored from its own checkpoint in `uri`, and has no claim there.
fn lacks_claim(status: &v1::JobStatus, name: &str, uri: &str) -> bool {
    let restore = status.view.as_ref().and_then(|view| view.restore.as_ref());
    let location = status.checkpoints.as_ref().and_then(|checkpoints| checkpoints.location(uri));
    restore.is_some_and(|restore| restore.uri == uri && restore.job == name)
        && location.is_none_or(|location| location.writer_epoch == 0)
}

pub(super) fn spec(status: &v1::JobStatus) -> Option<JobSpec> {
    status.view.as_ref()?.spec.clone()?.try_into().ok()
}

pub(super) fn version(status: &v1::JobStatus) -> u64 {
    status.view.as_ref().map_or(0, |view| view.version)
}

pub(super) fn id(status: &v1::JobStatus) -> JobId {
    JobId(status.view.as_ref().map_or(0, |view| view.job))
}

/// Why the servers will never load the checkpoint that a job was created from.
pub(super) struct LoadFailure {
    job: JobId,
    /// The version of the job's view.
    version: u64,
    checkpoint: String,
    /// True if a file is corrupt, and false if it is inaccessible.
    pub(super) damaged: bool,
    /// The error message, which names the file.
    pub(super) problem: String,
}

/// Restores a missing or fully lost job from the latest complete checkpoint, and waits until its
/// shards are loaded.
///
/// The first worker to arrive requests the restore. The others join, including workers that were
/// already running (see [`was_recreated`]). If the servers find a corrupt file, falls back to the
/// previous checkpoint. A job that cannot be loaded is deleted. A job that has been loaded becomes
/// the writer of the location if `will_train` accepts it.
pub(crate) async fn restore(
    coordinators: &Coordinators,
    name: &str,
    uri: &str,
    replicas: Option<u32>,
    will_train: impl Fn(JobSpec) -> bool,
) -> Result<(), Error> {
    loop {
        let mut job = wait_until_settled(coordinators, name, uri).await?;
        let mut damaged = None;
        if let Some(existing) = job.as_ref().filter(|job| !is_lost(job) && !is_blank(job)).map(id) {
            match wait_until_loaded(coordinators, name).await? {
                Some(failure) if failure.damaged => damaged = Some(failure),
                Some(failure) => return Err(abandon(coordinators, &failure, "").await),
                None => {
                    job = status(coordinators, name).await?;
                    // Another process may have given up on the restore, or repeated it.
                    let Some(loaded) = job.as_ref().filter(|job| id(job) == existing) else {
                        continue;
                    };
                    if !lacks_claim(loaded, name, uri) || !spec(loaded).is_some_and(&will_train) {
                        return Ok(());
                    }
                    match claim(coordinators, name, existing, uri).await? {
                        Claim::Taken => return Ok(()),
                        Claim::JobReplaced => continue,
                        Claim::Outdated => {
                            tracing::info!(job = name, uri, "loading a newer checkpoint");
                        }
                    }
                }
            }
        }
        // Replace the job atomically so that it never appears missing. The version check protects a
        // job that has changed since, for example because its shards were rolled back.
        let mut request = v1::RestoreJobRequest {
            uri: uri.into(),
            job: name.into(),
            replicas: replicas.unwrap_or(0),
            replace: job.is_some(),
            if_version: job.as_ref().map_or(0, version),
            ..v1::RestoreJobRequest::default()
        };
        if let Some(LoadFailure { version, checkpoint, problem, .. }) = &damaged {
            tracing::warn!(
                job = name,
                checkpoint,
                problem,
                "a checkpoint is damaged; falling back to the previous one"
            );
            (request.if_version, request.older_than) = (*version, checkpoint.clone());
        }
        let result = match coordinators.restore_job(&request).await {
            Err(Error::NotFound { .. }) => {
                if let Some(failure) = &damaged {
                    let note = format!("; {uri} has no older checkpoint");
                    return Err(abandon(coordinators, failure, &note).await);
                }
                tracing::debug!(job = name, uri, "no checkpoint found; starting from scratch");
                let Some(lost) = job.as_ref().filter(|job| is_lost(job)) else { return Ok(()) };
                ignore_not_found(coordinators.delete_job_if(id(lost), version(lost)).await)
            }
            result => result.map(drop),
        };
        match result {
            Ok(()) | Err(Error::Rejected { code: RejectionKind::AlreadyExists, .. }) => {}
            Err(Error::Rejected { code: RejectionKind::Conflict, .. }) => {
                sleep(POLL_INTERVAL).await;
            }
            Err(error) => {
                let Some(failure) = &damaged else { return Err(error) };
                return Err(abandon(coordinators, failure, &format!("; {error}")).await);
            }
        }
    }
}

/// The outcome of [`claim`].
enum Claim {
    Taken,
    /// Another cluster has saved since the job was restored.
    Outdated,
    /// Another process has restored the job again.
    JobReplaced,
}

/// Makes a loaded job the writer of the location that it came from.
async fn claim(
    coordinators: &Coordinators,
    name: &str,
    job: JobId,
    uri: &str,
) -> Result<Claim, Error> {
    let claiming = async {
        let request = v1::RecordRestoreRequest { job: job.0, is_chosen: false };
        if coordinators.record_restore(request).await?.is_outdated {
            return Ok(Claim::Outdated);
        }
        // A restore from elsewhere must be saved here, even before training sets an interval.
        let schedule = v1::CheckpointSchedule { uri: uri.into(), ..Default::default() };
        coordinators.schedule_checkpoints(job, schedule).await?;
        Ok(Claim::Taken)
    };
    match claiming.await {
        Err(Error::NotFound { .. }) if was_recreated(coordinators, name, job).await? => {
            Ok(Claim::JobReplaced)
        }
        claimed => claimed,
    }
}

/// Deletes a job that cannot be loaded, and returns the error to report.
async fn abandon(coordinators: &Coordinators, failure: &LoadFailure, note: &str) -> Error {
    if let Err(error) = ignore_not_found(coordinators.delete_job(failure.job).await) {
        tracing::warn!(%error, "cannot delete the partly restored job; run `psctl job delete`");
    }
    let message = format!("{}{note}", failure.problem);
    Error::Rejected { what: "restore job", code: RejectionKind::Other, message }
}

/// Checks that the cluster can write checkpoints to `uri`. A job that goes on with the same
/// location is not checked again, so that workers can rejoin it while the store is down.
pub(crate) async fn check_location(
    coordinators: &Coordinators,
    name: &str,
    uri: &str,
    start_over: bool,
) -> Result<(), Error> {
    let schedule = status(coordinators, name).await?.and_then(|job| job.checkpoints?.schedule);
    if !start_over && schedule.is_some_and(|schedule| schedule.uri == uri) {
        return Ok(());
    }
    coordinators.check_location(uri).await
}

/// Returns true if `job` was replaced by a job of the same name that was restored from a
/// checkpoint. This happens when all shards were lost and another worker restored the job.
pub(crate) async fn was_recreated(
    coordinators: &Coordinators,
    name: &str,
    job: JobId,
) -> Result<bool, Error> {
    let now = status(coordinators, name).await?;
    Ok(now.is_some_and(|now| id(&now) != job && restored_from(&now).is_some()))
}

/// Waits until every shard has a live primary or all shards are lost, and returns the job's status.
///
/// After a full restart under the same names, some servers have not registered yet and stale ones
/// still count as alive.
async fn wait_until_settled(
    coordinators: &Coordinators,
    name: &str,
    uri: &str,
) -> Result<Option<v1::JobStatus>, Error> {
    let started = Instant::now();
    loop {
        let Some(job) = status(coordinators, name).await? else { return Ok(None) };
        // These are the shards without a live primary.
        let shards = job.view.as_ref().map_or(&[][..], |view| &view.shards);
        let timed_out = started.elapsed() > SETTLE_TIMEOUT;
        if shards.is_empty() || (is_lost(&job) && (timed_out || !recovers_by_itself(&job, uri))) {
            return Ok(Some(job));
        }
        if timed_out {
            let lost: Vec<u32> =
                { shards.iter() }.filter(|route| route.lost).map(|r| r.shard).collect();
            if lost.is_empty() {
                // The unavailable primaries may still return.
                return Ok(Some(job));
            }
            let last = format!(
                "shards {lost:?} of job {name:?} are lost, but others are not; run `psctl \
                 checkpoint restore {uri} {name} --replace` to roll back all shards to the latest \
                 checkpoint, or use {} to start over",
                Setting::Fresh
            );
            return Err(Error::Deadline { what: "join the job", timeout: SETTLE_TIMEOUT, last });
        }
        pause(started).await;
    }
}

/// Waits until all shards of a restored job are loaded, or one of them cannot be loaded.
pub(super) async fn wait_until_loaded(
    coordinators: &Coordinators,
    name: &str,
) -> Result<Option<LoadFailure>, Error> {
    let started = Instant::now();
    let mut logged = started;
    let mut reported = BTreeSet::new();
    // The highest number of loaded shards so far, and when it was reached.
    let mut max_loaded = 0;
    let mut last_progress = logged;
    loop {
        let Some(job) = status(coordinators, name).await? else { return Ok(None) };
        let Some((uri, checkpoint)) = restored_from(&job) else { return Ok(None) };
        let loaded = job.loaded_shards;
        let shards = shard_count(&job);
        if loaded == shards || is_lost(&job) {
            return Ok(None);
        }
        if loaded > max_loaded {
            (max_loaded, last_progress) = (loaded, Instant::now());
        }
        if let Some(failure) = fatal_load_failure(&job) {
            return Ok(Some(LoadFailure {
                job: id(&job),
                version: version(&job),
                checkpoint: checkpoint.into(),
                damaged: failure.damaged,
                problem: failure.problem.clone(),
            }));
        }
        for v1::FileFailure { problem, .. } in &job.file_failures {
            if reported.insert(problem.clone()) {
                tracing::warn!("{problem}; the server is retrying");
            }
        }
        let last =
            format!("loaded {loaded} of {shards} shards from checkpoint {checkpoint} in {uri}");
        if last_progress.elapsed() > SHARD_LOAD_TIMEOUT {
            return Err(Error::Deadline { what: "restore job", timeout: SHARD_LOAD_TIMEOUT, last });
        }
        if logged.elapsed() > PROGRESS_INTERVAL {
            tracing::info!("{last}");
            logged = Instant::now();
        }
        pause(started).await;
    }
}

/// Deletes the job so that training starts from scratch.
///
/// The chief deletes it once no other worker is attached. Other workers wait until the chief has
/// recreated it. Fails if another process that claims to be the chief is still training.
pub(crate) async fn start_over(
    coordinators: &Coordinators,
    name: &str,
    worker: usize,
) -> Result<(), Error> {
    let started = Instant::now();
    let mut logged = false;
    let mut is_alive = false;
    let mut done_before = None;
    loop {
        let job = coordinators.brief_status(name, true).await?;
        let last = match (&job, worker) {
            (None, 0) => return Ok(()),
            (Some(job), 0) => {
                let own = session_name(0);
                let done = progress_of(job, &own);
                is_alive |= done_before.replace(done).is_some_and(|before| done > before);
                // A session with our name that makes no progress belongs to a killed process, so do
                // not wait for it to expire.
                let timed_out = started.elapsed() > STALE_CHIEF_TIMEOUT;
                let others = workers(job).filter(|other| is_alive || !timed_out || *other != own);
                let others: Vec<&str> = others.collect();
                if others.is_empty() || is_lost(job) {
                    return ignore_not_found(coordinators.delete_job(id(job)).await);
                }
                if timed_out && others.contains(&own.as_str()) {
                    return Err(duplicate_chief_error(&own));
                }
                let others = others.join(", ");
                format!("the job still has active workers: {others}; stop them first")
            }
            (Some(job), _) if workers(job).any(|other| other == session_name(0)) => {
                let reset_session = STARTED_OVER.get(&job.labels).ok().flatten();
                if job.sessions.iter().any(|one| Some(one.session) == reset_session) {
                    return Ok(());
                }
                format!(
                    "the chief is training the existing job; omit {} to join it",
                    Setting::Fresh
                )
            }
            (_, _) => "the chief has not started the job".into(),
        };
        if started.elapsed() > RESET_TIMEOUT {
            let what = "reset the job";
            return Err(Error::Deadline { what, timeout: RESET_TIMEOUT, last });
        }
        if !logged {
            tracing::info!(job = name, "waiting to reset the job: {last}");
            logged = true;
        }
        pause(started).await;
    }
}

/// Returns the total steps and tasks reported by the sessions named `name`. It increases only while
/// one of them is alive.
pub(super) fn progress_of(job: &v1::JobStatus, name: &str) -> u64 {
    let done = |one: &v1::SessionView| {
        let clock = one.progress.as_ref().map_or(0, |progress| progress.clock);
        clock.saturating_add(one.tasks_done)
    };
    job.sessions.iter().filter(|one| one.name == name).map(done).fold(0, u64::saturating_add)
}

fn duplicate_chief_error(name: &str) -> Error {
    let message = format!(
        "another {name} is training this job; stop it first, or join the job without {} and \
         with a different {}",
        Setting::Fresh,
        Setting::WorkerIndex
    );
    Error::Rejected { what: "reset the job", code: RejectionKind::FailedPrecondition, message }
}

/// Takes a checkpoint, waits until it is complete and returns its name. If another checkpoint is in
/// progress, this one starts after it.
pub(crate) async fn save(
    coordinators: &Coordinators,
    job: JobId,
    uri: &str,
) -> Result<String, Error> {
    completed(coordinators.take_checkpoint(job, uri, true, SAVE_TIMEOUT).await?)
}

/// Like [`save`], but fails with a conflict if another checkpoint is in progress.
pub(super) async fn save_once(
    coordinators: &Coordinators,
    job: JobId,
    uri: &str,
) -> Result<(), Error> {
    let name = coordinators.create_checkpoint(job, uri, true).await?.checkpoint;
    completed(coordinators.wait_for_checkpoint(job, &name, SAVE_TIMEOUT, |_| ()).await?).map(drop)
}

impl Job {
    /// Returns the location of the job's periodic checkpoints, which an operator may have set.
    pub(super) fn periodic_location(&self) -> crate::Result<Option<String>> {
        let schedule = self.schedule()?;
        let periodic = schedule.filter(|schedule| schedule.every_epochs != best::NEVER_EPOCHS);
        Ok(periodic.map(|schedule| schedule.uri))
    }

    /// Ensures that a checkpoint has the current run, and `with_tasks` its tasks so far, if the job
    /// has a location. Workers share one, because more would displace older ones.
    pub(crate) fn save_run(&self, with_tasks: bool) -> crate::Result<()> {
        let uri = match &self.inner.checkpoints {
            Some(checkpoints) => Some(checkpoints.to.clone()),
            None => self.periodic_location()?,
        };
        let Some(uri) = uri else { return Ok(()) };
        let location = temporary::parse_location(&uri)?;
        self.wait_for_pushes()?;
        let queue = self.status()?.task_queue.unwrap_or_default();
        let tasks_done = if with_tasks { queue.tasks_done } else { 0 };
        let coordinators = self.cluster().coordinators();
        let job = self.session().job();
        loop {
            let (checkpoints, _) = self.cluster().block_on(coordinators.checkpoints(job))??;
            let last = checkpoints.location(location.uri()).and_then(|own| own.complete.as_ref());
            if last.is_some_and(|last| last.run == queue.run && last.tasks_done >= tasks_done) {
                return Ok(());
            }
            match self.cluster().block_on(save_once(coordinators, job, location.uri()))? {
                Err(Error::Rejected { code: RejectionKind::Conflict, .. }) => {
                    self.pause_polling()?;
                }
                saved => return Ok(saved?),
            }
        }
    }
}

fn completed(ended: v1::EndedCheckpoint) -> Result<String, Error> {
    if ended.error.is_empty() {
        return Ok(ended.checkpoint);
    }
    let message = format!("checkpoint {} failed: {}", ended.checkpoint, ended.error);
    Err(Error::Rejected { what: "save the job", code: RejectionKind::Other, message })
}

/// Returns the names of the job's worker sessions.
pub(super) fn workers(job: &v1::JobStatus) -> impl Iterator<Item = &str> {
    let worker = v1::SessionKind::Worker;
    job.sessions.iter().filter(move |one| one.kind() == worker).map(|one| one.name.as_str())
}

/// Ignores `NotFound`, since another process may have deleted the job already.
fn ignore_not_found(deleted: Result<(), Error>) -> Result<(), Error> {
    match deleted {
        Err(Error::NotFound { .. }) => Ok(()),
        other => other,
    }
}
