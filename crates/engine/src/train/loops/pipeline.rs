//! The training pipeline between the reader thread and the caller. It prefetches parameters and
//! pushes gradients in the background.
//!
//! At most `depth` steps are open. The pull of step t starts once the push of step t − depth is
//! acknowledged, and the pulls and pushes of different steps otherwise overlap. Step t therefore
//! sees **at least** this worker's pushes up to t − depth, and possibly later ones. With depth 1, a
//! step sees all of this worker's earlier pushes.
//!
//! A training loop chooses its depth unless it is given one (`overlap`), and applies the pushes
//! that a pull missed to its values (`replay`). Evaluations do neither.
//!
//! At depth 1, a worker that shares a remote cluster with others still pulls while its last push
//! is on its way. That uses both directions of its link, and adds one step to the staleness.
//!
//! If the job uses clocks (docs/concepts/consistency.md), a batch also waits for the other workers
//! before its pull, while earlier steps continue. Steps that contribute to synchronous rounds run
//! one at a time at any depth, and a batch whose contribution arrives too late is trained again.
//! Other workers wait for this one only while it has work: when it has no task or is paused, it
//! leaves the clock table.
//!
//! A round without backup workers has fixed members (`rounds`). It ends with a push, not with a
//! skipped step, and a worker leaves it only when it has no batch.
//!
//! A step outside a round also waits for a slot of the job's ramp, and holds it until its push is
//! acknowledged. A step without a push passes its slot on, because its gradients may accumulate.
//!
//! A checkpoint barrier contains only complete steps: no new step starts, and the session reaches
//! the barrier once none is open. With a task queue it contains only complete tasks, which
//! `job::tasks` ensures. A fixed round instead stops at its push, because a member that started no
//! step might keep the others from finishing theirs.

mod commands;
mod scheduler;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use downpour_client::{
    Clock, DenseCache, PullOptions, PullPosition, PushOutcome, Ramp, Session, Slot, StepInfo,
    StepRound, WorkGuard,
};
use downpour_core::id::VariableId;
use downpour_core::protocol::dedup::{Rejection, RejectionReason};
use downpour_core::protocol::progress::JobProgress;
use downpour_core::protocol::roster::{Presence, Stage};
use downpour_node::trace::Span;
use futures::StreamExt as _;
use futures::stream::{FuturesOrdered, FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::progress::{Batch, Progress};
use super::reader::ReaderEvent;
use super::rounds::Member;
use crate::asynchrony::Asynchrony;
use crate::batch::{Buffer, PreparedBatch, pull_batch};
use crate::connection::{InFlight, InFlightGuard, with_session_error};
use crate::tasks::{KnownProgress, StepEnd};
use crate::train::reports::traces;
use crate::train::step::replay::{Basis, KeysInFlight};
use crate::{Error, Result};
pub(crate) use commands::{Command, LookupCommand, RoundCommand};
pub(super) use scheduler::clock_after;
use scheduler::{Conditions, Scheduler};

/// Time allowed for a failed loop to leave the clock table, so that other workers stop waiting for
/// it.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A batch with its pulled parameters, ready to become a step.
#[derive(Debug)]
pub(crate) struct LoadedBatch {
    /// The clock of the step.
    pub(crate) clock: u64,
    /// The number of the batch, which starts at the loop's first clock.
    pub(crate) number: u64,
    pub(crate) prepared: PreparedBatch,
    /// The rows of the batch's unique keys.
    pub(crate) rows: Buffer,
    /// The dense variables. The caller returns the cache for reuse.
    pub(crate) dense: Option<DenseCache>,
    /// `None` if the pull can miss no push of this worker.
    pub(crate) basis: Option<Basis>,
    /// The job's progress at the time of the pull, in a training loop.
    pub(crate) job_progress: JobProgress,
    /// Whether the step contributes to a synchronous round.
    pub(crate) is_in_round: bool,
    /// Whether that round waits for all of its members.
    pub(crate) is_in_fixed_round: bool,
    /// The start of the pull.
    pub(crate) started: Instant,
    /// The session's [revision](Session::revision) at that time.
    pub(crate) began: u64,
    /// How much earlier the pull could have started if the batch had been read.
    pub(crate) read_delay: Duration,
    /// The outcomes of pushes acknowledged since the previous batch.
    pub(crate) finished: Vec<PushStats>,
    /// The context of the step's span. Empty unless the step is sampled.
    pub(crate) traceparent: Bytes,
}

/// The outcome of an acknowledged push.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PushStats {
    /// Number of records applied between the step's pull and its push, averaged over the shards it
    /// touched.
    pub(crate) staleness: f64,
    /// How many of those were this worker's. `None` if the step did not see them.
    pub(crate) replayed: Option<f64>,
    /// How many were this worker's and were not replayed, because it was not alone or had deferred
    /// them.
    pub(crate) unreplayed: f64,
    /// Number of steps that the fastest worker advanced in that time, as the maximum over shards.
    /// `None` if no server reported it.
    pub(crate) stale_clocks: Option<u64>,
    /// This worker's lead over the slowest worker when the step started, in steps. 0 without
    /// clocks.
    pub(crate) ahead: u64,
    /// True if the step contributed to a synchronous round.
    pub(crate) in_round: bool,
    /// Set if a server rejected some new keys because of its memory limit.
    pub(crate) rejected: Option<Rejection>,
}

