//! Selects and removes the rows of a table that have expired or must make room
//! (docs/internals/protocol.md 2.13).
//!
//! Only the primary selects rows, and it logs their keys. Rows are visited in *pages*, which are
//! ranges of their hashes. A page is therefore a uniform sample of the table, and LRU and LFU are
//! approximated by evicting the lowest-ranked rows of one page after another.
//!
//! Imported rows and the rows of a frozen table are *pinned*: training could not bring them back,
//! so they are never selected.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut, RangeInclusive};
use std::sync::LazyLock;

use bytes::Bytes;
use downpour_core::id::Lsn;
use downpour_core::model::storage::{Age, Storage};
use downpour_core::protocol::lineage::Lineage;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::tensor::{KEY_BYTES, Keys};
use downpour_proto::{Invalid, v1};

use super::{Table, hash};
use crate::storage::admission::Counters;
use crate::storage::cold::{Headers, is_cold};
use crate::storage::index::{BATCH, NONE};
use crate::storage::snapshot::row_lsn;

/// Maximum number of rows in a page. Requests to the shard wait while a page is processed.
const PAGE_ROWS_MAX: u64 = if cfg!(feature = "sim") { 32 } else { 1 << 14 };
/// Minimum number of rows from which a row is selected, unless the table is smaller.
const PAGE_ROWS_MIN: u64 = PAGE_ROWS_MAX / 32;
/// Number of rows that are examined for each evicted one.
const SAMPLES: u64 = 16;
/// A table that exceeds its budget evicts `1 / BATCH_DIVISOR` of it at once, up to one page's
/// share, so that not every push has to evict.
const BATCH_DIVISOR: u64 = 64;
/// For LFU, the count of a row halves each time it is idle for this many times the average.
const HALF_LIFE: f64 = 4.0;
/// Number of time marks within the age at which rows expire. A row outlives its age by at most two
/// such intervals.
const MARKS: u64 = 64;
/// A table remembers one removed key for this many rows, and at least `REMOVALS_MIN`. After more
/// removals, the shard's next checkpoint file is full instead of incremental.
const ROWS_PER_REMOVAL: usize = 4;
const REMOVALS_MIN: usize = if cfg!(feature = "sim") { 64 } else { 256 };

/// The state of a table that concerns admission and eviction.
#[derive(Debug, Default)]
pub(super) struct Lifecycle {
    pub(super) storage: Storage,
    pub(super) counters: Counters,
    /// This shard's limit on the counters, in bytes.
    counter_bytes: u64,
    /// A lower limit, which the primary sets while a server is short of memory.
    counter_limit: Option<u64>,
    pub(super) imported_rows: u64,
    /// Dates the rows. Ascending, and empty unless rows expire.
    pub(super) marks: Vec<v1::AgeMark>,
    /// The LSN of the last eviction or deletion.
    pub(super) evicted: Lsn,
    pub(super) local: Local,
}

/// A [`Lifecycle`] that takes no memory until it is first changed, which in most tables is never.
#[derive(Debug, Default)]
pub(super) struct LazyLifecycle(Option<Box<Lifecycle>>);

impl LazyLifecycle {
    pub(super) fn is_used(&self) -> bool {
        self.0.is_some()
    }
}

impl Deref for LazyLifecycle {
    type Target = Lifecycle;

    fn deref(&self) -> &Lifecycle {
        static UNUSED: LazyLock<Lifecycle> = LazyLock::new(Lifecycle::default);
        self.0.as_deref().unwrap_or_else(|| &UNUSED)
    }
}

impl DerefMut for LazyLifecycle {
    fn deref_mut(&mut self) -> &mut Lifecycle {
        self.0.get_or_insert_default()
    }
}

