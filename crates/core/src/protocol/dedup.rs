//! Exactly-once push deduplication: the last push that each session made to a shard
//! (docs/internals/protocol.md 1.4, 1.5 and 2.2).
//!
//! The dedup table is replicated state. It changes only when a record is applied, so a retry is
//! still recognized after a failover.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::ops::Bound;

use thiserror::Error;

use crate::id::{Lsn, SessionId, VariableId};
use crate::protocol::marks::Marks;
use crate::sim_bugs::{Bug, planted};

/// Number of most recent pushes for which a session's rejections are remembered. A client may have
/// at most this many unacknowledged pushes per shard, so a duplicate always falls inside the
/// window.
pub const OUTCOME_WINDOW: u64 = 1024;

/// Maximum number of sessions that a shard tracks. A job has at most 16,384 open sessions; the
/// remainder is for ended sessions whose close record the shard has not logged yet. The limit stops
/// fabricated session IDs from exhausting memory.
pub const TRACKED_SESSIONS_MAX: usize = 65_536;

/// The reason why a push was fully or partially rejected. Its sequence number is still consumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionReason {
    /// A gradient is infinite or NaN.
    NotFinite,
    /// The job has no such variable.
    UnknownVariable,
    /// The update does not match the variable's definition.
    WrongShape,
    /// The server is at its memory limit, and rejected new keys of an assignment or of a table that
    /// evicts. The rest of the push was applied.
    MemoryLimit,
    /// The server has no memory for the new keys of any other table, or the push follows one that
    /// was rejected for this reason. An empty push ends these rejections.
    OutOfMemory,
    /// The push contributed to a round that had already ended. The rest of the push was applied.
    RoundOver,
    /// The contributions to the round exceed the server's limit.
    RoundTooLarge,
}

impl fmt::Display for RejectionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotFinite => "a gradient is infinite or NaN",
            Self::UnknownVariable => "the job has no such variable",
            Self::WrongShape => "the update does not match the variable's definition",
            Self::MemoryLimit => {
                "new keys were rejected: the server is at its memory limit (existing keys were \
                 updated)"
            }
            Self::OutOfMemory => "the server has no memory for new keys",
            Self::RoundOver => "the round that the push contributed to had already ended",
            Self::RoundTooLarge => {
                "the contributions to one round exceed the server's limit: use more shards, \
                 smaller batches or fewer workers per round, or raise --contribution-bytes-max on \
                 the servers"
            }
        })
    }
}

/// A permanent rejection of a push. The sequence number is consumed and the reason is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The reason for the rejection.
    pub reason: RejectionReason,
    /// The first affected variable.
    pub variable: VariableId,
}

impl Rejection {
    /// Returns true if the rest of the push was applied.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        matches!(self.reason, RejectionReason::MemoryLimit | RejectionReason::RoundOver)
    }
}

/// The action that a primary takes for a push with a given session and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DedupVerdict {
    /// The push is the next in sequence and should be applied.
    Apply,
    /// The push is a duplicate. Acknowledge it with the recorded outcome once the commit LSN
    /// reaches `lsn`.
    Duplicate {
        /// LSN of the session's newest record on this shard.
        lsn: Lsn,
        /// The recorded outcome.
        rejection: Option<Rejection>,
    },
    /// An earlier push is missing.
    Gap {
        /// The sequence number that the shard expects next.
        expected: u64,
    },
    /// The session has ended, or it is unknown to this shard and indistinguishable from an ended
    /// one.
    Closed,
}

/// The ended sessions of a job: all sessions up to `high_water`, except those in `open`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClosedSessions {
    /// The ID up to which (inclusive) every session is closed, except those in `open`.
    pub high_water: u64,
    /// Sessions up to `high_water` that are still open.
    pub open: BTreeSet<SessionId>,
}

impl ClosedSessions {
    /// Returns true if `session` has ended.
    #[must_use]
    pub fn contains(&self, session: SessionId) -> bool {
        session.0 <= self.high_water && !self.open.contains(&session)
    }

    /// Returns a number above 0 that rises whenever a session ends. Clients and shards derive the
    /// same one from their views, so it orders steps and deletions without a clock.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.high_water.saturating_sub(self.open.len() as u64).saturating_add(1)
    }
}

/// A shard's deduplication state for one session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionState {
    /// Sequence number of the session's last push.
    pub last: u64,
    /// LSN of the session's last push.
    pub lsn: Lsn,
    /// Rejections among the session's recent pushes, ordered by sequence number.
    pub rejections: VecDeque<(u64, Rejection)>,
}

impl SessionState {
    /// Returns true if the session's last push contributed to a round that had already ended, so
    /// there is no contribution to wait for.
    #[must_use]
    pub fn last_push_was_late(&self) -> bool {
        self.last_rejection().is_some_and(|last| last.reason == RejectionReason::RoundOver)
    }

    fn last_rejection(&self) -> Option<Rejection> {
        let last = self.rejections.back().filter(|(number, _)| *number == self.last);
        last.map(|(_, rejection)| *rejection)
    }
}

