//! A scripted coordinator and in-process servers for tests.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use downpour_node::process::Node;
use downpour_proto::access::Role;
use downpour_proto::transport::grpc::{MESSAGE_BYTES_MAX, channel, incoming, server_builder};
use downpour_proto::v1;
use downpour_proto::v1::coordinator_server::{Coordinator, CoordinatorServer};
use downpour_proto::v1::shard_client::ShardClient;
use downpour_ps::Config;
use downpour_ps::storage::disk::Disk;
use futures::{Stream, StreamExt};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::WatchStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

const DEADLINE: Duration = Duration::from_secs(30);
/// Highest session ID that the scripted coordinator reports as open.
pub(crate) const SESSIONS: u64 = 9;

/// A scripted coordinator. It sends its full state to every watcher after each change.
#[derive(Debug)]
pub(crate) struct Script {
    state: watch::Sender<v1::WatchEvent>,
    /// The incarnation whose heartbeats get a "fenced" response.
    fenced: watch::Sender<u64>,
    pub(crate) address: String,
}

impl Script {
    /// Starts a coordinator on a free port.
    pub(crate) async fn start() -> Arc<Script> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let state =
            watch::Sender::new(v1::WatchEvent { version: 1, full: true, ..Default::default() });
        let script = Arc::new(Script { state, fenced: watch::Sender::new(0), address });
        let service = CoordinatorServer::new(Service(Arc::clone(&script)));
        tokio::spawn(server_builder().add_service(service).serve_with_incoming(incoming(listener)));
        script
    }

    /// Applies a change to the committed state and increments its version.
    pub(crate) fn commit<T>(&self, change: impl FnOnce(&mut v1::WatchEvent) -> T) -> T {
        let mut result = None;
        self.state.send_modify(|event| {
            event.version += 1;
            result = Some(change(event));
            let version = event.version;
            event.jobs.iter_mut().for_each(|job| job.version = version);
        });
        result.expect("the closure ran")
    }

    /// Changes the route of every shard of the job.
    pub(crate) fn reroute(&self, change: impl Fn(&mut v1::ShardRoute)) {
        self.commit(|event| {
            for route in &mut event.jobs[0].shards {
                route.set_version += 1;
                change(route);
            }
        });
    }

    /// Fences this incarnation in all later heartbeat responses.
    pub(crate) fn fence(&self, server: v1::ServerRef) {
        self.fenced.send_replace(server.incarnation);
    }

    /// Registers a new incarnation of a server.
    pub(crate) fn register(&self, name: &str, address: &str) -> v1::ServerRef {
        self.commit(|event| {
            let known = event.nodes.iter().find(|node| node.name == name).map(|node| node.node);
            let node = known.unwrap_or(event.nodes.len() as u32 + 1);
            let incarnation = event.version;
            event.nodes.retain(|view| view.node != node);
            event.nodes.push(v1::NodeView {
                node,
                name: name.into(),
                incarnation,
                address: address.into(),
                zone: String::new(),
                alive: true,
                admission: 0,
                drain_deadline_ms: None,
                slow: false,
            });
            v1::ServerRef { node, incarnation }
        })
    }

    /// Returns a server's address.
    pub(crate) fn address_of(&self, server: v1::ServerRef) -> String {
        let event = self.state.borrow();
        let node = event.nodes.iter().find(|node| node.node == server.node);
        node.expect("registered").address.clone()
    }

    /// Returns the committed state.
    pub(crate) fn now(&self) -> v1::WatchEvent {
        self.state.borrow().clone()
    }

    /// Returns the latest incarnation of a server.
    pub(crate) fn server(&self, name: &str) -> Option<v1::ServerRef> {
        let event = self.state.borrow();
        let node = event.nodes.iter().find(|node| node.name == name)?;
        Some(v1::ServerRef { node: node.node, incarnation: node.incarnation })
    }
}

struct Service(Arc<Script>);

