//! Counts the starts that rows have cost, so that no record stops a job forever
//! (docs/internals/protocol.md 7.20).
//!
//! A worker names the count that a failure leads to, and the queue keeps the highest count of each
//! row. So a failure that is reported twice counts once.

use std::ops::Range;

use super::{Advance, TaskProgress, TaskQueue, task_number};
use crate::id::SessionId;
use crate::sim_bugs::{Bug, planted};

/// Rows that have failed this often are tried in their smallest pieces.
pub const DIVIDED_FROM: u32 = 2;
/// Rows that have failed this often are skipped. They have failed twice as a piece.
pub const SKIPPED_FROM: u32 = DIVIDED_FROM + 2;
/// Maximum number of suspects of a queue. Forgetting one costs more attempts, but no record.
pub const SUSPECTS_MAX: usize = 256;
/// Maximum number of suspects in each list of a request.
pub const REPORTED_SUSPECTS_MAX: usize = 64;
/// The recent counts of [`FailedRecords`] are halved when they cover more rows than this.
const RECENT_ROWS_MAX: u64 = 10_000;

/// Rows of a task, and the number of starts that they have cost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Suspect {
    /// The [number](task_number) of the task.
    pub task: u64,
    /// The rows, counted from the start of the task.
    pub rows: Range<u64>,
    /// The number of failures, up to [`SKIPPED_FROM`].
    pub failures: u32,
    /// The number of the rows that have a record to train, and are not counted as failed yet.
    pub records: u64,
}

/// The records that completed tasks have skipped because they failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FailedRecords {
    /// Their number over all epochs.
    pub total: u64,
    /// Their number among the recent rows.
    pub recent: u64,
    /// The number of those rows.
    pub recent_rows: u64,
}

/// The failures that a queue knows of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Attempts {
    /// The oldest comes first. Where they overlap, the highest count applies.
    pub suspects: Vec<Suspect>,
    /// The skipped records.
    pub failed: FailedRecords,
}

/// The part of a worker's request that concerns failures.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttemptReport {
    /// What the queue records if the session ends. It replaces the session's earlier list.
    pub trying: Vec<Suspect>,
    /// What the queue records now.
    pub failed: Vec<Suspect>,
    /// A task for which the queue resets the failure counts of the untrained rows. A worker sets it
    /// when the failures exceed the limit, which points to the model and not to the records.
    pub acquitted: Option<u64>,
}

impl Suspect {
    /// Returns true if the rows are not trained.
    #[must_use]
    pub fn is_skipped(&self) -> bool {
        self.failures >= SKIPPED_FROM
    }

    /// Returns these rows after one more failure.
    #[must_use]
    pub fn after_failure(&self) -> Self {
        Self { failures: SKIPPED_FROM.min(self.failures + 1), ..self.clone() }
    }

    /// Appends `next` if it follows directly and has failed equally often. Returns whether it has.
    pub fn absorb(&mut self, next: &Self) -> bool {
        let own = (self.task, self.rows.end, self.failures);
        let follows = own == (next.task, next.rows.start, next.failures);
        if follows {
            self.rows.end = next.rows.end;
            self.records = self.records.saturating_add(next.records);
        }
        follows
    }

    fn covers(&self, other: &Self) -> bool {
        self.task == other.task
            && self.rows.start <= other.rows.start
            && self.rows.end >= other.rows.end
            && self.failures >= other.failures
    }
}

/// Returns how often a row has failed, in a task that has `suspects`.
#[must_use]
pub fn failures_of(suspects: &[Suspect], row: u64) -> u32 {
    let covering = suspects.iter().filter(|suspect| suspect.rows.contains(&row));
    covering.map(|suspect| suspect.failures).max().unwrap_or(0)
}

/// Divides a batch, whose records are at the ascending `rows` of a task that has `suspects`.
/// Returns the indices of each part's records, and how often they have all failed.
///
/// A part that is trained has at least `smallest` records, unless it lies between skipped ones.
#[must_use]
pub fn divide_batch(
    suspects: &[Suspect],
    rows: &[u64],
    smallest: usize,
) -> Vec<(Range<usize>, u32)> {
    let mut parts: Vec<(Range<usize>, u32)> = Vec::new();
    for (index, failures) in rows.iter().map(|&row| failures_of(suspects, row)).enumerate() {
        let joins = |(part, earlier): &(Range<usize>, u32)| {
            if failures.max(*earlier) >= SKIPPED_FROM {
                return failures == *earlier;
            }
            failures.max(*earlier) < DIVIDED_FROM || part.len() < smallest
        };
        match parts.last_mut() {
            Some(last) if joins(last) => *last = (last.0.start..index + 1, last.1.min(failures)),
            _ => parts.push((index..index + 1, failures)),
        }
    }
    parts.dedup_by(|(part, failures), (previous, earlier)| {
        let joins = part.len() < smallest && (*failures).max(*earlier) < SKIPPED_FROM;
        if joins {
            previous.end = part.end;
            *earlier = (*earlier).min(*failures);
        }
        joins
    });
    parts
}

