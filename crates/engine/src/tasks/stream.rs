//! This worker's side of a task queue that reads a stream (docs/internals/protocol.md 7.12).
//!
//! A thread looks at the source whenever the queue has no pending task, and the lease loop carries
//! its proposals to the coordinators.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::time::{Duration, Instant, SystemTime};

use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::quality::{Limits, Scores};
use downpour_data::stream::{Cut, CutLimits};
use downpour_features::Schema;
use downpour_proto::v1;

use super::Tasks;
use crate::connection::Connection;
use crate::events::{Events, MetricEvent, StreamWindow};
use crate::spec::{StreamSource, Streaming, wait_for_source};
use crate::{Error, Result};

/// The most tasks in one proposal.
const CUT_TASKS: usize = 4;
/// A task of a backlog has this many batches, within [`TASK_RECORDS`].
const TASK_BATCHES: u64 = 32;
const TASK_RECORDS: (u64, u64) = (1 << 13, 1 << 16);
/// Interval at which a worker reports an idle stream as up to date. Without reports, the lag rises.
const HEARTBEAT_MS: u64 = 5000;
/// With a quality limit, the number of batches in a row that may go without scores.
const UNSCORED_BATCHES_MAX: u64 = 256;

/// Returns the time in milliseconds since the Unix epoch.
fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// A task of a stream.
pub(crate) struct StreamTask {
    pub(crate) position: u32,
    /// Says which records the task has, in the words of the source.
    pub(crate) records: String,
    pub(crate) is_replay: bool,
    /// Set if it comes from another queue.
    pub(crate) origin: Option<v1::TaskOrigin>,
}

impl StreamTask {
    /// Returns a step of this task under the name by which shards may already have applied it.
    pub(crate) fn at_origin(&self, step: TaskStep) -> TaskStep {
        let Some(v1::TaskOrigin { run, task, .. }) = self.origin else { return step };
        TaskStep { run, task, floor: 0, ..step }
    }

    fn parse(task: &v1::StreamTask) -> Self {
        let v1::StreamTask { position, is_replay, origin, .. } = *task;
        // In older checkpoints, a batch size and a hash precede the source's JSON.
        let is_prefix = |letter: char| matches!(letter, '0'..='9' | '/' | ' ');
        let records = task.definition.trim_start_matches(is_prefix).into();
        Self { position, records, is_replay, origin }
    }
}

/// What this worker knows of the job's stream, and has to tell about it.
pub(super) struct StreamLeases {
    options: Streaming,
    limits: Limits,
    events: Events,
    /// The oldest task that waits for a push of this worker, and thus for another batch.
    unpushed: Option<u64>,
    view: v1::StreamView,
    has_pending: bool,
    is_finished: bool,
    /// The latest cursor that the coordinators have sent, and its revision.
    cursor: Option<(u64, String)>,
    /// When to look at the source again.
    next_look: Instant,
    /// The time between two looks.
    delay: Duration,
    /// The proposal for `cursor`, until it is answered.
    proposal: Option<v1::Proposal>,
    /// The time in the latest request.
    sent_ms: u64,
    is_proposal_sent: bool,
    definitions: Vec<v1::StreamTask>,
    /// The reports of the tasks that the reader has begun.
    reports: BTreeMap<u32, v1::TaskReport>,
    /// The scores since the last task was done.
    scores: Scores,
    /// See [`Limits::sudden_breach`].
    recent: Scores,
    /// A sudden breach, until the job has recorded one.
    breach: Option<String>,
    unscored_batches: u64,
}

impl StreamLeases {
    pub(super) fn new(options: Streaming, events: Events) -> Self {
        Self {
            limits: Limits::try_from(options.limits()).unwrap_or_default(),
            delay: options.max_delay,
            options,
            events,
            unpushed: None,
            view: v1::StreamView::default(),
            has_pending: true,
            is_finished: false,
            cursor: None,
            next_look: Instant::now(),
            proposal: None,
            sent_ms: 0,
            is_proposal_sent: false,
            definitions: Vec::new(),
            reports: BTreeMap::new(),
            scores: Scores::default(),
            recent: Scores::default(),
            breach: None,
            unscored_batches: 0,
        }
    }

    pub(super) fn has_proposal(&self) -> bool {
        self.proposal.is_some()
    }

    fn report(&mut self, position: u32) -> &mut v1::TaskReport {
        let empty = || v1::TaskReport { position, ..v1::TaskReport::default() };
        self.reports.entry(position).or_insert_with(empty)
    }

    /// Sends the scores so far with this task, so that a repeated request counts them once.
    pub(super) fn complete(&mut self, position: u32) {
        self.report(position).scores = Some(std::mem::take(&mut self.scores).into());
    }

