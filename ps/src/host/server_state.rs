//! The state of one incarnation of this server. All of it is discarded when the server is fenced.
//!
//! The shard state machines make the decisions. [`ServerState::with`] runs one call on a shard and
//! carries out its effects.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dashmap::{DashMap, Entry};
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, PrimaryEpoch, ServerRef, ShardId};
use downpour_core::routing::ShardRoute;
use downpour_core::simd::prefetch::Prefetcher;
use downpour_node::failpoint;
use downpour_node::shutdown::Shutdown;
use downpour_node::trace::Span;
use downpour_proto::transport::net::TcpStream;
use downpour_proto::transport::threads;
use downpour_proto::v1;
use downpour_proto::v1::{RetryReason, WorkKind};
use foldhash::fast::FixedState;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::{info, warn};

use crate::config::Config;
use crate::host::activity::Activity;
use crate::host::cache::Cache;
use crate::host::checkpoint::checks::StoreChecks;
use crate::host::checkpoint::failures::FileFailures;
use crate::host::checkpoint::loads::Loads;
use crate::host::checkpoint::reshard::{self, NewShards};
use crate::host::checkpoint::restore;
use crate::host::coordinators::Coordinators;
use crate::host::damage;
use crate::host::gate::Reads;
use crate::host::hosted::{Hosted, ShardKey};
use crate::host::lease::{BootTime, Lease};
use crate::host::memory_usage::MemoryUsage;
use crate::host::nonfinite::NonFinitePushes;
use crate::host::peers::Peers;
use crate::host::replication::stream::ReplicationStream;
use crate::host::replication::{promote, send_snapshot};
use crate::host::round_cache::RoundCache;
use crate::host::threads::DataThreads;
use crate::host::traces::TracedWork;
use crate::metrics::ServerMetrics;
use crate::metrics::staleness::StalenessMetrics;
use crate::pacing::Pacer;
use crate::shard::state::{RejectedNewKeys, ShardState, Staleness};
use crate::shard::{EvictionReason, NotServed, Redirect, Role, Shard};
use crate::storage::disk::Disk;
use crate::storage::memory::{HEADROOM_DIVISOR, Memory};

/// State shared by all incarnations of this process.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) config: Config,
    pub(crate) coordinators: Coordinators,
    pub(crate) metrics: ServerMetrics,
    pub(crate) memory: Memory,
    /// The place for the rows that do not fit into memory.
    pub(crate) disk: Option<Arc<Disk>>,
    pub(crate) pacer: Pacer,
    /// Threads that serve framed connections.
    pub(crate) threads: DataThreads,
    pub(crate) shutdown: Shutdown,
}

/// The state of one incarnation of this server.
#[derive(Debug)]
pub(crate) struct ServerState {
    pub(crate) me: ServerRef,
    pub(crate) process: Arc<Process>,
    pub(crate) lease: Lease,
    pub(crate) usage: MemoryUsage,
    pub(crate) cache: Cache,
    pub(crate) reads: Reads,
    pub(crate) peers: Peers,
    pub(crate) loads: Loads,
    pub(crate) new_shards: NewShards,
    pub(crate) file_failures: FileFailures,
    pub(crate) store_checks: StoreChecks,
    pub(crate) nonfinite: NonFinitePushes,
    /// The last round reported by each job's shard 0.
    pub(crate) rounds: RoundCache,
    pub(crate) traced: TracedWork,
    /// Notes each request, and each change of a shard.
    pub(crate) activity: Activity,
    /// Signals each new view of a job or a node.
    pub(crate) views_changed: watch::Sender<()>,
    /// Canceled when this incarnation ends. Canceling it ends the incarnation.
    pub(crate) token: CancellationToken,
    /// The hosted replicas, looked up for each request part. Keys are few and come from the
    /// coordinators, so a fast fixed-seed hash is safe.
    shards: DashMap<ShardKey, Arc<Hosted>, FixedState>,
    jobs: RwLock<HashMap<JobId, Arc<JobView>>>,
    /// True once the watch has delivered the full cluster state.
    pub(crate) watch_synced: AtomicBool,
    /// True once the `--for-job` job has appeared in a view, however briefly.
    pub(crate) job_seen: AtomicBool,
    /// Replicas that this incarnation dropped, with their epoch. Only a snapshot or a restore can
    /// bring them back.
    dropped: DashMap<ShardKey, PrimaryEpoch>,
}

