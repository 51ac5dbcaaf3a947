//! Re-replication: applies the learner assignments that the leader plans (protocol 3.2).
//!
//! A learner assignment is only desired state: the primary transfers the shard and adds the learner
//! to the in-sync set itself. If that fails, the assignment is dropped and a new one is planned. A
//! queued move also starts with a learner.

use downpour_core::id::{JobId, PrimaryEpoch, ServerRef, ShardId};
use downpour_core::routing::ShardRoute;

use super::{Outcome, Reply, ServerStatus, State};

/// Assigns a learner to a shard. Valid only for the given primary epoch and set version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct LearnerAssignment {
    pub job: JobId,
    pub shard: ShardId,
    pub epoch: PrimaryEpoch,
    pub set_version: u64,
    pub server: ServerRef,
}

/// Returns true if the shard has too few replicas, not counting one that is about to leave.
pub(crate) fn is_under_replicated(route: &ShardRoute, replicas: u32) -> bool {
    route.staying().count() < replicas as usize
}

impl State {
    /// Applies learner assignments. Skips those whose shard has changed or whose learner or primary
    /// is no longer alive.
    pub(super) fn add_learners(&mut self, learners: &[LearnerAssignment]) -> Outcome {
        let mut replacing = Vec::new();
        for assignment in learners {
            let Some(job) = self.cluster.job(assignment.job) else { continue };
            let Some(route) = job.view.route(assignment.shard) else { continue };
            let same =
                (route.epoch, route.set_version) == (assignment.epoch, assignment.set_version);
            let replica =
                route.in_sync.iter().any(|replica| replica.node == assignment.server.node);
            let moves = route.moving.is_some_and(|moving| moving.to == assignment.server);
            let wanted = moves || is_under_replicated(route, job.view.spec.replicas);
            let alive = |server| self.cluster.server_status(server) == ServerStatus::Alive;
            let free = route.primary.is_some_and(alive) && route.learner.is_none();
            if !(same && wanted && free && self.cluster.accepts_replicas(assignment.server))
                || replica
            {
                continue;
            }
            let mut route = route.clone();
            route.learner = Some(assignment.server);
            self.set_route(assignment.job, assignment.shard, route);
            // A move's event was already recorded when it was queued.
            replacing.extend(Some(assignment.server).filter(|_| !moves));
        }
        if !replacing.is_empty() {
            let count = replacing.len();
            let to = self.cluster.tally(replacing);
            let text = format!(
                "re-replicating {count} under-replicated shard(s) to the servers with free \
                 capacity and the fewest replicas: {to}"
            );
            self.record_event("placement", text);
        }
        Ok(Reply::Done)
    }
}
