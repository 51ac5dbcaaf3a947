//! Counts the pushes of keys that have no row yet, in bounded memory
//! (docs/internals/protocol.md 2.12).
//!
//! The counts are kept in a series of hash tables, the *generations*. An entry is a 24-bit
//! fingerprint of the key and an 8-bit count. Only the newest generation is written, and a lookup
//! takes the highest count that it finds, so a shard can take over the generations of several. When
//! a generation is full, a larger one is added, and the oldest ones are dropped to stay within the
//! limit. Nothing is ever rehashed, and an incremental snapshot needs only the generations that
//! were written since its base.
//!
//! Unlike a count-min sketch, this does not overestimate as it fills up. A key is mistaken for
//! another one about once in a million lookups per generation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use downpour_core::hash::mix64;
use downpour_core::id::Lsn;
use downpour_core::simd::prefetch::prefetch;
use downpour_proto::v1;

pub(crate) const ENTRY_BYTES: usize = size_of::<u32>();
/// Size of the first generation, and the lowest limit, in entries.
const ENTRIES_MIN: usize = if cfg!(feature = "sim") { 16 } else { 1024 };
/// Maximum size of a generation, in entries.
const ENTRIES_MAX: usize = 1 << 28;
/// Below this many entries, a new generation triples the total. Above, it adds half.
const SMALL_ENTRIES: usize = 1 << 16;
/// A generation takes at most `1 / GENERATIONS_MIN` of the limit, so that most counts survive when
/// the oldest one is dropped.
const GENERATIONS_MIN: usize = 4;
const COUNT_MASK: u32 = 0xFF;
/// Replaces an erased entry. A free one would hide the entries that were placed after it.
const ERASED: u32 = !COUNT_MASK;

/// The size of all counters of the process, in bytes.
static TOTAL_BYTES: AtomicU64 = AtomicU64::new(0);

/// Returns the size of all counters of the process, in bytes. A sample of the resident memory would
/// show them too late, because the shards of a table all grow at about the same time.
pub(crate) fn total_bytes() -> u64 {
    TOTAL_BYTES.load(Ordering::Relaxed)
}

/// The admission counters of one table on one shard. They are part of the replicated state.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Oldest first.
    generations: Vec<Generation>,
    /// This value's part of [`TOTAL_BYTES`].
    accounted_bytes: u64,
}

impl Drop for Counters {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.accounted_bytes, Ordering::Relaxed);
    }
}

#[derive(Clone, Debug)]
struct Generation {
    number: u64,
    /// The LSN of the last write.
    lsn: Lsn,
    size: usize,
    /// The number of entries that are not 0.
    used: usize,
    /// Shared with open snapshots. Shorter than `size` only while a snapshot is being loaded.
    entries: Arc<Vec<u32>>,
}

impl Generation {
    fn home(&self, hash: u64) -> usize {
        (((hash & 0xFFFF_FFFF) * self.size as u64) >> 32) as usize
    }

    /// Returns the position of the hash's entry, or of the free entry where it belongs.
    fn position(&self, hash: u64) -> Option<usize> {
        let home = self.home(hash);
        let entries = &self.entries[..];
        let is_last = |&entry: &u32| entry == 0 || entry & !COUNT_MASK == fingerprint(hash);
        let after_home = entries[home..].iter().position(is_last).map(|offset| home + offset);
        after_home.or_else(|| entries[..home].iter().position(is_last))
    }

    fn is_full(&self) -> bool {
        self.used >= capacity(self.size)
    }
}

/// Returns the number of keys for `size` entries. Linear probing slows down sharply above 80%.
fn capacity(size: usize) -> usize {
    (size * 4).div_ceil(5)
}

/// Returns the size of the generation that follows `total` entries, if there is no limit.
fn next_size(total: usize) -> usize {
    let size = if total < SMALL_ENTRIES { 3 * total } else { total / 2 };
    size.clamp(ENTRIES_MIN, ENTRIES_MAX)
}

fn fingerprint(hash: u64) -> u32 {
    (hash >> 32) as u32 & !COUNT_MASK
}

impl Counters {
    /// Prefetches the entries that a lookup of `key` reads.
    pub(crate) fn prefetch(&self, key: u64) {
        let hash = Self::hash(key);
        self.generations.iter().for_each(|one| prefetch(&raw const one.entries[one.home(hash)]));
    }

    /// Returns the count of `key`, which is 0 if it is unknown or was forgotten.
    pub(crate) fn get(&self, key: u64) -> u8 {
        let hash = Self::hash(key);
        let count = |one: &Generation| Some(one.entries[one.position(hash)?] as u8);
        self.generations.iter().filter_map(count).max().unwrap_or(0)
    }

