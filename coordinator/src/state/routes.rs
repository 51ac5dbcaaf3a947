//! In-sync sets and primaries (protocol 1 to 3): removing failed replicas, promoting backups, and
//! applying the changes that primaries request.

use std::collections::BTreeMap;

use downpour_core::id::{JobId, PrimaryEpoch, ServerRef, ShardId};
use downpour_core::routing::{Move, ShardRoute};
use downpour_core::sim_bugs::{Bug, planted};

use super::{Outcome, Rejection, Reply, ServerStatus, State};
use crate::state::command::InSyncChange;

/// Reconciles a route with the status of its servers. Returns the new route if anything changed.
///
/// - Replaced incarnations leave the in-sync set.
/// - A dead or replaced primary is succeeded by the in-sync replica with the fewest primaries, as
///   counted in `primaries`. If no replica is alive, the shard waits for a dead one. If none is
///   left, the shard is lost.
/// - A learner is kept only while it and the primary are alive and the primary is unchanged. A dead
///   primary may never return, and each server has few transfer slots.
/// - A move is kept as long as it can finish; see [`can_continue`].
#[must_use]
pub fn reconcile(
    route: &ShardRoute,
    status: impl Fn(ServerRef) -> ServerStatus,
    primaries: &mut BTreeMap<ServerRef, u32>,
) -> Option<ShardRoute> {
    let primary = route.primary?;
    let mut in_sync = route.in_sync.clone();
    in_sync.retain(|&replica| status(replica) != ServerStatus::Replaced);
    let best = |in_sync: &[ServerRef], wanted: ServerStatus| {
        let replicas = in_sync.iter().copied().filter(|&replica| status(replica) == wanted);
        replicas.min_by_key(|&replica| (primaries.get(&replica).copied().unwrap_or(0), replica))
    };
    let successor = match status(primary) {
        ServerStatus::Alive => Some(primary),
        ServerStatus::Dead => best(&in_sync, ServerStatus::Alive).or(Some(primary)),
        ServerStatus::Replaced => {
            best(&in_sync, ServerStatus::Alive).or_else(|| best(&in_sync, ServerStatus::Dead))
        }
    };
    if successor != Some(primary) {
        in_sync.retain(|&replica| replica != primary);
        *primaries.entry(primary).or_default() -= 1;
        if let Some(successor) = successor {
            *primaries.entry(successor).or_default() += 1;
        }
    }
    let promoted = successor.is_some() && successor != Some(primary);
    let can_transfer = successor == Some(primary) && status(primary) == ServerStatus::Alive;
    let stays_learner = |&server: &ServerRef| can_transfer && status(server) == ServerStatus::Alive;
    let learner = route.learner.filter(stays_learner);
    let moving = route.moving.filter(|moving| can_continue(*moving, &in_sync, &status));
    if in_sync.len() == route.in_sync.len() && learner == route.learner && moving == route.moving {
        return None;
    }
    Some(ShardRoute {
        epoch: PrimaryEpoch(route.epoch.0 + u64::from(promoted)),
        set_version: route.set_version + 1,
        primary: successor,
        in_sync,
        learner,
        moving,
    })
}

fn count_primaries(routes: &[ShardRoute]) -> BTreeMap<ServerRef, u32> {
    let mut primaries = BTreeMap::new();
    for primary in routes.iter().filter_map(|route| route.primary) {
        *primaries.entry(primary).or_default() += 1;
    }
    primaries
}

/// Returns true if a move can still finish: its source is in sync, and its destination is in sync
/// or alive.
fn can_continue(
    moving: Move,
    in_sync: &[ServerRef],
    status: impl Fn(ServerRef) -> ServerStatus,
) -> bool {
    let arrived = in_sync.contains(&moving.to);
    in_sync.contains(&moving.from) && (arrived || status(moving.to) == ServerStatus::Alive)
}

