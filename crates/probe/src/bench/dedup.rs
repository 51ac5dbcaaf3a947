//! Deduplication of the IDs in one step. IDs may take any `u32` value.

/// A branch-free filter that removes most duplicates of frequent IDs.
///
/// An ID is dropped if it was the last one seen in its slot of a small direct-mapped table. This
/// needs no data-dependent branch, whereas a hash set mispredicts on every other ID. The caller
/// removes the few remaining duplicates when it sorts.
#[derive(Debug)]
pub(crate) struct RecentFilter {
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
    pub(crate) fn new() -> Self {
        let last = vec![0; 1 << RECENT_BITS].try_into().expect("the length equals the slot count");
        Self { last, kept: Vec::new() }
    }

    /// Returns `ids` with most duplicates removed. Every distinct ID appears at least once.
    pub(crate) fn filter(&mut self, ids: &[u32]) -> &[u32] {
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
    }
}
