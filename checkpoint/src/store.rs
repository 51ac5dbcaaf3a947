//! The directory or bucket that stores checkpoints.
//!
//! Objects are never overwritten. In a directory, a write goes to a temporary file, which is synced
//! and hard-linked to its final name (this fails if the name exists); then the directory is synced.
//! In a bucket, a write uses `If-None-Match: *`. Large files use multipart uploads, which not every
//! S3 implementation can make conditional. For those, the store first checks that the object does
//! not exist, and the epoch, position and attempt in the name make it unique to one writer.

mod probe;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use downpour_bucket::{Kind, Problem};
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::transport::threads;
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, PutPayload, RetryConfig,
};
use tokio::sync::mpsc;

use crate::Error;
use crate::write::Scratch;

/// The part size of a multipart upload, unless the file would need more than `PARTS_MAX` parts.
const PART_BYTES: u64 = 8 << 20;
const PARTS_MAX: u64 = 10_000;
/// Files up to this size are uploaded in a single request.
const SINGLE_BYTES_MAX: u64 = 16 << 20;
/// Maximum bytes per read request. A request must finish within 30 seconds, and is resumed only
/// until `RETRY_TIMEOUT`.
const RANGE_BYTES: u64 = 32 << 20;
/// How long a request to a bucket is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRIES_MAX: usize = 6;

/// A directory or bucket that stores checkpoints.
#[derive(Clone, Debug)]
pub struct Store {
    uri: String,
    objects: Arc<dyn ObjectStore>,
    /// The key prefix of this store's objects in a bucket.
    prefix: Path,
    /// Set for a directory. There, a multipart upload is staged and then renamed, unless the name
    /// exists.
    files: Option<Arc<LocalFileSystem>>,
}

/// The mode in which a store is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// For reading. The directory must exist.
    Read,
    /// For writing. The directory is created if needed.
    Write,
}

/// The size and checksum of a stored object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The size in bytes.
    pub bytes: u64,
    /// The CRC-32 checksum.
    pub crc32: u32,
}

impl Store {
    /// Opens `file:///directory` or `s3://bucket/prefix`. A bucket's credentials, region and
    /// endpoint come from the environment (`AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`,
    /// `AWS_REGION`, `AWS_ENDPOINT`, `AWS_ALLOW_HTTP`, …). Unlike [`Store::connect`], this sends no
    /// request.
    ///
    /// # Errors
    /// Fails if the URI is invalid or the directory does not exist.
    pub fn open(uri: &str, access: Access) -> Result<Store, Error> {
        let invalid = |problem: &str| Error::Uri { uri: uri.into(), problem: problem.into() };
        if let Some(dir) = uri.strip_prefix("file://") {
            if !dir.starts_with('/') {
                return Err(invalid("the directory must be an absolute path"));
            }
            return Self::open_dir(uri, PathBuf::from(dir), access);
        }
        #[cfg(downpour_sim)]
        if uri.starts_with("s3://") {
            return Ok(Self::simulated(uri));
        }
        let Some(location) = uri.strip_prefix("s3://") else {
            return Err(invalid("unsupported scheme"));
        };
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty() {
            return Err(invalid("the bucket name is missing"));
        }
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let bucket = downpour_bucket::s3(bucket, retry).map_err(|message| Error::Store {
            object: trimmed(uri),
            problem: Problem { kind: Kind::Misconfigured, message },
        })?;
        let prefix =
            Path::parse(prefix.trim_matches('/')).map_err(|error| invalid(&error.to_string()))?;
        Ok(Store { uri: trimmed(uri), objects: Arc::new(bucket), prefix, files: None })
    }

    fn open_dir(uri: &str, dir: PathBuf, access: Access) -> Result<Store, Error> {
        let failed = |problem| Error::Store { object: uri.into(), problem };
        if access == Access::Write {
            fs::create_dir_all(&dir).map_err(|error| failed(Problem::of(&error)))?;
        } else if !dir.is_dir() {
            return Err(Error::Missing(uri.into()));
        }
        let files = LocalFileSystem::new_with_prefix(&dir)
            .map_err(|error| failed(Problem::of(&error)))?
            .with_fsync(true)
            .with_automatic_cleanup(true);
        let (files, prefix) = (Arc::new(files), Path::default());
        Ok(Store {
            uri: trimmed(uri),
            objects: Arc::clone(&files) as _,
            prefix,
            files: Some(files),
        })
    }

    /// Returns the simulation's single in-memory bucket, which outlives the simulated processes.
    #[cfg(downpour_sim)]
    fn simulated(uri: &str) -> Store {
        use object_store::memory::InMemory;
        static OBJECTS: std::sync::LazyLock<Arc<InMemory>> = std::sync::LazyLock::new(Arc::default);
        let (objects, prefix) = (Arc::clone(&OBJECTS) as Arc<dyn ObjectStore>, Path::default());
        Store { uri: trimmed(uri), objects, prefix, files: None }
    }

