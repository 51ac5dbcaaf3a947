//! The task queue, which assigns a dataset's tasks to workers, epoch by epoch
//! (docs/internals/protocol.md 7.7).
//!
//! A task is identified by its *position* in the epoch. Workers derive its rows from the [`Plan`].
//! Tasks are leased in ascending position, so completed tasks need no list: they are all positions
//! before `next` that are neither leased nor returned. A position beyond the last one stands for
//! the rest of a task of an earlier epoch: `position + n * tasks` is from `n` epochs ago.
//!
//! Consecutive tasks form a *shuffle buffer*, which a worker must decode completely to train any of
//! them. One or more consecutive buffers form a *stripe*, whose data a worker downloads once. The
//! queue therefore leases whole stripes, and divides one only when no task is pending.
//!
//! [`TaskQueue::advance`] first leases a task to a session *ahead*, when it can still be
//! reassigned. It then marks the task as *started*, after which it stays with the session until
//! that returns it or ends. Finally it records the task as done. A session trains a task only after
//! a committed response marks it as started, so each task is trained once per epoch, and again only
//! if its session ended before finishing it.

mod attempts;
mod hand_over;
mod limits;
mod position;
mod runs;
mod stream;
#[cfg(test)]
mod tests;
mod validation;
mod workers;

use std::collections::{BTreeMap, BTreeSet};

use crate::hash::{mix64, salt};
use crate::id::SessionId;
use crate::model::spec::{InvalidSpec, check_range};

pub use attempts::{
    AttemptReport, Attempts, DIVIDED_FROM, FailedRecords, REPORTED_SUSPECTS_MAX, SKIPPED_FROM,
    SUSPECTS_MAX, Suspect, divide_batch, failures_of,
};
pub use hand_over::{OFFSETS_MAX, UNPUSHED_MAX, UnpushedTask};
pub use limits::LEAD_MAX;
pub use position::{SKIPPED_RANGES_MAX, StreamChange, StreamPosition};
pub use runs::{RUNS_MAX, RunKey, Runs, Visit, order_id};
pub use stream::{
    CURSOR_BYTES_MAX, DEFINITIONS_BYTES_MAX, Proposal, STREAM_TASKS, StreamRequest, StreamSettings,
    StreamState, StreamTask, TASK_OVERHEAD_BYTES, TaskOrigin, TaskReport,
};
pub use validation::{
    BestCheckpoint, STATE_BYTES_MAX, Validation, ValidationRequest, ValidationResult,
    ValidationSchedule,
};
use workers::Workers;
pub use workers::is_straggling;

/// Maximum number of tasks in a dataset.
pub const TASKS_MAX: u32 = 1 << 24;
/// Maximum number of epochs.
pub const EPOCHS_MAX: u64 = u32::MAX as u64;
/// Maximum number of tasks that are leased or returned at once. This bounds the size of Raft
/// snapshots, commands and manifests.
pub const OUTSTANDING_MAX: usize = 16_384;
/// Maximum number of started tasks per session, and likewise of tasks leased ahead.
pub const LEASED_MAX: u32 = 4096;
/// An epoch is near its end once it has fewer unstarted tasks than this for each started one.
const FINAL_ROUNDS: u32 = 2;
/// Maximum length of a dataset's fingerprint in bytes.
const DATA_BYTES_MAX: u64 = 128;

/// Describes the data to train on. Workers that share a task queue must agree on the data and the
/// shuffle. They adopt the sizes of the tasks from the queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Plan {
    /// A fingerprint that identifies the dataset.
    pub data: String,
    /// The number of tasks in the dataset, or [`STREAM_TASKS`].
    pub tasks: u32,
    /// The number of epochs to train.
    pub epochs: u64,
    /// The seed for shuffling the rows.
    pub seed: u64,
    /// Whether rows are shuffled. If not, the tasks follow the dataset's order.
    pub shuffled: bool,
    /// The number of tasks in each buffer. It divides `tasks`.
    pub buffer_tasks: u32,
    /// Tasks consist of whole batches of this many rows, except at the end of a buffer.
    pub batch_size: u32,
    /// How the buffers are adapted to wide rows and to large row groups.
    pub shape: ShuffleShape,
}

