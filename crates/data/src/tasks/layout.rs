//! Decides which rows belong to which task. Checkpoints store positions and offsets of tasks, so a
//! change to the assignment or to the shuffle is a change of their format.

use std::ops::Range;

use downpour_core::hash::mix64;
use downpour_core::protocol::task_queue::{Plan, ShuffleShape};
use downpour_features::{Part, Result, Split};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use crate::Dataset;

/// The usual size of a buffer. A larger one mixes better, but costs more to share.
const BUFFER_ROWS: u64 = 1 << 16;
/// A buffer ends with a short batch, so it grows with the batch size to keep those rare.
const BUFFER_BATCHES: u64 = 32;
/// The fewest splits in a shuffled buffer, even if that makes it larger than usual.
const BUFFER_SPLITS_MIN: u64 = 4;
/// Data whose buffers would be larger is streamed, one split at a time.
const BUFFER_ROWS_MAX: u64 = 1 << 19;
/// The budget for the encoded rows of a buffer.
const BUFFER_BYTES: u64 = 256 << 20;
/// The row groups that a stripe has for each split of a buffer. Those at its ends are shared with
/// other stripes, and may be downloaded twice.
const STRIPE_GROUPS: u64 = 2;
/// Shards keep a mark for most tasks of the stripes that are being trained.
const STRIPE_BUFFERS_MAX: u64 = 128;
/// The number of tasks that keeps 64 workers busy until shortly before the end of an epoch.
const TARGET_TASKS: u64 = 256;
/// Small data gets fewer tasks, because the coordinators commit each of them.
const TASK_ROWS_MIN: u64 = 512;
/// A worker leases all tasks of a stripe at once.
const BUFFER_TASKS_MAX: u64 = 512;
/// The assumed length of a line, to compare a split of text with one that has a row count.
const LINE_BYTES: u64 = 128;

/// The numbers of buffers and tasks in an epoch, and its shuffle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskLayout {
    buffers: u32,
    buffer_tasks: u32,
    batch_size: u32,
    seed: Option<u64>,
    shape: ShuffleShape,
}

impl From<&Plan> for TaskLayout {
    fn from(plan: &Plan) -> Self {
        let buffer_tasks = plan.buffer_tasks.max(1);
        Self {
            buffers: (plan.tasks / buffer_tasks).max(1),
            buffer_tasks,
            batch_size: plan.batch_size.max(1),
            seed: plan.shuffled.then_some(plan.seed),
            shape: plan.shape,
        }
    }
}

impl TaskLayout {
    /// Chooses the layout for some or all `splits` of a dataset. Without a `seed`, the tasks follow
    /// the order of the splits. `row_bytes` is the mean size of an encoded row, or 0 if unknown.
    ///
    /// # Errors
    /// Fails if the dataset cannot list its splits.
    pub fn new(
        dataset: &dyn Dataset,
        splits: &[Split],
        batch_size: usize,
        row_bytes: u64,
        seed: Option<u64>,
    ) -> Result<Self> {
        let batch_size = u32::try_from(batch_size).unwrap_or(u32::MAX).max(1);
        let batch_rows = u64::from(batch_size);
        let budget_rows = (BUFFER_BYTES / row_bytes.max(1)).max(batch_rows).min(BUFFER_ROWS_MAX);
        let block_rows = if budget_rows < BUFFER_ROWS { budget_rows as u32 } else { 0 };
        let streamed = Self {
            buffers: u32::try_from(splits.len()).unwrap_or(u32::MAX).max(1),
            buffer_tasks: 1,
            batch_size,
            seed,
            shape: ShuffleShape { block_rows, ..ShuffleShape::default() },
        };
        let Some(rows) = estimate_rows(dataset, splits)? else { return Ok(streamed) };

        let splits_min = if seed.is_some() { BUFFER_SPLITS_MIN } else { 1 };
        let mut shape = ShuffleShape::default();
        let split_rows = budget_rows.div_ceil(splits_min);
        if splits.iter().any(|split| dataset.divide(split, split_rows).len() > 1) {
            shape.split_rows = split_rows as u32;
        }
        let splits = divide(dataset, splits.into(), shape);
        let split_count = splits.len().clamp(1, u32::MAX as usize) as u64;
        let target_rows = (BUFFER_BATCHES * batch_rows).max(BUFFER_ROWS).min(budget_rows);
        let buffers = rows.div_ceil(target_rows).min(split_count / splits_min).max(1);
        let buffer_rows = rows.div_ceil(buffers);
        if buffer_rows > BUFFER_ROWS_MAX.min(2 * budget_rows) {
            return Ok(streamed);
        }
        let mut tasks = (rows / TASK_ROWS_MIN).min(TARGET_TASKS);
        let group_splits = splits_per_group(&splits);
        if seed.is_some() && group_splits > 1 && dataset.staged(&[]).is_some() {
            shape.stripe_buffers =
                (STRIPE_GROUPS * group_splits).min(STRIPE_BUFFERS_MAX).min(buffers) as u32;
        } else if shape.split_rows == 0 {
            tasks = tasks.max(split_count);
        }
        if shape != ShuffleShape::default() {
            shape.block_rows = 2 * budget_rows.max(buffer_rows) as u32;
        }
        let buffer_tasks = tasks.div_ceil(buffers).min(buffer_rows.div_ceil(batch_rows));
        let buffer_tasks = buffer_tasks.clamp(1, BUFFER_TASKS_MAX) as u32;
        Ok(Self { buffers: buffers as u32, buffer_tasks, batch_size, seed, shape })
    }

