use std::time::Duration;

use tch::{Device, Tensor};

use crate::step::Context;
use crate::{
    Event, Features, Job, OnNonFinite, Paths, Position, Result, Source, Staleness, StartPosition,
    Step, Streaming, TrainOptions, Validation, ValidationSummary, engine, handle_signals,
};

/// Returns a source for [`Job::train`] that grows: `kafka://BROKERS/TOPIC`, a Delta table or a
/// folder. It is [`Paths::stream`], and stops waiting for the source at SIGTERM or Ctrl-C.
#[must_use]
pub fn stream(path: &str, options: Streaming) -> Paths {
    Paths::stream(path, options, crate::signals::STOP.clone())
}

/// A builder for a training loop, returned by [`Job::train`].
///
/// # Example
///
/// ```no_run
/// # use downpour::{Features, Job, Parquet, Result, Step, TrainOptions};
/// # fn train(job: &Job, features: Features, loss: impl Fn(&Step) -> tch::Tensor) -> Result<()> {
/// let data = Parquet::glob("train/*.parquet");
/// let options = TrainOptions { batch_size: 512, epochs: 3, ..TrainOptions::default() };
/// let mut steps = job.train(data, features).options(&options)?.start()?;
/// while let Some(step) = steps.next()? {
///     let loss = loss(&step);
///     step.backward(&loss)?.push()?;
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "call `start`"]
pub struct TrainBuilder {
    inner: engine::TrainBuilder,
    job: Job,
    features: Features,
    device: Device,
}

impl Job {
    /// Returns a builder for a training loop over `source`, which the job's workers share. See
    /// [`downpour_engine::Job::train`].
    pub fn train(&self, source: impl Source, features: Features) -> TrainBuilder {
        let inner = self.inner.train(source, features.clone());
        TrainBuilder { inner, job: self.clone(), features, device: Device::Cpu }
    }
}

forward!(TrainBuilder {
    setters {
        fn on_nonfinite(on_nonfinite: OnNonFinite);
        fn validation(validation: Validation);
        fn label_use(labels: crate::LabelUse);
    }
});

impl TrainBuilder {
    /// See [`downpour_engine::TrainBuilder::options`].
    ///
    /// # Errors
    /// Fails if an option is invalid.
    pub fn options(mut self, options: &TrainOptions) -> Result<Self> {
        self.inner = self.inner.options(options)?;
        Ok(self)
    }

    /// See [`downpour_engine::TrainBuilder::require_trained_settings`].
    ///
    /// # Errors
    /// Fails if the job has finished the data with other optimizers.
    pub fn require_trained_settings(mut self) -> Result<Self> {
        self.inner = self.inner.require_trained_settings()?;
        Ok(self)
    }

    /// Sets the device of each step's tensors, including the embeddings. Default: the CPU.
    pub fn device(mut self, device: Device) -> Self {
        self.device = device;
        self
    }

    /// Starts the reader and the pipeline, and returns the steps.
    ///
    /// This installs the signal handlers described in
    /// [`Cluster::connect`](crate::Cluster::connect).
    ///
    /// # Errors
    /// Fails if the features or options are invalid, if the data cannot be opened or fails its
    /// [checks](TrainBuilder::label_use), or if it differs from that of the job's other workers.
    pub fn start(self) -> Result<Steps> {
        if self.features.has_parallel_columns() {
            return Err(crate::Error::usage(
                "the Rust SDK cannot train on the parallel columns of a history; remove `along` \
                 and [[parallel]] from the schema, or use the Python SDK",
            ));
        }
        self.job.set_last_training(self.features, self.device);
        let inner = self.inner.start()?;
        handle_signals()?;
        Ok(Steps {
            inner,
            context: Context::new(&self.job, self.device, true),
            job: self.job,
            is_inexact: false,
        })
    }
}

/// A running training loop. Call [`Steps::next`] to get each step.
pub struct Steps {
    inner: engine::Steps,
    context: Context,
    job: Job,
    /// Whether the `VarStore` has the weights of a step, and those differ from the model's.
    is_inexact: bool,
}

forward!(Steps {
    getters {
        fn start_position() -> &StartPosition;
        fn position() -> Position;
        fn finished_the_job() -> bool;
        fn waited() -> Duration;
        fn validation_summary() -> ValidationSummary;
        fn staleness() -> Staleness;
        fn rejected_keys() -> Option<crate::RejectedKeys>;
    }
});

