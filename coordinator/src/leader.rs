//! Background tasks that run on the Raft leader.

pub mod balance;
pub mod capacity;
pub mod checkpointer;
pub(crate) mod keyed_tasks;
pub mod learners;
pub mod liveness;
pub mod placer;
pub mod reconciler;
pub mod recovery;
pub mod retention;
