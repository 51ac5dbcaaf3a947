//! Per-job histograms of push staleness, observed once per part rather than per row.

use downpour_node::metrics::Histogram;

use crate::metrics::ServerMetrics;
use crate::shard::state::Staleness;

/// Bucket upper bounds, in steps of the fastest worker.
pub(crate) const CLOCKS: &[f64] =
    &[0.0, 1.0, 2.0, 3.0, 4.0, 6.0, 8.0, 12.0, 16.0, 24.0, 32.0, 64.0, 128.0, 256.0, 1024.0];
/// Bucket upper bounds, in log records.
pub(crate) const RECORDS: &[f64] = &[
    0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0, 16_384.0,
    65_536.0,
];

/// The staleness histograms of one job.
#[derive(Debug)]
pub(crate) struct StalenessMetrics {
    clocks: Histogram,
    records: Histogram,
}

impl StalenessMetrics {
    pub(crate) fn of_job(metrics: &ServerMetrics, name: &str) -> Self {
        StalenessMetrics {
            clocks: metrics.stale_clocks.with_label_values(&[name]),
            records: metrics.stale_records.with_label_values(&[name]),
        }
    }

    pub(crate) fn observe(&self, Staleness { clocks, records }: Staleness) {
        self.clocks.observe(clocks as f64);
        if let Some(records) = records {
            self.records.observe(records as f64);
        }
    }

    /// Removes the histograms of a deleted job.
    pub(crate) fn forget(metrics: &ServerMetrics, name: &str) {
        // Removal fails if nothing was ever observed, which is fine.
        _ = metrics.stale_clocks.remove_label_values(&[name]);
        _ = metrics.stale_records.remove_label_values(&[name]);
    }
}
