//! Log records. A record is self-contained (docs/internals/protocol.md 2.3): applying it reads only
//! the record and the rows that it names.

mod update;

use bytes::Bytes;
use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::id::{Lsn, SessionId, VariableId};
use downpour_core::model::optimizer::{PushRate, StepScalars};
use downpour_core::model::spec::Variable;
use downpour_core::protocol::clocks::{ModeChange, Participant, Round};
use downpour_core::protocol::dedup::{ClosedSessions, Rejection};
use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::progress::{RowUpdates, StepProgress};
use downpour_core::protocol::roster::{Membership, Presence};
use downpour_proto::convert::attachment::{AttachmentChunk, parse_name};
use downpour_proto::convert::{clock, validate};
use downpour_proto::tensor::{KEY_BYTES, Keys};
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::{Invalid, v1};
use prost::Message;

pub(crate) use update::List;
pub use update::{Run, Update};

use crate::storage::deletions;

/// One entry of a shard's log.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// The record's position in the log.
    pub lsn: Lsn,
    /// The LSN of the preceding record.
    pub previous: Lsn,
    /// The operation to apply.
    pub body: Body,
}

/// The operation of a log record.
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// Consumes a session's sequence number and applies its updates.
    Push(Push),
    /// Defines a variable on the shard, or changes the settings of an existing one.
    Define(Box<Variable>),
    /// Sets the sessions that are closed from this record onward.
    Close(ClosedSessions),
    /// Marks a rollback to a checkpoint, which restarts the sequence numbering of pushes.
    RolledBack,
    /// Updates a session's participant state. Shard 0 only.
    ClockUpdate(SessionId, Participant),
    /// Removes a session's participant with the given ID, and updates its seat. Shard 0 only.
    Leave(SessionId, u64, Option<(Membership, Presence)>),
    /// Schedules a change of consistency modes. Shard 0 only.
    ModeChange(ModeChange),
    /// Ends a round.
    EndRound(EndRound),
    /// Removes rows from a table.
    Evict(v1::Evict),
    /// Removes the rows that a client has named from a table and from its item set.
    Delete(v1::Deletion),
    /// Forgets the keys of this many of the oldest deletions.
    ForgetDeletions(u64),
    /// Dates the rows of a table that expire after a time.
    TimeMark(v1::TimeMark),
    /// Limits the admission counters of a table to the memory that its servers have.
    LimitCounters(v1::LimitCounters),
    /// Adds the next chunk of an attachment. Shard 0 only.
    WriteAttachment(AttachmentChunk),
    /// Removes an attachment that the job no longer uses. Shard 0 only.
    FreeAttachment(AttachmentName),
}

/// The end of a round, as resolved by the primary. Each variable that received contributions takes
/// one optimizer step.
#[derive(Clone, Debug, PartialEq)]
pub struct EndRound {
    /// The round, as decided by shard 0.
    pub round: Round,
    /// The optimizer steps, in ascending variable order.
    pub steps: Vec<RoundStep>,
}

/// One variable's step at the end of a round.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RoundStep {
    /// The variable to update.
    pub variable: VariableId,
    /// Number of updates to the variable on this shard, including this one.
    pub step: u64,
    /// The learning rate and the powers of beta.
    pub scalars: StepScalars,
}

/// A push, as resolved by the primary.
#[derive(Clone, Debug, PartialEq)]
pub struct Push {
    /// The session that sent the push.
    pub session: SessionId,
    /// The sequence number among the session's pushes to this shard.
    pub sequence: u64,
    /// Number of steps that the session had finished.
    pub clock: u64,
    /// The rejection, if any. A full rejection changes only the session state. After a partial one,
    /// `updates` holds the admitted part.
    pub rejection: Option<Rejection>,
    /// The number of row gradients that `updates` lacks because of the memory limit.
    pub dropped_rows: u64,
    /// The updates. A variable appears in at most one of them.
    pub updates: Vec<Update>,
    /// The ranges of records that the updates come from.
    pub steps: Vec<TaskStep>,
    /// What the push adds to the job's progress. Shards other than 0 get only its round.
    pub trained: Option<StepProgress>,
}

