//! RPCs through which workers get tasks from their job's task queue.

use std::time::{Duration, Instant};

use downpour_core::id::{JobId, SessionId};
use downpour_core::protocol::task_queue::Advance;
use downpour_proto::v1;
use tonic::Status;

use super::{Service, wakeup_interval};
use crate::state::Cluster;
use crate::state::command::{self, Body};

impl Service {
    pub(super) async fn define_task_queue(
        &self,
        request: v1::DefineTaskQueueRequest,
    ) -> Result<v1::DefineTaskQueueResponse, Status> {
        let job = command::job(request.job)?;
        self.propose(Body::DefineTaskQueue(request)).await?;
        let cluster = self.handle.cluster();
        let task_queue = cluster.task_queues.get(&job).map(|task_queue| task_queue.as_ref().into());
        Ok(v1::DefineTaskQueueResponse { task_queue })
    }

    /// Advances the task queue. A request that would change nothing is served as a read, and waits
    /// up to `wait_ms` for an update.
    pub(super) async fn advance_task_queue(
        &self,
        request: v1::AdvanceTaskQueueRequest,
    ) -> Result<v1::AdvanceTaskQueueResponse, Status> {
        let job = command::job(request.job)?;
        let session = command::session(request.session)?;
        let mut advance = Advance::try_from(request.clone())?;
        if !advance.done.is_empty() {
            self.liveness.lock().record_task(session, Instant::now());
        }
        // A proposal that will be ignored is no reason for a commit.
        advance.stream.proposal.take_if(|_| !self.handle.cluster().may_cut(job));
        let task_request = TaskRequest { job, session, generation: request.generation, advance };
        let wait = Duration::from_millis(request.wait_ms);
        if task_request.update(&self.handle.cluster()) == Update::None {
            let cluster = self.read().await?;
            if task_request.update(&cluster) == Update::None && !wait.is_zero() {
                self.wait_for_update(&task_request, wait).await;
            }
        }
        if task_request.update(&self.handle.cluster()) != Update::Commit {
            self.read().await?;
        }
        // Check again, because the earlier checks may have used stale state. The worker assumes
        // that its report was recorded.
        if task_request.update(&self.handle.cluster()) == Update::Commit {
            self.propose(Body::AdvanceTaskQueue(request)).await?;
        }
        Ok(task_request.response(&self.handle.cluster()))
    }

    async fn wait_for_update(&self, task_request: &TaskRequest, wait: Duration) {
        let mut changes = self.handle.watch_cluster();
        let update = async {
            loop {
                let cluster = changes.borrow_and_update().clone();
                if task_request.update(&cluster) != Update::None {
                    return;
                }
                let task_queue = cluster.task_queues.get(&task_request.job);
                let interval = wakeup_interval(task_queue.map_or(0, |one| one.worker_count()));
                drop(cluster);
                if !interval.is_zero() {
                    tokio::time::sleep(interval).await;
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = update => {}
            () = tokio::time::sleep(wait) => {}
            () = self.stop.cancelled() => {}
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Update {
    /// The request would change nothing.
    None,
    /// The request would change the task queue, or the session is closed, which applying the
    /// command reports.
    Commit,
    /// All tasks are done, the worker refers to another generation or validation phase, or it may
    /// now stop the job.
    Respond,
}

struct TaskRequest {
    job: JobId,
    session: SessionId,
    generation: u64,
    advance: Advance,
}

impl TaskRequest {
    fn is_open(&self, cluster: &Cluster) -> bool {
        cluster.job(self.job).is_some_and(|job| job.sessions.contains_key(&self.session))
    }

    fn update(&self, cluster: &Cluster) -> Update {
        let task_queue = cluster.task_queues.get(&self.job);
        match task_queue.filter(|task_queue| task_queue.generation() == self.generation) {
            _ if !self.is_open(cluster) => Update::Commit,
            None => Update::Respond,
            Some(task_queue) if task_queue.would_change(self.session, &self.advance) => {
                Update::Commit
            }
            Some(task_queue) if task_queue.is_finished() => Update::Respond,
            // A worker that hangs gives up its tasks only if the queue knows of another one.
            Some(queue) if self.advance.waiting && queue.leases(self.session).is_none() => {
                Update::Commit
            }
            Some(task_queue) if task_queue.validation().phase != self.advance.validation.phase => {
                Update::Respond
            }
            Some(queue)
                if self.advance.validation.wants_stop
                    && queue.validation().is_turn_of(self.session) =>
            {
                Update::Respond
            }
            Some(_) => Update::None,
        }
    }

    fn response(&self, cluster: &Cluster) -> v1::AdvanceTaskQueueResponse {
        let Some(task_queue) = cluster.task_queues.get(&self.job) else {
            return v1::AdvanceTaskQueueResponse::default();
        };
        let revision = self.advance.stream.revision;
        v1::AdvanceTaskQueueResponse {
            view_version: cluster.job(self.job).map_or(0, |job| job.view.version),
            ..v1::AdvanceTaskQueueResponse::new(task_queue, self.session, revision)
        }
    }
}
