//! Rows of one width that never move.

mod batch;

use downpour_core::id::Lsn;
use downpour_core::prefetch::{Prefetcher, prefetch, prefetch_near};

pub(crate) use batch::{Batch, Borrowed};

use crate::pool::{self, LARGE_BYTES, MEDIUM_BYTES, PAGE_BYTES, Slab};

/// Words of a row's header: key and LSN, low word first.
pub(crate) const HEADER_WORDS: usize = 4;

const WORD_BYTES: usize = size_of::<u32>();

/// Rows with a header and a fixed number of floats each, in slabs that grow with the table: growing copies nothing.
///
/// A row's floats follow its header, so both lie in one page of memory: on a virtual machine finding a page takes longer than reading from it. The number of a
/// row names its slab and its place there; numbers rise with age, but not one by one.
#[derive(Debug)]
pub(crate) struct Arena {
    width: usize,
    slabs: Vec<Rows>,
    /// Low bits of a row's number: its place in its slab.
    place_bits: u32,
    len: usize,
}

/// A slab of rows.
#[derive(Debug)]
struct Rows {
    slab: Slab,
    len: usize,
    capacity: usize,
}

impl Arena {
    /// For rows of `width` floats.
    pub(crate) fn new(width: usize) -> Self {
        let capacity = capacity(slab_bytes(usize::MAX, width), width);
        Arena { width, slabs: Vec::new(), place_bits: capacity.next_power_of_two().ilog2(), len: 0 }
    }

    /// Floats of a row.
    pub(crate) fn width(&self) -> usize {
        self.width
    }

    /// Bytes of a row with its header.
    pub(crate) fn row_bytes(&self) -> usize {
        self.stride() * WORD_BYTES
    }

    /// Rows so far.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Bytes of the slabs so far.
    pub(crate) fn bytes(&self) -> usize {
        self.slabs.iter().map(|rows| rows.slab.bytes()).sum()
    }

    /// Adds a row and returns its number. What it holds is arbitrary.
    ///
    /// # Panics
    /// When the numbers are used up: at about 2^32 rows.
    pub(crate) fn push(&mut self) -> u32 {
        if self.slabs.last().is_none_or(|rows| rows.len == rows.capacity) {
            let slab = Slab::new(slab_bytes(self.slabs.len(), self.width));
            let capacity = capacity(slab.bytes(), self.width);
            self.slabs.push(Rows { slab, len: 0, capacity });
        }
        let last = self.slabs.len() - 1;
        let rows = &mut self.slabs[last];
        let row = last << self.place_bits | rows.len;
        rows.len += 1;
        self.len += 1;
        // The highest number is left out: an index uses it for "none".
        u32::try_from(row)
            .ok()
            .filter(|&row| row < u32::MAX)
            .expect("a shard's table has fewer rows")
    }

    /// Numbers of all rows, by age.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u32> + '_ {
        self.numbers_from(0)
    }

    /// Numbers of the rows from this one on, by age.
    pub(crate) fn numbers_from(&self, first: u32) -> impl Iterator<Item = u32> + '_ {
        let (first_slab, first_place) = split(first, self.place_bits);
        let slabs = self.slabs.iter().enumerate().skip(first_slab);
        let places = slabs.flat_map(move |(slab, rows)| {
            let first = if slab == first_slab { first_place } else { 0 };
            (first..rows.len).map(move |place| (slab, place))
        });
        places.map(|(slab, place)| (slab << self.place_bits | place) as u32)
    }

    /// A number above those of all rows, and not above that of the next one.
    pub(crate) fn end(&self) -> u32 {
        let last = self.slabs.len().saturating_sub(1);
        let len = self.slabs.last().map_or(0, |rows| rows.len);
        ((last << self.place_bits) + len) as u32
    }

    /// The key of a row.
    #[inline]
    pub(crate) fn key(&self, row: u32) -> u64 {
        key_of(self.header(row))
    }

    /// The header of a row.
    #[inline]
    pub(crate) fn header(&self, row: u32) -> &[u32] {
        &self.words(row)[..HEADER_WORDS]
    }

    /// The floats of a row.
    #[inline]
    pub(crate) fn floats(&self, row: u32) -> &[f32] {
        bytemuck::cast_slice(&self.words(row)[HEADER_WORDS..])
    }

    /// Header and floats of a row, to change them.
    #[inline]
    pub(crate) fn row_mut(&mut self, row: u32) -> (&mut [u32], &mut [f32]) {
        let ((slab, place), stride) = (split(row, self.place_bits), self.stride());
        let words = &mut self.slabs[slab].slab.words_mut()[place * stride..][..stride];
        let (header, floats) = words.split_at_mut(HEADER_WORDS);
        (header, bytemuck::cast_slice_mut(floats))
    }

    /// Asks for the header of a row.
    #[inline]
    pub(crate) fn prefetch_header(&self, row: u32) {
        prefetch(self.header(row).as_ptr());
    }

    /// Asks for the header and the first `floats` of a row.
    #[inline(always)]
    pub(crate) fn prefetch_row(&self, row: u32, floats: usize) {
        Prefetcher::best().range(self.words(row).as_ptr(), HEADER_WORDS + floats);
    }

    /// Asks for the memory of so many new rows, as far as there is a slab for them.
    #[inline]
    pub(crate) fn prefetch_new(&self, count: usize) {
        if let Some(Rows { slab, len, capacity }) = self.slabs.last().filter(|_| count > 0) {
            let free = &slab.words()[len * self.stride()..];
            Prefetcher::best().range(free.as_ptr(), count.min(capacity - len) * self.stride());
        }
    }

    /// Asks for what tells where a row is; for a number that no row has, where a new one would be.
    #[inline(always)]
    pub(crate) fn prefetch_slab(&self, row: u32) {
        let (slab, _) = split(row, self.place_bits);
        prefetch_near(
            self.slabs.as_ptr().wrapping_add(slab.min(self.slabs.len().saturating_sub(1))),
        );
    }

    #[inline]
    fn words(&self, row: u32) -> &[u32] {
        let (slab, place) = split(row, self.place_bits);
        &self.slabs[slab].slab.words()[place * self.stride()..][..self.stride()]
    }

    /// Words of a row with its header.
    #[inline]
    fn stride(&self) -> usize {
        HEADER_WORDS + self.width
    }
}

