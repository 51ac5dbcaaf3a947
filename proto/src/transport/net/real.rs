//! The operating system's network.
// tidy: not simulated: the simulation replaces this module.

use std::io;

pub use std::net::TcpStream as Detached;
pub use tokio::net::{TcpListener, TcpStream};
pub use tonic::transport::server::TcpIncoming as Incoming;
use tonic::transport::{Channel, Endpoint};

/// Reads received bytes without consuming them.
///
/// # Errors
/// Fails if the connection is broken.
pub async fn peek(stream: &mut TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
    stream.peek(bytes).await
}

/// Deregisters a connection from its runtime.
///
/// # Errors
/// Returns the OS error on failure.
pub fn detach(stream: TcpStream) -> io::Result<Detached> {
    stream.into_std()
}

/// Registers a connection with the current runtime.
///
/// # Errors
/// Returns the OS error on failure.
pub fn attach(stream: Detached) -> io::Result<TcpStream> {
    TcpStream::from_std(stream)
}

/// Returns the stream of accepted connections, with Nagle's algorithm disabled.
pub(crate) fn incoming(listener: TcpListener) -> Incoming {
    Incoming::from(listener).with_nodelay(Some(true))
}

pub(crate) fn channel(endpoint: &Endpoint) -> Channel {
    endpoint.connect_lazy()
}
