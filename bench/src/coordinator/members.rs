//! Simulated servers and workers. They make the coordinator calls of the real ones, at the same
//! intervals, but keep as little state as possible.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use downpour_client::{Coordinators, Member};
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::task_queue::TASKS_MAX;
use downpour_proto::v1;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Interval, MissedTickBehavior, sleep};
use tonic::{Response, Status, Streaming};

/// Number of workers that start or stop at the same time.
const STARTING_MAX: usize = 64;
/// Number of times that a starting worker reads the job's status.
const STATUS_READS: usize = 6;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const TASK_POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLLS_PER_TASK: u64 = 4;
/// Members retry until the benchmark's own timeout ends the run.
const DEADLINE: Duration = Duration::from_secs(24 * 3600);

/// The kinds of traffic that are counted separately.
#[derive(Clone, Copy)]
pub(super) enum Traffic {
    Watch,
    Heartbeat,
    Renewal,
    Task,
    Other,
}

impl Traffic {
    pub(super) const KINDS: usize = Traffic::Other as usize + 1;
}

/// The settings and counters of all members.
pub(super) struct Shared {
    pub(super) address: String,
    pub(super) spec: JobSpec,
    pub(super) bytes: [AtomicU64; Traffic::KINDS],
    pub(super) tasks_done: AtomicU64,
    pub(super) servers_ready: AtomicU32,
    /// The number of workers that have joined and not left.
    pub(super) workers_ready: AtomicU32,
    /// The version of the job's view that each worker has.
    pub(super) view_versions: Vec<AtomicU64>,
    /// Set to make all workers close their sessions.
    pub(super) leave: watch::Sender<bool>,
    starting: Semaphore,
}

impl Shared {
    pub(super) fn new(address: String, spec: JobSpec, workers: u32) -> Self {
        Shared {
            address,
            spec,
            bytes: Default::default(),
            tasks_done: 0.into(),
            servers_ready: 0.into(),
            workers_ready: 0.into(),
            view_versions: (0..workers).map(|_| 0.into()).collect(),
            leave: watch::Sender::new(false),
            starting: Semaphore::new(STARTING_MAX),
        }
    }
}

/// One member's connection, which counts its traffic.
struct Connection {
    shared: Arc<Shared>,
    coordinators: Coordinators,
}

/// Calls an RPC of the coordinator through a [`Connection`].
macro_rules! call {
    ($connection:expr, $kind:ident, $rpc:ident, $request:expr) => {
        $connection.call(
            Traffic::$kind,
            stringify!($rpc),
            $request,
            |mut member, request| async move { member.$rpc(request).await },
        )
    };
}

impl Connection {
    fn new(shared: &Arc<Shared>) -> Result<Self> {
        let coordinators = Coordinators::parse(&shared.address)?.with_deadline(DEADLINE);
        Ok(Connection { shared: shared.clone(), coordinators })
    }

    fn count(&self, kind: Traffic, message: &impl Message) {
        self.shared.bytes[kind as usize].fetch_add(message.encoded_len() as u64, Relaxed);
    }

    async fn call<
        Q: Message + Clone,
        R: Message,
        F: Future<Output = Result<Response<R>, Status>>,
    >(
        &self,
        kind: Traffic,
        what: &'static str,
        request: Q,
        rpc: impl Fn(Member, Q) -> F,
    ) -> Result<R> {
        self.count(kind, &request);
        let call = self.coordinators.call(what, |member| rpc(member, request.clone()));
        let response = Box::pin(call).await?;
        self.count(kind, &response);
        Ok(response)
    }

