//! Cluster membership of this server: registration, heartbeats, the watch, and registering again
//! after being fenced.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::id::{JobId, ServerRef};
use downpour_proto::convert::delta::WatchedViews;
use downpour_proto::transport::group;
use downpour_proto::v1::operator_client::OperatorClient;
use downpour_proto::{Invalid, convert, v1};
use tokio::time::MissedTickBehavior;
use tonic::{Code, Status};
use tracing::{error, info, warn};

use crate::host::checkpoint::{checks, take};
use crate::host::for_job;
use crate::host::lease::{BootTime, Lease};
use crate::host::links::ping_while_slow;
use crate::host::replication::monitor;
use crate::host::report::Reporter;
use crate::host::server_state::{Process, ServerState};

/// Delay between attempts to reach a coordinator.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout per coordinator for committing a registration.
pub(crate) const REGISTER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout per coordinator for a heartbeat. It is short so that two hung coordinators in a row do
/// not get this server marked dead.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(300);
/// Heartbeat timeout after a timeout or a slow response. Without it, the lease could never be
/// renewed when all coordinators are slow.
const HEARTBEAT_TIMEOUT_MAX: Duration = Duration::from_millis(600);
/// The currently serving incarnation, if any.
pub(crate) type Current = Arc<ArcSwapOption<ServerState>>;

/// The identity that this process registers with.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) address: String,
    pub(crate) origin: String,
}

/// The result of a successful registration.
struct Registered {
    me: ServerRef,
    heartbeat: Duration,
    lease: Lease,
}

/// Registers and runs one incarnation after another until the process stops. The first registration
/// determines whether this server can run at all.
pub(crate) async fn run(
    process: Arc<Process>,
    registration: Registration,
    current: Current,
) -> anyhow::Result<()> {
    let token = process.shutdown.token();
    // Uncordon only once, so that an operator's later cordon outlasts the incarnation.
    let for_job = !process.config.for_job.is_empty();
    // A `--for-job` server cordons its name on exit, so it must uncordon on startup.
    let mut uncordon = process.config.uncordon || for_job;
    if for_job {
        let ends = for_job::run(Arc::clone(&process), current.clone());
        let token = process.shutdown.token();
        process.shutdown.spawn("for job", async move { token.run_until_cancelled(ends).await });
    }
    while let Some(registered) = token.run_until_cancelled(register(&process, &registration)).await
    {
        let Registered { me, heartbeat, lease } = registered?;
        if std::mem::take(&mut uncordon) {
            process.shutdown.spawn("uncordon", open(Arc::clone(&process), me));
        }
        info!(%me, address = registration.address, "registered");
        let host = ServerState::new(me, lease, Arc::clone(&process));
        current.store(Some(Arc::clone(&host)));
        host.spawn("replica monitor", monitor::run(Arc::clone(&host)));
        host.spawn("checkpoint", take::run(Arc::clone(&host)));
        host.spawn("eviction", super::eviction::run(Arc::clone(&host)));
        host.spawn("cache", super::cache::run(Arc::clone(&host)));
        host.spawn("ping", ping_while_slow(Arc::clone(&host)));
        host.spawn("watch", watch(Arc::clone(&host)));
        let fenced = host.token.run_until_cancelled(heartbeats(&host, heartbeat)).await;
        current.store(None);
        host.end();
        if fenced.is_some() {
            warn!(%me, "fenced by the coordinator; dropping all state and registering again");
        }
    }
    Ok(())
}

