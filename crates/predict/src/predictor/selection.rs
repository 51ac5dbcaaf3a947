//! Computes a retrieval model's vectors as recommendations do: each from the columns of its own
//! side, and the user's without the unknown items of a history. Its `score` follows from them.

use std::borrow::Cow;
use std::sync::Arc;

use arrow_array::{ArrayRef, NullArray, UInt32Array};
use arrow_schema::{DataType, Field};
use downpour_data::encode_from_file;
use downpour_features::{Chunk, Encoded, Split};
use downpour_model::signature::Side;

use super::candidates::{check_repetition, with_one_row};
use super::{Predictions, Predictor, Ready, SOURCE, Work};
use crate::fetch::{FetchedRows, block_on};
use crate::recommend::skippable_histories;
use crate::sides::vector_outputs;
use crate::{Column, Error, Report, Result, Tally, batch_of};

/// What the outputs that a caller wants need from a run. The default suits any scores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The side on which none of the outputs depends.
    left_out: Option<Side>,
    /// The index of the output `user`, if it is wanted.
    user: Option<usize>,
}

impl Selection {
    /// Returns true if only one vector is wanted. A run's other outputs are then meaningless.
    #[must_use]
    pub fn is_one_sided(self) -> bool {
        self.left_out.is_some()
    }

    /// Returns true if the outputs may depend on this column of `model`.
    #[must_use]
    pub fn needs(self, model: &Predictor, column: &str) -> bool {
        self.left_out.is_none_or(|side| model.signature().sides.get(column) != Some(&side))
    }
}

/// The runs for rows whose histories have unknown items.
pub(super) struct Selected<'a> {
    all: Ready<'a>,
    /// The rows without those items, if they had any. A single one stands for all rows.
    known: Option<Ready<'a>>,
    is_counted: bool,
}

impl Selected<'_> {
    pub(super) fn run(self, tally: Option<&mut Tally>) -> Result<Predictions> {
        let Self { all, known, is_counted } = self;
        let model = all.model;
        // This run comes first, because an error must leave the tally unchanged.
        let known = known.map(|rows| rows.run(None)).transpose()?;
        let mut predictions = all.run(tally.filter(|_| is_counted))?;
        if let Some((mut known, [user, item])) = known.zip(vector_outputs(model)) {
            let copies = predictions.rows / known.rows.max(1);
            let users = known.values.swap_remove(user).repeat(copies);
            if let Some(score) = model.score_of_vectors() {
                let width = model.outputs()[user].width.max(1);
                let pairs = users.chunks(width).zip(predictions.values[item].chunks(width));
                let scores =
                    pairs.map(|(user, item)| user.iter().zip(item).map(|(u, i)| u * i).sum());
                predictions.values[score] = scores.collect();
            }
            predictions.values[user] = users;
        }
        Ok(predictions)
    }
}

impl Predictor {
    /// Returns what the [outputs](Predictor::outputs) with these indices need.
    #[must_use]
    pub fn selection(&self, outputs: &[usize]) -> Selection {
        let Some([user, item]) = vector_outputs(self) else { return Selection::default() };
        let has_only =
            |vector: usize| !outputs.is_empty() && outputs.iter().all(|&at| at == vector);
        let left_out = match (has_only(user), has_only(item)) {
            (true, _) => Some(Side::Item),
            (_, true) => Some(Side::User),
            _ => None,
        };
        let selection = Selection { left_out, user: outputs.contains(&user).then_some(user) };
        // Rows need a column to be counted.
        match self.columns_for(selection).next() {
            Some(_) => selection,
            None => Selection { left_out: None, ..selection },
        }
    }

    /// Returns the raw columns that `selection` needs.
    pub fn columns_for(&self, selection: Selection) -> impl Iterator<Item = &Column> {
        self.columns().iter().filter(move |column| selection.needs(self, &column.name))
    }

