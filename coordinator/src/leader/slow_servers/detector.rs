//! Decides which servers are much slower than their peers, and when they have recovered
//! (docs/internals/protocol.md 3.6). This module does no I/O.
//!
//! The callers of a server measure how long they wait, so a slow link and a slow CPU look alike.
//! They add up time, because packet loss stalls few requests and does not move a median.
//!
//! Latency alone proves nothing: on evenly full links, the whole queue forms at whichever server
//! has a little more to do. The peers must also be idle for most of the time while they do as much.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::id::ServerRef;

/// How many times faster most of a slow server's peers are.
const FACTOR: f64 = 2.5;
/// A server that transfers this many times as much as a peer is hot rather than slow.
const LOAD_FACTOR_MAX: f64 = 1.5;
/// A server with fewer waiting callers does not hold a job back.
const WAITING_MIN: f64 = 0.3;
/// A single peer may be fast only because it is on a worker's machine.
const PEERS_MIN: usize = 2;
/// A step uses all streams of a server at once, so the waits of more streams than this overlap.
const SEPARATE_STREAMS_MAX: f64 = 4.0;
/// The number of checks that must find a server slow, beyond those that do not. With even loss on
/// all links, single checks often blame a server by chance.
const SLOW_CHECKS: u32 = 12;
/// The same for the recovery from a first, second, third and any later mark. Pings do not reveal a
/// lack of bandwidth or CPU, so such a server is tried again, but ever more rarely.
const RECOVERY_CHECKS: [u32; 4] = [30, 120, 480, 1920];

/// The recent requests of one or more callers.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Wait {
    /// The mean number of callers that were waiting for a response.
    pub(super) waiting: f64,
    /// The rate at which values were transferred.
    pub(super) bytes_per_s: f64,
}

/// The sum of several [`Wait`]s.
#[derive(Clone, Copy, Debug, Default)]
struct Total {
    waiting: f64,
    bytes_per_s: f64,
    /// The number of replication streams in the sum.
    streams: u32,
}

impl Total {
    fn add(&mut self, wait: Wait) {
        self.waiting += wait.waiting;
        self.bytes_per_s += wait.bytes_per_s;
    }

    /// Returns the rate at which the server can at least transfer.
    fn speed(self) -> f64 {
        let overlap = (f64::from(self.streams) / SEPARATE_STREAMS_MAX).max(1.0);
        self.bytes_per_s / (self.waiting / overlap).min(1.0)
    }

    fn is_slower_than(self, peer: Total) -> bool {
        self.waiting >= WAITING_MIN.max(FACTOR * peer.waiting)
            && self.bytes_per_s <= LOAD_FACTOR_MAX * peer.bytes_per_s
            && FACTOR * self.speed() <= peer.speed()
    }

    /// A server that transfers nothing is left to the failure detector.
    fn is_slower_than_most(self, peers: impl Iterator<Item = Total>) -> bool {
        let peers = Vec::from_iter(peers.filter(|peer| peer.bytes_per_s > 0.0));
        let faster = peers.iter().filter(|peer| self.is_slower_than(**peer)).count();
        self.bytes_per_s > 0.0 && faster >= PEERS_MIN && 2 * faster > peers.len()
    }

    /// Returns the total as if the streams of `part` were as fast as the others, if there are any.
    fn disregarding(self, part: Total) -> Option<Total> {
        let other_bytes_per_s = self.bytes_per_s - part.bytes_per_s;
        let other_waiting = (self.waiting - part.waiting).max(0.0);
        let waiting = other_waiting * self.bytes_per_s / other_bytes_per_s;
        (other_bytes_per_s > 0.0).then_some(Total { waiting, ..self })
    }
}

/// What workers and servers have recently reported about the live servers.
#[derive(Clone, Debug, Default)]
pub(super) struct Readings {
    /// The servers, and whether each is marked slow.
    pub(super) servers: BTreeMap<ServerRef, bool>,
    /// The pulls of each worker from each server.
    pub(super) pulls: Vec<(ServerRef, Wait)>,
    /// The pushes of each worker to each server.
    pub(super) pushes: Vec<(ServerRef, Wait)>,
    /// The replication streams, by primary and backup.
    pub(super) streams: BTreeMap<(ServerRef, ServerRef), Wait>,
    /// The marked servers that have pinged their peers without a stall.
    pub(super) responsive: BTreeSet<ServerRef>,
}

impl Readings {
    /// Returns the servers that are slow in pulls, in pushes or in replication.
    fn slow_servers(&self) -> BTreeSet<ServerRef> {
        let mut slow = self.slow_in_replication();
        slow.extend(self.slow_for_workers(&self.pulls, &BTreeMap::new()));
        // A push also waits for the backups, which may be the slow ones.
        let mut replicating = BTreeMap::<ServerRef, f64>::new();
        for (&(primary, _), wait) in &self.streams {
            *replicating.entry(primary).or_default() += wait.waiting;
        }
        slow.extend(self.slow_for_workers(&self.pushes, &replicating));
        slow
    }

