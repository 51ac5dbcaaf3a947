//! Checks that data suits its schema, before and during training.
//!
//! [`DataCheck::run`] checks the columns of every file and reads a bounded sample. One row can show
//! that a label has two classes or that a feature has a value, but only all rows can show the
//! opposite. Whatever the sample leaves open is therefore reported later, once the caller has
//! passed the remaining splits to [`DataCheck::observe`] or [`DataCheck::read_rest`] has read them.
//!
//! During training, an [`InputWatcher`] enforces the limits that the schema declares.

mod columns;
mod findings;
mod inputs;
mod limits;
pub(crate) mod printed_lists;
mod tally;
#[cfg(test)]
mod tests;
mod watcher;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use downpour_core::hash::salt;
use downpour_core::setting::Setting;
use downpour_features::encode::column::{Column, Scratch};
use downpour_features::{
    Encoded, Encoder, Error, LabelRule, Objective, Result, Schema, Source, Spec, Split,
};

use crate::split_reader::SplitReader;
use crate::{Dataset, encode_from_file};
use findings::Findings;
use limits::MissingLimit;
pub use tally::LargeValues;
use tally::Tally;
pub use watcher::InputWatcher;

/// Number of splits whose first rows are always read.
const SAMPLE_SPLITS: usize = 16;
/// Number of splits from which the length of lists is estimated, even in a single file.
const LIST_SPLITS: usize = 4;
/// Limits on the further rows and splits that are read before training while a question is open.
const SEARCH_ROWS: u64 = 1 << 18;
const SEARCH_SPLITS: usize = 256;
/// After training, a question that can only lead to a warning may cost this many rows for each row
/// that the process has read anyway.
const REST_ROWS_FACTOR: u64 = 10;
/// The number of malformed records that are logged one by one.
const LOGGED_MAX: usize = 100;

/// What data is used for, which decides what is checked and what is an error.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CheckOptions {
    /// True for training data. Other data may lack the column of sample weights, and its findings
    /// are only warnings.
    pub trains: bool,
    pub labels: LabelUse,
    /// Whether training data from which nothing can be learned gives a warning instead of an error.
    pub allow_unlearnable: bool,
    /// The share of nearby records in training data that may be malformed and skipped.
    pub max_malformed: f64,
}

/// How the labels of a schema are used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelUse {
    /// The model is trained with the loss that the schema defines.
    SchemaLoss,
    /// The caller computes the loss, and may not use the labels. A constant label is an error only
    /// if it sets `positive`, `threshold` or `objective` and is never positive.
    Custom,
    /// The labels are not used, and are not checked.
    Ignored,
}

impl CheckOptions {
    /// The default for training data.
    pub const TRAINING: Self = Self {
        trains: true,
        labels: LabelUse::Custom,
        allow_unlearnable: false,
        max_malformed: 0.0,
    };
    /// The default for validation and test data.
    pub const EVALUATION: Self = Self { trains: false, ..Self::TRAINING };
    /// For data that is only scored.
    pub const PREDICTION: Self = Self { labels: LabelUse::Ignored, ..Self::EVALUATION };
}

/// A dataset whose columns have been checked, and what is known about its rows so far.
pub struct DataCheck {
    dataset: Arc<dyn Dataset>,
    schema: Schema,
    options: CheckOptions,
    /// The first split of each file.
    files: Vec<Split>,
    /// Names the data in messages.
    name: String,
    weights_warning: Option<String>,
    row_bytes: u64,
    tally: Mutex<Tally>,
}

