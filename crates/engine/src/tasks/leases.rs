//! This worker's view of its leased tasks: what to request next, and what the reader may read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use downpour_core::protocol::task_queue::LEASED_MAX;
use downpour_proto::v1;

/// Number of tasks started ahead of the one being read, so that training continues while there is
/// no coordinator leader (docs/internals/protocol.md 9). It applies only while tasks are pending,
/// because no other worker can take a started task.
const STARTED_AHEAD: u32 = 2;
/// The most tasks that a fast worker starts ahead.
const STARTED_AHEAD_MAX: usize = 8;
/// The fewest tasks leased beyond the started ones. They tell the reader which shuffle buffer to
/// prefetch.
const LEASED_AHEAD: u32 = 2;

/// The lease state of one worker.
#[derive(Debug)]
pub(super) struct TaskLeases {
    generation: u64,
    epoch: u64,
    finished: bool,
    /// Whether the job had done the epochs of this loop before it began, and has further ones.
    is_overtaken: bool,
    /// The sequence number of the session's latest request, across all loops.
    request_seq: Arc<AtomicU64>,
    /// The sequence number of this loop's latest request. `answered` is that of the latest answered
    /// one.
    sequence: u64,
    answered: u64,
    /// Started tasks that the reader has not taken yet.
    queue: BTreeSet<u32>,
    /// Tasks being released, until the coordinators confirm it. The reader never gets them, even if
    /// the requests are lost.
    releasing: BTreeSet<u32>,
    /// Tasks that the reader has taken and that are not fully trained.
    open: BTreeSet<u32>,
    /// Completed tasks, until the coordinators confirm them.
    done: Vec<v1::TaskProgress>,
    /// Number of entries of `done` that the latest request reported.
    reported: usize,
    /// Tasks that are leased but not started. Other workers may take them.
    ahead: Vec<u32>,
    offsets: Vec<v1::TaskOffset>,
    has_pending: bool,
    buffer_tasks: u32,
    /// Number of tasks that this worker has completed recently.
    pace: u32,
    slow: bool,
    /// The latest sequence number at the time the reader started waiting.
    waiting_since: Option<u64>,
    /// True if the coordinators' latest response to a lease request gave this worker no task to
    /// read.
    none_available: bool,
    /// This loop's share of the current epoch's tasks, as of the latest response.
    own: TaskCounts,
    /// The share of all workers.
    all: TaskCounts,
}

#[derive(Clone, Copy, Debug, Default)]
struct TaskCounts {
    done: f64,
    leased: f64,
}

/// The result of the reader's request for a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grant {
    /// The task to read.
    Task { epoch: u64, position: u32 },
    /// All remaining tasks of the epoch are in progress, here or on other workers.
    NoneAvailable,
    /// The reader must wait for a response and try again.
    Wait,
    /// All epochs are complete.
    Finished,
}

/// The response is from a different task queue, so the worker cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TaskQueueChanged;

impl TaskLeases {
    /// Creates the state. The coordinators ignore requests whose sequence number does not increase,
    /// so all loops of a session share `request_seq`.
    pub(super) fn new(view: &v1::TaskQueueView, request_seq: &Arc<AtomicU64>) -> Self {
        let sequence = request_seq.load(Ordering::Relaxed);
        Self {
            request_seq: request_seq.clone(),
            generation: view.generation,
            epoch: view.epoch,
            finished: view.is_finished(),
            is_overtaken: false,
            sequence,
            answered: sequence,
            queue: BTreeSet::new(),
            releasing: BTreeSet::new(),
            open: BTreeSet::new(),
            done: Vec::new(),
            reported: 0,
            ahead: Vec::new(),
            offsets: Vec::new(),
            has_pending: view.pending > 0,
            buffer_tasks: view.plan.as_ref().map_or(1, |plan| plan.buffer_tasks),
            pace: 0,
            slow: false,
            waiting_since: None,
            none_available: false,
            own: TaskCounts::default(),
            all: TaskCounts { done: view.done.into(), leased: 0.0 },
        }
    }

