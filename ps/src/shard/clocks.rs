//! Clocks and rounds (docs/internals/protocol.md 7): clock reports to shard 0, the decisions that
//! follow from them, and ending a round on every shard.

use downpour_core::id::{PrimaryEpoch, SessionId};
use downpour_core::protocol::clocks::{CLOCK_SHARD, ModeChange, Round, RoundEffect};
use downpour_core::protocol::consistency::Consistency;
use downpour_core::protocol::roster::{Membership, Presence};
use downpour_proto::Invalid;
use downpour_proto::convert::clock;
use downpour_proto::v1::{self, RetryReason};

use super::{Contact, NotServed, Role, Shard, Ticket};
use crate::storage::record::Body;

/// A session's report of its progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockReport {
    /// Number of steps that the session has finished.
    pub clock: u64,
    /// True if the last step contributed to its round.
    pub contributes: bool,
    /// True if the session is leaving and will start no more steps.
    pub leaves: bool,
    /// The participant ID that this report belongs to, starting at 1.
    pub participant_id: u64,
    /// What a session that `contributes` wants the round to do.
    pub vote: RoundEffect,
    /// The seat that the session takes.
    pub membership: Option<Membership>,
    /// Whether rounds go on waiting for a member that `leaves`.
    pub presence: Presence,
}

impl TryFrom<&v1::AdvanceRequest> for ClockReport {
    type Error = Invalid;

    fn try_from(request: &v1::AdvanceRequest) -> Result<Self, Invalid> {
        clock::advance_request(request)?;
        Ok(ClockReport {
            clock: request.clock,
            contributes: request.contributes,
            leaves: request.leaves,
            participant_id: request.participant_id,
            vote: clock::round_effect(request.vote)?,
            membership: request.membership.map(Membership::try_from).transpose()?,
            presence: clock::presence(request.presence)?,
        })
    }
}

/// The immediate outcome of a clock report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdvanceOutcome {
    /// The session's status, which is valid once the ticket [settles](Shard::settle).
    Granted(Ticket, ClockStatus),
    /// The report was not recorded.
    NotServed(NotServed),
    /// The session has ended.
    SessionClosed,
}

/// The status of a session in the clock table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClockStatus {
    /// True if the session may start its next step.
    pub may_start: bool,
    /// Number of steps that the session has finished or that were closed without it.
    pub clock: u64,
    /// The clock of the slowest participant.
    pub min_clock: u64,
    /// The last round that included the session's contributions.
    pub counted: u64,
    /// The effect of that round, unless the session has contributed to a later one.
    pub effect: RoundEffect,
    /// True if the session may not enter yet.
    pub is_queued: bool,
    /// The workers that are done, until a round has counted the session.
    pub done_workers: Vec<u32>,
    /// The last closed round.
    pub last_round: Round,
    /// The consistency modes of the session's next step.
    pub consistency: Consistency,
    /// True if no future step uses clocks, so the session may leave.
    pub may_leave: bool,
}

impl Shard {
    /// Handles a session's clock report. Repeating a report changes nothing.
    pub fn advance(
        &mut self,
        (epoch, view_version): (PrimaryEpoch, u64),
        session: SessionId,
        report: ClockReport,
        contact: Contact,
    ) -> AdvanceOutcome {
        // Any mode that the client knows of must be in effect before the client joins.
        // The shard that replaces a sealed one would not know of this report.
        // A round that the report completes could not end during a rewrite.
        let ready = view_version <= self.view.version
            && self.id == CLOCK_SHARD
            && !self.is_sealed()
            && !self.state.is_rewriting();
        let may_log = self
            .may_log(epoch, contact)
            .and_then(|()| ready.then_some(()).ok_or(NotServed::Retry(RetryReason::NotReady)));
        if let Err(not_served) = may_log {
            return AdvanceOutcome::NotServed(not_served);
        }
        if self.ended(session) {
            return AdvanceOutcome::SessionClosed;
        }
        let clock_table = self.state.clock_table();
        if !clock_table.has_capacity(session) {
            return AdvanceOutcome::NotServed(NotServed::Retry(RetryReason::Overloaded));
        }
        let ClockReport { clock, leaves, participant_id, membership, .. } = report;
        let vote = report.contributes.then_some(report.vote);
        if leaves {
            // A member that goes on waiting in a later stage repeats the ID that it has left with.
            let waits_on = |membership: Membership| {
                report.presence == Presence::Waiting
                    && clock_table.roster().waits_before(session, membership.stage)
            };
            if clock_table.accepts_leave(session, participant_id)
                || membership.is_some_and(waits_on)
            {
                let seat = membership.map(|membership| (membership, report.presence));
                self.append(Body::Leave(session, participant_id, seat));
            }
        } else if let Some(participant) =
            clock_table.resolve_report(session, participant_id, clock, vote, membership)
        {
            self.append(Body::ClockUpdate(session, participant));
        }
        self.decide();
        self.granted(epoch, session)
    }

