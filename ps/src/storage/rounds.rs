//! Buffers the contributions to the open round of synchronous training (docs/internals/protocol.md
//! 7).
//!
//! Contributions are stored as received. At the end of the round, they are summed in session order
//! and divided by the number of contributors. This is plain `f32` arithmetic in a fixed order, so
//! every replica computes identical bits.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use downpour_core::id::{SessionId, VariableId};
use downpour_core::model::optimizer::{Merge, PushRate};
use downpour_core::model::tensor_bytes::floats;
use downpour_core::protocol::clocks::Round;
use downpour_core::protocol::dedup::ClosedSessions;
use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::progress::JobProgress;
use downpour_proto::convert::progress;
use downpour_proto::tensor::{KEY_BYTES, Keys};
use downpour_proto::{Invalid, v1};

use crate::storage::record::{Blocks, Change, Update};
use crate::storage::table::remove_items;

/// Approximate memory cost of a buffered update without its tensors, in bytes. It also bounds the
/// number of updates.
const UPDATE_BYTES: usize = 128;

/// Returns the memory cost of buffering a change, in bytes.
pub(crate) fn cost(change: &Change) -> usize {
    UPDATE_BYTES + change.bytes()
}

/// Returns the memory cost of buffering an update, with one change for each of its variables.
pub(crate) fn update_cost(update: &Update) -> usize {
    update.runs.len() * UPDATE_BYTES + update.change.bytes()
}

/// The buffered contributions of one shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Contributions {
    sessions: BTreeMap<SessionId, Contribution>,
    bytes: usize,
}

/// One session's contribution to one round.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Contribution {
    pub(crate) round: u64,
    /// The updates, in arrival order.
    pub(crate) updates: Vec<(VariableId, Change)>,
    /// The latest learning rate inputs for each variable in `updates`.
    pub(crate) rates: BTreeMap<VariableId, PushRate>,
    /// The ranges of records of the latest push.
    pub(crate) steps: Vec<TaskStep>,
    /// What that push adds to the job's progress.
    pub(crate) trained: JobProgress,
}

impl Contribution {
    fn bytes(&self) -> usize {
        self.updates.iter().map(|(_, change)| cost(change)).sum()
    }
}

impl Contributions {
    /// Returns the memory cost of all buffered gradients, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the memory cost in bytes and the number of updates buffered for one session.
    pub(crate) fn session_usage(&self, session: SessionId) -> (usize, usize) {
        self.sessions
            .get(&session)
            .map_or((0, 0), |buffered| (buffered.bytes(), buffered.updates.len()))
    }

    /// Returns the memory cost of the gradients buffered for closed sessions, in bytes.
    pub(crate) fn closed_bytes(&self, closed: &ClosedSessions) -> usize {
        let closed_bytes = self.sessions.iter().filter(|(session, _)| closed.contains(**session));
        closed_bytes.map(|(_, buffered)| buffered.bytes()).sum()
    }

    /// Drops the contributions of closed sessions. They may belong to a round that never ends, in
    /// which case nothing else would free them.
    pub(crate) fn drop_closed(&mut self, closed: &ClosedSessions) {
        self.sessions.retain(|session, _| !closed.contains(*session));
        self.bytes = self.sessions.values().map(Contribution::bytes).sum();
    }

    /// Drops the gradients of a table's rows with the ascending `deleted` keys.
    pub(crate) fn drop_rows(&mut self, table: VariableId, deleted: &[u64]) {
        for (id, change) in self.sessions.values_mut().flat_map(|buffered| &mut buffered.updates) {
            let Change::Rows { keys, gradients } = change else { continue };
            let all = Keys::trusted(keys).iter().enumerate();
            let found = all.filter(|(_, key)| *id == table && deleted.binary_search(key).is_ok());
            let positions = Vec::from_iter(found.map(|(at, _)| at));
            if !positions.is_empty() {
                let row_bytes = gradients.len() / (keys.len() / KEY_BYTES);
                *gradients = remove_items(gradients, row_bytes, &positions);
                *keys = remove_items(keys, KEY_BYTES, &positions);
                self.bytes -= positions.len() * (KEY_BYTES + row_bytes);
            }
        }
    }

