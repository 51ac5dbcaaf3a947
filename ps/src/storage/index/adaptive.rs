//! An index that takes no page for its first rows. With hundreds of tables on a thousand shards,
//! most tables have only a few rows on each.

use std::ops::RangeInclusive;

use downpour_core::simd::find_bytes::find_bytes;
use downpour_core::simd::prefetch::Prefetcher;

use super::{BATCH, EMPTY, NONE, PagedIndex, home, position, search, tag};
use crate::storage::pool::Page;

const TAGS: usize = 32;

/// A map from key hashes to row numbers. Its methods are those of [`PagedIndex`].
#[derive(Debug)]
pub(crate) enum Index {
    /// The low byte of the tag of each row, by its number, or 0.
    Tags([u8; TAGS]),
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
            Self::Paged(paged) => paged.bytes(),
        }
    }

    pub(crate) fn prefetch(&self, hash: u64) {
        if let Self::Paged(paged) = self {
            paged.prefetch(hash);
        }
    }

    /// Prefetches the fields that locate the pages.
    #[inline(always)]
    pub(crate) fn prefetch_root(&self) {
        if let Self::Paged(paged) = self {
            Prefetcher::best().range(&raw const **paged, 1);
        }
    }

    #[inline(always)]
    pub(crate) fn lookup_hints(
        &self,
        hashes: impl ExactSizeIterator<Item = u64>,
        rows: &mut [u32],
    ) {
        match self {
            Self::Tags(tags) => {
                for (row, hash) in rows.iter_mut().zip(hashes) {
                    *row = candidates(tags, hash).next().unwrap_or(NONE);
                }
            }
            Self::Paged(paged) => paged.lookup_hints(hashes, rows),
        }
    }

    pub(crate) fn find(&self, hash: u64, same: impl Fn(u32) -> bool) -> Option<u32> {
        match self {
            Self::Tags(tags) => candidates(tags, hash).find(|&row| same(row)),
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
            Self::Tags(tags) => {
                let mut paged = PagedIndex::default();
                for row in tagged_rows(tags).chain([row]) {
                    paged.insert(hash_of(row), row, &prefetch_row, &hash_of);
                }
                *self = Self::Paged(paged.into());
            }
            Self::Paged(paged) => paged.insert(hash, row, prefetch_row, hash_of),
        }
    }

    pub(crate) fn reserve(&mut self, rows: usize) {
        if rows > TAGS && matches!(self, Self::Tags(tags) if *tags == [0; TAGS]) {
            let mut paged = PagedIndex::default();
            paged.reserve(rows);
            *self = Self::Paged(paged.into());
        }
    }

    pub(crate) fn remove(&mut self, rows: &[u32], hash_of: impl Fn(u32) -> u64) {
        match self {
            Self::Tags(tags) => rows.iter().for_each(|&row| tags[row as usize] = 0),
            Self::Paged(paged) => paged.remove(rows, hash_of),
        }
    }

    pub(crate) fn renumber(&mut self, hash: u64, from: u32, to: u32) {
        match self {
            Self::Tags(tags) => tags[to as usize] = std::mem::take(&mut tags[from as usize]),
            Self::Paged(paged) => paged.renumber(hash, from, to),
        }
    }

    pub(crate) fn rows_near(&self, range: RangeInclusive<u32>) -> Vec<u32> {
        match self {
            Self::Tags(tags) => tagged_rows(tags).collect(),
            Self::Paged(paged) => paged.rows_near(range).collect(),
        }
    }
}

/// Like [`Index::lookup_hints`], but each hash is looked up in its own index.
#[inline(always)]
pub(crate) fn lookup_hints_in_each<'a>(
    hashes: impl Iterator<Item = (&'a Index, u64)>,
    rows: &mut [u32],
) {
    let mut places = [0u8; BATCH];
    let mut pages = [&None; BATCH];
    let mut homes = [0u8; BATCH];
    let mut tags = [0u32; BATCH];
    let mut count = 0;
    let prefetcher = Prefetcher::best();
    for (place, (index, hash)) in (0..rows.len()).zip(hashes) {
        match index {
            Index::Tags(tags) => rows[place] = candidates(tags, hash).next().unwrap_or(NONE),
            Index::Paged(paged) => {
                places[count] = place as u8;
                pages[count] = paged.pages.get(paged.page_number(hash)).unwrap_or(&None);
                prefetcher.line(pages[count]);
                homes[count] = home(hash) as u8;
                tags[count] = tag(hash);
                count += 1;
            }
        }
    }
    let mut found = [NONE; BATCH];
    search(&tags[..count], &mut found[..count], |at, probe| {
        &pages[at].as_ref().map_or(&EMPTY, Page::lines)[position(homes[at].into(), probe)]
    });
    for (&place, &row) in places.iter().zip(&found[..count]) {
        rows[usize::from(place)] = row;
    }
}
