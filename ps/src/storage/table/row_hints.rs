//! Row hints: the likely rows of all keys of a request part, whatever their tables.
//!
//! With 26 tables on 64 shards, a part has about ten keys per table. On its own, each table would
//! stall on memory five times: for its page list, two buckets, its slab list and the rows. So the
//! indexes of all tables are searched together, and each use of a row prefetches one later row.
//! Prefetching rows in bursts is a third slower, because a CPU drops the requests that do not fit
//! into its queue. But a prefetch that misses the TLB holds up the loop until its page walk ends.
//! So an earlier burst touches the first line of each row, and those walks overlap.
//!
//! Callers check each row's key, so hints affect only performance.

use downpour_core::hash::mix64;
use downpour_core::simd::instruction_set::InstructionSet;
use downpour_core::simd::prefetch::Prefetcher;
use downpour_proto::tensor::Keys;

use super::initial_rows::InitialRows;
use super::{Table, hash};
use crate::storage::cold::is_cold;
use crate::storage::index::{self, BATCH, NONE};
use crate::storage::pool::LINE_WORDS;
use crate::storage::pull_cache::PullCache;

/// The number of rows that are prefetched beyond the one in use.
const ROWS_AHEAD: usize = 16;
/// The number of rows whose pages are touched in one burst.
const TOUCHED_ROWS: usize = 64;

/// Row hints for lists of keys that are used in turn. The default value has no hints.
#[derive(Debug, Default)]
pub(crate) struct RowHints {
    /// One for each key. It is [`NONE`] if the key appears to have no row.
    pub(crate) rows: Vec<u32>,
    /// The memory of each hinted row. It is only prefetched, so it need not stay valid.
    extents: Vec<*const [u32]>,
    taken: usize,
    /// The values of the keys that appear to be new.
    pub(super) initial: InitialRows,
}

/// The kind of access that the rows are prefetched for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// The weights are read.
    Pull,
    /// All floats are written, and missing rows are created.
    Push,
}

type Wanted<'a> = (&'a Table, u64);

impl RowHints {
    /// Computes hints for key lists that will be pulled or pushed in this order. A pull leaves its
    /// hints in `cache`, where its push finds them.
    pub(crate) fn compute<'a>(
        lists: impl Iterator<Item = (&'a Table, Keys<'a>)>,
        access: Access,
        cache: &mut PullCache,
    ) -> Self {
        let mut wanted: Vec<Wanted<'a>> = Vec::with_capacity(4 * BATCH);
        let mut table_rows = 0;
        for (table, keys) in lists {
            if access == Access::Pull {
                table.index.prefetch_root();
            }
            table_rows += table.arena.len();
            wanted.extend(keys.iter().map(|key| (table, key)));
        }
        let mut rows = vec![NONE; wanted.len()];
        let mut rest = &mut rows[..];
        // A push may have the packs of its pull in another order.
        let packs = wanted.chunk_by(|(one, _), (next, _)| one.arena.width() == next.arena.width());
        for batch in packs.flat_map(|pack| pack.chunks(BATCH)) {
            let rows = rest.split_off_mut(..batch.len()).expect("each key has a hint");
            let fingerprint = fingerprint(batch);
            if access == Access::Push && cache.take(fingerprint, rows) {
                lookup_missing(batch, rows);
            } else {
                lookup_hints(batch.iter().copied(), rows);
            }
            if access == Access::Pull {
                cache.insert(fingerprint, rows, table_rows);
            }
        }
        wanted.iter().zip(&rows).for_each(|((table, _), &row)| table.arena.prefetch_slab(row));
        let mut new = Vec::new();
        let extent = |(&(table, key), &row): (&Wanted<'a>, &u32)| {
            // A table that admits keys creates few of the rows that a push lacks.
            if row == NONE && (access == Access::Pull || !table.settings.admits) {
                new.push((table.settings.initializer, key, table.settings.dim));
            }
            table.extent(key, row, access)
        };
        let extents = Vec::from_iter(wanted.iter().zip(&rows).map(extent));
        let initial = match access {
            Access::Pull => InitialRows::for_pull(new),
            Access::Push => InitialRows::for_push(new),
        };
        let hints = RowHints { rows, extents, taken: 0, initial };
        hints.touch(0);
        hints.extents.iter().take(ROWS_AHEAD).for_each(prefetch);
        hints
    }

    /// Prefetches the first line of [`TOUCHED_ROWS`] rows.
    #[inline(never)]
    fn touch(&self, first: usize) {
        let prefetcher = Prefetcher::best();
        for extent in self.extents.iter().skip(first).take(TOUCHED_ROWS) {
            if !extent.is_empty() {
                prefetcher.line(extent.cast::<u32>());
            }
        }
    }

    /// Returns the hint for the next key.
    #[inline(always)]
    pub(super) fn take(&mut self) -> u32 {
        let at = self.taken;
        self.taken += 1;
        if at.is_multiple_of(TOUCHED_ROWS) {
            self.touch(at + TOUCHED_ROWS);
        }
        if let Some(later) = self.extents.get(at + ROWS_AHEAD) {
            prefetch(later);
        }
        self.rows.get(at).copied().unwrap_or(NONE)
    }

    /// Iterates over those of the next `keys` whose rows appear to be on disk.
    pub(super) fn cold_keys<'a>(&'a self, keys: Keys<'a>) -> impl Iterator<Item = u64> + 'a {
        let hinted = keys.iter().zip(self.rows.iter().skip(self.taken));
        hinted.filter_map(|(key, &row)| is_cold(row).then_some(key))
    }
}

