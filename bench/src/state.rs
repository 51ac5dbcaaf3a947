//! `downpour-bench state`.

use std::fs::File;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use downpour_client::{Coordinators, Job, Session, SessionOptions};
use downpour_core::model::spec::JobSpec;
use downpour_local::{Error, Interrupt, LocalCluster, Options, binary};
use downpour_probe::acks::Acks;
use downpour_probe::bulk::{Bulk, ROW_BYTES};
use downpour_probe::{Probe, verify_all};
use downpour_proto::v1;
use downpour_psctl::output::{self, Format};
use serde::Serialize;
use tokio::runtime::Runtime;

/// Time drains, checkpoints and recovery, next to the disk and a raw socket.
///
/// Each part starts a local cluster and fills a job of 64 shards with rows of 256 bytes. A drain
/// moves the whole job from one server to an empty one. Commands are timed as `psctl` runs them.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  downpour-bench state -o json
  downpour-bench state --mib 256 --only drain loaded
  downpour-bench state --bin-dir ../older/target/release  # measure another build

Needs three times the size of the job in memory, and as much space in TMPDIR.
Exits with status 1 if a push was lost or applied twice.")]
pub(crate) struct Args {
    /// Size of the job, in MiB
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    mib: u64,
    /// Directory with psctl, downpour-ps and downpour-coordinator [default: the directory of this
    /// program]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Run only these parts; the results of the others are null
    #[arg(long, value_enum, value_name = "PART", num_args = 1..)]
    only: Vec<Part>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Drain an idle server, and send as many bytes through a socket
    Drain,
    /// Checkpoint, export and restore the job, and write as many bytes to the disk
    Checkpoint,
    /// Drain a server while clients push as fast as they can
    Loaded,
    /// Kill one of two replicas, and wait until a spare server has replaced it
    Redundancy,
}

const JOB: &str = "state";
const SHARDS: u32 = 64;
/// Number of pushing clients, and the rows that each of their pushes updates.
const CLIENTS: u64 = 2;
const PUSH_ROWS: u64 = 1024;
/// How long the clients push before their throughput is measured, and how long it is measured.
const WARM_UP: Duration = Duration::from_secs(3);
const BASELINE: Duration = Duration::from_secs(10);
/// Time limit for each operation.
const TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// All times are in seconds.
#[derive(Debug, Default, Serialize)]
struct Report {
    drain_s: Option<f64>,
    socket_s: Option<f64>,
    checkpoint_s: Option<f64>,
    disk_write_s: Option<f64>,
    restore_s: Option<f64>,
    export_s: Option<f64>,
    loaded: Option<Loaded>,
    /// Time from the server being marked dead until every shard has two replicas again.
    redundancy_s: Option<f64>,
    /// The same from the kill, which includes detecting the failure.
    redundancy_from_kill_s: Option<f64>,
}

#[derive(Debug, Serialize)]
struct Loaded {
    drain_s: f64,
    /// Mean push throughput during the drain, as a fraction of that before it.
    throughput_share: f64,
    lost: u64,
    duplicated: u64,
}

pub(crate) fn run(args: &Args, format: Format) -> Result<()> {
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    let runtime = Runtime::new()?;
    let mut report = Report::default();
    let parts = Part::value_variants().iter();
    for part in parts.filter(|part| args.only.is_empty() || args.only.contains(part)) {
        let name = crate::value_name(part);
        print_status!("{name}: filling a job of {} MiB", args.mib);
        let replicas = if *part == Part::Redundancy { 2 } else { 1 };
        let mut bench = Bench::start(args, replicas, &runtime, &interrupt)?;
        print_status!("{name}: measuring");
        match part {
            Part::Drain => {
                report.socket_s = Some(timed(|| send_through_socket(args.mib))?);
                bench.cluster.add_server(TIMEOUT)?;
                report.drain_s = Some(bench.drain()?);
            }
            Part::Checkpoint => bench.checkpoint(args.mib, &mut report)?,
            Part::Loaded => report.loaded = Some(bench.loaded_drain()?),
            Part::Redundancy => bench.recover(&mut report)?,
        }
    }
    output::properties(format, &report, properties)?;
    if let Some(Loaded { lost, duplicated, .. }) = report.loaded {
        ensure!(lost + duplicated == 0, "{lost} pushes were lost and {duplicated} applied twice");
    }
    Ok(())
}

