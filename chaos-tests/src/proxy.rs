//! A TCP proxy in front of a server that delays all traffic and counts in-flight requests.
//!
//! Clients reach a server through the proxy if the server is started with `--advertise` set to the
//! proxy's address. Proxies that share a [`Network`] also apply its partitions, delay and loss (see
//! [`crate::network`]).

use std::collections::{HashSet, VecDeque};
use std::future::pending;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::{Buf as _, BytesMut};
use downpour_proto::frame::{self, HELLO_BYTES, Kind, MAGIC};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};

use crate::network::{self, Network, NetworkHandle};

/// Time until a lost segment is retransmitted (at least 200 ms on Linux).
const RETRANSMISSION: Duration = Duration::from_millis(200);
const BACKLOG: u32 = 1024;
/// The least room for a read, in bytes.
const READ_BYTES_MIN: usize = 1 << 16;
/// The size of the buffers that reads fill, in bytes. One read can then take a whole message.
const BUFFER_BYTES: usize = 1 << 19;

/// A TCP proxy that runs on its own runtime or on that of its network. After it is dropped it
/// accepts no new connections, and existing ones end with the runtime.
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    accepting: AbortHandle,
    _runtime: Arc<Runtime>,
}

struct Shared {
    /// The network's name for the process behind the proxy.
    name: Mutex<String>,
    network: Option<NetworkHandle>,
    delay: Duration,
    target: watch::Sender<Option<String>>,
    stats: Mutex<RequestStats>,
    /// Whether responses are forwarded.
    open: watch::Sender<bool>,
    /// Whether the proxy accepts connections.
    listens: watch::Sender<bool>,
}

/// Statistics of framed requests. gRPC requests are not counted.
#[derive(Default)]
struct RequestStats {
    /// The connection and request number of each in-flight request.
    in_flight: HashSet<(u64, u64)>,
    peak: usize,
    release_at: usize,
}

impl Proxy {
    /// Starts a proxy on `listen` (use `127.0.0.1:0` for a free port). Connections wait until
    /// [`Proxy::forward_to`] sets the target.
    ///
    /// # Errors
    /// Fails if the address is in use.
    pub fn start(listen: &str, delay: Duration) -> Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().context("start a runtime")?;
        Self::on(Arc::new(runtime), listen, String::new(), None, delay)
    }

    /// Starts a proxy on a free port, in front of the process called `name` in `network`.
    ///
    /// # Errors
    /// Fails if there is no free port.
    pub fn in_network(network: &Network, name: String) -> Result<Self> {
        let handle = Some(network.handle());
        Self::on(network.runtime(), "127.0.0.1:0", name, handle, Duration::ZERO)
    }

    fn on(
        runtime: Arc<Runtime>,
        listen: &str,
        name: String,
        network: Option<NetworkHandle>,
        delay: Duration,
    ) -> Result<Self> {
        let listener = runtime.block_on(TcpListener::bind(listen)).context("listen")?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            name: Mutex::new(name),
            network,
            delay,
            target: watch::Sender::new(None),
            stats: Mutex::default(),
            open: watch::Sender::new(true),
            listens: watch::Sender::new(true),
        });
        let accepting = runtime.spawn(accept(listener, shared.clone())).abort_handle();
        Ok(Self { address, shared, accepting, _runtime: runtime })
    }

    /// Returns the address that clients should connect to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the target address of new and waiting connections.
    pub fn forward_to(&self, target: &str) {
        self.shared.target.send_replace(Some(target.to_owned()));
    }

    /// Redirects new connections to another process, called `name` in the network.
    pub fn move_to(&self, name: &str, target: &str) {
        *self.shared.name.lock().unwrap_or_else(PoisonError::into_inner) = name.to_owned();
        self.forward_to(target);
    }

    /// Stops listening if `refuse` is true, so that the OS refuses connections. Otherwise resumes
    /// listening.
    pub fn refuse_connections(&self, refuse: bool) {
        self.shared
            .listens
            .send_if_modified(|listens| std::mem::replace(listens, !refuse) == refuse);
    }

    /// Withholds all responses until `requests` requests are in flight at once, and forwards them
    /// normally afterwards. Not supported in a [`Network`], where requests are not counted.
    pub fn withhold_responses_until(&self, requests: usize) {
        let mut stats = self.shared.stats();
        stats.release_at = requests;
        stats.peak = 0;
        self.shared.open.send_replace(false);
    }

    /// Returns the peak number of in-flight requests since responses were last withheld. Always 0
    /// in a [`Network`].
    #[must_use]
    pub fn peak_in_flight(&self) -> usize {
        self.shared.stats().peak
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl Shared {
    fn stats(&self) -> MutexGuard<'_, RequestStats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current total delay.
    fn delay(&self) -> Duration {
        self.delay + self.network.as_ref().map_or(Duration::ZERO, NetworkHandle::delay)
    }

    /// Waits until data that is due at `due` may be forwarded. Never returns if `due` is `None`.
    async fn wait_until_due(
        &self,
        due: Option<Instant>,
        (source, target): (&str, &str),
        requests: bool,
    ) {
        let Some(due) = due else { return pending().await };
        if due > Instant::now() {
            sleep_until(due).await;
        }
        if let Some(network) = &self.network {
            network.wait_until_allowed(source, target).await;
        } else if !requests {
            _ = self.open.subscribe().wait_for(|open| *open).await;
        }
    }

    fn name(&self) -> String {
        self.name.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn record_frame(&self, request: (u64, u64), kind: Kind) {
        let mut stats = self.stats();
        match kind {
            Kind::Pull | Kind::Push => _ = stats.in_flight.insert(request),
            Kind::Pulled | Kind::Pushed | Kind::Failed => _ = stats.in_flight.remove(&request),
            // Replication traffic between servers is not counted.
            Kind::Replicate | Kind::Replicated | Kind::Progress => {}
        }
        stats.peak = stats.peak.max(stats.in_flight.len());
        if stats.peak >= stats.release_at {
            self.open.send_replace(true);
        }
    }
}

async fn accept(mut listener: TcpListener, shared: Arc<Shared>) -> std::io::Result<()> {
    let address = listener.local_addr()?;
    let mut listens = shared.listens.subscribe();
    let mut connection = 0;
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (client, from) = accepted?;
                connection += 1;
                tokio::spawn(forward(client, from.port(), connection, shared.clone()));
            }
            () = async { _ = listens.wait_for(|listens| !listens).await } => {
                drop(listener);
                // Stay bound to keep the port, but do not listen, so that the OS refuses
                // connections.
                let socket = TcpSocket::new_v4()?;
                socket.set_reuseaddr(true)?;
                socket.bind(address)?;
                _ = listens.wait_for(|listens| *listens).await;
                listener = socket.listen(BACKLOG)?;
            }
        }
    }
}

