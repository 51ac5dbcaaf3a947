//! Allocates memory from the OS in chunks of one huge page.
//!
//! The kernel takes milliseconds, sometimes tens of them, to find and zero a huge page.
//! Background threads keep a few spare chunks ready so that pushes do not wait for that. When
//! growth outpaces the threads, chunks get small pages that fault in one by one, and the threads
//! later collapse them into huge pages.
// tidy: not simulated: the threads only preallocate memory, which has no observable effect.

use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::PAGE_BYTES;

/// Size and alignment of a chunk, in bytes.
pub(crate) const CHUNK_BYTES: usize = 2 << 20;

/// One spare chunk is kept per this many mapped chunks, within the bounds below.
const CHUNKS_PER_SPARE: u64 = 16;
const SPARES_MIN: u64 = 4;
const SPARES_MAX: u64 = 16;
/// One thread prepares spare chunks per this many cores, up to `SPARES_MIN` threads.
const CORES_PER_THREAD: usize = 4;
/// After a burst of this many spare chunks, a thread pauses between chunks. Otherwise, a server
/// that grows for a long time waits for memory on every core.
const SPARE_BURST: u32 = 128;
const SPARE_PAUSE: Duration = Duration::from_millis(5);

/// Returns the bytes currently mapped for all chunks and large slabs of the process.
pub(crate) fn mapped_bytes() -> u64 {
    MAPPED.load(Ordering::Relaxed)
}

static MAPPED: AtomicU64 = AtomicU64::new(0);

/// Spare chunks whose pages are already faulted in.
static SPARES: Spares = Spares::new();

/// Returns a spare huge-page chunk if one is ready, and otherwise maps a chunk of small pages.
pub(super) fn spare_chunk() -> Mapping {
    SPARES.take()
}

struct Spares {
    state: Mutex<SpareState>,
    taken: Condvar,
}

struct SpareState {
    ready: Vec<Mapping>,
    /// The number of chunks that threads are about to add to `ready`.
    preparing: usize,
    /// Addresses of the chunks that were mapped with small pages. Some may have been unmapped
    /// since.
    small: Vec<usize>,
    /// True once the refill threads have been spawned.
    started: bool,
}

impl Spares {
    const fn new() -> Self {
        let state =
            SpareState { ready: Vec::new(), preparing: 0, small: Vec::new(), started: false };
        Spares { state: Mutex::new(state), taken: Condvar::new() }
    }

    fn take(&'static self) -> Mapping {
        let mut state = self.state.lock();
        if !state.started && !cfg!(miri) {
            state.started = true;
            let threads = downpour_threads::cores() / CORES_PER_THREAD;
            for _ in 0..threads.clamp(1, SPARES_MIN as usize) {
                // If no thread can start, there are no spares and growth just pauses longer.
                let _ = thread::Builder::new().name("spare chunks".into()).spawn(|| self.refill());
            }
        }
        let chunk = state.ready.pop().unwrap_or_else(|| {
            let chunk = Mapping::new(CHUNK_BYTES, PageSize::Small);
            state.small.push(chunk.start.addr().get());
            chunk
        });
        drop(state);
        self.taken.notify_one();
        chunk
    }

    fn refill(&self) {
        let mut burst = SPARE_BURST;
        let mut state = self.state.lock();
        loop {
            let chunks = mapped_bytes() / CHUNK_BYTES as u64;
            let wanted = (chunks / CHUNKS_PER_SPARE).clamp(SPARES_MIN, SPARES_MAX);
            let has_enough = (state.ready.len() + state.preparing) as u64 >= wanted;
            if has_enough && state.small.is_empty() {
                let since = Instant::now();
                self.taken.wait(&mut state);
                let earned = since.elapsed().as_millis() / SPARE_PAUSE.as_millis();
                burst = burst.saturating_add(earned as u32).min(SPARE_BURST);
                continue;
            }
            let small = if has_enough { state.small.pop() } else { None };
            let preparing = usize::from(small.is_none());
            state.preparing += preparing;
            drop(state);
            let spare = match small {
                Some(chunk) => {
                    sys::make_huge(chunk);
                    None
                }
                None => Mapping::try_new(CHUNK_BYTES, PageSize::Huge).map(Mapping::prefaulted),
            };
            if small.is_some() || burst == 0 {
                thread::sleep(SPARE_PAUSE);
            } else {
                burst -= 1;
            }
            state = self.state.lock();
            state.preparing -= preparing;
            state.ready.extend(spare);
        }
    }
}

/// The page size of a mapping. Huge pages are slower to allocate and faster to access.
#[derive(Clone, Copy)]
pub(super) enum PageSize {
    Small,
    Huge,
}

/// A zeroed, chunk-aligned memory mapping.
pub(super) struct Mapping {
    start: NonNull<u8>,
    bytes: usize,
}

// SAFETY: a mapping owns its memory.
unsafe impl Send for Mapping {}

