//! Copy-on-write snapshots: the exact state of a shard at one LSN, read chunk by chunk while writes
//! continue (docs/internals/protocol.md 6).
//!
//! Metadata is copied when the snapshot opens, and a cursor then walks the rows and blocks. Before
//! a write changes one that belongs to the snapshot and that the cursor has not passed, the old
//! value is *saved* for the reader. After the write, its LSN is newer than the snapshot, so the
//! cursor skips it. Each row and block is therefore returned exactly once, with its value at the
//! snapshot's LSN. A row is also saved before it is evicted, or moved behind the cursor.
//!
//! A row that is cold when the snapshot opens, or that is spilled ahead of the cursor, is *pinned*
//! in its segment instead. The reader takes those last, in the order of the file.
//!
//! **Cost.** Without an open snapshot, a push pays one branch per batch. With one, it pays a
//! comparison per row and a copy of each row that is written ahead of the cursor. Saved data is
//! bounded like the shard's log; beyond that limit, pushes get a retryable error.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::BytesMut;
use downpour_core::id::{Lsn, PrimaryEpoch, SessionId, VariableId};
use downpour_core::model::storage::RowLayout;
use downpour_core::protocol::clocks::ClockTable;
use downpour_core::protocol::dedup::{DedupTable, SessionState};
use downpour_core::protocol::lineage::Lineage;
use downpour_core::protocol::progress::{JobProgress, RowUpdates};
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::convert;
use downpour_proto::convert::attachment::AttachmentChunk;
use downpour_proto::tensor::{KEY_BYTES, put_floats};
use downpour_proto::v1;
use downpour_proto::v1::snapshot_chunk::Chunk;
use thiserror::Error;

use crate::storage::arena::{Arena, HEADER_WORDS, key_of, stamp_of};
use crate::storage::attachments::Attachments;
use crate::storage::averaging::LeadsSnapshot;
use crate::storage::cold::{Cold, Pins};
use crate::storage::deletions::Deletions;
use crate::storage::disk::{Purpose, Read, Segment};
use crate::storage::rounds::{self, Contributions};

/// Maximum number of session states per chunk. Each has at most
/// [`downpour_core::protocol::dedup::OUTCOME_WINDOW`] rejections.
const SESSIONS_PER_CHUNK_MAX: usize = if cfg!(feature = "sim") { 2 } else { 256 };
/// Maximum number of rows that one read scans.
const ROWS_SCAN_MAX: usize = 1 << 14;

const WORD_BYTES: usize = size_of::<u32>();

/// Identifies an open snapshot of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId(u64);

impl SnapshotId {
    /// Returns the ID as a number, which increases with each snapshot of a replica.
    #[must_use]
    pub fn number(self) -> u64 {
        self.0
    }

    #[cfg(test)]
    pub(crate) fn for_test() -> Self {
        Self(1)
    }
}

/// The error returned when a snapshot was closed or its shard is no longer served here.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the snapshot is no longer open")]
pub struct SnapshotClosed;

/// The LSN range of the rows and blocks that belong to a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotRange {
    pub(crate) id: SnapshotId,
    /// The LSN of the snapshot.
    pub(crate) at: Lsn,
    /// Rows and blocks at or below this LSN are omitted.
    pub(crate) newer_than: Lsn,
}

impl SnapshotRange {
    pub(crate) fn contains(&self, lsn: Lsn) -> bool {
        lsn <= self.at && lsn > self.newer_than
    }
}

/// The per-table state of all open snapshots.
#[derive(Debug, Default)]
pub(crate) struct RowSnapshots(Vec<RowSnapshot>);

#[derive(Debug)]
struct RowSnapshot {
    range: SnapshotRange,
    /// The row at which the cursor resumes.
    next: u32,
    /// Exclusive upper bound on the rows that existed when the snapshot opened.
    end: u32,
    /// The saved rows with their headers, stored consecutively.
    saved: Vec<u32>,
    /// The row at which counting resumes, and the number of rows counted so far.
    uncounted: u32,
    rows: u64,
    /// `None` until a row of the snapshot is cold.
    pins: Option<Pins>,
    /// The keys of the hot rows that have come from the disk unchanged, and so are not the cursor's
    /// to return.
    loaded: BTreeSet<u64>,
}

