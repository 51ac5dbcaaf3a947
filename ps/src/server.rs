//! Starts and runs the server.

use std::io;
use std::net::SocketAddrV4;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use arc_swap::ArcSwapOption;
use downpour_checkpoint::store::{Access, Location};
use downpour_node::process::Node;
use downpour_node::trace;
use downpour_proto::transport::grpc::server_builder;
use downpour_proto::transport::net::TcpListener;
use downpour_proto::v1::clock_server::ClockServer;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::config::Config;
use crate::host::checkpoint;
use crate::host::coordinators::Coordinators;
use crate::host::membership::{self, Current, Registration};
use crate::host::server_state::Process;
use crate::host::threads::DataThreads;
use crate::host::{origin, redundancy};
use crate::metrics::ServerMetrics;
use crate::pacing::Pacer;
use crate::rpc::accept::{self, Dispatcher};
use crate::rpc::decode_limits::BoundedServer;
use crate::rpc::{clock, replica, service};
use crate::storage::disk::Disk;
use crate::storage::memory::Memory;

/// Grace period for open connections during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum concurrent requests per connection. Others wait in the flow control window. A stream
/// counts only until it is open, and a client has at most 16 pulls in flight.
const UNARY_REQUESTS_MAX: usize = 32;

/// Maximum HTTP/2 streams per connection. A response counts until it is sent, which bounds the
/// memory used for a client that never reads.
const STREAMS_MAX: u32 = 64;

/// Bytes that a peer may send on one stream before they are read. This bounds the memory of an
/// incoming snapshot, and still fills a 25 Gbit/s link with a round trip of 1 ms.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// Maximum size of a `Clock` request, which lists a round's contributors and a job's shards.
const REQUEST_BYTES_MAX: usize = 2 << 20;

/// Maximum number of accepted gRPC connections waiting to be served. Further ones are closed.
const ACCEPTED_MAX: usize = 1024;

/// Runs a parameter server on `listener` until `node`'s token is canceled.
///
/// # Errors
/// Fails if a coordinator address is invalid, the disk cannot be used, or the coordinators
/// permanently reject this server.
pub async fn run(mut config: Config, listener: TcpListener, node: Node) -> anyhow::Result<()> {
    let Some(directory) = &config.disk else { return run_on(None, config, listener, node).await };
    let disk = open_disk(directory, &config).with_context(|| {
        format!("cannot use --disk {}; name a writable directory", directory.display())
    })?;
    if config.memory_limit == 0 {
        let memory = downpour_platform::memory_limit()
            .context("cannot read the size of this machine's memory; set --memory-limit")?;
        config.memory_limit = memory / 10 * 9;
    }
    run_on(Some(disk), config, listener, node).await
}

fn open_disk(directory: &Path, config: &Config) -> io::Result<Arc<Disk>> {
    std::fs::create_dir_all(directory)?;
    let space = rustix::fs::statvfs(directory)?;
    let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
    let limit = if config.disk_limit == 0 { free_bytes / 10 * 9 } else { config.disk_limit };
    Disk::open(directory, limit, config.disk_cache_bytes > 0)
}

/// Like [`run`], with `disk` in place of the one that `config` describes. Tests and simulations
/// pass a disk that has faults.
///
/// # Errors
/// Fails if a coordinator address is invalid or the coordinators permanently reject this server.
pub async fn run_on(
    disk: Option<Arc<Disk>>,
    mut config: Config,
    listener: TcpListener,
    node: Node,
) -> anyhow::Result<()> {
    let address = match &config.common.advertise {
        // A manifest puts a pod's IP in brackets, because it does not know the family.
        Some(address) => match address.replace(['[', ']'], "").parse::<SocketAddrV4>() {
            Ok(address) => address.to_string(),
            Err(_) => address.clone(),
        },
        None => {
            let bound = listener.local_addr().context("cannot read the listen address")?;
            ensure!(
                !bound.ip().is_unspecified(),
                "cannot advertise the wildcard address {bound}; set --advertise HOST:PORT to an \
                 address that clients and other servers can reach"
            );
            bound.to_string()
        }
    };
    // Report a bad location now: at shutdown it would cost the data that it is meant to save.
    if !config.save_to.is_empty() {
        config.save_to =
            Location::parse(&config.save_to).context("invalid --save-to")?.uri().into();
        checkpoint::repository(&config.save_to, Access::Write)
            .await
            .context("invalid --save-to")?;
    }
    let bound = listener.local_addr().context("cannot read the listen address")?;
    let registration = Registration { address, origin: origin::of(bound) };
    let coordinators = Coordinators::new(config.coordinators.clone())?;
    let metrics = ServerMetrics::new(&node.registry);
    let shutdown = node.shutdown.clone();
    let memory = Memory::new(config.memory_limit, config.data_threads())?;
    let pacer = Pacer::new(config.transfer_bytes_per_s, metrics.clone());
    let threads = DataThreads::start(config.data_threads(), &shutdown, DRAIN_TIMEOUT)?;
    threads.lower_priority(config.data_nice);
    let process = Process { config, coordinators, metrics, memory, disk, pacer, threads, shutdown };
    let process = Arc::new(process);
    let watched = Arc::clone(&process);
    let token = node.shutdown.token();
    node.shutdown.spawn("memory", async move {
        token.run_until_cancelled(watched.memory.watch()).await;
    });
    let current: Current = Arc::new(ArcSwapOption::empty());
    #[cfg(feature = "sim")]
    crate::host::inspect::register(&process.config.name, &current);

    let seen = Arc::clone(&current);
    node.readiness.check("shards", move || match seen.load_full() {
        None => Err("not registered".into()),
        Some(server) => server.not_ready().map_or(Ok(()), Err),
    });
    let seen = Arc::clone(&current);
    node.readiness.check("replication", move || {
        seen.load_full().map_or(Ok(()), |server| redundancy::check(&server))
    });
    if process.config.save_timeout_ms > 0 {
        let seen = Arc::clone(&current);
        node.shutdown.before_stop("save", async move {
            let Some(server) = seen.load_full() else { return Ok(()) };
            redundancy::save_last_replicas(&server).await
        });
    }
    node.readiness.started();
    let token = node.shutdown.token();
    let shards = service::Service { process: Arc::clone(&process), current: Arc::clone(&current) };
    let replicas = BoundedServer(replica::Service { current: Arc::clone(&current) });
    let clocks =
        ClockServer::new(clock::Service { current: Arc::clone(&current), stop: token.clone() })
            .max_decoding_message_size(REQUEST_BYTES_MAX);
    let (grpc, accepted) = mpsc::channel(ACCEPTED_MAX);
    let dispatcher =
        Dispatcher { process: Arc::clone(&process), current: Arc::clone(&current), grpc };
    node.shutdown.spawn("accept", accept::run(listener, dispatcher));
    let serving = server_builder()
        .concurrency_limit_per_connection(UNARY_REQUESTS_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .layer(trace::GrpcLayer)
        .add_service(BoundedServer(shards))
        .add_service(replicas)
        .add_service(clocks)
        .serve_with_incoming_shutdown(
            ReceiverStream::new(accepted),
            token.clone().cancelled_owned(),
        );

    let membership_task = membership::run(Arc::clone(&process), registration, current);
    node.shutdown.spawn_critical("membership", membership_task);
    tokio::select! {
        served = serving => served.context("cannot serve requests"),
        // Do not wait for peers to close their replication streams. They lose no data.
        () = async { token.cancelled().await; tokio::time::sleep(DRAIN_TIMEOUT).await } => Ok(()),
    }
}
