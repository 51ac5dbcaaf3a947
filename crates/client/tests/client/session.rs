//! Tests a session against a cluster with injected faults.

use std::time::Duration;

use downpour_client::{
    Clock, Coordinators, DenseTensor, Error, Job, JobState, PushBatch, RowGradients, Session,
    SessionOptions, TableRows,
};
use downpour_core::cluster::checkpoint::{BarrierState, CheckpointSpec};
use downpour_core::id::{SessionId, VariableId};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
use downpour_core::model::spec::{DenseSpec, Shape, TableSpec, VariableSpec};
use downpour_core::protocol::clocks::{ModeChange, Round};
use downpour_core::protocol::dedup::RejectionReason;
use downpour_proto::v1::RetryReason;

use super::TRANSPORT;
use crate::fake::{
    self, Cluster, FaultRates, MemberBehavior, wait_for, wait_for_state, with_timeout,
};

fn sgd() -> OptimizerSpec {
    OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 })
}

fn table(name: &str, dim: u32) -> VariableSpec {
    let shape = Shape::Table(TableSpec::new(dim, Init::Zeros, name));
    VariableSpec { name: name.into(), optimizer: sgd(), shape }
}

fn dense(name: &str, floats: u64, block_floats: u32) -> VariableSpec {
    let shape = Shape::Dense(DenseSpec { shape: vec![floats], block_floats, striped: false });
    VariableSpec { name: name.into(), optimizer: sgd(), shape }
}

async fn open_with(cluster: &Cluster, options: SessionOptions) -> Session {
    let options = SessionOptions { transport: TRANSPORT, ..options };
    let coordinators = Coordinators::new(cluster.addresses()).expect("addresses");
    Session::open(&coordinators, &Job::Create(fake::job()), options).await.expect("a session")
}

async fn open(cluster: &Cluster) -> Session {
    open_with(cluster, SessionOptions::worker("test")).await
}

async fn define(session: &Session, spec: VariableSpec) -> VariableId {
    session.define(&[spec]).await.expect("defined")[0].variable.id
}

async fn rows(session: &Session, variable: VariableId, keys: &[u64], dim: usize) -> Vec<f32> {
    let mut values = vec![f32::NAN; keys.len() * dim];
    let rows = TableRows { variable, keys, values: &mut values };
    session.pull(&mut [rows], None).await.expect("pulled");
    values
}

/// Checks exactly-once delivery: each push increments shared rows and marks a row of its own.
async fn every_push_counts_once(cluster: &Cluster, pushes: u64) {
    const SHARED: u64 = 1 << 40;
    let session = open(cluster).await;
    let variable = define(&session, table("probe", 3)).await;
    let shared: Vec<u64> = (0..20).map(|key| SHARED + key).collect();
    let mut tickets = Vec::new();
    for serial in 1..=pushes {
        let keys: Vec<u64> = std::iter::once(serial).chain(shared.iter().copied()).collect();
        let gradients = vec![1.0; keys.len() * 3];
        let rows = vec![RowGradients { variable, keys: &keys, gradients: (&gradients).into() }];
        let batch = PushBatch { clock: serial, rows, ..Default::default() };
        tickets.push(session.push(&batch).await.expect("accepted"));
    }
    for ticket in tickets {
        let outcome = ticket.await.expect("acknowledged").applied().expect("applied");
        assert!(!outcome.lsns.is_empty());
    }
    session.flush().await.expect("flushed");
    let serials: Vec<u64> = (1..=pushes).collect();
    assert_eq!(rows(&session, variable, &serials, 3).await, vec![1.0; serials.len() * 3]);
    assert_eq!(rows(&session, variable, &shared, 3).await, vec![pushes as f32; 60]);
}

#[tokio::test]
async fn pushes_are_applied_exactly_once_without_faults() {
    every_push_counts_once(&Cluster::start(1, 2).await, 200).await;
}

