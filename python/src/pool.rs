//! Sums of rows on the CPU, and their gradient. PyTorch's own backward pass sorts the indices
//! first, which takes several times as long.

use downpour_engine::batch::{
    Gather, JaggedIndices, Spacing, are_within, scatter_rows, select_rows,
};
use numpy::PyReadonlyArray1;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::arrays::{Array, FloatsIn, KeysIn, array, to_vec};

/// A linear map from a `[rows, dim]` matrix to a `[bags, dim]` matrix. Both are passed flat.
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Pooling {
    gather: Gather,
    /// Whether each bag is one row, without a weight.
    is_selection: bool,
    rows: usize,
    dim: usize,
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
    /// Bag `i` is the weighted sum of the rows at `positions[starts[i]..starts[i + 1]]`. Without
    /// `starts`, each position is a bag.
    #[new]
    fn new(
        shape: (usize, usize),
        positions: PyReadonlyArray1<'_, u32>,
        starts: Option<KeysIn<'_>>,
        weights: Option<FloatsIn<'_>>,
    ) -> PyResult<Self> {
        let (rows, dim) = shape;
        let is_selection = starts.is_none() && weights.is_none();
        let mut bags = JaggedIndices::single(to_vec(&positions));
        require(are_within(&bags.positions, rows))?;
        let count = bags.positions.len();
        if let Some(starts) = starts {
            bags.offsets = indices(&starts, count + 1)?;
            bags.offsets.push(u32::try_from(count)?);
            require(bags.offsets.is_sorted())?;
        }
        bags.coefficients = weights.as_ref().map(to_vec).unwrap_or_default();
        require([0, count].contains(&bags.coefficients.len()))?;
        Ok(Self { gather: Gather { bags, width: None }, is_selection, rows, dim })
    }

    fn forward<'py>(&self, py: Python<'py>, rows: FloatsIn<'py>) -> PyResult<Array<'py, f32>> {
        let rows = rows.as_slice()?;
        let dim = self.dim;
        require(rows.len() == self.rows * dim)?;
        if self.is_selection {
            return Ok(array(py, select_rows(rows, dim, &self.gather.bags.positions)));
        }
        let mut sums = vec![0.0; self.gather.bags.len() * dim];
        self.gather.gather_into(rows, dim, &(0..dim), &mut sums, Spacing::PerBag(dim));
        Ok(array(py, sums))
    }

    fn backward<'py>(&self, py: Python<'py>, sums: FloatsIn<'py>) -> PyResult<Array<'py, f32>> {
        let sums = sums.as_slice()?;
        let dim = self.dim;
        require(sums.len() == self.gather.bags.len() * dim)?;
        let mut rows = vec![0.0; self.rows * dim];
        match self.is_selection {
            true => scatter_rows(sums, dim, &self.gather.bags.positions, &mut rows),
            false => self.gather.scatter(dim, &(0..dim), sums, Spacing::PerBag(dim), &mut rows),
        }
        Ok(array(py, rows))
    }
}
