//! The transport for Raft messages: one long-lived stream to each other member. Responses arrive on
//! the stream in the opposite direction.
//!
//! Sending never waits for a slow or absent member. A message that does not fit in the queue is
//! dropped and reported to Raft, which resends it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use downpour_node::shutdown::Shutdown;
use downpour_proto::transport::group::{PROTOCOL_VERSION, channel};
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::v1::raft_client::RaftClient;
use downpour_proto::v1::raft_server::{Raft, RaftServer};
use downpour_proto::{Invalid, v1};
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};
use tracing::{debug, warn};

use super::driver::Outbox;
use super::grpc_status;
use super::handle::{Error, Handle, Input};
use super::joining::PeerProgress;
use super::log::Admission;
use crate::state::command::Body;
use crate::state::members::Members;
use crate::state::{Cluster, Reply};

/// Capacity of the outgoing message queue of each member.
const QUEUE_MAX: usize = 256;
/// Delay before a broken stream is reopened.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Timeout of one handshake request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of connections above which none is opened to an unknown sender. A member that was offline
/// may not know a sender yet, and learns its address from the envelope.
const CONNECTIONS_MAX: usize = 16;

/// The group's membership at startup, from the options or from the join response.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// The cluster name.
    pub cluster: String,
    /// This member's ID.
    pub me: u64,
    /// The `host:port` at which other members reach this one.
    pub address: String,
    /// `host:port` of the members known at startup. For a founding member, these are the founders.
    pub members: BTreeMap<u64, String>,
    /// IDs of the founding members.
    pub founders: Vec<u64>,
}

impl Group {
    /// Returns the committed membership, or the startup membership if it was never changed.
    #[must_use]
    pub fn current_members(&self, cluster: &Cluster) -> Members {
        cluster.members.or_founders(&self.members)
    }
}

/// The outgoing message queues to the other members. All clones share them.
#[derive(Clone, Debug, Default)]
pub struct PeerQueues(Arc<Mutex<BTreeMap<u64, mpsc::Sender<Message>>>>);

impl PeerQueues {
    /// Closes all queues, so that nothing more is sent. Dropping is not enough, because open
    /// connections hold clones.
    pub fn close(&self) {
        self.0.lock().clear();
    }
}

impl Outbox for PeerQueues {
    fn send(&mut self, message: Message) -> bool {
        self.0.lock().get(&message.to).is_some_and(|queue| queue.try_send(message).is_ok())
    }
}

/// Maintains a connection to each member of the group and sends the queued messages.
#[derive(Clone, Debug)]
pub struct PeerTransport {
    group: Group,
    queues: PeerQueues,
    directory_id: u64,
    handle: Handle,
    shutdown: Shutdown,
}

impl PeerTransport {
    /// Connects to the known members. A joining member also starts a handshake with each of them.
    ///
    /// # Errors
    /// Fails if a member's address is not `host:port`.
    pub fn start(
        group: &Group,
        queues: &PeerQueues,
        admission: Admission,
        handle: &Handle,
        shutdown: &Shutdown,
    ) -> Result<PeerTransport, Invalid> {
        let peers = PeerTransport {
            group: group.clone(),
            queues: queues.clone(),
            directory_id: admission.directory_id,
            handle: handle.clone(),
            shutdown: shutdown.clone(),
        };
        let members = group.current_members(&handle.cluster()).list;
        for (&id, member) in members.iter().filter(|&(&id, _)| id != group.me) {
            let connection = peers.connect(id, &member.address)?;
            if let Some(connection) = connection.filter(|_| admission.joining) {
                let stop = shutdown.token();
                let handshake =
                    async move { stop.run_until_cancelled(connection.handshake()).await };
                shutdown.spawn(format!("handshake with member {id}"), handshake);
            }
        }
        shutdown.spawn("membership watcher", peers.clone().watch_membership());
        Ok(peers)
    }

