//! The [status](downpour_proto::status) of the cluster at one moment, with what only the dashboard
//! adds: whether jobs and workers are making progress, recent checkpoints, and events.
//!
//! The field names are the output of `api/state` and must stay stable. A measurement that is
//! unknown is NaN, which becomes `null` in JSON.

use std::collections::BTreeMap;

use downpour_proto::status::{self, Coordinator, Health, Node, Problem, Shard};
use downpour_proto::v1;
use serde::Serialize;
use serde_json::Value;

/// Minimum time without a step after which a worker is idle. A worker that is blocked repeats its
/// last throughput, and a dead one keeps it until its session expires.
const IDLE_MS: u64 = 10_000;

#[derive(Debug, Serialize)]
pub(super) struct Snapshot {
    /// Time of the snapshot, in milliseconds since the Unix epoch.
    pub(super) at_ms: u64,
    /// The most severe problem comes first.
    pub(super) problems: Vec<Problem>,
    pub(super) coordinators: Vec<Coordinator>,
    /// The servers that need attention come first, because the overview shows only a few.
    pub(super) nodes: Vec<Node>,
    pub(super) jobs: Vec<Job>,
    /// The newest event comes first.
    pub(super) events: Vec<Event>,
}

#[derive(Debug, Serialize)]
pub(super) struct Job {
    #[serde(flatten)]
    pub(super) status: status::Job,
    /// One of `training`, `validating`, `paused`, `finished`, `stopped early`, `idle` and
    /// `unavailable`.
    pub(super) state: &'static str,
    pub(super) restored: bool,
    /// The highest step that the servers have seen.
    pub(super) clock: u64,
    /// Epochs trained, with a fraction for the current one. Unknown without a task queue.
    pub(super) epochs_done: f64,
    pub(super) samples_per_s: f64,
    /// Mean of the latest losses of the workers that are training.
    pub(super) loss: f64,
    pub(super) last_validation: Option<Score>,
    /// The checkpoint in progress, the last complete one and the last failed one.
    pub(super) checkpoints: Vec<Checkpoint>,
    /// In the status, `shards` is their number.
    #[serde(rename = "shard_list")]
    pub(super) shards: Vec<Shard>,
    pub(super) workers: Vec<Worker>,
}

