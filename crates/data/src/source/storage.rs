//! Lists and reads files on local disks and in object stores.
//!
//! A path is a string: a local path, or a URL such as `s3://bucket/key` whose key is not escaped.

use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::SystemTime;

use bytes::Bytes;
use downpour_features::{Error, Result};
use downpour_store::BucketPath;

use crate::source::bucket::{Buckets, Remote};

/// How far a [`Cursor`] downloads ahead of its position, in bytes.
pub(crate) const READ_AHEAD: u64 = 8 << 20;
/// Number of files or folders that are examined at once. Object stores are limited by latency.
const THREADS: usize = 16;

/// A file as it was when it was listed.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Object {
    pub(crate) path: String,
    pub(crate) size: u64,
    /// The modification time, which also detects a change of a local file.
    pub(crate) modified: Option<SystemTime>,
    /// The entity tag of a file in a bucket, to detect a change.
    pub(crate) e_tag: Option<String>,
    /// The contents of a [`Frame`](crate::Frame).
    pub(crate) frame: Option<Bytes>,
}

impl Object {
    pub(crate) fn of_frame(name: &str, bytes: Bytes) -> Self {
        Self { path: name.into(), size: bytes.len() as u64, frame: Some(bytes), ..Self::default() }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Entry {
    File(Object),
    Folder(String),
    /// A broken link, a pipe or a device.
    Special(String),
}

impl Entry {
    pub(crate) fn path(&self) -> &str {
        match self {
            Self::File(Object { path, .. }) | Self::Folder(path) | Self::Special(path) => path,
        }
    }

    fn local(path: String) -> Self {
        match fs::metadata(&path) {
            Ok(found) if found.is_dir() => Self::Folder(path),
            Ok(found) if found.is_file() => {
                let size = found.len();
                let modified = found.modified().ok();
                Self::File(Object { path, size, modified, ..Object::default() })
            }
            _ => Self::Special(path),
        }
    }
}

/// Returns the last component of a path.
pub(crate) fn file_name(path: &str) -> &str {
    path.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
}

/// Appends `name` to `folder`. The empty folder is the working directory.
pub(crate) fn join(folder: &str, name: &str) -> String {
    let separator = if folder.is_empty() || folder.ends_with('/') { "" } else { "/" };
    format!("{folder}{separator}{name}")
}

/// Returns the folder that contains `path`, or `None` for the root of a disk or bucket.
pub(crate) fn parent(path: &str) -> Option<&str> {
    let path = path.trim_end_matches('/');
    match (BucketPath::split(path), path.rsplit_once('/')) {
        (Some(BucketPath { key: "", .. }), _) => None,
        (_, Some(("", _))) => Some("/"),
        (_, Some((parent, _))) => Some(parent),
        (_, None) => (!path.is_empty()).then_some(""),
    }
}

/// Returns the one path under which a file or folder is known, with links resolved.
pub(crate) fn canonical(path: &str) -> String {
    if BucketPath::split(path).is_some() {
        return path.trim_end_matches('/').into();
    }
    let real = fs::canonicalize(if path.is_empty() { "." } else { path });
    real.ok()
        .and_then(|real| real.into_os_string().into_string().ok())
        .unwrap_or_else(|| path.into())
}

/// Access to all locations. Clones share their connections and their download cache.
#[derive(Clone, Default)]
pub(crate) struct Storage {
    pub(crate) buckets: Arc<Buckets>,
}

impl Storage {
    /// Returns what is at `path`, if anything.
    pub(crate) fn find(&self, path: &str) -> Result<Option<Entry>> {
        if BucketPath::split(path).is_some() {
            return self.buckets.find(path);
        }
        match fs::symlink_metadata(path) {
            Ok(_) => Ok(Some(Entry::local(path.into()))),
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(Error::file(path, error)),
        }
    }

    /// Returns the entries of a folder, sorted by name. A folder that does not exist has none.
    pub(crate) fn list(&self, folder: &str) -> Result<Vec<Entry>> {
        let mut entries = match BucketPath::split(folder) {
            Some(_) => self.buckets.list(folder)?,
            None => list_local(folder).map_err(|error| Error::file(folder, error))?,
        };
        entries.sort_by(|a, b| a.path().cmp(b.path()));
        Ok(entries)
    }

    /// Opens a file. Reads fail if it has changed since it was listed.
    pub(crate) fn open(&self, object: &Object) -> Result<Handle> {
        if let Some(bytes) = &object.frame {
            return Ok(Handle::Memory(bytes.clone()));
        }
        if BucketPath::split(&object.path).is_some() {
            return Ok(Handle::Remote(Arc::new(self.buckets.open(object)?)));
        }
        let failed = |error| Error::file(&object.path, error);
        let file = File::open(&object.path).map_err(failed)?;
        let now = file.metadata().map_err(failed)?;
        let touched = object.modified.is_some_and(|then| now.modified().ok() != Some(then));
        if touched || now.len() != object.size {
            return Err(Error::file(&object.path, CHANGED));
        }
        Ok(Handle::Local(Arc::new(file), object.size))
    }

    /// Returns the CRC-32 of these ranges of a file, which may reach beyond its end.
    pub(crate) fn checksum(
        &self,
        object: &Object,
        ranges: impl Iterator<Item = Range<u64>>,
    ) -> Result<u32> {
        let handle = self.open(object)?;
        let mut sum = crc32fast::Hasher::new();
        for Range { start, end } in ranges {
            let bytes = handle.read(start..end.min(object.size));
            sum.update(&bytes.map_err(|error| Error::file(&object.path, error))?);
        }
        Ok(sum.finalize())
    }

    /// Opens the file at `path` without a listing.
    pub(crate) fn open_path(&self, path: &str) -> Result<Handle> {
        match self.find(path)? {
            Some(Entry::File(object)) => self.open(&object),
            _ => Err(Error::file(path, "no such file")),
        }
    }
}

pub(crate) const CHANGED: &str =
    "the file changed while it was in use; wait until its writer has finished, and start again";

fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidFilename)
}

