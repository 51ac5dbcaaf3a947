//! The retained log: the records of a shard that some replica may still lack.

use std::collections::VecDeque;
use std::sync::Arc;

use downpour_core::id::Lsn;

use crate::storage::record::Record;

/// The contiguous records after [`Log::base`]. Backups retain them just like the primary, so that a
/// promoted backup can catch the others up from its own log.
#[derive(Debug, Default)]
pub(crate) struct Log {
    base: Lsn,
    records: VecDeque<Arc<Record>>,
    bytes: usize,
}

impl Log {
    /// Creates an empty log that starts after `base`.
    pub(crate) fn starting_after(base: Lsn) -> Self {
        Log { base, ..Log::default() }
    }

    /// Returns the approximate size of the records, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Appends the next record.
    pub(crate) fn push(&mut self, record: Arc<Record>) {
        debug_assert_eq!(record.previous, self.records.back().map_or(self.base, |last| last.lsn));
        self.bytes += record.bytes();
        self.records.push_back(record);
    }

    /// Drops the records up to and including `lsn`.
    pub(crate) fn trim(&mut self, lsn: Lsn) {
        let count = self.records.partition_point(|record| record.lsn <= lsn);
        for record in self.records.drain(..count) {
            self.bytes -= record.bytes();
            self.base = record.lsn;
        }
    }

    /// Iterates over the records after `lsn`. Returns `None` if some of them were already trimmed.
    pub(crate) fn after(&self, lsn: Lsn) -> Option<impl Iterator<Item = &Arc<Record>>> {
        let start = self.records.partition_point(|record| record.lsn <= lsn);
        (lsn >= self.base).then(|| self.records.range(start..))
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::id::PrimaryEpoch;
    use downpour_core::protocol::dedup::ClosedSessions;

    use super::*;
    use crate::storage::record::Body;

    fn at(epoch: u64, count: u64) -> Lsn {
        Lsn::new(PrimaryEpoch(epoch), count)
    }

    fn log() -> Log {
        let mut log = Log::default();
        let mut previous = Lsn::ZERO;
        for lsn in [at(1, 1), at(1, 2), at(3, 1)] {
            let body = Body::Close(ClosedSessions::default());
            log.push(Arc::new(Record { lsn, previous, body }));
            previous = lsn;
        }
        log
    }

    fn after(log: &Log, lsn: Lsn) -> Option<Vec<Lsn>> {
        log.after(lsn).map(|records| records.map(|record| record.lsn).collect())
    }

    #[test]
    fn after_returns_following_records_across_epochs() {
        let log = log();
        assert_eq!(after(&log, Lsn::ZERO), Some(vec![at(1, 1), at(1, 2), at(3, 1)]));
        assert_eq!(after(&log, at(1, 1)), Some(vec![at(1, 2), at(3, 1)]));
        assert_eq!(after(&log, at(3, 1)), Some(vec![]));
    }

    #[test]
    fn trimmed_records_are_not_silently_skipped() {
        let mut log = log();
        log.trim(at(1, 2));
        assert_eq!(after(&log, at(1, 1)), None);
        assert_eq!(after(&log, at(1, 2)), Some(vec![at(3, 1)]));
        log.trim(at(3, 1));
        assert_eq!((log.bytes(), log.len()), (0, 0));
    }
}
