//! What an evaluation needs of a model besides its predictions.

use downpour_features::Encoded;
use downpour_features::pool::PADDING_KEY;

use super::{Predictions, Predictor, Ready, Work};
use crate::fetch::{FetchedRows, block_on};
use crate::table::Row;
use crate::{Error, Output, Result};

impl Predictor {
    /// Like [`Predictor::run`], but returns the network's own results: before the sigmoid, the
    /// softmax and the correction for sampled negatives, whose rounding would tie extreme scores.
    ///
    /// # Errors
    /// See [`Predictor::run`].
    pub fn run_network(&self, batch: &Encoded) -> Result<Predictions> {
        let Ready { work, fetched, .. } = block_on(self.fetch(&[batch]))?;
        let (Work::Batches(pieces) | Work::Pieces(pieces)) = work else {
            unreachable!("fetching a batch gives it whole or in pieces");
        };
        self.score(&pieces, 1, fetched, None, |_: &Output, values, out| out.extend(values))
    }

    /// Returns those of `keys` for which the named table has no row.
    ///
    /// # Errors
    /// Fails if the export lacks the table, or if a row cannot be read.
    pub fn missing_keys(&self, table: &str, keys: &[u64]) -> Result<Vec<u64>> {
        let index = self.tables.iter().position(|own| own.name == table);
        let index = index.ok_or_else(|| Error::model(self.job(), format!("no table {table:?}")))?;
        let mut fetched = FetchedRows::default();
        block_on(self.fetch_rows(vec![(index, keys)], &mut fetched))?;
        Ok(keys.iter().copied().filter(|&key| !self.has_row(index, key, &fetched)).collect())
    }

    /// Returns true if a table has a row for a key that has been fetched.
    pub(super) fn has_row(&self, table: usize, key: u64, fetched: &FetchedRows) -> bool {
        match fetched.get(table, key, self.tables[table].dim) {
            Some(row) => !matches!(row, Row::Unseen(_)),
            None => key != PADDING_KEY && self.tables[table].contains(key),
        }
    }
}
