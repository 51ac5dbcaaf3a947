//! Keeps the frequent rows of a model whose tables do not fit in memory.
//!
//! Hashed keys scatter the frequent rows over all pages, so the page cache would spend 4 KiB on
//! each. This cache is set-associative, and evicts with the generalized CLOCK algorithm (Smith,
//! 1978, "Sequentiality and prefetching in database systems").

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use downpour_core::hash::mix64;
use downpour_platform::memory_limit;
use parking_lot::Mutex;
use tracing::info;

use super::Table;
use crate::{Error, Result};

const ROW_MEMORY: &str = "DOWNPOUR_ROW_MEMORY";
/// The largest cache of a process that may share its memory limit with many others.
const SHARED_CACHE_BYTES_MAX: u64 = 256 << 20;
/// The tables that are used in place beside a cache take at most this part of its size.
const SMALL_TABLES_DIVISOR: u64 = 4;
/// The most that a version keeps of its peers' rows. A server may hold a few versions.
const PEER_BYTES_MAX: u64 = 64 << 20;
const PEER_DIVISOR: u64 = 4;
/// The number of rows in a set.
const WAYS: usize = 16;
/// The number of times that the hand can pass a row without evicting it.
const USES_MAX: u8 = 7;

/// The memory for the rows of each model, once [`set_row_memory`] has been called.
static BYTES_PER_MODEL: OnceLock<u64> = OnceLock::new();

/// Divides `bytes` among the rows of the `models` that this process will load. `None` stands for
/// all the memory that the process may use. Only the first call has an effect.
///
/// Tables that take up to three quarters of a model's memory are used in place. Otherwise, rows are
/// fetched from disk, and a quarter of that memory caches them. Without this call, each model has
/// `DOWNPOUR_ROW_MEMORY` bytes, or else all the memory but a cache of at most 256 MiB.
pub fn set_row_memory(bytes: Option<u64>, models: usize) {
    let bytes = bytes.or_else(memory_limit).unwrap_or(u64::MAX);
    _ = BYTES_PER_MODEL.set(bytes / models.max(1) as u64);
}

/// The memory for the rows of one model.
#[derive(Clone, Copy)]
pub(crate) struct Budget {
    /// The size of the largest tables that need no cache.
    in_place_bytes: u64,
    cache_bytes: u64,
}

impl Budget {
    pub(crate) fn new(bytes: u64) -> Self {
        Self { in_place_bytes: bytes / 4 * 3, cache_bytes: bytes / 4 }
    }

    pub(crate) fn of_process() -> Result<Self> {
        if let Some(&bytes) = BYTES_PER_MODEL.get() {
            return Ok(Self::new(bytes));
        }
        let Some(text) = std::env::var_os(ROW_MEMORY).filter(|text| !text.is_empty()) else {
            let budget = Self::new(memory_limit().unwrap_or(u64::MAX));
            let cache_bytes = budget.cache_bytes.min(SHARED_CACHE_BYTES_MAX);
            return Ok(Self { cache_bytes, ..budget });
        };
        let text = text.to_string_lossy();
        let invalid = |_| {
            Error::model(
                ROW_MEMORY,
                format!("{text:?} is not a number of bytes; set one, or unset it"),
            )
        };
        text.trim().parse().map(Self::new).map_err(invalid)
    }

    /// Returns the memory for the rows that a version has got from other servers.
    pub(crate) fn peer_bytes(self) -> usize {
        (self.cache_bytes / PEER_DIVISOR).min(PEER_BYTES_MAX) as usize
    }

    /// Gives `tables` a cache, unless they fit in memory. The smallest ones are still used in
    /// place, which takes half of the CPU time of a fetch.
    pub(crate) fn apply(self, tables: &mut [Table]) {
        let table_bytes: u64 = tables.iter().map(Table::stored_bytes).sum();
        if table_bytes <= self.in_place_bytes {
            return;
        }
        let cache_bytes = self.cache_bytes;
        info!(table_bytes, cache_bytes, "the tables do not fit in memory, so rows are cached");
        let mut tables = Vec::from_iter(tables);
        tables.sort_by_key(|table| table.stored_bytes());
        let mut total_bytes = 0;
        tables.retain(|table| {
            total_bytes += table.stored_bytes();
            total_bytes > cache_bytes / SMALL_TABLES_DIVISOR
        });
        let mut rows = BTreeMap::<usize, u64>::new();
        for table in &tables {
            *rows.entry(table.dim).or_default() += table.stored_rows();
        }
        let mut pools = BTreeMap::new();
        for (dim, sets) in divide(cache_bytes, &rows) {
            pools.insert(dim, Arc::new(Pool::new(dim, sets)));
        }
        for table in tables {
            table.cache = Some(Cache::new(&pools[&table.dim]));
        }
    }
}

fn set_bytes(dim: usize) -> u64 {
    (size_of::<Mutex<Set>>() + WAYS * (size_of::<Slot>() + dim * size_of::<f32>())) as u64
}

