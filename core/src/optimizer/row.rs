//! One row under one gradient: what all optimizers share.
//!
//! An optimizer says what becomes of one element ([`Element`]) from its weight, its slots and its gradient. The loop here does
//! that to groups of elements that fill a vector register, stores what is finite and counts what is not. Grouping changes no bit:
//! elements do not see each other.

use crate::prefetch::prefetch_near;
use crate::tensor_bytes::{FLOAT_BYTES, float};

/// Elements of the widest group: a cache line.
pub(super) const WIDE: usize = 16;
/// How far ahead gradients are asked for, and the floats of a dense block. By itself a processor looks no further than the end of a page, and not at all while
/// many other requests are on their way.
const AHEAD_FLOATS: usize = 512;

/// An optimizer that treats every element alike, with `SLOTS` slots per parameter.
pub(super) trait Element<const SLOTS: usize> {
    /// The new weight and slots. `#[inline(always)]`, + − × ÷ √ only.
    fn next(&self, weight: f32, slots: [f32; SLOTS], gradient: f32) -> (f32, [f32; SLOTS]);
}

/// An optimizer with everything that is constant over the rows of one update worked out.
pub(super) trait Kernel {
    /// Applies one gradient and returns how many elements were left as they were. `#[inline(always)]`.
    fn apply<G: Gradient>(&self, row: Row<'_>, gradient: G) -> u32;
}

/// A row and the gradient's bytes for it.
pub(super) struct Row<'a> {
    pub(super) weights: &'a mut [f32],
    pub(super) state: &'a mut [f32],
    pub(super) bytes: &'a [u8],
}

/// Rows of `dim()` weights and their slots, each with its part of `gradients`. `dim` is a function so that a constant one makes a type, and code, of its own.
pub(super) fn with_gradients<'a>(
    dim: impl Fn() -> usize,
    rows: &'a mut [&mut [f32]],
    mut gradients: &'a [u8],
) -> impl Iterator<Item = Row<'a>> {
    rows.iter_mut().map(
        #[inline(always)]
        move |floats| {
            let (weights, state) = floats.split_at_mut(dim());
            let bytes;
            (bytes, gradients) = gradients.split_at(dim() * FLOAT_BYTES);
            Row { weights, state, bytes }
        },
    )
}

/// How the gradient that arrived becomes the one that the optimizer sees.
pub(super) trait Gradient: Copy {
    /// What holds for one row; none when the row is to be left as it is.
    #[inline(always)]
    fn of_row(self, _: &Row<'_>) -> Option<Self> {
        Some(self)
    }

    fn element(self, gradient: f32, weight: f32) -> f32;
}

/// The gradient as it arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct AsItCame;

impl Gradient for AsItCame {
    #[inline(always)]
    fn element(self, gradient: f32, _: f32) -> f32 {
        gradient
    }
}

/// Clipped, then with decay: `g·scale + l2·w`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Modified {
    /// Longest that the gradient of a row may be.
    pub(super) norm_max: Option<f32>,
    pub(super) l2: f32,
    /// `norm_max / norm` of this row where it is too long, else 1.
    pub(super) scale: f32,
}

impl Gradient for Modified {
    /// Works out the scale of a row; none when its norm is not finite.
    #[inline(always)]
    fn of_row(self, row: &Row<'_>) -> Option<Self> {
        let Some(norm_max) = self.norm_max else { return Some(self) };
        let norm = sum_of_squares(row.weights, row.bytes, AsItCame).sqrt();
        let scale = if norm > norm_max { norm_max / norm } else { 1.0 };
        norm.is_finite().then_some(Self { scale, ..self })
    }

    #[inline(always)]
    fn element(self, gradient: f32, weight: f32) -> f32 {
        gradient * self.scale + self.l2 * weight
    }
}

/// Applies an optimizer that treats every element alike: in groups of 16 (a register of AVX-512, two of AVX2), then of 4, then one
/// by one.
#[inline(always)]
pub(super) fn elementwise<const SLOTS: usize>(
    optimizer: &impl Element<SLOTS>,
    row: Row<'_>,
    gradient: impl Gradient,
) -> u32 {
    let Row { weights, state, bytes } = row;
    let dim = weights.len();
    assert!(state.len() == SLOTS * dim, "floats of optimizer slots");
    let mut rest = state;
    let mut slots: [&mut [f32]; SLOTS] = std::array::from_fn(|_| {
        let (slot, behind) = std::mem::take(&mut rest).split_at_mut(dim);
        rest = behind;
        slot
    });
    let (weights, slots) = (weights, &mut slots);
    let (done, wide) = groups::<WIDE, SLOTS>(optimizer, gradient, 0, weights, slots, bytes);
    if done == dim {
        return wide;
    }
    let (done, narrow) = groups::<4, SLOTS>(optimizer, gradient, done, weights, slots, bytes);
    let (_, single) = groups::<1, SLOTS>(optimizer, gradient, done, weights, slots, bytes);
    wide + narrow + single
}

/// As many groups of `LANES` elements as there are behind `start`: how far that came, and how many elements were left as they were.
#[inline(always)]
fn groups<const LANES: usize, const SLOTS: usize>(
    optimizer: &impl Element<SLOTS>,
    gradient: impl Gradient,
    start: usize,
    weights: &mut [f32],
    slots: &mut [&mut [f32]; SLOTS],
    bytes: &[u8],
) -> (usize, u32) {
    let (mut at, mut skipped, dim) = (start, 0, weights.len());
    let (gradients, _) = bytes.as_chunks::<FLOAT_BYTES>().0[start..dim].as_chunks::<LANES>();
    for (weights, gradients) in
        weights[start..].as_chunks_mut::<LANES>().0.iter_mut().zip(gradients)
    {
        if LANES == WIDE {
            prefetch_near(gradients.as_ptr().wrapping_add(AHEAD_FLOATS));
            if at + AHEAD_FLOATS < dim {
                prefetch_near(weights.as_ptr().wrapping_add(AHEAD_FLOATS));
                for slot in &*slots {
                    prefetch_near(slot.as_ptr().wrapping_add(at + AHEAD_FLOATS));
                }
            }
        }
        // Copies: the compiler need not wonder whether weights, slots and gradient overlap.
        let old = *weights;
        let old_slots: [[f32; LANES]; SLOTS] =
            std::array::from_fn(|slot| *chunk_mut(slots[slot], at));
        let (mut new, mut new_slots) = (old, old_slots);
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

/// Stores the elements whose new weight and slots are finite, and counts the others. It computes them once more, so that where all are finite they need not
/// leave the registers.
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

/// Sum of the squares of a row's gradient as the optimizer sees it, in one order everywhere: eight lanes, square `i` added to lane
/// `i mod 8` in rising order of `i`, each lane starting at 0; then `t[j] = lane[j] + lane[j+4]`, and the sum is
/// `(t[0] + t[2]) + (t[1] + t[3])`.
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
    // All lanes again, so that their sums stay in registers.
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
