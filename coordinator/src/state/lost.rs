//! Finds shards that lost their last replica, picks servers for them, and rolls them back to a
//! checkpoint (protocol 4.4, 8.5).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use downpour_core::cluster::attachment::ATTACHMENT_SHARD;
use downpour_core::cluster::checkpoint::Rollback;
use downpour_core::cluster::placement::replacement;
use downpour_core::id::{JobId, PrimaryEpoch, ServerRef, ShardId, VariableId};
use downpour_core::protocol::claims::Claims;
use downpour_core::protocol::task_queue::TaskQueue;
use downpour_core::routing::ShardRoute;

use super::deletions::CheckpointRef;
use super::{Cluster, Job, Outcome, Reply, ServerStatus, State};

/// Maximum number of shards in one command. Later commands handle the rest.
const LIST_MAX: usize = 1000;

/// A shard with no reachable replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub struct LostShard {
    pub job: JobId,
    pub shard: ShardId,
    /// The primary epoch in which the shard was lost.
    pub epoch: PrimaryEpoch,
    /// The last replica, if it may only be unreachable. `None` if all replicas are known to be
    /// gone.
    pub last: Option<LastReplica>,
}

/// An unreachable in-sync replica of a lost shard. No former primary can acknowledge a push without
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub struct LastReplica {
    pub server: ServerRef,
    /// Log index at which the server was marked dead. If it is revived and marked dead again, the
    /// wait restarts.
    pub marked_dead_at: u64,
    /// Time without coordinator contact after which the server stops acknowledging pushes, in
    /// milliseconds. 0 means no limit.
    pub isolation_ms: u64,
}

/// A lost shard to restart on `server`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct ShardRecovery {
    pub shard: ShardId,
    /// The primary epoch in which the shard was lost. The recovery is skipped if the epoch has
    /// changed.
    pub epoch: PrimaryEpoch,
    pub server: ServerRef,
    /// See [`LastReplica::marked_dead_at`]. 0 if no replica was waited for.
    pub marked_dead_at: u64,
}

/// A validated rollback command. See [`State::roll_back`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RollbackPlan {
    /// The job whose shards are rolled back.
    pub job: JobId,
    /// The checkpoint. Its per-shard epochs are filled in when the command is applied.
    pub from: Rollback,
    /// Lowest allowed new primary epoch. The checkpoint contains only lower epochs.
    pub epoch_min: PrimaryEpoch,
    /// The shards to roll back, in ascending order.
    pub shards: Vec<ShardRecovery>,
    /// The job's properties when the checkpoint started.
    pub properties: BTreeMap<String, String>,
    /// The dense variables that were initialized when the checkpoint started.
    pub initialized: Vec<VariableId>,
    /// The job's task queue when the checkpoint started.
    pub task_queue: Option<TaskQueue>,
    /// The job's newest checkpoint, if it is unusable. `from` must then be pinned.
    pub instead_of: Option<String>,
    /// The job's claims when the checkpoint started.
    pub claims: Claims,
}

/// The shards rolled back to one checkpoint since the last full rollback. The task queue is rolled
/// back only when this covers all shards, so losing one more shard does not discard tasks trained
/// meanwhile.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RollbackProgress {
    pub(super) checkpoint: String,
    pub(super) shards: BTreeSet<ShardId>,
}

impl RollbackProgress {
    /// Records rolled-back shards. Returns true, and resets, once all `count` shards have been
    /// rolled back to this checkpoint.
    fn record(
        &mut self,
        checkpoint: &str,
        shards: impl Iterator<Item = ShardId>,
        count: usize,
    ) -> bool {
        if self.checkpoint != checkpoint {
            *self = RollbackProgress { checkpoint: checkpoint.into(), shards: BTreeSet::new() };
        }
        self.shards.extend(shards);
        let all = self.shards.len() == count;
        if all {
            *self = RollbackProgress::default();
        }
        all
    }
}

/// Returns the lost shards in sorted order.
#[must_use]
pub fn lost(cluster: &Cluster) -> Vec<LostShard> {
    let mut found = Vec::new();
    for (&job, entry) in &cluster.jobs {
        for (shard, route) in (0..).map(ShardId).zip(&entry.view.shards) {
            if is_lost(cluster, route) {
                let last = route.primary.and_then(|server| {
                    let node = cluster.nodes.get(&server.node)?;
                    Some(LastReplica {
                        server,
                        marked_dead_at: node.version,
                        isolation_ms: node.isolation_ms,
                    })
                });
                found.push(LostShard { job, shard, epoch: route.epoch, last });
            }
        }
    }
    found
}

/// Returns true if the shard has no live primary. A dead primary remains the primary only if no
/// replica could replace it.
pub(super) fn is_lost(cluster: &Cluster, route: &ShardRoute) -> bool {
    route.primary.is_none_or(|primary| cluster.server_status(primary) != ServerStatus::Alive)
}

/// Picks a server for each lost shard of one job, excluding the shard's former replicas.
#[must_use]
pub fn place(cluster: &Cluster, lost: &[LostShard]) -> Vec<ShardRecovery> {
    let mut candidates = cluster.candidates();
    let mut placed = Vec::new();
    for lost in lost.iter().take(LIST_MAX) {
        let job = cluster.job(lost.job);
        let Some(route) = job.and_then(|job| job.view.route(lost.shard)) else { continue };
        let server = replacement(&candidates, &candidates, &route.in_sync, None);
        let Some(server) = server else { continue };
        if let Some(candidate) = candidates.iter_mut().find(|one| one.server == server) {
            candidate.replicas += 1;
        }
        let marked_dead_at = lost.last.map_or(0, |last| last.marked_dead_at);
        placed.push(ShardRecovery { shard: lost.shard, epoch: lost.epoch, server, marked_dead_at });
    }
    placed
}

