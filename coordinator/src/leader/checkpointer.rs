//! Leader task that starts scheduled checkpoints and writes their manifests once all shards are
//! saved (docs/internals/protocol.md 8).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_checkpoint::Error as StoreError;
use downpour_checkpoint::manifest::{CHAIN_MAX, Manifest};
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::ownership::Takeover;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::schedule::is_full_due;
use downpour_checkpoint::store::{Access, Store};
use downpour_core::hash::mix64;
use downpour_core::id::{JobId, ShardId, list};
use downpour_core::protocol::task_queue::TaskQueue;
use downpour_proto::v1;
use parking_lot::Mutex;
use thiserror::Error;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::leader::keyed_tasks::KeyedTasks;
use crate::leader::liveness::Liveness;
use crate::leader::wakeup::{IDLE_INTERVAL, Wakeup};
use crate::leader::{network_check, ownership, reshard};
use crate::raft::{Error as RaftError, Handle, unix_ms};
use crate::state::checkpoints::missing;
use crate::state::command::Body;
use crate::state::command::deleting::{CHECKPOINTS_MAX, CheckpointEntry, CheckpointList};
use crate::state::command::saving::{
    BeginCheckpoint, ERROR_BYTES_MAX, EndCheckpoint, LocationChange, PlaceReshard,
};
use crate::state::deletions::CheckpointRef;
use crate::state::{Cluster, Job};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest interval between two looks at the jobs. Callers wait for a saved checkpoint's end.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The longest interval between two looks at a job that has a schedule.
const SCHEDULE_INTERVAL: Duration = Duration::from_secs(2);
/// A chain of increments that were requested one by one may get this long, however much they weigh.
const REQUESTED_CHAIN_MIN: usize = 10;
/// Time without progress after which a checkpoint is aborted. Extended by the time needed to save
/// the job's largest shard.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(900);
/// Assumed minimum throughput of saving a shard, in bytes per second: a fifth of what a busy server
/// achieves.
const STORED_BYTES_PER_S_MIN: u64 = 10 << 20;
/// Age at which leftovers of deleted or aborted checkpoints are removed. By then no server is still
/// writing to them.
const SWEEP_AGE: Duration = CHECKPOINT_TIMEOUT.saturating_mul(4);
/// The number of younger leftovers that are kept. Every listing reads them, so frequent checkpoints
/// would otherwise get slower for an hour.
const LEFTOVERS_MAX: usize = 16;
/// Interval at which the leader records that an idle job still equals its checkpoint, so that
/// monitoring does not report the checkpoint as overdue.
const UNCHANGED_INTERVAL_MS: u64 = 5 * 60 * 1000;
/// Timeout of the final attempt to write the manifest of an overdue checkpoint.
const FINAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the servers' files to become visible to the leader.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a failed action is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Minimum time between a failed checkpoint and the next scheduled one.
const FAILURE_BACKOFF: Duration = Duration::from_secs(10);

/// Why a checkpoint or restore operation failed.
#[derive(Debug, Error)]
pub enum Failure {
    /// The checkpoint store is unusable or its contents are invalid.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The command was not committed or was rejected.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// The job does not exist.
    #[error("there is no job {0}")]
    NoJob(JobId),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The checkpoint exists, but its files, a base checkpoint or its store are missing.
    #[error("checkpoint {0} cannot be used: {1}")]
    Incomplete(CheckpointName, StoreError),
    /// A server cannot use the checkpoint location.
    #[error("{0}")]
    Server(String),
    /// The job is no longer the writer of the location.
    #[error(
        "another cluster has taken over the checkpoints of job {job:?} in {uri}; save this job to \
         another location, or delete it to resume from those checkpoints"
    )]
    TakenOver {
        /// The job's name.
        job: String,
        /// The location.
        uri: String,
    },
}

/// The latest complete checkpoint of each job and location that awaits retention.
type Completed = Mutex<BTreeMap<(JobId, String), CheckpointName>>;

