//! Serves pushes. Requests on a stream are applied and answered in order, each once all of its
//! parts have an outcome.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use downpour_core::id::{JobId, PrimaryEpoch, SessionId, ShardId, VariableId};
use downpour_core::protocol::clocks::CLOCK_SHARD;
use downpour_core::protocol::dedup::{Rejection, RejectionReason};
use downpour_core::protocol::progress::StepProgress;
use downpour_node::trace::Span;
use downpour_proto::access::Caller;
use downpour_proto::convert::validate;
use downpour_proto::tensor::Keys;
use downpour_proto::v1::RetryReason;
use downpour_proto::v1::push_part_response::Result as PushResult;
use downpour_proto::{Invalid, v1};
use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::host::eviction;
use crate::host::gate::Gate;
use crate::host::hosted::{Hosted, ShardKey};
use crate::host::membership::Current;
use crate::host::round_budget::RoundCapacity;
use crate::host::server_state::{Process, ServerState};
use crate::rpc::reply::{outcome, push_done, push_not_served};
use crate::rpc::service::{check_job, is_addressed_to};
use crate::shard::{NotServed, PushContext, PushOutcome, Redirect, Ticket};
use crate::storage::record::{Push, Update, checked_part_bytes};
use crate::throttle::Throttle;

/// Serves one push stream. When too many requests are waiting for backups, the stream is not read,
/// and HTTP/2 flow control slows the client down.
pub(crate) fn serve(
    process: Arc<Process>,
    current: Current,
    caller: Caller,
    mut requests: Streaming<v1::PushRequest>,
) -> impl Stream<Item = Result<v1::PushResponse, Status>> {
    let (sender, receiver) = mpsc::channel(process.config.push_requests_max);
    let token = process.shutdown.token();
    let stop = token.clone();
    let task_process = Arc::clone(&process);
    process.shutdown.spawn("push stream", async move {
        let reading = async {
            while let Some(request) = requests.message().await.transpose() {
                let permitted = |request: v1::PushRequest| {
                    check_job(&caller, &current, request.job).map(|()| request)
                };
                let pending = match request.and_then(permitted) {
                    Ok(request) => apply(&task_process, &current, request).await,
                    Err(status) => Err(status),
                };
                let broken = pending.is_err();
                if sender.send(pending).await.is_err() || broken {
                    return;
                }
            }
        };
        stop.run_until_cancelled(reading).await;
    });
    ReceiverStream::new(receiver)
        .then(move |pending| {
            let process = Arc::clone(&process);
            async move { Ok(pending?.settle(&process).await) }
        })
        .take_until(token.cancelled_owned())
}

/// A push request whose parts have all been logged or given a result.
#[derive(Debug)]
pub(crate) struct PendingPush {
    request: u64,
    arrived: Instant,
    parts: Vec<PendingPart>,
    span: Span,
}

#[derive(Debug)]
struct PendingPart {
    shard: u32,
    sequence: u64,
    state: PartState,
}

#[derive(Debug)]
enum PartState {
    Done(PushResult),
    Waiting(Arc<ServerState>, Arc<Hosted>, Ticket),
}

