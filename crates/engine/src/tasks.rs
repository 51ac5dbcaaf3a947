//! The tasks that this worker leases from the job's task queue (docs/internals/protocol.md 7.7).
//!
//! [`Tasks`] is shared by three parties. The reader thread takes tasks, the pipeline reports the
//! end of each step, and [`Tasks::run`] reports to the coordinators and requests more. When the
//! loop ends, it hands over the position in its unfinished task (7.10).
//!
//! A checkpoint captures the task queue before its shard snapshots, so every task recorded as done
//! is reflected in the rows (8.1). For a checkpoint barrier, the reader stops taking tasks, and the
//! ones it has taken are trained and recorded before the session reaches the barrier. The rows then
//! contain nothing else (8.8). Fixed rounds stop between two steps instead, because the members'
//! tasks do not end together.

mod halving;
mod hold;
mod journal;
mod known_progress;
mod leases;
mod ledger;
mod loops;
mod marks;
mod stream;
mod trials;
mod unpushed;
mod watchdog;

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use downpour_client::{Coordinators, Error as ClientError, RejectionKind, Session};
use downpour_core::id::SessionId;
use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::roster::Stage;
use downpour_core::protocol::task_queue::{EPOCHS_MAX, Plan, UNPUSHED_MAX, Visit, task_number};
use downpour_core::setting::Setting;
use downpour_data::{Dataset, TaskLayout};
use downpour_proto::v1;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::connection::{status, with_session_error};
use crate::records::{unversioned, versioned_id};
use crate::spec::{Opened, Streaming};
use crate::{Error, Result};
use hold::Hold;
pub use hold::Stop;
pub(crate) use hold::ValidationPlan;
use journal::Journal;
pub(crate) use known_progress::KnownProgress;
use leases::{Grant, TaskLeases};
use ledger::Ledger;
pub(crate) use ledger::{StepEnd, TaskRows};
pub(crate) use loops::{Loops, TrainProgress};
pub(crate) use marks::{KnownMarks, TaskMarks, has_steps};
use stream::StreamLeases;
pub(crate) use stream::StreamTask;
pub use trials::Failure;
pub(crate) use trials::{TaskSuspects, Trials};
use watchdog::Watchdog;

/// Interval for reporting completed tasks when no other request is due.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between requests, unless the reader is waiting.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// A worker keeps as many tasks in reserve as it has completed in this time, so that short tasks do
/// not wait for requests.
const RESERVE_TIME: Duration = Duration::from_millis(200);
/// Maximum interval between requests, so that a replaced task queue is noticed even during a long
/// task.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the coordinators may delay a response that has nothing new, in milliseconds.
const WAIT_MS: u64 = 1000;
/// Timeout of a leaving worker's final report. If it fails, the tasks are released when the session
/// ends.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of tasks that may wait for one push. It leaves room for the steps in flight.
const ACCUMULATED_TASKS_MAX: usize = UNPUSHED_MAX - 32;

/// Options for how a worker reads a dataset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadOptions {
    pub(crate) batch_size: usize,
    pub(crate) epochs: u64,
    pub(crate) shuffle: bool,
    pub(crate) seed: u64,
    /// The mean size of an encoded row, once the data has been checked.
    pub(crate) row_bytes: u64,
    /// The fewest records that the model can train on.
    pub(crate) smallest_batch: usize,
}

impl ReadOptions {
    pub(crate) fn shuffle_seed(&self) -> Option<u64> {
        self.shuffle.then_some(self.seed)
    }
}

/// The job's progress through its data at the time a training loop started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartPosition {
    /// The current epoch, counted from 0.
    pub epoch: u64,
    /// The highest total number of epochs that the job has been asked for.
    pub epochs: u64,
    /// Number of completed tasks in the current epoch.
    pub tasks_done: u32,
    /// Number of tasks per epoch.
    pub tasks: u32,
    /// Number of samples that the job has recorded as trained.
    pub samples: u64,
    /// The clock to resume from: one more than the highest clock at which a task was completed.
    pub clock: u64,
    /// The name and URI of the checkpoint that the job was restored from, if any.
    pub checkpoint: Option<(String, String)>,
    /// True if the job has completed the loop's epochs, in which case increasing their number
    /// continues the training, or if the job was stopped early.
    pub done: bool,
    /// True if the data is a stream, which has no epochs and no last task.
    pub is_stream: bool,
    /// The number of samples in a full batch of this loop.
    pub batch_size: usize,
}

