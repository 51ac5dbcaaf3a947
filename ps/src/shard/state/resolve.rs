//! Resolves a push on the primary into a self-contained record (docs/internals/protocol.md 2.3).

use std::collections::BTreeMap;

use downpour_core::id::VariableId;
use downpour_core::model::item_set;
use downpour_core::model::optimizer::StepScalars;
use downpour_core::model::spec::Variable;
use downpour_core::protocol::dedup::{Rejection, RejectionReason};

use super::{FiniteCheck, RejectedNewKeys, ShardState, is_bounded};
use crate::storage::record::{Change, List, Push, ReadVersion, Run, Update};
use crate::storage::table::{Admission, Table};

/// Maximum advance of the shard's clock per push. A shard that has been idle for longer catches up
/// over several pushes, and a push with an implausible clock cannot make all later ones look
/// stale.
const CLOCK_JUMP_MAX: u64 = 1 << 16;

/// How far a shard advanced between the pull that a gradient was computed from and its push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Staleness {
    /// Number of steps by which the most advanced worker moved on.
    pub clocks: u64,
    /// Number of records appended to the shard's log, or `None` if the pulled state is not part of
    /// the shard's history.
    pub records: Option<u64>,
}

impl ShardState {
    /// Returns the staleness of gradients that were computed from the shard version `read`.
    #[must_use]
    pub fn staleness(&self, read: ReadVersion) -> Staleness {
        Staleness {
            clocks: self.clock.saturating_sub(read.clock),
            records: self.lineage.since(read.lsn),
        }
    }

    /// Resolves a push without changing the state.
    ///
    /// The push is either rejected entirely (the server may have marked it so already), or each
    /// update gets its learning rate, step count and powers of beta. New keys are admitted as long
    /// as they fit into `headroom`, the bytes that new rows may use. If a gradient would be lost
    /// for a table that does not evict, the push is rejected entirely.
    #[must_use]
    pub fn resolve(&self, push: Push, headroom: u64) -> (Push, Option<RejectedNewKeys>) {
        self.resolve_with(push, headroom, &[])
    }

    /// Like [`ShardState::resolve`]. A table may also use the bytes that were just `freed` in it.
    pub(crate) fn resolve_with(
        &self,
        mut push: Push,
        headroom: u64,
        freed: &[(VariableId, u64)],
    ) -> (Push, Option<RejectedNewKeys>) {
        if let Some(Rejection { reason, variable }) = push.rejection {
            return rejected(push, reason, variable);
        }
        push.clock = push.clock.min(self.clock.saturating_add(CLOCK_JUMP_MAX));
        let frozen = push.lists().filter(|&list| self.is_ignored(list));
        let frozen = frozen.map(|list| (list.variable(), Vec::from_iter(0..list.keys.len())));
        let frozen = BTreeMap::from_iter(frozen);
        push.remove_rows(&frozen);
        if let Some(Rejection { reason, variable }) = self.rejection(&push) {
            return rejected(push, reason, variable);
        }
        for update in &mut push.updates {
            // A contribution takes its optimizer step when the round ends.
            if !matches!(update.change, Change::Contribution { .. } | Change::Assignment(_)) {
                self.resolve_steps(update);
            }
        }
        if self.has_bounded_table {
            let refused =
                BTreeMap::from_iter(push.lists().filter_map(|list| self.refused_items(list)));
            push.remove_rows(&refused);
        }
        let late = self.drop_late(&mut push);
        if let Some(variable) = self.oversized_contribution(&push) {
            return rejected(push, RejectionReason::RoundTooLarge, variable);
        }
        let rejected_keys = self.admit(&mut push, headroom, freed);
        if let Some(Rejection { reason: reason @ RejectionReason::OutOfMemory, variable }) =
            push.rejection
        {
            return (rejected(push, reason, variable).0, rejected_keys);
        }
        push.rejection = late.or(push.rejection);
        (push, rejected_keys)
    }

    /// Returns the rejection of a push that follows one for which there was no memory. Its mark
    /// would make the shard drop the earlier step when that is trained again. The client sends an
    /// empty push once it has stopped.
    pub(crate) fn lasting_rejection(&self, push: &Push) -> Option<Rejection> {
        let last = self.dedup_table.last_rejection(push.session)?;
        let is_empty = push.updates.is_empty() && push.steps.is_empty() && push.trained.is_none();
        (last.reason == RejectionReason::OutOfMemory && !is_empty).then_some(last)
    }

    /// Returns true for the gradients of a frozen variable.
    fn is_ignored(&self, list: List<'_>) -> bool {
        list.is_gradient() && self.is_frozen(list.variable())
    }

    /// Returns the reason to reject a push entirely, if it has one.
    pub(super) fn rejection(&self, push: &Push) -> Option<Rejection> {
        let updates = push.updates.iter();
        let rejections =
            updates.filter_map(|update| self.check(update, FiniteCheck::Required).err());
        rejections.min_by_key(|rejection| rejection.variable)
    }

    /// Gives each variable of a valid update its step count and scalars.
    fn resolve_steps(&self, update: &mut Update) {
        let mut previous: Option<(&Variable, Run)> = None;
        for run in &mut update.runs {
            let Some(state) = self.variable(run.variable) else { continue };
            let variable = &*state.variable;
            let optimizer = &variable.spec.optimizer;
            run.step = state.steps.saturating_add(1);
            // Most tables of a pack are trained alike, so they share their schedule and powers.
            if let Some((other, other_run)) = previous
                && other_run.step == run.step
                && other.spec.optimizer == *optimizer
                && other.history.schedule_start == variable.history.schedule_start
            {
                run.scalars = other_run.scalars;
                continue;
            }
            let scalars = variable.scalars(run.step, update.rate);
            run.scalars = StepScalars {
                // This turns -0 into 0, which is what the backups would receive.
                learning_rate: scalars.learning_rate + 0.0,
                missed_steps: optimizer.counted_missed_steps(run.step, run.scalars.missed_steps),
                ..scalars
            };
            previous = Some((variable, *run));
        }
    }

