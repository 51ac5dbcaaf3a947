//! Runtime SIMD dispatch. Kernels are compiled once per instruction set, and the best set that the
//! CPU supports is chosen at run time.
//!
//! **Every instruction set gives bit-identical results** (docs/internals/protocol.md 2). The
//! compiler only widens loops. It never fuses a multiplication and an addition or reorders a sum,
//! because no code here permits that. A test runs every kernel under every supported set and
//! compares the results.
//!
//! AVX-512 barely helps the optimizers, since dividing 16 floats takes as long as dividing 8 twice.
//! It is used for its 64-bit multiplication, which every key hash needs.
//!
//! The only `unsafe` operation here is calling a function compiled for instructions that the CPU
//! might lack.

#![allow(unsafe_code)]

use std::sync::LazyLock;

/// An instruction set that this CPU supports. Only feature detection can create a value other than
/// the baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstructionSet(Level);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    /// The set that every CPU of the architecture supports: SSE2 on x86-64, NEON on aarch64.
    Baseline,
    /// AVX2 with BMI1 and BMI2.
    #[cfg(target_arch = "x86_64")]
    Avx2,
    #[cfg(target_arch = "x86_64")]
    Avx512,
}

impl InstructionSet {
    /// Returns the best set that this CPU supports. Detection is cached, so this costs one load.
    #[inline]
    #[must_use]
    pub fn best() -> Self {
        static BEST: LazyLock<Level> = LazyLock::new(detect);
        Self(*BEST)
    }

    /// Runs `work` compiled for this set. The closure and everything that it calls must be
    /// `#[inline(always)]`, because code that is not inlined is compiled for the baseline.
    #[inline(always)]
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        match self.0 {
            Level::Baseline => baseline(work),
            // SAFETY: this level is constructed only after detecting that the CPU has these
            // features.
            #[cfg(target_arch = "x86_64")]
            Level::Avx2 => unsafe { avx2(work) },
            // SAFETY: this level is constructed only after detecting that the CPU has these
            // features.
            #[cfg(target_arch = "x86_64")]
            Level::Avx512 => unsafe { avx512(work) },
        }
    }

    /// Returns the name of every compiled set, with the set itself if this CPU supports it.
    #[cfg(test)]
    pub(crate) fn all() -> Vec<(String, Option<Self>)> {
        #[cfg(target_arch = "x86_64")]
        let wider = [(Level::Avx2, has_avx2()), (Level::Avx512, has_avx512())];
        #[cfg(not(target_arch = "x86_64"))]
        let wider = [];
        [(Level::Baseline, true)]
            .into_iter()
            .chain(wider)
            .map(|(level, supported)| (format!("{level:?}"), supported.then_some(Self(level))))
            .collect()
    }
}

fn detect() -> Level {
    // VBMI2 is not used, but it distinguishes Ice Lake, Zen 4 and later CPUs from those that
    // downclock when running wide vectors.
    #[cfg(target_arch = "x86_64")]
    if has_avx512() && std::arch::is_x86_feature_detected!("avx512vbmi2") {
        return Level::Avx512;
    } else if has_avx2() {
        return Level::Avx2;
    }
    Level::Baseline
}

#[cfg(target_arch = "x86_64")]
fn has_avx2() -> bool {
    std::arch::is_x86_feature_detected!("avx2")
        && std::arch::is_x86_feature_detected!("bmi1")
        && std::arch::is_x86_feature_detected!("bmi2")
}

#[cfg(target_arch = "x86_64")]
fn has_avx512() -> bool {
    has_avx2()
        && std::arch::is_x86_feature_detected!("avx512f")
        && std::arch::is_x86_feature_detected!("avx512vl")
        && std::arch::is_x86_feature_detected!("avx512dq")
        && std::arch::is_x86_feature_detected!("avx512bw")
}

/// Never inlined, like the other variants, to keep the dispatching caller small.
#[inline(never)]
fn baseline<T>(work: impl FnOnce() -> T) -> T {
    work()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,bmi1,bmi2")]
fn avx2<T>(work: impl FnOnce() -> T) -> T {
    work()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512vl,avx512dq,avx512bw,bmi1,bmi2")]
fn avx512<T>(work: impl FnOnce() -> T) -> T {
    work()
}
