//! The worker's side of the clock protocol (docs/internals/protocol.md 7). A worker reports its
//! clock to shard 0 of the job, waits there until it may start a step, and announces the end of
//! each round to all shards.

pub(crate) mod ramp;
pub(crate) mod round;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use downpour_core::cluster::view::JobView;
use downpour_core::id::{PrimaryEpoch, ServerRef, ShardId};
use downpour_core::protocol::clocks::{CLOCK_SHARD, RoundEffect};
use downpour_core::protocol::consistency::{Consistency, Mode};
use downpour_core::protocol::roster::{Membership, Presence, Stage};
use downpour_proto::access::Role;
use downpour_proto::transport::grpc;
use downpour_proto::v1::advance_response::Result as AdvanceResult;
use downpour_proto::v1::clock_client::ClockClient;
use downpour_proto::v1::round_part_response::Result as RoundResult;
use downpour_proto::{convert, v1};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use crate::backoff::Backoff;
use crate::control::state::JobState;
use crate::control::watch::JobWatch;
use crate::error::retry_reason;
use crate::push::context::StepRound;
use crate::{Error, Session};
use round::{Patience, Warnings};

/// The duration of one long poll while waiting for other workers.
const WAIT_MS: u32 = 5_000;
/// The timeout of one attempt, on top of the long poll. After it the request is retried, possibly
/// on another server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(2), max: Duration::from_millis(200) };
/// The number of consecutive failures after which the routing table is suspected to be stale.
const ATTEMPTS_BEFORE_REFRESH: u32 = 4;

/// A worker's clock.
///
/// Create one per training loop, and use only one at a time. Call [`Clock::leave`] after the last
/// step, and before waiting on other workers (for the last tasks of an epoch, for example), because
/// they would otherwise wait for this one. If the clock is dropped without leaving, the others wait
/// until its session ends.
pub struct Clock {
    session: Session,
    servers: HashMap<ServerRef, ClockClient<Channel>>,
    /// This worker's entry in the clock table of shard 0. `None` while the job does not use clocks.
    participant: Option<Participant>,
    /// The last round whose end was announced to all shards.
    announced_round: u64,
    /// The effect of that round, and what it has measured, summed over the shards.
    announced_effect: RoundEffect,
    measured: f64,
    /// The latest response to [`Clock::start_step`], until this worker leaves.
    granted: Option<StepInfo>,
    /// The worker's seat. A loop that starts in another mode than fixed rounds does not ask for the
    /// other workers, because some may have left for good by the time that the mode changes.
    membership: Option<Membership>,
    /// What the worker has left its seat with, unless it has started a step since.
    left: Option<Participant>,
    waited: Duration,
    warnings: Warnings,
}

#[derive(Clone, Copy, Debug, Default)]
struct Participant {
    /// The participant id within the session, starting at 1.
    id: u64,
    /// The clock in the latest response from shard 0.
    clock: u64,
    /// The number of steps outside rounds that finished since that response. `None` if such steps
    /// do not count, because they started before rounds took effect or before the mode was known.
    unreported: Option<u64>,
    /// The round that the last step contributed to, until its outcome is known.
    contributed: Option<u64>,
    /// Whether a shard had already closed that round. If so, the step is reported as having
    /// contributed nothing.
    late: bool,
    /// Whether a request to leave may have been sent.
    leaving: bool,
    /// What the worker wants round `contributed` to do.
    vote: RoundEffect,
    /// Whether rounds go on waiting for a worker that is leaving.
    presence: Presence,
    /// The stage that it leaves in.
    stage: Stage,
}

/// What shard 0 knows of a member of fixed rounds between two of its votes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    participant: Option<Participant>,
    membership: Option<Membership>,
}

impl Participant {
    /// Returns the participant for the next step. One that may have left gets a new id, because
    /// shard 0 ignores ids that have left.
    fn for_next_step(before: Option<Participant>, participant_ids: &AtomicU64) -> Participant {
        match before {
            Some(participant) if !participant.leaving => participant,
            previous => {
                let number = participant_ids.fetch_add(1, Ordering::Relaxed) + 1;
                Participant {
                    id: number,
                    unreported: None,
                    leaving: false,
                    ..previous.unwrap_or_default()
                }
            }
        }
    }

