//! Reads and writes the files of an export, in a directory or a bucket.
//!
//! `features.json` lists the other files and is written last, so an export exists only once it is
//! complete.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use downpour_checkpoint::store::{Access, Location, Store, Stored};
use tempfile::TempDir;

use crate::features::{FEATURES_FILE, Features, FileInfo};
use crate::{Error, Result};

const FEATURES_BYTES_MAX: u64 = 64 << 20;

enum Place {
    Directory(PathBuf),
    Bucket(Store),
}

impl Place {
    fn parse(path: &str) -> Result<Self> {
        let location = Location::parse(path)
            .map_err(|error| Error::model("invalid location", error.to_string()))?;
        match location.directory() {
            Some(directory) => Ok(Self::Directory(directory.into())),
            None => Ok(Self::Bucket(Store::open(location.uri(), Access::Read)?)),
        }
    }
}

/// A file whose reads fail once the function returns true, which aborts its upload.
pub struct Interruptible<F>(pub File, pub F);

impl<F: Fn() -> bool> io::Read for Interruptible<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.1() { Err(io::Error::other("interrupted")) } else { self.0.read(buffer) }
    }
}

/// A reader that adds the bytes it reads to a count, and passes the count to a function.
struct Counted<R, F>(R, u64, F);

impl<R: io::Read, F: Fn(u64)> io::Read for Counted<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1 += count as u64;
        self.2(self.1);
        Ok(count)
    }
}

/// Waits for a request to a bucket. The caller may be inside another runtime.
pub(crate) fn block_on<T: Send>(request: impl Future<Output = T> + Send) -> Result<T> {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = std::thread::scope(|scope| scope.spawn(|| Ok(run()?.block_on(request))).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(Error::io("runtime"))
}

/// An export that is open for reading.
pub(crate) struct Files {
    pub(crate) path: String,
    pub(crate) features: Features,
    place: Place,
}

impl Files {
    pub(crate) fn open(path: &str) -> Result<Self> {
        let (place, name) =
            (Place::parse(path)?, format!("{}/{FEATURES_FILE}", path.trim_end_matches('/')));
        let text = match &place {
            Place::Directory(directory) => match fs::read(directory.join(FEATURES_FILE)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                read => Some(read.map_err(Error::io(&name))?),
            },
            Place::Bucket(store) => {
                let read = async {
                    let store = Store::connect(store.uri(), Access::Read).await?;
                    store.read(FEATURES_FILE, FEATURES_BYTES_MAX).await
                };
                match block_on(read)? {
                    Err(downpour_checkpoint::Error::Missing(_)) => None,
                    read => Some(read?.into()),
                }
            }
        };
        let absent = "not found; pass the location of an export";
        let features = serde_json::from_slice(&text.ok_or_else(|| Error::model(&name, absent))?);
        let features = features.map_err(|error| {
            Error::model(name, format!("{error}; export the model again with this version"))
        })?;
        Ok(Self { path: path.into(), features, place })
    }

    /// Opens an export whose `features.json` has not been written yet.
    pub(crate) fn staged(directory: &Path, features: &Features) -> Self {
        let path = format!("job {:?}", features.job);
        Self { path, features: features.clone(), place: Place::Directory(directory.into()) }
    }

    fn damaged(&self, name: &str, problem: String) -> Error {
        let problem = format!("{problem}; copy or export the model again");
        Error::model(format!("{}/{name}", self.path), problem)
    }

    /// Opens a file and checks its size. A download is also checked against its checksum.
    pub(crate) fn file(&self, name: &str) -> Result<File> {
        if name.contains('/') {
            return Err(self.damaged(name, "the file is outside of the export".into()));
        }
        let expected = self.features.files.get(name);
        match (&self.place, expected) {
            (Place::Directory(directory), _) => {
                let path = directory.join(name);
                let file = File::open(&path).map_err(Error::io(&path))?;
                let size = file.metadata().map_err(Error::io(&path))?.len();
                match expected.map(|it| it.bytes).filter(|&bytes| bytes != size) {
                    Some(bytes) => {
                        Err(self.damaged(name, format!("has {size} bytes, not {bytes}")))
                    }
                    None => Ok(file),
                }
            }
            (Place::Bucket(store), Some(&FileInfo { bytes, crc32 })) => {
                // Connections belong to the runtime that opened them.
                let store = Store::open(store.uri(), Access::Read)?;
                Ok(block_on(store.fetch(name, Stored { bytes, crc32 }))??)
            }
            (Place::Bucket(_), None) => Err(self.damaged(name, "the file has no checksum".into())),
        }
    }

    /// Verifies the checksums of local tables, unless the export is larger than `bytes_max`.
    pub(crate) fn verify_tables(&self, bytes_max: u64) -> Result<()> {
        let Features { files, tables, .. } = &self.features;
        let bytes = files.values().fold(0, |sum: u64, file| sum.saturating_add(file.bytes));
        if bytes > bytes_max || matches!(self.place, Place::Bucket(_)) {
            return Ok(());
        }
        for name in tables.values().map(|table| &table.file) {
            let found = checksum(&self.file(name)?).map_err(Error::io(name))?;
            if files.get(name).is_some_and(|expected| *expected != found) {
                return Err(self.damaged(name, "the checksum does not match".into()));
            }
        }
        Ok(())
    }

    /// Reads a whole file and verifies its checksum.
    pub(crate) fn read(&self, name: &str) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.file(name)?.read_to_end(&mut bytes).map_err(Error::io(name))?;
        match self.features.files.get(name).is_none_or(|it| it.crc32 == crc32fast::hash(&bytes)) {
            true => Ok(bytes),
            false => Err(self.damaged(name, "the checksum does not match".into())),
        }
    }
}

