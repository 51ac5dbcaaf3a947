//! Reads the tasks of a stream. Each is fetched on a thread of its own while the previous one is
//! trained.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use downpour_core::hash::salt;
use downpour_core::protocol::task_queue::DIVIDED_FROM;
use downpour_core::setting::Setting;
use downpour_data::stream::{Block, Content, Record};
use downpour_data::{LabelUse, RowOrder, permutation};
use downpour_features::{Objective, Origin, Schema};

use super::{KnownInputs, Reader, ReaderEvent, ReaderExit, batch_rows};
use crate::batch::PreparedBatch;
use crate::spec::{StreamSource, wait_for_source};
use crate::tasks::{KnownMarks, NextTask, ReadOptions, StreamTask, Tasks};
use crate::{Error, Result};

/// The most rows that are shuffled together. The steps of stored tasks depend on it.
const BLOCK_ROWS: usize = 1 << 17;
/// The share of malformed records counts at least and at most this many recent ones.
const RECENT_RECORDS: (f64, f64) = (1e3, 1e5);
/// The number of malformed records of a block that are logged one by one.
const LOGGED_MAX: usize = 100;

/// The square of a larger number is not a finite float, so one such record ruins any variance.
const NUMBER_MAX: f32 = 1.8e19;

/// A block in the order of training.
///
/// Steps, offsets and marks count slots. Every record has one, even if it is not trained, so that
/// another schema or a new range does not move the others in a task that is partly trained. The
/// rows of a list all take the slot of the first one, so no batch or mark can come between them.
struct Shuffled {
    /// Its rows are in the order of their slots.
    block: Block,
    /// The slot of each row.
    slots: Vec<usize>,
    /// The index of each row's record.
    indices: Vec<usize>,
    /// The number of the task's slots in earlier blocks.
    slots_before: u64,
}

impl Shuffled {
    fn new(mut block: Block, seed: Option<u64>, number: u64) -> Self {
        let shuffle = match seed {
            Some(seed) => permutation(block.records.len(), seed, number),
            None => Vec::from_iter(0..block.records.len()),
        };
        let mut order = Vec::new();
        let mut slots = Vec::new();
        let mut indices = Vec::new();
        let list_ends = list_ends(&block);
        for (slot, first) in shuffle.into_iter().enumerate() {
            for index in first..list_ends.get(first).copied().unwrap_or(first + 1) {
                if let Content::Row(row) = &mut block.records[index].content {
                    order.push(std::mem::replace(row, order.len()));
                    slots.push(slot);
                    indices.push(index);
                }
            }
        }
        block.rows.reorder(&order);
        Self { block, slots, indices, slots_before: number * BLOCK_ROWS as u64 }
    }
}

/// Returns for each record the end of the list that it begins, or 0 if it begins none. The result
/// is empty if the rows are in no lists.
fn list_ends(block: &Block) -> Vec<usize> {
    if block.rows.groups.is_empty() {
        return Vec::new();
    }
    let mut ends = vec![0; block.records.len()];
    let mut first = 0;
    let mut current = None;
    for (index, record) in block.records.iter().enumerate() {
        if let Content::Row(row) = record.content {
            let id = block.rows.groups[row];
            if current.replace(id) != Some(id) {
                first = index;
            }
            ends[first] = index + 1;
        }
    }
    ends
}

/// The blocks of a task, followed by `None`.
struct Fetch {
    task: StreamTask,
    blocks: Receiver<Result<Option<Shuffled>>>,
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
    marks: KnownMarks,
    source: &'a Arc<StreamSource>,
    prefetched: Option<Fetch>,
    malformed: MalformedShare,
    known: &'a mut KnownInputs,
}

impl<'a> StreamReader<'a> {
    pub(super) fn new(
        reader: &'a Reader,
        tasks: &'a Arc<Tasks>,
        marks: KnownMarks,
        source: &'a Arc<StreamSource>,
        known: &'a mut KnownInputs,
    ) -> Self {
        Self {
            reader,
            tasks,
            marks,
            source,
            known,
            prefetched: None,
            malformed: MalformedShare::default(),
        }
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
        while let Some(task) = self.reader.next_task(self.tasks) {
            self.read_task(task)?;
        }
        self.known.watcher.end_period();
        self.known.report_drift();
        Ok(())
    }

