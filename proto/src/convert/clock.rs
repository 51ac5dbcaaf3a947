//! Converts consistency modes, clocks and rounds between wire and `downpour_core` types.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::id::{SessionId, VariableId};
use downpour_core::model::spec::{SHARDS_MAX, check_range};
use downpour_core::protocol::clocks::{
    CLOCK_MAX, ClockTable, ModeChange, Participant, Round, RoundEffect,
};
use downpour_core::protocol::consistency::{Consistency, Mode};
use downpour_core::protocol::dedup::TRACKED_SESSIONS_MAX;
use downpour_core::protocol::roster::{Membership, Presence, Roster, Seat, Stage};

use crate::{Invalid, v1};

/// Maximum long-poll time that a client may request, in milliseconds.
pub const WAIT_MS_MAX: u32 = 10_000;

impl From<Mode> for v1::ConsistencyMode {
    fn from(mode: Mode) -> Self {
        use v1::consistency_mode::Mode as Wire;
        let mode = match mode {
            Mode::Async => Wire::Async(true),
            Mode::Ssp { bound } => Wire::Ssp(bound),
            Mode::Sync { backup_workers } => Wire::Sync(backup_workers),
        };
        v1::ConsistencyMode { mode: Some(mode) }
    }
}

impl TryFrom<v1::ConsistencyMode> for Mode {
    type Error = Invalid;

    fn try_from(mode: v1::ConsistencyMode) -> Result<Self, Invalid> {
        use v1::consistency_mode::Mode as Wire;
        let mode = match mode.mode {
            Some(Wire::Async(true)) => Mode::Async,
            Some(Wire::Ssp(bound)) => Mode::Ssp { bound },
            Some(Wire::Sync(backup_workers)) => Mode::Sync { backup_workers },
            Some(Wire::Async(false)) | None => {
                return Err(Invalid::new("consistency.mode", "is required"));
            }
        };
        mode.validate()?;
        Ok(mode)
    }
}

impl From<&Consistency> for v1::Consistency {
    fn from(consistency: &Consistency) -> Self {
        let variable = |(id, mode): (&VariableId, &Mode)| v1::VariableMode {
            variable: id.0,
            mode: Some((*mode).into()),
        };
        v1::Consistency {
            tables: Some(consistency.tables.into()),
            dense: Some(consistency.dense.into()),
            variables: consistency.variables.iter().map(variable).collect(),
        }
    }
}

impl TryFrom<v1::Consistency> for Consistency {
    type Error = Invalid;

    fn try_from(consistency: v1::Consistency) -> Result<Self, Invalid> {
        let v1::Consistency { tables, dense, variables } = consistency;
        let shared =
            |mode: Option<v1::ConsistencyMode>| mode.map_or(Ok(Mode::Async), Mode::try_from);
        if !variables.is_sorted_by(|one, next| one.variable < next.variable) {
            return Err(Invalid::new("consistency.variables", "must be strictly increasing"));
        }
        let variables = variables.into_iter().map(variable_mode).collect::<Result<_, _>>()?;
        Ok(Consistency { tables: shared(tables)?, dense: shared(dense)?, variables })
    }
}

/// Converts a wire message to a variable ID and its mode.
///
/// # Errors
/// Fails if the variable or the mode is missing or invalid.
pub fn variable_mode(entry: v1::VariableMode) -> Result<(VariableId, Mode), Invalid> {
    if entry.variable == 0 {
        return Err(Invalid::new("consistency.variables.variable", "is required"));
    }
    Ok((VariableId(entry.variable), entry.mode.unwrap_or_default().try_into()?))
}

impl From<RoundEffect> for v1::RoundEffect {
    fn from(effect: RoundEffect) -> Self {
        match effect {
            RoundEffect::Update => Self::Update,
            RoundEffect::Measure => Self::Measure,
            RoundEffect::Overflow => Self::Overflow,
            RoundEffect::Weigh => Self::Weigh,
            RoundEffect::Wait => Self::Wait,
            RoundEffect::Cancel => Self::Cancel,
        }
    }
}

