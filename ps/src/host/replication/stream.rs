//! Streams log records to one other server. The shard logs serve as the queue: the stream tracks
//! which shards have data to send, and reads their records when the connection has capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use downpour_core::id::{JobId, Lsn, PrimaryEpoch, ServerRef, ShardId};
use downpour_proto::frame::connection::{Connection, failure};
use downpour_proto::frame::{Frame, Hello, Kind, SERVER};
use downpour_proto::v1;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;
use tonic::{Code, Status};
use tracing::{debug, error, info, warn};

use crate::host::hosted::{Hosted, ShardKey};
use crate::host::server_state::ServerState;
use crate::shard::{Ack, BatchCapacity};

/// Target message size, in bytes. The records of one client message fit in it. Other sizes, more
/// connections and delays that batch small messages gain nothing. A backup that acknowledged before
/// it applied would mostly move that work into the next pull.
const MESSAGE_BYTES: usize = 512 << 10;
/// Amount of unsent data, in bytes, above which no more messages are queued.
const UNSENT_BYTES_MAX: usize = 256 << 10;
/// Delay before reconnecting, and before retrying a replica that was not ready.
const RETRY_DELAY: Duration = Duration::from_millis(25);
/// Duration of "connection refused" errors after which the peer's process is considered gone.
const PEER_GONE_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum message overhead per shard, in bytes.
const SHARD_BYTES: usize = 64;
/// Amount of unsent hints, in bytes, above which further ones are dropped.
const HINT_BYTES_MAX: usize = 256 << 10;

/// The replication stream to one peer.
///
/// There is one per peer regardless of the thread count, because a message costs as much as the
/// records of several shards. Streams to different peers run on different threads.
#[derive(Debug)]
pub(crate) struct ReplicationStream {
    peer: ServerRef,
    dirty: Mutex<DirtyShards>,
    hints: Mutex<Hints>,
    wake: Notify,
    gone: AtomicBool,
    progress: Mutex<Progress>,
    /// Bytes available on the peer for the new rows of one push, as last reported.
    pub(crate) headroom: AtomicU64,
}

/// The hints that wait for the connection.
#[derive(Debug, Default)]
struct Hints {
    rows: Vec<v1::ColdRows>,
    bytes: usize,
}

/// What the peer's frames show about it.
#[derive(Debug, Default)]
struct Progress {
    /// When the peer last reported that it is receiving.
    at: Option<Instant>,
    /// The shards whose last records the peer could not apply.
    refused: BTreeSet<ShardKey>,
    /// For those of them whose rows the peer is rewriting, when it last said so.
    rewriting: BTreeMap<ShardKey, Instant>,
}

/// Round-robin queue of shards with data to send, so that a busy shard cannot starve the others.
#[derive(Debug)]
struct DirtyShards {
    keys: BTreeSet<ShardKey>,
    /// Position at which the next scan starts.
    cursor: Bound<ShardKey>,
}

impl Default for DirtyShards {
    fn default() -> Self {
        DirtyShards { keys: BTreeSet::new(), cursor: Bound::Unbounded }
    }
}

impl DirtyShards {
    fn next(&mut self) -> Option<ShardKey> {
        let later = self.keys.range((self.cursor, Bound::Unbounded)).next();
        let key = later.or_else(|| self.keys.first()).copied()?;
        self.keys.remove(&key);
        self.cursor = Bound::Excluded(key);
        Some(key)
    }

    /// Requeues a shard that has more records. If none of them fit, it goes first in the next
    /// message, where it has the full size available.
    fn put_back(&mut self, key: ShardKey, sent_some: bool) {
        self.keys.insert(key);
        if !sent_some {
            self.cursor = Bound::Included(key);
        }
    }
}

impl ReplicationStream {
    /// Creates a stream and spawns its task.
    pub(crate) fn start(host: &Arc<ServerState>, peer: ServerRef) -> Arc<Self> {
        let stream = Arc::new(ReplicationStream::new(peer));
        let run = Arc::clone(&stream).run(Arc::clone(host));
        let _inside = host.process.threads.enter_next();
        host.spawn("replicate", run);
        stream
    }