    /// Returns the store's URI without a trailing slash.
    #[must_use]
    pub fn uri(&self) -> &str {
        &self.uri
    }

    /// Returns the full URI of `object`, for messages.
    #[must_use]
    pub fn full_name(&self, object: &str) -> String {
        format!("{}/{object}", self.uri)
    }

    /// Creates an object from `content`, whose approximate size is `bytes`. Buffers only a few
    /// parts in memory.
    ///
    /// # Errors
    /// Fails if the object already exists, the store fails, or `content` cannot be read. A failed
    /// write leaves no partial object.
    pub async fn create(
        &self,
        object: &str,
        bytes: u64,
        content: impl Read + Send + 'static,
    ) -> Result<Stored, Error> {
        let (send, mut parts) = mpsc::channel(1);
        let reading = threads::blocking(move || read_parts(content, part_bytes(bytes), &send));
        let mut upload = None;
        let stored = self.put(object, &mut parts, &mut upload).await;
        // Unblock the reader if it is waiting for channel capacity.
        drop(parts);
        if stored.is_err()
            && let Some(mut upload) = upload
        {
            // A bucket keeps, and bills for, the invisible parts of an upload until it is aborted.
            let _ = upload.abort().await;
        }
        let broken = |source| Error::Io { object: self.full_name(object), source };
        // If reading the content failed, whatever was stored is incomplete.
        match (reading.await.map_err(|error| broken(io::Error::other(error)))?, stored) {
            (_, Err(error)) => Err(error),
            (Ok(()), Ok(stored)) => Ok(stored),
            (Err(error), Ok(_)) => Err(broken(error)),
        }
    }

    async fn put(
        &self,
        object: &str,
        parts: &mut mpsc::Receiver<io::Result<Bytes>>,
        upload: &mut Option<Box<dyn MultipartUpload>>,
    ) -> Result<Stored, Error> {
        let failed = |source| self.map_error(object, source);
        let broken = |source| Error::Io { object: self.full_name(object), source };
        let path = self.path(object);
        let mut crc32 = crc32fast::Hasher::new();
        let mut bytes = 0;
        let mut waiting = Vec::new();
        let staged =
            if self.files.is_some() { Path::from(format!("{path}.part")) } else { path.clone() };
        while let Some(part) = parts.recv().await {
            let part = part.map_err(broken)?;
            crc32.update(&part);
            bytes += part.len() as u64;
            waiting.push(part);
            if bytes <= SINGLE_BYTES_MAX {
                continue;
            }
            if upload.is_none() {
                if self.exists(object).await? {
                    return Err(Error::Exists(self.full_name(object)));
                }
                *upload = Some(self.objects.put_multipart(&staged).await.map_err(failed)?);
            }
            if let Some(upload) = upload {
                for part in waiting.drain(..) {
                    upload.put_part(PutPayload::from(part)).await.map_err(failed)?;
                }
            }
        }
        match upload {
            None => {
                let payload = PutPayload::from_iter(waiting);
                #[cfg(downpour_sim)]
                simulated_wait().await;
                let stale = planted(Bug::StaleCheckpoint);
                let mode = if stale { PutMode::Overwrite } else { PutMode::Create };
                let put = self.objects.put_opts(&path, payload, mode.into()).await;
                put.map_err(failed)?;
            }
            Some(upload) => {
                upload.complete().await.map_err(failed)?;
                if self.files.is_some() {
                    self.objects.rename_if_not_exists(&staged, &path).await.map_err(failed)?;
                }
            }
        }
        self.evict_from_page_cache(&path).await;
        Ok(Stored { bytes, crc32: crc32.finalize() })
    }

    /// Evicts a newly written file from the page cache, on a best-effort basis. The file is already
    /// on disk and will not be read soon, and reusing its pages for the next file is cheaper than
    /// touching fresh memory (docs/benchmarks.md).
    async fn evict_from_page_cache(&self, path: &Path) {
        let Some(files) = &self.files else { return };
        let Ok(file) = files.path_to_filesystem(path) else { return };
        let evicted = threads::blocking(move || {
            let file = File::open(file)?;
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
            io::Result::Ok(())
        });
        _ = evicted.await;
    }

    /// Reads a small object into memory.
    ///
    /// # Errors
    /// Fails if the object does not exist or is larger than `bytes_max`.
    pub async fn read(&self, object: &str, bytes_max: u64) -> Result<Bytes, Error> {
        let failed = |source| self.map_error(object, source);
        let response = self.objects.get(&self.path(object)).await.map_err(failed)?;
        let bytes = response.meta.size;
        if bytes > bytes_max {
            return Err(Error::Size { object: self.full_name(object), bytes, expected: bytes_max });
        }
        response.bytes().await.map_err(failed)
    }

