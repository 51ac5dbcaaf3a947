//! `downpour-bench coordinator`: measures a real coordinator under the load of many simulated
//! servers and workers.

mod members;

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use downpour_client::{Coordinators, Job, Session, SessionKind, SessionOptions};
use downpour_core::model::spec::JobSpec;
use downpour_core::routing::ShardRoute;
use downpour_local::{Interrupt, LocalCluster, Options, Process};
use downpour_psctl::output::{self, Format, Row};
use serde::Serialize;
use tokio::task::JoinSet;

use members::{Shared, Traffic};

const REPLICAS: u32 = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// All members share this process, so a burst of work may delay their heartbeats and renewals.
const COORDINATOR_ARGS: &str = "--failure-timeout-ms 30000 --session-timeout-ms 120000";

/// Measure a coordinator under the load of simulated servers and workers
///
/// For each size, starts one coordinator process. Every simulated member has its own connection and
/// makes the calls of a real one, but holds no data. Workers start and stop 64 at a time, and
/// complete a task every 4 seconds. The job has 2 replicas.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  downpour-bench coordinator                         # three sizes, up to 200 servers
  downpour-bench coordinator --size 20,300,512 -o json
  downpour-bench coordinator --bin-dir ../old/bin    # measure another version

JSON fields of each size (bytes are protobuf payloads in both directions):
  steady      cpu_cores, resident_bytes, tasks_s, and the bytes/s of watches, heartbeats, renewals and task requests
  join        all workers start and lease their first tasks; like the next four, {seconds, cpu_s, bytes}
  one_leaves  one session ends, until all workers know
  failover    a server crashes, until all workers know the new primaries
  repair      from then until all workers know that every shard has 2 replicas; transfers take no time
  all_leave   all workers close their sessions
  peak_resident_bytes  the coordinator's highest memory use
  error       why the remaining fields are null, or null")]
pub(crate) struct Args {
    /// Cluster size to measure; can be repeated
    #[arg(
        long = "size",
        value_name = "SERVERS,WORKERS,SHARDS",
        default_values = ["10,100,256", "50,500,1024", "200,2000,4096"]
    )]
    sizes: Vec<Size>,
    /// How long to measure the steady state
    #[arg(long, default_value = "12s", value_name = "DURATION")]
    steady: humantime::Duration,
    /// Time after which any other phase fails
    #[arg(long, default_value = "2m", value_name = "DURATION")]
    timeout: humantime::Duration,
    /// Directory with downpour-coordinator [default: the directory of this program]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
struct Size {
    servers: u32,
    workers: u32,
    shards: u32,
}

impl FromStr for Size {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers: Result<Vec<u32>, _> = text.split(',').map(str::parse).collect();
        match numbers.as_deref() {
            Ok(&[servers @ 3..=10_000, workers @ 1..=4000, shards @ 1..=65_536]) => {
                Ok(Size { servers, workers, shards })
            }
            _ => Err("expected 3 to 10000 servers, 1 to 4000 workers and 1 to 65536 shards, \
                      such as 20,300,512"),
        }
    }
}