impl Attempts {
    /// Records a failure.
    pub fn add(&mut self, new: Suspect) {
        if self.suspects.iter().any(|known| known.covers(&new)) {
            return;
        }
        self.suspects.retain(|known| !new.covers(known));
        if new.is_skipped() && self.suspects.iter_mut().any(|known| known.absorb(&new)) {
            return;
        }
        if self.suspects.len() >= SUSPECTS_MAX {
            self.make_room();
        }
        self.suspects.push(new);
    }

    /// Forgets one suspect, but not the number of its skipped records. Skipped rows give way once
    /// they fill half of the list, because the counts of the others could otherwise never rise.
    fn make_room(&mut self) {
        let skipped = self.suspects.iter().filter(|suspect| suspect.is_skipped()).count();
        if skipped <= SUSPECTS_MAX / 2 {
            let least = (0..self.suspects.len()).min_by_key(|&at| self.suspects[at].failures);
            self.suspects.remove(least.unwrap_or(0));
            return;
        }
        let oldest = self.suspects.iter().position(Suspect::is_skipped);
        let forgotten = self.suspects.remove(oldest.unwrap_or(0));
        let heir =
            self.suspects.iter_mut().find(|own| own.task == forgotten.task && own.is_skipped());
        let records = heir.map_or(&mut self.failed.total, |heir| &mut heir.records);
        *records = records.saturating_add(forgotten.records);
    }
}

impl TaskQueue {
    /// Returns the failures of the tasks.
    #[must_use]
    pub fn attempts(&self) -> &Attempts {
        &self.attempts
    }

    /// Like [`TaskQueue::release`], but counts a failure for what the session was training. If it
    /// has not announced that, all of its tasks have one, so that the next worker announces it.
    pub fn release_failed(&mut self, session: SessionId) {
        self.count_death(session);
        self.release(session);
    }

    fn count_death(&mut self, session: SessionId) {
        let Some(leases) = self.workers.get(session) else { return };
        let mut suspects = leases.trying.clone();
        if suspects.is_empty() {
            let started = leases.started.iter().map(|&position| (self.epoch, position));
            let unpushed = leases.unpushed.iter().map(|task| (task.epoch, task.position));
            suspects.extend(started.chain(unpushed).map(|(epoch, position)| Suspect {
                task: task_number(self.plan.tasks, epoch, position),
                rows: 0..u64::MAX,
                failures: 1,
                records: 0,
            }));
        }
        for suspect in suspects {
            self.attempts.add(suspect);
        }
    }

    /// Records the failures in a request, before its tasks are completed or handed over.
    pub(super) fn record_attempts(&mut self, session: SessionId, request: &Advance) {
        let AttemptReport { trying, failed, acquitted } = &request.attempts;
        if request.leave && planted(Bug::CountStops) {
            self.count_death(session);
        }
        self.workers.update(session, |leases| leases.trying.clone_from(trying));
        for suspect in failed {
            self.attempts.add(suspect.clone());
        }
        let handed_over = request.unfinished.iter().map(|task| (task.position, task.rows));
        let offsets = self.offsets.iter().map(|(&position, &rows)| (position, rows));
        if let Some(task) = *acquitted {
            let trained = handed_over.chain(offsets).filter_map(|(position, rows)| {
                (task_number(self.plan.tasks, self.epoch, position) == task).then_some(rows)
            });
            let trained = trained.max().unwrap_or(0);
            let is_kept = |suspect: &Suspect| suspect.task != task || suspect.rows.end <= trained;
            self.attempts.suspects.retain(is_kept);
        }
    }

