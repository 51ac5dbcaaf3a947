//! Compares the inputs of a sample with those that a model was trained on.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use super::{DataCheck, SAMPLE_SPLITS, spread};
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
    #[inline]
    pub(super) fn value(self, batch: &Encoded, row: usize) -> Option<u64> {
        match self {
            Self::Feature(index) => {
                let keys = batch.features[index].row(row);
                let (&first, rest) = keys.split_first()?;
                // Lists that have collapsed to one key still differ in length.
                let others = rest.iter().copied().filter(|&key| key != first);
                Some(others.fold(first, u64::wrapping_add))
            }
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
    /// For each feature, its first [`ID_KEYS_MIN`] keys.
    keys: Vec<BTreeSet<u64>>,
}

impl InputTally {
    pub(super) fn new(schema: &Schema) -> Self {
        let present = vec![0; Input::all(schema).len()];
        Self {
            rows_read: 0,
            rows: 0,
            present,
            forms: BTreeMap::new(),
            doubts: BTreeMap::new(),
            keys: vec![BTreeSet::new(); schema.features().len()],
        }
    }

    /// Counts a chunk, and the `batch` that `schema` has made of it.
    pub(super) fn add(&mut self, schema: &Schema, chunk: &Chunk, batch: &Encoded) {
        self.rows_read += chunk.rows.len() as u64;
        self.rows += batch.rows() as u64;
        for (input, present) in Input::all(schema).iter().zip(&mut self.present) {
            *present +=
                (0..batch.rows()).filter_map(|row| input.place.value(batch, row)).count() as u64;
        }
        for (field, values) in chunk.batch.schema_ref().fields().iter().zip(chunk.batch.columns()) {
            if !field.data_type().is_null() {
                let count = (values.len() - values.logical_null_count()).max(1) as u64;
                let form = usize::from(field.data_type().is_nested());
                self.forms.entry(field.name().clone()).or_default()[form] += count;
            }
        }
        for (index, (feature, keys)) in schema.features().iter().zip(&batch.features).enumerate() {
            for &key in &keys.keys {
                if self.is_id(index) {
                    break;
                }
                self.keys[index].insert(key);
            }
            if batch.rows() as u64 >= ROWS_MIN && feature.weight_column().is_none() {
                self.doubts.entry(index).or_insert_with(|| doubt(keys, batch.rows()));
            }
        }
    }

    pub(super) fn is_id(&self, input: usize) -> bool {
        self.keys.get(input).is_some_and(|keys| keys.len() >= ID_KEYS_MIN)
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

    /// Adds the features that the sample shows to be IDs to `known`.
    ///
    /// # Errors
    /// Fails if a known ID has collapsed to one key, or if the data cannot be read.
    pub fn update_ids(&self, known: &mut BTreeSet<String>) -> Result<()> {
        let inputs = Input::all(&self.schema).into_iter().take(self.schema.features().len());
        for (index, input) in inputs.enumerate() {
            if self.tally().inputs.is_id(index) {
                known.insert(input.name.into());
            } else if known.contains(input.name)
                && input.is_checked(&self.schema)
                && let rows @ VANISHED_VALUES.. = self.rows_with_one_key(index)?
            {
                let how = format!(
                    "has the same value in {rows} rows from all over the data, but had hundreds in \
                     the model's earlier data"
                );
                return Err(input.changed(&self.name, &how));
            }
        }
        Ok(())
    }

    /// Reads whole splits while a feature has a single key. Returns 0 if it has several.
    fn rows_with_one_key(&self, feature: usize) -> Result<u64> {
        let has_one_key = || self.tally().inputs.keys[feature].len() == 1;
        let mut rows = 0;
        if has_one_key() {
            let encoder = self.encoder();
            for split in spread(self.dataset.splits()?).into_iter().take(SAMPLE_SPLITS) {
                let mut reader = SplitReader::open(self.dataset.clone(), &encoder, split)?;
                while let Some(batch) = self.sample(&encoder, &mut reader)? {
                    if !has_one_key() {
                        return Ok(0);
                    }
                    rows += batch.features[feature].keys.len().min(batch.rows()) as u64;
                }
            }
        }
        Ok(rows)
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
