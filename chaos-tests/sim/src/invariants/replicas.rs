//! All in-sync replicas of a shard are bitwise identical (docs/internals/protocol.md 2.6).

use std::collections::BTreeMap;

use downpour_ps::host::inspect;
use prometheus::proto::MetricFamily;

use crate::shared::Shared;

const INVARIANT: &str = "in-sync replicas are identical";
const DIVERGED_METRIC: &str = "downpour_ps_diverged_replicas_total";

/// Checks the invariant at the end of a run, when no client is pushing.
pub(crate) fn check(shared: &Shared) {
    let observed = shared.observed.borrow();
    let Some(job) = &observed.job else { return };
    let mut by_shard = BTreeMap::<_, Vec<_>>::new();
    let disk_reads = || shared.disks.borrow().iter().map(|disk| disk.stats().reads).sum::<u64>();
    let reads_before = disk_reads();
    let replicas = inspect::replicas();
    assert_eq!(disk_reads(), reads_before, "a digest has read a disk, which changes the run");
    for replica in replicas {
        let route = job.route(replica.shard).filter(|_| replica.job == job.job);
        if route.is_some_and(|route| route.in_sync.contains(&replica.server)) {
            by_shard.entry(replica.shard).or_default().push(replica);
        }
    }
    for (shard, replicas) in by_shard {
        let same = |pair: &[inspect::Replica]| {
            (pair[0].last, pair[0].digest) == (pair[1].last, pair[1].digest)
        };
        if replicas.len() != shared.replicas as usize || !replicas.windows(2).all(same) {
            shared.report_violation(INVARIANT, format!("shard {shard}: {replicas:?}"));
        }
    }
}

/// Checks that the server's own sampled comparisons found no diverged replica. Called before the
/// server is killed and at the end of a run.
pub(crate) fn check_no_divergence(shared: &Shared, server: &str) {
    let registries = shared.registries.borrow();
    let Some(registry) = registries.get(server) else { return };
    let families = registry.gather();
    let diverged = families.iter().filter(|family| family.name() == DIVERGED_METRIC);
    let counts =
        diverged.flat_map(MetricFamily::get_metric).map(|one| one.get_counter().get_value());
    let count: f64 = counts.sum();
    if count > 0.0 {
        shared.report_violation(INVARIANT, format!("{server} found {count} diverged replicas"));
    }
}
