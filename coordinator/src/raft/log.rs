//! A member's Raft log: an in-memory image that Raft reads, backed by a [`Disk`] that stores every
//! change before Raft relies on it.
//!
//! The image stays small because the log is compacted and the state is at most megabytes in size.
//! [`super::sled_disk`] is the production disk and [`super::mem_disk`] is for tests and simulation.
//! One contract test suite covers both.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use thiserror::Error;

/// A failure to read or write the log. It is fatal, because a member must not acknowledge data that
/// it may not have.
#[derive(Debug, Error)]
pub enum Error {
    /// An I/O operation failed, or another process has locked the directory.
    #[error("{action}: {problem}")]
    Disk {
        /// The operation that failed.
        action: String,
        /// The underlying error.
        problem: String,
    },
    /// A record on disk is corrupted.
    #[error(
        "{record} is corrupted: {problem}; move this member's data directory away and restart \
         it. It will fetch the log from the other members before it votes. If it is the only \
         member, it starts an empty cluster; use `psctl checkpoint restore` to recover jobs"
    )]
    Corrupted {
        /// The corrupted record.
        record: String,
        /// How the corruption was detected.
        problem: String,
    },
    /// The data directory belongs to another member or cluster.
    #[error(
        "the data directory belongs to {found}, but this process is {expected}; --peers must \
         list the founding members, even if members were added or removed since"
    )]
    IdentityMismatch {
        /// The identity stored in the directory.
        found: Identity,
        /// The identity of this process.
        expected: Identity,
    },
}

impl Error {
    /// Creates an error for an I/O failure during `action`.
    pub fn disk(action: impl Into<String>, problem: impl ToString) -> Error {
        Error::Disk { action: action.into(), problem: problem.to_string() }
    }

    /// Creates an error for a corrupted `record`.
    pub fn corrupted(record: impl Into<String>, problem: impl ToString) -> Error {
        Error::Corrupted { record: record.into(), problem: problem.to_string() }
    }
}

/// The owner of a log. Fixed when the data directory is first used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster name.
    pub cluster: String,
    /// The member ID.
    pub member: u64,
    /// IDs of the founding members in ascending order. They are the voters at the start of the log.
    pub voters: Vec<u64>,
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Identity { cluster, member, voters } = self;
        write!(f, "member {member} of {voters:?} in cluster {cluster:?}")
    }
}

/// The ID of a data directory and whether its member may vote. See [`super::joining`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Admission {
    /// Random ID chosen when the directory is first used. 0 for directories that predate these IDs.
    pub directory_id: u64,
    /// True while the member may be missing votes or entries that it recorded in an earlier
    /// directory.
    pub joining: bool,
}

/// A position in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The entry's index, starting at 1.
    pub index: u64,
    /// The term of the leader that appended the entry.
    pub term: u64,
}

/// The complete contents of a disk.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Image {
    /// The log's owner, or `None` if the disk is unused.
    pub identity: Option<Identity>,
    /// The directory's ID and admission state.
    pub admission: Admission,
    /// Raft's term, vote and commit index.
    pub hard_state: HardState,
    /// The newest snapshot, with its data.
    pub snapshot: Option<Snapshot>,
    /// Position of the entry before the first retained entry.
    pub truncated: Position,
    /// The retained entries, contiguous from `truncated.index + 1`.
    pub entries: VecDeque<Entry>,
}

/// An atomic change to a disk. Removals are applied first.
#[derive(Clone, Debug, Default)]
pub struct Change<'a> {
    /// The log's owner. Set when the directory is first used.
    pub identity: Option<&'a Identity>,
    /// The new admission state, if it changed.
    pub admission: Option<Admission>,
    /// A snapshot that replaces the previous one.
    pub snapshot: Option<&'a Snapshot>,
    /// The new position of the entry before the first retained entry.
    pub truncated: Option<Position>,
    /// Indices of the entries to remove.
    pub removed: Option<RangeInclusive<u64>>,
    /// Entries to write.
    pub entries: &'a [Entry],
    /// The new hard state, if it changed.
    pub hard_state: Option<&'a HardState>,
    /// If true, the change must survive a power loss, because a message depends on it. Otherwise it
    /// may be lost, but is never reordered with a later change.
    pub sync: bool,
}

/// Durable storage for an [`Image`].
pub trait Disk: Send + 'static {
    /// Loads everything that was written, verifying every record.
    ///
    /// # Errors
    /// See [`enum@Error`].
    fn load(&mut self) -> Result<Image, Error>;

    /// Writes one change atomically.
    ///
    /// # Errors
    /// See [`enum@Error`]. After an error, it is unknown whether the change was written.
    fn write(&mut self, change: &Change<'_>) -> Result<(), Error>;
}

