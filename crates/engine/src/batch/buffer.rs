//! The memory of a step's rows, embeddings and gradients.
//!
//! Large buffers are reused, and are on huge pages. Rows are read and written in no order, so with
//! small pages half of the time would be spent in translating their addresses.

use std::ops::{Deref, DerefMut};

use downpour_platform::{Pages, platform};
use memmap2::MmapMut;
use parking_lot::Mutex;

const HUGE_PAGE_BYTES: usize = 2 << 20;
/// A smaller buffer comes from the heap, so that a program can keep many.
const MAPPED_BYTES_MIN: usize = HUGE_PAGE_BYTES / 2;
/// A row that starts within a cache line would touch one more of them.
const LINE_BYTES: usize = 64;
/// The memory that is kept for later steps, besides the latest buffer.
const UNUSED_BYTES_MAX: usize = 256 << 20;

/// The latest is last. It is never waited for, because a fork may have left it locked.
static UNUSED: Mutex<Vec<MmapMut>> = Mutex::new(Vec::new());

/// Floats whose memory is reused once they are dropped.
#[derive(Debug)]
pub struct Buffer {
    memory: Memory,
    len: usize,
}

#[derive(Debug)]
enum Memory {
    Heap(Vec<f32>),
    Mapped(MmapMut),
}

impl Buffer {
    /// Returns `len` floats with arbitrary values.
    #[must_use]
    pub fn take(len: usize) -> Self {
        let bytes = len * size_of::<f32>();
        let mapped = (bytes >= MAPPED_BYTES_MIN).then(|| reuse(bytes).or_else(|| map(bytes)));
        let on_heap = || Memory::Heap(vec![0.0; len + LINE_BYTES / size_of::<f32>()]);
        Self { memory: mapped.flatten().map_or_else(on_heap, Memory::Mapped), len }
    }
}

fn reuse(bytes: usize) -> Option<MmapMut> {
    let mut unused = UNUSED.try_lock()?;
    let at = unused.iter().rposition(|memory| (bytes..=2 * bytes).contains(&memory.len()))?;
    Some(unused.remove(at))
}

fn map(bytes: usize) -> Option<MmapMut> {
    // The margin is for later batches, which have a few more distinct keys.
    let bytes = (bytes + bytes / 8).next_multiple_of(HUGE_PAGE_BYTES).min(2 * bytes);
    let memory = MmapMut::map_anon(bytes - bytes % HUGE_PAGE_BYTES).ok()?;
    platform().advise_pages(memory.as_ptr().addr(), memory.len(), Pages::Huge);
    Some(memory)
}

fn line_start(floats: &[f32]) -> usize {
    floats.as_ptr().addr().wrapping_neg() % LINE_BYTES / size_of::<f32>()
}

impl Deref for Buffer {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        match &self.memory {
            Memory::Heap(floats) => &floats[line_start(floats)..][..self.len],
            Memory::Mapped(bytes) => &bytemuck::cast_slice(bytes)[..self.len],
        }
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [f32] {
        match &mut self.memory {
            Memory::Heap(floats) => {
                let start = line_start(floats);
                &mut floats[start..][..self.len]
            }
            Memory::Mapped(bytes) => &mut bytemuck::cast_slice_mut(bytes)[..self.len],
        }
    }
}

impl AsRef<[f32]> for Buffer {
    fn as_ref(&self) -> &[f32] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Memory::Mapped(memory) = std::mem::replace(&mut self.memory, Memory::Heap(vec![]))
            && let Some(mut unused) = UNUSED.try_lock()
        {
            while unused.iter().map(|own| own.len()).sum::<usize>() > UNUSED_BYTES_MAX {
                unused.remove(0);
            }
            unused.push(memory);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::SharedFloats;

    #[test]
    fn memory_is_reused_only_after_its_last_view() {
        // No other test has buffers of this size.
        const LEN: usize = 30 << 20;
        let view = SharedFloats::from_owner(Buffer::take(LEN)).slice(0..1);
        let address = view.as_ptr();
        let other = Buffer::take(LEN);
        assert_ne!(other.as_ptr(), address);
        drop(view);
        assert_eq!(Buffer::take(LEN + 100).as_ptr(), address);
    }

    #[test]
    fn buffer_of_any_size_starts_a_cache_line() {
        for len in [0, 1, 100, 1 << 18, (1 << 19) + 1, 900_000, 1 << 20] {
            let buffer = Buffer::take(len);
            assert_eq!((buffer.len(), buffer.as_ptr().addr() % LINE_BYTES), (len, 0));
        }
    }
}