#[tokio::test]
async fn pushes_are_applied_exactly_once_under_faults() {
    for seed in 1..=3 {
        let cluster = Cluster::start(1, 3).await;
        cluster.state.lock().fault_rates =
            FaultRates { seed, retry: 20, break_before: 15, break_after: 15, move_shard: 40 };
        every_push_counts_once(&cluster, 200).await;
    }
}

#[tokio::test]
async fn pull_batches_tables_and_fetches_only_changed_blocks() {
    let cluster = Cluster::start(1, 2).await;
    let session = open(&cluster).await;
    let specs = [table("b", 2), dense("net", 1000, 64), table("a", 4)];
    let defined = session.define(&specs).await.unwrap();
    let [b, net, a] = [0, 1, 2].map(|at| defined[at].variable.id);
    assert!(defined[1].initializer && !defined[1].initialized);

    let mut cache = session.dense_cache(&[net]).unwrap();
    session.pull(&mut [], Some(&mut cache)).await.unwrap();
    assert_eq!(cache.uninitialized(net), Some(16));
    let first: Vec<f32> = (0..1000).map(|at| at as f32).collect();
    let defined = session.define_with_values(&specs, &[&[], &first, &[]]).await.unwrap();
    assert!(defined[1].initialized);

    let keys: Vec<u64> = (0..3000).collect();
    let gradients: Vec<f32> = (0..12_000).map(|at| at as f32).collect();
    let batch = PushBatch {
        rows: vec![
            RowGradients { variable: b, keys: &keys, gradients: (&gradients[..6000]).into() },
            RowGradients { variable: a, keys: &keys, gradients: (&gradients).into() },
        ],
        ..Default::default()
    };
    session.push(&batch).await.unwrap().await.unwrap().applied().unwrap();
    cluster.state.lock().pulls = 0;
    let mut of_a = vec![0.0; 12_000];
    let mut of_b = vec![0.0; 6000];
    let mut tables = [
        TableRows { variable: a, keys: &keys, values: &mut of_a },
        TableRows { variable: b, keys: &keys, values: &mut of_b },
    ];
    let pulled = session.pull(&mut tables, Some(&mut cache)).await.unwrap();
    assert_eq!(pulled.lsns.len(), fake::SHARDS as usize);
    assert!(cluster.state.lock().pulls <= 2, "one message per server");
    assert_eq!((of_a, of_b), (gradients.clone(), gradients[..6000].to_vec()));
    assert_eq!(cache.values(net), Some(&first[..]));
    assert_eq!(cache.uninitialized(net), Some(0));

    cluster.state.lock().dense_blocks_sent = 0;
    session.pull(&mut [], Some(&mut cache)).await.unwrap();
    assert_eq!(cluster.state.lock().dense_blocks_sent, 0, "no block has changed");
    let dense = vec![DenseTensor { variable: net, floats: (&[0.5; 1000]).into() }];
    let batch = PushBatch { dense, ..Default::default() };
    session.push(&batch).await.unwrap().await.unwrap().applied().unwrap();
    session.pull(&mut [], Some(&mut cache)).await.unwrap();
    assert_eq!(cluster.state.lock().dense_blocks_sent, 16);
    assert_eq!(cache.values(net).unwrap()[999], 999.5);
}

#[tokio::test]
async fn large_pull_is_split_and_survives_shard_moves() {
    let cluster = Cluster::start(1, 3).await;
    let session = open(&cluster).await;
    let variable = define(&session, table("wide", 512)).await;
    let keys: Vec<u64> = (0..5000).map(|key| key * 7).collect();
    let gradients: Vec<f32> = (0..5000 * 512).map(|at| (at / 512) as f32).collect();
    let rows_pushed = vec![RowGradients { variable, keys: &keys, gradients: (&gradients).into() }];
    let batch = PushBatch { rows: rows_pushed, ..Default::default() };
    session.push(&batch).await.unwrap().await.unwrap().applied().unwrap();
    cluster.state.lock().fault_rates =
        FaultRates { seed: 5, retry: 7, move_shard: 7, ..FaultRates::default() };
    assert!(rows(&session, variable, &keys, 512).await == gradients);
    assert!(cluster.state.lock().pulls > 10);
}

