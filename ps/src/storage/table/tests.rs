//! Tests of one table, and helpers for those of its parts.

use std::collections::BTreeMap;

use downpour_core::model::optimizer::{Sgd, StepScalars};
use downpour_core::model::tensor_bytes::floats;
use proptest::prelude::*;

use downpour_core::model::init::Init;

use super::*;
use crate::storage::disk::checksum;
use crate::storage::pool::LARGE_BYTES;
use crate::storage::pull_cache::PullCache;

pub(super) fn counting(dim: usize, init: Init) -> Table {
    let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: -1.0 });
    Table::new(TableConfig { dim, init, optimizer, seed: 1, salt: 2 })
}

pub(super) fn raw_keys(keys: impl IntoIterator<Item = u64>) -> Vec<u8> {
    keys.into_iter().flat_map(u64::to_le_bytes).collect()
}

fn hints(table: &Table, keys: &[u64], access: Access, cache: &mut PullCache) -> RowHints {
    let raw = raw_keys(keys.iter().copied());
    RowHints::compute([(table, Keys::trusted(&raw))].into_iter(), access, cache)
}

pub(super) fn pulled(table: &Table, keys: &[u64]) -> Vec<f32> {
    let mut out = BytesMut::new();
    let mut hints = hints(table, keys, Access::Pull, &mut PullCache::default());
    table.pull(Keys::trusted(&raw_keys(keys.iter().copied())), &mut hints, &mut out);
    floats(&out).collect()
}

pub(super) fn push_ones(table: &mut Table, keys: &[u64], lsn: u64) {
    let mut hints = hints(table, keys, Access::Push, &mut PullCache::default());
    push_with_hints(table, keys, &mut hints, lsn);
}

pub(super) fn push_with_hints(table: &mut Table, keys: &[u64], hints: &mut RowHints, lsn: u64) {
    let gradients: Vec<u8> =
        (0..keys.len() * table.dim()).flat_map(|_| 1f32.to_le_bytes()).collect();
    let scalars =
        StepScalars { learning_rate: -1.0, beta1_power: 0.0, beta2_power: 0.0, missed_steps: 0 };
    let raw = raw_keys(keys.iter().copied());
    assert_eq!(table.push(Keys::trusted(&raw), hints, &gradients, &scalars, Lsn(lsn)), 0);
}

#[test]
fn pull_creates_no_row_and_push_starts_from_pulled_value() {
    let mut table = counting(3, Init::Uniform { low: -1.0, high: 1.0 });
    let before = pulled(&table, &[5, 9]);
    assert_eq!(table.rows(), 0);
    push_ones(&mut table, &[9], 1);
    assert_eq!(table.rows(), 1);
    let after = pulled(&table, &[5, 9]);
    assert_eq!(after[..3], before[..3]);
    let sums: Vec<f32> = before[3..].iter().map(|value| value + 1.0).collect();
    assert_eq!(after[3..], sums);
}

#[test]
fn rows_have_at_most_24_bytes_of_overhead_and_are_all_found() {
    let mut table = counting(4, Init::Zeros);
    let rows = 100_000u64;
    let keys: Vec<u64> = (0..rows).map(|key| key * 3).collect();
    push_ones(&mut table, &keys, 1);
    push_ones(&mut table, &keys[..50_000], 2);
    // The last slab is not full.
    let max_bytes = rows * (16 + 24) + LARGE_BYTES as u64;
    assert!(table.bytes() < max_bytes, "{} bytes per row", table.bytes() / rows);
    let all: Vec<u64> = (0..rows * 3).collect();
    for (row, key) in pulled(&table, &all).chunks_exact(4).zip(all) {
        let pushed = if key < 150_000 { 2.0 } else { 1.0 };
        assert_eq!(row, [if key % 3 == 0 { pushed } else { 0.0 }; 4], "{key}");
    }
}

#[test]
fn push_finds_its_rows_despite_a_stale_pull_cache() {
    let mut table = counting(1, Init::Zeros);
    push_ones(&mut table, &(0..10_000).map(|key| key * 2).collect::<Vec<_>>(), 1);
    let mut keys: Vec<u64> = (0..100).map(|key| key * 10).collect();
    (keys[1], keys[2], keys[3]) = (11, 21, 31);
    let cache = &mut PullCache::default();
    hints(&table, &keys, Access::Pull, cache);
    // One key gets a row after the pull, and the push has the pull's fingerprint but different
    // keys.
    push_ones(&mut table, &[11], 2);
    (keys[3], keys[4], keys[5]) = (32, 42, 51);
    let first_hints = |mut hints: RowHints| [hints.take(), hints.take()];
    let mut stale = hints(&table, &keys, Access::Push, cache);
    // The push has consumed the entry, so the next one finds the new row.
    assert_eq!(first_hints(hints(&table, &keys, Access::Push, cache))[1], table.find(11).unwrap());
    push_with_hints(&mut table, &keys, &mut stale, 3);
    let counts = pulled(&table, &[11, 21, 31, 32, 40, 42, 50, 51, 60]);
    assert_eq!(counts, [2.0, 1.0, 0.0, 2.0, 1.0, 2.0, 1.0, 1.0, 2.0]);
    assert_eq!(table.rows(), 10_003);
}

#[test]
fn new_keys_are_counted_and_rejected_across_batches() {
    let mut table = counting(1, Init::Zeros);
    push_ones(&mut table, &(0..700).filter(|key| key % 300 != 7).collect::<Vec<_>>(), 1);
    let raw = raw_keys(0..700);
    let mut headroom = table.row_cost();
    assert_eq!(table.growth(Keys::trusted(&raw), Admission::Counted), 3 * table.row_cost());
    assert_eq!(
        table.fit_new_keys(Keys::trusted(&raw), Admission::Counted, &mut headroom),
        [307, 607]
    );
}

proptest! {
    #[test]
    fn a_table_counts_like_a_map(pushes: Vec<std::collections::BTreeSet<u16>>) {
        let mut table = counting(2, Init::Zeros);
        let mut model = BTreeMap::new();
        for (keys, lsn) in pushes.iter().zip(1..) {
            let keys: Vec<u64> = keys.iter().map(|&key| u64::from(key) << 40 | 3).collect();
            push_ones(&mut table, &keys, lsn);
            for key in keys {
                let entry = model.entry(key).or_insert((0u64, 0.0));
                *entry = (lsn, entry.1 + 1.0);
            }
        }
        let mut encoded = Vec::new();
        table.encode(&mut |word| encoded.push(word as u32));
        let mut expected = vec![model.len() as u32];
        for (key, (lsn, count)) in model {
            let count = f32::to_bits(count);
            let row = [key as u32, (key >> 32) as u32, lsn as u32, 0, count, count];
            expected.extend(&row[..HEADER_WORDS]);
            expected.push(checksum(&row));
        }
        prop_assert_eq!(encoded, expected);
    }
}
