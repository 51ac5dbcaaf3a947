//! Row hints: the likely rows of a few keys from each of several tables, looked up as one batch.
//!
//! With 26 tables on 64 shards, a request part has about ten keys per table. On its own, each table
//! would stall on memory five times: for its page list, two buckets, its slab list and the rows.
//! Batching all tables of a part overlaps those stalls. The rows themselves are prefetched a few
//! tables ahead of their use, so that the work for each table overlaps with the wait for the next.
//!
//! Callers check each row's key, so hints affect only performance.

use downpour_core::model::init::{Initializer, NormalSamples};
use downpour_core::simd::instruction_set::InstructionSet;
use downpour_core::simd::prefetch::Prefetcher;
use downpour_proto::tensor::Keys;

use super::{Table, hash};
use crate::storage::index::{self, BATCH, NONE};

/// Maximum number of keys per table that get hints. A table with more keys forms its own batch.
pub(super) const HINTED_KEYS_MAX: usize = 64;
/// The number of rows that are prefetched beyond those in use. A CPU drops or stalls on many more.
const ROWS_AHEAD: usize = 32;

/// Row hints for the tables of one request part. The default value has no hints.
#[derive(Debug, Default)]
pub(crate) struct RowHints {
    /// The hints for all key lists of at most [`HINTED_KEYS_MAX`] keys, concatenated.
    rows: Vec<u32>,
    taken: usize,
    /// The memory of each hinted row. It is only prefetched, so it need not stay valid.
    extents: Vec<*const [u32]>,
    prefetched: usize,
    /// Precomputed samples for the keys that appear to be new.
    samples: NormalSamples,
}

/// The kind of access that the rows are prefetched for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// The weights are read.
    Pull,
    /// All floats are written, and missing rows are created.
    Push,
}

impl RowHints {
    /// Computes hints for key lists that will be pulled or pushed in this order.
    pub(crate) fn compute<'a>(
        lists: impl Iterator<Item = (&'a Table, Keys<'a>)>,
        access: Access,
    ) -> Self {
        if lists.size_hint().1.is_some_and(|max| max < 2) {
            return RowHints::default();
        }
        let mut wanted = Vec::with_capacity(BATCH);
        // A push looks up only the keys that it has admitted.
        let lists = lists.filter(|(table, _)| access == Access::Pull || !table.settings.admits);
        lists.filter(|(_, keys)| keys.len() <= HINTED_KEYS_MAX).for_each(|(table, keys)| {
            table.index.prefetch_root();
            table.arena.prefetch_first_slabs();
            wanted.extend(keys.iter().map(|key| (table, key)));
        });
        let mut rows = vec![NONE; wanted.len()];
        // Use batches of equal size, because a last batch of three keys would stall as long as a
        // full one.
        let batch = wanted.len().div_ceil(wanted.len() / BATCH + 1).max(1);
        for (wanted, rows) in wanted.chunks(batch).zip(rows.chunks_mut(batch)) {
            InstructionSet::best().run(
                #[inline(always)]
                || lookup_hints(wanted, rows),
            );
        }
        let extent = |(&(table, _), &row): (&(&Table, u64), &u32)| match access {
            Access::Pull if row == NONE => std::ptr::from_ref::<[u32]>(&[]),
            Access::Pull => table.arena.extent(row, table.settings.dim),
            Access::Push => table.arena.extent(row, table.arena.width()),
        };
        let prefetcher = Prefetcher::best();
        let prefetch_key = |extent: &*const [u32]| prefetcher.line(extent.cast::<u32>());
        let extents = wanted.iter().zip(&rows).map(extent).inspect(prefetch_key).collect();
        let mut samples = NormalSamples::default();
        if rows.contains(&NONE) {
            let new = positions_of_new(&rows).into_iter().map(|at| wanted[at]);
            samples = Initializer::presample(
                new.map(|(table, key)| (&table.settings.initializer, key, table.settings.dim)),
            );
        }
        RowHints { rows, taken: 0, extents, prefetched: 0, samples }
    }

    /// Returns the hints for the next key list, if it has any. Its rows have been prefetched.
    #[inline]
    pub(super) fn take(&mut self, keys: Keys<'_>) -> Option<(&mut [u32], &mut NormalSamples)> {
        let count = Some(keys.len()).filter(|&count| count <= HINTED_KEYS_MAX)?;
        self.taken += count;
        let end = self.extents.len().min(self.taken + ROWS_AHEAD);
        let prefetcher = Prefetcher::best();
        for extent in &self.extents[self.prefetched..end] {
            prefetcher.range(extent.cast::<u32>(), extent.len());
        }
        self.prefetched = end;
        Some((self.rows.get_mut(self.taken - count..self.taken)?, &mut self.samples))
    }
}

