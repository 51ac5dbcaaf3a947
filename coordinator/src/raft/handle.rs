//! The handle through which the rest of the process sends requests to the Raft driver.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use downpour_proto::Invalid;
use downpour_proto::access::Caller;
use parking_lot::Mutex;
use raft::eraftpb::Message;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};

use super::joining::PeerProgress;
use crate::state::command::{Body, Origin};
use crate::state::{Cluster, Outcome, Rejection, Reply};

/// Timeout of a proposal or read. Callers have their own deadlines; this one bounds how long
/// requests stay in the driver.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a request to the driver failed.
#[derive(Debug, Error)]
pub enum Error {
    /// This member is not the leader. Retry on the leader.
    #[error("this coordinator is not the leader")]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<u64>,
    },
    /// Another leader's entry replaced the proposal. Nothing was changed.
    #[error("the leader changed before the change was committed")]
    Overwritten,
    /// The proposal may or may not have been committed.
    #[error("the request timed out and its outcome is unknown")]
    Unknown,
    /// Too many proposals are pending. Nothing was changed.
    #[error("too many changes are pending; retry later")]
    Overloaded,
    /// This member is shutting down.
    #[error("this coordinator is shutting down")]
    Stopped,
    /// The command was rejected and changed nothing.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The command is invalid.
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

/// An input to the driver, other than a tick.
#[derive(Debug)]
pub(super) enum Input {
    /// A Raft message, with the sender's data directory ID.
    Peer(Box<Message>, u64),
    /// A handshake from a member (member ID, data directory ID), which requests this member's term
    /// and commit index.
    Handshake(u64, u64, oneshot::Sender<Result<PeerProgress, Error>>),
    /// Another member's response to this joining member's handshake.
    HandshakeResponse(u64, PeerProgress),
    Unreachable(u64),
    SnapshotSent(u64),
    Propose(Vec<u8>, oneshot::Sender<Result<Outcome, Error>>),
    Read(oneshot::Sender<Result<(), Error>>),
    /// A membership change and the name of its caller.
    ChangeMembers(MembershipRequest, String, oneshot::Sender<Result<Outcome, Error>>),
    Transfer {
        from: u64,
        to: u64,
        reply: oneshot::Sender<Result<Outcome, Error>>,
    },
    /// Another member reported that this member was removed.
    Removed,
    /// Another member rejected this member's attempt to rejoin.
    RejoinRejected(String),
    Leave(oneshot::Sender<()>),
}

/// An operator's request to change the group's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipRequest {
    /// The requested change.
    pub kind: MembershipRequestKind,
    /// If true, only check whether the change is allowed.
    pub dry_run: bool,
}

/// The change that a [`MembershipRequest`] asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipRequestKind {
    /// Adds a member with this ID and address. ID 0 selects the next free ID.
    Add(u64, String),
    /// Removes the member with this ID.
    Remove(u64),
}

/// The Raft status of this member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The member ID.
    pub id: u64,
    /// The current Raft term.
    pub term: u64,
    /// The leader of this term, if known.
    pub leader: Option<u64>,
    /// Index of the last committed entry.
    pub commit: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// True once this member has applied everything that was committed when it started, so that its
    /// state can be served.
    pub ready: bool,
    /// All members. Their replication progress is known only on the leader.
    pub members: Vec<Member>,
}

impl Status {
    /// Returns true if this member is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader == Some(self.id)
    }
}

/// A member's replication status, as seen by the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member ID.
    pub id: u64,
    /// Highest log index known to match the leader's log.
    pub matched: u64,
    /// True if the member does not vote yet.
    pub learner: bool,
    /// True if a message from the member arrived within the minimum election timeout.
    pub reachable: bool,
}

/// Sends requests to the driver. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) cluster: watch::Receiver<Arc<Cluster>>,
    pub(super) status: watch::Receiver<Status>,
    /// The protocol version of each other member, as of its latest connection.
    versions: Arc<Mutex<BTreeMap<u64, u32>>>,
}

impl Handle {
    pub(super) fn new(
        inputs: mpsc::Sender<Input>,
        cluster: watch::Receiver<Arc<Cluster>>,
        status: watch::Receiver<Status>,
    ) -> Self {
        Self { inputs, cluster, status, versions: Arc::default() }
    }

