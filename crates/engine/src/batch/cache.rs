//! The rows that a step has pulled, for bindings whose models choose keys in the forward pass.
//! Does no I/O.

use std::sync::OnceLock;

use foldhash::HashMap;

use super::{PADDING_KEY, Rows, Shared, UniqueKeys, unique};
use crate::spec::TableHandle;

/// The pulled rows of one table. Repeated lookups of a key in one step read the same row.
#[derive(Debug)]
pub struct RowCache {
    /// The rows that have come with the step's batch.
    rows: Rows,
    /// Those that lookups have pulled since. Their positions follow the others.
    added: Selection,
    /// The position of each key. It is built when a lookup needs it.
    index: OnceLock<HashMap<u64, u32>>,
}

/// The distinct rows that lookups need, from tables of the same dimension.
#[derive(Debug, Default, PartialEq)]
pub struct Selection {
    /// The key of each row.
    pub keys: Vec<u64>,
    /// The rows, as a row-major `[keys, dim]` matrix.
    pub values: Vec<f32>,
}

impl From<Rows> for RowCache {
    fn from(rows: Rows) -> Self {
        Self { rows, added: Selection::default(), index: OnceLock::new() }
    }
}

impl RowCache {
    /// The position of a padding key.
    pub const PADDING: u32 = u32::MAX;

    /// Creates an empty cache.
    #[must_use]
    pub fn new(table: TableHandle) -> Self {
        Rows { table, keys: Shared::default(), values: Shared::default() }.into()
    }

    /// Returns the table of the rows.
    #[must_use]
    pub fn table(&self) -> &TableHandle {
        &self.rows.table
    }

    /// Returns the number of rows.
    #[must_use]
    pub fn count(&self) -> usize {
        self.rows.keys.len() + self.added.keys.len()
    }

    fn keys(&self) -> impl Iterator<Item = u64> {
        self.rows.keys.iter().chain(&self.added.keys).copied()
    }

    /// Returns the position of every key, and the distinct keys that must be pulled. Their
    /// positions follow those of the cached rows. [`PADDING_KEY`] and `padding` have the position
    /// [`RowCache::PADDING`].
    #[must_use]
    pub fn locate(&self, keys: &[u64], padding: Option<u64>) -> (Vec<u32>, UniqueKeys) {
        let index = self.index.get_or_init(|| self.keys().zip(0..).collect());
        let mut missing = Vec::new();
        let mut places = Vec::new();
        let position = |(place, &key): (usize, &u64)| match index.get(&key) {
            _ if key == PADDING_KEY || Some(key) == padding => Self::PADDING,
            Some(&position) => position,
            None => {
                missing.push(key);
                places.push(place);
                0
            }
        };
        let mut positions: Vec<u32> = keys.iter().enumerate().map(position).collect();
        let (missing, ranks) = unique(self.rows.table.arrangement(), &[&missing]);
        for (place, rank) in places.into_iter().zip(ranks.into_iter().flatten()) {
            positions[place] = self.count() as u32 + rank;
        }
        (positions, missing)
    }

    /// Adds the rows of keys that are not cached yet.
    pub fn extend(&mut self, keys: &[u64], values: &[f32]) {
        let first = self.count() as u32;
        if let Some(index) = self.index.get_mut() {
            index.extend(keys.iter().copied().zip(first..));
        }
        self.added.keys.extend_from_slice(keys);
        self.added.values.extend_from_slice(values);
    }

    /// Appends the rows at `positions` to `selection`, once each, and changes `positions` to point
    /// there. Rows that no lookup needs are left out, because pushing a gradient of zero would
    /// create them and apply weight decay. `pulled` has the missing rows, unless they were added.
    pub fn select(&self, pulled: Selection, positions: &mut [u32], selection: &mut Selection) {
        if self.count() == 0 && selection.keys.is_empty() {
            // A lookup needs every row that was pulled for it.
            *selection = pulled;
            return;
        }
        let dim = self.rows.table.dim() as usize;
        let mut ranks = vec![Self::PADDING; self.count() + pulled.keys.len()];
        for &position in positions.iter().filter(|&&position| position != Self::PADDING) {
            ranks[position as usize] = 0;
        }
        selection.values.reserve(ranks.len().min(positions.len()) * dim);
        let values = self.rows.values.chunks_exact(dim).chain(self.added.values.chunks_exact(dim));
        let rows =
            self.keys().chain(pulled.keys).zip(values.chain(pulled.values.chunks_exact(dim)));
        for (rank, (key, row)) in ranks.iter_mut().zip(rows).filter(|(rank, _)| **rank == 0) {
            *rank = selection.keys.len() as u32;
            selection.keys.push(key);
            selection.values.extend_from_slice(row);
        }
        for position in positions.iter_mut().filter(|position| **position != Self::PADDING) {
            *position = ranks[*position as usize];
        }
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::id::VariableId;

    use super::*;

    #[test]
    fn lookups_share_rows_and_select_only_their_own() {
        let table = TableHandle::new("t", 1, VariableId(1), 0, 1.into());
        let rows = Rows { table, keys: vec![5, 7].into(), values: vec![0.5, 0.7].into() };
        let mut cache = RowCache::from(rows);
        assert_eq!(cache.locate(&[7, 5, 7], None), (vec![1, 0, 1], vec![]));
        assert_eq!(cache.locate(&[7, 5, 7], Some(5)).0, [1, RowCache::PADDING, 1]);
        let (positions, missing) = cache.locate(&[9, 7, 0, 9, PADDING_KEY, 8], Some(0));
        assert_eq!(missing, [8, 9]);
        let pulled = || Selection { keys: vec![8, 9], values: vec![0.8, 0.9] };
        let select = |cache: &RowCache, pulled| {
            let mut positions = positions.clone();
            let mut selection = Selection { keys: vec![1], values: vec![0.1] };
            cache.select(pulled, &mut positions, &mut selection);
            assert_eq!(positions, [3, 1, RowCache::PADDING, 3, RowCache::PADDING, 2]);
            let expected = Selection { keys: vec![1, 7, 8, 9], values: vec![0.1, 0.7, 0.8, 0.9] };
            assert_eq!(selection, expected);
        };
        select(&cache, pulled());
        assert_eq!(cache.locate(&[7, 9], None), (vec![1, 2], vec![9]));

        cache.extend(&missing, &pulled().values);
        select(&cache, Selection::default());
        assert_eq!(cache.locate(&[7, 9], None), (vec![1, 3], vec![]));
    }

    #[test]
    fn empty_cache_selects_the_pulled_rows_after_earlier_ones() {
        let cache = RowCache::new(TableHandle::new("t", 1, VariableId(1), 0, 1.into()));
        let mut selection = Selection::default();
        for first in [0, 2] {
            let (mut positions, keys) = cache.locate(&[9, PADDING_KEY, 8, 9], None);
            let pulled = Selection { keys, values: vec![0.8, 0.9] };
            cache.select(pulled, &mut positions, &mut selection);
            assert_eq!(positions, [first + 1, RowCache::PADDING, first, first + 1]);
        }
        let expected = Selection { keys: vec![8, 9, 8, 9], values: vec![0.8, 0.9, 0.8, 0.9] };
        assert_eq!(selection, expected);
    }
}
