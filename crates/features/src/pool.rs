//! Pools the table rows of a feature's keys into one vector per sample. Training and prediction
//! share this code, so their results agree.

mod gather;

pub use gather::{Gather, Spacing, add};

use crate::Pooling;

/// The key that marks a missing value in a fixed-size array of keys. It embeds to zeros and has no
/// row. The value is arbitrary, and avoids likely IDs such as 0, −1 and the limits of `i64`.
pub const PADDING_KEY: u64 = 0xD0E5_9AD0_1E55_0001;

/// The indices and weights of a multi-valued feature. Output row `i` is the sum of
/// `coefficients × rows[positions]` over `offsets[i]..offsets[i+1]`.
#[derive(Clone, Debug, PartialEq)]
pub struct JaggedIndices {
    /// For each key occurrence, its index among the unique keys of the table.
    pub positions: Vec<u32>,
    /// Bag boundaries. The length is the number of bags plus one.
    pub offsets: Vec<u32>,
    /// One coefficient per key, or empty if all are 1.
    pub coefficients: Vec<f32>,
}

impl JaggedIndices {
    /// Computes the coefficients for `pooling`. `weights` is empty or has one entry per key.
    pub fn new(pooling: Pooling, positions: Vec<u32>, offsets: &[u32], weights: &[f32]) -> Self {
        let coefficients = coefficients(pooling, offsets, weights);
        Self { positions, offsets: offsets.to_vec(), coefficients }
    }

    /// Creates bags of one key each.
    pub fn single(positions: Vec<u32>) -> Self {
        let offsets = (0..=positions.len() as u32).collect();
        Self { positions, offsets, coefficients: Vec::new() }
    }

    /// Returns the number of bags, which is the number of samples.
    #[allow(clippy::len_without_is_empty, reason = "a batch is never empty")]
    pub fn len(&self) -> usize {
        self.offsets.len() - 1
    }

    /// Returns true if every bag has exactly one key with coefficient 1.
    pub fn one_each(&self) -> bool {
        self.coefficients.is_empty() && self.positions.len() == self.len() && self.at_most_one()
    }

    /// Returns true if no bag has more than one key.
    pub fn at_most_one(&self) -> bool {
        at_most_one(&self.offsets)
    }

    /// Calls `each` with (output index, position, coefficient) for every key, in order. The output
    /// index is the bag, or with `width` the element of a matrix with that many columns.
    #[inline(always)]
    pub fn for_each(&self, width: Option<usize>, mut each: impl FnMut(usize, usize, f32)) {
        // Fast path for single-valued features, where an inner loop per bag would dominate the
        // cost.
        if width.is_none() && self.one_each() {
            for (bag, &position) in self.positions.iter().enumerate() {
                each(bag, position as usize, 1.0);
            }
            return;
        }
        for (bag, pair) in self.offsets.windows(2).enumerate() {
            let keys = pair[0] as usize..pair[1] as usize;
            for (column, i) in keys.take(width.unwrap_or(usize::MAX)).enumerate() {
                let index = width.map_or(bag, |width| bag * width + column);
                let coefficient = self.coefficients.get(i).copied().unwrap_or(1.0);
                each(index, self.positions[i] as usize, coefficient);
            }
        }
    }

    /// Returns (positions, coefficients, mask) as matrices with `width` columns. Padding is 0 in
    /// all three.
    pub fn padded(&self, width: usize) -> (Vec<i64>, Vec<f32>, Vec<f32>) {
        let elements = self.len() * width;
        let mut positions = vec![0; elements];
        let mut coefficients = vec![0.0; elements];
        let mut mask = vec![0.0; elements];
        self.for_each(Some(width), |index, position, coefficient| {
            (positions[index], coefficients[index], mask[index]) =
                (position as i64, coefficient, 1.0);
        });
        (positions, coefficients, mask)
    }
}

