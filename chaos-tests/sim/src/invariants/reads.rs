//! Clients read their own writes across every change of primary, so a response from a former
//! primary is never accepted (docs/internals/protocol.md 1.2).

use crate::shared::Shared;

const INVARIANT: &str = "clients read their own writes";

/// Checks values that a single client increments by 1 with each push. No push may be in flight.
pub(crate) fn check(shared: &Shared, values: &[f32], (acknowledged, unknown): (u64, u64)) {
    // A client may read rolled-back values before it is notified of the rollback.
    let least = if shared.settings.rolls_back { 0 } else { acknowledged };
    let possible = least..=acknowledged + unknown;
    if !values.iter().all(|&value| possible.contains(&(value as u64))) {
        let details = format!(
            "read {values:?} after {acknowledged} acknowledged pushes and {unknown} with unknown \
             outcome"
        );
        shared.report_violation(INVARIANT, details);
    }
}
