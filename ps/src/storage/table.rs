//! The embedding rows of one table on one shard.
//!
//! A row consists of a key, an LSN, weights and optimizer slots, stored in an [`Arena`]. They are
//! updated together (docs/internals/protocol.md 2.4) and move only to fill the gap of an evicted
//! row. The [`Index`] stores only row numbers, and keys are compared in the rows themselves.
//!
//! On a server with a disk, rarely used rows are [`Cold`] instead, in the same index.
//!
//! A request is one loop over its keys, which [`RowHints`] has looked up for all tables together.
//! That overlaps the memory latencies, which accounts for most of the throughput.
//!
//! **Cost.** Each row has 16 bytes of header and about 7 bytes of index in addition to its floats.
//! Growth rehashes a few thousand rows at a time (0.1 ms), never the entire table.

mod access;
mod assignment;
mod deletion;
mod eviction;
mod initial_rows;
mod residency;
mod rewrite;
mod row_hints;
mod settings;
mod stale;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use downpour_core::hash::mix64;
use downpour_core::id::{Lsn, RowStamp};
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::storage::{RowLayout, Storage};
use downpour_core::model::tensor_bytes::{FLOAT_BYTES, floats};
use downpour_proto::tensor::{KEY_BYTES, Keys, put_floats};

use eviction::{LazyLifecycle, Lifecycle};
use initial_rows::InitialRows;
use rewrite::{Conversion, Rewrite};
pub(crate) use row_hints::{Access, RowHints};
use settings::Settings;
pub(crate) use settings::TableConfig;
pub(crate) use stale::StaleRows;

use crate::storage::arena::{Arena, HEADER_WORDS, put_key, put_stamp, stamp_of};
use crate::storage::cold::{Cold, Headers, is_cold};
use crate::storage::index::{BATCH, Index, NONE};
use crate::storage::snapshot::{self, RowSnapshots, RowsOut, SnapshotId, SnapshotRange};

/// The most rows of a table that a digest samples as a whole.
const SMALL_TABLE_ROWS: u64 = 1024;

/// The rows of one table on one shard.
#[derive(Debug)]
pub(crate) struct Table {
    settings: Arc<Settings>,
    index: Index,
    /// The hot rows.
    arena: Arena,
    /// `None` until the table has been asked to spill.
    cold: Option<Box<Cold>>,
    /// The rows that still have earlier forms, the oldest form first.
    rewrites: Vec<Rewrite>,
    snapshots: RowSnapshots,
    /// Whether this replica has applied a gradient since the last time mark. Imports do not count,
    /// so that they cannot expire the other rows of a frozen or paused table.
    written: bool,
    /// The number of gradients that were dropped before admission, since it was last taken.
    unadmitted: u64,
    lifecycle: LazyLifecycle,
}

impl Table {
    /// Creates an empty table with the default storage.
    pub(crate) fn new(config: TableConfig) -> Self {
        let settings = Arc::new(Settings::new(config));
        Table {
            index: Index::default(),
            arena: Arena::new(settings.layout.words()),
            cold: None,
            rewrites: Vec::new(),
            settings,
            snapshots: RowSnapshots::default(),
            written: false,
            unadmitted: 0,
            lifecycle: LazyLifecycle::default(),
        }
    }

    /// Replaces the optimizer and the storage settings of a table that has `shards` shards.
    ///
    /// If `resets`, or if the layout changes, all rows are rewritten and get the LSN `lsn`, so that
    /// the next incremental checkpoint contains them. A reset keeps the weights and initializes the
    /// slots. Returns true in that case, and open snapshots must then be closed. The table may
    /// be left [rewriting](Table::is_rewriting).
    pub(crate) fn configure(
        &mut self,
        (optimizer, storage): (OptimizerSpec, Storage),
        shards: u32,
        resets: bool,
        lsn: Lsn,
    ) -> bool {
        let old_layout = self.settings.layout;
        let settings = self.settings.with(optimizer, storage, shards);
        let layout = settings.layout;
        let rewrites = resets || layout != old_layout;
        self.settings = settings;
        if self.lifecycle.is_used() || storage != Storage::default() {
            self.lifecycle.configure(storage, storage.counter_bytes(layout) / u64::from(shards));
        }
        self.arena.has_small_slabs = storage.max_bytes.is_some();
        if rewrites {
            let reset = resets.then_some(optimizer);
            self.start_rewrite(Conversion { from: old_layout, to: layout, reset, lsn });
        }
        rewrites
    }

