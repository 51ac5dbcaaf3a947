//! Coordinator RPCs for checkpoints.

use std::time::Duration;

use downpour_core::id::JobId;
use downpour_proto::convert::lifecycle;
use downpour_proto::v1;
use tokio::time::{Instant, sleep};

use crate::{Coordinators, Error, RejectionKind};

/// The interval between polls of a checkpoint's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first such interval, which doubles. A small job is saved in about this time.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Extra time for a coordinator to read manifests and check files. A long chain in a bucket takes
/// several hundred requests.
pub(super) const STORE_TIMEOUT: Duration = Duration::from_secs(60);
/// Extra time for a coordinator to acquire the location of a schedule.
const OWNERSHIP_TIMEOUT: Duration = Duration::from_secs(3);

/// The progress of a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckpointProgress {
    /// The number of shards stored so far.
    pub shards: u32,
    /// The latest error in storing or loading a shard. The operation is retried.
    pub problem: Option<String>,
}

/// The checkpoint that [`Coordinators::take_checkpoint_with`] takes.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointOptions<'a> {
    /// The location. If empty, that of the job's schedule is used.
    pub uri: &'a str,
    /// If true, only the changes since the job's last checkpoint in the location are stored.
    pub incremental: bool,
    /// See [`Coordinators::create_checkpoint_with_barrier`]. Zero means no barrier.
    pub barrier_timeout: Duration,
}

impl<'a> CheckpointOptions<'a> {
    /// Returns the options of an incremental checkpoint in `uri`, without a barrier.
    #[must_use]
    pub fn incremental(uri: &'a str) -> Self {
        Self { uri, incremental: true, barrier_timeout: Duration::ZERO }
    }
}

/// Why a checkpoint is taken. The methods that have no such argument take automatic ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointOrigin {
    /// Downpour needs it, and retention may delete it.
    Automatic,
    /// A user has asked for it. Default retention leaves it alone.
    Requested,
}

impl CheckpointProgress {
    /// Logs the problem, if there is one and `has_warned` is false. A server retries for minutes.
    pub fn warn_once(&self, has_warned: &mut bool) {
        if let Some(problem) = self.problem.as_ref().filter(|_| !*has_warned) {
            *has_warned = true;
            tracing::warn!("waiting for a checkpoint that is failing {problem}; it is retried");
        }
    }
}

/// What [`Coordinators::take_checkpoint_with`] is waiting for.
#[derive(Clone, Copy, Debug)]
pub enum CheckpointStage<'a> {
    /// Another checkpoint of the job is in progress.
    Queued {
        /// The name of that checkpoint.
        other: &'a str,
        /// The progress of that checkpoint.
        progress: &'a CheckpointProgress,
    },
    /// The requested checkpoint is in progress.
    Saving(&'a CheckpointProgress),
}

impl<'a> CheckpointStage<'a> {
    /// Returns the progress of the checkpoint that is being waited for.
    #[must_use]
    pub fn progress(self) -> &'a CheckpointProgress {
        let (Self::Queued { progress, .. } | Self::Saving(progress)) = self;
        progress
    }
}

impl Coordinators {
    /// Starts a checkpoint. If `uri` is empty, the store of the job's schedule is used.
    ///
    /// # Errors
    /// Fails if another checkpoint is in progress
    /// ([`RejectionKind::Conflict`](crate::RejectionKind::Conflict)) or the store is unusable.
    pub async fn create_checkpoint(
        &self,
        job: JobId,
        uri: &str,
        incremental: bool,
    ) -> Result<v1::CreateCheckpointResponse, Error> {
        self.create_checkpoint_with_barrier(job, uri, incremental, Duration::ZERO).await
    }

