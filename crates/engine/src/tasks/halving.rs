//! Finds the records that a retrying program fails on, by trying a batch in halves
//! (docs/internals/protocol.md 7.20).
//!
//! The search happens before the rows reach the count at which every worker divides them. A death
//! during it thus counts as the batch's second failure, and no more.

use std::ops::Range;
use std::sync::Arc;

use downpour_core::protocol::task_queue::{
    DIVIDED_FROM, SUSPECTS_MAX, Suspect, divide_batch, failures_of,
};
use parking_lot::Mutex;

/// The count that rows keep while they are halved.
pub(super) const HALVED_AT: u32 = DIVIDED_FROM - 1;

/// The rows whose failure this process has survived, by their task's key. It is `None` unless the
/// program retries. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Caught(Arc<Mutex<Option<Vec<Suspect>>>>);

impl Caught {
    pub(super) fn set_retries(&self, retries: bool) {
        *self.0.lock() = retries.then(Vec::new);
    }

    pub(super) fn retries(&self) -> bool {
        self.0.lock().is_some()
    }

    pub(super) fn add(&self, rows: Suspect) {
        if let Some(caught) = &mut *self.0.lock() {
            caught.drain(..caught.len().saturating_sub(SUSPECTS_MAX));
            caught.push(rows);
        }
    }

    pub(super) fn in_task(&self, key: u64) -> Option<Vec<Range<u64>>> {
        let caught = self.0.lock();
        let own = caught.as_ref()?.iter().filter(|one| one.task == key);
        Some(own.map(|one| one.rows.clone()).collect())
    }
}

/// Consecutive records of a batch that are trained in one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) indices: Range<usize>,
    pub(super) failures: u32,
    /// Whether it is tried in halves after a failure that the program survives.
    pub(super) is_divisible: bool,
}

/// Like [`divide_batch`], but halves the rows that were `caught`, if the program retries.
pub(super) fn divide(
    suspects: &[Suspect],
    caught: Option<&[Range<u64>]>,
    rows: &[u64],
    smallest: usize,
) -> Vec<Part> {
    let Some(caught) = caught else {
        let part = |(indices, failures)| Part { indices, failures, is_divisible: false };
        return divide_batch(suspects, rows, smallest).into_iter().map(part).collect();
    };
    let divided =
        |own: &Suspect| Suspect { failures: own.failures.max(DIVIDED_FROM), ..own.clone() };
    let pieces = divide_batch(&Vec::from_iter(suspects.iter().map(divided)), rows, smallest);
    let pieces = Vec::from_iter(pieces.into_iter().map(|(indices, _)| {
        let failures = rows[indices.clone()].iter().map(|&row| failures_of(suspects, row)).min();
        let first = rows[indices.start];
        let around = caught.iter().filter(|caught| caught.contains(&first));
        (indices, failures.unwrap_or(0), around.min_by_key(|caught| caught.end - caught.start))
    }));
    let groups = pieces.chunk_by(|a, b| (a.1, b.1) == (HALVED_AT, HALVED_AT) && a.2 == b.2);
    let parts = groups.flat_map(|group| {
        let was_caught = group[0].2.is_some();
        group.chunks(group.len().div_ceil(if was_caught { 2 } else { 1 }))
    });
    let parts = parts.map(|part| Part {
        indices: part[0].0.start..part[part.len() - 1].0.end,
        failures: part[0].1,
        is_divisible: part.len() > 1,
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(failed: &[(Range<u64>, u32)], caught: &[Range<u64>]) -> Vec<(Range<usize>, u32)> {
        let suspect = |(rows, failures)| Suspect { rows, failures, ..Suspect::default() };
        let suspects = Vec::from_iter(failed.iter().cloned().map(suspect));
        let parts = divide(&suspects, Some(caught), &Vec::from_iter(0..10), 1);
        parts.into_iter().map(|part| (part.indices, part.failures)).collect()
    }

    #[test]
    fn caught_rows_are_halved_and_a_death_divides_its_half() {
        assert_eq!(parts(&[(0..8, 1)], &[]), [(0..8, 1), (8..10, 0)]);
        let caught = [0..8, 0..4];
        let halves = [(0..2, 1), (2..4, 1), (4..6, 1), (6..8, 1), (8..10, 0)];
        assert_eq!(parts(&[(0..8, 1)], &caught), halves);
        let after_death = [(0..1, 2), (1..2, 2), (2..8, 1), (8..10, 0)];
        assert_eq!(parts(&[(0..8, 1), (0..2, 2)], &[]), after_death);
    }
}
