//! Resolves a push on the primary into a self-contained record (docs/internals/protocol.md 2.3).

use downpour_core::id::VariableId;
use downpour_core::model::item_set;
use downpour_core::model::optimizer::StepScalars;
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_core::protocol::dedup::{Rejection, RejectionReason};
use downpour_proto::tensor::{KEY_BYTES, Keys};

use super::{FiniteCheck, RejectedNewKeys, ShardState, is_bounded};
use crate::storage::record::{Change, Push, ReadVersion, Update};
use crate::storage::table::{Admission, Table, remove_items};

/// Maximum advance of the shard's clock per push. A shard that has been idle for longer catches up
/// over several pushes, and a push with an implausible clock cannot run every learning rate
/// schedule to its end.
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
    /// as they fit into `headroom`, the bytes that new rows may use.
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
        let clock = self.clock.max(push.clock);
        push.updates
            .retain(|update| !(update.change.is_gradient() && self.is_frozen(update.variable)));
        for update in &mut push.updates {
            let variable = update.variable;
            if let Err(reason) = self.check(update, FiniteCheck::Required) {
                return rejected(push, reason, variable);
            }
            // A contribution takes its optimizer step when the round ends.
            if let Some(variable) = self.variable(update.variable)
                && !matches!(update.change, Change::Contribution { .. } | Change::Assignment(_))
            {
                update.step = variable.steps.saturating_add(1);
                let scalars = variable.variable.scalars(update.step, clock, update.rate);
                let optimizer = variable.variable.spec.optimizer;
                let missed_steps =
                    optimizer.counted_missed_steps(update.step, update.scalars.missed_steps);
                update.scalars = StepScalars { missed_steps, ..scalars };
            }
        }
        if self.has_bounded_table {
            push.updates.retain_mut(|update| self.drop_refused_items(update));
        }
        let late = self.drop_late(&mut push);
        if let Some(variable) = self.oversized_contribution(&push) {
            return rejected(push, RejectionReason::RoundTooLarge, variable);
        }
        let rejected_keys = self.admit(&mut push, headroom, freed);
        push.rejection = late.or(push.rejection);
        (push, rejected_keys)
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

    /// Keeps an item set within the rows of a frozen table. Returns false if no item is left.
    fn drop_refused_items(&self, update: &mut Update) -> bool {
        let owner =
            self.bounded_frozen_owner(update.variable).filter(|_| update.change.is_gradient());
        let Some((owner, (keys, _))) = owner.zip(update.change.rows()) else { return true };
        let is_refused = |(at, key)| owner.words(key).is_none().then_some(at);
        let refused = Vec::from_iter(Keys::trusted(keys).iter().enumerate().filter_map(is_refused));
        remove_rows(update, &refused)
    }

    /// Returns true if a push would fit into `headroom` even if all its keys were new.
    pub(crate) fn surely_fits(&self, push: &Push, headroom: u64) -> bool {
        let max_cost = |update: &Update| match (self.table(update.variable), update.change.rows()) {
            (Some(table), Some((keys, _))) => Keys::trusted(keys).len() as u64 * table.row_cost(),
            _ => 0,
        };
        headroom == u64::MAX || push.updates.iter().map(max_cost).sum::<u64>() <= headroom
    }

    /// If the new rows of a push exceed `headroom`, returns its valid updates of tables that evict,
    /// each with its number of new rows.
    pub(crate) fn rows_to_evict<'a>(
        &self,
        push: &'a Push,
        headroom: u64,
    ) -> Vec<(&'a Update, u64)> {
        let evicting = |update: &Update| self.table(update.variable).filter(|table| table.evicts());
        let is_valid = |update: &Update| self.check(update, FiniteCheck::Required).is_ok();
        if self.surely_fits(push, headroom)
            || !push.updates.iter().any(|update| evicting(update).is_some())
            || push.rejection.is_some()
            || !push.updates.iter().all(is_valid)
        {
            return Vec::new();
        }
        let is_ignored =
            |update: &Update| update.change.is_gradient() && self.is_frozen(update.variable);
        let updates = push.updates.iter().filter(|update| !is_ignored(update));
        let growth = Vec::from_iter(
            updates.map(|update| (update, self.growth(update.variable, &update.change))),
        );
        if growth.iter().map(|(_, bytes)| bytes).sum::<u64>() <= headroom {
            return Vec::new();
        }
        let rows = |(update, bytes): (_, u64)| Some((update, bytes / evicting(update)?.row_cost()));
        growth.into_iter().filter_map(rows).collect()
    }

    /// Removes the new keys that do not fit from a push, and records the partial rejection.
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
        push.updates.retain_mut(|update| {
            let variable = update.variable;
            let admission = admission(&update.change);
            let (Some(table), Some((keys, _))) = (self.table(variable), update.change.rows())
            else {
                return true;
            };
            let freed = freed.iter().find(|(id, _)| *id == variable).map_or(0, |(_, bytes)| *bytes);
            let mut room = headroom.saturating_add(freed);
            let rejected = table.fit_new_keys(Keys::trusted(keys), admission, &mut room);
            headroom = headroom.min(room);
            let Some(&first) = rejected.first() else { return true };
            let first = Keys::trusted(keys).get(first).unwrap_or_default();
            let sum =
                rejected_keys.get_or_insert(RejectedNewKeys { keys: 0, first: (variable, first) });
            sum.keys += rejected.len() as u64;
            remove_rows(update, &rejected)
        });
        push.rejection = rejected_keys.map(|RejectedNewKeys { first: (variable, _), .. }| {
            Rejection { reason: RejectionReason::MemoryLimit, variable }
        });
        rejected_keys
    }
}

/// Removes the rows at the ascending `positions`. Returns false if no row is left.
fn remove_rows(update: &mut Update, positions: &[usize]) -> bool {
    let Some((keys, rows)) = update.change.rows_mut() else { return true };
    // There is one row per key, because the lengths were checked.
    *rows = remove_items(rows, rows.len() / (keys.len() / KEY_BYTES).max(1), positions);
    *keys = remove_items(keys, KEY_BYTES, positions);
    update.summaries = remove_items(&update.summaries, FLOAT_BYTES, positions);
    !keys.is_empty()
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

pub(super) fn admission(change: &Change) -> Admission {
    if change.is_gradient() { Admission::Counted } else { Admission::Always }
}
