//! The client's half of exactly-once delivery: a pure state machine that decides which parts of
//! which pushes to send, and where.
//!
//! Each shard has a cursor into a queue of unacknowledged parts with contiguous sequence numbers.
//! The cursor rewinds whenever parts may not have arrived: on a redirect, a retryable error, a gap,
//! a broken stream or a new primary. The parts are then resent in order, and the shard deduplicates
//! them.
//!
//! Each rewind starts a new *generation* of sends. Errors from older generations have already been
//! handled, so only their acknowledgments count. A generation starts by probing with one part and
//! sends the rest once that is acknowledged, so that a server that is not ready does not receive
//! the entire queue on every retry.
//!
//! At most half of [`OUTCOME_WINDOW`] parts per shard are in flight, so that the shard still knows
//! the outcome of every retried part.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use downpour_core::id::{JobId, Lsn, PrimaryEpoch, ServerRef, SessionId, ShardId};
use downpour_core::protocol::dedup::{OUTCOME_WINDOW, Rejection};
use downpour_proto::v1::{self, push_part_response::Result as PartResult};

use crate::Error;
use crate::backoff::Backoff;
use crate::control::state::Route;
use crate::push::context::PullPosition;
use crate::push::{PushBatch, PushOutcome, RolledBack};
use crate::transport::servers::Lanes;

const WINDOW: usize = OUTCOME_WINDOW as usize / 2;
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(2), max: Duration::from_millis(100) };

/// Identifies an accepted push.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PushId(u64);

/// Identifies one stream to one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId(u64);

/// The part of a push that is addressed to one shard.
#[derive(Clone, Debug)]
pub(crate) struct OutPart {
    pub(crate) shard: ShardId,
    pub(crate) updates: Vec<v1::Update>,
    pub(crate) bytes: usize,
}

/// What the gradients of a push come from.
#[derive(Debug, Default)]
pub(crate) struct Coverage {
    steps: Vec<v1::TaskStep>,
    trained: Option<v1::StepProgress>,
    began: u64,
}

impl Coverage {
    pub(crate) fn of(batch: &PushBatch<'_>, began: u64) -> Self {
        let steps = batch.steps.iter().copied().map(Into::into).collect();
        Self { steps, trained: batch.step_progress().map(Into::into), began }
    }
}

/// A request to send on `stream`, in order. If the stream does not exist yet, the caller opens it
/// to `server`.
#[derive(Debug)]
pub(crate) struct OutRequest {
    pub(crate) stream: StreamId,
    pub(crate) server: ServerRef,
    pub(crate) lane: u32,
    pub(crate) request: v1::PushRequest,
}

/// A server's redirect to a shard's primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Redirected {
    pub(crate) shard: ShardId,
    pub(crate) epoch: PrimaryEpoch,
    pub(crate) primary: Option<ServerRef>,
}

/// The reason that a shard's parts are being retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stall {
    pub(crate) shard: ShardId,
    pub(crate) cause: Cause,
    /// The number of consecutive failed attempts.
    pub(crate) attempts: u32,
}

/// The cause of a [`Stall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    StreamDown,
    Redirect,
    Retry(v1::RetryReason),
    Gap,
}

/// All unacknowledged pushes of one session.
#[derive(Debug)]
pub(crate) struct Outbox {
    job: JobId,
    session: SessionId,
    /// The target size of a request in bytes.
    message_bytes: usize,
    shards: Vec<Queue>,
    pushes: BTreeMap<PushId, Pending>,
    /// The open streams, by server and lane.
    streams: BTreeMap<(ServerRef, u32), PushStream>,
    /// The streams to each server. A shard stays on one lane while it has parts in flight,
    /// which keeps them in order.
    lanes: Lanes,
    /// The shards that may have parts to send, now or after their backoff.
    ready: BTreeSet<ShardId>,
    completed: Vec<(PushId, Result<PushOutcome, Error>)>,
    rolled_back: Vec<RolledBack>,
    stall: Option<Stall>,
    next_push: u64,
    next_request: u64,
    next_stream: u64,
    failed: Option<Error>,
}

