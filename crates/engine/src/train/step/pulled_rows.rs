//! Keeps the rows that stale gradients were computed from (docs/internals/protocol.md 2.15).

use std::collections::BTreeMap;

use downpour_core::cluster::view::JobView;
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::summary;
use downpour_threads::COPYING;
use foldhash::HashMap;

use super::push::Push;
use crate::batch::{BatchKeys, Rows, Shared, SharedFloats};

/// The most pulls of a table that are kept for one push, which bounds a loop that never pushes.
const PULLS_MAX: usize = 32;

#[derive(Debug)]
struct Pull {
    keys: Shared<u64>,
    values: SharedFloats,
    /// How often a batch has each key. It is empty for the rows of a lookup.
    uses: Vec<u32>,
}

#[derive(Debug, Default)]
struct Table {
    pulls: Vec<Pull>,
    /// The uses by lookups.
    uses: HashMap<u64, u32>,
}

/// The rows that the model has read since the last push.
#[derive(Debug, Default)]
pub(crate) struct PulledRows {
    tables: BTreeMap<VariableId, Table>,
    /// The samples of all batches whose gradients have accumulated.
    samples: u64,
}

impl PulledRows {
    /// Returns the new pull, unless the rows need not be kept.
    fn add(&mut self, view: &JobView, rows: &Rows) -> Option<&mut Pull> {
        let rule = view.variable(rows.table.id())?.spec.optimizer;
        if rows.keys.is_empty() || !rule.corrects_staleness() || rule.frozen {
            return None;
        }
        let pulls = &mut self.tables.entry(rows.table.id()).or_default().pulls;
        if pulls.len() == PULLS_MAX {
            return None;
        }
        pulls.push(Pull { keys: rows.keys.clone(), values: rows.values.clone(), uses: Vec::new() });
        pulls.last_mut()
    }

    pub(crate) fn add_lookup(&mut self, view: &JobView, rows: &Rows) {
        self.add(view, rows);
    }

    /// Adds the rows of each table of a batch, and counts their uses.
    pub(crate) fn add_batch(
        &mut self,
        view: &JobView,
        keys: &BatchKeys,
        rows: &[Rows],
        samples: u64,
    ) {
        let mut is_kept = false;
        for (table, rows) in rows.iter().enumerate() {
            if let Some(pull) = self.add(view, rows) {
                pull.uses = vec![0; rows.keys.len()];
                keys.indices(table).for_each(|index| pull.uses[index as usize] += 1);
                is_kept = true;
            }
        }
        self.samples += if is_kept { samples } else { 0 };
    }

    /// Counts the uses of rows by a lookup, if their table has any rows here.
    pub(crate) fn count<'a>(&mut self, table: VariableId, keys: impl IntoIterator<Item = &'a u64>) {
        if let Some(table) = self.tables.get_mut(&table).filter(|own| own.pulls.len() < PULLS_MAX) {
            for &key in keys {
                let uses = table.uses.entry(key).or_default();
                *uses = uses.saturating_add(1);
            }
        }
    }

    /// Returns, for each table of `push`, the summaries of the first pulled values of its keys.
    pub(crate) fn into_summaries(
        self,
        push: &Push,
        samples: u64,
    ) -> BTreeMap<VariableId, Vec<f32>> {
        let mut tables = self.tables;
        let samples = self.samples.max(samples).max(1);
        let rows = push.rows.iter().filter(|(_, keys, _)| !keys.is_empty());
        let bytes = rows.clone().map(|(.., gradients)| size_of_val(&gradients[..])).sum();
        let rows = rows.filter_map(|pushed| Some((pushed, tables.remove(&pushed.0)?)));
        let summaries = COPYING.map(bytes, rows, |((id, keys, gradients), table)| {
            let values = arrange(&table.pulls, keys);
            let dim = values.len() / keys.len();
            let rows = values.chunks(dim).zip(gradients.chunks(dim));
            let summaries = rows.zip(table.uses_of(keys)).map(|((row, gradient), uses)| {
                summary(row, gradient, uses as f32 / samples as f32)
            });
            (*id, Vec::from_iter(summaries))
        });
        summaries.into_iter().collect()
    }
}

impl Table {
    fn uses_of(mut self, keys: &[u64]) -> Vec<u32> {
        if let [pull] = &mut self.pulls[..]
            && self.uses.is_empty()
            && pull.uses.len() == keys.len()
            && *pull.keys == *keys
        {
            return std::mem::take(&mut pull.uses);
        }
        for (&key, &count) in self.pulls.iter().flat_map(|pull| pull.keys.iter().zip(&pull.uses)) {
            let uses = self.uses.entry(key).or_default();
            *uses = uses.saturating_add(count);
        }
        keys.iter().map(|key| self.uses.get(key).copied().unwrap_or_default()).collect()
    }
}

/// Returns the first row of each key in `pulls`, which is not empty, and NaN for other keys.
fn arrange(pulls: &[Pull], keys: &[u64]) -> SharedFloats {
    if *pulls[0].keys == *keys {
        return pulls[0].values.clone();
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
        let pull = |keys: Vec<u64>, values: Vec<f32>| Pull {
            keys: keys.into(),
            values: values.into(),
            uses: vec![1, 2],
        };
        let pulls = vec![pull(vec![1, 2], vec![10.0, 20.0]), pull(vec![2, 3], vec![21.0, 31.0])];
        let rows = arrange(&pulls, &[3, 2, 4]);
        let table = Table { pulls, uses: [(3, 5)].into_iter().collect() };
        assert_eq!(table.uses_of(&[3, 2, 4]), [7, 3, 0]);
        assert_eq!(rows[..2], [31.0, 20.0]);
        assert!(rows[2].is_nan());
    }
}
