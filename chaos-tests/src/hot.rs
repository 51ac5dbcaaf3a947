//! The `hot` scenario: a few shards on one server carry most of the load. Automatic rebalancing
//! must spread them while clients push, and then stop moving shards.
//!
//! Every shard has one replica, so primary changes and moves correspond one to one. The other
//! servers are cordoned until the initial load has been measured, so that the leader does not start
//! rebalancing during the measurement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use downpour_core::cluster::view::{Admission, JobView};
use downpour_core::id::{NodeId, ShardId};
use downpour_local::testing::wait_for_async;
use downpour_probe::acks::Acks;
use downpour_probe::{Probe, job};
use downpour_proto::v1;

use crate::cluster::{DEADLINE, Setup, TestCluster};
use crate::faults::Scenario;
use crate::monitor::Monitor;
use crate::report::{BeforeAndAfter, HotReport, Report};
use crate::scenario::{Options, verify_clients};

const JOB: &str = "probe";
const SERVERS: usize = 4;
const SHARDS: u32 = 64;
const HOT: usize = 8;
const COLD: usize = SHARDS as usize - HOT;
/// Rows per push on each hot shard. With `COLD_ROWS` on the others, the hot shards get 60% of all
/// rows.
const HOT_ROWS: usize = 43;
const COLD_ROWS: usize = 4;
/// The load of the busiest server, as a multiple of the mean, that must be observed before
/// rebalancing starts.
const IMBALANCE_MIN: f64 = 1.8;
/// Time allowed for spreading the shards, not counting the quiet period.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(100);
/// Time for load reports to settle. They are smoothed over several seconds, and restart when a
/// shard moves.
const REPORT_SETTLE_TIME: Duration = Duration::from_secs(15);

/// Runs the scenario.
///
/// # Errors
/// Fails if the cluster cannot be started or rebalancing does not settle.
pub(crate) fn run(options: &Options) -> Result<Report> {
    let cluster = TestCluster::launch(&Setup {
        servers: SERVERS,
        coordinator_args: ["--auto-rebalance", "all"].map(String::from).into(),
        interrupt: options.interrupt.clone(),
        ..Setup::default()
    })?;
    let report = spread(&cluster, options)?;
    if report.passed() {
        cluster.stop()?;
    }
    Ok(report)
}

fn spread(cluster: &TestCluster, options: &Options) -> Result<Report> {
    let runtime = &cluster.runtime;
    let coordinators = &cluster.coordinators;
    let main = job(JOB, SHARDS, 1);
    let acks = Arc::new(Acks::default());
    let mut probes = Vec::new();
    for index in 0..options.clients {
        let join = Probe::join_timed(coordinators, &main, index, acks.clone());
        probes.push(runtime.block_on(join)?);
    }
    let view = runtime.block_on(coordinators.job(JOB))?;
    let (hot_server, hot) =
        hot_shards(&view).context("no server is the primary of enough shards")?;
    let others = |admission| -> Result<()> {
        let nodes = runtime.block_on(coordinators.cluster())?.nodes;
        for node in nodes.iter().map(|node| NodeId(node.node)).filter(|node| *node != hot_server) {
            runtime.block_on(coordinators.admit_node(node, admission))?;
        }
        Ok(())
    };
    others(Admission::Cordoned)?;

    let stop = Arc::new(AtomicBool::new(false));
    let rows = |shard: ShardId| if hot.contains(&shard) { HOT_ROWS } else { COLD_ROWS };
    let mut clients = Vec::new();
    for mut probe in probes {
        probe.set_rows_per_shard(rows);
        let stop = stop.clone();
        clients.push(runtime.spawn(async move {
            probe.push_until_set(&stop).await?;
            Ok(probe)
        }));
    }
    let monitor = {
        let _on = runtime.enter();
        Monitor::start(coordinators, JOB)
    };
    let uneven = || async {
        let load = reported_imbalance(coordinators.cluster().await.ok()?)?;
        (load >= IMBALANCE_MIN).then_some(load)
    };
    let before =
        runtime.block_on(wait_for_async("the servers to report the load", DEADLINE, uneven))?;
    let pushed = |view: &JobView| busiest(view, |shard| rows(shard) as f64);
    let mut found = HotReport {
        rows_share: (HOT * HOT_ROWS) as f64 / (HOT * HOT_ROWS + COLD * COLD_ROWS) as f64,
        load: BeforeAndAfter { before, after: 0.0 },
        pushed: BeforeAndAfter { before: pushed(&view), after: 0.0 },
        ..HotReport::default()
    };
    eprintln!("one server has {before:.2} times the mean load; enabling shard moves");
    let began = Instant::now();
    others(Admission::Open)?;
    let moved = wait_until_settled(&monitor, options, began)?;
    found.moves = monitor.observed().promotions;
    found.spread_s = (moved - began).as_secs_f64();
    found.quiet_s = moved.elapsed().as_secs_f64();
    let view = runtime.block_on(coordinators.job(JOB))?;
    found.pushed.after = pushed(&view);
    let status = runtime.block_on(coordinators.cluster())?;
    found.load.after = reported_imbalance(status).context("the servers stopped reporting load")?;
    stop.store(true, Ordering::Relaxed);

    eprintln!("verifying all rows");
    let tally = runtime.block_on(verify_clients(clients))?;
    let report = Report::of(Scenario::Hot, options, BTreeMap::new(), &tally);
    Ok(Report {
        hot: Some(found),
        ..report.with_observations(&monitor.observed()).with_recovery_times(&acks)
    })
}