    /// Returns the table that an item set belongs to, if that is frozen and has a limit.
    fn bounded_frozen_owner(&self, id: VariableId) -> Option<&Table> {
        let spec = &self.variable(id)?.variable.spec;
        if spec.optimizer.is_trainable() {
            return None;
        }
        let name = item_set::owner(&spec.name)?;
        let owner = &self.variables.iter().find(|state| state.variable.spec.name == name)?.variable;
        self.table(owner.id).filter(|_| owner.spec.optimizer.frozen && is_bounded(owner))
    }

    /// For an item set that must stay within the rows of a frozen table, returns the positions of
    /// the items that the table lacks.
    fn refused_items(&self, list: List<'_>) -> Option<(VariableId, Vec<usize>)> {
        let id = list.variable();
        let is_observed = list.is_gradient() && self.table(id).is_some();
        let owner = self.bounded_frozen_owner(id).filter(|_| is_observed)?;
        let is_refused = |(at, key)| (!owner.contains(key)).then_some(at);
        Some((id, list.keys.iter().enumerate().filter_map(is_refused).collect()))
    }

    /// Returns the rows that a push has for tables that count keys before they admit them.
    pub(crate) fn lists_with_admission<'a>(&self, push: &'a Push) -> Vec<List<'a>> {
        push.sorted_lists(|list| {
            self.table(list.variable()).is_some_and(Table::admits)
                && list.update.change.rows().is_some()
        })
    }

    /// Returns true if a push would fit into `headroom` even if all its keys were new.
    pub(crate) fn surely_fits(&self, push: &Push, headroom: u64) -> bool {
        let max_cost = |list: List<'_>| {
            self.table(list.variable()).map_or(0, |table| list.keys.len() as u64 * table.row_cost())
        };
        headroom == u64::MAX || push.lists().map(max_cost).sum::<u64>() <= headroom
    }

    /// If the new rows of a valid push exceed `headroom`, returns its lists of tables that evict,
    /// each with its number of new rows.
    pub(crate) fn rows_to_evict<'a>(&self, push: &'a Push, headroom: u64) -> Vec<(List<'a>, u64)> {
        let evicting = |id: VariableId| self.table(id).filter(|table| table.evicts());
        if self.surely_fits(push, headroom)
            || !push.variables().any(|id| evicting(id).is_some())
            || push.rejection.is_some()
            || self.rejection(push).is_some()
        {
            return Vec::new();
        }
        let growth = |list: List<'a>| {
            let table = self.table(list.variable())?;
            Some((list, table.growth(list.keys, admission(list))))
        };
        let lists = push.sorted_lists(|list| !self.is_ignored(list));
        let growth = Vec::from_iter(lists.into_iter().filter_map(growth));
        if growth.iter().map(|(_, bytes)| bytes).sum::<u64>() <= headroom {
            return Vec::new();
        }
        let rows = |(list, bytes): (List<'a>, u64)| {
            Some((list, bytes / evicting(list.variable())?.row_cost()))
        };
        growth.into_iter().filter_map(rows).collect()
    }

    /// Removes the new keys that do not fit from a push, and records the rejection.
    fn admit(
        &self,
        push: &mut Push,
        mut headroom: u64,
        freed: &[(VariableId, u64)],
    ) -> Option<RejectedNewKeys> {
        if self.surely_fits(push, headroom) {
            return None;
        }
        let mut rejected_keys: Option<RejectedNewKeys> = None;
        let mut refused = BTreeMap::new();
        let mut dropped_rows = 0;
        let mut starved = None;
        for list in push.sorted_lists(|_| true) {
            let variable = list.variable();
            let Some(table) = self.table(variable) else { continue };
            let freed = freed.iter().find(|(id, _)| *id == variable).map_or(0, |(_, bytes)| *bytes);
            let mut room = headroom.saturating_add(freed);
            let rejected = table.fit_new_keys(list.keys, admission(list), &mut room);
            headroom = headroom.min(room);
            let Some(&first) = rejected.first() else { continue };
            let first = list.keys.get(first).unwrap_or_default();
            let sum =
                rejected_keys.get_or_insert(RejectedNewKeys { keys: 0, first: (variable, first) });
            sum.keys += rejected.len() as u64;
            // An assignment that does not fit fails instead.
            if list.is_gradient() && table.evicts() {
                dropped_rows += rejected.len() as u64;
            } else if list.is_gradient() {
                starved.get_or_insert(variable);
            }
            refused.insert(variable, rejected);
        }
        if let Some(variable) = starved {
            push.rejection = Some(Rejection { reason: RejectionReason::OutOfMemory, variable });
            return rejected_keys;
        }
        push.remove_rows(&refused);
        push.dropped_rows = dropped_rows;
        push.rejection = rejected_keys.map(|RejectedNewKeys { first: (variable, _), .. }| {
            Rejection { reason: RejectionReason::MemoryLimit, variable }
        });
        rejected_keys
    }
}

/// Rejects a push entirely. It consumes its sequence number and applies nothing.
fn rejected(
    push: Push,
    reason: RejectionReason,
    variable: VariableId,
) -> (Push, Option<RejectedNewKeys>) {
    let rejection = Some(Rejection { reason, variable });
    (Push { rejection, updates: Vec::new(), ..push }, None)
}

fn admission(list: List<'_>) -> Admission {
    if list.is_gradient() { Admission::Counted } else { Admission::Always }
}
