//! No acknowledged push is lost, and no push is applied twice (docs/internals/protocol.md 10). If a
//! shard loses all replicas, every rolled-back push is reported.

use std::collections::BTreeMap;

use downpour_core::id::ShardId;

use crate::shared::{DenseReadback, Shared};

const INVARIANT: &str = "acknowledged pushes are applied exactly once";

/// Checks the invariant after all clients have read their rows back.
pub(crate) fn check(shared: &Shared) {
    let mut acknowledged = 0;
    let mut unknown = 0;
    let mut rolled_back = BTreeMap::<ShardId, u64>::new();
    for (client, tally) in shared.tallies.borrow().iter().enumerate() {
        let reported_lost = if shared.settings.rolls_back { tally.reported_lost } else { 0 };
        if tally.lost - reported_lost + tally.duplicated > 0 {
            shared.report_violation(INVARIANT, format!("client {client}: {tally:?}"));
        }
        (acknowledged, unknown) = (acknowledged + tally.acknowledged, unknown + tally.unknown);
        for (shard, count) in &tally.rolled_back {
            *rolled_back.entry(*shard).or_default() += count;
        }
    }
    // Every push of every client adds 1 on every shard. An `f32` counter is exact up to 2^24.
    for &(shard, counter) in shared.counters.borrow().iter() {
        let reverted = rolled_back.get(&shard).copied().unwrap_or(0);
        check_count(shared, shard, counter, (acknowledged, unknown, reverted));
    }
    match &*shared.dense.borrow() {
        None => shared.report_violation(INVARIANT, "the dense variable was not read back"),
        Some(DenseReadback { blocks, acknowledged, unknown, rolled_back }) => {
            for (shard, values) in blocks {
                let reverted = rolled_back.get(shard).copied().unwrap_or(0);
                for &value in values {
                    check_count(shared, *shard, value, (*acknowledged, *unknown, reverted));
                }
            }
        }
    }
}

/// Checks a counter against the push counts. Pushes reported as rolled back must be absent, and
/// pushes with an unknown outcome may or may not be present.
fn check_count(shared: &Shared, shard: ShardId, counted: f32, pushes: (u64, u64, u64)) {
    let (acknowledged, unknown, reverted) = pushes;
    let counted = counted as u64;
    let min = acknowledged.saturating_sub(reverted);
    if !(min..=(acknowledged + unknown).saturating_sub(reverted)).contains(&counted) {
        let pushes =
            format!("{acknowledged} acknowledged, {unknown} unknown, {reverted} rolled back");
        shared.report_violation(INVARIANT, format!("shard {shard} counted {counted}: {pushes}"));
    }
}