    /// Returns the next event of `stream`, which is opened with `request` if necessary.
    async fn next_event(
        &self,
        stream: &mut Option<Streaming<v1::WatchEvent>>,
        request: v1::WatchRequest,
    ) -> Result<v1::WatchEvent> {
        loop {
            let Some(events) = stream else {
                let open = |mut member: Member| async move { member.watch(request).await };
                *stream = Some(Box::pin(self.coordinators.call("watch", open)).await?);
                continue;
            };
            if let Ok(Some(event)) = events.message().await {
                self.count(Traffic::Watch, &event);
                return Ok(event);
            }
            *stream = None;
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Returns the views of an event, with all routes or with the changed ones.
fn views(event: v1::WatchEvent) -> impl Iterator<Item = v1::JobView> {
    event.jobs.into_iter().chain(event.deltas.into_iter().filter_map(|delta| delta.view))
}

fn every(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// The routes of the shards that a server is the primary of, by job and shard.
type Primaries = Mutex<BTreeMap<(u64, u32), v1::ShardRoute>>;

/// Runs a server until it is dropped, which the coordinator sees as a crash.
pub(super) async fn server(shared: Arc<Shared>, number: u32) -> Result<()> {
    // The coordinator probes this address when a heartbeat is late.
    let listener = TcpListener::bind("127.0.0.1:0").context("cannot listen; raise `ulimit -n`")?;
    let connection = Connection::new(&shared)?;
    let request = v1::RegisterServerRequest {
        protocol_version: downpour_proto::transport::group::PROTOCOL_VERSION,
        name: number.to_string(),
        address: listener.local_addr()?.to_string(),
        request_id: connection.coordinators.request_id(),
        ..Default::default()
    };
    let registered = call!(connection, Other, register_server, request).await?;
    let me = registered.server.context("the registration has no server")?;
    let interval = Duration::from_millis(registered.heartbeat_ms);
    let primaries = Mutex::default();
    shared.servers_ready.fetch_add(1, Relaxed);
    let Err(error) = tokio::select! {
        failed = heartbeats(&connection, me, interval, &primaries) => failed,
        failed = repair(&connection, me, &primaries) => failed,
    };
    Err(error)
}

async fn heartbeats(
    connection: &Connection,
    me: v1::ServerRef,
    interval: Duration,
    primaries: &Primaries,
) -> Result<Infallible> {
    let mut ticks = every(interval);
    let mut reported = tokio::time::Instant::now();
    loop {
        let now = ticks.tick().await;
        let mut request = v1::HeartbeatRequest { server: Some(me), ..Default::default() };
        if now - reported >= REPORT_INTERVAL {
            reported = now;
            request.reports = primaries.lock().iter().map(report).collect();
            request.load =
                Some(v1::NodeLoad { memory_bytes: 1 << 37, cores: 32, ..Default::default() });
        }
        let response = call!(connection, Heartbeat, heartbeat, request).await?;
        ensure!(!response.fenced, "the coordinator marked a running server dead");
    }
}

fn report((&(job, shard), route): (&(u64, u32), &v1::ShardRoute)) -> v1::ShardReport {
    v1::ShardReport {
        job,
        shard,
        epoch: route.epoch,
        last_lsn: route.epoch << 40,
        rows: 10_000_000,
        bytes: 2_500_000_000,
        replica_bytes: 2_500_000_000,
        rows_per_s: 1e5,
        log_bytes_per_s: 1e7,
        pull_rows_per_s: 1e5,
        pull_bytes_per_s: 1e7,
        clock: 100_000,
        ..Default::default()
    }
}

/// Follows the routes. As a primary, removes dead backups and adds learners at once.
async fn repair(
    connection: &Connection,
    me: v1::ServerRef,
    primaries: &Primaries,
) -> Result<Infallible> {
    let mut stream = None;
    let mut dead = BTreeSet::new();
    let watch = v1::WatchRequest { job: 0, deltas: true, view_version: 0 };
    let record = |job, route: v1::ShardRoute| {
        let key = (job, route.shard);
        let mut primaries = primaries.lock();
        if route.primary != Some(me) {
            primaries.remove(&key);
        } else if primaries.get(&key).is_none_or(|known| known.set_version < route.set_version) {
            primaries.insert(key, route);
        }
    };
    loop {
        let event = connection.next_event(&mut stream, watch).await?;
        dead.extend(event.nodes.iter().filter(|node| !node.alive).map(|node| node.node));
        for view in views(event) {
            view.shards.into_iter().for_each(|route| record(view.job, route));
        }
        let change = |(&(job, shard), route): (&(u64, u32), &v1::ShardRoute)| {
            let remove = route.in_sync.iter().filter(|replica| dead.contains(&replica.node));
            let add = Vec::from_iter(route.learner);
            let remove = Vec::from_iter(remove.copied());
            (add.len() + remove.len() > 0).then(|| v1::ChangeInSyncRequest {
                job,
                shard,
                epoch: route.epoch,
                set_version: route.set_version,
                primary: Some(me),
                add,
                remove,
                ..Default::default()
            })
        };
        let changes: Vec<_> = primaries.lock().iter().filter_map(change).collect();
        for request in changes {
            let job = request.job;
            let response = call!(connection, Other, change_in_sync, request).await?;
            record(job, response.route.unwrap_or_default());
        }
    }
}

/// Runs a worker until [`Shared::leave`] is set.
pub(super) async fn worker(shared: Arc<Shared>, number: u32) -> Result<()> {
    let starting = shared.starting.acquire().await?;
    let connection = Connection::new(&shared)?;
    let seen = &shared.view_versions[number as usize];
    let (job, session) = open(&connection, number, seen).await?;
    let follow = async {
        let mut stream = None;
        loop {
            let watch = v1::WatchRequest { job, deltas: true, view_version: seen.load(Relaxed) };
            let event = connection.next_event(&mut stream, watch).await?;
            views(event).for_each(|view| _ = seen.fetch_max(view.version, Relaxed));
        }
    };
    let renew = async {
        let progress =
            v1::WorkerProgress { clock: 100_000, samples_per_s: 1e4, ..Default::default() };
        let request = v1::RenewSessionRequest {
            job,
            session,
            progress: Some(progress),
            ..Default::default()
        };
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let open = call!(connection, Renewal, renew_session, request.clone()).await?.open;
            ensure!(open || *shared.leave.borrow(), "the session of a running worker expired");
        }
    };
    let train = async {
        let mut tasks = Tasks::join(&connection, job, session).await?;
        drop(starting);
        shared.workers_ready.fetch_add(1, Relaxed);
        // Spread the workers' requests over the interval.
        sleep(TASK_POLL_INTERVAL * (number % 100) / 100).await;
        let mut leave = shared.leave.subscribe();
        let mut ticks = every(TASK_POLL_INTERVAL);
        loop {
            tokio::select! {
                _ = leave.wait_for(|leave| *leave) => break,
                _ = ticks.tick() => {}
            }
            tasks.poll(&connection).await?;
        }
        let _stopping = shared.starting.acquire().await?;
        call!(connection, Other, close_session, v1::CloseSessionRequest { job, session }).await?;
        shared.workers_ready.fetch_sub(1, Relaxed);
        Ok(())
    };
    tokio::select! {
        failed = follow => failed,
        failed = renew => failed,
        left = train => left,
    }
}

/// Opens a session as the training engine does. Returns the IDs of the job and the session.
async fn open(connection: &Connection, number: u32, seen: &AtomicU64) -> Result<(u64, u64)> {
    let spec = &connection.shared.spec;
    for _ in 0..STATUS_READS {
        let request = v1::GetClusterRequest { brief_job: spec.name.clone(), ..Default::default() };
        call!(connection, Other, get_cluster, request).await?;
    }
    let request = v1::CreateJobRequest { spec: Some(spec.into()) };
    let job = call!(connection, Other, create_job, request).await?.view.unwrap_or_default().job;
    let request = v1::OpenSessionRequest {
        job,
        name: format!("worker-{number}"),
        kind: v1::SessionKind::Worker.into(),
        request_id: connection.coordinators.request_id(),
    };
    let opened = call!(connection, Other, open_session, request).await?;
    seen.store(opened.view.unwrap_or_default().version, Relaxed);
    Ok((job, opened.session))
}

/// A worker's side of the task queue.
struct Tasks {
    request: v1::AdvanceTaskQueueRequest,
    started: Vec<u32>,
}

impl Tasks {
    async fn join(connection: &Connection, job: u64, session: u64) -> Result<Self> {
        let data = "simulated".into();
        let epochs = 1;
        let plan = Some(v1::TaskQueuePlan {
            data,
            tasks: TASKS_MAX,
            epochs,
            buffer_tasks: 1,
            shape: Default::default(),
            batch_size: 1,
            ..Default::default()
        });
        let request = v1::DefineTaskQueueRequest { job, session, plan, ..Default::default() };
        let defined = call!(connection, Other, define_task_queue, request).await?;
        let request = v1::AdvanceTaskQueueRequest {
            job,
            session,
            generation: defined.task_queue.unwrap_or_default().generation,
            // This spreads the completions of the workers over the polls.
            sequence: session % POLLS_PER_TASK,
            started: 3,
            ahead: 2,
            step_us: 50_000 + session,
            ..Default::default()
        };
        let mut tasks = Tasks { request, started: Vec::new() };
        tasks.poll(connection).await?;
        Ok(tasks)
    }

    async fn poll(&mut self, connection: &Connection) -> Result<()> {
        self.request.sequence += 1;
        let clock = self.request.sequence;
        let done = self.started.first().filter(|_| clock.is_multiple_of(POLLS_PER_TASK));
        let done = done.map(|&position| v1::TaskProgress { position, clock, rows: 65_536 });
        self.request.done = Vec::from_iter(done);
        self.started =
            call!(connection, Task, advance_task_queue, self.request.clone()).await?.started;
        connection.shared.tasks_done.fetch_add(done.is_some().into(), Relaxed);
        Ok(())
    }
}
