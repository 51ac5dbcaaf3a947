//! The server's global allocator. Row slabs come from [`crate::storage::pool`] instead.
//!
//! A push makes several small allocations per shard, many at once, and frees them when the backups
//! have the records. The system allocator caches only seven blocks per size and takes a slow path
//! for the rest, which costs a fifth of the CPU time of pushes that touch few rows on many shards.
//! mimalloc avoids that, but retains freed multi-megabyte buffers for a while, and they count
//! toward the memory limit. Small allocations therefore use mimalloc, and large ones use the system
//! allocator.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

/// Largest allocation that counts as small, in bytes. Network buffers are larger, and per-shard
/// allocations are smaller.
const SMALL_BYTES: usize = 32 << 10;

/// An allocator that uses mimalloc for small allocations and the system allocator for large ones.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allocator;

/// Returns the large blocks that have been freed to the system. glibc otherwise keeps those that
/// lie below a block in use, such as the buffers of a finished reshard.
pub(crate) fn release_freed_blocks() {
    #[cfg(all(target_os = "linux", target_env = "gnu", not(miri)))]
    {
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}

/// Returns the allocator responsible for allocations of this size.
#[inline]
fn backend(bytes: usize) -> &'static dyn GlobalAlloc {
    if bytes <= SMALL_BYTES { &MiMalloc } else { &System }
}

// SAFETY: both backends are valid allocators, and each block is returned to the one that allocated
// it, which its size determines.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { backend(layout.size()).alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { backend(layout.size()).alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { backend(layout.size()).dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        if (layout.size() <= SMALL_BYTES) == (bytes <= SMALL_BYTES) {
            // SAFETY: the caller upholds the `GlobalAlloc` contract, and both sizes use the same
            // backend.
            return unsafe { backend(bytes).realloc(block, layout, bytes) };
        }
        // SAFETY: the caller guarantees that `bytes` forms a valid layout with this alignment. Both
        // blocks are at least as large as the copied range.
        unsafe {
            let new = self.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
            if !new.is_null() {
                new.copy_from_nonoverlapping(block, layout.size().min(bytes));
                self.dealloc(block, layout);
            }
            new
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(miri, ignore = "calls C code")]
    fn realloc_preserves_contents_across_the_size_threshold() {
        let sizes = [1, 100, SMALL_BYTES, SMALL_BYTES + 1, 1 << 20, 3 << 20, SMALL_BYTES + 1, 7];
        for align in [1, 64, 4096] {
            let layout = |bytes| Layout::from_size_align(bytes, align).expect("a valid layout");
            // SAFETY: each block is used with its own layout and freed once.
            unsafe {
                let mut block = Allocator.alloc_zeroed(layout(sizes[0]));
                for pair in sizes.windows(2) {
                    assert!(!block.is_null() && block.addr().is_multiple_of(align));
                    block.write(pair[0] as u8);
                    block.add(pair[0].min(pair[1]) - 1).write(9);
                    block = Allocator.realloc(block, layout(pair[0]), pair[1]);
                    assert_eq!(block.add(pair[0].min(pair[1]) - 1).read(), 9);
                }
                Allocator.dealloc(block, layout(sizes[sizes.len() - 1]));
            }
        }
    }
}
