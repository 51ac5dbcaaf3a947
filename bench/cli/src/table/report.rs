//! The benchmark report.

use downpour_bench::statistics::Spread;
use downpour_psctl::output;
use serde::Serialize;

use super::Args;
use crate::value_name;

/// The configuration and results of one run.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    workload: &'static str,
    rows: u32,
    dim: u32,
    optimizer: String,
    ids: String,
    batch: u32,
    threads: u32,
    repeats: u32,
    seed: u64,
    variants: [Measurement; 1],
}

/// The results of one variant. The subcommand's help describes the fields.
#[derive(Debug, Serialize)]
pub(super) struct Measurement {
    pub(super) variant: String,
    pub(super) lookup_share: f64,
    pub(super) update_share: f64,
    pub(super) gather_rows_s: Spread,
    pub(super) scatter_rows_s: Spread,
    pub(super) lookups_s: Spread,
    pub(super) updates_s: Spread,
    pub(super) row_overhead_bytes: f64,
    pub(super) pause_max_ms: f64,
    pub(super) pause_p999_ms: f64,
    pub(super) pause_max_cpu_ms: f64,
    pub(super) insert_ns: f64,
}

impl Report {
    pub(super) fn new(args: &Args, measurement: Measurement) -> Self {
        Report {
            workload: "table",
            rows: args.rows,
            dim: args.dim,
            optimizer: value_name(&args.optimizer),
            ids: value_name(&args.ids),
            batch: args.batch,
            threads: args.threads,
            repeats: args.repeats,
            seed: args.seed,
            variants: [measurement],
        }
    }

    pub(super) fn text(&self) -> String {
        let Report { rows, dim, optimizer, ids, batch, threads, variants: [measured], .. } = self;
        let rates = |store: &Spread, baseline: &Spread, share: f64| {
            let store = store.median / 1e6;
            let baseline = baseline.median / 1e6;
            let percent = share * 1e2;
            format!("{store:.1} M rows/s per core, {percent:.0} % of the baseline ({baseline:.1})")
        };
        let threads = output::plural(*threads, "thread");
        let Measurement { pause_max_ms, pause_max_cpu_ms, .. } = measured;
        let lines = [
            (
                "Workload:",
                format!("{rows} rows of dim {dim}, {optimizer}, {ids} batches of {batch}"),
            ),
            ("Variant:", format!("{}, {threads}", measured.variant)),
            (
                "Lookups:",
                rates(&measured.lookups_s, &measured.gather_rows_s, measured.lookup_share),
            ),
            (
                "Updates:",
                rates(&measured.updates_s, &measured.scatter_rows_s, measured.update_share),
            ),
            ("Overhead:", format!("{:.1} bytes per row", measured.row_overhead_bytes)),
            (
                "Longest pause:",
                format!("{pause_max_ms:.2} ms ({pause_max_cpu_ms:.2} ms of CPU time)"),
            ),
            ("Insert:", format!("{:.0} ns per row", measured.insert_ns)),
        ];
        output::table(&[], lines.into_iter().map(|(name, value)| vec![name.to_owned(), value]))
    }
}
