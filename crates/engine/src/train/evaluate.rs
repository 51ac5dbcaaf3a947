//! The evaluation loop: the training pipeline without pushes.

use std::sync::atomic::Ordering;

use downpour_data::CheckOptions;

use super::{Step, Steps, TrainBuilder};
use crate::job::{Job, StartPosition};
use crate::metrics::{Objective, Report, Scorer};
use crate::spec::{Features, Source};
use crate::{Error, Result};

/// Number of batches to prefetch.
const PIPELINE_DEPTH: usize = 3;

/// A builder for an evaluation, returned by [`Job::evaluation`].
#[must_use = "call `start`"]
pub struct EvaluateBuilder(TrainBuilder, Option<Objective>);

/// A running evaluation. Its steps create no rows and must be dropped, not pushed.
pub struct Evaluation {
    steps: Steps,
    /// Accumulates the metrics. Add the model's output for each step to it.
    pub scorer: Scorer,
}

impl Job {
    /// Returns a builder for an evaluation of `source` with the given features.
    pub fn evaluation(&self, source: impl Source, features: Features) -> EvaluateBuilder {
        EvaluateBuilder(
            self.train(source, features)
                .pipeline_depth(PIPELINE_DEPTH)
                .checks(CheckOptions::EVALUATION)
                .batch_size(4096)
                .shuffle(false),
            None,
        )
    }
}

impl EvaluateBuilder {
    /// Sets the objective of labels that name none in the schema. By default, the model's outputs
    /// for such a label are logits if all its values are 0 or 1, and predictions otherwise.
    pub fn objective(self, objective: Objective) -> Self {
        Self(self.0, Some(objective))
    }

    /// Sets the batch size, in samples. Default: 4096.
    pub fn batch_size(self, samples: usize) -> Self {
        Self(self.0.batch_size(samples), self.1)
    }

    /// Sets how the data is checked. Default: [`CheckOptions::EVALUATION`], with which files may
    /// lack the column of sample weights. See [`TrainBuilder::checks`].
    pub fn checks(self, options: CheckOptions) -> Self {
        Self(self.0.checks(options), self.1)
    }

    /// Waits until earlier pushes are applied, then starts reading and pulling.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a training step of this job is open.
    pub fn start(self) -> Result<Evaluation> {
        if self.0.job.open_steps().load(Ordering::Relaxed) > 0 {
            return Err(Error::usage(
                "cannot evaluate while a training step is open, because evaluation overwrites \
                 the dense weights; push or drop the step first",
            ));
        }
        self.start_during_step()
    }

    /// Like [`EvaluateBuilder::start`], for a binding that itself detects dense weights that were
    /// overwritten between a forward and a backward pass.
    ///
    /// # Errors
    /// Fails if the features are invalid or the data cannot be opened, or if a file lacks a column.
    pub fn start_during_step(mut self) -> Result<Evaluation> {
        // The dense weights are pulled with the first batch and must include all earlier pushes.
        self.0.job.wait_for_pushes()?;
        // After a stop signal, the first step reports it.
        if !self.0.job.stopping() {
            self.0.job.require_whole_model()?;
        }
        let (layout, data) = self.0.check_data()?;
        let scorer = Scorer::new(&layout.schema, self.1);
        Ok(Evaluation {
            steps: Steps::start(self.0, (layout, data), None, StartPosition::default(), None)?,
            scorer,
        })
    }
}

impl Evaluation {
    /// Waits for the next batch. Returns `None` at the end of the data. Only the first step
    /// carries dense weights.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the evaluation was canceled, because its metrics are partial.
    #[allow(
        clippy::should_implement_trait,
        reason = "a fallible iterator that returns `Result<Option<_>>` for use with `?`"
    )]
    pub fn next(&mut self) -> Result<Option<Step>> {
        match self.steps.next()? {
            None if self.steps.job.stopping() => Err(Error::Stopped),
            None => Ok(None),
            Some(step) => {
                self.steps.context.losses.lock().add_labels(step.batch());
                Ok(Some(step))
            }
        }
    }

    /// Returns the metrics of [`Evaluation::scorer`] with the warnings about the data. Also warns
    /// if the loss is far above that of a constant prediction.
    ///
    /// # Errors
    /// Fails only if the data was [checked](EvaluateBuilder::checks) as training data.
    pub fn report(&self) -> Result<Report> {
        let mut report = self.scorer.report();
        let losses = self.steps.context.losses.lock();
        if let Some(data) = &self.steps.data {
            report.warnings = data.warnings()?;
        }
        let loss = self.steps.warn_of_loss(|large| losses.evaluation(&report, large));
        report.warnings.extend(loss);
        if report.samples > 0 {
            self.steps.job.log_evaluation(&report);
        }
        Ok(report)
    }
}