impl RowSnapshot {
    /// Returns true if the cursor is responsible for the hot row with this header.
    #[inline]
    fn owns(&self, header: &[u32]) -> bool {
        self.range.contains(row_lsn(header)) && !self.loaded.contains(&key_of(header))
    }

    /// Takes a hot row that is about to change or to leave from the cursor. Returns true if the
    /// reader still needs it.
    #[inline]
    fn take(&mut self, header: &[u32], row: u32) -> bool {
        let is_needed = self.range.contains(row_lsn(header))
            && !self.loaded.remove(&key_of(header))
            && row >= self.next;
        self.rows += u64::from(is_needed && row >= self.uncounted);
        is_needed
    }

    /// Appends pinned rows to `out`. Waits for the disk only if `may_wait`.
    fn read_pinned(&mut self, may_wait: bool, bytes_max: usize, out: &mut RowsOut) -> bool {
        let Some(pins) = &mut self.pins else { return true };
        if may_wait {
            pins.load(bytes_max);
        }
        while out.bytes() < bytes_max && pins.pop(|row| out.put_whole(row)) {}
        pins.is_empty()
    }
}

impl RowSnapshots {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn open(&mut self, range: SnapshotRange, hot: &Arena, cold: Option<&Cold>) {
        let end = hot.end();
        // A full snapshot has all of the table's rows.
        let is_full = range.newer_than == Lsn::ZERO;
        let (uncounted, hot_rows) = if is_full { (end, hot.len() as u64) } else { (0, 0) };
        let pins = cold.map(|cold| cold.pin(|header| range.contains(row_lsn(header))));
        let rows = hot_rows + pins.as_ref().map_or(0, Pins::rows);
        let saved = Vec::new();
        let loaded = BTreeSet::new();
        self.0.reserve_exact(1);
        self.0.push(RowSnapshot { range, next: 0, end, saved, uncounted, rows, pins, loaded });
    }

    /// Returns the reads that the next `bytes` bytes of a snapshot's pinned rows need.
    pub(crate) fn plan(&self, id: SnapshotId, bytes: usize) -> Vec<Read> {
        let snapshot = self.0.iter().find(|snapshot| snapshot.range.id == id);
        let pins = snapshot.and_then(|snapshot| snapshot.pins.as_ref());
        pins.map_or_else(Vec::new, |pins| pins.plan(Purpose::Snapshot(id.0), bytes))
    }

    /// Gives the result of such a read to the snapshot with this number.
    pub(crate) fn install(&mut self, number: u64, read: Read) {
        let snapshot = self.0.iter_mut().find(|snapshot| snapshot.range.id.0 == number);
        if let Some(pins) = snapshot.and_then(|snapshot| snapshot.pins.as_mut()) {
            read.segment.disk().count(|stats| stats.snapshot_reads += 1);
            pins.install(read);
        }
    }

    /// Pins a hot row in its new segment and slot, for each snapshot that still needs it.
    pub(crate) fn before_spill(
        &mut self,
        arena: &Arena,
        row: u32,
        cold: &Cold,
        (segment, slot): (&Arc<Segment>, usize),
    ) {
        for snapshot in &mut self.0 {
            if snapshot.take(arena.header(row), row) && !planted(Bug::SnapshotMissesSpilledRow) {
                let new_pins = || Pins::new(&cold.damage, cold.stride());
                snapshot.pins.get_or_insert_with(new_pins).add_row(segment, slot);
            }
        }
    }

    /// Hides a row that has just become hot from the cursors.
    pub(crate) fn after_load(&mut self, header: &[u32]) {
        for snapshot in &mut self.0 {
            if snapshot.next != u32::MAX && snapshot.range.contains(row_lsn(header)) {
                snapshot.loaded.insert(key_of(header));
            }
        }
    }