/// Registers with the leader, retrying until it responds. Fails if the rejection is permanent.
async fn register(process: &Process, registration: &Registration) -> anyhow::Result<Registered> {
    let request = v1::RegisterServerRequest {
        name: process.config.name.clone(),
        address: registration.address.clone(),
        zone: process.config.zone.clone(),
        request_id: request_id(),
        origin: registration.origin.clone(),
        exclusive_name: process.config.exclusive_name,
        protocol_version: group::PROTOCOL_VERSION,
        ..v1::RegisterServerRequest::default()
    };
    // Take the time before the first attempt, because any attempt may be the committed one.
    let sent = BootTime::now();
    loop {
        let call = process.coordinators.call(REGISTER_TIMEOUT, |mut client| {
            let request = request.clone();
            async move { client.register_server(request).await }
        });
        match call.await {
            Ok(reply) => {
                let v1::RegisterServerResponse { server, heartbeat_ms, isolation_ms, cluster } =
                    reply.into_inner();
                process.coordinators.group.join_cluster(cluster);
                let me = convert::server("server", server)?;
                let heartbeat = Duration::from_millis(heartbeat_ms.max(1));
                let lease = Lease::new(sent, Duration::from_millis(isolation_ms));
                return Ok(Registered { me, heartbeat, lease });
            }
            // The server has no shards now, so it may join any cluster.
            Err(status) if is_from_other_cluster(&status) => {
                warn!("the coordinators have founded another cluster; joining it");
                process.coordinators.group.leave_cluster();
            }
            Err(status) if is_permanent(status.code()) => {
                anyhow::bail!(
                    "failed to register as {:?}: {}",
                    process.config.name,
                    status.message()
                );
            }
            Err(status) => {
                warn!(error = status.message(), "failed to register with a coordinator; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn is_from_other_cluster(status: &Status) -> bool {
    status.metadata().contains_key(group::CLUSTER_METADATA)
}

fn is_permanent(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::Unimplemented
    )
}

/// Sets whether the cluster may assign replicas to this server.
pub(crate) async fn admit(
    process: &Process,
    me: ServerRef,
    admission: v1::Admission,
) -> Result<(), Status> {
    let request =
        v1::AdmitNodeRequest { node: me.node.0, admission: admission.into(), within_ms: None };
    let call = process.coordinators.at_leader(REGISTER_TIMEOUT, |connection| async move {
        OperatorClient::new(connection).admit_node(request).await
    });
    call.await.map(drop)
}

/// Uncordons this server, retrying until it succeeds.
async fn open(process: Arc<Process>, me: ServerRef) {
    let retrying = async {
        loop {
            match admit(&process, me, v1::Admission::Open).await {
                Ok(()) => return info!(%me, "uncordoned; accepting replicas"),
                Err(status) => warn!(error = status.message(), "failed to uncordon; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    process.shutdown.token().run_until_cancelled(retrying).await;
}

/// Returns a sufficiently unique request ID, made of the process ID and the time since boot.
pub(crate) fn request_id() -> String {
    format!("{}-{:?}", std::process::id(), BootTime::now())
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .take(64)
        .collect()
}

/// Sends heartbeats until the coordinator fences this incarnation.
async fn heartbeats(host: &Arc<ServerState>, interval: Duration) {
    let mut beats = tokio::time::interval(interval);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reporter = Reporter::new(Instant::now(), &host.process.metrics);
    let mut time_limit = HEARTBEAT_TIMEOUT;
    loop {
        tokio::select! {
            biased;
            _ = beats.tick() => {}
            () = host.store_checks.finished.notified() => {}
            () = host.loads.finished.notified() => reporter.hurry(),
        }
        let (reports, load) = reporter.due(host, Instant::now());
        let file_failures = if load.is_some() {
            host.file_failures.current(|job| host.view(job))
        } else {
            Vec::new()
        };
        let links = load.is_some().then(|| host.peers.links.report(Instant::now()));
        let server = Some(host.me.into());
        notify_followers(host);
        let nonfinite = host.nonfinite.take(|job, session| {
            host.view(job).is_some_and(|view| !view.sessions.contains(session))
        });
        let store_checks = host.store_checks.results();
        let reshards = host.new_shards.reports();
        let request = v1::HeartbeatRequest {
            server,
            reports,
            load,
            file_failures,
            nonfinite,
            store_checks,
            links,
            reshards,
        };
        let calling = host.process.coordinators.call(time_limit, |mut client| {
            let request = request.clone();
            // Each attempt is a separate request, and the lease starts when it is sent.
            let sent = BootTime::now();
            let started = Instant::now();
            async move {
                let reply = client.heartbeat(request).await?.into_inner();
                Ok((sent, started.elapsed(), reply))
            }
        });
        match calling.await {
            Ok((.., reply)) if reply.fenced => return,
            Ok((sent, took, reply)) => {
                host.lease.renew(sent, Duration::from_millis(reply.lease_ms), reply.version);
                checks::update(host, reply.store_checks);
                let quick = 2 * took < HEARTBEAT_TIMEOUT;
                time_limit = if quick { HEARTBEAT_TIMEOUT } else { HEARTBEAT_TIMEOUT_MAX };
            }
            Err(status) if is_from_other_cluster(&status) && host.is_empty() => return,
            Err(status) => {
                warn!(error = status.message(), "heartbeat failed");
                if status.code() == Code::DeadlineExceeded {
                    time_limit = HEARTBEAT_TIMEOUT_MAX;
                }
            }
        }
    }
}

/// Sends a heartbeat to each follower, so that the next leader already knows which servers are
/// alive. Followers reject the call, which is expected.
fn notify_followers(host: &ServerState) {
    for mut follower in host.process.coordinators.others() {
        let notice = v1::HeartbeatRequest { server: Some(host.me.into()), ..Default::default() };
        host.spawn("follower heartbeat", async move {
            _ = tokio::time::timeout(HEARTBEAT_TIMEOUT, follower.heartbeat(notice)).await;
        });
    }
}

/// Watches job and node views, at the leader if it is known. Any member serves the watch, but a
/// partitioned one would send no updates.
async fn watch(host: Arc<ServerState>) {
    let mut position = 0;
    loop {
        let mut leader = host.process.coordinators.group.watch_leader();
        let address = leader.borrow_and_update().clone();
        let followed = tokio::select! {
            followed = follow(&host, &address, &mut position) => followed,
            _ = leader.changed() => continue,
        };
        if let Err(status) = followed {
            warn!(coordinator = %address, error = status.message(), "watch failed; reconnecting");
        }
        host.process.coordinators.group.skip(&address);
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn follow(host: &Arc<ServerState>, address: &str, position: &mut u64) -> Result<(), Status> {
    let mut client = group::client(host.process.coordinators.group.connection(address)?);
    let request = v1::WatchRequest { job: 0, deltas: true, view_version: 0 };
    let mut events = client.watch(request).await?.into_inner();
    let mut views = WatchedViews::default();
    while let Some(mut event) = events.message().await? {
        views.expand(&mut event)?;
        // Skip events that were already seen, which a lagging member may send.
        if event.version < *position {
            continue;
        }
        *position = event.version;
        if let Err(invalid) = apply_event(host, event) {
            error!(%invalid, "received an invalid view from the coordinator");
            return Err(invalid.into());
        }
    }
    Ok(())
}

fn apply_event(host: &Arc<ServerState>, event: v1::WatchEvent) -> Result<(), Invalid> {
    host.process.coordinators.group.update_members(event.coordinators, event.coordinators_version);
    host.traced.replace(event.traced);
    // Apply nodes first, because role changes need their addresses.
    let nodes = event.nodes.into_iter().map(NodeView::try_from).collect::<Result<Vec<_>, _>>()?;
    if !nodes.is_empty() {
        nodes.into_iter().for_each(|node| host.peers.on_node(node));
        host.announce_views();
    }
    let jobs = event.jobs.into_iter().map(JobView::try_from).collect::<Result<Vec<_>, _>>()?;
    if event.full {
        let jobs: Vec<JobId> = jobs.iter().map(|view| view.job).collect();
        host.retain_jobs(&jobs);
    }
    event.deleted_jobs.into_iter().for_each(|job| host.on_deleted(JobId(job)));
    if for_job::job_exists(&jobs, host) {
        host.job_seen.store(true, Ordering::Relaxed);
    }
    jobs.into_iter().for_each(|view| host.on_view(view));
    host.watch_synced.fetch_or(event.full, Ordering::Relaxed);
    host.lease.set_applied_version(event.version);
    Ok(())
}
