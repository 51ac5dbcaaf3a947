//! The engine's metrics, over arrays.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

use downpour_engine::metrics::{
    self, Accuracy, Auc, Calibration, ClassMetrics, Code, LogLoss, NormalizedEntropy, Rmse, Slice,
    Slicing, UserAuc, list_weight,
};
use downpour_predict::recommend::TiledSearch;
use parking_lot::Mutex;
use pyo3::prelude::*;
use serde_json::{Value, json};

use crate::arrays::{Array, FloatsIn, KeysIn, array, to_keys, to_slice, to_vec};
use crate::data::Schema;
use crate::error::{raise, usage};
use crate::spec::Json;
use crate::wait::wait;

/// Returns the named metric of arrays with equal lengths, or `None` if it is undefined.
#[pyfunction]
pub(crate) fn metric(
    py: Python<'_>,
    name: String,
    columns: [FloatsIn<'_>; 3],
    users: Option<KeysIn<'_>>,
) -> PyResult<Option<f64>> {
    let [scores, labels, weights] = columns.each_ref().map(to_vec);
    let users = users.as_ref().map(to_keys);
    wait(py, move || {
        let rows = scores.into_iter().zip(labels).zip(weights);
        macro_rules! over_rows {
            ($metric:ident) => {
                over_rows!($metric, value)
            };
            ($metric:ident, $value:ident) => {{
                let mut metric = $metric::default();
                rows.for_each(|((score, label), weight)| metric.add(score, label, weight));
                metric.$value()
            }};
        }
        Ok(match (name.as_str(), users) {
            (_, Some(users)) => {
                let mut metric = UserAuc::default();
                for (user, ((score, label), weight)) in users.into_iter().zip(rows) {
                    metric.add(user, score, label, weight);
                }
                metric.value()
            }
            ("auc", _) => over_rows!(Auc),
            ("average_precision", _) => over_rows!(Auc, average_precision),
            ("log_loss", _) => over_rows!(LogLoss),
            ("normalized_entropy", _) => over_rows!(NormalizedEntropy),
            ("calibration", _) => over_rows!(Calibration),
            ("accuracy", _) => over_rows!(Accuracy),
            _ => over_rows!(Rmse),
        })
    })
}

/// Like [`metric`], for row-major logits of `classes` columns, and labels that index them.
#[pyfunction]
pub(crate) fn class_metric(
    py: Python<'_>,
    name: String,
    columns: [FloatsIn<'_>; 3],
    classes: NonZeroUsize,
) -> PyResult<Option<f64>> {
    let [logits, labels, weights] = columns.each_ref().map(to_vec);
    wait(py, move || {
        let mut metrics = ClassMetrics::new(classes.get());
        for ((logits, label), weight) in logits.chunks(classes.get()).zip(labels).zip(weights) {
            metrics.add(logits, label as usize, weight);
        }
        Ok(match name.as_str() {
            "auc" => metrics.auc(),
            "average_precision" => metrics.average_precision(),
            "log_loss" => metrics.log_loss(),
            "normalized_entropy" => metrics.normalized_entropy(),
            "accuracy" => metrics.accuracy(),
            _ => metrics.macro_f1(),
        })
    })
}

/// See [`metrics::constant_metrics`].
#[pyfunction]
pub(crate) fn constant_metrics(section: Json<Value>) -> BTreeMap<&'static str, f64> {
    metrics::constant_metrics(&section.0)
}

/// See [`metrics::poor_labels`].
#[pyfunction]
pub(crate) fn poor_labels(report: Json<Value>, first_label: &str) -> Vec<String> {
    metrics::poor_labels(&report.0, first_label)
}

/// Gives the batches of an evaluation's loop the codes of their slices.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Slicer(pub(crate) Arc<Mutex<metrics::Slicer>>);

#[pymethods]
impl Slicer {
    /// Returns a schema whose batches also have the values of `columns`.
    #[staticmethod]
    fn extend(py: Python<'_>, schema: &Schema, columns: Vec<String>) -> PyResult<Schema> {
        let mut spec = schema.0.spec().clone();
        raise(py, Slicing { columns, features: Vec::new() }.extend(&mut spec))?;
        raise(py, downpour_features::Schema::new(spec).map(Schema).map_err(Into::into))
    }

    #[new]
    fn new(
        py: Python<'_>,
        schema: &Schema,
        columns: Vec<String>,
        features: Vec<String>,
    ) -> PyResult<Self> {
        let slicer = raise(py, metrics::Slicer::new(&schema.0, &Slicing { columns, features }))?;
        Ok(Self(Arc::new(slicer.into())))
    }

    /// Returns the slices as JSON. `ranking` gives the metrics of a column's index and a code.
    fn ranked(&self, ranking: &Bound<'_, PyAny>) -> PyResult<String> {
        let mut slices = self.0.lock().slices();
        for slice in &mut slices {
            slice.add_ranking(&ranking.call1(slice.place)?.cast::<Ranking>()?.borrow().0, "");
        }
        Ok(json!(slices).to_string())
    }
}

/// The metrics at k and those of slices, to which an evaluation's loop adds its batches.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Breakdown {
    /// `None` once it is finished.
    pub(crate) sums: Arc<Mutex<Option<metrics::Breakdown>>>,
    slicer: Option<Arc<Mutex<metrics::Slicer>>>,
}

#[pymethods]
impl Breakdown {
    #[new]
    fn new(
        py: Python<'_>,
        schema: &Schema,
        cutoffs: Vec<usize>,
        slicer: Option<&Slicer>,
    ) -> PyResult<Self> {
        let slicer = slicer.map(|slicer| slicer.0.clone());
        let columns = slicer.as_ref().map(|slicer| slicer.lock().columns()).unwrap_or_default();
        let sums = raise(py, metrics::Breakdown::new(&schema.0, &cutoffs, &columns))?;
        Ok(Self { sums: Arc::new(Some(sums).into()), slicer })
    }