impl Push {
    /// Counts the row gradients that the push had before any key was rejected.
    pub(crate) fn row_updates(&self) -> RowUpdates {
        let changes = self.updates.iter().map(|update| &update.change);
        let rows = changes.filter(|change| change.is_gradient() && change.rows().is_some());
        let kept = rows.map(Change::items).sum::<usize>() as u64;
        RowUpdates { total: kept.saturating_add(self.dropped_rows), dropped: self.dropped_rows }
    }
}

/// The shard version that a pull returned. A client sends it with the gradients computed from that
/// pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadVersion {
    /// The pulled values reflected every record up to this LSN.
    pub lsn: Lsn,
    /// The shard's clock at the time of the pull.
    pub clock: u64,
}

impl From<v1::Read> for ReadVersion {
    fn from(read: v1::Read) -> Self {
        ReadVersion { lsn: Lsn(read.lsn), clock: read.clock }
    }
}

/// The payload of an update. Its bytes are slices of the request that carried it.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Gradients of the rows of one or more tables.
    Rows {
        /// Raw little-endian keys, table by table. Those of one table are strictly increasing.
        keys: Bytes,
        /// The gradients, of shape keys × dim.
        gradients: Bytes,
    },
    /// Gradients of dense blocks.
    Gradients(Blocks),
    /// Initial values of dense blocks.
    Values(Blocks),
    /// Values that overwrite rows or dense blocks.
    Assignment(v1::Assignment),
    /// Gradients that are buffered until their round ends.
    Contribution {
        /// The round number.
        round: u64,
        /// The gradients of rows or dense blocks.
        gradients: Box<Change>,
    },
}

/// Dense block numbers with their floats.
#[derive(Clone, Debug, PartialEq)]
pub struct Blocks {
    /// The block numbers, strictly increasing.
    pub numbers: Vec<u32>,
    /// The values of the blocks, concatenated.
    pub floats: Bytes,
}

/// Overhead in bytes of a push record over its push part, when sent alone to a backup: seven
/// message headers and 14 numeric fields of up to 11 bytes each.
const ENVELOPE_BYTES: usize = 208;
/// Overhead in bytes per variable: two headers, its step count, and scalars of its own.
const RESOLVED_BYTES: usize = 2 * 5 + 8 + 35;

/// Returns the encoded size of a push part, after checking that its record fits into one message to
/// a backup.
///
/// # Errors
/// Fails if the record would be too large to replicate.
pub(crate) fn checked_part_bytes(part: &v1::PushPart) -> Result<usize, Invalid> {
    let part_bytes = part.encoded_len();
    let variables: usize = part.updates.iter().map(|update| update.pack().variable_count()).sum();
    let bytes = part_bytes + variables * RESOLVED_BYTES + ENVELOPE_BYTES;
    if bytes > MESSAGE_BYTES_MAX {
        let problem = format!(
            "would make a log record of {bytes} bytes, but the message limit is \
             {MESSAGE_BYTES_MAX}; split the push into smaller ones"
        );
        return Err(Invalid::new("parts.updates", problem));
    }
    Ok(part_bytes)
}

/// Approximate size of a record without its tensors, in bytes.
const RECORD_BYTES: usize = 128;

impl Record {
    /// Returns true if applying the record may read or change rows.
    pub(crate) fn needs_rows(&self) -> bool {
        matches!(self.body, Body::Push(_) | Body::EndRound(_) | Body::Evict(_) | Body::Delete(_))
    }