/// Flushes a file to disk, and returns its size and checksum, which it computes unless `known`.
pub(crate) fn seal(path: &Path, known: Option<FileInfo>) -> io::Result<FileInfo> {
    let file = File::open(path)?;
    file.sync_all()?;
    known.map_or_else(|| checksum(&file), Ok)
}

fn checksum(mut file: &File) -> io::Result<FileInfo> {
    let mut buffer = vec![0; 1 << 16];
    let (mut bytes, mut crc32) = (0, crc32fast::Hasher::new());
    while let count @ 1.. = file.read(&mut buffer)? {
        crc32.update(&buffer[..count]);
        bytes += count as u64;
    }
    Ok(FileInfo { bytes, crc32: crc32.finalize() })
}

/// Where an export goes. Files are written to a hidden directory, which is removed on drop.
pub struct Destination {
    place: Place,
    staging: TempDir,
    /// Called with the bytes uploaded to a bucket so far, and their total.
    progress: Arc<dyn Fn(u64, u64) + Send + Sync>,
}

impl Destination {
    /// Checks that `path`, a directory or `s3://bucket/prefix`, is empty or does not exist.
    ///
    /// # Errors
    /// Fails if `path` is in use or cannot be written.
    pub async fn new(path: &str) -> Result<Self> {
        let place = Place::parse(path)?;
        let (is_empty, parent) = match &place {
            Place::Bucket(store) => {
                let store = Store::connect(store.uri(), Access::Write).await?;
                (store.list_sizes("").await?.is_empty(), std::env::temp_dir())
            }
            Place::Directory(directory) => match fs::read_dir(directory) {
                // An existing directory may be a mount point, which a rename cannot replace.
                Ok(mut entries) => (entries.next().is_none(), directory.clone()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    // Missing parents are created last, so that a failed export leaves none.
                    let existing = directory.ancestors().find(|parent| parent.exists());
                    (true, existing.unwrap_or(directory).into())
                }
                Err(error) => return Err(Error::io(path)(error)),
            },
        };
        if !is_empty {
            return Err(Error::model(path, "the directory is not empty; choose a new one"));
        }
        let staging = TempDir::with_prefix_in(".downpour-export-", &parent).map_err(|error| {
            let problem = format!("{}; choose a writable directory", error.kind());
            Error::io(&parent)(io::Error::new(error.kind(), problem))
        })?;
        let destination = Self { place, staging, progress: Arc::new(|_, _| ()) };
        fs::create_dir(destination.staging()).map_err(Error::io(&parent))?;
        Ok(destination)
    }

