//! The rows of one table whose values are on disk.
//!
//! Memory keeps the header of each, so that lookups, admission, expiry, eviction and digests read
//! no disk. A cold row's number has [`COLD`] set, and is in the same index as those of hot rows.
//!
//! **Cost.** A cold row takes 24 bytes besides its index entry, or 28 if it counts its updates.

mod clock;
mod pins;

use std::sync::Arc;

use downpour_core::sim_bugs::{Bug, planted};
use downpour_core::simd::prefetch::prefetch;

pub(crate) use self::clock::{Clock, USES_MAX};
pub(crate) use self::pins::Pins;
use crate::storage::arena::{Arena, HEADER_WORDS};
use crate::storage::disk::{Damage, Disk, Purpose, Read, Segment, Write, checksum, read_together};
use crate::storage::index::NONE;

/// The bit that marks the number of a cold row.
pub(crate) const COLD: u32 = 1 << 31;

/// The words that follow a cold row's header. The last exists only if the row counts its updates.
const PLACE: usize = HEADER_WORDS;
const CHECKSUM: usize = HEADER_WORDS + 1;
const UPDATES: usize = HEADER_WORDS + 2;

/// Segments are compacted while they are less full than this, which writes about 1.6 bytes for
/// each byte that is spilled.
const FILL_MIN: f64 = 0.65;
/// The same on a disk that is running out of segments.
const CROWDED_FILL_MIN: f64 = 0.9;
/// A compaction takes the emptiest few of some segments, which is nearly as good as of all.
const COMPACTED_MAX: usize = 16;
const CANDIDATES_MAX: usize = 256;

/// Returns true for the number of a cold row.
#[inline]
pub(crate) fn is_cold(row: u32) -> bool {
    row >= COLD && row != NONE
}

/// Returns the number of words that follow a cold row's header in memory.
fn kept_width(is_counted: bool) -> usize {
    UPDATES - HEADER_WORDS + usize::from(is_counted)
}

/// Reads the header of any row.
#[derive(Clone, Copy)]
pub(crate) struct Headers<'a> {
    pub(crate) hot: &'a Arena,
    pub(crate) cold: Option<&'a Cold>,
}

impl<'a> Headers<'a> {
    #[inline]
    fn locate(self, row: u32) -> (&'a Arena, u32) {
        match self.cold {
            Some(cold) if row >= COLD => (&cold.headers, row - COLD),
            _ => (self.hot, row),
        }
    }

    #[inline]
    pub(crate) fn get(self, row: u32) -> &'a [u32] {
        let (arena, row) = self.locate(row);
        arena.header(row)
    }

    #[inline]
    pub(crate) fn key(self, row: u32) -> u64 {
        let (arena, row) = self.locate(row);
        arena.key(row)
    }

    #[inline]
    pub(crate) fn prefetch(self, row: u32) {
        let (arena, row) = self.locate(row);
        arena.prefetch_header(row);
    }

    /// Returns the number of updates of a row whose layout counts them.
    pub(crate) fn updates(self, row: u32) -> Option<f32> {
        let (arena, row) = self.locate(row);
        arena.floats(row).last().copied()
    }

    /// Returns the checksum of a row's header and values, which is the same wherever it is.
    pub(crate) fn checksum(self, row: u32) -> u32 {
        let (arena, number) = self.locate(row);
        let words = arena.words(number);
        if row >= COLD { words[CHECKSUM] } else { checksum(words) }
    }
}

/// The cold rows of one table, and the state of its cache.
#[derive(Debug)]
pub(crate) struct Cold {
    pub(crate) disk: Arc<Disk>,
    pub(crate) damage: Damage,
    pub(crate) clock: Clock,
    headers: Arena,
    /// The number of words of a whole row.
    stride: usize,
    /// A row's *place* is its index here, times the rows of a segment, plus its slot.
    segments: Vec<Option<UsedSegment>>,
    vacant: Vec<usize>,
    /// Where the next compaction looks for segments.
    cursor: usize,
}

#[derive(Debug)]
struct UsedSegment {
    segment: Arc<Segment>,
    /// The number of rows whose place is in it.
    rows: usize,
}

impl Cold {
    /// Returns how many rows of `hot` fill a segment. It is 0 if they are too wide for one, or too
    /// narrow to free any memory.
    pub(crate) fn capacity_for(disk: &Disk, hot: &Arena, is_counted: bool) -> usize {
        let is_worthwhile = hot.width() > kept_width(is_counted) || disk.takes_narrow_rows();
        if is_worthwhile { disk.segment_bytes() / hot.row_bytes() } else { 0 }
    }