/// Starts and completes checkpoints whenever this member is the leader, until `stop` is canceled.
pub async fn run(handle: Handle, liveness: Arc<Mutex<Liveness>>, stop: CancellationToken) {
    let mut jobs = KeyedTasks::new();
    let mut seen = Observations::default();
    // Retention has its own tasks, because a slow store can keep it busy for minutes.
    let mut retention = KeyedTasks::new();
    let completed = Arc::new(Completed::default());
    let mut wakeup = Wakeup::new(handle.watch_status());
    loop {
        let is_busy = jobs.is_any_busy() || !completed.lock().is_empty();
        let longest = longest_interval(&handle.cluster(), is_busy);
        tokio::select! {
            () = wakeup.next(INTERVAL_MIN, longest) => {}
            () = stop.cancelled() => return,
        }
        if !handle.status().is_leader() {
            seen = Observations::default();
            continue;
        }
        completed.lock().retain(|key, latest| {
            let is_busy = retention.is_busy(key);
            if !is_busy {
                let (handle, (id, uri), latest) = (handle.clone(), key.clone(), latest.clone());
                retention.spawn(key.clone(), async move {
                    if let Err(error) = apply_retention(&handle, id, &uri, &latest).await {
                        warn!(job = %id, %error, "retention failed; will retry after the next checkpoint");
                    }
                });
            }
            is_busy
        });
        let cluster = handle.cluster();
        seen.observe(&cluster, Instant::now());
        for (&id, job) in &cluster.jobs {
            let (clock, shard_bytes, refused) = {
                let liveness = liveness.lock();
                (
                    liveness.clock(&cluster, id),
                    largest_shard_bytes(&liveness, job),
                    refusal(&liveness, job),
                )
            };
            let known = seen.ages(id, Instant::now());
            let task_queue = cluster.task_queues.get(&id).map(AsRef::as_ref);
            let due = due(job, task_queue, (unix_ms(), known), (clock, shard_bytes));
            let due = match due {
                Some(Action::Start { .. }) if is_unchanged(&cluster, job, &liveness) => {
                    let saved = job.checkpoints.scheduled().complete.unwrap_or_default();
                    let is_stale = unix_ms() > saved.current_ms() + UNCHANGED_INTERVAL_MS;
                    is_stale.then_some(Action::RecordUnchanged)
                }
                due => due,
            };
            let Some(due) = due.or_else(|| refused.map(|_| Action::Abort)) else { continue };
            let handle = handle.clone();
            let liveness = Arc::clone(&liveness);
            let completed = Arc::clone(&completed);
            jobs.spawn(id, async move {
                let done = execute(&handle, (&liveness, &completed), id, (due, known), clock);
                if let Err(error) = done.await {
                    warn!(job = %id, %error, "checkpoint step failed; will retry");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            });
        }
    }
}

/// Returns the time after which an action may be due without a commit.
fn longest_interval(cluster: &Cluster, is_busy: bool) -> Duration {
    if is_busy || cluster.jobs.values().any(|job| job.checkpoints.open.is_some()) {
        return POLL_INTERVAL;
    }
    let schedules = cluster.jobs.values().filter_map(|job| job.checkpoints.schedule.as_ref());
    let intervals = schedules.map(|schedule| match (schedule.every_steps, schedule.every_ms) {
        (0, 0) => SCHEDULE_INTERVAL,
        (0, ms) => Duration::from_millis(ms / 100).clamp(POLL_INTERVAL, SCHEDULE_INTERVAL),
        _ => POLL_INTERVAL,
    });
    intervals.min().unwrap_or(IDLE_INTERVAL)
}

/// How long this leader has known of a job's checkpoints. Uses the local monotonic clock, so clock
/// skew between leaders has no effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CheckpointAges {
    open: Duration,
    /// Time since the open checkpoint started or last saved a shard.
    stalled: Duration,
    complete: Duration,
}

/// When this leader first saw a checkpoint with this number of saved shards.
struct Observation {
    checkpoint: String,
    saved: usize,
    since: Instant,
}

/// For each job, when this leader first saw the open checkpoint, its current progress, and the last
/// complete checkpoint.
#[derive(Default)]
struct Observations(BTreeMap<JobId, [Option<Observation>; 3]>);

impl Observations {
    fn observe(&mut self, cluster: &Cluster, since: Instant) {
        self.0.retain(|id, _| cluster.jobs.contains_key(id));
        for (&id, job) in &cluster.jobs {
            let open = job
                .view
                .requests
                .checkpoint
                .as_ref()
                .map(|checkpoint_spec| &checkpoint_spec.checkpoint);
            let saved = job.checkpoints.open.as_ref().map_or(0, |open| open.saved.len());
            let complete = job.checkpoints.scheduled().complete;
            let complete = complete.as_ref().map(|complete| &complete.checkpoint);
            let there = [(open, 0), (open, saved), (complete, 0)];
            for (seen, (checkpoint, saved)) in self.0.entry(id).or_default().iter_mut().zip(there) {
                let same = |seen: &Observation| {
                    Some(&seen.checkpoint) == checkpoint && seen.saved == saved
                };
                if !seen.as_ref().is_some_and(same) {
                    let checkpoint = checkpoint.cloned();
                    *seen = checkpoint.map(|checkpoint| Observation { checkpoint, saved, since });
                }
            }
        }
    }