    /// Returns the status of a session that has reported its clock and is waiting. The report is
    /// not applied again, so an abandoned request cannot re-add a session that has left.
    #[must_use]
    pub fn poll_clock(
        &self,
        epoch: PrimaryEpoch,
        session: SessionId,
        contact: Contact,
    ) -> AdvanceOutcome {
        match self.serving(epoch, contact) {
            Err(not_served) => AdvanceOutcome::NotServed(not_served),
            Ok(_) if self.ended(session) => AdvanceOutcome::SessionClosed,
            Ok(_) => self.granted(epoch, session),
        }
    }

    fn granted(&self, epoch: PrimaryEpoch, session: SessionId) -> AdvanceOutcome {
        AdvanceOutcome::Granted(self.ticket(epoch), self.clock_status(session))
    }

    /// Returns a ticket for the last record, which every in-sync replica must have before the
    /// response is sent.
    pub(crate) fn ticket(&self, epoch: PrimaryEpoch) -> Ticket {
        Ticket { epoch, lsn: self.last(), duplicate: false, rejection: None, staleness: None }
    }

    /// Returns the last round that shard 0 decided.
    ///
    /// # Errors
    /// Fails if this replica does not serve shard 0 in that epoch.
    pub fn decided(
        &self,
        epoch: PrimaryEpoch,
        contact: Contact,
    ) -> Result<(Ticket, Round), NotServed> {
        self.serving(epoch, contact)?;
        if self.id != CLOCK_SHARD {
            return Err(NotServed::Retry(RetryReason::NotReady));
        }
        Ok((self.ticket(epoch), self.state.clock_table().last_round().clone()))
    }

    fn ended(&self, session: SessionId) -> bool {
        self.state.dedup_table().closed().contains(session) || self.view.sessions.contains(session)
    }

    /// Ends a round that shard 0 has [decided](Shard::decided). The caller must have obtained
    /// `round` from shard 0. Only the first call for a round applies it.
    ///
    /// # Errors
    /// Fails if the round cannot be applied here now.
    pub fn end_round(
        &mut self,
        epoch: PrimaryEpoch,
        round: Round,
        contact: Contact,
    ) -> Result<Ticket, NotServed> {
        self.may_log(epoch, contact)?;
        if self.state.is_rewriting() {
            return Err(NotServed::Retry(RetryReason::NotReady));
        }
        if let Some(end) = self.state.resolve_round(round) {
            if self.id == CLOCK_SHARD {
                // Only this shard decides rounds. A round that it has not decided can be known
                // elsewhere only if this shard was rolled back.
                return Err(NotServed::Retry(RetryReason::NotReady));
            }
            self.append(Body::EndRound(end));
        }
        Ok(self.ticket(epoch))
    }

    /// Returns the status of a session.
    fn clock_status(&self, session: SessionId) -> ClockStatus {
        let clock_table = self.state.clock_table();
        let participant = clock_table.participants().get(&session).copied().unwrap_or_default();
        let later = clock_table
            .mode_changes()
            .iter()
            .filter(|mode_change| mode_change.since > participant.clock);
        let is_async = |consistency: &Consistency| !consistency.has_clocks();
        let consistency = clock_table.modes_at(participant.clock);
        ClockStatus {
            may_start: clock_table.may_start(session),
            clock: participant.clock,
            min_clock: clock_table.min_clock(),
            counted: participant.counted,
            effect: participant.effect,
            is_queued: clock_table.is_queued(session),
            done_workers: clock_table.roster().done_before(session),
            last_round: clock_table.last_round().clone(),
            may_leave: is_async(consistency)
                && later.map(|mode_change| &mode_change.consistency).all(is_async),
            consistency: consistency.clone(),
        }
    }

    /// Checks that a record requested by a client can be logged now.
    fn may_log(&self, epoch: PrimaryEpoch, contact: Contact) -> Result<(), NotServed> {
        self.serving(epoch, contact)?;
        if self.too_few_in_sync() {
            return Err(NotServed::Retry(RetryReason::TooFewInSync));
        }
        if self.log.bytes() >= self.log_bytes_max {
            return Err(NotServed::Retry(RetryReason::Overloaded));
        }
        Ok(())
    }

    /// Makes all replicas drop the contributions of closed sessions to the open round, by logging
    /// the close record again.
    pub fn drop_closed_contributions(&mut self) {
        if matches!(self.role, Role::Primary(_)) && self.state.contributed().1 > 0 {
            self.append(Body::Close(self.state.dedup_table().closed().clone()));
        }
    }

    /// Logs the decisions that follow from the clocks: mode changes that are in the view but not
    /// yet in the log, and rounds that are due. They depend only on logged records, so a new
    /// primary makes the decisions that the old one could not log. A round waits for the end of a
    /// rewrite.
    pub(super) fn decide(&mut self) {
        if self.id != CLOCK_SHARD || !matches!(self.role, Role::Primary(_)) {
            return;
        }
        let clock_table = self.state.clock_table();
        if self.view.consistency != *clock_table.newest_modes() {
            let since = clock_table.mode_change_boundary();
            let consistency = self.view.consistency.clone();
            self.append(Body::ModeChange(ModeChange { since, consistency }));
        }
        while !self.state.is_rewriting()
            && let Some(end) =
                self.state.clock_table().due_round().and_then(|due| self.state.resolve_round(due))
        {
            self.append(Body::EndRound(end));
        }
    }
}