    /// Returns the approximate memory cost of retaining this record, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let body = match &self.body {
            Body::Push(push) => push.updates.iter().map(Update::bytes).sum(),
            Body::Define(_) => RECORD_BYTES,
            Body::RolledBack | Body::TimeMark(_) | Body::LimitCounters(_) => 0,
            Body::Evict(evict) => evict.keys.len(),
            Body::Delete(deletion) => deletion.keys.len(),
            Body::ForgetDeletions(_) => 0,
            Body::WriteAttachment(chunk) => chunk.data.len(),
            Body::Close(closed) => closed.open.len() * size_of::<SessionId>(),
            Body::ClockUpdate(..) | Body::Leave(..) | Body::FreeAttachment(_) => 0,
            Body::ModeChange(mode_change) => {
                RECORD_BYTES * (1 + mode_change.consistency.variables.len())
            }
            Body::EndRound(end) => {
                end.round.contributors.len() * size_of::<SessionId>()
                    + end.steps.len() * size_of::<RoundStep>()
            }
        };
        RECORD_BYTES + body
    }

    /// Returns a copy that owns its memory, for long-term retention. See [`Change::detached`].
    pub(crate) fn detached(&self) -> Record {
        let mut record = self.clone();
        if let Body::Push(push) = &mut record.body {
            for update in &mut push.updates {
                update.change = update.change.detached();
                update.summaries = Bytes::copy_from_slice(&update.summaries);
            }
        }
        record
    }

    /// Returns the number of rows and blocks that the record updates.
    #[must_use]
    pub fn rows(&self) -> u64 {
        let Body::Push(push) = &self.body else { return 0 };
        push.updates.iter().map(|update| update.change.items()).sum::<usize>() as u64
    }
}

impl Change {
    /// Returns the change as a client would send it.
    pub(crate) fn to_proto(&self, variable: VariableId, rate: PushRate) -> v1::Update {
        let body = Some(self.into());
        let mut update = v1::Update { variable: variable.0, body, ..Default::default() };
        update.set_rate(rate);
        update
    }

    /// Returns the number of rows or blocks in the change.
    fn items(&self) -> usize {
        match self {
            Change::Rows { keys, .. } | Change::Assignment(v1::Assignment { keys, .. }) => {
                keys.len() / KEY_BYTES
            }
            Change::Gradients(blocks) | Change::Values(blocks) => blocks.numbers.len(),
            Change::Contribution { gradients, .. } => gradients.items(),
        }
    }

    /// Returns true if the change goes through the optimizer.
    pub(crate) fn is_gradient(&self) -> bool {
        matches!(self, Change::Rows { .. } | Change::Gradients(_) | Change::Contribution { .. })
    }

    /// Returns true if the change has no rows or blocks.
    pub(crate) fn is_empty(&self) -> bool {
        self.items() == 0
    }

    /// Returns a copy that owns its memory. The original's bytes are slices of the request, and
    /// keep the entire request alive.
    pub(crate) fn detached(&self) -> Change {
        let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let blocks =
            |item: &Blocks| Blocks { numbers: item.numbers.clone(), floats: copy(&item.floats) };
        match self {
            Change::Rows { keys, gradients } => {
                Change::Rows { keys: copy(keys), gradients: copy(gradients) }
            }
            Change::Gradients(item) => Change::Gradients(blocks(item)),
            Change::Values(item) => Change::Values(blocks(item)),
            Change::Assignment(item) => Change::Assignment(v1::Assignment {
                keys: copy(&item.keys),
                values: copy(&item.values),
                ..*item
            }),
            Change::Contribution { round, gradients } => {
                Change::Contribution { round: *round, gradients: Box::new(gradients.detached()) }
            }
        }
    }

