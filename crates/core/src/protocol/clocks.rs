//! The clocks of a job's workers, kept by shard 0 (docs/internals/protocol.md 7).
//!
//! The clock table tracks how many steps each worker has finished, which workers may start their
//! next step, when a synchronous round ends, and which consistency mode applies at each clock.
//!
//! It is replicated state and changes only when a record is applied ([`ClockTable::apply_update`],
//! [`ClockTable::leave`], [`ClockTable::close`], [`ClockTable::set`], [`ClockTable::end_round`]).
//! The read-only methods compute the decisions that a primary turns into records.
//!
//! A step that starts at clock c contributes to round c + 1. A round ends when it is *closed*.

#[cfg(test)]
mod fixed_rounds;

use std::collections::{BTreeMap, BTreeSet};

use thiserror::Error;

use crate::id::{SessionId, ShardId};
use crate::protocol::consistency::Consistency;
use crate::protocol::dedup::{ClosedSessions, TRACKED_SESSIONS_MAX};
use crate::protocol::roster::{Membership, Presence, Roster};
use crate::sim_bugs::{Bug, planted};

/// The shard that holds a job's clock table.
pub const CLOCK_SHARD: ShardId = ShardId(0);
/// Upper bound on a clock. No real job reaches it, and adding to it cannot overflow.
pub const CLOCK_MAX: u64 = 1 << 56;
/// Maximum number of pending mode changes. Beyond this, a new change replaces the last one.
pub const MODE_CHANGES_MAX: usize = 64;

/// The clock state of one participating session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Participant {
    /// The participant ID, which starts at 1 and increases each time the session rejoins. Delayed
    /// messages with an older ID are ignored.
    pub participant_id: u64,
    /// Number of steps that the session has finished or that were closed without it.
    pub clock: u64,
    /// The last round for which all of the session's contributions have arrived.
    pub contributed: u64,
    /// The last round that included the session's contributions.
    pub counted: u64,
    /// The session's vote in round `contributed`, and that round's effect once it is counted.
    pub effect: RoundEffect,
    /// The seat that the session takes.
    pub membership: Option<Membership>,
}

/// What a round does with its contributions. Each member votes for one, and the highest vote wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoundEffect {
    /// The optimizers take a step with their mean.
    #[default]
    Update,
    /// The shards compute the norm of their mean, and change nothing. Votes for an update are not
    /// counted.
    Measure,
    /// The optimizers skip the step, because the gradient of a member is not finite.
    Overflow,
    /// Shard 0 computes the mean of the members' sample weights, and nothing changes. Other votes
    /// are not counted.
    Weigh,
    /// Nothing changes. Those that voted for it learn that all members have come to their vote, and
    /// so have pulled the result of the last round. Other votes are not counted.
    Wait,
    /// The round ends at once without contributors, so that no round is open at a barrier.
    Cancel,
}

/// The consistency modes that apply from a given clock onward.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModeChange {
    /// The change applies to steps that start at this clock or later.
    pub since: u64,
    /// The modes that apply.
    pub consistency: Consistency,
}

/// A closed round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// The round number, which is the clock at which its steps end.
    pub number: u64,
    /// The sessions whose contributions are included in the round.
    pub contributors: BTreeSet<SessionId>,
    /// What the round has done.
    pub effect: RoundEffect,
    /// The bits of an `f64`: the squared norm or the mean weight that the round has found on this
    /// shard. A canceled round keeps the previous value, which a slow member may not have read yet.
    pub measured_bits: u64,
}

impl Round {
    /// Creates a round that updates the model.
    #[must_use]
    pub fn new(number: u64, contributors: BTreeSet<SessionId>) -> Self {
        Round { number, contributors, ..Round::default() }
    }
}

/// The error returned when the parts of a clock table are inconsistent.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct InvalidClockTable(&'static str);

/// The clocks, rounds and consistency modes of one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClockTable {
    participants: BTreeMap<SessionId, Participant>,
    /// Sessions that left and may rejoin, each with its last participant ID.
    left: BTreeMap<SessionId, u64>,
    /// The lowest clock of any participant. It never decreases, and keeps its value when the last
    /// participant leaves. While a member is absent, it does not pass the open round.
    min_clock: u64,
    /// The last closed round.
    last: Round,
    /// Mode changes in ascending clock order.
    mode_changes: Vec<ModeChange>,
    /// Empty unless the newest modes have fixed rounds.
    roster: Roster,
}

