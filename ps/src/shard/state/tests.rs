use downpour_core::id::{PrimaryEpoch, SessionId};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{LrDecay, OptimizerSpec, Schedule, Sgd};
use downpour_core::model::spec::{TableSpec, VariableSpec};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_core::protocol::dedup::RejectionReason;
use downpour_proto::tensor::put_values;
use downpour_proto::v1;

use super::*;
use crate::storage::record::ReadVersion;

/// Returns a shard with one table whose learning rate starts at 1 and halves every 10 steps.
fn halving() -> ShardState {
    let schedule =
        Schedule { warm_up: 0.into(), then: LrDecay::Step { every: 10.into(), factor: 0.5 } };
    let optimizer = OptimizerSpec { schedule, ..Sgd { learning_rate: 1.0 }.into() };
    let table = TableSpec::new(1, Init::Zeros, "t");
    let spec = VariableSpec { name: "t".into(), optimizer, shape: Shape::Table(table) };
    let mut state = ShardState::new(ShardIdentity { shard: ShardId(0), shards: 1, seed: 1 });
    log(
        &mut state,
        Body::Define(Box::new(Variable { id: VariableId(1), spec, history: Default::default() })),
    );
    state
}

fn log(state: &mut ShardState, body: Body) {
    let previous = state.last();
    let record = Record { lsn: previous.next_in(PrimaryEpoch(1)), previous, body };
    state.apply(&record).expect("the next record");
}

/// Resolves and applies a push of one gradient. Returns its learning rate, or `None` if it was
/// rejected.
fn push(state: &mut ShardState, session: u64, clock: u64, gradient: f32) -> Option<f32> {
    let session = SessionId(session);
    let sequence =
        (1..).find(|&next| state.dedup_table.check(session, next) == DedupVerdict::Apply)?;
    let keys = 5u64.to_le_bytes().to_vec().into();
    let gradients = gradient.to_le_bytes().to_vec().into();
    let update = v1::RowGradients { keys, gradients };
    let body = Some(v1::update::Body::Rows(update));
    let update = Update::unresolved(v1::Update {
        variable: 1,
        body,
        job_steps: clock,
        ..Default::default()
    })
    .expect("a body");
    let push = Push {
        session,
        sequence,
        clock,
        rejection: None,
        updates: vec![update],
        steps: Vec::new(),
        trained: None,
        dropped_rows: 0,
    };
    let (push, _) = state.resolve(push, u64::MAX);
    let learning_rate = push.updates.first().map(|update| update.runs[0].scalars.learning_rate);
    log(state, Body::Push(push));
    learning_rate
}

#[test]
fn learning_rate_follows_the_progress_of_the_push() {
    let mut state = halving();
    assert_eq!(push(&mut state, 1, 9, 1.0), Some(1.0));
    assert_eq!(push(&mut state, 1, 10, 1.0), Some(0.5));
    assert_eq!(push(&mut state, 2, 1_000, f32::NAN), None);
    assert_eq!(state.clock(), 10, "a rejected push does not advance the clock");
    assert_eq!(push(&mut state, 2, 20, 1.0), Some(0.25));
}

#[test]
fn clock_advance_per_push_is_bounded() {
    let mut state = halving();
    push(&mut state, 1, 7, 1.0);
    push(&mut state, 2, 1 << 56, 1.0);
    assert_eq!(state.clock(), 7 + (1 << 16), "an implausible clock is cut");
    push(&mut state, 1, 8, 1.0);
    push(&mut state, 1, 80_000, 1.0);
    assert_eq!(state.clock(), 80_000, "a shard that was idle for long catches up");
}

#[test]
fn staleness_is_measured_from_the_read_position() {
    let mut state = halving();
    let read = ReadVersion { lsn: state.last(), clock: state.clock() };
    // Two other sessions push first.
    (1..=2).for_each(|session| _ = push(&mut state, session, 3, 1.0));
    let staleness = state.staleness(read);
    assert_eq!(staleness, Staleness { clocks: 3, records: Some(2) });
    let elsewhere = ReadVersion { lsn: Lsn::new(PrimaryEpoch(9), 1), clock: 99 };
    let unknown = state.staleness(elsewhere);
    assert_eq!(
        unknown,
        Staleness { clocks: 0, records: None },
        "the read is from another history and ahead of the shard"
    );
}

