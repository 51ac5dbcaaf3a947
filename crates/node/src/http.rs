//! The HTTP endpoint of a process: `/metrics`, `/healthz` (liveness) and `/readyz` (readiness).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use axum::Router;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::get;
use axum::serve::Listener;
use downpour_platform::peers;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;

use crate::metrics::{self, Registry};

/// Name of the check that fails until the process has registered its own checks.
const STARTED: &str = "started";

/// Maximum number of concurrent connections. Further ones wait in the listen backlog, where they
/// use none of the process's file descriptors.
const CONNECTIONS_MAX: usize = 64;
/// Time allowed for the first byte of a request. Without it, idle connections could block the
/// `/healthz` probe, which times out after 5 s, and get a healthy process killed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum lifetime of a connection. It serves one request, which takes milliseconds.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

type Check = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

/// The checks that must pass before a process is ready. With no checks, it is ready. Cheap to
/// clone.
#[derive(Clone, Default)]
pub struct Readiness {
    checks: Arc<Mutex<BTreeMap<&'static str, Check>>>,
}

impl fmt::Debug for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Readiness").field(&self.reasons()).finish()
    }
}

impl Readiness {
    /// Adds a check that runs on every request and must not block. Its error is the reason the
    /// process is not ready.
    pub fn check(
        &self,
        name: &'static str,
        check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner).insert(name, Box::new(check));
    }

    /// Declares that all checks have been added. A process started by [`crate::process::run`] is
    /// not ready until it calls this.
    pub fn started(&self) {
        self.check(STARTED, || Ok(()));
    }

    /// Makes the process unready until [`Readiness::started`] is called.
    pub fn starting(&self) {
        self.check(STARTED, || Err("starting".into()));
    }

    /// Adds a check that is controlled by the returned gate. The gate starts closed, with `reason`.
    pub fn gate(&self, name: &'static str, reason: &str) -> Gate {
        let gate = Gate { closed: Arc::new(Mutex::new(Some(reason.to_owned()))) };
        let seen = gate.clone();
        self.check(name, move || seen.reason().map_or(Ok(()), Err));
        gate
    }

    /// Returns one line for each failing check.
    pub fn reasons(&self) -> Vec<String> {
        let checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        checks
            .iter()
            .filter_map(|(name, check)| check().err().map(|reason| format!("{name}: {reason}")))
            .collect()
    }
}

/// A readiness condition that is set explicitly.
#[derive(Clone, Debug)]
pub struct Gate {
    closed: Arc<Mutex<Option<String>>>,
}

impl Gate {
    /// Marks the condition as met.
    pub fn open(&self) {
        self.set(None);
    }

    /// Marks the condition as not met, for the given reason.
    pub fn close(&self, reason: impl Into<String>) {
        self.set(Some(reason.into()));
    }

    fn set(&self, reason: Option<String>) {
        *self.closed.lock().unwrap_or_else(PoisonError::into_inner) = reason;
    }

