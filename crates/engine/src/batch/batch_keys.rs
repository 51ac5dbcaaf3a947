//! The distinct keys of a batch for all tables. Does no I/O.

use std::ops::Range;
use std::sync::Arc;

use downpour_client::ArrangedKeys;
use downpour_features::{Encoded, Pooling};
use downpour_threads::DECODING;

use super::keys::{KEY_WORK_BYTES, number, rank};
use super::{Gather, JaggedIndices, PADDING_KEY, Rows, Shared, SharedFloats};
use crate::spec::Layout;

/// The keys of a batch, in the order that its rows and their gradients have too.
///
/// The tables follow each other by descending dimension, so the rows of one dimension form one
/// matrix. Within a table, the keys are ordered by shard.
#[derive(Debug)]
pub struct BatchKeys {
    /// The distinct keys of each table in turn.
    pub keys: ArrangedKeys,
    /// For the IDs of each table in turn, feature by feature, the row in that table's matrix.
    pub positions: Shared<u32>,
    layout: Arc<Layout>,
    /// In the order of [`Layout::tables`].
    spans: Vec<TableSpan>,
}

/// The part of a [`BatchKeys`] that belongs to a table, or to several adjacent ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableSpan {
    /// The range in [`BatchKeys::keys`].
    pub keys: Range<usize>,
    /// The range in the floats of all rows.
    pub floats: Range<usize>,
    /// The range in [`BatchKeys::positions`].
    pub ids: Range<usize>,
    /// The position of the first key.
    pub first_row: u32,
}

impl TableSpan {
    /// Extends the span by `next` and returns true, if that follows it.
    pub fn join(&mut self, next: &Self) -> bool {
        let follows = (self.keys.end, self.ids.end) == (next.keys.start, next.ids.start);
        if follows {
            self.keys.end = next.keys.end;
            self.floats.end = next.floats.end;
            self.ids.end = next.ids.end;
        }
        follows
    }
}

/// Returns the IDs of each feature of a table.
fn ids_of<'a>(layout: &'a Layout, batch: &'a Encoded, table: usize) -> Vec<&'a [u64]> {
    layout.features_of[table].iter().map(|&feature| &batch.features[feature].keys[..]).collect()
}

impl BatchKeys {
    pub(crate) fn new(layout: &Arc<Layout>, batch: &Encoded) -> Self {
        let count = batch.features.iter().map(|feature| feature.keys.len()).sum();
        let mut positions = vec![0; count];
        let mut rest = &mut positions[..];
        let tables = layout.by_width.iter().map(|&table| {
            let lists = ids_of(layout, batch, table);
            let count = lists.iter().map(|list| list.len()).sum();
            let (own, later) = std::mem::take(&mut rest).split_at_mut(count);
            rest = later;
            (table, lists, own)
        });
        let tables = DECODING.map(count * KEY_WORK_BYTES, tables, |(table, lists, own)| {
            (table, number(layout.tables[table].arrangement(), &lists, own), own)
        });
        let mut arranged = Vec::with_capacity(tables.len());
        let mut spans = vec![TableSpan::default(); tables.len()];
        let (mut last, mut last_dim) = (TableSpan::default(), 0);
        for (table, own_keys, own_positions) in tables {
            let dim = layout.tables[table].dim() as usize;
            let after = |range: &Range<usize>, len| range.end..range.end + len;
            let first_row = last.first_row + last.keys.len() as u32;
            let first_row = if dim == last_dim { first_row } else { 0 };
            last = TableSpan {
                keys: after(&last.keys, own_keys.keys().len()),
                floats: after(&last.floats, own_keys.keys().len() * dim),
                ids: after(&last.ids, own_positions.len()),
                first_row,
            };
            last_dim = dim;
            spans[table] = last.clone();
            rank(&own_keys, first_row, own_positions);
            arranged.push(own_keys);
        }
        Self {
            keys: ArrangedKeys::new(arranged),
            positions: positions.into(),
            layout: layout.clone(),
            spans,
        }
    }

    /// Returns the distinct keys of one of [`Layout::tables`].
    pub(crate) fn of_table(&self, table: usize) -> &[u64] {
        &self.keys.all()[self.spans[table].keys.clone()]
    }

    /// Returns the number of floats in all rows.
    pub(crate) fn floats(&self) -> usize {
        self.layout.by_width.last().map_or(0, |&table| self.spans[table].floats.end)
    }

    /// Divides all rows among [`Layout::tables`].
    pub(crate) fn divide<'a>(&self, mut floats: &'a mut [f32]) -> Vec<&'a mut [f32]> {
        let mut parts = Vec::from_iter(self.spans.iter().map(|_| <&mut [f32]>::default()));
        for &table in &self.layout.by_width {
            (parts[table], floats) = floats.split_at_mut(self.spans[table].floats.len());
        }
        parts
    }

    /// Returns a view of each table's part of all rows.
    pub(crate) fn rows(&self, values: &SharedFloats) -> Vec<Rows> {
        let rows = self.layout.tables.iter().zip(&self.spans).map(|(table, span)| Rows {
            table: table.clone(),
            keys: self.keys.all().slice(span.keys.clone()),
            values: values.slice(span.floats.clone()),
        });
        rows.collect()
    }

    /// Returns for each ID of a table its index among the table's keys.
    pub(crate) fn indices(&self, table: usize) -> impl Iterator<Item = u32> {
        let span = &self.spans[table];
        self.positions[span.ids.clone()].iter().map(|position| position - span.first_row)
    }

    /// Returns how each feature of `batch` is pooled from the rows of its table.
    pub(crate) fn gathers(&self, batch: &Encoded) -> Vec<Gather> {
        let mut indices = Vec::from_iter((0..self.spans.len()).map(|table| self.indices(table)));
        let gathers = self.layout.features.iter().zip(&batch.features).map(|(feature, ids)| {
            let positions = indices[feature.table].by_ref().take(ids.keys.len()).collect();
            Gather {
                bags: JaggedIndices::new(feature.pooling, positions, &ids.offsets, &ids.weights),
                width: (feature.pooling == Pooling::Padded).then_some(feature.max_len),
            }
        });
        gathers.collect()
    }

    /// Returns the span of a table if `ids` are exactly its IDs in `batch`, and none is padding.
    pub(crate) fn find(
        &self,
        batch: &Encoded,
        table: &str,
        mut ids: &[u64],
        padding: Option<u64>,
    ) -> Option<&TableSpan> {
        let table = *self.layout.table_index.get(table)?;
        let span = &self.spans[table];
        let is_here = |&key: &u64| self.keys.contains(span.keys.clone(), key);
        let has_padding = [Some(PADDING_KEY), padding].iter().flatten().any(is_here);
        if has_padding || ids.len() != span.ids.len() {
            return None;
        }
        let mut lists = ids_of(&self.layout, batch, table).into_iter();
        lists.all(|list| ids.split_off(..list.len()) == Some(list)).then_some(span)
    }
}
