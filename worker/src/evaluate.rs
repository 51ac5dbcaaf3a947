use downpour_engine::metrics::Scorer;
use downpour_engine::{CheckOptions, Evaluation, ModelHold};
use tch::{Device, Tensor};

use crate::models::Objective;
use crate::step::Context;
use crate::{Features, Job, Report, Result, Source, Step, engine, handle_signals};

/// A builder for an evaluation, returned by [`Job::evaluation`].
///
/// # Example
///
/// ```no_run
/// # use downpour::{Features, Job, Parquet, Result, Step};
/// # fn test(job: &Job, features: Features, logits: impl Fn(&Step) -> tch::Tensor) -> Result<()> {
/// let evaluation = job.evaluation(Parquet::glob("test/*.parquet"), features).batch_size(8192);
/// let report = evaluation.run(|step| Ok(logits(step)))?;
/// if let Some(auc) = report.auc {
///     println!("AUC: {auc:.4}");
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "call `run`"]
pub struct EvaluateBuilder {
    inner: engine::EvaluateBuilder,
    job: Job,
    device: Device,
}

impl Job {
    /// Returns a builder for an evaluation of `source` with the given features.
    pub fn evaluation(&self, source: impl Source, features: Features) -> EvaluateBuilder {
        let inner = self.inner.evaluation(source, features);
        EvaluateBuilder { inner, job: self.clone(), device: Device::Cpu }
    }
}

forward!(EvaluateBuilder {
    setters {
        fn objective(objective: Objective);
        fn sampled(is_sampled: bool);
        fn shared(sharing: Option<engine::Sharing>);
        fn batch_size(samples: usize);
    }
});

impl EvaluateBuilder {
    /// Sets the device of the input tensors. Default: the CPU.
    pub fn device(self, device: Device) -> Self {
        Self { device, ..self }
    }

    /// Runs the evaluation. See [`Job::evaluate`] for the contract of `predict`. The job's other
    /// workers wait meanwhile, so that all rows are scored by the model that the report names.
    ///
    /// # Errors
    /// Fails as [`EvaluateBuilder::for_each`] does, or if `predict` returns the wrong number of
    /// values or a non-finite value.
    pub fn run(self, mut predict: impl FnMut(&Step) -> Result<Tensor>) -> Result<Report> {
        let (evaluation, version) = self.drive(|step, scorer| {
            let logits = tch::no_grad(|| predict(step))?;
            Ok(scorer.add(step.batch(), &step.link().floats(&logits)?)?)
        })?;
        Ok(Report { version, ..evaluation.report()? })
    }

    /// Calls `each` for every batch of the dataset, for example to compute custom metrics. The
    /// steps do not track gradients, and the labels are not checked.
    ///
    /// # Errors
    /// Fails if a training step is still open, if reading or pulling fails, if the model has
    /// changed, or with [`EngineError::Stopped`](crate::EngineError::Stopped) after a stop signal.
    pub fn for_each(self, mut each: impl FnMut(&Step) -> Result<()>) -> Result<()> {
        let inner = self.inner.checks(CheckOptions::PREDICTION).shared(None);
        Self { inner, ..self }.drive(|step, _| each(step)).map(drop)
    }

    /// Returns the finished evaluation, and the name of its model.
    fn drive(
        self,
        mut each: impl FnMut(&Step, &mut Scorer) -> Result<()>,
    ) -> Result<(Evaluation, Option<String>)> {
        let hold = self.inner.hold_model()?;
        let mut evaluation = self.inner.start()?;
        handle_signals()?;
        let context = Context::new(&self.job, self.device, false);
        while let Some(step) = evaluation.next()? {
            each(&Step::new(step, &context)?, &mut evaluation.scorer)?;
        }
        hold.iter().try_for_each(ModelHold::check)?;
        Ok((evaluation, hold.as_ref().map(ModelHold::version)))
    }
}
