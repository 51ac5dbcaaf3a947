//! Copies single rows, which is what pooling comes to when each bag has one key and no weight.

use downpour_core::simd::instruction_set::InstructionSet;
use downpour_core::simd::prefetch::Prefetcher;
use downpour_features::pool::add;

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

/// Adds each row of `gradient` to the row of `sums` at its position.
///
/// # Panics
/// Panics if `gradient` or `sums` is too short.
pub fn scatter_rows(gradient: &[f32], dim: usize, positions: &[u32], sums: &mut [f32]) {
    specialized!(dim, {
        for (at, position) in prefetching(positions, sums.as_ptr(), dim).enumerate() {
            add(&mut sums[position * dim..][..dim], &gradient[at * dim..][..dim], 1.0);
        }
    });
}
