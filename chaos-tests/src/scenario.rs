//! Runs one scenario: a cluster, clients that push continuously, and the scenario's faults.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use downpour_core::model::spec::JobSpec;
use downpour_local::{Interrupt, Process};
use tokio::task::JoinHandle;

use crate::checkpoints::ScheduledCheckpoints;
use crate::cluster::{Setup, TestCluster};
use crate::disk;
use crate::faults::{Fault, Kind, SERVER_DISK_KINDS, Scenario, Schedule};
use crate::hot;
use crate::inject::Injector;
use crate::monitor::Monitor;
use crate::report::{DiskReport, Report};
use crate::rotation::Rotation;
use crate::scale;
use downpour_probe::acks::Acks;
use downpour_probe::bulk::Bulk;
use downpour_probe::{Probe, Tally, job};

const SERVERS: usize = 3;
const SHARDS: u32 = 24;
const REPLICAS: u32 = 2;
/// The rows of the bulk table, and how many of them a push updates.
const BULK_ROWS: (u64, u64) = (256, 4);
/// The same for servers with disks: 12 MiB, or eight segments of the disk for each shard.
const BULK_ROWS_ON_DISK: (u64, u64) = (49_152, 16);

/// Options of a scenario run.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long the clients push. Default: 60 s.
    pub duration: Duration,
    /// Seed of the fault schedule. Default: 1.
    pub seed: u64,
    /// Number of clients that push from the start. Default: 2.
    pub clients: u64,
    /// Initial size of the job in the `scale` scenario, in bytes. Default: 2 GiB.
    pub bytes: u64,
    /// Number of rows that each push updates in the `scale` scenario. Default: 1024.
    pub push_rows: u64,
    /// The scenario whose faults are injected during `scale`. Default: none.
    pub faults: Option<Scenario>,
    /// How long no shard may move at the end of the `hot` scenario. Default: 300 s.
    pub quiet: Duration,
    /// Whether to use mutual TLS, with short-lived certificates. Default: false.
    pub tls: bool,
    /// Aborts the run when set.
    pub interrupt: Interrupt,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            duration: Duration::from_secs(60),
            seed: 1,
            clients: 2,
            bytes: 2 << 30,
            push_rows: 1024,
            faults: None,
            quiet: Duration::from_secs(300),
            tls: false,
            interrupt: Interrupt::default(),
        }
    }
}

/// Runs a scenario. The cluster has three coordinators and, unless the scenario needs another size,
/// three servers.
///
/// # Errors
/// Fails if the cluster cannot be started or does not recover from a fault in time, or if the run
/// is interrupted.
pub fn run(scenario: Scenario, options: &Options) -> Result<Report> {
    match scenario {
        Scenario::Scale => return scale::run(options),
        Scenario::Hot => return hot::run(options),
        Scenario::Workers => {
            bail!("the workers scenario has its own report; run it with `workers::run`")
        }
        _ => {}
    }
    let setup = Setup { servers: SERVERS, ..setup_for(scenario, options) };
    let mut cluster = TestCluster::launch(&setup)?;
    let report = run_with_faults(&mut cluster, scenario, options)?;
    if report.passed() && report.met_targets() {
        cluster.stop()?;
    }
    Ok(report)
}

/// Returns the cluster setup that the faults of `scenario` require.
pub(crate) fn setup_for(scenario: Scenario, options: &Options) -> Setup {
    let may_mount = disk::may_mount();
    if scenario.has(&[Kind::DiskFull]) && !may_mount {
        eprintln!(
            "skipping the faults that fill a disk: they need permission to mount (run as root)"
        );
    }
    let network = [
        Kind::PartitionServer,
        Kind::PartitionServerOneWay,
        Kind::PartitionCoordinator,
        Kind::Delay,
    ];
    Setup {
        proxied: scenario.has(&network),
        small_disks: scenario.has(&[Kind::DiskFull]) && may_mount,
        server_disks: scenario.has(&SERVER_DISK_KINDS),
        interrupt: options.interrupt.clone(),
        tls: options.tls,
        ..Setup::default()
    }
}

