//! Builds the cluster overview for operators and tools.

use std::sync::Arc;

use downpour_checkpoint::store::Location;
use downpour_core::id::ShardId;
use downpour_core::protocol::task_queue::{TaskQueue, is_straggling};
use downpour_core::routing::ShardRoute;
use downpour_proto::{convert, v1};
use parking_lot::Mutex;

use super::Service;
use crate::leader::liveness::Liveness;
use crate::state::members::Member;
use crate::state::{Cluster, Job, Node, ServerStatus};

/// Returns why the job's scheduled checkpoints are failing, if they are.
pub(super) fn checkpoint_problem(job: &Job, liveness: &Mutex<Liveness>) -> Option<String> {
    let schedule = job.checkpoints.schedule.as_ref().filter(|schedule| schedule.is_enabled())?;
    let open = job.view.requests.checkpoint.as_ref().filter(|open| open.uri == schedule.uri);
    let retried = open.and_then(|open| {
        let mut failures = liveness.lock().file_failures(&job.view).into_iter();
        failures.find(|failure| failure.checkpoint == open.checkpoint)
    });
    retried.map(|failure| failure.problem).or_else(|| {
        let location = job.checkpoints.location(&schedule.uri)?;
        let failed = location.failed.as_ref().filter(|one| !one.canceled && !one.gave_way)?;
        let is_last = location.complete.iter().all(|other| other.created_ms < failed.created_ms);
        is_last.then(|| failed.error.clone())
    })
}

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
        let job_status = |job: &Arc<Job>| {
            let task_queue = cluster.task_queues.get(&job.view.job);
            v1::JobStatus {
                view: Some(job.view.as_ref().into()),
                sessions: sessions(job, task_queue, &liveness),
                reports: reports(job, &liveness).collect(),
                ..summary(job, task_queue, &liveness)
            }
        };
        v1::GetClusterResponse {
            version: cluster.version,
            members: self.group.current_members(cluster).list.into_iter().map(member).collect(),
            nodes: cluster.nodes.values().map(|node| (&node.view).into()).collect(),
            jobs: cluster.jobs.values().map(job_status).collect(),
            loads: cluster.nodes.values().map(load).collect(),
            scratch_location: self.scratch.as_ref().map_or("", Location::uri).into(),
        }
    }

    /// Returns the brief status of one job, which every worker reads several times.
    pub(super) fn brief_reply(
        &self,
        cluster: &Cluster,
        request: &v1::GetClusterRequest,
    ) -> v1::GetClusterResponse {
        let job_status = |job: &Arc<Job>| {
            let is_alive = |server| cluster.server_status(server) == ServerStatus::Alive;
            let is_down =
                |(_, route): &(ShardId, &ShardRoute)| !route.primary.is_some_and(is_alive);
            let routes = (0..).map(ShardId).zip(&job.view.shards);
            let view = convert::job_view(&job.view, routes.filter(is_down));
            let view = Some(v1::JobView { sessions: None, ..view });
            let task_queue = cluster.task_queues.get(&job.view.job);
            let liveness = self.liveness.lock();
            let mut status = v1::JobStatus {
                view,
                life: job.life.clone(),
                cluster: cluster.id,
                claims: convert::lifecycle::claim_records(&job.claims.without_claimants()),
                run: request.run.and_then(|query| cluster.run_status(job, query)),
                ..summary(job, task_queue, &liveness)
            };
            if job.view.requests.restore.is_some() {
                status.loaded_shards = liveness.loaded_shards(&job.view);
            }
            if let Some(queue) = task_queue.filter(|_| request.run.is_some_and(|run| run.cursors)) {
                let positions = queue.positions().into_iter();
                status.cursors =
                    positions.map(|(id, position)| (id, position.cursor.to_string())).collect();
            }
            if request.with_sessions {
                status.sessions = sessions(job, task_queue, &liveness);
            }
            status
        };
        let named = cluster.jobs.values().filter(|job| job.view.spec.name == request.brief_job);
        let jobs = named.map(job_status).collect();
        v1::GetClusterResponse { version: cluster.version, jobs, ..Default::default() }
    }
}

fn sessions(
    job: &Job,
    task_queue: Option<&Arc<TaskQueue>>,
    liveness: &Liveness,
) -> Vec<v1::SessionView> {
    let step_us = |number| liveness.progress(number).map_or(0, |own| own.step_p95_us);
    let mut steps_us = Vec::from_iter(job.sessions.keys().map(|&number| step_us(number)));
    steps_us.retain(|&us| us > 0);
    steps_us.sort_unstable();
    let sessions = job.sessions.iter().map(|(&number, session)| {
        let holder = task_queue.and_then(|task_queue| task_queue.leases(number));
        v1::SessionView {
            session: number.0,
            name: session.name.clone(),
            kind: session.kind.into(),
            progress: liveness.progress(number),
            renewals: liveness.renewals(number),
            tasks_leased: holder.map_or(0, |one| one.started.len() + one.ahead.len()) as u32,
            tasks_done: holder.map_or(0, |one| one.done),
            slow: is_straggling(step_us(number), &steps_us),
            tasks_started: holder.map_or(0, |one| one.started.len()) as u32,
        }
    });
    sessions.collect()
}

fn reports(job: &Job, liveness: &Liveness) -> impl Iterator<Item = v1::ShardReport> {
    let routes = (0..).map(ShardId).zip(&job.view.shards).filter(|(_, route)| !route.lost());
    routes.filter_map(|(shard, _)| liveness.last_report(job.view.job, shard))
}

/// Returns a job's status without its view, sessions and reports.
fn summary(job: &Job, task_queue: Option<&Arc<TaskQueue>>, liveness: &Liveness) -> v1::JobStatus {
    let checkpoints = &job.checkpoints;
    v1::JobStatus {
        properties: job.properties.clone().into_iter().collect(),
        file_failures: liveness.file_failures(&job.view),
        saved_shards: checkpoints.open.as_ref().map_or(0, |open| open.saved.len() as u32),
        checkpoints: Some(without_files(checkpoints)),
        task_queue: task_queue.map(|task_queue| task_queue.as_ref().into()),
        ..v1::JobStatus::default()
    }
}

/// Returns the checkpoint status without the open checkpoint's bulky details. The response has only
/// the number of saved shards.
fn without_files(checkpoints: &v1::JobCheckpoints) -> v1::JobCheckpoints {
    let open = checkpoints.open.as_ref().map(|open| v1::OpenCheckpoint {
        saved: Vec::new(),
        initialized: Vec::new(),
        properties: Vec::new(),
        task_queue: None,
        claims: Vec::new(),
        consistency: None,
        chain: open.chain.clone(),
        created_ms: open.created_ms,
        clock: open.clock,
        writer_epoch: open.writer_epoch,
        barrier_timeout_ms: open.barrier_timeout_ms,
        awaited: open.awaited.clone(),
        is_automatic: open.is_automatic,
        spec: open
            .spec
            .as_ref()
            .map(|spec| v1::CheckpointSpec { newer_than: Vec::new(), ..spec.clone() }),
    });
    v1::JobCheckpoints {
        current_at_restore: checkpoints.current_at_restore.clone(),
        is_as_restored: checkpoints.is_as_restored,
        resume_uri: checkpoints.resume_uri.clone(),
        open,
        complete: checkpoints.complete.clone(),
        failed: checkpoints.failed.clone(),
        schedule: checkpoints.schedule.clone(),
        locations: checkpoints.locations.clone(),
        stopped: checkpoints.stopped.clone(),
    }
}
