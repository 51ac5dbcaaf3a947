//! The scratch file that holds the values of cold rows, for all tables of a server.
//!
//! The file is divided into *segments*. A segment is written once, with rows of one table, and its
//! space is reused when nothing refers to it. So a read needs no lock, and a snapshot keeps a row
//! by keeping its segment. Nothing is synced or recovered, because a restart is a new incarnation.

mod device;
mod fetch;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use downpour_proto::v1::DiskLoad;
use parking_lot::Mutex;

use self::device::FileDevice;
pub use self::device::{Device, MemoryDevice};
pub use self::fetch::Fetch;
pub(crate) use self::fetch::{Purpose, Read, read_together};

/// The number of segments that may wait in memory for [`Disk::flush`].
const UNWRITTEN_MAX: usize = 32;
/// The number of segments that only a compaction may take, since it writes before it frees.
const RESERVED_MAX: u64 = 16;
/// The share of the limit that rows may take. The rest is for their outdated copies, without which
/// rows could not move between memory and a full disk.
const LIVE_SHARE_MAX: f64 = 0.75;

/// The units of a [`Disk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// The size of each write, which is a multiple of `block_bytes`.
    pub segment_bytes: usize,
    /// The alignment of reads, which is a multiple of four.
    pub block_bytes: usize,
}

impl Geometry {
    /// The units of a real file. A row must fit into one segment. Each table can keep a segment's
    /// worth of rows in memory, so larger segments would waste memory with many tables.
    pub const FILE: Self = Self {
        segment_bytes: DiskLoad::ROW_BYTES_MAX,
        block_bytes: downpour_platform::BLOCK_BYTES,
    };
}

/// Totals since a [`Disk`] was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Keys that requests have named in tables that have spilled.
    pub lookups: u64,
    /// Those of them whose row was cold.
    pub misses: u64,
    /// Reads of a row or a segment.
    pub reads: u64,
    /// Those of them that no fetch had made, so that they held a shard's lock.
    pub blocking_reads: u64,
    /// Bytes read, in whole blocks.
    pub read_bytes: u64,
    /// Bytes written, including those of compactions.
    pub written_bytes: u64,
    /// Bytes of the rows that have left the cache.
    pub spilled_bytes: u64,
    /// Bytes of the rows that compactions have rewritten.
    pub compacted_bytes: u64,
    /// Segments that were fetched for snapshots.
    pub snapshot_reads: u64,
    /// Failed reads and writes, and wrong checksums.
    pub errors: u64,
    /// Replicas that have lost a row to one of them.
    pub damaged_replicas: u64,
}

/// The space for cold rows.
#[derive(Debug)]
pub struct Disk {
    device: Arc<dyn Device>,
    geometry: Geometry,
    limit: u64,
    /// Whether the disk also takes rows that are no larger than what they leave in memory.
    takes_narrow_rows: bool,
    space: Mutex<Space>,
    /// Held during a flush, so that no segment is written twice.
    flushing: Mutex<()>,
    /// The space of the cold rows, without outdated copies.
    live_bytes: AtomicU64,
    /// The buffers of earlier reads. A new one would cost a page fault for each block.
    read_buffers: Mutex<Vec<Vec<u8>>>,
    stats: Mutex<DiskStats>,
}

#[derive(Debug, Default)]
struct Space {
    /// The number of segments in the file.
    end: u32,
    /// The lowest is reused first, so that the file grows only when it must.
    free: BTreeSet<u32>,
    unwritten: VecDeque<Weak<Segment>>,
    has_failed: bool,
}

impl Space {
    fn used(&self) -> u64 {
        u64::from(self.end) - self.free.len() as u64
    }
}

/// Why a segment is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    Spill,
    Compaction,
}

