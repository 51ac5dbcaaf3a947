//! The operating system's network.
// tidy: not simulated: the simulation replaces this module.

use std::io;

use downpour_platform::peers;
use socket2::SockRef;
pub use tokio::net::{TcpListener, TcpStream};

/// Reads received bytes without consuming them.
///
/// # Errors
/// Fails if the connection is broken.
pub async fn peek(stream: &mut TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
    stream.peek(bytes).await
}

/// Moves a connection to the current runtime.
pub(crate) fn reregister(stream: &mut TcpStream) -> io::Result<()> {
    *stream = TcpStream::from_std(SockRef::from(&*stream).try_clone()?.into())?;
    Ok(())
}

/// Returns the address of the other end, for log messages.
pub(crate) fn peer_address(stream: &TcpStream) -> String {
    stream.peer_addr().map(|address| address.to_string()).unwrap_or_default()
}

/// Returns false if this process admits only its own user, and another has opened the connection.
pub(crate) async fn is_admitted(stream: &TcpStream) -> bool {
    if !peers::is_restricted() {
        return true;
    }
    let (Ok(local), Ok(peer)) = (stream.local_addr(), stream.peer_addr()) else { return false };
    tokio::task::spawn_blocking(move || peers::is_own_user(local, peer)).await.unwrap_or(false)
}
