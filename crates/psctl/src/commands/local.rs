//! `psctl local`: runs a cluster on this machine and optionally trains on it.
//!
//! [`LocalCluster::start`] starts the servers. One copy of a [`program`] then runs per worker,
//! while [`display`] shows their progress. For `train` and `evaluate`, that program is
//! `downpour-worker`, and psctl prints a [`report`] at the end. A crash or Ctrl-C stops every
//! process. During the run, `psctl scale ps` can change the number of servers through [`Control`].

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use downpour_client::Coordinators;
use downpour_local::control::Control;
use downpour_local::workers::{WorkerFiles, replica_warning};
use downpour_local::{Error, Interrupt, LocalCluster, Options, Process};
use downpour_proto::access::Role;
use downpour_proto::status::{Cluster, Node};
use serde::Serialize;

use crate::output::{self, Format, plural};

pub(super) mod display;
pub(super) mod final_save;
pub(super) mod limits;
mod metrics;
pub(super) mod program;
mod report;

use final_save::FinalSave;
use limits::LimitArgs;
use program::{Cost, Kind, Placement, Program};
use report::Report;

/// Interval between checks of the processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for fetching the cluster state from the coordinators.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time a process gets to exit after SIGTERM.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command after `--` is your own program, such as a Python script, or the `train` or \
`evaluate` command of `downpour-worker`. With `train --test FILE`, the model is evaluated once, \
after all workers have finished.

psctl runs one copy of the program per worker, shows its output and the job's progress, and sets \
these variables:
  DOWNPOUR_COORDINATORS, DOWNPOUR_LOCAL    the cluster's addresses and its directory
  DOWNPOUR_WORKER, RANK, LOCAL_RANK        the worker's index, from 0
  DOWNPOUR_WORKERS, WORLD_SIZE, LOCAL_WORLD_SIZE
                                           the number of workers
  DOWNPOUR_SERVERS                         --servers
  DOWNPOUR_TLS_DIR                         a worker's certificate, with --tls
  DOWNPOUR_REPLICAS                        --replicas, the default for new jobs
  DOWNPOUR_RESTARTED                       1 after a restart of the worker
  MASTER_ADDR, MASTER_PORT                 a free loopback port for torch.distributed
  OMP_NUM_THREADS                          cores per worker, unless it is already set
  PYTHONUNBUFFERED                         1
A copy of your own program that is killed by a signal is restarted. A copy that exits with a nonzero status stops \
the run, except with status 76, which means that it was evicted.

Examples:
  psctl local --workers 4 -- python train.py --epochs 3
  psctl local --workers 2 --max-restarts 0 -- python train_ddp.py
  psctl local --disk /mnt/ssd --server-memory 8GiB -- python train.py
  psctl local -- train --model deepfm --schema s.toml --train t.parquet --test e.parquet
  psctl local --servers 4 --workers 4 --dir run1 -- train --config run.toml
  psctl local -- evaluate --checkpoint /tmp/checkpoints --data e.parquet
  psctl local  # print the cluster's addresses and run until Ctrl-C
  psctl local -o json > cluster.json

psctl prints the address of the cluster's dashboard, which runs on a free loopback port.

To change the number of servers while the cluster runs, use `psctl scale ps COUNT --dir DIR` in another terminal. \
A new server gets the same limits on memory and disk as each of the others.")]
pub(crate) struct Args {
    /// Number of coordinators
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=5))]
    pub(crate) coordinators: u16,
    /// Number of parameter servers
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) servers: u16,
    /// Number of workers
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) workers: u16,
    /// Replicas per shard, including the primary; reduced to --servers if that is lower
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=3))]
    pub(crate) replicas: u16,
    #[command(flatten)]
    limits: LimitArgs,
    /// Directory for logs, metrics and data, kept after exit; must be empty or not exist [default:
    /// a temporary directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Use mutual TLS, with a new CA in the cluster's directory
    #[arg(long)]
    pub(crate) tls: bool,
    /// Keep the temporary directory after exit
    #[arg(long)]
    pub(crate) keep: bool,
    /// Directory with the Downpour binaries [default: the directory of psctl]
    #[arg(long, value_name = "DIR")]
    pub(crate) bin_dir: Option<PathBuf>,
    /// Dataset name for the report [default: the name of the training data's directory]
    #[arg(long, value_name = "NAME")]
    pub(crate) dataset: Option<String>,
    /// How long to wait for each process to become ready
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    pub(crate) ready_timeout: Duration,
    /// How many times to restart each copy of your own program after a signal kills it
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    pub(crate) max_restarts: u32,
    /// Worker command and its arguments: `train`, `evaluate` or your own program
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
}

