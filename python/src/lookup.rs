//! The rows that a model asks for.

use downpour_engine::batch::{Selection, TableSpan};
use downpour_engine::{BatchRows, Found, Lookup};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;

use crate::arrays::{Array, KeysIn, array, key_array, to_slice, view};

/// The fields of Python's `Request`.
pub(crate) type RequestIn<'py> = (Vec<PyBackedStr>, KeysIn<'py>, Vec<usize>, Option<i64>);
/// The fields of Python's `Selection`.
pub(crate) type LookupResult<'py> = (Array<'py, i64>, Vec<usize>, Array<'py, f32>, Array<'py, i32>);

/// Where a run of adjacent tables starts and ends in the keys, the floats and the positions of a
/// [`StepRows`], and the position of its first key.
type Run = ((usize, usize), (usize, usize), (usize, usize), u32);

/// Calls `each` with every table of a request and its keys.
fn by_table<T>(request: &RequestIn<'_>, mut each: impl FnMut(&str, &[u64]) -> T) -> Vec<T> {
    let (tables, keys, counts, _) = request;
    let keys = to_slice(keys);
    let mut rest: &[u64] = bytemuck::cast_slice(&keys);
    let tables = tables.iter().zip(counts);
    tables.map(|(table, &count)| each(table, rest.split_off(..count).unwrap_or_default())).collect()
}

pub(crate) fn to_lookups(request: &RequestIn<'_>) -> Vec<Lookup> {
    let padding = request.3.map(i64::cast_unsigned);
    by_table(request, |table, keys| Lookup { table: table.into(), keys: keys.to_vec(), padding })
}

pub(crate) fn to_result(py: Python<'_>, found: Found) -> LookupResult<'_> {
    let Found { selection: Selection { keys, values }, counts, positions } = found;
    let positions = positions.into_iter().map(u32::cast_signed).collect();
    (key_array(py, keys), counts, array(py, values), array(py, positions))
}

/// See [`BatchRows`].
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct StepRows(pub(crate) BatchRows);

#[pymethods]
impl StepRows {
    /// Returns views of the keys, the values and the positions.
    fn arrays<'py>(
        &self,
        py: Python<'py>,
    ) -> PyResult<(Array<'py, i64>, Array<'py, f32>, Array<'py, i32>)> {
        let BatchRows { keys, values, .. } = &self.0;
        Ok((view(py, keys.keys.all())?, view(py, values)?, view(py, &keys.positions)?))
    }

    /// Returns the number of rows of each table and where they are, if the request has exactly the
    /// batch's IDs.
    fn find(&self, request: RequestIn<'_>) -> Option<(Vec<usize>, Vec<Run>)> {
        let padding = request.3.map(i64::cast_unsigned);
        let mut counts = Vec::new();
        let mut runs: Vec<TableSpan> = Vec::new();
        for span in by_table(&request, |table, ids| self.0.find(table, ids, padding)) {
            let span = span?;
            counts.push(span.keys.len());
            if !runs.last_mut().is_some_and(|run| run.join(span)) {
                runs.push(span.clone());
            }
        }
        let runs = runs.into_iter().map(|TableSpan { keys, floats, ids, first_row }| {
            ((keys.start, keys.end), (floats.start, floats.end), (ids.start, ids.end), first_row)
        });
        Some((counts, runs.collect()))
    }
}
