//! A coordinator group in one process, with real gRPC on loopback and real logs in temporary
//! directories. A proxy between each pair of members lets tests partition them.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use downpour_coordinator::Config;
use downpour_node::config::Common;
use downpour_node::process::Node;
use downpour_proto::transport::group::channel;
use downpour_proto::transport::group::{Connection, MembershipVersion};
use downpour_proto::transport::grpc;
use downpour_proto::v1;
use downpour_proto::v1::coordinator_client::CoordinatorClient;
use downpour_proto::v1::operator_client::OperatorClient;
use downpour_proto::v1::raft_client::RaftClient;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

pub type Client = CoordinatorClient<Connection>;

/// Timeout for every wait. A passing test never reaches it.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// A proxy for one direction between two members. The source connects to it instead of the target.
struct Link {
    address: String,
    up: watch::Sender<bool>,
}

impl Link {
    async fn new(target: String) -> Link {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (up, seen) = watch::channel(true);
        tokio::spawn(async move {
            while let Ok((mut incoming, _)) = listener.accept().await {
                let mut seen = seen.clone();
                let target = target.clone();
                tokio::spawn(async move {
                    if !*seen.borrow_and_update() {
                        return;
                    }
                    let Ok(mut outgoing) = TcpStream::connect(&target).await else { return };
                    let _ = outgoing.set_nodelay(true);
                    let _ = incoming.set_nodelay(true);
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut incoming, &mut outgoing) => {}
                        // A link that goes down drops its connections.
                        _ = seen.wait_for(|up| !up) => {}
                    }
                });
            }
        });
        Link { address, up }
    }
}

struct Running {
    node: Node,
    task: JoinHandle<anyhow::Result<()>>,
}

struct Member {
    address: String,
    config: Config,
    running: Option<Running>,
}

pub struct Group {
    members: BTreeMap<u64, Member>,
    links: BTreeMap<(u64, u64), Link>,
    directory: TempDir,
    /// The address of all registered servers. It accepts connections but never responds.
    servers: std::net::TcpListener,
}

impl Group {
    /// Starts `count` members.
    pub async fn start(count: u64) -> Group {
        Self::start_with(count, |_| {}).await
    }

