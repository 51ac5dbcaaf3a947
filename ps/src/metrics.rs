//! The parameter server's `/metrics`.

mod disk;
pub(crate) mod staleness;

use downpour_node::metrics::{
    CounterVec, Gauge, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, Registry,
};

use self::disk::DiskMetrics;

/// The metrics of one process. Metric names end in their unit.
#[derive(Clone, Debug)]
pub(crate) struct ServerMetrics {
    pub(crate) pull_seconds: Histogram,
    pub(crate) push_seconds: Histogram,
    pub(crate) apply_seconds: Histogram,
    pub(crate) replicate_seconds: Histogram,
    pub(crate) pulled_bytes: IntCounter,
    pub(crate) pushed_bytes: IntCounter,
    pub(crate) parts: IntCounterVec,
    pub(crate) not_stored_elements: IntCounter,
    pub(crate) rejected_keys: IntCounter,
    pub(crate) unadmitted_keys: IntCounter,
    pub(crate) evicted_rows: IntCounterVec,
    pub(crate) stale_clocks: HistogramVec,
    pub(crate) stale_records: HistogramVec,
    pub(crate) contributed_bytes: IntGauge,
    pub(crate) promotions: IntCounter,
    pub(crate) isr_shrinks: IntCounter,
    pub(crate) isr_expands: IntCounter,
    pub(crate) diverged_replicas: IntCounter,
    pub(crate) stalled_pings: IntCounter,
    pub(crate) transferred_bytes: IntCounter,
    pub(crate) background_bytes: IntCounterVec,
    pub(crate) background_wait_seconds: CounterVec,
    pub(crate) background_budget: Gauge,
    pub(crate) training_slowdown: Gauge,
    pub(crate) primaries: IntGauge,
    pub(crate) backups: IntGauge,
    pub(crate) learners: IntGauge,
    pub(crate) in_sync_min: IntGauge,
    pub(crate) unacknowledged_records: IntGauge,
    pub(crate) unacknowledged_bytes: IntGauge,
    pub(crate) rows: IntGauge,
    pub(crate) parameter_bytes: IntGauge,
    pub(crate) disk: DiskMetrics,
}