    /// Returns true if the session has contributed to a later round, so that `round` has ended for
    /// it.
    pub(crate) fn is_over(&self, session: SessionId, round: u64) -> bool {
        self.sessions.get(&session).is_some_and(|known| known.round > round)
    }

    /// Buffers gradients until their round ends. An empty list of rows makes its table count the
    /// step. A session may push repeatedly for one round, so no other empty change is stored. Only
    /// the session's latest round is kept; returns true if that dropped any gradients.
    pub(crate) fn insert(
        &mut self,
        session: SessionId,
        round: u64,
        variable: VariableId,
        change: Change,
    ) -> bool {
        let buffered = self.sessions.entry(session).or_default();
        let drops =
            buffered.round > round || (buffered.round < round && !buffered.updates.is_empty());
        if buffered.round < round {
            // A session that contributes to a round knows that earlier rounds have ended.
            self.bytes -= buffered.bytes();
            *buffered = Contribution { round, ..Contribution::default() };
        }
        let is_first = || buffered.updates.iter().all(|(known, _)| *known != variable);
        let is_needed = !change.is_empty() || (matches!(change, Change::Rows { .. }) && is_first());
        if buffered.round == round && is_needed {
            self.bytes += cost(&change);
            buffered.updates.push((variable, change));
        }
        drops
    }

    /// Records the learning rate inputs of the gradients that were just inserted, unless they were
    /// dropped.
    pub(crate) fn set_rate(
        &mut self,
        session: SessionId,
        round: u64,
        variable: VariableId,
        rate: PushRate,
    ) {
        if let Some(buffered) = self.sessions.get_mut(&session)
            && buffered.round == round
            && buffered.updates.last().is_some_and(|(last, _)| *last == variable)
        {
            buffered.rates.insert(variable, rate);
        }
    }

    /// Records what a session's push adds to the job's progress, even if it has no gradients for
    /// this shard. Returns true if that dropped the gradients of an earlier round.
    pub(crate) fn set_trained(
        &mut self,
        session: SessionId,
        round: u64,
        trained: JobProgress,
    ) -> bool {
        let buffered = self.sessions.entry(session).or_default();
        let drops = buffered.round < round && !buffered.updates.is_empty();
        if buffered.round < round {
            self.bytes -= buffered.bytes();
            *buffered = Contribution { round, ..Contribution::default() };
        }
        if buffered.round == round {
            buffered.trained = trained;
        }
        drops
    }

    /// Iterates over the progress of the round's contributors, in session order.
    pub(crate) fn trained(&self, round: &Round) -> impl Iterator<Item = JobProgress> {
        self.of_round(round).map(|buffered| buffered.trained)
    }

    /// Records the ranges of records that the gradients which were just inserted come from.
    pub(crate) fn set_steps(&mut self, session: SessionId, round: u64, steps: &[TaskStep]) {
        if let Some(buffered) = self.sessions.get_mut(&session)
            && buffered.round == round
        {
            buffered.steps = steps.to_vec();
        }
    }

    /// Iterates over the ranges of records of the round's contributors.
    pub(crate) fn steps(&self, round: &Round) -> impl Iterator<Item = &TaskStep> {
        self.of_round(round).flat_map(|buffered| &buffered.steps)
    }

    /// Returns the mean of the learning rate inputs that the round's contributors sent for a
    /// variable.
    pub(crate) fn rate(&self, round: &Round, variable: VariableId) -> PushRate {
        PushRate::mean(self.of_round(round).filter_map(|one| one.rates.get(&variable).copied()))
    }

    /// Iterates over all buffered updates.
    pub(crate) fn updates(&self) -> impl Iterator<Item = &(VariableId, Change)> {
        self.sessions.values().flat_map(|buffered| &buffered.updates)
    }

