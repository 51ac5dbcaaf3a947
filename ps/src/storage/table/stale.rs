//! Applies gradients together with the weights that they were computed from
//! (docs/internals/protocol.md 2.15).

use bytes::Bytes;
use downpour_core::id::Lsn;
use downpour_core::model::optimizer::StepScalars;
use downpour_core::model::row_format::RowFormat;
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::tensor::{KEY_BYTES, Keys, widened};

use super::{RowHints, Table, apply_encoded, remove_items};
use crate::storage::arena::Batch;
use crate::storage::index::{BATCH, NONE};

/// The gradients and the pulled weights of some rows, as f32.
pub(crate) struct StaleRows {
    gradients: Bytes,
    pulled: Bytes,
    /// The format in which the weights were pulled.
    format: RowFormat,
}

impl StaleRows {
    /// Takes two tensors of the same size in `format`.
    pub(crate) fn new(gradients: &Bytes, pulled: &Bytes, format: RowFormat) -> Self {
        let as_f32 = |tensor: &Bytes| match format {
            RowFormat::F32 => tensor.clone(),
            RowFormat::Bf16 => widened(tensor).into(),
        };
        Self { gradients: as_f32(gradients), pulled: as_f32(pulled), format }
    }
}

impl Table {
    /// Like [`Table::push`], but shortens the steps of the rows that have moved since their pull.
    pub(crate) fn push_stale(
        &mut self,
        keys: Keys<'_>,
        hints: &mut RowHints,
        mut stale: StaleRows,
        scalars: &StepScalars,
        lsn: Lsn,
    ) -> u64 {
        if !self.optimizer.damps_stale_rows() {
            return self.push(keys, hints, &stale.gradients, scalars, lsn);
        }
        self.written = true;
        let row_bytes = self.dim * FLOAT_BYTES;
        let admitted;
        let (keys, mut hinted) = if self.admits {
            let dropped = self.admit(keys, lsn);
            stale.gradients = remove_items(&stale.gradients, row_bytes, &dropped);
            stale.pulled = remove_items(&stale.pulled, row_bytes, &dropped);
            admitted = remove_items(keys.as_bytes(), KEY_BYTES, &dropped);
            (Keys::trusted(&admitted), None)
        } else {
            (keys, hints.take(keys))
        };
        let update = self.optimizer.update(scalars);
        let seed = self.rounding_seed(lsn);
        let mut inputs = stale.gradients.chunks(row_bytes).zip(stale.pulled.chunks(row_bytes));
        let mut before = Vec::new();
        let mut apply = |weights: &mut [f32], state: &mut [f32]| {
            let (gradient, pulled) = inputs.next().unwrap_or_default();
            update.apply_stale((weights, state), gradient, (pulled, stale.format), &mut before)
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
