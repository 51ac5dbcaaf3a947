//! Gives all rows of a table another layout or new optimizer state
//! (docs/internals/protocol.md 13.8).
//!
//! A table without a disk is rewritten at once. Another one may need the disk for any row, so its
//! rows follow in steps, and the table lacks them until then.

use std::sync::Arc;

use downpour_core::id::{Lsn, RowStamp};
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::storage::RowLayout;

use super::Table;
use crate::storage::arena::{Arena, HEADER_WORDS, key_of, stamp_of};
use crate::storage::cold::Pins;
use crate::storage::disk::{Damage, Disk};
use crate::storage::snapshot::RowSnapshots;

/// The size of the rows or segments that one step takes.
const STEP_BYTES: usize = 1 << 20;

/// How an old row becomes a new one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conversion {
    pub(super) from: RowLayout,
    /// The optimizer whose state starts anew, if any.
    pub(super) reset: Option<OptimizerSpec>,
    pub(super) lsn: Lsn,
}

/// The rows that still have the old form.
#[derive(Debug)]
pub(super) struct Rewrite {
    conversion: Conversion,
    disk: Arc<Disk>,
    damage: Damage,
    hot: Arena,
    cold: Pins,
    /// The number of new rows that fit into the memory of the old hot ones.
    hot_rows_max: usize,
}

impl Rewrite {
    /// Returns the memory of the old rows, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.hot.bytes()
    }
}

impl Table {
    /// Rewrites the rows for the current settings, or sets them aside if the table has a disk.
    pub(super) fn start_rewrite(&mut self, conversion: Conversion) {
        // The snapshots would keep the old segments until all new ones are written.
        self.snapshots = RowSnapshots::default();
        let (hot, cold) = self.take_rows();
        let Some(cold) = cold else {
            let mut values = Vec::new();
            return hot.drain(|old| _ = self.add_converted(old, conversion, &mut values));
        };
        self.rewrite = Some(Box::new(Rewrite {
            conversion,
            disk: Arc::clone(&cold.disk),
            damage: cold.damage.clone(),
            hot_rows_max: hot.len() * hot.row_bytes() / self.arena.row_bytes(),
            hot,
            cold: cold.pin(|_| true),
        }));
    }

    /// Returns true if the table lacks some of its rows until [`Table::continue_rewrite`] is done.
    pub(crate) fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Rewrites the next rows, which waits for the disk.
    pub(crate) fn continue_rewrite(&mut self) {
        let Some(mut rewrite) = self.rewrite.take() else { return };
        let Rewrite { conversion, disk, damage, hot, cold, hot_rows_max } = &mut *rewrite;
        let mut values = Vec::new();
        let mut leaving = Vec::new();
        // Once a row leaves, so do all later ones of this step, which keeps `leaving` at the end.
        let mut is_leaving = false;
        let mut add = |old: &[u32], was_cold: bool| {
            let row = self.add_converted(old, *conversion, &mut values);
            is_leaving |= was_cold || self.arena.len() > *hot_rows_max;
            if is_leaving {
                self.send_to_disk(row, &mut leaving, (disk, damage));
            }
        };
        for _ in 0..hot.len().min(STEP_BYTES.div_ceil(hot.row_bytes())) {
            let last = hot.end() - 1;
            add(hot.words(last), false);
            hot.swap_remove(last);
        }
        if hot.len() == 0 {
            cold.load(STEP_BYTES);
            while cold.pop(|old| add(old, true)) {}
        }
        let is_done = hot.len() == 0 && cold.is_empty();
        self.rewrite = (!is_done).then_some(rewrite);
    }

    pub(super) fn finish_rewrite(&mut self) {
        while self.is_rewriting() {
            self.continue_rewrite();
        }
    }

    /// Adds the row whose old header and words are `old`. `values` is scratch space.
    fn add_converted(&mut self, old: &[u32], conversion: Conversion, values: &mut Vec<f32>) -> u32 {
        let Conversion { from, reset, lsn } = conversion;
        let layout = self.settings.layout;
        values.resize(from.values().max(layout.values()), 0.0);
        from.decode(bytemuck::cast_slice(&old[HEADER_WORDS..]), &mut values[..from.values()]);
        let updates = if from.counted { values[from.floats] } else { 0.0 };
        if let Some(optimizer) = reset {
            optimizer.init_state(&mut values[self.settings.dim..layout.floats]);
        }
        values[layout.floats..].fill(updates);
        let row = self.add(key_of(old));
        let words = self.restamp(row, RowStamp::new(lsn, stamp_of(old).is_imported()));
        layout.encode(&values[..layout.values()], words);
        row
    }

    /// Adds a new row to `leaving`, and spills those once they fill a segment. They are the last
    /// rows of the arena, so the spill renumbers no others.
    fn send_to_disk(
        &mut self,
        row: u32,
        leaving: &mut Vec<u32>,
        (disk, damage): (&Arc<Disk>, &Damage),
    ) {
        leaving.push(row);
        if self.attach(disk, damage) == Some(leaving.len()) {
            // After a failed write, the rows stay in memory.
            _ = disk.flush();
            self.spill_rows(leaving);
            leaving.clear();
        }
    }
}