impl Steps {
    /// Blocks until the next step's embeddings have arrived and returns the step.
    ///
    /// Returns `None` at the end of the data, or after SIGTERM or Ctrl-C (see
    /// [`Cluster::stopping`](crate::Cluster::stopping)). It writes the pulled dense weights into
    /// the `VarStore`. With compression or many workers, those differ slightly from the job's
    /// model, except at a validation and at the end.
    ///
    /// # Errors
    /// Fails if reading or pulling fails, if an earlier push failed, or if too many steps are still
    /// open.
    #[allow(
        clippy::should_implement_trait,
        reason = "a fallible iterator that returns `Result<Option<_>>` for use with `?`"
    )]
    pub fn next(&mut self) -> Result<Option<Step>> {
        match self.inner.next()? {
            Some(step) => self.begin(step).map(Some),
            None => self.make_exact().map(|()| None),
        }
    }

    /// Returns where the time of the steps so far has gone, and what limits the loop.
    #[must_use]
    pub fn report(&self) -> crate::LoopReport {
        let report = self.inner.report();
        self.context.link.waited().map_or(report, |waited| report.with_device(waited, false))
    }

    fn begin(&mut self, step: engine::Step) -> Result<Step> {
        self.is_inexact = self.job.inner.steps_differ_from_model();
        Step::new(step, &self.context)
    }

    fn make_exact(&mut self) -> Result<()> {
        // After a stop signal, the worker must not wait for the servers.
        if std::mem::take(&mut self.is_inexact) && !self.job.inner.stopping() {
            let variables = self.job.dense_variables();
            let ids = Vec::from_iter(variables.iter().map(|variable| variable.id));
            for (variable, (_, values)) in variables.iter().zip(self.job.inner.dense_values(&ids)?)
            {
                variable.write(&values)?;
            }
        }
        Ok(())
    }

    /// Passes the model's logits for `step` to the progressive validation of a [stream]. They have
    /// the shape of [`Step::labels`]. It does nothing for other data.
    ///
    /// # Errors
    /// Fails if `logits` has another number of values.
    pub fn score(&self, step: &Step, logits: &Tensor) -> Result<()> {
        if step.wants_scores() {
            let width = step.schema().labels().len();
            let logits = logits.f_detach()?.f_reshape([step.len() as i64, width as i64])?;
            let first = step.link().floats(&logits.f_select(1, 0)?)?;
            let labels = Vec::from_iter(step.batch().labels.iter().step_by(width).copied());
            self.inner.score(&first, &labels, &step.batch().weights);
        }
        Ok(())
    }

    /// Like [`Steps::next`], but also returns when this worker must validate the model. See
    /// [`TrainBuilder::validation`].
    ///
    /// # Errors
    /// Fails as [`Steps::next`] does, or if the best checkpoint cannot be restored.
    pub fn next_event(&mut self) -> Result<Option<Event<Step>>> {
        match self.inner.next_event()? {
            Some(Event::Step(step)) => Ok(Some(Event::Step(self.begin(step)?))),
            Some(Event::Validate) => self.make_exact().map(|()| Some(Event::Validate)),
            None => self.make_exact().map(|()| None),
        }
    }

    /// Returns how to [share](crate::EvaluateBuilder::shared) the evaluation that
    /// [`Event::Validate`] asks for.
    #[must_use]
    pub fn sharing(&self) -> Option<crate::Sharing> {
        self.inner.sharing()
    }

    /// Answers [`Event::Validate`] with a [`Report`](crate::Report) or another map from names to
    /// numbers. See [`downpour_engine::Steps::validated`].
    ///
    /// # Errors
    /// Fails if no validation is due, if `metrics` lacks the monitored metric, or if the checkpoint
    /// fails.
    pub fn validated(&mut self, metrics: &impl serde::Serialize) -> Result<()> {
        Ok(self.inner.validated(metrics)?)
    }

    /// Ends the loop, even if data remains, and returns the final position. Waits until all pushes
    /// are acknowledged, and releases unfinished tasks to other workers.
    ///
    /// # Errors
    /// Fails if a step is still open or a push failed.
    pub fn finish(&mut self) -> Result<Position> {
        let position = self.inner.finish()?;
        self.make_exact()?;
        Ok(position)
    }
}
