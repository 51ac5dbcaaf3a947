//! Divides the rows of an evaluation into slices (docs/reference/evaluation.md#slices).

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_core::setting::Setting;
use downpour_features::pool::PADDING_KEY;
use downpour_features::{Encoded, Schema, Spec};
use foldhash::{HashMap, HashSet};
use serde::Serialize;

use super::{Interval, Metrics, Ranking, intervals};
use crate::{Error, Result};

/// The most values of one column.
pub(super) const VALUES_MAX: usize = 1000;

/// Stands for a row's slice in one column.
pub type Code = u16;

const MISSING: Code = 0;
const SEEN: Code = 1;
const UNSEEN: Code = 2;

/// What to slice an evaluation by.
#[derive(Clone, Debug, Default)]
pub struct Slicing {
    /// Columns of the data, each value of which is a slice.
    pub columns: Vec<String>,
    /// Features, whose rows are divided by whether the model has an embedding for their key.
    pub features: Vec<String>,
}

impl Slicing {
    /// Makes the batches of `spec` have the values of the columns.
    ///
    /// # Errors
    /// Fails if `spec` is invalid.
    pub fn extend(&self, spec: &mut Spec) -> Result<()> {
        Ok(self.columns.iter().try_for_each(|column| spec.pass_through(column))?)
    }
}

/// The rows in which a column has one value, and their metrics.
#[derive(Clone, Debug, Serialize)]
pub struct Slice {
    /// The name of the column.
    pub column: String,
    /// `None` for the rows without a value.
    pub value: Option<String>,
    /// The number of rows.
    pub samples: u64,
    /// The metrics that the whole report has.
    pub metrics: Metrics,
    /// The 95% confidence intervals of those that have one.
    pub intervals: BTreeMap<String, Interval>,
    /// The index of the column, and the code of the value.
    #[serde(skip)]
    pub place: (usize, Code),
}

impl Slice {
    /// Adds the metrics at k, with `prefix` before their names.
    pub fn add_ranking(&mut self, ranking: &Ranking, prefix: &str) {
        for (name, value) in ranking.by_name() {
            let name = format!("{prefix}{name}");
            let interval = value.map(|value| intervals::of_share(value, ranking.effective_count()));
            self.intervals.extend(interval.map(|interval| (name.clone(), interval)));
            self.metrics.insert(name, value);
        }
    }
}

/// Gives each evaluated row a [`Code`] for its slice in each column.
pub struct Slicer {
    schema: Schema,
    columns: Vec<Column>,
}

struct Column {
    name: String,
    source: Source,
    /// The number of rows with each code.
    samples: Vec<u64>,
}

enum Source {
    /// The index of a passthrough column, and the code of each of its values.
    Values(usize, HashMap<Arc<[u8]>, Code>),
    Feature(usize),
}

impl Slicer {
    /// Creates a slicer for the batches of a schema that `slicing` has [extended](Slicing::extend).
    ///
    /// # Errors
    /// Fails if the schema lacks a column or a feature.
    pub fn new(schema: &Schema, slicing: &Slicing) -> Result<Self> {
        let mut columns = Vec::<Column>::new();
        let mut add = |name: String, source| {
            if columns.iter().all(|column| column.name != name) {
                columns.push(Column { name, source, samples: Vec::new() });
            }
        };
        for name in &slicing.columns {
            let index = schema.passthrough().iter().position(|own| own.column == *name);
            let index = index.ok_or_else(|| Error::usage(format!("no column {name:?} is read")))?;
            add(name.clone(), Source::Values(index, HashMap::default()));
        }
        for name in &slicing.features {
            add(format!("{name} in training"), Source::Feature(feature_for_unseen(schema, name)?));
        }
        Ok(Self { schema: schema.clone(), columns })
    }

    /// Returns the names of the columns in the report.
    #[must_use]
    pub fn columns(&self) -> Vec<String> {
        self.columns.iter().map(|column| column.name.clone()).collect()
    }

