//! The reader thread, which turns rows into prepared batches and stays a few batches ahead.
//!
//! The batch size is independent of the task size. A step may contain rows of several tasks, and a
//! task is done when the last step with its rows is. When no task is available, at the end of an
//! epoch or because other workers hold the rest, the buffered rows are flushed as a shorter batch
//! so that other workers do not wait for them.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::SystemTime;

use downpour_core::protocol::task_queue::TaskOrder;
use downpour_data::{
    BatchOptions, Batches, DataCheck, Dataset, Encoded, Encoder, Split, prefetching,
};
use tokio::sync::mpsc;

use super::epoch_progress::EpochProgress;
use crate::batch::{LastRow, PreparedBatch};
use crate::job::{NextTask, ReadOptions, Tasks, Warnings};
use crate::spec::Layout;
use crate::{Error, Result};

impl ReadOptions {
    fn options(&self, epoch: u64) -> BatchOptions {
        let ReadOptions { batch_size, shuffle_rows, seed, .. } = *self;
        let seed = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(epoch);
        BatchOptions { batch_size, shuffle_rows, seed }
    }
}

/// A message from the reader thread.
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all messages are batches, and few are queued at a time"
)]
#[derive(Debug)]
pub(crate) enum ReaderEvent {
    /// A batch of rows.
    Batch(PreparedBatch),
    /// No more batches follow until outstanding steps finish. The listed tasks have no rows in
    /// later batches.
    Pause(Vec<LastRow>),
}

/// Starts the reader thread. It stops at the end of the data, on an error, or when the receiver is
/// dropped. Without `shared`, it reads every task itself.
pub(crate) fn start(
    (check, warnings): (Arc<DataCheck>, Warnings),
    layout: Arc<Layout>,
    read_options: ReadOptions,
    shared: Option<Arc<Tasks>>,
    ahead: usize,
    progress: EpochProgress,
) -> Result<mpsc::Receiver<Result<ReaderEvent>>> {
    let (send, receive) = mpsc::channel(ahead);
    let dataset = check.dataset().clone();
    let progress = progress.into();
    let started = Cell::new(SystemTime::now());
    let reader = Reader { dataset, check, warnings, layout, read_options, send, progress, started };
    let read = move || {
        let read = || match shared {
            Some(tasks) => reader.read_shared(&tasks),
            None => reader.read_all(),
        };
        // Datasets can be user code. Catch panics, or a dead thread would look like the end of the
        // data.
        let ended = catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|_| {
            Err(ReaderExit::Failed(Error::usage("the data reader panicked; see the panic message")))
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

enum ReaderExit {
    Failed(Error),
    ReceiverGone,
}

impl From<downpour_data::Error> for ReaderExit {
    fn from(error: downpour_data::Error) -> Self {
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
}

impl Reader {
    /// Reads every task in every epoch.
    fn read_all(&self) -> std::result::Result<(), ReaderExit> {
        let tasks = self.dataset.splits()?;
        let seed = (self.read_options.shuffle_rows > 0).then_some(self.read_options.seed);
        for epoch in 0..self.read_options.epochs {
            let order = TaskOrder::new(tasks.len().try_into().unwrap_or(u32::MAX), seed, epoch);
            let task = |position| tasks[order.task(position) as usize].clone();
            let ordered: Vec<Split> = (0..tasks.len() as u32).map(task).collect();
            for encoded in self.batches(epoch, prefetching(self.dataset.clone(), ordered)) {
                self.batch(epoch, self.observe(encoded?)?, Vec::new(), None)?;
            }
        }
        Ok(())
    }

    /// Reads the tasks that the job's task queue assigns to this worker.
    fn read_shared(&self, shared: &Arc<Tasks>) -> std::result::Result<(), ReaderExit> {
        let tasks: Arc<[Split]> = self.dataset.splits()?.into();
        let mut next = shared.next();
        while let Some(NextTask { epoch, position }) = next {
            let order = shared.plan().order(epoch);
            let (sender, first) = std::sync::mpsc::channel();
            _ = sender.send(position);
            let leases = shared.clone();
            let list = tasks.clone();
            let dataset = self.dataset.clone();
            let leased = std::iter::from_fn(move || {
                let position = first.try_recv().ok().or_else(|| leases.next_of(epoch))?;
                let task = |position| &list[order.task(position) as usize];
                dataset.prefetch(task(position));
                leases.upcoming(epoch).into_iter().for_each(|next| dataset.prefetch(task(next)));
                Some(task(position).clone())
            });
            let positions: HashMap<&Split, u32> = (0..tasks.len() as u32)
                .map(|position| (&tasks[order.task(position) as usize], position))
                .collect();
            let mut batches = self.batches(epoch, leased);
            loop {
                let mut rest = Vec::new();
                for encoded in batches.by_ref() {
                    let encoded = self.observe(encoded?)?;
                    let last_row = |one: &downpour_data::Finished| {
                        let position = *positions.get(&*one.split)?;
                        Some(LastRow { position, rows: one.rows })
                    };
                    let last_rows = encoded.finished.iter().filter_map(last_row);
                    if encoded.rows() == 0 {
                        rest.extend(last_rows);
                    } else {
                        let last_rows = last_rows.collect();
                        // If the receiver is gone, the next send fails as well.
                        if !shared.admit_batch(|| _ = self.send(ReaderEvent::Pause(Vec::new()))) {
                            return Ok(());
                        }
                        self.batch(epoch, encoded, last_rows, Some(shared))?;
                    }
                }
                self.send(ReaderEvent::Pause(rest))?;
                next = shared.next();
                self.started.set(SystemTime::now());
                match next {
                    // Another worker released a task of this epoch.
                    Some(next) if next.epoch == epoch => _ = sender.send(next.position),
                    _ => break,
                }
            }
        }
        Ok(())
    }

    /// Counts a batch for the checks of the data, and reports them once all tasks have been seen.
    fn observe(&self, encoded: Encoded) -> std::result::Result<Encoded, ReaderExit> {
        if self.check.observe(&encoded) {
            self.warnings.report(&self.check).map_err(ReaderExit::Failed)?;
        }
        Ok(encoded)
    }

    fn batches(
        &self,
        epoch: u64,
        tasks: impl IntoIterator<Item = Split, IntoIter: Send + 'static>,
    ) -> Batches {
        let encoder = Encoder::new(self.layout.schema.clone());
        Batches::new(self.dataset.clone(), encoder, tasks, self.read_options.options(epoch))
    }

    fn batch(
        &self,
        epoch: u64,
        encoded: Encoded,
        last_rows: Vec<LastRow>,
        shared: Option<&Tasks>,
    ) -> std::result::Result<(), ReaderExit> {
        if encoded.rows() == 0 {
            return Ok(());
        }
        let progress =
            self.progress.borrow_mut().advance((epoch, encoded.rows()), &*self.dataset, shared)?;
        let prepared = PreparedBatch::new(&self.layout, encoded, last_rows, self.started.get());
        self.send(ReaderEvent::Batch(PreparedBatch { epoch, progress, ..prepared }))
    }

    fn send(&self, read: ReaderEvent) -> std::result::Result<(), ReaderExit> {
        self.send.blocking_send(Ok(read)).map_err(|_| ReaderExit::ReceiverGone)?;
        self.started.set(SystemTime::now());
        Ok(())
    }
}