    pub(crate) fn new(disk: &Arc<Disk>, damage: &Damage, hot: &Arena, is_counted: bool) -> Self {
        let mut headers = Arena::new(kept_width(is_counted));
        headers.has_small_slabs = true;
        Self {
            disk: Arc::clone(disk),
            damage: damage.clone(),
            clock: Clock::default(),
            headers,
            stride: HEADER_WORDS + hot.width(),
            segments: Vec::new(),
            vacant: Vec::new(),
            cursor: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.headers.len()
    }

    pub(crate) fn stride(&self) -> usize {
        self.stride
    }

    fn row_bytes(&self) -> usize {
        self.stride * size_of::<u32>()
    }

    /// Returns the number of rows in a segment.
    pub(crate) fn capacity(&self) -> usize {
        self.disk.segment_bytes() / self.row_bytes()
    }

    /// Returns a row's share of a segment, including the end that is too short for another row.
    pub(crate) fn slot_bytes(&self) -> usize {
        self.disk.segment_bytes() / self.capacity()
    }

    fn segment_count(&self) -> usize {
        self.segments.len() - self.vacant.len()
    }

    /// Returns the memory in use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let list = self.segments.capacity() * size_of::<Option<UsedSegment>>();
        self.headers.bytes()
            + self.clock.bytes()
            + list
            + self.segment_count() * size_of::<Segment>()
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        (self.segment_count() * self.disk.segment_bytes()) as u64
    }

