//! The primary's decisions to evict rows (docs/internals/protocol.md 2.13).

use downpour_core::id::VariableId;
use downpour_proto::v1;

use super::{Role, Shard};
use crate::storage::record::{Body, Push};

/// A record of this many bytes cannot create more rows than one page evicts.
const BYTES_PER_PAGE: usize = 8 << 10;
/// Number of pages that are tried beyond the expected number, because their sizes vary.
const SPARE_PAGES: usize = 4;
/// A table lends memory only to tables of less than `1 / LENDER_FACTOR` of its size.
const LENDER_FACTOR: u64 = 2;
/// One loan takes at most `1 / LOAN_DIVISOR` of a table's rows on a shard.
const LOAN_DIVISOR: u64 = 4;
/// A table borrows for this many pushes at once, because finding a lender visits every shard.
const LOAN_PUSHES: u64 = 4;
/// Number of pushes for which a table does not ask again after it has found no lender.
const BACKOFF_PUSHES: u32 = 64;

/// A table that may evict, and whose new rows do not fit into the memory of its servers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shortage {
    variable: VariableId,
    /// The memory to borrow.
    pub(crate) bytes: u64,
    /// The size of the table's evictable rows on all shards, estimated from this one.
    table_bytes: u64,
}

/// Why rows were evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionReason {
    /// They reached the table's `expire_after`.
    Expired,
    /// The table exceeded its budget.
    Budget,
    /// New keys needed their memory on a server at its limit.
    MemoryLimit,
}

impl EvictionReason {
    /// The metric label of each reason, in order.
    pub const LABELS: [&str; 3] = ["expired", "budget", "memory_limit"];
}

impl Shard {
    /// Does one page of each table's pending expiry and eviction, if this replica is serving.
    /// `seconds` is the Unix time. Returns true if more may be pending.
    pub fn evict_pending(&mut self, seconds: u64) -> bool {
        self.forget_deletions(seconds, &[]);
        if !matches!(self.role, Role::Primary(_)) || !self.state.has_bounded_table {
            return false;
        }
        // An evaluation needs the same rows from its start to its end.
        if !self.view.requests.holds.is_empty() || self.state.is_rewriting() {
            return false;
        }
        let mut pending = false;
        for variable in (1..=self.state.variable_count()).map(VariableId) {
            if self.log.bytes() >= self.log_bytes_max / 2 {
                return true;
            }
            let Some((table, _)) = self.state.table_mut(variable) else { continue };
            if table.needs_time_mark(seconds) {
                self.append(Body::TimeMark(v1::TimeMark { variable: variable.0, seconds }));
            }
            let table = self.state.table_mut(variable);
            // Expired rows go first, because that may already meet the budget.
            pending |= match table.and_then(|(table, _)| table.select_expired()) {
                Some(keys) => {
                    self.evict(variable, &keys, EvictionReason::Expired);
                    true
                }
                None => self.evict_excess(variable),
            };
        }
        pending
    }

    /// Evicts about as many rows as a record of `bytes` can have created, from the tables that are
    /// over their budgets. A budget that was lowered is left to [`Shard::evict_pending`].
    pub(super) fn enforce_budgets(&mut self, bytes: usize) {
        for variable in (1..=self.state.variable_count()).map(VariableId) {
            let mut pages = SPARE_PAGES + bytes / BYTES_PER_PAGE;
            while pages > 0 && self.evict_excess(variable) {
                pages -= 1;
            }
        }
    }

    /// Evicts from one page of a table. Returns false if it is within its budget.
    fn evict_excess(&mut self, variable: VariableId) -> bool {
        let table = self.state.table_mut(variable).filter(|(table, _)| table.is_over_budget());
        let Some((table, lineage)) = table else { return false };
        let keys = table.select_excess(lineage);
        self.evict(variable, &keys, EvictionReason::Budget);
        true
    }

    /// Stops the admission counters that `push` writes from outgrowing `headroom`, or lets them
    /// grow again. Replicas differ in their free memory, so the decision is logged.
    pub(super) fn limit_counters(&mut self, push: &Push, mut headroom: u64) {
        for list in self.state.lists_with_admission(push) {
            let Some((table, _)) = self.state.table_mut(list.variable()) else { continue };
            let bytes = table.fit_counters(list.keys.len(), &mut headroom);
            if bytes != table.counter_limit() {
                let limit = v1::LimitCounters { variable: list.variable().0, bytes };
                self.append(Body::LimitCounters(limit));
            }
        }
    }

