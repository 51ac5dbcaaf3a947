//! Saves the shards for which this server is the primary, several at a time, while pushes continue.
//! A shard's rows are counted first, which fixes the layout of its file. They then stream from the
//! snapshot to the store.
//!
//! The snapshot is taken at the shard's last record and read in chunks. The [pacer](crate::pacing)
//! decides how long the reader waits after each chunk.
//!
//! The file name is unique to the primary epoch, LSN and attempt. The file is reported only once
//! the commit LSN reaches its LSN, so a checkpoint never contains a write that could still be lost.

use std::collections::{BTreeSet, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use downpour_checkpoint::Error;
use downpour_checkpoint::head::ShardIdentity;
use downpour_checkpoint::manifest::ShardEntry;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Extent};
use downpour_checkpoint::write::ShardWriter;
use downpour_core::cluster::attachment::ATTACHMENT_SHARD;
use downpour_core::cluster::checkpoint::{BarrierState, CheckpointSpec};
use downpour_core::cluster::priority::Priority;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, Lsn, PrimaryEpoch};
use downpour_node::trace::Span;
use downpour_proto::transport::threads;
use downpour_proto::v1::{self, WorkKind};
use futures::stream::{self, FuturesUnordered};
use futures::{Stream, StreamExt as _};
use tokio::sync::watch;
use tonic::Status;
use tracing::{info, warn};

use crate::host::checkpoint::failures::Severity;
use crate::host::hosted::{Hosted, ShardKey};
use crate::host::server_state::ServerState;
use crate::pacing::Work;
use crate::shard::Role;
use crate::storage::disk::Fetch;
use crate::storage::snapshot::SnapshotId;

/// Interval between checks for what no view announces, such as a finished promotion.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before retrying a failed save.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Chunk size in bytes. A push to the shard waits for at most one chunk to be read.
const CHUNK_BYTES: usize = if cfg!(feature = "sim") { 256 } else { 256 << 10 };
/// The size of the chunks that are handed to the store at once.
const BATCH_BYTES: usize = if cfg!(feature = "sim") { 1 } else { 8 * CHUNK_BYTES };
/// Number of shards of a job that are saved concurrently, so that some are read while others wait
/// for the store.
const CONCURRENCY: usize = 4;
/// Total size below which shards are saved `SMALL_CONCURRENCY` at a time. This shortens the time
/// between the first and last snapshot, whose steps are trained again after a restore.
const SMALL_BYTES: u64 = 64 << 20;
const SMALL_CONCURRENCY: usize = 32;
/// The most memory that saving one shard takes for its buffers. A small one takes twice its size.
const SAVE_BYTES_MAX: u64 = 16 << 20;
/// Time without progress in the store after which a snapshot that delays pushes is abandoned.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time for which a saved shard waits for others, with which it shares a commit.
const REPORT_DELAY: Duration = Duration::from_millis(100);
const REPORTED_SHARDS_MAX: usize = 1024;
/// Timeout per coordinator for reporting saved shards.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The error for a shard whose successors would lack the contributions to a round.
#[derive(Debug, thiserror::Error)]
#[error("a worker has stopped in the middle of a synchronous round; try again")]
struct OpenRound;

/// Identifies one shard's part of a checkpoint in one primary epoch.
type Part = (ShardKey, PrimaryEpoch, String);

/// Saves checkpoints until the incarnation ends. Each (job, location) pair runs independently, so a
/// slow job or stalled store does not delay others.
pub(crate) async fn run(server: Arc<ServerState>) {
    let mut saving = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    let mut views = server.views_changed.subscribe();
    loop {
        for view in server.views() {
            if let Some(spec) = active_checkpoint(&view)
                && busy.insert((view.job, spec.uri.clone()))
            {
                saving.push(save_job(Arc::clone(&server), view.job, spec.uri.clone()));
            }
        }
        tokio::select! {
            Some(saved) = saving.next() => {
                busy.remove(&saved);
            }
            _ = views.changed() => {}
        }
    }
}

/// Returns the job's checkpoint if its snapshots may be taken now.
fn active_checkpoint(view: &JobView) -> Option<&CheckpointSpec> {
    view.requests.checkpoint.as_ref().filter(|spec| spec.barrier != BarrierState::Awaited)
}

