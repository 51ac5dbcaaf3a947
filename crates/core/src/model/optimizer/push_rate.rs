//! The inputs to the learning rate that a worker sends with each push.

use super::require_non_negative;
use crate::model::parameter::InvalidParameter;

/// What a push contributes to the learning rate of one variable.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PushRate {
    /// Multiplies the scheduled learning rate. Default: 1.
    pub scale: f32,
    /// Progress through the current data, in epochs. Default: 0.
    pub epoch: f32,
}

impl Default for PushRate {
    fn default() -> Self {
        Self { scale: 1.0, epoch: 0.0 }
    }
}

impl PushRate {
    /// Rejects values that are negative or not finite.
    pub fn validate(self) -> Result<(), InvalidParameter> {
        require_non_negative("lr_scale", self.scale)?;
        require_non_negative("epoch", self.epoch)
    }

    /// Returns the mean of the contributions to a round, or the default if there are none.
    #[must_use]
    pub fn mean(rates: impl Iterator<Item = Self>) -> Self {
        let mut scale = 0.0;
        let mut epoch = 0.0;
        let mut count = 0.0;
        for rate in rates {
            scale += f64::from(rate.scale);
            epoch += f64::from(rate.epoch);
            count += 1.0;
        }
        if count == 0.0 {
            return Self::default();
        }
        Self { scale: (scale / count) as f32, epoch: (epoch / count) as f32 }
    }
}
