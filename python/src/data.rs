//! Schemas, hashing and reading, none of which needs a cluster.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

use downpour_data::profile::{Profile, Scan};
use downpour_data::{
    EpochBatches, EpochOptions, RowOrder, SplitOrder, Unlabeled, open_all_columns, permutation,
    read_epoch,
};
use downpour_engine::batch::PADDING_KEY;
use downpour_engine::{CancellationToken, CheckOptions, DataCheck, Source as _};
use downpour_features::{Encoded, Salt};
use numpy::PyArrayMethods as _;
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;
use serde_json::json;

use crate::arrays::{Array, KeysIn, array, key_array, to_slice, to_vec};
use crate::error::{raise, usage};
use crate::signature::Signature;
use crate::spec::variant_name;
use crate::wait::{Local, wait};

/// A Parquet file in memory, whose name is a valid path for as long as this object lives.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Frame(downpour_data::Frame);

#[pymethods]
impl Frame {
    #[new]
    fn new(digest: u64, parquet: PyBackedBytes) -> Self {
        Self(downpour_data::Frame::new(digest, parquet))
    }

    fn name(&self) -> &str {
        self.0.name()
    }
}

/// One input. Its files are listed and checked once, however often it is read.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Paths(
    pub(crate) Local<downpour_engine::Paths>,
    pub(crate) Option<CancellationToken>,
);

impl Drop for Paths {
    /// Ends the wait for a stream that Ctrl-C has interrupted.
    fn drop(&mut self) {
        self.1.iter().for_each(CancellationToken::cancel);
    }
}

impl Paths {
    pub(crate) fn get(&self, py: Python<'_>) -> PyResult<downpour_engine::Paths> {
        self.0.get(py).map(|paths| downpour_engine::Paths::clone(paths))
    }
}

#[pymethods]
impl Paths {
    #[new]
    fn new(paths: Vec<String>, versions: Vec<u64>) -> Self {
        Self(Local::new(downpour_engine::Paths::new(paths).at_versions(versions)), None)
    }

    fn versions(&self, py: Python<'_>) -> PyResult<Vec<u64>> {
        let paths = self.get(py)?;
        wait(py, move || paths.versions())
    }

    /// Returns the numbers of rows from all over the data, with NaN for a missing value.
    fn sample_numbers<'py>(&self, py: Python<'py>, schema: &Schema) -> PyResult<Array<'py, f32>> {
        let schema = schema.0.clone();
        let paths = self.get(py)?;
        Ok(array(py, wait(py, move || paths.sample_numbers(&schema))?))
    }
}

/// A sparse feature of a schema.
#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct Feature {
    name: String,
    table: String,
    dim: u32,
    pooling: String,
    max_len: Option<u32>,
    hashed: bool,
    weighted: bool,
    keep: String,
    along: Option<usize>,
}

/// The name, the kind, the history, the start and the end of a parallel column, and whether it is
/// the time of its row.
type Parallel<'a> = (&'a str, String, &'a str, usize, usize, bool);

impl From<&downpour_features::Feature> for Feature {
    fn from(feature: &downpour_features::Feature) -> Self {
        let (hashed, weighted) = match &feature.source {
            downpour_features::Source::Column { hash, weights, .. } => {
                (hash.is_some(), weights.is_some())
            }
            _ => (true, false),
        };
        Self {
            name: feature.name.clone(),
            table: feature.table.clone(),
            dim: feature.dim,
            pooling: variant_name(feature.pooling),
            max_len: feature.max_len,
            hashed,
            weighted,
            keep: variant_name(feature.keep),
            along: feature.along,
        }
    }
}

#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Schema(pub(crate) downpour_features::Schema);

#[pymethods]
impl Schema {
    #[staticmethod]
    fn load(py: Python<'_>, path: std::path::PathBuf) -> PyResult<Self> {
        wait(py, move || Ok(Self(downpour_features::Schema::load(path)?)))
    }

