//! The leases of all workers of a task queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::WorkerLeases;
use crate::id::SessionId;

/// A worker is a straggler if its step latency exceeds the median of the others by this factor.
const STRAGGLER_FACTOR: u64 = 2;

/// Returns true if a step latency is a straggler's. `all` has those of all workers, ascending.
#[must_use]
pub fn is_straggling(step_us: u64, all: &[u64]) -> bool {
    // A straggler's own latency sorts after the median of the others, so it does not shift it.
    let median = all.len().checked_sub(2).map(|last| all[last / 2]);
    median.is_some_and(|median| step_us > median.saturating_mul(STRAGGLER_FACTOR))
}

/// The leases by session, with running totals, so that a request does not scan all workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Workers {
    /// Copies of the queue share the leases, because the coordinator copies it for each commit.
    leases: BTreeMap<SessionId, Arc<WorkerLeases>>,
    started: usize,
    ahead: usize,
    unpushed: usize,
    /// The known step latencies, in ascending order.
    steps_us: Vec<u64>,
}

impl Workers {
    pub(super) fn get(&self, session: SessionId) -> Option<&WorkerLeases> {
        self.leases.get(&session).map(AsRef::as_ref)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (SessionId, &WorkerLeases)> {
        self.leases.iter().map(|(session, leases)| (*session, leases.as_ref()))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &WorkerLeases> {
        self.leases.values().map(AsRef::as_ref)
    }

    pub(super) fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns the number of tasks that are started or leased ahead.
    pub(super) fn leased(&self) -> usize {
        self.started + self.ahead
    }

    /// Returns the number of tasks that are leased ahead.
    pub(super) fn ahead(&self) -> usize {
        self.ahead
    }

    /// Returns the number of tasks that are done, but still wait for a push.
    pub(super) fn unpushed(&self) -> usize {
        self.unpushed
    }

    /// Changes the leases of a session, which are created if it has none.
    pub(super) fn update<T>(
        &mut self,
        session: SessionId,
        change: impl FnOnce(&mut WorkerLeases) -> T,
    ) -> T {
        let leases = Arc::make_mut(self.leases.entry(session).or_default());
        let started = leases.started.len();
        let ahead = leases.ahead.len();
        let unpushed = leases.unpushed.len();
        let step_us = leases.step_us;
        let result = change(leases);
        self.started = self.started + leases.started.len() - started;
        self.ahead = self.ahead + leases.ahead.len() - ahead;
        self.unpushed = self.unpushed + leases.unpushed.len() - unpushed;
        if leases.step_us != step_us {
            if let Ok(at) = self.steps_us.binary_search(&step_us) {
                self.steps_us.remove(at);
            }
            if leases.step_us > 0 {
                let (Ok(at) | Err(at)) = self.steps_us.binary_search(&leases.step_us);
                self.steps_us.insert(at, leases.step_us);
            }
        }
        result
    }

    /// Removes a session and returns its leases, which are empty if it had none.
    pub(super) fn remove(&mut self, session: SessionId) -> WorkerLeases {
        let leases = self.update(session, std::mem::take);
        self.leases.remove(&session);
        leases
    }

    /// See [`TaskQueue::is_straggler`](super::TaskQueue::is_straggler).
    pub(super) fn is_straggler(&self, session: SessionId) -> bool {
        is_straggling(self.get(session).map_or(0, |leases| leases.step_us), &self.steps_us)
    }
}

impl FromIterator<(SessionId, WorkerLeases)> for Workers {
    fn from_iter<I: IntoIterator<Item = (SessionId, WorkerLeases)>>(all: I) -> Self {
        let mut workers = Workers::default();
        for (session, leases) in all {
            workers.update(session, |empty| *empty = leases);
        }
        workers
    }
}
