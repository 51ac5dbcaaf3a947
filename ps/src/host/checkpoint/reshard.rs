//! Loads the new shards of a job while the old ones are still served
//! (docs/internals/protocol.md 8.16). They become replicas with the view that names them.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context as _;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::Access;
use downpour_core::cluster::attachment::ATTACHMENT_SHARD;
use downpour_core::cluster::checkpoint::CheckpointSpec;
use downpour_core::cluster::reshard::overlapping;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, ShardId};
use downpour_proto::transport::threads;
use downpour_proto::v1;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};

use crate::host::checkpoint::assemble::{Wanted, assemble, make_room};
use crate::host::checkpoint::loads::LOADS_MAX;
use crate::host::checkpoint::restore::load_attachments;
use crate::host::hosted::ShardKey;
use crate::host::server_state::ServerState;
use crate::shard::state::ShardState;

/// The new shards of each job that is being resharded.
#[derive(Debug, Default)]
pub(crate) struct NewShards(Mutex<BTreeMap<JobId, Loading>>);

#[derive(Debug)]
struct Loading {
    checkpoint: String,
    loaded: BTreeMap<ShardId, ShardState>,
    problem: String,
    /// Ends the task that loads.
    _running: DropGuard,
}

impl NewShards {
    /// Returns the progress for a heartbeat.
    pub(crate) fn reports(&self) -> Vec<v1::ReshardReport> {
        let report = |(job, loading): (&JobId, &Loading)| v1::ReshardReport {
            job: job.0,
            checkpoint: loading.checkpoint.clone(),
            loaded: loading.loaded.len() as u32,
            problem: loading.problem.clone(),
        };
        self.0.lock().iter().map(report).collect()
    }

    /// Returns the shards that are loaded, in order.
    pub(crate) fn keys(&self) -> Vec<ShardKey> {
        let mut keys = Vec::new();
        for (&job, loading) in self.0.lock().iter() {
            keys.extend(loading.loaded.keys().map(|&shard| ShardKey { job, shard }));
        }
        keys
    }

    /// Calls `call` with a loaded shard, so that its rows can move to disk.
    pub(crate) fn with<T>(
        &self,
        key: ShardKey,
        call: impl FnOnce(&mut ShardState) -> T,
    ) -> Option<T> {
        self.0.lock().get_mut(&key.job)?.loaded.get_mut(&key.shard).map(call)
    }

    /// Stops loading the shards of a job, and frees them.
    pub(crate) fn discard(&self, job: JobId) {
        let loading = self.0.lock().remove(&job);
        if let Some(Loading { loaded, .. }) = loading {
            threads::blocking(move || drop(loaded));
        }
    }

    /// Returns the shards that `view` has made those of the job.
    pub(crate) fn take(&self, view: &JobView) -> BTreeMap<ShardId, ShardState> {
        let mut taken = BTreeMap::new();
        self.change(view.job, &view.requests.resharded_by, |loading| {
            taken = std::mem::take(&mut loading.loaded);
        });
        taken
    }

    /// Calls `change` if the job's new shards are those of `checkpoint`. Returns whether they are.
    fn change(&self, job: JobId, checkpoint: &str, change: impl FnOnce(&mut Loading)) -> bool {
        let mut jobs = self.0.lock();
        jobs.get_mut(&job).filter(|loading| loading.checkpoint == checkpoint).map(change).is_some()
    }
}

/// Starts to load the new shards that `view` assigns to this server, and discards any others.
pub(crate) fn follow(server: &Arc<ServerState>, view: &Arc<JobView>) {
    let job = view.job;
    let requests = &view.requests;
    let Some((spec, reshard)) = requests.checkpoint.as_ref().zip(requests.reshard.as_ref()) else {
        return server.new_shards.discard(job);
    };
    if server.new_shards.change(job, &spec.checkpoint, |_| ()) {
        return;
    }
    server.new_shards.discard(job);
    let shards = Vec::from_iter(reshard.shards_of(server.me));
    if shards.is_empty() {
        return;
    }
    let running = CancellationToken::new();
    let loading = Loading {
        checkpoint: spec.checkpoint.clone(),
        loaded: BTreeMap::new(),
        problem: String::new(),
        _running: running.clone().drop_guard(),
    };
    server.new_shards.0.lock().insert(job, loading);
    let owner = Arc::clone(server);
    let view = Arc::clone(view);
    let spec = spec.clone();
    let count = reshard.shards;
    server.spawn("reshard", async move {
        let loading = Box::pin(load(&owner, &view, &spec, &shards, count));
        if let Some(Err(error)) = running.run_until_cancelled(loading).await {
            warn!(%job, error = format!("{error:#}"), "failed to load the new shards");
            let problem = format!("on server {}: {error:#}", owner.process.config.name);
            owner.new_shards.change(job, &spec.checkpoint, |loading| loading.problem = problem);
        }
    });
}

async fn load(
    server: &Arc<ServerState>,
    view: &JobView,
    spec: &CheckpointSpec,
    shards: &[ShardId],
    count: u32,
) -> anyhow::Result<()> {
    info!(job = %view.job, checkpoint = spec.checkpoint, "loading new shards");
    let name = CheckpointName::new(spec.checkpoint.as_str())?;
    let repository = super::repository(&spec.uri, Access::Read).await?;
    let manifest = repository.manifest(&view.spec.name, &name).await?;
    let chain: Arc<[Manifest]> = repository.chain(manifest).await?.into();
    // The parts of one old shard are built together, so that its file is read once.
    let origin = |&shard: &ShardId| overlapping(shard, count, view.spec.shards).start;
    let groups = shards.chunk_by(|one, next| origin(one) == origin(next));
    let loads = Vec::from_iter(groups.map(|shards| {
        load_group(server, &repository, &chain, Wanted { shards, count, may_repeat: false })
    }));
    let mut loads = stream::iter(loads).buffer_unordered(LOADS_MAX);
    while let Some(states) = loads.next().await {
        let states = states?.into_iter().map(|state| (state.identity().shard, state));
        server.new_shards.change(view.job, name.as_str(), |loading| loading.loaded.extend(states));
    }
    Ok(())
}

async fn load_group(
    server: &Arc<ServerState>,
    repository: &Repository,
    chain: &Arc<[Manifest]>,
    wanted: Wanted<'_>,
) -> anyhow::Result<Vec<ShardState>> {
    let manifest = chain.last().context("the checkpoint chain is empty")?;
    let server = Arc::clone(server);
    let make_room = move |state: &mut ShardState| make_room(&server, state);
    let mut states = assemble(repository, chain, wanted, make_room).await?;
    if let Some(state) = states.iter_mut().find(|one| one.identity().shard == ATTACHMENT_SHARD) {
        load_attachments(repository, &manifest.job.name, manifest.attachments(), state).await?;
    }
    Ok(states)
}