    fn new(peer: ServerRef) -> Self {
        let gone = AtomicBool::new(false);
        let headroom = AtomicU64::new(u64::MAX);
        ReplicationStream {
            peer,
            dirty: Mutex::default(),
            hints: Mutex::default(),
            wake: Notify::new(),
            gone,
            progress: Mutex::default(),
            headroom,
        }
    }

    /// Marks a shard as having data for the peer.
    pub(crate) fn mark(&self, key: ShardKey) {
        if self.dirty.lock().keys.insert(key) {
            self.wake.notify_one();
        }
    }

    /// Queues as many hints for the peer as fit.
    pub(crate) fn hint(&self, cold_rows: &[v1::ColdRows]) {
        let mut hints = self.hints.lock();
        for rows in cold_rows {
            let bytes = hints.bytes + rows.keys.len() + SHARD_BYTES;
            if bytes <= HINT_BYTES_MAX {
                hints.bytes = bytes;
                hints.rows.push(rows.clone());
            }
        }
        self.wake.notify_one();
    }

    /// Returns true if the peer's process is known to have exited.
    pub(crate) fn gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// Returns when the peer was last known to take what it is sent, unless it refuses this shard.
    pub(crate) fn progressed_at(&self, key: ShardKey) -> Option<Instant> {
        let progress = self.progress.lock();
        progress.at.filter(|_| !progress.refused.contains(&key))
    }

    /// Returns when the peer last refused this shard's records because of a rewrite.
    pub(crate) fn rewriting_at(&self, key: ShardKey) -> Option<Instant> {
        self.progress.lock().rewriting.get(&key).copied()
    }

