//! What a scanner sees of a few hundred consecutive rows.

use std::sync::Arc;

use downpour_core::hash::salt;

use crate::Split;

/// A column *varies* in a part in which it changes this often.
const CHANGES_MIN: usize = 8;
/// Stray values do not cause this many changes in a part by chance.
pub(super) const STRAY_CHANGES_MAX: usize = 16;
/// An input is rare if it varies in fewer than one of this many parts. It may then come in bursts.
pub(super) const RARE_PARTS: u64 = 20;
/// The groups that are kept, which is enough for the hours of a year.
pub(super) const GROUPS_MAX: usize = 1 << 14;

pub(super) struct Part<'a> {
    pub(super) split: &'a Arc<Split>,
    /// The place of the first row in the data.
    pub(super) position: u64,
    pub(super) rows: usize,
    /// The runs of each series.
    pub(super) runs: &'a [Runs],
}

/// Rows that may all lack an input, or have one value of it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    /// The rows that have one value of an input or a label.
    Value { input: usize, value: Option<u64> },
    /// The rows of the file whose name has this hash.
    SortedFile(u64),
}

/// The first values of a column in a part.
#[derive(Clone, Default)]
pub(super) struct Runs {
    pub(super) values: Vec<Option<u64>>,
    /// For each value, the number of consecutive rows that have it.
    pub(super) lengths: Vec<usize>,
}

impl Group {
    pub(super) fn file_of(split: &Split) -> Self {
        Self::SortedFile(salt(&split.file))
    }
}

impl Runs {
    pub(super) fn push(&mut self, value: Option<u64>) {
        match self.lengths.last_mut() {
            Some(length) if self.values.last() == Some(&value) => *length += 1,
            _ => {
                self.values.push(value);
                self.lengths.push(1);
            }
        }
    }

    pub(super) fn rows(&self) -> usize {
        self.lengths.iter().sum()
    }

    /// Returns at most the first `count` runs.
    pub(super) fn prefix(&self, count: usize) -> Self {
        let count = count.min(self.values.len());
        Self { values: self.values[..count].to_vec(), lengths: self.lengths[..count].to_vec() }
    }

    pub(super) fn clear(&mut self) {
        self.values.clear();
        self.lengths.clear();
    }

    pub(super) fn varies(&self) -> bool {
        self.values.len() > CHANGES_MIN
    }

    pub(super) fn rows_without(&self, value: Option<u64>) -> usize {
        let runs = self.values.iter().zip(&self.lengths);
        runs.filter(|(other, _)| **other != value).map(|(_, length)| length).sum()
    }
}
