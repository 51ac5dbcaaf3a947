//! Transport settings that clients and servers must agree on.
//!
//! The gRPC defaults throttle bulk data: 64 KiB windows, 16 KiB frames, 4 MiB messages, and Nagle's
//! algorithm on accepted sockets. A partition kills connections without notice, so both sides send
//! keepalives and connecting has a timeout.

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::{StreamExt as _, unfold};
use hyper_util::rt::TokioIo;
#[cfg(not(feature = "sim"))]
use socket2::{SockRef, TcpKeepalive};
use tokio_util::io::InspectWriter;
use tonic::transport::{Channel, Endpoint, Server};
use tower::layer::util::{Identity, Stack};

use crate::Invalid;
use crate::access::{Authorize, Role};
use crate::transport::net::{TcpListener, TcpStream};
use crate::transport::stream::{Protocol, Stream};
use crate::transport::tls::{self, Credentials};

/// Maximum message size, in bytes. Set it on every generated client and server
/// (`max_decoding_message_size`, `max_encoding_message_size`).
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Target size of bulk messages, in bytes. Larger unary messages are slower.
pub const MESSAGE_BYTES_TARGET: usize = 1 << 20;

/// Metadata key under which a follower returns the leader's host:port (see `coordinator.proto`).
pub const LEADER_METADATA: &str = "downpour-leader";

const STREAM_WINDOW_BYTES: u32 = 16 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
const FRAME_BYTES: u32 = 1 << 20;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a gRPC server builder with Downpour's window and keepalive settings, which checks each
/// call against the permission table. It must be given [`Stream`]s.
#[must_use]
pub fn server_builder() -> Server<Stack<Authorize, Identity>> {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .layer(Authorize)
}

/// Disables Nagle's algorithm and enables keepalives.
///
/// An unreachable peer is detected after about [`KEEPALIVE_TIMEOUT`] plus [`KEEPALIVE_INTERVAL`].
///
/// # Errors
/// Fails if the OS rejects a socket option.
#[cfg(not(feature = "sim"))]
pub(super) fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let probes = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_TIMEOUT);
    socket.set_tcp_keepalive(&probes.with_retries(1))?;
    let timeout = KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT;
    downpour_platform::platform().set_tcp_timeout(std::os::fd::AsFd::as_fd(stream), timeout)
}

/// Does nothing, because simulated connections need no tuning. See [`super::net`].
///
/// # Errors
/// Never fails.
#[cfg(feature = "sim")]
pub(super) fn tune(_: &TcpStream) -> io::Result<()> {
    Ok(())
}

/// Returns the authenticated connections of `listener`. A slow handshake delays no other.
pub fn incoming(listener: TcpListener) -> impl futures::Stream<Item = io::Result<Stream>> {
    let accept = |listener: TcpListener| async move { Some((listener.accept().await, listener)) };
    let authenticate = |accepted: io::Result<(TcpStream, _)>| async move {
        match accepted {
            Ok((socket, _)) => Stream::accept(socket).await.ok().map(Ok),
            Err(error) => Some(Err(error)),
        }
    };
    unfold(listener, accept).map(authenticate).buffer_unordered(usize::MAX).filter_map(ready)
}

/// Returns a channel to the process with `role` at `address`, which connects lazily and reconnects
/// on failure. Must be called inside a tokio runtime.
///
/// # Errors
/// Fails if the address is not `host:port`.
pub fn channel(address: &str, role: Role) -> Result<Channel, Invalid> {
    channel_with(address, role, tls::installed())
}

/// Like [`channel`], but with other credentials than those of the process.
///
/// # Errors
/// Fails if the address is not `host:port`.
pub fn channel_with(
    address: &str,
    role: Role,
    credentials: Option<Arc<Credentials>>,
) -> Result<Channel, Invalid> {
    let endpoint = endpoint(address)?
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    let address = address.to_owned();
    let connect = move |_| {
        let address = address.clone();
        let credentials = credentials.clone();
        async move {
            Stream::connect(&address, role, Protocol::Grpc, credentials).await.map(TokioIo::new)
        }
    };
    Ok(endpoint.connect_with_connector_lazy(tower::service_fn(connect)))
}

/// Like [`channel`], for one long upload. Also returns a count of the bytes written so far.
///
/// It sends no pings, which would time out behind the data on a slow link. The caller must instead
/// give up once the count stands still.
///
/// # Errors
/// Fails if the address is not `host:port`.
pub fn upload_channel(address: &str, role: Role) -> Result<(Channel, Arc<AtomicU64>), Invalid> {
    let endpoint = endpoint(address)?;
    let address = address.to_owned();
    let written = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&written);
    let connect = move |_| {
        let address = address.clone();
        let counter = Arc::clone(&counter);
        let count =
            move |bytes: &[u8]| _ = counter.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        async move {
            let stream = Stream::connect(&address, role, Protocol::Grpc, tls::installed()).await;
            stream.map(|stream| TokioIo::new(InspectWriter::new(stream, count)))
        }
    };
    Ok((endpoint.connect_with_connector_lazy(tower::service_fn(connect)), written))
}

fn endpoint(address: &str) -> Result<Endpoint, Invalid> {
    let invalid = |problem: String| Invalid::new("address", format!("{address:?} {problem}"));
    let port = address.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    if !matches!(port, Some(Ok(1..))) {
        return Err(invalid("is not host:port".into()));
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| invalid(format!("is not a valid address: {error}")))?;
    Ok(endpoint
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::v1;
    use crate::v1::shard_client::ShardClient;

    #[tokio::test]
    async fn client_advertises_the_same_max_frame_size_as_the_server() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut client = ShardClient::new(channel(&address, Role::Server).unwrap());
        let settings = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            // Read the HTTP/2 preface and a frame header, which starts with the length.
            let mut head = [0; 24 + 9];
            stream.read_exact(&mut head).await.unwrap();
            let mut settings = vec![0; usize::from(head[26])];
            stream.read_exact(&mut settings).await.unwrap();
            settings
        };
        let settings = tokio::select! {
            settings = settings => settings,
            answer = client.pull(v1::PullRequest::default()) => panic!("{answer:?}"),
        };
        // The ID of SETTINGS_MAX_FRAME_SIZE is 5.
        let wanted = [&5u16.to_be_bytes()[..], &FRAME_BYTES.to_be_bytes()].concat();
        assert!(settings.chunks(wanted.len()).any(|setting| setting == wanted), "{settings:?}");
    }

    #[tokio::test]
    async fn address_without_host_and_port_is_rejected() {
        assert!(channel("127.0.0.1:7070", Role::Server).is_ok());
        assert!(channel("[::1]:7070", Role::Server).is_ok());
        for address in ["", "host", "host:", "host:99999", "host:0", "ho st:1", "http://host"] {
            assert_eq!(channel(address, Role::Server).unwrap_err().field, "address", "{address}");
        }
    }
}