/// The part of a [`Plan`] that most data does not need. A field of 0 has no effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ShuffleShape {
    /// Splits with more rows than this are divided, if their format allows it.
    pub split_rows: u32,
    /// The most rows of a buffer that are shuffled together.
    pub block_rows: u32,
    /// The number of consecutive buffers that draw from the same row groups.
    pub stripe_buffers: u32,
}

/// The task leases and statistics of one session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct WorkerLeases {
    /// The sequence number of the latest request that was applied.
    pub turn: u64,
    /// The 95th percentile of step latency in microseconds, or 0 if unknown.
    pub step_us: u64,
    /// The positions of started tasks. They are not reassigned until the session returns them or
    /// ends.
    pub started: BTreeSet<u32>,
    /// The positions of tasks leased ahead, which may be reassigned.
    pub ahead: BTreeSet<u32>,
    /// The number of tasks that the session has completed, over all epochs.
    pub done: u64,
    /// Set if the session can validate the model.
    pub validates: Option<ValidationSchedule>,
    /// The tasks that become pending again if the session ends.
    pub unpushed: Vec<UnpushedTask>,
    /// See [`AttemptReport::trying`].
    pub trying: Vec<Suspect>,
    /// See [`Advance::epochs`]. It is 0 between two loops.
    pub epochs: u64,
}

impl WorkerLeases {
    fn leased(&self) -> usize {
        self.started.len() + self.ahead.len()
    }
}

/// Training totals over all epochs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Totals {
    /// The number of completed tasks.
    pub tasks: u64,
    /// The number of samples in those tasks, and before the offsets of the others.
    pub samples: u64,
    /// One more than the highest clock at which a task was completed or handed over.
    pub clock: u64,
}

/// The state of a job's tasks.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TaskQueue {
    plan: Plan,
    /// Distinguishes this queue from the job's earlier ones. Requests for another generation have
    /// no effect.
    generation: u64,
    /// The current epoch, from 0. Equals the plan's number of epochs when training is finished.
    epoch: u64,
    /// The first position that has never been leased in this epoch.
    next: u32,
    /// Tasks that were leased and then returned unfinished.
    returned: BTreeSet<u32>,
    /// The number of trained rows of each task that was handed over, until it is done.
    offsets: BTreeMap<u32, u64>,
    workers: Workers,
    totals: Totals,
    /// The session that completed the last task of the last epoch.
    finished_by: Option<SessionId>,
    validation: Validation,
    run: u64,
    floor: u64,
    abandoned: u64,
    stream: Option<StreamState>,
    /// The positions in the streams that the job has left, by their [data ID](Plan::data).
    earlier_positions: BTreeMap<String, StreamPosition>,
    runs: Runs,
    attempts: Attempts,
}

/// The fields of a task queue, for serialization. [`TaskQueue::from_parts`] validates them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct TaskQueueParts {
    pub plan: Plan,
    pub generation: u64,
    pub epoch: u64,
    pub next: u32,
    pub returned: BTreeSet<u32>,
    pub offsets: BTreeMap<u32, u64>,
    pub workers: BTreeMap<SessionId, WorkerLeases>,
    pub totals: Totals,
    pub finished_by: Option<SessionId>,
    pub validation: Validation,
    pub run: u64,
    pub floor: u64,
    pub abandoned: u64,
    pub stream: Option<StreamState>,
    pub earlier_positions: BTreeMap<String, StreamPosition>,
    pub runs: Runs,
    pub attempts: Attempts,
}

