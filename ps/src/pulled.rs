//! The rows that the last pulls of a table found. A push names the keys of a pull, so it need not look for them in the index again.
//!
//! They are guesses, and no part of the replicated state: who takes them compares each row's key, so they change nothing but speed.

use downpour_proto::tensor::Keys;

/// Batches that are kept at most. Where more wait for their pushes, these go through the index.
const BATCHES_MAX: usize = 16;
/// A table keeps one batch for so many rows: a quarter of a byte for each, at most.
const ROWS_FOR_A_BATCH: usize = 4096;
/// Fewer keys are found as fast as they are kept.
const KEYS_MIN: usize = 32;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Pulled {
    batches: Vec<Batch>,
    /// Counts those that had to make room: to many pulls no push follows.
    replaced: usize,
}

#[derive(Debug, Default)]
struct Batch {
    mark: Mark,
    /// Empty once a push has taken them.
    rows: Vec<u32>,
}

/// Some keys of a batch, which few others of its length share.
type Mark = [u64; 3];

fn mark(keys: Keys<'_>) -> Option<Mark> {
    let count = Some(keys.len()).filter(|&count| count >= KEYS_MIN)?;
    Some([keys.get(0)?, keys.get(count / 2)?, keys.get(count - 1)?])
}

impl Pulled {
    /// A pull found `rows` for `keys`, in a table of `table_rows`.
    pub(crate) fn keep(&mut self, keys: Keys<'_>, rows: &[u32], table_rows: usize) {
        let room = (table_rows / ROWS_FOR_A_BATCH).min(BATCHES_MAX);
        let Some(mark) = mark(keys).filter(|_| room > 0) else { return };
        self.batches.resize_with(room, Batch::default);
        let free = self.batches.iter().position(|batch| batch.rows.is_empty());
        let batch = &mut self.batches[free.unwrap_or(self.replaced % room)];
        self.replaced += usize::from(free.is_none());
        batch.mark = mark;
        batch.rows.clear();
        batch.rows.reserve_exact(rows.len());
        batch.rows.extend_from_slice(rows);
    }

    /// Writes the rows of a pull that seems to have had these keys, and forgets them. False if there was none.
    pub(crate) fn take(&mut self, keys: Keys<'_>, rows: &mut [u32]) -> bool {
        let Some(mark) = mark(keys) else { return false };
        let same = |batch: &&mut Batch| batch.mark == mark && batch.rows.len() == rows.len();
        let Some(batch) = self.batches.iter_mut().find(same) else { return false };
        rows.copy_from_slice(&batch.rows);
        batch.rows.clear();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_pulls_are_kept_as_far_as_the_table_is_large_and_each_is_taken_once() {
        let keys = |first: u32| -> Vec<u8> {
            (u64::from(first)..).take(KEYS_MIN).flat_map(u64::to_le_bytes).collect()
        };
        for (table_rows, kept) in
            [(ROWS_FOR_A_BATCH - 1, 0), (2 * ROWS_FOR_A_BATCH, 2), (usize::MAX, BATCHES_MAX)]
        {
            let mut pulled = Pulled::default();
            for first in 0..40 {
                pulled.keep(Keys::trusted(&keys(first)), &[first; KEYS_MIN], table_rows);
            }
            let taken = (0..40).chain(0..40).filter(|&first| {
                let mut rows = [0; KEYS_MIN];
                pulled.take(Keys::trusted(&keys(first)), &mut rows) && rows == [first; KEYS_MIN]
            });
            assert!(taken.eq(40 - kept as u32..40), "{table_rows}");
        }
    }
}
