//! Compares the inputs of a sample with those that a model was trained on.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde::{Deserialize, Serialize};

use super::{DataCheck, SAMPLE_SPLITS, SEARCH_SPLITS, spread};
use crate::split_reader::SplitReader;
use crate::{Chunk, Encoded, Error, Keys, Result, Schema, Source};

/// The `tracing` target of notes about data. A note has the level `INFO`, because sound data causes
/// it too, but a program should show it by default.
pub const NOTE_TARGET: &str = "downpour_data::note";

/// An input has vanished once this many of its values are overdue.
pub(super) const VANISHED_VALUES: u64 = 2000;
/// The unit of stored shares and rates.
pub(super) const PER_MILLE: u64 = 1000;
/// Fewer rows say too little about a column.
const ROWS_MIN: u64 = 100;
/// In a stream, a smaller share of lists is taken for malformed records.
const LIST_SHARE_MIN: f64 = 0.01;

/// A feature with this many keys is an ID. One with fewer, such as the hour or the country, may
/// well be constant or missing in some files.
pub(super) const ID_KEYS_MIN: usize = 400;
/// An input is sparse if fewer than one of this many rows has it.
const SPARSE_ROWS: u64 = 10;
/// The sample has few rows with a sparse input, so this many values show a high cardinality.
const SPARSE_VALUES_MIN: usize = 64;

/// How many values an input has had in a sample of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cardinality {
    /// At most one value.
    One,
    /// Several values, as an hour has. Other files may well have only one of them.
    Low,
    /// Many values, as an ID or a price has.
    High,
}

/// A feature or a column of numbers.
pub(super) struct Input<'a> {
    pub(super) name: &'a str,
    pub(super) columns: Vec<&'a str>,
    pub(super) place: Place,
}

/// Where a batch has the values of an input or a label.
#[derive(Clone, Copy)]
pub(super) enum Place {
    Feature(usize),
    Number { index: usize, width: usize },
    Label { index: usize, width: usize },
}

impl Place {
    /// Returns a number that stands for the value in a row, or `None` if it is missing.
    #[inline(always)]
    #[allow(clippy::inline_always, reason = "the checks look at every row of a sparse input")]
    pub(super) fn value(self, batch: &Encoded, row: usize) -> Option<u64> {
        match self {
            Self::Feature(index) => match *batch.features[index].row(row) {
                [] => None,
                [key] => Some(key),
                [first, ref rest @ ..] => Some(list_value(first, rest)),
            },
            Self::Number { index, width } => {
                let at = row * width + index;
                (!batch.missing_numbers[at]).then(|| batch.numbers[at].to_bits().into())
            }
            Self::Label { index, width } => {
                Some(batch.labels[row * width + index].to_bits().into())
            }
        }
    }
}

/// Lists that have collapsed to one key still differ in length, so repeats of it do not count.
#[inline(never)]
fn list_value(first: u64, rest: &[u64]) -> u64 {
    rest.iter().copied().filter(|&key| key != first).fold(first, u64::wrapping_add)
}

impl<'a> Input<'a> {
    pub(super) fn all(schema: &'a Schema) -> Vec<Self> {
        let width = schema.numbers().len();
        let features = schema.features().iter().enumerate().map(|(index, feature)| Self {
            name: &feature.name,
            columns: feature.columns(),
            place: Place::Feature(index),
        });
        let numbers = schema.numbers().iter().enumerate();
        let firsts = numbers.filter(|(_, number)| matches!(number.element, None | Some((0, _))));
        let numbers = firsts.map(|(index, number)| Self {
            name: &number.column,
            columns: vec![&number.column],
            place: Place::Number { index, width },
        });
        features.chain(numbers).collect()
    }

    pub(super) fn is_checked(&self, schema: &Schema) -> bool {
        schema.checks(&self.columns)
    }

    /// Logs a change that most sorted data has.
    pub(super) fn note(&self, data: &str, how: impl Display) {
        tracing::info!(
            target: NOTE_TARGET,
            "{data}: feature {:?} {how}. That is normal for sorted or grouped data",
            self.name
        );
    }

