//! Reads the training data of an export, to profile it and to count its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow_array::BooleanArray;
use arrow_select::filter::filter_record_batch;
use downpour_core::hash::mix64;
use downpour_core::setting::Setting;
use downpour_data::{Dataset, Files, Inventory, Listed, SplitReader, prefetching};
use downpour_features::drift::Profile;
use downpour_features::{Chunk, Encoded, Encoder, SamplingCheck, SamplingRate, Schema, Split};
use foldhash::HashSet;

use super::Options;
use super::deciding::{Reader, Selection};
use super::parts::Counts;
use crate::drift::{round_weights, with_novel_keys};
use crate::{Error, Predictions, Predictor, Result};

/// The approximate size of the sample, in rows.
const SAMPLE_ROWS: u64 = if cfg!(test) { 3000 } else { 50_000 };
/// The sample is drawn from at most this many rows, in splits spread evenly over the data.
const READ_ROWS_MAX: u64 = 2_000_000;
const READ_SPLITS_MAX: usize = 256;

pub(super) struct Data {
    files: Arc<Files>,
    sample: Vec<Encoded>,
    /// The rate of the schema's label, if the sample has that label.
    negative_sampling_rate: Option<SamplingRate>,
}

/// Returns an encoder that skips the malformed records, as the training may have done. If they are
/// the majority, the data is more likely the wrong one.
fn training_encoder(schema: &Schema) -> Arc<Encoder> {
    Encoder::new(schema.for_training(BTreeSet::new(), 0.5)).into()
}

impl Data {
    /// Opens `paths` and draws a random sample. Returns `None` for an empty list.
    pub(super) fn open(
        model: &Predictor,
        paths: Option<Vec<String>>,
        inventory: Inventory,
        options: &Options,
    ) -> Result<Option<Self>> {
        let unreadable = |cause: String| match options.data {
            Some(_) => Error::model(Setting::ExportData, cause),
            None => Error::model(
                "the training data",
                format!("{cause}; pass it as {}", Setting::ExportData),
            ),
        };
        match paths.ok_or_else(|| unreadable("the job did not record its path".into()))? {
            paths if paths.is_empty() => Ok(None),
            paths => match Self::read_weighted(model, &paths, inventory, options) {
                Ok(data) if data.sample.is_empty() => Err(unreadable("there are no rows".into())),
                read => read.map(Some).map_err(|error| unreadable(error.to_string())),
            },
        }
    }

    /// Opens `paths` with the columns that weigh their rows. Held-out data often lacks them.
    fn read_weighted(
        model: &Predictor,
        paths: &[String],
        inventory: Inventory,
        options: &Options,
    ) -> Result<Self> {
        let mut schema = model.shared.trained.for_profile();
        let mut listed = Listed::new(paths, &schema.spec().file, &[])?;
        listed.set_inventory(inventory);
        if options.data.is_none() {
            // The files were complete when they were trained.
            listed.accept_unfinished();
        }
        let files = listed.open(&schema)?;
        let has_column = |column: &&String| {
            files.files().all(|file| files.present(file).is_ok_and(|names| names.contains(column)))
        };
        if let Some(trained) = model.shared.features.schema()? {
            if let Some(column) = trained.spec().weight.as_ref().filter(has_column) {
                schema = schema.with_weight(column);
            }
            if let [label] = trained.labels()
                && label.negative_sampling_rate.is_some()
                && (options.is_sampled() || has_column(&&label.column))
            {
                schema = schema.with_optional_label(label);
            }
        }
        if options.sampled && schema.negative_sampling_rate().is_none() {
            let problem = "the schema has no `negative_sampling_rate`; omit the option";
            return Err(Error::model("`sampled`", problem));
        }
        Self::read(files.with_schema(&schema)?.into(), &schema, options)
    }

    /// Makes sampled data stand for complete data. Returns a warning if the given data does not
    /// look as it was declared.
    pub(super) fn correct_for_sampling(
        &mut self,
        model: &Predictor,
        options: &Options,
    ) -> Result<Option<String>> {
        let Some(rate) = self.negative_sampling_rate else { return Ok(None) };
        let mut outputs = model.outputs().iter();
        let corrected = outputs.position(|output| output.negative_sampling_rate.is_some());
        let mut check = SamplingCheck::default();
        for batch in &mut self.sample {
            if let Some(output) = corrected.filter(|_| options.data.is_some()) {
                let predictions = model.run(&[batch])?;
                for (&probability, &label) in predictions.values[output].iter().zip(&batch.labels) {
                    check.add(rate, probability, label);
                }
            }
            if options.is_sampled() {
                batch.weights.resize(batch.rows(), 1.0);
                for (weight, &label) in batch.weights.iter_mut().zip(&batch.labels) {
                    *weight *= rate.weight(label);
                }
            }
        }
        Ok(check.contradiction(options.is_sampled()).map(|evidence| {
            format!("{evidence}; for a valid drift profile, correct the export's `sampled` option")
        }))
    }

