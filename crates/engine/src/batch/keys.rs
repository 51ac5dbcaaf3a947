//! Deduplicates the keys of a batch and maps each occurrence to its unique key. Does no I/O.

use std::hint::{black_box, select_unpredictable};

use downpour_client::{ArrangedTable, Arrangement};
use downpour_core::hash::MIX;

/// The distinct keys of a batch, in the order that is cheapest to send.
pub type UniqueKeys = Vec<u64>;

/// The memory that a key takes while it is hashed and sorted.
pub(crate) const KEY_WORK_BYTES: usize = 32;

/// Deduplicates several key lists of one table. Returns the unique keys and, for each list, the
/// position of every key among them.
pub fn unique(arrangement: Arrangement, lists: &[&[u64]]) -> (UniqueKeys, Vec<Vec<u32>>) {
    let mut positions = vec![0; lists.iter().map(|list| list.len()).sum()];
    let table = number(arrangement, lists, &mut positions);
    rank(&table, 0, &mut positions);
    let keys = table.keys().map(|(key, _)| key).collect();
    let mut positions = positions.into_iter();
    (keys, lists.iter().map(|list| positions.by_ref().take(list.len()).collect()).collect())
}

/// Arranges the distinct keys of `lists`, and writes a number for each key, which [`rank`] turns
/// into its position.
pub(super) fn number(
    arrangement: Arrangement,
    lists: &[&[u64]],
    numbers: &mut [u32],
) -> ArrangedTable {
    let mut seen = KeySet::new(numbers.len());
    let mut start = 0;
    for list in lists {
        seen.insert_all(list, &mut numbers[start..]);
        start += list.len();
    }
    // Deduplicating first means that only unique keys have to be sorted.
    ArrangedTable::new(arrangement, &seen.keys[1..seen.len])
}

/// Replaces the results of [`number`] with the positions of their keys, counted from `first`.
pub(super) fn rank(table: &ArrangedTable, first: u32, numbers: &mut [u32]) {
    let mut ranks = vec![0; table.keys().len() + 1];
    for (rank, (_, position)) in (first..).zip(table.keys()) {
        ranks[position as usize + 1] = rank;
    }
    for number in numbers {
        *number = ranks[*number as usize];
    }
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
    set.insert_all(unique, &mut vec![0; unique.len()]);
    let mut pairs = vec![(0, 0); others.len()];
    let mut count = 0;
    for (index, &key) in (0..).zip(others) {
        let number = set.slots[slot(&set.keys, &set.slots, set.shift, key)];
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

    /// Inserts the keys of `list`, and writes their numbers.
    fn insert_all(&mut self, list: &[u64], numbers: &mut [u32]) {
        // In local variables, these stay in registers across the `black_box` of `slot`.
        let keys = &mut self.keys[..];
        let slots = &mut self.slots[..];
        let shift = self.shift;
        let mut len = self.len;
        for (number, &key) in numbers.iter_mut().zip(list) {
            let at = slot(keys, slots, shift, key);
            let slot = &mut slots[at];
            let is_new = *slot == 0;
            *slot = select_unpredictable(is_new, len as u32, *slot);
            *number = *slot;
            keys[len] = key;
            len += usize::from(is_new);
        }
        self.len = len;
    }
}

/// Returns the slot of a [`KeySet`] that has `key`, or else the empty one in which it belongs.
#[inline(always)]
fn slot(keys: &[u64], slots: &[u32], shift: u32, key: u64) -> usize {
    // Folding the product lets every bit of a raw ID reach the highest ones.
    let product = u128::from(key) * u128::from(MIX[0]);
    let mut slot = ((product as u64 ^ (product >> u64::BITS) as u64) >> shift) as usize;
    loop {
        let number = slots[slot];
        // The compiler would turn `is empty || is equal` into two branches.
        if black_box((keys[number as usize] ^ key).min(number.into())) == 0 {
            return slot;
        }
        slot = (slot + 1) & (slots.len() - 1);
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
