//! A model together with a catalog, and for a retrieval model the vector of every item.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow_array::{ArrayRef, NullArray, RecordBatch, UInt32Array};
use arrow_schema::{DataType, Field, Schema};
use downpour_core::model::init::NormalSamples;
use downpour_data::Catalog;
use downpour_model::signature::Side;
use foldhash::quality::FixedState;

use super::known::{self, Survey, UnseenKeys};
use super::rows::KeyRows;
use super::search::{self, BLOCK_ITEMS, Block, Hit, Query};
use super::slices::Share;
use super::towers::require_separable;
use crate::sides::vector_outputs;
use crate::{Encoded, Error, Predictions, Predictor, Result};

/// The catalog's column that orders the items for a user without any usable input.
pub(super) const POPULARITY: &str = "popularity";

/// Returns the items by descending value of their column [`POPULARITY`].
pub(super) fn by_popularity(column: &arrow_array::ArrayRef) -> Result<Vec<u32>> {
    Catalog::descending(column)
        .ok_or_else(|| in_catalog(format!("column {POPULARITY:?} must hold numbers")))
}

/// Answers [requests](super::Request) for one version of a model and of a catalog.
///
/// The model's columns that the catalog has belong to the item, and all others to the user. For a
/// retrieval model, that must agree with the sides in its signature.
#[derive(Clone)]
pub struct Index {
    pub(super) model: Arc<Predictor>,
    pub(super) catalog: Arc<Catalog>,
    /// The indices of the outputs `user` and `item`, if the model has them.
    pub(super) towers: Option<[usize; 2]>,
    /// `None` if this index has the vectors of all items.
    pub(super) share: Option<Share>,
    /// The vectors that it has, by the number of their block.
    parts: BTreeMap<usize, Part>,
    /// The items by [`POPULARITY`], or else by the counts of the model's item set.
    pub(super) popular: Option<Arc<[u32]>>,
    /// What the model knew of the items when the catalog was loaded.
    survey: Arc<Survey>,
    /// A retrieval model's inputs and outputs for a row of missing values.
    blank: (Encoded, Vec<Vec<f32>>),
}

/// The vectors of a block of items, and what they were computed from.
#[derive(Clone)]
struct Part {
    block: Arc<Block>,
    /// For each item, a hash of its keys, their rows and its numbers.
    fingerprints: Arc<[u64]>,
    /// The time of the oldest checkpoint that one of the vectors comes from.
    created_ms: u64,
}

impl Index {
    /// Checks the catalog against the model, and computes the vectors of a retrieval model.
    ///
    /// An item whose values and rows are as in `earlier` keeps its vector from there, until
    /// [`Index::refresh`] applies the new dense weights.
    ///
    /// # Errors
    /// Fails if the catalog has a bad value, none of the model's columns, or one of the user's.
    /// Also fails if the model knows none of its items.
    pub fn new(
        model: Arc<Predictor>,
        catalog: Arc<Catalog>,
        earlier: Option<&Self>,
    ) -> Result<Self> {
        Self::build(model, catalog, earlier, None)
    }

    /// Like [`Index::new`], but computes only the vectors of one server of a group. They all come
    /// from `model`, because older ones could make two copies of a slice find different items.
    ///
    /// # Errors
    /// Fails as [`Index::new`] does, or if a row is unavailable.
    pub fn in_group(
        model: Arc<Predictor>,
        catalog: Arc<Catalog>,
        earlier: Option<&Self>,
        share: Share,
    ) -> Result<Self> {
        Self::build(model, catalog, earlier, Some(share))
    }