    /// Starts `count` members, applying `adjust` to each member's test configuration.
    pub async fn start_with(count: u64, adjust: impl Fn(&mut Config)) -> Group {
        let directory = tempfile::tempdir().unwrap();
        let mut listeners = BTreeMap::new();
        for id in 1..=count {
            listeners.insert(id, TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let addresses: BTreeMap<u64, String> = (listeners.iter())
            .map(|(&id, listener)| (id, listener.local_addr().unwrap().to_string()))
            .collect();
        let mut links = BTreeMap::new();
        for source in 1..=count {
            for target in (1..=count).filter(|&target| target != source) {
                links.insert((source, target), Link::new(addresses[&target].clone()).await);
            }
        }
        let mut members = BTreeMap::new();
        for id in 1..=count {
            let reach = |other: &u64| match links.get(&(id, *other)) {
                Some(link) => link.address.clone(),
                None => addresses[other].clone(),
            };
            let mut config = Config {
                id,
                peers: addresses.keys().map(|other| format!("{other}={}", reach(other))).collect(),
                data_dir: PathBuf::from(directory.path()).join(id.to_string()),
                raft_tick_ms: 15,
                common: Common { listen: addresses[&id].clone(), ..Common::default() },
                ..Config::default()
            };
            adjust(&mut config);
            let address = addresses[&id].clone();
            members.insert(id, Member { address, config, running: None });
        }
        let servers = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut group = Group { members, links, directory, servers };
        for (id, listener) in listeners {
            group.run(id, listener);
        }
        group
    }

    fn run(&mut self, id: u64, listener: TcpListener) {
        let member = self.members.get_mut(&id).unwrap();
        let node = Node::default();
        node.readiness.starting();
        let config = member.config.clone();
        let running = node.clone();
        let task = tokio::spawn(async move {
            let result = downpour_coordinator::run(config, listener, running).await;
            if let Err(error) = &result {
                eprintln!("member {id}: {error:#}");
            }
            result
        });
        member.running = Some(Running { node, task });
    }

    /// Starts a coordinator with a new data directory that asks to join the group, and returns its
    /// address.
    pub async fn join(&mut self, id: u64) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let config = Config {
            join: self.members.values().map(|member| member.address.clone()).collect(),
            data_dir: PathBuf::from(self.directory.path()).join(id.to_string()),
            raft_tick_ms: 15,
            common: Common { listen: address.clone(), ..Common::default() },
            ..Config::default()
        };
        self.members.insert(id, Member { address: address.clone(), config, running: None });
        self.run(id, listener);
        address
    }

    pub fn ids(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    /// Shuts down a member gracefully, as SIGTERM does.
    pub async fn stop(&mut self, id: u64) -> anyhow::Result<()> {
        let running = self.members.get_mut(&id).unwrap().running.take().unwrap();
        running.node.shutdown.token().cancel();
        let result =
            tokio::time::timeout(DEADLINE, running.task).await.expect("the member stops in time");
        tokio::time::timeout(DEADLINE, running.node.shutdown.finish(DEADLINE)).await.unwrap()?;
        result.unwrap()
    }

    /// Changes a member's configuration, effective from its next start.
    pub fn adjust(&mut self, id: u64, adjust: impl FnOnce(&mut Config)) {
        adjust(&mut self.members.get_mut(&id).unwrap().config);
    }

    /// Waits for a member to exit on its own, and returns its result.
    pub async fn wait_for_exit(&mut self, id: u64) -> anyhow::Result<()> {
        let running = self.members.get_mut(&id).unwrap().running.take().unwrap();
        tokio::time::timeout(DEADLINE, running.task)
            .await
            .expect("the member exits in time")
            .unwrap()
    }

    /// Restarts a stopped member at the same address.
    pub async fn restart(&mut self, id: u64) {
        let address = self.members[&id].address.clone();
        let listener = eventually("the port is free", || TcpListener::bind(&address)).await;
        self.run(id, listener);
    }

    /// Waits until a member is ready.
    pub async fn ready(&self, id: u64) {
        let running = self.members[&id].running.as_ref().unwrap();
        let ready = || async {
            let reasons = running.node.readiness.reasons();
            if reasons.is_empty() { Ok(()) } else { Err(reasons) }
        };
        eventually("the member is ready", ready).await;
    }

    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.members[&id].config.data_dir.clone()
    }

    /// Takes both directions between two members up or down.
    pub fn set_link(&self, one: u64, other: u64, up: bool) {
        for ends in [(one, other), (other, one)] {
            self.links[&ends].up.send_replace(up);
        }
    }

    /// Partitions a member from all others, or reconnects it.
    pub fn isolate(&self, id: u64, isolated: bool) {
        for other in self.ids().into_iter().filter(|&other| other != id) {
            self.set_link(id, other, !isolated);
        }
    }

    pub fn client(&self, id: u64) -> Client {
        self.client_at_version(id, 0)
    }

    /// Returns a client that has seen the membership change at log position `version`.
    pub fn client_at_version(&self, id: u64, version: u64) -> Client {
        let channel = channel(&self.members[&id].address).unwrap();
        let known = MembershipVersion::default();
        known.raise(version);
        CoordinatorClient::new(known.intercept(channel))
            .max_decoding_message_size(grpc::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(grpc::MESSAGE_BYTES_MAX)
    }

    pub fn operator(&self, id: u64) -> OperatorClient<Channel> {
        OperatorClient::new(channel(&self.members[&id].address).unwrap())
    }

    /// Sends an operator request to each running member in turn, until one returns a non-transient
    /// result.
    pub async fn call_operator<T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
        &self,
        request: impl Fn(OperatorClient<Channel>) -> F,
    ) -> Result<T, Status> {
        let running = self.members.iter().filter(|(_, member)| member.running.is_some());
        let clients: Vec<_> = running.map(|(&id, _)| self.operator(id)).collect();
        eventually("a member responds", || async {
            for client in &clients {
                match request(client.clone()).await {
                    Ok(reply) => return Ok(Ok(reply.into_inner())),
                    Err(status) if transient(&status) => {}
                    Err(status) => return Ok(Err(status)),
                }
            }
            Err("all members are unavailable")
        })
        .await
    }

    pub fn raft_client(&self, id: u64) -> RaftClient<Channel> {
        RaftClient::new(channel(&self.members[&id].address).unwrap())
    }

    /// Waits until one of `ids` serves a linearizable read, and returns that member.
    pub async fn leader_among(&self, ids: &[u64]) -> u64 {
        let clients: Vec<(u64, Client)> = ids.iter().map(|&id| (id, self.client(id))).collect();
        eventually("a leader responds", || async {
            for (id, client) in &clients {
                if get_cluster(client).await.is_ok() {
                    return Ok(*id);
                }
            }
            Err("there is no leader")
        })
        .await
    }

    pub async fn leader(&self) -> u64 {
        self.leader_among(&self.ids()).await
    }

    /// Sends a request to each member in turn, until one returns a non-transient result.
    pub async fn call<T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
        &self,
        request: impl Fn(Client) -> F,
    ) -> Result<T, Status> {
        let clients: Vec<Client> = self.ids().iter().map(|&id| self.client(id)).collect();
        eventually("a member responds", || async {
            for client in &clients {
                match request(client.clone()).await {
                    Ok(reply) => return Ok(Ok(reply.into_inner())),
                    Err(status) if transient(&status) => {}
                    Err(status) => return Ok(Err(status)),
                }
            }
            Err("all members are unavailable")
        })
        .await
    }

