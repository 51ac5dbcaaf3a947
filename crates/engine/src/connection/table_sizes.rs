//! Counts the rows of a job's tables while it trains.

use std::collections::BTreeMap;
use std::time::Duration;

use downpour_client::Error;
use downpour_core::model::item_set;
use downpour_core::model::spec::{Shape, Variable};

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
    /// Counts the rows of all embedding tables. Returns `None` if that fails or takes longer than
    /// `timeout`.
    #[must_use]
    pub fn table_sizes(&self, timeout: Duration) -> Option<TableSizes> {
        let session = self.session();
        let state = session.state();
        let tables = state.view.variables.iter().filter(|variable| is_embedding_table(variable));
        let (names, ids): (Vec<_>, Vec<_>) =
            tables.map(|table| (table.spec.name.clone(), table.id)).unzip();
        let count = Box::pin(async {
            let job_steps = session.job_progress().await?.steps;
            let rows = names.into_iter().zip(session.table_rows(&ids).await?).collect();
            Ok::<_, Error>(TableSizes { job_steps, rows })
        });
        let counted = self.cluster().block_on(async { tokio::time::timeout(timeout, count).await });
        counted.ok()?.ok()?.ok()
    }
}

fn is_embedding_table(Variable { spec, .. }: &Variable) -> bool {
    matches!(spec.shape, Shape::Table(_)) && item_set::owner(&spec.name).is_none()
}
