//! Converts a job's progress.

use downpour_core::protocol::clocks::CLOCK_MAX;
use downpour_core::protocol::progress::{JobProgress, RowUpdates, StepProgress};

use super::is_default;
use crate::{Invalid, v1};

/// Returns the wire form of `progress`, which is unset if nothing has been trained.
#[must_use]
pub fn to_wire(progress: JobProgress) -> Option<v1::JobProgress> {
    let JobProgress { samples, steps, weight, weighted_samples } = progress;
    let wire = v1::JobProgress { samples, steps, weight, weighted_samples };
    (!is_default(&progress)).then_some(wire)
}

/// Undoes [`to_wire`].
///
/// # Errors
/// Fails if the weight is negative or not finite.
pub fn from_wire(wire: Option<v1::JobProgress>) -> Result<JobProgress, Invalid> {
    let v1::JobProgress { samples, steps, weight, weighted_samples } = wire.unwrap_or_default();
    if !(weight.is_finite() && weight >= 0.0) {
        return Err(Invalid::new("progress.weight", "must be finite and at least 0"));
    }
    // This turns -0 into 0, which is what the backups would receive.
    Ok(JobProgress { samples, steps, weight: weight + 0.0, weighted_samples })
}

/// Returns the wire form of `updates`, which is unset if there are none.
#[must_use]
pub fn row_updates_to_wire(updates: RowUpdates) -> Option<v1::RowUpdates> {
    let RowUpdates { total, dropped } = updates;
    (total > 0).then_some(v1::RowUpdates { total, dropped })
}

/// Undoes [`row_updates_to_wire`]. No more updates count as dropped than there are.
#[must_use]
pub fn row_updates_from_wire(wire: Option<v1::RowUpdates>) -> RowUpdates {
    let v1::RowUpdates { total, dropped } = wire.unwrap_or_default();
    RowUpdates { total, dropped: dropped.min(total) }
}

impl From<StepProgress> for v1::StepProgress {
    fn from(StepProgress { added, round }: StepProgress) -> Self {
        Self { added: to_wire(added), round: round.unwrap_or(0) }
    }
}

impl TryFrom<v1::StepProgress> for StepProgress {
    type Error = Invalid;

    fn try_from(v1::StepProgress { added, round }: v1::StepProgress) -> Result<Self, Invalid> {
        if round > CLOCK_MAX {
            return Err(Invalid::new("trained.round", "is out of range"));
        }
        Ok(Self { added: from_wire(added)?, round: (round > 0).then_some(round) })
    }
}
