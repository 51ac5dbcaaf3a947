//! The index from key hashes to row numbers: a hash table that grows one page at a time.
//!
//! Its buckets can be prefetched, which those of hashbrown cannot. It holds no keys, which would
//! save a lookup one cache line, but raise the overhead of a row above 24 bytes.
//!
//! **Layout.** A 4 KiB page holds 64 buckets of one cache line each. A bucket holds up to 12
//! entries, each a row number and a tag of ten hash bits. A row is stored in its hash's home bucket
//! or, if that was full, in a later bucket of the same page (in the order of `position`).
//!
//! **Growth** uses linear hashing with partial expansions (P.-Å. Larson, 1980) at page granularity.
//! The hash space is divided into `groups` (a power of two) equal ranges, and each range is divided
//! equally among its group's pages. A group has `pages_each` pages, or one more if it is before
//! `frontier`. An expansion step adds a page to the group at the frontier, which rehashes a few
//! thousand rows and touches no other group. Once every group has expanded, `pages_each` increases.
//! Groups that reach `2 * PAGES_MIN` pages are split in half, which moves no rows. The pause for a
//! step is therefore independent of the table size, and pages are evenly loaded: on average, each
//! holds between `PAGES_MIN / (PAGES_MIN + 1)` and all of [`PAGE_ROWS`].
//!
//! **Invariants.**
//! - Each row is stored exactly once: on its hash's page, or in `spilled` if that page was full.
//! - Every bucket that precedes a row's bucket in its probe sequence is full and marked
//!   `OVERFLOWED`, so a search stops at the first unmarked bucket.
//! - Rows leave a bucket only when its whole page is rewritten, by an expansion step or a removal.
//!
//! The hash must be a bijection of the key, because it stands in for the key in `spilled`.

mod adaptive;
mod compact;

use std::collections::HashMap;
use std::ops::RangeInclusive;

use downpour_core::simd::find_bytes::find_bytes;
use downpour_core::simd::prefetch::Prefetcher;

pub(crate) use adaptive::{Index, lookup_hints};

use crate::storage::pool::{Line as Bucket, PAGE_BYTES, PAGE_LINES as BUCKETS, Page};

/// The sentinel row number that means "no row".
pub(crate) const NONE: u32 = u32::MAX;

/// Maximum number of hashes per batched lookup.
pub(crate) const BATCH: usize = 256;

/// Number of pages in a group just after a split. A larger value would give a fuller table and
/// rarer steps. This one costs at most 7.1 index bytes per row, and rehashes each row about eight
/// times while the table doubles.
const PAGES_MIN: usize = 6;
/// Maximum number of pages in a group, which is also the group's stride in the page list.
const PAGES_MAX: usize = 2 * PAGES_MIN;
/// Average number of rows per page in the fullest groups. A page has 768 slots, and about one page
/// in ten thousand overflows.
const PAGE_ROWS: usize = 676;

/// Number of rows per bucket.
const SLOTS: usize = 12;
const ALL_SLOTS: u32 = (1 << SLOTS) - 1;
/// Word offset of the first row number in a bucket. It is preceded by three words with the low
/// bytes of the tags, and a state word with the row count, [`OVERFLOWED`] and the high bits of the
/// tags.
const ROWS: usize = 4;
const STATE: usize = 3;
/// State flag: a row was stored in a later bucket because this one was full.
const OVERFLOWED: u32 = 1 << 7;
/// Offset in the state word of the two high tag bits, stored as two runs of one bit per slot. They
/// eliminate three in four of the false matches that an 8-bit tag alone would give.
const HIGH_TAGS: u32 = 8;

/// Placeholder page for an index that has no pages yet.
static EMPTY: [Bucket; BUCKETS] = [[0; _]; _];

/// A map from key hashes to row numbers.
#[derive(Debug)]
pub(crate) struct PagedIndex {
    /// Base-2 logarithm of the number of groups.
    depth: u32,
    pages_each: usize,
    frontier: usize,
    /// `PAGES_MAX` entries per group, with the allocated pages first.
    pages: Vec<Option<Page>>,
    len: usize,
    /// The row count that triggers the next expansion step.
    step_at: usize,
    /// Rows whose page was full, by hash.
    spilled: HashMap<u64, u32>,
}

impl Default for PagedIndex {
    fn default() -> Self {
        PagedIndex {
            depth: 0,
            pages_each: 1,
            frontier: 0,
            pages: Vec::new(),
            len: 0,
            step_at: PAGE_ROWS,
            spilled: HashMap::new(),
        }
    }
}