impl Default for ClockTable {
    fn default() -> Self {
        ClockTable {
            participants: BTreeMap::new(),
            left: BTreeMap::new(),
            min_clock: 0,
            last: Round::default(),
            mode_changes: vec![ModeChange::default()],
            roster: Roster::default(),
        }
    }
}

impl ClockTable {
    /// Rebuilds a clock table from its parts.
    ///
    /// # Errors
    /// Fails if the parts are inconsistent or exceed their limits.
    pub fn restore(
        participants: BTreeMap<SessionId, Participant>,
        left: BTreeMap<SessionId, u64>,
        min_clock: u64,
        last: Round,
        mode_changes: Vec<ModeChange>,
        roster: Roster,
    ) -> Result<Self, InvalidClockTable> {
        let clocks = participants.values().map(|participant| participant.clock);
        if participants.len() + left.len() > TRACKED_SESSIONS_MAX
            || last.contributors.len() > TRACKED_SESSIONS_MAX
        {
            return Err(InvalidClockTable("the clock table has too many sessions"));
        }
        if left.keys().any(|session| participants.contains_key(session)) {
            return Err(InvalidClockTable(
                "a session is listed both as a participant and as having left",
            ));
        }
        if clocks.clone().chain([min_clock, last.number]).any(|clock| clock > CLOCK_MAX) {
            return Err(InvalidClockTable("a clock exceeds the maximum"));
        }
        if participants.values().any(|participant| {
            participant.contributed > participant.clock || participant.counted > participant.clock
        }) {
            return Err(InvalidClockTable(
                "a session contributed to a round that it has not reached",
            ));
        }
        let is_too_low = |lowest: u64| lowest > min_clock && roster.seats.is_empty();
        if clocks.min().is_some_and(|lowest| lowest < min_clock || is_too_low(lowest)) {
            return Err(InvalidClockTable("the minimum clock is not the lowest participant clock"));
        }
        let ascending = mode_changes.is_sorted_by(|one, next| one.since < next.since);
        if mode_changes.is_empty() || mode_changes.len() > MODE_CHANGES_MAX || !ascending {
            return Err(InvalidClockTable(
                "the mode changes are missing, too many or out of order",
            ));
        }
        if mode_changes.iter().any(|mode_change| mode_change.consistency.validate().is_err()) {
            return Err(InvalidClockTable("a consistency mode is out of range"));
        }
        Ok(ClockTable { participants, left, min_clock, last, mode_changes, roster })
    }

    /// Returns all participants, by session.
    #[must_use]
    pub fn participants(&self) -> &BTreeMap<SessionId, Participant> {
        &self.participants
    }

    /// Returns the sessions that left, each with its last participant ID.
    #[must_use]
    pub fn left(&self) -> &BTreeMap<SessionId, u64> {
        &self.left
    }

    /// Returns the seats of the members.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Iterates over the workers that rounds wait for, although they are not participants.
    fn absent(&self) -> impl Iterator<Item = u32> {
        let is_absent = |session: &Option<SessionId>| {
            session.is_none_or(|session| !self.participants.contains_key(&session))
                && !planted(Bug::IgnoreRoster)
        };
        let absent = self.roster.expected().filter(move |(_, session)| is_absent(session));
        absent.map(|(worker, _)| worker)
    }

    /// Returns who holds up a fixed round: the absent workers, and the participants that have not
    /// finished its step.
    #[must_use]
    pub fn awaited(&self) -> (Vec<u32>, Vec<SessionId>) {
        let Some(open) = self.open_round().filter(|_| self.newest_modes().has_fixed_rounds())
        else {
            return (Vec::new(), Vec::new());
        };
        let slow = self.participants.iter().filter(|(_, participant)| participant.clock < open);
        (self.absent().collect(), slow.map(|(session, _)| *session).collect())
    }

