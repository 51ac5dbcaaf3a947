//! Saves the checkpoints that a job resumes from.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use downpour_client::{
    CheckpointOptions, CheckpointOrigin, CheckpointProgress, CheckpointStage, Coordinators, Error,
    RejectionKind,
};
use downpour_core::id::JobId;
use downpour_core::setting::Setting;
use downpour_proto::v1;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::outage::CheckpointOutage;
use super::{best, temporary};
use crate::connection::{Connection, are_loopback, status};
use crate::spec::Every;

/// The checkpoint location, schedule and retention of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoints {
    /// The checkpoint location: a directory or `s3://bucket/prefix`. Servers and coordinators must
    /// be able to access it.
    pub to: String,
    /// Interval between the starts of consecutive checkpoints. Steps are those of the fastest
    /// worker, which the servers report every two seconds.
    pub every: Every,
    /// Number of most recent checkpoints to keep. 0 keeps all. `None` keeps [`KEEP_DEFAULT`], and
    /// all that a user has asked for.
    pub keep: Option<u32>,
}

/// Number of most recent checkpoints that are kept by default.
const KEEP_DEFAULT: u32 = 3;
/// Interval between attempts to save while another checkpoint is in progress.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Time allowed for a checkpoint to complete.
const SAVE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Checks that the cluster can write checkpoints to `uri`. A job that goes on with the same
/// location is not checked again, so that workers can rejoin it while the store is down.
pub(crate) async fn check_location(
    coordinators: &Coordinators,
    name: &str,
    uri: &str,
    start_over: bool,
) -> Result<(), Error> {
    let schedule =
        status::fetch(coordinators, name).await?.and_then(|job| job.checkpoints?.schedule);
    if !start_over && schedule.is_some_and(|schedule| schedule.uri == uri) {
        return Ok(());
    }
    coordinators.check_location(uri).await
}

/// Takes a checkpoint, waits until it is complete and returns its name. If another checkpoint is in
/// progress, this one starts after it. Warns if either is failing.
pub(crate) async fn save(
    coordinators: &Coordinators,
    job: JobId,
    uri: &str,
    origin: CheckpointOrigin,
) -> Result<String, Error> {
    let mut has_warned = false;
    let report = |stage: CheckpointStage<'_>| stage.progress().warn_once(&mut has_warned);
    let options = CheckpointOptions::incremental(uri);
    completed(coordinators.take_checkpoint_with(job, options, origin, SAVE_TIMEOUT, report).await?)
}

/// Like [`save`], but fails with a conflict if another checkpoint is in progress.
async fn save_once(coordinators: &Coordinators, job: JobId, uri: &str) -> Result<(), Error> {
    let name = coordinators.create_checkpoint(job, uri, true).await?.checkpoint;
    let mut has_warned = false;
    let report = |progress: &CheckpointProgress| progress.warn_once(&mut has_warned);
    completed(coordinators.wait_for_checkpoint(job, &name, SAVE_TIMEOUT, report).await?).map(drop)
}

/// Takes and schedules a job's checkpoints. Returned by
/// [`Job::checkpointer`](crate::Job::checkpointer).
#[derive(Clone)]
pub struct Checkpointer {
    pub(super) connection: Connection,
    /// What this process has configured.
    pub(super) options: Option<Checkpoints>,
    /// Whether this worker has yet to warn if the job has no location. Only the chief does.
    pub(super) may_warn: Arc<AtomicBool>,
    pub(super) outage: Arc<Mutex<CheckpointOutage>>,
}

impl Checkpointer {
    /// Returns the URI of the configured location.
    pub(crate) fn location(&self) -> Option<&str> {
        self.options.as_ref().map(|checkpoints| checkpoints.to.as_str())
    }

    /// Schedules periodic checkpoints, if configured. An identical existing schedule is left
    /// unchanged. Training loops call this when they start, so it also warns once about a job on
    /// several nodes that nothing saves.
    ///
    /// # Errors
    /// Fails if the coordinators reject the schedule.
    pub fn schedule_checkpoints(&self) -> crate::Result<()> {
        match &self.options {
            Some(checkpoints) => self.set_schedule(checkpoints),
            None => self.warn_if_unsaved(),
        }
    }

    fn warn_if_unsaved(&self) -> crate::Result<()> {
        let coordinators = self.connection.cluster().coordinators();
        let has_several_nodes = !are_loopback(coordinators.addresses()) || has_remote_workers();
        if has_several_nodes
            && self.may_warn.swap(false, Ordering::Relaxed)
            && self.periodic_location()?.is_none()
        {
            tracing::warn!(
                "job {:?} runs on several nodes without a checkpoint location, so all of its \
                 training is lost if the cluster stops or a shard loses its replicas; set {} to a \
                 bucket, or to a directory that all nodes share",
                self.connection.job_name(),
                Setting::Checkpoints
            );
        }
        Ok(())
    }

    fn status(&self) -> crate::Result<v1::JobCheckpoints> {
        let checkpoints =
            self.connection.cluster().coordinators().checkpoints(self.connection.session().job());
        Ok(self.connection.cluster().block_on(checkpoints)??.0)
    }

    /// Returns the job's checkpoint schedule, if it has one.
    pub(super) fn schedule(&self) -> crate::Result<Option<v1::CheckpointSchedule>> {
        Ok(self.status()?.schedule.filter(|schedule| !schedule.uri.is_empty()))
    }