/// Drives the pulls and pushes of one training loop or evaluation.
pub(crate) struct TrainPipeline {
    pub(crate) session: Session,
    /// The dense variables to pull.
    pub(crate) dense: Vec<VariableId>,
    /// If true, the dense variables are pulled only with the first batch, as in an evaluation.
    pub(crate) dense_once: bool,
    /// Whether the job's ramp limits the steps.
    pub(crate) takes_slots: bool,
    pub(crate) depth: watch::Receiver<usize>,
    /// The pushes that a step must see. `None` if it takes its values as they are pulled.
    pub(crate) own_pushes: Option<InFlight>,
    /// Set together with `own_pushes`.
    pub(crate) keys_in_flight: Option<KeysInFlight>,
    pub(crate) asynchrony: Arc<Mutex<Asynchrony>>,
    pub(crate) known_progress: Arc<Mutex<KnownProgress>>,
    /// Whether a pull may overtake the last push at depth 1, if the job has other workers.
    pub(crate) is_duplex: bool,
    pub(crate) compresses: bool,
    pub(crate) prepared: mpsc::Receiver<Result<ReaderEvent>>,
    /// Delivers loaded batches to the caller. `None` once there are no more.
    pub(crate) ready: Option<mpsc::Sender<LoadedBatch>>,
    pub(crate) commands: mpsc::Receiver<Command>,
    /// Dense caches that the caller has finished with, for reuse.
    pub(crate) caches: mpsc::UnboundedReceiver<DenseCache>,
    /// The clock of the next step. Without a task queue, it jumps ahead if the first pull shows
    /// that the job is further along.
    pub(crate) clock: u64,
    /// Records every completed step.
    pub(crate) progress: Progress,
    pub(crate) blocker: watch::Sender<Blocker>,
}

/// The event that must complete before the next step is available. A caller that waits for it while
/// holding an open step would deadlock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Blocker {
    #[default]
    None,
    /// The current synchronous round, because steps in rounds run one at a time.
    Round,
    /// The current epoch. All remaining tasks are in progress, and the next epoch starts when they
    /// are done.
    Epoch,
}

/// A batch that is waiting to be trained.
struct PendingBatch {
    /// The batch's sequence number in this loop. A retried batch keeps its number.
    number: u64,
    prepared: PreparedBatch,
    /// True if this is a retry, because part of the batch's push missed its round.
    retry: bool,
}