/// The error returned when a session state cannot be restored into a dedup table.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum DedupRestoreError {
    /// The session is closed, invalid or already present.
    #[error("session {0} is closed or appears twice")]
    Session(SessionId),
    /// The table is full.
    #[error("the dedup table has more than {TRACKED_SESSIONS_MAX} sessions")]
    TooMany,
    /// The state has no last push, or its rejections are out of order or outside the outcome
    /// window.
    #[error("the state of session {0} has invalid sequence numbers")]
    Pushes(SessionId),
}

/// The deduplication state of all sessions on one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DedupTable {
    sessions: BTreeMap<SessionId, SessionState>,
    closed: ClosedSessions,
    /// The steps that any session has pushed. They outlast their sessions.
    pub marks: Marks,
}

impl DedupTable {
    /// Decides how to handle push `sequence` of `session`, without changing the table.
    #[must_use]
    pub fn check(&self, session: SessionId, sequence: u64) -> DedupVerdict {
        if self.closed.contains(session) && !planted(Bug::DropClosedMark) {
            return DedupVerdict::Closed;
        }
        let Some(state) = self.sessions.get(&session) else {
            return if sequence == 1 {
                DedupVerdict::Apply
            } else {
                DedupVerdict::Gap { expected: 1 }
            };
        };
        if sequence == state.last + 1 {
            DedupVerdict::Apply
        } else if sequence > state.last {
            DedupVerdict::Gap { expected: state.last + 1 }
        } else {
            let rejection = state.rejections.iter().find(|(number, _)| *number == sequence);
            DedupVerdict::Duplicate {
                lsn: state.lsn,
                rejection: rejection.map(|(_, rejection)| *rejection),
            }
        }
    }

    /// Returns the rejection of the last push of `session`, if it has one.
    #[must_use]
    pub fn last_rejection(&self, session: SessionId) -> Option<Rejection> {
        self.sessions.get(&session)?.last_rejection()
    }

    /// Returns the next sequence number expected from `session`.
    #[must_use]
    pub fn next(&self, session: SessionId) -> u64 {
        self.sessions.get(&session).map_or(1, |state| state.last + 1)
    }

    /// Returns true if `session` already has an entry or there is capacity for one. A primary
    /// checks this before logging a push; a logged record is always applied.
    #[must_use]
    pub fn has_capacity(&self, session: SessionId) -> bool {
        self.sessions.len() < TRACKED_SESSIONS_MAX || self.sessions.contains_key(&session)
    }

    /// Records that push `sequence` was applied or rejected at `lsn`. The primary and the backups
    /// call this when they apply a record, with a sequence number that [`DedupTable::check`]
    /// accepted.
    pub fn record(
        &mut self,
        session: SessionId,
        sequence: u64,
        lsn: Lsn,
        rejection: Option<Rejection>,
    ) {
        let state = self.sessions.entry(session).or_insert(SessionState {
            last: 0,
            lsn,
            rejections: VecDeque::new(),
        });
        debug_assert_eq!(state.last + 1, sequence, "check() accepts only the next sequence number");
        (state.last, state.lsn) = (sequence, lsn);
        if let Some(rejection) = rejection {
            state.rejections.push_back((sequence, rejection));
        }
        while state
            .rejections
            .front()
            .is_some_and(|(number, _)| number + OUTCOME_WINDOW <= sequence)
        {
            state.rejections.pop_front();
        }
    }

    /// Applies a close record: drops the state of ended sessions and rejects their pushes
    /// permanently.
    pub fn close(&mut self, closed: ClosedSessions) {
        self.sessions.retain(|session, _| !closed.contains(*session));
        if closed.high_water > self.closed.high_water || !planted(Bug::CloseOnlyNewest) {
            self.closed = closed;
        }
    }

    /// Creates an empty table with the given closed sessions, ready for [`DedupTable::restore`].
    #[must_use]
    pub fn with_closed(closed: ClosedSessions) -> Self {
        DedupTable { closed, ..DedupTable::default() }
    }

    /// Iterates over the states of the sessions whose ID is greater than `after`, in order.
    pub fn after(&self, after: SessionId) -> impl Iterator<Item = (SessionId, &SessionState)> {
        let later = (Bound::Excluded(after), Bound::Unbounded);
        self.sessions.range(later).map(|(session, state)| (*session, state))
    }

    /// Restores a session state that [`DedupTable::after`] returned.
    ///
    /// # Errors
    /// Fails if the table is full, the session is closed or already present, or the state is
    /// inconsistent.
    pub fn restore(
        &mut self,
        session: SessionId,
        state: SessionState,
    ) -> Result<(), DedupRestoreError> {
        if !self.has_capacity(session) {
            return Err(DedupRestoreError::TooMany);
        }
        if session.0 == 0 || self.closed.contains(session) || self.sessions.contains_key(&session) {
            return Err(DedupRestoreError::Session(session));
        }
        let mut numbers = state.rejections.iter().map(|(number, _)| *number);
        let recent = |number: u64| number <= state.last && state.last - number < OUTCOME_WINDOW;
        if state.last == 0 || !numbers.clone().is_sorted_by(|a, b| a < b) || !numbers.all(recent) {
            return Err(DedupRestoreError::Pushes(session));
        }
        self.sessions.insert(session, state);
        Ok(())
    }

