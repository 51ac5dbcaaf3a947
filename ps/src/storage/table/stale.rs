//! Applies gradients to rows that may have moved since their pull (docs/internals/protocol.md
//! 2.15).

use downpour_core::id::{Lsn, RowStamp};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::{StaleRow, StepScalars};
use downpour_core::model::tensor_bytes::{FLOAT_BYTES, floats};
use downpour_proto::tensor::{KEY_BYTES, Keys};

use super::{HINTED_KEYS_MAX, RowHints, Table, apply_encoded, overwrite, remove_items};
use crate::storage::arena::Batch;
use crate::storage::averaging::{Averager, Lead};
use crate::storage::index::{BATCH, NONE};
use crate::storage::snapshot::row_lsn;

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
        // Clearing the arrays of a full batch would cost more than updating a few rows.
        if keys.len() <= HINTED_KEYS_MAX {
            self.push_stale_batches::<HINTED_KEYS_MAX>(keys, hints, stale, scalars, lsn)
        } else {
            self.push_stale_batches::<BATCH>(keys, hints, stale, scalars, lsn)
        }
    }

    fn push_stale_batches<const N: usize>(
        &mut self,
        keys: Keys<'_>,
        hints: &mut RowHints,
        stale: StaleRows<'_>,
        scalars: &StepScalars,
        lsn: Lsn,
    ) -> u64 {
        let StaleRows {
            mut gradients,
            mut summaries,
            pulled_as,
            mut averager,
            lead_bytes_max,
            buffer,
        } = stale;
        self.written = true;
        let row_bytes = self.settings.dim * FLOAT_BYTES;
        let admitted;
        let (keys, mut hinted) = if self.settings.admits {
            let dropped = self.admit(keys, lsn);
            admitted =
                [(keys.as_bytes(), KEY_BYTES), (gradients, row_bytes), (summaries, FLOAT_BYTES)]
                    .map(|(items, width)| remove_items(items, width, &dropped));
            gradients = &admitted[1];
            summaries = &admitted[2];
            (Keys::trusted(&admitted[0]), None)
        } else {
            (keys, hints.take(keys))
        };
        // Most rows miss far fewer updates than the table, so each has a count of its own.
        let update = self.settings.optimizer.update(&StepScalars { missed_steps: 0, ..*scalars });
        let seed = self.rounding_seed(lsn);
        let missed_steps = scalars.missed_steps;
        let mut inputs = keys.iter().zip(gradients.chunks(row_bytes).zip(floats(summaries)));
        let mut missed = [0; N];
        let mut numbers = [NONE; N];
        let mut skipped = 0;
        for keys in keys.chunks(N) {
            let numbers = &mut numbers[..keys.len()];
            if let Some((hints, _)) = &hinted {
                numbers.copy_from_slice(hints);
                self.finder().resolve(&mut Batch::<_, N>::new(&self.arena), keys, numbers, None);
            } else {
                self.look_up(keys, numbers, self.arena.width());
            }
            for (missed, &row) in missed.iter_mut().zip(&*numbers) {
                *missed = self.missed_updates(row, missed_steps, lsn);
            }
            let mut missed = missed.iter().copied();
            if let Some((_, samples)) = &mut hinted {
                self.prepare(keys, numbers, samples);
            } else {
                let mut samples = self.presample(keys, numbers);
                self.prepare(keys, numbers, &mut samples);
            }
            let mut batch = Batch::<_, N>::new(&mut self.arena);
            batch.locate(numbers);
            skipped += batch.change(lsn, |rows| {
                apply_encoded(
                    (self.settings.dim, self.settings.layout),
                    (keys, rows),
                    seed,
                    #[inline(always)]
                    |stored, state| {
                        let (key, (gradient, summary)) = inputs.next().unwrap_or_default();
                        let missed_updates = missed.next().unwrap_or_default();
                        let row = StaleRow { summary, pulled_as, missed_steps, missed_updates };
                        let bytes_max = if missed_updates > 0 { lead_bytes_max } else { 0 };
                        averager.apply(
                            key,
                            stored,
                            bytes_max,
                            #[inline(always)]
                            |weights| update.apply_stale((weights, state), gradient, row, buffer),
                        )
                    },
                )
            });
        }
        skipped
    }

    /// Estimates how many of the missed steps have updated a row, from the age of its last update.
    fn missed_updates(&self, row: u32, missed_steps: u32, lsn: Lsn) -> u32 {
        if row == NONE {
            return 0;
        }
        let age = lsn.0.saturating_sub(row_lsn(self.headers().get(row)).0);
        u32::try_from(age).map_or(0, |age| missed_steps / age.max(1))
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
