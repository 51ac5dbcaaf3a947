//! The cluster state as psctl presents it: coordinator responses with names in place of IDs.
//!
//! The field names are the `-o json` output and must stay stable.

mod cluster;
mod coordinator;
mod job;
mod node;
mod overdue;
mod shard;
mod validation;
mod worker;

pub(crate) use cluster::Cluster;
pub(crate) use coordinator::Coordinator;
pub(crate) use job::{DataProgress, Job, Variable};
pub(crate) use node::{Load, Node};
pub(crate) use shard::{Shard, Staleness};
pub(crate) use validation::{Checkpoint, Validation};
pub(crate) use worker::{LostPushes, Worker};

/// Sums rates. Returns 0 for an empty iterator, where `sum` would return -0.
pub(crate) fn total(rates: impl Iterator<Item = f64>) -> f64 {
    rates.fold(0.0, |sum, rate| sum + rate)
}

fn yes_no(condition: bool) -> String {
    if condition { "yes" } else { "no" }.to_owned()
}

#[cfg(test)]
mod tests;
