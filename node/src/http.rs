//! The HTTP endpoint of a process: `/metrics`, `/healthz` (the process is alive), `/readyz` (it may be sent work).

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
use prometheus::Registry;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;

use crate::metrics;

/// The check that fails until a process has added its own.
const STARTED: &str = "started";

/// Connections at a time. Others wait with the system, where they take no file descriptor from what the process is for.
const CONNECTIONS_MAX: usize = 64;
/// How long a connection may say nothing before its request begins: whoever only connects would keep out the probe of `/healthz`, which waits for 5 s, and has a
/// process killed that lives.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// How long a connection may last: it is there for one request, whose answer takes milliseconds.
const CONNECTION_MAX: Duration = Duration::from_secs(10);

type Check = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

/// What must hold before a process may be sent work. Cheap to clone; ready when every check passes, so without any at once.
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
    /// Adds a check, asked on each request; its error says what is missing. Must not block.
    pub fn check(
        &self,
        name: &'static str,
        check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner).insert(name, Box::new(check));
    }

    /// The process has added all its checks: until it says so, a process that [`crate::process::run`] runs is not ready.
    pub fn started(&self) {
        self.check(STARTED, || Ok(()));
    }

    pub(crate) fn starting(&self) {
        self.check(STARTED, || Err("starting".into()));
    }

    /// Adds a check whose outcome is set through the gate; closed at first.
    pub fn gate(&self, name: &'static str, reason: &str) -> Gate {
        let gate = Gate { closed: Arc::new(Mutex::new(Some(reason.to_owned()))) };
        let seen = gate.clone();
        self.check(name, move || seen.reason().map_or(Ok(()), Err));
        gate
    }

    /// Why the process is not ready, a line for each check that fails.
    pub fn reasons(&self) -> Vec<String> {
        let checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        checks
            .iter()
            .filter_map(|(name, check)| check().err().map(|reason| format!("{name}: {reason}")))
            .collect()
    }
}

/// One condition of readiness, opened and closed by whoever knows.
#[derive(Clone, Debug)]
pub struct Gate {
    closed: Arc<Mutex<Option<String>>>,
}

impl Gate {
    /// The condition holds.
    pub fn open(&self) {
        self.set(None);
    }

    /// The condition does not hold, and why.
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

/// Serves until `stop` is cancelled.
pub async fn serve(
    listener: TcpListener,
    registry: Registry,
    readiness: Readiness,
    stop: CancellationToken,
) -> io::Result<()> {
    let listener = Bounded::new(listener, CONNECTIONS_MAX, SILENCE_MAX, CONNECTION_MAX);
    let serving = axum::serve(listener, router(registry, readiness));
    // Not axum's graceful shutdown: it waits for connections on which nothing comes, and a scraper has nothing to lose.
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
        .layer(map_response(last))
}

/// Nobody is to send another request on a connection whose time may be over just then.
async fn last(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

/// A listener with so many connections at a time, each for so long.
struct Bounded {
    listener: TcpListener,
    places: Arc<Semaphore>,
    silent: Duration,
    lasts: Duration,
}

impl Bounded {
    /// `silent`: until a request begins to arrive.
    fn new(listener: TcpListener, connections: usize, silent: Duration, lasts: Duration) -> Self {
        Self { listener, places: Arc::new(Semaphore::new(connections)), silent, lasts }
    }
}

impl Listener for Bounded {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        // Before it accepts: who waits for a place is not accepted yet. Nobody closes the semaphore.
        let place = self.places.clone().acquire_owned().await.ok();
        let (stream, address) = Listener::accept(&mut self.listener).await;
        let over = Box::pin(sleep(self.silent));
        let lasts = Some(Instant::now() + self.lasts);
        (Connection { stream, over, lasts, _place: place }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// One of the connections of [`Bounded`].
struct Connection {
    stream: TcpStream,
    /// When its time is.
    over: Pin<Box<Sleep>>,
    /// And when it is once a request begins to arrive; none: it has.
    lasts: Option<Instant>,
    /// Last: it is given back when the stream is closed.
    _place: Option<OwnedSemaphorePermit>,
}

impl Connection {
    /// An error instead of a wait once the time is over.
    fn in_time<T>(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_pending() && self.over.as_mut().poll(context).is_ready() {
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
            && let Some(end) = self.lasts.take()
        {
            self.over.as_mut().reset(end);
        }
        self.in_time(context, polled)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.in_time(context, polled)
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

    const PATIENCE: Duration = Duration::from_secs(20);

    async fn request(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.expect("connect");
        let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("send");
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.expect("receive");
        reply
    }

    #[tokio::test]
    async fn readyz_follows_its_conditions_and_names_those_that_fail() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("bound");
        let readiness = Readiness::default();
        readiness.starting();
        let gate = readiness.gate("registered", "not registered yet");
        readiness.check("disk", || Err("full".into()));
        let registry = Registry::new();
        crate::metrics::Metrics::new(&registry).counter("downpour_test_total", "Tests");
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
        server.await.expect("no panic").expect("clean end");
    }

    /// Serves so many connections at a time, which may be silent for so long.
    async fn bounded(
        connections: usize,
        silent: Duration,
    ) -> (SocketAddr, JoinHandle<io::Result<()>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("bound");
        let listener = Bounded::new(listener, connections, silent, 2 * PATIENCE);
        let router = router(Registry::new(), Readiness::default());
        (address, tokio::spawn(axum::serve(listener, router).into_future()))
    }

    #[tokio::test]
    async fn who_connects_and_says_nothing_keeps_nobody_out_for_long() {
        let (address, server) = bounded(1, Duration::from_millis(200)).await;

        let mut silent = TcpStream::connect(address).await.expect("connect");
        let reply = timeout(PATIENCE, request(address, "/readyz")).await.expect("in time");
        assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
        let end = timeout(PATIENCE, silent.read(&mut [0])).await.expect("in time");
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
        server.abort();
    }

    #[tokio::test]
    async fn a_request_that_has_begun_is_waited_for() {
        let (address, server) = bounded(2, Duration::from_secs(1)).await;

        let mut slow = TcpStream::connect(address).await.expect("connect");
        slow.write_all(b"GET /healthz HTTP/1.1\r\n").await.expect("send");
        let mut silent = TcpStream::connect(address).await.expect("connect");
        // It came later, and its time is over.
        let end = timeout(PATIENCE, silent.read(&mut [0])).await.expect("in time");
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
        slow.write_all(b"Host: test\r\n\r\n").await.expect("send");
        let mut reply = String::new();
        let read = timeout(PATIENCE, slow.read_to_string(&mut reply)).await.expect("in time");
        read.expect("receive");
        assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
        server.abort();
    }

    #[tokio::test]
    async fn connections_beyond_the_bound_are_accepted_when_others_have_ended() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("bound");
        let mut listener = Bounded::new(listener, 1, PATIENCE, PATIENCE);
        let _clients = [
            TcpStream::connect(address).await.expect("connect"),
            TcpStream::connect(address).await.expect("connect"),
        ];
        let first = listener.accept().await;
        let second = timeout(Duration::ZERO, listener.accept()).await;
        assert!(second.is_err(), "there is one place");
        drop(first);
        timeout(PATIENCE, listener.accept()).await.expect("a place is free");
    }
}