/// Waits until no shard has moved for the quiet period, and returns the time at which the last move
/// finished.
fn wait_until_settled(monitor: &Monitor, options: &Options, began: Instant) -> Result<Instant> {
    let quiet = options.quiet.max(REPORT_SETTLE_TIME);
    let mut moves = 0;
    let mut last = began;
    loop {
        ensure!(!options.interrupt.is_set(), "interrupted");
        let observed = monitor.observed();
        if observed.promotions > moves || observed.moving > 0 {
            (moves, last) = (observed.promotions, Instant::now());
        }
        if moves > 0 && last.elapsed() >= quiet {
            return Ok(last);
        }
        ensure!(
            began.elapsed() < REBALANCE_TIMEOUT + quiet,
            "rebalancing did not settle: {moves} moves within {REBALANCE_TIMEOUT:?}, {} in flight",
            observed.moving
        );
        std::thread::sleep(POLL);
    }
}

/// Picks a server and `HOT` shards of which it is the primary.
fn hot_shards(view: &JobView) -> Option<(NodeId, BTreeSet<ShardId>)> {
    let mut led: BTreeMap<NodeId, BTreeSet<ShardId>> = BTreeMap::new();
    for (route, shard) in view.shards.iter().zip(0..) {
        let shards = led.entry(route.primary?.node).or_default();
        if shards.len() < HOT {
            shards.insert(ShardId(shard));
        }
    }
    led.into_iter().find(|(_, shards)| shards.len() == HOT)
}

/// Returns the load of the busiest server as a multiple of the mean, or `None` until every shard
/// has been reported.
fn reported_imbalance(cluster: v1::GetClusterResponse) -> Option<f64> {
    let of_job = |job: &v1::JobStatus| {
        let spec = job.view.as_ref().and_then(|view| view.spec.as_ref());
        spec.is_some_and(|spec| spec.name == JOB)
    };
    let status = cluster.jobs.into_iter().find(of_job)?;
    let view = JobView::try_from(status.view?).ok()?;
    let rows: BTreeMap<ShardId, f64> =
        { status.reports }.iter().map(|one| (ShardId(one.shard), one.rows_per_s)).collect();
    let all = rows.len() == SHARDS as usize && rows.values().all(|rows| *rows > 0.0);
    all.then(|| busiest(&view, |shard| rows[&shard]))
}

fn busiest(view: &JobView, load: impl Fn(ShardId) -> f64) -> f64 {
    let mut loads: BTreeMap<Option<NodeId>, f64> = BTreeMap::new();
    for (route, shard) in view.shards.iter().zip(0..) {
        *loads.entry(route.primary.map(|primary| primary.node)).or_default() +=
            load(ShardId(shard));
    }
    let mean = loads.values().sum::<f64>() / SERVERS as f64;
    loads.into_values().fold(0.0, f64::max) / mean
}

#[cfg(test)]
mod tests {
    use downpour_core::id::{Incarnation, JobId, PrimaryEpoch, ServerRef};
    use downpour_core::routing::ShardRoute;

    use super::*;

    fn view(primaries: impl Iterator<Item = u32>) -> JobView {
        let route = |node| {
            let primary = ServerRef { node: NodeId(node), incarnation: Incarnation(1) };
            ShardRoute {
                epoch: PrimaryEpoch(1),
                set_version: 1,
                primary: Some(primary),
                in_sync: vec![primary],
                learner: None,
                moving: None,
            }
        };
        JobView {
            job: JobId(1),
            spec: job(JOB, SHARDS, 1),
            version: 1,
            variables: Vec::new(),
            shards: primaries.map(route).collect(),
            sessions: downpour_core::protocol::dedup::ClosedSessions::default(),
            requests: downpour_core::cluster::checkpoint::JobRequests::default(),
            consistency: downpour_core::protocol::consistency::Consistency::default(),
        }
    }

    #[test]
    fn hot_shards_are_on_one_server_with_60_percent_of_rows() {
        let view = view((0..SHARDS).map(|shard| shard % 4 + 1));
        let (node, hot) = hot_shards(&view).expect("each server is the primary of 16 shards");
        assert_eq!((node, hot.len()), (NodeId(1), HOT));
        let rows = |shard: ShardId| if hot.contains(&shard) { HOT_ROWS } else { COLD_ROWS } as f64;
        let all: f64 = (0..SHARDS).map(|shard| rows(ShardId(shard))).sum();
        let share = (HOT * HOT_ROWS) as f64 / all;
        assert!((0.60..0.61).contains(&share), "{share}");
        assert!((2.6..2.7).contains(&busiest(&view, rows)), "{}", busiest(&view, rows));
        assert_eq!(busiest(&view, |_| 1.0), 1.0);
    }

    #[test]
    fn load_is_known_once_every_shard_is_reported() {
        let mut cluster = v1::GetClusterResponse::default();
        let report = |shard| v1::ShardReport { shard, rows_per_s: 2.0, ..Default::default() };
        let mut status = v1::JobStatus {
            view: Some((&view((0..SHARDS).map(|shard| shard % 4 + 1))).into()),
            reports: (1..SHARDS).map(report).collect(),
            ..Default::default()
        };
        cluster.jobs = vec![status.clone()];
        assert_eq!(reported_imbalance(cluster.clone()), None);
        status.reports.push(report(0));
        cluster.jobs = vec![status];
        assert_eq!(reported_imbalance(cluster), Some(1.0));
    }
}
