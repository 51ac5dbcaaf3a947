//! An exponential moving average, for running statistics.

use super::Rule;
use super::row::{self, Element, Gradient, Row};
use crate::model::parameter::{InvalidParameter, require};
use crate::model::spec::VariableSpec;

/// `w ← (1 − momentum)·w + momentum·s`, where a push carries an observed value `s` instead of a
/// gradient. For dense variables such as the running statistics of batch normalization.
///
/// The result is always a weighted mean of the initial and the observed values, so it is stable
/// however stale the pushes are. The rule has no optimizer slots and no learning rate. A
/// synchronous round applies the mean of the values that were observed in it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Average {
    /// The weight of a new observation, above 0 and at most 1, like `momentum` in
    /// `torch.nn.BatchNorm1d`, whose default is 0.1.
    pub momentum: f32,
}

impl Average {
    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        let is_valid = self.momentum > 0.0 && self.momentum <= 1.0;
        require(is_valid, "average.momentum", self.momentum, "above 0 and at most 1")
    }

    /// Returns the value to push for a buffer that a forward pass moved from `before` to `after`
    /// with this momentum. Returns `None` if the buffer did not change, so there is nothing to
    /// push.
    #[must_use]
    pub fn observed(&self, before: &[f32], after: &[f32]) -> Option<Vec<f32>> {
        let solve = |(&before, &after): (&f32, &f32)| {
            let before = f64::from(before);
            let after = f64::from(after);
            (before + (after - before) / f64::from(self.momentum)) as f32
        };
        (before != after).then(|| before.iter().zip(after).map(solve).collect())
    }
}

impl VariableSpec {
    /// Returns true for a running statistic of a normalization layer, by the names that PyTorch
    /// gives them. Other buffers, such as counters, need not depend on the weights.
    #[must_use]
    pub fn is_norm_statistic(&self) -> bool {
        let attribute = self.name.rsplit(['.', '/']).next().unwrap_or_default();
        matches!(self.optimizer.rule, Rule::Average(_))
            && matches!(attribute, "running_mean" | "running_var" | "running_weight")
    }
}

impl Element<0> for Average {
    #[inline(always)]
    fn next(&self, weight: f32, []: [f32; 0], observed: f32) -> (f32, [f32; 0]) {
        ((1.0 - self.momentum) * weight + self.momentum * observed, [])
    }
}

impl row::Kernel for Average {
    #[inline(always)]
    fn apply<G: Gradient>(&self, row: Row<'_>, gradient: G) -> u32 {
        row::elementwise(self, row, gradient)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::optimizer::{OptimizerSpec, StepScalars};

    #[test]
    fn average_repeats_the_local_update_at_any_learning_rate() {
        let average = Average { momentum: 0.25 };
        let before = [4.0, -8.0];
        let after = [5.0, -6.0];
        assert_eq!(average.observed(&before, &before), None);
        let observed = average.observed(&before, &after).unwrap();
        assert_eq!(observed, [8.0, 0.0]);
        let bytes: Vec<u8> = observed.iter().flat_map(|value| value.to_le_bytes()).collect();
        let spec = OptimizerSpec::from(average);
        for learning_rate in [0.0, 7.0] {
            let mut weights = before;
            spec.apply(
                &StepScalars { learning_rate, ..spec.scalars(1, 0) },
                &mut weights,
                &mut [],
                &bytes,
            );
            assert_eq!(weights, after);
        }
    }

    #[test]
    fn average_rejects_the_options_of_optimizers() {
        let spec = OptimizerSpec::from(Average { momentum: 1.0 });
        assert!(spec.validate().is_ok() && !spec.is_trainable());
        assert!(OptimizerSpec { l2_decay: 0.1, ..spec }.validate().is_err());
        for momentum in [0.0, 1.5, f32::NAN] {
            assert!(OptimizerSpec::from(Average { momentum }).validate().is_err());
        }
    }
}