/// Forwards one connection until it is closed.
async fn forward(
    client: TcpStream,
    port: u16,
    connection: u64,
    shared: Arc<Shared>,
) -> std::io::Result<()> {
    let source = match &shared.network {
        Some(_) => {
            let at = client.local_addr()?.port();
            // The lookup blocks. On the runtime thread it would stall all traffic, and elections
            // would fail when many processes connect at once.
            let looked_up = tokio::task::spawn_blocking(move || network::process_at(port, at));
            looked_up.await.map_err(std::io::Error::other)?
        }
        None => String::new(),
    };
    let mut target = shared.target.subscribe();
    let Ok(address) = target.wait_for(Option::is_some).await.map(|target| target.clone()) else {
        return Ok(());
    };
    let server = TcpStream::connect(address.unwrap_or_default()).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let framed = AtomicBool::new(false);
    let frames = |requests| Frames {
        connection,
        requests,
        framed: &framed,
        started: false,
        head: Vec::new(),
        body_left: 0,
    };
    let name = shared.name();
    let both = async {
        tokio::try_join!(
            relay(from_client, to_server, frames(true), &shared, (&source, &name)),
            relay(from_server, to_client, frames(false), &shared, (&name, &source)),
        )
    };
    let Some(network) = &shared.network else { return both.await.map(drop) };
    tokio::select! {
        ended = both => ended.map(drop),
        // Dropping a socket with unread data resets the connection.
        () = network.wait_for_reset([&source, &name]) => Ok(()),
    }
}

/// Copies one direction of a connection, applying the delay. Without faults it forwards immediately
/// and with few system calls, to leave the CPUs to the cluster.
async fn relay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut frames: Frames<'_>,
    shared: &Shared,
    ends: (&str, &str),
) -> std::io::Result<()> {
    let mut delayed = VecDeque::<(Instant, BytesMut)>::new();
    let mut buffer = BytesMut::new();
    let mut retransmit_at = Instant::now();
    let mut ended = false;
    while !(ended && delayed.is_empty()) {
        if buffer.capacity() < READ_BYTES_MIN {
            buffer.reserve(BUFFER_BYTES);
        }
        let due = delayed.front().map(|&(at, _)| at);
        tokio::select! {
            biased;
            () = shared.wait_until_due(due, ends, frames.requests) => {
                let Some((_, bytes)) = delayed.pop_front() else { continue };
                // Requests are counted only outside a `Network`.
                if shared.network.is_none() {
                    frames.each(&bytes, |request, kind| shared.record_frame(request, kind));
                }
                to.write_all(&bytes).await?;
            }
            read = from.read_buf(&mut buffer), if !ended => {
                ended = read? == 0;
                let now = Instant::now();
                if now >= retransmit_at && shared.network.as_ref().is_some_and(NetworkHandle::drops_segment) {
                    retransmit_at = now + RETRANSMISSION;
                }
                delayed.push_back(((now + shared.delay()).max(retransmit_at), buffer.split()));
            }
        }
    }
    to.shutdown().await
}

/// Finds the frames in one direction of a connection, without copying their bodies.
struct Frames<'a> {
    connection: u64,
    requests: bool,
    /// Whether the client opened the connection with the framed protocol's hello.
    framed: &'a AtomicBool,
    started: bool,
    /// The received part of the hello, or of the next frame's header.
    head: Vec<u8>,
    /// The bytes that the current frame's body still lacks.
    body_left: usize,
}

impl Frames<'_> {
    fn each(&mut self, mut bytes: &[u8], mut each: impl FnMut((u64, u64), Kind)) {
        if self.requests && !self.started {
            let Some(hello) = self.take_head::<HELLO_BYTES>(&mut bytes) else { return };
            self.framed.store(hello.starts_with(&MAGIC), Ordering::Relaxed);
            self.started = true;
        }
        while self.framed.load(Ordering::Relaxed) {
            let skipped = self.body_left.min(bytes.len());
            self.body_left -= skipped;
            bytes.advance(skipped);
            let Some(header) = self.take_head(&mut bytes) else { return };
            let Ok((kind, request, body_bytes)) = frame::parse_header(&header) else { return };
            self.body_left = body_bytes;
            each((self.connection, request), kind);
        }
    }

    /// Collects `N` bytes, over as many calls as that takes.
    fn take_head<const N: usize>(&mut self, bytes: &mut &[u8]) -> Option<[u8; N]> {
        let count = bytes.len().min(N - self.head.len());
        self.head.extend_from_slice(bytes.split_off(..count)?);
        let head = *self.head.first_chunk()?;
        self.head.clear();
        Some(head)
    }
}