impl PagedIndex {
    /// Returns the memory used by the pages, the page list and the spill map, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let pages = self.pages.iter().flatten().count() * PAGE_BYTES;
        let spilled = self.spilled.capacity() * size_of::<(u64, u32)>();
        pages + self.pages.capacity() * size_of::<Option<Page>>() + spilled
    }

    /// Prefetches the home bucket of a hash.
    pub(crate) fn prefetch(&self, hash: u64) {
        if let Some(page) = self.page(hash) {
            Prefetcher::best().line(&page.lines()[position(home(hash), 0)]);
        }
    }

    /// Returns the row for a hash. `same` distinguishes it from other rows with the same tag.
    pub(crate) fn find(&self, hash: u64, same: impl Fn(u32) -> bool) -> Option<u32> {
        // The spill map is almost always empty.
        find_in(self.page(hash)?.lines(), hash, &same)
            .or_else(|| self.spilled.get(&hash).copied().filter(|&row| same(row)))
    }

    /// Inserts a row whose hash is not yet present. An expansion step calls `hash_of` for a few
    /// thousand existing rows, and passes each to `prefetch_row` shortly beforehand.
    pub(crate) fn insert(
        &mut self,
        hash: u64,
        row: u32,
        prefetch_row: impl Fn(u32),
        hash_of: impl Fn(u32) -> u64,
    ) {
        if self.pages.is_empty() {
            self.reserve(1);
        }
        self.put(hash, row);
        self.len += 1;
        if self.len >= self.step_at {
            self.step(prefetch_row, hash_of);
        }
    }

    /// Grows an index that has no pages yet to the size that it would have with `rows` rows.
    pub(crate) fn reserve(&mut self, rows: usize) {
        if self.pages.is_empty() {
            self.pages.resize_with(PAGES_MAX, || None);
            self.pages[0] = Some(Page::new());
            while rows >= self.step_at {
                self.step(|_| (), |_| unreachable!("the index has no rows"));
            }
        }
    }

    /// Removes the ascending `rows`. Their pages are rewritten, because overflow marks would
    /// otherwise accumulate until every search probes the whole page.
    pub(crate) fn remove(&mut self, rows: &[u32], hash_of: impl Fn(u32) -> u64) {
        let mut pages = Vec::with_capacity(rows.len());
        for hash in rows.iter().map(|&row| hash_of(row)) {
            if self.spilled.remove(&hash).is_none() {
                pages.push(self.page_number(hash));
            }
        }
        pages.sort_unstable();
        pages.dedup();
        let mut kept = Vec::new();
        for at in pages {
            let page = self.pages[at].as_mut().expect("every hash maps to an allocated page");
            for bucket in page.lines_mut() {
                let stored = stored_rows(bucket).iter();
                let others = stored.filter(|row| rows.binary_search(row).is_err());
                kept.extend(others.map(|&row| (hash_of(row), row)));
                bucket.fill(0);
            }
            kept.drain(..).for_each(|(hash, row)| self.put(hash, row));
        }
        self.len -= rows.len();
    }

    /// Changes the number of the row with this hash.
    pub(crate) fn renumber(&mut self, hash: u64, from: u32, to: u32) {
        let at = self.page_number(hash);
        let page = self.pages[at].as_mut().expect("every hash maps to an allocated page");
        if !renumber_in(page.lines_mut(), hash, from, to) {
            self.spilled.insert(hash, to);
        }
    }

    /// Iterates over the rows on all pages that cover the hashes whose low word is in `range`. The
    /// result also includes some rows outside the range.
    pub(crate) fn rows_near(&self, range: RangeInclusive<u32>) -> impl Iterator<Item = u32> + '_ {
        let pages = match self.pages.is_empty() {
            true => 0..0,
            false => {
                let number = |word: &u32| self.page_number(u64::from(*word));
                number(range.start())..number(range.end()) + 1
            }
        };
        let buckets = self.pages[pages].iter().flatten().flat_map(Page::lines);
        let on_pages = buckets.flat_map(stored_rows).copied();
        on_pages.chain(self.spilled.values().copied())
    }

    fn put(&mut self, hash: u64, row: u32) {
        let at = self.page_number(hash);
        let page = self.pages[at].as_mut().expect("every hash maps to an allocated page");
        if !put(page.lines_mut(), hash, row) {
            self.spilled.insert(hash, row);
        }
    }

    /// Adds a page to the group at the frontier and rehashes the group's rows.
    fn step(&mut self, prefetch_row: impl Fn(u32), hash_of: impl Fn(u32) -> u64) {
        const PREFETCH_ROWS: usize = 24;
        let first = self.frontier * PAGES_MAX;
        let group = &mut self.pages[first..first + PAGES_MAX];
        let mut rows = Vec::with_capacity(self.pages_each * PAGE_ROWS);
        for page in group.iter_mut().flatten() {
            for bucket in page.lines_mut() {
                rows.extend_from_slice(stored_rows(bucket));
                bucket.fill(0);
            }
        }
        group[self.pages_each] = Some(Page::new());
        self.frontier += 1;
        for (at, &row) in rows.iter().enumerate() {
            rows.get(at + PREFETCH_ROWS).into_iter().for_each(|&row| prefetch_row(row));
            self.put(hash_of(row), row);
        }
        if self.frontier == 1 << self.depth {
            self.start_round();
        }
        self.step_at = self.next_step();
    }

    /// Starts the next expansion round, once every group has `pages_each + 1` pages.
    fn start_round(&mut self) {
        (self.pages_each, self.frontier) = (self.pages_each + 1, 0);
        if self.pages_each < PAGES_MAX {
            return;
        }
        (self.pages_each, self.depth) = (PAGES_MIN, self.depth + 1);
        let old_pages = std::mem::take(&mut self.pages);
        self.pages.reserve_exact(2 * old_pages.len());
        let mut old_pages = old_pages.into_iter();
        while old_pages.len() > 0 {
            for _half in 0..2 {
                self.pages.extend(old_pages.by_ref().take(PAGES_MIN));
                self.pages.extend(std::iter::repeat_with(|| None).take(PAGES_MAX - PAGES_MIN));
            }
        }
    }

    /// Returns the row count at which the group at the frontier must expand. Steps are spread
    /// evenly over the inserts, so that the last group of a round expands when its pages average
    /// [`PAGE_ROWS`] rows.
    fn next_step(&self) -> usize {
        let groups = 1usize << self.depth;
        let halves = if self.pages_each == PAGES_MIN && self.depth > 0 { 1 } else { 2 };
        let end = PAGE_ROWS * groups * self.pages_each;
        let round = PAGE_ROWS * groups * halves / 2;
        end - round + (self.frontier + 1) * (PAGE_ROWS * halves / 2)
    }

    #[inline]
    fn page(&self, hash: u64) -> Option<&Page> {
        self.pages.get(self.page_number(hash))?.as_ref()
    }

    /// Returns the position of a hash's page in the page list. The hash's low word, as a fraction
    /// of the hash space, selects the group and the page within it.
    #[inline]
    fn page_number(&self, hash: u64) -> usize {
        let position = (hash & 0xFFFF_FFFF) << self.depth;
        let group = (position >> 32) as usize;
        let rest = position & 0xFFFF_FFFF;
        let pages = self.pages_each + usize::from(group < self.frontier);
        group * PAGES_MAX + ((rest * u64::from(pages as u32)) >> 32) as usize
    }
}

