//! Shortens the stale gradient of a weight matrix along its dominant input direction
//! (docs/internals/protocol.md 2.15).
//!
//! The inputs of a layer have a large part in common, such as the mean of a ReLU. A step along that
//! part moves all outputs together, so late steps make them swing. The swings dominate the gradient
//! and the optimizer's second moments, and the layer learns little else.
//!
//! The direction is the first right singular vector of the recent gradients, tracked by one power
//! iteration per step. The effect is that of centering the inputs, as in Schraudolph: "Centering
//! neural network gradient factors" (1998). Biases keep their gradients, and so the calibration.

use std::collections::BTreeMap;

use downpour_core::cluster::view::JobView;
use downpour_core::id::VariableId;
use downpour_core::model::spec::{Shape, VariableSpec};
use downpour_core::protocol::consistency::Mode;
use downpour_core::simd::instruction_set::InstructionSet;
use downpour_core::simd::sum::sum_pairs;

/// The weight of a new gradient in the direction.
const MOMENTUM: f32 = 0.2;
/// With fewer inputs, one direction would be too much of what a layer has to learn.
const INPUTS_MIN: u64 = 8;
/// A shorter direction has lost its precision.
const NORM_MIN: f64 = 1e-35;

/// The directions of a worker's matrices, over all its loops.
#[derive(Debug, Default)]
pub(crate) struct Deflations(BTreeMap<VariableId, Option<Deflation>>);

impl Deflations {
    /// Corrects the finite gradient of a dense variable, if it is a matrix that needs that.
    pub(crate) fn apply(
        &mut self,
        view: &JobView,
        id: VariableId,
        gradient: &mut [f32],
        missed_steps: u32,
    ) {
        if let Some(variable) = view.variable(id)
            && variable.spec.optimizer.corrects_staleness()
            && !matches!(view.consistency.of(variable), Mode::Sync { .. })
            && let Some(deflation) =
                self.0.entry(id).or_insert_with(|| Deflation::new(&variable.spec))
        {
            deflation.apply(gradient, missed_steps);
        }
    }
}

/// The dominant input direction of one matrix.
#[derive(Debug)]
struct Deflation {
    /// A moving average of GᵀG v, for the gradients G and the earlier unit directions v.
    direction: Vec<f32>,
}

impl Deflation {
    /// Returns `None` unless the variable is a matrix, or a stack of kernels, with enough inputs.
    fn new(spec: &VariableSpec) -> Option<Self> {
        let Shape::Dense(dense) = &spec.shape else { return None };
        let inputs: u64 = dense.shape.iter().skip(1).product();
        (inputs >= INPUTS_MIN).then(|| Self { direction: vec![0.0; inputs as usize] })
    }

    /// Divides the dominant part of a finite `gradient` by the number of steps in flight. Zeros
    /// stay zero, because they may freeze or mask a weight.
    fn apply(&mut self, gradient: &mut [f32], missed_steps: u32) {
        let (unit, removed) = if let Some(unit) = self.unit_direction() {
            (unit, 1.0 - 1.0 / (1.0 + missed_steps as f32))
        } else {
            // A guess would mix the gradients of large inputs into those of small ones.
            self.direction.fill(0.0);
            let inputs = self.direction.len();
            (vec![(inputs as f32).sqrt().recip(); inputs], 0.0)
        };
        self.direction.iter_mut().for_each(|value| *value *= 1.0 - MOMENTUM);
        InstructionSet::best().run(
            #[inline(always)]
            || {
                for row in gradient.chunks_exact_mut(unit.len()) {
                    let along = sum_pairs(row, &unit, |value, unit| value * unit);
                    if !(along * along).is_finite() {
                        continue;
                    }
                    for ((value, unit), sum) in row.iter_mut().zip(&unit).zip(&mut self.direction) {
                        *sum += MOMENTUM * along * *value;
                        *value -= if *value == 0.0 { 0.0 } else { removed * along * unit };
                    }
                }
            },
        );
    }

    fn unit_direction(&self) -> Option<Vec<f32>> {
        let values = self.direction.iter().copied().map(f64::from);
        let norm = values.clone().map(|value| value * value).sum::<f64>().sqrt();
        let is_known = norm.is_finite() && norm > NORM_MIN;
        is_known.then(|| values.map(|value| (value / norm) as f32).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two orthogonal rows, of which the first dominates.
    const GRADIENT: [f32; 6] = [30.0, 40.0, 0.0, 4.0, -3.0, 1.0];

    fn assert_converges(deflation: &mut Deflation, scale: f32) {
        let mut gradient = GRADIENT;
        for _ in 0..500 {
            gradient = GRADIENT.map(|value| value * scale);
            deflation.apply(&mut gradient, 9);
            assert_eq!(gradient[2], 0.0);
        }
        for (value, expected) in gradient.into_iter().zip([3.0, 4.0, 0.0, 4.0, -3.0, 1.0]) {
            assert!((value / scale - expected).abs() < 1e-3, "{gradient:?}");
        }
    }

    #[test]
    fn only_the_dominant_direction_is_shortened() {
        for scale in [1e-12, 1.0, 1e12] {
            assert_converges(&mut Deflation { direction: vec![0.0; 3] }, scale);
        }
    }

    #[test]
    fn first_gradient_is_only_observed() {
        let mut gradient = GRADIENT;
        Deflation { direction: vec![0.0; 3] }.apply(&mut gradient, 9);
        assert_eq!(gradient, GRADIENT);
    }

    #[test]
    fn direction_recovers_from_extreme_gradients() {
        for extreme in [0.0, 1e19, f32::MAX] {
            let mut deflation = Deflation { direction: vec![0.0; 3] };
            for _ in 0..500 {
                let mut gradient = [extreme; 6];
                deflation.apply(&mut gradient, 9);
                assert!(gradient.iter().all(|value| value.is_finite()));
            }
            assert_converges(&mut deflation, 1.0);
        }
    }
}
