//! Gets the rows of a batch that are not in memory, before the batch is scored.
//!
//! [`Predictor::fetch`] collects the distinct keys of each table that is not wholly in memory. It
//! reads those that this process holds, and asks a [`RowSource`] for the others, unless it has sent
//! them before. Scoring then takes the rows of such a table only from the result.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use downpour_features::pool::PADDING_KEY;
use futures::future::{BoxFuture, try_join};
use tokio::task::coop::unconstrained;

use crate::peer_rows::PeerRows;
use crate::table::{Budget, Changes, Row, Table};
use crate::{Encoded, Error, Predictor, Result};

/// Some keys of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableKeys {
    /// The table's position among the model's tables, in the order of their names.
    pub table: usize,
    /// The keys whose rows are wanted.
    pub keys: Vec<u64>,
}

/// The answer to one [`TableKeys`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TableRows {
    /// For each key, whether the model has a row. False means that the key is unseen.
    pub found: Vec<bool>,
    /// The rows that were found, in the order of their keys, before any projection.
    pub values: Vec<f32>,
}

/// Supplies the rows of one version that another process holds.
pub trait RowSource: Send + Sync {
    /// Returns one answer for each of `wanted`, as [`Predictor::read_rows`] gives it at the holder.
    ///
    /// The future must not block. [`Predictor::run`] polls it outside of any runtime.
    ///
    /// # Errors
    /// Fails with [`Error::Unavailable`] if any row cannot be obtained.
    fn fetch<'a>(&'a self, wanted: &'a [TableKeys]) -> BoxFuture<'a, Result<Vec<TableRows>>>;

    /// Returns true if all rows of this version could be fetched now, as far as is known. Only then
    /// are earlier answers used again, so that a process that is cut off from the others does not
    /// go on serving a version that they have replaced.
    fn is_reachable(&self) -> bool {
        false
    }
}

/// The rows that were fetched for one run.
#[derive(Default)]
pub(crate) struct FetchedRows {
    /// One entry per table, or none if nothing was fetched.
    tables: Vec<Changes>,
}

impl FetchedRows {
    pub(crate) fn get(&self, table: usize, key: u64, dim: usize) -> Option<Row<'_>> {
        self.tables.get(table)?.get(key, dim)
    }

    fn add(&mut self, model: &Predictor, wanted: &[TableKeys], rows: &[TableRows]) -> Result<()> {
        let malformed = || Error::Unavailable("the answer does not match the keys".into());
        if wanted.len() != rows.len() {
            return Err(malformed());
        }
        for (TableKeys { table, keys }, TableRows { found, values }) in wanted.iter().zip(rows) {
            let dim = model.tables[*table].dim;
            let count = found.iter().filter(|is_found| **is_found).count();
            if found.len() != keys.len() || values.len() != count * dim {
                return Err(malformed());
            }
            let fetched = &mut self.tables[*table];
            let mut values = values.chunks_exact(dim);
            for (&key, &is_found) in keys.iter().zip(found) {
                match is_found.then(|| values.next()).flatten() {
                    Some(row) => fetched.insert(key, row),
                    None => fetched.remove(key),
                }
            }
        }
        Ok(())
    }
}

impl Predictor {
    /// Returns this version with a `source` for the rows that it does not hold. Later versions do
    /// not inherit the source.
    #[must_use]
    pub fn with_source(&self, source: Arc<dyn RowSource>) -> Self {
        let mut model = Self {
            shared: self.shared.clone(),
            version: self.version.clone(),
            created_ms: self.created_ms,
            tables: self.tables.clone(),
            network: self.network.clone(),
            splits: self.splits.clone(),
            ids: self.ids.clone(),
            profile: self.profile.clone(),
            peers: None,
        };
        model.connect(source);
        model
    }

    pub(crate) fn connect(&mut self, source: Arc<dyn RowSource>) {
        // The model would not have loaded with an invalid budget.
        let bytes_max = Budget::of_process().map_or(0, Budget::peer_bytes);
        self.peers = Some(PeerRows::new(source, self.tables.len(), bytes_max));
    }

