//! The size of a shard as the coordinators count it.

use downpour_core::cluster::capacity::ReplicaSize;
use downpour_core::model::tensor_bytes::FLOAT_BYTES;

use super::{Parameters, ShardState};
use crate::storage::arena::HEADER_WORDS;

impl ShardState {
    /// Returns the size of the shard, which does not depend on which rows are on disk.
    pub(crate) fn replica_size(&self) -> ReplicaSize {
        let bytes = self.snapshot_bytes();
        let mut size = ReplicaSize { bytes, fixed_bytes: bytes, ..ReplicaSize::default() };
        for state in &self.variables {
            let Parameters::Table(table) = &state.parameters else { continue };
            let Some(layout) = state.variable.spec.row_layout() else { continue };
            let snapshot_row_bytes = ((HEADER_WORDS + layout.values()) * FLOAT_BYTES) as u64;
            size.rows += table.rows();
            size.row_bytes += table.rows() * layout.row_bytes();
            size.fixed_bytes = size.fixed_bytes.saturating_sub(table.rows() * snapshot_row_bytes);
        }
        size
    }
}
