//! Measures this server's links to other servers, from which the leader finds slow servers and
//! their recovery (docs/internals/protocol.md 3.6).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_core::id::ServerRef;
use downpour_proto::v1;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::host::server_state::ServerState;

const PING_INTERVAL: Duration = Duration::from_millis(100);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// A ping that takes this long has stalled. TCP resends a lost packet after at least 200 ms.
const STALL: Duration = Duration::from_millis(150);

/// The measurements since the previous report.
#[derive(Debug, Default)]
pub(crate) struct Links(Mutex<Readings>);

#[derive(Debug, Default)]
struct Readings {
    reported: Option<Instant>,
    links: BTreeMap<ServerRef, Link>,
    /// Whether any ping has stalled, or `None` if there were no pings.
    pings_stalled: Option<bool>,
}

#[derive(Debug, Default)]
struct Link {
    waiting_since: Option<Instant>,
    waited: Duration,
    sent_bytes: usize,
}

impl Link {
    fn set_waiting(&mut self, is_waiting: bool, now: Instant) {
        if let Some(since) = self.waiting_since {
            self.waited += now.saturating_duration_since(since);
        }
        self.waiting_since = is_waiting.then_some(now);
    }
}

impl Links {
    /// Records whether the replication stream to `peer` has unanswered requests from now on.
    pub(crate) fn set_waiting(&self, peer: ServerRef, is_waiting: bool, now: Instant) {
        self.0.lock().links.entry(peer).or_default().set_waiting(is_waiting, now);
    }

    /// Counts records or a part of a snapshot. A snapshot delays the records, and its bytes show
    /// that `peer` is then busy rather than slow.
    pub(crate) fn count_sent(&self, peer: ServerRef, bytes: usize) {
        self.0.lock().links.entry(peer).or_default().sent_bytes += bytes;
    }

    fn record_ping(&self, has_stalled: bool) {
        *self.0.lock().pings_stalled.get_or_insert(false) |= has_stalled;
    }

    /// Returns the measurements since the previous call, and starts new ones.
    pub(crate) fn report(&self, now: Instant) -> v1::LinkReport {
        let mut readings = self.0.lock();
        let previous = readings.reported.replace(now).filter(|previous| *previous < now);
        let mut waits = Vec::new();
        readings.links.retain(|&peer, link| {
            link.set_waiting(link.waiting_since.is_some(), now);
            let waited = std::mem::take(&mut link.waited);
            let sent_bytes = std::mem::take(&mut link.sent_bytes);
            waits.extend(previous.map(|previous| v1::ServerWait {
                server: Some(peer.into()),
                share: waited.div_duration_f32(now - previous),
                bytes_per_s: sent_bytes as f32 / (now - previous).as_secs_f32(),
                pushes: false,
            }));
            link.waiting_since.is_some()
        });
        v1::LinkReport { waits, pings_stalled: readings.pings_stalled.take() }
    }
}

/// Pings the other servers in turn while this one is marked slow. Once its shards have moved away,
/// it has no other traffic that could show whether its link still loses packets.
pub(crate) async fn ping_while_slow(host: Arc<ServerState>) {
    let mut views = host.views_changed.subscribe();
    for turn in 0usize.. {
        let is_marked = host.peers.node(host.me).is_some_and(|node| node.slow);
        let peers = if is_marked { host.peers.healthy() } else { Vec::new() };
        let Some(index) = turn.checked_rem(peers.len()) else {
            _ = views.changed().await;
            continue;
        };
        if let Some(has_stalled) = ping_stalls(&host, peers[index]).await {
            host.peers.links.record_ping(has_stalled);
            host.process.metrics.stalled_pings.inc_by(has_stalled.into());
        }
        sleep(PING_INTERVAL).await;
    }
}

/// Returns whether a ping stalls, or `None` if it fails at once, which says nothing about the link.
async fn ping_stalls(host: &ServerState, peer: ServerRef) -> Option<bool> {
    let mut client = host.peers.replica(&host.peers.address(peer).ok()?).ok()?;
    let request = v1::PingRequest { incarnation: peer.incarnation.0, released: None };
    let started = Instant::now();
    let is_answered = matches!(timeout(PING_TIMEOUT, client.ping(request)).await, Ok(Ok(_)));
    let has_stalled = started.elapsed() >= STALL;
    (is_answered || has_stalled).then_some(has_stalled)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::fixture::server;

    #[test]
    fn wait_is_divided_among_the_reports_that_it_spans() {
        let links = Links::default();
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let report = |seconds: u64| {
            let v1::LinkReport { waits, pings_stalled } = links.report(at(seconds));
            (Vec::from_iter(waits.iter().map(|wait| (wait.share, wait.bytes_per_s))), pings_stalled)
        };
        assert_eq!(report(0), (vec![], None));
        links.count_sent(server(2), 400);
        links.set_waiting(server(2), true, at(3));
        links.record_ping(true);
        links.record_ping(false);
        assert_eq!(report(4), (vec![(0.25, 100.0)], Some(true)));
        links.set_waiting(server(2), false, at(6));
        links.record_ping(false);
        assert_eq!(report(8), (vec![(0.5, 0.0)], Some(false)));
        assert_eq!(report(12), (vec![], None));
    }
}