impl DataCheck {
    /// Opens a dataset with `open`, checks the columns of every file, and reads a sample that is
    /// spread over the data. `each` is called with every batch of the sample.
    ///
    /// # Errors
    /// Fails if a file lacks a column or has lists as text, if a sampled row is invalid, as
    /// [`DataCheck::warnings`] does, or with the error of a callback.
    pub fn run<E: From<Error>>(
        schema: &Schema,
        options: CheckOptions,
        open: impl Fn(&Schema) -> std::result::Result<Arc<dyn Dataset>, E>,
        mut each: impl FnMut(&Encoded) -> std::result::Result<(), E>,
    ) -> std::result::Result<Self, E> {
        if options.trains {
            schema.require_used_columns()?;
            MissingLimit::all(schema)?;
        }
        let mut dataset = open(schema)?;
        let splits = dataset.splits()?;
        let mut files = splits.clone();
        files.dedup_by(|next, first| next.file == first.file);
        let name = columns::name(&files);
        let mut weights_warning = None;
        let mut incomplete = columns::incomplete_files(&*dataset, schema, &files)?;
        if let (Some(column), false) = (&schema.spec().weight, options.trains) {
            let lacking = incomplete.iter().filter(|(_, absent)| absent.contains(&column.as_str()));
            let lacking = Vec::from_iter(lacking.map(|(split, _)| Split::clone(split)));
            if !lacking.is_empty() {
                weights_warning = (options.labels != LabelUse::Ignored).then(|| {
                    let name = columns::name(&lacking);
                    format!("{name}: no weight column {column:?}, so these rows have weight 1")
                });
                let unweighted = Schema::new(Spec { weight: None, ..schema.spec().clone() })?;
                dataset = columns::with_unit_weights(dataset, open(&unweighted)?, column, &lacking);
                let is_input = unweighted.columns().contains(column.as_str());
                incomplete.retain(|(_, absent)| is_input || absent[..] != [column.as_str()]);
            }
        }
        // The reader decides whether an absent column is an error, and knows how to explain it.
        for (split, _) in incomplete {
            if let Some(chunk) = dataset.open(split)?.next().transpose()? {
                encode_from_file(&Encoder::new(schema.clone()), &Arc::new(split.clone()), &chunk)?;
            }
        }
        let tally = Mutex::new(Tally::new(schema, &splits));
        let schema = schema.clone();
        let mut check =
            Self { dataset, schema, options, files, name, weights_warning, row_bytes: 0, tally };

        let splits = spread(splits);
        let encoder = check.encoder();
        let mut sampled = std::collections::HashSet::new();
        let mut rows = 0;
        let mut bytes = 0;
        for (index, split) in splits.iter().take(SAMPLE_SPLITS).enumerate() {
            // The histories of a file that is sorted by time grow toward its end.
            let has_lists = || check.list_features().iter().any(|&(_, is_list)| is_list);
            if sampled.insert(&split.file)
                || check.is_open()
                || check.schema.spec().condition.is_some()
                || (index < LIST_SPLITS && has_lists())
            {
                let mut reader = SplitReader::open(check.dataset.clone(), &encoder, split.clone())?;
                while let Some(batch) = check.sample(&encoder, &mut reader)? {
                    rows += batch.rows();
                    bytes += batch.bytes();
                    each(&batch)?;
                    if !reader.is_suspect() {
                        break;
                    }
                }
            }
        }
        check.row_bytes = (bytes / rows.max(1)) as u64;
        check.search(
            &splits[..splits.len().min(SEARCH_SPLITS)],
            |read| read >= SEARCH_ROWS,
            each,
        )?;
        check.warnings()?;
        Ok(check)
    }

    /// Returns the dataset. Unless it is for training, files without the column of sample weights
    /// are read with a weight of 1.
    #[must_use]
    pub fn dataset(&self) -> &Arc<dyn Dataset> {
        &self.dataset
    }

    #[must_use]
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    #[must_use]
    pub fn options(&self) -> CheckOptions {
        self.options
    }

    /// Returns the mean size of an encoded row in the sample, in bytes.
    #[must_use]
    pub fn row_bytes(&self) -> u64 {
        self.row_bytes
    }

    /// Counts a batch of [`crate::Batches`], which may be empty. Returns true if there may be new
    /// [warnings](DataCheck::warnings), as when all splits have been seen for the first time.
    pub fn observe(&self, batch: &Encoded) -> bool {
        let mut tally = self.tally();
        let was_complete = tally.is_complete();
        tally.add(batch);
        batch.finished.iter().for_each(|done| tally.finish(&done.split, done.rows));
        for problem in batch.finished.iter().flat_map(|done| &done.malformed) {
            if tally.malformed.insert(salt(problem)) && tally.malformed.len() <= LOGGED_MAX {
                tracing::warn!("skipped a malformed record: {problem}");
            }
        }
        !was_complete && tally.is_complete()
    }

