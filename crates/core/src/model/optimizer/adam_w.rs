//! AdamW: Adam with decoupled weight decay.

use super::{Adam, OptimizerSlot, StepScalars, adam};
use super::{require_fraction, require_learning_rate, require_non_negative, require_positive};
use crate::model::parameter::InvalidParameter;

/// [`Adam`] with decoupled weight decay: `w ← w·(1 − lr·λ)`, followed by the Adam step. The decay
/// does not enter the moving averages.
///
/// Loshchilov, Hutter: "Decoupled weight decay regularization" (ICLR 2019), as in
/// `torch.optim.AdamW`. The notes on step counts and sparse updates in [`Adam`] also apply: **a row
/// decays only when it is pushed**.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AdamW {
    /// Learning rate.
    pub learning_rate: f32,
    /// Decay rate of the moving average of the gradient.
    pub beta1: f64,
    /// Decay rate of the moving average of the squared gradient.
    pub beta2: f64,
    /// Term added to the bias-corrected denominator for numerical stability.
    pub epsilon: f32,
    /// Weight decay λ. Each push shrinks the row's weights by the fraction lr·λ.
    pub weight_decay: f32,
}

impl AdamW {
    pub(super) const SLOTS: [OptimizerSlot; 2] = Adam::SLOTS;

    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        require_learning_rate("adam_w.learning_rate", self.learning_rate)?;
        require_fraction("adam_w.beta1", self.beta1)?;
        require_fraction("adam_w.beta2", self.beta2)?;
        require_positive("adam_w.epsilon", self.epsilon)?;
        require_non_negative("adam_w.weight_decay", self.weight_decay)
    }

    pub(super) fn kernel(&self, scalars: &StepScalars) -> adam::Kernel {
        let Self { learning_rate, beta1, beta2, epsilon, weight_decay } = *self;
        let decay = f64::from(scalars.learning_rate) * f64::from(weight_decay);
        let mut kernel = Adam { learning_rate, beta1, beta2, epsilon }.kernel(scalars);
        kernel.retained = (1.0 - decay) as f32;
        kernel
    }
}
