//! Sums of rows on the CPU, and their gradient. PyTorch's own backward pass sorts the indices
//! first, which takes several times as long.

use downpour_engine::batch::{
    Buffer, Gather, JaggedIndices, Spacing, are_within, scatter_rows, select_rows,
};
use numpy::{PyReadonlyArray2, PyUntypedArrayMethods as _};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::arrays::{FloatsIn, KeysIn, Matrix, MatrixIn, matrix, to_vec};

/// The samples whose positions are transposed together: a cache line of each feature.
const TRANSPOSED_SAMPLES: usize = 16;

/// A linear map from a `[rows, dim]` matrix to a `[bags, dim]` matrix.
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

/// Returns the positions in row-major order. They must be below `rows`.
fn flattened(positions: &PyReadonlyArray2<'_, i32>, rows: usize) -> PyResult<Vec<u32>> {
    let (samples, features) = positions.as_array().dim();
    let Ok(columns) = positions.as_slice().map(bytemuck::cast_slice::<i32, u32>) else {
        let flat = Vec::from_iter(positions.as_array().iter().map(|at| at.cast_unsigned()));
        return require(are_within(&flat, rows)).map(|()| flat);
    };
    // Another thread has written them. This pass is sequential, so it fetches them much faster than
    // the transposition would.
    require(are_within(columns, rows))?;
    if positions.is_c_contiguous() || columns.is_empty() {
        return Ok(columns.to_vec());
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
    Ok(flat)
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
        let positions = flattened(&positions, rows)?;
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

    /// Returns the sums.
    fn forward<'py>(&self, rows: MatrixIn<'py>) -> PyResult<Matrix<'py>> {
        let dim = self.dim;
        let values = rows.as_slice()?;
        require(values.len() == self.rows * dim)?;
        let mut sums = Buffer::take(self.bags() * dim);
        match &self.map {
            Map::Selection(positions) => select_rows(values, dim, positions, &mut sums),
            Map::Sum(gather) => {
                sums.fill(0.0);
                gather.gather_into(values, dim, &(0..dim), &mut sums, Spacing::PerBag(dim));
            }
        }
        matrix(rows.py(), sums, (self.bags(), dim))
    }

    /// Returns the gradient of the rows, from that of the `sums`.
    fn backward<'py>(&self, sums: MatrixIn<'py>) -> PyResult<Matrix<'py>> {
        let dim = self.dim;
        let values = sums.as_slice()?;
        require(values.len() == self.bags() * dim)?;
        let mut rows = Buffer::take(self.rows * dim);
        match &self.map {
            Map::Selection(positions) => scatter_rows(values, dim, positions, &mut rows),
            Map::Sum(gather) => {
                rows.fill(0.0);
                gather.scatter(dim, &(0..dim), values, Spacing::PerBag(dim), &mut rows);
            }
        }
        matrix(sums.py(), rows, (self.rows, dim))
    }
}

impl Pooling {
    fn bags(&self) -> usize {
        match &self.map {
            Map::Selection(positions) => positions.len(),
            Map::Sum(gather) => gather.bags.len(),
        }
    }
}