    /// Starts a checkpoint with a barrier, so that it falls between two steps of every worker.
    ///
    /// Workers finish the tasks or steps they have started, then wait until every shard is stored.
    /// The checkpoint is aborted if this takes longer than `barrier_timeout` in total. A zero
    /// timeout takes an [ordinary checkpoint](Coordinators::create_checkpoint).
    ///
    /// # Errors
    /// See [`Coordinators::create_checkpoint`]. Also fails if the job is paused.
    pub async fn create_checkpoint_with_barrier(
        &self,
        job: JobId,
        uri: &str,
        incremental: bool,
        barrier_timeout: Duration,
    ) -> Result<v1::CreateCheckpointResponse, Error> {
        let options = CheckpointOptions { uri, incremental, barrier_timeout };
        self.create_checkpoint_with(job, options, CheckpointOrigin::Automatic).await
    }

    /// Starts the checkpoint that `options` describes.
    ///
    /// # Errors
    /// See [`Coordinators::create_checkpoint_with_barrier`].
    pub async fn create_checkpoint_with(
        &self,
        job: JobId,
        options: CheckpointOptions<'_>,
        origin: CheckpointOrigin,
    ) -> Result<v1::CreateCheckpointResponse, Error> {
        let CheckpointOptions { uri, incremental, barrier_timeout } = options;
        let request = v1::CreateCheckpointRequest {
            job: job.0,
            uri: uri.into(),
            incremental,
            request_id: self.request_id(),
            barrier_timeout_ms: barrier_timeout.as_millis() as u64,
            is_automatic: origin == CheckpointOrigin::Automatic,
        };
        self.with_extra_timeout(STORE_TIMEOUT)
            .call("create checkpoint", |mut member| {
                let request = request.clone();
                async move { member.create_checkpoint(request).await }
            })
            .await
    }

    /// Takes a checkpoint and waits for it to finish; see [`Coordinators::wait_for_checkpoint`]. If
    /// another checkpoint is in progress, waits for that one first.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot start, times out, or the job is deleted.
    pub async fn take_checkpoint(
        &self,
        job: JobId,
        uri: &str,
        incremental: bool,
        timeout: Duration,
    ) -> Result<v1::EndedCheckpoint, Error> {
        let options = CheckpointOptions { uri, incremental, barrier_timeout: Duration::ZERO };
        self.take_checkpoint_with(job, options, CheckpointOrigin::Automatic, timeout, |_| ()).await
    }

