//! `downpour-bench table`: benchmarks the server's embedding table in isolation, without a network.
//!
//! The benchmark fills a store of 64 shards while measuring memory and pauses. It then alternates
//! between the store and a [flat array](baseline::Baseline), pulling and pushing the same batches.
//!
//! Rates are per second of *thread CPU time*, which is less sensitive to other processes on the
//! machine.

mod baseline;
mod report;
mod store;
mod workload;

use anyhow::ensure;
use clap::ValueEnum;
use downpour_core::model::optimizer::{Adagrad, OptimizerSpec, Sgd};
use downpour_psctl::output::{self, Format};

use report::Report;

/// Benchmark the parameter server's embedding table in isolation, without a network
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  downpour-bench table                              # compare the table with the baseline
  downpour-bench table --rows 50000000 --repeats 1  # measure memory and pauses of a large table
  downpour-bench table -o json | jq .variants[0].lookup_share

JSON fields:
  gather_rows_s, scatter_rows_s   baseline throughput per core: prefetched reads and in-place updates of a flat array
  lookups_s, updates_s            store throughput per core; each rate is {median, min, max} over the repeats
  lookup_share, update_share      store throughput as a fraction of the baseline in the same run (medians)
  row_overhead_bytes              resident memory per row of the filled store, excluding the row's floats
  pause_max_ms, pause_p999_ms     wall-clock latency of pushing 256 new keys to one shard while the store grows to --rows
  pause_max_cpu_ms                the longest such push in CPU time, which excludes time used by other processes
  insert_ns                       mean CPU time to create a row")]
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
    /// Table configuration to measure
    #[arg(long, value_enum, default_value_t = Variant::Winner)]
    variant: Variant,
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
enum Variant {
    /// The production table, without huge pages
    WinnerSmallPages,
    /// The production table
    Winner,
}

impl Args {
    fn optimizer(&self) -> OptimizerSpec {
        match self.optimizer {
            Optimizer::Sgd => Sgd { learning_rate: 0.1 }.into(),
            Optimizer::Adagrad => {
                let learning_rate = 0.1;
                let epsilon = 1e-10;
                let initial_accumulator = 0.0;
                Adagrad { learning_rate, epsilon, initial_accumulator }.into()
            }
        }
    }
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    ensure!(
        args.batch <= args.rows / 2,
        "--batch {} needs at least twice as many rows; raise --rows or lower --batch",
        args.batch
    );
    let report = Report::new(args, workload::measure(args)?);
    match format {
        Format::Json => output::line(&serde_json::to_string(&report)?),
        Format::Table => output::line(&report.text()),
    }
}