/// Returns true if the checkpoint is complete or aborted, so no more files are needed.
fn has_ended(server: &ServerState, job: JobId, checkpoint: &str) -> bool {
    let view = server.view(job);
    let spec = view.as_ref().and_then(|view| active_checkpoint(view));
    spec.is_none_or(|spec| spec.checkpoint != checkpoint)
}

/// Saves this server's primaries of a job for as long as it has an active checkpoint at `uri`.
async fn save_job(server: Arc<ServerState>, job: JobId, uri: String) -> (JobId, String) {
    let mut done: HashSet<Part> = HashSet::new();
    let mut views = server.views_changed.subscribe();
    while let Some(view) = server.view(job)
        && let Some(spec) = active_checkpoint(&view).filter(|spec| spec.uri == uri)
    {
        done.retain(|(_, _, checkpoint)| *checkpoint == spec.checkpoint);
        let part =
            |hosted: &Hosted| (hosted.key, hosted.shard.lock().epoch(), spec.checkpoint.clone());
        let mut due = primaries(&server, &view);
        due.retain(|hosted| !done.contains(&part(hosted)));
        if spec.barrier == BarrierState::Complete {
            due.retain(|hosted| !hosted.prolongs_barrier.load(Ordering::Relaxed));
        }
        if !due.is_empty() {
            // A previous primary may already have stored these shards.
            let stored = report(&server, job, &spec.checkpoint, Vec::new()).await;
            let stored = stored.unwrap_or_else(|status| {
                warn!(%job, error = status.message(),
                    "failed to query which shards of the checkpoint are already stored");
                Vec::new()
            });
            let is_stored = |hosted: &Arc<Hosted>| stored.contains(&hosted.key.shard.0);
            done.extend(due.iter().filter(|hosted| is_stored(hosted)).map(|hosted| part(hosted)));
            due.retain(|hosted| !is_stored(hosted));
        }
        let Some(first) = due.first() else {
            _ = tokio::time::timeout(POLL_INTERVAL, views.changed()).await;
            continue;
        };
        // Probe the store before any snapshot is taken. A store that has never worked for this
        // server is probably misconfigured, whatever the error is.
        let repository = match super::repository(&uri, Access::Write).await {
            Ok(repository) => repository,
            Err(error) => {
                failed(&server, part(first), &error.into(), Severity::Permanent);
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        let sizes = due.iter().map(|hosted| hosted.shard.lock().state().snapshot_bytes());
        let concurrency = concurrency(&Vec::from_iter(sizes), server.process.memory.free());
        let saves = due.into_iter().map(|hosted| async {
            let hosted = hosted;
            let part = part(&hosted);
            let span = server.span(WorkKind::Checkpoint, hosted.key, "save shard");
            let saved = save(&server, &hosted, &view, (spec, &repository), part.1, &span).await;
            (span.check(saved), part)
        });
        let saves = stream::iter(saves).buffer_unordered(concurrency);
        let mut has_failed = false;
        for (part, is_stored) in report_all(&server, job, &spec.checkpoint, saves).await {
            match is_stored {
                true => _ = done.insert(part),
                false => has_failed |= !has_ended(&server, job, &part.2),
            }
        }
        if has_failed {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    (job, uri)
}

/// Reports the shards of `saves` in batches, while the others are being saved. Records each
/// failure, and returns whether each part is stored.
async fn report_all(
    server: &ServerState,
    job: JobId,
    checkpoint: &str,
    saves: impl Stream<Item = (anyhow::Result<v1::ShardSaved>, Part)>,
) -> Vec<(Part, bool)> {
    let (sender, receiver) = futures::channel::mpsc::unbounded();
    let reporting = async {
        let batches =
            tokio_stream::StreamExt::chunks_timeout(receiver, REPORTED_SHARDS_MAX, REPORT_DELAY);
        let mut batches = pin!(batches);
        let mut parts = Vec::new();
        while let Some(batch) = batches.next().await {
            let batch: Vec<(anyhow::Result<v1::ShardSaved>, Part)> = batch;
            let saved = batch.iter().filter_map(|(saved, _)| saved.as_ref().ok().cloned());
            let reported = match Vec::from_iter(saved) {
                saved if saved.is_empty() => Ok(Vec::new()),
                saved => report(server, job, checkpoint, saved).await,
            };
            for (saved, part) in batch {
                let stored = saved.and_then(|_| match &reported {
                    Ok(_) => Ok(()),
                    Err(status) => Err(status.clone())
                        .context("cannot report the saved shard to the coordinator"),
                });
                match &stored {
                    Ok(()) => server.file_failures.clear(part.0, checkpoint),
                    Err(_) if has_ended(server, job, checkpoint) => {}
                    Err(error) => failed(server, part.clone(), error, severity(error)),
                }
                parts.push((part, stored.is_ok()));
            }
        }
        parts
    };
    futures::join!(saves.map(Ok).forward(sender), reporting).1
}

fn severity(error: &anyhow::Error) -> Severity {
    match error.is::<OpenRound>() {
        true => Severity::Permanent,
        false => Severity::of(error, Error::is_refusal),
    }
}

/// Returns how many shards of these sizes to save at a time. Their buffers get half of the `free`
/// memory, because pushes go on.
fn concurrency(sizes: &[u64], free: Option<u64>) -> usize {
    let is_small = sizes.iter().sum::<u64>() < SMALL_BYTES;
    let wanted = if is_small { SMALL_CONCURRENCY } else { CONCURRENCY };
    let each = sizes.iter().max().map_or(1, |largest| (2 * largest).clamp(1, SAVE_BYTES_MAX));
    free.map_or(wanted, |free| (free / 2 / each).clamp(1, wanted as u64) as usize)
}

fn failed(server: &ServerState, part: Part, error: &anyhow::Error, severity: Severity) {
    let (key @ ShardKey { job, shard }, epoch, checkpoint) = part;
    let problem = (server.process.config.name.as_str(), error);
    server.file_failures.record((key, epoch), &checkpoint, problem, severity);
    warn!(%job, %shard, %epoch, checkpoint, error = format!("{error:#}"),
        "failed to save shard; retrying");
}

/// Returns the job's non-empty shards that this server serves as primary, in shard order.
fn primaries(server: &ServerState, view: &JobView) -> Vec<Arc<Hosted>> {
    let mut primaries = server.all();
    primaries.retain(|hosted| {
        let shard = hosted.shard.lock();
        let serves = matches!(shard.role(), Role::Primary(_));
        hosted.key.job == view.job && serves && shard.last() > Lsn::ZERO
    });
    primaries.sort_by_key(|hosted| hosted.key);
    primaries
}

/// Stores a shard's file, and waits until it may be reported.
async fn save(
    server: &Arc<ServerState>,
    hosted: &Arc<Hosted>,
    view: &JobView,
    (spec, repository): (&CheckpointSpec, &Repository),
    epoch: PrimaryEpoch,
    span: &Span,
) -> anyhow::Result<v1::ShardSaved> {
    let started = Instant::now();
    let shard = hosted.key.shard;
    let entry = store(server, hosted, view, (spec, repository), epoch, span).await?;
    if shard == ATTACHMENT_SHARD {
        save_attachments(hosted, view, (spec, repository)).await?;
    }
    committed(hosted, epoch, entry.lsn).await?;
    let ShardEntry { lsn, newer_than, attempt, bytes, crc32, rows, blocks } = entry;
    span.int("downpour.rows", rows).int("downpour.bytes", bytes);
    let saved = v1::ShardSaved {
        shard: shard.0,
        epoch: epoch.0,
        lsn: lsn.0,
        newer_than: newer_than.0,
        attempt,
        bytes,
        crc32,
        rows,
        blocks,
    };
    info!(job = %hosted.key.job, %shard, checkpoint = spec.checkpoint, %lsn, bytes, rows,
        seconds = started.elapsed().as_secs_f64(), "saved shard to checkpoint");
    Ok(saved)
}

/// Saves those of the checkpoint's attachments that the location lacks. Only a full checkpoint
/// reads the others, to replace a damaged one.
async fn save_attachments(
    hosted: &Hosted,
    view: &JobView,
    (spec, repository): (&CheckpointSpec, &Repository),
) -> anyhow::Result<()> {
    let job = &view.spec.name;
    let is_incremental = !spec.newer_than.is_empty();
    for &name in &view.requests.attachments.saving {
        if is_incremental && repository.check_attachment(job, name).await.is_ok() {
            continue;
        }
        let chunks = hosted.shard.lock().state().attachments.get(name).to_vec();
        if chunks.len() as u64 != name.chunks() {
            bail!("this server does not have attachment {name}");
        }
        repository.save_attachment(job, name, &chunks).await?;
    }
    Ok(())
}

/// Reports saved shards and returns all shards that any server has stored.
async fn report(
    server: &ServerState,
    job: JobId,
    checkpoint: &str,
    saved: Vec<v1::ShardSaved>,
) -> Result<Vec<u32>, Status> {
    let request = v1::ReportSavedRequest { job: job.0, checkpoint: checkpoint.into(), saved };
    let report = server.process.coordinators.call(REPORT_TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.report_saved(request).await }
    });
    Ok(report.await?.into_inner().stored)
}

/// Streams a new snapshot of the shard into a file with a unique name.
async fn store(
    server: &Arc<ServerState>,
    hosted: &Arc<Hosted>,
    view: &JobView,
    (spec, repository): (&CheckpointSpec, &Repository),
    epoch: PrimaryEpoch,
    span: &Span,
) -> anyhow::Result<ShardEntry> {
    let shard = hosted.key.shard;
    let newer_than = spec.newer_than.get(shard.0 as usize).copied().unwrap_or(Lsn::ZERO);
    #[cfg(feature = "sim")]
    crate::host::inspect::before_save(&view.spec.name, shard).await;
    crate::host::cache::finish_rewrite(server, hosted).await;
    crate::host::eviction::finish(server, hosted).await;
    let previous = hosted.last_increment.lock().take_if(|(uri, _)| *uri == spec.uri);
    let previous = previous.filter(|_| newer_than == Lsn::ZERO).map(|(_, lsn)| lsn);
    let (snapshot, changes, lsn, full_bytes) = {
        let mut shard = hosted.shard.lock();
        ensure!(!shard.state().is_rewriting(), "the settings of a table have just changed");
        if view.requests.reshard.is_some() {
            ensure!(shard.is_sealed(), "the shard still accepts pushes");
            if shard.state().contributed_bytes() > 0 {
                return Err(OpenRound.into());
            }
        }
        let open = if shard.epoch() == epoch { shard.open_checkpoint(newer_than) } else { None };
        let open = open.context("this server is no longer the shard's primary")?;
        // The changes would list the deleted keys, and a follower would keep the old rows on disk.
        let previous = previous.filter(|_| !shard.state().has_recent_deletions());
        let changes = previous.and_then(|lsn| shard.open_checkpoint(lsn));
        (open, changes, shard.last(), shard.state().snapshot_bytes())
    };
    let guard = SnapshotGuard(hosted, snapshot);
    // An interrupted attempt may have left its name taken, so each attempt uses a new one.
    let count = hosted.saves.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1;
    let attempt = attempt(epoch, lsn, count);
    let write =
        |guard, file| write_file(server, hosted, view, (spec, repository), guard, file, span);
    if let Some(changes) = changes {
        // After more changes than this, a follower may as well read the full file.
        let file = (ShardEntry::changes_attempt(attempt), full_bytes / 2);
        write(SnapshotGuard(hosted, changes), file).await?;
    }
    let entry = write(guard, (attempt, u64::MAX)).await?;
    if newer_than != Lsn::ZERO {
        *hosted.last_increment.lock() = Some((spec.uri.clone(), lsn));
    }
    Ok(entry)
}

/// Streams a snapshot into the file of an `attempt`, unless that would exceed `bytes_max`.
async fn write_file(
    server: &Arc<ServerState>,
    hosted: &Arc<Hosted>,
    view: &JobView,
    (spec, repository): (&CheckpointSpec, &Repository),
    guard: SnapshotGuard<'_>,
    (attempt, bytes_max): (u32, u64),
    span: &Span,
) -> anyhow::Result<ShardEntry> {
    let shard = hosted.key.shard;
    let job = &view.spec;
    let name = CheckpointName::new(spec.checkpoint.as_str())?;
    let owner = ShardIdentity { job: job.name.clone(), shard, shards: job.shards, seed: job.seed };
    let read_span = span.child("read snapshot");
    let snapshot = guard.1;
    let barrier = spec.barrier;
    // The first batch counts the rows, so a small shard needs only one turn on a blocking thread.
    let read_batch = |started: Option<ShardWriter>| {
        let owner = owner.clone();
        let hosted = Arc::clone(hosted);
        let server = Arc::clone(server);
        let name = name.clone();
        let reading = threads::blocking(move || {
            let stopped =
                || server.token.is_cancelled() || has_ended(&server, hosted.key.job, name.as_str());
            let pace = |took, bytes| pace(&server, &hosted, barrier, took, bytes);
            let writer = started.unwrap_or_else(|| writer(&hosted, snapshot, owner));
            read(&hosted, snapshot, writer, pace, stopped)
        });
        async { reading.await.context("cannot read the shard")? }
    };
    let mut batch = read_batch(None).await?;
    let entry = batch.writer.entry().context("the snapshot has no header")?;
    let entry = ShardEntry { attempt, ..entry.clone() };
    if entry.bytes > bytes_max {
        return Ok(entry);
    }
    let object = repository.object(&job.name, &name, &entry.object(shard))?;
    let _store_span = span.child("store file");
    let mut upload =
        unless_stalled(hosted, STALL_TIMEOUT, repository.store().upload(&object, entry.bytes))
            .await?;
    let writing = async {
        let reading = (guard, read_span);
        while !batch.is_last {
            unless_stalled(hosted, STALL_TIMEOUT, upload.write(batch.extents)).await?;
            batch = read_batch(Some(batch.writer)).await?;
        }
        drop(reading);
        anyhow::Ok(upload.write(batch.extents).await?)
    };
    if let Err(error) = writing.await {
        upload.abort().await;
        return Err(error);
    }
    Ok(ShardEntry { crc32: upload.finish().await?.crc32, ..entry })
}

/// Awaits a step of the store. Fails if the step exceeds `timeout` and the open snapshot is about
/// to block pushes, so that a hung store cannot stop training.
async fn unless_stalled<T>(
    hosted: &Hosted,
    timeout: Duration,
    step: impl Future<Output = Result<T, Error>>,
) -> anyhow::Result<T> {
    let stalled = async {
        tokio::time::sleep(timeout).await;
        while !hosted.shard.lock().snapshot_backlog_high() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        done = step => Ok(done?),
        () = stalled => bail!("the store accepted no data for {timeout:?}; check its connection"),
    }
}

/// Closes a snapshot on drop, because an open snapshot makes every write more expensive.
struct SnapshotGuard<'a>(&'a Hosted, SnapshotId);

impl Drop for SnapshotGuard<'_> {
    fn drop(&mut self) {
        self.0.shard.lock().close_snapshot(self.1);
    }
}

