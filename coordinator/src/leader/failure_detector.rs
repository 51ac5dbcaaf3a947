//! Marks servers dead and closes sessions when their heartbeats time out.
//!
//! If a server's heartbeat is late and its address refuses connections twice, the server is marked
//! dead without waiting for the failure timeout. A false positive costs only a failover, because
//! primary epochs fence the old primary.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use downpour_core::id::{JobId, ServerRef, list};
use downpour_proto::transport::net::TcpStream;
use downpour_proto::v1;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tracing::warn;

use crate::leader::liveness::{Liveness, Timeouts};
use crate::leader::propose;
use crate::metrics::ClusterMetrics;
use crate::raft::{Handle, Status};
use crate::state::Cluster;
use crate::state::command::lifecycle::ClaimTurn;
use crate::state::command::{Body, ServerList, SessionList};

/// Connection timeout of a probe, so that an unresponsive machine does not delay the checks.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);
/// Delay between the two probes of a suspected server.
const PROBE_PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of servers probed concurrently.
const PROBES_MAX: usize = 256;
/// Maximum number of servers or sessions in one command. The next check handles the rest.
const LIST_MAX: usize = 10_000;

/// Minimum time between leadership transfers caused by losing contact with all servers. If this
/// member is the leader again within this time, the other members cannot reach the servers either,
/// so it marks them dead.
const LEADER_TRANSFER_COOLDOWN: Duration = Duration::from_secs(30);

/// Turns overdue heartbeats into commands.
pub(super) struct FailureDetector<'a> {
    handle: &'a Handle,
    liveness: &'a Mutex<Liveness>,
    timeouts: Timeouts,
    metrics: &'a ClusterMetrics,
    /// Time of the last attempt to transfer leadership because no server was reachable.
    transferred_at: Option<Instant>,
    /// When this leader first saw each temporary job without a session.
    unused_since: BTreeMap<JobId, Instant>,
    /// When this leader first saw the latest request of each holder that others wait for.
    awaited_since: BTreeMap<ClaimTurn, Instant>,
}

impl<'a> FailureDetector<'a> {
    pub(super) fn new(
        handle: &'a Handle,
        liveness: &'a Mutex<Liveness>,
        timeouts: Timeouts,
        metrics: &'a ClusterMetrics,
    ) -> Self {
        Self {
            handle,
            liveness,
            timeouts,
            metrics,
            transferred_at: None,
            unused_since: BTreeMap::new(),
            awaited_since: BTreeMap::new(),
        }
    }

    /// Marks overdue servers dead and closes expired sessions. Returns `Break` if this member
    /// transferred its leadership instead.
    pub(super) async fn check(
        &mut self,
        status: &Status,
        cluster: &Cluster,
        now: Instant,
    ) -> ControlFlow<()> {
        let Self { handle, liveness, timeouts, metrics, transferred_at, .. } = *self;
        let (dead, expired, isolated) = {
            let mut liveness = liveness.lock();
            let term = status.is_leader().then_some(status.term);
            liveness.set_leader_term(term, cluster, timeouts, now);
            let (dead, expired) = liveness.overdue(cluster, timeouts, now);
            let isolated = !dead.is_empty() && liveness.all_unresponsive(cluster, timeouts, now);
            (dead, expired, isolated)
        };
        if isolated && transferred_at.is_none_or(|at| now - at >= LEADER_TRANSFER_COOLDOWN) {
            // It is more likely that this member is partitioned than that all servers died at once.
            // Another member may be able to reach them.
            self.transferred_at = Some(now);
            if handle.transfer_leader(status.id, 0).await.is_ok() {
                warn!("no heartbeats from any server; transferring leadership to another member");
                return ControlFlow::Break(());
            }
        }
        self.mark_dead(cluster, dead, "heartbeat timed out").await;
        let gone = not_listening(handle, liveness, timeouts).await;
        self.mark_dead(cluster, gone, "heartbeat is late and connections are refused").await;
        if !expired.is_empty() {
            let sessions = expired.iter().map(|(job, id)| format!("job {job} session {id}"));
            warn!(sessions = %list(sessions), "closing sessions: not renewed in time");
            metrics.expired.inc_by(expired.len() as u64);
            let sessions = expired
                .into_iter()
                .take(LIST_MAX)
                .map(|(job, session)| v1::CloseSessionRequest { job: job.0, session: session.0 });
            propose(handle, Body::CloseSessions(SessionList { sessions: sessions.collect() }))
                .await;
        }
        self.delete_temporary_jobs(status, cluster, now).await;
        self.evict_stalled_holders(status, cluster, now).await;
        if status.is_leader() {
            self.evict_duplicate_workers(cluster).await;
        }
        ControlFlow::Continue(())
    }

