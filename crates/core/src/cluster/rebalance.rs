//! Plans replica moves and promotions from measured load.
//!
//! The planner is pure. It also works on hypothetical clusters: planned servers are listed like
//! existing ones. Each server has a *fair share* of the work, in proportion to its cores, and of
//! the memory, in proportion to its capacity. Its *relative load* is its load divided by that
//! share.
//!
//! [`plan`] greedily minimizes one objective: the sum over servers of the squared deviation of work
//! from the fair share, plus the squared excess of memory. Each step must gain more than it costs,
//! so planning terminates, and no step raises a server above the worst initial relative load. A
//! plan changes each shard at most once, because steps are based on the committed placement;
//! repeated plans converge.
//!
//! The bytes on a server's link count like memory. The work mostly counts rows, and so would hide
//! a link that dense weights fill.
//!
//! Promotions are nearly free and are preferred, while a move costs the bytes it transfers. Closed
//! and full servers receive nothing, a node never hosts two replicas of a shard, and replicas in
//! different zones stay in different zones.
//!
//! [`evacuate`] finds new servers for the replicas on draining servers.

use std::cell::Cell;
use std::collections::BTreeMap;

use crate::cluster::capacity::{Headroom, ReplicaSize};
use crate::id::{JobId, NodeId, ServerRef, ShardId};
use crate::routing::Move;

/// The fixed cost of a row, in equivalent bytes. Pulling and pushing a million rows takes a server
/// 0.118 s of CPU time with 64-byte rows and 0.238 s with 256-byte rows: 0.039 us
/// per row and 0.31 ns per byte.
const ROW_BYTES: f64 = 128.0;
/// A backup's work as a fraction of its primary's push work. It applies the same records but serves
/// no clients.
const BACKUP_WORK: f64 = 0.8;
/// The cap on any reported per-second rate.
const RATE_MAX: f64 = 1e15;
/// The fraction of a shard's weight that is independent of measurements. It spreads idle shards
/// too, and damps noise.
const UNIFORM_WEIGHT: f64 = 0.1;
/// The relative memory load above which a server would run out sooner than the others. Imbalance
/// below it is free, because a server with hot shards should have fewer of them.
const MEMORY_FAIR: f64 = 1.15;
/// The same for the bytes on a link.
const LINK_FAIR: f64 = 1.1;
/// The minimum reduction of the objective that justifies a step.
const GAIN_MIN: f64 = 1e-3;
/// Maximum number of move destinations that one plan evaluates, leaving the rest to the next plan.
/// This takes about a second; 100 servers with 1,000 shards need half of it.
const EVALUATIONS_MAX: u64 = 1 << 24;
/// The cost, in units of the objective, of transferring one server's fair share of bytes.
const TRANSFER_COST: f64 = 0.05;

/// A live or planned server.
#[derive(Clone, Debug, PartialEq)]
pub struct Server {
    /// The server's id and incarnation.
    pub server: ServerRef,
    /// The server's zone.
    pub zone: String,
    /// Whether it may be assigned replicas.
    pub open: bool,
    /// Whether it is being drained. It then has no share of the load.
    pub draining: bool,
    /// Whether it is drained only because it is slow. It then keeps, and takes from other drains,
    /// the replicas that have no equally safe place elsewhere.
    pub slow: bool,
    /// The number of cores that it serves requests with, or 0 if unknown.
    pub cores: u32,
    /// Its capacity for replicas in bytes, or 0 if unknown.
    pub capacity: u64,
    /// Its room for more replicas.
    pub headroom: Headroom,
}

/// The recent rate of pulls or pushes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Traffic {
    /// Rows per second.
    pub rows: f64,
    /// Bytes read or written per second.
    pub bytes: f64,
}

impl Traffic {
    /// Returns the work for the server, in equivalent bytes per second.
    #[must_use]
    pub fn work(self) -> f64 {
        ROW_BYTES * bounded(self.rows) + bounded(self.bytes)
    }
}

/// Rates are reported by servers, so they may be any value, including NaN.
fn bounded(rate: f64) -> f64 {
    if rate > 0.0 { rate.min(RATE_MAX) } else { 0.0 }
}

/// The current placement and load of a shard.
#[derive(Clone, Debug, PartialEq)]
pub struct Shard {
    /// The job that the shard belongs to.
    pub job: JobId,
    /// The shard's id.
    pub shard: ShardId,
    /// The primary, which is one of `replicas`.
    pub primary: ServerRef,
    /// All replicas, including the primary.
    pub replicas: Vec<ServerRef>,
    /// The size of one replica.
    pub size: ReplicaSize,
    /// The pull traffic, which the primary serves.
    pub pulls: Traffic,
    /// The push traffic, which all replicas apply.
    pub pushes: Traffic,
    /// Whether the shard is fully replicated with no transfer in progress, so that it may be
    /// changed.
    pub settled: bool,
}

