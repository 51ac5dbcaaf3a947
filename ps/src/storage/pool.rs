//! A process-wide pool for the rows and indexes of all tables. It allocates slabs from chunks of
//! one huge page each.
//!
//! A shard's table is often smaller than a huge page (2 MiB) and would not get one by itself. A
//! shared pool gives huge pages to all tables. A dropped slab returns to its chunk, and an empty
//! chunk returns to the OS.
//!
//! The `unsafe` code relies on a [`Slab`] being the unique owner of its words, which are always
//! initialized.

#![allow(unsafe_code)]

mod chunk;

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::collections::{BTreeMap, BTreeSet};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

pub(crate) use chunk::{CHUNK_BYTES, mapped_bytes};
use chunk::{Mapping, PageSize, spare_chunk};

/// Slab size in bytes for the first rows of a table.
pub(crate) const HALF_PAGE_BYTES: usize = PAGE_BYTES / 2;
/// Size in bytes of one memory page and one index page.
pub(crate) const PAGE_BYTES: usize = 4 << 10;
/// Slab size in bytes for tables that have outgrown single pages.
pub(crate) const MEDIUM_BYTES: usize = 32 << 10;
/// Slab size in bytes for large tables.
pub(crate) const LARGE_BYTES: usize = 256 << 10;

/// Number of words in a cache line.
pub(crate) const LINE_WORDS: usize = 16;

/// Number of cache lines in a page.
pub(crate) const PAGE_LINES: usize = PAGE_BYTES / size_of::<Line>();

/// 64 bytes, which is exactly one cache line within a slab.
pub(crate) type Line = [u32; LINE_WORDS];

/// A uniquely owned buffer of `u32` words. Its initial contents are arbitrary: zeros, or data left
/// by the previous owner.
#[derive(Debug)]
// Without padding, a slab and its number of rows take a quarter of a cache line.
#[repr(C, packed(4))]
pub(crate) struct Slab {
    start: NonNull<u32>,
    bytes: u32,
}

// SAFETY: a slab owns its words like a `Box<[u32]>`, and shares nothing with another slab.
unsafe impl Send for Slab {}
// SAFETY: a slab owns its words, and `&Slab` exposes only `&[u32]`.
unsafe impl Sync for Slab {}

impl Slab {
    /// Allocates a slab that is aligned to a cache line, of [`slab_bytes`]`(bytes)` bytes.
    pub(crate) fn new(bytes: usize) -> Slab {
        Slab::allocate(slab_bytes(bytes))
    }

    /// Allocates a slab of exactly `bytes` bytes, which must be less than a page.
    pub(crate) fn small(bytes: usize) -> Slab {
        assert!((1..PAGE_BYTES).contains(&bytes), "a small slab is a part of a page");
        Slab::allocate(bytes)
    }

    fn allocate(bytes: usize) -> Slab {
        let size = u32::try_from(bytes).expect("eight rows take less than 4 GiB");
        Slab { start: allocate(bytes).cast(), bytes: size }
    }

    /// Returns the slab's size, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Returns a pointer to the first word.
    #[inline]
    pub(crate) fn start(&self) -> NonNull<u32> {
        self.start
    }

    /// Returns the slab's contents.
    #[inline]
    pub(crate) fn words(&self) -> &[u32] {
        // SAFETY: `start` points to `bytes` initialized, aligned bytes that `self` owns
        // exclusively.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.bytes() / size_of::<u32>()) }
    }

    /// Returns the slab's contents, mutably.
    #[inline]
    pub(crate) fn words_mut(&mut self) -> &mut [u32] {
        // SAFETY: as in `words`, and `self` is borrowed mutably.
        unsafe {
            std::slice::from_raw_parts_mut(self.start.as_ptr(), self.bytes() / size_of::<u32>())
        }
    }
}

/// A slab of one page.
#[derive(Debug)]
pub(crate) struct Page(NonNull<[Line; PAGE_LINES]>);

// SAFETY: a page owns its lines like a `Box`.
unsafe impl Send for Page {}
// SAFETY: a page owns its lines, and `&Page` exposes only `&[Line]`.
unsafe impl Sync for Page {}

impl Page {
    /// Allocates a zeroed page.
    pub(crate) fn new() -> Page {
        let mut page = Page(allocate(PAGE_BYTES).cast());
        page.lines_mut().as_flattened_mut().fill(0);
        page
    }

    /// Returns the page's contents.
    #[inline(always)]
    pub(crate) fn lines(&self) -> &[Line; PAGE_LINES] {
        // SAFETY: the pointer refers to `PAGE_BYTES` initialized, page-aligned bytes that `self`
        // owns exclusively.
        unsafe { self.0.as_ref() }
    }

