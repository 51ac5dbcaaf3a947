//! A model's position in a stream, and an operator's changes to it (docs/internals/protocol.md
//! 7.12).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::{StreamState, StreamTask, TASK_OVERHEAD_BYTES, TaskOrigin, TaskQueue, task_number};
use crate::protocol::marks::Marks;

/// Maximum number of ranges of time that a job skips.
pub const SKIPPED_RANGES_MAX: usize = 64;

/// Says which records of a stream a model has yet to train, without a task queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StreamPosition {
    /// See [`StreamState::cursor`].
    pub cursor: Arc<str>,
    /// See [`StreamState::skip_until_ms`].
    pub skip_until_ms: Option<u64>,
    /// See [`StreamState::skipped_ranges`].
    pub skipped_ranges: Vec<Range<u64>>,
    /// The unfinished tasks before the cursor, each with the number of its trained rows. They have
    /// an origin.
    pub tasks: Vec<(StreamTask, u64)>,
}

/// What an operator can do to the position of a job. Times are in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamChange {
    /// Leaves out each record that was written in this range, and is not trained yet.
    Skip(Range<u64>),
    /// Drops the unfinished tasks, and goes on at this time, which is after all trained records.
    Seek(u64),
    /// Moves the cursor to this time, even if records are then trained again.
    Rewind(u64),
    /// Lets the job go on to other data before it has reached the stream's end.
    Leave,
}

impl StreamPosition {
    /// Returns an upper bound on the stored size, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let definitions: usize = self.tasks.iter().map(|(task, _)| task.definition.len()).sum();
        let entries = self.tasks.len() + self.skipped_ranges.len();
        self.cursor.len() + definitions + 2 * TASK_OVERHEAD_BYTES * entries
    }
}

impl StreamState {
    fn has_position(&self) -> bool {
        !self.cursor.is_empty() || self.skip_until_ms.is_some() || self.tasks > 0
    }

    /// Adds a range to skip, in place of those that it covers.
    fn skip(&mut self, range: Range<u64>) -> Result<(), &'static str> {
        let covers = |outer: &Range<u64>, inner: &Range<u64>| {
            outer.start <= inner.start && inner.end <= outer.end
        };
        if self.skipped_ranges.iter().any(|known| covers(known, &range)) {
            return Ok(());
        }
        self.skipped_ranges.retain(|known| !covers(&range, known));
        if self.skipped_ranges.len() >= SKIPPED_RANGES_MAX {
            return Err("it skips as many ranges as it can remember; first skip one range that \
                        covers several that it has passed, which `psctl stream show` lists");
        }
        self.skipped_ranges.push(range);
        Ok(())
    }
}

impl TaskQueue {
    /// Returns the position in each stream that the job has read, by [data ID](super::Plan::data).
    #[must_use]
    pub fn positions(&self) -> BTreeMap<String, StreamPosition> {
        let mut positions = self.earlier_positions.clone();
        let queue = self.without_leases(0);
        let Some(stream) = &queue.stream else { return positions };
        let unfinished = (stream.definitions.iter())
            .filter(|(position, _)| **position >= queue.next || queue.returned.contains(position));
        let tasks = unfinished.map(|(&position, task)| {
            let number = u64::from(position);
            // The floor would hide the rest of a task that was reopened below it.
            let run = if number < self.floor { !self.run } else { self.run };
            let seed = self.plan.shuffled.then_some(self.plan.seed ^ number);
            let origin = task.origin.or(Some(TaskOrigin { run, task: number, seed }));
            (StreamTask { origin, ..task.clone() }, queue.offset(position))
        });
        let position = StreamPosition {
            cursor: stream.cursor.clone(),
            skip_until_ms: stream.skip_until_ms,
            skipped_ranges: stream.skipped_ranges.clone(),
            tasks: tasks.collect(),
        };
        positions.insert(self.plan.data.clone(), position);
        positions
    }

