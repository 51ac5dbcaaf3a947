//! Gradients of table rows.

use super::{Shared, SharedFloats, unique};
use crate::spec::TableHandle;
use downpour_features::pool::add;

/// The sparse gradient of a table, with one row per key.
#[derive(Clone, Debug)]
pub struct TableGradient {
    /// The table that the rows belong to.
    pub table: TableHandle,
    /// The key of each row, as in [`Rows::keys`](super::Rows::keys).
    pub keys: Shared<u64>,
    /// The gradient, as a row-major `[keys, dim]` matrix.
    pub gradient: SharedFloats,
}

impl TableGradient {
    /// Merges the gradients of each table, summing the rows of equal keys.
    pub fn merge(all: Vec<Self>) -> Vec<Self> {
        let mut by_table: Vec<Vec<Self>> = Vec::new();
        for one in all {
            match by_table.iter_mut().find(|same| same[0].table.id() == one.table.id()) {
                Some(same) => same.push(one),
                None => by_table.push(vec![one]),
            }
        }
        by_table.into_iter().map(Self::sum).collect()
    }

    fn sum(mut same: Vec<Self>) -> Self {
        if same.len() == 1 {
            return same.remove(0);
        }
        let lists: Vec<&[u64]> = same.iter().map(|one| &one.keys[..]).collect();
        let (keys, positions) = unique(same[0].table.arrangement(), &lists);
        let dim = same[0].table.dim() as usize;
        let mut gradient = vec![0.0; keys.len() * dim];
        for (one, positions) in same.iter().zip(positions) {
            for (row, position) in one.gradient.chunks_exact(dim).zip(positions) {
                add(&mut gradient[position as usize * dim..][..dim], row, 1.0);
            }
        }
        Self { table: same.remove(0).table, keys: keys.into(), gradient: gradient.into() }
    }
}
