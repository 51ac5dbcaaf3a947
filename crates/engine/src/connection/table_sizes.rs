//! Counts the rows of a job's tables while it trains.

use std::collections::BTreeMap;
use std::time::Duration;

use downpour_client::Error;
use downpour_core::model::item_set;
use downpour_core::model::spec::{Shape, Variable};
use futures::future::try_join_all;

use super::Connection;

/// Returned by [`Connection::table_sizes`].
#[derive(Clone, Debug)]
pub struct TableSizes {
    /// The number of steps that all workers had trained before the count.
    pub job_steps: u64,
    /// The number of rows of each embedding table, by its name.
    pub rows: BTreeMap<String, u64>,
}

impl Connection {
    /// Counts the rows of all embedding tables, with one request for each table and shard. Returns
    /// `None` if that fails or takes longer than `timeout`.
    #[must_use]
    pub fn table_sizes(&self, timeout: Duration) -> Option<TableSizes> {
        let session = self.session();
        let tables = Vec::from_iter(session.state().view.variables.iter().filter_map(countable));
        let count = Box::pin(async {
            let job_steps = session.job_progress().await?.steps;
            let counts = try_join_all(tables.iter().map(|table| session.count_rows(table))).await?;
            let names = tables.iter().map(|table| table.spec.name.clone());
            let rows = names.zip(counts.iter().map(|count| count.rows)).collect();
            Ok::<_, Error>(TableSizes { job_steps, rows })
        });
        let counted = self.cluster().block_on(async { tokio::time::timeout(timeout, count).await });
        counted.ok()?.ok()?.ok()
    }
}

/// Returns an embedding table without its expiry, for which a count would read every row.
fn countable(variable: &Variable) -> Option<Variable> {
    let mut variable = variable.clone();
    let Shape::Table(table) = &mut variable.spec.shape else { return None };
    table.storage.expire_after = None;
    item_set::owner(&variable.spec.name).is_none().then_some(variable)
}