    /// Returns true if the session may not enter yet. Either the other members have not finished
    /// their loops, or they are between a measurement and the update that uses it.
    #[must_use]
    pub fn is_queued(&self, session: SessionId) -> bool {
        if self.participants.contains_key(&session) {
            return false;
        }
        let Round { effect, contributors, .. } = &self.last;
        let is_amid_step = matches!(effect, RoundEffect::Measure | RoundEffect::Weigh)
            && !contributors.contains(&session)
            && contributors.iter().any(|member| self.participants.contains_key(member))
            // The update would otherwise wait for a member that may not enter.
            && self.absent().next().is_none();
        is_amid_step || self.roster.has_finished(session)
    }

    /// Returns true if the session is or was a participant, which proves that it exists.
    #[must_use]
    pub fn is_known(&self, session: SessionId) -> bool {
        self.participants.contains_key(&session) || self.left.contains_key(&session)
    }

    /// Returns the clock of the slowest participant, or of the last one to leave if there are none.
    /// New participants start at this clock.
    #[must_use]
    pub fn min_clock(&self) -> u64 {
        self.min_clock
    }

    /// Returns the last closed round.
    #[must_use]
    pub fn last_round(&self) -> &Round {
        &self.last
    }

    /// Returns the current and pending mode changes in ascending clock order.
    #[must_use]
    pub fn mode_changes(&self) -> &[ModeChange] {
        &self.mode_changes
    }

    /// Returns the modes of a step that starts at `clock`.
    #[must_use]
    pub fn modes_at(&self, clock: u64) -> &Consistency {
        let active = self.mode_changes.iter().rev().find(|mode_change| mode_change.since <= clock);
        &active.unwrap_or(&self.mode_changes[0]).consistency
    }

    /// Returns the modes set by the most recent mode change.
    #[must_use]
    pub fn newest_modes(&self) -> &Consistency {
        &self.mode_changes[self.mode_changes.len() - 1].consistency
    }

    /// Computes the participant state of a session that reports `clock` finished steps.
    /// `contributes` is true if the last step contributed to its round.
    ///
    /// Returns `None` if the report is not new or comes from a participant that has left. A new
    /// participant starts at the minimum clock unless it reports a higher one, which happens when a
    /// shard rollback lost its entry.
    #[must_use]
    pub fn resolve_update(
        &self,
        session: SessionId,
        number: u64,
        clock: u64,
        contributes: bool,
    ) -> Option<Participant> {
        if self.left.get(&session).is_some_and(|left| number <= *left) {
            return None;
        }
        let Some(participant) = self.participants.get(&session) else {
            let contributed = if contributes && clock >= self.min_clock { clock } else { 0 };
            return Some(Participant {
                participant_id: number,
                clock: clock.max(self.min_clock),
                contributed,
                ..Participant::default()
            });
        };
        // A round that closed in the meantime may have advanced the clock, in which case the
        // session's contribution to it is dropped.
        if number < participant.participant_id
            || (clock <= participant.clock && number == participant.participant_id)
        {
            return None;
        }
        let contributed =
            if contributes && clock > participant.clock { clock } else { participant.contributed };
        Some(Participant {
            participant_id: number,
            clock: clock.max(participant.clock),
            contributed,
            ..*participant
        })
    }

    /// Like [`ClockTable::resolve_update`], for a session that may have a seat. It has a `vote` if
    /// its last step contributed to its round. A vote to cancel may replace an earlier vote.
    #[must_use]
    pub fn resolve_report(
        &self,
        session: SessionId,
        number: u64,
        clock: u64,
        vote: Option<RoundEffect>,
        membership: Option<Membership>,
    ) -> Option<Participant> {
        let known = self.participants.get(&session);
        if known.is_none() && self.is_queued(session) {
            return None;
        }
        let effect = vote.unwrap_or_default();
        if let Some(known) = known
            && effect == RoundEffect::Cancel
            && known.effect != effect
            && (known.participant_id, known.clock) == (number, clock)
            && clock > self.last.number
        {
            return Some(Participant { contributed: clock, effect, ..*known });
        }
        let resolved = self.resolve_update(session, number, clock, vote.is_some())?;
        let has_voted = resolved.contributed > known.map_or(0, |known| known.contributed);
        let effect = if has_voted { effect } else { resolved.effect };
        Some(Participant { effect, membership, ..resolved })
    }

