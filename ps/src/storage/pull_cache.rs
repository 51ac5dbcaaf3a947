//! A cache of the row numbers found by a table's recent pulls. A push usually has the same keys as
//! an earlier pull, so it can skip the index lookup.
//!
//! The entries are hints and are not part of the replicated state. Callers check each row's key, so
//! the cache affects only performance.

use downpour_proto::tensor::Keys;

/// Maximum number of cached batches. If more pulls are waiting for their pushes, the extra pushes
/// use the index.
const BATCHES_MAX: usize = 16;
/// A table caches one batch per this many rows, which costs at most a quarter of a byte per row.
const ROWS_PER_BATCH: usize = 4096;
/// Minimum number of keys in a cached batch. Smaller batches are as cheap to look up as to cache.
const KEYS_MIN: usize = 32;

/// The row numbers found by recent pulls of one table.
#[derive(Debug, Default)]
pub(crate) struct PullCache {
    batches: Vec<Batch>,
    /// Number of evictions so far, which selects the next victim. Many pulls are never followed by
    /// a push.
    evictions: usize,
}

#[derive(Debug, Default)]
struct Batch {
    fingerprint: Fingerprint,
    /// Empty once a push has consumed the entry.
    rows: Vec<u32>,
}

/// The first, middle and last key of a batch, which few other batches of the same length share.
type Fingerprint = [u64; 3];

fn fingerprint(keys: Keys<'_>) -> Option<Fingerprint> {
    let count = Some(keys.len()).filter(|&count| count >= KEYS_MIN)?;
    Some([keys.get(0)?, keys.get(count / 2)?, keys.get(count - 1)?])
}

impl PullCache {
    /// Caches the `rows` that a pull found for `keys`, in a table of `table_rows` rows.
    pub(crate) fn insert(&mut self, keys: Keys<'_>, rows: &[u32], table_rows: usize) {
        let capacity = (table_rows / ROWS_PER_BATCH).min(BATCHES_MAX);
        let Some(fingerprint) = fingerprint(keys).filter(|_| capacity > 0) else { return };
        self.batches.resize_with(capacity, Batch::default);
        let free = self.batches.iter().position(|batch| batch.rows.is_empty());
        let batch = &mut self.batches[free.unwrap_or(self.evictions % capacity)];
        self.evictions += usize::from(free.is_none());
        batch.fingerprint = fingerprint;
        batch.rows.clear();
        batch.rows.reserve_exact(rows.len());
        batch.rows.extend_from_slice(rows);
    }

    /// Moves the cached rows of a pull whose fingerprint matches `keys` into `rows`. Returns false
    /// if there is no match.
    pub(crate) fn take(&mut self, keys: Keys<'_>, rows: &mut [u32]) -> bool {
        let Some(fingerprint) = fingerprint(keys) else { return false };
        let same =
            |batch: &&mut Batch| batch.fingerprint == fingerprint && batch.rows.len() == rows.len();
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
    fn cache_keeps_newest_pulls_and_yields_each_once() {
        let keys = |first: u32| -> Vec<u8> {
            (u64::from(first)..).take(KEYS_MIN).flat_map(u64::to_le_bytes).collect()
        };
        for (table_rows, kept) in
            [(ROWS_PER_BATCH - 1, 0), (2 * ROWS_PER_BATCH, 2), (usize::MAX, BATCHES_MAX)]
        {
            let mut cache = PullCache::default();
            for first in 0..40 {
                cache.insert(Keys::trusted(&keys(first)), &[first; KEYS_MIN], table_rows);
            }
            let taken = (0..40).chain(0..40).filter(|&first| {
                let mut rows = [0; KEYS_MIN];
                cache.take(Keys::trusted(&keys(first)), &mut rows) && rows == [first; KEYS_MIN]
            });
            assert!(taken.eq(40 - kept as u32..40), "{table_rows}");
        }
    }
}