    /// Returns true if some of `shards` have applied rows that will be trained again, and others
    /// have not. One shard with the keys of all of them would apply some rows twice.
    #[must_use]
    pub fn is_applied_unevenly(&self, shards: &[Marks]) -> bool {
        let queue = self.without_leases(0);
        let number = |position| task_number(self.plan.tasks, self.epoch, position);
        let returned =
            queue.returned.iter().map(|&position| (number(position), queue.offset(position)));
        // The shards of a checkpoint without a barrier may be ahead of its queue.
        let marked = shards.iter().filter_map(|marks| marks.of_run(self.run));
        let marked = marked.flat_map(|marks| marks.tasks().chain(marks.floor.checked_sub(1)));
        let unleased = marked.filter(|&task| task >= number(0) + u64::from(queue.next));
        let own = returned.chain(unleased.map(|task| (task, 0)));
        let own = own.filter(|&(task, _)| task >= self.floor);
        let streamed = self.positions().into_values().flat_map(|position| position.tasks);
        let streamed = streamed.filter_map(|(task, offset)| {
            task.origin.map(|origin| (origin.run, origin.task, offset))
        });
        let mut tasks = own.map(|(task, offset)| (self.run, task, offset)).chain(streamed);
        tasks.any(|(run, task, offset)| {
            let applied = |marks: &Marks| {
                [marks.applied_rows(run, task), marks.asynchronous_rows(run, task)]
                    .map(|rows| rows.unwrap_or(0).max(offset))
            };
            shards.windows(2).any(|pair| applied(&pair[0]) != applied(&pair[1]))
        })
    }

    /// Returns the size of the positions in the streams that the job has left, in bytes.
    #[must_use]
    pub fn earlier_position_bytes(&self) -> usize {
        self.earlier_positions.iter().map(|(data, position)| data.len() + position.bytes()).sum()
    }

    /// Returns the runs under which shards mark the unfinished tasks of the streams that the job
    /// has left.
    #[must_use]
    pub fn unfinished_runs(&self) -> BTreeSet<u64> {
        let tasks = self.earlier_positions.values().flat_map(|position| &position.tasks);
        tasks.filter_map(|(task, _)| task.origin).map(|origin| origin.run).collect()
    }

    /// Takes over the positions of `previous`, so that a job can return to a stream.
    pub(super) fn inherit_positions(&mut self, previous: &TaskQueue) {
        self.earlier_positions = previous.positions();
        if let Some(position) = self.earlier_positions.remove(&self.plan.data) {
            self.start_stream_at(position);
        }
    }

    /// Returns false if `start` would give this queue's stream too many skipped ranges.
    #[must_use]
    pub fn has_room_for(&self, start: &StreamPosition) -> bool {
        self.stream().filter(|stream| !stream.has_position()).is_none_or(|stream| {
            let own = stream.skipped_ranges.iter();
            let own = own.filter(|range| !start.skipped_ranges.contains(range));
            own.count() + start.skipped_ranges.len() <= SKIPPED_RANGES_MAX
        })
    }

    /// Sets the position in a stream. Returns false if the job already has one, or has no
    /// [room](TaskQueue::has_room_for) for it.
    pub fn start_stream_at(&mut self, start: StreamPosition) -> bool {
        let has_room = self.has_room_for(&start);
        let open = self.stream.as_mut().filter(|stream| has_room && !stream.has_position());
        let Some(stream) = open else { return false };
        stream.cursor = start.cursor;
        stream.skip_until_ms = start.skip_until_ms;
        stream.revision += 1;
        stream.skipped_ranges.retain(|known| !start.skipped_ranges.contains(known));
        stream.skipped_ranges.extend(start.skipped_ranges);
        for (task, offset) in start.tasks {
            if offset > 0 {
                self.offsets.insert(stream.tasks, offset);
            }
            self.returned.insert(stream.tasks);
            stream.definitions.insert(stream.tasks, task);
            stream.tasks += 1;
        }
        self.next = stream.tasks;
        true
    }

