//! Overwrites and lists the rows of a table.

use std::ops::RangeInclusive;

use bytes::BytesMut;
use downpour_core::id::RowStamp;
use downpour_core::model::tensor_bytes::{FLOAT_BYTES, floats};
use downpour_proto::tensor::{Keys, put_floats};

use super::{Settings, Table, overwrite};
use crate::storage::cold::is_cold;
use crate::storage::disk::Read;
use crate::storage::index::{BATCH, NONE};

impl Table {
    /// Overwrites the floats from `first_column` on in the row of each of `keys`, which must be
    /// unique and not empty. `values` has the same number of floats for each key. The optimizer
    /// state is reset unless they cover it or `keeps_state`. An imported row stays imported.
    pub(crate) fn assign(
        &mut self,
        keys: Keys<'_>,
        first_column: usize,
        values: &[u8],
        stamp: RowStamp,
        keeps_state: bool,
    ) {
        let Settings { dim, layout, optimizer, .. } = *self.settings;
        let width = values.len() / FLOAT_BYTES / keys.len();
        let mut values = values.chunks_exact(width * FLOAT_BYTES);
        let mut batch = [NONE; BATCH];
        for keys in keys.chunks(BATCH) {
            let rows = &mut batch[..keys.len()];
            self.look_up(keys, rows, self.arena.width());
            self.prepare(keys, rows);
            for (&row, values) in rows.iter().zip(&mut values) {
                let stamp =
                    RowStamp::new(stamp.lsn(), stamp.is_imported() || self.is_imported(row));
                overwrite(layout, self.restamp(row, stamp), |row| {
                    if !keeps_state {
                        optimizer.init_state(&mut row[dim..layout.floats]);
                    }
                    let columns = row[first_column..].iter_mut();
                    columns.zip(floats(values)).for_each(|(old, new)| *old = new);
                });
            }
        }
    }

    /// Returns true if `key` has a row that was imported.
    pub(crate) fn has_imported(&self, key: u64) -> bool {
        self.lifecycle.imported_rows > 0 && self.find(key).is_some_and(|row| self.is_imported(row))
    }

    /// Returns the range of the hashes' low words that has about `bytes` bytes of rows.
    fn page(&self, cursor: u32, bytes: usize) -> RangeInclusive<u32> {
        let pages = self.snapshot_bytes().div_ceil(bytes as u64).max(1);
        cursor..=cursor.saturating_add((u64::from(u32::MAX) / pages) as u32)
    }

    /// Returns the reads of the cold rows of a [scan](Table::scan).
    pub(crate) fn plan_scan(&self, cursor: u32, bytes: usize) -> Vec<Read> {
        self.plan_copies(&self.rows_in(self.page(cursor, bytes)))
    }

    /// Returns the ascending keys and the floats of about `bytes` bytes of rows, and the cursor of
    /// the next page. A page is a range of the hashes' low words, so cursors stay valid on another
    /// replica and while the table grows. Cold rows stay cold.
    pub(crate) fn scan(
        &self,
        cursor: u32,
        bytes: usize,
        fetched: &[Read],
    ) -> (Vec<u64>, BytesMut, Option<u32>) {
        self.scan_columns(cursor, bytes, fetched, self.width())
    }

    /// Like [`Table::scan`], for the first `columns` floats of each row.
    pub(crate) fn scan_columns(
        &self,
        cursor: u32,
        bytes: usize,
        fetched: &[Read],
        columns: usize,
    ) -> (Vec<u64>, BytesMut, Option<u32>) {
        let range = self.page(cursor, bytes);
        let rows = self.rows_in(range.clone()).into_iter();
        let mut rows: Vec<(u64, u32)> = rows.map(|row| (self.headers().key(row), row)).collect();
        rows.sort_unstable();
        let (keys, rows): (Vec<u64>, Vec<u32>) = rows.into_iter().unzip();
        let mut copies = self.copy_cold(&rows, fetched).into_iter();
        let mut out = BytesMut::with_capacity(rows.len() * columns * FLOAT_BYTES);
        let mut values = vec![0.0; self.width()];
        for row in rows {
            let copy = is_cold(row).then(|| copies.next()).flatten();
            let words = copy.as_deref().unwrap_or_else(|| self.arena.floats(row));
            self.settings.layout.decode(words, &mut values);
            put_floats(&mut out, &values[..columns]);
        }
        (keys, out, range.end().checked_add(1))
    }
}
