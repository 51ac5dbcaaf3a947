//! The replicated state of a shard, which is byte-identical on every replica at the same LSN.
//!
//! The primary [resolves](ShardState::resolve) a push into a self-contained record, and both the
//! primary and the backups [apply](ShardState::apply) it.

mod assignment;
mod averaging;
mod check;
mod deletion;
mod demand;
mod digest;
mod eviction;
mod optimizer_state;
mod redefine;
mod residency;
mod resolve;
mod restore;
mod rounds;
mod size;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use downpour_checkpoint::write::VariableSize;
use downpour_core::hash::salt;
use downpour_core::id::{Lsn, PrimaryEpoch, SessionId, ShardId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::spec::{Shape, TableSpec, Variable};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_core::protocol::clocks::{CLOCK_SHARD, ClockTable, RoundEffect};
use downpour_core::protocol::dedup::{
    ClosedSessions, DedupRestoreError, DedupTable, DedupVerdict, SessionState,
};
use downpour_core::protocol::lineage::Lineage;
use downpour_core::protocol::progress::{JobProgress, RowUpdates};
use downpour_core::simd::prefetch::Prefetcher;
use downpour_proto::tensor::{Keys, put_encoded};
use downpour_proto::v1;
use downpour_proto::v1::snapshot_chunk::Chunk;
use thiserror::Error;

use self::averaging::Buffers;
use self::check::{FiniteCheck, UninitializedBlocks};
pub use self::resolve::Staleness;
use crate::storage::attachments::Attachments;
use crate::storage::averaging::Averaging;
pub use crate::storage::averaging::Version;
use crate::storage::deletions::Deletions;
use crate::storage::dense::{Dense, Partition};
use crate::storage::disk::{Damage, Disk};
use crate::storage::interner::Interner;
use crate::storage::pull_cache::PullCache;
use crate::storage::record::{Body, Change, Push, Record, Update};
use crate::storage::rounds::Contributions;
use crate::storage::snapshot::{
    self, MetadataSource, SnapshotClosed, SnapshotId, Snapshots, rows_chunk,
};
use crate::storage::table::{Access, RowHints, Table, TableConfig};

/// The immutable properties of a shard, which are not stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardIdentity {
    /// The shard ID.
    pub shard: ShardId,
    /// Number of shards in the job.
    pub shards: u32,
    /// Seed of the job's initial values.
    pub seed: u64,
}

/// The replicated state of one shard.
#[derive(Debug)]
pub struct ShardState {
    identity: ShardIdentity,
    /// The variables, with variable `id` at index `id - 1`.
    variables: Vec<VariableState>,
    /// Whether a table has ever had a budget or an expiry. Otherwise, sweeps skip this shard.
    pub(super) has_bounded_table: bool,
    dedup_table: DedupTable,
    lineage: Lineage,
    /// No value has changed after this LSN. A replica from a snapshot knows only the snapshot's.
    pub(crate) changed: Lsn,
    /// The highest clock of any applied push.
    clock: u64,
    /// The job's progress on shard 0.
    pub(super) progress: JobProgress,
    /// The row gradients of all pushes to this shard.
    pub(crate) row_updates: RowUpdates,
    /// The epoch of the shard's last rollback to a checkpoint. Sequence numbers assigned before it
    /// are invalid.
    rollback_epoch: PrimaryEpoch,
    /// The clocks, rounds and modes on shard 0. Other shards store only the last round.
    clock_table: ClockTable,
    /// The contributions to the open round.
    contributions: Contributions,
    /// The job's attachments on shard 0.
    pub(crate) attachments: Attachments,
    averaging: Averaging,
    pub(super) deletions: Deletions,
    /// See [`ShardState::reserved_bytes`].
    reserved_bytes: u64,
    pub(super) snapshots: Snapshots,
    /// Whether a table has been asked to spill, and the one that was asked first last time.
    has_spilled: bool,
    /// See [`ShardState::limit_growth`].
    growth_limit: Option<(Arc<Disk>, f64)>,
    first_spilled: usize,
    is_rewriting: bool,
    damage: Damage,
    pull_cache: RefCell<PullCache>,
}