fn list_local(folder: &str) -> io::Result<Vec<Entry>> {
    let entries = match fs::read_dir(if folder.is_empty() { "." } else { folder }) {
        Err(error) if is_absent(&error) => return Ok(Vec::new()),
        entries => entries?,
    };
    let entry = |entry: io::Result<fs::DirEntry>| {
        Ok(match entry?.file_name().into_string() {
            Ok(name) => Entry::local(join(folder, &name)),
            Err(name) => Entry::Special(join(folder, &name.to_string_lossy())),
        })
    };
    entries.map(entry).collect()
}

/// An open file.
#[derive(Clone)]
pub(crate) enum Handle {
    Local(Arc<File>, u64),
    Remote(Arc<Remote>),
    Memory(Bytes),
}

impl Handle {
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Local(_, size) => *size,
            Self::Remote(remote) => remote.object.size,
            Self::Memory(bytes) => bytes.len() as u64,
        }
    }

    /// Starts to download `range` in the background, if the file is in a bucket.
    pub(crate) fn prefetch(&self, range: Range<u64>) {
        if let Self::Remote(remote) = self {
            remote.prefetch(range);
        }
    }

    /// Reads exactly the bytes of `range`.
    pub(crate) fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        if range.start > range.end || range.end > self.size() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.cursor(range).read_exact(&mut bytes)?;
        Ok(bytes.into())
    }

    /// Returns a reader that starts at `range.start`. It prefetches only up to `range.end`, but can
    /// read to the end of the file.
    pub(crate) fn cursor(&self, range: Range<u64>) -> Cursor {
        let position = Arc::new(range.start.into());
        Cursor { handle: self.clone(), position, ahead: range }
    }
}

/// A sequential reader of a file.
pub(crate) struct Cursor {
    handle: Handle,
    /// The offset of the next byte. It can be observed while a decompressor owns the cursor.
    pub(crate) position: Arc<AtomicU64>,
    /// The bytes that have yet to be prefetched.
    ahead: Range<u64>,
}

impl Read for Cursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let position = self.position.load(Ordering::Relaxed);
        if !self.ahead.is_empty() && self.ahead.start < position + READ_AHEAD / 2 {
            let end = self.ahead.end.min(position + READ_AHEAD);
            self.handle.prefetch(self.ahead.start..end);
            self.ahead.start = end;
        }
        let count = match &self.handle {
            Handle::Local(file, _) => file.read_at(buffer, position)?,
            Handle::Remote(remote) => remote.read_at(buffer, position)?,
            Handle::Memory(bytes) => {
                bytes.get(position as usize..).unwrap_or_default().read(buffer)?
            }
        };
        self.position.store(position + count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

/// Applies `work` to all items on several threads. Returns the results in order, or the error of
/// the first item that fails.
pub(crate) fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    if items.len() < 2 {
        return items.iter().map(work).collect();
    }
    let next = AtomicUsize::new(0);
    let worker = || {
        let claim = || Some(next.fetch_add(1, Ordering::Relaxed)).filter(|&i| i < items.len());
        let run =
            |i| (i, work(&items[i]).inspect_err(|_| next.store(items.len(), Ordering::Relaxed)));
        std::iter::from_fn(claim).map(run).collect::<Vec<_>>()
    };
    let mut results: Vec<_> = std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..THREADS.min(items.len())).map(|_| scope.spawn(worker)));
        let joined = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
        joined
            .flat_map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
