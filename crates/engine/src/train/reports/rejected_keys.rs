//! Ends a loop whose servers have had no memory for new keys (docs/internals/protocol.md 2.2).
//!
//! A table that evicts loses those gradients, and the run reports that. The shards count them, so
//! every worker gets the figures of the whole job. For any other table, the loop fails.

use std::fmt;
use std::time::Duration;

use downpour_client::Error as ClientError;
use downpour_core::protocol::progress::RowUpdates;
use serde::Serialize;

use crate::connection::with_session_error;
use crate::train::Steps;
use crate::{Error, Job, Result};

/// How long a loop that has ended waits for the counts. A failover takes much less.
const TIMEOUT: Duration = Duration::from_secs(30);
const REMEDY: &str = "give the servers more memory or a disk for rows, add servers, or limit the \
                      tables with a smaller budget (`max_bytes`) or admission (`admit_after`)";

/// What the tables that evict have lost because their servers had no memory for new keys, and no
/// row to evict. It covers all workers, loops and restarts, and is saved in checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct RejectedKeys {
    /// The number of row gradients that were dropped. A key counts once for each step that has it.
    pub dropped_updates: u64,
    /// Their share of all row gradients, from 0 to 1.
    pub share: f64,
    /// What helps.
    pub remedy: &'static str,
}

impl RejectedKeys {
    /// Returns `None` if no update was dropped.
    #[must_use]
    pub fn new(RowUpdates { total, dropped }: RowUpdates) -> Option<Self> {
        let share = dropped as f64 / total.max(1) as f64;
        (dropped > 0).then_some(Self { dropped_updates: dropped, share, remedy: REMEDY })
    }
}

impl fmt::Display for RejectedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { dropped_updates, share, remedy } = self;
        // Rounding up keeps a small share from looking like none.
        let percent = (1000.0 * share).ceil() / 10.0;
        write!(
            f,
            "the servers have rejected new keys for lack of memory, so the model lacks \
             {percent:.1}% of the job's row updates ({dropped_updates} in all); {remedy}"
        )
    }
}

impl Steps {
    /// Returns the keys that the servers had rejected when this loop reached its end, if any. The
    /// job's [warnings](crate::Job::warnings) have them too.
    #[must_use]
    pub fn rejected_keys(&self) -> Option<RejectedKeys> {
        self.rejected_keys
    }

    /// Shuts down a loop that has no more steps, and reads the counts. A return to the best model
    /// comes later, and would forget the keys that made the model worse.
    pub(crate) fn end(&mut self) -> Result<()> {
        let was_training = self.context.trains && self.pipeline.is_some();
        let has_position = self.tasks.is_some();
        let ended = self.shut_down();
        if has_position && matches!(ended, Err(Error::Cluster(ClientError::OutOfMemory { .. }))) {
            self.save_position();
        }
        ended?;
        if was_training {
            self.rejected_keys = self.job.report_rejected_keys(TIMEOUT)?;
            if let Some(warning) = self.job.session().checkpoint_warning() {
                self.job.warning_log().update("failing checkpoints", &warning);
            }
        }
        Ok(())
    }

    /// Saves a run that has run out of memory, because larger servers are usually new ones. A
    /// process group could not store its dense weights in the middle of a step.
    fn save_position(&self) {
        if !self.job.session().is_in_group()
            && let Err(error) = self.job.checkpointer().save_periodic()
        {
            tracing::warn!("cannot save the job, which resumes from its last checkpoint: {error}");
        }
    }
}

impl Job {
    /// Waits for this process's pushes, and returns the keys that the servers have rejected so far,
    /// if any. The job's [warnings](Job::warnings) then have them too.
    ///
    /// # Errors
    /// Fails as [`Job::pull`] does.
    pub fn rejected_keys(&self) -> Result<Option<RejectedKeys>> {
        self.wait_for_pushes()?;
        let session = self.session();
        let read = Box::pin(async {
            let updates = session.row_updates().await;
            with_session_error(session, updates.map_err(Error::from)).await
        });
        Ok(self.warn_of_rejected_keys(self.cluster().block_on_interruptible(read)?))
    }

    /// Like [`Job::rejected_keys`], for the end of training, which must not fail for the sake of
    /// its report. If the servers do not answer within `timeout`, it warns and returns `None`.
    ///
    /// # Errors
    /// Fails if it is called from asynchronous code.
    pub fn report_rejected_keys(&self, timeout: Duration) -> Result<Option<RejectedKeys>> {
        let cluster = self.cluster();
        let read = async {
            self.in_flight().wait_idle().await;
            self.session().row_updates().await
        };
        let read = cluster.block_on(Box::pin(async {
            tokio::select! {
                biased;
                () = cluster.stop().cancelled() => Ok(RowUpdates::default()),
                read = read => read.map_err(|error| error.to_string()),
                () = tokio::time::sleep(timeout) => Err("a shard does not respond".to_owned()),
            }
        }))?;
        match read {
            Ok(updates) => Ok(self.warn_of_rejected_keys(updates)),
            Err(cause) => {
                self.warn(&format!("cannot tell whether new keys were rejected: {cause}"));
                Ok(None)
            }
        }
    }

    fn warn_of_rejected_keys(&self, updates: RowUpdates) -> Option<RejectedKeys> {
        let rejected = RejectedKeys::new(updates)?;
        self.warning_log().update("rejected keys", &rejected.to_string());
        Some(rejected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_share_is_not_shown_as_zero() {
        let rejected = |dropped| RejectedKeys::new(RowUpdates { total: 1_000_000, dropped });
        assert_eq!(rejected(0), None);
        assert!(rejected(1).unwrap().to_string().contains("lacks 0.1% of"));
        assert!(rejected(250_000).unwrap().to_string().contains("lacks 25.0% of"));
    }
}