    /// Returns the variables for which the round's contributors sent gradients.
    pub(crate) fn variables(&self, round: &Round) -> BTreeSet<VariableId> {
        self.round_updates(round).map(|(variable, _)| *variable).collect()
    }

    /// Iterates over the gradients of the round's contributors for a variable, in session order.
    pub(crate) fn gradients(
        &self,
        round: &Round,
        variable: VariableId,
    ) -> impl Iterator<Item = &Change> {
        self.round_updates(round).filter(move |(id, _)| *id == variable).map(|(_, change)| change)
    }

    fn round_updates(&self, round: &Round) -> impl Iterator<Item = &(VariableId, Change)> {
        self.of_round(round).flat_map(|buffered| &buffered.updates)
    }

    fn of_round(&self, round: &Round) -> impl Iterator<Item = &Contribution> {
        let buffered =
            round.contributors.iter().filter_map(|contributor| self.sessions.get(contributor));
        buffered.filter(|buffered| buffered.round == round.number)
    }

    /// Drops the contributions to rounds up to `number` and those of closed sessions.
    pub(crate) fn end_round(&mut self, number: u64, closed: &ClosedSessions) {
        self.sessions
            .retain(|session, buffered| buffered.round > number && !closed.contains(*session));
        self.bytes = self.sessions.values().map(Contribution::bytes).sum();
    }

    /// Returns the contribution of the first session after `after`. Snapshots use this to iterate.
    pub(crate) fn after(&self, after: SessionId) -> Option<(SessionId, &Contribution)> {
        let mut later = self.sessions.range((Bound::Excluded(after), Bound::Unbounded));
        later.next().map(|(session, buffered)| (*session, buffered))
    }

    /// Restores one session's contribution from a snapshot.
    pub(crate) fn restore(
        &mut self,
        session: SessionId,
        contribution: Contribution,
    ) -> Result<(), Invalid> {
        if session.0 == 0 || contribution.round == 0 || self.sessions.contains_key(&session) {
            return Err(Invalid::new(
                "contribution.session",
                "the session or its round is missing, or the session appears twice",
            ));
        }
        self.bytes += contribution.bytes();
        self.sessions.insert(session, contribution);
        Ok(())
    }

    /// Writes the canonical encoding to `sink`, one word at a time.
    pub(crate) fn encode(&self, sink: &mut impl FnMut(u64)) {
        for (session, Contribution { round, updates, rates, steps, trained }) in &self.sessions {
            trained.words().into_iter().for_each(&mut *sink);
            rates.values().flat_map(|rate| [rate.steps, rate.samples]).for_each(&mut *sink);
            steps.iter().flat_map(|step| [step.run, step.task, step.rows]).for_each(&mut *sink);
            let bits = rates.values().flat_map(|rate| [rate.scale, rate.epoch].map(f32::to_bits));
            bits.for_each(|bits| sink(bits.into()));
            [session.0, *round, updates.len() as u64].into_iter().for_each(&mut *sink);
            for (variable, change) in updates {
                sink(variable.0.into());
                change.encode(sink);
            }
        }
    }

    /// Writes a summary of each contribution to `sink`, for a sampled digest.
    pub(crate) fn sample(&self, sink: &mut impl FnMut(u64)) {
        for (session, buffered) in &self.sessions {
            [session.0, buffered.round, buffered.bytes() as u64].into_iter().for_each(&mut *sink);
        }
    }
}

pub(crate) fn to_proto(
    session: SessionId,
    contribution: &Contribution,
) -> v1::SnapshotContribution {
    let update = |(variable, change): &(VariableId, Change)| {
        change.to_proto(*variable, contribution.rates.get(variable).copied().unwrap_or_default())
    };
    v1::SnapshotContribution {
        session: session.0,
        round: contribution.round,
        updates: contribution.updates.iter().map(update).collect(),
        steps: contribution.steps.iter().copied().map(Into::into).collect(),
        trained: progress::to_wire(contribution.trained),
    }
}

