//! The engine's metrics, over arrays.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

use downpour_engine::metrics::{
    Accuracy, Auc, Calibration, ClassMetrics, LogLoss, NormalizedEntropy, Rmse, SliceScorer,
    UserAuc,
};
use downpour_predict::recommend::TiledSearch;
use parking_lot::Mutex;
use pyo3::prelude::*;
use serde_json::json;

use crate::arrays::{Array, FloatsIn, KeysIn, array, to_keys, to_slice, to_vec};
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

/// The metrics of slices, to which an evaluation's loop adds its batches.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Slices(pub(crate) Arc<Mutex<SliceScorer>>);

#[pymethods]
impl Slices {
    #[new]
    fn new() -> Self {
        Self(Arc::default())
    }

    /// Returns the result of [`SliceScorer::finish`] as JSON.
    fn finish(&self, py: Python<'_>) -> String {
        py.detach(|| json!(std::mem::take(&mut *self.0.lock()).finish()).to_string())
    }
}

/// The ranking metrics of queries that are added one at a time.
#[pyclass(module = "downpour._native")]
pub(crate) struct Ranking(downpour_engine::metrics::Ranking);

#[pymethods]
impl Ranking {
    #[new]
    fn new(cutoffs: Vec<usize>) -> Self {
        Self(downpour_engine::metrics::Ranking::at(&cutoffs))
    }

    /// Adds queries, of which each has the next `lengths` of the items' scores and grades.
    fn add_lists(&mut self, scores: FloatsIn<'_>, grades: FloatsIn<'_>, lengths: KeysIn<'_>) {
        let (scores, grades) = (to_slice(&scores), to_slice(&grades));
        let mut start = 0;
        for &length in to_slice(&lengths).iter() {
            let items = start..start + length as usize;
            start = items.end;
            self.0.add_list(&scores[items.clone()], &grades[items], 1.0);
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
        let downpour_engine::metrics::Coverage { covered, left_out, reasons, undefined, .. } =
            self.0.coverage();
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
