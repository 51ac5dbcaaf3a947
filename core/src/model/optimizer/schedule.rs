//! Learning rate schedules, driven by the job's clock.

use std::f64::consts::PI;

use super::{power, require_non_negative};
use crate::model::parameter::{InvalidParameter, require};

/// A learning rate schedule: a linear warm-up followed by a decay.
///
/// The clock is the number of steps that the most advanced session has finished, as far as the
/// shard knows (docs/internals/protocol.md 2.7). Only the primary evaluates the schedule, once per
/// update, and it writes the result into the log record. The schedule may therefore use powers and
/// cosines, which applying a record may not.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Schedule {
    /// Length of the linear warm-up, in steps. Step `t` (from 0) uses `(t + 1) / warm_up_steps` of
    /// the learning rate. 0 disables the warm-up.
    pub warm_up_steps: u64,
    /// The decay after the warm-up. Its steps are counted from the end of the warm-up.
    pub then: LrDecay,
}

/// How the learning rate decays after the warm-up.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum LrDecay {
    /// The learning rate stays constant.
    #[default]
    Constant,
    /// Multiplies the learning rate by `factor` every `every` steps, like
    /// `torch.optim.lr_scheduler.StepLR`.
    Step {
        /// Number of steps between decays.
        every: u64,
        /// The decay factor, from 0 to 1.
        factor: f64,
    },
    /// Decays along half a cosine to `floor` over `steps` steps and then stays there, like
    /// `CosineAnnealingLR` up to `T_max`.
    Cosine {
        /// Number of steps until the minimum learning rate is reached.
        steps: u64,
        /// The minimum learning rate (`eta_min` in PyTorch).
        floor: f32,
    },
}

impl Schedule {
    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        let count = |field, steps| require(steps > 0, field, steps as f64, "at least 1");
        match self.then {
            LrDecay::Constant => Ok(()),
            LrDecay::Step { every, factor } => {
                count("schedule.step.every", every)?;
                let fraction = (0.0..=1.0).contains(&factor);
                require(fraction, "schedule.step.factor", factor, "from 0 to 1")
            }
            LrDecay::Cosine { steps, floor } => {
                count("schedule.cosine.steps", steps)?;
                require_non_negative("schedule.cosine.floor", floor)
            }
        }
    }

    /// Returns the learning rate at `clock` for the base rate `base`.
    #[must_use]
    pub fn learning_rate(&self, base: f32, clock: u64) -> f32 {
        let base = f64::from(base);
        let Some(time) = clock.checked_sub(self.warm_up_steps) else {
            return (base * (clock + 1) as f64 / self.warm_up_steps as f64) as f32;
        };
        let rate = match self.then {
            LrDecay::Constant => base,
            LrDecay::Step { every, factor } => base * power(factor, time / every.max(1)),
            LrDecay::Cosine { steps, floor } => {
                let floor = f64::from(floor);
                let fraction = time.min(steps) as f64 / steps.max(1) as f64;
                floor + (base - floor) * (1.0 + (PI * fraction).cos()) / 2.0
            }
        };
        rate as f32
    }
}
