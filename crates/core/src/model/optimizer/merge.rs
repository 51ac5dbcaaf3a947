//! Merges the changes that workers make to a buffer, or to a dense weight that they own
//! (docs/internals/protocol.md 2.21).

use std::fmt;

use super::row::{self, Gradient, Row};
use crate::model::parameter::{InvalidParameter, require};
use crate::model::tensor_bytes::{FLOAT_BYTES, floats};

const DIGIT_BITS: usize = 16;
const PARTS_MAX: usize = 4;
/// Set in a pushed float of a [`MergeRule::Weight`] that is a value, and not an increase.
const ASSIGNMENT_BIT: u32 = 1;

/// How the changes that several workers make to one element of a buffer are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeRule {
    /// The element takes the last value that a worker gave it. Of the values of a synchronous
    /// round, it takes the mean if they are plain floats, and otherwise the largest.
    Last,
    /// The changes of all workers add up.
    Sum,
    /// The element keeps the largest value.
    Max,
    /// For a weight that the workers' own optimizers train. The increases of their steps add up,
    /// and a value that a program has assigned replaces the element. The lowest bit of a pushed
    /// float is set for an assignment, and is not part of the number.
    Weight,
}

impl fmt::Display for MergeRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Last => "last",
            Self::Sum => "sum",
            Self::Max => "max",
            Self::Weight => "weight",
        })
    }
}

/// The rule of a buffer: a dense variable that workers set instead of training it.
///
/// A push carries the new value of each element, or its increase under [`MergeRule::Sum`]. An
/// element that the worker has not changed starts with [`Merge::UNCHANGED`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Merge {
    /// How changes are combined.
    pub rule: MergeRule,
    /// The number of consecutive floats that hold one element, and never lie in different blocks.
    /// A float has 1, or 2 if it may be infinite: a numerator and a denominator.
    pub parts: u32,
    /// Whether the parts are the 1, 2 or 4 digits of an integer in base 65,536, lowest first. Only
    /// the last one has a sign.
    pub is_integer: bool,
}

/// The parts of one element, followed by zeros.
type Parts = [f32; PARTS_MAX];

impl From<MergeRule> for Merge {
    /// Returns the rule for a buffer of plain floats.
    fn from(rule: MergeRule) -> Self {
        Self { rule, parts: 1, is_integer: false }
    }
}