    /// Opens a connection to a member. Returns `None` if one exists, `id` is this member, or the
    /// process is stopping.
    fn connect(&self, id: u64, address: &str) -> Result<Option<PeerConnection>, Invalid> {
        let mut queues = self.queues.0.lock();
        let stopping = self.shutdown.token().is_cancelled();
        if stopping || id == self.group.me || queues.contains_key(&id) {
            return Ok(None);
        }
        let client = client(channel(address)?);
        let Group { cluster, me, address, .. } = self.group.clone();
        let directory_id = self.directory_id;
        let handle = self.handle.clone();
        let connection = PeerConnection {
            cluster,
            source: me,
            address,
            target: id,
            directory_id,
            client,
            handle,
        };
        let (sender, queue) = mpsc::channel(QUEUE_MAX);
        queues.insert(id, sender);
        self.shutdown
            .spawn(format!("connection to member {id}"), connection.clone().send_queued(queue));
        Ok(Some(connection))
    }

    /// Updates the connections after each membership change, until the process stops.
    async fn watch_membership(self) {
        let mut clusters = self.handle.watch_cluster();
        let stop = self.shutdown.token();
        let mut known = 0;
        loop {
            let cluster = clusters.borrow_and_update().clone();
            let members = &cluster.members;
            if members.version > known {
                known = members.version;
                // Connect to added members, then close the queues of removed ones. Messages that
                // are already queued can still be delivered.
                for (&id, member) in &members.list {
                    if let Err(problem) = self.connect(id, &member.address) {
                        warn!(member = id, %problem, "cannot connect to member");
                    }
                }
                self.queues.0.lock().retain(|&id, _| !members.was_removed(id));
            }
            tokio::select! {
                changed = clusters.changed() => if changed.is_err() { return },
                () = stop.cancelled() => return,
            }
        }
    }

    /// Connects back to a sender that this member does not know yet, so that responses can reach
    /// it.
    fn connect_to_unknown(&self, source: u64, address: &str) {
        if self.queues.0.lock().len() < CONNECTIONS_MAX
            && let Err(problem) = self.connect(source, address)
        {
            debug!(source, %problem, "cannot connect back to unknown member");
        }
    }
}

fn client(channel: tonic::transport::Channel) -> RaftClient<tonic::transport::Channel> {
    RaftClient::new(channel)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
}

#[derive(Clone)]
struct PeerConnection {
    cluster: String,
    source: u64,
    address: String,
    target: u64,
    directory_id: u64,
    client: RaftClient<tonic::transport::Channel>,
    handle: Handle,
}

