//! SparseAdam: Adam with ε inside the bias correction.

use super::{Adam, StepScalars, adam, require_fraction, require_learning_rate, require_positive};
use crate::model::parameter::InvalidParameter;

/// [`Adam`] with the step `w ← w − (lr·√(1−β2ᵗ) / (1−β1ᵗ))·m / (√v + ε)`, for tables.
///
/// This is `torch.optim.SparseAdam`, and the form at the end of section 2 in the paper of Kingma
/// and Ba. It takes shorter first steps than [`Adam`] where gradients are as small as ε.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SparseAdam {
    /// Learning rate.
    pub learning_rate: f32,
    /// Decay rate of the moving average of the gradient.
    pub beta1: f64,
    /// Decay rate of the moving average of the squared gradient.
    pub beta2: f64,
    /// Term added to the denominator before bias correction.
    pub epsilon: f32,
}

impl SparseAdam {
    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        require_learning_rate("sparse_adam.learning_rate", self.learning_rate)?;
        require_fraction("sparse_adam.beta1", self.beta1)?;
        require_fraction("sparse_adam.beta2", self.beta2)?;
        require_positive("sparse_adam.epsilon", self.epsilon)
    }

    pub(super) fn kernel(&self, scalars: &StepScalars) -> adam::Kernel {
        let Self { learning_rate, beta1, beta2, epsilon } = *self;
        let mut kernel = Adam { learning_rate, beta1, beta2, epsilon }.kernel(scalars);
        kernel.step_size *= kernel.root_correction2;
        kernel.root_correction2 = 1.0;
        kernel
    }
}
