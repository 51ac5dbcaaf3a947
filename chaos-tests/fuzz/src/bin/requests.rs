//! Fuzzes the requests of servers and coordinators. The input is a [`Script`] of requests.
//!
//! A server without a network is the primary of job 1, the backup of job 2 and the learner of job
//! 3. The requests of clients also go to a pair of [`Replicas`], which must stay identical.

#![no_main]

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::id::{JobId, Lsn, PrimaryEpoch, SessionId, VariableId};
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::protocol::task_queue::{Advance, Plan, TaskQueue};
use downpour_fuzz::job::{self, Replicas};
use downpour_fuzz::{mutate, write_seeds};
use downpour_proto::convert::validate;
use downpour_proto::v1;
use downpour_ps::fuzzing::Server;
use downpour_ps::shard::{ClockReport, Contact, DeleteContext};
use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use prost::{Message, Oneof};
use tokio::runtime::{Builder, Runtime};

fuzz_target!(init: write_seeds("requests", seeds()), |data: &[u8]| run(data));
fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    mutate::protobuf(data, size, size_max, seed)
});

#[derive(Message)]
struct Script {
    #[prost(message, repeated, tag = "1")]
    steps: Vec<Step>,
    /// Selects the job's variables.
    #[prost(uint32, tag = "2")]
    model: u32,
    /// Bytes that the new rows of one push may use on the replicas. 0 is unlimited.
    #[prost(uint64, tag = "3")]
    headroom: u64,
}

#[derive(Message)]
struct Step {
    #[prost(oneof = "Request", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    request: Option<Request>,
}

/// One request. Those that the server decodes itself are bytes.
#[derive(Oneof)]
enum Request {
    #[prost(bytes = "bytes", tag = "1")]
    Pull(Bytes),
    #[prost(bytes = "bytes", tag = "2")]
    Push(Bytes),
    #[prost(bytes = "bytes", tag = "3")]
    Replicate(Bytes),
    #[prost(message, tag = "4")]
    Snapshot(Stream),
    #[prost(message, tag = "5")]
    Clock(v1::AdvanceRequest),
    #[prost(message, tag = "6")]
    Scan(v1::ScanRequest),
    /// Pushes and pulls this many keys, which is more than fit in an input.
    #[prost(uint32, tag = "7")]
    Grow(u32),
    /// Makes the server the primary of a job, so that it serves what its peers sent.
    #[prost(uint64, tag = "8")]
    Promote(u64),
    /// Changes the variables, sessions and consistency. It has all types that define a job.
    #[prost(message, tag = "9")]
    View(v1::JobView),
    #[prost(message, tag = "10")]
    Node(v1::NodeView),
    #[prost(message, tag = "11")]
    Queue(v1::TaskQueueRecord),
    #[prost(message, tag = "12")]
    Tasks(v1::AdvanceTaskQueueRequest),
    #[prost(message, tag = "13")]
    Delete(v1::Deletion),
}

#[derive(Message)]
struct Stream {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    messages: Vec<Bytes>,
}

const STEPS_MAX: usize = 32;
/// Maximum bytes of gradients in all [`Request::Grow`] steps of a script.
const GROWTH_BYTES_MAX: usize = 64 << 10;

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime"));
static SERVER: LazyLock<Server> = LazyLock::new(Server::default);

fn run(data: &[u8]) {
    let Ok(script) = Script::decode(Bytes::copy_from_slice(data)) else { return };
    RUNTIME.block_on(async {
        let mut cluster = Cluster::new(&script);
        for request in script.steps.into_iter().take(STEPS_MAX).filter_map(|step| step.request) {
            cluster.handle(request).await;
            cluster.replicas.replicate();
        }
        cluster.replicas.check();
    });
}

struct Cluster {
    replicas: Replicas,
    view: v1::JobView,
    headroom: u64,
    grown_bytes: usize,
    queue: Option<TaskQueue>,
}

impl Cluster {
    fn new(script: &Script) -> Self {
        SERVER.reset();
        let view = first_view(script.model as usize % job::MODELS);
        let learner =
            v1::ShardRoute { learner: Some(job::server(1).into()), ..job::route(1, &[2]) };
        for (id, route) in (1..).zip([job::route(1, &[1]), job::route(1, &[2, 1]), learner]) {
            SERVER.on_view(job::view(id, route, &view).expect("the view is valid"));
        }
        let replicas = Replicas::new(&view);
        let headroom = script.headroom.wrapping_sub(1);
        Cluster { replicas, view, headroom, grown_bytes: 0, queue: None }
    }