#[derive(Debug)]
struct VariableState {
    variable: Arc<Variable>,
    partition: Partition,
    /// Number of updates applied so far.
    steps: u64,
    parameters: Parameters,
}

#[derive(Debug)]
enum Parameters {
    Table(Table),
    Dense(Box<Dense>),
}

/// Statistics from applying a record, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ApplyStats {
    /// Number of elements skipped because they would not be finite.
    pub skipped_elements: u64,
    /// Number of row gradients that were dropped because their keys are not admitted yet.
    pub unadmitted_keys: u64,
    /// Whether an updated table has more rows than its budget.
    pub over_budget: bool,
}

/// The new keys of a push that were rejected for lack of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectedNewKeys {
    /// Number of rejected keys.
    pub keys: u64,
    /// The table and key of the first rejected key.
    pub first: (VariableId, u64),
}

/// The error returned when a record cannot be applied. Except after `Diverged`, the state is
/// unchanged. A backup that gets this error can no longer follow its primary.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ApplyError {
    /// The record does not follow the last applied one.
    #[error("record {record} follows {previous}, but this replica's last record is {last}")]
    OutOfOrder {
        /// The record's LSN.
        record: Lsn,
        /// The LSN that the record follows.
        previous: Lsn,
        /// This replica's last LSN.
        last: Lsn,
    },
    /// The record's sequence number is not the next one for its session.
    #[error("record {0} does not have its session's next sequence number")]
    Sequence(Lsn),
    /// The record was applied, but the resulting digest does not match the primary's.
    #[error("this replica diverged from the primary at record {0}")]
    Diverged(Lsn),
    /// The record does not match the shard's variables or state.
    #[error("record {0} does not match this replica's variables or state")]
    Mismatch(Lsn),
}

/// The reason why a pull cannot be served.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum PullError {
    /// The variable has not been defined yet.
    #[error("variable {0} is not defined on this shard")]
    Unknown(VariableId),
    /// The pull requests rows of a dense variable, blocks of a table, or a key of another shard.
    #[error(
        "variable {0} is of the wrong kind (table or dense) for this pull, or a key belongs to \
         another shard"
    )]
    Mismatch(VariableId),
}

impl ShardState {
    /// Creates the state of a shard with an empty log.
    #[must_use]
    pub fn new(identity: ShardIdentity) -> Self {
        ShardState {
            identity,
            variables: Vec::new(),
            has_bounded_table: false,
            dedup_table: DedupTable::default(),
            lineage: Lineage::default(),
            changed: Lsn::ZERO,
            clock: 0,
            progress: JobProgress::default(),
            row_updates: RowUpdates::default(),
            rollback_epoch: PrimaryEpoch(0),
            clock_table: ClockTable::default(),
            contributions: Contributions::default(),
            attachments: Attachments::default(),
            averaging: Averaging::default(),
            deletions: Deletions::default(),
            reserved_bytes: 0,
            snapshots: Snapshots::default(),
            has_spilled: false,
            growth_limit: None,
            first_spilled: 0,
            is_rewriting: false,
            damage: Damage::default(),
            pull_cache: RefCell::default(),
        }
    }

    /// Returns the shard's identity.
    #[must_use]
    pub fn identity(&self) -> ShardIdentity {
        self.identity
    }

    /// Returns the LSN of the last record.
    #[must_use]
    pub fn last(&self) -> Lsn {
        self.lineage.last()
    }

    /// Returns the lineage, which identifies the LSNs of this history.
    #[must_use]
    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// Returns the dedup table, which holds the last push of each session.
    #[must_use]
    pub fn dedup_table(&self) -> &DedupTable {
        &self.dedup_table
    }

    /// Returns the clock table. On shards other than 0, it holds only the last round.
    #[must_use]
    pub fn clock_table(&self) -> &ClockTable {
        &self.clock_table
    }