    /// Says how many malformed records the observed batches have left out, if any.
    #[must_use]
    pub fn describe_malformed(&self) -> Option<String> {
        let count = self.tally().malformed.len();
        (count > 0)
            .then(|| format!("{}: this worker skipped {count} malformed record(s)", self.name))
    }

    /// Reads the splits that have not been seen, such as those of other workers, for as long as a
    /// question is open. It usually reads nothing. Unless the answer could be an error, it reads at
    /// most ten times the rows that it has seen. `each` is called with every batch.
    ///
    /// # Errors
    /// Fails if the data cannot be read, or with the error of `each`.
    pub fn read_rest<E: From<Error>>(
        &self,
        each: impl FnMut(&Encoded) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        if !self.is_open() {
            return Ok(());
        }
        let rows = self.tally().rows_seen.saturating_mul(REST_ROWS_FACTOR);
        let is_enough = |read| read >= rows && !self.findings(&self.tally()).is_fatal();
        self.search(&spread(self.dataset.splits()?), is_enough, each)
    }

    /// Returns the problems that the rows seen so far prove, as messages for the user.
    ///
    /// # Errors
    /// Fails if they prove that a model cannot learn from this training data.
    pub fn warnings(&self) -> Result<Vec<String>> {
        let tally = self.tally();
        let findings = self.findings(&tally);
        let mut problems = findings.unmatched_positives();
        if findings.has_misspelled_positive() {
            let reason = format!(
                "{}. List each spelling in `positive`, or list the others in `negative`",
                problems.join(". ")
            );
            return Err(Error::NoData { path: self.name.clone(), reason });
        }
        if self.options.trains {
            problems.extend(tally.inputs.warnings(&self.schema));
        }
        if tally.is_complete() && tally.rows > 0 && tally.rows_seen == 0 && self.options.trains {
            let reason =
                format!("none of {} rows meets the schema's `where`; correct it", tally.rows);
            return Err(Error::NoData { path: self.name.clone(), reason });
        }
        if tally.is_complete() && !findings.is_empty() {
            // A hint is not worth failing for.
            let present =
                self.files.first().and_then(|first| self.dataset.present(&first.file).ok());
            problems.extend(findings.describe(&present.unwrap_or_default()));
            if findings.is_fatal() {
                let reason = format!(
                    "the model cannot learn from this data: {}. To train anyway, use {}",
                    problems.join(". "),
                    Setting::AllowUnlearnable
                );
                return Err(Error::NoData { path: self.name.clone(), reason });
            }
        }
        let problems = problems.iter().map(|problem| format!("{}: {problem}", self.name));
        Ok(self.weights_warning.iter().cloned().chain(problems).collect())
    }

    /// Describes what the rows seen so far suggest but do not prove, if there is anything.
    #[must_use]
    pub fn open_questions(&self) -> Option<String> {
        let tally = self.tally();
        let findings = self.findings(&tally);
        let is_open = !tally.is_complete() && !findings.is_empty();
        is_open.then(|| format!("{}: in the rows read so far, {}", self.name, findings.summarize()))
    }

    /// Returns the name of each feature, and whether the types of its columns allow several keys in
    /// one row. That is assumed if they are unknown.
    #[must_use]
    pub fn list_features(&self) -> Vec<(&str, bool)> {
        let tally = self.tally();
        let is_nested = |column: &String| tally.inputs.nested_share(column) != Some(0.0);
        let is_list = |source: &Source| match source {
            Source::Column { column, separator, .. } => separator.is_some() || is_nested(column),
            Source::Bucket { .. } | Source::Cross { .. } => false,
        };
        let features = self.schema.features().iter().enumerate();
        features
            .map(|(index, feature)| {
                (feature.name.as_str(), is_list(&feature.source) && !self.schema.is_target(index))
            })
            .collect()
    }

    /// Returns the name and objective of each label. Unless the schema says otherwise, a label is
    /// binary if all its values so far are 0 or 1.
    #[must_use]
    pub fn objectives(&self) -> Vec<(String, Objective)> {
        let tally = self.tally();
        let labels = self.schema.labels().iter().zip(&tally.labels);
        let objectives = labels.map(|(label, seen)| {
            let is_binary = !seen.has_other_values || self.options.labels == LabelUse::SchemaLoss;
            let found = if is_binary { Objective::Binary } else { Objective::Regression };
            (label.name.clone(), label.implied_objective().unwrap_or(found))
        });
        objectives.collect()
    }

