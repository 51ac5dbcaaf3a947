//! Coordinators.

use serde::Serialize;

/// A member of the coordinator group.
#[derive(Debug, Serialize)]
pub struct Coordinator {
    /// The member's Raft ID.
    pub id: u64,
    /// The address, as `host:port`.
    pub address: String,
    /// Whether the member is the leader.
    pub leader: bool,
    /// The Raft term.
    pub term: u64,
    /// Highest log index that the leader knows this member has.
    pub matched: u64,
    /// Whether the member is still catching up and does not vote.
    pub learner: bool,
    /// Whether the leader has recently received a message from this member.
    pub reachable: bool,
}
