//! Starts, runs and shuts down one coordinator.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use downpour_core::id::list;
use downpour_node::process::Node;
use downpour_proto::transport::net::TcpListener;
use downpour_proto::transport::{grpc, threads};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::config::Config;
use crate::leader::liveness::Liveness;
use crate::leader::placer::Placer;
use crate::leader::reconciler;
use crate::leader::traces::Traces;
use crate::metrics::{ClusterMetrics, RaftMetrics};
use crate::raft::entry::{self, Directory};
use crate::raft::log::{self, Admission, Disk, Identity, Log};
use crate::raft::peers::{Group, PeerQueues, PeerTransport, Receiver};
use crate::raft::sled_disk::SledDisk;
use crate::raft::{Driver, Fatal, Handle};
use crate::service::watch::Watches;
use crate::service::{Service, random};

/// Time allowed for connections to close after their streams have ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for servers that got their signal together with this member to report that they stop.
const STOP_REPORT_DELAY: Duration = Duration::from_secs(3);
/// The default time limit of a server's final save.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a coordinator until the node's shutdown token is canceled or a fatal error occurs.
/// Transfers leadership before shutting down.
///
/// # Errors
/// Fails if the data directory is unusable or Raft stops with a [`Fatal`] error.
pub async fn run(config: Config, listener: TcpListener, node: Node) -> anyhow::Result<()> {
    let directory = config.data_dir.clone();
    run_on(move || SledDisk::open(&directory), config, listener, node).await
}

/// Like [`run`], but uses the disk returned by `open`.
///
/// # Errors
/// See [`run`].
pub async fn run_on<D: Disk>(
    open: impl FnOnce() -> Result<D, log::Error> + Send + 'static,
    config: Config,
    listener: TcpListener,
    node: Node,
) -> anyhow::Result<()> {
    let stop = node.shutdown.token();
    #[cfg(not(feature = "sim"))]
    let dashboard = crate::dashboard::Dashboard::bind(&config, listener.local_addr()?).await?;
    let opening = open_log(open, &config, &listener);
    let Some(opened) = stop.run_until_cancelled(opening).await else { return Ok(()) };
    let (log, group) = opened?;
    let admission = log.image().admission;
    let queues = PeerQueues::default();
    let metrics = RaftMetrics::new(&node.registry);
    let options = config.raft(group.me, group.members.clone());
    let (driver, handle) = Driver::new(options, log, queues.clone(), metrics)?;
    let peers = PeerTransport::start(&group, &queues, admission, &handle, &node.shutdown)?;
    // The driver blocks on disk I/O, so it needs its own thread.
    let mut ended =
        threads::dedicated("raft", driver.run()).context("cannot start the Raft thread")?;

    let status = handle.watch_status();
    node.readiness.check("raft", move || match status.borrow().ready {
        true => Ok(()),
        false => Err(
            "waiting for a leader, for catch-up, or (with a new data directory) for a handshake \
             with every other member"
                .into(),
        ),
    });
    node.readiness.started();
    node.shutdown.before_stop("final saves", outlive_final_saves(handle.clone()));
    let liveness = Arc::new(Mutex::new(Liveness::new(Instant::now())));
    let placer = Placer::new(handle.clone());
    let reconciling = reconciler::run(
        (handle.clone(), placer.clone()),
        liveness.clone(),
        config.timeouts(),
        reconciler::MoveOptions { limits: config.limits(), rebalancing: config.rebalancing() },
        config.nonfinite_steps_max,
        ClusterMetrics::new(&node.registry),
        stop.clone(),
    );
    node.shutdown.spawn("reconciler", reconciling);

    node.shutdown.spawn(
        "checkpointer",
        crate::leader::checkpointer::run(handle.clone(), liveness.clone(), stop.clone()),
    );
    node.shutdown.spawn("retention", crate::leader::retention::run(handle.clone(), stop.clone()));
    let recovering = crate::leader::recovery::run(
        handle.clone(),
        liveness.clone(),
        config.recovery_timeouts(),
        config.partial_rollback,
        stop.clone(),
    );
    node.shutdown.spawn("recovery", recovering);
    let traces = Traces::new(handle.clone(), liveness.clone());
    if downpour_node::trace::is_enabled() {
        node.shutdown.spawn("traces", traces.clone().run(stop.clone()));
    }

    #[cfg(not(feature = "sim"))]
    if let Some(dashboard) = dashboard {
        dashboard.start(handle.clone(), group.clone(), &node.shutdown);
    }

    // Raft streams must stay open until leadership is transferred, so they close after `stop`.
    let closed = CancellationToken::new();
    let _close = closed.clone().drop_guard();
    let (watches, publishing) = Watches::new(&handle, group.clone(), traces, closed.clone());
    node.shutdown.spawn("watches", publishing);
    let (service, operator) = Service::servers(
        handle.clone(),
        liveness,
        group.clone(),
        placer,
        watches,
        config.service()?,
        closed.clone(),
    );
    let receiver = Receiver::service(peers, closed.clone());
    let serving = grpc::server_builder()
        .layer(downpour_node::trace::GrpcLayer)
        .add_service(service)
        .add_service(operator)
        .add_service(receiver)
        .serve_with_incoming_shutdown(grpc::incoming(listener), closed.clone().cancelled_owned());
    let mut serving = node.shutdown.spawn("gRPC", serving);
    let members = list(group.members.iter().map(|(id, address)| format!("{id}={address}")));
    info!(member = group.me, %members, cluster = group.cluster, "serving");

    let result = tokio::select! {
        ended = &mut ended => ended.context("the Raft thread panicked").flatten_fatal(),
        () = stop.cancelled() => leave(&handle, ended).await,
    };
    closed.cancel();
    match tokio::time::timeout(CLOSE_TIMEOUT, &mut serving).await {
        Ok(served) => {
            served.context("the gRPC server task failed")?.context("cannot serve gRPC")?;
        }
        Err(_) => {
            // A partitioned peer never acknowledges the shutdown.
            warn!("some connections did not close in time");
            serving.abort();
        }
    }
    queues.close();
    result
}

