//! The coordinator's Prometheus metrics, served at `/metrics`.

use downpour_core::id::SessionId;
use downpour_core::protocol::quality::Finite;
use downpour_core::protocol::task_queue::StreamState;
use downpour_core::routing::ShardRoute;
use downpour_node::metrics::{GaugeVec, Histogram, IntCounter, IntGauge, IntGaugeVec, Registry};

use crate::raft::Status;
use crate::state::lost::lost;
use crate::state::{Cluster, ServerStatus};

/// Registers every metric of the coordinator, for `--dump-metrics`.
pub(crate) fn register_all(registry: &Registry) {
    _ = (RaftMetrics::new(registry), ClusterMetrics::new(registry));
}

/// Metrics of the Raft driver.
#[derive(Clone, Debug)]
pub struct RaftMetrics {
    term: IntGauge,
    is_leader: IntGauge,
    commit: IntGauge,
    applied: IntGauge,
    /// Number of proposals that this member appended as leader.
    pub proposals: IntCounter,
    /// Number of snapshots that this member took.
    pub snapshots: IntCounter,
    /// Latency of durable Raft log writes, in seconds.
    pub persist_seconds: Histogram,
}

impl RaftMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(metrics: &Registry) -> Self {
        RaftMetrics {
            term: metrics.gauge("downpour_coordinator_raft_term", "Current Raft term"),
            is_leader: metrics.gauge(
                "downpour_coordinator_raft_is_leader",
                "1 if this member is the Raft leader, otherwise 0",
            ),
            commit: metrics.gauge(
                "downpour_coordinator_raft_commit",
                "Index of the last committed Raft log entry",
            ),
            applied: metrics.gauge(
                "downpour_coordinator_raft_applied",
                "Index of the last applied Raft log entry",
            ),
            proposals: metrics.counter(
                "downpour_coordinator_raft_proposals_total",
                "Proposals that this member appended as leader",
            ),
            snapshots: metrics.counter(
                "downpour_coordinator_raft_snapshots_total",
                "Raft snapshots that this member took",
            ),
            persist_seconds: metrics.latency(
                "downpour_coordinator_raft_persist_seconds",
                "Latency of durable Raft log writes",
            ),
        }
    }

    /// Updates the gauges from this member's Raft status.
    pub fn observe(&self, status: &Status) {
        self.term.set(status.term as i64);
        self.is_leader.set(status.is_leader().into());
        self.commit.set(status.commit as i64);
        self.applied.set(status.applied as i64);
    }
}

/// The name, the help text and the value of a gauge.
type StreamGauge = (&'static str, &'static str, fn(&StreamState) -> Option<f64>);

/// The gauges of each job that reads a stream.
const STREAM_GAUGES: [StreamGauge; 8] = [
    ("lag_records", "Untrained records at a worker's last look at the source", |stream| {
        Some(stream.lag_records() as f64)
    }),
    ("trained_timestamp_seconds", "Time up to which a followed stream is trained", |stream| {
        let trained_ms = stream.trained_ms();
        (trained_ms > 0 && !stream.is_ending).then(|| trained_ms as f64 / 1000.0)
    }),
    ("malformed_records", "Records that were skipped", |stream| Some(stream.malformed as f64)),
    ("log_loss", "Log loss of the last window", |stream| {
        stream.quality.windows.back()?.log_loss.map(Finite::get)
    }),
    ("auc", "AUC of the last window", |stream| stream.quality.windows.back()?.auc.map(Finite::get)),
    ("calibration", "Mean prediction of the last window divided by its mean label", |stream| {
        stream.quality.windows.back()?.calibration.map(Finite::get)
    }),
    ("withheld", "1 if a breach of the quality limit withholds checkpoints", |stream| {
        Some(stream.quality.breach.is_some().into())
    }),
    ("doubted", "1 if a miss within chance withholds checkpoints until good windows", |stream| {
        Some(stream.quality.doubt.is_some().into())
    }),
];

/// Metrics of the cluster state as applied on this member.
#[derive(Clone, Debug)]
pub struct ClusterMetrics {
    servers: IntGauge,
    servers_dead: IntGauge,
    server_slow: IntGaugeVec,
    jobs: IntGauge,
    sessions: IntGauge,
    shards: IntGauge,
    shards_lost: IntGauge,
    shards_under_replicated: IntGauge,
    /// Start time of each job's newest complete checkpoint, in seconds since the Unix epoch.
    checkpoint_last_success: IntGaugeVec,
    checkpoint_failed: IntGaugeVec,
    input_changes: IntGaugeVec,
    streams: [GaugeVec; STREAM_GAUGES.len()],
    /// Number of servers that this member marked dead as leader.
    pub server_failures: IntCounter,
    /// Number of learners that this member planned as leader.
    pub learners_planned: IntCounter,
    /// Number of expired sessions that this member closed as leader.
    pub expired: IntCounter,
    /// Number of sessions that this member evicted as leader for non-finite gradients.
    pub nonfinite_evictions: IntCounter,
}