    /// Makes an upload to a bucket call `progress` with the bytes done and their total.
    #[must_use]
    pub fn with_progress(self, progress: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        Self { progress: Arc::new(progress), ..self }
    }

    /// Returns the empty local directory to write the export to.
    #[must_use]
    pub fn staging(&self) -> PathBuf {
        self.staging.path().join("model")
    }

    /// Makes the staged export visible at the destination, and returns a local directory that holds
    /// it for as long as `self` exists.
    ///
    /// # Errors
    /// Fails if the destination cannot be written, or another export got there first. An upload
    /// also fails once `interrupted` returns true. The files that it has written are then deleted.
    pub async fn publish(
        &self,
        interrupted: impl Fn() -> bool + Clone + Send + 'static,
    ) -> Result<PathBuf> {
        let staged = self.staging();
        let features = Files::open(&staged.to_string_lossy())?.features;
        let names = features.files.keys().map(String::as_str).chain([FEATURES_FILE]);
        match &self.place {
            Place::Bucket(store) => {
                let total = features.files.values().map(|file| file.bytes).sum();
                let progress = Arc::clone(&self.progress);
                let progress = move |done: u64| progress(done.min(total), total);
                upload(store, &staged, names.collect(), interrupted, progress).await?;
                Ok(staged)
            }
            Place::Directory(directory) => {
                let moved = match staged.ancestors().nth(2).is_some_and(|it| same(it, directory)) {
                    true => move_files(&staged, directory, names.collect()),
                    false => fs::create_dir_all(directory.parent().unwrap_or(directory))
                        .and_then(|()| fs::rename(&staged, directory)),
                };
                let sync = |path: &Path| File::open(path)?.sync_all();
                let synced =
                    moved.and_then(|()| sync(directory)).and_then(|()| sync(&directory.join("..")));
                synced.map_err(Error::io(directory))?;
                Ok(directory.clone())
            }
        }
    }
}

fn same(a: &Path, b: &Path) -> bool {
    a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

/// Moves files in order. After a failure, it deletes them, so that the export can be retried.
fn move_files(staged: &Path, directory: &Path, names: Vec<&str>) -> io::Result<()> {
    for (done, name) in names.iter().enumerate() {
        let (from, to, cwd) = (staged.join(name), directory.join(name), rustix::fs::CWD);
        let flags = rustix::fs::RenameFlags::NOREPLACE;
        let moved = match rustix::fs::renameat_with(cwd, &from, cwd, &to, flags) {
            // Some network file systems do not support the flag.
            Err(rustix::io::Errno::INVAL) if to.symlink_metadata().is_ok() => {
                Err(io::ErrorKind::AlreadyExists.into())
            }
            Err(rustix::io::Errno::INVAL) => fs::rename(from, to),
            renamed => renamed.map_err(Into::into),
        };
        if moved.is_err() {
            names[..done].iter().for_each(|name| _ = fs::remove_file(directory.join(name)));
            return moved;
        }
    }
    Ok(())
}

/// Uploads files in order. After a failure, it deletes them, so that the export can be retried.
async fn upload(
    store: &Store,
    directory: &Path,
    names: Vec<&str>,
    interrupted: impl Fn() -> bool + Clone + Send + 'static,
    progress: impl Fn(u64) + Clone + Send + 'static,
) -> Result<()> {
    let mut sent = 0;
    for (done, name) in names.iter().enumerate() {
        let path = directory.join(name);
        let file = File::open(&path).map_err(Error::io(&path))?;
        let bytes = file.metadata().map_err(Error::io(&path))?.len();
        let content = Counted(Interruptible(file, interrupted.clone()), sent, progress.clone());
        sent += bytes;
        if let Err(error) = store.create(name, bytes, content).await {
            // A failed request may have taken effect, but an existing file is someone else's.
            let is_own = !matches!(error, downpour_checkpoint::Error::Exists(_));
            for name in names[..done + usize::from(is_own)].iter().rev() {
                if store.delete(name).await.is_err() && done > 0 {
                    let problem = format!("{error}; delete the files that were already uploaded");
                    return Err(Error::model(store.uri(), problem));
                }
            }
            return Err(error.into());
        }
    }
    Ok(())
}