    /// Removes all rows, without recording an eviction.
    pub(crate) fn take_rows(&mut self) -> (Arena, Option<Box<Cold>>) {
        self.index = Index::default();
        if self.lifecycle.is_used() {
            self.lifecycle.imported_rows = 0;
        }
        let mut arena = Arena::new(self.settings.layout.words());
        arena.has_small_slabs = self.arena.has_small_slabs;
        (std::mem::replace(&mut self.arena, arena), self.cold.take())
    }

    /// Returns the number of weights per row.
    pub(crate) fn dim(&self) -> usize {
        self.settings.dim
    }

    pub(crate) fn rows(&self) -> u64 {
        self.arena.len() as u64 + self.cold_rows()
    }

    /// Returns the memory used by the rows, their index and the admission counters, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        let cold = self.cold.as_ref().map_or(0, |cold| cold.bytes());
        let old: usize = self.rewrites.iter().map(Rewrite::bytes).sum();
        (self.arena.bytes() + cold + old + self.index.bytes() + self.lifecycle.bytes()) as u64
    }

    /// Returns the size of the rows in a snapshot, in bytes.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        let row_bytes = (HEADER_WORDS + self.settings.layout.values()) * FLOAT_BYTES;
        self.rows() * row_bytes as u64 + self.lifecycle.counters.bytes() as u64
    }

    /// Returns true if `key` has a row.
    pub(crate) fn contains(&self, key: u64) -> bool {
        self.find(key).is_some()
    }

    fn find(&self, key: u64) -> Option<u32> {
        let headers = self.headers();
        self.index.find(hash(key, self.settings.salt), |row| headers.key(row) == key)
    }

    /// Like [`Table::words`], if `hint` is the hot row of `key`.
    #[inline]
    pub(crate) fn hinted_words(&self, key: u64, hint: u32) -> Option<&[f32]> {
        self.arena.floats_if(hint, key)
    }

    /// Appends the optimizer slots of a row from [`Table::words`], or those of a new row.
    pub(crate) fn put_slots(&self, words: Option<&[f32]>, out: &mut BytesMut) {
        if let Some(words) = words.filter(|_| !self.settings.layout.is_packed()) {
            return put_floats(out, &words[self.settings.dim..self.width()]);
        }
        let mut values = vec![0.0; self.settings.layout.values()];
        match words {
            Some(words) => self.settings.layout.decode(words, &mut values),
            None => self.settings.optimizer.init_state(&mut values),
        }
        put_floats(out, &values[self.settings.dim..self.width()]);
    }

    /// Counts the keys that have no row. Returns the positions of those that get none yet.
    #[inline(never)]
    fn admit(&mut self, keys: Keys<'_>, lsn: Lsn) -> Vec<usize> {
        let mut new = Vec::new();
        self.for_each_new(keys, Admission::Always, |position| new.push(position));
        let key = |position| keys.get(position).unwrap_or_default();
        let counter_bytes = self.lifecycle.counter_bytes_max();
        let Lifecycle { counters, storage, .. } = &mut *self.lifecycle;
        new.iter().for_each(|&position| counters.prefetch(key(position)));
        // Decide before counting, as the memory accounting of the primary does.
        let counts = Vec::from_iter(new.into_iter().map(|at| (at, counters.get(key(at)))));
        let mut dropped = Vec::new();
        for (at, count) in counts.into_iter().filter(|&(_, count)| count < storage.admit_after - 1)
        {
            counters.set(key(at), count + 1, lsn, counter_bytes);
            dropped.push(at);
        }
        self.unadmitted += dropped.len() as u64;
        dropped
    }

    /// Returns and resets the number of gradients that were dropped before admission.
    pub(crate) fn take_unadmitted(&mut self) -> u64 {
        std::mem::take(&mut self.unadmitted)
    }

    /// Creates the missing rows, loads the cold ones, and saves those that open snapshots need.
    fn prepare(&mut self, keys: Keys<'_>, rows: &mut [u32]) {
        let Settings { initializer, dim, .. } = *self.settings;
        let new = keys.iter().zip(&*rows).filter(|&(_, &row)| row == NONE);
        let initial = &mut InitialRows::new(new.map(|(key, _)| (initializer, key, dim)).collect());
        if self.cold.is_some() {
            self.load_all(rows);
        }
        for (row, key) in rows.iter_mut().zip(keys.iter()) {
            match *row {
                NONE => *row = self.create(key, initial),
                row => self.snapshots.before_write(&self.arena, row),
            }
        }
    }

    /// Returns the memory cost of a new row including its index entry, in bytes.
    pub(crate) fn row_cost(&self) -> u64 {
        self.settings.layout.row_bytes()
    }

    /// Returns the bytes that pushing `keys` would allocate.
    pub(crate) fn growth(&self, keys: Keys<'_>, admission: Admission) -> u64 {
        let mut bytes = 0;
        self.for_each_new(keys, admission, |_| bytes += self.row_cost());
        bytes
    }

    /// Accepts new keys while they fit into `headroom` bytes, subtracting their cost from it.
    /// Returns the positions in `keys` of those that do not fit.
    pub(crate) fn fit_new_keys(
        &self,
        keys: Keys<'_>,
        admission: Admission,
        headroom: &mut u64,
    ) -> Vec<usize> {
        let cost = self.row_cost();
        let mut rejected = Vec::new();
        self.for_each_new(keys, admission, |position| match headroom.checked_sub(cost) {
            Some(left) => *headroom = left,
            None => rejected.push(position),
        });
        rejected
    }

    /// Calls `each` with the position of every key that has no row and would get one, in order.
    fn for_each_new(&self, keys: Keys<'_>, admission: Admission, mut each: impl FnMut(usize)) {
        let is_admitted = |key| {
            let Lifecycle { counters, storage, .. } = &*self.lifecycle;
            !self.settings.admits
                || admission == Admission::Always
                || counters.get(key) >= storage.admit_after - 1
        };
        let mut batch = [NONE; BATCH];
        for (keys, first) in keys.chunks(BATCH).zip((0..).step_by(BATCH)) {
            let rows = &mut batch[..keys.len()];
            self.look_up(keys, rows, 0);
            let new =
                keys.iter().enumerate().filter(|&(at, key)| rows[at] == NONE && is_admitted(key));
            new.for_each(|(at, _)| each(first + at));
        }
    }

    /// Writes the canonical encoding to `sink`: the header and the checksum of each row, in
    /// ascending key order.
    pub(crate) fn encode(&self, sink: &mut impl FnMut(u64)) {
        self.encode_rows(self.numbers(), sink);
        self.lifecycle.encode(true, sink);
    }

    /// Like `encode`, but only for the rows whose hash has its low word in `range`. Replicas with
    /// the same rows select the same ones, regardless of memory layout.
    ///
    /// A small table would have to read all its rows to find those. It gives all or none instead,
    /// with the same chance for each row.
    pub(crate) fn sample(&self, range: RangeInclusive<u32>, sink: &mut impl FnMut(u64)) {
        let draw = hash((*range.start()).into(), self.settings.salt) as u32;
        if self.rows() > SMALL_TABLE_ROWS {
            self.encode_rows(self.rows_in(range).into_iter(), sink);
        } else if draw <= range.end() - range.start() {
            self.encode_rows(self.numbers(), sink);
        }
        self.lifecycle.encode(false, sink);
    }

    fn numbers(&self) -> impl Iterator<Item = u32> {
        self.arena.numbers().chain(self.cold.iter().flat_map(|cold| cold.numbers()))
    }

    fn encode_rows(&self, rows: impl Iterator<Item = u32>, sink: &mut impl FnMut(u64)) {
        let headers = self.headers();
        let mut rows: Vec<(u64, u32)> = rows.map(|row| (headers.key(row), row)).collect();
        rows.sort_unstable();
        sink(rows.len() as u64);
        for (_, row) in rows {
            headers.get(row).iter().for_each(|&word| sink(word.into()));
            sink(headers.checksum(row).into());
        }
    }

    /// Writes the row of each of `keys`, or [`NONE`], and prefetches its first `floats` floats.
    /// Accepts at most [`BATCH`] keys.
    fn look_up(&self, keys: Keys<'_>, rows: &mut [u32], floats: usize) {
        row_hints::lookup_hints(keys.iter().map(|key| (self, key)), rows);
        for (&row, key) in rows.iter().zip(keys.iter()) {
            match is_cold(row) {
                true => self.prefetch_search(key, row),
                false => row_hints::prefetch(&self.arena.extent(row, floats)),
            }
        }
        for (row, key) in rows.iter_mut().zip(keys.iter()) {
            if self.arena.floats_if(*row, key).is_none() {
                *row = self.find(key).unwrap_or(NONE);
            }
        }
    }

    fn create(&mut self, key: u64, initial: &mut InitialRows) -> u32 {
        let row = self.add(key);
        let floats = self.settings.layout.floats;
        overwrite(self.settings.layout, self.arena.row_mut(row).1, |values| {
            initial.write(&self.settings.initializer, key, &mut values[..self.settings.dim]);
            self.settings.optimizer.init_state(&mut values[self.settings.dim..floats]);
            values[floats..].fill(0.0);
        });
        row
    }

    /// Adds a row for a key that has none. Its floats are arbitrary.
    fn add(&mut self, key: u64) -> u32 {
        let row = self.arena.push();
        let (header, _) = self.arena.row_mut(row);
        put_key(header, key);
        put_stamp(header, RowStamp::default());
        let headers = Headers { hot: &self.arena, cold: self.cold.as_deref() };
        let salt = self.settings.salt;
        let prefetch_row = |row| headers.prefetch(row);
        self.index.insert(hash(key, salt), row, prefetch_row, |row| hash(headers.key(row), salt));
        row
    }

    /// Replaces the stamp of a row, and returns its words.
    fn restamp(&mut self, row: u32, stamp: RowStamp) -> &mut [f32] {
        match (self.is_imported(row), stamp.is_imported()) {
            (false, true) => self.lifecycle.imported_rows += 1,
            (true, false) => self.lifecycle.imported_rows -= 1,
            _ => {}
        }
        let (header, words) = self.arena.row_mut(row);
        put_stamp(header, stamp);
        words
    }

    fn is_imported(&self, row: u32) -> bool {
        stamp_of(self.headers().get(row)).is_imported()
    }

    /// Returns the number of floats per row, including the optimizer slots.
    pub(crate) fn width(&self) -> usize {
        self.settings.layout.floats
    }

    /// Returns the number of floats per row in a snapshot.
    pub(crate) fn snapshot_width(&self) -> usize {
        self.settings.layout.values()
    }

    /// Sizes the index of an empty table for `rows` rows, because growing it step by step takes a
    /// quarter of a load's time. `received_bytes` bounds the memory that a false number can take.
    pub(crate) fn reserve(&mut self, rows: u64, received_bytes: usize) {
        self.index.reserve(rows.min(received_bytes as u64 * 32) as usize);
    }

    /// Restores rows from a snapshot, overwriting rows last written at or before `base`. `raw`
    /// holds the floats of one row per key.
    ///
    /// # Errors
    /// Returns the first key whose row is newer than `base`, which means that it appears twice.
    pub(crate) fn restore(
        &mut self,
        keys: Keys<'_>,
        lsns: Keys<'_>,
        raw: &[u8],
        base: Lsn,
    ) -> Result<(), u64> {
        let width = self.snapshot_width();
        let mut rows = lsns.iter().zip(raw.chunks_exact(width * FLOAT_BYTES));
        let mut batch = [NONE; BATCH];
        for keys in keys.chunks(BATCH) {
            let found = &mut batch[..keys.len()];
            self.look_up(keys, found, self.arena.width());
            for ((&row, key), (lsn, raw)) in found.iter().zip(keys.iter()).zip(&mut rows) {
                // The key may have appeared earlier in this batch, and loads renumber cold rows.
                let is_hot = row != NONE && !is_cold(row);
                let row = match is_hot.then_some(row).or_else(|| self.find(key)) {
                    Some(row) if snapshot::row_lsn(self.headers().get(row)) > base => {
                        return Err(key);
                    }
                    Some(row) if is_cold(row) => self.load(row, None),
                    Some(row) => row,
                    None => self.add(key),
                };
                overwrite(self.settings.layout, self.restamp(row, RowStamp(lsn)), |values| {
                    values.iter_mut().zip(floats(raw)).for_each(|(float, value)| *float = value);
                });
            }
        }
        Ok(())
    }

    pub(crate) fn open_snapshot(&mut self, range: SnapshotRange) {
        self.snapshots.open(range, &self.arena, self.cold.as_deref());
    }

    /// See [`RowSnapshots::count`].
    pub(crate) fn count_snapshot(&mut self, id: SnapshotId) -> Option<u64> {
        self.snapshots.count(id, &self.arena)
    }

    pub(crate) fn close_snapshot(&mut self, id: SnapshotId) {
        self.snapshots.close(id);
    }

    pub(crate) fn saved_bytes(&self, id: SnapshotId) -> usize {
        self.snapshots.saved_bytes(id)
    }

    /// Returns the next rows of a snapshot, and whether they are the last.
    pub(crate) fn read_snapshot(&mut self, id: SnapshotId, bytes_max: usize) -> (RowsOut, bool) {
        let bytes = bytes_max.min(self.snapshot_bytes() as usize);
        let mut out = RowsOut::with_capacity(bytes, self.settings.layout);
        let end = self.snapshots.read(id, &self.arena, bytes_max, &mut out);
        (out, end)
    }
}