    /// Returns the sessions that the last close record closed.
    #[must_use]
    pub fn closed(&self) -> &ClosedSessions {
        &self.closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::PrimaryEpoch;

    const SESSION: SessionId = SessionId(7);

    fn at(count: u64) -> Lsn {
        Lsn::new(PrimaryEpoch(1), count)
    }

    #[test]
    fn pushes_are_applied_once_and_in_order() {
        let mut table = DedupTable::default();
        assert_eq!(table.check(SESSION, 2), DedupVerdict::Gap { expected: 1 });
        assert_eq!(table.check(SESSION, 1), DedupVerdict::Apply);
        table.record(SESSION, 1, at(1), None);
        assert_eq!(
            table.check(SESSION, 1),
            DedupVerdict::Duplicate { lsn: at(1), rejection: None }
        );
        assert_eq!(table.check(SESSION, 3), DedupVerdict::Gap { expected: 2 });
        assert_eq!(table.check(SESSION, 2), DedupVerdict::Apply);
    }

    #[test]
    fn rejection_consumes_sequence_number_and_is_replayed() {
        let mut table = DedupTable::default();
        let rejection = Rejection { reason: RejectionReason::NotFinite, variable: VariableId(3) };
        table.record(SESSION, 1, at(1), Some(rejection));
        table.record(SESSION, 2, at(2), None);
        assert_eq!(
            table.check(SESSION, 1),
            DedupVerdict::Duplicate { lsn: at(2), rejection: Some(rejection) }
        );
        assert_eq!(
            table.check(SESSION, 2),
            DedupVerdict::Duplicate { lsn: at(2), rejection: None }
        );
        for sequence in 3..=OUTCOME_WINDOW + 1 {
            table.record(SESSION, sequence, at(sequence), None);
        }
        assert!(table.sessions[&SESSION].rejections.is_empty(), "bounded by the window");
    }

    #[test]
    fn full_table_accepts_only_known_sessions_until_some_close() {
        let mut table = DedupTable::default();
        let unknown = SessionId(u64::MAX);
        for session in 1..=TRACKED_SESSIONS_MAX as u64 {
            assert!(table.has_capacity(unknown));
            table.record(SessionId(session), 1, at(session), None);
        }
        assert!(!table.has_capacity(unknown));
        assert!(table.has_capacity(SESSION));
        table.close(ClosedSessions { high_water: 7, open: [SessionId(5)].into() });
        assert!(table.has_capacity(unknown));
    }

    #[test]
    fn restore_round_trips_and_rejects_invalid_session_states() {
        let rejection = Rejection { reason: RejectionReason::NotFinite, variable: VariableId(3) };
        let mut table = DedupTable::default();
        table.record(SessionId(5), 1, at(1), Some(rejection));
        table.record(SESSION, 1, at(2), None);
        table.close(ClosedSessions { high_water: 6, open: [SessionId(5)].into() });
        let mut restored = DedupTable::with_closed(table.closed().clone());
        for (session, state) in table.after(SessionId(0)) {
            restored.restore(session, state.clone()).expect("the state is valid");
        }
        assert_eq!(restored, table);
        assert_eq!(table.after(SessionId(5)).count(), 1);
        let good = SessionState { last: 2000, lsn: at(1), rejections: [(1000, rejection)].into() };
        for session in [0, 4, 5] {
            let rejected = Err(DedupRestoreError::Session(SessionId(session)));
            assert_eq!(restored.restore(SessionId(session), good.clone()), rejected);
        }
        let session = SessionId(9);
        let rejected = Err(DedupRestoreError::Pushes(session));
        assert_eq!(restored.restore(session, SessionState { last: 0, ..good.clone() }), rejected);
        for numbers in [vec![900], vec![2001], vec![1500, 1500], vec![0]] {
            let rejections = numbers.into_iter().map(|number| (number, rejection)).collect();
            assert_eq!(
                restored.restore(session, SessionState { rejections, ..good.clone() }),
                rejected
            );
        }
        assert_eq!(restored.restore(session, good), Ok(()));
    }

    #[test]
    fn closed_session_is_rejected_but_older_open_one_is_not() {
        let mut table = DedupTable::default();
        table.record(SessionId(5), 1, at(1), None);
        table.record(SESSION, 1, at(2), None);
        table.close(ClosedSessions { high_water: 7, open: [SessionId(5)].into() });
        assert_eq!(table.check(SESSION, 1), DedupVerdict::Closed);
        assert_eq!(table.check(SESSION, 2), DedupVerdict::Closed);
        assert_eq!(
            table.check(SessionId(6), 1),
            DedupVerdict::Closed,
            "an unknown session below the high-water mark counts as closed"
        );
        assert_eq!(table.check(SessionId(5), 2), DedupVerdict::Apply);
        assert_eq!(table.check(SessionId(8), 1), DedupVerdict::Apply);
    }
}