    /// Leaves a loop without tasks if the job has gone beyond the `epochs` that it asks for.
    pub(super) fn finish_if_beyond(&mut self, view: &v1::TaskQueueView, epochs: u64) {
        let has_more = view.plan.as_ref().is_some_and(|plan| plan.epochs > epochs);
        self.is_overtaken = has_more && view.epoch >= epochs;
    }

    pub(super) fn is_finished(&self) -> bool {
        self.finished || self.is_overtaken
    }

    /// Returns the next task for the reader. If there is none, the next request asks for one.
    pub(super) fn take(&mut self) -> Grant {
        if self.is_finished() {
            return Grant::Finished;
        }
        if let Some(position) = self.queue.pop_first() {
            self.waiting_since = None;
            self.open.insert(position);
            return Grant::Task { epoch: self.epoch, position };
        }
        let since = *self.waiting_since.get_or_insert(self.sequence);
        // Trust only a response to a request sent after the reader started waiting.
        if self.none_available && self.answered > since {
            Grant::NoneAvailable
        } else {
            Grant::Wait
        }
    }

    /// Returns the tasks that [`TaskLeases::take`] will probably return, in order.
    pub(super) fn unread(&self) -> impl Iterator<Item = u32> {
        self.queue.iter().chain(&self.ahead).copied()
    }

    /// Returns the number of rows of a started task that earlier workers have trained.
    pub(super) fn offset(&self, position: u32) -> u64 {
        let found = self.offsets.iter().find(|offset| offset.position == position);
        found.map_or(0, |offset| offset.rows)
    }

    /// Records how many tasks this worker completes in the time of a few requests.
    pub(super) fn set_pace(&mut self, tasks: usize) {
        self.pace = tasks.min(STARTED_AHEAD_MAX) as u32;
    }

    /// Returns the number of started tasks to keep beyond those that the reader has.
    fn reserve(&self) -> u32 {
        if self.has_pending { self.pace.max(STARTED_AHEAD) } else { self.pace }
    }

    /// Marks a task as done once all its pushes are acknowledged.
    pub(super) fn done(&mut self, task: v1::TaskProgress) {
        if self.open.remove(&task.position) {
            self.done.push(task);
        }
    }

    /// Returns true if all taken tasks are trained and confirmed by the coordinators.
    pub(super) fn is_drained(&self) -> bool {
        self.open.is_empty() && self.done.is_empty()
    }

    /// Returns true if there are completed tasks to report.
    pub(super) fn has_unreported(&self) -> bool {
        !self.done.is_empty()
    }

    /// Returns true if the reader is waiting for a task.
    pub(super) fn is_reader_waiting(&self) -> bool {
        self.waiting_since.is_some() && self.queue.is_empty()
    }