/// The data of a task queue.
pub(crate) enum TaskSource<'a> {
    Dataset(&'a dyn Dataset),
    Stream {
        opened: Opened,
        options: &'a Streaming,
        /// Whether the job's limits stay until [`Tasks::settle`].
        defers_limits: bool,
        /// Whether the start stays open until then, because a warm start may bring a position.
        defers_start: bool,
    },
}

/// Task state shared by the reader, the pipeline and the lease loop.
pub(crate) struct Tasks {
    plan: Plan,
    visit: Option<Visit>,
    state: Mutex<State>,
    /// Wakes the reader.
    granted: Condvar,
    /// Wakes the lease loop.
    wake_lease_loop: Notify,
    /// Notified when a response arrives.
    response_received: Notify,
    /// Wakes the caller of the training loop.
    wake_caller: Notify,
}

struct State {
    leases: TaskLeases,
    ledger: Ledger,
    hold: Hold,
    watchdog: Watchdog,
    stream: Option<StreamLeases>,
    /// Shared with the loop's steps. It is locked after this state.
    trials: Arc<parking_lot::Mutex<Trials>>,
    /// See [`TaskStep`].
    run: u64,
    floor: u64,
    /// See [`v1::AdvanceTaskQueueResponse`].
    abandoned: u64,
    view_version: u64,
    stage: Stage,
    /// The queue's layout, which may differ from that of this worker's plan.
    layout: TaskLayout,
    /// When the tasks of the last [`RESERVE_TIME`] were completed.
    completions: VecDeque<Instant>,
    /// True while the reader can get no task.
    starved: bool,
    /// True if no more tasks are wanted or available.
    closed: bool,
    /// True while no new task may be taken, so that a checkpoint barrier contains only complete
    /// tasks.
    suspended: bool,
    /// False until the lease loop has first allowed tasks.
    has_begun: bool,
    /// The 95th percentile of recent step times, in microseconds.
    step_us: u64,
    /// The session that completed the last task of the last epoch.
    finished_by: u64,
    /// Number of samples in all completed tasks.
    samples: u64,
}

impl State {
    fn task(&self, epoch: u64, position: u32) -> NextTask {
        NextTask { epoch, position, offset: self.leases.offset(position), layout: self.layout }
    }

    fn record_done(&mut self, task: v1::TaskProgress) {
        self.completions.retain(|completed| completed.elapsed() < RESERVE_TIME);
        self.leases.set_pace(self.completions.len());
        self.completions.push_back(Instant::now());
        self.stream.iter_mut().for_each(|stream| stream.complete(task.position));
        self.leases.done(task);
    }

    /// Returns true if the worker has something besides tasks to report at once.
    fn has_news(&self) -> bool {
        self.hold.has_news() || self.has_proposal() || self.trials.lock().has_news()
    }

    fn has_proposal(&self) -> bool {
        self.stream.as_ref().is_some_and(StreamLeases::has_proposal)
    }
}

/// The next task for the reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NextTask {
    pub(crate) epoch: u64,
    pub(crate) position: u32,
    /// The number of rows that earlier workers have trained.
    pub(crate) offset: u64,
    pub(crate) layout: TaskLayout,
}

impl NextTask {
    /// Returns the epoch and the position that define the task's rows. They differ from those of
    /// the lease if the task is left over from an earlier epoch.
    pub(crate) fn origin(&self) -> (u64, u32) {
        let tasks = self.layout.tasks();
        (self.epoch.saturating_sub((self.position / tasks).into()), self.position % tasks)
    }
}

