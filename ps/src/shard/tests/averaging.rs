//! The moving average of the weights that stale gradients update (docs/internals/protocol.md 2.18).

use bytes::BytesMut;
use downpour_core::id::{Lsn, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::{Adam, OptimizerSpec};
use downpour_core::model::tensor_bytes::floats;
use downpour_proto::tensor::Keys;

use super::eviction::{revise, save, send, set, settle};
use super::fixture::*;
use crate::shard::Shard;
use crate::shard::snapshot_loader::Loader;
use crate::shard::state::Version;
use crate::storage::dense::ALL_BLOCKS;
use crate::storage::record::Change;

const KEY: u64 = 5;

/// Gives the variables a rule whose plain step is the sign of the gradient.
fn prepare(shard: &mut Shard) {
    let adam = Adam { learning_rate: 1.0, beta1: 0.0, beta2: 0.0, epsilon: 1e-30 };
    for id in [COUNTS, DENSE] {
        revise(shard, id, |variable| variable.set_optimizer(OptimizerSpec::from(adam), 0.into()));
    }
    send(shard, vec![update(DENSE, Change::Values(blocks(&[0], 8, 0.0)))], u64::MAX);
}

fn train(shard: &mut Shard, keys: &[u64], gradient: f32) {
    let dense = update(DENSE, Change::Gradients(blocks(&[0], 8, gradient)));
    let updates = [rows(COUNTS, 1, keys, gradient), dense].map(|update| stale(update, 15));
    assert_eq!(send(shard, updates.into(), u64::MAX), None);
}

fn read(shard: &Shard, id: VariableId, version: Version) -> f32 {
    let state = shard.state();
    let mut out = BytesMut::new();
    if id == DENSE {
        let pulled = state.pull_dense(id, Lsn::ZERO, &ALL_BLOCKS, Encoding::Exact, version);
        out.extend_from_slice(&pulled.unwrap().values.into_contiguous());
    } else {
        let keys = raw_keys(&[KEY]);
        state.pull_rows(&[(id, Keys::trusted(&keys), Encoding::Exact)], version, &mut out).unwrap();
    }
    floats(&out).next().unwrap()
}

fn lead(shard: &Shard, id: VariableId) -> f32 {
    read(shard, id, Version::Latest) - read(shard, id, Version::Stored)
}

#[test]
fn stored_weights_are_the_average_of_the_latest() {
    for id in [COUNTS, DENSE] {
        let [mut shard] = cluster();
        prepare(&mut shard);
        train(&mut shard, &[KEY], 1.0);
        let mut average = read(&shard, id, Version::Stored);
        for step in 0..102 {
            average += (read(&shard, id, Version::Latest) - average) / 128.0;
            train(&mut shard, &[KEY], if step % 4 < 2 { -1.0 } else { 1.0 });
            assert!((read(&shard, id, Version::Stored) - average).abs() < 1e-3);
        }
        let latest = read(&shard, id, Version::Latest);
        assert!(latest > average + 0.4);
        for _ in 0..161 {
            send(&mut shard, vec![rows(EMBEDDING, 3, &[1], 1.0)], u64::MAX);
        }
        assert_eq!(read(&shard, id, Version::Stored), latest, "idle weights lose no update");
        assert_eq!(lead(&shard, id), 0.0);
    }
}

#[test]
fn stored_weights_keep_up_with_steady_progress() {
    for (id, step) in [(COUNTS, 1.0), (DENSE, 0.5)] {
        let [mut shard] = cluster();
        prepare(&mut shard);
        for _ in 0..200 {
            train(&mut shard, &[KEY], -1.0);
            assert!(lead(&shard, id) < 4.1 * step);
        }
        assert!((read(&shard, id, Version::Latest) / step - 200.0).abs() < 0.01);
    }
}

#[test]
fn lone_worker_goes_on_from_the_average() {
    let [mut shard] = cluster();
    prepare(&mut shard);
    (0..20).for_each(|_| train(&mut shard, &[KEY], -1.0));
    let before = [COUNTS, DENSE].map(|id| (id, read(&shard, id, Version::Stored)));
    for _ in 0..150 {
        let dense = update(DENSE, Change::Gradients(blocks(&[0], 8, -1.0)));
        send(&mut shard, vec![rows(COUNTS, 1, &[KEY], -1.0), dense], u64::MAX);
    }
    for (id, average) in before {
        assert!((read(&shard, id, Version::Latest) - average - 150.0).abs() < 0.01);
    }
}

#[test]
fn rare_rows_take_plain_steps_and_are_not_averaged() {
    let [mut shard] = cluster();
    prepare(&mut shard);
    (0..64).for_each(|step| train(&mut shard, &[step % 16], -1.0));
    assert_eq!((count(&shard, KEY), lead(&shard, COUNTS)), (4.0, 0.0));
}

#[test]
fn overwritten_frozen_and_evicted_rows_lose_their_leads() {
    let changes: [fn(&mut Shard); 3] = [
        |shard| _ = send(shard, vec![assignment(COUNTS, &[KEY], &[9.0], (0, None))], u64::MAX),
        |shard| {
            revise(shard, COUNTS, |variable| {
                let frozen = OptimizerSpec { frozen: true, ..variable.spec.optimizer };
                variable.set_optimizer(frozen, 0.into());
            });
        },
        |shard| {
            set(shard, COUNTS, "max_rows=100");
            train(shard, &Vec::from_iter(100..300), 1.0);
            settle(shard, 0);
            assert_eq!(count(shard, KEY), 0.0);
        },
    ];
    for change in changes {
        let [mut shard] = cluster();
        prepare(&mut shard);
        (0..5).for_each(|_| train(&mut shard, &[KEY], -1.0));
        assert!(lead(&shard, COUNTS) > 1.0);
        change(&mut shard);
        assert_eq!(lead(&shard, COUNTS), 0.0);
    }
}

#[test]
fn replicas_and_snapshots_agree_on_the_leads() {
    for storage in ["", "precision=bf16", "admit_after=2 max_rows=100 eviction=lfu"] {
        let [mut primary, mut backup] = cluster();
        prepare(&mut primary);
        set(&mut primary, COUNTS, storage);
        let mut loader = Loader::new(primary.state().identity());
        let mut step = 0;
        while step < 300 {
            save(&mut primary, &mut loader, |shard| {
                step += 1;
                train(shard, &Vec::from_iter(step..step + 9), 1.0);
            });
            replicate(&mut primary, &mut backup);
            assert_eq!(primary.state().digest(), backup.state().digest());
        }
    }
}

#[test]
fn leads_stay_within_their_share_of_the_memory() {
    let [mut shard] = cluster();
    prepare(&mut shard);
    let keys = Vec::from_iter(0..50_000);
    train(&mut shard, &keys, -1.0);
    let before = shard.state().bytes();
    train(&mut shard, &keys, -1.0);
    assert!((4_000_000..=4 << 20).contains(&(shard.state().bytes() - before)));
    assert_eq!(count(&shard, 49_999), read(&shard, COUNTS, Version::Latest));
}
