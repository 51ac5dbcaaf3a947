//! Deduplicates the keys of a batch and maps each occurrence to its unique key. Does no I/O.

use downpour_client::Arrangement;
use downpour_core::hash::mix64;

/// The distinct keys of a batch, in the order that is cheapest to send.
pub type UniqueKeys = Vec<u64>;

/// Deduplicates several key lists of one table. Returns the unique keys and, for each list, the
/// position of every key among them.
pub fn unique(arrangement: Arrangement, lists: &[&[u64]]) -> (UniqueKeys, Vec<Vec<u32>>) {
    let count = lists.iter().map(|list| list.len()).sum();
    let mut seen = KeySet::new(count);
    let mut positions: Vec<Vec<u32>> =
        lists.iter().map(|list| list.iter().map(|&key| seen.insert(key)).collect()).collect();
    let (keys, ranks) = seen.arranged(arrangement);
    for index in positions.iter_mut().flatten() {
        *index = ranks[*index as usize];
    }
    (keys, positions)
}

/// A hash set that keeps keys in insertion order. Deduplicating first means that only unique keys
/// have to be sorted.
struct KeySet {
    keys: Vec<u64>,
    /// An index into `keys` plus one, or 0 for an empty slot.
    slots: Vec<u32>,
    shift: u32,
}

impl KeySet {
    /// Creates a set with capacity for `count` keys.
    fn new(count: usize) -> Self {
        // A load factor of at most 0.5 keeps probe sequences short.
        let bits = (count * 2).next_power_of_two().trailing_zeros().max(1);
        Self { keys: Vec::new(), slots: vec![0; 1 << bits], shift: 64 - bits }
    }

    fn insert(&mut self, key: u64) -> u32 {
        let mut slot = (mix64(key) >> self.shift) as usize;
        loop {
            match self.slots[slot] {
                0 => {
                    let index = self.keys.len() as u32;
                    self.keys.push(key);
                    self.slots[slot] = index + 1;
                    return index;
                }
                known if self.keys[known as usize - 1] == key => return known - 1,
                _ => slot = (slot + 1) & (self.slots.len() - 1),
            }
        }
    }

    /// Returns the arranged keys, and a map from insertion index to arranged position.
    fn arranged(mut self, arrangement: Arrangement) -> (UniqueKeys, Vec<u32>) {
        let mut keys = self.keys.clone();
        arrangement.arrange(&mut keys);
        let mut ranks = vec![0; keys.len()];
        for (rank, &key) in (0..).zip(&keys) {
            ranks[self.insert(key) as usize] = rank;
        }
        (keys, ranks)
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
