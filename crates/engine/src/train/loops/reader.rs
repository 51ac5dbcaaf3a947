//! The reader thread, which turns rows into prepared batches and stays a few batches ahead.
//!
//! With a task queue, each batch belongs to one task, so that a number of rows tells how far a task
//! has been trained.

mod known_inputs;
mod stream;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::SystemTime;

use downpour_core::protocol::roster::Stage;
use downpour_data::{DataCheck, Dataset, EpochOptions, SplitOrder, TaskReader, read_epoch};
use downpour_features::{Encoded, Schema};
use tokio::sync::mpsc;

use super::epoch_progress::EpochProgress;
use crate::batch::{BatchPlace, PreparedBatch, Trial};
use crate::spec::{Layout, StreamSource};
use crate::tasks::{KnownMarks, NextTask, ReadOptions, TaskMarks, TaskRows, TaskSuspects, Tasks};
use crate::warnings::Warnings;
use crate::{Error, Result};
pub(crate) use known_inputs::KnownInputs;
use stream::StreamReader;

/// The reader and the threads that it starts work ahead, so the training thread goes first.
const NICE: u8 = 5;

/// A message from the reader thread.
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all messages are batches, and few are queued at a time"
)]
#[derive(Debug)]
pub(crate) enum ReaderEvent {
    /// A batch of rows.
    Batch(PreparedBatch),
    /// No more batches follow in this stage until outstanding steps finish.
    Pause(Stage),
}

/// The rows that a reader is responsible for.
pub(crate) enum Assignment {
    /// The dataset's splits at these positions, for an evaluation.
    Splits(Range<usize>),
    /// The dataset's tasks that the job assigns to this worker.
    Shared(Arc<Tasks>, KnownMarks, Box<KnownInputs>),
    /// The stream's tasks that the job assigns to this worker.
    Stream(Arc<Tasks>, KnownMarks, Arc<StreamSource>, Box<KnownInputs>),
}

/// Starts the reader thread. It stops at the end of the data, on an error, or when the receiver is
/// dropped. Unless it `prefetches`, the steps come without rows.
pub(crate) fn start(
    (check, warnings): (Arc<DataCheck>, Warnings),
    layout: Arc<Layout>,
    read_options: ReadOptions,
    assignment: Assignment,
    ahead: usize,
    progress: EpochProgress,
    prefetches: bool,
) -> Result<mpsc::Receiver<Result<ReaderEvent>>> {
    let (send, receive) = mpsc::channel(ahead);
    let dataset = check.dataset().clone();
    let progress = progress.into();
    let started = Cell::new(SystemTime::now());
    let reader = Reader {
        dataset,
        check,
        warnings,
        layout,
        read_options,
        send,
        progress,
        started,
        prefetches,
    };
    let read = move || {
        downpour_platform::platform().lower_thread_priority(NICE);
        let ended = catch_panic(|| match assignment {
            Assignment::Splits(range) => reader.read_splits(&range),
            Assignment::Shared(tasks, marks, mut known) => {
                reader.read_shared(&tasks, marks, &mut known)
            }
            Assignment::Stream(tasks, marks, source, mut known) => {
                StreamReader::new(&reader, &tasks, marks, &source, &mut known).run()
            }
        });
        if let Err(ReaderExit::Failed(error)) = ended {
            // Ignore the failure if the receiver has been dropped.
            _ = reader.send.blocking_send(Err(error));
        }
    };
    std::thread::Builder::new()
        .name("downpour-reader".into())
        .spawn(read)
        .map_err(Error::Runtime)?;
    Ok(receive)
}

/// Datasets can be user code, and a dead thread would look like the end of the data.
fn catch_panic(
    read: impl FnOnce() -> std::result::Result<(), ReaderExit>,
) -> std::result::Result<(), ReaderExit> {
    catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|_| Err(panicked().into()))
}

fn panicked() -> Error {
    Error::usage("the data reader panicked; see the panic message")
}

enum ReaderExit {
    Failed(Error),
    LoopEnded,
}

impl From<Error> for ReaderExit {
    fn from(error: Error) -> Self {
        match error {
            Error::Stopped => ReaderExit::LoopEnded,
            error => ReaderExit::Failed(error),
        }
    }
}

impl From<downpour_features::Error> for ReaderExit {
    fn from(error: downpour_features::Error) -> Self {
        ReaderExit::Failed(error.into())
    }
}

struct Reader {
    dataset: Arc<dyn Dataset>,
    check: Arc<DataCheck>,
    warnings: Warnings,
    layout: Arc<Layout>,
    read_options: ReadOptions,
    send: mpsc::Sender<Result<ReaderEvent>>,
    progress: RefCell<EpochProgress>,
    /// When the reader started on its current batch.
    started: Cell<SystemTime>,
    prefetches: bool,
}

