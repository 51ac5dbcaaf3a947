//! The per-row update loop that all optimizers share.
//!
//! An optimizer defines how one element changes ([`Element`]) given its weight, slots and gradient.
//! The loop applies that to groups of elements that fill a vector register, stores finite results
//! and counts the others. Elements are independent, so grouping does not change the result.

use crate::model::tensor_bytes::{FLOAT_BYTES, float};
use crate::simd::prefetch::prefetch_near;

/// Number of elements in the widest group, which fills one cache line.
const WIDE: usize = 16;
/// Prefetch distance, in floats, for gradients and dense blocks. The hardware prefetcher stops at
/// page boundaries and is inactive while many other requests are in flight.
const PREFETCH_FLOATS: usize = 512;

/// An element-wise optimizer with `SLOTS` slots per parameter.
pub(super) trait Element<const SLOTS: usize> {
    /// Returns the new weight and slots. Implementations must be `#[inline(always)]` and use only +
    /// − × ÷ √.
    fn next(&self, weight: f32, slots: [f32; SLOTS], gradient: f32) -> (f32, [f32; SLOTS]);
}

/// An optimizer kernel with all per-update constants precomputed.
pub(super) trait Kernel {
    /// Applies one gradient and returns the number of skipped elements. Implementations must be
    /// `#[inline(always)]`.
    fn apply<G: Gradient>(&self, row: Row<'_>, gradient: G) -> u32;
}

/// A row and the raw bytes of its gradient.
pub(super) struct Row<'a> {
    pub(super) weights: &'a mut [f32],
    pub(super) state: &'a mut [f32],
    pub(super) bytes: &'a [u8],
}

/// A transformation of the received gradient, applied before the optimizer sees it.
pub(super) trait Gradient: Copy {
    /// Specializes the transformation for one row. Returns `None` if the row must be skipped.
    #[inline(always)]
    fn for_row(self, _: &Row<'_>) -> Option<Self> {
        Some(self)
    }

    fn element(self, gradient: f32, weight: f32) -> f32;
}

/// The identity transformation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unmodified;

impl Gradient for Unmodified {
    #[inline(always)]
    fn element(self, gradient: f32, _: f32) -> f32 {
        gradient
    }
}

/// Clipping followed by L2 decay: `g·scale + l2·w`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Modified {
    /// Maximum norm of a row's gradient.
    pub(super) norm_max: Option<f32>,
    pub(super) l2: f32,
    /// `norm_max / norm` if the current row's norm exceeds the maximum, and otherwise 1.
    pub(super) scale: f32,
}

impl Gradient for Modified {
    /// Computes the row's clipping scale. Returns `None` if the norm is not finite.
    #[inline(always)]
    fn for_row(self, row: &Row<'_>) -> Option<Self> {
        let Some(norm_max) = self.norm_max else { return Some(self) };
        let norm = sum_of_squares(row.weights, row.bytes, Unmodified).sqrt();
        let scale = if norm > norm_max { norm_max / norm } else { 1.0 };
        norm.is_finite().then_some(Self { scale, ..self })
    }

    #[inline(always)]
    fn element(self, gradient: f32, weight: f32) -> f32 {
        gradient * self.scale + self.l2 * weight
    }
}

/// Applies an element-wise optimizer in groups of 16 (one AVX-512 or two AVX2 registers), then in
/// groups of 4, then one element at a time.
#[inline(always)]
pub(super) fn elementwise<const SLOTS: usize>(
    optimizer: &impl Element<SLOTS>,
    row: Row<'_>,
    gradient: impl Gradient,
) -> u32 {
    let Row { weights, state, bytes } = row;
    let dim = weights.len();
    assert!(state.len() == SLOTS * dim, "state length must match the optimizer slots");
    let mut rest = state;
    let mut slots: [&mut [f32]; SLOTS] = std::array::from_fn(|_| {
        let (slot, tail) = std::mem::take(&mut rest).split_at_mut(dim);
        rest = tail;
        slot
    });
    let slots = &mut slots;
    let (done, wide) = groups::<WIDE, SLOTS>(optimizer, gradient, 0, weights, slots, bytes);
    if done == dim {
        return wide;
    }
    let (done, narrow) = groups::<4, SLOTS>(optimizer, gradient, done, weights, slots, bytes);
    let (_, single) = groups::<1, SLOTS>(optimizer, gradient, done, weights, slots, bytes);
    wide + narrow + single
}