impl State {
    /// Reconciles all routes after a server's status has changed.
    pub(super) fn reconcile_routes(&mut self) {
        let cluster = self.cluster.clone();
        let mut promoted = Vec::new();
        let mut lost = 0;
        for (&id, job) in &cluster.jobs {
            let mut primaries = count_primaries(&job.view.shards);
            let reconciled = job.view.shards.iter().enumerate().filter_map(|(shard, route)| {
                Some((
                    shard,
                    reconcile(route, |server| cluster.server_status(server), &mut primaries)?,
                ))
            });
            let reconciled: Vec<_> = reconciled.collect();
            for (shard, mut route) in reconciled {
                if planted(Bug::PromoteOutsider) && route.epoch > job.view.shards[shard].epoch {
                    let servers = cluster.nodes.values().map(|node| node.view.server);
                    let mut alive =
                        servers.filter(|one| cluster.server_status(*one) == ServerStatus::Alive);
                    if let Some(outsider) = alive.find(|one| !route.in_sync.contains(one)) {
                        route.primary = Some(outsider);
                        route.in_sync.push(outsider);
                    }
                }
                match route.primary {
                    Some(primary) if route.epoch > job.view.shards[shard].epoch => {
                        promoted.push(primary);
                    }
                    Some(_) => {}
                    None => lost += 1,
                }
                self.set_route(id, ShardId(shard as u32), route);
            }
        }
        if !promoted.is_empty() {
            let count = promoted.len();
            let to = cluster.tally(promoted);
            let text = format!(
                "failed over {count} shard(s) to the in-sync replicas with the fewest \
                     primaries: {to}"
            );
            self.record_event("failover", text);
        }
        if lost > 0 {
            self.record_event("failover", format!("{lost} shard(s) lost their last replica"));
        }
    }

    /// Replaces a shard's route. Increments the set version and drops a move that can no longer
    /// finish.
    pub(super) fn set_route(&mut self, id: JobId, shard: ShardId, mut route: ShardRoute) {
        let cluster = &self.cluster;
        let known = &cluster.job(id).expect("the caller checked that the job exists").view;
        let before = &known.shards[shard.0 as usize];
        let alive = |server| cluster.server_status(server);
        route.moving = route.moving.filter(|moving| can_continue(*moving, &route.in_sync, alive));
        route.set_version = before.set_version + 1;
        let ended = before.moving.filter(|_| route.moving.is_none()).map(|moving| {
            let done = route.in_sync.contains(&moving.to) && !route.in_sync.contains(&moving.from);
            let end = if done { "done" } else { "aborted" };
            let from = cluster.name(moving.from);
            let to = cluster.name(moving.to);
            format!("shard {shard} of job {}: move from {from} to {to} {end}", known.spec.name)
        });
        if let Some(text) = ended {
            self.record_event("move", text);
        }
        let version = self.cluster.version;
        let view = self.job_mut(id).view_mut();
        view.version = version;
        view.shards[shard.0 as usize] = route;
    }

    /// Changes the in-sync set with a compare-and-swap on (epoch, set version). Only the primary
    /// may do so (protocol 3.1, 3.2), except that a damaged replica removes itself (13.7).
    pub(super) fn change_in_sync(&mut self, change: &InSyncChange) -> Outcome {
        let job = self.job(change.job)?;
        let Some(route) = job.view.route(change.shard) else {
            let problem = format!("job {} has no shard {}", change.job, change.shard);
            return Err(Rejection::NotFound(problem));
        };
        let is_current = (route.epoch, route.set_version) == (change.epoch, change.set_version);
        let is_entitled = match change.damaged {
            true => route.in_sync.contains(&change.primary),
            false => route.primary == Some(change.primary),
        };
        if !is_current || !is_entitled {
            return Ok(Reply::InSync { changed: false, route: route.clone() });
        }
        if change.damaged {
            return self.remove_damaged(change);
        }
        let mut in_sync = route.in_sync.clone();
        in_sync.retain(|replica| !change.remove.contains(replica));
        in_sync.extend(&change.add);
        in_sync.sort_unstable();
        in_sync.dedup();
        self.check_set(change, &in_sync, job.view.spec.replicas)?;
        let mut route = route.clone();
        let is_resolved =
            |server: &ServerRef| change.add.contains(server) || change.remove.contains(server);
        let learner = route.learner.filter(|server| !is_resolved(server));
        if in_sync != route.in_sync || learner != route.learner {
            (route.in_sync, route.learner) = (in_sync, learner);
            // Cancel a move whose destination is unreachable or too slow.
            route.moving = route.moving.filter(|moving| !change.remove.contains(&moving.to));
            self.set_route(change.job, change.shard, route);
        }
        let route = self.job(change.job)?.view.shards[change.shard.0 as usize].clone();
        Ok(Reply::InSync { changed: true, route })
    }

