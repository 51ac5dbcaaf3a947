//! Serves the requests that read all shards of a job in turn: scans, counts and marks.
//!
//! Each may name further shards, so that a client asks a server once and not once per shard. The
//! response ends before the first of those that is not served here or is late, or when it is full.

use std::time::Duration;

use downpour_core::id::{PrimaryEpoch, ShardId, VariableId};
use downpour_core::model::storage::Storage;
use downpour_proto::tensor::Keys;
use downpour_proto::v1;
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::host::gate;
use crate::host::membership::Current;
use crate::rpc::service::{find, not_served};
use crate::shard::state::ShardState;
use crate::storage::disk::Fetch;
use crate::throttle::Throttle;

/// Approximate size of a scan's page, in bytes. Pushes to the shard wait while a page is read.
const PAGE_BYTES: usize = 512 << 10;
/// The most further shards that one response has.
const MORE_SHARDS_MAX: usize = 1024;
/// The longest wait for them, so that a stalled one cannot make the request time out.
const MORE_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns a page or a count.
///
/// # Errors
/// Fails if the request is malformed, or its first shard is not served here.
pub(super) async fn scan(
    current: &Current,
    request: &v1::ScanRequest,
) -> Result<v1::ScanResponse, Status> {
    let first = v1::ShardEpoch { shard: request.shard, epoch: request.epoch };
    let keys = Keys::new("keys", &request.keys)?;
    let response = page(current, request, first, request.cursor, keys).await?;
    let read = |shard| page(current, request, shard, 0, Keys::trusted(&[]));
    let more = read_more(&request.more_shards, response.encoded_len(), read).await;
    Ok(v1::ScanResponse { more, ..response })
}

/// Returns the marks of a run, once no failover can undo them.
///
/// # Errors
/// Fails if the request's first shard is not served here.
pub(super) async fn read_marks(
    current: &Current,
    request: &v1::ReadMarksRequest,
) -> Result<v1::ReadMarksResponse, Status> {
    let read = |shard| marks(current, request, shard);
    let response = read(v1::ShardEpoch { shard: request.shard, epoch: request.epoch }).await?;
    let more = read_more(&request.more_shards, response.encoded_len(), read).await;
    Ok(v1::ReadMarksResponse { more, ..response })
}

/// Reads further shards for a response that has `bytes` so far.
async fn read_more<T: Message, F: Future<Output = Result<T, Status>>>(
    shards: &[v1::ShardEpoch],
    mut bytes: usize,
    read: impl Fn(v1::ShardEpoch) -> F,
) -> Vec<T> {
    let mut responses = Vec::new();
    let mut throttle = Throttle::start();
    let deadline = Instant::now() + MORE_TIMEOUT;
    for &shard in shards.iter().take(MORE_SHARDS_MAX) {
        if bytes >= PAGE_BYTES || Instant::now() > deadline {
            break;
        }
        let Ok(Ok(response)) = timeout_at(deadline, read(shard)).await else { break };
        bytes += response.encoded_len();
        responses.push(response);
        throttle.maybe_yield().await;
    }
    responses
}

async fn marks(
    current: &Current,
    request: &v1::ReadMarksRequest,
    v1::ShardEpoch { shard, epoch }: v1::ShardEpoch,
) -> Result<v1::ReadMarksResponse, Status> {
    let &v1::ReadMarksRequest { job, incarnation, view_version, run, .. } = request;
    let (server, hosted) = find(current, job, incarnation, ShardId(shard))?;
    let contact = || server.lease.contact();
    let (ticket, marks) = {
        let shard = hosted.shard.lock();
        let read = shard.read_marks((PrimaryEpoch(epoch), view_version), run, contact());
        let (ticket, marks) = read.ok_or_else(not_served)?;
        (ticket, marks.map(Into::into))
    };
    hosted.settled(&ticket, contact).await.map_err(|_| not_served())?;
    Ok(v1::ReadMarksResponse { marks, more: Vec::new() })
}

async fn page(
    current: &Current,
    request: &v1::ScanRequest,
    v1::ShardEpoch { shard, epoch }: v1::ShardEpoch,
    cursor: u32,
    keys: Keys<'_>,
) -> Result<v1::ScanResponse, Status> {
    let &v1::ScanRequest { job, incarnation, variable, count, .. } = request;
    let count = count.map(Storage::try_from).transpose()?;
    let (host, hosted) = find(current, job, incarnation, ShardId(shard))?;
    let id = VariableId(variable);
    let mut fetch = Fetch::default();
    if count.is_none() && host.cache.has_spilled() {
        let planned = hosted.shard.lock().state().plan_scan(id, cursor, PAGE_BYTES);
        fetch = gate::read(&host, planned).await;
    }
    let page = |state: &ShardState| {
        let Some(storage) = count else {
            return match request.weights_only {
                true => state.scan_weights(id, cursor, PAGE_BYTES, &fetch),
                false => state.scan(id, cursor, PAGE_BYTES, &fetch),
            };
        };
        let mut response = state.count(id, cursor, storage.expire_after, keys)?;
        let count = response.count.as_mut()?;
        count.free_bytes = host.free_bytes();
        let others = request.other_tables.iter();
        count.other_rows = others.map(|&id| state.table_rows(VariableId(id))).collect();
        Some(response)
    };
    let page = hosted.shard.lock().read_rows(PrimaryEpoch(epoch), host.lease.contact(), page);
    page.ok().flatten().ok_or_else(|| {
        Status::unavailable(format!("variable {variable} is not served here in epoch {epoch}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::serving;

    #[tokio::test(start_paused = true)]
    async fn response_ends_before_a_shard_that_is_not_served() {
        let (server, current) = serving();
        let more_shards = [(0, 1), (0, 1), (7, 1), (0, 1)];
        let request = v1::ReadMarksRequest {
            job: 1,
            incarnation: server.me.incarnation.0,
            epoch: 1,
            more_shards: more_shards.map(|(shard, epoch)| v1::ShardEpoch { shard, epoch }).into(),
            ..Default::default()
        };
        assert_eq!(read_marks(&current, &request).await.expect("shard 0 is here").more.len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_shard_is_left_out() {
        let read = |_| std::future::pending::<Result<v1::ScanResponse, Status>>();
        assert_eq!(read_more(&[v1::ShardEpoch::default()], 0, read).await, []);
    }

    #[tokio::test(start_paused = true)]
    async fn full_response_takes_no_further_shard() {
        let page = v1::Assignment { values: vec![0; PAGE_BYTES / 2].into(), ..Default::default() };
        let read = |_| std::future::ready(Ok(page.clone()));
        let shards = [v1::ShardEpoch::default(); 5];
        assert_eq!(read_more(&shards, 0, read).await.len(), 2);
        assert_eq!(read_more(&shards, PAGE_BYTES, read).await.len(), 0);
    }
}
