//! Finds the forms of the inputs in a sample, and compares them with those of a model.

use std::collections::{BTreeMap, BTreeSet};

use downpour_features::{
    Chunk, Encoded, Error, Keys, ParallelKind, Result, Schema, Source, TimeUnit, TimeUnits,
};

use super::DataCheck;

/// Fewer rows say too little about a column.
const ROWS_MIN: u64 = 100;
/// In a stream, a smaller share of lists is taken for malformed records.
const LIST_SHARE_MIN: f64 = 0.01;

/// Times have a unit if this share of them are recent in it. Counters pass through such values too.
const UNIT_SHARE_MIN: f64 = 0.99;

/// The forms of the inputs in the sampled rows.
#[derive(Debug, Default)]
pub(super) struct InputTally {
    rows_read: u64,
    /// The rows that meet the schema's condition.
    rows: u64,
    /// By column, the numbers of plain and of nested values.
    forms: BTreeMap<String, [u64; 2]>,
    /// The features that have had keys without weights.
    unweighted: BTreeSet<usize>,
    /// The features that have had a weight other than 1.
    weighted: BTreeSet<usize>,
    /// By feature, what the first sizable batch suggests to be wrong.
    doubts: BTreeMap<usize, Option<&'static str>>,
    /// By list of times, how many of its times and of its `now` are recent in each unit or in none.
    units: BTreeMap<String, BTreeMap<Option<TimeUnit>, u64>>,
}

impl InputTally {
    /// Counts a chunk, and the `batch` that `schema` has made of it.
    pub(super) fn add(&mut self, schema: &Schema, chunk: &Chunk, batch: &Encoded) {
        self.rows_read += chunk.rows.len() as u64;
        self.rows += batch.rows() as u64;
        for (field, values) in chunk.batch.schema_ref().fields().iter().zip(chunk.batch.columns()) {
            if !field.data_type().is_null() {
                let count = (values.len() - values.logical_null_count()).max(1) as u64;
                let form = usize::from(field.data_type().is_nested());
                self.forms.entry(field.name().clone()).or_default()[form] += count;
            }
        }
        for parallel in schema.parallel().iter().filter(|own| own.kind == ParallelKind::Time) {
            let counts = self.units.entry(schema.list_of(parallel).name.clone()).or_default();
            let rows = batch.times.chunks(schema.parallel_widths().0);
            // Padding is 0.
            for &time in rows.flat_map(|row| &row[parallel.span.clone()]).filter(|time| **time != 0)
            {
                *counts.entry(TimeUnit::of_recent(time)).or_default() += 1;
            }
        }
        for (index, (feature, keys)) in schema.features().iter().zip(&batch.features).enumerate() {
            if keys.weights.is_empty() && !keys.keys.is_empty() {
                self.unweighted.insert(index);
            } else if keys.weights.iter().any(|weight| weight.total_cmp(&1.0).is_ne()) {
                self.weighted.insert(index);
            }
            // Weighted lists and the actions of a history may well repeat a key.
            let may_repeat = feature.weight_column().is_some() || feature.along.is_some();
            if batch.rows() as u64 >= ROWS_MIN && !may_repeat {
                self.doubts.entry(index).or_insert_with(|| doubt(keys, batch.rows()));
            }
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

    /// Updates the features whose weights come from a map or a vector. A feature for which the
    /// sample has keys without weights is no longer one of them.
    pub fn update_maps(&self, maps: &mut BTreeSet<String>) {
        let tally = self.tally();
        for (index, feature) in self.schema.features().iter().enumerate() {
            if tally.inputs.unweighted.contains(&index) || feature.weight_column().is_some() {
                maps.remove(&feature.name);
            } else if tally.inputs.weighted.contains(&index) {
                maps.insert(feature.name.clone());
            }
        }
    }

    /// Fails if the sample has keys without weights for one of the trained `maps`.
    pub fn require_weights(&self, maps: &BTreeSet<String>) -> Result<()> {
        let tally = self.tally();
        let mut features = tally.inputs.unweighted.iter().map(|&at| &self.schema.features()[at]);
        let Some(feature) = features.find(|own| maps.contains(&own.name)) else { return Ok(()) };
        let reason = "these keys have no weights, but the model was trained on a map or a vector; \
                      pass one"
            .to_owned();
        Err(Error::Column { file: self.name.clone(), column: feature.name.clone(), reason })
    }

    /// Adds the checked lists of times to `known`, with the units that the sample shows. A unit
    /// that is known stays.
    pub fn update_time_units(&self, known: &mut TimeUnits) {
        let tally = self.tally();
        for name in self.schema.time_units().keys() {
            let counts = tally.inputs.units.get(name).into_iter().flatten();
            let total: u64 = counts.clone().map(|(_, count)| count).sum();
            let recent = counts.filter(|(unit, _)| unit.is_some());
            let is_unix = recent.clone().map(|(_, count)| count).sum::<u64>() as f64
                >= UNIT_SHARE_MIN * total as f64;
            let most = recent.max_by_key(|(_, count)| **count).filter(|_| is_unix);
            let unit = known.entry(name.clone()).or_default();
            *unit = unit.or_else(|| *most?.0);
        }
    }

    /// Fails if the times of the sample are in other units than the `trained` ones.
    pub fn require_time_units(&self, trained: &TimeUnits) -> Result<()> {
        let mut own = TimeUnits::new();
        self.update_time_units(&mut own);
        for (column, own) in own {
            if let (Some(own), Some(&Some(trained))) = (own, trained.get(&column))
                && own != trained
            {
                let reason = format!(
                    "the times seem to be in {}, but the model was trained on {} since 1970; \
                     convert them to that unit",
                    own.plural(),
                    trained.plural()
                );
                return Err(Error::Column { file: self.name.clone(), column, reason });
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
        let features = self.schema.features().iter();
        for (feature, (name, may_have_lists)) in features.zip(self.list_features()) {
            let share = match &feature.source {
                Source::Column { column, separator: None, .. } => {
                    self.tally().inputs.nested_share(column)
                }
                _ => Some(1.0),
            };
            let is_odd = is_stream && share.is_some_and(|share| share < LIST_SHARE_MIN);
            let has_lists = known.entry(name.into()).or_insert(may_have_lists && !is_odd);
            if !self.schema.checks(&feature.columns()) {
                *has_lists |= may_have_lists || is_stream;
            } else if !*has_lists && may_have_lists && share.is_some() && !is_stream {
                let reason = format!(
                    "feature {name:?} has lists or objects, but the model was trained on single \
                     values. The job keeps its position. If the change is intended, give its \
                     [[column]] `check = false` in the schema"
                );
                let column = feature.columns().join(", ");
                return Err(Error::Column { file: self.name.clone(), column, reason });
            }
        }
        Ok(())
    }
}
