//! Learning rate schedules, driven by the job's progress.

use std::f64::consts::PI;
use std::fmt;
use std::str::FromStr;

use super::{power, require_non_negative};
use crate::model::parameter::{InvalidParameter, require};

/// The fraction of the learning rate with which a warm-up in samples or epochs starts.
const WARM_UP_FRACTION_MIN: f64 = 1e-3;

/// A learning rate schedule: a linear warm-up followed by a decay.
///
/// Its time is the progress of all workers together, which each push brings with it
/// (docs/internals/protocol.md 2.7). Only the primary evaluates the schedule, once per
/// update, and it writes the result into the log record. The schedule may therefore use powers and
/// cosines, which applying a record may not.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Schedule {
    /// Length of the linear warm-up. Of `n` steps, step `t` (from 0) uses `(t + 1) / n` of the
    /// learning rate. 0 disables the warm-up.
    pub warm_up: Length,
    /// The decay after the warm-up. It counts from the end of the warm-up if both have the same
    /// unit, and otherwise from the start of the schedule.
    pub then: LrDecay,
}

/// The length of a part of a schedule, such as `1000`, `1000steps`, `9000samples` or `0.5epochs`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Length {
    /// Optimizer steps of all workers together.
    Steps(u64),
    /// Samples of all workers together.
    Samples(u64),
    /// Passes of all workers together over the current data.
    Epochs(f64),
}

/// A point in a job's training, or the time since such a point.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ScheduleTime {
    /// Optimizer steps of all workers together.
    pub steps: u64,
    /// The samples of those steps.
    pub samples: u64,
    /// Progress through the current data, in epochs.
    pub epoch: f64,
}

/// How the learning rate decays after the warm-up.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum LrDecay {
    /// The learning rate stays constant.
    #[default]
    Constant,
    /// Multiplies the learning rate by `factor` after each interval, like
    /// `torch.optim.lr_scheduler.StepLR`.
    Step {
        /// The interval between decays.
        every: Length,
        /// The decay factor, from 0 to 1.
        factor: f64,
    },
    /// Decays along half a cosine to `floor` over `steps` and then stays there, like
    /// `CosineAnnealingLR` up to `T_max`.
    Cosine {
        /// The time until the minimum learning rate is reached.
        steps: Length,
        /// The minimum learning rate (`eta_min` in PyTorch).
        floor: f32,
    },
}

impl Schedule {
    pub(super) fn validate(&self) -> Result<(), InvalidParameter> {
        let positive = |field, length: Length| {
            let value = length.value();
            require(value.is_finite() && value > 0.0, field, value, "finite and above 0")
        };
        if self.warm_up != Length::Steps(0) {
            positive("schedule.warm_up", self.warm_up)?;
        }
        match self.then {
            LrDecay::Constant => Ok(()),
            LrDecay::Step { every, factor } => {
                positive("schedule.step.every", every)?;
                let fraction = (0.0..=1.0).contains(&factor);
                require(fraction, "schedule.step.factor", factor, "from 0 to 1")
            }
            LrDecay::Cosine { steps, floor } => {
                positive("schedule.cosine.steps", steps)?;
                require_non_negative("schedule.cosine.floor", floor)
            }
        }
    }

    /// Returns true if any part of the schedule is given in epochs.
    #[must_use]
    pub fn counts_epochs(&self) -> bool {
        [Some(self.warm_up), self.then.length()]
            .iter()
            .any(|length| matches!(length, Some(Length::Epochs(_))))
    }

    /// Returns true if both schedules are equal, apart from a final rate, which follows the base
    /// rate.
    #[must_use]
    pub fn has_same_course(&self, other: &Schedule) -> bool {
        self.warm_up == other.warm_up
            && match (self.then, other.then) {
                (LrDecay::Cosine { steps, .. }, LrDecay::Cosine { steps: other, .. }) => {
                    steps == other
                }
                (then, other) => then == other,
            }
    }

    /// Returns the learning rate for the base rate `base`, at `time` since the schedule's start.
    #[must_use]
    pub fn learning_rate(&self, base: f32, time: impl Into<ScheduleTime>) -> f32 {
        let base = f64::from(base);
        let mut time = time.into();
        match self.warm_up {
            Length::Steps(steps) if time.steps < steps => {
                return (base * (time.steps + 1) as f64 / steps as f64) as f32;
            }
            Length::Steps(steps) => time.steps -= steps,
            length if length.multiples_in(time) < 1.0 => {
                return (base * length.multiples_in(time).max(WARM_UP_FRACTION_MIN)) as f32;
            }
            Length::Samples(samples) => time.samples = time.samples.saturating_sub(samples),
            Length::Epochs(epochs) => time.epoch = (time.epoch - epochs).max(0.0),
        }
        let rate = match self.then {
            LrDecay::Constant => base,
            LrDecay::Step { every, factor } => {
                base * power(factor, every.multiples_in(time) as u64)
            }
            LrDecay::Cosine { steps, floor } => {
                let floor = f64::from(floor);
                let fraction = steps.multiples_in(time).min(1.0);
                // The last bit of the system's cosine may differ between machines.
                floor + (base - floor) * (1.0 + libm::cos(PI * fraction)) / 2.0
            }
        };
        rate as f32
    }
}

