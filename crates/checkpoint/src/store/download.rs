//! Reads each byte of an object once, in any order, and verifies the checksum at the end.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::Bytes;
use object_store::ObjectStoreExt as _;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::{BUFFERED_FILE_BYTES_MAX, Backend, SINGLE_BYTES_MAX, Store, Stored};
use crate::checksum::Checksum;
use crate::{Error, blocking};

/// The size of the ranges in which a large object is requested from a bucket.
pub(crate) const BLOCK_BYTES: u64 = 4 << 20;
/// An object of up to this many blocks is requested whole.
const SINGLE_BLOCKS_MAX: u64 = SINGLE_BYTES_MAX / BLOCK_BYTES;

/// An object that is being read. Its bytes are unverified until [`Download::verify`] succeeds.
///
/// Reads block the thread, so they must not run on an async runtime's own threads.
#[derive(Debug)]
pub(crate) struct Download {
    name: String,
    expected: Stored,
    checksum: Checksum,
    source: Source,
}

#[derive(Debug)]
enum Source {
    Memory(Bytes),
    File(File),
    Blocks(Box<Blocks>),
}

impl Store {
    /// Checks an object's size and opens it.
    pub(crate) async fn download(&self, object: &str, expected: Stored) -> Result<Download, Error> {
        self.download_in_blocks(object, expected, BLOCK_BYTES).await
    }

    /// Like [`Store::download`]. Smaller blocks take less memory, and transfer less of what is
    /// never read.
    pub(crate) async fn download_in_blocks(
        &self,
        object: &str,
        expected: Stored,
        block_bytes: u64,
    ) -> Result<Download, Error> {
        let is_single = expected.bytes <= SINGLE_BLOCKS_MAX * block_bytes;
        let require_size = |bytes| self.require_size(object, bytes, expected.bytes);
        let source = match &self.backend {
            Backend::Directory(files) => {
                let path = files.path_to_filesystem(&self.path(object).await?);
                let path = path.map_err(|source| self.map_error(object, source))?;
                let whole_bytes_max = BUFFERED_FILE_BYTES_MAX.min(block_bytes);
                let opening = move || open(&path, whole_bytes_max);
                let (bytes, source) = self.on_disk(object, opening).await?;
                require_size(bytes)?;
                source
            }
            Backend::Bucket(_) if is_single => {
                let content = self.read(object, expected.bytes).await?;
                require_size(content.len() as u64)?;
                Source::Memory(content)
            }
            Backend::Bucket(_) => {
                self.check_size(object, expected.bytes).await?;
                Source::Blocks(Box::new(Blocks {
                    store: self.clone(),
                    object: object.to_owned(),
                    bytes: expected.bytes,
                    block_bytes,
                    runtime: Handle::current(),
                    requested: vec![false; expected.bytes.div_ceil(block_bytes) as usize],
                    pending: BTreeMap::new(),
                    received: BTreeMap::new(),
                }))
            }
        };
        let name = self.full_name(object);
        Ok(Download { name, expected, checksum: Checksum::default(), source })
    }

    /// Copies an object to an unnamed file in `TMPDIR`, and verifies its size and checksum.
    ///
    /// # Errors
    /// Fails if the object is missing, truncated or corrupt, or the file cannot be written.
    pub async fn fetch(&self, object: &str, expected: Stored) -> Result<File, Error> {
        // Several files are fetched at once, by servers with little memory.
        let mut download = self.download_in_blocks(object, expected, BLOCK_BYTES / 2).await?;
        blocking(self.full_name(object), move || {
            let dir = std::env::temp_dir();
            let failed = |source| Error::Io { object: dir.display().to_string(), source };
            let mut file = tempfile::tempfile_in(&dir).map_err(failed)?;
            while let Some(bytes) = download.read_next_gap()? {
                file.write_all(&bytes).map_err(failed)?;
            }
            download.verify()?;
            file.rewind().map_err(failed)?;
            Ok(file)
        })
        .await
    }

    pub(super) async fn read_range(&self, object: &str, range: Range<u64>) -> Result<Bytes, Error> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let read = self.objects.get_range(&self.path(object).await?, range.clone()).await;
        let bytes = read.map_err(|source| self.map_error(object, source))?;
        if bytes.len() as u64 != range.end - range.start {
            let problem =
                format!("the store returned {} bytes for the range {range:?}", bytes.len());
            return Err(Error::Io {
                object: self.full_name(object),
                source: io::Error::other(problem),
            });
        }
        Ok(bytes)
    }
}

/// Returns the size of a file and its content. A small one is read whole, because its many columns
/// would each wait for the disk.
fn open(path: &Path, whole_bytes_max: u64) -> io::Result<(u64, Source)> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    let bytes = metadata.len();
    if metadata.is_dir() {
        return Err(io::ErrorKind::NotFound.into());
    }
    if bytes > whole_bytes_max {
        return Ok((bytes, Source::File(file)));
    }
    let mut content = vec![0; bytes as usize];
    file.read_exact_at(&mut content, 0)?;
    Ok((bytes, Source::Memory(content.into())))
}

