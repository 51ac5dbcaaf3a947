//! What a session does about failures that leave it open: full servers, and failing checkpoints.

use parking_lot::Mutex;

use super::Session;
use crate::{Error, MarkedShards, PushBatch};

/// Why the job's scheduled checkpoints are failing, as of the session's last renewal.
#[derive(Debug, Default)]
pub(super) struct CheckpointWarning(Mutex<Option<String>>);

impl CheckpointWarning {
    /// Takes the problem from a renewal, and logs it if the checkpoints have just begun to fail.
    pub(super) fn update(&self, problem: &str) {
        let warning = (!problem.is_empty()).then(|| {
            format!(
                "the job's checkpoints are failing, so its training since the last one is not \
                 saved: {problem}"
            )
        });
        let earlier = std::mem::replace(&mut *self.0.lock(), warning.clone());
        if let (None, Some(warning)) = (earlier, warning) {
            tracing::warn!("{warning}");
        }
    }
}

impl Session {
    /// Returns a warning while the job's scheduled checkpoints are failing, as of a moment ago.
    #[must_use]
    pub fn checkpoint_warning(&self) -> Option<String> {
        self.0.checkpoint_warning.0.lock().clone()
    }

    /// Makes the shards accept pushes again after [`Error::OutOfMemory`], and waits for all earlier
    /// ones. Call it once no step is left that follows the rejected one in its task.
    ///
    /// # Errors
    /// Fails as [`Session::push`] does.
    pub async fn resume_pushes(&self) -> Result<(), Error> {
        let empty = PushBatch { marked_shards: MarkedShards::All, ..PushBatch::default() };
        self.push(&empty).await?.await.map(drop)
    }
}