#[tonic::async_trait]
impl Coordinator for Service {
    async fn register_server(
        &self,
        request: Request<v1::RegisterServerRequest>,
    ) -> Result<Response<v1::RegisterServerResponse>, Status> {
        let request = request.into_inner();
        let server = self.0.register(&request.name, &request.address);
        Ok(Response::new(v1::RegisterServerResponse {
            cluster: 1,
            server: Some(server),
            heartbeat_ms: 20,
            isolation_ms: 0,
        }))
    }

    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatResponse>, Status> {
        let server = request.into_inner().server.unwrap_or_default();
        let fenced = *self.0.fenced.borrow() == server.incarnation;
        Ok(Response::new(v1::HeartbeatResponse { lease_ms: 10_000, fenced, ..Default::default() }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchEvent, Status>> + Send>>;

    async fn watch(
        &self,
        _: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let events = WatchStream::new(self.0.state.subscribe()).map(Ok);
        Ok(Response::new(Box::pin(events)))
    }

    async fn change_in_sync(
        &self,
        request: Request<v1::ChangeInSyncRequest>,
    ) -> Result<Response<v1::ChangeInSyncResponse>, Status> {
        let request = request.into_inner();
        let (changed, route) = self.0.commit(|event| {
            let route = &mut event.jobs[0].shards[request.shard as usize];
            let current = route.epoch == request.epoch
                && route.set_version == request.set_version
                && (route.primary == request.primary || request.damaged);
            if current {
                route.set_version += 1;
                if request.diverged || request.damaged {
                    route.in_sync.retain(|replica| request.primary != Some(*replica));
                    if route.primary == request.primary {
                        route.primary = route.in_sync.first().copied();
                        route.epoch += u64::from(route.primary.is_some());
                    }
                } else {
                    let stays = |replica: &v1::ServerRef| !request.remove.contains(replica);
                    route.in_sync.retain(stays);
                    route.in_sync.extend(&request.add);
                    route.learner = route.learner.filter(stays);
                    route.learner.take_if(|learner| request.add.contains(learner));
                }
            }
            (current, route.clone())
        });
        let reply =
            v1::ChangeInSyncResponse { changed, route: Some(route), lease_ms: 10_000, version: 0 };
        Ok(Response::new(reply))
    }

    async fn create_job(
        &self,
        _: Request<v1::CreateJobRequest>,
    ) -> Result<Response<v1::CreateJobResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn delete_job(
        &self,
        _: Request<v1::DeleteJobRequest>,
    ) -> Result<Response<v1::DeleteJobResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn define_variables(
        &self,
        _: Request<v1::DefineVariablesRequest>,
    ) -> Result<Response<v1::DefineVariablesResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn mark_initialized(
        &self,
        _: Request<v1::MarkInitializedRequest>,
    ) -> Result<Response<v1::MarkInitializedResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn attach(
        &self,
        _: Request<v1::AttachRequest>,
    ) -> Result<Response<v1::AttachResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn set_property(
        &self,
        _: Request<v1::SetPropertyRequest>,
    ) -> Result<Response<v1::SetPropertyResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn create_checkpoint(
        &self,
        _: Request<v1::CreateCheckpointRequest>,
    ) -> Result<Response<v1::CreateCheckpointResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn report_stopped(
        &self,
        _: Request<v1::ReportStoppedRequest>,
    ) -> Result<Response<v1::ReportStoppedResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn report_saved(
        &self,
        _: Request<v1::ReportSavedRequest>,
    ) -> Result<Response<v1::ReportSavedResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn schedule_checkpoints(
        &self,
        _: Request<v1::ScheduleCheckpointsRequest>,
    ) -> Result<Response<v1::ScheduleCheckpointsResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn check_location(
        &self,
        _: Request<v1::CheckLocationRequest>,
    ) -> Result<Response<v1::CheckLocationResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn advance_claim(
        &self,
        _: Request<v1::AdvanceClaimRequest>,
    ) -> Result<Response<v1::AdvanceClaimResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn replace_job(
        &self,
        _: Request<v1::ReplaceJobRequest>,
    ) -> Result<Response<v1::ReplaceJobResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn record_restore(
        &self,
        _: Request<v1::RecordRestoreRequest>,
    ) -> Result<Response<v1::RecordRestoreResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn restore_job(
        &self,
        _: Request<v1::RestoreJobRequest>,
    ) -> Result<Response<v1::RestoreJobResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn open_session(
        &self,
        _: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn renew_session(
        &self,
        request: Request<v1::RenewSessionRequest>,
    ) -> Result<Response<v1::RenewSessionResponse>, Status> {
        let open = request.into_inner().session <= SESSIONS;
        Ok(Response::new(v1::RenewSessionResponse { open, ..Default::default() }))
    }

    async fn close_session(
        &self,
        _: Request<v1::CloseSessionRequest>,
    ) -> Result<Response<v1::CloseSessionResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn get_cluster(
        &self,
        _: Request<v1::GetClusterRequest>,
    ) -> Result<Response<v1::GetClusterResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn define_task_queue(
        &self,
        _: Request<v1::DefineTaskQueueRequest>,
    ) -> Result<Response<v1::DefineTaskQueueResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }

    async fn advance_task_queue(
        &self,
        _: Request<v1::AdvanceTaskQueueRequest>,
    ) -> Result<Response<v1::AdvanceTaskQueueResponse>, Status> {
        Err(Status::unimplemented("scripted"))
    }
}

/// A server in this process.
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) node: Node,
    running: JoinHandle<anyhow::Result<()>>,
    client: ShardClient<Channel>,
}

impl Server {
    pub(crate) async fn start(script: &Script, name: &str) -> Server {
        Server::start_on(script, name, None).await
    }

    /// Starts a server that moves every row that it can to `disk`.
    pub(crate) async fn start_on(script: &Script, name: &str, disk: Option<Arc<Disk>>) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let config = Config {
            name: name.into(),
            coordinators: vec![script.address.clone()],
            backup_timeout_ms: 300,
            disk_cache_bytes: 1,
            ..Config::default()
        };
        let node = Node::default();
        let running = tokio::spawn(downpour_ps::run_on(disk, config, listener, node.clone()));
        let client = ShardClient::new(channel(&address, Role::Server).expect("host and port"))
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        wait_for("registration", || script.server(name)).await;
        // The server rejects requests for its incarnation until it has read the response.
        wait_for("readiness", || node.readiness.reasons().is_empty().then_some(())).await;
        Server { name: name.into(), node, running, client }
    }

    /// Stops the server as if it were killed, without handing anything over.
    pub(crate) async fn kill(self) {
        self.node.shutdown.token().cancel();
        self.running.await.expect("no panic").expect("the server exits cleanly");
    }

    pub(crate) fn client(&self) -> ShardClient<Channel> {
        self.client.clone()
    }
}

/// Polls `check` until it returns a value.
pub(crate) async fn wait_for<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(seen) = check() {
                return seen;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(DEADLINE, polling).await.unwrap_or_else(|_| panic!("no {what}"))
}
