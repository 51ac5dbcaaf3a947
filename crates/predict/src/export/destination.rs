//! Publishes the files of an export, in a directory or a bucket.
//!
//! `features.json` lists the other files and is written last, so an export exists only once it is
//! complete.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use downpour_checkpoint::export::{DENSE_FILE, IMPORTED_FILE};
use downpour_checkpoint::store::{Access, Location, Store};
use downpour_model::export::{Export, FEATURES_FILE};

use super::parts::ROWS_PREFIX;
use super::sharing::{PART_PREFIX, PLAN_PREFIX};
use super::{ONNX_FILE, PROFILE_FILE};
use crate::onnx::DATA_FILE;
use crate::{Error, Result, Scratch};

/// The prefix of the object that names the files of an upload in progress. It lets a retry replace
/// what a killed process left, and nothing else.
const UPLOAD_PREFIX: &str = ".downpour-upload-";
const UPLOAD_LIST_BYTES_MAX: u64 = 16 << 20;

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

/// Returns those of `names` that an export in parts may have left before it was complete.
fn unfinished(names: &[String]) -> Vec<&String> {
    let has_plan = names.iter().any(|name| name.starts_with(PLAN_PREFIX));
    let is_own = |name: &str| {
        [PLAN_PREFIX, PART_PREFIX, ROWS_PREFIX].iter().any(|prefix| name.starts_with(prefix))
            || [DENSE_FILE, IMPORTED_FILE, ONNX_FILE, DATA_FILE, PROFILE_FILE].contains(&name)
    };
    names.iter().filter(|name| has_plan && is_own(name)).collect()
}

fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect()
}

