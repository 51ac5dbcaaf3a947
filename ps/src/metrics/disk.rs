//! The metrics of the rows on disk. All are 0 on a server without `--disk`.

use downpour_node::metrics::{Histogram, IntCounter, IntGauge, Registry};

use crate::storage::disk::Disk;

#[derive(Clone, Debug)]
pub(crate) struct DiskMetrics {
    pub(crate) fetch_seconds: Histogram,
    pub(crate) cold_rows: IntGauge,
    pub(crate) damaged_replicas: IntCounter,
    limit_bytes: IntGauge,
    used_bytes: IntGauge,
    lookups: IntCounter,
    misses: IntCounter,
    reads: IntCounter,
    blocking_reads: IntCounter,
    errors: IntCounter,
    read_bytes: IntCounter,
    written_bytes: IntCounter,
    spilled_bytes: IntCounter,
}

impl DiskMetrics {
    pub(crate) fn new(metrics: &Registry) -> Self {
        DiskMetrics {
            fetch_seconds: metrics.latency(
                "downpour_ps_disk_fetch_seconds",
                "Time that a request waited for its rows from disk",
            ),
            cold_rows: metrics
                .gauge("downpour_ps_cold_rows", "Rows that are on disk, including backups"),
            damaged_replicas: metrics.counter(
                "downpour_ps_damaged_replicas_total",
                "Replicas that this server dropped after a read error or a wrong checksum",
            ),
            limit_bytes: metrics
                .gauge("downpour_ps_disk_limit_bytes", "Limit on the space used in --disk"),
            used_bytes: metrics.gauge("downpour_ps_disk_used_bytes", "Space used in --disk"),
            lookups: metrics.counter(
                "downpour_ps_disk_lookups_total",
                "Rows that requests named on shards with rows on disk",
            ),
            misses: metrics
                .counter("downpour_ps_disk_misses_total", "Lookups whose row was on disk"),
            reads: metrics.counter("downpour_ps_disk_reads_total", "Reads from disk"),
            blocking_reads: metrics.counter(
                "downpour_ps_disk_blocking_reads_total",
                "Reads from disk for which all requests to a shard had to wait",
            ),
            errors: metrics.counter(
                "downpour_ps_disk_errors_total",
                "Failed reads and writes, and wrong checksums",
            ),
            read_bytes: metrics
                .counter("downpour_ps_disk_read_bytes_total", "Bytes read from disk"),
            written_bytes: metrics.counter(
                "downpour_ps_disk_written_bytes_total",
                "Bytes written to disk, including compaction",
            ),
            spilled_bytes: metrics.counter(
                "downpour_ps_disk_spilled_bytes_total",
                "Bytes of the rows that left memory for the disk",
            ),
        }
    }

    /// Copies the totals that the disk keeps. Only one task may call this.
    pub(crate) fn update(&self, disk: &Disk) {
        self.limit_bytes.set(i64::try_from(disk.limit()).unwrap_or(i64::MAX));
        self.used_bytes.set(disk.used_bytes() as i64);
        let stats = disk.stats();
        let totals = [
            (&self.lookups, stats.lookups),
            (&self.misses, stats.misses),
            (&self.reads, stats.reads),
            (&self.blocking_reads, stats.blocking_reads),
            (&self.errors, stats.errors),
            (&self.read_bytes, stats.read_bytes),
            (&self.written_bytes, stats.written_bytes),
            (&self.spilled_bytes, stats.spilled_bytes),
        ];
        for (counter, total) in totals {
            counter.inc_by(total.saturating_sub(counter.get()));
        }
    }
}
