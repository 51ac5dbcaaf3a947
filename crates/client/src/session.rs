//! A session: one client's membership in a job.

mod attachments;
pub(crate) mod barrier;
pub(crate) mod bulk;
pub(crate) mod claim;
pub(crate) mod clock;
pub(crate) mod deletion;
mod failures;
pub(crate) mod hold;
pub(crate) mod initial_values;
mod optimizers;
mod primaries;
mod progress;
mod views;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use downpour_core::cluster::checkpoint::JobRequests;
use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::id::{JobId, SessionId, VariableId};
use downpour_core::model::difference::Difference;
use downpour_core::model::spec::{JobSpec, Variable, VariableSpec};
use downpour_core::protocol::claims::Hold;
use downpour_proto::frame::LANES;
use downpour_proto::v1::{self, SessionKind};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::control::state::JobState;
use crate::control::watch::{JobWatch, ShardCount};
use crate::layout::dense::{DenseCache, Layouts};
use crate::layout::partition::Arrangement;
use crate::pull::{PullOptions, Puller, TableRows};
use crate::push::buffers::BufferPool;
use crate::push::context::PullPosition;
use crate::push::encode;
use crate::push::encode::Encoder;
use crate::push::outbox::Coverage;
use crate::push::pusher::{Accepted, Input, Pusher};
use crate::push::{PushBatch, PushTicket, RolledBack};
use crate::session::barrier::{BarrierTask, WorkTracker};
use crate::session::failures::CheckpointWarning;
use crate::session::hold::HoldTask;
use crate::transport::meter::{Meter, Traffic};
use crate::transport::servers::{Servers, Transport};
use crate::{Coordinators, Error, RejectionKind};

/// The number of renewals per session timeout.
const RENEWALS_PER_TIMEOUT: u32 = 4;
/// Maximum interval between renewals, which also carry the progress that the dashboard shows.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Maximum number of rolled-back push ranges in one renewal. The newest are sent.
const REPORTED_ROLLBACKS_MAX: usize = 64;
/// How long to wait for a view that is known to exist before switching the watch to another
/// coordinator.
const VIEW_TIMEOUT: Duration = Duration::from_millis(500);
/// How long [`Session::explain`] waits for the view to show why the session ended.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The job that a session joins.
#[derive(Clone, Debug)]
pub enum Job {
    /// The job with this spec, which is created if it does not exist.
    Create(JobSpec),
    /// The existing job with this name.
    Existing(String),
}

/// The configuration of a session.
#[derive(Clone, Debug)]
pub struct SessionOptions {
    /// A display name for listings, such as the host and process id.
    pub name: String,
    /// The session's role: worker, evaluator or operator.
    pub kind: SessionKind,
    /// The timeout for a pull, including retries; for a push to be accepted; and, from then, for
    /// its outcome. Default: 30 s.
    pub deadline: Duration,
    /// Maximum unacknowledged gradient bytes, including pushes whose tickets timed out.
    /// [`Session::push`] waits at this limit. Default: 64 MiB.
    pub in_flight_bytes_max: usize,
    /// The transport for pulls and pushes. Default: [`Transport::Framed`].
    pub transport: Transport,
    /// The most server threads that work on one large pull or push, up to 64. Each needs two
    /// connections. They are divided among the servers, but each server gets one. Default: 2.
    pub lanes_max: u32,
    /// If true, [`Session::define`] leaves the optimizers of existing variables alone, so that the
    /// caller can change them later with [`Session::change_optimizers`]. Default: false.
    pub defer_optimizers: bool,
    /// How the session takes part in synchronous rounds.
    pub rounds: clock::round::RoundOptions,
}

impl SessionOptions {
    /// Returns the default options for a worker called `name`.
    #[must_use]
    pub fn worker(name: impl Into<String>) -> Self {
        SessionOptions {
            name: name.into(),
            kind: SessionKind::Worker,
            deadline: Duration::from_secs(30),
            in_flight_bytes_max: 64 << 20,
            transport: Transport::default(),
            lanes_max: LANES,
            defer_optimizers: false,
            rounds: clock::round::RoundOptions::default(),
        }
    }
}

