//! Plans learners for under-replicated shards and queued moves (protocol 3.2).

use std::collections::BTreeMap;

use downpour_core::cluster::placement::replacement;
use downpour_core::cluster::priority::Priority;
use downpour_core::id::{JobId, ServerRef, ShardId};
use downpour_core::routing::{MoveStep, ShardRoute};

use crate::leader::capacity::ClusterHeadroom;
use crate::state::learners::LearnerAssignment;
use crate::state::{Cluster, ServerStatus};

/// Limits on concurrent snapshot transfers and moves. A transfer does not wait for those of a lower
/// [`Priority`], so they do not count toward its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum concurrent snapshot transfers that one server sends, and also that it receives.
    pub transfers_per_server: u32,
    /// Maximum number of moves in flight in the cluster, not counting queued moves.
    pub moves: usize,
}

/// Maximum number of learners in one command. Later commands add the rest.
const LIST_MAX: usize = 1000;

/// Returns the learners to add now, for under-replicated shards and queued moves, by priority.
///
/// `tried` holds each shard's previous learner. Another server is preferred, because the primary
/// may be unable to reach that one. Servers without `headroom` are skipped. Shards that are still
/// loading from a checkpoint cannot be transferred, possibly forever, so they wait without blocking
/// other shards.
#[must_use]
pub fn plan(
    cluster: &Cluster,
    tried: &BTreeMap<(JobId, ShardId), ServerRef>,
    limits: Limits,
    headroom: &mut ClusterHeadroom,
) -> Vec<LearnerAssignment> {
    let mut busy = TransferCounts::up_to(limits.transfers_per_server);
    let mut wanted: BTreeMap<Priority, Vec<_>> = BTreeMap::new();
    for (id, shard, replicas, route) in cluster.routes() {
        let source = route.moving.and_then(|moving| cluster.nodes.get(&moving.from.node));
        let priority = Priority::of_transfer(route, replicas, source.map(|node| &node.view));
        if priority == Priority::Redundancy || route.moving.is_some() || route.learner.is_some() {
            wanted.entry(priority).or_default().push((id, shard, route));
        }
    }
    let mut moves_left = limits.moves;
    let mut candidates = cluster.candidates();
    let mut learners = Vec::new();
    for (priority, routes) in wanted.into_iter().rev() {
        for &(id, shard, route) in &routes {
            if !headroom.is_loading(id, shard) {
                busy.count(route);
            }
            let in_flight = route.step().is_some_and(|step| step != MoveStep::Queued);
            moves_left = moves_left.saturating_sub(in_flight.into());
        }
        let under_replicated = priority == Priority::Redundancy;
        for (id, shard, route) in routes {
            let Some(primary) = route.primary else { continue };
            let free =
                route.learner.is_none() && cluster.server_status(primary) == ServerStatus::Alive;
            let free = free && !headroom.is_loading(id, shard);
            if !free || !busy.can_send(primary) {
                continue;
            }
            let queued = route.moving.filter(|_| route.step() == Some(MoveStep::Queued));
            let queued = queued.map(|moving| moving.to).filter(|&to| busy.can_receive(to));
            let server = if !under_replicated {
                queued.filter(|_| moves_left > 0)
            } else if queued.is_some() {
                queued
            } else {
                let mut usable = candidates.clone();
                usable.retain(|one| {
                    route.in_sync.contains(&one.server)
                        || headroom.fits(one.server, id, shard).is_ok()
                });
                let free = usable.iter().filter(|one| busy.can_receive(one.server));
                let free: Vec<_> = free.cloned().collect();
                replacement(&free, &usable, &route.in_sync, tried.get(&(id, shard)).copied())
            };
            let Some(server) = server else { continue };
            if queued == Some(server) {
                moves_left = moves_left.saturating_sub(1);
            } else if let Some(taken) = candidates.iter_mut().find(|one| one.server == server) {
                taken.replicas += 1;
                headroom.reserve(server, id, shard);
            }
            let epoch = route.epoch;
            let set_version = route.set_version;
            learners.push(LearnerAssignment { job: id, shard, epoch, set_version, server });
            busy.count(&ShardRoute { learner: Some(server), ..route.clone() });
            if learners.len() == LIST_MAX {
                return learners;
            }
        }
    }
    learners
}

/// Counts each server's snapshot transfers. Sending and receiving have separate limits, which
/// halves the time for two servers to exchange shards.
#[derive(Default)]
struct TransferCounts {
    sending: BTreeMap<ServerRef, u32>,
    receiving: BTreeMap<ServerRef, u32>,
    limit: u32,
}

impl TransferCounts {
    fn up_to(limit: u32) -> Self {
        TransferCounts { limit, ..TransferCounts::default() }
    }

    fn count(&mut self, route: &ShardRoute) {
        if let (Some(learner), Some(primary)) = (route.learner, route.primary) {
            *self.sending.entry(primary).or_default() += 1;
            *self.receiving.entry(learner).or_default() += 1;
        }
    }

    fn can_send(&self, primary: ServerRef) -> bool {
        self.sending.get(&primary).is_none_or(|&learners| learners < self.limit)
    }

    fn can_receive(&self, server: ServerRef) -> bool {
        self.receiving.get(&server).is_none_or(|&learners| learners < self.limit)
    }
}
