//! Leader task that recovers shards with no remaining replica from their job's newest checkpoint
//! (docs/internals/protocol.md 8.5). If they have lost pushes, it restores the whole job, so that
//! all rows are those of one moment.
//!
//! It always waits for one lease first, because until then an unreachable primary may still
//! acknowledge pushes. If the last replica may only be unreachable, it also waits as long as the
//! operator configured.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_checkpoint::history::History;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::Access;
use downpour_checkpoint::{Error as StoreError, Malformed};
use downpour_core::cluster::attachment::ATTACHMENT_SHARD;
use downpour_core::id::{JobId, ShardId};
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::convert::lifecycle::claim_records;
use downpour_proto::v1;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::leader::checkpointer::{Failure, open};
use crate::leader::keyed_tasks::KeyedTasks;
use crate::leader::liveness::Liveness;
use crate::leader::wakeup::{IDLE_INTERVAL, Wakeup};
use crate::leader::{ownership, restore};
use crate::raft::Handle;
use crate::state::checkpoints::epoch_after;
use crate::state::command::deleting::CheckpointList;
use crate::state::command::{Body, RollbackShards, ShardRecoveryEntry};
use crate::state::lost::{LastReplica, LostShard, ShardRecovery, lost, place};
use crate::state::{Cluster, Job};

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

