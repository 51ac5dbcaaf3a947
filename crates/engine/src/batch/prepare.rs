//! A batch on its way from the reader to its step.

use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::task_queue::Suspect;
use downpour_data::RowOrder;
use downpour_features::Encoded;

use super::BatchKeys;
use crate::spec::Layout;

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
    /// Whether a failure that the program survives only leads to trying its halves.
    pub(crate) is_divisible: bool,
}

/// A batch whose keys are deduplicated but whose embeddings have not been pulled yet.
#[derive(Clone, Debug)]
pub(crate) struct PreparedBatch {
    pub(crate) layout: Arc<Layout>,
    pub(crate) encoded: Arc<Encoded>,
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
    pub(crate) keys: Arc<BatchKeys>,
    /// When the batch was read and prepared.
    pub(crate) read: Range<SystemTime>,
}

impl PreparedBatch {
    /// Returns the positions among a table's keys and in `others` of each key that both have.
    pub(crate) fn common_keys(&self, table: usize, others: &[u64]) -> Vec<(u32, u32)> {
        super::keys::common(self.keys.of_table(table), others)
    }

    pub(crate) fn new(layout: &Arc<Layout>, encoded: Encoded, started: SystemTime) -> Self {
        let keys = BatchKeys::new(layout, &encoded).into();
        Self {
            layout: layout.clone(),
            encoded: encoded.into(),
            epoch: 0,
            progress: 0.0,
            place: None,
            trial: None,
            is_scored: false,
            order: RowOrder::default(),
            keys,
            read: started..SystemTime::now(),
        }
    }
}
