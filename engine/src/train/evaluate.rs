//! The evaluation loop: the training pipeline without pushes.

use std::sync::atomic::Ordering;

use super::{Step, Steps, TrainBuilder};
use crate::job::{Job, Start};
use crate::metrics::{Objective, Scorer};
use crate::spec::{Features, Source};
use crate::{Error, Result};

/// Batches whose rows are pulled ahead.
const DEPTH: usize = 3;

/// An evaluation before it runs.
#[must_use = "call `start`"]
pub struct EvaluateBuilder(TrainBuilder, Option<Objective>);

/// A running evaluation. Its steps create no rows and must be dropped, not pushed.
pub struct Evaluation {
    steps: Steps,
    /// Accumulates the metrics. Add the model's output for each step to it.
    pub scorer: Scorer,
}

impl Job {
    /// An evaluation with features of its own, to be configured and run.
    pub fn evaluation(&self, source: impl Source, features: Features) -> EvaluateBuilder {
        EvaluateBuilder(self.train(source, features).depth(DEPTH).batch(4096).shuffle_rows(0), None)
    }
}

impl EvaluateBuilder {
    /// What the model gives; otherwise that follows from the labels: logits where all are 0 or 1, predictions where any is another.
    pub fn objective(self, objective: Objective) -> Self {
        Self(self.0, Some(objective))
    }

    /// Rows of a step; 4096 otherwise.
    pub fn batch(self, rows: usize) -> Self {
        Self(self.0.batch(rows), self.1)
    }

    /// Waits until earlier pushes are applied, then starts reading and pulling.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Usage`] if a training step of this job is open.
    pub fn start(mut self) -> Result<Evaluation> {
        let job = &self.0.job;
        if job.open_steps().load(Ordering::Relaxed) > 0 {
            return Err(Error::usage(
                "evaluate while a step of training is open: push or drop the step first, because the dense \
                 weights change now",
            ));
        }
        // The dense weights come with the first batch, and are to have what was pushed before.
        job.settled()?;
        let (layout, dataset) = self.0.opened?;
        let scorer = Scorer::new(&layout.schema, self.1);
        self.0.opened = Ok((layout, dataset));
        Ok(Evaluation { steps: Steps::start(self.0, None, Start::default(), None)?, scorer })
    }
}

impl Evaluation {
    /// Waits for the next batch. Returns `None` at the end of the data. Only the first step
    /// carries dense weights.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Stopped`] if the evaluation was canceled, because its metrics are partial.
    #[allow(clippy::should_implement_trait, reason = "a fallible iterator, as the loop wants it")]
    pub fn next(&mut self) -> Result<Option<Step>> {
        match self.steps.next()? {
            None if self.steps.job.stopping() => Err(Error::Stopped),
            step => Ok(step),
        }
    }
}