    /// Returns the size of the tensors, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Change::Rows { keys, gradients } => keys.len() + gradients.len(),
            Change::Assignment(item) => item.keys.len() + item.values.len(),
            Change::Gradients(blocks) | Change::Values(blocks) => {
                blocks.numbers.len() * size_of::<u32>() + blocks.floats.len()
            }
            Change::Contribution { gradients, .. } => gradients.bytes(),
        }
    }

    /// Returns the keys and floats of a row update, a row contribution or an assignment.
    pub(crate) fn rows(&self) -> Option<(&Bytes, &Bytes)> {
        match self {
            Change::Rows { keys, gradients } => Some((keys, gradients)),
            Change::Assignment(item) => Some((&item.keys, &item.values)),
            Change::Contribution { gradients, .. } => gradients.rows(),
            Change::Gradients(_) | Change::Values(_) => None,
        }
    }

    /// Like `rows`, but mutable.
    fn rows_mut(&mut self) -> Option<(&mut Bytes, &mut Bytes)> {
        match self {
            Change::Rows { keys, gradients } => Some((keys, gradients)),
            Change::Assignment(item) => Some((&mut item.keys, &mut item.values)),
            Change::Contribution { gradients, .. } => gradients.rows_mut(),
            Change::Gradients(_) | Change::Values(_) => None,
        }
    }

    /// Writes the canonical encoding to `sink`, one word at a time.
    pub(crate) fn encode(&self, sink: &mut impl FnMut(u64)) {
        let mut bytes = |bytes: &[u8]| {
            sink(bytes.len() as u64);
            bytes.iter().for_each(|byte| sink((*byte).into()));
        };
        match self {
            Change::Rows { keys, gradients } => {
                [keys, gradients].into_iter().for_each(|one| bytes(one));
            }
            Change::Gradients(blocks) | Change::Values(blocks) => {
                bytes(&blocks.floats);
                blocks.numbers.iter().for_each(|number| sink((*number).into()));
            }
            Change::Assignment(item) => bytes(&item.encode_to_vec()),
            Change::Contribution { round, gradients } => {
                sink(*round);
                gradients.encode(sink);
            }
        }
    }
}

impl From<v1::DenseBlocks> for Blocks {
    fn from(blocks: v1::DenseBlocks) -> Self {
        Blocks { numbers: blocks.blocks, floats: blocks.values.into_contiguous() }
    }
}

impl From<&Blocks> for v1::DenseBlocks {
    fn from(blocks: &Blocks) -> Self {
        v1::DenseBlocks { blocks: blocks.numbers.clone(), values: blocks.floats.clone().into() }
    }
}

impl TryFrom<v1::update::Body> for Change {
    type Error = Invalid;

    #[inline]
    fn try_from(body: v1::update::Body) -> Result<Self, Invalid> {
        Ok(match body {
            v1::update::Body::Rows(rows) => rows.into(),
            v1::update::Body::Gradients(blocks) => Change::Gradients(blocks.into()),
            v1::update::Body::Values(blocks) => Change::Values(blocks.into()),
            v1::update::Body::Assignment(assignment) => Change::Assignment(assignment),
            v1::update::Body::Contribution(v1::Contribution { round, body }) => {
                let gradients = match required("updates.contribution.body", body)? {
                    v1::contribution::Body::Rows(rows) => rows.into(),
                    v1::contribution::Body::Gradients(blocks) => Change::Gradients(blocks.into()),
                };
                Change::Contribution { round, gradients: Box::new(gradients) }
            }
        })
    }
}

impl From<v1::RowGradients> for Change {
    fn from(rows: v1::RowGradients) -> Self {
        Change::Rows { keys: rows.keys, gradients: rows.gradients.into_contiguous() }
    }
}

impl From<&Change> for v1::update::Body {
    fn from(change: &Change) -> Self {
        match change {
            Change::Rows { keys, gradients } => v1::update::Body::Rows(v1::RowGradients {
                keys: keys.clone(),
                gradients: gradients.clone().into(),
            }),
            Change::Gradients(blocks) => v1::update::Body::Gradients(blocks.into()),
            Change::Values(blocks) => v1::update::Body::Values(blocks.into()),
            Change::Assignment(assignment) => v1::update::Body::Assignment(assignment.clone()),
            Change::Contribution { round, gradients } => {
                let body = match v1::update::Body::from(&**gradients) {
                    v1::update::Body::Rows(rows) => Some(v1::contribution::Body::Rows(rows)),
                    v1::update::Body::Gradients(blocks) => {
                        Some(v1::contribution::Body::Gradients(blocks))
                    }
                    // These are never nested in a contribution. The receiver would report the
                    // missing field.
                    _ => None,
                };
                v1::update::Body::Contribution(v1::Contribution { round: *round, body })
            }
        }
    }
}

