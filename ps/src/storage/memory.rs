//! Memory accounting, which decides how much memory new rows may use.
//!
//! Resident memory is counted in two parts. Row and index slabs and admission counters grow with
//! new keys and are counted exactly. Everything else (dense blocks, records for backups, in-flight
//! requests, the program itself) is *sampled* as the rest of the resident memory. Its recent peak
//! is used, because it fluctuates between samples.
//!
//! Only pushes with new keys are rejected. Initial values of dense variables are always accepted,
//! because they are small and known in advance. Replicated records are always accepted too, because
//! backups report their headroom to the primary, which admitted them.
//! Contributions to rounds have their own limit and are exempt here, because a round cannot end
//! without them. The rows that a contribution may create count from the time it arrives, once per
//! session that names a new key.
//!
//! A server with a disk spills rows before it reaches the limit (`host::cache`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::warn;

use crate::storage::admission;
use crate::storage::pool::{self, CHUNK_BYTES};

/// Bytes kept free because one row can cause new chunks to be mapped: one for rows and one for
/// indexes.
pub(crate) const MARGIN_PER_THREAD_BYTES: u64 = 2 * CHUNK_BYTES as u64;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum interval between reports of rejected keys. The first report is immediate.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// At each sample, the peak loses `1 / PEAK_DECAY_DIVISOR` of its excess over that sample, which
/// gives a half-life of nine seconds.
const PEAK_DECAY_DIVISOR: u64 = 128;
/// One push may use `1 / HEADROOM_DIVISOR` of the remaining headroom, because other pushes are
/// admitted concurrently.
pub(crate) const HEADROOM_DIVISOR: u64 = 8;
/// Once the limit is reached, retained records may use `1 / RECORDS_DIVISOR` of it.
const RECORDS_DIVISOR: u64 = 128;
/// Maximum number of example keys in a report of rejected keys.
const EXAMPLES_MAX: usize = 5;

/// The memory usage and memory limit of the process.
#[derive(Debug)]
pub(crate) struct Memory {
    /// The limit in bytes, or `None` if unlimited.
    limit: Option<u64>,
    /// Bytes kept free for all threads that apply pushes.
    margin: u64,
    /// Resident bytes outside slabs at startup, which is a lower bound from then on.
    program: u64,
    /// Recent peak of the resident bytes outside slabs.
    other: AtomicU64,
    /// The last sample of the bytes outside slabs that the system cannot take back.
    pinned: AtomicU64,
    rejected: Mutex<RejectedKeys>,
    has_rejected: Notify,
}

/// The keys rejected since the last report.
#[derive(Debug, Default)]
struct RejectedKeys {
    keys: u64,
    examples: Vec<String>,
    reported: Option<Instant>,
}

impl Memory {
    /// Creates an accountant for a limit of `limit` bytes (0 for no limit) and `threads` threads
    /// that apply pushes.
    ///
    /// # Errors
    /// Fails if the resident memory of the process cannot be read.
    pub(crate) fn new(limit: u64, threads: usize) -> anyhow::Result<Self> {
        let mut memory = Memory {
            limit: (limit > 0).then_some(limit),
            margin: MARGIN_PER_THREAD_BYTES * threads as u64,
            program: 0,
            other: AtomicU64::new(0),
            pinned: AtomicU64::new(0),
            rejected: Mutex::default(),
            has_rejected: Notify::new(),
        };
        if memory.is_limited() {
            memory.sample(resident_bytes()?);
            memory.program = *memory.other.get_mut();
        }
        Ok(memory)
    }

    #[cfg(test)]
    pub(crate) fn unlimited() -> Self {
        Memory::new(0, 1).expect("cannot fail without a limit")
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    /// Returns the bytes that are left for new rows, or `None` without a limit.
    pub(crate) fn free(&self) -> Option<u64> {
        self.limit.map(|limit| limit.saturating_sub(self.used() + self.margin))
    }

    /// Like [`Memory::free`], without the past peaks and the pages of the program's files. This is
    /// what a server may use once it has no row left to spill: a checkpoint or a reshard raises
    /// both for a while, and neither can get the process killed.
    pub(crate) fn free_at_most(&self) -> Option<u64> {
        let used = counted_bytes() + self.pinned.load(Ordering::Relaxed);
        self.limit.map(|limit| limit.saturating_sub(used + self.margin))
    }

    /// Returns the maximum bytes of records to retain for other replicas. A small allowance remains
    /// at the memory limit, because some records are almost always waiting for a replica.
    pub(crate) fn records_max(&self) -> usize {
        let full = self.limit.filter(|_| self.is_full());
        full.map_or(usize::MAX, |limit| (limit / RECORDS_DIVISOR) as usize)
    }

    /// Returns true if the limit is reached, in which case deferrable work must not allocate more.
    pub(crate) fn is_full(&self) -> bool {
        self.limit.is_some_and(|limit| self.used() >= limit)
    }

    /// Returns true if the rows and the program alone reach the limit. This ignores peaks, which
    /// are temporary and which loading a shard itself causes.
    pub(crate) fn is_persistently_full(&self) -> bool {
        self.limit.is_some_and(|limit| pool::total_bytes() + self.program >= limit)
    }

    /// Returns the resident bytes of the process as reported by the OS, or 0 if unavailable.
    pub(crate) fn resident(&self) -> u64 {
        resident_bytes().unwrap_or(0)
    }

    fn used(&self) -> u64 {
        counted_bytes() + self.other.load(Ordering::Relaxed)
    }

    /// Records that `keys` new keys were rejected. `example` describes one of them.
    pub(crate) fn rejected(&self, keys: u64, example: impl FnOnce() -> String) {
        let mut rejected = self.rejected.lock();
        rejected.keys += keys;
        if rejected.examples.len() < EXAMPLES_MAX {
            rejected.examples.push(example());
            self.has_rejected.notify_one();
        }
    }

    /// Runs forever, sampling memory if there is a limit and logging rejected keys. It also runs
    /// without a limit, because a backup's limit can cause rejections.
    pub(crate) async fn watch(&self) {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if !self.is_limited() && self.rejected.lock().keys == 0 {
                self.has_rejected.notified().await;
            }
            ticks.tick().await;
            if self.is_limited() {
                match resident_bytes() {
                    Ok(resident) => self.sample(resident),
                    Err(error) => warn!(
                        "cannot sample resident memory; the memory limit uses the previous \
                         sample: {error:#}"
                    ),
                }
            }
            if let Some(RejectedKeys { keys, examples, .. }) = self.report_due(Instant::now()) {
                warn!(
                    keys,
                    examples = examples.join(", "),
                    limit = self.limit,
                    "rejected new keys: this server or a backup has reached its memory limit, and \
                     has no room on a disk"
                );
            }
        }
    }