    /// Describes a change that the order of the data may explain.
    pub(super) fn possibly_changed(&self, how: impl Display) -> String {
        format!(
            "feature {:?} {how}. If the field was renamed, give its [[column]] `aliases` in the \
             schema; if that is intended, `check = false`",
            self.name
        )
    }

    /// Returns the error that stops a run because this input has changed.
    pub(super) fn changed(&self, data: &str, how: &str) -> Error {
        let reason = format!(
            "feature {:?} {how}. The job keeps its position. If the field was renamed, give its \
             [[column]] `aliases` in the schema; if the change is intended, give it `check = false`",
            self.name
        );
        Error::Column { file: data.into(), column: self.columns.join(", "), reason }
    }
}

/// The forms and the shares of the inputs in the sampled rows.
#[derive(Debug)]
pub(super) struct InputTally {
    rows_read: u64,
    /// The rows that meet the schema's condition.
    rows: u64,
    /// The number of rows with a value, for each [`Input`].
    present: Vec<u64>,
    /// By column, the numbers of plain and of nested values.
    forms: BTreeMap<String, [u64; 2]>,
    /// By feature, what the first sizable batch suggests to be wrong.
    doubts: BTreeMap<usize, Option<&'static str>>,
    /// For each [`Input`], its first [`ID_KEYS_MIN`] keys or numbers.
    keys: Vec<BTreeSet<u64>>,
}

impl InputTally {
    pub(super) fn new(schema: &Schema) -> Self {
        let present = vec![0; Input::all(schema).len()];
        let keys = vec![BTreeSet::new(); present.len()];
        Self {
            rows_read: 0,
            rows: 0,
            present,
            forms: BTreeMap::new(),
            doubts: BTreeMap::new(),
            keys,
        }
    }

    /// Counts a chunk, and the `batch` that `schema` has made of it.
    pub(super) fn add(&mut self, schema: &Schema, chunk: &Chunk, batch: &Encoded) {
        self.rows_read += chunk.rows.len() as u64;
        self.rows += batch.rows() as u64;
        for (index, input) in Input::all(schema).iter().enumerate() {
            let values = (0..batch.rows()).filter_map(|row| input.place.value(batch, row));
            self.present[index] += values.clone().count() as u64;
            match input.place {
                Place::Feature(at) => self.add_keys(index, batch.features[at].keys.iter().copied()),
                _ => self.add_keys(index, values),
            }
        }
        for (field, values) in chunk.batch.schema_ref().fields().iter().zip(chunk.batch.columns()) {
            if !field.data_type().is_null() {
                let count = (values.len() - values.logical_null_count()).max(1) as u64;
                let form = usize::from(field.data_type().is_nested());
                self.forms.entry(field.name().clone()).or_default()[form] += count;
            }
        }
        for (index, (feature, keys)) in schema.features().iter().zip(&batch.features).enumerate() {
            if batch.rows() as u64 >= ROWS_MIN && feature.weight_column().is_none() {
                self.doubts.entry(index).or_insert_with(|| doubt(keys, batch.rows()));
            }
        }
    }

    fn add_keys(&mut self, input: usize, keys: impl Iterator<Item = u64>) {
        for key in keys {
            if self.has_hundreds_of_values(input) {
                break;
            }
            self.keys[input].insert(key);
        }
    }

    pub(super) fn has_hundreds_of_values(&self, input: usize) -> bool {
        self.keys[input].len() >= ID_KEYS_MIN
    }

    fn has_one_value(&self, input: usize) -> bool {
        self.keys[input].len() == 1
    }

    fn is_sparse(&self, input: usize) -> bool {
        self.present[input] * SPARSE_ROWS < self.rows
    }

    /// Returns true if more rows may show that a sparse input has a high cardinality.
    pub(super) fn needs_more_values(&self) -> bool {
        (0..self.keys.len())
            .any(|input| self.is_sparse(input) && self.cardinality(input) < Cardinality::High)
    }

