//! Tracks the shards of stopping servers, so that a planned stop is not taken for a loss
//! (docs/internals/protocol.md 8.9).

use std::sync::Arc;

use downpour_core::id::{JobId, ServerRef, ShardId};
use downpour_core::routing::ShardRoute;
use downpour_proto::v1;

use super::{Cluster, Job, Outcome, Reply, State};

/// Upper bound on the size of one [`v1::StoppedShard`] in a Raft snapshot, in bytes.
const STOPPED_BYTES: usize = 160;

impl State {
    /// Records that the replicas of `shards` on `server` will never accept another push.
    pub(super) fn stop_replicas(
        &mut self,
        id: JobId,
        server: ServerRef,
        shards: &[ShardId],
    ) -> Outcome {
        self.job(id)?;
        self.check_size_limit(shards.len() * STOPPED_BYTES)?;
        let job = self.job_mut(id);
        let stopped = &mut job.checkpoints.stopped;
        for &shard in shards {
            if !job.view.route(shard).is_some_and(|route| route.in_sync.contains(&server)) {
                continue;
            }
            let position = stopped.partition_point(|entry| entry.shard < shard.0);
            if stopped.get(position).is_none_or(|entry| entry.shard != shard.0) {
                stopped.insert(position, v1::StoppedShard { shard: shard.0, ..Default::default() });
            }
            let incarnations = &mut stopped[position].incarnations;
            if !incarnations.contains(&server.incarnation.0) {
                incarnations.push(server.incarnation.0);
            }
        }
        Ok(Reply::Done)
    }

    /// Forgets what the last command has made untrue. Many commands change routes, so this runs
    /// after each.
    pub(super) fn reconcile_stopped_shards(&mut self) {
        for job in self.cluster.jobs.values_mut() {
            let current = job.checkpoints.stopped.iter().filter_map(|entry| {
                reconciled(entry.clone(), job.view.route(ShardId(entry.shard))?)
            });
            let current: Vec<_> = current.collect();
            if current != job.checkpoints.stopped {
                Arc::make_mut(job).checkpoints.stopped = current;
            }
        }
    }
}

fn reconciled(mut entry: v1::StoppedShard, route: &ShardRoute) -> Option<v1::StoppedShard> {
    entry.incarnations.retain(|&incarnation| {
        route.in_sync.iter().any(|server| server.incarnation.0 == incarnation)
    });
    if route.primary.is_some() && !has_stopped_primary(&entry, route) {
        entry.unchanged_since.clear();
    }
    (!entry.incarnations.is_empty() || !entry.unchanged_since.is_empty()).then_some(entry)
}

fn has_stopped_primary(entry: &v1::StoppedShard, route: &ShardRoute) -> bool {
    route.primary.is_some_and(|primary| entry.incarnations.contains(&primary.incarnation.0))
}

impl Cluster {
    /// Returns true if a server has stopped its replicas and has not exited yet.
    pub(crate) fn has_stopping_server(&self) -> bool {
        let is_alive = |incarnation: &u64| {
            let mut views = self.nodes.values().map(|node| &node.view);
            views.any(|view| view.alive && view.server.incarnation.0 == *incarnation)
        };
        let stopped = self.jobs.values().flat_map(|job| &job.checkpoints.stopped);
        stopped.flat_map(|shard| &shard.incarnations).any(is_alive)
    }
}

impl Job {
    /// Records that the checkpoint that starts now will have every push to the stopped primaries.
    pub(super) fn mark_stopped_shards(&mut self, checkpoint: &str) {
        for entry in &mut self.checkpoints.stopped {
            let route = self.view.route(ShardId(entry.shard));
            let is_stopped = route.is_some_and(|route| has_stopped_primary(entry, route));
            if is_stopped && entry.unchanged_since.is_empty() {
                entry.unchanged_since = checkpoint.into();
            }
        }
    }
}
