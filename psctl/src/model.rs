//! The cluster state as psctl presents it: coordinator responses with names in place of IDs.
//!
//! The field names are the `-o json` output and must stay stable.

use std::collections::BTreeMap;

use downpour_core::id::Lsn;
use downpour_core::model::optimizer::Scaling;
use downpour_core::protocol::consistency::Consistency;
use downpour_core::routing::{Move, MoveStep, ShardRoute};
use downpour_proto::v1;
use serde::Serialize;

use crate::output::{Row, bytes, count, latency};
use overdue::overdue_warning;

mod overdue;

/// The state of the entire cluster.
#[derive(Debug, Serialize)]
pub(crate) struct Cluster {
    /// Index in the coordinators' Raft log.
    pub(crate) version: u64,
    pub(crate) coordinators: Vec<Coordinator>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) jobs: Vec<Job>,
    #[serde(skip)]
    pub(crate) shards: Vec<Shard>,
    #[serde(skip)]
    pub(crate) workers: Vec<Worker>,
}

/// A member of the coordinator group.
#[derive(Debug, Serialize)]
pub(crate) struct Coordinator {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) leader: bool,
    pub(crate) term: u64,
    /// Highest log index that the leader knows this member has.
    pub(crate) matched: u64,
    /// Whether the member is still catching up and does not vote.
    pub(crate) learner: bool,
    /// Whether the leader has recently received a message from this member.
    pub(crate) reachable: bool,
}

/// The latest incarnation of a parameter server.
#[derive(Debug, Serialize)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) node: u32,
    pub(crate) incarnation: u64,
    pub(crate) address: String,
    pub(crate) zone: String,
    pub(crate) alive: bool,
    /// One of `open`, `cordoned` and `draining`.
    pub(crate) admission: &'static str,
    /// Number of shards for which the server is the primary.
    pub(crate) primaries: u64,
    /// Number of shards for which the server is an in-sync backup.
    pub(crate) backups: u64,
    /// Rows in the server's primary replicas, as last reported.
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// Rows pushed per second.
    pub(crate) rows_per_s: f64,
    pub(crate) pull_rows_per_s: f64,
    pub(crate) log_bytes_per_s: f64,
    /// Process-level load, as last reported.
    #[serde(flatten)]
    pub(crate) load: Load,
}

/// A server's latest load report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Load {
    pub(crate) memory_bytes: u64,
    /// Memory limit in bytes, or 0 for unlimited.
    pub(crate) memory_limit: u64,
    /// Limit on the total size of replicas in bytes, or 0 if only memory limits it.
    pub(crate) capacity_bytes: u64,
    /// Number of cores used for serving, or 0 if not reported.
    pub(crate) cores: u32,
    /// Number of replicas, including those about to be dropped. `None` if not reported.
    pub(crate) replicas: Option<u32>,
    pub(crate) pushed_bytes_per_s: f64,
    pub(crate) pulled_bytes_per_s: f64,
    /// Median push latency in seconds, from request arrival to response. `None` if there were no
    /// recent requests.
    pub(crate) push_p50_s: Option<f64>,
    pub(crate) push_p99_s: Option<f64>,
    pub(crate) pull_p50_s: Option<f64>,
    pub(crate) pull_p99_s: Option<f64>,
}

impl From<v1::NodeLoad> for Load {
    fn from(load: v1::NodeLoad) -> Self {
        Load {
            memory_bytes: load.memory_bytes,
            memory_limit: load.memory_limit,
            capacity_bytes: load.capacity_bytes,
            cores: load.cores,
            replicas: Some(load.replicas),
            pushed_bytes_per_s: load.pushed_bytes_per_s,
            pulled_bytes_per_s: load.pulled_bytes_per_s,
            push_p50_s: load.push_p50_s,
            push_p99_s: load.push_p99_s,
            pull_p50_s: load.pull_p50_s,
            pull_p99_s: load.pull_p99_s,
        }
    }
}

