//! A batch of rows whose addresses are computed once. Prefetching a row, comparing its key and
//! accessing it all need the address, and computing it takes more instructions than any of those
//! steps.

#![allow(unsafe_code)]

use std::mem::MaybeUninit;
use std::ops::Deref;
use std::ptr::NonNull;

use downpour_core::id::Lsn;
use downpour_core::simd::prefetch::Prefetcher;
use downpour_proto::tensor::Keys;

use super::{Arena, HEADER_WORDS, PREFETCH_FLOATS_MAX, key_of, put_lsn};
use crate::storage::index::NONE;
use crate::storage::pool::LINE_WORDS;

/// A reference to an arena.
///
/// # Safety
/// It must always dereference to the same arena, and no other code may modify that arena while the
/// reference is alive.
pub(crate) unsafe trait ArenaRef: Deref<Target = Arena> {}

// SAFETY: a shared reference has a fixed target and prevents modification.
unsafe impl ArenaRef for &Arena {}
// SAFETY: a mutable reference has a fixed target and is exclusive.
unsafe impl ArenaRef for &mut Arena {}

/// Up to `N` rows of an arena that is borrowed through an [`ArenaRef`]. Construction takes O(`N`)
/// time regardless of the number of rows.
pub(crate) struct Batch<A, const N: usize> {
    arena: A,
    /// Pointers to the first word of each row in `arena`.
    starts: [Option<NonNull<u32>>; N],
    len: usize,
}

impl<A: ArenaRef, const N: usize> Batch<A, N> {
    /// Creates an empty batch.
    #[inline(always)]
    pub(crate) fn new(arena: A) -> Self {
        Batch { arena, starts: [None; N], len: 0 }
    }

    /// Sets the batch's rows. The row numbers are hints and need not be valid.
    #[inline(always)]
    pub(crate) fn locate(&mut self, rows: &[u32]) {
        let locate = self.arena.locator();
        self.starts[..rows.len()]
            .iter_mut()
            .zip(rows)
            .for_each(|(start, &row)| *start = locate(row));
        self.len = rows.len();
    }

    /// Like `locate`, and also prefetches the header and the first `floats` floats of each row.
    /// Calls `absent` with the position of each invalid row number.
    #[inline(always)]
    pub(crate) fn locate_and_prefetch(
        &mut self,
        rows: &[u32],
        floats: usize,
        absent: impl Fn(usize),
    ) {
        let locate = self.arena.locator();
        let stride = self.arena.stride();
        let prefetcher = Prefetcher::best();
        // Rows start at multiples of this many words, so each such aligned group is within one
        // cache line.
        let alignment = LINE_WORDS.min(1 << stride.trailing_zeros());
        let last = (HEADER_WORDS + floats.min(PREFETCH_FLOATS_MAX) - 1) & !(alignment - 1);
        assert!(rows.len() <= N, "too many rows for the batch");
        self.len = rows.len();
        for (at, (start, &row)) in self.starts[..rows.len()].iter_mut().zip(rows).enumerate() {
            *start = locate(row);
            let Some(first) = start.map(NonNull::as_ptr) else {
                absent(at);
                continue;
            };
            prefetcher.line(first);
            let mut word = LINE_WORDS;
            while word < last {
                prefetcher.line(first.wrapping_add(word));
                word += LINE_WORDS;
            }
            prefetcher.line(first.wrapping_add(last));
        }
    }

    /// Checks each row against the key at the same position and replaces mismatches with the result
    /// of `find`, both in the batch and in `rows`. Returns true if every key has a row.
    #[inline(always)]
    pub(crate) fn resolve(
        &mut self,
        keys: Keys<'_>,
        rows: &mut [u32],
        find: impl Fn(&Arena, u64) -> Option<u32>,
    ) -> bool {
        let arena = &*self.arena;
        let mut all = true;
        for (at, (start, key)) in self.starts[..self.len].iter_mut().zip(keys.iter()).enumerate() {
            // SAFETY: a row starts with its header, and the arena cannot change while it is
            // borrowed here.
            let found = start.map(|start| key_of(unsafe { words(start, HEADER_WORDS).as_ref() }));
            if found != Some(key) {
                rows[at] = find(arena, key).unwrap_or(NONE);
                *start = arena.locator()(rows[at]);
                all &= start.is_some();
            }
        }
        all
    }

    /// Iterates over the first `count` floats of each row, yielding `None` for missing rows.
    #[inline(always)]
    pub(crate) fn floats(&self, count: usize) -> impl Iterator<Item = Option<&[f32]>> {
        assert!(count <= self.arena.width, "count exceeds the row width");
        self.starts[..self.len].iter().map(move |&start| {
            // SAFETY: at least `count` floats follow the header, and the arena cannot change while
            // `self` is borrowed.
            let floats = unsafe { words(start?.add(HEADER_WORDS), count).as_ref() };
            Some(bytemuck::cast_slice(floats))
        })
    }
}