impl ServerState {
    pub(crate) fn new(me: ServerRef, lease: Lease, process: Arc<Process>) -> Arc<Self> {
        let token = process.shutdown.token().child_token();
        Arc::new(ServerState {
            me,
            process,
            lease,
            usage: MemoryUsage::default(),
            cache: Cache::default(),
            reads: Reads::default(),
            peers: Peers::default(),
            loads: Loads::new(),
            new_shards: NewShards::default(),
            file_failures: FileFailures::default(),
            store_checks: StoreChecks::default(),
            nonfinite: NonFinitePushes::default(),
            rounds: RoundCache::default(),
            traced: TracedWork::default(),
            activity: Activity::default(),
            views_changed: watch::Sender::new(()),
            token,
            shards: DashMap::default(),
            jobs: RwLock::default(),
            watch_synced: AtomicBool::new(false),
            job_seen: AtomicBool::new(false),
            dropped: DashMap::new(),
        })
    }

    /// Spawns a task that is canceled when this incarnation ends.
    pub(crate) fn spawn(&self, name: &str, task: impl Future<Output = ()> + Send + 'static) {
        let token = self.token.clone();
        self.process.shutdown.spawn(name, async move {
            token.run_until_cancelled(task).await;
        });
    }

    pub(crate) fn hosted(&self, key: ShardKey) -> Option<Arc<Hosted>> {
        let hosted = self.shards.get(&key)?;
        // Row accesses have probably evicted the struct since the last request. Prefetching avoids
        // a series of cache misses.
        Prefetcher::best().range(Arc::as_ptr(&hosted), 1);
        Some(Arc::clone(&hosted))
    }

    /// Returns all hosted replicas, in arbitrary order.
    pub(crate) fn all(&self) -> Vec<Arc<Hosted>> {
        self.shards.iter().map(|hosted| Arc::clone(&hosted)).collect()
    }

    /// Returns true if this server has dropped a replica that its view still lists as in sync.
    #[cfg(feature = "sim")]
    pub(crate) fn lacks_in_sync_replica(&self) -> bool {
        let dropped = Vec::from_iter(self.dropped.iter().map(|entry| (*entry.key(), *entry)));
        dropped.into_iter().any(|(key, epoch)| {
            let Some(view) = self.view(key.job) else { return false };
            // A shard that has been rolled back since is loaded from a checkpoint.
            view.requests.rollback_epoch(key.shard) <= Some(epoch)
                && view.route(key.shard).is_some_and(|route| route.in_sync.contains(&self.me))
        })
    }

    /// Returns true if this server hosts no replicas.
    pub(crate) fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    /// Returns all replicas in the order of their keys, which a simulation can reproduce.
    pub(crate) fn sorted_replicas(&self) -> Vec<Arc<Hosted>> {
        let mut all = self.all();
        all.sort_by_key(|hosted| hosted.key);
        all
    }

    pub(crate) fn replica_count(&self) -> usize {
        self.shards.len()
    }

    /// Returns the bytes available on this server for the new rows of one push, after those that
    /// are reserved for the ends of open rounds.
    pub(crate) fn headroom(&self) -> u64 {
        let reserved = self.usage.rounds.reserved() as u64;
        self.free_bytes().map_or(u64::MAX, |free| free.saturating_sub(reserved) / HEADROOM_DIVISOR)
    }

    /// Returns true if the retained log has reached its byte limit.
    pub(crate) fn log_is_full(&self) -> bool {
        let kept = self.usage.log_bytes();
        kept >= self.process.config.log_bytes_max || kept > self.process.memory.records_max()
    }