    /// Continues to count the rows of a snapshot that has not been read yet. Returns their number
    /// once it is known.
    pub(crate) fn count(&mut self, id: SnapshotId, arena: &Arena) -> Option<u64> {
        let Some(snapshot) = self.0.iter_mut().find(|snapshot| snapshot.range.id == id) else {
            return Some(0);
        };
        let end = snapshot.end;
        let rows = arena.numbers_from(snapshot.uncounted).take_while(|&row| row < end);
        for (scanned, row) in rows.enumerate() {
            if scanned == ROWS_SCAN_MAX {
                snapshot.uncounted = row;
                return None;
            }
            snapshot.rows += u64::from(snapshot.owns(arena.header(row)));
        }
        snapshot.uncounted = end;
        Some(snapshot.rows)
    }

    pub(crate) fn close(&mut self, id: SnapshotId) {
        self.0.retain(|snapshot| snapshot.range.id != id);
        self.0.shrink_to_fit();
    }

    pub(crate) fn saved_bytes(&self, id: SnapshotId) -> usize {
        let saved = |snapshot: &RowSnapshot| snapshot.saved.len() * WORD_BYTES;
        self.0.iter().find(|snapshot| snapshot.range.id == id).map_or(0, saved)
    }

    /// Saves a row that is about to be written for each snapshot that still needs it.
    #[inline]
    pub(crate) fn before_write(&mut self, arena: &Arena, row: u32) {
        let header = arena.header(row);
        for snapshot in &mut self.0 {
            if snapshot.take(header, row) {
                snapshot.saved.extend_from_slice(header);
                snapshot.saved.extend_from_slice(bytemuck::cast_slice(arena.floats(row)));
                if planted(Bug::TornSnapshotSlots)
                    && arena.width() == 2
                    && let Some(slot) = snapshot.saved.last_mut()
                {
                    *slot = row;
                }
            }
        }
    }

    /// Saves a row that is about to move to a lower number, for each snapshot whose cursor lies
    /// between the two.
    pub(crate) fn before_move(&mut self, arena: &Arena, from: u32, to: u32) {
        let header = arena.header(from);
        for snapshot in &mut self.0 {
            let crosses = |cursor| to < cursor && cursor <= from;
            let belongs = snapshot.owns(header);
            snapshot.rows += u64::from(belongs && crosses(snapshot.uncounted));
            if belongs && crosses(snapshot.next) {
                snapshot.saved.extend_from_slice(header);
                snapshot.saved.extend_from_slice(bytemuck::cast_slice(arena.floats(from)));
            }
        }
    }

    /// Appends the next rows to `out`, starting with saved ones. Returns true if no rows remain.
    pub(crate) fn read(
        &mut self,
        id: SnapshotId,
        arena: &Arena,
        bytes_max: usize,
        out: &mut RowsOut,
    ) -> bool {
        let Some(snapshot) = self.0.iter_mut().find(|snapshot| snapshot.range.id == id) else {
            return true;
        };
        let stride = HEADER_WORDS + arena.width();
        // The host can plan the reads of a table only once its turn has come.
        let may_wait = snapshot.next == u32::MAX && snapshot.saved.is_empty();
        while out.bytes() < bytes_max && !snapshot.saved.is_empty() {
            let mut row = snapshot.saved.split_off(snapshot.saved.len() - stride);
            if planted(Bug::TornSnapshotSlots)
                && arena.width() == 2
                && let Some(slot) = row.last_mut()
            {
                *slot = arena.floats(*slot).last().map_or(0, |slot| slot.to_bits());
            }
            out.put_whole(&row);
        }
        if snapshot.saved.is_empty() {
            // Release the excess capacity, which may never be needed again.
            snapshot.saved.shrink_to(stride * ROWS_SCAN_MAX / 16);
        }
        for (scanned, row) in arena.numbers_from(snapshot.next).enumerate() {
            if row >= snapshot.end {
                break;
            }
            if scanned == ROWS_SCAN_MAX || out.bytes() >= bytes_max {
                snapshot.next = row;
                return false;
            }
            let header = arena.header(row);
            if snapshot.owns(header) {
                out.put(header, arena.floats(row));
            }
        }
        snapshot.next = u32::MAX;
        snapshot.loaded.clear();
        snapshot.saved.is_empty() && snapshot.read_pinned(may_wait, bytes_max, out)
    }
}

