//! Reads a dataset on several threads and merges the statistics of its splits.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use downpour_core::hash::mix64;
use downpour_features::{Chunk, Result, Split};

use crate::Dataset;

/// Minimum rows that a sample takes from a split, because opening a split has a cost.
const SAMPLE_SPLIT_ROWS_MIN: u64 = 256;
/// A thread announces this many of its splits at once. Those of one row group then share a decoder,
/// and do not each decompress the same pages.
const PLANNED_SPLITS: usize = 128;

/// Statistics that can be collected for parts of the data and then combined.
pub trait Statistics: Clone + Send + Sync {
    /// Adds rows that were read from `split`.
    fn add(&mut self, split: &Arc<Split>, chunk: &Chunk) -> Result<()>;

    /// Adds the statistics of other rows.
    fn merge(&mut self, other: &Self);
}

/// Options for reading a dataset.
#[derive(Clone, Copy, Debug)]
pub struct Scan {
    pub threads: NonZeroUsize,
    /// Reads only about this many rows, from the starts of pseudo-randomly chosen splits.
    pub sample_rows: Option<u64>,
}

/// The result of a [`Scan`].
#[derive(Clone, Debug, PartialEq)]
pub struct Scanned<S> {
    pub statistics: S,
    /// Number of rows that were read.
    pub rows: u64,
    /// False if a sample left out rows.
    pub complete: bool,
}

impl Scan {
    /// Adds the rows of `data` to `empty`, and calls `progress` with the row count of each chunk.
    ///
    /// Splits are merged in a fixed order, so the result does not depend on the number of threads.
    /// Each thread holds the statistics of at most two splits.
    ///
    /// # Errors
    /// Returns the error of the first split that fails.
    pub fn run<S: Statistics>(
        self,
        data: &dyn Dataset,
        empty: &S,
        progress: impl Fn(u64) + Sync,
    ) -> Result<Scanned<S>> {
        let mut splits: Vec<(u64, Split)> = (0..).zip(data.splits()?).collect();
        let wanted = self.sample_rows.unwrap_or(u64::MAX);
        let split_rows_max = self.sample_rows.map_or(u64::MAX, |rows| {
            splits.sort_by_key(|(index, _)| mix64(!index));
            rows.div_ceil(splits.len().max(1) as u64).max(rows.min(SAMPLE_SPLIT_ROWS_MIN))
        });
        let start = || Scanned { statistics: empty.clone(), rows: 0, complete: true };
        let stopped = AtomicBool::new(false);
        let read = |data: &dyn Dataset, split: &Split| -> Result<Scanned<S>> {
            let split = Arc::new(split.clone());
            let mut part = start();
            for chunk in data.open(&split)? {
                let chunk = chunk?;
                let rows = (chunk.rows.len() as u64).min(split_rows_max - part.rows);
                part.statistics.add(&split, &chunk.slice(0, rows as usize))?;
                part.rows += rows;
                progress(rows);
                if rows < chunk.rows.len() as u64 || stopped.load(Ordering::Relaxed) {
                    return Ok(Scanned { complete: false, ..part });
                }
            }
            Ok(part)
        };
        let threads = self.threads.get().min(splits.len());
        std::thread::scope(|scope| {
            let spawn = |first| {
                let (sender, receiver) = mpsc::sync_channel(1);
                let own = splits.iter().skip(first).step_by(threads);
                let own = Vec::from_iter(own.map(|(_, split)| split.clone()));
                let read = &read;
                let read_all = move |plan: &[Split]| {
                    let planned = data.planned(plan);
                    let data = planned.as_deref().unwrap_or(data);
                    plan.iter().all(|split| sender.send(read(data, split)).is_ok())
                };
                scope.spawn(move || own.chunks(PLANNED_SPLITS).all(read_all));
                receiver
            };
            let receivers: Vec<_> = (0..threads).map(spawn).collect();
            // A thread that panics closes its channel, and the scope then passes the panic on.
            let parts = receivers.iter().cycle().map_while(|receiver| receiver.recv().ok());
            let merge = || {
                let mut all = start();
                for (index, part) in parts.enumerate() {
                    let part = part?;
                    all.statistics.merge(&part.statistics);
                    all.rows += part.rows;
                    all.complete &= part.complete;
                    if all.rows >= wanted && index + 1 < splits.len() {
                        return Ok(Scanned { complete: false, ..all });
                    }
                }
                Ok(all)
            };
            let all = merge();
            stopped.store(true, Ordering::Relaxed);
            all
        })
    }
}
