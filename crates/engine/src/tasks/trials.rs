//! This worker's side of the attempts that the task queue counts (docs/internals/protocol.md 7.20).
//!
//! A failure counts for the batches that the program holds and has not pushed. If they have failed
//! before, the queue hears of them before the program does, because the process may not survive.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use downpour_core::protocol::task_queue::{
    DIVIDED_FROM, FailedRecords, REPORTED_SUSPECTS_MAX, Suspect, divide_batch, task_number,
};
use downpour_core::setting::Setting;
use downpour_data::describe_rows;
use downpour_proto::v1;
use parking_lot::Mutex;

use super::journal::Journal;
use super::{NextTask, Tasks, unpushed};
use crate::batch::{PreparedBatch, Trial};
use crate::connection::Connection;
use crate::{Error, Result};

/// The most batches that a failure counts for.
const HELD_MAX: usize = 1024;
/// Training goes on after this time if the coordinators do not confirm an announcement.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The share of failed records counts at least this many rows.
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
    /// A piece of a batch, or any batch of a run that has skipped records.
    Record,
}

/// The failures that the reader divides the batches of one task by.
pub(crate) struct TaskSuspects {
    task: u64,
    key: u64,
    suspects: Vec<Suspect>,
}

impl TaskSuspects {
    /// Divides a batch of `records` records that has these `rows` of the task. `row_of_each` is
    /// called only if the task has failed. Returns the indices of each part's records.
    pub(crate) fn divide(
        &self,
        rows: &Range<u64>,
        records: usize,
        row_of_each: impl FnOnce() -> Vec<u64>,
        smallest: usize,
    ) -> Vec<(Range<usize>, Trial)> {
        let part = |indices: Range<usize>, rows, failures| {
            let records = indices.len() as u64;
            let suspect = Suspect { task: self.task, rows, failures, records };
            (indices, Trial { suspect, key: self.key, ends_task: false })
        };
        if self.suspects.is_empty() {
            return vec![part(0..records, rows.clone(), 0)];
        }
        let row_of_each = row_of_each();
        let bound = |index: usize| match index {
            0 => rows.start,
            _ => row_of_each.get(index).copied().unwrap_or(rows.end),
        };
        let parts = divide_batch(&self.suspects, &row_of_each, smallest).into_iter();
        let with_rows = |(indices, failures): (Range<usize>, u32)| {
            let rows = bound(indices.start)..bound(indices.end);
            part(indices, rows, failures)
        };
        parts.map(with_rows).collect()
    }
}

/// The attempts of one loop.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    /// The batches that the program has got and not pushed, with their numbers, oldest first.
    held: VecDeque<(u64, Trial)>,
    /// The number of those that it has not computed yet.
    look_ahead: usize,
    /// Whether the latest step has ended with an error for a value that is not finite.
    is_rejected: bool,
    has_ended: bool,
    outcome: Failure,
    /// Failures, until the coordinators confirm them.
    failed: Vec<Suspect>,
    acquitted: Option<u64>,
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
    journal: Journal,
}

impl Trials {
    pub(super) fn new(share_max: f64, journal: Journal) -> Self {
        Self { share_max, journal, is_answered: true, ..Self::default() }
    }

    pub(crate) fn set_look_ahead(&mut self, batches: usize) {
        self.look_ahead = batches;
    }

    /// Records the push of the batch `number`, which covers all up to it but the latest `held`.
    pub(crate) fn cover(&mut self, number: u64, held: usize) {
        let covered = self.held.partition_point(|(own, _)| *own <= number).saturating_sub(held);
        if covered > 0 {
            self.held.drain(..covered);
            self.write_journal();
        }
    }

    /// Makes the end of the loop count as a failure, unless the program takes another batch.
    pub(crate) fn reject(&mut self) {
        self.is_rejected = true;
    }

    /// Returns the batches that a failure would count for, after that failure.
    fn blamed(held: &VecDeque<(u64, Trial)>, look_ahead: usize) -> Vec<Trial> {
        let computed = held.len().saturating_sub(look_ahead).max(1);
        let mut blamed: Vec<Trial> = Vec::new();
        for (_, trial) in held.iter().take(computed) {
            let suspect = trial.suspect.after_failure();
            if !blamed.last_mut().is_some_and(|last| last.suspect.absorb(&suspect)) {
                blamed.push(Trial { suspect, ..*trial });
            }
        }
        blamed.drain(..blamed.len().saturating_sub(REPORTED_SUSPECTS_MAX));
        blamed
    }

    fn write_journal(&mut self) {
        let trying = || Self::blamed(&self.held, self.look_ahead).iter().map(by_key).collect();
        if !self.has_ended {
            self.journal.write(trying);
        }
    }

    /// Returns what the queue should record if this process ends now.
    fn trying(&self) -> Vec<v1::Suspect> {
        if self.held.iter().all(|(_, trial)| trial.suspect.failures == 0) {
            return Vec::new();
        }
        let blamed = Self::blamed(&self.held, self.look_ahead);
        blamed.iter().map(|trial| (&trial.suspect).into()).collect()
    }

    pub(super) fn has_news(&self) -> bool {
        self.trying() != self.sent.trying
    }

    /// Returns true if the queue knows what this worker is training, as far as it needs to.
    pub(super) fn is_announced(&self) -> bool {
        !self.has_news() && self.is_answered
    }

    /// Counts a failure for the batches that the program holds.
    fn fail(&mut self) {
        let blamed = Self::blamed(&self.held, self.look_ahead);
        self.held.clear();
        for trial in blamed {
            let is_known = trial.suspect.failures > DIVIDED_FROM || self.counts.total > 0;
            self.outcome = if is_known { Failure::Record } else { Failure::Batch };
            self.journal.add(by_key(&trial));
            self.failed.push(trial.suspect);
        }
        self.journal.close();
    }

    /// Ends the loop. Its batches stay held, because the program may yet report a failure.
    pub(super) fn leave(&mut self, is_finished: bool) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        if is_finished {
            self.journal.clear();
        }
        if self.is_rejected {
            self.fail();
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
        let is_all = is_from_start && trial.ends_task && !has_trained;
        let total = if is_all { failed } else { seen.max(RECENT_ROWS_MIN) };
        (failed as f64 > self.share_max * total as f64).then_some((failed, seen))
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
        let suspects = known.chain(&stored).cloned().collect();
        trials.failed.extend(stored);
        TaskSuspects { task, key, suspects }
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
        trials.is_rejected = false;
        if trial.suspect.is_skipped() {
            let records = describe_rows(&batch.encoded);
            let Some((failed, rows)) = trials.excess(trial, state.samples > 0) else {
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
        let trials = self.trials();
        let mut trials = trials.lock();
        trials.fail();
        std::mem::take(&mut trials.outcome)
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