    pub(crate) fn sample(&self, resident: u64) {
        let other = resident.saturating_sub(counted_bytes());
        let peak = self.other.load(Ordering::Relaxed);
        let decayed = peak - peak.saturating_sub(other) / PEAK_DECAY_DIVISOR;
        self.other.store(decayed.max(other), Ordering::Relaxed);
        self.pinned
            .store(other.saturating_sub(mapped_file_bytes().unwrap_or(0)), Ordering::Relaxed);
    }

    fn report_due(&self, now: Instant) -> Option<RejectedKeys> {
        let mut rejected = self.rejected.lock();
        let quiet = rejected.reported.is_none_or(|last| now - last >= REPORT_INTERVAL);
        (rejected.keys > 0 && quiet).then(|| {
            let next = RejectedKeys { reported: Some(now), ..RejectedKeys::default() };
            std::mem::replace(&mut *rejected, next)
        })
    }
}

/// Returns the memory that is counted exactly, in bytes.
fn counted_bytes() -> u64 {
    pool::total_bytes() + admission::total_bytes()
}

/// Returns the current resident memory of the process, in bytes.
///
/// # Errors
/// Fails if the system does not report it.
pub(crate) fn resident_bytes() -> anyhow::Result<u64> {
    let usage = memory_stats::memory_stats().context("cannot read the server's memory use")?;
    Ok(usage.physical_mem as u64)
}

/// Returns the resident bytes that are copies of files, if the system reports them.
fn mapped_file_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssFile:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn limited() -> Memory {
        let memory = Memory::unlimited();
        // Use a large limit, because other tests in this process map and unmap slabs concurrently.
        Memory { limit: Some(1 << 40), ..memory }
    }

    #[test]
    fn memory_peak_outside_slabs_decays_slowly() {
        let memory = limited();
        let peak = 1 << 38;
        memory.sample(peak + pool::total_bytes());
        let free = || memory.free().unwrap();
        let after_peak = free();
        memory.sample(pool::total_bytes());
        assert!(free() - after_peak < peak / 100, "one sample does not erase the peak");
        (0..2000).for_each(|_| memory.sample(pool::total_bytes()));
        assert!(free() > (1 << 40) - 8 * 1024 * MIB);
    }

    #[test]
    fn past_peak_leaves_room_for_a_server_that_cannot_spill() {
        let memory = limited();
        memory.sample((1 << 41) + pool::total_bytes());
        assert_eq!((memory.free(), memory.free_at_most()), (Some(0), Some(0)));
        memory.sample(pool::total_bytes());
        assert_eq!(memory.free(), Some(0));
        assert!(memory.free_at_most() > Some(1 << 39));
    }

    #[test]
    fn headroom_is_zero_at_the_limit_and_unbounded_without_one() {
        let memory = limited();
        assert!(memory.free() > Some(0) && !memory.is_full());
        assert_eq!(memory.records_max(), usize::MAX);
        memory.sample((1 << 40) + pool::total_bytes() + 1024 * MIB);
        assert_eq!(memory.free(), Some(0));
        assert!(memory.is_full());
        // With backups, some records are always waiting for acknowledgment.
        assert_eq!(memory.records_max() as u64, memory.limit.unwrap() / RECORDS_DIVISOR);
        assert_eq!(Memory::unlimited().free(), None);
    }

    #[test]
    fn rejections_are_reported_immediately_then_rate_limited() {
        let memory = limited();
        let start = Instant::now();
        assert!(memory.report_due(start).is_none());
        (0..9).for_each(|key| memory.rejected(3, || key.to_string()));
        let report = memory.report_due(start).expect("the first report is immediate");
        assert_eq!((report.keys, report.examples.len()), (27, EXAMPLES_MAX));
        memory.rejected(1, || "later".into());
        assert!(memory.report_due(start + REPORT_INTERVAL / 2).is_none());
        assert!(memory.report_due(start + REPORT_INTERVAL).is_some_and(|report| report.keys == 1));
    }
}