impl Mapping {
    /// Maps `bytes`, which must be a multiple of the chunk size. Like any allocation, it aborts
    /// when out of memory.
    pub(super) fn new(bytes: usize, pages: PageSize) -> Mapping {
        Mapping::try_new(bytes, pages).unwrap_or_else(|| {
            let layout = std::alloc::Layout::from_size_align(bytes, CHUNK_BYTES);
            std::alloc::handle_alloc_error(layout.expect("chunks are a valid layout"))
        })
    }

    fn try_new(bytes: usize, pages: PageSize) -> Option<Mapping> {
        let start = sys::map(bytes, pages)?;
        MAPPED.fetch_add(bytes as u64, Ordering::Relaxed);
        Some(Mapping { start, bytes })
    }

    /// Faults in the entire mapping by writing to each page.
    fn prefaulted(self) -> Mapping {
        for page in (0..self.bytes).step_by(PAGE_BYTES) {
            // SAFETY: the address is inside the mapping, which is not shared yet. The write is
            // volatile so that it is not optimized away.
            unsafe { self.start.add(page).write_volatile(0) };
        }
        self
    }

    pub(super) fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// Returns the memory of a range to the OS. Its content is arbitrary afterward.
    ///
    /// # Safety
    /// The range must consist of whole pages of the mapping, and must not be in use.
    pub(super) unsafe fn release(&self, offset: usize, bytes: usize) {
        sys::make_small(self.start.addr().get());
        // SAFETY: guaranteed by the caller.
        unsafe { sys::release(self.start.add(offset), bytes) };
    }

    pub(super) fn into_start(self) -> NonNull<u8> {
        std::mem::ManuallyDrop::new(self).start
    }

    /// # Safety
    /// `start` and `bytes` must describe a mapping released by `into_start`, and its memory must no
    /// longer be in use.
    pub(super) unsafe fn from_start(start: NonNull<u8>, bytes: usize) -> Mapping {
        Mapping { start, bytes }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        MAPPED.fetch_sub(self.bytes as u64, Ordering::Relaxed);
        // SAFETY: `new` got exactly this range from `map`, and it is no longer in use.
        unsafe { sys::unmap(self.start, self.bytes) };
    }
}

#[cfg(not(miri))]
mod sys {
    use std::ptr::{NonNull, null_mut};

    use downpour_platform::{Pages, platform};
    use parking_lot::Mutex;
    use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};

    use super::{CHUNK_BYTES, PageSize};

    /// Size of the address range reserved at once; memory is committed only when written. A process
    /// may have 65,530 mappings (`vm.max_map_count`), so one mapping per chunk would limit a server
    /// to 128 GiB.
    pub(super) const REGION_BYTES: usize = 64 * CHUNK_BYTES;

    /// The unallocated remainder of a region.
    struct Remainder {
        start: NonNull<u8>,
        bytes: usize,
    }

    // SAFETY: the remainder owns its memory.
    unsafe impl Send for Remainder {}

    /// One remainder per [`PageSize`], because adjacent chunks of different kinds would be separate
    /// mappings.
    static REMAINDERS: [Mutex<Remainder>; 2] =
        [const { Mutex::new(Remainder { start: NonNull::dangling(), bytes: 0 }) }; 2];

    /// Returns `bytes` (a multiple of the chunk size) of chunk-aligned memory that was never
    /// written.
    pub(super) fn map(bytes: usize, pages: PageSize) -> Option<NonNull<u8>> {
        let mut remainder = REMAINDERS[pages as usize].lock();
        if remainder.bytes < bytes {
            // If address space is limited (`ulimit -v`), fall back to mapping only the requested
            // size.
            let region = [bytes.max(REGION_BYTES), bytes]
                .into_iter()
                .find_map(|bytes| Some(Remainder { start: map_aligned(bytes, pages)?, bytes }))?;
            let old = std::mem::replace(&mut *remainder, region);
            if old.bytes > 0 {
                // SAFETY: the old remainder was never handed out.
                unsafe { unmap(old.start, old.bytes) };
            }
        }
        let start = remainder.start;
        // SAFETY: the region has at least `bytes` bytes left.
        let end = unsafe { start.add(bytes) };
        *remainder = Remainder { start: end, bytes: remainder.bytes - bytes };
        Some(start)
    }

    /// Maps `bytes` with chunk alignment, by mapping one extra chunk and unmapping the unaligned
    /// ends.
    fn map_aligned(bytes: usize, pages: PageSize) -> Option<NonNull<u8>> {
        let advice = match pages {
            PageSize::Small => Pages::Small,
            PageSize::Huge => Pages::Huge,
        };
        let mapped = bytes.checked_add(CHUNK_BYTES)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new private mapping at an address that the kernel chooses affects no memory in
        // use.
        let start =
            unsafe { mmap_anonymous(null_mut(), mapped, access, MapFlags::PRIVATE) }.ok()?;
        let start = start.cast::<u8>();
        let head = start.align_offset(CHUNK_BYTES);
        // SAFETY: all ranges are inside the new mapping, which is not shared yet. Failures are
        // harmless: the advice is optional, and the ends are never touched if they stay mapped.
        unsafe {
            let chunks = start.add(head);
            if head > 0 {
                let _ = munmap(start.cast(), head);
            }
            let _ = munmap(chunks.add(bytes).cast(), CHUNK_BYTES - head);
            platform().advise_pages(chunks.addr(), bytes, advice);
            NonNull::new(chunks)
        }
    }

    /// Collapses a chunk's small pages into one huge page. This is best effort: the chunk may be
    /// unmapped already, or the kernel may be unable to do it.
    pub(super) fn make_huge(chunk: usize) {
        platform().advise_pages(chunk, CHUNK_BYTES, Pages::Collapsed);
    }

    /// Keeps the kernel from filling the gaps of a chunk to make a huge page of it.
    pub(super) fn make_small(chunk: usize) {
        platform().advise_pages(chunk, CHUNK_BYTES, Pages::Small);
    }

    /// # Safety
    /// `start` and `bytes` must cover whole pages that are not in use.
    pub(super) unsafe fn release(start: NonNull<u8>, bytes: usize) {
        // SAFETY: guaranteed by the caller.
        unsafe { libc::madvise(start.as_ptr().cast(), bytes, libc::MADV_DONTNEED) };
    }

    /// # Safety
    /// `start` and `bytes` must cover whole chunks of a region, and the memory must no longer be in
    /// use.
    pub(super) unsafe fn unmap(start: NonNull<u8>, bytes: usize) {
        // SAFETY: guaranteed by the caller.
        unsafe {
            // Unmapping a hole splits one mapping into two. If the process is at its mapping limit,
            // release the memory but keep the addresses.
            if munmap(start.as_ptr().cast(), bytes).is_err() {
                release(start, bytes);
            }
        }
    }
}

