//! The quantities that PyTorch takes from its one process, and a job from all of its workers.

use super::Job;
use crate::{Error, Result};

impl Job {
    /// Returns the number of samples that all workers have trained, over all loops and restarts.
    ///
    /// While a step is open, this is the number before that step, and costs nothing. It is exact
    /// with one worker and in rounds, and may otherwise lack the latest steps of other workers.
    /// Between steps, the call waits for this process's pushes and asks a server.
    ///
    /// # Errors
    /// Fails as [`Job::pull`] does.
    pub fn progress(&self) -> Result<u64> {
        Ok(self.loops().job_progress()?.samples)
    }

    /// Like [`Job::progress`], but counts optimizer steps, as a schedule in steps does. A round has
    /// one for each of its members.
    ///
    /// # Errors
    /// Fails as [`Job::pull`] does.
    pub fn trained_steps(&self) -> Result<u64> {
        Ok(self.loops().job_progress()?.steps)
    }

    /// Returns the divisor for the sample weights of a batch: the mean weight of all samples that
    /// the job has trained. Call it once for each batch, because the next push adds `weights` to
    /// that mean.
    ///
    /// Outside of rounds, the mean includes `weights`. In a round, it has only the earlier rounds,
    /// so all members get the same result. Until those have a weight above 0, it is the mean of the
    /// worker's own step. The result is always above 0.
    ///
    /// # Errors
    /// Fails if a weight is negative or not finite, or as [`Job::progress`] does.
    pub fn mean_weight(&self, weights: &[f32]) -> Result<f64> {
        if let Some(weight) = weights.iter().find(|weight| !(0.0..f32::INFINITY).contains(*weight))
        {
            let message = format!("sample weights must be finite and at least 0, got {weight}");
            return Err(Error::usage(message));
        }
        self.loops().job_progress()?;
        let is_in_round = self.session().state().view.consistency.backup_workers().is_some();
        Ok(self.loops().known_progress().lock().add_weights(weights, is_in_round))
    }
}
