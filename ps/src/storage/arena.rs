//! An arena of fixed-width rows without gaps.

use downpour_core::id::RowStamp;
use downpour_core::simd::prefetch::prefetch;

use crate::storage::pool::{self, HALF_PAGE_BYTES, LARGE_BYTES, MEDIUM_BYTES, PAGE_BYTES, Slab};

/// Number of words in a row header: the key and the [`RowStamp`], each with the low word first.
pub(crate) const HEADER_WORDS: usize = 4;

const WORD_BYTES: usize = size_of::<u32>();
/// Maximum number of floats prefetched per row. The hardware prefetcher follows a longer one.
const PREFETCH_FLOATS_MAX: usize = 256;
/// The number of slabs of half a page that come first. With hundreds of tables, each has only a few
/// pages on a shard, and the unused part of a whole one would add a tenth.
const HALF_PAGES: usize = 12;
/// The numbers of single pages and of medium slabs that precede the large ones. A new medium or
/// large slab thus adds less than half to the memory of a table.
const SLAB_COUNTS: (usize, usize) = (26, 16);
/// The same for an arena with [small slabs](Arena::has_small_slabs).
const SMALL_SLAB_COUNTS: (usize, usize) = (250, 224);

/// Stores rows, each a header and a fixed number of floats, in slabs. Growing adds a slab, and
/// copies rows only while they take less than a page.
///
/// A row's floats directly follow its header so that both share a memory page, because on a virtual
/// machine a TLB miss costs more than the read itself. A row number encodes the slab and the offset
/// within it. Numbers increase in allocation order but are not contiguous.
#[derive(Debug)]
pub(crate) struct Arena {
    width: usize,
    /// None of them is empty.
    slabs: Vec<RowSlab>,
    /// The slab that was emptied last. A table at its budget would otherwise free and allocate one
    /// over and over.
    spare: Option<Slab>,
    /// Every report needs this of every table on every shard, and `slabs` would be a cache miss.
    bytes: usize,
    /// Number of low bits of a row number that hold the offset within the slab.
    offset_bits: u32,
    len: usize,
    /// Whether slabs grow more slowly, so that the unused part of the last one fits into a budget.
    pub(crate) has_small_slabs: bool,
}

/// A slab of rows.
#[derive(Debug)]
struct RowSlab {
    slab: Slab,
    len: u32,
}

impl RowSlab {
    #[inline(always)]
    fn len(&self) -> usize {
        self.len as usize
    }
}

impl Arena {
    /// Creates an arena for rows of `width` floats.
    pub(crate) fn new(width: usize) -> Self {
        let capacity = capacity(slab_bytes(usize::MAX, SLAB_COUNTS, width), width);
        Arena {
            width,
            slabs: Vec::new(),
            spare: None,
            bytes: 0,
            offset_bits: capacity.next_power_of_two().ilog2(),
            len: 0,
            has_small_slabs: false,
        }
    }

    /// Returns the number of floats per row.
    pub(crate) fn width(&self) -> usize {
        self.width
    }

    /// Returns the size of a row including its header, in bytes.
    pub(crate) fn row_bytes(&self) -> usize {
        self.stride() * WORD_BYTES
    }

    /// Returns the number of rows.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the total size of the slabs, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a row with arbitrary contents and returns its number.
    ///
    /// # Panics
    /// Panics when the row numbers are exhausted, at about 2^31 rows.
    pub(crate) fn push(&mut self) -> u32 {
        let row_bytes = self.row_bytes();
        // A new slab may have room for no more rows than the small one that it replaces.
        while self.slabs.last().is_none_or(|rows| (rows.len() + 1) * row_bytes > rows.slab.bytes())
        {
            self.grow();
        }
        let last = self.slabs.len() - 1;
        let rows = &mut self.slabs[last];
        let row = last << self.offset_bits | rows.len();
        rows.len += 1;
        self.len += 1;
        // The index uses the highest bit for cold rows, and the highest number for "none".
        u32::try_from(row)
            .ok()
            .filter(|&row| row < u32::MAX / 2)
            .expect("a table has fewer than 2^31 rows per shard")
    }

