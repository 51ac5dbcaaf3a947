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

/// One change of a row's form.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conversion {
    pub(super) from: RowLayout,
    pub(super) to: RowLayout,
    /// The optimizer whose state starts anew, if any.
    pub(super) reset: Option<OptimizerSpec>,
    pub(super) lsn: Lsn,
}

impl Conversion {
    /// Converts the stored `words` of a row with `dim` weights. `values` is scratch space.
    fn apply(&self, dim: usize, words: &mut Vec<f32>, values: &mut Vec<f32>) {
        let Conversion { from, to, reset, .. } = *self;
        values.resize(from.values().max(to.values()), 0.0);
        from.decode(words, &mut values[..from.values()]);
        let updates = if from.counted { values[from.floats] } else { 0.0 };
        if let Some(optimizer) = reset {
            optimizer.init_state(&mut values[dim..to.floats]);
        }
        values[to.floats..].fill(updates);
        words.clear();
        words.resize(to.words(), 0.0);
        to.encode(&values[..to.values()], words);
    }
}

/// Buffers that are reused from row to row.
#[derive(Default)]
struct Scratch {
    words: Vec<f32>,
    values: Vec<f32>,
}

/// The rows that still have one earlier form.
#[derive(Debug)]
pub(super) struct Rewrite {
    /// All changes since then. A row takes each in turn, so that it is rounded as on a replica that
    /// has finished one change before the next.
    conversions: Vec<Conversion>,
    disk: Arc<Disk>,
    damage: Damage,
    hot: Arena,
    cold: Pins,
    /// The number of `cold` rows, which still count as live on the disk, and the space of each.
    cold_rows: usize,
    slot_bytes: usize,
    /// The memory that the new rows may take, which is what the old hot ones had.
    hot_bytes_max: usize,
}

impl Rewrite {
    /// Returns the memory of the old rows, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.hot.bytes()
    }
}

impl Drop for Rewrite {
    fn drop(&mut self) {
        self.disk.remove_live_bytes(self.cold_rows * self.slot_bytes);
    }
}

impl Table {
    /// Rewrites the rows for the current settings, or sets them aside if the table has a disk.
    pub(super) fn start_rewrite(&mut self, conversion: Conversion) {
        // The snapshots would keep the old segments until all new ones are written.
        self.snapshots = RowSnapshots::default();
        self.rewrites.iter_mut().for_each(|rewrite| rewrite.conversions.push(conversion));
        let (hot, cold) = self.take_rows();
        let earlier = self.rewrites.last();
        let (disk, damage) = match (&cold, earlier) {
            (Some(cold), _) => (Arc::clone(&cold.disk), cold.damage.clone()),
            (None, Some(earlier)) => (Arc::clone(&earlier.disk), earlier.damage.clone()),
            (None, None) => {
                let mut scratch = Scratch::default();
                return hot.drain(|old| _ = self.add_converted(old, &[conversion], &mut scratch));
            }
        };
        let cold_rows = cold.as_ref().map_or(0, |cold| cold.len());
        let slot_bytes = cold.as_ref().map_or(0, |cold| cold.slot_bytes());
        disk.add_live_bytes(cold_rows * slot_bytes);
        let earlier_bytes_max = earlier.map_or(0, |earlier| earlier.hot_bytes_max);
        self.rewrites.push(Rewrite {
            conversions: vec![conversion],
            cold: cold.map_or_else(|| Pins::new(&damage, 1), |cold| cold.pin(|_| true)),
            cold_rows,
            slot_bytes,
            hot_bytes_max: earlier_bytes_max.max(hot.len() * hot.row_bytes()),
            disk,
            damage,
            hot,
        });
    }

    /// Returns true if the table lacks some of its rows until [`Table::continue_rewrite`] is done.
    pub(crate) fn is_rewriting(&self) -> bool {
        !self.rewrites.is_empty()
    }

    /// Rewrites the next rows, which waits for the disk.
    pub(crate) fn continue_rewrite(&mut self) {
        let Some(mut rewrite) = self.rewrites.pop() else { return };
        let Rewrite { conversions, disk, damage, hot, cold, cold_rows, slot_bytes, hot_bytes_max } =
            &mut rewrite;
        let hot_rows_max = *hot_bytes_max / self.arena.row_bytes();
        let mut scratch = Scratch::default();
        let mut leaving = Vec::new();
        // Once a row leaves, so do all later ones of this step, which keeps `leaving` at the end.
        let mut is_leaving = false;
        let mut add = |old: &[u32], was_cold: bool| {
            let row = self.add_converted(old, conversions, &mut scratch);
            is_leaving |= was_cold || self.arena.len() > hot_rows_max;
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
            let mut rows = 0;
            cold.load(STEP_BYTES);
            while cold.pop(|old| {
                rows += 1;
                add(old, true);
            }) {}
            disk.remove_live_bytes(rows * *slot_bytes);
            *cold_rows -= rows;
        }
        if hot.len() > 0 || !cold.is_empty() {
            self.rewrites.push(rewrite);
        }
    }

    /// Adds the row whose old header and words are `old`.
    fn add_converted(
        &mut self,
        old: &[u32],
        conversions: &[Conversion],
        Scratch { words, values }: &mut Scratch,
    ) -> u32 {
        words.clear();
        words.extend_from_slice(bytemuck::cast_slice(&old[HEADER_WORDS..]));
        let mut lsn = Lsn::ZERO;
        for conversion in conversions {
            conversion.apply(self.settings.dim, words, values);
            lsn = conversion.lsn;
        }
        let row = self.add(key_of(old));
        self.restamp(row, RowStamp::new(lsn, stamp_of(old).is_imported())).copy_from_slice(words);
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