#[tokio::test]
async fn response_from_an_older_epoch_is_ignored() {
    let cluster = Cluster::start(1, 2).await;
    let options =
        SessionOptions { deadline: Duration::from_millis(300), ..SessionOptions::worker("test") };
    let session = open_with(&cluster, options).await;
    let variable = define(&session, table("t", 1)).await;
    // The old primary keeps responding, while the client knows of a higher epoch without a primary.
    cluster.state.lock().stale_pulls = true;
    cluster.change_view(|view| {
        for route in &mut view.shards {
            route.epoch.0 += 1;
            (route.primary, route.in_sync) = (None, Vec::new());
        }
    });
    wait_for_state(&session, "the loss is known", |state| state.view.shards[0].lost()).await;
    let mut value = [0.0];
    let rows = TableRows { variable, keys: &[1], values: &mut value };
    let error = session.pull(&mut [rows], None).await.unwrap_err();
    assert!(matches!(error, Error::Deadline { what: "pull", .. }), "{error}");
}

#[tokio::test]
async fn rejection_is_reported_and_later_pushes_succeed() {
    let cluster = Cluster::start(1, 1).await;
    let session = open(&cluster).await;
    let variable = define(&session, table("t", 1)).await;
    let push = async |gradient: f32| {
        let gradient = [gradient];
        let rows = vec![RowGradients { variable, keys: &[5], gradients: (&gradient).into() }];
        let batch = PushBatch { rows, ..Default::default() };
        session.push(&batch).await.unwrap().await.unwrap()
    };
    let rejected = push(f32::NAN).await;
    assert_eq!(rejected.rejections[0].1.reason, RejectionReason::NotFinite);
    assert_eq!(rejected.rejections[0].1.variable, variable);
    assert!(matches!(rejected.applied(), Err(Error::PushRejected { .. })));
    assert!(push(2.0).await.applied().is_ok());
    assert_eq!(rows(&session, variable, &[5], 1).await, [2.0]);
}

#[tokio::test]
async fn closed_session_makes_pending_pushes_unknown() {
    let cluster = Cluster::start(1, 1).await;
    let session = open(&cluster).await;
    let variable = define(&session, table("t", 1)).await;
    cluster.state.lock().drop_replies = true;
    let rows = vec![RowGradients { variable, keys: &[5], gradients: (&[1.0]).into() }];
    let batch = PushBatch { rows, ..Default::default() };
    let ticket = session.push(&batch).await.unwrap();
    cluster.close_session(session.id());
    let error = ticket.await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
    let error = session.push(&batch).await.unwrap_err();
    assert!(matches!(error, Error::SessionClosed(_)), "{error}");
    let error = session.flush().await.unwrap_err();
    assert!(matches!(error, Error::SessionClosed(_)), "{error}");
}

#[tokio::test]
async fn explain_turns_not_found_and_closed_into_evicted() {
    let cluster = Cluster::start(1, 1).await;
    let session = open(&cluster).await;
    wait_for_state(&session, "the watch has started", |state| state.version > 0).await;
    let unknown = Error::NotFound { what: "request tasks", message: "no open session".into() };
    let id = session.id();
    let evicted = async { cluster.change_view(|view| view.requests.evicted.push(id)) };
    let closed = session.explain(Error::SessionClosed(id));
    let (first, second, ()) = tokio::join!(biased; session.explain(unknown), closed, evicted);
    for why in [first, second] {
        assert!(matches!(why, Error::Evicted(session, None) if session == id), "{why}");
    }
}

#[tokio::test]
async fn a_deleted_job_ends_its_sessions() {
    let cluster = Cluster::start(1, 1).await;
    let session = open(&cluster).await;
    let coordinators = Coordinators::new(cluster.addresses()).unwrap();
    wait_for_state(&session, "the watch has started", |state| state.version > 0).await;
    coordinators.delete_job(session.job()).await.unwrap();
    wait_for("the session ends", || matches!(session.ended(), Some(Error::JobDeleted))).await;
}

