//! Deduplicates the keys of a batch and builds its pooling indices. Does no I/O and runs on the
//! reader thread.

use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use downpour_core::protocol::marks::TaskStep;
use downpour_data::RowOrder;
use downpour_features::Encoded;

use super::{JaggedIndices, UniqueKeys, unique};
use crate::spec::{Layout, TableHandle};

/// The place of a batch in the job's tasks, and what a fault has left of an earlier push of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchPlace {
    pub(crate) step: TaskStep,
    /// The numbers of the shards that have applied the batch to any variable.
    pub(crate) applied_on: Vec<usize>,
    /// Whether all shards have applied it to all variables.
    pub(crate) is_applied: bool,
}

/// A batch whose keys are deduplicated but whose embeddings have not been pulled yet.
#[derive(Clone, Debug)]
pub(crate) struct PreparedBatch {
    pub(crate) layout: Arc<Layout>,
    pub(crate) encoded: Encoded,
    /// The epoch that the rows belong to, counted from 0.
    pub(crate) epoch: u64,
    /// The job's progress through its data before this batch, in epochs.
    pub(crate) progress: f32,
    /// The place of the batch in the job's tasks, if shards can recognize it.
    pub(crate) place: Option<BatchPlace>,
    /// Whether the batch counts in the progressive validation of a stream.
    pub(crate) is_scored: bool,
    pub(crate) order: RowOrder,
    /// The unique keys of each table in the layout.
    pub(crate) keys: Vec<UniqueKeys>,
    /// The pooling indices of each feature.
    pub(crate) bags: Vec<JaggedIndices>,
    /// When the batch was read and prepared.
    pub(crate) read: Range<SystemTime>,
}

impl PreparedBatch {
    /// Returns the unique keys of each table, as a pull takes them.
    pub(crate) fn tables(&self) -> Vec<(&TableHandle, &[u64])> {
        self.layout.tables.iter().zip(self.keys.iter().map(Vec::as_slice)).collect()
    }

    /// Returns the positions among a table's keys and in `others` of each key that both have.
    pub(crate) fn common_keys(&self, table: usize, others: &[u64]) -> Vec<(u32, u32)> {
        super::keys::common(&self.keys[table], others)
    }

    pub(crate) fn new(layout: &Arc<Layout>, encoded: Encoded, started: SystemTime) -> Self {
        let mut positions: Vec<Vec<u32>> = vec![Vec::new(); layout.features.len()];
        let mut keys = Vec::new();
        for table in 0..layout.tables.len() {
            let of_table =
                || (0..layout.features.len()).filter(|&f| layout.features[f].table == table);
            let lists: Vec<&[u64]> =
                of_table().map(|feature| encoded.features[feature].keys.as_slice()).collect();
            let (unique, of_lists) = unique(layout.tables[table].arrangement(), &lists);
            keys.push(unique);
            of_table().zip(of_lists).for_each(|(feature, list)| positions[feature] = list);
        }
        let bags = layout.features.iter().zip(&encoded.features).zip(positions);
        let bags = bags
            .map(|((feature, keys), positions)| {
                JaggedIndices::new(feature.pooling, positions, &keys.offsets, &keys.weights)
            })
            .collect();
        let layout = layout.clone();
        let read = started..SystemTime::now();
        Self {
            layout,
            encoded,
            epoch: 0,
            progress: 0.0,
            place: None,
            is_scored: false,
            order: RowOrder::default(),
            keys,
            bags,
            read,
        }
    }
}
