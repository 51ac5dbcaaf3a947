//! No primary acknowledges pushes while its in-sync set is smaller than the job's `min_in_sync`
//! (docs/internals/protocol.md 2.5). `acknowledged.rs` checks, when primaries crash, that those
//! replicas really have the acknowledged pushes.

use downpour_ps::host::inspect;

use crate::shared::Shared;
use crate::system;

const INVARIANT: &str = "acknowledgments require min_in_sync replicas";

/// Checks the invariant. May be called at any time.
pub(crate) fn check(shared: &Shared) {
    let required = shared.settings.min_in_sync as usize;
    // The primary alone satisfies a minimum of 1.
    if required == 1 {
        return;
    }
    for (shard, server, replicas) in inspect::acknowledging_replicas(system::boot_time) {
        if replicas < required {
            let details = format!(
                "shard {shard}: {server} acknowledges with {replicas} of {required} required \
                 replicas"
            );
            shared.report_violation(INVARIANT, details);
        }
    }
}
