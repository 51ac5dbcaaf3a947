//! Keeps the rows in memory within the server's limit, by spilling the others to its disk
//! (docs/internals/protocol.md 13.4 to 13.6).
//!
//! A background task keeps a *reserve* of memory free. A request that needs more than is free
//! spills rows itself, on a blocking thread. Both look only at the memory that the process holds: a
//! freed slab counts once it is back with the OS, so fragmentation cannot break the limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use downpour_proto::transport::threads;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::host::checkpoint::reshard::NewShards;
use crate::host::hosted::{Hosted, ShardKey};
use crate::host::server_state::ServerState;
use crate::shard::Shard;
use crate::shard::state::ShardState;
use crate::storage::allocator::release_freed_blocks;
use crate::storage::cold::USES_MAX;
use crate::storage::disk::{Disk, Fetch, Write};
use crate::storage::memory::HEADROOM_DIVISOR;
use crate::storage::pool;

/// Interval between passes of the background task, unless a request wakes it.
const INTERVAL: Duration = Duration::from_millis(100);
/// Pause after a pass that ran out of rows to spill.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(20);
/// The reserve is `1 / RESERVE_DIVISOR` of the memory limit, up to `RESERVE_BYTES_MAX`.
const RESERVE_DIVISOR: u64 = 32;
const RESERVE_BYTES_MAX: u64 = 256 << 20;
/// The bytes that the largest shard spills under one acquisition of its lock.
const STEP_BYTES: u64 = 1 << 20;
/// The largest share of its rows that a shard offers in the first round of a pass.
const FIRST_SHARE_MAX: f64 = 1.0 / 16.0;
/// Maximum number of rounds in a pass, because requests may bring rows back as fast as they leave.
const ROUNDS_MAX: usize = 64;
/// A row survives one turn of the CLOCK hand for each use, and the hand may be a turn ahead. Only
/// this many turns without a spill prove that nothing is left.
const EMPTY_TURNS_MAX: u8 = USES_MAX + 2;
/// Maximum number of compactions of one shard in a row.
const COMPACTIONS_MAX: usize = 16;
/// The interval, in passes, at which a server with nothing to spill releases freed memory.
const RELEASE_PASSES: usize = 16;

/// What an incarnation knows about its rows on disk.
#[derive(Debug)]
pub(crate) struct Cache {
    /// False until the first attempt to spill.
    has_spilled: AtomicBool,
    /// True if the last pass ran out of rows to spill, or of disk space, before the reserve was
    /// free.
    is_stuck: AtomicBool,
    /// Number of passes, which selects the shard that spills first.
    passes: AtomicUsize,
    wake: Notify,
    /// Lets one waiting request spill at a time. The others probably find room afterward.
    waiting: Semaphore,
    writer: Mutex<Writer>,
}

impl Default for Cache {
    fn default() -> Self {
        Cache {
            has_spilled: AtomicBool::new(false),
            is_stuck: AtomicBool::new(false),
            passes: AtomicUsize::new(0),
            wake: Notify::new(),
            waiting: Semaphore::new(1),
            writer: Mutex::default(),
        }
    }
}

impl Cache {
    /// Returns false if no row of this server can be on disk.
    pub(crate) fn has_spilled(&self) -> bool {
        self.has_spilled.load(Ordering::Relaxed)
    }

    fn is_stuck(&self) -> bool {
        self.is_stuck.load(Ordering::Relaxed)
    }
}

/// The right to queue segments and write them. A spill that finds the queue filled by another one
/// would look as if it had no rows left.
#[derive(Debug, Default)]
struct Writer {
    is_failing: bool,
}

impl Writer {
    fn flush(&mut self, disk: &Disk) {
        let flushed = disk.flush();
        let was_failing = std::mem::replace(&mut self.is_failing, flushed.is_err());
        match flushed {
            Err(error) if !was_failing => warn!(%error,
                "cannot write to --disk, so rows stay in memory; free space there or replace it"),
            Ok(()) if was_failing => info!("writes to --disk succeed again"),
            _ => {}
        }
    }

    /// Rewrites the emptiest segments of a shard.
    fn compact(&mut self, disk: &Disk, source: &mut Source<'_>) {
        for _ in 0..COMPACTIONS_MAX {
            let mut fetch = source.with(ShardState::plan_compaction);
            if fetch.is_empty() {
                return;
            }
            Fetch::read_all(std::slice::from_mut(&mut fetch));
            source.with(|state| state.install(fetch));
            self.flush(disk);
        }
    }
}