impl Merge {
    /// Stands for an element without a change. A new value of zero is sent as `0.0`.
    pub const UNCHANGED: f32 = -0.0;

    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        let (is_valid, expected) = match (self.is_integer, self.rule) {
            (_, MergeRule::Weight) => (self.parts == 1 && !self.is_integer, "1 float for a weight"),
            (true, _) => (matches!(self.parts, 1 | 2 | 4), "1, 2 or 4 for integers"),
            (false, MergeRule::Sum) => (self.parts == 1, "1 for a sum of floats"),
            (false, _) => (matches!(self.parts, 1 | 2), "1 or 2 for floats"),
        };
        require(is_valid, "merge.parts", self.parts, expected)
    }

    /// Returns what to push for a buffer of plain floats that a step has moved from `before` to
    /// `after`, or `None` if it has not changed.
    #[must_use]
    pub fn change(&self, before: &[f32], after: &[f32]) -> Option<Vec<f32>> {
        let element = |(&before, &after): (&f32, &f32)| match self.rule {
            _ if before == after => Self::UNCHANGED,
            MergeRule::Sum => after - before,
            MergeRule::Weight => unmarked(after - before),
            MergeRule::Last | MergeRule::Max => after + 0.0,
        };
        (before != after).then(|| before.iter().zip(after).map(element).collect())
    }

    /// Returns the one push that stands for the `pushes` of a round to one block. All are
    /// little-endian floats.
    ///
    /// # Panics
    ///
    /// Panics if the pushes differ in length.
    #[must_use]
    pub fn combine(&self, pushes: &[&[u8]]) -> Vec<u8> {
        let parts = self.parts as usize;
        let size = parts * FLOAT_BYTES;
        let length = pushes.first().map_or(0, |push| push.len());
        let mut combined = Vec::with_capacity(length);
        let mut given = Vec::with_capacity(pushes.len());
        for start in (0..length).step_by(size) {
            given.clear();
            given.extend(pushes.iter().filter_map(|push| changed(&push[start..start + size])));
            let element = self.combine_element(&given).unwrap_or([Self::UNCHANGED; PARTS_MAX]);
            combined.extend(element[..parts].iter().flat_map(|part| part.to_le_bytes()));
        }
        combined
    }

    fn combine_element(&self, given: &[Parts]) -> Option<Parts> {
        let elements = given.iter().copied();
        match self.rule {
            MergeRule::Sum => elements.reduce(|sum, other| self.sum(sum, other)),
            MergeRule::Weight => {
                let pushed = elements.map(|element| element[0]).reduce(|first, second| {
                    let mark = (first.to_bits() | second.to_bits()) & ASSIGNMENT_BIT;
                    let both = unmarked(changed_weight(unmarked(first), second));
                    f32::from_bits(both.to_bits() | mark)
                })?;
                Some([pushed, 0.0, 0.0, 0.0])
            }
            MergeRule::Last if self.parts == 1 && !self.is_integer => {
                // In double precision, the mean of equal values is that value.
                let sum = elements.map(|element| f64::from(element[0])).reduce(|a, b| a + b)?;
                Some([(sum / given.len() as f64) as f32 + 0.0, 0.0, 0.0, 0.0])
            }
            MergeRule::Last | MergeRule::Max => {
                elements.reduce(|largest, other| self.larger(largest, other))
            }
        }
    }

    /// An integer wraps around, as it does in PyTorch.
    fn sum(&self, first: Parts, second: Parts) -> Parts {
        if !self.is_integer {
            return [first[0] + second[0], 0.0, 0.0, 0.0];
        }
        let sum = integer(first).wrapping_add(integer(second));
        let last = self.parts as usize - 1;
        std::array::from_fn(|index| {
            let digit = sum >> (DIGIT_BITS * index);
            match index.cmp(&last) {
                std::cmp::Ordering::Less => f32::from(digit as u16),
                std::cmp::Ordering::Equal => f32::from(digit as i16),
                std::cmp::Ordering::Greater => 0.0,
            }
        })
    }

    /// NaN counts as the largest value, as it does in `torch.maximum`.
    fn larger(&self, first: Parts, second: Parts) -> Parts {
        let float = |parts: Parts| if self.parts == 1 { parts[0] } else { parts[0] / parts[1] };
        let is_second = if self.is_integer {
            integer(second) > integer(first)
        } else {
            float(second) > float(first) || float(second).is_nan()
        };
        if is_second { second } else { first }
    }
}

#[inline(always)]
fn unmarked(pushed: f32) -> f32 {
    f32::from_bits(pushed.to_bits() & !ASSIGNMENT_BIT)
}

/// Applies one pushed float under [`MergeRule::Weight`].
#[inline(always)]
fn changed_weight(weight: f32, pushed: f32) -> f32 {
    if pushed.to_bits() & ASSIGNMENT_BIT == 0 { weight + pushed } else { unmarked(pushed) }
}

/// Returns the number of weights that stay as they are, because they would not be finite.
#[inline(always)]
fn change_weights(weights: &mut [f32], pushed: &[u8]) -> u32 {
    let mut skipped = 0;
    for (weight, pushed) in weights.iter_mut().zip(floats(pushed)) {
        let new = changed_weight(*weight, pushed);
        *weight = if new.is_finite() { new } else { *weight };
        skipped += u32::from(!new.is_finite());
    }
    skipped
}

fn integer(digits: Parts) -> i64 {
    digits
        .iter()
        .rev()
        .fold(0, |value: i64, &digit| (value << DIGIT_BITS).wrapping_add(digit as i64))
}

fn padded(values: impl Iterator<Item = f32>) -> Parts {
    let mut parts = [0.0; PARTS_MAX];
    parts.iter_mut().zip(values).for_each(|(part, value)| *part = value);
    parts
}

/// Decodes one element of a push, unless it is [`Merge::UNCHANGED`].
fn changed(bytes: &[u8]) -> Option<Parts> {
    (!bytes.starts_with(&Merge::UNCHANGED.to_le_bytes())).then(|| padded(floats(bytes)))
}