    /// Encodes a chunk of `split` that has the [columns](Predictor::columns_for) of `selection`.
    ///
    /// # Errors
    /// Fails if one of those is absent or has an invalid value.
    pub fn encode_for(
        &self,
        selection: Selection,
        split: &Arc<Split>,
        chunk: &Chunk,
    ) -> Result<Encoded> {
        let blanked = selection.is_one_sided().then(|| self.blank_other_side(selection, chunk));
        let blanked = blanked.transpose()?;
        let chunk = blanked.as_ref().unwrap_or(chunk);
        let mut encoded = encode_from_file(&self.shared.encoder, split, chunk)?;
        if let Some(ids) = &self.ids {
            ids.fill(&mut encoded, |column| !selection.needs(self, column));
        }
        self.check(&encoded)?;
        Ok(encoded)
    }

    /// Returns `chunk` with missing values in the columns that `selection` does not need.
    fn blank_other_side(&self, selection: Selection, chunk: &Chunk) -> Result<Chunk> {
        let fields = chunk.batch.schema_ref().fields().iter().map(|field| Field::clone(field));
        let mut columns = Vec::from_iter(fields.zip(chunk.batch.columns().iter().cloned()));
        columns.retain(|(field, _)| selection.needs(self, field.name()));
        let nulls: ArrayRef = Arc::new(NullArray::new(chunk.batch.num_rows()));
        for column in self.columns().iter().filter(|column| !selection.needs(self, &column.name)) {
            columns.push((Field::new(&column.name, DataType::Null, true), nulls.clone()));
        }
        Ok(Chunk { batch: batch_of(columns)?, rows: chunk.rows.clone() })
    }

    /// Scores rows that were [encoded](Predictor::encode_for) for `selection`.
    ///
    /// # Errors
    /// See [`Predictor::run_and_count`].
    pub fn run_for(
        &self,
        selection: Selection,
        rows: Encoded,
        tally: Option<&mut Tally>,
    ) -> Result<Predictions> {
        block_on(self.fetch_selected(selection, rows, &[]))?.run(tally)
    }