/// Combines the changes of a buffer. `block_bytes` returns the size of each block.
pub(crate) fn merged_blocks<'a>(
    merge: Merge,
    changes: impl Iterator<Item = &'a Change>,
    block_bytes: impl Fn(u32) -> usize,
) -> Blocks {
    let mut pushes: BTreeMap<u32, Vec<&[u8]>> = BTreeMap::new();
    for change in changes {
        let Change::Gradients(blocks) = change else { continue };
        let mut rest = &blocks.floats[..];
        for &number in &blocks.numbers {
            let (block, after) = rest.split_at(block_bytes(number));
            pushes.entry(number).or_default().push(block);
            rest = after;
        }
    }
    let combined: Vec<u8> = pushes.values().flat_map(|block| merge.combine(block)).collect();
    Blocks { numbers: pushes.into_keys().collect(), floats: combined.into() }
}

/// An accumulator for gradients that cover different sets of rows or blocks.
#[derive(Debug, Default)]
pub(crate) struct GradientSum {
    /// The range in `floats` of each row or block, and the number of terms in its sum.
    ranges: BTreeMap<u64, (Range<usize>, usize)>,
    floats: Vec<f32>,
}

impl GradientSum {
    /// Adds the gradients of rows.
    pub(crate) fn add_rows(&mut self, keys: Keys<'_>, gradients: &[u8]) {
        let row_bytes = gradients.len() / keys.len().max(1);
        for (key, row) in keys.iter().zip(gradients.chunks_exact(row_bytes.max(1))) {
            self.add(key, row);
        }
    }

    /// Adds the gradients of dense blocks. `block_bytes` returns the size of each block.
    pub(crate) fn add_blocks(&mut self, blocks: &Blocks, block_bytes: impl Fn(u32) -> usize) {
        let mut rest = &blocks.floats[..];
        for &number in &blocks.numbers {
            let (gradient, after) = rest.split_at(block_bytes(number));
            self.add(number.into(), gradient);
            rest = after;
        }
    }

    fn add(&mut self, id: u64, gradient: &[u8]) {
        let start = self.floats.len();
        let (range, terms) =
            self.ranges.entry(id).or_insert((start..start + gradient.len() / size_of::<f32>(), 0));
        *terms += 1;
        if range.start == start {
            self.floats.resize(range.end, 0.0);
        }
        let sums = &mut self.floats[range.clone()];
        sums.iter_mut().zip(floats(gradient)).for_each(|(sum, one)| *sum += one);
    }

