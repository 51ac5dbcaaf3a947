//! Reads the tasks of a stream. Each is fetched on a thread of its own while the previous one is
//! trained.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use downpour_core::setting::Setting;
use downpour_data::stream::Block;
use downpour_data::{Encoded, LabelUse, Objective, RowOrder, Schema, permutation};

use super::{Reader, ReaderEvent, ReaderExit};
use crate::batch::PreparedBatch;
use crate::job::{NextTask, StreamTask, TaskRows, Tasks};
use crate::spec::{StreamSource, wait_for_source};
use crate::{Error, Result};

/// The most rows that are shuffled together. The steps of stored tasks depend on it.
const BLOCK_ROWS: usize = 1 << 17;
/// The share of malformed records counts at least and at most this many recent ones.
const RECENT_RECORDS: (f64, f64) = (1e3, 1e5);
/// The number of malformed records of a block that are logged one by one.
const LOGGED_MAX: usize = 100;

/// Rows, and the index that each had before the shuffle.
type Shuffled<T> = (T, Vec<usize>);

/// The blocks of a task, followed by `None`.
struct Fetch {
    task: StreamTask,
    blocks: Receiver<Result<Option<Shuffled<Block>>>>,
}

/// Counts the recent records, to tell a few bad ones from a broken producer.
#[derive(Default)]
struct MalformedShare {
    records: f64,
    malformed: f64,
}

impl MalformedShare {
    /// Counts the records of a block, and returns the share.
    fn add(&mut self, good: usize, malformed: usize) -> f64 {
        let kept = (RECENT_RECORDS.1 / self.records).min(1.0);
        self.records = self.records * kept + (good + malformed) as f64;
        self.malformed = self.malformed * kept + malformed as f64;
        self.malformed / self.records.max(RECENT_RECORDS.0)
    }
}

pub(super) struct StreamReader<'a> {
    reader: &'a Reader,
    tasks: &'a Arc<Tasks>,
    source: &'a Arc<StreamSource>,
    prefetched: Option<Fetch>,
    malformed: MalformedShare,
}

impl<'a> StreamReader<'a> {
    pub(super) fn new(
        reader: &'a Reader,
        tasks: &'a Arc<Tasks>,
        source: &'a Arc<StreamSource>,
    ) -> Self {
        Self { reader, tasks, source, prefetched: None, malformed: MalformedShare::default() }
    }

    /// Reads the tasks that this worker gets, and proposes new ones meanwhile.
    pub(super) fn run(mut self) -> std::result::Result<(), ReaderExit> {
        if self.reader.progress.borrow().is_needed() {
            let problem = "a stream has no epochs; give the learning rate schedule in steps";
            return Err(Error::usage(problem).into());
        }
        let tasks = self.tasks.clone();
        let source = self.source.clone();
        let schema = self.reader.layout.schema.clone();
        // The loop must be able to end while this thread still waits for the source.
        let errors = self.reader.send.downgrade();
        spawn(move || {
            if let Err(ReaderExit::Failed(error)) =
                super::catch_panic(|| Ok(tasks.cut_stream(&source, &schema)?))
                && let Some(errors) = errors.upgrade()
            {
                _ = errors.blocking_send(Err(error));
            }
        })?;
        while let Some(task) = self.reader.next_task(self.tasks)? {
            self.read_task(task)?;
        }
        Ok(())
    }

    fn read_task(&mut self, task: NextTask) -> std::result::Result<(), ReaderExit> {
        let NextTask { epoch, position, offset, .. } = task;
        let fetch = match self.prefetched.take().filter(|fetch| fetch.task.position == position) {
            Some(fetch) => fetch,
            None => self.fetch(position)?.ok_or(ReaderExit::LoopEnded)?,
        };
        let is_scored = self.tasks.definition(position)?.is_some_and(|task| !task.is_replay);
        let batch_size = self.reader.read_options.batch_size;
        let mut rows_before = 0;
        let mut next = self.next_rows(&fetch)?;
        while let Some((block, indices)) = next {
            next = self.next_rows(&fetch)?;
            let mut start = offset.saturating_sub(rows_before) as usize;
            while start < block.rows() {
                if next.is_none()
                    && self.prefetched.is_none()
                    && let Some(upcoming) = self.tasks.upcoming(task)
                {
                    self.prefetched = self.fetch(upcoming)?;
                }
                let end = batch_end(start, fetch.task.batch_size.get(), batch_size);
                let end = end.min(block.rows());
                let mut encoded = Encoded::empty(&self.reader.layout.schema);
                encoded.extend(&block, start..end);
                let rows = rows_before + start as u64..rows_before + end as u64;
                let ends_task = end == block.rows() && next.is_none();
                let step =
                    self.reader.admit(self.tasks, TaskRows { epoch, position, rows, ends_task })?;
                if is_scored {
                    self.tasks.expect_scores()?;
                }
                let locate =
                    |&row: &usize| RowOrder::position(position.into(), rows_before + row as u64);
                let positions = indices[start..end].iter().map(locate).collect();
                let order = RowOrder { data: step.map_or(0, |step| step.run), positions };
                let prepared = self.reader.prepare(encoded);
                self.reader.send(ReaderEvent::Batch(PreparedBatch {
                    step,
                    is_scored,
                    order,
                    ..prepared
                }))?;
                start = end;
            }
            rows_before += block.rows() as u64;
        }
        if rows_before <= offset {
            self.tasks.skip_empty(task);
        }
        Ok(())
    }

