//! Gives the baselines' arrays the huge pages that the server's tables have.

use downpour_platform::{Pages, platform};

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Returns an empty vector whose capacity is in huge pages, if the kernel provides them.
pub(crate) fn with_capacity<T>(capacity: usize) -> Vec<T> {
    let mut vector = Vec::<T>::with_capacity(capacity);
    let start = vector.as_mut_ptr().cast::<u8>();
    let head = start.align_offset(HUGE_PAGE_BYTES);
    let pages = (capacity * size_of::<T>()).saturating_sub(head) / HUGE_PAGE_BYTES;
    platform().advise_pages(start.addr() + head, pages * HUGE_PAGE_BYTES, Pages::Huge);
    vector
}

/// Returns `count` copies of `value`, in huge pages if the kernel provides them.
pub(crate) fn filled(value: f32, count: usize) -> Vec<f32> {
    let mut vector = with_capacity(count);
    vector.resize(count, value);
    vector
}