    /// What depends only on the `repeated` columns and those that are left out is computed once.
    async fn fetch_selected(
        &self,
        selection: Selection,
        rows: Encoded,
        repeated: &[&str],
    ) -> Result<Selected<'_>> {
        let names = self.columns().iter().map(|column| column.name.as_str());
        let (equal, varying): (Vec<_>, Vec<_>) =
            names.partition(|name| repeated.contains(name) || !selection.needs(self, name));
        let is_of_item = |name: &&str| self.signature().sides.get(*name) == Some(&Side::Item);
        let has_score = !selection.is_one_sided() && self.score_of_vectors().is_some();
        // A second run keeps the tally the same with and without `user`.
        let known = if selection.user.is_none() && !has_score {
            None
        } else if rows.rows() > 1 && varying.iter().all(is_of_item) {
            self.fetch_known(&[&rows.select(self.schema(), &[0])]).await?
        } else {
            self.fetch_known(&[&rows]).await?
        };
        let all = self.fetch_sharing(rows, &equal).await?;
        Ok(Selected { all, known, is_counted: true })
    }

    /// Returns the index of the output `score`, if it must follow `user` in skipping unknown items.
    fn score_of_vectors(&self) -> Option<usize> {
        if !self.shared.graph.scores_vectors || skippable_histories(self).is_none() {
            return None;
        }
        self.outputs().iter().position(|output| output.name == "score")
    }

    /// Like [`Predictor::fetch`], but a retriever's `score` is the product of its vectors, as in
    /// [`Predictor::run_for`].
    ///
    /// # Errors
    /// See [`Predictor::fetch`].
    pub async fn fetch_scores<'a>(&'a self, batches: &[&'a Encoded]) -> Result<Ready<'a>> {
        let all = self.fetch(batches).await?;
        match self.score_of_vectors() {
            Some(_) => Box::pin(self.with_known_items(all, batches)).await,
            None => Ok(all),
        }
    }

    /// Like [`Predictor::fetch_scores`], for the `columns` of [`Predictor::run_for_user`].
    ///
    /// # Errors
    /// See [`Predictor::run_for_user`].
    pub async fn fetch_for_user(&self, columns: &[(Field, ArrayRef)]) -> Result<Ready<'_>> {
        let all = self.fetch_candidates(columns).await?;
        if self.score_of_vectors().is_none() || columns.iter().any(|(_, array)| array.is_empty()) {
            return Ok(all);
        }
        let sides = &self.signature().sides;
        let has_one_user = columns
            .iter()
            .all(|(field, array)| array.len() == 1 || sides.get(field.name()) == Some(&Side::Item));
        let mut users = columns.to_vec();
        if has_one_user {
            users.iter_mut().for_each(|(_, array)| *array = array.slice(0, 1));
        }
        let users = self.encode_repeated(Selection::default(), &users)?;
        Box::pin(self.with_known_items(all, &[&users])).await
    }

    async fn with_known_items<'a>(
        &'a self,
        all: Ready<'a>,
        users: &[&Encoded],
    ) -> Result<Ready<'a>> {
        let known = self.fetch_known(users).await?;
        let work = Work::Selected(Selected { all, known, is_counted: true }.into());
        Ok(Ready { model: self, work, fetched: self.shared.feed.start() })
    }

    /// Fetches `batches` without the unknown items of their histories, unless they have none.
    async fn fetch_known(&self, batches: &[&Encoded]) -> Result<Option<Ready<'_>>> {
        let Some((index, features)) = skippable_histories(self) else { return Ok(None) };
        let mut lookups = Vec::new();
        for batch in batches {
            let keys = features.iter().map(|&feature| batch.features[feature].keys.as_slice());
            lookups.extend(keys.map(|keys| (index, keys)));
        }
        let mut fetched = FetchedRows::default();
        self.fetch_rows(lookups.clone(), &mut fetched).await?;
        let is_known = |key: u64| self.has_row(index, key, &fetched);
        if lookups.iter().all(|(_, keys)| keys.iter().all(|&key| is_known(key))) {
            return Ok(None);
        }
        let mut known = Vec::new();
        for &batch in batches {
            let mut rows = batch.clone();
            for &feature in &features {
                rows.retain_keys(self.schema(), feature, is_known);
            }
            known.push(Cow::Owned(rows));
        }
        self.fetch_batches(known).await.map(Some)
    }

    /// Like [`Predictor::fetch_for_user`], for `selection`. The rows of one side are not counted,
    /// because the other side's values would seem to have vanished.
    ///
    /// # Errors
    /// See [`Predictor::run_for_user`].
    pub async fn fetch_columns(
        &self,
        selection: Selection,
        columns: &[(Field, ArrayRef)],
    ) -> Result<Ready<'_>> {
        if selection == Selection::default() {
            return self.fetch_for_user(columns).await;
        }
        let rows = self.encode_repeated(selection, columns)?;
        // Boxing keeps the future of every other request small.
        let repeated = with_one_row(columns);
        let mut selected = Box::pin(self.fetch_selected(selection, rows, &repeated)).await?;
        selected.is_counted = !selection.is_one_sided();
        let work = Work::Selected(selected.into());
        Ok(Ready { model: self, work, fetched: self.shared.feed.start() })
    }

    /// Encodes `columns`, of which those with one row apply to all rows.
    fn encode_repeated(
        &self,
        selection: Selection,
        columns: &[(Field, ArrayRef)],
    ) -> Result<Encoded> {
        let mut lengths = columns.iter().map(|(_, array)| array.len());
        let rows = lengths.find(|&length| length != 1).unwrap_or(1);
        check_repetition(columns, rows)?;
        let zeros = UInt32Array::from(vec![0; rows]);
        let mut repeated = columns.to_vec();
        for (_, array) in repeated.iter_mut().filter(|(_, array)| array.len() != rows) {
            *array = arrow_select::take::take(array.as_ref(), &zeros, None)
                .map_err(|error| Error::model(SOURCE, error))?;
        }
        let chunk = Chunk::new(batch_of(repeated)?, 1);
        self.encode_for(selection, &self.shared.split, &chunk)
    }

    /// Like [`Predictor::report`], without the features and scores that `selection` leaves out.
    #[must_use]
    pub fn report_for(&self, selection: Selection, tally: &Tally) -> Report {
        let mut report = self.report(tally);
        if selection.is_one_sided() {
            let features = self.schema().features();
            report.scores.clear();
            report.features.retain(|drift| {
                let columns = match features.iter().find(|feature| feature.name == drift.name) {
                    Some(feature) => feature.columns(),
                    None => vec![drift.name.trim_end_matches(" (number)")],
                };
                columns.iter().all(|column| selection.needs(self, column))
            });
        }
        report
    }
}