#[tokio::test]
async fn unacknowledged_push_times_out_with_the_cause() {
    let cluster = Cluster::start(1, 1).await;
    let options =
        SessionOptions { deadline: Duration::from_millis(200), ..SessionOptions::worker("test") };
    let session = open_with(&cluster, options).await;
    let variable = define(&session, table("t", 1)).await;
    cluster.state.lock().retry_all = Some(RetryReason::TooFewInSync);
    let rows_pushed = vec![RowGradients { variable, keys: &[5], gradients: (&[1.0]).into() }];
    let batch = PushBatch { rows: rows_pushed, ..Default::default() };
    let error = session.push(&batch).await.unwrap().await.unwrap_err();
    assert!(error.to_string().contains("too few replicas are in sync"), "{error}");
    let mut ticket = session.push(&batch).await.unwrap();
    assert!(ticket.try_outcome().is_none());
    let mut outcome = None;
    wait_for("the ticket times out", || {
        outcome = outcome.take().or_else(|| ticket.try_outcome());
        outcome.is_some()
    })
    .await;
    assert!(matches!(outcome, Some(Err(Error::Unknown { .. }))));
    cluster.state.lock().retry_all = None;
    session.flush().await.expect("the session keeps retrying");
    assert_eq!(rows(&session, variable, &[5], 1).await, [2.0]);
}

#[tokio::test]
async fn a_push_waits_while_too_many_bytes_are_in_flight() {
    let cluster = Cluster::start(1, 1).await;
    let options = SessionOptions { in_flight_bytes_max: 4096, ..SessionOptions::worker("test") };
    let session = open_with(&cluster, options).await;
    let variable = define(&session, table("t", 512)).await;
    cluster.state.lock().retry_all = Some(RetryReason::Overloaded);
    let gradients = [1.0; 512];
    let rows_pushed = vec![RowGradients { variable, keys: &[5], gradients: (&gradients).into() }];
    let batch = PushBatch { rows: rows_pushed, ..Default::default() };
    let first = session.push(&batch).await.unwrap();
    let mut second = Box::pin(session.push(&batch));
    assert!(
        futures::poll!(second.as_mut()).is_pending(),
        "the first push holds most of the permits"
    );
    cluster.state.lock().retry_all = None;
    first.await.unwrap();
    second.await.unwrap().await.unwrap();
    assert_eq!(rows(&session, variable, &[5], 512).await, [2.0; 512]);
}

#[tokio::test]
async fn push_without_capacity_times_out_and_sends_nothing() {
    let cluster = Cluster::start(1, 1).await;
    let options = SessionOptions {
        deadline: Duration::from_millis(300),
        in_flight_bytes_max: 4096,
        ..SessionOptions::worker("test")
    };
    let session = open_with(&cluster, options).await;
    let variable = define(&session, table("t", 512)).await;
    cluster.state.lock().retry_all = Some(RetryReason::TooFewInSync);
    let gradients = [1.0; 512];
    let rows_pushed = vec![RowGradients { variable, keys: &[5], gradients: (&gradients).into() }];
    let batch = PushBatch { rows: rows_pushed, ..Default::default() };
    let first = session.push(&batch).await.unwrap();
    assert!(matches!(first.await, Err(Error::Unknown { .. })));
    let error = with_timeout("the push times out", session.push(&batch)).await.unwrap_err();
    assert!(matches!(error, Error::Deadline { what: "wait for earlier pushes", .. }), "{error}");
    assert!(error.to_string().contains("too few replicas are in sync"), "{error}");
    cluster.state.lock().retry_all = None;
    session.flush().await.expect("the first push is still retried");
    session.push(&batch).await.unwrap().await.expect("there is no gap");
    assert_eq!(rows(&session, variable, &[5], 512).await, [2.0; 512]);
}