/// One shard of one job.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Shard {
    pub(crate) job: String,
    pub(crate) shard: u32,
    pub(crate) epoch: u64,
    pub(crate) set_version: u64,
    /// Name of the primary, or `None` if the shard is lost.
    pub(crate) primary: Option<String>,
    /// Whether the primary has reported in its current epoch. Until then, it is fencing the backups
    /// and catching them up.
    pub(crate) serves: bool,
    /// Names of the servers with an in-sync replica, including the primary.
    pub(crate) in_sync: Vec<String>,
    /// Name of the server whose replica is catching up, if any.
    pub(crate) learner: Option<String>,
    /// The replica move in progress, if any.
    pub(crate) moving: Option<ReplicaMove>,
    /// Configured number of replicas.
    pub(crate) replicas: u32,
    pub(crate) lost: bool,
    /// Number of rows, as last reported by the primary.
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) last_lsn: u64,
    /// The error that prevents the primary from loading or saving the shard's checkpoint file.
    pub(crate) file_failure: Option<String>,
    /// The last rollback to a checkpoint after all replicas were lost.
    pub(crate) rollback: Option<Rollback>,
    /// Rows pushed per second.
    pub(crate) rows_per_s: f64,
    pub(crate) pull_rows_per_s: f64,
    pub(crate) log_bytes_per_s: f64,
    /// Mean over the last few seconds. The values are `None` if no push identified the pull it was
    /// computed from.
    #[serde(flatten)]
    pub(crate) staleness: Staleness,
}

/// How far a shard advances between the pull and the push of a gradient.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Staleness {
    /// Staleness in steps of the fastest worker.
    pub(crate) stale_clocks: Option<f64>,
    /// Staleness in records of the shard's log.
    pub(crate) stale_records: Option<f64>,
}

impl Staleness {
    /// Returns the mean over `shards`, weighted by push rate.
    fn mean<'a>(shards: impl Iterator<Item = &'a Shard> + Clone) -> Self {
        let mean = |of: fn(&Staleness) -> Option<f64>| {
            let parts = shards
                .clone()
                .filter_map(|shard| Some((of(&shard.staleness)?, shard.rows_per_s.max(1e-9))));
            let (sum, weight) = parts
                .fold((0.0, 0.0), |(sum, all), (one, weight)| (sum + one * weight, all + weight));
            (weight > 0.0).then(|| sum / weight)
        };
        Staleness {
            stale_clocks: mean(|one| one.stale_clocks),
            stale_records: mean(|one| one.stale_records),
        }
    }
}

impl std::fmt::Display for Staleness {
    /// Formats as `1.2 clocks, 3.4 records`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.stale_clocks, self.stale_records) {
            (Some(clocks), Some(records)) => write!(f, "{clocks:.1} clocks, {records:.1} records"),
            _ => f.write_str("-"),
        }
    }
}

/// A replica move in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ReplicaMove {
    pub(crate) from: String,
    pub(crate) to: String,
    /// Current phase: `queued`, `copying`, `promotion` or `removal`.
    pub(crate) step: &'static str,
}

/// A job and its totals.
#[derive(Debug, Serialize)]
pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) job: u64,
    pub(crate) shards: u32,
    pub(crate) replicas: u32,
    pub(crate) min_in_sync: u32,
    pub(crate) seed: u64,
    pub(crate) version: u64,
    /// Whether workers are barred from starting new steps.
    pub(crate) paused: bool,
    /// The consistency mode in the syntax of `psctl job set-consistency`, followed by per-variable
    /// overrides.
    pub(crate) consistency: String,
    /// Mean staleness of the job's pushes.
    #[serde(flatten)]
    pub(crate) staleness: Staleness,
    pub(crate) lost_shards: u64,
    /// Number of shards with fewer in-sync replicas than configured.
    #[serde(rename = "short_shards")]
    pub(crate) under_replicated_shards: u64,
    pub(crate) sessions: u64,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) variables: Vec<Variable>,
    /// Progress through the data, if the job uses dynamic sharding.
    pub(crate) data: Option<DataProgress>,
    /// A warning if scheduled checkpoints are overdue or failing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unsaved: Option<String>,
}

/// Progress of a job's task queue.
#[derive(Debug, Serialize)]
pub(crate) struct DataProgress {
    /// Current epoch, starting at 1.
    #[serde(rename = "pass")]
    pub(crate) epoch: u64,
    #[serde(rename = "passes")]
    pub(crate) epochs: u64,
    pub(crate) tasks: u32,
    /// Tasks completed in the current epoch.
    pub(crate) done: u32,
    pub(crate) leased: u32,
    pub(crate) pending: u32,
    /// Samples trained over all epochs.
    pub(crate) samples: u64,
    pub(crate) over: bool,
}

