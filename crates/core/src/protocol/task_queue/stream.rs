//! A task queue that grows (docs/internals/protocol.md 7.12).
//!
//! Workers look at the source and propose its next tasks. The queue accepts a proposal only if it
//! starts at the queue's cursor, so the tasks cover the stream without gaps or overlaps. It never
//! interprets a cursor or a definition.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::{Plan, StreamPosition, TaskQueue};
use crate::protocol::quality::{Limits, Quality, Scores, Times};
use crate::sim_bugs::{Bug, planted};

/// The [number of tasks](Plan::tasks) in the plan of a stream.
pub const STREAM_TASKS: u32 = 1 << 31;
/// Maximum length of a cursor, and of all cursors of a job's earlier streams, in bytes.
pub const CURSOR_BYTES_MAX: usize = 256 << 10;
/// No task is cut while the unfinished ones of a queue or a checkpoint take this many bytes.
pub const DEFINITIONS_BYTES_MAX: usize = 384 << 10;
/// Upper bound on the stored size of a task without its definition, in bytes.
pub const TASK_OVERHEAD_BYTES: usize = 64;

/// A job's progress through a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StreamState {
    /// Where the next task begins. It is empty until a worker has found the start.
    pub cursor: Arc<str>,
    /// The number of times that the cursor has changed.
    pub revision: u64,
    /// If set, the next task begins no earlier than at this time in milliseconds.
    pub skip_until_ms: Option<u64>,
    /// The number of tasks that have been cut.
    pub tasks: u32,
    /// The tasks that may still be trained, by position.
    pub definitions: BTreeMap<u32, StreamTask>,
    /// Whether the queue finishes once these tasks are done.
    pub is_ending: bool,
    /// The estimated number of records after the cursor.
    pub backlog: u64,
    /// When the newest trained record was written, in milliseconds since the Unix epoch.
    pub written_ms: u64,
    /// When the job was last seen to have trained every record, or 0.
    pub caught_up_ms: u64,
    /// The number of records that could not be trained.
    pub malformed: u64,
    /// Workers leave out the records that were written in these ranges of milliseconds.
    pub skipped_ranges: Vec<Range<u64>>,
    /// The number of records that they have left out.
    pub skipped: u64,
    /// Whether an operator lets the job go on to other data.
    pub may_leave: bool,
    /// The results of progressive validation.
    pub quality: Quality,
}

/// One task of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StreamTask {
    /// Says which records the task has.
    pub definition: Arc<str>,
    /// The estimated number of its untrained records, as of its last hand-over.
    pub records: u64,
    /// Whether the model may have seen some of the records, so that their scores are too good.
    pub is_replay: bool,
    /// When the task was cut, in milliseconds since the Unix epoch, or 0 once it is done.
    pub cut_ms: u64,
    /// Set if the task comes from another queue.
    pub origin: Option<TaskOrigin>,
}

/// What a task keeps from the queue that cut it, so that its offset and its marks stay valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TaskOrigin {
    /// The [run](TaskQueue::run) under which shards mark the task.
    pub run: u64,
    /// The task's number in that run.
    pub task: u64,
    /// The seed of the task's shuffle, if it has one: the plan's seed XOR the number.
    pub seed: Option<u64>,
}

/// What a worker brings to a stream when it joins the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamSettings {
    /// The limits that replace the job's, if any.
    pub limits: Option<Limits>,
    /// Where to start if the job has no cursor. If `None`, the first proposal decides.
    pub start: Option<StreamPosition>,
}

/// The part of a worker's request that concerns a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamRequest {
    /// The [revision](StreamState::revision) whose cursor the worker has.
    pub revision: Option<u64>,
    /// The worker's time, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// The tasks after that cursor.
    pub proposal: Option<Proposal>,
    /// What the worker has seen in each task that it completes or hands over, by position.
    pub reports: BTreeMap<u32, TaskReport>,
    /// A [sudden breach](crate::protocol::quality::Limits::sudden_breach) of the quality limit.
    pub breach: Option<String>,
}

