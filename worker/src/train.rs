use std::path::PathBuf;
use std::time::Duration;

use tch::Device;

use crate::step::Context;
use crate::{
    Every, Features, Job, OnNonFinite, Position, Result, Source, Staleness, Start, Step, engine,
    handle_signals,
};

/// A training loop before it starts.
#[must_use = "call `start`"]
pub struct TrainBuilder {
    inner: engine::TrainBuilder,
    job: Job,
    features: Features,
    device: Device,
}

impl Job {
    /// A training loop over a dataset, to be configured and started.
    pub fn train(&self, source: impl Source, features: Features) -> TrainBuilder {
        let inner = self.inner.train(source, features.clone());
        TrainBuilder { inner, job: self.clone(), features, device: Device::Cpu }
    }
}

forward!(TrainBuilder {
    setters {
        fn batch(rows: usize);
        fn epochs(epochs: u64);
        fn depth(depth: usize);
        fn in_order(in_order: bool);
        fn seed(seed: u64);
        fn shuffle_rows(rows: usize);
        fn on_nonfinite(on_nonfinite: OnNonFinite);
        fn out(folder: impl Into<PathBuf>);
        fn log_every(every: Every);
        fn shared();
    }
});

impl TrainBuilder {
    /// Where the rows, and so the gradients of tables, are; the CPU otherwise.
    pub fn device(mut self, device: Device) -> Self {
        self.device = device;
        self
    }

    /// Starts reading and pulling.
    pub fn start(self) -> Result<Steps> {
        self.job.remember(self.features, self.device);
        let inner = self.inner.start()?;
        handle_signals()?;
        Ok(Steps { inner, context: Context::new(&self.job, self.device, true) })
    }
}

/// The steps of a training loop.
pub struct Steps {
    inner: engine::Steps,
    context: Context,
}

forward!(Steps {
    getters {
        fn began() -> &Start;
        fn position() -> Position;
        fn finished_the_job() -> bool;
        fn waited() -> Duration;
        fn staleness() -> Staleness;
    }
});

impl Steps {
    /// The next step, when its rows are here; `None` at the end of the data, or after SIGTERM or Ctrl-C (see
    /// [`Cluster::stopping`](crate::Cluster::stopping)). Errors of earlier pushes are told here. Writes the dense weights that
    /// were pulled for this step into the VarStore: no other call does.
    #[allow(clippy::should_implement_trait, reason = "a fallible iterator, as the loop wants it")]
    pub fn next(&mut self) -> Result<Option<Step>> {
        self.inner.next()?.map(|step| Step::new(step, &self.context)).transpose()
    }

    /// Ends the loop, also before its data does: what was pushed is acknowledged when this returns, and tasks that are not done are for other workers.
    pub fn finish(&mut self) -> Result<Position> {
        Ok(self.inner.finish()?)
    }
}