/// Waits after a chunk of `sent_bytes` that `took` this long, unless something depends on the
/// checkpoint: workers at a barrier, a server that is stopping, or pushes that are about to stall.
fn pace(
    server: &ServerState,
    hosted: &Hosted,
    barrier: BarrierState,
    took: Duration,
    sent_bytes: usize,
) {
    let work = Work { priority: Priority::Checkpoint, took, sent_bytes, behind: false };
    server.process.pacer.pace_blocking(work, || {
        barrier != BarrierState::None
            || server.process.shutdown.is_stopping()
            || hosted.shard.lock().snapshot_backlog_high()
    });
}

/// Counts the contents of a snapshot, and returns a writer for it. Must run on a blocking thread.
fn writer(hosted: &Hosted, snapshot: SnapshotId, owner: ShardIdentity) -> ShardWriter {
    let mut sizes = Vec::new();
    loop {
        let mut shard = hosted.shard.lock();
        if shard.count_snapshot(snapshot, &mut sizes) {
            return ShardWriter::new(owner, sizes);
        }
        // A push that waits for the lock goes first.
        parking_lot::MutexGuard::unlock_fair(shard);
    }
}

/// Some extents of a shard file, and the writer of the rest.
struct Batch {
    writer: ShardWriter,
    extents: Vec<Extent>,
    is_last: bool,
}

