//! Adds a replica to a shard: transfers a snapshot to the learner, then proposes it for the in-sync
//! set.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use downpour_core::cluster::priority::Priority;
use downpour_node::failpoint;
use downpour_node::trace::Span;
use downpour_proto::access::Role;
use downpour_proto::transport::grpc::{MESSAGE_BYTES_MAX, upload_channel};
use downpour_proto::v1::replica_client::ReplicaClient;
use downpour_proto::v1::snapshot_chunk::Chunk;
use downpour_proto::v1::{self, WorkKind};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tracing::{info, warn};

use crate::host::gate;
use crate::host::hosted::Hosted;
use crate::host::replication::urgency::{self, Schedule};
use crate::host::server_state::ServerState;
use crate::pacing::Work;
use crate::shard::{Shard, SnapshotTransfer};

/// Approximate chunk size, in bytes. The shard is locked while one chunk is read.
const CHUNK_BYTES: usize = if cfg!(feature = "sim") { 512 } else { 256 << 10 };
/// Maximum number of chunks queued for the connection.
const QUEUED_CHUNKS_MAX: usize = 2;
/// The cost of a chunk as a multiple of the time to read it. Encoding and sending it take about as
/// long each, on tasks that cannot be timed from here.
const SEND_COST_FACTOR: u32 = 3;
/// Time to wait for the learner to accept data or send its final response. A learner that paces
/// a transfer at its slowest needs 4 s for the chunks that are in flight.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Less than this in a timeout is no progress, but only the answers to the pings of the learner.
const PROGRESS_BYTES_MIN: u64 = 1024;
/// Delay before retrying a transfer, multiplied by the number of attempts so far.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const BACKOFF_FACTOR_MAX: u32 = 20;
/// Number of attempts after which the primary requests a different learner.
const ATTEMPTS_MAX: u32 = 5;
/// A transfer is not paced once the retained log uses `1 / N` of its limit, well before the learner
/// would be dropped.
const URGENT_LOG_FRACTION: usize = 4;
/// Delay between attempts to add the learner to the in-sync set.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Spawns a task that transfers snapshots to the learner until none is needed, unless one is
/// already running.
pub(crate) fn transfer(host: &Arc<ServerState>, hosted: &Arc<Hosted>) {
    if hosted.transferring.swap(true, Ordering::AcqRel) {
        return;
    }
    let owner = Arc::clone(host);
    let hosted = Arc::clone(hosted);
    host.spawn("send snapshot", async move {
        loop {
            transfer_while_needed(&owner, &hosted).await;
            hosted.transferring.store(false, Ordering::Release);
            // A request that arrived while this task was finishing saw the flag still set.
            let wanted = hosted.shard.lock().needs_transfer();
            if !wanted || hosted.transferring.swap(true, Ordering::AcqRel) {
                return;
            }
        }
    });
}

async fn transfer_while_needed(host: &Arc<ServerState>, hosted: &Arc<Hosted>) {
    loop {
        // Also back off after a successful transfer whose learner was dropped later.
        let set = {
            let shard = hosted.shard.lock();
            (shard.epoch(), shard.set_version())
        };
        let attempts = *hosted.transfer_attempts.lock().for_set(set);
        tokio::time::sleep(RETRY_DELAY * attempts.min(BACKOFF_FACTOR_MAX)).await;
        failpoint::pass("before-snapshot").await;
        let is_exempt = || {
            urgency::priority(host, hosted.key) > Priority::Drain
                || !hosted.shard.lock().needs_transfer()
        };
        let turn = host.process.pacer.take_turn(is_exempt).await;
        crate::host::cache::finish_rewrite(host, hosted).await;
        let Some(transfer) = host.with(hosted, Shard::start_transfer) else { return };
        let job = hosted.key.job;
        let shard = hosted.key.shard;
        let server = transfer.server;
        let set = (transfer.epoch, transfer.set_version);
        let attempts = *hosted.transfer_attempts.lock().for_set(set);
        if attempts >= ATTEMPTS_MAX {
            // The learner accepts no snapshot, or falls behind after each one.
            host.with(hosted, |shard| shard.abort_transfer(transfer.snapshot));
            *hosted.transfer_attempts.lock().for_set(set) = 0;
            host.remove_replica(hosted, server);
            drop(turn);
            tokio::time::sleep(RETRY_DELAY * ATTEMPTS_MAX).await;
            continue;
        }
        *hosted.transfer_attempts.lock().for_set(set) = attempts + 1;
        info!(%job, %shard, %server, epoch = %transfer.epoch, "sending snapshot to learner");
        let span = host.span(WorkKind::Transfer, hosted.key, "send snapshot");
        let sent = span.check(send(host, hosted, &transfer, &span).await);
        drop((span, turn));
        match sent {
            Ok(()) => {
                info!(%job, %shard, %server, "snapshot sent");
                failpoint::pass("before-log").await;
                let logged = host.with(hosted, |shard| shard.finish_transfer(transfer.snapshot));
                host.process.metrics.transferred_bytes.inc_by(logged as u64);
            }
            Err(status) => {
                warn!(%job, %shard, %server, error = status.message(), "snapshot transfer failed");
                host.with(hosted, |shard| shard.abort_transfer(transfer.snapshot));
            }
        }
    }
}