/// The current state of a variable in a job.
#[derive(Clone, Debug)]
pub struct Defined {
    /// The variable's id and definition.
    pub variable: Variable,
    /// For a dense variable, whether this session must push the initial values, as
    /// [`Session::define_with_values`] does.
    pub initializer: bool,
    /// For a dense variable, whether it has its initial values.
    pub initialized: bool,
}

/// A worker's self-reported progress, for display only.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Progress {
    /// The number of steps finished.
    pub clock: u64,
    /// The number of samples processed.
    pub samples: u64,
    /// The recent throughput in samples per second.
    pub samples_per_s: f64,
    /// The recent training loss.
    pub loss: f64,
}

/// The latency of a worker's recent steps, from getting their rows to the acknowledgment of their
/// push. Zero if there were no steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepTimes {
    /// The median step latency in microseconds.
    pub median_us: u64,
    /// The 95th percentile of step latency in microseconds.
    pub p95_us: u64,
}

/// One client's membership in a job. Clones are cheap and share the same session.
///
/// The session is renewed in the background. It is closed by [`Session::close`] or, on a
/// best-effort basis, when the last clone is dropped. Pending pushes are not retried after that.
#[derive(Clone)]
pub struct Session(Arc<Inner>);

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Session").field(&self.id()).finish()
    }
}

struct Inner {
    timeout: Duration,
    coordinators: Coordinators,
    id: SessionId,
    options: SessionOptions,
    watched: JobWatch,
    puller: Puller,
    pusher: mpsc::Sender<Input>,
    in_flight: Arc<Semaphore>,
    work: WorkTracker,
    /// The holds whose guards exist.
    holds: watch::Sender<BTreeSet<Hold>>,
    last_error: Arc<Mutex<String>>,
    rolled_back: Arc<Mutex<Vec<RolledBack>>>,
    checkpoint_warning: Arc<CheckpointWarning>,
    layouts: Layouts,
    /// The bytes of a push that are encoded per lane before sending: one message per server.
    group_bytes: usize,
    outgoing: Mutex<BufferPool>,
    /// The number of participant ids issued, across all training loops. Shard 0 ignores any id that
    /// is not greater than those that have left.
    participant_ids: AtomicU64,
    stage: Mutex<downpour_core::protocol::roster::Stage>,
    /// This session's place in fixed rounds, from its latest grant until it leaves.
    entry: Mutex<Option<clock::Entry>>,
    /// The number of requests about claims so far.
    claim_requests: AtomicU64,
    slots: watch::Sender<clock::ramp::Slots>,
    progress: Arc<Mutex<Option<v1::WorkerProgress>>>,
    ended: watch::Sender<Option<Error>>,
    /// The background tasks, which are aborted when the session is dropped.
    _tasks: JoinSet<()>,
}

