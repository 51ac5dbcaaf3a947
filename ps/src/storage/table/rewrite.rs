//! Gives all rows of a table another layout or new optimizer state
//! (docs/internals/protocol.md 13.8).
//!
//! Hot rows are rewritten at once. Cold ones take as long as the disk needs to read and write them,
//! so they follow in steps, and the table lacks them until then.

use std::sync::Arc;

use downpour_core::id::{Lsn, RowStamp};
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::storage::RowLayout;

use super::Table;
use crate::storage::arena::{HEADER_WORDS, key_of, stamp_of};
use crate::storage::cold::Pins;
use crate::storage::disk::{Damage, Disk};
use crate::storage::snapshot::RowSnapshots;

/// The size of the segments that one step reads.
const STEP_BYTES: usize = 1 << 20;

/// How an old row becomes a new one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conversion {
    pub(super) from: RowLayout,
    /// The optimizer whose state starts anew, if any.
    pub(super) reset: Option<OptimizerSpec>,
    pub(super) lsn: Lsn,
}

/// The cold rows that still have the old form.
#[derive(Debug)]
pub(super) struct Rewrite {
    conversion: Conversion,
    disk: Arc<Disk>,
    damage: Damage,
    rows: Pins,
}

impl Table {
    /// Rewrites the hot rows for the current settings, and sets the cold ones aside.
    pub(super) fn start_rewrite(&mut self, conversion: Conversion) {
        // The snapshots would keep the old segments until all new ones are written.
        self.snapshots = RowSnapshots::default();
        let (hot, cold) = self.take_rows();
        let rewrite = cold.map(|cold| Rewrite {
            conversion,
            disk: Arc::clone(&cold.disk),
            damage: cold.damage.clone(),
            rows: cold.pin(|_| true),
        });
        // Larger rows get no more memory than they had, if a disk can take the others.
        let kept_rows = hot.len() * hot.row_bytes() / self.arena.row_bytes();
        let mut values = Vec::new();
        let mut leaving = Vec::new();
        hot.drain(|old| {
            let row = self.add_converted(old, conversion, &mut values);
            if let Some(rewrite) = rewrite.as_ref().filter(|_| self.arena.len() > kept_rows) {
                self.send_to_disk(row, &mut leaving, (&rewrite.disk, &rewrite.damage));
            }
        });
        self.rewrite = rewrite.filter(|rewrite| !rewrite.rows.is_empty()).map(Box::new);
    }

    /// Returns true if the table lacks some of its rows until [`Table::continue_rewrite`] is done.
    pub(crate) fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Rewrites the next cold rows, which waits for the disk.
    pub(crate) fn continue_rewrite(&mut self) {
        let Some(mut rewrite) = self.rewrite.take() else { return };
        let Rewrite { conversion, disk, damage, rows } = &mut *rewrite;
        let mut values = Vec::new();
        let mut leaving = Vec::new();
        let mut add = |old: &[u32]| {
            let row = self.add_converted(old, *conversion, &mut values);
            self.send_to_disk(row, &mut leaving, (disk, damage));
        };
        rows.load(STEP_BYTES);
        while rows.pop(&mut add) {}
        self.rewrite = Some(rewrite).filter(|rewrite| !rewrite.rows.is_empty());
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
