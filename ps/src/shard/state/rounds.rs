//! Contributions to synchronous rounds, and the optimizer step that applies their mean when a round
//! ends (docs/internals/protocol.md 7).

use downpour_core::id::{Lsn, SessionId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::{Rule, StepScalars};
use downpour_core::model::tensor_bytes::floats;
use downpour_core::protocol::clocks::{Round, RoundEffect};
use downpour_core::protocol::dedup::{Rejection, RejectionReason};
use downpour_core::protocol::progress::{JobProgress, StepProgress};
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::Invalid;
use downpour_proto::convert::validate::UPDATES_MAX;
use downpour_proto::tensor::Keys;
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;

use super::{
    ApplyError, ApplyStats, FiniteCheck, Parameters, ShardState, UninitializedBlocks, VariableState,
};
use crate::storage::pull_cache::PullCache;
use crate::storage::record::{Blocks, Change, EndRound, Push, RoundStep, Update};
use crate::storage::rounds::{Contribution, GradientSum, cost, merged_blocks, update_cost};
use crate::storage::table::{Access, Admission, RowHints};

/// Maximum bytes of all sessions' contributions to a round on one shard. Pushes beyond this limit
/// are rejected.
const CONTRIBUTIONS_BYTES_MAX: usize = 1 << 28;
/// Maximum bytes of one session's contributions, which must fit into one snapshot chunk.
const CONTRIBUTION_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (1 << 20);

impl ShardState {
    /// Returns the bytes contributed to the open round, excluding closed sessions.
    #[must_use]
    pub fn contributed_bytes(&self) -> usize {
        self.contributed().0
    }

    /// Returns the bytes contributed by open sessions and by closed sessions. The latter are
    /// dropped when the round ends, or earlier if the space is needed.
    pub(crate) fn contributed(&self) -> (usize, usize) {
        let closed = self.contributions.closed_bytes(self.dedup_table.closed());
        (self.contributions.bytes() - closed, closed)
    }

    /// Returns the maximum bytes of new rows that ending the round may create. Keys are admitted
    /// when they are contributed and cannot be rejected later.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes
    }

    /// Recomputes the reserved bytes after contributions were dropped.
    pub(super) fn recount_reserved_bytes(&mut self) {
        let updates = self.contributions.updates();
        self.reserved_bytes =
            updates.map(|(variable, change)| self.growth(*variable, change)).sum();
    }

    /// Returns the bytes of the rows that a buffered contribution would create.
    fn growth(&self, variable: VariableId, change: &Change) -> u64 {
        let rows = self.table(variable).zip(change.rows());
        rows.map_or(0, |(table, (keys, _))| table.growth(Keys::trusted(keys), Admission::Counted))
    }

    /// Returns the first contributed variable if the push would exceed the shard's contribution
    /// limit, or make the session's contribution too large for one snapshot chunk. Waiting would
    /// not help, because everything buffered belongs to the open round, which cannot end until this
    /// session has contributed.
    pub(super) fn oversized_contribution(&self, push: &Push) -> Option<VariableId> {
        let contributes = |update: &&Update| update.round().is_some();
        let first = push.updates.iter().find(contributes)?.variable();
        let contributions = || push.updates.iter().filter(contributes);
        let bytes: usize = contributions().map(update_cost).sum();
        let count: usize = contributions().map(|update| update.runs.len()).sum();
        let buffered = &self.contributions;
        let (session_bytes, session_count) = buffered.session_usage(push.session);
        let too_much = session_bytes + bytes > CONTRIBUTION_BYTES_MAX
            || session_count + count > UPDATES_MAX
            || (buffered.bytes() + bytes > CONTRIBUTIONS_BYTES_MAX
                && self.contributed_bytes() + bytes > CONTRIBUTIONS_BYTES_MAX);
        too_much.then_some(first)
    }

    /// Removes the contributions to rounds that have ended from a push, and returns the rejection
    /// to record.
    pub(super) fn drop_late(&self, push: &mut Push) -> Option<Rejection> {
        let session = push.session;
        let last = self.clock_table.last_round().number;
        let mut late = None;
        push.updates.retain(|update| {
            let Some(round) = update.round() else { return true };
            let over = round <= last || self.contributions.is_over(session, round);
            if over && late.is_none() {
                late = Some(update.variable());
            }
            !over
        });
        late.map(|variable| Rejection { reason: RejectionReason::RoundOver, variable })
    }

    /// Resolves the end of a round, without changing the state. Returns `None` if the round has
    /// already ended on this shard.
    #[must_use]
    pub fn resolve_round(&self, mut round: Round) -> Option<EndRound> {
        if round.number <= self.clock_table.last_round().number {
            return None;
        }
        round.measured_bits = match round.effect {
            RoundEffect::Measure => self.squared_norm(&round).to_bits(),
            RoundEffect::Weigh => {
                let weights = self.contributions.trained(&round);
                let sums = weights.fold(JobProgress::default(), JobProgress::plus);
                sums.mean_weight().unwrap_or_default().to_bits()
            }
            RoundEffect::Wait | RoundEffect::Cancel => self.clock_table.last_round().measured_bits,
            RoundEffect::Update | RoundEffect::Overflow => 0,
        };
        let is_updated = |state: &&VariableState| match round.effect {
            RoundEffect::Update => true,
            // PyTorch also keeps the buffers of a step that a gradient scaler skips.
            RoundEffect::Overflow => {
                !state.variable.spec.optimizer.is_trainable() || planted(Bug::ApplyOverflow)
            }
            RoundEffect::Measure | RoundEffect::Weigh | RoundEffect::Wait | RoundEffect::Cancel => {
                false
            }
        };
        let variables = self.contributions.variables(&round);
        let step = |id: VariableId| {
            let variable =
                self.variable(id).filter(|state| is_updated(state) && !self.is_frozen(id))?;
            let step = variable.steps.saturating_add(1);
            let rate = self.contributions.rate(&round, id);
            let scalars = variable.variable.scalars(step, rate);
            Some(RoundStep { variable: id, step, scalars })
        };
        Some(EndRound { steps: variables.into_iter().filter_map(step).collect(), round })
    }

    /// Returns the squared L2 norm of the round's mean gradient on this shard.
    fn squared_norm(&self, round: &Round) -> f64 {
        let squares = |id: VariableId| {
            let state =
                self.variable(id).filter(|own| own.variable.spec.optimizer.is_trainable())?;
            let gradients = self.contributions.gradients(round, id);
            let bytes = match state.mean(gradients, round.contributors.len())? {
                Change::Rows { gradients, .. } => gradients,
                Change::Gradients(blocks) => blocks.floats,
                _ => return None,
            };
            let sum: f64 = floats(&bytes).map(|value| f64::from(value) * f64::from(value)).sum();
            Some(sum)
        };
        self.contributions.variables(round).into_iter().filter_map(squares).sum()
    }

    /// Buffers a contribution.
    pub(super) fn contribute(
        &mut self,
        session: SessionId,
        round: u64,
        variable: VariableId,
        gradients: Change,
    ) {
        let full = self.contributions.bytes() + cost(&gradients) > CONTRIBUTIONS_BYTES_MAX;
        if full {
            self.contributions.drop_closed(self.dedup_table.closed());
        }
        self.reserved_bytes += self.growth(variable, &gradients);
        let dropped = self.contributions.insert(session, round, variable, gradients);
        if full || dropped {
            self.recount_reserved_bytes();
        }
    }

    /// Removes the updates of a push that the shard has applied for an earlier one.
    pub(crate) fn drop_repeated(&self, push: &mut Push) {
        let marks = &self.dedup_table.marks;
        let contributes = |update: &Update| update.round().is_some();
        if marks.is_repeat(&push.steps) {
            push.steps.clear();
            push.updates.clear();
            push.trained = None;
        } else if push.round().is_some() && marks.is_asynchronous_repeat(&push.steps) {
            push.updates.retain(contributes);
        }
    }

    /// Adds the progress of a push that was applied, or keeps it until the push's round ends.
    pub(super) fn count_progress(&mut self, push: &Push) {
        let Some(StepProgress { added, round }) = push.trained else { return };
        let Some(round) = round else {
            self.progress = self.progress.plus(added);
            return;
        };
        let is_open = round > self.clock_table.last_round().number;
        if is_open && self.contributions.set_trained(push.session, round, added) {
            self.recount_reserved_bytes();
        }
    }

    /// Raises the marks for a push that was applied. A contribution takes effect only if its round
    /// counts it, so its steps wait with it.
    pub(super) fn mark_steps(&mut self, push: &Push) {
        let marks = &mut self.dedup_table.marks;
        let round = push.round();
        let is_late = push.rejection.is_some_and(|own| own.reason == RejectionReason::RoundOver);
        if round.is_none() && !is_late {
            return push.steps.iter().for_each(|step| marks.record(step));
        }
        if push.updates.iter().any(|update| update.round().is_none()) {
            push.steps.iter().for_each(|step| marks.record_asynchronous(step));
        }
        if let Some(round) = round.filter(|_| !is_late) {
            self.contributions.set_steps(push.session, round, &push.steps);
        }
    }

    /// Restores a session's contribution to the open round from a snapshot.
    pub(crate) fn restore_contribution(
        &mut self,
        session: SessionId,
        contribution: Contribution,
    ) -> Result<(), Invalid> {
        for (variable, change) in &contribution.updates {
            self.check_shape(
                *variable,
                change,
                false,
                FiniteCheck::Required,
                UninitializedBlocks::Allowed,
            )
            .map_err(|reason| {
                Invalid::new(
                    "contribution.updates",
                    format!("invalid update for variable {variable}: {reason}"),
                )
            })?;
            if !matches!(change, Change::Rows { .. } | Change::Gradients(_)) {
                return Err(Invalid::new("contribution.updates", "only gradients are allowed"));
            }
        }
        if contribution.round <= self.clock_table.last_round().number {
            return Err(Invalid::new("contribution.round", "the round has already ended"));
        }
        for (variable, change) in &contribution.updates {
            self.reserved_bytes += self.growth(*variable, change);
        }
        self.contributions.restore(session, contribution)
    }

    /// Applies the mean of the contributions to a round, and drops those that arrived too late.
    pub(super) fn end_round(&mut self, end: &EndRound, lsn: Lsn) -> Result<ApplyStats, ApplyError> {
        let EndRound { round, steps } = end;
        let is_defined = |step: &RoundStep| self.variable(step.variable).is_some();
        if round.number <= self.clock_table.last_round().number || !steps.iter().all(is_defined) {
            return Err(ApplyError::Mismatch(lsn));
        }
        let mut applied = ApplyStats::default();
        let contributions = std::mem::take(&mut self.contributions);
        for RoundStep { variable: id, step, scalars } in steps {
            self.averaging.forget(*id);
            let gradients = contributions.gradients(round, *id);
            let Some(variable) = self.variable_mut(*id) else { continue };
            if matches!(variable.variable.spec.optimizer.rule, Rule::Count(_) | Rule::Latest(_)) {
                for observed in gradients {
                    variable.apply_in_round(observed, scalars, lsn);
                }
            } else {
                let Some(change) = variable.mean(gradients, round.contributors.len()) else {
                    continue;
                };
                applied.skipped_elements += variable.apply_in_round(&change, scalars, lsn);
            }
            variable.steps = *step;
            variable.report(&mut applied);
        }
        contributions.steps(round).for_each(|step| self.dedup_table.marks.record(step));
        if round.effect == RoundEffect::Update {
            self.progress = contributions.trained(round).fold(self.progress, JobProgress::plus);
        }
        self.contributions = contributions;
        self.contributions.end_round(round.number, self.dedup_table.closed());
        self.recount_reserved_bytes();
        self.clock_table.end_round(round.clone());
        Ok(applied)
    }
}

