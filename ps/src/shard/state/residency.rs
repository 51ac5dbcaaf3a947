//! Where the rows of a replica are, which is its own matter and not part of the replicated state.
//!
//! Every other method works on cold rows too, by waiting for the disk. A host avoids those waits
//! in three steps: it plans a [`Fetch`], reads it without the shard's lock, and installs it.

use std::sync::Arc;

use downpour_core::id::VariableId;
use downpour_core::model::spec::Variable;
use downpour_proto::tensor::Keys;

use super::{Parameters, ShardState};
use crate::storage::disk::{Disk, Fetch, Read};
use crate::storage::snapshot::SnapshotId;
use crate::storage::table::Table;

impl ShardState {
    /// Returns false until a table has spilled. Until then, every plan is empty.
    #[inline]
    #[must_use]
    pub fn has_cold_rows(&self) -> bool {
        self.has_spilled
    }

    /// Returns the number of rows whose values are on disk.
    #[must_use]
    pub fn cold_rows(&self) -> u64 {
        self.tables().map(|(_, table)| table.cold_rows()).sum()
    }

    /// Returns the size of their segments, in bytes.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.tables().map(|(_, table)| table.disk_bytes()).sum()
    }

    /// Describes the first row that could not be read. The state has garbage in its place, so
    /// nothing that was read from the state since may leave the server.
    #[inline]
    #[must_use]
    pub fn damage(&self) -> Option<&str> {
        self.damage.get()
    }

    /// Returns true if a table lacks rows that are still to get its new settings. Until then,
    /// rows must not be read or counted. A record or a snapshot that needs them would finish the
    /// rewrite at once, so a [`Shard`](crate::shard::Shard) puts those off.
    #[inline]
    #[must_use]
    pub fn is_rewriting(&self) -> bool {
        self.is_rewriting
    }

    /// Rewrites the next megabyte of such rows, and waits for the disk meanwhile.
    pub(in crate::shard) fn continue_rewrite(&mut self) {
        let first = self.tables().find(|(_, table)| table.is_rewriting()).map(|(id, _)| id);
        if let Some((table, _)) = first.and_then(|id| self.table_mut(id)) {
            table.continue_rewrite();
        }
        self.update_is_rewriting();
    }

    /// Rewrites all such rows, which can take minutes.
    pub(super) fn finish_rewrite(&mut self) {
        while self.is_rewriting {
            self.continue_rewrite();
        }
    }

    pub(super) fn update_is_rewriting(&mut self) {
        let is_rewriting = self.tables().any(|(_, table)| table.is_rewriting());
        self.is_rewriting = is_rewriting;
    }

    /// Makes a table use `disk` for a rewrite that enlarges its rows by more than `factor`, even if
    /// it has not spilled yet.
    pub(crate) fn limit_growth(&mut self, disk: &Arc<Disk>, factor: f64) {
        match &mut self.growth_limit {
            Some((_, known)) => *known = factor,
            None => self.growth_limit = Some((Arc::clone(disk), factor)),
        }
    }

    /// Gives a table the disk if the memory has no room for its rows in the `new` definition.
    pub(super) fn prepare_growth(&mut self, new: &Variable) {
        let row_bytes = |variable: &Variable| Some(variable.spec.row_layout()?.row_bytes() as f64);
        let before = self.variable(new.id).and_then(|old| row_bytes(&old.variable));
        let growth = before.zip(row_bytes(new)).map_or(1.0, |(before, after)| after / before);
        let damage = self.damage.clone();
        if let Some((disk, factor)) = self.growth_limit.clone()
            && growth > factor
            && let Some((table, _)) = self.table_mut(new.id)
        {
            table.use_disk(&disk, &damage);
            self.has_spilled = true;
        }
    }

    /// Plans to load the cold rows of `lists`, and counts a use of the hot ones. Unknown variables
    /// and keys are ignored.
    pub fn plan_rows<'a>(&mut self, lists: impl Iterator<Item = (VariableId, Keys<'a>)>) -> Fetch {
        self.plan_each(lists, Table::plan_rows)
    }

    /// Like [`ShardState::plan_rows`], for a push on a primary, whose hot rows count as no hits.
    pub(crate) fn plan_push(&mut self, lists: &[(VariableId, Keys<'_>)]) -> Fetch {
        self.plan_each(lists.iter().copied(), Table::plan_pushed_rows)
    }

    fn plan_each<'a>(
        &mut self,
        lists: impl Iterator<Item = (VariableId, Keys<'a>)>,
        plan: fn(&mut Table, Keys<'_>) -> Vec<Read>,
    ) -> Fetch {
        let mut fetch = Fetch::default();
        for (id, keys) in lists {
            if let Some((table, _)) = self.table_mut(id) {
                fetch.add(id, plan(table, keys));
            }
        }
        fetch
    }

    /// Plans the reads for the next [`ShardState::read_snapshot`] with the same arguments.
    #[must_use]
    pub fn plan_snapshot(&self, id: SnapshotId, bytes_max: usize) -> Fetch {
        let mut fetch = Fetch::default();
        if let Some(variable) = self.snapshots.next_variable(id)
            && let Some(table) = self.table(variable)
        {
            fetch.add(variable, table.plan_snapshot(id, bytes_max));
        }
        fetch
    }

    /// Plans the reads for a [`ShardState::scan`] with the same arguments, which takes the result.
    #[must_use]
    pub fn plan_scan(&self, id: VariableId, cursor: u32, bytes: usize) -> Fetch {
        let mut fetch = Fetch::default();
        if let Some(table) = self.table(id).filter(|table| table.has_disk()) {
            fetch.add(id, table.plan_scan(cursor, bytes));
        }
        fetch
    }

    /// Plans to rewrite the emptiest segments of one table, if any has too many outdated rows.
    pub fn plan_compaction(&mut self) -> Fetch {
        let mut fetch = Fetch::default();
        for variable in &mut self.variables {
            if let Parameters::Table(table) = &mut variable.parameters
                && fetch.is_empty()
            {
                fetch.add(variable.variable.id, table.plan_compaction());
            }
        }
        fetch
    }

    /// Uses a fetch that has been [read](Fetch::read_all). Whatever has changed since its plan is
    /// left out, so this is safe at any time.
    pub fn install(&mut self, fetch: Fetch) {
        for (id, reads) in fetch.tables {
            if let Some((table, _)) = self.table_mut(id) {
                table.install(reads);
            }
        }
    }

    /// Examines `share` of each table's hot rows, and moves those that have not been used recently
    /// to `disk`, as far as that has room. Returns the memory that [`Disk::flush`] will then have
    /// freed, in bytes.
    ///
    /// Equal shares for all shards approximate one cache for the whole server.
    pub fn spill(&mut self, disk: &Arc<Disk>, share: f64) -> u64 {
        let count = self.variables.len();
        let mut freed = 0;
        // A busy disk takes only the rows of the first few tables, so they take turns.
        self.first_spilled = (self.first_spilled + 1) % count.max(1);
        for index in (self.first_spilled..count).chain(0..self.first_spilled) {
            if let Parameters::Table(table) = &mut self.variables[index].parameters {
                freed += table.spill(disk, &self.damage, share);
                self.has_spilled |= table.has_disk();
            }
        }
        freed
    }
}