    #[inline(never)]
    fn grow(&mut self) {
        let small_bytes_max = slab_bytes(0, SLAB_COUNTS, self.width).min(PAGE_BYTES) - 1;
        let outgrown = self.slabs.pop_if(|rows| rows.slab.bytes() <= small_bytes_max);
        let small_bytes = (self.len + 1 + self.len / 4) * self.row_bytes();
        let counts = if self.has_small_slabs { SMALL_SLAB_COUNTS } else { SLAB_COUNTS };
        self.bytes -= self.spare.as_ref().map_or(0, Slab::bytes);
        let mut slab = match self.spare.take() {
            Some(spare) => spare,
            None if self.slabs.is_empty() && small_bytes <= small_bytes_max => {
                Slab::small(small_bytes)
            }
            None => Slab::new(slab_bytes(self.slabs.len(), counts, self.width)),
        };
        self.bytes += slab.bytes();
        let mut len = 0;
        if let Some(rows) = outgrown {
            self.bytes -= rows.slab.bytes();
            slab.words_mut()[..rows.slab.words().len()].copy_from_slice(rows.slab.words());
            len = rows.len;
        }
        if self.slabs.is_empty() {
            self.slabs.reserve_exact(1);
        }
        self.slabs.push(RowSlab { slab, len });
    }

    /// Removes a row by moving the last row to its place.
    pub(crate) fn swap_remove(&mut self, row: u32) {
        let (stride, (slab, offset)) = (self.stride(), split(row, self.offset_bits));
        let (last, others) = self.slabs.split_last_mut().expect("the arena has the row");
        last.len -= 1;
        let moved = last.len() * stride..(last.len() + 1) * stride;
        match others.get_mut(slab) {
            Some(rows) => rows.slab.words_mut()[offset * stride..][..stride]
                .copy_from_slice(&last.slab.words()[moved]),
            None => last.slab.words_mut().copy_within(moved, offset * stride),
        }
        self.len -= 1;
        if let Some(empty) = self.slabs.pop_if(|last| last.len == 0) {
            self.bytes -= self.spare.replace(empty.slab).map_or(0, |dropped| dropped.bytes());
        }
    }

    /// Calls `each` with every whole row in allocation order, and frees each slab after its rows.
    pub(crate) fn drain(self, mut each: impl FnMut(&[u32])) {
        let stride = self.stride();
        for rows in self.slabs {
            rows.slab.words().chunks_exact(stride).take(rows.len()).for_each(&mut each);
        }
    }

    /// Returns the spare slab to the pool, where it could keep a whole chunk from being freed.
    pub(crate) fn free_spare(&mut self) {
        self.bytes -= self.spare.take().map_or(0, |spare| spare.bytes());
    }

    /// Iterates over all row numbers in allocation order.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u32> + '_ {
        self.numbers_from(0)
    }

    /// Iterates over the row numbers from `first` onward, in allocation order.
    pub(crate) fn numbers_from(&self, first: u32) -> impl Iterator<Item = u32> + '_ {
        let (first_slab, first_offset) = split(first, self.offset_bits);
        let slabs = self.slabs.iter().enumerate().skip(first_slab);
        let offsets = slabs.flat_map(move |(slab, rows)| {
            let first = if slab == first_slab { first_offset } else { 0 };
            (first..rows.len()).map(move |offset| (slab, offset))
        });
        offsets.map(|(slab, offset)| (slab << self.offset_bits | offset) as u32)
    }

    /// Returns a number greater than every existing row number and no greater than the next one.
    pub(crate) fn end(&self) -> u32 {
        let last = self.slabs.len().saturating_sub(1);
        let len = self.slabs.last().map_or(0, RowSlab::len);
        ((last << self.offset_bits) + len) as u32
    }

    /// Returns the key of a row.
    #[inline]
    pub(crate) fn key(&self, row: u32) -> u64 {
        key_of(self.header(row))
    }

    /// Returns the header of a row.
    #[inline]
    pub(crate) fn header(&self, row: u32) -> &[u32] {
        &self.words(row)[..HEADER_WORDS]
    }

    /// Returns the floats of a row.
    #[inline]
    pub(crate) fn floats(&self, row: u32) -> &[f32] {
        bytemuck::cast_slice(&self.words(row)[HEADER_WORDS..])
    }

    /// Returns the header and the floats of a row, mutably.
    #[inline]
    pub(crate) fn row_mut(&mut self, row: u32) -> (&mut [u32], &mut [f32]) {
        let (header, floats) = self.words_mut(row).split_at_mut(HEADER_WORDS);
        (header, bytemuck::cast_slice_mut(floats))
    }

    /// Prefetches the header of a row.
    #[inline]
    pub(crate) fn prefetch_header(&self, row: u32) {
        prefetch(self.header(row).as_ptr());
    }

    /// Returns the memory of the header and the first `floats` floats of a row, for a prefetch. If
    /// there is no such row, it is that of the next new one.
    #[inline(always)]
    pub(crate) fn extent(&self, row: u32, floats: usize) -> *const [u32] {
        let (slab, offset) = split(row, self.offset_bits);
        let Some(rows) = self.slabs.get(slab.min(self.slabs.len().wrapping_sub(1))) else {
            return &[];
        };
        let start = rows.slab.start().as_ptr().wrapping_add(offset.min(rows.len()) * self.stride());
        std::ptr::slice_from_raw_parts(start, HEADER_WORDS + floats.min(PREFETCH_FLOATS_MAX))
    }

    /// Prefetches what locates a row, whose number need not be valid.
    #[inline(always)]
    pub(crate) fn prefetch_slab(&self, row: u32) {
        if let Some(rows) = self.slabs.get(split(row, self.offset_bits).0) {
            prefetch(rows);
        }
    }

    /// Returns the floats of `row` if it is the row of `key`. The number need not be valid.
    #[inline(always)]
    pub(crate) fn floats_if(&self, row: u32, key: u64) -> Option<&[f32]> {
        let (slab, offset) = split(row, self.offset_bits);
        let rows = self.slabs.get(slab).filter(|rows| offset < rows.len())?;
        let words = &rows.slab.words()[offset * self.stride()..][..self.stride()];
        (key_of(words) == key).then(|| bytemuck::cast_slice(&words[HEADER_WORDS..]))
    }

    /// Returns the index of a row's slab, and its offset there.
    #[inline]
    pub(crate) fn slab_and_offset(&self, row: u32) -> (usize, usize) {
        split(row, self.offset_bits)
    }

    /// Returns a whole row, mutably.
    #[inline]
    pub(crate) fn words_mut(&mut self, row: u32) -> &mut [u32] {
        let (slab, offset) = split(row, self.offset_bits);
        let stride = self.stride();
        &mut self.slabs[slab].slab.words_mut()[offset * stride..][..stride]
    }

    /// Returns a whole row: its header and its floats.
    #[inline]
    pub(crate) fn words(&self, row: u32) -> &[u32] {
        let (slab, offset) = split(row, self.offset_bits);
        &self.slabs[slab].slab.words()[offset * self.stride()..][..self.stride()]
    }

    /// Returns the size of a row including its header, in words.
    #[inline]
    fn stride(&self) -> usize {
        HEADER_WORDS + self.width
    }
}