    fn build(
        model: Arc<Predictor>,
        catalog: Arc<Catalog>,
        earlier: Option<&Self>,
        share: Option<Share>,
    ) -> Result<Self> {
        let unchanged = earlier.filter(|earlier| Arc::ptr_eq(&earlier.catalog, &catalog));
        let towers = vector_outputs(&model);
        let blank = (model.blank_rows(1)?, Vec::new());
        let survey = Arc::default();
        let mut index = Self {
            model,
            catalog,
            towers,
            share,
            parts: BTreeMap::new(),
            popular: None,
            survey,
            blank,
        };
        index.check_columns()?;
        if let Some(earlier) =
            earlier.filter(|earlier| earlier.model.has_interface_of(&index.model))
        {
            index.check_sides(earlier)?;
        }
        let surveyed =
            unchanged.filter(|earlier| index.succeeds(earlier) && !earlier.survey.knows_nothing());
        index.survey = match surveyed {
            Some(earlier) => earlier.survey.clone(),
            None => index.survey()?.into(),
        };
        // A rollback must succeed even if the catalog is newer than all that the model knows.
        if unchanged.is_none() {
            index.survey.check(&index.model, Some(index.catalog.id_column()))?;
        }
        index.popular = match (unchanged, index.catalog.column(POPULARITY)) {
            (Some(earlier), Ok(_)) => earlier.popular.clone(),
            (None, Ok(column)) => Some(by_popularity(index.catalog.items().column(column))?.into()),
            (_, Err(_)) => index.survey.by_popularity(&index.model)?.map(Arc::from),
        };
        if towers.is_none() {
            return Ok(index);
        }
        index.blank.1 = index.model.run(&[&index.blank.0])?.values;
        let earlier = earlier.filter(|earlier| {
            let is_current = earlier.model.version() == index.model.version();
            index.succeeds(earlier) && (index.share.is_none() || is_current)
        });
        for block in 0..index.len().div_ceil(BLOCK_ITEMS) {
            if index.share.as_ref().is_none_or(|share| share.holds(block)) {
                let part = index.part(block, earlier)?;
                index.parts.insert(block, part);
            }
        }
        Ok(index)
    }

    /// Searches those blocks of this index whose numbers pass `is_wanted`.
    pub(super) fn search(
        &self,
        queries: &[&Query],
        is_wanted: impl Fn(usize) -> bool,
    ) -> Vec<Vec<Hit>> {
        let parts = self.parts.iter().filter(|(block, _)| is_wanted(**block));
        let blocks = parts.map(|(block, part)| (&*part.block, block * BLOCK_ITEMS));
        let mut best = vec![Vec::new(); queries.len()];
        search::improve(blocks, queries, &mut best);
        best
    }

    fn survey(&self) -> Result<Survey> {
        let mut survey = Survey::default();
        for block in 0..self.len().div_ceil(BLOCK_ITEMS) {
            survey.add(&self.model, &self.encode(&self.items_of(block))?, &self.blank.0)?;
        }
        survey.unseen().for_each(|feature| feature.log(self.model.job()));
        Ok(survey)
    }

    /// Returns the unseen keys of each of the items' features, as of the catalog's load.
    pub fn unseen(&self) -> impl Iterator<Item = &UnseenKeys> {
        self.survey.unseen()
    }

    /// Returns the model.
    #[must_use]
    pub fn model(&self) -> &Arc<Predictor> {
        &self.model
    }

    /// Returns the catalog.
    #[must_use]
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// Returns the items in the order in which an unknown user gets them, unless it is arbitrary.
    #[must_use]
    pub fn popular(&self) -> Option<&[u32]> {
        self.popular.as_deref()
    }

    /// Returns when the oldest checkpoint behind any vector was taken, in Unix milliseconds.
    #[must_use]
    pub fn oldest_vector_ms(&self) -> u64 {
        self.parts.values().map(|part| part.created_ms).fold(self.model.created_ms(), u64::min)
    }

    /// Returns true if all vectors come from [`Index::model`].
    #[must_use]
    pub fn is_fresh(&self) -> bool {
        self.oldest_vector_ms() == self.model.created_ms()
    }