fn properties(report: &Report) -> Vec<(&str, String)> {
    let times = [
        ("Drain", report.drain_s),
        ("Raw socket", report.socket_s),
        ("Checkpoint", report.checkpoint_s),
        ("Disk write with fsync", report.disk_write_s),
        ("Restore", report.restore_s),
        ("Export", report.export_s),
        ("Full redundancy, once marked dead", report.redundancy_s),
        ("Full redundancy, from the kill", report.redundancy_from_kill_s),
        ("Drain under load", report.loaded.as_ref().map(|loaded| loaded.drain_s)),
    ];
    let times = times.into_iter().filter_map(|(name, s)| Some((name, format!("{:.2} s", s?))));
    let loaded = report.loaded.iter().flat_map(|loaded| {
        [
            ("Push throughput kept", format!("{:.0} %", 100.0 * loaded.throughput_share)),
            ("Pushes lost", loaded.lost.to_string()),
            ("Pushes applied twice", loaded.duplicated.to_string()),
        ]
    });
    times.chain(loaded).collect()
}

/// A local cluster with one server per replica, and a job that has been filled.
struct Bench<'a> {
    runtime: &'a Runtime,
    interrupt: &'a Interrupt,
    psctl: PathBuf,
    coordinators: Coordinators,
    job: JobSpec,
    bulk: Arc<Bulk>,
    cluster: LocalCluster,
}

impl<'a> Bench<'a> {
    fn start(
        args: &Args,
        replicas: u32,
        runtime: &'a Runtime,
        interrupt: &'a Interrupt,
    ) -> Result<Self> {
        let psctl = binary("psctl", args.bin_dir.as_deref())?;
        let mut cluster = LocalCluster::start(Options {
            coordinators: 1,
            servers: replicas as usize,
            bin_dir: args.bin_dir.clone(),
            interrupt: interrupt.clone(),
            ..Options::default()
        })?;
        let coordinators = Coordinators::parse(&cluster.coordinator_addresses())?;
        let job = downpour_probe::job(JOB, SHARDS, replicas);
        let rows = (args.mib << 20) / ROW_BYTES;
        let filled = runtime.block_on(async {
            let job = Job::Create(job.clone());
            let options = SessionOptions::worker("fill");
            let session = Session::open(&coordinators, &job, options).await?;
            let bulk = Bulk::fill(&session, rows, PUSH_ROWS).await?;
            session.close().await?;
            anyhow::Ok(Arc::new(bulk))
        });
        cluster.check()?;
        let bench = Bench { runtime, interrupt, psctl, coordinators, job, bulk: filled?, cluster };
        bench.wait_for("the servers to report all rows", |cluster| {
            let reports = cluster.jobs.iter().flat_map(|job| &job.reports);
            reports.map(|report| report.rows).sum::<u64>() == rows
        })?;
        Ok(bench)
    }

    /// Polls the cluster's state until `condition` holds, and returns that time.
    fn wait_for(
        &self,
        what: &str,
        condition: impl Fn(&v1::GetClusterResponse) -> bool,
    ) -> Result<Instant> {
        let deadline = Instant::now() + TIMEOUT;
        while !condition(&self.runtime.block_on(self.coordinators.cluster())?) {
            ensure!(Instant::now() < deadline, "timed out waiting for {what}");
            self.sleep(POLL_INTERVAL)?;
        }
        Ok(Instant::now())
    }

    fn check_interrupt(&self) -> Result<()> {
        if self.interrupt.is_set() { Err(Error::Interrupted.into()) } else { Ok(()) }
    }

    fn sleep(&self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.check_interrupt()?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Runs `psctl` and returns the seconds that it took.
    fn psctl(&self, args: &[&str]) -> Result<f64> {
        let mut psctl = Command::new(&self.psctl);
        psctl.args(args).env("DOWNPOUR_COORDINATORS", self.cluster.coordinator_addresses());
        timed(|| {
            let output = psctl.output().context("cannot start psctl")?;
            self.check_interrupt()?;
            let error = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "`psctl {}` failed: {error}", args.join(" "));
            Ok(())
        })
    }

    fn drain(&self) -> Result<f64> {
        self.psctl(&["node", "drain", "ps-0", "--yes", "--wait", "1h"])
    }