/// The part of [`Lifecycle`] that is not replicated.
#[derive(Debug, Default)]
pub(super) struct Local {
    /// The keys that were removed after `forgotten`, in log order.
    removals: VecDeque<(Lsn, u64)>,
    pub(super) forgotten: Lsn,
    /// The start of the page from which the next rows are evicted.
    cursor: u32,
    /// No row at or below this LSN is left.
    swept: Lsn,
    /// The sweep in progress: the LSN up to which it expires rows, and its next page.
    sweep: Option<(Lsn, u32)>,
    /// The rows and removed keys that the snapshot being loaded has announced, and not yet
    /// delivered in the case of the keys.
    expected: (Option<u64>, u64),
    loan: Loan,
}

/// The memory that larger tables have freed for a table on a full server.
#[derive(Debug, Default)]
pub(crate) struct Loan {
    /// What new rows have not used yet.
    pub(crate) bytes: u64,
    /// The number of pushes until the table asks again, after no table could lend.
    pub(crate) backoff_pushes: u32,
}

impl Lifecycle {
    pub(super) fn configure(&mut self, storage: Storage, counter_bytes: u64) {
        let ages = self.storage.expire_after.zip(storage.expire_after);
        if !ages.is_some_and(|(old, new)| old.has_unit_of(new)) {
            self.marks.clear();
        }
        self.counters.limit((storage.admit_after > 1).then_some(counter_bytes));
        self.counter_limit.take_if(|_| storage.admit_after == 1);
        (self.storage, self.counter_bytes) = (storage, counter_bytes);
        // A higher age stops the sweep in progress short of its LSN.
        self.local.sweep = None;
    }

    /// Returns the LSN up to which rows have the given age. The newest mark stands for the present,
    /// so nothing expires in a table that is only read.
    fn expired_at(&self, age: Option<Age>) -> Lsn {
        let age = age
            .filter(|age| self.storage.expire_after.is_some_and(|limit| limit.has_unit_of(*age)));
        let limit =
            age.zip(self.marks.last()).and_then(|(age, now)| now.time.checked_sub(age.count()));
        let mark = limit.and_then(|limit| self.marks.iter().rfind(|mark| mark.time <= limit));
        mark.map_or(Lsn::ZERO, |mark| Lsn(mark.lsn))
    }

    pub(super) fn counter_bytes_max(&self) -> u64 {
        self.counter_bytes.min(self.counter_limit.unwrap_or(u64::MAX))
    }

    pub(super) fn bytes(&self) -> usize {
        self.counters.bytes() + self.local.removals.capacity() * size_of::<(Lsn, u64)>()
    }

    /// Writes the canonical encoding to `sink`. Unless `all`, it omits the admission counts.
    pub(super) fn encode(&self, all: bool, sink: &mut impl FnMut(u64)) {
        // A table with the default storage writes nothing, so that its digest is that of earlier
        // versions during a rolling upgrade.
        if self.evicted != Lsn::ZERO {
            sink(self.evicted.0);
        }
        self.marks.iter().flat_map(|mark| [mark.lsn, mark.time]).for_each(&mut *sink);
        self.counter_limit.into_iter().for_each(&mut *sink);
        self.counters.encode(all, sink);
    }
}

impl Table {
    /// Returns true if keys are counted before they get a row.
    pub(crate) fn admits(&self) -> bool {
        self.settings.admits
    }

    pub(crate) fn is_trainable(&self) -> bool {
        self.settings.optimizer.is_trainable()
    }

    pub(crate) fn counter_limit(&self) -> Option<u64> {
        self.lifecycle.counter_limit
    }

    pub(crate) fn set_counter_limit(&mut self, bytes: Option<u64>) {
        self.lifecycle.counter_limit = bytes.filter(|_| self.settings.admits);
    }

    /// Returns the limit under which counting `keys` keys fits into `headroom` bytes, and subtracts
    /// the growth from it. The limit changes only when the counters are about to grow.
    pub(crate) fn fit_counters(&self, keys: usize, headroom: &mut u64) -> Option<u64> {
        let Lifecycle { counters, counter_limit, .. } = &*self.lifecycle;
        let growth = counters.growth(keys) as u64;
        if growth == 0 {
            return *counter_limit;
        }
        let limit = (growth > *headroom).then(|| counters.bytes() as u64 + *headroom);
        *headroom = headroom.saturating_sub(growth);
        // Counters that have just forgotten a generation keep its memory, or they would dwindle.
        limit.map(|bytes| bytes.max(counter_limit.unwrap_or(0)))
    }

