//! What a replica needs of a server's memory and disk, and whether the server has it.
//!
//! A server without a disk needs memory for a whole replica. A server with a disk fills its memory
//! with cached rows, so its resident memory says nothing about its room. It needs memory only for
//! what cannot leave it, for a small cache, and for the rows that its disk cannot take.

/// The memory that a row on disk keeps: its key, stamp, checksum, place and index entry.
const COLD_ROW_BYTES: f64 = 31.0;
/// The most disk space that a byte of rows takes, with the old versions that await compaction.
const DISK_BYTES_PER_BYTE: f64 = 1.55;
/// The largest share of its rows that a server is expected to keep on disk. A cache of the rest is
/// slow, but a shard that cannot be repaired is worse.
const COLD_SHARE_MAX: f64 = 0.98;

/// The size of a replica. It does not depend on where a server keeps the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSize {
    /// The size of its snapshot, in bytes.
    pub bytes: u64,
    /// The number of rows in its tables.
    pub rows: u64,
    /// The memory that those rows take while none is on disk, in bytes.
    pub row_bytes: u64,
    /// The bytes that never leave memory, such as dense weights and admission counters.
    pub fixed_bytes: u64,
}

impl ReplicaSize {
    /// Returns the size of both replicas together.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        ReplicaSize {
            bytes: self.bytes.saturating_add(other.bytes),
            rows: self.rows.saturating_add(other.rows),
            row_bytes: self.row_bytes.saturating_add(other.row_bytes),
            fixed_bytes: self.fixed_bytes.saturating_add(other.fixed_bytes),
        }
    }

    /// Returns the size of `count` out of `parts` equal parts.
    ///
    /// # Panics
    /// Panics if `parts` is 0.
    #[must_use]
    pub fn part(self, count: u32, parts: u32) -> Self {
        let part = |whole: u64| whole.div_ceil(parts.into()).saturating_mul(count.into());
        ReplicaSize {
            bytes: part(self.bytes),
            rows: part(self.rows),
            row_bytes: part(self.row_bytes),
            fixed_bytes: part(self.fixed_bytes),
        }
    }

    /// Returns the space that the replica takes with `cold_share` of its rows on disk.
    #[must_use]
    pub fn space(self, cold_share: f64) -> Space {
        let cold_bytes = cold_share * self.row_bytes as f64;
        let header_bytes = cold_share * self.rows as f64 * COLD_ROW_BYTES;
        let hot_bytes = self.row_bytes as f64 - cold_bytes;
        Space {
            memory_bytes: self.fixed_bytes.saturating_add((hot_bytes + header_bytes) as u64),
            disk_bytes: (DISK_BYTES_PER_BYTE * cold_bytes) as u64,
        }
    }
}

/// An amount of memory and of disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Space {
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

impl Space {
    /// Returns the bytes of rows that the disk space can take.
    fn disk_row_bytes(self) -> u64 {
        (self.disk_bytes as f64 / DISK_BYTES_PER_BYTE) as u64
    }

    /// Returns how many replicas of `size` fit. It is infinite for an empty one.
    fn replicas_of(self, size: ReplicaSize) -> f64 {
        let ratio = |room: f64, needed: u64| match needed {
            0 => f64::INFINITY,
            needed => room / needed as f64,
        };
        let memory = self.memory_bytes as f64;
        let by_memory = ratio(memory, size.space(COLD_SHARE_MAX).memory_bytes);
        // A row that moves to the disk frees its memory, except for its header.
        let header_share = ratio(size.rows as f64 * COLD_ROW_BYTES, size.row_bytes).min(1.0);
        let freed = self.disk_row_bytes() as f64 * (1.0 - header_share);
        by_memory.min(ratio(memory + freed, size.space(0.0).memory_bytes))
    }

