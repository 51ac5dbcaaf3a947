//! Leader task that detects failed servers and expired sessions, assigns learners to
//! under-replicated shards and advances shard moves.
//!
//! If a server's heartbeat is late and its address refuses connections twice, the server is marked
//! dead without waiting for the failure timeout. A false positive costs only a failover, because
//! primary epochs fence the old primary.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_core::cluster::rebalance;
use downpour_core::id::ServerRef;
use downpour_node::failpoint;
use downpour_proto::transport::net::TcpStream;
use downpour_proto::v1;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::leader::balance;
use crate::leader::capacity::ClusterHeadroom;
use crate::leader::keyed_tasks::KeyedTasks;
use crate::leader::learners::{self, Limits};
use crate::leader::liveness::{Liveness, Timeouts};
use crate::leader::placer::Placer;
use crate::metrics::ClusterMetrics;
use crate::raft::Handle;
use crate::state::Cluster;
use crate::state::command::{Body, LearnerEntry, LearnerList, ServerList, SessionList};
use crate::state::moves::{self, Placement};

/// Number of checks per failure timeout or session timeout, whichever is shorter.
const CHECKS_PER_TIMEOUT: u32 = 15;
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Connection timeout of a probe, so that an unresponsive machine does not delay the checks.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);
/// Delay between the two probes of a suspected server.
const PROBE_PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of servers probed concurrently.
const PROBES_MAX: usize = 256;
/// Maximum number of servers or sessions in one command. The next check handles the rest.
const LIST_MAX: usize = 10_000;

/// Interval between load checks. Servers report every two seconds, and their reports lag.
const LOAD_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Number of consecutive load checks that must find an imbalance before rebalancing starts.
const IMBALANCED_CHECKS_MIN: u32 = 3;

/// Minimum time between leadership transfers caused by losing contact with all servers. If this
/// member is the leader again within this time, the other members cannot reach the servers either,
/// so it marks them dead.
const LEADER_TRANSFER_COOLDOWN: Duration = Duration::from_secs(30);

/// Settings for shard moves.
#[derive(Clone, Copy, Debug)]
pub struct MoveOptions {
    /// Limits on concurrent snapshot transfers and moves.
    pub limits: Limits,
    /// Planner options for automatic rebalancing, or `None` if it is off.
    pub rebalancing: Option<rebalance::Options>,
}

/// State of this leader's periodic load checks.
struct LoadChecks {
    term: Option<u64>,
    last: Instant,
    /// Number of consecutive checks that found an imbalance.
    uneven: u32,
}

impl LoadChecks {
    /// Returns the placements that would fix a load imbalance. Returns none while a move or learner
    /// is in flight, or until the imbalance has lasted for several checks.
    fn due(
        &mut self,
        (term, now): (Option<u64>, Instant),
        cluster: &Cluster,
        liveness: &Mutex<Liveness>,
        options: rebalance::Options,
    ) -> Vec<Placement> {
        if self.term != term {
            *self = LoadChecks { term, last: now, uneven: 0 };
        }
        if now - self.last < LOAD_CHECK_INTERVAL {
            return Vec::new();
        }
        self.last = now;
        let busy =
            cluster.routes().any(|(.., route)| route.moving.is_some() || route.learner.is_some());
        let planned = if busy {
            balance::RebalancePlan::default()
        } else {
            balance::plan(cluster, liveness, None, 0, options)
        };
        self.uneven = if planned.placements.is_empty() { 0 } else { self.uneven + 1 };
        if self.uneven < IMBALANCED_CHECKS_MIN {
            return Vec::new();
        }
        self.uneven = 0;
        planned.placements
    }
}