    #[staticmethod]
    fn from_json(py: Python<'_>, text: &str) -> PyResult<Self> {
        let spec = serde_json::from_str::<serde_json::Value>(text).and_then(serde_json::from_value);
        let spec = spec.map_err(|error| usage(format!("schema: {error}")));
        raise(py, spec.and_then(|spec| Ok(Self(downpour_features::Schema::new(spec)?))))
    }

    /// Returns the schema that `psctl data inspect` suggests, and what the user should check.
    #[staticmethod]
    fn infer(
        py: Python<'_>,
        paths: Vec<String>,
        labels: Option<Vec<String>>,
        base: &Self,
    ) -> PyResult<(Self, Vec<String>)> {
        let base = base.0.spec().clone();
        wait(py, move || {
            let files = open_all_columns(&paths, &base.file)?;
            let threads = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
            let scan = Scan { threads, sample_rows: None };
            let profile = scan.run(&files, &Profile::new(&base.missing), |_| {})?.statistics;
            let suggestion = match labels {
                Some(labels) if labels.is_empty() => profile.suggest_unlabeled(&base)?,
                labels => profile.suggest(&labels.unwrap_or_default(), &base)?,
            };
            let mut notes = suggestion.notes;
            notes.extend(profile.warnings());
            Ok((Self(downpour_features::Schema::parse(&suggestion.text)?), notes))
        })
    }

    /// Returns the names of all columns that the schema reads, in sorted order.
    fn columns(&self) -> Vec<&str> {
        self.0.columns().into_iter().collect()
    }

    /// Returns the columns that the schema reads in training or for predictions.
    fn all_columns(&self) -> Vec<&str> {
        let mut columns = self.0.columns();
        columns.extend(self.0.features().iter().flat_map(downpour_features::Feature::columns));
        columns.extend(self.0.parallel().iter().map(|parallel| parallel.column.as_str()));
        columns.into_iter().collect()
    }

    /// Returns those of all columns that any file in `paths` has.
    fn columns_in(&self, py: Python<'_>, paths: Vec<String>) -> PyResult<Vec<String>> {
        let schema = Self(self.0.clone());
        wait(py, move || {
            let found = Unlabeled::present(
                &paths,
                &schema.0,
                &schema.0.spec().file,
                &schema.all_columns(),
            )?;
            Ok(found.into_iter().map(String::from).collect())
        })
    }

    /// Returns the features whose values have the same rows as those of the feature at `index`,
    /// except those that only accompany a history.
    fn sharing_keys_with(&self, index: usize) -> Vec<&str> {
        let own = self.0.features().get(index);
        let all = self.0.features().iter().filter(|feature| feature.along.is_none());
        let sharing = all.filter(|other| own.is_some_and(|own| own.shares_keys_with(other)));
        sharing.map(|feature| feature.name.as_str()).collect()
    }

    /// Returns the inputs that need no other columns than these.
    fn select(&self, py: Python<'_>, columns: Vec<String>) -> PyResult<Self> {
        let selected = self.0.select(&Vec::from_iter(columns.iter().map(String::as_str)));
        raise(py, selected.map(Self).map_err(Into::into))
    }

    /// Returns this schema with the lengths of the number columns that are lists in `paths`.
    fn with_list_lengths(&self, py: Python<'_>, paths: &Paths) -> PyResult<Self> {
        let schema = self.0.clone();
        let paths = paths.get(py)?;
        wait(py, move || Ok(Self(paths.with_list_lengths(schema)?)))
    }

    /// Returns the signature of a retrieval model with these features and numbers.
    fn retriever(&self, user: Vec<String>, item: Vec<String>) -> Signature {
        let [user, item] =
            [&user, &item].map(|names| Vec::from_iter(names.iter().map(String::as_str)));
        Signature(downpour_engine::Signature::retriever(&self.0, &user, &item))
    }

    /// Returns the settings, in the form that [`Schema::from_json`] reads.
    fn to_json(&self) -> String {
        json!(self.0.spec()).to_string()
    }

    fn features(&self) -> Vec<Feature> {
        self.0.features().iter().map(Feature::from).collect()
    }

    fn numbers(&self) -> Vec<&str> {
        self.0.numbers().iter().map(|number| number.column.as_str()).collect()
    }