impl Session {
    /// Opens a session in a job. With [`Job::Create`], creates the job if it does not exist.
    ///
    /// # Errors
    /// Returns [`Error::JobMismatch`] if the job exists with a different spec.
    pub async fn open(
        coordinators: &Coordinators,
        job: &Job,
        options: SessionOptions,
    ) -> Result<Session, Error> {
        if options.in_flight_bytes_max == 0 {
            return Err(Error::invalid("in_flight_bytes_max", "must be at least 1"));
        }
        let job = match job {
            Job::Create(spec) => coordinators.create_job(spec).await?.0.job,
            Job::Existing(name) => coordinators.job(name).await?.job,
        };
        let opened = coordinators.open_session(job, &options.name, options.kind).await?;
        let protocol_error =
            |problem: String| Error::Protocol { from: "the coordinator".into(), problem };
        let id = SessionId(opened.session);
        let renewal = Duration::from_millis(opened.timeout_ms);
        if id.0 == 0 || renewal.is_zero() {
            return Err(protocol_error("session has no id or no timeout".into()));
        }
        let view = opened.view.map(JobView::try_from).transpose();
        let view = view.map_err(|invalid| protocol_error(invalid.to_string()))?;
        let view = view.filter(|view| view.job == job);
        let view =
            view.ok_or_else(|| protocol_error("view is missing or belongs to another job".into()))?;
        let nodes = opened.nodes.into_iter().map(NodeView::try_from).collect::<Result<Vec<_>, _>>();
        let nodes = nodes.map_err(|invalid| protocol_error(invalid.to_string()))?;

        let state = JobState::new(view, nodes);
        let primaries = state.primaries();
        let lanes = options.transport.lanes(options.lanes_max, primaries);
        let group_bytes = options.transport.message_bytes() * primaries;
        let watched = JobWatch::new(state);
        let (ended, _) = watch::channel(None);
        let progress = Arc::new(Mutex::new(None));
        let last_error = Arc::new(Mutex::new(String::from("no response yet")));
        let rolled_back = Arc::new(Mutex::new(Vec::new()));
        let checkpoint_warning = Arc::new(CheckpointWarning::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(watched.clone().follow(coordinators.clone()));
        tasks.spawn(end_with_job(watched.subscribe(), id, ended.clone()));
        let renewals = coordinators.clone().with_deadline(renewal);
        let pull_servers = Servers::new(id, options.transport, lanes);
        let report = RenewalReport {
            meter: pull_servers.meter.clone(),
            progress: progress.clone(),
            rolled_back: rolled_back.clone(),
            checkpoint_warning: checkpoint_warning.clone(),
        };
        tasks.spawn(renew(renewals, job, id, renewal, report, ended.clone()));
        let servers = pull_servers.sibling();
        let pusher = Pusher::start(
            id,
            watched.clone(),
            servers,
            ended.clone(),
            last_error.clone(),
            rolled_back.clone(),
            &mut tasks,
        );
        let permits = in_flight_max(&options);
        let in_flight = Arc::new(Semaphore::new(permits as usize));
        let work = WorkTracker::new();
        if options.kind == SessionKind::Worker {
            let barrier_task = BarrierTask {
                coordinators: coordinators.clone(),
                job,
                session: id,
                watched: watched.clone(),
                work: work.clone(),
                in_flight: (in_flight.clone(), permits),
            };
            let barrier_permits = barrier_task.acquire_if_active();
            tasks.spawn(barrier_task.run(barrier_permits));
        }
        let holds = watch::Sender::new(BTreeSet::new());
        let hold_task = HoldTask {
            coordinators: coordinators.clone(),
            job,
            session: id,
            watched: watched.clone(),
            own: holds.clone(),
            in_flight: (options.kind == SessionKind::Worker).then(|| (in_flight.clone(), permits)),
        };
        tasks.spawn(hold_task.run());
        Ok(Session(Arc::new(Inner {
            timeout: renewal,
            coordinators: coordinators.clone(),
            id,
            puller: Puller {
                job,
                session: id,
                watched: watched.clone(),
                servers: pull_servers,
                ended: ended.clone(),
                deadline: options.deadline,
            },
            options,
            watched,
            pusher,
            in_flight,
            work,
            holds,
            last_error,
            rolled_back,
            checkpoint_warning,
            layouts: Layouts::default(),
            group_bytes,
            outgoing: Mutex::default(),
            participant_ids: AtomicU64::new(0),
            stage: Mutex::default(),
            entry: Mutex::default(),
            claim_requests: AtomicU64::new(0),
            slots: watch::Sender::default(),
            progress,
            ended,
            _tasks: tasks,
        })))
    }

    /// Returns the session's id. Ids are never reused.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.0.id
    }

    /// Returns the job's id.
    #[must_use]
    pub fn job(&self) -> JobId {
        self.0.puller.job
    }

