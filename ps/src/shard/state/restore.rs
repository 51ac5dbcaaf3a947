//! Loads the rows and blocks of a snapshot.

use downpour_core::id::{Lsn, RowStamp, VariableId};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::tensor::{KEY_BYTES, Keys};
use downpour_proto::{Invalid, v1};

use super::{Parameters, ShardState, VariableState};
use crate::shard::snapshot_loader::check_in_history;
use crate::storage::table;

impl ShardState {
    /// Restores rows from a snapshot, overwriting rows last written at or before `base`. Returns
    /// the number of rows.
    pub(crate) fn restore_rows(
        &mut self,
        rows: &v1::SnapshotRows,
        base: Lsn,
    ) -> Result<u64, Invalid> {
        let id = VariableId(rows.variable);
        let lineage = &self.lineage;
        let variable = self.variables.get_mut((id.0 as usize).wrapping_sub(1));
        let Some(VariableState { parameters: Parameters::Table(table), partition, .. }) = variable
        else {
            return Err(Invalid::new("rows.variable", format!("variable {id} is not a table")));
        };
        let row_bytes = table.snapshot_width() * FLOAT_BYTES;
        let aligned =
            rows.keys.len().is_multiple_of(KEY_BYTES) && rows.keys.len() == rows.lsns.len();
        if !aligned || !table::fits(&rows.keys, &rows.floats, row_bytes) {
            return Err(Invalid::new("rows.floats", "do not match the number of keys and LSNs"));
        }
        let keys = Keys::trusted(&rows.keys);
        let lsns = Keys::trusted(&rows.lsns);
        lsns.iter()
            .try_for_each(|lsn| check_in_history(lineage, RowStamp(lsn).lsn(), "rows.lsns"))?;
        if let Some(key) = keys.iter().find(|&key| !partition.contains(key)) {
            return Err(Invalid::new("rows.keys", format!("key {key} belongs to another shard")));
        }
        let twice = |key| Invalid::new("rows.keys", format!("key {key} appears twice"));
        table.reserve(rows.expected_rows, rows.floats.len());
        table.restore(keys, lsns, &rows.floats, base).map_err(twice)?;
        Ok(keys.len() as u64)
    }

    /// Restores blocks from a snapshot, overwriting blocks last written at or before `base`.
    pub(crate) fn restore_blocks(
        &mut self,
        blocks: &v1::SnapshotBlocks,
        base: Lsn,
    ) -> Result<(), Invalid> {
        let id = VariableId(blocks.variable);
        let lineage = &self.lineage;
        let variable = self.variables.get_mut((id.0 as usize).wrapping_sub(1));
        let Some(VariableState { parameters: Parameters::Dense(dense), .. }) = variable else {
            return Err(Invalid::new("blocks.variable", format!("variable {id} is not dense")));
        };
        if blocks.blocks.len() != blocks.lsns.len() {
            return Err(Invalid::new("blocks.lsns", "do not match the number of blocks"));
        }
        let mut raw = &blocks.floats[..];
        for (&number, &lsn) in blocks.blocks.iter().zip(&blocks.lsns) {
            check_in_history(lineage, Lsn(lsn), "blocks.lsns")?;
            raw = dense.restore(number, Lsn(lsn), raw, base).ok_or_else(|| {
                let problem = format!(
                    "block {number} does not belong to this shard, appears twice, or has too few \
                     floats"
                );
                Invalid::new("blocks.blocks", problem)
            })?;
        }
        if !raw.is_empty() {
            return Err(Invalid::new("blocks.floats", "exceed the total size of the blocks"));
        }
        Ok(())
    }
}