    /// Evicts the later of two workers that train under one index.
    async fn evict_duplicate_workers(&self, cluster: &Cluster) {
        let mut evictions = Vec::new();
        for (id, job) in &cluster.jobs {
            let mut latest = BTreeMap::new();
            for (session, name) in job.workers().filter(|(_, name)| name.starts_with("worker-")) {
                let older = latest.insert(name, session);
                if older.is_some_and(|older| self.liveness.lock().have_both_trained(older, session))
                {
                    let reason = format!(
                        "another {name} is training this job; give each worker its own index in \
                         DOWNPOUR_WORKER, or start them with `psctl run`"
                    );
                    evictions.push(v1::EvictSessionRequest {
                        job: id.0,
                        session: session.0,
                        reason,
                    });
                }
            }
        }
        for eviction in evictions {
            propose(self.handle, Body::EvictSession(eviction)).await;
        }
    }

    /// Evicts the holders of claims that renew their sessions but make no progress.
    async fn evict_stalled_holders(&mut self, status: &Status, cluster: &Cluster, now: Instant) {
        let before = std::mem::take(&mut self.awaited_since);
        if !status.is_leader() {
            return;
        }
        let holders = Vec::from_iter(cluster.jobs.values().flat_map(|job| job.awaited_holders()));
        for (holder, patience_ms) in holders {
            let since = before.get(&holder).copied().unwrap_or(now);
            if now - since > Duration::from_millis(patience_ms) {
                let ClaimTurn { job, work, session, turn } = &holder;
                warn!(%job, %session, %work, "evicting a session: its claim makes no progress");
                let request = v1::AdvanceClaimRequest {
                    job: job.0,
                    session: session.0,
                    work: work.to_string(),
                    sequence: *turn,
                    ..v1::AdvanceClaimRequest::default()
                };
                propose(self.handle, Body::EvictHolder(request)).await;
            }
            self.awaited_since.insert(holder, since);
        }
    }

    /// Deletes the temporary jobs of processes that were killed. A new job gets the session timeout
    /// to be opened.
    async fn delete_temporary_jobs(&mut self, status: &Status, cluster: &Cluster, now: Instant) {
        let before = std::mem::take(&mut self.unused_since);
        for (&id, job) in &cluster.jobs {
            if !(status.is_leader() && job.view.requests.temporary && job.sessions.is_empty()) {
                continue;
            }
            let since = before.get(&id).copied().unwrap_or(now);
            self.unused_since.insert(id, since);
            if now - since > self.timeouts.session {
                warn!(job = job.view.spec.name, "deleting a temporary job that has no session");
                let request = v1::DeleteJobRequest { job: id.0, if_version: 0 };
                propose(self.handle, Body::DeleteJob(request)).await;
            }
        }
    }

    async fn mark_dead(&self, cluster: &Cluster, dead: Vec<ServerRef>, reason: &str) {
        if dead.is_empty() {
            return;
        }
        // chaos-tests/src/report.rs parses this line.
        let servers = list(dead.iter().map(|&one| format!("{} ({one})", cluster.name(one))));
        warn!(%servers, "marking servers dead: {reason}");
        self.metrics.server_failures.inc_by(dead.len() as u64);
        let servers = dead.into_iter().take(LIST_MAX).map(v1::ServerRef::from).collect();
        propose(self.handle, Body::MarkDead(ServerList { servers })).await;
    }
}

/// Returns the servers whose heartbeat is late, that refuse two connections, and that are still
/// late afterward.
async fn not_listening(
    handle: &Handle,
    liveness: &Mutex<Liveness>,
    timeouts: Timeouts,
) -> Vec<ServerRef> {
    let suspects = || liveness.lock().suspects(&handle.cluster(), timeouts, Instant::now());
    let mut probes = JoinSet::new();
    for (server, address) in suspects().into_iter().take(PROBES_MAX) {
        probes.spawn(async move {
            let refused = is_connection_refused(&address).await && {
                tokio::time::sleep(PROBE_PAUSE).await;
                is_connection_refused(&address).await
            };
            refused.then_some(server)
        });
    }
    let mut not_listening: Vec<ServerRef> = probes.join_all().await.into_iter().flatten().collect();
    if !not_listening.is_empty() {
        let still = suspects();
        not_listening.retain(|one| still.iter().any(|(server, _)| server == one));
    }
    not_listening
}

async fn is_connection_refused(address: &str) -> bool {
    let connected = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}