/// Converts the wire form of a round's effect.
///
/// # Errors
/// Fails if the value is unknown.
pub fn round_effect(value: i32) -> Result<RoundEffect, Invalid> {
    match v1::RoundEffect::try_from(value) {
        Ok(v1::RoundEffect::Update) => Ok(RoundEffect::Update),
        Ok(v1::RoundEffect::Measure) => Ok(RoundEffect::Measure),
        Ok(v1::RoundEffect::Overflow) => Ok(RoundEffect::Overflow),
        Ok(v1::RoundEffect::Weigh) => Ok(RoundEffect::Weigh),
        Ok(v1::RoundEffect::Wait) => Ok(RoundEffect::Wait),
        Ok(v1::RoundEffect::Cancel) => Ok(RoundEffect::Cancel),
        Err(_) => Err(Invalid::new("effect", "is unknown")),
    }
}

impl From<Presence> for v1::Presence {
    fn from(presence: Presence) -> Self {
        match presence {
            Presence::Away => Self::Away,
            Presence::Expected => Self::Expected,
            Presence::Finished => Self::Finished,
            Presence::Waiting => Self::Waiting,
            Presence::Done => Self::Done,
        }
    }
}

/// Converts the wire form of a member's presence.
///
/// # Errors
/// Fails if the value is unknown.
pub fn presence(value: i32) -> Result<Presence, Invalid> {
    match v1::Presence::try_from(value) {
        Ok(v1::Presence::Away) => Ok(Presence::Away),
        Ok(v1::Presence::Expected) => Ok(Presence::Expected),
        Ok(v1::Presence::Finished) => Ok(Presence::Finished),
        Ok(v1::Presence::Waiting) => Ok(Presence::Waiting),
        Ok(v1::Presence::Done) => Ok(Presence::Done),
        Err(_) => Err(Invalid::new("presence", "is unknown")),
    }
}

impl From<Stage> for v1::Stage {
    fn from(Stage { generation, number }: Stage) -> Self {
        v1::Stage { generation, number }
    }
}

impl From<v1::Stage> for Stage {
    fn from(v1::Stage { generation, number }: v1::Stage) -> Self {
        Stage { generation, number }
    }
}

impl From<Membership> for v1::Membership {
    fn from(Membership { worker, workers, stage }: Membership) -> Self {
        v1::Membership { worker, workers, stage: Some(stage.into()) }
    }
}

impl TryFrom<v1::Membership> for Membership {
    type Error = Invalid;

    fn try_from(membership: v1::Membership) -> Result<Self, Invalid> {
        let v1::Membership { worker, workers, stage } = membership;
        check_range("membership.worker", worker.into(), 0, TRACKED_SESSIONS_MAX as u64 - 1)?;
        check_range("membership.workers", workers.into(), 0, TRACKED_SESSIONS_MAX as u64)?;
        Ok(Membership { worker, workers, stage: stage.unwrap_or_default().into() })
    }
}

fn roster(workers: u32, seats: Vec<v1::Seat>) -> Result<Roster, Invalid> {
    check_range("clock_table.workers", workers.into(), 0, TRACKED_SESSIONS_MAX as u64)?;
    if !seats.is_sorted_by(|one, next| one.worker < next.worker) {
        return Err(Invalid::new("clock_table.seats", "must be strictly increasing by worker"));
    }
    let mut roster = Roster { workers, seats: BTreeMap::new() };
    for seat in seats {
        let v1::Seat { worker, session, has_trained, .. } = seat;
        check_range("clock_table.seats.worker", worker.into(), 0, TRACKED_SESSIONS_MAX as u64 - 1)?;
        let presence = presence(seat.presence)?;
        let session = SessionId(session);
        let stage = seat.stage.unwrap_or_default().into();
        roster.seats.insert(worker, Seat { session, presence, has_trained, stage });
    }
    Ok(roster)
}

impl From<&Round> for v1::Round {
    fn from(round: &Round) -> Self {
        let contributors = round.contributors.iter().map(|session| session.0).collect();
        v1::Round {
            number: round.number,
            contributors,
            effect: v1::RoundEffect::from(round.effect).into(),
            measured_bits: round.measured_bits,
        }
    }
}