    /// Returns true if a leave request with this participant ID would change the table. The ID may
    /// not be registered yet, because the join request can still be in flight.
    #[must_use]
    pub fn accepts_leave(&self, session: SessionId, number: u64) -> bool {
        match self.participants.get(&session) {
            Some(participant) => participant.participant_id <= number,
            None => self.left.get(&session).copied().unwrap_or_default() < number,
        }
    }

    /// Returns true if the session is already known or there is capacity for another one.
    #[must_use]
    pub fn has_capacity(&self, session: SessionId) -> bool {
        self.participants.len() + self.left.len() < TRACKED_SESSIONS_MAX || self.is_known(session)
    }

    /// Returns true if a session may start its next step. It must be a participant and be within
    /// that step's staleness bound of the slowest participant. If its last step contributed to a
    /// round, that round must be closed.
    #[must_use]
    pub fn may_start(&self, session: SessionId) -> bool {
        let Some(Participant { clock, .. }) = self.participants.get(&session) else { return false };
        let bound = self.modes_at(*clock).bound();
        let near = bound.is_none_or(|bound| clock - self.min_clock <= bound.into());
        let in_round = *clock > 0 && self.modes_at(clock - 1).backup_workers().is_some();
        near && (!in_round || self.last.number >= *clock)
    }

    /// Returns the open round: the first round after the last closed one whose step is synchronous.
    #[must_use]
    pub fn open_round(&self) -> Option<u64> {
        let after = |at: usize| self.mode_changes.get(at + 1).map_or(u64::MAX, |next| next.since);
        let mut mode_changes = self.mode_changes.iter().enumerate();
        mode_changes.find_map(|(at, mode_change)| {
            let first = self.last.number.max(mode_change.since);
            let has = mode_change.consistency.backup_workers().is_some() && first < after(at);
            has.then_some(first + 1)
        })
    }

    /// Returns the round to close now, if all but the backup workers have finished its step.
    ///
    /// Rounds without contributions are closed together with the next due round. After a shard
    /// rollback or an implausibly high reported clock, there may be too many to close one by one.
    #[must_use]
    pub fn due_round(&self) -> Option<Round> {
        let open = self.open_round()?;
        let backup_workers = self.modes_at(open - 1).backup_workers()? as usize;
        let cancels = |participant: &Participant| {
            participant.contributed == open && participant.effect == RoundEffect::Cancel
        };
        if self.participants.values().any(cancels) {
            return Some(Round { number: open, effect: RoundEffect::Cancel, ..Round::default() });
        }
        if backup_workers == 0 && self.absent().next().is_some() {
            return None;
        }
        let finished =
            self.participants.values().filter(|participant| participant.clock >= open).count();
        if finished == 0 || finished + backup_workers < self.participants.len() {
            return None;
        }
        let mut clocks: Vec<u64> =
            self.participants.values().map(|participant| participant.clock).collect();
        clocks.sort_unstable();
        let slowest = clocks[backup_workers.min(clocks.len() - 1)];
        let until = self
            .mode_changes
            .iter()
            .map(|mode_change| mode_change.since)
            .find(|since| *since >= open);
        let reach = slowest.min(until.unwrap_or(u64::MAX));
        let contributed = self.participants.values().map(|participant| participant.contributed);
        let number = contributed.filter(|round| (open..=reach).contains(round)).min();
        let number = number.unwrap_or(reach);
        let voters = self.participants.iter().filter(|(_, voter)| voter.contributed == number);
        let effect = voters.clone().map(|(_, voter)| voter.effect).max().unwrap_or_default();
        let counted = voters.filter(|(_, voter)| match effect {
            RoundEffect::Update | RoundEffect::Overflow => true,
            RoundEffect::Measure | RoundEffect::Weigh | RoundEffect::Wait => voter.effect == effect,
            RoundEffect::Cancel => false,
        });
        let contributors = counted.map(|(session, _)| *session).collect();
        Some(Round { effect, ..Round::new(number, contributors) })
    }

