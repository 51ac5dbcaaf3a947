//! Coordinators that have applied the same log entries have the same state, including after
//! installing a snapshot or restarting.

use downpour_coordinator::inspect;

use crate::shared::Shared;

const INVARIANT: &str = "coordinators with the same log have the same state";

/// Checks the invariant. May be called at any time.
pub(crate) fn check(shared: &Shared) {
    if let Some(details) = inspect::divergence() {
        shared.report_violation(INVARIANT, details);
    }
}
