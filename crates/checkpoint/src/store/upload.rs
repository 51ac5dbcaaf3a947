//! Writes an object of known size whose bytes arrive in any order.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::transport::threads;
use downpour_store::Attempts;
use object_store::multipart::{MultipartStore, PartId};
use object_store::{MultipartId, PutMode, PutOptions};
use tokio::task::JoinSet;

use super::{BUFFERED_FILE_BYTES_MAX, Backend, SCRATCH_PREFIX, SINGLE_BYTES_MAX, Store, Stored};
use crate::checksum::Checksum;
use crate::{Error, blocking};

/// The part size of a multipart upload, unless the file would need more than `PARTS_MAX` parts.
/// This is the smallest size that S3 allows.
const PART_BYTES: u64 = 5 << 20;
const PARTS_MAX: u64 = 10_000;
/// Maximum number of parts of one object that are still being sent when a write returns.
const PARTS_IN_FLIGHT_MAX: usize = 2;
/// The number of bytes after which the kernel is told to start writing a file to disk.
const WRITEBACK_BYTES: u64 = 8 << 20;

/// How often an object is created again after the store has found it, but does not have it.
const CONFLICTS_MAX: u32 = 8;
const CONFLICT_PAUSE: Duration = Duration::from_millis(100);

/// An offset in a file, and the bytes that belong there.
pub type Extent = (u64, Bytes);

/// An object that is being written. It is invisible until [`Upload::finish`] succeeds.
///
/// A large file in a directory is written in place. For a bucket, each part is kept in memory until
/// it is complete, so a writer needs up to two parts for each position at which it appends.
#[derive(Debug)]
pub struct Upload {
    store: Store,
    object: String,
    bytes: u64,
    checksum: Checksum,
    target: Target,
}

#[derive(Debug)]
enum Target {
    /// A small object, which is stored with one request.
    Memory(Vec<u8>),
    File(Arc<StagedFile>),
    Parts(Parts),
}

impl Store {
    /// Starts to write an object of exactly `bytes` bytes.
    ///
    /// # Errors
    /// Fails if the object already exists or the store fails.
    pub async fn upload(&self, object: &str, bytes: u64) -> Result<Upload, Error> {
        let path = self.path(object).await?;
        let failed = |source| self.map_error(object, source);
        let buffered_max = match self.backend {
            Backend::Directory(_) => BUFFERED_FILE_BYTES_MAX,
            Backend::Bucket(_) => SINGLE_BYTES_MAX,
        };
        let target = match &self.backend {
            _ if bytes <= buffered_max => Target::Memory(vec![0; bytes as usize]),
            _ if self.exists(object).await? => return Err(Error::Exists(self.full_name(object))),
            Backend::Directory(files) => {
                let path = files.path_to_filesystem(&path).map_err(failed)?;
                let staged = self.on_disk(object, move || StagedFile::create(path));
                Target::File(Arc::new(staged.await?))
            }
            Backend::Bucket(bucket) => {
                let id = bucket.create_multipart(&path).await.map_err(failed)?;
                Target::Parts(Parts::new(Arc::clone(bucket), path, id, bytes))
            }
        };
        let store = self.clone();
        let object = object.to_owned();
        Ok(Upload { store, object, bytes, checksum: Checksum::default(), target })
    }

    /// Creates an object from `content`, which must have exactly `bytes` bytes. Buffers only a few
    /// parts in memory.
    ///
    /// # Errors
    /// Fails if the object already exists, the store fails, or `content` cannot be read or has
    /// another size. A failed write leaves no partial object.
    pub async fn create(
        &self,
        object: &str,
        bytes: u64,
        content: impl Read + Send + 'static,
    ) -> Result<Stored, Error> {
        let mut upload = self.upload(object, bytes).await?;
        let written = upload.copy(content).await;
        upload.end(written).await
    }

