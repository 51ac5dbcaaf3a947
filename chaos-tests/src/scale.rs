//! The `scale` scenario: scales a cluster from two servers to four and back under continuous load,
//! and measures the data moved and the impact on clients.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use downpour_client::TransferCost;
use downpour_client::{Coordinators, Error, Job, Session, SessionOptions};
use downpour_core::cluster::view::{Admission, JobView};
use downpour_core::id::NodeId;
use downpour_core::model::spec::JobSpec;
use downpour_local::Interrupt;
use downpour_local::testing::wait_for_async;
use downpour_probe::acks::Acks;
use downpour_probe::bulk::{self, Bulk};
use downpour_probe::{Tally, job};
use downpour_proto::v1;
use downpour_proto::v1::shard_placement::Placing;
use tokio::runtime::Handle;

use crate::cluster::{DEADLINE, Setup, TestCluster};
use crate::cpu::{self, CpuSamples};
use crate::faults::Scenario;
use crate::inject::Injector;
use crate::monitor::Monitor;
use crate::report::{CpuSpeed, Latency, Overlaps, Report, ScaleReport};
use crate::scenario::{Options, logs, schedule, setup_for, start_client, verify_clients};

const JOB: &str = "probe";
const INITIAL_SERVERS: usize = 2;
const MAX_SERVERS: usize = 4;
const SHARDS: u32 = 64;
const REPLICAS: u32 = 2;
/// Maximum duration of the baseline measurement. Neighboring virtual machines change the CPU speed
/// for tens of seconds at a time, so a shorter baseline could be biased.
const BASELINE_MAX: Duration = Duration::from_secs(60);
/// Timeout for scaling in one direction.
const SCALE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of placement plans per scale-out.
const ROUNDS_MAX: usize = 8;
/// Polling interval.
const POLL: Duration = Duration::from_millis(50);
/// Number of overlapping one-second windows that start per second, because the worst second may
/// start at any time.
const WINDOWS_PER_SECOND: usize = 10;
/// Delay between placement plans while faults are injected.
const REPLAN_DELAY: Duration = Duration::from_secs(1);
/// Time for the servers to report their shard sizes.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// Runs the scenario.
///
/// # Errors
/// Fails if the cluster cannot be started, or does not scale out or in before the timeout.
pub(crate) fn run(options: &Options) -> Result<Report> {
    let setup = Setup {
        servers: MAX_SERVERS,
        servers_later: MAX_SERVERS - INITIAL_SERVERS,
        ..setup_for(options.faults.unwrap_or(Scenario::Scale), options)
    };
    let mut cluster = TestCluster::launch(&setup)?;
    let report = grow_and_shrink(&mut cluster, options)?;
    if report.passed() {
        cluster.processes.servers.truncate(INITIAL_SERVERS);
        cluster.stop()?;
    }
    Ok(report)
}

fn grow_and_shrink(cluster: &mut TestCluster, options: &Options) -> Result<Report> {
    let main = job(JOB, SHARDS, REPLICAS);
    eprintln!("filling {} MiB", options.bytes >> 20);
    let bulk = Arc::new(cluster.runtime.block_on(fill(
        cluster,
        &main,
        options.bytes / bulk::ROW_BYTES,
        options.push_rows,
    ))?);
    let acks = Arc::new(Acks::recording());
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = Vec::new();
    for index in 0..options.clients {
        clients.push(start_client(cluster, &main, index, &bulk, &acks, &stop)?);
    }
    let monitor = {
        let _on = cluster.runtime.enter();
        Monitor::start(&cluster.coordinators, &main.name)
    };
    // Warm up until the throughput is stable and the servers have reported.
    pause(REPORT_DELAY, &options.interrupt)?;
    drop(acks.take_pushes());
    let processors = cpu::CpuSampler::start();
    let baseline = options.duration.min(BASELINE_MAX);
    pause(baseline, &options.interrupt)?;
    let before = acks.take_pushes();

    let mut operator = Operator::new(cluster, options);
    let with_faults = match options.faults {
        None => scale_without_faults(cluster, &mut operator).map(|()| FaultSummary::default()),
        Some(faults) => with_faults(cluster, &mut operator, (&monitor, &acks), faults, options),
    }?;
    let mut scale = operator.scale;
    let during = acks.take_pushes();
    pause(baseline, &options.interrupt)?;
    let after = acks.take_pushes();
    stop.store(true, Ordering::Relaxed);
    scale.moves = monitor.observed().moves;
    measure(&mut scale, [&before, &during, &after], &processors.finish());

    eprintln!("verifying all rows");
    let tally = cluster.runtime.block_on(verify_clients(clients))?.merge(&with_faults.newcomers);
    let report = Report::of(Scenario::Scale, options, with_faults.faults, &tally);
    Ok(Report { scale: Some(scale), during: with_faults.during, ..report }
        .with_observations(&monitor.observed())
        .with_recovery_times(&acks)
        .with_logs(&logs(cluster)?))
}