impl PeerConnection {
    /// Retries the handshake until the other member accepts or rejects it.
    async fn handshake(mut self) {
        let request = v1::HandshakeRequest {
            cluster: self.cluster,
            source: self.source,
            target: self.target,
            directory_id: self.directory_id,
        };
        let mut waiting = false;
        loop {
            let call = self.client.handshake(request.clone());
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, call).await {
                Ok(Ok(reply)) => {
                    let v1::HandshakeResponse { term, commit } = reply.into_inner();
                    return self
                        .handle
                        .record_handshake(self.target, PeerProgress { term, commit })
                        .await;
                }
                Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                    let problem = status.message().to_owned();
                    return self.handle.report(Input::RejoinRejected(problem)).await;
                }
                failed if !std::mem::replace(&mut waiting, true) => {
                    let problem = failed.map_or_else(
                        |_| "timed out".into(),
                        |response| {
                            response
                                .err()
                                .map(|status| status.message().to_owned())
                                .unwrap_or_default()
                        },
                    );
                    let member = self.target;
                    warn!(
                        member,
                        problem,
                        "the data directory is new: waiting for a handshake with every other \
                         member"
                    );
                }
                _ => {}
            }
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }

    /// Sends queued messages until the queue closes, which happens when the driver stops or the
    /// member is removed.
    async fn send_queued(mut self, mut queue: mpsc::Receiver<Message>) {
        while let Some(first) = queue.recv().await {
            let (stream, outgoing) = mpsc::channel(QUEUE_MAX);
            let mut client = self.client.clone();
            let call = client.deliver(ReceiverStream::new(outgoing));
            tokio::pin!(call);
            let mut next = Some(first);
            let ended = loop {
                if let Some(message) = next.take() {
                    self.forward(&stream, message).await;
                }
                tokio::select! {
                    ended = &mut call => break ended,
                    message = queue.recv() => match message {
                        Some(message) => next = Some(message),
                        None => return,
                    },
                }
            };
            if let Err(status) = ended {
                debug!(member = self.target, error = status.message(), "stream to member failed");
                if status.code() == Code::FailedPrecondition {
                    self.handle.report(Input::Removed).await;
                }
            }
            self.handle.report(Input::Unreachable(self.target)).await;
            tokio::time::sleep(RECONNECT_PAUSE).await;
            self.drop_queued(&mut queue).await;
        }
    }

    /// Drops the queued messages, which are stale by now. Raft resends what is needed, but sends a
    /// member no entries until it learns the outcome of a snapshot, so dropped snapshots are
    /// reported.
    async fn drop_queued(&self, queue: &mut mpsc::Receiver<Message>) {
        while let Ok(message) = queue.try_recv() {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.handle.report(Input::SnapshotSent(self.target)).await;
            }
        }
    }

    async fn forward(&mut self, stream: &mpsc::Sender<v1::RaftEnvelope>, message: Message) {
        let snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        let Ok(bytes) = message.write_to_bytes() else {
            warn!(member = self.target, "cannot encode Raft message");
            return;
        };
        let sent = stream.try_send(v1::RaftEnvelope {
            cluster: self.cluster.clone(),
            source: self.source,
            target: self.target,
            message: Bytes::from(bytes),
            directory_id: self.directory_id,
            address: self.address.clone(),
            protocol_version: PROTOCOL_VERSION,
        });
        if sent.is_err() {
            self.handle.report(Input::Unreachable(self.target)).await;
        }
        if snapshot {
            // Raft then probes from the snapshot's index and detects if the snapshot was lost.
            self.handle.report(Input::SnapshotSent(self.target)).await;
        }
    }
}

/// The gRPC service that receives messages from other members.
#[derive(Debug)]
pub struct Receiver {
    peers: PeerTransport,
    stop: CancellationToken,
}

impl Receiver {
    /// Creates the Raft gRPC service of this member.
    #[must_use]
    pub fn service(peers: PeerTransport, stop: CancellationToken) -> RaftServer<Receiver> {
        RaftServer::new(Receiver { peers, stop })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn check_cluster(&self, cluster: &str) -> Result<(), Invalid> {
        let own = &self.peers.group.cluster;
        if cluster != own {
            return Err(Invalid::new("cluster", format!("is {cluster:?}, not {own:?}")));
        }
        Ok(())
    }

    /// Validates a message's cluster, source and target. Accepts unknown sources, which may have
    /// been added while this member was offline.
    fn check(&self, cluster: &str, source: u64, target: u64) -> Result<(), Status> {
        self.check_cluster(cluster)?;
        let me = self.peers.group.me;
        if target != me {
            return Err(Invalid::new("target", format!("is {target}, not {me}")).into());
        }
        if source == me || source == 0 {
            let problem = format!("{source} is not the ID of another member");
            return Err(Invalid::new("source", problem).into());
        }
        if self.peers.handle.cluster().members.was_removed(source) {
            return Err(Status::failed_precondition(format!("member {source} was removed")));
        }
        Ok(())
    }

    fn open(&self, envelope: &v1::RaftEnvelope) -> Result<Message, Status> {
        self.check(&envelope.cluster, envelope.source, envelope.target)?;
        let message = Message::parse_from_bytes(&envelope.message)
            .map_err(|error| Invalid::new("message", error.to_string()))?;
        if message.from != envelope.source || message.to != envelope.target {
            return Err(
                Invalid::new("message", "does not match the envelope's source and target").into()
            );
        }
        Ok(message)
    }
}

#[tonic::async_trait]
impl Raft for Receiver {
    async fn deliver(
        &self,
        request: Request<Streaming<v1::RaftEnvelope>>,
    ) -> Result<Response<v1::DeliverResponse>, Status> {
        let mut stream = request.into_inner();
        let mut known = false;
        loop {
            let envelope = tokio::select! {
                envelope = stream.message() => envelope?,
                () = self.stop.cancelled() => None,
            };
            let Some(envelope) = envelope else { return Ok(Response::new(v1::DeliverResponse {})) };
            let message = self.open(&envelope).inspect_err(|status| {
                let problem = status.message();
                warn!(problem, source = envelope.source, "rejected a Raft message");
            })?;
            if !std::mem::replace(&mut known, true) {
                self.peers.connect_to_unknown(envelope.source, &envelope.address);
                self.peers.handle.record_version(envelope.source, envelope.protocol_version);
            }
            self.peers.handle.deliver(message, envelope.directory_id).await;
        }
    }

