//! The state of the cluster at one moment, with names in place of IDs.
//!
//! The field names are the output of `api/state` and must stay stable. A measurement that is
//! unknown is NaN, which becomes `null` in JSON.

use std::collections::BTreeMap;

use downpour_core::protocol::consistency::Consistency;
use downpour_core::routing::{MoveStep, ShardRoute};
use downpour_proto::v1;
use serde::Serialize;
use serde_json::Value;

use super::format::plural;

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
    pub(super) servers: Vec<Server>,
    pub(super) jobs: Vec<Job>,
    /// The newest event comes first.
    pub(super) events: Vec<Event>,
}

#[derive(Debug, Serialize)]
pub(super) struct Problem {
    /// True if a part of a model is unavailable.
    pub(super) critical: bool,
    pub(super) text: String,
}

#[derive(Debug, Serialize)]
pub(super) struct Coordinator {
    pub(super) id: u64,
    pub(super) address: String,
    /// One of `leader`, `follower`, `learner` and `unreachable`.
    pub(super) state: &'static str,
    pub(super) log_index: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct Server {
    pub(super) name: String,
    pub(super) address: String,
    pub(super) zone: String,
    /// One of `alive`, `cordoned`, `draining` and `dead`.
    pub(super) state: &'static str,
    pub(super) primaries: usize,
    pub(super) backups: usize,
    pub(super) learners: usize,
    pub(super) memory_bytes: f64,
    /// 0 means unlimited.
    pub(super) memory_limit: f64,
    pub(super) pulled_bytes_per_s: f64,
    pub(super) pushed_bytes_per_s: f64,
    pub(super) pull_p50_s: f64,
    pub(super) pull_p99_s: f64,
    pub(super) push_p50_s: f64,
    pub(super) push_p99_s: f64,
}

#[derive(Debug, Serialize)]
pub(super) struct Job {
    pub(super) id: u64,
    pub(super) name: String,
    /// One of `training`, `validating`, `paused`, `finished`, `stopped early`, `idle` and
    /// `unavailable`.
    pub(super) state: &'static str,
    pub(super) restored: bool,
    pub(super) replicas: u32,
    pub(super) consistency: String,
    /// The highest step that the servers have seen.
    pub(super) step: u64,
    /// Epochs trained, with a fraction for the current one. Unknown without a task queue.
    pub(super) epochs_done: f64,
    pub(super) epochs: f64,
    pub(super) samples_per_s: f64,
    /// Mean of the latest losses of the workers that are training.
    pub(super) loss: f64,
    /// Mean staleness of recent pushes, in steps of the fastest worker.
    pub(super) staleness: f64,
    pub(super) validation: Option<Score>,
    pub(super) best_validation: Option<Score>,
    /// The checkpoint in progress, the last complete one and the last failed one.
    pub(super) checkpoints: Vec<Checkpoint>,
    pub(super) shards: Vec<Shard>,
    pub(super) workers: Vec<Worker>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Score {
    pub(super) metric: String,
    pub(super) step: u64,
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

/// The health of a shard, in order of increasing severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Health {
    Healthy,
    Moving,
    UnderReplicated,
    Lost,
}

impl Health {
    pub(super) const ALL: [Self; 4] =
        [Self::Healthy, Self::Moving, Self::UnderReplicated, Self::Lost];

