//! The primary's decisions to evict rows (docs/internals/protocol.md 2.13).

use downpour_core::id::VariableId;
use downpour_proto::tensor::{KEY_BYTES, Keys};
use downpour_proto::v1;

use super::{Role, Shard};
use crate::storage::record::{Body, Push};

/// A record of this many bytes cannot create more rows than one page evicts.
const BYTES_PER_PAGE: usize = 8 << 10;
/// Number of pages that are tried beyond the expected number, because their sizes vary.
const SPARE_PAGES: usize = 4;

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
        if !matches!(self.role, Role::Primary(_)) {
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
        for update in &push.updates {
            let table = self.state.table_mut(update.variable).filter(|(table, _)| table.admits());
            let Some(((table, _), (keys, _))) = table.zip(update.change.rows()) else { continue };
            let bytes = table.fit_counters(keys.len() / KEY_BYTES, &mut headroom);
            if bytes != table.counter_limit() {
                let limit = v1::LimitCounters { variable: update.variable.0, bytes };
                self.append(Body::LimitCounters(limit));
            }
        }
    }

    /// If the new rows of `push` exceed `headroom`, evicts one row for each of them from the tables
    /// that allow it. Returns the bytes that were freed in each table.
    pub(super) fn make_room(&mut self, push: &Push, headroom: u64) -> Vec<(VariableId, u64)> {
        let mut freed = Vec::new();
        for (update, new_rows) in self.state.rows_to_evict(push, headroom) {
            let keys = update.change.rows().map(|(keys, _)| Keys::trusted(keys));
            let keep: Vec<u64> = keys.into_iter().flat_map(Keys::iter).collect();
            let mut missing = new_rows;
            let mut bytes = 0;
            for _ in 0..SPARE_PAGES + update.change.bytes() / BYTES_PER_PAGE {
                let table = self.state.table_mut(update.variable).filter(|_| missing > 0);
                let Some((table, lineage)) = table else { break };
                let keys = table.select_least_used(missing, &keep, lineage);
                missing -= keys.len() as u64;
                bytes += keys.len() as u64 * table.row_cost();
                self.evict(update.variable, &keys, EvictionReason::MemoryLimit);
            }
            freed.push((update.variable, bytes));
        }
        freed
    }

    fn evict(&mut self, variable: VariableId, keys: &[u64], reason: EvictionReason) {
        if !keys.is_empty() {
            self.effects.evicted_rows[reason as usize] += keys.len() as u64;
            let keys = keys.iter().flat_map(|key| key.to_le_bytes()).collect();
            self.append(Body::Evict(v1::Evict { variable: variable.0, keys }));
        }
    }
}
