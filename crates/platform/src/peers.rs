//! Limits the connections of a process to those of its own user.
//!
//! The system knows who has opened the other end of a connection within one machine. A client
//! therefore needs no credentials, even if it is a browser, and the check runs once per connection.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::geteuid;

use crate::platform;

const ROOT: u32 = 0;

static IS_RESTRICTED: AtomicBool = AtomicBool::new(false);

/// Makes [`is_restricted`] true for the rest of this process's life.
///
/// # Errors
/// Fails if the system does not tell who has opened a connection.
pub fn restrict_to_own_user() -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let own = TcpStream::connect(listener.local_addr()?)?;
    if !is_own_user(own.peer_addr()?, own.local_addr()?) {
        return Err(io::Error::other("this system does not tell who has opened a connection"));
    }
    IS_RESTRICTED.store(true, Ordering::Relaxed);
    Ok(())
}

/// Returns true if listeners must refuse the connections that fail [`is_own_user`].
#[must_use]
pub fn is_restricted() -> bool {
    IS_RESTRICTED.load(Ordering::Relaxed)
}

/// Returns true if the connection that `local` has accepted from `peer` comes from this process's
/// user, or from root, who can read this process's memory anyway. This may block.
#[must_use]
pub fn is_own_user(local: SocketAddr, peer: SocketAddr) -> bool {
    let owner = platform().socket_owner(peer, local);
    owner.is_some_and(|owner| owner == ROOT || owner == geteuid().as_raw())
}

/// See [`crate::Platform::socket_owner`]. macOS and the BSDs have `lsof` in place of `/proc`.
pub(crate) fn owner_by_lsof(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let arguments = ["-nPw", "-Fun", &format!("-iTCP@{local}")];
    // The path of a service may lack `/usr/sbin`.
    let mut programs = ["/usr/sbin/lsof", "lsof"].into_iter();
    let listed = programs.find_map(|lsof| Command::new(lsof).args(arguments).output().ok())?;
    owner_in_listing(&String::from_utf8_lossy(&listed.stdout), &format!("n{local}->{remote}"))
}

/// Returns the user in the last line `uUSER` before the line `socket`.
fn owner_in_listing(listing: &str, socket: &str) -> Option<u32> {
    let mut before = listing.lines().rev().skip_while(|line| *line != socket);
    before.find_map(|line| line.strip_prefix('u'))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_names_the_owner_of_one_end_only() {
        let listing = "p7\nu501\nf4\nnhost:80->host:5000\np9\nu502\nf3\nnhost:5000->host:80\n";
        assert_eq!(owner_in_listing(listing, "nhost:80->host:5000"), Some(501));
        assert_eq!(owner_in_listing(listing, "nhost:5000->host:80"), Some(502));
        assert_eq!(owner_in_listing(listing, "nhost:5000->host:8"), None);
    }
}