    fn ages(&self, id: JobId, now: Instant) -> CheckpointAges {
        let known = |at: usize| {
            let seen = self.0.get(&id)?[at].as_ref()?;
            Some(now.saturating_duration_since(seen.since))
        };
        let [open, stalled, complete] = [0, 1, 2].map(|at| known(at).unwrap_or_default());
        CheckpointAges { open, stalled, complete }
    }
}

/// The next checkpoint action for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// All shards are saved, so write the manifest. If `late` is true, this is the final attempt.
    Finish {
        late: bool,
    },
    /// The checkpoint timed out, or a server cannot store it.
    Abort,
    Start {
        incremental: bool,
    },
    /// A checkpoint is due, but it would equal the last one.
    RecordUnchanged,
}

/// Returns true if the job, as its servers last reported it, equals its last scheduled checkpoint.
fn is_unchanged(cluster: &Cluster, job: &Job, liveness: &Mutex<Liveness>) -> bool {
    let v1::CheckpointLocation { complete, failed, .. } = job.checkpoints.scheduled();
    let Some(complete) = complete else { return false };
    // Only a complete checkpoint clears a failure from the job's status.
    if failed.is_some_and(|failed| failed.created_ms > complete.created_ms) {
        return false;
    }
    let lsns: Vec<u64> = {
        let liveness = liveness.lock();
        let shards = (0..job.view.spec.shards).map(ShardId);
        let reports = shards.filter_map(|shard| liveness.last_report(job.view.job, shard));
        reports.map(|report| report.last_lsn).collect()
    };
    cluster.digest(job, lsns.into_iter()) == complete.digest
}

/// Returns the reported size of the job's largest shard, in bytes.
fn largest_shard_bytes(liveness: &Liveness, job: &Job) -> u64 {
    let shards = (0..job.view.spec.shards).map(ShardId);
    let reports = shards.filter_map(|shard| liveness.last_report(job.view.job, shard));
    reports.map(|report| report.replica_bytes).max().unwrap_or(0)
}

/// Returns the problem of a server that cannot store its shard for the open checkpoint.
fn refusal(liveness: &Liveness, job: &Job) -> Option<String> {
    let open = &job.view.requests.checkpoint.as_ref()?.checkpoint;
    let mut failures = liveness.file_failures(&job.view).into_iter();
    failures.find(|one| one.permanent && one.checkpoint == *open).map(|one| one.problem)
}

fn due(
    job: &Job,
    task_queue: Option<&TaskQueue>,
    (now_ms, known): (u64, CheckpointAges),
    (clock, shard_bytes): (u64, u64),
) -> Option<Action> {
    let checkpoints = &job.checkpoints;
    if let Some(open) = &checkpoints.open {
        let at_barrier = job.view.requests.barrier().is_some();
        let late = match at_barrier {
            true => known.open > Duration::from_millis(open.barrier_timeout_ms),
            // Limit the time without progress, not the total time: servers save only a few shards
            // at a time.
            false => {
                let storing = Duration::from_secs(shard_bytes / STORED_BYTES_PER_S_MIN);
                known.stalled > CHECKPOINT_TIMEOUT + storing
            }
        };
        // Workers wait for new shards even after the old ones are saved.
        return match job.manifest().is_some() && !(late && at_barrier) {
            true => Some(Action::Finish { late }),
            false => late.then_some(Action::Abort),
        };
    }
    let schedule = checkpoints.schedule.as_ref()?;
    let location = checkpoints.scheduled();
    if location.taken_over || (schedule.by_operator && !schedule.is_enabled()) {
        return None;
    }
    // A resume would otherwise undo a restore from another location.
    let lacks_restore = job.view.requests.restore.is_some() && job.base(&schedule.uri).is_none();
    let due = is_due(&location, schedule, (now_ms, known.complete), clock)
        || (lacks_restore && !failed_recently(&location, now_ms))
        || is_epoch_checkpoint_due(job, task_queue, schedule.every_epochs, now_ms)
        || (schedule.is_enabled() && is_final_checkpoint_due(job, task_queue, now_ms));
    let begin = Action::Start { incremental: schedule.full_every != 1 };
    (due && !job.view.variables.is_empty() && !job.has_lost_dense_weights()).then_some(begin)
}