/// The next tasks of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proposal {
    /// The definitions of the tasks. There may be none.
    pub tasks: Vec<String>,
    /// The cursor after the tasks, or `None` if it stays.
    pub cursor: Option<String>,
    /// The estimated number of records in the tasks.
    pub records: u64,
    /// See [`StreamState::backlog`].
    pub backlog: u64,
    /// See [`StreamState::is_ending`].
    pub is_last: bool,
}

/// What a worker has seen in a task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct TaskReport {
    pub written_ms: u64,
    pub malformed: u64,
    pub skipped: u64,
    pub scores: Scores,
}

impl Plan {
    /// Returns the plan of the stream that `data` identifies, without shuffling.
    #[must_use]
    pub fn stream(data: String, batch_size: u32) -> Self {
        let tasks = STREAM_TASKS;
        Plan {
            data,
            tasks,
            epochs: 1,
            seed: 0,
            shuffled: false,
            buffer_tasks: 1,
            batch_size,
            shape: super::ShuffleShape::default(),
        }
    }

    /// Returns true if workers cut the tasks as the data arrives.
    #[must_use]
    pub fn is_stream(&self) -> bool {
        self.tasks == STREAM_TASKS
    }
}

impl StreamState {
    /// Returns the estimated number of records that are not trained yet.
    #[must_use]
    pub fn lag_records(&self) -> u64 {
        self.definitions.values().map(|task| task.records).fold(self.backlog, u64::saturating_add)
    }

    /// Returns the time up to which the stream is trained, in milliseconds, or 0 if it is unknown.
    #[must_use]
    pub fn trained_ms(&self) -> u64 {
        let newest_ms = self.written_ms.max(self.caught_up_ms);
        let waiting = self.definitions.values().map(|task| task.cut_ms);
        waiting.chain([newest_ms]).filter(|&time_ms| time_ms > 0).min().unwrap_or(0)
    }

    /// Returns true if model servers must not use a checkpoint that has this state.
    #[must_use]
    pub fn is_withheld(&self) -> bool {
        self.quality.withholds(self.tasks)
    }

    fn has_room(&self) -> bool {
        let bytes = |task: &StreamTask| task.definition.len() + TASK_OVERHEAD_BYTES;
        self.definitions.values().map(bytes).sum::<usize>() < DEFINITIONS_BYTES_MAX
    }

    pub(super) fn mark_replays(&mut self, positions: impl IntoIterator<Item = u32>) {
        for position in positions {
            self.definitions.entry(position).and_modify(|task| task.is_replay = true);
        }
    }
}

impl TaskQueue {
    /// Returns the progress through the stream, if the data is one.
    #[must_use]
    pub fn stream(&self) -> Option<&StreamState> {
        self.stream.as_ref()
    }

    /// Returns the quality of a stream's model, for the job's checkpoints and its operator.
    pub fn quality_mut(&mut self) -> Option<&mut Quality> {
        self.stream.as_mut().map(|stream| &mut stream.quality)
    }

    /// Lets a stream whose run is ending or has ended go on from its cursor.
    pub fn continue_stream(&mut self) {
        if let Some(stream) = &mut self.stream {
            stream.is_ending = false;
            stream.may_leave = false;
            self.epoch = 0;
            self.finished_by = None;
        }
    }