    pub(super) fn name(self) -> &'static str {
        ["healthy", "moving", "under-replicated", "lost"][self as usize]
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Shard {
    pub(super) shard: u32,
    pub(super) state: Health,
    /// The primary and the in-sync backups, as far as they are alive.
    pub(super) primary: Option<String>,
    pub(super) backups: Vec<String>,
    pub(super) learner: Option<String>,
    pub(super) moving: Option<Move>,
    pub(super) rows: f64,
    pub(super) bytes: f64,
    pub(super) pulled_rows_per_s: f64,
    pub(super) pushed_rows_per_s: f64,
    pub(super) staleness: f64,
}

#[derive(Debug, Serialize)]
pub(super) struct Move {
    pub(super) from: String,
    pub(super) to: String,
    /// One of `queued`, `copying`, `promotion` and `removal`.
    pub(super) step: &'static str,
}

#[derive(Debug, Serialize)]
pub(super) struct Worker {
    pub(super) session: u64,
    pub(super) name: String,
    /// One of `worker`, `evaluator` and `operator`.
    pub(super) kind: &'static str,
    /// One of `training`, `straggler`, `paused`, `idle` and, before the first report, `connected`.
    pub(super) state: &'static str,
    pub(super) step: u64,
    pub(super) samples: u64,
    pub(super) samples_per_s: f64,
    pub(super) loss: f64,
    pub(super) step_p50_s: f64,
    pub(super) step_p95_s: f64,
    pub(super) tasks_done: u64,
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

impl Snapshot {
    pub(super) fn new(
        at_ms: u64,
        cluster: &v1::GetClusterResponse,
        events: Vec<v1::ClusterEvent>,
        previous: Option<&Snapshot>,
    ) -> Self {
        let earlier = previous.into_iter().flat_map(|previous| &previous.jobs);
        let earlier = earlier.flat_map(|job| &job.workers);
        let context = Context {
            at_ms,
            nodes: cluster.nodes.iter().map(|node| (node.node, node)).collect(),
            earlier: earlier.map(|worker| (worker.session, worker)).collect(),
        };
        let jobs: Vec<Job> = cluster.jobs.iter().filter_map(|job| context.job(job)).collect();
        let coordinators = cluster.members.iter().map(|member| Coordinator {
            id: member.id,
            address: member.address.clone(),
            state: match () {
                () if member.leader => "leader",
                () if !member.reachable => "unreachable",
                () if member.learner => "learner",
                () => "follower",
            },
            log_index: member.matched,
        });
        let event = |event: v1::ClusterEvent| Event {
            at_ms: event.at_ms,
            kind: event.kind,
            text: event.text,
            caller: event.caller,
        };
        let mut snapshot = Self {
            at_ms,
            problems: Vec::new(),
            coordinators: coordinators.collect(),
            servers: servers(cluster, &jobs),
            jobs,
            events: events.into_iter().rev().map(event).collect(),
        };
        snapshot.problems = snapshot.find_problems(cluster);
        snapshot
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.jobs.iter().flat_map(|job| &job.shards)
    }

    fn find_problems(&self, cluster: &v1::GetClusterResponse) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut add = |critical, text| problems.push(Problem { critical, text });
        let dead = self.servers.iter().filter(|server| server.state == "dead");
        match dead.map(|server| server.name.as_str()).collect::<Vec<_>>().as_slice() {
            [] => {}
            [name] => add(false, format!("Server {name} is dead.")),
            names => {
                let listed = names[..names.len().min(8)].join(", ");
                let end = if names.len() > 8 { " and others." } else { "." };
                add(false, format!("{} servers are dead: {listed}{end}", names.len()));
            }
        }
        for member in self.coordinators.iter().filter(|member| member.state == "unreachable") {
            add(false, format!("Coordinator {} is unreachable.", member.id));
        }
        for job in &self.jobs {
            let (name, all) = (&job.name, plural(job.shards.len(), "shard"));
            for health in [Health::Lost, Health::UnderReplicated] {
                let (count, state) = (job.count(health), health.name());
                if count > 0 {
                    let verb = if count == 1 { "is" } else { "are" };
                    let text = format!("Job {name}: {count} of {all} {verb} {state}.");
                    add(health == Health::Lost, text);
                }
            }
            let ended = job.checkpoints.iter().filter(|checkpoint| checkpoint.ended_ms.is_some());
            let last = ended.max_by_key(|checkpoint| checkpoint.started_ms);
            if let Some(Checkpoint { state: "failed", detail, .. }) = last {
                add(false, format!("Job {name}: the last checkpoint failed: {detail}"));
            }
        }
        for failure in cluster.jobs.iter().filter_map(|job| job.file_failures.first()) {
            let v1::FileFailure { shard, problem, .. } = failure;
            if let Some(Job { name, .. }) = self.jobs.iter().find(|job| job.id == failure.job) {
                add(false, format!("Job {name}: cannot load or save shard {shard}: {problem}"));
            }
        }
        problems.sort_by_key(|problem| !problem.critical);
        problems
    }
}

impl Job {
    pub(super) fn count(&self, health: Health) -> usize {
        self.shards.iter().filter(|shard| shard.state == health).count()
    }

