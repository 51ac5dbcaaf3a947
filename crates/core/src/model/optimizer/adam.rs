//! Adam: moving averages of the gradient and its square.

use super::row::{self, Element, Gradient, Row};
use super::{
    OptimizerSlot, StepScalars, require_fraction, require_learning_rate, require_positive,
};
use crate::model::parameter::InvalidParameter;

/// `m ← β1·m + (1−β1)·g`, `v ← β2·v + (1−β2)·g²`, `w ← w − (lr / (1−β1ᵗ))·m / (√v / √(1−β2ᵗ) + ε)`.
///
/// Kingma, Ba: "Adam: a method for stochastic optimization" (ICLR 2015, algorithm 1), as in
/// `torch.optim.Adam`.
///
/// The betas are f64, because in f32, 1 − β2 for a value such as 0.999 is already wrong in the
/// fifth digit.
///
/// # Step count
///
/// t counts the pushes that one *shard* has applied to the *variable*, and each log record carries
/// it. A step of a table reaches even the shards that have none of its rows. So t is the number of
/// steps in which the table had a gradient, as in `torch.optim.SparseAdam`.
///
/// A stale step counts only on the shards that have one of its rows, which saves messages. That
/// matters only for early steps, before βᵗ vanishes.
///
/// # Stale gradients
///
/// Staleness acts like momentum (Mitliagkas et al.: "Asynchrony begets momentum", 2016). A dense
/// gradient that has missed k steps is therefore applied with β1 / (1 + k).
///
/// # Sparse updates
///
/// Updates are lazy, as in `SparseAdam`: a row's m and v decay only when the row is pushed.
/// [`SparseAdam`](super::SparseAdam) adds ε to √v before bias correction. Here ε is added after it,
/// for both tables and dense variables.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Adam {
    /// Learning rate.
    pub learning_rate: f32,
    /// Decay rate of the moving average of the gradient.
    pub beta1: f64,
    /// Decay rate of the moving average of the squared gradient.
    pub beta2: f64,
    /// Term added to the bias-corrected denominator for numerical stability.
    pub epsilon: f32,
}

impl Adam {
    pub(super) const SLOTS: [OptimizerSlot; 2] =
        [OptimizerSlot::per_parameter("adam_m"), OptimizerSlot::per_parameter("adam_v")];

    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        require_learning_rate("adam.learning_rate", self.learning_rate)?;
        require_fraction("adam.beta1", self.beta1)?;
        require_fraction("adam.beta2", self.beta2)?;
        require_positive("adam.epsilon", self.epsilon)
    }

    pub(super) fn kernel(&self, scalars: &StepScalars) -> Kernel {
        let correction1 = 1.0 - scalars.beta1_power;
        let correction2 = 1.0 - scalars.beta2_power;
        // The bias correction of the first steps assumes the configured β1.
        let missed_steps = if correction1 > 0.9 { scalars.missed_steps } else { 0 };
        let beta1 = self.beta1 / (1.0 + f64::from(missed_steps));
        Kernel {
            beta1: beta1 as f32,
            one_minus_beta1: (1.0 - beta1) as f32,
            beta2: self.beta2 as f32,
            one_minus_beta2: (1.0 - self.beta2) as f32,
            step_size: (f64::from(scalars.learning_rate) / correction1) as f32,
            root_correction2: correction2.sqrt() as f32,
            epsilon: self.epsilon,
            retained: 1.0,
        }
    }
}

/// The kernel for one [`Adam`] update.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kernel {
    beta1: f32,
    /// 1 − β1.
    one_minus_beta1: f32,
    beta2: f32,
    /// 1 − β2.
    one_minus_beta2: f32,
    pub(super) step_size: f32,
    pub(super) root_correction2: f32,
    epsilon: f32,
    /// Factor applied to the weight for decay: 1 − lr·λ for [`AdamW`](super::AdamW), and exactly 1
    /// (no effect) for [`Adam`].
    pub(super) retained: f32,
}

impl Element<2> for Kernel {
    #[inline(always)]
    fn next(&self, weight: f32, [m, v]: [f32; 2], g: f32) -> (f32, [f32; 2]) {
        let m = self.beta1 * m + self.one_minus_beta1 * g;
        let v = self.beta2 * v + self.one_minus_beta2 * (g * g);
        let root = v.sqrt() / self.root_correction2;
        (weight * self.retained - self.step_size * m / (root + self.epsilon), [m, v])
    }
}

impl row::Kernel for Kernel {
    #[inline(always)]
    fn apply<G: Gradient>(&self, row: Row<'_>, gradient: G) -> u32 {
        row::elementwise(self, row, gradient)
    }
}