    /// Records the staleness of a push in its job's histograms.
    pub(crate) fn observe_staleness(&self, hosted: &Hosted, staleness: Staleness) {
        let of_job = || {
            let name = self.view(hosted.key.job).map(|view| view.spec.name.clone());
            StalenessMetrics::of_job(&self.process.metrics, &name.unwrap_or_default())
        };
        hosted.staleness.get_or_init(of_job).observe(staleness);
    }

    /// Returns true if the retained log uses at least `1 / parts` of its byte limit.
    pub(crate) fn log_exceeds_fraction(&self, parts: usize) -> bool {
        let max = self.process.config.log_bytes_max.min(self.process.memory.records_max());
        self.usage.log_bytes() >= max / parts
    }

    /// Returns the redirect or retryable error for a shard that is not hosted here.
    pub(crate) fn not_hosted(&self, key: ShardKey) -> NotServed {
        let route = self.jobs.read().get(&key.job).and_then(|view| view.route(key.shard).cloned());
        match route {
            Some(ShardRoute { primary: None, .. }) => NotServed::Retry(RetryReason::Lost),
            Some(ShardRoute { epoch, primary, .. }) if primary != Some(self.me) => {
                NotServed::Redirect(Redirect { epoch, primary })
            }
            _ => NotServed::Retry(RetryReason::NotReady),
        }
    }

    /// Returns the redirect for a request addressed to another incarnation.
    pub(crate) fn redirect_for_other_incarnation(&self, key: ShardKey) -> Redirect {
        let route = self.jobs.read().get(&key.job).and_then(|view| view.route(key.shard).cloned());
        let redirect = |route: ShardRoute| Redirect { epoch: route.epoch, primary: route.primary };
        route.map_or(Redirect::UNKNOWN, redirect)
    }

    /// Deletes every job that is not in `jobs`. Called when the watch delivers the full state.
    pub(crate) fn retain_jobs(self: &Arc<Self>, jobs: &[JobId]) {
        let gone: Vec<JobId> =
            self.jobs.read().keys().filter(|job| !jobs.contains(job)).copied().collect();
        gone.into_iter().for_each(|job| self.on_deleted(job));
    }

    /// Drops the replicas of a deleted job.
    pub(crate) fn on_deleted(self: &Arc<Self>, job: JobId) {
        let gone = self.jobs.write().remove(&job);
        if let Some(view) = gone {
            info!(%job, "job deleted");
            StalenessMetrics::forget(&self.process.metrics, &view.spec.name);
        }
        self.remove_replicas(job);
        self.new_shards.discard(job);
        self.dropped.retain(|key, _| key.job != job);
    }

    fn remove_replicas(self: &Arc<Self>, job: JobId) {
        self.rounds.forget(job);
        for hosted in self.all().into_iter().filter(|hosted| hosted.key.job == job) {
            self.with(&hosted, Shard::remove);
        }
    }

    /// Replaces the replicas of a resharded job by the new shards that this server has loaded.
    fn switch_shards(self: &Arc<Self>, view: &Arc<JobView>) {
        self.remove_replicas(view.job);
        let log_bytes_max = self.process.config.shard_log_bytes_max;
        for (id, state) in self.new_shards.take(view) {
            // This server may see the view so late that the shard has gone on without it.
            let is_current = view.route(id).is_some_and(|route| route.in_sync.contains(&self.me))
                && view.requests.rollback_epoch(id).is_none();
            let key = ShardKey { job: view.job, shard: id };
            if is_current && let Entry::Vacant(entry) = self.shards.entry(key) {
                let shard = Shard::restored(self.me, id, log_bytes_max, Arc::clone(view), state);
                self.dropped.remove(&key);
                entry.insert(Hosted::new(key, shard, None));
            }
        }
    }

