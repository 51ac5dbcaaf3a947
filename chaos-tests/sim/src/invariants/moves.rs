//! A move interrupted by a crash either completes or is aborted (docs/internals/protocol.md 5). It
//! completes if its source and destination survive.

use crate::crash::Party;
use crate::shared::Shared;

const INVARIANT: &str = "a move completes or is aborted";

/// Checks the invariant at the end of a run. The run has already waited for all moves to end and
/// all in-sync sets to be full.
pub(crate) fn check(shared: &Shared) {
    let (Some(crash), Some(planned)) = (shared.crash, &*shared.planned.borrow()) else { return };
    let seen = shared.observed.borrow();
    let Some(route) = seen.job.as_ref().and_then(|job| job.route(planned.shard)) else { return };
    let [stays, arrived] =
        [planned.moving.from, planned.moving.to].map(|server| route.in_sync.contains(&server));
    // If the other replica crashed, its replacement may have been placed on the source server.
    let done = arrived && (!stays || crash.party == Party::Backup);
    if crash.move_must_complete() && !done {
        shared.report_violation(
            INVARIANT,
            format!("{}: {planned:?} ended as {route:?}", crash.name()),
        );
    }
}
