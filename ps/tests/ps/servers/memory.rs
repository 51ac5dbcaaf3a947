//! Tests of servers at their memory limit, each running as its own process.

use std::fs;
use std::process::{Child, Command, Stdio};

use downpour_core::model::tensor_bytes::floats;
use downpour_proto::access::Role;
use downpour_proto::transport::grpc::{MESSAGE_BYTES_MAX, channel};
use downpour_proto::v1;
use downpour_proto::v1::pull_part_response::Result as PullResult;
use downpour_proto::v1::push_part_response::Result as PushResult;
use downpour_proto::v1::shard_client::ShardClient;
use tonic::transport::Channel;

use crate::support::{Script, wait_for};

const LIMIT: u64 = 256 << 20;
/// The lowest memory limit that a server accepts.
const SMALL_LIMIT: u64 = 128 << 20;
/// Floats per row. Wide rows fill the memory in few pushes.
const DIM: usize = 4096;
/// Keys per push, which makes 4 MiB of gradients.
const KEYS: u64 = 256;

/// Kills the child process if a test fails.
struct Guard(Child);

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a server and waits for it to register. A limit of 0 means unlimited.
async fn start(
    script: &Script,
    name: &str,
    limit: u64,
    log: impl Into<Stdio>,
) -> (Guard, v1::ServerRef) {
    start_with(script, name, limit, log, &[]).await
}

async fn start_with(
    script: &Script,
    name: &str,
    limit: u64,
    log: impl Into<Stdio>,
    flags: &[&str],
) -> (Guard, v1::ServerRef) {
    let child = Command::new(env!("CARGO_BIN_EXE_downpour-ps"))
        .args(["--name", name, "--listen", "127.0.0.1:0", "--coordinators", &script.address])
        .args(["--memory-limit", &limit.to_string(), "--data-threads", "2"])
        // Keep the backup in the in-sync set even on a slow machine.
        .args(["--backup-timeout-ms", "60000"])
        .args(flags)
        .env_clear()
        .stdin(Stdio::null())
        .stderr(log)
        .spawn()
        .expect("the server starts");
    let child = Guard(child);
    let server = wait_for("registration", || script.server(name)).await;
    (child, server)
}

/// Creates a one-shard job with a wide table on these servers. The first is the primary.
fn create_job(script: &Script, servers: &[v1::ServerRef]) {
    create_job_with(script, servers, v1::optimizer::Kind::Sgd(v1::Sgd { learning_rate: -1.0 }));
}

fn create_job_with(script: &Script, servers: &[v1::ServerRef], optimizer: v1::optimizer::Kind) {
    let table = v1::TableSpec {
        row_format: 0,
        storage: None,
        dim: DIM as u32,
        init: Some(v1::Init { kind: Some(v1::init::Kind::Constant(0.0)) }),
        group: "wide".into(),
    };
    let spec = v1::VariableSpec {
        name: "wide".into(),
        optimizer: Some(v1::Optimizer { kind: Some(optimizer), ..Default::default() }),
        shape: Some(v1::variable_spec::Shape::Table(table)),
    };
    let replicas = servers.len() as u32;
    let job = v1::JobSpec { name: "job".into(), shards: 1, replicas, min_in_sync: 1, seed: 1 };
    let route = v1::ShardRoute {
        shard: 0,
        epoch: 1,
        set_version: 1,
        primary: Some(servers[0]),
        in_sync: servers.to_vec(),
        lost: false,
        learner: None,
        moving: None,
    };
    script.commit(|event| {
        event.jobs = vec![v1::JobView {
            job: 1,
            spec: Some(job),
            version: 1,
            variables: vec![v1::Variable { id: 1, spec: Some(spec), history: None }],
            shards: vec![route],
            sessions: Some(v1::ClosedSessions::default()),
            ..v1::JobView::default()
        }];
    });
}

/// A session that pushes gradients of 1 to the only shard.
struct Client {
    shard: ShardClient<Channel>,
    incarnation: u64,
    sequence: u64,
    /// The round that the gradients contribute to, if any.
    round: Option<u64>,
}