async fn execute(
    handle: &Handle,
    (liveness, completed): (&Mutex<Liveness>, &Completed),
    id: JobId,
    (due, known): (Action, CheckpointAges),
    clock: u64,
) -> Result<(), Failure> {
    let cluster = handle.cluster();
    let Some(job) = cluster.job(id) else { return Ok(()) };
    match due {
        Action::Finish { late } => {
            let error =
                match finish_or_time_out(late, Box::pin(finish(handle, liveness, id, completed)))
                    .await
                {
                    Ok(None) => return Ok(()),
                    Ok(Some(error)) => error,
                    Err(Failure::Store(error)) if error.is_refusal() || error.is_full() => {
                        error.to_string()
                    }
                    Err(error @ Failure::TakenOver { .. }) => error.to_string(),
                    Err(Failure::Store(error @ StoreError::Missing(_)))
                        if known.stalled > VISIBILITY_TIMEOUT =>
                    {
                        format!("{error}; the servers and coordinators must share the location")
                    }
                    Err(error) => return Err(error),
                };
            end(handle, job, format!("cannot write the manifest: {error}")).await
        }
        Action::Abort => {
            let Some(open) = &job.checkpoints.open else { return Ok(()) };
            let awaited = job.awaited();
            let shards = missing(open, job.view.spec.shards);
            let refused = refusal(&liveness.lock(), job);
            let error = if let Some(problem) = refused {
                problem
            } else if shards.is_empty() {
                "timed out loading the new shards".into()
            } else if awaited.is_empty() {
                let failures = liveness.lock().file_failures(&job.view);
                let why =
                    failures.first().map_or_else(String::new, |one| format!(": {}", one.problem));
                format!("timed out saving shards {}{why}", list(shards))
            } else {
                format!(
                    "timed out waiting for workers to reach the barrier: {}",
                    awaited.join(", ")
                )
            };
            end(handle, job, error).await
        }
        Action::RecordUnchanged => {
            let Some(saved) = job.checkpoints.scheduled().complete else { return Ok(()) };
            let unchanged = LocationChange::Unchanged(saved.checkpoint);
            ownership::update(handle, id, &saved.uri, unchanged).await
        }
        Action::Start { incremental } => {
            let nonce = mix64(unix_ms() ^ id.0 << 48 ^ cluster.version << 20) as u32;
            begin(
                handle,
                id,
                StartRequest {
                    uri: "",
                    incremental,
                    nonce,
                    clock,
                    barrier_timeout_ms: 0,
                    shards: 0,
                    is_automatic: true,
                },
            )
            .await
            .map(drop)
        }
    }
}

/// Awaits `finishing`. If `late` is true, returns a store error or timeout as the reason to abort
/// the checkpoint, so that a broken store cannot block the job's checkpoints forever.
async fn finish_or_time_out(
    late: bool,
    finishing: impl Future<Output = Result<(), Failure>>,
) -> Result<Option<String>, Failure> {
    if !late {
        return finishing.await.map(|()| None);
    }
    match tokio::time::timeout(FINAL_ATTEMPT_TIMEOUT, finishing).await {
        Ok(Err(Failure::Store(error))) => Ok(Some(error.to_string())),
        Ok(finished) => finished.map(|()| None),
        Err(_) => Ok(Some(format!("the store did not respond within {FINAL_ATTEMPT_TIMEOUT:?}"))),
    }
}

/// Returns true if enough time or steps have passed since the last complete checkpoint started.
///
/// The clock of the leader that started it may have been ahead, so the time for which this leader
/// has known of it also counts.
fn is_due(
    checkpoints: &v1::CheckpointLocation,
    schedule: &v1::CheckpointSchedule,
    (now_ms, known): (u64, Duration),
    clock: u64,
) -> bool {
    let complete = checkpoints.complete.as_ref();
    // Workers can report any clock value. Subtract rather than add, so that `u64::MAX` does not
    // make every check due.
    let passed = |now: u64, began: u64, every: u64| {
        every > 0 && now.checked_sub(began).is_some_and(|since| since >= every)
    };
    let by_time =
        passed(now_ms, complete.map_or(0, |complete| complete.created_ms), schedule.every_ms)
            || passed(known.as_millis() as u64, 0, schedule.every_ms);
    let by_steps =
        passed(clock, complete.map_or(0, |complete| complete.clock), schedule.every_steps);
    (by_time || by_steps) && !failed_recently(checkpoints, now_ms)
}

/// Returns true if a checkpoint failed within [`FAILURE_BACKOFF`] of now, in either direction,
/// because another leader's clock may differ.
fn failed_recently(checkpoints: &v1::CheckpointLocation, now_ms: u64) -> bool {
    let failed_ms = checkpoints.failed.as_ref().map_or(0, |failed| failed.ended_ms);
    now_ms.abs_diff(failed_ms) < FAILURE_BACKOFF.as_millis() as u64
}

