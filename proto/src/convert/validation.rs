use downpour_core::id::SessionId;
use downpour_core::model::spec::check_range;
use downpour_core::protocol::task_queue::{
    BestCheckpoint, STATE_BYTES_MAX, Validation, ValidationRequest, ValidationResult,
    ValidationSchedule,
};

use crate::{Invalid, v1};

/// Maximum total length of a best checkpoint's location and names, in bytes.
const BEST_BYTES_MAX: u64 = 4096;

impl From<ValidationSchedule> for v1::ValidationSchedule {
    fn from(ValidationSchedule { every_epochs, at_end }: ValidationSchedule) -> Self {
        Self { every_epochs, at_end }
    }
}

impl From<v1::ValidationSchedule> for ValidationSchedule {
    fn from(v1::ValidationSchedule { every_epochs, at_end }: v1::ValidationSchedule) -> Self {
        Self { every_epochs, at_end }
    }
}

impl TryFrom<v1::BestCheckpoint> for BestCheckpoint {
    type Error = Invalid;

    fn try_from(best: v1::BestCheckpoint) -> Result<Self, Invalid> {
        let v1::BestCheckpoint { uri, job, checkpoint } = best;
        check_range("best", (uri.len() + job.len() + checkpoint.len()) as u64, 1, BEST_BYTES_MAX)?;
        Ok(Self { uri, job, checkpoint })
    }
}

fn state(state: String) -> Result<String, Invalid> {
    check_range("state", state.len() as u64, 0, STATE_BYTES_MAX as u64)?;
    Ok(state)
}

impl TryFrom<v1::ValidationRequest> for ValidationRequest {
    type Error = Invalid;

    fn try_from(request: v1::ValidationRequest) -> Result<Self, Invalid> {
        let result = |result: v1::ValidationResult| {
            Ok::<_, Invalid>(ValidationResult {
                state: state(result.state)?,
                best: result.best.map(TryInto::try_into).transpose()?,
                stop: result.stop,
                keep_best: result.keep_best,
            })
        };
        Ok(Self {
            schedule: request.schedule.map(Into::into),
            phase: request.phase,
            parked_at: request.parked_at,
            result: request.result.map(result).transpose()?,
            wants_stop: request.wants_stop,
        })
    }
}

/// Returns `None` for a queue that was never held, so that its checkpoints keep their format.
pub(super) fn to_wire(validation: &Validation) -> Option<v1::Validation> {
    let best =
        |BestCheckpoint { uri, job, checkpoint }| v1::BestCheckpoint { uri, job, checkpoint };
    (validation.phase > 0).then(|| v1::Validation {
        phase: validation.phase,
        awaited: validation.awaited.iter().map(|session| session.0).collect(),
        validator: validation.validator.map_or(0, |session| session.0),
        clock: validation.clock,
        state: validation.state.clone(),
        best: validation.best.clone().map(best),
        stopped: validation.stopped,
        restore_due: validation.restore_due,
        best_is_start: validation.best_is_start,
    })
}

impl TryFrom<v1::Validation> for Validation {
    type Error = Invalid;

    fn try_from(validation: v1::Validation) -> Result<Self, Invalid> {
        check_range("phase", validation.phase, 0, u64::MAX / 2)?;
        Ok(Self {
            phase: validation.phase,
            awaited: validation.awaited.into_iter().map(SessionId).collect(),
            validator: (validation.validator > 0).then_some(SessionId(validation.validator)),
            clock: validation.clock,
            state: state(validation.state)?,
            best: validation.best.map(TryInto::try_into).transpose()?,
            stopped: validation.stopped,
            restore_due: validation.restore_due,
            best_is_start: validation.best_is_start,
        })
    }
}

impl v1::Validation {
    /// Returns true while no worker may train.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.phase % 2 == 1
    }
}

impl v1::TaskQueueView {
    /// Returns true if training has ended, after the last epoch or early.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        let epochs = self.plan.as_ref().map_or(0, |plan| plan.epochs);
        match &self.validation {
            Some(validation) if validation.is_held() => false,
            Some(validation) if validation.stopped => true,
            _ => self.epoch >= epochs,
        }
    }
}