impl Args {
    fn keeps_dir(&self) -> bool {
        self.keep || self.dir.is_some()
    }
}

pub(crate) fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let program = Program::find(&args)?;
    let limits = limits::divide(args.limits.requested()?, args.servers.into())?;
    let started = Instant::now();
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    let options = Options {
        coordinators: args.coordinators.into(),
        servers: args.servers.into(),
        bin_dir: args.bin_dir.clone(),
        dir: args.dir.clone(),
        server_args: limits.server_args(),
        dashboard: true,
        ready_timeout: args.ready_timeout,
        tls: args.tls,
        supervised: program.is_some(),
        interrupt: interrupt.clone(),
        ..Options::default()
    };
    let coordinators = plural(args.coordinators, "coordinator");
    print_status!("starting {coordinators} and {}", plural(args.servers, "server"));
    let trains = program.as_ref().is_some_and(|program| program.kind != Kind::Evaluate);
    if trains && let Some(warning) = replica_warning(args.replicas.into(), args.servers) {
        print_status!("{warning}");
    }
    let mut cluster = LocalCluster::start(options)?;
    cluster.install_credentials()?;
    cluster.dashboard.iter().for_each(|url| print_status!("dashboard: {url}"));
    let mut control = Control::open(&cluster, args.ready_timeout)?;
    let mut final_save = FinalSave::default();
    let result = match &program {
        Some(program) => run_workers(
            &args,
            &mut cluster,
            &mut control,
            program,
            &interrupt,
            &mut final_save,
            format,
        )
        .and_then(|cost| match program.kind {
            Kind::Train => Report::new(&args, &cluster, &cost, started.elapsed())?.print(format),
            Kind::Evaluate => report::print_evaluation(&cluster, format),
            Kind::User => Ok(()),
        }),
        None => idle(&mut cluster, &mut control, &interrupt, format),
    };
    // Stop accepting scale requests, so that no more processes start.
    drop(control);
    // Keep the logs after an error, but not after an interrupt.
    let failed = result
        .as_ref()
        .is_err_and(|error| !matches!(error.downcast_ref(), Some(Error::Interrupted)));
    let mut is_unsaved = false;
    if program.is_some() && interrupt.is_set() {
        final_save.run(&mut cluster);
        is_unsaved = final_save
            .confirm(&cluster)
            .inspect_err(|loss| print_status!("psctl: {loss}"))
            .is_err();
    }
    if args.keeps_dir() || failed || is_unsaved {
        cluster.keep_dir();
        print_status!("logs and metrics are in {}", cluster.dir().display());
    }
    for error in cluster.stop(STOP_TIMEOUT) {
        print_status!("psctl: {error}");
    }
    result
}

/// Runs the workers and shows their progress.
fn run_workers(
    args: &Args,
    cluster: &mut LocalCluster,
    control: &mut Control,
    program: &Program,
    interrupt: &Interrupt,
    final_save: &mut FinalSave,
    format: Format,
) -> anyhow::Result<Cost> {
    print_status!("cluster directory: {}", cluster.dir().display());
    let files = WorkerFiles::new(cluster.dir());
    let recorded = || report::validations(&files, program.workers);
    let coordinators = cluster.coordinator_addresses();
    let master = ("127.0.0.1".into(), downpour_local::free_port()?);
    let placement = Placement {
        node: 0,
        nodes: 1,
        servers: args.servers,
        replicas: args.replicas,
        master,
        resumes: false,
    };
    let run = || {
        program.run(cluster, &placement, interrupt, |cluster| {
            if interrupt.is_set() {
                final_save.announce(cluster);
            }
            supervise(cluster, control)
        })
    };
    let (cost, finished) = display::during(&coordinators, format, &recorded, run)??;
    anyhow::ensure!(finished > 0, "training is incomplete: every worker was evicted");
    Ok(cost)
}