    /// Returns the clock to report. Steps outside rounds are reported one at a time, because rounds
    /// may take effect after any of them. A worker that skipped past an open round would let shard
    /// 0 end the next round before every shard knew that the first had ended, and shards would drop
    /// contributions that shard 0 had counted.
    fn clock_to_report(&self) -> u64 {
        self.contributed.unwrap_or_else(|| self.clock + self.unreported.unwrap_or_default().min(1))
    }

    /// Records the response from shard 0: this worker's clock, and whether rounds are in effect at
    /// that clock.
    fn on_response(&mut self, clock: u64, in_rounds: bool) {
        let left = self.unreported.map_or(0, |ended| ended.saturating_sub(1));
        self.clock = clock;
        self.unreported = (!in_rounds).then_some(left);
    }
}

/// Describes a step that may start.
#[derive(Clone, Debug, Default)]
pub struct StepInfo {
    /// This worker's clock in the job, or `None` if the job does not use clocks.
    pub clock: Option<u64>,
    /// The number of steps that this worker is ahead of the slowest one.
    pub ahead: u64,
    /// The consistency modes in effect for this step.
    pub consistency: Consistency,
    /// Whether the previous step's contributions were counted, or `None` if that step was not in a
    /// round.
    pub counted: Option<bool>,
    /// The effect of the round that counted the previous step.
    pub effect: RoundEffect,
}

impl StepInfo {
    /// Returns true if the step is in a round that waits for all of its members. It then ends with
    /// [`Clock::end_round`].
    #[must_use]
    pub fn is_in_fixed_round(&self) -> bool {
        self.clock.is_some() && self.consistency.has_fixed_rounds()
    }

    /// Returns the round that this step contributes to, or `None` if no mode is synchronous.
    #[must_use]
    pub fn round(&self, view: &JobView) -> Option<StepRound> {
        let number = self.clock? + 1;
        let sync = |mode| matches!(mode, Mode::Sync { .. });
        let contributing = view.variables.iter().filter(|one| sync(self.consistency.of(one)));
        let variables: BTreeSet<_> = contributing.map(|variable| variable.id).collect();
        self.consistency
            .backup_workers()
            .map(|_| StepRound { number, variables: Arc::new(variables) })
    }
}

/// The reason that an attempt failed.
enum AttemptError {
    /// The shard has a new primary, which can be tried immediately.
    Moved,
    Retryable(String),
    Fatal(Error),
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        match Error::permanent("advance the clock", &status) {
            Some(error) => AttemptError::Fatal(error),
            None => AttemptError::Retryable(status.message().to_owned()),
        }
    }
}

impl Clock {
    /// Creates a clock for a session that is about to train.
    #[must_use]
    pub fn new(session: &Session) -> Self {
        let is_fixed = session.state().view.consistency.has_fixed_rounds();
        let membership = session.0.options.rounds.membership;
        let membership =
            membership.map(|own| if is_fixed { own } else { Membership { workers: 0, ..own } });
        Clock {
            session: session.clone(),
            servers: HashMap::new(),
            participant: None,
            announced_round: 0,
            announced_effect: RoundEffect::Update,
            measured: 0.0,
            granted: None,
            membership,
            left: None,
            waited: Duration::ZERO,
            warnings: Warnings::default(),
        }
    }