impl Reader {
    /// Reads these splits once, for an evaluation.
    fn read_splits(&self, range: &Range<usize>) -> std::result::Result<(), ReaderExit> {
        let batch_size = self.read_options.batch_size;
        let options =
            EpochOptions { batch_size, seed: None, epoch: 0, row_bytes: self.check.row_bytes() };
        let splits = self.dataset.splits()?;
        let order = SplitOrder::new(self.dataset.fingerprint()?, &splits);
        let splits = splits.into_iter().take(range.end).skip(range.start).collect();
        let schema = Schema::clone(&self.layout.schema);
        for encoded in read_epoch(self.dataset.clone(), schema, splits, options)? {
            let mut encoded = encoded?;
            encoded.is_leftover = encoded.slots() < batch_size;
            if self.check.observe(&encoded) {
                self.warnings.report(&self.check)?;
            }
            self.batch(0, encoded, &order, None, None, None)?;
        }
        Ok(())
    }

    /// Reads the tasks that the job's task queue assigns to this worker.
    fn read_shared(
        &self,
        shared: &Tasks,
        mut marks: KnownMarks,
        known: &mut KnownInputs,
    ) -> std::result::Result<(), ReaderExit> {
        let mut next = self.next_task(shared);
        while let Some(first @ NextTask { layout, .. }) = next {
            let (epoch, _) = first.origin();
            let schema = Schema::clone(&known.schema);
            let splits = self.dataset.splits()?;
            let order = SplitOrder::new(self.dataset.fingerprint()?, &splits);
            let mut reader = TaskReader::new(self.dataset.clone(), schema, splits, layout, epoch)
                .watched_by(Some(known.watcher.clone()));
            while let Some(task) = next.filter(|task| reader.reads(task.layout, task.origin().0)) {
                self.read_task(&mut reader, &order, task, &mut marks, shared, known)?;
                next = self.next_task(shared);
            }
        }
        Ok(())
    }

    /// Returns the next task, and tells the pipeline if it has to wait for one.
    fn next_task(&self, shared: &Tasks) -> Option<NextTask> {
        let mut has_paused = false;
        let next = shared.next(|stage| {
            has_paused = true;
            self.pause(stage);
        });
        if has_paused {
            self.started.set(SystemTime::now());
        }
        next
    }

    fn pause(&self, stage: Stage) {
        // If the receiver is gone, the loop closes its tasks, and the next send fails as well.
        _ = self.send(ReaderEvent::Pause(stage));
    }

    /// Waits until `batch` may be trained, and returns its place.
    fn admit(
        &self,
        shared: &Tasks,
        marks: &TaskMarks,
        NextTask { epoch, position, .. }: NextTask,
        Trial { suspect, ends_task, .. }: &Trial,
    ) -> std::result::Result<Option<BatchPlace>, ReaderExit> {
        let mut batch = TaskRows {
            epoch,
            position,
            rows: suspect.rows.clone(),
            ends_task: *ends_task,
            is_applied: false,
            has_failed: suspect.is_skipped(),
        };
        let place = shared.step_of(&batch).map(|step| marks.place_of(step));
        batch.is_applied = place.as_ref().is_some_and(|place| place.is_applied);
        let is_admitted = shared.admit_batch(batch, |stage| self.pause(stage));
        if is_admitted { Ok(place) } else { Err(ReaderExit::LoopEnded) }
    }

    fn prepare(&self, encoded: Encoded, trial: Option<Trial>) -> PreparedBatch {
        let trial = trial.map(Box::new);
        if self.prefetches && trial.as_ref().is_none_or(|trial| !trial.suspect.is_skipped()) {
            let prepared = PreparedBatch::new(&self.layout, encoded, self.started.get());
            return PreparedBatch { trial, ..prepared };
        }
        let without_keys =
            PreparedBatch::new(&self.layout, encoded.empty_like(), self.started.get());
        PreparedBatch { encoded: encoded.into(), trial, ..without_keys }
    }

    /// Returns the parts in which a batch is trained, which has these `rows` of its task.
    fn divide(
        &self,
        suspects: &TaskSuspects,
        batch: Encoded,
        rows: &Range<u64>,
    ) -> Vec<(Encoded, Trial)> {
        let first = rows.end - batch.slots() as u64;
        let row_of_each = || {
            let filled = (0..batch.slots()).filter(|slot| batch.gaps.binary_search(slot).is_err());
            let mut slots = Vec::from_iter(filled.map(|slot| first + slot as u64));
            for row in 1..batch.groups.len() {
                if batch.groups[row] == batch.groups[row - 1] {
                    slots[row] = slots[row - 1];
                }
            }
            slots
        };
        let smallest = self.read_options.smallest_batch;
        let parts = suspects.divide(rows, batch.rows(), row_of_each, smallest);
        let cuts =
            parts.iter().skip(1).map(|(_, trial)| (trial.suspect.rows.start - first) as usize);
        let pieces = batch.cut_at(&Vec::from_iter(cuts));
        pieces.into_iter().zip(parts).map(|((piece, _), (_, trial))| (piece, trial)).collect()
    }

