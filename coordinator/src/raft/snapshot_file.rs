//! Stores a snapshot's data in its own file: write a temporary file, fsync, rename, then fsync the
//! directory.
//!
//! A record in the log identifies the file and holds its length and checksum.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use raft::eraftpb::{ConfState, Snapshot};

use super::log::Error;

const PREFIX: &str = "snapshot-";

/// The snapshot metadata stored in the log.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, repeated, tag = "3")]
    voters: Vec<u64>,
    #[prost(uint64, tag = "4")]
    bytes: u64,
    #[prost(uint32, tag = "5")]
    crc32: u32,
    /// Members that do not vote yet.
    #[prost(uint64, repeated, tag = "6")]
    learners: Vec<u64>,
}

impl SnapshotRecord {
    fn file_name(&self) -> String {
        format!("{PREFIX}{:020}-{:020}", self.index, self.term)
    }
}

/// Returns true if [`write`] can create a file with this name.
fn is_snapshot_file(name: &str) -> bool {
    let numbers = name.strip_suffix(".tmp").unwrap_or(name).strip_prefix(PREFIX);
    let is_number = |digits: &str| digits.len() == 20 && digits.parse::<u64>().is_ok();
    let numbers = numbers.and_then(|numbers| numbers.split_once('-'));
    numbers.is_some_and(|(index, term)| is_number(index) && is_number(term))
}

/// Writes the snapshot file durably and returns its record.
pub(super) fn write(directory: &Path, snapshot: &Snapshot) -> Result<SnapshotRecord, Error> {
    let metadata = snapshot.get_metadata();
    let record = SnapshotRecord {
        index: metadata.index,
        term: metadata.term,
        voters: metadata.get_conf_state().voters.clone(),
        learners: metadata.get_conf_state().learners.clone(),
        bytes: snapshot.data.len() as u64,
        crc32: crc32fast::hash(&snapshot.data),
    };
    let path = directory.join(record.file_name());
    let temporary = path.with_extension("tmp");
    let written = File::create(&temporary).and_then(|mut file| {
        file.write_all(&snapshot.data)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    });
    written.map_err(|error| Error::disk(format!("cannot write {}", path.display()), error))?;
    sync_directory(directory)?;
    Ok(record)
}

/// Reads and verifies the snapshot file that `record` identifies.
pub(super) fn read(directory: &Path, record: &SnapshotRecord) -> Result<Snapshot, Error> {
    let path = directory.join(record.file_name());
    let name = || format!("snapshot {}", path.display());
    let data =
        fs::read(&path).map_err(|error| Error::disk(format!("cannot read {}", name()), error))?;
    if data.len() as u64 != record.bytes {
        let problem = format!("it has {} bytes, expected {}", data.len(), record.bytes);
        return Err(Error::corrupted(name(), problem));
    }
    if crc32fast::hash(&data) != record.crc32 {
        return Err(Error::corrupted(name(), "checksum mismatch"));
    }
    let mut snapshot = Snapshot::default();
    snapshot.set_data(data.into());
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (record.index, record.term);
    metadata.set_conf_state(ConfState::from((record.voters.clone(), record.learners.clone())));
    Ok(snapshot)
}

/// Removes all snapshot files except `kept`, whose record must already be durable.
pub(super) fn remove_others(directory: &Path, kept: &SnapshotRecord) -> Result<(), Error> {
    let kept = kept.file_name();
    let remove = || -> std::io::Result<()> {
        for file in fs::read_dir(directory)? {
            let file = file?;
            let name = file.file_name();
            if name.to_str().is_some_and(|name| is_snapshot_file(name) && name != kept) {
                fs::remove_file(file.path())?;
                tracing::info!(file = %file.path().display(), "deleted old Raft snapshot");
            }
        }
        Ok(())
    };
    remove().map_err(|error| Error::disk("cannot remove old snapshots", error))
}

/// Makes a directory's entries durable.
pub(super) fn sync_directory(directory: &Path) -> Result<(), Error> {
    let synced = File::open(directory).and_then(|directory| directory.sync_all());
    synced.map_err(|error| Error::disk(format!("cannot sync {}", directory.display()), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_snapshots_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let foreign = directory.path().join("snapshot-before-upgrade.tar");
        fs::write(&foreign, "mine").unwrap();
        let [old, kept] = [1, 2].map(|index| {
            let mut snapshot = Snapshot::default();
            snapshot.mut_metadata().index = index;
            write(directory.path(), &snapshot).unwrap()
        });
        remove_others(directory.path(), &kept).unwrap();
        let exists = |record: &SnapshotRecord| directory.path().join(record.file_name()).exists();
        assert!(foreign.exists() && exists(&kept) && !exists(&old));
    }
}
