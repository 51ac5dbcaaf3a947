//! Counts distinct values.

use std::collections::BTreeSet;

use downpour_core::hash::mix64;
use foldhash::HashSet;
use serde::{Deserialize, Serialize, Serializer};

/// Number of hash bits that select a register.
const PRECISION: u32 = 14;
const REGISTERS: usize = 1 << PRECISION;
/// Maximum number of values that are counted exactly, in about twice the memory of the registers.
const EXACT_MAX: usize = REGISTERS / size_of::<u64>();

/// Counts distinct 64-bit values: exactly up to 2,048, and then with a HyperLogLog sketch of 16 KiB
/// whose standard error is 0.8%. The state does not depend on the order of inserts and merges.
///
/// The estimator is that of Ertl (2017, <https://arxiv.org/abs/1702.01284>), which needs no bias
/// correction.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Distinct {
    /// The values, as long as there are no registers.
    #[serde(serialize_with = "ascending")]
    exact: HashSet<u64>,
    registers: Vec<u8>,
}

impl Distinct {
    pub fn insert(&mut self, value: u64) {
        if self.registers.is_empty() {
            if self.exact.insert(value) && self.exact.len() > EXACT_MAX {
                self.use_registers();
            }
            return;
        }
        let hash = mix64(value);
        let rank = (hash << PRECISION | 1 << (PRECISION - 1)).leading_zeros() as u8 + 1;
        if let Some(register) = self.registers.get_mut((hash >> (64 - PRECISION)) as usize) {
            *register = rank.max(*register);
        }
    }

    pub fn merge(&mut self, other: &Self) {
        if !other.registers.is_empty() {
            self.use_registers();
        }
        for (register, other) in self.registers.iter_mut().zip(&other.registers) {
            *register = (*other).max(*register);
        }
        other.exact.iter().for_each(|value| self.insert(*value));
    }

    /// Returns the values, if there are few enough to be counted exactly.
    #[must_use]
    pub fn exact(&self) -> Option<&HashSet<u64>> {
        self.registers.is_empty().then_some(&self.exact)
    }

    /// Returns the number of distinct values. It is an estimate unless they are
    /// [exact](Distinct::exact).
    #[must_use]
    pub fn count(&self) -> u64 {
        if let Some(values) = self.exact() {
            return values.len() as u64;
        }
        let m = self.registers.len() as f64;
        let used = self.registers.iter().filter(|rank| **rank > 0);
        // Ertl's function σ replaces the terms of the empty registers.
        let mut power = 1.0 - used.clone().count() as f64 / m;
        let mut sigma = power;
        for k in 0..32 {
            power *= power;
            sigma += power * 2f64.powi(k);
        }
        let sum = used.map(|rank| 0.5f64.powi((*rank).into())).sum::<f64>() + m * sigma;
        (m * m / (2.0 * std::f64::consts::LN_2 * sum)).round() as u64
    }

    fn use_registers(&mut self) {
        self.registers.resize(REGISTERS, 0);
        std::mem::take(&mut self.exact).into_iter().for_each(|value| self.insert(value));
    }
}

fn ascending<S: Serializer>(values: &HashSet<u64>, to: S) -> Result<S::Ok, S::Error> {
    BTreeSet::from_iter(values).serialize(to)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sketch(values: impl Iterator<Item = u64>) -> Distinct {
        let mut sketch = Distinct::default();
        values.for_each(|value| sketch.insert(value));
        sketch
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn count_is_exact_or_within_five_standard_errors(first: u32, scale in 0.0..19.0f64) {
            let count = scale.exp2() as u64;
            let counted = sketch((first.into()..).take(count as usize)).count();
            let error_max = if count <= EXACT_MAX as u64 { 0 } else { count / 24 };
            prop_assert!(counted.abs_diff(count) <= error_max, "{counted} of {count}");
        }

        #[test]
        fn merging_equals_inserting(start in 0..3000u64, a in 0..4000u64, b in 0..4000u64) {
            let mut merged = sketch(0..a);
            merged.merge(&sketch(start..start + b));
            prop_assert_eq!(merged, sketch((start..start + b).chain(0..a)));
        }
    }
}
