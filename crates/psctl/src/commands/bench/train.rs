//! `psctl bench train`.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use downpour_bench::click::ClickDataset;
use downpour_bench::train::{Report, Training};
use downpour_local::{Interrupt, binary};

use super::or_unknown;
use super::target::Target;
use crate::output::{self, Format};

/// Benchmark training of a DeepFM model on synthetic click data with two asynchronous workers.
///
/// Starts two `downpour-bench-worker` processes with one compute thread each. The data is generated
/// first and is identical on every machine.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl bench train --local
  psctl bench train --local --tables 26 --depth 8 -o json
  psctl bench train --local --data clicks --repeats 1  # keep or reuse the data in ./clicks")]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    model: Model,
    /// Directory for the generated data, created if missing [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Only generate the data, for the scripts in bench/
    #[arg(long, requires = "data")]
    data_only: bool,
    /// Number of repetitions, each training a new model for one epoch; medians are reported
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
}

/// The model and the amount of data to train on.
#[derive(Clone, Debug, clap::Args)]
pub struct Model {
    /// Table layout: one table with keys shared by all fields (fused), one table with separate keys
    /// per field (fused-apart), 26 tables (26), or 26 tables that the model stacks itself
    /// (26-one-by-one)
    #[arg(long, value_name = "TABLES", default_value = "fused", value_parser = ["fused", "fused-apart", "26", "26-one-by-one"])]
    tables: String,
    /// Pipeline depth: steps in flight per worker
    #[arg(long, value_name = "STEPS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    depth: u32,
    /// Batches of 1024 samples per epoch, across both workers
    #[arg(long, value_name = "COUNT", default_value_t = ClickDataset::STANDARD.train_batches as u32, value_parser = clap::value_parser!(u32).range(22..))]
    batches: u32,
}

impl Default for Model {
    fn default() -> Self {
        let batches = ClickDataset::STANDARD.train_batches as u32;
        Self { tables: "fused".into(), depth: 1, batches }
    }
}

/// Marker file that describes the dataset. It is written last, so a matching marker means that the
/// data is complete.
const MARKER_FILE: &str = "e_complete";

pub(super) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    if let (true, Some(data)) = (args.data_only, &args.data) {
        return generate(&args.model, data).map(drop);
    }
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    let report =
        measure(&args.target, &args.model, args.data.as_deref(), args.repeats, &interrupt)?;
    output::properties(format, &report, properties)
}

/// Writes the dataset to `data`, unless it is already there.
fn generate(model: &Model, data: &Path) -> anyhow::Result<ClickDataset> {
    let click = ClickDataset { train_batches: model.batches as usize, ..ClickDataset::STANDARD };
    let shape = format!("{click:?}");
    let marker = data.join(MARKER_FILE);
    if !std::fs::read_to_string(&marker).is_ok_and(|found| found == shape) {
        print_status!("E: generating {} training batches", click.train_batches);
        std::fs::create_dir_all(data)
            .with_context(|| format!("cannot create {}", data.display()))?;
        // Invalidate the marker first, in case writing the data is interrupted.
        std::fs::write(&marker, "").context("cannot write the dataset marker file")?;
        click.write(data)?;
        std::fs::write(&marker, shape).context("cannot write the dataset marker file")?;
    }
    Ok(click)
}

/// Runs `repeats` one-epoch training runs. With `--local`, each run gets a new cluster.
pub fn measure(
    target: &Target,
    model: &Model,
    data: Option<&Path>,
    repeats: u32,
    interrupt: &Interrupt,
) -> anyhow::Result<Report> {
    let program = binary("downpour-bench-worker", target.bin_dir())?;
    let temporary = tempfile::Builder::new().prefix("downpour-bench-").tempdir();
    let temporary = temporary.context("cannot create a temporary directory")?;
    let data = data.unwrap_or_else(|| temporary.path());
    let click = generate(model, data)?;
    let training = Training {
        program,
        data: data.to_owned(),
        click,
        tables: model.tables.clone(),
        depth: model.depth,
    };
    let epochs =
        (0..repeats).map(|_| target.with_cluster(interrupt, |cluster| training.run_epoch(cluster)));
    let epochs = epochs.collect::<anyhow::Result<Vec<_>>>()?;
    Report::new(&training, &epochs).context("no training run completed")
}

/// Returns the labeled lines that present `report` as a table.
pub fn properties(report: &Report) -> Vec<(&str, String)> {
    vec![
        (
            "Workload",
            format!("{} (tables: {}, depth {})", report.workload, report.tables, report.depth),
        ),
        (
            "Samples",
            format!(
                "{:.0}/s ({:.0} to {:.0})",
                report.samples_s, report.samples_s_min, report.samples_s_max
            ),
        ),
        ("AUC", format!("{:.4}", report.auc)),
        ("Log loss", format!("{:.4}", report.logloss)),
        ("Idle", format!("{:.1} % of worker time", report.wait_share * 1e2)),
        (
            "CPU time",
            format!(
                "servers {}, workers {} s per million samples",
                or_unknown(report.cpu_server_s_per_msample),
                or_unknown(report.cpu_worker_s_per_msample)
            ),
        ),
    ]
}
