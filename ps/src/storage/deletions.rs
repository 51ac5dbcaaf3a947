//! Remembers the keys of recent deletions, so that a gradient from before one cannot bring its rows
//! back (docs/internals/protocol.md 2.23).
//!
//! Time is a [revision](ClosedSessions::revision) of the job's closed sessions. A deletion ends
//! with its session, and a step that began at an earlier revision may have read the deleted rows.

use std::collections::VecDeque;

use bytes::Bytes;
use downpour_core::id::{Lsn, SessionId, VariableId};
use downpour_core::protocol::dedup::ClosedSessions;
use downpour_proto::convert::validate::lookup_keys;
use downpour_proto::tensor::Keys;
use downpour_proto::{Invalid, v1};

/// The time for which the keys are kept. It is far longer than a step, and they are personal data.
const REMEMBERED_SECONDS: u64 = 60 * 60;
/// The most memory that the keys of one shard take.
const BYTES_MAX: usize = 32 << 20;
/// What a deletion counts for besides its keys. This also limits their number, which a push from
/// before the latest one has to visit.
const ENTRY_BYTES: usize = 1 << 10;

/// The recent deletions of one shard. They are part of the replicated state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Deletions {
    /// Oldest first.
    recent: VecDeque<v1::Deletion>,
    /// All forgotten deletions had ended at this revision.
    horizon: u64,
    /// All deletions have ended at this revision.
    ended: u64,
    bytes: usize,
}

/// Checks a deletion from a client or from another server.
pub(crate) fn validate(deletion: &v1::Deletion) -> Result<(), Invalid> {
    if deletion.session == 0 {
        return Err(Invalid::new("deletion.session", "is missing"));
    }
    lookup_keys("deletion.keys", &deletion.keys).map(drop)
}

fn cost(keys: &[u8]) -> usize {
    ENTRY_BYTES + keys.len()
}

fn end_of(deletion: &v1::Deletion) -> u64 {
    if deletion.ended == 0 { u64::MAX } else { deletion.ended }
}

impl Deletions {
    pub(crate) fn is_empty(&self) -> bool {
        self.recent.is_empty()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    pub(crate) fn has_room_for(&self, keys: &[u8]) -> bool {
        self.bytes + cost(keys) <= BYTES_MAX
    }

    /// Returns the number of rows that the same request has found before, if it has been applied.
    pub(crate) fn rows_found_by(&self, request: &v1::Deletion) -> Option<u64> {
        let is_same = |known: &&v1::Deletion| {
            (known.session, known.variable, &known.keys)
                == (request.session, request.variable, &request.keys)
        };
        self.recent.iter().rfind(is_same).map(|known| known.rows)
    }

    /// Adds the newest deletion. Its keys are copied, because they would keep their message alive.
    pub(crate) fn add(&mut self, deletion: v1::Deletion) {
        self.bytes += cost(&deletion.keys);
        self.ended = self.ended.max(end_of(&deletion));
        let keys = Bytes::copy_from_slice(&deletion.keys);
        self.recent.push_back(v1::Deletion { keys, ..deletion });
    }

    /// Ends the deletions whose sessions are closed.
    pub(crate) fn close(&mut self, closed: &ClosedSessions) {
        if self.ended < u64::MAX {
            return;
        }
        for deletion in &mut self.recent {
            if deletion.ended == 0 && closed.contains(SessionId(deletion.session)) {
                deletion.ended = closed.revision();
            }
        }
        self.ended = self.recent.iter().map(end_of).fold(self.horizon, u64::max);
    }

    /// Returns how many of the oldest deletions should be forgotten at the Unix time `seconds`, and
    /// to make room for `keys`.
    pub(crate) fn expired(&self, seconds: u64, keys: &[u8]) -> u64 {
        let mut bytes = self.bytes + cost(keys);
        let is_due = |deletion: &&v1::Deletion| {
            let is_old = seconds.saturating_sub(deletion.seconds) >= REMEMBERED_SECONDS;
            let is_excess = bytes > BYTES_MAX;
            bytes -= cost(&deletion.keys);
            deletion.ended != 0 && (is_old || is_excess)
        };
        self.recent.iter().take_while(is_due).count() as u64
    }

    /// Forgets the oldest deletions, and returns the table and the LSN of each. Returns `None`, and
    /// changes nothing, unless that many have ended.
    pub(crate) fn forget(&mut self, count: u64) -> Option<Vec<(VariableId, Lsn)>> {
        let ended = self.recent.iter().take_while(|deletion| deletion.ended != 0).count();
        let count = usize::try_from(count).ok().filter(|&count| count <= ended)?;
        let forget = |deletion: v1::Deletion| {
            self.bytes -= cost(&deletion.keys);
            self.horizon = self.horizon.max(deletion.ended);
            (VariableId(deletion.variable), Lsn(deletion.lsn))
        };
        Some(self.recent.drain(..count).map(forget).collect())
    }

    /// Notes that deletions which this value lacks may have ended as late as `revision`.
    pub(crate) fn raise_horizon(&mut self, revision: u64) {
        self.horizon = self.horizon.max(revision);
        self.ended = self.ended.max(revision);
    }

    /// Returns true if a step that `began` at this revision may be older than any deletion.
    #[inline]
    pub(crate) fn may_follow(&self, began: u64) -> bool {
        began < self.ended
    }

    /// Returns true if it may be older than one whose keys are no longer known.
    pub(crate) fn has_forgotten_since(&self, began: u64) -> bool {
        began < self.horizon
    }

    /// Appends the positions of those ascending `keys` that were deleted from `table` after a step
    /// `began`.
    pub(crate) fn find(&self, table: VariableId, began: u64, keys: &[u64], found: &mut Vec<usize>) {
        let later = self.recent.iter().filter(|deletion| began < end_of(deletion));
        for deletion in later.filter(|deletion| deletion.variable == table.0) {
            let (deleted, _) = deletion.keys.as_chunks();
            let key_of = |bytes: &[u8; 8]| u64::from_le_bytes(*bytes);
            let Some((first, last)) = deleted.first().zip(deleted.last()) else { continue };
            // The requests of a large deletion divide the range of the keys among them.
            let start = keys.partition_point(|&key| key < key_of(first));
            let end = keys.partition_point(|&key| key <= key_of(last));
            let is_deleted = |&at: &usize| deleted.binary_search_by_key(&keys[at], key_of).is_ok();
            found.extend((start..end).filter(is_deleted));
        }
    }

    /// Moves the next part of a copy into a chunk of a snapshot. Returns false if none is left.
    pub(crate) fn read_into(&mut self, chunk: &mut v1::SnapshotSessions) -> bool {
        chunk.deletion_horizon = std::mem::take(&mut self.horizon);
        chunk.deletion = self.recent.pop_front();
        chunk.deletion.is_some()
    }

    /// Writes the canonical encoding to `sink`. Unless `all`, it omits the keys.
    pub(crate) fn encode(&self, all: bool, sink: &mut impl FnMut(u64)) {
        for v1::Deletion { keys, lsn, ended, rows, .. } in &self.recent {
            [*lsn, *ended, *rows].into_iter().for_each(&mut *sink);
            Keys::trusted(keys).iter().take_while(|_| all).for_each(&mut *sink);
        }
    }
}