    /// Applies a new job view, creating replicas, changing their roles or dropping them.
    pub(crate) fn on_view(self: &Arc<Self>, view: JobView) {
        let view = Arc::new(view);
        let known = self.view(view.job);
        if known.as_ref().is_some_and(|known| known.version > view.version) {
            return;
        }
        // This comes first, because snapshots of the new shards are accepted with the view.
        if known.is_some_and(|known| !known.has_same_shards(&view)) {
            self.switch_shards(&view);
        }
        self.jobs.write().insert(view.job, Arc::clone(&view));
        reshard::follow(self, &view);
        for (shard, route) in (0..).map(ShardId).zip(&view.shards) {
            let key = ShardKey { job: view.job, shard };
            if let Some(hosted) = self.hosted(key)
                && !hosted.in_removal_grace(self.me, route)
            {
                self.with(&hosted, |shard| shard.on_view(Arc::clone(&view)));
            }
            // This includes a replica that was just removed and must be reloaded from a checkpoint.
            if route.in_sync.contains(&self.me) && self.hosted(key).is_none() {
                self.create(key, &view, route);
            }
        }
        self.announce_views();
    }

    /// Wakes the tasks that wait for a new view.
    pub(crate) fn announce_views(&self) {
        self.views_changed.send_replace(());
        self.activity.note();
    }

    /// Applies a backup's removal once its grace period has expired.
    pub(crate) fn expire_removal_grace(self: &Arc<Self>, hosted: &Arc<Hosted>) {
        if hosted.removed_at.get().is_none() {
            return;
        }
        let view = self.view(hosted.key.job);
        let route = view.as_ref().and_then(|view| view.route(hosted.key.shard));
        if let Some(route) = route
            && !hosted.in_removal_grace(self.me, route)
        {
            self.with(hosted, |shard| shard.on_route(route));
        }
    }

    /// Ends the grace period of a backup whose primary has seen its removal in `set_version`.
    pub(crate) fn release(self: &Arc<Self>, key: ShardKey, set_version: u64) {
        if let Some(hosted) = self.hosted(key) {
            hosted.released.fetch_max(set_version, Ordering::Relaxed);
            self.expire_removal_grace(&hosted);
        }
    }

    /// Returns the latest view of every job.
    pub(crate) fn views(&self) -> Vec<Arc<JobView>> {
        self.jobs.read().values().map(Arc::clone).collect()
    }

    /// Returns true if the shard still needs to be loaded from a checkpoint on this server.
    pub(crate) fn needs_restore(&self, key: ShardKey, epoch: PrimaryEpoch) -> bool {
        let view = self.view(key.job);
        let spec = view.and_then(|view| restore::restore_spec(&view, key.shard, self.me));
        let wanted = spec.is_some_and(|spec| spec.epoch == epoch) && self.hosted(key).is_none();
        if !wanted {
            self.loads.in_progress.remove(&(key, epoch));
        }
        wanted
    }

    /// Starts serving a loaded shard, if this server is still its primary.
    pub(crate) fn restored(
        self: &Arc<Self>,
        key: ShardKey,
        epoch: PrimaryEpoch,
        state: ShardState,
    ) {
        // Hold the views lock, so that no view arrives between the check and the insertion.
        let jobs = self.jobs.read();
        let view = jobs.get(&key.job).filter(|_| !self.token.is_cancelled());
        if let Some(view) = view
            && restore::restore_spec(view, key.shard, self.me)
                .is_some_and(|spec| spec.epoch == epoch)
        {
            // A view that arrived as this load finished may have started a second one. Keep the
            // replica that is already serving.
            if let Entry::Vacant(entry) = self.shards.entry(key) {
                let log_bytes_max = self.process.config.shard_log_bytes_max;
                let shard =
                    Shard::restored(self.me, key.shard, log_bytes_max, Arc::clone(view), state);
                entry.insert(Hosted::new(key, shard, None));
                self.dropped.remove(&key);
            }
        }
        drop(jobs);
        self.loads.in_progress.remove(&(key, epoch));
        if let Some(hosted) = self.hosted(key) {
            self.with(&hosted, |_| ());
        }
        if !self.loads.in_progress.iter().any(|load| load.0.job == key.job) {
            self.loads.finished.notify_one();
        }
    }

