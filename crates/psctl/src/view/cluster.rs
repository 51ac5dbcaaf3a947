//! The entire cluster and its health.

use std::collections::BTreeMap;

use downpour_proto::v1;
use serde::Serialize;

use super::shard::shards;
use super::worker::workers;
use super::{Coordinator, Job, Load, LostPushes, Node, Shard, Worker};

/// The state of the entire cluster.
#[derive(Debug, Serialize)]
pub(crate) struct Cluster {
    /// Index in the coordinators' Raft log.
    pub(crate) version: u64,
    pub(crate) coordinators: Vec<Coordinator>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) jobs: Vec<Job>,
    #[serde(skip)]
    pub(crate) shards: Vec<Shard>,
    #[serde(skip)]
    pub(crate) workers: Vec<Worker>,
}

impl From<v1::GetClusterResponse> for Cluster {
    fn from(response: v1::GetClusterResponse) -> Self {
        let names: BTreeMap<u32, &str> =
            response.nodes.iter().map(|node| (node.node, node.name.as_str())).collect();
        let is_alive = |server: &v1::ServerRef| {
            let same = |node: &&v1::NodeView| node.node == server.node;
            let node = response.nodes.iter().find(same);
            node.is_some_and(|node| node.alive && node.incarnation == server.incarnation)
        };
        let shards = response.jobs.iter().flat_map(|job| shards(job, &names, is_alive));
        let shards: Vec<Shard> = shards.collect();
        let load = |node: &v1::NodeView| {
            let server = v1::ServerRef { node: node.node, incarnation: node.incarnation };
            let status = response.loads.iter().find(|one| one.server == Some(server));
            status.and_then(|status| status.load).map(Load::from).unwrap_or_default()
        };
        let mut nodes: Vec<Node> =
            response.nodes.iter().map(|node| Node::new(node, load(node), &shards)).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let jobs = response.jobs.iter().filter_map(|job| Job::new(job, &shards)).collect();
        let workers = response.jobs.iter().flat_map(workers).collect();
        let coordinators = response.members.into_iter().map(|member| {
            let v1::MemberView { id, address, leader, term, matched, learner, reachable } = member;
            Coordinator { id, address, leader, term, matched, learner, reachable }
        });
        Self {
            version: response.version,
            coordinators: coordinators.collect(),
            nodes,
            jobs,
            shards,
            workers,
        }
    }
}

impl Cluster {
    /// Returns the pushes of open sessions that a rollback of `shard` discarded.
    pub(crate) fn rolled_back(&self, shard: &Shard) -> Vec<LostPushes<'_>> {
        let Shard { job, shard, .. } = shard;
        let workers = self.workers.iter().filter(|worker| worker.job == *job);
        let lost = workers.flat_map(move |worker| {
            let Worker { name, session, rolled_back, .. } = worker;
            let own = rolled_back.iter().filter(move |pushes| pushes.shard == *shard);
            own.map(move |pushes| LostPushes { worker: name, session: *session, pushes })
        });
        lost.collect()
    }

    /// Returns one message for each health problem.
    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if !self.coordinators.iter().any(|member| member.leader) {
            problems.push("the coordinators have no leader".to_owned());
        }
        let unreachable = self.coordinators.iter().filter(|member| !member.reachable);
        problems
            .extend(unreachable.map(|member| format!("coordinator {} is unreachable", member.id)));
        let dead = self.nodes.iter().filter(|node| !node.alive);
        problems.extend(dead.map(|node| format!("node {} is dead", node.name)));
        for job in &self.jobs {
            if job.lost_shards > 0 {
                problems.push(format!(
                    "job {}: {} of {} shards are lost",
                    job.name, job.lost_shards, job.shards
                ));
            }
            if job.under_replicated_shards > 0 {
                let Job { name, under_replicated_shards, shards, replicas, .. } = job;
                problems.push(format!(
                    "job {name}: {under_replicated_shards} of {shards} shards have fewer than \
                     {replicas} in-sync replicas"
                ));
            }
            let own = self.shards.iter().filter(|shard| shard.job == job.name && !shard.serves);
            if let Some((shard, failure)) =
                own.filter_map(|shard| Some((shard.shard, shard.file_failure.as_ref()?))).next()
            {
                problems
                    .push(format!("job {}: shard {shard} cannot be loaded: {failure}", job.name));
            }
            if let Some(unsaved) = &job.unsaved {
                problems.push(format!("job {}: {unsaved}", job.name));
            }
        }
        problems
    }
}