    /// Sets the count of `key`, which must be above 0, using at most about `bytes_max` in total.
    pub(crate) fn set(&mut self, key: u64, count: u8, lsn: Lsn, bytes_max: u64) {
        if self.generations.last().is_none_or(Generation::is_full) {
            self.add_generation(entries_in(bytes_max));
        }
        let hash = Self::hash(key);
        let newest = self.generations.last_mut();
        let newest = newest.expect("a generation was added");
        let at = newest.position(hash).expect("a generation that is not full has a free entry");
        let entry = &mut Arc::make_mut(&mut newest.entries)[at];
        newest.used += usize::from(*entry == 0);
        (*entry, newest.lsn) = (fingerprint(hash) | u32::from(count), lsn);
    }

    /// Forgets the count and the fingerprint of `key`.
    pub(crate) fn erase(&mut self, key: u64, lsn: Lsn) {
        let hash = Self::hash(key);
        for one in &mut self.generations {
            if let Some(at) = one.position(hash).filter(|&at| one.entries[at] & COUNT_MASK != 0) {
                (Arc::make_mut(&mut one.entries)[at], one.lsn) = (ERASED, lsn);
            }
        }
    }

    /// Mixes twice, because the keys of a shard share the upper bits of a single mix.
    fn hash(key: u64) -> u64 {
        mix64(mix64(key))
    }

    /// Returns the most bytes by which setting `keys` counts can enlarge counters without a limit.
    pub(crate) fn growth(&self, keys: usize) -> usize {
        let newest = self.generations.last();
        let mut room = newest.map_or(0, |newest| capacity(newest.size).saturating_sub(newest.used));
        let mut added = 0;
        while room < keys {
            let size = next_size(self.entries() + added);
            room += capacity(size);
            added += size;
        }
        added * ENTRY_BYTES
    }

    fn account(&mut self) {
        let entries: usize = self.generations.iter().map(|one| one.entries.len()).sum();
        let bytes = (entries * ENTRY_BYTES) as u64;
        TOTAL_BYTES.fetch_add(bytes, Ordering::Relaxed);
        TOTAL_BYTES
            .fetch_sub(std::mem::replace(&mut self.accounted_bytes, bytes), Ordering::Relaxed);
    }

    fn add_generation(&mut self, limit: usize) {
        let size = next_size(self.entries()).min(limit / GENERATIONS_MIN);
        let number = self.generations.last().map_or(0, |newest| newest.number.wrapping_add(1));
        self.shrink_to(limit - size);
        let entries = Arc::new(vec![0; size]);
        self.generations.push(Generation { number, lsn: Lsn::ZERO, size, used: 0, entries });
        self.account();
    }

    /// Forgets the oldest counts until they fit into `bytes_max`, or all of them if it is `None`.
    pub(crate) fn limit(&mut self, bytes_max: Option<u64>) {
        self.shrink_to(bytes_max.map_or(0, entries_in));
        self.account();
    }

    fn shrink_to(&mut self, entries: usize) {
        while self.entries() > entries {
            self.generations.remove(0);
        }
    }

    fn entries(&self) -> usize {
        self.generations.iter().map(|one| one.size).sum()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.entries() * ENTRY_BYTES
    }

    /// Writes the canonical encoding to `sink`. Unless `all`, it covers only the sizes.
    pub(crate) fn encode(&self, all: bool, sink: &mut impl FnMut(u64)) {
        for Generation { number, lsn, size, used, entries } in &self.generations {
            [*number, lsn.0, *size as u64, *used as u64].into_iter().for_each(&mut *sink);
            entries.iter().take_while(|_| all).for_each(|&entry| sink(entry.into()));
        }
    }

    pub(crate) fn describe(&self) -> Vec<v1::CounterGeneration> {
        let describe = |one: &Generation| v1::CounterGeneration {
            number: one.number,
            lsn: one.lsn.0,
            entries: one.size as u32,
        };
        self.generations.iter().map(describe).collect()
    }

    /// Returns the entries of each generation that was written after `newer_than`, without copying
    /// them. The next write copies the newest generation instead.
    pub(crate) fn snapshot(&self, newer_than: Lsn) -> impl Iterator<Item = Bytes> {
        struct Shared(Arc<Vec<u32>>);
        impl AsRef<[u8]> for Shared {
            fn as_ref(&self) -> &[u8] {
                bytemuck::cast_slice(&self.0)
            }
        }
        let written = self.generations.iter().filter(move |one| one.lsn > newer_than);
        written.map(|one| Bytes::from_owner(Shared(Arc::clone(&one.entries))))
    }

