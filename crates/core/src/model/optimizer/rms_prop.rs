//! RMSProp: a moving average of the squared gradient.

use super::row::{self, Element, Gradient, Row};
use super::{
    OptimizerSlot, StepScalars, require_fraction, require_learning_rate, require_positive,
};
use crate::model::parameter::InvalidParameter;

/// `v ← α·v + (1−α)·g²`, `w ← w − lr·(g / (√v + ε))`. With momentum: `b ← µ·b + g / (√v + ε)`,
/// `w ← w − lr·b`.
///
/// Tieleman, Hinton: "Lecture 6.5" (2012), as in `torch.optim.RMSprop` without centering. A row's
/// slots change only when the row is pushed. α is f64, because in f32, 1 − α for a value such as
/// 0.99 is already wrong in the sixth digit.
///
/// Stale gradients get less momentum, as with [`Momentum`](super::Momentum).
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RmsProp {
    /// Learning rate.
    pub learning_rate: f32,
    /// Decay rate of the moving average of the squared gradient.
    pub alpha: f64,
    /// Term added to the denominator for numerical stability.
    pub epsilon: f32,
    /// Momentum factor µ. If 0, no momentum slot is allocated.
    pub momentum: f32,
}

impl RmsProp {
    const SLOTS: [OptimizerSlot; 2] = [
        OptimizerSlot::per_parameter("rms_prop_square"),
        OptimizerSlot::per_parameter("rms_prop_momentum"),
    ];

    pub(super) const fn slots(&self) -> &'static [OptimizerSlot] {
        let [square, _] = &Self::SLOTS;
        if self.momentum == 0.0 { std::slice::from_ref(square) } else { &Self::SLOTS }
    }

    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        require_learning_rate("rms_prop.learning_rate", self.learning_rate)?;
        require_fraction("rms_prop.alpha", self.alpha)?;
        require_positive("rms_prop.epsilon", self.epsilon)?;
        require_fraction("rms_prop.momentum", self.momentum.into())
    }

    pub(super) fn kernel(&self, scalars: &StepScalars) -> Kernel {
        Kernel {
            learning_rate: scalars.learning_rate,
            alpha: self.alpha as f32,
            one_minus_alpha: (1.0 - self.alpha) as f32,
            epsilon: self.epsilon,
            momentum: self.momentum,
            has_buffer: self.momentum != 0.0,
        }
    }
}

/// The kernel for one [`RmsProp`] update.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kernel {
    learning_rate: f32,
    alpha: f32,
    /// 1 − α.
    one_minus_alpha: f32,
    epsilon: f32,
    pub(super) momentum: f32,
    /// Whether rows have a momentum slot. Staleness may lower `momentum` to 0.
    has_buffer: bool,
}

impl Element<1> for Kernel {
    #[inline(always)]
    fn next(&self, weight: f32, [square]: [f32; 1], g: f32) -> (f32, [f32; 1]) {
        let square = self.alpha * square + self.one_minus_alpha * (g * g);
        (weight - self.learning_rate * (g / (square.sqrt() + self.epsilon)), [square])
    }
}

impl Element<2> for Kernel {
    #[inline(always)]
    fn next(&self, weight: f32, [square, buffer]: [f32; 2], g: f32) -> (f32, [f32; 2]) {
        let square = self.alpha * square + self.one_minus_alpha * (g * g);
        let buffer = self.momentum * buffer + g / (square.sqrt() + self.epsilon);
        (weight - self.learning_rate * buffer, [square, buffer])
    }
}

impl row::Kernel for Kernel {
    #[inline(always)]
    fn apply<G: Gradient>(&self, row: Row<'_>, gradient: G) -> u32 {
        if self.has_buffer {
            row::elementwise::<2>(self, row, gradient)
        } else {
            row::elementwise::<1>(self, row, gradient)
        }
    }
}