/// Waits while servers that stop at the same time need this member (protocol 8.9).
async fn outlive_final_saves(handle: Handle) -> anyhow::Result<()> {
    let signaled = Instant::now();
    let mut needed = signaled;
    while needed.elapsed() < STOP_REPORT_DELAY && signaled.elapsed() < FINAL_SAVE_TIMEOUT {
        let cluster = handle.cluster();
        if cluster.jobs.is_empty() || cluster.nodes.values().all(|node| !node.view.alive) {
            break;
        }
        if cluster.has_stopping_server() && handle.status().leader.is_some() {
            needed = Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn leave(handle: &Handle, ended: oneshot::Receiver<Result<(), Fatal>>) -> anyhow::Result<()> {
    handle.leave().await;
    ended.await.context("the Raft thread panicked").flatten_fatal()
}

trait FlattenFatal {
    fn flatten_fatal(self) -> anyhow::Result<()>;
}

impl FlattenFatal for anyhow::Result<Result<(), Fatal>> {
    fn flatten_fatal(self) -> anyhow::Result<()> {
        Ok(self??)
    }
}

/// Opens the log and determines the initial membership. A joining process with an unused data
/// directory requests its member ID from the group.
async fn open_log<D: Disk>(
    open: impl FnOnce() -> Result<D, log::Error> + Send + 'static,
    config: &Config,
    listener: &TcpListener,
) -> anyhow::Result<(Log<D>, Group)> {
    let own = match &config.common.advertise {
        Some(address) => address.clone(),
        None => listener.local_addr().context("cannot read the listen address")?.to_string(),
    };
    let cluster = config.cluster.clone();
    if !config.joins()? {
        let mut members = config.members()?;
        let me = config.member(&members)?;
        let address = members.entry(me).or_insert(own).clone();
        let founders: Vec<u64> = members.keys().copied().collect();
        let identity = Identity { cluster, member: me, voters: founders.clone() };
        let group = Group { cluster: identity.cluster.clone(), me, address, members, founders };
        // A single member need not catch up: no other member relies on what it may have lost.
        let fresh = Admission { directory_id: random(), joining: identity.voters.len() > 1 };
        let opening = threads::blocking(move || Log::open(open()?, &identity, fresh));
        return Ok((opening.await.context("cannot open the log")??, group));
    }
    let name = cluster.clone();
    let random_id = random();
    let inspecting = threads::blocking(move || entry::inspect(open()?, &name, random_id));
    let (disk, directory_id) = match inspecting.await.context("cannot open the log")?? {
        Directory::Owned(log, Identity { member: me, voters: founders, .. }) => {
            // This member may have founded the group alone and added others since.
            let founder = founders.contains(&me).then(|| (me, own.clone()));
            let members = founder.into_iter().collect();
            return Ok((*log, Group { cluster, me, address: own, members, founders }));
        }
        Directory::Unowned(disk, directory_id) => (disk, directory_id),
    };
    let group = entry::request_join(&config.join, &cluster, &own, directory_id).await?;
    let identity = Identity { cluster, member: group.me, voters: group.founders.clone() };
    // The member ID is new, so there is no earlier state that it could have lost.
    let fresh = Admission { directory_id, joining: false };
    let opening = threads::blocking(move || Log::open(disk, &identity, fresh));
    Ok((opening.await.context("cannot open the log")??, group))
}
