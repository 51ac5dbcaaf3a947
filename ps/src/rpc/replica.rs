//! Handles requests from other servers: replication over frames, and fencing, log fetches and
//! snapshots over the `Replica` service.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use downpour_core::id::{JobId, Lsn, PrimaryEpoch, ServerRef, ShardId};
use downpour_node::failpoint;
use downpour_node::trace::Span;
use downpour_proto::transport::grpc::MESSAGE_BYTES_TARGET;
use downpour_proto::v1::replica_server::Replica;
use downpour_proto::{Invalid, convert, v1};
use futures::{Stream, stream};
use prost::Message as _;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

use crate::host::gate::{self, Gate};
use crate::host::hosted::ShardKey;
use crate::host::membership::Current;
use crate::host::replication::install_snapshot;
use crate::host::server_state::ServerState;
use crate::rpc::service::is_addressed_to;
use crate::shard::{Ack, Contact, DigestCheck, IncomingBatch, NotServed};
use crate::storage::record::Record;
use crate::throttle::Throttle;

/// Maximum number of pushes that are traced in one replication message.
const SPANS_MAX: usize = 256;

/// Implements the `Replica` service.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub(crate) current: Current,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl Service {
    fn server(&self, incarnation: u64) -> Result<Arc<ServerState>, Status> {
        addressed(&self.current, incarnation)
    }
}

/// Returns the server state if it has the addressed incarnation.
///
/// Peers may learn of a registration before this process does, so a future incarnation gets a
/// retryable error rather than a permanent one.
fn addressed(current: &Current, incarnation: u64) -> Result<Arc<ServerState>, Status> {
    let server = current.load_full().filter(|server| server.me.incarnation.0 >= incarnation);
    let server = server.ok_or_else(|| {
        Status::unavailable(format!("incarnation {incarnation} has not started on this server yet"))
    })?;
    if is_addressed_to(Some(&server), incarnation) {
        return Ok(server);
    }
    Err(Status::failed_precondition(format!(
        "incarnation {incarnation} is no longer running on this server"
    )))
}

#[tonic::async_trait]
impl Replica for Service {
    type FetchLogStream = ResponseStream<v1::FetchLogResponse>;