pub(crate) fn row_lsn(header: &[u32]) -> Lsn {
    stamp_of(header).lsn()
}

/// Output buffers for the rows of one chunk.
#[derive(Debug)]
pub(crate) struct RowsOut {
    keys: BytesMut,
    lsns: BytesMut,
    floats: BytesMut,
    layout: RowLayout,
    /// Scratch space for the values of one row.
    values: Vec<f32>,
}

impl RowsOut {
    /// Allocates buffers for about `bytes` bytes of rows with this layout.
    pub(crate) fn with_capacity(bytes: usize, layout: RowLayout) -> Self {
        let width = layout.values();
        let rows = bytes / (HEADER_WORDS + width) / WORD_BYTES + 1;
        let buffer = |words: usize| BytesMut::with_capacity(rows * words * WORD_BYTES);
        let values = vec![0.0; width];
        RowsOut { keys: buffer(2), lsns: buffer(2), floats: buffer(width), layout, values }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn bytes(&self) -> usize {
        self.keys.len() + self.lsns.len() + self.floats.len()
    }

    fn put_whole(&mut self, row: &[u32]) {
        self.put(&row[..HEADER_WORDS], bytemuck::cast_slice(&row[HEADER_WORDS..]));
    }

    fn put(&mut self, header: &[u32], floats: &[f32]) {
        for (out, words) in [(&mut self.keys, &header[..2]), (&mut self.lsns, &header[2..])] {
            let word = u64::from(words[0]) | u64::from(words[1]) << 32;
            out.extend_from_slice(&word.to_le_bytes());
        }
        if self.layout.is_packed() {
            self.layout.decode(floats, &mut self.values);
            return put_floats(&mut self.floats, &self.values);
        }
        put_floats(&mut self.floats, floats);
    }
}

/// The open snapshots of a shard, without their per-variable state.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    last_id: u64,
    open: Vec<OpenSnapshot>,
}

/// An open snapshot.
#[derive(Debug)]
struct OpenSnapshot {
    range: SnapshotRange,
    metadata: Option<v1::SnapshotMetadata>,
    /// The dedup table at the snapshot's LSN, and the last session returned from it.
    dedup_table: DedupTable,
    last_session: SessionId,
    sessions_done: bool,
    /// The contributions at the snapshot's LSN (usually none), and the last session returned from
    /// them.
    contributions: Contributions,
    last_contributor: SessionId,
    /// The chunks of attachments that have not been returned yet.
    attachments: VecDeque<AttachmentChunk>,
    leads: LeadsSnapshot,
    /// The deletions that are still to be read.
    deletions: Deletions,
    /// The removed keys and admission counts that have not been returned yet.
    keys: VecDeque<v1::SnapshotKeys>,
    /// The number of variables in the snapshot, and how many of them have been read completely.
    variables: u32,
    read: u32,
    rows: u64,
    blocks: u64,
}

/// The state that a snapshot copies when it opens.
pub(crate) struct MetadataSource<'a> {
    pub(crate) lineage: &'a Lineage,
    pub(crate) clock: u64,
    pub(crate) progress: JobProgress,
    pub(crate) row_updates: RowUpdates,
    pub(crate) rollback_epoch: PrimaryEpoch,
    pub(crate) variables: Vec<v1::SnapshotVariable>,
    /// Each has either removed keys or counts.
    pub(crate) keys: Vec<v1::SnapshotKeys>,
    pub(crate) dedup_table: &'a DedupTable,
    pub(crate) clock_table: &'a ClockTable,
    pub(crate) contributions: &'a Contributions,
    pub(crate) attachments: &'a Attachments,
    pub(crate) leads: LeadsSnapshot,
    pub(crate) deletions: &'a Deletions,
}