impl From<&EndRound> for v1::EndRound {
    fn from(end: &EndRound) -> Self {
        let step = |item: &RoundStep| v1::RoundStep {
            variable: item.variable.0,
            learning_rate: item.scalars.learning_rate,
            step: item.step,
            beta1_power: item.scalars.beta1_power,
            beta2_power: item.scalars.beta2_power,
        };
        v1::EndRound {
            round: Some((&end.round).into()),
            steps: end.steps.iter().map(step).collect(),
        }
    }
}

impl TryFrom<v1::EndRound> for EndRound {
    type Error = Invalid;

    fn try_from(end: v1::EndRound) -> Result<Self, Invalid> {
        let step = |item: v1::RoundStep| {
            let scalars = scalars(item.learning_rate, item.beta1_power, item.beta2_power)?;
            Ok(RoundStep { variable: VariableId(item.variable), step: item.step, scalars })
        };
        let steps = end.steps.into_iter().map(step).collect::<Result<Vec<_>, Invalid>>()?;
        if !steps.is_sorted_by(|one, next| one.variable < next.variable) {
            return Err(Invalid::new(
                "record.end_round.steps",
                "must be in strictly increasing variable order",
            ));
        }
        Ok(EndRound { round: required("record.end_round.round", end.round)?.try_into()?, steps })
    }
}

impl From<&Record> for v1::Record {
    fn from(record: &Record) -> Self {
        let body = match &record.body {
            Body::Push(push) => v1::record::Body::Push(push.into()),
            Body::Define(variable) => v1::record::Body::Define((&**variable).into()),
            Body::Close(closed) => v1::record::Body::Close(closed.into()),
            Body::RolledBack => v1::record::Body::RolledBack(v1::RolledBack {}),
            Body::ClockUpdate(session, participant) => {
                v1::record::Body::ClockUpdate(clock::clock_update(*session, *participant))
            }
            Body::Leave(session, participant, seat) => {
                v1::record::Body::Left(v1::ParticipantLeft {
                    session: session.0,
                    participant_id: *participant,
                    membership: seat.map(|(membership, _)| membership.into()),
                    presence: seat.map_or(0, |(_, presence)| v1::Presence::from(presence).into()),
                })
            }
            Body::ModeChange(mode_change) => v1::record::Body::ModeChange(mode_change.into()),
            Body::EndRound(end) => v1::record::Body::EndRound(end.into()),
            Body::Evict(evict) => v1::record::Body::Evict(evict.clone()),
            Body::Delete(deletion) => v1::record::Body::Delete(deletion.clone()),
            Body::ForgetDeletions(count) => v1::record::Body::ForgetDeletions(*count),
            Body::TimeMark(mark) => v1::record::Body::TimeMark(*mark),
            Body::LimitCounters(limit) => v1::record::Body::LimitCounters(*limit),
            Body::WriteAttachment(chunk) => v1::record::Body::WriteAttachment(chunk.clone().into()),
            Body::FreeAttachment(name) => v1::record::Body::FreeAttachment(name.to_string()),
        };
        v1::Record {
            lsn: record.lsn.0,
            previous_lsn: record.previous.0,
            body: Some(body),
            ..Default::default()
        }
    }
}

impl From<&Push> for v1::PushRecord {
    fn from(push: &Push) -> Self {
        v1::PushRecord {
            session: push.session.0,
            sequence: push.sequence,
            clock: push.clock,
            rejection: push.rejection.map(Into::into),
            updates: push.updates.iter().map(Into::into).collect(),
            steps: push.steps.iter().copied().map(Into::into).collect(),
            trained: push.trained.map(Into::into),
            dropped_rows: push.dropped_rows,
        }
    }
}