    /// Like [`Coordinators::take_checkpoint`], but with an optional barrier, and reports each stage
    /// to `report`. A barrier that gives way to another checkpoint begins again after it.
    ///
    /// # Errors
    /// See [`Coordinators::take_checkpoint`].
    pub async fn take_checkpoint_with(
        &self,
        job: JobId,
        options: CheckpointOptions<'_>,
        origin: CheckpointOrigin,
        timeout: Duration,
        mut report: impl FnMut(CheckpointStage<'_>),
    ) -> Result<v1::EndedCheckpoint, Error> {
        let CheckpointOptions { uri, barrier_timeout, .. } = options;
        let is_requested = origin == CheckpointOrigin::Requested;
        let deadline = Instant::now() + timeout;
        loop {
            let name = match self.create_checkpoint_with(job, options, origin).await {
                Err(Error::Rejected { code: RejectionKind::Conflict, .. })
                    if Instant::now() < deadline =>
                {
                    self.wait_for_turn(job, uri, timeout, &mut report).await?;
                    continue;
                }
                created => created?.checkpoint,
            };
            let saving = |progress: &CheckpointProgress| report(CheckpointStage::Saving(progress));
            let ended = self.wait_for_checkpoint(job, &name, timeout, saving).await?;
            // A later checkpoint has at least the same pushes, but perhaps no barrier, and
            // retention may delete it.
            let is_substitute =
                (is_requested || !barrier_timeout.is_zero()) && ended.checkpoint != name;
            let may_begin_again = ended.gave_way && Instant::now() < deadline;
            if !is_substitute && !may_begin_again {
                return Ok(ended);
            }
        }
    }

    /// Waits until a checkpoint in `uri`, which met another one, is worth requesting again.
    async fn wait_for_turn(
        &self,
        job: JobId,
        uri: &str,
        timeout: Duration,
        report: &mut impl FnMut(CheckpointStage<'_>),
    ) -> Result<(), Error> {
        let (checkpoints, progress) = self.checkpoints(job).await?;
        if let Some(open) = checkpoints.open.and_then(|open| open.spec) {
            let other = open.checkpoint.as_str();
            let mut queued =
                |progress: &CheckpointProgress| report(CheckpointStage::Queued { other, progress });
            // A checkpoint that waits for workers, or fails in another location, gives way to the
            // next request.
            let is_here = uri.is_empty() || open.uri == uri;
            if is_here && open.barrier() != v1::CheckpointBarrier::Pending {
                return self.wait_for_checkpoint(job, other, timeout, queued).await.map(drop);
            }
            queued(&progress);
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Returns the state of a job's checkpoints and the progress of the current one.
    ///
    /// # Errors
    /// Fails if the job does not exist.
    pub async fn checkpoints(
        &self,
        job: JobId,
    ) -> Result<(v1::JobCheckpoints, CheckpointProgress), Error> {
        let cluster = self.cluster().await?;
        let is_job =
            |status: &v1::JobStatus| status.view.as_ref().is_some_and(|view| view.job == job.0);
        let missing = || Error::NotFound { what: "find job", message: format!("no job {job}") };
        let status = cluster.jobs.into_iter().find(is_job).ok_or_else(missing)?;
        // A permanent failure aborts the checkpoint, whose error then reports it.
        let checkpoints = status.checkpoints.unwrap_or_default();
        let aborted = checkpoints.failed.as_ref().map(|failed| &failed.checkpoint);
        let mut failures = status.file_failures.into_iter();
        let retried =
            failures.find(|failure| !failure.permanent && Some(&failure.checkpoint) != aborted);
        let problem = retried.map(|failure| failure.problem);
        let current = CheckpointProgress { shards: status.saved_shards, problem };
        Ok((checkpoints, current))
    }

    /// Waits for a checkpoint to finish and returns its outcome. If later checkpoints finished
    /// between two polls, returns the outcome of one of those instead. Calls `progress` after each
    /// poll.
    ///
    /// # Errors
    /// Fails if no shard is stored for `timeout`, or the job is deleted.
    pub async fn wait_for_checkpoint(
        &self,
        job: JobId,
        checkpoint: &str,
        timeout: Duration,
        mut progress: impl FnMut(&CheckpointProgress),
    ) -> Result<v1::EndedCheckpoint, Error> {
        let mut deadline = Instant::now() + timeout;
        let mut stored = 0;
        let mut interval = FIRST_POLL_INTERVAL;
        loop {
            sleep(interval).await;
            interval = POLL_INTERVAL.min(2 * interval);
            let (checkpoints, current) = self.checkpoints(job).await?;
            progress(&current);
            if current.shards > stored {
                (deadline, stored) = (Instant::now() + timeout, current.shards);
            }
            if let Some(ended) = ended(checkpoints, checkpoint) {
                return Ok(ended);
            }
            if Instant::now() > deadline {
                let CheckpointProgress { shards, problem } = current;
                let why = problem.map_or_else(String::new, |problem| format!(": {problem}"));
                let last = format!(
                    "checkpoint {checkpoint} is incomplete with {shards} shards stored{why}"
                );
                let what = "wait for a checkpoint";
                return Err(Error::Deadline { what, timeout, last });
            }
        }
    }

    /// Sets a job's automatic checkpoint schedule. A schedule with neither `every_ms` nor
    /// `every_steps` disables automatic checkpoints. `None` leaves the schedule to the workers.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn schedule_checkpoints(
        &self,
        job: JobId,
        schedule: impl Into<Option<v1::CheckpointSchedule>>,
    ) -> Result<(), Error> {
        let job = job.0;
        let schedule = schedule.into();
        self.with_extra_timeout(OWNERSHIP_TIMEOUT)
            .call("schedule checkpoints", |mut member| {
                let request = v1::ScheduleCheckpointsRequest { job, schedule: schedule.clone() };
                async move { member.schedule_checkpoints(request).await }
            })
            .await
            .map(drop)
    }

    /// Checks that the leading coordinator and the servers can all write checkpoints to `uri`.
    ///
    /// # Errors
    /// Fails with a message that names the process, the cause and the fix.
    pub async fn check_location(&self, uri: &str) -> Result<(), Error> {
        self.with_extra_timeout(STORE_TIMEOUT)
            .call("check the checkpoint location", |mut member| async move {
                member.check_location(v1::CheckLocationRequest { uri: uri.into() }).await
            })
            .await
            .map(drop)
    }

    /// Makes a job that has been loaded the writer of the location that it was restored from.
    ///
    /// # Errors
    /// Fails if the location cannot be written, or the job has lost it to another cluster.
    pub async fn record_restore(
        &self,
        request: v1::RecordRestoreRequest,
    ) -> Result<v1::RecordRestoreResponse, Error> {
        self.with_extra_timeout(STORE_TIMEOUT)
            .call(
                "record the restore",
                |mut member| async move { member.record_restore(request).await },
            )
            .await
    }

    /// Creates a job from a checkpoint. Each shard starts serving once it is loaded. The location
    /// does not change until [`Coordinators::record_restore`].
    ///
    /// # Errors
    /// Fails if the checkpoint does not exist, or a job with that name already exists.
    pub async fn restore_job(
        &self,
        request: &v1::RestoreJobRequest,
    ) -> Result<v1::RestoreJobResponse, Error> {
        self.with_extra_timeout(STORE_TIMEOUT)
            .call("restore job", |mut member| {
                let request = request.clone();
                async move { member.restore_job(request).await }
            })
            .await
    }
}

/// Returns a failure that keeps a restored job from ever loading, preferring a corrupt file.
#[must_use]
pub fn fatal_load_failure(job: &v1::JobStatus) -> Option<&v1::FileFailure> {
    let restore = job.view.as_ref()?.restore.as_ref()?;
    lifecycle::fatal_load_failure(&job.file_failures, &restore.checkpoint, restore.epoch)
}

/// Returns the outcome of the checkpoint `name`, or `None` if it has not finished. Only the last
/// complete and the last failed checkpoint are known; a later complete checkpoint supersedes this
/// one.
fn ended(checkpoints: v1::JobCheckpoints, name: &str) -> Option<v1::EndedCheckpoint> {
    if let Some(ended) = checkpoints.ended().find(|ended| ended.checkpoint == name) {
        return Some(ended.clone());
    }
    let v1::JobCheckpoints { complete, failed, .. } = checkpoints;
    // Checkpoints run one at a time, and their names sort chronologically.
    let complete = complete.filter(|complete| *complete.checkpoint >= *name);
    let failed = failed.filter(|failed| *failed.checkpoint >= *name);
    match (complete, failed) {
        (Some(_), Some(failed)) if failed.checkpoint == name => Some(failed),
        // If no checkpoint has completed since, this one failed too.
        (complete, failed) => complete.or(failed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_is_found_after_later_checkpoints_finish() {
        let ended_as = |complete: &str, failed: &str| {
            let ended = |checkpoint: &str, error: &str| {
                let checkpoint = checkpoint.to_owned();
                let error = error.to_owned();
                let ended = v1::EndedCheckpoint { checkpoint, error, ..Default::default() };
                Some(ended).filter(|ended| !ended.checkpoint.is_empty())
            };
            let complete = ended(complete, "");
            let failed = ended(failed, "full");
            let checkpoints = v1::JobCheckpoints { complete, failed, ..Default::default() };
            super::ended(checkpoints, "5").map(|ended| (ended.checkpoint, ended.error.is_empty()))
        };
        let is = |name: &str, complete| Some((name.to_owned(), complete));
        assert_eq!(ended_as("", ""), None);
        assert_eq!(ended_as("4", "3"), None, "both are older");
        assert_eq!(ended_as("5", "4"), is("5", true));
        assert_eq!(ended_as("4", "5"), is("5", false));
        assert_eq!(ended_as("6", "5"), is("5", false), "the requested checkpoint takes precedence");
        assert_eq!(ended_as("5", "6"), is("5", true));
        assert_eq!(ended_as("6", "4"), is("6", true));
        assert_eq!(ended_as("4", "6"), is("6", false));
    }
}