    /// Starts to load a snapshot with these generations. Returns false if one is invalid, or is
    /// neither in the snapshot nor loaded already.
    pub(crate) fn start_loading(&mut self, all: &[v1::CounterGeneration], newer_than: Lsn) -> bool {
        let generation = |&v1::CounterGeneration { number, lsn, entries }: &_| {
            let lsn = Lsn(lsn);
            let size = entries as usize;
            if lsn > newer_than {
                let empty = Generation { number, lsn, size, used: 0, entries: Arc::default() };
                return (1..=ENTRIES_MAX).contains(&size).then_some(empty);
            }
            let same = |old: &&Generation| (old.number, old.lsn, old.size) == (number, lsn, size);
            self.generations.iter().find(same).cloned()
        };
        let loaded: Option<Vec<_>> = all.iter().map(generation).collect();
        loaded.map(|loaded| self.generations = loaded).is_some()
    }

    /// Loads the next entries of the snapshot. Returns false if there are too many.
    pub(crate) fn load(&mut self, mut raw: &[u8]) -> bool {
        for one in self.generations.iter_mut().filter(|one| one.entries.len() < one.size) {
            let entries = Arc::make_mut(&mut one.entries);
            let (new, _) = raw.as_chunks::<ENTRY_BYTES>();
            let new = &new[..new.len().min(one.size - entries.len())];
            entries.extend(new.iter().map(|entry| u32::from_le_bytes(*entry)));
            one.used += new.iter().filter(|entry| **entry != [0; ENTRY_BYTES]).count();
            if entries.len() == one.size {
                entries.shrink_to_fit();
            }
            raw = &raw[new.len() * ENTRY_BYTES..];
        }
        self.account();
        raw.is_empty()
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.generations.iter().all(|one| one.entries.len() == one.size)
    }
}

/// Returns the number of entries that counters with a limit of `bytes` may have.
pub(crate) fn entries_in(bytes: u64) -> usize {
    (bytes as usize / ENTRY_BYTES).max(ENTRIES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(counters: &mut Counters, keys: std::ops::Range<u64>, lsn: u64, bytes_max: u64) {
        keys.for_each(|key| counters.set(key, counters.get(key) + 1, Lsn(lsn), bytes_max));
    }

    #[test]
    fn counts_are_exact_below_the_limit() {
        let mut counters = Counters::default();
        count(&mut counters, 0..20_000, 1, u64::MAX);
        count(&mut counters, 0..5000, 2, u64::MAX);
        let expected = |key| u8::from(key < 20_000) + u8::from(key < 5000);
        assert!((0..25_000).all(|key| counters.get(key) == expected(key)));
    }

    #[test]
    fn erased_keys_start_again_and_hide_no_others() {
        let mut counters = Counters::default();
        count(&mut counters, 0..5000, 1, u64::MAX);
        count(&mut counters, 0..5000, 2, u64::MAX);
        (0..2500).for_each(|key| counters.erase(key, Lsn(3)));
        count(&mut counters, 0..100, 4, u64::MAX);
        let expected = |key| if key < 2500 { u8::from(key < 100) } else { 2 };
        assert!((0..5000).all(|key| counters.get(key) == expected(key)));
    }

    #[test]
    fn endless_keys_stay_within_the_limit_and_recent_ones_are_kept() {
        let mut counters = Counters::default();
        count(&mut counters, 0..30_000, 1, 16_000);
        assert!(counters.bytes() <= 16_000);
        assert!((28_000..30_000).all(|key| counters.get(key) == 1));
        assert!((0..2000).all(|key| counters.get(key) == 0));
    }

    #[test]
    fn incremental_snapshot_has_only_the_written_generations() {
        let mut counters = Counters::default();
        let mut copy = Counters::default();
        for (lsn, keys) in [(1, 0..4000), (2, 4000..4010)] {
            count(&mut counters, keys, lsn, u64::MAX);
            let described = counters.describe();
            let base = Lsn(lsn - 1);
            assert_eq!(Counters::default().start_loading(&described, base), lsn == 1);
            assert!(copy.start_loading(&described, base) && !copy.is_loaded());
            let parts = Vec::from_iter(counters.snapshot(base));
            assert_eq!(parts.len(), if lsn == 1 { 3 } else { 1 });
            assert!(parts.concat().chunks(1000).all(|part| copy.load(part)) && copy.is_loaded());
            assert_eq!(format!("{copy:?}"), format!("{counters:?}"));
        }
        assert!(!copy.load(&[0; 4]));
    }
}
