//! Fetches the cold rows of a request before it is served (docs/internals/protocol.md 13.2, 13.3).
//!
//! The gate only saves time. A shard reads a row that is still cold by itself, under its lock.

use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use downpour_core::id::{JobId, ShardId, VariableId};
use downpour_proto::tensor::Keys;
use downpour_proto::v1;
use tokio::sync::Semaphore;

use crate::host::cache::on_disk_thread;
use crate::host::hosted::{Hosted, ShardKey};
use crate::host::server_state::ServerState;
use crate::shard::state::ShardState;
use crate::storage::disk::Fetch;
use crate::storage::record::Record;

/// Maximum number of batches that are read at a time. Each has a thread and buffers.
const READS_MAX: usize = 8;
/// Maximum number of messages with hints that are followed at a time. Others are dropped.
const HINTS_MAX: usize = 4;

/// Limits the concurrent reads of a server.
#[derive(Debug)]
pub(crate) struct Reads {
    batches: Semaphore,
    hints: Arc<Semaphore>,
}

impl Default for Reads {
    fn default() -> Self {
        Reads { batches: Semaphore::new(READS_MAX), hints: Arc::new(Semaphore::new(HINTS_MAX)) }
    }
}

/// The cold rows of one request, on all of its shards.
pub(crate) struct Gate<'a> {
    server: &'a Arc<ServerState>,
    shards: Vec<Arc<Hosted>>,
    /// The rows of each entry of `shards`.
    fetches: Vec<Fetch>,
    /// The memory that the rows need.
    bytes: u64,
}

impl<'a> Gate<'a> {
    /// Returns an empty gate, or `None` if all rows of the server are in memory.
    pub(crate) fn open(server: &'a Arc<ServerState>) -> Option<Self> {
        let empty = || Gate { server, shards: Vec::new(), fetches: Vec::new(), bytes: 0 };
        server.cache.has_spilled().then(empty)
    }

    /// Adds the rows that `plan` finds on a shard, if that is hosted here.
    pub(crate) fn add(&mut self, key: ShardKey, plan: impl FnOnce(&mut ShardState) -> Fetch) {
        let Some(hosted) = self.server.hosted(key) else { return };
        let mut shard = hosted.shard.lock();
        if !shard.state().has_cold_rows() {
            return;
        }
        let fetch = plan(shard.state_mut());
        self.bytes += shard.state().fetched_bytes(&fetch);
        drop(shard);
        if !fetch.is_empty() {
            self.shards.push(hosted);
            self.fetches.push(fetch);
        }
    }

    /// Tells the other replicas of each shard about its rows.
    pub(crate) fn send_hints(&self) {
        for (hosted, fetch) in self.shards.iter().zip(&self.fetches) {
            let peers = Vec::from_iter(hosted.shard.lock().peers().map(|(peer, _)| peer));
            if peers.is_empty() {
                continue;
            }
            let hints = hints(hosted.key, fetch);
            for peer in peers {
                self.server.stream(peer).hint(&hints);
            }
        }
    }

    /// Reads the rows together and puts them into memory. Returns the shards whose rows found no
    /// place there. They must not be written to.
    pub(crate) async fn fetch(self) -> Vec<ShardKey> {
        let Gate { server, shards, fetches, bytes } = self;
        if fetches.is_empty() {
            return Vec::new();
        }
        let fetches = read_all(server, fetches).await;
        server.make_room(bytes).await;
        if server.is_out_of_space() {
            return shards.iter().map(|hosted| hosted.key).collect();
        }
        for (hosted, fetch) in shards.iter().zip(fetches) {
            hosted.shard.lock().state_mut().install(fetch);
        }
        Vec::new()
    }
}

/// Reads what a scan or a snapshot has planned.
pub(crate) async fn read(server: &Arc<ServerState>, fetch: Fetch) -> Fetch {
    if fetch.is_empty() {
        return fetch;
    }
    read_all(server, vec![fetch]).await.pop().unwrap_or_default()
}

async fn read_all(server: &Arc<ServerState>, mut fetches: Vec<Fetch>) -> Vec<Fetch> {
    let _timer = server.process.metrics.disk.fetch_seconds.start_timer();
    let _permit = server.reads.batches.acquire().await;
    let reading = move |_: &ServerState| {
        Fetch::read_all(&mut fetches);
        fetches
    };
    on_disk_thread(server, reading).await
}

/// Waits until the memory has room for all rows that a primary's `records` may create.
pub(crate) async fn make_room_for(server: &Arc<ServerState>, key: ShardKey, records: &[Record]) {
    if server.process.disk.is_some()
        && let Some(hosted) = server.hosted(key)
    {
        let bytes = hosted.shard.lock().state().max_growth_of_records(records);
        server.make_room(bytes).await;
    }
}

/// Starts to fetch the rows that a primary has hinted at, unless too many hints are pending.
pub(crate) fn follow_hints(server: &Arc<ServerState>, hints: Vec<v1::ColdRows>) {
    if hints.is_empty() || !server.cache.has_spilled() {
        return;
    }
    let Ok(permit) = Arc::clone(&server.reads.hints).try_acquire_owned() else { return };
    let owner = Arc::clone(server);
    server.spawn("fetch hinted rows", async move {
        let _permit = permit;
        let Some(mut gate) = Gate::open(&owner) else { return };
        for hint in &hints {
            let Ok(keys) = Keys::new("cold_rows.keys", &hint.keys) else { continue };
            let key = ShardKey { job: JobId(hint.job), shard: ShardId(hint.shard) };
            let list = (VariableId(hint.variable), keys);
            gate.add(key, |state| state.plan_rows(std::iter::once(list)));
        }
        gate.fetch().await;
    });
}

fn hints(key: ShardKey, fetch: &Fetch) -> Vec<v1::ColdRows> {
    let rows = Vec::from_iter(fetch.keys());
    let of_table = |rows: &[(VariableId, u64)]| {
        let mut keys = BytesMut::with_capacity(rows.len() * size_of::<u64>());
        rows.iter().for_each(|&(_, key)| keys.put_u64_le(key));
        let (variable, _) = rows[0];
        v1::ColdRows {
            job: key.job.0,
            shard: key.shard.0,
            variable: variable.0,
            keys: keys.freeze(),
        }
    };
    rows.chunk_by(|(table, _), (next, _)| table == next).map(of_table).collect()
}
