//! `psctl local`: runs a cluster on this machine and optionally trains on it.
//!
//! [`plan`] parses the worker arguments and [`LocalCluster::start`] starts the servers. [`train`]
//! then starts the workers and shows their [`progress`] until all have exited. A final process
//! evaluates the model, and [`report`] prints the results. A crash or Ctrl-C stops every process.
//! During the run, `psctl scale ps` can change the number of servers through [`Control`].
//! A command other than `train` or `evaluate` is a user's [`program`].

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use downpour_client::Coordinators;
use downpour_local::control::Control;
use downpour_local::{Error, Interrupt, LocalCluster, Options, Process, stop_all};
use downpour_proto::access::Role;
use downpour_proto::status::{Cluster, Node};
use serde::Serialize;

use crate::output::{self, Format, plural};

mod evaluate;
mod messages;
mod metrics;
mod plan;
mod program;
mod progress;
mod report;
mod validations;

use evaluate::CheckpointEvaluation;
use messages::Messages;
use plan::Plan;
use program::UserProgram;
use progress::Progress;
use report::{Evaluation, Report};
use validations::Validations;

/// Interval between checks of the processes and their progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for fetching the cluster state from the coordinators.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time a process gets to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Exit status of a worker that `psctl worker evict` has evicted.
const EVICTED: i32 = 76;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
If the command after `--` is `train` or `evaluate`, it is passed to `downpour-worker`. psctl \
adds the coordinator addresses, the worker index and the output directory. With --test FILE, the \
model is evaluated once, after all workers have finished.

Any other command is your own program, such as a Python script. psctl runs one copy per worker, \
shows its output and sets these variables:
  DOWNPOUR_COORDINATORS, DOWNPOUR_LOCAL    the cluster's addresses and its directory
  DOWNPOUR_WORKER, RANK, LOCAL_RANK        the worker's index, from 0
  DOWNPOUR_WORKERS, WORLD_SIZE, LOCAL_WORLD_SIZE
                                           the number of workers
  DOWNPOUR_TLS_DIR                         a worker's certificate, with --tls
  DOWNPOUR_REPLICAS                        --replicas, the default for new jobs
  MASTER_ADDR, MASTER_PORT                 a free loopback port for torch.distributed
  OMP_NUM_THREADS                          cores per worker, unless it is already set
  PYTHONUNBUFFERED                         1
A copy that is killed by a signal is restarted. A copy that exits with a nonzero status stops \
the run, except with status 76, which means that it was evicted.

Examples:
  psctl local --workers 4 -- python train.py --epochs 3
  psctl local --workers 2 --max-restarts 0 -- python train_ddp.py
  psctl local -- train --model deepfm --schema s.toml --train t.parquet --test e.parquet
  psctl local --servers 4 --workers 4 --dir run1 -- train --config run.toml
  psctl local -- evaluate --checkpoint /tmp/checkpoints --data e.parquet
  psctl local  # print the cluster's addresses and run until Ctrl-C
  psctl local -o json > cluster.json

psctl prints the address of the cluster's dashboard, which runs on a free loopback port.

To change the number of servers while the cluster runs, use `psctl scale ps COUNT --dir DIR` in another terminal.")]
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
    #[arg(long, value_name = "COUNT", default_value_t = 3)]
    pub(crate) max_restarts: u32,
    /// Worker command and its arguments: `train`, `evaluate` or your own program
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
}

