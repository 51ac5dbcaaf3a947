//! The values that a loader's step brings to a binding. Does no I/O.

use std::sync::Arc;

use downpour_core::id::VariableId;
use downpour_threads::COPYING;

use super::{DenseWeights, Step};
use crate::batch::{PADDING_KEY, Rows};
use crate::{Error, Result};

/// The values that a loader's step brings to the model.
pub struct Parameters {
    /// The rows of the batch's keys. [`StepState::lookup`](super::StepState::lookup) has those that
    /// are left out.
    pub rows: BatchRows,
    /// The dense variables, in the order given to [`StepState::new`](super::StepState::new). `None`
    /// if the model keeps its values.
    pub dense: Option<PulledValues>,
}

/// The result of looking up all keys of a batch, which is what most models do.
#[derive(Default)]
pub struct BatchRows {
    /// The tables by ascending dimension, each with its numbers of rows and of `ids`.
    pub tables: Vec<(String, usize, usize)>,
    /// The distinct keys of each table in turn.
    pub keys: Vec<u64>,
    /// The rows of `keys`.
    pub values: PulledValues,
    /// The keys of each table in turn, feature by feature.
    pub ids: Vec<u64>,
    /// The row of each of `ids`, counted over all tables.
    pub positions: Vec<i64>,
}

/// The rows of tables or the values of dense variables, still where their pull has left them. A
/// binding copies them once, into memory of its choice, such as the pinned memory of a GPU.
#[derive(Default)]
pub struct PulledValues {
    tables: Vec<Arc<Rows>>,
    dense: Option<Box<(DenseWeights, Vec<VariableId>)>>,
}

impl BatchRows {
    /// Arranges the `pulled` rows of a step. A table is left out if padding is among its keys.
    pub(super) fn new(step: &Step, pulled: &[Arc<Rows>]) -> Self {
        let mut all = Self::default();
        let count = step.gathers.iter().map(|gather| gather.bags.positions.len()).sum();
        all.ids.reserve(count);
        all.positions.reserve(count);
        all.keys.reserve(pulled.iter().map(|rows| rows.keys.len()).sum());
        let mut tables = Vec::from_iter(pulled.iter().enumerate());
        tables.retain(|(_, rows)| !rows.keys.contains(&PADDING_KEY));
        tables.sort_by_key(|(_, rows)| rows.table.dim());
        for (table, rows) in tables {
            let first_row = all.keys.len() as i64;
            let first_id = all.ids.len();
            let features = step.layout().features.iter().zip(&step.batch().features);
            for ((_, keys), gather) in
                features.zip(&step.gathers).filter(|((feature, _), _)| feature.table == table)
            {
                all.ids.extend_from_slice(&keys.keys);
                all.positions
                    .extend(gather.bags.positions.iter().map(|&at| first_row + i64::from(at)));
            }
            all.keys.extend_from_slice(&rows.keys);
            all.values.tables.push(Arc::clone(rows));
            all.tables.push((rows.table.name().into(), rows.keys.len(), all.ids.len() - first_id));
        }
        all
    }
}

impl PulledValues {
    /// Returns `None` unless `weights` has all of these variables.
    pub(super) fn of_dense(weights: DenseWeights, variables: &[VariableId]) -> Option<Self> {
        let has_all = variables.iter().all(|&id| weights.values(id).is_some());
        let dense = Box::new((weights, variables.to_vec()));
        has_all.then(|| Self { tables: Vec::new(), dense: Some(dense) })
    }

    /// Returns the row-major values of each table or variable.
    #[must_use]
    pub fn parts(&self) -> Vec<&[f32]> {
        let mut parts = Vec::from_iter(self.tables.iter().map(|rows| rows.values.as_slice()));
        if let Some((weights, variables)) = self.dense.as_deref() {
            parts.extend(variables.iter().filter_map(|&id| weights.values(id)));
        }
        parts
    }

    /// Copies the parts into `target`, one after the other.
    ///
    /// # Errors
    /// Fails if `target` has another length than all parts together.
    pub fn move_to(self, target: &mut [f32]) -> Result<()> {
        let parts = self.parts();
        let floats: usize = parts.iter().map(|part| part.len()).sum();
        if floats != target.len() {
            let message = format!("the target must have {floats} floats, got {}", target.len());
            return Err(Error::usage(message));
        }
        let mut rest = target;
        let mut copies = Vec::with_capacity(parts.len());
        for part in parts {
            let (own, later) = std::mem::take(&mut rest).split_at_mut(part.len());
            copies.push((own, part));
            rest = later;
        }
        COPYING.map(floats * size_of::<f32>(), copies, |(own, part)| own.copy_from_slice(part));
        Ok(())
    }
}