    pub(super) fn set_schedule(
        &self,
        Checkpoints { to, every, keep }: &Checkpoints,
    ) -> crate::Result<()> {
        let mut schedule = v1::CheckpointSchedule {
            uri: to.clone(),
            keep: keep.unwrap_or(KEEP_DEFAULT),
            deletes_requested: keep.is_some(),
            ..v1::CheckpointSchedule::default()
        };
        match *every {
            Every::Steps(steps) => schedule.every_steps = steps.max(1),
            Every::Epochs(epochs) => schedule.every_epochs = epochs.max(1),
            Every::Time(time) => {
                schedule.every_ms = time.as_millis().clamp(1, u64::MAX.into()) as u64;
            }
        }
        let cluster = self.connection.cluster();
        let job = self.connection.session().job();
        Ok(cluster.block_on(cluster.coordinators().schedule_checkpoints(job, schedule))??)
    }

    /// Takes a checkpoint in the configured location, waits until it is complete and returns its
    /// name. Returns `None` if checkpoints are not configured. Retention deletes it only if
    /// [`keep_checkpoints`](crate::options::JobOptions::keep_checkpoints) is set.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be written or does not complete within 15 minutes.
    pub fn save(&self) -> crate::Result<Option<String>> {
        self.options.as_ref().map(|checkpoints| self.save_to(&checkpoints.to)).transpose()
    }

    /// Like [`Self::save`], but writes to the location `to`.
    ///
    /// # Errors
    /// Fails as [`Self::save`] does.
    pub fn save_to(&self, to: &str) -> crate::Result<String> {
        self.save_as(to, CheckpointOrigin::Requested)
    }

    /// Like [`Self::save`], for a checkpoint that the user has not asked for, such as the one at
    /// the end of a run. Retention treats it like a periodic one.
    ///
    /// # Errors
    /// Fails as [`Self::save`] does.
    pub fn save_automatically(&self) -> crate::Result<Option<String>> {
        self.location().map(|to| self.save_as(to, CheckpointOrigin::Automatic)).transpose()
    }

    fn save_as(&self, to: &str, origin: CheckpointOrigin) -> crate::Result<String> {
        let to = temporary::parse_location(to)?;
        self.connection.wait_for_pushes()?;
        let coordinators = self.connection.cluster().coordinators();
        let session = self.connection.session();
        Ok(self.connection.cluster().block_on(save(
            coordinators,
            session.job(),
            to.uri(),
            origin,
        ))??)
    }

    /// Returns the location of the job's periodic checkpoints, which an operator may have set.
    fn periodic_location(&self) -> crate::Result<Option<String>> {
        Ok(periodic_uri(&self.status()?).map(String::from))
    }

    /// Takes a checkpoint where the job's next run would resume, and returns its name. That is the
    /// location of its periodic checkpoints, or else the one from which `psctl` has restored it
    /// under its own name. Returns `None` if it has neither.
    ///
    /// # Errors
    /// Fails as [`Checkpointer::save`] does.
    pub fn save_periodic(&self) -> crate::Result<Option<String>> {
        let status = self.status()?;
        let uri = periodic_uri(&status).unwrap_or(&status.resume_uri);
        if uri.is_empty() {
            return Ok(None);
        }
        let cluster = self.connection.cluster();
        let job = self.connection.session().job();
        Ok(Some(cluster.block_on(save(
            cluster.coordinators(),
            job,
            uri,
            CheckpointOrigin::Automatic,
        ))??))
    }

    /// Ensures that a checkpoint has the current run, and `with_tasks` its tasks so far, if the job
    /// has a location. Workers share one, because more would displace older ones.
    pub(crate) fn save_run(&self, with_tasks: bool) -> crate::Result<()> {
        let uri = match &self.options {
            Some(checkpoints) => Some(checkpoints.to.clone()),
            None => self.periodic_location()?,
        };
        let Some(uri) = uri else { return Ok(()) };
        let location = temporary::parse_location(&uri)?;
        self.connection.wait_for_pushes()?;
        let queue = self.connection.status()?.task_queue.unwrap_or_default();
        let tasks_done = if with_tasks { queue.tasks_done } else { 0 };
        let coordinators = self.connection.cluster().coordinators();
        let job = self.connection.session().job();
        loop {
            let (checkpoints, _) =
                self.connection.cluster().block_on(coordinators.checkpoints(job))??;
            let last = checkpoints.location(location.uri()).and_then(|own| own.complete.as_ref());
            if last.is_some_and(|last| last.run == queue.run && last.tasks_done >= tasks_done) {
                return Ok(());
            }
            match self.connection.cluster().block_on(save_once(
                coordinators,
                job,
                location.uri(),
            ))? {
                Err(Error::Rejected { code: RejectionKind::Conflict, .. }) => {
                    self.connection.cluster().block_on_interruptible(async {
                        sleep(RETRY_INTERVAL).await;
                        self.connection.session().ended().map_or(Ok(()), Err)
                    })?;
                }
                saved => return Ok(saved?),
            }
        }
    }
}

fn periodic_uri(status: &v1::JobCheckpoints) -> Option<&str> {
    let schedule = status.schedule.as_ref().filter(|own| own.every_epochs != best::NEVER_EPOCHS);
    schedule.map(|own| own.uri.as_str()).filter(|uri| !uri.is_empty())
}

/// Returns true if `psctl run` or torchrun has started workers on other nodes too.
fn has_remote_workers() -> bool {
    let count = |variable: &str| std::env::var(variable).ok()?.parse::<u32>().ok();
    count("WORLD_SIZE").zip(count("LOCAL_WORLD_SIZE")).is_some_and(|(all, local)| all > local)
}

fn completed(ended: v1::EndedCheckpoint) -> Result<String, Error> {
    if ended.error.is_empty() {
        return Ok(ended.checkpoint);
    }
    let message = format!("checkpoint {} failed: {}", ended.checkpoint, ended.error);
    Err(Error::Rejected { what: "save the job", code: RejectionKind::Other, message })
}