/// A step that has been handed to the caller.
struct OpenStep {
    /// The state of the shards at the time of the pull.
    pulled: Arc<PullPosition>,
    is_replayed: bool,
    number: u64,
    batch: Batch,
    since: Instant,
    /// This worker's lead over the slowest worker when the step started, in steps.
    ahead: u64,
    slot: Option<Slot>,
    /// Set if the step contributes to a synchronous round.
    round: Option<Contribution>,
    is_in_fixed_round: bool,
    span: Span,
}

/// The round that a step contributes to, and the batch to retry if the contribution is late.
struct Contribution {
    round: StepRound,
    prepared: PreparedBatch,
    /// True on a retry. Gradients of variables outside the round were already applied.
    retry: bool,
}

/// A step whose push has been acknowledged.
struct AckedStep {
    number: u64,
    batch: Batch,
    elapsed: Duration,
    stats: PushStats,
    round: Option<Contribution>,
    /// True if the round had already ended on some shard.
    late: bool,
    span: Span,
    /// Kept until the push takes effect or the batch is queued for a retry.
    in_flight: InFlightGuard,
}

impl TrainPipeline {
    /// Runs until the batches are exhausted or the caller has left, and all pushes are
    /// acknowledged.
    pub(crate) async fn run(self) -> Result<Vec<PushStats>> {
        let session = self.session.clone();
        let mut clocks = Clock::new(&session);
        let ended = self.drive(&mut clocks).await;
        if ended.is_err() {
            // The session may stay open, so leave explicitly or other workers would wait. The
            // original error is the one to report.
            _ = timeout(LEAVE_TIMEOUT, clocks.leave()).await;
        }
        with_session_error(&session, ended).await
    }