    /// Handles a request. Returns `None` if it is rejected.
    async fn handle(&mut self, request: Request) -> Option<()> {
        let primary = &mut self.replicas.primary;
        match request {
            Request::Pull(body) => drop(SERVER.pull(body).await.ok()?),
            Request::Push(body) => {
                SERVER.push(body.clone()).await.ok()?;
                job::apply(primary, Message::decode(body).expect("it is valid"), self.headroom);
            }
            Request::Replicate(body) => drop(SERVER.replicate(body).await.ok()?),
            Request::Snapshot(stream) => SERVER.install_snapshot(stream.messages).await.ok()?,
            Request::Clock(request) => {
                let report = ClockReport::try_from(&request).ok()?;
                let session = SessionId(request.session);
                primary.advance((PrimaryEpoch(1), 1), session, report, Contact::Leased);
            }
            Request::Scan(request) => {
                primary.state().scan(
                    VariableId(request.variable),
                    request.cursor,
                    64,
                    &Default::default(),
                )?;
            }
            Request::Delete(deletion) => {
                let session = deletion.session.max(1);
                let deletion = v1::Deletion { session, rows: 0, lsn: 0, ended: 0, ..deletion };
                validate::lookup_keys("keys", &deletion.keys).ok()?;
                let epoch = PrimaryEpoch(1);
                let context = DeleteContext { epoch, view_version: 1, holds_model: false };
                primary.delete(context, deletion, Contact::Leased).ok()?;
            }
            Request::Grow(count) => self.grow(count.into()).await?,
            Request::Promote(id) => {
                let epoch = SERVER.epoch(JobId(id)).filter(|epoch| *epoch < Lsn::EPOCH_MAX)?;
                SERVER.on_view(job::view(id, job::route(epoch.0 + 1, &[1]), &self.view)?);
            }
            Request::View(view) => {
                convert::<_, JobView>(view.clone())?;
                primary.on_view(Arc::new(job::view(1, job::route(1, &[2, 1]), &view)?));
                SERVER.on_view(job::view(1, job::route(1, &[1]), &view)?);
                self.view = view;
            }
            Request::Node(node) => drop(convert::<_, NodeView>(node)?),
            Request::Queue(record) => self.queue = Some(convert(record)?),
            Request::Tasks(request) => {
                let session = SessionId(request.session);
                let queue = self.queue.as_mut()?;
                queue.advance(session, &Advance::try_from(request).ok()?);
                _ = v1::TaskQueueView::from(&*queue);
                convert::<_, TaskQueue>(v1::TaskQueueRecord::from(&*queue))?;
            }
        }
        Some(())
    }

    async fn grow(&mut self, count: u64) -> Option<()> {
        let variable = Variable::try_from(self.view.variables.first()?.clone()).ok()?;
        let Shape::Table(table) = &variable.spec.shape else { return None };
        self.grown_bytes += count as usize * (8 + table.row_bytes());
        (self.grown_bytes <= GROWTH_BYTES_MAX).then_some(())?;
        let keys = job::raw_keys(0..count);
        let session = 1000 + self.grown_bytes as u64;
        let push = job::push(session, 1, vec![job::gradient(&variable, &keys)]);
        SERVER.pull(pull(1, 1, keys)).await.ok()?;
        SERVER.push(encoded(&push)).await.ok()?;
        job::apply(&mut self.replicas.primary, push, self.headroom);
        Some(())
    }
}

/// Converts a message, and checks that an accepted value can be sent on and accepted again.
fn convert<W, T>(message: W) -> Option<T>
where
    W: for<'a> From<&'a T>,
    T: TryFrom<W, Error: std::fmt::Debug>,
{
    let value = T::try_from(message).ok()?;
    T::try_from(W::from(&value)).expect("an accepted value stays valid");
    Some(value)
}

fn first_view(model: usize) -> v1::JobView {
    v1::JobView { variables: job::variables(model), ..Default::default() }
}

