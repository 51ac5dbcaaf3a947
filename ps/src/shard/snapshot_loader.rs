//! Rebuilds a shard state from snapshot chunks. Chunks come from disk or the network, so they are
//! checked for consistency.

use downpour_core::id::{Lsn, PrimaryEpoch, SessionId, VariableId};
use downpour_core::model::spec::{Variable, check_range};
use downpour_core::model::tensor_bytes::all_finite;
use downpour_core::protocol::clocks::ClockTable;
use downpour_core::protocol::dedup::{DedupTable, Rejection, SessionState};
use downpour_core::protocol::lineage::Lineage;
use downpour_core::protocol::marks::{Marks, RUNS_MAX, RunMarks};
use downpour_proto::convert::{progress, validate};
use downpour_proto::v1::snapshot_chunk::Chunk;
use downpour_proto::{Invalid, v1};

use crate::shard::state::{ShardIdentity, ShardState};
use crate::storage::rounds::Contribution;

/// Builds a shard state from the chunks of a snapshot, followed by any incremental snapshots.
#[derive(Debug)]
pub struct Loader {
    state: ShardState,
    stage: Stage,
    /// The LSN of the previously loaded snapshot.
    base: Lsn,
    rows: u64,
    blocks: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No snapshot has started yet.
    Empty,
    Sessions,
    Parameters,
    /// The last snapshot is complete.
    Complete,
}

impl Loader {
    /// Creates a loader that starts from an empty shard.
    #[must_use]
    pub fn new(identity: ShardIdentity) -> Self {
        Loader {
            state: ShardState::new(identity),
            stage: Stage::Empty,
            base: Lsn::ZERO,
            rows: 0,
            blocks: 0,
        }
    }

    /// Loads the next chunk. Returns true once the snapshot is complete.
    ///
    /// # Errors
    /// Fails if the chunk is inconsistent with the earlier ones. The loaded state must then be
    /// discarded.
    pub fn load(&mut self, chunk: Chunk) -> Result<bool, Invalid> {
        match (chunk, self.stage) {
            (Chunk::Metadata(metadata), Stage::Empty | Stage::Complete) => self.start(metadata)?,
            (Chunk::Sessions(sessions), Stage::Sessions) => self.load_sessions(sessions)?,
            (Chunk::Contribution(one), Stage::Sessions) => self.load_contribution(one)?,
            (Chunk::Attachment(chunk), Stage::Sessions) => {
                if !self.state.attachments.append(chunk.try_into()?) {
                    return Err(Invalid::new("attachment.index", "is out of order"));
                }
            }
            (Chunk::Leads(leads), Stage::Sessions) => self.state.restore_leads(&leads)?,
            (Chunk::Keys(keys), Stage::Sessions | Stage::Parameters) => {
                self.stage = Stage::Parameters;
                self.state.restore_keys(&keys)?;
            }
            (Chunk::Rows(rows), Stage::Sessions | Stage::Parameters) => self.rows(&rows)?,
            (Chunk::Blocks(blocks), Stage::Sessions | Stage::Parameters) => self.blocks(&blocks)?,
            (Chunk::End(end), Stage::Sessions | Stage::Parameters) => return self.end(end),
            _ => return Err(Invalid::new("chunk", "is out of order")),
        }
        Ok(false)
    }

    /// Returns the state as of the last snapshot.
    ///
    /// # Errors
    /// Fails if no snapshot was loaded or the last one is incomplete.
    pub fn finish(self) -> Result<ShardState, Invalid> {
        if self.stage != Stage::Complete {
            return Err(Invalid::new("chunk.end", "is missing"));
        }
        Ok(self.state)
    }

    /// Returns the state loaded so far.
    #[must_use]
    pub fn state(&self) -> &ShardState {
        &self.state
    }

    /// Returns the state loaded so far, so that its rows can move to disk.
    pub(crate) fn state_mut(&mut self) -> &mut ShardState {
        &mut self.state
    }

    /// Returns the LSN of the snapshot being loaded.
    #[must_use]
    pub fn at(&self) -> Lsn {
        self.state.last()
    }

    fn start(&mut self, metadata: v1::SnapshotMetadata) -> Result<(), Invalid> {
        let lineage = lineage_of(&metadata)?;
        self.base = self.state.last();
        if lineage.last() < self.base || !lineage.contains(self.base) {
            return Err(Invalid::new("metadata.epochs", "do not continue the previous snapshot"));
        }
        if Lsn(metadata.newer_than) > self.base {
            let problem = format!(
                "is {}, but the previous snapshot is at {}",
                metadata.newer_than, self.base
            );
            return Err(Invalid::new("metadata.newer_than", problem));
        }
        let closed = metadata.closed.unwrap_or_default().try_into()?;
        let mut variables = Vec::with_capacity(metadata.variables.len());
        let mut tables = Vec::with_capacity(metadata.variables.len());
        for (wanted, one) in (1..).zip(metadata.variables) {
            let v1::SnapshotVariable { variable, steps, table } = one;
            tables.push(table);
            let missing = || Invalid::new("metadata.variables.variable", "is missing");
            let variable = Variable::try_from(variable.ok_or_else(missing)?)?;
            if variable.id != VariableId(wanted) {
                return Err(Invalid::new("metadata.variables", "must be numbered in order from 1"));
            }
            variables.push((variable, steps));
        }
        let mut sessions = DedupTable::with_closed(closed);
        check_range("metadata.marks", metadata.marks.len() as u64, 0, RUNS_MAX as u64)?;
        let marks = metadata.marks.into_iter().map(RunMarks::try_from);
        sessions.marks = Marks(marks.collect::<Result<_, _>>()?);
        if lineage.last().epoch() < PrimaryEpoch(metadata.rollback_epoch) {
            return Err(Invalid::new(
                "metadata.rollback_epoch",
                "is later than the last epoch of the history",
            ));
        }
        let clock_table =
            metadata.clock_table.map(ClockTable::try_from).transpose()?.unwrap_or_default();
        let progress = progress::from_wire(metadata.progress)?;
        let clock_state = (metadata.clock, PrimaryEpoch(metadata.rollback_epoch), clock_table);
        if !self.state.restore_metadata(variables, sessions, lineage, clock_state) {
            return Err(Invalid::new("metadata.variables", "do not match the previous snapshot"));
        }
        self.state.progress = progress;
        self.state.row_updates = progress::row_updates_from_wire(metadata.row_updates);
        self.state.restore_tables(tables, Lsn(metadata.newer_than))?;
        (self.stage, self.rows, self.blocks) = (Stage::Sessions, 0, 0);
        Ok(())
    }