#[tokio::test]
async fn restarted_server_is_found_at_its_new_address() {
    let cluster = Cluster::start(1, 1).await;
    let session = open(&cluster).await;
    let variable = define(&session, table("t", 1)).await;
    let push = async || {
        let rows = vec![RowGradients { variable, keys: &[5], gradients: (&[1.0]).into() }];
        let batch = PushBatch { rows, ..Default::default() };
        session.push(&batch).await.unwrap().await.unwrap().applied().unwrap();
    };
    push().await;
    cluster.add_server(1).await;
    let server = session.state().nodes.values().next().unwrap().server.node;
    let server = cluster.state.lock().nodes[&server].server;
    cluster.change_view(|view| {
        for route in &mut view.shards {
            route.epoch.0 += 1;
            (route.primary, route.in_sync) = (Some(server), vec![server]);
        }
    });
    push().await;
    assert_eq!(rows(&session, variable, &[5], 1).await, [2.0]);
}

#[tokio::test]
async fn invalid_push_is_rejected_before_sending() {
    let cluster = Cluster::start(1, 1).await;
    let session = open(&cluster).await;
    let specs = [table("t", 2), dense("d", 10, 4)];
    let defined = session.define(&specs).await.unwrap();
    let [t, d] = [0, 1].map(|at| defined[at].variable.id);
    let push = async |rows: Vec<RowGradients<'_>>, dense: Vec<DenseTensor<'_>>| {
        let batch = PushBatch { rows, dense, ..Default::default() };
        session.push(&batch).await.map(drop).unwrap_err().to_string()
    };
    let row = |variable, keys: &'static [u64]| RowGradients {
        variable,
        keys,
        gradients: (&[0.0; 4]).into(),
    };
    let two = || row(t, &[1, 2]);
    assert_eq!(push(vec![row(t, &[1, 2, 3])], vec![]).await, "gradients: has 4 floats, expected 6");
    assert_eq!(push(vec![row(t, &[2, 2])], vec![]).await, "keys: key 2 appears twice");
    assert_eq!(push(vec![row(d, &[1, 2])], vec![]).await, "variable: \"d\" is dense, not a table");
    assert_eq!(
        push(vec![two(), two()], vec![]).await,
        "variable: variable 1 appears twice in one push"
    );
    let other = VariableId(9);
    assert_eq!(
        push(vec![row(other, &[1])], vec![]).await,
        "variable: job \"job\" has no variable 9"
    );
    let short = DenseTensor { variable: d, floats: (&[0.0; 9]).into() };
    assert_eq!(push(vec![], vec![short]).await, "dense: has 9 floats, expected 10");
    let empty = session.push(&PushBatch::default()).await.unwrap().await.unwrap();
    assert!(empty.lsns.is_empty());
}

/// Pushes one batch and waits until it is applied.
async fn apply(
    session: &Session,
    clock: u64,
    rows: Option<(VariableId, &[u64], &[f32])>,
    dense: Option<(VariableId, &[f32])>,
) -> Result<(), Error> {
    let rows =
        rows.map(|(variable, keys, all)| RowGradients { variable, keys, gradients: all.into() });
    let dense = dense.map(|(variable, floats)| DenseTensor { variable, floats: floats.into() });
    let rows = Vec::from_iter(rows);
    let dense = Vec::from_iter(dense);
    let batch = PushBatch { clock, rows, dense, ..Default::default() };
    session.push(&batch).await?.await?.applied().map(drop)
}