impl DataProgress {
    fn new(view: &v1::TaskQueueView) -> Option<Self> {
        let plan = view.plan.as_ref()?;
        Some(Self {
            epoch: (view.epoch + 1).min(plan.epochs),
            epochs: plan.epochs,
            tasks: plan.tasks,
            done: view.done,
            leased: view.leased,
            pending: view.pending,
            samples: view.samples,
            over: view.epoch >= plan.epochs,
        })
    }
}

/// A variable of a job.
#[derive(Debug, Serialize)]
pub(crate) struct Variable {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) kind: &'static str,
    /// The row dimension of a table, or the shape of a dense tensor.
    pub(crate) shape: Vec<u64>,
    /// Colocation group. Tables in one group store equal keys on the same shard.
    pub(crate) group: Option<String>,
    pub(crate) optimizer: String,
}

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
    worker: &'a str,
    session: u64,
    #[serde(flatten)]
    pushes: &'a RolledBack,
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

/// A rollback of a shard to a checkpoint.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Rollback {
    pub(crate) epoch: u64,
    pub(crate) checkpoint: String,
}

impl From<v1::GetClusterResponse> for Cluster {
    fn from(response: v1::GetClusterResponse) -> Self {
        let names: BTreeMap<u32, &str> =
            response.nodes.iter().map(|node| (node.node, node.name.as_str())).collect();
        let is_alive = |server: &v1::ServerRef| {
            let same = |node: &&v1::NodeView| node.node == server.node;
            let node = response.nodes.iter().find(same);
            node.is_some_and(|node| node.alive && node.incarnation == server.incarnation)
        };
        let shards = response.jobs.iter().flat_map(|job| shards(job, &names, is_alive));
        let shards: Vec<Shard> = shards.collect();
        let load = |node: &v1::NodeView| {
            let server = v1::ServerRef { node: node.node, incarnation: node.incarnation };
            let status = response.loads.iter().find(|one| one.server == Some(server));
            status.and_then(|status| status.load).map(Load::from).unwrap_or_default()
        };
        let mut nodes: Vec<Node> =
            response.nodes.iter().map(|node| Node::new(node, load(node), &shards)).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let jobs = response.jobs.iter().filter_map(|job| Job::new(job, &shards)).collect();
        let workers = response.jobs.iter().flat_map(workers).collect();
        let coordinators = response.members.into_iter().map(|member| {
            let v1::MemberView { id, address, leader, term, matched, learner, reachable } = member;
            Coordinator { id, address, leader, term, matched, learner, reachable }
        });
        Self {
            version: response.version,
            coordinators: coordinators.collect(),
            nodes,
            jobs,
            shards,
            workers,
        }
    }
}

fn job_name(status: &v1::JobStatus) -> Option<&str> {
    Some(&status.view.as_ref()?.spec.as_ref()?.name)
}

fn shards(
    status: &v1::JobStatus,
    names: &BTreeMap<u32, &str>,
    is_alive: impl Fn(&v1::ServerRef) -> bool,
) -> Vec<Shard> {
    let (Some(view), Some(job)) = (&status.view, job_name(status)) else { return Vec::new() };
    let replicas = view.spec.as_ref().map_or(0, |spec| spec.replicas);
    let reports: BTreeMap<u32, &v1::ShardReport> =
        status.reports.iter().map(|report| (report.shard, report)).collect();
    let name = |server: &v1::ServerRef| {
        names.get(&server.node).map_or_else(|| format!("node {}", server.node), ToString::to_string)
    };
    let shard = |route: &v1::ShardRoute| {
        let report = reports.get(&route.shard);
        Shard {
            job: job.to_owned(),
            shard: route.shard,
            epoch: route.epoch,
            set_version: route.set_version,
            primary: route.primary.as_ref().map(name),
            serves: report.is_some_and(|report| report.epoch == route.epoch),
            in_sync: route.in_sync.iter().map(name).collect(),
            learner: route.learner.as_ref().map(name),
            moving: moving(route, name),
            replicas,
            // A dead primary stays in the route if no replica could succeed it.
            lost: !route.primary.as_ref().is_some_and(&is_alive),
            rows: report.map_or(0, |report| report.rows),
            bytes: report.map_or(0, |report| report.bytes),
            last_lsn: report.map_or(0, |report| report.last_lsn),
            file_failure: { status.file_failures.iter() }
                .find(|failure| failure.shard == route.shard)
                .map(|failure| failure.problem.clone()),
            rollback: view.rollbacks.iter().find_map(|entry| {
                let own = entry.shards.iter().find(|own| own.shard == route.shard)?;
                Some(Rollback { epoch: own.epoch, checkpoint: entry.checkpoint.clone() })
            }),
            rows_per_s: report.map_or(0.0, |report| report.rows_per_s),
            pull_rows_per_s: report.map_or(0.0, |report| report.pull_rows_per_s),
            log_bytes_per_s: report.map_or(0.0, |report| report.log_bytes_per_s),
            staleness: report.map_or_else(Staleness::default, |report| Staleness {
                stale_clocks: report.stale_clocks,
                stale_records: report.stale_records,
            }),
        }
    };
    view.shards.iter().map(shard).collect()
}

