//! Deduplicates the keys of a batch and builds its pooling indices. Does no I/O and runs on the
//! reader thread, with helpers if there are enough cores.

use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::task_queue::Suspect;
use downpour_data::RowOrder;
use downpour_features::{Encoded, Keys};
use downpour_threads::DECODING;

use super::{JaggedIndices, UniqueKeys, unique};
use crate::spec::{Layout, TableHandle};

/// The memory that a key takes while it is hashed and sorted.
pub(crate) const KEY_WORK_BYTES: usize = 32;

/// The place of a batch in the job's tasks, and what a fault has left of an earlier push of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchPlace {
    pub(crate) step: TaskStep,
    /// The numbers of the shards that have applied the batch to any variable.
    pub(crate) applied_on: Vec<usize>,
    /// Those of them that have applied it to all variables.
    pub(crate) complete_on: Vec<usize>,
    /// Whether all shards have applied it to all variables.
    pub(crate) is_applied: bool,
}

/// The rows of a batch in its task, and how often they have failed.
#[derive(Clone, Debug)]
pub(crate) struct Trial {
    pub(crate) suspect: Suspect,
    /// Identifies the task's records, even in a job that was restored.
    pub(crate) key: u64,
    pub(crate) ends_task: bool,
    /// The most records that can only be skipped together, because they are a list.
    pub(crate) list_rows: u64,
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
    /// Set if the batch is from one of the job's tasks.
    pub(crate) trial: Option<Box<Trial>>,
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
        let count: usize = encoded.features.iter().map(|feature| feature.keys.len()).sum();
        let tables = DECODING.map(count * KEY_WORK_BYTES, 0..layout.tables.len(), |table| {
            prepare_table(layout, &encoded, table)
        });
        let (keys, bags): (Vec<_>, Vec<_>) = tables.into_iter().unzip();
        let mut bags = Vec::from_iter(bags.into_iter().flatten());
        bags.sort_unstable_by_key(|(feature, _)| *feature);
        let bags = bags.into_iter().map(|(_, bags)| bags).collect();
        let layout = layout.clone();
        let read = started..SystemTime::now();
        Self {
            layout,
            encoded,
            epoch: 0,
            progress: 0.0,
            place: None,
            trial: None,
            is_scored: false,
            order: RowOrder::default(),
            keys,
            bags,
            read,
        }
    }
}

/// Returns the unique keys of a table, and the number and pooling indices of each of its features.
fn prepare_table(
    layout: &Layout,
    encoded: &Encoded,
    table: usize,
) -> (UniqueKeys, Vec<(usize, JaggedIndices)>) {
    let features =
        || (0..layout.features.len()).filter(|&feature| layout.features[feature].table == table);
    let lists = Vec::from_iter(features().map(|feature| encoded.features[feature].keys.as_slice()));
    let (keys, positions) = unique(layout.tables[table].arrangement(), &lists);
    let bags = features().zip(positions).map(|(feature, positions)| {
        let Keys { offsets, weights, .. } = &encoded.features[feature];
        (feature, JaggedIndices::new(layout.features[feature].pooling, positions, offsets, weights))
    });
    (keys, bags.collect())
}
