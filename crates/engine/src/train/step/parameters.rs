//! The values that a loader's step brings to a binding. Does no I/O.

use std::sync::Arc;

use downpour_features::Encoded;

use crate::batch::{BatchKeys, SharedFloats, TableSpan};

/// The values that a loader's step brings to the model.
pub struct Parameters {
    /// The rows of the batch's keys. [`StepState::lookup`](crate::StepState::lookup) has those of
    /// any other keys.
    pub rows: BatchRows,
    /// The dense variables one after the other, in the order given to
    /// [`StepState::new`](crate::StepState::new), and the number of floats of each. `None` if the
    /// model keeps its values.
    pub dense: Option<(Vec<f32>, Vec<usize>)>,
}

/// The result of looking up all keys of a batch, which is what most models do.
#[derive(Clone, Debug)]
pub struct BatchRows {
    /// The distinct keys, and the row of each ID.
    pub keys: Arc<BatchKeys>,
    /// The rows of those keys, where their pull has left them.
    pub values: SharedFloats,
    pub(crate) batch: Arc<Encoded>,
}

impl BatchRows {
    /// Returns where the rows of a table are, if `ids` are exactly the batch's IDs for it, feature
    /// by feature, and none of them is `padding` or [`PADDING_KEY`](crate::batch::PADDING_KEY).
    #[must_use]
    pub fn find(&self, table: &str, ids: &[u64], padding: Option<u64>) -> Option<&TableSpan> {
        self.keys.find(&self.batch, table, ids, padding)
    }
}
