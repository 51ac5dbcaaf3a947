//! Pooling of table rows on the CPU, and its gradient.

use std::ops::Range;

use super::Bags;

/// Which rows of a leaf a feature is made of.
#[derive(Debug)]
pub struct Gather {
    /// The rows and coefficients of each sample.
    pub bags: Bags,
    /// Columns of a padded feature; otherwise each bag is pooled.
    pub width: Option<usize>,
}

/// Where in a matrix the floats of a feature are.
#[derive(Clone, Copy, Debug)]
pub enum Spacing {
    /// Each place (see [`Bags::for_each`]) begins so many floats after the one before.
    Places(usize),
    /// Each bag does: the places of a padded one are summed.
    Bags(usize),
}

impl Gather {
    /// Calls `each` with (first float in the matrix, position, coefficient) for every key.
    #[inline(always)]
    fn for_each(&self, spacing: Spacing, mut each: impl FnMut(usize, usize, f32)) {
        self.bags.for_each(
            self.width,
            #[inline(always)]
            |place, position, coefficient| {
                let first = match (spacing, self.width) {
                    (Spacing::Bags(stride), Some(width)) => place / width * stride,
                    (Spacing::Bags(stride) | Spacing::Places(stride), _) => place * stride,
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
        let apart = self.width.is_some() && matches!(spacing, Spacing::Places(_));
        let copied = self.bags.coefficients.is_empty() && (apart || self.bags.at_most_one());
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

    /// Adds the gradient of what was gathered to that of the rows.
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

/// Copies of a length that the compiler knows need no call, which for a short row takes longer than the copy.
#[inline(always)]
fn copy(out: &mut [f32], row: &[f32]) {
    match row.len() {
        1 => out[0] = row[0],
        16 => out[..16].copy_from_slice(&row[..16]),
        _ => out.copy_from_slice(row),
    }
}

/// `sum` plus so many times `row`.
pub(super) fn add(sum: &mut [f32], row: &[f32], coefficient: f32) {
    for (sum, x) in sum.iter_mut().zip(row) {
        *sum += coefficient * x;
    }
}
