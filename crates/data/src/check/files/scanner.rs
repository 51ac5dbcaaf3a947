//! Finds the stretches in the splits that one thread reads.

use std::sync::Arc;

use super::FileMonitor;
use super::evidence::{Extent, Stretch};
use super::part::{Part, Runs};
use crate::batches::Watcher;
use crate::check::rules::PART_ROWS;
use crate::{Encoded, Origin, RowOrder};

/// Looks at the rows in parts of up to [`PART_ROWS`], which end with their split.
pub(super) struct Scanner {
    monitor: Arc<FileMonitor>,
    /// The first row of the current part.
    first: Option<Origin>,
    part_rows: usize,
    /// For each column, the number of values that were looked at in the split before that part.
    split_counts: Vec<u64>,
    /// For each column that has stopped varying in the split, whether it was missing.
    was_missing: Vec<Option<bool>>,
    /// For each column, its runs in the part.
    runs: Vec<Runs>,
    /// For each column, the number of those after which the rest of the part does not matter.
    wanted: Vec<usize>,
    /// For each column, the stretch that reaches up to the part.
    stretches: Vec<Option<Stretch>>,
}

impl Scanner {
    pub(super) fn new(monitor: Arc<FileMonitor>) -> Self {
        let wanted = monitor.evidence.lock().wanted_values();
        let columns = wanted.len();
        Self {
            monitor,
            first: None,
            part_rows: 0,
            split_counts: vec![0; columns],
            was_missing: vec![None; columns],
            runs: vec![Runs::default(); columns],
            wanted,
            stretches: vec![None; columns],
        }
    }

    pub(super) fn end_part(&mut self) {
        let Some(Origin { split, row }) = self.first.take() else { return };
        let position = RowOrder::position(self.monitor.order.index(&split), row);
        let rows = std::mem::take(&mut self.part_rows);
        let mut evidence = self.monitor.evidence.lock();
        for (column, (series, runs)) in self.monitor.series.iter().zip(&self.runs).enumerate() {
            if self.wanted[column] >= rows && !runs.values.is_empty() {
                evidence.learn(column, series.place, runs);
            }
        }
        let groups = evidence.add_part(&Part { split: &split, position, rows, runs: &self.runs });
        for (column, (runs, open)) in self.runs.iter().zip(&mut self.stretches).enumerate() {
            let count = runs.rows() as u64;
            if count == 0 {
                continue;
            }
            let only_value = evidence.only_value(column, runs);
            if let Some(value) = only_value {
                self.was_missing[column] = Some(value.is_none());
            } else if let Some(was_missing) = self.was_missing[column].take_if(|_| runs.varies()) {
                evidence.add_comeback(column, was_missing);
            }
            self.split_counts[column] += count;
            open.take_if(|stretch| only_value != Some(&stretch.value));
            if let Some(&value) = only_value
                && evidence.is_watched(column, value)
            {
                let new = || Stretch::new(value, position, split.clone());
                open.get_or_insert_with(new).extend(count, &groups);
                evidence.take_if_long(column, open, Extent::Within);
            }
        }
        self.runs.iter_mut().for_each(Runs::clear);
        self.wanted = evidence.wanted_values();
    }
}

impl Watcher for Scanner {
    fn add(&mut self, batch: &Encoded, mut start: usize) {
        while start < batch.rows() {
            let end = batch.rows().min(start + PART_ROWS - self.part_rows);
            self.first.get_or_insert_with(|| batch.origins[start].clone());
            for (column, series) in self.monitor.series.iter().enumerate() {
                let runs = &mut self.runs[column];
                let mut rest = series.values(batch, start..end);
                while runs.values.len() < self.wanted[column]
                    && let Some((_, value)) = rest.next()
                {
                    runs.push(value);
                }
            }
            self.part_rows += end - start;
            start = end;
            if self.part_rows == PART_ROWS {
                self.end_part();
            }
        }
    }

    /// A stretch that is too short to count goes on if it fills the split.
    fn end_split(&mut self) {
        self.end_part();
        self.was_missing.fill(None);
        let mut evidence = self.monitor.evidence.lock();
        for (column, open) in self.stretches.iter_mut().enumerate() {
            let count = std::mem::take(&mut self.split_counts[column]);
            let mut partial = open.take_if(|stretch| stretch.rows < count);
            evidence.take_if_long(column, &mut partial, Extent::End);
            evidence.take_if_long(column, open, Extent::Whole);
        }
    }
}