    fn read_task(&mut self, task: NextTask) -> std::result::Result<(), ReaderExit> {
        let NextTask { position, offset, .. } = task;
        let fetch = match self.prefetched.take().filter(|fetch| fetch.task.position == position) {
            Some(fetch) => fetch,
            None => self.fetch(position)?.ok_or(ReaderExit::LoopEnded)?,
        };
        let is_scored = self.tasks.definition(position).is_some_and(|task| !task.is_replay);
        let ReadOptions { batch_size, smallest_batch, .. } = self.reader.read_options;
        let suspects = self.tasks.suspects(task, salt(&fetch.task.records));
        let marks = self.marks.of(self.tasks, task, fetch.task.origin)?;
        let mut has_batches = false;
        let mut next = self.next_rows(&fetch)?;
        while let Some((Shuffled { block, slots, indices, slots_before }, kept)) = next {
            next = self.next_rows(&fetch)?;
            let slot = |row: usize| slots_before + slots[row] as u64;
            let mut start = offset.max(slots_before);
            let mut unread = &kept[kept.partition_point(|&row| slot(row) < start)..];
            while let Some(&first) = unread.first() {
                if next.is_none()
                    && self.prefetched.is_none()
                    && let Some(upcoming) = self.tasks.upcoming(task)
                {
                    self.prefetched = self.fetch(upcoming)?;
                }
                let mark = marks.ends.range(slot(first) + 1..).next().copied().unwrap_or(u64::MAX);
                let available = unread.partition_point(|&row| slot(row) < mark);
                let count = if block.rows.groups.is_empty() {
                    batch_rows(available, batch_size)
                } else {
                    let surplus = unread.get(batch_size).map_or(u64::MAX, |&row| slot(row));
                    available.min(unread.partition_point(|&row| slot(row) < surplus))
                };
                let batch;
                (batch, unread) = unread.split_at(count);
                let block_end = slots_before + block.records.len() as u64;
                let end = unread.first().map_or(block_end, |&row| slot(row)).min(mark);
                let is_last = unread.is_empty() && next.is_none();
                let row_of_each = || batch.iter().map(|&row| slot(row)).collect();
                let parts =
                    suspects.divide(&(start..end), batch.len(), row_of_each, smallest_batch);
                for (part, mut trial) in parts {
                    let part = &batch[part];
                    trial.ends_task = is_last && trial.suspect.rows.end == end;
                    let encoded = block.rows.select(&self.reader.layout.schema, part);
                    let mut place = self.reader.admit(self.tasks, &marks, task, &trial)?;
                    // Pieces are slow to score, and the model may have seen them.
                    let is_scored = is_scored && trial.suspect.failures < DIVIDED_FROM;
                    if is_scored {
                        self.tasks.expect_scores()?;
                    }
                    let locate = |&row: &usize| {
                        RowOrder::position(position.into(), slots_before + indices[row] as u64)
                    };
                    let positions = part.iter().map(locate).collect();
                    let data = place.as_ref().map_or(0, |place| place.step.run);
                    let order = RowOrder { data, positions };
                    if let Some(place) = &mut place {
                        place.step = fetch.task.at_origin(place.step);
                    }
                    let prepared = self.reader.prepare(encoded, Some(trial));
                    let prepared = PreparedBatch { place, is_scored, order, ..prepared };
                    self.reader.send(ReaderEvent::Batch(prepared))?;
                }
                start = end;
                has_batches = true;
            }
        }
        if !has_batches {
            self.tasks.skip_empty(task);
        }
        Ok(())
    }

    /// Returns the next block that has rows to train, and those rows in ascending order. Fails if
    /// it breaks a limit.
    fn next_rows(&mut self, fetch: &Fetch) -> Result<Option<(Shuffled, Vec<usize>)>> {
        while let Some(shuffled) =
            self.tasks.watch_read(|| fetch.blocks.recv()).map_err(|_| super::panicked())??
        {
            let Block { rows, records } = &shuffled.block;
            let ranges = self.tasks.skipped_ranges();
            let is_kept = |record: &Record| {
                !ranges
                    .iter()
                    .any(|range| (range.from_ms..range.until_ms).contains(&record.written_ms))
            };
            let mut by_arrival = Vec::new();
            let mut malformed = Vec::new();
            let mut skipped = 0;
            for record in records {
                match &record.content {
                    Content::Excluded => {}
                    _ if !is_kept(record) => skipped += 1,
                    Content::Row(row) => by_arrival.push(*row),
                    Content::Malformed(problem) => malformed.push(problem.as_str()),
                }
            }
            self.check_malformed(by_arrival.len(), &malformed)?;
            self.known.watcher.add(rows, &by_arrival)?;
            self.known.watcher.enforce_limits()?;
            self.known.report_drift();
            let written_ms = records.iter().map(|record| record.written_ms).max().unwrap_or(0);
            self.tasks.report_block(
                fetch.task.position,
                written_ms,
                malformed.len() as u64,
                skipped,
            );
            if !by_arrival.is_empty() {
                // A skipped record takes its list with it.
                let slots = shuffled.slots.iter().zip(&shuffled.indices);
                let unkept = slots.filter(|(_, index)| !is_kept(&records[**index]));
                let unkept = BTreeSet::from_iter(unkept.map(|(slot, _)| *slot));
                let kept = (0..rows.rows()).filter(|&row| !unkept.contains(&shuffled.slots[row]));
                let kept = kept.collect();
                return Ok(Some((shuffled, kept)));
            }
        }
        Ok(None)
    }

