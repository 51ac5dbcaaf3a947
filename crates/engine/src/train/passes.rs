//! Numbers the epochs of a program that runs several training loops in turn.

use std::collections::HashMap;
use std::time::Duration;

use downpour_client::{Error as ClientError, RejectionKind};
use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::hash::salt;
use downpour_core::id::SessionId;
use downpour_core::protocol::task_queue::{RunKey, Visit};
use downpour_model::properties::INHERITED_RUNS;
use downpour_model::training_data::InheritedRuns;
use downpour_proto::v1;
use serde::{Deserialize, Serialize};

use super::chief::{JOIN_TIMEOUT, wait_for_chief};
use super::{Steps, TrainBuilder, Validation};
use crate::job::Job;
use crate::{Error, Result};

const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The training loops that this process has run, each of which adds epochs to those before it.
///
/// Every worker runs the same sequence of loops, so all of them arrive at the same totals. A worker
/// that starts late or restarts skips the loops that the job has left behind.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Passes {
    #[serde(flatten)]
    last: Pass,
    /// The number of times that the program has switched to each plan.
    visits: HashMap<u64, u64>,
    /// A copy of the job's attachment, and its name.
    #[serde(skip)]
    inherited: (Option<AttachmentName>, InheritedRuns),
    /// The session in which the last loop started.
    #[serde(skip)]
    session: Option<SessionId>,
    /// The epochs that were done before the last complete loop.
    #[serde(skip)]
    earlier_epochs: u64,
}

/// One training loop.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Pass {
    /// The [first key](RunKey::first) of its data and order.
    plan: u64,
    /// The number of times that the program has switched to that plan.
    visit: u64,
    /// The epochs that loops have completed since that switch.
    epochs_done: u64,
    /// The value of `epochs_done` once this loop completes.
    epochs: u64,
    /// Whether a loop has trained toward `epochs` and was then left.
    is_interrupted: bool,
    /// Whether the loop was skipped, because the source of the job's warm start has trained it.
    is_inherited: bool,
    /// Whether `epochs_done` is known not to exceed the job's count. A saved state may.
    #[serde(skip)]
    is_confirmed: bool,
}

/// Returns the [name](Visit::name) of a plan.
fn plan_name(paths: &[String], shuffle_seed: Option<u64>) -> u64 {
    salt(&format!("{} {shuffle_seed:?}", paths.join("\n")))
}

/// Returns the job's status, with the answer to `query`.
fn status_with(job: &Job, query: v1::RunQuery) -> Result<v1::JobStatus> {
    let name = job.connection().job_name();
    let cluster = job.connection().cluster();
    let status = cluster.coordinators().run_status(&name, query);
    Ok(cluster.block_on_interruptible(status)?.unwrap_or_default())
}

impl Pass {
    /// Identifies the plan and the visit among all workers.
    fn id(&self) -> RunKey {
        RunKey(self.plan).of_visit(self.visit)
    }

    /// Returns the job's status, which says what has become of this loop's run.
    fn status(&self, job: &Job) -> Result<v1::JobStatus> {
        status_with(job, v1::RunQuery { run: Some(self.id().0), name: None })
    }

    /// Like [`Pass::status`], but first waits for a checkpoint that another run would outpace.
    fn status_when_ready(&self, job: &Job) -> Result<v1::JobStatus> {
        let mut has_logged = false;
        loop {
            let status = self.status(job)?;
            let run = status.run.unwrap_or_default();
            if !run.awaits_checkpoint || run.is_left || run.is_current || job.stopping() {
                return Ok(status);
            }
            if !std::mem::replace(&mut has_logged, true) {
                tracing::info!("waiting for the job's checkpoint, which began many datasets ago");
            }
            std::thread::sleep(CHECKPOINT_POLL_INTERVAL);
        }
    }

    fn add_epochs(&mut self, epochs: u64, keeps_best: bool) -> Result<()> {
        self.is_interrupted &= !keeps_best;
        if keeps_best && epochs <= self.epochs_done {
            return Err(Error::usage(
                "epochs: the job has trained on this data and returned to its best model; to go \
                 on, pass another `seed`. With a loader, iterate over it once, with `epochs` set \
                 to the total",
            ));
        }
        self.epochs = if keeps_best { epochs } else { self.epochs_done + epochs };
        Ok(())
    }
}

/// Returns the job's epoch if it is in the run of a [`Pass::status`], and otherwise 0.
fn epoch_of(job: &v1::JobStatus) -> u64 {
    let is_current = job.run.is_some_and(|run| run.is_current);
    job.task_queue.as_ref().filter(|_| is_current).map_or(0, |queue| queue.epoch)
}