#[derive(Debug, Default, Serialize)]
struct Report {
    #[serde(flatten)]
    size: Size,
    join: Option<Phase>,
    steady: Option<Steady>,
    one_leaves: Option<Phase>,
    failover: Option<Phase>,
    repair: Option<Phase>,
    all_leave: Option<Phase>,
    peak_resident_bytes: Option<u64>,
    error: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Phase {
    seconds: f64,
    cpu_s: f64,
    bytes: u64,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Steady {
    cpu_cores: f64,
    resident_bytes: u64,
    tasks_s: f64,
    watch_bytes_s: f64,
    heartbeat_bytes_s: f64,
    renewal_bytes_s: f64,
    task_bytes_s: f64,
}

impl Row for Report {
    const TITLES: &'static [&'static str] = &[
        ">SERVERS",
        ">WORKERS",
        ">SHARDS",
        ">CORES",
        ">MEMORY",
        ">TRAFFIC",
        ">JOIN",
        ">ONE LEAVES",
        ">FAILOVER",
        ">REPAIR",
        ">ALL LEAVE",
    ];

    fn cells(&self) -> Vec<String> {
        let Size { servers, workers, shards } = self.size;
        let steady = self.steady.map(|steady| {
            let rate = steady.watch_bytes_s
                + steady.heartbeat_bytes_s
                + steady.renewal_bytes_s
                + steady.task_bytes_s;
            let memory = format!("{:.0} MB", steady.resident_bytes as f64 / 1e6);
            [format!("{:.2}", steady.cpu_cores), memory, format!("{:.0} kB/s", rate / 1e3)]
        });
        let phases = [self.join, self.one_leaves, self.failover, self.repair, self.all_leave];
        let text =
            |phase: Phase| format!("{:.1} s, {:.1} MB", phase.seconds, phase.bytes as f64 / 1e6);
        let sizes = [servers, workers, shards].map(|count| count.to_string());
        let phases = phases.map(|phase| phase.map(text).unwrap_or_default());
        [&sizes[..], &steady.unwrap_or_default(), &phases].concat()
    }
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    ensure!(!args.steady.is_zero(), "--steady must be longer than 0s");
    // The coordinator inherits the limit.
    downpour_node::process::raise_open_file_limit();
    let interrupt = Interrupt::on_signals()?;
    let mut reports = Vec::new();
    for &size in args.sizes.iter().take_while(|_| !interrupt.is_set()) {
        let Size { servers, workers, shards } = size;
        print_status!("measuring {servers} servers, {workers} workers and {shards} shards");
        let mut cluster = LocalCluster::start(Options {
            coordinators: 1,
            servers: 0,
            bin_dir: args.bin_dir.clone(),
            coordinator_args: COORDINATOR_ARGS.split(' ').map(Into::into).collect(),
            interrupt: interrupt.clone(),
            ..Options::default()
        })?;
        let spec =
            JobSpec { name: "bench".into(), shards, replicas: REPLICAS, min_in_sync: 1, seed: 1 };
        let shared = Arc::new(Shared::new(cluster.coordinator_addresses(), spec, workers));
        let mut run = Run {
            args,
            coordinator: &mut cluster.coordinators[0],
            shared,
            members: JoinSet::new(),
            interrupt: &interrupt,
        };
        let mut report = Report { size, ..Report::default() };
        let measured = tokio::runtime::Runtime::new()?.block_on(Box::pin(run.measure(&mut report)));
        report.peak_resident_bytes = run.memory("VmHWM:").ok();
        report.error = measured.err().map(|error| format!("{error:#}"));
        reports.push(report);
    }
    output::list(format, &reports)?;
    ensure!(!interrupt.is_set(), "interrupted");
    match reports.iter().find_map(|report| Some((report.size.workers, report.error.as_ref()?))) {
        Some((workers, error)) => bail!("the run with {workers} workers failed: {error}"),
        None => Ok(()),
    }
}

/// The measurement of one size.
struct Run<'a> {
    args: &'a Args,
    coordinator: &'a mut Process,
    shared: Arc<Shared>,
    members: JoinSet<anyhow::Result<()>>,
    interrupt: &'a Interrupt,
}

/// The counters at one moment.
struct Mark {
    at: Instant,
    cpu: Duration,
    bytes: [u64; Traffic::KINDS],
    tasks: u64,
}