    /// Records the version of a member that has connected. One that names none has the first.
    pub(super) fn record_version(&self, member: u64, version: u32) {
        let is_member = |id: &u64| self.status.borrow().members.iter().any(|one| one.id == *id);
        let mut versions = self.versions.lock();
        versions.retain(|id, _| is_member(id));
        versions.insert(member, version.max(1));
    }

    /// Refuses a command that would stop another member, which could not read it.
    fn check_members_know(&self, version: u32) -> Result<(), Rejection> {
        let versions = self.versions.lock();
        let status = self.status.borrow();
        let mut known = status.members.iter().filter_map(|one| versions.get_key_value(&one.id));
        let Some((id, old)) = known.find(|(_, old)| **old < version) else { return Ok(()) };
        Err(Rejection::FailedPrecondition(format!(
            "coordinator {id} has protocol version {old} and would ignore settings of this client, \
             which has {version}; upgrade the cluster before its clients"
        )))
    }

    /// Commits and applies a command, and returns its result.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub async fn propose(&self, body: Body) -> Result<Reply, Error> {
        let protocol_version = Caller::current_protocol_version();
        let origin = Origin { at_ms: unix_ms(), caller: Caller::current_name(), protocol_version };
        let bytes = body.to_log(origin)?;
        self.check_members_know(protocol_version)?;
        Ok(self.call(|reply| Input::Propose(bytes, reply)).await??)
    }

    /// Performs a linearizable read: the returned state includes every change acknowledged before
    /// this call.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub async fn read(&self) -> Result<Arc<Cluster>, Error> {
        self.call(Input::Read).await?;
        Ok(self.cluster())
    }

    /// Changes the group's membership. The reply has the member ID and whether anything changed.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub async fn change_members(&self, request: MembershipRequest) -> Result<Reply, Error> {
        Ok(self
            .call(|reply| Input::ChangeMembers(request, Caller::current_name(), reply))
            .await??)
    }

    /// Starts a leadership transfer to `to` and returns before it completes. If `to` is 0, picks
    /// the most up-to-date voter, but only if `from` is still the leader.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub async fn transfer_leader(&self, from: u64, to: u64) -> Result<Reply, Error> {
        Ok(self.call(|reply| Input::Transfer { from, to, reply }).await??)
    }

    async fn call<T>(
        &self,
        input: impl FnOnce(oneshot::Sender<Result<T, Error>>) -> Input,
    ) -> Result<T, Error> {
        let (reply, answer) = oneshot::channel();
        let call = async {
            self.inputs.send(input(reply)).await.map_err(|_| Error::Stopped)?;
            // A driver that stops drops its pending requests.
            answer.await.map_err(|_| Error::Unknown)?
        };
        tokio::time::timeout(REQUEST_TIMEOUT, call).await.unwrap_or(Err(Error::Unknown))
    }

    /// Delivers a Raft message from another member, along with that member's data directory ID.
    pub async fn deliver(&self, message: Message, directory_id: u64) {
        // It is harmless to drop the message if the driver has stopped.
        let _ = self.inputs.send(Input::Peer(Box::new(message), directory_id)).await;
    }

    /// Handles another member's handshake and returns this member's term and commit index. From now
    /// on, only messages with this data directory ID are accepted from that member.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub async fn handshake(&self, member: u64, directory_id: u64) -> Result<PeerProgress, Error> {
        self.call(|reply| Input::Handshake(member, directory_id, reply)).await
    }

    /// Passes another member's handshake response to the driver.
    pub async fn record_handshake(&self, member: u64, peer_progress: PeerProgress) {
        let _ = self.inputs.send(Input::HandshakeResponse(member, peer_progress)).await;
    }

    pub(super) async fn report(&self, input: Input) {
        let _ = self.inputs.send(input).await;
    }

    /// Transfers leadership if this member is the leader, and stops the driver.
    pub async fn leave(&self) {
        let (reply, left) = oneshot::channel();
        if self.inputs.send(Input::Leave(reply)).await.is_ok() {
            let _ = left.await;
        }
    }

    /// Returns this member's latest applied state, which may lag behind the leader's.
    #[must_use]
    pub fn cluster(&self) -> Arc<Cluster> {
        self.cluster.borrow().clone()
    }

    /// Subscribes to state changes. A slow watcher skips intermediate states.
    #[must_use]
    pub fn watch_cluster(&self) -> watch::Receiver<Arc<Cluster>> {
        self.cluster.clone()
    }

    /// Returns this member's Raft status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Subscribes to changes of this member's Raft status.
    #[must_use]
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
