//! Changes to optimizers, and learning rate scales (docs/internals/protocol.md 2.9).

use std::sync::Arc;

use downpour_core::id::{Lsn, SessionId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::{OptimizerKind, OptimizerSpec, PushRate};
use downpour_core::protocol::clocks::Round;
use downpour_core::protocol::consistency::{Consistency, Mode};
use downpour_proto::tensor::Keys;
use downpour_proto::v1::RetryReason;

use super::fixture::*;
use crate::shard::snapshot_loader::Loader;
use crate::shard::state::Version;
use crate::shard::{
    AdvanceOutcome, BatchCapacity, ClockReport, Contact, NotServed, PushOutcome, Shard,
};
use crate::storage::disk::{Disk, Geometry, MemoryDevice};
use crate::storage::record::{Change, Update};

fn rule(kind: OptimizerKind) -> impl Fn(OptimizerSpec) -> OptimizerSpec {
    move |_| OptimizerSpec::new(kind.rule(0.5))
}

fn weights(shard: &Shard, key: u64) -> Vec<f32> {
    let mut out = bytes::BytesMut::new();
    let keys = raw_keys(&[key]);
    shard
        .state()
        .pull_rows(&[(EMBEDDING, Keys::trusted(&keys), Encoding::Exact)], Version::Stored, &mut out)
        .expect("a table");
    downpour_core::model::tensor_bytes::floats(&out).collect()
}

fn train(shard: &mut Shard, sequence: u64, keys: &[u64], gradient: f32) {
    let updates = vec![rows(EMBEDDING, 3, keys, gradient)];
    assert_eq!(ticket(push(shard, push_of(SESSION, sequence, updates))).rejection, None);
}

fn save(shard: &mut Shard, newer_than: Lsn, loader: &mut Loader) {
    let snapshot = shard.open_snapshot(newer_than).expect("the shard is serving");
    while !loader.load(shard.read_snapshot(snapshot, 64).expect("open")).expect("consistent") {}
    shard.close_snapshot(snapshot);
}

#[test]
fn another_rule_keeps_the_weights_and_resets_the_state() {
    let [mut primary, mut backup] = cluster();
    train(&mut primary, 1, &[5], -3.0);
    let before = weights(&primary, 5);
    // The shard never sees the revision in between.
    let view = with_optimizer(&primary.view, EMBEDDING, rule(OptimizerKind::Sgd));
    primary.on_view(with_optimizer(&view, EMBEDDING, rule(OptimizerKind::Adam)));
    assert_eq!(weights(&primary, 5), before);
    // Only the first step of Adam moves a weight by the entire learning rate.
    train(&mut primary, 2, &[5], 2.0);
    assert!((before[0] - weights(&primary, 5)[0] - 0.5).abs() < 1e-5);
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&backup), encoded(&primary));
}

fn spill(shard: &mut Shard) {
    let geometry = Geometry { segment_bytes: 256, block_bytes: 16 };
    let disk = Disk::new(Arc::new(MemoryDevice::default()), geometry, 1 << 20);
    // One spill ends when the disk's queue is full.
    for _ in 0..2 {
        shard.state_mut().spill(&disk, 1.0);
        disk.flush().expect("memory does not fail");
    }
}

#[test]
fn cold_rows_get_another_rule_in_steps() {
    let [mut primary, mut backup] = cluster();
    let keys = Vec::from_iter(1..=200);
    train(&mut primary, 1, &keys, -3.0);
    spill(&mut primary);
    let view = with_optimizer(&primary.view, EMBEDDING, rule(OptimizerKind::Adagrad));
    primary.on_view(view);
    let refused = NotServed::Retry(RetryReason::NotReady);
    assert_eq!(primary.read(primary.epoch(), Contact::Leased).err(), Some(refused));
    let early = push_of(SESSION, 2, vec![rows(EMBEDDING, 3, &keys, 1.0)]);
    assert_eq!(push(&mut primary, early), PushOutcome::NotServed(refused));

    primary.continue_rewrite();
    assert!(primary.state().cold_rows() > 150);
    train(&mut primary, 2, &keys[..100], 2.0);
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&backup), encoded(&primary));
}

#[test]
fn backup_defers_the_records_behind_its_rewrites() {
    let [mut primary, mut backup] = cluster();
    let keys = Vec::from_iter(1..=200);
    train(&mut primary, 1, &keys, -3.0);
    replicate(&mut primary, &mut backup);
    spill(&mut backup);
    for kind in [OptimizerKind::Adagrad, OptimizerKind::Adam] {
        primary.on_view(with_optimizer(&primary.view, EMBEDDING, rule(kind)));
    }
    let defined = primary.last();
    train(&mut primary, 2, &keys[..100], 2.0);

    let batch = primary.batch(backup.me, BatchCapacity::EmptyMessage(1 << 20)).expect("records");
    let (ack, followed) = backup.replicate(received(primary.me, &batch), Contact::Leased);
    followed.expect("waiting is no error");
    assert_eq!((ack.last, ack.not_ready), (defined, true));
    assert_eq!(backup.state().rows(), 0, "no record has rewritten rows under the lock");

    while backup.state().is_rewriting() {
        backup.continue_rewrite();
    }
    primary.rewind(backup.me);
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&backup), encoded(&primary));
}