    /// Returns true if the job does not use clocks. [`Clock::start_step`] then returns immediately,
    /// without an RPC.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.participant.is_none() && !self.session.state().view.consistency.has_clocks()
    }

    /// Returns true if the current or the next step is in a round that waits for all its members.
    #[must_use]
    pub fn has_fixed_rounds(&self) -> bool {
        match &self.granted {
            Some(granted) => granted.is_in_fixed_round(),
            None => self.session.state().view.consistency.has_fixed_rounds(),
        }
    }

    /// Records that a step has finished and all its pushes are acknowledged. `round` is the step's
    /// round, if any.
    ///
    /// Set `late` if the step must not count: it pushed nothing, or a shard
    /// [dropped](crate::PushOutcome::late) its contribution. This applies even if shard 0 was
    /// rolled back and has reopened the round.
    pub fn finish_step(&mut self, round: Option<u64>, late: bool) {
        let Some(participant) = &mut self.participant else { return };
        match round {
            Some(_) => (participant.contributed, participant.late) = (round, late),
            None => participant.unreported = participant.unreported.map(|ended| ended + 1),
        }
    }

    /// Returns true if the outcome of the last step's contributions is not known yet.
    /// [`Clock::start_step`] reports it.
    #[must_use]
    pub fn awaits_round(&self) -> bool {
        self.participant.is_some_and(|participant| participant.contributed.is_some())
    }

    /// Returns the total time that steps have waited for other workers.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.waited
    }

    /// Waits until the next step may start. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the session has ended, if no server responds before the session's deadline, or with
    /// [`Error::RoundTimeout`].
    pub async fn start_step(&mut self) -> Result<StepInfo, Error> {
        if self.is_idle() {
            return Ok(StepInfo::default());
        }
        // No round takes effect without this worker, so the last response still holds.
        if let Some(granted) = &self.granted
            && granted.is_in_fixed_round()
            && !self.awaits_round()
        {
            return Ok(StepInfo { counted: None, ..granted.clone() });
        }
        let started = Instant::now();
        let mut patience = Patience::new();
        self.left = None;
        // Store the participant now: if this future is dropped, shard 0 may already have registered
        // it, and it must leave later.
        let mut participant =
            Participant::for_next_step(self.participant, self.session.participant_ids());
        self.participant = Some(participant);
        let mut retrier = Retrier::new(&self.session, "announce the end of a round");
        let (grant, consistency) = loop {
            let mut grant = self.advance().await?;
            let consistency = grant.consistency.take().unwrap_or_default();
            let consistency = Consistency::try_from(consistency)?;
            participant.on_response(grant.clock, consistency.backup_workers().is_some());
            self.participant = Some(participant);
            let more = participant.unreported.is_some_and(|ended| ended > 0);
            if more || !grant.may_start {
                patience.check(&self.session, &grant).await?;
                retrier = Retrier::new(&self.session, "announce the end of a round");
                continue;
            }
            let number = grant.last_round.as_ref().map_or(0, |round| round.number);
            if number <= self.announced_round {
                break (grant, consistency);
            }
            // If some shards cannot confirm the round with shard 0, query shard 0 again: it may
            // have been rolled back to before this round.
            if let Some(others) = self.announce_round_end(number, &mut retrier).await? {
                let round = grant.last_round.clone().unwrap_or_default();
                self.announced_effect = convert::clock::round_effect(round.effect)?;
                self.measured = f64::from_bits(round.measured_bits) + others;
                self.announced_round = number;
                break (grant, consistency);
            }
        };
        self.waited += started.elapsed();
        self.warnings.report_done(&grant.done_workers);
        let counted =
            participant.contributed.map(|round| grant.counted == round && !participant.late);
        self.participant = Some(Participant {
            contributed: None,
            late: false,
            vote: RoundEffect::Update,
            ..participant
        });
        if grant.may_leave && counted.is_none() {
            self.leave().await?;
            return Ok(StepInfo::default());
        }
        let granted = StepInfo {
            clock: Some(grant.clock),
            ahead: grant.clock.saturating_sub(grant.min_clock),
            consistency,
            counted,
            effect: convert::clock::round_effect(grant.effect)?,
        };
        let entry = Entry { participant: self.participant, membership: self.membership };
        *self.session.0.entry.lock() = granted.is_in_fixed_round().then_some(entry);
        Ok(self.granted.insert(granted).clone())
    }

    /// Repeats the last report of a session that is a member of fixed rounds.
    ///
    /// A reloaded shard 0 knows no members, so the first to vote would end a round alone. Workers
    /// that wait for each other elsewhere must all make this call before any of them votes.
    ///
    /// # Errors
    /// See [`Clock::start_step`].
    pub async fn rejoin(session: &Session) -> Result<(), Error> {
        let entry = *session.0.entry.lock();
        let Some(Entry { participant, membership }) = entry else { return Ok(()) };
        let mut clock = Clock { participant, membership, ..Clock::new(session) };
        clock.advance().await.map(drop)
    }

    /// Leaves the clock table, so that other workers no longer wait for this one.
    ///
    /// # Errors
    /// See [`Clock::start_step`].
    pub async fn leave(&mut self) -> Result<(), Error> {
        if self.participant.is_none() && !self.is_waiting() {
            return Ok(());
        }
        self.leave_as(Presence::Away).await
    }

    /// Leaves the clock table. If the worker has a seat, `presence` tells fixed rounds whether to
    /// wait for it, even if it has not taken a step.
    ///
    /// # Errors
    /// See [`Clock::start_step`].
    pub async fn leave_as(&mut self, presence: Presence) -> Result<(), Error> {
        self.leave_in(self.session.stage(), presence).await
    }

    /// Leaves the clock table, because the worker has no batch in `stage`. The fixed rounds of a
    /// later stage wait until it starts a step, or calls this method again.
    ///
    /// # Errors
    /// See [`Clock::start_step`].
    pub async fn wait_in(&mut self, stage: Stage) -> Result<(), Error> {
        self.leave_in(stage, Presence::Waiting).await
    }

    fn is_waiting(&self) -> bool {
        self.left.is_some_and(|left| left.presence == Presence::Waiting)
    }

    async fn leave_in(&mut self, stage: Stage, presence: Presence) -> Result<(), Error> {
        // Otherwise the shards would add the worker's next contribution to the one that they have.
        if self.has_fixed_rounds() && self.awaits_round() {
            self.set_vote(RoundEffect::Cancel);
            self.advance().await?;
        }
        if self.granted.take().is_some() {
            *self.session.0.entry.lock() = None;
        }
        let is_known =
            self.left.is_some_and(|left| (left.presence, left.stage) == (presence, stage));
        let has_news = self.membership.is_some() && self.has_fixed_rounds() && !is_known;
        if self.participant.is_none() && !has_news {
            return Ok(());
        }
        let new = || Participant::for_next_step(None, self.session.participant_ids());
        // A new id would also remove a loop that the program runs while this one waits.
        let waiting = self.left.filter(|_| self.is_waiting() && presence == Presence::Waiting);
        let participant = self.participant.or(waiting).unwrap_or_else(new);
        // Set this first, in case the future is dropped before the response arrives.
        self.participant = Some(Participant { leaving: true, presence, stage, ..participant });
        self.advance().await?;
        self.left = self.participant.take();
        Ok(())
    }

    /// Reports the clock to shard 0 and long-polls for a step grant.
    async fn advance(&mut self) -> Result<v1::StepGrant, Error> {
        let participant = self.participant.unwrap_or_default();
        let mut retrier = Retrier::new(&self.session, "advance the clock");
        let cancels = participant.vote == RoundEffect::Cancel;
        let stage = if participant.leaving { participant.stage } else { self.session.stage() };
        let membership = self.membership.map(|own| Membership { stage, ..own });
        let round_timeout = self.session.0.options.rounds.timeout;
        let wait_ms = round_timeout.as_millis().clamp(100, WAIT_MS.into()) as u32;
        loop {
            let state = self.session.state();
            let result = match self.server(&state, CLOCK_SHARD) {
                Ok((server, epoch, mut client)) => {
                    let request = v1::AdvanceRequest {
                        job: self.session.job().0,
                        incarnation: server.incarnation.0,
                        epoch: epoch.0,
                        session: self.session.id().0,
                        view_version: state.view.version,
                        clock: participant.clock_to_report(),
                        contributes: participant.contributed.is_some()
                            && (cancels || !participant.late),
                        leaves: participant.leaving,
                        wait_ms,
                        participant_id: participant.id,
                        vote: v1::RoundEffect::from(participant.vote).into(),
                        membership: membership.map(Into::into),
                        presence: v1::Presence::from(participant.presence).into(),
                    };
                    let within = ATTEMPT_TIMEOUT + Duration::from_millis(WAIT_MS.into());
                    let calls = async {
                        match timeout(within, client.advance(request)).await {
                            Ok(response) => Ok(response?.into_inner()),
                            Err(_) => Err(AttemptError::Retryable("request timed out".into())),
                        }
                    };
                    retrier.unless_closed(calls).await?.and_then(|reply| self.parse_advance(reply))
                }
                Err(failed) => Err(failed),
            };
            match result {
                Ok(grant) => return Ok(grant),
                Err(failed) => retrier.wait(self.session.watched(), failed).await?,
            }
        }
    }

    fn parse_advance(&self, reply: v1::AdvanceResponse) -> Result<v1::StepGrant, AttemptError> {
        match reply.result {
            Some(AdvanceResult::Grant(grant)) => Ok(grant),
            Some(AdvanceResult::Redirect(redirect)) => Err(self.on_redirect(CLOCK_SHARD, redirect)),
            Some(AdvanceResult::Retry(retry)) => {
                Err(AttemptError::Retryable(retry_reason(retry.reason()).into()))
            }
            Some(AdvanceResult::SessionClosed(_)) => {
                Err(AttemptError::Fatal(Error::SessionClosed(self.session.id())))
            }
            None => Err(AttemptError::Retryable("response has no result".into())),
        }
    }

    /// Announces the end of a round to every shard except shard 0. Returns the sum of what they
    /// have measured, or `None` if some have not accepted it after several attempts.
    async fn announce_round_end(
        &mut self,
        number: u64,
        retrier: &mut Retrier,
    ) -> Result<Option<f64>, Error> {
        // All members must add these in the same order.
        let mut measured = BTreeMap::new();
        let shards = (0..self.session.state().view.spec.shards).map(ShardId);
        let mut left: BTreeSet<ShardId> = shards.filter(|shard| *shard != CLOCK_SHARD).collect();
        for _ in 0..ATTEMPTS_BEFORE_REFRESH {
            let state = self.session.state();
            let mut last = AttemptError::Retryable(String::from("no shard has a primary"));
            let mut requests: BTreeMap<ServerRef, (ClockClient<Channel>, Vec<v1::RoundPart>)> =
                BTreeMap::new();
            for shard in &left {
                match self.server(&state, *shard) {
                    Ok((server, epoch, client)) => {
                        let part = v1::RoundPart { shard: shard.0, epoch: epoch.0 };
                        requests.entry(server).or_insert((client, Vec::new())).1.push(part);
                    }
                    Err(failed) => last = failed,
                }
            }
            let job = self.session.job().0;
            let calls = requests.into_iter().map(|(server, (mut client, parts))| async move {
                let round = Some(v1::Round { number, ..Default::default() });
                let incarnation = server.incarnation.0;
                let request = v1::EndRoundRequest { job, incarnation, round, parts };
                match timeout(ATTEMPT_TIMEOUT, client.end_round(request)).await {
                    Ok(response) => Ok(response?.into_inner()),
                    Err(_) => Err(AttemptError::Retryable("request timed out".into())),
                }
            });
            for reply in retrier.unless_closed(join_all(calls)).await? {
                match reply {
                    Ok(reply) => {
                        for part in reply.parts {
                            match self.parse_round_end(&part) {
                                Ok(()) => {
                                    left.remove(&ShardId(part.shard));
                                    measured.insert(part.shard, f64::from_bits(part.measured_bits));
                                }
                                Err(failed) => last = failed,
                            }
                        }
                    }
                    Err(failed) => last = failed,
                }
            }
            if left.is_empty() {
                return Ok(Some(measured.values().sum()));
            }
            retrier.wait(self.session.watched(), last).await?;
        }
        Ok(None)
    }

    fn parse_round_end(&self, part: &v1::RoundPartResponse) -> Result<(), AttemptError> {
        match &part.result {
            Some(RoundResult::Done(true)) => Ok(()),
            Some(RoundResult::Redirect(redirect)) => {
                Err(self.on_redirect(ShardId(part.shard), *redirect))
            }
            Some(RoundResult::Retry(retry)) => {
                Err(AttemptError::Retryable(retry_reason(retry.reason()).into()))
            }
            Some(RoundResult::Done(false)) | None => {
                Err(AttemptError::Retryable("response has no result".into()))
            }
        }
    }

    fn on_redirect(&self, shard: ShardId, redirect: v1::Redirect) -> AttemptError {
        let primary = redirect.primary.map(|primary| convert::server("primary", Some(primary)));
        let Ok(primary) = primary.transpose() else {
            return AttemptError::Retryable("redirect names an invalid primary".into());
        };
        let mut changed = false;
        self.session.watched().update(|state| {
            changed = state.apply_redirect(shard, PrimaryEpoch(redirect.epoch), primary);
            changed
        });
        if changed {
            AttemptError::Moved
        } else {
            AttemptError::Retryable(format!("shard {shard} is not on this server"))
        }
    }

    /// Returns a shard's primary, its epoch and a client for it.
    fn server(
        &mut self,
        state: &JobState,
        shard: ShardId,
    ) -> Result<(ServerRef, PrimaryEpoch, ClockClient<Channel>), AttemptError> {
        let route = state.route(shard);
        let no_primary = || AttemptError::Retryable(format!("shard {shard} has no known primary"));
        let server = route.primary.ok_or_else(no_primary)?;
        let address = state.address(server).ok_or_else(no_primary)?;
        if let Some(client) = self.servers.get(&server) {
            return Ok((server, route.epoch, client.clone()));
        }
        let channel = grpc::channel(address, Role::Server);
        let channel = channel.map_err(|invalid| AttemptError::Retryable(invalid.to_string()))?;
        let client = ClockClient::new(channel);
        self.servers.retain(|server, _| state.address(*server).is_some());
        self.servers.insert(server, client.clone());
        Ok((server, route.epoch, client))
    }
}

