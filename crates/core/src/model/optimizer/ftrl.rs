//! FTRL-Proximal (follow the regularized leader).

use std::hint::select_unpredictable;

use super::row::{self, Element, Gradient, Row};
use super::{OptimizerSlot, StepScalars, require_non_negative, require_positive};
use crate::model::parameter::{InvalidParameter, require};

/// `n' = n + g²`, `z' = z + g − ((√n' − √n) / α)·w`. The new weight is 0 if `|z'| ≤ λ₁`, and
/// otherwise `w' = −sign(z')·(|z'| − λ₁) / ((β + √n') / α + λ₂)`.
///
/// McMahan et al.: "Ad click prediction: a view from the trenches" (KDD 2013, algorithm 1). Each
/// parameter has its own learning rate, and a weight stays exactly 0 until |z| exceeds λ₁. α is the
/// learning rate, which a schedule may change.
///
/// # Initial values
///
/// The weight is a function of z and n alone, so the paper starts at 0. Here a row may start at any
/// `w₀`. Its first update uses the z that yields that weight: `z₀ = −w₀·((β + √n) / α + λ₂) −
/// sign(w₀)·λ₁`. With λ₁ > 0, zero initialization is usually the right choice.
///
/// # Changing the learning rate
///
/// z depends on the α with which it was accumulated, so changing α would move the weight even
/// without a gradient. Whenever z and n do not yield the stored weight, the update therefore starts
/// from the z that does.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ftrl {
    /// α: the learning rate.
    pub learning_rate: f32,
    /// β: damps the first steps. The paper's value of 1 is a good choice. May be 0 if `l2` is
    /// positive.
    pub beta: f32,
    /// L1 regularization strength λ₁. A weight is 0 until |z| exceeds it.
    pub l1: f32,
    /// L2 regularization strength λ₂, which pulls weights toward 0.
    pub l2: f32,
}

impl Ftrl {
    pub(super) const SLOTS: [OptimizerSlot; 2] =
        [OptimizerSlot::per_parameter("ftrl_z"), OptimizerSlot::per_parameter("ftrl_n")];

    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        require_positive("ftrl.learning_rate", self.learning_rate)?;
        require_non_negative("ftrl.beta", self.beta)?;
        require_non_negative("ftrl.l1", self.l1)?;
        require_non_negative("ftrl.l2", self.l2)?;
        let divides = self.beta > 0.0 || self.l2 > 0.0;
        require(divides, "ftrl.beta", self.beta, "above 0 when l2 is 0")
    }

    pub(super) fn kernel(&self, scalars: &StepScalars) -> Kernel {
        // A learning rate of 0 causes a division by zero, so the update is skipped. Treat a
        // non-finite rate the same way.
        let alpha = scalars.learning_rate;
        let alpha = if alpha.is_finite() { alpha } else { 0.0 };
        Kernel { alpha, beta: self.beta, l1: self.l1, l2: self.l2 }
    }
}

/// The kernel for one [`Ftrl`] update.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kernel {
    alpha: f32,
    beta: f32,
    l1: f32,
    l2: f32,
}

impl Kernel {
    /// Returns the factor that maps a weight to the part of z that exceeds λ₁.
    #[inline(always)]
    fn strength(&self, root: f32) -> f32 {
        (self.beta + root) / self.alpha + self.l2
    }

    /// Returns the weight implied by z and √n.
    #[inline(always)]
    fn weight(&self, z: f32, root: f32) -> f32 {
        let beyond = z.abs() - self.l1;
        select_unpredictable(beyond > 0.0, -beyond.copysign(z) / self.strength(root), 0.0)
    }
}

impl Element<2> for Kernel {
    #[inline(always)]
    fn next(&self, weight: f32, [z, n]: [f32; 2], g: f32) -> (f32, [f32; 2]) {
        let root = n.sqrt();
        let fitting = -(weight * self.strength(root) + self.l1.copysign(weight));
        let fits = (weight == 0.0) | (self.weight(z, root) == weight);
        let z = select_unpredictable(fits, z, fitting);
        let n = n + g * g;
        let new_root = n.sqrt();
        let z = z + g - (new_root - root) / self.alpha * weight;
        (self.weight(z, new_root), [z, n])
    }
}

impl row::Kernel for Kernel {
    #[inline(always)]
    fn apply<G: Gradient>(&self, row: Row<'_>, gradient: G) -> u32 {
        row::elementwise(self, row, gradient)
    }
}
