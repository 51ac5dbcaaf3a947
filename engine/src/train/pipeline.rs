//! What happens between the reader's thread and the caller's: pulls ahead, pushes behind.
//!
//! At most `depth` steps are open. The pull of a step begins when the step `depth` before it is over, its push acknowledged; pulls and pushes of
//! different steps do not wait for each other. So step t sees **at least** this worker's pushes up to t − depth, and of the later ones what
//! happened to be applied. With depth 1 a step reads exactly its own writes.
//!
//! *In order* one thing is done after the other: `depth` pulls, then for each step its push, the wait until that is acknowledged, and the next
//! pull. Then step t sees **exactly** the pushes up to t − depth, whatever the network does, and one worker alone ends byte-identical every
//! time, at any depth. The price: one thing at a time is under way. (While the operator holds the job, open steps are ended before the next pull, which sees them.)
//!
//! Where the job has clocks (docs/consistency.md), a batch also waits for the other workers before its pull begins; meanwhile earlier steps go on.
//! Steps that contribute to rounds are one after the other, whatever the depth; one whose contribution came too late is not over: its batch is trained again.
//! Others wait for this worker only while it has something to train: without a task, or held by the operator, it gives its seat back.
//!
//! A checkpoint at a clock has steps whole: no further one begins, and when none is open the session may hold. Where tasks are shared it has these whole, and [`crate::tasks`] sees to that.

mod scheduler;

use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_client::{
    Busy, Clock, DenseCache, DenseTensor, Pulled, PushBatch, PushOutcome, PushTicket, RowGradients,
    Session, SharedFloats, StepRound, TableRows,
};
use downpour_core::cells::{Refusal, RefusalReason};
use downpour_core::id::VariableId;
use futures::StreamExt as _;
use futures::stream::{FuturesOrdered, FuturesUnordered};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::progress::{Batch, Progress};
use super::reader::Read;
use crate::Result;
use crate::batch::{Prepared, UniqueKeys, lookup};
use crate::job::{OneUnderway, explained};
use crate::spec::TableHandle;
use scheduler::{Conditions, Scheduler};

/// For a loop that failed to tell that nobody needs to wait for it.
const LEAVE_WITHIN: Duration = Duration::from_secs(3);

/// A batch with everything that a step needs.
#[derive(Debug)]
pub(crate) struct Loaded {
    /// Of the step.
    pub(crate) clock: u64,
    pub(crate) prepared: Prepared,
    /// For each table of the layout the rows of its keys.
    pub(crate) rows: Vec<Vec<f32>>,
    /// The dense variables; to be given back.
    pub(crate) dense: Option<DenseCache>,
    /// What became of earlier steps since the last batch.
    pub(crate) finished: Vec<Finished>,
}

/// A push that was acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finished {
    /// How many records were applied between its pull and itself: the mean over the shards that it touched.
    pub(crate) staleness: f64,
    /// How many steps the furthest worker went on in that time: the most over the shards. None: no server said so.
    pub(crate) stale_clocks: Option<u64>,
    /// How many steps this worker was ahead of the slowest when it began the step; 0 where nothing has clocks.
    pub(crate) ahead: u64,
    /// A server had no memory for some of its new keys.
    pub(crate) refused: Option<Refusal>,
}

/// What a step asks for, in the order of the caller's calls.
#[derive(Debug)]
pub(crate) enum Command {
    /// Rows of keys that became known in the step.
    Lookup { table: TableHandle, keys: UniqueKeys, reply: oneshot::Sender<Result<Vec<f32>>> },
    /// The step is over.
    Push(Push, OneUnderway),
    /// The step of this clock is over and has nothing to push.
    Skip(u64),
}

/// The gradients of a step.
#[derive(Debug, Default)]
pub(crate) struct Push {
    pub(crate) clock: u64,
    pub(crate) rows: Vec<(VariableId, UniqueKeys, SharedFloats)>,
    pub(crate) dense: Vec<(VariableId, SharedFloats)>,
}

