//! This worker's side of the attempts that the task queue counts (docs/internals/protocol.md 7.20).
//!
//! A failure counts for the batches that the program holds and has not pushed. If they have failed
//! before, the queue hears of them before the program does, because the process may not survive.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use downpour_core::protocol::task_queue::{
    DIVIDED_FROM, FailedRecords, REPORTED_SUSPECTS_MAX, Suspect, task_number,
};
use downpour_core::setting::Setting;
use downpour_data::describe_rows;
use downpour_proto::v1;
use parking_lot::Mutex;

use super::halving::{self, Caught, HALVED_AT, Part};
use super::journal::Journal;
use super::{NextTask, Tasks, unpushed};
use crate::batch::{PreparedBatch, Trial};
use crate::connection::Connection;
use crate::{Error, Result};

/// The most batches that a failure counts for.
const HELD_MAX: usize = 1024;
/// Training goes on after this time if the coordinators do not confirm an announcement.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The share of failed records counts at least this many rows, or lists.
const RECENT_ROWS_MIN: u64 = 1000;

/// What a failure of the program has counted for. See
/// [`Job::report_failure`](crate::Job::report_failure).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Failure {
    /// The program held no batch.
    #[default]
    Unrelated,
    /// Whole batches, in a run that has skipped no record.
    Batch,
    /// A piece of a batch, a batch that is about to be halved, or any batch of a run that has
    /// skipped records.
    Record,
}

/// The failures that the reader divides the batches of one task by.
pub(crate) struct TaskSuspects {
    task: u64,
    key: u64,
    suspects: Vec<Suspect>,
    /// The rows whose failure this process has survived, if it retries.
    caught: Option<Vec<Range<u64>>>,
}

impl TaskSuspects {
    /// Divides a batch of `records` records that has these `rows` of the task. `row_of_each` is
    /// called only if the task has failed. Returns the indices of each part's records. The records
    /// of a list have the same row, and stay in one part.
    pub(crate) fn divide(
        &self,
        rows: &Range<u64>,
        records: usize,
        row_of_each: impl FnOnce() -> Vec<u64>,
        smallest: usize,
    ) -> Vec<(Range<usize>, Trial)> {
        let part = |indices: Range<usize>, rows, failures, list_rows, is_divisible| {
            let records = indices.len() as u64;
            let suspect = Suspect { task: self.task, rows, failures, records };
            (indices, Trial { suspect, key: self.key, ends_task: false, list_rows, is_divisible })
        };
        if self.suspects.is_empty() {
            return vec![part(0..records, rows.clone(), 0, 1, false)];
        }
        let row_of_each = row_of_each();
        let bound = |index: usize| match index {
            0 => rows.start,
            _ => row_of_each.get(index).copied().unwrap_or(rows.end),
        };
        let mut row_of_lists = row_of_each.clone();
        row_of_lists.dedup();
        let lengths = row_of_each.chunk_by(|row, next| row == next).map(<[u64]>::len);
        let longest = lengths.clone().max().unwrap_or(1) as u64;
        let smallest_lists = smallest.div_ceil(lengths.min().unwrap_or(1));
        let first_record = |list: usize| match row_of_lists.get(list) {
            Some(first) => row_of_each.partition_point(|row| row < first),
            None => records,
        };
        let caught = self.caught.as_deref();
        let parts = halving::divide(&self.suspects, caught, &row_of_lists, smallest_lists);
        let with_rows = |Part { indices: lists, failures, is_divisible }| {
            let indices = first_record(lists.start)..first_record(lists.end);
            let rows = bound(indices.start)..bound(indices.end);
            part(indices, rows, failures, longest, is_divisible)
        };
        parts.into_iter().map(with_rows).collect()
    }
}

/// The attempts of one loop.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    /// The batches that the program has got and not pushed, with their numbers, oldest first.
    held: VecDeque<(u64, Trial)>,
    /// The number of those that it has not computed yet.
    look_ahead: usize,
    has_ended: bool,
    /// What has been counted since the latest push.
    outcome: Failure,
    /// Failures, until the coordinators confirm them.
    failed: Vec<Suspect>,
    acquitted: Option<u64>,
    caught: Caught,
    /// The report in the latest request.
    sent: v1::AttemptReport,
    is_answered: bool,
    /// Whether an announcement has timed out since the latest response.
    is_unreachable: bool,
    /// The suspects of the started tasks.
    known: Vec<Suspect>,
    counts: FailedRecords,
    /// The share of recent records that may be skipped.
    share_max: f64,
    /// Whether the loop waits for more data at the end of a stream.
    follows: bool,
    /// The number of tasks in an epoch, or of those that a stream has so far.
    tasks: u64,
    journal: Journal,
}

