//! Asking for memory before it is needed.

#![allow(unsafe_code)]

use std::sync::LazyLock;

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

/// The same into the first cache, for a few lines that are read in a moment. Many at once are for [`Prefetcher`].
#[inline(always)]
pub fn prefetch_near<T>(place: *const T) {
    ask::<FIRST_CACHE, T>(place);
}

/// Asks for many lines at once, into the cache that is faster for that on this machine (docs/measurements.md, "Which cache").
///
/// On an Ice Lake that is the first. A Zen 4 drops a quarter to a half of such requests for its first cache, and each of these lines is then waited for by
/// itself; those for the second it keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefetcher {
    into_first: bool,
}

impl Prefetcher {
    /// That of this machine. Detection is cached: this costs a load.
    #[inline]
    #[must_use]
    pub fn best() -> Self {
        static BEST: LazyLock<Prefetcher> = LazyLock::new(|| Prefetcher::of(&vendor()));
        *BEST
    }

    /// The second cache costs a tenth where the first would do, the first a half where it does not: who is not known gets the second.
    fn of(vendor: &[u8]) -> Self {
        Prefetcher { into_first: vendor == b"GenuineIntel" }
    }

    /// Asks for the line of `place`, which may be anything.
    #[inline(always)]
    pub fn line<T>(self, place: *const T) {
        if self.into_first { prefetch_near(place) } else { prefetch(place) }
    }

    /// Asks for every line that holds some of the `count` elements from `first` on. They need not exist.
    #[inline(always)]
    pub fn range<T>(self, first: *const T, count: usize) {
        let mut line = first.cast::<u8>().map_addr(|address| address & !(LINE_BYTES - 1));
        let end = first.wrapping_add(count).cast();
        // Not a counted loop: the compiler would unroll it, and then lookups take a third longer (measured).
        while line < end {
            self.line(line);
            line = line.wrapping_add(LINE_BYTES);
        }
    }
}

/// Who made the processor, as it says itself; nothing where it cannot be asked.
fn vendor() -> Vec<u8> {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    {
        // SAFETY: every x86-64 answers leaf 0.
        #[allow(unused_unsafe, reason = "older compilers that are supported ask for it")]
        let name = unsafe { std::arch::x86_64::__cpuid(0) };
        [name.ebx, name.edx, name.ecx].map(u32::to_le_bytes).concat()
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_intel_gets_the_first_cache() {
        assert!(Prefetcher::of(b"GenuineIntel").into_first);
        assert!(!Prefetcher::of(b"AuthenticAMD").into_first);
        assert!(!Prefetcher::of(b"").into_first);
    }

    #[test]
    #[cfg(all(target_arch = "x86_64", target_os = "linux", not(miri)))]
    fn the_vendor_is_the_one_that_the_system_names() {
        let told = std::fs::read_to_string("/proc/cpuinfo").expect("Linux has it");
        let named = told.lines().find_map(|line| line.strip_prefix("vendor_id")?.split_once(": "));
        let (_, named) = named.expect("a vendor");
        assert_eq!(vendor(), named.as_bytes());
        assert_eq!(Prefetcher::best(), Prefetcher::of(named.as_bytes()));
    }
}
