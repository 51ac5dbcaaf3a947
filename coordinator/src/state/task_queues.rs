//! The jobs' task queues (docs/internals/protocol.md 7.7). This module creates, replaces and
//! captures them; [`TaskQueue`] assigns the tasks.

use std::sync::Arc;

use downpour_core::id::{JobId, SessionId};
use downpour_core::model::spec::Variable;
use downpour_core::protocol::marks;
use downpour_core::protocol::task_queue::{
    Advance, CURSOR_BYTES_MAX, Plan, RUNS_MAX, RunKey, TaskQueue, Visit, unversioned,
};
use downpour_proto::v1;
use prost::Message as _;

use super::size::{RUN_BYTES, task_queue_bytes};
use super::{Cluster, Job, Outcome, Rejection, Reply, State};

/// The number of runs that may begin while a checkpoint is saved. A shard that is saved last must
/// still have the marks of all of them.
const UNSAVED_RUNS_MAX: usize = marks::RUNS_MAX - marks::UNFINISHED_RUNS_MAX;

impl State {
    /// Defines the job's task queue and lists its run, unless the job has moved on from that run.
    pub(super) fn enter_run(
        &mut self,
        id: JobId,
        session: SessionId,
        plan: Plan,
        visit: Option<Visit>,
    ) -> Outcome {
        check_worker(self.job(id)?, session)?;
        if let Some((task_queue, visit)) = self.cluster.task_queues.get(&id).zip(visit) {
            if task_queue.has_moved_past(&plan, visit) {
                return Err(Rejection::Conflict("the job has moved on from this data".into()));
            }
            let key = plan.run_key(visit.number);
            if !task_queue.runs().has_room_for(key) {
                return Err(Rejection::FailedPrecondition(format!(
                    "the job has trained on {RUNS_MAX} datasets, and cannot remember another; \
                     warm-start a new job from its checkpoint, which skips them too"
                )));
            }
            if task_queue.runs().current != Some(key) {
                self.check_size_limit(RUN_BYTES)?;
            }
        }
        let reply = self.define_task_queue(id, plan)?;
        if let Some((task_queue, visit)) = self.cluster.task_queues.get_mut(&id).zip(visit) {
            Arc::make_mut(task_queue).name_run(visit);
        }
        Ok(reply)
    }

    /// Defines the job's task queue. A worker with the same plan joins the existing queue. A
    /// different plan replaces it only if the queue is finished or untouched.
    fn define_task_queue(&mut self, id: JobId, plan: Plan) -> Outcome {
        if let Some(task_queue) = self.cluster.task_queues.get_mut(&id) {
            let differences = task_queue.plan().differences(&plan);
            if differences.is_empty() {
                if plan.epochs > task_queue.plan().epochs {
                    Arc::make_mut(task_queue).extend(plan.epochs);
                }
                self.resize_tasks(id, &plan);
                return Ok(Reply::Done);
            }
            check_may_leave_stream(task_queue, &differences)?;
            let is_midway = !task_queue.is_finished() && !task_queue.is_untouched();
            if is_midway && task_queue.stream().is_none() {
                let epoch = task_queue.epoch() + 1;
                let epochs = task_queue.plan().epochs;
                return Err(Rejection::AlreadyExists(format!(
                    "the job is in epoch {epoch} of {epochs} on a different data set: {}",
                    differences.join("; ")
                )));
            }
        }
        self.check_size_limit(task_queue_bytes(&plan))?;
        let task_queue = match self.cluster.task_queues.get(&id) {
            Some(previous) => previous.followed_by(plan),
            None => TaskQueue::new(plan, 0),
        };
        if task_queue.earlier_position_bytes() > CURSOR_BYTES_MAX {
            let problem = "the job cannot remember its position in yet another stream; \
                           warm-start a new job from it";
            return Err(Rejection::FailedPrecondition(problem.into()));
        }
        if task_queue.unfinished_runs().len() > marks::UNFINISHED_RUNS_MAX {
            let problem = "the job cannot remember the unfinished tasks of yet another stream; \
                           first train this one to its end, with `follow` turned off";
            return Err(Rejection::FailedPrecondition(problem.into()));
        }
        self.set_task_queue(id, Some(task_queue));
        self.revise_variables(id, Variable::start_new_data);
        // No checkpoint contains any task of the new queue.
        self.recount_saved_tasks(id, |_| 0);
        Ok(Reply::Done)
    }

