//! Keeps a worker's failures in a file, for a cluster that dies with its worker
//! (docs/internals/protocol.md 7.20).
//!
//! Such a job returns to a checkpoint from before the failure. The file is in the directory of the
//! job's checkpoints, and always says what the queue would record if the process ended now.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use downpour_core::hash::salt;
use downpour_core::protocol::task_queue::{Attempts, Suspect};
use downpour_proto::v1;

/// The failures of a run's earlier starts. In place of its task's number, each has a key.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// `None` if the checkpoints are not in a directory of this machine.
    directory: Option<PathBuf>,
    /// The start of the names of all workers' files for this run.
    prefix: String,
    name: String,
    file: Option<File>,
    failed: Attempts,
}

impl Journal {
    /// Reads the files of all workers whose loops have ended. The others talk to the queue.
    pub(super) fn open(directory: Option<PathBuf>, job: &str, run: u64, worker: &str) -> Self {
        let prefix = format!("{}{run:016x}-", job_prefix(job));
        let name = format!("{prefix}{:016x}", salt(worker));
        let mut journal = Self { directory, prefix, name, ..Self::default() };
        for path in journal.paths() {
            for suspect in read(&path).unwrap_or_default() {
                journal.failed.add(suspect);
            }
        }
        journal
    }

    /// Forgets the failures of all runs of a job.
    pub(super) fn clear_job(directory: Option<PathBuf>, job: &str) {
        Self { directory, prefix: job_prefix(job), ..Self::default() }.clear();
    }

    fn paths(&self) -> Vec<PathBuf> {
        let entries = self.directory.iter().flat_map(fs::read_dir).flatten().flatten();
        let own =
            entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&self.prefix));
        own.map(|entry| entry.path()).collect()
    }

    pub(super) fn suspects(&self) -> &[Suspect] {
        &self.failed.suspects
    }

    pub(super) fn add(&mut self, suspect: Suspect) {
        self.failed.add(suspect);
    }

    /// Stores the failures so far, and those that `trying` would be. This never waits for a disk,
    /// and an error only costs further attempts.
    pub(super) fn write(&mut self, trying: impl FnOnce() -> Vec<Suspect>) {
        let Some(directory) = &self.directory else { return };
        if self.file.is_none() {
            self.file = File::create(directory.join(&self.name)).ok();
            _ = self.file.as_ref().map(File::try_lock);
        }
        let Some(file) = &self.file else { return };
        let trying = trying();
        let all = Vec::from_iter(self.failed.suspects.iter().chain(&trying).map(v1::Suspect::from));
        let mut line = serde_json::to_vec(&all).unwrap_or_default();
        line.push(b'\n');
        _ = file.write_all_at(&line, 0);
    }

    /// Leaves a file only if something has failed.
    pub(super) fn close(&mut self) {
        if !self.failed.suspects.is_empty() {
            self.write(Vec::new);
            _ = self.file.as_ref().map(File::unlock);
        } else if let Some((_, directory)) = self.file.take().zip(self.directory.as_ref()) {
            _ = fs::remove_file(directory.join(&self.name));
        }
    }

    /// Forgets the failures of all workers.
    pub(super) fn clear(&mut self) {
        self.failed.suspects.clear();
        self.file = None;
        for path in self.paths() {
            _ = fs::remove_file(path);
        }
    }
}

fn job_prefix(job: &str) -> String {
    format!(".attempts-{:016x}-", salt(job))
}

fn read(path: &Path) -> Option<Vec<Suspect>> {
    let file = File::open(path).ok()?;
    // What a running loop is trying has not failed.
    if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        return None;
    }
    let text = io::read_to_string(file).ok()?;
    // The rest is left from a longer list.
    let suspects: Vec<v1::Suspect> = serde_json::from_str(text.lines().next()?).ok()?;
    suspects.into_iter().map(|suspect| suspect.try_into().ok()).collect()
}