/// The interface through which a snapshot reads a shard's parameters.
pub(crate) trait Parameters {
    /// Returns the bytes of a variable that are saved for a snapshot.
    fn saved_bytes(&self, variable: VariableId, snapshot: SnapshotId) -> usize;

    /// Returns the next rows or blocks of a variable, and whether they are the last. The chunk is
    /// `None` if nothing is left, and empty if the scan found nothing but has not finished.
    fn read(
        &mut self,
        variable: VariableId,
        snapshot: SnapshotId,
        bytes_max: usize,
    ) -> (Option<Chunk>, bool);
}

impl Snapshots {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = SnapshotId> {
        self.open.iter().map(|snapshot| snapshot.range.id)
    }

    pub(crate) fn open(&mut self, newer_than: Lsn, state: MetadataSource<'_>) -> SnapshotRange {
        self.last_id += 1;
        let MetadataSource {
            lineage,
            clock,
            progress,
            row_updates,
            rollback_epoch,
            variables,
            keys,
            dedup_table,
            clock_table,
            contributions,
            attachments,
            leads,
            deletions,
        } = state;
        let range = SnapshotRange { id: SnapshotId(self.last_id), at: lineage.last(), newer_than };
        let epoch = |&(epoch, previous): &(PrimaryEpoch, Lsn)| v1::SnapshotEpoch {
            epoch: epoch.0,
            previous_lsn: previous.0,
        };
        let marks = dedup_table.marks.0.iter().filter(|_| !planted(Bug::ForgetMarks));
        self.open.push(OpenSnapshot {
            range,
            variables: variables.len() as u32,
            metadata: Some(v1::SnapshotMetadata {
                lsn: range.at.0,
                newer_than: newer_than.0,
                clock,
                progress: convert::progress::to_wire(progress),
                row_updates: convert::progress::row_updates_to_wire(row_updates),
                variables,
                epochs: lineage.starts().iter().map(epoch).collect(),
                closed: Some(dedup_table.closed().into()),
                rollback_epoch: rollback_epoch.0,
                clock_table: Some(clock_table.into()),
                marks: marks.map(Into::into).collect(),
            }),
            dedup_table: dedup_table.clone(),
            last_session: SessionId(0),
            sessions_done: false,
            contributions: contributions.clone(),
            last_contributor: SessionId(0),
            attachments: attachments.chunks().collect(),
            leads,
            deletions: deletions.clone(),
            keys: keys.into(),
            read: 0,
            rows: 0,
            blocks: 0,
        });
        range
    }

    pub(crate) fn close(&mut self, id: SnapshotId) {
        self.open.retain(|snapshot| snapshot.range.id != id);
    }

    /// Returns the first variable that a snapshot has not read completely.
    pub(crate) fn next_variable(&self, id: SnapshotId) -> Option<VariableId> {
        let snapshot = self.open.iter().find(|snapshot| snapshot.range.id == id)?;
        (snapshot.read < snapshot.variables).then_some(VariableId(snapshot.read + 1))
    }

    /// Drops what only a learner needs from a snapshot: the attachments, leads and deletions.
    pub(crate) fn narrow_to_checkpoint(&mut self, id: SnapshotId) {
        if let Some(snapshot) = self.open.iter_mut().find(|snapshot| snapshot.range.id == id) {
            snapshot.attachments.clear();
            snapshot.leads = LeadsSnapshot::default();
            snapshot.deletions = Deletions::default();
        }
    }

