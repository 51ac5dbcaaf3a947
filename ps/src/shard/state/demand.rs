//! Tells which cold rows and how much memory a request will need, before it is served.

use downpour_core::id::VariableId;
use downpour_proto::tensor::Keys;

use super::ShardState;
use crate::storage::disk::Fetch;
use crate::storage::record::{Body, List, Push, Record};

impl ShardState {
    /// Plans to read the cold rows that `records` update.
    pub(crate) fn plan_records(&mut self, records: &[Record]) -> Fetch {
        let ends_round = records.iter().any(|record| matches!(record.body, Body::EndRound(_)));
        let lists = pushes(records).flat_map(Push::lists);
        let lists = Vec::from_iter(lists.map(|list| (list.variable(), list.keys)));
        match ends_round {
            true => self.plan_round_with(&lists),
            false => self.plan_rows(lists.into_iter()),
        }
    }

    /// Plans to read the cold rows that the end of the open round updates.
    pub(crate) fn plan_round(&mut self) -> Fetch {
        self.plan_round_with(&[])
    }

    fn plan_round_with(&mut self, others: &[(VariableId, Keys<'_>)]) -> Fetch {
        let updates = self.contributions.updates();
        let rows = updates.filter_map(|(id, change)| Some((*id, change.rows()?.0.clone())));
        let rows = Vec::from_iter(rows);
        let mut lists = Vec::from_iter(rows.iter().map(|(id, keys)| (*id, Keys::trusted(keys))));
        lists.extend_from_slice(others);
        self.plan_rows(lists.into_iter())
    }

    /// Returns the memory that the rows of `fetch` need once they are installed, in bytes.
    pub(crate) fn fetched_bytes(&self, fetch: &Fetch) -> u64 {
        let tables = fetch.tables.iter();
        tables.filter_map(|(id, rows)| Some(rows.len() as u64 * self.table(*id)?.row_cost())).sum()
    }

    /// Returns the memory that a push allocates if none of its rows is in memory, in bytes.
    pub(crate) fn max_growth(&self, push: &Push) -> u64 {
        let growth = |list: List<'_>| {
            let table = self.table(list.variable())?;
            let mut left = u64::MAX;
            if table.admits() {
                table.fit_counters(list.keys.len(), &mut left);
            }
            Some(list.keys.len() as u64 * table.row_cost() + (u64::MAX - left))
        };
        push.lists().filter_map(growth).sum()
    }

    /// Like [`ShardState::max_growth`], for all pushes among `records`.
    pub(crate) fn max_growth_of_records(&self, records: &[Record]) -> u64 {
        pushes(records).map(|push| self.max_growth(push)).sum()
    }
}

fn pushes(records: &[Record]) -> impl Iterator<Item = &Push> {
    records.iter().filter_map(|record| match &record.body {
        Body::Push(push) => Some(push),
        _ => None,
    })
}