/// A shard whose rows may be spilled.
enum Source<'a> {
    Hosted(Arc<Hosted>),
    /// A shard that waits for the end of a reshard.
    New(&'a NewShards, ShardKey),
    Loading(&'a mut ShardState),
}

impl Source<'_> {
    /// Calls `call` under the shard's lock. Returns the default value if the shard is gone.
    fn with<T: Default>(&mut self, call: impl FnOnce(&mut ShardState) -> T) -> T {
        match self {
            Source::Hosted(hosted) => call(hosted.shard.lock().state_mut()),
            Source::New(shards, key) => shards.with(*key, call).unwrap_or_default(),
            Source::Loading(state) => call(state),
        }
    }
}

/// The error for a shard that was loaded onto a faulty disk.
#[derive(Debug, thiserror::Error)]
#[error("cannot read rows back from --disk: {0}; replace the disk if this happens again")]
pub(crate) struct DiskDamaged(String);

/// Spills and compacts in the background until the incarnation ends.
pub(crate) async fn run(server: Arc<ServerState>) {
    if server.process.disk.is_none() {
        return;
    }
    loop {
        _ = timeout(INTERVAL, server.cache.wake.notified()).await;
        if !server.cache.has_spilled() && !server.needs_spill() {
            continue;
        }
        if !on_disk_thread(&server, ServerState::maintain).await {
            sleep(EXHAUSTED_PAUSE).await;
        }
        for hosted in server.sorted_replicas() {
            rewrite(&server, &hosted).await;
        }
    }
}

/// Waits until a shard's rows have their tables' new settings.
pub(crate) async fn finish_rewrite(server: &Arc<ServerState>, hosted: &Arc<Hosted>) {
    loop {
        rewrite(server, hosted).await;
        if !hosted.shard.lock().state().is_rewriting() {
            return;
        }
        sleep(INTERVAL).await;
    }
}

/// Rewrites a shard's rows as far as they find a place. The shard's lock is free between the steps,
/// so that heartbeats go on.
async fn rewrite(server: &Arc<ServerState>, hosted: &Arc<Hosted>) {
    while server.can_continue_rewrite(hosted) {
        let hosted = Arc::clone(hosted);
        let owner = Arc::clone(server);
        let step = move |server: &ServerState| {
            owner.with(&hosted, Shard::continue_rewrite);
            server.reclaim(server.reserve());
            true
        };
        if !on_disk_thread(server, step).await {
            return;
        }
    }
}

/// Runs `work`, which uses the disk, on a blocking thread. Returns the default value if the process
/// stops first.
pub(crate) async fn on_disk_thread<T: Default + Send + 'static>(
    server: &Arc<ServerState>,
    work: impl FnOnce(&ServerState) -> T + Send + 'static,
) -> T {
    #[cfg(feature = "sim")]
    crate::host::inspect::before_disk(&server.process.config.name).await;
    let server = Arc::clone(server);
    match threads::blocking(move || work(&server)).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => T::default(),
    }
}