    async fn handshake(
        &self,
        request: Request<v1::HandshakeRequest>,
    ) -> Result<Response<v1::HandshakeResponse>, Status> {
        let v1::HandshakeRequest { cluster, source, target, directory_id } = request.into_inner();
        self.check(&cluster, source, target)?;
        if directory_id == 0 {
            return Err(Invalid::new("directory_id", "must not be 0").into());
        }
        let progress = self.peers.handle.handshake(source, directory_id).await;
        let PeerProgress { term, commit } = progress.map_err(|error| match error {
            Error::Rejected(rejection) => Status::failed_precondition(rejection.to_string()),
            error => Status::unavailable(error.to_string()),
        })?;
        Ok(Response::new(v1::HandshakeResponse { term, commit }))
    }

    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(&request.cluster)?;
        let PeerTransport { group, handle, .. } = &self.peers;
        let started = handle.propose(Body::StartMember(request)).await;
        let reply = started.map_err(|error| grpc_status::of(error, &handle.cluster(), group))?;
        let Reply::Member { id: member, .. } = reply else {
            return Err(grpc_status::mismatch());
        };
        let members = group.current_members(&handle.cluster()).list.into_iter();
        let members = members.map(|(id, member)| v1::GroupMember { id, address: member.address });
        let founders = group.founders.clone();
        let members = members.collect();
        Ok(Response::new(v1::JoinResponse { member, initial_members: founders, members }))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;
    use crate::raft::handle::Status;

    #[tokio::test]
    async fn dropped_snapshot_is_reported_to_raft() {
        let (inputs, mut received) = mpsc::channel(4);
        let (_cluster, cluster) = watch::channel(Arc::new(Cluster::default()));
        let (_status, status) = watch::channel(Status::default());
        let connection = PeerConnection {
            cluster: "local".into(),
            source: 1,
            address: "127.0.0.1:1".into(),
            target: 2,
            directory_id: 1,
            client: client(channel("127.0.0.1:2").expect("valid address")),
            handle: Handle::new(inputs, cluster, status),
        };
        let (sender, mut queue) = mpsc::channel(4);
        for kind in [MessageType::MsgHeartbeat, MessageType::MsgSnapshot, MessageType::MsgAppend] {
            let mut message = Message::default();
            message.set_msg_type(kind);
            sender.try_send(message).expect("queue has capacity");
        }
        connection.drop_queued(&mut queue).await;
        assert!(matches!(received.try_recv(), Ok(Input::SnapshotSent(2))));
        assert!(received.try_recv().is_err() && queue.try_recv().is_err());
    }
}