/// Recovers lost shards whenever this member is the leader, until `stop` is canceled. With
/// `partial_rollback`, only a job that can train the lost pushes again is restored as a whole.
pub async fn run(
    handle: Handle,
    liveness: Arc<Mutex<Liveness>>,
    timeouts: RecoveryTimeouts,
    partial_rollback: bool,
    stop: CancellationToken,
) {
    let mut wakeup = Wakeup::new(handle.watch_status());
    // When this leader first saw each lost shard. A new leader restarts the wait.
    let mut since: BTreeMap<LostShard, Instant> = BTreeMap::new();
    let mut jobs = KeyedTasks::new();
    let last_errors = Arc::new(Mutex::new(BTreeMap::new()));
    loop {
        // No commit announces the end of a wait, or the corrupt file of a rollback.
        let is_idle = since.is_empty()
            && handle.cluster().jobs.values().all(|job| job.view.requests.rollbacks.is_empty());
        let longest = if is_idle { IDLE_INTERVAL } else { POLL_INTERVAL };
        tokio::select! {
            () = wakeup.next(POLL_INTERVAL, longest) => {}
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
        let corrupt =
            cluster.jobs.iter().filter_map(|(&id, job)| Some((id, corrupt(job, &liveness)?)));
        let lost = ready.into_iter().map(|(id, lost)| (id, Shards::Lost(lost)));
        let ready: BTreeMap<JobId, Shards> = corrupt.chain(lost).collect();
        last_errors.lock().retain(|job, _| ready.contains_key(job));
        for (job, shards) in ready {
            let handle = handle.clone();
            let last_errors = last_errors.clone();
            let liveness = liveness.clone();
            jobs.spawn(job, async move {
                let recovered = roll_back(&handle, &liveness, job, &shards, partial_rollback).await;
                let Err(error) = recovered else { return };
                let error = error.to_string();
                if last_errors.lock().get(&job) != Some(&error) {
                    warn!(%job, error, "cannot recover lost shards from a checkpoint");
                    last_errors.lock().insert(job, error);
                }
            });
        }
    }
}

/// The shards of a job that need a checkpoint.
enum Shards {
    Lost(Vec<LostShard>),
    /// The server of a rolled-back shard has found that its file in `checkpoint` is corrupt.
    Corrupt {
        shard: ShardRecovery,
        checkpoint: String,
    },
}

/// Returns a shard whose rollback cannot finish. Only servers read enough to verify a checksum.
fn corrupt(job: &Job, liveness: &Mutex<Liveness>) -> Option<Shards> {
    let failures = liveness.lock().file_failures(&job.view);
    failures.into_iter().filter(|failure| failure.damaged).find_map(|failure| {
        let shard = ShardId(failure.shard);
        let server = job.reloading_server(shard)?;
        let epoch = job.view.route(shard)?.epoch;
        let shard = ShardRecovery { shard, epoch, server, marked_dead_at: 0 };
        Some(Shards::Corrupt { shard, checkpoint: failure.checkpoint })
    })
}

async fn roll_back(
    handle: &Handle,
    liveness: &Mutex<Liveness>,
    id: JobId,
    shards: &Shards,
    partial_rollback: bool,
) -> Result<(), Failure> {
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
    let (tried, newest, recoveries) = match shards {
        Shards::Lost(lost) => {
            (checkpoint, usable(uri, job_name, checkpoint).await, place(&cluster, lost))
        }
        Shards::Corrupt { shard, checkpoint } => {
            let corrupt = Malformed::new(format!("shard {}", shard.shard), "a file is corrupt");
            (checkpoint.as_str(), Err(corrupt.in_object(checkpoint)), vec![*shard])
        }
    };
    let ((uri, manifest), unusable) = match newest {
        Ok(manifest) => ((uri, manifest), None),
        // A store that does not answer may still have the checkpoint, so it is waited for.
        Err(error) if !error.is_damage() => return Err(error.into()),
        Err(error) => match fallback(job, tried).await? {
            Some(older) => (older, Some(error)),
            None => return Err(error.into()),
        },
    };
    let job_name = &manifest.job.name;
    let name = &manifest.checkpoint;
    if !has_shards_of(job, &manifest) || manifest.job.seed != spec.seed {
        let problem = format!(
            "checkpoint {name} has other shards or another seed than the job; restore the whole job"
        );
        return Err(Failure::Invalid(problem));
    }
    if let Some(missing) = job.initialized_since(&manifest.initialized) {
        let problem = format!(
            "dense variable {missing:?} was initialized after checkpoint {name} started; restore \
             the entire job"
        );
        return Err(Failure::Invalid(problem));
    }
    if recoveries.is_empty() {
        return Err(Failure::Invalid("no live server can accept the lost shards".into()));
    }
    if let Some(error) = &unusable {
        warn!(job = %id, checkpoint = tried, %error, "skipping an unusable checkpoint");
        handle.propose(Body::Pin(CheckpointList::of(uri, job_name, [name]))).await?;
        // Retention may have deleted the checkpoint before it was pinned.
        usable(uri, job_name, name.as_str()).await?;
    }
    let intact = Vec::from_iter(job.checkpoints.unchanged_shards(name.as_str()));
    if recoveries.iter().any(|recovery| intact.binary_search(&recovery.shard.0).is_err()) {
        if let Some(work) = job.claims.finished_since(&manifest.claims) {
            return Err(Failure::Invalid(format!(
                "checkpoint {name} lacks the rows of {work}; restore the entire job, and write \
                 them again"
            )));
        }
        let restores_job = if partial_rollback {
            matches!(shards, Shards::Lost(_))
                && can_replay(&cluster, job, &manifest)
                && is_writer(&cluster, job, uri).await?
        } else if is_unchanged_since(job, &manifest) {
            false
        } else if is_writer(&cluster, job, uri).await? {
            true
        } else {
            return Err(Failure::Invalid(format!(
                "another cluster has taken over the checkpoints of job {:?}; delete the job, or \
                 take them back with `psctl checkpoint restore --replace`",
                spec.name
            )));
        };
        if restores_job {
            warn!(job = %id, shards = recoveries.len(), checkpoint = %name, uri,
                "shards lost all replicas; restoring the job, whose workers must be restarted");
            let request = v1::RestoreJobRequest {
                uri: uri.into(),
                job: job_name.into(),
                checkpoint: name.to_string(),
                name: spec.name.clone(),
                replace: true,
                replicas: spec.replicas,
                shards: spec.shards,
                if_version: job.view.version,
                temporary: job.view.requests.temporary,
                ..v1::RestoreJobRequest::default()
            };
            let (mut command, _) = Box::pin(restore::command(handle, liveness, request)).await?;
            command.resume_uri.clone_from(&job.checkpoints.resume_uri);
            handle.propose(Body::RestoreJob(command)).await?;
            return Ok(());
        }
        warn!(job = %id, shards = recoveries.len(), checkpoint = %name, uri,
            "shards lost all replicas; rolling back to a checkpoint and discarding later pushes");
    }
    let repository = Repository::new(open(uri, Access::Read).await?);
    // Only the server of that shard loads the attachments.
    let properties = match recoveries.iter().any(|recovery| recovery.shard == ATTACHMENT_SHARD) {
        true => restore::properties(&repository, &manifest, false).await?,
        false => manifest.job_properties(),
    };
    let command = RollbackShards {
        job: id.0,
        uri: uri.into(),
        job_name: job_name.into(),
        checkpoint: name.to_string(),
        instead_of: unusable.map(|_| checkpoint.into()),
        epoch_min: epoch_after(&manifest, spec.shards).0,
        shards: recoveries.into_iter().map(ShardRecoveryEntry::from).collect(),
        properties,
        initialized: manifest.initialized.iter().map(|variable| variable.0).collect(),
        claims: claim_records(&manifest.claims),
        task_queue: manifest.task_queue.as_ref().map(Into::into),
    };
    handle.propose(Body::Rollback(command)).await?;
    info!(job = %id, "rollback committed");
    Ok(())
}

/// Returns true if `manifest` holds the job's present shards, or those that they were made from.
/// Only then do the sessions' sequence numbers continue its own.
fn has_shards_of(job: &Job, manifest: &Manifest) -> bool {
    let requests = &job.view.requests;
    let name = manifest.checkpoint.as_str();
    let is_origin = name == requests.resharded_by
        || requests.restore.as_ref().is_some_and(|from| name == from.checkpoint);
    name >= requests.resharded_by.as_str()
        && (is_origin || manifest.job.shards == job.view.spec.shards)
}

/// Returns true if the job was restored from `manifest`, and only evaluators have used it since.
fn is_unchanged_since(job: &Job, manifest: &Manifest) -> bool {
    let mut restore = job.view.requests.restore.iter();
    job.checkpoints.is_as_restored
        && restore.any(|from| from.checkpoint == manifest.checkpoint.as_str())
}

/// Returns true if the job's run has tasks that `manifest` lacks, and a restored job would come to
/// them again: it is the run of the checkpoint, or the next one.
fn can_replay(cluster: &Cluster, job: &Job, manifest: &Manifest) -> bool {
    let queues = cluster.task_queues.get(&job.view.job).zip(manifest.task_queue.as_ref());
    let has_unsaved_tasks = queues.is_some_and(|(now, saved)| match now.run() == saved.run() {
        true => !now.is_finished() || now.totals() != saved.totals(),
        false => now.run() == saved.followed_by(now.plan().clone()).run(),
    });
    has_unsaved_tasks && !planted(Bug::RollBackAlone)
}

/// Returns false if the job has a successor, from which a job that is restored from `uri` would
/// take a location back.
async fn is_writer(cluster: &Cluster, job: &Job, uri: &str) -> Result<bool, StoreError> {
    if job.checkpoints.locations.iter().any(|location| location.taken_over) {
        return Ok(false);
    }
    // The job itself notices a takeover only when it next writes.
    let repository = Repository::new(open(uri, Access::Read).await?);
    ownership::is_writer(&repository, &job.view.spec.name, cluster.id).await
}

/// Returns the manifest of a checkpoint whose files all exist.
async fn usable(uri: &str, job: &str, checkpoint: &str) -> Result<Manifest, StoreError> {
    let repository = Repository::new(open(uri, Access::Read).await?);
    let name = CheckpointName::new(checkpoint).map_err(|bad| bad.in_object(uri))?;
    let manifest = repository.manifest(job, &name).await?;
    repository.check_files(&manifest).await?;
    Ok(manifest)
}

/// Returns the location and the manifest of the newest usable checkpoint before `tried` that the
/// job has saved anywhere or descends from.
async fn fallback<'a>(
    job: &'a Job,
    tried: &str,
) -> Result<Option<(&'a str, Manifest)>, StoreError> {
    let mut candidates = Vec::new();
    for location in &job.checkpoints.locations {
        let Some(last) = job.base(&location.uri) else { continue };
        let repository = match open(&location.uri, Access::Read).await {
            Err(StoreError::Missing(_)) => continue,
            store => Repository::new(store?),
        };
        let ownership = repository.ownership(&job.view.spec.name, location.writer_epoch).await?;
        let mut history = History::new(&repository, &job.view.spec.name, ownership).await?;
        // Earlier epochs lead to this job only in the location that it was restored from.
        let is_origin = job.restored_from(&location.uri).is_some();
        while let Some((name, manifest)) = history.next().await? {
            let is_ancestor = manifest.is_ok_and(|manifest| {
                manifest.life == job.life
                    && (is_origin || manifest.writer_epoch == location.writer_epoch)
            });
            if is_ancestor && name.as_str() <= last {
                candidates.push((name.to_string(), &location.uri, &job.view.spec.name));
            }
        }
    }
    let restore = job.view.requests.restore.iter();
    candidates.extend(restore.map(|from| (from.checkpoint.clone(), &from.uri, &from.job)));
    candidates.retain(|(checkpoint, ..)| checkpoint.as_str() < tried);
    candidates.sort_unstable();
    for (checkpoint, uri, name) in candidates.into_iter().rev() {
        match usable(uri, name, &checkpoint).await {
            Err(error) if error.is_damage() => {}
            manifest => return Ok(Some((uri, manifest?))),
        }
    }
    Ok(None)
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