    /// Returns the memory that a row frees when it becomes cold, in bytes.
    pub(crate) fn saving_per_row(&self) -> usize {
        self.row_bytes().saturating_sub(self.headers.row_bytes())
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = u32> {
        self.headers.numbers().map(|row| row + COLD)
    }

    /// Prefetches the header of a row that need not exist.
    pub(crate) fn prefetch_hint(&self, row: u32) {
        prefetch(self.headers.extent(row - COLD, 0).cast::<u32>());
    }

    /// Returns the index of a row's segment, and its slot there.
    fn place(&self, row: u32) -> (usize, usize) {
        let place = self.headers.words(row - COLD)[PLACE] as usize;
        (place / self.capacity(), place % self.capacity())
    }

    fn segment(&self, index: usize) -> &Arc<Segment> {
        &self.segments[index].as_ref().expect("a row's segment is in use").segment
    }

    /// Registers a full segment, and returns the place of its first row.
    fn add_segment(&mut self, segment: &Arc<Segment>) -> u32 {
        let index = self.vacant.pop().unwrap_or(self.segments.len());
        self.segments.resize_with(self.segments.len().max(index + 1), || None);
        let rows = self.capacity();
        self.segments[index] = Some(UsedSegment { segment: Arc::clone(segment), rows });
        let end = u32::try_from((index + 1) * rows);
        end.expect("a table has fewer than 2^32 places per shard") - rows as u32
    }

    /// Gives up the place of a row.
    fn release(&mut self, row: u32) {
        let (index, _) = self.place(row);
        let emptied = self.segments[index].take_if(|used| {
            used.rows -= 1;
            used.rows == 0
        });
        self.vacant.extend(emptied.map(|_| index));
    }

    /// Copies a segment's worth of `rows` from `hot`, unless the disk has no room. Returns the
    /// segment, and their new numbers.
    pub(crate) fn add(&mut self, hot: &Arena, rows: &[u32]) -> Option<(Arc<Segment>, Vec<u32>)> {
        let segment = self.disk.append(rows.iter().map(|&row| hot.words(row)), Write::Spill)?;
        let mut numbers = Vec::with_capacity(rows.len());
        for (&row, place) in rows.iter().zip(self.add_segment(&segment)..) {
            let words = hot.words(row);
            let number = self.headers.push();
            let header = self.headers.words_mut(number);
            header[..HEADER_WORDS].copy_from_slice(&words[..HEADER_WORDS]);
            header[PLACE] = place;
            header[CHECKSUM] = checksum(words);
            header[UPDATES..].fill(words[words.len() - 1]);
            numbers.push(number + COLD);
        }
        let bytes = rows.len() * self.row_bytes();
        self.disk.add_live_bytes(rows.len() * self.slot_bytes());
        self.disk.count(|stats| stats.spilled_bytes += bytes as u64);
        Some((segment, numbers))
    }

    /// Removes a row. Returns the key and the old number of the row that has taken its number.
    pub(crate) fn swap_remove(&mut self, row: u32) -> Option<(u64, u32)> {
        self.release(row);
        self.disk.remove_live_bytes(self.slot_bytes());
        let last = self.headers.end() - 1;
        let moved = (last + COLD != row).then(|| (self.headers.key(last), last + COLD));
        self.headers.swap_remove(row - COLD);
        moved
    }

    pub(crate) fn plan_row(&self, row: u32) -> Read {
        let (index, slot) = self.place(row);
        let purpose = Purpose::Row(self.headers.key(row - COLD));
        Read::new(purpose, self.segment(index), slot * self.stride..(slot + 1) * self.stride)
    }

    /// Returns true if `words` are the header and the values of `row`. They may be damaged, or
    /// from before its last update.
    pub(crate) fn matches(&self, row: u32, words: &[u32]) -> bool {
        let header = self.headers.words(row - COLD);
        words.len() == self.stride
            && words[..HEADER_WORDS] == header[..HEADER_WORDS]
            && (checksum(words) == header[CHECKSUM] || planted(Bug::IgnoreRowChecksum))
    }

    /// Waits for the values of `rows`. Those of a damaged row are zeros.
    pub(crate) fn read(&self, rows: &[u32]) -> Vec<Vec<f32>> {
        let mut reads = Vec::from_iter(rows.iter().map(|&row| self.plan_row(row)));
        read_together(&mut reads);
        let values = |(read, &row): (&Read, &u32)| match self
            .damage
            .check(read, |words| self.matches(row, words))
        {
            Some(words) => bytemuck::cast_slice(&words[HEADER_WORDS..]).to_vec(),
            None => vec![0.0; self.stride - HEADER_WORDS],
        };
        reads.iter().zip(rows).map(values).collect()
    }

    /// Keeps the current values of the rows whose header passes `is_wanted`.
    pub(crate) fn pin(&self, is_wanted: impl Fn(&[u32]) -> bool) -> Pins {
        let mut slots = vec![Vec::new(); self.segments.len()];
        for row in self.numbers().filter(|row| is_wanted(self.headers.header(row - COLD))) {
            let (index, slot) = self.place(row);
            pins::set_bit(&mut slots[index], slot);
        }
        let mut pins = Pins::new(&self.damage, self.stride);
        for (index, slots) in slots.into_iter().enumerate().filter(|(_, slots)| !slots.is_empty()) {
            pins.add(self.segment(index), slots);
        }
        pins
    }

    /// Returns the reads of the emptiest segments, if too much of the table's space is outdated.
    pub(crate) fn plan_compaction(&mut self) -> Vec<Read> {
        let fill_min = if self.disk.is_crowded() { CROWDED_FILL_MIN } else { FILL_MIN };
        let capacity = self.capacity();
        let slots = self.segment_count() * capacity;
        let is_sparse = (self.len() as f64) < fill_min * slots as f64;
        if !is_sparse || slots - self.len() < capacity || !self.disk.accepts(Write::Compaction) {
            return Vec::new();
        }
        let (earlier, later) = self.segments.split_at(self.cursor.min(self.segments.len()));
        let mut candidates = Vec::new();
        let mut examined = 0;
        for used in later.iter().chain(earlier) {
            examined += 1;
            // Rewriting a segment that a snapshot keeps would free nothing.
            candidates.extend(used.as_ref().filter(|used| {
                Arc::strong_count(&used.segment) == 1
                    && (used.rows as f64) < fill_min * capacity as f64
            }));
            if candidates.len() == CANDIDATES_MAX {
                break;
            }
        }
        candidates.sort_by_key(|used| used.rows);
        candidates.truncate(self.segment_count().div_ceil(8).min(COMPACTED_MAX));
        let reads = candidates.iter().map(|used| Read::whole(Purpose::Compaction, &used.segment));
        let reads = reads.collect();
        self.cursor = (self.cursor + examined) % self.segments.len();
        reads
    }

    /// Returns true if `row` is in this slot of `segment`.
    pub(crate) fn is_at(&self, row: u32, segment: &Arc<Segment>, slot: usize) -> bool {
        let place = self.place(row);
        place.1 == slot && Arc::ptr_eq(self.segment(place.0), segment)
    }

    /// Writes a segment's worth of rows anew, each given by its number and its words. Returns false
    /// if the disk has no room.
    pub(crate) fn rewrite(&mut self, rows: &[(u32, &[u32])]) -> bool {
        let words = rows.iter().map(|(_, words)| *words);
        let Some(segment) = self.disk.append(words, Write::Compaction) else { return false };
        for (&(row, _), place) in rows.iter().zip(self.add_segment(&segment)..) {
            self.release(row);
            self.headers.words_mut(row - COLD)[PLACE] = place;
        }
        self.disk.count(|stats| stats.compacted_bytes += (rows.len() * self.row_bytes()) as u64);
        true
    }
}

impl Drop for Cold {
    fn drop(&mut self) {
        self.disk.remove_live_bytes(self.len() * self.slot_bytes());
    }
}
