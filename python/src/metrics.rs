//! The engine's metrics, over arrays.

use downpour_engine::metrics::{Accuracy, Auc, LogLoss, Rmse, UserAuc};
use pyo3::prelude::*;

use crate::arrays::{FloatsIn, KeysIn, to_keys, to_vec};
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
            ($metric:ident) => {{
                let mut metric = $metric::default();
                rows.for_each(|((score, label), weight)| metric.add(score, label, weight));
                metric.value()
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
            ("log_loss", _) => over_rows!(LogLoss),
            ("accuracy", _) => over_rows!(Accuracy),
            _ => over_rows!(Rmse),
        })
    })
}