    /// Returns the number of sessions that are workers.
    pub(super) fn worker_count(&self) -> usize {
        self.workers.iter().filter(|worker| worker.kind == "worker").count()
    }
}

fn servers(cluster: &v1::GetClusterResponse, jobs: &[Job]) -> Vec<Server> {
    let mut replicas: BTreeMap<&str, [usize; 3]> = BTreeMap::new();
    for shard in jobs.iter().flat_map(|job| &job.shards) {
        let roles = [shard.primary.as_slice(), &shard.backups, shard.learner.as_slice()];
        for (role, names) in roles.into_iter().enumerate() {
            names.iter().for_each(|name| replicas.entry(name).or_default()[role] += 1);
        }
    }
    let loads = cluster.loads.iter().filter_map(|one| Some((one.server?.incarnation, one.load?)));
    let loads: BTreeMap<u64, v1::NodeLoad> = loads.collect();
    let server = |node: &v1::NodeView| {
        let load = loads.get(&node.incarnation).filter(|_| node.alive);
        let read =
            |field: fn(&v1::NodeLoad) -> Option<f64>| load.and_then(field).unwrap_or(f64::NAN);
        let [primaries, backups, learners] =
            replicas.get(node.name.as_str()).copied().unwrap_or_default();
        Server {
            name: node.name.clone(),
            address: node.address.clone(),
            zone: node.zone.clone(),
            state: match node.admission() {
                _ if !node.alive => "dead",
                v1::Admission::Open => "alive",
                v1::Admission::Cordoned => "cordoned",
                v1::Admission::Draining => "draining",
            },
            primaries,
            backups,
            learners,
            memory_bytes: read(|load| Some(load.memory_bytes as f64)),
            memory_limit: read(|load| Some(load.memory_limit as f64)),
            pulled_bytes_per_s: read(|load| Some(load.pulled_bytes_per_s)),
            pushed_bytes_per_s: read(|load| Some(load.pushed_bytes_per_s)),
            pull_p50_s: read(|load| load.pull_p50_s),
            pull_p99_s: read(|load| load.pull_p99_s),
            push_p50_s: read(|load| load.push_p50_s),
            push_p99_s: read(|load| load.push_p99_s),
        }
    };
    let mut servers: Vec<Server> = cluster.nodes.iter().map(server).collect();
    // The servers that need attention come first, because the overview shows only a few.
    servers.sort_by_cached_key(|one| {
        (one.state != "dead", one.state == "alive", natural_order(&one.name))
    });
    servers
}

/// Returns a key that sorts `ps-2` before `ps-10`.
pub(super) fn natural_order(name: &str) -> (String, usize, String) {
    let stem = name.trim_end_matches(|character: char| character.is_ascii_digit());
    (stem.to_owned(), name.len(), name.to_owned())
}

struct Context<'a> {
    at_ms: u64,
    nodes: BTreeMap<u32, &'a v1::NodeView>,
    /// The workers of the previous snapshot, by session.
    earlier: BTreeMap<u64, &'a Worker>,
}

impl Context<'_> {
    fn job(&self, status: &v1::JobStatus) -> Option<Job> {
        let view = status.view.as_ref()?;
        let spec = view.spec.as_ref()?;
        let reports: BTreeMap<u32, &v1::ShardReport> =
            status.reports.iter().map(|report| (report.shard, report)).collect();
        let shard = |route: &v1::ShardRoute| {
            self.shard(route, reports.get(&route.shard).copied(), spec.replicas)
        };
        let shards: Vec<Shard> = view.shards.iter().map(shard).collect();
        let workers = status.sessions.iter().map(|session| self.worker(session, view.paused));
        let workers: Vec<Worker> = workers.collect();
        let training = workers.iter().filter(|worker| worker.samples_per_s > 0.0);
        let queue = status.task_queue.as_ref();
        let plan = queue.and_then(|queue| queue.plan.as_ref());
        let validation = queue.and_then(|queue| queue.validation.as_ref());
        let scores = validation.and_then(|validation| serde_json::from_str(&validation.state).ok());
        let scores: Value = scores.unwrap_or_default();
        let has_workers = workers.iter().any(|one| one.kind == "worker" && one.state != "idle");
        Some(Job {
            id: view.job,
            name: spec.name.clone(),
            state: match () {
                () if shards.iter().any(|shard| shard.state == Health::Lost) => "unavailable",
                () if view.paused => "paused",
                () if validation.is_some_and(v1::Validation::is_held) => "validating",
                () if validation.is_some_and(|validation| validation.stopped) => "stopped early",
                () if queue.is_some_and(v1::TaskQueueView::is_finished) => "finished",
                () if has_workers => "training",
                () => "idle",
            },
            restored: view.restore.is_some(),
            replicas: spec.replicas,
            consistency: consistency(view),
            step: status.reports.iter().map(|report| report.clock).max().unwrap_or(0),
            epochs_done: queue.zip(plan).map_or(f64::NAN, |(queue, plan)| {
                let done = queue.epoch as f64 + f64::from(queue.done) / f64::from(plan.tasks);
                done.min(plan.epochs as f64)
            }),
            epochs: plan.map_or(f64::NAN, |plan| plan.epochs as f64),
            samples_per_s: sum(workers.iter().map(|worker| worker.samples_per_s)),
            loss: mean(training.map(|worker| (worker.loss, worker.samples_per_s))),
            staleness: mean(shards.iter().map(|shard| (shard.staleness, shard.pushed_rows_per_s))),
            validation: score(&scores["last"], "monitor"),
            best_validation: score(&scores["best"], "metric"),
            checkpoints: checkpoints(status, spec.shards),
            shards,
            workers,
        })
    }