impl Tasks {
    /// Defines or joins the job's task queue and returns the job's position in it. `check` may
    /// refuse the plan before anything changes.
    pub(crate) async fn join(
        loops: &Loops,
        read_options: &ReadOptions,
        source: TaskSource<'_>,
        visit: Option<Visit>,
        validation: Option<ValidationPlan>,
        check: impl FnOnce(&v1::JobStatus, &Plan) -> Result<()>,
    ) -> Result<(Arc<Self>, StartPosition)> {
        let coordinators = loops.connection.cluster().coordinators();
        let session = loops.connection.session();
        let name = session.state().view.spec.name.clone();
        let mut status = status::fetch(coordinators, &name).await?;
        let known = status.as_ref().and_then(|status| status.task_queue.as_ref());
        if unpushed::is_held_by_others(known, session) {
            tokio::select! {
                waited = Box::pin(unpushed::wait_for_holders(coordinators, session)) => waited?,
                () = loops.connection.cluster().stop().cancelled() => return Err(Error::Stopped),
            }
            status = status::fetch(coordinators, &name).await?;
        }
        let known = status.as_ref().and_then(|status| status.task_queue.as_ref());
        let mut limits = None;
        let mut first_cursor = None;
        let (plan, streaming) = match source {
            TaskSource::Dataset(dataset) => {
                let plan = with_known_data_id(plan(read_options, dataset)?, known);
                (marks::with_begun_tasks(plan, known, session).await?, None)
            }
            TaskSource::Stream { opened, options, defers_limits, defers_start } => {
                let ReadOptions { batch_size, seed, shuffle: shuffled, .. } = *read_options;
                let plan = Plan { seed, shuffled, ..Plan::stream(opened.id(), batch_size as u32) };
                limits = (!defers_limits).then(|| options.limits());
                first_cursor = opened.latest.filter(|_| !defers_start).map(Into::into);
                (plan, Some(options))
            }
        };
        status.as_ref().map_or(Ok(()), |status| check(status, &plan))?;
        let defined = coordinators
            .define_task_queue(session.job(), session.id(), &plan, visit, limits, first_cursor)
            .await;
        let defined = defined.map_err(|error| match error {
            ClientError::Rejected { code: RejectionKind::AlreadyExists, message, .. } => Error::usage(format!(
                "cannot resume job {name:?}: {message}. Use the job's original data and options, \
                 or use {} to start over",
                Setting::Fresh
            )),
            error => error.into(),
        });
        let view = with_session_error(session, defined).await?;
        session.advance_stage(stage_of(&view));
        let mut leases = TaskLeases::new(&view, &loops.request_seq);
        leases.finish_if_beyond(&view, plan.epochs);
        let layout = layout_of(&view)?;
        let batch_size = read_options.batch_size;
        let fits = plan.is_stream() || (layout.batch_size() as usize).is_multiple_of(batch_size);
        if !leases.is_finished() && !fits {
            tracing::warn!(
                "the tasks of job {name:?} consist of batches of {} rows, so with a batch size of \
                 {batch_size}, each task may end with a short batch; to avoid that, keep the job's \
                 batch size, or use a divisor of it, until this run is finished",
                layout.batch_size()
            );
        }
        let start = StartPosition {
            epoch: view.epoch,
            epochs: view.plan.as_ref().map_or(0, |plan| plan.epochs),
            tasks_done: view.done,
            tasks: layout.tasks(),
            samples: view.samples,
            clock: view.clock,
            checkpoint: status
                .as_ref()
                .and_then(status::restored_from)
                .map(|(uri, name)| (name.to_owned(), uri.to_owned())),
            done: leases.is_finished(),
            is_stream: plan.is_stream(),
            batch_size,
        };
        let share_max =
            streaming.map_or_else(|| Streaming::default().max_malformed, |own| own.max_malformed);
        let follows = streaming.is_some_and(|own| own.follow);
        let worker = loops.connection.worker_name();
        let journal = Journal::open(loops.checkpoint_directory.clone(), &name, view.run, worker);
        let caught = loops.caught.clone();
        let state = State {
            trials: Arc::new(Trials::new(share_max, follows, journal, caught).into()),
            leases,
            watchdog: Watchdog::new(session.timeout(), plan.is_stream()),
            hold: Hold::new(validation, session.id().0, &view),
            stream: streaming
                .map(|options| StreamLeases::new(options.clone(), loops.events.clone())),
            run: view.run,
            floor: view.floor,
            abandoned: 0,
            view_version: 0,
            stage: stage_of(&view),
            ledger: loops.inherit_ledger(view.generation),
            layout,
            completions: VecDeque::new(),
            starved: false,
            closed: false,
            suspended: true,
            has_begun: false,
            step_us: 0,
            finished_by: view.finished_by,
            samples: view.samples,
        };
        let tasks = Self {
            plan,
            visit,
            state: Mutex::new(state),
            granted: Condvar::new(),
            wake_lease_loop: Notify::new(),
            response_received: Notify::new(),
            wake_caller: Notify::new(),
        };
        Ok((Arc::new(tasks), start))
    }