#[tokio::test]
async fn sessions_read_their_writes_and_share_initial_values() {
    let cluster = Cluster::start(1, 2).await;
    let session = open(&cluster).await;
    let other = open(&cluster).await;
    let items = define(&session, table("items", 2)).await;
    apply(&session, 0, Some((items, &[3, 4], &[1.0, 2.0, 3.0, 4.0])), None).await.unwrap();
    apply(&session, 0, Some((items, &[4], &[0.5, 0.5])), None).await.unwrap();
    assert_eq!(rows(&session, items, &[3, 4, 5], 2).await, [1.0, 2.0, 3.5, 4.5, 0.0, 0.0]);

    let specs = [dense("net", 3, 64)];
    let net = session.define_with_values(&specs, &[&[1.0, 2.0, 3.0]]).await.unwrap()[0].variable.id;
    assert!(apply(&session, 0, None, Some((net, &[1.0]))).await.is_err(), "of another length");
    other.define_with_values(&specs, &[&[9.0, 9.0, 9.0]]).await.unwrap();
    apply(&session, 0, None, Some((net, &[1.0, 1.0, 1.0]))).await.unwrap();
    let mut cache = other.dense_cache(&[net]).unwrap();
    other.pull(&mut [], Some(&mut cache)).await.unwrap();
    assert_eq!(cache.values(net).unwrap(), [2.0, 3.0, 4.0], "the first client's values win");

    let infinite = apply(&session, 0, Some((items, &[3], &[f32::INFINITY, 0.0])), None).await;
    assert!(matches!(infinite, Err(Error::PushRejected { .. })));
    session.close().await.unwrap();
}

#[tokio::test]
async fn pushes_report_the_clock_to_servers() {
    let cluster = Cluster::start(1, 1).await;
    let session = open(&cluster).await;
    let items = define(&session, table("items", 1)).await;
    let defined = session.define_with_values(&[dense("net", 1, 64)], &[&[1.0]]).await.unwrap();
    apply(&session, 7, Some((items, &[3], &[1.0])), None).await.unwrap();
    assert_eq!(cluster.state.lock().clock, 7);
    apply(&session, 8, None, Some((defined[0].variable.id, &[1.0]))).await.unwrap();
    assert_eq!(cluster.state.lock().clock, 8);
}

#[tokio::test]
async fn barrier_is_reached_after_work_and_pushes_finish() {
    let cluster = Cluster::start(1, 2).await;
    let deadline = Duration::from_millis(500);
    let options = SessionOptions { deadline, ..SessionOptions::worker("test") };
    let session = open_with(&cluster, options).await;
    let variable = define(&session, table("t", 1)).await;
    let push = async || {
        let rows = vec![RowGradients { variable, keys: &[5], gradients: (&[1.0]).into() }];
        session.push(&PushBatch { rows, ..Default::default() }).await
    };
    let spec = CheckpointSpec {
        uri: "file:///x".into(),
        checkpoint: "a".into(),
        newer_than: Vec::new(),
        barrier: BarrierState::Awaited,
    };
    let at_barrier = || cluster.state.lock().barrier == "a";

    let guard = session.start_work().await.expect("the session is open");
    cluster.change_view(|view| view.requests.checkpoint = Some(spec));
    with_timeout("the barrier is requested", session.wait_for_barrier_request()).await;
    with_timeout("started work continues", push())
        .await
        .expect("accepted")
        .await
        .expect("acknowledged");
    cluster.state.lock().retry_all = Some(RetryReason::Overloaded);
    let last = push().await.expect("accepted");
    drop(guard);
    let mut next = Box::pin(session.start_work());
    assert!(futures::poll!(next.as_mut()).is_pending(), "no new work starts");
    assert!(!at_barrier(), "a push is in flight");
    cluster.state.lock().retry_all = None;
    last.await.expect("acknowledged");
    wait_for("the session reaches the barrier", at_barrier).await;
    let mut push = Box::pin(push());
    let early = tokio::time::timeout(deadline * 3 / 2, push.as_mut()).await;
    assert!(early.is_err(), "the push waits, and the deadline does not apply at a barrier");

    cluster.change_view(|view| view.requests.checkpoint = None);
    drop(with_timeout("work resumes", next).await.expect("the session is open"));
    with_timeout("the push resumes", push).await.expect("accepted").await.expect("acknowledged");
    assert_eq!(rows(&session, variable, &[5], 1).await, [3.0]);
}

/// Opens a session in a job with the given consistency mode, which must use clocks.
async fn in_mode(mode: &str) -> (Cluster, Session) {
    let cluster = Cluster::start(1, 2).await;
    let session = open(&cluster).await;
    cluster.change_view(|view| view.consistency = mode.parse().expect("a mode"));
    let has_clocks = |state: &JobState| state.view.consistency.has_clocks();
    wait_for_state(&session, "the job has clocks", has_clocks).await;
    (cluster, session)
}