/// Slab of a row, and its place there.
#[inline]
fn split(row: u32, place_bits: u32) -> (usize, usize) {
    let row = row as usize;
    (row >> place_bits, row & ((1 << place_bits) - 1))
}

#[inline]
fn key_of(header: &[u32]) -> u64 {
    u64::from(header[0]) | u64::from(header[1]) << 32
}

/// Writes a key into a header.
pub(crate) fn put_key(header: &mut [u32], key: u64) {
    put_u64(header, key);
}

/// Writes an LSN into a header.
#[inline]
pub(crate) fn put_lsn(header: &mut [u32], lsn: Lsn) {
    put_u64(&mut header[2..], lsn.0);
}

#[inline]
fn put_u64(words: &mut [u32], value: u64) {
    words[..2].copy_from_slice(&[value as u32, (value >> 32) as u32]);
}

/// Bytes of slab number `at` for rows of `width` floats: eight pages, then as much again in each of some medium ones, then large ones. Rows that are
/// large themselves come by eight or more, so that little of a slab is left over.
fn slab_bytes(at: usize, width: usize) -> usize {
    let row = (HEADER_WORDS + width) * WORD_BYTES;
    let bytes = match at {
        0..8 => PAGE_BYTES,
        8..15 => MEDIUM_BYTES,
        _ => LARGE_BYTES,
    };
    pool::slab_bytes(bytes.max(8 * row))
}

/// Rows of `width` floats that fit into a slab.
fn capacity(bytes: usize, width: usize) -> usize {
    bytes / WORD_BYTES / (HEADER_WORDS + width)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_keep_what_was_written_while_the_arena_grows() {
        for (width, count) in [(1, 100_000), (16, 20_000), (17, 20_000), (5000, 100), (100_000, 20)]
        {
            let mut arena = Arena::new(width);
            let numbers: Vec<u32> = (0..count)
                .map(|mark| {
                    let row = arena.push();
                    let (header, floats) = arena.row_mut(row);
                    header.fill(mark);
                    floats.fill(mark as f32);
                    row
                })
                .collect();
            assert!(numbers.is_sorted_by(|a, b| a < b));
            assert!(arena.numbers().eq(numbers.iter().copied()));
            assert_eq!(arena.len(), numbers.len());
            for (row, mark) in numbers.into_iter().zip(0..) {
                assert!(arena.header(row).iter().all(|&word| word == mark));
                assert!(arena.floats(row).iter().all(|&float| float == mark as f32));
                assert_eq!(arena.floats(row).len(), width);
            }
        }
    }

    #[test]
    fn the_floats_of_a_row_follow_its_header() {
        let mut arena = Arena::new(16);
        for _ in 0..20_000 {
            let row = arena.push();
            assert_eq!(arena.header(row).as_ptr_range().end, arena.floats(row).as_ptr().cast());
        }
    }

    #[test]
    fn a_small_table_costs_pages_and_a_large_one_little_beside_its_rows() {
        let mut arena = Arena::new(16);
        arena.push();
        assert_eq!(arena.bytes(), PAGE_BYTES);
        while arena.len() < 100_000 {
            arena.push();
        }
        let rows = 100_000 * (HEADER_WORDS + 16) * WORD_BYTES;
        assert!(arena.bytes() < rows + LARGE_BYTES + rows / 100, "{}", arena.bytes());
    }
}
