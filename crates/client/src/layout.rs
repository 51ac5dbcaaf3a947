//! Maps keys and dense blocks to shards.

pub(crate) mod dense;
pub(crate) mod partition;
pub(crate) mod shared;