    fn cardinality(&self, input: usize) -> Cardinality {
        match self.keys[input].len() {
            0 | 1 => Cardinality::One,
            ID_KEYS_MIN.. => Cardinality::High,
            SPARSE_VALUES_MIN.. if self.is_sparse(input) => Cardinality::High,
            _ => Cardinality::Low,
        }
    }

    /// Returns the share of a column's values that are lists, maps or vectors, if it has a type.
    pub(super) fn nested_share(&self, column: &str) -> Option<f64> {
        self.forms.get(column).map(|&[plain, nested]| nested as f64 / (plain + nested) as f64)
    }

    pub(super) fn warnings<'a>(&'a self, schema: &'a Schema) -> impl Iterator<Item = String> {
        self.doubts.iter().filter_map(|(&index, &doubt)| {
            let problem = doubt?;
            let feature = &schema.features()[index];
            schema
                .checks(&feature.columns())
                .then(|| format!("feature {:?} {problem}", feature.name))
        })
    }
}

/// An input that has one value in the sample, but had more in a model's earlier data.
struct ConstantInput {
    index: usize,
    was_high: bool,
    /// The rows with the value before the search for another one, which reads them again.
    sampled_rows: u64,
}

impl ConstantInput {
    /// Returns the rows in which the search has found the value.
    fn rows(&self, tally: &InputTally) -> u64 {
        tally.present[self.index] - self.sampled_rows
    }
}

fn doubt(keys: &Keys, rows: usize) -> Option<&'static str> {
    let has_one_key = || keys.keys.iter().all(|key| *key == keys.keys[0]);
    if keys.weights.len() > rows / 2 && has_one_key() {
        return Some(
            "has objects with the same single field, whose name becomes its only key; to use the \
             field's value, name the column as COLUMN.FIELD",
        );
    }
    let lists = (0..rows).map(|row| keys.row(row));
    let mut repeated = BTreeMap::<u64, usize>::new();
    for list in lists.clone() {
        let end = [list.last_chunk(), list.first_chunk()]
            .into_iter()
            .flatten()
            .find(|[one, next]| one == next);
        end.into_iter().for_each(|[key, _]| *repeated.entry(*key).or_default() += 1);
    }
    let is_filled = lists.into_iter().all(|list| list.len() == keys.row(0).len() && list.len() > 2);
    (is_filled && repeated.values().any(|&count| count > rows / 3)).then_some(
        "has lists of one length that seem to be filled up with one value, which is trained like \
         any other; if it is padding, list it in `missing` of the schema's [[column]]",
    )
}

impl DataCheck {
    /// Returns the estimated share of the rows that meet the schema's condition.
    #[must_use]
    pub fn selected_share(&self) -> f64 {
        let inputs = &self.tally().inputs;
        inputs.rows.max(1) as f64 / inputs.rows_read.max(1) as f64
    }

    /// Returns how many of a thousand sampled rows have each input, if the sample can tell.
    #[must_use]
    pub fn presence(&self) -> Option<Vec<u16>> {
        let InputTally { rows, present, .. } = &self.tally().inputs;
        let share = |count: &u64| (count * PER_MILLE / rows) as u16;
        (*rows >= ROWS_MIN).then(|| present.iter().map(share).collect())
    }

    /// Compares the sample with the [presence](DataCheck::presence) of a model's earlier data.
    ///
    /// # Errors
    /// Fails if an input has vanished.
    pub fn require_presence(&self, usual: &[u16]) -> Result<()> {
        self.monitor.iter().for_each(|monitor| monitor.expect_presence(usual));
        let tally = self.tally();
        let InputTally { rows, present, .. } = &tally.inputs;
        // The sample may have read some rows twice.
        let rows = if tally.is_complete() { tally.rows.min(*rows) } else { *rows };
        for ((input, &present), &usual) in Input::all(&self.schema).iter().zip(present).zip(usual) {
            let overdue = rows * u64::from(usual) / PER_MILLE;
            if present == 0 && overdue >= VANISHED_VALUES && input.is_checked(&self.schema) {
                let percent = f64::from(usual) / 10.0;
                let how = format!(
                    "is missing in {rows} rows from all over the data, but {percent}% of the model's first data had it"
                );
                return Err(input.changed(&self.name, &how));
            }
        }
        Ok(())
    }

