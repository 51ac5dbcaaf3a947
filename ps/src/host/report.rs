//! Builds load reports for the coordinators: the size and recent traffic of each primary, and the
//! server's use of memory and disk. A report takes about 60 bytes per shard.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use downpour_node::metrics::{cumulative, latency_quantile};
use downpour_proto::v1;

use crate::host::hosted::{Hosted, ShardKey};
use crate::host::server_state::ServerState;
use crate::metrics::ServerMetrics;
use crate::shard::{Role, WriteStats};
use crate::storage::disk::Disk;

/// Interval between reports.
const INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of shards per report, to keep heartbeats small. The rest go in later reports.
const SHARDS_MAX: usize = 4096;
/// Time after which the statistics of an unreported shard are discarded.
const STATS_TTL: Duration = Duration::from_secs(120);
/// Weight of the newest sample in the exponential moving averages.
const SMOOTHING: f64 = 0.3;

/// Computes rates from the counters at the previous report.
pub(crate) struct Reporter {
    reported: Instant,
    served: RequestCounters,
    /// `None` before the first report, and without a disk.
    disk: Option<DiskCounters>,
    stats: HashMap<ShardKey, ShardStats>,
    /// The last shard of the previous report, if not all shards fit.
    after: Option<ShardKey>,
    /// True if the server had no replicas at the previous heartbeat.
    was_empty: bool,
    /// True if the next heartbeat has a report, however recent the last one is.
    is_hurried: bool,
}

#[derive(Clone, Copy)]
struct ShardStats {
    at: Instant,
    /// Cumulative push traffic of this replica as primary.
    traffic: WriteStats,
    /// Cumulative rows requested by pulls, and bytes returned.
    pulled_rows: u64,
    pulled_bytes: u64,
    rows_per_s: f64,
    pull_rows_per_s: f64,
    pull_bytes_per_s: f64,
    log_bytes_per_s: f64,
    /// Smoothed staleness, in clocks and in records, of pushes that reported their read position.
    stale: Option<(f64, f64)>,
}

/// Cumulative request counters of the process.
struct RequestCounters {
    pushes: Vec<u64>,
    pulls: Vec<u64>,
    pushed_bytes: u64,
    pulled_bytes: u64,
}

impl RequestCounters {
    fn now(metrics: &ServerMetrics) -> Self {
        RequestCounters {
            pushes: cumulative(&metrics.push_seconds),
            pulls: cumulative(&metrics.pull_seconds),
            pushed_bytes: metrics.pushed_bytes.get(),
            pulled_bytes: metrics.pulled_bytes.get(),
        }
    }
}

/// Cumulative counters of the disk.
#[derive(Clone, Copy, Default)]
struct DiskCounters {
    lookups: u64,
    misses: u64,
    reads: u64,
    read_bytes: u64,
    written_bytes: u64,
}

impl DiskCounters {
    /// Returns a report that has only the rates of the `elapsed_s` seconds since `before`.
    fn rates_since(self, before: Self, elapsed_s: f64) -> v1::DiskLoad {
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / elapsed_s;
        let lookups = rate(self.lookups, before.lookups);
        let misses = rate(self.misses, before.misses);
        v1::DiskLoad {
            hit_rate: (lookups > 0.0).then(|| (1.0 - misses / lookups).max(0.0)),
            reads_per_s: rate(self.reads, before.reads),
            read_bytes_per_s: rate(self.read_bytes, before.read_bytes),
            written_bytes_per_s: rate(self.written_bytes, before.written_bytes),
            ..v1::DiskLoad::default()
        }
    }
}

impl Reporter {
    /// Creates a reporter that excludes the traffic of earlier incarnations.
    pub(crate) fn new(now: Instant, metrics: &ServerMetrics) -> Self {
        Reporter {
            reported: now,
            served: RequestCounters::now(metrics),
            disk: None,
            stats: HashMap::new(),
            after: None,
            was_empty: true,
            is_hurried: false,
        }
    }

    /// Makes the next report due at once.
    pub(crate) fn hurry(&mut self) {
        self.is_hurried = true;
    }