/// The thresholds and limits of a plan.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Options {
    /// Rebalancing starts only if a server's relative load exceeds this.
    pub start: f64,
    /// Load is not moved off a server whose relative load is at most this.
    pub goal: f64,
    /// Maximum number of steps in a plan.
    pub steps_max: usize,
    /// Whether to only promote existing replicas, without moving any.
    pub promotions_only: bool,
}

/// A change to one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Makes this replica the primary.
    Promote(ServerRef),
    /// Moves a replica to another server.
    Move(Move),
}

/// One step of a plan.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Step {
    /// The shard's index in the planner's input.
    pub shard: usize,
    /// The change to make.
    pub change: Change,
    /// The relative load of the source server before the step.
    pub from: Load,
    /// The shard's fraction of the total work.
    pub share: f64,
}

/// A list of steps and their predicted effect.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The steps, in order of execution.
    pub steps: Vec<Step>,
    /// The relative work of each server before the plan.
    pub before: Vec<f64>,
    /// The relative work of each server after all steps.
    pub after: Vec<f64>,
    /// The number of replicas on draining servers that no other server can accept.
    pub stuck: usize,
    /// Whether some of those are stuck only for lack of room.
    pub full: bool,
}

/// Plans the next rebalancing steps. Servers that are not listed count as dead, and their shards
/// are left unchanged.
#[must_use]
pub fn plan(servers: &[Server], shards: &[Shard], options: Options) -> Plan {
    let mut planner = Planner::new(servers, shards);
    let before = planner.relative_work();
    let mut steps = Vec::new();
    while steps.len() < options.steps_max && planner.evaluations.get() < EVALUATIONS_MAX {
        // Once an overloaded server has been relieved, continue toward the lower `goal` for all
        // servers.
        let above = if steps.is_empty() { options.start } else { options.goal };
        let Some(step) = planner.best_step(above, options.promotions_only) else { break };
        planner.apply(&step);
        steps.push(step);
    }
    Plan { steps, before, after: planner.relative_work(), ..Plan::default() }
}

/// Plans moves for all replicas on draining servers. The heaviest go first, each to the server with
/// the lowest resulting load, in a zone without another replica if possible.
///
/// `tried` holds each shard's most recent learner, which is avoided because the primary may be
/// unable to reach it. A shard with several draining replicas gets several steps, which run one
/// after another.
#[must_use]
pub fn evacuate(
    servers: &[Server],
    shards: &[Shard],
    tried: &BTreeMap<(JobId, ShardId), ServerRef>,
) -> Plan {
    let mut planner = Planner::new(servers, shards);
    let mut plan = Plan { before: planner.relative_work(), ..Plan::default() };
    let mut to_move: Vec<(f64, usize, usize)> = Vec::new();
    for (shard, replicas) in planner.replicas.iter().enumerate() {
        for (replica, &at) in replicas.iter().enumerate().filter(|(_, at)| servers[**at].draining) {
            let Load { work, memory, .. } = planner.weight(shard, replica);
            to_move.push((work + memory, shard, at));
        }
    }
    to_move.sort_by(|a, b| b.0.total_cmp(&a.0));
    for (_, shard, from) in to_move {
        let last = tried.get(&(shards[shard].job, shards[shard].shard)).copied();
        match planner.best_destination(shard, from, last) {
            Ok(to) => {
                let from = servers[from].server;
                let to = servers[to].server;
                let step = planner.step(shard, Change::Move(Move { from, to }), from);
                planner.apply(&step);
                plan.steps.push(step);
            }
            Err(full) => {
                if !servers[from].slow {
                    plan.stuck += 1;
                }
                plan.full |= full;
            }
        }
    }
    Plan { after: planner.relative_work(), ..plan }
}

/// An amount of work, memory and bytes on the network.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[allow(missing_docs)]
pub struct Load {
    pub work: f64,
    pub memory: f64,
    pub link: f64,
}

impl Load {
    fn plus(self, other: Load, sign: f64) -> Load {
        Load {
            work: self.work + sign * other.work,
            memory: self.memory + sign * other.memory,
            link: self.link + sign * other.link,
        }
    }

