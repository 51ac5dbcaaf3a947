//! Servers at their memory limits, as processes of their own.

use std::fs;
use std::process::{Child, Command, Stdio};

use downpour_core::tensor_bytes::floats;
use downpour_proto::transport::{MESSAGE_BYTES_MAX, channel};
use downpour_proto::v1;
use downpour_proto::v1::pull_part_reply::Result as PullResult;
use downpour_proto::v1::push_part_reply::Result as PushResult;
use downpour_proto::v1::shard_client::ShardClient;
use tonic::transport::Channel;

use crate::support::{Script, wait_for};

const LIMIT: u64 = 256 << 20;
/// The least that a server takes.
const SMALL_LIMIT: u64 = 128 << 20;
/// Floats of a row: wide, so that few pushes fill the memory.
const DIM: usize = 4096;
/// Keys of a push: 4 MiB of gradients.
const KEYS: u64 = 256;

/// Ends the child when a test fails.
struct Guard(Child);

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a server that has registered. A limit of 0 is none.
async fn start(
    script: &Script,
    name: &str,
    limit: u64,
    log: impl Into<Stdio>,
) -> (Guard, v1::ServerRef) {
    let child = Command::new(env!("CARGO_BIN_EXE_downpour-ps"))
        .args(["--name", name, "--listen", "127.0.0.1:0", "--coordinators", &script.address])
        .args(["--memory-limit", &limit.to_string(), "--data-threads", "2"])
        // However slow the machine is: a backup stays.
        .args(["--backup-timeout-ms", "60000"])
        .env_clear()
        .stdin(Stdio::null())
        .stderr(log)
        .spawn()
        .expect("it starts");
    let child = Guard(child);
    let server = wait_for("registration", || script.server(name)).await;
    (child, server)
}

/// A job of one shard with a wide table, on all of these servers. The first leads it.
fn create_job(script: &Script, members: &[v1::ServerRef]) {
    create_job_with(script, members, v1::optimizer::Kind::Sgd(v1::Sgd { learning_rate: -1.0 }));
}