impl ServerState {
    /// Returns the bytes that are left for new rows in memory and on disk, or `None` without a
    /// memory limit.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        let free = self.process.memory.free()?;
        let Some(disk) = &self.process.disk else { return Some(free) };
        // Spilling frees the reserve again and again, so it must not count as room.
        let taken = disk.excess_bytes() + 2 * self.reserve();
        let room = free.saturating_add(disk.free_bytes()).saturating_sub(taken);
        Some(if self.cache.is_stuck() { room.min(self.free_for_new_rows()?) } else { room })
    }

    /// Returns the memory that new rows may use if no other row makes way. While the disk has room,
    /// they need it only until they are spilled.
    fn free_for_new_rows(&self) -> Option<u64> {
        let memory = &self.process.memory;
        let can_spill = self.process.disk.as_ref().is_some_and(|disk| disk.free_bytes() > 0);
        if can_spill { memory.free_at_most() } else { memory.free() }
    }

    /// Waits until `bytes` of memory are free, or no more rows can be spilled. Returns the bytes
    /// that the new rows of the waiting request may use.
    pub(crate) async fn make_room(self: &Arc<Self>, bytes: u64) -> u64 {
        if self.process.disk.is_none() {
            return self.headroom();
        }
        if self.needs_spill() {
            self.cache.wake.notify_one();
        }
        let mut can_spill = bytes < self.process.config.memory_limit;
        while self.free_memory() < bytes {
            // Existing rows keep training in the margin below the limit.
            if !can_spill || (self.cache.is_stuck() && !self.process.memory.is_full()) {
                let free = self.free_for_new_rows().unwrap_or(u64::MAX);
                let reserved = self.usage.rounds.reserved() as u64;
                return self.headroom().min(free.saturating_sub(reserved) / HEADROOM_DIVISOR);
            }
            let _turn = self.cache.waiting.acquire().await;
            if self.free_memory() < bytes {
                let wanted = bytes + self.reserve();
                can_spill = on_disk_thread(self, move |server| server.reclaim(wanted)).await;
            }
        }
        self.headroom()
    }

    /// Runs a call that may apply a new definition, whose larger rows may need the disk.
    pub(super) fn with_disk<T>(&self, shard: &mut Shard, call: impl FnOnce(&mut Shard) -> T) -> T {
        let Some(disk) = &self.process.disk else { return call(shard) };
        // Other shards get the same definition at the same time, so all rows count as growing.
        let spare = self.free_memory().saturating_sub(self.reserve());
        shard
            .state_mut()
            .limit_growth(disk, 1.0 + spare as f64 / pool::total_bytes().max(1) as f64);
        let result = call(shard);
        if shard.state().has_cold_rows() && !self.cache.has_spilled() {
            self.cache.has_spilled.store(true, Ordering::Relaxed);
        }
        result
    }

    /// Returns true if a row that is read from disk has no place in memory, because the disk takes
    /// no other row in exchange.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let is_full = |disk: &Arc<Disk>| !disk.accepts(Write::Spill);
        self.cache.is_stuck()
            && self.process.memory.is_full()
            && self.process.disk.as_ref().is_some_and(is_full)
    }

    /// Returns true if a shard has rows to rewrite, and the server has a place for them.
    pub(crate) fn can_continue_rewrite(&self, hosted: &Hosted) -> bool {
        let is_rewriting = hosted.shard.lock().state().is_rewriting();
        is_rewriting && !self.is_out_of_space()
    }

    /// Returns true if a shard that is being loaded must call [`ServerState::spill_loading`].
    pub(crate) fn must_spill_loading(&self, state: &ShardState) -> bool {
        self.process.disk.is_some()
            && (self.free_memory() < self.loading_reserve()
                || self.shard_bytes_max().is_some_and(|bytes_max| state.bytes() > bytes_max)
                || state.damage().is_some())
    }

    /// Spills rows of a shard that is being loaded, if memory is short. Other shards lose rows only
    /// for what this one cannot spill. Must run on a blocking thread.
    ///
    /// # Errors
    /// Fails if the state is damaged. It must then be discarded.
    pub(crate) fn spill_loading(&self, state: &mut ShardState) -> Result<(), DiskDamaged> {
        if self.must_spill_loading(state) {
            self.spill(&mut [Source::Loading(&mut *state)], self.loading_reserve());
            if self.free_memory() < self.reserve() {
                self.reclaim(self.reserve());
            }
        }
        state.damage().map_or(Ok(()), |damage| Err(DiskDamaged(damage.to_owned())))
    }

    /// Returns the free memory below which the background task spills, in bytes.
    fn reserve(&self) -> u64 {
        (self.process.config.memory_limit / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX)
    }

    /// The same for a load, which must start before the background task does.
    fn loading_reserve(&self) -> u64 {
        2 * self.reserve()
    }

    /// Returns the bytes of memory that are neither used nor promised to the ends of rounds.
    fn free_memory(&self) -> u64 {
        let reserved = self.usage.rounds.reserved() as u64;
        self.process.memory.free().map_or(u64::MAX, |free| free.saturating_sub(reserved))
    }

    /// Returns each replica's share of `disk_cache_bytes`, if that is set.
    fn shard_bytes_max(&self) -> Option<u64> {
        let bytes = self.process.config.disk_cache_bytes;
        (bytes > 0).then(|| bytes / self.replica_count().max(1) as u64)
    }

    fn needs_spill(&self) -> bool {
        self.free_memory() < self.reserve() || self.process.config.disk_cache_bytes > 0
    }

    fn sources(&self) -> Vec<Source<'_>> {
        let all = self.sorted_replicas();
        let new = self.new_shards.keys().into_iter().map(|key| Source::New(&self.new_shards, key));
        all.into_iter().map(Source::Hosted).chain(new).collect()
    }

    /// Does one pass of the background task. Returns false if it ran out of rows to spill.
    fn maintain(&self) -> bool {
        let Some(disk) = &self.process.disk else { return false };
        // This retries the writes that have failed.
        self.cache.writer.lock().flush(disk);
        for source in &mut self.sources() {
            self.cache.writer.lock().compact(disk, source);
        }
        let reserve = self.reserve();
        self.reclaim(if self.free_memory() < reserve { reserve + reserve / 2 } else { 0 })
    }

    /// Spills rows of all shards until `free_bytes` of memory are free. Returns false if it ran out
    /// of rows to spill.
    fn reclaim(&self, free_bytes: u64) -> bool {
        let mut sources = self.sources();
        let pass = self.cache.passes.fetch_add(1, Ordering::Relaxed);
        let first = pass % sources.len().max(1);
        sources.rotate_left(first);
        let can_spill = self.spill(&mut sources, free_bytes);
        let is_stuck = !can_spill && self.free_memory() < self.reserve();
        self.cache.is_stuck.store(is_stuck, Ordering::Relaxed);
        if is_stuck && pass.is_multiple_of(RELEASE_PASSES) {
            release_freed_blocks();
        }
        can_spill
    }

    /// Spills the same share of each source, round after round, until `free_bytes` of memory are
    /// free. Returns false if it ran out of rows to spill, or of disk space.
    fn spill(&self, sources: &mut [Source<'_>], free_bytes: u64) -> bool {
        let bytes_max = self.shard_bytes_max();
        let is_due = |source: &mut Source<'_>| {
            self.free_memory() < free_bytes
                || bytes_max.is_some_and(|bytes_max| source.with(|state| state.bytes()) > bytes_max)
        };
        if !sources.iter_mut().any(is_due) {
            return self.free_memory() >= free_bytes;
        }
        let sizes = sources.iter_mut().map(|source| source.with(|state| state.bytes()));
        let largest = sizes.max().unwrap_or(0).max(1);
        let first_share = (STEP_BYTES as f64 / largest as f64).min(FIRST_SHARE_MAX);
        let mut share = first_share;
        let mut empty_turns = 0;
        for _ in 0..ROUNDS_MAX {
            pool::trim();
            let mut is_done = true;
            let mut has_spilled = false;
            for source in sources.iter_mut() {
                if is_due(source) {
                    is_done = false;
                    has_spilled |= self.spill_share(source, share);
                }
            }
            if is_done {
                break;
            }
            if has_spilled {
                share = (share / 2.0).max(first_share);
                empty_turns = 0;
            } else if share < 1.0 {
                share = (share * 2.0).min(1.0);
            } else {
                empty_turns += 1;
            }
            if empty_turns == EMPTY_TURNS_MAX {
                return false;
            }
        }
        true
    }

    /// Spills `share` of a shard's rows and writes them. Returns true if any row has left memory.
    fn spill_share(&self, source: &mut Source<'_>, share: f64) -> bool {
        let Some(disk) = &self.process.disk else { return false };
        self.cache.has_spilled.store(true, Ordering::Relaxed);
        let mut writer = self.cache.writer.lock();
        let has_spilled = source.with(|state| {
            let before = state.cold_rows();
            state.spill(disk, share);
            state.cold_rows() > before
        });
        if has_spilled {
            writer.flush(disk);
            writer.compact(disk, source);
        }
        has_spilled
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::id::{Lsn, SessionId};

    use super::*;
    use crate::shard::Contact;
    use crate::shard::snapshot_loader::Loader;
    use crate::shard::tests::fixture::{COUNTS, context, push_of, rows};
    use crate::storage::disk::{Geometry, MemoryDevice};
    use crate::test_support::serving_on;

    #[tokio::test]
    async fn loading_shard_spills_only_its_own_rows() {
        const ROWS: u64 = 4000;
        let geometry = Geometry { segment_bytes: 256, block_bytes: 64 };
        let disk = Disk::new(Arc::new(MemoryDevice::default()), geometry, 1 << 20);
        let (server, _) = serving_on(Some(disk), |config| config.disk_cache_bytes = 1);
        let hosted = server.all().pop().expect("one shard");
        let keys = Vec::from_iter(1..=ROWS);
        let push = push_of(SessionId(1), 1, vec![rows(COUNTS, 1, &keys, 1.0)]);
        let epoch = hosted.shard.lock().epoch();
        server
            .with(&hosted, |shard| shard.push(context(epoch, 1), push, Contact::Leased, u64::MAX));
        let snapshot = hosted.shard.lock().open_snapshot(Lsn::ZERO).expect("a primary");
        let mut loader = Loader::new(hosted.shard.lock().state().identity());
        loop {
            let chunk = hosted.shard.lock().read_snapshot(snapshot, 4096).expect("it is open");
            if loader.load(chunk).expect("a valid chunk") {
                break;
            }
            server.spill_loading(loader.state_mut()).expect("the disk works");
            assert!(loader.state().rows() - loader.state().cold_rows() < 50);
        }
        let loaded = loader.finish().expect("a whole snapshot");
        let shard = hosted.shard.lock();
        assert_eq!((loaded.rows(), loaded.digest()), (ROWS, shard.state().digest()));
        assert_eq!(shard.state().cold_rows(), 0);
    }
}
