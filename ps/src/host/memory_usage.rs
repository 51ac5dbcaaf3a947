//! Counts the memory that all shards of a server use for logs and synchronous rounds.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::shard::Shard;

/// Byte totals over all hosted replicas.
#[derive(Debug, Default)]
pub(crate) struct MemoryUsage {
    log_bytes: AtomicUsize,
    pub(crate) rounds: RoundBytes,
}

impl MemoryUsage {
    /// Returns the bytes of retained log records.
    pub(crate) fn log_bytes(&self) -> usize {
        self.log_bytes.load(Ordering::Relaxed)
    }

    /// Updates the totals after a call to `shard`, which must still be locked. `counted` is the
    /// shard's share of the totals, and `log_bytes_before` is its log size before the call.
    #[inline]
    pub(crate) fn update(&self, counted: &RoundBytes, shard: &Shard, log_bytes_before: usize) {
        // The difference may wrap, but the sum never does.
        let grown = shard.log_size().1.wrapping_sub(log_bytes_before);
        // Even adding zero would invalidate the counter's cache line on all other cores.
        if grown != 0 {
            self.log_bytes.fetch_add(grown, Ordering::Relaxed);
        }
        let (open, closed) = shard.state().contributed();
        count(&self.rounds.open, &counted.open, open);
        count(&self.rounds.closed, &counted.closed, closed);
        count(&self.rounds.reserved, &counted.reserved, shard.state().reserved_bytes() as usize);
    }
}

/// The memory for open rounds, of one replica or of all.
#[derive(Debug, Default)]
pub(crate) struct RoundBytes {
    open: AtomicUsize,
    closed: AtomicUsize,
    reserved: AtomicUsize,
}

impl RoundBytes {
    /// Returns the bytes that open sessions contributed.
    pub(crate) fn open(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Returns the bytes that closed sessions contributed.
    pub(crate) fn closed(&self) -> usize {
        self.closed.load(Ordering::Relaxed)
    }

    /// Returns the bytes reserved for the new rows that the contributions may create.
    pub(crate) fn reserved(&self) -> usize {
        self.reserved.load(Ordering::Relaxed)
    }
}

#[inline]
fn count(all: &AtomicUsize, of_shard: &AtomicUsize, now: usize) {
    let before = of_shard.load(Ordering::Relaxed);
    // Most shards never take part in a round, and must not write the shared counter.
    if now != before {
        of_shard.store(now, Ordering::Relaxed);
        all.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }
}
