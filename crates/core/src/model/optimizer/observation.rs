//! Rules for tables whose pushes carry observations of the data instead of gradients.

use super::row::{self, Gradient, Row};
use crate::model::tensor_bytes::floats;

/// Adds up counts that halve from one period to the next.
///
/// A row and a push both have the number of a period, followed by counts as of that period. The
/// result has the later period, so the order of the pushes does not matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Count;

impl Count {
    /// Returns the factor by which counts shrink in this many periods.
    #[inline]
    #[must_use]
    pub fn decay(periods: f32) -> f32 {
        f32::from_bits(127u32.saturating_sub(periods as u32) << 23)
    }
}

impl row::Kernel for Count {
    #[inline(always)]
    fn apply<G: Gradient>(&self, row: Row<'_>, _: G) -> u32 {
        let mut pushed = floats(row.bytes);
        let ([period, counts @ ..], Some(pushed_period)) = (row.weights, pushed.next()) else {
            return 0;
        };
        let old_factor = Self::decay(pushed_period - *period);
        let new_factor = Self::decay(*period - pushed_period);
        for (count, new) in counts.iter_mut().zip(pushed) {
            *count = (*count * old_factor + new * new_factor).clamp(f32::MIN, f32::MAX);
        }
        if pushed_period > *period {
            *period = pushed_period;
        }
        0
    }
}

/// Keeps the pushed row that comes last in the data, however that was shuffled.
///
/// A row starts with a number that identifies the data, and three digits of its position there, the
/// most significant one first. A push from other data always replaces the row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latest;

impl Latest {
    const POSITION_DIGITS: usize = 3;
}

impl row::Kernel for Latest {
    #[inline(always)]
    fn apply<G: Gradient>(&self, row: Row<'_>, _: G) -> u32 {
        let mut pushed = floats(row.bytes);
        let mut stored = row.weights.iter().copied();
        let is_earlier = pushed.next() == stored.next()
            && pushed.take(Self::POSITION_DIGITS).lt(stored.take(Self::POSITION_DIGITS));
        if !is_earlier {
            row.weights.iter_mut().zip(floats(row.bytes)).for_each(|(old, new)| *old = new);
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::super::OptimizerSpec;
    use super::*;

    fn apply<const DIM: usize>(spec: OptimizerSpec, pushes: &[[f32; DIM]]) -> [f32; DIM] {
        let mut row = [0.0; DIM];
        for push in pushes {
            let bytes = push.map(f32::to_le_bytes);
            spec.apply(&spec.scalars(1, 0), &mut row, &mut [], bytes.as_flattened());
        }
        row
    }

    #[test]
    fn counts_halve_per_period_in_any_order() {
        let mut pushes = [[0.0, 99.0], [500.0, 8.0], [502.0, 1.0], [501.0, 6.0]];
        for _ in 0..pushes.len() {
            pushes.rotate_left(1);
            assert_eq!(apply(Count.into(), &pushes), [502.0, 6.0]);
        }
        assert_eq!(apply(Count.into(), &[[f32::MAX; 2]; 2]), [f32::MAX; 2]);
    }

    #[test]
    fn latest_row_of_the_latest_data_wins() {
        let early = [7.0, 0.0, 1.0, 9.0, 5.0];
        let late = [7.0, 0.0, 2.0, 0.0, 3.0];
        let other_data = [4.0, 0.0, 0.0, 0.0, 1.0];
        assert_eq!(apply(Latest.into(), &[early, late, early]), late);
        assert_eq!(apply(Latest.into(), &[late, other_data]), other_data);
    }
}