/// A worker's progress report and request for tasks. `turn` increases with each request, so
/// duplicate and stale requests have no effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Advance {
    /// The request's sequence number, from 1.
    pub turn: u64,
    /// The epoch that the positions refer to.
    pub epoch: u64,
    /// Tasks whose pushes have all been acknowledged.
    pub done: Vec<TaskProgress>,
    /// Tasks that the worker returns untrained.
    pub returned: Vec<u32>,
    /// The desired number of started, unfinished tasks.
    pub started: u32,
    /// The desired number of additional tasks leased ahead. It is rounded up to whole stripes.
    pub ahead: u32,
    /// Whether the worker has read all its started tasks, and may thus take those of another.
    pub waiting: bool,
    /// See [`WorkerLeases::step_us`].
    pub step_us: u64,
    /// Whether the worker returns all its tasks and wants no more.
    pub leave: bool,
    /// With `leave`, the task that the worker has partly trained.
    pub unfinished: Option<TaskProgress>,
    /// All tasks that the worker has reported done before their last push.
    pub unpushed: Vec<UnpushedTask>,
    /// With `leave`, whether the worker may still push those. Otherwise they become pending.
    pub keeps_unpushed: bool,
    /// The worker's part in validating the model.
    pub validation: ValidationRequest,
    /// The worker's part in reading a stream.
    pub stream: StreamRequest,
    /// The rows on which the worker has failed, or may fail.
    pub attempts: AttemptReport,
    /// The total number of epochs that the worker's loop asks for. With 0, the request neither
    /// changes the plan's number nor obeys [`LEAD_MAX`].
    pub epochs: u64,
}

/// How far a task has been trained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskProgress {
    /// The task's position in the epoch.
    pub position: u32,
    /// The clock of the step that trained the last of the rows.
    pub clock: u64,
    /// The number of trained rows, counted from the start of the task.
    pub rows: u64,
}

/// Returns a [data ID](Plan::data) without the versions of its tables, which follow an `@`.
/// Versions that select the same rows are the same data.
#[must_use]
pub fn unversioned(id: &str) -> &str {
    id.split('@').next().unwrap_or(id)
}

/// Returns the number within its run of the task that has `position` in `epoch`.
#[must_use]
pub fn task_number(epoch_tasks: u32, epoch: u64, position: u32) -> u64 {
    let origin = epoch.saturating_sub((position / epoch_tasks).into());
    origin.min(EPOCHS_MAX) * u64::from(epoch_tasks) + u64::from(position % epoch_tasks)
}

impl Plan {
    /// Checks that all fields are within bounds.
    ///
    /// # Errors
    /// Fails with the name of the invalid field.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        check_range("data", self.data.len() as u64, 1, DATA_BYTES_MAX)?;
        if self.is_stream() {
            check_range("epochs", self.epochs, 1, 1)?;
        } else {
            check_range("tasks", self.tasks.into(), 1, TASKS_MAX.into())?;
        }
        check_range("buffer_tasks", self.buffer_tasks.into(), 1, LEASED_MAX.into())?;
        if !self.tasks.is_multiple_of(self.buffer_tasks) {
            return Err(InvalidSpec::new("buffer_tasks", "must divide the number of tasks"));
        }
        check_range("stripe_buffers", self.stripe_tasks().into(), 1, LEASED_MAX.into())?;
        check_range("batch_size", self.batch_size.into(), 1, u32::MAX.into())?;
        check_range("epochs", self.epochs, 1, EPOCHS_MAX)
    }

    /// Returns the ID of a [run](TaskQueue::run) of this plan that follows the run `previous`.
    fn run_after(&self, previous: u64) -> u64 {
        let sizes = [self.tasks, self.buffer_tasks, self.batch_size, self.shuffled.into()];
        let words = sizes.map(u64::from).into_iter().chain([self.seed, salt(&self.data)]);
        let ShuffleShape { split_rows, block_rows, stripe_buffers } = self.shape;
        let shape = [split_rows, block_rows, stripe_buffers].into_iter().filter(|&size| size > 0);
        words.chain(shape.map(u64::from)).fold(previous, |hash, word| mix64(hash ^ word))
    }

    fn stripe_tasks(&self) -> u32 {
        self.buffer_tasks.saturating_mul(self.shape.stripe_buffers.max(1))
    }

    /// Returns the stripe of the task at `position`.
    fn stripe(&self, position: u32) -> u32 {
        position / self.stripe_tasks()
    }

    /// Describes how `now` differs from this plan. Returns an empty list if both cover the same
    /// rows in the same order.
    #[must_use]
    pub fn differences(&self, now: &Plan) -> Vec<String> {
        let mut differences = Vec::new();
        if self.data != now.data || self.is_stream() != now.is_stream() {
            let data =
                "the training data has different files or rows, or another `where` or `group`";
            differences.push(data.into());
        }
        match (self.shuffled, now.shuffled) {
            (true, true) if self.seed != now.seed => {
                differences.push(format!("the seed changed from {} to {}", self.seed, now.seed));
            }
            (true, false) => differences.push("shuffling was turned off".into()),
            (false, true) => differences.push("shuffling was turned on".into()),
            _ => {}
        }
        differences
    }
}

