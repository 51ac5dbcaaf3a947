//! Scores many candidates for one user, whose side is hashed, looked up and computed once.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use arrow_array::{ArrayRef, NullArray, RecordBatch, UInt32Array};
use arrow_schema::{DataType, Field, Schema};
use downpour_features::drift::Lookups;
use downpour_features::{Chunk, Encoded, Keys, Number, ParallelKind};
use parking_lot::Mutex;

use super::split::split;
use super::{Predictions, Predictor, Ready, SOURCE, Work, add_lookups, append_values};
use crate::fetch::{FetchedRows, block_on};
use crate::onnx::Files;
use crate::runtime::{Network, Port, Values};
use crate::{Error, Result, Tally};

/// How many ways to split a network are kept. Further requests run the whole network.
const SPLITS_MAX: usize = 4;
/// The largest accepted difference from the whole network. It is relative for results above 1.
const TOLERANCE: f32 = 1e-5;
/// How large the user's values may become when they are repeated for all rows.
const REPEATED_BYTES_MAX: usize = 64 << 20;
/// What an element of a list takes once it is encoded, whatever its type.
const ELEMENT_BYTES: usize = 16;

/// For each input of a network, whether all rows share it.
type Sides = Vec<bool>;

/// The splits of one network that requests have asked for.
#[derive(Default)]
pub(crate) struct Splits(Mutex<Vec<(Sides, Option<Arc<Parts>>)>>);

impl Clone for Splits {
    fn clone(&self) -> Self {
        Self(self.0.lock().clone().into())
    }
}

struct Parts {
    user: Network,
    rest: Network,
    boundary: Vec<String>,
    /// Whether the parts gave the results of the whole network for their first request.
    is_exact: OnceLock<bool>,
}

impl Parts {
    fn new(whole: &Network, sides: &Sides) -> Option<Arc<Self>> {
        let varying = whole.inputs().iter().zip(sides).filter(|(_, is_shared)| !**is_shared);
        let Files { model, data } = whole.files();
        let files = split(model, &Vec::from_iter(varying.map(|(port, _)| &*port.name)))?;
        let load = |model| Network::new(Files { model, data: data.clone() }).ok();
        Some(Arc::new(Self {
            user: load(files.user)?,
            rest: load(files.rest)?,
            boundary: files.boundary,
            is_exact: OnceLock::new(),
        }))
    }
}

impl Splits {
    fn get(&self, whole: &Network, sides: &Sides) -> Option<Arc<Parts>> {
        let mut splits = self.0.lock();
        if splits.len() < SPLITS_MAX && splits.iter().all(|(known, _)| known != sides) {
            splits.push((sides.clone(), Parts::new(whole, sides)));
        }
        let (_, parts) = splits.iter().find(|(known, _)| known == sides)?;
        parts.clone().filter(|parts| parts.is_exact.get() != Some(&false))
    }

    /// Splits `whole` in the ways of `other`, so that no request has to wait for that.
    pub(super) fn reserve_like(&self, whole: &Network, other: &Self) {
        let splits = other.0.lock().clone();
        for (sides, _) in splits.iter().filter(|(sides, _)| sides.len() == whole.inputs().len()) {
            self.get(whole, sides);
        }
    }
}

/// The encoded rows of one user.
pub(super) struct Candidates {
    first: Encoded,
    all: Encoded,
    /// For each feature, whether it is the user's.
    shared: Vec<bool>,
    /// For each number, whether it is the user's.
    shared_numbers: Vec<bool>,
}

impl Predictor {
    /// Scores `columns`. A column with one row is the user's, and applies to all rows.
    ///
    /// # Errors
    /// Fails if the user's values exceed 64 MiB when they are repeated for all rows. See also
    /// [`Predictor::encode`] and [`Predictor::run_and_count`].
    pub fn run_for_user(
        &self,
        columns: &[(Field, ArrayRef)],
        tally: Option<&mut Tally>,
    ) -> Result<Predictions> {
        block_on(self.fetch_for_user(columns))?.run(tally)
    }