impl Trials {
    pub(super) fn new(share_max: f64, follows: bool, journal: Journal, caught: Caught) -> Self {
        Self { share_max, follows, journal, caught, is_answered: true, ..Self::default() }
    }

    pub(crate) fn set_look_ahead(&mut self, batches: usize) {
        self.look_ahead = batches;
    }

    /// Returns the number of held batches up to the batch `number`, without the latest `held`.
    fn covered_by(&self, number: u64, held: usize) -> usize {
        self.held.partition_point(|(own, _)| *own <= number).saturating_sub(held)
    }

    /// Records the push of the batch `number`, which covers all up to it but the latest `held`.
    pub(crate) fn cover(&mut self, number: u64, held: usize) {
        let covered = self.covered_by(number, held);
        if covered > 0 {
            self.outcome = Failure::Unrelated;
            self.held.drain(..covered);
            self.write_journal();
        }
    }

    /// Like [`Trials::cover`], for a push that is not finite. Counts a failure for its batches.
    pub(crate) fn reject(&mut self, number: u64, held: usize) {
        self.count_failure(self.covered_by(number, held));
        self.write_journal();
    }

    /// Returns true if the latest push was rejected, and the program has reported no failure since.
    pub(crate) fn is_rejected(&self) -> bool {
        self.outcome != Failure::Unrelated
    }

    /// Returns true if the program holds a batch that has failed before.
    pub(crate) fn holds_suspects(&self) -> bool {
        self.held.iter().any(|(_, trial)| trial.suspect.failures > 0)
    }

    /// Returns the number of held batches that the program may have computed.
    fn computed(&self) -> usize {
        self.held.len().saturating_sub(self.look_ahead).max(1).min(self.held.len())
    }

    /// Returns the oldest `batches` of `held` after a failure.
    fn blamed(held: &VecDeque<(u64, Trial)>, batches: usize, retries: bool) -> Vec<Trial> {
        let mut blamed: Vec<Trial> = Vec::new();
        for (_, trial) in held.iter().take(batches) {
            let suspect = trial.after_failure(retries);
            if !blamed.last_mut().is_some_and(|last| last.suspect.absorb(&suspect)) {
                blamed.push(Trial { suspect, ..*trial });
            }
        }
        blamed.drain(..blamed.len().saturating_sub(REPORTED_SUSPECTS_MAX));
        blamed
    }

    fn write_journal(&mut self) {
        let computed = self.computed();
        let trying = || Self::blamed(&self.held, computed, false).iter().map(by_key).collect();
        if !self.has_ended {
            self.journal.write(trying);
        }
    }

    /// Returns what the queue should record if this process ends now.
    fn trying(&self) -> Vec<v1::Suspect> {
        if !self.holds_suspects() {
            return Vec::new();
        }
        let blamed = Self::blamed(&self.held, self.computed(), false);
        blamed.iter().map(|trial| (&trial.suspect).into()).collect()
    }

    pub(super) fn has_news(&self) -> bool {
        self.trying() != self.sent.trying
    }

    /// Returns true if the queue knows what this worker is training, as far as it needs to.
    pub(super) fn is_announced(&self) -> bool {
        !self.has_news() && self.is_answered
    }

    /// Counts a failure for the oldest `batches` that the program holds.
    fn count_failure(&mut self, batches: usize) {
        let retries = self.caught.retries();
        let blamed = Self::blamed(&self.held, batches, retries);
        let mut is_searching = false;
        for (_, trial) in self.held.drain(..batches) {
            is_searching |= retries && trial.suspect.failures >= HALVED_AT;
            if trial.is_divisible {
                self.caught.add(by_key(&trial));
            }
        }
        for trial in blamed {
            let is_known =
                is_searching || trial.suspect.failures > DIVIDED_FROM || self.counts.total > 0;
            self.outcome = if is_known { Failure::Record } else { Failure::Batch };
            self.journal.add(by_key(&trial));
            self.failed.push(trial.suspect);
        }
    }

