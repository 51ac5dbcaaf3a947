//! Builds the cluster overview for operators and tools.

use std::sync::Arc;

use downpour_core::id::ShardId;
use downpour_core::protocol::task_queue::TaskQueue;
use downpour_proto::v1;

use super::Service;
use crate::leader::liveness::Liveness;
use crate::state::members::Member;
use crate::state::{Cluster, Job, Node};

impl Service {
    pub(super) fn cluster_reply(&self, cluster: &Cluster) -> v1::GetClusterResponse {
        let status = self.handle.status();
        let member = |(id, member): (u64, Member)| {
            let replication =
                status.members.iter().find(|one| one.id == id).copied().unwrap_or_default();
            v1::MemberView {
                id,
                address: member.address,
                leader: status.leader == Some(id),
                term: status.term,
                matched: replication.matched,
                learner: !member.voter,
                reachable: replication.reachable,
            }
        };
        let liveness = self.liveness.lock();
        let load = |node: &Arc<Node>| v1::NodeStatus {
            server: Some(node.view.server.into()),
            load: liveness.load(node.view.server),
        };
        let jobs = cluster.jobs.iter();
        v1::GetClusterResponse {
            version: cluster.version,
            members: self.group.current_members(cluster).list.into_iter().map(member).collect(),
            nodes: cluster.nodes.values().map(|node| (&node.view).into()).collect(),
            jobs: jobs
                .map(|(id, job)| job_status(job, cluster.task_queues.get(id), &liveness))
                .collect(),
            loads: cluster.nodes.values().map(load).collect(),
        }
    }
}

fn job_status(
    job: &Job,
    task_queue: Option<&Arc<TaskQueue>>,
    liveness: &Liveness,
) -> v1::JobStatus {
    let id = job.view.job;
    let sessions = job.sessions.iter().map(|(&number, session)| {
        let holder = task_queue.and_then(|task_queue| task_queue.leases(number));
        v1::SessionView {
            session: number.0,
            name: session.name.clone(),
            kind: session.kind.into(),
            progress: liveness.progress(number),
            tasks_leased: holder.map_or(0, |one| one.started.len() + one.ahead.len()) as u32,
            tasks_done: holder.map_or(0, |one| one.done),
            slow: task_queue.is_some_and(|task_queue| task_queue.is_straggler(number)),
            tasks_started: holder.map_or(0, |one| one.started.len()) as u32,
        }
    });
    let reports = (0..)
        .map(ShardId)
        .zip(&job.view.shards)
        .filter(|(_, route)| !route.lost())
        .filter_map(|(shard, _)| liveness.last_report(id, shard));
    let checkpoints = &job.checkpoints;
    v1::JobStatus {
        view: Some((&job.view).into()),
        labels: job.labels.clone().into_iter().collect(),
        sessions: sessions.collect(),
        reports: reports.collect(),
        file_failures: liveness.file_failures(&job.view),
        saved_shards: checkpoints.open.as_ref().map_or(0, |open| open.saved.len() as u32),
        checkpoints: Some(without_files(checkpoints)),
        task_queue: task_queue.map(|task_queue| task_queue.as_ref().into()),
    }
}

/// Returns the checkpoint status without the open checkpoint's bulky details. The response has only
/// the number of saved shards.
fn without_files(checkpoints: &v1::JobCheckpoints) -> v1::JobCheckpoints {
    let open = checkpoints.open.as_ref().map(|open| v1::OpenCheckpoint {
        saved: Vec::new(),
        initialized: Vec::new(),
        labels: Vec::new(),
        task_queue: None,
        consistency: None,
        chain: open.chain.clone(),
        created_ms: open.created_ms,
        clock: open.clock,
        barrier_timeout_ms: open.barrier_timeout_ms,
        awaited: open.awaited.clone(),
        spec: open
            .spec
            .as_ref()
            .map(|spec| v1::CheckpointSpec { newer_than: Vec::new(), ..spec.clone() }),
    });
    v1::JobCheckpoints {
        open,
        complete: checkpoints.complete.clone(),
        failed: checkpoints.failed.clone(),
        schedule: checkpoints.schedule.clone(),
    }
}
