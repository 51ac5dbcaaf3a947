//! Decides whether a worker compresses its steps (docs/internals/protocol.md 2.17).

use std::net::{ToSocketAddrs as _, UdpSocket};
use std::sync::{Once, OnceLock};

use downpour_core::setting::Setting;

use super::Connection;

/// What lies between a worker and its servers.
pub(crate) struct Network {
    connection: Connection,
    is_remote: OnceLock<bool>,
    /// See `JobOptions::compression`.
    compression: Option<bool>,
    notice: Once,
}

/// Only an address of this machine can be bound.
fn is_local(address: &str) -> bool {
    let resolved = address.to_socket_addrs();
    resolved.is_ok_and(|mut all| all.any(|socket| UdpSocket::bind((socket.ip(), 0)).is_ok()))
}

impl Network {
    pub(crate) fn new(connection: Connection, compression: Option<bool>) -> Self {
        Self { connection, is_remote: OnceLock::new(), compression, notice: Once::new() }
    }

    /// Returns true if any server was on another machine at the first call.
    pub(crate) fn is_remote(&self) -> bool {
        *self.is_remote.get_or_init(|| {
            self.connection
                .session()
                .state()
                .nodes
                .values()
                .any(|node| node.alive && !is_local(&node.address))
        })
    }

    /// Returns true if this worker's training steps get rounded weights, unless they are
    /// synchronous. See `JobOptions::compression`.
    pub(crate) fn compresses(&self) -> bool {
        self.compression.unwrap_or_else(|| self.is_remote())
    }

    /// Like [`Network::compresses`], but tells a user who has not asked for it, once.
    pub(crate) fn choose_compression(&self) -> bool {
        let Self { compression, notice, .. } = self;
        let has_rounds =
            self.connection.session().state().view.consistency.backup_workers().is_some();
        if compression.is_none() && self.compresses() && !has_rounds {
            notice.call_once(|| {
                tracing::warn!(
                    "training sends weights and gradients with 8 and 4 bits, because the cluster \
                     is on other machines; the stored model stays exact. To choose, set {} to \
                     \"on\" or \"off\"",
                    Setting::Named("compression")
                );
            });
        }
        self.compresses()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_addresses_are_local() {
        assert!(is_local("127.0.0.1:7170") && is_local("localhost:7170"));
        assert!(!is_local("203.0.113.7:7170"));
    }
}