impl TaskQueue {
    /// Creates a queue in which no task is done.
    #[must_use]
    pub fn new(plan: Plan, generation: u64) -> Self {
        TaskQueue {
            run: plan.run_after(0),
            floor: 0,
            abandoned: 0,
            stream: plan.is_stream().then(StreamState::default),
            earlier_positions: BTreeMap::new(),
            runs: Runs::default(),
            attempts: Attempts::default(),
            plan,
            generation,
            epoch: 0,
            next: 0,
            returned: BTreeSet::new(),
            offsets: BTreeMap::new(),
            workers: Workers::default(),
            totals: Totals::default(),
            finished_by: None,
            validation: Validation::default(),
        }
    }

    /// Returns the queue with which the job goes on to other data. It keeps the clock, so that
    /// learning rate schedules continue.
    #[must_use]
    pub fn followed_by(&self, plan: Plan) -> Self {
        let mut queue = TaskQueue { run: plan.run_after(self.run), ..TaskQueue::new(plan, 0) };
        queue.totals.clock = self.totals.clock;
        queue.inherit_positions(self);
        queue.runs = self.runs.clone();
        queue.runs.leave();
        queue
    }

    /// Returns the ID under which shards [mark](super::marks) this queue's tasks. It depends only
    /// on the job's plans so far, so a restored job that goes on to the same data gets it again.
    #[must_use]
    pub fn run(&self) -> u64 {
        self.run
    }

    /// Makes the shards' marks void, for a queue that is not from the same checkpoint as they are.
    #[must_use]
    pub fn with_new_run(self, nonce: u64) -> Self {
        TaskQueue { run: mix64(self.run ^ mix64(nonce)), ..self }
    }

    /// Returns a number of tasks, from the start of the run, whose pushes are all acknowledged.
    #[must_use]
    pub fn floor(&self) -> u64 {
        self.floor
    }

    fn raise_floor(&mut self) {
        self.floor = self.floor.max(self.oldest_unfinished());
    }

    /// Returns the number of the first task that is not done, or is unpushed.
    fn oldest_unfinished(&self) -> u64 {
        let number = |epoch, position| task_number(self.plan.tasks, epoch, position);
        let unfinished = self.workers.values().flat_map(|leases| [&leases.started, &leases.ahead]);
        // The tasks of earlier epochs sort last.
        let oldest = unfinished.chain([&self.returned]).flat_map(|positions| {
            positions.first().into_iter().chain(positions.range(self.plan.tasks..))
        });
        let unpushed = self.workers.values().flat_map(|leases| &leases.unpushed);
        let unpushed = unpushed.map(|task| number(task.epoch, task.position));
        let numbers = oldest.map(|&position| number(self.epoch, position)).chain(unpushed);
        numbers.fold(self.first_unleased(), u64::min)
    }

    /// Returns the number of tasks in an epoch, or those that have been cut from a stream.
    fn tasks(&self) -> u32 {
        self.stream.as_ref().map_or(self.plan.tasks, |stream| stream.tasks)
    }