    /// Counts the records that a completed task has skipped. Its suspects stay until the floor
    /// passes them, because the task may be reopened.
    pub(super) fn count_failed_records(&mut self, progress: &TaskProgress) {
        let task = task_number(self.plan.tasks, self.epoch, progress.position);
        let Attempts { suspects, failed } = &mut self.attempts;
        let skipped = suspects.iter_mut().filter(|own| own.task == task && own.is_skipped());
        let records = skipped.map(|suspect| std::mem::take(&mut suspect.records));
        let records = records.fold(0, u64::saturating_add);
        if let Some(stream) = &mut self.stream {
            stream.malformed = stream.malformed.saturating_add(records);
        }
        failed.total = failed.total.saturating_add(records);
        // The checkpoints of a job without failures need none of these counts.
        if failed.total > 0 {
            failed.recent = failed.recent.saturating_add(records);
            failed.recent_rows = failed.recent_rows.saturating_add(progress.rows);
        }
        while failed.recent_rows > RECENT_ROWS_MAX {
            failed.recent /= 2;
            failed.recent_rows /= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::task_queue::Plan;

    fn suspect(rows: Range<u64>, failures: u32) -> Suspect {
        Suspect { task: 0, records: rows.end - rows.start, rows, failures }
    }

    fn queue() -> TaskQueue {
        TaskQueue::new(Plan { tasks: 3, ..Plan::stream("files".into(), 4) }, 1)
    }

    fn start(queue: &mut TaskQueue, session: u64, attempts: AttemptReport) {
        let request = Advance { turn: 1, started: 2, ahead: 1, attempts, ..Advance::default() };
        queue.advance(SessionId(session), &request);
    }

    #[test]
    fn only_rows_that_have_failed_twice_are_divided() {
        let rows = Vec::from_iter(0..8);
        assert_eq!(divide_batch(&[suspect(0..u64::MAX, 1)], &rows, 1), [(0..8, 1)]);
        let suspects = [suspect(0..5, 2), suspect(1..3, 4)];
        let parts = [(0..1, 2), (1..3, 4), (3..4, 2), (4..5, 2), (5..8, 0)];
        assert_eq!(divide_batch(&suspects, &rows, 1), parts);
        assert_eq!(divide_batch(&suspects[..1], &rows[..5], 2), [(0..2, 2), (2..5, 2)]);
    }

    #[test]
    fn skipped_rows_make_room_for_new_failures_and_stay_counted() {
        let mut attempts = Attempts::default();
        for row in 0..SUSPECTS_MAX as u64 {
            attempts.add(suspect(2 * row..2 * row + 1, SKIPPED_FROM));
        }
        let deaths = [1, 2].map(|task| Suspect { task, ..suspect(0..8, 1) });
        for death in &deaths {
            attempts.add(death.clone());
        }
        assert!(attempts.suspects.ends_with(&deaths));
        let skipped = attempts.suspects.iter().filter(|own| own.is_skipped());
        assert_eq!(skipped.map(|own| own.records).sum::<u64>(), SUSPECTS_MAX as u64);
    }

    #[test]
    fn a_death_counts_for_the_announced_rows_or_once_for_all() {
        let mut queue = queue();
        for session in [1, 2] {
            start(&mut queue, session, AttemptReport::default());
            queue.release_failed(SessionId(session));
        }
        let counts = |queue: &TaskQueue| {
            Vec::from_iter(queue.attempts().suspects.iter().map(|own| (own.task, own.failures)))
        };
        assert_eq!(counts(&queue), [(0, 1), (1, 1)]);
        let trying = AttemptReport { trying: vec![suspect(4..8, 2)], ..AttemptReport::default() };
        start(&mut queue, 3, trying.clone());
        assert_eq!(counts(&queue.without_leases(0)).len(), 2, "a checkpoint is no failure");
        queue.advance(SessionId(3), &Advance { turn: 2, leave: true, ..Advance::default() });
        queue.release_failed(SessionId(3));
        assert_eq!(counts(&queue).len(), 2, "a stop is no failure");
        start(&mut queue, 4, trying);
        queue.release_failed(SessionId(4));
        assert_eq!(counts(&queue), [(0, 1), (1, 1), (0, 2)]);
    }

    #[test]
    fn skipped_records_count_once_unless_they_are_acquitted() {
        for acquitted in [None, Some(0)] {
            let mut queue = queue();
            let failed = vec![suspect(1..2, 4), suspect(2..3, 4), suspect(1..2, 4)];
            start(&mut queue, 1, AttemptReport { failed, acquitted, trying: Vec::new() });
            let done = vec![TaskProgress { position: 0, clock: 0, rows: 8 }];
            queue.advance(SessionId(1), &Advance { turn: 2, done, ..Advance::default() });
            assert_eq!(queue.attempts().failed.total, if acquitted.is_some() { 0 } else { 2 });
            assert!(queue.attempts().suspects.is_empty());
        }
    }
}
