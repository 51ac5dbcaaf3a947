//! Tests of servers over real gRPC, with a scripted coordinator.

mod disk;
mod memory;
mod rounds;

use std::time::Duration;

use crate::support::{Script, Server, wait_for};
use downpour_core::model::tensor_bytes::floats;
use downpour_node::metrics::render;
use downpour_proto::access::Role;
use downpour_proto::frame::connection::Connection;
use downpour_proto::frame::{Hello, Kind, SERVER};
use downpour_proto::transport::grpc::channel;
use downpour_proto::v1;
use downpour_proto::v1::pull_part_response::Result as PullResult;
use downpour_proto::v1::push_part_response::Result as PushResult;
use downpour_proto::v1::replica_client::ReplicaClient;
use prost::Message;
use tonic::Code;

const SHARDS: u32 = 2;

/// Creates a two-shard job with a table that counts pushes. The first server is the primary of both
/// shards.
fn create_job(script: &Script, servers: &[&str]) {
    let replicas: Vec<_> = servers.iter().map(|name| script.server(name).expect("known")).collect();
    let spec = v1::JobSpec {
        name: "job".into(),
        shards: SHARDS,
        replicas: replicas.len() as u32,
        min_in_sync: 1,
        seed: 1,
    };
    let table = v1::TableSpec {
        row_format: 0,
        storage: None,
        dim: 1,
        init: Some(v1::Init { kind: Some(v1::init::Kind::Constant(0.0)) }),
        group: "counts".into(),
    };
    let sgd = v1::optimizer::Kind::Sgd(v1::Sgd { learning_rate: -1.0 });
    let spec_of_table = v1::VariableSpec {
        name: "counts".into(),
        optimizer: Some(v1::Optimizer { kind: Some(sgd), ..Default::default() }),
        shape: Some(v1::variable_spec::Shape::Table(table)),
    };
    let shards = (0..SHARDS).map(|shard| v1::ShardRoute {
        shard,
        epoch: 1,
        set_version: 1,
        primary: Some(replicas[0]),
        in_sync: replicas.clone(),
        lost: false,
        learner: None,
        moving: None,
    });
    script.commit(|event| {
        event.jobs = vec![v1::JobView {
            job: 1,
            spec: Some(spec),
            version: 1,
            variables: vec![v1::Variable { id: 1, spec: Some(spec_of_table), history: None }],
            shards: shards.collect(),
            sessions: Some(v1::ClosedSessions::default()),
            ..v1::JobView::default()
        }];
    });
}

/// Returns a key that belongs to `shard`.
fn key_of(shard: u32) -> u64 {
    let salt = downpour_core::hash::salt("counts");
    let here = |key: &u64| downpour_core::routing::shard_of(*key, salt, SHARDS).0 == shard;
    (1..).find(here).expect("every shard has keys")
}

/// Returns the value of a server's metric, or 0 if it is absent.
fn metric(server: &Server, name: &str) -> u64 {
    let text = render(&server.node.registry);
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or(0)
}

struct Client<'a> {
    script: &'a Script,
    server: &'a Server,
}

