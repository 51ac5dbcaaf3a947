//! The state of the cluster as `psctl` and the dashboard present it: the coordinators' response,
//! with names in place of IDs.
//!
//! The field names are the output of `psctl -o json` and of `api/state`, and must stay stable.

mod cluster;
mod coordinator;
mod job;
mod node;
mod overdue;
mod shard;
mod stream;
mod validation;
mod worker;

pub use cluster::{Cluster, Problem};
pub use coordinator::Coordinator;
pub use job::{DataProgress, Job, Variable};
pub use node::{Disk, Load, Node};
pub use shard::{Health, ReplicaMove, Rollback, Shard, Staleness};
pub use stream::Stream;
pub use validation::{BestScore, Checkpoint, Validation};
pub use worker::{LostPushes, RolledBack, Worker};

/// The exit status of a supervised server that has discarded a job without a checkpoint location.
/// Its supervisor expects that when it stops a cluster, unlike a save that has failed.
pub const EXIT_DISCARDED: u8 = 3;

/// Sums rates. Returns 0 for an empty iterator, where `sum` would return -0.
pub fn total(rates: impl Iterator<Item = f64>) -> f64 {
    rates.fold(0.0, |sum, rate| sum + rate)
}

#[cfg(test)]
mod tests;
