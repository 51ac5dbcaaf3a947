//! The entire cluster and its health.

use std::collections::BTreeMap;

use serde::Serialize;

use super::shard::shards;
use super::worker::workers;
use super::{Coordinator, Job, Load, LostPushes, Node, Shard, Worker};
use crate::v1;

/// The state of the entire cluster.
#[derive(Debug, Serialize)]
pub struct Cluster {
    /// Index in the coordinators' Raft log.
    pub version: u64,
    /// The members of the coordinator group.
    pub coordinators: Vec<Coordinator>,
    /// The parameter servers, sorted by name.
    pub nodes: Vec<Node>,
    /// All jobs.
    pub jobs: Vec<Job>,
    /// The shards of all jobs.
    #[serde(skip)]
    pub shards: Vec<Shard>,
    /// The sessions of all jobs.
    #[serde(skip)]
    pub workers: Vec<Worker>,
}

/// Something that is wrong with the cluster.
#[derive(Debug, Serialize)]
pub struct Problem {
    /// True if a part of a model is unavailable.
    pub critical: bool,
    /// A message that starts in lowercase and has no period.
    pub text: String,
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl From<v1::GetClusterResponse> for Cluster {
    fn from(response: v1::GetClusterResponse) -> Self {
        Self::new(&response)
    }
}

impl Cluster {
    /// Converts the leader's response.
    pub fn new(response: &v1::GetClusterResponse) -> Self {
        let views: BTreeMap<u32, &v1::NodeView> =
            response.nodes.iter().map(|node| (node.node, node)).collect();
        let names = views.iter().map(|(id, node)| (*id, node.name.as_str())).collect();
        let is_alive = |server: &v1::ServerRef| {
            let node = views.get(&server.node);
            node.is_some_and(|node| node.alive && node.incarnation == server.incarnation)
        };
        let shards = response.jobs.iter().flat_map(|job| shards(job, &names, is_alive));
        let shards: Vec<Shard> = shards.collect();
        // The dashboard converts every two seconds, so no server scans all shards.
        let mut hosted: BTreeMap<&str, Vec<&Shard>> = BTreeMap::new();
        for shard in &shards {
            for name in shard.primary.iter().chain(shard.backups()).chain(&shard.learner) {
                let own = hosted.entry(name).or_default();
                // A restarted server can be a learner while its old replica is still listed.
                if !own.last().is_some_and(|last| std::ptr::eq(*last, shard)) {
                    own.push(shard);
                }
            }
        }
        let node = |node: &v1::NodeView| {
            let server = v1::ServerRef { node: node.node, incarnation: node.incarnation };
            let status = response.loads.iter().find(|one| one.server == Some(server));
            let load = status.and_then(|status| status.load).map(Load::from).unwrap_or_default();
            Node::new(node, load, hosted.get(node.name.as_str()).map_or(&[], Vec::as_slice))
        };
        let mut nodes: Vec<Node> = response.nodes.iter().map(node).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let coordinators = response.members.iter().cloned().map(|member| {
            let v1::MemberView { id, address, leader, term, matched, learner, reachable } = member;
            Coordinator { id, address, leader, term, matched, learner, reachable }
        });
        Self {
            version: response.version,
            coordinators: coordinators.collect(),
            nodes,
            jobs: response.jobs.iter().filter_map(|job| Job::new(job, &shards)).collect(),
            workers: response.jobs.iter().flat_map(workers).collect(),
            shards,
        }
    }

    /// Returns the pushes of open sessions that a rollback of `shard` discarded.
    pub fn rolled_back(&self, shard: &Shard) -> Vec<LostPushes<'_>> {
        let Shard { job, shard, .. } = shard;
        let workers = self.workers.iter().filter(|worker| worker.job == *job);
        let lost = workers.flat_map(move |worker| {
            let Worker { name, session, rolled_back, .. } = worker;
            let own = rolled_back.iter().filter(move |pushes| pushes.shard == *shard);
            own.map(move |pushes| LostPushes { worker: name, session: *session, pushes })
        });
        lost.collect()
    }

    /// Returns the problems of the coordinators, the servers and the jobs, in that order.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut add = |critical, text| problems.push(Problem { critical, text });
        if !self.coordinators.iter().any(|member| member.leader) {
            add(false, "the coordinators have no leader".to_owned());
        }
        for member in self.coordinators.iter().filter(|member| !member.reachable) {
            add(false, format!("coordinator {} is unreachable", member.id));
        }
        for node in self.nodes.iter().filter(|node| !node.alive) {
            add(false, format!("node {} is dead", node.name));
        }
        let slow = self.nodes.iter().filter(|node| node.alive && node.admission == "slow");
        for Node { name, .. } in slow {
            let text = format!(
                "node {name} is much slower than its peers; check its link and its CPU. It gets \
                 shards again when it has recovered"
            );
            add(false, text);
        }
        for Node { name, load, .. } in self.nodes.iter().filter(|node| node.alive) {
            if load.disk.is_some_and(|disk| disk.full) {
                let text = format!(
                    "the disk of node {name} is full or cannot be written, so the node rejects new \
                     keys at its memory limit; add servers or disk space"
                );
                add(false, text);
            }
        }
        for job in &self.jobs {
            let Job { name, shards, lost_shards, under_replicated_shards, replicas, .. } = job;
            if *lost_shards > 0 {
                add(true, format!("job {name}: {lost_shards} of {shards} shards are lost"));
            }
            if *under_replicated_shards > 0 {
                let text = format!(
                    "job {name}: {under_replicated_shards} of {shards} shards have fewer than \
                     {replicas} in-sync replicas"
                );
                add(false, text);
            }
            let mut loading =
                self.shards.iter().filter(|shard| !shard.serves && shard.job == *name);
            if let Some((shard, failure)) =
                loading.find_map(|shard| Some((shard.shard, shard.file_failure.as_ref()?)))
            {
                add(false, format!("job {name}: shard {shard} cannot be loaded: {failure}"));
            }
            if let Some(withheld) = job.stream.as_ref().and_then(super::Stream::warning) {
                add(false, format!("job {name}: {withheld}"));
            }
            if let Some(unsaved) = &job.unsaved {
                add(false, format!("job {name}: {unsaved}"));
            }
        }
        problems
    }
}
