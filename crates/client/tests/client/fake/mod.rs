//! An in-process fake cluster with fault injection. Coordinators use real gRPC, servers use gRPC
//! and frames, and all share one state.
//!
//! Replication is modeled as perfect: a shard's state belongs to the cluster, and only its primary
//! may access it.

mod clock;
mod coordinator;
mod frames;
mod shard;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::hash::mix64;
use downpour_core::id::{Incarnation, JobId, Lsn, NodeId, PrimaryEpoch, ServerRef, SessionId};
use downpour_core::model::spec::{JobSpec, VariableSpec};
use downpour_core::protocol::clocks::ClockTable;
use downpour_core::protocol::dedup::{ClosedSessions, DedupTable};
use downpour_core::routing::ShardRoute;
use downpour_proto::transport::grpc;
use downpour_proto::v1::clock_server::ClockServer;
use downpour_proto::v1::coordinator_server::CoordinatorServer;
use downpour_proto::v1::shard_server::ShardServer;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;

/// The number of shards in the fake job.
pub(crate) const SHARDS: u32 = 8;

/// Random fault rates. A value of `n` means a probability of `1 / n`; 0 disables the fault.
#[derive(Clone, Copy, Default)]
pub(crate) struct FaultRates {
    pub(crate) seed: u64,
    /// A part gets a retryable error.
    pub(crate) retry: u64,
    /// The stream breaks before a request is handled.
    pub(crate) break_before: u64,
    /// The stream breaks after a request is handled, so the response is lost.
    pub(crate) break_after: u64,
    /// The shard moves to the next server under a new epoch.
    pub(crate) move_shard: u64,
}

/// How a coordinator responds to calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberBehavior {
    /// The leader responds, and followers redirect to it.
    Normal,
    /// Fails without a leader hint.
    Leaderless,
    /// Accepts the call and never responds.
    Hangs,
    /// Handles calls normally, but its watches send no events.
    Mute,
    /// Always names the given member as the leader.
    Misleads(usize),
}

pub(crate) struct State {
    pub(crate) view: Option<JobView>,
    pub(crate) nodes: BTreeMap<NodeId, NodeView>,
    pub(crate) members: Vec<String>,
    pub(crate) behaviors: Vec<MemberBehavior>,
    pub(crate) leader: usize,
    /// The member that received the latest watch request.
    pub(crate) watched: usize,
    /// The number of calls to each member.
    pub(crate) calls: Vec<u64>,
    pub(crate) sessions: u64,
    pub(crate) closed: BTreeSet<SessionId>,
    /// The checkpoint at whose barrier a session last reported waiting.
    pub(crate) barrier: String,
    pub(crate) initializers: BTreeMap<u32, SessionId>,
    pub(crate) initialized: BTreeSet<u32>,
    pub(crate) shards: Vec<ShardState>,
    pub(crate) clocks: ClockTable,
    pub(crate) fault_rates: FaultRates,
    pub(crate) dice: u64,
    /// If set, every push gets this retryable error.
    pub(crate) retry_all: Option<downpour_proto::v1::RetryReason>,
    /// Pushes are applied but get no response.
    pub(crate) drop_replies: bool,
    /// Any server serves pulls, regardless of the requested epoch.
    pub(crate) stale_pulls: bool,
    /// The number of dense blocks sent in responses.
    pub(crate) dense_blocks_sent: usize,
    /// The number of pull requests received.
    pub(crate) pulls: usize,
    /// The clock of the latest push.
    pub(crate) clock: u64,
    /// The number of upcoming checkpoint requests that conflict with another checkpoint, which
    /// finishes before the next poll.
    pub(crate) checkpoint_conflicts: u32,
    /// The number of checkpoint requests received.
    pub(crate) checkpoint_requests: u32,
}

#[derive(Default)]
pub(crate) struct ShardState {
    pub(crate) dedup: DedupTable,
    pub(crate) lsn: Lsn,
    pub(crate) rows: BTreeMap<(u32, u64), Vec<f32>>,
    /// Each dense block with the LSN of its last update.
    pub(crate) blocks: BTreeMap<(u32, u32), (Lsn, Vec<f32>)>,
}

/// The fake cluster. It stops with the test's runtime.
#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) state: Arc<Mutex<State>>,
    version: Arc<watch::Sender<u64>>,
}

impl Cluster {
    pub(crate) async fn start(members: usize, servers: u32) -> Cluster {
        let state = State {
            view: None,
            nodes: BTreeMap::new(),
            members: Vec::new(),
            behaviors: vec![MemberBehavior::Normal; members],
            leader: 0,
            watched: 0,
            calls: vec![0; members],
            sessions: 0,
            closed: BTreeSet::new(),
            barrier: String::new(),
            initializers: BTreeMap::new(),
            initialized: BTreeSet::new(),
            shards: (0..SHARDS).map(|_| ShardState::default()).collect(),
            clocks: ClockTable::default(),
            fault_rates: FaultRates::default(),
            dice: 0,
            retry_all: None,
            drop_replies: false,
            stale_pulls: false,
            dense_blocks_sent: 0,
            pulls: 0,
            clock: 0,
            checkpoint_conflicts: 0,
            checkpoint_requests: 0,
        };
        let version = Arc::new(watch::Sender::new(1));
        let cluster = Cluster { state: Arc::new(Mutex::new(state)), version };
        for member in 0..members {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
            let address = listener.local_addr().expect("an address").to_string();
            cluster.state.lock().members.push(address);
            let service = coordinator::Member { member, cluster: cluster.clone() };
            let server = grpc::server_builder().add_service(CoordinatorServer::new(service));
            tokio::spawn(server.serve_with_incoming(grpc::incoming(listener)));
        }
        for node in 1..=servers {
            cluster.add_server(node).await;
        }
        cluster
    }