    /// Returns the value that each number has when it is missing.
    fn number_defaults(&self) -> Vec<f32> {
        self.0.numbers().iter().map(|number| number.default).collect()
    }

    /// Returns whether each number is an element of a list.
    fn are_list_elements(&self) -> Vec<bool> {
        self.0.numbers().iter().map(|number| number.element.is_some()).collect()
    }

    /// Returns each passthrough column with its type.
    fn passthrough(&self) -> Vec<(&str, String)> {
        let all = self.0.passthrough().iter();
        all.map(|own| (own.column.as_str(), variant_name(own.content))).collect()
    }

    fn parallel(&self) -> Vec<Parallel<'_>> {
        let all = self.0.parallel().iter().map(|parallel| {
            let history = self.0.features()[parallel.history].name.as_str();
            let kind = variant_name(parallel.kind);
            let span = &parallel.span;
            (parallel.name.as_str(), kind, history, span.start, span.end, parallel.now_of.is_some())
        });
        all.collect()
    }

    fn labels(&self) -> Vec<&str> {
        self.0.labels().iter().map(|label| label.name.as_str()).collect()
    }

    /// Returns the classes of each multiclass label.
    fn classes(&self) -> BTreeMap<&str, Vec<String>> {
        let labels = self.0.labels().iter().filter(|label| !label.classes().is_empty());
        labels.map(|label| (label.name.as_str(), label.classes().to_vec())).collect()
    }

    /// Returns the objective of each label whose settings decide it.
    fn objectives(&self) -> BTreeMap<&str, String> {
        let labels = self.0.labels().iter();
        let known = labels.filter_map(|label| Some((&label.name, label.implied_objective()?)));
        known.map(|(name, objective)| (name.as_str(), variant_name(objective))).collect()
    }

    /// Returns the storage settings of each table that has any.
    fn storage(&self) -> BTreeMap<&str, BTreeMap<&str, String>> {
        let tables = self.0.features().iter().filter_map(|feature| {
            let settings = self.0.storage(&feature.table)?.settings();
            Some((feature.table.as_str(), BTreeMap::from(settings)))
        });
        tables.collect()
    }
}

/// Hashes text to the keys of `table`, as a schema does. A missing value becomes the padding key.
#[pyfunction]
pub(crate) fn hash<'py>(
    py: Python<'py>,
    table: &str,
    values: Vec<PyBackedBytes>,
) -> PyResult<Array<'py, i64>> {
    let salt = Salt::new(table);
    let keys = values.iter().map(|value| Ok(salt.encode(value)?.unwrap_or(PADDING_KEY)));
    let keys = keys.collect::<Result<_, String>>().map_err(PyValueError::new_err)?;
    Ok(key_array(py, keys))
}

/// Like [`hash`], for the decimal digits of integers.
#[pyfunction]
pub(crate) fn hash_integers<'py>(
    py: Python<'py>,
    table: &str,
    values: KeysIn<'py>,
) -> Array<'py, i64> {
    let mut keys = Vec::new();
    Salt::new(table).put_integer_keys(&to_slice(&values), &mut keys);
    key_array(py, keys)
}

/// A batch in the layout of a `KeyedJaggedTensor`: the values of each feature follow those of the
/// previous one.
pub(crate) struct Columns {
    size: usize,
    /// The size with the malformed records that were skipped.
    is_leftover: bool,
    epoch: u64,
    values: Vec<u64>,
    lengths: Vec<i64>,
    extents: Vec<Extent>,
    /// One weight per value, or empty if no feature has weights.
    value_weights: Vec<f32>,
    /// Whether each feature has weights. For maps and vectors, only the data tells.
    weighted: Vec<bool>,
    numbers: Vec<f32>,
    missing_numbers: Vec<f32>,
    passthrough: Vec<Option<Arc<[u8]>>>,
    times: Vec<i64>,
    parallel_floats: Vec<f32>,
    labels: Vec<f32>,
    weights: Vec<f32>,
    users: Vec<u64>,
    groups: Vec<u64>,
    order: RowOrder,
}

/// The number of keys of a feature in a batch, and the length of its longest bag.
type Extent = (i64, i64);