    /// Returns true if the table makes room for new keys at the memory limit.
    pub(crate) fn evicts(&self) -> bool {
        self.lifecycle.storage.policy().is_some()
    }

    /// Returns the memory of the rows that may be evicted at the memory limit, in bytes.
    pub(crate) fn evictable_bytes(&self) -> u64 {
        if self.evicts() { (self.rows() - self.pinned_rows()) * self.row_cost() } else { 0 }
    }

    pub(crate) fn loan(&mut self) -> &mut Loan {
        &mut self.lifecycle.local.loan
    }

    fn is_pinned(&self, row: u32) -> bool {
        self.settings.optimizer.frozen || self.is_imported(row)
    }

    fn pinned_rows(&self) -> u64 {
        if self.settings.optimizer.frozen { self.rows() } else { self.lifecycle.imported_rows }
    }

    /// Returns true if more memory would not let the table grow.
    pub(crate) fn is_at_budget(&self) -> bool {
        self.rows() >= self.settings.rows_max - self.settings.rows_max / BATCH_DIVISOR
    }

    /// Returns true if rows must be evicted. Pinned rows may exceed the shard's share, because keys
    /// are not spread exactly evenly.
    pub(crate) fn is_over_budget(&self) -> bool {
        self.rows() > self.settings.rows_max && self.rows() > self.pinned_rows()
    }

    /// Returns the ascending keys of the next rows to evict from a table that is over its budget.
    pub(crate) fn select_excess(&mut self, lineage: &Lineage) -> Vec<u64> {
        let unpinned_max = self.settings.rows_max.saturating_sub(self.pinned_rows());
        let batch = (unpinned_max / BATCH_DIVISOR).min(PAGE_ROWS_MAX / SAMPLES);
        let excess = self.rows().saturating_sub(self.settings.rows_max);
        self.select_least_used(excess.max(batch), &[], lineage)
    }

