//! The replicas that a primary waits for.

use std::collections::BTreeMap;

use downpour_core::id::{Lsn, ServerRef};
use downpour_core::routing::ShardRoute;

use super::learner::Learner;

/// The in-sync replicas other than the primary. A push is acknowledged once all of them have it. A
/// replica leaves the set only when a committed route without it is read back
/// (docs/internals/protocol.md 3.2).
#[derive(Debug, Default)]
pub struct WaitSet {
    replicas: BTreeMap<ServerRef, ReplicaProgress>,
    /// The learner, if any. The primary waits for it from shortly before its addition is proposed,
    /// but counts it as in sync only once that is known to be committed.
    pub(super) learner: Option<Learner>,
}

/// The replication progress of one replica.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaProgress {
    /// The LSN up to which the replica has all records, or `None` if it has not been fenced yet.
    pub acked: Option<Lsn>,
    /// The last LSN sent to the replica, and the commit LSN sent with it.
    pub(super) sent: Lsn,
    pub(super) sent_commit: Lsn,
}

impl WaitSet {
    pub(super) fn new(replicas: impl Iterator<Item = ServerRef>) -> Self {
        let replicas = replicas.map(|server| (server, ReplicaProgress::default())).collect();
        WaitSet { replicas, learner: None }
    }

    /// Returns the number of in-sync replicas other than the primary.
    #[must_use]
    pub fn len(&self) -> usize {
        self.replicas.len()
    }

    /// Returns true if the primary is the only in-sync replica.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.replicas.is_empty()
    }

    /// Iterates over the replicas and their progress.
    pub fn replicas(&self) -> impl Iterator<Item = (ServerRef, &ReplicaProgress)> {
        self.replicas.iter().map(|(server, replica)| (*server, replica))
    }

    /// Applies a committed set that was read back. `known` is the previous set version. Remaining
    /// replicas keep their progress, and removed ones are no longer waited for. Returns the learner
    /// if it was added to the set or dropped.
    pub(super) fn replace(
        &mut self,
        route: &ShardRoute,
        known: u64,
        me: ServerRef,
    ) -> Option<Learner> {
        let mut old = std::mem::take(&mut self.replicas);
        if let Some(learner) = &self.learner {
            old.insert(learner.server(), learner.position);
        }
        let position = |server| old.get(&server).copied().unwrap_or_default();
        self.replicas = route.others(me).map(|server| (server, position(server))).collect();
        let replicas = &self.replicas;
        self.learner.take_if(|learner| {
            replicas.contains_key(&learner.server())
                || !learner.remains_valid(route.learner, known, route.set_version)
        })
    }

    pub(super) fn replica_mut(&mut self, server: ServerRef) -> Option<&mut ReplicaProgress> {
        self.replicas.get_mut(&server)
    }

    /// Returns the progress of an in-sync replica or the learner.
    pub(super) fn get_mut(&mut self, server: ServerRef) -> Option<&mut ReplicaProgress> {
        let learner = self.learner.as_mut().filter(|learner| learner.server() == server);
        match learner {
            Some(learner) => Some(&mut learner.position),
            None => self.replicas.get_mut(&server),
        }
    }

    /// Returns the highest LSN, up to `last`, that every awaited replica has. Returns `None` while
    /// any replica's position is unknown.
    pub(super) fn committed(&self, last: Lsn) -> Option<Lsn> {
        let learner = self.learner.iter().filter(|learner| learner.waited_for());
        let mut positions = self.replicas.values().chain(learner.map(|learner| &learner.position));
        positions.try_fold(last, |commit, replica| Some(commit.min(replica.acked?)))
    }

    /// Planted bug: assumes that all replicas are at `last` without checking.
    pub(super) fn assume_caught_up(&mut self, last: Lsn) {
        for replica in self.replicas.values_mut() {
            (replica.acked, replica.sent) = (Some(last), last);
        }
    }

    /// Returns true if every replica is fenced and has exactly the log that ends at `last`.
    pub(super) fn all_caught_up(&self, last: Lsn) -> bool {
        self.replicas.values().all(|replica| replica.acked == Some(last))
    }
}

impl ReplicaProgress {
    /// Returns the commit LSN last sent to the replica.
    #[must_use]
    pub fn sent_commit(&self) -> Lsn {
        self.sent_commit
    }

    /// Resets the send position so that unacknowledged records are sent again.
    pub(super) fn rewind(&mut self) {
        self.sent = self.acked.unwrap_or_default();
        self.sent_commit = Lsn::ZERO;
    }
}