    /// Returns the number of defined variables, which is also the highest variable ID.
    #[must_use]
    pub fn variable_count(&self) -> u32 {
        self.variables.len() as u32
    }

    /// Returns the highest clock of any applied push.
    #[must_use]
    pub fn clock(&self) -> u64 {
        self.clock
    }

    /// Returns the job's progress. It is 0 on shards other than 0.
    #[must_use]
    pub fn progress(&self) -> JobProgress {
        self.progress
    }

    /// Returns the number of rows in all tables.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.tables().map(|(_, table)| table.rows()).sum()
    }

    /// Returns the memory used by all rows, blocks, leads, attachments and deletions, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let bytes = |variable: &VariableState| match &variable.parameters {
            Parameters::Table(table) => table.bytes(),
            Parameters::Dense(dense) => dense.bytes(),
        };
        let others = self.averaging.bytes() + self.attachments.bytes() + self.deletions.bytes();
        self.variables.iter().map(bytes).sum::<u64>() + others
    }

    /// Returns the approximate size of a full snapshot, in bytes.
    #[must_use]
    pub fn snapshot_bytes(&self) -> u64 {
        let bytes = |variable: &VariableState| match &variable.parameters {
            Parameters::Table(table) => table.snapshot_bytes(),
            Parameters::Dense(dense) => dense.bytes(),
        };
        let others = self.averaging.bytes() + self.attachments.bytes() + self.deletions.bytes();
        self.variables.iter().map(bytes).sum::<u64>() + others
    }

    /// Applies the next record of the log.
    ///
    /// # Errors
    /// Fails without changing the state if the record is out of order or invalid.
    pub fn apply(&mut self, record: &Record) -> Result<ApplyStats, ApplyError> {
        self.apply_from(Source::Remote, record)
    }

    /// Like `apply`, but skips validating a push that this replica has just
    /// [resolved](ShardState::resolve).
    pub(crate) fn apply_own(&mut self, record: &Record) -> Result<ApplyStats, ApplyError> {
        self.apply_from(Source::Local, record)
    }

    fn apply_from(&mut self, source: Source, record: &Record) -> Result<ApplyStats, ApplyError> {
        let lsn = record.lsn;
        let previous = record.previous;
        let last = self.last();
        if previous != last || lsn <= last || lsn != last.next_in(lsn.epoch()) {
            return Err(ApplyError::OutOfOrder { record: lsn, previous, last });
        }
        if record.needs_rows() {
            self.finish_rewrite();
        }
        let applied = match &record.body {
            Body::Push(push) => self.apply_push(source, push, lsn)?,
            Body::Define(variable) => self.define(variable, lsn)?,
            Body::Close(closed) => self.close(closed, lsn)?,
            Body::RolledBack => {
                self.rollback_epoch = lsn.epoch();
                self.clock_table.roll_back();
                ApplyStats::default()
            }
            Body::ClockUpdate(session, _) | Body::Leave(session, ..)
                if !self.clock_table.has_capacity(*session)
                    || self.dedup_table.closed().contains(*session) =>
            {
                return Err(ApplyError::Mismatch(lsn));
            }
            Body::ClockUpdate(session, participant) => {
                self.clock_table.apply_update(*session, *participant);
                ApplyStats::default()
            }
            Body::Leave(session, participant, seat) => {
                self.clock_table.leave(*session, *participant);
                if let Some((membership, presence)) = *seat {
                    self.clock_table.set_presence(*session, membership, presence);
                }
                ApplyStats::default()
            }
            Body::ModeChange(mode_change) => {
                self.clock_table.set(mode_change.clone());
                ApplyStats::default()
            }
            Body::EndRound(end) => self.end_round(end, lsn)?,
            Body::Evict(evict) => self.evict(evict, lsn)?,
            Body::Delete(deletion) => self.delete(deletion, lsn)?,
            Body::ForgetDeletions(count) => self.forget_deletions(*count, lsn)?,
            Body::TimeMark(mark) => self.mark(*mark, lsn)?,
            Body::LimitCounters(limit) => self.limit_counters(*limit, lsn)?,
            Body::WriteAttachment(chunk) => {
                if !self.attachments.append(chunk.clone()) {
                    return Err(ApplyError::Mismatch(lsn));
                }
                ApplyStats::default()
            }
            Body::FreeAttachment(name) => {
                self.attachments.free(*name);
                ApplyStats::default()
            }
        };
        let changes_values = match &record.body {
            Body::Push(_) | Body::Evict(_) | Body::Delete(_) => true,
            Body::EndRound(end) => {
                matches!(end.round.effect, RoundEffect::Update | RoundEffect::Overflow)
            }
            _ => false,
        };
        if changes_values {
            self.changed = lsn;
        }
        self.lineage.advance(lsn);
        Ok(applied)
    }

    /// Opens a snapshot at the last record, omitting the rows and blocks last written at or before
    /// `newer_than`.
    pub fn open_snapshot(&mut self, newer_than: Lsn) -> SnapshotId {
        self.finish_rewrite();
        let mut keys = Vec::new();
        let variable = |VariableState { variable, steps, .. }: &VariableState| {
            let table = self.table(variable.id).map(|table| table.snapshot_state(newer_than));
            let (table, parts) = table.unwrap_or_default();
            let named = |part| v1::SnapshotKeys { variable: variable.id.0, ..part };
            keys.extend(parts.into_iter().map(named));
            v1::SnapshotVariable { variable: Some(variable.as_ref().into()), steps: *steps, table }
        };
        let variables = self.variables.iter().map(variable).collect();
        let metadata = MetadataSource {
            lineage: &self.lineage,
            clock: self.clock,
            progress: self.progress,
            row_updates: self.row_updates,
            rollback_epoch: self.rollback_epoch,
            variables,
            keys,
            dedup_table: &self.dedup_table,
            clock_table: &self.clock_table,
            contributions: &self.contributions,
            attachments: &self.attachments,
            leads: self.averaging.snapshot(),
            deletions: &self.deletions,
        };
        let range = self.snapshots.open(newer_than, metadata);
        for variable in &mut self.variables {
            match &mut variable.parameters {
                Parameters::Table(table) => table.open_snapshot(range),
                Parameters::Dense(dense) => dense.open_snapshot(range),
            }
        }
        range.id
    }

    /// Takes one short step in measuring a snapshot that has not been read yet, and appends the
    /// size of the next variable to `sizes` once it is known. Returns true when all are known.
    pub fn count_snapshot(&mut self, id: SnapshotId, sizes: &mut Vec<VariableSize>) -> bool {
        let Some(variable) = self.variables.get_mut(sizes.len()) else { return true };
        let size = match &mut variable.parameters {
            Parameters::Table(table) => table.count_snapshot(id).map(|rows| (rows, 0)),
            Parameters::Dense(dense) => Some(dense.count_snapshot(id)),
        };
        sizes.extend(size.map(|(entries, values)| VariableSize { entries, values }));
        false
    }

    /// Returns the next chunk of a snapshot, of about `bytes_max` bytes. Once the snapshot is
    /// exhausted, always returns the end chunk.
    ///
    /// # Errors
    /// Fails if the snapshot was closed, or if the state is [damaged](ShardState::damage).
    pub fn read_snapshot(
        &mut self,
        id: SnapshotId,
        bytes_max: usize,
    ) -> Result<Chunk, SnapshotClosed> {
        let chunk =
            self.snapshots.read(id, bytes_max, &mut SnapshotParameters(&mut self.variables));
        if self.damage().is_some() { Err(SnapshotClosed) } else { chunk }
    }

    /// Closes a snapshot and frees the data saved for it.
    pub fn close_snapshot(&mut self, id: SnapshotId) {
        self.snapshots.close(id);
        for variable in &mut self.variables {
            match &mut variable.parameters {
                Parameters::Table(table) => table.close_snapshot(id),
                Parameters::Dense(dense) => dense.close_snapshot(id),
            }
        }
    }

    /// Closes all open snapshots.
    pub(crate) fn close_snapshots(&mut self) {
        let ids: Vec<SnapshotId> = self.snapshots.ids().collect();
        ids.into_iter().for_each(|id| self.close_snapshot(id));
    }

    /// Returns the epoch in which the shard was last rolled back to a checkpoint, or 0 if it never
    /// was.
    #[must_use]
    pub fn rollback_epoch(&self) -> PrimaryEpoch {
        self.rollback_epoch
    }

    /// Returns the bytes saved for all open snapshots.
    #[must_use]
    pub fn snapshot_saved_bytes(&self) -> usize {
        if self.snapshots.is_empty() {
            return 0;
        }
        let saved_total =
            |id| self.variables.iter().map(move |one| one.saved_bytes(id)).sum::<usize>();
        self.snapshots.ids().map(saved_total).sum()
    }

    /// Restores a snapshot's metadata. Returns false unless `variables` starts with the variables
    /// that are already defined, at the same or later revisions.
    pub(crate) fn restore_metadata(
        &mut self,
        variables: Vec<(Variable, u64)>,
        dedup_table: DedupTable,
        lineage: Lineage,
        (clock, rollback_epoch, clock_table): (u64, PrimaryEpoch, ClockTable),
    ) -> bool {
        let known = self.variables.iter().zip(&variables);
        let same = known.into_iter().all(|(local, (variable, _))| {
            *local.variable == *variable
                || redefine::is_revision(&local.variable, variable)
                || redefine::is_relayout(&local.variable, variable)
        });
        if !same || variables.len() < self.variables.len() {
            return false;
        }
        for (at, (variable, steps)) in variables.into_iter().enumerate() {
            self.has_bounded_table |= is_bounded(&variable);
            if at == self.variables.len() {
                self.variables.push(VariableState::new(&variable, self.identity));
            }
            let state = &mut self.variables[at];
            // A reset or a new layout rewrote every row and block, so this snapshot has them all.
            let resets = state.variable.is_reset_by(&variable);
            let settings = (variable.spec.optimizer, variable.spec.storage());
            match &mut state.parameters {
                Parameters::Table(table) => {
                    if resets || state.variable.spec.row_layout() != variable.spec.row_layout() {
                        table.take_rows();
                    }
                    table.configure(settings, self.identity.shards, resets, Lsn::ZERO);
                }
                Parameters::Dense(_) if resets => {
                    *state = VariableState::new(&variable, self.identity);
                }
                Parameters::Dense(dense) => dense.set_optimizer(variable.spec.optimizer, None),
            }
            state.variable = shared(&variable);
            state.steps = steps;
        }
        (self.dedup_table, self.lineage) = (dedup_table, lineage);
        self.changed = self.last();
        (self.clock, self.rollback_epoch, self.clock_table) = (clock, rollback_epoch, clock_table);
        (self.contributions, self.reserved_bytes) = Default::default();
        self.attachments = Attachments::default();
        self.averaging = Averaging::default();
        self.deletions = Deletions::default();
        true
    }

    pub(crate) fn restore_session(
        &mut self,
        session: SessionId,
        session_state: SessionState,
    ) -> Result<(), DedupRestoreError> {
        self.dedup_table.restore(session, session_state)
    }

    /// Appends to `out` the weights for the given keys of each table. Returns a hint at the row of
    /// each key.
    ///
    /// # Errors
    /// Fails if a variable is undefined or not a table, or if a key belongs to another shard. The
    /// rows of earlier tables remain in `out`.
    pub fn pull_rows(
        &self,
        wanted: &[(VariableId, Keys<'_>, Encoding)],
        version: Version,
        out: &mut BytesMut,
    ) -> Result<Vec<u32>, PullError> {
        for &(id, keys, _) in wanted {
            self.averaging.prefetch(id, keys, version);
        }
        let lists = wanted.iter().map_while(|&(id, keys, _)| Some((self.table(id)?, keys)));
        let mut hints = RowHints::compute(lists, Access::Pull, &mut self.pull_cache.borrow_mut());
        let mut floats = BytesMut::new();
        for &table in wanted {
            self.pull_table(table, version, &mut floats, &mut hints, out)?;
        }
        Ok(hints.rows)
    }

    /// `floats` is a buffer for rows that are compressed.
    fn pull_table(
        &self,
        (id, keys, encoding): (VariableId, Keys<'_>, Encoding),
        version: Version,
        floats: &mut BytesMut,
        hints: &mut RowHints,
        out: &mut BytesMut,
    ) -> Result<(), PullError> {
        let variable = self.variable(id).ok_or(PullError::Unknown(id))?;
        let Parameters::Table(table) = &variable.parameters else {
            return Err(PullError::Mismatch(id));
        };
        let before = out.len();
        floats.clear();
        let exact = if encoding.is_compressed() { &mut *floats } else { &mut *out };
        let start = exact.len();
        let all_have_rows = table.pull(keys, hints, exact);
        if let Some(leads) = self.averaging.leads(id, version) {
            for (key, row) in keys.iter().zip(exact[start..].chunks_mut(table.dim() * FLOAT_BYTES))
            {
                if let Some(lead) = leads.get(key) {
                    lead.add_to_bytes(row);
                }
            }
        }
        if encoding.is_compressed() {
            put_encoded(out, encoding, floats, table.dim());
        }
        // Only this shard's keys ever get rows, so routing needs checking only if a row is missing.
        if !all_have_rows && !variable.partition.contains_all(keys) {
            out.truncate(before);
            return Err(PullError::Mismatch(id));
        }
        Ok(())
    }

    /// Returns the weights of the blocks in `range` that are newer than `have`. An LSN outside this
    /// history is treated as [`Lsn::ZERO`].
    ///
    /// # Errors
    /// Fails if the variable is undefined or is a table.
    pub fn pull_dense(
        &self,
        id: VariableId,
        have: Lsn,
        range: &Range<u32>,
        encoding: Encoding,
        version: Version,
    ) -> Result<v1::PulledDense, PullError> {
        let (dense, have) = self.dense(id, have)?;
        Ok(dense.pull(have, range, encoding, self.averaging.leads(id, version)))
    }

    /// Returns the number of weights in a row of a table.
    ///
    /// # Errors
    /// Fails if the variable is undefined or is not a table.
    pub fn dim(&self, id: VariableId) -> Result<usize, PullError> {
        let variable = self.variable(id).ok_or(PullError::Unknown(id))?;
        match &variable.parameters {
            Parameters::Table(table) => Ok(table.dim()),
            Parameters::Dense(_) => Err(PullError::Mismatch(id)),
        }
    }

    /// Returns the number of bytes and blocks that [`ShardState::pull_dense`] would return without
    /// uneven groups.
    ///
    /// # Errors
    /// Fails if the variable is undefined or is a table.
    pub fn dense_size(
        &self,
        id: VariableId,
        have: Lsn,
        range: &Range<u32>,
        encoding: Encoding,
    ) -> Result<(usize, usize), PullError> {
        let (dense, have) = self.dense(id, have)?;
        Ok(dense.newer_size(have, range, encoding))
    }

    /// Prefetches the state of the given variables. Row accesses have evicted it from the cache
    /// since the last request, and the cache misses would otherwise be sequential.
    pub(crate) fn prefetch(&self, variables: impl Iterator<Item = VariableId>) {
        variables
            .filter_map(|id| self.variable(id))
            .for_each(|state| Prefetcher::best().range(state, 1));
    }

    fn variable(&self, id: VariableId) -> Option<&VariableState> {
        self.variables.get((id.0 as usize).checked_sub(1)?)
    }

    fn table(&self, id: VariableId) -> Option<&Table> {
        match &self.variable(id)?.parameters {
            Parameters::Table(table) => Some(table),
            Parameters::Dense(_) => None,
        }
    }

    fn variable_mut(&mut self, id: VariableId) -> Option<&mut VariableState> {
        self.variables.get_mut((id.0 as usize).checked_sub(1)?)
    }

    fn dense(&self, id: VariableId, have: Lsn) -> Result<(&Dense, Lsn), PullError> {
        let have = if self.lineage.contains(have) { have } else { Lsn::ZERO };
        match &self.variable(id).ok_or(PullError::Unknown(id))?.parameters {
            Parameters::Dense(dense) => Ok((dense, have)),
            Parameters::Table(_) => Err(PullError::Mismatch(id)),
        }
    }

    fn apply_push(
        &mut self,
        source: Source,
        push: &Push,
        lsn: Lsn,
    ) -> Result<ApplyStats, ApplyError> {
        if source == Source::Remote {
            self.prefetch(push.variables());
        }
        if self.dedup_table.check(push.session, push.sequence) != DedupVerdict::Apply {
            return Err(ApplyError::Sequence(lsn));
        }
        let fits = |update: &Update| self.check(update, FiniteCheck::Skipped).is_ok();
        if source == Source::Remote && !push.updates.iter().all(fits) {
            return Err(ApplyError::Mismatch(lsn));
        }
        for update in push.updates.iter().filter(|update| !update.summaries.is_empty()) {
            for list in update.lists() {
                self.averaging.prefetch(list.variable(), list.keys, Version::Latest);
            }
        }
        let mut hints = self.hints_for_push(push);
        let mut buffers = Buffers::default();
        let mut has_gradients = false;
        let mut applied = ApplyStats::default();
        for list in push.lists() {
            let id = list.variable();
            let Update { change, rate, .. } = list.update;
            if let Change::Contribution { round, gradients } = change {
                self.contribute(push.session, *round, id, list.detach(gradients));
                self.contributions.set_rate(push.session, *round, id, *rate);
                continue;
            }
            has_gradients |= list.is_gradient();
            applied.skipped_elements += self.apply_list(list, &mut hints, &mut buffers, lsn);
            let variable = &mut self.variables[id.0 as usize - 1];
            if let Change::Assignment(assignment) = change {
                variable.assign(assignment, lsn);
                self.averaging.forget_keys(id, list.keys);
            }
            variable.report(&mut applied);
        }
        if has_gradients {
            self.settle_idle_leads(lsn);
        }
        if push.rejection.is_none_or(|rejection| rejection.is_partial()) {
            self.clock = self.clock.max(push.clock);
            self.count_progress(push);
            self.row_updates = self.row_updates.plus(push.row_updates());
            self.mark_steps(push);
        }
        self.dedup_table.record(push.session, push.sequence, lsn, push.rejection);
        Ok(applied)
    }

    /// Looks up the rows of all lists together.
    fn hints_for_push(&self, push: &Push) -> RowHints {
        let lists = push.lists().filter(|list| matches!(list.update.change, Change::Rows { .. }));
        let lists = lists.filter_map(|list| Some((self.table(list.variable())?, list.keys)));
        RowHints::compute(lists, Access::Push, &mut self.pull_cache.borrow_mut())
    }

    fn define(&mut self, variable: &Variable, lsn: Lsn) -> Result<ApplyStats, ApplyError> {
        self.has_bounded_table |= is_bounded(variable);
        if variable.id.0 != self.variable_count() + 1 {
            return self.redefine(variable, lsn);
        }
        self.variables.push(VariableState::new(variable, self.identity));
        Ok(ApplyStats::default())
    }

    fn close(&mut self, closed: &ClosedSessions, lsn: Lsn) -> Result<ApplyStats, ApplyError> {
        if !extends(closed, self.dedup_table.closed()) {
            return Err(ApplyError::Mismatch(lsn));
        }
        let again = closed == self.dedup_table.closed();
        self.dedup_table.close(closed.clone());
        self.clock_table.close(closed);
        self.deletions.close(closed);
        // If the job was restored, or shard 0 was rolled back while no worker was active, round
        // numbers restart below this shard's last round, and pushes from new sessions have been
        // rejected as late. Forget the last round once only such sessions remain. Keep the
        // contributions of closed sessions: the other sessions may simply never have pushed to this
        // shard, and may still report a round that includes them.
        let only_late_sessions = self
            .dedup_table
            .after(SessionId(0))
            .all(|(_, session_state)| session_state.last_push_was_late());
        if self.identity.shard != CLOCK_SHARD && only_late_sessions {
            self.clock_table.forget_round();
        }
        // No session has closed since the previous close record, so this one was logged to drop the
        // contributions of closed sessions.
        if again {
            self.contributions.drop_closed(self.dedup_table.closed());
            self.recount_reserved_bytes();
        }
        Ok(ApplyStats::default())
    }
}

/// Returns true if every session that is closed in `old` is also closed in `new`. A closed session
/// never reopens.
#[must_use]
pub fn extends(new: &ClosedSessions, old: &ClosedSessions) -> bool {
    let reopens = |session| old.contains(session);
    new.high_water >= old.high_water && !new.open.iter().any(|&session| reopens(session))
}

/// Gives a snapshot access to the shard's parameters.
struct SnapshotParameters<'a>(&'a mut [VariableState]);

impl snapshot::Parameters for SnapshotParameters<'_> {
    fn saved_bytes(&self, variable: VariableId, snapshot: SnapshotId) -> usize {
        self.0[variable.0 as usize - 1].saved_bytes(snapshot)
    }

    fn read(
        &mut self,
        id: VariableId,
        snapshot: SnapshotId,
        bytes_max: usize,
    ) -> (Option<Chunk>, bool) {
        match &mut self.0[id.0 as usize - 1].parameters {
            Parameters::Table(table) => {
                let (rows, end) = table.read_snapshot(snapshot, bytes_max);
                ((!rows.is_empty() || !end).then(|| rows_chunk(id, rows, table.rows())), end)
            }
            Parameters::Dense(dense) => {
                let (blocks, end) = dense.read_snapshot(snapshot, bytes_max);
                let chunk = (!blocks.numbers.is_empty() || !end).then(|| {
                    Chunk::Blocks(v1::SnapshotBlocks {
                        variable: id.0,
                        blocks: blocks.numbers,
                        lsns: blocks.lsns,
                        floats: blocks.floats.freeze(),
                    })
                });
                (chunk, end)
            }
        }
    }
}

