//! The inputs to the learning rate that a worker sends with each push.

use super::{ScheduleTime, require_non_negative};
use crate::model::parameter::InvalidParameter;

/// What a push contributes to the learning rate of one variable.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PushRate {
    /// Multiplies the scheduled learning rate. Default: 1.
    pub scale: f32,
    /// Progress through the current data, in epochs. Default: 0.
    pub epoch: f32,
    /// The steps that all workers had trained before this one. Default: 0.
    pub steps: u64,
    /// The samples of those steps. Default: 0.
    pub samples: u64,
}

impl Default for PushRate {
    fn default() -> Self {
        Self { scale: 1.0, epoch: 0.0, steps: 0, samples: 0 }
    }
}

impl PushRate {
    /// Rejects values that are negative or not finite.
    pub fn validate(self) -> Result<(), InvalidParameter> {
        require_non_negative("lr_scale", self.scale)?;
        require_non_negative("epoch", self.epoch)
    }

    /// Returns the point in the job's training at which the step began.
    #[must_use]
    pub fn time(self) -> ScheduleTime {
        ScheduleTime { steps: self.steps, samples: self.samples, epoch: self.epoch.into() }
    }

    /// Returns the mean of the contributions to a round, or the default if there are none. All of
    /// them have seen the same steps and samples.
    #[must_use]
    pub fn mean(rates: impl Iterator<Item = Self>) -> Self {
        let mut scale = 0.0;
        let mut epoch = 0.0;
        let mut steps = 0;
        let mut samples = 0;
        let mut count = 0.0;
        for rate in rates {
            scale += f64::from(rate.scale);
            epoch += f64::from(rate.epoch);
            steps = rate.steps.max(steps);
            samples = rate.samples.max(samples);
            count += 1.0;
        }
        if count == 0.0 {
            return Self::default();
        }
        Self { scale: (scale / count) as f32, epoch: (epoch / count) as f32, steps, samples }
    }
}