    /// Returns this load relative to the fair share `part`.
    fn relative_to(self, part: Load) -> Load {
        Load {
            work: self.work / part.work,
            memory: self.memory / part.memory,
            link: self.link / part.link,
        }
    }

    /// Returns a server's term in the objective: its deviation from its fair share of work, plus
    /// its excess memory and traffic.
    fn cost(self, part: Load) -> f64 {
        let relative = self.relative_to(part);
        part.work * (relative.work - 1.0).powi(2)
            + part.memory * relative.excess_memory().powi(2)
            + part.link * relative.excess_link().powi(2)
    }

    /// Reduces a relative load to one number: its worst part.
    fn worst(self) -> f64 {
        // Memory counts as much as a work imbalance of equal cost.
        self.work.max(1.0 + self.excess_memory().max(self.excess_link()))
    }

    fn excess_link(self) -> f64 {
        (self.link - LINK_FAIR).max(0.0)
    }

    fn excess_memory(self) -> f64 {
        (self.memory - MEMORY_FAIR).max(0.0)
    }
}

struct Planner<'a> {
    servers: &'a [Server],
    shards: &'a [Shard],
    /// The server indices of each shard's replicas, with the primary first.
    replicas: Vec<Vec<usize>>,
    /// The load of each shard's primary and of one backup. These and the loads below are in units
    /// of the mean over the servers that are not draining.
    weights: Vec<(Load, Load)>,
    /// Each shard's fraction of the total work.
    shares: Vec<f64>,
    loads: Vec<Load>,
    /// Each server's fair share of the load.
    fair_shares: Vec<Load>,
    /// The highest initial relative load. No step raises a server above it.
    highest: f64,
    headrooms: Vec<Headroom>,
    /// Whether each shard may still be changed.
    movable: Vec<bool>,
    /// The number of move destinations evaluated so far.
    evaluations: Cell<u64>,
}

impl<'a> Planner<'a> {
    fn new(servers: &'a [Server], shards: &'a [Shard]) -> Self {
        let at = |server: &ServerRef| servers.iter().position(|one| one.server == *server);
        let replicas = |shard: &Shard| {
            let others = shard.replicas.iter().filter(|one| **one != shard.primary);
            std::iter::once(&shard.primary).chain(others).filter_map(at).collect::<Vec<_>>()
        };
        // If a primary is not listed, its replicas are not distinguished, and the shard is left
        // unchanged.
        let replicas: Vec<Vec<usize>> = shards.iter().map(replicas).collect();
        let count = shards.len().max(1) as f64;
        let work = |shard: &Shard| shard.pulls.work() + shard.pushes.work();
        let all_work: f64 = shards.iter().map(work).sum();
        let all_bytes: f64 = shards.iter().map(|shard| shard.size.bytes as f64).sum();
        let share = |part: f64, total: f64, idle: f64| {
            let idle = idle / count;
            if total > 0.0 {
                (1.0 - UNIFORM_WEIGHT) * part / total + UNIFORM_WEIGHT * idle
            } else {
                idle
            }
        };
        let weight = |shard: &Shard| {
            let memory = share(shard.size.bytes as f64, all_bytes, 1.0);
            let applied = BACKUP_WORK * shard.pushes.work();
            let pushed = bounded(shard.pushes.bytes);
            // A primary receives a push, and sends it to each backup.
            let served = bounded(shard.pulls.bytes) + pushed * shard.replicas.len() as f64;
            let load = |work, idle, link| Load { work: share(work, all_work, idle), memory, link };
            (load(work(shard), 1.0, served), load(applied, BACKUP_WORK, pushed))
        };
        let cores = fair_shares_of(servers, |one| one.cores.into());
        let capacities = fair_shares_of(servers, |one| one.capacity);
        let mut planner = Planner {
            shares: shards.iter().map(|shard| work(shard) / all_work.max(1.0)).collect(),
            weights: shards.iter().map(weight).collect(),
            loads: vec![Load::default(); servers.len()],
            fair_shares: cores
                .zip(capacities)
                .map(|(work, memory)| Load { work, memory, link: work })
                .collect(),
            highest: 0.0,
            headrooms: servers.iter().map(|server| server.headroom).collect(),
            movable: shards.iter().map(|shard| shard.settled).collect(),
            evaluations: Cell::new(0),
            servers,
            shards,
            replicas,
        };
        let mut sum = Load::default();
        for (shard, replicas) in planner.replicas.iter().enumerate() {
            for (replica, &at) in replicas.iter().enumerate() {
                let weight = planner.weight(shard, replica);
                planner.loads[at] = planner.loads[at].plus(weight, 1.0);
                sum = sum.plus(weight, 1.0);
            }
        }
        let stay = servers.iter().filter(|server| !server.draining).count().max(1) as f64;
        let mean = |sum: f64| if sum > 0.0 { sum / stay } else { 1.0 };
        let mean = Load { work: mean(sum.work), memory: mean(sum.memory), link: mean(sum.link) };
        planner.loads.iter_mut().for_each(|load| *load = load.relative_to(mean));
        planner.weights.iter_mut().for_each(|(primary, backup)| {
            (*primary, *backup) = (primary.relative_to(mean), backup.relative_to(mean));
        });
        let stay = (0..servers.len()).filter(|at| !servers[*at].draining);
        planner.highest = stay.map(|at| planner.relative_load(at).worst()).fold(0.0, f64::max);
        planner
    }

