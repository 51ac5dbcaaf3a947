//! Strongly typed numeric identifiers.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id!(
    /// The id of a server. It is tied to the server's name and survives restarts.
    NodeId(u32)
);
id!(
    /// The id of one run of a server process. Incarnations increase and are unique within a
    /// cluster.
    Incarnation(u64)
);
id!(
    /// The id of a job: a model being trained.
    JobId(u64)
);
id!(
    /// The id of a variable within its job, assigned from 1 in order of definition.
    VariableId(u32)
);
id!(
    /// The index of a shard, from 0. A shard holds a slice of every variable of a job.
    ShardId(u32)
);
id!(
    /// The id of a client's session in a job. It is never reused.
    SessionId(u64)
);
id!(
    /// The term of one primary of a shard, counted from 1.
    PrimaryEpoch(u64)
);

impl PrimaryEpoch {
    /// The number of epochs in a series.
    const SERIES: u64 = 1000;

    /// Returns the number of this epoch's series. The shards of a resharded job start in a new
    /// series, so a process can tell that an epoch may belong to shards that it does not know yet.
    #[must_use]
    pub fn series(self) -> u64 {
        self.0 / Self::SERIES
    }

    /// Returns the first epoch of the next series.
    #[must_use]
    pub fn next_series(self) -> Self {
        Self((self.series() + 1) * Self::SERIES)
    }
}

/// One incarnation of a server. Primaries and in-sync sets are expressed in these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServerRef {
    /// The server's stable id.
    pub node: NodeId,
    /// The incarnation of its process.
    pub incarnation: Incarnation,
}

impl fmt::Display for ServerRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.incarnation)
    }
}

/// Formats `items` as a comma-separated list, for messages and logs.
pub fn list(items: impl IntoIterator<Item = impl fmt::Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// The number of low bits of an [`Lsn`] that count records within an epoch.
const LSN_COUNT_BITS: u32 = 40;

/// A log sequence number: a position in one shard's log. It equals `epoch << 40 | n`, where `n`
/// counts contiguously from 1 within a primary epoch. Integer order is log order, and no LSN is
/// ever reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl Lsn {
    /// The position before a shard's first record.
    pub const ZERO: Lsn = Lsn(0);
    /// The highest epoch that an LSN can encode. The top bit is left for [`RowStamp`].
    pub const EPOCH_MAX: PrimaryEpoch = PrimaryEpoch((1 << (63 - LSN_COUNT_BITS)) - 1);

    /// Returns the LSN of record `count` in `epoch`.
    #[must_use]
    pub fn new(epoch: PrimaryEpoch, count: u64) -> Lsn {
        debug_assert!(epoch <= Lsn::EPOCH_MAX && count >> LSN_COUNT_BITS == 0);
        Lsn(epoch.0 << LSN_COUNT_BITS | count)
    }

    /// Returns the primary epoch of the record.
    #[must_use]
    pub fn epoch(self) -> PrimaryEpoch {
        PrimaryEpoch(self.0 >> LSN_COUNT_BITS)
    }

    /// Returns the record's number within its epoch, from 1.
    #[must_use]
    pub fn count(self) -> u64 {
        self.0 & ((1 << LSN_COUNT_BITS) - 1)
    }

    /// Returns the LSN of the next record, if it is written in `epoch`.
    #[must_use]
    pub fn next_in(self, epoch: PrimaryEpoch) -> Lsn {
        if self.epoch() == epoch { Lsn(self.0 + 1) } else { Lsn::new(epoch, 1) }
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch(), self.count())
    }
}

/// What a row stores about its writes, in memory and in snapshots: the LSN of the last one, and in
/// the top bit whether any of them was an import (docs/internals/protocol.md 2.10).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowStamp(pub u64);

impl RowStamp {
    const IMPORTED: u64 = 1 << 63;

    /// Returns the stamp of a row that was last written at `lsn`.
    #[must_use]
    #[inline]
    pub fn new(lsn: Lsn, is_imported: bool) -> Self {
        Self(lsn.0 | if is_imported { Self::IMPORTED } else { 0 })
    }

    /// Returns the LSN of the row's last write.
    #[must_use]
    #[inline]
    pub fn lsn(self) -> Lsn {
        Lsn(self.0 & !Self::IMPORTED)
    }

    /// Returns true if the row was imported, even if it has been trained since.
    #[must_use]
    #[inline]
    pub fn is_imported(self) -> bool {
        self.0 & Self::IMPORTED != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integer_order_is_log_order() {
        let first = Lsn::ZERO.next_in(PrimaryEpoch(1));
        let second = first.next_in(PrimaryEpoch(1));
        let promoted = second.next_in(PrimaryEpoch(2));
        assert!(Lsn::ZERO < first && first < second && second < promoted);
        assert_eq!((promoted.epoch(), promoted.count()), (PrimaryEpoch(2), 1));
        assert_eq!(promoted.to_string(), "2.1");
    }
}
