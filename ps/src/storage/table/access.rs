//! The loops of a pull and a push over the rows of a table.

use bytes::BytesMut;
use downpour_core::hash::mix64;
use downpour_core::id::{Lsn, RowStamp};
use downpour_core::model::optimizer::StepScalars;
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_core::simd::instruction_set::InstructionSet;
use downpour_proto::tensor::{Keys, put_floats};

use super::initial_rows::InitialRows;
use super::{RowHints, Table};
use crate::storage::arena::{put_stamp, stamp_of};
use crate::storage::cold::is_cold;

/// A row that a push updates.
pub(super) struct UpdatedRow<'a> {
    /// The position of its key in the push.
    pub(super) at: usize,
    pub(super) key: u64,
    /// Its last update, unless it is new.
    pub(super) updated: Option<Lsn>,
    pub(super) weights: &'a mut [f32],
    pub(super) state: &'a mut [f32],
}

/// The values of some rows on disk, by key, in the order of a pull.
type ColdCopies = std::iter::Peekable<std::vec::IntoIter<(u64, Vec<f32>)>>;

impl Table {
    /// Appends the weights of `keys` to `out`. A key that was never pushed yields its initial
    /// values without creating a row. Returns true if every key has a row.
    pub(crate) fn pull(&self, keys: Keys<'_>, hints: &mut RowHints, out: &mut BytesMut) -> bool {
        let dim = self.settings.dim;
        let is_packed = self.settings.layout.is_packed();
        let mut copies = self.cold.as_ref().map(|_| self.copy_hinted(keys, hints));
        let mut weights = Vec::new();
        let mut has_all = true;
        for key in keys.iter() {
            match self.arena.floats_if(hints.take(), key) {
                Some(words) if !is_packed => put_floats(out, &words[..dim]),
                hot => {
                    weights.resize(dim, 0.0);
                    has_all &= self.read(key, hot, &mut copies, &mut hints.initial, &mut weights);
                    put_floats(out, &weights);
                }
            }
        }
        has_all
    }

    /// Reads together those rows of `keys` that appear to be on disk.
    fn copy_hinted(&self, keys: Keys<'_>, hints: &RowHints) -> ColdCopies {
        let rows = self.hinted_cold_rows(keys, hints);
        let keys = rows.iter().map(|&row| self.headers().key(row));
        Vec::from_iter(keys.zip(self.copy_cold(&rows, &[]))).into_iter().peekable()
    }

    fn hinted_cold_rows(&self, keys: Keys<'_>, hints: &RowHints) -> Vec<u32> {
        hints.cold_keys(keys).filter_map(|key| self.find(key)).filter(|&row| is_cold(row)).collect()
    }

    /// Writes the weights of any key. `hot` has its row, if that is known. Returns false if it has
    /// none.
    #[inline(never)]
    fn read(
        &self,
        key: u64,
        hot: Option<&[f32]>,
        copies: &mut Option<ColdCopies>,
        initial: &mut InitialRows,
        weights: &mut [f32],
    ) -> bool {
        let copy = copies.as_mut().and_then(|copies| copies.next_if(|(own, _)| *own == key));
        let words = hot.map(Into::into).or_else(|| copy.map(|(_, words)| words.into()));
        let Some(words) = words.or_else(|| self.words(key)) else {
            initial.write(&self.settings.initializer, key, weights);
            return false;
        };
        InstructionSet::best().run(
            #[inline(always)]
            || self.settings.layout.decode(&words, weights),
        );
        true
    }

    /// Applies one gradient to each of `keys`, which must be distinct. `gradients` holds `dim`
    /// floats per key. Returns the number of elements skipped because they would not be finite.
    pub(crate) fn push(
        &mut self,
        keys: Keys<'_>,
        hints: &mut RowHints,
        gradients: &[u8],
        scalars: &StepScalars,
        lsn: Lsn,
    ) -> u64 {
        let update = self.settings.optimizer.update(scalars);
        let row_bytes = self.settings.dim * FLOAT_BYTES;
        self.update_rows(
            keys,
            hints,
            lsn,
            #[inline(always)]
            |row| {
                update.apply(row.weights, row.state, &gradients[row.at * row_bytes..][..row_bytes])
            },
        )
    }

    /// Calls `apply` with the row of each key that is admitted, and sums its results. The rounding
    /// of a packed row depends on its key and on `lsn`.
    pub(super) fn update_rows(
        &mut self,
        keys: Keys<'_>,
        hints: &mut RowHints,
        lsn: Lsn,
        mut apply: impl FnMut(UpdatedRow<'_>) -> u32,
    ) -> u64 {
        self.written = true;
        let dropped = if self.settings.admits { self.admit(keys, lsn) } else { Vec::new() };
        let mut dropped = dropped.into_iter().peekable();
        if self.cold.is_some() {
            self.load_all(&mut self.hinted_cold_rows(keys, hints));
        }
        let dim = self.settings.dim;
        let layout = self.settings.layout;
        let is_plain = layout.is_plain();
        let seed = if is_plain { 0 } else { self.rounding_seed(lsn) };
        let mut values = if is_plain { Vec::new() } else { vec![0.0; layout.values()] };
        let mut skipped = 0;
        InstructionSet::best().run(
            #[inline(always)]
            || {
                for (at, key) in keys.iter().enumerate() {
                    let hint = hints.take();
                    if dropped.next_if_eq(&at).is_some() {
                        continue;
                    }
                    let (row, is_new) = match self.arena.floats_if(hint, key) {
                        Some(_) => (hint, false),
                        None => self.make_hot(key, &mut hints.initial),
                    };
                    if !is_new && !self.snapshots.is_empty() {
                        self.snapshots.before_write(&self.arena, row);
                    }
                    let (header, words) = self.arena.row_mut(row);
                    let stamp = stamp_of(header);
                    put_stamp(header, RowStamp::new(lsn, stamp.is_imported()));
                    let row = if is_plain {
                        &mut *words
                    } else {
                        layout.decode(words, &mut values);
                        &mut values
                    };
                    let (floats, updates) = row.split_at_mut(layout.floats);
                    let (weights, state) = floats.split_at_mut(dim);
                    let updated = (!is_new).then(|| stamp.lsn());
                    skipped += u64::from(apply(UpdatedRow { at, key, updated, weights, state }));
                    if !is_plain {
                        updates.iter_mut().for_each(|updates| *updates += 1.0);
                        layout.encode_stochastically(&values, words, mix64(key ^ seed) as u32);
                    }
                }
            },
        );
        skipped
    }

    /// Finds, loads or creates the row of `key`. Returns its number, and whether it is new.
    #[inline(never)]
    fn make_hot(&mut self, key: u64, initial: &mut InitialRows) -> (u32, bool) {
        let Some(mut row) = self.find(key) else { return (self.create(key, initial), true) };
        if is_cold(row) {
            self.load_all(std::slice::from_mut(&mut row));
        }
        (row, false)
    }

    fn rounding_seed(&self, lsn: Lsn) -> u64 {
        let local = if planted(Bug::LocalRounding) { self.lifecycle.local.forgotten.0 } else { 0 };
        mix64(lsn.0 ^ local) ^ self.settings.salt
    }
}
