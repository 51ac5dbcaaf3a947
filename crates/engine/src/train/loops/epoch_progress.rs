//! Measures the progress through the data, for learning rate schedules that are given in epochs.

use downpour_client::Session;
use downpour_data::Dataset;
use downpour_features::{Part, Split};

use crate::tasks::Tasks;

/// The highest fraction of an epoch that an estimate may reach before the epoch has ended.
const FRACTION_MAX: f64 = 0.999;

/// Counts the rows that a reader has put into batches.
pub(crate) struct EpochProgress {
    /// The session of a training loop. An evaluation does not need the progress.
    session: Option<Session>,
    /// The number of rows in the data, once a schedule needs it.
    size: Option<f64>,
    /// The share of the rows that meet the schema's condition.
    selected: f64,
    epoch: u64,
    rows: u64,
    fraction: f64,
}

impl EpochProgress {
    pub(crate) fn new(session: Option<Session>, selected: f64) -> Self {
        Self { session, size: None, selected, epoch: 0, rows: 0, fraction: 0.0 }
    }

    /// Counts a batch of `rows` rows, and returns the progress of all workers before it, in epochs.
    pub(crate) fn advance(
        &mut self,
        (epoch, rows): (u64, usize),
        dataset: &dyn Dataset,
        shared: Option<&Tasks>,
    ) -> downpour_features::Result<f32> {
        if epoch != self.epoch {
            (self.epoch, self.rows, self.fraction) = (epoch, 0, 0.0);
        }
        if self.size.is_none() && self.is_needed() {
            self.size = Some(size(dataset)? * self.selected);
        }
        if let Some(all_rows) = self.size {
            let own = self.rows as f64 / all_rows;
            let others = shared.map_or(0.0, |shared| shared.trained_by_others(epoch, own));
            self.fraction = self.fraction.max(own + others).min(FRACTION_MAX);
        }
        self.rows += rows as u64;
        Ok((epoch as f64 + self.fraction) as f32)
    }

    pub(crate) fn is_needed(&self) -> bool {
        self.session.as_ref().is_some_and(|session| {
            let state = session.state();
            state.view.variables.iter().any(|one| one.spec.optimizer.schedule.counts_epochs())
        })
    }
}

/// Returns the number of rows. Without an estimate, the largest split is read, and the
/// others are assumed to have as many rows per byte.
fn size(dataset: &dyn Dataset) -> downpour_features::Result<f64> {
    let splits = dataset.splits()?;
    if let Some(rows) = dataset.estimated_rows() {
        return Ok(rows.max(1) as f64);
    }
    let bytes = |split: &Split| match split.part {
        Part::Bytes { start, end } => end.saturating_sub(start).max(1),
        _ => std::fs::metadata(&split.file).map_or(1, |file| file.len().max(1)),
    };
    let mut rows = splits.iter().filter_map(|split| split.rows).sum::<u64>() as f64;
    let uncounted = || splits.iter().filter(|split| split.rows.is_none());
    if let Some(largest) = uncounted().max_by_key(|split| bytes(split)) {
        let chunks = dataset.open(largest)?.map(|chunk| chunk.map(|chunk| chunk.batch.num_rows()));
        let counted = chunks.sum::<downpour_features::Result<usize>>()? as f64;
        rows += counted * uncounted().map(bytes).sum::<u64>() as f64 / bytes(largest) as f64;
    }
    Ok(rows.max(1.0))
}