impl Job {
    /// Returns the server that a rollback has assigned the shard to, while it has the only replica.
    pub(crate) fn reloading_server(&self, shard: ShardId) -> Option<ServerRef> {
        let route = self.view.route(shard)?;
        let is_reloading = self.view.requests.rollback_epoch(shard) == Some(route.epoch);
        route.primary.filter(|_| is_reloading && route.in_sync.len() == 1)
    }
}

impl State {
    /// Rolls back lost shards to a checkpoint.
    ///
    /// Each shard gets a new primary as its only in-sync replica, in a primary epoch above all
    /// those of the shard and the checkpoint. Shards whose state has changed since the proposal are
    /// skipped. The command is ignored if the checkpoint is no longer the newest (it may be
    /// deleted), or if a dense variable was initialized or a claim was finished after it.
    ///
    /// Unfinished initializations are revoked, because some of their values may be lost. An open
    /// checkpoint is aborted, because it may contain rolled-back pushes. Once all shards have been
    /// rolled back to this checkpoint, in one command or several, the properties and the task queue
    /// are rolled back too. A shard that was saved when its server stopped loses nothing, so it
    /// does not count. The properties that name attachments are rolled back with shard 0 instead.
    pub(super) fn roll_back(&mut self, plan: RollbackPlan) -> Outcome {
        let RollbackPlan {
            job: id,
            from,
            epoch_min,
            shards,
            properties,
            initialized,
            task_queue,
            instead_of,
            claims,
        } = plan;
        let job = self.job(id)?;
        let newest = match &instead_of {
            None => job.newest_checkpoint() == Some((&*from.uri, &*from.job, &*from.checkpoint)),
            Some(unusable) => {
                self.check_pinned(&CheckpointRef::new(&from.uri, &*from.job, &*from.checkpoint))?;
                job.newest_checkpoint().is_some_and(|(.., newest)| newest == unusable)
            }
        };
        if !newest || job.initialized_since(&initialized).is_some() {
            return Ok(Reply::Done);
        }
        let mut routes = BTreeMap::new();
        for recovery in shards {
            let Some(route) = job.view.route(recovery.shard) else { continue };
            let last = route.primary.and_then(|last| self.cluster.nodes.get(&last.node));
            let marked_dead_at = last.map_or(0, |last| last.version);
            let same = route.epoch == recovery.epoch
                && is_lost(&self.cluster, route)
                && (marked_dead_at == recovery.marked_dead_at || marked_dead_at == 0);
            let had_replica =
                route.in_sync.iter().any(|replica| replica.node == recovery.server.node);
            // The server may have been cordoned for shutdown since the proposal.
            let is_placed = same && !had_replica && self.cluster.accepts_replicas(recovery.server);
            // After a corrupt file, the shard stays on its server, so it cannot get two primaries.
            let is_retried = instead_of.is_some()
                && route.epoch == recovery.epoch
                && job.reloading_server(recovery.shard) == Some(recovery.server);
            if !is_placed && !is_retried {
                continue;
            }
            let new = ShardRoute {
                epoch: PrimaryEpoch(route.epoch.0 + 1).max(epoch_min),
                set_version: route.set_version + 1,
                primary: Some(recovery.server),
                in_sync: vec![recovery.server],
                learner: None,
                moving: None,
            };
            routes.insert(recovery.shard, new);
        }
        if routes.is_empty() {
            return Ok(Reply::Done);
        }
        let version = self.cluster.version;
        let count = routes.len();
        let name = job.view.spec.name.clone();
        let checkpoint = &from.checkpoint;
        let intact = BTreeSet::from_iter(job.checkpoints.unchanged_shards(checkpoint).map(ShardId));
        let is_lossless = routes.keys().all(|shard| intact.contains(shard));
        if !is_lossless && job.claims.finished_since(&claims).is_some() {
            return Ok(Reply::Done);
        }
        let text = if is_lossless {
            format!("reloading {count} stopped shard(s) of job {name} from checkpoint {checkpoint}")
        } else {
            format!("rolled back {count} lost shard(s) of job {name} to checkpoint {checkpoint}")
        };
        self.record_event("failover", text);
        let job = self.job_mut(id);
        let all = job.rollback_progress.record(
            &from.checkpoint,
            routes.keys().copied().filter(|shard| !intact.contains(shard)),
            job.view.shards.len(),
        );
        let epochs = routes.iter().map(|(shard, route)| (*shard, route.epoch)).collect();
        job.view_mut().requests.add_rollback(Rollback { shards: epochs, ..from });
        if routes.contains_key(&ATTACHMENT_SHARD) {
            job.roll_back_attachments(&properties);
        }
        if all {
            job.roll_back_plain_properties(properties);
        }
        if !is_lossless {
            Arc::make_mut(&mut job.claims).roll_back();
        }
        for (shard, route) in routes {
            job.view_mut().shards[shard.0 as usize] = route;
        }
        job.view_mut().version = version;
        job.revoke_initializers();
        self.abort_checkpoint(id, "a shard was rolled back to an older checkpoint", None);
        self.reconcile_attachments(id);
        if all {
            // Workers may have pushed to some shards since their rollback, and raised their floors.
            self.set_task_queue(id, task_queue.map(|queue| queue.with_new_run(version)));
        }
        Ok(Reply::Done)
    }
}