pub(crate) fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let evaluation = CheckpointEvaluation::parse(&args.command)?;
    let program = UserProgram::parse(&args)?;
    let trains = args.command.first().is_some_and(|verb| verb == "train");
    let plan = trains.then(|| Plan::new(&args)).transpose()?;
    if trains {
        Plan::check_options(&args)?;
    }
    let started = Instant::now();
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    let options = Options {
        coordinators: args.coordinators.into(),
        servers: args.servers.into(),
        bin_dir: args.bin_dir.clone(),
        dir: args.dir.clone(),
        dashboard: true,
        ready_timeout: args.ready_timeout,
        tls: args.tls,
        interrupt: interrupt.clone(),
        ..Options::default()
    };
    let coordinators = plural(args.coordinators, "coordinator");
    print_status!("starting {coordinators} and {}", plural(args.servers, "server"));
    if let Some(warning) = plan.as_ref().and_then(|plan| plan.replica_warning.as_ref()) {
        print_status!("{warning}");
    }
    let mut cluster = LocalCluster::start(options)?;
    cluster.install_credentials()?;
    cluster.dashboard.iter().for_each(|url| print_status!("dashboard: {url}"));
    let mut control = Control::open(&cluster, args.ready_timeout)?;
    let keeps_dir = args.keep || args.dir.is_some();
    let result = if let Some(plan) = &plan {
        train_and_report(&mut cluster, &mut control, (plan, keeps_dir), started, &interrupt, format)
    } else if let Some(evaluation) = evaluation {
        evaluation.run(&mut cluster, &mut control, &interrupt, format)
    } else if let Some(program) = program {
        program.run(&mut cluster, &mut control, &interrupt)
    } else {
        idle(&mut cluster, &mut control, &interrupt, format)
    };
    // Stop accepting scale requests, so that no more processes start.
    drop(control);
    // Keep the logs after an error, but not after an interrupt.
    let failed = result
        .as_ref()
        .is_err_and(|error| !matches!(error.downcast_ref(), Some(Error::Interrupted)));
    if keeps_dir || failed {
        cluster.keep_dir();
        print_status!("logs and metrics are in {}", cluster.dir().display());
    }
    for error in cluster.stop(STOP_TIMEOUT) {
        print_status!("psctl: {error}");
    }
    result
}

/// Trains, evaluates and prints the report.
fn train_and_report(
    cluster: &mut LocalCluster,
    control: &mut Control,
    (plan, keeps_dir): (&Plan, bool),
    started: Instant,
    interrupt: &Interrupt,
    format: Format,
) -> anyhow::Result<()> {
    print_status!("cluster directory: {}", cluster.dir().display());
    let mut messages = Messages::default();
    let trained = train(cluster, control, plan, &mut messages, interrupt)?;
    let evaluation = plan.evaluation.as_ref();
    let evaluation = evaluation
        .map(|args| evaluate(cluster, control, args, &mut messages, interrupt))
        .transpose()?;
    let wall = started.elapsed();
    let state = poll(&cluster.coordinator_addresses());
    let job = state.and_then(|state| state.jobs.into_iter().find(|job| job.name == plan.job));
    let mode = job.as_ref().map(|job| job.consistency.clone());
    let mut report = Report::new(plan, mode, cluster.servers.len(), &trained, evaluation, wall);
    report.warnings = messages.into_warnings();
    if let Some(job) = job {
        report.add_model(job, Some(cluster.dir()).filter(|_| !keeps_dir));
    }
    report::print(format, &report)
}

/// Totals of a training run.
struct TrainingTotals {
    samples: u64,
    wall: Duration,
    /// CPU time of all processes.
    cpu: Duration,
    validations: Vec<serde_json::Value>,
    /// The mean staleness in steps, and the mean pipeline depth in effect.
    staleness: Option<(f64, f64)>,
}