/// Writes the first row that matches each of `tags`, or [`NONE`]. `bucket(at, probe)` returns the
/// buckets of item `at` in probe order.
///
/// It makes short passes over all items without branching on bucket contents, so that the CPU keeps
/// many memory requests in flight.
#[inline(always)]
fn search<'a>(tags: &[u32], rows: &mut [u32], bucket: impl Fn(usize, usize) -> &'a Bucket) {
    let len = rows.len();
    let prefetcher = Prefetcher::best();
    let mut buckets = [&EMPTY[0]; BATCH];
    for (at, first) in buckets[..len].iter_mut().enumerate() {
        *first = bucket(at, 0);
        prefetcher.line(*first);
    }
    // Collect the unresolved positions without branching: always store, and count conditionally.
    let mut open = [0u8; BATCH];
    let mut count = 0;
    for at in 0..len {
        open[count % BATCH] = at as u8;
        count += usize::from(!match_tag(buckets[at], tags[at], &mut rows[at]));
    }
    let mut probe = 1;
    while count > 0 {
        for turn in 0..std::mem::take(&mut count) {
            let at = usize::from(open[turn]);
            (open[count], rows[at]) = (open[turn], NONE);
            if buckets[at][STATE] & OVERFLOWED != 0 && probe < BUCKETS {
                count += 1;
                buckets[at] = bucket(at, probe);
                prefetcher.line(buckets[at]);
                prefetcher.line(bucket(at, probe + 1));
            }
        }
        for turn in 0..std::mem::take(&mut count) {
            let at = usize::from(open[turn]);
            open[count] = open[turn];
            count += usize::from(!match_tag(buckets[at], tags[at], &mut rows[at]));
        }
        probe += 1;
    }
}