    /// Starts a server, or restarts it as a new incarnation.
    pub(crate) async fn add_server(&self, node: u32) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("an address").to_string();
        let node = NodeId(node);
        let server = {
            let mut state = self.state.lock();
            let previous = state.nodes.get(&node).map_or(0, |known| known.server.incarnation.0);
            let incarnation = Incarnation(previous + u64::from(node.0) * 100);
            let server = ServerRef { node, incarnation };
            let name = format!("ps-{node}");
            let view = NodeView {
                name,
                server,
                address,
                zone: String::new(),
                alive: true,
                admission: downpour_core::cluster::view::Admission::Open,
                drain_deadline_ms: None,
                slow: false,
            };
            state.nodes.insert(node, view);
            server
        };
        let service = shard::Server { server, cluster: self.clone() };
        let (grpc, accepted) = tokio::sync::mpsc::channel(8);
        tokio::spawn(frames::accept(listener, service.clone(), grpc));
        let clocks = ClockServer::new(service.clone());
        let service = ShardServer::new(service)
            .max_decoding_message_size(grpc::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(grpc::MESSAGE_BYTES_MAX);
        let server = grpc::server_builder().add_service(service).add_service(clocks);
        tokio::spawn(server.serve_with_incoming(ReceiverStream::new(accepted)));
        self.changed();
    }

    /// Returns the coordinators' addresses.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.state.lock().members.clone()
    }

    /// Notifies watchers of a change.
    pub(crate) fn changed(&self) {
        self.version.send_modify(|version| *version += 1);
    }

    /// Changes the view and notifies watchers.
    pub(crate) fn change_view(&self, change: impl FnOnce(&mut JobView)) {
        if let Some(view) = &mut self.state.lock().view {
            change(view);
            view.version += 1;
        }
        self.changed();
    }

    /// Closes a session, as the coordinators do when it expires.
    pub(crate) fn close_session(&self, session: SessionId) {
        self.state.lock().close(session);
        self.changed();
    }
}

impl State {
    /// Returns true with a probability of `1 / sides`.
    pub(crate) fn roll(&mut self, sides: u64) -> bool {
        self.dice += 1;
        sides != 0 && mix64(self.fault_rates.seed ^ self.dice).is_multiple_of(sides)
    }

    /// Moves a shard to the next server under a new epoch.
    pub(crate) fn move_shard(&mut self, shard: u32) {
        let servers: Vec<ServerRef> = self.nodes.values().map(|node| node.server).collect();
        let Some(view) = &mut self.view else { return };
        let route = &mut view.shards[shard as usize];
        let at = servers.iter().position(|server| Some(*server) == route.primary);
        let next = servers[at.map_or(0, |at| (at + 1) % servers.len())];
        *route = ShardRoute {
            epoch: PrimaryEpoch(route.epoch.0 + 1),
            set_version: route.set_version + 1,
            primary: Some(next),
            in_sync: vec![next],
            learner: None,
            moving: None,
        };
        view.version += 1;
    }

    pub(crate) fn close(&mut self, session: SessionId) {
        self.closed.insert(session);
        let open = (1..=self.sessions).map(SessionId);
        let open = open.filter(|session| !self.closed.contains(session)).collect();
        let closed = ClosedSessions { high_water: self.sessions, open };
        for shard in &mut self.shards {
            shard.dedup.close(closed.clone());
        }
        if let Some(view) = &mut self.view {
            view.sessions = closed;
            view.version += 1;
        }
    }

    /// Creates the job if it does not exist.
    pub(crate) fn create(&mut self, spec: &JobSpec) -> &JobView {
        let servers: Vec<ServerRef> = self.nodes.values().map(|node| node.server).collect();
        self.view.get_or_insert_with(|| JobView {
            job: JobId(1),
            spec: spec.clone(),
            version: 1,
            variables: Vec::new(),
            shards: (0..spec.shards as usize)
                .map(|shard| ShardRoute {
                    epoch: PrimaryEpoch(1),
                    set_version: 1,
                    primary: Some(servers[shard % servers.len()]),
                    in_sync: vec![servers[shard % servers.len()]],
                    learner: None,
                    moving: None,
                })
                .collect(),
            sessions: ClosedSessions::default(),
            requests: downpour_core::cluster::checkpoint::JobRequests::default(),
            consistency: downpour_core::protocol::consistency::Consistency::default(),
        })
    }

    pub(crate) fn spec(&self, variable: u32) -> Option<VariableSpec> {
        let view = self.view.as_ref()?;
        view.variable(downpour_core::id::VariableId(variable)).map(|known| known.spec.clone())
    }
}

/// Returns the spec of the fake job.
pub(crate) fn job() -> JobSpec {
    JobSpec { name: "job".into(), shards: SHARDS, replicas: 1, min_in_sync: 1, seed: 1 }
}

/// Waits for a condition, and panics on a timeout.
pub(crate) async fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    with_timeout(what, wait).await;
}

/// Waits until the job's state satisfies a condition, and panics on a timeout.
pub(crate) async fn wait_for_state(
    session: &downpour_client::Session,
    what: &str,
    condition: impl Fn(&downpour_client::JobState) -> bool,
) {
    let mut watch = session.watch();
    with_timeout(what, watch.wait_for(|state| condition(state)))
        .await
        .expect("the session is open");
}

pub(crate) async fn with_timeout<T>(what: &str, wait: impl Future<Output = T>) -> T {
    let limit = Duration::from_secs(20);
    tokio::time::timeout(limit, wait)
        .await
        .unwrap_or_else(|_| panic!("timed out after {limit:?}: {what}"))
}
