use std::ops::Range;
use std::sync::Arc;

use super::lists::ListId;
use crate::{ParallelKind, Schema, Split};

/// A batch of model inputs. Features, numbers and labels follow the order of the [`Schema`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Encoded {
    rows: usize,
    /// The keys of each feature in [`Schema::features`].
    pub features: Vec<Keys>,
    /// Numeric features, row-major with shape `[rows, schema.numbers().len()]`.
    pub numbers: Vec<f32>,
    /// For each of `numbers`, whether it is the default of a missing value.
    pub missing_numbers: Vec<bool>,
    /// Text and bytes, row-major with shape `[rows, schema.passthrough().len()]`. A null is `None`.
    pub passthrough: Vec<Option<Arc<[u8]>>>,
    /// The padded [parallel columns](Schema::parallel) of times, side by side and row-major.
    pub times: Vec<i64>,
    /// The same for the parallel columns of numbers and labels.
    pub parallel_floats: Vec<f32>,
    /// Labels, row-major with shape `[rows, schema.labels().len()]`. A missing label is NaN.
    pub labels: Vec<f32>,
    /// Sample weights, one per row. Empty if the schema has no weight column, in which case every
    /// weight is 1.
    pub weights: Vec<f32>,
    /// Hashed user IDs, one per row. Empty if the schema has no user column.
    pub users: Vec<u64>,
    /// The hashed ID of each row's list. Empty if the schema has no group column.
    pub groups: Vec<u64>,
    /// The source location of each row.
    pub origins: Vec<Origin>,
    /// Splits whose rows are all in this or earlier batches. A reader reports each split once.
    pub finished: Vec<Finished>,
    /// Whether it is the short last batch of a shuffle buffer or an epoch, which a loop may drop.
    pub is_leftover: bool,
    /// The ascending [slots](Encoded::slots) that have no row.
    pub gaps: Vec<usize>,
    /// The list of each gap. Empty if the schema has no group column.
    pub gap_groups: Vec<ListId>,
}

/// A split whose rows have all been yielded.
#[derive(Clone, Debug, PartialEq)]
pub struct Finished {
    pub split: Arc<Split>,
    /// Number of rows in the split.
    pub rows: u64,
    /// The place and the problem of each one that was skipped.
    pub malformed: Vec<String>,
}

/// The keys of one feature in jagged layout: row `i` has `keys[offsets[i]..offsets[i + 1]]`. A row
/// without keys embeds to a zero vector.
#[derive(Clone, Debug, PartialEq)]
pub struct Keys {
    pub offsets: Vec<u32>,
    pub keys: Vec<u64>,
    /// One weight per key, or empty if no key of this batch has one. Weights come from a weight
    /// column, a map or a vector, so the schema alone does not tell whether there are any.
    pub weights: Vec<f32>,
}

/// The source location of one row.
#[derive(Clone, Debug, PartialEq)]
pub struct Origin {
    pub split: Arc<Split>,
    /// The row number, counted like [`crate::Chunk::rows`].
    pub row: u64,
}

impl Default for Keys {
    fn default() -> Self {
        Self { offsets: vec![0], keys: Vec::new(), weights: Vec::new() }
    }
}

impl Keys {
    /// Returns the keys of row `i`.
    #[must_use]
    pub fn row(&self, i: usize) -> &[u64] {
        &self.keys[self.range(i)]
    }

    /// Removes the keys that `kept` does not mark from every row.
    fn retain(&mut self, kept: &[bool]) {
        let all = std::mem::take(self);
        for row in 0..all.offsets.len() - 1 {
            for at in all.range(row).filter(|&at| kept[at]) {
                self.keys.push(all.keys[at]);
                self.weights.extend(all.weights.get(at));
            }
            self.end_row();
        }
    }

    fn range(&self, i: usize) -> Range<usize> {
        self.offsets[i] as usize..self.offsets[i + 1] as usize
    }

    pub(crate) fn end_row(&mut self) {
        self.offsets.push(
            u32::try_from(self.keys.len()).expect("the number of keys in a batch fits in u32"),
        );
    }