    /// Returns how the buffers are adapted to the data.
    #[must_use]
    pub fn shape(self) -> ShuffleShape {
        self.shape
    }

    /// Returns the buffers that draw from the same row groups as this one.
    pub(super) fn stripe(self, buffer: u32) -> Range<usize> {
        let length = self.shape.stripe_buffers.max(1) as usize;
        let start = buffer as usize / length * length;
        start..(start + length).min(self.buffers as usize)
    }

    /// Returns the number of tasks in an epoch.
    #[must_use]
    pub fn tasks(self) -> u32 {
        self.buffers.saturating_mul(self.buffer_tasks)
    }

    /// Returns the number of tasks in each buffer.
    #[must_use]
    pub fn buffer_tasks(self) -> u32 {
        self.buffer_tasks
    }

    /// Returns the size of the batches that tasks consist of, in rows.
    #[must_use]
    pub fn batch_size(self) -> u32 {
        self.batch_size
    }

    /// Returns the buffer of the task at `position`.
    #[must_use]
    pub fn buffer(self, position: u32) -> u32 {
        position / self.buffer_tasks
    }

    /// Returns the most rows of a buffer that are in memory, and thus shuffled, together. A buffer
    /// that has several tasks should fit, or else each of them decodes it again.
    pub(super) fn block_rows(self) -> usize {
        let rows = match self.shape.block_rows {
            0 if self.buffer_tasks == 1 => BUFFER_ROWS,
            0 => 2 * BUFFER_ROWS_MAX,
            rows => rows.into(),
        };
        rows.next_multiple_of(self.batch_size.into()) as usize
    }

    /// Returns the rows that the task at `position` has in a block of `block_rows` rows.
    pub(super) fn rows_of(self, position: u32, block_rows: usize) -> Range<usize> {
        let batch_size = self.batch_size as usize;
        let tasks = self.buffer_tasks as usize;
        let batches = block_rows.div_ceil(batch_size);
        let start = |task: usize| ((task * batches).div_ceil(tasks) * batch_size).min(block_rows);
        let task = position as usize % tasks;
        start(task)..start(task + 1)
    }

    /// Like [`TaskLayout::rows_of`], for a block of `lists`. Each batch takes as many whole lists
    /// as fit, so that no task ends with a remainder.
    pub(super) fn rows_of_lists(self, position: u32, lists: &[Range<usize>]) -> Range<usize> {
        let mut starts = vec![0];
        let mut batch_start = 0;
        for list in lists {
            if list.start > batch_start && list.end - batch_start > self.batch_size as usize {
                batch_start = list.start;
                starts.push(batch_start);
            }
        }
        let batches = starts.len();
        starts.push(lists.last().map_or(0, |list| list.end));
        let tasks = self.buffer_tasks as usize;
        let start = |task: usize| starts[(task * batches).div_ceil(tasks)];
        let task = position as usize % tasks;
        start(task)..start(task + 1)
    }

    /// Returns the seed of an epoch, if the rows are shuffled.
    pub(super) fn seed_of(self, epoch: u64) -> Option<u64> {
        self.seed.map(|seed| mix64(mix64(seed).wrapping_add(epoch)))
    }

