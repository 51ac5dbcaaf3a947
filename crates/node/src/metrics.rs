//! Helpers for Prometheus metrics. The registry is passed in, and there is no global state.
//!
//! Each component has one struct of metrics, built from the [`Registry`] of its
//! [`Node`](crate::process::Node) with the helpers below. A metric's name ends in its unit
//! (`downpour_ps_push_seconds`), or in `_total` for a counter.

use std::sync::{Arc, Mutex, PoisonError};

use prometheus::core::{Collector, Metric as _};
pub use prometheus::{
    CounterVec, Gauge, GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec,
};
use prometheus::{HistogramOpts, Opts, TextEncoder};

/// Upper bounds of the latency buckets in seconds, from 50 µs to 10 s. The default buckets of
/// common libraries start at 5 ms (or at 5 s, if meant as milliseconds), which is longer than most
/// operations in Downpour take.
pub const LATENCY_SECONDS: &[f64] = &[
    50e-6, 100e-6, 200e-6, 500e-6, 1e-3, 2e-3, 5e-3, 10e-3, 20e-3, 50e-3, 100e-3, 200e-3, 500e-3,
    1.0, 2.0, 5.0, 10.0,
];

/// Creates and registers metrics. A duplicate or malformed name is a bug, and panics at startup.
#[derive(Clone, Debug, Default)]
pub struct Registry {
    collectors: prometheus::Registry,
    /// One line per metric. `collectors` cannot list labeled metrics that have no series yet.
    descriptions: Arc<Mutex<Vec<String>>>,
}

impl Registry {
    /// Creates an empty registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the current values of all metrics.
    pub fn gather(&self) -> Vec<prometheus::proto::MetricFamily> {
        self.collectors.gather()
    }

    /// Returns one line per metric, sorted by name, with its tab-separated name, type, labels and
    /// help text.
    pub fn describe(&self) -> String {
        let mut lines = self.descriptions.lock().unwrap_or_else(PoisonError::into_inner);
        lines.sort();
        lines.concat()
    }

    /// Registers a latency histogram, in seconds, with the buckets of [`LATENCY_SECONDS`].
    pub fn latency(&self, name: &str, help: &str) -> Histogram {
        let options = HistogramOpts::new(name, help).buckets(LATENCY_SECONDS.to_vec());
        self.register(Histogram::with_opts(options))
    }

    /// Registers a labeled histogram with the given bucket upper bounds. Resolve the labels once,
    /// not for each observation.
    pub fn histogram_by(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
        buckets: &[f64],
    ) -> HistogramVec {
        let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
        self.register(HistogramVec::new(options, labels))
    }

    /// Registers a counter.
    pub fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.register(IntCounter::new(name, help))
    }

    /// Registers a labeled counter.
    pub fn counter_by(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.register(IntCounterVec::new(Opts::new(name, help), labels))
    }

    /// Registers a labeled counter of seconds.
    pub fn seconds_by(&self, name: &str, help: &str, labels: &[&str]) -> CounterVec {
        self.register(CounterVec::new(Opts::new(name, help), labels))
    }

    /// Registers an integer gauge.
    pub fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.register(IntGauge::new(name, help))
    }

    /// Registers a labeled gauge of real numbers.
    pub fn float_gauge_by(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        self.register(GaugeVec::new(Opts::new(name, help), labels))
    }

    /// Registers a labeled integer gauge.
    pub fn gauge_by(&self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        self.register(IntGaugeVec::new(Opts::new(name, help), labels))
    }

    /// Registers a metric of a kind that has no helper here.
    pub fn register<C: Collector + Clone + 'static>(&self, made: prometheus::Result<C>) -> C {
        let collector = made.expect("metric names, labels and buckets are valid constants");
        self.collectors
            .register(Box::new(collector.clone()))
            .expect("metric names are unique in a process");
        for (desc, family) in collector.desc().into_iter().zip(collector.collect()) {
            let kind = format!("{:?}", family.get_field_type()).to_lowercase();
            let labels = desc.variable_labels.join(", ");
            let line = format!("{}\t{kind}\t{labels}\t{}\n", desc.fq_name, desc.help);
            self.descriptions.lock().unwrap_or_else(PoisonError::into_inner).push(line);
        }
        collector
    }
}

