//! Shortens the step of a stale gradient (docs/internals/protocol.md 2.15).
//!
//! Workers that pull the same frequent row compute similar gradients, and each would take the whole
//! step. With the optimizer's step `s`, and the distance `d` that the row has moved since the pull,
//! the row moves by `s / (1 + max(0, s·d) / (s·s))`. A row that has already gone k such steps in
//! this direction thus takes 1 / (1 + k) of another. The optimizer's state is updated as usual.
//!
//! This is a directional form of Barkai, Hakimi, Schuster: "Gap-aware mitigation of gradient
//! staleness" (ICLR 2020). It needs no state of its own.

use super::{OptimizerSpec, Rule, Update};
use crate::model::row_format::{RowFormat, from_bf16, to_bf16};
use crate::model::tensor_bytes::floats;

impl OptimizerSpec {
    /// Returns true if the steps of stale rows are shortened. Under SGD, a row remains the sum of
    /// its updates in any order, and FTRL computes the weights from its state alone.
    #[must_use]
    pub const fn damps_stale_rows(&self) -> bool {
        !matches!(self.rule, Rule::Sgd(_) | Rule::Momentum(_) | Rule::Ftrl(_) | Rule::Average(_))
    }
}

impl Update {
    /// Like [`Update::apply`], for a gradient that was computed from the weights `pulled`, which
    /// are little-endian f32 values that a pull has rounded to `format`. `before` is a buffer.
    ///
    /// The result equals that of `apply` if the row has not changed, or if `pulled` is NaN.
    pub fn apply_stale(
        &self,
        (weights, state): (&mut [f32], &mut [f32]),
        gradient: &[u8],
        (pulled, format): (&[u8], RowFormat),
        before: &mut Vec<f32>,
    ) -> u32 {
        before.clear();
        before.extend_from_slice(weights);
        let skipped = self.apply(weights, state, gradient);
        let mut squares = 0.0;
        let mut overlap = 0.0;
        for ((new, &old), pulled) in weights.iter().zip(&*before).zip(floats(pulled)) {
            let visible = if format == RowFormat::Bf16 { from_bf16(to_bf16(old)) } else { old };
            let step = new - old;
            squares += step * step;
            overlap += step * (visible - pulled);
        }
        let scale: f32 = squares / (squares + overlap);
        if overlap > 0.0 && scale.is_finite() {
            for (new, old) in weights.iter_mut().zip(&*before) {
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
    fn stepped(weight: f32, pulled: f32, format: RowFormat) -> f32 {
        let rule = Adagrad { learning_rate: 1.0, epsilon: 0.0, initial_accumulator: 0.0 };
        let optimizer = OptimizerSpec::from(rule);
        let mut weights = [weight];
        let mut sum = [0.0];
        optimizer.update(&optimizer.scalars(1, 0)).apply_stale(
            (&mut weights, &mut sum),
            &2f32.to_le_bytes(),
            (&pulled.to_le_bytes(), format),
            &mut Vec::new(),
        );
        assert_eq!(sum, [4.0]);
        weights[0]
    }

    #[test]
    fn step_is_shortened_only_if_others_have_taken_it() {
        let pulled = [5.0, 8.0, 2.0, f32::NAN, f32::INFINITY];
        let results = pulled.map(|pulled| stepped(5.0, pulled, RowFormat::F32));
        assert_eq!(results, [4.0, 4.75, 4.0, 4.0, 5.0]);
        assert_eq!(stepped(1023.0, 1024.0, RowFormat::Bf16), 1022.0, "rounding is no movement");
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