    /// Returns the codes of each column. `missing_keys` returns those of some keys for which the
    /// named table has no row.
    ///
    /// # Errors
    /// Fails if a column has too many values or a feature has a list, or as `missing_keys` does.
    pub fn add<E: From<Error>>(
        &mut self,
        batch: &Encoded,
        mut missing_keys: impl FnMut(&str, &[u64]) -> std::result::Result<Vec<u64>, E>,
    ) -> std::result::Result<Vec<Vec<Code>>, E> {
        let mut all = Vec::new();
        for Column { name, source, samples } in &mut self.columns {
            let codes = match source {
                Source::Values(index, known) => {
                    let values = batch.passthrough.chunks(self.schema.passthrough().len());
                    let code = |row: &[_]| code_of(name, Option::as_ref(&row[*index]), known);
                    values.map(code).collect::<Result<Vec<_>>>()?
                }
                Source::Feature(index) => {
                    let feature = &self.schema.features()[*index];
                    let keys = single_keys(&feature.name, batch, *index)?;
                    let distinct =
                        Vec::from_iter(HashSet::from_iter(keys.iter().flatten().copied()));
                    let missing = HashSet::from_iter(missing_keys(&feature.table, &distinct)?);
                    let code = |key: u64| if missing.contains(&key) { UNSEEN } else { SEEN };
                    keys.into_iter().map(|key| key.map_or(MISSING, code)).collect()
                }
            };
            for code in codes.iter().copied().map(usize::from) {
                samples.resize(samples.len().max(code + 1), 0);
                samples[code] += 1;
            }
            all.push(codes);
        }
        Ok(all)
    }

    /// Returns each slice that has rows, still without metrics.
    #[must_use]
    pub fn slices(&self) -> Vec<Slice> {
        let mut slices = Vec::new();
        for (index, column) in self.columns.iter().enumerate() {
            let mut values: Vec<(String, Code)> = match &column.source {
                Source::Values(_, known) => {
                    known.iter().map(|(own, &code)| (text(own), code)).collect()
                }
                Source::Feature(_) => vec![("seen".into(), SEEN), ("unseen".into(), UNSEEN)],
            };
            // Numbers are sorted by their values, and before all other texts.
            let number = |text: &str| {
                text.parse().ok().filter(|x: &f64| !x.is_nan()).unwrap_or(f64::INFINITY)
            };
            values.sort_by(|a, b| number(&a.0).total_cmp(&number(&b.0)).then_with(|| a.cmp(b)));
            let values = values.into_iter().map(|(value, code)| (Some(value), code));
            for (value, code) in values.chain([(None, MISSING)]) {
                let samples = column.samples.get(usize::from(code)).filter(|&&rows| rows > 0);
                slices.extend(samples.map(|&samples| Slice {
                    column: column.name.clone(),
                    value,
                    samples,
                    metrics: Metrics::new(),
                    intervals: BTreeMap::new(),
                    place: (index, code),
                }));
            }
        }
        slices
    }
}

/// Returns the index of a feature that [`Slicing::features`] names.
///
/// # Errors
/// Fails if the schema has no such feature.
pub fn feature_for_unseen(schema: &Schema, name: &str) -> Result<usize> {
    let names = Vec::from_iter(schema.features().iter().map(|feature| feature.name.as_str()));
    names.iter().position(|&own| own == name).ok_or_else(|| {
        let setting = Setting::Named("unseen");
        Error::usage(format!("{setting} names '{name}', but the schema's features are {names:?}"))
    })
}

fn code_of(
    column: &str,
    value: Option<&Arc<[u8]>>,
    known: &mut HashMap<Arc<[u8]>, Code>,
) -> Result<Code> {
    let Some(value) = value.filter(|value| !value.is_empty()) else { return Ok(MISSING) };
    if let Some(&code) = known.get(value) {
        return Ok(code);
    }
    if known.len() == VALUES_MAX {
        let [slices, unseen] = ["slices", "unseen"].map(Setting::Named);
        return Err(Error::usage(format!(
            "{slices} names '{column}', which has more than 1,000 values; add a column that groups \
             them, or for new IDs pass the feature as {unseen}"
        )));
    }
    let code = known.len() as Code + 1;
    known.insert(value.clone(), code);
    Ok(code)
}

fn single_keys(name: &str, batch: &Encoded, feature: usize) -> Result<Vec<Option<u64>>> {
    let key = |row| match batch.features[feature].row(row) {
        [] | [PADDING_KEY] => Ok(None),
        [key] => Ok(Some(*key)),
        _ => Err(Error::usage(format!(
            "{} names '{name}', which has several values in a row; name a feature with one, such \
             as the ID of the user or the item",
            Setting::Named("unseen")
        ))),
    };
    (0..batch.rows()).map(key).collect()
}

/// Escapes the bytes that are not UTF-8, so that different values stay different.
fn text(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks.flat_map(|own| [own.valid().into(), own.invalid().escape_ascii().to_string()]).collect()
}
