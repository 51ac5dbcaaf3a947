//! `psctl bench dense`.

use anyhow::Context as _;
use downpour_core::model::spec::{BLOCK_FLOATS_DEFAULT, BLOCK_FLOATS_MAX};
use downpour_local::Interrupt;
use downpour_probe::bench::dense::{Report, Run};
use downpour_probe::bench::workload::Dense;

use super::target::Target;
use super::{or_unknown, require_correct};
use crate::output::{self, Format};

/// Benchmark pulls and pushes of one large dense tensor.
///
/// Each step pulls the tensor, pushes a gradient for all of it and waits for the acknowledgment.
/// Every push changes every block, so every pull transfers the entire tensor.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl bench dense --local
  psctl bench dense --local --mb 400 --servers 2 -o json
  psctl bench dense --coordinators 10.0.0.1:7070 --block-floats 65536

Exits with status 1 if verification finds a wrong value.")]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    /// Tensor size, in megabytes (10^6 bytes)
    #[arg(
        long,
        value_name = "MEGABYTES",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    mb: u32,
    /// Floats per block
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = BLOCK_FLOATS_DEFAULT,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(BLOCK_FLOATS_MAX))
    )]
    block_floats: u32,
    /// Number of measured steps, after one warm-up step; medians are reported
    #[arg(long, value_name = "COUNT", default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..))]
    steps: u32,
}

pub(super) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    args.target.with_cluster(&interrupt, |cluster| {
        let mut run = Run::start(Dense::megabytes(args.mb, args.block_floats), cluster)?;
        run.repeat(args.steps as usize, cluster)?;
        let report = run.finish(cluster)?;
        output::properties(format, &report, properties)?;
        require_correct(&report.workload, report.check_err, report.is_correct())
    })
}

/// Returns the labeled lines that present `report` as a table.
fn properties(report: &Report) -> Vec<(&str, String)> {
    let rate = |median: f64, min: f64, max: f64| format!("{median:.3} GB/s ({min:.3} to {max:.3})");
    vec![
        ("Workload", report.workload.clone()),
        ("Pull", rate(report.pull_gb_s, report.pull_gb_s_min, report.pull_gb_s_max)),
        ("Push", rate(report.push_gb_s, report.push_gb_s_min, report.push_gb_s_max)),
        (
            "CPU time",
            format!(
                "servers {}, worker {:.3} s per GB",
                or_unknown(report.cpu_server_s_per_gb),
                report.cpu_worker_s_per_gb
            ),
        ),
        ("Max error", format!("{:e}", report.check_err)),
    ]
}