#[test]
fn round_that_is_due_ends_after_the_rewrite() {
    let [mut shard] = cluster();
    train(&mut shard, 1, &Vec::from_iter(1..=200), -3.0);
    spill(&mut shard);
    shard.on_view(changed(&shard.view, |view| {
        view.version += 1;
        view.consistency = Consistency::all(Mode::Sync { backup_workers: 0 });
    }));
    let advance = |shard: &mut Shard, session, clock| {
        let contributes = clock > 0;
        let report = ClockReport { clock, contributes, participant_id: 1, ..Default::default() };
        shard.advance((shard.epoch(), 1), session, report, Contact::Leased)
    };
    for (session, clock) in [(SessionId(1), 0), (SESSION, 0), (SESSION, 1)] {
        assert!(matches!(advance(&mut shard, session, clock), AdvanceOutcome::Granted(..)));
    }
    let view = with_optimizer(&shard.view, EMBEDDING, rule(OptimizerKind::Adagrad));
    // The round waits only for the session that this view closes.
    shard.on_view(changed(&view, |view| view.sessions.high_water = 1));
    let refused = AdvanceOutcome::NotServed(NotServed::Retry(RetryReason::NotReady));
    assert_eq!(advance(&mut shard, SESSION, 1), refused);
    assert!(!shard.state().clock_table().may_start(SESSION));
    shard.continue_rewrite();
    assert!(shard.state().clock_table().may_start(SESSION));
}

#[test]
fn rows_that_outgrow_the_memory_are_rewritten_to_the_disk() {
    for (factor, spills) in [(1.0, true), (10.0, false)] {
        let [mut primary, mut backup] = cluster();
        train(&mut primary, 1, &Vec::from_iter(1..=200), -3.0);
        let small = with_optimizer(&primary.view, EMBEDDING, rule(OptimizerKind::Sgd));
        let large = with_optimizer(&small, EMBEDDING, rule(OptimizerKind::Adam));
        let geometry = Geometry { segment_bytes: 256, block_bytes: 16 };
        let disk = Disk::new(Arc::new(MemoryDevice::default()), geometry, 1 << 20);
        primary.state_mut().limit_growth(&disk, factor);
        primary.on_view(small);
        assert!(!primary.state().has_cold_rows());
        primary.on_view(large);
        while primary.state().is_rewriting() {
            primary.continue_rewrite();
        }
        assert_eq!(primary.state().cold_rows() > 50, spills);
        replicate(&mut primary, &mut backup);
        assert_eq!(encoded(&backup), encoded(&primary));
    }
}

#[test]
fn frozen_table_ignores_gradients_and_creates_no_rows() {
    let [mut shard] = cluster();
    train(&mut shard, 1, &[5], 1.0);
    let before = weights(&shard, 5);
    shard.on_view(with_optimizer(&shard.view, EMBEDDING, |old| OptimizerSpec {
        frozen: true,
        ..old
    }));
    train(&mut shard, 2, &[5, 6], 1.0);
    assert_eq!((weights(&shard, 5), shard.state().rows()), (before, 1));
}

#[test]
fn incremental_snapshot_follows_a_base_with_other_optimizers() {
    for draw in 0..14 {
        let [mut shard] = cluster();
        let values = update(DENSE, Change::Values(blocks(&[0, 1, 2], 21, 1.0)));
        ticket(push(&mut shard, push_of(SESSION, 1, vec![values])));
        train(&mut shard, 2, &[5, 6, 7], 1.0);
        let mut loader = Loader::new(shard.state().identity());
        save(&mut shard, Lsn::ZERO, &mut loader);
        shard.on_view(with_random_optimizer(&shard.view, draw));
        train(&mut shard, 3, &[6, 8], 1.0);
        save(&mut shard, loader.at(), &mut loader);
        assert_eq!(loader.finish().expect("complete").digest(), shard.state().digest(), "{draw}");
    }
}

#[test]
fn only_a_reset_closes_open_snapshots() {
    let [mut shard] = cluster();
    let snapshot = shard.open_snapshot(Lsn::ZERO).expect("the shard is serving");
    shard.on_view(with_optimizer(&shard.view, EMBEDDING, |old| old.with_base_rate(0.5)));
    assert!(shard.read_snapshot(snapshot, 64).is_ok());
    shard.on_view(with_optimizer(&shard.view, EMBEDDING, rule(OptimizerKind::Sgd)));
    assert!(shard.read_snapshot(snapshot, 64).is_err());
}

#[test]
fn scale_applies_to_one_push_and_a_round_uses_the_mean() {
    let [mut shard] = cluster();
    let scaled = |scale| Update {
        rate: PushRate { scale, ..PushRate::default() },
        ..rows(COUNTS, 1, &[5], 1.0)
    };
    ticket(push(&mut shard, push_of(SESSION, 1, vec![scaled(0.25)])));
    ticket(push(&mut shard, counting(2, &[5])));
    assert_eq!(count(&shard, 5), 1.25);
    let sessions = [SessionId(8), SessionId(9)];
    for (session, one) in sessions.into_iter().zip([scaled(2.0), scaled(4.0)]) {
        let change = Change::Contribution { round: 1, gradients: Box::new(one.change.clone()) };
        ticket(push(&mut shard, push_of(session, 1, vec![Update { change, ..one }])));
    }
    // A learner must get the scales with the open round.
    let mut loader = Loader::new(shard.state().identity());
    save(&mut shard, Lsn::ZERO, &mut loader);
    for state in [shard.state(), loader.state()] {
        let end = state.resolve_round(Round::new(1, sessions.into()));
        assert_eq!(end.expect("the round is open").steps[0].scalars.learning_rate, -3.0);
    }
}
