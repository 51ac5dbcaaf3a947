//! The directory or bucket that stores checkpoints.
//!
//! Objects are never overwritten. In a directory, a file is written under a staging name, synced
//! and hard-linked to its final name (this fails if the name exists); then the directory is synced.
//! In a bucket, a write uses `If-None-Match: *`. Large files use multipart uploads, which not every
//! S3 implementation can make conditional. For those, the store first checks that the object does
//! not exist, and the epoch, position and attempt in the name make it unique to one writer.

mod download;
mod probe;
mod upload;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use downpour_proto::transport::threads;
use downpour_store::{Kind, Problem};
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, RetryConfig};

pub(crate) use self::download::Download;
pub use self::upload::{Extent, Upload};
use crate::{Error, blocking};

/// Objects up to this size are held in memory and transferred in a single request.
const SINGLE_BYTES_MAX: u64 = 16 << 20;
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
    backend: Backend,
}

/// The interfaces through which large objects are streamed.
#[derive(Clone)]
enum Backend {
    Directory(Arc<LocalFileSystem>),
    Bucket(Arc<dyn MultipartStore>),
}

impl std::fmt::Debug for Backend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if matches!(self, Backend::Bucket(_)) { "Bucket" } else { "Directory" })
    }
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
            // The simulation has one bucket, which outlives the simulated processes.
            static OBJECTS: std::sync::LazyLock<Arc<object_store::memory::InMemory>> =
                std::sync::LazyLock::new(Arc::default);
            return Ok(Self::in_memory(uri, Arc::clone(&OBJECTS)));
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
        let bucket = downpour_store::s3(bucket, retry).map_err(|message| Error::Store {
            object: trimmed(uri),
            problem: Problem { kind: Kind::Misconfigured, message },
        })?;
        let prefix =
            Path::parse(prefix.trim_matches('/')).map_err(|error| invalid(&error.to_string()))?;
        let objects = Arc::new(bucket);
        let backend = Backend::Bucket(Arc::clone(&objects) as _);
        Ok(Store { uri: trimmed(uri), objects, prefix, backend })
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
            backend: Backend::Directory(files),
        })
    }

    #[cfg(any(test, downpour_sim))]
    fn in_memory(uri: &str, objects: Arc<object_store::memory::InMemory>) -> Store {
        let backend = Backend::Bucket(Arc::clone(&objects) as _);
        Store { uri: trimmed(uri), objects, prefix: Path::default(), backend }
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
        if let Backend::Directory(files) = &self.backend {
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

    /// Runs an operation on the file of `object` on a blocking thread.
    async fn on_disk<T: Send + 'static>(
        &self,
        object: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let object = self.full_name(object);
        blocking(object.clone(), || {
            work().map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => Error::Missing(object),
                io::ErrorKind::AlreadyExists => Error::Exists(object),
                _ => Error::Store { object, problem: Problem::of(&error) },
            })
        })
        .await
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

fn trimmed(uri: &str) -> String {
    uri.trim_end_matches('/').to_owned()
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