impl TryFrom<v1::Round> for Round {
    type Error = Invalid;

    fn try_from(round: v1::Round) -> Result<Self, Invalid> {
        check_range("round.number", round.number, 0, CLOCK_MAX)?;
        check_range(
            "round.contributors",
            round.contributors.len() as u64,
            0,
            TRACKED_SESSIONS_MAX as u64,
        )?;
        if !round.contributors.is_sorted_by(|one, next| one < next)
            || round.contributors.first() == Some(&0)
        {
            return Err(Invalid::new(
                "round.contributors",
                "must be nonzero and strictly increasing",
            ));
        }
        let contributors: BTreeSet<SessionId> =
            round.contributors.into_iter().map(SessionId).collect();
        Ok(Round {
            number: round.number,
            contributors,
            effect: round_effect(round.effect)?,
            measured_bits: round.measured_bits,
        })
    }
}

impl From<&ModeChange> for v1::ModeChange {
    fn from(mode_change: &ModeChange) -> Self {
        v1::ModeChange {
            since: mode_change.since,
            consistency: Some((&mode_change.consistency).into()),
        }
    }
}

impl TryFrom<v1::ModeChange> for ModeChange {
    type Error = Invalid;

    fn try_from(mode_change: v1::ModeChange) -> Result<Self, Invalid> {
        check_range("mode_change.since", mode_change.since, 0, CLOCK_MAX)?;
        let consistency = mode_change.consistency.unwrap_or_default().try_into()?;
        Ok(ModeChange { since: mode_change.since, consistency })
    }
}

/// Returns the wire form of a session's participant state.
#[must_use]
pub fn clock_update(session: SessionId, participant: Participant) -> v1::ClockUpdate {
    let Participant { participant_id, clock, contributed, counted, effect, membership } =
        participant;
    v1::ClockUpdate {
        session: session.0,
        clock,
        contributed,
        counted,
        participant_id,
        effect: v1::RoundEffect::from(effect).into(),
        membership: membership.map(Into::into),
    }
}

/// Converts a clock update to a session ID and its participant state.
///
/// # Errors
/// Fails if a field is out of range.
pub fn participant(clock_update: v1::ClockUpdate) -> Result<(SessionId, Participant), Invalid> {
    let v1::ClockUpdate { session, clock, contributed, counted, participant_id, .. } = clock_update;
    check_range("clock_update.session", session, 1, u64::MAX)?;
    check_range("clock_update.clock", clock, 0, CLOCK_MAX)?;
    check_range("clock_update.contributed", contributed, 0, clock)?;
    check_range("clock_update.counted", counted, 0, clock)?;
    let effect = round_effect(clock_update.effect)?;
    let membership = clock_update.membership.map(Membership::try_from).transpose()?;
    let participant =
        Participant { participant_id, clock, contributed, counted, effect, membership };
    Ok((SessionId(session), participant))
}

/// Returns the session ID and the ID of the participant that left.
///
/// # Errors
/// Fails if either ID is missing.
pub fn left(left: v1::ParticipantLeft) -> Result<(SessionId, u64), Invalid> {
    check_range("left.session", left.session, 1, u64::MAX)?;
    check_range("left.participant_id", left.participant_id, 1, u64::MAX)?;
    Ok((SessionId(left.session), left.participant_id))
}

impl From<&ClockTable> for v1::ClockTable {
    fn from(clock_table: &ClockTable) -> Self {
        v1::ClockTable {
            participants: clock_table
                .participants()
                .iter()
                .map(|(session, entry)| clock_update(*session, *entry))
                .collect(),
            min_clock: clock_table.min_clock(),
            last_round: Some(clock_table.last_round().into()),
            mode_changes: clock_table.mode_changes().iter().map(Into::into).collect(),
            left: clock_table
                .left()
                .iter()
                .map(|(session, participant)| v1::ParticipantLeft {
                    session: session.0,
                    participant_id: *participant,
                    ..Default::default()
                })
                .collect(),
            workers: clock_table.roster().workers,
            seats: clock_table
                .roster()
                .seats
                .iter()
                .map(|(worker, seat)| v1::Seat {
                    worker: *worker,
                    session: seat.session.0,
                    presence: v1::Presence::from(seat.presence).into(),
                    has_trained: seat.has_trained,
                    stage: Some(seat.stage.into()),
                })
                .collect(),
        }
    }
}

