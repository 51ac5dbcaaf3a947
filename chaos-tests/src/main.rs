//! `downpour-chaos`: runs one scenario against a cluster of real processes on loopback and reports
//! what the clients observed.

#![forbid(unsafe_code)]

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, ValueEnum};
use downpour_chaos_tests::faults::Scenario;
use downpour_chaos_tests::report::ScaleReport;
use downpour_chaos_tests::scenario::{Options, run};
use downpour_chaos_tests::workers;
use downpour_local::Interrupt;
use serde::Serialize;

/// Each push makes many small allocations, several per shard, which mimalloc makes much cheaper.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Inject faults into a local cluster of 3 coordinators and 3 servers (2 replicas per shard) under
/// continuous load, then count lost and duplicated pushes.
///
/// Exits with 0 if no push was lost or applied twice, no primary epoch decreased, at most 1% of the
/// pushes have an unknown outcome and, in a release build, the performance targets were met. Some
/// scenarios check more. kill-coordinator and scale: no client saw an error. mixed, from 600
/// seconds on: enough events occurred. mixed-disks: also, rows were on disk and servers noticed the
/// faults there. hot: the load was spread. workers: every sample was trained, only in-flight
/// samples were retrained, and model quality is unchanged. Exits with 1 if a check fails or the
/// cluster does not recover in time. Failed checks are printed to stderr.
#[derive(Parser)]
#[command(after_help = "\
Examples:
  downpour-chaos --scenario kill-coordinator --seconds 120 -o json
  downpour-chaos --scenario mixed --seconds 600 --seed 7
  downpour-chaos --scenario mixed-disks --seconds 600
  downpour-chaos --tls --seconds 600
  downpour-chaos --scenario scale --faults mixed --mib 256 --seconds 300 -o json
  downpour-chaos --scenario hot -o json            8 of 64 shards, on one of 4 servers, get 60% of the rows
  downpour-chaos --scenario workers -o json        3 of 6 workers are killed mid-epoch, and 2 join
The same seed produces the same faults in the same order. Progress is printed to stderr. Faults that fill a disk are
skipped without permission to mount. Logs are kept if the run fails.")]
struct Args {
    /// Scenario to run
    #[arg(long, value_enum, default_value = "mixed")]
    scenario: Scenario,
    /// Use mutual TLS, with certificates that are renewed every 5 seconds and expire after 30
    #[arg(long)]
    tls: bool,
    /// How long the clients push, in seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Seed of the fault schedule (default: random, printed to stderr)
    #[arg(long)]
    seed: Option<u64>,
    /// Initial size of the job in the `scale` scenario, in MiB
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// Rows (of 60 floats) that each push updates in the `scale` scenario, in addition to one float
    /// per shard
    #[arg(long, value_name = "ROWS", default_value_t = 1024, value_parser = clap::value_parser!(u64).range(..=65_536))]
    push_rows: u64,
    /// Inject the faults of this scenario during `scale`, which then repeats until --seconds have
    /// elapsed
    #[arg(long, value_enum, value_name = "SCENARIO")]
    faults: Option<Scenario>,
    /// How long no shard may move at the end of the `hot` scenario, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    quiet: u64,
    /// Number of training samples in the `workers` scenario
    #[arg(long, default_value_t = 400_000, value_parser = clap::value_parser!(u64).range(10_000..=100_000_000))]
    rows: u64,
    /// Number of runs with faults in the `workers` scenario, each with its own seed, after one
    /// baseline run
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    runs: u64,
    /// Number of clients that push from the start
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=64))]
    clients: u64,
    /// Output format of the report
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

#[derive(Clone, Copy, ValueEnum)]
enum Output {
    Table,
    Json,
}

fn main() -> ExitCode {
    run_scenario(&Args::parse()).unwrap_or_else(|error| {
        eprintln!("downpour-chaos: {error:#}");
        ExitCode::FAILURE
    })
}

fn run_scenario(args: &Args) -> Result<ExitCode> {
    let seed = args.seed.unwrap_or_else(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        now.map_or(0, |since| u64::from(since.subsec_nanos()))
    });
    eprintln!("seed {seed}");
    let interrupt = Interrupt::on_signals().context("install signal handlers")?;
    let fault_free = [Scenario::Scale, Scenario::Hot, Scenario::Workers];
    ensure!(
        !(args.tls && fault_free.contains(&args.scenario)),
        "--tls cannot be combined with the scenarios scale, hot and workers"
    );
    if args.scenario == Scenario::Workers {
        let sizes = workers::Sizes { rows: args.rows, ..workers::Sizes::default() };
        let report = workers::run(sizes, seed, args.runs, &interrupt)?;
        report.violations().iter().for_each(|violations| eprintln!("{violations}"));
        return print(args.output, &report, report.passed());
    }
    ensure!(
        args.faults.is_none() || args.scenario == Scenario::Scale,
        "--faults requires --scenario scale"
    );
    ensure!(
        args.faults.is_none_or(|faults| !fault_free.contains(&faults)),
        "--faults cannot be scale, hot or workers: these scenarios have no fault schedule"
    );
    let options = Options {
        duration: Duration::from_secs(args.seconds),
        seed,
        clients: args.clients,
        bytes: args.mib << 20,
        push_rows: args.push_rows,
        faults: args.faults,
        quiet: Duration::from_secs(args.quiet),
        tls: args.tls,
        interrupt,
    };
    let report = run(args.scenario, &options)?;
    let mut violations = report.violations();
    let scale = report.scale.iter().filter(|_| args.faults.is_none());
    violations.extend(scale.flat_map(ScaleReport::violations));
    violations
        .iter()
        .chain(&report.missed_targets())
        .for_each(|violations| eprintln!("{violations}"));
    print(args.output, &report, violations.is_empty() && report.met_targets())
}

fn print(output: Output, report: &impl Serialize, passed: bool) -> Result<ExitCode> {
    match output {
        Output::Json => println!("{}", serde_json::to_string(&report)?),
        Output::Table => print_table(report)?,
    }
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print_table(report: &impl Serialize) -> Result<()> {
    let serde_json::Value::Object(fields) = serde_json::to_value(report)? else {
        unreachable!("a report serializes to a JSON object");
    };
    for (name, value) in fields {
        println!("{name:20} {value}");
    }
    Ok(())
}