fn extent(bags: &[i64]) -> Extent {
    (bags.iter().sum(), bags.iter().copied().max().unwrap_or(0))
}

impl Columns {
    pub(crate) fn new(batch: &Encoded, epoch: u64, order: RowOrder) -> Self {
        let weighted =
            Vec::from_iter(batch.features.iter().map(|feature| !feature.weights.is_empty()));
        let has_weights = weighted.contains(&true);
        let mut values = Vec::new();
        let mut lengths = Vec::new();
        let mut value_weights = Vec::new();
        values.reserve(batch.features.iter().map(|feature| feature.keys.len()).sum());
        lengths.reserve(batch.features.len() * batch.rows());
        let mut extents = Vec::with_capacity(batch.features.len());
        for feature in &batch.features {
            values.extend(&feature.keys);
            let start = lengths.len();
            if feature.has_one_key_per_row() {
                lengths.resize(start + batch.rows(), 1);
                extents.push((batch.rows() as i64, 1));
            } else {
                let bags = feature.offsets.iter().zip(&feature.offsets[1..]);
                lengths.extend(bags.map(|(start, end)| i64::from(end - start)));
                extents.push(extent(&lengths[start..]));
            }
            if has_weights {
                value_weights.extend(&feature.weights);
                value_weights.resize(values.len(), 1.0);
            }
        }
        Self {
            size: batch.rows(),
            is_leftover: batch.is_leftover,
            epoch,
            values,
            extents,
            lengths,
            value_weights,
            weighted,
            numbers: batch.numbers.clone(),
            missing_numbers: batch.missing_numbers.iter().copied().map(f32::from).collect(),
            passthrough: batch.passthrough.clone(),
            times: batch.times.clone(),
            parallel_floats: batch.parallel_floats.clone(),
            labels: batch.labels.clone(),
            weights: batch.weights.clone(),
            users: batch.users.clone(),
            groups: batch.groups.clone(),
            order,
        }
    }

    pub(crate) fn into_arrays(self, py: Python<'_>) -> ColumnArrays {
        let to_bytes = |value: Arc<[u8]>| PyBytes::new(py, &value).unbind();
        ColumnArrays {
            size: self.size,
            is_leftover: self.is_leftover,
            epoch: self.epoch,
            values: key_array(py, self.values).into_any().unbind(),
            lengths: array(py, self.lengths).into_any().unbind(),
            extents: self.extents,
            value_weights: array(py, self.value_weights).into_any().unbind(),
            weighted: self.weighted,
            numbers: array(py, self.numbers).into_any().unbind(),
            missing_numbers: array(py, self.missing_numbers).into_any().unbind(),
            passthrough: self.passthrough.into_iter().map(|value| value.map(to_bytes)).collect(),
            times: array(py, self.times).into_any().unbind(),
            parallel_floats: array(py, self.parallel_floats).into_any().unbind(),
            labels: array(py, self.labels).into_any().unbind(),
            weights: array(py, self.weights).into_any().unbind(),
            users: key_array(py, self.users).into_any().unbind(),
            groups: key_array(py, self.groups).into_any().unbind(),
            order: Some((self.order.data, array(py, self.order.positions).into_any().unbind())),
        }
    }
}

/// [`Columns`] as NumPy arrays.
#[pyclass(frozen, get_all, name = "Columns", module = "downpour._native")]
pub(crate) struct ColumnArrays {
    size: usize,
    is_leftover: bool,
    epoch: u64,
    values: Py<PyAny>,
    lengths: Py<PyAny>,
    extents: Vec<Extent>,
    value_weights: Py<PyAny>,
    weighted: Vec<bool>,
    numbers: Py<PyAny>,
    /// For each of `numbers`, 1 if it is missing and otherwise 0.
    missing_numbers: Py<PyAny>,
    /// The values of the passthrough columns, row-major.
    passthrough: Vec<Option<Py<PyBytes>>>,
    times: Py<PyAny>,
    parallel_floats: Py<PyAny>,
    labels: Py<PyAny>,
    weights: Py<PyAny>,
    users: Py<PyAny>,
    groups: Py<PyAny>,
    /// The data's ID and the position of each row. `None` for rows that Python has assembled.
    order: Option<(u64, Py<PyAny>)>,
}

