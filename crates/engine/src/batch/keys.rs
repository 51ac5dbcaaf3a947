//! Deduplicates the keys of a batch and maps each occurrence to its unique key. Does no I/O.

use std::hint::{black_box, select_unpredictable};

use downpour_client::Arrangement;
use downpour_core::hash::mix64;

/// The distinct keys of a batch, in the order that is cheapest to send.
pub type UniqueKeys = Vec<u64>;

/// The memory that a key takes while it is hashed and sorted.
pub(crate) const KEY_WORK_BYTES: usize = 32;

/// Deduplicates several key lists of one table. Returns the unique keys and, for each list, the
/// position of every key among them.
pub fn unique(arrangement: Arrangement, lists: &[&[u64]]) -> (UniqueKeys, Vec<Vec<u32>>) {
    let mut positions = vec![0; lists.iter().map(|list| list.len()).sum()];
    let keys = unique_into(arrangement, lists, &mut positions);
    let mut positions = positions.into_iter();
    (keys, lists.iter().map(|list| positions.by_ref().take(list.len()).collect()).collect())
}

/// Like [`unique`], but writes the positions of all lists into one slice.
pub(super) fn unique_into(
    arrangement: Arrangement,
    lists: &[&[u64]],
    positions: &mut [u32],
) -> UniqueKeys {
    let mut seen = KeySet::new(positions.len());
    let mut start = 0;
    for list in lists {
        for (number, &key) in positions[start..].iter_mut().zip(*list) {
            *number = seen.insert(key);
        }
        start += list.len();
    }
    // Deduplicating first means that only unique keys have to be sorted.
    let mut keys = seen.keys[1..seen.len].to_vec();
    arrangement.arrange(&mut keys);
    let mut ranks = vec![0; seen.len];
    for (rank, &key) in (0..).zip(&keys) {
        ranks[seen.slots[seen.slot(key)] as usize] = rank;
    }
    for number in positions {
        *number = ranks[*number as usize];
    }
    keys
}

/// Reinterprets keys as the signed integers of a tensor, in place.
#[must_use]
pub fn to_signed(keys: Vec<u64>) -> Vec<i64> {
    keys.into_iter().map(u64::cast_signed).collect()
}

/// Reverses [`to_signed`].
#[must_use]
pub fn to_unsigned(keys: Vec<i64>) -> Vec<u64> {
    keys.into_iter().map(i64::cast_unsigned).collect()
}

/// Returns the positions in `unique` and in `others` of each key that both have.
pub(super) fn common(unique: &[u64], others: &[u64]) -> Vec<(u32, u32)> {
    let mut set = KeySet::new(2 * unique.len());
    unique.iter().for_each(|&key| _ = set.insert(key));
    let mut pairs = vec![(0, 0); others.len()];
    let mut count = 0;
    for (index, &key) in (0..).zip(others) {
        let number = set.slots[set.slot(key)];
        pairs[count] = (number.wrapping_sub(1), index);
        count += usize::from(number != 0);
    }
    pairs.truncate(count);
    pairs
}

/// A hash set that numbers its keys from 1, in insertion order.
///
/// Whether a key is new is unpredictable, so no branch depends on it. Only collisions branch.
struct KeySet {
    /// The keys by number. Number 0 is unused.
    keys: Vec<u64>,
    /// The number of the next new key.
    len: usize,
    /// The number of a key, or 0 for an empty slot.
    slots: Vec<u32>,
    shift: u32,
}

impl KeySet {
    /// Creates a set with capacity for `count` keys.
    fn new(count: usize) -> Self {
        // A load factor of at most 0.25 keeps collisions rare.
        let bits = (count * 4).next_power_of_two().trailing_zeros().max(1);
        Self { keys: vec![0; count + 1], len: 1, slots: vec![0; 1 << bits], shift: 64 - bits }
    }

    /// Returns the slot that has `key`, or else the empty one in which it belongs.
    #[inline(always)]
    fn slot(&self, key: u64) -> usize {
        let mut slot = (mix64(key) >> self.shift) as usize;
        loop {
            let number = self.slots[slot];
            // The compiler would turn `is empty || is equal` into two branches.
            if black_box((self.keys[number as usize] ^ key).min(number.into())) == 0 {
                return slot;
            }
            slot = (slot + 1) & (self.slots.len() - 1);
        }
    }

    /// Returns the number of the key.
    #[inline(always)]
    fn insert(&mut self, key: u64) -> u32 {
        let slot = self.slot(key);
        let is_new = self.slots[slot] == 0;
        self.slots[slot] = select_unpredictable(is_new, self.len as u32, self.slots[slot]);
        self.keys[self.len] = key;
        self.len += usize::from(is_new);
        self.slots[slot]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_keys_across_lists_share_a_position() {
        let one_shard = Arrangement { salt: 0, shards: 1 };
        let (keys, positions) = unique(one_shard, &[&[9, 3, 9], &[], &[u64::MAX, 3]]);
        assert_eq!(keys, [3, 9, u64::MAX]);
        assert_eq!(positions, [vec![1, 0, 1], vec![], vec![2, 0]]);
        assert_eq!(unique(one_shard, &[]), (vec![], vec![]));
    }
}