fn scale_without_faults(cluster: &mut TestCluster, operator: &mut Operator) -> Result<()> {
    let began = Instant::now();
    for server in &mut cluster.processes.servers[INITIAL_SERVERS..] {
        server.start()?;
    }
    for server in &mut cluster.processes.servers[INITIAL_SERVERS..] {
        server.wait_ready(DEADLINE)?;
    }
    eprintln!("added two servers");
    operator.grow()?;
    operator.scale.grown_s = began.elapsed().as_secs_f64();
    eprintln!("scaled out in {:.1} s", operator.scale.grown_s);
    pause(REPORT_DELAY, &operator.interrupt)?;
    let began = Instant::now();
    let leaving = operator.shrink()?;
    operator.scale.shrunk_s = began.elapsed().as_secs_f64();
    operator.scale.rounds = 1;
    eprintln!("scaled in after {:.1} s", operator.scale.shrunk_s);
    operator.scale.bytes_moved = transferred_bytes(cluster);
    remove_servers(cluster, operator, leaving)
}

/// Sleeps for `time`, or fails if the run is interrupted.
fn pause(time: Duration, interrupt: &Interrupt) -> Result<()> {
    let end = Instant::now() + time;
    while Instant::now() < end {
        ensure!(!interrupt.is_set(), "interrupted");
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// A summary of the faults injected during scaling.
#[derive(Default)]
struct FaultSummary {
    faults: BTreeMap<&'static str, u64>,
    during: Overlaps,
    newcomers: Tally,
}

/// Scales out and in repeatedly while the faults of a scenario hit the coordinators and all
/// servers, including the new ones.
fn with_faults(
    cluster: &mut TestCluster,
    operator: &mut Operator,
    (monitor, acks): (&Monitor, &Acks),
    faults: Scenario,
    options: &Options,
) -> Result<FaultSummary> {
    let schedule = schedule(cluster, faults, options.seed);
    for server in &mut cluster.processes.servers[INITIAL_SERVERS..] {
        server.start()?;
    }
    let aborted = operator.aborted.clone();
    let over = AtomicBool::new(false);
    let mut injector = Injector::new(cluster, monitor, acks, options.interrupt.clone());
    let (injected, leaving) = std::thread::scope(|scope| {
        let operating = scope.spawn(|| {
            let end = Instant::now() + options.duration;
            let leaving = operator.cycle_until(|| Instant::now() >= end);
            over.store(true, Ordering::Relaxed);
            leaving
        });
        let injected = injector.run(schedule, |_| over.load(Ordering::Relaxed));
        // Stop the operator, which would wait forever if a fault could not be reverted.
        aborted.store(true, Ordering::Relaxed);
        (injected, operating.join())
    });
    let leaving = leaving.map_err(|_| anyhow!("the operator panicked"));
    injected?;
    let leaving = leaving??;
    let found = FaultSummary {
        faults: std::mem::take(&mut injector.faults),
        during: injector.during,
        newcomers: injector.newcomers()?,
    };
    operator.aborted.store(false, Ordering::Relaxed);
    operator.scale.bytes_moved = transferred_bytes(cluster);
    remove_servers(cluster, operator, leaving)?;
    Ok(found)
}

/// Stops the drained servers and removes them from the cluster.
fn remove_servers(
    cluster: &mut TestCluster,
    operator: &Operator,
    leaving: Vec<NodeId>,
) -> Result<()> {
    for server in &mut cluster.processes.servers[INITIAL_SERVERS..] {
        server.stop(DEADLINE)?;
    }
    for node in leaving {
        let remove_servers = || async { cluster.coordinators.remove_node(node).await.ok() };
        operator.handle.block_on(wait_for_async(
            "a server to be removed",
            DEADLINE,
            remove_servers,
        ))?;
    }
    Ok(())
}

/// Creates the rows that will have to move.
pub(crate) async fn fill(
    cluster: &TestCluster,
    job: &JobSpec,
    rows: u64,
    push_rows: u64,
) -> Result<Bulk> {
    let job = Job::Create(job.clone());
    let session = Session::open(&cluster.coordinators, &job, SessionOptions::worker("fill"));
    let session = session.await.context("open a session")?;
    let bulk = Bulk::fill(&session, rows, push_rows).await?;
    session.close().await?;
    Ok(bulk)
}

/// Scales the cluster as an operator would. It uses only the coordinator API, so the injector can
/// control the processes at the same time.
struct Operator {
    coordinators: Coordinators,
    handle: Handle,
    /// Names of the servers that are added and removed.
    names: Vec<String>,
    /// Whether faults are being injected. If so, failed requests are retried and placements may
    /// fail.
    retries: bool,
    /// Aborts all waits when set.
    aborted: Arc<AtomicBool>,
    interrupt: Interrupt,
    scale: ScaleReport,
}

impl Operator {
    fn new(cluster: &TestCluster, options: &Options) -> Self {
        let names = cluster.processes.servers[INITIAL_SERVERS..].iter();
        Operator {
            coordinators: cluster.coordinators.clone(),
            handle: cluster.runtime.handle().clone(),
            names: names.map(|server| server.name().to_owned()).collect(),
            retries: options.faults.is_some(),
            aborted: Arc::default(),
            interrupt: options.interrupt.clone(),
            scale: ScaleReport::default(),
        }
    }

    /// Runs `call`, and retries it until the timeout if faults are being injected.
    fn request<T, F: Future<Output = Result<T, Error>>>(&self, call: impl Fn() -> F) -> Result<T> {
        let end = Instant::now() + SCALE_TIMEOUT;
        loop {
            match self.handle.block_on(call()) {
                Ok(answer) => return Ok(answer),
                Err(error) if !self.retries || Instant::now() > end => return Err(error.into()),
                Err(_) => self.sleep()?,
            }
        }
    }

    fn sleep(&self) -> Result<()> {
        ensure!(!self.interrupt.is_set(), "interrupted");
        ensure!(
            !self.aborted.load(Ordering::Relaxed),
            "fault injection stopped before scaling finished"
        );
        std::thread::sleep(POLL);
        Ok(())
    }

    fn wait_until(&self, what: &str, condition: impl Fn(&JobView) -> bool) -> Result<()> {
        let end = Instant::now() + SCALE_TIMEOUT;
        while !condition(&self.request(|| self.coordinators.job(JOB))?) {
            ensure!(Instant::now() < end, "timed out after {SCALE_TIMEOUT:?} waiting for {what}");
            self.sleep()?;
        }
        Ok(())
    }

    /// Plans and applies placements until every server has its share of the replicas.
    fn grow(&mut self) -> Result<()> {
        let began = Instant::now();
        for round in 0.. {
            ensure!(
                began.elapsed() < SCALE_TIMEOUT,
                "scale-out did not finish within {SCALE_TIMEOUT:?}"
            );
            self.sleep()?;
            let planned = self.request(|| self.coordinators.plan_placement(None))?.placements;
            let part = SHARDS * REPLICAS / MAX_SERVERS as u32 / 2;
            let done = match self.retries {
                true => self.min_replicas()? >= part,
                false => planned.is_empty() || round == ROUNDS_MAX,
            };
            if done {
                break;
            }
            self.add_planned_bytes(&planned)?;
            let problems = self.request(|| self.coordinators.place_shards(planned.clone()))?;
            ensure!(self.retries || problems.iter().all(String::is_empty), "{problems:?}");
            self.wait_until("every move to finish", |view| {
                view.shards.iter().all(|one| one.moving.is_none())
            })?;
            pause(if self.retries { REPLAN_DELAY } else { REPORT_DELAY }, &self.interrupt)?;
        }
        ensure!(self.min_replicas()? > 0, "a server has no replicas");
        Ok(())
    }

    /// Returns the smallest number of replicas on any server, or 0 if a server has not registered
    /// yet.
    fn min_replicas(&self) -> Result<u32> {
        let view = self.request(|| self.coordinators.job(JOB))?;
        let mut replicas: BTreeMap<NodeId, u32> = BTreeMap::new();
        for replica in view.shards.iter().flat_map(|route| &route.in_sync) {
            *replicas.entry(replica.node).or_default() += 1;
        }
        Ok(if replicas.len() < MAX_SERVERS { 0 } else { replicas.into_values().min().unwrap_or(0) })
    }

    /// Returns the node ids of the servers that are added and removed.
    fn leaving(&self) -> Result<Vec<NodeId>> {
        let status = self.request(|| self.coordinators.cluster())?;
        let leaving = status.nodes.iter().filter(|node| self.names.contains(&node.name));
        Ok(leaving.map(|node| NodeId(node.node)).collect())
    }

    fn admit(&self, node: NodeId, admission: Admission) -> Result<()> {
        self.request(|| self.coordinators.admit_node(node, admission))
    }

    fn shrink(&mut self) -> Result<Vec<NodeId>> {
        let leaving = self.leaving()?;
        for &node in &leaving {
            // Cordon all of them before draining, so that replicas do not move from one to the
            // other.
            self.admit(node, Admission::Cordoned)?;
        }
        let planned = self.request(|| self.coordinators.plan_drain(&leaving))?;
        self.add_planned_bytes(&planned.placements)?;
        leaving.iter().try_for_each(|&node| self.admit(node, Admission::Draining))?;
        self.wait_until("the drained servers to have no replicas", |view| {
            let mut replicas = view.shards.iter().flat_map(|one| &one.in_sync);
            replicas.all(|replica| !leaving.contains(&replica.node))
        })?;
        Ok(leaving)
    }

    /// Scales out and in at least once, and repeats until `over` returns true. Drained servers keep
    /// running, empty, until the next cycle reopens them.
    fn cycle_until(&mut self, over: impl Fn() -> bool) -> Result<Vec<NodeId>> {
        loop {
            let began = Instant::now();
            self.grow()?;
            self.scale.grown_s = began.elapsed().as_secs_f64();
            let began = Instant::now();
            let leaving = self.shrink()?;
            self.scale.shrunk_s = began.elapsed().as_secs_f64();
            self.scale.rounds += 1;
            let ScaleReport { grown_s, shrunk_s, .. } = self.scale;
            eprintln!("scaled out in {grown_s:.1} s, scaled in after {shrunk_s:.1} s");
            if over() {
                return Ok(leaving);
            }
            leaving.into_iter().try_for_each(|node| self.admit(node, Admission::Open))?;
        }
    }

    /// Adds the estimated size of the planned moves to `bytes_planned`.
    fn add_planned_bytes(&mut self, placements: &[v1::ShardPlacement]) -> Result<()> {
        let status = self.request(|| self.coordinators.cluster())?;
        for placement in placements {
            if !matches!(placement.placing, Some(Placing::Move(_))) {
                continue;
            }
            let views = status.jobs.iter().filter_map(|job| Some((job.view.as_ref()?, job)));
            let job = views.into_iter().find(|(view, _)| view.job == placement.job);
            let cost = job.and_then(|(view, job)| {
                let source = view.shards.get(placement.shard as usize)?.primary?;
                let report = job.reports.iter().find(|one| one.shard == placement.shard)?;
                Some(TransferCost::of(&status, source, report))
            });
            self.scale.bytes_planned += cost.map_or(0, |cost| cost.bytes + cost.log_bytes);
        }
        Ok(())
    }
}

/// Returns the total bytes of snapshot transfers over all running servers.
fn transferred_bytes(cluster: &TestCluster) -> u64 {
    let running = cluster.processes.servers.iter();
    let copied = running.filter_map(|one| one.metric("downpour_ps_transferred_bytes_total"));
    copied.sum::<f64>() as u64
}

fn measure(scale: &mut ScaleReport, pushes: [&[(Instant, Instant)]; 3], processors: &CpuSamples) {
    let [before, during, after] = pushes;
    let latencies = |pushes: &[(Instant, Instant)]| {
        let mut all: Vec<f64> = pushes
            .iter()
            .map(|(sent, acknowledged)| (*acknowledged - *sent).as_secs_f64() * 1e3)
            .collect();
        all.sort_by(f64::total_cmp);
        all
    };
    let p99 = |all: &[f64]| all.get(all.len() * 99 / 100).copied().unwrap_or(0.0);
    let baseline = latencies(before);
    let moving = latencies(during);
    scale.push_p99_ms = Latency { before: p99(&baseline), during: p99(&moving) };
    scale.longest_stall_ms = moving.last().copied().unwrap_or(0.0);
    let ends = |pushes: &[(Instant, Instant)]| pushes.iter().map(|push| push.1).collect::<Vec<_>>();
    let [before, during, after] = [before, during, after].map(ends);
    let (Some(baseline), Some(rate), Some(rate_after)) =
        (span(&before), rate(&before), rate(&after))
    else {
        return;
    };
    scale.after_pct = 100.0 * rate_after / rate;
    scale.during_pct = 100.0 * self::rate(&during).unwrap_or(0.0) / rate;
    // Print the baseline too, because it shows the machine's own noise.
    Window::worst("before scaling", &before, rate, processors);
    let worst = Window::worst("during scaling", &during, rate, processors);
    (scale.worst_window_pct, scale.worst_window_stolen_pct) = (worst.pushes, worst.stolen);
    scale.processor_speed_pct =
        CpuSpeed { before: processors.speed(baseline.0, baseline.1), worst_window: worst.speed };
}

/// Returns the throughput in pushes per second, given their completion times.
fn rate(ends: &[Instant]) -> Option<f64> {
    let (first, last) = span(ends)?;
    Some(ends.len() as f64 / (last - first).as_secs_f64())
}

/// Returns the earliest and the latest instant.
fn span(ends: &[Instant]) -> Option<(Instant, Instant)> {
    Some((*ends.iter().min()?, *ends.iter().max()?))
}

/// Measurements over one second, each in percent.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    /// Push throughput relative to the baseline mean.
    pushes: f64,
    /// Share of CPU time stolen by the host machine.
    stolen: f64,
    /// CPU speed relative to the fastest sample.
    speed: f64,
}

impl Window {
    /// Prints the measurements for each second, and returns the window with the lowest throughput.
    fn worst(when: &str, ends: &[Instant], rate: f64, processors: &CpuSamples) -> Window {
        let Some(&first) = ends.iter().min() else { return Window::default() };
        let windows = shares_of_windows(ends, rate).into_iter().zip(0..).map(|(pushes, at)| {
            let from = first + Duration::from_secs(1) * at / WINDOWS_PER_SECOND as u32;
            let to = from + Duration::from_secs(1);
            let stolen = processors.stolen(from, to);
            let speed = processors.speed(from, to);
            Window { pushes, stolen, speed }
        });
        let windows: Vec<Window> = windows.collect();
        let fewest = |a: &&Window, b: &&Window| a.pushes.total_cmp(&b.pushes);
        let worst = windows.iter().min_by(fewest).copied().unwrap_or_default();
        let seconds = windows.iter().step_by(WINDOWS_PER_SECOND).map(Window::to_string);
        eprintln!(
            "per second {when} (throughput in % of baseline / % of CPU time stolen / CPU speed \
             in % of best): {}; worst: {worst}",
            seconds.collect::<Vec<_>>().join(" "),
        );
        worst
    }
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0}/{:.0}/{:.0}", self.pushes, self.stolen, self.speed)
    }
}