    /// Returns the keys or block numbers in ascending order, and the raw bytes of their sums
    /// divided by `contributors`, or by their own number of terms if that is `None`.
    pub(crate) fn mean(self, contributors: Option<usize>) -> (Vec<u64>, Vec<u8>) {
        let mut raw = Vec::with_capacity(self.floats.len() * size_of::<f32>());
        for (range, terms) in self.ranges.values() {
            let divisor = contributors.unwrap_or(*terms) as f32;
            for sum in &self.floats[range.clone()] {
                raw.extend_from_slice(&(sum / divisor).to_le_bytes());
            }
        }
        (self.ranges.into_keys().collect(), raw)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(floats: &[f32]) -> Vec<u8> {
        floats.iter().flat_map(|float| float.to_le_bytes()).collect()
    }

    fn keys(keys: &[u64]) -> Vec<u8> {
        keys.iter().flat_map(|key| key.to_le_bytes()).collect()
    }

    #[test]
    fn mean_counts_contributors_without_a_gradient_for_the_row() {
        let mut sum = GradientSum::default();
        sum.add_rows(Keys::trusted(&keys(&[3, 9])), &raw(&[1.0, 2.0, 3.0, 4.0]));
        sum.add_rows(Keys::trusted(&keys(&[1, 9])), &raw(&[8.0, 8.0, 5.0, 6.0]));
        sum.add_rows(Keys::trusted(&[]), &[]);
        let (ids, means) = sum.mean(Some(4));
        assert_eq!(ids, [1, 3, 9]);
        assert_eq!(means, raw(&[2.0, 2.0, 0.25, 0.5, 2.0, 2.5]));
    }

    #[test]
    fn mean_of_observations_counts_only_those_that_were_pushed() {
        let mut sum = GradientSum::default();
        sum.add(0, &raw(&[1.0]));
        sum.add(1, &raw(&[3.0]));
        sum.add(1, &raw(&[5.0]));
        assert_eq!(sum.mean(None), (vec![0, 1], raw(&[1.0, 4.0])));
    }

    #[test]
    fn iteration_ends_after_the_highest_session_id() {
        let mut buffered = Contributions::default();
        for session in [1, u64::MAX] {
            let contribution = Contribution { round: 1, ..Contribution::default() };
            buffered.restore(SessionId(session), contribution).expect("the session is new");
        }
        let after = |session| buffered.after(SessionId(session)).map(|(session, _)| session.0);
        assert_eq!((after(0), after(1), after(u64::MAX)), (Some(1), Some(u64::MAX), None));
    }

    #[test]
    fn blocks_of_different_lengths_are_summed() {
        let blocks = |numbers: &[u32], floats: &[f32]| Blocks {
            numbers: numbers.to_vec(),
            floats: raw(floats).into(),
        };
        let bytes = |number| if number == 2 { 4 } else { 8 };
        let mut sum = GradientSum::default();
        sum.add_blocks(&blocks(&[0, 2], &[1.0, 2.0, 3.0]), bytes);
        sum.add_blocks(&blocks(&[2], &[5.0]), bytes);
        assert_eq!(sum.mean(Some(2)), (vec![0, 2], raw(&[0.5, 1.0, 4.0])));
    }

    #[test]
    fn contribution_to_next_round_replaces_the_previous_one() {
        let change = |bytes: usize| Change::Rows {
            keys: keys(&[1]).into(),
            gradients: vec![0; bytes].into(),
        };
        let session = SessionId(7);
        let variable = VariableId(1);
        let mut buffered = Contributions::default();
        buffered.insert(session, 1, variable, change(4));
        buffered.insert(session, 1, variable, change(8));
        assert_eq!(buffered.bytes(), 2 * UPDATE_BYTES + 8 + 4 + 8 + 8);
        buffered.insert(session, 2, variable, change(4));
        assert_eq!(buffered.bytes(), UPDATE_BYTES + 8 + 4);
        let empty = Change::Rows { keys: Vec::new().into(), gradients: Vec::new().into() };
        buffered.insert(session, 2, variable, empty);
        assert_eq!(buffered.session_usage(session), (UPDATE_BYTES + 8 + 4, 1));
        assert!(buffered.is_over(session, 1) && !buffered.is_over(session, 2));
        buffered.end_round(1, &ClosedSessions::default());
        assert_eq!(
            buffered.bytes(),
            UPDATE_BYTES + 12,
            "the contribution belongs to the next round"
        );
        buffered.end_round(1, &ClosedSessions { high_water: 7, open: [].into() });
        assert_eq!((buffered.bytes(), buffered.after(SessionId(0))), (0, None));
    }

    #[test]
    fn dropping_closed_sessions_frees_their_contributions() {
        let change = || Change::Rows { keys: keys(&[1]).into(), gradients: vec![0; 4].into() };
        let mut buffered = Contributions::default();
        for session in [7, 8] {
            buffered.insert(SessionId(session), u64::MAX, VariableId(1), change());
        }
        let closed = ClosedSessions { high_water: 7, open: [].into() };
        assert_eq!(
            (buffered.bytes(), buffered.closed_bytes(&closed)),
            (2 * cost(&change()), cost(&change()))
        );
        buffered.drop_closed(&closed);
        assert_eq!((buffered.bytes(), buffered.closed_bytes(&closed)), (cost(&change()), 0));
        assert_eq!(buffered.session_usage(SessionId(8)).1, 1);
    }
}
