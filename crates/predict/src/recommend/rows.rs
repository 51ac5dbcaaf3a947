//! Reads single rows as scoring does: through the cache, and from the servers that hold them.

use downpour_features::Encoded;
use downpour_features::pool::PADDING_KEY;

use crate::fetch::{FetchedRows, block_on};
use crate::table::Row;
use crate::{Predictor, Result};

/// The rows of some keys.
pub(super) struct KeyRows<'a> {
    model: &'a Predictor,
    fetched: FetchedRows,
}

impl<'a> KeyRows<'a> {
    /// Waits for the rows of `lookups`, which are (table, keys).
    pub(super) fn fetch(model: &'a Predictor, lookups: Vec<(usize, &[u64])>) -> Result<Self> {
        let mut fetched = FetchedRows::default();
        if model.needs_fetch() {
            block_on(model.fetch_rows(lookups, &mut fetched))?;
        }
        Ok(Self { model, fetched })
    }

    /// Waits for the rows of `batch` in `lookups`, which are (feature, table).
    pub(super) fn of_batch(
        model: &'a Predictor,
        batch: &Encoded,
        lookups: impl Iterator<Item = (usize, usize)>,
    ) -> Result<Self> {
        let keys = lookups.map(|(feature, table)| (table, batch.features[feature].keys.as_slice()));
        Self::fetch(model, keys.collect())
    }

    /// Returns the row of one of the keys that were fetched.
    pub(super) fn row(&self, table: usize, key: u64) -> Row<'_> {
        let stored = &self.model.tables[table];
        match stored.needs_fetch() {
            true if key == PADDING_KEY => Row::Unseen(key),
            true => self.fetched.get(table, key, stored.dim).expect("a fetched key"),
            false => stored.find(key),
        }
    }

    pub(super) fn is_known(&self, table: usize, key: u64) -> bool {
        !matches!(self.row(table, key), Row::Unseen(_))
    }
}
