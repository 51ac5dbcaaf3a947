//! The control plane client: coordinator calls and the watch on cluster state.

pub(crate) mod checkpoint;
pub(crate) mod coordinator;
pub(crate) mod operator;
pub(crate) mod replacement;
pub(crate) mod state;
pub(crate) mod tasks;
pub(crate) mod transfer;
pub(crate) mod watch;