#[derive(Debug)]
struct Queue {
    /// The epoch of the shard's last known rollback. Sequence numbers are relative to it.
    rollback_epoch: PrimaryEpoch,
    /// The rollback epoch according to the latest view, which the shard may not have confirmed yet.
    view_rollback_epoch: PrimaryEpoch,
    /// All sequence numbers up to this one are acknowledged. The front of `parts` has the next one.
    acknowledged: u64,
    clocks: ClockHistory,
    parts: VecDeque<Part>,
    /// The number of parts at the front of the queue that were sent in this generation.
    sent: usize,
    /// The lane that they were sent on.
    lane: u32,
    generation: u64,
    /// True until a part of this generation is acknowledged.
    probing: bool,
    route: Route,
    backoff_until: Option<Duration>,
    attempts: u32,
}

#[derive(Debug)]
struct Part {
    push: PushId,
    origin: Origin,
    updates: Vec<v1::Update>,
    bytes: usize,
    done: bool,
}

#[derive(Debug)]
struct Pending {
    clock: u64,
    view_version: u64,
    /// The pull that the gradients were computed from.
    read: Option<Arc<PullPosition>>,
    coverage: Coverage,
    traceparent: Bytes,
    parts_left: usize,
    outcome: PushOutcome,
}

#[derive(Debug)]
struct PushStream {
    id: StreamId,
    /// The requests awaiting a response, oldest first.
    waiting: VecDeque<(u64, Vec<Sent>)>,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    shard: ShardId,
    rollback_epoch: PrimaryEpoch,
    sequence: u64,
    generation: u64,
}

/// The worker clocks of a shard's acknowledged pushes, run-length encoded.
#[derive(Debug, Default)]
struct ClockHistory {
    /// The first sequence number and origin of each run. Within a run, the clock increases by one
    /// per push.
    runs: VecDeque<(u64, Origin)>,
}

/// The origin of a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// A training step at this clock.
    Clock(u64),
    /// An empty push that asks a rolled-back shard what it lost.
    Probe,
}

/// Maximum number of runs kept per shard.
const RUNS_MAX: usize = 4096;

impl ClockHistory {
    fn record(&mut self, sequence: u64, origin: Origin) {
        if self.origin(sequence) != Some(origin) {
            self.runs.push_back((sequence, origin));
        }
        if self.runs.len() > RUNS_MAX {
            self.runs.pop_front();
        }
    }

    fn origin(&self, sequence: u64) -> Option<Origin> {
        let after = self.runs.partition_point(|(first, _)| *first <= sequence);
        let (first, origin) = self.runs.get(after.checked_sub(1)?)?;
        Some(match origin {
            Origin::Clock(clock) => Origin::Clock(clock + (sequence - first)),
            Origin::Probe => Origin::Probe,
        })
    }

    /// Discards the entries from `sequence` onward.
    fn truncate(&mut self, sequence: u64) {
        self.runs.truncate(self.runs.partition_point(|(first, _)| *first < sequence));
    }
}

impl Outbox {
    pub(crate) fn new(
        job: JobId,
        session: SessionId,
        message_bytes: usize,
        lanes: Lanes,
        routes: impl Iterator<Item = Route>,
    ) -> Self {
        Outbox {
            job,
            session,
            message_bytes,
            shards: routes.map(Queue::new).collect(),
            pushes: BTreeMap::new(),
            streams: BTreeMap::new(),
            lanes,
            ready: BTreeSet::new(),
            completed: Vec::new(),
            rolled_back: Vec::new(),
            stall: None,
            next_push: 1,
            next_request: 1,
            next_stream: 1,
            failed: None,
        }
    }

    /// Sets the lanes. Each shard switches once it has no parts in flight.
    pub(crate) fn use_lanes(&mut self, lanes: Lanes) {
        self.lanes = lanes;
    }

