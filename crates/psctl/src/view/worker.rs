//! Worker sessions and the pushes that they lost to rollbacks.

use downpour_proto::v1;
use serde::Serialize;

use super::job::job_name;
use super::yes_no;
use crate::output::{Row, count, latency};

/// An open session of a worker, evaluator or operator.
#[derive(Debug, Serialize)]
pub(crate) struct Worker {
    pub(crate) job: String,
    pub(crate) session: u64,
    pub(crate) name: String,
    pub(crate) kind: &'static str,
    pub(crate) clock: u64,
    pub(crate) samples: u64,
    /// Throughput. 0 while the job is paused, because the last report predates the pause.
    pub(crate) samples_per_s: f64,
    /// Whether the job is paused.
    pub(crate) paused: bool,
    /// Latest loss, or `None` if it is not finite or was not reported.
    pub(crate) loss: Option<f64>,
    /// Median latency of recent steps in seconds, from a step's rows to the acknowledgment of its
    /// push. `None` if not reported.
    pub(crate) step_p50_s: Option<f64>,
    pub(crate) step_p95_s: Option<f64>,
    /// Whether the task queue considers the worker a straggler and reassigns its unstarted tasks.
    pub(crate) slow: bool,
    /// Acknowledged pushes that were lost when shards rolled back to a checkpoint.
    pub(crate) rolled_back: Vec<RolledBack>,
    /// Number of tasks currently leased to the worker.
    pub(crate) tasks_leased: u32,
    pub(crate) tasks_done: u64,
}

/// A range of one session's pushes to one shard that a rollback discarded.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct RolledBack {
    pub(crate) shard: u32,
    /// The primary epoch in which the shard resumed.
    pub(crate) epoch: u64,
    /// Sequence number of the first discarded push.
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// Clock of the first discarded push, if still known.
    pub(crate) first_clock: Option<u64>,
    pub(crate) last_clock: Option<u64>,
}

impl From<v1::RolledBackPushes> for RolledBack {
    fn from(pushes: v1::RolledBackPushes) -> Self {
        let v1::RolledBackPushes { shard, epoch, first, last, first_clock, last_clock } = pushes;
        Self { shard, epoch, first, last, first_clock, last_clock }
    }
}

/// A range of discarded pushes together with the session that sent them.
#[derive(Debug, Serialize)]
pub(crate) struct LostPushes<'a> {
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
            slow: session.slow,
            rolled_back: progress.rolled_back.into_iter().map(RolledBack::from).collect(),
            tasks_leased: session.tasks_leased,
            tasks_done: session.tasks_done,
        }
    };
    status.sessions.iter().map(worker).collect()
}

impl Row for Worker {
    const TITLES: &'static [&'static str] = &[
        "JOB",
        ">SESSION",
        "NAME",
        "KIND",
        ">CLOCK",
        ">SAMPLES",
        ">SAMPLES/S",
        ">STEP P50",
        ">P95",
        "SLOW",
        ">LOSS",
        ">ROLLED BACK",
        ">TASKS LEASED",
        ">DONE",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.job.clone(),
            self.session.to_string(),
            self.name.clone(),
            self.kind.to_owned(),
            count(self.clock),
            count(self.samples),
            if self.paused { "paused".to_owned() } else { count(self.samples_per_s as u64) },
            latency(self.step_p50_s),
            latency(self.step_p95_s),
            yes_no(self.slow),
            self.loss.map(|loss| format!("{loss:.5}")).unwrap_or_default(),
            count(self.rolled_back.iter().map(|pushes| pushes.last + 1 - pushes.first).sum()),
            count(self.tasks_leased.into()),
            count(self.tasks_done),
        ]
    }
}