    /// Drives the [`Scheduler`]: performs the I/O that it plans and reports each result to it.
    async fn drive(mut self, clocks: &mut Clock) -> Result<Vec<PushStats>> {
        let step_barriers = !self.dense_once && !self.progress.is_shared();
        let mut scheduler = Scheduler::new(step_barriers, self.clock);
        let mut ramp = self.takes_slots.then(|| Ramp::new(&self.session, 1));
        let mut keys_in_flight = self.keys_in_flight.take();
        let mut spare_slot = None;
        let mut pulls = FuturesOrdered::new();
        let mut pushes = FuturesUnordered::new();
        let mut lookups = FuturesUnordered::new();
        let mut finished = Vec::new();
        let mut busy: Option<WorkGuard> = None;
        let mut batch_wanted = None;
        let mut read_delay = Duration::ZERO;
        let has_tasks = self.progress.is_shared();
        // A program that only looks at its first batch has not finished a pass over its data.
        let mut has_made_a_pass = false;
        let mut waited_before_step = Duration::ZERO;
        let mut paused_in = Stage::default();
        loop {
            let depth = *self.depth.borrow_and_update();
            ramp.iter_mut().for_each(|ramp| ramp.set_depth(depth as u32));
            // An evaluation does not train, so it ignores clocks.
            let ignores_clocks = self.dense_once || clocks.is_idle();
            let is_fixed = !ignores_clocks && clocks.has_fixed_rounds();
            let guards_steps = step_barriers && !is_fixed;
            busy.take_if(|_| is_fixed);
            let at_barrier = guards_steps && self.session.barrier_requested();
            let is_alone = self.asynchrony.lock().is_alone();
            let overtakes = self.is_duplex && !is_alone && ignores_clocks && !pushes.is_empty();
            let depth = if overtakes { depth.max(2) } else { depth };
            let plan = scheduler.plan(Conditions {
                ignores_clocks,
                at_barrier,
                job_paused: self.session.paused(),
                tasks_suspended: self.progress.is_suspended(),
                busy: busy.is_some() || is_fixed,
                lookups: lookups.len(),
                depth,
            });
            self.blocker.send_if_modified(|current| {
                std::mem::replace(current, plan.blocker) != plan.blocker
            });
            // In these cases, the next step may have to wait for other workers.
            spare_slot.take_if(|_| plan.idle || !ignores_clocks);
            if plan.exhausted {
                self.ready = None;
            }
            if plan.done {
                // Tasks end for all workers at once, so later rounds still wait for this worker.
                let has_finished = has_made_a_pass && !has_tasks;
                let presence = if has_finished { Presence::Finished } else { Presence::Expected };
                if !self.dense_once {
                    clocks.leave_as(presence).await?;
                }
                return Ok(finished);
            }
            if plan.idle && !ignores_clocks && (plan.starved || !is_fixed) {
                // Leave the clock table while waiting for other workers or the operator. If they
                // waited for this worker in turn, the epoch or the job would never end.
                if plan.starved {
                    clocks.wait_in(paused_in).await?;
                } else {
                    clocks.leave_as(Presence::Away).await?;
                }
            }
            if plan.idle {
                busy = None;
            }
            if let Some((work, grant)) = plan.pull {
                let job = self.session.state();
                let round = grant.round(&job.view);
                let basis = keys_in_flight.as_mut().and_then(|keys| {
                    let defers = self.asynchrony.lock().defers;
                    keys.add(job, work.number, &work.prepared, &self.dense, is_alone, defers)
                });
                let cache = self.cache()?;
                let session = self.session.clone();
                let span = match self.dense_once {
                    true => Span::default(),
                    false => traces::step(&session, work.prepared.read.clone()),
                };
                let ramp = ramp.as_ref().filter(|_| round.is_none());
                let slot = spare_slot.take().or_else(|| ramp.map(Ramp::request));
                waited_before_step = clocks.waited();
                let permission = (grant, round, slot);
                let options = self.pull_options(span.traceparent());
                let wanted = (cache, basis, PullOptions { progress: !self.dense_once, ..options });
                let rows = Buffer::take(work.prepared.keys.floats());
                pulls.push_back(load(session, work, rows, read_delay, permission, wanted, span));
                continue;
            }
            // A push would wait for the hold inside its branch, while the pulls time out.
            let obeys_holds = plan.poll_commands && !self.dense_once;
            let is_held_back = obeys_holds && self.session.is_held_back();
            batch_wanted = batch_wanted.or_else(|| plan.poll_reader.then(SystemTime::now));
            tokio::select! {
                grant = clocks.start_step(), if plan.poll_clock => {
                    let accepting = self.ready.as_ref().is_some_and(|ready| !ready.is_closed());
                    let counted = scheduler.on_grant(grant?, accepting);
                    finished.extend(counted.map(|step| self.complete_step(step)));
                }
                read = self.prepared.recv(), if plan.poll_reader => match read.transpose()? {
                    Some(ReaderEvent::Batch(prepared)) => {
                        let since = batch_wanted.take().unwrap_or(prepared.read.end).max(prepared.read.start);
                        read_delay = prepared.read.end.duration_since(since).unwrap_or_default();
                        scheduler.on_batch(prepared);
                    }
                    Some(ReaderEvent::Pause(stage)) => {
                        paused_in = stage;
                        scheduler.on_pause();
                    }
                    None => {
                        has_made_a_pass = true;
                        scheduler.on_end();
                    }
                },
                Ok(()) = self.depth.changed(), if plan.more_batches => {}
                () = self.session.resumed(), if plan.blocked => {}
                // React to a barrier request even while waiting for the next batch.
                () = self.session.wait_for_barrier_request(), if guards_steps && busy.is_some() && !at_barrier => {}
                taken = self.session.start_work(),
                    if guards_steps && plan.may_start && busy.is_none() => busy = Some(taken?),
                () = closed(self.ready.as_ref()), if plan.more_batches => scheduler.on_end(),
                Some(loaded) = pulls.next() => {
                    let (mut loaded, step): (LoadedBatch, OpenStep) = loaded?;
                    loaded.clock = scheduler.on_pulled(step);
                    loaded.finished = std::mem::take(&mut finished);
                    // The channel has capacity for all open steps, so this fails only if the caller
                    // has closed it.
                    if self.ready.as_ref().is_none_or(|ready| ready.try_send(loaded).is_err()) {
                        scheduler.on_end();
                    }
                }
                () = self.session.wait_for_held_back(!is_held_back), if obeys_holds => {}
                command = self.commands.recv(), if plan.poll_commands && !is_held_back => match command {
                    None => scheduler.on_commands_closed(),
                    Some(Command::Skip(clock)) => {
                        if let Some(OpenStep { number, batch, since, round, slot, is_in_fixed_round, .. }) =
                            scheduler.on_skip(clock)
                        {
                            keys_in_flight.iter_mut().for_each(|keys| keys.skip(number));
                            // A pull that has begun may be waiting for this very slot.
                            spare_slot = slot.filter(|_| pulls.is_empty());
                            if !is_in_fixed_round {
                                clocks.finish_step(round.map(|one| one.round.number), true);
                            }
                            self.progress.complete(number, batch, since.elapsed());
                        }
                    }
                    Some(Command::Round(command)) => {
                        has_made_a_pass |= matches!(command, RoundCommand::ReportOverflow(..));
                        let member = Member { clocks: &mut *clocks, session: &self.session, has_tasks };
                        Box::pin(command.serve(member)).await;
                    }
                    Some(Command::Push(push, in_flight)) => {
                        has_made_a_pass = true;
                        let Some(step) = scheduler.on_push(push.clock) else { continue };
                        let is_in_order = !scheduler.has_open_before(push.clock);
                        let (ending, push) = self.end_step(step, push, in_flight, is_in_order);
                        if !ending.step.is_in_fixed_round {
                            // Submit pushes one at a time to keep them in step order.
                            pushes.push(ending.send(&push, &self.session).await?);
                            continue;
                        }
                        // No other step is open, so nothing else needs this task meanwhile.
                        let member = Member { clocks: &mut *clocks, session: &self.session, has_tasks };
                        let mut step = ending.end_round(&push, member, &self.known_progress).await?;
                        // The wait for other members would hide which of them is slow.
                        step.elapsed = step.elapsed.saturating_sub(clocks.waited() - waited_before_step);
                        keys_in_flight.iter_mut().for_each(|keys| keys.acknowledge(step.number));
                        let counted = scheduler.on_acknowledged(step, false);
                        finished.extend(counted.map(|step| self.complete_step(step)));
                    }
                    Some(Command::Lookup(lookup)) => lookups.push(self.look_up(lookup)),
                },
                Some(pushed) = pushes.next() => {
                    let step: AckedStep = pushed?;
                    keys_in_flight.iter_mut().for_each(|keys| keys.acknowledge(step.number));
                    let number = step.round.as_ref().map(|contribution| contribution.round.number);
                    clocks.finish_step(number, step.late);
                    let counted = scheduler.on_acknowledged(step, clocks.awaits_round());
                    finished.extend(counted.map(|step| self.complete_step(step)));
                }
                Some(()) = lookups.next() => {}
            }
        }
    }

