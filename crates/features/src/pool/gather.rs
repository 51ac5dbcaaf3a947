//! Pooling of table rows on the CPU, and its gradient.

use std::ops::Range;

use super::JaggedIndices;

/// Describes how a feature is built from the rows of its table.
#[derive(Debug)]
pub struct Gather {
    /// The rows and coefficients of each sample.
    pub bags: JaggedIndices,
    /// The sequence length of a padded feature. If `None`, each bag is pooled.
    pub width: Option<usize>,
}

/// The layout of a feature's values in an output matrix.
#[derive(Clone, Copy, Debug)]
pub enum Spacing {
    /// The stride in floats between output indices (see [`JaggedIndices::for_each`]).
    PerElement(usize),
    /// The stride in floats between bags. The positions of a padded bag are summed.
    PerBag(usize),
}

impl Gather {
    /// Calls `each` with (offset in the matrix, position, coefficient) for every key.
    #[inline(always)]
    fn for_each(&self, spacing: Spacing, mut each: impl FnMut(usize, usize, f32)) {
        self.bags.for_each(
            self.width,
            #[inline(always)]
            |index, position, coefficient| {
                let first = match (spacing, self.width) {
                    (Spacing::PerBag(stride), Some(width)) => index / width * stride,
                    (Spacing::PerBag(stride) | Spacing::PerElement(stride), _) => index * stride,
                };
                each(first, position, coefficient);
            },
        );
    }

    /// Pools the columns `floats` of `rows`, a row-major `[keys, dim]` matrix, into `out`.
    ///
    /// `out` must be filled with zeros, and `spacing` describes its layout.
    ///
    /// # Panics
    ///
    /// Panics if `rows` or `out` is too short.
    pub fn gather_into(
        &self,
        rows: &[f32],
        dim: usize,
        floats: &Range<usize>,
        out: &mut [f32],
        spacing: Spacing,
    ) {
        let per_element = self.width.is_some() && matches!(spacing, Spacing::PerElement(_));
        let copied = self.bags.coefficients.is_empty() && (per_element || self.bags.at_most_one());
        self.for_each(
            spacing,
            #[inline(always)]
            |first, position, coefficient| {
                let row = &rows[position * dim..][floats.clone()];
                let out = &mut out[first..][..floats.len()];
                if copied {
                    copy(out, row);
                } else {
                    add(out, row, coefficient);
                }
            },
        );
    }

    /// Adds `gradient`, which has the layout of the output of [`Gather::gather_into`], to the
    /// columns `floats` of `sums`, a row-major `[keys, dim]` matrix.
    ///
    /// # Panics
    ///
    /// Panics if `gradient` or `sums` is too short.
    pub fn scatter(
        &self,
        dim: usize,
        floats: &Range<usize>,
        gradient: &[f32],
        spacing: Spacing,
        sums: &mut [f32],
    ) {
        self.for_each(
            spacing,
            #[inline(always)]
            |first, position, coefficient| {
                let sums = &mut sums[position * dim..][floats.clone()];
                add(sums, &gradient[first..][..floats.len()], coefficient);
            },
        );
    }
}

/// Copies a row. Common lengths are special-cased to avoid a `memcpy` call, which costs more than a
/// short copy.
#[inline(always)]
fn copy(out: &mut [f32], row: &[f32]) {
    match row.len() {
        1 => out[0] = row[0],
        16 => out[..16].copy_from_slice(&row[..16]),
        _ => out.copy_from_slice(row),
    }
}

/// Computes `sum += coefficient * row`.
#[inline]
pub fn add(sum: &mut [f32], row: &[f32], coefficient: f32) {
    for (sum, x) in sum.iter_mut().zip(row) {
        *sum += coefficient * x;
    }
}