    /// Returns the sequence number that the next part for `shard` gets.
    pub(crate) fn next_sequence(&self, shard: ShardId) -> u64 {
        let queue = &self.shards[shard.0 as usize];
        queue.acknowledged + queue.parts.len() as u64 + 1
    }

    /// Accepts a push that is not based on a pull.
    pub(crate) fn push(&mut self, clock: u64, view_version: u64, parts: Vec<OutPart>) -> PushId {
        self.push_read(clock, view_version, None, Coverage::default(), Bytes::new(), parts)
    }

    /// Accepts a push and assigns each part the next sequence number of its shard.
    pub(crate) fn push_read(
        &mut self,
        clock: u64,
        view_version: u64,
        read: Option<Arc<PullPosition>>,
        coverage: Coverage,
        traceparent: Bytes,
        parts: Vec<OutPart>,
    ) -> PushId {
        let push = PushId(self.next_push);
        self.next_push += 1;
        let outcome = PushOutcome::default();
        if let Some(error) = &self.failed {
            self.completed.push((push, Err(error.clone())));
            return push;
        }
        if parts.is_empty() {
            self.completed.push((push, Ok(outcome)));
            return push;
        }
        let pending = Pending {
            clock,
            view_version,
            read,
            coverage,
            traceparent,
            parts_left: parts.len(),
            outcome,
        };
        self.pushes.insert(push, pending);
        for part in parts {
            let OutPart { shard, updates, bytes } = part;
            self.shards[shard.0 as usize].parts.push_back(Part {
                push,
                origin: if updates.is_empty() { Origin::Probe } else { Origin::Clock(clock) },
                updates,
                bytes,
                done: false,
            });
            self.ready.insert(shard);
        }
        push
    }

    /// Returns the requests to send now. Parts of one push for the same server share a request, up
    /// to about `message_bytes`.
    pub(crate) fn sends(&mut self, now: Duration) -> Vec<OutRequest> {
        let mut chosen: Vec<(PushId, (ServerRef, u32), ShardId, u64)> =
            Vec::with_capacity(self.ready.len());
        for shard in std::mem::take(&mut self.ready) {
            let queue = &mut self.shards[shard.0 as usize];
            let Some(server) = queue.route.primary else { continue };
            if queue.backoff_until.is_some_and(|until| now < until) {
                self.ready.insert(shard);
                continue;
            }
            queue.backoff_until = None;
            if queue.sent == 0 {
                queue.lane = self.lanes.of(shard);
            }
            let end = queue.parts.len().min(if queue.probing { 1 } else { WINDOW });
            for index in queue.sent..end {
                let part = &queue.parts[index];
                if !part.done {
                    let to = (server, queue.lane);
                    chosen.push((part.push, to, shard, queue.acknowledged + 1 + index as u64));
                }
            }
            queue.sent = queue.sent.max(end);
        }
        // Within a shard, push ids and sequence numbers increase together, so sorting preserves its
        // order.
        chosen.sort_unstable();
        let mut sends: Vec<OutRequest> = Vec::new();
        let mut bytes = 0;
        let mut open: Option<(PushId, (ServerRef, u32))> = None;
        for (push, to, shard, sequence) in chosen {
            let queue = &self.shards[shard.0 as usize];
            let part = &queue.parts[(sequence - queue.acknowledged - 1) as usize];
            let rollback_epoch = queue.rollback_epoch;
            let generation = queue.generation;
            let sent = Sent { shard, rollback_epoch, sequence, generation };
            let read = self.pushes.get(&push).and_then(|pending| pending.read.as_ref());
            let wire = v1::PushPart {
                shard: shard.0,
                epoch: queue.route.epoch.0,
                sequence,
                updates: part.updates.clone(),
                rollback_epoch: rollback_epoch.0,
                read: read.and_then(|read| read.read(shard)),
            };
            let part_bytes = part.bytes;
            if open != Some((push, to)) || bytes + part_bytes > self.message_bytes {
                (open, bytes) = (Some((push, to)), 0);
                sends.push(self.start_request(push, to));
            }
            bytes += part_bytes;
            let waiting = self.streams.get_mut(&to).and_then(|stream| stream.waiting.back_mut());
            if let (Some(send), Some((_, parts))) = (sends.last_mut(), waiting) {
                send.request.parts.push(wire);
                parts.push(sent);
            }
        }
        sends
    }

