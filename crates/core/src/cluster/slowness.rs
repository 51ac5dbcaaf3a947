//! Finds a server that is much slower than its peers (docs/internals/protocol.md 3.6).
//!
//! Workers measure their pulls, so a slow link and a slow CPU look alike. Latency alone proves
//! nothing: on evenly full links, the whole queue forms at whichever server has a little more to
//! do. The peers must also be idle for most of the time while they deliver as much.

use std::collections::BTreeMap;

use crate::id::ServerRef;

/// How many times faster most of a slow server's peers are.
const FACTOR: f64 = 2.5;
/// A server that delivers this many times as much as a peer is hot rather than slow.
const LOAD_FACTOR_MAX: f64 = 1.5;
/// A server with fewer waiting workers does not hold a job back.
const WAITING_MIN: f64 = 0.3;
/// A single peer may be fast only because it is on a worker's machine.
const PEERS_MIN: usize = 2;
/// The number of checks that must find a server slow, beyond those that do not.
const CHECKS_MIN: u32 = 6;

/// The recent pulls of all workers from one server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pulls {
    /// The mean number of workers that were waiting for the server.
    pub waiting: f64,
    /// The rate at which the server returned values.
    pub bytes_per_s: f64,
}

impl Pulls {
    /// Returns the rate at which the server can at least deliver.
    fn speed(self) -> f64 {
        self.bytes_per_s / self.waiting.min(1.0)
    }

    fn is_slower_than(self, peer: Pulls) -> bool {
        self.waiting >= WAITING_MIN.max(FACTOR * peer.waiting)
            && self.bytes_per_s <= LOAD_FACTOR_MAX * peer.bytes_per_s
            && FACTOR * self.speed() <= peer.speed()
    }
}

/// Counts the checks that have found each server slow.
#[derive(Debug, Default)]
pub struct Detector(BTreeMap<ServerRef, u32>);

impl Detector {
    /// Checks the servers that are not marked slow, and returns one that should be.
    pub fn check(&mut self, mut servers: BTreeMap<ServerRef, Pulls>) -> Option<ServerRef> {
        self.0.retain(|server, _| servers.contains_key(server));
        // A server that delivers nothing is left to the failure detector.
        servers.retain(|_, pulls| pulls.bytes_per_s > 0.0);
        for (&server, pulls) in &servers {
            let faster = servers.values().filter(|&&peer| pulls.is_slower_than(peer)).count();
            let is_slow = faster >= PEERS_MIN && 2 * faster >= servers.len();
            let checks = self.0.entry(server).or_default();
            *checks = if is_slow { *checks + 1 } else { checks.saturating_sub(1) };
        }
        let (&server, _) = self.0.iter().find(|(_, checks)| **checks >= CHECKS_MIN)?;
        self.0.clear();
        Some(server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId};

    /// Returns the check at which the first server is found slow, if it is.
    fn found(first: (f64, f64), peer: (f64, f64), peers: u32) -> Option<u32> {
        let servers = BTreeMap::from_iter((0..=peers).map(|node| {
            let (waiting, bytes_per_s) = if node == 0 { first } else { peer };
            let server = ServerRef { node: NodeId(node), incarnation: Incarnation(1) };
            (server, Pulls { waiting, bytes_per_s })
        }));
        let mut detector = Detector::default();
        (1..100).find(|_| detector.check(servers.clone()).is_some_and(|slow| slow.node.0 == 0))
    }

    #[test]
    fn server_is_slow_only_beside_idle_peers_with_its_load() {
        assert_eq!(found((3.0, 1.0), (0.2, 1.0), 3), Some(CHECKS_MIN));
        assert_eq!(found((7.0, 1.05), (0.8, 1.0), 3), None, "all links are full");
        assert_eq!(found((3.0, 4.0), (0.05, 1.0), 3), None, "it has a hot shard");
        assert_eq!(found((0.4, 0.1), (0.4, 1.0), 3), None, "it has few shards on a long link");
        assert_eq!(found((0.1, 1.0), (0.01, 1.0), 3), None, "it holds nobody back");
        assert_eq!(found((3.0, 0.0), (0.2, 1.0), 3), None, "it does not respond");
        assert_eq!(found((3.0, 1.0), (0.2, 1.0), 1), None, "it has only one peer");
    }
}