    /// Like [`Store::create`], for content that is in memory.
    ///
    /// # Errors
    /// Fails if the object already exists or the store fails.
    pub async fn create_from(&self, object: &str, content: Bytes) -> Result<Stored, Error> {
        let bytes = content.len() as u64;
        if matches!(self.backend, Backend::Bucket(_)) {
            // This limits the parts in flight.
            return self.create(object, bytes, io::Cursor::new(content)).await;
        }
        let mut upload = self.upload(object, bytes).await?;
        let written = upload.write(vec![(0, content)]).await;
        upload.end(written).await
    }

    /// Creates an object in a bucket with one conditional request.
    async fn put_new(&self, object: &str, content: Bytes) -> Result<(), Error> {
        let mode = if planted(Bug::StaleCheckpoint) { PutMode::Overwrite } else { PutMode::Create };
        let path = self.path(object).await?;
        let attempts = Attempts::default();
        let mut options = PutOptions::from(mode);
        options.extensions.insert(attempts.clone());
        for conflicts in 1..=CONFLICTS_MAX {
            let put = self.objects.put_opts(&path, content.clone().into(), options.clone()).await;
            let exists = match put.map_err(|source| self.map_error(object, source)) {
                Err(exists @ Error::Exists(_)) => exists,
                put => return put.map(drop),
            };
            match self.read(object, content.len() as u64).await {
                // An attempt whose answer was lost has created it.
                Ok(found) if attempts.are_several() && found == content => return Ok(()),
                Ok(_) | Err(Error::Size { .. }) => return Err(exists),
                // S3 reports a conflict with any other request in the same way.
                Err(Error::Missing(_)) => tokio::time::sleep(CONFLICT_PAUSE * conflicts).await,
                Err(error) if attempts.are_several() => return Err(error),
                Err(_) => return Err(exists),
            }
        }
        let source = io::Error::other("other requests keep conflicting with its creation");
        Err(Error::Io { object: self.full_name(object), source })
    }
}