    /// Creates an empty request of `push` for a server's lane, and registers it as the newest on
    /// that stream.
    fn start_request(&mut self, push: PushId, to: (ServerRef, u32)) -> OutRequest {
        let (server, lane) = to;
        let next_request = &mut self.next_request;
        let next_stream = &mut self.next_stream;
        let stream = self.streams.entry(to).or_insert_with(|| {
            *next_stream += 1;
            PushStream { id: StreamId(*next_stream - 1), waiting: VecDeque::new() }
        });
        let request = *next_request;
        *next_request += 1;
        stream.waiting.push_back((request, Vec::new()));
        let pending = self.pushes.get(&push);
        let request = v1::PushRequest {
            request,
            job: self.job.0,
            session: self.session.0,
            incarnation: server.incarnation.0,
            view_version: pending.map_or(0, |pending| pending.view_version),
            clock: pending.map_or(0, |pending| pending.clock),
            steps: pending.map(|pending| pending.coverage.steps.clone()).unwrap_or_default(),
            trained: pending.and_then(|pending| pending.coverage.trained),
            began: pending.map_or(0, |pending| pending.coverage.began),
            parts: Vec::new(),
            traceparent: pending.map(|pending| pending.traceparent.clone()).unwrap_or_default(),
        };
        OutRequest { stream: stream.id, server, lane, request }
    }

    /// Returns the time at which the earliest backoff ends and [`Outbox::sends`] should be called
    /// again.
    pub(crate) fn next_wakeup(&self) -> Option<Duration> {
        let backoffs =
            self.ready.iter().filter_map(|shard| self.shards[shard.0 as usize].backoff_until);
        backoffs.min()
    }