/// Splits a row number into its slab index and its offset within the slab.
#[inline]
fn split(row: u32, offset_bits: u32) -> (usize, usize) {
    let row = row as usize;
    (row >> offset_bits, row & ((1 << offset_bits) - 1))
}

#[inline]
pub(crate) fn key_of(header: &[u32]) -> u64 {
    u64::from(header[0]) | u64::from(header[1]) << 32
}

/// Writes a key into a header.
pub(crate) fn put_key(header: &mut [u32], key: u64) {
    put_u64(header, key);
}

#[inline]
pub(crate) fn stamp_of(header: &[u32]) -> RowStamp {
    RowStamp(u64::from(header[2]) | u64::from(header[3]) << 32)
}

#[inline]
pub(crate) fn put_stamp(header: &mut [u32], stamp: RowStamp) {
    put_u64(&mut header[2..], stamp.0);
}

#[inline]
fn put_u64(words: &mut [u32], value: u64) {
    words[..2].copy_from_slice(&[value as u32, (value >> 32) as u32]);
}

/// Returns the size in bytes of slab number `at` for rows of `width` floats. A slab always holds
/// at least eight rows, so that wide rows waste little space.
fn slab_bytes(at: usize, (pages, medium): (usize, usize), width: usize) -> usize {
    let row = (HEADER_WORDS + width) * WORD_BYTES;
    let bytes = match at {
        _ if at < HALF_PAGES => HALF_PAGE_BYTES,
        _ if at < HALF_PAGES + pages => PAGE_BYTES,
        _ if at < HALF_PAGES + pages + medium => MEDIUM_BYTES,
        _ => LARGE_BYTES,
    };
    pool::slab_bytes(bytes.max(8 * row))
}

/// Returns how many rows of `width` floats fit into a slab of `bytes`.
fn capacity(bytes: usize, width: usize) -> usize {
    bytes / WORD_BYTES / (HEADER_WORDS + width)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_keep_their_contents_as_the_arena_grows() {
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
    fn memory_overhead_is_low_for_small_and_large_tables() {
        let mut arena = Arena::new(16);
        arena.push();
        assert_eq!(arena.bytes(), (HEADER_WORDS + 16) * WORD_BYTES);
        while arena.len() < 100_000 {
            arena.push();
            let used = arena.len() * arena.row_bytes();
            assert!(arena.bytes() <= used + used / 2 + PAGE_BYTES, "{} rows", arena.len());
        }
        let rows = 100_000 * (HEADER_WORDS + 16) * WORD_BYTES;
        assert!(arena.bytes() < rows + LARGE_BYTES + rows / 100, "{}", arena.bytes());
    }
}
