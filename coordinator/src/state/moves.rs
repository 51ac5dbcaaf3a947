//! Moving replicas between servers (protocol 5), and cordoning, draining and removing servers.
//!
//! A move proceeds as follows:
//!
//! 1. Committing [`PlacementAction::Move`] queues the move.
//! 2. [`joins`](super::learners) makes the destination a learner when the concurrency limits allow
//!    it.
//! 3. The primary transfers the shard and adds the learner to the in-sync set.
//! 4. If the primary itself is moving, the leader commits a [promotion](promotions).
//! 5. The primary removes the old replica (`change_in_sync`), which ends the move.
//!
//! Each step follows from the committed state alone, so any leader can continue any move.

use std::sync::Arc;

use downpour_core::cluster::placement;
use downpour_core::cluster::view::Admission;
use downpour_core::id::{JobId, NodeId, PrimaryEpoch, ServerRef, ShardId};
use downpour_core::routing::{Move, MoveStep, ShardRoute};

use super::{Cluster, Node, Outcome, Rejection, Reply, ServerStatus, State};

/// Maximum number of placements in one command. Later commands handle the rest.
const LIST_MAX: usize = 1000;

/// A change to a shard's placement. Valid only for the given primary epoch and set version.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Placement {
    pub job: JobId,
    pub shard: ShardId,
    pub epoch: PrimaryEpoch,
    pub set_version: u64,
    pub action: PlacementAction,
    /// The explanation shown in the event log.
    pub reason: String,
}

/// The change that a [`Placement`] makes to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementAction {
    /// Moves a replica to a server that has no replica of the shard.
    Move(Move),
    /// Makes another in-sync replica the primary.
    Promote(ServerRef),
    /// Cancels the shard's move, if that is still possible.
    Cancel,
}

impl Placement {
    pub(crate) fn of(
        (job, shard, route): (JobId, ShardId, &ShardRoute),
        action: PlacementAction,
        reason: &str,
    ) -> Self {
        let epoch = route.epoch;
        let set_version = route.set_version;
        Placement { job, shard, epoch, set_version, action, reason: reason.into() }
    }
}

/// Returns the promotions that moves are waiting for.
#[must_use]
pub fn promotions(cluster: &Cluster) -> Vec<Placement> {
    let due = cluster.routes().filter_map(|(job, shard, _, route)| {
        let moving = route.moving.filter(|_| route.step() == Some(MoveStep::Promotion))?;
        let alive = cluster.server_status(moving.to) == ServerStatus::Alive;
        let promote = PlacementAction::Promote(moving.to);
        alive.then(|| Placement::of((job, shard, route), promote, "the new replica is in sync"))
    });
    due.take(LIST_MAX).collect()
}

impl Cluster {
    /// Returns the job ID, shard ID, desired replica count and route of every shard.
    pub fn routes(&self) -> impl Iterator<Item = (JobId, ShardId, u32, &ShardRoute)> {
        self.jobs.iter().flat_map(|(&id, job)| {
            let replicas = job.view.spec.replicas;
            let shards = (0..).map(ShardId).zip(&job.view.shards);
            shards.map(move |(shard, route)| (id, shard, replicas, route))
        })
    }

    /// Returns the server's node if `server` is its latest incarnation.
    pub(super) fn node(&self, server: ServerRef) -> Option<&Node> {
        self.nodes.get(&server.node).map(AsRef::as_ref).filter(|node| node.view.server == server)
    }

    /// Returns a clone of the cluster in which `nodes` have the given admission state.
    ///
    /// # Errors
    /// Returns the ID of the first node that does not exist.
    pub fn with_admission(
        &self,
        nodes: &[NodeId],
        admission: Admission,
    ) -> Result<Cluster, NodeId> {
        let mut cluster = self.clone();
        for node in nodes {
            let node = Arc::make_mut(cluster.nodes.get_mut(node).ok_or(*node)?);
            node.view.admission = admission;
        }
        Ok(cluster)
    }

    /// Returns true if `server` is alive and neither cordoned nor draining.
    #[must_use]
    pub fn accepts_replicas(&self, server: ServerRef) -> bool {
        let accepts = |node: &Node| node.view.alive && node.view.admission == Admission::Open;
        self.node(server).is_some_and(accepts)
    }

    /// Returns true if `server` is marked slow.
    #[must_use]
    pub fn is_slow(&self, server: ServerRef) -> bool {
        self.node(server).is_some_and(|node| node.view.slow)
    }

