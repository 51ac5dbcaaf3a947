//! Pending proposals, by log index, and pending reads, by the index they need.
//!
//! There are no timers here: a caller that times out drops its receiver.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use super::handle::Error;
use crate::state::Outcome;

/// Maximum number of proposals waiting to be committed.
const PROPOSALS_MAX: usize = 4096;

type ProposalReply = oneshot::Sender<Result<Outcome, Error>>;
pub(super) type ReadReply = oneshot::Sender<Result<(), Error>>;

/// Proposals that this member appended as leader.
#[derive(Debug, Default)]
pub(super) struct Proposals(BTreeMap<u64, (u64, ProposalReply)>);

impl Proposals {
    pub(super) fn full(&self) -> bool {
        self.0.len() >= PROPOSALS_MAX
    }

    pub(super) fn add(&mut self, index: u64, term: u64, reply: ProposalReply) {
        // An earlier proposal at this index was lost along with its term.
        if let Some((_, replaced)) = self.0.insert(index, (term, reply)) {
            let _ = replaced.send(Err(Error::Overwritten));
        }
    }

    /// Resolves the proposal at `index`. The applied entry is that proposal only if the terms
    /// match.
    pub(super) fn applied(&mut self, index: u64, term: u64, outcome: Option<Outcome>) {
        let Some((proposed, reply)) = self.0.remove(&index) else { return };
        let _ = reply.send(match outcome {
            Some(outcome) if proposed == term => Ok(outcome),
            _ => Err(Error::Overwritten),
        });
    }

    /// Fails the proposals up to `index` with an unknown outcome, because a snapshot replaced those
    /// entries.
    pub(super) fn skipped(&mut self, index: u64) {
        let later = self.0.split_off(&(index + 1));
        self.abandon();
        self.0 = later;
    }

    /// Fails all proposals with an unknown outcome.
    pub(super) fn abandon(&mut self) {
        for (_, reply) in std::mem::take(&mut self.0).into_values() {
            let _ = reply.send(Err(Error::Unknown));
        }
    }

    /// Removes proposals whose callers no longer wait.
    pub(super) fn prune(&mut self) {
        self.0.retain(|_, (_, reply)| !reply.is_closed());
    }
}

/// Pending reads in three stages: waiting for a ReadIndex, in flight (one ReadIndex covers a
/// batch), and waiting for their index to be applied.
#[derive(Debug, Default)]
pub(super) struct Reads {
    waiting: Vec<ReadReply>,
    in_flight: Option<(u64, Vec<ReadReply>)>,
    granted: Vec<(u64, ReadReply)>,
    last_context: u64,
}

impl Reads {
    pub(super) fn add(&mut self, reply: ReadReply) {
        self.waiting.push(reply);
    }

    /// Starts a batch and returns its ReadIndex context. Returns `None` if no reads wait or the
    /// previous batch is still in flight.
    pub(super) fn begin(&mut self) -> Option<u64> {
        if self.in_flight.is_some() || self.waiting.is_empty() {
            return None;
        }
        self.last_context += 1;
        self.in_flight = Some((self.last_context, std::mem::take(&mut self.waiting)));
        Some(self.last_context)
    }

    /// Records that leadership was confirmed for a batch. Its reads complete once `index` is
    /// applied.
    pub(super) fn grant(&mut self, context: u64, index: u64) {
        if let Some((_, replies)) = self.in_flight.take_if(|(in_flight, _)| *in_flight == context) {
            self.granted.extend(replies.into_iter().map(|reply| (index, reply)));
        }
    }

    pub(super) fn complete_applied(&mut self, applied: u64) {
        for (_, reply) in self.granted.extract_if(.., |(index, _)| *index <= applied) {
            let _ = reply.send(Ok(()));
        }
    }

    /// Fails the unconfirmed reads because this member is not the leader. Raft has discarded their
    /// ReadIndex.
    pub(super) fn fail(&mut self, leader: Option<u64>) {
        let in_flight = self.in_flight.take().into_iter().flat_map(|(_, replies)| replies);
        for reply in self.waiting.drain(..).chain(in_flight) {
            let _ = reply.send(Err(Error::NotLeader { leader }));
        }
    }

    /// Removes reads whose callers no longer wait.
    pub(super) fn prune(&mut self) {
        self.waiting.retain(|reply| !reply.is_closed());
        self.granted.retain(|(_, reply)| !reply.is_closed());
    }
}