    /// `excused` holds the part of each worker's wait that does not count against a server.
    fn slow_for_workers(
        &self,
        waits: &[(ServerRef, Wait)],
        excused: &BTreeMap<ServerRef, f64>,
    ) -> Vec<ServerRef> {
        let mut totals = BTreeMap::<ServerRef, Total>::new();
        let mut blamed = BTreeMap::<ServerRef, Total>::new();
        for &(server, wait) in waits {
            let waiting = (wait.waiting - excused.get(&server).unwrap_or(&0.0)).max(0.0);
            totals.entry(server).or_default().add(wait);
            blamed.entry(server).or_default().add(Wait { waiting, ..wait });
        }
        blamed.retain(|&server, own| {
            let peers = totals.iter().filter(|(peer, _)| self.is_peer(**peer, server));
            own.is_slower_than_most(peers.map(|(_, total)| *total))
        });
        blamed.into_keys().collect()
    }

    /// Either end can slow a stream down. A server is blamed if its streams with several partners
    /// are slow, or if its only partner is fast with others.
    fn slow_in_replication(&self) -> BTreeSet<ServerRef> {
        let mut totals = BTreeMap::<ServerRef, Total>::new();
        let mut by_partner = BTreeMap::<ServerRef, BTreeMap<ServerRef, Total>>::new();
        for (&(primary, backup), &wait) in &self.streams {
            for (server, partner) in [(primary, backup), (backup, primary)] {
                let shared = by_partner.entry(server).or_default().entry(partner).or_default();
                for total in [totals.entry(server).or_default(), shared] {
                    total.add(wait);
                    total.streams += 1;
                }
            }
        }
        let mut slow = BTreeSet::new();
        for (&server, partners) in &by_partner {
            let elsewhere = |peer: &ServerRef| {
                totals[peer].disregarding(partners.get(peer).copied().unwrap_or_default())
            };
            let mut own = totals[&server];
            let has_witnesses = if partners.len() == 1 {
                partners.keys().filter_map(elsewhere).any(|partner| own.is_slower_than(partner))
            } else {
                // The slowest partner may be the cause, so the mean of the others stands for it.
                let slowest = partners.values().map(|shared| shared.waiting).fold(0.0, f64::max);
                let count = partners.len() as f64;
                own.waiting = (own.waiting - slowest) * count / (count - 1.0);
                true
            };
            let peers = totals.keys().filter(|peer| self.is_peer(**peer, server));
            if has_witnesses && own.is_slower_than_most(peers.filter_map(elsewhere)) {
                slow.insert(server);
            }
        }
        slow
    }

    fn is_peer(&self, peer: ServerRef, server: ServerRef) -> bool {
        peer != server && self.servers.get(&peer) == Some(&false)
    }
}

/// A change that the leader should commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The server should be marked slow.
    Slow(ServerRef),
    /// The server's mark should end.
    Recovered(ServerRef),
}

#[derive(Debug, Default)]
struct History {
    is_marked: bool,
    /// The number of marks before the current one.
    ended_marks: usize,
    /// The number of checks that have contradicted `is_marked`, beyond those that have not.
    checks: u32,
}

impl History {
    fn checks_needed(&self) -> u32 {
        let earlier = self.ended_marks.min(RECOVERY_CHECKS.len() - 1);
        if self.is_marked { RECOVERY_CHECKS[earlier] } else { SLOW_CHECKS }
    }
}

/// Counts the checks that have found each server slow, or recovered.
#[derive(Debug, Default)]
pub(super) struct Detector(BTreeMap<ServerRef, History>);

impl Detector {
    /// Checks all servers, and returns at most one change.
    pub(super) fn check(&mut self, readings: &Readings) -> Option<Verdict> {
        self.0.retain(|server, _| readings.servers.contains_key(server));
        let slow = readings.slow_servers();
        for (server, &is_marked) in &readings.servers {
            let history = self.0.entry(*server).or_default();
            if history.is_marked != is_marked {
                let ended_marks = history.ended_marks + usize::from(history.is_marked);
                *history = History { is_marked, ended_marks, checks: 0 };
            }
            let contradicts = if is_marked {
                readings.responsive.contains(server) && !slow.contains(server)
            } else {
                slow.contains(server)
            };
            history.checks =
                if contradicts { history.checks + 1 } else { history.checks.saturating_sub(1) };
        }
        let (&server, history) =
            self.0.iter_mut().find(|(_, history)| history.checks >= history.checks_needed())?;
        history.checks = 0;
        Some(if history.is_marked { Verdict::Recovered(server) } else { Verdict::Slow(server) })
    }
}

#[cfg(test)]
mod tests;