    fn read_task(
        &self,
        reader: &mut TaskReader,
        order: &SplitOrder,
        task: NextTask,
        marks: &mut KnownMarks,
        shared: &Tasks,
        known: &mut KnownInputs,
    ) -> std::result::Result<(), ReaderExit> {
        let NextTask { epoch, mut offset, .. } = task;
        reader.seek(task.origin().1, offset)?;
        let marks = marks.of(shared, task, None)?;
        let suspects = shared.suspects(task, 0);
        let batch_size = self.read_options.batch_size;
        // In a regular task, every batch is full, except for the last one of a shuffle buffer.
        let is_aligned = |slot: u64| slot.is_multiple_of(batch_size as u64);
        let is_regular = is_aligned(task.layout.batch_size().into())
            && is_aligned(offset)
            && marks.ends.iter().copied().all(is_aligned);
        let has_lists = self.layout.schema.spec().group.is_some();
        loop {
            let mut encoded = Encoded::empty(&self.layout.schema);
            let mut has_news = false;
            let mut observe = |block: &Encoded| has_news |= self.check.observe(block);
            let size = if is_regular || has_lists {
                batch_size
            } else {
                let mark = marks.ends.range(offset + 1..).next().copied().unwrap_or(u64::MAX);
                let available = reader.available(&mut observe)?.clamp(1, (mark - offset) as usize);
                batch_rows(available, batch_size)
            };
            let has_more = reader.fill(&mut encoded, size, observe)?;
            encoded.is_leftover = is_regular && !has_lists && encoded.slots() < batch_size;
            if has_news {
                self.warnings.report(&self.check)?;
            }
            known.report_drift();
            if encoded.rows() == 0 {
                shared.skip_empty(task);
                return Ok(());
            }
            if let Some(upcoming) = shared.upcoming(task) {
                reader.prefetch(upcoming)?;
            }
            // A batch grows beyond its size, and perhaps beyond a mark, to take skipped records.
            // One of lists is only cut at the marks, which are between two lists.
            let start = offset;
            let end = start + encoded.slots() as u64;
            let cuts = marks.ends.range(start + 1..end).map(|mark| (mark - start) as usize);
            let mut pieces = encoded.cut_at(&Vec::from_iter(cuts)).into_iter().peekable();
            while let Some((piece, piece_end)) = pieces.next() {
                let rows = offset..start + piece_end as u64;
                offset = rows.end;
                let is_last = !has_more && pieces.peek().is_none();
                for (part, mut trial) in self.divide(&suspects, piece, &rows) {
                    trial.ends_task = is_last && trial.suspect.rows.end == rows.end;
                    let place = self.admit(shared, &marks, task, &trial)?;
                    self.batch(epoch, part, order, Some(shared), place, Some(trial))?;
                }
            }
            offset = end;
            if !has_more {
                return Ok(());
            }
        }
    }

    fn batch(
        &self,
        epoch: u64,
        encoded: Encoded,
        order: &SplitOrder,
        shared: Option<&Tasks>,
        place: Option<BatchPlace>,
        trial: Option<Trial>,
    ) -> std::result::Result<(), ReaderExit> {
        if encoded.rows() == 0 {
            return Ok(());
        }
        let progress =
            self.progress.borrow_mut().advance((epoch, encoded.rows()), &*self.dataset, shared)?;
        let order = order.of(&encoded);
        let prepared = self.prepare(encoded, trial);
        self.send(ReaderEvent::Batch(PreparedBatch { epoch, progress, place, order, ..prepared }))
    }

    fn send(&self, read: ReaderEvent) -> std::result::Result<(), ReaderExit> {
        self.send.blocking_send(Ok(read)).map_err(|_| ReaderExit::LoopEnded)?;
        self.started.set(SystemTime::now());
        Ok(())
    }
}

/// Returns how many of the `available` rows the next batch takes. It avoids a remainder of one row,
/// which could not be trained with BatchNorm.
fn batch_rows(available: usize, batch_size: usize) -> usize {
    let leaves_one = available.saturating_sub(batch_size) == 1;
    if leaves_one && batch_size > 2 { batch_size - 1 } else { available.min(batch_size) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_leaves_no_single_row_behind() {
        assert_eq!([1, 8, 9, 10].map(|available| batch_rows(available, 8)), [1, 8, 7, 8]);
        assert_eq!(batch_rows(2, 1), 1);
    }
}
