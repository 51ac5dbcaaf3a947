//! Traces checkpoints, shard moves, repairs, failovers and restores (docs/operations/tracing.md).
//!
//! The leader derives the spans from changes of the committed state, so the state itself holds no
//! trace context. Servers receive the contexts with their watch, and add their own spans.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use downpour_core::cluster::checkpoint::BarrierState;
use downpour_core::id::{JobId, ServerRef, ShardId};
use downpour_core::routing::{MoveStep, ShardRoute};
use downpour_node::trace::{self, Span};
use downpour_proto::v1::{self, WorkKind};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::leader::liveness::Liveness;
use crate::raft::Handle;
use crate::state::{Cluster, Job};

/// How long the context of a promotion is sent to servers, which use it as soon as they see it.
const PROMOTION_LIFETIME: Duration = Duration::from_secs(30);

/// The traces of the operations in progress. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Traces {
    handle: Handle,
    liveness: Arc<Mutex<Liveness>>,
    open: Arc<Mutex<Open>>,
}

impl Traces {
    /// Creates a tracker without operations.
    #[must_use]
    pub fn new(handle: Handle, liveness: Arc<Mutex<Liveness>>) -> Self {
        Self { handle, liveness, open: Arc::default() }
    }

    /// Follows the committed state until `stop` is canceled.
    pub async fn run(self, stop: CancellationToken) {
        let mut clusters = self.handle.watch_cluster();
        let mut status = self.handle.watch_status();
        loop {
            self.observe();
            tokio::select! {
                Ok(()) = clusters.changed() => {}
                Ok(()) = status.changed() => {}
                () = stop.cancelled() => return self.open.lock().abandon(),
            }
        }
    }

    /// Returns the work that servers should trace, as of the latest committed state.
    #[must_use]
    pub fn work(&self) -> Vec<v1::TracedWork> {
        if !trace::is_enabled() {
            return Vec::new();
        }
        // A watch may see a change before `run` does.
        self.observe();
        self.open.lock().work()
    }

    fn observe(&self) {
        let mut open = self.open.lock();
        let status = self.handle.status();
        let cluster = self.handle.cluster();
        // A member that is not ready is replaying operations that have long ended.
        let seen = std::mem::replace(&mut open.seen, status.ready.then(|| Arc::clone(&cluster)));
        match seen.filter(|_| status.is_leader()) {
            Some(before) => open.advance(&before, &cluster, &self.liveness),
            None => open.abandon(),
        }
    }
}

/// A root span, with one child for each consecutive phase.
#[derive(Debug)]
struct Operation {
    phase: Option<(&'static str, Span)>,
    span: Span,
}

impl Operation {
    fn new(name: &'static str, job: &Job) -> Self {
        let span = Span::operation(name, SystemTime::now());
        span.text("downpour.job", &job.view.spec.name);
        Self { phase: None, span }
    }

    fn enter(&mut self, phase: &'static str) {
        if self.phase.as_ref().is_none_or(|(current, _)| *current != phase) {
            self.phase = None;
            self.phase = Some((phase, self.span.child(phase)));
        }
    }
}

/// A move, or the repair of an under-replicated shard, which has no source.
#[derive(Debug)]
struct Transfer {
    from: Option<ServerRef>,
    to: ServerRef,
    /// True while a move waits for its turn, and servers have nothing to trace.
    queued: bool,
    operation: Operation,
}

/// Why a shard has a new primary. Shards with the same cause in one change share a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// This primary has left the in-sync set.
    Failover(ServerRef),
    /// This primary has become a backup.
    Switchover(ServerRef),
    Restore(JobId),
}

#[derive(Debug, Default)]
struct Open {
    seen: Option<Arc<Cluster>>,
    /// False until the operations that an earlier leader began have spans here.
    leading: bool,
    checkpoints: BTreeMap<JobId, (String, Operation)>,
    transfers: BTreeMap<(JobId, ShardId), Transfer>,
    promotions: BTreeMap<(JobId, ShardId), (Instant, Bytes)>,
}

