//! `downpour-bench baseline`.

use anyhow::Context as _;
use downpour_bench::protocol::BaselineConfig;
use downpour_bench::workload::{Dense, Sparse};
use downpour_bench::{dense, sparse};
use downpour_core::model::spec::BLOCK_FLOATS_DEFAULT;
use downpour_local::Interrupt;
use downpour_psctl::bench::target::not_interrupted;
use downpour_psctl::output::{self, Format};
use serde::Serialize;

use crate::baseline;

/// Tensor size of the standard dense workload, in megabytes.
const DENSE_MB: u32 = 100;
/// Number of dense steps that count as one repetition.
pub(super) const DENSE_STEPS: usize = 5;

/// Benchmark the baseline, a minimal server that gives an upper bound on throughput.
///
/// The baseline is one process with blocking sockets, a thread per connection and a flat array. It
/// does no validation, sequencing or logging, and concurrent workers may lose updates. Downpour's
/// throughput is reported as a fraction of it.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  downpour-bench baseline
  downpour-bench baseline S-16 D --repeats 3 -o json")]
pub(crate) struct Args {
    /// Workloads to run
    #[arg(value_enum, value_name = "WORKLOAD", default_values_t = Workload::ALL)]
    workloads: Vec<Workload>,
    /// Number of repetitions; medians are reported
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
}

/// The standard workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Workload {
    /// Sparse, 16 floats per row, one worker
    #[value(name = "S-16")]
    S16,
    /// Sparse, 64 floats per row, one worker
    #[value(name = "S-64")]
    S64,
    /// Sparse, 16 floats per row, two workers
    #[value(name = "S2-16")]
    S2x16,
    /// Sparse, 64 floats per row, two workers
    #[value(name = "S2-64")]
    S2x64,
    /// Dense, one 100 MB tensor
    #[value(name = "D")]
    D,
}

/// A standard workload with its parameters.
pub(super) enum StandardWorkload {
    Sparse(Sparse),
    Dense(Dense),
}

impl Workload {
    pub(super) const ALL: [Self; 5] = [Self::S16, Self::S64, Self::S2x16, Self::S2x64, Self::D];

    pub(super) fn standard(self) -> StandardWorkload {
        match self {
            Self::S16 => StandardWorkload::Sparse(Sparse::standard(16, 1)),
            Self::S64 => StandardWorkload::Sparse(Sparse::standard(64, 1)),
            Self::S2x16 => StandardWorkload::Sparse(Sparse::standard(16, 2)),
            Self::S2x64 => StandardWorkload::Sparse(Sparse::standard(64, 2)),
            Self::D => StandardWorkload::Dense(Dense::megabytes(DENSE_MB, BLOCK_FLOATS_DEFAULT)),
        }
    }
}

/// Starts a baseline server sized for `workload`.
pub(super) fn start(
    workload: &StandardWorkload,
    backups: usize,
    interrupt: &Interrupt,
) -> anyhow::Result<baseline::Server> {
    let config = match workload {
        StandardWorkload::Sparse(Sparse { rows, dim, .. }) => {
            BaselineConfig { rows: *rows, dim: *dim, ..Default::default() }
        }
        StandardWorkload::Dense(dense) => {
            BaselineConfig { dense_floats: dense.floats, ..Default::default() }
        }
    };
    let interrupt = interrupt.clone();
    baseline::Server::start(config, backups, move || not_interrupted(&interrupt))
}

/// The report of any benchmark.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Report {
    Sparse(sparse::Report),
    Dense(dense::Report),
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    let mut reports = Vec::new();
    for workload in &args.workloads {
        let workload = workload.standard();
        let mut server = start(&workload, 0, &interrupt)?;
        let server = &mut server;
        reports.push(match workload {
            StandardWorkload::Sparse(workload) => {
                let mut run = sparse::Run::start("baseline", workload, server)?;
                (0..args.repeats).try_for_each(|_| run.repeat(server))?;
                Report::Sparse(run.finish(server)?)
            }
            StandardWorkload::Dense(workload) => {
                let mut run = dense::Run::start("baseline", workload, server)?;
                (0..args.repeats).try_for_each(|_| run.repeat(DENSE_STEPS, server))?;
                Report::Dense(run.finish(server)?)
            }
        });
    }
    if format == Format::Json {
        return output::json(&reports);
    }
    for report in &reports {
        output::properties(format, report, |report| match report {
            Report::Sparse(report) => downpour_psctl::bench::sparse::properties(report),
            Report::Dense(report) => downpour_psctl::bench::dense::properties(report),
        })?;
        output::line("")?;
    }
    Ok(())
}