    /// Returns the next block that has rows. Fails if too many records are malformed.
    fn next_rows(&mut self, fetch: &Fetch) -> Result<Option<Shuffled<Encoded>>> {
        while let Some((block, indices)) = fetch.blocks.recv().map_err(|_| super::panicked())?? {
            let Block { rows, malformed, written_ms } = block;
            let share = self.malformed.add(rows.rows(), malformed.len());
            if let Some(last) =
                malformed.last().filter(|_| share > self.source.options.max_malformed)
            {
                let reason = format!(
                    "{:.0} of the last {:.0} records are malformed, such as {last}; correct the \
                     schema, or raise {} to skip them",
                    self.malformed.malformed,
                    self.malformed.records,
                    Setting::MaxMalformed
                );
                let file = self.source.path.clone();
                return Err(downpour_data::Error::File { file, reason }.into());
            }
            for problem in malformed.iter().take(LOGGED_MAX) {
                tracing::warn!("skipped a malformed record: {problem}");
            }
            if malformed.len() > LOGGED_MAX {
                tracing::warn!("skipped {} more malformed records", malformed.len() - LOGGED_MAX);
            }
            self.tasks.report_block(fetch.task.position, written_ms, malformed.len() as u64);
            if rows.rows() > 0 {
                return Ok(Some((rows, indices)));
            }
        }
        Ok(None)
    }

    /// Starts to read the task at `position`, if this worker has started it.
    fn fetch(&self, position: u32) -> Result<Option<Fetch>> {
        let Some(task) = self.tasks.definition(position)? else { return Ok(None) };
        let definition = task.records.clone();
        let schema = self.reader.layout.schema.clone();
        let stream = self.source.open(&schema)?.stream;
        let tasks = self.tasks.clone();
        let seed = self.reader.read_options.shuffle_seed().map(|seed| seed ^ u64::from(position));
        let label_use = self.reader.check.options().labels;
        let (sender, blocks) = sync_channel(1);
        spawn(move || {
            let mut delivered = 0;
            let read = || {
                for (index, block) in (0..).zip(stream.read(&definition, &schema, BLOCK_ROWS)?) {
                    let mut block = block?;
                    if index < delivered {
                        continue;
                    }
                    reject_bad_labels(&mut block, &schema, label_use);
                    let indices = if let Some(seed) = seed {
                        let indices = permutation(block.rows.rows(), seed, index);
                        block.rows.reorder(&indices);
                        indices
                    } else {
                        Vec::from_iter(0..block.rows.rows())
                    };
                    if sender.send(Ok(Some((block, indices)))).is_err() {
                        break;
                    }
                    delivered += 1;
                }
                Ok(None)
            };
            _ = sender.send(wait_for_source(read, || tasks.is_closed()));
        })?;
        Ok(Some(Fetch { task, blocks }))
    }
}

/// Returns where the batch from row `start` ends. Each of the task's steps of `step_rows` is
/// divided evenly, because a remainder of one row could not be trained with BatchNorm.
fn batch_end(start: usize, step_rows: usize, batch_size: usize) -> usize {
    let batches = step_rows.div_ceil(batch_size);
    let index = start * batches / step_rows;
    ((index + 1) * step_rows).div_ceil(batches)
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<()> {
    let thread = std::thread::Builder::new().name("downpour-stream".into());
    thread.spawn(work).map(drop).map_err(Error::Runtime)
}

/// Counts a record as malformed if a binary label is outside [0, 1]. The loss would fail on it at
/// every restart.
fn reject_bad_labels(block: &mut Block, schema: &Schema, label_use: LabelUse) {
    let labels = schema.labels();
    let default = (label_use == LabelUse::SchemaLoss).then_some(Objective::Binary);
    let rows = &block.rows;
    let mut kept = Encoded::empty(schema);
    let mut start = 0;
    for (row, values) in rows.labels.chunks(labels.len().max(1)).enumerate() {
        let bad = labels.iter().zip(values).find(|&(label, value)| {
            let is_binary = label.objective.or(default) == Some(Objective::Binary);
            is_binary && !value.is_nan() && !(0.0..=1.0).contains(value)
        });
        if let Some((label, &value)) = bad {
            block.malformed.push(crate::loss::out_of_range(label, value, rows, row).to_string());
            kept.extend(rows, start..row);
            start = row + 1;
        }
    }
    if start > 0 {
        kept.extend(rows, start..rows.rows());
        block.rows = kept;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_divide_the_steps_of_a_task_evenly() {
        let ends = |batch_size| {
            let ends = std::iter::successors(Some(0), |&at| Some(batch_end(at, 100, batch_size)));
            Vec::from_iter(ends.skip(1).take(5))
        };
        assert_eq!(ends(33), [25, 50, 75, 100, 125]);
        assert_eq!(ends(34), [34, 67, 100, 134, 167]);
        assert_eq!(ends(100), [100, 200, 300, 400, 500]);
        assert_eq!(ends(999), ends(100));
    }
}