    /// Returns the ascending keys of up to `count` of the least used rows, from one page. The
    /// ascending keys in `keep` are not selected.
    pub(crate) fn select_least_used(
        &mut self,
        count: u64,
        keep: &[u64],
        lineage: &Lineage,
    ) -> Vec<u64> {
        let width = self.page_width((count * SAMPLES).clamp(PAGE_ROWS_MIN, PAGE_ROWS_MAX));
        // The last page overlaps the previous one, because a short page would be a poor sample.
        let first = self.lifecycle.local.cursor.min(u32::MAX - width);
        self.lifecycle.local.cursor = (first + width).wrapping_add(1);
        let mut rows = self.rows_in(first..=first + width);
        rows.retain(|&row| !self.is_pinned(row));
        // If most of the table must go, the page keeps only its share of the rest.
        let share = (f64::from(width) + 1.0) / 2f64.powi(32);
        let kept = (self.rows().saturating_sub(self.pinned_rows() + count) as f64 * share) as usize;
        let selected = rows.len().saturating_sub(kept).max(rows.len() / SAMPLES as usize);
        rows.retain(|&row| keep.binary_search(&self.headers().key(row)).is_err());

        let age = |&row: &u32| lineage.since(row_lsn(self.headers().get(row))).unwrap_or(0) as f64;
        let ages: Vec<f64> = rows.iter().map(age).collect();
        let half_life = 1.0 + HALF_LIFE * ages.iter().sum::<f64>() / ages.len().max(1) as f64;
        let rank = |(&row, age): (&u32, f64)| {
            let updates = self.headers().updates(row).filter(|_| self.settings.layout.counted);
            let frequency = updates.map_or(0.0, |updates| f64::from(updates.max(1.0)).log2());
            (frequency - age / half_life, self.headers().key(row))
        };
        let mut ranked: Vec<(f64, u64)> = rows.iter().zip(ages).map(rank).collect();
        let selected = selected.min(count as usize);
        if selected < ranked.len() {
            ranked.select_nth_unstable_by(selected, |a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        }
        let mut keys: Vec<u64> = ranked.into_iter().take(selected).map(|(_, key)| key).collect();
        keys.sort_unstable();
        keys
    }

    /// Returns the ascending keys of the expired rows in the next page, or `None` if no expired row
    /// is left.
    pub(crate) fn select_expired(&mut self) -> Option<Vec<u64>> {
        let expired = self.lifecycle.expired_at(self.lifecycle.storage.expire_after);
        if expired <= self.lifecycle.local.swept || self.settings.optimizer.frozen {
            return None;
        }
        let (target, cursor) = self.lifecycle.local.sweep.unwrap_or((expired, 0));
        let (keys, next) = self.expired_in_page(cursor, expired);
        let local = &mut self.lifecycle.local;
        local.sweep = next.map(|next| (target, next));
        local.swept = if next.is_none() { target } else { local.swept };
        Some(keys)
    }

    /// Counts the rows, those of `keys`, and those of the page at `cursor` that have reached `age`.
    /// Also returns the cursor of the next page.
    pub(crate) fn count(
        &self,
        cursor: u32,
        age: Option<Age>,
        keys: Keys<'_>,
    ) -> (v1::RowCount, Option<u32>) {
        let (expired, next) = match self.lifecycle.expired_at(age) {
            Lsn::ZERO => (Vec::new(), None),
            expired => self.expired_in_page(cursor, expired),
        };
        let found = self.rows_of(keys);
        let count = v1::RowCount {
            rows: self.rows(),
            bytes: self.bytes(),
            expired: expired.len() as u64,
            pinned: self.pinned_rows(),
            missing_keys: (keys.len() - found.len()) as u64,
            pinned_keys: found.iter().filter(|&&row| self.is_pinned(row)).count() as u64,
            free_bytes: None,
            other_rows: Vec::new(),
            missing: keys.iter().filter(|&key| !self.contains(key)).collect(),
        };
        (count, next)
    }

    fn expired_in_page(&self, cursor: u32, expired: Lsn) -> (Vec<u64>, Option<u32>) {
        let last = cursor.saturating_add(self.page_width(PAGE_ROWS_MAX));
        let rows = self.rows_in(cursor..=last).into_iter().filter(|&row| !self.is_pinned(row));
        let rows = rows.filter(|&row| row_lsn(self.headers().get(row)) <= expired);
        let mut keys: Vec<u64> = rows.map(|row| self.headers().key(row)).collect();
        keys.sort_unstable();
        (keys, last.checked_add(1))
    }

    /// Returns the difference between the last and the first hash of a page of about `rows` rows.
    fn page_width(&self, rows: u64) -> u32 {
        (u64::from(u32::MAX) / self.rows().div_ceil(rows).max(1)) as u32
    }

    /// Returns the rows whose hash has its low word in `range`.
    pub(super) fn rows_in(&self, range: RangeInclusive<u32>) -> Vec<u32> {
        // Prefetch all rows before reading any, because pushes to the shard are blocked meanwhile.
        let mut rows = self.index.rows_near(range.clone());
        rows.iter().for_each(|&row| self.headers().prefetch(row));
        rows.retain(|&row| {
            range.contains(&(hash(self.headers().key(row), self.settings.salt) as u32))
        });
        rows
    }

    /// Returns true if rows expire after a time, and were trained since the last mark, and that
    /// mark is old enough for the next one at `seconds`.
    pub(crate) fn needs_time_mark(&self, seconds: u64) -> bool {
        let Some(Age::Seconds(age)) = self.lifecycle.storage.expire_after else { return false };
        let is_due = |last: &v1::AgeMark| seconds.saturating_sub(last.time) >= (age / MARKS).max(1);
        self.written && self.lifecycle.marks.last().is_none_or(is_due)
    }

    /// Records that the rows written so far are from `time` or earlier. Returns false if rows do
    /// not expire, or if `time` is earlier than the last mark. A mark of that time is replaced.
    pub(crate) fn mark(&mut self, time: u64, lsn: Lsn) -> bool {
        let Lifecycle { storage, marks, .. } = &mut *self.lifecycle;
        marks.pop_if(|last| last.time == time);
        let is_later = marks.last().is_none_or(|last| last.time < time);
        let Some(age) = storage.expire_after.filter(|_| is_later) else { return false };
        marks.push(v1::AgeMark { lsn: lsn.0, time });
        let expired = marks.partition_point(|mark| time - mark.time >= age.count());
        marks.drain(..expired.saturating_sub(1));
        self.written = false;
        true
    }

    /// Removes the rows of `keys`, which must be unique. Returns false, and changes nothing, if one
    /// has no row.
    pub(crate) fn evict(&mut self, keys: Keys<'_>, lsn: Lsn) -> bool {
        let rows = self.rows_of(keys);
        if rows.len() < keys.len() {
            return false;
        }
        self.remove(rows);
        let limit = (self.rows() as usize / ROWS_PER_REMOVAL).max(REMOVALS_MIN);
        let Lifecycle { evicted, local: Local { removals, forgotten, .. }, .. } =
            &mut *self.lifecycle;
        *evicted = lsn;
        for key in keys.iter() {
            while removals.len() >= limit {
                *forgotten = removals.pop_front().map_or(lsn, |(lsn, _)| lsn);
            }
            removals.push_back((lsn, key));
        }
        removals.shrink_to(2 * limit);
        true
    }

    /// Returns the rows of those `keys` that have one, in ascending order of their numbers.
    fn rows_of(&self, keys: Keys<'_>) -> Vec<u32> {
        let mut rows = vec![NONE; keys.len()];
        for (keys, rows) in keys.chunks(BATCH).zip(rows.chunks_mut(BATCH)) {
            self.look_up(keys, rows, 0);
        }
        rows.retain(|&row| row != NONE);
        rows.sort_unstable();
        rows.dedup();
        rows
    }

    /// Removes the ascending `rows`.
    fn remove(&mut self, rows: Vec<u32>) {
        self.lifecycle.imported_rows -=
            rows.iter().filter(|&&row| self.is_imported(row)).count() as u64;
        let Table { arena, cold, index, snapshots, settings, .. } = self;
        for &row in rows.iter().filter(|&&row| !is_cold(row)) {
            snapshots.before_write(arena, row);
        }
        let headers = Headers { hot: arena, cold: cold.as_deref() };
        index.remove(&rows, |row| hash(headers.key(row), settings.salt));
        rows.into_iter().rev().for_each(|gap| self.close_gap(gap));
    }

    /// Forgets the keys that were removed up to `lsn`.
    pub(crate) fn forget_removals(&mut self, lsn: Lsn) {
        let Local { removals, forgotten, .. } = &mut self.lifecycle.local;
        let count = removals.partition_point(|&(removed, _)| removed <= lsn);
        *forgotten = removals.drain(..count).next_back().map_or(*forgotten, |(lsn, _)| lsn);
    }

    /// Returns true if this replica knows all keys that were removed after `lsn`.
    pub(crate) fn knows_removals_after(&self, lsn: Lsn) -> bool {
        lsn >= self.lifecycle.local.forgotten
    }

    /// Returns what a snapshot of the changes after `newer_than` holds besides the rows.
    pub(crate) fn snapshot_state(
        &self,
        newer_than: Lsn,
    ) -> (Option<v1::TableState>, Vec<v1::SnapshotKeys>) {
        let Lifecycle { storage, counters, marks, evicted, local, .. } = &*self.lifecycle;
        if *storage == Storage::default() && *evicted == Lsn::ZERO {
            return (None, Vec::new());
        }
        let is_incremental = newer_than != Lsn::ZERO && !planted(Bug::ForgetRemovals);
        let removals = local.removals.iter().rev();
        let removals = removals.take_while(|&&(lsn, _)| is_incremental && lsn > newer_than);
        let removed: Bytes = removals.flat_map(|(_, key)| key.to_le_bytes()).collect();
        let state = v1::TableState {
            rows: self.rows(),
            evicted_lsn: evicted.0,
            removed: (removed.len() / KEY_BYTES) as u64,
            marks: marks.clone(),
            counters: counters.describe(),
            counter_limit: self.counter_limit(),
        };
        let counts = counters.snapshot(newer_than).map(|counts| match counts {
            _ if planted(Bug::ForgetAdmissionCounts) => vec![0; counts.len()].into(),
            counts => counts,
        });
        let counts = counts.map(|counts| v1::SnapshotKeys { counts, ..Default::default() });
        let removed =
            (state.removed > 0).then(|| v1::SnapshotKeys { removed, ..Default::default() });
        (Some(state), removed.into_iter().chain(counts).collect())
    }

    /// Starts to load a snapshot of the changes after `newer_than`, which ends with `lineage`.
    pub(crate) fn restore_state(
        &mut self,
        state: Option<v1::TableState>,
        (newer_than, lineage): (Lsn, &Lineage),
    ) -> Result<(), Invalid> {
        if state.is_none() && !self.lifecycle.is_used() {
            return Ok(());
        }
        let rows = state.as_ref().map(|state| state.rows);
        let v1::TableState { evicted_lsn, removed, marks, counters, counter_limit, .. } =
            state.unwrap_or_default();
        let lsns = marks
            .iter()
            .map(|mark| mark.lsn)
            .chain(counters.iter().map(|generation| generation.lsn));
        let is_valid = lsns.chain([evicted_lsn]).all(|lsn| lineage.contains(Lsn(lsn)))
            && marks.is_sorted_by(|one, next| one.lsn < next.lsn && one.time < next.time)
            && self.lifecycle.counters.start_loading(&counters, newer_than);
        if !is_valid {
            let problem = "does not fit the shard's history or the previous snapshot";
            return Err(Invalid::new("metadata.variables.table", problem));
        }
        let life = &mut *self.lifecycle;
        let evicted = Lsn(evicted_lsn);
        (life.marks, life.evicted) = (marks, evicted);
        life.counter_limit = counter_limit;
        life.local = Local { forgotten: evicted, expected: (rows, removed), ..Local::default() };
        Ok(())
    }

    /// Loads removed keys and admission counts from a snapshot.
    pub(crate) fn restore_keys(&mut self, chunk: &v1::SnapshotKeys) -> Result<(), Invalid> {
        let removed = chunk.removed.len();
        let left = self.lifecycle.local.expected.1.checked_sub((removed / KEY_BYTES) as u64);
        let left = left.filter(|_| removed.is_multiple_of(KEY_BYTES));
        let left = left.filter(|_| self.lifecycle.counters.load(&chunk.counts));
        let unexpected = || Invalid::new("keys", "exceed the sizes in the metadata");
        self.lifecycle.local.expected.1 = left.ok_or_else(unexpected)?;
        self.remove(self.rows_of(Keys::trusted(&chunk.removed)));
        Ok(())
    }

    /// Checks that the table is complete at the end of a snapshot. This would notice an evicted row
    /// that came back from an earlier snapshot.
    pub(crate) fn check_restored(&self) -> Result<(), String> {
        let (rows, removed) = self.lifecycle.local.expected;
        match rows {
            _ if removed > 0 || !self.lifecycle.counters.is_loaded() => {
                Err("lacks removed keys or admission counts".into())
            }
            Some(rows) if rows != self.rows() => {
                Err(format!("has {} rows, but had {rows} at the snapshot", self.rows()))
            }
            _ => Ok(()),
        }
    }
}
