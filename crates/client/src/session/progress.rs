//! Reads the job's progress (docs/internals/protocol.md 2.7).

use downpour_core::protocol::progress::{JobProgress, RowUpdates};

use crate::session::Session;
use crate::{Error, PullOptions};

impl Session {
    /// Returns the sums over all training steps that shard 0 has applied.
    ///
    /// # Errors
    /// See [`Session::pull`].
    pub async fn job_progress(&self) -> Result<JobProgress, Error> {
        let options = PullOptions { progress: true, ..PullOptions::default() };
        Ok(self.pull_with(&mut [], None, options).await?.progress)
    }

    /// Returns the row gradients that all shards have received, with one message to each server.
    ///
    /// # Errors
    /// See [`Session::pull`].
    pub async fn row_updates(&self) -> Result<RowUpdates, Error> {
        let options = PullOptions { row_updates: true, ..PullOptions::default() };
        Ok(self.pull_with(&mut [], None, options).await?.row_updates)
    }
}