    fn pull_options(&self, traceparent: Bytes) -> PullOptions<'static> {
        self.asynchrony.lock().pull_options(!self.dense_once, self.compresses, traceparent)
    }

    /// Records that a step is complete and its push has taken effect.
    fn complete_step(&mut self, step: AckedStep) -> PushStats {
        self.progress.complete(step.number, step.batch, step.elapsed);
        let times = self.progress.step_times();
        // A straggler gets no task near the end of an epoch, which would make fixed rounds smaller.
        let is_member = self.session.state().view.consistency.has_fixed_rounds();
        self.progress.report_pace(if is_member { 0 } else { times.p95_us });
        self.session.set_step_times(times);
        // The span ends first, because the job flushes its spans once nothing is in flight.
        drop((step.span, step.in_flight));
        step.stats
    }

    /// Returns an unused dense cache. There is one for each step between its pull and
    /// [`crate::Steps::next`].
    fn cache(&mut self) -> Result<Option<DenseCache>> {
        if self.dense.is_empty() {
            return Ok(None);
        }
        let cache = match self.caches.try_recv() {
            Ok(cache) => cache,
            Err(_) => self.session.dense_cache(&self.dense)?,
        };
        if self.dense_once {
            self.dense.clear();
        }
        Ok(Some(cache))
    }
}