    /// Checks that an object exists and has `expected` bytes.
    ///
    /// # Errors
    /// Fails if the object is missing or has another size, or the store fails.
    pub async fn check_size(&self, object: &str, expected: u64) -> Result<(), Error> {
        let found = self.objects.head(&self.path(object)).await;
        let bytes = found.map_err(|source| self.map_error(object, source))?.size;
        match bytes == expected {
            true => Ok(()),
            false => Err(Error::Size { object: self.full_name(object), bytes, expected }),
        }
    }

    /// Downloads an object to a temporary file and verifies its size and checksum.
    ///
    /// # Errors
    /// Fails if the object is missing, truncated or corrupt.
    pub async fn fetch(
        &self,
        object: &str,
        expected: Stored,
        scratch: &Scratch,
    ) -> Result<tempfile::SpooledTempFile, Error> {
        let failed = |source| self.map_error(object, source);
        self.check_size(object, expected.bytes).await?;
        let path = self.path(object);
        let (send, mut receive) = mpsc::channel::<Bytes>(4);
        let (memory, dir) = (scratch.memory_bytes_max, scratch.dir.clone());
        let writing = threads::blocking(move || {
            let mut file = tempfile::spooled_tempfile_in(memory, dir);
            let (mut crc32, mut bytes) = (crc32fast::Hasher::new(), 0);
            while let Some(chunk) = threads::receive(&mut receive) {
                crc32.update(&chunk);
                bytes += chunk.len() as u64;
                file.write_all(&chunk)?;
            }
            file.seek(SeekFrom::Start(0))?;
            Ok::<_, io::Error>((file, Stored { bytes, crc32: crc32.finalize() }))
        });
        'file: for range in ranges(expected.bytes) {
            let options = GetOptions::new().with_range(Some(range));
            let response = self.objects.get_opts(&path, options).await.map_err(failed)?;
            let mut chunks = response.into_stream();
            while let Some(chunk) = chunks.try_next().await.map_err(failed)? {
                // The writer stops early only on an error, which is reported below.
                if send.send(chunk).await.is_err() {
                    break 'file;
                }
            }
        }
        drop(send);
        let broken = |source| Error::Io { object: self.full_name(object), source };
        let written = writing.await.map_err(|error| broken(io::Error::other(error)))?;
        let (file, stored) = written.map_err(broken)?;
        if stored.bytes != expected.bytes {
            let (object, bytes) = (self.full_name(object), stored.bytes);
            return Err(Error::Size { object, bytes, expected: expected.bytes });
        }
        if stored.crc32 != expected.crc32 {
            return Err(Error::Checksum {
                object: self.full_name(object),
                crc32: stored.crc32,
                expected: expected.crc32,
            });
        }
        Ok(file)
    }

    /// Returns the sorted names of the subdirectories of `dir`. An empty `dir` is the store's root.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn list_dirs(&self, dir: &str) -> Result<Vec<String>, Error> {
        let path = self.path(dir);
        let listed = self.objects.list_with_delimiter(Some(&path)).await;
        let listed = listed.map_err(|source| self.map_error(dir, source))?;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the name and size of each object in a directory. A bucket lists 1,000 objects per
    /// request.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn list_sizes(&self, dir: &str) -> Result<BTreeMap<String, u64>, Error> {
        let listed = self.objects.list_with_delimiter(Some(&self.path(dir))).await;
        let objects = listed.map_err(|source| self.map_error(dir, source))?.objects;
        Ok(objects
            .iter()
            .filter_map(|one| Some((one.location.filename()?.to_owned(), one.size)))
            .filter(|(name, _)| !name.starts_with(probe::PREFIX))
            .collect())
    }

    /// Deletes an object if it exists.
    ///
    /// # Errors
    /// Fails if the store fails. A missing object is not an error.
    pub async fn delete(&self, object: &str) -> Result<(), Error> {
        match self.objects.delete(&self.path(object)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(source) => Err(self.map_error(object, source)),
        }
    }

    /// Returns true if the object exists.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn exists(&self, object: &str) -> Result<bool, Error> {
        match self.objects.head(&self.path(object)).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(source) => Err(self.map_error(object, source)),
        }
    }

    /// Deletes everything in a directory except the object named `kept`.
    ///
    /// # Errors
    /// Fails if a store operation fails.
    pub async fn delete_dir(&self, dir: &str, kept: Option<&str>) -> Result<(), Error> {
        if let Some(files) = &self.files {
            let path = files.path_to_filesystem(&self.path(dir));
            let path = path.map_err(|source| self.map_error(dir, source))?;
            let broken = |source| Error::Io { object: self.full_name(dir), source };
            let deleted = threads::blocking(move || delete_staged(&path)).await;
            deleted.map_err(|error| broken(io::Error::other(error)))?.map_err(broken)?;
        }
        let kept = kept.map(|kept| self.path(&format!("{dir}/{kept}")));
        let all = self.objects.list(Some(&self.path(dir))).map_ok(|meta| meta.location);
        let all = all.try_filter(move |path| std::future::ready(Some(path) != kept.as_ref()));
        let mut deleted = self.objects.delete_stream(all.boxed());
        while let Some(one) = deleted.next().await {
            match one {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(source) => return Err(self.map_error(dir, source)),
            }
        }
        Ok(())
    }

    /// Returns the path of `object`. Validated names contain no characters with a special meaning
    /// in paths.
    fn path(&self, object: &str) -> Path {
        let parts = self.prefix.parts().map(|part| part.as_ref().to_owned());
        Path::from_iter(
            parts.chain(object.split('/').filter(|part| !part.is_empty()).map(Into::into)),
        )
    }

    fn map_error(&self, object: &str, source: object_store::Error) -> Error {
        let (name, problem) = (self.full_name(object), Problem::of(&source));
        match source {
            // A missing bucket must not look like a missing object.
            _ if matches!(problem.kind, Kind::Misconfigured | Kind::Unreachable) => {
                Error::Store { object: self.uri.clone(), problem }
            }
            object_store::Error::NotFound { .. } => Error::Missing(name),
            object_store::Error::AlreadyExists { .. }
            | object_store::Error::Precondition { .. } => Error::Exists(name),
            _ => Error::Store { object: name, problem },
        }
    }
}

