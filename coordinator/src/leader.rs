//! Background tasks that run on the Raft leader.

pub mod balance;
pub mod capacity;
pub mod checkpointer;
mod failure_detector;
pub(crate) mod keyed_tasks;
pub mod learners;
pub mod liveness;
mod network_check;
pub mod nonfinite;
pub(crate) mod ownership;
pub mod placer;
pub mod reconciler;
pub mod recovery;
pub(crate) mod reshard;
pub mod restore;
pub mod retention;
pub mod slow_servers;
pub mod store_checks;
pub mod traces;
mod wakeup;

use crate::raft::Handle;
use crate::state::command::Body;

/// Proposes a command and only logs errors. The next check proposes again whatever is still
/// overdue.
async fn propose(handle: &Handle, body: Body) {
    if let Err(error) = handle.propose(body).await {
        tracing::debug!(%error, "proposal was not committed; will retry");
    }
}
