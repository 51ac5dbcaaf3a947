use std::sync::Arc;

use crate::{Schema, Task};

/// A batch of model inputs. Features, numbers and labels follow the order of the [`Schema`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Encoded {
    rows: usize,
    /// The keys of each feature in [`Schema::features`].
    pub features: Vec<Keys>,
    /// Numeric features, row-major with shape `[rows, schema.numbers().len()]`.
    pub numbers: Vec<f32>,
    /// Labels, row-major with shape `[rows, schema.labels().len()]`. A missing label is NaN.
    pub labels: Vec<f32>,
    /// Sample weights, one per row. Empty if the schema has no weight column, in which case every
    /// weight is 1.
    pub weights: Vec<f32>,
    /// Hashed user IDs, one per row. Empty if the schema has no user column.
    pub users: Vec<u64>,
    /// The source location of each row.
    pub origins: Vec<Origin>,
    /// Tasks whose rows are all in this or earlier batches. [`crate::Batches`] reports each task
    /// once. A task is done once the push for this batch is acknowledged.
    pub finished: Vec<Finished>,
}

/// A task whose rows have all been yielded.
#[derive(Clone, Debug, PartialEq)]
pub struct Finished {
    pub task: Arc<Task>,
    /// Number of rows in the task.
    pub rows: u64,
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
    pub task: Arc<Task>,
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

    fn range(&self, i: usize) -> std::ops::Range<usize> {
        self.offsets[i] as usize..self.offsets[i + 1] as usize
    }

    pub(crate) fn end_row(&mut self) {
        self.offsets.push(
            u32::try_from(self.keys.len()).expect("the number of keys in a batch fits in u32"),
        );
    }

    /// Gives weight 1 to the last keys, if they have none and earlier keys do.
    pub(crate) fn pad_weights(&mut self) {
        if !self.weights.is_empty() {
            self.weights.resize(self.keys.len(), 1.0);
        }
    }

    fn push_rows(&mut self, from: &Keys, rows: &[usize]) {
        if !from.weights.is_empty() {
            self.weights.resize(self.keys.len(), 1.0);
            self.weights.extend(rows.iter().flat_map(|row| &from.weights[from.range(*row)]));
        }
        self.keys.reserve(rows.len());
        self.offsets.reserve(rows.len());
        for row in rows {
            // A call of `memcpy` would dominate the cost of copying a single key.
            match from.row(*row) {
                [] => {}
                [key] => self.keys.push(*key),
                keys => self.keys.extend_from_slice(keys),
            }
            self.end_row();
        }
        self.pad_weights();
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

    /// Describes where the rows came from, such as `train.tsv rows 1025 to 2048; more.tsv row 3`.
    ///
    /// This may scan a text file to count its lines, so use it for error reports rather than for
    /// every batch.
    #[must_use]
    pub fn describe_rows(&self) -> String {
        const SPANS_MAX: usize = 20;
        let mut spans: Vec<(&Arc<Task>, u64, u64)> = Vec::new();
        for origin in &self.origins {
            match spans.last_mut() {
                Some((task, _, last)) if *task == &origin.task && *last + 1 == origin.row => {
                    *last = origin.row;
                }
                _ => spans.push((&origin.task, origin.row, origin.row)),
            }
        }
        let mut words: Vec<String> = spans
            .iter()
            .take(SPANS_MAX)
            .map(|(task, first, last)| {
                let start = task.row_in_file(*first);
                if first == last {
                    format!("{} row {start}", task.file)
                } else {
                    format!("{} rows {start} to {}", task.file, start + (last - first))
                }
            })
            .collect();
        if spans.len() > SPANS_MAX {
            words.push(format!("and {} more ranges", spans.len() - SPANS_MAX));
        }
        words.join("; ")
    }

    /// Appends the given rows of `from`, which must have the same schema. Visits each column once.
    pub(crate) fn push_rows(&mut self, from: &Encoded, rows: &[usize]) {
        for (keys, other) in self.features.iter_mut().zip(&from.features) {
            keys.push_rows(other, rows);
        }
        let (numbers, labels) = (from.numbers.len() / from.rows, from.labels.len() / from.rows);
        for row in rows {
            self.numbers.extend_from_slice(&from.numbers[row * numbers..(row + 1) * numbers]);
            self.labels.extend_from_slice(&from.labels[row * labels..(row + 1) * labels]);
            self.weights.extend(from.weights.get(*row));
            self.users.extend(from.users.get(*row));
            self.origins.push(from.origins[*row].clone());
        }
        self.rows += rows.len();
    }

    pub(crate) fn end_rows(&mut self, count: usize) {
        self.rows += count;
    }
}
