//! The task that owns the [`Outbox`] and its streams, and performs the I/O that the outbox
//! requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use downpour_core::id::{ServerRef, SessionId, ShardId};
use downpour_core::protocol::dedup::RejectionReason;
use downpour_proto::v1;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::Status;

use crate::Error;
use crate::control::state::{JobState, Route};
use crate::control::watch::JobWatch;
use crate::error::retry_reason;
use crate::push::context::{PullPosition, PushSequences};
use crate::push::outbox::{Cause, Coverage, OutPart, OutRequest, Outbox, PushId, Stall, StreamId};
use crate::push::{PushOutcome, RolledBack};
use crate::transport::meter::Pushing;
use crate::transport::servers::{Lanes, Servers};

/// The number of consecutive failures after which the routing table is suspected to be stale.
const ATTEMPTS_BEFORE_REFRESH: u32 = 4;
/// The interval between checks that the oldest push has changed. If it has not, its server may be
/// unresponsive, and so may the watched coordinator that has not reported that.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of inputs processed before polling the outbox for requests.
const BATCH_MAX: usize = 64;
/// Maximum number of rolled-back push ranges that a session keeps.
const ROLLED_BACK_MAX: usize = 10_000;

/// A command for the pusher task.
pub(crate) enum Input {
    Push(Accepted),
    /// Completes when every push accepted so far has an outcome.
    Flush(oneshot::Sender<Result<(), Error>>),
}

/// An encoded push, or its parts for one group of shards.
pub(crate) struct Accepted {
    pub(crate) clock: u64,
    /// The job for which the push was encoded.
    pub(crate) state: Arc<JobState>,
    pub(crate) read: Option<Arc<PullPosition>>,
    pub(crate) sequences: Option<PushSequences>,
    pub(crate) coverage: Coverage,
    pub(crate) traceparent: Bytes,
    pub(crate) parts: Vec<OutPart>,
    /// The lanes that a pull of this size uses, so that a push is served by the thread that read
    /// its rows.
    pub(crate) lanes: Lanes,
    pub(crate) outcome: oneshot::Sender<Result<PushOutcome, Error>>,
    /// The push's share of the in-flight byte limit, released with its last outcome.
    pub(crate) permit: Arc<OwnedSemaphorePermit>,
}

/// The sender for a push's outcome, and the permit that is held until then.
type Waiting = (oneshot::Sender<Result<PushOutcome, Error>>, Arc<OwnedSemaphorePermit>);

/// A response or failure reported by a stream.
struct StreamEvent {
    server: ServerRef,
    stream: StreamId,
    result: Result<v1::PushResponse, Status>,
}

struct OpenStream {
    server: ServerRef,
    requests: mpsc::UnboundedSender<v1::PushRequest>,
    task: AbortHandle,
    /// The unanswered requests. Responses arrive in their order.
    in_flight: VecDeque<Pushing>,
}

pub(crate) struct Pusher {
    outbox: Outbox,
    /// A state with the shards that the outbox has queues for.
    outbox_state: Arc<JobState>,
    watched: JobWatch,
    changes: watch::Receiver<Arc<JobState>>,
    /// Set by whichever task first finds that the session has ended.
    ended: watch::Sender<Option<Error>>,
    /// The most recent cause of a retry, for the error message of a ticket that times out.
    last_error: Arc<Mutex<String>>,
    rolled_back: Arc<Mutex<Vec<RolledBack>>>,
    servers: Servers,
    started: Instant,
    waiting: BTreeMap<PushId, Waiting>,
    flushes: Vec<(PushId, oneshot::Sender<Result<(), Error>>)>,
    streams: BTreeMap<StreamId, OpenStream>,
    /// This channel can be unbounded, because the push permits limit what is in flight.
    events: mpsc::UnboundedSender<StreamEvent>,
    tasks: JoinSet<()>,
}

impl Pusher {
    /// Spawns the pusher on `tasks` and returns its input channel.
    pub(crate) fn start(
        session: SessionId,
        watched: JobWatch,
        servers: Servers,
        ended: watch::Sender<Option<Error>>,
        stall: Arc<Mutex<String>>,
        rolled_back: Arc<Mutex<Vec<RolledBack>>>,
        tasks: &mut JoinSet<()>,
    ) -> mpsc::Sender<Input> {
        let (inputs, input_queue) = mpsc::channel(BATCH_MAX);
        let (events, event_queue) = mpsc::unbounded_channel();
        let state = watched.current();
        let message_bytes = servers.message_bytes();
        let lanes = servers.lanes(0);
        let pusher = Pusher {
            outbox: Outbox::new(state.view.job, session, message_bytes, lanes, routes(&state)),
            outbox_state: state,
            changes: watched.subscribe(),
            watched,
            ended,
            last_error: stall,
            rolled_back,
            servers,
            started: Instant::now(),
            waiting: BTreeMap::new(),
            flushes: Vec::new(),
            streams: BTreeMap::new(),
            events,
            tasks: JoinSet::new(),
        };
        tasks.spawn(pusher.run(input_queue, event_queue));
        inputs
    }