    /// Returns the time without a renewal after which the coordinators close a session.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.0.timeout
    }

    /// Returns [`SessionOptions::deadline`].
    #[must_use]
    pub fn deadline(&self) -> Duration {
        self.0.options.deadline
    }

    /// Returns the latest known state of the job.
    #[must_use]
    pub fn state(&self) -> Arc<JobState> {
        self.0.watched.current()
    }

    /// Returns a receiver that tracks the state of the job.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<JobState>> {
        self.0.watched.subscribe()
    }

    /// Returns the shared job state.
    pub(crate) fn watched(&self) -> &JobWatch {
        &self.0.watched
    }

    /// Returns the counter of participant ids.
    pub(crate) fn participant_ids(&self) -> &AtomicU64 {
        &self.0.participant_ids
    }

    /// Returns a receiver that is notified when the session ends.
    pub(crate) fn watch_end(&self) -> watch::Receiver<Option<Error>> {
        self.0.ended.subscribe()
    }

    /// Returns the reason that the session ended, or `None` if it is open.
    #[must_use]
    pub fn ended(&self) -> Option<Error> {
        self.0.ended.borrow().clone()
    }

    async fn until(&self, condition: impl Fn(&JobRequests) -> bool) {
        let mut ended = self.0.ended.subscribe();
        let mut state = self.watch();
        tokio::select! {
            _ = ended.wait_for(Option::is_some) => {}
            _ = state.wait_for(|state| condition(&state.view.requests)) => {}
        }
    }

    /// Returns the root cause of `error` if one is found, or else `error` itself. A server or
    /// coordinator may report a closed or unknown session before the job's view shows the reason,
    /// such as an eviction.
    pub async fn explain(&self, error: Error) -> Error {
        let unknown = match &error {
            Error::NotFound { .. } => true,
            // A server may report this before the session has noticed its own end.
            Error::SessionClosed(_) => false,
            Error::Unknown { .. } if self.ended().is_some() => false,
            _ => return error,
        };
        let id = self.0.id;
        let mut state = self.watch();
        let known = state.wait_for(|state| end_reason(state, id).is_some());
        // The watched coordinator may be partitioned from the one that responded.
        let refresh = async {
            loop {
                sleep(VIEW_TIMEOUT).await;
                self.0.watched.refresh();
            }
        };
        let explained = async {
            tokio::select! {
                state = known => state.ok().and_then(|state| end_reason(&state, id)),
                () = refresh => None,
            }
        };
        match timeout(EXPLAIN_TIMEOUT, explained).await {
            Ok(Some(why)) if unknown || matches!(why, Error::Evicted(..)) => why,
            _ => error,
        }
    }

    /// Defines variables atomically. Redefining a variable with an equal spec returns the existing
    /// one. Call this again to learn whether dense variables are initialized, or whether this
    /// session has become their initializer.
    ///
    /// If an existing variable was last defined with another optimizer, the settings that differ
    /// are applied (see [`Variable::declare`]).
    ///
    /// # Errors
    /// Returns [`Error::VariableMismatch`] if a variable exists with another shape or initializer.
    pub async fn define(&self, variables: &[VariableSpec]) -> Result<Vec<Defined>, Error> {
        variables.iter().try_for_each(VariableSpec::validate)?;
        let inner = &*self.0;
        let reply = inner.coordinators.define_variables(self.job(), inner.id, variables).await;
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) => return Err(self.explain_variables(variables, error).await),
        };
        let protocol_error = |problem: &str| Error::Protocol {
            from: "the coordinator".into(),
            problem: problem.into(),
        };
        if reply.variables.len() != variables.len() {
            return Err(protocol_error("the number of variables does not match the request"));
        }
        let defined = reply.variables.into_iter().zip(variables).map(|(defined, wanted)| {
            let variable = defined.variable.ok_or_else(|| protocol_error("variable is missing"))?;
            let variable = Variable::try_from(variable)?;
            if variable.spec.name != wanted.name {
                return Err(protocol_error("definition is for another variable"));
            }
            Ok(Defined {
                variable,
                initializer: !defined.initialized && defined.initializer == inner.id.0,
                initialized: defined.initialized,
            })
        });
        let mut defined = defined.collect::<Result<Vec<_>, Error>>()?;
        self.wait_for_version(reply.version).await?;
        let differs =
            |(one, wanted): (&Defined, &VariableSpec)| one.variable.declared() != wanted.optimizer;
        if !inner.options.defer_optimizers && defined.iter().zip(variables).any(differs) {
            let declare = |variable: &mut Variable, now| {
                if let Some(wanted) =
                    variables.iter().find(|wanted| wanted.name == variable.spec.name)
                {
                    variable.declare(wanted.optimizer, now);
                }
                Ok::<_, Error>(())
            };
            self.change_optimizers(declare).await?;
            let state = self.state();
            for Defined { variable, .. } in &mut defined {
                *variable = state.view.variable(variable.id).unwrap_or(variable).clone();
            }
        }
        Ok(defined)
    }

    /// Reports that the initial values of these dense variables are acknowledged.
    pub(crate) async fn mark_initialized(&self, variables: &[VariableId]) -> Result<(), Error> {
        self.0.coordinators.mark_initialized(self.job(), self.0.id, variables).await
    }

    /// Sets the progress that the next renewal reports to the coordinators.
    pub fn set_progress(&self, progress: Progress) {
        let Progress { clock, samples, samples_per_s, loss } = progress;
        let mut report = self.0.progress.lock();
        let before = report.take().unwrap_or_default();
        *report = Some(v1::WorkerProgress { clock, samples, samples_per_s, loss, ..before });
    }

    /// Sets the step latencies that the next renewal reports to the coordinators.
    pub fn set_step_times(&self, times: StepTimes) {
        let mut report = self.0.progress.lock();
        let report = report.get_or_insert_default();
        (report.step_median_us, report.step_p95_us) = (times.median_us, times.p95_us);
    }

    /// Returns the traffic of this session so far.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.0.puller.servers.meter.traffic()
    }

    /// Sets whether the next renewal reports that the network limits this worker.
    pub fn set_network_bound(&self, is_bound: bool) {
        self.0.progress.lock().get_or_insert_default().network_bound = is_bound;
    }

    /// Sets how many changes in this worker's inputs the next renewal reports.
    pub fn set_input_changes(&self, changes: u32) {
        self.0.progress.lock().get_or_insert_default().input_changes = changes;
    }

    /// Sets whether the next renewal reports that this worker's loop may stop early.
    pub fn set_may_stop_early(&self, may_stop: bool) {
        self.0.progress.lock().get_or_insert_default().may_stop_early = may_stop;
    }

    /// Carries over the rolled-back pushes of an earlier session that this one continues. They are
    /// included in [`Session::rolled_back`] and reported to the coordinators.
    pub fn inherit_rolled_back(&self, earlier: Vec<RolledBack>) {
        self.0.rolled_back.lock().splice(0..0, earlier);
    }

    /// Returns the ranges of this session's acknowledged pushes that were rolled back, in order of
    /// discovery. At most 10,000 ranges are kept.
    #[must_use]
    pub fn rolled_back(&self) -> Vec<RolledBack> {
        self.0.rolled_back.lock().clone()
    }

    /// Creates a cache for the given dense variables.
    ///
    /// # Errors
    /// Fails if a variable is unknown or is a table.
    pub fn dense_cache(&self, variables: &[VariableId]) -> Result<DenseCache, Error> {
        let state = self.state();
        let layouts = variables.iter().map(|&variable| self.0.layouts.get(&state.view, variable));
        Ok(DenseCache::new(
            layouts.collect::<Result<_, _>>()?,
            self.0.options.transport.message_bytes(),
        ))
    }

    /// Returns the number of shards, which an operator may change while the session is open.
    #[must_use]
    pub fn shard_count(&self) -> ShardCount {
        self.0.watched.shards.clone()
    }

    /// Returns the most efficient key order for a table, with the present number of shards.
    ///
    /// # Errors
    /// Fails if the job has no such table.
    pub fn arrangement(&self, table: VariableId) -> Result<Arrangement, Error> {
        Ok(encode::table(&self.state().view, table)?.arrangement)
    }

    /// Reads table rows into the caller's buffers, and changed dense blocks into `dense`.
    ///
    /// Tables and dense variables are fetched together, in one round of concurrent requests.
    /// Redirects and retryable errors are retried until the session's deadline. A pull may observe
    /// pushes that are not yet acknowledged.
    ///
    /// # Errors
    /// Returns [`Error::Deadline`] on a timeout, in which case the buffers may be partially filled.
    pub async fn pull(
        &self,
        tables: &mut [TableRows<'_>],
        dense: Option<&mut DenseCache>,
    ) -> Result<PullPosition, Error> {
        self.pull_with(tables, dense, PullOptions::default()).await
    }

    /// Like [`Session::pull`], with `options`.
    ///
    /// # Errors
    /// See [`Session::pull`].
    pub async fn pull_with(
        &self,
        tables: &mut [TableRows<'_>],
        dense: Option<&mut DenseCache>,
        options: PullOptions<'_>,
    ) -> Result<PullPosition, Error> {
        self.0.puller.pull(tables, dense, options).await
    }

    /// Queues a batch of gradients and returns a ticket for the outcome. Waits while
    /// `in_flight_bytes_max` bytes are unacknowledged, and while another session
    /// [holds the model](Session::hold_model).
    ///
    /// Each shard applies its part exactly once and in order, despite failures. A push whose ticket
    /// has timed out is therefore still retried, and counts toward the limit until it is
    /// acknowledged.
    ///
    /// This method is not cancel safe: dropping the future may leave the push sent to only some
    /// shards.
    ///
    /// # Errors
    /// Returns [`Error::Deadline`] if no capacity frees up within the session's deadline, which
    /// restarts after a checkpoint barrier. Also fails if the batch does not match the variables or
    /// the session has ended. Nothing is sent in these cases.
    pub async fn push(&self, batch: &PushBatch<'_>) -> Result<PushTicket, Error> {
        let inner = &*self.0;
        // A deletion may end while this push waits for a barrier or a hold.
        let began = batch.began.unwrap_or_else(|| self.revision());
        let bytes = encode::size(batch).clamp(1, in_flight_max(&inner.options) as usize) as u32;
        // The permit comes first, so that the answer to a hold waits for every push that it admits.
        let mut permit = self.acquire_permit(bytes).await?;
        while self.is_held_back() {
            drop(permit);
            self.wait_for_held_back(false).await;
            permit = self.acquire_permit(bytes).await?;
        }
        let permit = Arc::new(permit);
        let state = self.state();
        let encoder = Encoder::new(batch, &state.view, &inner.layouts)?;
        let mut left = encoder.shards();
        let mut outcomes = Vec::new();
        let mut sent_bytes = 0;
        let lanes = inner.puller.servers.lanes(bytes as usize);
        let group_bytes = inner.group_bytes * lanes.count as usize;
        // Each shard's part is entirely in one group, so the outbox can treat each group as a
        // separate push.
        loop {
            let mut parts = encoder.parts(&mut left, group_bytes, &mut inner.outgoing.lock());
            if let Some(round) = &batch.round {
                parts.iter_mut().for_each(|part| round.mark(&mut part.updates));
            }
            let updates = parts.iter().flat_map(|part| &part.updates);
            sent_bytes += updates.map(v1::Update::encoded_len).sum::<usize>();
            let (outcome, pending) = oneshot::channel();
            let clock = batch.clock;
            let permit = Arc::clone(&permit);
            let read = batch.read.clone();
            let traceparent = batch.traceparent.clone();
            let accepted = Accepted {
                clock,
                state: Arc::clone(&state),
                read,
                sequences: batch.sequences.clone(),
                coverage: Coverage::of(batch, began),
                traceparent,
                parts,
                lanes,
                outcome,
                permit,
            };
            let closed = inner.pusher.send(Input::Push(accepted)).await.is_err();
            if closed && outcomes.is_empty() {
                return Err(self.ended().unwrap_or(Error::SessionClosed(inner.id)));
            }
            // If the session ended in the meantime, the sender is dropped and the outcome is
            // unknown.
            outcomes.push(pending);
            if left.is_empty() || closed {
                let is_step = !batch.rows.is_empty() || !batch.dense.is_empty();
                inner.puller.servers.meter.count_push(sent_bytes, is_step);
                return Ok(PushTicket::new(
                    outcomes,
                    inner.options.deadline,
                    inner.last_error.clone(),
                ));
            }
            // Send this group now, so that servers apply it while the rest is encoded.
            tokio::task::yield_now().await;
        }
    }

    /// Waits for a permit for `bytes` in-flight bytes.
    async fn acquire_permit(&self, bytes: u32) -> Result<OwnedSemaphorePermit, Error> {
        let inner = &*self.0;
        let mut ended = inner.ended.subscribe();
        let mut permit = pin!(inner.in_flight.clone().acquire_many_owned(bytes));
        loop {
            // A barrier holds all permits for as long as the checkpoint takes, so the deadline does
            // not apply then.
            let condition = self.state().view.requests.barrier().is_some();
            tokio::select! {
                biased;
                Ok(end) = ended.wait_for(Option::is_some) => {
                    return Err(end.clone().unwrap_or(Error::SessionClosed(inner.id)));
                }
                permit = &mut permit => return permit.map_err(|_| Error::SessionClosed(inner.id)),
                () = self.until(|requests| requests.barrier().is_some() != condition) => {}
                () = sleep(inner.options.deadline), if !condition => {
                    return Err(self.timeout_error("wait for earlier pushes"));
                }
            }
        }
    }

    /// Returns the error for pushes that were not acknowledged within the session's deadline.
    fn timeout_error(&self, what: &'static str) -> Error {
        let last = self.0.last_error.lock().clone();
        Error::Deadline { what, timeout: self.0.options.deadline, last }
    }

    /// Waits until every push accepted so far has an outcome. The outcomes are delivered through
    /// the tickets.
    ///
    /// # Errors
    /// Returns [`Error::Deadline`] on a timeout, or the reason that the session ended.
    pub async fn flush(&self) -> Result<(), Error> {
        let inner = &*self.0;
        let (done, flushed) = oneshot::channel();
        let end_reason = || self.ended().unwrap_or(Error::SessionClosed(inner.id));
        inner.pusher.send(Input::Flush(done)).await.map_err(|_| end_reason())?;
        match timeout(inner.options.deadline, flushed).await {
            Ok(flushed) => flushed.unwrap_or_else(|_| Err(end_reason())),
            Err(_) => Err(self.timeout_error("flush")),
        }
    }

    /// Closes the session. Pending pushes fail with [`Error::Unknown`], so call [`Session::flush`]
    /// first.
    ///
    /// # Errors
    /// See [`Coordinators::call`]. The session is closed locally even if the call fails.
    pub async fn close(&self) -> Result<(), Error> {
        let id = self.0.id;
        end(&self.0.ended, Error::SessionClosed(id));
        match self.0.coordinators.close_session(self.job(), id).await {
            Err(Error::NotFound { .. }) => Ok(()),
            closed => closed,
        }
    }

    /// Converts an "already exists" error into one that names the mismatched variable and field.
    async fn explain_variables(&self, wanted: &[VariableSpec], error: Error) -> Error {
        if !matches!(error, Error::Rejected { code: RejectionKind::AlreadyExists, .. }) {
            return error;
        }
        let name = self.state().view.spec.name.clone();
        let Ok(view) = self.0.coordinators.job(&name).await else { return error };
        let different = wanted.iter().find_map(|wanted| {
            let cluster = view.variables.iter().find(|known| known.spec.name == wanted.name)?;
            let variable = wanted.name.clone();
            let Difference { field, existing, wanted } = cluster.spec.difference(wanted)?;
            Some(Error::VariableMismatch { variable, field, cluster: existing, wanted })
        });
        different.unwrap_or(error)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let end_reason = self.ended.borrow().is_some();
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if !end_reason {
            let coordinators = self.coordinators.clone();
            let job = self.puller.job;
            let id = self.id;
            runtime.spawn(async move {
                if let Err(error) = coordinators.close_session(job, id).await {
                    tracing::debug!(session = %id, %error, "cannot close a dropped session");
                }
            });
        }
    }
}

/// Returns the in-flight byte limit, capped at what a semaphore can count.
fn in_flight_max(options: &SessionOptions) -> u32 {
    let most = Semaphore::MAX_PERMITS.min(u32::MAX as usize);
    options.in_flight_bytes_max.min(most) as u32
}

/// Ends the session with `error`, unless it has already ended.
fn end(ended: &watch::Sender<Option<Error>>, error: Error) {
    ended.send_if_modified(|ended| {
        let first = ended.is_none();
        ended.get_or_insert(error);
        first
    });
}

/// The data that renewals report and receive.
struct RenewalReport {
    meter: Meter,
    progress: Arc<Mutex<Option<v1::WorkerProgress>>>,
    rolled_back: Arc<Mutex<Vec<RolledBack>>>,
    checkpoint_warning: Arc<CheckpointWarning>,
}

fn wire(lost: &RolledBack) -> v1::RolledBackPushes {
    v1::RolledBackPushes {
        shard: lost.shard.0,
        epoch: lost.epoch.0,
        first: lost.first,
        last: lost.last,
        first_clock: lost.clocks.map(|(first, _)| first),
        last_clock: lost.clocks.map(|(_, last)| last),
    }
}

/// Renews the session periodically, until a coordinator responds that it is closed. Failed renewals
/// are retried, because the session may still be open.
async fn renew(
    coordinators: Coordinators,
    job: JobId,
    session: SessionId,
    timeout: Duration,
    report: RenewalReport,
    ended: watch::Sender<Option<Error>>,
) {
    let mut reported_at = Instant::now();
    let mut reported = Traffic::default();
    loop {
        sleep(RENEWAL_INTERVAL_MAX.min(timeout / RENEWALS_PER_TIMEOUT)).await;
        let traffic = report.meter.traffic();
        if traffic.pushes > reported.pushes
            && let Some(progress) = &mut *report.progress.lock()
        {
            let [received, sent] = traffic.since(reported).bytes_per_step();
            progress.received_bytes_per_step = received;
            progress.sent_bytes_per_step = sent;
            reported = traffic;
        }
        let mut progress = report.progress.lock().clone();
        let waits = report.meter.take_waits(reported_at.elapsed());
        reported_at = Instant::now();
        if !waits.is_empty() {
            progress.get_or_insert_default().waits = waits;
        }
        let lost: Vec<_> =
            report.rolled_back.lock().iter().rev().take(REPORTED_ROLLBACKS_MAX).map(wire).collect();
        if !lost.is_empty() {
            progress.get_or_insert_default().rolled_back = lost;
        }
        match coordinators.renew_session(job, session, progress, "").await {
            Ok(reply) if reply.open => report.checkpoint_warning.update(&reply.checkpoint_problem),
            Ok(_) | Err(Error::NotFound { .. }) => {
                return end(&ended, Error::SessionClosed(session));
            }
            Err(error) => tracing::warn!(%session, %error, "cannot renew the session"),
        }
    }
}

/// Ends the session as soon as the watch shows that it is closed, which may be before the next
/// renewal.
async fn end_with_job(
    mut state: watch::Receiver<Arc<JobState>>,
    session: SessionId,
    ended: watch::Sender<Option<Error>>,
) {
    if let Ok(state) = state.wait_for(|state| end_reason(state, session).is_some()).await
        && let Some(error) = end_reason(&state, session)
    {
        end(&ended, error);
    }
}

/// Returns the reason that a session has ended according to `state`, if it has.
fn end_reason(state: &JobState, session: SessionId) -> Option<Error> {
    let view = &state.view;
    match state.deleted {
        true => Some(Error::JobDeleted),
        false if view.requests.evicted.contains(&session) => {
            Some(Error::Evicted(session, view.requests.eviction_reasons.get(&session).cloned()))
        }
        false => view.sessions.contains(session).then_some(Error::SessionClosed(session)),
    }
}
