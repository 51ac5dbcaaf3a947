//! Half precision, admission and eviction (docs/internals/protocol.md 2.12 to 2.14).

use std::ops::Range;

use downpour_core::id::{Lsn, SessionId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::{OptimizerKind, OptimizerSpec, summary};
use downpour_core::model::spec::Variable;
use downpour_core::model::tensor_bytes::floats;
use downpour_core::protocol::clocks::Round;
use downpour_core::protocol::dedup::{Rejection, RejectionReason};
use downpour_proto::tensor::Keys;
use downpour_proto::v1::snapshot_chunk::Chunk;
use proptest::prelude::*;

use super::fixture::*;
use crate::shard::snapshot_loader::Loader;
use crate::shard::state::Version;
use crate::shard::{Contact, Shard};
use crate::storage::record::{Body, Change, Update};

pub(super) fn revise(shard: &mut Shard, id: VariableId, change: impl FnOnce(&mut Variable)) {
    shard.on_view(changed(&shard.view, |view| {
        view.version += 1;
        let variable = &mut view.variables[id.0 as usize - 1];
        let mut new = variable.clone();
        change(&mut new);
        *variable = variable.revised(new);
    }));
}

/// Applies settings of the form `name=value name=value`.
pub(super) fn set(shard: &mut Shard, id: VariableId, settings: &str) {
    revise(shard, id, |variable| {
        let pairs = settings.split(' ').filter_map(|setting| setting.split_once('='));
        variable.set_storage(variable.spec.storage().with(pairs).expect("valid settings"));
    });
}

pub(super) fn send(shard: &mut Shard, updates: Vec<Update>, headroom: u64) -> Option<Rejection> {
    let push = push_of(SESSION, shard.state().dedup_table().next(SESSION), updates);
    ticket(shard.push(context(shard.epoch(), 1), push, Contact::Leased, headroom)).rejection
}

fn touch(shard: &mut Shard, keys: Range<u64>) {
    assert_eq!(send(shard, vec![rows(COUNTS, 1, &Vec::from_iter(keys), 1.0)], u64::MAX), None);
}

fn present(shard: &Shard, keys: Range<u64>) -> usize {
    keys.filter(|&key| count(shard, key) > 0.0).count()
}

pub(super) fn settle(shard: &mut Shard, seconds: u64) {
    while shard.evict_pending(seconds) {}
}

/// Loads the changes since the loader's last snapshot. Returns false if it got a full one instead.
pub(super) fn save(
    shard: &mut Shard,
    loader: &mut Loader,
    mut meanwhile: impl FnMut(&mut Shard),
) -> bool {
    let snapshot = shard.open_snapshot(loader.at()).expect("the shard is serving");
    let expected = shard.state().digest();
    let mut is_incremental = true;
    loop {
        let chunk = shard.read_snapshot(snapshot, 512).expect("the snapshot is open");
        if matches!(&chunk, Chunk::Metadata(metadata) if metadata.newer_than == 0) {
            (*loader, is_incremental) = (Loader::new(shard.state().identity()), false);
        }
        if loader.load(chunk).expect("the snapshot is consistent") {
            break;
        }
        meanwhile(shard);
    }
    shard.close_snapshot(snapshot);
    assert_eq!(loader.state().digest(), expected);
    is_incremental
}

#[test]
fn half_precision_halves_the_rows_and_keeps_small_updates() {
    let [mut primary, mut backup] = cluster();
    touch(&mut primary, 0..64);
    let row_cost = |shard: &Shard| shard.state().tables().last().expect("a table").1.row_cost();
    assert_eq!(row_cost(&primary), 24 + 9 * 4);
    [COUNTS, EMBEDDING].into_iter().for_each(|id| set(&mut primary, id, "precision=bf16"));
    assert_eq!((row_cost(&primary), count(&primary, 5)), (24 + 5 * 4, 1.0));
    let keys = Vec::from_iter(0..64);
    for _ in 0..500 {
        // Rounding to nearest would lose every one of these updates.
        send(&mut primary, vec![rows(COUNTS, 1, &keys, 0.001)], u64::MAX);
        replicate(&mut primary, &mut backup);
    }
    let mean = keys.iter().map(|&key| count(&primary, key)).sum::<f32>() / 64.0;
    assert!((mean - 1.5).abs() < 0.03, "{mean}");
    assert_eq!(encoded(&backup), encoded(&primary));
}

#[test]
fn key_gets_a_row_at_its_nth_push_even_after_a_failover() {
    let [mut primary, mut backup] = cluster();
    set(&mut primary, COUNTS, "admit_after=3");
    touch(&mut primary, 0..100);
    touch(&mut primary, 0..10);
    assert_eq!((primary.state().rows(), primary.take_effects().unadmitted_keys), (0, 110));
    replicate(&mut primary, &mut backup);
    backup.on_view(changed(&primary.view, |view| view.shards[0] = route(2, 2, 2, &[2])));
    touch(&mut backup, 5..20);
    assert_eq!((backup.state().rows(), count(&backup, 5), count(&backup, 10)), (5, 1.0, 0.0));
    send(&mut backup, vec![assignment(COUNTS, &[500], &[7.0], (0, None))], u64::MAX);
    assert_eq!(count(&backup, 500), 7.0, "an assignment needs no admission");
}

#[test]
fn admission_counts_stop_growing_at_the_memory_limit() {
    let [mut primary, mut backup] = cluster();
    set(&mut primary, COUNTS, "admit_after=2");
    touch(&mut primary, 0..3000);
    let before = primary.state().bytes();
    for first in (3000..20_000).step_by(500) {
        let keys = Vec::from_iter(first..first + 500);
        assert_eq!(send(&mut primary, vec![rows(COUNTS, 1, &keys, 1.0)], 0), None);
        assert!(primary.state().bytes() <= before);
        replicate(&mut primary, &mut backup);
    }
    assert_eq!(encoded(&backup), encoded(&primary));
    save(&mut primary, &mut Loader::new(backup.state().identity()), |_| ());

    touch(&mut primary, 20_000..30_000);
    touch(&mut primary, 18_000..20_000);
    assert_eq!(primary.state().rows(), 2000, "recent counts are kept, and they grow again");
}

#[test]
fn round_counts_as_one_push_and_respects_the_budget() {
    let [mut shard] = cluster();
    set(&mut shard, COUNTS, "admit_after=2 max_rows=3");
    for (round, expected) in [(1, 0), (2, 3)] {
        let contributors = vec![SessionId(8), SessionId(9)];
        for &session in &contributors {
            let one = rows(COUNTS, 1, &[1, 2, 3, 4, 5], 1.0);
            let change = Change::Contribution { round, gradients: Box::new(one.change.clone()) };
            ticket(push(&mut shard, push_of(session, round, vec![Update { change, ..one }])));
        }
        let end =
            shard.state().resolve_round(Round::new(round, contributors.into_iter().collect()));
        shard.append(Body::EndRound(end.expect("the round is open")));
        assert_eq!(shard.state().rows(), expected);
    }
}

#[test]
fn budget_keeps_the_recent_or_the_frequent_rows() {
    for (policy, expected) in [("lru", 0), ("lfu", 20)] {
        let [mut shard] = cluster();
        set(&mut shard, COUNTS, &format!("max_rows=1000 eviction={policy}"));
        (0..50).for_each(|_| touch(&mut shard, 0..20));
        for first in (100..3100).step_by(50) {
            touch(&mut shard, first..first + 50);
            assert!(shard.state().rows() <= 1000);
        }
        assert!(shard.state().rows() > 950);
        assert_eq!(present(&shard, 0..20), expected, "{policy}");
        assert_eq!(present(&shard, 2600..3100), 500, "{policy}");
    }
}

#[test]
fn endless_keys_use_flat_memory_and_a_lower_budget_frees_it() {
    let [mut shard] = cluster();
    set(&mut shard, COUNTS, "max_bytes=200KiB");
    let mut sizes = Vec::new();
    for first in (0..30_000).step_by(1000) {
        touch(&mut shard, first..first + 1000);
        sizes.push(shard.state().bytes());
    }
    assert!(sizes[10..].iter().all(|&bytes| bytes == sizes[10] && bytes <= 200 << 10), "{sizes:?}");
    set(&mut shard, COUNTS, "max_rows=100");
    settle(&mut shard, 0);
    assert_eq!((shard.state().rows(), present(&shard, 29_000..30_000)), (100, 100));
    assert!(shard.state().bytes() < sizes[10] / 3);
}

#[test]
fn table_that_evicts_accepts_new_keys_at_the_memory_limit() {
    let [mut shard] = cluster();
    (0..10).for_each(|key| touch(&mut shard, key..key + 1));
    let new = || vec![rows(COUNTS, 1, &[0, 20, 21], 1.0)];
    let reason = |rejection: Option<Rejection>| rejection.map(|rejection| rejection.reason);
    set(&mut shard, COUNTS, "eviction=lru");
    assert_eq!(send(&mut shard, new(), 0), None);
    assert_eq!([0, 1, 2, 3, 21].map(|key| count(&shard, key)), [2.0, 0.0, 0.0, 1.0, 1.0]);
    assert_eq!((shard.state().rows(), shard.take_effects().evicted_rows), (10, [0, 0, 2]));
    // The freed memory is not for other tables, and an invalid push evicts nothing.
    let both = vec![rows(COUNTS, 1, &[30], 1.0), rows(EMBEDDING, 3, &[30], 1.0)];
    assert_eq!(reason(send(&mut shard, both, 0)), Some(RejectionReason::OutOfMemory));
    assert_eq!(send(&mut shard, Vec::new(), 0), None);
    let invalid = vec![rows(COUNTS, 1, &[31], f32::NAN)];
    assert_eq!(reason(send(&mut shard, invalid, 0)), Some(RejectionReason::NotFinite));
    assert_eq!((shard.state().rows(), count(&shard, 30)), (9, 0.0));
    set(&mut shard, COUNTS, "eviction=none");
    let refused = send(&mut shard, vec![rows(COUNTS, 1, &[40], 1.0)], 0);
    assert_eq!(reason(refused), Some(RejectionReason::OutOfMemory));
}

#[test]
fn large_table_makes_room_for_a_new_one_on_a_full_server() {
    let [mut large] = cluster();
    let [mut new] = cluster();
    touch(&mut large, 0..900);
    set(&mut large, COUNTS, "eviction=lru");
    set(&mut new, COUNTS, "eviction=lru");
    for first in (0..1000).step_by(10) {
        let updates = vec![rows(COUNTS, 1, &Vec::from_iter(first..first + 10), 1.0)];
        for shortage in new.shortages(&push_of(SESSION, 1, updates.clone()), 0) {
            let lender = large.lender(shortage);
            let freed = lender.map_or(0, |(_, table)| large.lend(table, shortage.bytes));
            new.accept_loan(shortage, freed);
        }
        assert_eq!(send(&mut new, updates, 0), None);
    }
    assert_eq!((large.state().rows(), new.state().rows()), (580, 320));
}

#[test]
fn rows_expire_after_a_time_but_only_while_they_are_trained() {
    let [mut shard] = cluster();
    set(&mut shard, COUNTS, "expire_after=100s");
    for (keys, seconds) in [(0..10, 1000), (5..20, 1050), (20..21, 1099)] {
        touch(&mut shard, keys);
        settle(&mut shard, seconds);
    }
    assert_eq!(
        send(&mut shard, vec![assignment(COUNTS, &[20], &[1.0], (0, None))], u64::MAX),
        None
    );
    settle(&mut shard, 1120);
    assert_eq!(shard.state().rows(), 21, "an import is not training");
    let sooner = Some(downpour_core::model::storage::Age::Seconds(49));
    let counted = shard
        .state()
        .count(COUNTS, 0, sooner, Keys::trusted(&[]))
        .and_then(|response| response.count);
    assert_eq!(counted.map(|count| count.expired), Some(20));
    touch(&mut shard, 20..21);
    settle(&mut shard, 1120);
    assert_eq!((present(&shard, 0..5), present(&shard, 5..21)), (0, 16));
}

#[test]
fn rows_expire_when_runs_finish_without_them() {
    let [mut shard] = cluster();
    set(&mut shard, COUNTS, "expire_after=2runs");
    for (run, expected) in [(1, 11), (2, 21), (3, 21), (4, 21)] {
        touch(&mut shard, 0..1);
        touch(&mut shard, run * 10..run * 10 + 10);
        revise(&mut shard, COUNTS, |table| table.finish_run(&format!("day {run}")));
        settle(&mut shard, 0);
        assert_eq!((shard.state().rows(), count(&shard, 0)), (expected, run as f32));
    }
}

#[test]
fn imported_rows_are_never_removed_even_once_trained() {
    let [mut primary, mut backup] = cluster();
    set(&mut primary, COUNTS, "expire_after=10s max_rows=8");
    let mut import = assignment(COUNTS, &Vec::from_iter(0..10), &[1.0; 10], (0, None));
    let Change::Assignment(assigned) = &mut import.change else { unreachable!() };
    assigned.imported = true;
    assert_eq!(send(&mut primary, vec![import], u64::MAX), None);
    touch(&mut primary, 5..15);
    assert_eq!((present(&primary, 0..10), primary.state().rows()), (10, 10));

    set(&mut primary, COUNTS, "precision=bf16 max_rows=100");
    replicate(&mut primary, &mut backup);
    backup.on_view(changed(&primary.view, |view| view.shards[0] = route(2, 2, 2, &[2])));
    for key in [100, 200, 300] {
        touch(&mut backup, key..key + 1);
        settle(&mut backup, key);
    }
    assert_eq!(send(&mut backup, vec![rows(COUNTS, 1, &[400], 1.0)], 0), None);
    assert_eq!((present(&backup, 0..10), backup.state().rows()), (10, 11));

    let mut loader = Loader::new(backup.state().identity());
    save(&mut backup, &mut loader, |_| ());
    touch(&mut backup, 0..3);
    assert!(save(&mut backup, &mut loader, |_| ()));
    let keys = raw_keys(&[0, 9, 50, 400]);
    let response = loader.state().count(COUNTS, 0, None, Keys::trusted(&keys));
    let count = response.unwrap().count.unwrap();
    assert_eq!((count.pinned, count.pinned_keys, count.missing_keys), (10, 2, 1));
}

#[test]
fn frozen_table_loses_no_rows_until_it_is_unfrozen() {
    let [mut shard] = cluster();
    set(&mut shard, COUNTS, "expire_after=100s");
    for first in [0, 10] {
        touch(&mut shard, first..first + 10);
        settle(&mut shard, first);
    }
    for (frozen, expected) in [(true, 20), (false, 10)] {
        revise(&mut shard, COUNTS, |table| table.spec.optimizer.frozen = frozen);
        set(&mut shard, COUNTS, "expire_after=5s max_rows=15");
        settle(&mut shard, 10);
        assert_eq!(shard.state().rows(), expected);
    }
}

#[test]
fn evicted_row_does_not_return_from_an_older_snapshot() {
    let [mut shard] = cluster();
    set(&mut shard, COUNTS, "max_rows=60");
    let mut loader = Loader::new(shard.state().identity());
    touch(&mut shard, 0..60);
    save(&mut shard, &mut loader, |_| ());
    touch(&mut shard, 100..130);
    touch(&mut shard, 0..5);
    assert!(save(&mut shard, &mut loader, |_| ()));
    // The shard does not remember this many removals.
    touch(&mut shard, 200..600);
    assert!(!save(&mut shard, &mut loader, |_| ()));
}

#[test]
fn record_that_evicts_a_missing_row_is_rejected() {
    let [mut primary, mut backup] = cluster();
    set(&mut primary, COUNTS, "max_rows=2");
    touch(&mut primary, 0..2);
    replicate(&mut primary, &mut backup);
    let before = encoded(&backup);
    let previous = backup.last();
    let body = Body::Evict(downpour_proto::v1::Evict { variable: 1, keys: raw_keys(&[1, 2]) });
    let record = crate::storage::record::Record { lsn: Lsn(previous.0 + 1), previous, body };
    assert!(backup.state.apply(&record).is_err());
    assert_eq!(encoded(&backup), before);
}

const SETTINGS: [&str; 9] = [
    "precision=bf16",
    "precision=f32",
    "admit_after=2",
    "admit_after=1",
    "max_rows=700",
    "max_rows=40",
    "eviction=lfu",
    "eviction=lru",
    "expire_after=3s",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn replicas_and_snapshots_agree_through_eviction(
        steps in prop::collection::vec((0..SETTINGS.len(), 0..900u64, 1..300u64), 1..12),
    ) {
        let [mut primary, mut backup] = cluster();
        let mut loader = Loader::new(primary.state().identity());
        for (seconds, (setting, first, count)) in (0..).zip(steps) {
            set(&mut primary, EMBEDDING, SETTINGS[setting]);
            let mut train = |shard: &mut Shard, keys: Range<u64>| {
                send(shard, vec![rows(EMBEDDING, 3, &Vec::from_iter(keys), 0.3)], u64::MAX);
                shard.evict_pending(seconds);
                replicate(shard, &mut backup);
            };
            (0..2).for_each(|_| train(&mut primary, first..first + count));
            let mut key = first;
            save(&mut primary, &mut loader, |shard| {
                key = (key + 337) % 1200;
                train(shard, key..key + 3);
            });
            prop_assert_eq!(backup.state().digest(), primary.state().digest());
            prop_assert_eq!(backup.state().sample_digest(), primary.state().sample_digest());
        }
    }
}

fn pull(shard: &Shard, keys: &[u64]) -> bytes::Bytes {
    let mut out = bytes::BytesMut::new();
    let keys = raw_keys(keys);
    shard
        .state()
        .pull_rows(&[(EMBEDDING, Keys::trusted(&keys), Encoding::Exact)], Version::Stored, &mut out)
        .expect("a table");
    out.freeze()
}

/// Returns the summaries of the current rows for positive gradients.
fn summarize(shard: &Shard, keys: &[u64]) -> bytes::Bytes {
    pull(shard, keys)
        .chunks(12)
        .flat_map(|row| summary(&Vec::from_iter(floats(row)), &[1.0; 3], 0.0).to_le_bytes())
        .collect()
}

#[test]
fn only_stale_rows_are_damped_with_every_storage() {
    let kinds = [
        OptimizerKind::Adagrad,
        OptimizerKind::RowwiseAdagrad,
        OptimizerKind::Adam,
        OptimizerKind::Momentum,
    ];
    let storages = ["", "precision=bf16", "admit_after=2 max_rows=10000 eviction=lfu"];
    for (kind, storage) in kinds.into_iter().flat_map(|kind| storages.map(|text| (kind, text))) {
        let [mut primary, mut backup] = cluster();
        let [mut plain] = cluster();
        for shard in [&mut primary, &mut plain] {
            revise(shard, EMBEDDING, |variable| {
                variable.set_optimizer(OptimizerSpec::new(kind.rule(0.5)), 0.into());
            });
            // Only a table that evicts may lose a new key, and keep the rest of its push.
            set(shard, EMBEDDING, "eviction=lru");
            set(shard, EMBEDDING, storage);
            // A row in half precision is rounded when it is created, which counts as a change.
            send(shard, vec![rows(EMBEDDING, 3, &Vec::from_iter(0..600), 1.0)], u64::MAX);
        }
        let keys = Vec::from_iter(0..600);
        let first = summarize(&primary, &keys);
        for keys in [&keys[..9], &keys, &keys] {
            let update = rows(EMBEDDING, 3, keys, 1.0);
            let counts = rows(COUNTS, 1, keys, 1.0);
            let fresh = Update { summaries: summarize(&primary, keys), ..update.clone() };
            send(&mut primary, vec![counts.clone(), fresh], u64::MAX);
            send(&mut plain, vec![counts, update], u64::MAX);
            assert_eq!(primary.state().digest(), plain.state().digest(), "{kind:?} {storage}");
        }
        // The last key has no row, and either no memory or no admission.
        let update = rows(EMBEDDING, 3, &Vec::from_iter(0..601), 1.0);
        let summaries = [first, summarize(&primary, &[600])].concat().into();
        let mut stale = Some(Update { summaries, ..update.clone() });
        let mut loader = Loader::new(primary.state().identity());
        save(&mut primary, &mut loader, |shard| {
            stale.take().map(|stale| send(shard, vec![stale], 0));
        });
        assert!(save(&mut primary, &mut loader, |_| ()));
        send(&mut plain, vec![update], 0);
        let damped = pull(&primary, &keys);
        assert!(
            floats(&damped).zip(floats(&pull(&plain, &keys))).all(|(short, long)| short > long)
        );
        replicate(&mut primary, &mut backup);
        assert_eq!(primary.state().digest(), backup.state().digest());
    }
}