impl TryFrom<v1::Record> for Record {
    type Error = Invalid;

    fn try_from(record: v1::Record) -> Result<Self, Invalid> {
        let body = match required("record.body", record.body)? {
            v1::record::Body::Push(push) => Body::Push(push.try_into()?),
            v1::record::Body::Define(variable) => Body::Define(Box::new(variable.try_into()?)),
            v1::record::Body::Close(closed) => Body::Close(closed.try_into()?),
            v1::record::Body::RolledBack(_) => Body::RolledBack,
            v1::record::Body::ClockUpdate(clock_update) => {
                let (session, participant) = clock::participant(clock_update)?;
                Body::ClockUpdate(session, participant)
            }
            v1::record::Body::Left(left) => {
                let (session, participant) = clock::left(left)?;
                let presence = clock::presence(left.presence)?;
                let membership = left.membership.map(Membership::try_from).transpose()?;
                Body::Leave(session, participant, membership.map(|own| (own, presence)))
            }
            v1::record::Body::ModeChange(mode_change) => Body::ModeChange(mode_change.try_into()?),
            v1::record::Body::EndRound(end) => Body::EndRound(end.try_into()?),
            v1::record::Body::Evict(evict) => {
                Keys::new("record.evict.keys", &evict.keys)?;
                Body::Evict(evict)
            }
            v1::record::Body::Delete(deletion) => {
                deletions::validate(&deletion)?;
                Body::Delete(deletion)
            }
            v1::record::Body::ForgetDeletions(count) => Body::ForgetDeletions(count),
            v1::record::Body::TimeMark(mark) => Body::TimeMark(mark),
            v1::record::Body::LimitCounters(limit) => Body::LimitCounters(limit),
            v1::record::Body::WriteAttachment(chunk) => Body::WriteAttachment(chunk.try_into()?),
            v1::record::Body::FreeAttachment(name) => Body::FreeAttachment(parse_name(&name)?),
        };
        let lsn = Lsn(record.lsn);
        let previous = Lsn(record.previous_lsn);
        let first = lsn.count() == 1 && previous.epoch() < lsn.epoch();
        if lsn.epoch().0 == 0 || !(first || (lsn.count() > 1 && previous.0 == lsn.0 - 1)) {
            let problem = format!("{lsn} does not follow {previous}");
            return Err(Invalid::new("record.lsn", problem));
        }
        Ok(Record { lsn, previous, body })
    }
}

impl TryFrom<v1::PushRecord> for Push {
    type Error = Invalid;

    fn try_from(push: v1::PushRecord) -> Result<Self, Invalid> {
        if push.session == 0 || push.sequence == 0 {
            return Err(Invalid::new("record.push.sequence", "missing sequence or session"));
        }
        validate::task_steps(&push.steps)?;
        validate::updates(push.updates.iter().filter_map(|resolved| resolved.update.as_ref()))?;
        let updates =
            push.updates.into_iter().map(Update::resolved).collect::<Result<Vec<_>, _>>()?;
        let rejection = push.rejection.map(Rejection::try_from).transpose()?;
        if rejection.is_some_and(|rejection| !rejection.is_partial()) && !updates.is_empty() {
            return Err(Invalid::new("record.push.updates", "must be empty for a rejected push"));
        }
        Ok(Push {
            session: SessionId(push.session),
            sequence: push.sequence,
            clock: push.clock,
            steps: push.steps.into_iter().map(Into::into).collect(),
            trained: push.trained.map(StepProgress::try_from).transpose()?,
            dropped_rows: push.dropped_rows,
            rejection,
            updates,
        })
    }
}

fn scalars(learning_rate: f32, beta1_power: f64, beta2_power: f64) -> Result<StepScalars, Invalid> {
    if !learning_rate.is_finite()
        || ![beta1_power, beta2_power].iter().all(|power| power.is_finite())
    {
        return Err(Invalid::new("record.learning_rate", "rate or beta power is not finite"));
    }
    Ok(StepScalars { learning_rate, beta1_power, beta2_power, missed_steps: 0 })
}

