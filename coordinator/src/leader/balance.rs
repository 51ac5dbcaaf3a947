//! Adapts the committed state and the servers' load reports to the pure rebalancing planner, and
//! turns its plan into placement commands.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::cluster::capacity::Headroom;
use downpour_core::cluster::placement::replacement;
use downpour_core::cluster::rebalance::{
    self, Change, Options, Plan, Server, Shard, Step, Traffic,
};
use downpour_core::cluster::view::Admission;
use downpour_core::id::{Incarnation, JobId, NodeId, ServerRef, ShardId};
use downpour_core::routing::{Move, ShardRoute};
use parking_lot::Mutex;

use crate::leader::capacity::{ClusterHeadroom, capacity};
use crate::leader::liveness::Liveness;
use crate::state::moves::{Placement, PlacementAction};
use crate::state::{Cluster, ServerStatus};

/// Planner options for a rebalance that an operator requests.
pub const MANUAL_OPTIONS: Options =
    Options { start: 1.08, goal: 1.05, steps_max: 4096, promotions_only: false };
/// Planner options for automatic rebalancing. The threshold is higher and the plan is short,
/// because every step changes the measured load.
pub const AUTO_OPTIONS: Options =
    Options { start: 1.15, goal: 1.07, steps_max: 16, promotions_only: false };

/// Maximum number of moves in one command.
const LIST_MAX: usize = 1000;

/// A rebalancing plan, with a reason for each placement.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RebalancePlan {
    /// The placements to commit.
    pub placements: Vec<Placement>,
    /// Each server's fraction of the total load, before and after the plan.
    pub shares: Vec<(ServerRef, f64, f64)>,
    /// Number of replicas on draining servers that no other server can accept.
    pub stuck: usize,
    /// True if some replicas are stuck only for lack of capacity. New load reports can change this
    /// without a commit.
    pub out_of_capacity: bool,
}

impl RebalancePlan {
    /// Returns the placements that can be committed now, at most one command's worth: the first
    /// placement of each shard that is not already moving. The caller plans the rest again
    /// afterward.
    #[must_use]
    pub fn next_batch(&self, cluster: &Cluster) -> Vec<Placement> {
        let mut seen = BTreeSet::new();
        let moves = |one: &Placement| {
            let route = cluster.job(one.job).and_then(|job| job.view.route(one.shard));
            route.is_some_and(|route| route.moving.is_some())
        };
        let due = self.placements.iter();
        let due = due.filter(|one| !moves(one) && seen.insert((one.job, one.shard)));
        due.take(LIST_MAX).cloned().collect()
    }
}

/// Plans a rebalance of one job (`only`) or of all jobs, assuming `more` additional servers.
///
/// Planning can be slow, so `liveness` is locked only while the reports are read. Heartbeats wait
/// for that lock.
#[must_use]
pub fn plan(
    cluster: &Cluster,
    liveness: &Mutex<Liveness>,
    only: Option<JobId>,
    more: u32,
    options: Options,
) -> RebalancePlan {
    let (servers, shards) = planner_input(cluster, &liveness.lock(), only, more);
    let plan = rebalance::plan(&servers, &shards, options);
    to_rebalance_plan(cluster, &servers, &shards, plan, |step, from| {
        format!(
            "{from} has {:.2}x its fair share of load and {:.2}x its fair share of memory; this \
             shard is {:.1}% of the total load",
            step.from.work,
            step.from.memory,
            100.0 * step.share,
        )
    })
}

/// Plans moves off draining and slow servers, as far as others can accept the replicas. See
/// [`rebalance::evacuate`].
#[must_use]
pub fn evacuations(
    cluster: &Cluster,
    liveness: &Mutex<Liveness>,
    tried: &BTreeMap<(JobId, ShardId), ServerRef>,
) -> RebalancePlan {
    let mut nodes = cluster.nodes.values().map(|node| &node.view);
    if !nodes.any(|view| view.alive && view.is_evacuated()) {
        return RebalancePlan::default();
    }
    let (servers, shards) = planner_input(cluster, &liveness.lock(), None, 0);
    let plan = rebalance::evacuate(&servers, &shards, tried);
    to_rebalance_plan(cluster, &servers, &shards, plan, |_, from| {
        format!("{from} is being drained")
    })
}

