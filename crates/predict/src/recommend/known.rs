//! Finds out which users and items a model knows, for every way to recommend.

use downpour_core::model::init::NormalSamples;
use downpour_core::model::item_set::{self, Counts};
use downpour_features::{Encoded, Feature, Pooling};
use downpour_model::signature::Side;
use serde::Serialize;

use super::rows::KeyRows;
use crate::feed::feature_names;
use crate::{Error, Predictor, Result};

/// A feature is worth a warning if more than this share of its keys are unseen.
const UNSEEN_SHARE_MAX: f64 = 0.5;
/// The number of items whose counts are fetched together.
const COUNTED_ITEMS: usize = 1 << 14;

/// How many of the items' keys of one feature have no row in the model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UnseenKeys {
    /// The name of the feature.
    pub feature: String,
    /// The number of keys of all items.
    pub keys: u64,
    /// The number of those without a row.
    pub unseen: u64,
}

impl UnseenKeys {
    /// Returns the share of unseen keys, from 0 to 1.
    #[must_use]
    pub fn share(&self) -> f64 {
        self.unseen as f64 / self.keys.max(1) as f64
    }

    /// Logs the share, as a warning if it is high.
    pub fn log(&self, model: &str) {
        let Self { feature, keys, unseen } = self;
        let text = format!(
            "model {model:?} has not seen {unseen} of the catalog's {keys} keys of feature \
             {feature:?}"
        );
        if self.share() > UNSEEN_SHARE_MAX {
            tracing::warn!("{text}; check that the training data writes them in the same way");
        } else {
            tracing::info!("{text}");
        }
    }
}

/// What a pass over the encoded items has shown.
#[derive(Default)]
pub(super) struct Survey {
    /// One for each feature, or empty before the first item.
    features: Vec<UnseenKeys>,
    /// The key of each item's ID, if the model has an item set.
    keys: Vec<Option<u64>>,
}

impl Survey {
    /// Adds items. `blank` is a row of missing values, whose keys are only stand-ins.
    pub(super) fn add(
        &mut self,
        model: &Predictor,
        items: &Encoded,
        blank: &Encoded,
    ) -> Result<()> {
        if self.features.is_empty() {
            let names = feature_names(model.schema(), &model.shared.graph).cloned();
            self.features =
                names.map(|feature| UnseenKeys { feature, ..Default::default() }).collect();
        }
        let mut lookups = Vec::from_iter(model.independent_lookups());
        lookups.dedup_by_key(|(feature, _)| *feature);
        let rows = KeyRows::of_batch(model, items, lookups.iter().copied())?;
        for (feature, table) in lookups {
            let stand_ins = blank.features[feature].row(0);
            let counted = &mut self.features[feature];
            for key in items.features[feature].keys.iter().filter(|key| !stand_ins.contains(key)) {
                counted.keys += 1;
                counted.unseen += u64::from(!rows.is_known(table, *key));
            }
        }
        if let Some(set) = ItemSet::of(model) {
            let ids = &items.features[set.feature];
            self.keys.extend((0..items.rows()).map(|row| ids.row(row).first().copied()));
        }
        Ok(())
    }

    pub(super) fn unseen(&self) -> impl Iterator<Item = &UnseenKeys> {
        self.features.iter().filter(|feature| feature.keys > 0)
    }

    pub(super) fn knows_nothing(&self) -> bool {
        self.unseen().map(|feature| feature.keys - feature.unseen).max() == Some(0)
    }

    /// Fails if a trained model knows no key of the column `id`, or no key at all.
    pub(super) fn check(&self, model: &Predictor, id: Option<&str>) -> Result<()> {
        for (index, table) in model.shared.feed.lookups() {
            let is_id = model
                .schema()
                .features()
                .get(index)
                .is_some_and(|feature| feature.columns() == id.as_slice());
            if let Some(UnseenKeys { feature, keys: keys @ 1.., unseen }) = self.features.get(index)
                && unseen == keys
                && (is_id || self.knows_nothing())
                && !model.tables[table].is_empty()
            {
                let problem = format!(
                    "model {:?} has seen none of its {keys} keys of feature {feature:?}; write \
                     them as the training data does, where 7 is not \"007\"",
                    model.job()
                );
                return Err(Error::model("the catalog", problem));
            }
        }
        Ok(())
    }

    /// Returns the items in descending order of their decayed counts, if the model has an item set.
    pub(super) fn by_popularity(&self, model: &Predictor) -> Result<Option<Vec<u32>>> {
        let Some(set) = ItemSet::of(model).filter(|_| !self.keys.is_empty()) else {
            return Ok(None);
        };
        let mut samples = NormalSamples::default();
        let mut rows = vec![Counts::default(); self.keys.len()];
        for (keys, rows) in self.keys.chunks(COUNTED_ITEMS).zip(rows.chunks_mut(COUNTED_ITEMS)) {
            let present = Vec::from_iter(keys.iter().flatten().copied());
            let found = KeyRows::fetch(model, vec![(set.counts, present.as_slice())])?;
            for (key, row) in keys.iter().zip(rows) {
                if let Some(key) = *key {
                    model.tables[set.counts].read(found.row(set.counts, key), &mut samples, row);
                }
            }
        }
        let counts = item_set::popularity(&rows);
        let mut items = Vec::from_iter(0..counts.len() as u32);
        items.sort_by(|&left, &right| counts[right as usize].total_cmp(&counts[left as usize]));
        Ok(Some(items))
    }
}