/// Returns the fault schedule of `scenario`, without the faults that this cluster does not support.
pub(crate) fn schedule(
    cluster: &TestCluster,
    scenario: Scenario,
    seed: u64,
) -> impl Iterator<Item = Fault> + use<> {
    let no_disk = cluster.disks.is_empty();
    Schedule::new(scenario, seed).filter(move |fault| !(no_disk && fault.kind.needs_mount()))
}

fn run_with_faults(
    cluster: &mut TestCluster,
    scenario: Scenario,
    options: &Options,
) -> Result<Report> {
    let main = job("probe", SHARDS, REPLICAS);
    let acks = Arc::new(Acks::default());
    let stop = Arc::new(AtomicBool::new(false));
    let has_disks = scenario.has(&SERVER_DISK_KINDS);
    let (rows, push_rows) = if has_disks { BULK_ROWS_ON_DISK } else { BULK_ROWS };
    // The counters are too narrow to be compressed.
    let bulk = Arc::new(cluster.runtime.block_on(scale::fill(cluster, &main, rows, push_rows))?);
    let mut clients = Vec::new();
    for index in 0..options.clients {
        clients.push(start_client(cluster, &main, index, &bulk, &acks, &stop)?);
    }
    let saved = scenario
        .is_mixed()
        .then(|| ScheduledCheckpoints::schedule(cluster, &main.name))
        .transpose()?;
    let monitor = {
        let _on = cluster.runtime.enter();
        Monitor::start(&cluster.coordinators, &main.name)
    };
    let schedule = schedule(cluster, scenario, options.seed);
    let mut injector = Injector::new(cluster, &monitor, &acks, options.interrupt.clone());
    let end = Instant::now() + options.duration;
    injector.run(schedule, |moment| moment >= end)?;
    let faults = std::mem::take(&mut injector.faults);
    let noticed = std::mem::take(&mut injector.noticed);
    let during = injector.during;
    let mut tally = injector.newcomers()?;

    stop.store(true, Ordering::Relaxed);
    eprintln!("verifying all rows");
    let counted = cluster.runtime.block_on(verify_clients(clients))?;
    tally = tally.merge(&counted);
    let checkpoints = saved.map_or(Ok(0), |saved| saved.verify(cluster))?;
    let rotations = cluster.rotation.take().map_or(Ok(0), Rotation::stop)?;
    let servers = cluster.processes.servers.iter();
    let cold_rows: f64 = servers.filter_map(|server| server.metric("downpour_ps_cold_rows")).sum();
    let disks = has_disks.then_some(DiskReport { cold_rows: cold_rows as u64, noticed });
    let report = Report::of(scenario, options, faults, &tally);
    Ok(Report { during, checkpoints, rotations, disks, ..report }
        .with_observations(&monitor.observed())
        .with_recovery_times(&acks)
        .with_logs(&logs(cluster)?))
}

/// Reads the logs of all current and former coordinators.
pub(crate) fn logs(cluster: &TestCluster) -> Result<Vec<String>> {
    let logs = cluster.processes.coordinators.iter().map(Process::log);
    let logs = logs
        .chain(cluster.old_logs.iter().map(PathBuf::as_path))
        .map(|log| fs::read_to_string(log).with_context(|| format!("read {}", log.display())));
    logs.collect()
}

pub(crate) async fn verify_clients(clients: Vec<JoinHandle<Result<Probe>>>) -> Result<Tally> {
    let mut probes = Vec::new();
    for client in clients {
        probes.push(client.await.context("a client panicked")??);
    }
    downpour_probe::verify_all(probes).await
}

pub(crate) fn start_client(
    cluster: &TestCluster,
    job: &JobSpec,
    index: u64,
    bulk: &Arc<Bulk>,
    acks: &Arc<Acks>,
    stop: &Arc<AtomicBool>,
) -> Result<JoinHandle<Result<Probe>>> {
    let join = Probe::join_timed(&cluster.coordinators, job, index, acks.clone());
    let mut probe = cluster.runtime.block_on(join)?;
    probe.set_bulk(Arc::clone(bulk));
    let stop = Arc::clone(stop);
    Ok(cluster.runtime.spawn(async move {
        probe.push_until_set(&stop).await?;
        Ok(probe)
    }))
}