    /// Returns the earliest clock at which a mode change can apply to all participants, because
    /// none has started a step there.
    #[must_use]
    pub fn mode_change_boundary(&self) -> u64 {
        let furthest = self.participants.values().map(|participant| participant.clock).max();
        furthest
            .map_or(self.min_clock, |clock| clock + 1)
            .max(self.mode_changes[self.mode_changes.len() - 1].since)
            .min(CLOCK_MAX)
    }

    /// Applies a participant state computed by [`ClockTable::resolve_update`].
    pub fn apply_update(&mut self, session: SessionId, participant: Participant) {
        self.left.remove(&session);
        self.participants.insert(session, participant);
        match participant.membership {
            Some(membership) => self.set_presence(session, membership, Presence::Expected),
            None => self.normalize(),
        }
    }

    /// Records whether rounds wait for a member.
    pub fn set_presence(&mut self, session: SessionId, membership: Membership, presence: Presence) {
        if self.newest_modes().has_fixed_rounds() {
            self.roster.set(session, membership, presence);
        }
        self.normalize();
    }

    /// Removes a participant. The session neither waits nor is waited for until it rejoins with a
    /// higher participant ID.
    pub fn leave(&mut self, session: SessionId, number: u64) {
        if self.accepts_leave(session, number) {
            self.participants.remove(&session);
            self.left.insert(session, number);
            self.normalize();
        }
    }

    /// Removes all participants after a rollback to an older table. Active sessions rejoin with
    /// their next clock update. A session that has left since then sends no update, so keeping its
    /// entry could deadlock it with the others.
    pub fn roll_back(&mut self) {
        self.participants.clear();
        self.roster.release();
    }

    /// Like [`ClockTable::roll_back`], for the table of a new shard. Rounds go on waiting for the
    /// members, because the old shard was saved at a barrier.
    pub fn reshard(&mut self) {
        self.participants.clear();
    }

    /// Removes the sessions that have ended.
    pub fn close(&mut self, closed: &ClosedSessions) {
        self.participants.retain(|session, _| !closed.contains(*session));
        self.left.retain(|session, _| !closed.contains(*session));
        self.roster.close(closed);
        self.normalize();
    }

    /// Schedules a mode change.
    pub fn set(&mut self, mode_change: ModeChange) {
        if !mode_change.consistency.has_fixed_rounds() {
            self.roster = Roster::default();
        }
        let full = self.mode_changes.len() == MODE_CHANGES_MAX;
        if let Some(last) = self.mode_changes.last_mut()
            && (full || last.since >= mode_change.since)
        {
            last.consistency = mode_change.consistency;
        } else {
            self.mode_changes.push(mode_change);
        }
        self.normalize();
    }

    /// Closes a round. Participants that missed it continue with the next round.
    pub fn end_round(&mut self, round: Round) {
        for (session, participant) in &mut self.participants {
            participant.clock = participant.clock.max(round.number);
            if round.contributors.contains(session) {
                participant.counted = round.number;
                participant.effect = round.effect;
            }
        }
        self.roster.count(|session| round.contributors.contains(&session));
        self.last = round;
        self.normalize();
    }

    /// Clears the last round once no remaining session knows of it. Must not be called on the table
    /// that decides rounds.
    pub fn forget_round(&mut self) {
        self.last = Round::default();
    }

