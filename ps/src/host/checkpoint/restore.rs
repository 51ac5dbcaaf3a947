//! Loads shards from checkpoint files. Until its files are read and verified, a shard is not
//! hosted, and requests for it get a retryable error.

use std::collections::BTreeSet;
use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::read::ShardReader;
use downpour_checkpoint::repository::{Repository, chain_files};
use downpour_checkpoint::store::Access;
use downpour_core::cluster::attachment::{ATTACHMENT_SHARD, AttachmentName};
use downpour_core::cluster::checkpoint::RestoreSpec;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{ServerRef, ShardId};
use downpour_proto::convert::attachment::AttachmentChunk;
use downpour_proto::transport::threads;
use downpour_proto::v1::WorkKind;
use tokio::sync::SemaphorePermit;
use tracing::{info, warn};

use crate::host::cache::DiskDamaged;
use crate::host::checkpoint::assemble::{OutOfMemory, Wanted, assemble, make_room};
use crate::host::checkpoint::failures::Severity;
use crate::host::checkpoint::loads::Source;
use crate::host::hosted::ShardKey;
use crate::host::server_state::ServerState;
use crate::shard::snapshot_loader::Loader;
use crate::shard::state::{ShardIdentity, ShardState};

/// Delay before retrying a failed load.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Time after which a store counts as stalled, in addition to the time allowed for the file's size.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Lowest expected load throughput, in bytes per second.
const LOADED_BYTES_PER_S_MIN: u64 = 10 << 20;

/// Returns the checkpoint that `me` must load the shard from, if it is the primary of the epoch in
/// which the job was restored or the shard rolled back.
pub(crate) fn restore_spec(view: &JobView, shard: ShardId, me: ServerRef) -> Option<RestoreSpec> {
    let restore_spec = view.requests.restore_of(shard)?;
    let route = view.route(shard)?;
    (route.epoch == restore_spec.epoch && route.primary == Some(me)).then_some(restore_spec)
}

