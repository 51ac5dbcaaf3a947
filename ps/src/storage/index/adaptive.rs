//! An index that takes no memory for its first rows, and less than a page for the next ones. With
//! hundreds of tables on a thousand shards, most tables have only a few rows on each.

use std::ops::RangeInclusive;

use downpour_core::simd::find_bytes::find_bytes;
use downpour_core::simd::prefetch::Prefetcher;

use super::compact::CompactIndex;
use super::{BATCH, Bucket, EMPTY, NONE, PagedIndex, home, position_in, search, tag};
use crate::storage::pool::Page;

const TAGS: usize = 32;

/// A map from key hashes to row numbers. Its methods are those of [`PagedIndex`].
#[derive(Debug)]
pub(crate) enum Index {
    /// The low byte of the tag of each row, by its number, or 0.
    Tags([u8; TAGS]),
    Compact(CompactIndex),
    Paged(Box<PagedIndex>),
}

impl Default for Index {
    fn default() -> Self {
        Self::Tags([0; TAGS])
    }
}

/// Iterates over the rows that have the tag of `hash`.
#[inline(always)]
fn candidates(tags: &[u8; TAGS], hash: u64) -> impl Iterator<Item = u32> + use<> {
    let [low, high]: [[u32; 4]; 2] = bytemuck::cast(*tags);
    let byte = tag(hash) as u8;
    let mut rows = find_bytes(low, byte) | find_bytes(high, byte) << (TAGS / 2);
    std::iter::from_fn(move || {
        let row = rows.trailing_zeros();
        rows &= rows.checked_sub(1)?;
        Some(row)
    })
}

fn tagged_rows(tags: &[u8; TAGS]) -> impl Iterator<Item = u32> {
    (0..).zip(tags).filter_map(|(row, &tag)| (tag != 0).then_some(row))
}

impl Index {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Tags(_) => 0,
            Self::Compact(compact) => compact.bytes(),
            Self::Paged(paged) => paged.bytes(),
        }
    }

    #[inline(always)]
    pub(crate) fn prefetch(&self, hash: u64) {
        match self {
            Self::Tags(_) => {}
            Self::Compact(compact) => {
                let buckets = compact.buckets();
                Prefetcher::best().line(&buckets[position_in(buckets, home(hash), 0)]);
            }
            Self::Paged(paged) => paged.prefetch(hash),
        }
    }

    /// Prefetches the fields that locate the pages.
    #[inline(always)]
    pub(crate) fn prefetch_root(&self) {
        if let Self::Paged(paged) = self {
            Prefetcher::best().range(&raw const **paged, 1);
        }
    }

    pub(crate) fn find(&self, hash: u64, same: impl Fn(u32) -> bool) -> Option<u32> {
        match self {
            Self::Tags(tags) => candidates(tags, hash).find(|&row| same(row)),
            Self::Compact(compact) => compact.find(hash, same),
            Self::Paged(paged) => paged.find(hash, same),
        }
    }

    pub(crate) fn insert(
        &mut self,
        hash: u64,
        row: u32,
        prefetch_row: impl Fn(u32),
        hash_of: impl Fn(u32) -> u64,
    ) {
        match self {
            Self::Tags(tags) if (row as usize) < TAGS => tags[row as usize] = tag(hash) as u8,
            Self::Compact(compact) if compact.has_room() => compact.insert(hash, row),
            Self::Paged(paged) => paged.insert(hash, row, prefetch_row, hash_of),
            Self::Tags(_) | Self::Compact(_) => {
                let mut rows = self.rows_near(0..=u32::MAX);
                rows.push(row);
                rows.iter().for_each(|&row| prefetch_row(row));
                *self = Self::with_buckets(rows.len());
                for row in rows {
                    match self {
                        Self::Compact(compact) => compact.insert(hash_of(row), row),
                        Self::Paged(paged) => {
                            paged.insert(hash_of(row), row, &prefetch_row, &hash_of);
                        }
                        Self::Tags(_) => unreachable!("the index has buckets"),
                    }
                }
            }
        }
    }

    pub(crate) fn reserve(&mut self, rows: usize) {
        if rows > TAGS && matches!(self, Self::Tags(tags) if *tags == [0; TAGS]) {
            *self = Self::with_buckets(rows);
        }
    }

    /// Lets the index hold any row numbers, and not only the lowest ones.
    pub(crate) fn use_buckets(&mut self, hash_of: impl Fn(u32) -> u64) {
        if let Self::Tags(tags) = *self {
            *self = Self::with_buckets(TAGS);
            tagged_rows(&tags).for_each(|row| self.insert(hash_of(row), row, |_| (), &hash_of));
        }
    }

    /// Returns an empty index that has buckets for `rows` rows.
    fn with_buckets(rows: usize) -> Self {
        if let Some(compact) = CompactIndex::with_capacity(rows) {
            return Self::Compact(compact);
        }
        let mut paged = PagedIndex::default();
        paged.reserve(rows);
        Self::Paged(paged.into())
    }

    pub(crate) fn remove(&mut self, rows: &[u32], hash_of: impl Fn(u32) -> u64) {
        match self {
            Self::Tags(tags) => rows.iter().for_each(|&row| tags[row as usize] = 0),
            Self::Compact(compact) => compact.remove(rows, hash_of),
            Self::Paged(paged) => paged.remove(rows, hash_of),
        }
    }

    pub(crate) fn renumber(&mut self, hash: u64, from: u32, to: u32) {
        match self {
            Self::Tags(tags) => tags[to as usize] = std::mem::take(&mut tags[from as usize]),
            Self::Compact(compact) => compact.renumber(hash, from, to),
            Self::Paged(paged) => paged.renumber(hash, from, to),
        }
    }

    pub(crate) fn rows_near(&self, range: RangeInclusive<u32>) -> Vec<u32> {
        match self {
            Self::Tags(tags) => tagged_rows(tags).collect(),
            Self::Compact(compact) => compact.rows().collect(),
            Self::Paged(paged) => paged.rows_near(range).collect(),
        }
    }
}