    fn read(files: Arc<Files>, schema: &Schema, options: &Options) -> Result<Self> {
        let encoder = training_encoder(schema);
        let all = files.splits()?;
        let count = all.len().min(READ_SPLITS_MAX);
        let splits = Vec::from_iter((0..count).map(|at| all[at * all.len() / count].clone()));
        // Splits can differ in size, so each contributes the same fraction of its rows.
        let rows = (files.summary().rows * count as u64 / all.len().max(1) as u64).max(1);
        let limit = |split: &Split| match split.rows {
            _ if rows <= READ_ROWS_MAX => u64::MAX,
            Some(own) => (own * READ_ROWS_MAX).div_ceil(rows),
            None => READ_ROWS_MAX / count as u64,
        };
        let read = rows.min(READ_ROWS_MAX);
        let mut drawn = 0;
        let mut sample = Vec::new();
        for (done, split) in (0..).zip(prefetching(files.clone(), splits)) {
            options.advance("sampled", done, count as u64, "splits")?;
            let mut left = limit(&split);
            let mut reader = SplitReader::open(files.clone(), &encoder, split.clone())?;
            while let Some(Chunk { batch, rows }) = reader.read()? {
                let mut draw = |_| {
                    drawn += 1;
                    left.checked_sub(1).inspect(|&rest| left = rest).is_some()
                        && mix64(drawn) % read < SAMPLE_ROWS
                };
                let chosen = Vec::from_iter(rows.iter().map(&mut draw));
                let rows =
                    rows.iter().zip(&chosen).filter(|pair| *pair.1).map(|pair| *pair.0).collect();
                let batch = filter_record_batch(&batch, &BooleanArray::from(chosen));
                let batch = batch.map_err(|error| Error::model(&split.file, error))?;
                if batch.num_rows() > 0 {
                    let encoded = reader.encode(&Chunk { batch, rows })?;
                    sample.extend((encoded.rows() > 0).then_some(encoded));
                }
                if left == 0 {
                    break;
                }
            }
        }
        Ok(Self { files, sample, negative_sampling_rate: schema.negative_sampling_rate() })
    }

    /// Counts how often each key occurs in all of the data, for the tables that features use.
    pub(super) fn count_keys(&self, model: &Predictor, options: &Options) -> Result<Counts> {
        let encoder = training_encoder(&model.shared.trained.for_profile());
        let splits = self.files.splits()?;
        let total = splits.len() as u64;
        let uses = model.shared.feed.lookups();
        let mut counts = Counts::new();
        for (done, split) in (0..).zip(prefetching(self.files.clone(), splits)) {
            options.advance("counted the keys of", done, total, "splits")?;
            let mut reader = SplitReader::open(self.files.clone(), &encoder, split)?;
            while let Some(chunk) = reader.read()? {
                let batch = model.with_computed_features(reader.encode(&chunk)?)?;
                for &(feature, table) in &uses {
                    let counts = counts.entry(model.tables[table].name.clone()).or_default();
                    for &key in &batch.features[feature].keys {
                        let count = counts.entry(key).or_default();
                        *count = count.saturating_add(1);
                    }
                }
            }
        }
        Ok(counts)
    }

    /// Adds the computed IDs to the sample, and the rows that decide them to `model`.
    pub(super) fn add_computed_features(
        &mut self,
        model: &mut Predictor,
        reader: &Reader,
    ) -> Result<()> {
        for stage in 0..model.stages().len() {
            let mut keys = BTreeMap::<usize, HashSet<u64>>::new();
            for (feature, table) in model.stages()[stage].lookups(&model.shared.feed) {
                let sampled = self.sample.iter().flat_map(|batch| &batch.features[feature].keys);
                keys.entry(table).or_default().extend(sampled.copied());
            }
            reader.read(Selection::Keys(keys), model)?;
            let stages = &model.stages()[..=stage];
            let extended = self.sample.drain(..).map(|batch| model.with_features_of(stages, batch));
            self.sample = extended.collect::<Result<_>>()?;
        }
        Ok(())
    }

    pub(super) fn sample(&self) -> &[Encoded] {
        &self.sample
    }

    /// Returns the distinct keys that the sample looks up in a table, in ascending order.
    pub(super) fn keys_of(&self, model: &Predictor, name: &str) -> Vec<u64> {
        let mut keys = Vec::new();
        for (feature, table) in model.shared.feed.lookups() {
            if model.tables[table].name == name {
                keys.extend(self.sample.iter().flat_map(|batch| &batch.features[feature].keys));
            }
        }
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Profiles the sample, which must have its computed features, and its scores.
    pub(super) fn profile(mut self, model: &Predictor) -> Result<Profile> {
        let scores = self.sample.iter().map(|batch| model.run(&[batch]));
        let mut scores = scores.collect::<Result<Vec<_>>>()?;
        let effective_rows = round_weights(&mut self.sample);
        let sampled_rows: usize = self.sample.iter().map(Encoded::rows).sum();
        let scale = self.files.summary().rows as f64 / sampled_rows as f64;
        let looked_up = model.shared.feed.lookups().into_iter();
        let tables = looked_up.map(|(feature, table)| (feature, &model.tables[table]));
        let novel = with_novel_keys(&self.sample, scale, &tables.collect());
        let mut lookups = model.tally();
        for batch in &novel {
            scores.push(model.run_and_count(&[batch], &mut lookups)?);
        }
        let values = Vec::from_iter(scores.iter().map(|scores| &scores.values[..]));
        let profile = Profile::clone(&model.profile).with_bins(&self.sample, &values);
        let count = |sample: &[Encoded], scores: &[Predictions]| {
            let mut tally = profile.tally();
            for (batch, scores) in sample.iter().zip(scores) {
                profile.count(&[batch], &[], &scores.values, &mut tally);
            }
            tally
        };
        let (scores, novel_scores) = scores.split_at(self.sample.len());
        let sample = count(&self.sample, scores);
        let novel = count(&novel, novel_scores);
        Ok(profile.with_counts(sample, novel, &lookups, effective_rows))
    }
}
