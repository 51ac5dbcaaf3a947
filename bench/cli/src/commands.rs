//! The commands that use a cluster or the baseline server.

pub(crate) mod all;
pub(crate) mod baseline;
pub(crate) mod state;