/// Runs failure detection and placement reconciliation until `stop` is canceled.
pub async fn run(
    (handle, placer): (Handle, Placer),
    liveness: Arc<Mutex<Liveness>>,
    timeouts: Timeouts,
    move_options: MoveOptions,
    metrics: ClusterMetrics,
    stop: CancellationToken,
) {
    let shorter = timeouts.failure.min(timeouts.session);
    let mut checks = tokio::time::interval((shorter / CHECKS_PER_TIMEOUT).max(CHECK_INTERVAL_MIN));
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut observed, mut planned) = (None, None);
    let mut tried = BTreeMap::new();
    let mut load_checks = LoadChecks { term: None, last: Instant::now(), uneven: 0 };
    let mut transferred_at: Option<Instant> = None;
    // Placements share a rate limit with operator requests, so they run in the background to avoid
    // delaying failure detection.
    let mut placing = KeyedTasks::new();
    loop {
        tokio::select! {
            _ = checks.tick() => {}
            () = stop.cancelled() => return,
        }
        let (status, cluster) = (handle.status(), handle.cluster());
        if observed.replace(cluster.version) != Some(cluster.version) {
            metrics.observe(&cluster);
        }
        let now = Instant::now();
        let (dead, ended, isolated) = {
            let mut liveness = liveness.lock();
            let term = status.is_leader().then_some(status.term);
            liveness.set_leader_term(term, &cluster, timeouts, now);
            let (dead, ended) = liveness.overdue(&cluster, timeouts, now);
            let isolated = !dead.is_empty() && liveness.all_unresponsive(&cluster, timeouts, now);
            (dead, ended, isolated)
        };
        if isolated && transferred_at.is_none_or(|at| now - at >= LEADER_TRANSFER_COOLDOWN) {
            // It is more likely that this member is partitioned than that all servers died at once.
            // Another member may be able to reach them.
            transferred_at = Some(now);
            if handle.transfer_leader(status.id, 0).await.is_ok() {
                warn!(servers = ?dead, "no heartbeats from any server; transferring leadership to another member");
                continue;
            }
        }
        if !dead.is_empty() {
            warn!(servers = ?dead, "marking servers dead: heartbeat timed out");
            mark_dead(&handle, dead, &metrics).await;
        }
        let gone = not_listening(&handle, &liveness, timeouts).await;
        if !gone.is_empty() {
            warn!(servers = ?gone, "marking servers dead: heartbeat is late and connections are refused");
            mark_dead(&handle, gone, &metrics).await;
        }
        if !ended.is_empty() {
            warn!(sessions = ?ended, "closing sessions: not renewed in time");
            metrics.expired.inc_by(ended.len() as u64);
            let sessions = ended
                .into_iter()
                .take(LIST_MAX)
                .map(|(job, session)| v1::CloseSessionRequest { job: job.0, session: session.0 });
            propose(&handle, Body::CloseSessions(SessionList { sessions: sessions.collect() }))
                .await;
        }
        let leads = status.is_leader().then_some(status.term);
        let busy = placing.is_busy(&());
        if let (Some(options), Some(_), false) = (move_options.rebalancing, leads, busy) {
            let placements = load_checks.due((leads, now), &cluster, &liveness, options);
            place(&mut placing, &placer, placements);
        }
        if leads.is_none()
            || planned.replace((leads, cluster.version)) == Some((leads, cluster.version))
        {
            continue;
        }
        let mut placements = moves::promotions(&cluster);
        let evacuations = balance::evacuations(&cluster, &liveness, &tried);
        placements.extend(evacuations.next_batch(&cluster));
        // Plan again at the next check if a move waits for capacity, because load reports change
        // without a commit.
        if !placements.is_empty() || evacuations.out_of_capacity {
            planned = None;
        }
        if !placements.is_empty() {
            place(&mut placing, &placer, placements);
        }
        let cluster = handle.cluster();
        let mut headroom = ClusterHeadroom::new(&cluster, &liveness.lock());
        let learners = learners::plan(&cluster, &tried, move_options.limits, &mut headroom);
        if !learners.is_empty() || headroom.blocked() {
            // Plan again at the next check, when the state shows whether the learners were
            // committed.
            planned = None;
        }
        if !learners.is_empty() {
            info!(?learners, "assigning learners to shards");
            metrics.learners_planned.inc_by(learners.len() as u64);
            tried.retain(|(job, _), _| cluster.jobs.contains_key(job));
            tried.extend(learners.iter().map(|join| ((join.job, join.shard), join.server)));
            let learners = learners.into_iter().map(LearnerEntry::from).collect();
            failpoint::pass("before-join").await;
            propose(&handle, Body::AddLearners(LearnerList { learners })).await;
            failpoint::pass("after-join").await;
        }
    }
}

/// Commits placements in the background. Does nothing if a previous batch is still running; a later
/// check finds these placements again.
fn place(placing: &mut KeyedTasks<()>, placer: &Placer, placements: Vec<Placement>) {
    if placements.is_empty() || placing.is_busy(&()) {
        return;
    }
    info!(?placements, "committing shard placements");
    let placements = placements.into_iter().map(v1::ShardPlacement::from).collect();
    let placer = placer.clone();
    placing.spawn((), async move {
        if let Err(error) = placer.place(placements).await {
            debug!(%error, "failed to commit shard placements; will retry");
        }
    });
}