/// The Raft log of one member.
#[derive(Debug)]
pub struct Log<D> {
    image: Image,
    /// The group's membership as of the last applied entry.
    members: ConfState,
    /// Total size of the entries in `image`, in bytes.
    bytes: u64,
    disk: D,
}

impl<D: Disk> Log<D> {
    /// Opens the log of `identity`. An unused disk is initialized with that identity and the
    /// admission state `fresh`.
    ///
    /// # Errors
    /// Fails if the disk fails or belongs to another member.
    pub fn open(mut disk: D, identity: &Identity, fresh: Admission) -> Result<Self, Error> {
        let mut image = disk.load()?;
        match &image.identity {
            Some(found) if found == identity => {}
            Some(found) => {
                let found = found.clone();
                let expected = identity.clone();
                return Err(Error::IdentityMismatch { found, expected });
            }
            None => {
                let identity = Some(identity);
                let admission = Some(fresh);
                disk.write(&Change { identity, admission, sync: true, ..Change::default() })?;
                (image.identity, image.admission) = (identity.cloned(), fresh);
            }
        }
        // The commit index is written without a sync, so it may lag behind the snapshot's index.
        let snapshot_index = image.snapshot.as_ref().map_or(0, |one| one.get_metadata().index);
        image.hard_state.commit = image.hard_state.commit.max(snapshot_index);
        let bytes = image.entries.iter().map(entry_bytes).sum();
        let members = members(&image);
        Ok(Log { image, members, bytes, disk })
    }

    /// Records an applied membership change for the next snapshot.
    pub fn set_members(&mut self, members: ConfState) {
        self.members = members;
    }

    /// Writes the entries and hard state of a `Ready`, durably if `sync` is true. The entries
    /// replace the log from the first one's index onward.
    ///
    /// # Errors
    /// Fails if the disk fails.
    pub fn persist(
        &mut self,
        entries: &[Entry],
        hard_state: Option<&HardState>,
        sync: bool,
    ) -> Result<(), Error> {
        let mut removed = None;
        if let Some(first) = entries.first() {
            assert!(
                first.index > self.image.truncated.index,
                "raft must not overwrite a compacted entry"
            );
            assert!(first.index <= self.last() + 1, "raft must not leave a gap in its log");
            let kept = entries[entries.len() - 1].index + 1;
            removed = (kept <= self.last()).then(|| kept..=self.last());
        }
        self.disk.write(&Change { removed, entries, hard_state, sync, ..Change::default() })?;
        if let Some(first) = entries.first() {
            self.truncate_from(first.index);
            self.bytes += entries.iter().map(entry_bytes).sum::<u64>();
            self.image.entries.extend(entries.iter().cloned());
        }
        if let Some(hard_state) = hard_state {
            self.image.hard_state = hard_state.clone();
        }
        Ok(())
    }

    /// Replaces the entire log with the leader's snapshot.
    ///
    /// # Errors
    /// Fails if the disk fails.
    pub fn install(
        &mut self,
        snapshot: &Snapshot,
        hard_state: Option<&HardState>,
    ) -> Result<(), Error> {
        let position = position(snapshot);
        let first = self.image.truncated.index + 1;
        let removed = (first <= self.last()).then(|| first..=self.last());
        let mut hard_state = hard_state.unwrap_or(&self.image.hard_state).clone();
        hard_state.commit = hard_state.commit.max(position.index);
        self.disk.write(&Change {
            snapshot: Some(snapshot),
            truncated: Some(position),
            removed,
            hard_state: Some(&hard_state),
            sync: true,
            ..Change::default()
        })?;
        self.image.entries.clear();
        self.bytes = 0;
        self.image.snapshot = Some(snapshot.clone());
        self.image.truncated = position;
        self.image.hard_state = hard_state;
        self.members = members(&self.image);
        Ok(())
    }

