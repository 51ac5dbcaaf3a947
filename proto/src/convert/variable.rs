//! Converts variables, with their schedules and the history of their optimizers.

use downpour_core::id::VariableId;
use downpour_core::model::history::OptimizerHistory;
use downpour_core::model::optimizer::{Length, LrDecay, Projection, Schedule, ScheduleTime};
use downpour_core::model::spec::Variable;

use super::{is_default, required};
use crate::v1::schedule::Then;
use crate::{Invalid, v1};

/// Returns a length as steps, samples and epochs, of which at most one is nonzero.
fn split(length: Length) -> (u64, u64, f64) {
    match length {
        Length::Steps(steps) => (steps, 0, 0.0),
        Length::Samples(samples) => (0, samples, 0.0),
        Length::Epochs(epochs) => (0, 0, epochs),
    }
}

fn length(steps: u64, samples: u64, epochs: f64) -> Length {
    if epochs != 0.0 {
        Length::Epochs(epochs)
    } else if samples != 0 {
        Length::Samples(samples)
    } else {
        Length::Steps(steps)
    }
}

impl From<Schedule> for v1::Schedule {
    fn from(schedule: Schedule) -> Self {
        let (warm_up_steps, warm_up_samples, warm_up_epochs) = split(schedule.warm_up);
        let (steps, decay_samples, decay_epochs) =
            split(schedule.then.length().unwrap_or_default());
        let then = match schedule.then {
            LrDecay::Constant => None,
            LrDecay::Step { factor, .. } => {
                Some(Then::Step(v1::StepSchedule { every: steps, factor }))
            }
            LrDecay::Cosine { floor, .. } => {
                Some(Then::Cosine(v1::CosineSchedule { steps, floor }))
            }
        };
        v1::Schedule {
            warm_up_steps,
            warm_up_epochs,
            decay_epochs,
            warm_up_samples,
            decay_samples,
            then,
        }
    }
}

impl From<v1::Schedule> for Schedule {
    fn from(schedule: v1::Schedule) -> Self {
        let v1::Schedule {
            warm_up_steps,
            warm_up_epochs,
            decay_epochs,
            warm_up_samples,
            decay_samples,
            then,
        } = schedule;
        let then = match then {
            None => LrDecay::Constant,
            Some(Then::Step(v1::StepSchedule { every, factor })) => {
                LrDecay::Step { every: length(every, decay_samples, decay_epochs), factor }
            }
            Some(Then::Cosine(v1::CosineSchedule { steps, floor })) => {
                LrDecay::Cosine { steps: length(steps, decay_samples, decay_epochs), floor }
            }
        };
        Schedule { warm_up: length(warm_up_steps, warm_up_samples, warm_up_epochs), then }
    }
}

impl From<Projection> for v1::Projection {
    fn from(Projection { norm, is_fixed, norm_type, width }: Projection) -> Self {
        v1::Projection { norm, is_fixed, norm_type: norm_type.into(), width }
    }
}

impl From<v1::Projection> for Projection {
    fn from(v1::Projection { norm, is_fixed, norm_type, width }: v1::Projection) -> Self {
        // A type that is too large stays invalid.
        let norm_type = u8::try_from(norm_type).unwrap_or(u8::MAX);
        Projection { norm, is_fixed, norm_type, width }
    }
}

impl From<&Variable> for v1::Variable {
    fn from(Variable { id, spec, history }: &Variable) -> Self {
        let history = (!is_default(history)).then(|| v1::OptimizerHistory {
            revision: history.revision,
            reset_revision: history.reset_revision,
            declared: history.declared.as_ref().map(Into::into),
            start_clock: history.schedule_start.steps,
            start_samples: history.schedule_start.samples,
            start_estimated: history.is_start_estimated,
            start_epoch: history.schedule_start.epoch,
            restarted_for_epochs: history.restarted_for_epochs,
            declared_storage: history.declared_storage.map(Into::into),
            finished_runs: history.finished_runs,
            last_run_data: history.last_run_data,
            last_run_extensions: history.last_run_extensions,
        });
        v1::Variable { id: id.0, spec: Some(spec.into()), history }
    }
}

impl TryFrom<v1::Variable> for Variable {
    type Error = Invalid;

    fn try_from(variable: v1::Variable) -> Result<Self, Invalid> {
        if variable.id == 0 {
            return Err(Invalid::new("variable.id", "is required"));
        }
        let spec = required("variable.spec", variable.spec)?.try_into()?;
        let wire = variable.history.unwrap_or_default();
        if !(wire.start_epoch.is_finite() && wire.start_epoch >= 0.0) {
            return Err(Invalid::new(
                "variable.history.start_epoch",
                "must be finite and at least 0",
            ));
        }
        let history = OptimizerHistory {
            revision: wire.revision,
            reset_revision: wire.reset_revision,
            declared: wire.declared.map(TryInto::try_into).transpose()?,
            schedule_start: ScheduleTime {
                steps: wire.start_clock,
                samples: wire.start_samples,
                epoch: wire.start_epoch,
            },
            is_start_estimated: wire.start_estimated,
            restarted_for_epochs: wire.restarted_for_epochs,
            declared_storage: wire.declared_storage.map(TryInto::try_into).transpose()?,
            finished_runs: wire.finished_runs,
            last_run_data: wire.last_run_data,
            last_run_extensions: wire.last_run_extensions,
        };
        Ok(Variable { id: VariableId(variable.id), spec, history })
    }
}