    /// Handles a response received on `stream`. Returns the redirects that it contains.
    ///
    /// # Errors
    /// Fails if the response does not match the request. The stream must then be closed.
    pub(crate) fn reply(
        &mut self,
        stream: StreamId,
        reply: v1::PushResponse,
        now: Duration,
    ) -> Result<Vec<Redirected>, &'static str> {
        let Some(known) = self.streams.values_mut().find(|known| known.id == stream) else {
            return Ok(Vec::new());
        };
        // Validate the entire response before applying any of it. If it is invalid, closing the
        // stream resends all its parts.
        let (request, sent) = known.waiting.front().ok_or("response without a pending request")?;
        if *request != reply.request || sent.len() != reply.parts.len() {
            return Err("response does not match the oldest pending request");
        }
        let responses = sent.iter().zip(reply.parts).map(|(sent, part)| {
            if (sent.shard.0, sent.sequence) != (part.shard, part.sequence) {
                return Err("response parts do not match the request");
            }
            Ok((*sent, PartResponse::parse(part.result.ok_or("response part has no result")?)?))
        });
        let responses = responses.collect::<Result<Vec<_>, _>>()?;
        known.waiting.pop_front();
        let mut redirects = Vec::new();
        for (sent, response) in responses {
            match response {
                PartResponse::Done(done) => self.done(sent, done),
                PartResponse::Redirect(epoch, primary) => {
                    redirects.push(Redirected { shard: sent.shard, epoch, primary });
                    self.rewind(sent, Cause::Redirect, now);
                }
                PartResponse::Retry(reason) => self.rewind(sent, Cause::Retry(reason), now),
                PartResponse::Gap(expected, rollback_epoch) => {
                    self.gap(sent, expected, rollback_epoch, now);
                }
                PartResponse::SessionClosed => self.fail(Error::SessionClosed(self.session)),
            }
        }
        Ok(redirects)
    }

    /// Handles a broken stream. Its pending parts may not have arrived, so they are resent.
    pub(crate) fn stream_down(&mut self, stream: StreamId, now: Duration) {
        let known = self.streams.iter().find(|(_, known)| known.id == stream);
        let Some((&to, known)) = known else { return };
        let sent: Vec<Sent> =
            known.waiting.iter().flat_map(|(_, sent)| sent.iter().copied()).collect();
        self.streams.remove(&to);
        for sent in sent {
            self.rewind(sent, Cause::StreamDown, now);
        }
    }

    /// Updates the routes. A shard whose route changed resends its queue from the front.
    pub(crate) fn reroute(&mut self, route: impl Fn(ShardId) -> Route) {
        for (shard, queue) in (0..).map(ShardId).zip(&mut self.shards) {
            let new = route(shard);
            if new == queue.route {
                continue;
            }
            queue.route = new;
            queue.restart();
            (queue.backoff_until, queue.attempts) = (None, 0);
            self.ready.insert(shard);
        }
    }

    /// Starts over with the shards of a reshard, and forgets all streams. If a push is pending, the
    /// outbox fails, because only some of the old shards may have applied it. Workers have none:
    /// they are at a barrier (docs/internals/protocol.md 8.16).
    pub(crate) fn replace_shards(&mut self, routes: impl Iterator<Item = Route>) {
        let mut parts = self.shards.iter().flat_map(|queue| &queue.parts);
        if parts.any(|part| part.origin != Origin::Probe) {
            self.fail(Error::resharded("push"));
        }
        let probes = std::mem::take(&mut self.pushes).into_iter();
        self.completed.extend(probes.map(|(push, pending)| (push, Ok(pending.outcome))));
        self.shards = routes.map(Queue::new).collect();
        self.ready.clear();
        self.streams.clear();
        self.stall = None;
    }

    /// Records which shards were rolled back to a checkpoint, and in which epoch.
    pub(crate) fn note_rollbacks(
        &mut self,
        rollback_epoch_of: impl Fn(ShardId) -> Option<PrimaryEpoch>,
    ) {
        for shard in (0..self.shards.len() as u32).map(ShardId) {
            if let Some(epoch) = rollback_epoch_of(shard) {
                self.shards[shard.0 as usize].view_rollback_epoch = epoch;
                self.probe_rollback(shard);
            }
        }
    }

    /// Sends an empty push to a rolled-back shard that has nothing queued, to learn which pushes it
    /// lost.
    fn probe_rollback(&mut self, shard: ShardId) {
        let queue = &self.shards[shard.0 as usize];
        if queue.view_rollback_epoch > queue.rollback_epoch
            && queue.acknowledged > 0
            && queue.parts.is_empty()
        {
            self.push(0, 0, vec![OutPart { shard, updates: Vec::new(), bytes: 0 }]);
        }
    }

    /// Fails the outbox permanently. Nothing more is sent, and pending pushes complete with an
    /// unknown outcome.
    pub(crate) fn fail(&mut self, error: Error) {
        if self.failed.is_some() {
            return;
        }
        let unknown = Error::Unknown { reason: error.to_string() };
        let open = std::mem::take(&mut self.pushes).into_keys();
        self.completed.extend(open.map(|push| (push, Err(unknown.clone()))));
        self.shards.iter_mut().for_each(|queue| queue.parts.clear());
        self.ready.clear();
        self.streams.clear();
        self.failed = Some(error);
    }

    /// Returns the error that failed the outbox, if any.
    pub(crate) fn failed(&self) -> Option<&Error> {
        self.failed.as_ref()
    }

    /// Returns the pushes that completed since the last call.
    pub(crate) fn take_completed(&mut self) -> Vec<(PushId, Result<PushOutcome, Error>)> {
        std::mem::take(&mut self.completed)
    }

    /// Returns the pushes that were found to be rolled back since the last call.
    pub(crate) fn take_rolled_back(&mut self) -> Vec<RolledBack> {
        std::mem::take(&mut self.rolled_back)
    }

    /// Returns the most recent stall since the last call, if any.
    pub(crate) fn take_stall(&mut self) -> Option<Stall> {
        self.stall.take()
    }

    /// Returns the id of the most recently accepted push.
    pub(crate) fn newest(&self) -> PushId {
        PushId(self.next_push - 1)
    }

    /// Returns true if `push` and all earlier pushes have completed.
    pub(crate) fn settled(&self, push: PushId) -> bool {
        self.pushes.first_key_value().is_none_or(|(oldest, _)| *oldest > push)
    }

    fn done(&mut self, sent: Sent, Done { lsn, rejection, stale_clocks, stale_records }: Done) {
        let queue = &mut self.shards[sent.shard.0 as usize];
        if sent.rollback_epoch != queue.rollback_epoch {
            // The part with this sequence number was rolled back, or is being resent under a new
            // number.
            return;
        }
        queue.attempts = 0;
        if sent.generation == queue.generation {
            queue.probing = false;
            if queue.sent < queue.parts.len() {
                self.ready.insert(sent.shard);
            }
        }
        // An older sequence number duplicates an acknowledgment received on another stream.
        let Some(index) = sent.sequence.checked_sub(queue.acknowledged + 1) else { return };
        let Some(part) = queue.parts.get_mut(index as usize).filter(|part| !part.done) else {
            return;
        };
        part.done = true;
        part.updates = Vec::new();
        let push = part.push;
        while queue.parts.front().is_some_and(|part| part.done)
            && let Some(part) = queue.parts.pop_front()
        {
            queue.acknowledged += 1;
            queue.clocks.record(queue.acknowledged, part.origin);
            queue.sent = queue.sent.saturating_sub(1);
        }
        if !queue.parts.is_empty() {
            self.ready.insert(sent.shard);
        }
        self.probe_rollback(sent.shard);
        let Some(pending) = self.pushes.get_mut(&push) else { return };
        pending.outcome.lsns.insert(sent.shard, lsn);
        pending.outcome.rejections.extend(rejection.map(|rejection| (sent.shard, rejection)));
        pending.outcome.stale_clocks = pending.outcome.stale_clocks.max(stale_clocks);
        pending.outcome.stale_records.extend(stale_records);
        pending.parts_left -= 1;
        if pending.parts_left == 0
            && let Some(pending) = self.pushes.remove(&push)
        {
            self.completed.push((push, Ok(pending.outcome)));
        }
    }

    fn gap(&mut self, sent: Sent, expected: u64, rollback_epoch: PrimaryEpoch, now: Duration) {
        let next = self.next_sequence(sent.shard);
        let queue = &mut self.shards[sent.shard.0 as usize];
        if rollback_epoch > queue.rollback_epoch {
            if expected == 0 || expected > next {
                let from = format!("the server of shard {}", sent.shard);
                let problem = format!("expects push {expected}, which was never sent");
                return self.fail(Error::Protocol { from, problem });
            }
            let lost = queue.roll_back(sent.shard, expected, rollback_epoch);
            self.rolled_back.extend(lost);
            self.ready.insert(sent.shard);
        } else if sent.generation == queue.generation && expected <= queue.acknowledged {
            let acknowledged = queue.acknowledged;
            self.fail(Error::RolledBack { shard: sent.shard, expected, acknowledged });
        } else {
            self.rewind(sent, Cause::Gap, now);
        }
    }

    /// Rewinds the shard's queue and resends it after a backoff, unless `sent` is from an older
    /// generation.
    fn rewind(&mut self, sent: Sent, cause: Cause, now: Duration) {
        let queue = &mut self.shards[sent.shard.0 as usize];
        if sent.generation != queue.generation || queue.parts.is_empty() {
            return;
        }
        let seed = self.session.0 ^ u64::from(sent.shard.0) << 40;
        queue.backoff_until = Some(now + BACKOFF.delay(seed, queue.attempts));
        queue.attempts += 1;
        queue.restart();
        self.ready.insert(sent.shard);
        self.stall = Some(Stall { shard: sent.shard, cause, attempts: queue.attempts });
    }
}

