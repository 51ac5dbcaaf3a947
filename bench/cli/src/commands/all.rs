//! `downpour-bench all`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use downpour_bench::{System, dense, sparse};
use downpour_local::Interrupt;
use downpour_psctl::bench::require_correct;
use downpour_psctl::bench::target::Target;
use downpour_psctl::cli::Exit;
use downpour_psctl::output::{self, Format};
use serde::Serialize;

use super::baseline::{self, DENSE_STEPS, Report, StandardWorkload, Workload};

/// Run the standard workloads and compare Downpour with the baseline.
///
/// Repetitions alternate between the baseline and the cluster, so that background load on the
/// machine affects both equally.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  downpour-bench all --local
  downpour-bench all --local --quick -o json
  downpour-bench all --local --workload S-16 D --repeats 9
  downpour-bench all --local --workload S-16 S2-16 --replicas 2  # compare with a plain relay

Exits with status 1 if Downpour returns a wrong value.")]
pub(crate) struct Args {
    /// Start a local cluster for each workload, with one coordinator, 64 shards and one server per
    /// replica
    #[arg(long, required = true)]
    local: bool,
    /// Directory with the Downpour binaries [default: the directory of this program]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Workloads to run
    #[arg(long, value_enum, value_name = "NAME", num_args = 1.., default_values_t = Workload::ALL)]
    workload: Vec<Workload>,
    /// Replicas per shard, each on its own server; the baseline relays every push to the same
    /// number of servers
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=3))]
    replicas: u16,
    /// Transport for Downpour's pulls and pushes
    #[arg(long, value_name = "NAME", default_value = "framed", value_parser = ["framed", "grpc"])]
    transport: String,
    /// Number of repetitions; medians are reported
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
    /// Run only three repetitions
    #[arg(long, conflicts_with = "repeats")]
    quick: bool,
}

const QUICK_REPEATS: u32 = 3;

/// Baseline and Downpour reports, keyed by workload name.
#[derive(Default, Serialize)]
struct Comparison {
    #[serde(rename = "floor")]
    baseline: BTreeMap<String, Report>,
    ours: BTreeMap<String, Report>,
    /// Downpour's throughput as a fraction of the baseline's.
    share: BTreeMap<String, f64>,
    /// Whether the baseline relays pushes to backups. If so, push throughput is also compared
    /// separately.
    #[serde(skip)]
    relay: bool,
}

impl Comparison {
    fn add(&mut self, baseline: Report, ours: Report) {
        let name = match (&baseline, &ours) {
            (Report::Sparse(baseline), Report::Sparse(ours)) => {
                self.share.insert(ours.workload.clone(), ours.rows_s / baseline.rows_s);
                if self.relay {
                    let share = ours.push_rows_s / baseline.push_rows_s;
                    self.share.insert(format!("{}-push", ours.workload), share);
                }
                &ours.workload
            }
            (Report::Dense(baseline), Report::Dense(ours)) => {
                self.share.insert("D-pull".into(), ours.pull_gb_s / baseline.pull_gb_s);
                self.share.insert("D-push".into(), ours.push_gb_s / baseline.push_gb_s);
                &ours.workload
            }
            _ => return,
        };
        let name = name.clone();
        self.baseline.insert(name.clone(), baseline);
        self.ours.insert(name, ours);
    }

    fn table(&self) -> String {
        let pairs = self
            .baseline
            .iter()
            .filter_map(|(name, baseline)| Some((name, baseline, self.ours.get(name)?)));
        let rows = pairs.flat_map(|(name, baseline, ours)| {
            let row = |name: String, baseline: f64, ours: f64, unit: &str| {
                let rates = [baseline, ours].map(|rate| format!("{rate:.3} {unit}"));
                let share = self.share.get(&name).map(|share| format!("{:.1} %", share * 1e2));
                let [baseline, ours] = rates;
                vec![name, baseline, ours, share.unwrap_or_default()]
            };
            match (baseline, ours) {
                (Report::Sparse(baseline), Report::Sparse(ours)) => {
                    let rate = |name: String, rate: fn(&sparse::Report) -> f64| {
                        row(name, rate(baseline) / 1e6, rate(ours) / 1e6, "M rows/s")
                    };
                    let mut rows = vec![rate(name.clone(), |report| report.rows_s)];
                    if self.relay {
                        rows.push(rate(format!("{name}-push"), |report| report.push_rows_s));
                    }
                    rows
                }
                (Report::Dense(baseline), Report::Dense(ours)) => vec![
                    row(format!("{name}-pull"), baseline.pull_gb_s, ours.pull_gb_s, "GB/s"),
                    row(format!("{name}-push"), baseline.push_gb_s, ours.push_gb_s, "GB/s"),
                ],
                _ => Vec::new(),
            }
        });
        output::table(&["WORKLOAD", ">BASELINE", ">DOWNPOUR", ">RATIO"], rows)
    }
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    let repeats = if args.quick { QUICK_REPEATS } else { args.repeats };
    if args.replicas > 1 && args.workload.contains(&Workload::D) {
        let problem = "workload D does not support --replicas above 1; use --workload to select only \
             sparse workloads";
        return Err(Exit::Usage(problem.into()).into());
    }
    let target = Target::local(args.bin_dir.clone(), args.transport.clone(), args.replicas);
    let mut comparison = Comparison { relay: args.replicas > 1, ..Comparison::default() };
    for workload in &args.workload {
        let (baseline, ours) = target.with_cluster(&interrupt, |cluster| {
            let workload = workload.standard();
            let mut baseline =
                baseline::start(&workload, usize::from(args.replicas) - 1, &interrupt)?;
            compare(&workload, repeats, &mut baseline, cluster)
        })?;
        comparison.add(baseline, ours);
    }
    match format {
        Format::Json => output::json(&comparison)?,
        Format::Table => output::line(&comparison.table())?,
    }
    comparison.ours.iter().try_for_each(|(name, report)| match report {
        Report::Sparse(report) => require_correct(name, report.check_err, report.is_correct()),
        Report::Dense(report) => require_correct(name, report.check_err, report.is_correct()),
    })
}

/// Runs a workload on both systems, alternating repetitions and starting with the baseline.
fn compare(
    workload: &StandardWorkload,
    repeats: u32,
    baseline: &mut dyn System,
    cluster: &mut dyn System,
) -> anyhow::Result<(Report, Report)> {
    match workload {
        StandardWorkload::Sparse(workload) => {
            let mut baseline_run = sparse::Run::start("baseline", workload.clone(), baseline)?;
            let mut downpour_run = sparse::Run::start("downpour", workload.clone(), cluster)?;
            for _ in 0..repeats {
                baseline_run.repeat(baseline)?;
                downpour_run.repeat(cluster)?;
            }
            let baseline_report = baseline_run.finish(baseline)?;
            Ok((Report::Sparse(baseline_report), Report::Sparse(downpour_run.finish(cluster)?)))
        }
        StandardWorkload::Dense(workload) => {
            let mut baseline_run = dense::Run::start("baseline", *workload, baseline)?;
            let mut downpour_run = dense::Run::start("downpour", *workload, cluster)?;
            for _ in 0..repeats {
                baseline_run.repeat(DENSE_STEPS, baseline)?;
                downpour_run.repeat(DENSE_STEPS, cluster)?;
            }
            let baseline_report = baseline_run.finish(baseline)?;
            Ok((Report::Dense(baseline_report), Report::Dense(downpour_run.finish(cluster)?)))
        }
    }
}
