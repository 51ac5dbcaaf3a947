//! Gradient descent with momentum.

use super::row::{self, Element, Gradient, Row};
use super::{OptimizerSlot, StepScalars, require_fraction, require_learning_rate};
use crate::model::parameter::InvalidParameter;

/// `b ← µ·b + g`, then `w ← w − lr·b`, or `w ← w − lr·(g + µ·b)` with Nesterov momentum.
///
/// Heavy-ball momentum as in `torch.optim.SGD(momentum=µ, nesterov=…)` without dampening. The
/// learning rate is applied outside the buffer, so a schedule takes effect immediately.
///
/// Updates are lazy: a row's buffer and weights change only when the row is pushed.
///
/// Staleness adds momentum of its own (Mitliagkas et al.: "Asynchrony begets momentum", 2016). A
/// gradient that has missed k updates of its weights is therefore applied with µ / (1 + k).
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Momentum {
    /// Learning rate.
    pub learning_rate: f32,
    /// Momentum factor µ: the fraction of the buffer that is kept at each update.
    pub momentum: f32,
    /// Enables Nesterov momentum.
    pub nesterov: bool,
}

impl Momentum {
    pub(super) const SLOTS: [OptimizerSlot; 1] = [OptimizerSlot::per_parameter("momentum")];

    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        require_learning_rate("momentum.learning_rate", self.learning_rate)?;
        require_fraction("momentum.momentum", self.momentum.into())
    }

    pub(super) fn kernel(&self, scalars: &StepScalars) -> Kernel {
        Kernel {
            learning_rate: scalars.learning_rate,
            momentum: self.momentum,
            nesterov: self.nesterov,
        }
    }
}

/// The kernel for one [`Momentum`] update.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kernel {
    learning_rate: f32,
    pub(super) momentum: f32,
    nesterov: bool,
}

impl Element<1> for Kernel {
    #[inline(always)]
    fn next(&self, weight: f32, [buffer]: [f32; 1], g: f32) -> (f32, [f32; 1]) {
        let buffer = self.momentum * buffer + g;
        let step = if self.nesterov { g + self.momentum * buffer } else { buffer };
        (weight - self.learning_rate * step, [buffer])
    }
}

impl row::Kernel for Kernel {
    #[inline(always)]
    fn apply<G: Gradient>(&self, row: Row<'_>, gradient: G) -> u32 {
        row::elementwise(self, row, gradient)
    }
}