    fn create(self: &Arc<Self>, key: ShardKey, view: &Arc<JobView>, route: &ShardRoute) {
        let dropped = self.dropped.get(&key).map(|epoch| *epoch);
        if let Some(spec) = restore::restore_spec(view, key.shard, self.me)
            && dropped.is_none_or(|dropped| dropped < spec.epoch)
        {
            if self.loads.in_progress.insert((key, spec.epoch)) {
                restore::start(self, key, view, spec);
            }
            return;
        }
        // The shards of a resharded job never start empty.
        if dropped.is_some() || view.is_resharded() {
            // The primary gets no acknowledgments from this server and will remove the replica.
            warn!(job = %key.job, shard = %key.shard, ?dropped, route = %route.epoch,
                "route lists a dropped replica as in sync; not recreating it");
            return;
        }
        let log_bytes_max = self.process.config.shard_log_bytes_max;
        let shard = Shard::new(self.me, key.shard, log_bytes_max, Arc::clone(view));
        let hosted = Hosted::new(key, shard, None);
        // A snapshot may have been installed in the meantime. Never replace it with an empty
        // replica.
        if let Entry::Vacant(entry) = self.shards.entry(key) {
            entry.insert(Arc::clone(&hosted));
            self.with(&hosted, |_| ());
        }
    }

    /// Runs one call on a shard's state machine and carries out the resulting effects.
    pub(crate) fn with<T>(
        self: &Arc<Self>,
        hosted: &Arc<Hosted>,
        call: impl FnOnce(&mut Shard) -> T,
    ) -> T {
        let mut shard = hosted.shard.lock();
        let (_, kept) = shard.log_size();
        let result = self.with_disk(&mut shard, call);
        let damage = shard.remove_if_damaged();
        self.usage.update(&hosted.round_bytes, &shard, kept);
        let effects = shard.take_effects();
        let peers: Vec<ServerRef> = match shard.wait_set() {
            Some(_) if effects.send => shard.peers().map(|(peer, _)| peer).collect(),
            _ => Vec::new(),
        };
        let epoch = shard.epoch();
        drop(shard);
        self.activity.note();
        if effects.skipped_elements > 0 {
            self.process.metrics.not_stored_elements.inc_by(effects.skipped_elements);
        }
        if effects.unadmitted_keys > 0 {
            self.process.metrics.unadmitted_keys.inc_by(effects.unadmitted_keys);
        }
        for (reason, rows) in EvictionReason::LABELS.into_iter().zip(effects.evicted_rows) {
            if rows > 0 {
                self.process.metrics.evicted_rows.with_label_values(&[reason]).inc_by(rows);
            }
        }
        if let Some(rejected) = effects.rejected_keys {
            self.count_rejected_keys(hosted.key, rejected);
        }
        for replica in peers {
            self.stream(replica).mark(hosted.key);
        }
        // Sending is free without waiters. A later waiter checks the shard before it waits.
        if effects.settle || effects.promote || effects.removed {
            _ = hosted.changed.send(());
        }
        if effects.clocks {
            _ = hosted.clocks.send(());
        }
        if effects.serving {
            info!(job = %hosted.key.job, shard = %hosted.key.shard, %epoch, "serving as primary");
            self.process.metrics.promotions.inc();
            // A shard without other replicas is promoted at once, without the task that traces it.
            if !effects.promote && !hosted.promoting.load(Ordering::Acquire) {
                self.span(WorkKind::Promotion, hosted.key, "promote")
                    .int("downpour.epoch", epoch.0);
            }
        }
        if effects.promote {
            promote::start(self, hosted);
        }
        if effects.send_snapshot {
            send_snapshot::transfer(self, hosted);
        }
        if effects.propose {
            send_snapshot::propose(self, hosted);
        }
        if effects.removed {
            self.drop_replica(hosted, epoch);
        }
        if let Some(damage) = damage {
            damage::leave(self, hosted, &damage);
        }
        result
    }

    fn count_rejected_keys(&self, key: ShardKey, rejected: RejectedNewKeys) {
        let (variable, example) = rejected.first;
        let view = self.view(key.job);
        let variable = view.as_ref().and_then(|view| view.variables.get(variable.0 as usize - 1));
        let name = variable.map_or("", |variable| variable.spec.name.as_str());
        self.process.metrics.rejected_keys.inc_by(rejected.keys);
        let job = key.job;
        self.process
            .memory
            .rejected(rejected.keys, || format!("key {example} of table {name:?} in job {job}"));
    }

