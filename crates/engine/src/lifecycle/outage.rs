//! Stops a program whose periodic checkpoints keep failing.

use downpour_client::{CheckpointOrigin, Error as ClientError};
use tokio::task::JoinHandle;

use super::checkpoints::{Checkpointer, save};
use crate::Result;
use crate::outage::Outage;

/// What a worker knows of the job's failing checkpoints.
#[derive(Default)]
pub(super) struct CheckpointOutage {
    outage: Outage,
    /// The save that decides. The storage may be back, with the next periodic one hours away.
    last_attempt: Option<JoinHandle<std::result::Result<(), ClientError>>>,
}

impl Checkpointer {
    /// Fails if the periodic checkpoints have been failing for too long, and so has a last attempt.
    /// Loops call it before each step. It does not wait, because a checkpoint may need their steps.
    pub(crate) fn check_periodic(&self) -> Result<()> {
        let mut state = self.outage.lock();
        let cluster = self.connection.cluster();
        if self.connection.session().checkpoint_warning().is_none() {
            state.outage.end();
            state.last_attempt.take().inspect(JoinHandle::abort);
        } else if let Some(attempt) = state.last_attempt.take_if(|own| own.is_finished()) {
            if let Ok(Err(cause)) = cluster.block_on(attempt)? {
                return Err(state.outage.give_up("take the job's checkpoints", &cause.to_string()));
            }
            state.outage.end();
        } else if state.last_attempt.is_none() && state.outage.is_too_long()? {
            let coordinators = cluster.coordinators().clone();
            let job = self.connection.session().job();
            state.last_attempt = Some(cluster.runtime().spawn(async move {
                let Some(schedule) = coordinators.checkpoints(job).await?.0.schedule else {
                    return Ok(());
                };
                save(&coordinators, job, &schedule.uri, CheckpointOrigin::Automatic).await.map(drop)
            }));
        }
        Ok(())
    }
}