#[tokio::test]
async fn new_clock_can_join_after_an_earlier_one_left() {
    let (cluster, session) = in_mode("ssp(1)").await;
    for turn in 1..=3 {
        let mut clock = Clock::new(&session);
        for _ in 0..2 {
            let step = with_timeout("a step may start", clock.start_step())
                .await
                .expect("the session is open");
            assert!(step.clock.is_some(), "{turn}");
            clock.finish_step(None, false);
        }
        clock.leave().await.expect("the session is open");
    }
    assert!(cluster.state.lock().clocks.participants().is_empty());
}

#[tokio::test]
async fn contribution_dropped_by_one_shard_counts_nowhere() {
    let (cluster, session) = in_mode("sync").await;
    let mut clock = Clock::new(&session);
    let mut counted = Vec::new();
    for (round, late) in [(1, false), (2, true), (3, false)] {
        with_timeout("a step may start", clock.start_step()).await.expect("the session is open");
        clock.finish_step(Some(round), late);
        let step = with_timeout("the round is over", clock.start_step())
            .await
            .expect("the session is open");
        counted.push(step.counted);
        let contributors = cluster.state.lock().clocks.last_round().contributors.len();
        assert_eq!(contributors, usize::from(!late), "shard 0 drops its part too");
    }
    assert_eq!(counted, [Some(true), Some(false), Some(true)]);
}

/// Switches the job to `sync(1)` and has another worker contribute to the first round. Returns that
/// round.
fn another_contributes(cluster: &Cluster) -> Round {
    let other = SessionId(99);
    cluster.change_view(|view| view.consistency = "sync(1)".parse().expect("a mode"));
    let clocks = &mut cluster.state.lock().clocks;
    let since = clocks.mode_change_boundary();
    clocks.set(ModeChange { since, consistency: "sync(1)".parse().expect("a mode") });
    let participant = clocks.resolve_update(other, 1, since + 1, true).expect("it is new");
    clocks.apply_update(other, participant);
    Round::new(since + 1, [other].into())
}

#[tokio::test]
async fn steps_started_before_sync_mode_do_not_end_rounds() {
    for mode in ["ssp(8)", "sync(1)"] {
        let (cluster, session) = in_mode(mode).await;
        let mut clock = Clock::new(&session);
        if mode == "sync(1)" {
            // The job was asynchronous when the steps started, and they finish before shard 0
            // responds.
            assert!(futures::poll!(Box::pin(clock.start_step())).is_pending());
        } else {
            with_timeout("a step may start", clock.start_step())
                .await
                .expect("the session is open");
        }
        let round = another_contributes(&cluster);
        (0..3).for_each(|_| clock.finish_step(None, false));
        let step = with_timeout("a step may start", clock.start_step())
            .await
            .expect("the session is open");
        assert_eq!(step.clock, Some(round.number), "{mode}");
        // If the next round had ended too, the other shards would learn only of that one.
        assert_eq!(*cluster.state.lock().clocks.last_round(), round, "{mode}");
    }
}

#[tokio::test]
async fn stalled_pushes_switch_the_watch_to_another_member() {
    let cluster = Cluster::start(3, 2).await;
    let session = open(&cluster).await;
    let variable = session.define(&[table("t", 1)]).await.unwrap()[0].variable.id;
    let mute = {
        let mut state = cluster.state.lock();
        let mute = state.watched;
        (state.drop_replies, state.behaviors[mute]) = (true, MemberBehavior::Mute);
        mute
    };
    let rows = vec![RowGradients { variable, keys: &[1], gradients: (&[1.0]).into() }];
    let ticket = session.push(&PushBatch { rows, ..Default::default() }).await.unwrap();
    // This must happen well before repeated connection failures would trigger a refresh.
    let elsewhere = async {
        while cluster.state.lock().watched == mute {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), elsewhere)
        .await
        .expect("the watch switches to another member");
    drop(ticket);
}