    fn drop_replica(self: &Arc<Self>, hosted: &Arc<Hosted>, epoch: PrimaryEpoch) {
        let key = hosted.key;
        // A newer snapshot may have replaced this replica. The key must always be in `shards` or
        // `dropped`, or a concurrent view would create an empty replica.
        let drops = |_: &ShardKey, here: &Arc<Hosted>| {
            let same = Arc::ptr_eq(here, hosted);
            if same {
                self.dropped.insert(key, epoch);
            }
            same
        };
        if self.shards.remove_if(&key, drops).is_some() {
            info!(job = %key.job, shard = %key.shard, %epoch, "replica dropped");
        }
        // Free the rows even if other tasks still hold the `Hosted`. There may be millions, so do
        // it off the serving threads.
        let memory = self.with(hosted, Shard::take_memory);
        threads::blocking(move || drop(memory));
    }

    /// Returns the latest view of a job.
    pub(crate) fn view(&self, job: JobId) -> Option<Arc<JobView>> {
        self.jobs.read().get(&job).cloned()
    }

    /// Starts a span for work on a shard, if the leader traces the operation that it belongs to.
    pub(crate) fn span(&self, kind: WorkKind, key: ShardKey, name: &'static str) -> Span {
        let parent = self.traced.parent(kind, key);
        // Each span of a transfer is one call to the learner or the coordinator.
        let start = if kind == WorkKind::Transfer { Span::client } else { Span::internal };
        let span = start(&parent, name);
        self.name_job(&span, key.job);
        span.int("downpour.shard", key.shard.0);
        span
    }

    /// Adds the name of a job to a span.
    pub(crate) fn name_job(&self, span: &Span, job: JobId) {
        if span.is_recorded()
            && let Some(view) = self.view(job)
        {
            span.text("downpour.job", &view.spec.name);
        }
    }

    /// Prepares to install a snapshot by removing any replica that it supersedes.
    ///
    /// # Errors
    /// Fails if this server has an in-sync replica, a newer snapshot or a later epoch.
    pub(crate) fn prepare_install(
        self: &Arc<Self>,
        key: ShardKey,
        epoch: PrimaryEpoch,
        attempt: u64,
    ) -> Result<(), Status> {
        if self.dropped.get(&key).is_some_and(|dropped| *dropped > epoch) {
            return Err(Status::aborted(format!(
                "cannot install snapshot of {key}: this server has seen a later primary epoch"
            )));
        }
        let Some(hosted) = self.hosted(key) else { return Ok(()) };
        if !hosted.is_superseded_by(epoch, attempt) {
            return Err(Status::already_exists(format!(
                "cannot install snapshot of {key}: this server has an in-sync replica or a newer \
                 snapshot"
            )));
        }
        self.with(&hosted, Shard::remove);
        Ok(())
    }

    /// Hosts a replica built from a snapshot. It may join the in-sync set even if this incarnation
    /// dropped an earlier replica of the shard.
    ///
    /// # Errors
    /// Fails if this server has an in-sync replica or a newer snapshot, or is no longer the
    /// learner.
    pub(crate) fn install(
        self: &Arc<Self>,
        hosted: Arc<Hosted>,
        (epoch, attempt): (PrimaryEpoch, u64),
    ) -> Result<(), Status> {
        let key = hosted.key;
        self.prepare_install(key, epoch, attempt)?;
        match self.shards.entry(key) {
            Entry::Occupied(_) => {
                return Err(Status::aborted(format!(
                    "cannot install snapshot of {key}: another snapshot was installed concurrently"
                )));
            }
            Entry::Vacant(entry) => {
                // Clear the entry before publishing the replica, which another task may drop
                // immediately.
                self.dropped.remove(&key);
                drop(entry.insert(Arc::clone(&hosted)));
            }
        }
        // Apply the latest view, since views that arrived during the transfer had no replica to
        // update.
        match self.view(key.job) {
            Some(view) => self.with(&hosted, |shard| shard.on_view(view)),
            None => self.with(&hosted, Shard::remove),
        }
        if matches!(hosted.shard.lock().role(), Role::Removed) {
            return Err(Status::aborted(format!(
                "cannot install snapshot of {key}: this server is no longer its learner"
            )));
        }
        Ok(())
    }