/// The replica that resolved a record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Local,
    Remote,
}

fn shared(variable: &Variable) -> Arc<Variable> {
    static SHARED: Interner<Variable> = Interner::new();
    SHARED.intern(salt(&variable.spec.name), variable)
}

/// Returns true if rows of the variable may expire or be evicted for its budget.
pub(crate) fn is_bounded(variable: &Variable) -> bool {
    variable.spec.row_budget().is_some() || variable.spec.storage().expire_after.is_some()
}

impl VariableState {
    fn new(variable: &Variable, identity: ShardIdentity) -> Self {
        let ShardIdentity { shard, shards, seed } = identity;
        let spec = &variable.spec;
        let partition = Partition { shard, router: spec.router(shards) };
        let parameters = match &spec.shape {
            Shape::Table(TableSpec { dim, init, storage, .. }) => {
                let dim = *dim as usize;
                let init = *init;
                let optimizer = spec.optimizer;
                let salt = salt(&spec.name);
                let mut table = Table::new(TableConfig { dim, init, optimizer, seed, salt });
                table.configure((optimizer, *storage), shards, false, Lsn::ZERO);
                Parameters::Table(table)
            }
            Shape::Dense(dense) => {
                Parameters::Dense(Dense::new(dense.clone(), spec.optimizer, partition).into())
            }
        };
        VariableState { variable: shared(variable), partition, steps: 0, parameters }
    }

    /// Returns the bytes of this variable that are saved for a snapshot.
    fn saved_bytes(&self, snapshot: SnapshotId) -> usize {
        match &self.parameters {
            Parameters::Table(table) => table.saved_bytes(snapshot),
            Parameters::Dense(dense) => dense.saved_bytes(snapshot),
        }
    }
}
