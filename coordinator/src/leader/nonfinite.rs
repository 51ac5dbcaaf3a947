//! Evicts sessions that keep sending non-finite gradients (docs/internals/protocol.md 2.11).

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::id::{JobId, SessionId, VariableId};
use downpour_proto::v1;
use parking_lot::Mutex;
use tracing::warn;

use crate::leader::liveness::Liveness;
use crate::metrics::ClusterMetrics;
use crate::raft::Handle;
use crate::state::Reply;
use crate::state::command::Body;

/// The highest `--nonfinite-steps-max`. A server reports at least this many clocks per heartbeat.
pub const STEPS_MAX: u32 = 1000;
/// Maximum number of clocks kept per session. The servers' reports of a step arrive at different
/// times, so this exceeds the window.
const CLOCKS_MAX: usize = 4096;

/// The non-finite steps that servers have reported, by session.
#[derive(Debug, Default)]
pub struct NonFiniteSteps(BTreeMap<(JobId, SessionId), Steps>);

#[derive(Debug, Default)]
struct Steps {
    variable: u32,
    /// The clocks of the steps. A step counts once, however many shards rejected it.
    clocks: BTreeSet<u64>,
    streak: u32,
    /// True if a report has arrived since the session was last found to be within the limit.
    changed: bool,
}

impl NonFiniteSteps {
    /// Records a server's report.
    pub fn record(&mut self, report: v1::NonFinitePushes) {
        let steps = self.0.entry((JobId(report.job), SessionId(report.session))).or_default();
        if report.clock_reset {
            steps.clocks.clear();
        }
        steps.clocks.extend(report.clocks.into_iter().take(CLOCKS_MAX));
        while steps.clocks.len() > CLOCKS_MAX {
            steps.clocks.pop_first();
        }
        (steps.variable, steps.streak) = (report.variable, steps.streak.max(report.streak));
        steps.changed = true;
    }
}

impl Steps {
    /// Describes the steps if `limit` of them are consecutive, or lie within `2 * limit` steps.
    fn excess(&self, limit: u32) -> Option<String> {
        if limit == 0 {
            return None;
        }
        if self.streak >= limit {
            return Some(format!("{} consecutive steps", self.streak));
        }
        let ends = self.clocks.iter().skip(limit as usize - 1);
        let span = self.clocks.iter().zip(ends).map(|(first, last)| last - first).min()?;
        (span < 2 * u64::from(limit)).then(|| format!("{limit} of {} steps", span + 1))
    }
}

/// Evicts the sessions that have reached `limit` non-finite steps. A limit of 0 evicts none.
pub(super) async fn evict(
    handle: &Handle,
    liveness: &Mutex<Liveness>,
    limit: u32,
    metrics: &ClusterMetrics,
) {
    let cluster = handle.cluster();
    let mut evictions = Vec::new();
    liveness.lock().nonfinite.0.retain(|&(id, session), steps| {
        let job = cluster.job(id).filter(|job| job.sessions.contains_key(&session));
        let Some(job) = job else { return false };
        let excess = steps.changed.then(|| steps.excess(limit)).flatten();
        steps.changed = excess.is_some();
        if let Some(excess) = excess {
            let variable = job.view.variable(VariableId(steps.variable));
            let name = variable.map_or("", |variable| &variable.spec.name);
            let reason = format!(
                "it sent non-finite gradients in {excess}, last for {name:?}; check this worker's \
                 data and hardware, lower the learning rate or clip the gradients, and start it again"
            );
            evictions.push(v1::EvictSessionRequest { job: id.0, session: session.0, reason });
        }
        true
    });
    for eviction in evictions {
        let v1::EvictSessionRequest { job, session, reason } = eviction.clone();
        // After a failure, the next check proposes the eviction again.
        if let Ok(Reply::Changed(true)) = handle.propose(Body::EvictSession(eviction)).await {
            metrics.nonfinite_evictions.inc();
            warn!(job, session, "evicted a session because {reason}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the excess over a limit of 10 after one report per list of clocks.
    fn excess(reports: impl IntoIterator<Item = Vec<u64>>, clock_reset: bool) -> Option<String> {
        let mut all = NonFiniteSteps::default();
        for clocks in reports {
            all.record(v1::NonFinitePushes { clocks, clock_reset, ..Default::default() });
        }
        let steps = all.0.pop_first()?.1;
        assert!(steps.clocks.len() <= CLOCKS_MAX && steps.excess(0).is_none());
        steps.excess(10)
    }

    #[test]
    fn occasional_nonfinite_steps_never_evict() {
        assert_eq!(excess((0..10_000).map(|step| vec![step * 3]), false), None);
        assert_eq!(excess((0..50).map(|_| (0..9).collect()), false), None, "50 servers, 9 steps");
        assert_eq!(excess((0..50).map(|epoch| vec![epoch]), true), None, "the clock restarts");
    }

    #[test]
    fn nonfinite_steps_add_up_across_servers() {
        let of_server = |server: u64| (0..3).map(|step| 4 * step + server).collect();
        assert_eq!(excess((0..4).map(of_server), false).as_deref(), Some("10 of 10 steps"));
        let alternating = (0..10).map(|step| vec![2 * step]);
        assert_eq!(excess(alternating, false).as_deref(), Some("10 of 19 steps"));
    }
}
