//! Where a job's stream meets its checkpoints (docs/internals/protocol.md 7.12 and 7.14).

use std::sync::Arc;

use downpour_core::id::{JobId, SessionId};
use downpour_core::protocol::quality::{Candidate, Quality};
use downpour_core::protocol::task_queue::{
    DEFINITIONS_BYTES_MAX, Plan, StreamChange, StreamSettings, StreamState, TASK_OVERHEAD_BYTES,
    TaskQueue, Visit,
};
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::v1;

use super::{Cluster, Job, Outcome, Rejection, Reply, State};

impl Job {
    /// Returns the open checkpoint while further pushes can still get into its files.
    pub(super) fn unsaved_checkpoint(&self) -> Option<&v1::OpenCheckpoint> {
        self.checkpoints.open.as_ref().filter(|open| open.saved.len() < self.view.shards.len())
    }

    /// Returns the location of the job's schedule, and its newest checkpoint there.
    pub(crate) fn scheduled_checkpoint(&self) -> Option<(&str, &str)> {
        let uri = &self.checkpoints.schedule.as_ref()?.uri;
        Some((uri, self.base(uri)?))
    }
}

impl Cluster {
    /// Returns the job's progress through its stream, if it reads one.
    #[must_use]
    pub fn stream(&self, id: JobId) -> Option<&StreamState> {
        self.task_queues.get(&id)?.stream()
    }

    /// Returns false while the job's open checkpoint could not record another task of its stream.
    #[must_use]
    pub fn may_cut(&self, id: JobId) -> bool {
        let Some(open) = self.job(id).and_then(Job::unsaved_checkpoint) else { return true };
        let run = self.task_queues.get(&id).map(|task_queue| task_queue.run());
        let captured = open.task_queue.as_ref().filter(|captured| Some(captured.run) == run);
        captured.and_then(|captured| captured.stream.as_ref()).is_some_and(|stream| {
            let bytes = |task: &v1::StreamTask| task.definition.len() + TASK_OVERHEAD_BYTES;
            stream.definitions.iter().map(bytes).sum::<usize>() < DEFINITIONS_BYTES_MAX
        })
    }

    /// Returns the job's task queue as it would be after an operator's change.
    pub(crate) fn changed_stream(
        &self,
        id: JobId,
        change: &StreamChange,
    ) -> Result<TaskQueue, Rejection> {
        let refuse = |problem| {
            Rejection::FailedPrecondition(format!("the job keeps its position, because {problem}"))
        };
        let known = self.task_queues.get(&id);
        let mut task_queue = TaskQueue::clone(known.ok_or_else(|| refuse("it reads no stream"))?);
        task_queue.change_stream(change).map_err(refuse)?;
        Ok(task_queue)
    }

    /// Returns the location, job and name of each checkpoint that is approved or may be next.
    pub(super) fn servable_checkpoints(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        let of_jobs = self.jobs.iter().filter_map(|(&id, job)| {
            let Quality { approved, candidates, .. } = &self.stream(id)?.quality;
            let uri = &job.checkpoints.schedule.as_ref()?.uri;
            let all = approved.iter().chain(candidates);
            Some(all.map(|candidate| (&**uri, &*job.view.spec.name, &*candidate.checkpoint)))
        });
        of_jobs.flatten()
    }
}

impl State {
    fn quality_mut(&mut self, id: JobId) -> Option<&mut Quality> {
        Arc::make_mut(self.cluster.task_queues.get_mut(&id)?).quality_mut()
    }

    /// Defines the job's task queue, and lets a worker continue a stream with its `settings`.
    pub(super) fn join_task_queue(
        &mut self,
        id: JobId,
        session: SessionId,
        plan: Plan,
        visit: Option<Visit>,
        StreamSettings { limits, start }: StreamSettings,
    ) -> Outcome {
        let known = self.cluster.task_queues.get(&id);
        let run_before = known.map(|task_queue| task_queue.run());
        let joined = known.filter(|task_queue| task_queue.plan().data == plan.data);
        if joined.zip(start.as_ref()).is_some_and(|(queue, start)| !queue.has_room_for(start)) {
            let problem = "the job cannot skip both its own ranges of the stream and those of its \
                           warm start; replace its own by one that covers them";
            return Err(Rejection::FailedPrecondition(problem.into()));
        }
        let reply = self.enter_run(id, session, plan, visit)?;
        let task_queue = &self.cluster.task_queues[&id];
        let Some(Quality { limits: before, breach, .. }) =
            task_queue.stream().map(|stream| &stream.quality)
        else {
            return Ok(reply);
        };
        let mut limits = limits.unwrap_or(*before);
        // A worker that has trained without a queue sets its limits after it has joined.
        let is_untrained = run_before != Some(task_queue.run()) && task_queue.totals().clock == 0;
        // Model servers have been using everything so far, and need a version to start with.
        if limits.is_set() && !before.is_set() && breach.is_none() && !is_untrained {
            self.approve_all(id);
        } else if before.is_set() && !limits.is_set() {
            // A notebook or an old pod must not open the gate for the workers that rely on it.
            if task_queue.worker_count() > task_queue.leases(session).iter().len() {
                limits = *before;
            } else {
                let name = &self.cluster.jobs[&id].view.spec.name;
                self.record_event(
                    "checkpoint",
                    format!("job {name} has no quality limit any more"),
                );
            }
        }
        if let Some(task_queue) = self.cluster.task_queues.get_mut(&id) {
            let task_queue = Arc::make_mut(task_queue);
            if visit.is_none_or(|visit| !visit.keeps_end) {
                task_queue.continue_stream();
            }
            if start.is_some_and(|start| task_queue.start_stream_at(start)) {
                self.capture_start(id);
            }
        }
        if let Some(quality) = self.quality_mut(id) {
            quality.set_limits(limits);
        }
        Ok(reply)
    }

