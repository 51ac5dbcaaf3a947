//! Finds the most frequent values.

use std::collections::BTreeMap;

use foldhash::HashMap;
use serde::{Deserialize, Serialize, Serializer};

/// Number of counters that remain after pruning. There are at most twice as many before it.
const COUNTERS: usize = 256;

/// A Misra-Gries summary, merged as in Agarwal et al., "Mergeable Summaries" (2012).
///
/// Counts are exact up to 512 distinct values. Beyond that, a count is too low by at most 1/257 of
/// all values, and every value that is more frequent than that has a counter.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Frequent {
    /// The counters, by the hash of the value.
    #[serde(serialize_with = "sorted")]
    counters: HashMap<u64, Counter>,
    /// The most by which any count is too low.
    error: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Counter {
    text: String,
    /// The occurrences since the counter was created.
    count: u64,
    /// `count` minus what pruning has subtracted.
    weight: u64,
}

impl Frequent {
    /// Counts the value that `hash` identifies. `text` is called if it has no counter yet.
    pub fn insert(&mut self, hash: u64, text: impl FnOnce() -> String) {
        self.add(hash, text, 1, 1);
        self.prune();
    }

    pub fn merge(&mut self, other: &Self) {
        for (hash, counter) in &other.counters {
            self.add(*hash, || counter.text.clone(), counter.count, counter.weight);
        }
        self.error += other.error;
        self.prune();
    }

    /// Returns values and their counts, most frequent first. Values whose count is within the error
    /// are left out, because they may be as rare as any other.
    #[must_use]
    pub fn top(&self) -> Vec<(&str, u64)> {
        let certain = self.counters.values().filter(|counter| counter.count > self.error);
        let mut top: Vec<_> = certain.map(|counter| (&*counter.text, counter.count)).collect();
        top.sort_unstable_by_key(|&(text, count)| (std::cmp::Reverse(count), text));
        top
    }

    fn add(&mut self, hash: u64, text: impl FnOnce() -> String, count: u64, weight: u64) {
        let new = || Counter { text: text(), count: 0, weight: 0 };
        let counter = self.counters.entry(hash).or_insert_with(new);
        counter.count += count;
        counter.weight += weight;
    }

    fn prune(&mut self) {
        if self.counters.len() <= 2 * COUNTERS {
            return;
        }
        let mut weights: Vec<u64> = self.counters.values().map(|counter| counter.weight).collect();
        let cut = *weights.select_nth_unstable_by(COUNTERS, |a, b| b.cmp(a)).1;
        self.error += cut;
        self.counters.retain(|_, counter| {
            counter.weight = counter.weight.saturating_sub(cut);
            counter.weight > 0
        });
    }
}

pub(super) fn sorted<T: Serialize, S: Serializer>(
    map: &HashMap<u64, T>,
    to: S,
) -> Result<S::Ok, S::Error> {
    map.iter().collect::<BTreeMap<_, _>>().serialize(to)
}

#[cfg(test)]
mod tests {
    use downpour_core::hash::mix64;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn merged_counts_are_within_the_error_bound(
            seed: u64, bits in 1..40u64, part in 500..5000usize,
        ) {
            // Small values are frequent, and large ones are rare.
            let random = (0..5000).map(|i| mix64(mix64(seed) ^ i));
            let values: Vec<u64> = random.map(|x| x >> (63 - x % bits)).collect();
            let mut merged = Frequent::default();
            let mut truth = BTreeMap::new();
            for values in values.chunks(part) {
                let mut sketch = Frequent::default();
                values.iter().for_each(|value| sketch.insert(*value, || value.to_string()));
                merged.merge(&sketch);
            }
            values.iter().for_each(|value| *truth.entry(value).or_insert(0) += 1);
            prop_assert!(merged.counters.len() <= 2 * COUNTERS);
            let error_max = if truth.len() > 2 * COUNTERS { 5000 / 257 } else { 0 };
            prop_assert!(merged.error <= error_max);
            for (value, count) in truth {
                let counted = merged.counters.get(value).map_or(0, |counter| counter.count);
                prop_assert!(counted <= count && count <= counted + merged.error);
            }
            prop_assert!(merged.top().is_sorted_by(|a, b| a.1 >= b.1));
        }
    }
}