    /// Returns the splits of each buffer.
    pub(super) fn assign(
        self,
        dataset: &dyn Dataset,
        splits: Vec<Split>,
        epoch: u64,
    ) -> Vec<Vec<Split>> {
        let splits = divide(dataset, splits, self.shape);
        let count = self.buffers as usize;
        let numbers = match self.seed_of(epoch) {
            // Each buffer gets one of every `count` neighbors, which is a stratified sample.
            Some(seed) => {
                let strata = (0..).zip(splits.chunks(count));
                strata.flat_map(|(round, stratum)| self.deal(stratum, seed, round)).collect()
            }
            None if count == splits.len() => (0..count).collect(),
            None => consecutive_buffers(&splits, count),
        };
        let mut buffers = vec![Vec::new(); count];
        for (split, number) in splits.into_iter().zip(numbers) {
            buffers[number].push(split);
        }
        buffers
    }

    /// Returns a different buffer for each split of a stratum.
    fn deal(self, stratum: &[Split], seed: u64, round: u64) -> Vec<usize> {
        let mut buffers = permutation(self.buffers as usize, seed, round);
        buffers.truncate(stratum.len());
        if self.shape.stripe_buffers == 0 {
            return buffers;
        }
        // The sort is stable, so a row group's splits come in a random order within their stripe.
        buffers.sort_by_key(|buffer| buffer / self.shape.stripe_buffers as usize);
        let groups = Vec::from_iter(stratum.chunk_by(is_same_group));
        let mut dealt = vec![&buffers[..0]; groups.len()];
        let mut rest = &buffers[..];
        for group in permutation(groups.len(), !seed, round) {
            (dealt[group], rest) = rest.split_at(groups[group].len());
        }
        dealt.concat()
    }
}

fn divide(dataset: &dyn Dataset, splits: Vec<Split>, shape: ShuffleShape) -> Vec<Split> {
    match shape.split_rows {
        0 => splits,
        rows => splits.iter().flat_map(|split| dataset.divide(split, rows.into())).collect(),
    }
}

fn is_same_group(one: &Split, other: &Split) -> bool {
    one.row_group().is_some() && one.row_group() == other.row_group()
}

/// Returns the number of splits in the row group of an average split.
fn splits_per_group(splits: &[Split]) -> u64 {
    let squares: usize = splits.chunk_by(is_same_group).map(|group| group.len().pow(2)).sum();
    (squares as f64 / splits.len().max(1) as f64).round() as u64
}

fn estimate_rows(dataset: &dyn Dataset, splits: &[Split]) -> Result<Option<u64>> {
    let counted = splits.iter().try_fold(0, |sum: u64, split| sum.checked_add(split.rows?));
    let (None, Some(all_rows)) = (counted, dataset.estimated_rows()) else { return Ok(counted) };
    let share = splits.len() as f64 / dataset.splits()?.len().max(1) as f64;
    Ok(Some((all_rows as f64 * share) as u64))
}

/// Returns the buffer of each split, for `count` buffers of about the same size.
fn consecutive_buffers(splits: &[Split], count: usize) -> Vec<usize> {
    let size = |split: &Split| {
        let bytes = match (split.rows, split.part) {
            (None, Part::Bytes { start, end }) => end.saturating_sub(start),
            (rows, _) => rows.unwrap_or(BUFFER_ROWS).saturating_mul(LINE_BYTES),
        };
        u128::from(bytes.max(1))
    };
    let total: u128 = splits.iter().map(size).sum();
    let mut before = 0;
    let buffer = |split| {
        let middle = before + size(split) / 2;
        before += size(split);
        (middle * count as u128 / total) as usize
    };
    splits.iter().map(buffer).collect()
}

/// Returns `0..count` in a random order, by the Fisher-Yates shuffle. Each `round` of a `seed` has
/// another order, which is the same on every machine.
#[must_use]
pub fn permutation(count: usize, seed: u64, round: u64) -> Vec<usize> {
    let mut rng = SplitMix64::seed_from_u64(mix64(mix64(seed).wrapping_add(round)));
    let mut order = Vec::from_iter(0..count);
    for last in 1..count {
        // The high half of a 64 × 64-bit product gives a uniform index without a division.
        let other = (u128::from(rng.next_u64()) * (last as u128 + 1)) >> 64;
        order.swap(last, other as usize);
    }
    order
}