    /// Returns the inputs whose values are too large for a model that normalizes only the numbers
    /// in the columns `normalized`.
    #[must_use]
    pub fn large_values(&self, normalized: &[String]) -> Option<LargeValues> {
        self.tally().large_values(&self.schema, normalized)
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn findings<'a>(&'a self, tally: &'a Tally) -> Findings<'a> {
        Findings::new(&self.schema, self.options, tally)
    }

    /// Returns true if further rows could change the warnings.
    fn is_open(&self) -> bool {
        let tally = self.tally();
        let findings = self.findings(&tally);
        !tally.is_complete() && (!findings.is_empty() || findings.has_unmatched_positive())
    }

    /// Reads the unseen ones among `splits` until no question is open, or until `is_enough` accepts
    /// the number of rows read.
    fn search<E: From<Error>>(
        &self,
        splits: &[Split],
        is_enough: impl Fn(u64) -> bool,
        mut each: impl FnMut(&Encoded) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let encoder = self.encoder();
        let mut total = 0;
        let is_over = |total| !self.is_open() || is_enough(total);
        for split in splits.iter().filter(|split| !self.tally().has_seen(split)) {
            if is_over(total) {
                break;
            }
            let mut reader = SplitReader::open(self.dataset.clone(), &encoder, split.clone())?;
            while let Some(batch) = self.sample(&encoder, &mut reader)? {
                each(&batch)?;
                if is_over(total + reader.records) {
                    // The attempt to read one more chunk shows whether the split is complete.
                    if reader.read()?.is_some() {
                        return Ok(());
                    }
                    break;
                }
            }
            total += reader.records;
            self.tally().finish_sampled(split, reader.records);
        }
        Ok(())
    }

    fn encoder(&self) -> Arc<Encoder> {
        let mut schema = self.schema.clone();
        if self.options.trains {
            schema.max_malformed = Some(self.options.max_malformed);
        }
        Encoder::new(schema).into()
    }

    /// Counts the next chunk, and records the text of labels that have `positive` values.
    fn sample(&self, encoder: &Encoder, reader: &mut SplitReader) -> Result<Option<Encoded>> {
        let Some(chunk) = &reader.read()? else { return Ok(None) };
        printed_lists::refuse(&self.schema, &reader.split.file, chunk)?;
        let batch = reader.encode(chunk)?;
        let mut tally = self.tally();
        tally.add(&batch);
        tally.inputs.add(encoder.schema(), chunk, &batch);
        let labels = self.schema.labels();
        let mut scratch = Scratch::default();
        for (at, label) in labels.iter().enumerate() {
            let field = chunk.batch.schema_ref().fields().find(&label.column);
            let field = field.filter(|_| matches!(label.rule, LabelRule::OneOf { .. }));
            let column = field.map(|(at, field)| {
                Column::new(field, chunk.batch.column(at), encoder.rules(&label.column))
            });
            let Some(Ok(column)) = column else { continue };
            let rows = chunk.kept_in(&batch).enumerate().filter(|(_, is_kept)| *is_kept);
            for ((row, _), classes) in rows.zip(batch.labels.chunks(labels.len())) {
                let seen = &mut tally.labels[at];
                let is_positive = classes[at] == 1.0;
                match (column.text(row, &mut scratch), column.comparable(row)) {
                    (Ok(Some(text)), _) => seen.add_text(text, is_positive),
                    (Err(_), Ok(Some(x))) => seen.add_text(x.to_string().as_bytes(), is_positive),
                    _ => {}
                }
            }
        }
        Ok(Some(batch))
    }
}

/// Orders splits so that every prefix is spread over the data: the first, the last, the middle, the
/// quartiles, and so on. Sorted data then shows both of its ends at once.
pub(crate) fn spread(splits: Vec<Split>) -> Vec<Split> {
    let last = splits.len().saturating_sub(1);
    let mut numbered = Vec::from_iter(splits.into_iter().enumerate());
    numbered.sort_by_key(|(at, _)| (*at != 0 && *at != last, at.reverse_bits()));
    numbered.into_iter().map(|(_, split)| split).collect()
}