    /// Like [`Predictor::fetch`], for the `columns` of [`Predictor::run_for_user`].
    pub(super) async fn fetch_candidates(
        &self,
        columns: &[(Field, ArrayRef)],
    ) -> Result<Ready<'_>> {
        let Some(candidates) = self.encode_for_user(columns)? else {
            return self.fetch_batches(Vec::new()).await;
        };
        self.fetch_encoded(candidates).await
    }

    /// Like [`Predictor::fetch`], for rows that all have the same values in the columns `users`.
    pub(crate) async fn fetch_sharing(&self, all: Encoded, users: &[&str]) -> Result<Ready<'_>> {
        if users.is_empty() || all.rows() < 2 {
            return self.fetch_batches(vec![Cow::Owned(all)]).await;
        }
        let first = all.select(self.schema(), &[0]);
        let (shared, shared_numbers) = self.made_of(users);
        self.fetch_encoded(Candidates { first, all, shared, shared_numbers }).await
    }

    /// Returns for each feature, and for each number, whether it needs no columns but `users`.
    fn made_of(&self, users: &[&str]) -> (Vec<bool>, Vec<bool>) {
        let schema = self.schema();
        let features = schema.features().iter().enumerate().map(|(index, feature)| {
            !schema.uses_feature(&feature.name)
                || schema.columns_with(index).iter().all(|name| users.contains(name))
        });
        let is_shared =
            |number: &Number| users.contains(&&*number.column) || !schema.uses_number(number);
        (features.collect(), schema.numbers().iter().map(is_shared).collect())
    }

    async fn fetch_encoded(&self, candidates: Candidates) -> Result<Ready<'_>> {
        if candidates.all.rows() == 1 || self.ids.is_some() {
            return self.fetch_batches(vec![Cow::Owned(candidates.all)]).await;
        }
        self.check(&candidates.all)?;
        let mut fetched = self.shared.feed.start();
        if self.needs_fetch() {
            let mut lookups = Vec::new();
            for (feature, table) in self.shared.feed.lookups() {
                lookups.push((table, candidates.first.features[feature].keys.as_slice()));
                if !candidates.shared[feature] {
                    lookups.push((table, candidates.all.features[feature].keys.as_slice()));
                }
            }
            self.fetch_rows(lookups, &mut fetched.rows).await?;
        }
        Ok(Ready { model: self, work: Work::Candidates(candidates.into()), fetched })
    }

    /// Returns `None` if there are no rows.
    fn encode_for_user(&self, columns: &[(Field, ArrayRef)]) -> Result<Option<Candidates>> {
        let rows =
            columns.iter().map(|(_, array)| array.len()).find(|&rows| rows != 1).unwrap_or(1);
        if rows == 0 {
            return Ok(None);
        }
        check_repetition(columns, rows)?;
        self.encode_candidates(columns, &with_one_row(columns), rows).map(Some)
    }

    pub(super) fn score_candidates(
        &self,
        candidates: &Candidates,
        fetched: &FetchedRows,
        tally: Option<&mut Tally>,
    ) -> Result<Predictions> {
        let rows = candidates.all.rows();
        let sides = self.shared.feed.shared_inputs(&candidates.shared, &candidates.shared_numbers);
        let mut lookups = vec![(0, 0); candidates.shared.len()];
        let results = self.run_candidates(candidates, fetched, &sides, &mut lookups);
        let predictions = self.predictions(
            rows,
            &results.map_err(|error| self.blame(error))?,
            crate::Output::predict,
        )?;
        if let Some(tally) = tally {
            self.profile.count(&[&candidates.all], &lookups, &predictions.values, tally);
        }
        Ok(predictions)
    }

    fn encode_candidates(
        &self,
        columns: &[(Field, ArrayRef)],
        users: &[&str],
        rows: usize,
    ) -> Result<Candidates> {
        let schema = self.schema();
        let (shared, shared_numbers) = self.made_of(users);
        // These columns are read for every row, for example as part of a cross with the item.
        let mut repeated = Vec::from_iter(schema.numbers().iter().map(|number| &*number.column));
        for (index, feature) in schema.features().iter().enumerate() {
            if !shared[index] || feature.weight_column().is_some() {
                repeated.extend(schema.columns_with(index));
            }
        }
        // The lists of a history must have equal lengths, so one is never repeated alone.
        for index in (0..shared.len()).filter(|&index| schema.has_parallel_columns(index)) {
            let names = schema.columns_with(index);
            if names.iter().any(|name| repeated.contains(name)) {
                repeated.extend(names);
            }
        }
        let invalid = |error| Error::model(SOURCE, error);
        let encode = |(fields, arrays): (Vec<Field>, Vec<ArrayRef>)| -> Result<Encoded> {
            let batch =
                RecordBatch::try_new(Schema::new(fields).into(), arrays).map_err(invalid)?;
            Ok(self.shared.encoder.encode(&self.shared.split, &Chunk::new(batch, 1))?)
        };
        let first_rows = columns
            .iter()
            .map(|(field, array)| (field.clone(), array.slice(0, array.len().min(1))));
        let first = encode(first_rows.unzip())?;
        let zeros = UInt32Array::from(vec![0; rows]);
        let all_rows = columns.iter().map(|(field, array)| -> Result<(Field, ArrayRef)> {
            Ok(if array.len() != 1 {
                (field.clone(), array.clone())
            } else if repeated.contains(&field.name().as_str()) {
                (field.clone(), arrow_select::take::take(array, &zeros, None).map_err(invalid)?)
            } else {
                (Field::new(field.name(), DataType::Null, true), Arc::new(NullArray::new(rows)))
            })
        });
        let mut all = encode(all_rows.collect::<Result<_>>()?)?;
        for feature in (0..shared.len()).filter(|&feature| shared[feature]) {
            let Keys { keys, weights, .. } = &first.features[feature];
            all.features[feature] = Keys {
                offsets: (0..=rows).map(|row| (row * keys.len()) as u32).collect(),
                keys: keys.repeat(rows),
                weights: weights.repeat(rows),
            };
        }
        let (times_width, floats_width) = schema.parallel_widths();
        for parallel in schema.parallel_inputs().filter(|parallel| shared[parallel.history]) {
            let span = &parallel.span;
            match parallel.kind {
                ParallelKind::Time => repeat_span(&first.times, &mut all.times, times_width, span),
                ParallelKind::Number | ParallelKind::Label => {
                    let floats = &mut all.parallel_floats;
                    repeat_span(&first.parallel_floats, floats, floats_width, span);
                }
            }
        }
        Ok(Candidates { first, all, shared, shared_numbers })
    }

    fn run_candidates(
        &self,
        candidates: &Candidates,
        fetched: &FetchedRows,
        sides: &Sides,
        lookups: &mut [Lookups],
    ) -> Result<Vec<Vec<f32>>> {
        let whole = |lookups: &mut [Lookups]| {
            self.run_pieces(&self.network, &[], candidates, fetched, lookups)
        };
        let Some(parts) = self.splits.get(&self.network, sides) else { return whole(lookups) };
        let results = self.run_parts(&parts, candidates, fetched, lookups);
        if parts.is_exact.get() == Some(&true) {
            return results;
        }
        let expected = whole(lookups)?;
        let is_close = |(a, b): (&f32, &f32)| {
            // The vector of a side that was left out may be NaN.
            (a - b).abs() <= TOLERANCE * b.abs().max(1.0) || (a.is_nan() && b.is_nan())
        };
        let results = results.ok().filter(|results| {
            let mut outputs = results.iter().zip(&expected);
            outputs.all(|(a, b)| a.len() == b.len() && a.iter().zip(b).all(is_close))
        });
        _ = parts.is_exact.set(results.is_some());
        // The first request gets the same bits as the later ones.
        Ok(results.unwrap_or(expected))
    }

    fn run_parts(
        &self,
        parts: &Parts,
        candidates: &Candidates,
        fetched: &FetchedRows,
        lookups: &mut [Lookups],
    ) -> Result<Vec<Vec<f32>>> {
        let rows = candidates.all.rows();
        let inputs = self.inputs_of(&parts.user, &candidates.first, &[], fetched, lookups)?;
        let boundary = parts.user.run::<f32>(1, inputs, &parts.boundary)?;
        for (keys, unseen) in &mut *lookups {
            *keys *= rows as u64;
            *unseen *= rows as u64;
        }
        self.run_pieces(&parts.rest, &boundary, candidates, fetched, lookups)
    }

    /// Runs `network` on all candidates. Its last inputs are one row each of `boundary`.
    fn run_pieces(
        &self,
        network: &Network,
        boundary: &[Vec<f32>],
        Candidates { all, shared, .. }: &Candidates,
        fetched: &FetchedRows,
        lookups: &mut [Lookups],
    ) -> Result<Vec<Vec<f32>>> {
        let mut results = Vec::new();
        let [mut totals, mut counts] = [(); 2].map(|()| vec![(0, 0); lookups.len()]);
        for piece in self.cost(network, shared).pieces(all) {
            let rows = piece.rows();
            let mut inputs = self.inputs_of(network, &piece, shared, fetched, &mut counts)?;
            inputs.extend(boundary.iter().map(|row| Values::Floats(row.repeat(rows))));
            append_values(&mut results, network.run(rows, inputs, &self.shared.graph.outputs)?);
            add_lookups(&mut totals, &mut counts);
        }
        // The user's part has counted the features that only it reads.
        lookups.iter_mut().zip(totals).for_each(|(known, total)| *known = total.max(*known));
        Ok(results)
    }

    /// Computes those inputs of `part` that are inputs of the whole network.
    fn inputs_of(
        &self,
        part: &Network,
        batch: &Encoded,
        shared: &[bool],
        fetched: &FetchedRows,
        lookups: &mut [Lookups],
    ) -> Result<Vec<Values>> {
        let index =
            |port: &Port| self.network.inputs().iter().position(|own| own.name == port.name);
        let inputs = part.inputs().iter().filter_map(index);
        let values =
            self.shared.feed.select(inputs, shared, &self.tables, fetched, &[batch], lookups);
        self.shared.damage.check()?;
        Ok(values)
    }
}