/// Whether a key without a row must pass the table's admission to get one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It must, as for a gradient.
    Counted,
    /// It gets a row at once, as for an assignment.
    Always,
}

/// Lets `write` change the values of a row, and rounds them to nearest. The values of a new row are
/// arbitrary.
#[inline(always)]
fn overwrite(layout: RowLayout, words: &mut [f32], write: impl FnOnce(&mut [f32])) {
    if !layout.is_packed() {
        return write(words);
    }
    let mut values = vec![0.0; layout.values()];
    layout.decode(words, &mut values);
    write(&mut values);
    layout.encode(&values, words);
}

/// Copies items of `width` bytes, omitting those at the ascending `positions`.
pub(crate) fn remove_items(items: &[u8], width: usize, positions: &[usize]) -> Bytes {
    // An optional tensor stays absent.
    if items.is_empty() {
        return Bytes::new();
    }
    let mut rest = Vec::with_capacity(items.len() - positions.len() * width);
    let mut start = 0;
    for position in positions {
        rest.extend_from_slice(&items[start..position * width]);
        start = (position + 1) * width;
    }
    rest.extend_from_slice(&items[start..]);
    rest.into()
}

#[inline(always)]
fn hash(key: u64, salt: u64) -> u64 {
    mix64(key ^ salt)
}

/// Returns true if the raw tensors `keys` and `rows` have one row of `row_bytes` per key.
pub(crate) fn fits(keys: &[u8], rows: &[u8], row_bytes: usize) -> bool {
    let count = keys.len() / KEY_BYTES;
    count.checked_mul(row_bytes) == Some(rows.len())
}
