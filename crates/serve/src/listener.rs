//! Accepts connections and serves each on one of the scoring threads.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use http::{HeaderValue, Request, Version, header};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use crate::batcher::Batcher;
use crate::group::messages::{ROWS_ROUTE, SEARCH_ROUTE, STATUS_ROUTE};
use crate::replies::{BUFFER_BYTES, Reply};
use crate::server::Server;
use crate::{group, grpc, rest, transport};

/// Probes have no token.
const OPEN_ROUTES: [&str; 4] = [
    "/v2/health/live",
    "/v2/health/ready",
    "/inference.GRPCInferenceService/ServerLive",
    "/inference.GRPCInferenceService/ServerReady",
];

/// The routes that only the servers of a group may call.
const PEER_ROUTES: [&str; 3] = [STATUS_ROUTE, ROWS_ROUTE, SEARCH_ROUTE];

/// Time that a closing connection gets to deliver its last response.
const LINGER: Duration = Duration::from_secs(1);

struct Thread {
    runtime: tokio::runtime::Handle,
    batcher: Batcher,
    connections: TaskTracker,
}

impl Thread {
    /// Starts a thread, which ends when all copies of its batcher are gone.
    fn start(server: &Arc<Server>, index: usize) -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (batcher, task) = Batcher::new(server.clone(), server.node.shutdown.token());
        let handle = runtime.handle().clone();
        let task = runtime.spawn(task);
        let thread = std::thread::Builder::new().name(format!("score-{index}"));
        thread.spawn(move || runtime.block_on(task))?;
        Ok(Self { runtime: handle, batcher, connections: TaskTracker::new() })
    }
}

/// Serves `listener` until the shutdown, and then waits for the requests in flight.
pub(crate) async fn serve(server: Arc<Server>, listener: TcpListener) -> anyhow::Result<()> {
    let threads = (0..server.config.threads).map(|index| Thread::start(&server, index));
    let threads: Vec<_> = threads.collect::<Result<_, _>>().context("cannot start a thread")?;
    let stopping = server.node.shutdown.token();
    let slots = Arc::new(Semaphore::new(server.config.connections_max));
    let next = async || (slots.clone().acquire_owned().await, accept(&listener).await);
    while let Some((slot, stream)) = stopping.run_until_cancelled(next()).await {
        let Some(thread) = threads.iter().min_by_key(|thread| thread.connections.len()) else {
            break;
        };
        let batcher = thread.batcher.clone();
        let tls = server.credentials.load().tls.clone();
        let stream = stream.into_std();
        let connections = server.metrics.connections.clone();
        let task = async move {
            connections.inc();
            if let Err(error) = Box::pin(connect(batcher, stream, tls)).await {
                debug!(error = format!("{error:#}"), "a connection failed");
            }
            connections.dec();
            drop(slot);
        };
        thread.connections.spawn_on(task, &thread.runtime);
    }
    drop(listener);
    for thread in &threads {
        thread.connections.close();
        thread.connections.wait().await;
    }
    Ok(())
}

/// Waits for a connection. Errors such as a lack of file descriptors pass with time.
pub(crate) async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => warn!(%error, "cannot accept a connection"),
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn connect(
    batcher: Batcher,
    stream: std::io::Result<std::net::TcpStream>,
    tls: Option<TlsAcceptor>,
) -> anyhow::Result<()> {
    let stream = TcpStream::from_std(stream?)?;
    stream.set_nodelay(true)?;
    let limit = Duration::from_millis(batcher.server.config.read_timeout_ms);
    #[cfg(target_os = "linux")]
    {
        // A kernel that lacks these options serves well enough without them.
        let socket = socket2::SockRef::from(&stream);
        // It would take megabytes of unread replies, and count them as the container's memory.
        _ = socket.set_tcp_notsent_lowat(BUFFER_BYTES as u32);
        // This ends a connection that takes no more bytes, and so frees the buffers of its streams.
        _ = socket.set_tcp_user_timeout(Some(limit));
    }
    // A late connection, such as that of a peer, stays open until the end of the drain.
    let stopping = match batcher.server.closing.is_cancelled() {
        true => batcher.server.node.shutdown.token().child_token(),
        false => batcher.server.closing.child_token(),
    };
    let Some(tls) = tls else { return converse(batcher, stream, stopping).await };
    match stopping.run_until_cancelled(timeout(limit, tls.accept(stream))).await {
        Some(stream) => converse(batcher, stream?.context("TLS handshake")?, stopping).await,
        None => Ok(()),
    }
}

/// The state of a connection. Each request in flight holds a reference to it.
struct Connection {
    batcher: Batcher,
    /// Set whenever a request ends, or its client reads a part of a large reply.
    used: Arc<AtomicBool>,
}

/// Serves HTTP/1.1 or HTTP/2 until the client leaves, is idle for too long or `stopping` fires.
async fn converse(
    batcher: Batcher,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    stopping: CancellationToken,
) -> anyhow::Result<()> {
    let config = &batcher.server.config;
    let [first, idle] = [config.read_timeout_ms, config.idle_timeout_ms].map(Duration::from_millis);
    let state = Arc::new(Connection { batcher, used: Arc::default() });
    let active = || state.used.swap(false, Ordering::Relaxed) || Arc::strong_count(&state) > 1;
    // One timer per connection costs less than one per request, and covers both protocols.
    let inactive = async |mut wait, then| {
        loop {
            sleep(wait).await;
            if !active() {
                break;
            }
            wait = then;
        }
    };
    let service = service_fn(|request| respond(state.clone(), request));
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().writev(false).max_buf_size(2 * BUFFER_BYTES);
    builder.http2().max_concurrent_streams(1024).max_send_buf_size(BUFFER_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        result = &mut connection => return result.map_err(anyhow::Error::from_boxed),
        () = stopping.cancelled() => {}
        () = inactive(first, idle) => {}
    }
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        result = connection => result.map_err(anyhow::Error::from_boxed),
        () = inactive(LINGER, LINGER) => Ok(()),
    }
}

async fn respond(
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> Result<Reply, Infallible> {
    let (head, body) = request.into_parts();
    let content_type = head.headers.get(header::CONTENT_TYPE);
    let is_grpc =
        content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    let server = &connection.batcher.server;
    let is_peer = PEER_ROUTES.contains(&head.uri.path());
    let refusal = match is_peer {
        true => server.credentials.load().check_peer_token(&head.headers).err(),
        false => server.credentials.load().check_token(&head.headers).err(),
    };
    if let Some(error) = refusal.filter(|_| !OPEN_ROUTES.contains(&head.uri.path())) {
        server.metrics.unauthorized.inc();
        transport::discard(server, body);
        return Ok(match is_grpc {
            true => grpc::error_response(error),
            false => transport::error_reply(&error),
        });
    }
    let is_http1 = head.version < Version::HTTP_2;
    let mut response = match is_grpc {
        true => grpc::handle(&connection.batcher, head, body).await,
        false if is_peer => {
            let reply = group::answer(server, head.uri.path(), body).await;
            reply.unwrap_or_else(|error| transport::error_reply(&error))
        }
        false => rest::handle(&connection.batcher, head, body).await,
    };
    // HTTP/1 has no other way to close a busy connection without losing its next request.
    if is_http1 && !is_peer && server.node.shutdown.is_stopping() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response.body_mut().report_progress(&connection.used);
    connection.used.store(true, Ordering::Relaxed);
    Ok(response)
}
