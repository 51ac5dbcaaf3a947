//! A worker that is a rank of a process group.

use std::sync::Arc;

use downpour_engine::{self as engine, CheckpointId, Result};
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::job::{Job, Shared};
use crate::wait::Local;

struct Rank {
    shared: Arc<Shared>,
    group: Mutex<engine::Group>,
}

/// See [`engine::Group`]. Rank 0 can release its hold while a loop waits for its next batch.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Group(Local<Rank>);

impl Group {
    fn with<T: Send + 'static>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut engine::Group) -> Result<T> + Send + 'static,
    ) -> PyResult<T> {
        self.0.wait(py, |rank| rank.shared.explain(call(&mut rank.group.lock())))
    }
}

#[pymethods]
impl Group {
    #[new]
    fn new(py: Python<'_>, job: &Job) -> PyResult<Self> {
        let shared = job.0.get(py)?.clone();
        let group = Mutex::new(shared.job.join_group());
        Ok(Self(Local::new(Rank { shared, group })))
    }

    /// See [`engine::Job::leave_group`].
    #[staticmethod]
    fn leave(py: Python<'_>, job: &Job) -> PyResult<()> {
        job.0.get(py)?.job.leave_group();
        Ok(())
    }

    /// See [`engine::Checkpointer::recovery_checkpoint`]. Returns its location, job and name.
    #[staticmethod]
    fn recovery_checkpoint(
        py: Python<'_>,
        job: &Job,
    ) -> PyResult<Option<(String, String, String)>> {
        job.0.wait(py, |shared| {
            let checkpoint = shared.explain(shared.job.checkpointer().recovery_checkpoint())?;
            Ok(checkpoint.map(|CheckpointId { uri, job, name }| (uri, job, name)))
        })
    }

    fn hold(&self, py: Python<'_>) -> PyResult<()> {
        self.with(py, engine::Group::hold)
    }

    fn rejoin_rounds(&self, py: Python<'_>) -> PyResult<()> {
        self.with(py, |group| group.rejoin_rounds())
    }

    fn is_awaited(&self, py: Python<'_>) -> PyResult<bool> {
        // An interrupted call may still have the lock.
        let group = self.0.get(py)?.group.try_lock();
        Ok(group.is_some_and(|group| group.is_awaited()))
    }

    fn release(&self, py: Python<'_>) -> PyResult<()> {
        self.with(py, engine::Group::release)
    }

    fn follow_best_model(&self, py: Python<'_>) -> PyResult<()> {
        self.0.wait(py, |rank| rank.group.lock().follow_best_model())
    }

    fn wait_for_pushes(&self, py: Python<'_>) -> PyResult<()> {
        self.0.wait(py, |rank| rank.shared.job.wait_for_pushes())
    }

    /// See [`engine::StepState::epoch_progress`].
    fn epoch_progress(&self, py: Python<'_>) -> PyResult<f32> {
        self.0.wait(py, |rank| Ok(rank.shared.state.lock().epoch_progress()))
    }

    /// See [`engine::StepState::follow`].
    fn follow(&self, py: Python<'_>, epoch: f32, plateau_scale: f32) -> PyResult<()> {
        self.0.wait(py, move |rank| {
            rank.shared.explain(rank.shared.state.lock().follow(epoch, plateau_scale))
        })
    }

    /// Ends the loop that [`Group::follow`] or a step on the program's own batches has begun.
    fn end_steps(&self, py: Python<'_>) -> PyResult<()> {
        self.0.wait(py, |rank| rank.shared.explain(rank.shared.state.lock().end_manual()))
    }
}