/// The item set of a retrieval model.
struct ItemSet {
    /// The feature with the item's ID.
    feature: usize,
    /// The table of that feature.
    embeddings: usize,
    /// The table of the items' counts.
    counts: usize,
}

impl ItemSet {
    fn of(model: &Predictor) -> Option<Self> {
        let table = |name: &str| model.tables.iter().position(|table| table.name == name);
        let feature = id_feature(model)?;
        let name = &model.schema().features()[feature].table;
        let counts = table(&item_set::counts_table(name))?;
        let embeddings = table(name)?;
        let has_counts = model.tables[counts].dim == Counts::default().len();
        has_counts.then_some(Self { feature, embeddings, counts })
    }
}

fn id_feature(model: &Predictor) -> Option<usize> {
    let column = model.signature().ids.get(&Side::Item)?;
    model.schema().features().iter().position(|feature| feature.columns() == [column])
}

/// Returns the user's lists of items, with their indices among the features.
pub(super) fn histories(model: &Predictor) -> Vec<(usize, &Feature)> {
    let features = model.schema().features();
    let Some(id) = id_feature(model) else { return Vec::new() };
    let is_of_user = |column: &&str| model.signature().sides.get(*column) == Some(&Side::User);
    let is_list = |feature: &Feature| {
        feature.max_len.is_some()
            || feature.pooling != Pooling::Sum
            || !model.shared.features.single_valued.contains(&feature.name)
    };
    let mut sharing = Vec::from_iter(features.iter().enumerate());
    sharing.retain(|(_, feature)| model.schema().uses_feature(&feature.name));
    sharing.retain(|(_, feature)| feature.along.is_none());
    sharing.retain(|&(index, feature)| index != id && feature.shares_keys_with(&features[id]));
    // Without an item set, a table with other single values may hold all kinds of keys.
    let has_items = ItemSet::of(model).is_some() || sharing.iter().all(|(_, other)| is_list(other));
    sharing
        .retain(|(_, other)| has_items && is_list(other) && other.columns().iter().all(is_of_user));
    sharing
}

/// Returns the table of the items, and the features from which unknown items are removed.
pub(crate) fn skippable_histories(model: &Predictor) -> Option<(usize, Vec<usize>)> {
    // A model that computes IDs may need its lists at their full length.
    let set = ItemSet::of(model).filter(|_| model.ids.is_none())?;
    let features = Vec::from_iter(histories(model).into_iter().map(|(index, _)| index));
    (!features.is_empty()).then_some((set.embeddings, features))
}

/// Removes the items without a row from the histories of `users`, where they would be noise.
pub(super) fn skip_unknown_items(model: &Predictor, users: &mut Encoded) -> Result<()> {
    let Some((table, features)) = skippable_histories(model) else { return Ok(()) };
    let rows = KeyRows::of_batch(model, users, features.iter().map(|&feature| (feature, table)))?;
    for index in features {
        users.retain_keys(model.schema(), index, |key| rows.is_known(table, key));
    }
    Ok(())
}

/// Returns for each of `users` whether the model can use any of its values. The rows must have no
/// values of items. `blank` is a row of missing values.
pub(super) fn are_usable(model: &Predictor, users: &Encoded, blank: &Encoded) -> Result<Vec<bool>> {
    let lookups = model.independent_lookups();
    let rows = KeyRows::of_batch(model, users, lookups.iter().copied())?;
    let width = blank.numbers.len();
    let is_usable = |row: usize| {
        let keys = |feature: usize| users.features[feature].row(row);
        let differs = |feature: usize| keys(feature) != blank.features[feature].row(0);
        // A model that computes its IDs has stand-ins for the item's, which must not count.
        let is_blank = !(0..users.features.len()).any(differs);
        let has_key = lookups.iter().any(|&(feature, table)| {
            let is_own = is_blank || differs(feature);
            is_own && keys(feature).iter().any(|&key| rows.is_known(table, key))
        });
        // A number with a stand-in is an ID.
        let mut numbers = users.numbers[row * width..].iter().zip(&blank.numbers);
        let is_index = |&feature: &usize| lookups.iter().all(|lookup| lookup.0 != feature);
        has_key
            || numbers.any(|(value, missing)| missing.is_nan() && !value.is_nan())
            || (model.ids.is_none() && model.shared.feed.key_inputs().filter(is_index).any(differs))
    };
    Ok((0..users.rows()).map(is_usable).collect())
}