    /// Fits the tasks to the batch size of `plan`, if the current epoch has not begun.
    fn resize_tasks(&mut self, id: JobId, plan: &Plan) {
        let is_due = |task_queue: &Arc<TaskQueue>| task_queue.can_resize_tasks(plan);
        if self.cluster.task_queues.get(&id).is_some_and(is_due)
            && self.check_size_limit(task_queue_bytes(plan)).is_ok()
            && let Some(task_queue) = self.cluster.task_queues.get_mut(&id)
        {
            let tasks_before = u64::from(task_queue.plan().tasks);
            Arc::make_mut(task_queue).resize_tasks(plan);
            let recount = |saved: u64| (saved / tasks_before).saturating_mul(plan.tasks.into());
            self.recount_saved_tasks(id, recount);
        }
    }

    /// Changes the number of completed tasks that the job's latest checkpoints count as having.
    fn recount_saved_tasks(&mut self, id: JobId, recount: impl Fn(u64) -> u64) {
        let v1::JobCheckpoints { complete, locations, .. } = &mut self.job_mut(id).checkpoints;
        let completed = locations.iter_mut().filter_map(|location| location.complete.as_mut());
        for complete in completed.chain(complete) {
            complete.tasks_done = recount(complete.tasks_done);
        }
    }

    /// Applies a worker's request to the task queue. A request for another generation is ignored.
    pub(super) fn advance_task_queue(
        &mut self,
        id: JobId,
        session: SessionId,
        generation: u64,
        mut request: Advance,
    ) -> Outcome {
        check_worker(self.job(id)?, session)?;
        request.stream.proposal.take_if(|_| !self.cluster.may_cut(id));
        let task_queue = self.cluster.task_queues.get_mut(&id);
        let Some(task_queue) = task_queue.filter(|queue| queue.generation() == generation) else {
            return Ok(Reply::Done);
        };
        let revision = |queue: &TaskQueue| queue.stream().map(|stream| stream.revision);
        let breach = |queue: &TaskQueue| queue.stream()?.quality.breach.clone();
        let doubt = |queue: &TaskQueue| queue.stream()?.quality.doubt.clone();
        let was_finished = task_queue.is_finished();
        let was_breached = breach(task_queue).is_some();
        let was_doubted = doubt(task_queue).is_some();
        let revision_before = revision(task_queue);
        Arc::make_mut(task_queue).advance(session, &request);
        let task_queue = Arc::clone(task_queue);
        if revision(&task_queue) != revision_before {
            self.capture_new_tasks(id);
        }
        if let Some(breach) = breach(&task_queue).filter(|_| !was_breached) {
            let name = &self.job(id)?.view.spec.name;
            let text = format!("the checkpoints of job {name} are withheld, because {breach}");
            self.record_event("checkpoint", text);
        } else if doubt(&task_queue).is_some() != was_doubted {
            let name = &self.job(id)?.view.spec.name;
            let text = match doubt(&task_queue) {
                Some(doubt) => format!("job {name} is in doubt, because {}", doubt.reason),
                None => format!("good windows have ended the doubt about job {name}"),
            };
            self.record_event("checkpoint", text);
        }
        // A run whose training is discarded must not age the rows of the model before it.
        let validation = task_queue.validation();
        let is_discarded = validation.restore_due && validation.best_is_start;
        if task_queue.is_finished() && !was_finished && !is_discarded {
            let mut data = unversioned(&task_queue.plan().data).to_owned();
            // Each run on a stream has other data, unless it has found nothing new.
            data.extend(task_queue.stream().map(|stream| stream.tasks.to_string()));
            self.revise_variables(id, |variable| variable.finish_run(&data));
        }
        Ok(Reply::Done)
    }