/// Spawns a task that loads a shard and then starts serving it.
pub(crate) fn start(
    server: &Arc<ServerState>,
    key: ShardKey,
    view: &Arc<JobView>,
    restore_spec: RestoreSpec,
) {
    let owner = Arc::clone(server);
    let view = Arc::clone(view);
    let span = server.span(WorkKind::Promotion, key, "load shard");
    let mut source = server.loads.source(key.job, &restore_spec);
    server.spawn("restore", async move {
        let location = owner.loads.for_location(&restore_spec.uri);
        loop {
            // Acquire the permits per attempt, so that a shard that never loads does not starve
            // others.
            let Ok(location_permit) = location.acquire().await else { return };
            let Ok(permit) = owner.loads.all.acquire().await else { return };
            let mut permit = Some(permit);
            if !owner.needs_restore(key, restore_spec.epoch) {
                return;
            }
            let started = Instant::now();
            let loaded = load(&owner, key.shard, &view, (&restore_spec, &source), &mut permit).await;
            drop((location_permit, permit));
            match loaded {
                Ok(state) => {
                    span.int("downpour.rows", state.rows());
                    info!(job = %key.job, shard = %key.shard, checkpoint = restore_spec.checkpoint, lsn = %state.last(),
                        rows = state.rows(), seconds = started.elapsed().as_secs_f64(), "loaded shard from checkpoint");
                    owner.file_failures.clear(key, &restore_spec.checkpoint);
                    return owner.restored(key, restore_spec.epoch, state);
                }
                Err(error) => {
                    span.child("failed attempt").fail(&error);
                    let severity = severity(&error);
                    let problem = (owner.process.config.name.as_str(), &error);
                    owner.file_failures.record((key, restore_spec.epoch), &restore_spec.checkpoint, problem, severity);
                    warn!(job = %key.job, shard = %key.shard, error = format!("{error:#}"),
                        "failed to load shard from checkpoint; retrying");
                    // The location may be repaired or mounted meanwhile.
                    source = Arc::default();
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    });
}

fn severity(error: &anyhow::Error) -> Severity {
    if is_damaged(error) {
        return Severity::Damaged;
    }
    Severity::of(error, |error| {
        error.is_refusal() || matches!(error, downpour_checkpoint::Error::Missing(_))
    })
}

/// Returns true if the files are corrupt, as opposed to inaccessible.
///
/// The coordinator saw all files before it requested the restore. A missing file therefore means
/// that only this machine lacks the directory, which may be mounted soon.
fn is_damaged(error: &anyhow::Error) -> bool {
    let is_access_error = |error: &downpour_checkpoint::Error| {
        use downpour_checkpoint::Error::{Io, Missing, Store, Unsupported};
        matches!(error, Missing(_) | Store { .. } | Io { .. } | Unsupported { .. })
    };
    let is_transient = |cause: &(dyn Error + 'static)| {
        cause.downcast_ref().is_some_and(is_access_error)
            || cause.is::<tokio::task::JoinError>()
            || cause.is::<OutOfMemory>()
            || cause.is::<DiskDamaged>()
    };
    !error.chain().any(is_transient)
}

/// Loads a shard's state from a checkpoint and the checkpoints that it depends on.
async fn load(
    server: &Arc<ServerState>,
    shard: ShardId,
    view: &JobView,
    (restore_spec, source): (&RestoreSpec, &Source),
    permit: &mut Option<SemaphorePermit<'_>>,
) -> anyhow::Result<ShardState> {
    let name = CheckpointName::new(restore_spec.checkpoint.as_str())?;
    let finding = source.get_or_try_init(|| async {
        let repository = super::repository(&restore_spec.uri, Access::Read).await?;
        let chain = repository.chain(repository.manifest(&restore_spec.job, &name).await?).await?;
        anyhow::Ok((repository, chain.into()))
    });
    let (repository, chain) = release_if_stalled(permit, STALL_TIMEOUT, finding).await?;
    let newest @ Manifest { job, .. } = chain.last().context("the checkpoint chain is empty")?;
    ensure!(job.seed == view.spec.seed, "the checkpoint's seed differs from the job's");
    let mut state = if job.shards == view.spec.shards {
        let identity = ShardIdentity { shard, shards: job.shards, seed: job.seed };
        load_files(server, repository, chain, identity, permit).await?
    } else {
        let wanted = Wanted { shards: &[shard], count: view.spec.shards, may_repeat: true };
        let server = Arc::clone(server);
        let make_room = move |state: &mut ShardState| make_room(&server, state);
        let assembling = Box::pin(assemble(repository, chain, wanted, make_room));
        let mut states = release_if_stalled(permit, STALL_TIMEOUT, assembling).await?;
        states.pop().context("no shard was built")?
    };
    if shard == ATTACHMENT_SHARD {
        // The job does not use an attachment that the coordinator has found damaged.
        let mut names = newest.attachments();
        names.retain(|&name| view.requests.attachments.is_stored(name));
        let reading = load_attachments(repository, &job.name, names, &mut state);
        release_if_stalled(permit, STALL_TIMEOUT, reading).await?;
    }
    Ok(state)
}

/// Loads a shard, without attachments, from its own files in `chain`.
async fn load_files(
    server: &Arc<ServerState>,
    repository: &Repository,
    chain: &[Manifest],
    identity: ShardIdentity,
    permit: &mut Option<SemaphorePermit<'_>>,
) -> anyhow::Result<ShardState> {
    let shard = identity.shard;
    let mut loader = Loader::new(identity);
    for (manifest, file) in chain_files(chain, shard)? {
        let loading = async {
            let reader = repository.open_file(manifest, shard).await?;
            let server = Arc::clone(server);
            let filling = move || fill(loader, reader, &server);
            let loaded = threads::blocking(filling).await;
            loaded
                .context("cannot load a checkpoint file")?
                .with_context(|| file.entry.object(shard))
        };
        let transfer_time = Duration::from_secs(file.entry.bytes / LOADED_BYTES_PER_S_MIN);
        loader = release_if_stalled(permit, STALL_TIMEOUT + transfer_time, loading).await?;
    }
    Ok(loader.finish()?)
}

/// Adds stored attachments of `job` to a shard.
pub(super) async fn load_attachments(
    repository: &Repository,
    job: &str,
    names: BTreeSet<AttachmentName>,
    state: &mut ShardState,
) -> anyhow::Result<()> {
    for name in names {
        let content = repository.attachment(job, name).await?;
        for index in 0..name.chunks() {
            state.attachments.append(AttachmentChunk::of(name, &content, index));
        }
    }
    Ok(())
}

/// Awaits `work`, releasing `permit` if it takes longer than `time_limit`.
async fn release_if_stalled<T>(
    permit: &mut Option<SemaphorePermit<'_>>,
    time_limit: Duration,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    if let Ok(done) = tokio::time::timeout(time_limit, &mut work).await {
        return done;
    }
    *permit = None;
    work.await
}

/// Feeds a file's chunks to the loader. Fails if the file is corrupt or the server has no room.
fn fill(
    mut loader: Loader,
    mut reader: ShardReader,
    server: &ServerState,
) -> anyhow::Result<Loader> {
    while let Some(chunk) = reader.next_piece()? {
        match loader.load(chunk) {
            Ok(false) => make_room(server, loader.state_mut())?,
            Ok(true) => {}
            Err(invalid) => {
                reader.verify_checksum()?;
                return Err(invalid.into());
            }
        }
    }
    Ok(loader)
}

#[cfg(test)]
mod tests {
    use downpour_checkpoint::head::ShardIdentity;
    use downpour_checkpoint::write::ShardFile;
    use downpour_core::id::{JobId, Lsn, PrimaryEpoch};
    use downpour_proto::v1::snapshot_chunk::Chunk;

    use super::*;
    use crate::host::checkpoint::loads::{LOADS_MAX, Loads};
    use crate::shard::tests::fixture::{cluster, counting, push, route, ticket, view};
    use crate::test_support::{serving, serving_with};

    #[tokio::test]
    async fn stalled_load_releases_its_permit() {
        let permits = Loads::new();
        let mut permit = permits.all.try_acquire().ok();
        let hanging = release_if_stalled(&mut permit, Duration::ZERO, std::future::pending::<()>());
        let all = permits.all.acquire_many(LOADS_MAX as u32);
        tokio::select! {
            () = hanging => unreachable!("the load never finishes"),
            all = tokio::time::timeout(Duration::from_secs(60), all) => {
                drop(all.expect("the permit is released").expect("the semaphore is open"));
            }
        }
    }

    #[tokio::test]
    async fn out_of_memory_fails_load_without_reporting_corruption() {
        let [mut shard] = cluster();
        ticket(push(&mut shard, counting(1, &[5])));
        let snapshot = shard.open_snapshot(Lsn::ZERO).expect("the shard is serving");
        let owner = ShardIdentity { job: "job".into(), shard: ShardId(0), shards: 1, seed: 11 };
        let mut chunks = Vec::new();
        while !matches!(chunks.last(), Some(Chunk::End(_))) {
            chunks.push(shard.read_snapshot(snapshot, 1 << 20).expect("the snapshot is open"));
        }
        let file = ShardFile::new(owner, &chunks).expect("the chunks are valid");
        let loaded = |server: &ServerState| {
            let reader = ShardReader::from_bytes("f", file.content.clone()).expect("a file");
            fill(Loader::new(shard.state().identity()), reader, server)
        };
        let limited = |limit| serving_with(|config| config.memory_limit = limit).0;
        // Simulate a transient peak, as while reading files or after a job hit the limit.
        let at_a_peak = limited(1 << 40);
        at_a_peak.process.memory.sample(1 << 41);
        assert!(at_a_peak.process.memory.is_full());
        assert_eq!(loaded(&at_a_peak).expect("the shard fits in memory").at(), shard.last());
        let rejected =
            loaded(&limited(1)).expect_err("the limit is one byte").context("load a file");
        assert!(format!("{rejected:#}").contains("--memory-limit"));
        assert!(!is_damaged(&rejected));
    }

    #[tokio::test]
    async fn failing_loads_do_not_starve_other_shards() {
        let (server, _) = serving();
        for job in 2..LOADS_MAX as u64 + 3 {
            let mut view = JobView::clone(&view(1, route(1, 1, 1, &[1])));
            view.job = JobId(job);
            view.requests.restore = Some(RestoreSpec {
                uri: "file:///not/mounted/here".into(),
                job: "job".into(),
                checkpoint: "a".into(),
                epoch: PrimaryEpoch(1),
            });
            server.on_view(view);
        }
        let waiting = async {
            while server.file_failures.current(|job| server.view(job)).len() <= LOADS_MAX {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), waiting)
            .await
            .expect("every shard is attempted");
    }

    #[tokio::test]
    async fn bad_checksum_is_corruption_but_missing_directory_is_not() {
        let lookup = async {
            let repository =
                super::super::repository("file:///not/mounted/here", Access::Read).await?;
            let name = CheckpointName::new("step-1")?;
            anyhow::Ok(repository.manifest("clicks", &name).await?)
        };
        let unmounted = lookup.await.unwrap_err().context("load a file");
        assert!(!is_damaged(&unmounted), "{unmounted:#}");

        let flipped = downpour_checkpoint::Error::Checksum {
            object: "clicks/step-1/0".into(),
            crc32: 1,
            expected: 2,
        };
        assert!(is_damaged(&anyhow::Error::new(flipped).context("load a file")));
    }
}
