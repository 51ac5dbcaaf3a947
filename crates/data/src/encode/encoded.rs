use std::sync::Arc;

use crate::{Schema, Split};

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
    /// Splits whose rows are all in this or earlier batches. [`crate::Batches`] reports each split
    /// once.
    pub finished: Vec<Finished>,
}

/// A split whose rows have all been yielded.
#[derive(Clone, Debug, PartialEq)]
pub struct Finished {
    pub split: Arc<Split>,
    /// Number of rows in the split.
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
    pub split: Arc<Split>,
    /// The row number, counted like [`crate::Chunk::rows`].
    pub row: u64,
}

/// One row in one allocation. In a batch's layout, each feature of a random row is a cache miss.
pub(crate) struct Row {
    /// For each feature, its numbers of keys and weights, and those. Then the numbers, the labels
    /// and the sample weight, each after its count, and the user.
    words: Box<[u64]>,
    pub(crate) origin: Origin,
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
        let mut spans: Vec<(&Arc<Split>, u64, u64)> = Vec::new();
        for origin in &self.origins {
            match spans.last_mut() {
                Some((split, _, last)) if *split == &origin.split && *last + 1 == origin.row => {
                    *last = origin.row;
                }
                _ => spans.push((&origin.split, origin.row, origin.row)),
            }
        }
        let mut words: Vec<String> = spans
            .iter()
            .take(SPANS_MAX)
            .map(|(split, first, last)| {
                let start = split.row_in_file(*first);
                if first == last {
                    format!("{} row {start}", split.file)
                } else {
                    format!("{} rows {start} to {}", split.file, start + (last - first))
                }
            })
            .collect();
        if spans.len() > SPANS_MAX {
            words.push(format!("and {} more ranges", spans.len() - SPANS_MAX));
        }
        words.join("; ")
    }

    /// Creates an empty batch with room for as many rows and keys as this one has.
    pub(crate) fn empty_like(&self) -> Self {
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

    /// Splits the batch into its rows.
    pub(crate) fn unbatch(mut self) -> impl Iterator<Item = Row> {
        let mut words = Vec::new();
        std::mem::take(&mut self.origins).into_iter().enumerate().map(move |(i, origin)| {
            words.clear();
            for feature in &self.features {
                let weights = feature.weights.get(feature.range(i)).unwrap_or_default();
                words.push(feature.row(i).len() as u64 | (weights.len() as u64) << 32);
                // A call of `memcpy` would dominate the cost of copying a single key.
                match feature.row(i) {
                    [] => {}
                    [key] => words.push(*key),
                    keys => words.extend_from_slice(keys),
                }
                weights.iter().for_each(|weight| words.push(weight.to_bits().into()));
            }
            for floats in [&self.numbers, &self.labels, &self.weights] {
                let width = floats.len() / self.rows;
                words.push(width as u64);
                words.extend(floats[i * width..][..width].iter().map(|x| u64::from(x.to_bits())));
            }
            words.extend(self.users.get(i));
            Row { words: words.as_slice().into(), origin }
        })
    }

    /// Appends a row of a batch that has the same schema.
    pub(crate) fn push(&mut self, row: Row) {
        let mut words = &row.words[..];
        let float = |word: &u64| f32::from_bits(*word as u32);
        let mut take = |count: u64| words.split_off(..count as usize).expect("`unbatch` wrote it");
        for feature in &mut self.features {
            let before = feature.keys.len();
            let counts = take(1)[0];
            match take(counts & u64::from(u32::MAX)) {
                [] => {}
                [key] => feature.keys.push(*key),
                keys => feature.keys.extend_from_slice(keys),
            }
            if counts >> 32 > 0 {
                feature.weights.resize(before, 1.0);
                feature.weights.extend(take(counts >> 32).iter().map(float));
            }
            feature.pad_weights();
            feature.end_row();
        }
        for floats in [&mut self.numbers, &mut self.labels, &mut self.weights] {
            let width = take(1)[0];
            floats.extend(take(width).iter().map(float));
        }
        self.users.extend(words);
        self.origins.push(row.origin);
        self.rows += 1;
    }

    pub(crate) fn end_rows(&mut self, count: usize) {
        self.rows += count;
    }
}
