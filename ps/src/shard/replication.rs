//! Log replication: sending records to the other replicas and applying them there
//! (docs/internals/protocol.md 2.5 and 3).

use std::sync::Arc;

use downpour_core::id::{Lsn, PrimaryEpoch, ServerRef};
use thiserror::Error;

use super::{Contact, Diverged, Role, Shard, may_acknowledge};
use crate::shard::state::ApplyError;
use crate::storage::record::Record;

/// A batch of records that a primary or candidate sends to one replica.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The sender's epoch.
    pub epoch: PrimaryEpoch,
    /// The commit LSN, up to which every in-sync replica has all records.
    pub commit: Lsn,
    /// Contiguous log records.
    pub records: Vec<Arc<Record>>,
    /// A digest to verify after one of the records.
    pub check: Option<DigestCheck>,
    /// True if more records remain to be sent.
    pub more: bool,
}

/// The state digest that a replica must have after applying a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestCheck {
    /// The LSN of the record.
    pub lsn: Lsn,
    /// See [`ShardState::sample_digest`](crate::shard::state::ShardState::sample_digest).
    pub digest: u64,
}

/// The approximate number of bytes that a message has available for one shard's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchCapacity {
    /// The message is otherwise empty. At least one record is sent regardless of its size, because
    /// it could never be sent otherwise.
    EmptyMessage(usize),
    /// The message already holds other records. Records that do not fit wait for the next message.
    Remaining(usize),
}

/// A batch of records as received by a replica.
#[derive(Clone, Debug)]
pub struct IncomingBatch {
    /// The sender's epoch.
    pub epoch: PrimaryEpoch,
    /// The sending server.
    pub source: ServerRef,
    /// The commit LSN, up to which every in-sync replica has all records.
    pub commit: Lsn,
    /// Contiguous log records.
    pub records: Vec<Record>,
    /// A digest to verify after one of the records.
    pub check: Option<DigestCheck>,
}

/// A replica's response to a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The highest epoch that the replica has seen.
    pub epoch: PrimaryEpoch,
    /// The LSN up to which the replica has all records.
    pub last: Lsn,
    /// True if the replica acknowledges nothing.
    pub not_ready: bool,
    /// True if the replica has diverged from a primary and must leave the in-sync set.
    pub diverged: bool,
}

/// How many of some valid records a replica has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Followed {
    All,
    /// The others must be sent again after the replica has rewritten its rows.
    UntilRewrite,
}

/// The reason why a replica cannot serve a log fetch.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum FetchRejected {
    /// The candidate has been superseded.
    #[error("the replica is in epoch {0}")]
    Epoch(PrimaryEpoch),
    /// The LSN is not in this replica's history, or the records after it were trimmed.
    #[error("the replica does not have the records after LSN {0}")]
    Position(Lsn),
}

impl Shard {
    /// Returns the next records for `replica` that fit into `capacity`, or `None` if there is
    /// nothing to send.
    pub fn batch(&mut self, replica: ServerRef, capacity: BatchCapacity) -> Option<Batch> {
        let (bytes_max, at_least_one) = match capacity {
            BatchCapacity::EmptyMessage(bytes) => (bytes, true),
            BatchCapacity::Remaining(bytes) => (bytes, false),
        };
        let epoch = self.epoch;
        let commit = self.commit;
        let last = self.last();
        let set = match &mut self.role {
            Role::Promoting(set) | Role::Primary(set) => set,
            Role::Backup | Role::Learner | Role::Removed => return None,
        };
        let learner = set.learner.as_mut().filter(|learner| learner.server() == replica);
        let (position, log) = match learner {
            Some(learner) => (&mut learner.position, &learner.log),
            None => (set.replica_mut(replica)?, &self.log),
        };
        position.acked?;
        if position.sent >= last && position.sent_commit >= commit {
            return None;
        }
        let mut bytes = 0;
        let mut records = Vec::new();
        for record in log.after(position.sent)? {
            bytes += record.bytes();
            if bytes > bytes_max && !(at_least_one && records.is_empty()) {
                break;
            }
            records.push(Arc::clone(record));
        }
        if let Some(record) = records.last() {
            position.sent = record.lsn;
        }
        position.sent_commit = commit;
        let sent = |check: &DigestCheck| records.iter().any(|record| record.lsn == check.lsn);
        let check = self.check.filter(sent);
        Some(Batch { epoch, commit, check, more: position.sent < last, records })
    }

    /// Resends the unacknowledged records to `replica`. Called after its connection broke or it
    /// responded that it is not ready.
    pub fn rewind(&mut self, replica: ServerRef) {
        if let Some(position) = self.wait_set_mut().and_then(|set| set.get_mut(replica)) {
            position.rewind();
            self.effects.send = true;
        }
    }

