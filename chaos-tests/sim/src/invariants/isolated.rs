//! After a shard is rolled back to a checkpoint, no server acknowledges pushes in an older epoch,
//! so its history does not fork (docs/internals/protocol.md 8.5).

use downpour_ps::host::inspect;

use crate::shared::Shared;
use crate::system;

const INVARIANT: &str = "old primaries stop acknowledging after a rollback";

/// Checks the invariant. May be called at any time.
pub(crate) fn check(shared: &Shared) {
    if !shared.settings.rolls_back {
        return;
    }
    let observed = shared.observed.borrow();
    let Some(job) = &observed.job else { return };
    let serving = inspect::acknowledging(system::boot_time);
    for &(job_id, shard, epoch, server) in &serving {
        let rollback_epoch = job.requests.rollback_epoch(shard).filter(|_| job_id == job.job);
        let Some(rollback_epoch) = rollback_epoch.filter(|&rollback_epoch| epoch < rollback_epoch)
        else {
            continue;
        };
        if let Some((.., newer)) =
            serving.iter().find(|one| (one.0, one.1, one.2) == (job_id, shard, rollback_epoch))
        {
            let details = format!(
                "shard {shard}: {server} acknowledges in epoch {epoch}, and {newer} in epoch \
                 {rollback_epoch}"
            );
            shared.report_violation(INVARIANT, details);
        }
    }
}