impl TryFrom<v1::ClockTable> for ClockTable {
    type Error = Invalid;

    fn try_from(clock_table: v1::ClockTable) -> Result<Self, Invalid> {
        let v1::ClockTable {
            participants,
            min_clock,
            last_round,
            mode_changes,
            left: gone,
            workers,
            seats,
        } = clock_table;
        if !participants.is_sorted_by(|one, next| one.session < next.session) {
            return Err(Invalid::new(
                "clock_table.participants",
                "must be strictly increasing by session",
            ));
        }
        if !gone.is_sorted_by(|one, next| one.session < next.session) {
            return Err(Invalid::new("clock_table.left", "must be strictly increasing by session"));
        }
        let gone = gone.into_iter().map(left).collect::<Result<BTreeMap<_, _>, _>>()?;
        let participants =
            participants.into_iter().map(participant).collect::<Result<BTreeMap<_, _>, _>>()?;
        let last = last_round.unwrap_or_default().try_into()?;
        let mode_changes =
            mode_changes.into_iter().map(ModeChange::try_from).collect::<Result<Vec<_>, _>>()?;
        let roster = roster(workers, seats)?;
        let restored =
            ClockTable::restore(participants, gone, min_clock, last, mode_changes, roster);
        restored.map_err(|error| Invalid::new("clock_table", error.to_string()))
    }
}

/// Validates a [`v1::AdvanceRequest`].
///
/// # Errors
/// Returns an error naming the first invalid field.
pub fn advance_request(request: &v1::AdvanceRequest) -> Result<(), Invalid> {
    check_range("job", request.job, 1, u64::MAX)?;
    check_range("incarnation", request.incarnation, 1, u64::MAX)?;
    check_range("epoch", request.epoch, 1, u64::MAX)?;
    check_range("session", request.session, 1, u64::MAX)?;
    check_range("participant_id", request.participant_id, 1, u64::MAX)?;
    check_range("clock", request.clock, 0, CLOCK_MAX)?;
    check_range("wait_ms", request.wait_ms.into(), 0, WAIT_MS_MAX.into())?;
    if request.contributes && request.clock == 0 {
        return Err(Invalid::new("contributes", "must not be set when the clock is 0"));
    }
    Ok(())
}