    /// Picks the servers for each shard of a new job, primary first.
    pub(super) fn place_new_shards(
        &self,
        shards: u32,
        replicas: u32,
    ) -> Result<Vec<Vec<ServerRef>>, Rejection> {
        placement::place(&self.candidates(), shards, replicas).map_err(|too_few| {
            let views = self.nodes.values().map(|node| &node.view);
            let closed = views.filter(|view| view.alive && view.admission != Admission::Open);
            let names: Vec<&str> = closed.map(|view| view.name.as_str()).collect();
            let mut problem = too_few.to_string();
            if !names.is_empty() {
                let names = names.join(", ");
                problem += &format!("; cordoned or drained: {names} (see psctl node uncordon)");
            }
            Rejection::RetryLater(problem)
        })
    }

    /// Returns the server's display name.
    #[must_use]
    pub fn name(&self, server: ServerRef) -> String {
        let node = self.nodes.get(&server.node);
        node.map_or_else(|| format!("node {}", server.node), |node| node.view.name.clone())
    }
}

impl State {
    /// Applies placements, skipping those that are stale or impossible.
    pub(super) fn place(&mut self, placements: Vec<Placement>) -> Outcome {
        let mut placed = 0;
        for placement in placements {
            let Placement { job, shard, action, .. } = placement;
            let Some(view) = self.cluster.job(job).map(|job| &job.view) else { continue };
            let route = view.route(shard);
            let replicas = view.spec.replicas;
            let based_on = (placement.epoch, placement.set_version);
            let Some(route) = route.filter(|route| (route.epoch, route.set_version) == based_on)
            else {
                continue;
            };
            let Ok(next) = self.cluster.apply_placement(route, replicas, action) else { continue };
            placed += 1;
            self.record_placement_event(
                (job, shard),
                route.clone().primary,
                action,
                &placement.reason,
            );
            self.set_route(job, shard, next);
        }
        Ok(Reply::Placed(placed))
    }

    fn record_placement_event(
        &mut self,
        (job, shard): (JobId, ShardId),
        primary: Option<ServerRef>,
        action: PlacementAction,
        reason: &str,
    ) {
        let cluster = &self.cluster;
        let description = match action {
            PlacementAction::Move(Move { from, to }) => {
                let role = if primary == Some(from) { "primary" } else { "backup" };
                format!("moving {role} from {} to {}", cluster.name(from), cluster.name(to))
            }
            PlacementAction::Promote(to) => format!("promoting {} to primary", cluster.name(to)),
            PlacementAction::Cancel => "canceling its move".to_owned(),
        };
        let name = cluster.job(job).map_or("", |job| job.view.spec.name.as_str());
        let text = format!("shard {shard} of job {name}: {description} ({reason})");
        self.record_event("placement", text);
    }

    /// Uncordons, cordons or drains a server. Cordoning and draining cancel transfers to it, unless
    /// the replica is already in sync.
    pub(super) fn admit(&mut self, node: NodeId, admission: Admission) -> Outcome {
        let version = self.cluster.version;
        let Some(entry) = self.cluster.nodes.get_mut(&node) else {
            return Err(Rejection::NotFound(format!("there is no node {node}")));
        };
        let stays_slow = entry.view.slow && admission != Admission::Open;
        if entry.view.admission == admission && entry.view.slow == stays_slow {
            return Ok(Reply::Done);
        }
        let node = Arc::make_mut(entry);
        (node.view.admission, node.version) = (admission, version);
        node.view.drain_deadline_ms = None;
        node.view.slow = stays_slow;
        let server = node.view.server;
        let name = node.view.name.clone();
        let now = match admission {
            Admission::Open => "uncordoned: it accepts replicas again",
            Admission::Cordoned => "cordoned: it accepts no new replicas",
            Admission::Draining => "draining: its replicas are moving to other servers",
        };
        self.record_event("node", format!("{name} {now}"));
        self.cancel_moves(server, admission);
        Ok(Reply::Done)
    }

    /// Cancels the unfinished moves that go against a server's new `admission`.
    pub(super) fn cancel_moves(&mut self, server: ServerRef, admission: Admission) {
        let adjusted = |route: &ShardRoute| {
            let mut next = route.clone();
            let arrived = route.in_sync.contains(&server);
            next.learner = next.learner.filter(|learner| *learner != server);
            next.moving = match admission {
                Admission::Open => {
                    // Cancel the queued moves that were meant to drain it.
                    let is_queued_drain = |moving: &Move| {
                        moving.from == server && next.step() == Some(MoveStep::Queued)
                    };
                    next.moving.filter(|moving| !is_queued_drain(moving))
                }
                _ => next.moving.filter(|moving| moving.to != server || arrived),
            };
            (next != *route).then_some(next)
        };
        let routes = self.cluster.routes();
        let changed =
            routes.filter_map(|(job, shard, _, route)| Some((job, shard, adjusted(route)?)));
        let changed: Vec<_> = changed.collect();
        for (job, shard, route) in changed {
            self.set_route(job, shard, route);
        }
    }

