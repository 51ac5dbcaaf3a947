use downpour_engine::metrics::Scorer;
use tch::{Device, Tensor};

use crate::models::Objective;
use crate::step::Context;
use crate::tensor::dense::floats;
use crate::{Features, Job, Report, Result, Source, Step, engine, handle_signals};

/// An evaluation before it runs.
#[must_use = "call `run`"]
pub struct EvaluateBuilder {
    inner: engine::EvaluateBuilder,
    job: Job,
    device: Device,
}

impl Job {
    /// An evaluation with features of its own, to be configured and run.
    pub fn evaluation(&self, source: impl Source, features: Features) -> EvaluateBuilder {
        let inner = self.inner.evaluation(source, features);
        EvaluateBuilder { inner, job: self.clone(), device: Device::Cpu }
    }
}

forward!(EvaluateBuilder {
    setters {
        fn objective(objective: Objective);
        fn batch(rows: usize);
    }
});

impl EvaluateBuilder {
    /// Where the rows are; the CPU otherwise.
    pub fn device(self, device: Device) -> Self {
        Self { device, ..self }
    }

    /// Runs it; `predict` is as in [`Job::evaluate`].
    pub fn run(self, mut predict: impl FnMut(&Step) -> Result<Tensor>) -> Result<Report> {
        let scorer = self.drive(|step, scorer| {
            let logits = tch::no_grad(|| predict(step))?;
            Ok(scorer.add(step.batch(), &floats(&logits)?)?)
        })?;
        Ok(scorer.report())
    }

    /// Every step of the dataset, for metrics of your own. A step here has no gradients.
    pub fn for_each(self, mut each: impl FnMut(&Step) -> Result<()>) -> Result<()> {
        self.drive(|step, _| each(step)).map(drop)
    }

    fn drive(self, mut each: impl FnMut(&Step, &mut Scorer) -> Result<()>) -> Result<Scorer> {
        let mut evaluation = self.inner.start()?;
        handle_signals()?;
        let context = Context::new(&self.job, self.device, false);
        while let Some(step) = evaluation.next()? {
            each(&Step::new(step, &context)?, &mut evaluation.scorer)?;
        }
        Ok(evaluation.scorer)
    }
}