fn required<T>(field: &'static str, value: Option<T>) -> Result<T, Invalid> {
    value.ok_or_else(|| Invalid::new(field, "is missing"))
}

#[cfg(test)]
mod tests {
    use downpour_core::id::PrimaryEpoch;

    use super::*;

    #[test]
    fn record_round_trips_through_proto() {
        let scalars = StepScalars {
            learning_rate: 0.5,
            beta1_power: 0.9,
            beta2_power: 0.999,
            missed_steps: 0,
        };
        let change = Change::Rows {
            keys: Bytes::copy_from_slice(&7u64.to_le_bytes()),
            gradients: Bytes::copy_from_slice(&1f32.to_le_bytes()),
        };
        let update = Update {
            runs: vec![Run { variable: VariableId(3), start: 0, step: 9, scalars }],
            change,
            compressed: false,
            summaries: Bytes::new(),
            rate: PushRate { scale: 0.5, epoch: 1.5, steps: 7, samples: 224 },
        };
        let push = Push {
            session: SessionId(4),
            sequence: 5,
            clock: 6,
            rejection: None,
            updates: vec![update],
            steps: Vec::new(),
            trained: None,
            dropped_rows: 0,
        };
        let record = Record {
            lsn: Lsn::new(PrimaryEpoch(2), 1),
            previous: Lsn::new(PrimaryEpoch(1), 8),
            body: Body::Push(push),
        };
        let round_trips = |record: Record| {
            assert_eq!(Record::try_from(v1::Record::from(&record)), Ok(record));
        };
        round_trips(record.clone());
        let rows = |round| Change::Contribution {
            round,
            gradients: Box::new(Change::Rows {
                keys: vec![1; 8].into(),
                gradients: vec![2; 4].into(),
            }),
        };
        let blocks = Blocks { numbers: vec![4], floats: vec![2; 4].into() };
        let gradients = Box::new(Change::Gradients(blocks));
        let contributed = [rows(3), Change::Contribution { round: 3, gradients }];
        let update = |(variable, change)| Update {
            compressed: false,
            summaries: Bytes::new(),
            runs: vec![Run { variable, start: 0, step: 0, scalars }],
            change,
            rate: Default::default(),
        };
        let push = Push {
            session: SessionId(4),
            sequence: 6,
            clock: 2,
            trained: Some(StepProgress { added: Default::default(), round: Some(3) }),
            dropped_rows: 5,
            rejection: None,
            updates: (1..).map(VariableId).zip(contributed).map(update).collect(),
            steps: Vec::new(),
        };
        let round = Round::new(3, [SessionId(4), SessionId(9)].into());
        let steps = vec![RoundStep { variable: VariableId(2), step: 5, scalars }];
        let consistency = downpour_core::protocol::consistency::Consistency::hybrid(1);
        let bodies = [
            Body::Push(push),
            Body::ClockUpdate(
                SessionId(4),
                Participant {
                    participant_id: 2,
                    clock: 3,
                    contributed: 3,
                    counted: 2,
                    ..Participant::default()
                },
            ),
            Body::Leave(SessionId(4), 2, None),
            Body::Leave(
                SessionId(4),
                2,
                Some((
                    Membership { worker: 1, workers: 2, ..Membership::default() },
                    Presence::Finished,
                )),
            ),
            Body::ModeChange(ModeChange { since: 4, consistency }),
            Body::EndRound(EndRound { round, steps }),
            Body::Delete(v1::Deletion {
                keys: vec![1; 8].into(),
                session: 4,
                ..Default::default()
            }),
            Body::ForgetDeletions(2),
        ];
        bodies.into_iter().for_each(|body| round_trips(Record { body, ..record.clone() }));
    }