impl row::Kernel for Merge {
    #[inline(always)]
    fn apply<G: Gradient>(&self, row: Row<'_>, _: G) -> u32 {
        // A step changes all weights of a network, so they get a loop that can be vectorized.
        if self.rule == MergeRule::Weight {
            return change_weights(row.weights, row.bytes);
        }
        let parts = self.parts as usize;
        let pushed = row.bytes.chunks_exact(parts * FLOAT_BYTES);
        let mut skipped = 0;
        for (stored, bytes) in row.weights.chunks_exact_mut(parts).zip(pushed) {
            let Some(given) = changed(bytes) else { continue };
            let old = padded(stored.iter().copied());
            let new = match self.rule {
                MergeRule::Last => given,
                MergeRule::Sum | MergeRule::Weight => self.sum(old, given),
                MergeRule::Max => self.larger(old, given),
            };
            if new[0].is_finite() {
                stored.copy_from_slice(&new[..parts]);
            } else {
                skipped += 1;
            }
        }
        skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::optimizer::OptimizerSpec;

    const SAME: f32 = Merge::UNCHANGED;

    fn raw(values: &[f32]) -> Vec<u8> {
        values.iter().flat_map(|value| value.to_le_bytes()).collect()
    }

    /// Returns the results of the pushes one after the other, and of a round.
    fn merged(merge: Merge, initial: &[f32], pushes: &[&[f32]]) -> [Vec<f32>; 2] {
        let spec = OptimizerSpec::from(merge);
        assert!(spec.validate().is_ok() && !spec.is_trainable());
        let pushes = Vec::from_iter(pushes.iter().copied().map(raw));
        let round = merge.combine(&Vec::from_iter(pushes.iter().map(Vec::as_slice)));
        [pushes, vec![round]].map(|pushes| {
            let mut values = initial.to_vec();
            for push in &pushes {
                spec.apply(&spec.scalars(1, 0), &mut values, &mut [], push);
            }
            values
        })
    }

    #[test]
    fn only_the_changed_floats_are_merged() {
        let before = [1.0, 1.0, 1.0];
        let merge = |rule: MergeRule| {
            let merge = Merge::from(rule);
            assert_eq!(merge.change(&before, &before), None);
            let first = merge.change(&before, &[9.0, -0.0, 1.0]).unwrap();
            let second = merge.change(&before, &[5.0, 1.0, 1.0]).unwrap();
            merged(merge, &before, &[&first, &second])
        };
        assert_eq!(merge(MergeRule::Last), [[5.0, 0.0, 1.0], [7.0, 0.0, 1.0]]);
        assert_eq!(merge(MergeRule::Sum), [[13.0, 0.0, 1.0]; 2]);
        assert_eq!(merge(MergeRule::Max), [[9.0, 1.0, 1.0]; 2]);
    }

    #[test]
    fn integers_carry_and_compare_across_their_digits() {
        let merge = |rule| {
            let merge = Merge { rule, parts: 2, is_integer: true };
            // The initial value is 65,535, and the pushes are 65,537 and -2.
            merged(merge, &[65_535.0, 0.0], &[&[1.0, 1.0], &[65_534.0, -1.0], &[SAME, SAME]])
        };
        assert_eq!(merge(MergeRule::Last), [[65_534.0, -1.0], [1.0, 1.0]]);
        assert_eq!(merge(MergeRule::Sum), [[65_534.0, 1.0]; 2]);
        assert_eq!(merge(MergeRule::Max), [[1.0, 1.0]; 2]);
    }

    #[test]
    fn weights_add_increases_and_take_assignments() {
        let assigned = |value: f32| f32::from_bits(value.to_bits() | ASSIGNMENT_BIT);
        let first = [0.5, assigned(4.0), 0.5, assigned(3.0), SAME];
        let second = [0.25, 0.25, assigned(0.0), assigned(3.0), 0.0];
        let results = merged(MergeRule::Weight.into(), &[1.0; 5], &[&first, &second]);
        assert_eq!(results, [[1.75, 4.25, 0.0, 3.0, 1.0]; 2]);
    }

    #[test]
    fn maximum_starts_from_minus_infinity() {
        let merge = Merge { rule: MergeRule::Max, parts: 2, is_integer: false };
        assert_eq!(merged(merge, &[-1.0, 0.0], &[&[-7.0, 1.0], &[-9.0, 1.0]]), [[-7.0, 1.0]; 2]);
    }

    #[test]
    fn sum_that_would_overflow_is_skipped() {
        let results = merged(MergeRule::Sum.into(), &[f32::MAX], &[&[f32::MAX]]);
        assert_eq!(results, [[f32::MAX]; 2]);
    }

    #[test]
    fn invalid_parts_and_options_are_rejected() {
        for (parts, is_integer) in [(0, true), (3, true), (8, true), (2, false)] {
            assert!(Merge { rule: MergeRule::Sum, parts, is_integer }.validate().is_err());
        }
        let spec = OptimizerSpec::from(Merge::from(MergeRule::Last));
        assert!(OptimizerSpec { l2_decay: 0.1, ..spec }.validate().is_err());
    }
}
