//! Checks that a job's new shards fit, and follows their loading (docs/internals/protocol.md 8.16).

use std::collections::BTreeMap;

use downpour_core::cluster::capacity::ReplicaSize;
use downpour_core::cluster::reshard::Reshard;
use downpour_core::id::{ServerRef, ShardId};
use downpour_proto::v1;

use crate::leader::capacity::ClusterHeadroom;
use crate::leader::liveness::Liveness;
use crate::state::{Cluster, Job};

/// Returns true if this leader has the reports from which [`plan`] estimates.
pub(crate) fn has_reports(cluster: &Cluster, liveness: &Liveness, job: &Job) -> bool {
    let mut shards = (0..job.view.spec.shards).map(ShardId);
    let mut servers = cluster.nodes.values().map(|node| node.view.server);
    shards.all(|shard| liveness.last_report(job.view.job, shard).is_some())
        && servers.all(|one| !cluster.accepts_replicas(one) || liveness.load(one).is_some())
}

/// Returns what each server would load if the job got `shards` shards. The plan has no location.
///
/// # Errors
/// Fails with the cause and the fix if there are too few servers, or one has too little room.
pub(crate) fn plan(
    cluster: &Cluster,
    liveness: &Liveness,
    job: &Job,
    shards: u32,
) -> Result<v1::ReshardPlan, String> {
    let placement = cluster.place_resharded(job, shards).map_err(|too_few| too_few.to_string())?;
    let old_shards = (0..job.view.spec.shards).map(ShardId);
    let reports = old_shards.filter_map(|shard| liveness.last_report(job.view.job, shard));
    let size = reports.map(ReplicaSize::from).fold(ReplicaSize::default(), ReplicaSize::plus);
    let headroom = ClusterHeadroom::new(cluster, liveness);
    let mut servers = Vec::new();
    for (server, replicas) in count_replicas(&placement) {
        let name = cluster.name(server);
        let needed = size.part(replicas, shards).bytes;
        let free_bytes = headroom.of(server).room_for(size);
        if let Some(free) = free_bytes.filter(|&free| free < needed) {
            return Err(format!(
                "server {name} has room for {} MiB, but needs {} MiB to load the new shards beside \
                 the old ones; add servers and run `psctl shard rebalance --all`, or stop the \
                 workers and run `psctl checkpoint restore --replace --shards {shards}`",
                free >> 20,
                needed.div_ceil(1 << 20)
            ));
        }
        servers.push(v1::PlannedServer { name, replicas, bytes: needed, free_bytes });
    }
    Ok(v1::ReshardPlan { location: String::new(), bytes: size.bytes, servers })
}

/// Returns how many replicas of the job's new shards are loaded, and how many there are.
///
/// # Errors
/// Fails with the problem of a server that has given up.
pub(crate) fn progress(
    liveness: &Liveness,
    job: &Job,
    reshard: &Reshard,
) -> Result<(u32, u32), String> {
    let checkpoint = job.view.requests.checkpoint.as_ref().map(|spec| &spec.checkpoint);
    let is_current = |report: &&v1::ReshardReport| {
        report.job == job.view.job.0 && Some(&report.checkpoint) == checkpoint
    };
    let mut loaded = 0;
    let mut total = 0;
    for (server, replicas) in count_replicas(&reshard.servers) {
        total += replicas;
        match liveness.reshards.get(&server).and_then(|reports| reports.iter().find(is_current)) {
            Some(report) if !report.problem.is_empty() => return Err(report.problem.clone()),
            Some(report) => loaded += report.loaded.min(replicas),
            None => {}
        }
    }
    Ok((loaded, total))
}

fn count_replicas(placement: &[Vec<ServerRef>]) -> BTreeMap<ServerRef, u32> {
    let mut counts = BTreeMap::new();
    for &server in placement.iter().flatten() {
        *counts.entry(server).or_default() += 1;
    }
    counts
}
