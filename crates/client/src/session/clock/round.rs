//! A member's side of a round without backup workers (docs/internals/protocol.md 7.18 and 7.19).

use std::time::Duration;

use downpour_core::protocol::clocks::RoundEffect;
use downpour_core::protocol::roster::{Membership, Stage};
use downpour_proto::v1;
use tokio::time::Instant;

use super::Clock;
use crate::push::PushOutcome;
use crate::push::context::StepRound;
use crate::{Error, Session};

/// The interval between the warnings of a member that waits for others.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The most members that a message names.
const NAMES_MAX: usize = 8;

/// How a session takes part in rounds without backup workers.
#[derive(Clone, Copy, Debug)]
pub struct RoundOptions {
    /// The worker's seat. Without one, rounds wait for it only while it has a [`Clock`] that has
    /// started a step. Default: none.
    pub membership: Option<Membership>,
    /// How long a round may wait for a member. Default: 30 minutes, as in `torch.distributed`.
    pub timeout: Duration,
}

impl Default for RoundOptions {
    fn default() -> Self {
        Self { membership: None, timeout: Duration::from_secs(30 * 60) }
    }
}

/// The result of [`Clock::end_round`].
#[derive(Debug)]
pub struct RoundEnd {
    /// What the round has done. It is [`RoundEffect::Cancel`] if the job has left fixed rounds
    /// before one could measure or skip the step.
    pub effect: RoundEffect,
    /// After [`RoundEffect::Measure`], the squared L2 norm of the mean of the contributions. After
    /// [`RoundEffect::Weigh`], the mean of their sample weights. All members get the same bits.
    pub measured: f64,
    /// The outcome of the last push, if there was one.
    pub push: Option<PushOutcome>,
}

impl Session {
    /// Records that this worker knows of a stage. Its next rounds wait for the members that have
    /// said only of earlier stages that they have [no batch](Clock::wait_in) in them.
    pub fn advance_stage(&self, stage: Stage) {
        let mut known = self.0.stage.lock();
        *known = stage.max(*known);
    }

    /// Returns [`SessionOptions::rounds`](crate::SessionOptions::rounds).
    #[must_use]
    pub fn round_options(&self) -> RoundOptions {
        self.0.options.rounds
    }

    pub(super) fn stage(&self) -> Stage {
        *self.0.stage.lock()
    }
}

impl Clock {
    /// Contributes to the current [fixed round](super::StepInfo::is_in_fixed_round), and waits
    /// until a round has counted the contribution.
    ///
    /// `push` sends the gradients to the given round, unless the `vote` is to wait. It is
    /// called again after a round that did not count them, which has not changed the model. Its
    /// second argument is then true, and it must leave out the variables that are not in the round.
    ///
    /// A checkpoint barrier cancels the round, because it may wait for a member that has already
    /// stopped. The caller must therefore hold no [guard](Session::start_work).
    ///
    /// # Errors
    /// Fails as `push` and [`Clock::start_step`] do.
    pub async fn end_round<F, E>(
        &mut self,
        vote: RoundEffect,
        mut push: impl FnMut(Option<StepRound>, bool) -> F,
    ) -> Result<RoundEnd, E>
    where
        F: Future<Output = Result<PushOutcome, E>>,
        E: From<Error>,
    {
        let session = self.session.clone();
        let mut is_repeat = false;
        loop {
            let step = self.start_step().await?;
            if vote != RoundEffect::Update && !step.is_in_fixed_round() {
                return Ok(RoundEnd { effect: RoundEffect::Cancel, measured: 0.0, push: None });
            }
            if session.barrier_requested() {
                session.resumed().await;
            }
            let _work = session.start_work().await?;
            let round = step.round(&session.state().view);
            let number = round.as_ref().map(|round| round.number);
            let outcome = match vote {
                RoundEffect::Wait => None,
                _ => Some(push(round, is_repeat).await?),
            };
            self.finish_step(number, outcome.as_ref().is_some_and(PushOutcome::late));
            if number.is_none() {
                return Ok(RoundEnd { effect: vote, measured: 0.0, push: outcome });
            }
            self.set_vote(vote);
            let ended = tokio::select! {
                biased;
                next = self.start_step() => Some(next),
                () = session.wait_for_barrier_request() => None,
            };
            let next = match ended {
                Some(next) => next?,
                None => {
                    self.set_vote(RoundEffect::Cancel);
                    self.start_step().await?
                }
            };
            if next.counted == Some(true) {
                return Ok(RoundEnd {
                    effect: next.effect,
                    measured: self.measured,
                    push: outcome,
                });
            }
            self.warnings.report_outvoted(self.announced_effect);
            is_repeat = true;
        }
    }

