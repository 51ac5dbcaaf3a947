//! What the loops of one process share.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use downpour_core::protocol::progress::JobProgress;
use downpour_store::Location;
use parking_lot::Mutex;

use super::halving::Caught;
use super::{Failure, Journal, KnownProgress, Ledger, Stop, Tasks};
use crate::Result;
use crate::connection::{Connection, InFlight, InFlightGuard, with_session_error};
use crate::events::Events;
use crate::metrics::MemorizingCheck;

/// The cumulative progress of this process's training loops.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrainProgress {
    /// Number of steps.
    pub(crate) clock: u64,
    /// Number of samples.
    pub(crate) samples: u64,
}

/// The training loops that this process has run in a job.
pub(crate) struct Loops {
    pub(super) connection: Connection,
    pub(super) events: Events,
    /// The location of the job's checkpoints, if it is a directory.
    pub(super) checkpoint_directory: Option<PathBuf>,
    /// The loop that a failure of the program counts for.
    latest: Mutex<Option<Arc<Tasks>>>,
    /// It outlasts a loop, because the next one tries those rows in halves.
    pub(super) caught: Caught,
    /// The sequence counter for task requests.
    pub(super) request_seq: Arc<AtomicU64>,
    /// Number of training steps that were handed out and have not finished.
    open_steps: Arc<AtomicUsize>,
    /// The task state of each loop that has a task queue.
    tasks: Mutex<Vec<Weak<Tasks>>>,
    /// Loops that have not yet reported their completed tasks.
    active: InFlight,
    /// Where the last training loop ended.
    progress: Mutex<TrainProgress>,
    known_progress: Arc<Mutex<KnownProgress>>,
    /// It outlasts a loop, because a program may run one for each epoch.
    memorizing: Arc<Mutex<MemorizingCheck>>,
    /// The IDs of the data that this process has evaluated for the validation in progress.
    validated_data: Mutex<BTreeSet<String>>,
}

impl Loops {
    pub(crate) fn new(connection: Connection, events: Events, checkpoints: Option<&str>) -> Self {
        let location = checkpoints.and_then(|uri| Location::from_uri(uri).ok());
        Self {
            checkpoint_directory: location.as_ref().and_then(Location::directory).map(Into::into),
            latest: Mutex::default(),
            caught: Caught::default(),
            connection,
            events,
            request_seq: Arc::default(),
            open_steps: Arc::default(),
            tasks: Mutex::default(),
            active: InFlight::default(),
            progress: Mutex::default(),
            known_progress: Arc::default(),
            memorizing: Arc::default(),
            validated_data: Mutex::default(),
        }
    }

    pub(crate) fn open_steps(&self) -> &Arc<AtomicUsize> {
        &self.open_steps
    }

    /// Registers a loop's task state. The loop counts as active until the returned guard is
    /// dropped.
    pub(crate) fn register(&self, tasks: &Arc<Tasks>) -> InFlightGuard {
        let mut all = self.tasks.lock();
        all.retain(|one| one.strong_count() > 0);
        all.push(Arc::downgrade(tasks));
        *self.latest.lock() = Some(tasks.clone());
        self.active.guard()
    }

    /// See [`Job::report_failure`](crate::Job::report_failure).
    pub(crate) fn report_failure(&self) -> Result<Failure> {
        let Some(tasks) = self.latest.lock().clone() else { return Ok(Failure::Unrelated) };
        let failure = tasks.fail();
        self.connection.cluster().block_on(self.close())?;
        tasks.report_failures(&self.connection);
        Ok(failure)
    }

    /// See [`Job::stop_training`](crate::Job::stop_training).
    pub(crate) fn stop_training(&self, stop: Stop) {
        let latest = self.latest.lock().clone();
        if let Some(tasks) = latest {
            tasks.want_stop(stop);
        }
    }

    pub(crate) fn set_retries(&self, retries: bool) {
        self.caught.set_retries(retries);
    }

    /// Forgets the failures of earlier jobs that had this job's name and location.
    pub(crate) fn forget_failures(&self) {
        Journal::clear_job(self.checkpoint_directory.clone(), &self.connection.job_name());
    }

    pub(crate) fn has_too_many_failures(&self) -> bool {
        let latest = self.latest.lock().clone();
        latest.is_some_and(|tasks| tasks.has_too_many_failures())
    }

    /// Returns the ledger of a new loop, with the batches that ended loops on the same queue hold.
    /// The queue has one list of them for each session, which every request replaces.
    pub(super) fn inherit_ledger(&self, generation: u64) -> Ledger {
        let mut ledger = Ledger::default();
        for tasks in self.running() {
            let mut state = tasks.state();
            if state.closed && state.leases.generation() == generation {
                state.ledger.pass_on(&mut ledger);
            }
        }
        ledger
    }

    /// Returns true while a loop of this process waits for the validation with this ID.
    pub(crate) fn is_validating(&self, id: u64) -> bool {
        self.running().any(|tasks| tasks.validation_id() == Some(id))
    }

    pub(crate) fn progress(&self) -> TrainProgress {
        self.progress.lock().clone()
    }

    pub(crate) fn set_progress(&self, progress: TrainProgress) {
        *self.progress.lock() = progress;
    }

    pub(crate) fn memorizing(&self) -> &Arc<Mutex<MemorizingCheck>> {
        &self.memorizing
    }

    pub(crate) fn known_progress(&self) -> &Arc<Mutex<KnownProgress>> {
        &self.known_progress
    }

    /// Returns the job's progress before the open step, or else after this process's pushes.
    pub(crate) fn job_progress(&self) -> Result<JobProgress> {
        let has_step = self.open_steps.load(Ordering::Relaxed) > 0;
        if !has_step && !self.known_progress.lock().has_manual_step() {
            self.read_job_progress()?;
        }
        Ok(self.known_progress.lock().job())
    }

    /// Waits for this process's pushes, and asks shard 0 for the progress. This also works after a
    /// stop signal, because a program may report where it has stopped.
    pub(crate) fn read_job_progress(&self) -> Result<()> {
        self.connection.wait_for_pushes()?;
        let cluster = self.connection.cluster();
        let session = self.connection.session();
        let read = Box::pin(async {
            let progress = session.job_progress().await;
            with_session_error(session, progress.map_err(crate::Error::from)).await
        });
        let progress = match cluster.stop().is_cancelled() {
            true => cluster.block_on(read)??,
            false => cluster.block_on_interruptible(read)?,
        };
        self.known_progress.lock().set(progress);
        Ok(())
    }

    pub(crate) fn validated_data(&self) -> &Mutex<BTreeSet<String>> {
        &self.validated_data
    }

    /// Returns true while a loop of this process must validate the model for the job.
    pub(crate) fn is_validator(&self) -> bool {
        self.running().any(|tasks| tasks.is_validator())
    }

    /// Closes all loops, and waits until they have reported their completed tasks.
    pub(crate) async fn close(&self) {
        self.running().for_each(|tasks| tasks.close());
        self.active.wait_idle().await;
    }

    pub(super) fn running(&self) -> impl Iterator<Item = Arc<Tasks>> {
        let all = self.tasks.lock().clone();
        all.into_iter().filter_map(|tasks| tasks.upgrade())
    }
}
