//! The gRPC service. It decodes requests, calls the [`Handle`] and encodes responses;
//! [`crate::state`] implements their semantics.

mod access;
mod claims;
mod cluster;
mod membership_guard;
mod operator;
mod replacement;
mod task_queue;
pub mod watch;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_checkpoint::Error as StoreError;
use downpour_checkpoint::store::Location;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, ServerRef, ShardId, list};
use downpour_core::model::spec::check_range;
use downpour_node::failpoint;
use downpour_proto::access::Caller;
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::v1;
use downpour_proto::v1::coordinator_server::{Coordinator, CoordinatorServer};
use downpour_proto::v1::operator_server::OperatorServer;
use downpour_proto::{Invalid, convert};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status};
use tracing::info;

use crate::leader::checkpointer::{self, Failure};
use crate::leader::liveness::Liveness;
use crate::leader::placer::Placer;
use crate::leader::{ownership, restore, store_checks};
use crate::raft::grpc_status::{self, mismatch};
use crate::raft::peers::Group;
use crate::raft::{self, Handle};
use crate::state::command::saving::LocationChange;
use crate::state::command::{self, Body, COMMAND_BYTES_MAX, SessionList};
use crate::state::{Cluster, Reply, ServerStatus};
use cluster::checkpoint_problem;
use membership_guard::MembershipGuard;
use watch::Watches;

/// Maximum number of rolled-back push ranges in one session renewal.
const ROLLED_BACK_MAX: u64 = 64;
/// Maximum size of a request, in bytes. A request with many small parts takes many times its size
/// once decoded. The largest valid requests are commands, and heartbeats with about 30 bytes per
/// primary shard.
const REQUEST_BYTES_MAX: usize = 2 * COMMAND_BYTES_MAX;
/// How long a new schedule waits for its location. Workers must be able to join while it is down.
const OWNERSHIP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request about a claim or a replacement may wait before it is answered.
const LONG_POLL: Duration = Duration::from_secs(1);

/// Returns a random nonzero number. Each `RandomState` has its own key, seeded by the OS.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(()) | 1
}

/// Returns the minimum interval between two wakeups of all `waiters`. It limits them to 10,000
/// wakeups per second in total, however fast the state changes, and delays none in a small cluster.
fn wakeup_interval(waiters: usize) -> Duration {
    // A client reconnects if its watch sends no first event within 400 ms.
    Duration::from_millis(if waiters < 50 { 0 } else { (waiters as u64 / 10).min(250) })
}

/// Intervals and timeouts that are sent to servers and clients.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Interval between server heartbeats, in milliseconds.
    pub heartbeat_ms: u64,
    /// Length of the lease that a heartbeat response grants, in milliseconds.
    pub lease_ms: u64,
    /// Time without a renewal after which a session is closed, in milliseconds.
    pub session_timeout_ms: u64,
    /// Time without coordinator contact after which a newly registered server stops acknowledging
    /// pushes, in milliseconds. 0 means no limit.
    pub isolation_ms: u64,
}

/// The options of a coordinator that its service applies.
#[derive(Clone, Debug)]
pub struct Settings {
    /// See [`Timing`].
    pub timing: Timing,
    /// The locations under which jobs may write. Empty allows all.
    pub locations: Arc<[Location]>,
    /// The directory that is deleted with the cluster, if there is one.
    pub scratch: Option<Location>,
}

/// The gRPC service of one coordinator.
#[derive(Clone, Debug)]
pub struct Service {
    handle: Handle,
    liveness: Arc<Mutex<Liveness>>,
    group: Group,
    placer: Placer,
    watches: Watches,
    timing: Timing,
    locations: Arc<[Location]>,
    scratch: Option<Location>,
    stop: CancellationToken,
}

type RpcResult<T> = Result<Response<T>, Status>;
/// A service that rejects callers that have seen a newer Raft membership than this member.
type Guarded<S> = InterceptedService<S, MembershipGuard>;