    /// Handles a replica's acknowledgment.
    ///
    /// # Errors
    /// Fails if the replica reports an LSN that is not in this replica's history.
    pub fn acked(&mut self, replica: ServerRef, ack: Ack) -> Result<(), Diverged> {
        self.adopt(ack.epoch, None);
        if ack.epoch != self.epoch || ack.not_ready {
            return Ok(());
        }
        let last = self.last();
        let known = self.state.lineage().contains(ack.last);
        let promoting = matches!(self.role, Role::Promoting(_));
        let Some(position) = self.wait_set_mut().and_then(|set| set.get_mut(replica)) else {
            return Ok(());
        };
        // Replicas may be ahead of a candidate that has not finished fetching.
        let ahead = promoting && ack.last > last;
        if !known && !ahead {
            return Err(Diverged { replica, last: ack.last });
        }
        if let Some(acked) = &mut position.acked {
            *acked = ack.last.max(*acked);
            let acked = *acked;
            // After a rewind, the replica may have more than was sent again. The log is trimmed up
            // to there.
            position.sent = position.sent.max(acked);
            if let Role::Primary(set) = &mut self.role
                && let Some(learner) = set.learner.as_mut().filter(|one| one.server() == replica)
            {
                learner.log.trim(acked);
            }
        }
        self.progress();
        Ok(())
    }

    /// Applies records from a primary or candidate. `contact` is the current state of contact with
    /// the coordinators.
    ///
    /// A batch with a lower epoch, a gap or a foreign history is rejected with a response that
    /// acknowledges none of it. So is every batch while this server is isolated, which means that
    /// one isolated replica is enough to stop a former primary from acknowledging pushes.
    pub fn replicate(
        &mut self,
        incoming: IncomingBatch,
        contact: Contact,
    ) -> (Ack, Result<(), ApplyError>) {
        self.adopt(incoming.epoch, Some(incoming.source));
        let backup =
            matches!(self.role, Role::Backup | Role::Learner) && may_acknowledge(contact, false);
        let mut followed = Ok(Followed::All);
        if backup && incoming.epoch == self.epoch && !self.diverged {
            self.primary = Some(incoming.source);
            followed = self.follow(incoming.records, incoming.check);
            if followed.is_ok() {
                self.commit = self.commit.max(incoming.commit.min(self.last()));
                self.log.trim(self.commit);
            }
        }
        // A damaged replica may have applied the records to garbage. That is no divergence, which
        // tells operators of a bug or of bad memory.
        let diverged = self.diverged && !self.is_damaged();
        let has_followed = matches!(followed, Ok(Followed::All));
        let not_ready = !backup || diverged || self.is_damaged() || !has_followed;
        (Ack { epoch: self.epoch, last: self.last(), not_ready, diverged }, followed.map(drop))
    }

    /// Returns about `bytes_max` bytes of the records after `after`, for a candidate of `epoch`
    /// that has fenced this replica.
    ///
    /// # Errors
    /// Fails if the candidate has been superseded or this replica does not have the records.
    pub fn fetch(
        &self,
        epoch: PrimaryEpoch,
        after: Lsn,
        bytes_max: usize,
    ) -> Result<Vec<Arc<Record>>, FetchRejected> {
        if epoch != self.epoch || !matches!(self.role, Role::Backup) {
            return Err(FetchRejected::Epoch(self.epoch));
        }
        let retained = self.log.after(after).filter(|_| self.state.lineage().contains(after));
        let mut bytes = 0;
        let fits = |record: &&Arc<Record>| {
            let first = bytes == 0;
            bytes += record.bytes();
            first || bytes <= bytes_max
        };
        let records = retained.ok_or(FetchRejected::Position(after))?;
        Ok(records.take_while(fits).cloned().collect())
    }

    /// Applies the records that continue this replica's history, and skips those that are already
    /// part of it.
    pub(super) fn follow(
        &mut self,
        records: Vec<Record>,
        check: Option<DigestCheck>,
    ) -> Result<Followed, ApplyError> {
        for record in records {
            if record.lsn <= self.last() && self.state.lineage().contains(record.lsn) {
                continue;
            }
            if record.lsn.epoch() > self.epoch {
                return Err(ApplyError::Mismatch(record.lsn));
            }
            // The batches that were sent after a deferred record leave a gap.
            if self.state.is_rewriting() && (record.needs_rows() || record.previous > self.last()) {
                return Ok(Followed::UntilRewrite);
            }
            self.effects.skipped_elements += self.state.apply(&record)?.skipped_elements;
            let lsn = record.lsn;
            self.log.push(Arc::new(record));
            if let Some(check) = check.filter(|check| check.lsn == lsn)
                && !self.state.is_rewriting()
                && check.digest != self.state.sample_digest()
            {
                self.diverged = true;
                return Err(ApplyError::Diverged(lsn));
            }
        }
        Ok(Followed::All)
    }
}