    pub(super) fn request(&mut self, request: &v1::AdvanceTaskQueueRequest) -> v1::StreamRequest {
        self.sent_ms = now_ms();
        self.unpushed = request.unpushed.iter().map(|task| task.position.into()).min();
        self.is_proposal_sent = self.has_proposal();
        if let Some(task) = request.unfinished {
            self.complete(task.position);
            // The next worker reads the whole task again.
            self.report(task.position).malformed = 0;
            self.report(task.position).skipped = 0;
        }
        let tasks = request.done.iter().chain(&request.unfinished);
        let reports = tasks.filter_map(|task| self.reports.get(&task.position));
        v1::StreamRequest {
            revision: self.cursor.as_ref().map(|(revision, _)| *revision),
            clock_ms: self.sent_ms,
            breach: self.breach.clone(),
            proposal: self.proposal.clone(),
            reports: reports.cloned().collect(),
        }
    }

    pub(super) fn apply_response(&mut self, response: &v1::AdvanceTaskQueueResponse) {
        let Some(queue) = &response.task_queue else { return };
        let Some(view) = queue.stream.as_deref() else { return };
        // The proposer gets the task. Approvals wait for the worker that holds the floor, so it
        // looks before the others.
        let holds_floor = self.unpushed == Some(queue.floor);
        self.delay = self.options.max_delay / if holds_floor { 2 } else { 1 };
        let has_moved = view.revision != self.view.revision;
        if has_moved || self.is_proposal_sent {
            self.proposal = None;
            let is_behind = has_moved && (view.backlog > 0 || !self.options.follow);
            let delay = if is_behind { Duration::ZERO } else { self.delay };
            self.next_look = Instant::now() + delay;
        }
        if let Some(cursor) = &response.cursor {
            self.cursor = Some((view.revision, cursor.clone()));
        }
        self.has_pending = queue.pending > 0;
        self.definitions.clone_from(&response.definitions);
        self.reports.retain(|position, _| response.started.contains(position));
        self.breach.take_if(|_| view.breach.is_some());
        self.log_quality(view);
        let is_finished = queue.plan.as_ref().is_some_and(|plan| queue.epoch >= plan.epochs);
        if let Some(shortage) = view.shortage.as_ref().filter(|_| is_finished && !self.is_finished)
        {
            tracing::warn!(
                "the quality limit withholds the latest training until a later run adds records, \
                 because {shortage}"
            );
        }
        self.is_finished = is_finished;
        self.view.clone_from(view);
    }

    fn log_quality(&self, view: &v1::StreamView) {
        if let Some(breach) = view.breach.as_ref().filter(|_| self.view.breach.is_none()) {
            tracing::warn!(
                "model servers get no new checkpoints, because {breach}; see `psctl checkpoint \
                 accept --help`"
            );
        }
        match (&self.view.doubt, &view.doubt) {
            (None, Some(doubt)) => tracing::warn!(
                "model servers get no new checkpoints until good windows follow, because {doubt}, \
                 which may be chance"
            ),
            (Some(_), None) if view.breach.is_none() => {
                tracing::info!("the doubt about the model's quality has ended");
            }
            _ => {}
        }
        for window in view.windows.iter().filter(|window| !self.view.windows.contains(window)) {
            let is_own = window.clock_ms == self.sent_ms;
            // The first view also has the windows from before this loop.
            if !is_own && self.view == v1::StreamView::default() {
                continue;
            }
            self.events.emit(&MetricEvent::StreamWindow(StreamWindow {
                log_loss: window.log_loss,
                auc: window.auc,
                calibration: window.calibration,
                lag_records: view.lag_records,
                lag_seconds: view.lag_seconds(window.clock_ms),
                is_own,
            }));
        }
    }

    /// Returns the cursor at which the queue needs more tasks.
    fn wanted(&self) -> Option<&String> {
        let (revision, cursor) = self.cursor.as_ref()?;
        let is_served = self.has_pending || self.has_proposal() || self.view.is_ending;
        (*revision == self.view.revision && !is_served).then_some(cursor)
    }

    /// Takes the result of a look at the source from `cursor`.
    fn offer(&mut self, cursor: &str, skip_until_ms: Option<u64>, cut: Cut) {
        if self.wanted().is_none_or(|wanted| wanted != cursor)
            || skip_until_ms != self.view.skip_until_ms
        {
            return;
        }
        self.next_look = Instant::now() + self.delay;
        let Cut { tasks, cursor: next, records, backlog } = cut;
        let is_last = !self.options.follow && tasks.is_empty();
        let is_due = self.view.lag_records == self.view.backlog
            && now_ms() > self.view.trained_ms + HEARTBEAT_MS;
        let cursor = Some(next).filter(|next| next != cursor);
        if cursor.is_some() || is_last || is_due {
            self.proposal = Some(v1::Proposal { tasks, cursor, records, backlog, is_last });
        }
    }
}

