//! Reserves free ports on loopback.

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::time::{SystemTime, UNIX_EPOCH};

use downpour_platform::platform;

use super::Error;

/// Lowest port to use. Ports are chosen below the ephemeral range, where an outgoing connection
/// could take the port of a process that is briefly down and prevent its restart.
const LOWEST: u16 = 10_000;

/// A port reservation. It lasts until dropped, even while the process that uses the port is down.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) number: u16,
    _socket: OwnedFd,
}

impl Port {
    /// Reserves a port if it is free.
    fn reserve(number: u16) -> Option<Port> {
        let reservation =
            platform().reserve_port(SocketAddrV4::new(Ipv4Addr::LOCALHOST, number)).ok()?;
        Some(Port { number, _socket: reservation })
    }

    pub(super) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }
}

/// Reserves `count` free ports. The search starts at a different port each time.
pub(super) fn free(count: usize) -> Result<Vec<Port>, Error> {
    let highest = first_ephemeral().filter(|first| *first > LOWEST + 1_000).unwrap_or(32_768);
    let span = u32::from(highest - LOWEST);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.subsec_nanos());
    let start = (now ^ std::process::id().rotate_left(16)).wrapping_mul(0x9E37_79B1) % span;
    let numbers = (0..span).map(|offset| LOWEST + ((start + offset) % span) as u16);
    let ports: Vec<Port> = numbers.filter_map(Port::reserve).take(count).collect();
    if ports.len() < count {
        let none = std::io::Error::from(ErrorKind::AddrInUse);
        return Err(Error::io(format!(
            "cannot find {count} free ports between {LOWEST} and {highest}"
        ))(none));
    }
    Ok(ports)
}

/// Returns a free port without keeping it reserved, for a program that may not set `SO_REUSEADDR`.
pub fn free_port() -> Result<u16, Error> {
    Ok(free(1)?[0].number)
}

fn first_ephemeral() -> Option<u16> {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    range.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn ports_are_distinct_free_and_not_ephemeral() {
        let ports = free(20).expect("20 free ports");
        let numbers: BTreeSet<u16> = ports.iter().map(|port| port.number).collect();
        assert_eq!(numbers.len(), 20);
        let first_ephemeral = first_ephemeral().unwrap_or(32_768);
        for port in numbers {
            assert!(port >= LOWEST && port < first_ephemeral.max(32_768), "{port}");
        }
    }

    #[test]
    fn port_stays_reserved_while_its_process_is_down() {
        let port = free(1).expect("a free port").remove(0);
        for _ in 0..2 {
            assert!(Port::reserve(port.number).is_none(), "reserved without a listener");
            let listener = TcpListener::bind(port.address()).expect("the owner can bind");
            let stream = TcpStream::connect(port.address()).expect("connect");
            assert!(Port::reserve(port.number).is_none());
            drop((listener, stream));
            let error = TcpStream::connect(port.address()).expect_err("no listener");
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
        }
    }
}