    async fn fence(
        &self,
        request: Request<v1::FenceRequest>,
    ) -> Result<Response<v1::FenceResponse>, Status> {
        let request = request.into_inner();
        let server = self.server(request.incarnation)?;
        let candidate = convert::server("candidate", request.candidate)?;
        let epoch = epoch(request.epoch)?;
        let key = ShardKey { job: JobId(request.job), shard: ShardId(request.shard) };
        let Some(hosted) = server.hosted(key) else {
            return Ok(Response::new(v1::FenceResponse { not_ready: true, ..Default::default() }));
        };
        let fenced = server.with(&hosted, |shard| shard.fence(epoch, candidate));
        info!(job = %key.job, shard = %key.shard, %epoch, %candidate, last = %fenced.last, "fenced");
        failpoint::pass("fence-taken").await;
        Ok(Response::new(v1::FenceResponse {
            epoch: fenced.epoch.0,
            last_lsn: fenced.last.0,
            not_ready: fenced.not_ready,
        }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::InstallSnapshotRequest>>,
    ) -> Result<Response<v1::InstallSnapshotResponse>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.and_then(|request| request.header);
        let header = first.ok_or_else(|| Invalid::new("header", "is required"))?;
        let server = self.server(header.incarnation)?;
        let ended = || Status::failed_precondition("this incarnation has ended");
        let installing = server
            .token
            .run_until_cancelled(install_snapshot::install_snapshot(&server, header, requests));
        let last = installing.await.ok_or_else(ended)??;
        Ok(Response::new(v1::InstallSnapshotResponse { last_lsn: last.0 }))
    }

    async fn fetch_log(
        &self,
        request: Request<v1::FetchLogRequest>,
    ) -> Result<Response<Self::FetchLogStream>, Status> {
        let request = request.into_inner();
        let server = self.server(request.incarnation)?;
        let epoch = epoch(request.epoch)?;
        let key = ShardKey { job: JobId(request.job), shard: ShardId(request.shard) };
        let missing =
            || Status::not_found(format!("shard {} is not hosted on this server", key.shard));
        let hosted = server.hosted(key).ok_or_else(missing)?;
        let after = Lsn(request.after_lsn);
        let replies = stream::try_unfold(after, move |after| {
            let fetched = hosted.shard.lock().fetch(epoch, after, MESSAGE_BYTES_TARGET);
            async move {
                let records = fetched.map_err(|e| Status::out_of_range(e.to_string()))?;
                let Some(last) = records.last().map(|record| record.lsn) else { return Ok(None) };
                let records = records.iter().map(|record| (&**record).into()).collect();
                Ok(Some((v1::FetchLogResponse { records }, last)))
            }
        });
        Ok(Response::new(Box::pin(replies)))
    }

    async fn ping(
        &self,
        request: Request<v1::PingRequest>,
    ) -> Result<Response<v1::PingResponse>, Status> {
        let v1::PingRequest { incarnation, released } = request.into_inner();
        let server = self.server(incarnation)?;
        if let Some(v1::ReleasedReplica { job, shard, set_version }) = released {
            server.release(ShardKey { job: JobId(job), shard: ShardId(shard) }, set_version);
        }
        if server.process.shutdown.is_stopping() {
            return Err(Status::unavailable(format!("server {} is stopping", server.me)));
        }
        Ok(Response::new(v1::PingResponse {}))
    }

    async fn last_round(
        &self,
        request: Request<v1::LastRoundRequest>,
    ) -> Result<Response<v1::LastRoundResponse>, Status> {
        let request = request.into_inner();
        let server = self.server(request.incarnation)?;
        let deciding = server.decided_here(JobId(request.job), epoch(request.epoch)?);
        let ended = || Status::failed_precondition("this incarnation has ended");
        match server.token.run_until_cancelled(deciding).await.ok_or_else(ended)? {
            Ok(round) => Ok(Response::new(v1::LastRoundResponse { round: Some((&round).into()) })),
            Err(NotServed::Redirect(_)) => {
                Err(Status::failed_precondition("this server is not the primary of shard 0"))
            }
            Err(NotServed::Retry(reason)) => Err(Status::unavailable(reason.as_str_name())),
        }
    }
}

/// Applies the records of one message. The caller responds before it reads the next message, which
/// keeps the log in order.
///
/// # Errors
/// Fails if the request is for another incarnation or has no source.
pub(crate) async fn apply_records(
    current: &Current,
    request: v1::ReplicateRequest,
) -> Result<v1::ReplicateResponse, Status> {
    let server = addressed(current, request.incarnation)?;
    let source = convert::server("source", request.source)?;
    let started = Instant::now();
    let spans = replication_spans(&server, &request.shards);
    gate::follow_hints(&server, request.cold_rows);
    let batches = Vec::from_iter(request.shards.into_iter().map(|shard| parse(source, shard)));
    let mut out_of_space = Vec::new();
    if let Some(mut gate) = Gate::open(&server) {
        for (key, batch) in &batches {
            if let Some(batch) = batch {
                gate.add(*key, |state| state.plan_records(&batch.records));
            }
        }
        out_of_space = gate.fetch().await;
    }
    let mut shards = Vec::with_capacity(batches.len());
    let mut throttle = Throttle::start();
    for (key, batch) in batches {
        let batch = batch.filter(|_| !out_of_space.contains(&key));
        if let Some(batch) = &batch {
            gate::make_room_for(&server, key, &batch.records).await;
        }
        shards.push(replicate(&server, server.lease.contact(), key, batch));
        throttle.maybe_yield().await;
    }
    for (span, indices) in spans {
        let mut acks = indices.into_iter().map(|index| &shards[index]);
        if let Some(ack) = acks.find(|ack| ack.not_ready || ack.diverged) {
            let problem = if ack.diverged { "has diverged" } else { "is not ready" };
            span.fail(format_args!("the replica of shard {} {problem}", ack.shard));
        }
    }
    server.process.metrics.replicate_seconds.observe(started.elapsed().as_secs_f64());
    let headroom = server.process.memory.is_limited().then(|| server.headroom());
    Ok(v1::ReplicateResponse { shards, headroom })
}

/// Starts a span for each traced push in a message. Returns it with the push's indices in `shards`.
fn replication_spans(server: &ServerState, shards: &[v1::ShardRecords]) -> Vec<(Span, Vec<usize>)> {
    let mut pushes = BTreeMap::<&[u8], (Vec<usize>, usize)>::new();
    for (index, shard) in shards.iter().enumerate() {
        for record in shard.records.iter().filter(|record| !record.traceparent.is_empty()) {
            if pushes.len() < SPANS_MAX {
                let (indices, bytes) = pushes.entry(&record.traceparent).or_default();
                indices.push(index);
                *bytes += record.encoded_len();
            }
        }
    }
    let spans = pushes.into_iter().map(|(parent, (indices, bytes))| {
        let span = Span::server(parent, "replicate");
        server.name_job(&span, JobId(shards[indices[0]].job));
        span.int("downpour.bytes", bytes).shards(indices.iter().map(|&index| shards[index].shard));
        (span, indices)
    });
    spans.collect()
}

/// Returns the shard that the records are for, and their batch if they are valid.
pub(crate) fn parse(
    source: ServerRef,
    shard: v1::ShardRecords,
) -> (ShardKey, Option<IncomingBatch>) {
    let key = ShardKey { job: JobId(shard.job), shard: ShardId(shard.shard) };
    let records = shard.records.into_iter().map(Record::try_from).collect::<Result<Vec<_>, _>>();
    let incoming = records.and_then(|records| {
        let check =
            shard.check.map(|check| DigestCheck { lsn: Lsn(check.lsn), digest: check.digest });
        let epoch = epoch(shard.epoch)?;
        let commit = Lsn(shard.commit_lsn);
        Ok(IncomingBatch { epoch, source, commit, records, check })
    });
    if let Err(invalid) = &incoming {
        warn!(job = %key.job, shard = %key.shard, %source, %invalid, "received invalid records");
    }
    (key, incoming.ok())
}

/// Applies a batch to a shard. Without a batch, the response acknowledges nothing.
pub(crate) fn replicate(
    server: &Arc<ServerState>,
    contact: Contact,
    key: ShardKey,
    incoming: Option<IncomingBatch>,
) -> v1::ShardAck {
    let ack = |ack: Ack| v1::ShardAck {
        job: key.job.0,
        shard: key.shard.0,
        epoch: ack.epoch.0,
        last_lsn: ack.last.0,
        not_ready: ack.not_ready,
        diverged: ack.diverged,
        rewriting: false,
    };
    let unknown = Ack { epoch: PrimaryEpoch(0), last: Lsn::ZERO, not_ready: true, diverged: false };
    let Some((hosted, incoming)) = server.hosted(key).zip(incoming) else { return ack(unknown) };
    let source = incoming.source;
    let (answer, followed) = server.with(&hosted, |shard| shard.replicate(incoming, contact));
    if let Err(problem) = followed {
        warn!(job = %key.job, shard = %key.shard, %source, %problem, "failed to apply records");
    }
    let rewriting = answer.not_ready && server.can_continue_rewrite(&hosted);
    v1::ShardAck { rewriting, ..ack(answer) }
}

fn epoch(epoch: u64) -> Result<PrimaryEpoch, Invalid> {
    if epoch == 0 || PrimaryEpoch(epoch) > Lsn::EPOCH_MAX {
        return Err(Invalid::new("epoch", "is out of range"));
    }
    Ok(PrimaryEpoch(epoch))
}