/// Returns the cumulative count of each bucket, followed by the total count, which includes
/// observations above all buckets.
#[must_use]
pub fn cumulative(histogram: &Histogram) -> Vec<u64> {
    let metric = histogram.metric();
    let histogram = metric.get_histogram();
    let buckets = histogram.get_bucket().iter().map(prometheus::proto::Bucket::cumulative_count);
    buckets.chain([histogram.get_sample_count()]).collect()
}

/// Estimates the `share` quantile, in seconds, of the latencies observed between two results of
/// [`cumulative`]. Interpolates linearly within a bucket, and clamps values above all buckets to
/// the last bound. Returns `None` if there were no observations.
#[must_use]
pub fn latency_quantile(before: &[u64], now: &[u64], share: f64) -> Option<f64> {
    let grown = |at: usize| {
        let earlier = before.get(at).copied().unwrap_or(0);
        now.get(at).copied().unwrap_or(0).saturating_sub(earlier) as f64
    };
    let all = grown(LATENCY_SECONDS.len());
    if all == 0.0 {
        return None;
    }
    let wanted = share * all;
    let mut below = 0.0;
    let mut start = 0.0;
    for (at, &end) in LATENCY_SECONDS.iter().enumerate() {
        let up_to_here = grown(at);
        if up_to_here >= wanted && up_to_here > below {
            return Some(start + (end - start) * (wanted - below) / (up_to_here - below));
        }
        (below, start) = (up_to_here, end);
    }
    Some(start)
}

/// Renders all metrics in `registry` in the Prometheus text format.
pub fn render(registry: &Registry) -> String {
    TextEncoder::new()
        .encode_to_string(&registry.gather())
        .unwrap_or_else(|error| format!("# {error}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_covers_only_observations_between_two_counts() {
        let latency = Registry::new().latency("waited_seconds", "Waits");
        latency.observe(5.0);
        let before = cumulative(&latency);
        assert_eq!(latency_quantile(&before, &before, 0.5), None);
        for _ in 0..99 {
            latency.observe(0.000_15);
        }
        latency.observe(0.3);
        let now = cumulative(&latency);
        let of = |share| latency_quantile(&before, &now, share).expect("there are observations");
        assert!((0.000_149..0.000_152).contains(&of(0.5)), "{}", of(0.5));
        assert!((0.2..=0.5).contains(&of(0.995)), "{}", of(0.995));
        assert!((2.0..=5.0).contains(&latency_quantile(&[], &before, 0.5).expect("one")));
    }

    #[test]
    fn quantile_is_clamped_to_the_last_bucket() {
        let latency = Registry::new().latency("waited_seconds", "Waits");
        latency.observe(20.0);
        let slow = cumulative(&latency);
        assert_eq!(latency_quantile(&[], &slow, 0.5), Some(10.0));
        (0..3).for_each(|_| latency.observe(0.3));
        let now = cumulative(&latency);
        assert!(latency_quantile(&[], &now, 0.5).is_some_and(|median| median <= 0.5));
        assert_eq!(latency_quantile(&[], &now, 0.99), Some(10.0));
    }

    #[test]
    fn sub_second_latencies_fall_into_different_buckets() {
        let registry = Registry::new();
        let seconds = registry.latency("downpour_test_seconds", "Time of a test");
        for value in [80e-6, 3e-3, 0.7] {
            seconds.observe(value);
        }
        let text = render(&registry);
        for line in ["le=\"0.0001\"} 1", "le=\"0.005\"} 2", "le=\"1\"} 3"] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn registries_do_not_share_anything() {
        let first = Registry::new();
        let second = Registry::new();
        first.counter("downpour_test_total", "Tests").inc();
        second.counter("downpour_test_total", "Tests");
        assert!(render(&first).contains("downpour_test_total 1"));
        assert!(render(&second).contains("downpour_test_total 0"));
    }
}
