//! Finds slow servers and their recovery, and takes their primaries away
//! (docs/internals/protocol.md 3.6).

mod detector;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use downpour_core::id::{ServerRef, SessionId};
use downpour_core::routing::MoveStep;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::v1;

use crate::state::Cluster;
use crate::state::moves::{Placement, PlacementAction};
pub use detector::Verdict;
use detector::{Detector, Readings, Wait};

/// Workers and servers report at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// Maximum number of waits in a report: the pulls and pushes of 1,000 servers.
const WAITS_MAX: usize = 2000;
/// Maximum number of promotions in a command.
const LIST_MAX: usize = 1000;

/// How long workers and primaries have recently waited for each server.
#[derive(Debug, Default)]
pub struct ServerWaits {
    sessions: BTreeMap<SessionId, (Instant, Vec<v1::ServerWait>)>,
    links: BTreeMap<ServerRef, (Instant, v1::LinkReport)>,
    checked: Option<Instant>,
    detector: Detector,
}

impl ServerWaits {
    /// Records the report of a worker.
    pub fn record_session(
        &mut self,
        session: SessionId,
        mut waits: Vec<v1::ServerWait>,
        now: Instant,
    ) {
        waits.truncate(WAITS_MAX);
        self.sessions.insert(session, (now, waits));
    }

    /// Records the report of a server.
    pub fn record_links(&mut self, server: ServerRef, mut links: v1::LinkReport, now: Instant) {
        links.waits.truncate(WAITS_MAX);
        self.links.insert(server, (now, links));
    }

    /// Returns a mark to set or to end, if a check is due and finds one.
    pub fn check(&mut self, cluster: &Cluster, now: Instant) -> Option<Verdict> {
        if self.checked.is_some_and(|checked| now - checked < CHECK_INTERVAL) {
            return None;
        }
        self.checked = Some(now);
        self.sessions.retain(|_, (at, _)| now - *at < REPORT_LIFETIME);
        self.links.retain(|_, (at, _)| now - *at < REPORT_LIFETIME);
        let readings = self.readings(cluster);
        tracing::debug!(?readings, "checking for slow servers");
        self.detector.check(&readings)
    }

    fn readings(&self, cluster: &Cluster) -> Readings {
        let live = cluster.nodes.values().map(|node| &node.view).filter(|view| view.alive);
        let servers = BTreeMap::from_iter(live.map(|view| (view.server, view.slow)));
        let validate = |wait: &v1::ServerWait| {
            let server = ServerRef::try_from(wait.server?).ok()?;
            let is_valid = wait.share >= 0.0 && (0.0..f32::INFINITY).contains(&wait.bytes_per_s);
            let waiting = f64::from(wait.share.min(1.0));
            let wait = Wait { waiting, bytes_per_s: wait.bytes_per_s.into() };
            (is_valid && servers.contains_key(&server)).then_some((server, wait))
        };
        let mut readings = Readings::default();
        for wait in self.sessions.values().flat_map(|(_, waits)| waits) {
            let list = if wait.pushes { &mut readings.pushes } else { &mut readings.pulls };
            list.extend(validate(wait));
        }
        for (&server, (_, links)) in &self.links {
            if !servers.contains_key(&server) {
                continue;
            }
            for (backup, wait) in links.waits.iter().filter_map(validate) {
                readings.streams.insert((server, backup), wait);
            }
            if links.pings_stalled == Some(false) {
                readings.responsive.insert(server);
            }
        }
        Readings { servers, ..readings }
    }
}

/// Returns the promotions that replace slow primaries. They need no transfer over the slow link.
#[must_use]
pub fn promotions(cluster: &Cluster) -> Vec<Placement> {
    let mut gained = BTreeMap::<ServerRef, u32>::new();
    let due = cluster.routes().filter_map(|(job, shard, _, route)| {
        let primary = route.primary.filter(|&primary| cluster.is_slow(primary))?;
        if route.step().is_some_and(|step| step != MoveStep::Queued)
            || planted(Bug::KeepSlowPrimary)
        {
            return None;
        }
        let is_fit = |&backup: &_| cluster.accepts_replicas(backup) && !cluster.is_slow(backup);
        let to = route.others(primary).filter(is_fit).min_by_key(|to| gained.get(to).copied())?;
        *gained.entry(to).or_default() += 1;
        let reason = format!("{} is slow", cluster.name(primary));
        Some(Placement::of((job, shard, route), PlacementAction::Promote(to), &reason))
    });
    due.take(LIST_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::Command;
    use crate::state::tests::Machine;

    #[test]
    fn reports_of_servers_set_and_end_a_mark() {
        let (mut machine, servers) = Machine::with_job(4, 4);
        let slow = servers[3];
        let mut waits = ServerWaits::default();
        let mut now = Instant::now();
        let mut verdict = |machine: &Machine, slow_share: f32, pings_stalled: Option<bool>| {
            (0..100).find_map(|_| {
                now += CHECK_INTERVAL;
                for &primary in &servers[..3] {
                    let backups = servers.iter().filter(|&&backup| backup != primary);
                    let streams = backups.map(|&backup| v1::ServerWait {
                        server: Some(backup.into()),
                        share: if backup == slow { slow_share } else { 0.01 },
                        bytes_per_s: 1e6,
                        pushes: false,
                    });
                    let links = v1::LinkReport { waits: streams.collect(), pings_stalled: None };
                    waits.record_links(primary, links, now);
                }
                waits.record_links(slow, v1::LinkReport { waits: Vec::new(), pings_stalled }, now);
                waits.check(machine.state.cluster(), now)
            })
        };
        assert_eq!(verdict(&machine, f32::NAN, None), None);
        assert_eq!(verdict(&machine, 0.5, None), Some(Verdict::Slow(slow)));
        machine.apply(Command::MarkSlow(vec![slow])).unwrap();
        assert_eq!(verdict(&machine, 0.01, None), None);
        assert_eq!(verdict(&machine, 0.01, Some(true)), None);
        assert_eq!(verdict(&machine, 0.01, Some(false)), Some(Verdict::Recovered(slow)));
    }
}