    /// Adds the sample to `known`, which has the highest cardinality of each input so far.
    pub fn update_cardinalities(&self, known: &mut Vec<Cardinality>) {
        let inputs = &self.tally().inputs;
        known.resize(inputs.keys.len(), Cardinality::One);
        for (index, cardinality) in known.iter_mut().enumerate() {
            *cardinality = inputs.cardinality(index).max(*cardinality);
        }
    }

    /// Compares the data with the cardinalities in a model's `earlier` data, and logs a note for
    /// each input that had a low one and now has one value.
    ///
    /// # Errors
    /// Fails if an input had a high cardinality and now has one value, or if the data cannot be
    /// read.
    pub fn require_cardinalities(&self, earlier: &[Cardinality]) -> Result<()> {
        let inputs = Input::all(&self.schema);
        let mut constants = Vec::new();
        for (index, (input, &earlier)) in inputs.iter().zip(earlier).enumerate() {
            let tally = &self.tally().inputs;
            if earlier > Cardinality::One
                && tally.has_one_value(index)
                && input.is_checked(&self.schema)
            {
                let was_high = earlier == Cardinality::High;
                constants.push(ConstantInput {
                    index,
                    was_high,
                    sampled_rows: tally.present[index],
                });
            }
        }
        self.retain_constant(&mut constants)?;
        for constant in constants {
            let input = &inputs[constant.index];
            let rows = constant.rows(&self.tally().inputs);
            let how = format!(
                "has the same value in {rows} rows from all over the data, but had {} in the \
                 model's earlier data",
                if constant.was_high { "many" } else { "several" }
            );
            if constant.was_high && rows >= VANISHED_VALUES {
                return Err(input.changed(&self.name, &how));
            }
            if rows >= ROWS_MIN {
                input.note(&self.name, how);
            }
        }
        Ok(())
    }

    /// Reads more splits, and removes the inputs that have a second value. For an input that had a
    /// high cardinality, it reads whole splits, and enough of them to prove a collapse.
    fn retain_constant(&self, constants: &mut Vec<ConstantInput>) -> Result<()> {
        if constants.is_empty() {
            return Ok(());
        }
        let encoder = self.encoder();
        let splits = spread(self.dataset.splits()?).into_iter().take(SEARCH_SPLITS);
        for (index, split) in splits.enumerate() {
            let needs_split = |constant: &ConstantInput| {
                index < SAMPLE_SPLITS
                    || (constant.was_high && constant.rows(&self.tally().inputs) < VANISHED_VALUES)
            };
            if !constants.iter().any(needs_split) {
                break;
            }
            let mut reader = SplitReader::open(self.dataset.clone(), &encoder, split)?;
            while self.sample(&encoder, &mut reader)?.is_some() {
                constants.retain(|constant| self.tally().inputs.has_one_value(constant.index));
                if !constants.iter().any(|constant| constant.was_high) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Adds the sample to `known`, which says for each feature whether it has lists. The few odd
    /// records of a stream do not count, because its reader skips them.
    ///
    /// # Errors
    /// Fails if files have lists for a feature that had single values.
    pub fn update_forms(&self, known: &mut BTreeMap<String, bool>, is_stream: bool) -> Result<()> {
        let inputs = self.schema.features().iter().zip(Input::all(&self.schema));
        for ((feature, input), (name, may_have_lists)) in inputs.zip(self.list_features()) {
            let share = match &feature.source {
                Source::Column { column, separator: None, .. } => {
                    self.tally().inputs.nested_share(column)
                }
                _ => Some(1.0),
            };
            let is_odd = is_stream && share.is_some_and(|share| share < LIST_SHARE_MIN);
            let has_lists = known.entry(name.into()).or_insert(may_have_lists && !is_odd);
            if !input.is_checked(&self.schema) {
                *has_lists |= may_have_lists || is_stream;
            } else if !*has_lists && may_have_lists && share.is_some() && !is_stream {
                let how = "has lists or objects, but the model was trained on single values";
                return Err(input.changed(&self.name, how));
            }
        }
        Ok(())
    }
}
