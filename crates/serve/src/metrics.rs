//! The Prometheus metrics of the server.

use downpour_node::metrics::{
    Gauge, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    LATENCY_SECONDS, Registry,
};
use prometheus::{GaugeVec, HistogramOpts, Opts};

pub(crate) struct Metrics {
    pub(crate) requests: IntCounterVec,
    pub(crate) latency: HistogramVec,
    pub(crate) batch_rows: Histogram,
    pub(crate) batch_latency: Histogram,
    pub(crate) fetch_latency: Histogram,
    pub(crate) queue: IntGauge,
    pub(crate) abandoned: IntCounter,
    pub(crate) connections: IntGauge,
    pub(crate) model: IntGaugeVec,
    pub(crate) unauthorized: IntCounter,
    pub(crate) recommend_requests: IntCounterVec,
    pub(crate) recommend_latency: Histogram,
    pub(crate) fallbacks: IntCounter,
    pub(crate) unknown_candidates: IntCounter,
    pub(crate) catalog_items: IntGauge,
    pub(crate) catalog_updates: IntCounter,
    pub(crate) catalog_errors: IntCounter,
    pub(crate) slice_copies: IntGauge,
    pub(crate) slice_copies_wanted: IntGauge,
    pub(crate) peer_retries: IntCounter,
}

/// The metrics that each of the server's models has.
pub(crate) struct ModelMetrics {
    pub(crate) model_age: Gauge,
    pub(crate) vector_age: Gauge,
    pub(crate) following: IntGauge,
    pub(crate) updates: IntCounter,
    pub(crate) polls: IntCounter,
    pub(crate) follow_errors: IntCounter,
    pub(crate) drift_rows: IntGauge,
    pub(crate) psi: GaugeVec,
    pub(crate) psi_limit: GaugeVec,
    pub(crate) missing: GaugeVec,
    pub(crate) training_missing: GaugeVec,
    pub(crate) unseen: GaugeVec,
    pub(crate) unseen_limit: GaugeVec,
    pub(crate) drifted: GaugeVec,
    pub(crate) catalog_unseen: GaugeVec,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> Self {
        let sizes = Vec::from_iter((0..8).map(|power| 4_f64.powi(power)));
        Self {
            requests: registry.counter_by(
                "downpour_serve_requests_total",
                "Inference requests by protocol (http or grpc) and HTTP status, or its equivalent",
                &["protocol", "status"],
            ),
            latency: registry.histogram_by(
                "downpour_serve_request_seconds",
                "Time from the headers of a successful inference request to its response",
                &["protocol"],
                LATENCY_SECONDS,
            ),
            batch_rows: registry.register(Histogram::with_opts(
                HistogramOpts::new("downpour_serve_batch_rows", "Rows in a batch").buckets(sizes),
            )),
            batch_latency: registry
                .latency("downpour_serve_batch_seconds", "Time to score a batch"),
            fetch_latency: registry.latency(
                "downpour_serve_fetch_seconds",
                "Time to fetch the rows of a batch, for a model that is not wholly in memory",
            ),
            queue: registry
                .gauge("downpour_serve_queue_requests", "Requests that are waiting to be scored"),
            abandoned: registry.counter(
                "downpour_serve_abandoned_requests_total",
                "Requests whose client left before the answer",
            ),
            connections: registry.gauge("downpour_serve_connections", "Open connections"),
            model: registry.gauge_by(
                "downpour_serve_model_info",
                "1 for the version that is being served",
                &["model", "version"],
            ),
            unauthorized: registry.counter(
                "downpour_serve_unauthorized_requests_total",
                "Requests that were refused for lack of a valid token",
            ),
            recommend_requests: registry.counter_by(
                "downpour_serve_recommend_requests_total",
                "Requests for recommendations by HTTP status. A batch counts once",
                &["status"],
            ),
            recommend_latency: registry.latency(
                "downpour_serve_recommend_seconds",
                "Time from the headers of a successful request for recommendations to its response",
            ),
            fallbacks: registry.counter(
                "downpour_serve_recommend_fallbacks_total",
                "Users without a known key, who got the fallback",
            ),
            unknown_candidates: registry.counter(
                "downpour_serve_recommend_unknown_candidates_total",
                "Candidates that were not in the catalog",
            ),
            catalog_items: registry.gauge("downpour_serve_catalog_items", "Items in service"),
            catalog_updates: registry.counter(
                "downpour_serve_catalog_updates_total",
                "Versions of the catalog that were put in service",
            ),
            catalog_errors: registry.counter(
                "downpour_serve_catalog_errors_total",
                "Failed attempts to read the catalog or to compute its vectors",
            ),
            slice_copies: registry.gauge(
                "downpour_serve_slice_copies",
                "Fewest reachable copies of any slice of the versions in service; 0 without --peers",
            ),
            slice_copies_wanted: registry.gauge(
                "downpour_serve_slice_copies_wanted",
                "Copies that each slice should have (--copies); 0 without --peers",
            ),
            peer_retries: registry.counter(
                "downpour_serve_peer_retries_total",
                "Calls to another copy of a slice, after one had failed or was slow",
            ),
        }
    }
}

