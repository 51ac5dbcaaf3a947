//! The initial assignment of shards to servers.
//!
//! The planner is pure: the same servers and job spec give the same plan on every coordinator, so
//! the plan is computed when its command is applied and is never transmitted. A job's primaries,
//! and its replicas overall, are balanced to within one shard, with the remainder going to the
//! servers that other jobs load least. A backup never shares a server with its primary, and is in
//! another zone as far as balance allows. The backups of one primary are spread out, so that its
//! failure does not shift all its load to one server.

use std::collections::BTreeMap;

use thiserror::Error;

use crate::id::ServerRef;

/// A live server that can be assigned shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The server's id and incarnation.
    pub server: ServerRef,
    /// The server's zone.
    pub zone: String,
    /// A slow server is used only if the others are too few.
    pub slow: bool,
    /// The number of replicas that it hosts for other jobs.
    pub replicas: u64,
    /// The number of those replicas that are primaries.
    pub primaries: u64,
}

/// There are fewer live servers than a shard needs replicas.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error(
    "{replicas} replicas need as many live servers, but there are {servers}; add servers or use \
     fewer replicas"
)]
pub struct TooFewServers {
    /// The number of replicas that each shard needs.
    pub replicas: u32,
    /// The number of live servers.
    pub servers: usize,
}

/// Places a new job. Returns the servers of each shard, with the primary first.
///
/// # Errors
/// Fails if there are fewer servers than replicas.
pub fn place(
    candidates: &[Candidate],
    shards: u32,
    replicas: u32,
) -> Result<Vec<Vec<ServerRef>>, TooFewServers> {
    if candidates.len() < replicas as usize || candidates.is_empty() {
        return Err(TooFewServers { replicas, servers: candidates.len() });
    }
    let mut order = round_robin_order(candidates);
    if order.iter().filter(|candidate| !candidate.slow).count() >= replicas.max(1) as usize {
        order.retain(|candidate| !candidate.slow);
    }
    let mut plan = Plan::new(&order, shards as usize, replicas as usize);
    for shard in 0..shards as usize {
        for _ in 1..replicas {
            plan.add_backup(shard);
        }
    }
    if order.iter().any(|candidate| candidate.zone != order[0].zone) {
        for shard in 0..shards as usize {
            plan.separate_zones(shard);
        }
    }
    let servers = |assigned: Vec<usize>| assigned.into_iter().map(|at| order[at].server).collect();
    Ok(plan.assigned.into_iter().map(servers).collect())
}

/// Chooses a server from `free` for a new replica of a shard that is already on the `assigned`
/// servers. Prefers, in this order, a server other than `tried`, a zone without a replica, and the
/// fewest replicas. `live` lists all live servers. Returns `None` if every candidate already has
/// the shard.
#[must_use]
pub fn replacement(
    free: &[Candidate],
    live: &[Candidate],
    assigned: &[ServerRef],
    tried: Option<ServerRef>,
) -> Option<ServerRef> {
    let has_shard =
        |candidate: &&Candidate| assigned.iter().any(|one| one.node == candidate.server.node);
    let zones: Vec<&str> = live.iter().filter(has_shard).map(|one| one.zone.as_str()).collect();
    let others = free.iter().filter(|candidate| !has_shard(candidate));
    // A fast server that is busy with other transfers is worth waiting for.
    let has_fast = live.iter().any(|candidate| {
        !candidate.slow && !has_shard(&candidate) && tried != Some(candidate.server)
    });
    let others = others.filter(|candidate| !(candidate.slow && has_fast));
    let best = others.min_by_key(|candidate| {
        let shares_zone = zones.contains(&candidate.zone.as_str());
        let was_tried = tried == Some(candidate.server);
        (was_tried, shares_zone, candidate.replicas, candidate.primaries, candidate.server)
    });
    best.map(|candidate| candidate.server)
}

/// Returns the candidates in round-robin order: least loaded first, alternating between zones. A
/// primary does more work than a backup, so ties in replica count go to the server with fewer
/// primaries.
fn round_robin_order(candidates: &[Candidate]) -> Vec<&Candidate> {
    let mut order: Vec<&Candidate> = candidates.iter().collect();
    let load = |candidate: &Candidate| (candidate.replicas, candidate.primaries);
    order.sort_unstable_by_key(|candidate| (load(candidate), candidate.server));
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked: Vec<_> = (order.into_iter())
        .map(|candidate| {
            let rank = seen.entry(&candidate.zone).or_default();
            *rank += 1;
            (load(candidate), *rank, candidate)
        })
        .collect();
    ranked.sort_by_key(|(load, rank, candidate)| (*load, *rank, candidate.server));
    ranked.into_iter().map(|(_, _, candidate)| candidate).collect()
}

/// A placement under construction. Servers are identified by their index in `order`.
struct Plan<'a> {
    order: &'a [&'a Candidate],
    assigned: Vec<Vec<usize>>,
    /// The number of backups still to be assigned to each server.
    quota: Vec<usize>,
    /// The number of shards for each (primary, backup) pair of servers.
    pairs: Vec<Vec<usize>>,
}