/// Returns true if a multiple of `every` epochs has ended since the last checkpoint started.
fn is_epoch_checkpoint_due(job: &Job, queue: Option<&TaskQueue>, every: u64, now_ms: u64) -> bool {
    let location = job.checkpoints.scheduled();
    let saved = location.complete.as_ref().map_or(0, |complete| complete.tasks_done);
    queue.is_some_and(|queue| {
        let tasks = every.saturating_mul(queue.plan().tasks.into());
        queue.totals().tasks.checked_div(tasks) > saved.checked_div(tasks)
    }) && !failed_recently(&location, now_ms)
}

/// Returns true if training has finished, the last checkpoint misses some of it, and no worker is
/// left. Normally the worker that finishes last requests this checkpoint, but it may have died.
fn is_final_checkpoint_due(job: &Job, task_queue: Option<&TaskQueue>, now_ms: u64) -> bool {
    let trained = task_queue.filter(|one| one.is_finished() && one.finished_by().is_some());
    let location = job.checkpoints.scheduled();
    let saved = location.complete.as_ref().map_or(0, |complete| complete.tasks_done);
    let mut sessions = job.sessions.values();
    trained.is_some_and(|task_queue| task_queue.totals().tasks > saved)
        && sessions.all(|session| session.kind != v1::SessionKind::Worker)
        && !failed_recently(&location, now_ms)
}

/// Parameters of a checkpoint to start.
#[derive(Clone, Copy, Debug)]
pub struct StartRequest<'a> {
    /// The checkpoint location. If empty, the schedule's location is used.
    pub uri: &'a str,
    /// If true, save only what changed since the last checkpoint.
    pub incremental: bool,
    /// Identifies the request, so that retries are idempotent.
    pub nonce: u32,
    /// The current highest worker clock.
    pub clock: u64,
    /// See [`v1::CreateCheckpointRequest`].
    pub barrier_timeout_ms: u64,
    /// See [`BeginCheckpoint::shards`].
    pub shards: u32,
    /// See [`v1::CreateCheckpointRequest`].
    pub is_automatic: bool,
}

/// Commits the start of a checkpoint. Returns its name and the length of its base chain. A retry
/// with the same `nonce` returns the checkpoint that the first call started.
///
/// # Errors
/// Fails if the location is unusable or another checkpoint is in progress.
pub async fn begin(
    handle: &Handle,
    id: JobId,
    request: StartRequest<'_>,
) -> Result<(CheckpointName, u32), Failure> {
    let StartRequest { uri, incremental, nonce, clock, barrier_timeout_ms, shards, is_automatic } =
        request;
    // A request that will be rejected, or that is a retry, must not cause a check.
    let may_begin = handle.read().await?.job(id).is_some_and(|job| {
        let is_new = job.find_by_nonce(nonce).is_none();
        is_new && job.check_may_begin_checkpoint(barrier_timeout_ms > 0).is_ok()
    });
    if may_begin {
        Box::pin(network_check::wait(handle, id)).await?;
    }
    let cluster = handle.cluster();
    let job = cluster.job(id).ok_or(Failure::NoJob(id))?;
    if let Some(begun) = job.find_by_nonce(nonce) {
        return Ok(begun);
    }
    let schedule = job.checkpoints.schedule.clone().unwrap_or_default();
    let uri = if uri.is_empty() { schedule.uri.as_str() } else { uri };
    if uri.is_empty() {
        let problem =
            "uri: is required because the job has no checkpoint schedule with a location".into();
        return Err(Failure::Invalid(problem));
    }
    if job.view.variables.is_empty() {
        let problem =
            format!("job {:?} has no variables yet: there is nothing to save", job.view.spec.name);
        return Err(Failure::Invalid(problem));
    }
    // A request that will be rejected must not take the location over.
    job.check_may_begin_checkpoint(barrier_timeout_ms > 0).map_err(RaftError::Rejected)?;
    let prepared = async {
        let repository = Repository::new(match request.uri {
            "" => open(uri, Access::Write).await?,
            _ => Store::connect(uri, Access::Write).await?,
        });
        let ownership = ownership::acquire(handle, &repository, job, Takeover::Save).await?;
        Ok((ownership.names_from_ms, base(&repository, job, uri, incremental).await?))
    };
    let ((names_from_ms, base), error) = match prepared.await {
        // A scheduled checkpoint must start even if the store is broken, so that its failure is
        // recorded.
        Err(Failure::Store(error)) if request.uri.is_empty() => ((0, None), Some(error)),
        prepared => (prepared?, None),
    };
    // Another checkpoint may have started and ended while the store was read.
    let created_ms = created_ms(handle.cluster().job(id).unwrap_or(job), unix_ms());
    let created_ms = created_ms.max(names_from_ms);
    let name = CheckpointName::at(created_ms, nonce);
    let mut checkpoint_spec = v1::CheckpointSpec {
        uri: uri.into(),
        checkpoint: name.to_string(),
        ..v1::CheckpointSpec::default()
    };
    let mut chain = Vec::new();
    if let Some(base) = base {
        checkpoint_spec.newer_than = base.files.iter().map(|file| file.lsn.0).collect();
        chain = base.chain.iter().chain([&base.checkpoint]).map(ToString::to_string).collect();
    }
    let length = chain.len() as u32;
    let begin = BeginCheckpoint {
        job: id.0,
        request: Some(checkpoint_spec),
        created_ms,
        chain,
        clock,
        barrier_timeout_ms,
        shards,
        is_automatic,
    };
    handle.propose(Body::BeginCheckpoint(begin)).await?;
    info!(job = %id, checkpoint = %name, uri, builds_on = length, "checkpoint started");
    if let Some(error) = error {
        end_named(handle, id, name.to_string(), format!("on the coordinator: {error}")).await?;
    }
    Ok((name, length))
}