    /// Returns the loop's report as JSON, with these metrics.
    fn finish(&self, py: Python<'_>, report: Json<Value>) -> PyResult<String> {
        let Json(mut report) = report;
        let sums = self.sums.lock().take();
        let mut slices: Option<Vec<Slice>> = self.slicer.as_ref().map(|own| own.lock().slices());
        wait(py, move || {
            let sums = sums.ok_or_else(|| usage("the evaluation has ended"))?;
            sums.finish(&mut report, slices.as_deref_mut().unwrap_or_default())?;
            if let Some(slices) = slices {
                report["slices"] = json!(slices);
            }
            Ok(report.to_string())
        })
    }
}

/// Converts the codes of a [`Slicer`] to arrays, and back.
pub(crate) fn code_arrays(py: Python<'_>, codes: Vec<Vec<Code>>) -> Vec<Array<'_, i64>> {
    codes.into_iter().map(|codes| array(py, codes.into_iter().map(i64::from).collect())).collect()
}

pub(crate) fn to_codes(codes: &KeysIn<'_>) -> Vec<Code> {
    to_slice(codes).iter().map(|&code| code as Code).collect()
}

/// See [`metrics::CatalogCoverage`].
#[pyclass(module = "downpour._native")]
pub(crate) struct CatalogCoverage(metrics::CatalogCoverage);

#[pymethods]
impl CatalogCoverage {
    #[new]
    fn new(items: usize) -> Self {
        Self(metrics::CatalogCoverage::new(items))
    }

    /// Adds lists of `k` positions each. A short one is filled with -1.
    fn add(&mut self, lists: KeysIn<'_>, k: NonZeroUsize) {
        for list in to_slice(&lists).chunks(k.get()) {
            self.0.add(list.iter().filter_map(|&item| item.try_into().ok()));
        }
    }

    fn by_name(&self, cutoffs: Vec<usize>) -> metrics::Metrics {
        self.0.by_name(&cutoffs)
    }
}

/// The ranking metrics of queries that are added one at a time.
#[pyclass(module = "downpour._native")]
pub(crate) struct Ranking(metrics::Ranking);

#[pymethods]
impl Ranking {
    #[new]
    fn new(cutoffs: Vec<usize>) -> Self {
        Self(metrics::Ranking::at(&cutoffs))
    }

    /// Adds queries, of which each has the next `lengths` of the scores, grades and sample weights.
    fn add_lists(&mut self, columns: [FloatsIn<'_>; 3], lengths: KeysIn<'_>) {
        let [scores, grades, weights] = columns.each_ref().map(to_slice);
        let mut start = 0;
        for &length in to_slice(&lengths).iter() {
            let items = start..start + length as usize;
            start = items.end;
            let weight = list_weight(items.clone().map(|item| (grades[item], weights[item])));
            self.0.add_list(&scores[items.clone()], &grades[items], weight);
        }
    }

    /// Adds queries, of which each has the next `lengths` of the `ranks` of relevant items.
    fn add_ranks(&mut self, ranks: KeysIn<'_>, lengths: KeysIn<'_>) {
        split(&ranks, &lengths, |rank| rank as usize).iter().for_each(|own| self.0.add(own, 1.0));
    }

    fn by_name(&self) -> BTreeMap<String, Option<f64>> {
        self.0.by_name()
    }

    fn coverage(&self) -> Coverage {
        let metrics::Coverage { covered, left_out, reasons, undefined, .. } = self.0.coverage();
        Coverage { covered, left_out, reasons, undefined }
    }
}

/// The queries that the metrics of a [`Ranking`] cover, and those that they leave out.
#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct Coverage {
    covered: u64,
    left_out: u64,
    reasons: BTreeMap<&'static str, u64>,
    undefined: Option<&'static str>,
}

fn split<T>(values: &KeysIn<'_>, lengths: &KeysIn<'_>, convert: fn(i64) -> T) -> Vec<Vec<T>> {
    let mut values = to_vec(values).into_iter().map(convert);
    to_vec(lengths)
        .into_iter()
        .map(|length| values.by_ref().take(length as usize).collect())
        .collect()
}

/// The search of the model server, for items that are added in tiles.
#[pyclass(module = "downpour._native")]
pub(crate) struct Search {
    search: TiledSearch,
    k: usize,
}

#[pymethods]
impl Search {
    /// Each user has the next `lengths` of the `excluded` positions, in ascending order.
    #[new]
    fn new(
        users: FloatsIn<'_>,
        dim: NonZeroUsize,
        excluded: KeysIn<'_>,
        lengths: KeysIn<'_>,
        k: usize,
    ) -> Self {
        let excluded = split(&excluded, &lengths, |item| item as u32);
        Self { search: TiledSearch::new(&to_vec(&users), dim, excluded, k), k }
    }

    fn add(&mut self, py: Python<'_>, items: FloatsIn<'_>, threads: NonZeroUsize) {
        let items = to_vec(&items);
        py.detach(|| self.search.add(&items, threads));
    }

    /// Returns the positions of each user's `k` best items. A short list is filled with -1.
    fn best<'py>(&self, py: Python<'py>) -> Array<'py, i64> {
        let lists = self.search.best();
        let filled =
            lists.flat_map(|list| list.map(i64::from).chain(std::iter::repeat(-1)).take(self.k));
        array(py, filled.collect())
    }
}