    /// Returns the tables that should borrow memory before `push` is applied.
    pub(crate) fn shortages(&mut self, push: &Push, headroom: u64) -> Vec<Shortage> {
        if !matches!(self.role, Role::Primary(_)) || self.state.surely_fits(push, headroom) {
            return Vec::new();
        }
        let mut asking = Vec::new();
        for variable in push.variables() {
            let Some((table, _)) = self.state.table_mut(variable) else { continue };
            match table.loan().backoff_pushes.checked_sub(1) {
                Some(left) => table.loan().backoff_pushes = left,
                None if table.evicts() && !table.is_at_budget() => asking.push(variable),
                None => {}
            }
        }
        if asking.is_empty() {
            return Vec::new();
        }
        let mut shortages = Vec::new();
        for (list, new_rows) in self.state.rows_to_evict(push, headroom) {
            let variable = list.variable();
            let Some((table, _)) = self.state.table_mut(variable) else { continue };
            let needed = new_rows * table.row_cost();
            if asking.contains(&variable) && needed > table.loan().bytes {
                let table_bytes = table.evictable_bytes() * u64::from(self.view.spec.shards);
                shortages.push(Shortage { variable, bytes: needed * LOAN_PUSHES, table_bytes });
            }
        }
        shortages
    }

    /// Returns the estimated size and the ID of the largest table here that can lend memory.
    pub(crate) fn lender(&self, shortage: Shortage) -> Option<(u64, VariableId)> {
        let shards = u64::from(self.view.spec.shards);
        // An item set shrinks with its embeddings.
        let trained = self.state.tables().filter(|(_, table)| table.is_trainable());
        let sizes = trained.map(|(id, table)| (table.evictable_bytes() * shards, id));
        let largest = sizes.max().filter(|_| self.may_lend());
        largest.filter(|(bytes, _)| *bytes > shortage.table_bytes * LENDER_FACTOR)
    }

    /// An eviction would finish a rewrite under the lock, and choose among the hot rows only.
    fn may_lend(&self) -> bool {
        matches!(self.role, Role::Primary(_)) && !self.state.is_rewriting()
    }

    /// Evicts rows of about `bytes` bytes for another table. Returns the bytes that were freed.
    pub(crate) fn lend(&mut self, variable: VariableId, bytes: u64) -> u64 {
        let may_lend = self.may_lend();
        let Some((table, _)) = self.state.table_mut(variable).filter(|_| may_lend) else {
            return 0;
        };
        let bytes = bytes.min(table.evictable_bytes() / LOAN_DIVISOR);
        let rows = bytes.div_ceil(table.row_cost());
        self.evict_least_used(variable, rows, &[], bytes as usize)
    }

    /// Lets a table use the `bytes` that another one has freed for it, which may be 0.
    pub(crate) fn accept_loan(&mut self, shortage: Shortage, bytes: u64) {
        let Some((table, _)) = self.state.table_mut(shortage.variable) else { return };
        let loan = table.loan();
        loan.bytes += bytes;
        loan.backoff_pushes = if bytes == 0 { BACKOFF_PUSHES } else { 0 };
    }

    /// If the new rows of `push` exceed `headroom`, finds room for them in the tables that evict:
    /// first in their loans, and then by evicting their own rows. Returns the bytes for each table.
    pub(super) fn make_room(&mut self, push: &Push, headroom: u64) -> Vec<(VariableId, u64)> {
        let mut freed = Vec::new();
        for (list, new_rows) in self.state.rows_to_evict(push, headroom) {
            let Some((table, _)) = self.state.table_mut(list.variable()) else { continue };
            let borrowed_rows = new_rows.min(table.loan().bytes / table.row_cost());
            let borrowed = borrowed_rows * table.row_cost();
            table.loan().bytes -= borrowed;
            let keep = Vec::from_iter(list.keys.iter());
            let missing = new_rows - borrowed_rows;
            let evicted = self.evict_least_used(list.variable(), missing, &keep, list.bytes());
            freed.push((list.variable(), borrowed + evicted));
        }
        freed
    }

    /// Evicts up to `rows` rows other than `keep`, from as many pages as a record of `record_bytes`
    /// can need. Returns the bytes that were freed.
    fn evict_least_used(
        &mut self,
        variable: VariableId,
        mut rows: u64,
        keep: &[u64],
        record_bytes: usize,
    ) -> u64 {
        let mut bytes = 0;
        for _ in 0..SPARE_PAGES + record_bytes / BYTES_PER_PAGE {
            let table = self.state.table_mut(variable).filter(|_| rows > 0);
            let Some((table, lineage)) = table else { break };
            let keys = table.select_least_used(rows, keep, lineage);
            rows -= keys.len() as u64;
            bytes += keys.len() as u64 * table.row_cost();
            self.evict(variable, &keys, EvictionReason::MemoryLimit);
        }
        bytes
    }

    fn evict(&mut self, variable: VariableId, keys: &[u64], reason: EvictionReason) {
        if !keys.is_empty() {
            // Items leave first, so that no failover finds one whose embedding is gone.
            for (part, items) in self.state.find_items(variable, keys) {
                self.evict(part, &items, reason);
            }
            if !self.state.is_item_set(variable) {
                self.effects.evicted_rows[reason as usize] += keys.len() as u64;
            }
            let keys = keys.iter().flat_map(|key| key.to_le_bytes()).collect();
            self.append(Body::Evict(v1::Evict { variable: variable.0, keys }));
        }
    }
}
