//! Corrects the step of a stale gradient (docs/internals/protocol.md 2.15).
//!
//! Workers that pull the same row compute similar gradients, and each would take the whole step. A
//! row that has already gone k such steps since the pull takes 1 / (1 + k) of another. The distance
//! is measured along the signs of the gradient, which is about where an adaptive optimizer steps.
//! This is a directional form of Barkai, Hakimi, Schuster: "Gap-aware mitigation of gradient
//! staleness" (ICLR 2020).
//!
//! That slows down all learning, so the rate of such a row rises in return. But it falls for the
//! weights that a large share of the samples use, because those make all predictions swing.
//!
//! A push needs only one number per row, its [`summary`]. The optimizer's state changes as usual.

use super::{OptimizerSpec, Rule, StepScalars, Update};
use crate::model::encoding::Encoding;
use crate::model::tensor_bytes::floats;

/// The bits of a summary that hold the square root of the share, or 0 if that is unknown.
const SHARE_BITS: u32 = 0xff;
/// The highest multiple of a row's rate. Higher ones have made models diverge.
const RATE_FACTOR_MAX: f32 = 6.0;

/// Describes a row that a step has read, for [`Update::apply_stale`]. `share` is the number of its
/// uses per sample, or 0 if that is unknown.
#[inline]
#[must_use]
pub fn summary(weights: &[f32], gradient: &[f32], share: f32) -> f32 {
    let code = (share.min(1.0).sqrt() * SHARE_BITS as f32).ceil() as u32;
    f32::from_bits(projection(weights.iter().copied(), gradient.iter().copied()).to_bits() | code)
}

/// Returns the sum of a row's `weights`, each with the sign of its `gradient` applied. Compression
/// keeps those signs, so a worker and a server get the same sum for the same weights.
#[inline]
fn projection(weights: impl Iterator<Item = f32>, gradient: impl Iterator<Item = f32>) -> f32 {
    without_share(weights.zip(gradient).map(|(weight, gradient)| signed(weight, gradient)).sum())
}

#[inline]
fn without_share(summary: f32) -> f32 {
    f32::from_bits(summary.to_bits() & !SHARE_BITS)
}

#[inline(always)]
fn signed(value: f32, gradient: f32) -> f32 {
    f32::from_bits(value.to_bits() ^ (gradient.to_bits() & 1 << 31))
}

/// What has happened to a row between a pull and its push.
#[derive(Clone, Copy, Debug)]
pub struct StaleRow {
    /// The [`summary`] of the pulled row, or NaN.
    pub summary: f32,
    /// The encoding of the pull.
    pub pulled_as: Encoding,
    /// The number of other steps in between.
    pub missed_steps: u32,
    /// About how many of those have updated the row.
    pub missed_updates: u32,
}

impl StaleRow {
    fn rate_factor(self) -> f32 {
        let root = (self.summary.to_bits() & SHARE_BITS) as f32 / SHARE_BITS as f32;
        if self.missed_updates == 0 || root == 0.0 {
            return 1.0;
        }
        let missed = self.missed_steps as f32;
        let given_back = (1.0 + missed).sqrt().min(1.0 + self.missed_updates as f32);
        given_back.min(RATE_FACTOR_MAX) / (1.0 + 2.0 * missed * root * root)
    }
}

impl OptimizerSpec {
    /// Returns true if the steps of stale gradients are corrected. Under SGD, a weight remains the
    /// sum of its updates in any order, and FTRL computes the weights from its state alone.
    #[must_use]
    pub const fn corrects_staleness(&self) -> bool {
        !matches!(self.rule, Rule::Sgd(_) | Rule::Momentum(_) | Rule::Ftrl(_) | Rule::Average(_))
    }

    /// Like [`OptimizerSpec::update`], at the lower rate of dense gradients that have missed steps.
    #[must_use]
    pub fn dense_update(&self, scalars: &StepScalars) -> Update {
        let missed = if self.corrects_staleness() { scalars.missed_steps } else { 0 };
        let learning_rate = scalars.learning_rate / (1.0 + missed as f32).sqrt().sqrt();
        self.update(&StepScalars { learning_rate, ..*scalars })
    }
}