async fn mark_dead(handle: &Handle, dead: Vec<ServerRef>, metrics: &ClusterMetrics) {
    metrics.server_failures.inc_by(dead.len() as u64);
    let servers = dead.into_iter().take(LIST_MAX).map(v1::ServerRef::from).collect();
    propose(handle, Body::MarkDead(ServerList { servers })).await;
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

/// Proposes a command and only logs errors. The next check proposes again whatever is still
/// overdue.
async fn propose(handle: &Handle, body: Body) {
    if let Err(error) = handle.propose(body).await {
        debug!(%error, "proposal was not committed; will retry");
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::model::spec::JobSpec;

    use super::*;
    use crate::state::State;
    use crate::state::command::{Command, Registration};
    use crate::state::moves::PlacementAction;

    const SHARDS: u32 = 8;
    const NEVER: [u64; 0] = [];
    const OPTIONS: rebalance::Options = balance::AUTO_OPTIONS;

    /// Three servers and a job with one replica per shard. [`Fixture::report`] sets the load.
    struct Fixture {
        state: State,
        index: u64,
        liveness: Mutex<Liveness>,
        start: Instant,
        load_checks: LoadChecks,
    }

    impl Fixture {
        fn new() -> Self {
            let start = Instant::now();
            let load_checks = LoadChecks { term: None, last: start, uneven: 0 };
            let liveness = Mutex::new(Liveness::new(start));
            let mut fixture =
                Self { state: State::default(), index: 0, liveness, start, load_checks };
            for number in 0..3 {
                let name = format!("ps-{number}");
                let (address, zone) = ("host:1".into(), String::new());
                let registration = Registration {
                    request_id: name.clone(),
                    name,
                    address,
                    zone,
                    origin: String::new(),
                    exclusive_name: false,
                    isolation_ms: 0,
                    lease_ms: 0,
                };
                fixture.apply(Command::RegisterServer(registration));
            }
            let (replicas, min_in_sync) = (1, 1);
            let name = "ctr".into();
            fixture.apply(Command::CreateJob(JobSpec {
                name,
                shards: SHARDS,
                replicas,
                min_in_sync,
                seed: 1,
            }));
            fixture
        }

        fn apply(&mut self, command: Command) {
            self.index += 1;
            self.state.apply(self.index, command).expect("allowed");
        }

        /// Reports `hot` rows per second for each shard of node 1, and 100 for all other shards.
        fn report(&mut self, hot: f64) {
            let primaries: Vec<_> =
                self.state.cluster().routes().map(|(.., route)| route.primary).collect();
            for (shard, primary) in (0..).zip(primaries) {
                let primary = primary.expect("shard has a primary");
                let rows_per_s = if primary.node.0 == 1 { hot } else { 100.0 };
                let report = v1::ShardReport { job: 1, shard, rows_per_s, ..Default::default() };
                self.liveness.lock().report(report);
            }
        }

        /// Returns the placements that are due `seconds` after the start.
        fn due(&mut self, term: u64, seconds: u64) -> Vec<Placement> {
            let now = self.start + Duration::from_secs(seconds);
            self.load_checks.due((Some(term), now), self.state.cluster(), &self.liveness, OPTIONS)
        }

        /// Checks once per second and returns the seconds at which placements are due.
        fn due_at(&mut self, term: u64, seconds: std::ops::Range<u64>) -> Vec<u64> {
            seconds.filter(|&second| !self.due(term, second).is_empty()).collect()
        }
    }

    #[test]
    fn sustained_imbalance_is_rebalanced_every_third_check() {
        let mut fixture = Fixture::new();
        fixture.report(1000.0);
        assert_eq!(fixture.due_at(1, 0..61), [30, 60]);
    }

    #[test]
    fn even_load_and_short_peaks_are_not_rebalanced() {
        let mut fixture = Fixture::new();
        fixture.report(100.0);
        assert_eq!(fixture.due_at(1, 0..61), NEVER);
        fixture.report(1000.0);
        assert_eq!(fixture.due_at(1, 61..81), NEVER, "only two checks so far");
        fixture.report(100.0);
        assert_eq!(fixture.due_at(1, 81..91), NEVER);
        fixture.report(1000.0);
        assert_eq!(fixture.due_at(1, 91..121), [120]);
    }

    #[test]
    fn new_leader_restarts_the_imbalance_count() {
        let mut fixture = Fixture::new();
        fixture.report(1000.0);
        assert_eq!(fixture.due_at(1, 0..30), NEVER);
        assert_eq!(fixture.due_at(2, 30..61), [60]);
    }

    #[test]
    fn imbalance_count_restarts_after_moves_end() {
        let mut fixture = Fixture::new();
        fixture.report(1000.0);
        let due: Vec<_> = (0..=30).flat_map(|second| fixture.due(1, second)).collect();
        let moves = due.iter().filter(|one| matches!(one.action, PlacementAction::Move(_)));
        assert!(moves.count() > 0, "{due:?}");
        fixture.apply(Command::Place(due.clone()));
        assert_eq!(fixture.due_at(1, 31..91), NEVER, "the moves are still in flight");
        // Cancel the moves, which leaves the load as uneven as before.
        for one in due {
            let route =
                fixture.state.cluster().job(one.job).and_then(|job| job.view.route(one.shard));
            let route = route.expect("shard exists");
            let (epoch, set_version) = (route.epoch, route.set_version);
            fixture.apply(Command::Place(vec![Placement {
                epoch,
                set_version,
                action: PlacementAction::Cancel,
                ..one
            }]));
        }
        assert_eq!(fixture.due_at(1, 91..121), [120]);
    }

    #[test]
    fn promotions_only_mode_moves_no_replica() {
        let mut fixture = Fixture::new();
        fixture.report(1000.0);
        let only = rebalance::Options { promotions_only: true, ..OPTIONS };
        for second in 0..61 {
            let now = fixture.start + Duration::from_secs(second);
            let due = fixture.load_checks.due(
                (Some(1), now),
                fixture.state.cluster(),
                &fixture.liveness,
                only,
            );
            // A shard with one replica has no other replica to promote.
            assert_eq!(due, []);
        }
    }
}
