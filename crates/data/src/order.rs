//! Tells which of two shuffled rows came later in the data.

use std::sync::Arc;

use downpour_core::hash::mix64;
use downpour_features::{Encoded, Origin, Part, Split};
use foldhash::HashMap;

/// Where the rows of a batch are in their data.
#[derive(Clone, Debug, Default)]
pub struct RowOrder {
    /// Identifies the data. Positions in different data cannot be compared.
    pub data: u64,
    /// For each row, a number that is higher for later rows.
    pub positions: Vec<u64>,
}

impl RowOrder {
    /// Returns the position of a `row` in one of the consecutive parts of the data.
    #[must_use]
    pub fn position(part: u64, row: u64) -> u64 {
        part << u32::BITS | row.min(u32::MAX.into())
    }
}

/// The splits of a dataset, in the order in which it is read without shuffling.
#[derive(Debug)]
pub struct SplitOrder {
    data: u64,
    indices: HashMap<Split, u64>,
}

impl SplitOrder {
    /// Takes the [fingerprint](crate::Dataset::fingerprint) and the splits of a dataset.
    #[must_use]
    pub fn new(fingerprint: u64, splits: &[Split]) -> Self {
        let add = |hash, split: &Split| mix64(hash ^ split.rows.unwrap_or(0));
        Self {
            data: splits.iter().fold(fingerprint, add),
            indices: splits.iter().map(undivided).zip(0..).collect(),
        }
    }

    /// Returns the first argument of [`RowOrder::position`] for the rows of `split`.
    fn index(&self, split: &Split) -> u64 {
        self.indices.get(&undivided(split)).copied().unwrap_or(0)
    }

    /// Locates the rows of a batch from this dataset.
    #[must_use]
    pub fn of(&self, batch: &Encoded) -> RowOrder {
        // Hashing a file's name for each row would take longer than encoding a narrow row.
        let mut by_address = HashMap::default();
        let position = |Origin { split, row }: &Origin| {
            let find = || self.index(split);
            RowOrder::position(*by_address.entry(Arc::as_ptr(split)).or_insert_with(find), *row)
        };
        RowOrder { data: self.data, positions: batch.origins.iter().map(position).collect() }
    }
}

/// Returns one value for all splits of a row group, whose rows are numbered within their file.
fn undivided(split: &Split) -> Split {
    match split.row_group() {
        Some((file, group)) => {
            Split { part: Part::Rows { group, start: 0, end: 0 }, ..Split::whole(file) }
        }
        None => split.clone(),
    }
}
