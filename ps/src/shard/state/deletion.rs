//! Applies deletions, and keeps earlier gradients from their keys
//! (docs/internals/protocol.md 2.23).

use std::collections::BTreeMap;

use downpour_core::id::{Lsn, SessionId, VariableId};
use downpour_core::model::item_set;
use downpour_core::protocol::dedup::ClosedSessions;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::tensor::Keys;
use downpour_proto::{Invalid, v1};

use super::{ApplyError, ApplyStats, ShardState, extends};
use crate::storage::deletions;
use crate::storage::record::{List, Push};
use crate::storage::table::Table;

impl ShardState {
    /// Returns a table, if all `keys` belong to its part on this shard.
    pub(crate) fn table_with(&self, id: VariableId, keys: Keys<'_>) -> Option<&Table> {
        self.table(id)
            .filter(|_| self.variable(id).is_some_and(|own| own.partition.contains_all(keys)))
    }

    /// Returns true if the shard still knows the keys of any deletion.
    pub(crate) fn has_recent_deletions(&self) -> bool {
        !self.deletions.is_empty()
    }

    /// Returns a table and those of its item set.
    fn with_item_set(&self, table: VariableId) -> Vec<VariableId> {
        self.item_set(table).map(|(id, _)| id).chain([table]).collect()
    }

    pub(super) fn delete(
        &mut self,
        deletion: &v1::Deletion,
        lsn: Lsn,
    ) -> Result<ApplyStats, ApplyError> {
        let id = VariableId(deletion.variable);
        let keys = Keys::trusted(&deletion.keys);
        if self.table_with(id, keys).is_none()
            || self.dedup_table.closed().contains(SessionId(deletion.session))
            || !self.deletions.has_room_for(&deletion.keys)
        {
            return Err(ApplyError::Mismatch(lsn));
        }
        let sorted = Vec::from_iter(keys.iter());
        for id in self.with_item_set(id) {
            self.table_mut(id).into_iter().for_each(|(table, _)| table.delete(keys, lsn));
            self.averaging.forget_keys(id, keys);
            self.contributions.drop_rows(id, &sorted);
        }
        self.recount_reserved_bytes();
        self.deletions.add(v1::Deletion { lsn: lsn.0, ended: 0, ..deletion.clone() });
        Ok(ApplyStats::default())
    }

    pub(super) fn forget_deletions(
        &mut self,
        count: u64,
        lsn: Lsn,
    ) -> Result<ApplyStats, ApplyError> {
        let forgotten = self.deletions.forget(count).ok_or(ApplyError::Mismatch(lsn))?;
        // The map keeps the last deletion of each table.
        for (id, deleted) in BTreeMap::from_iter(forgotten) {
            for id in self.with_item_set(id) {
                self.table_mut(id)
                    .into_iter()
                    .for_each(|(table, _)| table.forget_removals(deleted));
            }
        }
        Ok(ApplyStats::default())
    }

    /// Drops the gradients of the keys that were deleted after their step `began`.
    #[inline]
    pub(crate) fn drop_deleted(&self, push: &mut Push, began: u64) {
        // An invalid push must not become valid by losing some rows.
        if self.deletions.may_follow(began)
            && began != 0
            && self.rejection(push).is_none()
            && !planted(Bug::ReviveDeletedRows)
        {
            let dropped = push.lists().filter_map(|list| self.deleted_rows(list, began));
            let dropped = BTreeMap::from_iter(dropped);
            push.drop_gradients(&dropped);
        }
    }

    /// Returns the ascending positions of those keys in a list, if it has any.
    fn deleted_rows(&self, list: List<'_>, began: u64) -> Option<(VariableId, Vec<usize>)> {
        let id = list.variable();
        let table = self.table(id).filter(|_| list.is_gradient())?;
        let keys = Vec::from_iter(list.keys.iter());
        let mut positions = Vec::new();
        let owner = item_set::owner(&self.variable(id)?.variable.spec.name);
        let owner = owner.and_then(|name| {
            self.variables.iter().map(|own| &own.variable).find(|own| own.spec.name == name)
        });
        for deleted_from in owner.map(|owner| owner.id).into_iter().chain([id]) {
            self.deletions.find(deleted_from, began, &keys, &mut positions);
        }
        if self.deletions.has_forgotten_since(began) && table.has_removed_keys() {
            positions.extend((0..keys.len()).filter(|&at| !table.contains(keys[at])));
        }
        positions.sort_unstable();
        positions.dedup();
        (!positions.is_empty()).then_some((id, positions))
    }

    /// Restores the deletions in a chunk of a snapshot.
    pub(crate) fn restore_deletions(
        &mut self,
        chunk: &v1::SnapshotSessions,
    ) -> Result<(), Invalid> {
        let closed = self.dedup_table.closed();
        let invalid = || Invalid::new("sessions.deletion", "does not fit the shard");
        if chunk.deletion_horizon > closed.revision() {
            return Err(invalid());
        }
        self.deletions.raise_horizon(chunk.deletion_horizon);
        let Some(deletion) = &chunk.deletion else { return Ok(()) };
        deletions::validate(deletion)?;
        let fits = self.table(VariableId(deletion.variable)).is_some()
            && deletion.ended <= closed.revision()
            && closed.contains(SessionId(deletion.session)) == (deletion.ended != 0)
            && self.deletions.has_room_for(&deletion.keys);
        fits.then(|| self.deletions.add(deletion.clone())).ok_or_else(invalid)
    }

    /// Completes a state from a checkpoint, which has the effects of deletions but not their keys.
    /// One that was still open then may have ended with any session that is `closed` by now.
    pub(crate) fn note_unknown_deletions(&mut self, closed: &ClosedSessions) {
        if self.tables().any(|(_, table)| table.has_removed_keys()) {
            let saved = self.dedup_table.closed();
            let latest = if extends(closed, saved) { closed } else { saved };
            self.deletions.raise_horizon(latest.revision());
        }
    }
}