    /// Returns the replication stream to `peer`, starting it on first use.
    pub(crate) fn stream(self: &Arc<Self>, peer: ServerRef) -> Arc<ReplicationStream> {
        self.peers.stream(peer, || ReplicationStream::start(self, peer))
    }

    /// Asks the coordinator to remove a replica from a shard's in-sync set. Returns immediately.
    /// The set changes once the committed route arrives.
    pub(crate) fn remove_replica(self: &Arc<Self>, hosted: &Arc<Hosted>, replica: ServerRef) {
        if hosted.shrinking.swap(true, Ordering::AcqRel) {
            return;
        }
        let server = Arc::clone(self);
        let hosted = Arc::clone(hosted);
        self.spawn("change in-sync set", async move {
            if let Err(status) = server.remove_from_set(&hosted, replica).await {
                warn!(job = %hosted.key.job, shard = %hosted.key.shard, %replica,
                    error = status.message(),
                    "failed to change the in-sync set");
                // The replica monitor will retry. Wait first, in case the coordinators are electing
                // a leader.
                tokio::time::sleep(CHANGE_RETRY_DELAY).await;
            }
            hosted.shrinking.store(false, Ordering::Release);
        });
    }

    async fn remove_from_set(
        self: &Arc<Self>,
        hosted: &Arc<Hosted>,
        replica: ServerRef,
    ) -> Result<(), Status> {
        let (mut request, last, is_in_sync, is_moving) = {
            let shard = hosted.shard.lock();
            if !shard.involves(replica) {
                return Ok(());
            }
            let last = shard.replicas().all(|(other, _)| other == replica);
            // False for a learner.
            let is_in_sync = shard.replicas().any(|(other, _)| other == replica);
            let request = v1::ChangeInSyncRequest {
                job: hosted.key.job.0,
                shard: hosted.key.shard.0,
                epoch: shard.epoch().0,
                set_version: shard.set_version(),
                primary: Some(self.me.into()),
                add: Vec::new(),
                remove: vec![replica.into()],
                unreachable: false,
                diverged: false,
                damaged: false,
            };
            (request, last, is_in_sync, shard.retiring() == Some(replica))
        };
        if last && let Ok(address) = self.peers.address(replica) {
            request.unreachable = unreachable(&address).await;
        }
        failpoint::pass("before-removal").await;
        if self.change_in_sync(hosted, request).await? {
            failpoint::pass("after-removal").await;
            if is_in_sync {
                info!(job = %hosted.key.job, shard = %hosted.key.shard, %replica, "removed from the in-sync set");
                self.process.metrics.isr_shrinks.inc();
            }
        }
        if is_moving {
            self.send_release(hosted, replica);
        }
        Ok(())
    }

    /// Tells a replica that moved away that this primary no longer waits for it. If the message is
    /// lost, the replica is dropped after its grace period.
    fn send_release(&self, hosted: &Hosted, replica: ServerRef) {
        let shard = hosted.shard.lock();
        let set_version = (!shard.involves(replica)).then(|| shard.set_version());
        drop(shard);
        let client = self.peers.address(replica).and_then(|address| self.peers.replica(&address));
        let (Some(set_version), Ok(mut client)) = (set_version, client) else { return };
        let ShardKey { job, shard } = hosted.key;
        let released = Some(v1::ReleasedReplica { job: job.0, shard: shard.0, set_version });
        let request = v1::PingRequest { incarnation: replica.incarnation.0, released };
        self.spawn("release replica", async move {
            _ = tokio::time::timeout(CHANGE_TIMEOUT, client.ping(request)).await;
        });
    }