/// Returns the number of sets for each dimension, given its number of `rows`. All get the same
/// share of `bytes`, and leave what they cannot use to the others.
fn divide(mut bytes: u64, rows: &BTreeMap<usize, u64>) -> BTreeMap<usize, usize> {
    // Keys fall unevenly on the sets, and unseen keys take slots too.
    let useful_sets = |dim: usize| (4 * rows[&dim]).div_ceil(WAYS as u64);
    let mut dims = Vec::from_iter(rows.keys().copied());
    dims.sort_by_key(|&dim| useful_sets(dim) * set_bytes(dim));
    let mut sets = BTreeMap::new();
    for (position, &dim) in dims.iter().enumerate() {
        let share = bytes / (dims.len() - position) as u64;
        let count = useful_sets(dim).min(share / set_bytes(dim)).max(1);
        bytes = bytes.saturating_sub(count * set_bytes(dim));
        sets.insert(dim, count as usize);
    }
    sets
}

/// The cached rows of all tables with one dimension.
struct Pool {
    dim: usize,
    sets: Box<[Mutex<Set>]>,
    next_owner: AtomicU32,
}

impl Pool {
    fn new(dim: usize, sets: usize) -> Self {
        let sets = (0..sets).map(|_| Mutex::default()).collect();
        Self { dim, sets, next_owner: AtomicU32::new(0) }
    }
}

/// A set takes its memory when it gets its first row.
#[derive(Default)]
struct Set {
    slots: Vec<Slot>,
    /// One row for each slot.
    values: Vec<f32>,
    hand: usize,
}

#[derive(Clone, Copy, Default)]
struct Slot {
    key: u64,
    owner: u32,
    uses: u8,
    /// False for an unseen key, which costs a read too.
    is_found: bool,
}

impl Set {
    fn position(&self, owner: u32, key: u64) -> Option<usize> {
        self.slots.iter().position(|slot| slot.key == key && slot.owner == owner)
    }

    /// Returns the position of a slot that may be overwritten.
    fn make_room(&mut self, dim: usize) -> usize {
        if self.slots.len() < WAYS {
            self.slots.reserve_exact(WAYS - self.slots.len());
            self.values.reserve_exact(WAYS * dim - self.values.len());
            self.slots.push(Slot::default());
            self.values.resize(self.slots.len() * dim, 0.0);
            return self.slots.len() - 1;
        }
        loop {
            let position = self.hand;
            self.hand = (position + 1) % WAYS;
            match self.slots[position].uses.checked_sub(1) {
                Some(uses) => self.slots[position].uses = uses,
                None => return position,
            }
        }
    }
}

/// The cached copies of the rows that one table has on disk. Those never change, so all versions
/// with the same files share the copies.
#[derive(Clone)]
pub(super) struct Cache {
    pool: Arc<Pool>,
    owner: u32,
}

impl Cache {
    fn new(pool: &Arc<Pool>) -> Self {
        Self { pool: pool.clone(), owner: pool.next_owner.fetch_add(1, Ordering::Relaxed) }
    }

    /// Returns an empty cache within the same memory, for a version with other files.
    pub(super) fn renewed(&self) -> Self {
        Self::new(&self.pool)
    }

    fn set(&self, key: u64) -> &Mutex<Set> {
        let hash = mix64(key ^ mix64(self.owner.into()));
        let sets = &self.pool.sets;
        &sets[((u128::from(hash) * sets.len() as u128) >> 64) as usize]
    }

    pub(super) fn contains(&self, key: u64) -> bool {
        self.set(key).lock().position(self.owner, key).is_some()
    }

    /// Copies the row of `key` to `out`. Returns whether the table has the key, or `None` if the
    /// cache does not know.
    pub(super) fn get(&self, key: u64, out: &mut [f32]) -> Option<bool> {
        let dim = self.pool.dim;
        let mut set = self.set(key).lock();
        let position = set.position(self.owner, key)?;
        out.copy_from_slice(&set.values[position * dim..][..dim]);
        let slot = &mut set.slots[position];
        slot.uses = USES_MAX.min(slot.uses + 1);
        Some(slot.is_found)
    }

    pub(super) fn insert(&self, key: u64, is_found: bool, row: &[f32]) {
        let dim = self.pool.dim;
        let mut set = self.set(key).lock();
        if set.position(self.owner, key).is_none() {
            let position = set.make_room(dim);
            set.slots[position] = Slot { key, owner: self.owner, uses: 0, is_found };
            set.values[position * dim..][..dim].copy_from_slice(row);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_rows_outlast_a_scan_within_the_budget() {
        let cache = Cache::new(&Arc::new(Pool::new(2, 8)));
        let mut misses = 0;
        for rare in 100..10_000 {
            for key in [rare % 10, rare] {
                let expected = [key as f32, -1.0];
                let mut row = [0.0; 2];
                if let Some(is_found) = cache.get(key, &mut row) {
                    assert_eq!((is_found, row), (key != 3, expected));
                } else {
                    misses += u64::from(key < 10);
                    cache.insert(key, key != 3, &expected);
                }
            }
        }
        assert_eq!(misses, 10);
        assert!(cache.pool.sets.iter().all(|set| set.lock().values.capacity() == 2 * WAYS));
        assert!(cache.contains(0) && !cache.renewed().contains(0));
    }

    #[test]
    fn small_tables_leave_their_share_to_the_large_ones() {
        let budget = 64 << 20;
        let sets = divide(budget, &BTreeMap::from([(1, 1 << 30), (8, 1000), (64, 1 << 30)]));
        let bytes = |dim: usize| sets[&dim] as u64 * set_bytes(dim);
        assert!(sets[&8] * WAYS >= 1000);
        assert!(bytes(1) > budget * 49 / 100 && bytes(64) > budget * 49 / 100);
        assert!(bytes(1) + bytes(8) + bytes(64) <= budget);
    }
}
