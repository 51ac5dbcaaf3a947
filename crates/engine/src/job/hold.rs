//! Gives an evaluation one model to score (docs/internals/protocol.md 7.21).

use std::time::Duration;

use downpour_client::{Error as ClientError, HoldGuard, RejectionKind};
use downpour_core::cluster::checkpoint::Rollback;
use downpour_core::id::PrimaryEpoch;
use downpour_model::properties::DENSE_HOLDER;

use super::Job;
use crate::{Error, ModelVersion, Result};

/// A round whose pushes came before the hold ends on all shards within this time.
const ROUND_END_TIME: Duration = Duration::from_millis(100);
/// How often a new hold looks whether such a round has ended.
const ROUND_CHECKS_MAX: usize = 50;

/// Keeps a job's model as it is, until it is dropped. Returned by [`Job::hold_model`].
pub struct ModelHold {
    job: Job,
    /// `None` for a reader, which may not stop the workers.
    guard: Option<HoldGuard>,
    start: Observation,
}

/// The state of a job's model at one moment.
struct Observation {
    model: ModelVersion,
    steps: u64,
    epochs: Vec<PrimaryEpoch>,
    rollbacks: Vec<Rollback>,
}

impl Observation {
    fn of(job: &Job) -> Result<Self> {
        let model = job.checkpointer().current_version()?;
        let progress = Box::pin(job.session().job_progress());
        let steps = job.cluster().block_on_interruptible(progress)?.steps;
        let state = job.session().state();
        let epochs = state.view.shards.iter().map(|route| route.epoch).collect();
        Ok(Self { model, steps, epochs, rollbacks: state.view.requests.rollbacks.clone() })
    }

    fn has_model_of(&self, earlier: &Self) -> bool {
        // A shard that has moved no longer knows when its values last changed.
        let has_moved = self.epochs != earlier.epochs && self.rollbacks == earlier.rollbacks;
        self.model.version == earlier.model.version || (has_moved && self.steps == earlier.steps)
    }
}

impl Job {
    /// Waits for this process's pushes, and makes those of all other processes wait until the
    /// result is dropped or this process leaves the job.
    ///
    /// # Errors
    /// Fails if an import or a warm start is unfinished, if a process group without this process
    /// has the dense weights, or if the cluster is unreachable.
    pub fn hold_model(&self) -> Result<ModelHold> {
        self.wait_for_pushes()?;
        let guard = loop {
            self.connection().require_whole_model()?;
            let guard = self.hold_pushes()?;
            // An import that has begun meanwhile could not end during the hold.
            if self.connection().claims()?.unfinished_imports().next().is_none() {
                break guard;
            }
        };
        self.require_stored_dense_weights()?;
        let mut start = Observation::of(self)?;
        let has_rounds = self.connection().consistency().backup_workers().is_some();
        if has_rounds && !self.connection().other_workers()?.is_empty() {
            for _ in 0..ROUND_CHECKS_MAX {
                std::thread::sleep(ROUND_END_TIME);
                let earlier = std::mem::replace(&mut start, Observation::of(self)?);
                if start.has_model_of(&earlier) {
                    break;
                }
            }
        }
        Ok(ModelHold { job: self.clone(), guard, start })
    }

    fn hold_pushes(&self) -> Result<Option<HoldGuard>> {
        match self.cluster().block_on_interruptible(Box::pin(self.session().hold_model())) {
            Err(Error::Cluster(ClientError::Rejected { code: RejectionKind::Other, .. })) => {
                Ok(None)
            }
            held => held.map(Some),
        }
    }

    fn require_stored_dense_weights(&self) -> Result<()> {
        if self.session().is_in_group() || DENSE_HOLDER.get(&self.status()?.properties)?.is_none() {
            return Ok(());
        }
        Err(Error::usage(format!(
            "job {:?} cannot be evaluated here, because a process group has newer dense weights \
             than the servers; evaluate one of its checkpoints instead",
            self.connection().job_name()
        )))
    }
}

impl ModelHold {
    /// Returns the name of the model. That is the checkpoint that the job was restored from if it
    /// has not changed since, and otherwise has the form `step-STEPS-HASH`.
    #[must_use]
    pub fn version(&self) -> String {
        let Observation { model, steps, .. } = &self.start;
        match &model.checkpoint {
            Some(checkpoint) => checkpoint.name.clone(),
            None => format!("step-{steps}-{:08x}", model.version as u32),
        }
    }

    /// Confirms that everything that was read during the hold belongs to one model.
    ///
    /// # Errors
    /// Fails if the model has changed nevertheless, or if the cluster is unreachable.
    pub fn check(&self) -> Result<()> {
        if Observation::of(&self.job)?.has_model_of(&self.start) {
            return Ok(());
        }
        let cause = match self.guard {
            Some(_) => "an evaluating process has written to it, or a shard was rolled back",
            None => "a reader cannot make its workers wait",
        };
        Err(Error::usage(format!(
            "the model of job {:?} has changed during the evaluation, probably because {cause}; \
             evaluate it again, or evaluate one of its checkpoints",
            self.job.connection().job_name()
        )))
    }
}