/// Reads the next chunks of a snapshot, calling `pace` with the duration and the size of each. Must
/// run on a blocking thread.
fn read(
    hosted: &Hosted,
    snapshot: SnapshotId,
    mut writer: ShardWriter,
    pace: impl Fn(Duration, usize),
    stopped: impl Fn() -> bool,
) -> anyhow::Result<Batch> {
    let mut extents = Vec::new();
    let mut batch_bytes = 0;
    // Each of hundreds of small tables has a chunk of its own.
    while batch_bytes < BATCH_BYTES || extents.is_empty() {
        if stopped() {
            bail!("the server is stopping or the checkpoint has ended");
        }
        let mut fetch = hosted.shard.lock().state().plan_snapshot(snapshot, CHUNK_BYTES);
        Fetch::read_all(std::slice::from_mut(&mut fetch));
        let started = Instant::now();
        let mut shard = hosted.shard.lock();
        shard.state_mut().install(fetch);
        let chunk = shard.read_snapshot(snapshot, CHUNK_BYTES)?;
        drop(shard);
        let bytes = chunk.encoded_len();
        if writer.write_piece(chunk, &mut extents)? {
            return Ok(Batch { writer, extents, is_last: true });
        }
        batch_bytes += bytes;
        pace(started.elapsed(), bytes);
    }
    Ok(Batch { writer, extents, is_last: false })
}

