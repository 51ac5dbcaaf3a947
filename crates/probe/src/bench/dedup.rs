//! Deduplication of the IDs in one step. IDs may take any `u32` value.

/// A branch-free filter that removes most duplicates of frequent IDs.
///
/// An ID is dropped if it was the last one seen in its slot of a small direct-mapped table. This
/// needs no data-dependent branch, whereas a hash set mispredicts on every other ID. The caller
/// removes the few remaining duplicates when it sorts.
#[derive(Debug)]
pub struct RecentFilter {
    last: Box<[u32; 1 << RECENT_BITS]>,
    kept: Vec<u32>,
}

/// Log2 of the slot count. The table takes 32 KiB.
const RECENT_BITS: u32 = 13;

/// Number of IDs processed per bounds check.
const GROUP: usize = 8;

/// Writes each ID that differs from the last one in its slot to `kept`, and returns their count.
#[inline(always)]
fn filter_into(ids: &[u32], last: &mut [u32; 1 << RECENT_BITS], kept: &mut [u32]) -> usize {
    let mut count = 0;
    for &id in ids {
        let last = std::mem::replace(&mut last[recent_slot(id)], id);
        // Write unconditionally to avoid a branch. The next ID overwrites a dropped one.
        kept[count] = id;
        count += usize::from(last != id);
    }
    count
}

fn recent_slot(id: u32) -> usize {
    (id.wrapping_mul(0x9E37_79B1) >> (u32::BITS - RECENT_BITS)) as usize
}

impl RecentFilter {
    /// Creates an empty filter.
    #[must_use]
    pub fn new() -> Self {
        let last = vec![0; 1 << RECENT_BITS].try_into().expect("the length equals the slot count");
        Self { last, kept: Vec::new() }
    }

    /// Returns `ids` with most duplicates removed. Every distinct ID appears at least once.
    pub fn filter(&mut self, ids: &[u32]) -> &[u32] {
        self.last.fill(u32::MAX);
        // `u32::MAX` marks an empty slot, so its own slot needs another marker. 0 hashes to a
        // different slot.
        self.last[recent_slot(u32::MAX)] = 0;
        if self.kept.len() < ids.len() + GROUP {
            self.kept.resize(ids.len() + GROUP, 0);
        }
        let ((groups, rest), mut count) = (ids.as_chunks::<GROUP>(), 0);
        for group in groups {
            count += filter_into(group, &mut self.last, &mut self.kept[count..][..GROUP]);
        }
        count += filter_into(rest, &mut self.last, &mut self.kept[count..]);
        &self.kept[..count]
    }
}

impl Default for RecentFilter {
    fn default() -> Self {
        Self::new()
    }
}

/// A hash set that yields unique IDs in order of first appearance, which is all the baseline needs.
#[derive(Debug)]
pub struct HashSet {
    slots: Vec<(u64, u32)>,
    /// Slots tagged with any other generation are empty.
    generation: u32,
}

const HASH_BITS: u32 = 16;

impl HashSet {
    /// Maximum number of IDs per step: half of the 65,536 slots.
    pub const IDS_MAX: usize = 1 << (HASH_BITS - 1);

    /// Creates an empty set.
    #[must_use]
    pub fn new() -> Self {
        Self { slots: vec![(0, 0); 1 << HASH_BITS], generation: 0 }
    }

    /// Replaces the contents of `unique` with the distinct values in `ids`, which must have at most
    /// [`Self::IDS_MAX`] elements.
    pub fn ids_of(&mut self, ids: &[u32], unique: &mut Vec<u64>) {
        assert!(ids.len() <= Self::IDS_MAX, "too many IDs for one step");
        self.generation = self.generation.wrapping_add(1);
        if self.generation == 0 {
            self.slots.fill((0, 0));
            self.generation = 1;
        }
        unique.clear();
        for &id in ids {
            let id = u64::from(id);
            let mut at =
                (id.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (u64::BITS - HASH_BITS)) as usize;
            while self.slots[at].1 == self.generation && self.slots[at].0 != id {
                at = (at + 1) % (1 << HASH_BITS);
            }
            if self.slots[at].1 != self.generation {
                self.slots[at] = (id, self.generation);
                unique.push(id);
            }
        }
    }
}

impl Default for HashSet {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn filter_preserves_the_set_of_ids(
            batches in vec(vec(prop_oneof![0u32..300, u32::MAX - 3..=u32::MAX], 0..400), 1..4),
        ) {
            let mut recent = RecentFilter::new();
            for ids in batches {
                let left: BTreeSet<u32> = recent.filter(&ids).iter().copied().collect();
                prop_assert_eq!(left, ids.into_iter().collect::<BTreeSet<u32>>());
            }
        }

        #[test]
        fn hash_set_keeps_first_occurrences_in_order(batches in vec(vec(0u32..300, 0..400), 1..4)) {
            let mut set = HashSet::new();
            let mut unique = Vec::new();
            for ids in batches {
                set.ids_of(&ids, &mut unique);
                let mut seen = BTreeSet::new();
                let expected = ids.iter().map(|&id| u64::from(id)).filter(|&id| seen.insert(id));
                prop_assert!(unique.iter().copied().eq(expected));
            }
        }
    }
}
