//! What the rows seen so far contain. A pure state machine, for which a row may be added twice.

use std::collections::{BTreeMap, BTreeSet};

use downpour_features::{Encoded, Part, Pooling, Schema, Source, Split, Transform};

use super::inputs::InputTally;

/// Values of at least this magnitude can explain a high loss.
const LARGE: f32 = 100.0;
/// Maximum number of distinct texts that are recorded for a label.
const TEXTS_MAX: usize = 256;
/// Maximum number of columns that a message about large values names.
const NAMED_MAX: usize = 5;

/// The smallest and largest of some values.
#[derive(Clone, Copy, Debug)]
pub(super) struct Range {
    pub(super) min: f32,
    pub(super) max: f32,
}

impl Default for Range {
    fn default() -> Self {
        Self { min: f32::INFINITY, max: f32::NEG_INFINITY }
    }
}

impl Range {
    /// Adds a value, unless it is NaN.
    fn add(&mut self, value: f32) {
        (self.min, self.max) = (self.min.min(value), self.max.max(value));
    }

    pub(super) fn is_empty(self) -> bool {
        self.min > self.max
    }

    fn magnitude(self) -> f32 {
        if self.is_empty() { 0.0 } else { self.max.abs().max(self.min.abs()) }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct LabelTally {
    pub(super) range: Range,
    /// Whether a value has been neither 0 nor 1.
    pub(super) has_other_values: bool,
    /// The sampled texts of a label that has `positive` values, and whether each is positive.
    pub(super) texts: BTreeMap<Vec<u8>, bool>,
}

impl LabelTally {
    pub(super) fn add_text(&mut self, text: &[u8], is_positive: bool) {
        // The schema limits the number of positive texts.
        if (is_positive || self.texts.len() < TEXTS_MAX) && !self.texts.contains_key(text) {
            self.texts.insert(text.to_vec(), is_positive);
        }
    }
}

#[derive(Debug)]
pub(super) struct Tally {
    pub(super) labels: Vec<LabelTally>,
    /// Whether each feature has had a key.
    pub(super) has_keys: Vec<bool>,
    key_weights: Vec<Range>,
    /// The values of each number that are not missing.
    pub(super) numbers: Vec<Range>,
    pub(super) sample_weights: Range,
    /// Number of rows added, including repetitions.
    pub(super) rows_seen: u64,
    /// Number of rows in the splits that have been seen completely.
    pub(super) rows: u64,
    /// True if [`LabelTally::texts`] covers all splits that have been seen.
    pub(super) has_all_texts: bool,
    pub(super) inputs: InputTally,
    /// A hash of each record that was skipped, because every epoch skips it again.
    pub(super) malformed: BTreeSet<u64>,
    unseen: BTreeSet<Split>,
    /// The rows of the finished pieces of unseen splits, which a shuffle has divided.
    pieces: BTreeMap<Split, BTreeMap<Part, u64>>,
}

/// The inputs whose values are too large for a model that does not normalize them.
#[derive(Clone, Debug, PartialEq)]
pub struct LargeValues {
    /// The column with the largest values.
    pub column: String,
    /// The magnitude of its largest value, which is at least 100.
    pub magnitude: f32,
    /// Names the columns, their ranges and the fix.
    pub advice: String,
}

impl Tally {
    pub(super) fn new(schema: &Schema, splits: &[Split]) -> Self {
        Self {
            labels: vec![LabelTally::default(); schema.labels().len()],
            has_keys: vec![false; schema.features().len()],
            key_weights: vec![Range::default(); schema.features().len()],
            numbers: vec![Range::default(); schema.numbers().len()],
            sample_weights: Range::default(),
            rows_seen: 0,
            rows: 0,
            has_all_texts: true,
            inputs: InputTally::default(),
            malformed: BTreeSet::new(),
            pieces: BTreeMap::new(),
            unseen: splits.iter().cloned().collect(),
        }
    }

    pub(super) fn add(&mut self, batch: &Encoded) {
        self.rows_seen += batch.rows() as u64;
        for (at, keys) in batch.features.iter().enumerate() {
            self.has_keys[at] |= !keys.keys.is_empty();
            keys.weights.iter().for_each(|&weight| self.key_weights[at].add(weight));
        }
        let width = self.numbers.len().max(1);
        for (row, missing) in batch.numbers.chunks(width).zip(batch.missing_numbers.chunks(width)) {
            for ((range, &value), &is_missing) in self.numbers.iter_mut().zip(row).zip(missing) {
                range.add(if is_missing { f32::NAN } else { value });
            }
        }
        for row in batch.labels.chunks(self.labels.len().max(1)) {
            for (label, &value) in self.labels.iter_mut().zip(row) {
                label.range.add(value);
                label.has_other_values |= value != 0.0 && value != 1.0 && !value.is_nan();
            }
        }
        batch.weights.iter().for_each(|&weight| self.sample_weights.add(weight));
    }

    /// Records that all `rows` rows of `split` have been added, with the texts of their labels.
    pub(super) fn finish_sampled(&mut self, split: &Split, rows: u64) {
        if self.unseen.remove(split) {
            self.rows += rows;
        }
    }

    /// Records that all `rows` rows of `split` have been added.
    pub(super) fn finish(&mut self, split: &Split, rows: u64) {
        let whole = self.unseen.get(split).or_else(|| self.unseen_around(split));
        let Some(whole) = whole.cloned() else { return };
        let pieces = self.pieces.entry(whole.clone()).or_default();
        pieces.insert(split.part, rows);
        let rows = pieces.values().sum();
        if whole == *split || whole.rows == Some(rows) {
            self.pieces.remove(&whole);
            self.has_all_texts = false;
            self.finish_sampled(&whole, rows);
        }
    }

    fn unseen_around(&self, piece: &Split) -> Option<&Split> {
        let Part::Rows { group, start, .. } = piece.part else { return None };
        let bound = Split { part: Part::Rows { group, start, end: u64::MAX }, ..piece.clone() };
        self.unseen.range(..bound).next_back().filter(|whole| {
            whole.row_group() == piece.row_group()
                && matches!(whole.part, Part::Rows { end, .. } if end > start)
        })
    }

    pub(super) fn has_seen(&self, split: &Split) -> bool {
        !self.unseen.contains(split)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.unseen.is_empty()
    }

    pub(super) fn large_values(
        &self,
        schema: &Schema,
        normalized: &[String],
    ) -> Option<LargeValues> {
        const KEY_WEIGHTS_FIX: &str = "for the weights of keys, divide them in the data until they \
             are about 1, set `pool = \"sqrtn\"` in the [[key]] to normalize them in each row, or \
             remove its `weights`";
        const NUMBERS_FIX: &str =
            "for a [[number]], set `transform = \"log\"`, or its `mean` and `std`";
        let mut inputs = Vec::new();
        for (feature, &range) in schema.features().iter().zip(&self.key_weights) {
            // The other kinds of pooling normalize the weights.
            if let Source::Column { column, weights, .. } = &feature.source
                && matches!(feature.pooling, Pooling::Sum | Pooling::Padded)
            {
                inputs.push((weights.as_ref().unwrap_or(column), range, "", KEY_WEIGHTS_FIX));
            }
        }
        let numbers = schema.numbers().iter().zip(&self.numbers);
        for (number, &range) in numbers.filter(|(number, _)| !normalized.contains(&number.column)) {
            let is_raw = (number.transform, number.mean, number.std) == (Transform::Raw, 0.0, 1.0);
            let stage = if is_raw { "" } else { " after scaling" };
            inputs.push((&number.column, range, stage, NUMBERS_FIX));
        }
        inputs.retain(|(_, range, ..)| range.magnitude() >= LARGE);
        inputs.sort_by(|a, b| b.1.magnitude().total_cmp(&a.1.magnitude()));
        // A list has one input per element.
        let mut named = BTreeSet::new();
        inputs.retain(|(column, ..)| named.insert(*column));
        let &(column, largest, ..) = inputs.first()?;
        let ranges = inputs.iter().take(NAMED_MAX).map(|(column, Range { min, max }, stage, _)| {
            format!("{column:?} (from {min} to {max}{stage})")
        });
        let mut columns = Vec::from_iter(ranges).join(", ");
        if inputs.len() > NAMED_MAX {
            columns += &format!(" and {} more", inputs.len() - NAMED_MAX);
        }
        let fixes = [KEY_WEIGHTS_FIX, NUMBERS_FIX].into_iter();
        let fixes = Vec::from_iter(fixes.filter(|fix| inputs.iter().any(|input| input.3 == *fix)));
        let advice = format!(
            "the values of {} {columns} are too large; {}; then train a new job",
            if inputs.len() == 1 { "column" } else { "columns" },
            fixes.join("; ")
        );
        Some(LargeValues { column: column.clone(), magnitude: largest.magnitude(), advice })
    }
}