impl Open {
    fn advance(&mut self, before: &Cluster, cluster: &Cluster, liveness: &Mutex<Liveness>) {
        self.promotions.retain(|_, (since, _)| since.elapsed() < PROMOTION_LIFETIME);
        self.end_jobs(|job| !cluster.jobs.contains_key(&job), "the job was deleted");
        let was_leading = std::mem::replace(&mut self.leading, true);
        let mut promoted = BTreeMap::<Cause, Vec<_>>::new();
        for (&id, job) in &cluster.jobs {
            let old = before.jobs.get(&id);
            if was_leading && old.is_some_and(|old| Arc::ptr_eq(old, job)) {
                continue;
            }
            self.follow_checkpoint(job);
            for (shard, route) in (0..).map(ShardId).zip(&job.view.shards) {
                self.follow_transfer(cluster, job, shard, route);
                let old = old.and_then(|old| old.view.route(shard));
                match (cause(job, shard, old, route), self.transfers.get(&(id, shard))) {
                    (Some(Cause::Switchover(_)), Some(moving)) if moving.from.is_some() => {
                        let parent = moving.operation.span.traceparent();
                        self.promotions.insert((id, shard), (Instant::now(), parent));
                    }
                    (Some(cause), _) => {
                        promoted.entry(cause).or_default().push((id, shard, route.lost()));
                    }
                    (None, _) => {}
                }
            }
        }
        for (cause, shards) in promoted {
            let span = cause.span(cluster, liveness);
            span.int("downpour.shard_count", shards.len());
            let lost = shards.iter().filter(|(.., lost)| *lost).count();
            if lost > 0 {
                span.fail(format_args!("{lost} shard(s) lost their last replica"));
            }
            let context = (Instant::now(), span.traceparent());
            self.promotions
                .extend(shards.iter().map(|shard| ((shard.0, shard.1), context.clone())));
        }
    }

    fn follow_checkpoint(&mut self, job: &Job) {
        let id = job.view.job;
        let spec = job.view.requests.checkpoint.as_ref();
        let mut open = self.checkpoints.remove(&id);
        let has_ended = |name: &String| spec.is_none_or(|spec| spec.checkpoint != *name);
        if let Some((name, Operation { span, .. })) = &open.take_if(|(name, _)| has_ended(name)) {
            let ended = [&job.checkpoints.complete, &job.checkpoints.failed].into_iter().flatten();
            for ended in ended.filter(|ended| ended.checkpoint == *name) {
                span.int("downpour.bytes", ended.bytes);
                if !ended.error.is_empty() {
                    span.fail(&ended.error);
                }
            }
        }
        let Some(spec) = spec else { return };
        let (name, mut operation) = open.unwrap_or_else(|| {
            let operation = Operation::new("checkpoint", job);
            let kind = if spec.newer_than.is_empty() { "full" } else { "incremental" };
            operation.span.text("downpour.checkpoint", &spec.checkpoint);
            operation.span.text("downpour.checkpoint.kind", kind);
            (spec.checkpoint.clone(), operation)
        });
        let saved = job.checkpoints.open.as_ref().map_or(0, |open| open.saved.len());
        operation.enter(match spec.barrier {
            BarrierState::Awaited => "wait for workers",
            _ if saved < job.view.shards.len() => "wait for shards",
            _ => "write manifest",
        });
        self.checkpoints.insert(id, (name, operation));
    }

    fn follow_transfer(
        &mut self,
        cluster: &Cluster,
        job: &Job,
        shard: ShardId,
        route: &ShardRoute,
    ) {
        let key = (job.view.job, shard);
        let moving = route.moving.map(|moving| (Some(moving.from), moving.to));
        let current = moving.or_else(|| route.learner.map(|learner| (None, learner)));
        let mut open = self.transfers.remove(&key);
        if let Some(ended) = open.take_if(|open| current != Some((open.from, open.to))) {
            let stayed = ended.from.is_some_and(|from| route.in_sync.contains(&from));
            if stayed || !route.in_sync.contains(&ended.to) {
                ended.operation.span.fail("aborted");
            }
        }
        let Some((from, to)) = current else { return };
        let mut transfer = open.unwrap_or_else(|| {
            let operation = Operation::new(if from.is_some() { "move" } else { "repair" }, job);
            operation.span.int("downpour.shard", shard.0).text("downpour.to", cluster.name(to));
            if let Some(from) = from {
                operation.span.text("downpour.from", cluster.name(from));
            }
            Transfer { from, to, queued: false, operation }
        });
        transfer.queued = route.learner.is_none() && route.step() == Some(MoveStep::Queued);
        transfer.operation.enter(match route.step() {
            Some(MoveStep::Queued) => "wait in queue",
            Some(MoveStep::Copying) | None => "copy",
            Some(MoveStep::Promotion) => "switch primary",
            Some(MoveStep::Removal) => "remove source",
        });
        self.transfers.insert(key, transfer);
    }