/// Returns the attempt number used in a file's name.
///
/// An epoch without records has the same LSN as the previous one, whose primary may still be
/// writing, unaware that it was replaced. Each such epoch therefore gets its own range of numbers.
/// They wrap after 65,536 attempts, when the old attempts have long finished.
fn attempt(epoch: PrimaryEpoch, lsn: Lsn, count: u32) -> u32 {
    let empty_epochs = epoch.0.saturating_sub(lsn.epoch().0) as u32;
    empty_epochs << u16::BITS | u32::from(count as u16)
}

/// Waits until every in-sync replica has all records up to `lsn`.
async fn committed(hosted: &Hosted, epoch: PrimaryEpoch, lsn: Lsn) -> anyhow::Result<()> {
    let mut changed: watch::Receiver<()> = hosted.changed.subscribe();
    loop {
        {
            let shard = hosted.shard.lock();
            if shard.epoch() != epoch || !matches!(shard.role(), Role::Primary(_)) {
                bail!("this server is no longer the shard's primary");
            }
            if shard.commit() >= lsn {
                return Ok(());
            }
        }
        changed.changed().await.context("the shard was dropped")?;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use futures::FutureExt;

    use super::*;
    use crate::shard::tests::fixture::{counting, push, route, ticket, view};
    use crate::test_support::{serving, serving_with};

    #[tokio::test]
    async fn shard_is_saved_after_many_earlier_attempts() {
        let (server, _) = serving();
        let hosted = server.all().pop().expect("one shard");
        hosted.saves.store(5000, std::sync::atomic::Ordering::Relaxed);
        let directory = tempfile::tempdir().expect("create a directory");
        let view = checkpoint_view(directory.path(), 1, &[1]);
        server.on_view(view.clone());
        let spec = active_checkpoint(&view).expect("a checkpoint is in progress");
        let repository = repository(spec).await;
        let span = Span::default();
        let stored =
            store(&server, &hosted, &view, (spec, &repository), PrimaryEpoch(1), &span).await;
        assert_eq!(stored.expect("the file name is unused").attempt, 5001);
    }

    #[tokio::test]
    async fn reader_does_not_wait_if_pushes_or_workers_would() {
        // With a limit of 1, the snapshot is always about to block pushes.
        for (limit, barrier) in [(1, BarrierState::None), (1 << 20, BarrierState::Complete)] {
            let (server, _) = serving_with(|config| {
                (config.shard_log_bytes_max, config.transfer_bytes_per_s) = (limit, 1);
            });
            let hosted = server.all().pop().expect("one shard");
            let pacing = threads::blocking(move || {
                (0..2).for_each(|_| pace(&server, &hosted, barrier, Duration::ZERO, 100));
            });
            let paced = tokio::time::timeout(Duration::from_secs(60), pacing).await;
            paced.expect("the reader does not wait").expect("the reader does not panic");
        }
    }

    #[tokio::test]
    async fn hung_store_is_abandoned_only_if_it_would_block_pushes() {
        for (log_bytes_max, is_abandoned) in [(1, true), (1 << 20, false)] {
            let (server, _) = serving_with(|config| config.shard_log_bytes_max = log_bytes_max);
            let hosted = server.all().pop().expect("one shard");
            let hung = unless_stalled::<()>(&hosted, Duration::ZERO, std::future::pending());
            let wait = if is_abandoned { Duration::from_secs(60) } else { POLL_INTERVAL };
            assert_eq!(tokio::time::timeout(wait, hung).await.is_ok(), is_abandoned);
        }
    }

    #[test]
    fn epoch_without_records_uses_distinct_attempt_numbers() {
        let last = Lsn::new(PrimaryEpoch(1), 157);
        let attempts = [1, 2, 3].map(|epoch| attempt(PrimaryEpoch(epoch), last, 1));
        assert_eq!(attempts, [1, 0x1_0001, 0x2_0001]);
        assert_eq!(attempt(PrimaryEpoch(2), Lsn::new(PrimaryEpoch(2), 1), 70_000), 70_000 - 65_536);
    }

    /// Returns the view of a one-shard job that has its primary here and a checkpoint in progress.
    fn checkpoint_view(directory: &Path, job: u64, replicas: &[u32]) -> JobView {
        let mut view = JobView::clone(&view(2, route(1, 2, 1, replicas)));
        view.job = JobId(job);
        view.requests.checkpoint = Some(CheckpointSpec {
            uri: format!("file://{}", directory.display()),
            checkpoint: format!("of-{job}"),
            newer_than: Vec::new(),
            barrier: BarrierState::None,
        });
        view
    }

    async fn repository(spec: &CheckpointSpec) -> Repository {
        super::super::repository(&spec.uri, Access::Write).await.expect("open the store")
    }

    /// Waits until the checkpoint requested by [`checkpoint_view`] has a file.
    async fn stored(directory: &Path, job: u64) {
        let files = directory.join("job").join(format!("of-{job}"));
        let is_there = || files.read_dir().is_ok_and(|mut files| files.next().is_some());
        let waiting = async {
            while !is_there() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), waiting).await.expect("the file is stored");
    }

    #[tokio::test]
    async fn stalled_checkpoint_does_not_block_other_jobs_or_locations() {
        let (server, _) = serving();
        let [directory, elsewhere] =
            [(); 2].map(|()| tempfile::tempdir().expect("create a directory"));
        // This file is never reported, because a backup lacks its records.
        server.on_view(checkpoint_view(directory.path(), 1, &[1, 2]));
        let hosted = server.all().pop().expect("one shard");
        ticket(push(&mut hosted.shard.lock(), counting(1, &[3])));
        let saving = tokio::spawn(run(Arc::clone(&server)));
        stored(directory.path(), 1).await;
        server.on_view(checkpoint_view(directory.path(), 2, &[1]));
        stored(directory.path(), 2).await;
        // The checkpoint is aborted, and the next one uses another location.
        server.on_view(checkpoint_view(elsewhere.path(), 1, &[1, 2]));
        stored(elsewhere.path(), 1).await;
        saving.abort();
    }

    #[tokio::test]
    async fn file_is_not_reported_until_its_lsn_is_committed() {
        let (server, _) = serving();
        let directory = tempfile::tempdir().expect("create a directory");
        let view = checkpoint_view(directory.path(), 1, &[1, 2]);
        server.on_view(view.clone());
        let hosted = server.all().pop().expect("one shard");
        let pushed = ticket(push(&mut hosted.shard.lock(), counting(1, &[3])));
        let commit = hosted.shard.lock().commit();
        assert!(matches!(committed(&hosted, PrimaryEpoch(1), commit).now_or_never(), Some(Ok(()))));
        assert!(committed(&hosted, PrimaryEpoch(1), pushed.lsn).now_or_never().is_none());
        let spec = active_checkpoint(&view).expect("a checkpoint is in progress");
        let replaced = async {
            stored(directory.path(), 1).await;
            server.with(&hosted, |shard| shard.on_route(&route(2, 1, 2, &[1, 2])));
        };
        let repository = repository(spec).await;
        let span = Span::default();
        let (saved, ()) = tokio::join!(
            save(&server, &hosted, &view, (spec, &repository), PrimaryEpoch(1), &span),
            replaced
        );
        let error = saved.expect_err("the push may have been lost in the failover");
        assert_eq!(error.to_string(), "this server is no longer the shard's primary");
    }

    #[tokio::test]
    async fn aborted_checkpoint_stores_nothing() {
        let (server, _) = serving();
        let directory = tempfile::tempdir().expect("create a directory");
        let hosted = server.all().pop().expect("one shard");
        let before = checkpoint_view(directory.path(), 1, &[1]);
        let spec = active_checkpoint(&before).expect("a checkpoint was in progress");
        let repository = repository(spec).await;
        let span = Span::default();
        let saved =
            save(&server, &hosted, &before, (spec, &repository), PrimaryEpoch(1), &span).await;
        assert!(saved.is_err_and(|error| error.to_string().contains("has ended")));
        assert_eq!(directory.path().read_dir().expect("readable").count(), 0);
    }
}