/// Returns true if the job has moved on from the run of a [`Pass::status`].
fn is_left(job: &v1::JobStatus) -> bool {
    job.run.is_some_and(|run| run.is_left)
}

impl Passes {
    /// Skips a loop without opening its data, if the model has trained `paths` and is now on a
    /// stream or in the middle of other data. Returns true if it did.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn skip(&mut self, job: &Job, paths: &[String], shuffle_seed: Option<u64>) -> Result<bool> {
        let name = plan_name(paths, shuffle_seed);
        let status = status_with(job, v1::RunQuery { run: None, name: Some(name) })?;
        let inherited = self.inherited(job, &status)?;
        // Between two runs, the paths may have new files, which the next one must train.
        let is_busy = status.task_queue.as_ref().map_or(inherited.is_on_stream, |queue| {
            queue.stream.is_some() || (!queue.is_finished() && queue.tasks_done > 0)
        });
        let plan = status.run.and_then(|run| run.plan).map(RunKey).or_else(|| inherited.plan(name));
        let Some(plan) = plan.filter(|_| is_busy) else { return Ok(false) };
        let mut next = self.next(plan, None);
        let status = next.status(job)?;
        next.is_inherited = self.is_inherited(&next, job, &status)?;
        let skips = next.is_inherited || is_left(&status);
        if skips {
            self.record(next);
        }
        Ok(skips)
    }

    /// Starts a loop that adds its epochs to those before it. Returns `None` if the job has moved
    /// on from its data.
    ///
    /// `first_epoch` replaces the number of epochs that earlier loops have trained on this data.
    /// A job that has done fewer goes on from where it is.
    ///
    /// # Errors
    /// Fails as [`TrainBuilder::start`] does, or if a loop that keeps the best model is repeated.
    pub fn start(
        &mut self,
        mut builder: TrainBuilder,
        first_epoch: Option<u64>,
    ) -> Result<Option<Steps>> {
        let epochs = builder.read_options.epochs;
        let keeps_best = builder.options.validation.as_ref().is_some_and(Validation::keeps_best);
        // A loop that fails to start must not count, because the other workers may not run it.
        let mut next = self.next(RunKey::first(&builder.plan_id()?), first_epoch);
        let seed = builder.read_options.shuffle_seed();
        let name = builder.source.paths().map(|paths| plan_name(paths.texts(), seed));
        builder.visit = Some(Visit { number: next.visit, name });
        let job = builder.job.clone();
        let status = next.status_when_ready(&job)?;
        if !std::mem::replace(&mut next.is_confirmed, true) {
            next.epochs_done = next.epochs_done.min(epoch_of(&status));
        }
        next.add_epochs(epochs, keeps_best)?;
        let is_stream = builder.stream().is_some();
        next.is_inherited = !is_stream && self.is_inherited(&next, &job, &status)?;
        self.let_chief_begin(&next, &job, &status)?;
        let started = if is_stream {
            // Each loop on a stream goes on where the last one ended.
            builder.start().map(Some)
        } else if next.is_inherited || is_left(&status) {
            // The coordinators would refuse a run of this job too, but only after the data's check.
            Ok(None)
        } else {
            builder.read_options.epochs = next.epochs;
            builder.start().map(Some)
        };
        let steps = match started {
            Err(Error::Cluster(ClientError::Rejected {
                code: RejectionKind::Conflict, ..
            })) if is_left(&next.status(&job)?) => None,
            started => started?,
        };
        self.record(next);
        self.session = Some(job.session().id());
        Ok(steps)
    }

    /// Waits for the chief if `next` would give the job new work.
    fn let_chief_begin(&self, next: &Pass, job: &Job, status: &v1::JobStatus) -> Result<()> {
        let is_current = status.run.is_some_and(|run| run.is_current);
        let adds_work = match &status.task_queue {
            // An untrained model is not worth waiting for.
            None => !job.stopping() && job.warm_starter().is_warm_started()?,
            Some(queue) if is_current => {
                let is_stopped = queue.validation.as_ref().is_some_and(|state| state.stopped);
                let has_fewer = queue.plan.as_ref().is_some_and(|plan| plan.epochs < next.epochs);
                queue.is_finished() && queue.stream.is_none() && has_fewer && !is_stopped
            }
            Some(queue) => queue.is_finished(),
        };
        // Only workers that were launched together are known to share their first loop.
        let is_launched = job.session().round_options().membership.is_some();
        if !adds_work || next.is_inherited || is_left(status) {
            return Ok(());
        }
        let grace = match self.session {
            None if !is_launched && self.visits.is_empty() => return Ok(()),
            Some(session) if session == job.session().id() => Duration::ZERO,
            None if !is_launched => Duration::ZERO,
            // After a start or a restore, the chief may still be joining the job.
            _ => JOIN_TIMEOUT,
        };
        wait_for_chief(job, status.task_queue.as_ref(), grace)
    }

    /// Returns true if the job has begun a plan that this program has not turned to.
    pub(super) fn is_behind(&self, job: &Job, plan: RunKey) -> Result<bool> {
        if self.visits.contains_key(&plan.0) {
            return Ok(false);
        }
        let status = status_with(job, v1::RunQuery { run: Some(plan.0), name: None })?;
        Ok(status.run.is_some_and(|run| run.is_current || run.is_left))
    }

    /// Records that the last loop has reached its end. Otherwise the next one continues its epochs.
    pub fn complete(&mut self) {
        self.earlier_epochs = std::mem::replace(&mut self.last.epochs_done, self.last.epochs);
        self.last.is_interrupted = false;
    }

    /// Undoes [`Passes::complete`], because the last step of the loop has failed after all.
    pub fn undo_complete(&mut self) {
        self.last.epochs_done = self.earlier_epochs;
    }

    /// Records that the last loop was left right after the last batch of the job.
    pub fn interrupt(&mut self) {
        self.last.is_interrupted = true;
    }

    /// Returns true if the last loop continues one that was left. If it finds nothing to train, the
    /// program had stopped just at the end of the data, and expects further epochs.
    #[must_use]
    pub fn is_continuation(&self) -> bool {
        self.last.is_interrupted
    }

    /// Records that the job has returned to a checkpoint, from which the next loop goes on.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn rewind(&mut self, job: &Job) -> Result<()> {
        self.last.epochs_done = epoch_of(&self.last.status(job)?);
        self.last.is_interrupted = false;
        Ok(())
    }

    /// Returns the runs before the job's warm start. They are read only once.
    fn inherited(&mut self, job: &Job, status: &v1::JobStatus) -> Result<&InheritedRuns> {
        let name = INHERITED_RUNS.name(&status.properties);
        if name != self.inherited.0 {
            let runs = job.connection().properties().get_attached(&INHERITED_RUNS)?;
            self.inherited = (name, runs.unwrap_or_default());
        }
        Ok(&self.inherited.1)
    }

    /// Returns true if the job leaves `next` to the source of its warm start.
    fn is_inherited(&mut self, next: &Pass, job: &Job, status: &v1::JobStatus) -> Result<bool> {
        let in_history = self.last.is_inherited;
        let is_current = status.run.is_some_and(|run| run.is_current);
        Ok(!is_current && self.inherited(job, status)?.skips(next.id(), in_history))
    }

    fn next(&self, RunKey(plan): RunKey, first_epoch: Option<u64>) -> Pass {
        let mut next = self.last;
        next.is_interrupted &= plan == next.plan && first_epoch.is_none();
        if plan != next.plan {
            next.plan = plan;
            next.visit = self.visits.get(&plan).map_or(1, |visits| visits + 1);
            next.epochs_done = 0;
        }
        if let Some(epoch) = first_epoch {
            next.epochs_done = epoch;
            next.is_confirmed = false;
        }
        next
    }

    fn record(&mut self, pass: Pass) {
        self.visits.insert(pass.plan, pass.visit);
        self.last = pass;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(passes: &Passes, plan: &str, epochs: u64, keeps_best: bool) -> Result<Passes> {
        let mut next = passes.next(RunKey::first(plan), None);
        next.add_epochs(epochs, keeps_best)?;
        let mut passes = passes.clone();
        passes.record(next);
        Ok(passes)
    }

    fn completed(passes: &Passes, plan: &str, epochs: u64) -> Passes {
        let mut next = started(passes, plan, epochs, false).unwrap();
        next.complete();
        next
    }

    #[test]
    fn only_completed_loops_add_to_the_epochs() {
        let passes = completed(&Passes::default(), "a", 2);
        let left_early = started(&passes, "a", 1, false).unwrap();
        assert_eq!(left_early.last.epochs, 3);
        assert_eq!(started(&left_early, "a", 1, false).unwrap().last.epochs, 3);
        assert_eq!(left_early.last.id(), passes.last.id());
    }

    #[test]
    fn a_return_to_earlier_data_is_a_new_visit() {
        let first = completed(&Passes::default(), "a", 2);
        let second = completed(&completed(&first, "b", 1), "a", 1);
        assert_eq!(second.last.epochs, 1);
        assert_ne!(second.last.id(), first.last.id());
    }

    #[test]
    fn a_loop_that_keeps_the_best_model_takes_a_total() {
        let passes = completed(&Passes::default(), "a", 2);
        assert!(started(&passes, "a", 2, true).is_err());
        assert_eq!(started(&passes, "a", 3, true).unwrap().last.epochs, 3);
    }
}