/// The buckets that a hash is looked up in.
#[derive(Clone, Copy)]
enum Buckets<'a> {
    Compact(&'a [Bucket]),
    /// An entry of a page list, which is read only after it was prefetched.
    Page(&'a Option<Page>),
}

/// Writes to `rows` the most likely row for each hash in its index, or [`NONE`]. Only the tag is
/// matched, so the caller must check the key and fall back to [`Index::find`] on a mismatch.
/// Accepts at most [`BATCH`] hashes.
#[inline(always)]
pub(crate) fn lookup_hints<'a>(hashes: impl Iterator<Item = (&'a Index, u64)>, rows: &mut [u32]) {
    let mut places = [0u8; BATCH];
    let mut buckets = [Buckets::Page(&None); BATCH];
    let mut homes = [0u8; BATCH];
    let mut tags = [0u32; BATCH];
    let mut count = 0;
    let prefetcher = Prefetcher::best();
    for (place, (index, hash)) in (0..rows.len()).zip(hashes) {
        buckets[count] = match index {
            Index::Tags(tags) => {
                rows[place] = candidates(tags, hash).next().unwrap_or(NONE);
                continue;
            }
            Index::Compact(compact) => {
                // The wait then overlaps with the hashing of the next keys.
                index.prefetch(hash);
                Buckets::Compact(compact.buckets())
            }
            Index::Paged(paged) => {
                let page = paged.pages.get(paged.page_number(hash)).unwrap_or(&None);
                prefetcher.line(page);
                Buckets::Page(page)
            }
        };
        places[count] = place as u8;
        homes[count] = home(hash) as u8;
        tags[count] = tag(hash);
        count += 1;
    }
    let mut found = [NONE; BATCH];
    search(&tags[..count], &mut found[..count], |at, probe| {
        let buckets = match buckets[at] {
            Buckets::Compact(buckets) => buckets,
            Buckets::Page(page) => &page.as_ref().map_or(&EMPTY, Page::lines)[..],
        };
        &buckets[position_in(buckets, homes[at].into(), probe)]
    });
    for (&place, &row) in places.iter().zip(&found[..count]) {
        rows[usize::from(place)] = row;
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::hash::mix64;

    use super::*;

    /// Asserts that the index finds row `n` for hash `n` of `hashes`, and no row for another hash.
    fn assert_finds(index: &Index, hashes: &[u64]) {
        let find = |hash| index.find(hash, |row| hashes[row as usize] == hash);
        assert!((0..).zip(hashes).all(|(row, &hash)| find(hash) == Some(row)));
        assert_eq!(find(mix64(u64::MAX)), None);
        for hashes in hashes.chunks(BATCH) {
            let mut hints = vec![0; hashes.len()];
            lookup_hints(hashes.iter().map(|&hash| (index, hash)), &mut hints);
            let wrong = hashes.iter().zip(hints).filter(|&(&hash, row)| find(hash) != Some(row));
            assert!(wrong.count() <= 3 + hashes.len() / 8, "most hints are right");
        }
    }

    #[test]
    fn index_of_any_size_is_small_and_finds_its_rows() {
        for count in [32, 33, 42, 43, 170, 338, 339, 676, 677, 1500] {
            let mut hashes = Vec::from_iter((0..count).map(mix64));
            let mut index = Index::default();
            for (row, &hash) in (0..).zip(&hashes) {
                index.insert(hash, row, |_| (), |row| hashes[row as usize]);
            }
            assert!(index.bytes() <= 13 * hashes.len(), "{count} rows: {}", index.bytes());
            assert_finds(&index, &hashes);

            let removed = [0, 7, 20];
            index.remove(&removed, |row| hashes[row as usize]);
            for gap in removed.into_iter().rev() {
                hashes.swap_remove(gap as usize);
                index.renumber(hashes[gap as usize], hashes.len() as u32, gap);
            }
            assert_eq!(index.rows_near(0..=u32::MAX).len(), hashes.len());
            assert_finds(&index, &hashes);
        }
    }
}
