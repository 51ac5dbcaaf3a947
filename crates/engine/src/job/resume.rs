//! Saves the checkpoints that a job resumes from, and reads where a job has come from.

use std::time::Duration;

use downpour_client::{Coordinators, Error, RejectionKind};
use downpour_core::id::JobId;
use downpour_core::model::spec::JobSpec;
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

/// Interval between attempts to save while another checkpoint is in progress.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Time allowed for a checkpoint to complete.
const SAVE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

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

/// Returns the URI and name of the checkpoint that the job was restored from.
pub(crate) fn restored_from(status: &v1::JobStatus) -> Option<(&str, &str)> {
    let restore_request = status.view.as_ref()?.restore.as_ref()?;
    Some((&restore_request.uri, &restore_request.checkpoint))
}

pub(super) fn spec(status: &v1::JobStatus) -> Option<JobSpec> {
    status.view.as_ref()?.spec.clone()?.try_into().ok()
}

pub(super) fn id(status: &v1::JobStatus) -> JobId {
    JobId(status.view.as_ref().map_or(0, |view| view.job))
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
async fn save_once(coordinators: &Coordinators, job: JobId, uri: &str) -> Result<(), Error> {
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
                    self.cluster().block_on_interruptible(async {
                        sleep(RETRY_INTERVAL).await;
                        self.session().ended().map_or(Ok(()), Err)
                    })?;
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