    /// Returns the page's contents, mutably.
    #[inline(always)]
    pub(crate) fn lines_mut(&mut self) -> &mut [Line; PAGE_LINES] {
        // SAFETY: as in `lines`, and `self` is borrowed mutably.
        unsafe { self.0.as_mut() }
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // SAFETY: `new` allocated exactly this range, and no reference outlives `self`.
        unsafe { free(self.0.cast(), PAGE_BYTES) };
    }
}

static HEAP_BYTES: AtomicU64 = AtomicU64::new(0);
/// The size of the slots that are [`Slot::Released`].
static RELEASED_BYTES: AtomicU64 = AtomicU64::new(0);
/// Free slots are released once they take `1 / TRIM_DIVISOR` of the memory of their class.
const TRIM_DIVISOR: usize = 16;

/// Returns the memory of all chunks and of the slabs on the heap, in bytes.
pub(crate) fn total_bytes() -> u64 {
    let chunks = mapped_bytes().saturating_sub(RELEASED_BYTES.load(Ordering::Relaxed));
    chunks + HEAP_BYTES.load(Ordering::Relaxed)
}

/// Returns the free slots of partly used chunks to the OS, if there are many. Those chunks lose
/// their huge pages.
///
/// A spill frees slabs of all tables, and leaves a few in every chunk.
pub(crate) fn trim() {
    for class in (0..CLASS_BYTES.len()).map(SizeClass) {
        if class.bytes().is_multiple_of(rustix::param::page_size()) {
            class.pool().lock().trim(class);
        }
    }
}

impl Drop for Slab {
    fn drop(&mut self) {
        // SAFETY: `new` allocated exactly this range, and no reference outlives `self`.
        unsafe { free(self.start.cast(), self.bytes()) };
    }
}

/// AddressSanitizer knows no bounds within mapped memory. In its builds, each slab is a heap
/// allocation instead, so that an overrun or a use after free is reported.
const ON_HEAP: bool = cfg!(any(downpour_asan, fuzzing));

fn is_on_heap(bytes: usize) -> bool {
    ON_HEAP || slab_bytes(bytes) != bytes
}

fn heap_layout(bytes: usize) -> Layout {
    let alignment =
        if slab_bytes(bytes) == bytes { bytes.min(PAGE_BYTES) } else { align_of::<u64>() };
    Layout::from_size_align(bytes, alignment).expect("a slab is a valid layout")
}

/// Allocates initialized memory. `bytes` must be less than a page, or a result of [`slab_bytes`].
fn allocate(bytes: usize) -> NonNull<u8> {
    if is_on_heap(bytes) {
        HEAP_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
        // SAFETY: the layout has a nonzero size.
        let start = unsafe { alloc_zeroed(heap_layout(bytes)) };
        return NonNull::new(start).unwrap_or_else(|| handle_alloc_error(heap_layout(bytes)));
    }
    match SizeClass::for_size(bytes) {
        Some(class) => class.pool().lock().allocate(class),
        None => Mapping::new(bytes, PageSize::Small).into_start(),
    }
}

/// # Safety
/// `start` must come from [`allocate`]`(bytes)`, and its memory must no longer be in use.
unsafe fn free(start: NonNull<u8>, bytes: usize) {
    match SizeClass::for_size(bytes) {
        _ if is_on_heap(bytes) => {
            HEAP_BYTES.fetch_sub(bytes as u64, Ordering::Relaxed);
            // SAFETY: guaranteed by the caller.
            unsafe { dealloc(start.as_ptr(), heap_layout(bytes)) };
        }
        Some(class) => class.pool().lock().free(class, start),
        // SAFETY: guaranteed by the caller.
        None => drop(unsafe { Mapping::from_start(start, bytes) }),
    }
}

/// Rounds `bytes` up to the next size class, or to a multiple of the chunk size if it exceeds them
/// all.
pub(crate) fn slab_bytes(bytes: usize) -> usize {
    SizeClass::for_size(bytes).map_or_else(|| bytes.next_multiple_of(CHUNK_BYTES), SizeClass::bytes)
}

/// The slab size of each class, in bytes.
const CLASS_BYTES: [usize; 7] =
    [256, 512, 1024, HALF_PAGE_BYTES, PAGE_BYTES, MEDIUM_BYTES, LARGE_BYTES];

static POOLS: [Mutex<Pool>; CLASS_BYTES.len()] = [const { Mutex::new(Pool::new()) }; _];