impl LrDecay {
    /// Returns the interval of a step decay or the length of a cosine decay.
    #[must_use]
    pub fn length(self) -> Option<Length> {
        match self {
            LrDecay::Constant => None,
            LrDecay::Step { every: length, .. } | LrDecay::Cosine { steps: length, .. } => {
                Some(length)
            }
        }
    }
}

impl fmt::Display for LrDecay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LrDecay::Constant => f.write_str("constant"),
            LrDecay::Step { every, factor } => write!(f, "decay by {factor} every {every}"),
            LrDecay::Cosine { steps, floor } => write!(f, "cosine over {steps} to {floor}"),
        }
    }
}

impl Length {
    fn value(self) -> f64 {
        match self {
            Length::Steps(count) | Length::Samples(count) => count as f64,
            Length::Epochs(epochs) => epochs,
        }
    }

    /// Returns how many times this length fits into `time`, including a fraction.
    fn multiples_in(self, time: ScheduleTime) -> f64 {
        match self {
            Length::Steps(steps) => time.steps as f64 / steps.max(1) as f64,
            Length::Samples(samples) => time.samples as f64 / samples.max(1) as f64,
            Length::Epochs(epochs) => time.epoch / epochs,
        }
    }
}

impl Default for Length {
    fn default() -> Self {
        Length::Steps(0)
    }
}

impl From<u64> for Length {
    fn from(steps: u64) -> Self {
        Length::Steps(steps)
    }
}

impl FromStr for Length {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number =
            |unit| text.strip_suffix('s').unwrap_or(text).strip_suffix(unit).map(str::trim);
        let length = match number("epoch").map(str::parse::<f64>) {
            Some(Ok(0.0)) => Some(Length::Steps(0)),
            Some(epochs) => {
                epochs.ok().filter(|epochs| epochs.is_finite() && *epochs > 0.0).map(Length::Epochs)
            }
            None => match number("sample").map(str::parse::<u64>) {
                Some(Ok(0)) => Some(Length::Steps(0)),
                Some(samples) => samples.ok().map(Length::Samples),
                None => number("step").unwrap_or(text).parse().ok().map(Length::Steps),
            },
        };
        length.ok_or_else(|| {
            format!(
                "invalid length {text:?}; use a value like 2000, 2000steps, 9000samples, 5epochs \
                 or 0.5epochs"
            )
        })
    }
}

impl fmt::Display for Length {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Length::Steps(steps) => write!(f, "{steps} steps"),
            Length::Samples(samples) => write!(f, "{samples} samples"),
            Length::Epochs(epochs) => write!(f, "{epochs} epochs"),
        }
    }
}

impl ScheduleTime {
    /// Returns the time since `start`, or 0 in each unit in which `start` is later.
    #[must_use]
    pub fn since(self, start: ScheduleTime) -> ScheduleTime {
        ScheduleTime {
            steps: self.steps.saturating_sub(start.steps),
            samples: self.samples.saturating_sub(start.samples),
            epoch: (self.epoch - start.epoch).max(0.0),
        }
    }

    /// Returns the time after further steps and samples.
    #[must_use]
    pub fn after(self, steps: u64, samples: u64) -> ScheduleTime {
        ScheduleTime {
            steps: self.steps.saturating_add(steps),
            samples: self.samples.saturating_add(samples),
            epoch: self.epoch,
        }
    }
}

impl From<u64> for ScheduleTime {
    fn from(steps: u64) -> Self {
        ScheduleTime { steps, samples: 0, epoch: 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_parses_and_round_trips() {
        for (text, length) in [
            ("20", Length::Steps(20)),
            ("20steps", Length::Steps(20)),
            ("640samples", Length::Samples(640)),
            ("0samples", Length::Steps(0)),
            ("1epoch", Length::Epochs(1.0)),
            ("0.5epochs", Length::Epochs(0.5)),
            ("0epochs", Length::Steps(0)),
        ] {
            assert_eq!((text.parse(), length.to_string().parse()), (Ok(length), Ok(length)));
        }
        for invalid in ["", "0.5", "5s", "-1epochs", "infepochs", "epochs", "0.5samples"] {
            assert!(invalid.parse::<Length>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn schedule_in_samples_ignores_steps_and_epochs() {
        let then = LrDecay::Cosine { steps: Length::Samples(200), floor: 0.0 };
        let schedule = Schedule { warm_up: Length::Samples(50), then };
        let time = |samples| ScheduleTime { steps: 999, samples, epoch: 9.0 };
        let rates = [0, 25, 50, 150, 250, 900].map(|at| schedule.learning_rate(1.0, time(at)));
        assert_eq!(rates, [0.001, 0.5, 1.0, 0.5, 0.0, 0.0]);
    }

    #[test]
    fn schedule_in_epochs_ignores_steps_and_samples() {
        let then = LrDecay::Cosine { steps: Length::Epochs(2.0), floor: 0.0 };
        let schedule = Schedule { warm_up: Length::Epochs(0.5), then };
        let at =
            |epoch| schedule.learning_rate(1.0, ScheduleTime { steps: 999, samples: 999, epoch });
        assert_eq!([0.0, 0.25, 0.5, 1.5, 2.5, 9.0].map(at), [0.001, 0.5, 1.0, 0.5, 0.0, 0.0]);
    }
}
