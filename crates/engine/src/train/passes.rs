//! Numbers the epochs of a program that runs several training loops in turn.

use std::collections::HashMap;

use downpour_client::{Error as ClientError, RejectionKind};
use downpour_core::hash::salt;
use downpour_core::protocol::task_queue::RunKey;
use downpour_model::properties::TRAINING_DATA;
use downpour_model::training_data::Phase;
use downpour_proto::v1;
use serde::{Deserialize, Serialize};

use super::{Steps, TrainBuilder, Validation};
use crate::job::Job;
use crate::{Error, Result};

/// The training loops that this process has run, each of which adds epochs to those before it.
///
/// Every worker runs the same sequence of loops, so all of them arrive at the same totals. A worker
/// that starts late or restarts skips the loops that the job has left behind.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Passes {
    /// The data and the order of the last loop.
    plan: String,
    /// The number of times that the program has switched to each plan.
    visits: HashMap<String, u64>,
    /// The epochs that loops have completed since that switch.
    epochs_done: u64,
    /// The value of `epochs_done` once the last loop completes.
    epochs: u64,
    /// Whether a loop has trained toward `epochs` and was then left.
    is_interrupted: bool,
    /// Whether `epochs_done` is known not to exceed the job's count. A saved state may.
    #[serde(skip)]
    is_confirmed: bool,
}

fn phase_name(paths: &[String], shuffle_seed: Option<u64>) -> u64 {
    salt(&format!("{} {shuffle_seed:?}", paths.join("\n")))
}

impl TrainBuilder {
    /// Records which data the paths of a loop of [`Passes`] stand for.
    pub(super) fn record_phase(&self) -> Result<()> {
        let Some(paths) = self.source.paths().filter(|_| self.visit.is_some()) else {
            return Ok(());
        };
        let name = phase_name(paths.texts(), self.read_options.shuffle_seed());
        let phase = Phase { name, plan: self.plan_id()?, is_inherited: false };
        self.job.data_record().record_phase(&phase)
    }
}

impl Passes {
    /// Skips a loop without opening its data, if the model has trained `paths` and is now on a
    /// stream or in the middle of other data. Returns true if it did.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn skip(&mut self, job: &Job, paths: &[String], shuffle_seed: Option<u64>) -> Result<bool> {
        let status = job.status()?;
        let name = phase_name(paths, shuffle_seed);
        let data = TRAINING_DATA.get(&status.properties)?.unwrap_or_default();
        let Some(phase) = data.phase(name) else { return Ok(false) };
        let next = self.next(phase.plan.clone(), None);
        let skips = match &status.task_queue {
            None => phase.is_inherited,
            Some(queue) if queue.stream.is_some() => phase.is_inherited || next.is_left_by(&status),
            Some(queue) => !queue.is_finished() && queue.tasks_done > 0 && next.is_left_by(&status),
        };
        if skips {
            *self = next;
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
        let mut next = self.next(builder.plan_id()?, first_epoch);
        builder.visit = Some(next.visit());
        let job = builder.job.clone();
        let status = job.status()?;
        if !std::mem::replace(&mut next.is_confirmed, true) {
            next.epochs_done = next.epochs_done.min(next.epoch_of(&status));
        }
        next.add_epochs(epochs, keeps_best)?;
        let started = if builder.stream().is_some() {
            // Each loop on a stream goes on where the last one ended.
            builder.start().map(Some)
        } else if next.is_left_by(&status) {
            // The coordinators would refuse too, but only after the data has been checked.
            Ok(None)
        } else {
            builder.read_options.epochs = next.epochs;
            builder.start().map(Some)
        };
        let steps = match started {
            Err(Error::Cluster(ClientError::Rejected {
                code: RejectionKind::Conflict, ..
            })) if next.is_left_by(&job.status()?) => None,
            started => started?,
        };
        *self = next;
        Ok(steps)
    }

    /// Records that the last loop has reached its end. Otherwise the next one continues its epochs.
    pub fn complete(&mut self) {
        self.epochs_done = self.epochs;
        self.is_interrupted = false;
    }

    /// Records that the last loop was left right after the last batch of the job.
    pub fn interrupt(&mut self) {
        self.is_interrupted = true;
    }

    /// Returns true if the last loop continues one that was left. If it finds nothing to train, the
    /// program had stopped just at the end of the data, and expects further epochs.
    #[must_use]
    pub fn is_continuation(&self) -> bool {
        self.is_interrupted
    }

    /// Records that the job has returned to a checkpoint, from which the next loop goes on.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn rewind(&mut self, job: &Job) -> Result<()> {
        self.epochs_done = self.epoch_of(&job.status()?);
        self.is_interrupted = false;
        Ok(())
    }

    /// Returns the job's epoch if it is in the run of the last loop, and otherwise 0.
    fn epoch_of(&self, job: &v1::JobStatus) -> u64 {
        let is_current = job.runs.as_ref().is_some_and(|runs| runs.current == Some(self.id().0));
        job.task_queue.as_ref().filter(|_| is_current).map_or(0, |queue| queue.epoch)
    }

    fn is_left_by(&self, job: &v1::JobStatus) -> bool {
        job.runs.as_ref().is_some_and(|runs| runs.left.contains(&self.id().0))
    }

    fn next(&self, plan: String, first_epoch: Option<u64>) -> Self {
        let mut next = self.clone();
        next.is_interrupted &= plan == self.plan && first_epoch.is_none();
        if plan != self.plan {
            *next.visits.entry(plan.clone()).or_default() += 1;
            next.plan = plan;
            next.epochs_done = 0;
        }
        if let Some(epoch) = first_epoch {
            next.epochs_done = epoch;
            next.is_confirmed = false;
        }
        next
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

    /// Identifies the current plan and visit among all workers.
    fn id(&self) -> RunKey {
        RunKey::new(&self.plan, self.visit())
    }

    fn visit(&self) -> u64 {
        self.visits.get(&self.plan).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(passes: &Passes, plan: &str, epochs: u64, keeps_best: bool) -> Result<Passes> {
        let mut next = passes.next(plan.into(), None);
        next.add_epochs(epochs, keeps_best).map(|()| next)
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
        assert_eq!(left_early.epochs, 3);
        assert_eq!(started(&left_early, "a", 1, false).unwrap().epochs, 3);
        assert_eq!(left_early.id(), passes.id());
    }

    #[test]
    fn a_return_to_earlier_data_is_a_new_visit() {
        let first = completed(&Passes::default(), "a", 2);
        let second = completed(&completed(&first, "b", 1), "a", 1);
        assert_eq!(second.epochs, 1);
        assert_ne!(second.id(), first.id());
    }

    #[test]
    fn a_loop_that_keeps_the_best_model_takes_a_total() {
        let passes = completed(&Passes::default(), "a", 2);
        assert!(started(&passes, "a", 2, true).is_err());
        assert_eq!(started(&passes, "a", 3, true).unwrap().epochs, 3);
    }
}
