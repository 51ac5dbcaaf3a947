//! What a [`Disk`](super::Disk) reads and writes.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use downpour_platform::{Read, aligned_buffer, platform};
use parking_lot::Mutex;

/// An array of bytes whose operations block. All offsets and lengths are multiples of the
/// [block size](super::Geometry::block_bytes).
pub trait Device: Debug + Send + Sync {
    /// Fills each buffer from its offset, and returns one result for each.
    fn read(&self, reads: &mut [(u64, &mut [u8])]) -> Vec<io::Result<()>>;

    /// Writes `bytes` at `offset`.
    ///
    /// # Errors
    /// Fails if the device is full or broken.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
}

/// A file that bypasses the page cache where that is possible.
#[derive(Debug)]
pub(super) struct FileDevice {
    file: File,
    /// Room for an aligned copy of a segment.
    staging: Mutex<Vec<u8>>,
}

impl FileDevice {
    pub(super) fn create(directory: &Path) -> io::Result<Self> {
        let file = tempfile::tempfile_in(directory)?;
        let file = platform().reopen_uncached(&file).unwrap_or(file);
        Ok(Self { file, staging: Mutex::default() })
    }
}

impl Device for FileDevice {
    fn read(&self, reads: &mut [(u64, &mut [u8])]) -> Vec<io::Result<()>> {
        let mut requests = Vec::with_capacity(reads.len());
        for (offset, buffer) in reads {
            requests.push(Read { file: &self.file, offset: *offset, buffer });
        }
        let results = platform().read_together(&mut requests);
        let is_whole = |(result, request): (io::Result<usize>, Read<'_>)| {
            let is_whole = result? == request.buffer.len();
            is_whole.then_some(()).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
        };
        results.into_iter().zip(requests).map(is_whole).collect()
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut staging = self.staging.lock();
        let aligned = aligned_buffer(&mut staging, bytes.len());
        aligned.copy_from_slice(bytes);
        self.file.write_all_at(aligned, offset)
    }
}

/// A device in memory, for tests and simulations. Bytes that were never written are zero.
#[derive(Default)]
pub struct MemoryDevice(Mutex<Vec<u8>>);

impl Debug for MemoryDevice {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("MemoryDevice")
    }
}

/// Returns a range of `bytes`, which grow to include it.
fn range_of(bytes: &mut Vec<u8>, offset: u64, length: usize) -> &mut [u8] {
    let end = offset as usize + length;
    bytes.resize(end.max(bytes.len()), 0);
    &mut bytes[offset as usize..end]
}

impl Device for MemoryDevice {
    fn read(&self, reads: &mut [(u64, &mut [u8])]) -> Vec<io::Result<()>> {
        let mut bytes = self.0.lock();
        for (offset, buffer) in reads.iter_mut() {
            buffer.copy_from_slice(range_of(&mut bytes, *offset, buffer.len()));
        }
        reads.iter().map(|_| Ok(())).collect()
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        range_of(&mut self.0.lock(), offset, bytes.len()).copy_from_slice(bytes);
        Ok(())
    }
}