impl<'a> Plan<'a> {
    /// Balances all replicas round-robin. The first `shards` assignments are the primaries, and the
    /// rest set each server's quota of backups.
    fn new(order: &'a [&'a Candidate], shards: usize, replicas: usize) -> Self {
        let count = order.len();
        let share = |total: usize, at: usize| total / count + usize::from(at < total % count);
        Plan {
            order,
            assigned: (0..shards).map(|shard| vec![shard % count]).collect(),
            quota: (0..count).map(|at| share(shards * replicas, at) - share(shards, at)).collect(),
            pairs: vec![vec![0; count]; count],
        }
    }

    fn add_backup(&mut self, shard: usize) {
        let assigned = &self.assigned[shard];
        let count = self.order.len();
        let primary = assigned[0];
        let free = (0..count).filter(|at| self.quota[*at] > 0 && !assigned.contains(at));
        let best = free.min_by_key(|&at| {
            let shares_zone = assigned.iter().any(|&other| self.same_zone(other, at));
            let distance = (count + at - primary) % count;
            (shares_zone, self.pairs[primary][at], usize::MAX - self.quota[at], distance)
        });
        let at = best.unwrap_or_else(|| self.free_server(shard));
        self.quota[at] -= usize::from(best.is_some());
        self.pairs[primary][at] += 1;
        self.assigned[shard].push(at);
    }

    fn same_zone(&self, one: usize, other: usize) -> bool {
        self.order[one].zone == self.order[other].zone
    }

    /// Handles the case that only servers which already have `shard` have quota left. One of them
    /// takes over a backup of another shard, and the server that this frees is returned.
    fn free_server(&mut self, shard: usize) -> usize {
        let left = (0..self.quota.len()).find(|&at| self.quota[at] > 0);
        let left = left.expect("quotas sum to the backups that are yet to be placed");
        self.quota[left] -= 1;
        for other in (0..self.assigned.len()).rev() {
            if self.assigned[other].contains(&left) {
                continue;
            }
            let movable = (1..self.assigned[other].len())
                .find(|&replica| !self.assigned[shard].contains(&self.assigned[other][replica]));
            if let Some(replica) = movable {
                return self.replace(other, replica, left);
            }
        }
        unreachable!("no server has more replicas than there are shards, so one can move");
    }

    fn replace(&mut self, shard: usize, replica: usize, at: usize) -> usize {
        let left = std::mem::replace(&mut self.assigned[shard][replica], at);
        let primary = self.assigned[shard][0];
        self.pairs[primary][left] -= 1;
        self.pairs[primary][at] += 1;
        left
    }

    /// Swaps backups with nearby shards to separate replicas that share a zone.
    fn separate_zones(&mut self, shard: usize) {
        let window = 4 * self.order.len();
        let near = shard.saturating_sub(window)..self.assigned.len().min(shard + window);
        for replica in 1..self.assigned[shard].len() {
            if self.fits(shard, replica, self.assigned[shard][replica]) {
                continue;
            }
            let exchange = near.clone().find_map(|other| {
                let replica_count = 1..self.assigned[other].len();
                replica_count.map(|other_replica| (other, other_replica)).find(
                    |&(other, other_replica)| {
                        other != shard
                            && self.fits(shard, replica, self.assigned[other][other_replica])
                            && self.fits(other, other_replica, self.assigned[shard][replica])
                    },
                )
            });
            if let Some((other, other_replica)) = exchange {
                let at = self.replace(other, other_replica, self.assigned[shard][replica]);
                self.replace(shard, replica, at);
            }
        }
    }

    /// Returns true if server `at`, as replica `replica` of `shard`, would share its zone with no
    /// other replica.
    fn fits(&self, shard: usize, replica: usize, at: usize) -> bool {
        let mut assigned = self.assigned[shard].iter().enumerate();
        !assigned
            .any(|(other_replica, &other)| other_replica != replica && self.same_zone(other, at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId};
    use proptest::prelude::*;

    fn candidate(node: u32, zone: u8, replica_count: u64) -> Candidate {
        let server =
            ServerRef { node: NodeId(node), incarnation: Incarnation(u64::from(node) + 100) };
        Candidate {
            server,
            zone: format!("zone-{zone}"),
            replicas: replica_count,
            primaries: 0,
            slow: false,
        }
    }

    fn spread(counts: &BTreeMap<ServerRef, u32>) -> u32 {
        counts.values().max().unwrap() - counts.values().min().unwrap()
    }

    fn count<'a>(
        servers: &[Candidate],
        placed: impl Iterator<Item = &'a ServerRef>,
    ) -> BTreeMap<ServerRef, u32> {
        let mut counts: BTreeMap<_, _> = servers.iter().map(|one| (one.server, 0)).collect();
        for server in placed {
            *counts.get_mut(server).unwrap() += 1;
        }
        counts
    }

    fn candidates() -> impl Strategy<Value = Vec<Candidate>> {
        prop::collection::vec((0u8..4, 0u64..3), 1..9).prop_map(|servers| {
            (1..)
                .zip(servers)
                .map(|(node, (zone, replica_count))| candidate(node, zone, replica_count))
                .collect()
        })
    }

    proptest! {
        #[test]
        fn placement_is_balanced_with_distinct_servers(
            servers in candidates(),
            shards in 1u32..70,
            replicas in 1u32..=3,
        ) {
            let plan = place(&servers, shards, replicas);
            if servers.len() < replicas as usize {
                let wanted = TooFewServers { replicas, servers: servers.len() };
                prop_assert_eq!(plan, Err(wanted));
                return Ok(());
            }
            let plan = plan.unwrap();
            prop_assert_eq!(plan.len(), shards as usize);
            for assigned in &plan {
                let mut distinct: Vec<_> = assigned.iter().map(|server| server.node).collect();
                distinct.sort_unstable();
                distinct.dedup();
                prop_assert_eq!(distinct.len(), replicas as usize);
            }
            prop_assert!(spread(&count(&servers, plan.iter().map(|assigned| &assigned[0]))) <= 1);
            prop_assert!(spread(&count(&servers, plan.iter().flatten())) <= 1);
        }

        #[test]
        fn placement_is_independent_of_server_order(servers in candidates(), shards in 1u32..20) {
            let mut reversed = servers.clone();
            reversed.reverse();
            prop_assert_eq!(place(&servers, shards, 1), place(&reversed, shards, 1));
        }

        #[test]
        fn backups_are_in_other_zones_if_zones_are_equal(
            zones in 2u8..5, each in 1u32..4, shards in 1u32..70,
        ) {
            let zone_of = |node: u32| (node % u32::from(zones)) as u8;
            let servers: Vec<_> =
                (0..u32::from(zones) * each).map(|node| candidate(node + 1, zone_of(node), 0)).collect();
            for assigned in place(&servers, shards, 2).unwrap() {
                let zone = |at: usize| zone_of(assigned[at].node.0 - 1);
                prop_assert_ne!(zone(0), zone(1));
            }
        }
    }

    #[test]
    fn remainder_goes_to_the_least_loaded_server() {
        let servers = [candidate(1, 0, 9), candidate(2, 0, 3), candidate(3, 0, 5)];
        let plan = place(&servers, 4, 1).unwrap();
        let counts = count(&servers, plan.iter().flatten());
        assert_eq!(counts.into_values().collect::<Vec<_>>(), [1, 2, 1]);
    }

    #[test]
    fn primaries_of_many_single_shard_jobs_are_balanced() {
        let mut servers: Vec<_> =
            (1..=4).map(|node| candidate(node, (node % 2) as u8, 0)).collect();
        for _ in 0..200 {
            let plan = place(&servers, 1, 2).unwrap();
            for server in &mut servers {
                server.primaries += u64::from(plan[0][0] == server.server);
                server.replicas += u64::from(plan[0].contains(&server.server));
            }
        }
        let primaries: Vec<_> = servers.iter().map(|one| one.primaries).collect();
        assert!(primaries.iter().all(|assigned| (49..=51).contains(assigned)), "{primaries:?}");
    }

    #[test]
    fn replacement_prefers_untried_new_zone_least_loaded() {
        let live: Vec<_> = [(1, 0, 5), (2, 0, 0), (3, 1, 4), (4, 1, 3), (5, 2, 9)]
            .map(|(n, z, c)| candidate(n, z, c))
            .into();
        let of = |assigned: &[u32], tried: Option<u32>| {
            let server = |node: u32| live[node as usize - 1].server;
            let assigned: Vec<_> = assigned.iter().map(|&node| server(node)).collect();
            replacement(&live, &live, &assigned, tried.map(server)).map(|server| server.node.0)
        };
        assert_eq!(of(&[1], None), Some(4), "in zone 1 or 2");
        assert_eq!(of(&[1], Some(4)), Some(3));
        assert_eq!(of(&[1, 3], None), Some(5));
        assert_eq!(of(&[1, 3, 5], None), Some(2), "no zone is left");
        assert_eq!(of(&[1, 2, 3, 4, 5], None), None);
        assert_eq!(of(&[1, 2, 3, 4], Some(5)), Some(5), "a tried server is better than none");
    }

    #[test]
    fn backups_of_one_primary_are_spread_evenly() {
        let servers: Vec<_> = (1..=4).map(|node| candidate(node, 0, 0)).collect();
        let plan = place(&servers, 48, 2).unwrap();
        for primary in &servers {
            let backups = plan
                .iter()
                .filter(|assigned| assigned[0] == primary.server)
                .map(|assigned| &assigned[1]);
            let mut counts = count(&servers, backups);
            counts.remove(&primary.server);
            assert!(spread(&counts) <= 1, "{counts:?}");
        }
    }

    #[test]
    fn the_largest_job_is_placed() {
        let servers: Vec<_> = (1..=7).map(|node| candidate(node, (node % 2) as u8, 0)).collect();
        assert_eq!(place(&servers, 65_536, 3).unwrap().len(), 65_536);
    }
}
