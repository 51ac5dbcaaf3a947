//! A worker that is a rank of a process group (docs/internals/protocol.md 8.18).
//!
//! The ranks keep the dense weights among themselves, so the servers' copy is stale from the first
//! step on. Rank 0 announces that, and lets a checkpoint go ahead once it has stored them.

use std::time::{Duration, Instant};

use downpour_client::{Clock, WorkGuard};
use downpour_core::cluster::checkpoint::{BarrierState, JobRequests, Rollback};
use downpour_core::id::ShardId;
use downpour_model::properties::DENSE_HOLDER;
use downpour_proto::v1;

use crate::Result;
use crate::job::Job;

/// How often rank 0 asks whether a stopped shard is back.
const STOPPED_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The job as a rank of a process group sees it. Returned by [`Job::join_group`].
pub struct Group {
    job: Job,
    hold: Option<Hold>,
}

/// Exists while the group has newer dense weights than the servers.
struct Hold {
    _guard: WorkGuard,
    /// A further rollback may remove [`DENSE_HOLDER`] together with the other new properties.
    rollbacks: Vec<Rollback>,
}

impl Job {
    /// Makes this worker a rank of a process group. Its later loops pull no dense variables, and
    /// do not stop for pauses and barriers. A training loop that reads data pulls no rows.
    #[must_use]
    pub fn join_group(&self) -> Group {
        self.session().set_in_group(true);
        Group { job: self.clone(), hold: None }
    }

    /// Undoes [`Job::join_group`].
    pub fn leave_group(&self) {
        self.session().set_in_group(false);
    }
}

impl Group {
    /// Makes checkpoints wait for [`Group::release`]. Rank 0 calls this before any rank pushes. It
    /// waits while the job is paused or is being saved, and while a server restarts.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable, the session has ended, or a stopped shard does
    /// not return within the job's timeout.
    pub fn hold(&mut self) -> Result<()> {
        if self.hold.is_some() {
            return Ok(());
        }
        let session = self.job.session();
        self.wait_until(|requests| !requests.paused)?;
        let guard = self.start_work()?;
        let rollbacks = session.state().view.requests.rollbacks.clone();
        self.job.connection().properties().set(DENSE_HOLDER, Some(&session.id().0))?;
        self.hold = Some(Hold { _guard: guard, rollbacks });
        // A checkpoint that began before the property was set must not get the next step's rows.
        self.wait_until(|requests| {
            requests.checkpoint.as_ref().is_none_or(|open| open.barrier == BarrierState::Awaited)
        })
    }

    /// Makes fixed rounds wait for this rank, even if a server has restarted since the last hold.
    /// See [`Clock::rejoin`].
    ///
    /// # Errors
    /// Fails as [`Group::hold`] does.
    pub fn rejoin_rounds(&self) -> Result<()> {
        if !self.job.connection().consistency().has_fixed_rounds() {
            return Ok(());
        }
        self.wait_for_stopped_shards()?;
        self.job.cluster().block_on_interruptible(Box::pin(Clock::rejoin(self.job.session())))
    }

    /// Returns true if a checkpoint or a pause waits for [`Group::release`].
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        let state = self.job.session().state();
        let requests = &state.view.requests;
        self.hold.as_ref().is_some_and(|hold| {
            requests.paused || requests.barrier().is_some() || requests.rollbacks != hold.rollbacks
        })
    }

    /// Announces that the servers have the group's dense weights and all pushes of its ranks. Waits
    /// for a checkpoint that this lets go ahead.
    ///
    /// # Errors
    /// Fails as [`Group::hold`] does.
    pub fn release(&mut self) -> Result<()> {
        if self.hold.is_none() {
            return Ok(());
        }
        self.job.connection().properties().set(DENSE_HOLDER, None)?;
        self.hold = None;
        self.wait_until(|requests| requests.barrier().is_none())
    }

    /// Goes along if the loop of rank 0 returns the job to its best model, or has done so. This
    /// rank must have no loop.
    ///
    /// # Errors
    /// Fails if the best checkpoint cannot be restored.
    pub fn follow_best_model(&self) -> Result<()> {
        self.job.checkpointer().follow_best_model()
    }

    /// Waits for the end of a barrier, and until no shard has a stopped primary. A step could not
    /// end without that shard, and no other server could save the job in the meantime.
    fn start_work(&self) -> Result<WorkGuard> {
        loop {
            let work = self.job.session().hold_barriers();
            let guard = self.job.cluster().block_on_interruptible(work)?;
            if self.stopped_shard()?.is_none() {
                return Ok(guard);
            }
            drop(guard);
            self.wait_for_stopped_shards()?;
        }
    }

    fn wait_for_stopped_shards(&self) -> Result<()> {
        let started = Instant::now();
        let timeout = self.job.session().deadline();
        while let Some(shard) = self.stopped_shard()? {
            if started.elapsed() > timeout {
                let last = format!("the server of shard {shard} has stopped");
                let what = "begin a step of the process group";
                return Err(downpour_client::Error::Deadline { what, timeout, last }.into());
            }
            std::thread::sleep(STOPPED_POLL_INTERVAL);
        }
        Ok(())
    }

    fn stopped_shard(&self) -> Result<Option<u32>> {
        let checkpoints = self.job.connection().status()?.checkpoints.unwrap_or_default();
        let stopped = checkpoints.stopped.iter().find(|stopped| self.is_down(stopped));
        Ok(stopped.map(|stopped| stopped.shard))
    }

    fn is_down(&self, stopped: &v1::StoppedShard) -> bool {
        let state = self.job.session().state();
        let primary = state.view.route(ShardId(stopped.shard)).and_then(|route| route.primary);
        primary.is_none_or(|primary| stopped.incarnations.contains(&primary.incarnation.0))
    }

    fn wait_until(&self, condition: impl Fn(&JobRequests) -> bool) -> Result<()> {
        let waiting = Box::pin(self.job.session().wait_for_requests(condition));
        self.job.cluster().block_on_interruptible(waiting)
    }
}