impl Service {
    /// Creates the coordinator and operator services for a gRPC server. Their streams end when
    /// `stop` is canceled.
    #[must_use]
    pub fn servers(
        handle: Handle,
        liveness: Arc<Mutex<Liveness>>,
        group: Group,
        placer: Placer,
        watches: Watches,
        Settings { timing, locations, scratch }: Settings,
        stop: CancellationToken,
    ) -> (Guarded<CoordinatorServer<Service>>, Guarded<OperatorServer<Service>>) {
        let guard = MembershipGuard(handle.clone());
        let service =
            Service { handle, liveness, group, placer, watches, timing, locations, scratch, stop };
        let operator = OperatorServer::new(service.clone())
            .max_decoding_message_size(REQUEST_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let coordinator = CoordinatorServer::new(service)
            .max_decoding_message_size(REQUEST_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let operator = InterceptedService::new(operator, guard.clone());
        (InterceptedService::new(coordinator, guard), operator)
    }

    fn status(&self, error: raft::Error) -> Status {
        grpc_status::of(error, &self.handle.cluster(), &self.group)
    }

    async fn propose(&self, body: Body) -> Result<Reply, Status> {
        self.handle.propose(body).await.map_err(|error| self.status(error))
    }

    async fn read(&self) -> Result<Arc<Cluster>, Status> {
        self.handle.read().await.map_err(|error| self.status(error))
    }

    fn view(&self, job: JobId) -> Result<(Arc<Cluster>, Arc<JobView>), Status> {
        let cluster = self.handle.cluster();
        let view = cluster.job(job).map(|job| job.view.clone());
        let view = view.ok_or_else(|| Status::not_found(format!("job {job} was deleted")))?;
        Ok((cluster, view))
    }

    /// Rejects a registration if a live server at another address has the same name.
    ///
    /// Two servers with one name would keep replacing each other's incarnation, and neither would
    /// keep a shard. A server that restarts at a new address waits until its old incarnation is
    /// marked dead. At the old address it must be the same server.
    async fn check_name_is_free(&self, request: &v1::RegisterServerRequest) -> Result<(), Status> {
        let cluster = self.read().await?;
        let mut alive = cluster.nodes.values().map(|node| &node.view).filter(|view| view.alive);
        let named = alive.find(|view| view.name == request.name);
        match named.filter(|view| view.address != request.address) {
            Some(view) => Err(Status::unavailable(format!(
                "server {} is already running at {}; stop it or register under another name",
                view.name, view.address
            ))),
            None => Ok(()),
        }
    }

    /// Returns the lease to grant. It never exceeds the committed maximum, which is how long every
    /// leader waits for leases to expire, even one configured with a shorter lease.
    fn lease_ms(&self, cluster: &Cluster) -> u64 {
        effective_lease_ms(self.timing.lease_ms, cluster.lease_ms)
    }

    /// Returns true if this member is the leader and receives a new heartbeat from every one of
    /// `servers` within two heartbeat intervals.
    async fn all_reachable(&self, servers: &[v1::ServerRef]) -> bool {
        let arrived = Instant::now();
        let servers = servers.iter().filter_map(|server| ServerRef::try_from(*server).ok());
        let servers: Vec<ServerRef> = servers.collect();
        let timeout = Duration::from_millis(2 * self.timing.heartbeat_ms);
        let mut ticks = tokio::time::interval(timeout / 20);
        let cluster = self.handle.cluster();
        if servers.iter().any(|server| cluster.server_status(*server) != ServerStatus::Alive) {
            return false;
        }
        while self.handle.status().is_leader() && arrived.elapsed() <= timeout {
            ticks.tick().await;
            let liveness = self.liveness.lock();
            if servers.iter().all(|server| liveness.has_heartbeat_since(*server, arrived)) {
                return true;
            }
        }
        false
    }

    /// Returns true if this incarnation may keep running. Revives it if it was marked dead but is
    /// still in an in-sync set.
    async fn admit(&self, cluster: &Cluster, server: ServerRef) -> Result<bool, Status> {
        match cluster.server_status(server) {
            ServerStatus::Alive => Ok(true),
            ServerStatus::Dead if cluster.has_replicas(server) => {
                self.propose(Body::Revive(server.into())).await?;
                // The revival has no effect if the server's last shard was reassigned meanwhile.
                let alive = self.handle.cluster().server_status(server) == ServerStatus::Alive;
                info!(%server, alive, "received a heartbeat from a server that was marked dead");
                Ok(alive)
            }
            ServerStatus::Dead | ServerStatus::Replaced => Ok(false),
        }
    }
}

/// Returns the log index of the server's last status change. A server that has seen this version
/// knows all decisions about its shards from before it was revived.
fn last_change(cluster: &Cluster, server: ServerRef) -> u64 {
    cluster.nodes.get(&server.node).map_or(0, |node| node.version)
}

/// Returns the shorter of the configured and the committed lease. The committed lease is 0 if all
/// servers registered before leases were recorded; the configured lease then applies, so that sole
/// replicas still get one.
fn effective_lease_ms(option_ms: u64, committed_ms: u64) -> u64 {
    if committed_ms == 0 { option_ms } else { option_ms.min(committed_ms) }
}

impl Service {
    /// Unless `shards` is 0, the job gets that many when the checkpoint completes.
    async fn begin_checkpoint(
        &self,
        request: v1::CreateCheckpointRequest,
        shards: u32,
    ) -> Result<v1::CreateCheckpointResponse, Status> {
        let v1::CreateCheckpointRequest {
            job,
            mut uri,
            incremental,
            request_id,
            barrier_timeout_ms,
            is_automatic,
        } = request;
        let job = command::job(job)?;
        let request_id = command::request_id(request_id)?;
        if !uri.is_empty() {
            uri = self.writable(&uri)?;
            let cleared = checkpointer::make_way(&self.handle, &self.liveness, job, &uri).await;
            cleared.map_err(|failure| self.failure(failure))?;
        }
        let nonce = crc32fast::hash(request_id.as_bytes());
        let clock = self.liveness.lock().clock(&self.handle.cluster(), job);
        let start_request = checkpointer::StartRequest {
            uri: &uri,
            incremental,
            nonce,
            clock,
            barrier_timeout_ms,
            shards,
            is_automatic,
        };
        let begun = checkpointer::begin(&self.handle, job, start_request).await;
        let (checkpoint, chain) = begun.map_err(|failure| self.failure(failure))?;
        Ok(v1::CreateCheckpointResponse { checkpoint: checkpoint.to_string(), chain })
    }

    fn failure(&self, failure: Failure) -> Status {
        match failure {
            Failure::Raft(error) => self.status(error),
            Failure::NoJob(_) | Failure::Store(StoreError::Missing(_)) => {
                Status::not_found(failure.to_string())
            }
            Failure::Invalid(_) | Failure::Store(StoreError::Uri(_)) => {
                Status::invalid_argument(failure.to_string())
            }
            Failure::Store(StoreError::Store { .. }) => {
                Status::failed_precondition(format!("on the coordinator: {failure}"))
            }
            Failure::Store(_)
            | Failure::Incomplete(..)
            | Failure::Server(_)
            | Failure::TakenOver { .. } => Status::failed_precondition(failure.to_string()),
        }
    }
}

#[tonic::async_trait]
impl Coordinator for Service {
    type WatchStream = watch::Events;

    async fn register_server(
        &self,
        request: Request<v1::RegisterServerRequest>,
    ) -> RpcResult<v1::RegisterServerResponse> {
        let mut request = request.into_inner();
        self.check_name_is_free(&request).await?;
        request.isolation_ms = self.timing.isolation_ms;
        request.lease_ms = self.timing.lease_ms;
        request.cluster = random();
        let reply = self.propose(Body::RegisterServer(request)).await?;
        let Reply::Registered(server) = reply else { return Err(mismatch()) };
        // Use the committed value: this may be a retry of a request to a leader with other options.
        let cluster = self.handle.cluster();
        let node = cluster.nodes.get(&server.node).filter(|node| node.view.server == server);
        let replaced =
            || Status::unavailable(format!("{server} was replaced right after it registered"));
        let isolation_ms = node.ok_or_else(replaced)?.isolation_ms;
        self.liveness.lock().record_heartbeat(server, Instant::now());
        info!(%server, "server registered");
        let heartbeat_ms = self.timing.heartbeat_ms;
        let server = Some(server.into());
        Ok(Response::new(v1::RegisterServerResponse {
            server,
            heartbeat_ms,
            isolation_ms,
            cluster: cluster.id,
        }))
    }

    /// Records a heartbeat and grants a lease. The lease is safe because leadership is confirmed
    /// after the request arrives, so no other leader can have reassigned the server's shards before
    /// then.
    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> RpcResult<v1::HeartbeatResponse> {
        let v1::HeartbeatRequest {
            server,
            reports,
            load,
            file_failures,
            nonfinite,
            store_checks,
            links,
            reshards,
        } = request.into_inner();
        let server = convert::server("server", server)?;
        let record_heartbeat = || self.liveness.lock().record_heartbeat(server, Instant::now());
        // Followers record heartbeats too, because they may become the leader soon.
        if self.handle.cluster().server_status(server) != ServerStatus::Replaced {
            record_heartbeat();
        }
        let cluster = self.read().await?;
        // Record it again so that a slow quorum does not count against the server. Do so before
        // reviving the server, or it would time out again immediately.
        record_heartbeat();
        if !self.admit(&cluster, server).await? {
            return Ok(Response::new(v1::HeartbeatResponse {
                fenced: true,
                ..v1::HeartbeatResponse::default()
            }));
        }
        let mut liveness = self.liveness.lock();
        let exists = |report: &v1::ShardReport| {
            let job = cluster.job(JobId(report.job));
            let route = job.and_then(|job| job.view.route(ShardId(report.shard)));
            // Ignore reports from uncommitted primary epochs. One would shadow all later reports.
            route.is_some_and(|route| report.epoch <= route.epoch.0)
        };
        for report in reports.into_iter().filter(exists) {
            liveness.report(report);
        }
        if let Some(load) = load {
            liveness.record_load(server, load);
            liveness.record_file_failures(server, file_failures);
        }
        if let Some(links) = links {
            liveness.waits.record_links(server, links, Instant::now());
        }
        liveness.reshards.insert(server, reshards);
        nonfinite.into_iter().for_each(|report| liveness.nonfinite.record(report));
        let store_checks = liveness.store_checks.exchange(server, store_checks);
        let lease_ms = self.lease_ms(&cluster);
        let version = last_change(&self.handle.cluster(), server);
        Ok(Response::new(v1::HeartbeatResponse { lease_ms, fenced: false, version, store_checks }))
    }

    async fn watch(&self, request: Request<v1::WatchRequest>) -> RpcResult<watch::Events> {
        let request = self.for_job(request, |request| request.job).await?;
        if !self.handle.status().ready {
            return Err(Status::unavailable(
                "this coordinator has not caught up with the cluster state yet",
            ));
        }
        Ok(Response::new(self.watches.open(request, self.handle.cluster().version)))
    }

    async fn change_in_sync(
        &self,
        request: Request<v1::ChangeInSyncRequest>,
    ) -> RpcResult<v1::ChangeInSyncResponse> {
        let request = request.into_inner();
        let job = request.job;
        let shard = ShardId(request.shard);
        let primary = convert::server("primary", request.primary)?;
        let isolated = request.unreachable && self.all_reachable(&request.remove).await;
        let replace = request.diverged || isolated;
        let change = if replace { Body::ReplacePrimary } else { Body::ChangeInSync };
        // Failpoint: the change is committed, but the primary has no response yet.
        let committed = if request.add.is_empty() { "removal-committed" } else { "add-committed" };
        let reply = self.propose(change(request)).await?;
        failpoint::pass(committed).await;
        let Reply::InSync { changed, route } = reply else { return Err(mismatch()) };
        info!(job, %shard, changed, epoch = %route.epoch, in_sync = %list(&route.in_sync), "handled in-sync set change");
        // A commit after the request arrived confirms leadership, as a ReadIndex does.
        let cluster = self.handle.cluster();
        let alive = cluster.server_status(primary) == ServerStatus::Alive;
        Ok(Response::new(v1::ChangeInSyncResponse {
            changed,
            route: Some(convert::shard_route(shard, &route)),
            lease_ms: if alive { self.lease_ms(&cluster) } else { 0 },
            version: last_change(&cluster, primary),
        }))
    }

    async fn create_job(
        &self,
        request: Request<v1::CreateJobRequest>,
    ) -> RpcResult<v1::CreateJobResponse> {
        if let Some(spec) = &request.get_ref().spec {
            self.check_name(&Caller::of(&request), &spec.name)?;
        }
        let reply = self.propose(Body::CreateJob(request.into_inner())).await?;
        let Reply::Created { job, created } = reply else { return Err(mismatch()) };
        let (_, view) = self.view(job)?;
        info!(%job, name = view.spec.name, created, "job created or found");
        Ok(Response::new(v1::CreateJobResponse { view: Some(view.as_ref().into()), created }))
    }

    async fn delete_job(
        &self,
        request: Request<v1::DeleteJobRequest>,
    ) -> RpcResult<v1::DeleteJobResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        self.propose(Body::DeleteJob(request)).await?;
        info!(job = request.job, "job deleted");
        Ok(Response::new(v1::DeleteJobResponse {}))
    }

    async fn define_variables(
        &self,
        request: Request<v1::DefineVariablesRequest>,
    ) -> RpcResult<v1::DefineVariablesResponse> {
        let caller = Caller::of(&request);
        let request = self.for_job(request, |request| request.job).await?;
        self.check_definitions(&caller, &request).await?;
        let reply = self.propose(Body::DefineVariables(request)).await?;
        let Reply::Defined { variables, version } = reply else { return Err(mismatch()) };
        let variables = variables.iter().map(|defined| v1::DefinedVariable {
            variable: Some((&defined.variable).into()),
            initializer: defined.initializer.map_or(0, |session| session.0),
            initialized: defined.initialized,
        });
        Ok(Response::new(v1::DefineVariablesResponse { variables: variables.collect(), version }))
    }

    async fn mark_initialized(
        &self,
        request: Request<v1::MarkInitializedRequest>,
    ) -> RpcResult<v1::MarkInitializedResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        self.propose(Body::MarkInitialized(request)).await?;
        Ok(Response::new(v1::MarkInitializedResponse {}))
    }