    fn approve_all(&mut self, id: JobId) {
        let job = Arc::clone(&self.cluster.jobs[&id]);
        let tasks = self.cluster.stream(id).map_or(0, |stream| stream.tasks);
        if let Some(quality) = self.quality_mut(id) {
            quality.accept(tasks, job.scheduled_checkpoint().map(|(_, checkpoint)| checkpoint));
        }
    }

    pub(super) fn accept_quality(&mut self, id: JobId) -> Outcome {
        let name = &self.job(id)?.view.spec.name;
        if self.cluster.stream(id).is_none() {
            let problem = format!("job {name:?} reads no stream, so it withholds no checkpoint");
            return Err(Rejection::FailedPrecondition(problem));
        }
        self.record_event("checkpoint", format!("the checkpoints of job {name} were accepted"));
        self.approve_all(id);
        Ok(Reply::Done)
    }

    pub(super) fn change_stream(&mut self, id: JobId, change: &StreamChange) -> Outcome {
        let name = &self.job(id)?.view.spec.name;
        let task_queue = self.cluster.changed_stream(id, change)?;
        let action = match change {
            StreamChange::Skip(_) => "skips a range of",
            StreamChange::Seek(_) => "moves forward in",
            StreamChange::Rewind(_) => "repeats a part of",
            StreamChange::Leave => "may leave",
        };
        self.record_event("job", format!("job {name} {action} its stream"));
        self.cluster.task_queues.insert(id, task_queue.into());
        Ok(Reply::Done)
    }

    /// Puts the first position of a run into the open checkpoint, whose shards may get the marks of
    /// its tasks.
    fn capture_start(&mut self, id: JobId) {
        let Some(started) = self.cluster.captured_task_queue(id) else { return };
        let open = self.cluster.job(id).and_then(Job::unsaved_checkpoint);
        let captured = open.and_then(|open| open.task_queue.as_ref());
        if captured.is_some_and(|captured| captured.run == started.run)
            && let Some(open) = &mut self.job_mut(id).checkpoints.open
        {
            open.task_queue = Some(started);
        }
    }

    /// Adds the tasks that have just been cut to the open checkpoint. Its shards may get their
    /// marks, which are right only if a restored job trains the very same tasks.
    pub(super) fn capture_new_tasks(&mut self, id: JobId) {
        let is_saving = self.cluster.job(id).and_then(Job::unsaved_checkpoint).is_some();
        if !is_saving || planted(Bug::ForgetLateTasks) {
            return;
        }
        let task_queue = Arc::clone(&self.cluster.task_queues[&id]);
        let open = self.job_mut(id).checkpoints.open.as_mut();
        let Some(record) = open.and_then(|open| open.task_queue.as_mut()) else { return };
        let Some((captured, stream)) = record.stream.as_mut().zip(task_queue.stream()) else {
            return;
        };
        let new = stream.definitions.range(captured.tasks..).map(v1::StreamTask::from);
        captured.definitions.extend(new.map(|task| v1::StreamTask { is_replay: true, ..task }));
        captured.tasks = stream.tasks;
        captured.cursor = stream.cursor.to_string();
        captured.revision = stream.revision;
        captured.skip_until_ms = stream.skip_until_ms;
        captured.skipped_ranges = stream.skipped_ranges.iter().map(Into::into).collect();
        captured.is_ending = false;
        record.epoch = 0;
    }

    /// Offers the open checkpoint, which is complete, to the job's quality gate.
    pub(super) fn add_candidate(&mut self, id: JobId) {
        let Some(task_queue) = self.cluster.task_queues.get(&id) else { return };
        let v1::JobCheckpoints { open, schedule, .. } = &self.cluster.jobs[&id].checkpoints;
        let candidate = open.as_ref().zip(schedule.as_ref()).and_then(|(open, schedule)| {
            let spec = open.spec.as_ref().filter(|spec| spec.uri == schedule.uri)?;
            let captured = open.task_queue.as_ref().filter(|record| record.run == task_queue.run());
            let stream = captured.and_then(|record| record.stream.as_ref());
            let tasks = stream.map_or(0, |stream| stream.tasks);
            Some(Candidate { checkpoint: spec.checkpoint.clone(), tasks })
        });
        let done = task_queue.floor() as u32;
        if let Some((candidate, quality)) = candidate.zip(self.quality_mut(id)) {
            quality.add_candidate(candidate, done);
        }
    }
}
