//! The context in which gradients were computed: the positions of the pull, and the round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use downpour_core::cluster::view::JobView;
use downpour_core::id::{Lsn, ShardId, VariableId};
use downpour_core::protocol::progress::{JobProgress, RowUpdates};
use downpour_proto::v1;
use parking_lot::Mutex;

use crate::JobState;

/// The shard positions at which a pull read its values.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PullPosition {
    /// For each shard read, the LSN up to which the values include every record (the minimum over
    /// several messages).
    pub lsns: BTreeMap<ShardId, Lsn>,
    /// For each shard read, its clock (also the minimum): the most steps that any worker was known
    /// to have finished.
    pub clocks: BTreeMap<ShardId, u64>,
    /// For a pull with [`crate::OptimizerState`], the sequence number of the session's last push
    /// that each shard had applied (also the minimum).
    pub sequences: BTreeMap<ShardId, u64>,
    /// For each response of a shard, an LSN after which none of its values has changed.
    pub changes: Vec<(ShardId, Lsn)>,
    /// The job's progress, if shard 0 was read. See [`crate::PullOptions::progress`].
    pub progress: JobProgress,
    /// See [`crate::PullOptions::row_updates`].
    pub row_updates: RowUpdates,
}

/// Receives the sequence number of each part of a push, before that is sent. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct PushSequences(Arc<Mutex<Sequences>>);

#[derive(Debug, Default)]
struct Sequences {
    by_shard: BTreeMap<ShardId, u64>,
    /// A state with the shards that got the push, once any has.
    state: Option<Arc<JobState>>,
}

impl PushSequences {
    pub(crate) fn record(
        &self,
        state: &Arc<JobState>,
        parts: impl Iterator<Item = (ShardId, u64)>,
    ) {
        let mut sequences = self.0.lock();
        sequences.by_shard.extend(parts);
        sequences.state = Some(Arc::clone(state));
    }

    /// Returns the number on each shard of `view`, or `None` where there is none so far. It is 0
    /// for a push that the shards have inherited in a reshard.
    #[must_use]
    pub fn of_shards(&self, view: &JobView) -> Vec<Option<u64>> {
        let Sequences { by_shard, state } = &*self.0.lock();
        let is_inherited = state.as_ref().is_some_and(|state| !state.view.has_same_shards(view));
        if is_inherited && !by_shard.is_empty() {
            return vec![Some(0); view.spec.shards as usize];
        }
        (0..view.spec.shards).map(|shard| by_shard.get(&ShardId(shard)).copied()).collect()
    }

    /// Returns the number of the session's parts that came between a pull and this push.
    #[must_use]
    pub fn parts_since(&self, pulled: &PullPosition) -> u64 {
        let between = |(shard, own): (_, &u64)| {
            own.checked_sub(*pulled.sequences.get(shard)?)?.checked_sub(1)
        };
        self.0.lock().by_shard.iter().filter_map(between).sum()
    }
}

impl PullPosition {
    /// Returns the read position that a push reports to `shard`.
    pub(crate) fn read(&self, shard: ShardId) -> Option<v1::Read> {
        let lsn = self.lsns.get(&shard)?.0;
        let clock = *self.clocks.get(&shard)?;
        Some(v1::Read { lsn, clock })
    }
}

/// The synchronous round of a step. Servers buffer the gradients of its variables until the round
/// ends, then apply them together with those of the other workers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepRound {
    /// The round number, starting at 1.
    pub number: u64,
    /// The variables that are updated synchronously.
    pub variables: Arc<BTreeSet<VariableId>>,
}

impl StepRound {
    /// Converts the gradient updates of synchronous variables into contributions to this round.
    /// The tables of a pack are either all synchronous, or none is.
    pub(crate) fn mark(&self, updates: &mut [v1::Update]) {
        use v1::contribution::Body as Part;
        use v1::update::Body;
        for update in updates {
            if !self.variables.contains(&VariableId(update.variable)) {
                continue;
            }
            let body = match update.body.take() {
                Some(Body::Rows(rows)) => Part::Rows(rows),
                Some(Body::Gradients(blocks)) => Part::Gradients(blocks),
                other => {
                    update.body = other;
                    continue;
                }
            };
            let contribution = v1::Contribution { round: self.number, body: Some(body) };
            update.body = Some(Body::Contribution(contribution));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_synchronous_gradients_become_contributions() {
        let rows = |variable| v1::Update {
            variable,
            body: Some(v1::update::Body::Rows(v1::RowGradients::default())),
            ..Default::default()
        };
        let values = v1::Update {
            variable: 3,
            body: Some(v1::update::Body::Values(v1::DenseBlocks::default())),
            ..Default::default()
        };
        let mut updates = vec![rows(1), rows(2), values.clone()];
        let variables = Arc::new([VariableId(2), VariableId(3)].into());
        StepRound { number: 7, variables }.mark(&mut updates);
        assert_eq!((&updates[0], &updates[2]), (&rows(1), &values));
        let Some(v1::update::Body::Contribution(contribution)) = &updates[1].body else {
            panic!("not a contribution: {:?}", updates[1]);
        };
        assert_eq!(contribution.round, 7);
        assert!(matches!(contribution.body, Some(v1::contribution::Body::Rows(_))));
    }
}