    /// Logs the malformed records of a block, or fails if there are too many.
    fn check_malformed(&mut self, good: usize, malformed: &[&str]) -> Result<()> {
        let share = self.malformed.add(good, malformed.len());
        if let Some(last) = malformed.last().filter(|_| share > self.source.options.max_malformed) {
            let reason = format!(
                "{:.0} of the last {:.0} records are malformed, such as {last}; correct the \
                 schema, or raise {} to skip them",
                self.malformed.malformed,
                self.malformed.records,
                Setting::MaxMalformed
            );
            let file = self.source.path.clone();
            return Err(downpour_features::Error::File { file, reason }.into());
        }
        for problem in malformed.iter().take(LOGGED_MAX) {
            tracing::warn!("skipped a malformed record: {problem}");
        }
        if malformed.len() > LOGGED_MAX {
            tracing::warn!("skipped {} more malformed records", malformed.len() - LOGGED_MAX);
        }
        Ok(())
    }

    /// Starts to read the task at `position`, if this worker has started it.
    fn fetch(&self, position: u32) -> Result<Option<Fetch>> {
        let Some(task) = self.tasks.definition(position) else { return Ok(None) };
        let definition = task.records.clone();
        let schema = self.known.schema.clone();
        let stream = self.source.open(&schema)?.stream;
        let tasks = self.tasks.clone();
        let own_seed =
            self.reader.read_options.shuffle_seed().map(|seed| seed ^ u64::from(position));
        let seed = task.origin.map_or(own_seed, |origin| origin.seed);
        let label_use = self.reader.check.options().labels;
        let batch_size = self.reader.read_options.batch_size;
        let (sender, blocks) = sync_channel(1);
        spawn(move || {
            let mut delivered = 0;
            let read = || {
                for (index, block) in (0..).zip(stream.read(&definition, &schema, BLOCK_ROWS)?) {
                    let mut block = block?;
                    if index < delivered {
                        continue;
                    }
                    reject_bad_values(&mut block, &schema, label_use);
                    block.reject_broken_lists(&schema, batch_size);
                    if sender.send(Ok(Some(Shuffled::new(block, seed, index)))).is_err() {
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

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<()> {
    let thread = std::thread::Builder::new().name("downpour-stream".into());
    thread.spawn(work).map(drop).map_err(Error::Runtime)
}

/// Counts a record as malformed if a binary label is outside [0, 1] or a grade is negative, on
/// which the loss would fail at every restart, or if a number is beyond [`NUMBER_MAX`].
fn reject_bad_values(block: &mut Block, schema: &Schema, label_use: LabelUse) {
    let default = (label_use == LabelUse::SchemaLoss).then_some(Objective::Binary);
    let rows = &block.rows;
    let mut bad = BTreeMap::new();
    for (at, (label, &value)) in schema.labels().iter().cycle().zip(&rows.labels).enumerate() {
        let is_binary = label.objective.or(default) == Some(Objective::Binary);
        if is_binary && !value.is_nan() && !(0.0..=1.0).contains(&value) {
            let row = at / schema.labels().len();
            bad.insert(row, crate::loss::out_of_range(label, value, rows, row).to_string());
        }
        if label.ranks() && value < 0.0 {
            let row = at / schema.labels().len();
            let Origin { split, row: number } = &rows.origins[row];
            let place = format!("{}, record {number}, column {:?}", split.file, label.column);
            bad.insert(row, format!("{place}: the grade {value} is negative"));
        }
    }
    for (at, value) in rows.numbers.iter().enumerate().filter(|(_, value)| value.abs() > NUMBER_MAX)
    {
        let row = at / schema.numbers().len();
        let column = &schema.numbers()[at % schema.numbers().len()].column;
        let Origin { split, row: number } = &rows.origins[row];
        let place = format!("{}, record {number}, column {column:?}", split.file);
        bad.insert(row, format!("{place}: {value:e} is too large to train on"));
    }
    if bad.is_empty() {
        return;
    }
    for record in &mut block.records {
        if let Content::Row(row) = record.content
            && let Some(problem) = bad.remove(&row)
        {
            record.content = Content::Malformed(problem);
        }
    }
    *block = Block::gather(schema, rows, std::mem::take(&mut block.records));
}