    /// Returns the request's proposal if the queue would accept it.
    #[must_use]
    pub fn acceptable<'a>(&self, request: &'a StreamRequest) -> Option<&'a Proposal> {
        let proposal = request.proposal.as_ref()?;
        let stream = self.stream.as_ref()?;
        let is_current = request.revision == Some(stream.revision) || planted(Bug::AcceptStaleCut);
        let fits = proposal.tasks.len() < (STREAM_TASKS - stream.tasks) as usize;
        (is_current && fits && !stream.is_ending && stream.has_room()).then_some(proposal)
    }

    pub(super) fn cut(&mut self, request: &StreamRequest) {
        let is_drained = self.leased_and_pending() == (0, 0);
        let (Some(proposal), Some(stream)) = (self.acceptable(request), &mut self.stream) else {
            return;
        };
        if let Some(cursor) = &proposal.cursor {
            stream.cursor = cursor.as_str().into();
            stream.revision += 1;
            stream.skip_until_ms = None;
        }
        for definition in &proposal.tasks {
            let definition = definition.as_str().into();
            let records = proposal.records / proposal.tasks.len() as u64;
            let task = StreamTask {
                definition,
                records,
                cut_ms: request.clock_ms,
                ..StreamTask::default()
            };
            stream.definitions.insert(stream.tasks, task);
            stream.tasks += 1;
        }
        stream.backlog = proposal.backlog;
        stream.is_ending = proposal.is_last;
        if is_drained && proposal.tasks.is_empty() && proposal.backlog == 0 {
            stream.caught_up_ms = request.clock_ms;
        }
    }

    /// Records what the worker has seen in the task at `position`, which it has completed or left.
    pub(super) fn record_report(&mut self, position: u32, request: &StreamRequest) {
        let Some(stream) = &mut self.stream else { return };
        if let Some(report) = request.reports.get(&position) {
            // One record from the future must not hide the lag of all later ones.
            stream.written_ms = stream.written_ms.max(report.written_ms.min(request.clock_ms));
            stream.malformed = stream.malformed.saturating_add(report.malformed);
            stream.skipped = stream.skipped.saturating_add(report.skipped);
            let now = Times { clock_ms: request.clock_ms, written_ms: stream.written_ms };
            stream.quality.add(&report.scores, now);
        }
    }

    pub(super) fn stream_task_mut(&mut self, position: u32) -> Option<&mut StreamTask> {
        self.stream.as_mut()?.definitions.get_mut(&position)
    }

    /// Forgets the tasks that cannot become pending again, even above the floor. An unpushed task
    /// holds the floor until its worker gets another task, for which there must be room.
    pub(super) fn forget_done_tasks(&mut self) {
        let Some(stream) = &mut self.stream else { return };
        let held = BTreeSet::from_iter(self.workers.values().flat_map(|leases| {
            let unpushed = leases.unpushed.iter().map(|task| &task.position);
            unpushed.chain(&leases.started).chain(&leases.ahead)
        }));
        stream.definitions.retain(|position, _| {
            *position >= self.next || self.returned.contains(position) || held.contains(position)
        });
    }

    /// Closes the quality window if it is due.
    pub(super) fn settle_stream(&mut self, request: &StreamRequest) {
        let is_last = self.is_exhausted();
        let Some(stream) = &mut self.stream else { return };
        let floor = self.floor as u32;
        if let Some(breach) = &request.breach {
            stream.quality.fail(breach.clone());
        }
        // The last task of a run may be too short for a window of its own.
        if stream.is_ending && stream.definitions.len() == 1 && !is_last {
            return;
        }
        let now = Times { clock_ms: request.clock_ms, written_ms: stream.written_ms };
        stream.quality.close_if_due(now, if is_last { stream.tasks } else { floor }, is_last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::SessionId;
    use crate::protocol::task_queue::{Advance, TaskProgress, UnpushedTask};

    const WORKER: SessionId = SessionId(1);

    fn propose(turn: u64, revision: u64, cursor: &str, is_last: bool) -> Advance {
        let tasks = vec![format!("a{cursor}"), format!("b{cursor}")];
        let proposal =
            Proposal { tasks, cursor: Some(cursor.into()), is_last, ..Proposal::default() };
        let stream = StreamRequest {
            revision: Some(revision),
            proposal: Some(proposal),
            ..StreamRequest::default()
        };
        Advance { turn, started: 8, stream, ..Advance::default() }
    }

    fn report(turn: u64, positions: &[u32]) -> Advance {
        let done = positions.iter().map(|&position| TaskProgress { position, clock: 0, rows: 4 });
        Advance { turn, done: done.collect(), ..Advance::default() }
    }

    fn queue() -> TaskQueue {
        TaskQueue::new(Plan::stream("clicks".into(), 4), 1)
    }

    /// Returns a queue whose worker has started two tasks of 10 records, which were cut at 100 ms.
    fn lagging() -> TaskQueue {
        let mut queue = queue();
        let mut request = propose(1, 0, "20", false);
        request.stream.clock_ms = 100;
        request.stream.proposal.as_mut().unwrap().records = 20;
        queue.advance(WORKER, &request);
        queue
    }

    #[test]
    fn lag_counts_before_any_task_is_done() {
        assert_eq!(queue().stream().unwrap().trained_ms(), 0);
        assert_eq!(lagging().stream().unwrap().trained_ms(), 100);
    }

    #[test]
    fn lag_has_the_rest_of_a_task_that_was_handed_over() {
        for (rows, rest) in [(4, 6), (12, 1)] {
            let mut queue = lagging();
            let unfinished = Some(TaskProgress { position: 1, clock: 0, rows });
            queue.advance(WORKER, &Advance { leave: true, unfinished, ..report(2, &[0]) });
            assert_eq!(queue.stream().unwrap().lag_records(), rest);
        }
    }

    #[test]
    fn lag_has_the_unpushed_records_of_a_dead_worker() {
        let mut queue = lagging();
        let unpushed = vec![UnpushedTask { epoch: 0, position: 1, offset: 1, rows: 4 }];
        queue.advance(WORKER, &Advance { unpushed, ..report(2, &[0, 1]) });
        assert_eq!(queue.stream().unwrap().lag_records(), 0);
        queue.release(WORKER);
        assert_eq!(queue.stream().unwrap().lag_records(), 3);
    }

    #[test]
    fn only_a_proposal_at_the_cursor_becomes_tasks() {
        let mut queue = queue();
        queue.advance(WORKER, &propose(1, 0, "10", false));
        assert!(!queue.would_change(SessionId(2), &propose(1, 0, "12", false)));
        queue.advance(SessionId(2), &propose(1, 0, "12", false));
        queue.advance(WORKER, &report(2, &[0, 1]));
        assert_eq!((&*queue.stream().unwrap().cursor, queue.done()), ("10", 2));
        assert!(!queue.is_finished());
    }

    #[test]
    fn started_tasks_are_abandoned_when_a_worker_ends_or_leaves() {
        let mut killed = queue();
        killed.advance(WORKER, &Advance { started: 1, ahead: 1, ..propose(1, 0, "10", false) });
        assert_eq!(killed.abandoned(), 0);
        let mut left = killed.clone();
        left.advance(WORKER, &Advance { leave: true, ..report(2, &[]) });
        killed.release(WORKER);
        assert_eq!((killed.abandoned(), left.abandoned()), (1, 1));
    }

    #[test]
    fn only_the_first_worker_chooses_the_start() {
        let mut queue = queue();
        for cursor in ["", "10", "20"] {
            queue.start_stream_at(StreamPosition { cursor: cursor.into(), ..Default::default() });
        }
        queue.advance(WORKER, &propose(1, 0, "5", false));
        assert_eq!(&*queue.stream().unwrap().cursor, "10");
    }

    #[test]
    fn stream_goes_on_at_its_cursor_after_other_data() {
        let mut queue = queue();
        queue.advance(WORKER, &propose(1, 0, "10", true));
        queue.advance(WORKER, &report(2, &[0, 1]));
        assert!(queue.is_finished());
        let other = queue.followed_by(Plan::stream("views".into(), 4));
        let again =
            TaskQueue::from_parts(other.to_parts()).unwrap().followed_by(queue.plan.clone());
        assert_eq!(&*again.stream().unwrap().cursor, "10");
        assert_ne!(again.run(), queue.run());
    }

    #[test]
    fn floor_stays_below_unfinished_and_unpushed_tasks() {
        let mut queue = queue();
        queue.advance(WORKER, &propose(1, 0, "10", false));
        queue.advance(WORKER, &propose(2, 1, "20", false));
        queue.advance(WORKER, &report(3, &[0, 2]));
        assert_eq!(queue.floor(), 1);
        let unpushed = vec![UnpushedTask { epoch: 0, position: 3, offset: 2, rows: 4 }];
        queue.advance(WORKER, &Advance { unpushed, ..report(4, &[1, 3]) });
        assert_eq!(queue.floor(), 3);
        let saved = TaskQueue::from_parts(queue.without_leases(0).to_parts()).unwrap();
        assert_eq!((saved.leased_and_pending(), saved.offset(3)), ((0, 1), 2));
    }
}