/// The traffic of one worker, or of one evaluation.
pub(crate) struct Traffic {
    pub(crate) session: Session,
    /// The dense variables.
    pub(crate) dense: Vec<VariableId>,
    /// They come with the first batch only.
    pub(crate) dense_once: bool,
    pub(crate) depth: usize,
    pub(crate) in_order: bool,
    pub(crate) prepared: mpsc::Receiver<Result<Read>>,
    /// Gone when there is nothing more to give.
    pub(crate) ready: Option<mpsc::Sender<Loaded>>,
    pub(crate) commands: mpsc::Receiver<Command>,
    /// What the caller has copied out of.
    pub(crate) caches: mpsc::UnboundedReceiver<DenseCache>,
    /// Clock of the first step. Where tasks are not shared, and its pull finds the job further, it goes on from there.
    pub(crate) clock: u64,
    /// Told of every step that is over.
    pub(crate) progress: Progress,
    pub(crate) awaits: watch::Sender<Awaits>,
}

/// What has to be over before there is another step: a caller that waits for one while a step is open would wait for ever.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Awaits {
    #[default]
    Nothing,
    /// Steps are one after the other, because they contribute to rounds.
    Round,
    /// All tasks that are left are under way, and the next pass begins when they are done.
    Pass,
}

/// A batch that is to be trained.
struct Work {
    /// Which of the loop's batches it is; one that is trained again keeps its number.
    number: u64,
    prepared: Prepared,
    /// It was trained before, and some of it came too late for its round.
    again: bool,
}

/// A step that the caller has.
struct Given {
    /// What the shards had when it was pulled.
    pulled: Arc<Pulled>,
    number: u64,
    batch: Batch,
    since: Instant,
    /// Of the slowest, when it began.
    ahead: u64,
    /// It contributes to a round.
    round: Option<InRound>,
}

/// What a step contributes to, and what is trained again if that came too late.
struct InRound {
    round: StepRound,
    prepared: Prepared,
    /// What is not of the round was applied before.
    again: bool,
}

/// A step whose push is acknowledged.
struct Pushed {
    number: u64,
    batch: Batch,
    took: Duration,
    finished: Finished,
    round: Option<InRound>,
    /// Its round was over for some shard.
    late: bool,
    /// Until it counts, or is to be trained again.
    underway: OneUnderway,
}

impl Traffic {
    /// Runs until the batches are used up or the caller has gone, and every push is acknowledged.
    pub(crate) async fn run(self) -> Result<Vec<Finished>> {
        let session = self.session.clone();
        let mut clocks = Clock::new(&session);
        let ended = self.carry(&mut clocks).await;
        if ended.is_err() {
            // The session may stay open, and others would wait for it. The first error tells more.
            _ = timeout(LEAVE_WITHIN, clocks.leave()).await;
        }
        explained(&session, ended).await
    }