fn moving(route: &v1::ShardRoute, name: impl Fn(&v1::ServerRef) -> String) -> Option<ReplicaMove> {
    let route = ShardRoute::try_from(route.clone()).ok()?;
    let step = match route.step()? {
        MoveStep::Queued => "queued",
        MoveStep::Copying => "copying",
        MoveStep::Promotion => "promotion",
        MoveStep::Removal => "removal",
    };
    let Move { from, to } = route.moving?;
    Some(ReplicaMove { from: name(&from.into()), to: name(&to.into()), step })
}

/// Sums rates. Returns 0 for an empty iterator, where `sum` would return -0.
pub(crate) fn total(rates: impl Iterator<Item = f64>) -> f64 {
    rates.fold(0.0, |sum, rate| sum + rate)
}

fn workers(status: &v1::JobStatus) -> Vec<Worker> {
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

impl Node {
    fn new(view: &v1::NodeView, load: Load, shards: &[Shard]) -> Self {
        let v1::NodeView { node, name, incarnation, address, zone, alive, admission } =
            view.clone();
        let primary_shards: Vec<&Shard> =
            shards.iter().filter(|shard| shard.primary.as_ref() == Some(&name)).collect();
        let member = shards.iter().filter(|shard| shard.in_sync.contains(&name)).count();
        Self {
            node,
            incarnation,
            address,
            zone,
            alive,
            admission: match v1::Admission::try_from(admission) {
                Ok(v1::Admission::Open) => "open",
                Ok(v1::Admission::Cordoned) => "cordoned",
                Ok(v1::Admission::Draining) => "draining",
                Err(_) => "unknown",
            },
            primaries: primary_shards.len() as u64,
            backups: member.saturating_sub(primary_shards.len()) as u64,
            rows: primary_shards.iter().map(|shard| shard.rows).sum(),
            bytes: primary_shards.iter().map(|shard| shard.bytes).sum(),
            rows_per_s: total(primary_shards.iter().map(|shard| shard.rows_per_s)),
            pull_rows_per_s: total(primary_shards.iter().map(|shard| shard.pull_rows_per_s)),
            log_bytes_per_s: total(primary_shards.iter().map(|shard| shard.log_bytes_per_s)),
            load,
            name,
        }
    }
}

impl Job {
    fn new(status: &v1::JobStatus, shards: &[Shard]) -> Option<Self> {
        let view = status.view.as_ref()?;
        let spec = view.spec.as_ref()?;
        let own: Vec<&Shard> = shards.iter().filter(|shard| shard.job == spec.name).collect();
        Some(Self {
            name: spec.name.clone(),
            job: view.job,
            shards: spec.shards,
            replicas: spec.replicas,
            min_in_sync: spec.min_in_sync,
            seed: spec.seed,
            version: view.version,
            paused: view.paused,
            consistency: consistency(view),
            staleness: Staleness::mean(own.iter().copied()),
            lost_shards: own.iter().filter(|shard| shard.lost).count() as u64,
            under_replicated_shards: own.iter().filter(|shard| shard.is_under_replicated()).count()
                as u64,
            sessions: status.sessions.len() as u64,
            rows: own.iter().map(|shard| shard.rows).sum(),
            bytes: own.iter().map(|shard| shard.bytes).sum(),
            labels: status.labels.clone().into_iter().collect(),
            variables: view.variables.iter().filter_map(Variable::new).collect(),
            data: status.task_queue.as_ref().and_then(DataProgress::new),
            unsaved: status.checkpoints.as_ref().and_then(overdue_warning),
        })
    }
}

/// Formats a job's consistency modes, with variable names in place of IDs.
fn consistency(view: &v1::JobView) -> String {
    let modes = view.consistency.clone().unwrap_or_default();
    let Ok(modes) = Consistency::try_from(modes) else { return "unknown".to_owned() };
    modes.with_names(|id| {
        let variable = view.variables.iter().find(|variable| variable.id == id.0);
        let spec = variable.and_then(|variable| variable.spec.as_ref());
        spec.map_or_else(|| format!("variable {id}"), |spec| spec.name.clone())
    })
}

impl Variable {
    fn new(variable: &v1::Variable) -> Option<Self> {
        use v1::optimizer::Kind;
        use v1::variable_spec::Shape;
        let spec = variable.spec.as_ref()?;
        let (kind, shape, group) = match spec.shape.as_ref()? {
            Shape::Table(table) => ("table", vec![u64::from(table.dim)], Some(table.group.clone())),
            Shape::Dense(dense) => ("dense", dense.shape.clone(), None),
        };
        let optimizer = spec.optimizer.as_ref()?;
        let (name, learning_rate) = match optimizer.kind.as_ref()? {
            Kind::Sgd(sgd) => ("sgd", sgd.learning_rate),
            Kind::Momentum(momentum) => ("momentum", momentum.learning_rate),
            Kind::Adagrad(adagrad) => ("adagrad", adagrad.learning_rate),
            Kind::RowwiseAdagrad(adagrad) => ("rowwise_adagrad", adagrad.learning_rate),
            Kind::RmsProp(rms_prop) => ("rms_prop", rms_prop.learning_rate),
            Kind::Adam(adam) => ("adam", adam.learning_rate),
            Kind::AdamW(adam) => ("adam_w", adam.learning_rate),
            Kind::Ftrl(ftrl) => ("ftrl", ftrl.learning_rate),
        };
        let scaling = optimizer.staleness.and_then(|scaling| Scaling::try_from(scaling).ok());
        let scaling = scaling.map(|scaling| format!(", staleness scaling {scaling}"));
        let optimizer = format!("{name}(lr {learning_rate}{})", scaling.unwrap_or_default());
        Some(Self { id: variable.id, name: spec.name.clone(), kind, shape, group, optimizer })
    }
}

impl Shard {
    /// Returns true if the shard is available but has fewer in-sync replicas than configured.
    pub(crate) fn is_under_replicated(&self) -> bool {
        !self.lost && self.in_sync.len() < self.replicas as usize
    }
}

impl std::fmt::Display for ReplicaMove {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}->{} ({})", self.from, self.to, self.step)
    }
}