impl Client {
    fn new(script: &Script, server: v1::ServerRef) -> Self {
        let channel = channel(&script.address_of(server), Role::Server).expect("host and port");
        let shard = ShardClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
        Client { shard, incarnation: server.incarnation, sequence: 1, round: None }
    }

    /// Pushes `bytes` of values for new keys. Returns the first key of the first rejected push and
    /// the last key of the last one.
    async fn fill(&mut self, bytes: u64) -> (u64, u64) {
        let mut rejected = None;
        for first in (0..bytes / (DIM * 4) as u64).step_by(KEYS as usize) {
            if let Some(rejection) = self.push(first..first + KEYS).await.rejection {
                let reason = v1::RejectionReason::OutOfMemory;
                assert_eq!((rejection.reason(), rejection.variable), (reason, 1));
                assert_eq!(self.send(Vec::new()).await.rejection, None);
                let (from, _) = rejected.unwrap_or((first, 0));
                rejected = Some((from, first + KEYS - 1));
            }
        }
        rejected.expect("the limit is reached")
    }

    async fn push(&mut self, keys: std::ops::Range<u64>) -> v1::PushOutcome {
        let one = 1f32.to_le_bytes();
        let count = (keys.end - keys.start) as usize;
        let rows = v1::RowGradients {
            keys: keys.flat_map(u64::to_le_bytes).collect(),
            gradients: one.repeat(count * DIM).into(),
        };
        let body = match self.round {
            None => v1::update::Body::Rows(rows),
            Some(round) => {
                let body = Some(v1::contribution::Body::Rows(rows));
                v1::update::Body::Contribution(v1::Contribution { round, body })
            }
        };
        self.send(vec![v1::Update { variable: 1, body: Some(body), ..Default::default() }]).await
    }

    async fn send(&mut self, updates: Vec<v1::Update>) -> v1::PushOutcome {
        loop {
            let part = v1::PushPart {
                shard: 0,
                epoch: 1,
                sequence: self.sequence,
                updates: updates.clone(),
                ..Default::default()
            };
            let request = v1::PushRequest {
                request: 1,
                job: 1,
                session: 1,
                incarnation: self.incarnation,
                parts: vec![part],
                ..Default::default()
            };
            let replies = self.shard.push(tokio_stream::once(request)).await.expect("a stream");
            let reply = replies.into_inner().message().await.expect("no error").expect("a reply");
            match reply.parts[0].result {
                Some(PushResult::Done(done)) => {
                    self.sequence += 1;
                    return done;
                }
                // The server is not serving yet.
                Some(PushResult::Retry(_) | PushResult::Redirect(_)) => {
                    tokio::task::yield_now().await;
                }
                other => panic!("{other:?}"),
            }
        }
    }

    /// Returns the first float of a row.
    async fn pull(&mut self, key: u64) -> f32 {
        let rows = vec![v1::PullRows {
            variable: 1,
            keys: key.to_le_bytes().to_vec().into(),
            ..Default::default()
        }];
        let part = v1::PullPart { shard: 0, epoch: 1, rows, ..Default::default() };
        let request = v1::PullRequest {
            job: 1,
            incarnation: self.incarnation,
            parts: vec![part],
            ..Default::default()
        };
        let reply = self.shard.pull(request).await.expect("a reply").into_inner();
        match &reply.parts[0].result {
            Some(PullResult::Pulled(pulled)) => floats(&pulled.rows[0]).next().expect("a row"),
            other => panic!("{other:?}"),
        }
    }
}

