//! A cache of the row numbers found by a shard's recent pulls. A push usually has the same keys as
//! an earlier pull, so it can skip the index lookup.
//!
//! The entries are hints and are not part of the replicated state. Callers check each row's key, so
//! the cache affects only performance.

use crate::storage::index::{BATCH, NONE};

/// Maximum number of cached batches. If more pulls are waiting for their pushes, the extra pushes
/// use the index.
const BATCHES_MAX: usize = 256;
/// A shard caches one batch per this many rows, which costs a quarter of a byte per row.
const ROWS_PER_BATCH: usize = 4096;
/// The fingerprint of an entry that a push has consumed.
const FREE: u64 = 0;

/// The row numbers found by recent pulls of one shard.
#[derive(Debug, Default)]
pub(crate) struct PullCache {
    /// Apart from the rows, so that a search reads few cache lines.
    fingerprints: Vec<u64>,
    batches: Vec<[u32; BATCH]>,
    /// Number of evictions so far, which selects the next victim. Many pulls are never followed by
    /// a push.
    evictions: usize,
}

impl PullCache {
    /// Caches the `rows` that a pull found for at most [`BATCH`] keys with this `fingerprint`, in
    /// tables of `table_rows` rows.
    pub(crate) fn insert(&mut self, fingerprint: u64, rows: &[u32], table_rows: usize) {
        let capacity = (table_rows / ROWS_PER_BATCH).min(BATCHES_MAX);
        let at = match self.position(FREE) {
            Some(free) => free,
            None if self.batches.len() < capacity => {
                self.batches.reserve_exact(1);
                self.batches.push([NONE; BATCH]);
                self.fingerprints.push(FREE);
                self.batches.len() - 1
            }
            None if capacity == 0 => return,
            None => {
                self.evictions += 1;
                self.evictions % self.batches.len()
            }
        };
        self.fingerprints[at] = fingerprint;
        self.batches[at][..rows.len()].copy_from_slice(rows);
    }

    /// Moves the cached rows of a pull with this `fingerprint` into `rows`. Returns false if there
    /// is none.
    pub(crate) fn take(&mut self, fingerprint: u64, rows: &mut [u32]) -> bool {
        let Some(at) = self.position(fingerprint) else { return false };
        rows.copy_from_slice(&self.batches[at][..rows.len()]);
        self.fingerprints[at] = FREE;
        true
    }

    fn position(&self, fingerprint: u64) -> Option<usize> {
        self.fingerprints.iter().position(|&own| own == fingerprint)
    }
}
