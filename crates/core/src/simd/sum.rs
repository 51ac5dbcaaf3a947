//! Sums of floats in a fixed order that the compiler can vectorize.

const LANES: usize = 8;

/// Returns the sum of `term` over the pairs of two slices of the same length. The result has the
/// same bits with every instruction set.
#[inline(always)]
pub fn sum_pairs<A: Copy, B: Copy>(left: &[A], right: &[B], term: impl Fn(A, B) -> f32) -> f32 {
    let (left, left_rest) = left.as_chunks::<LANES>();
    let (right, right_rest) = right.as_chunks::<LANES>();
    let mut lanes = [0.0; LANES];
    for (left, right) in left.iter().zip(right) {
        for lane in 0..LANES {
            lanes[lane] += term(left[lane], right[lane]);
        }
    }
    let mut sum = lanes.into_iter().sum();
    for (&left, &right) in left_rest.iter().zip(right_rest) {
        sum += term(left, right);
    }
    sum
}