/// Validates one request and applies its parts.
///
/// # Errors
/// Fails if the request is malformed. The stream must then end, because later pushes would have a
/// sequence gap.
pub(crate) async fn apply(
    process: &Process,
    current: &Current,
    request: v1::PushRequest,
) -> Result<PendingPush, Status> {
    let arrived = Instant::now();
    let span = Span::server(&request.traceparent, "downpour.v1.Shard/Push");
    let _applying = span.child("apply");
    span.check(validate::push_request(&request))?;
    let trained = span.check(request.trained.map(StepProgress::try_from).transpose())?;
    let bytes =
        span.check(request.parts.iter().map(checked_part_bytes).sum::<Result<usize, _>>())?;
    process.metrics.pushed_bytes.inc_by(bytes as u64);
    let server = current.load_full();
    let parts = Vec::with_capacity(request.parts.len());
    server.as_ref().inspect(|server| server.name_job(&span, JobId(request.job)));
    span.int("downpour.bytes", bytes).shards(request.parts.iter().map(|part| part.shard));
    let mut pending = PendingPush { request: request.request, arrived, parts, span };
    let mut out_of_space = Vec::new();
    if let Some(mut gate) = server.as_ref().and_then(Gate::open) {
        for part in &request.parts {
            let key = ShardKey { job: JobId(request.job), shard: ShardId(part.shard) };
            gate.add(key, |state| state.plan_push(&row_lists(part)));
        }
        out_of_space = gate.fetch().await;
    }
    let header = Header {
        job: JobId(request.job),
        session: SessionId(request.session),
        clock: request.clock,
        steps: request.steps,
        trained,
        view_version: request.view_version,
        began: request.began,
        for_this_incarnation: is_addressed_to(server.as_ref(), request.incarnation),
        traceparent: pending.span.traceparent(),
        out_of_space,
    };
    let mut throttle = Throttle::start();
    for part in request.parts {
        let shard = part.shard;
        let sequence = part.sequence;
        let applied = header.apply_part(server.as_ref(), part).await;
        let state = pending.span.check(applied)?;
        pending.parts.push(PendingPart { shard, sequence, state });
        throttle.maybe_yield().await;
    }
    process.metrics.apply_seconds.observe(arrived.elapsed().as_secs_f64());
    Ok(pending)
}

/// Returns the keys of each table that a validated part writes to.
fn row_lists(part: &v1::PushPart) -> Vec<(VariableId, Keys<'_>)> {
    let mut lists = Vec::new();
    for update in &part.updates {
        match &update.body {
            Some(v1::update::Body::Assignment(assignment)) => {
                lists.push((VariableId(update.variable), Keys::trusted(&assignment.keys)));
            }
            _ => lists.extend(update.pack().lists()),
        }
    }
    lists
}

/// Finds memory for the new rows of a push: on a disk, or else in other tables. Returns the bytes
/// that they may use on this server.
async fn make_room(server: &Arc<ServerState>, hosted: &Hosted, push: &Push) -> u64 {
    if server.process.disk.is_none() {
        if server.process.memory.is_limited() {
            eviction::borrow_memory(server, hosted, push);
        }
        return server.headroom();
    }
    let (bytes, peer_headroom) = {
        let shard = hosted.shard.lock();
        (shard.state().max_growth(push), server.peers.headroom(&shard))
    };
    let headroom = server.make_room(bytes).await;
    if bytes > headroom.min(peer_headroom) {
        eviction::borrow_memory(server, hosted, push);
    }
    headroom
}

/// The fields shared by all parts of a request.
struct Header {
    job: JobId,
    session: SessionId,
    clock: u64,
    steps: Vec<v1::TaskStep>,
    trained: Option<StepProgress>,
    view_version: u64,
    began: u64,
    for_this_incarnation: bool,
    /// The parent of the backups' spans.
    traceparent: Bytes,
    /// The shards whose cold rows have no place in memory.
    out_of_space: Vec<ShardKey>,
}