    fn is_epoch_done(&self) -> bool {
        self.leased_and_pending() == (0, 0)
            && self.stream.as_ref().is_none_or(|stream| stream.is_ending)
    }

    /// Returns the training plan.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns the generation, which distinguishes this queue from the job's earlier ones.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the current epoch, from 0, or the number of epochs once training is finished.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns true if training has ended, including its last validation.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.is_exhausted() && !self.validation.is_held()
    }

    /// Returns true if every task of every epoch is done, or training was stopped early.
    fn is_exhausted(&self) -> bool {
        self.epoch >= self.plan.epochs || self.validation.stopped
    }

    /// Returns the totals over all epochs.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// Returns the session that completed the last task of the last epoch.
    #[must_use]
    pub fn finished_by(&self) -> Option<SessionId> {
        self.finished_by
    }

    /// Returns the leases of a session.
    #[must_use]
    pub fn leases(&self, session: SessionId) -> Option<&WorkerLeases> {
        self.workers.get(session)
    }

    /// Returns the number of open sessions that have requested tasks.
    #[must_use]
    pub fn worker_count(&self) -> usize {
        self.workers.len()
    }

    /// Returns the numbers of leased and of pending tasks in the current epoch.
    #[must_use]
    pub fn leased_and_pending(&self) -> (u32, u32) {
        if self.is_exhausted() {
            return (0, 0);
        }
        (self.workers.leased() as u32, self.tasks() - self.next + self.returned.len() as u32)
    }

    /// Returns the number of completed tasks in the current epoch.
    #[must_use]
    pub fn done(&self) -> u32 {
        let (leased, pending) = self.leased_and_pending();
        self.tasks().saturating_sub(leased + pending)
    }

    /// Returns true if no task has been completed and none is leased.
    #[must_use]
    pub fn is_untouched(&self) -> bool {
        let has_cut = self.stream.as_ref().is_some_and(|stream| stream.tasks > 0);
        self.totals.tasks == 0 && self.workers.leased() == 0 && !has_cut
    }

    /// Raises the number of epochs. A smaller number has no effect, and an early stop remains.
    pub fn extend(&mut self, epochs: u64) {
        if epochs > self.plan.epochs {
            self.plan.epochs = epochs;
            self.finished_by = None;
            self.validation.restore_due &= self.validation.stopped;
        }
    }

    /// Returns true if `plan` has another batch size, and the current epoch has not begun.
    #[must_use]
    pub fn can_resize_tasks(&self, plan: &Plan) -> bool {
        plan.batch_size != self.plan.batch_size
            && self.leased_and_pending() == (0, self.plan.tasks)
            && self.offsets.is_empty()
            && self.workers.values().all(|leases| leases.unpushed.is_empty())
    }

    /// Adopts the task sizes of `plan`, if [`TaskQueue::can_resize_tasks`] allows it.
    pub fn resize_tasks(&mut self, plan: &Plan) {
        if self.can_resize_tasks(plan) {
            self.plan = Plan { epochs: self.plan.epochs, ..plan.clone() };
            self.run = plan.run_after(self.run);
            self.floor = 0;
            self.abandoned = 0;
            self.next = 0;
            self.returned.clear();
            self.attempts.suspects.clear();
            // Checkpoint schedules and progress displays derive the epoch from this total.
            self.totals.tasks = self.epoch * u64::from(plan.tasks);
        }
    }

    /// Records a session's progress and leases it the tasks it requests, as far as they are
    /// available.
    pub fn advance(&mut self, session: SessionId, request: &Advance) {
        if !self.workers.update(session, |leases| request.turn > leases.turn) {
            return;
        }
        let epochs = self.epochs_of(request);
        self.extend(epochs);
        self.cut(&request.stream);
        self.record_attempts(session, request);
        let started = self.started_limit(session, request);
        let mut completed = Vec::new();
        self.workers.update(session, |leases| {
            (leases.turn, leases.step_us) = (request.turn, request.step_us);
            leases.validates = request.validation.schedule.filter(|_| !request.leave);
            leases.unpushed.clone_from(&request.unpushed);
            leases.epochs = epochs;
            // A report for an earlier epoch is a duplicate, because an epoch ends only when all its
            // tasks are done.
            if request.epoch == self.epoch {
                for done in &request.done {
                    if leases.started.remove(&done.position) {
                        leases.done += 1;
                        completed.push(done);
                    }
                }
                for position in &request.returned {
                    if leases.started.remove(position) || leases.ahead.remove(position) {
                        self.returned.insert(*position);
                    }
                }
            }
        });
        for progress in &completed {
            self.complete(progress);
            self.count_failed_records(progress);
            self.record_report(progress.position, &request.stream);
        }
        if request.leave {
            self.hand_over(session, request);
        }
        if !completed.is_empty() {
            self.raise_floor();
            self.forget_done_tasks();
            self.attempts.suspects.retain(|suspect| suspect.task >= self.floor);
        }
        if !self.is_exhausted() && self.is_epoch_done() {
            self.epoch += 1;
            if self.stream.is_none() {
                self.next = 0;
            }
            self.drop_unwanted_epochs(request);
            self.finished_by = self.is_exhausted().then_some(session);
            self.hold_after_epoch();
        }
        self.settle_stream(&request.stream);
        self.advance_validation(session, request);
        if !request.leave && !self.is_exhausted() {
            self.grant(session, started, request);
        }
    }

    /// Returns true if [`TaskQueue::advance`] would do more than record the session's turn and step
    /// latency. Every idle worker polls this, so it does not copy or scan the queue.
    #[must_use]
    pub fn would_change(&self, session: SessionId, request: &Advance) -> bool {
        let default = WorkerLeases::default();
        let leases = self.leases(session).unwrap_or(&default);
        let WorkerLeases { started, ahead, .. } = leases;
        let reports = request.epoch == self.epoch
            && (request.done.iter().any(|done| started.contains(&done.position))
                || request.returned.iter().any(|one| started.contains(one) || ahead.contains(one)));
        let wants = |has: &BTreeSet<u32>, wanted: u32| has.len() < wanted.min(LEASED_MAX) as usize;
        let may_steal = request.waiting || started.is_empty();
        let can_start = !ahead.is_empty() || (may_steal && self.workers.ahead() > 0);
        let started_limit = self.started_limit(session, request);
        let can_take = self.can_take(self.lease_end(session, request));
        let leases_more = (wants(started, started_limit) && (can_take || can_start))
            || (wants(ahead, request.ahead) && can_take);
        let progresses = leases_more || self.is_epoch_done();
        // Leaving counts even without tasks: it must prevent the session's delayed requests from
        // leasing any.
        request.turn > leases.turn
            && (request.leave
                || reports
                || request.stream.breach.is_some()
                || self.acceptable(&request.stream).is_some()
                || (progresses && !self.is_exhausted())
                || request.unpushed != leases.unpushed
                || self.epochs_of(request) != leases.epochs
                || request.attempts.trying != leases.trying
                || !request.attempts.failed.is_empty()
                || request.attempts.acquitted.is_some()
                || request.validation.schedule != leases.validates
                || self.would_change_validation(session, &request.validation))
    }

    /// Returns the number of started tasks up to which `session` gets more. A straggler gets none
    /// near the end of an epoch, because the others finish the rest before it would finish one.
    fn started_limit(&self, session: SessionId, request: &Advance) -> u32 {
        let (leased, pending) = self.leased_and_pending();
        let ahead = self.workers.ahead() as u32;
        let own = self.count(session, |leases| &leases.started);
        let started_by_others = leased.saturating_sub(ahead + own);
        let is_near_end = pending + ahead < FINAL_ROUNDS * started_by_others;
        if is_near_end && self.is_straggler(session) { 0 } else { request.started.min(LEASED_MAX) }
    }

    fn grant(&mut self, session: SessionId, started: u32, request: &Advance) {
        let end = self.lease_end(session, request);
        let mut may_steal = request.waiting || self.count(session, |leases| &leases.started) == 0;
        while self.count(session, |leases| &leases.started) < started {
            if self.count(session, |leases| &leases.ahead) == 0 {
                if self.can_take(end) {
                    self.lease_stripe(session, end);
                } else if may_steal {
                    self.steal(session);
                }
            }
            let own = self.workers.update(session, |leases| leases.ahead.pop_first());
            let Some(position) = own else { break };
            self.workers.update(session, |leases| leases.started.insert(position));
            may_steal = false;
        }
        let ahead = request.ahead.min(LEASED_MAX);
        while self.count(session, |leases| &leases.ahead) < ahead && self.can_take(end) {
            self.lease_stripe(session, end);
        }
    }

    fn count(&self, session: SessionId, of: impl Fn(&WorkerLeases) -> &BTreeSet<u32>) -> u32 {
        self.workers.get(session).map_or(0, |leases| of(leases).len() as u32)
    }

    /// Returns true if a pending task may be leased. A new one must have a number below `end`.
    fn can_take(&self, end: u64) -> bool {
        let leased = self.workers.leased();
        // An unpushed task keeps its place, because it is reopened if its worker fails.
        let has_room = leased == 0 || leased + self.workers.unpushed() < OUTSTANDING_MAX;
        !self.returned.is_empty()
            || (self.next < self.tasks() && has_room && self.first_unleased() < end)
    }

    fn first_pending(&self) -> u32 {
        self.returned.first().copied().unwrap_or(self.next)
    }

    /// Leases the pending tasks of the first stripe that has any.
    fn lease_stripe(&mut self, session: SessionId, end: u64) {
        let stripe = self.plan.stripe(self.first_pending());
        while self.can_take(end) && self.plan.stripe(self.first_pending()) == stripe {
            let position = self.first_pending();
            if !self.returned.remove(&position) {
                self.next += 1;
            }
            self.workers.update(session, |leases| leases.ahead.insert(position));
        }
    }

    /// Moves up to half of another session's unstarted tasks to `session`, all from one stripe. It
    /// prefers a stripe that `session` is reading, and then the session that would finish last.
    fn steal(&mut self, session: SessionId) {
        let Some(own) = self.workers.get(session).filter(|_| self.workers.ahead() > 0) else {
            return;
        };
        let reading = own.started.last().map(|&position| self.plan.stripe(position));
        let candidates = self.workers.iter().filter_map(|(other, leases)| {
            let stripe = self.plan.stripe(*leases.ahead.last()?);
            let step_us = if leases.step_us > 0 { leases.step_us } else { own.step_us.max(1) };
            let wait = step_us.saturating_mul(leases.leased() as u64);
            Some((reading == Some(stripe), wait, other, stripe))
        });
        let Some((_, _, victim, stripe)) = candidates.max() else { return };
        let stripe_start = stripe * self.plan.stripe_tasks();
        let stolen = self.workers.update(victim, |leases| {
            let middle = leases.ahead.iter().nth(leases.ahead.len() / 2).copied().unwrap_or(0);
            leases.ahead.split_off(&middle.max(stripe_start))
        });
        self.workers.update(session, |leases| leases.ahead.extend(stolen));
    }

    /// Returns true if a session is a straggler: its steps take much longer than those of the
    /// others. It should start a task only when it is idle.
    #[must_use]
    pub fn is_straggler(&self, session: SessionId) -> bool {
        self.workers.is_straggler(session)
    }

    /// Releases the tasks of a session that has ended, so that others can lease them.
    pub fn release(&mut self, session: SessionId) {
        self.validation.forget(session);
        let WorkerLeases { started, ahead, unpushed, validates, .. } = self.workers.remove(session);
        if let Some(stream) = &mut self.stream {
            stream.mark_replays(started.iter().copied());
        }
        self.abandon(started, ahead);
        unpushed.iter().for_each(|task| self.reopen(task, validates));
    }

    /// Returns a copy without leases, for checkpoints and restores. Completed tasks stay completed,
    /// and leased tasks become pending.
    #[must_use]
    pub fn without_leases(&self, generation: u64) -> TaskQueue {
        let mut queue = self.clone();
        let sessions: Vec<SessionId> = queue.workers.iter().map(|(session, _)| session).collect();
        sessions.into_iter().for_each(|session| queue.release(session));
        if let Some(stream) = &mut queue.stream {
            // These change in an idle job, whose checkpoints should be equal.
            stream.caught_up_ms = 0;
            stream.quality.candidates.clear();
            stream.definitions.values_mut().for_each(|task| task.is_replay = true);
        }
        TaskQueue { generation, finished_by: None, abandoned: 0, ..queue }
    }

    /// Returns the queue's fields for serialization.
    #[must_use]
    pub fn to_parts(&self) -> TaskQueueParts {
        let TaskQueue {
            plan,
            generation,
            epoch,
            next,
            returned,
            offsets,
            workers,
            totals,
            finished_by,
            validation,
            run,
            floor,
            abandoned,
            stream,
            earlier_positions,
            runs,
            attempts,
        } = self.clone();
        let workers = workers.iter().map(|(session, leases)| (session, leases.clone())).collect();
        TaskQueueParts {
            plan,
            generation,
            epoch,
            next,
            returned,
            offsets,
            workers,
            totals,
            finished_by,
            validation,
            run,
            floor,
            abandoned,
            stream,
            earlier_positions,
            runs,
            attempts,
        }
    }

    /// Rebuilds a queue from its serialized fields.
    ///
    /// # Errors
    /// Fails if the fields are inconsistent.
    pub fn from_parts(parts: TaskQueueParts) -> Result<TaskQueue, InvalidSpec> {
        let TaskQueueParts {
            plan,
            generation,
            epoch,
            next,
            returned,
            offsets,
            workers,
            totals,
            finished_by,
            validation,
            run,
            floor,
            abandoned,
            stream,
            earlier_positions,
            runs,
            attempts,
        } = parts;
        plan.validate()?;
        check_range("epoch", epoch, 0, plan.epochs)?;
        check_range("next", next.into(), 0, plan.tasks.into())?;
        let out = workers.values().flat_map(|leases| leases.started.iter().chain(&leases.ahead));
        let mut seen = returned.clone();
        let mut count = returned.len();
        for &position in out {
            count += 1;
            seen.insert(position);
        }
        let is_too_old = seen.last().is_some_and(|last| u64::from(last / plan.tasks) > epoch);
        if seen.len() != count || is_too_old || seen.range(next..plan.tasks).next().is_some() {
            let problem = "a task is listed twice, or was never leased";
            return Err(InvalidSpec::new("returned", problem));
        }
        check_range("returned", count as u64, 0, OUTSTANDING_MAX as u64)?;
        check_range("offsets", offsets.len() as u64, 0, OFFSETS_MAX as u64)?;
        check_range("suspects", attempts.suspects.len() as u64, 0, SUSPECTS_MAX as u64)?;
        if offsets.keys().any(|position| !seen.contains(position)) {
            return Err(InvalidSpec::new("offsets", "a task is neither leased nor returned"));
        }
        let is_complete = |stream: &StreamState| {
            let mut unfinished = seen.iter().copied().chain(next..stream.tasks);
            floor <= next.into()
                && (next..STREAM_TASKS).contains(&stream.tasks)
                && unfinished.all(|position| stream.definitions.contains_key(&position))
        };
        if stream.as_ref().map(is_complete) != plan.is_stream().then_some(true) {
            return Err(InvalidSpec::new("stream", "does not define the queue's unfinished tasks"));
        }
        let workers = workers.into_iter().collect();
        Ok(TaskQueue {
            plan,
            generation,
            epoch,
            next,
            returned,
            offsets,
            workers,
            totals,
            finished_by,
            validation,
            run,
            floor,
            abandoned,
            stream,
            earlier_positions,
            runs,
            attempts,
        })
    }
}