    /// Recomputes the oldest vectors for about `time`, or until all are fresh.
    ///
    /// # Errors
    /// Fails if a vector is not finite.
    pub fn refresh(&mut self, time: Duration) -> Result<()> {
        let started = Instant::now();
        let mut stale = Vec::from_iter(self.parts.keys().copied());
        stale.retain(|block| self.parts[block].created_ms < self.model.created_ms());
        stale.sort_by_key(|block| self.parts[block].created_ms);
        for block in stale {
            let part = self.part(block, None)?;
            self.parts.insert(block, part);
            if started.elapsed() >= time {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.catalog.items().num_rows()
    }

    pub(super) fn is_of_item(&self, column: &str) -> bool {
        self.catalog.items().column_by_name(column).is_some()
    }

    /// After a rollback or a fresh start, no vector of the other model may remain.
    fn succeeds(&self, earlier: &Self) -> bool {
        let [new, old] = [&self.model, &earlier.model];
        let is_same_network = new.shared.features.life == old.shared.features.life
            && new.shared.graph.template == old.shared.graph.template;
        is_same_network && (new.created_ms() > old.created_ms() || new.version() == old.version())
    }

    /// A column that moved between the item and the user would fail every client's requests.
    fn check_sides(&self, earlier: &Self) -> Result<()> {
        let mut names = self.model.columns().iter().map(|column| column.name.as_str());
        match names.find(|name| self.is_of_item(name) != earlier.is_of_item(name)) {
            None => Ok(()),
            Some(name) => Err(in_catalog(format!(
                "it has gained or lost the column {name:?}, which model {:?} reads; undo that, or \
                 restart the server",
                self.model.job()
            ))),
        }
    }

    fn check_columns(&self) -> Result<()> {
        let names = Vec::from_iter(self.model.columns().iter().map(|column| column.name.as_str()));
        if !names.iter().any(|name| self.is_of_item(name)) {
            return Err(in_catalog(format!(
                "it has none of the columns of model {:?}, which are: {}; rename those that \
                 describe items to match",
                self.model.job(),
                names.join(", ")
            )));
        }
        if self.towers.is_none() {
            return Ok(());
        }
        require_separable(&self.model)?;
        for name in names {
            let (state, vector, fix) =
                match (self.model.signature().sides.get(name), self.is_of_item(name)) {
                    (Some(Side::User), true) => {
                        ("has", "user", "leave out the columns that describe users")
                    }
                    (Some(Side::Item), false) => ("lacks", "item", "add that to the catalog"),
                    _ => continue,
                };
            return Err(in_catalog(format!(
                "it {state} the column {name:?}, on which the {vector}'s vector of model {:?} \
                 depends; {fix}",
                self.model.job()
            )));
        }
        Ok(())
    }

    /// Returns true if one side's vectors differ from those for missing values. A column has no
    /// side if it had no effect at the time of the export, but training can give it one.
    pub(super) fn has_moved(&self, output: usize, predictions: &Predictions) -> bool {
        let blank = &self.blank.1[output];
        let limit = 1e-4 * blank.iter().fold(1e-3, |largest, x| x.abs().max(largest));
        let differs = |vector: &[f32]| vector.iter().zip(blank).any(|(a, b)| (a - b).abs() > limit);
        predictions.values[output].chunks(blank.len()).any(differs)
    }

    /// Returns true if the model has inputs for the user, and can use none of their values.
    pub(super) fn is_unknown(&self, user: &Encoded) -> Result<bool> {
        let has_inputs = self.model.columns().iter().any(|column| !self.is_of_item(&column.name));
        Ok(has_inputs && known::are_usable(&self.model, user, &self.blank.0)? == [false])
    }

    fn items_of(&self, block: usize) -> Vec<u32> {
        let start = block * BLOCK_ITEMS;
        (start as u32..self.len().min(start + BLOCK_ITEMS) as u32).collect()
    }

    fn part(&self, block: usize, earlier: Option<&Self>) -> Result<Part> {
        let items = self.items_of(block);
        let encoded = self.encode(&items)?;
        let fingerprints = self.fingerprints(&encoded)?;
        let same_block = earlier.and_then(|earlier| earlier.parts.get(&block));
        if let Some(part) = same_block.filter(|part| part.fingerprints == fingerprints) {
            return Ok(part.clone());
        }
        // The last bits of a vector can depend on the other items of its run.
        let earlier = earlier.filter(|_| self.share.is_none());
        let mut created_ms = self.model.created_ms();
        let kept = Vec::from_iter(items.iter().zip(&*fingerprints).map(|(&item, &fingerprint)| {
            let position = self.catalog.position_in(&earlier?.catalog, item)? as usize;
            let part = earlier?.parts.get(&(position / BLOCK_ITEMS))?;
            (part.fingerprints[position % BLOCK_ITEMS] == fingerprint).then(|| {
                created_ms = created_ms.min(part.created_ms);
                part.block.vector(position % BLOCK_ITEMS)
            })
        }));
        let changed = items.iter().zip(&kept).filter(|(_, vector)| vector.is_none());
        let computed = self.vectors(&Vec::from_iter(changed.map(|(&item, _)| item)))?;
        let mut computed = computed.chunks(self.dim());
        let vectors = kept.into_iter().filter_map(|vector| vector.or_else(|| computed.next()));
        let block = Block::new(Vec::from_iter(vectors).concat(), self.dim()).into();
        Ok(Part { block, fingerprints, created_ms })
    }

    pub(super) fn dim(&self) -> usize {
        self.towers.map_or(1, |[_, item]| self.model.outputs()[item].width)
    }

    /// Computes the vectors of `items` with the current model, row-major.
    pub(super) fn vectors(&self, items: &[u32]) -> Result<Vec<f32>> {
        let Some([user, item]) = self.towers.filter(|_| !items.is_empty()) else {
            return Ok(Vec::new());
        };
        let mut predictions = self.model.run(&[&self.encode(items)?])?;
        if self.has_moved(user, &predictions) {
            return Err(in_catalog(format!(
                "the user's vector of model {:?} depends on one of its columns; leave out the \
                 columns that describe users",
                self.model.job()
            )));
        }
        let vectors = predictions.values.swap_remove(item);
        match vectors.iter().position(|x| !x.is_finite()) {
            None => Ok(vectors),
            Some(at) => Err(self.not_finite(items[at / self.dim()])),
        }
    }

    pub(super) fn not_finite(&self, item: u32) -> Error {
        let problem = format!("its result for item {} is not finite", self.id(item));
        Error::model(format!("model {:?}", self.model.job()), problem)
    }

    pub(super) fn id(&self, item: u32) -> serde_json::Value {
        let column = self.catalog.column(self.catalog.id_column());
        let id = column.map(|column| self.catalog.value(column, item)).unwrap_or_default();
        // An ID in a column of floats is whole, and requests name it as an integer.
        match id.as_f64() {
            Some(number) if id.is_f64() => (number as i64).into(),
            _ => id,
        }
    }

    /// Scores `items` for the one row of `user`, which has all of the model's columns.
    /// `retrieved` has a row for each item, and replaces some of those.
    pub(super) fn predict(
        &self,
        user: &RecordBatch,
        items: &[u32],
        retrieved: Option<&RecordBatch>,
    ) -> Result<Predictions> {
        let mut values = vec![Vec::new(); self.model.outputs().len()];
        for (block, items) in items.chunks(BLOCK_ITEMS).enumerate() {
            let retrieved = retrieved.map(|all| all.slice(block * BLOCK_ITEMS, items.len()));
            let own = self.item_columns(items)?;
            let sources = Vec::from_iter(retrieved.iter().chain([&own, user]));
            let columns = self.all_columns(items.len(), &sources);
            let scored = self.model.run_for_user(&columns, None)?;
            values.iter_mut().zip(scored.values).for_each(|(all, new)| all.extend(new));
        }
        Ok(Predictions { rows: items.len(), values })
    }

    /// Returns the values of `items` in those columns of the catalog that the model reads.
    fn item_columns(&self, items: &[u32]) -> Result<RecordBatch> {
        let all = self.catalog.items();
        let index = |name: &str| all.schema_ref().fields().find(name).map(|(index, _)| index);
        let columns = self.model.columns().iter().filter_map(|column| index(&column.name));
        let columns = all.project(&Vec::from_iter(columns)).map_err(in_catalog)?;
        let items = UInt32Array::from(items.to_vec());
        arrow_select::take::take_record_batch(&columns, &items).map_err(in_catalog)
    }

    /// Returns all of the model's columns. Each has missing values, unless one of `sources` has it.
    fn all_columns(&self, rows: usize, sources: &[&RecordBatch]) -> Vec<(Field, ArrayRef)> {
        let column = |name: &str| -> (Field, ArrayRef) {
            let given = sources.iter().find_map(|source| {
                let (index, field) = source.schema_ref().column_with_name(name)?;
                Some((field.clone(), source.column(index).clone()))
            });
            let field = || Field::new(name, DataType::Null, true);
            given.unwrap_or_else(|| (field(), Arc::new(NullArray::new(rows))))
        };
        self.model.columns().iter().map(|one| column(&one.name)).collect()
    }

    fn with_all_columns(&self, rows: usize, sources: &[&RecordBatch]) -> Result<RecordBatch> {
        let (fields, arrays): (Vec<_>, Vec<_>) =
            self.all_columns(rows, sources).into_iter().unzip();
        RecordBatch::try_new(Schema::new(fields).into(), arrays).map_err(in_catalog)
    }

    fn encode(&self, items: &[u32]) -> Result<Encoded> {
        let batch = self.with_all_columns(items.len(), &[&self.item_columns(items)?])?;
        self.model.encode_side(batch, |name| self.is_of_item(name)).map_err(|error| match error {
            Error::Data(downpour_features::Error::Value { row, column, reason, .. }) => {
                let id = items.get(row as usize - 1).map(|&item| self.id(item)).unwrap_or_default();
                in_catalog(format!("item {id}, column {column:?}: {reason}"))
            }
            error @ Error::Unavailable(_) => error,
            error => in_catalog(error),
        })
    }

    fn fingerprints(&self, encoded: &Encoded) -> Result<Arc<[u64]>> {
        let state = FixedState::default();
        let mut hashers = Vec::from_iter((0..encoded.rows()).map(|_| state.build_hasher()));
        let numbers = encoded.numbers.chunks(self.model.schema().numbers().len().max(1));
        for (hasher, numbers) in hashers.iter_mut().zip(numbers) {
            hasher.write(bytemuck::cast_slice(numbers));
        }
        let (times_width, floats_width) = self.model.schema().parallel_widths();
        for (hasher, times) in hashers.iter_mut().zip(encoded.times.chunks(times_width.max(1))) {
            times.hash(hasher);
        }
        let floats = encoded.parallel_floats.chunks(floats_width.max(1));
        for (hasher, floats) in hashers.iter_mut().zip(floats) {
            hasher.write(bytemuck::cast_slice(floats));
        }
        for keys in &encoded.features {
            for (hasher, range) in hashers.iter_mut().zip(keys.offsets.windows(2)) {
                let range = range[0] as usize..range[1] as usize;
                keys.keys[range.clone()].hash(hasher);
                hasher.write(bytemuck::cast_slice(keys.weights.get(range).unwrap_or_default()));
            }
        }
        let mut samples = NormalSamples::default();
        let mut lookups = self.model.shared.feed.lookups();
        // A group compares only the vectors of one version, whose rows are the same.
        lookups.retain(|_| self.share.is_none());
        let found = KeyRows::of_batch(&self.model, encoded, lookups.iter().copied())?;
        for (feature, index) in lookups {
            let table = &self.model.tables[index];
            let keys = &encoded.features[feature];
            let rows = Vec::from_iter(keys.keys.iter().map(|&key| found.row(index, key)));
            let mut rows = rows.into_iter();
            let mut floats = vec![0.0; table.dim];
            for (item, hasher) in hashers.iter_mut().enumerate() {
                for row in rows.by_ref().take(keys.row(item).len()) {
                    table.read(row, &mut samples, &mut floats);
                    hasher.write(bytemuck::cast_slice(&floats));
                }
            }
        }
        Ok(hashers.iter().map(std::hash::Hasher::finish).collect())
    }
}

fn in_catalog(problem: impl std::fmt::Display) -> Error {
    Error::model("the catalog", problem)
}
