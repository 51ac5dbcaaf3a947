//! An index of at most one page, which has only as many buckets as its rows need. A whole page
//! would add a sixth to a table with two hundred rows on a shard, and finding it takes two more
//! cache misses.

use super::{BUCKETS, Bucket, PAGE_ROWS, find_in, put, renumber_in, stored_rows};
use crate::storage::pool::Slab;

/// A map from key hashes to row numbers, with the methods of [`super::PagedIndex`]. The number of
/// buckets is a power of two, and they are never all full.
#[derive(Debug)]
pub(crate) struct CompactIndex {
    buckets: Slab,
    len: usize,
}

impl CompactIndex {
    /// Creates an index with room for `rows` rows, unless they need more than a page.
    pub(super) fn with_capacity(rows: usize) -> Option<Self> {
        if rows > PAGE_ROWS {
            return None;
        }
        let bytes = (rows * BUCKETS).div_ceil(PAGE_ROWS).next_power_of_two() * size_of::<Bucket>();
        let mut buckets = Slab::new(bytes);
        buckets.words_mut().fill(0);
        Some(Self { buckets, len: 0 })
    }

    pub(super) fn bytes(&self) -> usize {
        self.buckets.bytes()
    }

    /// Returns true if another row keeps the load within that of a [`super::PagedIndex`].
    pub(super) fn has_room(&self) -> bool {
        self.len < self.buckets().len() * PAGE_ROWS / BUCKETS
    }

    #[inline(always)]
    pub(super) fn buckets(&self) -> &[Bucket] {
        self.buckets.words().as_chunks().0
    }

    fn buckets_mut(&mut self) -> &mut [Bucket] {
        self.buckets.words_mut().as_chunks_mut().0
    }

    pub(super) fn find(&self, hash: u64, same: impl Fn(u32) -> bool) -> Option<u32> {
        find_in(self.buckets(), hash, same)
    }

    /// Inserts a row whose hash is not yet present. The index must have room for it.
    pub(super) fn insert(&mut self, hash: u64, row: u32) {
        let is_stored = put(self.buckets_mut(), hash, row);
        assert!(is_stored, "the buckets of a compact index are never all full");
        self.len += 1;
    }

    pub(super) fn remove(&mut self, rows: &[u32], hash_of: impl Fn(u32) -> u64) {
        let kept = Vec::from_iter(self.rows().filter(|row| rows.binary_search(row).is_err()));
        self.buckets.words_mut().fill(0);
        self.len = 0;
        kept.into_iter().for_each(|row| self.insert(hash_of(row), row));
    }

    pub(super) fn renumber(&mut self, hash: u64, from: u32, to: u32) {
        let is_found = renumber_in(self.buckets_mut(), hash, from, to);
        debug_assert!(is_found, "only a row of the index is renumbered");
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = u32> {
        self.buckets().iter().flat_map(stored_rows).copied()
    }
}
