//! Drives a promotion (docs/internals/protocol.md 5): fences the other replicas, fetches missing
//! records, and removes unresponsive replicas. The shard's state machine decides each step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use downpour_core::id::{Lsn, PrimaryEpoch, ServerRef};
use downpour_node::failpoint;
use downpour_node::trace::Span;
use downpour_proto::v1::{self, WorkKind};
use futures::future::join_all;
use tonic::{Code, Status};
use tracing::{info, warn};

use crate::host::cache;
use crate::host::gate::{self, Gate};
use crate::host::hosted::Hosted;
use crate::host::replication::stream::connection_refused;
use crate::host::server_state::ServerState;
use crate::shard::{FenceResult, Promotion};
use crate::storage::record::Record;

/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Delay before asking the coordinator again to promote another replica.
const YIELD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Multiplier on the backup timeout for a replica that responds but does not know the shard yet.
const NOT_READY_TIMEOUT_FACTOR: u32 = 10;
/// The same for a slow server, whose responses wait behind its records.
const SLOW_TIMEOUT_FACTOR: u32 = 10;

/// Spawns a task to drive a shard's promotion, unless one is already running.
pub(crate) fn start(server: &Arc<ServerState>, hosted: &Arc<Hosted>) {
    if hosted.promoting.swap(true, Ordering::AcqRel) {
        return;
    }
    let owner = Arc::clone(server);
    let hosted = Arc::clone(hosted);
    server.spawn("promote", async move {
        loop {
            let span = owner.span(WorkKind::Promotion, hosted.key, "promote");
            span.int("downpour.epoch", hosted.shard.lock().epoch().0);
            Driver { server: &owner, hosted: &hosted, waiting_since: BTreeMap::new(), span }
                .run()
                .await;
            hosted.promoting.store(false, Ordering::Release);
            // A promotion that started while this task was finishing saw the flag still set.
            let over = hosted.shard.lock().promotion() == Promotion::Done;
            if over || hosted.promoting.swap(true, Ordering::AcqRel) {
                break;
            }
        }
    });
}

struct Driver<'a> {
    server: &'a Arc<ServerState>,
    hosted: &'a Arc<Hosted>,
    /// When the wait for each replica's response started.
    waiting_since: BTreeMap<ServerRef, Instant>,
    span: Span,
}

/// The outcome of a fence request to one replica.
enum FenceOutcome {
    Fenced(FenceResult),
    /// The replica's process has exited and will never respond.
    Gone,
    Unresponsive,
}