    async fn attach(&self, request: Request<v1::AttachRequest>) -> RpcResult<v1::AttachResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        // The new shards would lack it, and so the reshard would have to be given up.
        let job = JobId(request.job);
        if self.handle.cluster().job(job).is_some_and(|job| job.view.requests.is_sealed()) {
            return Err(Status::unavailable(format!("job {job} is being resharded")));
        }
        let upload = match self.propose(Body::Attach(request)).await? {
            Reply::Done => None,
            Reply::ViewVersion(version) => Some(version),
            _ => return Err(mismatch()),
        };
        Ok(Response::new(v1::AttachResponse { upload }))
    }

    async fn set_property(
        &self,
        request: Request<v1::SetPropertyRequest>,
    ) -> RpcResult<v1::SetPropertyResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        let reply = self.propose(Body::SetProperty(request)).await?;
        let Reply::PropertySet { changed, value } = reply else { return Err(mismatch()) };
        Ok(Response::new(v1::SetPropertyResponse { changed, value }))
    }

    async fn open_session(
        &self,
        request: Request<v1::OpenSessionRequest>,
    ) -> RpcResult<v1::OpenSessionResponse> {
        let caller = Caller::of(&request);
        let request = self.for_job(request, |request| request.job).await?;
        access::check_session_kind(&caller, request.kind())?;
        let job = JobId(request.job);
        let name = request.name.clone();
        let reply = self.propose(Body::OpenSession(request)).await?;
        let Reply::Opened(session) = reply else { return Err(mismatch()) };
        self.liveness.lock().renew(job, session, None, Instant::now());
        info!(%job, %session, name, "session opened");
        let (cluster, view) = self.view(job)?;
        Ok(Response::new(v1::OpenSessionResponse {
            session: session.0,
            timeout_ms: self.timing.session_timeout_ms,
            view: Some(view.as_ref().into()),
            nodes: cluster.nodes.values().map(|node| (&node.view).into()).collect(),
        }))
    }

    async fn renew_session(
        &self,
        request: Request<v1::RenewSessionRequest>,
    ) -> RpcResult<v1::RenewSessionResponse> {
        let arrived = Instant::now();
        let caller = Caller::of(&request);
        let mut request = self.for_job(request, |request| request.job).await?;
        self.check_session(&caller, request.job, request.session).await?;
        let job = command::job(request.job)?;
        let session = command::session(request.session)?;
        let lost = request.progress.as_ref().map_or(0, |progress| progress.rolled_back.len());
        let few = check_range("progress.rolled_back", lost as u64, 0, ROLLED_BACK_MAX);
        few.map_err(Invalid::from)?;
        let cluster = self.read().await?;
        let kind = cluster.job(job).and_then(|job| Some(job.sessions.get(&session)?.kind));
        let waits = request.progress.as_mut().map(|progress| std::mem::take(&mut progress.waits));
        // A caller that may only read must not be able to move shards.
        if let (Some(waits), Some(v1::SessionKind::Worker)) = (waits, kind) {
            self.liveness.lock().waits.record_session(session, waits, arrived);
        }
        let open = kind.is_some();
        if open {
            self.liveness.lock().renew(job, session, request.progress.take(), arrived);
        }
        // A repeated barrier report needs no proposal.
        if cluster.job(job).is_some_and(|job| job.awaits(session, &request.barrier_checkpoint)) {
            self.propose(Body::ReachBarrier(request)).await?;
        }
        let problem = |job| checkpoint_problem(job, &self.liveness);
        let checkpoint_problem = cluster.job(job).and_then(problem).unwrap_or_default();
        Ok(Response::new(v1::RenewSessionResponse { open, checkpoint_problem }))
    }

    async fn close_session(
        &self,
        request: Request<v1::CloseSessionRequest>,
    ) -> RpcResult<v1::CloseSessionResponse> {
        let caller = Caller::of(&request);
        let request = self.for_job(request, |request| request.job).await?;
        if !self.check_session(&caller, request.job, request.session).await? {
            return Ok(Response::new(v1::CloseSessionResponse {}));
        }
        self.propose(Body::CloseSessions(SessionList { sessions: vec![request] })).await?;
        info!(job = request.job, session = request.session, "session closed");
        Ok(Response::new(v1::CloseSessionResponse {}))
    }

    async fn create_checkpoint(
        &self,
        request: Request<v1::CreateCheckpointRequest>,
    ) -> RpcResult<v1::CreateCheckpointResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        self.begin_checkpoint(request, 0).await.map(Response::new)
    }

    async fn report_saved(
        &self,
        request: Request<v1::ReportSavedRequest>,
    ) -> RpcResult<v1::ReportSavedResponse> {
        let request = request.into_inner();
        let job = JobId(request.job);
        let checkpoint = request.checkpoint.clone();
        self.propose(Body::ShardsSaved(request)).await?;
        let cluster = self.handle.cluster();
        let open = cluster.job(job).and_then(|job| job.checkpoints.open.as_ref());
        let is_reported = |open: &&v1::OpenCheckpoint| {
            open.spec.as_ref().is_some_and(|spec| spec.checkpoint == checkpoint)
        };
        let stored =
            open.filter(is_reported).map(|open| open.saved.iter().map(|saved| saved.shard));
        Ok(Response::new(v1::ReportSavedResponse {
            stored: stored.into_iter().flatten().collect(),
        }))
    }

    async fn report_stopped(
        &self,
        request: Request<v1::ReportStoppedRequest>,
    ) -> RpcResult<v1::ReportStoppedResponse> {
        self.propose(Body::StopReplicas(request.into_inner())).await?;
        Ok(Response::new(v1::ReportStoppedResponse {}))
    }

    async fn schedule_checkpoints(
        &self,
        request: Request<v1::ScheduleCheckpointsRequest>,
    ) -> RpcResult<v1::ScheduleCheckpointsResponse> {
        let caller = Caller::of(&request);
        let mut request = self.for_job(request, |request| request.job).await?;
        let job = command::job(request.job)?;
        access::check_schedule(&caller, request.schedule.as_ref())?;
        if let Some(schedule) = request.schedule.as_mut().filter(|new| !new.uri.is_empty()) {
            schedule.uri = self.writable(&schedule.uri)?;
            let acquiring = ownership::announce(&self.handle, job, &schedule.uri);
            match tokio::time::timeout(OWNERSHIP_TIMEOUT, acquiring).await {
                // The first checkpoint tries again, and reports a failure of the store.
                Ok(Ok(()) | Err(Failure::Store(_))) | Err(_) => {}
                Ok(Err(failure)) => return Err(self.failure(failure)),
            }
        }
        self.propose(Body::ScheduleCheckpoints(request)).await?;
        Ok(Response::new(v1::ScheduleCheckpointsResponse {}))
    }

    async fn check_location(
        &self,
        request: Request<v1::CheckLocationRequest>,
    ) -> RpcResult<v1::CheckLocationResponse> {
        self.read().await?;
        let handle = self.handle.clone();
        let liveness = Arc::clone(&self.liveness);
        let uri = self.writable(&request.get_ref().uri)?;
        // Use a task, so that the test object is deleted even if the caller goes away.
        let checked = tokio::spawn(store_checks::check_location(handle, liveness, uri)).await;
        let checked = checked.map_err(|error| Status::unavailable(error.to_string()))?;
        checked.map_err(|failure| self.failure(failure))?;
        Ok(Response::new(v1::CheckLocationResponse {}))
    }

    async fn record_restore(
        &self,
        request: Request<v1::RecordRestoreRequest>,
    ) -> RpcResult<v1::RecordRestoreResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        let id = command::job(request.job)?;
        let cluster = self.read().await?;
        let job = cluster.job(id).ok_or_else(|| self.failure(Failure::NoJob(id)))?;
        let restore = job.view.requests.restore.as_ref();
        let restore = restore.filter(|restore| restore.job == job.view.spec.name);
        let restore =
            restore.ok_or_else(|| Invalid::new("job", "was not restored under its name"))?;
        self.writable(&restore.uri)?;
        let recorded = ownership::record_restore(&self.handle, job, restore, request.is_chosen);
        let recorded = recorded.await.map_err(|failure| self.failure(failure))?;
        if !recorded.is_outdated {
            let noted =
                ownership::update(&self.handle, id, &restore.uri, LocationChange::Resumes(()));
            noted.await.map_err(|failure| self.failure(failure))?;
        }
        Ok(Response::new(recorded))
    }

    async fn restore_job(
        &self,
        request: Request<v1::RestoreJobRequest>,
    ) -> RpcResult<v1::RestoreJobResponse> {
        self.check_restore(&Caller::of(&request), request.get_ref())?;
        let mut request = request.into_inner();
        request.uri = access::location(&request.uri)?.uri().into();
        // Confirm leadership first, so that followers do not access the store.
        let cluster = self.read().await?;
        let name = if request.name.is_empty() { &request.job } else { &request.name };
        // Other restores depend on what the job does while they are prepared.
        let is_chosen = !request.checkpoint.is_empty() && !request.keep_task_queue;
        let seen = cluster.job_named(name).filter(|job| job.view.version == request.if_version);
        let restoring = restore::command(&self.handle, &self.liveness, request).await;
        let (mut restore, checkpoint) = restoring.map_err(|failure| self.failure(failure))?;
        if is_chosen && let Some(seen) = seen {
            let renewed = restore::renew(&self.handle, seen.view.job, &mut restore).await;
            renewed.map_err(|failure| self.failure(failure))?;
        }
        let reply = self.propose(Body::RestoreJob(restore)).await?;
        let Reply::Created { job, .. } = reply else { return Err(mismatch()) };
        info!(%job, %checkpoint, "restoring job from checkpoint");
        Ok(Response::new(v1::RestoreJobResponse { job: job.0, checkpoint: checkpoint.to_string() }))
    }

    async fn define_task_queue(
        &self,
        request: Request<v1::DefineTaskQueueRequest>,
    ) -> RpcResult<v1::DefineTaskQueueResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        self.define_task_queue(request).await.map(Response::new)
    }

    async fn advance_task_queue(
        &self,
        request: Request<v1::AdvanceTaskQueueRequest>,
    ) -> RpcResult<v1::AdvanceTaskQueueResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        self.advance_task_queue(request).await.map(Response::new)
    }

    async fn advance_claim(
        &self,
        request: Request<v1::AdvanceClaimRequest>,
    ) -> RpcResult<v1::AdvanceClaimResponse> {
        let caller = Caller::of(&request);
        let request = self.for_job(request, |request| request.job).await?;
        access::check_claim_action(&caller, request.action())?;
        if !self.check_session(&caller, request.job, request.session).await? {
            return Err(Status::not_found(format!("session {} is not open", request.session)));
        }
        self.advance_claim(request).await.map(Response::new)
    }

    async fn replace_job(
        &self,
        request: Request<v1::ReplaceJobRequest>,
    ) -> RpcResult<v1::ReplaceJobResponse> {
        let caller = Caller::of(&request);
        self.replace_job(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn get_cluster(
        &self,
        request: Request<v1::GetClusterRequest>,
    ) -> RpcResult<v1::GetClusterResponse> {
        let cluster = self.read().await?;
        let caller = Caller::of(&request);
        let mut reply = match request.get_ref() {
            request if request.brief_job.is_empty() => self.cluster_reply(&cluster),
            request => self.brief_reply(&cluster, request),
        };
        reply.jobs.retain(|job| {
            let job = job.view.as_ref().and_then(|view| cluster.job(JobId(view.job)));
            job.is_some_and(|job| caller.may_access(job.view.owner()))
        });
        Ok(Response::new(reply))
    }
}

#[cfg(test)]
mod tests {
    use super::effective_lease_ms;

    #[test]
    fn lease_is_capped_by_the_committed_lease() {
        assert_eq!(
            effective_lease_ms(10_000, 0),
            10_000,
            "all servers registered before leases were recorded"
        );
        assert_eq!(
            [effective_lease_ms(10_000, 20_000), effective_lease_ms(10_000, 5_000)],
            [10_000, 5_000]
        );
    }
}
