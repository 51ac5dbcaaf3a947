//! Keeps the rows that stale gradients were computed from (docs/internals/protocol.md 2.15).

use std::collections::BTreeMap;

use downpour_core::cluster::view::JobView;
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::summary;
use downpour_threads::COPYING;
use foldhash::HashMap;

use super::pipeline::Push;
use crate::batch::{KEY_WORK_BYTES, PreparedBatch};

/// The most pulls of a table that are kept for one push, which bounds a loop that never pushes.
const PULLS_MAX: usize = 32;

#[derive(Debug)]
struct Pull {
    keys: Vec<u64>,
    values: Vec<f32>,
}

#[derive(Debug, Default)]
struct Table {
    pulls: Vec<Pull>,
    uses: HashMap<u64, u32>,
}

impl Table {
    fn count<'a>(&mut self, keys: impl IntoIterator<Item = &'a u64>) {
        if self.pulls.len() < PULLS_MAX {
            self.uses.reserve(self.pulls[0].keys.len().saturating_sub(self.uses.len()));
            for &key in keys {
                let uses = self.uses.entry(key).or_default();
                *uses = uses.saturating_add(1);
            }
        }
    }
}

/// The rows that the model has read since the last push.
#[derive(Debug, Default)]
pub(super) struct PulledRows {
    tables: BTreeMap<VariableId, Table>,
    /// The samples of all batches whose gradients have accumulated.
    samples: u64,
}

impl PulledRows {
    pub(super) fn add(&mut self, view: &JobView, table: VariableId, keys: &[u64], values: &[f32]) {
        let optimizer = view.variable(table).map(|variable| variable.spec.optimizer);
        if keys.is_empty()
            || !optimizer.is_some_and(|rule| rule.corrects_staleness() && !rule.frozen)
        {
            return;
        }
        let pulls = &mut self.tables.entry(table).or_default().pulls;
        if pulls.len() < PULLS_MAX {
            pulls.push(Pull { keys: keys.to_vec(), values: values.to_vec() });
        }
    }

    /// Like [`PulledRows::count`], for all keys of a batch.
    pub(super) fn count_batch(&mut self, PreparedBatch { layout, encoded, .. }: &PreparedBatch) {
        if self.tables.values().any(|table| table.pulls.len() < PULLS_MAX) {
            self.samples += encoded.rows() as u64;
            let count: usize = encoded.features.iter().map(|feature| feature.keys.len()).sum();
            COPYING.map(count * KEY_WORK_BYTES, &mut self.tables, |(id, table)| {
                for (feature, keys) in layout.features.iter().zip(&encoded.features) {
                    if layout.tables[feature.table].id() == *id {
                        table.count(&keys.keys);
                    }
                }
            });
        }
    }

    /// Counts the uses of rows, if their table has been [added](PulledRows::add).
    pub(super) fn count<'a>(&mut self, table: VariableId, keys: impl IntoIterator<Item = &'a u64>) {
        if let Some(table) = self.tables.get_mut(&table) {
            table.count(keys);
        }
    }

    /// Returns, for each table of `push`, the summaries of the first pulled values of its keys.
    pub(super) fn into_summaries(
        self,
        push: &Push,
        samples: u64,
    ) -> BTreeMap<VariableId, Vec<f32>> {
        let mut tables = self.tables;
        let samples = self.samples.max(samples).max(1);
        let rows = push.rows.iter().filter(|(_, keys, _)| !keys.is_empty());
        let bytes = rows.clone().map(|(.., gradients)| size_of_val(&gradients[..])).sum();
        let rows = rows.filter_map(|pushed| Some((pushed, tables.remove(&pushed.0)?)));
        let summaries =
            COPYING.map(bytes, rows, |((id, keys, gradients), Table { pulls, uses })| {
                let values = arrange(pulls, keys);
                let dim = values.len() / keys.len();
                let rows = keys.iter().zip(values.chunks(dim).zip(gradients.chunks(dim)));
                let summaries = rows.map(|(key, (row, gradient))| {
                    let uses = uses.get(key).copied().unwrap_or_default();
                    summary(row, gradient, uses as f32 / samples as f32)
                });
                (*id, Vec::from_iter(summaries))
            });
        summaries.into_iter().collect()
    }
}

/// Returns the first row of each key in `pulls`, which is not empty, and NaN for other keys.
fn arrange(mut pulls: Vec<Pull>, keys: &[u64]) -> Vec<f32> {
    if pulls[0].keys == keys {
        return pulls.swap_remove(0).values;
    }
    let dim = pulls[0].values.len() / pulls[0].keys.len();
    let rows = pulls.iter().rev().flat_map(|pull| pull.keys.iter().zip(pull.values.chunks(dim)));
    let rows: HashMap<_, _> = rows.collect();
    let unknown = vec![f32::NAN; dim];
    keys.iter().flat_map(|key| rows.get(key).copied().unwrap_or(&unknown)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accumulated_gradient_gets_the_first_pull_of_each_row() {
        let first = Pull { keys: vec![1, 2], values: vec![10.0, 20.0] };
        let second = Pull { keys: vec![2, 3], values: vec![21.0, 31.0] };
        let rows = arrange(vec![first, second], &[3, 2, 4]);
        assert_eq!(rows[..2], [31.0, 20.0]);
        assert!(rows[2].is_nan());
    }
}