/// Returns the peak resident memory of a process, in bytes.
fn peak_bytes(child: &Child) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id()))
        .expect("the server is running");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().expect("KiB");
    kib << 10
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_limit_rejects_new_keys_but_trains_existing_ones() {
    let script = Script::start().await;
    let (child, server) = start(&script, "ps-0", LIMIT, Stdio::null()).await;
    create_job(&script, &[server]);
    let mut client = Client::new(&script, server);
    // Keep pushing long after the limit is reached.
    let (first_rejected, rejected) = client.fill(4 * LIMIT).await;
    assert!(
        first_rejected * (DIM * 4) as u64 > LIMIT / 2,
        "rows should use most of the limit, but key {first_rejected} was rejected"
    );

    let known = client.push(0..KEYS).await;
    assert_eq!(known.rejection, None);
    assert_eq!(client.pull(0).await, 2.0);
    assert_eq!(client.pull(rejected).await, 0.0, "a rejected key keeps its initial value");

    let peak = peak_bytes(&child.0);
    assert!(peak <= LIMIT + LIMIT / 50, "{peak} bytes at a limit of {LIMIT}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_memory_limit_makes_the_primary_reject_new_keys() {
    let script = Script::start().await;
    let log = tempfile::NamedTempFile::new().expect("a file");
    let (_first, primary) =
        start(&script, "ps-0", 0, log.reopen().expect("the log file exists")).await;
    let (second, backup) = start(&script, "ps-1", SMALL_LIMIT, Stdio::null()).await;
    create_job(&script, &[primary, backup]);
    let mut client = Client::new(&script, primary);
    client.fill(2 * SMALL_LIMIT).await;
    let logged = || {
        let log = fs::read_to_string(log.path()).expect("the log file exists");
        log.contains("rejected new keys").then_some(())
    };
    wait_for("warning from the primary, which has no limit itself", logged).await;
    assert_eq!(client.push(0..1).await.rejection, None, "a known key is trained");
    let peak = peak_bytes(&second.0);
    assert!(peak <= SMALL_LIMIT + SMALL_LIMIT / 50, "{peak} bytes at a limit of {SMALL_LIMIT}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn round_reserves_no_more_new_rows_than_fit_in_memory() {
    let script = Script::start().await;
    let (_child, server) = start(&script, "ps-0", LIMIT, Stdio::null()).await;
    let adam = v1::Adam { learning_rate: 0.1, beta1: 0.9, beta2: 0.99, epsilon: 1e-8 };
    create_job_with(&script, &[server], v1::optimizer::Kind::Adam(adam));
    let mut client = Client { round: Some(1), ..Client::new(&script, server) };
    // With two optimizer slots, rows take three times the size of their gradients, and both are in
    // memory when the round ends.
    let (rejected, _) = client.fill(48 << 20).await;
    assert!(rejected > 0, "the first keys fit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_rejected_only_once_the_disks_are_full() {
    let script = Script::start().await;
    let directory = tempfile::tempdir().expect("a directory");
    let disk = directory.path().to_str().expect("a UTF-8 path");
    // These rows use three quarters of a segment.
    let disk_limit = (2 * SMALL_LIMIT * 4 / 3).to_string();
    let flags = ["--disk", disk, "--disk-limit", &disk_limit];
    let (first, primary) = start_with(&script, "ps-0", SMALL_LIMIT, Stdio::null(), &flags).await;
    let (second, backup) = start_with(&script, "ps-1", SMALL_LIMIT, Stdio::null(), &flags).await;
    create_job(&script, &[primary, backup]);
    let mut client = Client::new(&script, primary);
    let (first_rejected, rejected) = client.fill(3 * SMALL_LIMIT).await;
    assert!(
        first_rejected * (DIM * 4) as u64 > SMALL_LIMIT * 5 / 4,
        "rows should use most of the disk, but key {first_rejected} was rejected"
    );
    assert_eq!(client.push(0..KEYS).await.rejection, None, "known keys are trained");
    assert_eq!(client.pull(0).await, 2.0);
    assert_eq!(client.pull(first_rejected - 1).await, 1.0);
    assert_eq!(client.pull(rejected).await, 0.0, "a rejected key keeps its initial value");
    for peak in [peak_bytes(&first.0), peak_bytes(&second.0)] {
        assert!(peak <= SMALL_LIMIT + SMALL_LIMIT / 50, "{peak} bytes at a limit of {SMALL_LIMIT}");
    }
}
