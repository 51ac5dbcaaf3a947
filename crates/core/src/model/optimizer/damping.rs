//! Shortens the step of a stale gradient (docs/internals/protocol.md 2.15).
//!
//! Workers that pull the same frequent row compute similar gradients, and each would take the whole
//! step. A row that has already gone k such steps since the pull takes 1 / (1 + k) of another. The
//! optimizer's state is updated as usual.
//!
//! The distance is measured along the signs of the gradient, which is about where an adaptive
//! optimizer steps. A push therefore needs only one number per row, its [`projection`].
//!
//! This is a directional form of Barkai, Hakimi, Schuster: "Gap-aware mitigation of gradient
//! staleness" (ICLR 2020). It needs no state of its own.

use super::{OptimizerSpec, Rule, Update};
use crate::model::encoding::Encoding;
use crate::model::tensor_bytes::floats;

/// Returns the sum of a row's `weights`, each with the sign of its `gradient` applied. Compression
/// keeps those signs, so a worker and a server get the same sum for the same weights.
#[inline]
pub fn projection(weights: impl Iterator<Item = f32>, gradient: impl Iterator<Item = f32>) -> f32 {
    weights.zip(gradient).map(|(weight, gradient)| signed(weight, gradient)).sum()
}

#[inline(always)]
fn signed(value: f32, gradient: f32) -> f32 {
    f32::from_bits(value.to_bits() ^ (gradient.to_bits() & 1 << 31))
}

impl OptimizerSpec {
    /// Returns true if the steps of stale rows are shortened. Under SGD, a row remains the sum of
    /// its updates in any order, and FTRL computes the weights from its state alone.
    #[must_use]
    pub const fn damps_stale_rows(&self) -> bool {
        !matches!(self.rule, Rule::Sgd(_) | Rule::Momentum(_) | Rule::Ftrl(_) | Rule::Average(_))
    }
}

impl Update {
    /// Like [`Update::apply`], for a gradient that was computed from weights with the
    /// [`projection`] `pulled`, which a pull has sent in `encoding`. `before` is a buffer.
    ///
    /// The result equals that of `apply` if the row has not changed, or if `pulled` is NaN.
    pub fn apply_stale(
        &self,
        (weights, state): (&mut [f32], &mut [f32]),
        gradient: &[u8],
        (pulled, encoding): (f32, Encoding),
        before: &mut Vec<[u8; 4]>,
    ) -> u32 {
        before.clear();
        before.extend(weights.iter().map(|weight| weight.to_le_bytes()));
        before.extend_from_within(..);
        let (old, visible) = before.as_flattened_mut().split_at_mut(size_of_val(weights));
        encoding.round(visible);
        let moved = projection(floats(visible), floats(gradient)) - pulled;
        let skipped = self.apply(weights, state, gradient);
        if moved == 0.0 {
            return skipped;
        }
        let mut length = 0.0;
        let mut direction = 0.0;
        for ((new, old), gradient) in weights.iter().zip(floats(old)).zip(floats(gradient)) {
            length += (new - old).abs();
            direction += signed(new - old, gradient);
        }
        // Momentum can carry a step against its gradient.
        let ahead = signed(moved, direction);
        let scale: f32 = length / (length + ahead);
        if ahead > 0.0 && scale.is_finite() {
            for (new, old) in weights.iter_mut().zip(floats(old)) {
                *new = old + scale * (*new - old);
            }
        }
        skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::optimizer::{Adagrad, OptimizerKind, StepScalars};

    /// Returns the weight after a gradient whose plain step is -1.
    fn stepped(weight: f32, pulled: f32, encoding: Encoding) -> f32 {
        let rule = Adagrad { learning_rate: 1.0, epsilon: 0.0, initial_accumulator: 0.0 };
        let optimizer = OptimizerSpec::from(rule);
        let mut weights = [weight];
        let mut sum = [0.0];
        optimizer.update(&optimizer.scalars(1, 0)).apply_stale(
            (&mut weights, &mut sum),
            &2f32.to_le_bytes(),
            (pulled, encoding),
            &mut Vec::new(),
        );
        assert_eq!(sum, [4.0]);
        weights[0]
    }

    #[test]
    fn step_is_shortened_only_if_others_have_taken_it() {
        let pulled = [5.0, 8.0, 2.0, f32::NAN, f32::INFINITY];
        let results = pulled.map(|pulled| stepped(5.0, pulled, Encoding::Exact));
        assert_eq!(results, [4.0, 4.75, 4.0, 4.0, 5.0]);
        assert_eq!(stepped(1023.0, 1024.0, Encoding::Weights), 1022.0, "rounding is no movement");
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
