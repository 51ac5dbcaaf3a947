//! The rows of some keys, whose addresses are worked out once: asking for a row, comparing its key and using it each need the address, which takes more
//! instructions than any of them (docs/measurements.md, "Addresses once").

#![allow(unsafe_code)]

use std::mem::MaybeUninit;
use std::ops::Deref;
use std::ptr::NonNull;

use downpour_core::id::Lsn;
use downpour_core::prefetch::Prefetcher;
use downpour_proto::tensor::Keys;

use super::{Arena, HEADER_WORDS, key_of, put_lsn};
use crate::index::NONE;
use crate::pool::LINE_WORDS;

/// Of a row, how many floats are asked for at most: those of a batch fit into the second cache.
const AHEAD_FLOATS_MAX: usize = 256;

/// A reference to an arena.
///
/// # Safety
/// It always gives the same one, which nobody else changes while it lives.
pub(crate) unsafe trait Borrowed: Deref<Target = Arena> {}

// SAFETY: so are references.
unsafe impl Borrowed for &Arena {}
// SAFETY: as above.
unsafe impl Borrowed for &mut Arena {}

/// At most `N` rows of an arena that is [`Borrowed`]. Making one takes time by `N`, however few they are.
pub(crate) struct Batch<A, const N: usize> {
    arena: A,
    /// Each is the first word of a row of `arena`.
    starts: [Option<NonNull<u32>>; N],
    len: usize,
}

impl<A: Borrowed, const N: usize> Batch<A, N> {
    /// Without rows.
    #[inline(always)]
    pub(crate) fn new(arena: A) -> Self {
        Batch { arena, starts: [None; N], len: 0 }
    }

    /// Makes these its rows. They are guesses, and may be any numbers.
    #[inline(always)]
    pub(crate) fn locate(&mut self, rows: &[u32]) {
        let locate = self.arena.locator();
        self.starts[..rows.len()]
            .iter_mut()
            .zip(rows)
            .for_each(|(start, &row)| *start = locate(row));
        self.len = rows.len();
    }