impl<const N: usize> Batch<&mut Arena, N> {
    /// Sets the LSN of each row and passes the floats of all rows to `change`.
    ///
    /// # Panics
    /// Panics if a row is missing or the keys are not strictly ascending.
    #[inline(always)]
    pub(crate) fn change<T>(&mut self, lsn: Lsn, change: impl FnOnce(&mut [&mut [f32]]) -> T) -> T {
        // Initializing the array with empty slices would take longer than updating ten rows.
        let mut rows = [const { MaybeUninit::<&mut [f32]>::uninit() }; N];
        let rows = &mut rows[..self.len];
        let width = self.arena.width;
        let mut before = None;
        for (floats, start) in rows.iter_mut().zip(&self.starts) {
            let start = start.expect("every updated row exists");
            // SAFETY: the arena is borrowed mutably, and no header reference outlives its
            // iteration.
            let header = unsafe { words(start, HEADER_WORDS).as_mut() };
            let key = key_of(header);
            assert!(before.replace(key) < Some(key), "keys must be strictly ascending");
            put_lsn(header, lsn);
            // SAFETY: `width` floats follow the header. This row's key is greater than those of all
            // rows borrowed so far, so it aliases none of them.
            let row = unsafe { words(start.add(HEADER_WORDS), width).as_mut() };
            floats.write(bytemuck::cast_slice_mut(row));
        }
        // SAFETY: `starts` is at least as long as `rows`, so every element was initialized.
        change(unsafe { &mut *(std::ptr::from_mut(rows) as *mut [&mut [f32]]) })
    }
}

impl Arena {
    /// Returns a function that maps a row number to the row's first word, or to `None` if there is
    /// no such row.
    #[inline(always)]
    fn locator(&self) -> impl Fn(u32) -> Option<NonNull<u32>> {
        // Copy the fields so that they stay in registers while addresses are stored.
        let slabs = &self.slabs[..];
        let offset_bits = self.offset_bits;
        let stride = self.stride();
        move |row| {
            let (slab, offset) = super::split(row, offset_bits);
            let rows = slabs.get(slab).filter(|rows| offset < rows.len())?;
            // SAFETY: a slab is large enough for its `len` rows.
            Some(unsafe { rows.slab.start().add(offset * stride) })
        }
    }
}

#[inline(always)]
fn words(first: NonNull<u32>, count: usize) -> NonNull<[u32]> {
    NonNull::slice_from_raw_parts(first, count)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::super::put_key;
    use super::*;
    use crate::storage::index::BATCH;

    /// Builds an arena that spans several slabs. The key and all floats of row n equal n.
    fn arena(width: usize) -> (Arena, Vec<u32>) {
        let mut arena = Arena::new(width);
        let mut add = |key| {
            let row = arena.push();
            let (header, floats) = arena.row_mut(row);
            header.fill(0);
            put_key(header, key);
            floats.fill(key as f32);
            row
        };
        let rows = (0..BATCH as u64).map(&mut add).collect();
        (arena, rows)
    }

    #[test]
    fn arbitrary_hints_resolve_to_the_correct_rows() {
        let (arena, numbers) = arena(17);
        let gap = (0..)
            .find(|row| !numbers.contains(row))
            .expect("row numbers have a gap after the first slab");
        let mut rows = [numbers[1], numbers[1], gap, arena.end(), NONE, numbers[5]];
        let keys = [1, 2, 3, 100, 255, 999].map(u64::to_le_bytes);
        let (mut batch, absent) = (Batch::<_, BATCH>::new(&arena), RefCell::new(Vec::new()));
        batch.locate_and_prefetch(&rows, 17, |offset| absent.borrow_mut().push(offset));
        assert_eq!(absent.into_inner(), [2, 3, 4]);
        let find = |_: &Arena, key| numbers.get(key as usize).copied();
        assert!(!batch.resolve(Keys::trusted(keys.as_flattened()), &mut rows, find));
        assert_eq!(rows, [numbers[1], numbers[2], numbers[3], numbers[100], numbers[255], NONE]);
        let last: Vec<_> = batch.floats(17).map(|row| row.map(|floats| floats[16])).collect();
        assert_eq!(last, [Some(1.0), Some(2.0), Some(3.0), Some(100.0), Some(255.0), None]);
    }

    #[test]
    fn change_updates_lsn_and_all_floats_but_not_keys() {
        for width in [1, 16, 17, 300] {
            let (mut arena, rows) = arena(width);
            let mut batch = Batch::<_, BATCH>::new(&mut arena);
            batch.locate_and_prefetch(&rows, width, |_| panic!("all rows exist"));
            batch.change(Lsn(7 << 32 | 9), |rows| {
                rows.iter_mut().flat_map(|row| row.iter_mut()).for_each(|float| *float += 0.5);
            });
            for (key, row) in (0..).zip(rows) {
                assert_eq!(arena.header(row), [key, 0, 9, 7]);
                assert_eq!(arena.floats(row), vec![key as f32 + 0.5; width]);
            }
        }
    }

    #[test]
    #[should_panic(expected = "keys must be strictly ascending")]
    fn change_panics_on_a_duplicate_row() {
        let (mut arena, rows) = arena(1);
        let mut batch = Batch::<_, BATCH>::new(&mut arena);
        batch.locate_and_prefetch(&[rows[3], rows[3]], 1, |_| ());
        batch.change(Lsn(1), |_| ());
    }
}