/// The retry state of one operation, bounded by the session's deadline.
struct Retrier {
    what: &'static str,
    timeout: Duration,
    deadline: Instant,
    attempts: u32,
    seed: u64,
    changes: watch::Receiver<Arc<JobState>>,
    closed: watch::Receiver<Option<Error>>,
}

impl Retrier {
    fn new(session: &Session, what: &'static str) -> Self {
        let within = session.deadline();
        Retrier {
            what,
            timeout: within,
            deadline: Instant::now() + within,
            attempts: 0,
            seed: session.id().0,
            changes: session.watch(),
            closed: session.watch_end(),
        }
    }

    /// Runs `work`, or fails if the session ends first.
    async fn unless_closed<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Error> {
        let done = tokio::select! {
            biased;
            over = self.closed.wait_for(Option::is_some) => Err(over.ok().and_then(|over| over.clone())),
            done = work => Ok(done),
        };
        done.map_err(|over| over.unwrap_or(Error::JobDeleted))
    }

    /// Waits before the next attempt, until the backoff elapses or the job's state changes.
    async fn wait(&mut self, watched: &JobWatch, failed: AttemptError) -> Result<(), Error> {
        let last = match failed {
            AttemptError::Moved => return Ok(()),
            AttemptError::Fatal(error) => return Err(error),
            AttemptError::Retryable(last) => last,
        };
        // Shard 0 defers all reports for as long as a reshard takes.
        if watched.current().view.requests.barrier().is_some() {
            self.deadline = Instant::now() + self.timeout;
        }
        if Instant::now() >= self.deadline {
            return Err(Error::Deadline { what: self.what, timeout: self.timeout, last });
        }
        self.attempts += 1;
        if self.attempts.is_multiple_of(ATTEMPTS_BEFORE_REFRESH) {
            watched.refresh();
        }
        let pause = BACKOFF.delay(self.seed, self.attempts);
        self.changes.mark_unchanged();
        let mut changes = self.changes.clone();
        self.unless_closed(async {
            tokio::select! {
                () = sleep(pause) => {}
                _ = changes.changed() => {}
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn participant_that_may_have_left_gets_a_new_id() {
        let participant_ids = AtomicU64::new(0);
        let mut participant = Participant::for_next_step(None, &participant_ids);
        assert_eq!((participant.id, participant.clock), (1, 0));
        participant.clock = 27;
        assert_eq!(Participant::for_next_step(Some(participant), &participant_ids).id, 1);
        participant.leaving = true;
        let participant = Participant::for_next_step(Some(participant), &participant_ids);
        assert_eq!((participant.id, participant.clock, participant.leaving), (2, 27, false));
        assert_eq!(Participant::for_next_step(None, &participant_ids).id, 3);
    }

    #[test]
    fn steps_outside_rounds_are_reported_one_at_a_time() {
        let reported = |rounds_since: u64| {
            let mut participant =
                Participant { clock: 4, unreported: Some(3), ..Participant::default() };
            let mut reported = Vec::new();
            while participant.unreported.is_some_and(|ended| ended > 0) {
                reported.push(participant.clock_to_report());
                participant.on_response(
                    participant.clock_to_report(),
                    participant.clock_to_report() >= rounds_since,
                );
            }
            reported
        };
        assert_eq!(reported(u64::MAX), [5, 6, 7]);
        assert_eq!(reported(6), [5, 6]);
    }
}