    /// See [`Tasks::trained_by_others`](super::Tasks::trained_by_others). The others are assumed to
    /// be as far through their leased tasks as this worker is through its own.
    pub(super) fn trained_by_others(&self, epoch: u64, own: f64) -> f64 {
        if epoch != self.epoch {
            return 0.0;
        }
        let share = ((own - self.own.done) / self.own.leased.max(1.0)).clamp(0.0, 1.0);
        (self.all.done - self.own.done).max(0.0)
            + (self.all.leased - self.own.leased).max(0.0) * share
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the current epoch.
    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns true if the reader will soon run out of tasks and more may be available.
    pub(super) fn is_running_low(&self) -> bool {
        !self.is_finished()
            && !self.slow
            && self.reserve() > 0
            && self.queue.len() as u32 <= self.reserve() / 2
            && (!self.ahead.is_empty() || !self.none_available)
    }

    /// Returns true if the worker can only wait, for other workers or for its in-flight steps.
    pub(super) fn is_idle(&self) -> bool {
        let confirmed = self.waiting_since.is_some_and(|since| self.answered > since);
        confirmed && self.none_available && self.done.is_empty()
    }

    /// Builds the next request, which reports completed tasks and asks for new ones.
    pub(super) fn request(&mut self, step_us: u64, leave: bool) -> v1::AdvanceTaskQueueRequest {
        self.sequence = self.request_seq.fetch_add(1, Ordering::Relaxed) + 1;
        self.reported = self.done.len().min(LEASED_MAX as usize);
        // While a straggler has something to read, it releases the tasks that it has not begun.
        if self.slow && self.waiting_since.is_none() && !self.open.is_empty() {
            self.releasing.append(&mut self.queue);
        }
        let beyond = match (self.slow, self.waiting_since) {
            (false, None) => self.reserve(),
            (false, Some(_)) => self.reserve().max(1),
            // Request a task only if nothing is being released. A released task could be granted
            // again at once, and a delayed duplicate request would then revoke it while it is being
            // read.
            (true, Some(_)) if self.releasing.is_empty() => 1,
            (true, _) => 0,
        };
        // Prefetching starts late in the first shuffle buffer, because workers that are still
        // joining would take the second one.
        let ahead = (self.own.done as u32).min(self.buffer_tasks).max(LEASED_AHEAD);
        v1::AdvanceTaskQueueRequest {
            generation: self.generation,
            sequence: self.sequence,
            epoch: self.epoch,
            done: self.done[..self.reported].to_vec(),
            returned: self.releasing.iter().copied().collect(),
            started: self.open.len() as u32 + beyond,
            ahead: if self.slow { 0 } else { ahead },
            waiting: self.is_reader_waiting(),
            step_us,
            leave,
            ..v1::AdvanceTaskQueueRequest::default()
        }
    }

    /// Applies the response to the latest request.
    pub(super) fn apply_response(
        &mut self,
        response: &v1::AdvanceTaskQueueResponse,
    ) -> Result<(), TaskQueueChanged> {
        let view = response.task_queue.as_ref().filter(|view| view.generation == self.generation);
        let view = view.ok_or(TaskQueueChanged)?;
        let done =
            if view.epoch == self.epoch { self.own.done + self.reported as f64 } else { 0.0 };
        self.own =
            TaskCounts { done, leased: (response.started.len() + response.ahead.len()) as f64 };
        self.all = TaskCounts { done: view.done.into(), leased: view.leased.into() };
        self.done.drain(..self.reported);
        (self.reported, self.answered) = (0, self.sequence);
        if view.epoch != self.epoch {
            // The epoch has ended, so all its tasks are done.
            self.open.clear();
            self.done.clear();
        }
        self.epoch = view.epoch;
        self.finished = view.is_finished();
        let untrained = |position: &u32| {
            !self.open.contains(position) && self.done.iter().all(|done| done.position != *position)
        };
        self.queue = response.started.iter().copied().filter(untrained).collect();
        self.ahead.clone_from(&response.ahead);
        self.offsets.clone_from(&response.offsets);
        self.has_pending = view.pending > 0;
        self.slow = response.slow;
        // A worker at the limit of started tasks cannot start a leased one until it completes some.
        let full = self.open.len() >= LEASED_MAX as usize;
        // A request that releases tasks does not ask for any.
        let asked = std::mem::take(&mut self.releasing).is_empty();
        // Near the end of an epoch, a straggler's leased tasks are left to the others.
        let can_start_leased = !(self.ahead.is_empty() || full || self.slow);
        self.none_available = asked && self.queue.is_empty() && !can_start_leased;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::hash::mix64;
    use downpour_core::id::SessionId;
    use downpour_core::protocol::task_queue::{Advance, Plan, TaskQueue};

    use super::*;

    fn view(epoch: u64, pending: u32) -> v1::TaskQueueView {
        let plan = v1::TaskQueuePlan { tasks: 9, epochs: 2, ..Default::default() };
        v1::TaskQueueView { generation: 7, plan: Some(plan), epoch, pending, ..Default::default() }
    }

    fn response(
        epoch: u64,
        pending: u32,
        started: &[u32],
        ahead: &[u32],
    ) -> v1::AdvanceTaskQueueResponse {
        let started = started.to_vec();
        let ahead = ahead.to_vec();
        v1::AdvanceTaskQueueResponse {
            task_queue: Some(view(epoch, pending)),
            started,
            ahead,
            ..Default::default()
        }
    }

    fn done(position: u32) -> v1::TaskProgress {
        v1::TaskProgress { position, clock: 1, rows: 1 }
    }

    fn task(position: u32) -> Grant {
        Grant::Task { epoch: 0, position }
    }

    #[test]
    fn only_started_tasks_are_read_and_only_once() {
        let mut leases = TaskLeases::new(&view(0, 9), &Arc::default());
        assert_eq!(leases.take(), Grant::Wait);
        let request = leases.request(0, false);
        assert_eq!((request.sequence, request.started, request.ahead), (1, 2, 2));
        leases.apply_response(&response(0, 5, &[0, 1], &[2, 3])).unwrap();
        assert_eq!((leases.take(), leases.take(), leases.take()), (task(0), task(1), Grant::Wait));
        assert_eq!(leases.request(0, false).started, 4, "two are open");
        leases.apply_response(&response(0, 5, &[0, 1, 2, 3], &[])).unwrap();
        leases.done(done(0));
        assert_eq!(leases.take(), task(2));
        // The response to a request sent before the task was done still lists it.
        let request = leases.request(0, false);
        assert_eq!((request.done.len(), request.started), (1, 4));
        leases.done(done(1));
        leases.apply_response(&response(0, 5, &[1, 2, 3], &[])).unwrap();
        assert_eq!((leases.take(), leases.take()), (task(3), Grant::Wait));
        assert_eq!(leases.request(0, false).done, [done(1)]);
    }

    #[test]
    fn only_a_fresh_response_reports_no_tasks() {
        let mut leases = TaskLeases::new(&view(0, 9), &Arc::default());
        leases.request(0, false);
        leases.apply_response(&response(0, 0, &[], &[])).unwrap();
        assert_eq!(leases.take(), Grant::Wait, "the response predates the wait");
        assert!(
            leases.is_reader_waiting() && !leases.is_idle(),
            "the next request must not be delayed"
        );
        leases.request(0, false);
        leases.apply_response(&response(0, 0, &[], &[])).unwrap();
        assert!(leases.is_idle());
        assert_eq!((leases.take(), leases.take()), (Grant::NoneAvailable, Grant::NoneAvailable));
        leases.request(0, false);
        leases.apply_response(&response(1, 7, &[0, 1], &[])).unwrap();
        assert_eq!(leases.take(), Grant::Task { epoch: 1, position: 0 });
        leases.apply_response(&response(2, 0, &[], &[])).unwrap();
        assert_eq!(leases.take(), Grant::Finished);
    }

    #[test]
    fn lost_response_neither_loses_nor_repeats_a_task() {
        let mut leases = TaskLeases::new(&view(0, 9), &Arc::default());
        leases.request(0, false);
        leases.apply_response(&response(0, 5, &[0, 1], &[])).unwrap();
        leases.take();
        leases.done(done(0));
        assert_eq!(leases.request(0, false).done.len(), 1);
        // The response is lost.
        let again = leases.request(0, false);
        assert_eq!((again.done, again.sequence), (vec![done(0)], 3));
        leases.apply_response(&response(0, 5, &[1], &[])).unwrap();
        assert!(!leases.has_unreported());
        leases.done(done(0));
        assert!(!leases.has_unreported(), "the task is no longer open");
    }

    #[test]
    fn straggler_starts_a_task_only_when_it_has_none() {
        let mut leases = TaskLeases::new(&view(0, 9), &Arc::default());
        leases.request(0, false);
        let slow = v1::AdvanceTaskQueueResponse { slow: true, ..response(0, 5, &[0], &[]) };
        leases.apply_response(&slow).unwrap();
        leases.take();
        assert!(!leases.is_running_low());
        let request = leases.request(0, false);
        assert_eq!((request.started, request.ahead), (1, 0));
        leases.apply_response(&slow).unwrap();
        leases.take();
        assert_eq!(leases.request(0, false).started, 2);
    }

    #[test]
    fn straggler_releases_unread_tasks_until_regranted() {
        let mut leases = TaskLeases::new(&view(0, 9), &Arc::default());
        let slow = |started: &[u32]| v1::AdvanceTaskQueueResponse {
            slow: true,
            ..response(0, 5, started, &[])
        };
        leases.request(0, false);
        leases.apply_response(&slow(&[0, 1, 2])).unwrap();
        assert!(leases.request(0, false).returned.is_empty(), "the reader has no open task");
        leases.apply_response(&slow(&[0, 1, 2])).unwrap();
        assert_eq!(leases.take(), task(0));
        let request = leases.request(0, false);
        assert_eq!((request.returned, request.started), (vec![1, 2], 1));
        // The response is lost, but the request may have been applied.
        assert_eq!(leases.take(), Grant::Wait);
        let again = leases.request(0, false);
        assert_eq!((again.returned, again.started), (vec![1, 2], 1));
        leases.apply_response(&slow(&[0])).unwrap();
        assert_eq!(leases.take(), Grant::Wait, "no task was requested");
        let request = leases.request(0, false);
        assert_eq!((request.returned, request.started), (vec![], 2));
        leases.apply_response(&slow(&[0, 1])).unwrap();
        assert_eq!(leases.take(), task(1));
    }

    /// Applies a request as the coordinators do, skipping it if it would change nothing.
    fn apply_request(
        task_queue: &mut TaskQueue,
        session: SessionId,
        request: &v1::AdvanceTaskQueueRequest,
    ) {
        let request = Advance::try_from(request.clone()).unwrap();
        if task_queue.would_change(session, &request) {
            task_queue.advance(session, &request);
        }
    }

    /// Simulates an epoch in which each worker reads one task ahead, and one is four times slower.
    #[test]
    fn sixty_four_workers_share_an_epoch_without_a_long_tail() {
        let plan = Plan {
            data: "d".into(),
            tasks: 256,
            epochs: 1,
            seed: 0,
            shuffled: true,
            buffer_tasks: 16,
            shape: Default::default(),
            batch_size: 1,
        };
        let mut queue = TaskQueue::new(plan, 7);
        let view = v1::TaskQueueView::from(&queue);
        let mut workers = Vec::from_iter((0..64).map(|_| TaskLeases::new(&view, &Arc::default())));
        // Four rounds are ideal, and the slow worker needs eight for the two tasks that it reads.
        for round in 1..=9 {
            for (session, leases) in (1..).map(SessionId).zip(&mut workers) {
                let rounds_per_task = if session.0 == 40 { 4 } else { 1 };
                if let Some(&position) = leases.open.first()
                    && (round - 1) % rounds_per_task == 0
                {
                    leases.done(done(position));
                }
                for _ in 0..4 {
                    if leases.open.len() < 2 {
                        leases.take();
                    }
                    apply_request(&mut queue, session, &leases.request(rounds_per_task, false));
                    let response = v1::AdvanceTaskQueueResponse::new(&queue, session, None);
                    leases.apply_response(&response).unwrap();
                }
                assert!(round > 3 || !leases.open.is_empty(), "{session} idles in round {round}");
            }
        }
        assert!(queue.is_finished());
    }

    /// Two workers alternate at being slow. Requests are lost or delayed, and responses are lost.
    #[test]
    fn released_tasks_are_trained_once_despite_lost_messages() {
        let mut released = 0;
        let tasks = 20;
        for seed in 0..300_u64 {
            let plan = Plan {
                data: "d".into(),
                tasks,
                epochs: 1,
                seed: 0,
                shuffled: false,
                buffer_tasks: 1,
                shape: Default::default(),
                batch_size: 1,
            };
            let mut task_queue = TaskQueue::new(plan, 7);
            let view = v1::TaskQueueView::from(&task_queue);
            let mut workers =
                [1, 2].map(|id| (SessionId(id), TaskLeases::new(&view, &Arc::default())));
            let mut trained = vec![0; tasks as usize];
            let mut late: Vec<(SessionId, v1::AdvanceTaskQueueRequest)> = Vec::new();
            for step in 0.. {
                assert!(step < 100_000, "seed {seed} does not terminate: {task_queue:?}");
                if task_queue.is_finished() {
                    break;
                }
                let draw = mix64(seed << 32 | step);
                let (session, leases) = &mut workers[(draw % 2) as usize];
                let action = draw >> 8 & 7;
                let choice = (draw >> 16) as usize;
                match action {
                    0 | 1 => {
                        if let Grant::Task { position, .. } = leases.take() {
                            trained[position as usize] += 1;
                        }
                    }
                    2 => {
                        if let Some(&position) = leases.open.first() {
                            leases.done(done(position));
                        }
                    }
                    3 if !late.is_empty() => {
                        let (session, request) = late.swap_remove(choice % late.len());
                        apply_request(&mut task_queue, session, &request);
                    }
                    _ => {
                        let request = leases.request([100, 900][choice % 2], false);
                        released += request.returned.len();
                        if action == 4 {
                            late.push((*session, request));
                            continue;
                        }
                        apply_request(&mut task_queue, *session, &request);
                        if action != 5 {
                            leases
                                .apply_response(&v1::AdvanceTaskQueueResponse::new(
                                    &task_queue,
                                    *session,
                                    None,
                                ))
                                .unwrap();
                        }
                    }
                }
            }
            assert!(trained.iter().all(|&times| times == 1), "seed {seed}: {trained:?}");
        }
        assert!(released > 0);
    }

    #[test]
    fn worker_at_task_limit_does_not_wait_for_more() {
        let mut leases = TaskLeases::new(&view(0, 9), &Arc::default());
        let started: Vec<u32> = (0..LEASED_MAX).collect();
        let full = response(0, 5, &started, &[LEASED_MAX, LEASED_MAX + 1]);
        leases.request(0, false);
        leases.apply_response(&full).unwrap();
        started.iter().for_each(|&position| assert_eq!(leases.take(), task(position)));
        assert_eq!(leases.take(), Grant::Wait);
        leases.request(0, false);
        leases.apply_response(&full).unwrap();
        assert_eq!(leases.take(), Grant::NoneAvailable);
        leases.done(done(0));
        leases.request(0, false);
        leases
            .apply_response(&response(0, 5, &[&started[1..], &[LEASED_MAX]].concat(), &[]))
            .unwrap();
        assert_eq!(leases.take(), task(LEASED_MAX));
    }

    #[test]
    fn second_loop_continues_request_sequence_numbers() {
        let request_seq = Arc::default();
        let mut first = TaskLeases::new(&view(0, 9), &request_seq);
        assert_eq!((first.request(0, false).sequence, first.request(0, true).sequence), (1, 2));
        let mut second = TaskLeases::new(&view(0, 9), &request_seq);
        assert_eq!(second.take(), Grant::Wait);
        assert_eq!(second.request(0, false).sequence, 3);
        second.apply_response(&response(0, 0, &[], &[])).unwrap();
        assert_eq!(second.take(), Grant::NoneAvailable);
    }

    #[test]
    fn response_from_another_task_queue_is_an_error() {
        let mut leases = TaskLeases::new(&view(0, 9), &Arc::default());
        leases.request(0, false);
        let mut other = response(0, 9, &[0], &[]);
        other.task_queue.as_mut().unwrap().generation = 8;
        assert_eq!(leases.apply_response(&other), Err(TaskQueueChanged));
        assert_eq!(leases.apply_response(&Default::default()), Err(TaskQueueChanged));
    }
}
