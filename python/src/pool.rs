//! Sums of rows on the CPU, and their gradient. PyTorch's own backward pass sorts the indices
//! first, which takes several times as long.

use downpour_engine::batch::{
    Gather, JaggedIndices, Spacing, are_within, scatter_rows, select_rows,
};
use numpy::{PyReadonlyArray2, PyReadwriteArray1, PyUntypedArrayMethods as _};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::arrays::{FloatsIn, KeysIn, to_vec};

/// The samples whose positions are transposed together: a cache line of each feature.
const TRANSPOSED_SAMPLES: usize = 16;

/// A linear map from a `[rows, dim]` matrix to a `[bags, dim]` matrix. Both are passed flat.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Pooling {
    map: Map,
    rows: usize,
    dim: usize,
}

enum Map {
    /// Each bag is the row at one position.
    Selection(Vec<u32>),
    Sum(Gather),
}

/// Returns the positions in row-major order.
fn flattened(positions: &PyReadonlyArray2<'_, i32>) -> Vec<u32> {
    let (samples, features) = positions.as_array().dim();
    let Ok(columns) = positions.as_slice().map(bytemuck::cast_slice::<i32, u32>) else {
        return positions.as_array().iter().map(|position| position.cast_unsigned()).collect();
    };
    if positions.is_c_contiguous() || columns.is_empty() {
        return columns.to_vec();
    }
    let mut flat = vec![0; columns.len()];
    for (block, rows) in flat.chunks_mut(TRANSPOSED_SAMPLES * features).enumerate() {
        for (feature, column) in columns.chunks_exact(samples).enumerate() {
            let column = &column[block * TRANSPOSED_SAMPLES..];
            for (row, &position) in rows.chunks_exact_mut(features).zip(column) {
                row[feature] = position;
            }
        }
    }
    flat
}

fn require(is_valid: bool) -> PyResult<()> {
    is_valid.then_some(()).ok_or_else(|| PyValueError::new_err("inconsistent shapes in pooling"))
}

/// Converts indices that must be below `end`.
fn indices(array: &KeysIn<'_>, end: usize) -> PyResult<Vec<u32>> {
    let values = array.as_slice()?;
    let end = u64::from(u32::try_from(end)?);
    require(values.iter().all(|index| index.cast_unsigned() < end))?;
    Ok(values.iter().map(|&index| index as u32).collect())
}

#[pymethods]
impl Pooling {
    /// Bag `i` is the weighted sum of the rows at `positions[starts[i]..starts[i + 1]]`, after
    /// those have been flattened. Without `starts`, each position is a bag.
    #[new]
    fn new(
        shape: (usize, usize),
        positions: PyReadonlyArray2<'_, i32>,
        starts: Option<KeysIn<'_>>,
        weights: Option<FloatsIn<'_>>,
    ) -> PyResult<Self> {
        let (rows, dim) = shape;
        let positions = flattened(&positions);
        require(are_within(&positions, rows))?;
        if starts.is_none() && weights.is_none() {
            return Ok(Self { map: Map::Selection(positions), rows, dim });
        }
        let count = u32::try_from(positions.len())?;
        let mut offsets = match starts {
            Some(starts) => indices(&starts, positions.len() + 1)?,
            None => (0..count).collect(),
        };
        offsets.push(count);
        let coefficients = weights.as_ref().map(to_vec).unwrap_or_default();
        require(offsets.is_sorted() && [0, positions.len()].contains(&coefficients.len()))?;
        let bags = JaggedIndices { positions, offsets, coefficients };
        Ok(Self { map: Map::Sum(Gather { bags, width: None }), rows, dim })
    }

    #[getter]
    fn rows(&self) -> usize {
        self.rows
    }

    #[getter]
    fn bags(&self) -> usize {
        match &self.map {
            Map::Selection(positions) => positions.len(),
            Map::Sum(gather) => gather.bags.len(),
        }
    }

    /// Overwrites `sums`.
    fn forward(&self, rows: FloatsIn<'_>, mut sums: PyReadwriteArray1<'_, f32>) -> PyResult<()> {
        let (rows, sums, dim) = (rows.as_slice()?, sums.as_slice_mut()?, self.dim);
        require(rows.len() == self.rows * dim && sums.len() == self.bags() * dim)?;
        match &self.map {
            Map::Selection(positions) => select_rows(rows, dim, positions, sums),
            Map::Sum(gather) => {
                sums.fill(0.0);
                gather.gather_into(rows, dim, &(0..dim), sums, Spacing::PerBag(dim));
            }
        }
        Ok(())
    }

    /// Overwrites `rows` with their gradient, from that of the `sums`.
    fn backward(&self, sums: FloatsIn<'_>, mut rows: PyReadwriteArray1<'_, f32>) -> PyResult<()> {
        let (sums, rows, dim) = (sums.as_slice()?, rows.as_slice_mut()?, self.dim);
        require(rows.len() == self.rows * dim && sums.len() == self.bags() * dim)?;
        rows.fill(0.0);
        match &self.map {
            Map::Selection(positions) => scatter_rows(sums, dim, positions, rows),
            Map::Sum(gather) => gather.scatter(dim, &(0..dim), sums, Spacing::PerBag(dim), rows),
        }
        Ok(())
    }
}