    /// Counts a failure for the batches that the program holds, unless a rejected push explains it.
    /// A program hears of a deferred push only when it has the next batch, which is not at fault.
    fn fail(&mut self) -> Failure {
        if !self.is_rejected() {
            self.count_failure(self.computed());
        }
        self.held.clear();
        self.journal.close();
        std::mem::take(&mut self.outcome)
    }

    /// Ends the loop. Its batches stay held, because the program may yet report a failure.
    pub(super) fn leave(&mut self, is_finished: bool) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        if is_finished && !self.is_rejected() {
            self.journal.clear();
        }
        self.journal.close();
    }

    /// Returns the report for the next request. A worker that has left tries nothing.
    pub(super) fn request(&mut self, has_left: bool) -> Option<Box<v1::AttemptReport>> {
        let trying = if has_left { Vec::new() } else { self.trying() };
        self.is_answered &= trying == self.sent.trying;
        let failed = self.failed.iter().take(REPORTED_SUSPECTS_MAX).map(Into::into).collect();
        self.sent = v1::AttemptReport { trying, failed, acquitted: self.acquitted };
        (self.sent != v1::AttemptReport::default()).then(|| Box::new(self.sent.clone()))
    }

    pub(super) fn apply_response(&mut self, response: &v1::AdvanceTaskQueueResponse) {
        self.is_answered = true;
        self.is_unreachable = false;
        self.failed.drain(..std::mem::take(&mut self.sent.failed).len());
        self.known = response.suspects.iter().copied().flat_map(Suspect::try_from).collect();
        self.counts = response.failed_records.unwrap_or_default().into();
        if let Some(view) = &response.task_queue {
            self.tasks = u64::from(view.done) + u64::from(view.leased) + u64::from(view.pending);
        }
    }

    /// Returns the number of failed records and of rows, if skipping `trial` exceeds the limit.
    fn excess(&self, trial: &Trial, has_trained: bool) -> Option<(u64, u64)> {
        let Suspect { task, ref rows, records, .. } = trial.suspect;
        let is_earlier = |known: &&Suspect| {
            known.task == task && known.is_skipped() && known.rows.start < rows.end
        };
        let earlier = || self.known.iter().filter(is_earlier);
        let in_task = earlier().map(|known| known.records).sum::<u64>().max(records);
        let failed = self.counts.recent + in_task;
        let seen = self.counts.recent_rows + rows.end;
        // A model that fails on every record must not finish small data.
        let is_from_start = rows.start == 0
            || earlier().any(|known| known.rows.start == 0 && known.rows.end >= rows.end);
        let ends_data = trial.ends_task && task + 1 >= self.tasks && !self.follows;
        let is_all = is_from_start && ends_data && !has_trained;
        let total = if is_all { failed } else { seen.max(RECENT_ROWS_MIN * trial.list_rows) };
        (failed as f64 > self.share_max * total as f64).then_some((failed, seen))
    }
}

impl Trial {
    /// Returns the rows after a failure, which the program `retries` or does not survive.
    fn after_failure(&self, retries: bool) -> Suspect {
        match retries && self.is_divisible {
            true => self.suspect.clone(),
            false => self.suspect.after_failure(),
        }
    }
}

fn by_key(trial: &Trial) -> Suspect {
    Suspect { task: trial.key, ..trial.suspect.clone() }
}

impl Tasks {
    pub(crate) fn trials(&self) -> Arc<Mutex<Trials>> {
        self.state().trials.clone()
    }

    /// Returns the failures of a started task. `content` is a hash of a stream's task, because a
    /// restored job may cut other records under the same number.
    pub(crate) fn suspects(&self, next: NextTask, content: u64) -> TaskSuspects {
        let task = task_number(next.layout.tasks(), next.epoch, next.position);
        let key = task ^ content;
        let trials = self.trials();
        let mut trials = trials.lock();
        let stored = trials.journal.suspects().iter().filter(|suspect| suspect.task == key);
        let stored = Vec::from_iter(stored.map(|suspect| Suspect { task, ..suspect.clone() }));
        let known = trials.known.iter().filter(|suspect| suspect.task == task);
        let suspects = Vec::from_iter(known.chain(&stored).cloned());
        trials.failed.extend(stored);
        TaskSuspects { task, key, suspects, caught: trials.caught.in_task(key) }
    }