    pub(super) fn set_vote(&mut self, vote: RoundEffect) {
        if let Some(participant) = &mut self.participant {
            participant.vote = vote;
        }
    }
}

/// The warnings about rounds that differ from `DistributedDataParallel`. A loop gives each once.
#[derive(Default)]
pub(super) struct Warnings {
    has_reported_done: bool,
    has_reported_outvoted: bool,
}

impl Warnings {
    /// Names the workers that had ended before this one took its first step.
    pub(super) fn report_done(&mut self, workers: &[u32]) {
        if workers.is_empty() || std::mem::replace(&mut self.has_reported_done, true) {
            return;
        }
        let names = list(workers.iter().map(|at| format!("worker-{at}")).collect());
        tracing::warn!(
            "synchronous rounds do not wait for {names}, which finished before this worker began; \
             if the whole run was restarted, its first rounds may lack these workers"
        );
    }

    /// Reports that a round with this effect has not counted the worker's vote.
    fn report_outvoted(&mut self, effect: RoundEffect) {
        let action = match effect {
            RoundEffect::Measure => "clipped its gradient",
            RoundEffect::Weigh => "divided its first sample weights",
            RoundEffect::Update
            | RoundEffect::Overflow
            | RoundEffect::Wait
            | RoundEffect::Cancel => return,
        };
        if !std::mem::replace(&mut self.has_reported_outvoted, true) {
            tracing::warn!(
                "another member of a synchronous round has {action} without this worker, so their \
                 gradients may be scaled differently; all workers should make the same calls"
            );
        }
    }
}

/// Bounds the wait for the members of a round.
pub(super) struct Patience {
    /// The last round that has ended.
    round: Option<u64>,
    since: Instant,
    warnings: u32,
}

impl Patience {
    pub(super) fn new() -> Self {
        Self { round: None, since: Instant::now(), warnings: 0 }
    }

    /// Fails if the same round has waited for too long, according to a response that has not let
    /// the next step start.
    pub(super) async fn check(
        &mut self,
        session: &Session,
        grant: &v1::StepGrant,
    ) -> Result<(), Error> {
        let round = grant.last_round.as_ref().map_or(0, |round| round.number);
        let has_moved = self.round.replace(round).is_some_and(|previous| previous != round);
        let is_awaited = !grant.awaited_workers.is_empty() || !grant.awaited_sessions.is_empty();
        let is_stopped = session.paused() || session.barrier_requested() || session.is_held_back();
        if has_moved || !is_awaited || is_stopped {
            self.since = Instant::now();
            self.warnings = 0;
            return Ok(());
        }
        let waited = self.since.elapsed();
        let timeout = session.0.options.rounds.timeout;
        if waited >= timeout {
            return Err(Error::RoundTimeout { members: awaited(session, grant).await, timeout });
        }
        if waited >= WARNING_INTERVAL * (self.warnings + 1) {
            self.warnings += 1;
            let members = awaited(session, grant).await;
            tracing::warn!("a synchronous round has waited {} s for {members}", waited.as_secs());
        }
        Ok(())
    }
}

/// Names the members that a round waits for.
async fn awaited(session: &Session, grant: &v1::StepGrant) -> String {
    let job = session.state().view.spec.name.clone();
    let status = Box::pin(session.0.coordinators.brief_status(&job, true)).await;
    let open = status.ok().flatten().unwrap_or_default().sessions;
    let mut names = Vec::from_iter(grant.awaited_workers.iter().map(|at| format!("worker-{at}")));
    for id in &grant.awaited_sessions {
        let known = open.iter().find(|other| other.session == *id);
        names.push(known.map_or_else(|| format!("session {id}"), |known| known.name.clone()));
    }
    list(names)
}

fn list(mut names: Vec<String>) -> String {
    if names.len() > NAMES_MAX {
        let others = names.split_off(NAMES_MAX).len();
        names.push(format!("and {others} more"));
    }
    names.join(", ")
}
