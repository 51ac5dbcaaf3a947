//! Makes a test of each fuzz target in `chaos-tests/fuzz`, which runs it on its seeds.
//!
//! The targets' own workspace needs the nightly toolchain and a build of every dependency. Here
//! they share the build of the tests, because this crate stands in for the two that they import.

// The targets use a part of the server that only debug builds have.
#![cfg(all(test, debug_assertions))]

extern crate self as downpour_fuzz;
extern crate self as libfuzzer_sys;

macro_rules! fuzz_target {
    (init: $seeds:expr, |$input:ident: &$kind:ty| $body:expr) => {
        #[test]
        fn seeds_pass() {
            let seeds = $seeds;
            assert!(!seeds.is_empty());
            for seed in &seeds {
                let $input: &$kind = crate::Input::from_seed(seed);
                $body;
            }
        }
    };
}

macro_rules! fuzz_mutator {
    ($mutator:expr) => {
        const _: fn(&mut [u8], usize, usize, u32) -> usize = $mutator;
    };
}

pub(crate) use {fuzz_mutator, fuzz_target};

trait Input {
    fn from_seed(seed: &[u8]) -> &Self;
}

impl Input for [u8] {
    fn from_seed(seed: &[u8]) -> &Self {
        seed
    }
}

impl Input for str {
    fn from_seed(seed: &[u8]) -> &Self {
        std::str::from_utf8(seed).expect("the seed is text")
    }
}

fn write_seeds(_target: &str, seeds: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<Vec<u8>> {
    seeds.into_iter().map(|seed| seed.as_ref().to_vec()).collect()
}

fn fuzzer_mutate(_data: &mut [u8], size: usize, _size_max: usize) -> usize {
    size
}

#[path = "../../fuzz/src"]
#[allow(unused_attributes, unused_imports, reason = "each target is written as a program")]
mod fuzz {
    pub(crate) mod job;
    pub(crate) mod mutate;
    pub(crate) mod rows;

    mod bin {
        mod checkpoints;
        mod filters;
        mod frames;
        mod peers;
        mod records;
        mod requests;
        mod schemas;
        mod serving;
        mod text;
    }
}

use fuzz::{job, mutate, rows};