    /// Records that the program gets the batch `number`, or logs that it is skipped.
    ///
    /// # Errors
    /// Fails if too many records are skipped.
    pub(crate) fn hand_out(&self, number: u64, batch: &PreparedBatch) -> Result<()> {
        let is_applied = batch.place.as_ref().is_some_and(|place| place.is_applied);
        let Some(trial) = batch.trial.as_deref().filter(|_| !is_applied) else { return Ok(()) };
        let state = self.state();
        let shared = state.trials.clone();
        let mut trials = shared.lock();
        if trial.suspect.is_skipped() {
            let records = describe_rows(&batch.encoded);
            let has_trained = state.samples > trials.counts.total;
            let Some((failed, rows)) = trials.excess(trial, has_trained) else {
                tracing::warn!("skipped what has failed twice on its own: {records}");
                return Ok(());
            };
            trials.acquitted = Some(trial.suspect.task);
            trials.held.clear();
            trials.journal.clear();
            let limit = match state.stream {
                Some(_) => format!(", or raise {}", Setting::MaxMalformed),
                None => String::new(),
            };
            return Err(Error::TooManyFailures(format!(
                "training has failed on {failed} of the last {rows} records, such as {records}, \
                 which is too many to skip; correct the model or the data{limit}"
            )));
        }
        // A batch that has missed its round comes again.
        trials.held.retain(|(own, _)| *own < number);
        if trials.held.len() == HELD_MAX {
            trials.held.pop_front();
        }
        trials.held.push_back((number, trial.clone()));
        trials.write_journal();
        let is_announced = trials.is_announced() || trials.is_unreachable;
        drop(trials);
        if !is_announced {
            self.wake_lease_loop.notify_one();
            let waited = self.granted.wait_timeout_while(state, ANNOUNCE_TIMEOUT, |state| {
                !state.closed && !shared.lock().is_announced()
            });
            let (_state, wait) = waited.unwrap_or_else(PoisonError::into_inner);
            shared.lock().is_unreachable = wait.timed_out();
        }
        Ok(())
    }

    /// Counts a failure of the program.
    pub(super) fn fail(&self) -> Failure {
        self.trials().lock().fail()
    }

    /// Sends the failures that the queue has yet to hear of. The lease loop must have ended.
    pub(super) fn report_failures(&self, connection: &Connection) {
        let has_failures = !self.trials().lock().failed.is_empty();
        if has_failures {
            let (request, _) = self.request(true);
            unpushed::report(connection, request);
        }
    }

    /// Returns true if the loop has ended with [`Error::TooManyFailures`].
    pub(super) fn has_too_many_failures(&self) -> bool {
        self.trials().lock().acquitted.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the attempts of a program that holds the batches 0, 1 and 2, of 8 rows each.
    fn holding_three() -> Trials {
        let mut trials = Trials::default();
        for number in 0..3 {
            let rows = 8 * number..8 * number + 8;
            let suspect = Suspect { task: 0, rows, failures: 0, records: 8 };
            trials.held.push_back((
                number,
                Trial { suspect, key: 0, ends_task: false, list_rows: 1, is_divisible: false },
            ));
        }
        trials
    }

    fn failed_rows(trials: &Trials) -> Vec<(u64, u64)> {
        trials.failed.iter().map(|suspect| (suspect.rows.start, suspect.rows.end)).collect()
    }

    #[test]
    fn a_task_that_fails_entirely_stops_only_at_the_end_of_data() {
        let suspect = Suspect { task: 0, rows: 0..1, failures: 4, records: 1 };
        let trial = Trial { suspect, key: 0, ends_task: true, list_rows: 1, is_divisible: false };
        for (tasks, follows, stops) in [(1, false, true), (2, false, false), (1, true, false)] {
            let trials = Trials {
                tasks,
                ..Trials::new(0.01, follows, Journal::default(), Caught::default())
            };
            assert_eq!(trials.excess(&trial, false).is_some(), stops);
        }
    }

    #[test]
    fn a_late_rejection_counts_only_for_its_own_batch() {
        let mut trials = holding_three();
        trials.cover(0, 0);
        trials.reject(1, 0);
        assert_eq!(trials.fail(), Failure::Batch);
        assert_eq!(trials.fail(), Failure::Unrelated);
        assert_eq!(failed_rows(&trials), [(8, 16)]);
    }

    #[test]
    fn a_rejection_explains_no_failure_after_the_next_push() {
        let mut trials = holding_three();
        trials.reject(0, 0);
        trials.cover(1, 0);
        assert_eq!(trials.fail(), Failure::Batch);
        assert_eq!(failed_rows(&trials), [(0, 8), (16, 24)]);
    }
}