/// Miri does not support aligned `mmap`.
#[cfg(miri)]
mod sys {
    use std::alloc::{Layout, alloc_zeroed, dealloc};
    use std::ptr::NonNull;

    use super::{CHUNK_BYTES, PageSize};

    pub(super) fn make_huge(_: usize) {}

    pub(super) fn make_small(_: usize) {}

    pub(super) unsafe fn release(_: NonNull<u8>, _: usize) {}

    fn layout(bytes: usize) -> Layout {
        Layout::from_size_align(bytes, CHUNK_BYTES).expect("chunks are a valid layout")
    }

    pub(super) fn map(bytes: usize, _: PageSize) -> Option<NonNull<u8>> {
        // SAFETY: the layout has a nonzero size.
        NonNull::new(unsafe { alloc_zeroed(layout(bytes)) })
    }

    /// # Safety
    /// `start` and `bytes` must come from one call to `map`, and the memory must no longer be in
    /// use.
    pub(super) unsafe fn unmap(start: NonNull<u8>, bytes: usize) {
        // SAFETY: guaranteed by the caller.
        unsafe { dealloc(start.as_ptr(), layout(bytes)) };
    }
}

/// These tests bypass [`Mapping`] so that they do not change [`mapped_bytes`] for other tests.
#[cfg(all(test, not(miri)))]
mod tests {
    use super::*;

    fn map(chunks: usize, pages: PageSize) -> (NonNull<u8>, usize) {
        (
            sys::map(chunks * CHUNK_BYTES, pages).expect("address space is available"),
            chunks * CHUNK_BYTES,
        )
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn many_chunks_of_both_page_sizes_use_few_mappings() {
        let kinds = [PageSize::Small, PageSize::Huge].into_iter().cycle().take(1024);
        let chunks: Vec<_> = kinds.map(|pages| map(1, pages)).collect();
        let maps =
            std::fs::read_to_string("/proc/self/maps").expect("Linux provides /proc/self/maps");
        let address = |hex| usize::from_str_radix(hex, 16).expect("an address");
        let ranges = maps.lines().filter_map(|line| line.split_once(' ')?.0.split_once('-'));
        let ranges = ranges.map(|(start, end)| address(start)..address(end));
        let starts = || chunks.iter().map(|(start, _)| start.addr().get());
        let mappings = ranges.filter(|range| starts().any(|start| range.contains(&start))).count();
        // Allow for 16 regions, plus fragmentation by concurrent tests.
        assert!(mappings <= 128, "{mappings}");
        for (start, bytes) in chunks {
            // SAFETY: the memory was never used.
            unsafe { sys::unmap(start, bytes) };
        }
    }

    #[test]
    fn mappings_are_aligned_disjoint_and_outlive_their_neighbors() {
        let region = sys::REGION_BYTES / CHUNK_BYTES;
        let sizes = [1, 3, region - 1, 1, region, region + 1, 2, 1];
        let mut all = sizes.map(|chunks| map(chunks, PageSize::Small));
        all.sort_unstable();
        let ranges = all.map(|(start, bytes)| start.addr().get()..start.addr().get() + bytes);
        assert!(ranges.iter().all(|range| range.start.is_multiple_of(CHUNK_BYTES)));
        assert!(ranges.is_sorted_by(|one, next| one.end <= next.start));
        for (start, bytes) in all {
            // SAFETY: both ends are inside the mapping, which is not shared.
            unsafe {
                assert_eq!([start.replace(7), start.add(bytes - 1).replace(7)], [0, 0]);
                sys::unmap(start, bytes);
            }
        }
    }
}