impl VariableState {
    /// Returns the sum of validated gradients divided by `contributors`, or the merged changes of a
    /// buffer.
    fn mean<'a>(
        &self,
        gradients: impl Iterator<Item = &'a Change>,
        contributors: usize,
    ) -> Option<Change> {
        if let (Rule::Merge(merge), Parameters::Dense(dense)) =
            (self.variable.spec.optimizer.rule, &self.parameters)
        {
            let blocks = merged_blocks(merge, gradients, |number| dense.block_bytes(number));
            return Some(Change::Gradients(blocks));
        }
        let mut sum = GradientSum::default();
        for change in gradients {
            match (&self.parameters, change) {
                (Parameters::Table(_), Change::Rows { keys, gradients }) => {
                    sum.add_rows(Keys::trusted(keys), gradients);
                }
                (Parameters::Dense(dense), Change::Gradients(blocks)) => {
                    sum.add_blocks(blocks, |number| dense.block_bytes(number));
                }
                _ => return None,
            }
        }
        // An absent gradient is zero, but an absent observation is not.
        let is_trainable = self.variable.spec.optimizer.is_trainable();
        let (items, floats) = sum.mean(is_trainable.then_some(contributors));
        Some(match self.parameters {
            Parameters::Table(_) => Change::Rows {
                keys: items.iter().flat_map(|key| key.to_le_bytes()).collect(),
                gradients: floats.into(),
            },
            Parameters::Dense(_) => Change::Gradients(Blocks {
                numbers: items.into_iter().map(|number| number as u32).collect(),
                floats: floats.into(),
            }),
        })
    }

    /// Applies a mean gradient, or the observations of one contributor.
    fn apply_in_round(&mut self, change: &Change, scalars: &StepScalars, lsn: Lsn) -> u64 {
        match (&mut self.parameters, change) {
            (Parameters::Table(table), Change::Rows { keys, gradients }) => {
                let keys = Keys::trusted(keys);
                let list = std::iter::once((&*table, keys));
                let mut hints = RowHints::compute(list, Access::Push, &mut PullCache::default());
                table.push(keys, &mut hints, gradients, scalars, lsn)
            }
            (Parameters::Dense(dense), Change::Gradients(blocks)) => {
                dense.push(&blocks.numbers, &blocks.floats, Encoding::Exact, scalars, None, lsn)
            }
            _ => 0,
        }
    }
}