    /// Ends all spans, because this member is not the leader or is stopping.
    fn abandon(&mut self) {
        self.leading = false;
        self.end_jobs(|_| true, "the leader changed; the operation continues in a new trace");
    }

    fn end_jobs(&mut self, ends: impl Fn(JobId) -> bool, error: &str) {
        let stays = |job, operation: &Operation| {
            if ends(job) {
                operation.span.fail(error);
            }
            !ends(job)
        };
        self.checkpoints.retain(|&job, (_, operation)| stays(job, operation));
        self.transfers.retain(|&(job, _), transfer| stays(job, &transfer.operation));
        self.promotions.retain(|&(job, _), _| !ends(job));
    }

    fn work(&self) -> Vec<v1::TracedWork> {
        let work = |kind: WorkKind, (job, shard): (JobId, ShardId), traceparent| v1::TracedWork {
            job: job.0,
            shard: shard.0,
            kind: kind.into(),
            traceparent,
        };
        let checkpoints = self.checkpoints.iter().map(|(&job, (_, operation))| {
            work(WorkKind::Checkpoint, (job, ShardId(0)), operation.span.traceparent())
        });
        let transfers = self.transfers.iter().filter(|(_, transfer)| !transfer.queued);
        let transfers = transfers.map(|(&key, transfer)| {
            work(WorkKind::Transfer, key, transfer.operation.span.traceparent())
        });
        let promotions = (self.promotions.iter())
            .map(|(&key, (_, parent))| work(WorkKind::Promotion, key, parent.clone()));
        checkpoints.chain(transfers).chain(promotions).collect()
    }
}

/// Returns why the primary of a shard has changed, if it has. A new job has no `old` route.
fn cause(job: &Job, shard: ShardId, old: Option<&ShardRoute>, new: &ShardRoute) -> Option<Cause> {
    if old.is_some_and(|old| (old.epoch, old.primary) == (new.epoch, new.primary)) {
        return None;
    }
    let restore = job.view.requests.restore_of(shard);
    if !new.lost() && restore.is_some_and(|restore| restore.epoch == new.epoch) {
        return Some(Cause::Restore(job.view.job));
    }
    // The shard of a reshard only shares its number with the old one.
    let primary = old.filter(|old| old.epoch.series() == new.epoch.series())?.primary?;
    let stays = new.in_sync.contains(&primary);
    Some(if stays { Cause::Switchover(primary) } else { Cause::Failover(primary) })
}

impl Cause {
    /// Starts the root span. It ends with the commit, before the spans of the new primaries.
    fn span(self, cluster: &Cluster, liveness: &Mutex<Liveness>) -> Span {
        let now = SystemTime::now();
        let (name, start, from) = match self {
            Cause::Failover(server) => {
                // Include the time that it took to detect the failure.
                let silent = liveness.lock().last_heartbeat(server).map(|at| at.elapsed());
                ("failover", now - silent.unwrap_or_default(), server)
            }
            Cause::Switchover(server) => ("switchover", now, server),
            Cause::Restore(job) => {
                let job = cluster.job(job);
                return job.map_or_else(Span::default, |job| Operation::new("restore", job).span);
            }
        };
        let span = Span::operation(name, start);
        span.text("downpour.from", cluster.name(from));
        if matches!(self, Cause::Failover(_)) {
            span.past_child("detect failure", start..now);
        }
        span
    }
}