impl Table {
    /// Returns the memory that an access to `key` needs, if its row is `hint`.
    #[inline(always)]
    fn extent(&self, key: u64, hint: u32, access: Access) -> *const [u32] {
        if is_cold(hint) {
            self.prefetch_search(key, hint);
        }
        match access {
            Access::Pull if hint == NONE || is_cold(hint) => &[],
            Access::Pull => self.arena.extent(hint, self.settings.dim),
            Access::Push => self.arena.extent(hint, self.arena.width()),
        }
    }

    /// Prefetches the index bucket of `key`, and the header of a cold `hint`.
    #[inline(never)]
    pub(super) fn prefetch_search(&self, key: u64, hint: u32) {
        self.index.prefetch(hash(key, self.settings.salt));
        if let Some(cold) = self.cold.as_ref().filter(|_| is_cold(hint)) {
            cold.prefetch_hint(hint);
        }
    }
}

/// Rows start anywhere in a line, so the number of their lines cannot be predicted. This asks for
/// the last one twice instead.
#[inline(always)]
pub(super) fn prefetch(extent: &*const [u32]) {
    let Some(last) = extent.len().checked_sub(1) else { return };
    let prefetcher = Prefetcher::best();
    let mut word = extent.cast::<u32>();
    let last = word.wrapping_add(last);
    while word < last {
        prefetcher.line(word);
        word = word.wrapping_add(LINE_WORDS);
    }
    prefetcher.line(last);
}

/// Hashes the size and three keys of a batch that is not empty, which few other batches share.
fn fingerprint(batch: &[Wanted<'_>]) -> u64 {
    let keys = [0, batch.len() / 2, batch.len() - 1].map(|at| batch[at].1);
    keys.into_iter().fold(batch.len() as u64, |sum, key| mix64(sum ^ key))
}

/// Looks again for the keys that had no row at their pull. Creating a row searches all buckets that
/// could have it, which this fetches together.
fn lookup_missing(batch: &[Wanted<'_>], rows: &mut [u32]) {
    let count = rows.iter().filter(|&&row| row == NONE).count();
    if count > 0 {
        let mut found = [NONE; BATCH];
        let missing = batch.iter().zip(&*rows).filter(|&(_, &row)| row == NONE);
        lookup_hints(missing.map(|(&wanted, _)| wanted), &mut found[..count]);
        let missing = rows.iter_mut().filter(|row| **row == NONE);
        missing.zip(found).for_each(|(row, found)| *row = found);
    }
}

/// Writes a row hint (an unverified row number) for each table and key to `rows`. Accepts at most
/// [`BATCH`] keys.
pub(super) fn lookup_hints<'a>(wanted: impl Iterator<Item = Wanted<'a>>, rows: &mut [u32]) {
    let hashes = wanted.map(|(table, key)| (&table.index, hash(key, table.settings.salt)));
    InstructionSet::best().run(
        #[inline(always)]
        || index::lookup_hints(hashes, rows),
    );
}
