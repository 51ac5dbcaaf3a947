//! Asks the kernel for the owner of a TCP socket.
//!
//! A socket that its process has closed has no inode, and is listed with the user 0. It must count
//! as unknown, or anyone could pass for root by closing a connection right after a request.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The sizes of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// Offsets in a response, which is an `nlmsghdr` and an `inet_diag_msg`.
const TYPE_OFFSET: usize = 4;
const REMOTE_PORT_OFFSET: usize = 22;
const USER_OFFSET: usize = 80;
const INODE_OFFSET: usize = 84;

/// See [`crate::Platform::socket_owner`].
pub(super) fn owner(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    // The table takes milliseconds to read, but sandboxes and small kernels have nothing else.
    owner_by_netlink(local, remote).or_else(|| owner_in_table(local, remote))
}

/// Looks up one socket; see sock_diag(7).
fn owner_by_netlink(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let padded = |address: SocketAddr| {
        let mut bytes = octets(address.ip());
        bytes.resize(16, 0);
        bytes
    };
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8], // The sequence number and the sender.
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &[u8::MAX; 4], // Any state.
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &padded(local),
        &padded(remote),
        &[0; 4],       // Any interface.
        &[u8::MAX; 8], // No cookie.
    ]
    .concat();
    let protocol = Some(netlink::SOCK_DIAG);
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)
            .ok()?;
    send(&socket, &request, SendFlags::empty()).ok()?;
    let mut response = [0; 512];
    // The kernel has responded by the time that `send` returns.
    recv(&socket, &mut response[..], RecvFlags::DONTWAIT).ok()?;
    let has = |offset: usize, bytes: &[u8]| response[offset..].starts_with(bytes);
    // Without such a connection, the kernel describes a socket that listens on `local`.
    let is_open = has(TYPE_OFFSET, &SOCK_DIAG_BY_FAMILY.to_ne_bytes())
        && has(REMOTE_PORT_OFFSET, &remote.port().to_be_bytes())
        && !has(INODE_OFFSET, &[0; 4]);
    response[USER_OFFSET..].first_chunk().copied().map(u32::from_ne_bytes).filter(|_| is_open)
}

/// Searches the list of all sockets; see proc_net(5).
fn owner_in_table(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let spelled = |address: SocketAddr| {
        let octets = octets(address.ip());
        let words = octets.as_chunks().0.iter();
        let words = words.map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
        format!("{}:{:04X}", String::from_iter(words), address.port())
    };
    let table = if local.is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" };
    let (local, remote) = (spelled(local), spelled(remote));
    let owner = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
        [_, from, to, _, _, _, _, user, _, inode, ..]
            if from == local && to == remote && inode != "0" =>
        {
            user.parse().ok()
        }
        _ => None,
    };
    fs::read_to_string(table).ok()?.lines().find_map(owner)
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_socket_has_an_owner() {
        let user = rustix::process::geteuid().as_raw();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let socket = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(owner_in_table(client, server), Some(user));
        assert_eq!(owner(client, server), Some(user));
        assert!(owner_by_netlink(client, server).is_none_or(|owner| owner == user));
        assert_eq!(owner(server, server), None, "a listener is not connected");
        drop(socket);
        assert_eq!(owner(client, server), None);
    }
}