impl Tasks {
    /// Sends what was deferred at the join. A first limit approves the job's latest checkpoint.
    pub(crate) fn settle(
        &self,
        connection: &Connection,
        limits: Option<v1::QualityLimits>,
        start: Option<v1::StreamPosition>,
    ) -> Result<()> {
        let session = connection.session();
        let coordinators = connection.cluster().coordinators();
        let defined = coordinators.define_task_queue(
            session.job(),
            session.id(),
            &self.plan,
            self.visit,
            limits,
            start,
        );
        connection.cluster().block_on(defined)??;
        Ok(())
    }

    /// Proposes tasks until the loop is closed.
    pub(crate) fn cut_stream(&self, source: &StreamSource, schema: &Schema) -> Result<()> {
        let opened = source.open(schema)?;
        let end = || (!source.options.follow).then(|| opened.stream.end_cursor()).transpose();
        let end = wait_for_source(end, || self.is_closed())?;
        let records = TASK_BATCHES * u64::from(self.plan.batch_size);
        let task_records = records.clamp(TASK_RECORDS.0, TASK_RECORDS.1);
        let limits = CutLimits { tasks: CUT_TASKS, task_records };
        while let Some((cursor, skip_until_ms)) = self.wait_until_wanted() {
            let cut = || {
                let start = source.next_cursor(&opened, schema, &cursor, skip_until_ms)?;
                opened.stream.cut(&start, end.as_deref(), limits)
            };
            let cut = wait_for_source(cut, || self.is_closed())?;
            self.with_stream(|stream| stream.offer(&cursor, skip_until_ms, cut));
            self.wake_lease_loop.notify_one();
        }
        Ok(())
    }

    fn wait_until_wanted(&self) -> Option<(String, Option<u64>)> {
        let mut state = self.state();
        while !state.closed {
            let stream = state.stream.as_ref()?;
            let delay = stream.next_look.saturating_duration_since(Instant::now());
            let timeout = match stream.wanted() {
                Some(cursor) if delay.is_zero() => {
                    return Some((cursor.clone(), stream.view.skip_until_ms));
                }
                Some(_) => delay,
                None => super::POLL_INTERVAL,
            };
            let woken = self.granted.wait_timeout(state, timeout);
            (state, _) = woken.unwrap_or_else(PoisonError::into_inner);
        }
        None
    }

    fn with_stream<T>(&self, call: impl FnOnce(&mut StreamLeases) -> T) -> Option<T> {
        self.state().stream.as_mut().map(call)
    }

    /// Returns a task that this worker has started.
    pub(crate) fn definition(&self, position: u32) -> Option<StreamTask> {
        let state = self.state();
        let mut tasks = state.stream.iter().flat_map(|stream| &stream.definitions);
        tasks.find(|task| task.position == position).map(StreamTask::parse)
    }

    /// Returns the ranges of time that an operator has left out.
    pub(crate) fn skipped_ranges(&self) -> Vec<v1::TimeRange> {
        self.with_stream(|stream| stream.view.skipped_ranges.clone()).unwrap_or_default()
    }

    /// Records what the reader has seen in a block of a task.
    pub(crate) fn report_block(
        &self,
        position: u32,
        written_ms: u64,
        malformed: u64,
        skipped: u64,
    ) {
        self.with_stream(|stream| {
            let report = stream.report(position);
            report.written_ms = report.written_ms.max(written_ms);
            report.malformed += malformed;
            report.skipped += skipped;
        });
    }

    /// Counts a batch that the model should score.
    pub(crate) fn expect_scores(&self) -> Result<()> {
        let is_blind = self.with_stream(|stream| {
            stream.unscored_batches += 1;
            stream.options.has_limit() && stream.unscored_batches > UNSCORED_BATCHES_MAX
        });
        if is_blind == Some(true) {
            return Err(Error::usage(
                "the stream has a quality limit, but its batches get no scores, so no checkpoint \
                 would ever be served; pass the logits of a binary label to the loop's `score`",
            ));
        }
        Ok(())
    }

    /// Adds the scores of a batch to the job's progressive validation. A `fault` of its labels
    /// breaks any quality limit.
    pub(crate) fn add_scores(&self, scores: &Scores, fault: Option<String>) {
        self.with_stream(|stream| {
            stream.unscored_batches = 0;
            stream.scores.merge(scores);
            stream.recent.merge(scores);
            let fault = fault.filter(|_| stream.limits.is_set());
            let breach = stream.limits.sudden_breach(&mut stream.recent);
            stream.breach = stream.breach.take().or(breach).or(fault);
        });
    }
}