/// Returns the creation time for a new checkpoint. Names sort by this time, so it must be later
/// than that of the job's earlier checkpoints and of the one it was restored from, even if their
/// writer's clock was ahead.
fn created_ms(job: &Job, now_ms: u64) -> u64 {
    let ended = [&job.checkpoints.complete, &job.checkpoints.failed].into_iter().flatten();
    let began = job.view.requests.restore.iter();
    let began = began.filter_map(|checkpoint_spec| {
        CheckpointName::new(checkpoint_spec.checkpoint.as_str()).ok()?.unix_ms()
    });
    let open = job.checkpoints.open.iter().map(|open| open.created_ms);
    let before = ended.map(|ended| ended.created_ms).chain(began).chain(open);
    before.map(|before_ms| before_ms + 1).max().unwrap_or(0).max(now_ms)
}

/// Returns the base for an incremental checkpoint. Returns `None`, which forces a full checkpoint,
/// if one is due, if the base has other shards, or if it or one of its bases is deleted or damaged.
async fn base(
    repository: &Repository,
    job: &Job,
    uri: &str,
    incremental: bool,
) -> Result<Option<Manifest>, StoreError> {
    let Some(base) = job.base(uri).and_then(|name| CheckpointName::new(name).ok()) else {
        return Ok(None);
    };
    // A full checkpoint would wait for the servers that have stopped.
    let is_needed = job.checkpoints.unchanged_shards(base.as_str()).next().is_some();
    if !incremental && !is_needed {
        return Ok(None);
    }
    let mut chain = match repository.base(&job.view.spec.name, &base).await {
        Err(error) if error.is_damage() => return Ok(None),
        chain => chain?,
    };
    let is_heavy = is_full_due(&Vec::from_iter(chain.iter().map(Manifest::bytes)));
    let is_full = match job.checkpoints.schedule.as_ref().map(|schedule| schedule.full_every) {
        _ if is_needed => chain.len() >= CHAIN_MAX,
        Some(0) => is_heavy,
        None | Some(1) => is_heavy && chain.len() >= REQUESTED_CHAIN_MIN,
        Some(full_every) => chain.len() >= full_every as usize,
    };
    let base = chain.pop().filter(|manifest| manifest.job.shards == job.view.spec.shards);
    Ok(base.filter(|manifest| !is_full && !was_skipped(job, manifest)))
}

/// Returns true if a later rollback had to use an older checkpoint, so that this one is damaged.
fn was_skipped(job: &Job, manifest: &Manifest) -> bool {
    let rollbacks = job.view.requests.rollbacks.iter();
    let older = rollbacks.filter(|rollback| *rollback.checkpoint < *manifest.checkpoint.as_str());
    older.flat_map(|rollback| &rollback.shards).any(|(shard, &epoch)| {
        manifest.files.get(shard.0 as usize).is_some_and(|file| file.lsn.epoch() < epoch)
    })
}

