//! Reads of many small ranges of files, which a disk serves far faster together than one by one.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::thread;

/// The alignment of the offsets, lengths and buffers of a file that bypasses the page cache.
pub const BLOCK_BYTES: usize = 4096;
/// The number of threads of the portable implementation, and the fewest reads that repay one.
const THREADS_MAX: usize = 16;
const READS_PER_THREAD_MIN: usize = 4;

/// One of the reads of [`Platform::read_together`](crate::Platform::read_together).
pub struct Read<'a> {
    /// The file to read.
    pub file: &'a File,
    /// The position in the file, in bytes.
    pub offset: u64,
    /// Receives the bytes.
    pub buffer: &'a mut [u8],
}

impl Read<'_> {
    /// Returns the number of bytes read. A regular file gives fewer than asked for only at its end.
    fn run(&mut self) -> io::Result<usize> {
        loop {
            match self.file.read_at(self.buffer, self.offset) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

/// Returns `bytes` bytes of `storage` that start at a multiple of [`BLOCK_BYTES`], growing it if
/// necessary. Their content is unspecified.
pub fn aligned_buffer(storage: &mut Vec<u8>, bytes: usize) -> &mut [u8] {
    if storage.len() < bytes + BLOCK_BYTES {
        *storage = vec![0; bytes + BLOCK_BYTES];
    }
    let address = storage.as_ptr().addr();
    let start = address.next_multiple_of(BLOCK_BYTES) - address;
    &mut storage[start..][..bytes]
}

pub(crate) fn read_on_threads(reads: &mut [Read<'_>]) -> Vec<io::Result<usize>> {
    let run_all = |reads: &mut [Read<'_>]| Vec::from_iter(reads.iter_mut().map(Read::run));
    let per_thread = reads.len().div_ceil(THREADS_MAX).max(READS_PER_THREAD_MIN);
    if reads.len() <= per_thread {
        return run_all(reads);
    }
    thread::scope(|scope| {
        let chunks = reads.chunks_mut(per_thread);
        let threads = Vec::from_iter(chunks.map(|chunk| scope.spawn(move || run_all(chunk))));
        threads.into_iter().flat_map(|thread| thread.join().expect("reads do not panic")).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Platform, Portable, platform};

    #[test]
    fn every_read_gets_its_own_bytes_or_error() {
        let path = std::env::current_exe().unwrap();
        let expected = std::fs::read(&path).unwrap();
        let directory = File::open("/").unwrap();
        for platform in [platform(), &Portable as &dyn Platform] {
            let file = File::open(&path).unwrap();
            let file = platform.reopen_uncached(&file).unwrap_or(file);
            let last_block = expected.len() / BLOCK_BYTES;
            let blocks = (0..300).map(|number| number * 7 % last_block).chain([last_block]);
            let mut storage = Vec::new();
            let buffers = aligned_buffer(&mut storage, 301 * BLOCK_BYTES).chunks_mut(BLOCK_BYTES);
            let mut reads = Vec::new();
            for (block, buffer) in blocks.zip(buffers) {
                reads.push(Read { file: &file, offset: (block * BLOCK_BYTES) as u64, buffer });
            }
            reads[5].file = &directory;
            let results = platform.read_together(&mut reads);
            assert_eq!(results.len(), reads.len());
            for (index, (read, result)) in reads.iter().zip(results).enumerate() {
                let start = read.offset as usize;
                let wanted = &expected[start..expected.len().min(start + BLOCK_BYTES)];
                let found = result.ok().map(|bytes| &read.buffer[..bytes]);
                assert!(found == (index != 5).then_some(wanted), "read {index} differs");
            }
        }
    }
}
