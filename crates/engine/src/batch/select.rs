//! Copies single rows, which is what pooling comes to when each bag has one key and no weight.

use downpour_core::simd::instruction_set::InstructionSet;
use downpour_core::simd::prefetch::Prefetcher;

/// The number of positions by which rows are fetched ahead of their use.
const PREFETCH_DISTANCE: usize = 16;

/// Returns the positions, and fetches the `dim` floats of each row before its turn.
#[inline(always)]
fn prefetching(positions: &[u32], rows: *const f32, dim: usize) -> impl Iterator<Item = usize> {
    let prefetcher = Prefetcher::best();
    positions.iter().enumerate().map(
        #[inline(always)]
        move |(at, &position)| {
            let later = positions.get(at + PREFETCH_DISTANCE).unwrap_or(&position);
            prefetcher.range(rows.wrapping_add(*later as usize * dim), dim);
            position as usize
        },
    )
}

/// Runs `$body` with `$dim` as a constant if it is a common one, so that rows are copied inline.
macro_rules! specialized {
    ($dim:ident, $body:expr) => {
        specialized!($dim, $body, [1, 4, 8, 16, 32, 64, 128])
    };
    ($dim:ident, $body:expr, [$($known:literal),*]) => {
        InstructionSet::best().run(
            #[inline(always)]
            || match $dim {
                $($known => {
                    let $dim = $known;
                    $body
                })*
                _ => $body,
            },
        )
    };
}

/// Returns true if all `positions` are below `rows`. Has no early exit, so the loop vectorizes.
#[must_use]
pub fn are_within(positions: &[u32], rows: usize) -> bool {
    positions.iter().copied().reduce(u32::max).is_none_or(|last| (last as usize) < rows)
}

/// Copies the rows at `positions` into `selected`. Each has `dim` floats.
///
/// # Panics
/// Panics if a position is beyond `rows`.
pub fn select_rows(rows: &[f32], dim: usize, positions: &[u32], selected: &mut [f32]) {
    specialized!(dim, {
        let positions = prefetching(positions, rows.as_ptr(), dim);
        for (row, position) in selected.chunks_exact_mut(dim).zip(positions) {
            row.copy_from_slice(&rows[position * dim..][..dim]);
        }
    });
}

/// Overwrites each row of `sums` with the sum of the rows of `gradient` that have its position.
///
/// # Panics
/// Panics if `gradient` or `sums` is too short.
pub fn scatter_rows(gradient: &[f32], dim: usize, positions: &[u32], sums: &mut [f32]) {
    // Zeroing all rows first would write them twice, which takes a third longer.
    let mut masks = vec![0; sums.len() / dim];
    specialized!(dim, {
        for (at, position) in prefetching(positions, sums.as_ptr(), dim).enumerate() {
            let mask = std::mem::replace(&mut masks[position], u32::MAX);
            let row = &gradient[at * dim..][..dim];
            add_masked(&mut sums[position * dim..][..dim], mask, row);
        }
    });
    for (row, _) in sums.chunks_exact_mut(dim).zip(masks).filter(|(_, mask)| *mask == 0) {
        row.fill(0.0);
    }
}

/// Adds `row` to `sums`, or to zeros if `mask` is 0. Which it is cannot be predicted.
#[inline(always)]
fn add_masked(sums: &mut [f32], mask: u32, row: &[f32]) {
    let add = |sum: f32, value: f32| f32::from_bits(sum.to_bits() & mask) + value;
    let (wide_sums, sums) = sums.as_chunks_mut::<8>();
    let (wide_row, row) = row.as_chunks::<8>();
    // Working on copies tells the compiler that the two do not overlap.
    for (sums, &values) in wide_sums.iter_mut().zip(wide_row) {
        let old = *sums;
        *sums = std::array::from_fn(|at| add(old[at], values[at]));
    }
    sums.iter_mut().zip(row).for_each(|(sum, &value)| *sum = add(*sum, value));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_sums_do_not_depend_on_the_old_memory() {
        let mut sums = [f32::NAN; 6];
        scatter_rows(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0], 2, &[2, 0, 2], &mut sums);
        assert_eq!(sums, [3.0, 4.0, 0.0, 0.0, 6.0, 8.0]);
    }
}