    /// The same, and asks for the header and the first `floats` of each. `absent` gets the places of those that no row has.
    #[inline(always)]
    pub(crate) fn ask(&mut self, rows: &[u32], floats: usize, absent: impl Fn(usize)) {
        let (locate, stride) = (self.arena.locator(), self.arena.stride());
        let prefetcher = Prefetcher::best();
        // Rows begin at multiples of so many words, which therefore share a line.
        let together = LINE_WORDS.min(1 << stride.trailing_zeros());
        let last = (HEADER_WORDS + floats.min(AHEAD_FLOATS_MAX) - 1) & !(together - 1);
        assert!(rows.len() <= N, "more rows than a batch has");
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

    /// Replaces each row that has another key than that at its place by the one that `find` gives, here and in `rows`. True if every key has a row.
    #[inline(always)]
    pub(crate) fn settle(
        &mut self,
        keys: Keys<'_>,
        rows: &mut [u32],
        find: impl Fn(&Arena, u64) -> Option<u32>,
    ) -> bool {
        let (arena, mut all) = (&*self.arena, true);
        for (at, (start, key)) in self.starts[..self.len].iter_mut().zip(keys.iter()).enumerate() {
            // SAFETY: a row begins with its header, and nobody changes the arena while it is borrowed here.
            let found = start.map(|start| key_of(unsafe { words(start, HEADER_WORDS).as_ref() }));
            if found != Some(key) {
                rows[at] = find(arena, key).unwrap_or(NONE);
                *start = arena.locator()(rows[at]);
                all &= start.is_some();
            }
        }
        all
    }

    /// The first `count` floats of each row; none where there is no row.
    #[inline(always)]
    pub(crate) fn floats(&self, count: usize) -> impl Iterator<Item = Option<&[f32]>> {
        assert!(count <= self.arena.width, "more floats than a row has");
        self.starts[..self.len].iter().map(move |&start| {
            // SAFETY: so many floats follow the header, and nobody changes the arena while `self` is borrowed.
            let floats = unsafe { words(start?.add(HEADER_WORDS), count).as_ref() };
            Some(bytemuck::cast_slice(floats))
        })
    }
}

impl<const N: usize> Batch<&mut Arena, N> {
    /// Gives each row the LSN, and lends the floats of all to `change`.
    ///
    /// # Panics
    /// If a row is missing, or their keys do not rise.
    #[inline(always)]
    pub(crate) fn change<T>(&mut self, lsn: Lsn, change: impl FnOnce(&mut [&mut [f32]]) -> T) -> T {
        // Filling it with empty rows first takes longer than changing ten.
        let mut rows = [const { MaybeUninit::<&mut [f32]>::uninit() }; N];
        let (rows, width, mut before) = (&mut rows[..self.len], self.arena.width, None);
        for (floats, start) in rows.iter_mut().zip(&self.starts) {
            let start = start.expect("a row that changes exists");
            // SAFETY: the arena is borrowed mutably, and no reference to a header outlives its turn.
            let header = unsafe { words(start, HEADER_WORDS).as_mut() };
            let key = key_of(header);
            assert!(before.replace(key) < Some(key), "keys rise");
            put_lsn(header, lsn);
            // SAFETY: so many floats follow the header. Its key is above those of all rows that were lent, so it is none of them.
            let row = unsafe { words(start.add(HEADER_WORDS), width).as_mut() };
            floats.write(bytemuck::cast_slice_mut(row));
        }
        // SAFETY: `starts` is no shorter than `rows`, so each was written.
        change(unsafe { &mut *(std::ptr::from_mut(rows) as *mut [&mut [f32]]) })
    }
}

impl Arena {
    /// Gives the first word of a row; none for a number that no row has.
    #[inline(always)]
    fn locator(&self) -> impl Fn(u32) -> Option<NonNull<u32>> {
        // Copies, which stay in registers while addresses are stored.
        let (slabs, place_bits, stride) = (&self.slabs[..], self.place_bits, self.stride());
        move |row| {
            let (slab, place) = super::split(row, place_bits);
            let rows = slabs.get(slab).filter(|rows| place < rows.len)?;
            // SAFETY: a slab has room for its `len` rows.
            Some(unsafe { rows.slab.start().add(place * stride) })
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
    use crate::index::BATCH;

    /// Rows in several slabs, of which the n-th has the key n and floats of n.
    fn arena(width: usize) -> (Arena, Vec<u32>) {
        let mut arena = Arena::new(width);
        let mut add = |key| {
            let row = arena.push();
            let (header, floats) = arena.row_mut(row);
            put_key(header, key);
            floats.fill(key as f32);
            row
        };
        let rows = (0..BATCH as u64).map(&mut add).collect();
        (arena, rows)
    }

    #[test]
    fn any_guesses_end_as_the_rows_of_their_keys() {
        let (arena, numbers) = arena(17);
        let gap = (0..).find(|row| !numbers.contains(row)).expect("the first slab ends");
        let mut rows = [numbers[1], numbers[1], gap, arena.end(), NONE, numbers[5]];
        let keys = [1, 2, 3, 100, 255, 999].map(u64::to_le_bytes);
        let (mut batch, absent) = (Batch::<_, BATCH>::new(&arena), RefCell::new(Vec::new()));
        batch.ask(&rows, 17, |place| absent.borrow_mut().push(place));
        assert_eq!(absent.into_inner(), [2, 3, 4]);
        let find = |_: &Arena, key| numbers.get(key as usize).copied();
        assert!(!batch.settle(Keys::trusted(keys.as_flattened()), &mut rows, find));
        assert_eq!(rows, [numbers[1], numbers[2], numbers[3], numbers[100], numbers[255], NONE]);
        let last: Vec<_> = batch.floats(17).map(|row| row.map(|floats| floats[16])).collect();
        assert_eq!(last, [Some(1.0), Some(2.0), Some(3.0), Some(100.0), Some(255.0), None]);
    }

    #[test]
    fn a_change_reaches_the_lsn_and_every_float_of_its_rows_and_no_key() {
        for width in [1, 16, 17, 300] {
            let (mut arena, rows) = arena(width);
            let mut batch = Batch::<_, BATCH>::new(&mut arena);
            batch.ask(&rows, width, |_| panic!("all are there"));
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
    #[should_panic(expected = "keys rise")]
    fn no_row_is_lent_twice() {
        let (mut arena, rows) = arena(1);
        let mut batch = Batch::<_, BATCH>::new(&mut arena);
        batch.ask(&[rows[3], rows[3]], 1, |_| ());
        batch.change(Lsn(1), |_| ());
    }
}