    /// Drives the [`Scheduler`]: performs the I/O that it plans and reports each result to it.
    async fn carry(mut self, clocks: &mut Clock) -> Result<Vec<Finished>> {
        let by_step = !self.dense_once && !self.progress.is_shared();
        let mut scheduler = Scheduler::new(self.depth, self.in_order, by_step, self.clock);
        let (mut pulls, mut pushes) = (FuturesOrdered::new(), FuturesUnordered::new());
        let mut lookups = FuturesUnordered::new();
        let mut finished = Vec::new();
        let mut busy: Option<Busy> = None;
        loop {
            // An evaluation trains nothing.
            let free = self.dense_once || clocks.is_idle();
            let at_clock = by_step && self.session.is_to_hold();
            let plan = scheduler.plan(Conditions {
                free,
                at_clock,
                job_paused: self.session.paused(),
                tasks_held: self.progress.is_held(),
                busy: busy.is_some(),
                lookups: lookups.len(),
            });
            self.awaits
                .send_if_modified(|told| std::mem::replace(told, plan.awaits) != plan.awaits);
            if plan.exhausted {
                self.ready = None;
            }
            if plan.done || (plan.idle && !free) {
                // Who waits for others, or for the operator, is waited for by nobody: the pass, or the job, would never end.
                clocks.leave().await?;
            }
            if plan.done {
                return Ok(finished);
            }
            if plan.idle {
                busy = None;
            }
            if let Some((work, begun)) = plan.pull {
                let round = begun.round(&self.session.state().view);
                let cache = self.cache()?;
                pulls.push_back(load(self.session.clone(), work, (begun.ahead, round), cache));
                continue;
            }
            tokio::select! {
                answer = clocks.begin(), if plan.poll_clock => {
                    let accepting = self.ready.as_ref().is_some_and(|ready| !ready.is_closed());
                    let counted = scheduler.on_grant(answer?, accepting);
                    finished.extend(counted.map(|step| self.trained(step)));
                }
                read = self.prepared.recv(), if plan.poll_reader => match read.transpose()? {
                    Some(Read::Batch(prepared)) => scheduler.on_batch(prepared),
                    Some(Read::Pause(tasks)) => self.progress.ended_before(scheduler.on_pause(), tasks),
                    None => scheduler.on_end(),
                },
                () = self.session.resumed(), if plan.hold => {}
                // Also while the next batch is waited for.
                () = self.session.asked_to_hold(), if by_step && busy.is_some() && !at_clock => {}
                taken = self.session.busy(), if by_step && plan.may_start && busy.is_none() => busy = Some(taken?),
                () = closed(self.ready.as_ref()), if plan.wanted => scheduler.on_end(),
                Some(loaded) = pulls.next() => {
                    let (mut loaded, step): (Loaded, Given) = loaded?;
                    loaded.clock = scheduler.on_pulled(step);
                    loaded.finished = std::mem::take(&mut finished);
                    // It has room for all open steps; it is closed when no more are wanted.
                    if self.ready.as_ref().is_none_or(|ready| ready.try_send(loaded).is_err()) {
                        scheduler.on_end();
                    }
                }
                command = self.commands.recv(), if plan.poll_commands => match command {
                    None => scheduler.on_commands_closed(),
                    Some(Command::Skip(clock)) => {
                        if let Some(Given { number, batch, since, round, .. }) = scheduler.on_skip(clock) {
                            clocks.finished(round.map(|one| one.round.number), true);
                            self.progress.over(number, batch, since.elapsed());
                        }
                    }
                    Some(Command::Push(push, underway)) => {
                        let Some(step) = scheduler.on_push(push.clock) else { continue };
                        // Taken over one after the other, so that their order is that of the steps.
                        let ticket = self.push(&push, step.round.as_ref(), step.pulled.clone()).await?;
                        pushes.push(acknowledged(ticket, step, underway));
                    }
                    Some(Command::Lookup { table, keys, reply }) => {
                        let session = self.session.clone();
                        lookups.push(async move {
                            // Nobody waits for the reply any more when the step was dropped meanwhile.
                            let rows = lookup(&session, &table, &keys).await;
                            _ = reply.send(explained(&session, rows).await);
                        });
                    }
                },
                Some(pushed) = pushes.next() => {
                    let step: Pushed = pushed?;
                    let number = step.round.as_ref().map(|contribution| contribution.round.number);
                    clocks.finished(number, step.late);
                    let counted = scheduler.on_acknowledged(step, clocks.awaits_round());
                    finished.extend(counted.map(|step| self.trained(step)));
                }
                Some(()) = lookups.next() => {}
            }
        }
    }

    /// A step is over, and its push counts.
    fn trained(&mut self, step: Pushed) -> Finished {
        self.progress.over(step.number, step.batch, step.took);
        self.session.set_step_times(self.progress.step_times());
        drop(step.underway);
        step.finished
    }

    /// One that no step uses; they are as many as there are steps between their pull and [`crate::Steps::next`].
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