    pub(crate) fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Blocks until this worker gets a task of any epoch. Returns `None` if all tasks are done or
    /// the loop is closed. Calls `pause` once for each stage in which no task is available.
    pub(crate) fn next(&self, mut pause: impl FnMut(Stage)) -> Option<NextTask> {
        let mut paused_in = None;
        let mut state = self.state();
        loop {
            if state.closed {
                return None;
            }
            let granted = if state.suspended { Grant::Wait } else { state.leases.take() };
            let has_none = match granted {
                Grant::Task { epoch, position } => {
                    self.wake_lease_loop.notify_one();
                    state.starved = false;
                    return Some(state.task(epoch, position));
                }
                Grant::Finished => return None,
                Grant::NoneAvailable => true,
                // A worker that seemed to have no task would leave the first round to the others.
                Grant::Wait => state.suspended && state.has_begun,
            };
            let stage = state.stage;
            if has_none && paused_in.replace(stage) != Some(stage) {
                drop(state);
                pause(stage);
                state = self.state();
                state.starved = true;
                self.record_progress(&mut state, Vec::new());
                continue;
            }
            self.wake_lease_loop.notify_one();
            state = self.granted.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Returns the first task outside the shuffle buffer of `task` that the reader will probably
    /// get.
    pub(crate) fn upcoming(&self, task: NextTask) -> Option<u32> {
        let state = self.state();
        let buffer = task.layout.buffer(task.position);
        let found = state.leases.unread().find(|&position| task.layout.buffer(position) != buffer);
        let is_current = task.origin().0 == state.leases.epoch();
        found.filter(|&position| is_current && position < task.layout.tasks())
    }

    /// Returns the step that the push of `batch` names. A task that was reopened below the floor
    /// has none, because shards would drop it.
    pub(crate) fn step_of(&self, batch: &TaskRows) -> Option<TaskStep> {
        let State { run, floor, layout, .. } = *self.state();
        let task = task_number(layout.tasks(), batch.epoch, batch.position);
        (task >= floor).then_some(TaskStep { run, task, rows: batch.rows.end, floor })
    }

    /// Marks a task as done that has no rows after its offset.
    pub(crate) fn skip_empty(&self, task: NextTask) {
        let progress = v1::TaskProgress { position: task.position, clock: 0, rows: task.offset };
        self.record_progress(&mut self.state(), vec![progress]);
    }

    /// Records the end of the step at `clock`. Steps must be reported in the order of their
    /// batches.
    pub(crate) fn end_step(&self, end: StepEnd, clock: u64) {
        let mut state = self.state();
        state.hold.end_step();
        // A step after a stall is not applied, and the last report may not have been sent yet.
        if state.watchdog.outcome().is_err() {
            return;
        }
        let done = state.ledger.end_step(end, clock);
        self.record_progress(&mut state, done);
    }

    fn record_progress(&self, state: &mut State, mut done: Vec<v1::TaskProgress>) {
        // The epoch or the barrier would wait for a push that needs another batch.
        if state.starved {
            done.extend(state.ledger.release());
        }
        if !done.is_empty() || state.hold.has_news() {
            self.wake_lease_loop.notify_one();
        }
        for task in done {
            state.record_done(task);
        }
    }

    /// Makes the batch of a skipped step wait for a later push. Otherwise it counts at once.
    pub(crate) fn defer_skipped_steps(&self) {
        self.state().ledger.defer_skipped_steps();
    }

    /// Fails if the caller has accumulated more than the job could hand to other workers.
    pub(crate) fn check_accumulation(&self) -> Result<()> {
        if self.state().ledger.tasks_without_push() <= ACCUMULATED_TASKS_MAX {
            return Ok(());
        }
        Err(Error::usage(format!(
            "the gradients of more than {ACCUMULATED_TASKS_MAX} tasks of the loader have \
             accumulated, and their rows would be skipped if this worker stopped; step the \
             optimizer more often, or turn gradients off if the loop does not train"
        )))
    }

    /// Returns true while taking tasks is suspended for a checkpoint barrier.
    pub(crate) fn is_suspended(&self) -> bool {
        self.state().suspended
    }

    /// Estimates the fraction of `epoch` that the other workers have trained, given that this
    /// worker has read the fraction `own`.
    pub(crate) fn trained_by_others(&self, epoch: u64, own: f64) -> f64 {
        let state = self.state();
        let tasks = f64::from(state.layout.tasks());
        state.leases.trained_by_others(epoch, own * tasks) / tasks
    }

    /// Records the 95th percentile of recent step times.
    pub(crate) fn set_step_time(&self, p95_us: u64) {
        self.state().step_us = p95_us;
    }

    /// Stops handing out tasks.
    pub(crate) fn close(&self) {
        self.state().closed = true;
        self.granted.notify_all();
        self.wake_lease_loop.notify_one();
    }

    /// Returns the session that completed the job's last task.
    pub(crate) fn finished_by(&self) -> SessionId {
        SessionId(self.state().finished_by)
    }

    /// Returns the number of samples in all completed tasks of the job.
    pub(crate) fn samples(&self) -> u64 {
        self.state().samples
    }

    /// Runs the lease loop, which reports completed tasks and requests new ones until
    /// [`Tasks::close`] is called. Then releases the unfinished tasks.
    pub(crate) async fn run(
        self: Arc<Self>,
        coordinators: Coordinators,
        session: Session,
    ) -> Result<()> {
        let result = tokio::select! {
            result = self.lease_loop(&coordinators, &session) => result,
            never = self.watch(&session) => match never {},
            ended = self.suspend_for_barriers(&session) => ended.map_err(Into::into),
        };
        let result = with_session_error(&session, result).await;
        self.close();
        self.trials().lock().leave(false);
        result?;
        self.state().watchdog.outcome()
    }

    async fn lease_loop(&self, coordinators: &Coordinators, session: &Session) -> Result<()> {
        let mut last_request: Option<Instant> = None;
        loop {
            let wait = match self.pause() {
                Pause::Leave => break,
                Pause::Until(pause) => pause.saturating_sub(
                    last_request.map_or(Duration::MAX, |last_request| last_request.elapsed()),
                ),
            };
            if !wait.is_zero() {
                _ = timeout(wait, self.wake_lease_loop.notified()).await;
                continue;
            }
            last_request = Some(Instant::now());
            let (mut request, idle) = self.request(false);
            (request.job, request.session) = (session.job().0, session.id().0);
            if idle {
                request.wait_ms = WAIT_MS;
            }
            let response = tokio::select! {
                response = Box::pin(unpushed::advance(coordinators, session, &request)) => response,
                () = self.interrupted(idle) => continue,
            };
            match response {
                Ok(response) => self.apply_response(session, &response)?,
                Err(error @ ClientError::Deadline { .. }) => {
                    tracing::warn!(%error, "task request timed out; continuing with the leased tasks");
                    sleep(REPORT_INTERVAL).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
        let (mut request, _) = self.request(true);
        (request.job, request.session) = (session.job().0, session.id().0);
        let coordinators = coordinators.clone().with_deadline(LEAVE_TIMEOUT);
        match coordinators.advance_task_queue(&request).await {
            Ok(response) => self.apply_response(session, &response),
            // All tasks are done, so the final report is not needed.
            Err(ClientError::NotFound { .. }) if self.state().leases.is_finished() => Ok(()),
            Err(error @ ClientError::NotFound { .. }) => Err(error.into()),
            Err(error) => {
                tracing::warn!(%error, "could not report the last completed tasks; they will be trained again");
                Ok(())
            }
        }
    }

    /// Lets the reader take tasks, except while a checkpoint barrier is pending. Returns only when
    /// the session ends.
    async fn suspend_for_barriers(
        &self,
        session: &Session,
    ) -> std::result::Result<(), ClientError> {
        loop {
            let busy = session.start_work().await?;
            self.set_suspended(false);
            session.wait_for_barrier_request().await;
            // Rounds would shrink as the members ran out of tasks, one after the other.
            if !session.state().view.consistency.has_fixed_rounds() {
                self.set_suspended(true);
                while !self.state().leases.is_drained() {
                    self.response_received.notified().await;
                }
            }
            drop(busy);
            session.resumed().await;
        }
    }

    fn set_suspended(&self, suspended: bool) {
        let mut state = self.state();
        state.suspended = suspended;
        state.has_begun = true;
        drop(state);
        self.granted.notify_all();
    }

    fn pause(&self) -> Pause {
        let state = self.state();
        let leases = &state.leases;
        if state.closed || (leases.is_finished() && !leases.has_unreported()) {
            return Pause::Leave;
        }
        Pause::Until(match () {
            () if state.hold.is_parked() || state.has_news() => Duration::ZERO,
            () if leases.is_reader_waiting() && !state.suspended => Duration::ZERO,
            // Report immediately, because other workers are already waiting at the barrier.
            () if leases.has_unreported() && state.suspended => Duration::ZERO,
            () if leases.is_running_low() || state.hold.is_unpredictable() => REQUEST_INTERVAL,
            () if leases.has_unreported() => REPORT_INTERVAL,
            () => POLL_INTERVAL,
        })
    }

    fn request(&self, leave: bool) -> (v1::AdvanceTaskQueueRequest, bool) {
        let mut state = self.state();
        let parked = state.hold.is_parked() && !state.leases.has_unreported();
        let idle = (state.leases.is_idle() || parked) && !state.has_proposal();
        let idle = idle && state.trials.lock().is_announced();
        let step_us = state.step_us;
        let mut request = state.leases.request(step_us, leave);
        request.epochs = self.plan.epochs;
        request.validation = Some(state.hold.request());
        request.unfinished = state.ledger.unfinished().filter(|_| leave);
        // After the end of the data, the program may still push them, or skip them on purpose.
        request.keeps_unpushed = leave && state.leases.is_finished();
        request.unpushed = if leave && !request.keeps_unpushed {
            state.ledger.take_unpushed()
        } else {
            state.ledger.unpushed()
        };
        if leave {
            state.trials.lock().leave(state.leases.is_finished());
        }
        let has_left = leave && (!request.keeps_unpushed || request.unpushed.is_empty());
        request.attempts = state.trials.lock().request(has_left);
        request.stream = state.stream.as_mut().map(|stream| stream.request(&request).into());
        (request, idle)
    }

    fn apply_response(
        &self,
        session: &Session,
        response: &v1::AdvanceTaskQueueResponse,
    ) -> Result<()> {
        let mut state = self.state();
        if let Some(view) = &response.task_queue {
            (state.finished_by, state.samples) = (view.finished_by, view.samples);
            state.layout = layout_of(view)?;
        }
        let applied = state.leases.apply_response(response);
        if let (Ok(()), Some(view)) = (applied, &response.task_queue) {
            state.hold.apply_response(view);
            state.watchdog.apply_response(view);
            state.trials.lock().apply_response(response);
            state.stream.iter_mut().for_each(|stream| stream.apply_response(response));
            state.stage = stage_of(view);
            session.advance_stage(state.stage);
            state.run = view.run;
            state.floor = view.floor;
            state.abandoned = response.abandoned;
            state.view_version = response.view_version;
        }
        drop(state);
        self.wake_caller.notify_one();
        self.response_received.notify_one();
        self.granted.notify_all();
        applied.map_err(|_| Error::JobRolledBack)
    }

    /// Returns when the current request should be abandoned: on close, which must not wait for a
    /// leader, or when an idle worker has something to report that others may be waiting for.
    async fn interrupted(&self, idle: bool) {
        let keep_waiting = || {
            let state = self.state();
            !(state.closed || idle && (state.leases.has_unreported() || state.has_news()))
        };
        while keep_waiting() {
            self.wake_lease_loop.notified().await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

enum Pause {
    Leave,
    /// Send the next request this long after the previous one.
    Until(Duration),
}

fn stage_of(view: &v1::TaskQueueView) -> Stage {
    let validations = view.validation.as_ref().map_or(0, |validation| validation.phase / 2);
    Stage { generation: view.generation, number: view.epoch.saturating_add(validations) }
}

fn layout_of(view: &v1::TaskQueueView) -> Result<TaskLayout> {
    let plan = Plan::try_from(view.plan.clone().unwrap_or_default()).map_err(ClientError::from)?;
    Ok(TaskLayout::from(&plan))
}

/// Builds the training plan that this worker proposes.
fn plan(read_options: &ReadOptions, dataset: &dyn Dataset) -> Result<Plan> {
    let splits = dataset.splits()?;
    let mut seen = HashSet::new();
    if let Some(twice) = splits.iter().find(|split| !seen.insert(*split)) {
        return Err(Error::usage(format!("the training data lists the split {twice} twice")));
    }
    if splits.is_empty() {
        return Err(Error::usage("the training data has no splits; list at least one"));
    }
    let seed = read_options.shuffle_seed();
    let layout =
        TaskLayout::new(dataset, &splits, read_options.batch_size, read_options.row_bytes, seed)?;
    let plan = Plan {
        data: versioned_id(dataset)?,
        tasks: layout.tasks(),
        epochs: read_options.epochs.min(EPOCHS_MAX),
        seed: read_options.seed,
        shuffled: read_options.shuffle,
        buffer_tasks: layout.buffer_tasks(),
        batch_size: layout.batch_size(),
        shape: layout.shape(),
    };
    let fix = match dataset.versions() {
        [_, _, ..] => "; with this many tables, state their versions, as in PATH@v12",
        _ => "",
    };
    plan.validate()
        .map_err(|error| Error::usage(format!("invalid training data: {error}{fix}")))?;
    Ok(plan)
}

/// Keeps the job's data ID if it stands for the same rows, which would otherwise be trained again.
/// It may name another table version.
fn with_known_data_id(mut plan: Plan, known: Option<&v1::TaskQueueView>) -> Plan {
    if let Some(existing) = known.and_then(|known| known.plan.as_ref())
        && unversioned(&plan.data) == unversioned(&existing.data)
    {
        plan.data.clone_from(&existing.data);
    }
    plan
}

#[cfg(test)]
mod tests {
    use downpour_core::protocol::task_queue::TaskQueue;
    use downpour_features::Schema;

    use super::*;

    /// Returns the plan for a new directory with one file.
    fn plan_of(rows: &str, epochs: u64) -> Result<Plan> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("part-0.csv"), format!("user,click\n{rows}")).unwrap();
        let schema = "[[key]]\ncolumn = \"user\"\ndim = 1\n[[label]]\ncolumn = \"click\"\n";
        let paths = [dir.path().display().to_string()];
        let dataset = downpour_data::open(&paths, &Schema::parse(schema)?)?;
        plan(
            &ReadOptions {
                batch_size: 8,
                epochs,
                shuffle: false,
                seed: 0,
                row_bytes: 0,
                smallest_batch: 1,
            },
            &dataset,
        )
    }

    #[test]
    fn same_size_files_with_other_rows_change_the_plan() {
        let monday = plan_of("1,0\n2,1\n", 1).unwrap();
        assert_eq!(
            plan_of("1,0\n2,1\n", 1).unwrap(),
            monday,
            "the directory does not affect the plan"
        );
        let tuesday = plan_of("3,0\n4,1\n", 1).unwrap();
        assert_eq!(tuesday.tasks, monday.tasks);
        assert!(!monday.differences(&tuesday).is_empty());
    }

    #[test]
    fn same_rows_at_another_table_version_keep_the_data_id() {
        let now = plan_of("1,0\n2,1\n", 1).unwrap();
        let before = Plan { data: format!("{}@3", now.data), ..now };
        let existing = v1::TaskQueueView::from(&TaskQueue::new(before.clone(), 1));
        assert_eq!(with_known_data_id(now.clone(), Some(&existing)), before);
        let over = v1::TaskQueueView { epoch: 1, pending: 0, ..existing };
        assert_eq!(with_known_data_id(now.clone(), Some(&over)), before);
        assert_eq!(with_known_data_id(now.clone(), None), now);
        let longer = plan_of("1,0\n2,1\n3,0\n", 1).unwrap();
        assert_eq!(with_known_data_id(longer.clone(), Some(&over)), longer, "different data");
    }

    #[test]
    fn zero_epochs_is_rejected() {
        let error = plan_of("1,0\n", 0).unwrap_err().to_string();
        assert!(error.contains("epochs"), "{error}");
    }
}