    async fn run(self: Arc<Self>, host: Arc<ServerState>) {
        let mut refused_since = None;
        loop {
            let ended = self.connect(&host).await;
            let connection_refused = connection_refused(&ended);
            if connection_refused {
                refused_since.get_or_insert_with(Instant::now);
            } else {
                refused_since = None;
            }
            let refused_too_long =
                refused_since.is_some_and(|since: Instant| since.elapsed() >= PEER_GONE_TIMEOUT);
            let replaced =
                host.peers.replaced(self.peer) || ended.code() == Code::FailedPrecondition;
            if (refused_too_long || replaced) && !self.gone.swap(true, Ordering::AcqRel) {
                info!(peer = %self.peer, status = %ended.message(), "peer is gone");
                host.activity.note();
            }
            // Also stop for a peer that is marked dead: if its name no longer resolves, connections
            // are never refused.
            if (self.gone() || host.peers.marked_dead(self.peer)) && !self.needed(&host) {
                return host.peers.remove_stream(self.peer);
            }
            debug!(peer = %self.peer, status = %ended, "replication ended");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Replicates over one connection until it breaks or responses time out.
    async fn connect(&self, host: &Arc<ServerState>) -> Status {
        let address = match host.peers.address(self.peer) {
            Ok(address) => address,
            Err(status) => return status,
        };
        let timeout = Duration::from_millis(host.process.config.backup_timeout_ms);
        match tokio::time::timeout(timeout, self.open(host, &address)).await {
            Ok(Ok(connection)) => {
                self.rewind(host);
                let ended = self.pump(host, connection).await;
                host.peers.links.set_waiting(self.peer, false, Instant::now());
                ended
            }
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded("timed out connecting to the peer"),
        }
    }

    /// Connects to the peer and waits for its first response.
    async fn open(&self, host: &ServerState, address: &str) -> Result<Connection, Status> {
        let hello = Hello { session: SERVER | u64::from(host.me.node.0), lane: 0 };
        let mut connection = Connection::open(address, hello).await.map_err(io_status)?;
        // Send an empty request first, so that a peer with another incarnation rejects it
        // immediately.
        connection.send(Kind::Replicate, 0, &self.request(host, Vec::new()));
        loop {
            connection.drive().await.map_err(io_status)?;
            if let Some(frame) = connection.take()? {
                self.handle_response(frame)?;
                return Ok(connection);
            }
        }
    }

    async fn pump(&self, host: &Arc<ServerState>, mut connection: Connection) -> Status {
        let mut not_ready = BTreeSet::new();
        let mut retry = tokio::time::interval(RETRY_DELAY);
        retry.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut is_waiting = false;
        loop {
            while connection.unsent_bytes() < UNSENT_BYTES_MAX {
                let shards = self.collect(host);
                if shards.is_empty() {
                    break;
                }
                let queued_bytes = connection.unsent_bytes();
                connection.send(Kind::Replicate, 0, &self.request(host, shards));
                host.peers.links.count_sent(self.peer, connection.unsent_bytes() - queued_bytes);
            }
            if connection.unsent_bytes() < UNSENT_BYTES_MAX {
                self.send_hints(host, &mut connection);
            }
            if is_waiting != connection.is_waiting() {
                is_waiting = !is_waiting;
                host.peers.links.set_waiting(self.peer, is_waiting, Instant::now());
            }
            tokio::select! {
                driven = connection.drive() => {
                    let taken = driven.map_err(io_status).and_then(|()| {
                        while let Some(frame) = connection.take()? {
                            self.gone.store(false, Ordering::Release);
                            self.progress.lock().at = Some(Instant::now());
                            if frame.kind == Kind::Progress {
                                continue;
                            }
                            for ack in self.handle_response(frame)? {
                                self.acknowledge(host, &ack, &mut not_ready);
                            }
                        }
                        Ok(())
                    });
                    if let Err(status) = taken {
                        return status;
                    }
                }
                () = self.wake.notified() => {}
                _ = retry.tick(), if !not_ready.is_empty() => {
                    for key in std::mem::take(&mut not_ready) {
                        self.retry(host, key);
                    }
                }
            }
        }
    }

    /// Sends the queued hints in a message of their own, because one record may fill a message.
    fn send_hints(&self, host: &ServerState, connection: &mut Connection) {
        let Hints { rows: cold_rows, bytes } = std::mem::take(&mut *self.hints.lock());
        if !cold_rows.is_empty() {
            let request = v1::ReplicateRequest { cold_rows, ..self.request(host, Vec::new()) };
            connection.send(Kind::Replicate, 0, &request);
            host.peers.links.count_sent(self.peer, bytes);
        }
    }

    /// Records the headroom in a response and returns its acknowledgments.
    fn handle_response(&self, frame: Frame) -> Result<Vec<v1::ShardAck>, Status> {
        let v1::ReplicateResponse { shards, headroom } = reply(frame)?;
        // Store the headroom before processing the acknowledgments, whose records it already
        // accounts for.
        self.headroom.store(headroom.unwrap_or(u64::MAX), Ordering::Relaxed);
        Ok(shards)
    }

    fn request(&self, host: &ServerState, shards: Vec<v1::ShardRecords>) -> v1::ReplicateRequest {
        v1::ReplicateRequest {
            source: Some(host.me.into()),
            incarnation: self.peer.incarnation.0,
            shards,
            cold_rows: Vec::new(),
        }
    }

    /// Collects records from the marked shards for the next request, up to `MESSAGE_BYTES`.
    fn collect(&self, host: &Arc<ServerState>) -> Vec<v1::ShardRecords> {
        let mut shards = Vec::new();
        let mut left = MESSAGE_BYTES;
        let mut full = false;
        while !full && left > 0 {
            let Some(key) = self.dirty.lock().next() else { break };
            let Some(hosted) = host.hosted(key) else { continue };
            let headroom = if shards.is_empty() {
                BatchCapacity::EmptyMessage(left)
            } else {
                BatchCapacity::Remaining(left)
            };
            let Some(batch) = hosted.shard.lock().batch(self.peer, headroom) else { continue };
            if batch.more {
                self.dirty.lock().put_back(key, !batch.records.is_empty());
                full = true;
            }
            let bytes: usize = batch.records.iter().map(|record| record.bytes()).sum();
            left = left.saturating_sub(bytes + SHARD_BYTES);
            let mut records: Vec<_> =
                batch.records.iter().map(|record| (&**record).into()).collect();
            hosted.traced.attach(&mut records);
            shards.push(v1::ShardRecords {
                job: key.job.0,
                shard: key.shard.0,
                epoch: batch.epoch.0,
                commit_lsn: batch.commit.0,
                check: batch
                    .check
                    .map(|check| v1::Check { lsn: check.lsn.0, digest: check.digest }),
                records,
            });
        }
        shards
    }

    fn acknowledge(
        &self,
        host: &Arc<ServerState>,
        ack: &v1::ShardAck,
        not_ready: &mut BTreeSet<ShardKey>,
    ) {
        let key = ShardKey { job: JobId(ack.job), shard: ShardId(ack.shard) };
        let Some(hosted) = host.hosted(key) else { return };
        if ack.not_ready {
            not_ready.insert(key);
            self.progress.lock().refused.insert(key);
        } else {
            self.progress.lock().refused.remove(&key);
        }
        if ack.rewriting {
            self.progress.lock().rewriting.insert(key, Instant::now());
        } else {
            self.progress.lock().rewriting.remove(&key);
        }
        let ack = Ack {
            epoch: PrimaryEpoch(ack.epoch),
            last: Lsn(ack.last_lsn),
            not_ready: ack.not_ready,
            diverged: ack.diverged,
        };
        if ack.diverged && hosted.shard.lock().epoch() == ack.epoch {
            error!(job = %key.job, shard = %key.shard, replica = %self.peer, last = %ack.last,
                "removing a replica whose values diverged from the primary's");
            host.process.metrics.diverged_replicas.inc();
            host.remove_replica(&hosted, self.peer);
        }
        if let Err(diverged) = host.with(&hosted, |shard| shard.acked(self.peer, ack)) {
            warn!(job = %key.job, shard = %key.shard, %diverged, "removing a replica whose log diverged from the primary's");
            host.remove_replica(&hosted, self.peer);
        }
    }

    /// Resends all unacknowledged records after a reconnect.
    fn rewind(&self, host: &Arc<ServerState>) {
        for hosted in host.all() {
            self.retry(host, hosted.key);
        }
    }

    fn retry(&self, host: &Arc<ServerState>, key: ShardKey) {
        if let Some(hosted) = host.hosted(key) {
            host.with(&hosted, |shard| shard.rewind(self.peer));
        }
    }

    /// Returns true if any shard replicates to the peer.
    fn needed(&self, host: &Arc<ServerState>) -> bool {
        let waits =
            |hosted: &Arc<Hosted>| hosted.shard.lock().peers().any(|(peer, _)| peer == self.peer);
        host.all().iter().any(waits)
    }
}

/// Decodes the response to a replication request.
fn reply(Frame { kind, body, .. }: Frame) -> Result<v1::ReplicateResponse, Status> {
    match kind {
        Kind::Replicated => {
            v1::ReplicateResponse::decode(body).map_err(|error| Status::internal(error.to_string()))
        }
        Kind::Failed => Err(failure(body)),
        _ => Err(Status::internal("unexpected frame kind in response to a replication request")),
    }
}

/// Converts an I/O error to a status, keeping it as the source for [`connection_refused`].
fn io_status(error: io::Error) -> Status {
    Status::from_error(error.into())
}

/// Returns true if the status was caused by a "connection refused" error.
pub(crate) fn connection_refused(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return error.kind() == io::ErrorKind::ConnectionRefused;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use downpour_core::cluster::view::{Admission, JobView, NodeView};
    use downpour_core::routing::shard_of;
    use downpour_proto::frame::vectored::Segments;
    use downpour_proto::frame::{HEADER_BYTES, HELLO_BYTES};
    use prost::Message;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::shard::tests::fixture::{
        changed, counting, promote, push, replica, route, server, ticket, view,
    };
    use crate::test_support::serving;

    const SHARDS: u32 = 3;

    #[tokio::test]
    async fn unanswered_records_are_resent_on_a_new_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let (host, _) = serving();
        host.peers.on_node(NodeView {
            name: "backup".into(),
            server: server(2),
            address: listener.local_addr().expect("bound").to_string(),
            zone: String::new(),
            alive: true,
            admission: Admission::Open,
            drain_deadline_ms: None,
            slow: false,
        });
        let two = changed(&view(2, route(2, 1, 1, &[1, 2])), |view| view.job = JobId(2));
        host.on_view(JobView::clone(&two));
        let hosted = host
            .hosted(ShardKey { job: JobId(2), shard: ShardId(0) })
            .expect("the shard is hosted");
        host.with(&hosted, |primary| {
            promote(primary, &mut [replica(server(2), &two)]);
            ticket(push(primary, counting(1, &[3])));
        });
        // Respond only to the empty request that opens each connection.
        let unresponsive_peer = async || {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            stream.read_exact(&mut [0; HELLO_BYTES]).await.expect("a hello");
            loop {
                let mut body = vec![0; stream.read_u32_le().await.expect("a length") as usize];
                stream.read_exact(&mut [0; HEADER_BYTES - 4]).await.expect("a header");
                stream.read_exact(&mut body).await.expect("a body");
                let request = v1::ReplicateRequest::decode(&body[..]).expect("a request");
                if !request.shards.is_empty() {
                    return (stream, request.shards);
                }
                let mut answer = Segments::default();
                answer.frame(Kind::Replicated, 0, &v1::ReplicateResponse::default());
                stream.write_all_buf(answer.outgoing()).await.expect("sent");
            }
        };
        let both = async { (unresponsive_peer().await, unresponsive_peer().await) };
        let both = tokio::time::timeout(Duration::from_secs(60), both).await;
        let ((_still_open, first), (_, retry)) = both.expect("the stream reconnects");
        assert_eq!(first[0].records.len(), 1);
        assert_eq!(retry, first);
    }

    #[tokio::test]
    async fn record_that_does_not_fit_starts_the_next_message() {
        let (host, _) = serving();
        let three = changed(&view(2, route(2, 1, 1, &[1, 2])), |view| {
            view.job = JobId(2);
            view.spec.shards = SHARDS;
            view.shards = vec![view.shards[0].clone(); SHARDS as usize];
        });
        host.on_view(JobView::clone(&three));
        let key = |shard| ShardKey { job: JobId(2), shard: ShardId(shard) };
        let stream = ReplicationStream::new(server(2));
        let salt = downpour_core::hash::salt("counts");
        let keys = |shard, count| -> Vec<u64> {
            let here = |key: &u64| shard_of(*key, salt, SHARDS) == ShardId(shard);
            (0..).filter(here).take(count).collect()
        };
        for shard in 0..SHARDS {
            let hosted = host.hosted(key(shard)).expect("the shard is hosted");
            let mut primary = hosted.shard.lock();
            promote(&mut primary, &mut [replica(server(2), &three)]);
            let count = if shard == 1 { MESSAGE_BYTES / 8 } else { 1 };
            push(&mut primary, counting(1, &keys(shard, count)));
            stream.mark(key(shard));
        }
        let message = |stream: &ReplicationStream| {
            let shards = stream.collect(&host);
            let counts = shards.iter().map(|records| (records.shard, records.records.len()));
            (counts.collect::<Vec<_>>(), stream.request(&host, shards).encoded_len())
        };
        let (first, bytes) = message(&stream);
        assert_eq!(first, [(0, 1), (1, 0)]);
        assert!(bytes <= MESSAGE_BYTES);
        // This holds even if an earlier shard always has data.
        let hosted = host.hosted(key(0)).expect("the shard is hosted");
        push(&mut hosted.shard.lock(), counting(2, &keys(0, 1)));
        stream.mark(key(0));
        assert_eq!(message(&stream).0, [(1, 1)]);
        assert_eq!(message(&stream).0, [(2, 1), (0, 1)]);
        assert_eq!(message(&stream).0, []);
    }
}
