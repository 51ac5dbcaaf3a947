//! Marks slow servers, and takes their primaries away (docs/internals/protocol.md 3.6).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use downpour_core::cluster::slowness::{Detector, Pulls};
use downpour_core::id::{ServerRef, SessionId};
use downpour_core::routing::MoveStep;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::v1;

use crate::state::moves::{Placement, PlacementAction};
use crate::state::{Cluster, ServerStatus};

/// Workers report at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// Maximum number of servers in a report, and of promotions in a command.
const LIST_MAX: usize = 1000;

/// How long workers have recently waited for each server.
#[derive(Debug, Default)]
pub struct ServerWaits {
    reports: BTreeMap<SessionId, (Instant, Vec<v1::ServerWait>)>,
    checked: Option<Instant>,
    detector: Detector,
}

impl ServerWaits {
    /// Records the report of a worker.
    pub fn record(&mut self, session: SessionId, waits: &[v1::ServerWait], now: Instant) {
        let is_valid = |wait: &&v1::ServerWait| wait.share >= 0.0 && wait.bytes_per_s >= 0.0;
        let waits = waits.iter().filter(is_valid).take(LIST_MAX).copied().collect();
        self.reports.insert(session, (now, waits));
    }

    /// Returns a server to mark slow, if a check is due and finds one.
    pub fn check(&mut self, cluster: &Cluster, now: Instant) -> Option<ServerRef> {
        if self.checked.is_some_and(|checked| now - checked < CHECK_INTERVAL) {
            return None;
        }
        self.checked = Some(now);
        self.reports.retain(|_, (at, _)| now - *at < REPORT_LIFETIME);
        let mut servers = BTreeMap::<_, Pulls>::new();
        for wait in self.reports.values().flat_map(|(_, waits)| waits) {
            let Some(Ok(server)) = wait.server.map(ServerRef::try_from) else { continue };
            if cluster.server_status(server) == ServerStatus::Alive && !cluster.is_slow(server) {
                let pulls = servers.entry(server).or_default();
                pulls.waiting += f64::from(wait.share.min(1.0));
                pulls.bytes_per_s += f64::from(wait.bytes_per_s);
            }
        }
        tracing::debug!(?servers, "checking for slow servers");
        self.detector.check(servers)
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