/// Serves pending scale requests and drops processes that were removed or drained. Fails if any
/// other process has exited.
fn supervise(cluster: &mut LocalCluster, control: &mut Control) -> Result<(), Error> {
    control.serve(cluster).iter().for_each(|message| print_status!("{message}"));
    let forgotten = cluster.check_and_prune(is_member, is_empty_server)?;
    forgotten.iter().for_each(|message| print_status!("{message}"));
    Ok(())
}

/// Returns true if the coordinators at `others` list `address` as a member. If they do not respond,
/// assumes that it is one.
fn is_member(others: &str, address: &str) -> bool {
    let is_member =
        |cluster: Cluster| cluster.coordinators.iter().any(|member| member.address == address);
    poll(others).is_none_or(is_member)
}

/// Returns true if the server `name` hosts no replicas. If the coordinators do not respond, assumes
/// that it hosts some.
fn is_empty_server(coordinators: &str, name: &str) -> bool {
    let hosts_replicas = |node: &Node| node.name == name && node.primaries + node.backups > 0;
    poll(coordinators).is_some_and(|cluster| !cluster.nodes.iter().any(hosts_replicas))
}

fn poll(coordinators: &str) -> Option<Cluster> {
    query(coordinators, QUERY_TIMEOUT).map(Into::into)
}

fn query(coordinators: &str, timeout: Duration) -> Option<downpour_proto::v1::GetClusterResponse> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let poll = async { Coordinators::parse(coordinators)?.with_deadline(timeout).cluster().await };
    runtime.block_on(poll).ok()
}

/// The JSON output for a cluster that runs without a training command.
#[derive(Serialize)]
struct Addresses {
    dir: PathBuf,
    /// An operator's credentials, with `--tls`.
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_dir: Option<PathBuf>,
    dashboard: Option<String>,
    coordinators: Vec<Address>,
    servers: Vec<Address>,
}

#[derive(Serialize)]
struct Address {
    name: String,
    address: String,
    http: String,
    pid: Option<u32>,
    log: PathBuf,
}

impl From<&Process> for Address {
    fn from(process: &Process) -> Self {
        Self {
            name: process.name().to_owned(),
            address: process.address().to_owned(),
            http: process.http().to_owned(),
            pid: process.pid(),
            log: process.log().to_owned(),
        }
    }
}

/// Prints the cluster's addresses and keeps it running until interrupted.
fn idle(
    cluster: &mut LocalCluster,
    control: &mut Control,
    interrupt: &Interrupt,
    format: Format,
) -> anyhow::Result<()> {
    let addresses = Addresses {
        dir: cluster.dir().to_owned(),
        tls_dir: cluster.tls_dir(Role::Operator),
        dashboard: cluster.dashboard.clone(),
        coordinators: cluster.coordinators.iter().map(Address::from).collect(),
        servers: cluster.servers.iter().map(Address::from).collect(),
    };
    match format {
        Format::Json => output::json(&addresses)?,
        Format::Table => {
            let processes = addresses.coordinators.iter().chain(&addresses.servers);
            let rows = processes.map(|process| {
                let Address { name, address, http, pid, log } = process;
                let pid = pid.map(|pid| pid.to_string()).unwrap_or_default();
                vec![name.clone(), address.clone(), http.clone(), pid, log.display().to_string()]
            });
            output::line(&output::table(&["NAME", "ADDRESS", "HTTP", ">PID", "LOG"], rows))?;
            let tls = addresses.tls_dir.map(|dir| downpour_platform::shell_word(dir.display()));
            let tls = tls.map(|dir| format!(" DOWNPOUR_TLS_DIR={dir}"));
            let tls = tls.unwrap_or_default();
            output::line(&format!(
                "\nexport DOWNPOUR_COORDINATORS={} DOWNPOUR_LOCAL={}{tls}",
                cluster.coordinator_addresses(),
                downpour_platform::shell_word(cluster.dir().display())
            ))?;
        }
    }
    print_status!("the cluster is running; press Ctrl-C to stop it");
    while !interrupt.is_set() {
        supervise(cluster, control)?;
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