/// Plans the moves and promotions that give a server its fair share again after it was slow.
#[must_use]
pub fn refill(cluster: &Cluster, liveness: &Mutex<Liveness>, server: ServerRef) -> Vec<Placement> {
    // In a large cluster, one empty server overloads no other beyond the usual thresholds.
    let options = Options { start: 1.0, goal: 1.0, steps_max: LIST_MAX, promotions_only: false };
    let (servers, shards) = planner_input(cluster, &liveness.lock(), None, 0);
    let mut plan = rebalance::plan(&servers, &shards, options);
    plan.steps.retain(|step| match step.change {
        Change::Promote(to) | Change::Move(Move { to, .. }) => to == server,
    });
    let reason = format!("{} has recovered", cluster.name(server));
    to_rebalance_plan(cluster, &servers, &shards, plan, |_, _| reason.clone()).placements
}

/// Plans moves off the servers that keep failing to load a shard from a checkpoint, to servers with
/// fewer replicas. A restore places its shards on the servers that have registered by then, which
/// may lack the memory for them.
///
/// Only loaded shards move. Reassigning one that is being loaded could give it two primaries.
#[must_use]
pub fn room_for_restores(cluster: &Cluster, liveness: &Mutex<Liveness>) -> Vec<Placement> {
    let mut placements = Vec::new();
    for (&id, job) in &cluster.jobs {
        let view = &job.view;
        let failures = liveness.lock().file_failures(view);
        let stuck = failures.iter().filter_map(|failure| {
            let shard = ShardId(failure.shard);
            let is_load = view.requests.restore_of(shard)?.checkpoint == failure.checkpoint;
            view.route(shard)?.primary.filter(|_| is_load && !failure.permanent)
        });
        let stuck: BTreeSet<ServerRef> = stuck.collect();
        if stuck.is_empty() {
            continue;
        }
        let mut candidates = cluster.candidates();
        for (shard, route) in (0..).map(ShardId).zip(&view.shards) {
            let Some(from) = route.primary.filter(|from| stuck.contains(from)) else { continue };
            let report = liveness.lock().last_report(id, shard);
            let is_loaded = report.is_some_and(|report| report.epoch == route.epoch.0);
            if !is_loaded || route.moving.is_some() || route.learner.is_some() {
                continue;
            }
            let to = replacement(&candidates, &candidates, &route.in_sync, None);
            let position = |server| candidates.iter().position(|other| other.server == server);
            if let Some((source, target)) = position(from).zip(to.and_then(position))
                && candidates[source].replicas > candidates[target].replicas + 1
            {
                candidates[source].replicas -= 1;
                candidates[target].replicas += 1;
                let action = PlacementAction::Move(Move { from, to: candidates[target].server });
                let reason = "its server cannot load the other shards of a checkpoint";
                placements.push(Placement::of((id, shard, route), action, reason));
            }
        }
    }
    placements.truncate(LIST_MAX);
    placements
}

