//! Checks that malformed input cannot make a server panic or allocate without bound (invariant 7 of
//! the design).
// tidy: not simulated: tests.

mod frames;
mod packs;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, Lsn, ShardId};
use downpour_core::model::spec::{DIM_MAX, SHARDS_MAX, Shape};
use downpour_proto::v1;
use downpour_proto::v1::pull_part_response::Result as PullResult;
use downpour_proto::v1::push_part_response::Result as PushResult;
use downpour_proto::v1::snapshot_chunk::Chunk;
use proptest::prelude::*;
use prost::Message;
use tonic::Code;

use crate::host::hosted::ShardKey;
use crate::host::replication::install_snapshot;
use crate::host::server_state::ServerState;
use crate::rpc::{pull, push, replica};
use crate::shard::tests::fixture::{COUNTS, DENSE, EMBEDDING, route, server, view};
use crate::shard::{Contact, Role};
use crate::test_support::serving;

fn a_push() -> v1::PushRequest {
    let rows = v1::RowGradients {
        keys: [3u64, 9].iter().flat_map(|key| key.to_le_bytes()).collect(),
        gradients: [1f32, 2.0].map(f32::to_le_bytes).concat().into(),
    };
    let values =
        v1::DenseBlocks { blocks: vec![0, 2], values: bytes::Bytes::from(vec![0; 13 * 4]).into() };
    let updates = vec![
        v1::Update {
            variable: COUNTS.0,
            body: Some(v1::update::Body::Rows(rows)),
            ..Default::default()
        },
        v1::Update {
            variable: DENSE.0,
            body: Some(v1::update::Body::Values(values)),
            ..Default::default()
        },
    ];
    v1::PushRequest {
        request: 1,
        job: 1,
        session: 7,
        incarnation: server(1).incarnation.0,
        view_version: 1,
        clock: 1,
        parts: vec![v1::PushPart {
            shard: 0,
            epoch: 1,
            sequence: 1,
            updates,
            read: Some(v1::Read { lsn: 1 << 40 | 1, clock: 1 }),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn a_pull() -> v1::PullRequest {
    let keys = [3u64, 9].iter().flat_map(|key| key.to_le_bytes()).collect();
    v1::PullRequest {
        job: 1,
        incarnation: server(1).incarnation.0,
        parts: vec![v1::PullPart {
            state: None,
            latest: false,
            shard: 0,
            epoch: 1,
            rows: vec![v1::PullRows { variable: COUNTS.0, keys, ..Default::default() }],
            dense: vec![v1::PullDense { variable: DENSE.0, ..Default::default() }],
        }],
        ..Default::default()
    }
}

/// Returns the records of `a_push`, as a backup would receive them.
fn some_records() -> v1::ShardRecords {
    let update = a_push().parts[0].updates[0].clone();
    let push = v1::PushRecord {
        session: 7,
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
    let variable = (&view(1, route(1, 1, 1, &[1])).variables[0]).into();
    let bodies = [v1::record::Body::Define(variable), v1::record::Body::Push(push)];
    let records = (1..).zip(bodies).map(|(count, body)| v1::Record {
        lsn: 1 << 40 | count,
        previous_lsn: if count == 1 { 0 } else { 1 << 40 | (count - 1) },
        body: Some(body),
        ..Default::default()
    });
    let check = Some(v1::Check { lsn: 1 << 40 | 2, digest: 3 });
    v1::ShardRecords {
        job: 1,
        shard: 0,
        epoch: 1,
        commit_lsn: 0,
        records: records.collect(),
        check,
    }
}

/// Overwrites a few bytes of a message and returns the result if it still decodes.
fn mutated<M: Message + Default>(message: &M, changes: &[(usize, u8)]) -> Option<M> {
    let mut bytes = message.encode_to_vec();
    let len = bytes.len();
    for (at, byte) in changes {
        bytes[at % len] = *byte;
    }
    M::decode(bytes.as_slice()).ok()
}

fn changes() -> impl Strategy<Value = Vec<(usize, u8)>> {
    proptest::collection::vec((any::<usize>(), any::<u8>()), 1..4)
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime").block_on(future)
}

proptest! {
    #[test]
    fn mutated_pushes_are_served_or_rejected(mutations in proptest::collection::vec(changes(), 8)) {
        block_on(async {
            let (host, current) = serving();
            for request in mutations.iter().filter_map(|changes| mutated(&a_push(), changes)) {
                let parts = request.parts.len();
                match push::apply(&host.process, &current, request).await {
                    Ok(taken) => assert_eq!(taken.settle(&host.process).await.parts.len(), parts),
                    Err(status) => assert_eq!(status.code(), Code::InvalidArgument, "{status}"),
                }
            }
        });
    }

    #[test]
    fn mutated_pulls_are_served_or_rejected(mutations in proptest::collection::vec(changes(), 8)) {
        block_on(async {
            let (host, _) = serving();
            for request in mutations.iter().filter_map(|changes| mutated(&a_pull(), changes)) {
                let parts = request.parts.len();
                match pull::serve(Some(&host), request, &mut BytesMut::new()).await {
                    Ok(reply) => assert_eq!(reply.parts.len(), parts),
                    Err(status) => assert_eq!(status.code(), Code::InvalidArgument, "{status}"),
                }
            }
        });
    }

    #[test]
    fn mutated_records_are_acknowledged_or_rejected(mutations in proptest::collection::vec(changes(), 8)) {
        block_on(async {
            let (host, _) = serving();
            let backup = view(2, route(1, 2, 2, &[1, 2]));
            host.end();
            for changes in mutations {
                let (host, _) = serving();
                host.on_deleted(JobId(1));
                host.on_view(JobView::clone(&backup));
                if let Some(records) = mutated(&some_records(), &changes) {
                    let (key, batch) = replica::parse(server(2), records);
                    let ack = replica::replicate(&host, Contact::Leased, key, batch);
                    assert!(ack.not_ready || ack.last_lsn >> 40 <= ack.epoch, "{ack:?}");
                }
                host.end();
            }
        });
    }
}

/// Returns a snapshot with rows and blocks, as the primary of epoch 1 would send it.
async fn a_snapshot() -> Vec<v1::InstallSnapshotRequest> {
    let (host, current) = serving();
    let taken = push::apply(&host.process, &current, a_push()).await.expect("well-formed");
    taken.settle(&host.process).await;
    let hosted = host.hosted(KEY).expect("the shard is hosted");
    let mut shard = hosted.shard.lock();
    let id = shard.open_snapshot(Lsn::ZERO).expect("the shard is serving");
    let header = v1::InstallSnapshotHeader {
        source: Some(server(2).into()),
        incarnation: server(1).incarnation.0,
        job: 1,
        shard: 0,
        epoch: 1,
        set_version: 2,
        attempt: 1,
    };
    let mut requests =
        vec![v1::InstallSnapshotRequest { header: Some(header), ..Default::default() }];
    loop {
        let chunk = shard.read_snapshot(id, 30).expect("the snapshot is open");
        let end = matches!(chunk, Chunk::End(_));
        let chunk = Some(v1::SnapshotChunk { chunk: Some(chunk) });
        requests.push(v1::InstallSnapshotRequest { chunk, ..Default::default() });
        if end {
            return requests;
        }
    }
}

const KEY: ShardKey = ShardKey { job: JobId(1), shard: ShardId(0) };

/// Returns a learner that expects a snapshot from server 2.
fn learner() -> Arc<ServerState> {
    let (host, _) = serving();
    let mut learner = route(1, 2, 2, &[2]);
    learner.learner = Some(server(1));
    host.on_view(JobView::clone(&view(2, learner)));
    host
}

async fn install(
    host: &Arc<ServerState>,
    requests: Vec<v1::InstallSnapshotRequest>,
) -> Result<Lsn, Code> {
    let mut requests = requests.into_iter();
    let header = requests.next().and_then(|first| first.header).unwrap_or_default();
    let chunks = futures::stream::iter(requests.map(Ok));
    install_snapshot::install_snapshot(host, header, chunks).await.map_err(|status| status.code())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn mutated_snapshots_are_installed_or_rejected(at: usize, changes in changes()) {
        block_on(async {
            let mut snapshot = a_snapshot().await;
            let at = at % snapshot.len();
            if let Some(request) = mutated(&snapshot[at], &changes) {
                snapshot[at] = request;
                let host = learner();
                let taken = install(&host, snapshot).await;
                assert_eq!(taken.is_ok(), host.hosted(KEY).is_some(), "{taken:?}");
                host.end();
            }
        });
    }
}

#[tokio::test]
async fn snapshot_creates_a_learner_that_only_a_newer_one_replaces() {
    let host = learner();
    let snapshot = a_snapshot().await;
    assert!(
        install(&host, snapshot.clone()).await.is_ok(),
        "a dropped replica does not prevent the install"
    );
    let is_learner =
        || host.hosted(KEY).is_some_and(|one| matches!(one.shard.lock().role(), Role::Learner));
    assert!(is_learner());
    assert_eq!(
        install(&host, snapshot.clone()).await,
        Err(Code::AlreadyExists),
        "the snapshot is not newer"
    );
    let with = |change: fn(&mut v1::InstallSnapshotHeader)| {
        let mut snapshot = snapshot.clone();
        snapshot[0].header.iter_mut().for_each(change);
        snapshot
    };
    assert!(install(&host, with(|header| header.attempt = 2)).await.is_ok() && is_learner());
    // An interrupted transfer leaves no replica behind.
    let mut truncated = with(|header| header.attempt = 3);
    truncated.pop();
    assert_eq!(install(&host, truncated).await, Err(Code::Aborted));
    assert!(host.hosted(KEY).is_none());
    // A snapshot never replaces an in-sync replica.
    assert!(install(&host, with(|header| header.attempt = 4)).await.is_ok());
    host.on_view(JobView::clone(&view(3, route(1, 3, 2, &[1, 2]))));
    assert_eq!(install(&host, with(|header| header.attempt = 5)).await, Err(Code::AlreadyExists));
    // The replica left the set in epoch 2, so a snapshot from epoch 1 is stale.
    host.on_view(JobView::clone(&view(4, route(2, 4, 2, &[2]))));
    assert!(host.hosted(KEY).is_none());
    assert_eq!(install(&host, with(|header| header.attempt = 6)).await, Err(Code::Aborted));
}

#[tokio::test]
async fn snapshot_of_a_newer_epoch_replaces_an_older_one() {
    let host = learner();
    let mut snapshot = a_snapshot().await;
    snapshot[0].header.iter_mut().for_each(|header| header.attempt = 9);
    assert!(install(&host, snapshot.clone()).await.is_ok());
    // This server misses the views between the two epochs.
    let mut next = route(2, 4, 3, &[3]);
    next.learner = Some(server(1));
    host.on_view(JobView::clone(&view(3, next)));
    assert!(host.hosted(KEY).is_some());
    assert_eq!(install(&host, snapshot.clone()).await, Err(Code::AlreadyExists));
    snapshot[0].header.iter_mut().for_each(|header| {
        (header.epoch, header.set_version, header.attempt) = (2, 4, 1);
    });
    assert!(install(&host, snapshot).await.is_ok());
}

#[tokio::test]
async fn snapshot_fails_if_no_longer_wanted_on_completion() {
    let (host, _) = serving();
    host.on_view(JobView::clone(&view(2, route(1, 3, 2, &[2]))));
    assert_eq!(install(&host, a_snapshot().await).await, Err(Code::Aborted));
    assert!(host.hosted(KEY).is_none());
}

#[tokio::test]
async fn view_alone_does_not_recreate_a_dropped_replica() {
    let host = learner();
    host.on_view(JobView::clone(&view(3, route(1, 3, 2, &[1, 2]))));
    assert!(host.hosted(KEY).is_none());
}

#[tokio::test]
async fn valid_requests_are_served() {
    let (host, current) = serving();
    let taken = push::apply(&host.process, &current, a_push()).await.expect("well-formed");
    let reply = taken.settle(&host.process).await;
    let Some(PushResult::Done(done)) = &reply.parts[0].result else { panic!("{reply:?}") };
    assert_eq!((done.repeated, done.rejection), (false, None));
    let reply =
        pull::serve(Some(&host), a_pull(), &mut BytesMut::new()).await.expect("well-formed");
    let Some(PullResult::Pulled(pulled)) = &reply.parts[0].result else { panic!("{reply:?}") };
    let counts: Vec<f32> = downpour_core::model::tensor_bytes::floats(&pulled.rows[0]).collect();
    assert_eq!(counts, [1.0, 2.0]);
    assert_eq!(
        (pulled.dense[0].blocks.as_slice(), pulled.dense[0].uninitialized),
        (&[0, 2][..], 1)
    );
    assert_eq!(pulled.lsn, done.lsn);
}

#[tokio::test]
async fn pull_with_oversized_response_is_rejected() {
    let (host, _) = serving();
    let keys = (0..6_000_000u64).flat_map(u64::to_le_bytes).collect();
    let mut request = a_pull();
    request.parts[0].rows =
        vec![v1::PullRows { variable: EMBEDDING.0, keys, ..Default::default() }];
    let status =
        pull::serve(Some(&host), request, &mut BytesMut::new()).await.expect_err("72 MB of rows");
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().starts_with("parts.rows.keys: the response would exceed"));
}

#[tokio::test]
async fn pull_size_limit_includes_per_part_overhead() {
    let (host, _) = serving();
    let mut wide = JobView::clone(&view(1, route(1, 1, 1, &[1])));
    (wide.job, wide.spec.shards) = (JobId(2), SHARDS_MAX);
    // All other shards are on another server, so each needs a redirect in the response.
    wide.shards.resize(SHARDS_MAX as usize, route(1 << 22, 1, 2, &[2]));
    let Shape::Table(table) = &mut wide.variables[2].spec.shape else {
        panic!("the variable is a table")
    };
    table.dim = DIM_MAX;
    let row_bytes = table.row_bytes();
    host.on_view(wide);
    let salt = downpour_core::hash::salt("embedding");
    let here = |key: &u64| downpour_core::routing::shard_of(*key, salt, SHARDS_MAX) == ShardId(0);
    // The values alone are 1 MiB below the limit.
    let count = (63 << 20) / row_bytes;
    let keys = (0..).filter(here).take(count).flat_map(u64::to_le_bytes).collect();
    let part = |shard| v1::PullPart { shard, epoch: 1, ..Default::default() };
    let mut parts: Vec<_> = (0..SHARDS_MAX).map(part).collect();
    parts[0].rows = vec![v1::PullRows { variable: EMBEDDING.0, keys, ..Default::default() }];
    let request = v1::PullRequest { job: 2, parts, ..a_pull() };
    let answer = pull::serve(Some(&host), request, &mut BytesMut::new()).await;
    let Err(status) = answer else { panic!("the response should exceed the message size limit") };
    assert!(status.message().starts_with("parts.rows.keys: the response would exceed"));
}

#[tokio::test]
async fn new_keys_are_rejected_if_a_backup_has_no_headroom() {
    let (host, current) = serving();
    host.on_view(JobView::clone(&view(2, route(1, 2, 1, &[1, 2]))));
    let hosted = host.hosted(KEY).expect("the shard is hosted");
    let stream = host.stream(server(2));
    for (sequence, headroom, rows) in [(1, 0, 0), (2, 0, 0), (3, 1 << 20, 2)] {
        stream.headroom.store(headroom, Ordering::Relaxed);
        let mut request = a_push();
        request.parts[0].sequence = sequence;
        // An empty push ends the rejections.
        request.parts[0].updates.retain(|_| sequence != 2);
        push::apply(&host.process, &current, request).await.expect("well-formed");
        assert_eq!(hosted.shard.lock().state().rows(), rows);
    }
    // In-flight records are not subtracted, because the backup reports only a share of its
    // headroom.
    assert_eq!(host.peers.headroom(&hosted.shard.lock()), 1 << 20);
}

#[tokio::test]
async fn request_for_another_incarnation_is_only_redirected() {
    let (host, current) = serving();
    let misaddressed = v1::PushRequest { incarnation: 9, ..a_push() };
    let taken = push::apply(&host.process, &current, misaddressed).await.expect("well-formed");
    let reply = taken.settle(&host.process).await;
    let Some(PushResult::Redirect(redirect)) = &reply.parts[0].result else { panic!("{reply:?}") };
    assert_eq!((redirect.epoch, redirect.primary), (1, Some(server(1).into())));
    let key = ShardKey { job: JobId(1), shard: ShardId(0) };
    assert_eq!(host.hosted(key).expect("the shard is hosted").shard.lock().state().rows(), 0);
    let misaddressed = v1::PullRequest { incarnation: 9, ..a_pull() };
    let reply =
        pull::serve(Some(&host), misaddressed, &mut BytesMut::new()).await.expect("well-formed");
    assert!(matches!(reply.parts[0].result, Some(PullResult::Redirect(_))));
}

#[tokio::test]
async fn pull_returns_one_row_per_key_for_large_and_empty_lists() {
    let (host, current) = serving();
    let taken = push::apply(&host.process, &current, a_push()).await.expect("well-formed");
    taken.settle(&host.process).await;
    let keys = |keys: std::ops::Range<u64>| keys.flat_map(u64::to_le_bytes).collect();
    let mut request = a_pull();
    request.parts[0].rows = vec![
        v1::PullRows { variable: COUNTS.0, keys: keys(0..5000), ..Default::default() },
        v1::PullRows { variable: EMBEDDING.0, keys: keys(0..0), ..Default::default() },
        v1::PullRows { variable: 4, keys: keys(0..1), ..Default::default() },
    ];
    let reply =
        pull::serve(Some(&host), request.clone(), &mut BytesMut::new()).await.expect("well-formed");
    assert!(matches!(reply.parts[0].result, Some(PullResult::Retry(_))), "an unknown variable");
    request.parts[0].rows.pop();
    let reply = pull::serve(Some(&host), request, &mut BytesMut::new()).await.expect("well-formed");
    let Some(PullResult::Pulled(pulled)) = &reply.parts[0].result else { panic!("{reply:?}") };
    let counts: Vec<f32> = downpour_core::model::tensor_bytes::floats(&pulled.rows[0]).collect();
    assert_eq!((counts.len(), counts[3], counts[9]), (5000, 1.0, 2.0));
    assert_eq!(counts.iter().sum::<f32>(), 3.0);
    assert!(pulled.rows[1].is_empty());
}