impl ServerMetrics {
    pub(crate) fn new(metrics: &Registry) -> Self {
        let (counter, gauge) =
            (|name, help| metrics.counter(name, help), |name, help| metrics.gauge(name, help));
        ServerMetrics {
            pull_seconds: metrics.latency("downpour_ps_pull_seconds", "Latency of pull requests"),
            push_seconds: metrics.latency(
                "downpour_ps_push_seconds",
                "Latency of push requests, including replication",
            ),
            apply_seconds: metrics.latency(
                "downpour_ps_apply_seconds",
                "Time to validate, log and apply a push request, excluding replication",
            ),
            replicate_seconds: metrics.latency(
                "downpour_ps_replicate_seconds",
                "Time to apply a message with records from a primary",
            ),
            pulled_bytes: counter("downpour_ps_pulled_bytes_total", "Bytes of pulled values"),
            pushed_bytes: counter("downpour_ps_pushed_bytes_total", "Bytes of received push parts"),
            parts: metrics.counter_by(
                "downpour_ps_push_parts_total",
                "Push parts by outcome",
                &["outcome"],
            ),
            not_stored_elements: counter(
                "downpour_ps_not_stored_elements_total",
                "Elements left unchanged because their new value would not be finite",
            ),
            rejected_keys: counter(
                "downpour_ps_rejected_keys_total",
                "New keys rejected because of the memory limit",
            ),
            unadmitted_keys: counter(
                "downpour_ps_unadmitted_keys_total",
                "Row gradients dropped because their key had not reached `admit_after` yet",
            ),
            evicted_rows: metrics.counter_by(
                "downpour_ps_evicted_rows_total",
                "Rows that this server evicted as primary: expired, budget or memory_limit",
                &["reason"],
            ),
            stale_clocks: metrics.histogram_by(
                "downpour_ps_stale_clocks",
                "Staleness of each push part, in steps of the fastest worker between pull and \
                 push",
                &["job"],
                staleness::CLOCKS,
            ),
            stale_records: metrics.histogram_by(
                "downpour_ps_stale_records",
                "Staleness of each push part, in records logged by the shard between pull and \
                 push",
                &["job"],
                staleness::RECORDS,
            ),
            contributed_bytes: gauge(
                "downpour_ps_contributed_bytes",
                "Bytes of contributions to open rounds, including backups",
            ),
            promotions: counter(
                "downpour_ps_promotions_total",
                "Promotions of this server to primary of a shard",
            ),
            isr_shrinks: counter(
                "downpour_ps_isr_shrinks_total",
                "Replicas that this server removed from in-sync sets",
            ),
            isr_expands: counter(
                "downpour_ps_isr_expands_total",
                "Replicas that this server added to in-sync sets",
            ),
            diverged_replicas: counter(
                "downpour_ps_diverged_replicas_total",
                "Responses from replicas whose values diverged from this primary's",
            ),
            stalled_pings: counter(
                "downpour_ps_stalled_pings_total",
                "Pings of other servers that took over 150 ms while this server was marked slow",
            ),
            transferred_bytes: counter(
                "downpour_ps_transferred_bytes_total",
                "Bytes sent to learners in snapshots, plus bytes logged during those transfers",
            ),
            background_bytes: metrics.counter_by(
                "downpour_ps_background_bytes_total",
                "Bytes of snapshots sent to learners and to checkpoints, by priority",
                &["priority"],
            ),
            background_wait_seconds: metrics.seconds_by(
                "downpour_ps_background_wait_seconds_total",
                "Time that transfers and checkpoints waited for their budget or the ceiling",
                &["priority"],
            ),
            background_budget: metrics.register(Gauge::new(
                "downpour_ps_background_budget_cores",
                "Cores that transfers and checkpoints may use; 0 if none runs or the server is \
                 idle",
            )),
            training_slowdown: metrics.register(Gauge::new(
                "downpour_ps_training_slowdown_ratio",
                "Share of their speed that requests have lost, compared with the baseline",
            )),
            primaries: gauge(
                "downpour_ps_primaries",
                "Shards for which this server is the serving primary",
            ),
            backups: gauge("downpour_ps_backups", "Shards for which this server is a backup"),
            learners: gauge("downpour_ps_learners", "Shards for which this server is a learner"),
            in_sync_min: gauge(
                "downpour_ps_in_sync_replicas_min",
                "Size of the smallest in-sync set among this server's primaries",
            ),
            unacknowledged_records: gauge(
                "downpour_ps_unacknowledged_records",
                "Log records not yet acknowledged by every replica",
            ),
            unacknowledged_bytes: gauge(
                "downpour_ps_unacknowledged_bytes",
                "Bytes of log records not yet acknowledged by every replica",
            ),
            rows: gauge("downpour_ps_rows", "Embedding table rows, including backups"),
            parameter_bytes: gauge(
                "downpour_ps_parameter_bytes",
                "Bytes of rows, admission counters and dense blocks in memory, including backups",
            ),
            disk: DiskMetrics::new(metrics),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_is_named_with_its_unit() {
        let registry = Registry::new();
        ServerMetrics::new(&registry);
        let dump = registry.describe();
        assert!(dump.contains("_push_parts_total\tcounter\toutcome\tPush parts by outcome\n"));
        let names: Vec<&str> = dump.lines().filter_map(|line| line.split('\t').next()).collect();
        let expected = [
            "downpour_ps_apply_seconds",
            "downpour_ps_background_budget_cores",
            "downpour_ps_background_bytes_total",
            "downpour_ps_background_wait_seconds_total",
            "downpour_ps_backups",
            "downpour_ps_cold_rows",
            "downpour_ps_contributed_bytes",
            "downpour_ps_damaged_replicas_total",
            "downpour_ps_disk_blocking_reads_total",
            "downpour_ps_disk_errors_total",
            "downpour_ps_disk_fetch_seconds",
            "downpour_ps_disk_limit_bytes",
            "downpour_ps_disk_lookups_total",
            "downpour_ps_disk_misses_total",
            "downpour_ps_disk_read_bytes_total",
            "downpour_ps_disk_reads_total",
            "downpour_ps_disk_spilled_bytes_total",
            "downpour_ps_disk_used_bytes",
            "downpour_ps_disk_written_bytes_total",
            "downpour_ps_diverged_replicas_total",
            "downpour_ps_evicted_rows_total",
            "downpour_ps_in_sync_replicas_min",
            "downpour_ps_isr_expands_total",
            "downpour_ps_isr_shrinks_total",
            "downpour_ps_learners",
            "downpour_ps_not_stored_elements_total",
            "downpour_ps_parameter_bytes",
            "downpour_ps_primaries",
            "downpour_ps_promotions_total",
            "downpour_ps_pull_seconds",
            "downpour_ps_pulled_bytes_total",
            "downpour_ps_push_parts_total",
            "downpour_ps_push_seconds",
            "downpour_ps_pushed_bytes_total",
            "downpour_ps_rejected_keys_total",
            "downpour_ps_replicate_seconds",
            "downpour_ps_rows",
            "downpour_ps_stale_clocks",
            "downpour_ps_stale_records",
            "downpour_ps_stalled_pings_total",
            "downpour_ps_training_slowdown_ratio",
            "downpour_ps_transferred_bytes_total",
            "downpour_ps_unacknowledged_bytes",
            "downpour_ps_unacknowledged_records",
            "downpour_ps_unadmitted_keys_total",
        ];
        assert_eq!(names, expected);
    }
}