impl Update {
    /// Like [`Update::apply`], for the gradient of a stale `row`. `before` is a buffer.
    ///
    /// The result equals that of `apply` if no other step has updated the row.
    pub fn apply_stale(
        &self,
        (weights, state): (&mut [f32], &mut [f32]),
        gradient: &[u8],
        row: StaleRow,
        before: &mut Vec<[u8; 4]>,
    ) -> u32 {
        before.clear();
        before.extend(weights.iter().map(|weight| weight.to_le_bytes()));
        before.extend_from_within(..);
        let (old, visible) = before.as_flattened_mut().split_at_mut(size_of_val(weights));
        row.pulled_as.round(visible);
        let moved = projection(floats(visible), floats(gradient)) - without_share(row.summary);
        let factor = row.rate_factor();
        let skipped = self.apply(weights, state, gradient);
        if moved == 0.0 && factor == 1.0 {
            return skipped;
        }
        let mut length = 0f32;
        let mut direction = 0.0;
        for ((new, old), gradient) in weights.iter().zip(floats(old)).zip(floats(gradient)) {
            length += (new - old).abs();
            direction += signed(new - old, gradient);
        }
        // Momentum can carry a step against its gradient.
        let ahead = signed(moved, direction).max(0.0);
        let scale: f32 = factor / (1.0 + ahead / (factor * length));
        if scale != 1.0 && scale.is_finite() && length.is_finite() {
            for (new, old) in weights.iter_mut().zip(floats(old)) {
                *new = (old + scale * (*new - old)).clamp(f32::MIN, f32::MAX);
            }
        }
        skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::optimizer::{Adagrad, OptimizerKind};

    /// Returns the weight after a gradient whose plain step is -1.
    fn stepped(weight: f32, summary: f32, pulled_as: Encoding, missed_updates: u32) -> f32 {
        let rule = Adagrad { learning_rate: 1.0, epsilon: 0.0, initial_accumulator: 0.0 };
        let optimizer = OptimizerSpec::from(rule);
        let mut weights = [weight];
        let mut sum = [0.0];
        optimizer.update(&optimizer.scalars(1, 0)).apply_stale(
            (&mut weights, &mut sum),
            &2f32.to_le_bytes(),
            StaleRow { summary, pulled_as, missed_steps: 15, missed_updates },
            &mut Vec::new(),
        );
        assert_eq!(sum, [4.0]);
        weights[0]
    }

    #[test]
    fn step_is_shortened_only_if_others_have_taken_it() {
        let pulled = [5.0, 8.0, 2.0, f32::NAN, f32::INFINITY];
        let results = pulled.map(|pulled| stepped(5.0, pulled, Encoding::Exact, 0));
        assert_eq!(results, [4.0, 4.75, 4.0, 4.0, 5.0]);
        assert_eq!(
            stepped(1023.0, 1024.0, Encoding::Weights, 0),
            1022.0,
            "rounding is no movement"
        );
    }

    #[test]
    fn rate_rises_for_shared_rows_and_falls_for_common_ones() {
        let cases =
            [(0, 1.0, 1.0), (1, 1e-6, 2.0), (15, 1e-6, 4.0), (15, 0.5, 0.25), (15, 0.0, 1.0)];
        for (missed_updates, share, expected) in cases {
            let summary = summary(&[0.3], &[2.0], share);
            let step = 0.3 - stepped(0.3, summary, Encoding::Exact, missed_updates);
            assert!((step / expected - 1.0).abs() < 0.01, "{missed_updates} {share}: {step}");
        }
    }

    #[test]
    fn missed_steps_lower_the_momentum_of_adam() {
        let optimizer = OptimizerSpec::new(OptimizerKind::Adam.rule(0.1));
        let kept = |step, missed_steps| {
            let scalars = StepScalars { missed_steps, ..optimizer.scalars(step, 0) };
            let mut state = [1.0, 1.0];
            optimizer.apply(&scalars, &mut [0.0], &mut state, &0f32.to_le_bytes());
            state[0]
        };
        assert_eq!([kept(100, 0), kept(100, 8), kept(1, 8)], [0.9, 0.1, 0.9]);
    }
}