impl Disk {
    /// Creates a file without a name in `directory`, which may grow to `limit` bytes. Rows that
    /// would free no memory go there only with `takes_narrow_rows`, which is for tests.
    ///
    /// # Errors
    /// Fails if `directory` does not exist or cannot be written.
    pub fn open(directory: &Path, limit: u64, takes_narrow_rows: bool) -> io::Result<Arc<Self>> {
        let disk = Self::on(Arc::new(FileDevice::create(directory)?), Geometry::FILE, limit);
        Ok(Arc::new(Self { takes_narrow_rows, ..disk }))
    }

    /// Uses the first `limit` bytes of `device`, for tests and simulations. Their rows are tiny, so
    /// this disk also takes rows that free no memory.
    #[must_use]
    pub fn new(device: Arc<dyn Device>, geometry: Geometry, limit: u64) -> Arc<Self> {
        Arc::new(Self::on(device, geometry, limit))
    }

    fn on(device: Arc<dyn Device>, geometry: Geometry, limit: u64) -> Self {
        Self {
            device,
            geometry,
            limit,
            takes_narrow_rows: true,
            space: Mutex::default(),
            flushing: Mutex::default(),
            live_bytes: AtomicU64::new(0),
            read_buffers: Mutex::default(),
            stats: Mutex::default(),
        }
    }

    pub(crate) fn takes_narrow_rows(&self) -> bool {
        self.takes_narrow_rows
    }

    /// Returns the largest size of the file, in bytes.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns the size of the segments in use, in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.space.lock().used() * self.segment_bytes() as u64
    }

    /// Returns the bytes that are left for new rows, which is 0 while writes fail.
    ///
    /// Spills go on at 0, so that existing rows can still pass through the cache. They can also
    /// pause above 0, until a flush, a compaction or the progress of a snapshot makes room.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        if self.space.lock().has_failed {
            return 0;
        }
        self.live_bytes_max().saturating_sub(self.live_bytes.load(Ordering::Relaxed))
    }

    /// Returns the bytes by which the rows exceed their share of the limit.
    pub(crate) fn excess_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Relaxed).saturating_sub(self.live_bytes_max())
    }

    fn live_bytes_max(&self) -> u64 {
        (self.limit as f64 * LIVE_SHARE_MAX) as u64
    }

    /// Returns the size of the segments that wait for [`Disk::flush`], in bytes.
    #[must_use]
    pub fn unwritten_bytes(&self) -> u64 {
        (self.space.lock().unwritten.len() * self.segment_bytes()) as u64
    }

    /// Returns the totals so far.
    #[must_use]
    pub fn stats(&self) -> DiskStats {
        *self.stats.lock()
    }

    /// Writes the new segments and frees their memory. This blocks.
    ///
    /// # Errors
    /// Fails if a write does. The segments then stay in memory, and no others are accepted until a
    /// later call succeeds.
    pub fn flush(&self) -> io::Result<()> {
        let _flushing = self.flushing.lock();
        // Segments that arrive meanwhile are left to the next call, so that this one ends.
        let queued = self.space.lock().unwritten.clone();
        for segment in queued {
            let written = segment.upgrade().map_or(Ok(()), |segment| self.write(&segment));
            let mut space = self.space.lock();
            space.has_failed = written.is_err();
            written?;
            space.unwritten.pop_front();
        }
        Ok(())
    }

    fn write(&self, segment: &Segment) -> io::Result<()> {
        let Some(words) = segment.unwritten.lock().clone() else { return Ok(()) };
        let bytes: &[u8] = bytemuck::cast_slice(&words);
        let written = self.device.write(segment.offset(), bytes);
        written.inspect_err(|_| self.count(|stats| stats.errors += 1))?;
        self.count(|stats| stats.written_bytes += bytes.len() as u64);
        *segment.unwritten.lock() = None;
        Ok(())
    }

    pub(crate) fn segment_bytes(&self) -> usize {
        self.geometry.segment_bytes
    }

    pub(crate) fn count(&self, change: impl FnOnce(&mut DiskStats)) {
        change(&mut self.stats.lock());
    }

    pub(crate) fn add_live_bytes(&self, bytes: usize) {
        self.live_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn remove_live_bytes(&self, bytes: usize) {
        self.live_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
    }

    fn segments_max(&self, write: Write) -> u64 {
        let all = (self.limit / self.segment_bytes() as u64).min(u32::MAX.into());
        match write {
            Write::Spill => all - all.div_ceil(16).min(RESERVED_MAX),
            Write::Compaction => all,
        }
    }

    /// Returns true if spills are about to run out of segments.
    pub(crate) fn is_crowded(&self) -> bool {
        10 * self.space.lock().used() >= 9 * self.segments_max(Write::Spill)
    }

    pub(crate) fn accepts(&self, write: Write) -> bool {
        self.has_room(&self.space.lock(), write)
    }

    fn has_room(&self, space: &Space, write: Write) -> bool {
        !space.has_failed
            && space.unwritten.len() < UNWRITTEN_MAX
            && space.used() < self.segments_max(write)
    }

    /// Queues a segment that consists of `rows`, unless there is no room for it.
    pub(crate) fn append<'a>(
        self: &Arc<Self>,
        rows: impl Iterator<Item = &'a [u32]>,
        write: Write,
    ) -> Option<Arc<Segment>> {
        let length = self.segment_bytes() / size_of::<u32>();
        let mut words = Vec::with_capacity(length);
        rows.for_each(|row| words.extend_from_slice(row));
        assert!(words.len() <= length, "the rows exceed a segment");
        words.resize(length, 0);
        let checksum = checksum(&words);
        let mut space = self.space.lock();
        if !self.has_room(&space, write) {
            return None;
        }
        let number = space.free.pop_first().unwrap_or(space.end);
        space.end = space.end.max(number + 1);
        let unwritten = Mutex::new(Some(Arc::new(words)));
        let segment = Arc::new(Segment { disk: Arc::clone(self), number, checksum, unwritten });
        space.unwritten.push_back(Arc::downgrade(&segment));
        Some(segment)
    }
}

