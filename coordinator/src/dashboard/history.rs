//! The time series behind the charts, in bounded memory.
//!
//! The field names are the output of `api/history` and must stay stable.

use std::collections::{BTreeMap, VecDeque};

use downpour_proto::status::{Health, Load, Shard};
use serde::Serialize;

use super::snapshot::{Checkpoint, Job, Snapshot, load, reported, sum};

/// The span of a [`Series`], in milliseconds.
pub(super) const SPAN_MS: u64 = 3_600_000;
/// Maximum number of points of a [`Series`]. Bounds its memory if the system clock is set back.
const SERIES_POINTS_MAX: usize = 2048;
/// Maximum number of points of a [`Curve`].
pub(super) const CURVE_POINTS_MAX: usize = 512;
/// Maximum number of checkpoints per job.
const CHECKPOINTS_MAX: usize = 10;

/// The last hour of `N` measurements, by milliseconds since the Unix epoch. NaN marks a gap.
#[derive(Debug, Default, Serialize)]
#[serde(bound = "[f64; N]: Serialize")]
pub(super) struct Series<const N: usize>(pub(super) VecDeque<(u64, [f64; N])>);

impl<const N: usize> Series<N> {
    fn push(&mut self, at_ms: u64, values: [f64; N]) {
        let is_gap = |values: &[f64; N]| values.iter().all(|value| value.is_nan());
        if !is_gap(&values) || self.0.back().is_some_and(|(_, last)| !is_gap(last)) {
            self.0.push_back((at_ms, values));
        }
        while self.0.len() > SERIES_POINTS_MAX
            || self.0.front().is_some_and(|(first, _)| first + SPAN_MS < at_ms)
        {
            self.0.pop_front();
        }
    }

    fn push_gap(&mut self, at_ms: u64) {
        self.push(at_ms, [f64::NAN; N]);
    }
}

/// A measurement by step, over a whole run. When the curve is full, neighboring points are
/// averaged, so its resolution halves.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(super) struct Curve {
    pub(super) points: Vec<(u64, f64)>,
    /// Each point is the mean of up to `2^halvings` values.
    #[serde(skip)]
    halvings: u32,
    /// The number of values in the last point.
    #[serde(skip)]
    in_last: u64,
}

impl Curve {
    pub(super) fn push(&mut self, step: u64, value: f64) {
        if !value.is_finite() || self.points.last().is_some_and(|(last, _)| *last == step) {
            return;
        }
        // After a restore, the job trains the later steps again.
        self.points.retain(|(earlier, _)| *earlier < step);
        match self.points.last_mut() {
            Some(last) if self.in_last < 1 << self.halvings => {
                self.in_last += 1;
                *last = (step, last.1 + (value - last.1) / self.in_last as f64);
            }
            _ => {
                if self.points.len() == CURVE_POINTS_MAX {
                    let merge = |pair: &[(u64, f64)]| (pair[1].0, pair[0].1.midpoint(pair[1].1));
                    self.points = self.points.chunks(2).map(merge).collect();
                    self.halvings += 1;
                }
                self.points.push((step, value));
                self.in_last = 1;
            }
        }
    }
}

#[derive(Debug, Default, Serialize)]
pub(super) struct History {
    /// Rows pulled and pushed per second.
    pub(super) rows_per_s: Series<2>,
    /// The highest median and 99th percentile of any server.
    pub(super) pull_latency_s: Series<2>,
    pub(super) push_latency_s: Series<2>,
    /// The numbers of shards that are moving, under-replicated and lost.
    pub(super) shards: Series<3>,
    /// By name, because a job gets a new ID when it is restored.
    pub(super) jobs: BTreeMap<String, JobHistory>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct JobHistory {
    #[serde(skip)]
    id: u64,
    pub(super) samples_per_s: Series<1>,
    pub(super) staleness: Series<1>,
    pub(super) loss: Curve,
    pub(super) validation_metric: String,
    pub(super) validation: Curve,
    /// The newest checkpoint comes first.
    pub(super) checkpoints: Vec<Checkpoint>,
}

impl History {
    pub(super) fn record(&mut self, snapshot: &Snapshot) {
        let at_ms = snapshot.at_ms;
        let total =
            |of: fn(&Shard) -> f64| sum(snapshot.shards().map(|one| reported(one, of(one))));
        let highest = |of: fn(&Load) -> Option<f64>| {
            let values = snapshot.nodes.iter().map(|node| load(node, of(&node.load)));
            values.fold(f64::NAN, f64::max)
        };
        let rows = [total(|one| one.pull_rows_per_s), total(|one| one.rows_per_s)];
        self.rows_per_s.push(at_ms, rows);
        let pull = [highest(|one| one.pull_p50_s), highest(|one| one.pull_p99_s)];
        self.pull_latency_s.push(at_ms, pull);
        let push = [highest(|one| one.push_p50_s), highest(|one| one.push_p99_s)];
        self.push_latency_s.push(at_ms, push);
        let count =
            |health| snapshot.shards().filter(|shard| shard.health() == health).count() as f64;
        self.shards.push(at_ms, [Health::Moving, Health::UnderReplicated, Health::Lost].map(count));
        let mut earlier = std::mem::take(&mut self.jobs);
        for job in &snapshot.jobs {
            let history = earlier
                .remove(&job.status.name)
                .filter(|one| one.id == job.status.job || job.restored);
            let mut history = history.unwrap_or_default();
            history.record(at_ms, job);
            self.jobs.insert(job.status.name.clone(), history);
        }
    }

    /// Records that the state of the cluster is unknown.
    pub(super) fn record_gap(&mut self, at_ms: u64) {
        for series in [&mut self.rows_per_s, &mut self.pull_latency_s, &mut self.push_latency_s] {
            series.push_gap(at_ms);
        }
        self.shards.push_gap(at_ms);
        for job in self.jobs.values_mut() {
            job.samples_per_s.push_gap(at_ms);
            job.staleness.push_gap(at_ms);
        }
    }
}

impl JobHistory {
    fn record(&mut self, at_ms: u64, job: &Job) {
        self.id = job.status.job;
        self.samples_per_s.push(at_ms, [job.samples_per_s]);
        self.staleness.push(at_ms, [job.status.staleness.stale_clocks.unwrap_or(f64::NAN)]);
        // The step is 0 until the servers have reported to a new leader.
        if job.clock > 0 {
            self.loss.push(job.clock, job.loss);
        }
        if let Some(score) = &job.last_validation {
            if self.validation_metric != score.metric {
                self.validation_metric.clone_from(&score.metric);
                self.validation = Curve::default();
            }
            self.validation.push(score.clock, score.value);
        }
        let is_current = |old: &Checkpoint| job.checkpoints.iter().any(|new| new.name == old.name);
        self.checkpoints.retain(|old| old.ended_ms.is_some() && !is_current(old));
        self.checkpoints.extend(job.checkpoints.iter().cloned());
        self.checkpoints.sort_by_key(|checkpoint| std::cmp::Reverse(checkpoint.started_ms));
        self.checkpoints.truncate(CHECKPOINTS_MAX);
    }
}