    /// Recomputes the minimum clock and drops obsolete mode changes.
    fn normalize(&mut self) {
        if let Some(lowest) = self.participants.values().map(|participant| participant.clock).min()
        {
            // An absent member enters at the minimum clock, and must not miss the open round.
            let is_held = self.absent().next().is_some();
            let limit = if is_held { self.min_clock.max(self.last.number) } else { lowest };
            self.min_clock = lowest.min(limit);
        }
        // A step that starts at the minimum clock also needs the modes of the previous step.
        while self.mode_changes.get(1).is_some_and(|next| next.since < self.min_clock) {
            self.mode_changes.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::consistency::Mode;

    fn session(number: u64) -> SessionId {
        SessionId(number)
    }

    fn table(consistency: Consistency) -> ClockTable {
        let mut table = ClockTable::default();
        table.set(ModeChange { since: table.mode_change_boundary(), consistency });
        table
    }

    fn report_clock(table: &mut ClockTable, number: u64, clock: u64, contributes: bool) {
        if let Some(participant) = table.resolve_update(session(number), 1, clock, contributes) {
            table.apply_update(session(number), participant);
        }
    }

    fn clock(table: &ClockTable, number: u64) -> u64 {
        table.participants()[&session(number)].clock
    }

    #[test]
    fn newcomer_starts_at_min_clock_and_leaver_blocks_no_one() {
        let mut table = table(Consistency::all(Mode::Ssp { bound: 1 }));
        (1..=2).for_each(|number| report_clock(&mut table, number, 0, false));
        report_clock(&mut table, 1, 1, false);
        assert!(table.may_start(session(1)) && !table.may_start(session(3)));
        report_clock(&mut table, 1, 2, false);
        assert!(!table.may_start(session(1)), "2 is more than 1 ahead of 0");
        table.leave(session(2), 1);
        assert!(table.may_start(session(1)));
        report_clock(&mut table, 3, 0, false);
        assert_eq!((clock(&table, 3), table.min_clock()), (2, 2));
        table.close(&ClosedSessions { high_water: 3, open: [].into() });
        report_clock(&mut table, 4, 0, false);
        assert_eq!(clock(&table, 4), 2, "an empty table keeps its minimum clock");
    }

    #[test]
    fn mode_change_applies_from_a_clock_not_yet_reached() {
        let mut table = table(Consistency::all(Mode::Ssp { bound: 3 }));
        (1..=2).for_each(|number| report_clock(&mut table, number, 0, false));
        report_clock(&mut table, 1, 2, false);
        assert_eq!(table.mode_change_boundary(), 3);
        table.set(ModeChange {
            since: 3,
            consistency: Consistency::all(Mode::Sync { backup_workers: 0 }),
        });
        assert_eq!(table.open_round(), Some(4));
        assert!(table.may_start(session(1)), "step 2 still uses ssp");
        report_clock(&mut table, 1, 3, false);
        assert!(
            table.may_start(session(1)),
            "the first step of the new mode does not wait for a round"
        );
        report_clock(&mut table, 1, 4, true);
        assert!(!table.may_start(session(1)) && table.due_round().is_none());
        (1..=3).for_each(|clock| report_clock(&mut table, 2, clock, false));
        assert_eq!(table.due_round(), None);
        report_clock(&mut table, 2, 4, true);
        let round = table.due_round().expect("both workers have finished the step");
        assert_eq!(round, Round::new(4, [session(1), session(2)].into()));
        table.end_round(round);
        assert!(table.may_start(session(1)) && table.due_round().is_none());
        table.set(ModeChange {
            since: table.mode_change_boundary(),
            consistency: Consistency::default(),
        });
        (1..=2).for_each(|number| report_clock(&mut table, number, 5, true));
        table
            .end_round(table.due_round().expect("the step at clock 4 started in synchronous mode"));
        assert_eq!(table.open_round(), None);
        assert!(table.may_start(session(1)));
    }

    #[test]
    fn round_closes_without_backup_worker_which_skips_ahead() {
        let mut table = table(Consistency::all(Mode::Sync { backup_workers: 1 }));
        (1..=3).for_each(|number| report_clock(&mut table, number, 0, false));
        report_clock(&mut table, 1, 1, true);
        assert_eq!(table.due_round(), None);
        // Worker 2 finishes in time but contributes nothing.
        report_clock(&mut table, 2, 1, false);
        let round = table.due_round().expect("two of three workers have finished");
        assert_eq!(round.contributors, [session(1)].into());
        table.end_round(round);
        assert_eq!((clock(&table, 3), table.due_round()), (1, None));
        report_clock(&mut table, 3, 1, true);
        let late = table.participants()[&session(3)];
        assert_eq!((late.clock, late.counted), (1, 0), "the late contribution is dropped");
        report_clock(&mut table, 3, 2, true);
        report_clock(&mut table, 1, 2, true);
        let round = table.due_round().expect("two of three workers have finished again");
        table.end_round(round);
        assert_eq!(table.participants()[&session(3)].counted, 2);
    }

    #[test]
    fn maximum_clock_costs_one_round_and_table_stays_restorable() {
        let mut table = table(Consistency::all(Mode::Sync { backup_workers: 0 }));
        report_clock(&mut table, 2, 7, true);
        report_clock(&mut table, 1, CLOCK_MAX, true);
        let mut rounds = Vec::new();
        while let Some(round) = table.due_round() {
            rounds.push((round.number, round.contributors.len()));
            table.end_round(round);
        }
        assert_eq!(rounds, [(7, 1)], "session 2 never reached clock 8");
        table.leave(session(2), 1);
        let last = table.due_round().expect("session 1 is the only participant");
        assert_eq!((last.number, last.contributors), (CLOCK_MAX, [session(1)].into()));
        table.end_round(table.due_round().expect("the round is still due"));
        assert_eq!((table.due_round(), table.mode_change_boundary()), (None, CLOCK_MAX));
        table.set(ModeChange {
            since: table.mode_change_boundary(),
            consistency: Consistency::default(),
        });
        let ClockTable { participants, left, min_clock, last, mode_changes, roster } =
            table.clone();
        assert!(mode_changes.iter().all(|mode_change| mode_change.since <= CLOCK_MAX));
        assert_eq!(
            ClockTable::restore(participants, left, min_clock, last, mode_changes, roster),
            Ok(table)
        );
    }

    #[test]
    fn delayed_message_with_old_participant_id_is_ignored() {
        let mut table = table(Consistency::all(Mode::Ssp { bound: 0 }));
        let report_clock = |table: &mut ClockTable, number, clock| {
            let participant = table.resolve_update(session(1), number, clock, false);
            participant
                .into_iter()
                .for_each(|participant| table.apply_update(session(1), participant));
        };
        report_clock(&mut table, 1, 0);
        report_clock(&mut table, 1, 3);
        table.leave(session(1), 1);
        report_clock(&mut table, 1, 9);
        assert!(table.participants().is_empty(), "the update was in flight when the session left");
        report_clock(&mut table, 2, 0);
        assert_eq!((clock(&table, 1), table.left().len()), (3, 0), "the session rejoins");
        report_clock(&mut table, 1, 9);
        table.leave(session(1), 1);
        assert_eq!(clock(&table, 1), 3, "messages with the old participant ID are ignored");
        table.leave(session(1), 2);
        table.close(&ClosedSessions { high_water: 1, open: [].into() });
        assert_eq!(
            (table.participants().len(), table.left().len()),
            (0, 0),
            "a closed session leaves no entry behind"
        );
        // The leave request arrives before the join request.
        table.leave(session(1), 3);
        report_clock(&mut table, 3, 9);
        assert!(table.participants().is_empty() && !table.accepts_leave(session(1), 3));
        // A rolled-back table has an older participant ID than the session. The entry adopts the
        // newer ID.
        report_clock(&mut table, 4, 5);
        report_clock(&mut table, 5, 2);
        let participant = table.participants()[&session(1)];
        assert_eq!((participant.participant_id, participant.clock), (5, 5));
    }

    #[test]
    fn rolled_back_table_does_not_wait_for_departed_session() {
        let mut table = table(Consistency::all(Mode::Ssp { bound: 1 }));
        (1..=2).for_each(|number| report_clock(&mut table, number, 0, false));
        let mut older = table.clone();
        table.leave(session(2), 1);
        older.roll_back();
        report_clock(&mut older, 1, 9, false);
        assert!(older.may_start(session(1)), "session 2 has left since the older state");
        report_clock(&mut older, 2, 7, false);
        assert_eq!(clock(&older, 2), 9, "session 2 rejoins if it is still active");
    }

    #[test]
    fn rounds_closed_together_stop_at_a_mode_change() {
        let mut table = table(Consistency::all(Mode::Sync { backup_workers: 1 }));
        table.set(ModeChange { since: 5, consistency: Consistency::default() });
        report_clock(&mut table, 2, 0, false);
        report_clock(&mut table, 1, 9, false);
        let due = table.due_round().expect("the round does not wait for session 2");
        assert_eq!(due, Round::new(5, BTreeSet::new()));
        table.end_round(due);
        assert_eq!((table.due_round(), clock(&table, 1), clock(&table, 2)), (None, 9, 5));
    }

    #[derive(Clone, Debug)]
    enum Event {
        ClockUpdate { worker: u64, contributes: bool },
        Late { worker: u64, clock: u64, leaves: bool },
        Leave(u64),
        Set(Consistency),
    }

    fn event() -> impl Strategy<Value = Event> {
        let consistency = prop_oneof![
            Just(Consistency::default()),
            (0..4u32).prop_map(|bound| Consistency::all(Mode::Ssp { bound })),
            (0..3u32).prop_map(|k| Consistency::all(Mode::Sync { backup_workers: k })),
            (0..2u32).prop_map(Consistency::hybrid),
        ];
        prop_oneof![
            20 => (1..6u64, prop::bool::weighted(0.8))
                .prop_map(|(worker, contributes)| Event::ClockUpdate { worker, contributes }),
            1 => (1..6u64).prop_map(Event::Leave),
            2 => (1..6u64, 0..100u64, prop::bool::ANY)
                .prop_map(|(worker, clock, leaves)| Event::Late { worker, clock, leaves }),
            1 => consistency.prop_map(Event::Set),
        ]
    }

    proptest! {
        /// For any sequence of worker and operator actions: no step starts beyond the staleness
        /// bound, each round closes once and in order, all of a round's contributors contributed to
        /// it, the minimum clock never decreases, and some participant can always proceed.
        #[test]
        fn bounds_hold_and_rounds_close_once_without_deadlock(events in prop::collection::vec(event(), 1..200)) {
            let mut table = ClockTable::default();
            let mut closed = 0;
            // Number of times that each worker has joined.
            let mut join_counts = [0u64; 6];
            for event in events {
                let min_clock = table.min_clock();
                match event {
                    Event::ClockUpdate { worker, contributes } => {
                        let worker = session(worker);
                        // Act as a client: join, or finish a step that was allowed to start.
                        let number = &mut join_counts[worker.0 as usize];
                        let next = match table.participants().get(&worker) {
                            None => {
                                *number += 1;
                                0
                            }
                            Some(participant) if table.may_start(worker) => {
                                if let Some(bound) = table.modes_at(participant.clock).bound() {
                                    prop_assert!(participant.clock - table.min_clock() <= u64::from(bound));
                                }
                                participant.clock + 1
                            }
                            Some(_) => continue,
                        };
                        let contributes = contributes && next > 0 && table.modes_at(next - 1).backup_workers().is_some();
                        if let Some(participant) = table.resolve_update(worker, *number, next, contributes) {
                            table.apply_update(worker, participant);
                        }
                    }
                    Event::Leave(worker) => table.leave(session(worker), join_counts[worker as usize]),
                    Event::Late { worker, clock, leaves } => {
                        // A delayed message that carries the worker's previous participant ID.
                        let number = join_counts[worker as usize].saturating_sub(1);
                        let before = table.clone();
                        if number > 0 && leaves {
                            table.leave(session(worker), number);
                        } else if number > 0 {
                            prop_assert_eq!(table.resolve_update(session(worker), number, clock, false), None);
                        }
                        prop_assert_eq!(&table, &before);
                    }
                    Event::Set(consistency) => {
                        let since = table.mode_change_boundary();
                        prop_assert!(table.participants().values().all(|participant| participant.clock < since));
                        table.set(ModeChange { since, consistency });
                    }
                }
                while let Some(round) = table.due_round() {
                    prop_assert!(round.number > closed);
                    closed = round.number;
                    let contributed = |contributor: &SessionId| table.participants()[contributor].contributed == closed;
                    prop_assert!(round.contributors.iter().all(contributed));
                    table.end_round(round);
                }
                prop_assert!(table.min_clock() >= min_clock);
                let mut participants = table.participants().keys();
                prop_assert!(table.participants().is_empty() || participants.any(|&one| table.may_start(one)));
                let ClockTable { participants, left, min_clock, last, mode_changes, roster } = table.clone();
                prop_assert_eq!(&ClockTable::restore(participants, left, min_clock, last, mode_changes, roster),
                    &Ok(table.clone()));
            }
        }
    }
}
