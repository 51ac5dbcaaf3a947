//! Reads that a shard plans under its lock, and that its host makes outside of it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use downpour_core::id::VariableId;
use downpour_platform::aligned_buffer;

use super::Segment;

const WORD_BYTES: usize = size_of::<u32>();
/// The size of the blocks that are read at once.
const BATCH_BYTES: usize = 1 << 20;
/// The number of buffers of that size that a disk keeps for later reads.
const KEPT_BUFFERS_MAX: usize = 2;

/// What a [`Read`] is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The row of this key.
    Row(u64),
    /// A segment of the snapshot with this number.
    Snapshot(u64),
    Compaction,
    /// A pinned segment that its reader waits for, so that no table installs it.
    Pinned,
}

/// A read of a row or a segment.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) purpose: Purpose,
    pub(crate) segment: Arc<Segment>,
    words: Range<usize>,
    /// The words, unverified. It is an error until the read is made.
    pub(crate) result: io::Result<Vec<u32>>,
}

impl Read {
    pub(crate) fn new(purpose: Purpose, segment: &Arc<Segment>, words: Range<usize>) -> Self {
        let result = Err(io::ErrorKind::WouldBlock.into());
        Self { purpose, segment: Arc::clone(segment), words, result }
    }

    pub(crate) fn whole(purpose: Purpose, segment: &Arc<Segment>) -> Self {
        Self::new(purpose, segment, 0..segment.disk.segment_bytes() / WORD_BYTES)
    }

    /// Returns the bytes of the segment's blocks that have the words.
    fn blocks(&self) -> Range<usize> {
        let block_bytes = self.segment.disk.geometry.block_bytes;
        let start = self.words.start * WORD_BYTES;
        start - start % block_bytes..(self.words.end * WORD_BYTES).next_multiple_of(block_bytes)
    }

    /// Takes the words from a segment that is still in memory. Returns false if it is not.
    fn read_unwritten(&mut self) -> bool {
        let Some(words) = self.segment.unwritten.lock().clone() else { return false };
        self.result = Ok(words[self.words.clone()].to_vec());
        true
    }
}

/// The reads of one shard. See [`ShardState::install`](crate::shard::state::ShardState::install).
#[derive(Debug, Default)]
pub struct Fetch {
    /// Grouped by table.
    pub(crate) tables: Vec<(VariableId, Vec<Read>)>,
}

impl Fetch {
    pub(crate) fn add(&mut self, variable: VariableId, reads: Vec<Read>) {
        if !reads.is_empty() {
            self.tables.push((variable, reads));
        }
    }

    /// Returns true if nothing needs to be read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Iterates over the keys of the rows, in the order in which they were planned.
    pub fn keys(&self) -> impl Iterator<Item = (VariableId, u64)> {
        self.tables.iter().flat_map(|(variable, reads)| {
            reads.iter().filter_map(|read| match read.purpose {
                Purpose::Row(key) => Some((*variable, key)),
                Purpose::Snapshot(_) | Purpose::Compaction | Purpose::Pinned => None,
            })
        })
    }

    /// Makes the reads of all `fetches` together. This blocks. A shard repeats a read that has
    /// failed when it needs the row, and only then counts as damaged.
    pub fn read_all(fetches: &mut [Self]) {
        let tables = fetches.iter_mut().flat_map(|fetch| &mut fetch.tables);
        run(tables.flat_map(|(_, reads)| reads));
    }
}

/// Makes reads for which a shard has to wait under its lock.
pub(crate) fn read_together(reads: &mut [Read]) {
    let count = run(reads.iter_mut());
    if let Some(read) = reads.first() {
        read.segment.disk.count(|stats| stats.blocking_reads += count as u64);
    }
}

/// Returns the number of reads that went to the device.
fn run<'a>(reads: impl Iterator<Item = &'a mut Read>) -> usize {
    let mut written = Vec::new();
    for read in reads {
        if !read.read_unwritten() {
            written.push(read);
        }
    }
    let mut rest = &mut written[..];
    while let Some(first) = rest.first() {
        let disk = Arc::clone(&first.segment.disk);
        let mut bytes = 0;
        let mut count = 0;
        for read in rest.iter().take_while(|read| Arc::ptr_eq(&read.segment.disk, &disk)) {
            bytes += read.blocks().len();
            count += 1;
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        let batch = rest.split_off_mut(..count).unwrap_or_default();
        let mut storage = disk.read_buffers.lock().pop().unwrap_or_default();
        let mut free = aligned_buffer(&mut storage, bytes);
        let mut requests = Vec::with_capacity(count);
        for read in &*batch {
            let blocks = read.blocks();
            let buffer = free.split_off_mut(..blocks.len()).unwrap_or_default();
            requests.push((read.segment.offset() + blocks.start as u64, buffer));
        }
        let results = disk.device.read(&mut requests);
        for ((read, (_, buffer)), result) in batch.iter_mut().zip(requests).zip(results) {
            let skipped = read.blocks().start / WORD_BYTES;
            let words = &bytemuck::cast_slice::<u8, u32>(buffer)[read.words.start - skipped..];
            read.result = result.map(|()| words[..read.words.len()].to_vec());
        }
        let mut buffers = disk.read_buffers.lock();
        if buffers.len() < KEPT_BUFFERS_MAX {
            buffers.push(storage);
        }
        drop(buffers);
        disk.count(|stats| {
            stats.reads += count as u64;
            stats.read_bytes += bytes as u64;
        });
    }
    written.len()
}