    /// Ends one row for each key since the last row.
    pub(crate) fn end_single_rows(&mut self) {
        let end =
            u32::try_from(self.keys.len()).expect("the number of keys in a batch fits in u32");
        let start = self.offsets.last().copied().unwrap_or_default();
        self.offsets.extend((start..end).map(|at| at + 1));
    }

    /// Returns true if every row has exactly one key.
    #[must_use]
    pub fn has_one_key_per_row(&self) -> bool {
        // Without an early exit, the loop vectorizes.
        let differences = (0..).zip(&self.offsets).map(|(row, offset): (u32, _)| row ^ offset);
        self.keys.len() + 1 == self.offsets.len() && differences.fold(0, |any, one| any | one) == 0
    }

    pub(crate) fn extend(&mut self, source: &Keys, rows: Range<usize>) {
        let before = self.keys.len();
        let first = source.offsets[rows.start];
        let keys = first as usize..source.offsets[rows.end] as usize;
        if !source.weights.is_empty() {
            self.weights.resize(before, 1.0);
            self.weights.extend_from_slice(&source.weights[keys.clone()]);
        }
        self.keys.extend_from_slice(&source.keys[keys]);
        self.pad_weights();
        let ends = &source.offsets[rows.start + 1..=rows.end];
        self.offsets.extend(ends.iter().map(|end| end - first + before as u32));
    }

    fn reorder(&mut self, order: &[usize], scratch: &mut Vec<u64>) {
        if self.has_one_key_per_row() {
            // The copy brings the keys into the cache, for both the reads and the writes.
            self.keys.clone_into(scratch);
            self.keys.clear();
            self.keys.extend(order.iter().map(|&row| scratch[row]));
            reorder(&mut self.weights, order);
            return;
        }
        let source = std::mem::take(self);
        self.offsets.reserve(order.len());
        self.keys.reserve(source.keys.len());
        for &row in order {
            // A call of `memcpy` would dominate the cost of copying a single key.
            match source.row(row) {
                [] => {}
                [key] => self.keys.push(*key),
                keys => self.keys.extend_from_slice(keys),
            }
            if !source.weights.is_empty() {
                self.weights.extend_from_slice(&source.weights[source.range(row)]);
            }
            self.end_row();
        }
    }

    /// Gives weight 1 to the last keys, if they have none and earlier keys do.
    pub(crate) fn pad_weights(&mut self) {
        if !self.weights.is_empty() {
            self.weights.resize(self.keys.len(), 1.0);
        }
    }
}

impl Encoded {
    /// Creates an empty batch with the features of `schema`.
    #[must_use]
    pub fn empty(schema: &Schema) -> Self {
        Self { features: vec![Keys::default(); schema.features().len()], ..Self::default() }
    }

    #[must_use]
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the number of rows and of skipped records with invalid values. The latter keep their
    /// places in a task, so that a repaired schema does not move the rows.
    #[must_use]
    pub fn slots(&self) -> usize {
        self.rows + self.gaps.len()
    }

    /// Returns the rows that are in a range of slots.
    pub fn rows_of(&self, slots: Range<usize>) -> Range<usize> {
        let row = |slot| slot - self.gaps.partition_point(|&gap| gap < slot);
        row(slots.start)..row(slots.end)
    }

    /// Like [`Encoded::extend`], for a range of slots.
    pub fn extend_slots(&mut self, source: &Encoded, slots: Range<usize>) {
        let first = self.slots();
        let rows = source.rows_of(slots.clone());
        let gaps = slots.start - rows.start..slots.end - rows.end;
        self.gaps.extend(source.gaps[gaps.clone()].iter().map(|gap| gap - slots.start + first));
        self.gap_groups.extend_from_slice(source.gap_groups.get(gaps).unwrap_or_default());
        self.extend(source, rows);
    }

    /// Divides the rows at the ascending slots `cuts`. Returns each piece that has rows, with the
    /// slot at which it ends.
    #[must_use]
    pub fn cut_at(self, cuts: &[usize]) -> Vec<(Self, usize)> {
        let slots = self.slots();
        if cuts.is_empty() {
            return vec![(self, slots)];
        }
        let bounds = [&[0], cuts, &[slots]].concat();
        let pieces = bounds.windows(2).map(|ends| {
            let mut piece = self.empty_like();
            piece.extend_slots(&self, ends[0]..ends[1]);
            (piece, ends[1])
        });
        pieces.filter(|(piece, _)| piece.rows > 0).collect()
    }