/// Returns the home bucket of a hash within its page. It avoids the top sixteen bits, which select
/// the shard (`routing::shard_of`) and are therefore similar for all keys of a table.
#[inline]
fn home(hash: u64) -> usize {
    (hash >> 32) as usize % BUCKETS
}

/// Returns bucket number `probe` of the probe sequence: the home bucket, the other cache line of
/// its pair (which CPUs tend to fetch together), and then the following pairs.
#[inline]
fn position(home: usize, probe: usize) -> usize {
    ((home ^ (probe & 1)) + (probe & !1)) % BUCKETS
}

/// Like [`position`], in a page or in fewer `buckets`, whose number is a power of two.
#[inline]
fn position_in(buckets: &[Bucket], home: usize, probe: usize) -> usize {
    position(home, probe) & (buckets.len() - 1)
}

/// Returns the tag of a hash. Its low byte is never 0, which marks an empty slot. Its two high bits
/// are repeated for every slot, at their positions in the state word.
#[inline]
fn tag(hash: u64) -> u32 {
    let bits = (hash >> 38) as u32;
    let every_slot = |bit: u32| (bits >> bit & 1).wrapping_neg() & ALL_SLOTS;
    (bits & 0xFF).max(1) | (every_slot(8) | every_slot(9) << SLOTS) << HIGH_TAGS
}

#[inline]
fn count(bucket: &Bucket) -> usize {
    (bucket[STATE] & (OVERFLOWED - 1)) as usize
}

#[inline]
fn stored_rows(bucket: &Bucket) -> &[u32] {
    &bucket[ROWS..ROWS + count(bucket)]
}

/// Returns a mask with one bit set for each slot of the bucket that has this tag.
#[inline]
fn slots_with_tag(bucket: &Bucket, tag: u32) -> u32 {
    let tags = [bucket[0], bucket[1], bucket[2], bucket[STATE]];
    let same = !(bucket[STATE] ^ tag) >> HIGH_TAGS;
    find_bytes(tags, tag as u8) & same & same >> SLOTS
}

/// Writes the bucket's first row with this tag to `row`. Returns false if there is none, in which
/// case the written value is meaningless.
#[inline(always)]
fn match_tag(bucket: &Bucket, tag: u32, row: &mut u32) -> bool {
    let slots = slots_with_tag(bucket, tag);
    *row = bucket[(ROWS + slots.trailing_zeros() as usize) % bucket.len()];
    slots != 0
}

/// Iterates over the bucket's rows that have the tag of this hash.
#[inline]
fn candidates(bucket: &Bucket, hash: u64) -> impl Iterator<Item = u32> + '_ {
    let mut slots = slots_with_tag(bucket, tag(hash));
    std::iter::from_fn(move || {
        let row = bucket.get(ROWS + slots.trailing_zeros() as usize)?;
        slots &= slots - 1;
        Some(*row)
    })
}

/// Returns the row for a hash in a page. `same` distinguishes it from others with the same tag.
#[inline]
fn find_in(buckets: &[Bucket], hash: u64, same: impl Fn(u32) -> bool) -> Option<u32> {
    for probe in 0..buckets.len() {
        let bucket = &buckets[position_in(buckets, home(hash), probe)];
        if let Some(row) = candidates(bucket, hash).find(|&row| same(row)) {
            return Some(row);
        }
        if bucket[STATE] & OVERFLOWED == 0 {
            break;
        }
    }
    None
}

/// Changes the number of a row in a page. Returns false if the page does not have it.
fn renumber_in(buckets: &mut [Bucket], hash: u64, from: u32, to: u32) -> bool {
    for probe in 0..buckets.len() {
        let at = position_in(buckets, home(hash), probe);
        if let Some(slot) = stored_rows(&buckets[at]).iter().position(|&row| row == from) {
            buckets[at][ROWS + slot] = to;
            return true;
        }
    }
    false
}