#[pymethods]
impl ColumnArrays {
    #[new]
    #[pyo3(signature = (
        *, size, epoch, values, lengths, value_weights, weighted, numbers, times, parallel_floats,
        labels, weights, users, groups, missing_numbers, passthrough
    ))]
    #[allow(clippy::too_many_arguments, reason = "Python passes them by name")]
    fn new(
        size: usize,
        epoch: u64,
        values: Py<PyAny>,
        lengths: Array<'_, i64>,
        value_weights: Py<PyAny>,
        weighted: Vec<bool>,
        numbers: Py<PyAny>,
        times: Py<PyAny>,
        parallel_floats: Py<PyAny>,
        labels: Py<PyAny>,
        weights: Py<PyAny>,
        users: Py<PyAny>,
        groups: Py<PyAny>,
        missing_numbers: Py<PyAny>,
        passthrough: Vec<Option<Py<PyBytes>>>,
    ) -> Self {
        let extents = to_vec(&lengths.readonly()).chunks(size.max(1)).map(extent).collect();
        Self {
            size,
            is_leftover: false,
            epoch,
            values,
            lengths: lengths.into_any().unbind(),
            extents,
            value_weights,
            weighted,
            numbers,
            missing_numbers,
            passthrough,
            times,
            parallel_floats,
            labels,
            weights,
            users,
            groups,
            order: None,
        }
    }
}

/// One pass over a share of a dataset's splits.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Reader {
    batches: Local<(Mutex<EpochBatches>, Arc<DataCheck>, SplitOrder)>,
    epoch: u64,
}

/// Logs the warnings of a dataset without a job. The target keeps them from being repeated.
fn warn(check: &DataCheck) -> downpour_engine::Result<()> {
    check
        .warnings()?
        .iter()
        .for_each(|warning| tracing::warn!(target: "downpour_data", "{warning}"));
    Ok(())
}

#[pymethods]
impl Reader {
    #[new]
    fn new(
        py: Python<'_>,
        paths: &Paths,
        schema: &Schema,
        options: (usize, Option<u64>, u64),
        share: (usize, usize),
        max_malformed: f64,
    ) -> PyResult<Self> {
        let (batch_size, seed, epoch) = options;
        let mut schema = schema.0.clone();
        schema.max_malformed = (max_malformed > 0.0).then_some(max_malformed);
        let paths = paths.get(py)?;
        wait(py, move || {
            // The data may be for training or for evaluation, so the milder rules apply.
            let check = paths.check(&schema, CheckOptions::EVALUATION)?;
            warn(&check)?;
            let dataset = check.dataset().clone();
            let splits = dataset.splits()?;
            let in_data = SplitOrder::new(dataset.fingerprint()?, &splits);
            let order = match seed {
                Some(seed) => permutation(splits.len(), seed, epoch),
                None => (0..splits.len()).collect(),
            };
            let mut own = Vec::from_iter(order.into_iter().skip(share.0).step_by(share.1));
            own.sort_unstable();
            let own = own.into_iter().map(|index| splits[index].clone()).collect();
            let batches = read_epoch(
                dataset,
                schema,
                own,
                EpochOptions { batch_size, seed, epoch, row_bytes: check.row_bytes() },
            )?;
            Ok(Self { batches: Local::new((Mutex::new(batches), check, in_data)), epoch })
        })
    }

    fn next(&self, py: Python<'_>) -> PyResult<Option<ColumnArrays>> {
        let epoch = self.epoch;
        let batch = self.batches.wait(py, move |(batches, check, order)| {
            for batch in batches.lock().by_ref() {
                let batch = batch?;
                if check.observe(&batch) {
                    warn(check)?;
                }
                if batch.rows() > 0 {
                    return Ok(Some(Columns::new(&batch, epoch, order.of(&batch))));
                }
            }
            Ok(None)
        })?;
        Ok(batch.map(|batch| batch.into_arrays(py)))
    }
}