    fn load_sessions(&mut self, sessions: v1::SnapshotSessions) -> Result<(), Invalid> {
        self.state.restore_deletions(&sessions)?;
        for v1::SnapshotSession { session, last, lsn, rejections } in sessions.sessions {
            self.check_in_history(Lsn(lsn), "sessions.lsn")?;
            check_range("sessions.last", last, 0, u64::MAX / 2)?;
            let rejection = |one: v1::SnapshotRejection| {
                let missing = || Invalid::new("sessions.rejections.rejection", "is missing");
                let rejection = Rejection::try_from(one.rejection.ok_or_else(missing)?)?;
                Ok((one.sequence, rejection))
            };
            let rejections =
                rejections.into_iter().map(rejection).collect::<Result<_, Invalid>>()?;
            let session_state = SessionState { last, lsn: Lsn(lsn), rejections };
            (self.state.restore_session(SessionId(session), session_state))
                .map_err(|error| Invalid::new("sessions", error.to_string()))?;
        }
        Ok(())
    }

    fn load_contribution(&mut self, one: v1::SnapshotContribution) -> Result<(), Invalid> {
        validate::updates_in_order(&one.updates)?;
        validate::task_steps(&one.steps)?;
        let update = |update: v1::Update| {
            let body = update
                .body
                .ok_or_else(|| Invalid::new("contribution.updates.body", "is missing"))?;
            Ok((VariableId(update.variable), body.try_into()?))
        };
        let rates = one.updates.iter().map(|one| (VariableId(one.variable), one.into())).collect();
        let updates = one.updates.into_iter().map(update).collect::<Result<_, Invalid>>()?;
        let steps = one.steps.into_iter().map(Into::into).collect();
        let trained = progress::from_wire(one.trained)?;
        let contribution = Contribution { round: one.round, updates, rates, steps, trained };
        self.state.restore_contribution(SessionId(one.session), contribution)
    }

    fn rows(&mut self, rows: &v1::SnapshotRows) -> Result<(), Invalid> {
        self.stage = Stage::Parameters;
        check_finite("rows.floats", &rows.floats)?;
        let count = self.state.restore_rows(rows, self.base)?;
        self.rows += count;
        Ok(())
    }

    fn blocks(&mut self, blocks: &v1::SnapshotBlocks) -> Result<(), Invalid> {
        self.stage = Stage::Parameters;
        check_finite("blocks.floats", &blocks.floats)?;
        self.state.restore_blocks(blocks, self.base)?;
        self.blocks += blocks.blocks.len() as u64;
        Ok(())
    }

    fn end(&mut self, end: v1::SnapshotEnd) -> Result<bool, Invalid> {
        if (end.rows, end.blocks) != (self.rows, self.blocks) {
            let problem = format!(
                "declares {} rows and {} blocks, but {} and {} were received",
                end.rows, end.blocks, self.rows, self.blocks
            );
            return Err(Invalid::new("end", problem));
        }
        self.state.check_restored()?;
        self.stage = Stage::Complete;
        Ok(true)
    }

    fn check_in_history(&self, lsn: Lsn, field: &'static str) -> Result<(), Invalid> {
        check_in_history(self.state.lineage(), lsn, field)
    }
}

/// Returns the history of a snapshot.
pub(super) fn lineage_of(metadata: &v1::SnapshotMetadata) -> Result<Lineage, Invalid> {
    let epoch = |epoch: &v1::SnapshotEpoch| (PrimaryEpoch(epoch.epoch), Lsn(epoch.previous_lsn));
    let epochs = metadata.epochs.iter().map(epoch).collect();
    // An empty history is valid: a shard that was never written is transferred like any other.
    Lineage::restore(epochs, Lsn(metadata.lsn))
        .ok_or_else(|| Invalid::new("metadata.epochs", "do not form a valid history"))
}

/// Checks that `lsn` is nonzero and part of the history.
pub(crate) fn check_in_history(
    lineage: &Lineage,
    lsn: Lsn,
    field: &'static str,
) -> Result<(), Invalid> {
    if lsn == Lsn::ZERO || !lineage.contains(lsn) {
        return Err(Invalid::new(field, format!("{lsn} is not part of the shard's history")));
    }
    Ok(())
}

fn check_finite(field: &'static str, floats: &[u8]) -> Result<(), Invalid> {
    if !all_finite(floats) {
        return Err(Invalid::new(field, "some values are not finite"));
    }
    Ok(())
}