impl Upload {
    /// Writes extents that overlap neither each other nor earlier ones. Waits while the store is
    /// behind.
    ///
    /// # Errors
    /// Fails if the store fails or an extent ends after the object. The caller must then
    /// [abort](Upload::abort) the upload.
    pub async fn write(&mut self, extents: Vec<Extent>) -> Result<(), Error> {
        let before = self.checksum.bytes();
        for (offset, bytes) in &extents {
            if offset.saturating_add(bytes.len() as u64) > self.bytes {
                return Err(self.wrong_size());
            }
            self.checksum.update(*offset, bytes);
        }
        match &mut self.target {
            Target::Memory(content) => {
                for (offset, bytes) in extents {
                    content[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
                }
                Ok(())
            }
            Target::File(staged) => {
                let is_due = before / WRITEBACK_BYTES < self.checksum.bytes() / WRITEBACK_BYTES;
                let staged = Arc::clone(staged);
                self.store.on_disk(&self.object, move || staged.write(&extents, is_due)).await
            }
            Target::Parts(parts) => {
                extents.iter().for_each(|(offset, bytes)| parts.write(*offset, bytes));
                let sent = parts.wait(PARTS_IN_FLIGHT_MAX).await;
                sent.map_err(|source| self.store.map_error(&self.object, source))
            }
        }
    }

    async fn copy(&mut self, mut content: impl Read + Send + 'static) -> Result<(), Error> {
        loop {
            let offset = self.checksum.bytes();
            let name = self.store.full_name(&self.object);
            // One more byte than expected reveals content that is too long.
            let wanted = PART_BYTES.min(self.bytes - offset + 1);
            let part: Vec<u8>;
            (content, part) = blocking(name.clone(), move || {
                let mut part = Vec::with_capacity(wanted as usize);
                match content.by_ref().take(wanted).read_to_end(&mut part) {
                    Ok(_) => Ok((content, part)),
                    Err(source) => Err(Error::Io { object: name, source }),
                }
            })
            .await?;
            let is_last = (part.len() as u64) < wanted;
            self.write(vec![(offset, part.into())]).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Makes the object durable and visible.
    ///
    /// # Errors
    /// Fails if some of its bytes were not written, the object already exists, or the store fails.
    pub async fn finish(mut self) -> Result<Stored, Error> {
        let stored = self.complete().await;
        if stored.is_err() {
            self.abort().await;
        }
        stored
    }

    async fn end(self, written: Result<(), Error>) -> Result<Stored, Error> {
        match written {
            Ok(()) => self.finish().await,
            Err(error) => {
                self.abort().await;
                Err(error)
            }
        }
    }

    async fn complete(&mut self) -> Result<Stored, Error> {
        let crc32 = self.checksum.finish(self.bytes).ok_or_else(|| self.wrong_size())?;
        let store = &self.store;
        let object = &self.object;
        let failed = |source| store.map_error(object, source);
        match &mut self.target {
            Target::Memory(content) => {
                #[cfg(feature = "sim")]
                simulated_wait().await;
                let content = Bytes::from(std::mem::take(content));
                if let Backend::Directory(files) = &store.backend {
                    let path = files.path_to_filesystem(&store.path(object).await?);
                    let path = path.map_err(failed)?;
                    let write = move || {
                        let staged = StagedFile::create(path)?;
                        let written = staged.write(&[(0, content)], false);
                        written.and_then(|()| staged.publish()).inspect_err(|_| staged.remove())
                    };
                    store.on_disk(object, write).await?;
                } else {
                    Box::pin(store.put_new(object, content)).await?;
                }
            }
            Target::File(staged) => {
                let staged = Arc::clone(staged);
                store.on_disk(object, move || staged.publish()).await?;
            }
            Target::Parts(parts) => match parts.complete().await.map_err(failed) {
                // If the answer was lost, the repeated request no longer finds the upload.
                Err(Error::Missing(_)) => store.check_size(object, self.bytes).await?,
                completed => completed?,
            },
        }
        Ok(Stored { bytes: self.bytes, crc32 })
    }

    /// Discards what was written, on a best-effort basis.
    pub async fn abort(self) {
        match self.target {
            Target::Memory(_) => {}
            Target::File(staged) => _ = threads::blocking(move || staged.remove()).await,
            Target::Parts(mut parts) => {
                parts.sending.shutdown().await;
                // A bucket keeps, and bills for, the parts of an upload until it is aborted.
                _ = parts.bucket.abort_multipart(&parts.path, &parts.id).await;
            }
        }
    }

    fn wrong_size(&self) -> Error {
        let problem = format!("the content does not have the announced {} bytes", self.bytes);
        Error::Io { object: self.store.full_name(&self.object), source: io::Error::other(problem) }
    }
}

/// A file under a name that listings ignore. If its writer is killed, it is deleted together with
/// its checkpoint.
#[derive(Debug)]
struct StagedFile {
    file: File,
    staged: PathBuf,
    path: PathBuf,
    /// Otherwise the file is about to be read and deleted, and a small one never reaches the disk.
    is_durable: bool,
}

impl StagedFile {
    fn create(path: PathBuf) -> io::Result<Self> {
        let is_scratch = |name: &OsStr| name.as_bytes().starts_with(SCRATCH_PREFIX.as_bytes());
        let is_durable = !path.iter().any(is_scratch);
        match is_durable {
            true => create_dir_durably(parent(&path))?,
            false => fs::create_dir_all(parent(&path))?,
        }
        let mut staged = path.clone().into_os_string();
        staged.push(format!("#{}", RandomState::new().hash_one(std::process::id())));
        Ok(StagedFile { file: File::create_new(&staged)?, staged: staged.into(), path, is_durable })
    }

    fn write(&self, extents: &[Extent], write_back: bool) -> io::Result<()> {
        extents.iter().try_for_each(|(offset, bytes)| self.file.write_all_at(bytes, *offset))?;
        if write_back {
            evict(&self.file);
        }
        Ok(())
    }

    fn publish(&self) -> io::Result<()> {
        if self.is_durable {
            self.file.sync_all()?;
            evict(&self.file);
        }
        // A mounted bucket uploads a file when one of its descriptors is closed.
        drop(self.file.try_clone()?);
        rename_new(&self.staged, &self.path)?;
        if self.is_durable { File::open(parent(&self.path))?.sync_all() } else { Ok(()) }
    }

    fn remove(&self) {
        _ = fs::remove_file(&self.staged);
    }
}

/// Renames a file, unless the new name exists. That check is atomic if the file system has hard
/// links. A mounted bucket has none.
///
/// # Errors
/// Fails with [`io::ErrorKind::AlreadyExists`], or with the error of the file system.
pub fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Ok(()) => {
            _ = fs::remove_file(from);
            Ok(())
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(error),
        Err(_) if to.try_exists()? => Err(io::ErrorKind::AlreadyExists.into()),
        Err(_) => fs::rename(from, to),
    }
}

/// Returns the name that a staging file would have been given, or `name` for any other file.
pub(super) fn final_name(name: &str) -> &str {
    match name.rsplit_once('#') {
        Some((stem, nonce)) if nonce.parse::<u64>().is_ok() => stem,
        _ => name,
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn create_dir_durably(dir: &Path) -> io::Result<()> {
    if dir.exists() {
        return Ok(());
    }
    create_dir_durably(parent(dir))?;
    fs::create_dir_all(dir)?;
    File::open(parent(dir))?.sync_all()
}

/// Starts writing a file's modified pages to disk, and evicts the others from the page cache. The
/// disk then works while more data is produced, and reusing the pages is cheaper than touching
/// fresh memory.
fn evict(file: &File) {
    downpour_platform::platform().evict_file(file);
}

/// A multipart upload. All parts but the last have the same size, which some stores require.
struct Parts {
    bucket: Arc<dyn MultipartStore>,
    path: object_store::path::Path,
    id: MultipartId,
    bytes: u64,
    /// The content of each incomplete part, and the number of bytes that it still lacks.
    filling: BTreeMap<u64, (Vec<u8>, usize)>,
    sending: JoinSet<object_store::Result<(u64, PartId)>>,
    sent: BTreeMap<u64, PartId>,
}

impl Parts {
    fn new(
        bucket: Arc<dyn MultipartStore>,
        path: object_store::path::Path,
        id: MultipartId,
        bytes: u64,
    ) -> Self {
        let (filling, sending, sent) = Default::default();
        Parts { bucket, path, id, bytes, filling, sending, sent }
    }

    /// Copies `bytes` into their parts, and starts to send those that are complete.
    fn write(&mut self, mut offset: u64, mut bytes: &[u8]) {
        let part_bytes = part_bytes(self.bytes);
        while !bytes.is_empty() {
            let index = offset / part_bytes;
            let at = (offset % part_bytes) as usize;
            let size = part_bytes.min(self.bytes - index * part_bytes) as usize;
            let (mut part, missing) =
                self.filling.remove(&index).unwrap_or_else(|| (vec![0; size], size));
            let (head, rest) = bytes.split_at(bytes.len().min(size - at));
            part[at..][..head.len()].copy_from_slice(head);
            (offset, bytes) = (offset + head.len() as u64, rest);
            if missing > head.len() {
                self.filling.insert(index, (part, missing - head.len()));
                continue;
            }
            let bucket = Arc::clone(&self.bucket);
            let path = self.path.clone();
            let id = self.id.clone();
            self.sending.spawn(async move {
                Ok((index, bucket.put_part(&path, &id, index as usize, part.into()).await?))
            });
        }
    }

    /// Waits until at most `in_flight` parts are being sent.
    async fn wait(&mut self, in_flight: usize) -> object_store::Result<()> {
        while self.sending.len() > in_flight
            && let Some(sent) = self.sending.join_next().await
        {
            let (index, part) = sent??;
            self.sent.insert(index, part);
        }
        Ok(())
    }

    async fn complete(&mut self) -> object_store::Result<()> {
        self.wait(0).await?;
        let parts = std::mem::take(&mut self.sent).into_values().collect();
        self.bucket.complete_multipart(&self.path, &self.id, parts).await.map(drop)
    }
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Returns the part size for a file of `bytes` bytes.
fn part_bytes(bytes: u64) -> u64 {
    PART_BYTES.max(bytes.div_ceil(PARTS_MAX))
}

/// Simulates the latency of an object store.
#[cfg(feature = "sim")]
async fn simulated_wait() {
    let jitter = RandomState::new().hash_one("wait") % 300;
    tokio::time::sleep(std::time::Duration::from_millis(10 + jitter)).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Access;

    #[test]
    fn large_file_respects_the_limit_on_parts() {
        for (bytes, parts) in [(0u64, 0), (21 << 20, 5), (1 << 40, PARTS_MAX)] {
            assert_eq!(bytes.div_ceil(part_bytes(bytes)), parts, "{bytes} bytes");
        }
    }

    #[tokio::test]
    async fn only_a_store_in_a_scratch_directory_skips_its_syncs() {
        let dir = tempfile::tempdir().unwrap();
        for (name, is_durable) in [(SCRATCH_PREFIX, false), ("my.downpour-scratch-", true)] {
            let uri = format!("file://{}/{name}1/checkpoints", dir.path().display());
            let store = Store::open(&uri, Access::Write).unwrap();
            let staged = StagedFile::create(dir.path().join(format!("{name}1/file"))).unwrap();
            assert_eq!(staged.is_durable, is_durable);
            for (object, bytes) in [("job/small", 3), ("job/large", 2 * BUFFERED_FILE_BYTES_MAX)] {
                let content = Bytes::from(vec![7; bytes as usize]);
                store.create_from(object, content.clone()).await.unwrap();
                assert!(store.read(object, bytes).await.unwrap() == content);
                let again = store.create_from(object, content).await;
                assert!(matches!(again, Err(Error::Exists(_))));
            }
        }
    }

    #[tokio::test]
    async fn interleaved_tensors_stream_in_bounded_memory() {
        const STEP: u64 = 300_007;
        const STEPS: u64 = 40;
        let dir = tempfile::tempdir().unwrap();
        let uri = format!("file://{}", dir.path().display());
        let bucket = Store::in_memory("s3://bucket", Arc::default());
        let extents = |step| {
            let extent = |index: u64| (index * STEP, vec![index as u8; STEP as usize].into());
            vec![extent(STEPS + step), extent(step)]
        };
        for store in [bucket, Store::open(&uri, Access::Write).unwrap()] {
            let mut upload = store.upload("job/file", 2 * STEPS * STEP).await.unwrap();
            for step in 0..STEPS {
                upload.write(extents(step)).await.unwrap();
                assert!(!matches!(&upload.target, Target::Parts(parts) if parts.filling.len() > 3));
            }
            assert!(!store.exists("job/file").await.unwrap());
            let stored = upload.finish().await.unwrap();
            let mut download = store.download("job/file", stored).await.unwrap();
            let read = threads::blocking(move || {
                for (offset, bytes) in (0..STEPS - 1).flat_map(extents) {
                    assert!(download.read(offset, bytes.len()).unwrap() == bytes);
                    assert!(download.blocks() <= 5);
                }
                download.verify().unwrap();
                assert_eq!(download.blocks(), 0);
            });
            read.await.unwrap();

            let mut upload = store.upload("job/gap", 2 * STEPS * STEP).await.unwrap();
            upload.write(extents(STEPS - 1)).await.unwrap();
            assert!(matches!(upload.finish().await, Err(Error::Io { .. })));
            assert!(!store.exists("job/gap").await.unwrap());
        }
        assert_eq!(dir.path().join("job").read_dir().unwrap().count(), 1);
    }
}