impl Download {
    /// Wraps content that is already in memory.
    pub(crate) fn of(name: &str, content: Bytes) -> Self {
        let expected = Stored { bytes: content.len() as u64, crc32: crc32fast::hash(&content) };
        let checksum = Checksum::default();
        let source = Source::Memory(content);
        Download { name: name.to_owned(), expected, checksum, source }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn size(&self) -> u64 {
        self.expected.bytes
    }

    pub(crate) fn bytes_read(&self) -> u64 {
        self.checksum.bytes()
    }

    /// Reads `length` bytes at `offset`. None of them may have been read before.
    pub(crate) fn read(&mut self, offset: u64, length: usize) -> Result<Vec<u8>, Error> {
        let failed = |source| Error::Io { object: self.name.clone(), source };
        if offset.saturating_add(length as u64) > self.expected.bytes {
            return Err(failed(io::ErrorKind::UnexpectedEof.into()));
        }
        let bytes = match &mut self.source {
            Source::Memory(content) => content[offset as usize..][..length].to_vec(),
            Source::File(file) => {
                let mut bytes = vec![0; length];
                file.read_exact_at(&mut bytes, offset).map_err(failed)?;
                bytes
            }
            Source::Blocks(blocks) => blocks.read(offset, length)?,
        };
        self.checksum.update(offset, &bytes);
        Ok(bytes)
    }

    fn read_next_gap(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let Some(gap) = self.checksum.first_gap(self.expected.bytes) else { return Ok(None) };
        self.read(gap.start, (gap.end - gap.start).min(BLOCK_BYTES) as usize).map(Some)
    }

    /// Reads the bytes that have not been read yet, and compares the checksum.
    pub(crate) fn verify(&mut self) -> Result<(), Error> {
        while self.read_next_gap()?.is_some() {}
        let object = self.name.clone();
        let expected = self.expected.crc32;
        match self.checksum.finish(self.expected.bytes) {
            Some(crc32) if crc32 == expected => Ok(()),
            Some(crc32) => Err(Error::Checksum { object, crc32, expected }),
            None => Err(Error::Io { object, source: io::Error::other("a range was read twice") }),
        }
    }

    /// Compares the bytes that have been read with the checksum that the object has at `offset`.
    pub(crate) fn verify_partly(&mut self, offset: u64) -> Result<(), Error> {
        let crc32 = self.checksum.partial();
        let stored = self.read(offset, size_of::<u32>())?;
        let expected = stored.first_chunk().copied().map_or(0, u32::from_le_bytes);
        if crc32 != expected {
            return Err(Error::Checksum { object: self.name.clone(), crc32, expected });
        }
        Ok(())
    }

    /// Returns the number of blocks that occupy memory.
    #[cfg(test)]
    pub(super) fn blocks(&self) -> usize {
        match &self.source {
            Source::Blocks(blocks) => blocks.pending.len() + blocks.received.len(),
            _ => 0,
        }
    }
}

/// The blocks of a large object in a bucket. Each is requested when the block before it is first
/// read, and freed when all of its bytes have been read.
#[derive(Debug)]
struct Blocks {
    store: Store,
    object: String,
    bytes: u64,
    block_bytes: u64,
    runtime: Handle,
    requested: Vec<bool>,
    pending: BTreeMap<u64, JoinHandle<Result<Bytes, Error>>>,
    /// The content of each block, and the number of its bytes that have not been read.
    received: BTreeMap<u64, (Bytes, usize)>,
}

impl Blocks {
    fn read(&mut self, offset: u64, length: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let at = offset + bytes.len() as u64;
            let index = at / self.block_bytes;
            let start = (at % self.block_bytes) as usize;
            let (block, unread) = match self.received.remove(&index) {
                Some(received) => received,
                None => self.receive(index).map(|block| (block.clone(), block.len()))?,
            };
            let count = (block.len() - start).min(length - bytes.len());
            bytes.extend_from_slice(&block[start..][..count]);
            if unread > count {
                self.received.insert(index, (block, unread - count));
            }
        }
        Ok(bytes)
    }

    fn receive(&mut self, index: u64) -> Result<Bytes, Error> {
        let response = self.pending.remove(&index).unwrap_or_else(|| self.request(index));
        if self.requested.get(index as usize + 1) == Some(&false) {
            let next = self.request(index + 1);
            self.pending.insert(index + 1, next);
        }
        self.runtime.block_on(response).map_err(|error| Error::Io {
            object: self.store.full_name(&self.object),
            source: io::Error::other(error),
        })?
    }

    fn request(&mut self, index: u64) -> JoinHandle<Result<Bytes, Error>> {
        self.requested[index as usize] = true;
        let range = index * self.block_bytes..self.bytes.min((index + 1) * self.block_bytes);
        let store = self.store.clone();
        let object = self.object.clone();
        self.runtime.spawn(async move { store.read_range(&object, range).await })
    }
}
