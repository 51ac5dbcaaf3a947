//! Installs a snapshot received from a primary, creating a learner replica.

use std::sync::Arc;
use std::time::Instant;

use downpour_core::id::{JobId, Lsn, PrimaryEpoch, ShardId};
use downpour_node::failpoint;
use downpour_proto::{Invalid, convert, v1};
use futures::{Stream, StreamExt};
use tonic::Status;
use tracing::info;

use crate::host::cache::on_disk_thread;
use crate::host::hosted::{Hosted, ShardKey};
use crate::host::replication::urgency;
use crate::host::server_state::ServerState;
use crate::pacing::Work;
use crate::shard::Shard;
use crate::shard::snapshot_loader::Loader;
use crate::shard::state::ShardIdentity;

/// Receives a snapshot chunk by chunk and hosts the resulting replica.
///
/// # Errors
/// Fails if the snapshot is unexpected, invalid or incomplete, or does not fit on this server.
pub(crate) async fn install_snapshot(
    server: &Arc<ServerState>,
    header: v1::InstallSnapshotHeader,
    mut chunks: impl Stream<Item = Result<v1::InstallSnapshotRequest, Status>> + Unpin,
) -> Result<Lsn, Status> {
    let source = convert::server("header.source", header.source)?;
    let key = ShardKey { job: JobId(header.job), shard: ShardId(header.shard) };
    if header.epoch == 0 || PrimaryEpoch(header.epoch) > Lsn::EPOCH_MAX || header.set_version == 0 {
        return Err(Invalid::new("header.epoch", "is out of range, or set_version is 0").into());
    }
    let epoch = PrimaryEpoch(header.epoch);
    let unknown =
        || Status::unavailable(format!("job {} is not known on this server yet", key.job));
    let view = server.view(key.job).ok_or_else(unknown)?;
    // The view and the snapshot may otherwise be from different sides of a reshard.
    if !view.shards.iter().any(|route| route.epoch.series() == epoch.series()) {
        return Err(Status::unavailable(format!("this server has no view of epoch {epoch}")));
    }
    if view.route(key.shard).is_none() {
        return Err(Invalid::new("header.shard", "is not a shard of the job").into());
    }
    server.prepare_install(key, epoch, header.attempt)?;
    info!(job = %key.job, shard = %key.shard, %epoch, %source, "receiving snapshot");
    let spec = &view.spec;
    let identity = ShardIdentity { shard: key.shard, shards: spec.shards, seed: spec.seed };
    let mut loader = Loader::new(identity);
    loop {
        let Some(request) = chunks.next().await else {
            return Err(Status::aborted("the stream ended before the snapshot was complete"));
        };
        let missing = || Invalid::new("chunk", "is required");
        let v1::InstallSnapshotRequest { chunk, urgent, .. } = request?;
        let chunk = chunk.and_then(|chunk| chunk.chunk).ok_or_else(missing)?;
        let started = Instant::now();
        if loader.load(chunk)? {
            break;
        }
        let took = started.elapsed();
        if server.must_spill_loading(loader.state()) {
            loader = spill(server, loader).await?;
        }
        if server.process.memory.is_full() {
            return Err(Status::resource_exhausted(format!(
                "cannot install snapshot of {key}: the server reached its --memory-limit"
            )));
        }
        // While this server waits, flow control holds back the primary.
        let priority = urgency::priority(server, key);
        let work = Work { priority, took, sent_bytes: 0, behind: false };
        server.process.pacer.pace(work, || urgent).await;
    }
    let state = loader.finish()?;
    let last = state.last();
    if last.epoch() > epoch {
        return Err(Invalid::new("metadata.lsn", "is from a later epoch than header.epoch").into());
    }
    let log_bytes_max = server.process.config.shard_log_bytes_max;
    let route_version = (epoch, header.set_version);
    let shard = Shard::new_learner(server.me, log_bytes_max, view, state, route_version);
    let attempt = (epoch, header.attempt);
    server.install(Hosted::new(key, shard, Some(attempt)), attempt)?;
    info!(job = %key.job, shard = %key.shard, %epoch, %last, "snapshot installed; catching up as learner");
    failpoint::pass("after-snapshot").await;
    Ok(last)
}

async fn spill(server: &Arc<ServerState>, mut loader: Loader) -> Result<Loader, Status> {
    let spilling = move |server: &ServerState| {
        let spilled = server.spill_loading(loader.state_mut());
        Some(spilled.map(|()| loader))
    };
    let spilled = on_disk_thread(server, spilling).await;
    let spilled = spilled.ok_or_else(|| Status::unavailable("the server is shutting down"))?;
    spilled.map_err(|damaged| Status::data_loss(damaged.to_string()))
}