    async fn run(
        mut self,
        mut inputs: mpsc::Receiver<Input>,
        mut events: mpsc::UnboundedReceiver<StreamEvent>,
    ) {
        let mut ended = self.ended.subscribe();
        self.changes.mark_changed();
        let mut input_batch = Vec::new();
        let mut event_batch = Vec::new();
        let mut stall_checks = interval(STALL_CHECK_INTERVAL);
        stall_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut oldest = None;
        loop {
            let wake = self.outbox.next_wakeup().map(|wake| self.started + wake);
            tokio::select! {
                count = inputs.recv_many(&mut input_batch, BATCH_MAX) => {
                    if count == 0 {
                        return;
                    }
                }
                _ = events.recv_many(&mut event_batch, BATCH_MAX) => {}
                Ok(()) = self.changes.changed() => self.reroute(),
                Ok(end) = ended.wait_for(Option::is_some) => {
                    let end = end.clone();
                    end.into_iter().for_each(|error| self.outbox.fail(error));
                }
                () = sleep_until(wake) => {}
                _ = stall_checks.tick() => {
                    let before = std::mem::replace(&mut oldest, self.waiting.keys().next().copied());
                    if before.is_some() && before == oldest {
                        self.watched.refresh();
                    }
                }
            }
            input_batch.drain(..).for_each(|input| self.input(input));
            event_batch.drain(..).for_each(|event| self.event(event));
            self.send();
            // A caller whose push fails asks whether the session has ended, so that goes first.
            if let Some(error) = self.outbox.failed() {
                self.ended.send_if_modified(|ended| {
                    let first = ended.is_none();
                    ended.get_or_insert_with(|| error.clone());
                    first
                });
            }
            self.report();
            if self.outbox.failed().is_some() {
                break;
            }
        }
        self.tasks.abort_all();
        inputs.close();
        while let Some(input) = inputs.recv().await {
            self.input(input);
            self.report();
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn input(&mut self, input: Input) {
        match input {
            Input::Push(push) => {
                let Accepted { clock, state, read, traceparent, parts, lanes, .. } = push;
                let view_version = state.view.version;
                self.check_shards(&state);
                if let Some(sequences) = push.sequences.filter(|_| self.outbox.failed().is_none()) {
                    let next = |part: &OutPart| (part.shard, self.outbox.next_sequence(part.shard));
                    sequences.record(&self.outbox_state, parts.iter().map(next));
                }
                self.outbox.use_lanes(lanes);
                let id = self.outbox.push_read(
                    clock,
                    view_version,
                    read,
                    push.coverage,
                    traceparent,
                    parts,
                );
                self.waiting.insert(id, (push.outcome, push.permit));
            }
            Input::Flush(done) => self.flushes.push((self.outbox.newest(), done)),
        }
    }

    /// Fails the outbox unless it has the shards of `state`, which may be newer than its own.
    fn check_shards(&mut self, state: &JobState) {
        if !state.view.has_same_shards(&self.outbox_state.view) {
            self.reroute();
        }
        if !state.view.has_same_shards(&self.outbox_state.view) {
            self.outbox.fail(Error::resharded("push"));
        }
    }

    fn event(&mut self, event: StreamEvent) {
        let StreamEvent { server, stream, result } = event;
        if result.is_ok()
            && let Some(open) = self.streams.get_mut(&stream)
            && let Some(pushing) = open.in_flight.pop_front()
        {
            pushing.finish();
        }
        let now = self.now();
        let status = match result {
            Ok(reply) => match self.outbox.reply(stream, reply, now) {
                Ok(redirects) if redirects.is_empty() => return,
                Ok(redirects) => {
                    self.watched.update(|state| {
                        redirects.iter().fold(false, |changed, &redirect| {
                            let crate::push::outbox::Redirected { shard, epoch, primary } =
                                redirect;
                            state.apply_redirect(shard, epoch, primary) || changed
                        })
                    });
                    return;
                }
                Err(problem) => Status::internal(problem),
            },
            Err(status) => status,
        };
        if let Some(error) = permanent_error(&status) {
            self.outbox.fail(error);
            return;
        }
        tracing::debug!(%server, code = %status.code(), message = status.message(), "push stream ended");
        self.outbox.stream_down(stream, now);
        if let Some(open) = self.streams.remove(&stream) {
            open.task.abort();
        }
    }

    fn reroute(&mut self) {
        let state = self.changes.borrow_and_update().clone();
        if !state.view.has_same_shards(&self.outbox_state.view) {
            self.outbox_state = Arc::clone(&state);
            self.outbox.replace_shards(routes(&state));
            std::mem::take(&mut self.streams).into_values().for_each(|open| open.task.abort());
        }
        self.outbox.reroute(|shard| state.route(shard));
        self.outbox.note_rollbacks(|shard| state.view.requests.rollback_epoch(shard));
        let now = self.now();
        let outbox = &mut self.outbox;
        // A server incarnation that was replaced will never respond.
        self.streams.retain(|&stream, open| {
            let current = state.address(open.server).is_some();
            if !current {
                outbox.stream_down(stream, now);
                open.task.abort();
            }
            current
        });
    }

    fn send(&mut self) {
        for send in self.outbox.sends(self.now()) {
            let pushing = self.servers.meter.start_push(send.server, send.request.encoded_len());
            let open = match self.streams.get_mut(&send.stream) {
                Some(open) => open,
                None => {
                    let open = self.open(&send);
                    self.streams.entry(send.stream).or_insert(open)
                }
            };
            open.in_flight.push_back(pushing);
            // A closed stream is reported by its own event.
            let _ = open.requests.send(send.request);
        }
    }

    fn open(&mut self, send: &OutRequest) -> OpenStream {
        let OutRequest { server, lane, stream, .. } = *send;
        let (requests, queue) = mpsc::unbounded_channel();
        let connected = self.servers.get(&self.changes.borrow(), server);
        let events = self.events.clone();
        let task = self.tasks.spawn(async move {
            // A send error only means that the pusher has stopped.
            let report = |result| _ = events.send(StreamEvent { server, stream, result });
            let status = match connected {
                Some(connected) => connected.push(lane, queue, |reply| report(Ok(reply))).await,
                None => Status::unavailable("the server's address is unknown"),
            };
            report(Err(status));
        });
        OpenStream { server, requests, task, in_flight: VecDeque::new() }
    }

    /// Delivers completed pushes, flushes and rollbacks from the outbox.
    fn report(&mut self) {
        while self.tasks.try_join_next().is_some() {}
        for (push, outcome) in self.outbox.take_completed() {
            if let Some((ticket, _permit)) = self.waiting.remove(&push) {
                let _ =
                    ticket.send(outcome.and_then(|outcome| check_memory(outcome, &self.changes)));
            }
        }
        for (push, done) in std::mem::take(&mut self.flushes) {
            if let Some(error) = self.outbox.failed() {
                let _ = done.send(Err(error.clone()));
            } else if self.outbox.settled(push) {
                let _ = done.send(Ok(()));
            } else if !done.is_closed() {
                self.flushes.push((push, done));
            }
        }
        for lost in self.outbox.take_rolled_back() {
            tracing::warn!("{lost}");
            let mut all = self.rolled_back.lock();
            if all.len() < ROLLED_BACK_MAX {
                all.push(lost);
            }
        }
        if let Some(stall) = self.outbox.take_stall() {
            if stall.attempts >= ATTEMPTS_BEFORE_REFRESH {
                self.watched.refresh();
            }
            *self.last_error.lock() = describe(stall, &self.changes.borrow());
        }
    }
}

/// Fails if a shard has rejected its whole part for lack of memory.
fn check_memory(
    outcome: PushOutcome,
    state: &watch::Receiver<Arc<JobState>>,
) -> Result<PushOutcome, Error> {
    let mut rejections = outcome.rejections.iter();
    let Some(&(shard, rejection)) =
        rejections.find(|(_, rejection)| rejection.reason == RejectionReason::OutOfMemory)
    else {
        return Ok(outcome);
    };
    let state = state.borrow();
    let table = state.view.variable(rejection.variable).map(|table| table.spec.name.clone());
    Err(Error::OutOfMemory { shard, table: table.unwrap_or_default() })
}

fn routes(state: &JobState) -> impl Iterator<Item = Route> {
    (0..state.view.spec.shards).map(|shard| state.route(ShardId(shard)))
}

/// Returns an error if retrying cannot help: the push is malformed or not permitted.
fn permanent_error(status: &Status) -> Option<Error> {
    use tonic::Code;
    matches!(status.code(), Code::InvalidArgument | Code::OutOfRange | Code::PermissionDenied)
        .then(|| Error::permanent("push", status))
        .flatten()
}

fn describe(stall: Stall, state: &JobState) -> String {
    let Stall { shard, cause, attempts } = stall;
    let cause = match cause {
        Cause::StreamDown => "the connection was lost",
        Cause::Redirect => "the server is not its primary",
        Cause::Gap => "the server is missing an earlier push",
        Cause::Retry(reason) => retry_reason(reason),
    };
    let route = state.route(shard);
    let primary = route.primary.and_then(|server| state.address(server));
    let primary = primary.unwrap_or("an unknown address");
    format!("shard {shard} at {primary}, epoch {}: {cause} ({attempts} in a row)", route.epoch)
}

async fn sleep_until(wake: Option<Instant>) {
    match wake {
        Some(wake) => tokio::time::sleep_until(wake).await,
        None => std::future::pending().await,
    }
}