impl PushStats {
    /// `own_parts` counts the worker's own records among the stale ones, if the step saw them.
    pub(crate) fn new(
        outcome: &PushOutcome,
        own_parts: Option<u64>,
        ahead: u64,
        in_round: bool,
    ) -> Self {
        let full = |rejection: &Rejection| rejection.reason == RejectionReason::MemoryLimit;
        let rejected = outcome.rejections.iter().map(|(_, rejection)| *rejection).find(full);
        let records = &outcome.stale_records;
        let staleness = records.iter().sum::<u64>() as f64 / records.len().max(1) as f64;
        let stale_clocks = outcome.stale_clocks;
        let replayed =
            own_parts.map(|parts| staleness.min(parts as f64 / records.len().max(1) as f64));
        Self { staleness, replayed, unreplayed: 0.0, stale_clocks, ahead, in_round, rejected }
    }
}

/// Waits until the caller stops accepting batches.
async fn closed(ready: Option<&mpsc::Sender<LoadedBatch>>) {
    if let Some(ready) = ready {
        ready.closed().await;
    }
}

/// Pulls the embedding rows and dense weights for a batch.
async fn load(
    session: Session,
    PendingBatch { number, prepared, retry }: PendingBatch,
    mut rows: Buffer,
    read_delay: Duration,
    (grant, round, slot): (StepInfo, Option<StepRound>, Option<Slot>),
    (mut dense, mut basis, options): (Option<DenseCache>, Option<Basis>, PullOptions<'static>),
    span: Span,
) -> Result<(LoadedBatch, OpenStep)> {
    if let Some(slot) = &slot {
        slot.granted().await;
    }
    let started = Instant::now();
    let began = session.revision();
    let round = round.map(|round| Contribution { round, prepared: prepared.clone(), retry });
    let samples = prepared.encoded.rows() as u64;
    if span.is_recorded() {
        span.int("downpour.samples", samples).int("downpour.epoch", prepared.epoch);
        span.past_child("wait", prepared.read.end..SystemTime::now());
    }
    let batch = Batch { samples, end: StepEnd::Skipped };
    let traceparent = span.traceparent();
    let is_replayed = basis.as_ref().is_some_and(|basis| !basis.state.variables.is_empty());
    // In a task of its own, the pull can copy its rows on another thread than the pipeline's.
    // `started` is taken outside, because a replay needs it to grow from step to step.
    let pulling = AbortOnDropHandle::new(tokio::spawn(async move {
        let state = basis.as_mut().map(|basis| &mut basis.state);
        let options = PullOptions { state, ..options };
        let pulled = pull_batch(&session, &prepared, &mut rows, dense.as_mut(), options).await;
        (pulled, prepared, rows, dense, basis)
    }));
    let (pulled, prepared, rows, dense, basis) =
        match pulling.await.map_err(JoinError::try_into_panic) {
            Ok(ended) => ended,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => return Err(Error::Stopped),
        };
    let pulled = span.check(pulled)?;
    let job_progress = pulled.progress;
    let is_in_round = round.is_some();
    let pulled = Arc::new(pulled);
    let since = Instant::now();
    let ahead = grant.ahead;
    let is_in_fixed_round = grant.is_in_fixed_round();
    let step = OpenStep {
        pulled,
        is_replayed,
        number,
        batch,
        since,
        ahead,
        slot,
        round,
        is_in_fixed_round,
        span,
    };
    let finished = Vec::new();
    let loaded = LoadedBatch {
        clock: 0,
        number,
        prepared,
        rows,
        dense,
        basis,
        job_progress,
        is_in_round,
        is_in_fixed_round,
        started,
        began,
        read_delay,
        finished,
        traceparent,
    };
    Ok((loaded, step))
}
