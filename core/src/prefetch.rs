//! Asking for memory before it is needed.

#![allow(unsafe_code)]

/// Bytes of a cache line.
const LINE_BYTES: usize = 64;

/// Which cache a line is brought into, as x86 numbers them.
const FIRST_CACHE: i32 = 3;
const SECOND_CACHE: i32 = 1;

/// `place` may be anything: this changes nothing but speed.
#[inline(always)]
fn ask<const CACHE: i32, T>(place: *const T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: SSE is part of x86-64, and a prefetch neither faults nor reads what the program can see.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<CACHE>(place.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = place;
}

/// Asks for the cache line of `place`, which may be anything: it changes nothing but speed. Into the second cache: more such requests can be on their way
/// than into the first.
#[inline(always)]
pub fn prefetch<T>(place: *const T) {
    ask::<SECOND_CACHE, T>(place);
}

/// The same into the first cache, for what is read in a moment.
#[inline(always)]
pub fn prefetch_near<T>(place: *const T) {
    ask::<FIRST_CACHE, T>(place);
}

/// [`prefetch_near`] for every line that holds some of the `count` elements from `first` on. They need not exist.
#[inline(always)]
pub fn prefetch_range<T>(first: *const T, count: usize) {
    let mut line = first.cast::<u8>().map_addr(|address| address & !(LINE_BYTES - 1));
    let end = first.wrapping_add(count).cast();
    // Not a counted loop: the compiler would unroll it, and then lookups take a third longer (measured).
    while line < end {
        prefetch_near(line);
        line = line.wrapping_add(LINE_BYTES);
    }
}
