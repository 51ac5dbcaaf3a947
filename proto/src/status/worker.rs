//! Worker sessions and the pushes that they lost to rollbacks.

use serde::Serialize;

use super::job::job_name;
use crate::v1;

/// An open session of a worker, evaluator or operator.
#[derive(Debug, Default, Serialize)]
pub struct Worker {
    /// Name of the job.
    pub job: String,
    /// The ID of the session.
    pub session: u64,
    /// The name.
    pub name: String,
    /// `worker`, `evaluator` or `operator`.
    pub kind: &'static str,
    /// The worker's step.
    pub clock: u64,
    /// Samples that the worker has trained.
    pub samples: u64,
    /// Throughput. 0 while the job is paused, because the last report predates the pause.
    pub samples_per_s: f64,
    /// Whether the job is paused.
    pub paused: bool,
    /// Latest loss, or `None` if it is not finite or was not reported.
    pub loss: Option<f64>,
    /// Median latency of recent steps in seconds, from a step's rows to the acknowledgment of its
    /// push. `None` if not reported.
    pub step_p50_s: Option<f64>,
    /// 95th percentile of that latency.
    pub step_p95_s: Option<f64>,
    /// Mean bytes that a recent step has received.
    pub received_bytes_per_step: u64,
    /// Mean bytes that a recent step has sent.
    pub sent_bytes_per_step: u64,
    /// Whether the bandwidth of a link limits the worker.
    pub network_bound: bool,
    /// Whether the task queue considers the worker a straggler and reassigns its unstarted tasks.
    pub slow: bool,
    /// Acknowledged pushes that were lost when shards rolled back to a checkpoint.
    pub rolled_back: Vec<RolledBack>,
    /// Number of tasks currently leased to the worker.
    pub tasks_leased: u32,
    /// Number of tasks that the worker has completed.
    pub tasks_done: u64,
}

/// A range of one session's pushes to one shard that a rollback discarded.
#[derive(Clone, Debug, Serialize)]
pub struct RolledBack {
    /// Index of the shard in its job.
    pub shard: u32,
    /// The primary epoch in which the shard resumed.
    pub epoch: u64,
    /// Sequence number of the first discarded push.
    pub first: u64,
    /// Sequence number of the last discarded push.
    pub last: u64,
    /// Clock of the first discarded push, if still known.
    pub first_clock: Option<u64>,
    /// Clock of the last discarded push, if still known.
    pub last_clock: Option<u64>,
}

impl From<v1::RolledBackPushes> for RolledBack {
    fn from(pushes: v1::RolledBackPushes) -> Self {
        let v1::RolledBackPushes { shard, epoch, first, last, first_clock, last_clock } = pushes;
        Self { shard, epoch, first, last, first_clock, last_clock }
    }
}

/// A range of discarded pushes together with the session that sent them.
#[derive(Debug, Serialize)]
pub struct LostPushes<'a> {
    pub(super) worker: &'a str,
    pub(super) session: u64,
    #[serde(flatten)]
    pub(super) pushes: &'a RolledBack,
}

impl std::fmt::Display for LostPushes<'_> {
    /// Formats as `worker-0 (session 4): pushes 5 to 6, clocks 2 to 3`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let LostPushes { worker, session, pushes } = self;
        write!(f, "{worker} (session {session}): pushes {} to {}", pushes.first, pushes.last)?;
        match (pushes.first_clock, pushes.last_clock) {
            (Some(first), Some(last)) => write!(f, ", clocks {first} to {last}"),
            _ => Ok(()),
        }
    }
}

pub(super) fn workers(status: &v1::JobStatus) -> Vec<Worker> {
    let job = job_name(status).unwrap_or_default();
    let paused = status.view.as_ref().is_some_and(|view| view.paused);
    let seconds = |us: u64| (us > 0).then_some(us as f64 / 1e6);
    let worker = |session: &v1::SessionView| {
        let progress = session.progress.clone().unwrap_or_default();
        Worker {
            job: job.to_owned(),
            session: session.session,
            name: session.name.clone(),
            kind: match session.kind() {
                v1::SessionKind::Unspecified => "unknown",
                v1::SessionKind::Worker => "worker",
                v1::SessionKind::Evaluator => "evaluator",
                v1::SessionKind::Operator => "operator",
            },
            clock: progress.clock,
            samples: progress.samples,
            samples_per_s: if paused { 0.0 } else { progress.samples_per_s },
            paused,
            loss: (progress.clock > 0 && progress.loss.is_finite()).then_some(progress.loss),
            step_p50_s: seconds(progress.step_median_us),
            step_p95_s: seconds(progress.step_p95_us),
            received_bytes_per_step: progress.received_bytes_per_step,
            sent_bytes_per_step: progress.sent_bytes_per_step,
            network_bound: progress.network_bound && !paused,
            slow: session.slow,
            rolled_back: progress.rolled_back.into_iter().map(RolledBack::from).collect(),
            tasks_leased: session.tasks_leased,
            tasks_done: session.tasks_done,
        }
    };
    status.sessions.iter().map(worker).collect()
}