/// Consecutive rows of one table, each with its header. They never change.
pub(crate) struct Segment {
    disk: Arc<Disk>,
    number: u32,
    checksum: u32,
    /// The content, until it has been written.
    unwritten: Mutex<Option<Arc<Vec<u32>>>>,
}

impl Segment {
    /// Returns the position in the file, in segments.
    pub(crate) fn number(&self) -> u32 {
        self.number
    }

    pub(crate) fn disk(&self) -> &Arc<Disk> {
        &self.disk
    }

    /// Returns true if `words` are the content of this segment.
    pub(crate) fn matches(&self, words: &[u32]) -> bool {
        checksum(words) == self.checksum
    }

    fn offset(&self) -> u64 {
        u64::from(self.number) * self.disk.segment_bytes() as u64
    }
}

impl std::fmt::Debug for Segment {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "segment {}", self.number)
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        self.disk.space.lock().free.insert(self.number);
    }
}

/// The first failure to read a row of a shard. The shard has garbage in its place from then on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Damage(Arc<OnceLock<String>>);

impl Damage {
    pub(crate) fn get(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }

    /// Returns the result of `read` if it passes `is_intact`, and otherwise records the damage.
    pub(crate) fn check<'a>(
        &self,
        read: &'a Read,
        is_intact: impl FnOnce(&[u32]) -> bool,
    ) -> Option<&'a [u32]> {
        let segment = &read.segment;
        let problem = match &read.result {
            Ok(words) if is_intact(words) => return Some(words),
            Ok(_) => format!("{segment:?} on the disk has a wrong checksum"),
            Err(error) => format!("cannot read {segment:?} from the disk: {error}"),
        };
        let is_first = self.0.set(problem).is_ok();
        segment.disk.count(|stats| {
            stats.errors += 1;
            stats.damaged_replicas += u64::from(is_first);
        });
        None
    }
}

/// Returns the CRC-32 of a row with its header, or of a segment.
pub(crate) fn checksum(words: &[u32]) -> u32 {
    crc32fast::hash(bytemuck::cast_slice(words))
}