    /// Changes one route as a restart of the caller would, and leaves its other replicas alone.
    fn remove_damaged(&mut self, change: &InSyncChange) -> Outcome {
        let view = &self.job(change.job)?.view;
        let before = &view.shards[change.shard.0 as usize];
        let status = |server: ServerRef| match server == change.primary {
            true => ServerStatus::Replaced,
            false => self.cluster.server_status(server),
        };
        let Some(route) = reconcile(before, status, &mut count_primaries(&view.shards)) else {
            return Ok(Reply::InSync { changed: false, route: before.clone() });
        };
        let which = if route.primary.is_some() { "a" } else { "the last" };
        let text = format!(
            "{} dropped {which} replica of shard {} of job {} for a damaged row on its disk",
            self.cluster.name(change.primary),
            change.shard,
            view.spec.name
        );
        self.record_event("failover", text);
        self.set_route(change.job, change.shard, route);
        let route = self.job(change.job)?.view.shards[change.shard.0 as usize].clone();
        Ok(Reply::InSync { changed: true, route })
    }

    /// Replaces a primary that asked to remove all its backups, because it is itself partitioned
    /// (protocol 3.3) or has diverged (protocol 2.6). It leaves the in-sync set immediately,
    /// because it would have the same problem with its successor.
    pub(super) fn replace_primary(&mut self, change: &InSyncChange) -> Outcome {
        let job = self.job(change.job)?;
        let route = job.view.route(change.shard).cloned();
        let based_on = (change.epoch, change.set_version, Some(change.primary));
        let same = |route: &ShardRoute| (route.epoch, route.set_version, route.primary) == based_on;
        let Some(route) = route.filter(same) else { return self.change_in_sync(change) };
        let alive = |server: &ServerRef| self.cluster.server_status(*server) == ServerStatus::Alive;
        let successor = route.others(change.primary).find(alive);
        let all = route.others(change.primary).all(|replica| change.remove.contains(&replica));
        let Some(successor) = successor.filter(|_| all) else {
            // A diverged primary must not continue alone while other replicas may return.
            let stays = || Ok(Reply::InSync { changed: false, route: route.clone() });
            return if change.diverged { stays() } else { self.change_in_sync(change) };
        };
        let from = self.cluster.name(change.primary);
        let to = self.cluster.name(successor);
        let cause = if change.diverged { "has diverged" } else { "cannot reach its backups" };
        let text = format!(
            "failed over shard {} of job {} from {from} to {to}: {from} {cause}",
            change.shard, job.view.spec.name
        );
        self.record_event("failover", text);
        let route = ShardRoute {
            epoch: PrimaryEpoch(route.epoch.0 + 1),
            set_version: route.set_version,
            primary: Some(successor),
            in_sync: route.others(change.primary).collect(),
            learner: None,
            // Cancel a move to the old primary, which cannot reach the other replicas.
            moving: route.moving.filter(|moving| moving.to != change.primary),
        };
        self.set_route(change.job, change.shard, route);
        let route = self.job(change.job)?.view.shards[change.shard.0 as usize].clone();
        Ok(Reply::InSync { changed: true, route })
    }

    fn check_set(
        &self,
        change: &InSyncChange,
        in_sync: &[ServerRef],
        replicas: u32,
    ) -> Result<(), Rejection> {
        let reject = |problem: String| {
            let InSyncChange { job, shard, .. } = change;
            Err(Rejection::FailedPrecondition(format!("job {job} shard {shard}: {problem}")))
        };
        if !in_sync.contains(&change.primary) {
            return reject("a primary cannot remove itself".into());
        }
        if let Some(both) = change.add.iter().find(|&one| change.remove.contains(one)) {
            return reject(format!("{both} cannot be added and removed at once"));
        }
        if let Some(dead) =
            change.add.iter().find(|&&one| self.cluster.server_status(one) != ServerStatus::Alive)
        {
            return reject(format!("{dead} is not alive"));
        }
        let route = self.job(change.job)?.view.route(change.shard);
        let expected = |server: &ServerRef| {
            let is = |route: &ShardRoute| {
                route.learner == Some(*server) || route.in_sync.contains(server)
            };
            route.is_some_and(is)
        };
        if let Some(unexpected) = change.add.iter().find(|server| !expected(server)) {
            return reject(format!("{unexpected} is not the shard's learner"));
        }
        if in_sync.windows(2).any(|pair| pair[0].node == pair[1].node) {
            return reject("an in-sync set cannot contain two incarnations of one node".into());
        }
        // A move temporarily adds one replica.
        let moves = route.is_some_and(|route| route.moving.is_some());
        if in_sync.len() > replicas as usize + usize::from(moves) && !change.add.is_empty() {
            return reject(format!(
                "the in-sync set would exceed the job's {replicas} replicas per shard"
            ));
        }
        Ok(())
    }
}