pub(super) fn overtaken(uri: &str) -> Error {
    Error::model(uri, "another export has taken it; choose a new one")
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

/// Where an export goes. Files are written to a hidden directory, which is removed on drop.
pub struct Destination {
    place: Place,
    staging: Scratch,
    /// Called with the bytes uploaded to a bucket so far, and their total.
    progress: Arc<dyn Fn(u64, u64) + Send + Sync>,
}

impl Destination {
    /// Checks that `path`, a directory or `s3://bucket/prefix`, is empty or does not exist. It may
    /// also have the parts of an unfinished export.
    ///
    /// # Errors
    /// Fails if `path` is in use or cannot be written.
    pub async fn new(path: &str) -> Result<Self> {
        let place = Place::parse(path)?;
        let (is_empty, parent) = match &place {
            Place::Bucket(store) => {
                let store = Store::connect(store.uri(), Access::Write).await?;
                (leftovers(&store).await?.is_some(), std::env::temp_dir())
            }
            Place::Directory(directory) => match Self::is_free(directory) {
                // An existing directory may be a mount point, which a rename cannot replace.
                Ok(is_free) => (is_free, directory.clone()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    // Missing parents are created last, so that a failed export leaves none.
                    let existing = directory.ancestors().find(|parent| parent.exists());
                    (true, existing.unwrap_or(directory).into())
                }
                Err(error) => return Err(Error::io(path)(error)),
            },
        };
        if !is_empty {
            let problem = "the directory is not empty; choose a new one. Of several workers, only \
                           the chief should export";
            return Err(Error::model(path, problem));
        }
        let staging = Scratch::new(&parent).map_err(|error| {
            let problem = format!("{}; choose a writable directory", error.kind());
            Error::io(&parent)(io::Error::new(error.kind(), problem))
        })?;
        let destination = Self { place, staging, progress: Arc::new(|_, _| ()) };
        fs::create_dir(destination.staging()).map_err(Error::io(&parent))?;
        Ok(destination)
    }

    /// Returns true if a directory is empty, or has only an unfinished export.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn is_free(directory: &Path) -> io::Result<bool> {
        Scratch::sweep(directory);
        names_in(directory).map(|names| unfinished(&names).len() == names.len())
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

    /// Opens the destination itself, to which the parts of a large model are written directly.
    pub(super) fn store(&self) -> Result<Store> {
        match &self.place {
            Place::Bucket(store) => Ok(store.clone()),
            Place::Directory(directory) => {
                let location = Location::parse(&directory.to_string_lossy());
                let location = location.map_err(downpour_checkpoint::Error::from)?;
                Ok(Store::open(location.uri(), Access::Write)?)
            }
        }
    }

    async fn names(&self) -> Result<Vec<String>> {
        match &self.place {
            Place::Bucket(store) => Ok(store.list_sizes("").await?.into_keys().collect()),
            Place::Directory(directory) if !directory.exists() => Ok(Vec::new()),
            Place::Directory(directory) => names_in(directory).map_err(Error::io(directory)),
        }
    }

    /// Deletes the files of unfinished exports in parts, except those that `keep` accepts. Fails if
    /// an export is complete, unless that is kept too.
    pub(super) async fn remove_unfinished(&self, keep: impl Fn(&str) -> bool) -> Result<()> {
        let names = self.names().await?;
        let mut surplus = unfinished(&names);
        if !surplus.is_empty() && names.iter().any(|name| name == FEATURES_FILE && !keep(name)) {
            return Err(overtaken(self.store()?.uri()));
        }
        surplus.retain(|name| !keep(name));
        // Only a plan shows that the other files are Downpour's.
        surplus.sort_by_key(|name| name.starts_with(PLAN_PREFIX));
        for name in surplus {
            match &self.place {
                Place::Bucket(store) => store.delete(name).await?,
                // An assisting process may have renamed the file.
                Place::Directory(directory) => _ = fs::remove_file(directory.join(name)),
            }
        }
        Ok(())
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
        let export = Export::open(&staged.to_string_lossy())?;
        let features = export.features();
        let names = features.files.keys().map(String::as_str).chain([FEATURES_FILE]);
        let (names, in_place): (Vec<_>, Vec<_>) =
            names.partition(|name| staged.join(name).exists());
        if in_place.is_empty() {
            self.remove_unfinished(|_| false).await?;
        } else {
            let present = BTreeSet::from_iter(self.names().await?);
            if !in_place.iter().all(|&name| present.contains(name)) {
                return Err(overtaken(self.store()?.uri()));
            }
        }
        let local = match &self.place {
            Place::Bucket(store) => {
                let total =
                    names.iter().filter_map(|&name| Some(features.files.get(name)?.bytes)).sum();
                let progress = Arc::clone(&self.progress);
                let progress = move |done: u64| progress(done.min(total), total);
                upload(store, &staged, names, interrupted, progress).await?;
                staged
            }
            Place::Directory(directory) => {
                let is_inside =
                    staged.ancestors().nth(2).is_some_and(|parent| same(parent, directory));
                let moved = if is_inside || !in_place.is_empty() {
                    move_files(&staged, directory, names)
                } else {
                    fs::create_dir_all(directory.parent().unwrap_or(directory))
                        .and_then(|()| fs::rename(&staged, directory))
                };
                let sync = |path: &Path| File::open(path)?.sync_all();
                let synced =
                    moved.and_then(|()| sync(directory)).and_then(|()| sync(&directory.join("..")));
                synced.map_err(Error::io(directory))?;
                directory.clone()
            }
        };
        if !in_place.is_empty() {
            let is_listed = |name: &str| name == FEATURES_FILE || features.files.contains_key(name);
            // The export is complete, and markers that remain do no harm.
            _ = self.remove_unfinished(is_listed).await;
        }
        Ok(local)
    }
}

fn same(a: &Path, b: &Path) -> bool {
    a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

/// Moves files in order. After a failure, it deletes them, so that the export can be retried.
fn move_files(staged: &Path, directory: &Path, names: Vec<&str>) -> io::Result<()> {
    for (done, name) in names.iter().enumerate() {
        let moved =
            downpour_checkpoint::store::rename_new(&staged.join(name), &directory.join(name));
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
    let overtaken = || overtaken(store.uri());
    let old = leftovers(store).await?.ok_or_else(overtaken)?;
    // The new list covers the old files too, in case this process is killed while it deletes them.
    let list = format!("{UPLOAD_PREFIX}{:016x}", RandomState::new().hash_one(()));
    let text = format!("{}\n{}", old.join("\n"), names.join("\n"));
    store.create(&list, text.len() as u64, io::Cursor::new(text)).await?;
    for name in &old {
        // An upload that was still running may have completed before it lost its list.
        if store.exists(FEATURES_FILE).await? {
            store.delete(&list).await?;
            return Err(overtaken());
        }
        store.delete(name).await?;
    }
    let mut sent = 0;
    for (done, name) in names.iter().enumerate() {
        if !store.exists(&list).await? {
            return Err(overtaken());
        }
        let path = directory.join(name);
        let file = File::open(&path).map_err(Error::io(&path))?;
        let bytes = file.metadata().map_err(Error::io(&path))?.len();
        let content = Counted(Interruptible(file, interrupted.clone()), sent, progress.clone());
        sent += bytes;
        if let Err(error) = store.create(name, bytes, content).await {
            // A failed request may have taken effect, but an existing file is someone else's.
            let is_own = !matches!(error, downpour_checkpoint::Error::Exists(_));
            // If this fails too, the list remains and the next attempt deletes the files.
            _ = withdraw(store, &list, &names[..done + usize::from(is_own)]).await;
            return Err(error.into());
        }
    }
    if !store.exists(&list).await? {
        return Err(overtaken());
    }
    // The export is complete, and a list that remains does no harm.
    _ = store.delete(&list).await;
    Ok(())
}

/// Deletes the files of a failed upload, unless another export has taken its place.
async fn withdraw(store: &Store, list: &str, names: &[&str]) -> Result<()> {
    if store.exists(list).await? {
        for name in names.iter().rev().chain([&list]) {
            store.delete(name).await?;
        }
    }
    Ok(())
}

/// Returns the objects of unfinished uploads, with their lists first. Returns `None` if the store
/// holds anything else.
async fn leftovers(store: &Store) -> Result<Option<Vec<String>>> {
    let mut names = Vec::from_iter(store.list_sizes("").await?.into_keys());
    let of_parts = BTreeSet::from_iter(unfinished(&names).into_iter().cloned());
    names.retain(|name| !of_parts.contains(name));
    let (lists, files): (Vec<_>, Vec<_>) =
        names.into_iter().partition(|name| name.starts_with(UPLOAD_PREFIX));
    let mut listed = BTreeSet::new();
    for list in &lists {
        let text = store.read(list, UPLOAD_LIST_BYTES_MAX).await?;
        listed.extend(String::from_utf8_lossy(&text).lines().map(str::to_owned));
    }
    let is_unfinished = files.iter().all(|file| file != FEATURES_FILE && listed.contains(file));
    Ok(is_unfinished.then(|| [lists, files].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn upload_replaces_only_what_a_killed_one_left() {
        let staged = tempfile::tempdir().unwrap();
        let bucket = tempfile::tempdir().unwrap();
        let location = Location::parse(bucket.path().to_str().unwrap()).unwrap();
        let store = Store::open(location.uri(), Access::Write).unwrap();
        let names = [FEATURES_FILE, "rows"];
        names.iter().for_each(|name| fs::write(staged.path().join(name), "new").unwrap());
        for name in [&format!("{UPLOAD_PREFIX}0"), "rows", "notes"] {
            fs::write(bucket.path().join(name), "rows").unwrap();
        }
        let retry = async || upload(&store, staged.path(), names.into(), || false, |_| ()).await;
        retry().await.expect_err("the user's file is there");
        fs::remove_file(bucket.path().join("notes")).unwrap();
        retry().await.unwrap();
        assert_eq!(store.list_sizes("").await.unwrap(), names.map(|name| (name.into(), 3)).into());
        retry().await.expect_err("a complete export is there");
    }
}