/// A position in [`CLASS_BYTES`].
#[derive(Clone, Copy, Debug)]
struct SizeClass(usize);

impl SizeClass {
    /// Returns the smallest class that holds `bytes`.
    fn for_size(bytes: usize) -> Option<SizeClass> {
        CLASS_BYTES.iter().position(|&class| bytes <= class).map(SizeClass)
    }

    fn bytes(self) -> usize {
        CLASS_BYTES[self.0]
    }

    /// Returns the size and alignment of the class's chunks. Tables outgrow the smallest
    /// classes, so those take single pages, which other classes can use afterward.
    fn chunk_bytes(self) -> usize {
        if self.bytes() < HALF_PAGE_BYTES { PAGE_BYTES } else { CHUNK_BYTES }
    }

    fn pool(self) -> &'static Mutex<Pool> {
        &POOLS[self.0]
    }
}

/// The chunks that hold the slabs of one size class.
struct Pool {
    /// All chunks, by address.
    chunks: BTreeMap<usize, Chunk>,
    /// Addresses of the chunks that have a free slot.
    vacant: BTreeSet<usize>,
}

struct Chunk {
    memory: ChunkMemory,
    slots: Vec<Slot>,
    /// The numbers of taken and of released slots.
    count: usize,
    released: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slot {
    Taken,
    Free,
    /// Free, and without memory until it is written again.
    Released,
}

enum ChunkMemory {
    Mapping(Mapping),
    Page(Slab),
}

impl Chunk {
    fn new(class: SizeClass) -> Self {
        let memory = match class.chunk_bytes() {
            PAGE_BYTES => ChunkMemory::Page(Slab::new(PAGE_BYTES)),
            _ => ChunkMemory::Mapping(spare_chunk()),
        };
        let slots = vec![Slot::Free; class.chunk_bytes() / class.bytes()];
        Chunk { memory, slots, count: 0, released: 0 }
    }

    fn free_slots(&self) -> usize {
        self.slots.len() - self.count - self.released
    }

    fn release_free_slots(&mut self, class: SizeClass) {
        let ChunkMemory::Mapping(mapping) = &self.memory else { return };
        let mut offset = 0;
        for slots in self.slots.chunk_by_mut(|slot, next| slot == next) {
            let bytes = slots.len() * class.bytes();
            if slots[0] == Slot::Free {
                // SAFETY: no slab owns these slots, and their size is a multiple of the page size.
                unsafe { mapping.release(offset, bytes) };
                slots.fill(Slot::Released);
                self.released += slots.len();
                RELEASED_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
            }
            offset += bytes;
        }
    }

    fn start(&self) -> NonNull<u8> {
        match &self.memory {
            ChunkMemory::Mapping(mapping) => mapping.start(),
            ChunkMemory::Page(page) => page.start().cast(),
        }
    }
}

impl Pool {
    const fn new() -> Self {
        Pool { chunks: BTreeMap::new(), vacant: BTreeSet::new() }
    }

    /// Allocates a slab from the lowest-addressed chunk with a free slot, so that the other chunks
    /// can drain.
    fn allocate(&mut self, class: SizeClass) -> NonNull<u8> {
        let address = self.vacant.first().copied().unwrap_or_else(|| {
            let chunk = Chunk::new(class);
            let address = chunk.start().addr().get();
            self.chunks.insert(address, chunk);
            self.vacant.insert(address);
            address
        });
        let chunk = self.chunks.get_mut(&address).expect("a vacant chunk exists");
        let slot = chunk.slots.iter().position(|&slot| slot != Slot::Taken);
        let slot = slot.expect("a vacant chunk has a free slot");
        if std::mem::replace(&mut chunk.slots[slot], Slot::Taken) == Slot::Released {
            chunk.released -= 1;
            RELEASED_BYTES.fetch_sub(class.bytes() as u64, Ordering::Relaxed);
        }
        chunk.count += 1;
        if chunk.count == chunk.slots.len() {
            self.vacant.remove(&address);
        }
        // SAFETY: the slot ends inside the chunk.
        unsafe { chunk.start().add(slot * class.bytes()) }
    }

    fn free(&mut self, class: SizeClass, start: NonNull<u8>) {
        let at = start.addr().get();
        let address = at & !(class.chunk_bytes() - 1);
        let chunk = self.chunks.get_mut(&address).expect("a slab lies in a chunk of its pool");
        let old = std::mem::replace(&mut chunk.slots[(at - address) / class.bytes()], Slot::Free);
        debug_assert_eq!(old, Slot::Taken, "a slab is freed only once");
        chunk.count -= 1;
        if chunk.count == 0 {
            RELEASED_BYTES.fetch_sub((chunk.released * class.bytes()) as u64, Ordering::Relaxed);
            self.chunks.remove(&address);
            self.vacant.remove(&address);
        } else {
            self.vacant.insert(address);
        }
    }