/// Writes the manifest, completes the checkpoint and requests retention. Confirms leadership first.
/// A manifest written by an earlier leader is identical and therefore accepted.
///
/// A checkpoint for another number of shards completes only in a later call, once those are loaded.
async fn finish(
    handle: &Handle,
    liveness: &Mutex<Liveness>,
    id: JobId,
    completed: &Completed,
) -> Result<(), Failure> {
    let cluster = handle.read().await?;
    let Some(job) = cluster.job(id) else { return Ok(()) };
    let new_shards = job.view.requests.reshard.as_ref();
    if let Some(placed) = new_shards.filter(|new| !new.servers.is_empty()) {
        let progress = reshard::progress(&liveness.lock(), job, placed);
        match cluster.reshard_problem(job).map_or(progress, Err) {
            Err(problem) => return end(handle, job, problem).await,
            Ok((loaded, total)) if loaded < total => return Ok(()),
            Ok(_) => {}
        }
    }
    let (Some(manifest), Some(checkpoint_spec)) = (job.manifest(), &job.view.requests.checkpoint)
    else {
        return Ok(());
    };
    let uri = &checkpoint_spec.uri;
    let repository = Repository::new(open(uri, Access::Read).await?);
    if let Some(problem) = commit_manifest(&repository, &manifest).await? {
        return end(handle, job, problem).await;
    }
    // This check comes last, so that any later writer has seen the manifest.
    let ownership = ownership::acquire(handle, &repository, job, Takeover::Save).await?;
    if ownership.epoch != manifest.writer_epoch {
        return end(handle, job, format!("the job had no valid ownership of {uri}; try again"))
            .await;
    }
    if let Some(unplaced) = new_shards.filter(|new| new.servers.is_empty()) {
        let plan = reshard::plan(&cluster, &liveness.lock(), job, unplaced.shards);
        if let Err(problem) = plan {
            return end(handle, job, problem).await;
        }
        let place = PlaceReshard { job: id.0, checkpoint: manifest.checkpoint.to_string() };
        handle.propose(Body::PlaceReshard(place)).await?;
        return Ok(());
    }
    if manifest.is_whole() {
        match Box::pin(repository.initialize_live(&manifest.job.name)).await {
            // A damaged record of an earlier writer must not keep the job from saving.
            Err(error) if error.is_damage() => warn!(job = %id, %error, "cannot set the channel"),
            initialized => initialized?,
        }
    }
    end(handle, job, String::new()).await?;
    // The checkpoint may have been aborted meanwhile and shards rolled back to the previous one,
    // which must then be kept.
    let cluster = handle.read().await?;
    let Some(job) = cluster.job(id) else { return Ok(()) };
    if job
        .checkpoints
        .complete
        .as_ref()
        .is_none_or(|complete| manifest.checkpoint.as_str() != complete.checkpoint)
    {
        return Ok(());
    }
    let bytes = manifest.bytes();
    let rows = manifest.rows();
    info!(job = %id, checkpoint = %manifest.checkpoint, bytes, rows, "checkpoint complete");
    completed.lock().insert((id, uri.clone()), manifest.checkpoint);
    Ok(())
}

/// Marks the checkpoints for deletion that `latest` has made surplus, and removes old leftovers.
/// The job's next checkpoint may be in progress.
async fn apply_retention(
    handle: &Handle,
    id: JobId,
    uri: &str,
    latest: &CheckpointName,
) -> Result<(), Failure> {
    let cluster = handle.read().await?;
    let Some(job) = cluster.job(id) else { return Ok(()) };
    let repository = Repository::new(open(uri, Access::Read).await?);
    let name = &job.view.spec.name;
    if !ownership::is_writer(&repository, name, cluster.id).await? {
        return Ok(());
    }
    let mut kept = Vec::new();
    let schedule = job.checkpoints.schedule.as_ref().filter(|one| one.uri == uri);
    if let Some(schedule) = schedule.filter(|one| one.keep > 0) {
        let mut used = used(&cluster, uri, name);
        if !schedule.deletes_requested {
            used.extend(repository.requested(name).await?);
        }
        let sorted =
            repository.plan_retention(name, schedule.keep as usize, &used, Some(latest)).await?;
        mark_for_deletion(handle, uri, name, sorted.surplus).await?;
        kept = sorted.kept;
    }
    let before = CheckpointName::at(unix_ms().saturating_sub(SWEEP_AGE.as_millis() as u64), 0);
    let names = repository.names(name).await?.into_iter().rev();
    let mut ended = names.filter(|other| other < latest && kept.binary_search(other).is_err());
    let before = ended.nth(LEFTOVERS_MAX - 1).filter(|nth| *nth > before).unwrap_or(before);
    repository.sweep(name, &before, &kept).await?;
    Ok(())
}

