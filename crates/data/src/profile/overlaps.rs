//! Counts the rows in which two columns are both above 0, to find outcomes that follow the label.

use std::collections::BTreeMap;

use downpour_features::encode::column::Column;
use serde::{Deserialize, Serialize};

/// Columns are compared with this many binary ones from either end, where labels usually are.
const END_COLUMNS: usize = 16;
/// An overlap is no accident if independent columns would have it less often than this.
const CHANCE_MAX: f64 = 1e-9;

/// The rows of one chunk in which a column is above 0.
pub(super) struct Positives {
    bits: Vec<u64>,
    is_binary: bool,
}

impl Positives {
    /// Returns `None` unless the column holds single numbers.
    pub(super) fn new(column: &Column, rows: usize) -> Option<Self> {
        let mut positives = Self { bits: vec![0; rows.div_ceil(64)], is_binary: true };
        for row in 0..rows {
            let value = column.number(row).ok()?.unwrap_or(0.0);
            positives.bits[row / 64] |= u64::from(value > 0.0) << (row % 64);
            positives.is_binary &= value == 0.0 || value.abs() == 1.0;
        }
        Some(positives)
    }

    fn shared_with(&self, other: &Self) -> u64 {
        let words = self.bits.iter().zip(&other.bits);
        words.map(|(own, other)| u64::from((own & other).count_ones())).sum()
    }
}

/// For each numeric column, the rows in which it is above 0 together with each binary column, and
/// with itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Overlaps(BTreeMap<String, BTreeMap<String, u64>>);

impl Overlaps {
    pub(super) fn add(&mut self, columns: &[(&String, Positives)]) {
        let mut binary = Vec::from_iter(columns.iter().filter(|(_, rows)| rows.is_binary));
        if binary.len() > 2 * END_COLUMNS {
            binary.drain(END_COLUMNS..binary.len() - END_COLUMNS);
        }
        for column @ (name, rows) in columns {
            let counts = self.0.entry(String::clone(name)).or_default();
            let others = binary.iter().copied().filter(|(other, _)| other != name);
            for (other, other_rows) in others.chain([column]) {
                *counts.entry(String::clone(other)).or_default() += rows.shared_with(other_rows);
            }
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (name, added) in &other.0 {
            let counts = self.0.entry(name.clone()).or_default();
            for (other, rows) in added {
                *counts.entry(other.clone()).or_default() += rows;
            }
        }
    }

    /// Returns true if `column` is above 0 only where the binary `condition` is, and too often for
    /// that to be chance. The data has `rows` rows.
    pub(super) fn implies(&self, column: &str, condition: &str, rows: u64) -> bool {
        let count = |one: &str, other: &str| {
            self.0.get(one).and_then(|counts| counts.get(other)).copied().unwrap_or(0)
        };
        let positives = count(column, column);
        let chance = (count(condition, condition) as f64 / rows as f64).powf(positives as f64);
        count(column, condition) == positives && chance < CHANCE_MAX
    }
}
