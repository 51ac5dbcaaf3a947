//! Leader task that rolls back shards with no remaining replica to their job's newest checkpoint
//! (docs/internals/protocol.md 8.5).
//!
//! It always waits for one lease first, because until then an unreachable primary may still
//! acknowledge pushes. If the last replica may only be unreachable, it also waits as long as the
//! operator configured.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_checkpoint::catalog::Catalog;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::store::Access;
use downpour_core::id::JobId;
use downpour_core::sim_bugs::{Bug, planted};
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::leader::checkpointer::{Failure, open};
use crate::leader::keyed_tasks::KeyedTasks;
use crate::raft::Handle;
use crate::state::Cluster;
use crate::state::checkpoints::epoch_after;
use crate::state::command::{Body, RollbackShards, ShardRecoveryEntry};
use crate::state::lost::{LastReplica, LostShard, lost, place};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long to wait before rolling back a lost shard.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryTimeouts {
    /// The currently configured server lease. Another leader may have granted longer leases.
    pub lease: Duration,
    /// Additional wait for a last replica that may only be unreachable. `None` waits forever.
    pub unreachable: Option<Duration>,
}

impl RecoveryTimeouts {
    /// Returns how long to wait for a shard from the moment this leader found it lost, or `None` to
    /// wait forever.
    ///
    /// The last replica stops by itself after its isolation timeout, which started before it was
    /// marked dead. The extra lease is a margin for clock drift. A server that registered without
    /// an isolation timeout may run forever, whatever the current option is.
    fn wait_for(self, last: Option<LastReplica>, cluster: &Cluster) -> Option<Duration> {
        let lease = self.lease.max(Duration::from_millis(cluster.lease_ms));
        let Some(last) = last else { return Some(lease) };
        let bound = Duration::from_millis(last.isolation_ms);
        let unreachable = self.unreachable.filter(|_| !bound.is_zero())?;
        let stopped =
            if planted(Bug::RollBackTooEarly) { Duration::ZERO } else { unreachable.max(bound) };
        Some(stopped + lease)
    }
}

/// Recovers lost shards whenever this member is the leader, until `stop` is canceled.
pub async fn run(handle: Handle, timeouts: RecoveryTimeouts, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // When this leader first saw each lost shard. A new leader restarts the wait.
    let mut since: BTreeMap<LostShard, Instant> = BTreeMap::new();
    let mut jobs = KeyedTasks::new();
    let last_errors = Arc::new(Mutex::new(BTreeMap::new()));
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = stop.cancelled() => return,
        }
        if !handle.status().is_leader() {
            since.clear();
            continue;
        }
        let now = Instant::now();
        let cluster = handle.cluster();
        let found = lost(&cluster);
        since.retain(|lost, _| found.binary_search(lost).is_ok());
        let mut ready: BTreeMap<JobId, Vec<LostShard>> = BTreeMap::new();
        for lost in found {
            let waited = now.duration_since(*since.entry(lost).or_insert(now));
            if timeouts
                .wait_for(lost.last, &cluster)
                .is_some_and(|long_enough| waited >= long_enough)
            {
                ready.entry(lost.job).or_default().push(lost);
            }
        }
        last_errors.lock().retain(|job, _| ready.contains_key(job));
        for (job, lost) in ready {
            let handle = handle.clone();
            let last_errors = last_errors.clone();
            jobs.spawn(job, async move {
                let Err(error) = roll_back(&handle, job, &lost).await else { return };
                let error = error.to_string();
                if last_errors.lock().get(&job) != Some(&error) {
                    warn!(%job, shards = lost.len(), error, "cannot recover lost shards from a checkpoint");
                    last_errors.lock().insert(job, error);
                }
            });
        }
    }
}

async fn roll_back(handle: &Handle, id: JobId, shards: &[LostShard]) -> Result<(), Failure> {
    let cluster = handle.read().await?;
    let job = cluster.job(id).ok_or(Failure::NoJob(id))?;
    let spec = &job.view.spec;
    let Some((uri, job_name, checkpoint)) = job.newest_checkpoint() else {
        let problem = format!(
            "job {:?} has no checkpoint; delete the job or replace it with `psctl checkpoint \
             restore`",
            spec.name
        );
        return Err(Failure::Invalid(problem));
    };
    let catalog = Catalog::new(open(uri, Access::Read).await?);
    let name = CheckpointName::new(checkpoint).map_err(|bad| Failure::Invalid(bad.to_string()))?;
    let chain = catalog.chain(catalog.manifest(job_name, &name).await?).await?;
    let Some(manifest) = chain.last() else {
        return Err(Failure::Invalid("chain: is empty".into()));
    };
    catalog.check_files(manifest).await?;
    if manifest.job.shards != spec.shards || manifest.job.seed != spec.seed {
        let problem = format!("checkpoint {name} has a different shard count or seed than the job");
        return Err(Failure::Invalid(problem));
    }
    if let Some(missing) = job.initialized_since(&manifest.initialized) {
        let problem = format!(
            "dense variable {missing:?} was initialized after checkpoint {name} started; restore \
             the entire job"
        );
        return Err(Failure::Invalid(problem));
    }
    let recoveries = place(&cluster, shards);
    if recoveries.is_empty() {
        return Err(Failure::Invalid("no live server can accept the lost shards".into()));
    }
    warn!(job = %id, shards = recoveries.len(), checkpoint = %name, uri,
        "shards lost all replicas; rolling back to a checkpoint and discarding later pushes");
    let command = RollbackShards {
        job: id.0,
        uri: uri.into(),
        job_name: job_name.into(),
        checkpoint: checkpoint.into(),
        epoch_min: epoch_after(manifest).0,
        shards: recoveries.into_iter().map(ShardRecoveryEntry::from).collect(),
        labels: manifest.labels.clone(),
        initialized: manifest.initialized.iter().map(|variable| variable.0).collect(),
        task_queue: manifest.task_queue.as_ref().map(Into::into),
    };
    handle.propose(Body::Rollback(command)).await?;
    info!(job = %id, "rollback committed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use downpour_core::id::{Incarnation, NodeId, ServerRef};

    use super::*;

    #[test]
    fn recovery_waits_until_unreachable_replica_has_stopped() {
        let seconds = Duration::from_secs;
        let server = ServerRef { node: NodeId(1), incarnation: Incarnation(1) };
        let bound = |isolation_ms| Some(LastReplica { server, marked_dead_at: 7, isolation_ms });
        let timeouts = |unreachable| RecoveryTimeouts { lease: seconds(10), unreachable };
        let after = timeouts(Some(seconds(60)));
        let mut cluster = Cluster::default();
        assert_eq!(
            after.wait_for(None, &cluster),
            Some(seconds(10)),
            "the replica is known to be gone"
        );
        assert_eq!(after.wait_for(bound(60_000), &cluster), Some(seconds(70)));
        assert_eq!(
            after.wait_for(bound(90_000), &cluster),
            Some(seconds(100)),
            "the server registered with a longer isolation timeout"
        );
        assert_eq!(
            after.wait_for(bound(1_000), &cluster),
            Some(seconds(70)),
            "the operator configured a longer wait"
        );
        assert_eq!(
            after.wait_for(bound(0), &cluster),
            None,
            "the server registered without an isolation timeout"
        );
        assert_eq!(timeouts(None).wait_for(bound(60_000), &cluster), None);
        // Another leader granted longer leases.
        cluster.lease_ms = 15_000;
        assert_eq!(after.wait_for(None, &cluster), Some(seconds(15)));
        assert_eq!(after.wait_for(bound(60_000), &cluster), Some(seconds(75)));
    }
}
