//! Cold rows as they were at one moment, which are read in the order of the file.

use std::collections::BTreeMap;
use std::collections::btree_map::OccupiedEntry;
use std::sync::Arc;

use crate::storage::disk::{Damage, Purpose, Read, Segment, read_together};

/// Some rows of some segments. Later changes to the table do not affect them.
#[derive(Debug)]
pub(crate) struct Pins {
    damage: Damage,
    /// The number of words of a row.
    stride: usize,
    /// By their numbers.
    segments: BTreeMap<u32, Pinned>,
}

#[derive(Debug)]
struct Pinned {
    segment: Arc<Segment>,
    /// One bit for each row.
    slots: Vec<u64>,
    /// The verified content, once it has been fetched.
    words: Option<Vec<u32>>,
}

pub(super) fn set_bit(bits: &mut Vec<u64>, index: usize) {
    if bits.len() <= index / 64 {
        bits.resize(index / 64 + 1, 0);
    }
    bits[index / 64] |= 1 << (index % 64);
}

impl Pins {
    pub(crate) fn new(damage: &Damage, stride: usize) -> Self {
        Self { damage: damage.clone(), stride, segments: BTreeMap::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    pub(crate) fn rows(&self) -> u64 {
        let slots = self.segments.values().flat_map(|pinned| &pinned.slots);
        slots.map(|bits| u64::from(bits.count_ones())).sum()
    }

    pub(super) fn add(&mut self, segment: &Arc<Segment>, slots: Vec<u64>) {
        let pinned = Pinned { segment: Arc::clone(segment), slots, words: None };
        self.segments.insert(segment.number(), pinned);
    }

    pub(crate) fn add_row(&mut self, segment: &Arc<Segment>, slot: usize) {
        let pinned = self.segments.entry(segment.number()).or_insert_with(|| Pinned {
            segment: Arc::clone(segment),
            slots: Vec::new(),
            words: None,
        });
        set_bit(&mut pinned.slots, slot);
    }

    /// Returns the reads that are missing for the next `bytes` bytes of segments.
    pub(crate) fn plan(&self, purpose: Purpose, bytes: usize) -> Vec<Read> {
        let Some(first) = self.segments.values().next() else { return Vec::new() };
        let count = bytes.div_ceil(first.segment.disk().segment_bytes()).max(1);
        let missing = self.segments.values().take(count).filter(|pinned| pinned.words.is_none());
        missing.map(|pinned| Read::whole(purpose, &pinned.segment)).collect()
    }

    /// Keeps the result of a planned read, if it is intact and still needed.
    pub(crate) fn install(&mut self, read: Read) {
        if let Some(pinned) = self.segments.get_mut(&read.segment.number())
            && let Ok(words) = read.result
            && pinned.segment.matches(&words)
        {
            pinned.words = Some(words);
        }
    }

    /// Waits for the next `bytes` bytes of segments, unless the first is there. A damaged one is
    /// dropped.
    pub(crate) fn load(&mut self, bytes: usize) {
        if self.segments.values().next().is_none_or(|first| first.words.is_some()) {
            return;
        }
        let mut reads = self.plan(Purpose::Pinned, bytes);
        read_together(&mut reads);
        for read in reads {
            if self.damage.check(&read, |words| read.segment.matches(words)).is_some() {
                self.install(read);
            } else {
                self.segments.remove(&read.segment.number());
            }
        }
    }

    /// Releases the next segment, and calls `each` with the header and values of its rows. Returns
    /// false if there is none, or if it has not been read.
    pub(crate) fn pop(&mut self, mut each: impl FnMut(&[u32])) -> bool {
        let first = self.segments.first_entry().filter(|first| first.get().words.is_some());
        let Some(Pinned { slots, words, .. }) = first.map(OccupiedEntry::remove) else {
            return false;
        };
        for (slot, row) in words.unwrap_or_default().chunks_exact(self.stride).enumerate() {
            if slots.get(slot / 64).is_some_and(|bits| bits >> (slot % 64) & 1 == 1) {
                each(row);
            }
        }
        true
    }
}
