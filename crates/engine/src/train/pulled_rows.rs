//! Keeps the rows that stale gradients were computed from (docs/internals/protocol.md 2.15).

use std::collections::BTreeMap;

use downpour_core::cluster::view::JobView;
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::projection;
use foldhash::HashMap;

use super::pipeline::Push;

/// The most pulls of a table that are kept for one push, which bounds a loop that never pushes.
const PULLS_MAX: usize = 32;

#[derive(Debug)]
struct Pull {
    keys: Vec<u64>,
    values: Vec<f32>,
}

/// The rows that the model has read since the last push.
#[derive(Debug, Default)]
pub(super) struct PulledRows(BTreeMap<VariableId, Vec<Pull>>);

impl PulledRows {
    pub(super) fn add(&mut self, view: &JobView, table: VariableId, keys: &[u64], values: &[f32]) {
        let optimizer = view.variable(table).map(|variable| variable.spec.optimizer);
        if keys.is_empty() || !optimizer.is_some_and(|rule| rule.damps_stale_rows() && !rule.frozen)
        {
            return;
        }
        let pulls = self.0.entry(table).or_default();
        if pulls.len() < PULLS_MAX {
            pulls.push(Pull { keys: keys.to_vec(), values: values.to_vec() });
        }
    }

    /// Returns, for each table of `push`, the projections of the first pulled values of its keys.
    pub(super) fn take_for(&mut self, push: &Push) -> BTreeMap<VariableId, Vec<f32>> {
        let mut tables = std::mem::take(&mut self.0);
        let rows = push.rows.iter().filter(|(_, keys, _)| !keys.is_empty());
        let projections = rows.filter_map(|(id, keys, gradients)| {
            let values = arrange(tables.remove(id)?, keys);
            let dim = values.len() / keys.len();
            let pairs = values.chunks(dim).zip(gradients.chunks(dim));
            let sums = pairs
                .map(|(row, gradient)| projection(row.iter().copied(), gradient.iter().copied()));
            Some((*id, sums.collect()))
        });
        projections.collect()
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