impl Driver<'_> {
    async fn run(&mut self) {
        let mut changed = self.hosted.changed.subscribe();
        loop {
            let (epoch, step) = {
                let shard = self.hosted.shard.lock();
                (shard.epoch(), shard.promotion())
            };
            let done = match step {
                Promotion::Done => return failpoint::pass("serving").await,
                Promotion::Yield(others) => self.yield_to(epoch, others).await,
                Promotion::Fence(replicas) => self.fence(epoch, replicas).await,
                Promotion::Fetch { from, after } => self.fetch(epoch, from, after).await,
                // The replication streams send the records, and the replica monitor removes
                // replicas that stall.
                Promotion::CatchUp(_) => false,
            };
            if !done {
                let _ = tokio::time::timeout(RETRY_DELAY, changed.changed()).await;
            }
        }
    }

    /// Asks the coordinator to promote another replica instead. Returns true on success.
    async fn yield_to(&self, epoch: PrimaryEpoch, others: Vec<ServerRef>) -> bool {
        let key = self.hosted.key;
        let request = v1::ChangeInSyncRequest {
            job: key.job.0,
            shard: key.shard.0,
            epoch: epoch.0,
            set_version: self.hosted.shard.lock().set_version(),
            primary: Some(self.server.me.into()),
            remove: others.into_iter().map(Into::into).collect(),
            diverged: true,
            ..Default::default()
        };
        let changed = self.server.change_in_sync(self.hosted, request).await;
        let error = changed.as_ref().err().map(Status::message);
        warn!(job = %key.job, shard = %key.shard, %epoch, error,
            "replica diverged from the previous primary; asking the coordinator to promote \
             another");
        if !matches!(changed, Ok(true)) {
            tokio::time::sleep(YIELD_RETRY_DELAY).await;
        }
        matches!(changed, Ok(true))
    }

    /// Fences the given replicas. Returns true if any new one was fenced.
    async fn fence(&mut self, epoch: PrimaryEpoch, replicas: Vec<ServerRef>) -> bool {
        failpoint::pass("before-fence").await;
        let requests = replicas.iter().map(|&replica| self.send_fence(epoch, replica));
        let outcomes = join_all(requests).await;
        failpoint::pass("after-fence").await;
        let mut progress = false;
        for (replica, outcome) in replicas.into_iter().zip(outcomes) {
            let since = *self.waiting_since.entry(replica).or_insert_with(Instant::now);
            let time_limit = self.time_limit(replica);
            let should_remove = match outcome {
                FenceOutcome::Fenced(fenced) if fenced.not_ready => {
                    since.elapsed() > time_limit * NOT_READY_TIMEOUT_FACTOR
                }
                FenceOutcome::Fenced(fenced) => {
                    self.waiting_since.remove(&replica);
                    let taken = self.server.with(self.hosted, |s| s.fenced(epoch, replica, fenced));
                    progress |= taken.is_ok();
                    taken.is_err()
                }
                FenceOutcome::Gone => true,
                FenceOutcome::Unresponsive => since.elapsed() > time_limit,
            };
            if should_remove {
                warn!(job = %self.hosted.key.job, shard = %self.hosted.key.shard, %epoch, %replica,
                    "removing a replica that cannot be fenced");
                self.server.remove_replica(self.hosted, replica);
            }
        }
        progress
    }

    fn time_limit(&self, replica: ServerRef) -> Duration {
        let is_slow = self.server.peers.node(replica).is_some_and(|node| node.alive && node.slow);
        let limit = Duration::from_millis(self.server.process.config.backup_timeout_ms);
        if is_slow { limit * SLOW_TIMEOUT_FACTOR } else { limit }
    }

    async fn send_fence(&self, epoch: PrimaryEpoch, replica: ServerRef) -> FenceOutcome {
        let Ok(address) = self.server.peers.address(replica) else {
            return if self.server.peers.replaced(replica) {
                FenceOutcome::Gone
            } else {
                FenceOutcome::Unresponsive
            };
        };
        let request = v1::FenceRequest {
            job: self.hosted.key.job.0,
            shard: self.hosted.key.shard.0,
            epoch: epoch.0,
            candidate: Some(self.server.me.into()),
            incarnation: replica.incarnation.0,
        };
        let timeout = self.time_limit(replica);
        let span = Span::client(&self.span.traceparent(), "fence");
        let request = span.text("server.address", &address).grpc(request);
        let request_future =
            async { span.check(self.server.peers.replica(&address)?.fence(request).await) };
        match span.check(tokio::time::timeout(timeout, request_future).await) {
            Ok(Ok(reply)) => {
                let v1::FenceResponse { epoch, last_lsn, not_ready } = reply.into_inner();
                FenceOutcome::Fenced(FenceResult {
                    epoch: PrimaryEpoch(epoch),
                    last: Lsn(last_lsn),
                    not_ready,
                })
            }
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => FenceOutcome::Gone,
            Ok(Err(status))
                if connection_refused(&status) && self.server.stream(replica).gone() =>
            {
                FenceOutcome::Gone
            }
            Ok(Err(_)) | Err(_) => FenceOutcome::Unresponsive,
        }
    }

    /// Fetches the missing records from another replica. Returns true on success.
    async fn fetch(&mut self, epoch: PrimaryEpoch, from: ServerRef, after: Lsn) -> bool {
        let since = *self.waiting_since.entry(from).or_insert_with(Instant::now);
        let time_limit = self.time_limit(from);
        let span = Span::client(&self.span.traceparent(), "fetch log");
        let fetched = span.check(self.fetch_log(epoch, from, after, time_limit, &span).await);
        let problem = match fetched {
            Ok(()) => {
                self.waiting_since.remove(&from);
                let diverged = self.hosted.shard.lock().diverged();
                for divergence in diverged {
                    warn!(job = %self.hosted.key.job, shard = %self.hosted.key.shard, %divergence,
                        "removing a replica whose log diverged");
                    self.server.remove_replica(self.hosted, divergence.replica);
                }
                return true;
            }
            Err(problem) => problem,
        };
        if since.elapsed() > time_limit {
            warn!(job = %self.hosted.key.job, shard = %self.hosted.key.shard, %epoch, %from, %problem,
                "removing a replica whose log cannot be fetched");
            self.server.remove_replica(self.hosted, from);
        }
        false
    }

    async fn fetch_log(
        &self,
        epoch: PrimaryEpoch,
        from: ServerRef,
        after: Lsn,
        time_limit: Duration,
        span: &Span,
    ) -> Result<(), Status> {
        let address = self.server.peers.address(from)?;
        let request = v1::FetchLogRequest {
            job: self.hosted.key.job.0,
            shard: self.hosted.key.shard.0,
            epoch: epoch.0,
            incarnation: from.incarnation.0,
            after_lsn: after.0,
        };
        let timed_out =
            |_| Status::deadline_exceeded("timed out fetching the log from the replica");
        let request_future =
            async { self.server.peers.replica(&address)?.fetch_log(span.grpc(request)).await };
        let mut replies = tokio::time::timeout(time_limit, request_future)
            .await
            .map_err(timed_out)??
            .into_inner();
        let mut count = 0;
        while let Some(reply) =
            tokio::time::timeout(time_limit, replies.message()).await.map_err(timed_out)??
        {
            let records = reply.records.into_iter().map(Record::try_from);
            let records = records.collect::<Result<Vec<_>, _>>()?;
            count += records.len();
            if let Some(mut gate) = Gate::open(self.server) {
                gate.add(self.hosted.key, |state| state.plan_records(&records));
                // A log's tail is short, so it is applied even if its rows find no place.
                gate.fetch().await;
            }
            gate::make_room_for(self.server, self.hosted.key, &records).await;
            let fetched = self.server.with(self.hosted, |shard| shard.fetched(epoch, records));
            fetched.map_err(|error| Status::data_loss(error.to_string()))?;
            if self.hosted.shard.lock().state().is_rewriting() {
                // The next fetch starts with the records that have had to wait.
                cache::finish_rewrite(self.server, self.hosted).await;
                break;
            }
        }
        info!(job = %self.hosted.key.job, shard = %self.hosted.key.shard, %epoch, %from, count,
            "fetched missing records from replica");
        Ok(())
    }
}