/// Updates as many full groups of `LANES` elements as fit after `start`. Returns the end position
/// and the number of skipped elements.
#[inline(always)]
fn groups<const LANES: usize, const SLOTS: usize>(
    optimizer: &impl Element<SLOTS>,
    gradient: impl Gradient,
    start: usize,
    weights: &mut [f32],
    slots: &mut [&mut [f32]; SLOTS],
    bytes: &[u8],
) -> (usize, u32) {
    let mut at = start;
    let mut skipped = 0;
    let dim = weights.len();
    let (gradients, _) = bytes.as_chunks::<FLOAT_BYTES>().0[start..dim].as_chunks::<LANES>();
    for (weights, gradients) in
        weights[start..].as_chunks_mut::<LANES>().0.iter_mut().zip(gradients)
    {
        if LANES == WIDE {
            prefetch_near(gradients.as_ptr().wrapping_add(PREFETCH_FLOATS));
            if at + PREFETCH_FLOATS < dim {
                prefetch_near(weights.as_ptr().wrapping_add(PREFETCH_FLOATS));
                for slot in &*slots {
                    prefetch_near(slot.as_ptr().wrapping_add(at + PREFETCH_FLOATS));
                }
            }
        }
        // Work on copies, so that the compiler need not assume that weights, slots and gradient
        // alias.
        let old = *weights;
        let old_slots: [[f32; LANES]; SLOTS] =
            std::array::from_fn(|slot| *chunk_mut(slots[slot], at));
        let mut new = old;
        let mut new_slots = old_slots;
        let mut finite = true;
        for lane in 0..LANES {
            let g = gradient.element(f32::from_le_bytes(gradients[lane]), old[lane]);
            let slots = std::array::from_fn(|slot| old_slots[slot][lane]);
            let (weight, slots) = optimizer.next(old[lane], slots, g);
            finite &= weight.is_finite();
            new[lane] = weight;
            for slot in 0..SLOTS {
                finite &= slots[slot].is_finite();
                new_slots[slot][lane] = slots[slot];
            }
        }
        if finite {
            *weights = new;
            for slot in 0..SLOTS {
                *chunk_mut(slots[slot], at) = new_slots[slot];
            }
        } else {
            let slots = slots.each_mut().map(|slot| &mut slot[at..][..LANES]);
            skipped += store_finite(optimizer, gradient, weights, slots, gradients);
        }
        at += LANES;
    }
    (at, skipped)
}

#[inline(always)]
fn chunk_mut<const LANES: usize>(floats: &mut [f32], at: usize) -> &mut [f32; LANES] {
    floats[at..].first_chunk_mut().expect("slots are as long as weights")
}

/// Stores the elements whose new weight and slots are finite and counts the others. It recomputes
/// them so that the fast path can keep its values in registers.
#[cold]
#[inline(never)]
fn store_finite<const SLOTS: usize>(
    optimizer: &impl Element<SLOTS>,
    gradient: impl Gradient,
    weights: &mut [f32],
    mut slots: [&mut [f32]; SLOTS],
    gradients: &[[u8; FLOAT_BYTES]],
) -> u32 {
    let mut skipped = 0;
    for (lane, (weight, &g)) in weights.iter_mut().zip(gradients).enumerate() {
        let g = gradient.element(f32::from_le_bytes(g), *weight);
        let (new, new_slots) = optimizer.next(*weight, slots.each_ref().map(|slot| slot[lane]), g);
        if new.is_finite() && new_slots.iter().all(|slot| slot.is_finite()) {
            *weight = new;
            slots.iter_mut().zip(new_slots).for_each(|(slot, new)| slot[lane] = new);
        } else {
            skipped += 1;
        }
    }
    skipped
}

const LANES: usize = 8;

/// Returns the sum of squares of a row's transformed gradient, in a fixed order. Eight lanes start
/// at 0, and square `i` is added to lane `i mod 8` in ascending order of `i`. Then
/// `t[j] = lane[j] + lane[j+4]`, and the sum is `(t[0] + t[2]) + (t[1] + t[3])`.
#[inline(always)]
pub(super) fn sum_of_squares(weights: &[f32], bytes: &[u8], gradient: impl Gradient) -> f32 {
    let mut lanes = [0.0f32; LANES];
    let mut at = 0;
    while let Some(weights) = weights[at..].first_chunk::<LANES>() {
        let bytes = &bytes[at * FLOAT_BYTES..][..LANES * FLOAT_BYTES];
        for lane in 0..LANES {
            let g = float(&bytes[lane * FLOAT_BYTES..][..FLOAT_BYTES]);
            let g = gradient.element(g, weights[lane]);
            lanes[lane] += g * g;
        }
        at += LANES;
    }
    // Iterate over all lanes for the remainder too, so that the sums stay in registers.
    for (lane, sum) in lanes.iter_mut().enumerate() {
        if let Some(&weight) = weights.get(at + lane) {
            let g = float(&bytes[(at + lane) * FLOAT_BYTES..][..FLOAT_BYTES]);
            let g = gradient.element(g, weight);
            *sum += g * g;
        }
    }
    let [a, b, c, d, e, f, g, h] = lanes;
    ((a + e) + (c + g)) + ((b + f) + (d + h))
}
