//! The vector instructions of this machine: arithmetic is compiled once for each set below and the best one is chosen at run time.
//!
//! **Every set gives the same bits** (docs/protocol.md 2). The compiler only ever widens the loops: it neither contracts a
//! multiplication and an addition into one rounding nor reorders a sum, because nothing here allows it to. A test runs every
//! kernel under every set that the machine has and compares.
//!
//! AVX-512 gains little for the optimizers (a division of 16 floats takes as long as two of 8). It is used because it multiplies
//! numbers of 64 bits, as every hash of a key does.
//!
//! `unsafe` here is calling a function that was compiled for instructions which the machine might lack.

#![allow(unsafe_code)]

use std::sync::LazyLock;

/// An instruction set that this machine has: only detection makes one other than the baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstructionSet(Level);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    /// What every machine of this architecture has: SSE2 on x86-64, NEON on aarch64.
    Baseline,
    /// With the instructions on bits that came at the same time.
    #[cfg(target_arch = "x86_64")]
    Avx2,
    #[cfg(target_arch = "x86_64")]
    Avx512,
}

impl InstructionSet {
    /// The best that this machine has. Detection is cached: this costs a load.
    #[inline]
    #[must_use]
    pub fn best() -> Self {
        static BEST: LazyLock<Level> = LazyLock::new(detect);
        Self(*BEST)
    }

    /// Runs `work` as compiled for this set. It and all that it calls must be `#[inline(always)]`: what is not inlined is compiled for the baseline.
    #[inline(always)]
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        match self.0 {
            Level::Baseline => baseline(work),
            // SAFETY: a value of this level is made only where the machine was found to have these features.
            #[cfg(target_arch = "x86_64")]
            Level::Avx2 => unsafe { avx2(work) },
            // SAFETY: a value of this level is made only where the machine was found to have these features.
            #[cfg(target_arch = "x86_64")]
            Level::Avx512 => unsafe { avx512(work) },
        }
    }

    /// Every set that is compiled, and whether this machine has it.
    #[cfg(test)]
    pub(crate) fn all() -> Vec<(String, Option<Self>)> {
        #[cfg(target_arch = "x86_64")]
        let wider = [(Level::Avx2, has_avx2()), (Level::Avx512, has_avx512())];
        #[cfg(not(target_arch = "x86_64"))]
        let wider = [];
        [(Level::Baseline, true)]
            .into_iter()
            .chain(wider)
            .map(|(level, here)| (format!("{level:?}"), here.then_some(Self(level))))
            .collect()
    }
}

fn detect() -> Level {
    // VBMI2 is not used: it tells Ice Lake, Zen 4 and what came later from processors whose clock drops with wide vectors.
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

/// Not inlined, like the others: who chooses among them stays small.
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