/// Validates a [`v1::EndRoundRequest`] and returns its round.
///
/// # Errors
/// Returns an error naming the first invalid field.
pub fn end_round_request(request: &v1::EndRoundRequest) -> Result<Round, Invalid> {
    check_range("job", request.job, 1, u64::MAX)?;
    check_range("incarnation", request.incarnation, 1, u64::MAX)?;
    check_range("parts", request.parts.len() as u64, 0, SHARDS_MAX.into())?;
    if !request.parts.is_sorted_by(|one, next| one.shard < next.shard) {
        return Err(Invalid::new("parts.shard", "must be strictly increasing"));
    }
    for part in &request.parts {
        check_range("parts.epoch", part.epoch, 1, u64::MAX)?;
    }
    let round = request.round.clone().ok_or_else(|| Invalid::new("round", "is required"))?;
    check_range("round.number", round.number, 1, CLOCK_MAX)?;
    round.try_into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock_table() -> ClockTable {
        let mut clock_table = ClockTable::default();
        let mixed = Consistency {
            variables: [(VariableId(2), Mode::Ssp { bound: 7 })].into(),
            ..Consistency::hybrid(1)
        };
        clock_table
            .set(ModeChange { since: clock_table.mode_change_boundary(), consistency: mixed });
        for (session, clock) in [(4, 0), (9, 0), (4, 1)] {
            let session = SessionId(session);
            if let Some(participant) = clock_table.resolve_update(session, 1, clock, clock > 0) {
                clock_table.apply_update(session, participant);
            }
        }
        clock_table.apply_update(
            SessionId(11),
            Participant { participant_id: 3, ..clock_table.participants()[&SessionId(9)] },
        );
        clock_table.leave(SessionId(11), 3);
        clock_table
            .end_round(clock_table.due_round().expect("one of the two workers is a backup worker"));
        clock_table
    }

    #[test]
    fn clock_table_round_trips() {
        assert_eq!(ClockTable::try_from(v1::ClockTable::from(&clock_table())), Ok(clock_table()));
    }

    #[test]
    fn invalid_clock_table_error_names_the_field() {
        let rejected = |change: &dyn Fn(&mut v1::ClockTable)| {
            let mut wire = v1::ClockTable::from(&clock_table());
            change(&mut wire);
            ClockTable::try_from(wire).expect_err("the table is invalid").field
        };
        assert_eq!(
            rejected(&|clock_table| clock_table.participants.swap(0, 1)),
            "clock_table.participants"
        );
        assert_eq!(
            rejected(&|clock_table| clock_table.participants[0].clock = u64::MAX),
            "clock_update.clock"
        );
        assert_eq!(
            rejected(&|clock_table| clock_table.participants[0].counted = 99),
            "clock_update.counted"
        );
        assert_eq!(rejected(&|clock_table| clock_table.min_clock = 0), "clock_table");
        assert_eq!(rejected(&|clock_table| clock_table.mode_changes.clear()), "clock_table");
        assert_eq!(
            rejected(&|clock_table| clock_table.left[0].session = 4),
            "clock_table",
            "the session is still a participant"
        );
        assert_eq!(
            rejected(&|clock_table| clock_table.left[0].participant_id = 0),
            "left.participant_id"
        );
        assert_eq!(
            rejected(&|clock_table| clock_table.left.push(clock_table.left[0])),
            "clock_table.left"
        );
        assert_eq!(
            rejected(&|clock_table| clock_table.mode_changes[0].since = u64::MAX),
            "mode_change.since"
        );
        let mode = Some(v1::ConsistencyMode::default());
        let none = move |clock_table: &mut v1::ClockTable| {
            clock_table.mode_changes[0].consistency =
                Some(v1::Consistency { tables: mode, ..Default::default() });
        };
        assert_eq!(rejected(&none), "consistency.mode");
        let contributors = |clock_table: &mut v1::ClockTable| {
            clock_table.last_round =
                Some(v1::Round { number: 1, contributors: vec![3, 3], ..Default::default() });
        };
        assert_eq!(rejected(&contributors), "round.contributors");
        let many = |clock_table: &mut v1::ClockTable| {
            let contributors = (1..=TRACKED_SESSIONS_MAX as u64 + 1).collect();
            clock_table.last_round =
                Some(v1::Round { number: 1, contributors, ..Default::default() });
        };
        assert_eq!(
            rejected(&many),
            "round.contributors",
            "more sessions than a snapshot can contain"
        );
    }

    #[test]
    fn invalid_advance_request_error_names_the_field() {
        let valid = v1::AdvanceRequest {
            job: 1,
            incarnation: 1,
            epoch: 1,
            session: 1,
            participant_id: 1,
            ..Default::default()
        };
        assert_eq!(advance_request(&valid), Ok(()));
        let rejected =
            |request| advance_request(&request).expect_err("the request is invalid").field;
        assert_eq!(rejected(v1::AdvanceRequest { session: 0, ..valid }), "session");
        assert_eq!(rejected(v1::AdvanceRequest { participant_id: 0, ..valid }), "participant_id");
        assert_eq!(rejected(v1::AdvanceRequest { clock: u64::MAX, ..valid }), "clock");
        assert_eq!(rejected(v1::AdvanceRequest { wait_ms: u32::MAX, ..valid }), "wait_ms");
        assert_eq!(rejected(v1::AdvanceRequest { contributes: true, ..valid }), "contributes");
    }
}
