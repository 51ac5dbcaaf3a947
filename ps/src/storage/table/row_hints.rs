//! Row hints: the likely rows of a few keys from each of several tables, looked up as one batch.
//!
//! With 26 tables on 64 shards, a request part has about ten keys per table. On its own, each table
//! would stall on memory five times: for its page list, two buckets, its slab list and the rows.
//! Batching all tables of a part overlaps those stalls.
//!
//! Callers check each row's key, so hints affect only performance.

use downpour_core::model::init::{Initializer, NormalSamples};
use downpour_core::simd::instruction_set::InstructionSet;
use downpour_proto::tensor::Keys;

use super::{Table, hash};
use crate::storage::index::{self, BATCH, NONE};

/// Maximum number of keys per table that get hints. A table with more keys forms its own batch.
pub(super) const HINTED_KEYS_MAX: usize = 64;
/// Maximum bytes of rows to prefetch, chosen so that they stay in the L2 cache until they are used.
const PREFETCH_BYTES_MAX: usize = 256 << 10;

/// Row hints for the tables of one request part. The default value has no hints.
#[derive(Debug, Default)]
pub(crate) struct RowHints {
    /// The hints for all key lists of at most [`HINTED_KEYS_MAX`] keys, concatenated.
    rows: Vec<u32>,
    taken: usize,
    /// Whether the rows of further lists did not fit into the cache.
    is_partial: bool,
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
    /// Computes hints for key lists that will be pulled or pushed in this order, and prefetches
    /// their rows.
    pub(crate) fn compute<'a>(
        lists: impl Iterator<Item = (&'a Table, Keys<'a>)>,
        access: Access,
    ) -> Self {
        if lists.size_hint().1.is_some_and(|max| max < 2) {
            return RowHints::default();
        }
        let mut bytes = 0;
        // A push looks up only the keys that it has admitted.
        let lists = lists.filter(|(table, _)| access == Access::Pull || !table.settings.admits);
        let few =
            lists.filter(|(_, keys)| keys.len() <= HINTED_KEYS_MAX).take_while(|(table, keys)| {
                bytes += keys.len() * table.arena.row_bytes();
                bytes <= PREFETCH_BYTES_MAX
            });
        let lists: Vec<_> = few.collect();
        if lists.len() < 2 {
            return RowHints::default();
        }
        let mut wanted = Vec::with_capacity(lists.iter().map(|(_, keys)| keys.len()).sum());
        for &(table, keys) in &lists {
            table.index.prefetch_root();
            wanted.extend(keys.iter().map(|key| (table, key)));
        }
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
        let prefetch = |table: &Table, row| {
            let floats =
                if access == Access::Pull { table.settings.dim } else { table.arena.width() };
            table.arena.prefetch_row(row, floats);
        };
        let is_partial = bytes > PREFETCH_BYTES_MAX && !rows.is_empty();
        if !rows.contains(&NONE) {
            wanted.iter().zip(&rows).for_each(|(&(table, _), &row)| prefetch(table, row));
            return RowHints { rows, is_partial, ..RowHints::default() };
        }
        let (found, new) = found_and_new(&rows);
        found.into_iter().for_each(|at| prefetch(wanted[at].0, rows[at]));
        if access == Access::Push {
            let mut rows = rows.iter();
            for (table, keys) in lists {
                table.arena.prefetch_new(
                    rows.by_ref().take(keys.len()).filter(|&&row| row == NONE).count(),
                );
            }
        }
        let new = new.into_iter().map(|at| wanted[at]);
        let samples = Initializer::presample(
            new.map(|(table, key)| (&table.settings.initializer, key, table.settings.dim)),
        );
        RowHints { rows, taken: 0, is_partial, samples }
    }

    /// Returns true if all hints were taken, and the remaining lists need new ones.
    pub(crate) fn have_run_out(&self) -> bool {
        self.is_partial && self.taken >= self.rows.len()
    }

    /// Returns the hints for the next key list, if it has any.
    pub(super) fn take(&mut self, keys: Keys<'_>) -> Option<(&mut [u32], &mut NormalSamples)> {
        let count = Some(keys.len()).filter(|&count| count <= HINTED_KEYS_MAX)?;
        self.taken += count;
        Some((self.rows.get_mut(self.taken - count..self.taken)?, &mut self.samples))
    }
}

/// Writes a row hint (an unverified row number) for each table and key to `rows`, and prefetches
/// the row's slab descriptor. Accepts at most [`BATCH`] keys.
#[inline(always)]
fn lookup_hints(wanted: &[(&Table, u64)], rows: &mut [u32]) {
    index::lookup_hints_in_each(
        wanted.iter().map(|&(table, key)| (&table.index, hash(key, table.settings.salt))),
        rows,
    );
    for ((table, _), &row) in wanted.iter().zip(&*rows) {
        table.arena.prefetch_slab(row);
    }
}

/// Partitions the positions into those that have a row and those that do not.
fn found_and_new(rows: &[u32]) -> (Vec<usize>, Vec<usize>) {
    let mut found = vec![0; rows.len()];
    let mut new = vec![0; rows.len()];
    let mut count = 0;
    for (at, &row) in rows.iter().enumerate() {
        // Store into both lists and count in one, because the CPU cannot predict which keys are
        // new.
        (found[count], new[at - count]) = (at, at);
        count += usize::from(row != NONE);
    }
    found.truncate(count);
    new.truncate(rows.len() - count);
    (found, new)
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

    #[test]
    fn hints_are_limited_to_what_fits_in_the_cache() {
        let table = table(10);
        let raw = raw_keys(0..50);
        let keys = Keys::trusted(&raw);
        let mut hints = RowHints::compute(std::iter::repeat_n((&table, keys), 1_000), Access::Pull);
        assert!(!hints.have_run_out());
        let hinted = (0..1_000).filter(|_| hints.take(keys).is_some()).count();
        assert!(hints.have_run_out());
        assert_eq!(hinted, PREFETCH_BYTES_MAX / (50 * table.arena.row_bytes()));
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