#[derive(Debug, Serialize)]
pub(super) struct Score {
    pub(super) metric: String,
    pub(super) clock: u64,
    pub(super) value: f64,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Checkpoint {
    pub(super) name: String,
    /// One of `saving`, `complete` and `failed`.
    pub(super) state: &'static str,
    pub(super) uri: String,
    pub(super) step: u64,
    pub(super) started_ms: u64,
    pub(super) ended_ms: Option<u64>,
    pub(super) bytes: f64,
    /// The progress, the kind or the error, depending on the state.
    pub(super) detail: String,
}

#[derive(Debug, Serialize)]
pub(super) struct Worker {
    #[serde(flatten)]
    pub(super) status: status::Worker,
    /// One of `training`, `straggler`, `paused`, `idle` and, before the first report, `connected`.
    pub(super) state: &'static str,
    /// Time of the first snapshot that had this step.
    #[serde(skip)]
    advanced_ms: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct Event {
    pub(super) at_ms: u64,
    pub(super) kind: String,
    pub(super) text: String,
    pub(super) caller: String,
}

/// Returns the sum of the known values, or NaN if there are none.
pub(super) fn sum(values: impl Iterator<Item = f64>) -> f64 {
    values.filter(|value| !value.is_nan()).reduce(|a, b| a + b).unwrap_or(f64::NAN)
}

/// Returns the weighted mean of the known values, or NaN if there are none.
fn mean(weighted: impl Iterator<Item = (f64, f64)> + Clone) -> f64 {
    let known = weighted.filter(|(value, _)| !value.is_nan());
    let known = known.map(|(value, weight)| (value, weight.max(1e-9)));
    sum(known.clone().map(|(value, weight)| value * weight)) / sum(known.map(|(_, weight)| weight))
}

/// Returns a measurement of a shard, or NaN if its current primary has not reported.
pub(super) fn reported(shard: &Shard, value: f64) -> f64 {
    if shard.serves && !shard.lost { value } else { f64::NAN }
}

/// Returns a measurement of a server, or NaN if it is dead or has not reported.
pub(super) fn load(node: &Node, value: impl Into<Option<f64>>) -> f64 {
    value.into().filter(|_| node.alive && node.load.replicas.is_some()).unwrap_or(f64::NAN)
}

/// Returns a key that sorts `ps-2` before `ps-10`.
pub(super) fn natural_order(name: &str) -> (String, usize, String) {
    let stem = name.trim_end_matches(|character: char| character.is_ascii_digit());
    (stem.to_owned(), name.len(), name.to_owned())
}

impl Snapshot {
    pub(super) fn new(
        at_ms: u64,
        response: &v1::GetClusterResponse,
        events: Vec<v1::ClusterEvent>,
        previous: Option<&Snapshot>,
    ) -> Self {
        let cluster = status::Cluster::new(response);
        let mut problems = cluster.problems();
        let status::Cluster { coordinators, mut nodes, jobs, shards, workers, .. } = cluster;
        nodes.sort_by_cached_key(|node| {
            (node.alive, node.alive && node.admission == "open", natural_order(&node.name))
        });

        let earlier = previous.into_iter().flat_map(|previous| &previous.jobs);
        let earlier = earlier.flat_map(|job| &job.workers);
        let earlier: BTreeMap<u64, &Worker> =
            earlier.map(|worker| (worker.status.session, worker)).collect();
        let mut members: BTreeMap<String, (Vec<Shard>, Vec<Worker>)> = BTreeMap::new();
        for shard in shards {
            members.entry(shard.job.clone()).or_default().0.push(shard);
        }
        for worker in workers {
            let earlier = earlier.get(&worker.session).copied();
            let (_, own) = members.entry(worker.job.clone()).or_default();
            own.push(Worker::new(worker, earlier, at_ms));
        }
        let jobs = jobs.into_iter().filter_map(|job| {
            let is_own =
                |one: &&v1::JobStatus| one.view.as_ref().is_some_and(|view| view.job == job.job);
            let wire = response.jobs.iter().find(is_own)?;
            let (shards, workers) = members.remove(&job.name).unwrap_or_default();
            Some(Job::new(job, wire, shards, workers))
        });
        let jobs: Vec<Job> = jobs.collect();

        let failures = jobs.iter().filter_map(Job::save_failure);
        problems.extend(failures.map(|text| Problem { critical: false, text }));
        problems.sort_by_key(|problem| !problem.critical);
        let event = |event: v1::ClusterEvent| Event {
            at_ms: event.at_ms,
            kind: event.kind,
            text: event.text,
            caller: event.caller,
        };
        let events = events.into_iter().rev().map(event).collect();
        Self { at_ms, problems, coordinators, nodes, jobs, events }
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.jobs.iter().flat_map(|job| &job.shards)
    }
}

impl Job {
    fn new(
        mut status: status::Job,
        wire: &v1::JobStatus,
        shards: Vec<Shard>,
        workers: Vec<Worker>,
    ) -> Self {
        // Properties hold the model and the paths of its data, and the dashboard has no access
        // control.
        status.properties.clear();
        let validation = wire.task_queue.as_ref().and_then(|queue| queue.validation.as_ref());
        let is_working = |worker: &Worker| worker.status.kind == "worker" && worker.state != "idle";
        let training = workers.iter().filter(|worker| worker.samples_per_s() > 0.0);
        let loss =
            |worker: &Worker| (worker.status.loss.unwrap_or(f64::NAN), worker.samples_per_s());
        Self {
            state: match () {
                () if status.lost_shards > 0 => "unavailable",
                () if status.paused => "paused",
                () if validation.is_some_and(v1::Validation::is_held) => "validating",
                () if validation.is_some_and(|validation| validation.stopped) => "stopped early",
                () if status.data.as_ref().is_some_and(|data| data.over) => "finished",
                () if workers.iter().any(is_working) => "training",
                () => "idle",
            },
            restored: wire.view.as_ref().is_some_and(|view| view.restore.is_some()),
            clock: wire.reports.iter().map(|report| report.clock).max().unwrap_or(0),
            samples_per_s: sum(workers.iter().map(Worker::samples_per_s)),
            loss: mean(training.map(loss)),
            last_validation: validation.and_then(last_score),
            epochs_done: epochs_done(wire).unwrap_or(f64::NAN),
            checkpoints: checkpoints(wire, status.shards),
            status,
            shards,
            workers,
        }
    }

