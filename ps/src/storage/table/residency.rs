//! Moves the rows of a table between memory and disk. None of this is replicated.

use std::borrow::Cow;
use std::sync::Arc;

use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::tensor::Keys;
use foldhash::HashMap;

use super::{Table, hash};
use crate::storage::arena::{HEADER_WORDS, key_of};
use crate::storage::cold::{Cold, Headers, is_cold};
use crate::storage::disk::{Damage, Disk, Purpose, Read, Write, read_together};
use crate::storage::index::{BATCH, NONE};
use crate::storage::snapshot::SnapshotId;

impl Table {
    #[inline]
    pub(super) fn headers(&self) -> Headers<'_> {
        Headers { hot: &self.arena, cold: self.cold.as_deref() }
    }

    /// Returns true if the table counts the uses of its rows, and may have some on disk.
    pub(crate) fn has_disk(&self) -> bool {
        self.cold.is_some()
    }

    pub(crate) fn cold_rows(&self) -> u64 {
        self.cold.as_ref().map_or(0, |cold| cold.len() as u64)
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        self.cold.as_ref().map_or(0, |cold| cold.disk_bytes())
    }

    /// Counts a use of the hot rows of `keys`, and returns the reads of the cold ones.
    pub(crate) fn plan_rows(&mut self, keys: Keys<'_>) -> Vec<Read> {
        let reads = self.find_cold(keys);
        self.count_lookups(keys.len(), reads.len());
        reads
    }

    /// The same for a push on a primary. Its pull has just fetched the rows, so counting them as
    /// hits would halve the share of misses.
    pub(crate) fn plan_pushed_rows(&mut self, keys: Keys<'_>) -> Vec<Read> {
        let reads = self.find_cold(keys);
        self.count_lookups(reads.len(), reads.len());
        reads
    }

    fn count_lookups(&self, lookups: usize, misses: usize) {
        if let Some(cold) = self.cold.as_ref().filter(|_| lookups > 0) {
            cold.disk.count(|stats| {
                stats.lookups += lookups as u64;
                stats.misses += misses as u64;
            });
        }
    }

    fn find_cold(&mut self, keys: Keys<'_>) -> Vec<Read> {
        let mut reads = Vec::new();
        if self.cold.is_none() {
            return reads;
        }
        let mut batch = [NONE; BATCH];
        for keys in keys.chunks(BATCH) {
            let rows = &mut batch[..keys.len()];
            self.look_up(keys, rows, 0);
            let Some(cold) = &mut self.cold else { break };
            for &row in rows.iter().filter(|&&row| row != NONE) {
                if is_cold(row) {
                    reads.push(cold.plan_row(row));
                } else {
                    cold.clock.touch(&self.arena, row);
                }
            }
        }
        reads
    }

    /// Returns the reads of the cold ones of `rows`, without counting a use.
    pub(super) fn plan_copies(&self, rows: &[u32]) -> Vec<Read> {
        let Some(cold) = &self.cold else { return Vec::new() };
        rows.iter().filter(|&&row| is_cold(row)).map(|&row| cold.plan_row(row)).collect()
    }

    pub(crate) fn plan_snapshot(&self, id: SnapshotId, bytes: usize) -> Vec<Read> {
        self.snapshots.plan(id, bytes)
    }

    pub(crate) fn plan_compaction(&mut self) -> Vec<Read> {
        self.cold.as_mut().map_or_else(Vec::new, |cold| cold.plan_compaction())
    }

    /// Uses the results of planned reads. Those that are outdated by now have no effect.
    pub(crate) fn install(&mut self, reads: Vec<Read>) {
        let mut compacted = Vec::new();
        for read in reads {
            match read.purpose {
                Purpose::Row(key) => self.install_row(key, &read),
                Purpose::Snapshot(number) => self.snapshots.install(number, read),
                Purpose::Compaction => compacted.push(read),
                Purpose::Pinned => {}
            }
        }
        self.compact(&mut compacted);
    }

    fn install_row(&mut self, key: u64, read: &Read) {
        if let Some(row) = self.find(key).filter(|&row| is_cold(row))
            && let Some(cold) = &self.cold
            && let Ok(words) = &read.result
            && (cold.matches(row, words)
                || (planted(Bug::InstallStaleRow) && words.len() == cold.stride()))
        {
            self.load_used(row, bytemuck::cast_slice(&words[HEADER_WORDS..]));
        }
    }

    /// Rewrites the current rows of the segments that `reads` have read.
    fn compact(&mut self, reads: &mut [Read]) {
        let Some(cold) = self.cold.as_ref().filter(|_| !reads.is_empty()) else { return };
        // As with a row, only a second failure is damage.
        for read in &mut *reads {
            if !read.result.as_ref().is_ok_and(|words| read.segment.matches(words)) {
                read_together(std::slice::from_mut(read));
            }
        }
        let mut rows = Vec::new();
        for read in &*reads {
            let words = cold.damage.check(read, |words| read.segment.matches(words));
            for (slot, words) in words.unwrap_or_default().chunks_exact(cold.stride()).enumerate() {
                let row = self.find(key_of(words));
                let row = row.filter(|&row| is_cold(row) && cold.is_at(row, &read.segment, slot));
                rows.extend(row.map(|row| (row, words)));
            }
        }
        let mut full = rows.chunks_exact(cold.capacity());
        if !full.all(|rows| self.cold.as_mut().is_some_and(|cold| cold.rewrite(rows))) {
            return;
        }
        // These are too few for a segment, and will leave with the next unused rows.
        for (_, words) in full.remainder() {
            if let Some(row) = self.find(key_of(words)) {
                self.load(row, Some(bytemuck::cast_slice(&words[HEADER_WORDS..])));
            }
        }
    }

    /// Returns the values of the cold ones of `rows`, in their order, and leaves them cold. Waits
    /// for those that are not in `fetched`.
    pub(super) fn copy_cold(&self, rows: &[u32], fetched: &[Read]) -> Vec<Vec<f32>> {
        let Some(cold) = &self.cold else { return Vec::new() };
        let fetched = fetched.iter().filter_map(|read| read.result.as_deref().ok());
        let fetched: HashMap<u64, &[u32]> = fetched.map(|words| (key_of(words), words)).collect();
        let mut values = Vec::new();
        let mut missing = Vec::new();
        for &row in rows.iter().filter(|&&row| is_cold(row)) {
            let words = fetched.get(&self.headers().key(row));
            let words = words.filter(|words| cold.matches(row, words));
            values.push(words.map(|words| bytemuck::cast_slice(&words[HEADER_WORDS..]).to_vec()));
            missing.extend(words.is_none().then_some(row));
        }
        let mut read = cold.read(&missing).into_iter();
        values.into_iter().filter_map(|values| values.or_else(|| read.next())).collect()
    }

    /// Returns the stored form of the row of `key`, if it has one.
    pub(crate) fn words(&self, key: u64) -> Option<Cow<'_, [f32]>> {
        let row = self.find(key)?;
        match is_cold(row) {
            true => self.copy_cold(&[row], &[]).pop().map(Cow::Owned),
            false => Some(Cow::Borrowed(self.arena.floats(row))),
        }
    }

    /// Waits for the cold ones of `rows`, makes them hot, and replaces their numbers.
    #[inline(never)]
    pub(super) fn load_all(&mut self, rows: &mut [u32]) {
        let values = self.copy_cold(rows, &[]);
        // Each load renumbers another cold row.
        let cold_rows = rows.iter_mut().filter(|row| is_cold(**row));
        let keys = Vec::from_iter(cold_rows.map(|row| (self.headers().key(*row), row)));
        for ((key, row), values) in keys.into_iter().zip(values) {
            *row = self.find(key).expect("the key has a row");
            if is_cold(*row) {
                *row = self.load_used(*row, &values);
            }
        }
    }

    fn load_used(&mut self, row: u32, values: &[f32]) -> u32 {
        let row = self.load(row, Some(values));
        if let Some(cold) = &mut self.cold {
            cold.clock.touch(&self.arena, row);
        }
        row
    }

    /// Makes a cold row hot, and returns its new number. Without `values`, they are arbitrary.
    pub(super) fn load(&mut self, cold_row: u32, values: Option<&[f32]>) -> u32 {
        let mut header = [0; HEADER_WORDS];
        header.copy_from_slice(self.headers().get(cold_row));
        let row = self.arena.push();
        let (new_header, floats) = self.arena.row_mut(row);
        new_header.copy_from_slice(&header);
        if let Some(values) = values {
            floats.copy_from_slice(values);
        }
        self.index.renumber(hash(key_of(&header), self.settings.salt), cold_row, row);
        self.close_gap(cold_row);
        self.snapshots.after_load(&header);
        row
    }

    /// Removes a row that is no longer in the index. The last row of its arena takes its number, so
    /// that the arena stays dense and its slabs return to the pool.
    pub(super) fn close_gap(&mut self, gap: u32) {
        let Table { arena, cold, index, snapshots, settings, .. } = self;
        if let Some(cold) = cold.as_mut().filter(|_| is_cold(gap)) {
            if let Some((key, last)) = cold.swap_remove(gap) {
                index.renumber(hash(key, settings.salt), last, gap);
            }
            return;
        }
        let last = arena.end() - 1;
        if last != gap {
            snapshots.before_move(arena, last, gap);
            index.renumber(hash(arena.key(last), settings.salt), last, gap);
        }
        if let Some(cold) = cold {
            cold.clock.before_swap_remove(arena, gap, last);
        }
        arena.swap_remove(gap);
    }

    /// Returns the number of rows in a segment, or `None` if the hot rows cannot fill one or
    /// must stay in memory.
    pub(super) fn attach(&mut self, disk: &Arc<Disk>, damage: &Damage) -> Option<usize> {
        let is_counted = self.settings.layout.counted;
        let capacity = Cold::capacity_for(disk, &self.arena, is_counted);
        if capacity == 0 || self.arena.len() < capacity {
            return None;
        }
        self.use_disk(disk, damage);
        Some(capacity)
    }

    /// Gives the table a disk, unless it has one or its rows are wider than a segment.
    pub(crate) fn use_disk(&mut self, disk: &Arc<Disk>, damage: &Damage) {
        if self.cold.is_none() && self.arena.row_bytes() <= disk.segment_bytes() {
            self.index.use_buckets(|row| hash(self.arena.key(row), self.settings.salt));
            let is_counted = self.settings.layout.counted;
            self.cold = Some(Cold::new(disk, damage, &self.arena, is_counted).into());
        }
    }

    /// Moves the hand of the clock by `share` of the hot rows, and spills the unused ones that it
    /// passes. Returns the memory that this frees, in bytes.
    pub(crate) fn spill(&mut self, disk: &Arc<Disk>, damage: &Damage, share: f64) -> u64 {
        let Some(capacity) = self.attach(disk, damage) else { return 0 };
        let mut steps = share * self.arena.len() as f64;
        let mut freed = 0;
        while let Some(cold) = &mut self.cold
            && self.arena.len() >= capacity
            && disk.accepts(Write::Spill)
        {
            // Steps that a busy disk has left over expire, or the next call would empty the cache.
            if steps > 0.0 {
                cold.clock.credit = cold.clock.credit.min(0.0) + std::mem::take(&mut steps);
            }
            if cold.clock.credit <= 0.0 {
                break;
            }
            let saving = (capacity * cold.saving_per_row()) as u64;
            if let Some(rows) = cold.clock.choose(&self.arena, capacity)
                && self.spill_rows(&rows)
            {
                freed += saving;
            }
        }
        self.arena.free_spare();
        freed
    }

    /// Makes a segment's worth of ascending hot `rows` cold. Returns false if the disk is full.
    pub(super) fn spill_rows(&mut self, rows: &[u32]) -> bool {
        let Table { arena, cold: Some(cold), index, snapshots, settings, .. } = self else {
            return false;
        };
        let Some((segment, numbers)) = cold.add(arena, rows) else { return false };
        for (slot, (&row, number)) in rows.iter().zip(numbers).enumerate() {
            snapshots.before_spill(arena, row, cold, (&segment, slot));
            index.renumber(hash(arena.key(row), settings.salt), row, number);
        }
        rows.iter().rev().for_each(|&row| self.close_gap(row));
        true
    }
}

#[cfg(test)]
mod tests;
