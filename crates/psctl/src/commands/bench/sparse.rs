//! `psctl bench sparse`.

use std::path::PathBuf;

use anyhow::Context as _;
use downpour_local::Interrupt;
use downpour_probe::bench::sparse::{Report, Run};
use downpour_probe::bench::workload::{Optimizer, Sparse};
use serde::Serialize;

use super::target::Target;
use super::{or_unknown, require_correct};
use crate::cli::Exit;
use crate::output::{self, Format};

/// Benchmark pulls and pushes of embedding rows.
///
/// In each step, a worker deduplicates its IDs, pulls their rows, pushes a gradient for each row
/// and waits for the acknowledgment. Each worker is a separate process. All rows are verified at
/// the end.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl bench sparse --local                                     # S-16: 1 worker, 1 server
  psctl bench sparse --local --dim 64 --workers 2 -o json        # S2-64
  psctl bench sparse --local --servers 2 --optimizer adagrad --repeats 3
  psctl bench sparse --coordinators 10.0.0.1:7070 --ids ids.u32  # use your own IDs

Exits with status 1 if verification finds a wrong value.")]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    /// Number of table rows; all are created before the first step
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    rows: u32,
    /// Floats per row
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=4096))]
    dim: u32,
    /// Steps per repetition
    #[arg(long, value_name = "COUNT", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    steps: u32,
    /// IDs per step, before deduplication
    #[arg(long, value_name = "COUNT", default_value_t = 26_624, value_parser = clap::value_parser!(u32).range(1..))]
    ids_per_step: u32,
    /// Number of concurrent worker processes
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    workers: u16,
    /// Optimizer for the table
    #[arg(long, value_enum, value_name = "NAME", default_value = "sgd")]
    optimizer: OptimizerName,
    /// Files of little-endian u32 IDs below --rows, one per worker [default: generate
    /// Zipf-distributed IDs]
    #[arg(long, value_name = "FILE", num_args = 1..)]
    ids: Vec<PathBuf>,
    /// Number of repetitions; medians are reported
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
    /// Number of warm-up steps [default: the smaller of 20 and --steps]
    #[arg(long, value_name = "COUNT")]
    warm_up: Option<u32>,
    /// Seed for generated IDs; the standard workloads use 1000
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    seed: u64,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum OptimizerName {
    Sgd,
    Adagrad,
}

impl Args {
    fn workload(&self) -> Result<Sparse, Exit> {
        let workload = Sparse {
            rows: self.rows,
            dim: self.dim,
            steps: self.steps as usize,
            warm_up: self.warm_up.unwrap_or_else(|| 20.min(self.steps)) as usize,
            ids_per_step: self.ids_per_step as usize,
            workers: self.workers.into(),
            optimizer: match self.optimizer {
                OptimizerName::Sgd => Optimizer::Sgd,
                OptimizerName::Adagrad => Optimizer::Adagrad,
            },
            seed: self.seed,
            ids: self.ids.clone(),
        };
        workload.validate().map_err(|error| Exit::Usage(format!("{error:#}")))?;
        Ok(workload)
    }
}

/// The report plus the server count, which is known only if this command started the cluster.
#[derive(Serialize)]
struct ReportWithServers {
    #[serde(flatten)]
    report: Report,
    servers: Option<usize>,
}

pub(super) fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let workload = args.workload()?;
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    args.target.with_cluster(&interrupt, |cluster| {
        let mut run = Run::start(workload, cluster)?;
        for _ in 0..args.repeats {
            run.repeat(cluster)?;
        }
        let report = run.finish(cluster)?;
        let name = report.workload.clone();
        let error = report.check_err;
        let correct = report.is_correct();
        print(format, &ReportWithServers { report, servers: cluster.servers() })?;
        require_correct(&name, error, correct)
    })
}

fn print(format: Format, with: &ReportWithServers) -> anyhow::Result<()> {
    output::properties(format, with, |with| properties(&with.report))
}

/// Returns the labeled lines that present `report` as a table.
fn properties(report: &Report) -> Vec<(&str, String)> {
    let range = |min: f64, max: f64, unit: f64| format!("({:.3} to {:.3})", min / unit, max / unit);
    vec![
        ("Workload", report.workload.clone()),
        (
            "Rows",
            format!(
                "{:.3} M/s {}",
                report.rows_s / 1e6,
                range(report.rows_s_min, report.rows_s_max, 1e6)
            ),
        ),
        (
            "Steps",
            format!(
                "{:.1}/s {}",
                report.steps_s,
                range(report.steps_s_min, report.steps_s_max, 1.0)
            ),
        ),
        (
            "Pushes",
            format!(
                "{:.3} M rows/s while pushing, p99 {:.2} ms",
                report.push_rows_s / 1e6,
                report.push_p99_ms
            ),
        ),
        ("Payload", format!("{:.0} MB/s", report.payload_mb_s)),
        (
            "Step latency",
            format!(
                "p50 {:.2} ms, p99 {:.2} ms, p99.9 {:.2} ms; includes {:.2} ms of deduplication",
                report.p50_ms, report.p99_ms, report.p999_ms, report.dedup_ms
            ),
        ),
        (
            "CPU time",
            format!(
                "servers {}, workers {:.3} s per million rows",
                or_unknown(report.cpu_server_s_per_mrow),
                report.cpu_worker_s_per_mrow
            ),
        ),
        ("Busy cores", or_unknown(report.cores_busy)),
        ("Max error", format!("{:e}", report.check_err)),
    ]
}