    pub(super) fn count(&self, health: Health) -> usize {
        self.shards.iter().filter(|shard| shard.health() == health).count()
    }

    /// Returns the health of the least healthy shard.
    pub(super) fn health(&self) -> Health {
        self.shards.iter().map(Shard::health).max().unwrap_or(Health::Healthy)
    }

    /// Returns the number of sessions that are workers.
    pub(super) fn worker_count(&self) -> usize {
        self.workers.iter().filter(|worker| worker.status.kind == "worker").count()
    }

    /// Describes a failure to save that the status does not yet count as a problem.
    fn save_failure(&self) -> Option<String> {
        let name = &self.status.name;
        let mut serving = self.shards.iter().filter(|shard| shard.serves);
        if let Some((shard, failure)) =
            serving.find_map(|shard| Some((shard.shard, shard.file_failure.as_ref()?)))
        {
            return Some(format!("job {name}: shard {shard} cannot be saved: {failure}"));
        }
        let ended = self.checkpoints.iter().filter(|checkpoint| checkpoint.ended_ms.is_some());
        let last = ended.max_by_key(|checkpoint| checkpoint.started_ms)?;
        (last.state == "failed" && self.status.unsaved.is_none())
            .then(|| format!("job {name}: the last checkpoint failed: {}", last.detail))
    }
}

impl Worker {
    /// `earlier` is the same session in the previous snapshot.
    fn new(mut status: status::Worker, earlier: Option<&Worker>, at_ms: u64) -> Self {
        let unchanged = earlier.filter(|earlier| earlier.status.clock == status.clock);
        let advanced_ms = unchanged.map_or(at_ms, |earlier| earlier.advanced_ms);
        let idle_ms = IDLE_MS.max((status.step_p95_s.unwrap_or(0.0) * 3000.0) as u64);
        let state = match () {
            () if status.clock == 0 => "connected",
            () if status.paused => "paused",
            () if at_ms.saturating_sub(advanced_ms) > idle_ms => "idle",
            () if status.slow => "straggler",
            () => "training",
        };
        if state == "idle" {
            status.samples_per_s = 0.0;
        }
        Self { status, state, advanced_ms }
    }

    /// Returns NaN before the first report.
    pub(super) fn samples_per_s(&self) -> f64 {
        if self.status.clock == 0 { f64::NAN } else { self.status.samples_per_s }
    }
}

fn epochs_done(status: &v1::JobStatus) -> Option<f64> {
    let queue = status.task_queue.as_ref()?;
    let plan = queue.plan.as_ref().filter(|_| queue.stream.is_none())?;
    let done = queue.epoch as f64 + f64::from(queue.done) / f64::from(plan.tasks);
    Some(done.min(plan.epochs as f64))
}

/// Reads the latest score from the JSON that workers store for early stopping.
fn last_score(validation: &v1::Validation) -> Option<Score> {
    let state: Value = serde_json::from_str(&validation.state).ok()?;
    let last = &state["last"];
    Some(Score {
        metric: last["monitor"].as_str()?.to_owned(),
        clock: last["clock"].as_u64()?,
        value: last["value"].as_f64()?,
    })
}

fn checkpoints(status: &v1::JobStatus, shards: u32) -> Vec<Checkpoint> {
    let Some(all) = &status.checkpoints else { return Vec::new() };
    let open = all.open.iter().filter_map(|open| {
        let spec = open.spec.as_ref()?;
        Some(Checkpoint {
            name: spec.checkpoint.clone(),
            state: "saving",
            uri: spec.uri.clone(),
            step: open.clock,
            started_ms: open.created_ms,
            ended_ms: None,
            bytes: f64::NAN,
            detail: format!("{} of {shards} shards saved", status.saved_shards),
        })
    });
    let ended = all.complete.iter().chain(&all.failed).map(|ended| {
        let (state, bytes, detail) = match ended.error.as_str() {
            "" if ended.chain == 0 => ("complete", ended.bytes as f64, "full"),
            "" => ("complete", ended.bytes as f64, "incremental"),
            error => ("failed", f64::NAN, error),
        };
        Checkpoint {
            name: ended.checkpoint.clone(),
            state,
            uri: ended.uri.clone(),
            step: ended.clock,
            started_ms: ended.created_ms,
            ended_ms: Some(ended.ended_ms),
            bytes,
            detail: detail.to_owned(),
        }
    });
    open.chain(ended).collect()
}
