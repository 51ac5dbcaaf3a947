//! Rows pulled from a table.

use downpour_client::{DenseCache, PullOptions, PullPosition, Session, TableRows};
use downpour_node::trace::Span;

use super::{Gather, JaggedIndices, PreparedBatch, Shared, SharedFloats, unique};
use crate::Result;
use crate::spec::TableHandle;

/// The rows of one table for a set of unique keys.
#[derive(Clone, Debug)]
pub struct Rows {
    /// The table that the rows belong to.
    pub table: TableHandle,
    /// The key of each row.
    pub keys: Shared<u64>,
    /// The rows, as a row-major `[keys, dim]` matrix.
    pub values: SharedFloats,
}

impl Rows {
    /// Deduplicates `keys` and fetches their rows with `pull`. The returned [`Gather`] restores the
    /// order and the duplicates of `keys`.
    pub(crate) fn fetch(
        table: &TableHandle,
        keys: &[u64],
        pull: impl FnOnce(&[u64]) -> Result<Vec<f32>>,
    ) -> Result<(Self, Gather)> {
        let (keys, mut positions) = unique(table.arrangement(), &[keys]);
        let rows = Self { table: table.clone(), values: pull(&keys)?.into(), keys: keys.into() };
        Ok((rows, Gather { bags: JaggedIndices::single(positions.remove(0)), width: None }))
    }
}

/// Pulls the current rows of `keys` from one table.
pub(crate) async fn lookup(
    session: &Session,
    table: &TableHandle,
    keys: &[u64],
) -> Result<Vec<f32>> {
    Ok(pull(session, &[(table, keys)], None, PullOptions::default()).await?.0.remove(0))
}

/// Pulls the rows of several tables, and the changed blocks of `dense`, in one round trip.
pub(crate) async fn pull(
    session: &Session,
    tables: &[(&TableHandle, &[u64])],
    dense: Option<&mut DenseCache>,
    options: PullOptions<'_>,
) -> Result<(Vec<Vec<f32>>, PullPosition)> {
    let zeros = tables.iter().map(|(table, keys)| vec![0.0; keys.len() * table.dim() as usize]);
    let mut rows: Vec<Vec<f32>> = zeros.collect();
    let requests = (tables.iter().zip(&mut rows))
        .map(|((table, keys), values)| TableRows { variable: table.id(), keys, values })
        .collect();
    let pulled = pull_into(session, requests, dense, options).await?;
    Ok((rows, pulled))
}

/// Like [`pull`], for the keys of a batch. `rows` has the floats of all its tables.
pub(crate) async fn pull_batch(
    session: &Session,
    batch: &PreparedBatch,
    rows: &mut [f32],
    dense: Option<&mut DenseCache>,
    options: PullOptions<'_>,
) -> Result<PullPosition> {
    let requests =
        batch.keys.divide(rows).into_iter().enumerate().map(|(table, values)| TableRows {
            variable: batch.layout.tables[table].id(),
            keys: batch.keys.of_table(table),
            values,
        });
    let requests = Vec::from_iter(requests);
    let options = PullOptions { arranged: Some(&batch.keys.keys), ..options };
    pull_into(session, requests, dense, options).await
}

async fn pull_into(
    session: &Session,
    mut requests: Vec<TableRows<'_>>,
    dense: Option<&mut DenseCache>,
    mut options: PullOptions<'_>,
) -> Result<PullPosition> {
    let span = Span::client(&options.traceparent, "pull");
    options.traceparent = span.traceparent();
    // Synchronous training promises the result of a single process.
    options.compresses &= session.state().view.consistency.backup_workers().is_none();
    span.int("downpour.rows", requests.iter().map(|rows| rows.keys.len()).sum::<usize>());
    requests.retain(|rows| !rows.keys.is_empty());
    Ok(span.check(session.pull_with(&mut requests, dense, options).await)?)
}