async fn send(
    host: &Arc<ServerState>,
    hosted: &Hosted,
    transfer: &SnapshotTransfer,
    span: &Span,
) -> Result<(), Status> {
    let address = host.peers.address(transfer.server)?;
    // With a connection of its own, a transfer can use its own core and never delays a fence.
    let (channel, written) = upload_channel(&address, Role::Server)?;
    let client = ReplicaClient::new(channel);
    let mut client = client.max_encoding_message_size(MESSAGE_BYTES_MAX);
    let (chunks, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let header = v1::InstallSnapshotHeader {
        source: Some(host.me.into()),
        incarnation: transfer.server.incarnation.0,
        job: hosted.key.job.0,
        shard: hosted.key.shard.0,
        epoch: transfer.epoch.0,
        set_version: transfer.set_version,
        attempt: transfer.snapshot.number(),
    };
    let header = v1::InstallSnapshotRequest { header: Some(header), ..Default::default() };
    let calling = client.install_snapshot(span.grpc(ReceiverStream::new(receiver)));
    tokio::pin!(calling);
    let sending = async {
        let closed = |_| Status::unavailable("the stream was closed");
        unless_stalled(&written, chunks.send(header)).await?.map_err(closed)?;
        let mut total_bytes = 0;
        let mut schedule = Schedule::default();
        loop {
            hosted.sent_bytes.store(total_bytes as u64, Ordering::Relaxed);
            let fetch = hosted.shard.lock().state().plan_snapshot(transfer.snapshot, CHUNK_BYTES);
            let fetch = gate::read(host, fetch).await;
            let started = Instant::now();
            let chunk = {
                let mut shard = hosted.shard.lock();
                shard.state_mut().install(fetch);
                shard.read_snapshot(transfer.snapshot, CHUNK_BYTES)
            };
            let took = started.elapsed() * SEND_COST_FACTOR;
            let chunk = chunk.map_err(|gone| Status::aborted(gone.to_string()))?;
            let end = matches!(chunk, Chunk::End(_));
            let chunk = Some(v1::SnapshotChunk { chunk: Some(chunk) });
            let mut request = v1::InstallSnapshotRequest { chunk, ..Default::default() };
            let bytes = request.encoded_len();
            total_bytes += bytes;
            host.process.metrics.transferred_bytes.inc_by(bytes as u64);
            host.peers.links.count_sent(transfer.server, bytes);
            let priority = urgency::priority(host, hosted.key);
            let behind =
                priority >= Priority::Deadline && schedule.is_behind(host, hosted.key, bytes);
            let is_urgent = || {
                let shard = hosted.shard.lock();
                // A canceled transfer must not keep the next one waiting.
                shard.learner().is_none()
                    || shard.transfer_is_urgent()
                    || host.log_exceeds_fraction(URGENT_LOG_FRACTION)
            };
            let work = Work { priority, took, sent_bytes: bytes, behind };
            host.process.pacer.pace(work, &is_urgent).await;
            request.urgent = behind || is_urgent();
            unless_stalled(&written, chunks.send(request)).await?.map_err(closed)?;
            if end {
                span.int("downpour.bytes", total_bytes);
                return Ok::<(), Status>(());
            }
        }
    };
    tokio::pin!(sending);
    tokio::select! {
        // Any response before the last chunk means that the learner does not want the rest.
        answered = &mut calling => {
            return Err(answered.err().unwrap_or_else(|| Status::internal("the learner responded before the snapshot was complete")));
        }
        sent = &mut sending => if let Err(status) = sent {
            if status.code() != Code::Unavailable {
                return Err(status);
            }
            // The learner's response explains why it closed the stream.
            let answered = unless_stalled(&written, calling).await.ok().and_then(Result::err);
            return Err(answered.unwrap_or(status));
        },
    }
    unless_stalled(&written, calling).await?.map(drop)
}

/// Waits for `work` for as long as the count of `written` bytes keeps growing.
async fn unless_stalled<T>(
    written: &AtomicU64,
    work: impl Future<Output = T>,
) -> Result<T, Status> {
    tokio::pin!(work);
    loop {
        let before = written.load(Ordering::Relaxed);
        if let Ok(result) = timeout(STALL_TIMEOUT, &mut work).await {
            return Ok(result);
        }
        if written.load(Ordering::Relaxed) - before < PROGRESS_BYTES_MIN {
            return Err(Status::deadline_exceeded("timed out sending the snapshot to the learner"));
        }
    }
}

/// Spawns a task that proposes the learner for the in-sync set, unless one is already running. The
/// task retries until the outcome is known.
pub(crate) fn propose(host: &Arc<ServerState>, hosted: &Arc<Hosted>) {
    if hosted.proposing.swap(true, Ordering::AcqRel) {
        return;
    }
    let owner = Arc::clone(host);
    let hosted = Arc::clone(hosted);
    host.spawn("add replica", async move {
        loop {
            propose_while_due(&owner, &hosted).await;
            hosted.proposing.store(false, Ordering::Release);
            let due = hosted.shard.lock().proposal().is_some();
            if !due || hosted.proposing.swap(true, Ordering::AcqRel) {
                return;
            }
        }
    });
}

async fn propose_while_due(host: &Arc<ServerState>, hosted: &Arc<Hosted>) {
    loop {
        let Some(proposal) = host.with(hosted, Shard::proposal) else { return };
        let job = hosted.key.job;
        let shard = hosted.key.shard;
        let server = proposal.server;
        let request = v1::ChangeInSyncRequest {
            job: job.0,
            shard: shard.0,
            epoch: proposal.epoch.0,
            set_version: proposal.set_version,
            primary: Some(host.me.into()),
            add: vec![server.into()],
            remove: Vec::new(),
            unreachable: false,
            diverged: false,
            damaged: false,
        };
        failpoint::pass("after-log").await;
        match host.change_in_sync(hosted, request).await {
            Ok(true) => {
                info!(%job, %shard, %server, "added to the in-sync set");
                failpoint::pass("after-add").await;
                host.process.metrics.isr_expands.inc();
            }
            Ok(false) => {}
            Err(status) => {
                warn!(%job, %shard, %server, error = status.message(),
                    "failed to add the learner to the in-sync set");
                if status.code() == Code::FailedPrecondition {
                    // The rejection is permanent. Removing the learner records that in a newer set
                    // version.
                    host.remove_replica(hosted, server);
                }
                tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::cluster::view::{Admission, JobView, NodeView};
    use downpour_core::id::PrimaryEpoch;
    use tokio::net::TcpListener;

    use super::*;
    use crate::shard::tests::fixture::{route, server, view};
    use crate::test_support::serving;

    #[tokio::test]
    async fn new_learner_gets_a_snapshot_despite_earlier_failures() {
        let (host, _) = serving();
        let hosted = host.all().pop().expect("one shard");
        *hosted.transfer_attempts.lock().for_set((PrimaryEpoch(1), 1)) = ATTEMPTS_MAX;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        host.peers.on_node(NodeView {
            name: "new".into(),
            server: server(2),
            address: listener.local_addr().expect("bound").to_string(),
            zone: String::new(),
            alive: true,
            admission: Admission::Open,
            drain_deadline_ms: None,
            slow: false,
        });
        let mut learner_route = route(1, 2, 1, &[1]);
        learner_route.learner = Some(server(2));
        host.on_view(JobView::clone(&view(2, learner_route)));
        let connected = tokio::time::timeout(Duration::from_secs(60), listener.accept()).await;
        connected.expect("the primary connects to the learner").expect("a connection");
    }
}
