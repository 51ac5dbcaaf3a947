//! Computes the CRC-32 of a file whose tensors are written or read side by side.

use std::collections::BTreeMap;
use std::ops::Range;

use crc32fast::Hasher;

/// The checksums of the ranges of a file that have been seen so far. Each byte is hashed once, and
/// the checksums of the ranges are combined at the end.
#[derive(Debug, Default)]
pub(crate) struct Checksum {
    /// The start and the checksum of each range, by its end.
    ranges: BTreeMap<u64, (u64, Hasher)>,
    bytes: u64,
}

impl Checksum {
    /// Adds the bytes at `offset`.
    pub(crate) fn update(&mut self, offset: u64, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let range = self.ranges.remove(&offset);
        let (start, mut hasher) = range.unwrap_or_else(|| (offset, Hasher::new()));
        hasher.update(bytes);
        self.ranges.insert(offset + bytes.len() as u64, (start, hasher));
        self.bytes += bytes.len() as u64;
    }

    /// Returns the number of bytes that were added.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the first range that is still missing from a file of `size` bytes.
    pub(crate) fn first_gap(&self, size: u64) -> Option<Range<u64>> {
        let mut at = 0;
        for (&end, &(start, _)) in &self.ranges {
            if start > at {
                return Some(at..start);
            }
            at = end;
        }
        (at < size).then_some(at..size)
    }

    /// Returns the checksum of the bytes that were added, in the order of their offsets.
    pub(crate) fn partial(&self) -> u32 {
        let mut all = Hasher::new();
        self.ranges.values().for_each(|(_, hasher)| all.combine(hasher));
        all.finalize()
    }

    /// Returns the checksum of a file of `size` bytes, or `None` unless each of its bytes was added
    /// exactly once.
    pub(crate) fn finish(&self, size: u64) -> Option<u32> {
        let mut all = Hasher::new();
        let end = self.ranges.iter().try_fold(0, |at, (&end, (start, hasher))| {
            all.combine(hasher);
            (*start == at).then_some(end)
        });
        (end == Some(size) && self.bytes == size).then(|| all.finalize())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn checksum_does_not_depend_on_the_order_of_ranges(
            content in prop::collection::vec(any::<u8>(), 70),
            order in Just(Vec::from_iter(0..10)).prop_shuffle(),
        ) {
            let mut checksum = Checksum::default();
            for at in order.into_iter().map(|index: usize| index * 7) {
                prop_assert!(checksum.finish(70).is_none() && checksum.first_gap(70).is_some());
                checksum.update(at as u64, &content[at..at + 7]);
            }
            prop_assert_eq!(checksum.first_gap(70), None);
            prop_assert_eq!(checksum.finish(70), Some(crc32fast::hash(&content)));
            checksum.update(7, &content[7..14]);
            prop_assert_eq!(checksum.finish(70), None);
        }
    }
}
