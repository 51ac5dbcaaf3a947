//! Coordinators.

use serde::Serialize;

use super::yes_no;
use crate::output::Row;

/// A member of the coordinator group.
#[derive(Debug, Serialize)]
pub(crate) struct Coordinator {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) leader: bool,
    pub(crate) term: u64,
    /// Highest log index that the leader knows this member has.
    pub(crate) matched: u64,
    /// Whether the member is still catching up and does not vote.
    pub(crate) learner: bool,
    /// Whether the leader has recently received a message from this member.
    pub(crate) reachable: bool,
}

impl Row for Coordinator {
    const TITLES: &'static [&'static str] =
        &["ID", "ADDRESS", "LEADER", "VOTER", "REACHABLE", ">TERM", ">MATCHED"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.id.to_string(),
            self.address.clone(),
            yes_no(self.leader),
            yes_no(!self.learner),
            yes_no(self.reachable),
            self.term.to_string(),
            self.matched.to_string(),
        ]
    }
}