    /// Like [`Encoded::reorder`], for slots.
    pub fn reorder_slots(&mut self, order: &[usize]) {
        let gaps = std::mem::take(&mut self.gaps);
        let gap_groups = std::mem::take(&mut self.gap_groups);
        let mut rows = Vec::with_capacity(self.rows);
        for (new, old) in order.iter().enumerate() {
            match gaps.binary_search(old) {
                Ok(gap) => {
                    self.gaps.push(new);
                    self.gap_groups.extend(gap_groups.get(gap).copied());
                }
                Err(gaps_before) => rows.push(old - gaps_before),
            }
        }
        self.reorder(&rows);
    }

    /// Removes the keys that fail `keep` from a feature, with their values in parallel columns.
    pub fn retain_keys(&mut self, schema: &Schema, feature: usize, keep: impl Fn(u64) -> bool) {
        let items = &self.features[feature];
        let kept = Vec::from_iter(items.keys.iter().map(|&key| keep(key)));
        let (times_width, floats_width) = schema.parallel_widths();
        let lists = schema.parallel().iter().filter(|parallel| parallel.now_of.is_none());
        for parallel in lists.filter(|parallel| parallel.history == feature) {
            for row in 0..self.rows {
                let kept = &kept[items.range(row)];
                let span = parallel.span.clone();
                match parallel.kind {
                    ParallelKind::Time => {
                        close_gaps(&mut self.times[row * times_width..][span], kept, 0);
                    }
                    kind => {
                        let floats = &mut self.parallel_floats[row * floats_width..][span];
                        close_gaps(floats, kept, kind.filler());
                    }
                }
            }
        }
        for (index, other) in schema.features().iter().enumerate() {
            if index == feature || (other.along == Some(feature) && schema.reads_feature(index)) {
                self.features[index].retain(&kept);
            }
        }
    }

    /// Removes the values that an encoder has added before it failed.
    pub fn discard_unfinished(&mut self, schema: &Schema) {
        for feature in &mut self.features {
            feature.offsets.truncate(self.rows + 1);
            feature.keys.truncate(feature.offsets[self.rows] as usize);
            feature.weights.truncate(feature.keys.len());
            feature.pad_weights();
        }
        self.numbers.truncate(self.rows * schema.numbers().len());
        self.missing_numbers.truncate(self.numbers.len());
        self.passthrough.truncate(self.rows * schema.passthrough().len());
        let (times_width, floats_width) = schema.parallel_widths();
        self.times.truncate(self.rows * times_width);
        self.parallel_floats.truncate(self.rows * floats_width);
        self.labels.truncate(self.rows * schema.labels().len());
        self.weights.truncate(self.rows);
        self.users.truncate(self.rows);
        self.groups.truncate(self.rows);
    }

    /// Returns the memory that the rows take, in bytes.
    pub fn bytes(&self) -> usize {
        let keys = |keys: &Keys| 4 * (self.rows + keys.weights.len()) + 8 * keys.keys.len();
        self.features.iter().map(keys).sum::<usize>()
            + 4 * (self.numbers.len() + self.labels.len() + self.weights.len())
            + size_of_val(&self.passthrough[..])
            + self.passthrough.iter().flatten().map(|value| value.len()).sum::<usize>()
            + size_of_val(&self.times[..])
            + size_of_val(&self.parallel_floats[..])
            + size_of_val(&self.users[..])
            + size_of_val(&self.groups[..])
            + size_of_val(&self.origins[..])
    }

    /// Creates an empty batch with room for as many rows and keys as this one has.
    pub fn empty_like(&self) -> Self {
        let keys = |like: &Keys| {
            let mut offsets = Vec::with_capacity(like.offsets.len());
            offsets.push(0);
            Keys {
                offsets,
                keys: Vec::with_capacity(like.keys.len().max(self.rows)),
                weights: Vec::new(),
            }
        };
        Self { features: self.features.iter().map(keys).collect(), ..Self::default() }
    }

