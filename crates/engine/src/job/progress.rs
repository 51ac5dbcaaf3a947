//! The quantities that PyTorch takes from its one process, and a job from all of its workers.

use super::Job;
use crate::Result;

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
}