/// Inserts a row into a page. Returns false if all buckets are full.
#[inline]
fn put(buckets: &mut [Bucket], hash: u64, row: u32) -> bool {
    for probe in 0..buckets.len() {
        let at = position_in(buckets, home(hash), probe);
        let bucket = &mut buckets[at];
        let slot = count(bucket);
        if slot < SLOTS {
            bucket[slot / 4] |= (tag(hash) & 0xFF) << (slot % 4 * 8);
            bucket[ROWS + slot] = row;
            bucket[STATE] += 1 + (tag(hash) & (1 | 1 << SLOTS) << HIGH_TAGS << slot);
            return true;
        }
        bucket[STATE] |= OVERFLOWED;
    }
    false
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use downpour_core::hash::mix64;
    use proptest::prelude::*;

    use super::*;

    /// An index together with the hash of each row.
    #[derive(Default)]
    struct Model {
        index: PagedIndex,
        hashes: Vec<u64>,
    }

    impl Model {
        fn insert(&mut self, hash: u64) {
            let row = self.hashes.len() as u32;
            self.hashes.push(hash);
            let hashes = &self.hashes;
            self.index.insert(
                hash,
                row,
                |row| assert!(hashes.len() > row as usize),
                |row| hashes[row as usize],
            );
        }

        fn hints(&self, hashes: &[u64]) -> Vec<u32> {
            let mut rows = vec![0; hashes.len()];
            let tags = Vec::from_iter(hashes.iter().map(|&hash| tag(hash)));
            search(&tags, &mut rows, |at, probe| {
                let buckets = self.index.page(hashes[at]).map_or(&EMPTY, Page::lines);
                &buckets[position(home(hashes[at]), probe)]
            });
            rows
        }

        fn find(&self, hash: u64) -> Option<u32> {
            let candidate = self.hints(&[hash])[0];
            assert!(candidate == NONE || (candidate as usize) < self.hashes.len());
            self.index.find(hash, |row| self.hashes[row as usize] == hash)
        }

        fn check(&self) {
            for (row, &hash) in self.hashes.iter().enumerate() {
                assert_eq!(self.find(hash), Some(row as u32), "{hash:x} of {}", self.hashes.len());
            }
            for hashes in self.hashes.chunks(BATCH) {
                for (row, &hash) in self.hints(hashes).into_iter().zip(hashes) {
                    if !self.index.spilled.contains_key(&hash) {
                        assert_eq!(Some(row), self.index.find(hash, |_| true), "{hash:x}");
                    }
                }
            }
            self.check_near(0..=u32::MAX);
            self.check_near(1 << 30..=3 << 30);
        }

        fn check_near(&self, range: RangeInclusive<u32>) {
            let inside = |row: &u32| range.contains(&(self.hashes[*row as usize] as u32));
            let mut rows_near: Vec<u32> =
                self.index.rows_near(range.clone()).filter(inside).collect();
            rows_near.sort_unstable();
            let wanted: Vec<u32> = (0..self.hashes.len() as u32).filter(inside).collect();
            assert_eq!(rows_near, wanted);
        }
    }

    #[test]
    fn every_row_is_found_before_and_after_each_step() {
        let mut model = Model::default();
        let mut seen = (0, 0, 0);
        for key in 0..15_000 {
            model.insert(mix64(key));
            let index = &model.index;
            let state = (index.depth, index.pages_each, index.frontier);
            if state != seen {
                seen = state;
                model.check();
            }
            assert_eq!(model.find(mix64(key)), Some(key as u32));
            assert_eq!(model.find(mix64(!key)), None);
        }
        assert!(seen.0 >= 1, "groups were split: {seen:?}");
    }

    #[test]
    fn index_uses_under_eight_bytes_per_row_and_rarely_spills() {
        let mut model = Model::default();
        let mut worst = 0.0f64;
        for key in 0..200_000u64 {
            model.insert(mix64(key));
            if key > 30_000 && key % 100 == 0 {
                worst = worst.max(model.index.bytes() as f64 / key as f64);
            }
        }
        assert!(worst < 7.5, "{worst}");
        assert!(model.index.spilled.len() < 200, "{} spilled", model.index.spilled.len());
    }

    #[test]
    fn hashes_that_collide_on_one_page_are_found() {
        let mut model = Model::default();
        // The low word selects the page, so all of these hashes map to the first one.
        for key in 0..3000u64 {
            model.insert(key << 32);
        }
        assert!(model.index.spilled.len() > 1000);
        model.check();
        assert_eq!(model.find(5000 << 32), None);
    }

    proptest! {
        #[test]
        fn index_behaves_like_a_map(hashes: Vec<u64>, narrow: bool) {
            let mut model = Model::default();
            let mut map = BTreeMap::new();
            // `narrow` restricts the hashes to few buckets and tags, to exercise every probing
            // path.
            let hashes = hashes.iter().flat_map(|&hash| (0..20).map(move |n| mix64(hash ^ n)));
            for hash in hashes.map(|hash| if narrow { hash & 0x0000_0103_8000_03FF } else { hash }) {
                prop_assert_eq!(model.find(hash), map.get(&hash).copied());
                map.entry(hash).or_insert_with(|| {
                    model.insert(hash);
                    model.hashes.len() as u32 - 1
                });
            }
            model.check();
        }
    }
}