#[test]
fn digest_includes_the_clock() {
    let [mut near, mut far] = [halving(), halving()];
    // Both learning rates are 1, so only the clocks differ.
    push(&mut near, 1, 0, 1.0);
    push(&mut far, 1, 5, 1.0);
    assert_ne!(near.digest(), far.digest());
}

#[test]
fn compressed_gradients_are_checked_and_add_up_exactly() {
    let table = TableSpec::new(2, Init::Zeros, "t");
    let optimizer = Sgd { learning_rate: -1.0 }.into();
    let spec = VariableSpec { name: "t".into(), optimizer, shape: Shape::Table(table) };
    let mut state = ShardState::new(ShardIdentity { shard: ShardId(0), shards: 1, seed: 1 });
    let id = VariableId(1);
    log(&mut state, Body::Define(Box::new(Variable { id, spec, history: Default::default() })));
    let key = 5u64.to_le_bytes();
    let push = |sequence, gradient: &[f32]| {
        let mut gradients = BytesMut::new();
        put_values(&mut gradients, Encoding::RowGradients, gradient, gradient.len());
        let rows =
            v1::RowGradients { keys: key.to_vec().into(), gradients: gradients.freeze().into() };
        let body = Some(v1::update::Body::Rows(rows));
        let update = v1::Update { variable: id.0, body, compressed: true, ..Default::default() };
        let updates = vec![Update::unresolved(update).expect("a body")];
        Push {
            session: SessionId(1),
            sequence,
            clock: 0,
            rejection: None,
            updates,
            steps: Vec::new(),
            trained: None,
            dropped_rows: 0,
        }
    };
    for (sequence, gradient) in [(1, [1.0, 0.0]), (2, [0.0, 1.0 / 512.0])] {
        let (resolved, _) = state.resolve(push(sequence, &gradient), u64::MAX);
        assert_eq!(resolved.rejection, None);
        log(&mut state, Body::Push(resolved));
    }
    let pull = |encoding: Encoding| {
        let mut row = BytesMut::new();
        state
            .pull_rows(&[(id, Keys::trusted(&key), encoding)], Version::Stored, &mut row)
            .expect("a table");
        assert_eq!(encoding.encoded_len(&row, 2, 1), Some(row.len()));
        row.to_vec()
    };
    // The row is uneven: a marked scale of 1, the top level, and that minus nine exponents.
    assert_eq!(pull(Encoding::Weights), [0x80, 0xBF, 0xFF, 0x7F, 0xFF, 0x5B]);
    assert_eq!(pull(Encoding::Exact), [1.0, 1.0 / 512.0].map(f32::to_le_bytes).concat());

    let rejected = |gradient| {
        let (resolved, _) = state.resolve(push(3, gradient), u64::MAX);
        resolved.rejection.map(|rejection| rejection.reason)
    };
    assert_eq!(rejected(&[0.0; 6]), Some(RejectionReason::WrongShape));
    assert_eq!(rejected(&[0.0, f32::NAN]), Some(RejectionReason::NotFinite));
}