/// A validated [`PartResult`].
enum PartResponse {
    Done(Done),
    Redirect(PrimaryEpoch, Option<ServerRef>),
    Retry(v1::RetryReason),
    Gap(u64, PrimaryEpoch),
    SessionClosed,
}

/// The outcome of one part.
struct Done {
    lsn: Lsn,
    rejection: Option<Rejection>,
    stale_clocks: Option<u64>,
    stale_records: Option<u64>,
}

impl PartResponse {
    fn parse(result: PartResult) -> Result<Self, &'static str> {
        Ok(match result {
            PartResult::Done(outcome) => {
                let rejection = outcome.rejection.map(Rejection::try_from).transpose();
                let rejection = rejection.map_err(|_| "rejection has no reason")?;
                let v1::PushOutcome { lsn, stale_clocks, stale_records, .. } = outcome;
                PartResponse::Done(Done { lsn: Lsn(lsn), rejection, stale_clocks, stale_records })
            }
            PartResult::Redirect(redirect) => {
                let primary = redirect.primary.map(ServerRef::try_from).transpose();
                let primary = primary.map_err(|_| "redirect names an invalid server")?;
                PartResponse::Redirect(PrimaryEpoch(redirect.epoch), primary)
            }
            PartResult::Retry(retry) => PartResponse::Retry(retry.reason()),
            PartResult::Gap(gap) => {
                PartResponse::Gap(gap.expected, PrimaryEpoch(gap.rollback_epoch))
            }
            PartResult::SessionClosed(_) => PartResponse::SessionClosed,
        })
    }
}