    /// Asks the coordinator to change the in-sync set and applies the committed route. Returns true
    /// if this request changed the set.
    pub(crate) async fn change_in_sync(
        self: &Arc<Self>,
        hosted: &Arc<Hosted>,
        request: v1::ChangeInSyncRequest,
    ) -> Result<bool, Status> {
        let name = if request.add.is_empty() { "remove replica" } else { "add replica" };
        let span = self.span(WorkKind::Transfer, hosted.key, name);
        let sent = BootTime::now();
        let calling = self.process.coordinators.call(CHANGE_TIMEOUT, |mut client| {
            let request = span.grpc(request.clone());
            async move { client.change_in_sync(request).await }
        });
        let reply = span.check(calling.await)?.into_inner();
        // Renew the lease first, because a primary that becomes the only replica needs it.
        self.lease.renew(sent, Duration::from_millis(reply.lease_ms), reply.version);
        let route = reply
            .route
            .ok_or_else(|| Status::internal("the ChangeInSync response has no route"))?;
        let route = ShardRoute::try_from(route)?;
        self.with(hosted, |shard| shard.on_route(&route));
        Ok(reply.changed)
    }

    /// Returns the reason why this server is not ready, or `None` if it is ready.
    pub(crate) fn not_ready(&self) -> Option<String> {
        let waiting =
            |hosted: &Arc<Hosted>| matches!(hosted.shard.lock().role(), Role::Promoting(_));
        let count = self.all().iter().filter(|hosted| waiting(hosted)).count();
        (count > 0).then(|| format!("{count} shards are being promoted"))
    }

    /// Ends this incarnation, canceling its tasks and freeing its memory.
    pub(crate) fn end(self: Arc<Self>) {
        self.token.cancel();
        for hosted in self.all() {
            self.with(&hosted, Shard::remove);
        }
        self.peers.clear_streams();
    }
}

/// Returns true if the host at `address` cannot be reached. A suspended process still accepts
/// connections and an exited one has them refused, so both count as reachable.
async fn unreachable(address: &str) -> bool {
    match tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => false,
        Ok(Err(error)) => error.kind() != io::ErrorKind::ConnectionRefused,
        Err(_) => true,
    }
}

/// Timeout for the reachability probe, which takes one round trip.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout per coordinator for committing a change to an in-sync set.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between attempts to change an in-sync set.
const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use downpour_core::cluster::checkpoint::RestoreSpec;
    use downpour_core::id::PrimaryEpoch;
    use tokio::net::TcpListener;

    use super::*;
    use crate::shard::state::ShardIdentity;
    use crate::shard::tests::fixture::{route, view};
    use crate::test_support::serving;

    #[tokio::test]
    async fn repeated_load_does_not_replace_a_serving_replica() {
        let (server, _) = serving();
        let hosted = server.all().pop().expect("one shard");
        let spec = RestoreSpec {
            uri: "file:///x".into(),
            job: "job".into(),
            checkpoint: "a".into(),
            epoch: PrimaryEpoch(1),
        };
        let mut restored = JobView::clone(&view(2, route(1, 1, 1, &[1])));
        restored.requests.restore = Some(spec);
        server.on_view(restored);
        assert!(!server.needs_restore(hosted.key, PrimaryEpoch(1)));
        let identity = ShardIdentity { shard: hosted.key.shard, shards: 1, seed: 11 };
        server.restored(hosted.key, PrimaryEpoch(1), ShardState::new(identity));
        assert!(Arc::ptr_eq(&hosted, &server.hosted(hosted.key).expect("served")));
    }

    #[tokio::test]
    async fn removed_backup_is_dropped_once_its_primary_releases_it() {
        let (server, _) = serving();
        let key = server.all().pop().expect("one shard").key;
        server.on_view(JobView::clone(&view(2, route(2, 2, 2, &[1, 2]))));
        server.release(key, 2);
        server.on_view(JobView::clone(&view(3, route(2, 3, 2, &[2]))));
        assert!(server.hosted(key).is_some(), "the release concerns an earlier removal");
        server.release(key, 3);
        assert!(server.hosted(key).is_none());
    }

    #[tokio::test]
    async fn accepted_or_refused_connection_counts_as_reachable() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        assert!(!unreachable(&address).await, "a listener that never accepts is reachable");
        drop(listener);
        assert!(!unreachable(&address).await, "a closed port is reachable");
    }
}