    async fn push(
        &self,
        push: &Push,
        contribution: Option<&InRound>,
        read: Arc<Pulled>,
    ) -> Result<PushTicket> {
        let wanted = |variable: &VariableId| {
            contribution.is_none_or(|one| !one.again || one.round.variables.contains(variable))
        };
        let rows = push.rows.iter().filter(|(variable, ..)| wanted(variable));
        let rows = rows.map(|(variable, keys, gradients)| RowGradients {
            variable: *variable,
            keys,
            gradients: gradients.into(),
        });
        let dense = push.dense.iter().filter(|(variable, _)| wanted(variable));
        let dense = dense.map(|(variable, gradients)| DenseTensor {
            variable: *variable,
            floats: gradients.into(),
        });
        let round = contribution.map(|one| one.round.clone());
        let batch = PushBatch {
            clock: push.clock,
            rows: rows.collect(),
            dense: dense.collect(),
            values: Vec::new(),
            round,
            read: Some(read),
        };
        Ok(self.session.push(&batch).await?)
    }
}

/// Waits until the caller wants no more.
async fn closed(ready: Option<&mpsc::Sender<Loaded>>) {
    if let Some(ready) = ready {
        ready.closed().await;
    }
}

/// Pulls what a batch needs.
async fn load(
    session: Session,
    Work { number, mut prepared, again }: Work,
    (ahead, round): (u64, Option<StepRound>),
    mut dense: Option<DenseCache>,
) -> Result<(Loaded, Given)> {
    let round = round.map(|round| InRound { round, prepared: prepared.clone(), again });
    let samples = prepared.encoded.rows() as u64;
    let batch = Batch { samples, last_rows: std::mem::take(&mut prepared.last_rows) };
    let tables = prepared.layout.tables.iter().zip(&prepared.keys);
    let mut rows: Vec<Vec<f32>> =
        tables.map(|(table, keys)| vec![0.0; keys.len() * table.dim() as usize]).collect();
    let mut wanted: Vec<TableRows> = (prepared.layout.tables.iter().zip(&prepared.keys))
        .zip(&mut rows)
        .filter(|((_, keys), _)| !keys.is_empty())
        .map(|((table, keys), values)| TableRows { variable: table.id(), keys, values })
        .collect();
    let pulled = session.pull(&mut wanted, dense.as_mut()).await?;
    let (pulled, since) = (Arc::new(pulled), Instant::now());
    let given = Given { pulled, number, batch, since, ahead, round };
    Ok((Loaded { clock: 0, prepared, rows, dense, finished: Vec::new() }, given))
}

/// Waits until the push of `step` is acknowledged.
async fn acknowledged(ticket: PushTicket, step: Given, underway: OneUnderway) -> Result<Pushed> {
    let outcome = ticket.await?.applied_to_known_keys()?;
    let full = |refusal: &Refusal| refusal.reason == RefusalReason::MemoryLimit;
    let mut refusals = outcome.refusals.iter().map(|(_, refusal)| *refusal);
    let refused = refusals.find(full);
    let Given { pulled, number, batch, since, ahead, round } = step;
    let staleness = staleness(&pulled, &outcome);
    let (stale_clocks, late) = (outcome.stale_clocks, outcome.late());
    let finished = Finished { staleness, stale_clocks, ahead, refused };
    let took = since.elapsed();
    Ok(Pushed { number, batch, took, finished, round, late, underway })
}

fn staleness(pulled: &Pulled, outcome: &PushOutcome) -> f64 {
    let overtaken = outcome.lsns.iter().filter_map(|(shard, lsn)| {
        let seen = pulled.lsns.get(shard)?;
        // The record itself is not stale.
        (seen.epoch() == lsn.epoch()).then(|| (lsn.count() - seen.count()).saturating_sub(1) as f64)
    });
    let (count, sum) = overtaken.fold((0, 0.0), |(count, sum), one| (count + 1, sum + one));
    if count == 0 { 0.0 } else { sum / f64::from(count) }
}
