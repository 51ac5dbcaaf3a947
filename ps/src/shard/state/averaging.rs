//! Applies gradients, and averages the weights that stale ones update
//! (docs/internals/protocol.md 2.15 and 2.18).

use downpour_core::id::{Lsn, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::{Invalid, v1};

use super::{Parameters, ShardState};
use crate::storage::record::{Change, List, Run};
use crate::storage::table::{RowHints, StaleRows};

/// The leads of a table take at most one byte for this many of its rows' bytes.
const ROW_BYTES_PER_LEAD_BYTE: u64 = 20;
/// What the leads of a small table may take, on all shards together. All its rows may be frequent.
const SMALL_TABLE_LEAD_BYTES: u64 = 4 << 20;

/// Memory that all lists of a push reuse.
#[derive(Default)]
pub(super) struct Buffers {
    decoded_gradients: Vec<u8>,
    stale_weights: Vec<[u8; FLOAT_BYTES]>,
}

impl ShardState {
    /// Applies validated gradients or initial values, and returns the number of skipped elements.
    pub(super) fn apply_list(
        &mut self,
        list: List<'_>,
        hints: &mut RowHints,
        buffers: &mut Buffers,
        lsn: Lsn,
    ) -> u64 {
        let Run { variable: id, step, scalars, .. } = list.run;
        let compressed = list.update.compressed;
        let state = &mut self.variables[id.0 as usize - 1];
        let corrects = || state.variable.spec.optimizer.corrects_staleness();
        let skipped = match (&mut state.parameters, &list.update.change) {
            (Parameters::Table(table), Change::Rows { .. }) => {
                let keys = list.keys;
                let summaries = list.summaries();
                let encoding = Encoding::RowGradients.when(compressed);
                let gradients =
                    encoding.decoded(list.values, table.dim(), &mut buffers.decoded_gradients);
                if summaries.is_empty() || !corrects() {
                    self.averaging.note_plain_update(*id, keys.iter());
                    table.push(keys, hints, gradients, scalars, lsn)
                } else {
                    let share = table.rows() * table.row_cost() / ROW_BYTES_PER_LEAD_BYTE;
                    let least = SMALL_TABLE_LEAD_BYTES / u64::from(self.identity.shards);
                    let rows = StaleRows {
                        gradients,
                        summaries,
                        pulled_as: Encoding::Weights.when(compressed),
                        averager: self.averaging.update(*id, scalars.missed_steps),
                        lead_bytes_max: share.max(least),
                        buffer: &mut buffers.stale_weights,
                    };
                    table.push_stale(keys, hints, rows, scalars, lsn)
                }
            }
            (Parameters::Dense(dense), Change::Gradients(blocks)) => {
                let encoding = Encoding::DenseGradients.when(compressed);
                let is_stale = corrects() && scalars.missed_steps > 0;
                if !is_stale {
                    let numbers = blocks.numbers.iter().copied().map(u64::from);
                    self.averaging.note_plain_update(*id, numbers);
                }
                let averager = is_stale.then(|| self.averaging.update(*id, scalars.missed_steps));
                dense.push(&blocks.numbers, &blocks.floats, encoding, scalars, averager, lsn)
            }
            (Parameters::Dense(dense), Change::Values(blocks)) => {
                dense.put(&blocks.numbers, &blocks.floats, lsn);
                return 0;
            }
            _ => return 0,
        };
        state.steps = *step;
        skipped
    }

    /// Ends a push of gradients. Weights that stale ones no longer update stop being averaged.
    pub(super) fn settle_idle_leads(&mut self, lsn: Lsn) {
        for (id, key, lead) in self.averaging.end_push() {
            match &mut self.variables[id.0 as usize - 1].parameters {
                Parameters::Table(table) => table.settle(key, &lead, lsn),
                Parameters::Dense(dense) => dense.settle(key as u32, &lead, lsn),
            }
        }
    }

    /// Restores leads from a snapshot.
    pub(crate) fn restore_leads(&mut self, chunk: &v1::SnapshotLeads) -> Result<(), Invalid> {
        let id = VariableId(chunk.variable);
        let invalid = || Invalid::new("leads", format!("do not fit variable {id}"));
        let state = self.variables.get((id.0 as usize).wrapping_sub(1)).ok_or_else(invalid)?;
        let len_of = |key: u64| match &state.parameters {
            Parameters::Table(table) => Some(table.dim()),
            Parameters::Dense(dense) => {
                (key < dense.count().into()).then(|| dense.block_bytes(key as u32) / FLOAT_BYTES)
            }
        };
        self.averaging.restore(chunk, len_of).ok_or_else(invalid)
    }
}
