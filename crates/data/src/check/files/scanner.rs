//! Finds the stretches in the splits that one thread reads.

use std::sync::Arc;

use super::FileMonitor;
use super::evidence::{Extent, Stretch};
use crate::batches::Watcher;
use crate::check::rules::PART_ROWS;
use crate::{Encoded, Origin, RowOrder};

/// Looks at the rows in parts of up to [`PART_ROWS`], which end with their split.
pub(super) struct Scanner {
    monitor: Arc<FileMonitor>,
    /// The first row of the current part.
    first: Option<Origin>,
    part_rows: usize,
    /// For each column, the number of values that were looked at in the part.
    part_counts: Vec<usize>,
    /// The same for the current split before that part.
    split_counts: Vec<u64>,
    /// For each column, its values in the part, with each run reduced to one value.
    values: Vec<Vec<Option<u64>>>,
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
            part_counts: vec![0; columns],
            split_counts: vec![0; columns],
            values: vec![Vec::new(); columns],
            wanted,
            stretches: vec![None; columns],
        }
    }

    pub(super) fn end_part(&mut self) {
        let Some(Origin { split, row }) = self.first.take() else { return };
        let position = RowOrder::position(self.monitor.order.index(&split), row);
        let rows = std::mem::take(&mut self.part_rows);
        let mut evidence = self.monitor.evidence.lock();
        for (column, (series, values)) in self.monitor.series.iter().zip(&self.values).enumerate() {
            if self.wanted[column] >= rows && !values.is_empty() {
                evidence.learn(column, series.place, values, self.part_counts[column]);
            }
        }
        let groups = evidence.add_part(&split, position, &self.values);
        for (column, (values, open)) in self.values.iter().zip(&mut self.stretches).enumerate() {
            let count = std::mem::take(&mut self.part_counts[column]) as u64;
            if count == 0 {
                continue;
            }
            self.split_counts[column] += count;
            // In a part of a few rows, every value would seem to be a stray one.
            let is_long = 4 * rows >= PART_ROWS;
            let values = if is_long { evidence.without_strays(column, values) } else { values };
            open.take_if(|stretch| values[..] != [stretch.value]);
            if let [value] = values[..]
                && evidence.is_watched(column, value)
            {
                let new = || Stretch::new(value, position, split.clone());
                open.get_or_insert_with(new).extend(count, &groups);
                evidence.take_if_long(column, open, Extent::Within);
            }
        }
        self.values.iter_mut().for_each(Vec::clear);
        self.wanted = evidence.wanted_values();
    }
}

impl Watcher for Scanner {
    fn add(&mut self, batch: &Encoded, mut start: usize) {
        while start < batch.rows() {
            let end = batch.rows().min(start + PART_ROWS - self.part_rows);
            self.first.get_or_insert_with(|| batch.origins[start].clone());
            for (column, series) in self.monitor.series.iter().enumerate() {
                let values = &mut self.values[column];
                let mut rest = series.values(batch, start..end);
                while values.len() < self.wanted[column]
                    && let Some((_, value)) = rest.next()
                {
                    self.part_counts[column] += 1;
                    if values.last() != Some(&value) {
                        values.push(value);
                    }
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
        let mut evidence = self.monitor.evidence.lock();
        for (column, open) in self.stretches.iter_mut().enumerate() {
            let count = std::mem::take(&mut self.split_counts[column]);
            let mut partial = open.take_if(|stretch| stretch.rows < count);
            evidence.take_if_long(column, &mut partial, Extent::End);
            evidence.take_if_long(column, open, Extent::Whole);
        }
    }
}