    /// Stores a snapshot of the state at the applied `index` and discards older entries, except the
    /// last `keep`.
    ///
    /// # Errors
    /// Fails if the disk fails.
    pub fn compact(&mut self, index: u64, data: Vec<u8>, keep: u64) -> Result<(), Error> {
        let term = self.term_of(index).expect("an applied entry is in the log");
        let mut snapshot = Snapshot::default();
        snapshot.set_data(data.into());
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (index, term);
        metadata.set_conf_state(self.members.clone());
        let first = self.image.truncated.index + 1;
        let until = index.saturating_sub(keep);
        let truncated = (first <= until).then(|| Position {
            index: until,
            term: self
                .term_of(until)
                .expect("the index is between the first entry and an applied entry"),
        });
        self.disk.write(&Change {
            snapshot: Some(&snapshot),
            truncated,
            removed: truncated.map(|position| first..=position.index),
            sync: true,
            ..Change::default()
        })?;
        if let Some(position) = truncated {
            let discarded = self.image.entries.drain(..(position.index + 1 - first) as usize);
            self.bytes -= discarded.map(|entry| entry_bytes(&entry)).sum::<u64>();
            self.image.truncated = position;
        }
        self.image.snapshot = Some(snapshot);
        Ok(())
    }

    /// Durably records that the member has caught up and may vote. `hard_state` prevents it from
    /// voting twice in the current term.
    ///
    /// # Errors
    /// Fails if the disk fails.
    pub fn admit(&mut self, hard_state: HardState) -> Result<(), Error> {
        let admission = Admission { joining: false, ..self.image.admission };
        self.disk.write(&Change {
            admission: Some(admission),
            hard_state: Some(&hard_state),
            sync: true,
            ..Change::default()
        })?;
        (self.image.admission, self.image.hard_state) = (admission, hard_state);
        Ok(())
    }

    /// Records a commit index that arrived outside a `Ready`. The write is not synced, because Raft
    /// can learn the index again.
    ///
    /// # Errors
    /// Fails if the disk fails.
    pub fn set_commit(&mut self, commit: u64) -> Result<(), Error> {
        let hard_state = HardState { commit, ..self.image.hard_state.clone() };
        self.persist(&[], Some(&hard_state), false)
    }

    /// Returns the in-memory image of the log.
    #[must_use]
    pub fn image(&self) -> &Image {
        &self.image
    }

    /// Returns the index of the newest snapshot, or 0 if there is none.
    #[must_use]
    pub fn snapshot_index(&self) -> u64 {
        self.image.snapshot.as_ref().map_or(0, |snapshot| snapshot.get_metadata().index)
    }

    /// Returns the total size of the retained entries, in bytes.
    #[must_use]
    pub fn entries_bytes(&self) -> u64 {
        self.bytes
    }

    fn last(&self) -> u64 {
        self.image.truncated.index + self.image.entries.len() as u64
    }

    fn entry(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.image.truncated.index + 1)?;
        self.image.entries.get(at as usize)
    }

    fn term_of(&self, index: u64) -> Option<u64> {
        let Position { index: truncated, term } = self.image.truncated;
        if index == truncated { Some(term) } else { self.entry(index).map(|entry| entry.term) }
    }

    fn truncate_from(&mut self, index: u64) {
        let kept = (index - self.image.truncated.index - 1) as usize;
        let discarded = self.image.entries.drain(kept..);
        self.bytes -= discarded.map(|entry| entry_bytes(&entry)).sum::<u64>();
    }
}

/// Returns the initial membership of `image`: the snapshot's if there is one, otherwise the
/// founders.
fn members(image: &Image) -> ConfState {
    let snapshot = image.snapshot.as_ref().map(|snapshot| snapshot.get_metadata().get_conf_state());
    match snapshot.filter(|members| !members.voters.is_empty()) {
        Some(members) => members.clone(),
        None => {
            let voters = image.identity.as_ref().map(|identity| identity.voters.clone());
            ConfState::from((voters.unwrap_or_default(), Vec::new()))
        }
    }
}

fn entry_bytes(entry: &Entry) -> u64 {
    u64::from(entry.compute_size())
}

/// Returns the index and term of a snapshot.
#[must_use]
pub fn position(snapshot: &Snapshot) -> Position {
    let metadata = snapshot.get_metadata();
    Position { index: metadata.index, term: metadata.term }
}

impl<D: Disk> Storage for Log<D> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.image.hard_state.clone(), members(&self.image)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.image.truncated.index {
            return Err(StorageError::Compacted.into());
        }
        assert!(high <= self.last() + 1, "raft must not read past the end of its log");
        let first = (low - self.image.truncated.index - 1) as usize;
        let wanted = self.image.entries.range(first..first + (high - low) as usize);
        let mut entries = wanted.cloned().collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.image.truncated.index {
            return Err(StorageError::Compacted.into());
        }
        self.term_of(index).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.image.truncated.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        match &self.image.snapshot {
            Some(snapshot) if snapshot.get_metadata().index >= request_index => {
                Ok(snapshot.clone())
            }
            _ => Err(StorageError::SnapshotTemporarilyUnavailable.into()),
        }
    }
}