    /// Replaces or removes the job's task queue. The new queue has a new generation and no leased
    /// tasks.
    pub(super) fn set_task_queue(&mut self, id: JobId, task_queue: Option<TaskQueue>) {
        let generation = self.cluster.version;
        let task_queue =
            task_queue.map(|task_queue| Arc::new(task_queue.without_leases(generation)));
        match task_queue {
            Some(task_queue) => self.cluster.task_queues.insert(id, task_queue),
            None => self.cluster.task_queues.remove(&id),
        };
    }

    /// Returns a closing session's tasks to the queue. A worker that stops has handed them over.
    pub(super) fn release_tasks(&mut self, id: JobId, session: SessionId) {
        let task_queue = self.cluster.task_queues.get_mut(&id);
        if let Some(task_queue) =
            task_queue.filter(|task_queue| task_queue.leases(session).is_some())
        {
            Arc::make_mut(task_queue).release_failed(session);
        }
    }
}

impl Cluster {
    /// Answers a worker's question about the job's runs.
    pub(crate) fn run_status(&self, job: &Job, query: v1::RunQuery) -> Option<v1::RunStatus> {
        let runs = self.task_queues.get(&job.view.job)?.runs();
        let plan = query.name.and_then(|name| runs.plans.get(&name)).copied();
        let key = plan.or_else(|| query.run.map(RunKey));
        let awaits_checkpoint = job.unsaved_checkpoint().is_some_and(|open| {
            let captured = open.task_queue.as_ref().and_then(|record| record.runs.as_ref());
            runs.left.len() >= captured.map_or(0, |saved| saved.left.len()) + UNSAVED_RUNS_MAX
        });
        Some(v1::RunStatus {
            is_left: key.is_some_and(|key| runs.left.contains(&key)),
            is_current: key.is_some() && key == runs.current,
            plan: plan.map(|plan| plan.0),
            awaits_checkpoint,
        })
    }

    /// Returns the task queue as a checkpoint stores it, without leases.
    pub(super) fn captured_task_queue(&self, id: JobId) -> Option<v1::TaskQueueRecord> {
        let task_queue = self.task_queues.get(&id)?;
        Some((&task_queue.without_leases(0)).into())
    }

    pub(super) fn captured_task_queue_bytes(&self, id: JobId) -> usize {
        self.captured_task_queue(id).map_or(0, |task_queue| task_queue.encoded_len())
    }
}

fn check_may_leave_stream(task_queue: &TaskQueue, differences: &[String]) -> Result<(), Rejection> {
    let Some(stream) = task_queue.stream() else { return Ok(()) };
    if let Some(reason) = stream.quality.objection() {
        return Err(Rejection::FailedPrecondition(format!(
            "the job's checkpoints are withheld, because {reason}; run `psctl checkpoint accept` \
             or restore an earlier one before training on other data"
        )));
    }
    let (leased, _) = task_queue.leased_and_pending();
    if task_queue.is_finished() || task_queue.is_untouched() || (stream.may_leave && leased == 0) {
        return Ok(());
    }
    Err(Rejection::AlreadyExists(format!(
        "the job follows a stream, and can leave it only after a run that stops at its end, or \
         after `psctl stream leave`: {}",
        differences.join("; ")
    )))
}

fn check_worker(job: &Job, session: SessionId) -> Result<(), Rejection> {
    match job.sessions.get(&session) {
        Some(open) if open.kind == v1::SessionKind::Worker => Ok(()),
        Some(_) => {
            let problem =
                format!("session {session} is not a worker session and cannot take tasks");
            Err(Rejection::FailedPrecondition(problem))
        }
        None => {
            let problem = format!("job {} has no open session {session}", job.view.job);
            Err(Rejection::NotFound(problem))
        }
    }
}