    /// Makes room for `rows` further rows of `schema`, with one key for each feature.
    pub fn reserve(&mut self, schema: &Schema, rows: usize) {
        for feature in &mut self.features {
            feature.offsets.reserve(rows);
            feature.keys.reserve(rows);
        }
        self.numbers.reserve(rows * schema.numbers().len());
        self.missing_numbers.reserve(rows * schema.numbers().len());
        self.labels.reserve(rows * schema.labels().len());
        self.origins.reserve(rows);
    }

    /// Appends some rows of a batch that has the same schema.
    pub fn extend(&mut self, source: &Encoded, rows: Range<usize>) {
        if rows.is_empty() {
            return;
        }
        for (feature, keys) in self.features.iter_mut().zip(&source.features) {
            feature.extend(keys, rows.clone());
        }
        self.numbers.extend_from_slice(source.rows_in(&source.numbers, &rows));
        self.missing_numbers.extend_from_slice(source.rows_in(&source.missing_numbers, &rows));
        self.passthrough.extend_from_slice(source.rows_in(&source.passthrough, &rows));
        self.times.extend_from_slice(source.rows_in(&source.times, &rows));
        self.parallel_floats.extend_from_slice(source.rows_in(&source.parallel_floats, &rows));
        self.labels.extend_from_slice(source.rows_in(&source.labels, &rows));
        self.weights.extend_from_slice(source.rows_in(&source.weights, &rows));
        self.users.extend_from_slice(source.rows_in(&source.users, &rows));
        self.groups.extend_from_slice(source.rows_in(&source.groups, &rows));
        self.origins.extend_from_slice(source.rows_in(&source.origins, &rows));
        self.rows += rows.len();
    }

    /// Returns the rows with these indices, of a batch of `schema`.
    #[must_use]
    pub fn select(&self, schema: &Schema, rows: &[usize]) -> Self {
        let mut selected = Self::empty(schema);
        selected.extend_selected(self, rows);
        selected
    }

    /// Like [`Encoded::extend`], for the rows with these indices.
    pub fn extend_selected(&mut self, source: &Encoded, rows: &[usize]) {
        for run in rows.chunk_by(|row, next| row + 1 == *next) {
            self.extend(source, run[0]..run[0] + run.len());
        }
    }

    /// Returns some rows of one of this batch's row-major matrices.
    fn rows_in<'a, T>(&self, matrix: &'a [T], rows: &Range<usize>) -> &'a [T] {
        let width = matrix.len() / self.rows;
        &matrix[rows.start * width..rows.end * width]
    }

    /// Moves row `order[i]` to row `i`. It copies one column at a time, which fits in the CPU's
    /// cache and needs little extra memory.
    pub fn reorder(&mut self, order: &[usize]) {
        let mut scratch = Vec::new();
        for feature in &mut self.features {
            feature.reorder(order, &mut scratch);
        }
        reorder(&mut self.numbers, order);
        if self.missing_numbers.contains(&true) {
            reorder(&mut self.missing_numbers, order);
        }
        reorder(&mut self.passthrough, order);
        reorder(&mut self.times, order);
        reorder(&mut self.parallel_floats, order);
        reorder(&mut self.labels, order);
        reorder(&mut self.weights, order);
        reorder(&mut self.users, order);
        reorder(&mut self.groups, order);
        reorder(&mut self.origins, order);
    }

    pub(crate) fn end_rows(&mut self, count: usize) {
        self.rows += count;
    }
}

/// Moves the values that are `kept` to the front, and pads the rest.
fn close_gaps<T: Copy>(values: &mut [T], kept: &[bool], padding: T) {
    let mut end = 0;
    for at in (0..kept.len()).filter(|&at| kept[at]) {
        values[end] = values[at];
        end += 1;
    }
    values[end..].fill(padding);
}

/// Moves row `order[i]` of a row-major matrix to row `i`.
fn reorder<T: Clone>(matrix: &mut Vec<T>, order: &[usize]) {
    let source = std::mem::replace(matrix, Vec::with_capacity(matrix.len()));
    match source.len().checked_div(order.len()) {
        None | Some(0) => {}
        Some(1) => matrix.extend(order.iter().map(|&row| source[row].clone())),
        Some(width) => {
            for row in order {
                matrix.extend_from_slice(&source[row * width..][..width]);
            }
        }
    }
}
