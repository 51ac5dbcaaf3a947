//! The workers that the rounds of a job wait for while they are not in its clock table
//! (docs/internals/protocol.md 7.18).
//!
//! A worker that knows its index and the number of workers takes a *seat*. Rounds without backup
//! workers wait for each worker that has not joined yet, and for workers between two loops.

use std::collections::BTreeMap;

use crate::id::SessionId;
use crate::protocol::dedup::ClosedSessions;

/// A worker's place among those that train together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The index of the worker, counted from 0.
    pub worker: u32,
    /// The number of workers, or 0 if this one does not ask for the others.
    pub workers: u32,
}

/// Whether rounds wait for the holder of a seat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Presence {
    /// They do not, and the worker may return at any time.
    #[default]
    Away,
    /// They do.
    Expected,
    /// The worker has no batch left. Once that holds for all others too, each is expected again,
    /// so that their next loops start together.
    Finished,
}

/// The latest session that a worker has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seat {
    /// The session.
    pub session: SessionId,
    /// Whether rounds wait for it.
    pub presence: Presence,
    /// Whether a round has counted it.
    pub has_trained: bool,
}

/// The seats of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// The number of workers that must have taken a seat.
    pub workers: u32,
    /// The seats by the index of their worker.
    pub seats: BTreeMap<u32, Seat>,
}

impl Roster {
    /// Iterates over the workers that rounds wait for, each with its session if it has come.
    pub fn expected(&self) -> impl Iterator<Item = (u32, Option<SessionId>)> {
        // A number that only former members have asked for must not hold up other sessions.
        let is_in_use = self.seats.values().any(|seat| seat.presence != Presence::Away);
        let workers = if is_in_use { self.workers } else { 0 };
        let unseen = (0..workers).filter(|worker| !self.seats.contains_key(worker));
        let seated = self.seats.iter().filter(|(_, seat)| seat.presence == Presence::Expected);
        let seated = seated.map(|(worker, seat)| (*worker, Some(seat.session)));
        seated.chain(unseen.map(|worker| (worker, None)))
    }

    /// Returns true if the session must wait until the others have finished their loops too.
    #[must_use]
    pub fn has_finished(&self, session: SessionId) -> bool {
        let mut seats = self.seats.values();
        seats.any(|seat| seat.session == session && seat.presence == Presence::Finished)
    }

    /// Records the presence of a session. A newer session takes the seat of an older one.
    pub(crate) fn set(&mut self, session: SessionId, membership: Membership, presence: Presence) {
        let taken = Seat { session, presence, has_trained: false };
        let seat = self.seats.entry(membership.worker).or_insert(taken);
        if seat.session > session {
            return;
        }
        if seat.session < session {
            *seat = taken;
        } else if (seat.presence, presence) != (Presence::Finished, Presence::Expected) {
            seat.presence = presence;
        }
        if membership.workers > 0 {
            self.workers = membership.workers;
        }
        self.expect_finished();
    }

    /// Records that a round has counted the sessions for which `is_counted` returns true.
    pub(crate) fn count(&mut self, is_counted: impl Fn(SessionId) -> bool) {
        for seat in self.seats.values_mut() {
            seat.has_trained |= is_counted(seat.session);
        }
    }

    /// Stops waiting for the sessions that have ended. Once all that have trained are among them,
    /// the run is over, and the next one waits for each of its workers again.
    pub(crate) fn close(&mut self, closed: &ClosedSessions) {
        for seat in self.seats.values_mut().filter(|seat| closed.contains(seat.session)) {
            seat.presence = Presence::Away;
        }
        let has_begun = self.seats.values().any(|seat| seat.has_trained);
        let is_training = |seat: &Seat| seat.has_trained && !closed.contains(seat.session);
        if has_begun && !self.seats.values().any(is_training) {
            self.seats.retain(|_, seat| !closed.contains(seat.session));
        }
        self.expect_finished();
    }

    /// Stops waiting for any seat.
    pub(crate) fn release(&mut self) {
        self.seats.values_mut().for_each(|seat| seat.presence = Presence::Away);
    }

    fn expect_finished(&mut self) {
        if self.expected().next().is_some() {
            return;
        }
        for seat in self.seats.values_mut().filter(|seat| seat.presence == Presence::Finished) {
            seat.presence = Presence::Expected;
        }
    }
}