    fn trim(&mut self, class: SizeClass) {
        let free: usize = self.vacant.iter().map(|address| self.chunks[address].free_slots()).sum();
        // New slabs soon fill one chunk's worth.
        let kept_chunks = 1 + self.chunks.len() / TRIM_DIVISOR;
        if free * class.bytes() > kept_chunks * class.chunk_bytes() {
            for address in &self.vacant {
                let chunk = self.chunks.get_mut(address).expect("a vacant chunk exists");
                chunk.release_free_slots(class);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(not(miri))]
    fn trimming_releases_only_free_slots() {
        let class = SizeClass::for_size(LARGE_BYTES).expect("a class");
        let mut pool = Pool::new();
        let slabs = Vec::from_iter((0..32).map(|_| pool.allocate(class)));
        let (kept, freed): (Vec<_>, Vec<_>) = slabs.chunks(2).map(|two| (two[0], two[1])).unzip();
        // SAFETY: this test owns the slots.
        slabs.iter().for_each(|slab| unsafe { slab.write_bytes(7, LARGE_BYTES) });
        freed.iter().for_each(|&slab| pool.free(class, slab));
        pool.trim(class);
        assert_eq!(pool.chunks.values().map(|chunk| chunk.released).sum::<usize>(), freed.len());
        let reused = pool.allocate(class);
        assert!(freed.contains(&reused));
        pool.free(class, reused);
        for slab in kept {
            // SAFETY: both ends are in a slot that this test owns.
            assert_eq!(unsafe { [slab.read(), slab.add(LARGE_BYTES - 1).read()] }, [7, 7]);
            pool.free(class, slab);
        }
        assert!(pool.chunks.is_empty());
    }

    #[test]
    fn slabs_do_not_overlap_and_keep_their_contents() {
        let sizes = [1, PAGE_BYTES, PAGE_BYTES + 1, MEDIUM_BYTES + 1, LARGE_BYTES + 1];
        let mut slabs: Vec<Slab> =
            sizes.iter().cycle().take(40).map(|&bytes| Slab::new(bytes)).collect();
        for (mark, slab) in slabs.iter_mut().enumerate() {
            let words = slab.words_mut();
            *words.first_mut().expect("not empty") = mark as u32;
            *words.last_mut().expect("not empty") = mark as u32;
        }
        // Free every other slab and reuse the slots.
        let mut mark = 0;
        slabs.retain(|_| {
            mark += 1;
            mark % 2 == 0
        });
        slabs.extend((0..20).map(|_| {
            let mut slab = Slab::new(PAGE_BYTES);
            slab.words_mut().fill(99);
            slab
        }));
        for (at, slab) in slabs.iter().enumerate() {
            let expected = if at < 20 { 2 * at as u32 + 1 } else { 99 };
            assert_eq!(
                (slab.words().first(), slab.words().last()),
                (Some(&expected), Some(&expected))
            );
            assert!(slab.start.addr().get().is_multiple_of(slab.bytes().min(PAGE_BYTES)));
        }
    }

    #[test]
    fn slab_size_is_rounded_up_to_its_class() {
        for (bytes, expected) in [
            (1, 256),
            (HALF_PAGE_BYTES + 1, PAGE_BYTES),
            (PAGE_BYTES, PAGE_BYTES),
            (PAGE_BYTES + 1, MEDIUM_BYTES),
            (LARGE_BYTES, LARGE_BYTES),
            (LARGE_BYTES + 1, CHUNK_BYTES),
            (CHUNK_BYTES + 1, 2 * CHUNK_BYTES),
        ] {
            assert_eq!(Slab::new(bytes).bytes(), expected, "{bytes}");
        }
    }

    #[test]
    fn pool_adds_chunks_when_full_and_releases_empty_ones() {
        let mut pool = Pool::new();
        let class = SizeClass::for_size(LARGE_BYTES).unwrap();
        let slots = CHUNK_BYTES / LARGE_BYTES;
        let taken: Vec<_> = (0..=slots).map(|_| pool.allocate(class)).collect();
        assert_eq!((pool.chunks.len(), pool.vacant.len()), (2, 1));
        for start in taken {
            pool.free(class, start);
        }
        assert_eq!((pool.chunks.len(), pool.vacant.len()), (0, 0));
    }
}
