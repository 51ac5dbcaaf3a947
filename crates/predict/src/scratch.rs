//! Temporary directories that do not outlive a killed process for long.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use downpour_checkpoint::store::SCRATCH_PREFIX as PREFIX;
use tempfile::{NamedTempFile, TempDir};
use tracing::info;

/// The file that marks a directory as Downpour's. Its owner holds a lock on it.
const LOCK_FILE: &str = "downpour.lock";

/// A directory that is deleted when this value is dropped. If the process is killed, the next
/// `Scratch` in the same parent directory deletes it.
#[derive(Debug)]
pub struct Scratch {
    /// This is closed first, because NFS cannot remove a directory with an open file.
    _lock: Option<File>,
    directory: TempDir,
}

impl Scratch {
    /// Creates a private directory in `parent`. It contains one file, whose name must not be used.
    ///
    /// # Errors
    /// Fails if `parent` cannot be written.
    pub fn new(parent: &Path) -> io::Result<Self> {
        Self::sweep(parent);
        // It holds copies of models and data, often in a parent that all users share.
        let private = Permissions::from_mode(0o700);
        let directory =
            tempfile::Builder::new().prefix(PREFIX).permissions(private).tempdir_in(parent)?;
        // The file gets its name only once it is locked. Without locks, nothing is ever swept.
        let file = NamedTempFile::new_in(&directory)?;
        let lock = match file.as_file().try_lock() {
            Ok(()) => Some(file.persist(directory.path().join(LOCK_FILE))?),
            Err(_) => None,
        };
        Ok(Self { _lock: lock, directory })
    }

    /// Returns the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Deletes the scratch directories in `parent` whose process has ended.
    pub fn sweep(parent: &Path) {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_abandoned = entry.file_name().to_string_lossy().starts_with(PREFIX)
                && entry.file_type().is_ok_and(|kind| kind.is_dir())
                && File::options()
                    .read(true)
                    .write(true)
                    .open(path.join(LOCK_FILE))
                    .is_ok_and(|lock| lock.try_lock().is_ok());
            if is_abandoned && fs::remove_dir_all(&path).is_ok() {
                info!(directory = %path.display(), "deleted the scratch directory of a dead process");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directories_of_dead_processes_are_swept() {
        let parent = TempDir::new().unwrap();
        let live = Scratch::new(parent.path()).unwrap();
        assert_eq!(live.path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
        let Scratch { _lock: lock, directory } = Scratch::new(parent.path()).unwrap();
        let dead = directory.keep();
        drop(lock);
        let unmarked = parent.path().join(format!("{PREFIX}notes"));
        fs::create_dir(&unmarked).unwrap();
        Scratch::sweep(parent.path());
        assert!(live.path().exists() && unmarked.exists() && !dead.exists());
    }
}