    /// Applies an operator's change.
    ///
    /// # Errors
    /// Fails with the cause and the fix, and then changes nothing.
    pub fn change_stream(&mut self, change: &StreamChange) -> Result<(), &'static str> {
        let stream = self.stream.as_mut().ok_or("it reads no stream; start a worker on one")?;
        if self.workers.leased() > 0 && !matches!(change, StreamChange::Skip(_)) {
            return Err("its workers are training; stop them first");
        }
        let time_ms = match *change {
            StreamChange::Skip(ref range) => return stream.skip(range.clone()),
            StreamChange::Leave => {
                stream.may_leave = true;
                return Ok(());
            }
            StreamChange::Seek(time_ms) if time_ms <= stream.written_ms => {
                return Err("it has later records, which would be trained twice; choose a later \
                            time, or pass --repeat");
            }
            StreamChange::Seek(time_ms)
                if stream
                    .definitions
                    .values()
                    .any(|task| task.is_replay && task.cut_ms > time_ms) =>
            {
                return Err("it may have trained later records before a fault; choose a later \
                            time, use `psctl stream skip`, or pass --repeat");
            }
            // The cursor is beyond the dropped tasks, which may have later records.
            StreamChange::Seek(time_ms)
                if stream.definitions.values().any(|task| task.cut_ms > time_ms) =>
            {
                stream.skip(0..time_ms)?;
                stream.cursor = Arc::default();
                time_ms
            }
            StreamChange::Seek(time_ms) => {
                // A source stops its search at the first record whose producer's clock was ahead.
                stream.skip(stream.written_ms + 1..time_ms)?;
                time_ms
            }
            StreamChange::Rewind(time_ms) => {
                stream.cursor = Arc::default();
                stream.written_ms = 0;
                stream.caught_up_ms = 0;
                stream.skipped_ranges.clear();
                time_ms
            }
        };
        stream.skip_until_ms = Some(time_ms);
        stream.revision += 1;
        stream.definitions.clear();
        self.next = stream.tasks;
        self.floor = stream.tasks.into();
        self.returned.clear();
        self.offsets.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Advance, Plan, Proposal, StreamRequest, TaskProgress, TaskReport};
    use super::*;
    use crate::id::SessionId;

    const WORKER: SessionId = SessionId(1);

    fn plan(data: &str, seed: u64) -> Plan {
        Plan { seed, shuffled: true, ..Plan::stream(data.into(), 4) }
    }

    /// Returns a queue whose worker has finished the first of three tasks that were cut at 100 ms.
    fn begun() -> TaskQueue {
        let mut queue = TaskQueue::new(plan("old", 8), 0);
        let tasks = ["a", "b", "c"].map(String::from).into();
        let proposal = Some(Proposal { tasks, cursor: Some("d".into()), ..Default::default() });
        let stream =
            StreamRequest { revision: Some(0), clock_ms: 100, proposal, ..Default::default() };
        queue.advance(WORKER, &Advance { turn: 1, started: 2, stream, ..Default::default() });
        let reports = [(0, TaskReport { written_ms: 150, ..Default::default() })].into();
        let stream = StreamRequest { clock_ms: 200, reports, ..Default::default() };
        let done = vec![TaskProgress::default()];
        queue.advance(WORKER, &Advance { turn: 2, done, stream, ..Default::default() });
        queue
    }

    #[test]
    fn lag_counts_from_the_oldest_unfinished_task() {
        assert_eq!(begun().stream().unwrap().trained_ms(), 100);
    }

    #[test]
    fn a_job_returns_to_the_middle_of_a_task() {
        let mut queue = begun();
        let unfinished = Some(TaskProgress { position: 1, clock: 0, rows: 4 });
        queue.advance(WORKER, &Advance { turn: 3, leave: true, unfinished, ..Default::default() });
        queue.change_stream(&StreamChange::Skip(5..9)).unwrap();
        let other = queue.followed_by(plan("new", 8));
        assert_eq!(other.unfinished_runs(), BTreeSet::from([queue.run()]));
        let returned = other.followed_by(plan("old", 70));
        assert!(returned.unfinished_runs().is_empty());
        assert_eq!(returned.positions()["old"], queue.positions()["old"]);
        assert_eq!((returned.leased_and_pending(), returned.offset(0)), ((0, 2), 4));
        let origin = TaskOrigin { run: queue.run(), task: 1, seed: Some(9) };
        assert_eq!(returned.stream().unwrap().definitions[&0].origin, Some(origin));
        assert_eq!(TaskQueue::from_parts(returned.to_parts()).unwrap(), returned);
    }

    #[test]
    fn no_skipped_range_is_forgotten() {
        let mut queue = begun();
        let mut skip = |range| queue.change_stream(&StreamChange::Skip(range));
        for start in 0..SKIPPED_RANGES_MAX as u64 {
            skip(start..start + 1).unwrap();
        }
        assert!(skip(900..901).unwrap_err().contains("covers several"));
        skip(3..4).unwrap();
        skip(0..800).unwrap();
        skip(900..901).unwrap();
        assert_eq!(queue.stream().unwrap().skipped_ranges, [0..800, 900..901]);
    }

    #[test]
    fn seeking_does_not_cut_the_task_of_a_killed_worker_again() {
        let mut queue = begun();
        queue.stream.as_mut().unwrap().written_ms = 50;
        queue.release(WORKER);
        assert!(queue.change_stream(&StreamChange::Seek(60)).unwrap_err().contains("a fault"));
    }

    #[test]
    fn seeking_needs_stopped_workers_and_a_later_time() {
        let mut queue = begun();
        assert!(queue.change_stream(&StreamChange::Seek(300)).unwrap_err().contains("stop"));
        queue.release(WORKER);
        assert!(queue.change_stream(&StreamChange::Seek(120)).unwrap_err().contains("twice"));
        queue.change_stream(&StreamChange::Seek(300)).unwrap();
        assert_eq!(queue.leased_and_pending(), (0, 0));
        assert_eq!(TaskQueue::from_parts(queue.to_parts()).unwrap(), queue);
    }
}