impl Run<'_> {
    async fn measure(&mut self, report: &mut Report) -> anyhow::Result<()> {
        let (Size { servers, workers, .. }, shared) = (report.size, self.shared.clone());
        let mut handles = Vec::new();
        for number in 0..servers {
            handles.push(self.members.spawn(members::server(shared.clone(), number)));
        }
        self.until("starting the servers", || shared.servers_ready.load(Relaxed) == servers)
            .await?;
        // A real client follows the routes, so that the simulated ones need not keep them.
        let coordinators = Coordinators::parse(&shared.address)?.with_deadline(*self.args.timeout);
        let options =
            SessionOptions { kind: SessionKind::Evaluator, ..SessionOptions::worker("observer") };
        let observer =
            Session::open(&coordinators, &Job::Create(shared.spec.clone()), options).await?;

        let start = self.mark();
        for number in 0..workers {
            self.members.spawn(members::worker(shared.clone(), number));
        }
        self.until("the join", || shared.workers_ready.load(Relaxed) == workers).await?;
        report.join = Some(self.phase(&start));
        report.steady = Some(self.steady().await?);

        let job = observer.job();
        let extra = coordinators.open_session(job, "extra", SessionKind::Worker).await?.session;
        let extra = downpour_core::id::SessionId(extra);
        let start = self.mark();
        coordinators.close_session(job, extra).await?;
        self.until("closing a session", || observer.state().view.sessions.contains(extra)).await?;
        report.one_leaves = Some(self.until_workers_know(&observer, &start).await?);

        let state = observer.state();
        let crashed = state.view.shards[0].primary.context("shard 0 is lost")?;
        let number: usize = state.nodes[&crashed.node].name.parse()?;
        let all_routes = |test: fn(&ShardRoute, _) -> bool| {
            observer.state().view.shards.iter().all(|route| test(route, crashed))
        };
        let start = self.mark();
        handles[number].abort();
        self.until("the failover", || all_routes(|route, gone| route.primary != Some(gone)))
            .await?;
        report.failover = Some(self.until_workers_know(&observer, &start).await?);
        let start = self.mark();
        let is_repaired = |route: &ShardRoute, gone| {
            route.in_sync.len() == REPLICAS as usize && !route.in_sync.contains(&gone)
        };
        self.until("the repair", || all_routes(is_repaired)).await?;
        report.repair = Some(self.until_workers_know(&observer, &start).await?);

        let start = self.mark();
        shared.leave.send_replace(true);
        self.until("closing all sessions", || shared.workers_ready.load(Relaxed) == 0).await?;
        report.all_leave = Some(self.phase(&start));
        Ok(())
    }

    async fn steady(&mut self) -> anyhow::Result<Steady> {
        let start = self.mark();
        let duration = *self.args.steady;
        while start.at.elapsed() < duration {
            self.pause().await?;
        }
        let (end, Phase { seconds, cpu_s, .. }) = (self.mark(), self.phase(&start));
        let rate = |kind| (end.bytes[kind as usize] - start.bytes[kind as usize]) as f64 / seconds;
        Ok(Steady {
            cpu_cores: cpu_s / seconds,
            resident_bytes: self.memory("VmRSS:")?,
            tasks_s: (end.tasks - start.tasks) as f64 / seconds,
            watch_bytes_s: rate(Traffic::Watch),
            heartbeat_bytes_s: rate(Traffic::Heartbeat),
            renewal_bytes_s: rate(Traffic::Renewal),
            task_bytes_s: rate(Traffic::Task),
        })
    }

    /// Waits until every worker has the view that `observer` has now.
    async fn until_workers_know(
        &mut self,
        observer: &Session,
        start: &Mark,
    ) -> anyhow::Result<Phase> {
        let version = observer.state().view.version;
        let shared = self.shared.clone();
        let known = || shared.view_versions.iter().all(|seen| seen.load(Relaxed) >= version);
        self.until("updating the workers", known).await?;
        Ok(self.phase(start))
    }

    async fn until(&mut self, what: &str, is_done: impl Fn() -> bool) -> anyhow::Result<()> {
        let started = Instant::now();
        let timeout = self.args.timeout;
        while !is_done() {
            ensure!(started.elapsed() < *timeout, "{what} took more than {timeout}");
            self.pause().await.with_context(|| format!("during {what}"))?;
        }
        Ok(())
    }

    /// Sleeps briefly. Fails if a member or the coordinator has failed.
    async fn pause(&mut self) -> anyhow::Result<()> {
        tokio::time::sleep(POLL_INTERVAL).await;
        ensure!(!self.interrupt.is_set(), "interrupted");
        self.coordinator.check()?;
        while let Some(ended) = self.members.try_join_next() {
            match ended {
                Err(error) if error.is_cancelled() => {}
                ended => ended??,
            }
        }
        Ok(())
    }

    fn mark(&self) -> Mark {
        Mark {
            at: Instant::now(),
            cpu: self.coordinator.cpu(),
            bytes: self.shared.bytes.each_ref().map(|bytes| bytes.load(Relaxed)),
            tasks: self.shared.tasks_done.load(Relaxed),
        }
    }

    fn phase(&self, start: &Mark) -> Phase {
        let end = self.mark();
        Phase {
            seconds: (end.at - start.at).as_secs_f64(),
            cpu_s: end.cpu.saturating_sub(start.cpu).as_secs_f64(),
            bytes: end.bytes.iter().sum::<u64>() - start.bytes.iter().sum::<u64>(),
        }
    }

    /// Returns a field of the coordinator's `/proc/PID/status`, in bytes.
    fn memory(&self, field: &str) -> anyhow::Result<u64> {
        let pid = self.coordinator.pid().context("the coordinator has exited")?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let mut words = status.split_whitespace().skip_while(|word| *word != field);
        let kib = words.nth(1).with_context(|| format!("/proc/{pid}/status lacks {field}"))?;
        Ok(kib.parse::<u64>()? << 10)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_needs_three_numbers_and_a_spare_server() {
        assert_eq!("3,20,64".parse(), Ok(Size { servers: 3, workers: 20, shards: 64 }));
        for text in ["", "3,20", "3,20,64,1", "2,20,64", "3,0,64", "3,x,64"] {
            assert!(text.parse::<Size>().is_err(), "{text}");
        }
    }
}
