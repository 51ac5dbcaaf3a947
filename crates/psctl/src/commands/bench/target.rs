//! Selects the cluster to benchmark, and starts one if needed.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use downpour_client::Coordinators;
use downpour_local::{Error, Interrupt, LocalCluster, Options, Process};
use downpour_probe::bench::{Cluster, JobOptions};

use crate::cli::addresses;
use crate::commands::job::delete;
use crate::output::plural;

/// Time a process gets to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The cluster to benchmark: a running one, or one to start on this machine.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Target {
    #[command(flatten)]
    source: ClusterSource,
    /// Number of servers, with --local [default: the value of --replicas]
    #[arg(
        long,
        value_name = "COUNT",
        value_parser = clap::value_parser!(u16).range(1..=64),
        conflicts_with = "coordinators"
    )]
    servers: Option<u16>,
    /// Directory with the Downpour binaries, with --local [default: the directory of this program]
    #[arg(long, value_name = "DIR", conflicts_with = "coordinators")]
    bin_dir: Option<PathBuf>,
    /// Use mutual TLS, with --local
    #[arg(long, conflicts_with = "coordinators")]
    tls: bool,
    /// Number of shards
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    shards: u32,
    /// Replicas per shard, including the primary
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=3))]
    replicas: u32,
    /// Transport for pulls and pushes
    #[arg(long, value_name = "NAME", default_value = "framed", value_parser = ["framed", "grpc"])]
    transport: String,
}

#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct ClusterSource {
    /// Start a temporary cluster with one coordinator on this machine
    #[arg(long)]
    local: bool,
    /// Use a running cluster; the benchmark job is deleted afterwards
    #[arg(long, value_name = "HOST:PORT,...", value_parser = addresses)]
    coordinators: Option<String>,
}

impl Target {
    /// Runs `measure` on the cluster. A cluster that was started for the run is stopped afterwards.
    pub(super) fn with_cluster<T>(
        &self,
        interrupt: &Interrupt,
        measure: impl FnOnce(&mut ClusterUnderTest) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let started =
            self.source.coordinators.is_none().then(|| self.start(interrupt)).transpose()?;
        started.iter().try_for_each(LocalCluster::install_credentials)?;
        let coordinators = self.source.coordinators.clone();
        let coordinators = coordinators
            .or_else(|| started.as_ref().map(LocalCluster::coordinator_addresses))
            .unwrap_or_default();
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let name = format!("bench-{}-{}", unix_time.as_millis(), std::process::id());
        let mut under_test = ClusterUnderTest {
            job: JobOptions {
                coordinators,
                name,
                shards: self.shards,
                replicas: self.replicas,
                transport: self.transport.clone(),
            },
            started,
            interrupt: interrupt.clone(),
        };
        let result = measure(&mut under_test);
        if under_test.started.is_none() {
            // The benchmark deletes its own job, unless it failed or was interrupted.
            return delete::with_cleanup(result, remove(&under_test.job));
        }
        if let Some(mut cluster) = under_test.started {
            let failed = result
                .as_ref()
                .is_err_and(|error| !matches!(error.downcast_ref(), Some(Error::Interrupted)));
            if failed {
                cluster.keep_dir();
                print_status!("server logs are in {}", cluster.log_dir().display());
            }
            cluster.stop(STOP_TIMEOUT).iter().for_each(|error| print_status!("{error}"));
        }
        result
    }

    fn start(&self, interrupt: &Interrupt) -> Result<LocalCluster, Error> {
        let servers = self.servers.map_or(self.replicas as usize, usize::from);
        print_status!("starting 1 coordinator and {}", plural(servers, "server"));
        LocalCluster::start(Options {
            coordinators: 1,
            servers,
            bin_dir: self.bin_dir.clone(),
            tls: self.tls,
            interrupt: interrupt.clone(),
            ..Options::default()
        })
    }
}

/// Deletes the benchmark job from a cluster that keeps running.
fn remove(job: &JobOptions) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        delete::if_exists(&Coordinators::parse(&job.coordinators)?, &job.name).await
    })
}

/// The cluster under test.
pub(super) struct ClusterUnderTest {
    job: JobOptions,
    started: Option<LocalCluster>,
    interrupt: Interrupt,
}

impl ClusterUnderTest {
    /// Returns the number of servers, if this command started the cluster.
    pub(super) fn servers(&self) -> Option<usize> {
        self.started.as_ref().map(|cluster| cluster.servers.len())
    }
}

impl Cluster for ClusterUnderTest {
    fn job(&self) -> JobOptions {
        self.job.clone()
    }

    fn worker_command(&self) -> anyhow::Result<(PathBuf, Vec<OsString>)> {
        let (program, mut args) = downpour_local::own_command("psctl")?;
        args.extend(["bench", "child"].map(OsString::from));
        Ok((program, args))
    }

    fn check(&mut self) -> anyhow::Result<()> {
        if let Some(cluster) = &mut self.started {
            cluster.check()?;
        }
        if self.interrupt.is_set() { Err(Error::Interrupted.into()) } else { Ok(()) }
    }

    fn cpu_s(&self) -> Option<f64> {
        let cluster = self.started.as_ref()?;
        Some(cluster.servers.iter().map(Process::cpu).sum::<Duration>().as_secs_f64())
    }
}
