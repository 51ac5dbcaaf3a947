//! Derives the priority of a snapshot transfer, and the rate that its deadline requires, from the
//! committed views.

use std::time::{Duration, Instant, SystemTime};

use downpour_core::cluster::priority::Priority;
use downpour_core::cluster::view::NodeView;
use downpour_core::id::ShardId;
use downpour_core::routing::{MoveStep, ShardRoute};

use crate::host::hosted::ShardKey;
use crate::host::server_state::ServerState;

/// Seconds before a deadline that are reserved for promotions and removals.
const DEADLINE_MARGIN_S: f64 = 5.0;
/// A drain aims for this multiple of the rate that would just meet its deadline.
const DEADLINE_SPEEDUP: f64 = 2.0;
/// Interval at which a transfer recomputes the rate that it needs.
const SCHEDULE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the current priority of the transfer to a shard's learner.
pub(crate) fn priority(host: &ServerState, key: ShardKey) -> Priority {
    let priority = host.view(key.job).and_then(|view| {
        let route = view.route(key.shard)?;
        Some(Priority::of_transfer(route, view.spec.replicas, source(host, route).as_ref()))
    });
    priority.unwrap_or(Priority::Rebalance)
}

fn source(host: &ServerState, route: &ShardRoute) -> Option<NodeView> {
    host.peers.node(route.moving?.from)
}

/// Tracks whether one transfer is fast enough for the deadline of its drain.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    since: Option<Instant>,
    bytes_per_s: f64,
    sent_bytes: usize,
}

impl Schedule {
    /// Accounts for `bytes`, and returns true if the transfer has sent less than it should have.
    pub(crate) fn is_behind(&mut self, host: &ServerState, key: ShardKey, bytes: usize) -> bool {
        let now = Instant::now();
        let Some(since) = self.since.filter(|&since| now - since < SCHEDULE_INTERVAL) else {
            let bytes_per_s = required_rate(host, key).unwrap_or(0.0);
            *self = Schedule { since: Some(now), bytes_per_s, sent_bytes: 0 };
            return false;
        };
        self.sent_bytes += bytes;
        (self.sent_bytes as f64) < self.bytes_per_s * (now - since).as_secs_f64()
    }
}

/// Returns the bytes per second that each running transfer must send for this server to finish its
/// part of the drain that the shard belongs to. Returns `None` if there is no deadline.
fn required_rate(host: &ServerState, key: ShardKey) -> Option<f64> {
    let draining = source(host, host.view(key.job)?.route(key.shard)?)?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).ok()?;
    let left = Duration::from_millis(draining.drain_deadline_ms?).saturating_sub(now);
    let mut bytes = 0;
    let mut running = 0;
    for view in host.views() {
        for (shard, route) in (0..).map(ShardId).zip(&view.shards) {
            if route.primary == Some(host.me)
                && route.moving.is_some_and(|moving| moving.from == draining.server)
                && route.step() <= Some(MoveStep::Copying)
                && let Some(hosted) = host.hosted(ShardKey { job: view.job, shard })
            {
                bytes += hosted.shard.lock().state().snapshot_bytes();
                running += u32::from(route.learner.is_some());
            }
        }
    }
    let seconds = (left.as_secs_f64() - DEADLINE_MARGIN_S).max(f64::EPSILON);
    Some(DEADLINE_SPEEDUP * bytes as f64 / seconds / f64::from(running.max(1)))
}

#[cfg(test)]
mod tests {
    use downpour_core::cluster::view::{Admission, JobView};
    use downpour_core::routing::Move;

    use super::*;
    use crate::shard::tests::fixture::{counting, push, route, server, ticket, view};
    use crate::test_support::serving;

    #[tokio::test]
    async fn priority_and_rate_follow_the_drain_of_the_source() {
        let (host, _) = serving();
        let hosted = host.all().pop().expect("one shard");
        ticket(push(&mut hosted.shard.lock(), counting(1, &[3])));
        let bytes = hosted.shard.lock().state().snapshot_bytes() as f64;
        let moving = Some(Move { from: server(1), to: server(2) });
        let mut moving = JobView::clone(&view(2, ShardRoute { moving, ..route(1, 2, 1, &[1]) }));
        moving.spec.replicas = 1;
        host.on_view(moving.clone());
        let with = |admission, drain_deadline_ms| {
            let (name, address, zone) = Default::default();
            let server = server(1);
            let alive = true;
            let node = NodeView {
                name,
                server,
                address,
                zone,
                alive,
                admission,
                drain_deadline_ms,
                slow: false,
            };
            host.peers.on_node(node);
            (priority(&host, hosted.key), required_rate(&host, hosted.key).unwrap_or(0.0))
        };
        assert_eq!(with(Admission::Cordoned, None), (Priority::Rebalance, 0.0));
        assert_eq!(with(Admission::Draining, None), (Priority::Drain, 0.0));
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_millis() as u64;
        let (relaxed, rate) = with(Admission::Draining, Some(now + 100_000_000));
        assert_eq!((relaxed, (bytes / rate / 1000.0).round()), (Priority::Deadline, 50.0));
        assert!(with(Admission::Draining, Some(now)).1 > 1e12, "no rate is enough");
        moving.spec.replicas = 2;
        host.on_view(moving);
        assert_eq!(with(Admission::Draining, Some(now)).0, Priority::Redundancy);
    }
}