/// Verifies the checkpoint's files and writes its manifest. Returns the reason if the checkpoint
/// can never be completed.
///
/// # Errors
/// Fails if the store fails or a file is missing. Files are missing if each server wrote to its own
/// local directory, in which case nothing could be restored.
async fn commit_manifest(
    repository: &Repository,
    manifest: &Manifest,
) -> Result<Option<String>, StoreError> {
    // A base checkpoint may have been deleted.
    match repository.chain(manifest.clone()).await {
        Ok(_) => {}
        Err(error @ (StoreError::Missing(_) | StoreError::Structure { .. })) => {
            return Ok(Some(format!("base checkpoint is unusable: {error}")));
        }
        Err(error) => return Err(error),
    }
    let name = &manifest.checkpoint;
    let there = repository.check_own_files(manifest).await;
    // Deleting a checkpoint that is in progress writes a deletion marker first.
    if matches!(there, Err(StoreError::Missing(_)))
        && repository.is_deleted(&manifest.job.name, name).await?
    {
        return Ok(Some(format!("{name} was deleted")));
    }
    there?;
    match repository.create_manifest(manifest).await {
        Ok(()) => return Ok(None),
        Err(StoreError::Exists(_)) => {}
        Err(StoreError::Missing(gone)) => {
            return Ok(Some(format!("{name} is incomplete: {gone} was deleted")));
        }
        Err(error) => return Err(error),
    }
    match repository.manifest(&manifest.job.name, name).await {
        Ok(found) if found.files == manifest.files => Ok(None),
        Ok(_) => Ok(Some(format!("{name} already has a manifest that lists different files"))),
        // A deletion wrote its marker and then stopped.
        Err(StoreError::Missing(_)) => Ok(Some(format!("{name} was deleted"))),
        Err(StoreError::Structure { .. }) => Ok(Some(format!("{name} has a damaged manifest"))),
        Err(error) => Err(error),
    }
}

/// Returns the job's checkpoints in this location that must not be deleted.
fn used(cluster: &Cluster, uri: &str, name: &str) -> Vec<CheckpointName> {
    let here = CheckpointRef::new(uri, name, "");
    let used = cluster.checkpoints_in_use().into_iter();
    used.filter(|one| (&one.uri, &one.job) == (&here.uri, &here.job))
        .filter_map(|one| CheckpointName::new(one.checkpoint).ok())
        .collect()
}

/// Proposes to mark surplus checkpoints for deletion. The state machine skips those that are in use
/// when it applies the command.
async fn mark_for_deletion(
    handle: &Handle,
    uri: &str,
    job_name: &str,
    surplus: Vec<Manifest>,
) -> Result<(), Failure> {
    let entry = |manifest: &Manifest| CheckpointEntry {
        name: manifest.checkpoint.to_string(),
        chain: manifest.chain.iter().map(ToString::to_string).collect(),
    };
    for batch in surplus.chunks(CHECKPOINTS_MAX) {
        let checkpoints = batch.iter().map(entry).collect();
        let list = CheckpointList { uri: uri.into(), job_name: job_name.into(), checkpoints };
        handle.propose(Body::MarkForDeletion(list)).await?;
    }
    Ok(())
}

async fn end(handle: &Handle, job: &Job, error: String) -> Result<(), Failure> {
    let Some(open) = &job.view.requests.checkpoint else { return Ok(()) };
    end_named(handle, job.view.job, open.checkpoint.clone(), error).await
}

/// Aborts the job's open checkpoint if a server cannot store it and `uri` is another location, so
/// that a full disk does not block a save to a healthy one.
pub(crate) async fn make_way(
    handle: &Handle,
    liveness: &Mutex<Liveness>,
    id: JobId,
    uri: &str,
) -> Result<(), Failure> {
    let cluster = handle.cluster();
    let Some(job) = cluster.job(id) else { return Ok(()) };
    let Some(open) = job.view.requests.checkpoint.as_ref() else { return Ok(()) };
    let failures = liveness.lock().file_failures(&job.view);
    match failures.into_iter().find(|failure| failure.checkpoint == open.checkpoint) {
        Some(failure) if open.uri != uri => end(handle, job, failure.problem).await,
        _ => Ok(()),
    }
}

async fn end_named(
    handle: &Handle,
    id: JobId,
    checkpoint: String,
    mut error: String,
) -> Result<(), Failure> {
    if !error.is_empty() {
        warn!(job = %id, checkpoint, error, "checkpoint failed");
    }
    while error.len() > ERROR_BYTES_MAX {
        error.pop();
    }
    let end = EndCheckpoint { job: id.0, checkpoint, error, ended_ms: unix_ms() };
    handle.propose(Body::EndCheckpoint(end)).await?;
    Ok(())
}

/// Returns the newest checkpoint that the committed state knows the named job to have in `uri`.
pub(crate) fn newest_in_location(
    cluster: &Cluster,
    uri: &str,
    name: &str,
) -> Option<CheckpointName> {
    let job = cluster.jobs.values().find(|job| job.view.spec.name == name)?;
    CheckpointName::new(job.base(uri)?).ok()
}

/// Opens a store on a blocking thread, because that accesses the disk or reads certificates.
pub(crate) async fn open(uri: &str, access: Access) -> Result<Store, StoreError> {
    Store::open_async(uri, access).await
}

#[cfg(test)]
mod tests;