    /// Returns the shard and server reports if they are due, and nothing otherwise.
    pub(crate) fn due(
        &mut self,
        server: &ServerState,
        now: Instant,
    ) -> (Vec<v1::ShardReport>, Option<v1::NodeLoad>) {
        // A drain is complete once the server reports that it is empty.
        let is_empty = server.is_empty();
        self.is_hurried |= !std::mem::replace(&mut self.was_empty, is_empty) && is_empty;
        if now - self.reported < INTERVAL && !(self.is_hurried && now > self.reported) {
            return (Vec::new(), None);
        }
        self.is_hurried = false;
        let elapsed_s = (now - self.reported).as_secs_f64();
        self.reported = now;
        let mut primaries = server.all();
        primaries.retain(|hosted| matches!(hosted.shard.lock().role(), Role::Primary(_)));
        primaries.sort_unstable_by_key(|hosted| (Some(hosted.key) <= self.after, hosted.key));
        self.after = primaries.get(SHARDS_MAX - 1).map(|last| last.key);
        self.stats.retain(|_, stats| now - stats.at < STATS_TTL);
        let reports = primaries.into_iter().take(SHARDS_MAX).map(|hosted| {
            let (report, stats) = report(&hosted, self.stats.get(&hosted.key), self.reported);
            self.stats.insert(hosted.key, stats);
            report
        });
        let reports = reports.collect();
        let disk = server.process.disk.as_ref().map(|disk| self.disk_load(server, disk, elapsed_s));
        let config = &server.process.config;
        let served = RequestCounters::now(&server.process.metrics);
        let before = std::mem::replace(&mut self.served, served);
        let served = &self.served;
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / elapsed_s;
        let load = v1::NodeLoad {
            memory_bytes: server.process.memory.resident(),
            memory_limit: config.memory_limit,
            capacity_bytes: config.capacity_bytes,
            cores: config.serving_cores() as u32,
            replicas: server.all().len() as u32,
            transfer_bytes_per_s: config.transfer_bytes_per_s,
            push_p50_s: latency_quantile(&before.pushes, &served.pushes, 0.5),
            push_p99_s: latency_quantile(&before.pushes, &served.pushes, 0.99),
            pull_p50_s: latency_quantile(&before.pulls, &served.pulls, 0.5),
            pull_p99_s: latency_quantile(&before.pulls, &served.pulls, 0.99),
            pushed_bytes_per_s: rate(served.pushed_bytes, before.pushed_bytes),
            pulled_bytes_per_s: rate(served.pulled_bytes, before.pulled_bytes),
            disk,
        };
        (reports, Some(load))
    }

    fn disk_load(&mut self, server: &ServerState, disk: &Disk, elapsed_s: f64) -> v1::DiskLoad {
        let stats = disk.stats();
        let counters = DiskCounters {
            lookups: stats.lookups,
            misses: stats.misses,
            reads: stats.reads,
            read_bytes: stats.read_bytes,
            written_bytes: stats.written_bytes,
        };
        let before = self.disk.replace(counters).unwrap_or(counters);
        let replicas = server.all();
        v1::DiskLoad {
            limit_bytes: disk.limit(),
            used_bytes: disk.used_bytes(),
            free_bytes: disk.free_bytes(),
            cold_rows: replicas.iter().map(|hosted| hosted.shard.lock().state().cold_rows()).sum(),
            errors: stats.errors,
            ..counters.rates_since(before, elapsed_s)
        }
    }
}

fn report(
    hosted: &Hosted,
    before: Option<&ShardStats>,
    now: Instant,
) -> (v1::ShardReport, ShardStats) {
    let shard = hosted.shard.lock();
    let state = shard.state();
    let traffic = shard.write_stats();
    let mut stats = ShardStats {
        at: now,
        traffic,
        pulled_rows: hosted.pulled_rows.load(Ordering::Relaxed),
        pulled_bytes: hosted.pulled_bytes.load(Ordering::Relaxed),
        rows_per_s: 0.0,
        pull_rows_per_s: 0.0,
        pull_bytes_per_s: 0.0,
        log_bytes_per_s: 0.0,
        stale: None,
    };
    // The first sample has no interval to compute a rate from.
    if let Some(before) = before {
        let elapsed_s = (now - before.at).as_secs_f64();
        let rate = |now: u64, before: u64, reported: f64| {
            let newest = now.saturating_sub(before) as f64 / elapsed_s;
            if reported == 0.0 { newest } else { SMOOTHING * newest + (1.0 - SMOOTHING) * reported }
        };
        stats.rows_per_s = rate(traffic.rows, before.traffic.rows, before.rows_per_s);
        stats.pull_rows_per_s = rate(stats.pulled_rows, before.pulled_rows, before.pull_rows_per_s);
        stats.pull_bytes_per_s =
            rate(stats.pulled_bytes, before.pulled_bytes, before.pull_bytes_per_s);
        stats.log_bytes_per_s = rate(traffic.bytes, before.traffic.bytes, before.log_bytes_per_s);
        stats.stale = stale(traffic, before);
    }
    let size = state.replica_size();
    let report = v1::ShardReport {
        job: hosted.key.job.0,
        shard: hosted.key.shard.0,
        last_lsn: shard.last().0,
        rows: size.rows,
        bytes: if state.has_cold_rows() {
            size.fixed_bytes + size.row_bytes
        } else {
            state.bytes()
        },
        epoch: shard.epoch().0,
        rows_per_s: stats.rows_per_s,
        log_bytes_per_s: stats.log_bytes_per_s,
        replica_bytes: size.bytes,
        row_bytes: size.row_bytes,
        fixed_bytes: size.fixed_bytes,
        sent_bytes: shard.learner().map_or(0, |_| hosted.sent_bytes.load(Ordering::Relaxed)),
        pull_rows_per_s: stats.pull_rows_per_s,
        pull_bytes_per_s: stats.pull_bytes_per_s,
        clock: state.clock(),
        stale_clocks: stats.stale.map(|(clocks, _)| clocks),
        stale_records: stats.stale.map(|(_, records)| records),
    };
    (report, stats)
}