/// Returns the throughput of each one-second window as a percentage of `rate`. A window starts
/// every 100 ms, and incomplete windows at the end are omitted.
fn shares_of_windows(ends: &[Instant], rate: f64) -> Vec<f64> {
    let Some(first) = ends.iter().min() else { return Vec::new() };
    let mut counts: Vec<u64> = Vec::new();
    for end in ends {
        let at = (*end - *first).as_millis() as usize * WINDOWS_PER_SECOND / 1000;
        counts.resize(counts.len().max(at + 1), 0);
        counts[at] += 1;
    }
    counts.pop();
    let windows = counts.windows(WINDOWS_PER_SECOND);
    windows.map(|window| 100.0 * window.iter().sum::<u64>() as f64 / rate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_window_is_relative_to_baseline_and_complete() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let push = |sent_ms, took_ms| (at(sent_ms), at(sent_ms + took_ms));
        // Before: 10 pushes per second for two seconds, 5 ms each.
        let before: Vec<_> = (0..=20).map(|number| push(number * 100, 5)).collect();
        // During: 10 pushes in the first second, 4 in the next, and 1 in the remainder.
        let during = (0..10).map(|number| push(5_000 + number * 100, 5));
        let during: Vec<_> = during
            .chain((0..4).map(|number| push(6_100 + number * 100, 400)))
            .chain([push(7_100, 5)])
            .collect();
        let mut scale = ScaleReport::default();
        // After: 8 pushes per second.
        let after: Vec<_> = (0..=16).map(|number| push(8_000 + number * 125, 5)).collect();
        measure(&mut scale, [&before, &during, &after], &CpuSamples::default());
        assert_eq!(scale.after_pct.round() as u64, 81);
        assert_eq!(scale.longest_stall_ms.round() as u64, 400);
        assert_eq!(scale.push_p99_ms.before.round() as u64, 5);
        assert!((37.0..=39.0).contains(&scale.worst_window_pct), "{}", scale.worst_window_pct);
    }
}
