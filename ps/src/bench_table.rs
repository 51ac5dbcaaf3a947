//! `downpour-ps bench-table`: benchmarks the embedding table in isolation, without a network.
//!
//! The program runs each variant in a child process, so that one variant's leftover memory does not
//! affect the next. The child [fills](workload::fill) a store of 64 shards while measuring memory
//! and pauses. It then alternates between the store and a [flat array](floor::Baseline), pulling
//! and pushing the same batches, and prints the results as JSON. The parent prints the combined
//! report.
//!
//! Rates are per second of *thread CPU time*, which is less sensitive to other processes on the
//! machine.

mod baseline;
mod report;
mod stores;
mod workload;

use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context as _, bail};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, ValueEnum};
use downpour_core::model::optimizer::{Adagrad, OptimizerSpec, Sgd};

use report::{Measurement, Report};

/// Benchmark the parameter server's embedding table in isolation, without a network
#[derive(Clone, Debug, Parser)]
#[command(
    name = "downpour-ps bench-table",
    after_long_help = "\
Examples:
  downpour-ps bench-table                                   compare the production table with the baseline
  downpour-ps bench-table --dim 64 --variant all            compare all store implementations
  downpour-ps bench-table --rows 50000000 --repeats 1       measure memory and pauses of a large table
  downpour-ps bench-table -o json | jq .variants[0].lookup_share
JSON fields:
  gather_rows_s, scatter_rows_s   baseline throughput per core: prefetched reads and in-place updates of a flat array
  lookups_s, updates_s            store throughput per core; each rate is {median, min, max} over the repeats
  lookup_share, update_share      store throughput as a fraction of the baseline in the same run (medians)
  row_overhead_bytes              resident memory per row of the filled store, excluding the row's floats
  pause_max_ms, pause_p999_ms     wall-clock latency of pushing 256 new keys to one shard while the store grows to --rows
  pause_max_cpu_ms                the longest such push in CPU time, which excludes time used by other processes
  insert_ns                       mean CPU time to create a row"
)]
pub(crate) struct Args {
    /// Number of rows in the store
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1000..))]
    rows: u32,
    /// Number of floats per row
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    dim: u32,
    /// Optimizer that pushes apply
    #[arg(long, value_enum, default_value_t = Optimizer::Sgd)]
    optimizer: Optimizer,
    /// Number of distinct keys per batch, split across 64 shards
    #[arg(long, default_value_t = 10_256, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    batch: u32,
    /// Number of batches per repeat
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    batches: u32,
    /// Key distribution
    #[arg(long, value_enum, default_value_t = Ids::Uniform)]
    ids: Ids,
    /// Number of threads that share the store
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    threads: u32,
    /// Number of measurements to take the median of
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    repeats: u32,
    /// Random seed for generating batches
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Store implementation to measure
    #[arg(long, value_enum, default_value_t = Variant::Winner)]
    variant: Variant,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// Measure one variant in this process and print JSON (used internally)
    #[arg(long, hide = true)]
    child: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Optimizer {
    Sgd,
    Adagrad,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Ids {
    /// All keys are equally likely (the worst case for caches)
    Uniform,
    /// The key of rank r has a frequency proportional to about 1/r
    Zipf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    Json,
    Table,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Variant {
    /// All of the variants below
    All,
    /// `DashMap<u64, Box<[f32]>>`
    Dashmap,
    /// hashbrown over an arena of rows with inline headers, in slabs from the global allocator
    Hashbrown,
    /// Like hashbrown, with batched prefetching
    HashbrownPrefetch,
    /// hashbrown over the production arena, with batched prefetching
    HashbrownPool,
    /// The production table, without huge pages
    WinnerSmallPages,
    /// The production table
    Winner,
}

impl Variant {
    fn each(self) -> Vec<Variant> {
        let all = Variant::value_variants().iter().copied();
        if self == Variant::All { all.skip(1).collect() } else { vec![self] }
    }

    fn name(self) -> String {
        let value = self.to_possible_value().expect("no variant is hidden");
        value.get_name().to_owned()
    }
}

impl Args {
    fn optimizer(&self) -> OptimizerSpec {
        match self.optimizer {
            Optimizer::Sgd => Sgd { learning_rate: 0.1 }.into(),
            Optimizer::Adagrad => {
                let (learning_rate, epsilon, initial_accumulator) = (0.1, 1e-10, 0.0);
                Adagrad { learning_rate, epsilon, initial_accumulator }.into()
            }
        }
    }
}

/// Runs the subcommand. `arguments` are the process arguments that follow the subcommand's name.
#[must_use]
pub fn main(arguments: impl Iterator<Item = std::ffi::OsString>) -> ExitCode {
    let name = std::ffi::OsString::from("downpour-ps bench-table");
    let matches = Args::command().get_matches_from(std::iter::once(name).chain(arguments));
    let run =
        Args::from_arg_matches(&matches).map_err(anyhow::Error::from).and_then(|args| run(&args));
    match run {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("downpour-ps bench-table: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> anyhow::Result<()> {
    if args.batch > args.rows / 2 {
        bail!(
            "--batch {} needs at least twice as many rows; raise --rows or lower --batch",
            args.batch
        );
    }
    if args.child {
        println!("{}", serde_json::to_string(&workload::measure(args)?)?);
        return Ok(());
    }
    let variants = args.variant.each().into_iter().map(|variant| measure_in_child(args, variant));
    let report = Report::new(args, variants.collect::<Result<_, _>>()?);
    match args.output {
        Output::Json => println!("{}", serde_json::to_string(&report)?),
        Output::Table => print!("{report}"),
    }
    Ok(())
}

fn measure_in_child(args: &Args, variant: Variant) -> anyhow::Result<Measurement> {
    eprintln!("bench-table: {} ...", variant.name());
    let executable = std::env::current_exe().context("cannot find the current executable")?;
    let numbers = [
        ("--rows", u64::from(args.rows)),
        ("--dim", args.dim.into()),
        ("--batch", args.batch.into()),
        ("--batches", args.batches.into()),
        ("--threads", args.threads.into()),
        ("--repeats", args.repeats.into()),
        ("--seed", args.seed),
    ];
    let mut child = Command::new(executable);
    child.args(["bench-table", "--child", "--variant", &variant.name()]);
    child.args(["--optimizer", if args.optimizer == Optimizer::Sgd { "sgd" } else { "adagrad" }]);
    child.args(["--ids", if args.ids == Ids::Uniform { "uniform" } else { "zipf" }]);
    for (flag, number) in numbers {
        child.arg(flag).arg(number.to_string());
    }
    let output = child
        .stderr(Stdio::inherit())
        .output()
        .context("cannot start the benchmark child process")?;
    if !output.status.success() {
        bail!("{}: {}", variant.name(), output.status);
    }
    serde_json::from_slice(&output.stdout)
        .context("cannot parse the output of the benchmark child process")
}
