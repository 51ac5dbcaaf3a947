//! Applies evictions and time marks, and gives the primary access to the tables that it evicts from
//! (docs/internals/protocol.md 2.13).

use downpour_core::id::{Lsn, VariableId};
use downpour_core::model::item_set;
use downpour_core::model::storage::Age;
use downpour_core::protocol::lineage::Lineage;
use downpour_proto::tensor::Keys;
use downpour_proto::{Invalid, v1};

use super::{ApplyError, ApplyStats, Parameters, ShardState, VariableState};
use crate::storage::table::Table;

impl ShardState {
    /// Iterates over the tables.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (VariableId, &Table)> {
        self.variables.iter().filter_map(|state| match &state.parameters {
            Parameters::Table(table) => Some((state.variable.id, table)),
            Parameters::Dense(_) => None,
        })
    }

    pub(crate) fn is_item_set(&self, id: VariableId) -> bool {
        self.variable(id).is_some_and(|state| item_set::owner(&state.variable.spec.name).is_some())
    }

    /// Returns the tables of the item set that belongs to `owner`, each with the `keys` it has.
    pub(crate) fn find_items(
        &self,
        owner: VariableId,
        keys: &[u64],
    ) -> Vec<(VariableId, Vec<u64>)> {
        let found =
            |table: &Table| keys.iter().copied().filter(|&key| table.contains(key)).collect();
        self.item_set(owner).map(|(id, table)| (id, found(table))).collect()
    }

    /// Iterates over the tables of the item set that belongs to `owner`.
    pub(super) fn item_set(&self, owner: VariableId) -> impl Iterator<Item = (VariableId, &Table)> {
        let name = |id| self.variable(id).map(|state| state.variable.spec.name.as_str());
        self.tables().filter(move |&(id, _)| name(id).and_then(item_set::owner) == name(owner))
    }

    /// Returns a table and the shard's history. Outside of applying a record, the caller may change
    /// only what is not replicated.
    pub(crate) fn table_mut(&mut self, id: VariableId) -> Option<(&mut Table, &Lineage)> {
        match &mut self.variables.get_mut((id.0 as usize).checked_sub(1)?)?.parameters {
            Parameters::Table(table) => Some((table, &self.lineage)),
            Parameters::Dense(_) => None,
        }
    }

    /// Counts the rows of a table, those of `keys`, and those of the page at `cursor` that have
    /// reached `age`. Returns `None` if there is no such table.
    #[must_use]
    pub fn count(
        &self,
        id: VariableId,
        cursor: u32,
        age: Option<Age>,
        keys: Keys<'_>,
    ) -> Option<v1::ScanResponse> {
        let (count, next) = self.table(id)?.count(cursor, age, keys);
        Some(v1::ScanResponse { next, count: Some(count), ..Default::default() })
    }

    pub(super) fn evict(&mut self, evict: &v1::Evict, lsn: Lsn) -> Result<ApplyStats, ApplyError> {
        let table = self.table_mut(VariableId(evict.variable));
        if !table.is_some_and(|(table, _)| table.evict(Keys::trusted(&evict.keys), lsn)) {
            return Err(ApplyError::Mismatch(lsn));
        }
        self.averaging.forget_keys(VariableId(evict.variable), Keys::trusted(&evict.keys));
        // The open round may create the rows again.
        self.recount_reserved_bytes();
        Ok(ApplyStats::default())
    }

    pub(super) fn mark(&mut self, mark: v1::TimeMark, lsn: Lsn) -> Result<ApplyStats, ApplyError> {
        let table = self.table_mut(VariableId(mark.variable));
        let marked = table.is_some_and(|(table, _)| table.mark(mark.seconds, lsn));
        marked.then(ApplyStats::default).ok_or(ApplyError::Mismatch(lsn))
    }

    pub(super) fn limit_counters(
        &mut self,
        limit: v1::LimitCounters,
        lsn: Lsn,
    ) -> Result<ApplyStats, ApplyError> {
        let (table, _) =
            self.table_mut(VariableId(limit.variable)).ok_or(ApplyError::Mismatch(lsn))?;
        table.set_counter_limit(limit.bytes);
        Ok(ApplyStats::default())
    }

    /// Starts to load the tables of a snapshot, given the state of each variable in order.
    pub(crate) fn restore_tables(
        &mut self,
        states: Vec<Option<v1::TableState>>,
        newer_than: Lsn,
    ) -> Result<(), Invalid> {
        for (variable, state) in self.variables.iter_mut().zip(states) {
            if let Parameters::Table(table) = &mut variable.parameters {
                table.restore_state(state, (newer_than, &self.lineage))?;
            }
        }
        Ok(())
    }

    /// Restores removed keys and admission counts from a snapshot.
    pub(crate) fn restore_keys(&mut self, keys: &v1::SnapshotKeys) -> Result<(), Invalid> {
        let id = VariableId(keys.variable);
        let no_table = || Invalid::new("keys.variable", format!("variable {id} is not a table"));
        self.table_mut(id).ok_or_else(no_table)?.0.restore_keys(keys)
    }

    /// Checks that every table is complete at the end of a snapshot.
    pub(crate) fn check_restored(&self) -> Result<(), Invalid> {
        self.tables().try_for_each(|(id, table)| {
            let invalid = |problem| Invalid::new("end", format!("table {id} {problem}"));
            table.check_restored().map_err(invalid)
        })
    }
}

impl VariableState {
    /// Adds what the last update of this variable did to `stats`.
    pub(super) fn report(&mut self, stats: &mut ApplyStats) {
        if let Parameters::Table(table) = &mut self.parameters {
            stats.unadmitted_keys += table.take_unadmitted();
            stats.over_budget |= table.is_over_budget();
        }
    }
}