    /// Drains a server, and sets or replaces the deadline of its drain.
    pub(super) fn drain_within(&mut self, id: NodeId, within_ms: u64) -> Outcome {
        self.admit(id, Admission::Draining)?;
        if let Some(node) = self.cluster.nodes.get_mut(&id).map(Arc::make_mut) {
            node.view.drain_deadline_ms = Some(self.now_ms.saturating_add(within_ms));
            node.version = self.cluster.version;
            let text = format!("{} must be drained within {} s", node.view.name, within_ms / 1000);
            self.record_event("node", text);
        }
        Ok(Reply::Done)
    }

    /// Removes a dead server that has no replicas.
    pub(super) fn remove_node(&mut self, id: NodeId) -> Outcome {
        let Some(node) = self.cluster.nodes.get(&id) else {
            return Err(Rejection::NotFound(format!("there is no node {id}")));
        };
        let alive = node.view.alive;
        let name = node.view.name.clone();
        let reject = |problem: String| Err(Rejection::FailedPrecondition(problem));
        let routes = self.cluster.routes();
        let replica_count = routes
            .filter(|(_, _, _, route)| route.in_sync.iter().any(|one| one.node == id))
            .count();
        if replica_count > 0 {
            return reject(format!(
                "{name} still has {replica_count} replica(s); drain it first (psctl node drain \
                 {name})"
            ));
        }
        if alive {
            return reject(format!(
                "{name} is still running and would register again; stop its process first"
            ));
        }
        self.cluster.nodes.remove(&id);
        self.record_event("node", format!("{name} removed"));
        Ok(Reply::Done)
    }
}

impl Cluster {
    /// Returns the route that results from applying `action`, for a job with `replicas` replicas
    /// per shard.
    ///
    /// # Errors
    /// Returns the reason if the action is not possible.
    pub fn apply_placement(
        &self,
        route: &ShardRoute,
        replicas: u32,
        action: PlacementAction,
    ) -> Result<ShardRoute, String> {
        let mut next = route.clone();
        let name = |server| self.name(server);
        let Some(primary) = route.primary else { return Err("the shard is lost".into()) };
        match action {
            PlacementAction::Move(Move { from, to }) => {
                if let Some(moving) = route.moving {
                    return Err(format!(
                        "it is already moving from {} to {}",
                        name(moving.from),
                        name(moving.to)
                    ));
                }
                if !route.in_sync.contains(&from) {
                    return Err(format!("{} is not in its in-sync set", name(from)));
                }
                if route.in_sync.iter().any(|replica| replica.node == to.node) {
                    return Err(format!("{} already has a replica of it", name(to)));
                }
                if !self.accepts_replicas(to) {
                    return Err(format!("{} is dead, cordoned or being drained", name(to)));
                }
                next.moving = Some(Move { from, to });
            }
            PlacementAction::Promote(to) => {
                if to == primary {
                    return Err(format!("{} is already its primary", name(to)));
                }
                if !route.in_sync.contains(&to) {
                    return Err(format!("{} is not in its in-sync set", name(to)));
                }
                if self.server_status(to) != ServerStatus::Alive {
                    return Err(format!("{} is not alive", name(to)));
                }
                next.epoch = PrimaryEpoch(route.epoch.0 + 1);
                next.primary = Some(to);
                next.learner = None;
            }
            PlacementAction::Cancel => {
                let Some(Move { from, to }) = route.moving else {
                    return Err("no move is in progress".into());
                };
                match route.step() {
                    _ if primary == to => {
                        return Err(format!(
                            "{} is already its primary; move the shard back instead",
                            name(to)
                        ));
                    }
                    Some(MoveStep::Queued | MoveStep::Copying) | None => {
                        next.learner = next.learner.filter(|learner| *learner != to);
                        next.moving = None;
                    }
                    // Another replica was lost meanwhile, so the new one replaces it.
                    Some(_) if route.in_sync.len() <= replicas as usize => next.moving = None,
                    // The new replica is already in sync, so remove it by reversing the move.
                    Some(MoveStep::Promotion | MoveStep::Removal) => {
                        next.moving = Some(Move { from: to, to: from });
                    }
                }
            }
        }
        Ok(next)
    }
}
