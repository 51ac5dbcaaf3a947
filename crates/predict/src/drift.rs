//! Prepares the sample from which an export's [`Profile`] is made.

use std::collections::BTreeMap;

use downpour_core::hash::mix64;
use downpour_features::drift::{Profile, key_counts};
use downpour_features::{Encoded, Schema};

use crate::Graph;
use crate::feed::feature_names;
use crate::table::Table;

/// Returns the profile of a model without training data.
pub(crate) fn empty_profile(schema: &Schema, graph: &Graph) -> Profile {
    let scores = graph.predictions.iter().enumerate().filter(|(_, output)| output.width == 1);
    let scores = scores.map(|(at, output)| (at, &output.name));
    Profile::empty(schema, feature_names(schema, graph), scores)
}

/// Returns `sample` with unseen keys in place of those that occur once. New data has about as many
/// unseen keys (Good, 1953, "The population frequencies of species").
///
/// Most keys that occur once in a small sample recur in the rest of the data, which is `scale`
/// times as large. No more keys can occur once in all of it than their table has rows. `tables` has
/// the table of each feature.
pub(crate) fn with_novel_keys(
    sample: &[Encoded],
    scale: f64,
    tables: &BTreeMap<usize, &Table>,
) -> Vec<Encoded> {
    let mut novel = sample.to_vec();
    for (&feature, table) in tables {
        let mut once = key_counts(sample, feature);
        once.retain(|&key, count| *count == 1 && table.contains(key));
        let novel_share = table.rows as f64 / (scale * once.len() as f64);
        let is_novel = |key: u64| {
            once.contains_key(&key) && mix64(!key) as f64 / u64::MAX as f64 <= novel_share
        };
        let keys = novel.iter_mut().flat_map(|batch| &mut batch.features[feature].keys);
        keys.filter(|key| is_novel(**key)).for_each(|key| *key = mix64(!*key));
    }
    novel
}

/// Replaces the sample weights by whole numbers with a mean of 1, as systematic resampling does.
/// Returns the effective size of the sample.
pub(crate) fn round_weights(sample: &mut [Encoded]) -> f64 {
    let rows = sample.iter().map(Encoded::rows).sum::<usize>() as f64;
    let total: f64 = sample.iter().flat_map(|batch| &batch.weights).copied().map(f64::from).sum();
    if total == 0.0 {
        sample.iter_mut().for_each(|batch| batch.weights.clear());
        return rows;
    }
    let mut remainder = 0.5;
    let mut squares = 0.0;
    for weight in sample.iter_mut().flat_map(|batch| &mut batch.weights) {
        remainder += f64::from(*weight) * rows / total;
        *weight = remainder.floor() as f32;
        squares += remainder.floor().powi(2);
        remainder = remainder.fract();
    }
    rows * rows / squares
}