    pub async fn register(&self, name: &str, zone: &str) -> v1::ServerRef {
        let request = v1::RegisterServerRequest {
            protocol_version: downpour_proto::transport::group::PROTOCOL_VERSION,
            name: name.into(),
            address: self.servers.local_addr().unwrap().to_string(),
            zone: zone.into(),
            request_id: unique(),
            origin: "here".into(),
            ..Default::default()
        };
        let reply = self.call(async |mut client| client.register_server(request.clone()).await);
        reply.await.unwrap().server.unwrap()
    }

    /// Closes the address of the registered servers, so that the OS refuses connections to it.
    pub fn close_servers(&mut self) {
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        self.servers = other;
    }

    pub async fn create_job(&self, name: &str, shards: u32, replicas: u32) -> v1::JobView {
        let spec = v1::JobSpec { name: name.into(), shards, replicas, min_in_sync: 1, seed: 1 };
        let request = v1::CreateJobRequest { spec: Some(spec) };
        let reply = self.call(async |mut client| client.create_job(request.clone()).await);
        reply.await.unwrap().view.unwrap()
    }
}

pub async fn get_cluster(client: &Client) -> Result<v1::GetClusterResponse, Status> {
    client
        .clone()
        .get_cluster(v1::GetClusterRequest::default())
        .await
        .map(tonic::Response::into_inner)
}

/// Returns true if a retry may succeed.
pub fn transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded
    )
}

/// Returns a request id that is unique within this process.
pub fn unique() -> String {
    static LAST: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    format!("request-{}", LAST.fetch_add(1, std::sync::atomic::Ordering::Relaxed))
}

/// Retries `attempt` until it succeeds, and panics after [`DEADLINE`].
pub async fn eventually<T, E: std::fmt::Debug, F: Future<Output = Result<T, E>>>(
    what: &str,
    mut attempt: impl FnMut() -> F,
) -> T {
    let started = tokio::time::Instant::now();
    loop {
        match tokio::time::timeout_at(started + DEADLINE, attempt()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(error)) if started.elapsed() > DEADLINE => panic!("{what}: {error:?}"),
            Ok(Err(_)) => tokio::time::sleep(Duration::from_millis(5)).await,
            Err(_) => panic!("{what}: timed out"),
        }
    }
}