impl Client<'_> {
    fn incarnation(&self) -> u64 {
        self.script.server(&self.server.name).expect("registered").incarnation
    }

    fn epoch(&self) -> u64 {
        self.script.now().jobs[0].shards[0].epoch
    }

    /// Adds 1 to one key of every shard, as push `sequence` of session 1.
    async fn push(&self, sequence: u64) -> Result<Vec<PushResult>, tonic::Status> {
        let part = |shard| {
            let rows = v1::RowGradients {
                keys: key_of(shard).to_le_bytes().to_vec().into(),
                gradients: 1f32.to_le_bytes().to_vec().into(),
            };
            let update = v1::Update {
                variable: 1,
                body: Some(v1::update::Body::Rows(rows)),
                ..Default::default()
            };
            v1::PushPart {
                shard,
                epoch: self.epoch(),
                sequence,
                updates: vec![update],
                // The shard's position before the first push.
                read: Some(v1::Read { lsn: 1 << 40 | 1, clock: 0 }),
                ..Default::default()
            }
        };
        let request = v1::PushRequest {
            request: sequence,
            job: 1,
            session: 1,
            incarnation: self.incarnation(),
            parts: (0..SHARDS).map(part).collect(),
            ..Default::default()
        };
        let stream = tokio_stream::once(request);
        let mut replies = self.server.client().push(stream).await?.into_inner();
        let reply = replies.message().await?.expect("a reply to each request");
        assert_eq!(reply.request, sequence);
        Ok(reply.parts.into_iter().filter_map(|part| part.result).collect())
    }

    /// Retries a push until it is acknowledged, as a client would. Returns true if it was a
    /// duplicate.
    async fn acknowledged(&self, sequence: u64) -> bool {
        let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
        loop {
            let results = self.push(sequence).await.unwrap_or_default();
            let done = results.iter().map(|result| match result {
                PushResult::Done(done) => Some(done.repeated),
                _ => None,
            });
            match done.collect::<Option<Vec<bool>>>() {
                Some(repeated) if !repeated.is_empty() => return repeated.iter().all(|&r| r),
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
            assert!(tokio::time::Instant::now() < deadline, "not acknowledged: {results:?}");
        }
    }

    async fn pull(&self) -> Result<Vec<PullResult>, tonic::Status> {
        let part = |shard| v1::PullPart {
            state: None,
            latest: false,
            shard,
            epoch: self.epoch(),
            rows: vec![v1::PullRows {
                variable: 1,
                keys: key_of(shard).to_le_bytes().to_vec().into(),
                ..Default::default()
            }],
            dense: Vec::new(),
        };
        let incarnation = self.incarnation();
        let request = v1::PullRequest {
            job: 1,
            incarnation,
            parts: (0..SHARDS).map(part).collect(),
            ..Default::default()
        };
        let reply = self.server.client().pull(request).await?.into_inner();
        Ok(reply.parts.into_iter().filter_map(|part| part.result).collect())
    }

    async fn counts(&self) -> Vec<f32> {
        let parts = self.pull().await.expect("a reply");
        let counts = parts.iter().map(|part| match part {
            PullResult::Pulled(pulled) => floats(&pulled.rows[0]).next().expect("a row"),
            other => panic!("not pulled: {other:?}"),
        });
        counts.collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_push_survives_failover_and_is_deduplicated() {
    let script = Script::start().await;
    let first = Server::start(&script, "ps-0").await;
    let second = Server::start(&script, "ps-1").await;
    create_job(&script, &["ps-0", "ps-1"]);
    let client = Client { script: &script, server: &first };
    assert!(!client.acknowledged(1).await);
    assert_eq!(client.counts().await, [1.0, 1.0]);
    assert!(first.node.readiness.reasons().is_empty());

    first.kill().await;
    let successor = script.server("ps-1").expect("known");
    script.reroute(|route| {
        route.epoch += 1;
        route.primary = Some(successor);
        route.in_sync = vec![successor];
    });
    let client = Client { script: &script, server: &second };
    assert!(client.acknowledged(1).await, "the retry is deduplicated");
    assert!(!client.acknowledged(2).await);
    assert_eq!(client.counts().await, [2.0, 2.0]);
    second.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_backup_is_removed_and_pushes_continue() {
    let script = Script::start().await;
    let first = Server::start(&script, "ps-0").await;
    let second = Server::start(&script, "ps-1").await;
    create_job(&script, &["ps-0", "ps-1"]);
    let client = Client { script: &script, server: &first };
    client.acknowledged(1).await;
    second.kill().await;
    client.acknowledged(2).await;
    let alone = script.now().jobs[0].shards.iter().all(|route| route.in_sync.len() == 1);
    assert!(alone, "the push is acknowledged only after the removal is committed");
    assert_eq!(client.counts().await, [2.0, 2.0]);
    first.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_learner_does_not_count_as_an_isr_shrink() {
    const REMOVED: &str = "downpour_ps_isr_shrinks_total";
    let script = Script::start().await;
    let first = Server::start(&script, "ps-0").await;
    let second = Server::start(&script, "ps-1").await;
    // Nothing listens on this port, so the snapshot transfer fails.
    let learner = script.register("ps-x", "127.0.0.1:1");
    create_job(&script, &["ps-0", "ps-1"]);
    script.reroute(|route| match route.shard {
        0 => route.learner = Some(learner),
        _ => route.in_sync.truncate(1),
    });
    let aborted = || script.now().jobs[0].shards[0].learner.is_none().then_some(());
    wait_for("removal of the learner", aborted).await;
    second.kill().await;
    Client { script: &script, server: &first }.acknowledged(1).await;
    wait_for("increase of the shrink counter", || (metric(&first, REMOVED) > 0).then_some(()))
        .await;
    assert_eq!(metric(&first, REMOVED), 1);
    first.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn staleness_is_recorded_for_pushes_with_a_read_position() {
    let script = Script::start().await;
    let server = Server::start(&script, "ps-0").await;
    create_job(&script, &["ps-0"]);
    let client = Client { script: &script, server: &server };
    for sequence in 1..=2 {
        client.acknowledged(sequence).await;
    }
    for name in ["downpour_ps_stale_clocks", "downpour_ps_stale_records"] {
        let parts = metric(&server, &format!("{name}_count{{job=\"job\"}}"));
        assert_eq!(parts, 2 * u64::from(SHARDS), "{name}");
    }
    server.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_primary_changes_lose_no_pushes() {
    let script = Script::start().await;
    let first = Server::start(&script, "ps-0").await;
    let second = Server::start(&script, "ps-1").await;
    create_job(&script, &["ps-0", "ps-1"]);
    for sequence in 1..=6 {
        let (leader, follower) =
            if sequence % 2 == 1 { (&first, &second) } else { (&second, &first) };
        let primary = script.server(&leader.name);
        script.reroute(|route| {
            route.epoch += 1;
            route.primary = primary;
        });
        let client = Client { script: &script, server: leader };
        assert!(!client.acknowledged(sequence).await);
        assert_eq!(client.counts().await, [sequence as f32; 2]);
        let elsewhere = Client { script: &script, server: follower }.pull().await.expect("a reply");
        let redirected =
            |part: &PullResult| matches!(part, PullResult::Redirect(to) if to.primary == primary);
        assert!(elsewhere.iter().all(redirected), "{elsewhere:?}");
    }
    let both = script.now().jobs[0].shards.iter().all(|route| route.in_sync.len() == 2);
    assert!(both, "no replica left the in-sync set");
    first.kill().await;
    second.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_server_registers_again_with_no_state() {
    let script = Script::start().await;
    let server = Server::start(&script, "ps-0").await;
    create_job(&script, &["ps-0"]);
    let client = Client { script: &script, server: &server };
    client.acknowledged(1).await;
    let old = script.server("ps-0").expect("known");
    script.fence(old);
    wait_for("a new incarnation", || script.server("ps-0").filter(|new| *new != old)).await;
    let results = client.push(2).await.expect("a reply");
    assert!(!results.iter().any(|result| matches!(result, PushResult::Done(_))), "{results:?}");
    server.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_push_ends_its_stream_and_names_the_field() {
    let script = Script::start().await;
    let server = Server::start(&script, "ps-0").await;
    let request = tokio_stream::once(v1::PushRequest { job: 1, ..Default::default() });
    let answered = async {
        let mut replies = server.client().push(request).await?.into_inner();
        replies.message().await
    };
    let status = answered.await.expect_err("the push is malformed");
    assert_eq!((status.code(), status.message()), (Code::InvalidArgument, "session: is required"));
    server.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_with_too_many_parts_is_rejected_before_decoding() {
    let script = Script::start().await;
    let server = Server::start(&script, "a").await;
    let parts = vec![v1::PullPart::default(); 65_537];
    let pull = v1::PullRequest { parts, ..Default::default() };
    let parts = vec![v1::PushPart::default(); 65_537];
    let push = v1::PushRequest { parts, ..Default::default() };
    let pulled = server.client().pull(pull).await.expect_err("too many");
    let mut replies =
        server.client().push(tokio_stream::once(push)).await.expect("opens").into_inner();
    for status in [pulled, replies.message().await.expect_err("too many")] {
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().starts_with("parts: exceeds the limit of"), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_primary_fetches_records_from_the_other_backup() {
    let script = Script::start().await;
    let first = Server::start(&script, "ps-0").await;
    let second = Server::start(&script, "ps-1").await;
    // The test acts as the primary of epoch 1 and dies when only the second backup has its records.
    let me = script.register("ps-x", "127.0.0.1:1");
    create_job(&script, &["ps-x", "ps-0", "ps-1"]);
    let ahead = script.server("ps-1").expect("known");
    let acks = replicate(&script, me, ahead, None).await;
    assert!(acks.iter().all(|ack| !ack.not_ready && ack.last_lsn == (1 << 40 | 2)), "{acks:?}");

    let successor = script.server("ps-0");
    script.reroute(|route| {
        route.epoch += 1;
        route.primary = successor;
        route.in_sync.retain(|backup| *backup != me);
    });
    let client = Client { script: &script, server: &first };
    assert!(client.acknowledged(1).await, "the push was fetched from the other backup");
    assert_eq!(client.counts().await, [1.0, 1.0]);
    first.kill().await;
    second.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_replica_yields_its_promotion_to_another() {
    let script = Script::start().await;
    let first = Server::start(&script, "ps-0").await;
    let second = Server::start(&script, "ps-1").await;
    let me = script.register("ps-x", "127.0.0.1:1");
    create_job(&script, &["ps-x", "ps-0", "ps-1"]);
    let backup = |name| script.server(name).expect("known");
    let wrong = backup("ps-0");
    let right = backup("ps-1");
    let another = v1::Check { lsn: 1 << 40 | 2, digest: 1 };
    let acks = replicate(&script, me, wrong, Some(another)).await;
    assert!(acks.iter().all(|ack| ack.diverged), "{acks:?}");
    replicate(&script, me, right, None).await;

    // The primary dies before it removes the diverged replica.
    script.reroute(|route| {
        route.epoch += 1;
        route.primary = Some(wrong);
        route.in_sync.retain(|backup| *backup != me);
    });
    let serving = || script.now().jobs[0].shards.iter().all(|route| route.primary == Some(right));
    wait_for("promotion of the other replica", || serving().then_some(())).await;
    let client = Client { script: &script, server: &second };
    assert!(client.acknowledged(1).await, "the push is not lost");
    assert_eq!(client.counts().await, [1.0, 1.0]);
    first.kill().await;
    second.kill().await;
}

/// Sends a definition and a push for each shard as the primary of epoch 1, and returns the
/// acknowledgments.
async fn replicate(
    script: &Script,
    primary: v1::ServerRef,
    backup: v1::ServerRef,
    check: Option<v1::Check>,
) -> Vec<v1::ShardAck> {
    let address = script.address_of(backup);
    let mut replica = ReplicaClient::new(channel(&address, Role::Server).expect("an address"));
    for shard in 0..SHARDS {
        let fence = v1::FenceRequest {
            job: 1,
            shard,
            epoch: 1,
            candidate: Some(primary),
            incarnation: backup.incarnation,
        };
        // The replica may not know the shard yet.
        while replica.fence(fence).await.expect("a reply").into_inner().not_ready {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    let variable = script.now().jobs[0].variables[0].clone();
    let shards = (0..SHARDS)
        .map(|shard| v1::ShardRecords { check, ..records(shard, variable.clone()) })
        .collect();
    let request = v1::ReplicateRequest {
        source: Some(primary),
        incarnation: backup.incarnation,
        shards,
        cold_rows: Vec::new(),
    };
    let hello = Hello { session: SERVER | 9, lane: 0 };
    let mut connection = Connection::open(&address, hello).await.expect("connected");
    connection.send(Kind::Replicate, 7, &request);
    let answer = loop {
        connection.drive().await.expect("an answer");
        if let Some(frame) = connection.take().expect("a server sends frames") {
            break frame;
        }
    };
    assert_eq!((answer.kind, answer.request), (Kind::Replicated, 7));
    v1::ReplicateResponse::decode(answer.body).expect("a reply").shards
}

/// Returns a shard's log with a variable definition and push 1 of session 1.
fn records(shard: u32, variable: v1::Variable) -> v1::ShardRecords {
    let rows = v1::RowGradients {
        keys: key_of(shard).to_le_bytes().to_vec().into(),
        gradients: 1f32.to_le_bytes().to_vec().into(),
    };
    let update =
        v1::Update { variable: 1, body: Some(v1::update::Body::Rows(rows)), ..Default::default() };
    let push = v1::PushRecord {
        session: 1,
        sequence: 1,
        clock: 1,
        rejection: None,
        updates: vec![v1::ResolvedUpdate {
            update: Some(update),
            step_counts: vec![1],
            scalars: vec![v1::StepScalars {
                variables: 1,
                learning_rate: -1.0,
                ..Default::default()
            }],
        }],
        steps: Vec::new(),
        trained: None,
        dropped_rows: 0,
    };
    let record = |count: u64, body| v1::Record {
        lsn: 1 << 40 | count,
        previous_lsn: if count == 1 { 0 } else { 1 << 40 | (count - 1) },
        body: Some(body),
        ..Default::default()
    };
    let records = vec![
        record(1, v1::record::Body::Define(variable)),
        record(2, v1::record::Body::Push(push)),
    ];
    v1::ShardRecords { job: 1, shard, epoch: 1, commit_lsn: 0, records, check: None }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_during_primary_changes_apply_exactly_once() {
    const PUSHES: u64 = 200;
    let script = Script::start().await;
    let servers = [Server::start(&script, "ps-0").await, Server::start(&script, "ps-1").await];
    create_job(&script, &["ps-0", "ps-1"]);
    let primary = |script: &Script| {
        let primary = script.now().jobs[0].shards[0].primary;
        usize::from(primary != script.server("ps-0"))
    };
    // On a busy machine, a promotion outlasts a fixed interval, and no push would get through.
    let changes_during_push = std::cell::Cell::new(0);
    let pushing = async {
        for sequence in 1..=PUSHES {
            changes_during_push.set(0);
            let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
            loop {
                let client = Client { script: &script, server: &servers[primary(&script)] };
                let results = client.push(sequence).await.unwrap_or_default();
                let done = |result: &PushResult| matches!(result, PushResult::Done(_));
                if !results.is_empty() && results.iter().all(done) {
                    break;
                }
                assert!(tokio::time::Instant::now() < deadline, "{sequence}: {results:?}");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    };
    let switching = async {
        loop {
            tokio::time::sleep(Duration::from_millis(15 + 5 * changes_during_push.get())).await;
            changes_during_push.update(|changes| changes + 1);
            let next = script.server(["ps-1", "ps-0"][primary(&script)]);
            script.reroute(|route| {
                route.epoch += 1;
                route.primary = next;
            });
        }
    };
    tokio::select! {
        () = pushing => {}
        () = switching => unreachable!("the loop never ends"),
    }
    let client = Client { script: &script, server: &servers[primary(&script)] };
    client.acknowledged(PUSHES).await;
    assert_eq!(client.counts().await, [PUSHES as f32; 2]);
    assert!(client.epoch() > 2, "the primary changed");
    for server in servers {
        server.kill().await;
    }
}