fn train(
    cluster: &mut LocalCluster,
    control: &mut Control,
    plan: &Plan,
    messages: &mut Messages,
    interrupt: &Interrupt,
) -> anyhow::Result<TrainingTotals> {
    let started = Instant::now();
    let cpu_before = cluster.cpu();
    let mut workers = Vec::new();
    let mut progress = Progress::new();
    let mut validations = Validations::default();
    for index in 0..plan.workers {
        let out = cluster.subdir(&format!("workers/{index}"))?;
        let args = plan.worker_args(&cluster.coordinator_addresses(), index, &out);
        let name = format!("worker-{index}");
        let worker = cluster.run(&name, plan::BINARY, args)?;
        progress.add(&name, out.join("metrics.jsonl"));
        messages.add(&name, worker.log().to_owned());
        validations.add(out.join("evaluations.jsonl"));
        workers.push(worker);
    }
    let mut evicted = 0;
    let result = watch(cluster, control, &mut workers, interrupt, |workers| {
        for worker in workers {
            evicted += usize::from(check_evicted(worker)?);
        }
        progress.print(&[messages.read_new(), validations.read_new()].concat());
        progress.show();
        Ok(())
    });
    progress.print(&[messages.read_new(), validations.read_new()].concat());
    progress.finish();
    if let Err(error) = result {
        // Stop the workers first: without servers they would block.
        for stop_error in stop_all(workers.iter_mut(), STOP_TIMEOUT) {
            print_status!("psctl: {stop_error}");
        }
        return Err(error.into());
    }
    // Any worker that exited normally has seen all tasks complete.
    anyhow::ensure!(evicted < workers.len(), "training is incomplete: every worker was evicted");
    let cpu = cluster.cpu() - cpu_before + workers.iter().map(Process::cpu).sum::<Duration>();
    Ok(TrainingTotals {
        samples: progress.samples(),
        validations: validations.into_results(),
        wall: started.elapsed(),
        cpu,
        staleness: progress.staleness(),
    })
}

/// Like [`Process::check`], but an eviction is not a crash, because other workers take over the
/// tasks. Returns true once per evicted worker.
fn check_evicted(worker: &mut Process) -> Result<bool, Error> {
    match worker.check() {
        Err(Error::Crashed { status, .. }) if status.code() == Some(EVICTED) => {
            print_status!("{} was evicted and has exited", worker.name());
            // Clear the exit status, so that later checks do not report a crash.
            worker.stop(Duration::ZERO).map(|()| true)
        }
        checked => checked.map(|()| false),
    }
}

fn evaluate(
    cluster: &mut LocalCluster,
    control: &mut Control,
    args: &[String],
    messages: &mut Messages,
    interrupt: &Interrupt,
) -> anyhow::Result<Evaluation> {
    let path = cluster.dir().join("report.json");
    let args = plan::evaluate_args(args, &cluster.coordinator_addresses(), &path);
    run_evaluator(cluster, control, args, messages, interrupt)?;
    read_evaluation(&path)
}

/// Runs `downpour-worker` with the arguments of an evaluation, and shows its warnings.
fn run_evaluator(
    cluster: &mut LocalCluster,
    control: &mut Control,
    args: Vec<String>,
    messages: &mut Messages,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    print_status!("evaluating");
    let mut process = [cluster.run("evaluate", plan::BINARY, args)?];
    messages.add("evaluate", process[0].log().to_owned());
    Ok(watch(cluster, control, &mut process, interrupt, |process| {
        let checked = process.iter_mut().try_for_each(Process::check);
        messages.read_new().iter().for_each(|line| print_status!("{line}"));
        checked
    })?)
}

fn read_evaluation(path: &Path) -> anyhow::Result<Evaluation> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("cannot parse {}", path.display()))
}

/// Waits until all `processes` have exited. Fails as soon as the callback that checks them fails or
/// a cluster process crashes.
fn watch(
    cluster: &mut LocalCluster,
    control: &mut Control,
    processes: &mut [Process],
    interrupt: &Interrupt,
    mut poll: impl FnMut(&mut [Process]) -> Result<(), Error>,
) -> Result<(), Error> {
    while !processes.is_empty() {
        supervise(cluster, control)?;
        poll(processes)?;
        if !processes.iter().any(Process::is_running) {
            break;
        }
        if interrupt.is_set() {
            return Err(Error::Interrupted);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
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
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let poll =
        async { Coordinators::parse(coordinators)?.with_deadline(QUERY_TIMEOUT).cluster().await };
    runtime.block_on(poll).ok().map(Into::into)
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
            let tls = addresses.tls_dir.map(|dir| format!(" DOWNPOUR_TLS_DIR={}", dir.display()));
            let tls = tls.unwrap_or_default();
            output::line(&format!(
                "\nexport DOWNPOUR_COORDINATORS={} DOWNPOUR_LOCAL={}{tls}",
                cluster.coordinator_addresses(),
                cluster.dir().display()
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
