//! The directory or bucket that stores checkpoints.
//!
//! Objects are never overwritten. In a directory, a file is written under a staging name, synced
//! and given its final name with [`rename_new`]; then the directory is synced.
//! In a bucket, a write uses `If-None-Match: *`. Large files use multipart uploads, which not every
//! S3 implementation can make conditional. For those, the store first checks that the object does
//! not exist, and the epoch, position and attempt in the name make it unique to one writer.

mod download;
mod prefix;
mod probe;
mod upload;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use downpour_store::{BucketPath, Kind, Problem, Provider};
use futures::{StreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use tracing::info;

pub use downpour_store::{InvalidLocation, Location, Place};

pub(crate) use self::download::{BLOCK_BYTES, Download};
use self::prefix::Prefix;
pub use self::upload::{Extent, Upload, rename_new};
use crate::{Error, blocking};

/// Objects up to this size are held in memory and transferred in a single request.
const SINGLE_BYTES_MAX: u64 = 16 << 20;
/// A file of a directory up to this size is written and read in one piece.
const BUFFERED_FILE_BYTES_MAX: u64 = 1 << 20;
/// How long a request to a bucket is retried while the store is busy.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// How the name of a directory starts that is deleted when its process ends, or after a crash. A
/// store within one does not sync its files.
pub const SCRATCH_PREFIX: &str = ".downpour-scratch-";

/// A directory or bucket that stores checkpoints.
#[derive(Clone, Debug)]
pub struct Store {
    uri: String,
    objects: Arc<dyn ObjectStore>,
    prefix: Prefix,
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
    /// Opens the [URI of a location](Location::uri). A bucket's credentials, region and endpoint
    /// come from the environment (`AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_REGION`,
    /// `AWS_ENDPOINT`, `AWS_ALLOW_HTTP`, …). Unlike [`Store::connect`], this sends no request.
    ///
    /// # Errors
    /// Fails if the URI is invalid or the directory does not exist.
    pub fn open(uri: &str, access: Access) -> Result<Store, Error> {
        let location = Location::from_uri(uri)?;
        match location.place() {
            Place::Directory(dir) => Self::open_dir(location.uri(), dir, access),
            Place::Bucket(path) => Self::open_bucket(location.uri(), path),
        }
    }

    fn open_bucket(uri: &str, path: BucketPath<'_>) -> Result<Store, Error> {
        if cfg!(feature = "sim") {
            // The simulation has one bucket, which outlives the simulated processes.
            static OBJECTS: LazyLock<Arc<InMemory>> = LazyLock::new(Arc::default);
            return Ok(Self::in_memory(uri, Arc::clone(&OBJECTS)));
        }
        let misconfigured = |message| Error::Store {
            object: uri.into(),
            problem: Problem { kind: Kind::Misconfigured, message },
        };
        let objects = downpour_store::connect(path, RETRY_TIMEOUT).map_err(misconfigured)?;
        let prefix = Path::parse(path.key).map_err(|error| misconfigured(error.to_string()))?;
        let backend = Backend::Bucket(Arc::clone(&objects) as _);
        Ok(Store { uri: uri.into(), objects, prefix: Prefix::new(prefix), backend })
    }

    fn open_dir(uri: &str, dir: &std::path::Path, access: Access) -> Result<Store, Error> {
        let failed = |problem| Error::Store { object: uri.into(), problem };
        if access == Access::Write {
            fs::create_dir_all(dir).map_err(|error| failed(Problem::of(uri, &error)))?;
        } else if !dir.is_dir() {
            return Err(Error::Missing(uri.into()));
        }
        let files = LocalFileSystem::new_with_prefix(dir)
            .map_err(|error| failed(Problem::of(uri, &error)))?
            .with_fsync(true)
            .with_automatic_cleanup(true);
        let files = Arc::new(files);
        Ok(Store {
            uri: uri.into(),
            objects: Arc::clone(&files) as _,
            prefix: Prefix::default(),
            backend: Backend::Directory(files),
        })
    }

    fn in_memory(uri: &str, objects: Arc<InMemory>) -> Store {
        let backend = Backend::Bucket(Arc::clone(&objects) as _);
        Store { uri: uri.into(), objects, prefix: Prefix::default(), backend }
    }

    /// Returns the store's URI without a trailing slash.
    #[must_use]
    pub fn uri(&self) -> &str {
        &self.uri
    }

    /// Returns how many small requests to make at once. Buckets have a high latency, whereas each
    /// request to a directory takes a thread.
    pub(crate) fn concurrent_lookups(&self) -> usize {
        match self.backend {
            Backend::Directory(_) => 2,
            Backend::Bucket(_) => 32,
        }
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
        let response = self.objects.get(&self.path(object).await?).await.map_err(failed)?;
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
        let found = self.objects.head(&self.path(object).await?).await;
        let bytes = found.map_err(|source| self.map_error(object, source))?.size;
        self.require_size(object, bytes, expected)
    }

    fn require_size(&self, object: &str, bytes: u64, expected: u64) -> Result<(), Error> {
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
        let path = self.path(dir).await?;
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
        let listed = self.objects.list_with_delimiter(Some(&self.path(dir).await?)).await;
        let objects = listed.map_err(|source| self.map_error(dir, source))?.objects;
        Ok(objects
            .iter()
            .filter_map(|one| Some((one.location.filename()?.to_owned(), one.size)))
            .filter(|(name, _)| !name.starts_with(probe::PREFIX))
            .collect())
    }

    /// Deletes an object if it exists, and logs the deletion.
    ///
    /// # Errors
    /// Fails if the store fails. A missing object is not an error.
    pub async fn delete(&self, object: &str) -> Result<(), Error> {
        if self.exists(object).await? {
            self.delete_quietly(object).await?;
            info!(file = %self.full_name(object), "deleted file");
        }
        Ok(())
    }

    pub(crate) async fn delete_quietly(&self, object: &str) -> Result<(), Error> {
        match self.objects.delete(&self.path(object).await?).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(source) => Err(self.map_error(object, source)),
        }
    }

    /// Returns true if the object exists.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn exists(&self, object: &str) -> Result<bool, Error> {
        match self.objects.head(&self.path(object).await?).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(source) => Err(self.map_error(object, source)),
        }
    }

    /// Deletes the files directly in `dir` whose names `is_own` accepts, and the staging files of
    /// such names. Other files and all subdirectories stay. Logs the deletion.
    ///
    /// # Errors
    /// Fails if a store operation fails.
    pub async fn delete_files(
        &self,
        dir: &str,
        is_own: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Result<(), Error> {
        let files = match &self.backend {
            Backend::Directory(files) => {
                let path = files.path_to_filesystem(&self.path(dir).await?);
                let path = path.map_err(|source| self.map_error(dir, source))?;
                self.on_disk(dir, move || delete_local_files(&path, is_own)).await?
            }
            Backend::Bucket(_) => self.delete_objects(dir, is_own).await?,
        };
        if files > 0 {
            info!(directory = %self.full_name(dir), files, "deleted files");
        }
        Ok(())
    }

    /// Returns the number of deleted objects.
    async fn delete_objects(
        &self,
        dir: &str,
        is_own: impl Fn(&str) -> bool,
    ) -> Result<usize, Error> {
        let names = self.list_sizes(dir).await?.into_keys().filter(|name| is_own(name));
        let folder = self.path(dir).await?;
        let paths: Vec<_> = names.map(|name| Ok(folder.clone().join(name))).collect();
        let count = paths.len();
        let mut results = self.objects.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(source) => return Err(self.map_error(dir, source)),
            }
        }
        // With a hierarchical namespace, a folder is listed until it is deleted. That fails if
        // anything is left in it.
        if Provider::of(&self.uri) == Some(Provider::Azure) && !dir.is_empty() {
            _ = self.objects.delete(&folder).await;
        }
        Ok(count)
    }

    /// Returns the path of `object`. Validated names contain no characters with a special meaning
    /// in paths.
    async fn path(&self, object: &str) -> Result<Path, Error> {
        let prefix = self.prefix.get(&*self.objects).await;
        let prefix = prefix.map_err(|source| self.map_error("", source))?.clone();
        Ok(object.split('/').filter(|part| !part.is_empty()).fold(prefix, Path::join))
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
                _ => Error::Store { problem: Problem::of(&object, &error), object },
            })
        })
        .await
    }

    fn map_error(&self, object: &str, source: object_store::Error) -> Error {
        let name = self.full_name(object);
        let problem = Problem::of(&self.uri, &source);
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

/// Implements [`Store::delete_files`] for a directory, and removes it if it is then empty. Returns
/// the number of deleted files. [`LocalFileSystem`] neither lists nor deletes staging files.
fn delete_local_files(dir: &std::path::Path, is_own: impl Fn(&str) -> bool) -> io::Result<usize> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries?,
    };
    let mut count = 0;
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if !name.to_str().map(upload::final_name).is_some_and(&is_own) || entry.path().is_dir() {
            continue;
        }
        match fs::remove_file(entry.path()) {
            Ok(()) => count += 1,
            // Another process deleted or finished the file in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    // This fails if anything is left, which then belongs to the user.
    _ = fs::remove_dir(dir);
    Ok(count)
}
