//! Binds a TCP port, with errors that name the flag to change.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::TcpListener;

/// An error from binding a port.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process is listening on the address.
    #[error("{address} (--{flag}) is in use by another process: choose another port with --{flag}")]
    InUse {
        /// The address as configured.
        address: String,
        /// The flag that set the address, without leading dashes.
        flag: &'static str,
    },
    /// The address is reachable from other machines, and `--insecure` is not set.
    #[error(
        "{address} (--{flag}) can be reached from other machines without encryption or \
         authentication: pass --insecure to allow that"
    )]
    NotLoopback {
        /// The address as configured.
        address: String,
        /// The flag that set the address, without leading dashes.
        flag: &'static str,
    },
    /// Any other failure, such as an unknown host name, a missing interface or a privileged port.
    #[error("cannot listen on {address} (--{flag}): {source}")]
    Other {
        /// The address as configured.
        address: String,
        /// The flag that set the address, without leading dashes.
        flag: &'static str,
        /// The OS error.
        source: io::Error,
    },
}

/// Listens on `address` (`host:port`). `flag` names the option that set it, without leading dashes,
/// for error messages. Non-loopback addresses require `insecure`. The host `[::]` stands for all
/// addresses of both families, or of IPv4 on a machine without IPv6.
pub async fn bind(flag: &'static str, address: &str, insecure: bool) -> Result<TcpListener, Error> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => Error::InUse { address: address.to_owned(), flag },
        _ => Error::Other { address: address.to_owned(), flag, source },
    };
    let mut resolved: Vec<SocketAddr> =
        tokio::net::lookup_host(address).await.map_err(failed)?.collect();
    if !insecure && resolved.iter().any(|address| !address.ip().is_loopback()) {
        return Err(Error::NotLoopback { address: address.to_owned(), flag });
    }
    if let [only] = resolved[..]
        && only.ip() == Ipv6Addr::UNSPECIFIED
    {
        resolved.push((Ipv4Addr::UNSPECIFIED, only.port()).into());
    }
    TcpListener::bind(resolved.as_slice()).await.map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_in_use_error_names_the_flag() {
        let first = bind("listen", "127.0.0.1:0", false).await.expect("a free port");
        let address = first.local_addr().expect("bound").to_string();
        let error = bind("listen", &address, false).await.expect_err("the port is in use");
        assert!(matches!(error, Error::InUse { .. }), "{error:?}");
        let text = error.to_string();
        assert!(text.contains(&address) && text.contains("--listen"), "{text}");
    }

    #[tokio::test]
    async fn non_loopback_address_requires_insecure() {
        let error = bind("http", "0.0.0.0:0", false).await.expect_err("rejected");
        assert!(error.to_string().contains("--insecure"), "{error}");
        bind("http", "0.0.0.0:0", true).await.expect("allowed");
    }

    #[tokio::test]
    async fn the_wildcard_of_ipv6_also_accepts_ipv4() {
        let listener = bind("listen", "[::]:0", true).await.expect("any family");
        let port = listener.local_addr().expect("bound").port();
        tokio::net::TcpStream::connect(("127.0.0.1", port)).await.expect("accepted");
    }
}