    fn checkpoint(&self, mib: u64, report: &mut Report) -> Result<()> {
        let file = self.cluster.dir().join("disk-write");
        report.disk_write_s = Some(timed(|| write_to_disk(&file, mib))?);
        std::fs::remove_file(&file)?;
        let location = self.cluster.subdir("checkpoints")?.display().to_string();
        let export = self.cluster.dir().join("export").display().to_string();
        report.checkpoint_s =
            Some(self.psctl(&["checkpoint", "create", JOB, "--to", &location])?);
        let restore = ["checkpoint", "restore", &location, JOB, "--as", "restored"];
        report.restore_s = Some(self.psctl(&restore)?);
        report.export_s = Some(self.psctl(&[
            "export",
            JOB,
            "--from",
            &location,
            "--to",
            &export,
            "--weights-only",
        ])?);
        Ok(())
    }

    fn loaded_drain(&mut self) -> Result<Loaded> {
        self.cluster.add_server(TIMEOUT)?;
        let acks = Arc::new(Acks::recording());
        let stop = Arc::new(AtomicBool::new(false));
        let mut clients = Vec::new();
        for index in 0..CLIENTS {
            let join = Probe::join_timed(&self.coordinators, &self.job, index, Arc::clone(&acks));
            let mut probe = self.runtime.block_on(join)?;
            let stop = Arc::clone(&stop);
            probe.set_bulk(Arc::clone(&self.bulk));
            let push = async move { probe.push_until_set(&stop).await.map(|()| probe) };
            clients.push(self.runtime.spawn(push));
        }
        self.sleep(WARM_UP)?;
        drop(acks.take_pushes());
        let baseline_s = timed(|| self.sleep(BASELINE))?;
        let before = acks.take_pushes().len() as f64 / baseline_s;
        let drain_s = self.drain()?;
        let during = acks.take_pushes().len() as f64 / drain_s;
        stop.store(true, Ordering::Relaxed);
        let tally = self.runtime.block_on(async {
            let mut probes = Vec::new();
            for client in clients {
                probes.push(client.await??);
            }
            verify_all(probes).await
        })?;
        ensure!(tally.client_errors == 0, "{} pushes failed", tally.client_errors);
        ensure!(before > 0.0, "no push was acknowledged before the drain");
        let lost = tally.lost;
        let duplicated = tally.duplicated;
        Ok(Loaded { drain_s, throughput_share: during / before, lost, duplicated })
    }

    fn recover(&mut self, report: &mut Report) -> Result<()> {
        fn dead(cluster: &v1::GetClusterResponse) -> Option<u32> {
            cluster.nodes.iter().find(|node| !node.alive).map(|node| node.node)
        }
        self.cluster.add_server(TIMEOUT)?;
        let killed = Instant::now();
        // Only send the signal, because the process needs time to free its memory.
        self.cluster.servers[0].signal(rustix::process::Signal::KILL)?;
        let marked = self.wait_for("the failure to be detected", |now| dead(now).is_some())?;
        let restored = self.wait_for("full redundancy", |cluster| {
            let views = cluster.jobs.iter().filter_map(|job| job.view.as_ref());
            views.flat_map(|view| &view.shards).all(|route| {
                route.in_sync.iter().filter(|one| Some(one.node) != dead(cluster)).count() == 2
            })
        })?;
        report.redundancy_s = Some((restored - marked).as_secs_f64());
        report.redundancy_from_kill_s = Some((restored - killed).as_secs_f64());
        Ok(())
    }
}

/// Runs `work` and returns the seconds that it took.
fn timed(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let started = Instant::now();
    work()?;
    Ok(started.elapsed().as_secs_f64())
}

/// Writes `mib` blocks of 1 MiB. They are not zeros, which a virtual disk may skip.
fn write_blocks(out: &mut impl io::Write, mib: u64) -> io::Result<()> {
    let words: Vec<u64> = (0..1 << 17).map(downpour_core::hash::mix64).collect();
    (0..mib).try_for_each(|_| out.write_all(bytemuck::cast_slice(&words)))
}

/// Does what `dd bs=1M conv=fsync` does.
fn write_to_disk(path: &Path, mib: u64) -> Result<()> {
    let written = File::create(path).and_then(|mut file| {
        write_blocks(&mut file, mib)?;
        file.sync_all()
    });
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Sends `mib` MiB over loopback to a thread that discards them.
fn send_through_socket(mib: u64) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut sender = TcpStream::connect(listener.local_addr()?)?;
    let mut receiver = io::BufReader::with_capacity(1 << 20, listener.accept()?.0);
    let sending = std::thread::spawn(move || write_blocks(&mut sender, mib));
    let received = io::copy(&mut receiver, &mut io::sink())?;
    ensure!(matches!(sending.join(), Ok(Ok(()))) && received == mib << 20, "the socket failed");
    Ok(())
}