impl Cluster {
    /// Returns the pushes of open sessions that a rollback of `shard` discarded.
    pub(crate) fn rolled_back(&self, shard: &Shard) -> Vec<LostPushes<'_>> {
        let Shard { job, shard, .. } = shard;
        let workers = self.workers.iter().filter(|worker| worker.job == *job);
        let lost = workers.flat_map(move |worker| {
            let Worker { name, session, rolled_back, .. } = worker;
            let own = rolled_back.iter().filter(move |pushes| pushes.shard == *shard);
            own.map(move |pushes| LostPushes { worker: name, session: *session, pushes })
        });
        lost.collect()
    }

    /// Returns one message for each health problem.
    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if !self.coordinators.iter().any(|member| member.leader) {
            problems.push("the coordinators have no leader".to_owned());
        }
        let unreachable = self.coordinators.iter().filter(|member| !member.reachable);
        problems
            .extend(unreachable.map(|member| format!("coordinator {} is unreachable", member.id)));
        let dead = self.nodes.iter().filter(|node| !node.alive);
        problems.extend(dead.map(|node| format!("node {} is dead", node.name)));
        for job in &self.jobs {
            if job.lost_shards > 0 {
                problems.push(format!(
                    "job {}: {} of {} shards are lost",
                    job.name, job.lost_shards, job.shards
                ));
            }
            if job.under_replicated_shards > 0 {
                let Job { name, under_replicated_shards, shards, replicas, .. } = job;
                problems.push(format!(
                    "job {name}: {under_replicated_shards} of {shards} shards have fewer than \
                     {replicas} in-sync replicas"
                ));
            }
            let own = self.shards.iter().filter(|shard| shard.job == job.name && !shard.serves);
            if let Some((shard, failure)) =
                own.filter_map(|shard| Some((shard.shard, shard.file_failure.as_ref()?))).next()
            {
                problems
                    .push(format!("job {}: shard {shard} cannot be loaded: {failure}", job.name));
            }
            if let Some(unsaved) = &job.unsaved {
                problems.push(format!("job {}: {unsaved}", job.name));
            }
        }
        problems
    }
}