/// Returns the live servers and their shards in the planner's input format.
fn planner_input(
    cluster: &Cluster,
    liveness: &Liveness,
    only: Option<JobId>,
    more: u32,
) -> (Vec<Server>, Vec<Shard>) {
    let headroom = ClusterHeadroom::new(cluster, liveness);
    let typical = headroom.total_size();
    let nodes = cluster.nodes.values().map(|node| &node.view).filter(|view| view.alive);
    let mut servers: Vec<Server> = nodes
        .map(|view| {
            let load = liveness.load(view.server).unwrap_or_default();
            Server {
                server: view.server,
                zone: view.zone.clone(),
                open: cluster.accepts_replicas(view.server),
                slow: view.slow && view.admission != Admission::Draining,
                draining: view.is_evacuated(),
                cores: load.cores,
                capacity: capacity(&load, typical),
                headroom: headroom.of(view.server),
            }
        })
        .collect();
    servers.extend(hypothetical_servers(cluster, &servers, more));
    let routes = cluster.routes().filter(|(_, _, _, route)| !route.lost());
    let shards = routes.filter_map(|(job, shard, replicas, route)| {
        let wanted = only.is_none_or(|only| only == job);
        let report = liveness.last_report(job, shard).unwrap_or_default();
        let after_moves = |replica: &ServerRef| match route.moving {
            Some(moving) if moving.from == *replica => moving.to,
            _ => *replica,
        };
        let replica_set = route.in_sync.iter().chain(&route.learner);
        let mut replica_set: Vec<ServerRef> = replica_set.map(after_moves).collect();
        replica_set.sort_unstable();
        replica_set.dedup();
        Some(Shard {
            job,
            shard,
            primary: after_moves(&route.primary?),
            replicas: replica_set,
            size: report.into(),
            pulls: Traffic { rows: report.pull_rows_per_s, bytes: report.pull_bytes_per_s },
            pushes: Traffic { rows: report.rows_per_s, bytes: report.log_bytes_per_s },
            settled: wanted && is_settled(cluster, route, replicas),
        })
    });
    (servers, shards.collect())
}

/// Returns `more` hypothetical servers that are open, empty and sized like the most recently
/// registered server. They have no incarnation, and their node IDs are above all existing ones.
fn hypothetical_servers(cluster: &Cluster, servers: &[Server], more: u32) -> Vec<Server> {
    let newest = servers.iter().max_by_key(|one| one.server.incarnation).cloned();
    let last = cluster.nodes.keys().next_back().map_or(0, |node| node.0);
    let server = |number| {
        let server = ServerRef { node: NodeId(number), incarnation: Incarnation(0) };
        let template = newest.clone()?;
        let free = Headroom::whole((template.capacity > 0).then_some(template.capacity));
        Some(Server {
            server,
            open: true,
            draining: false,
            slow: false,
            headroom: free,
            ..template
        })
    };
    (1..=more).filter_map(|one| server(last.saturating_add(one))).collect()
}

/// Returns true if the shard is fully replicated on live servers and has no learner or move.
fn is_settled(cluster: &Cluster, route: &ShardRoute, replicas: u32) -> bool {
    let alive =
        route.in_sync.iter().all(|replica| cluster.server_status(*replica) == ServerStatus::Alive);
    let fully_replicated = route.in_sync.len() == replicas as usize;
    alive && fully_replicated && route.learner.is_none() && route.moving.is_none()
}

/// Converts the planner's steps to placements. `reason` builds each explanation from the step and
/// the name of its source server.
fn to_rebalance_plan(
    cluster: &Cluster,
    servers: &[Server],
    shards: &[Shard],
    plan: Plan,
    reason: impl Fn(&Step, &str) -> String,
) -> RebalancePlan {
    let Plan { steps, before, after, stuck, full } = plan;
    let placement = |step: &Step| {
        let &Shard { job, shard, primary, .. } = shards.get(step.shard)?;
        let route = cluster.job(job)?.view.route(shard)?;
        let (placing, from) = match step.change {
            Change::Promote(to) => (PlacementAction::Promote(to), primary),
            Change::Move(moving) => (PlacementAction::Move(moving), moving.from),
        };
        let reason = reason(step, &cluster.name(from));
        Some(Placement::of((job, shard, route), placing, &reason))
    };
    let shares = servers.iter().zip(before).zip(after);
    RebalancePlan {
        placements: steps.iter().filter_map(placement).collect(),
        shares: shares.map(|((server, before), after)| (server.server, before, after)).collect(),
        stuck,
        out_of_capacity: full,
    }
}