    /// Returns the load of one replica of a shard. Replica 0 is the primary.
    fn weight(&self, shard: usize, replica: usize) -> Load {
        let (primary, backup) = self.weights[shard];
        if replica == 0 { primary } else { backup }
    }

    fn relative_load(&self, at: usize) -> Load {
        self.loads[at].relative_to(self.fair_shares[at])
    }

    fn relative_work(&self) -> Vec<f64> {
        // Rounding may leave an emptied server with a slightly negative load.
        (0..self.servers.len()).map(|at| self.relative_load(at).work.max(0.0)).collect()
    }

    fn at(&self, server: ServerRef) -> usize {
        let position = self.servers.iter().position(|one| one.server == server);
        position.expect("steps name listed servers")
    }

    fn step(&self, shard: usize, change: Change, from: ServerRef) -> Step {
        Step { shard, change, from: self.relative_load(self.at(from)), share: self.shares[shard] }
    }

    /// Returns the best step that relieves the most loaded server. If none gains enough, tries the
    /// next server, as long as its relative load exceeds `above`.
    fn best_step(&self, above: f64, promotions_only: bool) -> Option<Step> {
        let relative = |at: usize| self.relative_load(at).worst();
        let high = |at: &usize| !self.servers[*at].draining && relative(*at) > above;
        let mut order: Vec<usize> = (0..self.servers.len()).filter(high).collect();
        order.sort_by(|a, b| relative(*b).total_cmp(&relative(*a)));
        let mut order = order.into_iter().take_while(|_| self.evaluations.get() < EVALUATIONS_MAX);
        order.find_map(|from| self.best_from(from, promotions_only))
    }

    fn best_from(&self, from: usize, promotions_only: bool) -> Option<Step> {
        let mut best: Option<(f64, usize, Change)> = None;
        let server = |at: usize| self.servers[at].server;
        for (shard, replicas) in self.replicas.iter().enumerate() {
            let known = replicas.len() == self.shards[shard].replicas.len();
            let Some(replica) = replicas.iter().position(|at| *at == from) else { continue };
            if !self.movable[shard] || !known {
                continue;
            }
            let mut consider = |change: Change, gain: f64| {
                if gain > GAIN_MIN && best.as_ref().is_none_or(|(most, ..)| gain > *most) {
                    best = Some((gain, shard, change));
                }
            };
            if replica == 0 {
                let may_lead = |to: &&usize| self.servers[**to].open && !self.servers[**to].slow;
                for &to in replicas.iter().skip(1).filter(may_lead) {
                    let more = self.weight(shard, 0).plus(self.weight(shard, 1), -1.0);
                    consider(Change::Promote(server(to)), self.gain(from, to, more));
                }
            }
            if promotions_only {
                continue;
            }
            let weight = self.weight(shard, replica);
            self.evaluations.update(|evaluations| evaluations + self.servers.len() as u64);
            for to in 0..self.servers.len() {
                if self.can_accept(shard, from, to) {
                    let gain = self.gain(from, to, weight) - TRANSFER_COST * weight.memory;
                    consider(Change::Move(Move { from: server(from), to: server(to) }), gain);
                }
            }
        }
        best.map(|(_, shard, change)| self.step(shard, change, server(from)))
    }

    /// Returns how much the objective falls if `weight` moves between two servers, or 0 if that
    /// overloads the destination.
    fn gain(&self, from: usize, to: usize, weight: Load) -> f64 {
        let cost = |at: usize, sign: f64| {
            let load = self.loads[at];
            let part = self.fair_shares[at];
            load.cost(part) - load.plus(weight, sign).cost(part)
        };
        let then = self.loads[to].plus(weight, 1.0).relative_to(self.fair_shares[to]);
        if then.worst() > self.highest { 0.0 } else { cost(from, -1.0) + cost(to, 1.0) }
    }

