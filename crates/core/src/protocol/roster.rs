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
    /// The latest stage that the worker knows of, or the one in which it waits.
    pub stage: Stage,
}

/// A part of a loop over tasks that all workers begin together. It ends with an epoch or with a
/// validation. Later stages compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stage {
    /// The generation of the task queue.
    pub generation: u64,
    /// The number of the queue's epochs and validations that have ended.
    pub number: u64,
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
    /// The worker has no batch for now. Only the rounds of later stages wait for it.
    Waiting,
    /// The worker has ended without a fault. Rounds do not wait for it until the next run.
    Done,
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
    /// The latest stage that it has reported.
    pub stage: Stage,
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
        let is_gone = |seat: &Seat| matches!(seat.presence, Presence::Away | Presence::Done);
        let is_in_use = !self.seats.values().all(is_gone);
        let workers = if is_in_use { self.workers } else { 0 };
        let unseen = (0..workers).filter(|worker| !self.seats.contains_key(worker));
        let active = self.seats.values().filter(|seat| seat.presence == Presence::Expected);
        let stage = active.map(|seat| seat.stage).max().unwrap_or_default();
        let seated = self.seats.iter().filter(move |(_, seat)| match seat.presence {
            Presence::Expected => true,
            Presence::Waiting => seat.stage < stage,
            Presence::Away | Presence::Finished | Presence::Done => false,
        });
        let seated = seated.map(|(worker, seat)| (*worker, Some(seat.session)));
        seated.chain(unseen.map(|worker| (worker, None)))
    }

    /// Returns true if the session must wait until the others have finished their loops too.
    #[must_use]
    pub fn has_finished(&self, session: SessionId) -> bool {
        let mut seats = self.seats.values();
        seats.any(|seat| seat.session == session && seat.presence == Presence::Finished)
    }

    /// Returns true if the session waits in a stage before `stage`.
    #[must_use]
    pub fn waits_before(&self, session: SessionId, stage: Stage) -> bool {
        let mut waiting = self.seats.values().filter(|seat| seat.presence == Presence::Waiting);
        waiting.any(|seat| seat.session == session && seat.stage < stage)
    }

    /// Returns the workers that are done, unless a round has counted the session. A session that
    /// finds some cannot tell whether it has been restarted alone, or whether they start late.
    #[must_use]
    pub fn done_before(&self, session: SessionId) -> Vec<u32> {
        if !self.seats.values().any(|seat| seat.session == session && !seat.has_trained) {
            return Vec::new();
        }
        let done = self.seats.iter().filter(|(_, seat)| seat.presence == Presence::Done);
        done.map(|(worker, _)| *worker).collect()
    }

    /// Records the presence of a session. A newer session takes the seat of an older one.
    pub(crate) fn set(&mut self, session: SessionId, membership: Membership, presence: Presence) {
        let Membership { worker, stage, .. } = membership;
        let holder = self.seats.get(&worker).map(|seat| seat.session);
        // A session that has begun no loop may only have prepared the job for this worker.
        if presence == Presence::Done && holder != Some(session) {
            return;
        }
        // A worker that is done comes back only for another run.
        if holder.is_some_and(|holder| holder < session) && self.is_idle() {
            self.seats.clear();
        }
        let taken = Seat { session, presence, has_trained: false, stage };
        let seat = self.seats.entry(worker).or_insert(taken);
        if seat.session > session {
            return;
        }
        if seat.session < session {
            *seat = taken;
        } else if (seat.presence, presence) != (Presence::Finished, Presence::Expected) {
            seat.presence = presence;
            seat.stage = stage;
        }
        if membership.workers > 0 {
            self.workers = membership.workers;
        }
        if self.is_idle() && (0..self.workers).all(|worker| self.seats.contains_key(&worker)) {
            self.seats.clear();
        }
        self.expect_finished();
    }

    /// Records that a round has counted the sessions for which `is_counted` returns true.
    pub(crate) fn count(&mut self, is_counted: impl Fn(SessionId) -> bool) {
        for seat in self.seats.values_mut() {
            seat.has_trained |= is_counted(seat.session);
        }
    }

    /// Stops waiting for the sessions that have ended. Once the training has stopped, it waits
    /// again for each worker that is not done.
    pub(crate) fn close(&mut self, closed: &ClosedSessions) {
        let is_lost =
            |seat: &Seat| seat.presence != Presence::Done && closed.contains(seat.session);
        let is_live = |seat: &Seat| seat.presence != Presence::Done && !is_lost(seat);
        for seat in self.seats.values_mut().filter(|seat| is_lost(seat)) {
            seat.presence = Presence::Away;
        }
        // A session that has not trained yet may be the first of a restart.
        let has_begun = self.seats.values().any(|seat| seat.has_trained);
        let goes_on = |seat: &Seat| is_live(seat) && (seat.has_trained || !has_begun);
        if !self.seats.values().any(goes_on) {
            self.seats.retain(|_, seat| !is_lost(seat));
        }
        self.expect_finished();
    }

    /// Stops waiting for any seat.
    pub(crate) fn release(&mut self) {
        self.seats.values_mut().for_each(|seat| seat.presence = Presence::Away);
    }

    /// Returns true if all workers that have come are done.
    fn is_idle(&self) -> bool {
        self.seats.values().all(|seat| seat.presence == Presence::Done)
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