/// Returns the names of the columns whose one row applies to all rows.
pub(super) fn with_one_row(columns: &[(Field, ArrayRef)]) -> Vec<&str> {
    let users = columns.iter().filter(|(_, array)| array.len() == 1);
    users.map(|(field, _)| field.name().as_str()).collect()
}

/// Copies a part of `row` into all rows of a row-major matrix.
fn repeat_span<T: Copy>(row: &[T], matrix: &mut [T], width: usize, span: &Range<usize>) {
    for target in matrix.chunks_mut(width) {
        target[span.clone()].copy_from_slice(&row[span.clone()]);
    }
}

/// Fails if the columns with one row become too large when they are repeated for all `rows`.
pub(super) fn check_repetition(columns: &[(Field, ArrayRef)], rows: usize) -> Result<()> {
    let users = columns.iter().filter(|(_, array)| array.len() == 1);
    let bytes: usize = users.map(|(_, array)| row_bytes(array)).sum();
    if bytes.saturating_mul(rows.saturating_sub(1)) > REPEATED_BYTES_MAX {
        let problem = format!(
            "it exceeds {} MiB when its one row is repeated for {rows} items; shorten it, or score \
             fewer items",
            REPEATED_BYTES_MAX >> 20
        );
        return Err(Error::Request { field: "user".into(), problem });
    }
    Ok(())
}

/// Estimates the memory that each repetition of a column with one row needs.
fn row_bytes(array: &ArrayRef) -> usize {
    let data = array.to_data();
    let encoded: usize = data.child_data().iter().map(|list| list.len() * ELEMENT_BYTES).sum();
    encoded + data.get_slice_memory_size().unwrap_or_else(|_| data.get_buffer_memory_size())
}
