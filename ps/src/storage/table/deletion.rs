//! Deletes and inspects the rows of keys that a client names (docs/internals/protocol.md 2.23).

use downpour_core::id::Lsn;
use downpour_core::model::storage::Age;
use downpour_proto::tensor::Keys;
use downpour_proto::v1;

use super::Table;
use crate::storage::snapshot::row_lsn;

impl Table {
    /// Removes the rows, even pinned ones, and the admission counts of the unique `keys`.
    pub(crate) fn delete(&mut self, keys: Keys<'_>, lsn: Lsn) {
        let found = keys.iter().filter(|&key| self.contains(key));
        let found = Vec::from_iter(found.flat_map(u64::to_le_bytes));
        self.evict(Keys::trusted(&found), lsn);
        keys.iter().for_each(|key| self.lifecycle.counters.erase(key, lsn));
    }

    /// Returns true if the table has had an eviction or a deletion. Checkpoints do not tell which.
    pub(crate) fn has_removed_keys(&self) -> bool {
        self.lifecycle.evicted != Lsn::ZERO
    }

    /// Returns what the table keeps about `key` besides its values. `seconds` is the Unix time.
    pub(crate) fn inspect(&self, key: u64, seconds: u64) -> v1::RowStatus {
        let Some(row) = self.find(key) else {
            let count = self.admits().then(|| self.lifecycle.counters.get(key).into());
            return v1::RowStatus { count, ..Default::default() };
        };
        let written = row_lsn(self.headers().get(row));
        let marks = &self.lifecycle.marks;
        let dating = marks.get(marks.partition_point(|mark| Lsn(mark.lsn) < written));
        let (updated_seconds, idle_runs) = match self.lifecycle.storage.expire_after {
            Some(Age::Seconds(_)) => (Some(dating.map_or(seconds, |mark| mark.time)), None),
            Some(Age::Runs(_)) => {
                let idle = marks.last().zip(dating).map(|(now, then)| now.time - then.time);
                (None, Some(idle.unwrap_or(0)))
            }
            None => (None, None),
        };
        let updates = self.headers().updates(row).filter(|_| self.settings.layout.counted);
        v1::RowStatus {
            exists: true,
            imported: self.is_imported(row),
            updated_seconds,
            idle_runs,
            count: updates.map(|updates| updates as u64),
        }
    }
}
