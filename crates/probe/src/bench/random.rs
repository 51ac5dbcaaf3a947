//! Random numbers for the workloads. Only SplitMix64 is used, so any implementation can reproduce
//! them.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// The amount by which each output advances the state of SplitMix64.
const GAMMA: u64 = 0x9E37_79B9_7F4A_7C15;

/// Returns the SplitMix64 output at zero-based `index` for `seed`.
fn output(seed: u64, index: u64) -> u64 {
    SplitMix64::seed_from_u64(seed.wrapping_add(index.wrapping_mul(GAMMA))).next_u64()
}

/// Returns element `index` of a sequence that is uniform on [0, 1).
#[must_use]
pub(crate) fn uniform(seed: u64, index: u64) -> f64 {
    (output(seed, index) >> 11) as f64 / (1u64 << 53) as f64
}

/// A Zipf distribution over ranks `0..n`, with P(rank) proportional to (rank + 1)^-1.05.
#[derive(Debug)]
pub(crate) struct Zipf {
    cumulative: Vec<f64>,
    /// Guide table: the lowest possible rank for each of `GUIDES` equal intervals of [0, 1).
    guides: Vec<u32>,
}

const EXPONENT: f64 = 1.05;
const GUIDES: usize = 1 << 16;

impl Zipf {
    /// Creates a distribution over `n` ranks. `n` must be at least 1.
    #[must_use]
    pub(crate) fn new(n: u32) -> Self {
        let mut sum = 0.0;
        let mut cumulative: Vec<f64> = (1..=n)
            .map(|rank| {
                sum += f64::from(rank).powf(-EXPONENT);
                sum
            })
            .collect();
        cumulative.iter_mut().for_each(|value| *value /= sum);
        let first = |part: usize| {
            let start = part as f64 / GUIDES as f64;
            cumulative.partition_point(|&value| value <= start) as u32
        };
        let guides = (0..=GUIDES).map(first).collect();
        Self { cumulative, guides }
    }

    /// Returns the first rank whose cumulative probability exceeds `uniform`, which must be in [0,
    /// 1).
    #[must_use]
    pub(crate) fn rank(&self, uniform: f64) -> u32 {
        let part = (uniform * GUIDES as f64) as usize;
        let low = self.guides[part] as usize;
        let high = self.guides[part + 1] as usize;
        let candidates = &self.cumulative[low..high];
        let rank = low + candidates.partition_point(|&value| value <= uniform);
        rank.min(self.cumulative.len() - 1) as u32
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn outputs_match_reference_splitmix64() {
        let outputs = [0, 1, 2].map(|index| output(1_234_567, index));
        assert_eq!(
            outputs,
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]
        );
    }

    proptest! {
        #[test]
        fn guided_rank_matches_plain_binary_search(n in 1u32..3000, uniform in 0.0..1.0f64) {
            let zipf = Zipf::new(n);
            let plain = zipf.cumulative.partition_point(|&value| value <= uniform);
            prop_assert_eq!(zipf.rank(uniform) as usize, plain.min(n as usize - 1));
        }
    }
}