fn yes_no(condition: bool) -> String {
    if condition { "yes" } else { "no" }.to_owned()
}

impl Row for Coordinator {
    const TITLES: &'static [&'static str] =
        &["ID", "ADDRESS", "LEADER", "VOTER", "REACHABLE", ">TERM", ">MATCHED"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.id.to_string(),
            self.address.clone(),
            yes_no(self.leader),
            yes_no(!self.learner),
            yes_no(self.reachable),
            self.term.to_string(),
            self.matched.to_string(),
        ]
    }
}

impl Row for Node {
    const TITLES: &'static [&'static str] = &[
        "NAME",
        ">INCARNATION",
        "ADDRESS",
        "ZONE",
        "ALIVE",
        "ADMISSION",
        ">PRIMARIES",
        ">BACKUPS",
        ">ROWS",
        ">BYTES",
        ">ROWS/S",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.incarnation.to_string(),
            self.address.clone(),
            self.zone.clone(),
            yes_no(self.alive),
            self.admission.to_owned(),
            self.primaries.to_string(),
            self.backups.to_string(),
            count(self.rows),
            bytes(self.bytes),
            count(self.rows_per_s as u64),
        ]
    }
}

impl Row for Shard {
    const TITLES: &'static [&'static str] = &[
        "JOB",
        ">SHARD",
        ">EPOCH",
        "PRIMARY",
        "IN SYNC",
        "LEARNER",
        "MOVING",
        ">ROWS",
        ">BYTES",
        ">LAST LSN",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.job.clone(),
            self.shard.to_string(),
            self.epoch.to_string(),
            self.primary.clone().unwrap_or_else(|| "lost".to_owned()),
            self.in_sync.join(","),
            self.learner.clone().unwrap_or_else(|| "-".to_owned()),
            self.moving.as_ref().map_or_else(|| "-".to_owned(), ReplicaMove::to_string),
            count(self.rows),
            bytes(self.bytes),
            Lsn(self.last_lsn).to_string(),
        ]
    }
}

impl Row for Job {
    const TITLES: &'static [&'static str] = &[
        "NAME",
        ">ID",
        "PAUSED",
        ">SHARDS",
        ">LOST",
        ">UNDER-REPLICATED",
        ">REPLICAS",
        ">VARIABLES",
        ">SESSIONS",
        ">ROWS",
        ">BYTES",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.job.to_string(),
            yes_no(self.paused),
            self.shards.to_string(),
            self.lost_shards.to_string(),
            self.under_replicated_shards.to_string(),
            self.replicas.to_string(),
            self.variables.len().to_string(),
            self.sessions.to_string(),
            count(self.rows),
            bytes(self.bytes),
        ]
    }
}

impl Row for Variable {
    const TITLES: &'static [&'static str] = &[">ID", "NAME", "KIND", "SHAPE", "GROUP", "OPTIMIZER"];
    fn cells(&self) -> Vec<String> {
        let shape: Vec<String> = self.shape.iter().map(ToString::to_string).collect();
        vec![
            self.id.to_string(),
            self.name.clone(),
            self.kind.to_owned(),
            shape.join("x"),
            self.group.clone().unwrap_or_default(),
            self.optimizer.clone(),
        ]
    }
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

#[cfg(test)]
mod tests;