impl Queue {
    fn new(route: Route) -> Self {
        Queue {
            rollback_epoch: PrimaryEpoch(0),
            view_rollback_epoch: PrimaryEpoch(0),
            acknowledged: 0,
            clocks: ClockHistory::default(),
            parts: VecDeque::new(),
            sent: 0,
            lane: 0,
            generation: 0,
            probing: false,
            route,
            backoff_until: None,
            attempts: 0,
        }
    }

    /// Handles a rollback of the shard to sequence number `expected - 1`. Returns the acknowledged
    /// pushes that were lost. Unacknowledged parts are renumbered from `expected` and resent.
    fn roll_back(&mut self, shard: ShardId, expected: u64, epoch: PrimaryEpoch) -> Vec<RolledBack> {
        let mut lost: Vec<RolledBack> = Vec::new();
        let mut lose = |sequence: u64, origin: Option<Origin>| {
            let clock = match origin {
                Some(Origin::Probe) => return,
                Some(Origin::Clock(clock)) => Some(clock),
                None => None,
            };
            match lost.last_mut() {
                Some(last) if last.last + 1 == sequence => {
                    last.last = sequence;
                    last.clocks = last.clocks.zip(clock).map(|((first, _), clock)| (first, clock));
                }
                _ => {
                    let clocks = clock.map(|clock| (clock, clock));
                    lost.push(RolledBack { shard, epoch, first: sequence, last: sequence, clocks });
                }
            }
        };
        for sequence in expected..=self.acknowledged {
            lose(sequence, self.clocks.origin(sequence));
        }
        let mut sequence = self.acknowledged;
        self.parts.retain(|part| {
            sequence += 1;
            let gone = part.done && sequence >= expected;
            if gone {
                lose(sequence, Some(part.origin));
            }
            !gone
        });
        self.acknowledged = self.acknowledged.min(expected - 1);
        self.clocks.truncate(expected);
        self.rollback_epoch = epoch;
        self.restart();
        (self.backoff_until, self.attempts) = (None, 0);
        lost
    }

    fn restart(&mut self) {
        self.generation += 1;
        self.sent = 0;
        self.probing = true;
    }
}

#[cfg(test)]
mod tests;
