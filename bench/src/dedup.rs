//! The unique ids of a step. Nothing relies on their range.

/// What is left of the ids of a step without most of those that come often: each that was the last one in its slot of a small table is dropped, which takes no branch that data
/// decides (a hash set mispredicts one for every other id). Whoever sorts the rest meets few that are still there twice.
#[derive(Debug)]
pub struct Recent {
    last: Box<[u32; 1 << RECENT_BITS]>,
    kept: Vec<u32>,
}

/// Slots, as a power of two: 32 KiB of them.
const RECENT_BITS: u32 = 13;

/// Ids for which room is checked at once.
const GROUP: usize = 8;

/// Writes the ids that were not the last of their slot to `kept`, and says how many.
#[inline(always)]
fn thin(ids: &[u32], last: &mut [u32; 1 << RECENT_BITS], kept: &mut [u32]) -> usize {
    let mut count = 0;
    for &id in ids {
        let last = std::mem::replace(&mut last[recent_slot(id)], id);
        // Written in any case; the next one overwrites one that is dropped.
        kept[count] = id;
        count += usize::from(last != id);
    }
    count
}

fn recent_slot(id: u32) -> usize {
    (id.wrapping_mul(0x9E37_79B1) >> (u32::BITS - RECENT_BITS)) as usize
}

impl Recent {
    /// Without any.
    #[must_use]
    pub fn new() -> Self {
        let last = vec![0; 1 << RECENT_BITS].try_into().expect("as many as there are slots");
        Self { last, kept: Vec::new() }
    }

    /// Each of `ids` at least once.
    pub fn thinned(&mut self, ids: &[u32]) -> &[u32] {
        self.last.fill(u32::MAX);
        // Else that id would look as if it had been there. The slot of 0 is another one.
        self.last[recent_slot(u32::MAX)] = 0;
        if self.kept.len() < ids.len() + GROUP {
            self.kept.resize(ids.len() + GROUP, 0);
        }
        let ((groups, rest), mut count) = (ids.as_chunks::<GROUP>(), 0);
        for group in groups {
            count += thin(group, &mut self.last, &mut self.kept[count..][..GROUP]);
        }
        count += thin(rest, &mut self.last, &mut self.kept[count..]);
        &self.kept[..count]
    }
}

impl Default for Recent {
    fn default() -> Self {
        Self::new()
    }
}

/// Unique ids in the order of their first appearance, which is enough for the floor.
#[derive(Debug)]
pub struct HashSet {
    slots: Vec<(u64, u32)>,
    /// Slots of another generation are free.
    generation: u32,
}

const HASH_BITS: u32 = 16;

impl HashSet {
    /// Room for the ids of a step: half of 65,536 slots.
    pub const IDS_MAX: usize = 1 << (HASH_BITS - 1);

    /// An empty set.
    #[must_use]
    pub fn new() -> Self {
        Self { slots: vec![(0, 0); 1 << HASH_BITS], generation: 0 }
    }

    /// Replaces `unique` by the unique ids among `ids`, of which there are at most [`Self::IDS_MAX`].
    pub fn ids_of(&mut self, ids: &[u32], unique: &mut Vec<u64>) {
        assert!(ids.len() <= Self::IDS_MAX, "ids of one step");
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
        fn every_id_is_left_and_none_is_new(
            batches in vec(vec(prop_oneof![0u32..300, u32::MAX - 3..=u32::MAX], 0..400), 1..4),
        ) {
            let mut recent = Recent::new();
            for ids in batches {
                let left: BTreeSet<u32> = recent.thinned(&ids).iter().copied().collect();
                prop_assert_eq!(left, ids.into_iter().collect::<BTreeSet<u32>>());
            }
        }

        #[test]
        fn a_hash_set_keeps_the_first_of_each(batches in vec(vec(0u32..300, 0..400), 1..4)) {
            let mut set = HashSet::new();
            let mut unique = Vec::new();
            for ids in batches {
                set.ids_of(&ids, &mut unique);
                let mut seen = BTreeSet::new();
                let wanted = ids.iter().map(|&id| u64::from(id)).filter(|&id| seen.insert(id));
                prop_assert!(unique.iter().copied().eq(wanted));
            }
        }
    }
}
