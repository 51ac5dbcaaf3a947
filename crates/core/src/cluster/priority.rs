//! The priorities of background transfers. The leader starts transfers in this order, and each
//! server divides its spare capacity by it.

use crate::cluster::view::NodeView;
use crate::routing::ShardRoute;

/// The reason for a background transfer, from the least to the most important.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Moves a replica off a server that is not draining.
    Rebalance,
    /// Moves a replica off a server that is draining without a deadline.
    Drain,
    /// Saves a shard to a checkpoint.
    Checkpoint,
    /// Moves a replica off a server that must be drained by a deadline, or that is slow.
    Deadline,
    /// Adds a replica to an under-replicated shard.
    Redundancy,
}

impl Priority {
    /// All priorities, in ascending order.
    pub const ALL: [Self; 5] =
        [Self::Rebalance, Self::Drain, Self::Checkpoint, Self::Deadline, Self::Redundancy];

    /// Returns the priority of a transfer to the learner of a shard that should have `replicas`
    /// replicas. `source` is the server that the shard's move takes a replica from, if any.
    #[must_use]
    pub fn of_transfer(route: &ShardRoute, replicas: u32, source: Option<&NodeView>) -> Self {
        match source.filter(|node| node.is_evacuated()) {
            _ if route.staying().count() < replicas as usize => Self::Redundancy,
            Some(node) if node.slow || node.drain_deadline_ms.is_some() => Self::Deadline,
            Some(_) => Self::Drain,
            None => Self::Rebalance,
        }
    }

    /// Returns the name that metrics and logs use.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Rebalance => "rebalance",
            Self::Drain => "drain",
            Self::Checkpoint => "checkpoint",
            Self::Deadline => "deadline",
            Self::Redundancy => "redundancy",
        }
    }
}
