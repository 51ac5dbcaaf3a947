//! Applies gradients to rows that may have moved since their pull (docs/internals/protocol.md
//! 2.15).

use downpour_core::id::Lsn;
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::StepScalars;
use downpour_core::model::tensor_bytes::{FLOAT_BYTES, floats};
use downpour_proto::tensor::{KEY_BYTES, Keys};

use super::{RowHints, Table, apply_encoded, remove_items};
use crate::storage::arena::Batch;
use crate::storage::index::{BATCH, NONE};

/// The gradients of some rows and the projections of their pulled weights, as f32.
#[derive(Clone, Copy)]
pub(crate) struct StaleRows<'a> {
    pub(crate) gradients: &'a [u8],
    pub(crate) projections: &'a [u8],
    pub(crate) pulled_as: Encoding,
}

impl Table {
    /// Like [`Table::push`], but shortens the steps of the rows that have moved since their pull.
    pub(crate) fn push_stale(
        &mut self,
        keys: Keys<'_>,
        hints: &mut RowHints,
        stale: StaleRows<'_>,
        scalars: &StepScalars,
        lsn: Lsn,
    ) -> u64 {
        let StaleRows { mut gradients, mut projections, pulled_as } = stale;
        if !self.optimizer.damps_stale_rows() {
            return self.push(keys, hints, gradients, scalars, lsn);
        }
        self.written = true;
        let row_bytes = self.dim * FLOAT_BYTES;
        let admitted;
        let (keys, mut hinted) = if self.admits {
            let dropped = self.admit(keys, lsn);
            admitted =
                [(keys.as_bytes(), KEY_BYTES), (gradients, row_bytes), (projections, FLOAT_BYTES)]
                    .map(|(items, width)| remove_items(items, width, &dropped));
            gradients = &admitted[1];
            projections = &admitted[2];
            (Keys::trusted(&admitted[0]), None)
        } else {
            (keys, hints.take(keys))
        };
        let update = self.optimizer.update(scalars);
        let seed = self.rounding_seed(lsn);
        let mut inputs = gradients.chunks(row_bytes).zip(floats(projections));
        let mut before = Vec::new();
        let mut apply = |weights: &mut [f32], state: &mut [f32]| {
            let (gradient, pulled) = inputs.next().unwrap_or_default();
            update.apply_stale((weights, state), gradient, (pulled, pulled_as), &mut before)
        };
        let mut numbers = [NONE; BATCH];
        let mut skipped = 0;
        for keys in keys.chunks(BATCH) {
            let numbers = &mut numbers[..keys.len()];
            self.look_up(keys, numbers, self.arena.width());
            if let Some((_, samples)) = &mut hinted {
                self.prepare(keys, numbers, samples);
            } else {
                let mut samples = self.presample(keys, numbers);
                self.prepare(keys, numbers, &mut samples);
            }
            let mut batch = Batch::<_, BATCH>::new(&mut self.arena);
            batch.locate(numbers);
            skipped += batch.change(lsn, |rows| {
                apply_encoded((self.dim, self.layout), (keys, rows), seed, &mut apply)
            });
        }
        skipped
    }
}
