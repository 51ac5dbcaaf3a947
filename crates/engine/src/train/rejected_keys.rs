//! Tells a run that the servers have rejected new keys. The shards count them, so every worker gets
//! the figures of the whole job (docs/internals/protocol.md 2.2).

use std::fmt;
use std::time::Duration;

use downpour_core::protocol::progress::RowUpdates;
use serde::Serialize;

use super::Steps;
use crate::Result;

/// How long a loop that has ended waits for the counts. A failover takes much less.
const TIMEOUT: Duration = Duration::from_secs(30);
const REMEDY: &str = "give the servers more memory or a disk for rows, add servers, or limit the \
                      tables with a budget (`max_bytes`) or admission (`admit_after`)";

/// What a job has lost because its servers had no memory for new keys. It covers all workers, loops
/// and restarts, and is saved in checkpoints.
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
    pub(super) fn end(&mut self) -> Result<()> {
        let was_training = self.context.trains && self.pipeline.is_some();
        self.shut_down()?;
        if !was_training {
            return Ok(());
        }
        let session = self.job.session();
        let cluster = self.job.cluster();
        let read = cluster.block_on(Box::pin(async {
            tokio::select! {
                biased;
                () = cluster.stop().cancelled() => Ok(RowUpdates::default()),
                read = session.row_updates() => read.map_err(|error| error.to_string()),
                () = tokio::time::sleep(TIMEOUT) => Err("a shard does not respond".to_owned()),
            }
        }))?;
        match read {
            Ok(updates) => self.rejected_keys = RejectedKeys::new(updates),
            // The loop has trained everything, so it does not fail for the sake of its report.
            Err(cause) => {
                self.job.warn(&format!("cannot tell whether new keys were rejected: {cause}"));
            }
        }
        if let Some(rejected) = self.rejected_keys {
            self.job.warning_log().update("rejected keys", &rejected.to_string());
        }
        Ok(())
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
