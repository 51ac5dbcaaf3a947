//! Applies gradients to rows that may have moved since their pull (docs/internals/protocol.md
//! 2.15).

use downpour_core::id::{Lsn, RowStamp};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::{StaleRow, StepScalars};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::tensor::Keys;

use super::access::UpdatedRow;
use super::{RowHints, Table, overwrite};
use crate::storage::averaging::{Averager, Lead};

/// The gradients of some rows and the summaries of their pulled weights, as f32.
pub(crate) struct StaleRows<'a> {
    pub(crate) gradients: &'a [u8],
    pub(crate) summaries: &'a [u8],
    pub(crate) pulled_as: Encoding,
    pub(crate) averager: Averager<'a>,
    pub(crate) lead_bytes_max: u64,
    /// Scratch space for the weights of one row.
    pub(crate) buffer: &'a mut Vec<[u8; FLOAT_BYTES]>,
}

impl Table {
    /// Like [`Table::push`], but corrects and averages the rows that other steps have updated.
    pub(crate) fn push_stale(
        &mut self,
        keys: Keys<'_>,
        hints: &mut RowHints,
        stale: StaleRows<'_>,
        scalars: &StepScalars,
        lsn: Lsn,
    ) -> u64 {
        let StaleRows { gradients, summaries, pulled_as, mut averager, lead_bytes_max, buffer } =
            stale;
        let row_bytes = self.settings.dim * FLOAT_BYTES;
        // Most rows miss far fewer updates than the table, so each has a count of its own.
        let update = self.settings.optimizer.update(&StepScalars { missed_steps: 0, ..*scalars });
        let missed_steps = scalars.missed_steps;
        self.update_rows(
            keys,
            hints,
            lsn,
            #[inline(always)]
            |UpdatedRow { at, key, updated, weights, state }| {
                let gradient = &gradients[at * row_bytes..][..row_bytes];
                let summary = f32::from_le_bytes(summaries.as_chunks().0[at]);
                let missed_updates =
                    updated.map_or(0, |updated| missed_updates(updated, missed_steps, lsn));
                let row = StaleRow { summary, pulled_as, missed_steps, missed_updates };
                let bytes_max = if missed_updates > 0 { lead_bytes_max } else { 0 };
                averager.apply(
                    key,
                    weights,
                    bytes_max,
                    #[inline(always)]
                    |weights| update.apply_stale((weights, state), gradient, row, buffer),
                )
            },
        )
    }

    /// Stores the latest weights of a row that is no longer averaged.
    pub(crate) fn settle(&mut self, key: u64, lead: &Lead, lsn: Lsn) {
        if let Some(mut row) = self.find(key) {
            self.load_all(std::slice::from_mut(&mut row));
            self.snapshots.before_write(&self.arena, row);
            let stamp = RowStamp::new(lsn, self.is_imported(row));
            overwrite(self.settings.layout, self.restamp(row, stamp), |values| lead.add_to(values));
        }
    }
}

/// Estimates how many of the missed steps have updated a row, from the age of its last update.
#[inline]
fn missed_updates(updated: Lsn, missed_steps: u32, lsn: Lsn) -> u32 {
    let age = lsn.0.saturating_sub(updated.0);
    u32::try_from(age).map_or(0, |age| missed_steps / age.max(1))
}