fn create_job_with(script: &Script, members: &[v1::ServerRef], optimizer: v1::optimizer::Kind) {
    let table = v1::TableSpec {
        row_format: 0,
        dim: DIM as u32,
        init: Some(v1::Init { kind: Some(v1::init::Kind::Constant(0.0)) }),
        group: "wide".into(),
    };
    let spec = v1::VariableSpec {
        name: "wide".into(),
        optimizer: Some(v1::Optimizer { kind: Some(optimizer), ..Default::default() }),
        shape: Some(v1::variable_spec::Shape::Table(table)),
    };
    let replicas = members.len() as u32;
    let job = v1::JobSpec { name: "job".into(), shards: 1, replicas, min_in_sync: 1, seed: 1 };
    let route = v1::ShardRoute {
        shard: 0,
        epoch: 1,
        set_version: 1,
        primary: Some(members[0]),
        in_sync: members.to_vec(),
        lost: false,
        joining: None,
        moving: None,
    };
    script.commit(|event| {
        event.jobs = vec![v1::JobView {
            job: 1,
            spec: Some(job),
            version: 1,
            variables: vec![v1::Variable { id: 1, spec: Some(spec) }],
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
    /// That its gradients are contributions to.
    round: Option<u64>,
}

impl Client {
    fn new(script: &Script, server: v1::ServerRef) -> Self {
        let channel = channel(&script.address_of(server)).expect("host and port");
        let shard = ShardClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
        Client { shard, incarnation: server.incarnation, sequence: 1, round: None }
    }

    /// Pushes new keys with so many bytes of values. Gives the first key of the first push that was refused in part, and the last of the last one: the first ones of a
    /// push may have found room.
    async fn fill(&mut self, bytes: u64) -> (u64, u64) {
        let mut refused = None;
        for first in (0..bytes / (DIM * 4) as u64).step_by(KEYS as usize) {
            if let Some(refusal) = self.push(first..first + KEYS).await.refusal {
                let reason = v1::RefusalReason::MemoryLimit;
                assert_eq!((refusal.reason(), refusal.variable), (reason, 1));
                let (from, _) = refused.unwrap_or((first, 0));
                refused = Some((from, first + KEYS - 1));
            }
        }
        refused.expect("the limit is reached")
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
        let update = v1::Update { variable: 1, body: Some(body) };
        loop {
            let part = v1::PushPart {
                shard: 0,
                epoch: 1,
                sequence: self.sequence,
                updates: vec![update.clone()],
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
                // It does not serve yet.
                Some(PushResult::Retry(_) | PushResult::Redirect(_)) => {
                    tokio::task::yield_now().await;
                }
                other => panic!("{other:?}"),
            }
        }
    }

    /// The first float of a row.
    async fn pull(&mut self, key: u64) -> f32 {
        let rows = vec![v1::PullRows { variable: 1, keys: key.to_le_bytes().to_vec().into() }];
        let part = v1::PullPart { shard: 0, epoch: 1, rows, dense: Vec::new() };
        let request = v1::PullRequest { job: 1, incarnation: self.incarnation, parts: vec![part] };
        let reply = self.shard.pull(request).await.expect("a reply").into_inner();
        match &reply.parts[0].result {
            Some(PullResult::Pulled(pulled)) => floats(&pulled.rows[0]).next().expect("a row"),
            other => panic!("{other:?}"),
        }
    }
}

/// The most that a process ever had resident.
fn peak_bytes(child: &Child) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().expect("KiB");
    kib << 10
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_the_limit_new_keys_are_refused_and_known_keys_are_trained_and_memory_stays_below() {
    let script = Script::start().await;
    let (child, server) = start(&script, "ps-0", LIMIT, Stdio::null()).await;
    create_job(&script, &[server]);
    let mut client = Client::new(&script, server);
    // Until long after no key finds room any more.
    let (refused_from, refused) = client.fill(4 * LIMIT).await;
    assert!(
        refused_from * (DIM * 4) as u64 > LIMIT / 2,
        "most of the limit is for rows: {refused_from}"
    );

    let known = client.push(0..KEYS).await;
    assert_eq!(known.refusal, None);
    assert_eq!(client.pull(0).await, 2.0);
    assert_eq!(client.pull(refused).await, 0.0, "a refused key has its first value");

    let peak = peak_bytes(&child.0);
    assert!(peak <= LIMIT + LIMIT / 50, "{peak} bytes at a limit of {LIMIT}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_keys_are_refused_where_a_backup_is_at_its_limit_and_its_memory_stays_below() {
    let script = Script::start().await;
    let log = tempfile::NamedTempFile::new().expect("a file");
    let (_first, primary) = start(&script, "ps-0", 0, log.reopen().expect("it is there")).await;
    let (second, backup) = start(&script, "ps-1", SMALL_LIMIT, Stdio::null()).await;
    create_job(&script, &[primary, backup]);
    let mut client = Client::new(&script, primary);
    client.fill(2 * SMALL_LIMIT).await;
    let told = || {
        let log = fs::read_to_string(log.path()).expect("it is there");
        log.contains("new keys were refused").then_some(())
    };
    wait_for("report by the primary, which has no limit itself", told).await;
    assert_eq!(client.push(0..1).await.refusal, None, "a known key is trained");
    let peak = peak_bytes(&second.0);
    assert!(peak <= SMALL_LIMIT + SMALL_LIMIT / 50, "{peak} bytes at a limit of {SMALL_LIMIT}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_round_is_not_promised_more_new_rows_than_there_is_room_for() {
    let script = Script::start().await;
    let (_child, server) = start(&script, "ps-0", LIMIT, Stdio::null()).await;
    let adam = v1::Adam { learning_rate: 0.1, beta1: 0.9, beta2: 0.99, epsilon: 1e-8 };
    create_job_with(&script, &[server], v1::optimizer::Kind::Adam(adam));
    let mut client = Client { round: Some(1), ..Client::new(&script, server) };
    // With their two slots the rows take three times what their gradients do, and both are there when the round ends.
    let (refused, _) = client.fill(48 << 20).await;
    assert!(refused > 0, "the first keys have room");
}
