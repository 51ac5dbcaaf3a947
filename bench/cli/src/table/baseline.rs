//! The baseline that no table can beat: rows in a flat array with known indices.

use downpour_core::model::tensor_bytes::floats;
use downpour_core::simd::prefetch::prefetch;

use crate::huge_pages;

/// Prefetch distance, in rows.
const PREFETCH_ROWS: usize = 16;
const LINE_FLOATS: usize = 16;

/// Contiguous rows of `dim` floats.
pub(super) struct Baseline {
    dim: usize,
    rows: Vec<f32>,
}

impl Baseline {
    pub(super) fn new(rows: usize, dim: usize) -> Self {
        // Fill with a nonzero value so that every page is resident.
        Baseline { dim, rows: huge_pages::filled(1.0, rows * dim) }
    }

    /// Copies the rows at `indices` into `out`.
    #[inline(never)]
    pub(super) fn gather(&self, indices: &[u32], out: &mut [f32]) {
        for (at, (index, out)) in indices.iter().zip(out.chunks_exact_mut(self.dim)).enumerate() {
            if let Some(&ahead) = indices.get(at + PREFETCH_ROWS) {
                self.prefetch(ahead);
            }
            out.copy_from_slice(self.row(*index));
        }
    }

    /// Applies an SGD update to the rows at `indices`.
    #[inline(never)]
    pub(super) fn scatter(&mut self, indices: &[u32], gradients: &[u8], rate: f32) {
        let dim = self.dim;
        let gradients = gradients.chunks_exact(dim * size_of::<f32>());
        for (at, (index, gradient)) in indices.iter().zip(gradients).enumerate() {
            if let Some(&ahead) = indices.get(at + PREFETCH_ROWS) {
                self.prefetch(ahead);
            }
            let row = &mut self.rows[*index as usize * dim..][..dim];
            row.iter_mut().zip(floats(gradient)).for_each(|(weight, g)| *weight -= rate * g);
        }
    }

    #[inline(always)]
    fn row(&self, index: u32) -> &[f32] {
        &self.rows[index as usize * self.dim..][..self.dim]
    }

    #[inline(always)]
    fn prefetch(&self, index: u32) {
        let row = self.row(index);
        row.chunks(LINE_FLOATS).for_each(|line| prefetch(line.as_ptr()));
        // Rows need not be aligned to cache lines.
        prefetch(&raw const row[row.len() - 1]);
    }
}