    /// Reads rows that this process holds, and returns one answer for each of `wanted`.
    ///
    /// # Errors
    /// Fails if a table does not exist, another process holds a key, or a row is damaged.
    pub async fn read_rows(&self, wanted: &[TableKeys]) -> Result<Vec<TableRows>> {
        for TableKeys { table, keys } in wanted {
            let Some(table) = self.tables.get(*table) else {
                return Err(Error::Unavailable(format!("the model has no table number {table}")));
            };
            if let Some(key) = keys.iter().find(|key| !table.holds(**key)) {
                let name = &table.name;
                let problem = format!("this server does not hold key {key} of table {name:?}");
                return Err(Error::Unavailable(problem));
            }
        }
        let rows = crate::table::read(&self.tables, wanted).await?;
        self.check_intact()?;
        Ok(rows)
    }

    /// Returns true if scoring may have to wait for a disk or for another process.
    #[must_use]
    pub fn needs_fetch(&self) -> bool {
        self.tables.iter().any(Table::needs_fetch)
    }

    /// Returns true if [`Predictor::fetch`] is not expected to wait for the rows of `batch`. IDs
    /// that the model computes are not known yet, and a cached row may still be evicted.
    #[must_use]
    pub fn is_in_memory(&self, batch: &Encoded) -> bool {
        self.shared.feed.lookups().into_iter().all(|(feature, table)| {
            let table = &self.tables[table];
            let mut keys = batch.features.get(feature).into_iter().flat_map(|keys| &keys.keys);
            !table.needs_fetch() || keys.all(|&key| key == PADDING_KEY || table.is_in_memory(key))
        })
    }

    /// Adds the rows of `lookups`, which are (table, keys), to `rows` unless they are in memory.
    pub(crate) async fn fetch_rows(
        &self,
        lookups: Vec<(usize, &[u64])>,
        rows: &mut FetchedRows,
    ) -> Result<()> {
        rows.tables.resize_with(self.tables.len(), Changes::default);
        let (own, mut others) = self.collect_keys(&lookups, rows);
        let dim = |wanted: &TableKeys| self.tables[wanted.table].dim;
        let cache = self.peers.as_ref().filter(|peers| peers.source.is_reachable());
        if let Some(cache) = cache {
            others.retain_mut(|wanted| {
                let fetched = &mut rows.tables[wanted.table];
                cache.take(wanted, dim(wanted), fetched);
                !wanted.keys.is_empty()
            });
        }
        let from_source = async {
            match &self.peers {
                _ if others.is_empty() => Ok(Vec::new()),
                Some(peers) => peers.source.fetch(&others).await,
                None => Err(Error::Unavailable("other servers hold some of the rows".into())),
            }
        };
        let (other_rows, own_rows) = try_join(from_source, self.read_rows(&own)).await?;
        rows.add(self, &own, &own_rows)?;
        rows.add(self, &others, &other_rows)?;
        if let Some(cache) = cache {
            others.iter().for_each(|sent| cache.keep(sent, dim(sent), &rows.tables[sent.table]));
        }
        Ok(())
    }

    /// Makes room for the distinct keys that `rows` lacks, and returns them: those that this
    /// process holds, and the others.
    fn collect_keys(
        &self,
        lookups: &[(usize, &[u64])],
        rows: &mut FetchedRows,
    ) -> (Vec<TableKeys>, Vec<TableKeys>) {
        let mut by_table = vec![Vec::<u64>::new(); self.tables.len()];
        for &(table, keys) in lookups {
            if self.tables[table].needs_fetch() {
                by_table[table].extend(keys);
            }
        }
        let mut own = Vec::new();
        let mut others = Vec::new();
        for (index, (table, mut keys)) in self.tables.iter().zip(by_table).enumerate() {
            keys.sort_unstable();
            keys.dedup();
            keys.retain(|&key| key != PADDING_KEY && rows.get(index, key, table.dim).is_none());
            rows.tables[index].reserve(keys.len(), table.dim);
            let mut held = Vec::with_capacity(keys.len());
            held.extend(keys.extract_if(.., |key| table.holds(*key)));
            for (wanted, keys) in [(&mut own, held), (&mut others, keys)] {
                if !keys.is_empty() {
                    wanted.push(TableKeys { table: index, keys });
                }
            }
        }
        (own, others)
    }
}

/// Waits for a fetch on the calling thread, which may be inside a runtime.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    // A runtime could not give the future a new budget while its thread is parked.
    let mut future = pin!(unconstrained(future));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}