/// Simulates the latency of an object store.
#[cfg(downpour_sim)]
async fn simulated_wait() {
    use std::hash::{BuildHasher as _, RandomState};
    let jitter = RandomState::new().hash_one("wait") % 300;
    tokio::time::sleep(Duration::from_millis(10 + jitter)).await;
}

fn trimmed(uri: &str) -> String {
    uri.trim_end_matches('/').to_owned()
}

/// Returns the part size for a file of `bytes` bytes. Some object stores require equally sized
/// parts.
fn part_bytes(bytes: u64) -> u64 {
    PART_BYTES.max(bytes.div_ceil(PARTS_MAX))
}

/// Splits a file into the byte ranges that are requested one after another.
fn ranges(bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = (0..bytes).step_by(RANGE_BYTES as usize);
    starts.map(move |start| start..bytes.min(start + RANGE_BYTES))
}

/// Deletes the staging files that a killed writer left in a directory, and the directory itself if
/// it is then empty. [`LocalFileSystem`] neither lists nor deletes such files.
fn delete_staged(dir: &std::path::Path) -> io::Result<()> {
    // Another process may delete or finish the file concurrently.
    let unless_gone = |deleted: io::Result<()>| match deleted {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    };
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) => return unless_gone(Err(error)),
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().contains('#') {
            unless_gone(fs::remove_file(entry.path()))?;
        }
    }
    _ = fs::remove_dir(dir);
    Ok(())
}

/// Reads `content` and sends it in parts of `part_bytes`. The last part may be shorter.
fn read_parts(
    mut content: impl Read,
    part_bytes: u64,
    parts: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    loop {
        let mut part = Vec::with_capacity(part_bytes as usize);
        match content.by_ref().take(part_bytes).read_to_end(&mut part) {
            Ok(0) => return Ok(()),
            Ok(_) => {
                // The receiver is gone because the upload failed. It reports the error itself.
                if !threads::send(parts, Ok(part.into())) {
                    return Ok(());
                }
            }
            Err(error) => {
                threads::send(parts, Err(io::Error::new(error.kind(), error.to_string())));
                return Err(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_file_respects_part_and_range_limits() {
        for (bytes, parts) in [(0u64, 0), (20 << 20, 3), (1 << 40, PARTS_MAX)] {
            assert_eq!(bytes.div_ceil(part_bytes(bytes)), parts, "{bytes} bytes");
        }
        for bytes in [0, 1, RANGE_BYTES, 3 * RANGE_BYTES + 1] {
            let ranges: Vec<_> = ranges(bytes).collect();
            let end =
                ranges.iter().try_fold(0, |at, range| (range.start == at).then_some(range.end));
            assert_eq!(end, Some(bytes), "{ranges:?}");
            assert!(ranges.iter().all(|range| range.end - range.start <= RANGE_BYTES));
            assert!(ranges.iter().all(|range| !range.is_empty()), "no range is empty");
        }
    }
}