impl Header {
    async fn apply_part(
        &self,
        server: Option<&Arc<ServerState>>,
        part: v1::PushPart,
    ) -> Result<PartState, Invalid> {
        let key = ShardKey { job: self.job, shard: ShardId(part.shard) };
        let not_served = |not_served| Ok(PartState::Done(push_not_served(not_served)));
        let Some(server) = server else {
            return not_served(NotServed::Redirect(Redirect::UNKNOWN));
        };
        if !self.for_this_incarnation {
            return not_served(NotServed::Redirect(server.redirect_for_other_incarnation(key)));
        }
        let Some(hosted) = server.hosted(key) else { return not_served(server.not_hosted(key)) };
        if server.log_is_full() || self.out_of_space.contains(&key) {
            return not_served(NotServed::Retry(RetryReason::Overloaded));
        }
        // Avoid `collect`: an iterator of results has no size hint, so the vector would reallocate.
        let mut updates = Vec::with_capacity(part.updates.len());
        for update in part.updates {
            updates.push(Update::unresolved(update)?);
        }
        // Other shards need only the round, so that their marks wait for it even without gradients.
        let trained = self.trained.and_then(|trained| match key.shard {
            CLOCK_SHARD => Some(trained),
            _ => trained.round.map(|_| StepProgress { added: Default::default(), ..trained }),
        });
        let mut push = Push {
            session: self.session,
            sequence: part.sequence,
            clock: self.clock,
            steps: self.steps.iter().copied().map(Into::into).collect(),
            trained,
            rejection: None,
            dropped_rows: 0,
            updates,
        };
        match server.round_capacity(key.job, &push) {
            RoundCapacity::Enough => {}
            RoundCapacity::Later => return not_served(NotServed::Retry(RetryReason::Overloaded)),
            RoundCapacity::Never(rejection) => push.rejection = Some(rejection),
        }
        let context = PushContext {
            epoch: PrimaryEpoch(part.epoch),
            rollback_epoch: PrimaryEpoch(part.rollback_epoch),
            view_version: self.view_version,
            read: part.read.map(Into::into),
            began: self.began,
        };
        let headroom = make_room(server, &hosted, &push).await;
        let contact = server.lease.contact();
        let pushed = server.with(&hosted, |shard| {
            if hosted.frozen.load(Ordering::Relaxed) {
                return PushOutcome::NotServed(NotServed::Retry(RetryReason::NotReady));
            }
            let headroom = headroom.min(server.peers.headroom(shard));
            let pushed = shard.push(context, push, contact, headroom);
            if !self.traceparent.is_empty()
                && let PushOutcome::Logged(ticket) = &pushed
            {
                hosted.traced.insert(ticket.lsn, self.traceparent.clone());
            }
            pushed
        });
        Ok(match pushed {
            PushOutcome::Logged(ticket) => {
                if let Some(staleness) = ticket.staleness {
                    server.observe_staleness(&hosted, staleness);
                }
                if let Some(Rejection { reason: RejectionReason::NotFinite, variable }) =
                    ticket.rejection.filter(|_| !ticket.duplicate)
                {
                    let position = (part.sequence, self.clock);
                    server.nonfinite.record((key, self.session), position, variable);
                }
                PartState::Waiting(Arc::clone(server), hosted, ticket)
            }
            PushOutcome::NotServed(not_served) => PartState::Done(push_not_served(not_served)),
            PushOutcome::Gap { expected, rollback_epoch } => {
                PartState::Done(PushResult::Gap(v1::Gap {
                    expected,
                    rollback_epoch: rollback_epoch.0,
                }))
            }
            PushOutcome::SessionClosed => {
                PartState::Done(PushResult::SessionClosed(v1::SessionClosed {}))
            }
        })
    }
}

impl PendingPush {
    /// Waits for the replicas to acknowledge each part, then builds the response.
    pub(crate) async fn settle(self, process: &Process) -> v1::PushResponse {
        let mut parts = Vec::with_capacity(self.parts.len());
        let mut outcomes = BTreeMap::<_, u64>::new();
        for PendingPart { shard, sequence, state } in self.parts {
            let result = match state {
                PartState::Done(result) => result,
                PartState::Waiting(server, hosted, ticket) => {
                    let settled = hosted.settled(&ticket, || server.lease.contact()).await;
                    if self.span.is_recorded() {
                        hosted.traced.remove(ticket.lsn);
                    }
                    settled.map_or_else(push_not_served, |()| push_done(&ticket))
                }
            };
            let outcome = outcome(&result);
            if self.span.is_recorded() && !matches!(outcome, "applied" | "repeated") {
                self.span.fail(format_args!("shard {shard}: {outcome}"));
            }
            *outcomes.entry(outcome).or_default() += 1;
            parts.push(v1::PushPartResponse { shard, sequence, result: Some(result) });
        }
        for (outcome, count) in outcomes {
            process.metrics.parts.with_label_values(&[outcome]).inc_by(count);
        }
        process.metrics.push_seconds.observe(self.arrived.elapsed().as_secs_f64());
        v1::PushResponse { request: self.request, parts }
    }
}