#[test]
fn key_of_another_shard_is_neither_read_nor_written() {
    let variable = halving().variables.remove(0).variable;
    let mut state = ShardState::new(ShardIdentity { shard: ShardId(0), shards: 2, seed: 1 });
    log(&mut state, Body::Define(Box::new(Variable::clone(&variable))));
    let id = VariableId(1);
    let partition = state.variables[0].partition;
    let own = (0..).find(|&key| partition.contains(key)).expect("half of the keys are local");
    let stray = (own..).find(|&key| !partition.contains(key)).expect("half of the keys are remote");
    let raw = |keys: &[u64]| keys.iter().flat_map(|key| key.to_le_bytes()).collect::<Vec<_>>();
    let push = |sequence, keys: &[u64]| {
        let gradients = vec![0; keys.len() * FLOAT_BYTES].into();
        let rows = v1::RowGradients { keys: raw(keys).into(), gradients };
        let update = v1::Update {
            variable: 1,
            body: Some(v1::update::Body::Rows(rows)),
            ..Default::default()
        };
        let updates = vec![Update::unresolved(update).expect("a body")];
        Push {
            session: SessionId(1),
            sequence,
            clock: 0,
            rejection: None,
            updates,
            steps: Vec::new(),
            trained: None,
            dropped_rows: 0,
        }
    };
    log(&mut state, Body::Push(push(1, &[own])));

    let mut out = BytesMut::new();
    let pulled = state.pull_rows(
        &[(id, Keys::trusted(&raw(&[own, stray])), Encoding::Exact)],
        Version::Stored,
        &mut out,
    );
    assert_eq!((pulled, out.len()), (Err(PullError::Mismatch(id)), 0));

    let (resolved, _) = state.resolve(push(2, &[own, stray]), u64::MAX);
    assert!(
        resolved.rejection.is_some() && resolved.updates.is_empty(),
        "a primary rejects the push"
    );
    let previous = state.last();
    let body = Body::Push(push(2, &[own, stray]));
    let record = Record { lsn: previous.next_in(PrimaryEpoch(1)), previous, body };
    assert_eq!(
        state.apply(&record),
        Err(ApplyError::Mismatch(record.lsn)),
        "a backup rejects the record"
    );
    assert_eq!(state.rows(), 1);
}

#[test]
fn tables_give_the_same_values_batched_or_one_by_one() {
    let normal = |std| Init::Normal { mean: 0.0, std };
    let kinds = [
        (17, normal(1.0), false, 64u64),
        (4, normal(0.1), true, 9),
        (16, normal(0.5), false, 65),
        (2, Init::Zeros, false, 0),
        (3, Init::Uniform { low: 0.0, high: 1.0 }, false, 5),
        (900, normal(2.0), false, 40),
        (900, normal(3.0), false, 40),
    ];
    let values = |together: usize| {
        let mut state = ShardState::new(ShardIdentity { shard: ShardId(0), shards: 1, seed: 1 });
        let tables: Vec<_> = (1..).map(VariableId).zip(kinds).collect();
        for &(id, (dim, init, ..)) in &tables {
            let shape = Shape::Table(TableSpec::new(dim, init, "t"));
            let optimizer = Sgd { learning_rate: 1.0 }.into();
            let spec = VariableSpec { name: format!("t{id}"), optimizer, shape };
            log(
                &mut state,
                Body::Define(Box::new(Variable { id, spec, history: Default::default() })),
            );
        }
        let mut out = BytesMut::new();
        let session = SessionId(1);
        // The key strides are chosen so that first all keys are new, then some, then none.
        for (stride, part) in [2, 3, 3, 2]
            .into_iter()
            .flat_map(|stride| tables.chunks(together).map(move |part| (stride, part)))
        {
            let updates = part.iter().map(|&(id, (dim, _, compressed, count))| {
                let encoding = Encoding::RowGradients.when(compressed);
                let keys = (0..count).flat_map(|key| (key * stride).to_le_bytes()).collect();
                let gradients =
                    vec![0x3F; count as usize * encoding.row_bytes(dim as usize)].into();
                let body = Some(v1::update::Body::Rows(v1::RowGradients { keys, gradients }));
                Update::unresolved(v1::Update {
                    variable: id.0,
                    body,
                    compressed,
                    ..Default::default()
                })
                .expect("a body")
            });
            let updates: Vec<Update> = updates.collect();
            let wanted = updates.iter().filter_map(|one| {
                Some((
                    one.variable(),
                    Keys::trusted(one.change.rows()?.0),
                    Encoding::Weights.when(one.compressed),
                ))
            });
            state
                .pull_rows(&wanted.collect::<Vec<_>>(), Version::Stored, &mut out)
                .expect("tables");
            let push = Push {
                session,
                sequence: state.dedup_table.next(session),
                clock: 0,
                rejection: None,
                updates,
                steps: Vec::new(),
                trained: None,
                dropped_rows: 0,
            };
            let (push, _) = state.resolve(push, u64::MAX);
            assert_eq!(push.rejection, None);
            log(&mut state, Body::Push(push));
        }
        (state.rows(), out)
    };
    assert!(values(kinds.len()) == values(1));
}