    /// Returns what is left after a replica of `size` has put as many rows on disk as it can.
    fn without(self, size: ReplicaSize) -> Space {
        let cold_share = self.disk_row_bytes() as f64 / size.row_bytes.max(1) as f64;
        let taken = size.space(cold_share.min(COLD_SHARE_MAX));
        Space {
            memory_bytes: self.memory_bytes.saturating_sub(taken.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_sub(taken.disk_bytes),
        }
    }
}

/// The room that a server has for more replicas. The default has no limit. An empty replica always
/// fits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Headroom {
    /// A limit on the whole size of the replicas, in bytes.
    pub bytes: Option<u64>,
    /// The memory and disk space that are not spoken for, if the server has a disk.
    pub space: Option<Space>,
}

impl Headroom {
    /// Returns the room of a server that counts the whole size of each replica.
    #[must_use]
    pub fn whole(bytes: Option<u64>) -> Self {
        Headroom { bytes, space: None }
    }

    /// Returns how many bytes of replicas that are made up like `size` fit, or `None` for no limit.
    #[must_use]
    pub fn room_for(self, size: ReplicaSize) -> Option<u64> {
        let by_space = self.space.map(|space| match space.replicas_of(size) {
            replicas if replicas.is_finite() => (replicas * size.bytes as f64) as u64,
            _ => space.memory_bytes.saturating_add(space.disk_row_bytes()),
        });
        self.bytes.into_iter().chain(by_space).min()
    }

    /// Returns true if a replica of `size` fits.
    #[must_use]
    pub fn fits(self, size: ReplicaSize) -> bool {
        self.room_for(size).is_none_or(|room| size.bytes <= room)
    }

    /// Reserves room for a replica.
    pub fn take(&mut self, size: ReplicaSize) {
        self.bytes = self.bytes.map(|free| free.saturating_sub(size.bytes));
        self.space = self.space.map(|space| space.without(size));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    /// Returns a replica of a million rows.
    fn rows_of(row_bytes: u64) -> ReplicaSize {
        ReplicaSize { bytes: row_bytes * MB, rows: MB, row_bytes: row_bytes * MB, fixed_bytes: 0 }
    }

    fn server(memory_mb: u64, disk_mb: u64) -> Headroom {
        let space = Space { memory_bytes: memory_mb * MB, disk_bytes: disk_mb * MB };
        Headroom { bytes: None, space: Some(space) }
    }

    fn count_fitting(mut headroom: Headroom, size: ReplicaSize) -> u64 {
        let mut count = 0;
        while headroom.fits(size) {
            headroom.take(size);
            count += 1;
        }
        count
    }

    #[test]
    fn memory_and_disk_each_limit_the_replicas() {
        // A replica takes 40.4 MB of memory and 760 MB of disk, or 500 MB of memory alone.
        let size = rows_of(500);
        for (headroom, expected) in [
            (Headroom::whole(Some(1100 * MB)), 2),
            (server(1100, 0), 2),
            (server(1100, 1), 2),
            (server(40, 100_000), 0),
            (server(41, 100_000), 1),
            (server(1100, 100_000), 27),
            (server(100, 1600), 2),
            (server(1100, 1600), 4),
            (Headroom { bytes: Some(1500 * MB), ..server(1100, 100_000) }, 3),
        ] {
            assert_eq!(count_fitting(headroom, size), expected, "{headroom:?}");
            let room = headroom.room_for(size).expect("a limit");
            assert_eq!(room / size.bytes, expected, "{headroom:?}");
        }
    }

    #[test]
    fn disk_does_not_help_dense_weights_or_narrow_rows() {
        let dense = ReplicaSize { bytes: 500 * MB, fixed_bytes: 500 * MB, ..Default::default() };
        assert_eq!(count_fitting(server(1100, 100_000), dense), 2);
        assert_eq!(count_fitting(server(100, 100_000), rows_of(32)), 3);
    }

    #[test]
    fn empty_and_extreme_replicas_are_tolerated() {
        assert!(server(0, 0).fits(ReplicaSize::default()));
        assert_eq!(server(10, 0).room_for(ReplicaSize::default()), Some(10 * MB));
        let max = u64::MAX;
        let huge = ReplicaSize { bytes: max, rows: max, row_bytes: max, fixed_bytes: max };
        let mut headroom = server(10, 10);
        assert!(!headroom.fits(huge.plus(huge).part(3, 2)));
        headroom.take(huge);
        assert!(!headroom.fits(rows_of(500)));
    }
}
