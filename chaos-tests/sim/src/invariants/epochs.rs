//! Primary epochs only increase, and each has one primary, both in the committed state and in the
//! servers' local state (docs/internals/protocol.md 1.2).

use std::collections::BTreeMap;

use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, PrimaryEpoch, ServerRef};
use downpour_ps::host::inspect;

use crate::shared::Shared;

const INVARIANT: &str = "primary epochs increase and have one primary each";

/// Checks a committed view against the previous view and the primaries seen so far.
pub(crate) fn check_committed(
    primaries: &mut BTreeMap<(JobId, usize, PrimaryEpoch), ServerRef>,
    old: Option<&JobView>,
    view: &JobView,
    shared: &Shared,
) {
    for (shard, route) in view.shards.iter().enumerate() {
        let before = old.and_then(|old| old.shards.get(shard));
        if let Some(before) = before
            && (before.epoch, before.set_version) > (route.epoch, route.set_version)
        {
            shared
                .report_violation(INVARIANT, format!("shard {shard}: {before:?} became {route:?}"));
        }
        let Some(primary) = route.primary else {
            shared.report_violation(
                "a shard with a surviving replica is not lost",
                format!("shard {shard}: {before:?}"),
            );
            continue;
        };
        let known = *primaries.entry((view.job, shard, route.epoch)).or_insert(primary);
        if known != primary {
            let details = format!("shard {shard}, epoch {}: {known} and {primary}", route.epoch);
            shared.report_violation(INVARIANT, details);
        }
    }
}

/// Checks that no two servers ever serve a shard in the same epoch. May be called at any time.
pub(crate) fn check_serving(
    seen: &mut BTreeMap<(JobId, u32, PrimaryEpoch), ServerRef>,
    shared: &Shared,
) {
    for (job, shard, epoch, server) in inspect::serving() {
        let known = *seen.entry((job, shard.0, epoch)).or_insert(server);
        if known != server {
            let details = format!("shard {shard}, epoch {epoch}: both {known} and {server} serve");
            shared.report_violation(INVARIANT, details);
        }
    }
}
