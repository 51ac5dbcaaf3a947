//! Leader task that assigns learners to under-replicated shards and advances shard moves.
//!
//! Each check first runs the failure detector, so that one task proposes all of these commands in a
//! fixed order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_core::cluster::rebalance;
use downpour_core::id::list;
use downpour_node::failpoint;
use downpour_proto::v1;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::leader::capacity::ClusterHeadroom;
use crate::leader::failure_detector::FailureDetector;
use crate::leader::keyed_tasks::KeyedTasks;
use crate::leader::learners::{self, Limits};
use crate::leader::liveness::{Liveness, Timeouts};
use crate::leader::placer::Placer;
use crate::leader::slow_servers::{self, Verdict};
use crate::leader::wakeup::Wakeup;
use crate::leader::{balance, propose};
use crate::metrics::ClusterMetrics;
use crate::raft::Handle;
use crate::state::Cluster;
use crate::state::command::{Body, LearnerEntry, LearnerList, ServerList};
use crate::state::moves::{self, Placement};

/// Number of checks per failure timeout or session timeout, whichever is shorter.
const CHECKS_PER_TIMEOUT: u32 = 15;
/// The same while no server is late and nothing is committed.
const IDLE_CHECKS_PER_TIMEOUT: u32 = 4;
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Interval between load checks. Servers report every two seconds, and their reports lag.
const LOAD_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Number of consecutive load checks that must find an imbalance before rebalancing starts.
const IMBALANCED_CHECKS_MIN: u32 = 3;
/// Interval between checks for servers that cannot load their shards.
const RESTORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
    nonfinite_steps_max: u32,
    metrics: ClusterMetrics,
    stop: CancellationToken,
) {
    let shorter = timeouts.failure.min(timeouts.session);
    let interval = (shorter / CHECKS_PER_TIMEOUT).max(CHECK_INTERVAL_MIN);
    let mut wakeup = Wakeup::new(handle.watch_status());
    let mut observed = None;
    let mut planned = None;
    let mut tried = BTreeMap::new();
    let mut load_checks = LoadChecks { term: None, last: Instant::now(), uneven: 0 };
    let mut detector = FailureDetector::new(&handle, &liveness, timeouts, &metrics);
    // Placements share a rate limit with operator requests, so they run in the background to avoid
    // delaying failure detection.
    let mut placing = KeyedTasks::new();
    let mut transferring = false;
    let mut restores_checked = Instant::now();
    // The servers that are no longer slow, and wait for their shards.
    let mut recovered = Vec::new();
    loop {
        // A commit may have ended a transfer, and the next one should not wait.
        let shortest = if transferring { CHECK_INTERVAL_MIN } else { interval };
        let is_settled = planned.is_some() || !handle.status().is_leader();
        let quiet = match is_settled && recovered.is_empty() && !placing.is_any_busy() {
            true => liveness.lock().until_suspicion(&handle.cluster(), timeouts, Instant::now()),
            false => Duration::ZERO,
        };
        let longest = quiet.min(shorter / IDLE_CHECKS_PER_TIMEOUT).max(interval);
        liveness.lock().postpone_check(longest - interval);
        tokio::select! {
            () = wakeup.next(shortest, longest) => {}
            () = stop.cancelled() => return,
        }
        let status = handle.status();
        let cluster = handle.cluster();
        if observed.replace(cluster.version) != Some(cluster.version) {
            metrics.observe(&cluster);
        }
        metrics.observe_inputs(&cluster, |session| liveness.lock().input_changes(session));
        let now = Instant::now();
        if detector.check(&status, &cluster, now).await.is_break() {
            continue;
        }
        super::nonfinite::evict(&handle, &liveness, nonfinite_steps_max, &metrics).await;
        let leads = status.is_leader().then_some(status.term);
        transferring &= leads.is_some();
        let verdict = leads.and_then(|_| liveness.lock().waits.check(&cluster, now));
        match verdict {
            Some(Verdict::Slow(server)) => {
                warn!(server = cluster.name(server), "a server is much slower than its peers");
                propose(&handle, Body::MarkSlow(ServerList { servers: vec![server.into()] })).await;
            }
            Some(Verdict::Recovered(server)) => {
                info!(server = cluster.name(server), "a slow server has recovered");
                propose(&handle, Body::ClearSlow(server.into())).await;
                recovered.push(server);
            }
            None => {}
        }
        if !placing.is_busy(&())
            && let Some(server) = recovered.pop()
        {
            place(&mut placing, &placer, balance::refill(&handle.cluster(), &liveness, server));
        }
        let busy = placing.is_busy(&());
        if let (Some(options), Some(_), false) = (move_options.rebalancing, leads, busy) {
            let placements = load_checks.due((leads, now), &cluster, &liveness, options);
            place(&mut placing, &placer, placements);
        }
        if leads.is_some() && !busy && now - restores_checked >= RESTORE_CHECK_INTERVAL {
            restores_checked = now;
            place(&mut placing, &placer, balance::room_for_restores(&cluster, &liveness));
        }
        if leads.is_none()
            || planned.replace((leads, cluster.version)) == Some((leads, cluster.version))
        {
            continue;
        }
        transferring = cluster.routes().any(|(.., route)| route.learner.is_some());
        let mut placements = moves::promotions(&cluster);
        let evacuations = balance::evacuations(&cluster, &liveness, &tried);
        let relief = slow_servers::promotions(&cluster);
        placements.extend(if relief.is_empty() {
            evacuations.next_batch(&cluster)
        } else {
            relief
        });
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
            transferring = true;
            let assignments = list(learners.iter().map(|one| {
                format!("job {} shard {} to {}", one.job, one.shard, cluster.name(one.server))
            }));
            info!(%assignments, "assigning learners to shards");
            metrics.learners_planned.inc_by(learners.len() as u64);
            tried.retain(|(job, _), _| cluster.jobs.contains_key(job));
            tried.extend(learners.iter().map(|one| ((one.job, one.shard), one.server)));
            let learners = learners.into_iter().map(LearnerEntry::from).collect();
            failpoint::pass("before-add-learner").await;
            propose(&handle, Body::AddLearners(LearnerList { learners })).await;
            failpoint::pass("after-add-learner").await;
        }
    }
}

/// Commits placements in the background. Does nothing if a previous batch is still running; a later
/// check finds these placements again.
fn place(placing: &mut KeyedTasks<()>, placer: &Placer, placements: Vec<Placement>) {
    if placements.is_empty() || placing.is_busy(&()) {
        return;
    }
    let describe =
        |one: &Placement| format!("job {} shard {} ({})", one.job, one.shard, one.reason);
    info!(shards = %list(placements.iter().map(describe)), "committing shard placements");
    let placements = placements.into_iter().map(v1::ShardPlacement::from).collect();
    let placer = placer.clone();
    placing.spawn((), async move {
        if let Err(error) = placer.place(placements).await {
            debug!(%error, "failed to commit shard placements; will retry");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::State;
    use crate::state::command::Command;
    use crate::state::moves::PlacementAction;
    use crate::state::tests::{job_spec, registration};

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
                fixture.apply(Command::RegisterServer(registration(number, number)));
            }
            fixture.apply(Command::CreateJob(job_spec("ctr", SHARDS, 1)));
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
            let epoch = route.epoch;
            let set_version = route.set_version;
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
        let Fixture { state, liveness, start, load_checks, .. } = &mut fixture;
        for second in 0..61 {
            let now = *start + Duration::from_secs(second);
            let due = load_checks.due((Some(1), now), state.cluster(), liveness, only);
            // A shard with one replica has no other replica to promote.
            assert_eq!(due, []);
        }
    }
}