    /// Returns the next chunk of about `bytes_max` bytes. Once the snapshot is exhausted, always
    /// returns [`Chunk::End`].
    pub(crate) fn read(
        &mut self,
        id: SnapshotId,
        bytes_max: usize,
        parameters: &mut impl Parameters,
    ) -> Result<Chunk, SnapshotClosed> {
        let snapshot =
            self.open.iter_mut().find(|snapshot| snapshot.range.id == id).ok_or(SnapshotClosed)?;
        if let Some(metadata) = snapshot.metadata.take() {
            return Ok(Chunk::Metadata(metadata));
        }
        if !snapshot.sessions_done {
            return Ok(Chunk::Sessions(snapshot.read_sessions()));
        }
        if let Some((session, kept)) = snapshot.contributions.after(snapshot.last_contributor) {
            snapshot.last_contributor = session;
            return Ok(Chunk::Contribution(rounds::to_proto(session, kept)));
        }
        if let Some(chunk) = snapshot.attachments.pop_front() {
            return Ok(Chunk::Attachment(chunk.into()));
        }
        if let Some(leads) = snapshot.leads.read(bytes_max).filter(|_| !planted(Bug::ForgetLeads)) {
            return Ok(Chunk::Leads(leads));
        }
        if let Some(rest) = snapshot.keys.front_mut() {
            let bytes = bytes_max.max(1).next_multiple_of(KEY_BYTES);
            let removed = rest.removed.split_to(bytes.min(rest.removed.len()));
            let counts = rest.counts.split_to(bytes.min(rest.counts.len()));
            let keys = v1::SnapshotKeys { variable: rest.variable, removed, counts };
            if rest.removed.is_empty() && rest.counts.is_empty() {
                snapshot.keys.pop_front();
            }
            return Ok(Chunk::Keys(keys));
        }
        // Saved rows occupy memory, so return them first once they fill a chunk.
        let variables = (1..=snapshot.variables).map(VariableId);
        let full = variables.max_by_key(|&variable| parameters.saved_bytes(variable, id));
        if let Some(full) = full.filter(|&full| parameters.saved_bytes(full, id) >= bytes_max)
            && let (Some(chunk), _) = parameters.read(full, id, bytes_max)
        {
            return Ok(snapshot.counted(chunk));
        }
        while snapshot.read < snapshot.variables {
            let (chunk, end) = parameters.read(VariableId(snapshot.read + 1), id, bytes_max);
            snapshot.read += u32::from(end);
            if let Some(chunk) = chunk {
                return Ok(snapshot.counted(chunk));
            }
        }
        Ok(Chunk::End(v1::SnapshotEnd { rows: snapshot.rows, blocks: snapshot.blocks }))
    }
}

impl OpenSnapshot {
    fn read_sessions(&mut self) -> v1::SnapshotSessions {
        let count = if planted(Bug::ForgetDedupTable) { 0 } else { SESSIONS_PER_CHUNK_MAX };
        let entries: Vec<_> = self.dedup_table.after(self.last_session).take(count).collect();
        let last = entries.last().map(|(session, _)| *session);
        let dedup_table = entries
            .into_iter()
            .map(|(session, session_state)| session_to_proto(session, session_state))
            .collect();
        let mut chunk = v1::SnapshotSessions { sessions: dedup_table, ..Default::default() };
        let has_deletion = !planted(Bug::ForgetDeletions) && self.deletions.read_into(&mut chunk);
        match last {
            Some(last) => self.last_session = last,
            None => self.sessions_done = !has_deletion,
        }
        chunk
    }

    fn counted(&mut self, chunk: Chunk) -> Chunk {
        match &chunk {
            Chunk::Rows(rows) => self.rows += (rows.keys.len() / KEY_BYTES) as u64,
            Chunk::Blocks(blocks) => self.blocks += blocks.blocks.len() as u64,
            _ => {}
        }
        chunk
    }
}

fn session_to_proto(session: SessionId, session_state: &SessionState) -> v1::SnapshotSession {
    let rejections = session_state.rejections.iter().map(|(sequence, rejection)| {
        v1::SnapshotRejection { sequence: *sequence, rejection: Some((*rejection).into()) }
    });
    v1::SnapshotSession {
        session: session.0,
        last: session_state.last,
        lsn: session_state.lsn.0,
        rejections: rejections.collect(),
    }
}

/// Builds a chunk from the rows read from a table.
pub(crate) fn rows_chunk(variable: VariableId, rows: RowsOut, expected_rows: u64) -> Chunk {
    let RowsOut { keys, lsns, floats, .. } = rows;
    Chunk::Rows(v1::SnapshotRows {
        variable: variable.0,
        keys: keys.freeze(),
        lsns: lsns.freeze(),
        floats: floats.freeze(),
        expected_rows,
    })
}