impl ClusterMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(metrics: &Registry) -> Self {
        let gauge = |name, help| metrics.gauge(&format!("downpour_coordinator_{name}"), help);
        let counter = |name, help| metrics.counter(&format!("downpour_coordinator_{name}"), help);
        ClusterMetrics {
            servers: gauge("servers", "Registered servers"),
            servers_dead: gauge("servers_dead", "Servers whose latest incarnation is marked dead"),
            server_slow: metrics.gauge_by(
                "downpour_coordinator_server_slow",
                "1 for each live server that is marked slow",
                &["server"],
            ),
            jobs: gauge("jobs", "Jobs in the cluster"),
            sessions: gauge("sessions", "Open sessions of all jobs"),
            shards: gauge("shards", "Shards of all jobs"),
            shards_lost: gauge("shards_lost", "Shards with no live replica"),
            shards_under_replicated: gauge(
                "shards_under_replicated",
                "Shards with fewer live in-sync replicas than their job requires",
            ),
            checkpoint_last_success: metrics.gauge_by(
                "downpour_coordinator_checkpoint_last_success_timestamp_seconds",
                "Time up to which the job is saved, in its schedule's location if it has one",
                &["job"],
            ),
            checkpoint_failed: metrics.gauge_by(
                "downpour_coordinator_checkpoint_failed_timestamp_seconds",
                "Start time of the job's last failed checkpoint; absent if none has failed",
                &["job"],
            ),
            input_changes: metrics.gauge_by(
                "downpour_coordinator_input_changes",
                "Most changes in inputs and labels that a worker reports; 0 except on the leader",
                &["job"],
            ),
            streams: STREAM_GAUGES.map(|(name, help, _)| {
                let name = format!("downpour_coordinator_stream_{name}");
                metrics.float_gauge_by(&name, help, &["job"])
            }),
            server_failures: counter(
                "server_failures_total",
                "Servers that this member marked dead as leader",
            ),
            learners_planned: counter(
                "learners_planned_total",
                "Learners that this member planned as leader, for re-replication and moves",
            ),
            expired: counter(
                "sessions_expired_total",
                "Sessions closed because they were not renewed",
            ),
            nonfinite_evictions: counter(
                "nonfinite_evictions_total",
                "Workers that this member evicted as leader for sending non-finite gradients",
            ),
        }
    }

    /// Updates the gauge of changed inputs from what each session has `reported`.
    pub fn observe_inputs(&self, cluster: &Cluster, reported: impl Fn(SessionId) -> u32) {
        for job in cluster.jobs.values() {
            let changes = job.sessions.keys().map(|&session| reported(session)).max();
            let gauge = self.input_changes.with_label_values(&[job.view.spec.name.as_str()]);
            gauge.set(changes.unwrap_or(0).into());
        }
    }

    /// Updates the gauges from the cluster state.
    pub fn observe(&self, cluster: &Cluster) {
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.servers.set(count(cluster.nodes.len()));
        self.servers_dead
            .set(count(cluster.nodes.values().filter(|node| !node.view.alive).count()));
        for view in cluster.nodes.values().map(|node| &node.view) {
            if view.alive {
                self.server_slow.with_label_values(&[&view.name]).set(view.slow.into());
            } else {
                _ = self.server_slow.remove_label_values(&[&view.name]);
            }
        }
        // Reset only when the number of jobs changes: a series that is missing during a scrape goes
        // stale.
        if self.jobs.get() != count(cluster.jobs.len()) {
            self.checkpoint_last_success.reset();
            self.checkpoint_failed.reset();
            self.input_changes.reset();
            self.streams.iter().for_each(GaugeVec::reset);
        }
        self.jobs.set(count(cluster.jobs.len()));
        self.sessions.set(count(cluster.jobs.values().map(|job| job.sessions.len()).sum()));
        let mut shards = 0;
        let mut under_replicated = 0;
        for job in cluster.jobs.values() {
            let name = job.view.spec.name.as_str();
            let wanted = job.view.spec.replicas as usize;
            let live_replicas = |route: &ShardRoute| {
                let replicas = route
                    .in_sync
                    .iter()
                    .filter(|&&replica| cluster.server_status(replica) == ServerStatus::Alive);
                replicas.count()
            };
            shards += job.view.shards.len();
            under_replicated +=
                job.view.shards.iter().filter(|route| live_replicas(route) < wanted).count();
            for (gauge, (.., value)) in self.streams.iter().zip(STREAM_GAUGES) {
                match cluster.stream(job.view.job).and_then(value) {
                    Some(value) => gauge.with_label_values(&[name]).set(value),
                    None => _ = gauge.remove_label_values(&[name]),
                }
            }
            let location = job.checkpoints.scheduled();
            for (checkpoint, start_time) in [
                (&location.complete, &self.checkpoint_last_success),
                (&location.failed, &self.checkpoint_failed),
            ] {
                if let Some(checkpoint) = checkpoint {
                    start_time
                        .with_label_values(&[name])
                        .set((checkpoint.current_ms() / 1000) as i64);
                }
            }
        }
        self.shards.set(count(shards));
        self.shards_lost.set(count(lost(cluster).len()));
        self.shards_under_replicated.set(count(under_replicated));
    }
}