/// Writes a row hint (an unverified row number) for each table and key to `rows`. Accepts at most
/// [`BATCH`] keys.
#[inline(always)]
fn lookup_hints(wanted: &[(&Table, u64)], rows: &mut [u32]) {
    index::lookup_hints_in_each(
        wanted.iter().map(|&(table, key)| (&table.index, hash(key, table.settings.salt))),
        rows,
    );
}

/// Returns the positions that have no row.
fn positions_of_new(rows: &[u32]) -> Vec<usize> {
    let mut new = vec![0; rows.len()];
    let mut count = 0;
    for (at, &row) in rows.iter().enumerate() {
        // Always store and count conditionally, because the CPU cannot predict which keys are new.
        new[count] = at;
        count += usize::from(row == NONE);
    }
    new.truncate(count);
    new
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use downpour_core::model::init::Init;
    use downpour_core::model::tensor_bytes::floats;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::storage::table::tests::{counting, pulled, push_ones, push_with_hints, raw_keys};

    /// Returns a table with rows for the first `rows` even keys.
    fn table(rows: u64) -> Table {
        let mut table = counting(3, Init::Normal { mean: 0.0, std: 1.0 });
        push_ones(&mut table, &(0..rows).map(|key| key * 2).collect::<Vec<_>>(), 1);
        table
    }

    #[test]
    fn only_short_key_lists_get_hints_and_they_match_the_table() {
        let sizes = [(3_000, 60), (0, 9), (700, 65), (5, 0), (9_000, 64), (20, 30)].repeat(3);
        let lists: Vec<_> =
            sizes.iter().map(|&(rows, keys)| (table(rows), raw_keys(7..7 + keys))).collect();
        let lists = || lists.iter().map(|(table, raw)| (table, Keys::trusted(raw)));
        for access in [Access::Pull, Access::Push] {
            let mut hints = RowHints::compute(lists(), access);
            for (table, keys) in lists() {
                let mut alone = vec![0; keys.len()];
                table.lookup_hints(keys, &mut alone);
                let together = hints.take(keys).map(|(rows, _)| rows);
                assert_eq!(together, (keys.len() <= HINTED_KEYS_MAX).then_some(&mut alone[..]));
            }
        }
    }

    proptest! {
        #[test]
        fn wrong_hints_do_not_change_results(
            keys in btree_set(0..150u64, 0..HINTED_KEYS_MAX),
            rows in vec(prop_oneof![0..60u32, Just(NONE), any::<u32>()], 2 * HINTED_KEYS_MAX),
        ) {
            let keys = Vec::from_iter(keys);
            let mut misled = table(50);
            let mut plain = table(50);
            let mut hints = RowHints { rows, ..RowHints::default() };
            let mut out = BytesMut::new();
            misled.pull(Keys::trusted(&raw_keys(keys.clone())), &mut hints, &mut out);
            prop_assert_eq!(Vec::from_iter(floats(&out)), pulled(&plain, &keys));
            push_with_hints(&mut misled, &keys, &mut hints, 2);
            push_ones(&mut plain, &keys, 2);
            let all = Vec::from_iter(0..150);
            prop_assert_eq!((misled.rows(), pulled(&misled, &all)), (plain.rows(), pulled(&plain, &all)));
        }
    }
}