impl ModelMetrics {
    /// `model` becomes a label, which tells the models of one server apart.
    pub(crate) fn new(registry: &Registry, model: Option<&String>) -> Self {
        let options = |name: &str, help: &str| {
            let label = model.map(|model| ("model".to_owned(), model.clone()));
            Opts::new(name, help).const_labels(label.into_iter().collect())
        };
        let seconds = |name, help| registry.register(Gauge::with_opts(options(name, help)));
        let gauge = |name, help| registry.register(IntGauge::with_opts(options(name, help)));
        let counter = |name, help| registry.register(IntCounter::with_opts(options(name, help)));
        let drift =
            |name, help| registry.register(GaugeVec::new(options(name, help), &["kind", "name"]));
        Self {
            model_age: seconds(
                "downpour_serve_model_age_seconds",
                "Time since the served checkpoint was taken",
            ),
            vector_age: seconds(
                "downpour_serve_oldest_vector_age_seconds",
                "Time since the checkpoint of the oldest item vector was taken",
            ),
            following: gauge(
                "downpour_serve_following",
                "1 if the server follows a job and is not pinned",
            ),
            updates: counter(
                "downpour_serve_model_updates_total",
                "Versions that were put in service",
            ),
            polls: counter("downpour_serve_polls_total", "Completed checks for a new version"),
            follow_errors: counter(
                "downpour_serve_follow_errors_total",
                "Checkpoints that were refused, and failed attempts to read the location",
            ),
            drift_rows: gauge("downpour_serve_drift_rows", "Rows in the drift period"),
            psi: drift(
                "downpour_serve_drift_psi",
                "Population stability index of a feature or score in the drift period",
            ),
            psi_limit: drift(
                "downpour_serve_drift_psi_limit",
                "Index above which a feature or score has drifted",
            ),
            missing: drift("downpour_serve_drift_missing_ratio", "Share of rows without a value"),
            training_missing: drift(
                "downpour_serve_drift_training_missing_ratio",
                "Share of training rows without a value",
            ),
            unseen: drift("downpour_serve_drift_unseen_ratio", "Share of keys without a row"),
            unseen_limit: drift(
                "downpour_serve_drift_unseen_limit_ratio",
                "Share of unseen keys above which a feature has drifted",
            ),
            drifted: drift("downpour_serve_drifted", "1 if a feature or score has drifted"),
            catalog_unseen: registry.register(GaugeVec::new(
                options(
                    "downpour_serve_catalog_unseen_ratio",
                    "Share of the catalog's keys that had no row when it was loaded",
                ),
                &["feature"],
            )),
        }
    }
}