/// Returns true if no bag has more than one key. Has no early exit, so that the loop vectorizes.
fn at_most_one(offsets: &[u32]) -> bool {
    let ends = offsets.get(1..).unwrap_or_default();
    offsets.iter().zip(ends).fold(0, |all, (first, end)| all | (end - first)) <= 1
}

/// Weights are treated as canceling out if their sum is at most this fraction of the sum of their
/// magnitudes.
const CANCELLATION_TOLERANCE: f32 = 1e-6;

fn coefficients(pooling: Pooling, offsets: &[u32], weights: &[f32]) -> Vec<f32> {
    let plain = matches!(pooling, Pooling::Sum | Pooling::Padded);
    if plain || (weights.is_empty() && at_most_one(offsets)) {
        return weights.to_vec();
    }
    let count = offsets.last().map_or(0, |&last| last as usize);
    let mut coefficients = if weights.is_empty() { vec![1.0; count] } else { weights.to_vec() };
    for pair in offsets.windows(2) {
        let bag = &mut coefficients[pair[0] as usize..pair[1] as usize];
        let divisor = match pooling {
            Pooling::Mean => bag.iter().sum::<f32>(),
            _ => bag.iter().map(|weight| weight * weight).sum::<f32>().sqrt(),
        };
        // A bag whose weights cancel out, up to rounding error, pools to zero like an empty bag.
        let sizes: f32 = bag.iter().map(|weight| weight.abs()).sum();
        let factor =
            if divisor.abs() <= CANCELLATION_TOLERANCE * sizes { 0.0 } else { 1.0 / divisor };
        bag.iter_mut().for_each(|weight| *weight *= factor);
    }
    coefficients
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coefficients_match_pooling_mode() {
        let of = |pooling, weights: &[f32]| {
            JaggedIndices::new(pooling, vec![0; 3], &[0, 2, 2, 3], weights).coefficients
        };
        assert!(of(Pooling::Sum, &[]).is_empty());
        assert_eq!(of(Pooling::Sum, &[2.0, 3.0, 4.0]), [2.0, 3.0, 4.0]);
        assert_eq!(of(Pooling::Mean, &[]), [0.5, 0.5, 1.0]);
        assert_eq!(of(Pooling::Mean, &[1.0, 3.0, 0.0]), [0.25, 0.75, 0.0]);
        assert_eq!(of(Pooling::Sqrtn, &[3.0, 4.0, 2.0]), [0.6, 0.8, 1.0]);
    }

    #[test]
    fn weights_that_cancel_up_to_rounding_pool_to_zero() {
        let weights = [0.1f32, 0.6, -0.7];
        assert_ne!(weights.iter().sum::<f32>(), 0.0);
        let bags = JaggedIndices::new(Pooling::Mean, vec![0, 1, 2], &[0, 3], &weights);
        assert_eq!(bags.coefficients, [0.0; 3]);
    }

    #[test]
    fn single_key_bags_need_no_coefficients() {
        let bags = JaggedIndices::new(Pooling::Mean, vec![4, 5], &[0, 1, 2], &[]);
        assert!(bags.one_each());
        assert!(
            !JaggedIndices::new(Pooling::Mean, vec![4], &[0, 0, 1], &[]).one_each(),
            "one bag is empty"
        );
        assert!(!JaggedIndices::new(Pooling::Sum, vec![4, 5], &[0, 2, 2], &[]).one_each());
    }

    #[test]
    fn padding_has_no_weight() {
        let bags = JaggedIndices::new(Pooling::Padded, vec![7, 8, 9], &[0, 3, 3], &[1.0, 2.0, 3.0]);
        let (positions, coefficients, mask) = bags.padded(2);
        assert_eq!(positions, [7, 8, 0, 0]);
        assert_eq!(coefficients, [1.0, 2.0, 0.0, 0.0]);
        assert_eq!(mask, [1.0, 1.0, 0.0, 0.0]);
    }
}