    fn shard(
        &self,
        route: &v1::ShardRoute,
        report: Option<&v1::ShardReport>,
        wanted: u32,
    ) -> Shard {
        let live_name = |server: &v1::ServerRef| {
            let node = self.nodes.get(&server.node)?;
            (node.alive && node.incarnation == server.incarnation).then(|| node.name.clone())
        };
        let primary = route.primary.as_ref().and_then(live_name);
        let backups = route.in_sync.iter().filter(|server| Some(**server) != route.primary);
        let backups: Vec<String> = backups.filter_map(live_name).collect();
        let report = report.filter(|_| primary.is_some());
        let read = |field: fn(&v1::ShardReport) -> f64| report.map_or(f64::NAN, field);
        let moving = self.moving(route);
        Shard {
            shard: route.shard,
            state: match () {
                () if primary.is_none() => Health::Lost,
                () if backups.len() + 1 < wanted as usize => Health::UnderReplicated,
                () if moving.is_some() => Health::Moving,
                () => Health::Healthy,
            },
            rows: read(|report| report.rows as f64),
            bytes: read(|report| report.bytes as f64),
            pulled_rows_per_s: read(|report| report.pull_rows_per_s),
            pushed_rows_per_s: read(|report| report.rows_per_s),
            staleness: read(|report| report.stale_clocks.unwrap_or(f64::NAN)),
            learner: route.learner.as_ref().and_then(live_name),
            primary,
            backups,
            moving,
        }
    }

    fn moving(&self, route: &v1::ShardRoute) -> Option<Move> {
        let v1::ShardMove { from, to } = route.moving?;
        let name = |server: v1::ServerRef| Some(self.nodes.get(&server.node)?.name.clone());
        let step = match ShardRoute::try_from(route.clone()).ok()?.step()? {
            MoveStep::Queued => "queued",
            MoveStep::Copying => "copying",
            MoveStep::Promotion => "promotion",
            MoveStep::Removal => "removal",
        };
        Some(Move { from: name(from?)?, to: name(to?)?, step })
    }

    fn worker(&self, session: &v1::SessionView, paused: bool) -> Worker {
        let progress = session.progress.clone().unwrap_or_default();
        let earlier = self.earlier.get(&session.session).filter(|one| one.step == progress.clock);
        let advanced_ms = earlier.map_or(self.at_ms, |earlier| earlier.advanced_ms);
        let idle_ms = IDLE_MS.max(progress.step_p95_us / 1000 * 3);
        let (state, samples_per_s) = match () {
            () if progress.clock == 0 => ("connected", f64::NAN),
            () if paused => ("paused", 0.0),
            () if self.at_ms.saturating_sub(advanced_ms) > idle_ms => ("idle", 0.0),
            () if session.slow => ("straggler", progress.samples_per_s),
            () => ("training", progress.samples_per_s),
        };
        let seconds = |us: u64| if us > 0 { us as f64 / 1e6 } else { f64::NAN };
        Worker {
            session: session.session,
            name: session.name.clone(),
            kind: match session.kind() {
                v1::SessionKind::Worker | v1::SessionKind::Unspecified => "worker",
                v1::SessionKind::Evaluator => "evaluator",
                v1::SessionKind::Operator => "operator",
            },
            state,
            step: progress.clock,
            samples: progress.samples,
            samples_per_s,
            loss: if progress.clock > 0 { progress.loss } else { f64::NAN },
            step_p50_s: seconds(progress.step_median_us),
            step_p95_s: seconds(progress.step_p95_us),
            tasks_done: session.tasks_done,
            advanced_ms,
        }
    }
}

/// Reads a score from the JSON that workers store for early stopping.
fn score(stored: &Value, metric_key: &str) -> Option<Score> {
    Some(Score {
        metric: stored[metric_key].as_str()?.to_owned(),
        step: stored["clock"].as_u64()?,
        value: stored["value"].as_f64()?,
    })
}

fn consistency(view: &v1::JobView) -> String {
    let modes = Consistency::try_from(view.consistency.clone().unwrap_or_default());
    let Ok(modes) = modes else { return "unknown".into() };
    modes.with_names(|id| {
        let variable = view.variables.iter().find(|variable| variable.id == id.0);
        let spec = variable.and_then(|variable| variable.spec.as_ref());
        spec.map_or_else(|| format!("variable {id}"), |spec| spec.name.clone())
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