    /// Returns true if server `to` is eligible for a replica of `shard` and has room for it.
    fn can_accept(&self, shard: usize, from: usize, to: usize) -> bool {
        self.is_eligible(shard, from, to) && self.headrooms[to].fits(self.shards[shard].size)
    }

    /// Returns true if server `to` is open and its node has no replica of `shard`. Only a replica
    /// that must leave may go to a slow server, or to the zone of another replica.
    fn is_eligible(&self, shard: usize, from: usize, to: usize) -> bool {
        let node = |at: usize| -> NodeId { self.servers[at].server.node };
        let twice = self.replicas[shard].iter().any(|other| node(*other) == node(to));
        let must_leave = self.servers[from].draining && !self.servers[from].slow;
        let neighbors = |at: usize| self.same_zone_replicas(shard, from, at);
        let is_no_worse = || !self.servers[to].slow && neighbors(to) <= neighbors(from);
        to != from && self.servers[to].open && !twice && (must_leave || is_no_worse())
    }

    /// Counts the shard's other remaining replicas in the zone of server `at`.
    fn same_zone_replicas(&self, shard: usize, from: usize, at: usize) -> usize {
        let others = self.replicas[shard].iter().map(|other| &self.servers[*other]);
        let stay = others.filter(|other| {
            (other.slow || !other.draining) && other.server != self.servers[from].server
        });
        stay.filter(|other| other.zone == self.servers[at].zone).count()
    }

    /// Returns the best destination for a replica that must move.
    ///
    /// # Errors
    /// Fails if there is none. The error is true if a server is ruled out only by lack of room.
    fn best_destination(
        &self,
        shard: usize,
        from: usize,
        last: Option<ServerRef>,
    ) -> Result<usize, bool> {
        let free: Vec<usize> =
            (0..self.servers.len()).filter(|to| self.is_eligible(shard, from, *to)).collect();
        let replica = self.replicas[shard].iter().position(|at| *at == from).unwrap_or(0);
        let weight = self.weight(shard, replica);
        let fit = free.iter().copied().filter(|to| self.can_accept(shard, from, *to));
        let best = fit.min_by(|&a, &b| {
            let reach = |to: usize| {
                let Server { server, slow, .. } = self.servers[to];
                (last == Some(server), self.same_zone_replicas(shard, from, to), slow)
            };
            let relative = |to: usize| {
                let then = self.loads[to].plus(weight, 1.0).relative_to(self.fair_shares[to]);
                then.work + then.memory
            };
            reach(a).cmp(&reach(b)).then(relative(a).total_cmp(&relative(b)))
        });
        best.ok_or(!free.is_empty())
    }

    fn apply(&mut self, step: &Step) {
        self.movable[step.shard] = false;
        let (from, to, weight) = match step.change {
            Change::Promote(to) => {
                let more = self.weight(step.shard, 0).plus(self.weight(step.shard, 1), -1.0);
                (self.replicas[step.shard][0], self.at(to), more)
            }
            Change::Move(Move { from, to }) => {
                let from = self.at(from);
                let to = self.at(to);
                self.headrooms[to].take(self.shards[step.shard].size);
                let replica = usize::from(self.replicas[step.shard][0] != from);
                (from, to, self.weight(step.shard, replica))
            }
        };
        self.loads[from] = self.loads[from].plus(weight, -1.0);
        self.loads[to] = self.loads[to].plus(weight, 1.0);
        let replicas = &mut self.replicas[step.shard];
        let old =
            replicas.iter().position(|one| *one == from).expect("the source server has a replica");
        match replicas.iter().position(|one| *one == to) {
            Some(new) => replicas.swap(old, new),
            None => replicas[old] = to,
        }
    }
}

/// Returns each server's resources relative to the mean of the servers that are not draining. A
/// server that reports none counts as the mean.
fn fair_shares_of(
    servers: &[Server],
    resource: impl Fn(&Server) -> u64,
) -> impl Iterator<Item = f64> {
    let reported = servers
        .iter()
        .filter(|server| !server.draining)
        .map(&resource)
        .filter(|resource| *resource > 0);
    let (count, sum) =
        reported.fold((0.0, 0.0), |(count, sum), resource| (count + 1.0, sum + resource as f64));
    servers.iter().map(move |server| match resource(server) {
        resource if resource > 0 && count > 0.0 => resource as f64 * count / sum,
        _ => 1.0,
    })
}

#[cfg(test)]
mod tests;
