//! Transport settings that clients and servers must agree on.
//!
//! The gRPC defaults throttle bulk data: 64 KiB windows, 16 KiB frames, 4 MiB messages, and Nagle's
//! algorithm on accepted sockets. A partition kills connections without notice, so both sides send
//! keepalives and connecting has a timeout.

use std::io;
use std::time::Duration;

#[cfg(not(downpour_sim))]
use socket2::{SockRef, TcpKeepalive};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Server};

use crate::Invalid;
use crate::transport::net::{self, Incoming, TcpListener, TcpStream};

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
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a gRPC server builder with Downpour's window and keepalive settings.
#[must_use]
pub fn server_builder() -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
}

/// Configures a socket for frames: disables Nagle's algorithm and enables keepalives.
///
/// An unreachable peer is detected after about [`KEEPALIVE_TIMEOUT`] plus [`KEEPALIVE_INTERVAL`].
///
/// # Errors
/// Fails if the OS rejects a socket option.
#[cfg(not(downpour_sim))]
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let probes = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_TIMEOUT);
    socket.set_tcp_keepalive(&probes.with_retries(1))?;
    socket.set_tcp_user_timeout(Some(KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT))
}

/// Does nothing, because simulated connections need no tuning. See [`net`].
///
/// # Errors
/// Never fails.
#[cfg(downpour_sim)]
pub fn tune(_: &TcpStream) -> io::Result<()> {
    Ok(())
}

/// Opens a connection for frames to `address` (host:port). The caller must send the hello.
///
/// # Errors
/// Fails if the connection is refused or times out.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    let timed_out =
        |_| io::Error::new(io::ErrorKind::TimedOut, format!("timed out connecting to {address}"));
    let stream =
        timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.map_err(timed_out)??;
    tune(&stream)?;
    Ok(stream)
}

/// Returns accepted connections with Nagle's algorithm disabled. `serve_with_incoming` ignores the
/// builder's own setting.
#[must_use]
pub fn incoming(listener: TcpListener) -> Incoming {
    net::incoming(listener)
}

/// Returns a channel to `address` that connects lazily and reconnects on failure. Must be called
/// inside a tokio runtime.
///
/// # Errors
/// Fails if the address is not `host:port`.
pub fn channel(address: &str) -> Result<Channel, Invalid> {
    let invalid = |problem: String| Invalid::new("address", format!("{address:?} {problem}"));
    let port = address.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    if !matches!(port, Some(Ok(1..))) {
        return Err(invalid("is not host:port".into()));
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| invalid(format!("is not a valid address: {error}")))?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    Ok(net::channel(&endpoint))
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
        let mut client = ShardClient::new(channel(&address).unwrap());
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
        assert!(channel("127.0.0.1:7070").is_ok());
        assert!(channel("[::1]:7070").is_ok());
        for address in ["", "host", "host:", "host:99999", "host:0", "ho st:1", "http://host"] {
            assert_eq!(channel(address).unwrap_err().field, "address", "{address}");
        }
    }
}
