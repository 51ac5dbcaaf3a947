//! Promotion of a new primary: fence the other replicas, catch up, then serve
//! (docs/internals/protocol.md 5).

use downpour_core::id::{Lsn, PrimaryEpoch, ServerRef};
use thiserror::Error;

use super::{Role, Shard};
use crate::shard::state::ApplyError;
use crate::storage::record::Record;

/// The next step for a replica that is being promoted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Promotion {
    /// This replica has diverged from the previous primary. One of these replicas should serve
    /// instead.
    Yield(Vec<ServerRef>),
    /// Request that these replicas adopt the epoch.
    Fence(Vec<ServerRef>),
    /// Fetch missing records from another replica.
    Fetch {
        /// The most up-to-date replica.
        from: ServerRef,
        /// This replica's last LSN, after which records are fetched.
        after: Lsn,
    },
    /// Wait for these replicas to receive the records that they lack.
    CatchUp(Vec<ServerRef>),
    /// Nothing remains to be done: the replica is serving or is no longer a candidate.
    Done,
}

/// A replica's response to a fence request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceResult {
    /// The highest epoch that the replica has seen. If it exceeds the requested epoch, the
    /// candidate has been superseded.
    pub epoch: PrimaryEpoch,
    /// The LSN up to which the replica has all records.
    pub last: Lsn,
    /// True if the replica cannot report its position yet.
    pub not_ready: bool,
}

/// The error returned when a replica has records outside this replica's history. The protocol makes
/// this impossible, so that replica must leave the in-sync set.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("replica {replica} is at LSN {last}, which is not in this replica's history")]
pub struct Diverged {
    /// The diverged replica.
    pub replica: ServerRef,
    /// The diverged replica's last LSN.
    pub last: Lsn,
}

impl Shard {
    /// Handles a candidate's fence request: adopts `epoch`, rejects lower epochs permanently, and
    /// reports this replica's position.
    pub fn fence(&mut self, epoch: PrimaryEpoch, candidate: ServerRef) -> FenceResult {
        if self.may_be_of_successor(epoch) {
            return FenceResult { epoch: self.epoch, last: self.last(), not_ready: true };
        }
        self.adopt(epoch, Some(candidate));
        // Each epoch has one primary, so no other server can be the candidate of an epoch that this
        // replica leads.
        let not_ready = !matches!(self.role, Role::Backup) || self.diverged;
        if epoch == self.epoch && !not_ready {
            self.primary = Some(candidate);
        }
        FenceResult { epoch: self.epoch, last: self.last(), not_ready }
    }

    /// Returns the next step of the promotion.
    #[must_use]
    pub fn promotion(&self) -> Promotion {
        let Role::Promoting(set) = &self.role else { return Promotion::Done };
        if self.diverged && set.replicas().next().is_some() {
            return Promotion::Yield(set.replicas().map(|(server, _)| server).collect());
        }
        let unfenced: Vec<_> =
            set.replicas().filter(|(_, m)| m.acked.is_none()).map(|(server, _)| server).collect();
        if !unfenced.is_empty() {
            return Promotion::Fence(unfenced);
        }
        let last = self.last();
        let furthest = set.replicas().max_by_key(|(_, replica)| replica.acked);
        match furthest {
            Some((from, replica)) if replica.acked > Some(last) => {
                Promotion::Fetch { from, after: last }
            }
            _ => Promotion::CatchUp(
                (set.replicas().filter(|(_, m)| m.acked != Some(last)))
                    .map(|(server, _)| server)
                    .collect(),
            ),
        }
    }

    /// Handles a replica's response to the fence request of `epoch`.
    ///
    /// # Errors
    /// Fails if the replica has diverged, so that it can neither supply records nor be caught up.
    pub fn fenced(
        &mut self,
        epoch: PrimaryEpoch,
        replica: ServerRef,
        response: FenceResult,
    ) -> Result<(), Diverged> {
        self.adopt(response.epoch, None);
        if epoch != self.epoch || response.epoch != epoch || response.not_ready {
            return Ok(());
        }
        let FenceResult { last, .. } = response;
        let known = last > self.last() || self.state.lineage().contains(last);
        if let Role::Promoting(set) = &mut self.role
            && let Some(position) = set.get_mut(replica)
            && position.acked.is_none()
        {
            if !known {
                return Err(Diverged { replica, last });
            }
            position.acked = Some(last);
            position.rewind();
        }
        self.progress();
        Ok(())
    }

    /// Applies the missing records that this candidate fetched from another replica. If the
    /// replica is rewriting afterward, it may have left some for another fetch.
    ///
    /// # Errors
    /// Fails if the records do not continue this replica's history.
    pub fn fetched(&mut self, epoch: PrimaryEpoch, records: Vec<Record>) -> Result<(), ApplyError> {
        if epoch == self.epoch && matches!(self.role, Role::Promoting(_)) {
            self.follow(records, None)?;
        }
        self.progress();
        Ok(())
    }

    /// Returns the replicas that [`Shard::fenced`] accepted before the fetch but whose position is
    /// not in the fetched history.
    #[must_use]
    pub fn diverged(&self) -> Vec<Diverged> {
        let Role::Promoting(set) = &self.role else { return Vec::new() };
        let is_foreign = |last: &Lsn| *last <= self.last() && !self.state.lineage().contains(*last);
        set.replicas()
            .filter_map(|(replica, position)| Some((replica, position.acked.filter(is_foreign)?)))
            .map(|(replica, last)| Diverged { replica, last })
            .collect()
    }
}