    #[test]
    fn accepted_push_fits_into_a_replication_message() {
        let max = u64::MAX;
        let updates = |count, bytes| -> Vec<v1::Update> {
            let blocks =
                v1::DenseBlocks { blocks: vec![0], values: Bytes::from(vec![0; bytes]).into() };
            let body = Some(v1::update::Body::Values(blocks));
            (0..count)
                .map(|at| v1::Update {
                    variable: u32::MAX - at,
                    body: body.clone(),
                    ..Default::default()
                })
                .collect()
        };
        for updates in [updates(0, 0), updates(1, 0), updates(300, 4), updates(2, 1 << 22)] {
            let shard = u32::MAX;
            let epoch = max;
            let sequence = max;
            let rollback_epoch = max;
            let read = Some(v1::Read::default());
            let part = v1::PushPart { shard, epoch, sequence, updates, rollback_epoch, read };
            let resolved = part.updates.iter().map(|update| v1::ResolvedUpdate {
                update: Some(update.clone()),
                step_counts: vec![max],
                scalars: vec![v1::StepScalars {
                    variables: u32::from(u16::MAX),
                    learning_rate: 1.0,
                    missed_steps: u32::MAX,
                    beta1_power: 1.0,
                    beta2_power: 1.0,
                }],
            });
            let push = v1::PushRecord {
                session: max,
                sequence: max,
                clock: max,
                rejection: None,
                updates: resolved.collect(),
                steps: Vec::new(),
                trained: None,
                dropped_rows: 0,
            };
            let body = Some(v1::record::Body::Push(push));
            let shard = v1::ShardRecords {
                job: max,
                shard: part.shard,
                epoch: max,
                commit_lsn: max,
                records: vec![v1::Record {
                    lsn: max,
                    previous_lsn: max,
                    body,
                    ..Default::default()
                }],
                check: Some(v1::Check { lsn: max, digest: max }),
            };
            let message = v1::ReplicateRequest {
                source: Some(v1::ServerRef { node: u32::MAX, incarnation: max }),
                incarnation: max,
                shards: vec![shard],
                cold_rows: Vec::new(),
            };
            let bound = part.encoded_len() + part.updates.len() * RESOLVED_BYTES + ENVELOPE_BYTES;
            assert!(message.encoded_len() <= bound, "{} > {bound}", message.encoded_len());
        }
        // Test the largest part that clients send, and one that fits into a message only without
        // the record overhead.
        let item = |bytes| v1::PushPart { updates: updates(1, bytes), ..Default::default() };
        let fits = item(MESSAGE_BYTES_MAX - (1 << 16));
        assert_eq!(checked_part_bytes(&fits), Ok(fits.encoded_len()));
        let rejected =
            checked_part_bytes(&item(MESSAGE_BYTES_MAX - 100)).map_err(|invalid| invalid.field);
        assert_eq!(rejected, Err("parts.updates"));
    }

    #[test]
    fn record_that_does_not_follow_its_predecessor_is_rejected() {
        let record = |lsn: (u64, u64), previous: (u64, u64)| {
            let lsn_of = |(epoch, count)| Lsn(epoch << 40 | count).0;
            let body = Some(v1::record::Body::Close(v1::ClosedSessions::default()));
            Record::try_from(v1::Record {
                lsn: lsn_of(lsn),
                previous_lsn: lsn_of(previous),
                body,
                ..Default::default()
            })
        };
        assert!(record((1, 1), (0, 0)).is_ok());
        assert!(record((3, 1), (1, 7)).is_ok());
        assert!(record((1, 2), (1, 1)).is_ok());
        for (lsn, previous) in [
            ((1, 0), (0, 0)),
            ((1, 3), (1, 1)),
            ((0, 1), (0, 0)),
            ((2, 1), (2, 0)),
            ((2, 2), (1, 1)),
        ] {
            let rejected = record(lsn, previous).map_err(|invalid| invalid.field);
            assert_eq!(rejected, Err("record.lsn"), "{lsn:?} after {previous:?}");
        }
    }
}