/// Returns the smoothed staleness in clocks and records, or `None` if no push was measured since
/// the previous report.
fn stale(traffic: WriteStats, before: &ShardStats) -> Option<(f64, f64)> {
    let pushes = traffic.measured.saturating_sub(before.traffic.measured);
    let mean = |now: u64, before: u64| now.saturating_sub(before) as f64 / pushes as f64;
    let clocks = mean(traffic.stale_clocks, before.traffic.stale_clocks);
    let records = mean(traffic.stale_records, before.traffic.stale_records);
    let (reported_clocks, reported_records) = before.stale.unwrap_or((clocks, records));
    let smooth = |newest: f64, reported: f64| SMOOTHING * newest + (1.0 - SMOOTHING) * reported;
    (pushes > 0).then(|| (smooth(clocks, reported_clocks), smooth(records, reported_records)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::fixture::{context, counting, push, ticket};
    use crate::shard::{Contact, PushContext};
    use crate::storage::record::ReadVersion;

    #[test]
    fn hit_rate_covers_only_the_rows_since_the_previous_report() {
        let before = DiskCounters { lookups: 100, misses: 100, ..DiskCounters::default() };
        let now = DiskCounters { lookups: 500, misses: 200, reads: 80, ..before };
        let load = now.rates_since(before, 2.0);
        assert_eq!((load.hit_rate, load.reads_per_s), (Some(0.75), 40.0));
        assert_eq!(now.rates_since(now, 2.0).hit_rate, None);
    }

    #[tokio::test]
    async fn traffic_since_previous_report_is_reported_as_a_rate() {
        let (server, _current) = crate::test_support::serving();
        let mut now = Instant::now();
        let mut reporter = Reporter::new(now, &server.process.metrics);
        assert_eq!(reporter.due(&server, now), (Vec::new(), None), "not due yet");
        let mut hurried = Reporter::new(now, &server.process.metrics);
        hurried.hurry();
        let is_due = |ms| hurried.due(&server, now + Duration::from_millis(ms)).1.is_some();
        assert_eq!([1, 2].map(is_due), [true, false]);
        let mut rates = |reporter: &mut Reporter| {
            now += INTERVAL;
            let (reports, load) = reporter.due(&server, now);
            assert!(load.is_some() && reports.len() == 1);
            (reports[0].rows_per_s, reports[0].log_bytes_per_s)
        };
        assert_eq!(rates(&mut reporter), (0.0, 0.0));
        let hosted = server.all().pop().expect("one shard");
        for sequence in 1..=10 {
            let pushed = push(&mut hosted.shard.lock(), counting(sequence, &[1, 2]));
            ticket(pushed);
        }
        let (rows, bytes) = rates(&mut reporter);
        assert!(rows == 10.0 && bytes > 100.0, "{rows} {bytes}");
        assert_eq!(rates(&mut reporter).0, 0.7 * rows, "the rate decays");
        hosted.pulled_rows.fetch_add(40, Ordering::Relaxed);
        hosted.pulled_bytes.fetch_add(2560, Ordering::Relaxed);
        server.process.metrics.pulled_bytes.inc_by(1000);
        server.process.metrics.pull_seconds.observe(0.003);
        now += INTERVAL;
        let (reports, load) = reporter.due(&server, now);
        let load = load.expect("due");
        assert_eq!((reports[0].pull_rows_per_s, load.pulled_bytes_per_s), (20.0, 500.0));
        assert!(reports[0].pull_bytes_per_s == 1280.0 && load.cores > 0, "{load:?}");
        assert!(load.pull_p50_s.is_some_and(|s| (0.002..=0.005).contains(&s)), "{load:?}");
        assert_eq!(load.push_p99_s, None, "there were no push requests");
        assert_eq!((reports[0].stale_clocks, reports[0].stale_records), (None, None));
        // Two pushes based on the same read.
        let read = {
            let shard = hosted.shard.lock();
            Some(ReadVersion { lsn: shard.last(), clock: shard.state().clock() })
        };
        for sequence in 11..=12 {
            let mut shard = hosted.shard.lock();
            let basis = PushContext { read, ..context(shard.epoch(), 1) };
            ticket(shard.push(basis, counting(sequence, &[1]), Contact::Leased, u64::MAX));
        }
        now += INTERVAL;
        let (reports, _) = reporter.due(&server, now);
        assert_eq!((reports[0].stale_clocks, reports[0].stale_records), (Some(0.5), Some(0.5)));
    }
}