    fn reason(&self) -> Option<String> {
        self.closed.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Serves the HTTP endpoint until `stop` is canceled.
pub async fn serve(
    listener: TcpListener,
    registry: Registry,
    readiness: Readiness,
    stop: CancellationToken,
) -> io::Result<()> {
    serve_router(listener, router(registry, readiness), stop).await
}

/// Serves `router` until `stop` is canceled. Limits the number of connections, and allows each of
/// them one request of at most 10 seconds.
pub async fn serve_router(
    listener: TcpListener,
    router: Router,
    stop: CancellationToken,
) -> io::Result<()> {
    let listener =
        BoundedListener::new(listener, CONNECTIONS_MAX, IDLE_TIMEOUT, CONNECTION_TIMEOUT);
    let serving = axum::serve(listener, router.layer(map_response(close_connection)));
    // Avoid axum's graceful shutdown, which waits for idle connections. An interrupted scrape is
    // harmless.
    tokio::select! {
        result = serving => result,
        () = stop.cancelled() => Ok(()),
    }
}

fn router(registry: Registry, readiness: Readiness) -> Router {
    let metrics = get(async move || {
        (
            [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
            metrics::render(&registry),
        )
    });
    let ready = get(async move |uri: Uri| {
        // `?exclude=NAME` skips one check, as on the Kubernetes API server.
        let excluded = uri.query().and_then(|query| query.strip_prefix("exclude="));
        let mut reasons = readiness.reasons();
        reasons.retain(|reason| reason.split(':').next() != excluded);
        match reasons.is_empty() {
            true => (StatusCode::OK, "ready\n".to_owned()),
            false => (StatusCode::SERVICE_UNAVAILABLE, reasons.join("\n") + "\n"),
        }
    });
    Router::new()
        .route("/metrics", metrics)
        .route("/healthz", get(async || "alive\n"))
        .route("/readyz", ready)
}

/// Adds `Connection: close`, so that clients do not reuse a connection that is about to time out.
async fn close_connection(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

/// A listener that limits the number and the lifetime of its connections.
struct BoundedListener {
    listener: TcpListener,
    permits: Arc<Semaphore>,
    idle: Duration,
    lifetime: Duration,
}

impl BoundedListener {
    /// Creates a listener. `idle` limits the wait for the first byte of a request, and `lifetime`
    /// the whole connection.
    fn new(listener: TcpListener, connections: usize, idle: Duration, lifetime: Duration) -> Self {
        Self { listener, permits: Arc::new(Semaphore::new(connections)), idle, lifetime }
    }
}

impl Listener for BoundedListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        // Acquire the permit first, so that waiting connections stay in the backlog. The semaphore
        // is never closed.
        let permit = self.permits.clone().acquire_owned().await.ok();
        let (stream, address) = loop {
            let (stream, address) = Listener::accept(&mut self.listener).await;
            if is_admitted(&stream, address).await {
                break (stream, address);
            }
        };
        let timer = Box::pin(sleep(self.idle));
        let lifetime = Some(Instant::now() + self.lifetime);
        (Connection { stream, timer, request_deadline: lifetime, _permit: permit }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Returns false if this process admits only its own user, and another has opened the connection.
async fn is_admitted(stream: &TcpStream, peer: SocketAddr) -> bool {
    if !peers::is_restricted() {
        return true;
    }
    let Ok(local) = stream.local_addr() else { return false };
    tokio::task::spawn_blocking(move || peers::is_own_user(local, peer)).await.unwrap_or(false)
}

/// A connection accepted by [`BoundedListener`].
struct Connection {
    stream: TcpStream,
    /// Fires when the connection times out.
    timer: Pin<Box<Sleep>>,
    /// The deadline that applies once the request starts to arrive, or `None` if it already has.
    request_deadline: Option<Instant>,
    /// Declared last so that the permit is released after the stream is closed.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Connection {
    /// Turns a pending operation into a timeout error once the deadline has passed.
    fn check_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_pending() && self.timer.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        polled
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before
            && let Some(end) = self.request_deadline.take()
        {
            self.timer.as_mut().reset(end);
        }
        self.check_timeout(context, polled)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.check_timeout(context, polled)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::task::JoinHandle;
    use tokio::time::timeout;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    async fn request(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.expect("connect");
        let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("send");
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.expect("receive");
        reply
    }

    #[tokio::test]
    async fn readyz_reports_failing_checks() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("bound");
        let readiness = Readiness::default();
        readiness.starting();
        let gate = readiness.gate("registered", "not registered yet");
        readiness.check("disk", || Err("full".into()));
        let registry = Registry::new();
        registry.counter("downpour_test_total", "Tests");
        let stop = CancellationToken::new();
        let server = tokio::spawn(serve(listener, registry, readiness.clone(), stop.clone()));

        let reply = request(address, "/readyz").await;
        assert!(reply.starts_with("HTTP/1.1 503"), "{reply}");
        assert!(
            reply.ends_with("disk: full\nregistered: not registered yet\nstarted: starting\n"),
            "{reply}"
        );
        readiness.started();
        gate.open();
        readiness.check("disk", || Ok(()));
        assert!(request(address, "/readyz").await.starts_with("HTTP/1.1 200"));
        gate.close("fenced");
        assert!(request(address, "/readyz").await.ends_with("registered: fenced\n"));
        assert!(request(address, "/readyz?exclude=registered").await.starts_with("HTTP/1.1 200"));
        assert!(request(address, "/healthz").await.starts_with("HTTP/1.1 200"));
        assert!(request(address, "/metrics").await.ends_with("downpour_test_total 0\n"));

        stop.cancel();
        server.await.expect("no panic").expect("clean shutdown");
    }

    /// Starts a server with the given connection limit and idle timeout.
    async fn bounded(
        connections: usize,
        idle: Duration,
    ) -> (SocketAddr, JoinHandle<io::Result<()>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("bound");
        let listener = BoundedListener::new(listener, connections, idle, 2 * TEST_TIMEOUT);
        let router = router(Registry::new(), Readiness::default());
        let router = router.layer(map_response(close_connection));
        (address, tokio::spawn(axum::serve(listener, router).into_future()))
    }

    #[tokio::test]
    async fn idle_connection_does_not_block_others() {
        let (address, server) = bounded(1, Duration::from_millis(200)).await;

        let mut idle = TcpStream::connect(address).await.expect("connect");
        let reply = timeout(TEST_TIMEOUT, request(address, "/readyz")).await.expect("in time");
        assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
        let end = timeout(TEST_TIMEOUT, idle.read(&mut [0])).await.expect("in time");
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
        server.abort();
    }

    #[tokio::test]
    async fn started_request_is_exempt_from_the_idle_timeout() {
        let (address, server) = bounded(2, Duration::from_secs(1)).await;

        let mut slow = TcpStream::connect(address).await.expect("connect");
        slow.write_all(b"GET /healthz HTTP/1.1\r\n").await.expect("send");
        let mut idle = TcpStream::connect(address).await.expect("connect");
        // The idle connection was opened later than the slow one, and has timed out.
        let end = timeout(TEST_TIMEOUT, idle.read(&mut [0])).await.expect("in time");
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
        slow.write_all(b"Host: test\r\n\r\n").await.expect("send");
        let mut reply = String::new();
        let read = timeout(TEST_TIMEOUT, slow.read_to_string(&mut reply)).await.expect("in time");
        read.expect("receive");
        assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
        server.abort();
    }

    #[tokio::test]
    async fn connections_over_the_limit_wait_for_a_permit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("bound");
        let mut listener = BoundedListener::new(listener, 1, TEST_TIMEOUT, TEST_TIMEOUT);
        let _clients = [
            TcpStream::connect(address).await.expect("connect"),
            TcpStream::connect(address).await.expect("connect"),
        ];
        let first = listener.accept().await;
        let second = timeout(Duration::ZERO, listener.accept()).await;
        assert!(second.is_err(), "the limit is one connection");
        drop(first);
        timeout(TEST_TIMEOUT, listener.accept()).await.expect("a permit is available");
    }
}
