//! Summarizes the distribution of numbers.

use foldhash::HashMap;
use serde::{Deserialize, Serialize};

use super::frequent::sorted;

const BINS_MAX: usize = 2048;

/// A histogram of finite numbers, which is exact up to 2,048 distinct values. The state does not
/// depend on the order of inserts and merges.
///
/// A bin holds the floats that share their leading bits. When there are too many bins, one more bit
/// is dropped, so the relative width of all bins doubles as in UDDSketch (Epicoco et al., 2020,
/// <https://arxiv.org/abs/2004.08604>). Positive numbers that span six orders of magnitude get bins
/// of at most 1.6%, and narrower ranges, such as timestamps, get narrower bins.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Quantiles {
    dropped_bits: u32,
    #[serde(serialize_with = "sorted")]
    bins: HashMap<u64, Bin>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Bin {
    min: f64,
    max: f64,
    count: u64,
}

impl Quantiles {
    /// Adds a number, which must be finite.
    pub fn insert(&mut self, x: f64) {
        // Adding zero turns -0 into 0.
        self.add(Bin { min: x + 0.0, max: x + 0.0, count: 1 });
        self.shrink(0);
    }

    pub fn merge(&mut self, other: &Self) {
        self.shrink(other.dropped_bits);
        other.bins.values().for_each(|bin| self.add(*bin));
        self.shrink(0);
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.bins.values().map(|bin| bin.count).sum()
    }

    /// Returns an inserted number from the bin of quantile `q`, or `None` if there are no numbers.
    /// The minimum (0) and the maximum (1) are exact.
    #[must_use]
    pub fn quantile(&self, q: f64) -> Option<f64> {
        let mut rank = (q * self.count().checked_sub(1)? as f64).round() as u64;
        for (_, bin) in self.ascending() {
            if rank < bin.count {
                return Some(if 2 * rank < bin.count { bin.min } else { bin.max });
            }
            rank -= bin.count;
        }
        None
    }

    /// Returns the minimum and the maximum.
    #[must_use]
    pub fn range(&self) -> Option<(f64, f64)> {
        self.quantile(0.0).zip(self.quantile(1.0))
    }

    /// Returns the mean and the standard deviation of `transform(x)`, taking each number to be at
    /// the center of its bin.
    #[must_use]
    pub fn moments(&self, transform: impl Fn(f64) -> f64) -> (f64, f64) {
        let count = self.count() as f64;
        let bins = self.ascending();
        let centers = bins
            .iter()
            .map(|(_, bin)| (transform(bin.min.midpoint(bin.max)), bin.count as f64 / count));
        let mean: f64 = centers.clone().map(|(x, share)| x * share).sum();
        (mean, centers.map(|(x, share)| (x - mean).powi(2) * share).sum::<f64>().sqrt())
    }

    fn ascending(&self) -> Vec<(u64, Bin)> {
        let mut bins = Vec::from_iter(self.bins.iter().map(|(key, bin)| (*key, *bin)));
        bins.sort_unstable_by_key(|(key, _)| *key);
        bins
    }

    fn add(&mut self, new: Bin) {
        // These integers have the order of the floats.
        let bits = if new.min < 0.0 { !new.min.to_bits() } else { new.min.to_bits() | 1 << 63 };
        let key = bits.unbounded_shr(self.dropped_bits);
        let bin = self.bins.entry(key).or_insert(Bin { count: 0, ..new });
        *bin = Bin {
            min: bin.min.min(new.min),
            max: bin.max.max(new.max),
            count: bin.count + new.count,
        };
    }

    /// Drops at least `bits_min` bits in total, and as many as it takes to fit into the bins.
    fn shrink(&mut self, bits_min: u32) {
        while self.bins.len() > BINS_MAX || self.dropped_bits < bits_min {
            // Neighbors join once their highest differing bit is dropped. Skip to the first pair.
            let bins = self.ascending();
            let differences = bins.windows(2).map(|pair| pair[0].0 ^ pair[1].0);
            let next = differences.min().map(|bits| self.dropped_bits + bits.ilog2() + 1);
            self.dropped_bits = next.filter(|_| self.dropped_bits >= bits_min).unwrap_or(bits_min);
            self.bins.clear();
            bins.into_iter().for_each(|(_, bin)| self.add(bin));
        }
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::hash::mix64;
    use proptest::prelude::*;

    use super::*;

    fn sketch(values: &[f64]) -> Quantiles {
        let mut sketch = Quantiles::default();
        values.iter().for_each(|x| sketch.insert(*x));
        sketch
    }

    fn uniform(seed: u64, count: u64) -> impl Iterator<Item = f64> {
        (0..count).map(move |i| (mix64(mix64(seed) ^ i) >> 11) as f64 / 2f64.powi(53))
    }

    /// Returns the largest value of `error(estimate, truth)` over all percentiles.
    fn worst(mut values: Vec<f64>, error: impl Fn(f64, f64) -> f64) -> f64 {
        let sketch = sketch(&values);
        values.sort_by(f64::total_cmp);
        assert_eq!(sketch.range(), Some((values[0], values[values.len() - 1])));
        let truth = |q: f64| values[(q * (values.len() - 1) as f64).round() as usize];
        let percentiles = (0..=100).map(|percent| f64::from(percent) / 100.0);
        percentiles.map(|q| error(sketch.quantile(q).unwrap(), truth(q))).fold(0.0, f64::max)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4))]

        #[test]
        fn few_values_are_exact(values in prop::collection::vec(-1e300..1e300f64, 1..500)) {
            prop_assert_eq!(worst(values, |a, b| (a - b).abs()), 0.0);
        }

        #[test]
        fn error_is_small_for_wide_and_narrow_ranges(seed: u64) {
            let wide = uniform(seed, 5000).map(|x| 1e6f64.powf(x)).collect();
            prop_assert!(worst(wide, |a, b| (a / b - 1.0).abs()) <= 0.016);
            let day = uniform(seed, 5000).map(|x| 1.8e9 + 86_400.0 * x).collect();
            prop_assert!(worst(day, |a, b| (a - b).abs()) <= 64.0);
        }

        #[test]
        fn merging_equals_inserting(seed: u64, split in 0..5000usize) {
            let values: Vec<f64> = uniform(seed, 5000).map(|x| (x - 0.3).powi(3)).collect();
            let mut merged = sketch(&values[split..]);
            merged.merge(&sketch(&values[..split]));
            prop_assert!(merged.bins.len() <= BINS_MAX);
            let mean = values.iter().sum::<f64>() / 5000.0;
            prop_assert!((merged.moments(|x| x).0 / mean - 1.0).abs() < 0.001);
            prop_assert_eq!(merged, sketch(&values));
        }
    }
}
