//! Software prefetching.

#![allow(unsafe_code)]

use std::sync::LazyLock;

/// Size of a cache line, in bytes.
const LINE_BYTES: usize = 64;

/// The x86 locality hints that select the cache to prefetch into.
const L1_HINT: i32 = 3;
const L2_HINT: i32 = 1;

/// Prefetches `address`, which need not be valid. This affects only performance.
#[inline(always)]
fn prefetch_into<const CACHE: i32, T>(address: *const T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: SSE is part of x86-64, and a prefetch never faults and has no effect that the program
    // can observe.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<CACHE>(address.cast());
    }
    #[cfg(all(target_arch = "aarch64", not(miri)))]
    // SAFETY: A prefetch never faults, and has no effect that the program can observe.
    unsafe {
        use std::arch::asm;
        if CACHE == L1_HINT {
            asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, readonly));
        } else {
            asm!("prfm pldl2keep, [{}]", in(reg) address, options(nostack, readonly));
        }
    }
    #[cfg(any(miri, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
    let _ = address;
}

/// Prefetches the cache line of `address` into the L2 cache, which allows more outstanding requests
/// than L1. The address need not be valid.
#[inline(always)]
pub fn prefetch<T>(address: *const T) {
    prefetch_into::<L2_HINT, T>(address);
}

/// Prefetches the cache line of `address` into the L1 cache. Use this for a few lines that are
/// about to be read, and [`Prefetcher`] for many lines.
#[inline(always)]
pub fn prefetch_near<T>(address: *const T) {
    prefetch_into::<L1_HINT, T>(address);
}

/// Prefetches many lines at once, into the cache level that is faster for this on the current CPU.
///
/// On Ice Lake that is L1. Zen 4 drops a quarter to a half of such L1 requests, and each dropped
/// line then stalls separately. It does not drop L2 requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefetcher {
    into_l1: bool,
}

impl Prefetcher {
    /// Returns the prefetcher for this CPU. Detection is cached, so this costs one load.
    #[inline]
    #[must_use]
    pub fn best() -> Self {
        static BEST: LazyLock<Prefetcher> = LazyLock::new(|| Prefetcher::for_vendor(&vendor()));
        *BEST
    }

    /// Unknown vendors get L2. Choosing L2 wrongly costs about 10%, while choosing L1 wrongly costs
    /// about 50%.
    fn for_vendor(vendor: &[u8]) -> Self {
        Prefetcher { into_l1: vendor == b"GenuineIntel" }
    }

    /// Prefetches the cache line of `address`, which need not be valid.
    #[inline(always)]
    pub fn line<T>(self, address: *const T) {
        if self.into_l1 { prefetch_near(address) } else { prefetch(address) }
    }

    /// Prefetches every cache line that overlaps the `count` elements starting at `first`. The
    /// range need not be valid.
    #[inline(always)]
    pub fn range<T>(self, first: *const T, count: usize) {
        let mut line = first.cast::<u8>().map_addr(|address| address & !(LINE_BYTES - 1));
        let end = first.wrapping_add(count).cast();
        // Avoid a counted loop: the compiler would unroll it, which was measured to make lookups
        // take a third longer.
        while line < end {
            self.line(line);
            line = line.wrapping_add(LINE_BYTES);
        }
    }
}

/// Returns the CPUID vendor string, or an empty string if CPUID is unavailable.
fn vendor() -> Vec<u8> {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    {
        // SAFETY: every x86-64 CPU supports CPUID leaf 0.
        #[allow(unused_unsafe, reason = "older supported compilers require it")]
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
    fn only_intel_prefetches_into_l1() {
        assert!(Prefetcher::for_vendor(b"GenuineIntel").into_l1);
        assert!(!Prefetcher::for_vendor(b"AuthenticAMD").into_l1);
        assert!(!Prefetcher::for_vendor(b"").into_l1);
    }

    #[test]
    #[cfg(all(target_arch = "x86_64", target_os = "linux", not(miri)))]
    fn vendor_matches_proc_cpuinfo() {
        let cpuinfo =
            std::fs::read_to_string("/proc/cpuinfo").expect("Linux provides /proc/cpuinfo");
        let named =
            cpuinfo.lines().find_map(|line| line.strip_prefix("vendor_id")?.split_once(": "));
        let (_, named) = named.expect("a vendor");
        assert_eq!(vendor(), named.as_bytes());
        assert_eq!(Prefetcher::best(), Prefetcher::for_vendor(named.as_bytes()));
    }
}
