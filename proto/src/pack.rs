//! Packs: the rows of several tables on one shard, sent as one list (docs/internals/protocol.md
//! 2.20).
//!
//! A step has only about ten rows per table and shard. A message for each table would cost more
//! than its rows do, so a table adds only its ID and the position of its first key to a pack.

use std::iter::once;

use bytes::BytesMut;
use downpour_core::id::VariableId;
use downpour_core::model::tensor_bytes::count_descents;

use crate::tensor::{KEY_BYTES, Keys};
use crate::{Invalid, v1};

/// Size of one entry of a `more_tables` field, in bytes.
pub const TABLE_BYTES: usize = 2 * size_of::<u32>();

/// Appends a table to a `more_tables` field. `start` is the position of its first key in the pack.
#[inline]
pub fn put_table(out: &mut BytesMut, table: VariableId, start: usize) {
    let entry = u64::from(table.0) | (start as u64) << u32::BITS;
    out.extend_from_slice(&entry.to_le_bytes());
}

/// The tables and keys of a pull or an update. Without rows, it has one variable and no keys.
#[derive(Clone, Copy, Debug)]
pub struct Pack<'a> {
    first: VariableId,
    more_tables: &'a [u8],
    keys: Keys<'a>,
}

impl v1::PullRows {
    /// Returns the requested tables and their keys.
    #[must_use]
    pub fn pack(&self) -> Pack<'_> {
        Pack::new(self.variable, &self.more_tables, &self.keys)
    }
}

impl v1::Update {
    /// Returns the updated variables, and the keys of their row gradients.
    #[must_use]
    pub fn pack(&self) -> Pack<'_> {
        let keys = self.row_gradients().map(|rows| &rows.keys[..]);
        Pack::new(self.variable, &self.more_tables, keys.unwrap_or_default())
    }

    /// Returns the row gradients, whether or not they contribute to a round.
    #[must_use]
    pub fn row_gradients(&self) -> Option<&v1::RowGradients> {
        match self.body.as_ref()? {
            v1::update::Body::Rows(rows)
            | v1::update::Body::Contribution(v1::Contribution {
                body: Some(v1::contribution::Body::Rows(rows)),
                ..
            }) => Some(rows),
            _ => None,
        }
    }
}

impl<'a> Pack<'a> {
    fn new(first: u32, more_tables: &'a [u8], keys: &'a [u8]) -> Self {
        Pack { first: VariableId(first), more_tables, keys: Keys::trusted(keys) }
    }

    /// Returns the number of variables, which is at least 1.
    #[must_use]
    pub fn variable_count(self) -> usize {
        1 + self.more_tables.len() / TABLE_BYTES
    }

    /// Iterates over the variables, each with the position of its first key.
    #[inline]
    pub fn starts(self) -> impl Iterator<Item = (VariableId, usize)> + 'a {
        once((self.first, 0)).chain(self.later_starts())
    }

    /// Iterates over the variables, each with its keys.
    ///
    /// # Panics
    /// May panic unless the pack's message was [validated](crate::convert::validate).
    #[inline]
    pub fn lists(self) -> impl Iterator<Item = (VariableId, Keys<'a>)> + 'a {
        let ends = self.later_starts().map(|(_, start)| start).chain(once(self.keys.len()));
        let list = move |((table, start), end)| (table, self.keys.slice(start..end));
        self.starts().zip(ends).map(list)
    }

    #[inline]
    fn later_starts(self) -> impl Iterator<Item = (VariableId, usize)> + 'a {
        let entries = self.more_tables.as_chunks::<TABLE_BYTES>().0.iter();
        let entries = entries.map(|bytes| u64::from_le_bytes(*bytes));
        entries.map(|entry| (VariableId(entry as u32), (entry >> u32::BITS) as usize))
    }

    /// Checks that the tables divide the keys among them, and that the keys of each are strictly
    /// increasing. `field` names the keys. Returns their number.
    pub(crate) fn validate(self, field: &'static str) -> Result<usize, Invalid> {
        let keys = self.keys;
        if self.more_tables.is_empty() || !keys.as_bytes().len().is_multiple_of(KEY_BYTES) {
            return Keys::new(field, keys.as_bytes()).map(Keys::len);
        }
        if !self.more_tables.len().is_multiple_of(TABLE_BYTES) {
            let problem = format!("must have a length that is a multiple of {TABLE_BYTES} bytes");
            return Err(Invalid::new("more_tables", problem));
        }
        let mut previous = 0;
        let mut descents_between_tables = 0;
        for (table, start) in self.later_starts() {
            if !(previous..=keys.len()).contains(&start) {
                let problem = format!(
                    "table {table} starts at key {start}, but must start between {previous} and {}",
                    keys.len()
                );
                return Err(Invalid::new("more_tables", problem));
            }
            if start > previous && start < keys.len() {
                descents_between_tables += u64::from(keys.get(start - 1) >= keys.get(start));
            }
            previous = start;
        }
        // One pass over all keys is much cheaper than one per table, which only names the key.
        if count_descents(keys.as_bytes()) != descents_between_tables {
            for (_, keys) in self.lists() {
                Keys::new(field, keys.as_bytes())?;
            }
        }
        Ok(keys.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Returns a pull of table 1, and of further tables that start at `starts`.
    fn pull(keys: &[u64], starts: &[usize]) -> v1::PullRows {
        let mut more_tables = BytesMut::new();
        for (table, &start) in (2..).map(VariableId).zip(starts) {
            put_table(&mut more_tables, table, start);
        }
        let keys = keys.iter().flat_map(|key| key.to_le_bytes()).collect();
        v1::PullRows { variable: 1, keys, compressed: false, more_tables: more_tables.freeze() }
    }

    #[test]
    fn tables_that_do_not_divide_the_keys_are_rejected() {
        let rejected = |rows: &v1::PullRows| rows.pack().validate("keys").unwrap_err().field;
        for starts in [&[4][..], &[2, 1], &[u32::MAX as usize]] {
            assert_eq!(rejected(&pull(&[1, 2, 3], starts)), "more_tables", "{starts:?}");
        }
        let mut partial_table = pull(&[1, 2, 3], &[1]);
        partial_table.more_tables.truncate(TABLE_BYTES - 1);
        assert_eq!(rejected(&partial_table), "more_tables");
        let mut partial_key = pull(&[1, 2, 3], &[1]);
        partial_key.keys.truncate(3 * KEY_BYTES - 1);
        assert_eq!(rejected(&partial_key), "keys");
    }

    proptest! {
        #[test]
        fn pack_is_valid_if_the_keys_of_each_table_increase(lists in vec(vec(0..6u64, 0..3), 1..6)) {
            let starts = Vec::from_iter((1..lists.len()).map(|at| lists[..at].concat().len()));
            let keys = lists.concat();
            let rows = pull(&keys, &starts);
            let is_valid = lists.iter().all(|keys| keys.is_sorted_by(|key, next| key < next));
            prop_assert_eq!(rows.pack().validate("keys").ok(), is_valid.then_some(keys.len()));
            prop_assert_eq!(rows.pack().variable_count(), lists.len());
            let read = rows.pack().lists().map(|(table, keys)| (table.0, Vec::from_iter(keys.iter())));
            prop_assert_eq!(Vec::from_iter(read), Vec::from_iter((1u32..).zip(lists)));
        }
    }
}