fn encoded(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn pull(job: u64, epoch: u64, keys: Bytes) -> Bytes {
    let more_tables = job::more_tables(&keys);
    let pack =
        v1::PullRows { variable: 2, keys: keys.repeat(2).into(), compressed: true, more_tables };
    let rows = vec![v1::PullRows { variable: 1, keys, ..Default::default() }, pack];
    let dense = vec![v1::PullDense { variable: 3, ..Default::default() }];
    let parts = vec![v1::PullPart { epoch, rows, dense, latest: true, ..Default::default() }];
    let incarnation = job::server(1).incarnation.0;
    encoded(&v1::PullRequest { job, incarnation, parts, ..Default::default() })
}

fn seeds() -> Vec<Vec<u8>> {
    let script = |model: usize, headroom, requests: Vec<Request>| {
        let steps = requests.into_iter().map(|request| Step { request: Some(request) }).collect();
        Script { steps, model: model as u32, headroom }.encode_to_vec()
    };
    let mut seeds = vec![script(0, 0, coordinator_requests()), script(2, 0, growth())];
    seeds.push(script(0, 0, stream_requests()));
    for model in 0..job::MODELS {
        let [replicate, snapshot] = peer_requests(model);
        let headroom = [0, 100][model % 2];
        seeds.push(script(model, headroom, client_requests(model)));
        seeds.extend([script(model, 0, replicate), script(model, 0, snapshot)]);
    }
    seeds
}

fn growth() -> Vec<Request> {
    vec![Request::Grow(70), Request::Grow(1200), Request::Pull(pull(1, 1, job::raw_keys([3, 9])))]
}

/// Trains, changes the optimizers and the consistency, ends a round, and contributes to the next.
fn client_requests(model: usize) -> Vec<Request> {
    use v1::{consistency_mode::Mode, contribution, update::Body};
    let pushes = job::training(model);
    let mut requests = Vec::from_iter(pushes.iter().map(|push| Request::Push(encoded(push))));
    let view = job::view(1, job::route(1, &[1]), &first_view(model)).expect("the view is valid");
    let mut view = v1::JobView::from(&view);
    let mode = Some(v1::ConsistencyMode { mode: Some(Mode::Sync(0)) });
    view.consistency = Some(v1::Consistency { tables: mode, dense: mode, variables: Vec::new() });
    view.sessions = Some(v1::ClosedSessions { high_water: 2, open: vec![1] });
    for (old, new) in view.variables.iter_mut().zip(job::variables((model + 1) % job::MODELS)) {
        old.history = Some(v1::OptimizerHistory { revision: 1, ..Default::default() });
        old.spec.as_mut().expect("a spec").optimizer = new.spec.expect("a spec").optimizer;
    }
    let contribute = |round| {
        // A contribution must be exact, which the gradients of an odd number of keys are.
        let mut updates = job::gradients(model, &job::raw_keys([3, 5, 9]));
        for update in &mut updates {
            let body = match update.body.take() {
                Some(Body::Rows(rows)) => Some(contribution::Body::Rows(rows)),
                Some(Body::Gradients(blocks)) => Some(contribution::Body::Gradients(blocks)),
                _ => None,
            };
            update.body = Some(Body::Contribution(v1::Contribution { round, body }));
        }
        Request::Push(encoded(&job::push(1, 3 + round, updates)))
    };
    let report = |clock| {
        let job = 1;
        let incarnation = 1;
        let epoch = 1;
        let session = 1;
        let participant_id = 1;
        let contributes = clock > 0;
        Request::Clock(v1::AdvanceRequest {
            job,
            incarnation,
            epoch,
            session,
            participant_id,
            clock,
            contributes,
            ..Default::default()
        })
    };
    requests.extend([Request::View(view), report(0), contribute(1), report(1), contribute(2)]);
    // Stale gradients give the snapshot leads.
    requests.push(Request::Push(encoded(&job::push(1, 6, pushes[1].parts[0].updates.clone()))));
    let keys = job::raw_keys([5, 7]);
    let deletion = v1::Deletion { variable: 2, keys, session: 3, ..Default::default() };
    let held = job::push(1, 7, job::gradients(model, &job::raw_keys([3, 5])));
    let held = v1::PushRequest { began: 1, ..held };
    requests.extend([Request::Delete(deletion), Request::Push(encoded(&held))]);
    requests.push(Request::Pull(pull(1, 1, job::raw_keys([3, 5]))));
    requests.push(Request::Scan(v1::ScanRequest { variable: 1, ..Default::default() }));
    requests
}

/// Returns the log and the snapshot that result from [`client_requests`], each followed by a
/// promotion and by requests that use the received state.
fn peer_requests(model: usize) -> [Vec<Request>; 2] {
    let mut replicas = RUNTIME.block_on(async {
        let script = Script { model: model as u32, ..Default::default() };
        let mut cluster = Cluster::new(&script);
        for request in client_requests(model) {
            cluster.handle(request).await.expect("the seed is valid");
        }
        cluster.replicas
    });
    let source = Some(job::server(2).into());
    let incarnation = job::server(1).incarnation.0;
    let records = replicas.replicate();
    let shards = vec![v1::ShardRecords { job: 2, epoch: 1, records, ..Default::default() }];
    let log = v1::ReplicateRequest { source, incarnation, shards, ..Default::default() };
    let job = 3;
    let epoch = 1;
    let set_version = 1;
    let header =
        v1::InstallSnapshotHeader { source, job, epoch, set_version, ..Default::default() };
    let mut messages =
        vec![encoded(&v1::InstallSnapshotRequest { header: Some(header), ..Default::default() })];
    for chunk in job::snapshot(&mut replicas.primary) {
        let chunk = Some(v1::SnapshotChunk { chunk: Some(chunk) });
        messages.push(encoded(&v1::InstallSnapshotRequest { chunk, ..Default::default() }));
    }
    let then_serve = |job, first| {
        let mut push = v1::PushRequest { job, ..job::training(model).remove(1) };
        push.steps.iter_mut().for_each(|step| step.rows = 8);
        (push.parts[0].epoch, push.parts[0].sequence) = (2, 8);
        let push = encoded(&push);
        let pull = pull(job, 2, job::raw_keys([3]));
        vec![first, Request::Promote(job), Request::Push(push), Request::Pull(pull)]
    };
    let log = Request::Replicate(encoded(&log));
    let snapshot = Request::Snapshot(Stream { messages });
    [then_serve(2, log), then_serve(3, snapshot)]
}

fn coordinator_requests() -> Vec<Request> {
    let plan = v1::TaskQueuePlan {
        data: "d".into(),
        tasks: 3,
        epochs: 2,
        seed: 1,
        shuffled: true,
        buffer_tasks: 1,
        shape: Default::default(),
        batch_size: 1,
    };
    let name = "ps".into();
    let address = "127.0.0.1:1".into();
    let node = v1::NodeView { node: 1, incarnation: 1, name, address, ..Default::default() };
    let queue = v1::TaskQueueRecord { plan: Some(plan), ..Default::default() };
    let mut requests = vec![Request::Node(node), Request::Queue(queue)];
    for sequence in 1..=4 {
        let done =
            (0..3).map(|position| v1::TaskProgress { position, clock: 1, rows: 1 }).collect();
        let validation = Some(v1::ValidationRequest {
            schedule: Some(v1::ValidationSchedule { every_epochs: 1, at_end: true }),
            phase: u64::from(sequence > 2),
            parked_at: (sequence > 2).then_some(2),
            result: (sequence > 3).then(Default::default),
            wants_stop: sequence == 3,
        });
        let session = 1;
        let started = 3;
        let ahead = 1;
        requests.push(Request::Tasks(v1::AdvanceTaskQueueRequest {
            session,
            sequence,
            done,
            started,
            ahead,
            validation,
            ..Default::default()
        }));
    }
    requests
}

/// Cuts and completes the tasks of a stream, and then ends it.
fn stream_requests() -> Vec<Request> {
    let queue = TaskQueue::new(Plan::stream("s".into(), 4), 1);
    let mut requests = vec![Request::Queue((&queue).into())];
    for revision in 0..4_u32 {
        let position = revision.saturating_sub(1);
        let proposal = v1::Proposal {
            tasks: vec!["task".into()],
            cursor: Some(revision.to_string()),
            records: 4,
            backlog: 1,
            is_last: revision == 2,
        };
        let stream = v1::StreamRequest {
            revision: Some(revision.into()),
            clock_ms: 2,
            proposal: Some(proposal),
            reports: vec![v1::TaskReport { position, written_ms: 1, ..Default::default() }],
            breach: None,
        };
        requests.push(Request::Tasks(v1::AdvanceTaskQueueRequest {
            session: 1,
            sequence: u64::from(revision) + 1,
            done: vec![v1::TaskProgress { position, clock: 1, rows: 4 }],
            started: 1,
            stream: Some(Box::new(stream)),
            ..Default::default()
        }));
    }
    requests
}
