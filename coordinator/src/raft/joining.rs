//! Safe startup of a member with a new data directory.
//!
//! Such a member may have lost an older directory, along with votes and acknowledgments that others
//! rely on. It therefore neither votes nor campaigns. Once every other member has reported its
//! progress, it replicates the log like any follower; its new acknowledgments are durable. It
//! ignores leaders whose term is below a reported term: it may have helped to replace such a
//! leader, which could otherwise use its acknowledgments to commit conflicting entries.
//!
//! The member is admitted when both conditions hold:
//!
//! 1. **Every** other member has reported its term and commit index ([`PeerProgress`]) and now
//!    ignores messages from the older directory.
//! 2. Either all of them reported term 0, so there is no history to lose (the first start of a
//!    cluster). Or this member follows a leader whose term is at least every reported term, and has
//!    the log up to a commit index that is at least every reported commit index and is an entry of
//!    that leader's own term.
//!
//! This is sufficient for the following reasons. The member cannot have voted in a term above the
//! reported ones, because each candidate has kept its own term. It is admitted with its vote in the
//! current term already cast, so it cannot vote twice. The leader was elected by valid votes, so it
//! has every entry committed before its term. Any entry committed since then with a lost
//! acknowledgment is below the commit index that its leader reported.
//!
//! If a majority of the group has lost its directories, no member is admitted, because committed
//! entries may be gone.

use std::collections::BTreeMap;

/// The term and commit index that another member reported in a handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerProgress {
    /// The member's term.
    pub term: u64,
    /// The member's commit index.
    pub commit: u64,
}

/// The progress of this member while it joins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LocalProgress {
    /// This member's term.
    pub(super) term: u64,
    /// True if this member follows a leader in this term.
    pub(super) follows: bool,
    /// This member's commit index.
    pub(super) commit: u64,
    /// Term of the entry at the commit index.
    pub(super) commit_term: u64,
}

/// The handshake responses that a joining member has received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Joining {
    others: BTreeMap<u64, Option<PeerProgress>>,
}

impl Joining {
    pub(super) fn new(others: impl IntoIterator<Item = u64>) -> Self {
        Joining { others: others.into_iter().map(|id| (id, None)).collect() }
    }

    /// Records a member's handshake response. Only the first one counts, because it dates from when
    /// that member learned of this directory.
    pub(super) fn record_handshake(&mut self, member: u64, reported: PeerProgress) {
        if let Some(known) = self.others.get_mut(&member) {
            known.get_or_insert(reported);
        }
    }

    /// Returns the highest reported term and commit index, or `None` until all members have
    /// responded.
    fn reported(&self) -> Option<PeerProgress> {
        let reported: Option<Vec<PeerProgress>> = self.others.values().copied().collect();
        let reported = reported?;
        Some(PeerProgress {
            term: reported.iter().map(|one| one.term).max().unwrap_or(0),
            commit: reported.iter().map(|one| one.commit).max().unwrap_or(0),
        })
    }

    /// Returns true if this member may respond to a message of this term.
    pub(super) fn accepts_term(&self, term: u64) -> bool {
        self.reported().is_some_and(|reported| term >= reported.term)
    }

    /// Returns true if this member may be admitted. See the module documentation for the
    /// conditions.
    pub(super) fn is_complete(&self, local: LocalProgress) -> bool {
        let Some(PeerProgress { term, commit }) = self.reported() else { return false };
        let no_history = term == 0 && local.term == 0;
        let caught_up = local.follows
            && local.term >= term
            && local.commit >= commit
            && local.commit_term == local.term;
        no_history || caught_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAUGHT_UP: LocalProgress =
        LocalProgress { term: 5, follows: true, commit: 9, commit_term: 5 };

    fn record_handshake(reported: [(u64, u64); 2]) -> Joining {
        let mut joining = Joining::new([2, 3]);
        for (member, (term, commit)) in (2..).zip(reported) {
            joining.record_handshake(member, PeerProgress { term, commit });
        }
        joining
    }

    #[test]
    fn admission_requires_a_response_from_every_member() {
        let mut joining = Joining::new([2, 3]);
        joining.record_handshake(2, PeerProgress::default());
        joining.record_handshake(7, PeerProgress::default());
        assert!(!joining.is_complete(LocalProgress::default()) && !joining.is_complete(CAUGHT_UP));
        joining.record_handshake(3, PeerProgress::default());
        assert!(joining.is_complete(LocalProgress::default()));
    }

    #[test]
    fn leader_that_may_have_been_replaced_is_ignored() {
        let mut joining = Joining::new([2, 3]);
        joining.record_handshake(2, PeerProgress { term: 5, commit: 9 });
        assert!(
            !joining.accepts_term(5) && !joining.accepts_term(7),
            "member 3 may know of a later term"
        );
        joining.record_handshake(3, PeerProgress { term: 6, commit: 7 });
        assert!(!joining.accepts_term(5) && joining.accepts_term(6) && joining.accepts_term(7));
    }

    #[test]
    fn admission_requires_catching_up_with_existing_log() {
        let joining = record_handshake([(5, 9), (4, 7)]);
        assert!(joining.is_complete(CAUGHT_UP));
        for behind in [
            LocalProgress::default(),
            LocalProgress { follows: false, ..CAUGHT_UP },
            LocalProgress { term: 4, commit_term: 4, ..CAUGHT_UP },
            LocalProgress { commit: 8, ..CAUGHT_UP },
            LocalProgress { commit_term: 4, ..CAUGHT_UP },
        ] {
            assert!(!joining.is_complete(behind), "{behind:?}");
        }
    }

    #[test]
    fn later_response_does_not_replace_the_first() {
        let mut joining = record_handshake([(5, 9), (4, 7)]);
        joining.record_handshake(2, PeerProgress::default());
        joining.record_handshake(3, PeerProgress::default());
        assert!(!joining.is_complete(LocalProgress::default()));
    }
}
